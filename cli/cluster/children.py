"""One process of a cluster on this machine: started with its environment, again when it falls, and stopped clean."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final, Protocol

from engine.exit_codes import ExitCode
from engine.rpc.process.new_groups import READ_AGAIN

_OLD_LISTENER: Final = {"GRPC_EXPERIMENTS": "-event_engine_listener"}
"""gRPC's newer way to accept connections hands each message through two more threads: a post woke twice as many, and
cost a router a fifth more. Versions from 1.86 on do not know the name."""
SERVER_ENVIRONMENT: Final = {
    # glibc would map and unmap every message of 1 MiB; kept in the heap, a gRPC call costs half.
    "MALLOC_MMAP_THRESHOLD_": str(16 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(64 << 20),
    **(_OLD_LISTENER if version("grpcio").startswith("1.85.") else {}),
}
"""What suits nodes and routers, where the supervisor's own environment does not say otherwise."""
BACK_OFF_S_MIN: Final = 0.1
BACK_OFF_S_MAX: Final = 10.0
LOOK_S: Final = 0.05
STEADY_S: Final = 30.0
"""A process that ran this long starts again at once: callers may wait for it."""

LAST_WORDS_BYTES_MAX: Final = 4096

STAYS_DOWN: Final = frozenset(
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
"""Another start would end the same way or make it worse: these need an operator."""


class Process(Protocol):
    """A process that runs, as `asyncio` has it: `returncode` is None until it has ended."""

    @property
    def pid(self) -> int:
        """The process id."""

    @property
    def returncode(self) -> int | None:
        """The exit status; negative: the signal that ended it."""

    async def wait(self) -> int:
        """Return the exit status once it has ended."""

    def send_signal(self, number: int, /) -> None:
        """Send a signal."""


Launch = Callable[[list[str], Path], Awaitable[Process]]
"""Starts a command whose output is added to a file; raises `OSError` where that is not possible now."""

Report = Callable[["Child", int], None]
"""Called when a process has ended unasked, with its exit status (negative: the signal that killed it)."""
Started = Callable[[], None]
"""Called each time the process has been started: it has another `pid`."""
Mended = Callable[["Child", ExitCode], Awaitable[bool]]
"""Waits until what keeps a process down is mended; False if nobody can tell."""


class Child:
    """A supervised process. `pid` is None while it does not run; `gave_up` is set once it will not be started again."""

    def __init__(
        self,
        name: str,
        command: list[str],
        *,
        group: int | None,
        address: str,
        log: Path,
        metrics: str | None = None,
        launch: Launch | None = None,
        mended: Mended | None = None,
    ) -> None:
        """Describe one process; `group` is None for a router, `address` is where it serves the API, `metrics` where it
        tells of itself. `launch` starts `command`: as a program if it is not given. Without `mended` it stays down for
        good once it does."""
        self.name = name
        self.command = command
        self.group = group
        self.address, self.metrics = address, metrics
        self.log = log
        self.restarts = 0
        self.gave_up: ExitCode | None = None
        self._launch, self._mended = launch or execute, mended
        self._process: Process | None = None
        self._status = int(ExitCode.OK)
        self._stopping = asyncio.Event()
        self._after: int | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None while it does not run."""
        running = self._process is not None and self._process.returncode is None
        return self._process.pid if self._process is not None and running else None

    @property
    def is_frozen(self) -> bool:
        """Whether a signal has stopped it: then no patience gets an answer. Known where there is a /proc."""
        try:
            return Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"
        except OSError:
            return False

    def start(self, fell: Report, started: Started = lambda: None, *, after: int | None = None) -> None:
        """Start it, and again whenever it falls, with growing pauses, until it is stopped or given up.

        after: the process of a router whose place it takes.
        """
        self._after = after
        self._task = asyncio.create_task(self._keep_running(fell, started), name=self.name)

    async def until_followed(self, successor: "Child", deadline_s: float) -> bool:
        """Wait until its successor serves, and has ended it; not once that one has fallen, nor beyond the deadline.
        Return whether it has; else this one runs on."""
        self._stopping.set()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_s):
                while self.pid is not None and successor.gave_up is None and not successor.restarts:
                    await asyncio.sleep(LOOK_S)
        if self.pid is not None:
            self._stopping.clear()
        return self.pid is None

    async def stop(self, deadline_s: float) -> bool:
        """Ask it to stop and wait; kill it at the deadline. Return whether it ended by itself, and well, or before."""
        self._stopping.set()
        ran = self.pid is not None
        if self._task is None:
            return True
        self._signal(signal.SIGTERM)
        self._signal(signal.SIGCONT)  # one that is frozen hears it only then
        done, _ = await asyncio.wait({self._task}, timeout=deadline_s)
        if not done:
            self._signal(signal.SIGKILL)
            await self._task
        # A process that was just starting has no handler yet, and nothing to finish.
        return not ran or self._status in (ExitCode.OK, -signal.SIGTERM)

    def read_again(self) -> None:
        """Ask it to look for new groups in cluster.yml."""
        self._signal(READ_AGAIN)

    async def _keep_running(self, fell: Report, started: Started) -> None:
        pause_s = BACK_OFF_S_MIN
        while not self._stopping.is_set():
            began = time.monotonic()
            self._status = await self._run_once(started)
            if self._stopping.is_set():
                return
            if self._status in STAYS_DOWN:
                self.gave_up = ExitCode(self._status)
            fell(self, self._status)
            if self.gave_up is not None:
                if not await self._until_mended(self.gave_up):
                    return
                self.gave_up = None
            was_steady = time.monotonic() - began > STEADY_S
            pause_s = 0.0 if was_steady else min(max(2 * pause_s, BACK_OFF_S_MIN), BACK_OFF_S_MAX)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause_s)
            self.restarts += 1

    async def _until_mended(self, code: ExitCode) -> bool:
        """Wait until it can be started again; False if it shall not."""
        if self._mended is None:
            return False
        waits = asyncio.ensure_future(self._mended(self, code))
        stops = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait({waits, stops}, return_when=asyncio.FIRST_COMPLETED)
            return waits.done() and waits.result() and not stops.done()
        finally:
            waits.cancel()
            stops.cancel()

    async def _run_once(self, started: Started) -> int:
        """Start the process and return its exit status; negative: the signal that ended it."""
        command, after, self._after = self.command, self._after, None
        if after is not None:
            command = [command[0], "--after", str(after), *command[1:]]
        launching, stopping = asyncio.ensure_future(self._launch(command, self.log)), self._stopping.wait()
        try:
            if not await _before(launching, stopping):
                return int(ExitCode.OK)  # there is nothing to end yet
            self._process = launching.result()
        except OSError as error:
            with contextlib.suppress(OSError), self.log.open("a") as log:  # the reason may be a full disk
                log.write(f"{error}\n")
            return int(ExitCode.FAILED)
        started()
        if self._stopping.is_set():
            self._signal(signal.SIGTERM)
        return await self._process.wait()

    def _signal(self, number: signal.Signals) -> None:
        if self.pid is not None and self._process is not None:
            self._process.send_signal(number)

    def last_words(self) -> str:
        """Return the last line of its log, for a report of why it fell."""
        try:
            with self.log.open("rb") as log:
                log.seek(max(log.seek(0, os.SEEK_END) - LAST_WORDS_BYTES_MAX, 0))
                lines = log.read().decode(errors="replace").strip().splitlines()
        except OSError:
            return ""
        return lines[-1] if lines else ""


async def _before(work: "asyncio.Future[Process]", stopping: Coroutine[None, None, bool]) -> bool:
    """Wait for work, unless something else comes first: then it is cancelled."""
    stops = asyncio.ensure_future(stopping)
    both: set[asyncio.Future[Any]] = {work, stops}
    try:
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
        return work.done()
    finally:
        stops.cancel()
        work.cancel()


async def execute(command: list[str], log: Path) -> Process:
    """Start a program, its output added to `log`."""
    with log.open("ab") as output:
        return await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env={**SERVER_ENVIRONMENT, **os.environ},
            # Ctrl-C in a terminal goes to every process of its session: only the supervisor shall act on it.
            start_new_session=True,
        )
