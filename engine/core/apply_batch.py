"""The fast implementation of the rules: a log record's batch applied to a book, and journal rows replayed.

`apply_events`, `apply_settings` and `apply_change` are pure functions of (book, record, what is known): they cannot
refuse a record, only answer it. What must not be raises `EngineStopped(APPLY_FAILED)` before it could fork the state.
"""

from typing import Final, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from engine.core.apply_cutover import make_cut, may_cut
from engine.core.batch_io import NO_ORIGINS, RESULT, Applied, Known
from engine.core.business_days import DayEnds
from engine.core.kernel.apply import apply_batch, scan_batch
from engine.core.kernel.arrays import (
    ASKED_OTHERWISE,
    COUNTS,
    DEADLINE_COUNT,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    HAS_ORIGINS,
    INCONSISTENT,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    RECORD_TIME,
    RULES,
    Work,
)
from engine.core.kernel.replay import replay
from engine.core.kernel.reservations import expire_due
from engine.core.kernel.undo import UNDO_PER_LEG, UNDO_WORDS
from engine.core.ledger_state import Book
from engine.core.limit_zones import LimitZone
from engine.core.log_record import FORMAT_VERSION, NO_RUNS, RULES_2
from engine.core.outcomes import Outcome
from engine.core.records import LAST, RECORD_WORDS, Kind, Words, kinds_of, outcomes_of
from engine.core.settings import Settings, check_change
from engine.core.settings_change import (
    AwaitCut,
    BecomeCluster,
    Change,
    CutSlots,
    ForgetPlace,
    KeepPlace,
    awaited_behind,
    changed,
    noting_change,
    places_behind,
)
from engine.core.velocity_limits import naming_limits
from engine.exit_codes import ExitCode, require

Scalar = TypeVar("Scalar", bound=np.generic)

_TIMESTAMP_MAX: Final = 1 << 63
_EXPIRY_ROWS: Final = 1024
_LINE_ROWS: Final = 5
"""Of `Work.line`, for each record: it names two ids and two accounts."""
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
AS_ASKED: Final = (np.empty(0, np.uint32), np.empty((0, 2), np.uint64))
"""Of rows that all moved what they asked for: those that did not, and their amounts."""
_SETTINGS_META: Final = (Outcome.POSTED << 32) | (Kind.SETTINGS << 16)


class Ready(NamedTuple):
    """An EVENTS batch with all that judging it takes. The book knows nothing of it yet."""

    work: Work
    unknown: int
    """Records of kinds that no caller may send."""
    creates: int
    """Accounts that it makes, at most."""
    reserves: int
    """Reservations that it makes, at most."""
    allowances: int
    """And allowances."""


def make_ready(batch: Words, known: Known, in_order: Words = NO_RUNS) -> Ready:
    """Lay out a batch, shape (n, 16), C-contiguous and writable, for `apply_ready`. It is not changed, nor is `known`;
    both must be true still when it is applied. in_order: as `LogRecord.in_order`."""
    unknown, creates, reserves, allowances, longest = scan_batch(batch)
    return Ready(work_on(batch, known, longest, in_order), unknown, creates, reserves, allowances)


def apply_events(book: Book, batch: Words, known: Known, timestamp_ns: int, rules: int = FORMAT_VERSION) -> Applied:
    """Apply one EVENTS record: expire what is due at its time, then judge its records in order.

    `batch`, shape (n, 16), C-contiguous and writable, turns into the journal rows in place; `Applied.rows` may be a
    view of it. `known` says what the store has of its ids; `known.ended` and `known.reversed` are written to.
    `timestamp_ns` is the header's; what was applied is in the answer, clamped to be after the last journal row. The
    records are valid (`engine.core.validation`). `rules`: the record's format version. Raises
    `EngineStopped(APPLY_FAILED)` on a kind that no caller may send, and if `known` lacks what the book refers to.
    """
    return apply_ready(book, make_ready(batch, known), timestamp_ns, rules)


def apply_ready(book: Book, ready: Ready, timestamp_ns: int, rules: int = FORMAT_VERSION) -> Applied:
    """Apply one EVENTS record that was made ready: see `apply_events`."""
    work = ready.work
    require(ready.unknown == 0, ExitCode.APPLY_FAILED, UNKNOWN_KIND)
    time_ns = record_time(book, timestamp_ns)
    expired = expire(book, time_ns)
    book.ensure_room(ready.creates, ready.reserves)
    if ready.allowances:
        book.ensure_allowance_room(ready.allowances)
    begin(book, work, time_ns, len(expired), rules)
    stored = apply_batch(book.tables, work)
    require(work.counts[INCONSISTENT] == 0, ExitCode.APPLY_FAILED, KNOWN_LACKS)
    rows = work.batch[:stored] if not len(expired) else np.concatenate((expired, work.batch[:stored]))
    advance(book, rows, time_ns, rules)
    index, amount = asked_otherwise(work, stored, len(expired))
    return Applied(
        rows, index, amount, np.frombuffer(work.results, RESULT), time_ns, origins_of(work, stored, len(expired))
    )


def apply_settings(book: Book, settings: Settings, timestamp_ns: int) -> Applied:
    """Apply one SETTINGS record: a single journal row marks it, and there is nobody to answer.

    Raises `EngineStopped(APPLY_FAILED)` if `settings.check_change` finds fault: check before proposing.
    """
    fault = check_change(book.settings, settings)
    require(fault is None, ExitCode.APPLY_FAILED, f"the logged settings cannot follow those in force: {fault}")
    return _adopt(book, settings, record_time(book, timestamp_ns))


def apply_change(book: Book, change: Change, timestamp_ns: int) -> Applied:
    """Apply one CHANGE record: a journal row marks it, or none if it changes no setting."""
    time_ns = record_time(book, timestamp_ns)
    if isinstance(change, KeepPlace | ForgetPlace):
        book.places = places_behind(book.places, change)
    if isinstance(change, BecomeCluster) or (isinstance(change, AwaitCut) and not book.has_slots_of(change.group)):
        book.awaited = awaited_behind(book.awaited, change, time_ns)
    if isinstance(change, DayEnds):
        book.day_ends = change
        book.follow_calendar(time_ns)
    if isinstance(change, LimitZone):
        book.adopt_zone(change)
    settings = None if book.settings is None else changed(book.settings, change, time_ns)
    if isinstance(change, CutSlots) and settings is not None:
        if not may_cut(book, change.cut):
            return pass_time(book, timestamp_ns)
        make_cut(book, change.cut, time_ns)
        book.awaited = awaited_behind(book.awaited, change, time_ns)
    if settings is not None:
        return _adopt(book, settings, time_ns)
    return pass_time(book, time_ns)


def pass_time(book: Book, timestamp_ns: int) -> Applied:
    """Apply a record that changes nothing in the book, as one of TEXTS: the group's time goes on."""
    time_ns = record_time(book, timestamp_ns)
    advance(book, _NO_ROWS, time_ns, FORMAT_VERSION)
    return _answering_nobody(_NO_ROWS, time_ns)


def _adopt(book: Book, settings: Settings, time_ns: int) -> Applied:
    """Let settings hold from the next journal row on."""
    rows = np.zeros((1, RECORD_WORDS), np.uint64)
    rows[0, 13], rows[0, 15] = time_ns, _SETTINGS_META
    before = book.settings
    book.adopt_settings(noting_change(before, settings, book.next_position))
    if before is None or before.days.calendar != settings.days.calendar:
        book.follow_calendar(time_ns)
    advance(book, rows, time_ns, FORMAT_VERSION)
    return _answering_nobody(rows, time_ns)


def _answering_nobody(rows: Words, time_ns: int) -> Applied:
    return Applied(rows, *AS_ASKED, np.empty(0, RESULT), time_ns)


def replay_rows(book: Book, rows: Words, timestamp_ns: int, origins: Words = NO_ORIGINS) -> None:
    """Roll the book forward over consecutive journal rows, from `book.next_position` on, without judging them.

    `timestamp_ns` is the applied time of their block, `origins` those of `Applied`.
    For the row of a SETTINGS record, call `apply_settings` with that
    time instead. Raises `EngineStopped(DATA_DAMAGED)` at a row that cannot follow; the book is of no use then.
    """
    writable = np.array(rows, np.uint64, order="C")
    in_time = not len(rows) or timestamp_ns <= int(writable[0, 13])
    kinds = kinds_of(writable[:, 15])
    made = int((kinds == Kind.CREATE_ACCOUNT).sum()) + 2 * int((kinds == Kind.BUCKET).sum())
    book.ensure_room(made, int((kinds == Kind.RESERVE).sum()))
    book.ensure_allowance_room(2 * len(naming_limits(writable)))
    book.set_time(timestamp_ns)
    by_row = np.zeros(len(rows), np.uint64)
    by_row[origins[:, 0]] = origins[:, 1]
    fitting = replay(book.tables, writable, by_row) if in_time else 0
    if fitting != len(rows):
        position = book.next_position
        require(
            False, ExitCode.DATA_DAMAGED, f"journal row {position} does not follow: restore or replace this replica"
        )


def warm_up() -> None:
    """Load or compile the kernel, so that the first record does not pay for it. Importing this module has done it."""
    book = Book(0)
    replay_rows(book, np.empty((0, RECORD_WORDS), np.uint64), 0)


UNKNOWN_KIND: Final = "a log record holds kinds that this engine does not know: upgrade it"
KNOWN_LACKS: Final = "the store does not know what the book refers to: restore or replace this replica"


def record_time(book: Book, timestamp_ns: int) -> int:
    """Clamp the header's time: after every journal row, whatever the leader's clock did."""
    time_ns = max(timestamp_ns, int(book.tables.counters[LAST_TIMESTAMP]) + 1)
    require(time_ns < _TIMESTAMP_MAX, ExitCode.APPLY_FAILED, "the leader's clock is beyond the year 2262: set it right")
    return time_ns


def expire(book: Book, time_ns: int) -> Words:
    """Expire what is due; return the EXPIRE rows, shape (e, 16)."""
    parts, total, tables = [], 0, book.tables
    while tables.counters[DEADLINE_COUNT] and tables.deadlines[0, 0] <= time_ns:
        room = min(_EXPIRY_ROWS, book.expiries_per_record_max - total)
        part = np.empty((room, RECORD_WORDS), np.uint64)
        written = expire_due(tables, part, np.uint64(time_ns), np.uint64(time_ns + total))
        parts.append(part[:written])
        total += written
        if written < _EXPIRY_ROWS:
            break
    return np.concatenate(parts) if parts else _NO_ROWS


def work_on(batch: Words, known: Known, longest: int, in_order: Words = NO_RUNS) -> Work:
    """Return the arrays of one batch whose longest chain has so many legs; `begin` tells them where they stand."""
    records = len(batch)
    origins = np.zeros(len(known.rows) + records, np.uint64)
    if len(known.rows):
        known = _plain_known(known)
        if known.reserved_ns is not None:
            origins[: len(known.rows)] = known.reserved_ns
    return Work(
        batch,
        np.empty((records, 3), np.uint64),
        known.id_row,
        known.followed_row,
        known.rows,
        known.positions,
        known.requested,
        known.chain_last,
        known.ended,
        known.reversed,
        np.empty(records, np.uint64),
        np.empty(records, np.int64),
        np.zeros(records, np.int64),
        np.empty(records, np.int64),
        np.empty((records, 2), np.uint64),
        np.zeros(records, np.uint8),
        np.zeros((records, 2), np.uint64),
        np.zeros(1 << (2 * records + 1).bit_length(), np.uint32),
        np.empty((UNDO_PER_LEG * longest, UNDO_WORDS), np.uint64),
        np.zeros(COUNTS, np.uint64),
        known.logged,
        known.digest,
        known.sides,
        known.decider,
        known.given_back,
        np.empty(0, np.uint8),
        np.empty(0, np.int64),
        np.empty((0, 2), np.uint16),
        origins,
        in_order,
        np.empty((1 << (_LINE_ROWS * int(in_order[:, 1].max())).bit_length(), 3), np.uint64)
        if len(in_order)
        else NO_RUNS,
    )


def begin(book: Book, work: Work, time_ns: int, expired: int, rules: int) -> None:
    """Tell the arrays of a batch its time, by which rules it is judged, and where its rows go: behind so many expired
    reservations."""
    counts = work.counts
    counts[RECORD_TIME] = time_ns
    counts[FIRST_POSITION] = int(book.tables.counters[NEXT_POSITION]) + expired
    counts[FIRST_TIMESTAMP] = time_ns + expired
    counts[RULES] = rules
    book.set_time(time_ns)


def _plain_known(known: Known) -> Known:
    """Return what is known as the kernel takes it; where nothing is, it is so already."""
    return known._replace(
        id_row=plain(known.id_row, np.int64),
        followed_row=plain(known.followed_row, np.int64),
        rows=plain(known.rows, np.uint64),
        positions=plain(known.positions, np.uint64),
        requested=plain(known.requested, np.uint64),
        chain_last=plain(known.chain_last, np.bool_),
        digest=plain(known.digest, np.uint64),
        sides=plain(known.sides, np.uint16),
        decider=plain(known.decider, np.uint16),
        given_back=plain(known.given_back, np.uint64),
    )


def plain(array: npt.NDArray[Scalar], dtype: type[Scalar]) -> npt.NDArray[Scalar]:
    """Return the array as the kernel was compiled for: a read-only one is another type to it, and is copied."""
    if array.flags.carray and array.dtype == dtype:
        return array
    return np.array(array, dtype, order="C")


def advance(book: Book, rows: Words, time_ns: int, rules: int) -> None:
    """Move the book's time and position behind a record's rows; `time_ns` is when it was applied.

    A record without rows moves the time too (it did not by the rules of version 1): no later one is before it.
    """
    if len(rows):
        book.tables.counters[LAST_TIMESTAMP] = rows[-1, 13]
        book.tables.counters[NEXT_POSITION] += np.uint64(len(rows))
    elif rules >= RULES_2:
        book.tables.counters[LAST_TIMESTAMP] = time_ns


def asked_otherwise(work: Work, stored: int, expired: int) -> tuple[npt.NDArray[np.uint32], Words]:
    """Return the rows whose amount moved is not the one asked for, as `Applied` has them."""
    if not work.counts[ASKED_OTHERWISE]:
        return AS_ASKED
    differs = np.flatnonzero((work.batch[:stored, 6:8] != work.asked[:stored]).any(axis=1))
    return (differs + expired).astype(np.uint32), work.asked[differs]


def origins_of(work: Work, stored: int, expired: int) -> Words:
    """Return the reversals that gave back to allowances, as `Applied` has them."""
    if not work.counts[HAS_ORIGINS]:
        return NO_ORIGINS
    last, times = work.batch[:stored, LAST], work.origins[len(work.known_rows) :][:stored]
    rows = np.flatnonzero((kinds_of(last) == Kind.REVERSE) & (outcomes_of(last) == Outcome.POSTED) & (times != 0))
    return np.stack(((rows + expired).astype(np.uint64), times[rows]), axis=1)
