"""Stages a log record for the kernel in reused arrays, together with the stored rows that the record refers to.

**The problem.** The kernel needs about 40 arrays, and the stored rows of all known ids and originals. For a few
transfers, allocating those arrays and reading the journal would take many times as long as the kernel.

**The steps.**

1. `stage` copies the record into `ReusedArrays`, and one compiled pass resets them.
2. For a small record, `stage` also tries to supply the stored rows from memory. The id index must not know any new id.
   Final steps and settlements take their RESERVE rows from a ring of recent rows. Commits and releases take their
   originals from the table of open reservations.
3. For any other record, `load` has `BatchLoader` read the stored rows.

**The invariant.** Staging changes no ledger state, so a leader may stage a record before it is committed. Steps 2 and 3
give the kernel the same facts, because replicas choose between them independently.

**After a crash.** The ring is empty, so the transactions that were open need step 3.

**Example.** A participant prepares a sale and its fee at positions 70 and 71. The COMMIT step finds position 70 in the
table of open transactions, and both rows in the ring.
"""

from typing import Final

import msgspec
import numpy as np

from engine import short_path
from engine.core.apply.array_loops import measure_steps, spread_amounts
from engine.core.apply.batch import StagedBatch, allocate_wait_table, replace_preloaded_rows
from engine.core.apply.batch_io import PreloadedRows
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.apply_steps import StagedSteps, stage_amounts
from engine.core.cross_group.kernel.step_payload import decode_step_runs
from engine.core.cross_group.runs.apply import StagedRuns, list_settled_ranges
from engine.core.cross_group.runs.request import SETTLED_ROWS_MAX, RunRequest, decode_runs, require_valid_runs
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    StepsDecodeError,
    are_ascending_rows,
    decode_steps,
    is_canonical,
    is_run_payload,
    read_runs,
)
from engine.core.formats.combined_record import count_local_rows
from engine.core.formats.log_record import (
    CALL_ORDER_RULES,
    MARK_RULES,
    RUN_RULES,
    UNCLAIMED,
    LogRecord,
    RecordKind,
    decode_log_record,
    list_flagged_ranges,
    list_ordered_ranges,
    read_encoded_marks,
    read_parts,
)
from engine.core.formats.records import ID, Kind, Words, copy_word_pairs
from engine.core.kernel.apply import scan_batch
from engine.core.kernel.arrays import DEADLINE_COUNT, GROUP, LAST_TIMESTAMP, WorkArrays
from engine.core.kernel.preventions import mark_prevented_rows
from engine.core.split.apply_marks import attach_marks
from engine.core.split.marks import MARK_BYTES
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.claimed_ids import NO_INDEXES, find_claimed_rows, mark_claimed_rows
from engine.storage.apply.journal_writer import HashedIds
from engine.storage.apply.open_originals import preload_local_originals, preload_step_originals
from engine.storage.apply.reused_arrays import SMALL_ROWS_MAX, ReusedArrays, StepViews
from engine.storage.apply.staging_loops import (
    PREPARED_ROWS_MAX,
    PREPARED_WORDS,
    RecordIds,
    copy_prepared_rows,
    preload_steps,
    remember_prepared_rows,
    reset_steps,
    reset_transfers,
)
from engine.storage.apply.stored_state import StoredState
from engine.storage.cross_group.settled_rows import copy_cached_ranges, copy_ranges
from engine.storage.ids.index import BatchLookup
from engine.storage.journal.block import BlockBuffer, allocate_block_buffer
from engine.storage.journal.compact_block import Indexes

_EVENTS, _STEPS = RecordKind.EVENTS, RecordKind.STEPS
_INDEPENDENT_KINDS: Final = 1 << Kind.POST.value | 1 << Kind.RESERVE.value
_LOCAL_KINDS: Final = _INDEPENDENT_KINDS | 1 << Kind.COMMIT.value | 1 << Kind.RELEASE.value
_STEP_KINDS: Final = _LOCAL_KINDS | 1 << Kind.REVERSE.value
"""Each of these sets has one bit per kind of row for which step 2 can succeed."""

_copy_prepared_rows: Final = skip_type_checks(copy_prepared_rows)
_decode_step_runs: Final = skip_type_checks(decode_step_runs)
_measure_steps: Final = skip_type_checks(measure_steps)
_preload_local_originals: Final = skip_type_checks(preload_local_originals)
_preload_step_originals: Final = skip_type_checks(preload_step_originals)
_preload_steps: Final = skip_type_checks(preload_steps)
_remember_prepared_rows: Final = skip_type_checks(remember_prepared_rows)
_reset_steps: Final = skip_type_checks(reset_steps)
_reset_transfers: Final = skip_type_checks(reset_transfers)
_scan_batch: Final = skip_type_checks(scan_batch)
_spread_amounts: Final = skip_type_checks(spread_amounts)


class StagedRecord(msgspec.Struct, gc=False):
    """A log record with the kernel's input for each of its parts. Staging another record overwrites the arrays."""

    record: LogRecord
    claimed_rows: Indexes
    """The indexes of the record's unclaimed rows whose ids have claims. Such a record needs step 3."""
    prevented_rows: Indexes
    """The indexes of the record's reservations that an earlier record has prevented. Such a record needs step 3."""
    row_count: int = 0
    """The number of journal rows that the record produces if every transfer is stored and no reservation expires."""
    transfers: StagedBatch | None = None
    steps: StagedSteps | None = None
    runs: StagedRuns | None = None
    buffer: BlockBuffer | None = None
    """The future journal block of a large record, whose rows are applied in place."""
    hashed_ids: HashedIds | None = None
    """The ids of all rows, if the stored rows came from memory."""
    lookup: BatchLookup | None = None
    """The lookup of all rows, if it has added their ids to the Bloom filter."""
    is_loaded: bool = False
    """Whether the kernel has the stored rows."""
    is_quick: bool = False
    """Whether the record holds only texts, or has its stored rows from memory."""


class RecordStager:
    """Stages one log record at a time. Use it only on the state machine's thread."""

    def __init__(self, state: StoredState, loader: BatchLoader) -> None:
        self._ledger_state, self._index, self._journal = state.ledger_state, state.ids, state.store.journal
        self._loader, self._reshard_view = loader, state.ledger_state.reshard_view
        # A combined record needs both, because the kernel finds each part at the start of its arrays.
        self._transfer_arrays, self._step_arrays = (ReusedArrays(state.ids.stored_runs.seed) for _ in range(2))
        self._prepared = np.zeros((PREPARED_ROWS_MAX, PREPARED_WORDS), np.uint64)
        """The ring of the RESERVE rows that small records have stored recently."""

    def stage(self, data: bytes | memoryview) -> StagedRecord:
        """Do steps 1 and 2 for the next record. Raises `LogRecordDamaged` or `StepsDecodeError`."""
        record = decode_log_record(data)
        unclaimed_ranges = self._index.has_claims and list_flagged_ranges(record.preamble, UNCLAIMED)
        claimed_rows = find_claimed_rows(self._index, record, unclaimed_ranges) if unclaimed_ranges else NO_INDEXES
        prevented_rows = self._index.find_prevented(record.rows) if self._index.has_preventions else NO_INDEXES
        staged = StagedRecord(record, claimed_rows, prevented_rows, len(record.rows))
        if record.kind is _EVENTS:
            self._allocate_buffer(staged)
            staged.hashed_ids = self._stage_transfers(staged, record.rows, self._is_small(staged) and not record.extra)
        elif record.kind is not _STEPS:
            staged.is_loaded, staged.is_quick = True, record.kind is RecordKind.TEXTS
            return staged
        elif is_run_payload(record.extra):
            staged.hashed_ids = self._stage_runs(staged)
        else:
            staged.hashed_ids = self._stage_steps(staged)
        staged.is_loaded = staged.is_quick = staged.hashed_ids is not None
        return staged

    def load(self, staged: StagedRecord, *, is_committed: bool) -> None:
        """Do step 3. The ids of a record that may never be applied are kept out of the Bloom filter."""
        loader, record, lookup = self._loader, staged.record, None
        find = self._index.find_and_register if is_committed else self._index.find
        marks = read_encoded_marks(record.preamble) if record.version >= MARK_RULES else b""
        claimed_rows = staged.claimed_rows
        if (transfers := staged.transfers) is not None:
            lookup = find(batch := transfers.work.batch)
            stored_rows = mark_claimed_rows(loader.load_for_events(batch, lookup), claimed_rows)
            work = replace_preloaded_rows(transfers.work, mark_prevented_rows(stored_rows, staged.prevented_rows))
            staged.transfers = attach_marks(self._ledger_state, StagedBatch(work, *transfers[1:]), marks)
        if (steps := staged.steps) is not None:
            stored_rows, lookup = loader.load_steps(steps.steps, may_register=is_committed)
            stored_rows = mark_prevented_rows(stored_rows, staged.prevented_rows)
            work = replace_preloaded_rows(steps.work, mark_claimed_rows(stored_rows, claimed_rows))
            steps = StagedSteps(steps.steps, work, stage_amounts(steps.steps, work, steps.arrays), steps.payload)
            staged.steps = attach_marks(self._ledger_state, steps, marks)
        if (runs := staged.runs) is not None:
            batch, request, is_settled = runs.work.batch, runs.request, None
            if len(request.settlements):
                copy_ranges(self._journal, list_settled_ranges(request.settlements), batch[len(request.rows) :])
                is_settled = np.arange(len(batch)) >= len(request.rows)
            local_lookup, lookup = lookup, find(batch, is_settled)
            first_row = len(record.rows) - len(request.rows)
            stored_rows = mark_claimed_rows(loader.load_from_lookup(batch, lookup, request), claimed_rows, first_row)
            if transfers is not None and local_lookup is not None:
                keys = np.concatenate((local_lookup.keys, lookup.keys))
                lookup = lookup._replace(
                    keys=keys, dependent_count=local_lookup.dependent_count + lookup.dependent_count
                )
                stored_rows = _skip_local_ids(stored_rows, batch, transfers.work.batch, lookup)
            staged.runs = runs._replace(work=replace_preloaded_rows(runs.work, stored_rows))
        staged.lookup, staged.is_loaded = lookup if is_committed else None, True

    def remember_prepared_rows(self, work: WorkArrays, stored_count: int) -> None:
        """Copy the RESERVE rows that the kernel has stored to the ring, for a record that was loaded from memory."""
        _remember_prepared_rows(work, stored_count, self._step_arrays.returned, self._prepared)

    def _is_small(self, staged: StagedRecord) -> bool:
        """Return whether step 2 may be tried. It knows no marks, claims, preventions or effects of an expiry."""
        record, counters = staged.record, self._ledger_state.counter_words
        may_have_marks = len(record.preamble) > MARK_BYTES
        if not 0 < staged.row_count <= SMALL_ROWS_MAX or (may_have_marks and read_encoded_marks(record.preamble)):
            return False
        time_ns = max(record.timestamp_ns, counters[LAST_TIMESTAMP] + 1)
        is_due = counters[DEADLINE_COUNT] and self._ledger_state.tables.deadlines.item(0) <= time_ns
        return not (is_due or len(staged.claimed_rows) or len(staged.prevented_rows)) and short_path.is_taken()

    def _allocate_buffer(self, staged: StagedRecord) -> None:
        if staged.row_count > SMALL_ROWS_MAX:
            record = staged.record
            staged.buffer = allocate_block_buffer(len(record.preamble), staged.row_count, len(record.extra))

    def _are_new(self, ids: RecordIds) -> bool:
        return self._index.are_all_new(ids.ids, ids.new_keys, ids.scopes)

    def _stage_transfers(self, staged: StagedRecord, rows: Words, is_small: bool) -> HashedIds | None:
        """Stage the local transfers or account commands that start a record. Return their ids if step 2 succeeds."""
        record = staged.record
        ranges = list_ordered_ranges(record.preamble) if record.version >= CALL_ORDER_RULES else []
        work, ids = self._transfer_arrays.view_transfers(len(rows), len(ranges))
        if ranges:
            work.ordered_ranges[:] = ranges
        if staged.buffer is not None:
            wait_table = allocate_wait_table(work.ordered_ranges)
            work = work._replace(batch=staged.buffer.rows[: len(rows)], wait_table=wait_table)
        work.batch[...] = rows
        unknown_count, accounts_max, reservations_max, velocity_rows_max, _ = _scan_batch(work.batch)
        staged.transfers = StagedBatch(work, unknown_count, accounts_max, reservations_max, velocity_rows_max)
        kinds = _reset_transfers(work, ids, len(rows))
        if not is_small or kinds & ~_LOCAL_KINDS:
            return None
        has_dependents = bool(kinds & ~_INDEPENDENT_KINDS)
        if has_dependents and not _preload_local_originals(self._ledger_state.tables, work):
            return None
        return (ids.ids, ids.keys, has_dependents) if self._are_new(ids) else None

    def _stage_runs(self, staged: StagedRecord) -> HashedIds | None:
        """Stage runs, settlements and any local transfers before them. Return all ids if step 2 succeeds."""
        record = staged.record
        transfer_rules, step_rules, _ = read_parts(record.preamble)
        if step_rules != RUN_RULES:
            raise StepsDecodeError(
                f"a log record of version {record.version} cannot hold batched cross-group transfers, so the record is "
                "damaged"
            )
        local_count = count_local_rows(record) if transfer_rules else 0
        rows, runs, settlements = request = decode_runs(record.rows[local_count:], record.extra)
        if len(settlements):
            staged.row_count += min(request.settled_count, SETTLED_ROWS_MAX)
        self._allocate_buffer(staged)
        work, ids = self._step_arrays.view_transfers(staged.row_count - local_count, 0)
        if staged.buffer is not None:
            work = work._replace(batch=staged.buffer.rows[local_count:])
        request, is_small = RunRequest(work.batch[: len(rows)], runs, settlements), self._is_small(staged)
        request.rows[...] = rows
        if require_valid_runs(request, self._ledger_state.counter_words[GROUP]) and is_small:
            ranges, target = list_settled_ranges(settlements), work.batch[len(rows) :]
            is_small = _copy_prepared_rows(self._prepared, ranges, target) or copy_cached_ranges(
                self._journal, ranges, target
            )
        staged.runs = StagedRuns(request, work, self._step_arrays.run_arrays)
        _reset_transfers(work, ids, len(rows))
        is_small = is_small and self._are_new(ids)
        if not local_count:
            return (ids.ids, ids.keys, False) if is_small else None
        if (local := self._stage_transfers(staged, record.rows[:local_count], is_small)) is None:
            return None
        local_ids, local_keys, has_dependents = local
        if not set(local_keys.data).isdisjoint(ids.new_keys.data):
            return None
        return np.concatenate((local_ids, ids.ids)), np.concatenate((local_keys, ids.keys)), has_dependents

    def _stage_steps(self, staged: StagedRecord) -> HashedIds | None:
        """Stage ordinary steps. Return their ids if step 2 succeeds."""
        record, ledger_state = staged.record, self._ledger_state
        self._allocate_buffer(staged)
        (steps, work, arrays, ids, _, amounts), payload, kinds = self._decode_steps(record, staged.buffer)
        if ranges := list_ordered_ranges(record.preamble):
            work = work._replace(ordered_ranges=np.array(ranges, np.uint64))
        staged.steps = StagedSteps(steps, work, arrays, payload)
        if kinds & ~_STEP_KINDS or not self._is_small(staged):
            return None
        if ledger_state.reshard_view is not self._reshard_view:  # A cutover changes the groups of earlier rows.
            self._reshard_view = ledger_state.reshard_view
            self._prepared.fill(0)
        has_dependents = bool(kinds & ~_INDEPENDENT_KINDS)
        if has_dependents or len(amounts):
            _, _, has_resolved_leg, may_spend_return = _measure_steps(arrays.steps, work.batch, amounts)
            if has_resolved_leg or may_spend_return:
                return None
        if not (_preload_steps(ledger_state.tables, work, arrays, ids, self._prepared) and self._are_new(ids)):
            return None
        if len(amounts):
            _spread_amounts(amounts, work.batch, work.requested, arrays.returned, arrays.original_coordinators)
        if has_dependents and (
            self._reshard_view is not None or not _preload_step_originals(ledger_state.tables, work, arrays.steps)
        ):
            staged.steps = staged.steps._replace(work=replace_preloaded_rows(work, self._loader.load(work.batch)))
        return ids.ids, ids.keys, has_dependents

    def _decode_steps(self, record: LogRecord, buffer: BlockBuffer | None) -> tuple[StepViews, bytes, int]:
        """Decode steps into reset arrays. Also return `StagedSteps.payload`, and the kinds of the rows."""
        payload, row_count = record.extra, len(record.rows)
        if (views := self._step_arrays.view_steps(payload[: PAYLOAD_HEADER.size], row_count, len(payload))) is not None:
            if buffer is not None:
                steps, work = views.record._replace(rows=buffer.rows), views.work._replace(batch=buffer.rows)
                views = views._replace(record=steps, work=work)
            steps, work, arrays, ids, compact, amounts = views
            work.batch[...], self._step_arrays.payload[: len(payload)] = record.rows, payload
            reusable_payload, is_valid = payload if is_canonical(payload) else b"", True
            if compact is not None:
                runs, digests = compact
                if not reusable_payload:
                    runs[:] = read_runs(payload, len(runs))
                is_valid = _decode_step_runs(runs, work.batch, digests, arrays.steps, work.sides)
            is_valid = is_valid and (not len(amounts) or are_ascending_rows(steps.amounts["row"], row_count))
            if is_valid and (kinds := _reset_steps(work, arrays, ids)) >= 0:
                return views, reusable_payload, kinds
        decode_steps(record.rows, payload)  # This raises an error that names the fault.
        raise StepsDecodeError(f"a cross-group record of {row_count} rows has a malformed payload")


def _skip_local_ids(stored_rows: PreloadedRows, batch: Words, local_rows: Words, lookup: BatchLookup) -> PreloadedRows:
    """Make the runs in `batch` skip the ids of a record's local transfers. `lookup` has the keys of both."""
    sorted_keys = np.sort(lookup.keys)
    if not np.count_nonzero(sorted_keys[1:] == sorted_keys[:-1]):
        return stored_rows
    run_ids, local_ids = (np.frombuffer(copy_word_pairs(part, ID), "S16") for part in (batch, local_rows))
    # A run skips every transfer that has an `id_row`, and never reads that row.
    return stored_rows._replace(id_row=np.where(np.isin(run_ids, local_ids), 0, stored_rows.id_row))
