"""Applies log records to the ledger state with the compiled kernel, and replays journal rows.

`apply_events`, `apply_settings` and `apply_change` depend only on the ledger state, the log record and the preloaded
rows. They cannot reject a log record, because it is already committed. An impossible input raises
`EngineStopped(APPLY_FAILED)`, so that the replica stops instead of diverging.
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
"""Rows of `WorkArrays.wait_table` per record. A record mentions up to two ids and two accounts."""
_NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
AS_ASKED: Final = (np.empty(0, np.uint32), np.empty((0, 2), np.uint64))
"""Empty `requested_index` and `requested_amount` arrays, for a batch in which every row moved its requested amount."""
_SETTINGS_META: Final = (Outcome.POSTED << 32) | (Kind.SETTINGS << 16)


class Ready(NamedTuple):
    """An EVENTS batch with its work arrays allocated, which has not yet been applied to the ledger state."""

    work: Work
    unknown: int
    """The number of records of a kind that callers may not send."""
    creates: int
    """An upper bound on the accounts that the batch creates."""
    reserves: int
    """An upper bound on the reservations that the batch opens."""
    allowances: int
    """An upper bound on the velocity limit rows that the batch creates."""


def make_ready(batch: Words, known: Known, in_order: Words = NO_RUNS) -> Ready:
    """Scan a batch and allocate the work arrays for `apply_staged_batch`.

    `batch` has shape (n, 16) and must be C-contiguous and writable. This function changes neither `batch` nor
    `preloaded`, and both must still be current when the batch is applied. `in_order` is `LogRecord.ordered_ranges`.
    """
    unknown_count, accounts_max, reservations_max, velocity_rows_max, legs_max = scan_batch(batch)
    return Ready(
        work_on(batch, known, legs_max, in_order), unknown_count, accounts_max, reservations_max, velocity_rows_max
    )


def apply_events(book: Book, batch: Words, known: Known, timestamp_ns: int, rules: int = FORMAT_VERSION) -> Applied:
    """Apply one EVENTS record: expire the reservations that are due, then process its records in order.

    `batch` has shape (n, 16), must be C-contiguous and writable, and must have passed `engine.core.validation`. It is
    overwritten with the journal rows, so `BatchResult.rows` may be a view of it. `preloaded` holds the stored rows of
    the batch's ids; its `ended` and `reversed` arrays are modified. `timestamp_ns` comes from the header and is clamped
    to be after the last journal row. `rules` is the record's format version.

    Raises `EngineStopped(APPLY_FAILED)` if a record has a kind that callers may not send, or if `preloaded` is missing
    a row that the ledger state refers to.
    """
    return apply_ready(book, make_ready(batch, known), timestamp_ns, rules)


def apply_ready(book: Book, ready: Ready, timestamp_ns: int, rules: int = FORMAT_VERSION) -> Applied:
    """Apply an EVENTS record that `stage_batch` has staged. `apply_events` describes the behavior."""
    work = ready.work
    require(ready.unknown == 0, ExitCode.APPLY_FAILED, UNKNOWN_KIND)
    time_ns = record_time(book, timestamp_ns)
    expiry_rows = expire(book, time_ns)
    book.ensure_room(ready.creates, ready.reserves)
    if ready.allowances:
        book.ensure_allowance_room(ready.allowances)
    begin(book, work, time_ns, len(expiry_rows), rules)
    stored_count = apply_batch(book.tables, work)
    require(work.counts[INCONSISTENT] == 0, ExitCode.APPLY_FAILED, KNOWN_LACKS)
    rows = (
        work.batch[:stored_count] if not len(expiry_rows) else np.concatenate((expiry_rows, work.batch[:stored_count]))
    )
    advance(book, rows, time_ns, rules)
    requested_index, requested_amount = asked_otherwise(work, stored_count, len(expiry_rows))
    return Applied(
        rows,
        requested_index,
        requested_amount,
        np.frombuffer(work.results, RESULT),
        time_ns,
        origins_of(work, stored_count, len(expiry_rows)),
    )


def apply_settings(book: Book, settings: Settings, timestamp_ns: int) -> Applied:
    """Apply one SETTINGS record, which writes a single marker row to the journal and has no results.

    Raises `EngineStopped(APPLY_FAILED)` if `settings.check_change` rejects the settings, so check them before
    proposing.
    """
    problem = check_change(book.settings, settings)
    require(
        problem is None,
        ExitCode.APPLY_FAILED,
        f"the logged settings are not a valid change of the current settings: {problem}",
    )
    return _adopt(book, settings, record_time(book, timestamp_ns))


def apply_change(book: Book, change: Change, timestamp_ns: int) -> Applied:
    """Apply one CHANGE record. It writes a marker row to the journal only if it changes the settings."""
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
    """Advance the group's time for a log record that changes nothing else in the ledger state, such as TEXTS."""
    time_ns = record_time(book, timestamp_ns)
    advance(book, _NO_ROWS, time_ns, FORMAT_VERSION)
    return _answering_nobody(_NO_ROWS, time_ns)


def _adopt(book: Book, settings: Settings, time_ns: int) -> Applied:
    """Put new settings into effect, and write the SETTINGS row that marks the change in the journal."""
    rows = np.zeros((1, RECORD_WORDS), np.uint64)
    rows[0, 13], rows[0, 15] = time_ns, _SETTINGS_META
    old_settings = book.settings
    book.adopt_settings(noting_change(old_settings, settings, book.next_position))
    if old_settings is None or old_settings.days.calendar != settings.days.calendar:
        book.follow_calendar(time_ns)
    advance(book, rows, time_ns, FORMAT_VERSION)
    return _answering_nobody(rows, time_ns)


def _answering_nobody(rows: Words, time_ns: int) -> Applied:
    """Build the result of a log record that has no callers to respond to."""
    return Applied(rows, *AS_ASKED, np.empty(0, RESULT), time_ns)


def replay_rows(book: Book, rows: Words, timestamp_ns: int, origins: Words = NO_ORIGINS) -> None:
    """Roll the ledger state forward over journal rows that start at its `next_position`, without validating them.

    `timestamp_ns` is the time at which their block was applied, and `origins` is the block's `BatchResult.origins`. For
    the row of a SETTINGS record, call `apply_settings` instead. Raises `EngineStopped(DATA_DAMAGED)` if a row
    contradicts the ledger state, which is then unusable.
    """
    writable = np.array(rows, np.uint64, order="C")
    is_time_valid = not len(rows) or timestamp_ns <= int(writable[0, 13])
    kinds = kinds_of(writable[:, 15])
    accounts_max = int((kinds == Kind.CREATE_ACCOUNT).sum()) + 2 * int((kinds == Kind.BUCKET).sum())
    book.ensure_room(accounts_max, int((kinds == Kind.RESERVE).sum()))
    book.ensure_allowance_room(2 * len(naming_limits(writable)))
    book.set_time(timestamp_ns)
    origin_times = np.zeros(len(rows), np.uint64)
    origin_times[origins[:, 0]] = origins[:, 1]
    replayed_count = replay(book.tables, writable, origin_times) if is_time_valid else 0
    if replayed_count != len(rows):
        position = book.next_position
        require(
            False,
            ExitCode.DATA_DAMAGED,
            f"journal row {position} does not follow from the rows before it: restore or replace this replica",
        )


def warm_up() -> None:
    """Run the kernel on an empty ledger state, so that the first log record does not wait for it to load."""
    ledger_state = Book(0)
    replay_rows(ledger_state, np.empty((0, RECORD_WORDS), np.uint64), 0)


UNKNOWN_KIND: Final = "a log record contains record kinds that this engine does not know: upgrade it"
KNOWN_LACKS: Final = "the store is missing a row that the ledger state refers to: restore or replace this replica"


def record_time(book: Book, timestamp_ns: int) -> int:
    """Return the header's timestamp, moved forward if necessary so that it is after the last journal row."""
    time_ns = max(timestamp_ns, int(book.tables.counters[LAST_TIMESTAMP]) + 1)
    require(
        time_ns < _TIMESTAMP_MAX, ExitCode.APPLY_FAILED, "the leader's clock is beyond the year 2262: correct the clock"
    )
    return time_ns


def expire(book: Book, time_ns: int) -> Words:
    """Expire the reservations that are due at `time_ns`, and return the EXPIRE rows, shape (e, 16)."""
    parts, expired_count, tables = [], 0, book.tables
    while tables.counters[DEADLINE_COUNT] and tables.deadlines[0, 0] <= time_ns:
        room = min(_EXPIRY_ROWS, book.expiries_per_record_max - expired_count)
        part = np.empty((room, RECORD_WORDS), np.uint64)
        written_count = expire_due(tables, part, np.uint64(time_ns), np.uint64(time_ns + expired_count))
        parts.append(part[:written_count])
        expired_count += written_count
        if written_count < _EXPIRY_ROWS:
            break
    return np.concatenate(parts) if parts else _NO_ROWS


def work_on(batch: Words, known: Known, longest: int, in_order: Words = NO_RUNS) -> Work:
    """Allocate the kernel's work arrays for a batch. Call `start_batch` before passing them to the kernel."""
    record_count = len(batch)
    origins = np.zeros(len(known.rows) + record_count, np.uint64)
    if len(known.rows):
        known = _plain_known(known)
        if known.reserved_ns is not None:
            origins[: len(known.rows)] = known.reserved_ns
    return Work(
        batch,
        np.empty((record_count, 3), np.uint64),
        known.id_row,
        known.followed_row,
        known.rows,
        known.positions,
        known.requested,
        known.chain_last,
        known.ended,
        known.reversed,
        np.empty(record_count, np.uint64),
        np.empty(record_count, np.int64),
        np.zeros(record_count, np.int64),
        np.empty(record_count, np.int64),
        np.empty((record_count, 2), np.uint64),
        np.zeros(record_count, np.uint8),
        np.zeros((record_count, 2), np.uint64),
        np.zeros(1 << (2 * record_count + 1).bit_length(), np.uint32),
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
    """Write a batch's time, rules version and first journal position into its work arrays.

    The batch's rows come after the `expired_count` EXPIRE rows of the same log record.
    """
    counts = work.counts
    counts[RECORD_TIME] = time_ns
    counts[FIRST_POSITION] = int(book.tables.counters[NEXT_POSITION]) + expired
    counts[FIRST_TIMESTAMP] = time_ns + expired
    counts[RULES] = rules
    book.set_time(time_ns)


def _plain_known(known: Known) -> Known:
    """Convert the preloaded arrays to the dtypes and memory layout that the kernel was compiled for."""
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
    """Return the array as a writable, C-contiguous array of `dtype`, and copy it only if necessary.

    Numba treats a read-only array as a different type, for which the kernel is not compiled.
    """
    if array.flags.carray and array.dtype == dtype:
        return array
    return np.array(array, dtype, order="C")


def advance(book: Book, rows: Words, time_ns: int, rules: int) -> None:
    """Advance the ledger state's time and journal position past the rows of a log record applied at `time_ns`.

    From format version 2 on, a record without rows also advances the time, so that no later record gets an earlier
    time.
    """
    if len(rows):
        book.tables.counters[LAST_TIMESTAMP] = rows[-1, 13]
        book.tables.counters[NEXT_POSITION] += np.uint64(len(rows))
    elif rules >= RULES_2:
        book.tables.counters[LAST_TIMESTAMP] = time_ns


def asked_otherwise(work: Work, stored: int, expired: int) -> tuple[npt.NDArray[np.uint32], Words]:
    """Return the indices and requested amounts of the rows that moved a different amount than was requested."""
    if not work.counts[ASKED_OTHERWISE]:
        return AS_ASKED
    differing_rows = np.flatnonzero((work.batch[:stored, 6:8] != work.asked[:stored]).any(axis=1))
    return (differing_rows + expired).astype(np.uint32), work.asked[differing_rows]


def origins_of(work: Work, stored: int, expired: int) -> Words:
    """Return `BatchResult.origins`: the reversals that refunded velocity limit usage, with their original times."""
    if not work.counts[HAS_ORIGINS]:
        return NO_ORIGINS
    last_words, times = work.batch[:stored, LAST], work.origins[len(work.known_rows) :][:stored]
    rows = np.flatnonzero(
        (kinds_of(last_words) == Kind.REVERSE) & (outcomes_of(last_words) == Outcome.POSTED) & (times != 0)
    )
    return np.stack(((rows + expired).astype(np.uint64), times[rows]), axis=1)
