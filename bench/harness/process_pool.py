"""Starts and stops the load processes of every benchmark. `bench.harness.load_process` describes their start."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from typing import Any, Final

from bench.harness.load_process import Failure
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.child_process import stop_process

SILENCE_S_MAX: Final = 120.0
"""Longest time, in addition to the time of its work, for which a load process may send nothing."""
STOP_S_MAX: Final = 10.0
ENTRY_POINT: Final = "from bench.harness.load_process import main; main()"


class LoadProcess:
    """A running load process."""

    def __init__(self, connection: Connection) -> None:
        """Wait until the process at the other end of `connection` has started."""
        self.connection = connection
        self.pid: int = self.receive()

    def send(self, message: object) -> None:
        """Send a message. If the process has exited, the next `receive` reports that."""
        with contextlib.suppress(ConnectionError):
            self.connection.send(message)

    def receive(self, work_s: float = 0.0) -> Any:
        """Return the next message, which may take `work_s`. Raises `EngineStopped` if the process fails or hangs."""
        wait_for_messages([self], work_s)
        try:
            message = self.connection.recv()
        except (EOFError, ConnectionError) as error:
            raise EngineStopped(
                ExitCode.FAILED,
                "a load process ended unexpectedly, so there are no results"
                ": check the machine's free memory, and run the benchmark again",
            ) from error
        if isinstance(message, Failure):
            raise EngineStopped(*message)
        return message


def wait_for_messages(processes: Sequence[LoadProcess], work_s: float) -> list[LoadProcess]:
    """Wait for any message, and return the processes that have sent one. Raises `EngineStopped` on a timeout."""
    if not (readable := wait([process.connection for process in processes], timeout_s := SILENCE_S_MAX + work_s)):
        raise EngineStopped(
            ExitCode.FAILED,
            f"a load process has not responded for {timeout_s:g} s"
            ": lower the load, or use a machine with more processors",
        )
    return [process for process in processes if process.connection in readable]


@contextlib.contextmanager
def start_load_processes[Job](
    run: Callable[[Job, Connection], None], jobs: Sequence[Job]
) -> Iterator[list[LoadProcess]]:
    """Call `run` in one new process per job. On exit, kill the processes that still run.

    `run` must not be defined in the main module, because the processes import it by name.
    """
    with contextlib.ExitStack() as stack:
        connections, child_ends = zip(*(map(stack.enter_context, Pipe()) for _ in jobs), strict=True)
        descriptors = [child_end.fileno() for child_end in child_ends]
        launcher = subprocess.Popen(
            [sys.executable, "-c", ENTRY_POINT, str(os.getpid()), *map(str, descriptors)],
            stdin=subprocess.DEVNULL,
            pass_fds=descriptors,
            process_group=0,  # Ctrl-C reaches only the benchmark, which then stops the load.
        )
        stack.callback(stop_process, launcher, STOP_S_MAX)
        for child_end in child_ends:
            child_end.close()
        with contextlib.suppress(ConnectionError):  # The next read reports a launcher that has exited.
            connections[0].send((run, jobs))
        yield [LoadProcess(connection) for connection in connections]
