"""Simulates the log's I/O thread. A job runs after a virtual delay, or only partly if the replica crashes first."""

import asyncio
import random
from collections import deque
from collections.abc import Callable

from engine.exit_codes import EngineStopped
from engine.replication.worker import DiskJob, JobCallback
from tests.simulation.disk import Crash, SimulatedDisk

BRIEF_DELAY_S_MAX = 0.002
AT_ONCE = 0.3
"""The probability that a brief job runs before `submit` returns."""


class SimulatedWorker:
    """A simulated log worker. `delay_s` is the longest time that the disk takes for one job."""

    def __init__(self, loop: asyncio.AbstractEventLoop, disk: SimulatedDisk, rng: random.Random) -> None:
        self._loop, self._disk, self._rng = loop, disk, rng
        self._jobs: deque[tuple[DiskJob, JobCallback]] = deque()
        self._timer: asyncio.TimerHandle | None = None
        self.delay_s = 0.002
        self.delay_s_min = 0.0001
        self.stall_s = 0.0
        self.dead = False

    def submit(self, job: DiskJob, done: JobCallback, *, brief: bool = False) -> None:
        self._require_life()
        self._jobs.append((job, done))
        if brief and len(self._jobs) == 1 and self.delay_s <= BRIEF_DELAY_S_MAX and self._rng.random() < AT_ONCE:
            self._run_one()
        self._wake()

    def is_ready_for_inline_job(self) -> bool:
        self._require_life()
        return not self._jobs and self.delay_s <= BRIEF_DELAY_S_MAX

    def run_inline(self, job: DiskJob) -> EngineStopped | None:
        try:
            job()
        except EngineStopped as stopped:
            return stopped
        return None

    def wait(self) -> None:
        self._require_life()
        while self._jobs:
            self._run_one()

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(lambda: None if self.dead else callback())

    def stop(self) -> None:
        self.wait()

    def crash(self) -> None:
        """Kill the worker, letting only the first few disk operations of its current job take effect."""
        self.dead = True
        if self._timer is not None:
            self._timer.cancel()
        if self._jobs:
            self._disk.fuse = self._rng.randrange(4)
            try:
                self._jobs[0][0]()
            except Crash, EngineStopped:
                pass
            finally:
                self._disk.fuse = None
        self._jobs.clear()

    def _require_life(self) -> None:
        if self.dead:
            raise Crash(self._disk.replica, again=True)

    def _wake(self) -> None:
        if self._timer is None and self._jobs:
            self._timer = self._loop.call_later(self._rng.uniform(self.delay_s_min, self.delay_s), self._due)

    def _due(self) -> None:
        self._timer = None
        if self._jobs and not self.dead:
            self._run_one()
            self._wake()

    def _run_one(self) -> None:
        job, done = self._jobs.popleft()
        done(self.run_inline(job))
