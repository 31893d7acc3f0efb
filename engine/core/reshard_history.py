"""Works out which group owns an account's journal rows before and after resharding.

A *cutover* is one record in the log of the *source group*, which moves some of its slots to a new group. Up to that
record, the new group's journal is an exact copy of the source group's, so it has every id, reservation and balance.
After it, only the new group books on the moved accounts.

The source group remains the coordinator of the transfers that it decided before the cutover. Its log therefore answers
their retries, and decides their commits, releases and reversals. The two sides of an old transfer, however, belong to
the groups that own the accounts now. Every group reads its old rows as if the new group had always existed, so that all
groups agree on each transfer's plan.

A row is old if it precedes the record at which the group itself logged the cutover. Later rows are read as written.
They can still name the source group for a moved account, if that account has since been split.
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
"""The first word of the id of every internal account. Internal accounts have no slot."""
EVER: Final = 1 << 63
"""A journal position that is greater than any real position."""
INDEX_SHIFT: Final = 40
"""A group that copied another group's journal starts its own log at index `group << LOG_INDEX_SHIFT`.

The copied entries have lower indexes, because a source group always has a lower number.
"""


class Era(NamedTuple):
    """A range of a journal whose rows all came from one group's log."""

    end: int
    """The first journal position after the era."""
    group: int
    """The group whose log produced the era's rows."""


def eras_of(cuts: Sequence[Cut], group: int) -> list[Era]:
    """Return the eras of a group's journal in order. The last era comes from the group's own log."""
    eras = [Era(EVER, group)]
    for cutover in reversed(cuts):
        if cutover.group == eras[0].group:
            eras.insert(0, Era(cutover.position, cutover.source))
    return eras


def own_index(log_index: int, group: int, *, copies: bool) -> int:
    """Return a log index relative to the start of the group's own log.

    `copies` says whether the group began by copying another group's journal.
    """
    return max(0, log_index - (group << INDEX_SHIFT)) if copies else log_index


def path_to(cuts: Sequence[Cut], group: int) -> tuple[int, ...]:
    """Return the groups whose logs produced a group's journal, in order, ending with the group itself."""
    return tuple(era.group for era in eras_of(cuts, group))


def shared_until(cuts: Sequence[Cut], group: int, other: int) -> int:
    """Return the position up to which two groups' journals are identical, or 0 if they share no rows."""
    end = 0
    for era, other_era in zip(eras_of(cuts, group), eras_of(cuts, other), strict=False):
        if era.group != other_era.group:
            break
        end = min(era.end, other_era.end)
        if era.end != other_era.end:
            break
    return end


def has_slots(cut: Cut) -> npt.NDArray[np.bool_]:
    """Return a mask, shape (4096,), of the slots that a cutover moves."""
    is_moved = np.zeros(SLOTS, np.bool_)
    for first, last in cut.slots:
        is_moved[first : last + 1] = True
    return is_moved


def slots_behind(settings: Settings, cut: Cut) -> tuple[SlotRange, ...]:
    """Return the slot ranges of all groups after a cutover."""
    owners = np.array(group_of_slots(settings))
    owners[has_slots(cut)] = cut.group
    starts = np.flatnonzero(np.diff(owners, prepend=-1))
    ends = np.append(starts[1:], SLOTS)
    return tuple(
        SlotRange(int(owners[first]), first, end - 1) for first, end in zip(starts.tolist(), ends.tolist(), strict=True)
    )


def problem_with(settings: Settings, cut: Cut) -> str | None:
    """Return why a cutover is invalid under these settings, or None if it is valid."""
    if any(slot_range.group == cut.group for slot_range in settings.slots):
        return f"group {cut.group} has slots already"
    if not cut.slots or not (np.array(group_of_slots(settings))[has_slots(cut)] == cut.source).all():
        return f"group {cut.source} does not have all of these slots"
    return None


def noting_cuts(noted: tuple[int, ...], settings: Settings, position: int) -> tuple[int, ...]:
    """Return the journal position at which a group logged each cutover, using `position` for any new cutover."""
    return (*noted, *(position for _ in settings.cuts))[: len(settings.cuts)]


class _Moved(NamedTuple):
    """One cutover as it affects the rows of one group's journal."""

    source: int
    group: int
    slots: npt.NDArray[np.bool_]
    end: int
    """The journal position from which rows were written with knowledge of the new group."""
    is_own: bool
    """Whether this journal was the source group's up to the cutover, so that the group lost or gained accounts at
    `end`.
    """


class Relaid:
    """Maps the rows of one group's journal to the groups that own their accounts after all cutovers."""

    def __init__(self, settings: Settings, group: int, noted: tuple[int, ...]) -> None:
        """Create the view of `group`'s journal. `cutover_positions` comes from `extend_cutover_positions`."""
        self._seed, self._hash = settings.hash_seed, settings.placement_hash
        self.eras = eras_of(settings.cuts, group)
        self._moved = [
            self._moved_at(cutover, position)
            for cutover, position in zip(settings.cuts, noted, strict=True)
            if cutover.slots
        ]

    def _moved_at(self, cut: Cut, noted: int) -> _Moved:
        is_own = self.group_at(cut.position - 1) == cut.source
        return _Moved(cut.source, cut.group, has_slots(cut), cut.position if is_own else noted, is_own)

    def group_at(self, position: int) -> int:
        """Return the group whose log produced the row at a journal position."""
        return next(era.group for era in self.eras if position < era.end)

    def groups_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
        """Return the group whose log produced the row at each journal position, shape (m,)."""
        ends = np.array([era.end for era in self.eras], np.uint64)
        groups = np.array([era.group for era in self.eras], np.uint16)
        row_groups: npt.NDArray[np.uint16] = groups[np.searchsorted(ends, positions, side="right")]
        return row_groups

    def told_from(self, account: Words) -> int:
        """Return the first journal position from which this group reports the entries of an account, shape (1, 2).

        Earlier entries are reported by the group that kept or received the account, or its bucket, at a cutover.
        """
        first, slot = 0, slots_of(account, 0, self._seed, self._hash)[0]
        for cutover_view in self._moved:
            if cutover_view.is_own and (
                cutover_view.group if cutover_view.slots[slot] else cutover_view.source
            ) != self.group_at(cutover_view.end):
                first = cutover_view.end
        return first

    def has_cut_within(self, first: int, end: int) -> bool:
        """Return whether this group lost or gained accounts at a position after `first`, up to and including `end`."""
        return any(cutover_view.is_own and first < cutover_view.end <= end for cutover_view in self._moved)

    def sides(self, rows: Words, positions: npt.NDArray[np.uint64], sides: Sides) -> Sides:
        """Return the groups that now own the debit and credit side of each row, shape (m, 2).

        `sides` holds the groups with which the rows were written.
        """
        current_sides = sides.copy()
        for cutover_view in self._moved:
            self._move(cutover_view, rows, current_sides, positions < np.uint64(cutover_view.end))
        return current_sides

    def new_sides(self, rows: Words, sides: Sides) -> Sides:
        """Return the sides of rows that are not logged yet, after applying the cutovers between other groups.

        If the result differs from `sides`, either the row was routed with an outdated slot map, or its account has
        since been split.
        """
        current_sides, all_rows = sides.copy(), np.ones(len(rows), np.bool_)
        for cutover_view in self._moved:
            if not cutover_view.is_own:
                self._move(cutover_view, rows, current_sides, all_rows)
        return current_sides

    def _move(self, moved: _Moved, rows: Words, sides: Sides, old: npt.NDArray[np.bool_]) -> None:
        """Replace the source group with the new group in `sides`, for the old rows whose account moved."""
        names_source = (sides == moved.source) & old[:, None]
        if not names_source.any():
            return
        for side, word in enumerate((DEBIT, CREDIT)):
            row_indices = np.flatnonzero(names_source[:, side] & (rows[:, word] != ENGINES_OWN))
            account_ids = np.ascontiguousarray(rows[row_indices, word : word + 2])
            slots = slots_of(account_ids, 0, self._seed, self._hash)
            sides[row_indices[moved.slots[slots]], side] = moved.group
