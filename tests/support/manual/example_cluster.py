"""The cluster that the examples of the manual run against."""

import json
import os
import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path
from typing import Final

import pytest

from chaos.fault_injection.bad_machine import FaultyMachine, MachineFaults, compile_fault_library
from postingengine.testing import executable
from tests.support.ports import free_port
from tests.support.processes.cluster import Cluster, run

COMMAND_S_MAX: Final = 300.0


class ExampleCluster:
    """A cluster in `./data`, as `posting-engine up` makes it, but with one replica per group to save time."""

    def __init__(self, working_directory: Path, groups: int = 2) -> None:
        self.working_directory = working_directory
        self.address = ""
        """The router's host:port, once started."""
        self.environment = os.environ | {"PATH": f"{Path(executable()).parent}{os.pathsep}{os.environ['PATH']}"}
        """The environment for the cluster and for commands that use it."""
        self.serves_http = False
        """Set this before `start` to run an HTTP gateway too."""
        self.http_port = free_port()
        """Chosen before the router's port, because `init` gives the ports above that one to the replicas."""
        self._process: subprocess.Popen[bytes] | None = None
        self._forked_cluster: Cluster | None = None
        shape = ("--groups", str(groups), "--replicas", "1", "--port", str(free_port()))
        run("init", "--folder", str(working_directory / "data"), *shape).check_returncode()

    def start(self) -> None:
        """Start the cluster and wait until it serves."""
        ready_file, log_file = self.working_directory / "ready.json", self.working_directory / "up.log"
        ready_file.unlink(missing_ok=True)
        http_option = ["--http", str(self.http_port)] if self.serves_http else []
        with log_file.open("ab") as log:
            self._process = subprocess.Popen(
                [executable(), "up", "--ready-file", str(ready_file), *http_option],
                cwd=self.working_directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        deadline_s = time.monotonic() + COMMAND_S_MAX
        while not ready_file.exists():
            assert self._process.poll() is None, log_file.read_text()
            assert time.monotonic() < deadline_s, log_file.read_text()
            time.sleep(0.05)
        self.address = json.loads(ready_file.read_text())["router"]

    def start_without_supervisor(self) -> None:
        """Fork the cluster's processes, which is several times cheaper than `up` and enough for Python examples."""
        self._forked_cluster = cluster = Cluster.of(self.working_directory / "data")
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        self.address = cluster.router

    def stop(self) -> None:
        """Stop the cluster if it is running."""
        if self._forked_cluster is not None:
            self._forked_cluster.close()
        process, self._process = self._process, None
        if process is not None:
            process.terminate()
            process.wait(COMMAND_S_MAX)

    def restart_at(self, now: datetime) -> None:
        """Restart the cluster with its clock, and the clock of later commands, set to `now`.

        A restart is needed because a running group refuses to follow a clock that jumps.
        """
        if not (shutil.which("cc") or shutil.which("gcc")):
            pytest.skip("setting the cluster's clock needs a C compiler")
        self.stop()
        machine = FaultyMachine(compile_fault_library(self.working_directory), self.working_directory / "clock")
        machine.set_faults(MachineFaults(clock_ahead_ns=int((now.timestamp() - time.time()) * 1e9)))
        self.environment |= machine.environment
        self.start()
