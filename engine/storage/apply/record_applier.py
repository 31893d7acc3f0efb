"""Applies a log record of any kind and size to the ledger state, and builds its results."""

from collections.abc import Callable
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.annotations import AnnotationResults
from engine.core.apply.batch import (
    NO_RESULTS,
    StagedBatch,
    advance_time,
    append_marker_rows,
    apply_change,
    apply_settings,
    apply_staged_batch,
    clamp_record_time,
    execute_staged_batch,
    expire_reservations,
)
from engine.core.apply.batch_io import BatchResult
from engine.core.code_sets import is_one_of
from engine.core.cross_group.apply_steps import StagedSteps, apply_staged_steps, find_retried_positions
from engine.core.cross_group.id_claims import ClaimResults, decode_claims
from engine.core.cross_group.runs.apply import StagedRuns, apply_staged_runs
from engine.core.cross_group.runs.results import CombinedResults, RunResults
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import StepsDecodeError
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, StepResponses
from engine.core.formats.log_record import (
    LogRecord,
    LogRecordDamaged,
    RecordKind,
    renumber_caller_rows,
)
from engine.core.formats.records import LAST_WORD, Kind, Words, extract_kinds
from engine.core.outcomes import ResultFlag
from engine.core.payment_log import PaymentLogResults
from engine.core.settings import decode_settings
from engine.core.settings_change import decode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.accounts.account_metadata import list_metadata_changes
from engine.storage.apply.batch_loader import BatchLoader
from engine.storage.apply.claimed_ids import compare_with_stored_rows
from engine.storage.apply.journal_writer import JournalWriter, PendingBlock
from engine.storage.apply.record_stager import RecordStager, StagedRecord
from engine.storage.apply.stored_state import StoredState
from engine.storage.apply.tagged_settings import apply_tagged_settings
from engine.storage.cold.records import ReleaseCopies, decode_cold_change
from engine.storage.cross_group.settled_rows import list_commit_rows
from engine.storage.cross_group.stored_responses import StoredStateResponder
from engine.storage.ids.index import select_later_steps
from engine.storage.journal.journal import JournalHead
from engine.storage.journal.step_rows import LATER_STEPS

Results: TypeAlias = (
    npt.NDArray[np.void]
    | StepResponses
    | RunResults
    | CombinedResults
    | ClaimResults
    | AnnotationResults
    | PaymentLogResults
)
_REPLAYED: Final = np.uint16(ResultFlag.REPLAYED)
RetryObserver: TypeAlias = Callable[[npt.NDArray[np.uint64], int], None]
_OPENING_STEPS: Final = (int(Step.RESERVE), int(Step.DECIDE))
_EXPIRE: Final = int(Step.EXPIRE)
_EXPIRY_KIND: Final = int(Kind.EXPIRE)


class RecordApplier:
    """Runs the kernel on log records. Use it only on the state machine's thread, and never after it has raised."""

    def __init__(
        self, state: StoredState, loader: BatchLoader, writer: JournalWriter, report_retries: RetryObserver
    ) -> None:
        self._store, self._ledger_state, self._ids = state.store, state.ledger_state, state.ids
        self._stager, self._writer, self._report_retries = RecordStager(state, loader), writer, report_retries
        self.responder = StoredStateResponder(loader.transaction_states, state.store.journal)
        self._latest: tuple[bytes | memoryview, JournalHead, StagedRecord] | None = None
        """The record that was staged last, with the end of the journal at that time."""
        self.pending_block: PendingBlock | None = None
        """The block of the last record, if the caller must still append it. The results do not wait for it."""

    def stage(self, data: bytes | memoryview) -> StagedRecord:
        """Stage the next record, unless this object was staged since the last block. Raises `EngineStopped`."""
        latest, head = self._latest, self._writer.head
        if latest is not None and latest[0] is data and latest[1] is head:
            return latest[2]
        self._latest = None
        try:
            staged = self._stager.stage(data)
        except (LogRecordDamaged, StepsDecodeError) as error:
            message = f"log record {head.log_index + 1}: {error}; restore or replace this replica"
            raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
        self._latest = data, head, staged
        return staged

    def preload(self, data: bytes | memoryview) -> None:
        """Load the record that is expected next, without changing any state. Raises `EngineStopped`."""
        if not (staged := self.stage(data)).is_loaded:
            self._stager.load(staged, is_committed=False)

    def apply(self, log_index: int, term: int, staged: StagedRecord, responds: bool) -> Results:
        """Apply a committed record. Responses that need stored state are completed only if `responds` is true."""
        self._latest = None
        if not staged.is_loaded:
            self._stager.load(staged, is_committed=True)
        if staged.runs is not None:
            return self._apply_runs(log_index, term, staged, staged.runs)
        if staged.transfers is not None:
            return self._apply_transfers(log_index, term, staged, staged.transfers, responds)
        if staged.steps is not None:
            return self._apply_steps(log_index, term, staged, staged.steps, responds)
        if staged.record.kind == RecordKind.CLAIMS:
            return self._apply_claims(log_index, term, staged.record, responds)
        if staged.record.kind == RecordKind.PAYMENTS:
            return self._apply_payments(log_index, term, staged.record)
        return self._apply_control_record(log_index, term, staged.record)

    def _apply_payments(self, log_index: int, term: int, record: LogRecord) -> PaymentLogResults:
        applied = advance_time(self._ledger_state, record.timestamp_ns)
        results = self._store.payments.apply(record.extra, applied.timestamp_ns)
        self._writer.append(PendingBlock(log_index, term, record.preamble, record.extra, applied))
        return results

    def _apply_claims(self, log_index: int, term: int, record: LogRecord, responds: bool) -> ClaimResults:
        claims = decode_claims(record.extra)
        is_first, conflicts = self._ids.add_claims(claims)
        if not is_first.all():
            record = record._replace(extra=claims[is_first].tobytes())
        self.pending_block = PendingBlock(
            log_index, term, record.preamble, record.extra, advance_time(self._ledger_state, record.timestamp_ns)
        )
        used, doubted = compare_with_stored_rows(self._ids, self._store.journal, claims if responds else claims[:0])
        is_first[used] = False
        return ClaimResults(conflicts, doubted, is_first)

    def _apply_annotations(self, log_index: int, term: int, record: LogRecord) -> AnnotationResults:
        time_ns = clamp_record_time(self._ledger_state, record.timestamp_ns)
        rows, results = self._store.annotations.apply(record.extra, time_ns, record.version)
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

    def _apply_transfers(
        self, log_index: int, term: int, staged: StagedRecord, transfers: StagedBatch, responds: bool
    ) -> Results:
        record = staged.record
        result = apply_staged_batch(self._ledger_state, transfers, record.timestamp_ns, record.version)
        extra = record.extra and apply_tagged_settings(self._ledger_state, self._store.account_metadata, record, result)
        is_complete = _is_complete(staged, result.rows)
        hashed_ids = staged.hashed_ids if is_complete else None
        self.pending_block = PendingBlock(
            log_index, term, record.preamble, extra, result, staged.buffer, hashed_ids, staged.lookup
        )
        if is_complete:
            return result.results if responds else NO_RESULTS
        self._report_retried_transfers(result.results, log_index)
        return result.results

    def _report_retried_transfers(self, results: npt.NDArray[np.void], log_index: int) -> None:
        if len(retries := (results["flags"] & _REPLAYED).nonzero()[0]):
            self._report_retries(results["position"][retries], log_index)

    def _apply_steps(
        self, log_index: int, term: int, staged: StagedRecord, kernel_input: StagedSteps, responds: bool
    ) -> StepResponses:
        record, steps, lookup = staged.record, kernel_input.steps.steps, staged.lookup
        result = apply_staged_steps(self._ledger_state, kernel_input, record.timestamp_ns, record.version)
        is_complete, preamble = _is_complete(staged, result.rows), record.preamble
        if staged.hashed_ids is not None:
            self._stager.remember_prepared_rows(kernel_input.work, len(result.rows))
            if is_complete:
                self.pending_block = PendingBlock(
                    log_index, term, preamble, result.extra, result, None, staged.hashed_ids
                )
                return result.responses
        kinds, later_steps = frozenset(steps["step"].tobytes()), None
        have_all_changed = 0 not in result.changed.tobytes()
        if not kinds.isdisjoint(LATER_STEPS) and (lookup is None or not is_complete):
            later_steps = select_later_steps(
                steps if have_all_changed else steps[result.changed], self._ledger_state.next_position
            )
        block = PendingBlock(log_index, term, preamble, result.extra, result, staged.buffer, None, lookup, later_steps)
        if responds and (not have_all_changed or _EXPIRE in kinds):
            self._writer.append(block)  # The responses are completed from the journal.
            responses = self.responder.complete_responses(steps, record.rows, result.responses, result.changed)
            self.report_retried_steps(steps, responses, log_index)
            return responses
        self.pending_block = block
        if not have_all_changed and len(positions := find_retried_positions(kernel_input)):
            self._report_retries(positions, log_index)
        return result.responses

    def _apply_runs(
        self, log_index: int, term: int, staged: StagedRecord, runs: StagedRuns
    ) -> RunResults | CombinedResults:
        """Apply runs and settlements, after the local transfers of a combined record."""
        ledger_state, record, local = self._ledger_state, staged.record, None
        if staged.transfers is None:
            time_ns = clamp_record_time(ledger_state, record.timestamp_ns)
            earlier_rows = expire_reservations(ledger_state, time_ns)
        else:
            local = execute_staged_batch(ledger_state, staged.transfers, record.timestamp_ns, record.version)
            time_ns, earlier_rows = local.timestamp_ns, local.rows
        batch, extra, results, is_skipped, ranges = apply_staged_runs(ledger_state, runs, time_ns, earlier_rows)
        rows, end = batch.rows, ledger_state.next_position
        row_count, is_complete = len(rows) - len(earlier_rows), _is_complete(staged, rows)
        if staged.hashed_ids is not None:
            self._stager.remember_prepared_rows(runs.work, row_count)
        if local is not None:
            batch = BatchResult(staged.buffer.rows if is_complete and staged.buffer else rows, *local[1:])
            if is_complete:
                row_count = len(rows)
            else:
                self._report_retried_transfers(local.results, log_index)
                is_unstored = _mask_unstored(local.results, earlier_rows, end - len(rows))
                is_skipped = np.append(is_unstored, np.zeros(row_count, np.bool_) if is_skipped is None else is_skipped)
                row_count = int(np.count_nonzero(~is_skipped))
        preamble = renumber_caller_rows(record.preamble, row_count, is_skipped)
        hashed_ids, commits = staged.hashed_ids if is_complete else None, None
        if len(ranges) and hashed_ids is None and (staged.lookup is None or not is_complete):
            commits = list_commit_rows(rows, end)
        settled_ranges = ranges if len(ranges) else None
        self.pending_block = PendingBlock(
            log_index, term, preamble, extra, batch, staged.buffer, hashed_ids, staged.lookup, commits, settled_ranges
        )
        return results if local is None else CombinedResults(local.results, results)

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


def _is_complete(staged: StagedRecord, rows: Words) -> bool:
    """Return whether the journal rows are exactly the staged rows, so that none is a retry and none an expiry."""
    return len(rows) == staged.row_count > 0 and (
        staged.hashed_ids is not None or (rows.item(LAST_WORD) >> 16) & 0xFF != _EXPIRY_KIND
    )
