"""Runs the command blocks of docs/operating/recover.md in a temporary folder, as an operator's shell would."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from engine.config import load_config
from engine.host import huge_pages
from postingengine import Client
from tests.support.manual.shell import run_line
from tests.support.paths import ROOT
from tests.support.ports import LOOPBACK, free_address

PAGE: Final = ROOT / "docs" / "operating" / "recover.md"
WAIT_S_MAX: Final = 300.0
POLL_S: Final = 0.2
RECIPE: Final = re.compile(r"<!-- recipe: ([\w-]+) -->\n *```sh\n(.*?) *```", re.DOTALL)
EXPECTED_EXIT: Final = re.compile(r"# exits with (\d+)")
SERVER: Final = re.compile(r"posting-engine up --folder (\S+)$")
ADDRESS: Final = re.compile(re.escape(LOOPBACK) + r":\d+")


def recipes() -> dict[str, list[str]]:
    """Return the lines of each marked command block, by the block's name."""
    return {name: textwrap.dedent(block).splitlines() for name, block in RECIPE.findall(PAGE.read_text())}


class Site:
    """A working directory with clusters and archives, and the commands that keep running in it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.environment = {
            **{
                name: value for name, value in os.environ.items() if not name.startswith(("POSTING_ENGINE_", "RCLONE_"))
            },
            huge_pages.SWITCH_VARIABLE: "off",
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            # The remote `offsite` is a local folder.
            "RCLONE_CONFIG": str(folder / "rclone.conf"),
            "RCLONE_CONFIG_OFFSITE_TYPE": "alias",
            "RCLONE_CONFIG_OFFSITE_REMOTE": str(folder / "offsite"),
        }
        self._background: dict[str, subprocess.Popen[bytes]] = {}

    def follow(self, recipe: str) -> None:
        """Run a command block of the page line by line."""
        for line in recipes()[recipe]:
            self.run(line)

    def run(self, line: str) -> None:
        """Run one shell line and check its exit code. Return from `up` and `backup --follow` after they are ready."""
        if server := SERVER.match(line):
            self._start(server[1], line, ready_text="Serving at")
        elif "--follow" in line:
            self._start("backup", line, ready_text="Following into")
        else:
            done, expected = self.attempt(line), EXPECTED_EXIT.search(line)
            assert done.returncode == (int(expected[1]) if expected else 0), f"{line}\n{done.stdout}"

    def attempt(self, line: str) -> subprocess.CompletedProcess[str]:
        """Run one shell line, whatever its exit code. `stdout` includes the error output."""
        process = run_line(line, self.folder, self.environment, WAIT_S_MAX)
        process.stdout += process.stderr
        return process

    def client(self, cluster: str) -> Client:
        """Connect to a cluster's router with the certificate of the caller `shop`."""
        certificates = self.folder / cluster / "certificates"
        return Client(
            load_config(self.folder / cluster / "cluster.yml").routers[0].grpc,
            ca=certificates / "ca.pem",
            cert=certificates / "client-shop.pem",
            key=certificates / "client-shop.key",
            timeout_s=WAIT_S_MAX,
        )

    def lose_replica(self, group: int, replica: str) -> None:
        """Kill a node of the cluster in `data`, and delete its data folder."""
        folder = self.folder / "data" / f"group-{group}" / replica
        nodes = json.loads((self.folder / "data" / "logs" / "processes.json").read_text())["nodes"]
        (pid,) = (node["pid"] for node in nodes if Path(node["folder"]).resolve() == folder.resolve())
        failures_before = self._output("data").count("stays down")
        os.kill(pid, signal.SIGSTOP)  # A running node could create files while the folder is being deleted.
        shutil.rmtree(folder)
        os.kill(pid, signal.SIGKILL)
        self.wait_until(lambda: self._output("data").count("stays down") > failures_before)

    def stop(self, name: str) -> None:
        """Stop the `up` of the cluster folder `name`, or the running backup if `name` is "backup"."""
        process = self._background.pop(name)
        process.terminate()
        try:
            process.wait(WAIT_S_MAX)
        finally:
            process.kill()

    def wait_until(self, condition: Callable[[], object]) -> None:
        """Poll until the condition holds."""
        deadline = time.monotonic() + WAIT_S_MAX
        while not condition():
            assert time.monotonic() < deadline, "\n".join(map(self._output, self._background))
            time.sleep(POLL_S)

    def close(self) -> None:
        """Stop every command that still runs."""
        for name in list(self._background):
            with suppress(subprocess.TimeoutExpired):
                self.stop(name)

    def _start(self, name: str, line: str, ready_text: str) -> None:
        if name in self._background:  # `promote` has stopped the standby's previous `up`.
            self._background.pop(name).wait(WAIT_S_MAX)
        elif name != "backup":
            self._use_test_ports(self.folder / name / "cluster.yml")
        with (self.folder / f"{name}.log").open("wb") as output:
            process = self._background[name] = subprocess.Popen(
                ["sh", "-c", f"exec {line}"],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        self.wait_until(lambda: ready_text in self._output(name) or process.poll() is not None)
        assert process.poll() is None, f"{line}\n{self._output(name)}"

    def _output(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    @staticmethod
    def _use_test_ports(config: Path) -> None:
        """Set the addresses, as the page asks the operator to do, so that parallel tests do not share ports."""
        config.write_text(ADDRESS.sub(lambda _: free_address(), config.read_text()))
