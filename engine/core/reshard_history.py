"""Works out which group owns an account's journal rows before and after resharding.

A *cutover* is one record in the log of the *source group*, which moves some of its slots to a new group. Up to that
record, the new group's journal is an exact copy of the source group's, so it has every id, reservation and balance.
After it, only the new group books on the moved accounts.

The source group remains the coordinator of the transfers that it decided before the cutover. Its log therefore answers
their retries, and decides their commits, releases and reversals. The two sides of an old transfer, however, belong to
the groups that own the accounts now. Every group reads its old rows as if the new group had always existed, so that all
groups agree on each transfer's plan.

A row is old if it precedes the record at which the group itself logged the cutover. Later rows are read as written.
They can still name the source group for a moved account, if that account has since been split. An account that was
split before the cutover does not move with its slot (`engine.core.pinned_accounts`).
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES, SLOTS
from engine.core.formats.records import CREDIT, DEBIT, Words
from engine.core.pinned_accounts import PinnedAccounts, find_sorted_ids
from engine.core.placement import compute_account_slots
from engine.core.settings import Settings, SlotCutover, SlotRange, list_slot_owners

Sides = npt.NDArray[np.uint16]
INTERNAL_ID_PREFIX: Final = np.uint64((1 << 64) - 1)
"""The first eight bytes of the id of every internal account, such as a transit account.

Internal accounts have no placement slot.
"""
POSITION_INFINITY: Final = 1 << 63
"""A journal position that is greater than any real position."""
LOG_INDEX_SHIFT: Final = 40
"""A group that copied another group's journal starts its own log at index `group << LOG_INDEX_SHIFT`.

The copied entries have lower indexes, because a source group always has a lower number.
"""


class JournalEra(NamedTuple):
    """A range of a journal whose rows all came from one group's log."""

    end: int
    """The first journal position after this range of rows."""
    group: int
    """The group whose log produced this range of journal rows."""


def list_journal_eras(cutovers: Sequence[SlotCutover], group: int) -> list[JournalEra]:
    """Divide a group's journal into ranges by the group whose log produced them, and return the ranges in order.

    Earlier ranges were copied during resharding. The last range comes from the group's own log.
    """
    eras = [JournalEra(POSITION_INFINITY, group)]
    for cutover in reversed(cutovers):
        if cutover.group == eras[0].group:
            eras.insert(0, JournalEra(cutover.position, cutover.source))
    return eras


def to_own_log_index(log_index: int, group: int, *, copies: bool) -> int:
    """Return a log index relative to the start of the group's own log.

    `copies` says whether the group began by copying another group's journal.
    """
    return max(0, log_index - (group << LOG_INDEX_SHIFT)) if copies else log_index


def list_group_lineage(cutovers: Sequence[SlotCutover], group: int) -> tuple[int, ...]:
    """Return the groups whose logs produced a group's journal, in order, ending with the group itself."""
    return tuple(era.group for era in list_journal_eras(cutovers, group))


def find_shared_journal_end(cutovers: Sequence[SlotCutover], group: int, other_group: int) -> int:
    """Return the position up to which two groups' journals are identical, or 0 if they share no rows."""
    end = 0
    for era, other_era in zip(
        list_journal_eras(cutovers, group), list_journal_eras(cutovers, other_group), strict=False
    ):
        if era.group != other_era.group:
            break
        end = min(era.end, other_era.end)
        if era.end != other_era.end:
            break
    return end


def build_moved_slot_mask(cutover: SlotCutover) -> npt.NDArray[np.bool_]:
    """Return a mask, shape (4096,), of the placement slots that a resharding cutover moves to the new group."""
    is_moved = np.zeros(SLOTS, np.bool_)
    for first_slot, last_slot in cutover.slots:
        is_moved[first_slot : last_slot + 1] = True
    return is_moved


class MovedAccounts:
    """Selects the accounts that one cutover moves to the new group: those of its slots, except for split accounts."""

    def __init__(self, settings: Settings, cutover: SlotCutover) -> None:
        """Index the cutover. `settings` may be from before or after it."""
        self._seed, self._hash_version = settings.hash_seed, settings.placement_hash
        self._is_moved_slot = build_moved_slot_mask(cutover)
        self._pinned_ids = PinnedAccounts.from_cutovers([cutover]).ids

    def mask(self, ids: Words) -> npt.NDArray[np.bool_]:
        """Return which account ids, shape (n, 2), move. Internal accounts never do."""
        is_moved = self.mask_slots(ids)
        if len(self._pinned_ids):
            is_moved &= find_sorted_ids(self._pinned_ids, ids) < 0
        return is_moved

    def mask_slots(self, ids: Words) -> npt.NDArray[np.bool_]:
        """Return which account ids, shape (n, 2), have a slot that moves, whether or not they are pinned."""
        slots = compute_account_slots(ids, 0, self._seed, self._hash_version)
        is_on_moved_slot: npt.NDArray[np.bool_] = self._is_moved_slot[slots] & (ids[:, 0] != INTERNAL_ID_PREFIX)
        return is_on_moved_slot


def reassign_slots(settings: Settings, cutover: SlotCutover) -> tuple[SlotRange, ...]:
    """Return the ranges of placement slots that each group owns after a resharding cutover."""
    owners = np.array(list_slot_owners(settings))
    owners[build_moved_slot_mask(cutover)] = cutover.group
    starts = np.flatnonzero(np.diff(owners, prepend=-1))
    ends = np.append(starts[1:], SLOTS)
    return tuple(
        SlotRange(int(owners[first_slot]), first_slot, end - 1)
        for first_slot, end in zip(starts.tolist(), ends.tolist(), strict=True)
    )


def check_cutover(settings: Settings, cutover: SlotCutover) -> str | None:
    """Return why a cutover is invalid under these settings, or None if it is valid."""
    if any(slot_range.group == cutover.group for slot_range in settings.slots):
        return f"group {cutover.group} has slots already"
    is_source_slot, is_moved = np.array(list_slot_owners(settings)) == cutover.source, build_moved_slot_mask(cutover)
    if not cutover.slots or not is_source_slot[is_moved].all():
        return f"group {cutover.source} does not have all of these slots"
    if len(cutover.pinned_accounts or b"") % ID_BYTES:
        return f"the ids of pinned accounts must have {ID_BYTES} bytes each"
    is_home = any(known.pinned_accounts and known.source == cutover.source for known in (*settings.cuts, cutover))
    if is_home and is_moved[is_source_slot].all():  # The groups of a cluster are the owners of its slots.
        return f"group {cutover.source} must keep a slot, because it is the home of pinned accounts"
    return None


def extend_cutover_positions(cutover_positions: tuple[int, ...], settings: Settings, position: int) -> tuple[int, ...]:
    """Return the journal position at which a group logged each cutover, using `position` for any new cutover."""
    return (*cutover_positions, *(position for _ in settings.cuts))[: len(settings.cuts)]


class _CutoverView(NamedTuple):
    """The effect of one resharding cutover on how the rows of one group's journal are read."""

    source: int
    group: int
    moved: MovedAccounts
    end: int
    """The journal position of the resharding cutover.

    Rows from this position on already use the new account placement.
    """
    is_own: bool
    """Whether this group lost or gained accounts in the resharding cutover, at journal position `end`.

    This is true if the group shares its journal, up to the cutover, with the group that gave up the accounts.
    """


class ReshardView:
    """Maps the rows of one group's journal to the groups that own their accounts after all cutovers."""

    def __init__(self, settings: Settings, group: int, cutover_positions: tuple[int, ...]) -> None:
        """Build the mapping from `group`'s journal rows to the groups that own their accounts after resharding.

        `cutover_positions` comes from `extend_cutover_positions`.
        """
        self.eras = list_journal_eras(settings.cuts, group)
        self._cutovers = [
            self._build_cutover_view(settings, cutover, position)
            for cutover, position in zip(settings.cuts, cutover_positions, strict=True)
            if cutover.slots
        ]

    def _build_cutover_view(self, settings: Settings, cutover: SlotCutover, logged_position: int) -> _CutoverView:
        is_own = self.group_at(cutover.position - 1) == cutover.source
        return _CutoverView(
            cutover.source,
            cutover.group,
            MovedAccounts(settings, cutover),
            cutover.position if is_own else logged_position,
            is_own,
        )

    def list_departures(self, group: int) -> list[tuple[int, MovedAccounts]]:
        """Return the journal position and the accounts of each cutover whose source is `group`, this view's group."""
        return [(view.end, view.moved) for view in self._cutovers if view.source == group]

    def group_at(self, position: int) -> int:
        """Return the group whose log produced the row at a journal position."""
        return next(era.group for era in self.eras if position < era.end)

    def groups_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
        """Return the group whose log produced the row at each journal position, shape (m,)."""
        ends = np.array([era.end for era in self.eras], np.uint64)
        groups = np.array([era.group for era in self.eras], np.uint16)
        row_groups: npt.NDArray[np.uint16] = groups[np.searchsorted(ends, positions, side="right")]
        return row_groups

    def first_reported_position(self, account: Words) -> int:
        """Return the first journal position from which this group is responsible for reporting an account's entries.

        After resharding, two groups hold copies of the earlier entries. Only the group that kept or received the
        account (or its bucket) at the cutover reports them. `account` is the account's id, shape (1, 2).
        """
        return int(self.first_reported_positions(account)[0])

    def first_reported_positions(self, accounts: Words) -> npt.NDArray[np.int64]:
        """Return `first_reported_position` for each of the account ids, shape (n, 2)."""
        positions = np.zeros(len(accounts), np.int64)
        for cutover_view in self._cutovers:
            if cutover_view.is_own:
                owners = np.where(cutover_view.moved.mask(accounts), cutover_view.group, cutover_view.source)
                positions[owners != self.group_at(cutover_view.end)] = cutover_view.end
        return positions

    def has_cutover_between(self, first: int, end: int) -> bool:
        """Return whether resharding moved accounts to or from this group at a journal position in the range (first,
        end].
        """
        return any(cutover_view.is_own and first < cutover_view.end <= end for cutover_view in self._cutovers)

    def remap_sides(self, rows: Words, positions: npt.NDArray[np.uint64], sides: Sides) -> Sides:
        """Return the groups that own the debit and credit accounts of each journal row after resharding, shape (m, 2).

        `sides` holds the groups with which the rows were written.
        """
        current_sides = sides.copy()
        for cutover_view in self._cutovers:
            self._remap_for_cutover(cutover_view, rows, current_sides, positions < np.uint64(cutover_view.end))
        return current_sides

    def remap_unlogged_sides(self, rows: Words, sides: Sides) -> Sides:
        """Return the debit and credit groups of transfers that are not logged yet, updated for resharding between other
        groups.

        If the result differs from `sides`, either the transfer was routed with an outdated slot map, or its account has
        since been split.
        """
        current_sides, all_rows = sides.copy(), np.ones(len(rows), np.bool_)
        for cutover_view in self._cutovers:
            if not cutover_view.is_own:
                self._remap_for_cutover(cutover_view, rows, current_sides, all_rows)
        return current_sides

    def _remap_for_cutover(
        self, cutover_view: _CutoverView, rows: Words, sides: Sides, is_old: npt.NDArray[np.bool_]
    ) -> None:
        """Update the debit and credit groups in `sides` for one resharding cutover.

        In journal rows that predate the cutover, the new group replaces the source group for each account that moved.
        """
        names_source = (sides == cutover_view.source) & is_old[:, None]
        if not names_source.any():
            return
        for side, word in enumerate((DEBIT, CREDIT)):
            row_indices = np.flatnonzero(names_source[:, side])
            sides[row_indices[cutover_view.moved.mask(rows[row_indices, word : word + 2])], side] = cutover_view.group
