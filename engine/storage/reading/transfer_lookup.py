"""Looks up many transfers at once, with their current status in this group. Use it only on the apply thread.

1. The id index gives each id's earliest journal position, and one read fetches those rows with their step details.
2. A transfer that this group only prepared gets its outcome, booking time and amount from the step that ended it.
3. The id index and the reservation table supply the effects of commits, releases, reversals and adjustments.

Each stage handles the whole batch, and is skipped if no transfer needs it. In the rare case that the earliest row does
not own its id, the lookup starts again with the position that `BatchLoader.find_positions` returns.

For example, group 1 prepared the second leg of "pay 100 from promo, and the remainder from cash" with the bound 100.
Its COMMIT step holds 95, so the lookup reports 95. The group of promo stores that leg too, but reports no amount.
"""

from typing import Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.apply.batch_io import NO_POSITION
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    FOLLOWED,
    LEDGER,
    TIMESTAMP,
    Words,
)
from engine.core.formats.status_columns import (
    ADJUSTED_DEADLINE_NS,
    ENDING_POSITION,
    ENDING_ROW_COUNT,
    GIVEN_BACK,
    LEG,
    MOVED,
    NEEDS,
    NEEDS_CALLER_LEG,
    NEEDS_DECIDED_AMOUNT,
    NEEDS_ENDING,
    NEEDS_OWNER,
    NEEDS_RELEASED_AMOUNT,
    NEEDS_RESERVATION,
    NEEDS_REVERSED,
    STATUS_WORDS,
)
from engine.core.formats.words import SHIFT_32
from engine.core.kernel.u128 import ALL_ONES
from engine.formatting import NS_PER_S
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.id_matches import narrow_by_id_checks, narrow_to_ends
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.journal.compact_block import Indexes, Positions
from engine.storage.journal.row_reader import (
    FIRST_POSITION,
    SIDES,
    TRANSACTION_ID,
    Mask,
    RowBuffers,
    allocate_row_buffers,
)
from engine.storage.reading import dependent_effects, lookup_loops
from engine.storage.reading import transfer_status as status
from engine.storage.views.index.search_index import concatenate_ranges

_NO_GROUPS: Final = np.empty(0, np.uint16)
_NO_POSITION: Final = np.uint64(NO_POSITION)
_SUM_WORDS: Final = ENTRY_WORDS[EntryFamily.FOLLOWED]
_copy_listed_rows: Final = skip_type_checks(lookup_loops.copy_listed_rows)
_list_effect_keys: Final = skip_type_checks(dependent_effects.list_effect_keys)
_apply_effects: Final = skip_type_checks(dependent_effects.apply_effects)

ListedRows: TypeAlias = tuple[RowBuffers, Indexes]
"""Journal rows with their details, and a contiguous array with the indexes of the wanted rows among them."""


class TransferRecords(NamedTuple):
    """The m rows that a lookup has found. Account updates have ids too, so they may be among them."""

    items: Indexes
    """The index of each row's id or position in the request, ascending. Shape (m,)."""
    positions: Positions
    rows: Words
    """The rows that own the ids, shape (m, 16), with their booking times."""
    requested: Words
    is_last_leg: Mask
    details: Words
    """The details of the rows (`engine.storage.journal.row_reader`), with the groups of local rows filled in."""
    statuses: Words
    """The status of each transfer (`engine.storage.reading.transfer_status`)."""

    def select_needing(self, need: int) -> Indexes:
        """Return the indexes of the transfers whose status has the bit `need`."""
        indexes: Indexes = (self.statuses[:, NEEDS] & need).nonzero()[0]
        return indexes


def look_up_ids(machine: StateMachine, ids: Words) -> TransferRecords:
    """Return the transfers that this group stores under `ids`, a contiguous array of shape (n, 2)."""
    return _look_up(machine, ids, _find_earliest_positions(machine, ids))


def look_up_positions(machine: StateMachine, positions: Positions, listed: ListedRows | None) -> TransferRecords:
    """Return the transfers that own the ids of the journal rows at `positions`, shape (n,), which may be any steps.

    `listed` holds those rows if the caller has already read them.
    """
    journal, positions, count = machine.store.journal, positions.copy(), len(positions)
    source, indexes = listed or (journal.read(positions, with_details=True), np.arange(count))
    stored, ids = allocate_row_buffers(count, with_details=True), np.empty((count, 2), np.uint64)
    later_items = np.empty(count, np.int64)
    if later_count := _copy_listed_rows(*source[:4], indexes, *stored[:4], ids, later_items):
        later_items = later_items[:later_count]
        earliest = _find_earliest_positions(machine, ids.take(later_items, 0), positions.take(later_items))
        positions[later_items] = earliest
        for column, values in zip(stored[:4], journal.read(earliest, with_details=True), strict=False):
            column[later_items] = values
    return _look_up(machine, ids, positions, stored)


def _find_earliest_positions(machine: StateMachine, ids: Words, positions: Positions | None = None) -> Positions:
    """Return the lowest position that the id index lists for each id, up to its element of `positions`.

    That array is overwritten. By default, it holds `NO_POSITION`.
    """
    if positions is None:
        (positions := np.empty(len(ids), np.uint64)).fill(_NO_POSITION)
    matches = narrow_by_id_checks(machine.store.journal, ids, machine.loader.ids.find_ids(ids))
    lookup_loops.lower_positions(*matches, positions)
    return positions


def _look_up(
    machine: StateMachine, ids: Words, positions: Positions, stored: RowBuffers | None = None, skipped_needs: int = 0
) -> TransferRecords:
    """Run the stages of a lookup, given the probable position of each id and, if already read, the rows there."""
    records, needs = _read_outcomes(machine, ids, positions, stored)
    if needs & NEEDS_OWNER:
        items = records.items[records.select_needing(NEEDS_OWNER)]
        positions[items] = machine.loader.find_positions(ids[items]).view(np.uint64)  # -1 becomes NO_POSITION.
        records, needs = _read_outcomes(machine, ids, positions, None)
    for need, run_stage in _STAGES:
        if needs & need & ~skipped_needs:
            run_stage(machine, records)
    return records


def _read_outcomes(
    machine: StateMachine, ids: Words, positions: Positions, stored: RowBuffers | None
) -> tuple[TransferRecords, int]:
    """Return the records at `positions` with their outcomes, and the union of their further needs."""
    ledger_state, items = (
        machine.ledger_state,
        np.arange(len(ids)) if stored else (positions != _NO_POSITION).nonzero()[0],
    )
    if len(items) < len(ids):
        ids, positions = ids.take(items, 0), positions[items]
    rows, requested, is_last_leg, details, _ = stored or machine.store.journal.read(positions, with_details=True)
    statuses = np.zeros((len(items), STATUS_WORDS), np.uint64)
    origin_groups = _NO_GROUPS if ledger_state.reshard_view is None else ledger_state.reshard_view.groups_at(positions)
    needs = status.start_statuses(ids, rows, requested, details, origin_groups, ledger_state.group, statuses)
    records = TransferRecords(items, positions, rows, requested, is_last_leg, details, statuses)
    if needs & NEEDS_ENDING:
        needs |= _add_endings(machine, records, records.select_needing(NEEDS_ENDING))
    return records, needs


def _add_endings(machine: StateMachine, records: TransferRecords, indexes: Indexes) -> int:
    journal, details = machine.store.journal, records.details.take(indexes, 0)
    transaction_ids = details[:, TRANSACTION_ID : TRANSACTION_ID + 2].copy()
    matches = machine.loader.ids.find_ids(transaction_ids)
    matches = matches.select(matches.entries[:, 1] > details[:, FIRST_POSITION][matches.key_indexes])
    key_indexes, entries = narrow_to_ends(journal, transaction_ids, matches)
    endings = journal.read(entries[:, 1], with_details=True)
    return status.apply_endings(
        *(records.rows, records.requested, records.details, records.statuses),
        *(indexes[key_indexes], entries[:, 1], endings.rows, endings.details),
    )


def _add_decided_amounts(machine: StateMachine, records: TransferRecords) -> None:
    indexes = records.select_needing(NEEDS_DECIDED_AMOUNT)
    starts = records.statuses[indexes, ENDING_POSITION].view(np.int64)
    positions = _list_ranges(starts, starts + records.statuses[indexes, ENDING_ROW_COUNT].view(np.int64))
    endings = machine.store.journal.read(positions, with_details=True)
    status.apply_decided_amounts(
        records.requested, records.statuses, indexes, positions.searchsorted(starts), endings.rows, endings.details
    )


def _add_dependent_effects(machine: StateMachine, records: TransferRecords) -> None:
    """Give the transfers their reversed amounts, and the reservations their states and totals."""
    state, id_index, rows, statuses = machine.ledger_state, machine.loader.ids, records.rows, records.statuses
    if state.reshard_view is not None and len(indexes := records.select_needing(NEEDS_RESERVATION)):
        sides = records.details[indexes, SIDES : SIDES + 2].astype(np.uint16)
        sides = state.reshard_view.remap_sides(rows[indexes], records.positions[indexes], sides)
        records.details[indexes, SIDES : SIDES + 2] = sides
    capacity = dependent_effects.RESERVATION_KEYS * len(rows)
    ids, keys = np.empty((capacity, 2), np.uint64), np.empty(capacity, np.uint64)
    count = _list_effect_keys(rows, statuses, id_index.stored_runs.seed, ids, keys)
    key_indexes, entries = id_index.find_dependent_entries(ids[:count], keys[:count])
    sums = np.zeros((count, _SUM_WORDS), np.uint64)
    table = state.tables.reservation_slots, state.tables.reservations, state.hash_seed
    if _apply_effects(rows, records.details, statuses, state.group, ids, key_indexes, entries, sums, *table):
        extended = statuses[:, ADJUSTED_DEADLINE_NS].nonzero()[0]
        adjustments = machine.store.journal.rows_with_booking_times(statuses[extended, ADJUSTED_DEADLINE_NS])
        timeouts_ns = (adjustments[:, LEDGER] >> SHIFT_32) * np.uint64(NS_PER_S)
        statuses[extended, ADJUSTED_DEADLINE_NS] = adjustments[:, TIMESTAMP] + timeouts_ns


def _add_released_amounts(machine: StateMachine, records: TransferRecords) -> None:
    """Give each RELEASE the amount that its reservation returned, or zero if this group does not know that amount."""
    indexes = records.select_needing(NEEDS_RELEASED_AMOUNT)
    ids = records.rows[indexes, FOLLOWED : FOLLOWED + 2]
    # This stage must not recur, because this group may know a remote original's id as that of another release.
    originals = _look_up(machine, ids, _find_earliest_positions(machine, ids), None, NEEDS_RELEASED_AMOUNT)
    returned_amounts = originals.statuses[:, GIVEN_BACK : GIVEN_BACK + 2]
    records.statuses[indexes[originals.items], MOVED : MOVED + 2] = returned_amounts


def _renumber_legs(machine: StateMachine, records: TransferRecords) -> None:
    """Make the leg numbers skip the moves between buckets that a router added to a chain."""
    indexes = records.select_needing(NEEDS_CALLER_LEG)
    starts, ends = records.details[indexes, FIRST_POSITION].view(np.int64), records.positions[indexes].view(np.int64)
    positions = _list_ranges(starts, ends)
    rows = machine.store.journal.read(positions).rows
    if len(moves := positions[(rows[:, DEBIT] & rows[:, CREDIT]) == ALL_ONES]):
        records.statuses[indexes, LEG] -= (moves.searchsorted(ends) - moves.searchsorted(starts)).view(np.uint64)


def _list_ranges(starts: Indexes, ends: Indexes) -> Indexes:
    """Return the distinct positions in some ranges, ascending. Ranges that overlap must have the same start."""
    end_by_start = dict(sorted(zip(starts.tolist(), ends.tolist(), strict=True)))
    return concatenate_ranges(np.array([*end_by_start]), np.array([*end_by_start.values()]))


_STAGES: Final = (
    (NEEDS_DECIDED_AMOUNT, _add_decided_amounts),
    (NEEDS_RESERVATION | NEEDS_REVERSED, _add_dependent_effects),
    (NEEDS_RELEASED_AMOUNT, _add_released_amounts),
    (NEEDS_CALLER_LEG, _renumber_legs),
)
"""The stages after the outcomes, in the order in which they depend on one another."""
