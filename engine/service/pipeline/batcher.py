"""Packs the transfers and two-phase commit steps of many callers into log records of about 128 KiB, with few in flight.

The posts of one turn share a record (`engine.pacing.turns`). An idle batcher proposes a record immediately. While
records are in flight, a record less than half full waits for one to complete, so load makes records fuller rather than
more numerous. A bulk backlog makes them up to eight times as large. Small records overlap only if they wait for the
network or the disk (`are_commits_slow`).

Steps of open cross-group transactions go before new transfers, because they release reserved money. Runs, local
transfers and texts that are due together share one combined record. Use this module only on the event loop.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, TypeVar

import numpy as np

from engine import short_path
from engine.config import LimitsConfig
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.formats.combined_record import can_combine, join_runs
from engine.core.formats.log_record import FORMAT_VERSION, RecordKind, encode_log_record
from engine.core.formats.log_record import Caller as LoggedCaller
from engine.core.formats.records import RECORD_BYTES, Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.messages.texts import NO_TEXTS, Texts
from engine.pacing.deadlines import DeadlineWatch
from engine.replication.interface import NotProposed, ReplicatedLog, Role
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Logged,
    Reason,
    deadline_passed,
    invalid,
    overloaded,
    stale_placement,
    unavailable,
)
from engine.service.applying.applied_state import RecordResults, Results
from engine.service.clocks.clock import TimestampSource
from engine.service.pipeline.claim_queue import ClaimQueue, ClaimSubmission
from engine.service.pipeline.inbox import Inbox, WaitingPost
from engine.service.pipeline.map_budget import MapBudget
from engine.service.pipeline.marked_queue import MarkedQueue, MarkedSubmission
from engine.service.pipeline.request_queue import QueueContext, RequestQueue
from engine.service.pipeline.run_queue import RunQueue, RunSubmission
from engine.service.pipeline.step_queue import StepQueue, StepSubmission
from engine.service.pipeline.submission import (
    RECORD_WAIT_S_MAX,
    Caller,
    Proposal,
    ProposalTracker,
    SingleSubmission,
    Submission,
    ends_in_open_chain,
    join_proposals,
)
from engine.service.pipeline.table_budget import Measurement, Refusal, Request, TableBudget
from engine.service.pipeline.table_needs import TableNeeds, mask_held_rows
from engine.service.pipeline.text_queue import TextQueue
from engine.service.pipeline.transfer_queue import TransferQueue

LOG: Final = logging.getLogger(__name__)

AnyStepSubmission = TypeVar("AnyStepSubmission", StepSubmission, RunSubmission, MarkedSubmission)

_RESULT_BYTES: Final = RESULT_DTYPE.itemsize
STORED_BYTES_PER_PAYLOAD_BYTE: Final = 8
"""The approximate growth of the store per byte of an ANNOTATIONS record, whose pairs are also indexed."""
APPLY_CHECK_RETRY_S: Final = 0.1
"""Delay before checking again whether a record with an unknown outcome has been applied."""


class Batcher:
    """Admits write requests, combines them into log records, proposes the records, and returns the results to the
    callers.
    """

    def __init__(
        self,
        log: ReplicatedLog,
        limits: LimitsConfig,
        *,
        table_budget: TableBudget,
        require_own_ids: Callable[[Request], None],
        clock_ns: TimestampSource,
        loop: asyncio.AbstractEventLoop,
        address_of: Callable[[str], str],
        failed: Callable[[EngineStopped], None],
    ) -> None:
        """Set up empty queues.

        `clock_ns` timestamps records, `address_of` maps a replica id to its API address, and `failed` receives errors
        that must end the process. `require_own_ids` raises `CallFailed` for unclaimed ids that need another group.
        """
        self._on_fatal_error, self._replicated_log = failed, log
        self._limits, self._clock_ns, self._loop, self._address_of = limits, clock_ns, loop, address_of
        context = self.context = QueueContext(limits, clock_ns, loop, self._pump_soon, self._log_posts)
        self.duplicates, self._pacer = context.duplicates, context.pacer
        self.turns, self._inbox = context.turns, Inbox()
        self._proposals = ProposalTracker(log, loop, self._pump_soon, context.pacer.record_commit)
        self.steps, self.runs, self._marked = StepQueue(context), RunQueue(context), MarkedQueue(context)
        self._claims, self._transfers = ClaimQueue(context), TransferQueue(context, self._keeps_order)
        self._queues: tuple[RequestQueue[Any, Any], ...] = (
            self._marked,
            self.steps,
            self.runs,
            self._claims,
            self._transfers,
        )
        """The queues, in the order in which their records are proposed."""
        self._queues_by_type: dict[type, RequestQueue[Any, Any]] = {
            StepSubmission: self.steps,
            RunSubmission: self.runs,
            MarkedSubmission: self._marked,
        }
        self._deadlines = DeadlineWatch(loop, self._transfers.expire)
        self.needs_ordered_record: Callable[[bool], bool] = lambda _: False
        """Callback that decides whether the next log record must process each call's transfers strictly in order.

        Its argument says whether any two-phase commit steps are proposed but not yet applied.
        """
        self.may_combine: Callable[[], bool] = lambda: False
        """Returns whether the group may log combined records (`engine.core.formats.combined_record`)."""
        self._texts, self._require_own_ids = TextQueue(clock_ns), require_own_ids
        self.map_budget, self.table_budget = MapBudget(limits.store_map_bytes_max), table_budget
        self._queue_failure: tuple[Fault, ...] = ()
        """A new tuple with the fault of the latest `fail_queued` call."""
        self._ready_proposals: deque[Proposal] = deque()
        """Log records that are built and wait to be proposed.

        A record waits here if the log had no room for it, or if the descriptions and text references that it needs must
        be logged first.
        """
        self._pump_due = False
        self._may_have_queued_work = False
        """Whether the last attempt to propose records left any request waiting."""
        self.refusal: Fault | None = None
        """The fault with which new writes are refused, or None if writes are admitted."""
        self.placement_epoch: Callable[[], int] = lambda: 0
        """Callback that returns the version of the account-to-group placement in the group's applied settings."""
        self._is_replacing_placement = False
        """Whether a log record that moves accounts between groups is in flight."""

    @property
    def in_flight(self) -> int:
        """The number of log records that are proposed but not yet applied."""
        return self._proposals.records

    @property
    def is_idle(self) -> bool:
        """Whether no log record is in flight or about to be proposed."""
        return not (self._proposals.records or self._pump_due or self._ready_proposals or self._texts.has_pending)

    @property
    def are_commits_slow(self) -> bool:
        """Whether records wait for a distant replica or a slow disk."""
        return self._pacer.are_commits_slow

    @property
    def waiting_rows(self) -> int:
        """The number of transfer rows waiting to be logged."""
        return self._transfers.waiting_bytes // RECORD_BYTES

    @property
    def refused_rows(self) -> int:
        """The number of transfer rows refused at admission since the process started."""
        return self._transfers.refused_bytes // RECORD_BYTES

    @property
    def queue_age_s(self) -> float:
        """The age, in seconds, of the oldest queued transfer submission."""
        return self._transfers.age_s

    def set_preloader(self, prepare: Callable[[bytes], None]) -> None:
        """Register a callback that preloads the data of a record while it is the only one in flight."""
        self._proposals.preload = prepare

    async def post(self, rows: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Log and apply validated transfers or account commands, given as 128-byte rows of shape (n, 16).

        The descriptions and text references in `texts` are logged first. Returns after each row has an outcome or a
        fault. Raises `CallFailed` if the rows were not admitted, or if some are logged but unanswered at `deadline_s`
        (event loop time).
        """
        if ends_in_open_chain(rows):  # The log record would link the last row to the next caller's first row.
            raise CallFailed(_CHAIN_OPEN)
        submission = self.wrap(rows, caller, deadline_s)
        if self.table_budget.has_room(submission.count):
            await self._log(submission, texts)
        else:
            await self._log_fitting_rows(submission, texts)
        return submission

    def wrap(
        self, rows: Words, caller: Caller, deadline_s: float, done: "asyncio.Future[None] | None" = None
    ) -> Submission:
        """Return the submission of rows, shape (n, 16), that arrive now."""
        now_ns, now_s, future = self._clock_ns(), self._loop.time(), asyncio.Future() if done is None else done
        return Submission(rows, caller, future, first_seen_ns=now_ns, arrived_s=now_s, deadline_s=deadline_s)

    def can_admit(self, submission: Request) -> bool:
        """Return whether `post` or `step` would queue a request without waiting."""
        return self.table_budget.has_room(submission.row_count)

    def admit(self, submission: Request, texts: Texts = NO_TEXTS) -> Callable[[], None]:
        """Queue a request that fits in the tables, and return the function to call after it has ended.

        Call `wake` next. Steps bring their texts in their caller. Raises `CallFailed`.
        """
        if submission.caller.has_unclaimed_ids:
            self._require_own_ids(submission)
        if isinstance(submission, Submission):
            self.context.record_conditions(submission.rows_bytes(0, submission.count))
        elif isinstance(submission, StepSubmission) and len(submission.record.rows) > len(submission.record.steps):
            self.context.record_conditions(submission.record.rows.tobytes())
        if isinstance(submission, Submission) and not isinstance(submission, MarkedSubmission):
            size_bytes = self._admit_rows(submission.count * RECORD_BYTES, submission.caller, texts)
            self._transfers.admit(submission)
            self._deadlines.add(submission)
        else:
            size_bytes, submission.first_seen_ns = self._admit_steps(submission), self._clock_ns()
            self._queues_by_type[type(submission)].admit(submission)
        self._begin(submission, size_bytes)
        return partial(self._finish, submission, size_bytes)

    def wake(self, *, at_once: bool) -> None:
        """Propose the due records in the next iteration of the event loop, or at once unless that is scheduled."""
        if at_once and not self._pump_due:
            self._pump()
        else:
            self._pump_soon()

    async def _log(self, submission: Request, texts: Texts = NO_TEXTS) -> None:
        release = self.admit(submission, texts)
        self._pump_soon()
        try:
            await submission.done
        finally:
            release()

    async def _log_fitting_rows(self, submission: Submission, texts: Texts) -> None:
        """Log the local rows for which the tables have room, and give the others a fault. Raises `CallFailed`."""
        needs, is_known = await self._measure(submission)
        part, admitted_rows = submission, np.arange(submission.count)
        if (refusal := self._find_refusal(needs, submission.caller)) is not None:
            is_held = mask_held_rows(needs, refusal.is_refused, is_known, is_shared=submission.caller.is_shared)
            submission.fail_rows(np.flatnonzero(is_held), refusal.fault)
            if not len(admitted_rows := np.flatnonzero(~is_held)):
                return
            rows, caller = needs.rows[admitted_rows], submission.caller.select_rows(~is_held)
            if isinstance(submission, MarkedSubmission):
                now_ns, deadline_s = self._clock_ns(), submission.deadline_s
                part = MarkedSubmission(rows, caller, submission.marks, now_ns=now_ns, deadline_s=deadline_s)
            else:
                part = self.wrap(rows, caller, submission.deadline_s)
        await self._log(part, texts)
        if part is not submission:
            submission.merge_retry(admitted_rows, part)

    async def _require_room_for_steps(self, submission: StepSubmission | RunSubmission) -> None:
        """Raise `CallFailed` unless all steps fit. The fault names an item if a part of the request may succeed."""
        needs, _ = await self._measure(submission)
        if (refusal := self._find_refusal(needs, submission.caller)) is not None:
            # A retry in a run gets its outcome from an ordinary step.
            may_succeed_in_part = isinstance(submission, RunSubmission) or refusal.fits_alone.any()
            item = int(refusal.is_refused.argmax()) if may_succeed_in_part else None
            raise CallFailed(refusal.fault._replace(item=item))

    async def _measure(self, submission: Request) -> Measurement:
        """Run `TableBudget.measure`. The request fails with the queued requests, whose checks are just as outdated."""
        earlier_failure = self._queue_failure
        try:
            async with asyncio.timeout_at(submission.deadline_s):
                measurement = await self.table_budget.measure(submission)
        except TimeoutError:
            raise CallFailed(deadline_passed("the deadline passed before the request was logged; retry")) from None
        if self._queue_failure is not earlier_failure:
            raise CallFailed(*self._queue_failure)
        return measurement

    def _find_refusal(self, needs: TableNeeds, caller: Caller) -> Refusal | None:
        """Run `TableBudget.find_refusal`. Raises `CallFailed` instead if the request must go to another leader."""
        if (refusal := self.table_budget.find_refusal(needs)) is not None:
            if self.refusal is not None and self.refusal.reason != Reason.DISK_NEARLY_FULL:
                raise CallFailed(self.refusal)
            self._require_leadership()
            self._require_current_placement(caller)
        return refusal

    def _require_leadership(self) -> None:
        if (status := self._replicated_log.status()).role is not Role.LEADER:
            leader = self._address_of(status.leader) if status.leader else ""
            message = "this replica does not lead its group; retry on the group's leader"
            raise CallFailed(unavailable(Reason.NOT_LEADER, message, leader=leader))

    def _begin(self, submission: Request, size_bytes: int) -> None:
        """Count an admitted request against the store's map and the tables, until `_finish`."""
        self.map_budget.begin(size_bytes)
        self.table_budget.begin(submission)

    def _finish(self, submission: Request, size_bytes: int) -> None:
        if isinstance(submission, Submission):
            self._deadlines.discard(submission)
        self.map_budget.finish(size_bytes)
        self.table_budget.finish(submission)

    def may_need_thaw(self, packed: bytes) -> bool:
        """Return whether packed transfers may need cold history, which rules out `post_single`."""
        return False

    def post_in_turn(self, post: WaitingPost) -> None:
        """Keep a request unparsed until the next turn, which submits it."""
        self._inbox.posts.append(post)
        self.context.request_turn()

    def _log_posts(self) -> None:
        """Do the batcher's step of a turn: queue the requests of the inbox, and propose the records that are due."""
        self._pump_due = True  # No request may get a record of its own.
        try:
            self._inbox.submit_all()
        finally:
            self._pump()

    def post_single(self, submission: SingleSubmission, texts: Texts) -> None:
        """Do the work of `post` without waiting. Raises `CallFailed` if the transfers are not admitted.

        `TableBudget.has_room` must be true. If nothing else is queued or in flight, a plain transfer is proposed
        before this method returns.
        """
        was_idle = self.is_idle
        if submission.caller.has_unclaimed_ids:
            self._require_own_ids(submission)
        if submission.count > 1:
            self.context.record_conditions(submission.packed)
        submission.size_bytes = self._admit_rows(len(submission.packed), submission.caller, texts)
        submission.first_seen_ns, submission.arrived_s = self._clock_ns(), self._loop.time()
        submission.packed_results, submission.missing = bytearray(_RESULT_BYTES * submission.count), []
        is_alone = was_idle and (not texts or (self._texts.are_few and self.may_combine())) and short_path.is_taken()
        proposal = self._transfers.build_single_record(submission) if is_alone else None
        if proposal is None:
            self._transfers.admit(submission)
            self._pump_soon()
        else:
            self._propose_at_once(self._texts.attach_to(proposal) if texts and self._texts.has_pending else proposal)
        if not submission.has_ended():
            submission.on_release = self._release
            self._deadlines.add(submission)
            self._begin(submission, submission.size_bytes)

    def _propose_at_once(self, proposal: Proposal) -> None:
        try:
            self._try_propose(proposal, at_once=True)
        except Exception as error:
            self._stop_on_error(error)

    def _admit_rows(self, rows_bytes: int, caller: Caller, texts: Texts) -> int:
        """Raise `CallFailed` unless this leader accepts the rows. Queue their texts, and return the size of both."""
        if self.refusal is not None:
            raise CallFailed(self.refusal)
        self._require_current_placement(caller)
        size_bytes = rows_bytes + (_text_bytes(texts) if texts else 0)
        self.map_budget.require_room(size_bytes)
        if texts:
            self._texts.put(texts)
        return size_bytes

    def _release(self, submission: SingleSubmission) -> None:
        self._finish(submission, submission.size_bytes)

    async def step(self, submission: AnyStepSubmission) -> AnyStepSubmission:
        """Log and apply steps, runs or marked transfers, and return after all have responses. Raises `CallFailed`.

        With a nearly full disk, steps that reserve money are refused and all other steps are accepted.
        """
        if not self.table_budget.has_room(submission.row_count):
            if isinstance(submission, MarkedSubmission):
                await self._log_fitting_rows(submission, NO_TEXTS)
                return submission
            await self._require_room_for_steps(submission)
        await self._log(submission)
        return submission

    def _admit_steps(self, submission: StepSubmission | RunSubmission | MarkedSubmission) -> int:
        """Raise `CallFailed` unless this leader accepts the steps. Queue their texts, and return the size of both."""
        if submission.caller.epoch is None and self._is_replacing_placement:
            raise CallFailed(_PLACEMENT_CHANGING_FAULT)
        self._require_current_placement(submission.caller)
        if self.refusal is not None and (
            submission.starts_transaction or self.refusal.reason != Reason.DISK_NEARLY_FULL
        ):
            raise CallFailed(self.refusal)
        texts = submission.caller.texts
        size_bytes = submission.queued_bytes + (_text_bytes(texts) if texts else 0)
        if submission.starts_transaction:
            self.map_budget.require_room(size_bytes)
        if texts:
            self._texts.put(texts)
        return size_bytes

    async def log_claims(self, claims: bytes, caller: Caller) -> ClaimSubmission:
        """Log and apply encoded id claims, and return them with their results. Raises `CallFailed`."""
        submission = ClaimSubmission(claims, self._loop.create_future())
        release = self.admit_claims(submission, caller)
        self._pump_soon()
        try:
            await submission.done
            return submission
        finally:
            release()

    def admit_claims(self, submission: ClaimSubmission, caller: Caller) -> Callable[[], None]:
        """Do the work of `admit` for id claims."""
        size_bytes = self._admit_rows(submission.queued_bytes, caller, NO_TEXTS)
        self._claims.admit(submission)
        self.map_budget.begin(size_bytes)
        return partial(self.map_budget.finish, size_bytes)

    async def advance_time(self, to_ns: int) -> None:
        """Advance group time to `to_ns` by logging an empty record, and wait until it is applied.

        A time that is too far ahead is ignored. Raises `CallFailed`.
        """
        await self._propose_and_wait(
            encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=self._clock_ns(to_ns), callers=[])
        )

    async def log_change(
        self, extra: bytes, identity: str, *, frees: bool = False, version: int = FORMAT_VERSION
    ) -> None:
        """Log a settings change requested by `identity`, and wait until it is applied. Raises `CallFailed`.

        Set `frees` if other work is waiting for the change. The change is then accepted even with a nearly full disk.
        """
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        now_ns = self._clock_ns()
        callers, duplicate_summary = [LoggedCaller(0, 0, identity, now_ns)], self.duplicates.take()
        await self._propose_and_wait(
            encode_log_record(
                RecordKind.CHANGE,
                b"",
                timestamp_ns=now_ns,
                callers=callers,
                extra=extra,
                version=version,
                duplicates=duplicate_summary,
            )
        )

    async def replace_placement(self, extra: bytes, identity: str, version: int = FORMAT_VERSION) -> None:
        """Log a settings change that moves accounts, and ensure that no request routed by the old placement is logged
        after it.

        Queued callers get a fault that tells them to refresh the placement or retry.
        """
        self._is_replacing_placement = True
        try:
            self._transfers.fail_queued(stale_placement(_MOVING_MESSAGE))
            self.fail_queued(_PLACEMENT_CHANGING_FAULT)
            try:
                await self.log_change(extra, identity, version=version)
            except CallFailed as error:
                if error.fault.logged is Logged.NO:
                    raise
                await self._wait_until_all_applied()
        finally:
            self._is_replacing_placement = False

    async def _wait_until_all_applied(self) -> None:
        """Wait until everything that this leader has proposed is applied.

        Raises `CallFailed` if it loses leadership.
        """
        while True:
            try:
                await self.advance_time(0)
            except CallFailed as error:
                # the next leader applies the whole log before admitting writes
                if error.fault.reason == Reason.NOT_LEADER:
                    raise
                await asyncio.sleep(APPLY_CHECK_RETRY_S)
            else:
                return

    def _require_current_placement(self, caller: Caller) -> None:
        """Raise `CallFailed` if a request was routed by an outdated placement, or if the placement is being
        replaced.
        """
        if self._is_replacing_placement or (caller.epoch is not None and caller.epoch < self.placement_epoch()):
            raise CallFailed(stale_placement(_MOVING_MESSAGE))

    def has_applied_texts(self, texts: Texts) -> bool:
        """Return whether `texts` are known to be stored, so that `log_texts` would have nothing to do."""
        return self._texts.has_applied(texts)

    async def log_texts(self, texts: Texts, *, frees: bool) -> None:
        """Log the descriptions and text references of transfers, and wait until they are applied. Raises `CallFailed`.

        Set `frees` if `texts` belongs to two-phase commit steps that release money. If the disk is nearly full, all
        other calls are refused, because callers whose transfers are refused could otherwise fill the disk with
        descriptions.
        """
        if self.refusal is not None and not (frees and self.refusal.reason == Reason.DISK_NEARLY_FULL):
            raise CallFailed(self.refusal)
        size_bytes = _text_bytes(texts)
        if not frees:
            self.map_budget.require_room(size_bytes)
        self._texts.put(texts)
        if self._texts.any_pending(texts):
            applied_future = self._texts.add_waiter()
            self._pump_soon()
            self.map_budget.begin(size_bytes)
            try:
                await applied_future
            finally:
                self.map_budget.finish(size_bytes)

    async def log_annotations(
        self, payload: bytes, caller: Caller, not_before_ns: int, version: int
    ) -> tuple[int, Results]:
        """Log and apply an ANNOTATIONS record, and return its log index and results. Raises `CallFailed`."""
        if self.refusal is not None:
            raise CallFailed(self.refusal)
        self._require_current_placement(caller)
        self.map_budget.require_room(size_bytes := STORED_BYTES_PER_PAYLOAD_BYTE * len(payload))
        now_ns = self._clock_ns(not_before_ns)
        callers = [LoggedCaller(0, 0, caller.identity, now_ns)]
        record = encode_log_record(
            RecordKind.ANNOTATIONS, b"", timestamp_ns=now_ns, callers=callers, extra=payload, version=version
        )
        self.map_budget.begin(size_bytes)
        try:
            return await self._propose_and_wait(record)
        finally:
            self.map_budget.finish(size_bytes)

    async def _propose_and_wait(self, record: bytes) -> tuple[int, Results]:
        """Propose a log record without transfers, and return its log index and results. Raises `CallFailed`."""
        applied_future: asyncio.Future[tuple[int, Results]] = self._loop.create_future()

        def answered(log_index: int, results: Results) -> None:
            if not applied_future.done():
                applied_future.set_result((log_index, results))

        def failed(fault: Fault) -> None:
            if not applied_future.done():
                applied_future.set_exception(CallFailed(fault))

        try:
            self._proposals.propose(Proposal(record, answered, failed))
        except NotProposed as error:
            raise CallFailed(self._to_fault(error)) from error
        return await applied_future

    def propose_without_rows(self, kind: RecordKind, extra: bytes = b"", version: int = FORMAT_VERSION) -> bool:
        """Propose a log record that only advances the time or holds the initial settings.

        Return whether the log accepted it.
        """
        record = encode_log_record(kind, b"", timestamp_ns=self._clock_ns(), callers=[], extra=extra, version=version)
        try:
            self._proposals.propose(Proposal(record, _ignore_result, _ignore_result))
        except (NotProposed, CallFailed) as error:
            LOG.info("could not append an empty record to the log: %s", error)
            return False
        return True

    def deliver_results(self, answers: Iterable[RecordResults]) -> None:
        """Deliver the results of applied records to their callers, ignoring records that other leaders proposed."""
        try:
            self._proposals.deliver_results(answers)
        except Exception as error:
            self._stop_on_error(error)
        self._pump()

    def has_proposals(self) -> bool:
        """Return whether a record that this replica proposed still waits for its results."""
        return self._proposals.records > 0

    def deliver_single_result(self, log_index: int, term: int, result: Results) -> None:
        """Deliver the result of a single transfer or step to its caller, if this replica proposed it.

        This proposes nothing itself, because the log is in the middle of delivering the record.
        """
        if self._proposals.deliver_single_result(log_index, term, result) and self._may_have_queued_work:
            self._pump_soon()

    def fail_queued(self, fault: Fault) -> None:
        """Fail every request that is not yet proposed with `fault`, on shutdown or loss of leadership."""
        self._queue_failure = (fault,)
        held_proposals, self._ready_proposals = self._ready_proposals, deque()
        for proposal in held_proposals:
            proposal.on_failure(fault)
        self._texts.fail_queued(fault)
        for queue in self._queues:
            queue.fail_queued(fault)

    def fail_overdue(self, wait_s: float = RECORD_WAIT_S_MAX) -> None:
        """Fail in-flight records that have had no result for `wait_s` seconds, which frees their capacity."""
        self._proposals.fail_overdue(wait_s)

    async def wait_until_drained(self, within_s: float) -> bool:
        """Wait until no request is queued or in flight. Return False if that takes longer than `within_s` seconds."""
        deadline_s = self._loop.time() + within_s
        while self._has_queued_work() or self.in_flight:
            if self._loop.time() > deadline_s:
                return False
            await asyncio.sleep(0.005)
        return True

    # Moving requests from the queues into the log.

    def _has_queued_work(self) -> bool:
        for queue in self._queues:
            if queue.has_pending:
                return True
        return bool(self._ready_proposals) or self._texts.needs_flush

    def _pump_soon(self) -> None:
        if not self._pump_due:
            self._pump_due = True
            self._loop.call_soon(self._pump)

    def _pump(self) -> None:
        """Propose every record that is due. The log writes and sends the records of one call together."""
        self._pump_due, self._may_have_queued_work = False, self._has_queued_work()
        if not self._may_have_queued_work:
            return
        records_before = self._proposals.records
        self._pacer.begin_pass()
        try:
            self._propose_due_records()
        except Exception as error:
            self._stop_on_error(error)
        self._pacer.end_pass(self._proposals.records - records_before, has_queued_work=self._may_have_queued_work)

    def _propose_due_records(self) -> None:
        while self._proposals.records < self._limits.log_records_in_flight_max and (proposal := self._next_record()):
            is_last = not self._has_queued_work()
            if not self._try_propose(proposal, at_once=is_last and not self._proposals.records) or is_last:
                self._may_have_queued_work = bool(self._ready_proposals)
                return

    def _stop_on_error(self, error: Exception) -> None:
        """End the process after an internal error, so that another replica replaces this broken leader."""
        LOG.exception("batching writes into a log record failed with an unexpected error: report this as a bug")
        self._on_fatal_error(
            EngineStopped(
                ExitCode.FAILED,
                f"batching writes into a log record failed, which is a bug: {error!r}; restart the node",
            )
        )

    def _next_record(self) -> Proposal | None:
        """Return the next log record to propose: one that is already built and waiting, or else a new one.

        Descriptions and text references go first. Runs of open transactions overtake new steps.
        """
        if not self._ready_proposals:
            proposals, texts = self._build_records(), self._texts
            if texts.has_pending and (proposals or texts.needs_flush):
                if proposals and texts.are_few and can_combine(proposals[0].record) and self.may_combine():
                    proposals[0] = texts.attach_to(proposals[0])
                else:
                    self._ready_proposals.extend(texts.take_records())
            self._ready_proposals.extend(proposals)
        return self._ready_proposals.popleft() if self._ready_proposals else None

    def _build_records(self) -> list[Proposal]:
        """Build the record of the first queue that is due. Runs take the due local transfers along."""
        are_runs_first = self.runs.has_urgent and not self.steps.has_urgent
        for queue in (self.runs, *self._queues) if are_runs_first else self._queues:
            if proposal := queue.next_record():
                return self._add_local_transfers(proposal) if queue is self.runs else [proposal]
        return []

    def _add_local_transfers(self, runs: Proposal) -> list[Proposal]:
        may_join = self._transfers.has_pending and not self._marked.has_pending and can_combine(runs.record)
        if not (may_join and self.may_combine()) or (transfers := self._transfers.next_record()) is None:
            return [runs]
        if not can_combine(transfers.record, len(runs.record)):
            return [runs, transfers]
        return [join_proposals(join_runs(transfers.record, runs.record), transfers, runs)]

    def _keeps_order(self) -> bool:
        return self.needs_ordered_record(self.steps.are_in_flight or self.runs.are_in_flight)

    def _try_propose(self, proposal: Proposal, *, at_once: bool) -> bool:
        """Propose a record, and return whether more may follow. Set `at_once` if it is the only record."""
        try:
            self._proposals.propose(proposal, at_once=at_once)
        except CallFailed as error:
            proposal.on_failure(error.fault)
        except NotProposed as error:
            if error.full and self.in_flight:
                self._ready_proposals.appendleft(proposal)  # retried when the next record completes
                return False
            fault = self._to_fault(error)
            proposal.on_failure(fault)
            self.fail_queued(fault)
            return False
        return True

    def _to_fault(self, error: NotProposed) -> Fault:
        if error.full:
            return overloaded(str(error))
        leader = self._address_of(error.leader) if error.leader else ""
        return unavailable(Reason.NOT_LEADER, str(error), leader=leader)


_CHAIN_OPEN: Final = invalid(
    "CHAIN_OPEN",
    "the last transfer of the batch has the LINKED flag, so its chain has no end: remove the flag",
    field="flags",
)
_MOVING_MESSAGE: Final = "some accounts are moving to another group; retry with the current map of accounts to groups"
_PLACEMENT_CHANGING_FAULT: Final = unavailable(Reason.NOT_READY, "some accounts are moving to another group; retry now")


def _text_bytes(texts: Texts) -> int:
    return sum(map(len, texts)) + sum(map(len, texts.values()))


def _ignore_result(*_: object) -> None:
    """Ignore the result of a record that no caller is waiting for."""
