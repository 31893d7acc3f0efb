"""The supervisor's side of the fork server: starts the server, requests processes and waits for them to exit."""

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Final

import msgspec

from cli.cluster.children import ProcessLauncher
from engine.exit_codes import ExitCode, require
from engine.host.local_messages import open_socket_pair, send_message
from engine.process.logs import rename_if_full
from operations.common.child_process import stop_process
from operations.local_cluster.hosts import Host

# The request format. An older supervisor may send it to a newer fork server, so its fields must not change.

REQUEST_BYTES_MAX: Final = 65_536


class ForkRequest(msgspec.Struct, frozen=True):
    """A request to fork a process that runs `posting-engine` with `arguments` and appends its output to `output`.

    `errors` is a separate file for standard error, if any. `environment` is applied on top of the fork server's own,
    which is too late for variables that are read at import time.
    """

    arguments: list[str]
    output: str
    errors: str | None = None
    environment: dict[str, str] = {}


SINGLE_THREAD_ENVIRONMENT: Final = {"OPENBLAS_NUM_THREADS": "1"}
"""Stops NumPy's linear algebra library, which the engine does not use, from starting threads at import time."""
SEND_TIMEOUT_S: Final = 10.0
"""Timeout for sending a request. It expires only if the fork server is suspended."""
STOP_TIMEOUT_S: Final = 10.0


class ForkServer:
    """A handle to a fork server process, which is started on the first request and again if it has exited."""

    def __init__(
        self, output: Path, command_prefix: Sequence[str] = (), environment: Mapping[str, str] = MappingProxyType({})
    ) -> None:
        """Configure the fork server without starting it.

        `output` receives the fork server's own output. `command_prefix` goes before its command line, and `environment`
        is added to this process's variables.
        """
        self._output, self._command_prefix, self._environment = output, command_prefix, environment
        self._process: subprocess.Popen[bytes] | None = None
        self._control: socket.socket | None = None

    def request_fork(self, request: ForkRequest) -> socket.socket:
        """Request that the fork server start a process. Return a socket that delivers one line with its pid and later
        one with its exit status.

        If the fork server exits, the socket closes without these lines and the process receives SIGTERM.
        """
        message = msgspec.json.encode(request)
        require(
            len(message) <= REQUEST_BYTES_MAX,
            ExitCode.USAGE,
            "the request to start a server process is too long: use shorter folder paths",
        )
        local_end, remote_end = socket.socketpair()
        with remote_end:
            try:
                self._send(message, remote_end)
            except OSError:
                local_end.close()
                raise
        return local_end

    def _send(self, message: bytes, remote_end: socket.socket) -> None:
        """Send a request, starting a new fork server if the current one has exited or stopped reading.

        Other errors, such as a lack of memory, do not restart the fork server, because that would end all of its
        processes.
        """
        try:
            send_message(self._ensure_started(), message, remote_end.fileno())
        except ConnectionError, TimeoutError:
            self.close()
            send_message(self._ensure_started(), message, remote_end.fileno())

    def close(self) -> None:
        """Stop the fork server. Any of its processes that are still running receive SIGTERM."""
        if self._control is not None:
            self._control.close()
        if self._process is not None:
            stop_process(self._process, STOP_TIMEOUT_S)
        self._control = self._process = None

    def _ensure_started(self) -> socket.socket:
        if self._control is None:
            rename_if_full(self._output)
            self._control, remote_end = open_socket_pair()
            self._control.settimeout(SEND_TIMEOUT_S)
            with remote_end, self._output.open("ab") as output:
                self._process = subprocess.Popen(
                    [*self._command_prefix, sys.executable, "-m", "cli.cluster.fork_server", str(os.getpid())],
                    stdin=remote_end.fileno(),
                    stdout=output,
                    stderr=output,
                    env={**SINGLE_THREAD_ENVIRONMENT, **os.environ, **self._environment},
                    # Ctrl-C signals every process in the terminal's session, but only the supervisor should act on it.
                    start_new_session=True,
                )
        return self._control


POLL_INTERVAL_S: Final = 0.02
EXIT_TIMEOUT_S: Final = 60.0
FORK_TIMEOUT_S: Final = 300.0
"""Timeout for a fork. It is long because the first fork waits until the server has imported everything."""
_NOT_STARTED_MESSAGE: Final = (
    "the fork server, which launches the cluster's nodes and routers, could not start a process: see fork-server.log"
)


class ForkedProcess:
    """A process created by the fork server, with the part of `asyncio.subprocess.Process` that the supervisor needs.

    `returncode` is None until `wait` has returned.
    """

    def __init__(self, pid: int, reader: asyncio.StreamReader, connection: asyncio.StreamWriter) -> None:
        """Wrap a forked process. `reader` delivers its exit status, or end of file if the fork server exits."""
        self.pid = pid
        self.returncode: int | None = None
        self._reader, self._connection = reader, connection

    async def wait(self) -> int:
        """Wait for the process to exit, and return its exit status or the negated number of the fatal signal."""
        line = await self._reader.readline()
        if not line:
            await _wait_for_exit(self.pid)
        self.returncode = int(line) if line else -signal.SIGTERM
        self._connection.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Send a signal to the process, unless it has exited."""
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


async def fork(server: ForkServer, arguments: list[str], output: Path) -> ForkedProcess:
    """Fork a process that runs `posting-engine` with these arguments and appends its output to a file.

    Raises `ConnectionError` if the fork server exits or times out before forking. Its log then has the reason.
    """
    request = ForkRequest(arguments, str(output.absolute()))
    try:
        channel = server.request_fork(request)
    except OSError as error:
        raise ConnectionError(_NOT_STARTED_MESSAGE) from error
    reader, connection = await asyncio.open_connection(sock=channel)
    line = b""
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FORK_TIMEOUT_S):
                line = await reader.readline()
    except asyncio.CancelledError:
        connection.close()  # Tells the fork server that the process is no longer wanted.
        raise
    if not line:
        connection.close()
        raise ConnectionError(_NOT_STARTED_MESSAGE)
    return ForkedProcess(int(line), reader, connection)


async def _wait_for_exit(pid: int) -> None:
    """Wait for a process that is not our child to exit, and kill it on timeout, so that its data folder is released."""
    for _ in range(round(EXIT_TIMEOUT_S / POLL_INTERVAL_S)):
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return
        await asyncio.sleep(POLL_INTERVAL_S)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


class ForkServers:
    """The fork servers that start a cluster's processes: one shared server, plus one for each process that runs in its
    own environment (`Host`).
    """

    def __init__(self, logs: Path, hosts: Mapping[str, Host]) -> None:
        """Set up the fork servers. `logs` is the folder for their output, and `hosts` is keyed by process name."""
        self._logs, self._hosts = logs, hosts
        self._retired: list[ForkServer] = []
        self._create_servers()

    def _create_servers(self) -> None:
        self._shared = ForkServer(self._logs / "fork-server.log")
        self._dedicated = {
            name: ForkServer(self._logs / f"fork-server-{name}.log", host.before, host.environment)
            for name, host in self._hosts.items()
        }

    def renew(self) -> None:
        """Use new fork servers for all later launches, so that those run the currently installed code."""
        self._retired += (self._shared, *self._dedicated.values())
        self._create_servers()

    def close_retired(self) -> None:
        """Stop the old fork servers that `renew` replaced. Any of their processes that are still running also stop."""
        for server in self._retired:
            server.close()
        self._retired.clear()

    def get_launcher(self, name: str) -> ProcessLauncher:
        """Return the function that launches the process with this name."""
        return partial(fork, self._dedicated.get(name, self._shared))

    def close(self) -> None:
        """Stop all fork servers."""
        for server in (*self._retired, self._shared, *self._dedicated.values()):
            server.close()
