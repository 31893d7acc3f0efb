"""Checks that the id index agrees with the journal."""

import sqlite3
from collections.abc import Iterable, Sequence
from itertools import accumulate, groupby, islice
from operator import itemgetter
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import ReservationEnd
from engine.core.code_sets import is_one_of
from engine.core.cross_group.id_claims import decode_claims
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import RESOLVED_PLAN_RULES, RecordKind
from engine.core.formats.records import (
    AMOUNT,
    COUNTER_MODULUS,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    Kind,
    Words,
    as_records,
)
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX
from engine.core.scheme_options import OR_PREVENT, PREVENTING_OUTCOMES
from engine.storage.cold.id_checks import compute_end_checks, compute_id_checks
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.index import IdempotencyIndex, LaterSteps, select_later_steps
from engine.storage.ids.later_legs import find_non_first_legs
from engine.storage.ids.settlements import count_settled_rows
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Journal
from engine.storage.journal.span_sections import decode_span_steps, find_payloads
from engine.storage.journal.step_rows import LATER_STEPS, read_row_steps
from engine.storage.verify.report import build_mismatch_error, expect
from engine.storage.verify.scratch import list_amounts, list_word_pairs

_KINDS_WITH_ID: Final = (*range(Kind.POST, Kind.ADJUST + 1), Kind.UPDATE_ACCOUNT)
_ENDED_BY_KIND: Final[dict[int, int]] = {
    Kind.COMMIT: ReservationEnd.COMMITTED,
    Kind.RELEASE: ReservationEnd.RELEASED,
    Kind.EXPIRE: ReservationEnd.EXPIRED,
    Kind.REVERSE: ReservationEnd.OPEN,
    Kind.ADJUST: ReservationEnd.OPEN,
}
_IDS_PER_LOOKUP: Final = 1 << 12
_NON_FIRST_STEPS: Final = (*LATER_STEPS, Step.EXPIRE)


class _DependentTotals(NamedTuple):
    """The totals of one original transfer's dependent transfers, according to the journal."""

    original_id: bytes
    end_state: int
    reversed_or_expired: int
    optional_reversals: list[int]
    """The amounts of the reversals that the index may omit, in journal order."""
    commits: list[int]
    adjustments: tuple[int, int]
    """The summed changes, and the position of the latest adjustment with a timeout."""


class IdIndexChecker:
    """Checks that the id index maps every stored id to its journal row.

    It also checks the amounts committed, reversed and expired that the index keeps per transfer.
    """

    def __init__(self, ids: IdempotencyIndex, journal: Journal, scratch: sqlite3.Connection) -> None:
        """Start checking the id index `ids`, which must hold only the data saved on disk.

        The rest of the journal is added to the index here.
        """
        self._ids, self._journal, self._scratch = ids, journal, scratch
        self.covered_position = ids.covered_position
        """The journal position up to which the id index is saved on disk."""
        self._expected_run_entries = 0
        ids.add_spans(journal.spans_from(self.covered_position))
        scratch.execute("CREATE TABLE dependents (original, kind, amount, timeout_position, is_optional)")

    def check(self, span: BlockSpan) -> None:
        """Look up every id of a span. Raises `EngineStopped(CHECK_FAILED)` with the position of a mismatch."""
        if payloads := span.extras(find_payloads(span, RecordKind.CLAIMS)):
            is_first, conflicts = self._ids.add_claims(decode_claims(b"".join(payloads)))
            subject = f"the id claims of log records {span.log_indexes[0]} to {span.log_indexes[-1]}"
            expect(not is_first.any() and not conflicts.any(), f"the id index does not hold {subject}")
        rows, record = span.rows, decode_span_steps(span)
        later_steps = None if record is None else select_later_steps(record.steps, span.end_position)
        if span.first_position < self._journal.hot_start.position:
            self._check_cold_ids(span, later_steps)
        is_first_step = ~is_one_of(read_row_steps(rows), _NON_FIRST_STEPS)
        indexed_rows = np.flatnonzero(is_one_of(as_records(rows)["kind"], _KINDS_WITH_ID) & is_first_step)
        may_repeat = np.isin(indexed_rows, find_non_first_legs(rows))
        self._check_lookups(rows[indexed_rows, ID : ID + 2], indexed_rows + span.first_position, may_repeat)
        if later_steps is not None:
            positions = later_steps.positions.astype(np.int64)
            self._check_lookups(later_steps.transaction_ids, positions, np.zeros(len(positions), np.bool_))
        self._add_dependents(span, is_first_step)
        self._check_preventions(span)

    def _check_preventions(self, span: BlockSpan) -> None:
        records = as_records(span.rows)
        may_prevent = (records["kind"] == Kind.RELEASE) & (records["flags"] & OR_PREVENT != 0)
        reservations = span.rows[may_prevent & np.isin(records["outcome"], PREVENTING_OUTCOMES)]
        if len(reservations):
            reservations[:, ID : ID + 2] = reservations[:, FOLLOWED : FOLLOWED + 2]
            reservations[:, LAST_WORD] = np.uint64(Kind.RESERVE) << KIND_SHIFT
            expect(
                len(np.unique(self._ids.find_prevented(reservations))) == len(reservations),
                f"the id index is missing a prevented reservation of the journal from position {span.first_position}",
            )

    def finish(self) -> None:
        """Check the id index's committed, reversed and expired amounts per transfer against the journal.

        Also check that the saved index has no entries beyond those that the journal explains.
        """
        stored_count = sum(map(len, self._ids.stored_runs.read_saved_entries(EntryFamily.IDS)))
        stored_count += sum(map(count_settled_rows, self._ids.stored_runs.read_saved_entries(EntryFamily.SETTLED)))
        expect(
            stored_count == self._expected_run_entries,
            f"the segments of the id index hold {stored_count} ids, but the journal has {self._expected_run_entries} "
            "in that range",
        )
        for entries in self._ids.stored_runs.read_saved_entries(EntryFamily.FOLLOWED):
            self._scratch.executemany("INSERT INTO dependents (original) VALUES (?)", zip(list_word_pairs(entries, 1)))
        dependents = self._scratch.execute("SELECT * FROM dependents ORDER BY original, rowid")
        totals = (_sum_dependents(original_id, rows) for original_id, rows in groupby(dependents, itemgetter(0)))
        while batch := list(islice(totals, _IDS_PER_LOOKUP)):
            self._check_totals(batch)

    def _check_cold_ids(self, span: BlockSpan, later_steps: LaterSteps | None) -> None:
        checks = compute_id_checks(span.rows[:, ID : ID + 2])
        if later_steps is not None:
            indexes = later_steps.positions - np.uint64(span.first_position)
            checks[indexes] = compute_end_checks(later_steps.transaction_ids)
        end = min(span.end_position, self._journal.hot_start.position)
        positions = np.arange(span.first_position, end, dtype=np.uint64)
        if len(wrong := positions[~self._journal.cold_catalog.may_have_checks(positions, checks[: len(positions)])]):
            raise build_mismatch_error(f"the stored id checks do not match the cold journal at position {wrong[0]}")

    def _check_lookups(self, ids: Words, positions: npt.NDArray[np.int64], may_repeat: npt.NDArray[np.bool_]) -> None:
        """Check that the index finds each id at its position exactly once, and count the matching saved entries.

        `may_repeat` marks rows whose id may belong to an earlier row, which then has the only entry.
        """
        key_indexes, entries = self._ids.find_ids(np.ascontiguousarray(ids))
        indexed_positions = entries[:, 1].astype(np.int64)
        hits = key_indexes[indexed_positions == positions[key_indexes]]
        hit_counts = np.bincount(hits, minlength=len(ids))
        if (may_repeat & (hit_counts == 0)).any():
            is_earlier = (may_repeat & (hit_counts == 0))[key_indexes] & (indexed_positions < positions[key_indexes])
            earlier_positions, index = np.unique(entries[is_earlier, 1], return_inverse=True)
            is_same_id = (
                self._journal.rows_at(earlier_positions)[index.reshape(-1), ID : ID + 2] == ids[key_indexes[is_earlier]]
            ).all(axis=1)
            hit_counts[key_indexes[is_earlier][is_same_id]] = 1
        if (hit_counts != 1).any():
            position = int(positions[np.flatnonzero(hit_counts != 1)[0]])
            raise build_mismatch_error(f"the id index does not lead to the journal row at position {position}")
        self._expected_run_entries += int((positions[hits] < self.covered_position).sum())

    def _add_dependents(self, span: BlockSpan, is_first_step: npt.NDArray[np.bool_]) -> None:
        records = as_records(span.rows)
        is_dependent = is_one_of(records["kind"], tuple(_ENDED_BY_KIND)) & (read_row_steps(span.rows) != Step.RESERVE)
        indexes = np.flatnonzero(
            is_dependent & (records["outcome"] > 0) & (records["outcome"] <= EFFECTIVE_OUTCOME_MAX)
        )
        rows, kinds = span.rows[indexes], records["kind"][indexes]
        originals = np.where((kinds == Kind.EXPIRE)[:, None], rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2])
        # Under the later rules, a participant may coordinate the originals.
        is_optional = ~is_first_step & (span.versions < RESOLVED_PLAN_RULES).repeat(span.row_counts)
        columns = (
            list_word_pairs(originals, 0),
            kinds.tolist(),
            list_word_pairs(rows, AMOUNT),
            np.where(records["timeout_s"][indexes], indexes + span.first_position, 0).tolist(),
            (is_optional[indexes] & (kinds == Kind.REVERSE)).tolist(),
        )
        self._scratch.executemany("INSERT INTO dependents VALUES (?, ?, ?, ?, ?)", zip(*columns, strict=True))

    def _check_totals(self, batch: Sequence[_DependentTotals]) -> None:
        ids = np.frombuffer(bytearray().join(totals.original_id for totals in batch), np.uint64).reshape(-1, 2)
        indexed, adjustments = self._ids.read_dependent_totals(ids), self._ids.read_adjustments(ids)
        for totals, end_state, reversed_or_expired, committed, change, timeout_position in zip(
            batch,
            indexed.ended.tolist(),
            list_amounts(indexed.reversed | indexed.expired),
            list_amounts(self._ids.read_committed_amounts(ids)),
            list_amounts(adjustments.changes),
            adjustments.timeout_positions.tolist(),
            strict=True,
        ):
            if not (
                end_state == totals.end_state
                and _is_sum_of_latest(reversed_or_expired - totals.reversed_or_expired, totals.optional_reversals)
                and _is_sum_of_latest(committed, totals.commits)
                and (change, timeout_position) == totals.adjustments
            ):
                raise build_mismatch_error(
                    f"the id index's totals for transfer {totals.original_id.hex()} do not match its dependent "
                    "transfers in the journal"
                )


def _sum_dependents(original_id: bytes, rows: Iterable[tuple[bytes, int | None, bytes, int, int]]) -> _DependentTotals:
    """Add up one transfer's rows of the table `dependents`. A row without a kind stands for an entry of the index."""
    end_state, reversed_or_expired, optional_reversals, commits, adjustments = -1, 0, [], [], (0, 0)
    for _, kind, packed_amount, timeout_position, is_optional in rows:
        if kind is None:
            break
        amount, end_state = int.from_bytes(packed_amount, "little"), max(end_state, _ENDED_BY_KIND[kind])
        if is_optional:
            optional_reversals.append(amount)
        elif kind == Kind.COMMIT:
            commits.append(amount)
        elif kind == Kind.ADJUST:
            adjustments = (adjustments[0] + amount) % COUNTER_MODULUS, timeout_position or adjustments[1]
        elif kind != Kind.RELEASE:
            reversed_or_expired += amount
    expect(end_state >= 0, "the id index has totals for transfers that have no dependent transfer in the journal")
    return _DependentTotals(original_id, end_state, reversed_or_expired, optional_reversals, commits, adjustments)


def _is_sum_of_latest(indexed_total: int, amounts: list[int]) -> bool:
    """Return whether a total in the id index equals the sum of the last few of `amounts`.

    The first amounts may be missing, because a stored index may omit committed amounts and the reversals that
    a participant applied.
    """
    return indexed_total in accumulate(reversed(amounts), initial=0)
