"""Supervises one node or router process: starts it, restarts it after a crash and stops it gracefully."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, Protocol

from engine.exit_codes import ExitCode
from engine.formatting import escape_for_terminal
from engine.pacing.backoff import RestartPolicy
from engine.process.logs import extract_message
from engine.process.new_groups import RELOAD_SIGNAL

POLL_INTERVAL_S: Final = 0.05
LOG_TAIL_BYTES_MAX: Final = 4096

FATAL_EXIT_CODES: Final = frozenset(
    {
        ExitCode.USAGE,
        ExitCode.CONFIG_INVALID,
        ExitCode.CLUSTER_MISMATCH,
        ExitCode.DATA_DAMAGED,
        ExitCode.DATA_MISSING,
        ExitCode.DISK_FULL,
        ExitCode.SYNC_FAILED,
        ExitCode.APPLY_FAILED,
        ExitCode.HASH_DIVERGED,
        ExitCode.FOLDER_IN_USE,
        ExitCode.MAP_FULL,
    }
)
"""Exit codes that need an operator, because a restart would fail in the same way or make the problem worse."""


class ProcessHandle(Protocol):
    """The part of `asyncio.subprocess.Process` that the supervisor uses.

    `returncode` is None while the process runs.
    """

    @property
    def pid(self) -> int:
        """The process id."""

    @property
    def returncode(self) -> int | None:
        """The exit status, or the negated signal number if a signal ended the process."""

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit status."""

    def send_signal(self, number: int, /) -> None:
        """Send a signal to the process."""


ProcessLauncher = Callable[[list[str], Path], Awaitable[ProcessHandle]]
"""Starts a command and appends its output to a file. Raises `OSError` if the process cannot be started."""

CrashCallback = Callable[["SupervisedProcess", int], None]
"""Called when a process exits unexpectedly, with its exit status or the negated number of the fatal signal."""
StartCallback = Callable[[], None]
"""Called after each start of a process, when it has a new `pid`."""
RepairWaiter = Callable[["SupervisedProcess", ExitCode], Awaitable[bool]]
"""A callback that waits until an operator has repaired the cause of a process's fatal exit.

Returns False if a repair cannot be detected.
"""


class SupervisedProcess:
    """A supervised node or router process.

    `pid` is None while the process is not running. `gave_up` holds the exit code while the process stays down.
    """

    def __init__(
        self,
        name: str,
        command: list[str],
        *,
        group: int | None,
        address: str,
        log: Path,
        metrics: str | None = None,
        launch: ProcessLauncher | None = None,
        wait_for_repair: RepairWaiter | None = None,
    ) -> None:
        """Describe a process without starting it.

        `group` is None for a router. `address` and `metrics` are its API and metrics addresses. `launch` starts
        `command`, by default as a program. Without `wait_for_repair`, a process that exits with a fatal code is never
        restarted.
        """
        self.name = name
        self.command = command
        self.group = group
        self.address, self.metrics = address, metrics
        self.log = log
        self.restarts = 0
        self.identity_check = ""
        """The name of a health check that a server of another cluster fails, in case one has taken the address."""
        self.gave_up: ExitCode | None = None
        self._launch, self._wait_for_repair = launch or launch_program, wait_for_repair
        self._process: ProcessHandle | None = None
        self._status = int(ExitCode.OK)
        self._stopping = asyncio.Event()
        self._predecessor_pid: int | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None while the process is not running."""
        is_running = self._process is not None and self._process.returncode is None
        return self._process.pid if self._process is not None and is_running else None

    @property
    def is_frozen(self) -> bool:
        """Whether the process is suspended by a signal, so that it cannot respond. Always False without /proc."""
        try:
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
        except OSError:
            return False

    def start(self, fell: CrashCallback, started: StartCallback = lambda: None, *, after: int | None = None) -> None:
        """Start the process, and restart it with exponential back-off after each crash until it is stopped or fails
        fatally.

        `after` is the pid of a running router that this process replaces.
        """
        self._predecessor_pid = after
        self._task = asyncio.create_task(self._keep_running(fell, started), name=self.name)

    async def wait_for_successor(self, successor: SupervisedProcess, deadline_s: float) -> bool:
        """Wait until the replacement process `successor` serves and has shut this process down, and return whether that
        happened.

        The wait ends early if the successor crashes or `deadline_s` passes. This process then keeps running.
        """
        self._stopping.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_s):
                while self.pid is not None and successor.gave_up is None and not successor.restarts:
                    await asyncio.sleep(POLL_INTERVAL_S)
        if self.pid is not None:
            self._stopping.clear()
        return self.pid is None

    async def stop(self, deadline_s: float) -> bool:
        """Send SIGTERM and wait, killing the process after `deadline_s`.

        Returns whether the process exited cleanly or was not running.
        """
        self._stopping.set()
        was_running = self.pid is not None
        if self._task is None:
            return True
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)  # A suspended process handles SIGTERM only after it resumes.
        done_tasks, _ = await asyncio.wait({self._task}, timeout=deadline_s)
        if not done_tasks:
            self._signal(signal.SIGKILL)
            await self._task
        # A process that was still starting has no SIGTERM handler and no work to finish, so dying by the signal is
        # clean.
        return not was_running or self._status in (ExitCode.OK, -signal.SIGTERM)

    def signal_config_reload(self) -> None:
        """Signal the process to look for new groups in cluster.yml."""
        self._signal(RELOAD_SIGNAL)

    async def _keep_running(self, on_crash: CrashCallback, on_start: StartCallback) -> None:
        restart_policy = RestartPolicy()
        while not self._stopping.is_set():
            start_s = time.monotonic()
            self._status = await self._run_once(on_start)
            if self._stopping.is_set():
                return
            if self._status in FATAL_EXIT_CODES:
                self.gave_up = ExitCode(self._status)
            on_crash(self, self._status)
            if self.gave_up is not None:
                if not await self._wait_until_repaired(self.gave_up):
                    return
                self.gave_up = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(restart_policy.choose_pause_s(time.monotonic() - start_s)):
                    await self._stopping.wait()
            self.restarts += 1

    async def _wait_until_repaired(self, code: ExitCode) -> bool:
        """Wait until the cause of a fatal exit is repaired. Return False if the process must not be restarted."""
        if self._wait_for_repair is None:
            return False
        repair_task = asyncio.ensure_future(self._wait_for_repair(self, code))
        return await self._wait_unless_stopped(repair_task) and repair_task.result() and not self._stopping.is_set()

    async def _wait_unless_stopped(self, work: asyncio.Future[Any]) -> bool:
        """Wait for `work` and return True, or cancel it and return False if the process is told to stop first."""
        stop_task = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait({work, stop_task}, return_when=asyncio.FIRST_COMPLETED)
            return work.done()
        finally:
            stop_task.cancel()
            work.cancel()

    async def _run_once(self, on_start: StartCallback) -> int:
        """Run the process until it exits, and return its exit status or the negated number of the fatal signal."""
        command, predecessor_pid, self._predecessor_pid = self.command, self._predecessor_pid, None
        if predecessor_pid is not None:
            command = [command[0], "--after", str(predecessor_pid), *command[1:]]
        launch_task = asyncio.ensure_future(self._launch(command, self.log))
        try:
            if not await self._wait_unless_stopped(launch_task):
                return int(ExitCode.OK)  # No process exists yet.
            self._process = launch_task.result()
        except OSError as error:
            with contextlib.suppress(OSError), self.log.open("a") as log:  # The disk may be full.
                log.write(f"{error}\n")
            return int(ExitCode.FAILED)
        on_start()
        if self._stopping.is_set():
            self._signal(signal.SIGTERM)
        return await self._process.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self.pid is not None and self._process is not None:
            self._process.send_signal(number)

    def read_last_log_line(self) -> str:
        """Return the last message of the process's log, to explain why it exited."""
        try:
            with self.log.open("rb") as log:
                log.seek(max(log.seek(0, os.SEEK_END) - LOG_TAIL_BYTES_MAX, 0))
                lines = log.read().decode(errors="replace").strip().splitlines()
        except OSError:
            return ""
        return escape_for_terminal(extract_message(lines[-1])) if lines else ""


class _ProgramHandle:
    """The `ProcessHandle` of a program that asyncio has started."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process, self.pid, self.wait = process, process.pid, process.wait

    @property
    def returncode(self) -> int | None:
        """The exit status, or None while the process runs."""
        return self._process.returncode

    def send_signal(self, number: int, /) -> None:
        """Send a signal to the process, unless it has exited."""
        # `Process.send_signal` polls first. If the process has just exited, that poll reaps it before asyncio's
        # watcher does, and asyncio reports status 255. See `test_signalling_an_exited_process_keeps_its_exit_status`.
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)


async def launch_program(command: list[str], log: Path) -> ProcessHandle:
    """Start a program and append its output to `log`."""
    with log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            # Ctrl-C signals every process in the terminal's session, but only the supervisor should act on it.
            start_new_session=True,
        )
    return _ProgramHandle(process)
