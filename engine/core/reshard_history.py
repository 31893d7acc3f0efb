"""A new group takes over a part of another one's accounts: where things lie since then, and lay before.

A *cut* is one record in the log of the *source*. Up to there the new group has the source's journal, row by row, and
with it every id, hold and balance. From there on the source never books on what it gave away, and the new group books
on nothing else. What was posted before, the source has decided, and goes on deciding: whatever follows an old transfer,
and whoever asks for it again, is told by the source's log. But the sides of old transfers lie where their accounts are
now. So every group reads its old rows as if the new group had existed then, and all agree on the plan of each. Old are
those before the record by which the group itself learned of the cut: what is behind it stands as it was laid out. There
the source may be named again for an account that went, if that was split since.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import SLOTS
from engine.core.placement import slots_of
from engine.core.records import CREDIT, DEBIT, Words
from engine.core.settings import Cut, Settings, SlotRange, group_of_slots

Sides = npt.NDArray[np.uint16]
ENGINES_OWN: Final = np.uint64((1 << 64) - 1)
"""The first half of the ids of the engine's own accounts, which have no slot."""
EVER: Final = 1 << 63
"""A position behind all others."""
INDEX_SHIFT: Final = 40
"""The own log of a group that copied another one's journal begins at its number times 2^40: copies are of groups with
lower numbers."""


class Era(NamedTuple):
    """A stretch of a group's journal."""

    end: int
    """The first position behind it."""
    group: int
    """Whose log its rows come from."""


def eras_of(cuts: Sequence[Cut], group: int) -> list[Era]:
    """Return whose rows a group's journal has, in order: the last era is its own."""
    eras = [Era(EVER, group)]
    for cut in reversed(cuts):
        if cut.group == eras[0].group:
            eras.insert(0, Era(cut.position, cut.source))
    return eras


def own_index(log_index: int, group: int, *, copies: bool) -> int:
    """Return how far a replica's own log is applied; copies: whether it has copied another group's journal beside
    that."""
    return max(0, log_index - (group << INDEX_SHIFT)) if copies else log_index


def path_to(cuts: Sequence[Cut], group: int) -> tuple[int, ...]:
    """Return the groups with whose journals a group's begins, in order, and itself at the end."""
    return tuple(era.group for era in eras_of(cuts, group))


def shared_until(cuts: Sequence[Cut], group: int, other: int) -> int:
    """Return up to which position two groups have the same journal; 0: from the first row on each has its own."""
    end = 0
    for one, its in zip(eras_of(cuts, group), eras_of(cuts, other), strict=False):
        if one.group != its.group:
            break
        end = min(one.end, its.end)
        if one.end != its.end:
            break
    return end


def has_slots(cut: Cut) -> npt.NDArray[np.bool_]:
    """Return which slots a cut moves, shape (4096,)."""
    found = np.zeros(SLOTS, np.bool_)
    for first, last in cut.slots:
        found[first : last + 1] = True
    return found


def slots_behind(settings: Settings, cut: Cut) -> tuple[SlotRange, ...]:
    """Return who has which slots behind a cut."""
    owners = np.array(group_of_slots(settings))
    owners[has_slots(cut)] = cut.group
    starts = np.flatnonzero(np.diff(owners, prepend=-1))
    ends = np.append(starts[1:], SLOTS)
    return tuple(
        SlotRange(int(owners[first]), first, end - 1) for first, end in zip(starts.tolist(), ends.tolist(), strict=True)
    )


def problem_with(settings: Settings, cut: Cut) -> str | None:
    """Return why a cut cannot follow the settings, or None if it can."""
    if any(one.group == cut.group for one in settings.slots):
        return f"group {cut.group} has slots already"
    if not cut.slots or not (np.array(group_of_slots(settings))[has_slots(cut)] == cut.source).all():
        return f"group {cut.source} does not have all of these slots"
    return None


def noting_cuts(noted: tuple[int, ...], settings: Settings, position: int) -> tuple[int, ...]:
    """Return where in a group's journal it learned of each cut, once settings hold from a position on; noted: what it
    was before."""
    return (*noted, *(position for _ in settings.cuts))[: len(settings.cuts)]


class _Moved(NamedTuple):
    source: int
    group: int
    slots: npt.NDArray[np.bool_]
    end: int
    """Rows from here on were laid out with the new group."""
    is_own: bool
    """Whether this journal was the source's then: it gave accounts away at `end`, or got them."""


class Relaid:
    """Reads the rows of one group's journal as its cuts have left them."""

    def __init__(self, settings: Settings, group: int, noted: tuple[int, ...]) -> None:
        """group: whose journal it is; noted: see `noting_cuts`."""
        self._seed, self._hash = settings.hash_seed, settings.placement_hash
        self.eras = eras_of(settings.cuts, group)
        self._moved = [
            self._moved_at(cut, position) for cut, position in zip(settings.cuts, noted, strict=True) if cut.slots
        ]

    def _moved_at(self, cut: Cut, noted: int) -> _Moved:
        is_own = self.group_at(cut.position - 1) == cut.source
        return _Moved(cut.source, cut.group, has_slots(cut), cut.position if is_own else noted, is_own)

    def group_at(self, position: int) -> int:
        """Return the group from whose log the row at a position comes."""
        return next(era.group for era in self.eras if position < era.end)

    def groups_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
        """Return the same for many, shape (m,)."""
        ends = np.array([era.end for era in self.eras], np.uint64)
        groups = np.array([era.group for era in self.eras], np.uint16)
        found: npt.NDArray[np.uint16] = groups[np.searchsorted(ends, positions, side="right")]
        return found

    def told_from(self, account: Words) -> int:
        """Return the first position from which this group tells of an account here, id of shape (1, 2): the rows before
        are told by the group that the account, or its bucket, stayed with or went to."""
        first, slot = 0, slots_of(account, 0, self._seed, self._hash)[0]
        for moved in self._moved:
            if moved.is_own and (moved.group if moved.slots[slot] else moved.source) != self.group_at(moved.end):
                first = moved.end
        return first

    def has_cut_within(self, first: int, end: int) -> bool:
        """Whether this journal has a cut behind `first`, up to `end`."""
        return any(moved.is_own and first < moved.end <= end for moved in self._moved)

    def sides(self, rows: Words, positions: npt.NDArray[np.uint64], sides: Sides) -> Sides:
        """Return the groups that have the two sides of each row now, shape (m, 2); `sides`: those that it was laid out
        over."""
        found = sides.copy()
        for moved in self._moved:
            self._move(moved, rows, found, positions < np.uint64(moved.end))
        return found

    def new_sides(self, rows: Words, sides: Sides) -> Sides:
        """Return the same of rows that are not logged yet, as if they had been laid out before accounts moved between
        other groups: where that differs, they were, or the account was split since."""
        found, each = sides.copy(), np.ones(len(rows), np.bool_)
        for moved in self._moved:
            if not moved.is_own:
                self._move(moved, rows, found, each)
        return found

    def _move(self, moved: _Moved, rows: Words, sides: Sides, old: npt.NDArray[np.bool_]) -> None:
        """Let `sides` have the new group where old rows, shape (m,), name the source for what went."""
        concerned = (sides == moved.source) & old[:, None]
        if not concerned.any():
            return
        for side, word in enumerate((DEBIT, CREDIT)):
            which = np.flatnonzero(concerned[:, side] & (rows[:, word] != ENGINES_OWN))
            words = np.ascontiguousarray(rows[which, word : word + 2])
            slots = slots_of(words, 0, self._seed, self._hash)
            sides[which[moved.slots[slots]], side] = moved.group
