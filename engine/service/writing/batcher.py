"""The batcher: many callers' rows and steps become log records of about 128 KiB, few of them in flight.

What arrives in one turn of the event loop goes together. At rest a record goes at once; while records are in flight,
a record that is not at least half full waits for one of them to come back, so that load makes records fuller, not more;
a backlog of bulk makes them up to four times as full.
Steps of chains that are under way go before new transfers, because they free what is reserved. Everything here is on
the event loop's thread.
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
"""Before the log is asked again whether a record is applied of which it said nothing."""


class Batcher:
    """Admits submissions, proposes log records, hands answers back."""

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
        """`clock_ns` gives the time to stamp a record with; `address_of` the API address of a replica of this group;
        `failed` is called with what must end the process."""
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
        """Whether calls that are logged now are to be kept in order; told whether steps are on their way."""
        self._texts = TextQueue(clock_ns)
        self._held: deque[Ticket] = deque()
        """Records that go next: one that the log had no room for, and what waits behind texts."""
        self._pump_due = False
        self.refusal: Fault | None = None
        """Why writes are not admitted now; None: they are."""
        self.placement_epoch: Callable[[], int] = lambda: 0
        """Of the group's settings, as they are applied."""
        self._replaces = False
        """A record is on its way behind which the placement is another."""

    @property
    def in_flight(self) -> int:
        """Log records proposed and not yet answered."""
        return self._flight.records

    @property
    def waiting_rows(self) -> int:
        """Rows of transfers that wait to be logged."""
        return self._transfers.waiting_rows

    @property
    def refused_rows(self) -> int:
        """Rows of transfers that were not admitted since the process started."""
        return self._transfers.refused_rows

    @property
    def queue_age_s(self) -> float:
        """How long the oldest waiting submission of transfers has waited, seconds."""
        return self._transfers.age_s

    def prepare_with(self, prepare: Callable[[bytes], None]) -> None:
        """Have `prepare` called with each record that is on its way alone."""
        self._flight.alone = prepare

    async def post(self, words: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Log and apply valid rows, shape (n, 16), behind the texts that they refer to; `deadline_s` is on the loop's
        clock.

        Returns once each row has its outcome or its fault; raises `CallFailed` if the rows were not admitted, and at
        the deadline where some are logged.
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
        """Log and apply steps. Returns once each has its answer; raises `CallFailed` if one has none.

        A disk that is nearly full refuses what reserves, not what frees.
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
        """Log an empty record that is no earlier than `to_ns`, unless that is too far ahead, and return once it is
        applied; raises `CallFailed`."""
        await self._applied(encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=self._clock_ns(to_ns), callers=[]))

    async def change(self, extra: bytes, identity: str, *, frees: bool = False) -> None:
        """Log a change of the settings, asked for by `identity`, and return once it is applied; raises `CallFailed`.
        frees: others wait for it, so that it is taken by a nearly full disk, too."""
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        now_ns = self._clock_ns()
        callers, told = [LoggedCaller(0, 0, identity, now_ns)], self.duplicates.take()
        await self._applied(
            encode_log_record(
                RecordKind.CHANGE, b"", timestamp_ns=now_ns, callers=callers, extra=extra, duplicates=told
            )
        )

    async def replace_placement(self, extra: bytes, identity: str) -> None:
        """As `change`, where that gives accounts another home: nothing that came by the old placement is logged behind
        it, however long that takes to be applied. Whoever waits is told to look again, or to ask again."""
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
        """Return once all is applied that this leader has logged; raises `CallFailed` if it ceased to lead."""
        while True:
            try:
                await self.advance(0)
            except CallFailed as failed:
                if failed.fault.reason == Reason.NOT_LEADER:  # who leads next applies all before it admits anything
                    raise
                await asyncio.sleep(AGAIN_S)
            else:
                return

    def _require_placed(self, caller: Caller) -> None:
        """Raise `CallFailed` for what was sent here by an old placement, or will have been in a moment."""
        if self._replaces or (caller.epoch is not None and caller.epoch < self.placement_epoch()):
            raise CallFailed(stale_placement(_MOVING))

    async def keep(self, texts: Texts, *, frees: bool) -> None:
        """Log texts, and return once they are applied; raises `CallFailed`. frees: they are for steps that a nearly
        full disk takes, and others wait for; it takes no other texts, or refused callers would fill it."""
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
        except NotProposed as refused:
            raise CallFailed(self._not_proposed(refused)) from refused
        await applied

    def propose_alone(self, kind: RecordKind, extra: bytes = b"") -> bool:
        """Propose a record without rows (a tick, or settings); whether the log took it."""
        record = encode_log_record(kind, b"", timestamp_ns=self._clock_ns(), callers=[], extra=extra)
        try:
            self._flight.propose(Ticket(record, _nobody_asked, _nobody_asked))
        except NotProposed as refused:
            LOG.info("an empty record was not proposed: %s", refused)
            return False
        return True

    def answered(self, answers: Iterable[Answer]) -> None:
        """Hand the results of applied records to their callers; records of other leaders are nobody's here."""
        try:
            self._flight.answered(answers)
        except Exception as error:
            self._broke(error)
        self._pump()

    def give_up_waiting(self, fault: Fault) -> None:
        """End everything that is not logged yet with this fault (a stop, or another leader)."""
        held, self._held = self._held, deque()
        for ticket in held:
            ticket.failed(fault)
        self._texts.give_up_waiting(fault)
        self.steps.give_up_waiting(fault)
        self._transfers.give_up_waiting(fault)

    def give_up_overdue(self, wait_s: float = RECORD_WAIT_S_MAX) -> None:
        """Free the places of records that have had no answer for so long."""
        self._flight.give_up_overdue(wait_s)

    async def drained(self, within_s: float) -> bool:
        """Wait until nothing waits or is in flight; False if that takes longer than `within_s`."""
        until_s = self._loop.time() + within_s
        while self.steps.waits or self._transfers.waits or self._texts.goes_alone or self._held or self.in_flight:
            if self._loop.time() > until_s:
                return False
            await asyncio.sleep(0.005)
        return True

    # -- from the queues into the log

    def _pump_soon(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_due = False
        try:
            while self._flight.records < self._limits.log_records_in_flight_max:
                ticket = self._next_record()
                if ticket is None or not self._proposed(ticket):
                    return
        except Exception as error:
            self._broke(error)

    def _broke(self, error: Exception) -> None:
        """A leader that proposes nothing more, or answers nobody, must not go on leading: end, and let others lead."""
        LOG.exception("the batcher failed")
        self._failed(EngineStopped(ExitCode.FAILED, f"the batcher failed, which is a bug: {error!r}; start again"))

    def _next_record(self) -> Ticket | None:
        """Return the record that was held back, or fill one: steps before transfers, and texts before both."""
        if not self._held:
            ticket = self.steps.next_record() or self._transfers.next_record()
            if self._texts.waits and (ticket is not None or self._texts.goes_alone):
                self._held.extend(self._texts.records())
            if ticket is not None:
                self._held.append(ticket)
        return self._held.popleft() if self._held else None

    def _keeps_order(self) -> bool:
        return self.keeps_order(self.steps.are_in_flight)

    def _proposed(self, ticket: Ticket) -> bool:
        """Propose a filled record; False if the log takes none now."""
        try:
            self._flight.propose(ticket)
        except NotProposed as refused:
            if refused.full and self.in_flight:
                self._held.appendleft(ticket)  # whatever comes back next tries again
                return False
            fault = self._not_proposed(refused)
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
_MOVING: Final = "some accounts move to another group; refresh the placement, then send again"
_REPLACES: Final = unavailable(Reason.NOT_READY, "some accounts move to another group; ask again at once")


def _nobody_asked(*_: object) -> None:
    """What becomes of an empty record is nobody's."""
