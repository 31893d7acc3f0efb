"""Runs the log's blocking disk work, either on a background thread or inline when there is no event loop."""

import asyncio
import queue
import time
from collections.abc import Callable
from typing import Final, Protocol

from engine import short_path
from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.replication.watchdog import HUNG_DISK_MESSAGE, STALL_S_MAX, DiskWatchdog

DiskJob = Callable[[], None]
"""A blocking disk operation. It may raise only `EngineStopped`."""
JobCallback = Callable[[EngineStopped | None], None]
"""Callback that runs on the event loop after a job, with the job's failure or None."""

WAIT_S_MAX: Final = STALL_S_MAX
"""How long the event loop may block on the disk, for example to persist a vote, before the disk counts as failed."""
FAST_JOB_S_MAX: Final = 0.002
"""A disk job, such as a write with its sync, counts as fast if it finishes within this many seconds."""
SLOW_JOB_S_MIN: Final = 0.01
"""A job that takes at least this long indicates a slow disk rather than a busy CPU."""
FAST_JOBS_AFTER_SLOW_JOB: Final = 16
"""Number of consecutive fast disk jobs required before one may run on the event loop instead of a thread.

This applies at startup and after a slow job.
"""
FAST_JOBS_AFTER_MEDIUM_JOB: Final = 2
"""Number of fast disk jobs required after a medium-speed job before a job may run on the event loop again.

A medium-speed job takes between `FAST_JOB_S_MAX` and `SLOW_JOB_S_MIN`.
"""
TOLERATED_MEDIUM_JOBS: Final = 2
"""This many medium-speed jobs in close succession do not yet end the short path (`Worker.run_inline`).

On a fast disk, such a job has usually waited for a processor. The thread would then make the next posts slower still.
"""
DISK_IDLE_S_MIN: Final = 0.0005
"""Minimum idle time of the disk before a disk job may run on the event loop instead of the worker thread.

A shorter gap indicates concurrent requests, which the event loop should serve instead of blocking. The rule does not
apply to `Worker.run_inline`, whose caller knows that no other request is waiting.
"""


class Worker(Protocol):
    """Runs disk jobs one at a time, in submission order."""

    @property
    def stall_s(self) -> float:
        """The seconds for which the disk has been stalled in the current job (see `watchdog`), or 0."""

    def submit(self, job: DiskJob, on_done: JobCallback, *, brief: bool = False) -> None:
        """Run `job` off the event loop, then call `on_done` on the loop. If `brief` is set, both may run inline."""

    def is_ready_for_inline_job(self) -> bool:
        """Return whether no job is outstanding and the disk has been fast enough to block the event loop."""

    def run_inline(self, job: DiskJob) -> EngineStopped | None:
        """Run a job on the calling thread after `is_ready_for_inline_job`. Return its failure, or None."""

    def wait(self) -> None:
        """Block until every submitted job has finished, calling each `on_done` callback on this thread."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop. It never runs inside this call."""

    def stop(self) -> None:
        """Finish the submitted jobs and shut down."""


class DiskSpeedTracker:
    """Tracks recent job durations to decide whether the next small job may run on the event loop.

    Passing a small write to a thread and back takes longer than the write itself on a fast disk, and an idle event loop
    has nothing else to do. After a slow job, all jobs go to the thread until the disk has proved fast again.
    """

    def __init__(self) -> None:
        """Start by assuming that the disk is slow."""
        self.fast_jobs_needed, self.ended_s = FAST_JOBS_AFTER_SLOW_JOB, 0.0
        self.running_since_s: float | None = None
        """The monotonic time at which the job in progress began, or None."""
        self.tolerance = 0
        """The number of further medium-speed jobs that would end the short path, or 0 if it has ended."""

    def can_run_inline(self) -> bool:
        """Return whether the next small disk job may run on the event loop: recent jobs were fast and the disk
        is idle.
        """
        return not self.fast_jobs_needed and time.monotonic() - self.ended_s >= DISK_IDLE_S_MIN

    def run(self, job: DiskJob) -> EngineStopped | None:
        """Run a job and record its duration. Return its failure, or None if it succeeded."""
        self.running_since_s = started_s = time.monotonic()
        failure = _run_catching_failure(job)
        self.running_since_s, self.ended_s = None, time.monotonic()
        duration_s = self.ended_s - started_s
        if duration_s > FAST_JOB_S_MAX:
            needed_count = FAST_JOBS_AFTER_SLOW_JOB if duration_s >= SLOW_JOB_S_MIN else FAST_JOBS_AFTER_MEDIUM_JOB
            self.fast_jobs_needed = max(self.fast_jobs_needed, needed_count)
            self.tolerance = 0 if duration_s >= SLOW_JOB_S_MIN else max(self.tolerance - 1, 0)
        elif self.fast_jobs_needed:
            self.fast_jobs_needed -= 1
            if not self.fast_jobs_needed:
                self.tolerance = TOLERATED_MEDIUM_JOBS + 1
        return failure


class ThreadWorker:
    """Runs disk jobs on one background thread, or inline when `DiskSpeedTracker` finds that to be faster.

    The thread rarely holds the GIL, because the jobs consist mostly of system calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start the thread and its watchdog. Completion callbacks run on `loop`."""
        self._loop = loop
        self._jobs: queue.SimpleQueue[tuple[DiskJob, JobCallback] | None] = queue.SimpleQueue()
        self._finished: queue.SimpleQueue[tuple[JobCallback, EngineStopped | None]] = queue.SimpleQueue()
        self._outstanding = 0
        self._disk_speed = DiskSpeedTracker()
        self._thread = threads.create_thread("log-sync", self._run)
        self._thread.start()
        self._watchdog = DiskWatchdog(lambda: self._disk_speed.running_since_s)
        self._watchdog.start(lambda: self._disk_speed.ended_s)

    @property
    def stall_s(self) -> float:
        """The seconds for which the disk has been stalled in the current job, or 0."""
        return self._watchdog.stall_s

    def submit(self, job: DiskJob, on_done: JobCallback, *, brief: bool = False) -> None:
        """Queue a disk job for the worker thread, or run it right here if it is brief and the disk is fast and idle.

        The log bounds the queue: it submits one write batch, one spare segment and one recycling job at a time.
        """
        if brief and not self._outstanding and self._disk_speed.can_run_inline():
            return on_done(self._disk_speed.run(job))
        self._outstanding += 1
        return self._jobs.put((job, on_done))

    def is_ready_for_inline_job(self) -> bool:
        """Return whether no job is outstanding and nearly all recent jobs were fast."""
        return not self._outstanding and (self._disk_speed.tolerance > 0 or short_path.ignores_disk_speed)

    def run_inline(self, job: DiskJob) -> EngineStopped | None:
        """Run a job on the calling thread and record its duration. Return its failure, or None."""
        return self._disk_speed.run(job)

    def wait(self) -> None:
        """Block until all jobs have finished. Raises SYNC_FAILED if a job takes longer than `WAIT_S_MAX`."""
        while self._outstanding:
            try:
                self._finish(self._finished.get(timeout=WAIT_S_MAX))
            except queue.Empty:
                raise EngineStopped(ExitCode.SYNC_FAILED, HUNG_DISK_MESSAGE) from None

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop."""
        self._loop.call_soon(callback)

    def stop(self) -> None:
        """Stop the thread after its queued jobs, waiting at most `WAIT_S_MAX` in case the disk hangs."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join(WAIT_S_MAX)
        self._watchdog.stop()

    def _run(self) -> None:
        while (queued_job := self._jobs.get()) is not None:
            job, on_done = queued_job
            self._finished.put((on_done, self._disk_speed.run(job)))
            try:
                self._loop.call_soon_threadsafe(self._deliver)
            except RuntimeError:  # the event loop is closed, but `wait` can still collect the result
                continue

    def _deliver(self) -> None:
        while True:
            try:
                job_result = self._finished.get_nowait()
            except queue.Empty:
                return
            self._finish(job_result)

    def _finish(self, item: tuple[JobCallback, EngineStopped | None]) -> None:
        on_done, failure = item
        self._outstanding -= 1
        on_done(failure)


class ImmediateWorker:
    """Runs each job inside `submit`. Offline commands use it, as do simulations that control their own scheduling."""

    stall_s = 0.0

    def __init__(self) -> None:
        """Start with no deferred callbacks."""
        self._deferred: list[Callable[[], None]] = []

    def submit(self, job: DiskJob, on_done: JobCallback, *, brief: bool = False) -> None:
        """Run the job and its `on_done` callback before returning."""
        on_done(_run_catching_failure(job))

    def is_ready_for_inline_job(self) -> bool:
        """Return True, because every job runs inline."""
        return True

    def run_inline(self, job: DiskJob) -> EngineStopped | None:
        """Run the job. Return its failure, or None."""
        return _run_catching_failure(job)

    def wait(self) -> None:
        """Return immediately, because no job is ever outstanding."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Defer `callback` until `run_soon` is called."""
        self._deferred.append(callback)

    def run_soon(self) -> None:
        """Run the callbacks deferred by `call_soon`."""
        callbacks, self._deferred = self._deferred, []
        for callback in callbacks:
            callback()

    def stop(self) -> None:
        """Do nothing, because there is no thread to stop."""


def _run_catching_failure(job: DiskJob) -> EngineStopped | None:
    try:
        job()
    except EngineStopped as fatal_error:
        return fatal_error
    except Exception as error:  # a bug must stop the whole process, not just this thread
        return EngineStopped(
            ExitCode.FAILED, f"the log's thread failed: {error!r}; report this as a bug, and restart this replica"
        )
    return None
