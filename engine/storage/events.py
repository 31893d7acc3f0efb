"""The journal read as events for those who follow a group: what callers asked for and what the engine ended by itself.

Every group that a cross-group transaction touches has rows of it. The event is the coordinator's: its DECIDE, or the
ABORT by which it refused unjudged. Whatever follows a transfer has the same coordinator, so that one journal tells a
reservation's whole life. Moves between the buckets of a split account, and the buckets, are the engine's own affair.

An event is named by group and position for ever, and what is told of it follows from its block alone, or, of an EXPIRE,
from an earlier one too: whoever tells it again, on whatever replica, tells the same.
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
"""Of one answer: a mebibyte."""
ROWS_MAX: Final = 1 << 16
"""Looked through for one answer, about, however few of them are asked for;"""
BLOCKS_MAX: Final = 1024
"""and so many blocks, which may have no rows;"""
READ_S_MAX: Final = 0.5
"""and for so long. Where a machine has too much to do, whoever waits would leave before the answer came, and have all
of it read again, elsewhere and without end."""
ANYWHERE: Final = -1
"""In place of a log index that is not known."""

KINDS: Final = frozenset(
    {
        *(Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE),
        *(Kind.CREATE_ACCOUNT, Kind.UPDATE_ACCOUNT, Kind.EXPIRE, Kind.SETTINGS),
    }
)
"""What events tell of."""

_EFFECT_MAX: Final = np.uint64(EFFECT_MAX)
_LEDGER_MASK: Final = np.uint64(0xFFFFFFFF)
ID_BYTES: Final = 16
FEW_ROWS: Final = 256
"""Of a block: so many are looked at one by one in less time than by numpy's calls."""
_WITHOUT_STEP: Final = np.uint64((1 << int(STEP_SHIFT)) - 1)
_INTERNAL: Final = np.uint64(0xFFFFFFFFFFFFFFFF)
"""The first word of the engine's own accounts."""
_DECIDES: Final = np.isin(np.arange(256), [Step.DECIDE, Step.ABORT])
"""Shape (256,), by step: whether the coordinator ends a transaction by it."""


class Filter(NamedTuple):
    """Which events are asked for; an empty set asks for all."""

    ledgers: frozenset[int] = frozenset()
    accounts: frozenset[bytes] = frozenset()
    kinds: frozenset[int] = KINDS
    codes: frozenset[int] = frozenset()
    """`Reader` does not know that of an EXPIRE, and lets it pass: see `engine.storage.sums.day_reservations`."""
    with_refusals: bool = False
    from_ns: int = 0
    """Nothing that was booked before; times rise with positions."""


class Place(NamedTuple):
    """How far a journal was read."""

    position: int
    """Of the next row."""
    log_index: int = ANYWHERE
    """The last block that was read to its end; `ANYWHERE` where `position` has to be looked for."""
    before_ns: int = 0
    """When the row before `position` was booked; 0 if there is none."""


class Events(NamedTuple):
    """n events in the order of the journal."""

    packed: bytes
    """n rows of 128 bytes (`engine.core.records`), without the step that stored them."""
    positions: npt.NDArray[np.uint64]
    """Shape (n,)."""
    callers: tuple[str, ...]
    """Who asked for them."""
    asked_by: npt.NDArray[np.uint16]
    """Shape (n,): the number in `callers`, from 1; 0: nobody, or it cannot be told."""
    requested: tuple[tuple[int, int, int], ...]
    """(event, low, high): what was asked for, where another amount moved."""
    place: Place
    """Where to read on."""
    as_of_ns: int
    """When the last block was applied; 0 if none was read."""
    is_end: bool
    """Nothing more was there."""
    kinds: frozenset[int]
    """No event has another one."""
    texts: tuple[tuple[int, str, str], ...] = ()
    """(event, reference, description) of those that have texts."""
    limiting: tuple[tuple[int, Event], ...] = ()
    """(event, its row as it is stored) of commands that name limits over time: in `packed` they lack these."""


class Reader:
    """Reads one group's journal for one who follows it. On one thread at a time."""

    def __init__(self, group: int, wanted: Filter) -> None:
        self._group, self._wanted, self.codes = np.uint16(group), wanted, wanted.codes
        self._kinds = np.isin(np.arange(256), list(wanted.kinds & KINDS))
        self._codes = np.zeros(1 << 16, np.bool_)
        self._codes[list(wanted.codes)] = True
        self._ledgers = np.array(sorted(wanted.ledgers), np.uint64)
        self._account_ends = np.frombuffer(b"".join(sorted(wanted.accounts)), np.uint64)[1::2]

    def read(self, journal: Journal, place: Place) -> Events:
        """Return what was applied from `place` on: at most `EVENTS_MAX` events, after a bounded look."""
        found, rows, until_s = _Found(place), 0, monotonic() + READ_S_MAX
        with contextlib.closing(_blocks(journal, place)) as blocks:
            for number, block in enumerate(blocks):
                if rows >= ROWS_MAX or number >= BLOCKS_MAX or (number and monotonic() > until_s):
                    return found.events(is_end=False)
                last_words = _last_words(block.rows)
                if not found.add(block, last_words, self._chosen(block, last_words, place)):
                    return found.events(is_end=False)
                rows += len(block.rows)
        return found.events(is_end=True)

    def _chosen(self, block: Block, last_words: npt.NDArray[np.uint64], place: Place) -> npt.NDArray[np.int64]:
        """Return the numbers of a block's rows that are events asked for, from `place` on."""
        read = max(0, place.position - block.header.first_position)
        rows = block.rows
        if place.before_ns < self._wanted.from_ns:
            read = max(read, int((rows[:, TIMESTAMP] < np.uint64(self._wanted.from_ns)).sum()))
        if read >= len(rows):
            return np.empty(0, np.int64)
        passes, has_steps = self._passes(last_words), bool((last_words >> STEP_SHIFT).any())
        if len(passes) == 1 and not (has_steps or len(self._ledgers) or len(self._account_ends)):
            return np.arange(read, len(rows)) if passes[0] else np.empty(0, np.int64)
        chosen = np.broadcast_to(passes, len(rows)).copy()
        chosen[:read] = False
        if has_steps:
            chosen &= self._ended_here(block)
            chosen &= (rows[:, 2] != _INTERNAL) & (rows[:, 4] != _INTERNAL)  # moves between buckets
        if len(self._ledgers):
            ledgers = rows[:, 14] & _LEDGER_MASK  # looked up so, because np.isin takes far longer for few rows
            chosen &= self._ledgers.take(self._ledgers.searchsorted(ledgers), mode="clip") == ledgers
        if len(self._account_ends):
            chosen &= self._names_account(rows)
        return np.flatnonzero(chosen)

    def _passes(self, meta: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
        """Tell, by the last words of rows, which have the kind, outcome and code asked for."""
        kinds = kinds_of(meta)
        passes: npt.NDArray[np.bool_] = self._kinds[kinds]
        if not self._wanted.with_refusals:
            passes &= outcomes_of(meta) <= _EFFECT_MAX
        if self._wanted.codes:
            passes &= self._codes[codes_of(meta)] | (kinds == Kind.EXPIRE)
        return passes

    def _ended_here(self, block: Block) -> npt.NDArray[np.bool_]:
        """Tell which rows are local, or by which this group, as the coordinator, ended a transaction."""
        steps = steps_of_rows(block.rows)
        ends = _DECIDES[steps]
        if ends.any():
            record = steps_of_block(block)
            if record is not None:
                deciders = np.repeat(record.steps["decider"], record.steps["rows"])
                ends[len(ends) - len(deciders) :] &= deciders == self._group
        ended: npt.NDArray[np.bool_] = ends | (steps == Step.NONE)
        return ended

    def _names_account(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Tell which rows name one of the accounts: on either side, or as what was created."""
        creates = kinds_of(rows[:, 15]) == Kind.CREATE_ACCOUNT
        if len(rows) <= FEW_ROWS:
            data, wanted = rows.tobytes(), self._wanted.accounts
            sides = ((data[at + 16 : at + 32], data[at + 32 : at + 48]) for at in range(0, len(data), RECORD_BYTES))
            few = [not wanted.isdisjoint(one) for one in sides]
            for row in np.flatnonzero(creates).tolist():
                few[row] |= data[row * RECORD_BYTES :][:ID_BYTES] in wanted
            return np.array(few, np.bool_)
        named = np.zeros(len(rows), np.bool_)
        for word, is_account in ((0, creates), (2, True), (4, True)):
            # By the second half, in which ids differ most; then by the whole.
            alike = np.flatnonzero(np.isin(rows[:, word + 1], self._account_ends) & is_account)
            ids = np.ascontiguousarray(rows[alike, word : word + 2]).tobytes()
            found = [ids[at : at + ID_BYTES] in self._wanted.accounts for at in range(0, len(ids), ID_BYTES)]
            named[alike] |= np.array(found, np.bool_)
        return named


def _last_words(rows: Words) -> npt.NDArray[np.uint64]:
    """Return the last words of rows, shape (k, 16); one, shape (1,), if all are alike: what holds for it holds for all,
    as in bulk."""
    meta = np.ascontiguousarray(rows[:, LAST])
    return meta[:1] if len(meta) and (meta == meta[0]).all() else meta


def with_texts(found: Events, texts: StoredTexts) -> Events:
    """Return events with their texts: their rows have the references that were given beside these."""
    rows = as_words(found.packed)
    said = texts.said_in(rows)
    if not said:
        return found
    references, worded = rows[:, REFERENCE : REFERENCE + 2], list[tuple[int, str, str]]()
    for event in np.flatnonzero(may_have_texts(references)).tolist():
        one = said.get(references[event].tobytes())
        if one is not None:
            worded.append((event, one.reference_text, one.description))
    return found._replace(packed=texts.as_found(rows).tobytes(), texts=tuple(worded))


class _Found:
    """Collects the events of one answer: copies, since blocks go away."""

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
        """Take the rows `chosen` of a block; False if not all have room: then the next answer goes on there."""
        header, room = block.header, EVENTS_MAX - self._count
        if len(chosen) > room:
            if self._count:
                return False
            cut = int(chosen[room])
            self._place = Place(header.first_position + cut, before_ns=int(block.rows[cut - 1, 13]))
            self._take(block, last_words, chosen[:room])
            return False
        self._take(block, last_words, chosen)
        if header.end_position >= self._place.position:  # else a later block will hold it
            before_ns = int(block.rows[-1, 13]) if len(block.rows) else self._place.before_ns
            self._place = Place(header.end_position, header.log_index, before_ns)
        self._as_of_ns = header.timestamp_ns
        return True

    def events(self, *, is_end: bool) -> Events:
        """Return what was collected."""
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
            naming = naming_limits(rows)
            self._limiting += zip((self._count + naming).tolist(), unpack(rows[naming].tobytes()), strict=True)
            rows = without_limits(rows)
        self._rows.append(rows.tobytes())
        self._positions.append(chosen.astype(np.uint64) + np.uint64(block.header.first_position))
        self._asked_by.append(self._numbers(*askers(block))[chosen])
        for index, (low, high) in zip(block.requested_index.tolist(), block.requested_amount.tolist(), strict=True):
            at = int(np.searchsorted(chosen, index))
            if at < len(chosen) and chosen[at] == index:
                self._requested.append((self._count + at, low, high))
        self._count += len(chosen)

    def _numbers(self, names: list[str], by: npt.NDArray[np.int64]) -> npt.NDArray[np.uint16]:
        """Number the names as this answer does."""
        numbers = [0, *(self._callers.setdefault(name, len(self._callers) + 1) for name in names)]
        return np.array(numbers, np.uint16)[by]


def askers(block: Block) -> tuple[list[str], npt.NDArray[np.int64]]:
    """Return who asked for the rows of a block, shape (k,): the number of a name, from 1; 0 where that is not known.

    The log record had rows that left none here, such as retries, and the block does not say which. Where so many are
    missing, a row may be any of the next so many of the record: it is known who asked if one caller has them all.
    """
    names: dict[str, int] = {}
    by = np.zeros(len(block.rows), np.int64)
    own, callers = by[_expired(block) :], callers_of(block.preamble)
    asked = np.zeros(int(HEADER.unpack_from(block.preamble)[3]), np.int64)
    for caller in callers:
        if caller.identity:
            number = names.setdefault(caller.identity, len(names) + 1)
            asked[caller.first_row : caller.first_row + caller.rows] = number
    missing = len(asked) - len(own)
    if missing < 0 or len(callers) == 1:  # a change of the settings has no rows, and one caller at most
        own[:] = len(names)
    elif not missing:
        own[:] = asked
    else:
        stretch = np.cumsum(np.concatenate(([0], asked[1:] != asked[:-1])))
        own[:] = np.where(stretch[: len(own)] == stretch[missing:], asked[: len(own)], 0)
    return list(names), by


def asker(block: Block, row: int) -> Caller | None:
    """Return who asked for one row of a block, when first and how often by then; None where that is not known."""
    names, by = askers(block)
    if not by[row]:
        return None
    name, callers = names[by[row] - 1], callers_of(block.preamble)
    if int(HEADER.unpack_from(block.preamble)[3]) == len(block.rows) - _expired(block):
        asked = row - _expired(block)
        return next((one for one in callers if one.first_row <= asked < one.first_row + one.rows), None)
    same = [one for one in callers if one.identity == name]
    return same[0] if len(same) == 1 else Caller(0, 0, name, 0, 0)


def _expired(block: Block) -> int:
    """Return how many rows are of reservations that the record's time ended: the first ones."""
    meta = block.rows[:, 15]
    if not len(meta) or (int(meta[0]) >> 16) & 0xFF != Kind.EXPIRE:
        return 0
    return int(((kinds_of(meta) == Kind.EXPIRE) & (meta >> STEP_SHIFT == 0)).sum())


def _blocks(journal: Journal, place: Place) -> Generator[Block, None, None]:
    if place.log_index == ANYWHERE:
        return journal.applied_from(place.position)
    return journal.applied_after(place.position, place.log_index)
