"""The idempotency index: where in the journal each id is, and what became of the transfers that others follow.

Three tiers answer: a filter in memory says "surely new" for almost every new id; the newest entries are in hash tables
in memory; older ones in sorted runs in LMDB, merged in the background. Everything derives from the journal: the runs
say how far they reach (`covered_position`), and a start adds the rows behind it again. Used on the apply thread only.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import plain
from engine.core.batch_io import Ended
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import step_words
from engine.core.kernel.constants import STEP_COMMIT, STEP_HOLD, STEP_RELEASE
from engine.core.records import LAST, LEG_SHIFT, STEP_SHIFT, Kind, Words
from engine.storage.ids.entries import (
    ENDED_MASK,
    WIDTH,
    Family,
    committed_key,
    fingerprints,
    fingerprints_of,
    followed_entries,
    id_entries,
)
from engine.storage.ids.filter import FIRST_SEGMENT_KEYS, IdFilter
from engine.storage.ids.memtable import NEWEST_ENTRIES, NewestEntries, combine
from engine.storage.ids.run_store import RunStore
from engine.storage.ids.runs import PART_BYTES, find_entries, is_altered, keys_in, part_entries
from engine.storage.ids.stored_runs import UNMERGED_RUNS_MAX, StoredRuns, index_damaged
from engine.storage.jit import BYTE, SHIFT_32, SHIFT_48, SIXTEEN_BITS, MappedWords, entry
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import steps_of_block

_ROOM: Final = 64
_ROWS_TOGETHER: Final = 512
_NEWEST_AT_START: Final = 16
"""How much longer the runs are that a start makes: fewer have to be merged, and searched until they are."""
_NO_KEY: Final = np.uint64(0)
_NO_KEYS: Final = np.empty(0, np.uint64)
_LEG_MASK: Final = np.uint64((1 << int(STEP_SHIFT - LEG_SHIFT)) - 1)
_STEP_BEHIND_LEG: Final = STEP_SHIFT - LEG_SHIFT
_IS_FIRST: Final = np.isin(np.arange(len(Step)), [Step.RESERVE, Step.DECIDE, Step.ABORT])
"""By step: whether it may be the first of its chain."""


class IdLimits(NamedTuple):
    """Sizes; tests make them tiny to force runs and merges."""

    newest_entries: int = NEWEST_ENTRIES
    part_bytes: int = PART_BYTES
    filter_keys: int = FIRST_SEGMENT_KEYS
    unmerged_runs_max: int = UNMERGED_RUNS_MAX


class Found(NamedTuple):
    """Entries found for some keys, r of them."""

    numbers: npt.NDArray[np.int64]
    """Shape (r,): which key."""
    entries: Words
    """Shape (r, width)."""


class Named(NamedTuple):
    """What a batch's records name; `numbers` are rows of the batch, the entries are of `IDS`."""

    own: Found
    """By their own ids."""
    followed: npt.NDArray[np.uint64]
    """Shape (n,): fingerprints of the ids that they follow; empty if none does."""
    creates: int
    """CREATE_ACCOUNTs in the batch: their ids are not transfers'."""
    keys: npt.NDArray[np.uint64]
    """Shape (n,): fingerprints of the records' own ids; 0 for kinds that have none."""
    followers: int
    """Records that follow another."""


class Later(NamedTuple):
    """Steps of chains that are on record already, s of them: COMMIT, HOLD and RELEASE."""

    chain_ids: Words
    """Shape (s, 2)."""
    positions: npt.NDArray[np.uint64]
    """Shape (s,): of the first row of each."""


class Followed(NamedTuple):
    """What became of some transfers, n of them."""

    reversed: Words
    """Shape (n, 2): the sum of what was reversed; zero for reservations."""
    expired: Words
    """Shape (n, 2): what a reservation's expiry gave back; zero for all else."""
    ended: npt.NDArray[np.uint8]
    """Shape (n,): `Ended` as its COMMITs, RELEASE or EXPIRE leave it, 0 without one."""


RowsAt: TypeAlias = Callable[[npt.NDArray[np.uint64]], Words]
"""Give the journal's rows at some positions, ascending."""
NOTHING_FOUND: Final = Found(np.empty(0, np.int64), np.empty((0, WIDTH[Family.IDS]), np.uint64))


class IdempotencyIndex:
    """All ids of one journal. See the module's docstring."""

    def __init__(self, store: RunStore, limits: IdLimits | None = None, rows_at: RowsAt | None = None) -> None:
        """Open the runs as last saved; `add_blocks` must bring the rows from `covered_position` on. rows_at: of the
        journal; without it ids that are stored again have another entry."""
        limits, self._rows_at = limits or IdLimits(), rows_at
        ids_max = store.parts_of(Family.IDS) * part_entries(Family.IDS, limits.part_bytes)
        self._filter = IdFilter(ids_max, limits.filter_keys)
        self.stored = StoredRuns(store, limits.part_bytes, limits.unmerged_runs_max, self._know)
        self._seed = np.uint64(self.stored.seed)
        self._newest = {family: NewestEntries(family, limits.newest_entries) for family in Family}
        self._entries_max = limits.newest_entries
        self._end_position = self.stored.covered_position
        self._scratch = {family: np.empty((0, width), np.uint64) for family, width in WIDTH.items()}

    @property
    def covered_position(self) -> int:
        """All rows below are in saved runs."""
        return self.stored.covered_position

    def close(self) -> None:
        """End the background thread."""
        self.stored.close()

    def add(self, rows: Words, first_position: int, later: Later | None = None, met: Named | None = None) -> None:
        """Add the rows of one block, shape (k, 16), and its later steps; blocks come in order.

        met: what `meet` said of the batch that became the rows, behind any that expired. later: not needed where the
        rows are all of that batch.
        """
        most = max(self._newest[Family.IDS].count, self._newest[Family.FOLLOWED].count)
        if most and most + len(rows) > self._entries_max:
            self.stored.queue({family: newest.take() for family, newest in self._newest.items()}, first_position)
        self._end_position = first_position + len(rows)
        if met is not None and is_whole(rows, met):
            self._newest[Family.IDS].insert_ids(met.keys, first_position)
            if not met.followers:
                return
        else:
            self._add_ids(rows, first_position, met)
            self._add_later(later)
        followed = self._room(Family.FOLLOWED, 2 * len(rows))
        count = followed_entries(rows, np.uint64(first_position), self._seed, followed)
        if count:
            self._newest[Family.FOLLOWED].insert(followed, count)

    def add_blocks(self, blocks: Iterable[Block]) -> None:
        """Add the rows from `covered_position` on, at a start: all of them, if there are no runs for this engine."""
        entries_max, self._entries_max = self._entries_max, _NEWEST_AT_START * self._entries_max
        for block in blocks:
            if block.header.end_position > self._end_position:
                self.add(np.array(block.rows), block.header.first_position, later_of_block(block))
                self.stored.spill()
        self._entries_max = entries_max

    def add_replayed(self, blocks: Iterable[Block]) -> None:
        """Add the rows of blocks that follow one another; of small ones, many at a time: each call costs more than a
        hundred rows."""
        rows, later, first_position = list[Words](), list[Later](), 0
        for block in blocks:
            if not rows:
                first_position = block.header.first_position
            rows.append(block.rows)
            if (found := later_of_block(block)) is not None:
                later.append(found)
            if block.header.end_position - first_position >= _ROWS_TOGETHER:
                self.add(np.concatenate(rows), first_position, _joined(later))
                rows, later = [], []
        if rows:
            self.add(np.concatenate(rows), first_position, _joined(later))

    def find(self, batch: Words, spared: npt.NDArray[np.bool_] | None = None) -> Named:
        """Find what a batch, shape (n, 16), names. Ids may share a fingerprint: compare those of the rows found.

        spared: rows, shape (n,), whose own ids are of no interest, unless some row follows another.
        """
        own, followed = np.empty(len(batch), np.uint64), np.empty(len(batch), np.uint64)
        followers, creates = fingerprints(batch, self._seed, own, followed)
        if spared is not None and not followers:
            own[spared] = 0  # as of a kind that has no id
        return self._named(own, followed, self._filter.maybe(own), creates, followers)

    def meet(self, batch: Words, spared: npt.NDArray[np.bool_] | None = None) -> Named:
        """As `find`, for a batch that is applied next: its ids are in the filter from now on. Those that are spared
        have to be there; `Named.keys` has them too.

        Of steps, all must have one row each, with the id of its chain, and be RESERVEs, DECIDEs, ABORTs, or later ones.
        """
        own, followed = np.empty(len(batch), np.uint64), np.empty(len(batch), np.uint64)
        followers, creates = fingerprints(batch, self._seed, own, followed)
        asked = own if spared is None or followers else np.where(spared, _NO_KEY, own)
        return self._named(own, followed, self._filter.meet(asked), creates, followers)

    def met(self, found: Named) -> None:
        """Make what `find` said of a batch, without sparing any, what `meet` would have: put its ids into the filter,
        before they are added."""
        self._filter.meet(found.keys)

    def find_keys(self, keys: npt.NDArray[np.uint64]) -> Found:
        """Find transfers by the fingerprints of their ids, shape (n,); 0 stands for none."""
        return self._find_known(keys, self._filter.maybe(keys))

    def find_ids(self, ids: Words) -> Found:
        """Find transfers by ids of shape (n, 2), as `find` does."""
        return self.find_keys(self._keys_of(ids))

    def followed(self, ids: Words) -> Followed:
        """Tell what became of the transfers with `ids`, shape (n, 2)."""
        keys = self._keys_of(ids)
        found = self._find_in(Family.FOLLOWED, keys)
        self.require_sound(keys, Family.FOLLOWED)
        totals = np.zeros((len(ids), WIDTH[Family.FOLLOWED]), np.uint64)
        _add_up(ids, found.numbers, found.entries, totals)
        ended = (totals[:, 5] & ENDED_MASK).astype(np.uint8)
        held, amounts = (ended != Ended.OPEN)[:, None], totals[:, 3:5]
        none = np.uint64(0)
        return Followed(np.where(held, none, amounts), np.where(held, amounts, none), ended)

    def committed(self, ids: Words) -> Words:
        """Return what was committed of the reservations with `ids`, shape (n, 2) both, as far as it was counted."""
        keys = self._keys_of(ids)
        _to_committed(keys)
        found = self._find_in(Family.FOLLOWED, keys)
        self.require_sound(keys, Family.FOLLOWED)
        totals = np.zeros((len(ids), WIDTH[Family.FOLLOWED]), np.uint64)
        _add_up(ids, found.numbers, found.entries, totals)
        return totals[:, 3:5]

    def require_sound(self, keys: npt.NDArray[np.uint64], family: Family = Family.IDS) -> None:
        """Raise `EngineStopped(INDEX_DAMAGED)` if the disk has altered what was read to find some fingerprints, shape
        (k,): for who did not find what may be there, and would let it be posted again."""
        if is_altered(self.stored.directory(family), keys, family):
            raise index_damaged()

    def _know(self, family: int, part: MappedWords) -> None:
        """Put the ids of a saved part into the filter while it is in memory: where that is short, it would come back
        from the disk page by page."""
        if family == Family.IDS:
            self._filter.insert(keys_in(part))

    def _keys_of(self, ids: Words) -> npt.NDArray[np.uint64]:
        keys = np.empty(len(ids), np.uint64)
        fingerprints_of(ids, self._seed, keys)
        return keys

    def _named(
        self,
        own: npt.NDArray[np.uint64],
        followed: npt.NDArray[np.uint64],
        maybe: npt.NDArray[np.int64],
        creates: int,
        followers: int,
    ) -> Named:
        return Named(self._find_known(own, maybe), followed if followers else _NO_KEYS, creates, own, followers)

    def _add_ids(self, rows: Words, first_position: int, met: Named | None) -> None:
        ids = self._room(Family.IDS, len(rows))
        count = id_entries(rows, np.uint64(first_position), self._seed, ids)
        if len(again := self._stored_again(rows)):
            kept = ids[:count][~np.isin(ids[:count, 1], again.astype(np.uint64) + np.uint64(first_position))]
            ids, count = kept, len(kept)
        if met is None:
            self._filter.insert(np.ascontiguousarray(ids[:count, 0]))
        self._newest[Family.IDS].insert(ids, count)

    def _stored_again(self, rows: Words) -> npt.NDArray[np.int64]:
        """Return which rows have an id that is on record. One that a caller gives to a leg of each of his transactions
        would else have as many entries, and every look-up of it would read them all."""
        which = legs_behind_first(rows)
        if not len(which) or self._rows_at is None:
            return which[:0]
        ids, first, index = np.unique(rows[which, :2], axis=0, return_index=True, return_inverse=True)
        is_again = first[index.reshape(-1)] != np.arange(len(which))  # within these rows
        keys = self._keys_of(np.ascontiguousarray(ids))
        maybe = self._filter.maybe(keys)
        numbers, entries = self._find_in(Family.IDS, keys[maybe])
        numbers = maybe[numbers]
        order = np.lexsort((entries[:, 1], numbers))
        known, oldest = np.unique(numbers[order], return_index=True)
        positions, places = np.unique(entries[order[oldest], 1], return_inverse=True)
        if len(known):
            same = (self._rows_at(positions)[places.reshape(-1), :2] == ids[known]).all(axis=1)
            is_again |= np.isin(index.reshape(-1), known[same])
        again: npt.NDArray[np.int64] = which[is_again]
        return again

    def _add_later(self, later: Later | None) -> None:
        """Their keys are in the filter: chains are known by these ids since they were secured."""
        if later is not None and len(later.positions):
            entries = np.stack((self._keys_of(later.chain_ids), later.positions), axis=1)
            self._newest[Family.IDS].insert(entries, len(entries))

    def _find_known(self, keys: npt.NDArray[np.uint64], maybe: npt.NDArray[np.int64]) -> Found:
        """Find those of the keys that the filter lets pass, `maybe`."""
        if not len(maybe):
            return NOTHING_FOUND
        numbers, entries = self._find_in(Family.IDS, keys[maybe])
        missed = np.ones(len(maybe), np.bool_)
        if _strike_out(numbers, entries, np.uint64(self._end_position), missed):
            self.require_sound(np.unique(keys[maybe[missed]]))  # few: the filter errs, or they came twice at once
        return Found(maybe[numbers], entries)

    def _find_in(self, family: Family, keys: npt.NDArray[np.uint64]) -> Found:
        room = len(keys) + _ROOM
        while True:
            numbers, entries = np.empty(room, np.int64), np.empty((room, WIDTH[family]), np.uint64)
            end = self._newest[family].find(keys, numbers, entries, 0)
            end = find_entries(self.stored.directory(family), keys, numbers, entries, end)
            if end <= room:
                return Found(numbers[:end], entries[:end])
            room = end

    def _room(self, family: Family, rows: int) -> Words:
        if len(self._scratch[family]) < rows:
            self._scratch[family] = np.empty((2 * rows, WIDTH[family]), np.uint64)
        return self._scratch[family]


def _joined(later: Sequence[Later]) -> Later | None:
    return Later(*map(np.concatenate, zip(*later, strict=True))) if later else None


def legs_behind_first(rows: Words) -> npt.NDArray[np.int64]:
    """Return which rows, shape (k, 16), are of the legs behind the first one of a transaction between groups that was
    begun by them: it is stored with all of these, also where it was refused since an id of theirs is on record."""
    steps_and_legs = rows[:, LAST] >> LEG_SHIFT
    which = np.flatnonzero((steps_and_legs > _LEG_MASK) & (steps_and_legs & _LEG_MASK != _NO_KEY))
    return which[_IS_FIRST[(steps_and_legs[which] >> _STEP_BEHIND_LEG).astype(np.int64)]] if len(which) else which


def is_whole(rows: Words, met: Named) -> bool:
    """Whether the rows are all records of the batch that was met, in their order: none expired, all stored."""
    return len(rows) == len(met.keys) > 0 and (int(rows[0, 15]) >> 16) & 0xFF != Kind.EXPIRE


def later_of_block(block: Block) -> Later | None:
    """Return the later steps of a block; None if it has none."""
    record = steps_of_block(block)
    return None if record is None else later_of(record.steps, block.header.end_position)


def later_of(changed: npt.NDArray[np.void], end_position: int) -> Later:
    """Return the later ones of the steps that changed something, dtype `STEP`, whose rows end at `end_position`."""
    steps = plain(step_words(changed), np.uint64)
    chain_ids, positions = np.empty((len(steps), 2), np.uint64), np.empty(len(steps), np.uint64)
    found = _list_later(steps, np.uint64(end_position), chain_ids, positions)
    return Later(chain_ids[:found], positions[:found])


@entry("i8(u8[:, ::1], u8, u8[:, ::1], u8[::1])")
def _list_later(steps: Words, end_position: np.uint64, chain_ids: Words, positions: npt.NDArray[np.uint64]) -> int:
    """Fill in chain id and first position of the later ones of `steps`, shape (s, 8), whose rows end at `end_position`;
    return how many there are."""
    count, position = 0, end_position
    for number in range(len(steps)):
        position -= (steps[number, 5] >> SHIFT_32) & SIXTEEN_BITS
    for number in range(len(steps)):
        step = (steps[number, 6] >> SHIFT_48) & BYTE
        if step in (STEP_COMMIT, STEP_RELEASE, STEP_HOLD):
            chain_ids[count, 0], chain_ids[count, 1] = steps[number, 0], steps[number, 1]
            positions[count] = position
            count += 1
        position += (steps[number, 5] >> SHIFT_32) & SIXTEEN_BITS
    return count


@entry("i8(i8[::1], u8[:, ::1], u8, b1[::1])")
def _strike_out(
    numbers: npt.NDArray[np.int64], entries: Words, end_position: np.uint64, missed: npt.NDArray[np.bool_]
) -> int:
    """Take those off whose `IDS` entries were found, if these may be right; return how many are left."""
    left = len(missed)
    for at in range(len(numbers)):
        if missed[numbers[at]] and entries[at, 1] < end_position:
            missed[numbers[at]] = False
            left -= 1
    return left


@entry("void(u8[::1])")
def _to_committed(keys: npt.NDArray[np.uint64]) -> None:
    """Turn the fingerprints of reservations into those under which their commits are counted."""
    for at in range(len(keys)):
        keys[at] = committed_key(keys[at])


@entry("void(u8[:, ::1], i8[::1], u8[:, ::1], u8[:, ::1])")
def _add_up(ids: Words, numbers: npt.NDArray[np.int64], entries: Words, totals: Words) -> None:
    """Add each `FOLLOWED` entry to the total of its id; entries of other ids with the same fingerprint are skipped."""
    for at in range(len(numbers)):
        number = numbers[at]
        if entries[at, 1] == ids[number, 0] and entries[at, 2] == ids[number, 1]:
            combine(totals[number], entries[at])


# Which ids a group may have on record, told without the apply thread.


def maybe_known(known: IdempotencyIndex, ids: Words) -> npt.NDArray[np.int64]:
    """Return which of `ids`, shape (n, 2), may be stored: all that were added before, one in a thousand of the others.

    Any thread: the filter only ever gains bits, and keeps the segments that it has.
    """
    return known._filter.maybe(known._keys_of(ids))
