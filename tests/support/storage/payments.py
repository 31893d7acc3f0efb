"""Logs hand-written cross-group payments in real stores, as ordinary steps or as runs."""

from contextlib import ExitStack
from pathlib import Path
from typing import Final

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.cross_group.step_responses import StepResponses
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import Kind
from tests.support.core.run_requests import Run, Settlement, build_request, encode_run_record
from tests.support.storage.histories import ROOMY, number_id
from tests.support.storage.step_histories import GROUPS, World, opened_group

SECOND_NS: Final = 1_000_000_000


class Payments:
    """Groups with transit accounts between 0 and 1. Group 0 pays from an account that may owe 50."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack, self._last_id = folder, stack, 0
        self.machines = [
            stack.enter_context(opened_group(folder / str(group), group, ROOMY)) for group in range(GROUPS)
        ]
        self.world = World(self.machines, seed=0)
        self.time_ns = max(machine.ledger_state.last_timestamp_ns for machine in self.machines)
        first = self.payment(1)
        self.log_step(StepCommand(Step.RESERVE, 0, first))
        self.log_step(StepCommand(Step.DECIDE, 1, first, (1,)))
        self.log_step(StepCommand(Step.COMMIT, 0, first, (1,)))

    def tick(self) -> int:
        self.time_ns += SECOND_NS
        return self.time_ns

    def payment(self, amount: int, transfer_id: bytes = b"") -> PlannedTransaction:
        self._last_id += 1
        debit, credit = self.world.accounts[0][2], self.world.accounts[1][0]
        event = Event(transfer_id or number_id(self._last_id), Kind.POST, debit, credit, amount, ledger=1)
        return build_transaction(pack(event), TransactionPlan((LegGroups(0, 1),), 1))

    def log_step(self, command: StepCommand) -> tuple[int, int]:
        """Log an ordinary step, and return the state and the flags of the response."""
        steps = build_steps([command])._replace(compact=True)
        record = encode_log_record(
            RecordKind.STEPS, steps.rows.tobytes(), timestamp_ns=self.tick(), callers=[], extra=encode_steps(steps)
        )
        responses: StepResponses = self.world.log(command.group, record)
        return int(responses.entries["state"][0]), int(responses.entries["flags"][0])

    def log_runs(self, group: int, *parts: Run | Settlement) -> RunResults:
        results: RunResults = self.world.log(group, encode_run_record(build_request(*parts), self.tick()))
        return results

    def reserve_and_decide(self, *payments: PlannedTransaction) -> Settlement:
        rows = [payment.rows for payment in payments]
        reserved = self.log_runs(0, Run(Step.RESERVE, 0, 1, rows))
        decided = self.log_runs(1, Run(Step.DECIDE, 0, 1, rows, reserved.first_timestamp_ns + len(rows) - 1))
        assert not len(reserved.skipped) and not len(decided.skipped)
        return Settlement(reserved.first_position, reserved.first_timestamp_ns, decided.first_timestamp_ns, len(rows))

    def stop(self) -> None:
        for machine in self.machines:
            machine.close()
        self._stack.close()
