"""What transfers are found by beside the entries of accounts: a *mention* is one u64, and the time of booking.

From the top: 32 bits of the hash of a reference or account, the offset from the run's first position, and 1 if this
group tells the transfer where all groups are asked. In a run they lie by hash, then by time; in the tail as the journal
has them. Mentioned are references, those of accounts under a hash of their own, what a transfer follows, and both
accounts of transfers that moved nothing: holds, releases, refusals. What moved has entries. So a plain transfer without
a reference has no mention.

Of a cross-group transaction a group mentions what ends it there, once; its coordinator tells it. What it follows is
mentioned with every step."""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import Sides
from engine.core.id_tables import hashes_of
from engine.core.kernel.constants import (
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_EXPIRE,
    KIND_POST,
    KIND_REVERSE,
    OUTCOME_SECURED,
    STEP_RESERVE,
)
from engine.core.kernel.u128 import FULL, ONE, ZERO
from engine.core.ledger_state import Book
from engine.core.placement import hash_id
from engine.core.records import KIND_SHIFT, OUTCOME_SHIFT, STEP_SHIFT, Words
from engine.storage.jit import BYTE, HALF, LAST_EFFECTIVE, SHIFT_32, SIXTEEN_BITS, entry, helper
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import steps_of_block, steps_of_rows

U64Array = npt.NDArray[np.uint64]

REFERENCES: Final = 0x7265666572656E63
ACCOUNT_REFERENCES: Final = 0x6163636F756E7473
ACCOUNTS: Final = 0x6E616D6564206279
FOLLOWED: Final = 0x666F6C6C6F776564
"""Mixed into the seed, so that one list serves all four."""
PER_ROW_MAX: Final = 4
NEVER_NS: Final = (1 << 63) - 1
"""The first time of a run without mentions."""

_CONFLICT_MIN: Final = np.uint64(10)
_CONFLICT_MAX: Final = np.uint64(39)
UPPER: Final = np.uint64(0xFFFFFFFF00000000)
_OF_REFERENCE: Final = np.uint64(REFERENCES)
_OF_ACCOUNT_REFERENCE: Final = np.uint64(ACCOUNT_REFERENCES)
_OF_ACCOUNT: Final = np.uint64(ACCOUNTS)
_OF_FOLLOWED: Final = np.uint64(FOLLOWED)

_PAGE_WORDS: Final = 512
_HEAD_WORDS: Final = 2
"""Before the first mention, on its page."""
_GUESSES: Final = 4

_NO_SIDES: Final[Sides] = np.empty((0, 2), np.uint16)
_NO_TIMES: Final = np.empty(0, np.uint64)
_NOT_SAID: Final = np.empty(0, np.bool_)


@helper
def _add(
    mentions: U64Array,
    mentioned_ns: U64Array,
    count: int,
    name: U64Array,
    seed: np.uint64,
    entry_word: np.uint64,
    booked_ns: np.uint64,
) -> int:
    """Append the mention of a name, shape (2,); return the new count."""
    mentions[count] = (hash_id(name[0], name[1], seed) & UPPER) | entry_word
    mentioned_ns[count] = booked_ns
    return count + 1


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        *(types.uint64[::1], types.uint16[:, ::1], types.boolean[::1]),
        *(types.uint64, types.uint64, types.uint64),
        *(types.uint64[::1], types.uint64[::1], types.int64),
    )
)
def _collect(
    rows: Words,
    times: U64Array,
    sides: Sides,
    told: npt.NDArray[np.bool_],
    group: np.uint64,
    first_offset: np.uint64,
    seed: np.uint64,
    mentions: U64Array,
    mentioned_ns: U64Array,
    count: int,
) -> int:
    """Append the mentions of a block's rows, and their times, behind `count` others; return the new count. `times`,
    `sides`: as for movements. `told`: of the last rows, whether this group tells them."""
    local = len(rows) - len(sides)
    for at in range(len(rows)):
        meta = rows[at, 15]
        kind, outcome = (meta >> KIND_SHIFT) & BYTE, (meta >> OUTCOME_SHIFT) & SIXTEEN_BITS
        took_effect = outcome != ZERO and outcome <= LAST_EFFECTIVE
        place = (first_offset + np.uint64(at)) << ONE
        booked_ns = times[at] if len(times) else rows[at, 13]
        has_reference = rows[at, 10] | rows[at, 11] != ZERO
        if kind == KIND_CREATE_ACCOUNT:
            if has_reference and took_effect:
                seeded = seed ^ _OF_ACCOUNT_REFERENCE
                count = _add(mentions, mentioned_ns, count, rows[at, 10:12], seeded, place | ONE, booked_ns)
            continue
        if kind == KIND_EXPIRE:  # its id is the reservation's
            count = _add(mentions, mentioned_ns, count, rows[at, 0:2], seed ^ _OF_FOLLOWED, place, booked_ns)
            continue
        is_anothers = _CONFLICT_MIN <= outcome <= _CONFLICT_MAX  # what the id names is another transfer
        if kind == ZERO or kind > KIND_REVERSE or is_anothers or FULL in (rows[at, 2], rows[at, 4]):
            continue
        if kind >= KIND_COMMIT:
            count = _add(mentions, mentioned_ns, count, rows[at, 8:10], seed ^ _OF_FOLLOWED, place, booked_ns)
        if meta >> STEP_SHIFT == STEP_RESERVE and outcome == OUTCOME_SECURED:
            continue  # what ends it comes later
        if has_reference:
            entry_word = place | (ONE if at < local or told[at - local] else ZERO)
            seeded = seed ^ _OF_REFERENCE
            count = _add(mentions, mentioned_ns, count, rows[at, 10:12], seeded, entry_word, booked_ns)
        if took_effect and kind in (KIND_POST, KIND_COMMIT, KIND_REVERSE):
            continue
        for side in range(2):
            if at < local or np.uint64(sides[at - local, side]) == group:
                name = rows[at, 2 + 2 * side : 4 + 2 * side]
                count = _add(mentions, mentioned_ns, count, name, seed ^ _OF_ACCOUNT, place, booked_ns)
    return count


class Mentions(NamedTuple):
    """n mentions."""

    words: U64Array
    """Shape (n,)."""
    times: U64Array
    """Shape (n,): when the transfers are booked."""

    def first_ns(self) -> int:
        """Return the earliest time; `NEVER_NS` if nothing is mentioned."""
        return int(self.times.min(initial=np.uint64(NEVER_NS)))

    def in_order(self) -> "Mentions":
        """Return them by hash, time and offset."""
        words = np.sort(self.words)
        times = np.empty(1 + int(_offsets_in(words).max(initial=0)), np.uint64)
        times[_offsets_in(self.words)] = self.times  # a row has one time, whatever it mentions
        return Mentions(words, times[_offsets_in(words)])._by_time()

    def picked(self, name: np.uint64) -> "Mentions":
        """Return those of a hashed name, of mentions in the order of the journal."""
        # Half of each word, where it lies: without an array in between this takes a seventh of the time.
        chosen = np.flatnonzero(self.words.view("<u4")[1::2] == np.uint32(name >> SHIFT_32))
        return Mentions(self.words[chosen], self.times[chosen])._by_time()

    def _by_time(self) -> "Mentions":
        """Return what lies by hash and offset by hash, time and offset: the same, but for what other groups decided
        earlier."""
        words, times = self
        if not ((times[1:] < times[:-1]) & (words[1:] >> SHIFT_32 == words[:-1] >> SHIFT_32)).any():
            return self
        order = np.lexsort((words & HALF, times, words >> SHIFT_32))
        return Mentions(words[order], times[order])


def _offsets_in(words: U64Array) -> U64Array:
    return (words & HALF) >> ONE


def stretch_of(words: U64Array, name: np.uint64) -> slice:
    """Return where those of a hashed name are among mentions that lie by hash."""
    first = _first_from(words, name)
    if first == len(words) or words[first] & UPPER != name:
        return slice(0, 0)
    end, step = first, _PAGE_WORDS
    while end < len(words):  # few have many
        more = int(words[end : end + step].searchsorted(name | HALF, "right"))
        end += more
        if more < step:
            break
        step *= 2
    return slice(first, end)


def _first_from(words: U64Array, name: np.uint64) -> int:
    """Return how many mentions come before a hashed name. Hashes are spread evenly, so it is looked for where it should
    be: that reads a page or two, where halving reads ten, each of them from the disk if nobody asked of late."""
    low, high = 0, len(words)
    at = int(name) * high >> 64
    for _ in range(_GUESSES):
        page = (at + _HEAD_WORDS) // _PAGE_WORDS * _PAGE_WORDS - _HEAD_WORDS
        first, end = max(low, page), min(high, page + _PAGE_WORDS)
        found = int(words[first:end].searchsorted(name))
        if 0 < found < end - first:
            return first + found
        if found:
            low = at = end
        else:
            high, at = first, first - 1
        if low >= high:
            return low
    return low + int(words[low:high].searchsorted(name))


def ranges(starts: npt.NDArray[np.int64], ends: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the numbers from each start to before its end, one stretch after the other."""
    some = ends > starts
    return np.concatenate([np.empty(0, np.int64), *map(np.arange, starts[some].tolist(), ends[some].tolist())])


def hashed(name: bytes, role: int, seed: int) -> np.uint64:
    """Return a name in a role as mentions have it. Others may have the same hash: their rows tell."""
    half: np.uint64 = hashes_of(np.frombuffer(name, np.uint64).reshape(1, 2), seed ^ role)[0] & UPPER
    return half


class MentionTail:
    """Mentions from one position on. Appended to by one thread; others read what `seen` gave them."""

    def __init__(self, rows: int) -> None:
        """Have room for the mentions of `rows` journal rows; what is never written takes no memory."""
        self._mentions = Mentions(np.empty(PER_ROW_MAX * rows, np.uint64), np.empty(PER_ROW_MAX * rows, np.uint64))
        self._count = 0

    def append(self, block: Block, offset: int, book: Book, sides: Sides | None, times: U64Array | None) -> None:
        """Append what a block mentions whose rows begin at `offset`. `sides`, `times`: of its steps, if it has any."""
        rows, group = block.rows, book.group_at(block.header.first_position)
        self._ensure_room(PER_ROW_MAX * len(rows))
        told = _NOT_SAID if sides is None else _told_here(block, len(sides), group)
        if not book.tells(block.header.first_position):
            steps = 0 if sides is None else len(sides)
            local = np.full((len(rows) - steps, 2), group, np.uint16)
            sides = local if sides is None else np.concatenate((local, sides))
            told = np.zeros(len(rows), np.bool_)
        self._count = _collect(
            rows if rows.flags.aligned else np.array(rows),
            _NO_TIMES if times is None else times,
            _NO_SIDES if sides is None else sides,
            told,
            np.uint64(group),
            np.uint64(offset),
            np.uint64(book.hash_seed),
            *self._mentions,
            self._count,
        )

    def seen(self) -> Mentions:
        """Return what is there now; what is appended later does not change it."""
        mentions, count = self._mentions, self._count
        return Mentions(mentions.words[:count], mentions.times[:count])

    def _ensure_room(self, more: int) -> None:
        have = len(self._mentions.words)
        if self._count + more <= have:
            return
        grown = Mentions(*(np.empty(max(2 * have, self._count + more), np.uint64) for _ in range(2)))
        for old, new in zip(self._mentions, grown, strict=True):
            new[: self._count] = old[: self._count]
        self._mentions = grown


def _told_here(block: Block, rows: int, group: int) -> npt.NDArray[np.bool_]:
    """Tell which of a block's last rows, those of its steps, end a transaction at its coordinator, this group."""
    steps = steps_of_rows(block.rows[len(block.rows) - rows :])
    told: npt.NDArray[np.bool_] = steps == Step.DECIDE
    aborted = steps == Step.ABORT
    record = steps_of_block(block) if aborted.any() else None
    if record is not None:
        told |= aborted & (np.repeat(record.steps["decider"], record.steps["rows"]) == group)
    return told
