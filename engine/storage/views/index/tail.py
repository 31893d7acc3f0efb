"""Holds the newest posted transfers in memory, in journal order, until they are written to the statement index.

Queries find them through links (`tail_links`) until they become a run of that index.

A *movement* is a journal row that posted money: a POST, COMMIT or REVERSE that took effect. It has one entry for the
debited account and one for the credited account. A REVERSE lists the accounts as its original does, but moves money the
other way. Accounts are identified by their rows in the account table, which never change.

In a cross-group transaction, the rows of the DECIDE, COMMIT and HOLD steps are movements if this group owns one of the
leg's accounts. The other group's account is replaced with the transit account for that group.
"""

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.cross_group.kernel.prepare import build_transit_id_high
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    OUTCOME_SHIFT,
    STEP_SHIFT,
    TIMESTAMP,
    Words,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK
from engine.core.kernel.constants import KIND_COMMIT, KIND_POST, KIND_REVERSE, STEP_RESERVE
from engine.core.kernel.tables import find_hashed, prefetch_matching_id, prefetch_row, prefetch_slot
from engine.core.kernel.u128 import ALL_ONES, ZERO
from engine.core.ledger_state import LedgerState
from engine.core.placement import hash_id
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME, entry, helper
from engine.storage.views.index.account_updates import NO_UPDATES, collect_updates
from engine.storage.views.index.block_rows import BlockRows
from engine.storage.views.index.search_index import NEVER_NS, SearchEntries, SearchIndexTail
from engine.storage.views.index.tail_links import EntryLinks

RUN_ROWS: Final = 1 << 19
"""Number of journal rows that the statement index holds in memory before it writes them to disk as one run."""

_SPARE_ROWS_DIVISOR: Final = 16
"""The arrays have this fraction of spare room, because the last block of a run usually crosses the run's limit."""
_STAGE_ROWS: Final = 5
"""Number of journal rows by which each stage of prefetching runs ahead of the next stage."""


class Movements(NamedTuple):
    """A set of n posted transfers in journal order, as parallel arrays."""

    offsets: npt.NDArray[np.uint32]
    """The journal position of each of the `n` transfers, relative to the start of the indexed range. Shape (n,)."""
    debited: npt.NDArray[np.uint32]
    """For each of the `n` transfers, the debited account's index in the account table. Shape (n,)."""
    credited: npt.NDArray[np.uint32]
    amounts: Words
    """The amount of each of the `n` transfers in minor units, as a low and a high 64-bit word. Shape (n, 2)."""
    value_ns: npt.NDArray[np.uint64]
    """The value time of each of the `n` transfers: the caller's `effective_at`, or else the booking time.

    Shape (n,).
    """
    booked_ns: npt.NDArray[np.uint64]
    """The booking time of each of the `n` transfers. Shape (n,).

    The times ascend, except for cross-group transfers that another group decided earlier.
    """
    dated: npt.NDArray[np.bool_]
    """For each of the `n` transfers, whether the caller supplied a value date (`effective_at`). Shape (n,)."""
    late: npt.NDArray[np.bool_]
    """For each of the `n` transfers, whether its booking time differs from its journal row's timestamp. Shape (n,).

    That happens if another group decided the transfer.
    """

    def first(self, count: int) -> Movements:
        """Return the first `count` posted transfers, without copying the arrays."""
        return Movements._make(values[:count] for values in self)


def allocate_movements(rows: int) -> Movements:
    """Allocate uninitialized arrays for the accounts, amounts and times of up to `rows` posted transfers."""
    return Movements(
        np.empty(rows, np.uint32),
        np.empty(rows, np.uint32),
        np.empty(rows, np.uint32),
        np.empty((rows, 2), np.uint64),
        np.empty(rows, np.uint64),
        np.empty(rows, np.uint64),
        np.empty(rows, np.bool_),
        np.empty(rows, np.bool_),
    )


@helper
def _find_account_row(
    slots: npt.NDArray[np.uint64], accounts: Words, seed: np.uint64, low: np.uint64, high: np.uint64
) -> int:
    return int(find_hashed(slots, accounts, hash_id(low, high, seed), low, high))


@helper
def _is_movement(last_word: np.uint64) -> bool:
    kind, outcome = (last_word >> KIND_SHIFT) & BYTE_MASK, (last_word >> OUTCOME_SHIFT) & LOW_16_MASK
    moves = kind in (KIND_POST, KIND_COMMIT, KIND_REVERSE) and last_word >> STEP_SHIFT != STEP_RESERVE
    return bool(moves and ZERO < outcome <= LAST_EFFECTIVE_OUTCOME)


@helper
def _read_side(sides: Sides, row_count: int, index: int, side: int, group: np.uint64) -> np.uint64:
    """Return the group that owns the debit (`side` 0) or credit account of a row. `sides` describes the last rows."""
    step_index = index - (row_count - len(sides))
    return np.uint64(sides[step_index, side]) if step_index >= 0 else group


@helper
def _prefetch_ahead(
    slots: npt.NDArray[np.uint64],
    accounts: Words,
    seed: np.uint64,
    rows: Words,
    sides: Sides,
    group: np.uint64,
    index: int,
) -> None:
    """Prefetch the accounts, the hash table slots and the row that three later iterations will need."""
    if index + 4 * _STAGE_ROWS < len(rows):
        prefetch_row(rows, np.int64(index + 4 * _STAGE_ROWS))
    for stage in range(1, 3):
        row = index + stage * _STAGE_ROWS
        if row >= len(rows) or not _is_movement(rows[row, LAST_WORD]):
            continue
        for side in range(2):
            if _read_side(sides, len(rows), row, side, group) == group:
                id_hash = hash_id(rows[row, 2 + 2 * side], rows[row, 3 + 2 * side], seed)
                if stage == 1:
                    prefetch_matching_id(slots, accounts, id_hash)
                else:
                    prefetch_slot(slots, id_hash)


@entry(
    types.int64(
        types.Array(types.uint64, 2, "C", readonly=True),
        types.uint64[::1],
        *(types.uint16[:, ::1], types.uint64, types.uint64),
        *(types.uint64[::1], types.uint64[:, ::1], types.uint64),
        *(types.uint32[::1], types.uint32[::1], types.uint32[::1]),
        *(types.uint64[:, ::1], types.uint64[::1], types.uint64[::1], types.boolean[::1], types.boolean[::1]),
        types.int64,
    )
)
def _collect_movements(
    rows: Words,
    times: npt.NDArray[np.uint64],
    sides: Sides,
    group: np.uint64,
    first_offset: np.uint64,
    slots: npt.NDArray[np.uint64],
    accounts: Words,
    seed: np.uint64,
    offsets: npt.NDArray[np.uint32],
    debit_accounts: npt.NDArray[np.uint32],
    credit_accounts: npt.NDArray[np.uint32],
    amounts: Words,
    value_ns: npt.NDArray[np.uint64],
    booked_ns: npt.NDArray[np.uint64],
    dated: npt.NDArray[np.bool_],
    late: npt.NDArray[np.bool_],
    count: int,
) -> int:
    """Append the accounts, amounts and times of a journal block's posted transfers to the output arrays.

    Writing starts at index `count`. Returns the new count, or -1 if an account is unknown. `times` holds the booking
    times, or is empty if they equal the timestamps. `sides` holds the groups that own the accounts of the block's last
    rows, and the rows before those are local.
    """
    transit, transit_id = -1, ZERO
    for index in range(len(rows)):
        _prefetch_ahead(slots, accounts, seed, rows, sides, group, index)
        if not _is_movement(rows[index, LAST_WORD]):
            continue
        debit_side = _read_side(sides, len(rows), index, 0, group)
        credit_side = _read_side(sides, len(rows), index, 1, group)
        if group not in (debit_side, credit_side):
            continue
        if debit_side != credit_side:  # Consecutive rows usually share a transit account.
            other_group = credit_side if debit_side == group else debit_side
            wanted_id = build_transit_id_high(other_group, rows[index, LEDGER] & LOW_32_MASK)
            if wanted_id != transit_id:
                transit, transit_id = _find_account_row(slots, accounts, seed, ALL_ONES, wanted_id), wanted_id
        debit = credit = transit
        if debit_side == group:
            debit = _find_account_row(slots, accounts, seed, rows[index, DEBIT], rows[index, DEBIT + 1])
        if credit_side == group:
            credit = _find_account_row(slots, accounts, seed, rows[index, CREDIT], rows[index, CREDIT + 1])
        if debit < 0 or credit < 0:
            return -1
        if (rows[index, LAST_WORD] >> KIND_SHIFT) & BYTE_MASK == KIND_REVERSE:
            debit, credit = credit, debit
        offsets[count] = first_offset + np.uint64(index)
        debit_accounts[count], credit_accounts[count] = debit, credit
        amounts[count, 0], amounts[count, 1] = rows[index, AMOUNT], rows[index, AMOUNT + 1]
        dated[count] = rows[index, EFFECTIVE_AT] != ZERO
        booked_ns[count] = times[index] if len(times) else rows[index, TIMESTAMP]
        late[count] = booked_ns[count] != rows[index, TIMESTAMP]
        value_ns[count] = rows[index, EFFECTIVE_AT] if dated[count] else booked_ns[count]
        count += 1
    return count


_NO_TIMES: Final = np.empty(0, np.uint64)
_NO_SIDES: Final[Sides] = np.empty((0, 2), np.uint16)


def collect_movements(
    rows: Words,
    times: npt.NDArray[np.uint64] | None,
    sides: Sides | None,
    offset: int,
    ledger_state: LedgerState,
    movements: Movements,
    count: int,
    group: int | None = None,
) -> int:
    """Append a journal block's posted transfers to `movements`, starting at index `count`, and return the new count.

    Returns -1 if an account is not visible in the ledger state yet. `offset` is the offset of the block's first row.
    `times` and `sides` come from `BlockRows`.
    `group` is the group that logged the rows, if that is not the ledger state's group.
    """
    tables = (
        ledger_state.tables
    )  # Read this once, because the apply thread replaces the whole object when a table grows.
    return _collect_movements(
        rows if rows.flags.aligned else np.array(rows),
        _NO_TIMES if times is None else times,
        _NO_SIDES if sides is None else sides,
        np.uint64(ledger_state.group if group is None else group),
        np.uint64(offset),
        tables.account_slots,
        tables.accounts,
        np.uint64(ledger_state.hash_seed),
        *movements,
        count,
    )


def _is_system_owned(ledger_state: LedgerState, account_rows: npt.NDArray[np.uint32]) -> npt.NDArray[np.bool_]:
    is_system_owned: npt.NDArray[np.bool_] = ledger_state.tables.accounts[account_rows, ID] == ALL_ONES
    return is_system_owned


class ViewsTail:
    """The in-memory part of the statement and search indexes, which covers the journal from `first_position` on.

    It holds the posted transfers and search entries that are not in a stored run yet. One thread at a time appends,
    and other threads read snapshots.
    """

    def __init__(self, first_position: int, rows: int = RUN_ROWS) -> None:
        """Prepare to index about `rows` journal rows in memory.

        The first block allocates the arrays, so that they can reuse the memory of the rows that became a run.
        """
        self.first_position = first_position
        self.end_position = first_position
        self.first_ns = NEVER_NS
        """A lower bound on the booking times of the transfers that are indexed in memory."""
        self.is_system_owned: Callable[[npt.NDArray[np.uint32]], npt.NDArray[np.bool_]] | None = None
        """The argument with which `build_run` may store booking ranges, or None until a block has runs or settlements.

        Releases that would ignore booking ranges cannot read such a block either.
        """
        self._movements, self._capacity_min = allocate_movements(0), rows + rows // _SPARE_ROWS_DIVISOR
        self._search_entries = SearchIndexTail()
        self.account_updates = NO_UPDATES
        """The entries of `engine.storage.views.index.account_updates`. The array is replaced and never changed."""
        self._count = self._run_block_count = 0
        self.links = EntryLinks(rows), EntryLinks(rows)
        """The links of the movements and of the search entries."""

    def append(self, block: BlockRows, ledger_state: LedgerState) -> bool:
        """Add a journal block's posted transfers and search index entries to the in-memory index.

        If an account is not in the ledger state yet, add nothing and return False.
        """
        rows, sides, times = block.rows, block.sides, block.times
        if block.has_runs:
            self._run_block_count += 1
            self.is_system_owned = partial(_is_system_owned, ledger_state)
        self._ensure_capacity(len(rows))
        if len(rows):  # Update the bound before readers can see the rows.
            self.first_ns = min(self.first_ns, int(rows[0, TIMESTAMP] if times is None else times.min()))
        offset = self.end_position - self.first_position
        count = collect_movements(rows, times, sides, offset, ledger_state, self._movements, self._count, block.group)
        has_other_rows = count - self._count < len(rows)
        updates = collect_updates(rows, self.end_position, ledger_state) if has_other_rows else NO_UPDATES
        if count < 0 or updates is None:
            return False
        if len(updates):
            self.account_updates = np.concatenate((self.account_updates, updates))
        self._search_entries.append(block, offset, ledger_state)
        self._count = count
        self.end_position += block.header.row_count
        return True

    def freeze(self) -> ViewsTail:
        """Return a read-only tail with the rows indexed so far, which shares this tail's arrays."""
        prefix = copy(self)
        prefix._search_entries = copy(self._search_entries)
        return prefix

    def drop_prefix(self, prefix: ViewsTail) -> None:
        """Drop the rows of a tail that `freeze` returned, after they have become a run. Snapshots stay valid."""
        row_count, self.first_position = prefix.end_position - self.first_position, prefix.end_position
        movements = Movements._make(column[prefix._count : self._count].copy() for column in self._movements)
        self._movements = movements._replace(offsets=movements.offsets - np.uint32(row_count))
        self._count -= prefix._count
        self.account_updates = self.account_updates[len(prefix.account_updates) :].copy()
        self._search_entries.drop_first(len(prefix.snapshot_search_entries().words), row_count)
        self.first_ns = int(movements.booked_ns.min(initial=self.snapshot_search_entries().first_ns()))
        self._run_block_count -= prefix._run_block_count
        if not self._run_block_count:
            self.is_system_owned = None
        self.links = EntryLinks(self._capacity_min), EntryLinks(self._capacity_min)

    def snapshot_movements(self) -> Movements:
        """Return the posted transfers indexed so far, as array views that later appends do not change."""
        return self._movements.first(self._count)

    def snapshot_search_entries(self) -> SearchEntries:
        """Return the current search entries as views that later appends do not change."""
        return self._search_entries.snapshot()

    def _ensure_capacity(self, rows: int) -> None:
        capacity = len(self._movements.offsets)
        if self._count + rows <= capacity:
            return
        grown_movements = allocate_movements(max(self._capacity_min, 2 * capacity, self._count + rows))
        columns = (
            cast("tuple[npt.NDArray[Any], ...]", self.snapshot_movements()),
            cast("tuple[npt.NDArray[Any], ...]", grown_movements),
        )
        for old_column, new_column in zip(*columns, strict=True):
            np.copyto(new_column[: self._count], old_column)
        self._movements = grown_movements
