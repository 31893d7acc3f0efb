"""Starts, follows and stops the load processes of one generator. `apps.bench.load_process` describes the messages."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, Final, NamedTuple

from apps.bench.load_process import STOP, Completion, Failure, Job
from engine.exit_codes import EngineStopped, ExitCode

SILENCE_S_MAX: Final = 120.0
"""Longest time, in addition to the deadline of a call, for which a load process may send nothing."""
ENTRY_POINT: Final = "from {} import main; main()"


class LoadProcess(NamedTuple):
    """A running load process."""

    pid: int
    connection: Connection


class ProcessPool:
    """The connections to the running load processes. Its methods raise `EngineStopped` if a process fails."""

    def __init__(self, connections: Sequence[Connection], timeout_s: float) -> None:
        self._connections, self._timeout_s = connections, timeout_s
        self._posted = dict.fromkeys(connections, 0)
        self._completions: dict[Connection, Completion] = {}

    @property
    def posted(self) -> int:
        """The number of transfers that all processes have posted so far."""
        return sum(self._posted.values())

    def wait_until_ready(self) -> None:
        """Wait until every process has connected to the cluster."""
        for connection in self._connections:
            receive_message(*self._wait([connection]))

    def start(self, start_at: float) -> None:
        """Make every process begin its warm-up at the given Unix time."""
        self._send_to_all(start_at)

    def stop(self) -> None:
        """Make every process end its load early and report."""
        self._send_to_all(STOP)

    def poll(self) -> list[Completion] | None:
        """Wait for the next messages. Return the results if every process has finished, and otherwise None."""
        if running := [connection for connection in self._connections if connection not in self._completions]:
            for connection in self._wait(running):
                if isinstance(message := receive_message(connection), Completion):
                    self._completions[connection] = message
                else:
                    self._posted[connection] = message
            return None
        return [self._completions[connection] for connection in self._connections]

    def _send_to_all(self, message: object) -> None:
        for connection in self._connections:
            with contextlib.suppress(ConnectionError):  # The next read reports a process that has exited.
                connection.send(message)

    def _wait(self, connections: Sequence[Connection]) -> list[Connection]:
        if not (readable := wait(connections, self._timeout_s)):
            raise EngineStopped(
                ExitCode.FAILED,
                f"a load process has not responded for {self._timeout_s:g} s"
                ": lower the load, or use a machine with more processors",
            )
        return [connection for connection in connections if connection in readable]


def receive_message(connection: Connection) -> Any:
    """Return a load process's next message. Raises `EngineStopped` if the process failed or exited."""
    try:
        message = connection.recv()
    except (EOFError, ConnectionError) as error:
        raise EngineStopped(
            ExitCode.FAILED,
            "a load process ended unexpectedly, so there are no results"
            ": check the machine's free memory, and run the benchmark again",
        ) from error
    if isinstance(message, Failure):
        raise EngineStopped(
            ExitCode.UNREACHABLE, f"a load process could not connect: {message.message}; check --server"
        )
    return message


@contextlib.contextmanager
def spawn_load_process(module: str) -> Iterator[LoadProcess]:
    """Run a module's `main` in a new process. On exit, kill the process if it still runs."""
    connection, child_end = Pipe()
    with child_end:
        process = subprocess.Popen(
            [sys.executable, "-c", ENTRY_POINT.format(module), str(os.getpid()), str(child_end.fileno())],
            stdin=subprocess.DEVNULL,
            pass_fds=[child_end.fileno()],
            process_group=0,  # Ctrl-C reaches only the parent, which then stops the load.
        )
    try:
        with connection:
            yield LoadProcess(process.pid, connection)
    finally:
        process.kill()
        process.wait()


@contextlib.contextmanager
def start_load_processes(jobs: Sequence[Job]) -> Iterator[ProcessPool]:
    """Start one process per job and yield after all have connected. On exit, kill the processes that still run."""
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(spawn_load_process(Job.__module__)).connection for _ in jobs]
        for connection, job in zip(connections, jobs, strict=True):
            with contextlib.suppress(ConnectionError):  # The next read reports a process that has exited.
                connection.send(job)
        pool = ProcessPool(connections, SILENCE_S_MAX + jobs[0].target.deadline)
        pool.wait_until_ready()
        yield pool
