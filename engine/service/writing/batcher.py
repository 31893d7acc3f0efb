"""The batcher packs the rows and steps of many callers into log records of about 128 KiB, with few in flight.

Requests that arrive in one event loop iteration share a record. An idle batcher proposes a record immediately. While
records are in flight, a record less than half full waits for one to complete, so load makes records fuller rather than
more numerous. A bulk backlog makes them up to four times as large.

Steps of open cross-group transactions go before new transfers, because they release reserved money. Use this module
only on the event loop.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from engine.config import LimitsConfig
from engine.core.log_record import Caller as LoggedCaller
from engine.core.log_record import RecordKind, encode_log_record
from engine.core.records import Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import NotProposed, ReplicatedLog
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, invalid, overloaded, stale_placement, unavailable
from engine.rpc.texts import NO_TEXTS, Texts
from engine.service.writing.clock import StampNs
from engine.service.writing.step_queue import StepQueue, StepSubmission
from engine.service.writing.submission import (
    RECORD_WAIT_S_MAX,
    Answer,
    Caller,
    DuplicateTally,
    Flight,
    Submission,
    Ticket,
    ends_in_open_chain,
)
from engine.service.writing.text_queue import TextQueue
from engine.service.writing.transfer_queue import TransferQueue

LOG: Final = logging.getLogger(__name__)

AGAIN_S: Final = 0.1
"""Delay before checking again whether a record with an unknown outcome has been applied."""


class Batcher:
    """Admits submissions, proposes log records, and returns the results to their callers."""

    def __init__(
        self,
        log: ReplicatedLog,
        limits: LimitsConfig,
        *,
        clock_ns: StampNs,
        loop: asyncio.AbstractEventLoop,
        address_of: Callable[[str], str],
        failed: Callable[[EngineStopped], None],
    ) -> None:
        """Set up empty queues.

        `clock_ns` timestamps records, `address_of` maps a replica id to its API address, and `failed` receives errors
        that must end the process.
        """
        self._failed = failed
        self._limits, self._clock_ns, self._loop, self._address_of = limits, clock_ns, loop, address_of
        self._flight = Flight(log, loop, self._pump_soon)
        self.duplicates = DuplicateTally()
        self.steps = StepQueue(limits, clock_ns=clock_ns, loop=loop, duplicates=self.duplicates)
        self._transfers = TransferQueue(
            limits,
            clock_ns=clock_ns,
            loop=loop,
            duplicates=self.duplicates,
            wake=self._pump_soon,
            keeps_order=self._keeps_order,
        )
        self.keeps_order: Callable[[bool], bool] = lambda _: False
        """Callback that decides whether the next record keeps each call's rows in order, given whether steps are in
        flight.
        """
        self._texts = TextQueue(clock_ns)
        self._held: deque[Ticket] = deque()
        """Records to propose next: one that the log had no room for, or those queued after a text record."""
        self._pump_due = False
        self.refusal: Fault | None = None
        """The fault with which new writes are refused, or None if writes are admitted."""
        self.placement_epoch: Callable[[], int] = lambda: 0
        """Returns the placement epoch of the group's applied settings."""
        self._replaces = False
        """Whether a record that changes the placement is in flight."""

    @property
    def in_flight(self) -> int:
        """The number of log records that are proposed but not yet applied."""
        return self._flight.records

    @property
    def waiting_rows(self) -> int:
        """The number of transfer rows waiting to be logged."""
        return self._transfers.waiting_rows

    @property
    def refused_rows(self) -> int:
        """The number of transfer rows refused at admission since the process started."""
        return self._transfers.refused_rows

    @property
    def queue_age_s(self) -> float:
        """The age, in seconds, of the oldest queued transfer submission."""
        return self._transfers.age_s

    def prepare_with(self, prepare: Callable[[bytes], None]) -> None:
        """Register a callback that preloads the data of a record while it is the only one in flight."""
        self._flight.alone = prepare

    async def post(self, words: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Log and apply valid rows, shape (n, 16), after the texts that they refer to.

        Returns after each row has an outcome or a fault. Raises `CallFailed` if the rows were not admitted, or if some
        are logged but unanswered at `deadline_s` (event loop time).
        """
        if self.refusal is not None:
            raise CallFailed(self.refusal)
        self._require_placed(caller)
        if ends_in_open_chain(words):  # The log record would link the last row to the next caller's first row.
            raise CallFailed(_CHAIN_OPEN)
        if texts:
            self._texts.put(texts)
        submission = self._transfers.admit(words, caller, deadline_s)
        self._pump_soon()
        # `asyncio.timeout_at` would cost several times as much.
        expiry = self._loop.call_at(deadline_s, self._transfers.expire, submission)
        try:
            return await submission.done
        finally:
            expiry.cancel()

    async def step(self, submission: StepSubmission) -> StepSubmission:
        """Log and apply steps, and return after each has a response. Raises `CallFailed` if any step has none.

        With a nearly full disk, steps that reserve money are refused and all other steps are accepted.
        """
        if submission.caller.epoch is None and self._replaces:
            raise CallFailed(_REPLACES)
        self._require_placed(submission.caller)
        if self.refusal is not None and (submission.begins or self.refusal.reason != Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        self.steps.admit(submission)
        self._pump_soon()
        return await submission.done

    async def advance(self, to_ns: int) -> None:
        """Advance group time to `to_ns` by logging an empty record, and wait until it is applied.

        A time that is too far ahead is ignored. Raises `CallFailed`.
        """
        await self._applied(encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=self._clock_ns(to_ns), callers=[]))

    async def change(self, extra: bytes, identity: str, *, frees: bool = False) -> None:
        """Log a settings change requested by `identity`, and wait until it is applied. Raises `CallFailed`.

        With `frees`, the change is accepted even with a nearly full disk, because other work is waiting for it.
        """
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        now_ns = self._clock_ns()
        callers, duplicate_summary = [LoggedCaller(0, 0, identity, now_ns)], self.duplicates.take()
        await self._applied(
            encode_log_record(
                RecordKind.CHANGE, b"", timestamp_ns=now_ns, callers=callers, extra=extra, duplicates=duplicate_summary
            )
        )

    async def replace_placement(self, extra: bytes, identity: str) -> None:
        """Log a settings change that moves accounts, and ensure that no request routed by the old placement is logged
        after it.

        Queued callers get a fault that tells them to refresh the placement or retry.
        """
        self._replaces = True
        try:
            self._transfers.give_up_waiting(stale_placement(_MOVING))
            self.give_up_waiting(_REPLACES)
            try:
                await self.change(extra, identity)
            except CallFailed as failed:
                if failed.fault.logged is Logged.NO:
                    raise
                await self._all_applied()
        finally:
            self._replaces = False

    async def _all_applied(self) -> None:
        """Wait until everything that this leader has proposed is applied.

        Raises `CallFailed` if it loses leadership.
        """
        while True:
            try:
                await self.advance(0)
            except CallFailed as failed:
                # the next leader applies the whole log before admitting writes
                if failed.fault.reason == Reason.NOT_LEADER:
                    raise
                await asyncio.sleep(AGAIN_S)
            else:
                return

    def _require_placed(self, caller: Caller) -> None:
        """Raise `CallFailed` if a request was routed by an outdated placement, or if the placement is being
        replaced.
        """
        if self._replaces or (caller.epoch is not None and caller.epoch < self.placement_epoch()):
            raise CallFailed(stale_placement(_MOVING))

    async def keep(self, texts: Texts, *, frees: bool) -> None:
        """Log texts and wait until they are applied. Raises `CallFailed`.

        `frees` marks texts for steps that release money. A nearly full disk accepts only those, because refused callers
        could otherwise fill it.
        """
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        self._texts.put(texts)
        if self._texts.are_on_their_way(texts):
            applied = self._texts.ask()
            self._pump_soon()
            await applied

    async def _applied(self, record: bytes) -> None:
        """Propose a record without rows, and return once it is applied; raises `CallFailed`."""
        applied: asyncio.Future[None] = self._loop.create_future()

        def answered(*_: object) -> None:
            if not applied.done():
                applied.set_result(None)

        def failed(fault: Fault) -> None:
            if not applied.done():
                applied.set_exception(CallFailed(fault))

        try:
            self._flight.propose(Ticket(record, answered, failed))
        except NotProposed as error:
            raise CallFailed(self._not_proposed(error)) from error
        await applied

    def propose_alone(self, kind: RecordKind, extra: bytes = b"") -> bool:
        """Propose a tick or settings record, which has no rows. Return whether the log accepted it."""
        record = encode_log_record(kind, b"", timestamp_ns=self._clock_ns(), callers=[], extra=extra)
        try:
            self._flight.propose(Ticket(record, _nobody_asked, _nobody_asked))
        except NotProposed as error:
            LOG.info("an empty record was not proposed: %s", error)
            return False
        return True

    def answered(self, answers: Iterable[Answer]) -> None:
        """Deliver the results of applied records to their callers, ignoring records that other leaders proposed."""
        try:
            self._flight.answered(answers)
        except Exception as error:
            self._broke(error)
        self._pump()

    def give_up_waiting(self, fault: Fault) -> None:
        """Fail every request that is not yet proposed with `fault`, on shutdown or loss of leadership."""
        held, self._held = self._held, deque()
        for proposal in held:
            proposal.failed(fault)
        self._texts.give_up_waiting(fault)
        self.steps.give_up_waiting(fault)
        self._transfers.give_up_waiting(fault)

    def give_up_overdue(self, wait_s: float = RECORD_WAIT_S_MAX) -> None:
        """Fail in-flight records that have had no result for `wait_s` seconds, which frees their capacity."""
        self._flight.give_up_overdue(wait_s)

    async def drained(self, within_s: float) -> bool:
        """Wait until no request is queued or in flight. Return False if that takes longer than `within_s` seconds."""
        deadline_s = self._loop.time() + within_s
        while self.steps.waits or self._transfers.waits or self._texts.goes_alone or self._held or self.in_flight:
            if self._loop.time() > deadline_s:
                return False
            await asyncio.sleep(0.005)
        return True

    # Moving requests from the queues into the log.

    def _pump_soon(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        try:
            while self._flight.records < self._limits.log_records_in_flight_max:
                proposal = self._next_record()
                if proposal is None or not self._proposed(proposal):
                    return
        except Exception as error:
            self._broke(error)

    def _broke(self, error: Exception) -> None:
        """End the process after an internal error, so that another replica replaces this broken leader."""
        LOG.exception("the batcher failed")
        self._failed(EngineStopped(ExitCode.FAILED, f"the batcher failed, which is a bug: {error!r}; restart the node"))

    def _next_record(self) -> Ticket | None:
        """Return the next record to propose: a held-back one, or else a new one.

        Texts go first, then steps, then transfers.
        """
        if not self._held:
            proposal = self.steps.next_record() or self._transfers.next_record()
            if self._texts.waits and (proposal is not None or self._texts.goes_alone):
                self._held.extend(self._texts.records())
            if proposal is not None:
                self._held.append(proposal)
        return self._held.popleft() if self._held else None

    def _keeps_order(self) -> bool:
        return self.keeps_order(self.steps.are_in_flight)

    def _proposed(self, ticket: Ticket) -> bool:
        """Propose a record, and return whether the log accepted it."""
        try:
            self._flight.propose(ticket)
        except NotProposed as error:
            if error.full and self.in_flight:
                self._held.appendleft(ticket)  # retried when the next record completes
                return False
            fault = self._not_proposed(error)
            ticket.failed(fault)
            self.give_up_waiting(fault)
            return False
        return True

    def _not_proposed(self, refused: NotProposed) -> Fault:
        if refused.full:
            return overloaded(str(refused))
        leader = self._address_of(refused.leader) if refused.leader else ""
        return unavailable(Reason.NOT_LEADER, str(refused), leader=leader)


_CHAIN_OPEN: Final = invalid(
    "CHAIN_OPEN",
    "the last transfer of the batch has the LINKED flag, so its chain has no end: remove the flag",
    field="flags",
)
_MOVING: Final = "some accounts are moving to another group; refresh the placement and retry"
_REPLACES: Final = unavailable(Reason.NOT_READY, "some accounts are moving to another group; retry now")


def _nobody_asked(*_: object) -> None:
    """Ignore the result of a record that no caller is waiting for."""
