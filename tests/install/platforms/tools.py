"""Finds and runs the programs of the platform tests, and isolates the servers that they start."""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT

TOOLS_FOLDER: Final = ROOT / ".build/platforms"
"""The programs of `make platform-tools`, and downloads that later runs reuse."""
CONDA_PROGRAMS: Final = TOOLS_FOLDER / "linux/bin"
UV: Final = (sys.executable, "-m", "uv", "--quiet")
COMMAND_S_MAX: Final = 800
WAIT_S_MAX: Final = 180
POLL_INTERVAL_S: Final = 0.2


def require_debian_programs(*names: str) -> None:
    """Skip the test unless all these programs are installed."""
    if missing := [name for name in names if shutil.which(name) is None]:
        pytest.skip(f"{', '.join(missing)} is not installed: run `make debian`")


def require_conda_file(path: Path) -> str:
    """Return the path of a file that `make platform-tools` installs, or skip the test if the file is missing."""
    if not path.exists():
        pytest.skip(f"{path.relative_to(ROOT)} is not installed: run `make platform-tools`, which needs micromamba")
    return str(path)


def run(*command: str | Path, environment: Mapping[str, str] | None = None, exit_code: int = 0) -> str:
    """Run a command in the checkout with additional variables, check its exit code, and return its standard output."""
    process = subprocess.run(
        command,
        cwd=ROOT,
        env={**os.environ, **(environment or {})},
        input="",
        capture_output=True,
        text=True,
        check=False,
        timeout=COMMAND_S_MAX,
    )
    assert process.returncode == exit_code, f"{command}\n{process.stdout[-4000:]}\n{process.stderr[-4000:]}"
    return process.stdout


def wait_until(is_done: Callable[[], object], description: str) -> None:
    """Poll a condition until it holds, and fail with its description at the deadline."""
    deadline_s = time.monotonic() + WAIT_S_MAX
    while not is_done():
        assert time.monotonic() < deadline_s, f"timed out while waiting until {description}"
        time.sleep(POLL_INTERVAL_S)


class Sandbox:
    """Runs commands in private network, mount and process namespaces, whose only interface is loopback."""

    def __init__(self, holder_pid: int, logs: Path) -> None:
        namespaces = f"/proc/{holder_pid}/ns"
        self._prefix = (
            *("nsenter", f"--net={namespaces}/net", f"--mount={namespaces}/mnt"),
            *(f"--pid={namespaces}/pid_for_children", "env", f"--chdir={ROOT}"),
        )
        self._logs = logs
        self.environment: dict[str, str] = {}
        """Additional variables for all later commands."""
        self.processes: list[subprocess.Popen[bytes]] = []

    def run(self, *command: str | Path, exit_code: int = 0) -> str:
        """Run a command, check its exit code, and return its standard output."""
        return run(*self._prefix, *command, environment=self.environment, exit_code=exit_code)

    def succeeds(self, *command: str | Path) -> bool:
        """Run a command, and return whether it exits with 0. Fail if a process of `start` has ended."""
        ended = [process.args for process in self.processes if process.poll() is not None]
        assert not ended, f"see the logs in {self._logs}"
        return self.start(*command, log_name="polls", is_server=False).wait(WAIT_S_MAX) == 0

    def start(self, *command: str | Path, log_name: str, is_server: bool = True) -> subprocess.Popen[bytes]:
        """Start a command, which ends with the sandbox at the latest."""
        with (self._logs / f"{log_name}.log").open("ab") as log:
            process = subprocess.Popen(
                [*self._prefix, *command],
                env={**os.environ, **self.environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        if is_server:
            self.processes.append(process)
        return process


_UNSHARE: Final = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
_FIRST_PROCESS: Final = (
    "ip link set lo up && mount -t tmpfs run /run && mount -t tmpfs shm /dev/shm && echo && cat; exit"
)


@contextmanager
def open_sandbox(logs: Path) -> Iterator[Sandbox]:
    """Create a sandbox, or skip the test if this user cannot.

    Its first process ends when a pipe from the test closes, even if the test is killed. Linux then kills all other
    processes of the sandbox, and removes its mounts, bridges and firewall rules.
    """
    require_debian_programs("unshare", "nsenter", "ip")
    command = [*_UNSHARE, "sh", "-c", _FIRST_PROCESS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as holder:
        if (first_line := holder.stdout.readline()) != b"\n":
            pytest.skip(f"creating namespaces needs root: {first_line.decode().strip()}")
        sandbox = Sandbox(holder.pid, logs)
        try:
            yield sandbox
        finally:
            holder.stdin.close()
            for process in (*sandbox.processes, holder):
                process.wait(WAIT_S_MAX)
