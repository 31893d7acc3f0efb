"""Reads the journal as events for subscribers: the requests that callers made and the reservations that expired.

Every group that takes part in a cross-group transaction has rows for it, but only the coordinator publishes the event,
from its DECIDE or its ABORT. A dependent transfer has the same coordinator as its original, so one journal reports the
whole life of a reservation. Buckets of split accounts and moves between them are internal and produce no events.

An event is permanently identified by its group and position. Its contents depend only on its block, and for an EXPIRE
on one earlier block, so every replica reports it identically every time.
"""

import contextlib
from collections.abc import Generator
from time import monotonic
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.log_record import HEADER, Caller, callers_of
from engine.core.outcomes import EFFECT_MAX
from engine.core.record_objects import Event, unpack
from engine.core.records import (
    LAST,
    RECORD_BYTES,
    REFERENCE,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    as_words,
    codes_of,
    flags_of,
    kinds_of,
    outcomes_of,
)
from engine.core.texts import may_have_texts
from engine.core.velocity_limits import NAMES_LIMITS, naming_limits, without_limits
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import steps_of_block, steps_of_rows
from engine.storage.journal.texts import StoredTexts

EVENTS_MAX: Final = 8190
"""Maximum number of events in one response, which is about 1 MiB."""
ROWS_MAX: Final = 1 << 16
"""Approximate limit on the journal rows scanned for one response, however few of them match the filter."""
BLOCKS_MAX: Final = 1024
"""Maximum number of blocks scanned for one response. Blocks need their own limit because they may have no rows."""
READ_S_MAX: Final = 0.5
"""Time limit on scanning for one response.

Without it, a subscriber of an overloaded replica would time out and retry the same long scan indefinitely.
"""
ANYWHERE: Final = -1
"""The value of a cursor's log index when that index is unknown."""

KINDS: Final = frozenset(
    {
        *(Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE),
        *(Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT, Kind.EXPIRE, Kind.SETTINGS),
    }
)
"""The kinds of journal row that are published as events."""

_EFFECT_MAX: Final = np.uint64(EFFECT_MAX)
_LEDGER_MASK: Final = np.uint64(0xFFFFFFFF)
ID_BYTES: Final = 16
FEW_ROWS: Final = 256
"""For a block of up to this many rows, a Python loop matches accounts faster than NumPy calls do."""
_WITHOUT_STEP: Final = np.uint64((1 << int(STEP_SHIFT)) - 1)
_INTERNAL: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
"""The first word of the id of every system-owned account."""
_DECIDES: Final = np.isin(np.arange(256), [Step.DECIDE, Step.ABORT])
"""Lookup table by `Step` value, shape (256,): whether a coordinator ends a transaction with that step."""


class Filter(NamedTuple):
    """Selects the events that a subscriber receives. An empty set of ledgers, accounts or codes matches everything."""

    ledgers: frozenset[int] = frozenset()
    accounts: frozenset[bytes] = frozenset()
    kinds: frozenset[int] = KINDS
    codes: frozenset[int] = frozenset()
    """The transfer codes to match.

    An EXPIRE row has no code, so `EventReader` passes it and `engine.storage.sums.day_reservations` filters it later.
    """
    with_refusals: bool = False
    from_ns: int = 0
    """Events booked before this time are skipped. Timestamps increase with positions."""


class Place(NamedTuple):
    """The point in the journal at which a subscriber continues reading."""

    position: int
    """The position of the next row to read."""
    log_index: int = ANYWHERE
    """The log index of the last block that was read completely, or `UNKNOWN_LOG_INDEX` to seek by `position`."""
    before_ns: int = 0
    """The timestamp of the row before `position`, or 0 if there is none."""


class Events(NamedTuple):
    """A batch of n events in journal order, with the cursor for the next read."""

    packed: bytes
    """The events as n rows of 128 bytes (`engine.core.records`), with the cross-group step bits cleared."""
    positions: npt.NDArray[np.uint64]
    """Shape (n,): the journal position of each event."""
    callers: tuple[str, ...]
    """The identities of the callers that requested these events."""
    asked_by: npt.NDArray[np.uint16]
    """Shape (n,): each event's 1-based index into `callers`, or 0 if it has no caller or the caller is unknown."""
    requested: tuple[tuple[int, int, int], ...]
    """The requested amount as (event index, low word, high word), for each event that moved a different amount."""
    place: Place
    """The cursor at which the next read continues."""
    as_of_ns: int
    """The time at which the last block read was applied, or 0 if no block was read."""
    is_end: bool
    """Whether the read reached the end of the journal."""
    kinds: frozenset[int]
    """A superset of the kinds of event in this batch."""
    texts: tuple[tuple[int, str, str], ...] = ()
    """(event index, text reference, description) for each event that has a text."""
    limiting: tuple[tuple[int, Event], ...] = ()
    """(event index, stored row) for each account command that sets velocity limits, because `packed` omits the
    limits.
    """


class Reader:
    """Reads filtered events from one group's journal for one subscriber. Use it on one thread at a time."""

    def __init__(self, group: int, wanted: Filter) -> None:
        self._group, self._wanted, self.codes = np.uint16(group), wanted, wanted.codes
        self._kinds = np.isin(np.arange(256), list(wanted.kinds & KINDS))
        self._codes = np.zeros(1 << 16, np.bool_)
        self._codes[list(wanted.codes)] = True
        self._ledgers = np.array(sorted(wanted.ledgers), np.uint64)
        self._account_ends = np.frombuffer(b"".join(sorted(wanted.accounts)), np.uint64)[1::2]

    def read(self, journal: Journal, place: Place) -> Events:
        """Return up to `EVENTS_MAX` applied events from `cursor` on. The scan is bounded in rows, blocks and time."""
        collector, scanned_rows, deadline_s = _Found(place), 0, monotonic() + READ_S_MAX
        with contextlib.closing(_blocks(journal, place)) as blocks:
            for block_count, block in enumerate(blocks):
                if scanned_rows >= ROWS_MAX or block_count >= BLOCKS_MAX or (block_count and monotonic() > deadline_s):
                    return collector.events(is_end=False)
                last_words = _last_words(block.rows)
                if not collector.add(block, last_words, self._chosen(block, last_words, place)):
                    return collector.events(is_end=False)
                scanned_rows += len(block.rows)
        return collector.events(is_end=True)

    def _chosen(self, block: Block, last_words: npt.NDArray[np.uint64], place: Place) -> npt.NDArray[np.int64]:
        """Return the indexes of a block's rows that are at or after `cursor` and match the filter."""
        first_row = max(0, place.position - block.header.first_position)
        rows = block.rows
        if place.before_ns < self._wanted.from_ns:
            first_row = max(first_row, int((rows[:, TIMESTAMP] < np.uint64(self._wanted.from_ns)).sum()))
        if first_row >= len(rows):
            return np.empty(0, np.int64)
        matches, has_steps = self._passes(last_words), bool((last_words >> STEP_SHIFT).any())
        if len(matches) == 1 and not (has_steps or len(self._ledgers) or len(self._account_ends)):
            return np.arange(first_row, len(rows)) if matches[0] else np.empty(0, np.int64)
        is_selected = np.broadcast_to(matches, len(rows)).copy()
        is_selected[:first_row] = False
        if has_steps:
            is_selected &= self._ended_here(block)
            is_selected &= (rows[:, 2] != _INTERNAL) & (rows[:, 4] != _INTERNAL)  # Exclude moves between buckets.
        if len(self._ledgers):
            ledgers = rows[:, 14] & _LEDGER_MASK  # A binary search is much faster than np.isin for a few rows.
            is_selected &= self._ledgers.take(self._ledgers.searchsorted(ledgers), mode="clip") == ledgers
        if len(self._account_ends):
            is_selected &= self._names_account(rows)
        return np.flatnonzero(is_selected)

    def _passes(self, meta: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Return which rows match the filter's kinds, outcomes and codes, given the rows' last words."""
        kinds = kinds_of(meta)
        matches: npt.NDArray[np.bool_] = self._kinds[kinds]
        if not self._wanted.with_refusals:
            matches &= outcomes_of(meta) <= _EFFECT_MAX
        if self._wanted.codes:
            matches &= self._codes[codes_of(meta)] | (kinds == Kind.EXPIRE)
        return matches

    def _ended_here(self, block: Block) -> npt.NDArray[np.bool_]:
        """Return which rows are local, or end a cross-group transaction that this group coordinates."""
        steps = steps_of_rows(block.rows)
        ends = _DECIDES[steps]
        if ends.any():
            record = steps_of_block(block)
            if record is not None:
                coordinators = np.repeat(record.steps["decider"], record.steps["rows"])
                ends[len(ends) - len(coordinators) :] &= coordinators == self._group
        ended: npt.NDArray[np.bool_] = ends | (steps == Step.NONE)
        return ended

    def _names_account(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Return which rows debit, credit or create one of the filter's accounts."""
        creates = kinds_of(rows[:, 15]) == Kind.CREATE_ACCOUNT
        if len(rows) <= FEW_ROWS:
            data, accounts = rows.tobytes(), self._wanted.accounts
            sides = (
                (data[offset + 16 : offset + 32], data[offset + 32 : offset + 48])
                for offset in range(0, len(data), RECORD_BYTES)
            )
            row_matches = [not accounts.isdisjoint(account_pair) for account_pair in sides]
            for row in np.flatnonzero(creates).tolist():
                row_matches[row] |= data[row * RECORD_BYTES :][:ID_BYTES] in accounts
            return np.array(row_matches, np.bool_)
        matches = np.zeros(len(rows), np.bool_)
        for word, is_account in ((0, creates), (2, True), (4, True)):
            # Compare the second half of the id first, because ids differ most there, and then the whole id.
            candidates = np.flatnonzero(np.isin(rows[:, word + 1], self._account_ends) & is_account)
            ids = np.ascontiguousarray(rows[candidates, word : word + 2]).tobytes()
            is_wanted = [
                ids[offset : offset + ID_BYTES] in self._wanted.accounts for offset in range(0, len(ids), ID_BYTES)
            ]
            matches[candidates] |= np.array(is_wanted, np.bool_)
        return matches


def _last_words(rows: Words) -> npt.NDArray[np.uint64]:
    """Return the last word of each row, shape (k, 16).

    If all are equal, as in bulk loads, return just one, shape (1,).
    """
    last_words = np.ascontiguousarray(rows[:, LAST])
    return last_words[:1] if len(last_words) and (last_words == last_words[0]).all() else last_words


def with_texts(found: Events, texts: StoredTexts) -> Events:
    """Return the events with their texts attached and with the callers' own references restored in the rows."""
    rows = as_words(found.packed)
    texts_by_reference = texts.said_in(rows)
    if not texts_by_reference:
        return found
    references, event_texts = rows[:, REFERENCE : REFERENCE + 2], list[tuple[int, str, str]]()
    for event in np.flatnonzero(may_have_texts(references)).tolist():
        text = texts_by_reference.get(references[event].tobytes())
        if text is not None:
            event_texts.append((event, text.reference_text, text.description))
    return found._replace(packed=texts.as_found(rows).tobytes(), texts=tuple(event_texts))


class _Found:
    """Collects the events for one response. It copies the rows, because a block's memory is valid only briefly."""

    def __init__(self, place: Place) -> None:
        self._place, self._as_of_ns, self._count = place, 0, 0
        self._rows: list[bytes] = []
        self._positions: list[npt.NDArray[np.uint64]] = []
        self._asked_by: list[npt.NDArray[np.uint16]] = []
        self._callers: dict[str, int] = {}
        self._kinds: set[int] = set()
        self._requested: list[tuple[int, int, int]] = []
        self._limiting: list[tuple[int, Event]] = []

    def add(self, block: Block, last_words: npt.NDArray[np.uint64], chosen: npt.NDArray[np.int64]) -> bool:
        """Add the selected rows of a block.

        Return False if they do not all fit, and leave the cursor where reading stopped.
        """
        header, free_slots = block.header, EVENTS_MAX - self._count
        if len(chosen) > free_slots:
            if self._count:
                return False
            first_omitted = int(chosen[free_slots])
            self._place = Place(header.first_position + first_omitted, before_ns=int(block.rows[first_omitted - 1, 13]))
            self._take(block, last_words, chosen[:free_slots])
            return False
        self._take(block, last_words, chosen)
        if header.end_position >= self._place.position:  # Otherwise the cursor's position is in a later block.
            before_ns = int(block.rows[-1, 13]) if len(block.rows) else self._place.before_ns
            self._place = Place(header.end_position, header.log_index, before_ns)
        self._as_of_ns = header.timestamp_ns
        return True

    def events(self, *, is_end: bool) -> Events:
        """Return the collected events and the cursor after them."""
        return Events(
            b"".join(self._rows),
            np.concatenate(self._positions) if self._positions else np.empty(0, np.uint64),
            tuple(self._callers),
            np.concatenate(self._asked_by) if self._asked_by else np.empty(0, np.uint16),
            tuple(self._requested),
            self._place,
            self._as_of_ns,
            is_end,
            frozenset(self._kinds),
            limiting=tuple(self._limiting),
        )

    def _take(self, block: Block, last_words: npt.NDArray[np.uint64], chosen: npt.NDArray[np.int64]) -> None:
        if not len(chosen):
            return
        self._kinds.update(np.flatnonzero(np.bincount(kinds_of(last_words).astype(np.int64))).tolist())
        rows = block.rows if len(chosen) == len(block.rows) else block.rows[chosen]
        if (last_words >> STEP_SHIFT).any():
            rows = rows.copy()
            rows[:, 15] &= _WITHOUT_STEP
        if flags_of(last_words).max() >= NAMES_LIMITS:
            limit_rows = naming_limits(rows)
            self._limiting += zip((self._count + limit_rows).tolist(), unpack(rows[limit_rows].tobytes()), strict=True)
            rows = without_limits(rows)
        self._rows.append(rows.tobytes())
        self._positions.append(chosen.astype(np.uint64) + np.uint64(block.header.first_position))
        self._asked_by.append(self._numbers(*askers(block))[chosen])
        for index, (low, high) in zip(block.requested_index.tolist(), block.requested_amount.tolist(), strict=True):
            event_index = int(np.searchsorted(chosen, index))
            if event_index < len(chosen) and chosen[event_index] == index:
                self._requested.append((self._count + event_index, low, high))
        self._count += len(chosen)

    def _numbers(self, names: list[str], by: npt.NDArray[np.int64]) -> npt.NDArray[np.uint16]:
        """Convert a block's caller numbers to the numbering that this response uses."""
        numbers = [0, *(self._callers.setdefault(name, len(self._callers) + 1) for name in names)]
        return np.array(numbers, np.uint16)[by]


def askers(block: Block) -> tuple[list[str], npt.NDArray[np.int64]]:
    """Return a block's caller identities, and each row's 1-based index into them, shape (k,), or 0 if unknown.

    Some rows of the log record, such as retries, leave no row in the block, and the block does not say which. If m rows
    are missing, block row i can be any of the record's rows i to i + m. Its caller is known only if one caller sent all
    of those.
    """
    names: dict[str, int] = {}
    caller_numbers = np.zeros(len(block.rows), np.int64)
    requested_rows, callers = caller_numbers[_expired(block) :], callers_of(block.preamble)
    record_callers = np.zeros(int(HEADER.unpack_from(block.preamble)[3]), np.int64)
    for caller in callers:
        if caller.identity:
            number = names.setdefault(caller.identity, len(names) + 1)
            record_callers[caller.first_row : caller.first_row + caller.rows] = number
    missing = len(record_callers) - len(requested_rows)
    # A settings change has no rows in its log record, and at most one caller.
    if missing < 0 or len(callers) == 1:
        requested_rows[:] = len(names)
    elif not missing:
        requested_rows[:] = record_callers
    else:
        caller_spans = np.cumsum(np.concatenate(([0], record_callers[1:] != record_callers[:-1])))
        requested_rows[:] = np.where(
            caller_spans[: len(requested_rows)] == caller_spans[missing:], record_callers[: len(requested_rows)], 0
        )
    return list(names), caller_numbers


def asker(block: Block, row: int) -> Caller | None:
    """Return the caller of one row of a block, with the time of its first attempt and its attempt count, or None if
    unknown.
    """
    names, caller_numbers = askers(block)
    if not caller_numbers[row]:
        return None
    name, callers = names[caller_numbers[row] - 1], callers_of(block.preamble)
    if int(HEADER.unpack_from(block.preamble)[3]) == len(block.rows) - _expired(block):
        record_row = row - _expired(block)
        return next(
            (caller for caller in callers if caller.first_row <= record_row < caller.first_row + caller.rows), None
        )
    same_identity = [caller for caller in callers if caller.identity == name]
    return same_identity[0] if len(same_identity) == 1 else Caller(0, 0, name, 0, 0)


def _expired(block: Block) -> int:
    """Return the number of EXPIRE rows at the start of a block, which the log record's time produced."""
    last_words = block.rows[:, 15]
    if not len(last_words) or (int(last_words[0]) >> 16) & 0xFF != Kind.EXPIRE:
        return 0
    return int(((kinds_of(last_words) == Kind.EXPIRE) & (last_words >> STEP_SHIFT == 0)).sum())


def _blocks(journal: Journal, place: Place) -> Generator[Block, None, None]:
    if place.log_index == ANYWHERE:
        return journal.applied_from(place.position)
    return journal.applied_after(place.position, place.log_index)
