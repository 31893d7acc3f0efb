"""Runs the log's blocking disk work, either on a background thread or inline when there is no event loop."""

import asyncio
import queue
import time
from collections.abc import Callable
from typing import Final, Protocol

from engine import threads
from engine.exit_codes import EngineStopped, ExitCode

Job = Callable[[], None]
"""A blocking disk operation. It may raise only `EngineStopped`."""
Done = Callable[[EngineStopped | None], None]
"""Callback that runs on the event loop after a job, with the job's failure or None."""

WAIT_S_MAX: Final = 60.0
"""How long the event loop may block on the disk, for example to persist a vote, before the disk counts as failed."""
BRIEF_S_MAX: Final = 0.002
"""A job that finishes within this time counts as fast."""
SLOW_S_MIN: Final = 0.01
"""A job that takes at least this long indicates a slow disk rather than a busy CPU."""
BRIEF_JOBS_TO_TRUST: Final = 16
"""Consecutive fast jobs required, at startup or after a slow job, before a job may run on the event loop."""
BRIEF_JOBS_TO_FORGIVE: Final = 2
"""Fast jobs required before running inline again after a job that was neither fast nor slow."""
REST_S_MIN: Final = 0.0005
"""Minimum idle time of the disk before a job may run inline.

A shorter gap indicates concurrent requests, which the event loop should serve instead of blocking. Requests from a
single sequential caller arrive further apart.
"""


class Worker(Protocol):
    """Runs disk jobs one at a time, in submission order."""

    def submit(self, job: Job, done: Done, *, brief: bool = False) -> None:
        """Run `job` off the event loop, then call `done` on the loop. A `brief` job and its `done` may run inline."""

    def wait(self) -> None:
        """Block until every submitted job has finished, calling each `done` callback on this thread."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop. It never runs inside this call."""

    def stop(self) -> None:
        """Finish the submitted jobs and shut down."""


class Pace:
    """Tracks recent job durations to decide whether the next small job may run on the event loop.

    Passing a small write to a thread and back takes longer than the write itself on a fast disk, and an idle event loop
    has nothing else to do. After a slow job, all jobs go to the thread until the disk has proved fast again.
    """

    def __init__(self) -> None:
        """Start by assuming that the disk is slow."""
        self._untrusted, self._ended_s = BRIEF_JOBS_TO_TRUST, 0.0

    def may_wait(self) -> bool:
        """Return whether recent jobs were fast and the disk is idle."""
        return not self._untrusted and time.monotonic() - self._ended_s >= REST_S_MIN

    def run(self, job: Job) -> EngineStopped | None:
        """Run a job and record its duration. Return its failure, or None if it succeeded."""
        started_s = time.monotonic()
        failure = _failure_of(job)
        self._ended_s = time.monotonic()
        self._untrusted = self._doubt_after(self._ended_s - started_s)
        return failure

    def _doubt_after(self, took_s: float) -> int:
        """Return how many fast jobs are required before running inline, given the latest job's duration."""
        if took_s <= BRIEF_S_MAX:
            return max(0, self._untrusted - 1)
        return max(self._untrusted, BRIEF_JOBS_TO_TRUST if took_s >= SLOW_S_MIN else BRIEF_JOBS_TO_FORGIVE)


class ThreadWorker:
    """Runs disk jobs on one background thread, or inline when `DiskSpeedTracker` finds that to be faster.

    The thread rarely holds the GIL, because the jobs consist mostly of system calls.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str = "log-sync") -> None:
        """Start the thread. Completion callbacks run on `loop`."""
        self._loop = loop
        self._jobs: queue.SimpleQueue[tuple[Job, Done] | None] = queue.SimpleQueue()
        self._over: queue.SimpleQueue[tuple[Done, EngineStopped | None]] = queue.SimpleQueue()
        self._outstanding = 0
        self._pace = Pace()
        self._thread = threads.thread(name, self._run)
        self._thread.start()

    def submit(self, job: Job, done: Done, *, brief: bool = False) -> None:
        """Queue a job, or run it inline if it is brief and the disk is fast and idle.

        The log bounds the queue: it submits one write batch, one spare segment and one recycling job at a time.
        """
        if brief and not self._outstanding and self._pace.may_wait():
            return done(self._pace.run(job))
        self._outstanding += 1
        return self._jobs.put((job, done))

    def wait(self) -> None:
        """Block until all jobs have finished. Raises SYNC_FAILED if a job takes longer than `WAIT_S_MAX`."""
        while self._outstanding:
            try:
                self._finish(self._over.get(timeout=WAIT_S_MAX))
            except queue.Empty:
                message = f"the disk did not answer for {WAIT_S_MAX:.0f} s; check its health, then restart"
                raise EngineStopped(ExitCode.SYNC_FAILED, message) from None

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the event loop."""
        self._loop.call_soon(callback)

    def stop(self) -> None:
        """Stop the thread after its queued jobs, waiting at most `WAIT_S_MAX` in case the disk hangs."""
        if self._thread.is_alive():
            self._jobs.put(None)
            self._thread.join(WAIT_S_MAX)

    def _run(self) -> None:
        while (item := self._jobs.get()) is not None:
            job, done = item
            self._over.put((done, self._pace.run(job)))
            try:
                self._loop.call_soon_threadsafe(self._deliver)
            except RuntimeError:  # the event loop is closed, but `wait` can still collect the result
                continue

    def _deliver(self) -> None:
        while True:
            try:
                item = self._over.get_nowait()
            except queue.Empty:
                return
            self._finish(item)

    def _finish(self, item: tuple[Done, EngineStopped | None]) -> None:
        done, failure = item
        self._outstanding -= 1
        done(failure)


class ImmediateWorker:
    """Runs each job inside `submit`. Offline commands use it, as do simulations that control their own scheduling."""

    def __init__(self) -> None:
        """Start with no deferred callbacks."""
        self._soon: list[Callable[[], None]] = []

    def submit(self, job: Job, done: Done, *, brief: bool = False) -> None:
        """Run the job and its `done` callback before returning."""
        done(_failure_of(job))

    def wait(self) -> None:
        """Return immediately, because no job is ever outstanding."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Defer `callback` until `run_soon` is called."""
        self._soon.append(callback)

    def run_soon(self) -> None:
        """Run the callbacks deferred by `call_soon`."""
        soon, self._soon = self._soon, []
        for callback in soon:
            callback()

    def stop(self) -> None:
        """Do nothing, because there is no thread to stop."""


def _failure_of(job: Job) -> EngineStopped | None:
    try:
        job()
    except EngineStopped as stopped:
        return stopped
    except Exception as error:  # a bug must stop the whole process, not just this thread
        return EngineStopped(ExitCode.FAILED, f"the log's thread failed: {error!r}; report this and start again")
    return None
