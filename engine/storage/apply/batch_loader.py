"""Loads the stored transfers that a batch refers to, as input for the posting kernel (`engine.core.apply.batch_io`).

The result is exact, because every match on an id's hash is compared with the full id in the journal row. It includes
rows that are applied but not yet saved, because the journal caches those in memory.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import as_kernel_array
from engine.core.apply.batch_io import PreloadedRows, ReservationEnd, build_empty_preload, build_local_fields
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.kernel.open_transactions import mark_verifiable_rows
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, step_words
from engine.core.formats.records import (
    CREATION_POSITION,
    FOLLOWED,
    ID,
    LAST_WORD,
    RECORD_WORDS,
    TIMESTAMP,
    Kind,
    Words,
    copy_word_pairs,
    extract_kinds,
)
from engine.core.ledger_state import LedgerState
from engine.storage.apply.loader_loops import (
    copy_reservations,
    list_rows_with_totals,
    mark_referenced_rows,
    take_local_reservations,
)
from engine.storage.cold.id_matches import narrow_to_first_rows
from engine.storage.cross_group.locked_originals import LockedOriginals
from engine.storage.cross_group.state_loops import States, number_positions
from engine.storage.cross_group.transaction_states import (
    IdOwner,
    TransactionStateReader,
    find_step_of_row,
)
from engine.storage.ids.dependent_totals import DependentTotals, allocate_totals
from engine.storage.ids.index import NO_MATCHES, BatchLookup, IdempotencyIndex, IndexMatches
from engine.storage.journal.compact_block import Indexes
from engine.storage.journal.journal import Journal
from engine.storage.journal.row_reader import Mask, RowBuffers
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, LATER_STEPS, StepRows

_REGISTERED_STEPS: Final = FIRST_STEPS | LATER_STEPS
_WITHDRAWN: Final = int(State.WITHDRAWN)
_mark_verifiable_rows: Final = skip_type_checks(mark_verifiable_rows)


class _ReadRows(NamedTuple):
    """Distinct journal rows in journal order, with the end states found so far (`cross_group.state_loops`)."""

    stored: RowBuffers
    positions: npt.NDArray[np.uint64]
    end_states: States


class BatchLoader:
    """Finds the stored rows for a batch's ids in the ledger state, the id index and the journal.

    Use it only on the apply thread.
    """

    def __init__(self, ledger_state: LedgerState, ids: IdempotencyIndex, journal: Journal) -> None:
        """Keep references to the ledger state, the id index and the journal, which change only between calls."""
        self._ledger_state, self.ids, self._journal = ledger_state, ids, journal
        self.transaction_states = TransactionStateReader(ledger_state, ids, journal)
        self.locked_originals = LockedOriginals(ledger_state, self.transaction_states)

    def load(self, batch: Words, skipped_rows: npt.NDArray[np.bool_] | None = None) -> PreloadedRows:
        """Look up the ids in a batch of transfers, shape (n, 16), and return the journal rows already stored under
        them.

        `skipped_rows`, shape (n,), marks transfers whose own id needs no lookup. It is ignored if any transfer in the
        batch commits, releases or reverses an earlier one.
        """
        return self.load_from_lookup(batch, self.ids.find(batch, skipped_rows))

    def load_from_lookup(
        self, batch: Words, lookup: BatchLookup, steps: StepRecord | RunRequest | None = None
    ) -> PreloadedRows:
        """Return the journal rows that a batch of transfers, shape (n, 16), refers to, given its id index lookup.

        `steps` is required if the batch holds steps or runs, because withdrawals affect each step differently.
        """
        originals = NO_MATCHES
        if lookup.dependent_count:
            reservations, other_keys = self._find_local_reservations(batch, lookup.original_keys)
            originals = self.ids.find_originals(batch, other_keys)
            if len(reservations.key_indexes):
                originals = IndexMatches._make(map(np.concatenate, zip(reservations, originals, strict=True)))
        return self._load_matches(batch, lookup, originals, steps)

    def _find_local_reservations(
        self, batch: Words, keys: npt.NDArray[np.uint64]
    ) -> tuple[IndexMatches, npt.NDArray[np.uint64]]:
        """Return the list of `take_local_reservations` for a batch's original `keys`, and the remaining keys."""
        table_rows, other_keys = self._ledger_state.find_reservations(batch[:, FOLLOWED : FOLLOWED + 2]), keys.copy()
        key_indexes, entries = np.empty(len(keys), np.int64), np.empty((len(keys), 2), np.uint64)
        count = take_local_reservations(
            self._ledger_state.tables.reservations, table_rows, other_keys, key_indexes, entries
        )
        return IndexMatches(key_indexes[:count], entries[:count]) if count else NO_MATCHES, other_keys

    def load_for_events(self, batch: Words, lookup: BatchLookup) -> PreloadedRows:
        """Return the journal rows that a log record of client requests (EVENTS) refers to, given its id index lookup.

        Open reservations are taken from the ledger state, which has everything that the kernel needs. Reading them from
        the journal would take four times as long.
        """
        # A retried RESERVE may also be the original of a dependent transfer in this batch.
        if not lookup.dependent_count or len(lookup.own_matches.key_indexes):
            return self.load_from_lookup(batch, lookup)
        (dependents, entries), other_keys = self._find_local_reservations(batch, lookup.original_keys)
        has_others = len(dependents) < lookup.dependent_count
        from_journal = self._load_matches(
            batch, lookup, self.ids.find_originals(batch, other_keys) if has_others else NO_MATCHES
        )
        if not len(dependents):
            return from_journal
        positions, index = number_positions(entries[:, 1])
        loaded = _allocate_reservations(
            from_journal.id_row, from_journal.original_row.copy(), positions, self._ledger_state.group
        )
        copy_reservations(self._ledger_state.tables.reservations, entries, index, loaded.rows, loaded.requested)
        loaded.original_row[dependents] = len(from_journal.rows) + index
        if not len(from_journal.rows):
            return loaded
        pairs: list[Any] = [*zip(from_journal[2:-1], loaded[2:-1], strict=True)]
        fields: list[Any] = [np.concatenate(pair) for pair in pairs]
        if from_journal.reserved_ns is not None:
            fields.append(np.pad(from_journal.reserved_ns, (0, len(positions))))
        return PreloadedRows(loaded.id_row, loaded.original_row, *fields)

    def _load_matches(
        self, batch: Words, lookup: BatchLookup, originals: IndexMatches, steps: StepRecord | RunRequest | None = None
    ) -> PreloadedRows:
        """Read the rows of all matches in one pass over the journal, and assign them to the batch's transfers."""
        creates, created_positions = (
            self._find_existing_accounts(batch) if lookup.create_count else (_NO_INDEXES, _NO_POSITIONS)
        )
        if not (len(lookup.own_matches.key_indexes) or len(originals.key_indexes) or len(creates)):
            return build_empty_preload(len(batch))
        ids, original_ids = batch[:, ID : ID + 2], batch[:, FOLLOWED : FOLLOWED + 2]
        own = narrow_to_first_rows(self._journal, ids, lookup.own_matches)
        originals = narrow_to_first_rows(self._journal, original_ids, originals)
        positions, index = number_positions(
            np.concatenate((own.entries[:, 1], originals.entries[:, 1], created_positions))
        )
        read = self._read_rows(positions)
        own_end, originals_end = len(own.entries), len(index) - len(creates)
        id_row = self._match_ids(ids, own.key_indexes, index[:own_end], read)
        original_row = self._match_ids(original_ids, originals.key_indexes, index[own_end:originals_end], read)
        if len(creates):
            id_row[creates] = index[originals_end:]
        loaded = self._describe(batch, lookup, id_row, original_row, read)
        if _WITHDRAWN in loaded.transaction_state.tobytes():
            loaded = self._describe(batch, lookup, *self._read_owners(batch, steps, loaded))
        if lookup.dependent_count and self._ledger_state.velocity_row_count:
            return loaded._replace(reserved_ns=self._read_reservation_times(loaded.rows, loaded.original_row))
        return loaded

    def _match_ids(self, ids: Words, id_indexes: Indexes, row_indexes: Indexes, read: _ReadRows) -> Indexes:
        """Return the index of each id's first row among the rows that were read, or -1."""
        first_rows, are_all_found = self.transaction_states.match_first_rows(
            ids, id_indexes, row_indexes, read.stored, read.end_states
        )
        if not are_all_found:
            # Either two ids share a fingerprint, or the disk damaged an id. Rule out damage, because it would let a
            # transfer be posted twice.
            self._journal.verify_blocks_at(read.positions[row_indexes[first_rows[id_indexes] < 0]])
        return first_rows

    def _describe(
        self, batch: Words, lookup: BatchLookup, id_row: Indexes, original_row: Indexes, read: _ReadRows
    ) -> PreloadedRows:
        """Add the transaction states and dependent totals of the stored rows that a batch refers to."""
        stored, positions, end_states = read
        rows, lockable = stored.rows, np.empty(len(batch), np.int64)
        is_referenced, is_original = np.zeros(len(rows), np.bool_), np.zeros(len(rows), np.bool_)
        lockable_count = mark_referenced_rows(batch, id_row, original_row, rows, is_referenced, is_original, lockable)
        steps = self.transaction_states.describe_rows(stored, positions, is_referenced)
        states = self.transaction_states.read_states(rows, steps, is_referenced, end_states)
        if self._ledger_state.reshard_view is not None:
            states[~is_referenced] = State.NONE
            self._update_reservation_digests(rows, positions, states, steps)
        totals = self._read_selected_totals(rows, is_original) if lookup.dependent_count else allocate_totals(len(rows))
        if lockable_count:
            self._mark_locked_originals(rows, lockable[:lockable_count], totals.ended)
        return PreloadedRows(
            id_row,
            original_row,
            rows,
            positions,
            stored.requested,
            stored.is_last_leg,
            totals.ended,
            totals.reversed,
            states,
            steps.digest,
            steps.sides,
            steps.coordinator,
            steps.released_amount,
        )

    def _read_owners(
        self, batch: Words, steps: StepRecord | RunRequest | None, loaded: PreloadedRows
    ) -> tuple[Indexes, Indexes, _ReadRows]:
        """Read the rows that count in place of withdrawn rows, and return the new `id_row` and `original_row` too."""
        is_withdrawn, positions = loaded.transaction_state == _WITHDRAWN, loaded.positions
        owners = np.stack(
            (
                _replace_withdrawn(
                    loaded.id_row, is_withdrawn, positions, partial(self._find_id_holders, batch, steps)
                ),
                _replace_withdrawn(
                    loaded.original_row, is_withdrawn, positions, partial(self._find_original_owners, batch)
                ),
            )
        )
        positions = np.union1d(positions, owners[owners >= 0].astype(np.uint64))
        id_row, original_row = np.where(owners < 0, -1, positions.astype(np.int64).searchsorted(owners))
        return id_row, original_row, self._read_rows(positions)

    def _read_rows(self, positions: npt.NDArray[np.uint64]) -> _ReadRows:
        return _ReadRows(
            self._journal.read(positions, with_details=True), positions, np.zeros(len(positions), np.uint8)
        )

    def _find_original_owners(self, batch: Words, rows: list[int]) -> list[int]:
        """Return the position of each row's original transfer, of which an attempt was withdrawn, or -1."""
        return [owner.position for owner in self.transaction_states.find_owners(batch[rows, FOLLOWED : FOLLOWED + 2])]

    def _find_id_holders(self, batch: Words, steps: StepRecord | RunRequest | None, rows: list[int]) -> list[int]:
        owners = self.transaction_states.find_owners(batch[rows, ID : ID + 2])
        return list(map(partial(self._choose_id_holder, batch, steps), rows, owners, strict=True))

    def _choose_id_holder(self, batch: Words, steps: StepRecord | RunRequest | None, row: int, owner: IdOwner) -> int:
        """Return the position of the stored row that keeps a row from using its id after a withdrawal, or -1.

        That is the id's owner, a withdrawn prepare of another chain, or a fence that covers the row's step. The kernel
        needs no rules for the last two, because it never uses an id that is taken.
        """
        states = self.transaction_states
        if isinstance(steps, RunRequest):  # A run names no attempt, so it must leave these ids to ordinary steps.
            return max(owner.position, owner.binding_position, owner.single_fence_position)
        step = None if steps is None else find_step_of_row(steps, row)
        if owner.binding_position >= 0 and (step is None or not states.is_same_chain(owner.binding_position, step)):
            return owner.binding_position
        if step is not None and step["first_row"] == row and _is_fenceable(step):
            fence_position = owner.fence_position if step["legs"] > 1 else owner.single_fence_position
            if fence_position >= 0 and int(step["attempt"]) <= states.read_fence_ns(fence_position, step):
                return fence_position
        return owner.position

    def _mark_locked_originals(self, rows: Words, indexes: Indexes, end_codes: npt.NDArray[np.uint8]) -> None:
        """Set `end_codes` to LOCKED for those of the stored `rows` at `indexes` that a prepared transaction locks.

        Pass no reservations, because the ledger state holds their locks.
        """
        if holders := self.locked_originals.find_holders():
            locked_ids, ids = np.array(sorted(holders), "S16"), np.frombuffer(copy_word_pairs(rows, ID), "S16")[indexes]
            end_codes[indexes[locked_ids.take(locked_ids.searchsorted(ids), mode="clip") == ids]] = (
                ReservationEnd.LOCKED
            )

    def _read_reservation_times(self, rows: Words, original_row: Indexes) -> npt.NDArray[np.uint64]:
        """Return the time of the reservation behind each stored COMMIT that a transfer in the batch refers to.

        `original_row` lists those `rows`, with -1 for none. The result is 0 for all other rows. The time is needed
        because velocity limits count a COMMIT on the day of its reservation.
        """
        times = np.zeros(len(rows), np.uint64)
        originals = original_row[original_row >= 0]
        commits = originals[extract_kinds(rows[originals, LAST_WORD]) == Kind.COMMIT.value]
        if len(commits):
            reservation_positions = self.find_positions(rows[commits, FOLLOWED : FOLLOWED + 2])
            positions, index = number_positions(reservation_positions[reservation_positions >= 0].astype(np.uint64))
            times[commits[reservation_positions >= 0]] = self.stored_rows_at(positions).rows[index, TIMESTAMP]
        return times

    def load_steps(self, steps: StepRecord, *, may_register: bool) -> tuple[PreloadedRows, BatchLookup | None]:
        """Return the journal rows that a log record's two-phase commit steps refer to, and the id index lookup or None.

        COMMIT, HOLD and RELEASE steps are also looked up, because they are applied only if their legs equal the stored
        legs. A single-leg transaction is skipped if the table of open transactions can confirm its leg.

        The lookup is returned only if it also registered the ids (`IdempotencyIndex.find_and_register`), which happens
        only for batched steps and if `may_register` is true.
        """
        skipped_rows, kinds = None, frozenset(steps.steps["step"].tobytes())
        if not kinds.isdisjoint(LATER_STEPS):
            skipped_rows = np.zeros(len(steps.rows), np.bool_)
            _mark_verifiable_rows(
                self._ledger_state.tables, as_kernel_array(step_words(steps.steps), np.uint64), steps.rows, skipped_rows
            )
        if not (may_register and steps.compact and kinds <= _REGISTERED_STEPS):
            return self.load_from_lookup(steps.rows, self.ids.find(steps.rows, skipped_rows), steps), None
        lookup = self.ids.find_and_register(steps.rows, skipped_rows)
        return self.load_from_lookup(steps.rows, lookup, steps), lookup

    def _update_reservation_digests(
        self, rows: Words, positions: npt.NDArray[np.uint64], states: npt.NDArray[np.uint8], steps: StepRows
    ) -> None:
        """Replace the stored plan hash of each open cross-group reservation with its hash after resharding.

        The coordinator identifies the reservation by the current hash when it ends the reservation.
        """
        reservation_rows = np.flatnonzero((states == State.HELD) & (extract_kinds(rows[:, LAST_WORD]) == Kind.RESERVE))
        spans = self.transaction_states.read_spans(positions[reservation_rows].tolist())
        digests = b"".join(span.state.transaction.digest for span in spans)
        steps.digest[reservation_rows] = np.frombuffer(digests, np.uint64).reshape(-1, 2)

    def stored_rows_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return the journal rows at `positions`, shape (m,), whether saved or not."""
        return self._journal.stored_rows_at(positions)

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the format version of the log record behind each journal row at the ascending `positions`."""
        return self._journal.versions_at(positions)

    def rows_with_booking_times(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the journal rows at `positions`, with each timestamp replaced by the row's booking time."""
        return self._journal.rows_with_booking_times(positions)

    def find_positions(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return the journal position, shape (n,), of each transfer in `ids`, shape (n, 2), or -1 if it is not
        stored.
        """
        return self.transaction_states.find_first_positions(ids)

    def read_dependent_totals(self, rows: Words) -> DependentTotals:
        """For each stored transfer, shape (m, 16), return its reversed amount, its expired amount and how it ended.

        All three are zero for open reservations and for rows that cannot be committed, released or reversed.
        """
        return self._read_selected_totals(as_kernel_array(rows, np.uint64), np.ones(len(rows), np.bool_))

    def _find_existing_accounts(self, batch: Words) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.uint64]]:
        """Find the requests in a batch that create an account that already exists.

        Return their indexes in the batch, and the journal positions at which those accounts were created.
        """
        creates = np.flatnonzero(extract_kinds(batch[:, LAST_WORD]) == Kind.CREATE_ACCOUNT)
        accounts = self._ledger_state.find_accounts(batch[creates, ID : ID + 2])
        exists = accounts >= 0
        return creates[exists], self._ledger_state.tables.accounts[accounts[exists], CREATION_POSITION]

    def _read_selected_totals(self, rows: Words, is_wanted: Mask) -> DependentTotals:
        """Return the result of `read_dependent_totals` for the wanted rows, and zeros for the others."""
        totals, tables = allocate_totals(len(rows)), self._ledger_state.tables
        indexes, ids = np.empty(len(rows), np.int64), np.empty((len(rows), 2), np.uint64)
        open_table = tables.reservation_slots, tables.reservations, self._ledger_state.hash_seed
        if count := list_rows_with_totals(rows, is_wanted, *open_table, indexes, ids):
            self.ids.fill_dependent_totals(ids[:count], indexes, totals)
        return totals


_NO_INDEXES: Final = np.empty(0, np.int64)
_NO_POSITIONS: Final = np.empty(0, np.uint64)


def _allocate_reservations(
    id_row: Indexes, original_row: Indexes, positions: npt.NDArray[np.uint64], group: int
) -> PreloadedRows:
    """Allocate the preloaded rows of open reservations within one group, which `copy_reservations` then fills."""
    count = len(positions)
    return PreloadedRows(
        id_row,
        original_row,
        np.empty((count, RECORD_WORDS), np.uint64),
        positions,
        np.empty((count, 2), np.uint64),
        np.ones(count, np.bool_),
        np.zeros(count, np.uint8),
        np.zeros((count, 2), np.uint64),
        *build_local_fields(count, group),
    )


def _is_fenceable(step: np.void) -> bool:
    """Return whether a step, of dtype `STEP`, is a DECIDE or a fence, which an earlier fence can cover."""
    return bool(step["step"] == Step.DECIDE or (step["step"] == Step.ABORT and step["attempt"]))


def _replace_withdrawn(
    row_indexes: npt.NDArray[np.int64],
    is_withdrawn: npt.NDArray[np.bool_],
    positions: npt.NDArray[np.uint64],
    find_positions: Callable[[list[int]], list[int]],
) -> npt.NDArray[np.int64]:
    """Turn each batch row's index into `positions`, or -1, into a position. Look it up if that row was withdrawn."""
    found_positions: npt.NDArray[np.int64] = np.append(positions.astype(np.int64), -1)[row_indexes]
    if rows := np.flatnonzero((row_indexes >= 0) & is_withdrawn[row_indexes]).tolist():
        found_positions[rows] = find_positions(rows)
    return found_positions
