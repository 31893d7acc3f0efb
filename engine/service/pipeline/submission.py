"""Tracks one call's transfers on their way through the log, the log records in flight, and the count of duplicate
transfers.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from itertools import compress, groupby
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION
from engine.core.formats.log_record import DUPLICATES, NO_DUPLICATES
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.records import LAST_WORD, LINKED_BIT, RECORD_BYTES, Kind, Words, extract_kinds
from engine.core.outcomes import ResultFlag
from engine.messages.texts import Texts
from engine.replication.interface import IMMEDIATE_RECORD_BYTES_MAX, ReplicatedLog
from engine.rpc.faults import CallFailed, Fault, Logged, Reason, invalid, outcome_unknown
from engine.service.applying.applied_state import RecordResults, Results
from engine.service.pipeline.call_settings import CallSettings

LOG: Final = logging.getLogger(__name__)

RESULT_FLAGS_OFFSET: Final = 18
"""Offset of the low byte of the flags in a packed result (`engine.core.apply.batch_io.RESULT_DTYPE`)."""
_KIND_MASK: Final = np.uint64(0xFF << 16)
_LINKED: Final = int(LINKED_BIT)
_ACCOUNT_KINDS: Final = np.uint64(Kind.CREATE_ACCOUNT << 16)
"""The lowest record kind that is an account command. Account commands are never linked into chains."""


class Priority(Enum):
    """A submission's queue.

    Small live batches go first, so that an end-of-day bulk job does not delay card payments.
    """

    LIVE = "live"
    BULK = "bulk"


class RouteCheck(Enum):
    """Whether the route rule can redirect a call's rows (`engine.service.api.redirects`)."""

    NONE = "none"
    """The group owns all slots, or the rows are the engine's own."""
    IN_KERNEL = "in the kernel"


class Caller(msgspec.Struct, frozen=True):
    """The identity and options of the caller that submitted a batch of transfers, account commands or two-phase commit
    steps.
    """

    identity: str
    attempt: int
    priority: Priority | None = None
    """The priority of the caller's batches. If None, the batch size decides."""
    is_shared: bool = False
    """Whether the batch combines transfers of independent callers, so that one blocked transfer must not delay the
    others.
    """
    epoch: int | None = None
    """The version of the account-to-group placement by which the request was routed, or None if it is valid under any
    placement.
    """
    is_merged: bool = False
    """Whether a router merged several calls into the batch, and will itself retry the transfers that are in doubt."""
    resends_waiting: bool = False
    """Whether the router will itself retry the transfers that wait behind an underfunded bucket of a split account."""
    is_tentative: bool = False
    """Whether a transfer that would be refused is reported as in doubt, so that the router can send it again later."""
    row_identities: tuple[str, ...] = ()
    """The identity to record for each row of several callers. It is ignored unless it has one entry per row."""
    never_waits: bool = False
    """Whether the batch is part of a combined request, which may wait only for this group's log. See `MustWait`."""
    texts: Texts = {}
    """The texts that came with a part of a combined request, which are logged ahead of any of its rows."""
    settings: CallSettings | None = None
    """The tagged settings of the batch's account commands, which are logged in the same records as their rows."""
    route_check: RouteCheck = RouteCheck.NONE
    is_router: bool = True
    """Whether the sender routes by a placement and can follow a redirect. It affects no safety check in the kernel."""
    has_unclaimed_ids: bool = False
    """Whether no router has claimed the ids, so that this group checks them (`engine.core.cross_group.id_claims`)."""

    @property
    def is_recovery_worker(self) -> bool:
        """Whether the caller retries steps of open transactions, as a recovery worker always does."""
        return self.epoch is None and self.attempt > 1

    @property
    def prefers_router(self) -> bool:
        """Whether the batch is a client's first attempt for several callers, which must not wait for other groups."""
        return self.is_shared and not self.is_router and self.attempt == 1

    def select_rows(self, is_selected: npt.NDArray[np.bool_]) -> "Caller":
        """Return the caller of the rows that a mask selects."""
        if len(self.row_identities) != len(is_selected):
            return self
        return msgspec.structs.replace(self, row_identities=tuple(compress(self.row_identities, is_selected.tolist())))

    def list_ranges(self, first_row: int, row_count: int, total_rows: int) -> list[tuple[str, int]]:
        """Divide consecutive rows of a batch of `total_rows` by identity, and return each identity and row count."""
        if len(self.row_identities) != total_rows:
            return [(self.identity, row_count)]
        ranges = groupby(self.row_identities[first_row : first_row + row_count])
        return [(identity, len(list(rows))) for identity, rows in ranges]


class MustWait(Exception):
    """Raised instead of holding a caller that `never_waits`. None of its rows has been logged."""


class CallerTable:
    """Builds the caller table of one log record."""

    def __init__(self) -> None:
        self.entries: list[RecordCaller] = []
        self._row_count = 0

    def add(
        self, caller: Caller, ranges: Iterable[tuple[str, int]], first_seen_ns: int, *, is_in_order: bool = False
    ) -> None:
        """Attribute the record's next rows to the identities of `ranges`, as returned by `Caller.list_ranges`."""
        options = first_seen_ns, caller.attempt, is_in_order, is_in_order and caller.is_tentative
        is_unrouted = is_in_order and not caller.is_router and caller.route_check is RouteCheck.IN_KERNEL
        for identity, row_count in ranges:
            if row_count:
                entry = RecordCaller(
                    self._row_count, row_count, identity, *options, is_unrouted, caller.has_unclaimed_ids
                )
                self.entries.append(entry)
                self._row_count += row_count


class QueuedRequest:
    """The base of every request that waits in a `RequestQueue`. Use it only on the event loop."""

    __slots__ = ("arrived_s", "deadline_s", "done")

    arrived_s: float
    deadline_s: float
    """The event loop time after which the request must not be logged."""
    done: "asyncio.Future[None]"
    """Resolves after the request has its results, or fails with `CallFailed`."""

    @property
    def queued_bytes(self) -> int:
        """The size of the part of the request that is not in a log record yet."""
        raise NotImplementedError

    @property
    def is_new_work(self) -> bool:
        """Whether an overloaded leader may refuse the request, because no open transaction depends on it."""
        return True

    def has_ended(self) -> bool:
        """Return whether the caller has received its results or a fault, or has stopped waiting."""
        return self.done.done()

    def may_be_stored(self) -> bool:
        """Return whether any part of the request has been stored, or can still be stored."""
        error = self.done.exception() if self.done.done() and not self.done.cancelled() else None
        return not isinstance(error, CallFailed) or error.fault.logged is not Logged.NO

    def complete(self) -> None:
        """Wake the caller, unless the request has ended."""
        if not self.done.done():
            self.done.set_result(None)

    def fail(self, fault: Fault) -> None:
        """Fail the request unless it has ended. If it is still queued, it will not be logged."""
        if not self.has_ended():
            self.abort(fault)

    def abort(self, fault: Fault) -> None:
        """Fail the whole call with `fault`. It must not have ended."""
        self.done.set_exception(CallFailed(fault))


class MissingRows(NamedTuple):
    """A range of consecutive items in a batch that got a fault instead of an outcome: `rows` items from index
    `first`.
    """

    first: int
    rows: int
    fault: Fault


class Submission(QueuedRequest):
    """One call's validated transfers or account commands on their way through the log, and their results.

    The rows have shape (n, 16) with n > 0, and are C-contiguous. `done` resolves after each row has an outcome in
    `packed_results` or is covered by `missing`. The future's result is not the submission itself, because that
    reference cycle would keep the rows in memory until the next garbage collection. Use it only on the event loop.
    """

    __slots__ = (
        "_rows",
        "_split_points",
        "caller",
        "count",
        "first_seen_ns",
        "in_flight",
        "log_index",
        "missing",
        "next_row",
        "packed_results",
        "row_count",
    )

    def __init__(
        self,
        rows: Words,
        caller: Caller,
        result_future: "asyncio.Future[None]",
        *,
        first_seen_ns: int,
        arrived_s: float,
        deadline_s: float,
    ) -> None:
        self._rows = rows
        self._split_points: npt.NDArray[np.int64] | None = None
        self.count = self.row_count = len(rows)
        self.caller = caller
        self.done = result_future
        self.first_seen_ns = first_seen_ns
        self.arrived_s = arrived_s
        self.deadline_s = deadline_s
        self.packed_results = bytearray(self.count * RESULT_DTYPE.itemsize)
        """The buffer behind `results`. It holds bytes because NumPy copies a structured dtype field by field."""
        self.missing: list[MissingRows] = []
        self.next_row = 0
        self.in_flight = 0
        self.log_index = 0

    @property
    def caller_entries(self) -> int:
        """The most entries that this call needs in the caller table of a log record."""
        return len(self.caller.list_ranges(0, self.count, self.count)) if self.caller.row_identities else 1

    @property
    def queued_bytes(self) -> int:
        """The size of this call's rows that are not in a log record yet."""
        return (self.count - self.next_row) * RECORD_BYTES

    @property
    def waiting_rows(self) -> int:
        """The number of this call's transfers or account commands that are not in a log record yet."""
        return self.count - self.next_row

    @property
    def results(self) -> npt.NDArray[np.void]:
        """The result of each of this call's transfers or account commands, as `RESULT_DTYPE`.

        An item without a result is all zeros.
        """
        return np.frombuffer(self.packed_results, RESULT_DTYPE)

    @property
    def has_no_flags(self) -> bool:
        """Whether no result is flagged as in doubt, duplicate or decided by another group. This is the common case."""
        if self.count == 1:
            return not self.packed_results[RESULT_FLAGS_OFFSET]
        return (
            self.packed_results[RESULT_FLAGS_OFFSET :: RESULT_DTYPE.itemsize].count(0) == self.count
        )  # quicker than an array

    @property
    def needs_ordering(self) -> bool:
        """Whether a transfer of this call may have to wait behind an earlier one. See the function of this name."""
        return self.count > 1 and needs_ordering(self._rows, self.caller)

    def may_be_stored(self) -> bool:
        """Return whether any row has an outcome or can still get one. A transfer in doubt leaves nothing stored."""
        is_pending = self.in_flight or (self.waiting_rows and not self.has_ended())
        is_lost = any(missing.fault.logged is not Logged.NO for missing in self.missing)
        return bool(is_pending or is_lost or self.results["outcome"].any())

    def take(self, rows_max: int) -> tuple[int, int]:
        """Dequeue up to `rows_max` of this call's transfers for a log record, without splitting a chain of linked
        transfers.

        Returns (first index, count). The count is 0 if the next chain does not fit.
        """
        start_row, end_row = self.next_row, self.next_row + rows_max
        self.next_row = self.count if end_row >= self.count else self._last_split_point(end_row)
        return start_row, self.next_row - start_row

    def first_chain_rows(self) -> int:
        """Return the number of transfers in this call's next unlogged chain of linked transfers, or 1 for a single
        transfer.
        """
        split_points = self._get_split_points()
        return int(split_points[np.searchsorted(split_points, self.next_row, "right")]) - self.next_row

    def rows_bytes(self, first: int, count: int) -> memoryview:
        """Return the bytes of `count` rows starting at index `first`, without copying."""
        return self._rows[first : first + count].data.cast("B")

    def fail(self, fault: Fault) -> None:
        """Give a fault to this call's transfers that are not in a log record yet."""
        if rows := self.waiting_rows:
            self.missing.append(MissingRows(self.next_row, rows, fault))
            self.next_row = self.count
        self.complete_if_done()

    def fail_proposed_rows(self, first: int, count: int, fault: Fault) -> None:
        """Give a fault to consecutive rows whose log record was lost or was not accepted."""
        self.missing.append(MissingRows(first, count, fault))
        self.in_flight -= 1
        self.complete_if_done()

    def complete_if_done(self) -> None:
        """Resolve the `done` future if none of this call's transfers is queued or in flight."""
        if not self.in_flight and self.next_row == self.count and not self.done.done():
            self.done.set_result(None)

    def store_results(self, first: int, packed: bytes, log_index: int) -> None:
        """Store the packed results of consecutive rows that were applied at `log_index`."""
        offset = first * RESULT_DTYPE.itemsize
        self.packed_results[offset : offset + len(packed)] = packed
        self.log_index = max(self.log_index, log_index)
        self.in_flight -= 1
        self.complete_if_done()

    def merge_retry(self, rows: npt.NDArray[np.int64], retry: "Submission") -> None:
        """Copy in the results of `retry`, which resubmitted this call's transfers at the ascending indexes `rows`."""
        self.results[rows] = retry.results
        self.missing += [
            MissingRows(int(row), 1, missing_range.fault)
            for missing_range in retry.missing
            for row in rows[missing_range.first : missing_range.first + missing_range.rows]
        ]
        self.log_index = max(self.log_index, retry.log_index)

    def fail_rows(self, rows: npt.NDArray[np.int64], fault: Fault) -> None:
        """Replace the results of this call's transfers at the indexes `rows` with a fault."""
        self.results[rows] = np.zeros(1, RESULT_DTYPE)
        self.missing += [MissingRows(int(row), 1, fault) for row in rows]

    def _last_split_point(self, row_max: int) -> int:
        split_points = self._get_split_points()
        offset = int(np.searchsorted(split_points, row_max, "right")) - 1
        return max(self.next_row, int(split_points[offset])) if offset >= 0 else self.next_row

    def _get_split_points(self) -> npt.NDArray[np.int64]:
        """Return the ascending indexes at which this call can be split between log records without splitting a chain of
        linked transfers.

        Computed lazily, because most calls fit in one record.
        """
        if self._split_points is None:
            meta, self._split_points = self._rows[:, LAST_WORD], np.arange(1, self.count + 1)
            if np.bitwise_or.reduce(meta) & LINKED_BIT:
                # In an account command, the same bit is a balance limit flag.
                linked_bits = (meta & LINKED_BIT) * (meta & _KIND_MASK < _ACCOUNT_KINDS)
                self._split_points = self._split_points[linked_bits == 0]
        return self._split_points


class SingleSubmission(Submission):
    """A submission of valid transfers that ends in a callback, and therefore needs no future.

    A subclass sets `packed`, `caller` and `deadline_s`, and receives the end of the submission in `on_end`. For several
    transfers, or for a transfer that needs a later record version, it calls `set_rows`.
    """

    packed: bytes
    """The transfers' 128-byte rows."""
    # The initial values are class attributes, because most of them never change.
    count = row_count = 1
    is_plain = True
    """Whether `encode_single_transfer` can encode the submission."""
    next_row = in_flight = log_index = size_bytes = 0
    on_release: Callable[["SingleSubmission"], None] | None = None
    """Called after `on_end` if the submission was admitted."""
    _has_ended = False

    def set_rows(self, rows: Words) -> None:
        """Describe the contents of `packed` for the queue, which then encodes them like any batch."""
        self._rows, self._split_points, self.is_plain = rows, None, False
        self.count = self.row_count = len(rows)

    def on_end(self, fault: Fault | None) -> None:
        """Handle the end of the submission. Without a `fault`, the transfers have results or are in `missing`."""
        raise NotImplementedError

    def rows_bytes(self, first: int, count: int) -> memoryview:
        """Return the bytes of `count` rows starting at index `first`, without copying."""
        return memoryview(self.packed)[first * RECORD_BYTES : (first + count) * RECORD_BYTES]

    def has_ended(self) -> bool:
        """Return whether `on_end` has been called."""
        return self._has_ended

    def abort(self, fault: Fault | None) -> None:
        """End the submission with `fault`, unless it has ended."""
        if self._has_ended:
            return
        self._has_ended = True
        try:
            self.on_end(fault)
        except Exception:  # A failure to respond to one caller must not affect the other callers of the record.
            LOG.exception(
                "the response to a post could not be sent, so its caller must retry with the same ids: report this "
                "as a bug"
            )
        if self.on_release is not None:
            self.on_release(self)

    def complete_if_done(self) -> None:
        """End the submission if its transfers are neither queued nor in flight."""
        if self.next_row == self.count and not self.in_flight:
            self.abort(None)


def needs_ordering(rows: Words, caller: Caller) -> bool:
    """Return whether a call's rows, shape (n, 16), must not overtake an earlier one that is blocked or redirected.

    Account creation and batches that several callers share never wait.
    """
    if len(rows) == 1 or caller.is_shared:
        return False
    return int(rows[0, LAST_WORD] & _KIND_MASK) >> 16 not in (Kind.CREATE_ACCOUNT, Kind.BUCKET)


def ends_in_open_chain(rows: Words) -> bool:
    """Return whether the last of the rows, shape (n, 16), is a transfer with the LINKED flag."""
    meta = rows.item(-1, 15)
    return bool(meta & _LINKED) and meta & int(_KIND_MASK) < int(_ACCOUNT_KINDS)


if RESULT_DTYPE.fields is None or RESULT_DTYPE.fields["flags"][1] != RESULT_FLAGS_OFFSET:
    raise AssertionError("the layout of a result's flags has changed: report this as a bug")


def words_of_results(results: npt.NDArray[np.void]) -> Words:
    """View n transfer results of dtype `RESULT_DTYPE` as 64-bit integers of shape (n, 3), without copying."""
    return results.view(np.uint64).reshape(-1, RESULT_DTYPE.itemsize // 8)


# Proposals: log records that are proposed but not yet applied, with the callbacks for their results.

RECORD_WAIT_S_MAX: Final = 60.0
"""Timeout after which a proposed record without a result is reported as having an unknown outcome."""
OUTCOME_UNKNOWN_MESSAGE: Final = (
    "the outcome is unknown because the log did not confirm the record; any transfer in the record may have moved "
    "money, so retry the same ids"
)

NOT_LOGGED: Final = (0, 0)


class Proposal:
    """A log record to propose, with the callbacks for its results or failure."""

    __slots__ = ("entry", "on_applied", "on_failure", "proposed_s", "record", "settled")

    def __init__(
        self, record: bytes, answered: Callable[[int, Results], None], failed: Callable[[Fault], None]
    ) -> None:
        """Wrap a record.

        `answered` receives its log index and results after it is applied, or `failed` receives a fault.
        """
        self.record = record
        """The encoded record. It is cleared after the log has accepted it."""
        self.entry = NOT_LOGGED
        """The record's log index and term after the log has accepted it, and `NOT_LOGGED` before."""
        self.on_applied = answered
        self.on_failure = failed
        self.proposed_s = 0.0
        self.settled = False


def join_proposals(record: bytes, first: Proposal, second: Proposal) -> Proposal:
    """Return the proposal of a combined record. Both of its parts receive its results or its fault."""

    def deliver(log_index: int, results: Results) -> None:
        first.on_applied(log_index, results)
        second.on_applied(log_index, results)

    def fail(fault: Fault) -> None:
        first.on_failure(fault)
        second.on_failure(fault)

    first.record = second.record = b""
    return Proposal(record, deliver, fail)


class ProposalTracker:
    """Tracks a leader's proposed records until each is applied or lost. Use it only on the event loop."""

    def __init__(
        self,
        log: ReplicatedLog,
        loop: asyncio.AbstractEventLoop,
        on_capacity_freed: Callable[[], None],
        on_commit: Callable[[int, float], None],
    ) -> None:
        """Start empty.

        `on_capacity_freed` is called after a record was lost or timed out. `on_commit` receives the size of each
        committed record, and the seconds since its proposal.
        """
        self._on_commit = on_commit
        self._log, self._loop, self._on_capacity_freed = log, loop, on_capacity_freed
        self._proposals: deque[Proposal] = deque()
        self._by_entry: dict[tuple[int, int], Proposal] = {}
        self.records = 0
        """The number of records that are proposed but not yet applied."""
        self.preload: Callable[[bytes], None] = _skip_preload
        """Callback that preloads the stored data that a proposed log record needs while it replicates.

        It is called only if no other record is in flight, after the log has sent and written the record.
        """

    def propose(self, proposal: Proposal, *, at_once: bool = False) -> None:
        """Hand a record to the log. See `ReplicatedLog.propose` for `at_once`.

        Raises `NotProposed` if the log accepts no record now, and `CallFailed` if this record is too large.
        """
        if (record_bytes := len(proposal.record)) > LOG_RECORD_BYTES_MAX:
            message = (
                f"the request needs a log record of {record_bytes} bytes, but the maximum is "
                f"{LOG_RECORD_BYTES_MAX}; send a smaller request"
            )
            raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message))

        def proposed(log_index: int | None) -> None:
            if log_index is not None:
                self._on_commit(record_bytes, self._loop.time() - proposal.proposed_s)
            elif not proposal.settled:
                self._settle(proposal)
                proposal.on_failure(outcome_unknown(OUTCOME_UNKNOWN_MESSAGE))
                self._on_capacity_freed()

        proposal.proposed_s = self._loop.time()
        proposal.entry = self._log.propose(proposal.record, proposed, at_once=at_once)
        self._by_entry[proposal.entry] = proposal
        self.records += 1
        self._proposals.append(proposal)
        while self._proposals[0].settled:
            self._proposals.popleft()
        record, proposal.record = proposal.record, b""  # the log has it
        if at_once and len(record) <= IMMEDIATE_RECORD_BYTES_MAX:
            self.preload(record)
        elif self.records == 1:
            self._loop.call_soon(self.preload, record)

    def deliver_results(self, answers: Iterable[RecordResults]) -> None:
        """Pass the results of applied records to their proposals, ignoring records that other leaders proposed."""
        for log_index, term, results in answers:
            proposal = self._by_entry.get((log_index, term))
            if proposal is not None:
                self._settle(proposal)
                proposal.on_applied(log_index, results)

    def deliver_single_result(self, log_index: int, term: int, result: Results) -> bool:
        """Pass the result of a single transfer or step to its proposal, and return whether this leader proposed it."""
        proposal = self._by_entry.get((log_index, term))
        if proposal is None:
            return False
        self._settle(proposal)
        proposal.on_applied(log_index, result)
        return True

    def fail_overdue(self, wait_s: float) -> None:
        """Fail proposals that have had no result for `wait_s` seconds, with an unknown outcome."""
        overdue_s = self._loop.time() - wait_s
        while self._proposals and (self._proposals[0].settled or self._proposals[0].proposed_s < overdue_s):
            proposal = self._proposals.popleft()
            if not proposal.settled:
                self._settle(proposal)
                proposal.on_failure(outcome_unknown(OUTCOME_UNKNOWN_MESSAGE))
                self._on_capacity_freed()

    def _settle(self, proposal: Proposal) -> None:
        proposal.settled = True
        del self._by_entry[proposal.entry]
        self.records -= 1


def _skip_preload(_: bytes) -> None:
    """Do nothing. This is the default preload callback."""


# Duplicate transfers get their stored outcome and leave no journal rows, so the next log record carries their count.
#
# If a leader crashes, the count since its last record is lost.


class DuplicateTally:
    """Counts the duplicate transfers that this leader has not yet reported in a log record.

    Use it only on the event loop.
    """

    def __init__(self) -> None:
        self._since_ns = self._count = 0

    def add(self, count: int, now_ns: int) -> None:
        """Add `count` duplicates answered at `now_ns`, which must not precede any applied record."""
        if count and not self._count:
            self._since_ns = now_ns
        self._count += count

    def take(self) -> bytes:
        """Return the encoded count of duplicate transfers for the next log record
        (`engine.core.formats.log_record.DUPLICATES`), and reset the count.
        """
        if not self._count:  # the common case
            return NO_DUPLICATES
        summary, self._count = DUPLICATES.pack(self._since_ns, self._count, 1), 0
        return summary


def count_duplicate_transfers(rows: Words, results: npt.NDArray[np.void]) -> int:
    """Count the transfers in a batch, shape (n, 16), whose results are replays of stored outcomes."""
    is_replayed = results["flags"] & ResultFlag.REPLAYED != 0
    return int(np.count_nonzero(is_replayed & (extract_kinds(rows[:, LAST_WORD]) < Kind.CREATE_ACCOUNT)))


def count_duplicate_prepares(record: StepRecord, answers: npt.NDArray[np.void], group: int) -> int:
    """Count the retried cross-group transfers in a log record of two-phase commit steps.

    A transfer is a retry if the response to its prepare (RESERVE) step shows that it was already stored. Every
    participant except the coordinator receives that step, so only the lowest-numbered of those groups counts the
    transfer. A retried dependent transfer may be routed to different groups, and is then not counted.
    """
    steps, is_repeated = record.steps, answers["flags"] & (ON_RECORD | OTHER_TRANSACTION) == ON_RECORD
    is_repeated &= (steps["step"] == int(Step.RESERVE)) & (answers["state"] != int(State.NONE))
    if not (count := int(np.count_nonzero(is_repeated))) or len(steps) == len(record.rows):
        return count
    is_earlier_group = (record.sides < group) & (record.sides != steps["decider"].repeat(steps["rows"])[:, None])
    has_earlier_group = np.logical_or.reduceat(is_earlier_group.any(axis=1), steps["first_row"])
    has_own_leg = np.logical_or.reduceat((record.sides == group).any(axis=1), steps["first_row"])
    return int(steps["legs"][is_repeated & ((steps["legs"] == 1) | has_own_leg & ~has_earlier_group)].sum())
