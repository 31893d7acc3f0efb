"""Forks nodes and routers from one preloaded process, as `posting-engine up` does."""

import atexit
import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Final
from unittest import mock

from cli.cluster.fork_server.client import ForkRequest, ForkServer
from engine.short_path import SHORT_PATH_VARIABLE
from operations.common.cluster_file import HASH_SEED_VARIABLE

STARTED_S_MAX: Final = 180.0
LOADER: Final = "LD_PRELOAD"
"""Each value of this variable has its own fork server, because a library is preloaded only at a program's start."""
_OUTPUT: Final = tempfile.TemporaryDirectory(prefix="posting-engine-forks-")
_COMMAND_PREFIX: Final = (sys.executable, "-m", "tests.support.processes.fork_server")
"""This module receives the command line of the product's fork server, and takes its place."""
INITIAL_ENVIRONMENT: Final = dict(os.environ)


@cache
def _start_server(release: Path | None, preloaded_library: str | None) -> ForkServer:
    """Start a fork server without the current test's variables, which all later forks would otherwise inherit."""
    output = Path(_OUTPUT.name) / "fork-server.txt"
    if release is None:
        server = ForkServer(output, _COMMAND_PREFIX, {LOADER: preloaded_library} if preloaded_library else {})
    else:
        import_path = os.pathsep.join(str(release.absolute() / folder) for folder in ("", "client", "cli/installed"))
        server = ForkServer(output, environment={"PYTHONPATH": import_path, "PYTHONSAFEPATH": "1"})
    atexit.register(server.close)
    with mock.patch.dict(os.environ, INITIAL_ENVIRONMENT, clear=True):
        server._ensure_started()
    return server


class Forked:
    """A forked process with the subset of the `subprocess.Popen` interface that test clusters need."""

    def __init__(
        self,
        arguments: Sequence[str],
        output: Path,
        environment: Mapping[str, str],
        errors: Path | None = None,
        release: Path | None = None,
    ) -> None:
        """Start `posting-engine` with these arguments and extra environment variables, appending output to files.

        `release` is a folder with the source of an earlier release, which then runs instead of the code under test.
        """
        paths = [str(one.absolute()) for one in (output, errors or output)]
        # The fork server keeps the environment of this module's import, which precedes the choice of these variables.
        variables = {name: os.environ.get(name, "") for name in (SHORT_PATH_VARIABLE, HASH_SEED_VARIABLE)}
        variables.update(environment)
        server = _start_server(release, environment.get(LOADER))
        self._channel = server.request_fork(ForkRequest(list(arguments), *paths, variables))
        self._lines = b""
        self.returncode: int | None = None
        self._hear(1, time.monotonic() + STARTED_S_MAX)
        self.pid = int(self._lines.split()[0])

    def poll(self) -> int | None:
        """Return the exit status, or None if the process is still running."""
        try:
            return self.wait(0.0)
        except subprocess.TimeoutExpired:
            return None

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process and return its exit status. Raises `subprocess.TimeoutExpired` on timeout."""
        if self.returncode is None:
            self._hear(2, None if timeout is None else time.monotonic() + timeout)
            self.returncode = int(self._lines.split()[1])
            self._channel.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal, unless the process is known to have exited."""
        if self.poll() is None:
            # The process exited, but the fork server has not reported it yet.
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def _hear(self, lines: int, deadline: float | None) -> None:
        while self._lines.count(b"\n") < lines:
            wait_s = None if deadline is None else max(deadline - time.monotonic(), 0.0)
            self._channel.settimeout(wait_s)
            try:
                received = self._channel.recv(64)
            except (TimeoutError, BlockingIOError) as late:
                raise subprocess.TimeoutExpired("a fork", wait_s or 0.0) from late
            assert received, f"the fork server ended: {_OUTPUT.name}"
            self._lines += received


def run(
    *arguments: str, timeout_s: float, environment: Mapping[str, str] | None = None, release: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a `posting-engine` command to completion. On timeout, kill it and raise `subprocess.TimeoutExpired`."""
    with tempfile.TemporaryDirectory(dir=_OUTPUT.name) as folder:
        output, errors = Path(folder) / "output", Path(folder) / "errors"
        process = Forked(arguments, output, environment or {}, errors, release)
        try:
            code = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
        return subprocess.CompletedProcess(arguments, code, output.read_text(), errors.read_text())
