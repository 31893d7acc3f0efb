"""Tracks one call's rows through the log, the records in flight, and the count of duplicate transfers."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Final, NamedTuple, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.batch_io import RESULT
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_CHAIN, StepAnswers
from engine.core.log_record import DUPLICATES, NO_DUPLICATES
from engine.core.outcomes import ResultFlag
from engine.core.records import LINKED_BIT, Kind, Words, kinds_of
from engine.replication.interface import ReplicatedLog
from engine.rpc.faults import Fault, fate_unknown

_FLAGS_AT: Final = 18
"""Offset of the low byte of the flags in a packed result (`engine.core.batch_io.RESULT`)."""
_KIND_MASK: Final = np.uint64(0xFF << 16)
_ACCOUNT_KINDS: Final = np.uint64(Kind.CREATE_ACCOUNT << 16)
"""The lowest record kind that is an account command. Account commands are never linked into chains."""


class Priority(Enum):
    """A submission's queue.

    Small live batches go first, so that an end-of-day bulk job does not delay card payments.
    """

    LIVE = "live"
    BULK = "bulk"


class Caller(msgspec.Struct, frozen=True):
    """The identity and options of the caller that submitted some rows."""

    identity: str
    attempt: int
    priority: Priority | None = None
    """The priority of the caller's batches. If None, the batch size decides."""
    is_shared: bool = False
    """Whether the batch combines rows of independent callers, so that one blocked row must not delay the others."""
    epoch: int | None = None
    """The placement epoch by which the request was routed, or None if it is valid under any placement."""
    names_limits: bool = False
    """Whether any row sets velocity limits, in which case older engine versions must stop at the record."""


class MissingRows(NamedTuple):
    """A range of `rows` consecutive rows, starting at index `first`, that got a fault instead of an outcome."""

    first: int
    rows: int
    fault: Fault


class Submission:
    """The valid rows of one call, shape (n, 16), C-contiguous, n > 0, and their results. Use it only on the event loop.

    `done` resolves after each row has an outcome in `packed_results` or is covered by `missing`.
    """

    __slots__ = (
        "_cuts",
        "_words",
        "arrived_s",
        "caller",
        "count",
        "deadline_s",
        "done",
        "first_seen_ns",
        "in_flight",
        "log_index",
        "missing",
        "next_row",
        "packed_results",
    )

    def __init__(
        self,
        words: Words,
        caller: Caller,
        done: "asyncio.Future[Submission]",
        *,
        first_seen_ns: int,
        arrived_s: float,
        deadline_s: float,
    ) -> None:
        self._words = words
        self._cuts: npt.NDArray[np.int64] | None = None
        self.count = len(words)
        self.caller = caller
        self.done = done
        self.first_seen_ns = first_seen_ns
        self.arrived_s = arrived_s
        self.deadline_s = deadline_s
        self.packed_results = bytearray(self.count * RESULT.itemsize)
        """The buffer behind `results`. It holds bytes because NumPy copies a structured dtype field by field."""
        self.missing: list[MissingRows] = []
        self.next_row = 0
        self.in_flight = 0
        self.log_index = 0

    @property
    def waiting_rows(self) -> int:
        """Rows not yet put into a log record."""
        return self.count - self.next_row

    @property
    def results(self) -> npt.NDArray[np.void]:
        """One `RESULT` per row, shape (n,). Rows without a result are all zeros."""
        return np.frombuffer(self.packed_results, RESULT)

    @property
    def is_plain(self) -> bool:
        """Whether no result is flagged as in doubt, duplicate or decided by another group. This is the common case."""
        if self.count == 1:
            return not self.packed_results[_FLAGS_AT]
        return self.packed_results[_FLAGS_AT :: RESULT.itemsize].count(0) == self.count  # quicker than an array

    @property
    def has_order(self) -> bool:
        """Whether a row may have to wait for an earlier in-doubt row. Account creation and shared batches never do."""
        if self.count == 1 or self.caller.is_shared:
            return False
        return int(self._words[0, 15] & _KIND_MASK) >> 16 not in (Kind.CREATE_ACCOUNT, Kind.BUCKET)

    def take(self, rows_max: int) -> tuple[int, int]:
        """Take up to `rows_max` rows for a log record without splitting a chain, and return (first, count).

        The count is 0 if the next chain does not fit.
        """
        first, last = self.next_row, self.next_row + rows_max
        self.next_row = self.count if last >= self.count else self._last_cut(last)
        return first, self.next_row - first

    def first_chain_rows(self) -> int:
        """Return how many rows the next chain (or single transfer) has."""
        split_points = self._where_to_cut()
        return int(split_points[np.searchsorted(split_points, self.next_row, "right")]) - self.next_row

    def rows_bytes(self, first: int, count: int) -> memoryview:
        """Return the bytes of `count` rows starting at index `first`, without copying."""
        return self._words[first : first + count].data.cast("B")

    def give_up(self, fault: Fault) -> int:
        """Give the rows that are not yet logged a fault, and return their number."""
        rows = self.waiting_rows
        if rows:
            self.missing.append(MissingRows(self.next_row, rows, fault))
            self.next_row = self.count
        self.settle()
        return rows

    def settle(self) -> None:
        """Resolve `done` if no row is queued or in flight."""
        if not self.in_flight and self.next_row == self.count and not self.done.done():
            self.done.set_result(self)

    def take_results(self, first: int, packed: bytes, log_index: int) -> None:
        """Store the packed results of consecutive rows that were applied at `log_index`."""
        offset = first * RESULT.itemsize
        self.packed_results[offset : offset + len(packed)] = packed
        self.log_index = max(self.log_index, log_index)
        self.in_flight -= 1
        self.settle()

    def take_over(self, rows: npt.NDArray[np.int64], again: "Submission") -> None:
        """Copy in the results of `retry`, which resubmitted the rows with these ascending indexes."""
        self.results[rows] = again.results
        self.missing += [
            MissingRows(int(row), 1, part.fault)
            for part in again.missing
            for row in rows[part.first : part.first + part.rows]
        ]
        self.log_index = max(self.log_index, again.log_index)

    def miss(self, rows: npt.NDArray[np.int64], fault: Fault) -> None:
        """Replace the results of the rows with these indexes by a fault."""
        self.results[rows] = np.zeros(1, RESULT)
        self.missing += [MissingRows(int(row), 1, fault) for row in rows]

    def _last_cut(self, row_max: int) -> int:
        split_points = self._where_to_cut()
        offset = int(np.searchsorted(split_points, row_max, "right")) - 1
        return max(self.next_row, int(split_points[offset])) if offset >= 0 else self.next_row

    def _where_to_cut(self) -> npt.NDArray[np.int64]:
        """Return the ascending row counts at which a record may end without splitting a chain.

        Computed lazily, because most submissions fit in one record.
        """
        if self._cuts is None:
            meta, self._cuts = self._words[:, 15], np.arange(1, self.count + 1)
            if np.bitwise_or.reduce(meta) & LINKED_BIT:
                # In an account command, the same bit is a balance limit flag.
                linked = (meta & LINKED_BIT) * (meta & _KIND_MASK < _ACCOUNT_KINDS)
                self._cuts = self._cuts[linked == 0]
        return self._cuts


def ends_in_open_chain(words: Words) -> bool:
    """Return whether the last of the rows, shape (n, 16), is a transfer with the LINKED flag."""
    meta = words.item(-1, 15)
    return bool(meta & int(LINKED_BIT)) and meta & int(_KIND_MASK) < int(_ACCOUNT_KINDS)


if RESULT.fields is None or RESULT.fields["flags"][1] != _FLAGS_AT:
    raise AssertionError("a result's flags have moved")


def words_of_results(results: npt.NDArray[np.void]) -> Words:
    """View results, dtype `RESULT`, shape (n,), as words of shape (n, 3)."""
    return results.view(np.uint64).reshape(-1, RESULT.itemsize // 8)


# Proposals: log records that are proposed but not yet applied, with the callbacks for their results.

RECORD_WAIT_S_MAX: Final = 60.0
"""Timeout after which a proposed record without a result is reported as having an unknown outcome."""
SMALL_RECORDS_IN_FLIGHT_MAX: Final = 1
"""Number of in-flight records from one queue at which a record less than half full must wait."""
FATE_UNKNOWN: Final = "the outcome is unknown because the log did not confirm the record; retry the same ids"

Results: TypeAlias = "npt.NDArray[np.void] | StepAnswers"
"""The results of applying a record: one `RESULT` per row for EVENTS, or one response per step for STEPS."""


def goes_now(in_flight: int, waiting: int, target: int) -> bool:
    """Return whether a queue should propose a record now: if it is idle, or if the record would be at least half full.

    `in_flight` counts the queue's records. `waiting` and `target` must use the same unit.
    """
    return in_flight < SMALL_RECORDS_IN_FLIGHT_MAX or waiting * 2 >= target


NOT_LOGGED: Final = (0, 0)


class Answer(NamedTuple):
    """The results of one applied log record, with its log index and term."""

    log_index: int
    term: int
    results: Results


class Ticket:
    """A log record to propose, with the callbacks for its results or failure."""

    __slots__ = ("answered", "entry", "failed", "proposed_s", "record", "settled")

    def __init__(
        self, record: bytes, answered: Callable[[int, Results], None], failed: Callable[[Fault], None]
    ) -> None:
        """Wrap a record.

        `answered` receives its log index and results after it is applied, or `failed` receives a fault.
        """
        self.record = record
        """The encoded record. It is cleared after the log has accepted it."""
        self.entry = NOT_LOGGED
        """Log index and term, once the log has taken it."""
        self.answered = answered
        self.failed = failed
        self.proposed_s = 0.0
        self.settled = False


class Flight:
    """Tracks a leader's proposed records until each is applied or lost. Use it only on the event loop."""

    def __init__(self, log: ReplicatedLog, loop: asyncio.AbstractEventLoop, landed: Callable[[], None]) -> None:
        """Start empty. `on_capacity_freed` is called after a record was lost or timed out."""
        self._log, self._loop, self._landed = log, loop, landed
        self._tickets: deque[Ticket] = deque()
        self._by_entry: dict[tuple[int, int], Ticket] = {}
        self.records = 0
        """The number of records that are proposed but not yet applied."""
        self.alone: Callable[[bytes], None] = _nobody
        """Callback that receives a record that is the only one in flight, after the log has sent and written it."""

    def propose(self, ticket: Ticket) -> None:
        """Hand a record to the log; raises `NotProposed`."""

        def proposed(log_index: int | None) -> None:
            if log_index is None and not ticket.settled:
                self._settle(ticket)
                ticket.failed(fate_unknown(FATE_UNKNOWN))
                self._landed()

        ticket.proposed_s = self._loop.time()
        ticket.entry = self._log.propose(ticket.record, proposed)
        self._by_entry[ticket.entry] = ticket
        self.records += 1
        self._tickets.append(ticket)
        while self._tickets[0].settled:
            self._tickets.popleft()
        if self.records == 1:
            self._loop.call_soon(self.alone, ticket.record)
        ticket.record = b""  # the log has it

    def answered(self, answers: Iterable[Answer]) -> None:
        """Pass the results of applied records to their proposals, ignoring records that other leaders proposed."""
        for log_index, term, results in answers:
            proposal = self._by_entry.get((log_index, term))
            if proposal is not None:
                self._settle(proposal)
                proposal.answered(log_index, results)

    def give_up_overdue(self, wait_s: float) -> None:
        """Fail proposals that have had no result for `wait_s` seconds, with an unknown outcome."""
        overdue_s = self._loop.time() - wait_s
        while self._tickets and (self._tickets[0].settled or self._tickets[0].proposed_s < overdue_s):
            proposal = self._tickets.popleft()
            if not proposal.settled:
                self._settle(proposal)
                proposal.failed(fate_unknown(FATE_UNKNOWN))
                self._landed()

    def _settle(self, ticket: Ticket) -> None:
        ticket.settled = True
        del self._by_entry[ticket.entry]
        self.records -= 1


def _nobody(_: bytes) -> None:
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

    def answered(self, count: int, now_ns: int) -> None:
        """Add `count` duplicates answered at `now_ns`, which must not precede any applied record."""
        if count and not self._count:
            self._since_ns = now_ns
        self._count += count

    def take(self) -> bytes:
        """Return the packed count for the next record (`engine.core.log_record.DUPLICATES`), and reset it."""
        if not self._count:  # the common case
            return NO_DUPLICATES
        summary, self._count = DUPLICATES.pack(self._since_ns, self._count, 1), 0
        return summary


def duplicates_among(words: Words, results: npt.NDArray[np.void]) -> int:
    """Count the transfers in a batch, shape (n, 16), whose results are replays of stored outcomes."""
    is_replayed = results["flags"] & ResultFlag.REPLAYED != 0
    return int(np.count_nonzero(is_replayed & (kinds_of(words[:, 15]) < Kind.CREATE_ACCOUNT)))


def reserved_before(record: StepRecord, answers: npt.NDArray[np.void], group: int) -> int:
    """Count the duplicate cross-group transfers among a record's steps, given their responses.

    Every participant except the coordinator receives a RESERVE step, and the lowest-numbered one counts the transfer. A
    retried dependent transfer may have a different plan, and is then not counted.
    """
    steps, same = record.steps, answers["flags"] & (ON_RECORD | OTHER_CHAIN) == ON_RECORD
    repeated = steps[same & (steps["step"] == Step.RESERVE) & (answers["state"] != State.NONE)]
    return sum(
        int(step_entry["legs"])
        for step_entry in repeated
        if step_entry["legs"] == 1 or _first_other(record, step_entry) == group
    )


def _first_other(record: StepRecord, step: np.void) -> int:
    sides = record.sides[step["first_row"] : step["first_row"] + step["rows"]]
    return int(sides[sides != step["decider"]].min())
