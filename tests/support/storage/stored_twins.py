"""Runs a real state machine next to the reference model and the kernel, and restarts it during the history."""

from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import numpy as np

from engine.core.cross_group.model.runs import ModelRunResult
from engine.core.cross_group.model.steps import ModelStepResult
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import StepRecord, build_steps, encode_steps
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.records import RECORD_BYTES, Words
from engine.core.model.model import ModelBatchResult
from engine.core.settings import Settings
from engine.core.settings_change import SettingsChange
from engine.storage.apply.state_machine import StateMachine
from engine.storage.reading.row_callers import read_row_caller
from engine.storage.recovery import StoreLimits
from tests.support.core.model_and_kernel import Twins, by_position
from tests.support.core.run_requests import encode_run_record, list_positions
from tests.support.core.step_histories import OURS
from tests.support.storage.bulk_replay import check_bulk_replay
from tests.support.storage.histories import change_record, settings_record
from tests.support.storage.step_histories import opened_group, plain_answer


class StoredTwins(Twins):
    """Also logs every record to a state machine, whose journal, ledger state and responses must match the model."""

    def __init__(self, folder: Path, limits: StoreLimits, random: Random) -> None:
        """Open an empty store. `random` chooses the callers, and when the store is saved and restarted."""
        super().__init__()
        self._folder, self._limits, self._random = folder, limits, random
        self._exit_stack = ExitStack()
        self._log: list[tuple[bytes, Any, bytes]] = []
        """Each record with its results and the state hash after it."""
        self._callers: dict[int, Caller] = {}
        """The caller that sent each journal row of a run or settlement, by position."""
        self.responses: Any = None
        """The state machine's responses to the latest record of steps."""
        self.covered: set[str] = set()
        self.machine = self._open()

    def _open(self) -> StateMachine:
        return self._exit_stack.enter_context(opened_group(self._folder, OURS, self._limits))

    def release(self) -> None:
        """Drop the state machine as if its process was killed."""
        self._exit_stack.close()

    # ---- records ----

    def settings(self, changed: Settings, timestamp_ns: int) -> None:
        super().settings(changed, timestamp_ns)
        self._store(settings_record(changed, timestamp_ns))

    def change(self, change: SettingsChange, timestamp_ns: int) -> None:
        super().change(change, timestamp_ns)
        self._store(change_record(change, timestamp_ns))

    def _apply(self, batch: Words, timestamp_ns: int, runs: Sequence[range] = ()) -> ModelBatchResult:
        record = encode_log_record(
            RecordKind.EVENTS, batch.tobytes(), timestamp_ns=timestamp_ns, callers=[], version=self.rules
        )
        expected = super()._apply(batch, timestamp_ns, runs)
        assert self._store(record).tolist() == [tuple(result) for result in expected.results]
        return expected

    def apply_steps(self, record: StepRecord, timestamp_ns: int, rules: int | None = None) -> ModelStepResult:
        rows, extra = record.rows.tobytes(), encode_steps(record)
        expected = super().apply_steps(record, timestamp_ns, rules)
        fields = {"timestamp_ns": timestamp_ns, "callers": [], "extra": extra, "version": rules or self.rules}
        self.responses = self._store(encode_log_record(RecordKind.STEPS, rows, **fields))
        return expected

    def apply_runs(self, request: RunRequest, timestamp_ns: int) -> ModelRunResult:
        expected = super().apply_runs(request, timestamp_ns)
        callers = self._draw_callers(len(expected.skip_reasons), timestamp_ns)
        self._note_source_rows(request, expected)
        results = self._store(encode_run_record(request, timestamp_ns, callers))
        reasons = expected.skip_reasons
        assert results.skipped.tolist() == [row for row in range(len(request.rows)) if reasons[row] is not None]
        assert results.first_position == expected.first_position
        senders = (caller for caller in callers for _ in range(caller.rows))
        stored = (caller for caller, reason in zip(senders, reasons, strict=True) if reason is None)
        self._callers.update(enumerate(stored, expected.first_position))
        return expected

    def _draw_callers(self, row_count: int, timestamp_ns: int) -> list[Caller]:
        ends = sorted({0, row_count, *(self._random.randrange(row_count) for _ in range(self._random.randrange(4)))})
        return [
            Caller(start, end - start, self._random.choice(("cards", "payroll")), timestamp_ns + start, 1 + start % 3)
            for start, end in pairwise(ends)
        ]

    def _note_source_rows(self, request: RunRequest, expected: ModelRunResult) -> None:
        """Note where storage must find the RESERVE rows that a record is about to commit."""
        journal = self.machine.store.journal
        if any(position < journal.recent.cached.start for position in expected.settled_positions):
            self.covered.add("settled rows that are not cached")
        if expected.settled_positions and max(list_positions(request)) >= journal.recent.end:
            self.covered.add("settled past the end of the journal")
        if expected.settled_positions and len(request.settlements) > 64:
            self.covered.add("many settlements")

    def _store(self, record: bytes) -> Any:
        machine, first_position = self.machine, self.machine.ledger_state.next_position
        if self._random.random() < 0.5:
            machine.prepare(record)
        results = machine.apply(len(self._log) + 1, 1, record)
        self._log.append((record, plain_answer(results), machine.state_hash))
        self._compare_ledger_state()
        rows = machine.store.journal.rows_at(np.arange(first_position, self.model.next_position, dtype=np.uint64))
        assert rows.tobytes() == b"".join(row.words.tobytes() for row in self.known.rows[first_position:])
        if self._random.random() < 0.6:
            machine.save()
        return results

    def restore(self) -> None:
        """Also restart the state machine after a crash or a clean stop, and apply the records that it lost again."""
        super().restore()
        if self._random.random() < 0.5:
            self.machine.close()
        self.release()
        self.machine = self._open()
        applied_count = self.machine.applied_index
        for log_index, (record, results, state_hash) in enumerate(self._log[applied_count:], applied_count + 1):
            assert plain_answer(self.machine.apply(log_index, 1, record)) == results
            assert self.machine.state_hash == state_hash
        self._compare_ledger_state()
        check_bulk_replay(self.machine)
        self.compare_stored_responses()

    # ---- comparisons ----

    def _compare_ledger_state(self) -> None:
        stored, expected = self.machine.ledger_state, self.ledger_state
        assert stored.next_position == expected.next_position
        assert stored.account_rows().tobytes() == expected.account_rows().tobytes()
        assert stored.velocity_rows().tolist() == expected.velocity_rows().tolist()
        assert stored.control_rows().tolist() == expected.control_rows().tolist()
        assert by_position(stored.open_reservations()) == by_position(expected.open_reservations())
        assert sorted(stored.open_transactions().tolist()) == sorted(expected.open_transactions().tolist())

    def compare_stored_responses(self) -> None:
        """Check the response that a retry or a recovery worker gets for each transfer that a run accepted."""
        ids = {self.known.rows[position].words[:2].tobytes() for position in self._callers}
        first_rows = [self.model.history[transaction_id] for transaction_id in sorted(ids)]
        expected = [  # A stored response names the transaction's first row.
            self.model.states[row.event.id]._replace(position=row.position, timestamp_ns=row.timestamp)
            for row in first_rows
        ]
        transactions = [state.transaction for state in expected]
        if transactions:
            questions = build_steps([StepCommand(Step.ASK, OURS, transaction) for transaction in transactions])
            reported = read_states(self.machine.read_stored_responses(questions), transactions, OURS)
            for pair in zip(map(_summarize, reported), map(_summarize, expected), strict=True):
                assert pair[0] == pair[1], pair

    def compare_callers(self) -> None:
        """Check that the journal attributes every row of a run or settlement to the caller that sent it."""
        self.machine.save()
        for position, expected in self._callers.items():
            block = self.machine.store.journal.block_at(position)
            assert block is not None
            caller = read_row_caller(block, position - block.header.first_position)
            assert caller is not None and caller[2:] == expected[2:]


def _summarize(state: TransactionState | None) -> tuple[object, ...]:
    assert state is not None and len(state.transaction.rows) == RECORD_BYTES
    return state.transaction.digest, state.state, state.amounts, state.position, state.timestamp_ns
