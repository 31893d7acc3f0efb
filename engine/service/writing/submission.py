"""One caller's rows on their way through the log: what was asked, how far it is, and what came back."""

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
"""Byte of a result with the lower half of its flags (`engine.core.batch_io.RESULT`)."""
_KIND_MASK: Final = np.uint64(0xFF << 16)
_ACCOUNT_KINDS: Final = np.uint64(Kind.CREATE_ACCOUNT << 16)
"""This kind and all above it are no transfers, and have no chains."""


class Priority(Enum):
    """Small batches go before large ones, so that an end-of-day bulk does not stop card holds."""

    LIVE = "live"
    BULK = "bulk"


class Caller(msgspec.Struct, frozen=True):
    """The caller, for the log record's caller table."""

    identity: str
    attempt: int
    priority: Priority | None = None
    """Of its batches; None: by their size."""
    is_shared: bool = False
    """Whether none of the rows shall wait long for what holds up another."""
    epoch: int | None = None
    """Of the placement by which this was sent here; None: it goes here by any."""
    names_limits: bool = False
    """Whether a row is a command with limits over time, at which earlier engines must stop."""


class MissingRows(NamedTuple):
    """Rows first..first+rows-1 that got a fault instead of an outcome."""

    first: int
    rows: int
    fault: Fault


class Submission:
    """Valid rows of one call, shape (n, 16), C-contiguous, n > 0. Lives on the event loop's thread.

    `done` is resolved once each row has an outcome in `packed_results` or is covered by `missing`.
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
        """What `results` views: as bytes, because copying a structured dtype goes field by field."""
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
        """One row of dtype `RESULT` for each of ours, shape (n,): zeros where there is none (yet)."""
        return np.frombuffer(self.packed_results, RESULT)

    @property
    def is_plain(self) -> bool:
        """Whether no result has a flag, as mostly: it is neither in doubt, nor a duplicate, nor another group's."""
        if self.count == 1:
            return not self.packed_results[_FLAGS_AT]
        return self.packed_results[_FLAGS_AT :: RESULT.itemsize].count(0) == self.count  # quicker than an array

    @property
    def has_order(self) -> bool:
        """Whether a row might have to wait for an earlier one that is in doubt: none does that makes an account, or is
        another caller's."""
        if self.count == 1 or self.caller.is_shared:
            return False
        return int(self._words[0, 15] & _KIND_MASK) >> 16 not in (Kind.CREATE_ACCOUNT, Kind.BUCKET)

    def take(self, rows_max: int) -> tuple[int, int]:
        """Take the next rows for a log record: (first, count). Never cuts a chain: 0 rows if `rows_max` is too few for
        the next one, unless `rows_max` is that of an empty record (the caller passes at least one row then)."""
        first, last = self.next_row, self.next_row + rows_max
        self.next_row = self.count if last >= self.count else self._last_cut(last)
        return first, self.next_row - first

    def first_chain_rows(self) -> int:
        """Return how many rows the next chain (or single transfer) has."""
        cuts = self._where_to_cut()
        return int(cuts[np.searchsorted(cuts, self.next_row, "right")]) - self.next_row

    def rows_bytes(self, first: int, count: int) -> memoryview:
        """Return the bytes of some rows, without copying."""
        return self._words[first : first + count].data.cast("B")

    def give_up(self, fault: Fault) -> int:
        """End the rows that were not logged with a fault; returns how many."""
        rows = self.waiting_rows
        if rows:
            self.missing.append(MissingRows(self.next_row, rows, fault))
            self.next_row = self.count
        self.settle()
        return rows

    def settle(self) -> None:
        """Resolve `done` if nothing is outstanding."""
        if not self.in_flight and self.next_row == self.count and not self.done.done():
            self.done.set_result(self)

    def take_results(self, first: int, packed: bytes, log_index: int) -> None:
        """Take the results of a run of rows, packed, that are applied at `log_index`."""
        at = first * RESULT.itemsize
        self.packed_results[at : at + len(packed)] = packed
        self.log_index = max(self.log_index, log_index)
        self.in_flight -= 1
        self.settle()

    def take_over(self, rows: npt.NDArray[np.int64], again: "Submission") -> None:
        """Take the answers of a later submission of some rows, ascending."""
        self.results[rows] = again.results
        self.missing += [
            MissingRows(int(row), 1, part.fault)
            for part in again.missing
            for row in rows[part.first : part.first + part.rows]
        ]
        self.log_index = max(self.log_index, again.log_index)

    def miss(self, rows: npt.NDArray[np.int64], fault: Fault) -> None:
        """Let some rows have a fault instead of their answers."""
        self.results[rows] = np.zeros(1, RESULT)
        self.missing += [MissingRows(int(row), 1, fault) for row in rows]

    def _last_cut(self, row_max: int) -> int:
        cuts = self._where_to_cut()
        at = int(np.searchsorted(cuts, row_max, "right")) - 1
        return max(self.next_row, int(cuts[at])) if at >= 0 else self.next_row

    def _where_to_cut(self) -> npt.NDArray[np.int64]:
        """Return the row numbers behind which a record may end, ascending; most submissions go whole, and never ask."""
        if self._cuts is None:
            meta, self._cuts = self._words[:, 15], np.arange(1, self.count + 1)
            if np.bitwise_or.reduce(meta) & LINKED_BIT:
                # Of an account command the same bit says how the account is limited.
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


# Log records on their way: proposed and not yet answered, each with whom its answers belong to.

RECORD_WAIT_S_MAX: Final = 60.0
"""A record whose fate the log has not reported after so long is given up as unknown."""
SMALL_RECORDS_IN_FLIGHT_MAX: Final = 1
"""Records of one queue less than half full that may be in flight."""
FATE_UNKNOWN: Final = "the log could not say whether this was logged; retry the same ids"

Results: TypeAlias = "npt.NDArray[np.void] | StepAnswers"
"""What applying a record gave: for EVENTS one row of dtype `RESULT` per row, for STEPS one answer per step."""


def goes_now(in_flight: int, waiting: int, target: int) -> bool:
    """Whether what waits in a queue, if anything does, should be a record now: when idle at once, else if it half
    fills one.

    in_flight: how many of the queue's records are; waiting, target: in the same unit.
    """
    return in_flight < SMALL_RECORDS_IN_FLIGHT_MAX or waiting * 2 >= target


NOT_LOGGED: Final = (0, 0)


class Answer(NamedTuple):
    """What applying one log record gave."""

    log_index: int
    term: int
    results: Results


class Ticket:
    """One log record on its way."""

    __slots__ = ("answered", "entry", "failed", "proposed_s", "record", "settled")

    def __init__(
        self, record: bytes, answered: Callable[[int, Results], None], failed: Callable[[Fault], None]
    ) -> None:
        """`answered` gets log index and results once the record is applied, or `failed` the fault of all of it."""
        self.record = record
        """Until the log has taken it."""
        self.entry = NOT_LOGGED
        """Log index and term, once the log has taken it."""
        self.answered = answered
        self.failed = failed
        self.proposed_s = 0.0
        self.settled = False


class Flight:
    """The records of one leader on their way. On the event loop's thread."""

    def __init__(self, log: ReplicatedLog, loop: asyncio.AbstractEventLoop, landed: Callable[[], None]) -> None:
        """`landed` is called when a place has become free because the log lost a record, or said nothing of it."""
        self._log, self._loop, self._landed = log, loop, landed
        self._tickets: deque[Ticket] = deque()
        self._by_entry: dict[tuple[int, int], Ticket] = {}
        self.records = 0
        """Records proposed and not yet answered."""
        self.alone: Callable[[bytes], None] = _nobody
        """Given a record that is the only one on its way, once the log has sent and written what it had."""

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
        """Hand the results of applied records on; records of other leaders are nobody's here."""
        for log_index, term, results in answers:
            ticket = self._by_entry.get((log_index, term))
            if ticket is not None:
                self._settle(ticket)
                ticket.answered(log_index, results)

    def give_up_overdue(self, wait_s: float) -> None:
        """Free the places of records that have had no answer for so long."""
        overdue_s = self._loop.time() - wait_s
        while self._tickets and (self._tickets[0].settled or self._tickets[0].proposed_s < overdue_s):
            ticket = self._tickets.popleft()
            if not ticket.settled:
                self._settle(ticket)
                ticket.failed(fate_unknown(FATE_UNKNOWN))
                self._landed()

    def _settle(self, ticket: Ticket) -> None:
        ticket.settled = True
        del self._by_entry[ticket.entry]
        self.records -= 1


def _nobody(_: bytes) -> None:
    """Nobody prepares for it."""


# Transfers that came again: a leader answers them from the record, and its next log record says how many they were.
#
# Nothing else keeps them for ever, as they leave no rows. What a leader has answered since its last record is lost with
# it: that of a moment, or of a time in which nothing was posted.


class DuplicateTally:
    """Those that no log record of this leader has told yet. On the event loop's thread."""

    def __init__(self) -> None:
        self._since_ns = self._count = 0

    def answered(self, count: int, now_ns: int) -> None:
        """So many were answered at this time, which is not before that of any record applied."""
        if count and not self._count:
            self._since_ns = now_ns
        self._count += count

    def take(self) -> bytes:
        """Return what the next record says (`engine.core.log_record.DUPLICATES`)."""
        if not self._count:  # as mostly
            return NO_DUPLICATES
        told, self._count = DUPLICATES.pack(self._since_ns, self._count, 1), 0
        return told


def duplicates_among(words: Words, results: npt.NDArray[np.void]) -> int:
    """Count the transfers of a batch, shape (n, 16), that its results say were on record."""
    again = results["flags"] & ResultFlag.REPLAYED != 0
    return int(np.count_nonzero(again & (kinds_of(words[:, 15]) < Kind.CREATE_ACCOUNT)))


def reserved_before(record: StepRecord, answers: npt.NDArray[np.void], group: int) -> int:
    """Count the transfers between groups, of s steps and their answers, that came again.

    Whoever drives one reserves it first, in all groups but the one that decides: the first of these counts it. What
    follows an earlier transfer may be laid out otherwise when it comes again, and is not counted then.
    """
    steps, same = record.steps, answers["flags"] & (ON_RECORD | OTHER_CHAIN) == ON_RECORD
    again = steps[same & (steps["step"] == Step.RESERVE) & (answers["state"] != State.NONE)]
    return sum(int(one["legs"]) for one in again if one["legs"] == 1 or _first_other(record, one) == group)


def _first_other(record: StepRecord, step: np.void) -> int:
    sides = record.sides[step["first_row"] : step["first_row"] + step["rows"]]
    return int(sides[sides != step["decider"]].min())
