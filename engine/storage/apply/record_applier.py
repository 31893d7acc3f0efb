"""Applies a log record of any kind and size to the ledger state, and builds its results."""

from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.annotations import AnnotationResults
from engine.core.apply.batch import (
    NO_RESULTS,
    advance_time,
    append_marker_rows,
    apply_change,
    apply_settings,
    apply_staged_batch,
    clamp_record_time,
    execute_staged_batch,
)
from engine.core.apply.batch_io import BatchResult, StepBatchResult
from engine.core.code_sets import is_one_of
from engine.core.cross_group.apply_steps import apply_staged_steps, find_retried_positions
from engine.core.cross_group.id_claims import ClaimResults, decode_claims, mask_time_ordered
from engine.core.cross_group.runs.apply import AppliedRuns, apply_run_record, continue_with_runs
from engine.core.cross_group.runs.request import is_run_payload
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepsDecodeError
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, StepResponses
from engine.core.formats.log_record import (
    MARK_RULES,
    RUN_RULES,
    LogRecord,
    LogRecordDamaged,
    RecordKind,
    decode_log_record,
    read_encoded_marks,
    read_parts,
    read_record_kind,
    renumber_caller_rows,
)
from engine.core.formats.records import LAST_WORD, Kind, Words, copy_word_pairs, extract_kinds
from engine.core.outcomes import ResultFlag
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.core.split.apply_marks import attach_marks
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.accounts.account_metadata import list_metadata_changes
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.journal_writer import JournalWriter, PendingBlock
from engine.storage.apply.record_loader import (
    LoadedEvents,
    LoadedSteps,
    PreloadedRecord,
    load_events,
    load_steps,
    preload_first_steps,
)
from engine.storage.apply.stored_state import StoredState
from engine.storage.apply.tagged_settings import apply_tagged_settings
from engine.storage.cold.records import ReleaseCopies, decode_cold_change
from engine.storage.cross_group.run_loader import list_commit_rows, load_runs
from engine.storage.cross_group.stored_responses import StoredStateResponder
from engine.storage.ids.index import BatchLookup, is_entire_batch, select_later_steps
from engine.storage.journal.block import BlockBuffer

Results: TypeAlias = (
    npt.NDArray[np.void] | StepResponses | RunResults | CombinedResults | ClaimResults | AnnotationResults
)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
RetryObserver: TypeAlias = Callable[[npt.NDArray[np.uint64], int], None]
_OPENING_STEPS: Final = (int(Step.RESERVE), int(Step.DECIDE))
_EXPIRE: Final = int(Step.EXPIRE)


class RecordApplier:
    """Runs the kernel on log records. Use it only on the state machine's thread, and never after it has raised."""

    def __init__(
        self, state: StoredState, loader: BatchLoader, writer: JournalWriter, report_retries: RetryObserver
    ) -> None:
        self._store, self._ledger_state, self._ids = state.store, state.ledger_state, state.ids
        self._loader, self._writer, self._report_retries = loader, writer, report_retries
        self.responder = StoredStateResponder(loader.transaction_states, state.store.journal)
        self.preloaded: PreloadedRecord | None = None
        self.pending_block: PendingBlock | None = None
        """The block of the last record, if the caller must still append it. The results do not wait for it."""

    def preload(self, data: bytes | memoryview) -> None:
        """Load the record that is expected next, without changing any state. Raises `EngineStopped`."""
        head, kind = self._writer.head, read_record_kind(data)
        loaded: LoadedEvents | LoadedSteps | None = None
        try:
            if kind == RecordKind.EVENTS:
                loaded = load_events(self._loader, self._ids, decode_log_record(data), is_preload=True)
            elif kind == RecordKind.STEPS and read_parts(data)[1] != RUN_RULES:
                loaded = preload_first_steps(self._loader, self._ids, decode_log_record(data))
        except (LogRecordDamaged, StepsDecodeError) as error:
            raise _build_damage_error(head.log_index + 1, error) from error
        if loaded is not None:
            self.preloaded = PreloadedRecord(data, head, loaded)

    def apply(self, log_index: int, term: int, data: bytes | memoryview, responds: bool) -> Results:
        """Apply a committed record. Responses that need stored state are completed only if `responds` is true."""
        if self.preloaded is not None and self.preloaded.is_valid_for(data, self._writer.head):
            loaded, self.preloaded = self.preloaded.loaded, None
            if isinstance(loaded, LoadedSteps):
                return self._apply_steps(log_index, term, loaded, responds, was_preloaded=True)
            return self._apply_events(log_index, term, loaded, was_preloaded=True)
        try:
            record = decode_log_record(data)
            if record.kind == RecordKind.STEPS:
                if is_run_payload(record.extra):
                    return self._apply_runs(log_index, term, record)
                return self._apply_steps(log_index, term, load_steps(self._loader, record), responds)
        except (LogRecordDamaged, StepsDecodeError) as error:
            raise _build_damage_error(log_index, error) from error
        if record.kind == RecordKind.EVENTS:
            events = load_events(self._loader, self._ids, record)
            return self._apply_events(log_index, term, events, responds=responds)
        is_claims = record.kind == RecordKind.CLAIMS
        apply = partial(self._apply_claims, responds=responds) if is_claims else self._apply_control_record
        return apply(log_index, term, record)

    def _apply_claims(self, log_index: int, term: int, record: LogRecord, responds: bool) -> ClaimResults:
        claims = decode_claims(record.extra)
        is_first, conflicts = self._ids.add_claims(claims)
        if not is_first.all():
            record = record._replace(extra=claims[is_first].tobytes())
        self.pending_block = PendingBlock(
            log_index, term, record.preamble, record.extra, advance_time(self._ledger_state, record.timestamp_ns)
        )
        indexes = (mask_time_ordered(claims) & responds).nonzero()[0]
        if len(indexes):  # The result may differ between replicas, because it depends on hashes. It is never stored.
            indexes = indexes[self._ids.find_ids(copy_word_pairs(claims[indexes], 0)).key_indexes]
        return ClaimResults(conflicts, indexes, is_first)

    def _apply_annotations(self, log_index: int, term: int, record: LogRecord) -> AnnotationResults:
        time_ns = clamp_record_time(self._ledger_state, record.timestamp_ns)
        rows, results = self._store.annotations.apply(record.extra, time_ns)
        applied = append_marker_rows(self._ledger_state, rows, time_ns)
        self._writer.append(PendingBlock(log_index, term, record.preamble, record.extra, applied))
        return results

    def _apply_control_record(self, log_index: int, term: int, record: LogRecord) -> Results:
        """Apply a log record without transfers: settings, a change of them, cold history, annotations or texts."""
        if record.kind == RecordKind.ANNOTATIONS:
            return self._apply_annotations(log_index, term, record)
        if record.kind == RecordKind.SETTINGS:
            result = apply_settings(self._ledger_state, decode_settings(record.extra), record.timestamp_ns)
        elif record.kind == RecordKind.CHANGE:
            change = decode_change(record.extra)
            self._store.account_metadata.add_changes(list_metadata_changes(record.kind, record.rows, record.extra))
            result = apply_change(self._ledger_state, change, record.timestamp_ns)
        elif record.kind == RecordKind.COLD:
            record = record._replace(extra=self._store.cold.apply(log_index, record.extra))
            if record.extra and isinstance(decode_cold_change(record.extra), ReleaseCopies):
                self._ids.flush()  # Indexing the earlier records again at a start could need the released rows.
            result = advance_time(self._ledger_state, record.timestamp_ns)
        else:
            self._store.texts.add_payload(record.extra)
            result = advance_time(self._ledger_state, record.timestamp_ns)
        self._writer.append(PendingBlock(log_index, term, record.preamble, record.extra, result))
        return result.results

    def _apply_events(
        self, log_index: int, term: int, loaded: LoadedEvents, *, responds: bool = True, was_preloaded: bool = False
    ) -> Results:
        record, buffer, lookup, staged = loaded
        if record.version >= MARK_RULES:
            staged = attach_marks(self._ledger_state, staged, read_encoded_marks(record.preamble))
        result = apply_staged_batch(self._ledger_state, staged, record.timestamp_ns, record.version)
        results = self.finish_events(log_index, term, record, result, buffer, lookup, was_preloaded=was_preloaded)
        return results if responds or not is_entire_batch(result.rows, lookup) else NO_RESULTS

    def finish_events(
        self,
        log_index: int,
        term: int,
        record: LogRecord,
        result: BatchResult,
        buffer: BlockBuffer | None = None,
        lookup: BatchLookup | None = None,
        *,
        was_preloaded: bool = False,
    ) -> Results:
        """Do the rest of `apply` after the kernel has run on transfers and account commands."""
        extra = record.extra and apply_tagged_settings(self._ledger_state, self._store.account_metadata, record, result)
        self.pending_block = PendingBlock(
            log_index, term, record.preamble, extra, result, buffer, None, lookup, was_preloaded
        )
        if lookup is None or not is_entire_batch(result.rows, lookup):
            self._report_retried_transfers(result.results, log_index)
        return result.results

    def _report_retried_transfers(self, results: npt.NDArray[np.void], log_index: int) -> None:
        if len(retries := (results["flags"] & _REPLAYED).nonzero()[0]):
            self._report_retries(results["position"][retries], log_index)

    def _apply_steps(
        self, log_index: int, term: int, loaded: LoadedSteps, responds: bool, *, was_preloaded: bool = False
    ) -> StepResponses:
        record, staged = loaded.record, loaded.kernel_input
        if record.version >= MARK_RULES:
            staged = attach_marks(self._ledger_state, staged, read_encoded_marks(record.preamble))
        result = apply_staged_steps(self._ledger_state, staged, record.timestamp_ns, record.version)
        return self.finish_steps(log_index, term, loaded, result, responds, was_preloaded=was_preloaded)

    def finish_steps(
        self,
        log_index: int,
        term: int,
        loaded: LoadedSteps,
        result: StepBatchResult,
        responds: bool,
        *,
        was_preloaded: bool = False,
    ) -> StepResponses:
        """Do the rest of `apply` after the kernel has run on ordinary steps."""
        record, buffer, lookup, kinds, staged = loaded
        steps, later_steps, have_all_changed = staged.steps.steps, None, 0 not in result.changed.tobytes()
        if loaded.has_later_steps and (lookup is None or not is_entire_batch(result.rows, lookup)):
            later_steps = select_later_steps(
                steps if have_all_changed else steps[result.changed], self._ledger_state.next_position
            )
        block = PendingBlock(
            log_index, term, record.preamble, result.extra, result, buffer, later_steps, lookup, was_preloaded
        )
        if responds and (not have_all_changed or _EXPIRE in kinds):
            return self._complete_responses(block, result, steps, record.rows, kinds)
        self.pending_block = block
        if not have_all_changed and len(positions := find_retried_positions(staged)):
            self._report_retries(positions, log_index)
        return result.responses

    def _complete_responses(
        self,
        block: PendingBlock,
        result: StepBatchResult,
        steps: npt.NDArray[np.void],
        rows: Words,
        kinds: frozenset[int],
    ) -> StepResponses:
        """Append the block of applied steps, and then complete the responses that must be read from the journal."""
        self._writer.append(block)
        responses = self.responder.complete_responses(steps, rows, result.responses, result.changed, kinds)
        self.report_retried_steps(steps, responses, block.log_index)
        return responses

    def _apply_runs(self, log_index: int, term: int, record: LogRecord) -> RunResults | CombinedResults:
        ledger_state = self._ledger_state
        loaded = load_runs(self._loader, self._store.journal, record, ledger_state.group)
        request, buffer, batch, lookup, stored_rows, local_transfers = loaded
        if local_transfers is None:
            applied = apply_run_record(ledger_state, request, batch, stored_rows, record.timestamp_ns)
            return self.finish_runs(log_index, term, record.preamble, applied, buffer, lookup)
        local = execute_staged_batch(ledger_state, local_transfers, record.timestamp_ns, record.version)
        applied = continue_with_runs(ledger_state, request, batch, stored_rows, local.timestamp_ns, local.rows)
        return self.finish_combined(log_index, term, record.preamble, local, applied, buffer, lookup)

    def finish_combined(
        self,
        log_index: int,
        term: int,
        preamble: bytes,
        local: BatchResult,
        applied: AppliedRuns,
        buffer: BlockBuffer | None = None,
        lookup: BatchLookup | None = None,
    ) -> CombinedResults:
        """Do the rest of `apply` after the kernel has run on local transfers, and then on runs and settlements."""
        rows = applied.batch.rows
        if buffer is not None and lookup is not None and is_entire_batch(rows, lookup):
            rows = buffer.rows
        else:
            self._report_retried_transfers(local.results, log_index)
        applied = applied._replace(batch=local._replace(rows=rows))
        return CombinedResults(local.results, self.finish_runs(log_index, term, preamble, applied, buffer, lookup))

    def finish_runs(
        self,
        log_index: int,
        term: int,
        preamble: bytes,
        applied: AppliedRuns,
        buffer: BlockBuffer | None = None,
        lookup: BatchLookup | None = None,
    ) -> RunResults:
        """Do the rest of `apply` after the kernel has run on runs and settlements."""
        rows, end = applied.batch.rows, self._ledger_state.next_position
        has_keys = lookup is not None and is_entire_batch(rows, lookup)
        row_count, is_skipped = end - applied.results.first_position, applied.is_skipped
        if has_keys:
            row_count = len(rows)
        elif len(applied.batch.results):
            is_unstored = _mask_unstored(applied.batch.results, rows[: len(rows) - row_count], end - len(rows))
            is_skipped = np.append(is_unstored, np.zeros(row_count, np.bool_) if is_skipped is None else is_skipped)
            row_count = int(np.count_nonzero(~is_skipped))
        preamble = renumber_caller_rows(preamble, row_count, is_skipped)
        ranges = applied.settled_ranges if len(applied.settled_ranges) else None
        commits = None if ranges is None or has_keys else list_commit_rows(rows, end)
        self.pending_block = PendingBlock(
            log_index, term, preamble, applied.extra, applied.batch, buffer, commits, lookup, False, ranges
        )
        return applied.results

    def report_retried_steps(self, steps: npt.NDArray[np.void], responses: StepResponses, log_index: int) -> None:
        """Report the prepare (RESERVE) and DECIDE requests that were given a stored outcome as retries.

        A response that reports another transaction, such as the chain of an original transfer, is not a retry.
        """
        entries = responses.entries
        is_retry = (
            is_one_of(steps["step"], _OPENING_STEPS)
            & (entries["flags"] & (ON_RECORD | OTHER_TRANSACTION) == ON_RECORD)
            & (entries["state"] != State.NONE.value)
        )
        if len(positions := entries["position"][is_retry]):
            self._report_retries(positions, log_index)


def _mask_unstored(results: npt.NDArray[np.void], rows: Words, first_position: int) -> npt.NDArray[np.bool_]:
    """Return which local transfers left none of these journal rows, or no transfer if their results do not show it."""
    positions, first_indexes = np.unique(results["position"], return_index=True)
    stored_indexes = first_indexes[(positions >= first_position) & (positions < first_position + len(rows))]
    is_exact = len(stored_indexes) == np.count_nonzero(extract_kinds(rows[:, LAST_WORD]) != Kind.EXPIRE)
    is_unstored = np.full(len(results), is_exact)
    is_unstored[stored_indexes] = False
    return is_unstored


def _build_damage_error(log_index: int, error: Exception) -> EngineStopped:
    return EngineStopped(ExitCode.DATA_DAMAGED, f"log record {log_index}: {error}; restore or replace this replica")
