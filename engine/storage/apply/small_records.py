"""Applies a small log record of transfers in reused arrays, usually without reading the journal.

**The problem.** The general path creates about 80 arrays per record, and reads the journal for a final step. For a few
transfers, that takes many times as long as the kernel.

**The steps.** The record may hold local transfers and chains, ordinary steps, runs with settlements, or texts.
Runs may follow local posts and reservations (`small_record_prefix`). Local reversals take the general path.

1. `load` copies the record into the arrays. One compiled pass resets them, hashes the ids, and takes the RESERVE rows
   of final steps and settlements from a ring of recent rows. The id index must not know any other id. Commits and
   releases take their originals from the table of open reservations. `BatchLoader` reads the other originals of steps.
2. `apply` runs the same kernel as the general path, and returns the results.
3. `append_block` indexes the ids and appends the journal block, after the response has left.

**The invariant.** Results and journal blocks equal those of the general path, because replicas choose their paths
independently. Step 1 therefore declines any unusual record, such as a retry, before it changes any state. If the kernel
does not store every row, `RecordApplier` completes the record from a copy of the arrays.

**After a crash.** The ring is empty, so the transactions that were open end on the general path.

**Example.** A participant prepares a sale and its fee at positions 70 and 71. The COMMIT step finds position 70 in the
table of open transactions, and both rows in the ring.
"""

from collections.abc import Callable
from typing import Final

import numpy as np
import numpy.typing as npt
import xxhash

from engine import short_path
from engine.core.apply.array_loops import measure_steps, spread_amounts
from engine.core.apply.batch import (
    MISSING_ROW_MESSAGE,
    NO_RESULTS,
    TIMESTAMP_MAX,
    advance_position,
    advance_time,
    build_batch_result,
    replace_preloaded_rows,
)
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.cross_group.apply_steps import StagedSteps, build_step_result, collect_step_amounts
from engine.core.cross_group.kernel.step_payload import decode_step_runs
from engine.core.cross_group.kernel.steps import scan_steps
from engine.core.cross_group.runs.apply import build_run_result, execute_runs, list_settled_ranges
from engine.core.cross_group.runs.request import (
    NO_ROWS,
    NO_SETTLEMENTS,
    RunRequest,
    are_valid_runs,
    count_settled,
    encode_runs,
)
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.step_layout import are_ascending_rows
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    RUNS_VERSION,
    STEP_AMOUNT,
    TIME_INCREMENT_VERSION,
    decode_steps,
)
from engine.core.cross_group.step_responses import STEP_RESERVATION, STEP_RESPONSE, StepResponses
from engine.core.cross_group.step_summary import are_canonical_runs
from engine.core.cross_group.transition_check import execute_steps
from engine.core.formats.log_record import (
    CALL_ORDER_RULES,
    CALLER,
    COMBINED_VERSION,
    HEADER,
    HEADER_BYTES,
    READABLE_VERSIONS,
    RUN_RULES,
    RecordKind,
    decode_log_record,
    list_ordered_ranges,
    read_parts,
    renumber_caller_rows,
)
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Kind, Words
from engine.core.kernel.apply import apply_batch
from engine.core.kernel.arrays import (
    DEADLINE_COUNT,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    GROUP,
    HAS_AMOUNT_DIFFERENCES,
    HAS_ORIGINS,
    INCONSISTENT,
    LAST_TIMESTAMP,
    NEXT_POSITION,
    RECORD_TIME,
    RULES_VERSION,
    StepArrays,
    WorkArrays,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.journal_writer import JournalWriter
from engine.storage.apply.record_applier import RecordApplier, Results
from engine.storage.apply.record_loader import LoadedSteps
from engine.storage.apply.small_record_arrays import PAYLOAD_BYTES_MAX, ROWS_MAX, SmallRecordArrays
from engine.storage.apply.small_record_loops import RecordIds, finish_rows, stage_steps, stage_transfers
from engine.storage.apply.small_record_originals import preload_local_originals, preload_step_originals
from engine.storage.apply.small_record_prefix import LocalPrefix
from engine.storage.apply.stored_state import StoredState
from engine.storage.cross_group.run_loader import copy_cached_ranges

_EVENTS, _STEPS, _TEXTS = int(RecordKind.EVENTS), int(RecordKind.STEPS), int(RecordKind.TEXTS)
_RESERVE, _REVERSE = int(Kind.RESERVE), int(Kind.REVERSE)
_INDEPENDENT_KINDS: Final = bytes((Kind.POST, Kind.RESERVE))
_DEPENDENT_KINDS: Final = bytes((Kind.COMMIT, Kind.RELEASE, Kind.REVERSE))
_PADDING_BYTES_MAX: Final = 7
"""A longer padding holds the marks of split accounts."""
_NO_AMOUNTS, _NO_RESERVATIONS = np.empty(0, STEP_AMOUNT), np.empty(0, STEP_RESERVATION)

_apply_batch: Final = skip_type_checks(apply_batch)
_are_canonical_runs: Final = skip_type_checks(are_canonical_runs)
_decode_step_runs: Final = skip_type_checks(decode_step_runs)
_finish_rows: Final = skip_type_checks(finish_rows)
_measure_steps: Final = skip_type_checks(measure_steps)
_preload_local_originals: Final = skip_type_checks(preload_local_originals)
_preload_step_originals: Final = skip_type_checks(preload_step_originals)
_scan_steps: Final = skip_type_checks(scan_steps)
_spread_amounts: Final = skip_type_checks(spread_amounts)
_stage_steps: Final = skip_type_checks(stage_steps)
_stage_transfers: Final = skip_type_checks(stage_transfers)


class SmallRecordApplier:
    """Holds the small record that was loaded last. Use it only on the state machine's thread."""

    _execute: Callable[[bool], Results]
    _room_needed: tuple[int, int, int]
    _settled_ranges: Words | None
    _ids: RecordIds
    _work: WorkArrays
    _step_arrays: StepArrays

    def __init__(self, state: StoredState, loader: BatchLoader, writer: JournalWriter, general: RecordApplier) -> None:
        self._ledger_state, self._index, self._store, self._loader = state.ledger_state, state.ids, state.store, loader
        self._writer, self._general, self._arrays = writer, general, SmallRecordArrays(state.ids.stored_runs.seed)
        self._prefix, self._local_count = LocalPrefix(state), 0
        self.record: bytes | memoryview = b""
        """The latest record that `load` has examined."""
        self._head, self._is_loaded, self._reshard_view = writer.head, False, state.ledger_state.reshard_view
        self.has_pending_block = False
        """Whether `append_block` must be called next."""

    def load(self, record: bytes | memoryview) -> bool:
        """Load the next log record unless it is loaded, and return whether `apply` accepts it. No state changes."""
        if record is not self.record or self._head is not self._writer.head:
            if not HEADER_BYTES <= len(record) <= short_path.SMALL_RECORD_BYTES_MAX:
                return False
            self.record, self._head, self._is_loaded = record, self._writer.head, False
            self._is_loaded = short_path.is_taken() and self._stage(bytes(record))
        return self._is_loaded

    def apply(self, log_index: int, term: int, responds: bool) -> Results | None:
        """Do the work of `RecordApplier.apply` for the loaded record, or return None if reservations must expire."""
        counts, self._is_loaded, self._log_entry = self._arrays.counts, False, (log_index, term)
        if not self._row_count:
            return self._store_texts()
        # This does the work of `start_batch` through memory views, which are several times faster than NumPy.
        ledger_state, counters = self._ledger_state, self._ledger_state.counter_words
        time_ns = max(self._timestamp_ns, counters[LAST_TIMESTAMP] + 1)
        if time_ns >= TIMESTAMP_MAX or (counters[DEADLINE_COUNT] and ledger_state.tables.deadlines.item(0) <= time_ns):
            return None
        counts[RECORD_TIME] = counts[FIRST_TIMESTAMP] = time_ns
        counts[FIRST_POSITION] = counters[NEXT_POSITION]
        ledger_state.set_time(time_ns)
        return self._execute(responds)

    def append_block(self) -> None:
        """Index the applied record's ids, and append its journal block."""
        counts, rows, applied, self.has_pending_block = self._arrays.counts, b"", None, False
        if self._local_count:
            prefix, first_position = self._prefix, counts[FIRST_POSITION] - self._local_count
            ids = np.concatenate((prefix.ids.ids, self._ids.ids))
            keys = np.concatenate((prefix.ids.keys, self._ids.keys))
            self._index.add_hashed(ids, first_position, keys, self._settled_ranges)
            rows = prefix.work.batch.tobytes() + self._work.batch.tobytes()
        elif self._row_count:
            self._index.add_hashed(self._ids.ids, counts[FIRST_POSITION], self._ids.keys, self._settled_ranges)
            if self._has_dependents:
                self._index.add_dependent_entries(self._work.batch, counts[FIRST_POSITION])
            if counts[HAS_AMOUNT_DIFFERENCES] or counts[HAS_ORIGINS]:
                applied = build_batch_result(self._work, self._work.batch, self._row_count, counts[RECORD_TIME])
            rows = self._work.batch.tobytes()
        self._writer.append_small(
            *self._log_entry, counts[RECORD_TIME], self._preamble, rows, self._extra, self._settled_ranges, applied
        )

    # ---- Loading ----

    def _stage(self, data: bytes) -> bool:
        checksum, version, kind, row_count, self._timestamp_ns, callers, names_bytes, padding, extra_bytes, _, _ = (
            HEADER.unpack_from(data)
        )
        start = HEADER_BYTES + callers * CALLER.size + names_bytes + padding
        end, arrays = start + row_count * RECORD_BYTES, self._arrays
        transfer_rules = step_rules = self._local_count = 0
        if version == COMBINED_VERSION:
            transfer_rules, step_rules, texts_bytes = read_parts(data)
            version, padding = step_rules or transfer_rules, padding - texts_bytes
        kinds = data[start + KIND_BYTE : end : RECORD_BYTES]
        other_kinds = kinds.translate(None, _INDEPENDENT_KINDS)
        if row_count > ROWS_MAX or padding > _PADDING_BYTES_MAX or other_kinds.strip(_DEPENDENT_KINDS):
            return False
        is_intact = end + extra_bytes == len(data) and xxhash.xxh3_64_intdigest(data[8:]) == checksum
        if not is_intact or version not in READABLE_VERSIONS:
            return False
        self._preamble, self._extra = data[:start], data[end:]
        if transfer_rules and step_rules:
            is_usual = kind == _STEPS and version == RUN_RULES and callers <= ROWS_MAX and not other_kinds
            return is_usual and self._stage_combined(data[start:end], transfer_rules)
        arrays.rows[: end - start] = data[start:end]
        self._row_count, self._settled_ranges, self._has_dependents = row_count, None, bool(other_kinds)
        if kind == _STEPS and PAYLOAD_HEADER.size <= extra_bytes <= PAYLOAD_BYTES_MAX:
            arrays.payload[:extra_bytes] = self._extra
            is_staged = self._stage_runs() if version == RUN_RULES else self._stage_steps(version)
        elif kind == _EVENTS and row_count and callers <= ROWS_MAX and not extra_bytes:
            # A local reversal spends its time on reading the original, and is no faster here.
            is_staged = _REVERSE not in other_kinds and self._stage_local(version, kinds.count(_RESERVE))
        else:
            return bool(kind == _TEXTS and not row_count)
        arrays.counts[RULES_VERSION] = version
        if not (is_staged and self._index.are_all_new(self._ids.ids, self._ids.new_keys, self._ids.scopes)):
            return False
        if other_kinds and kind == _STEPS:
            self._load_step_originals()
        return True

    def _stage_combined(self, rows: bytes, transfer_rules: int) -> bool:
        arrays, payload = self._arrays, self._extra
        if not PAYLOAD_HEADER.size <= len(payload) <= PAYLOAD_BYTES_MAX or transfer_rules not in READABLE_VERSIONS:
            return False
        self._row_count = PAYLOAD_HEADER.unpack_from(payload)[3]
        self._settled_ranges, self._has_dependents = None, False
        if (local_bytes := len(rows) - self._row_count * RECORD_BYTES) <= 0:
            return False
        arrays.rows[: len(rows) - local_bytes], arrays.payload[: len(payload)] = rows[local_bytes:], payload
        if not (self._stage_runs() and self._index.are_all_new(self._ids.ids, self._ids.new_keys, self._ids.scopes)):
            return False
        arrays.counts[RULES_VERSION], self._local_count = RUN_RULES, local_bytes // RECORD_BYTES
        self._execute = self._execute_combined
        return self._prefix.stage(rows[:local_bytes], self._preamble, transfer_rules, self._ids)

    def _load_step_originals(self) -> None:
        tables, work = self._ledger_state.tables, self._work
        if self._reshard_view is not None or not _preload_step_originals(tables, work, self._step_arrays.steps):
            self._work = replace_preloaded_rows(work, self._loader.load(work.batch))

    def _stage_local(self, version: int, reservation_count: int) -> bool:
        ranges = list_ordered_ranges(self._preamble) if version >= CALL_ORDER_RULES else []
        self._work, self._ids = self._arrays.view_transfers(self._row_count, len(ranges), self._has_dependents)
        if ranges:
            self._work.ordered_ranges[:] = ranges
        self._execute, self._room_needed = self._execute_local, (0, reservation_count, 0)
        _stage_transfers(self._work, self._ids, self._row_count, NO_SETTLEMENTS, self._arrays.prepared)
        return not self._has_dependents or _preload_local_originals(self._ledger_state.tables, self._work)

    def _stage_runs(self) -> bool:
        payload_version, _, run_count, row_count, settlement_count = PAYLOAD_HEADER.unpack_from(self._extra)
        views = self._arrays.view_runs(run_count, settlement_count, len(self._extra))
        if views is None or payload_version != RUNS_VERSION or row_count != self._row_count:
            return False
        (runs, settlements), group = views, self._ledger_state.counter_words[GROUP]
        self._row_count += count_settled(settlements, group) if settlement_count else 0
        if not max(row_count, 1) <= self._row_count <= ROWS_MAX:
            return False
        self._work, self._ids = self._arrays.view_transfers(self._row_count, 0, False)
        self._execute, self._request = self._execute_runs, RunRequest(self._work.batch[:row_count], runs, settlements)
        if not are_valid_runs(self._request.rows, runs, group):
            return False
        work, prepared = self._work, self._arrays.prepared
        if _stage_transfers(work, self._ids, row_count, settlements, prepared):
            return True
        # The general path does not fill the ring. Declining would send this record's own settlements there as well.
        is_cached = copy_cached_ranges(self._store.journal, list_settled_ranges(settlements), work.batch[row_count:])
        return is_cached and _stage_transfers(work, self._ids, row_count, NO_SETTLEMENTS, prepared)

    def _stage_steps(self, version: int) -> bool:
        """Stage ordinary steps if their payload is canonical, because the journal block repeats that payload."""
        arrays, payload, ledger_state = self._arrays, self._extra, self._ledger_state
        if (views := arrays.view_steps(payload[: PAYLOAD_HEADER.size], self._row_count, len(payload))) is None:
            return False
        work, step_arrays, self._ids, compact, self._amounts = views
        if compact is None:
            is_canonical = not self._row_count % 2 or payload.endswith(bytes(4), 0, len(payload) - views.amounts.nbytes)
        else:
            is_canonical = _are_canonical_runs(compact[0], payload[0] == TIME_INCREMENT_VERSION)
            is_canonical &= _decode_step_runs(compact[0], work.batch, compact[1], step_arrays.steps, work.sides)
        if ledger_state.reshard_view is not self._reshard_view:  # A cutover changes the groups of earlier rows.
            self._reshard_view = ledger_state.reshard_view
            arrays.prepared.fill(0)
        if not (is_canonical and _stage_steps(ledger_state.tables, work, step_arrays, self._ids, arrays.prepared)):
            return False
        self._execute, self._work, self._step_arrays = self._execute_steps, work, step_arrays
        if (self._has_dependents or len(self._amounts)) and not self._stage_amounts():
            return False
        arrays.counts[RULES_VERSION] = version
        self._room_needed = _scan_steps(ledger_state.tables, work, step_arrays)
        return True

    def _stage_amounts(self) -> bool:
        """Stage the amount entries of steps, unless they are invalid or the steps need optional `StepArrays`."""
        work, arrays, amounts = self._work, self._step_arrays, self._amounts
        _, _, has_resolved_leg, may_spend_return = _measure_steps(arrays.steps, work.batch, amounts)
        if has_resolved_leg or may_spend_return:
            return False
        if len(amounts):
            if not are_ascending_rows(np.frombuffer(amounts, STEP_AMOUNT)["row"], self._row_count):
                return False
            _spread_amounts(amounts, work.batch, work.requested, arrays.returned, arrays.original_coordinators)
        return True

    # ---- Applying ----

    def _store_texts(self) -> Results:
        self._store.texts.add_payload(self._extra)
        self._arrays.counts[RECORD_TIME] = advance_time(self._ledger_state, self._timestamp_ns).timestamp_ns
        self.has_pending_block = True
        return NO_RESULTS

    def _execute_local(self, responds: bool) -> Results:
        ledger_state, work, counts = self._ledger_state, self._work, self._arrays.counts
        ledger_state.ensure_capacity(*self._room_needed)
        if self._finish_rows(stored_count := _apply_batch(ledger_state.tables, work)):
            return np.frombuffer(bytearray(work.results), RESULT_DTYPE) if responds else NO_RESULTS
        rows = work.batch[:stored_count].copy()
        advance_position(ledger_state, rows, counts[RECORD_TIME], counts[RULES_VERSION])
        result = build_batch_result(work._replace(results=work.results.copy()), rows, stored_count, counts[RECORD_TIME])
        return self._general.finish_events(*self._log_entry, decode_log_record(self.record), result)

    def _execute_runs(self, _: bool) -> Results:
        work, request, run_arrays = self._work, self._request, self._arrays.run_arrays
        _accepted_count, stored_count, run_count = sizes = execute_runs(self._ledger_state, request, work, run_arrays)
        if not self._finish_rows(stored_count):
            work = work._replace(batch=work.batch.copy())
            applied = build_run_result(self._ledger_state, request, work, run_arrays, sizes, NO_ROWS)
            return self._general.finish_runs(*self._log_entry, self._preamble, applied)
        return self._finish_runs(stored_count, run_count)

    def _execute_combined(self, _: bool) -> Results:
        ledger_state, request, prefix = self._ledger_state, self._request, self._prefix
        run_arrays = self._arrays.run_arrays
        is_usual = prefix.execute(self._arrays.counts)
        _accepted_count, stored_count, run_count = sizes = execute_runs(ledger_state, request, self._work, run_arrays)
        if is_usual and self._finish_rows(stored_count):
            ledger_state.counter_words[NEXT_POSITION] += self._local_count
            results = np.frombuffer(bytearray(prefix.work.results.tobytes()), RESULT_DTYPE)
            return CombinedResults(results, self._finish_runs(stored_count, run_count))
        if self._arrays.counts[INCONSISTENT]:
            raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
        local, work = prefix.copy_result(), self._work._replace(batch=self._work.batch.copy())
        applied = build_run_result(ledger_state, request, work, run_arrays, sizes, local.rows)
        return self._general.finish_combined(*self._log_entry, self._preamble, local, applied)

    def _finish_runs(self, stored_count: int, run_count: int) -> RunResults:
        """Describe the journal block of runs and settlements that were all stored, and return their results."""
        self._extra = encode_runs(self._arrays.run_arrays.stored_runs[:run_count], stored_count)
        if len(settlements := self._request.settlements):
            self._preamble = renumber_caller_rows(self._preamble, self._local_count + stored_count, None)
            self._settled_ranges = list_settled_ranges(settlements)
        return RunResults(self._arrays.counts[FIRST_POSITION], self._arrays.counts[FIRST_TIMESTAMP])

    def _execute_steps(self, responds: bool) -> Results:
        ledger_state, work, arrays = self._ledger_state, self._work, self._step_arrays
        ledger_state.ensure_capacity(*self._room_needed)
        if self._finish_rows(stored_count := execute_steps(ledger_state, work, arrays)):
            has_amounts = len(self._amounts) or self._arrays.counts[HAS_AMOUNT_DIFFERENCES]
            amounts = self._finish_amounts() if has_amounts else _NO_AMOUNTS
            entries = np.frombuffer(bytearray(arrays.responses.tobytes()), STEP_RESPONSE)
            return StepResponses(entries, amounts, _NO_RESERVATIONS, b"")
        record = decode_log_record(self.record)
        steps = decode_steps(record.rows.copy(), record.extra)
        steps.rows[:] = work.batch
        staged = StagedSteps(steps, work, arrays._replace(responses=arrays.responses.copy()), record.extra)
        loaded = LoadedSteps(record, None, None, frozenset(steps.steps["step"].tobytes()), staged)
        result = build_step_result(ledger_state, staged, stored_count, NO_ROWS)
        return self._general.finish_steps(*self._log_entry, loaded, result, responds)

    def _finish_amounts(self) -> npt.NDArray[np.void]:
        """Put the final amount entries into the journal's payload, and return those of the responses."""
        stored, reported = collect_step_amounts(self._amounts, self._work, self._step_arrays, self._row_count)
        header = PAYLOAD_HEADER.pack(*PAYLOAD_HEADER.unpack_from(self._extra)[:-1], len(stored))
        self._extra = header + self._extra[len(header) : len(self._extra) - self._amounts.nbytes] + stored.tobytes()
        return reported

    def _finish_rows(self, stored_count: int) -> bool:
        """Return whether the kernel has stored every row, and if so advance the journal position."""
        arrays, counters = self._arrays, self._ledger_state.tables.counters
        if arrays.counts[INCONSISTENT]:
            raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
        self.has_pending_block = _finish_rows(counters, self._work, stored_count, arrays.returned, arrays.prepared)
        return self.has_pending_block
