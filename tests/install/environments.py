"""Empty environments outside of the checkout, and a service whose folders are called as ours are."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from engine.core.compiler.machine_code import find_cache_root
from tests.support.manual.examples import PRINTED_ADDRESS, read_examples
from tests.support.paths import ROOT

PIP: Final = (getattr(sys, "_base_executable", sys.executable), "-m", "pip", "--disable-pip-version-check")
INSTALL_S_MAX: Final = 900
START_S_MAX: Final = 900
STOP_S_MAX: Final = 120
LOOK_S: Final = 0.05

SERVICE: Final = """
import sys
from decimal import Decimal

import cli, engine, router
from postingengine import Account, Client, id_of_name

with Client(sys.argv[1]) as client:
    client.create_account(Account(1, ledger=1))
    client.create_account(Account(2, ledger=1))
    result = client.post(1, 2, Decimal("12.50"), ledger=1, id=3)
    client.create_accounts([Account(id_of_name(name), "EUR") for name in ("bob", "shop")]).results()
print(cli.OWNER, engine.OWNER, router.OWNER, result.outcome.name)
"""


class Environment:
    """An environment of Python with nothing in it yet."""

    def __init__(self, folder: Path) -> None:
        """Make it in `folder`."""
        subprocess.run([PIP[0], "-m", "venv", "--without-pip", str(folder)], check=True, timeout=INSTALL_S_MAX)
        self.bin = folder / "bin"
        # The user's own cache may have machine code that an installation elsewhere left there.
        self._environment = {**os.environ, "XDG_CACHE_HOME": str(folder / "cache")}
        self._environment.pop("NUMBA_CACHE_DIR", None)  # commands that other tests ran in this process have set it

    def install(self, *requirements: str, environment: Mapping[str, str] | None = None) -> str:
        """Install with one command, and return pip's log.

        Pip writes no byte code, because the tests import few of the installed modules.
        """
        log = self.bin.with_name("pip.log")
        command = [*PIP, "--python", str(self.bin / "python"), "install", "--no-compile", f"--log={log}", *requirements]
        merged = {**os.environ, **(environment or {})}
        done = subprocess.run(command, env=merged, capture_output=True, text=True, check=False, timeout=INSTALL_S_MAX)
        assert done.returncode == 0, done.stderr[-4000:]
        return log.read_text()

    def link_kernels(self, except_module: str) -> Path:
        """Link this checkout's machine code into the installed server's cache, and return that cache folder.

        The first start then compiles only one module, instead of repeating the minutes of `make setup`.
        """
        (engine,) = self.bin.parent.glob("lib/*/site-packages/posting_engine/engine")
        (engine / "__pycache__").mkdir(exist_ok=True)
        for kernel in find_cache_root().glob("kernel-*"):
            if kernel.is_dir() and not any(kernel.glob(f"{except_module}.*")):
                (engine / "__pycache__" / kernel.name).symlink_to(kernel)
        return engine / "__pycache__"

    def run(self, *command: str, cwd: Path) -> str:
        """Run a program of the environment in a folder that is also on its path; return what it prints."""
        done = subprocess.run(
            [str(self.bin / command[0]), *command[1:]],
            cwd=cwd,
            env={**self._environment, "PYTHONPATH": str(cwd)},
            capture_output=True,
            text=True,
            check=False,
            timeout=START_S_MAX,
        )
        assert done.returncode == 0, done.stdout[-4000:] + done.stderr[-4000:]
        return done.stdout

    @contextlib.contextmanager
    def up(self, service: Path) -> Iterator[tuple[str, str]]:
        """Run a cluster from the folder of a service; gives its address, and what it said until it served."""
        ready, said = service / "ready.json", service / "up.txt"
        with said.open("wb") as output:
            process = subprocess.Popen(
                [str(self.bin / "posting-engine"), "up", "--replicas", "1", "--ready-file", str(ready)],
                cwd=service,
                env={**self._environment, "PYTHONPATH": str(service)},
                stdout=output,
                stderr=output,
            )
        try:
            deadline_s = time.monotonic() + START_S_MAX
            while not ready.exists():
                assert process.poll() is None, said.read_text()
                assert time.monotonic() < deadline_s, said.read_text()
                time.sleep(LOOK_S)
            yield json.loads(ready.read_text())["router"], said.read_text()
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(STOP_S_MAX)


def service_in(folder: Path) -> Path:
    """Write a service with packages `cli`, `engine` and `router` of its own, and a program that uses them.

    The program ends with the README's payment.
    """
    for name in ("cli", "engine", "router"):
        (folder / name).mkdir(parents=True)
        (folder / name / "__init__.py").write_text('OWNER = "service"\n')
    (payment,) = (example.code for example in read_examples(ROOT / "README.md") if example.language == "python")
    (folder / "pay.py").write_text(SERVICE + payment.replace(f'"{PRINTED_ADDRESS}"', "sys.argv[1]"))
    return folder


def repository_in(folder: Path) -> str:
    """Copy what git knows of this checkout into a repository of its own; return the URL that pip takes."""
    listed = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    for name in filter(None, listed.stdout.split("\0")):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    who = ("-c", "user.name=test", "-c", "user.email=test@localhost")
    for words in (["init", "-q"], ["-c", "core.compression=0", "add", "-A"], [*who, "commit", "-q", "-m", "All"]):
        subprocess.run(["git", *words], cwd=folder, check=True, timeout=60)
    return f"git+file://{folder}"
