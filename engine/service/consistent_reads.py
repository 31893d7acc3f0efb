"""Runs reads of a replica's applied state at the consistency level that their callers request."""

import asyncio
import time
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final, cast

from engine.host.eager_tasks import Wakeup, enter_task, is_eager
from engine.host.shared_tasks import join_shared_task, start_shared_task
from engine.replication.interface import NotProposed, ReplicatedLog
from engine.rpc.faults import CallFailed, Reason, deadline_passed, overloaded, unavailable
from engine.service.applying.applier import Applier
from engine.service.clocks.clock import GroupClock
from engine.service.pipeline.leader import Pipeline
from engine.service.replica_identity import GroupAddresses
from engine.storage.apply.state_machine import StateMachine
from postingengine.v1.types_pb2 import Consistency, ReadPoint

_DEADLINE_PASSED_MESSAGE: Final = "the deadline passed before the read finished; retry with a longer deadline"


class ConsistentReader:
    """Delays each read until the applied state is fresh enough for it. Use it only on the event loop."""

    def __init__(
        self,
        group: int,
        members: GroupAddresses,
        machine: StateMachine,
        log: ReplicatedLog,
        pipeline: Pipeline,
        applier: Applier,
        clock: GroupClock,
    ) -> None:
        self._group, self._members, self._machine, self._log = group, members, machine, log
        self._pipeline, self._applier, self._clock = pipeline, applier, clock
        self._advance_task: asyncio.Task[None] | None = None
        self._read_since_s: float | None = None

    async def read[T](
        self, consistency: Consistency, deadline_s: float, job: Callable[[], T], *, is_short: bool = False
    ) -> T:
        """Run a read job (`Applier.run`) after the state meets the requested consistency. Raises `CallFailed`.

        A batch of a `ReadQueue` needs no timer, because the queue enforces its deadlines. Only a log index that a
        caller has named might never arrive.
        """
        level, log_index = consistency.WhichOneof("level"), 0
        if level == "at_least":
            for entry in consistency.at_least.log_indexes[:]:
                log_index = max(log_index, entry.log_index) if entry.group == self._group else log_index
        if is_eager() and not log_index:
            return await self._read(level, consistency, job, is_short)
        await enter_task()
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._applier.wait_until_delivered(log_index)
                return await self._read(level, consistency, job, is_short)
        except TimeoutError:
            raise CallFailed(deadline_passed(_DEADLINE_PASSED_MESSAGE)) from None

    async def _read[T](self, level: str | None, consistency: Consistency, job: Callable[[], T], is_short: bool) -> T:
        if level in ("at_least", "stale"):
            since_s = self.last_current_s(consistency) if level == "stale" else None
            return await self._applier.run(partial(self._with_age, since_s, job), is_short=is_short)
        await self.barrier()
        return await self.run_after_expiry(job, is_short=is_short)

    async def advance_time(self, to_ns: int) -> bool:
        """Log an empty record no earlier than `to_ns`, or wait for one that another caller is already logging.

        Returns whether this call logged the record. Raises `CallFailed`.
        """
        if is_own := self._advance_task is None or self._advance_task.done():
            self._advance_task = start_shared_task(self._pipeline.advance_time(to_ns))
        await join_shared_task(self._advance_task)
        return is_own

    def read_point(self) -> ReadPoint:
        """Return the log index, group time and staleness of the state being read. Runs on the apply thread."""
        return ReadPoint(
            group=self._group,
            log_index=self._machine.applied_index,
            as_of=self._machine.ledger_state.last_timestamp_ns,
            stale_ms=None if self._read_since_s is None else ceil((time.monotonic() - self._read_since_s) * 1000),
            is_unordered=bool(self._clock.apart_groups),
        )

    def last_current_s(self, consistency: Consistency) -> float | None:
        """For a stale read, return the monotonic time at which this replica was last known to be up to date.

        Call this before queuing the job, because records delivered while the job waits do not make its result fresher.
        """
        if consistency.WhichOneof("level") != "stale":
            return None
        age_s = self._log.staleness_s()
        return None if age_s is None else time.monotonic() - age_s

    async def barrier(self) -> None:
        """Wait until a quorum has confirmed this replica's leadership and all earlier commits are queued for the apply
        thread.

        Raises `CallFailed`.
        """
        confirmation: Wakeup[int | None] = Wakeup()
        if self._pipeline.refusal is not None and self._pipeline.refusal.reason == Reason.STANDBY:
            raise CallFailed(self._pipeline.refusal)
        try:
            self._log.barrier(confirmation.set)
        except NotProposed as error:
            leader = self._members.address_of(error.leader)
            fault = unavailable(Reason.NOT_LEADER, str(error), leader=leader)
            raise CallFailed(overloaded(str(error)) if error.full else fault) from error
        if await confirmation is None:
            raise CallFailed(
                unavailable(Reason.NOT_LEADER, "this replica stopped leading; retry on the group's new leader")
            )

    async def run_after_expiry[T](self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread after expiring every reservation that is already due, so that a read agrees
        with the next write.
        """
        read_time_ns = self._clock.stamp_ns()

        def run() -> tuple[bool, T | None]:  # Without quotes, every read would build this type.
            due_ns = self._machine.ledger_state.next_deadline_ns()
            is_due = due_ns is not None and due_ns <= read_time_ns
            return is_due, None if is_due else self._with_age(None, job)

        while True:
            is_due, result = await self._applier.run(run, is_short=is_short)
            if not is_due:
                return cast("T", result)
            await self.advance_time(read_time_ns)  # pass the time explicitly, because the clock may have been set back

    def _with_age[T](self, since_s: float | None, job: Callable[[], T]) -> T:
        """Run a read job on the apply thread, after recording when this replica was last up to date, so that
        `read_point` can report the staleness.
        """
        self._read_since_s = since_s
        return job()
