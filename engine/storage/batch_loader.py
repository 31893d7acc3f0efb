"""Loads the stored transfers that a batch refers to, as input for the posting kernel (`engine.core.batch_io`).

The result is exact, because every match on an id's hash is compared with the full id in the journal row. It includes
rows that are applied but not yet saved, because the journal caches those in memory.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import as_kernel_array
from engine.core.batch_io import (
    CrossGroupFields,
    PreloadedRows,
    ReservationEnd,
    build_empty_preload,
    build_local_fields,
)
from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepRecord, step_words
from engine.core.formats.records import (
    AMOUNT,
    CREATION_POSITION,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    OUTCOME_SHIFT,
    RECORD_WORDS,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.kernel.arrays import WorkArrays
from engine.core.kernel.open_transactions import mark_verifiable_rows
from engine.core.kernel.reservations import POSITION, RESERVED
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.storage.cold.id_matches import narrow_to_first_rows
from engine.storage.cross_group.locked_originals import LockedOriginals
from engine.storage.cross_group.transaction_states import (
    IdOwner,
    TransactionStateReader,
    find_step_of_row,
    match_rows_to_ids,
)
from engine.storage.ids.index import NO_MATCHES, BatchLookup, DependentTotals, IdempotencyIndex, IndexMatches
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, LATER_STEPS, StepRows

_RESERVE_META: Final = (np.uint64(Kind.RESERVE) << KIND_SHIFT) | (np.uint64(Outcome.POSTED) << OUTCOME_SHIFT)
"""The final 64-bit word of a posted reservation's journal row, with its kind and outcome but no code or flags."""
_REGISTERED_STEPS: Final = FIRST_STEPS | LATER_STEPS
_WITHDRAWN: Final = np.uint8(State.WITHDRAWN)


class BatchLoader:
    """Finds the stored rows for a batch's ids in the ledger state, the id index and the journal.

    Use it only on the apply thread.
    """

    def __init__(self, book: LedgerState, ids: IdempotencyIndex, journal: Journal) -> None:
        """Keep references to the ledger state, the id index and the journal, which change only between calls."""
        self._book, self.ids, self._journal = book, ids, journal
        self.transaction_states = TransactionStateReader(book, ids, journal)
        self.locked_originals = LockedOriginals(book, self.transaction_states)

    def load(self, batch: Words, skipped_rows: npt.NDArray[np.bool_] | None = None) -> PreloadedRows:
        """Look up the ids in a batch of transfers, shape (n, 16), and return the journal rows already stored under
        them.

        `skipped_rows`, shape (n,), marks transfers whose own id needs no lookup. It is ignored if any transfer in the
        batch commits, releases or reverses an earlier one.
        """
        return self.load_from_lookup(batch, self.ids.find(batch, skipped_rows))

    def load_from_lookup(self, batch: Words, lookup: BatchLookup, steps: StepRecord | None = None) -> PreloadedRows:
        """Return the journal rows that a batch of transfers, shape (n, 16), refers to, given its id index lookup.

        `steps` is required if the batch holds steps of chains, because withdrawals affect each step differently.
        """
        reservations = (
            self._book.find_local_reservations(batch[:, FOLLOWED : FOLLOWED + 2])
            if lookup.dependent_count
            else _NO_INDEXES
        )
        return self._load_matches(batch, lookup, reservations, steps)

    def load_for_events(self, batch: Words, lookup: BatchLookup) -> PreloadedRows:
        """Return the journal rows that a log record of client requests (EVENTS) refers to, given its id index lookup.

        Open reservations are taken from the ledger state, which has everything that the kernel needs. Reading them from
        the journal would take four times as long.
        """
        # A retried RESERVE may also be the original of a dependent transfer in this batch.
        if not lookup.dependent_count or len(lookup.own_matches.key_indexes):
            return self.load_from_lookup(batch, lookup)
        reservations = self._book.find_local_reservations(batch[:, FOLLOWED : FOLLOWED + 2])
        dependent_rows = np.flatnonzero((reservations >= 0) & (lookup.original_keys != 0))
        if not len(dependent_rows):
            return self._load_matches(batch, lookup, reservations)
        from_journal = build_empty_preload(len(batch))
        if lookup.create_count or len(dependent_rows) < lookup.dependent_count:
            original_keys = lookup.original_keys.copy()
            original_keys[dependent_rows] = 0
            from_journal = self._load_matches(batch, lookup._replace(original_keys=original_keys), _NO_INDEXES)
        positions, first_indexes, index = _unique_with_indexes(
            self._book.tables.reservations[reservations[dependent_rows], POSITION]
        )
        rows = self._book.tables.reservations[
            reservations[dependent_rows if first_indexes is None else dependent_rows[first_indexes]]
        ]
        original_row = from_journal.original_row.copy()
        original_row[dependent_rows] = len(from_journal.rows) + index
        stored_fields = _reservations_as_stored_rows(rows, positions, self._book.group)
        if len(from_journal.rows):
            fields: tuple[npt.NDArray[Any], ...] = from_journal[2:-1]
            stored_fields = tuple(np.concatenate(pair) for pair in zip(fields, stored_fields, strict=True))
        preloaded_rows = PreloadedRows(from_journal.id_row, original_row, *stored_fields)
        if from_journal.reserved_ns is None:
            return preloaded_rows
        return preloaded_rows._replace(reserved_ns=np.pad(from_journal.reserved_ns, (0, len(rows))))

    def load_open_reservation(self, work: WorkArrays) -> bool:
        """Preload the reservation that a batch's only transfer refers to, if it is open and only in this group.

        `work` must have been allocated with `build_reservation_preload`. Returns whether the reservation was found.
        """
        index = self._book.find_local_reservations(work.batch[:, FOLLOWED : FOLLOWED + 2]).item(0)
        if index < 0:
            return False
        work.preloaded_rows[0] = self._book.tables.reservations[index]
        work.preloaded_positions[0] = work.preloaded_rows.item(POSITION)
        work.preloaded_requested[:] = _convert_reservations(work.preloaded_rows)
        work.preloaded_sides[:] = work.preloaded_coordinator[:] = self._book.group
        return True

    def _load_matches(
        self, batch: Words, lookup: BatchLookup, reservations: npt.NDArray[np.int64], steps: StepRecord | None = None
    ) -> PreloadedRows:
        creates, created_positions = (
            self._find_existing_accounts(batch) if lookup.create_count else (_NO_INDEXES, _NO_POSITIONS)
        )
        own_matches, original_matches = (
            lookup.own_matches,
            self._find_originals(batch, lookup, reservations) if lookup.dependent_count else NO_MATCHES,
        )
        if len(own_matches.key_indexes):
            own_matches = narrow_to_first_rows(self._journal, batch[:, ID : ID + 2], own_matches)
        if len(original_matches.key_indexes):
            original_matches = narrow_to_first_rows(self._journal, batch[:, FOLLOWED : FOLLOWED + 2], original_matches)
        if not len(own_matches.key_indexes) and not len(original_matches.key_indexes) and not len(creates):
            return build_empty_preload(len(batch))
        positions, index = _unique_positions(
            np.concatenate((own_matches.entries[:, 1], original_matches.entries[:, 1], created_positions))
        )
        stored_rows = self.stored_rows_at(positions)
        own_index, original_index, created_index = np.split(
            index, np.cumsum([len(own_matches.key_indexes), len(original_matches.key_indexes)])
        )
        id_row = match_rows_to_ids(batch[:, ID : ID + 2], own_matches.key_indexes, stored_rows.rows, own_index)
        id_row[creates] = created_index
        original_row = match_rows_to_ids(
            batch[:, FOLLOWED : FOLLOWED + 2], original_matches.key_indexes, stored_rows.rows, original_index
        )
        own_unmatched, original_unmatched = (
            id_row[own_matches.key_indexes] < 0,
            original_row[original_matches.key_indexes] < 0,
        )
        if own_unmatched.any() or original_unmatched.any():
            # Either two ids share a fingerprint, or the disk damaged an id. Rule out damage, because it would let a
            # transfer be posted twice.
            self._journal.verify_blocks_at(
                positions[np.concatenate((own_index[own_unmatched], original_index[original_unmatched]))]
            )
        fields = self._read_cross_group_fields(stored_rows.rows, positions, id_row, original_row)
        if (is_withdrawn := fields[0] == _WITHDRAWN).any():
            owners = np.stack(
                (
                    _replace_withdrawn(id_row, is_withdrawn, positions, partial(self._find_id_holders, batch, steps)),
                    _replace_withdrawn(
                        original_row, is_withdrawn, positions, partial(self._find_original_owners, batch)
                    ),
                )
            )
            positions = np.union1d(positions, owners[owners >= 0].astype(np.uint64))
            id_row, original_row = np.where(owners < 0, -1, positions.astype(np.int64).searchsorted(owners))
            stored_rows = self.stored_rows_at(positions)
            fields = self._read_cross_group_fields(stored_rows.rows, positions, id_row, original_row)
        # The extra last element absorbs the index -1, which means no row.
        is_original = np.zeros(len(stored_rows.rows) + 1, np.bool_)
        is_original[original_row] = True
        totals = self._read_selected_totals(stored_rows.rows, np.flatnonzero(is_original[:-1]))
        if len(original_matches.key_indexes):
            self._mark_locked_originals(batch, original_row, stored_rows.rows, totals.ended)
        return PreloadedRows(
            id_row,
            original_row,
            stored_rows.rows,
            positions,
            stored_rows.requested,
            stored_rows.is_last_leg,
            totals.ended,
            totals.reversed,
            *fields,
            self._read_reservation_times(stored_rows.rows, is_original[:-1]) if self._book.velocity_row_count else None,
        )

    def _find_original_owners(self, batch: Words, rows: list[int]) -> list[int]:
        """Return the position of each row's original transfer, of which an attempt was withdrawn, or -1."""
        return [owner.position for owner in self.transaction_states.find_owners(batch[rows, FOLLOWED : FOLLOWED + 2])]

    def _find_id_holders(self, batch: Words, steps: StepRecord | None, rows: list[int]) -> list[int]:
        owners = self.transaction_states.find_owners(batch[rows, ID : ID + 2])
        return list(map(partial(self._choose_id_holder, batch, steps), rows, owners))

    def _choose_id_holder(self, batch: Words, steps: StepRecord | None, row: int, owner: IdOwner) -> int:
        """Return the position of the stored row that keeps a row from using its id after a withdrawal, or -1.

        That is the id's owner, a withdrawn prepare of another chain, or a fence that covers the row's step. The kernel
        needs no rules for the last two, because it never uses an id that is taken.
        """
        states = self.transaction_states
        step = None if steps is None else find_step_of_row(steps, row)
        if owner.binding_position >= 0 and (step is None or not states.is_same_chain(owner.binding_position, step)):
            return owner.binding_position
        if owner.fence_position >= 0 and step is not None and step["first_row"] == row and _is_fenceable(step):
            fence_ns = states.read_fence_ns(owner.fence_position, batch[row, ID : ID + 2].tobytes())
            return owner.fence_position if int(step["attempt"]) <= fence_ns else -1
        return owner.position

    def _mark_locked_originals(
        self, batch: Words, original_row: npt.NDArray[np.int64], rows: Words, end_codes: npt.NDArray[np.uint8]
    ) -> None:
        """Set `end_codes` to LOCKED for those stored `rows` that the batch reverses and a prepared transaction locks.

        Reservations are left out, because the ledger state holds their locks.
        """
        indexes = original_row[(original_row >= 0) & (extract_kinds(batch[:, LAST_WORD]) == Kind.REVERSE)]
        if len(indexes) and (holders := self.locked_originals.find_holders()):
            is_locked = np.isin(
                np.ascontiguousarray(rows[indexes, ID : ID + 2]).view("V16")[:, 0], np.array([*holders], "V16")
            )
            is_locked &= extract_kinds(rows[indexes, LAST_WORD]) != Kind.RESERVE
            end_codes[indexes[is_locked]] = ReservationEnd.LOCKED

    def _read_reservation_times(self, rows: Words, is_original: npt.NDArray[np.bool_]) -> npt.NDArray[np.uint64]:
        """Return the time of the reservation behind each stored COMMIT that a transfer in the batch refers to.

        `is_original` marks the `rows` that the batch refers to. The result is 0 for all other rows. The time is needed
        because velocity limits count a COMMIT on the day of its reservation.
        """
        times = np.zeros(len(rows), np.uint64)
        commits = np.flatnonzero(is_original & (extract_kinds(rows[:, LAST_WORD]) == Kind.COMMIT))
        if len(commits):
            reservation_positions = self.find_positions(rows[commits, FOLLOWED : FOLLOWED + 2])
            positions, index = _unique_positions(reservation_positions[reservation_positions >= 0].astype(np.uint64))
            times[commits[reservation_positions >= 0]] = self.stored_rows_at(positions).rows[index, TIMESTAMP]
        return times

    def _find_originals(self, batch: Words, lookup: BatchLookup, reservations: npt.NDArray[np.int64]) -> IndexMatches:
        """Find the earlier transfers that a batch's commits, releases and reversals refer to.

        Open reservations come from the ledger state, and all others from the id index.
        """
        open_rows = np.flatnonzero(reservations >= 0)
        if not len(open_rows):
            return self.ids.find_originals(batch, lookup.original_keys)
        remaining_keys = lookup.original_keys.copy()
        remaining_keys[open_rows] = 0
        matches = self.ids.find_originals(batch, remaining_keys)
        positions = self._book.tables.reservations[reservations[open_rows], POSITION]
        entries = np.stack((lookup.original_keys[open_rows], positions), axis=1)
        return IndexMatches(
            np.concatenate((open_rows, matches.key_indexes)), np.concatenate((entries, matches.entries))
        )

    def load_steps(self, steps: StepRecord, kinds: frozenset[int]) -> tuple[PreloadedRows, BatchLookup | None]:
        """Return the journal rows that a log record's two-phase commit steps refer to, and the id index lookup or None.

        COMMIT, HOLD and RELEASE steps are also looked up, because they are applied only if their legs equal the stored
        legs. A single-leg transaction is skipped if the table of open transactions can confirm its leg. `kinds` is the
        set of step kinds in the record.

        The lookup is returned only if it also registered the ids (`IdempotencyIndex.find_and_register`), which happens
        only for batched steps.
        """
        skipped_rows = None
        if not kinds.isdisjoint(LATER_STEPS):
            skipped_rows = np.zeros(len(steps.rows), np.bool_)
            mark_verifiable_rows(
                self._book.tables, as_kernel_array(step_words(steps.steps), np.uint64), steps.rows, skipped_rows
            )
        if not steps.compact or not kinds <= _REGISTERED_STEPS:
            return self.load_from_lookup(steps.rows, self.ids.find(steps.rows, skipped_rows), steps), None
        lookup = self.ids.find_and_register(steps.rows, skipped_rows)
        return self.load_from_lookup(steps.rows, lookup), lookup

    def _read_cross_group_fields(
        self,
        rows: Words,
        positions: npt.NDArray[np.uint64],
        id_row: npt.NDArray[np.int64],
        original_row: npt.NDArray[np.int64],
    ) -> CrossGroupFields:
        """Return the cross-group transaction details of stored transfers, as the posting kernel needs them.

        They are the transaction's state, the hash of its plan, the groups of both accounts, the coordinator and the
        released amount. States are read only for transfers that the batch refers to.
        """
        if not (rows[:, LAST_WORD] >> STEP_SHIFT).any() and self._book.reshard_view is None:
            return build_local_fields(len(rows), self._book.group)
        steps = self.transaction_states.read_step_details(rows, positions)
        # The extra last element absorbs the index -1, which means no row.
        is_referenced = np.zeros(len(rows) + 1, np.bool_)
        is_referenced[id_row], is_referenced[original_row] = True, True
        referenced_indexes = np.flatnonzero(is_referenced[:-1])
        if len(referenced_indexes) == len(rows) and self._book.reshard_view is None:
            return (
                self.transaction_states.read_states(rows, steps),
                steps.digest,
                steps.sides,
                steps.coordinator,
                steps.released_amount,
            )
        states = np.zeros(len(rows), np.uint8)
        states[referenced_indexes] = self.transaction_states.read_states(
            rows[referenced_indexes], StepRows._make(field[referenced_indexes] for field in steps)
        )
        if self._book.reshard_view is not None:
            self._update_reservation_digests(rows, positions, states, steps)
        return states, steps.digest, steps.sides, steps.coordinator, steps.released_amount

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
        """Return the journal rows at the ascending `positions`, shape (m,), whether saved or not."""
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
        return self._read_selected_totals(rows, np.arange(len(rows)))

    def _find_existing_accounts(self, batch: Words) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.uint64]]:
        """Find the requests in a batch that create an account that already exists.

        Return their indexes in the batch, and the journal positions at which those accounts were created.
        """
        creates = np.flatnonzero(extract_kinds(batch[:, LAST_WORD]) == Kind.CREATE_ACCOUNT)
        accounts = self._book.find_accounts(batch[creates, ID : ID + 2])
        exists = accounts >= 0
        return creates[exists], self._book.tables.accounts[accounts[exists], CREATION_POSITION]

    def _read_selected_totals(self, rows: Words, indexes: npt.NDArray[np.int64]) -> DependentTotals:
        """Return the reversed amount, expired amount and end state of the transfers at `indexes`, and zeros for the
        rest.
        """
        zeros = np.zeros((len(rows), 2), np.uint64)
        totals = DependentTotals(zeros, zeros.copy(), np.zeros(len(rows), np.uint8))
        candidates = indexes[self._needs_dependent_totals(rows[indexes])]
        if len(candidates):
            indexed_totals = self.ids.read_dependent_totals(np.ascontiguousarray(rows[candidates, ID : ID + 2]))
            totals.reversed[candidates] = indexed_totals.reversed
            totals.expired[candidates] = indexed_totals.expired
            totals.ended[candidates] = indexed_totals.ended
        return totals

    def _needs_dependent_totals(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Return which stored transfers need their reversed amount, expired amount and end state read from the id
        index.

        These are the transfers that took effect, except open reservations. An open reservation may have partial
        COMMITs, whose index entries would wrongly mark it as ended.
        """
        kinds, outcomes = extract_kinds(rows[:, LAST_WORD]), extract_outcomes(rows[:, LAST_WORD])
        needs_totals = (outcomes >= 1) & (outcomes <= EFFECTIVE_OUTCOME_MAX) & is_one_of(kinds, _ORIGINAL_KINDS)
        reserves = np.flatnonzero(needs_totals & (kinds == Kind.RESERVE))
        if len(reserves):
            needs_totals[reserves] = self._book.find_reservations(rows[reserves, ID : ID + 2]) < 0
        return needs_totals


_NO_INDEXES: Final = np.empty(0, np.int64)
_NO_POSITIONS: Final = np.empty(0, np.uint64)
_ORIGINAL_KINDS: Final = (Kind.POST, Kind.RESERVE, Kind.COMMIT)


def build_reservation_preload() -> PreloadedRows:
    """Build preloaded rows for a batch of one new transfer whose original is an open reservation, still to be set."""
    fields = _reservations_as_stored_rows(np.zeros((1, RECORD_WORDS), np.uint64), np.zeros(1, np.uint64), 0)
    return PreloadedRows(np.full(1, -1, np.int64), np.zeros(1, np.int64), *fields)


def _convert_reservations(reservations: Words) -> Words:
    """Turn rows of the reservation table, shape (m, 16), into journal rows in place, and return their amounts."""
    reserved_amounts = reservations[:, RESERVED : RESERVED + 2].copy()
    reservations[:, AMOUNT : AMOUNT + 2], reservations[:, LAST_WORD] = reserved_amounts, _RESERVE_META
    return reserved_amounts


def _reservations_as_stored_rows(
    reservations: Words, positions: npt.NDArray[np.uint64], group: int
) -> "tuple[npt.NDArray[Any], ...]":
    """Convert open reservations from the ledger state, shape (m, 16), into journal rows as the kernel expects them.

    The array is modified in place. Only the fields that a commit or release reads are meaningful. The result holds the
    fields of `PreloadedRows` that follow `id_row` and `original_row`.
    """
    count, reserved_amounts = len(reservations), _convert_reservations(reservations)
    end_states, reversed_sums = np.zeros(count, np.uint8), np.zeros((count, 2), np.uint64)
    return (
        reservations,
        positions,
        reserved_amounts,
        np.ones(count, np.bool_),
        end_states,
        reversed_sums,
        *build_local_fields(count, group),
    )


def _unique_with_indexes(
    positions: npt.NDArray[np.uint64],
) -> tuple[npt.NDArray[np.uint64], npt.NDArray[np.int64] | None, npt.NDArray[np.int64]]:
    """Return the sorted distinct positions, the index of each one's first occurrence, and each input's index among
    them.

    The second result is None if the input is already strictly ascending. That is the usual case, because transfers that
    were reserved together are committed together.
    """
    if (positions[1:] > positions[:-1]).all():
        return positions, None, np.arange(len(positions))
    sorted_positions, first_indexes, index = np.unique(positions, return_index=True, return_inverse=True)
    return sorted_positions, first_indexes.astype(np.int64, copy=False), index.astype(np.int64, copy=False)


def _is_fenceable(step: np.void) -> bool:
    """Return whether a step, of dtype `STEP`, is a chain's DECIDE or fence, which an earlier fence can cover."""
    return bool(step["legs"] > 1 and (step["step"] == Step.DECIDE or (step["step"] == Step.ABORT and step["attempt"])))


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


def _unique_positions(positions: npt.NDArray[np.uint64]) -> tuple[npt.NDArray[np.uint64], npt.NDArray[np.int64]]:
    """Return the sorted distinct positions, and the index of each input position among them."""
    sorted_positions, _, index = _unique_with_indexes(positions)
    return sorted_positions, index
