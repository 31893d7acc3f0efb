"""Simulates a node's apply thread with the same queue, order and batching, and a random virtual delay per turn."""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from engine.core.cross_group.runs.request import NO_ROWS
from engine.exit_codes import EngineStopped
from engine.host.eager_tasks import is_eager
from engine.replication.interface import ReplicatedLog
from engine.service.applying.applier import CommittedRecord, DeliveryTracker, RecordResults
from engine.storage.apply.state_machine import StateMachine
from tests.simulation.groups.process import CURRENT, Process

TURN_S_MAX = 0.002
RECORDS_A_TURN_MAX = 8
SAVE_CHANCE = 0.15

Applied = Callable[[CommittedRecord, Any], None]


class SimulatedApplier:
    """A replacement for `engine.service.applying.applier.Applier` that belongs to the current simulated process."""

    rng: random.Random
    watched: Callable[[Process, StateMachine, CommittedRecord, Any], None]
    """Callback that receives each record that a replica applies for the first time, with its results."""

    def __init__(
        self,
        machine: StateMachine,
        log: ReplicatedLog,
        loop: asyncio.AbstractEventLoop,
        *,
        answered: Callable[[Iterable[RecordResults]], None],
        answered_single: object,
        failed: Callable[[EngineStopped], None],
        group_records_max: int,
    ) -> None:
        process = CURRENT.get()
        if process is None:
            raise RuntimeError("an applier belongs to a process")
        self._process, self._machine, self._log, self._loop = process, machine, log, loop
        self._on_results, self._on_failure = answered, failed
        self._queue: deque[CommittedRecord | Callable[[], None]] = deque()
        self._delivery = DeliveryTracker(machine.applied_index, loop)
        self._due, self.record_arrived = False, asyncio.Event()
        self.turn_s_max = TURN_S_MAX
        self.on_apply: list[Callable[[], None]] = []
        """Never called, because no simulated node counts metrics."""
        self.on_save: list[Callable[[], None]] = []

    def start(self) -> None:
        """Do nothing, because there is no thread to start."""

    async def stop(self) -> None:
        """Apply all queued records and save the store."""
        while self._queue:
            self._run_once()
        self._machine.save()

    def save_soon(self, for_s: float) -> None:
        """Save after the queued records, because a reader waits for saved data."""
        if self._machine.synced_log_index < self._machine.applied_index:
            self._queue.extend((self._machine.save, *self.on_save))
            self._turn_soon()

    def save_without_records(self) -> None:
        """Save after the queued records, for the store's own upkeep."""
        self._queue.extend((self._machine.save, *self.on_save))
        self._turn_soon()

    def skip_to(self, log_index: int) -> None:
        """Mark records up to `log_index` as delivered, because they were copied instead of applied from the log."""
        self._delivery.advance_to(log_index)

    def prepare(self, record: bytes) -> None:
        """Prefetch the data that a record needs, if the queue is idle."""
        if self._queue or not self._process.alive:
            return
        try:
            self._machine.prepare(record)
        except EngineStopped as stopped:
            self._on_failure(stopped)

    def put(self, log_index: int, term: int, record: bytes | memoryview, **_: bool) -> None:
        """Queue a committed record for applying."""
        self._queue.append(CommittedRecord(log_index, term, bytes(record)))
        self._delivery.advance_to(log_index)
        self._turn_soon()

    def set_leading(self, hurries: bool) -> None:
        """Ignore the urgency hint, because the simulation chooses all delays at random."""

    async def run[T](self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job after the queued records, and return its result."""
        if is_short:
            if not is_eager():
                await asyncio.sleep(0)
            if self._process.alive and not self._queue:
                return job()
        done: asyncio.Future[T] = self._loop.create_future()

        def work() -> None:
            if not done.done():
                try:
                    done.set_result(job())
                except Exception as error:
                    done.set_exception(error)

        self._queue.append(work)
        self._turn_soon()
        return await done

    def check_at_once(self, check: Callable[[], bool]) -> bool:
        """Return whether the queue is idle and `check` is true. The timers of a killed process may still call this."""
        return self._process.alive and not self._queue and check()

    async def wait_until_delivered(self, log_index: int) -> None:
        """Wait until the log has delivered all records up to `log_index`."""
        await self._delivery.wait_for(log_index)

    def applied_through(self, handed_index: int) -> int:
        """Return the applied index, extended to `handed_index` if every delivered record has been applied."""
        applied = self._machine.applied_index
        return max(applied, handed_index) if applied >= self._delivery.log_index else applied

    def _turn_soon(self) -> None:
        if not self._due:
            self._due = True
            delay_s = self.rng.uniform(0.0, self.turn_s_max)
            self._loop.call_later(delay_s, self._run_once, context=self._process.context.copy())

    def _run_once(self) -> None:
        self._due = False
        if not self._process.alive:
            return
        try:
            self._work(self.rng.randint(1, RECORDS_A_TURN_MAX))
        except EngineStopped as stopped:
            self._on_failure(stopped)
        if self._queue:
            self._turn_soon()

    def _work(self, count: int) -> None:
        answers, hashes = [], []
        for _ in range(min(count, len(self._queue))):
            item = self._queue.popleft()
            if isinstance(item, CommittedRecord):
                is_new = item.log_index > self._machine.applied_index
                self._process.rows = NO_ROWS  # The observers are not called for a record that stores nothing.
                results = self._machine.apply(*item)
                if is_new:
                    self.watched(self._process, self._machine, item, results)
                answers.append(RecordResults(item.log_index, item.term, results))
                hashes.append((self._machine.applied_index, self._machine.state_hash))
            else:
                item()
        if self.rng.random() < SAVE_CHANCE:
            self._machine.save()
        if answers:
            self._loop.call_soon(self._deliver, answers, hashes)

    def _deliver(self, answers: list[RecordResults], hashes: list[tuple[int, bytes]]) -> None:
        if not self._process.alive:
            return
        for log_index, state_hash in hashes:
            self._log.note_state_hash(log_index, state_hash)
        self._on_results(answers)
