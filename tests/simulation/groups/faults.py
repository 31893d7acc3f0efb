"""Injected bugs in the cross-group protocol. Each removes one rule, and the simulation must detect it."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import numpy as np

from engine.commit_driver.items import RunsItem
from engine.core.cross_group.driver import ROUTER_CONTEXT, DriverContext, next_steps
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.runs.results import NONE_SKIPPED, RunResults
from engine.core.cross_group.states import State, Step, StepCommand, TransactionState
from engine.core.cross_group.step_record import StepRecord, build_steps, decode_steps, encode_steps, join_steps
from engine.core.cross_group.step_responses import blank_step_responses
from engine.core.formats.records import Kind
from engine.core.reshard_history import ReshardView
from engine.service.pipeline.cross_group_pause import CrossGroupPause
from engine.service.pipeline.kinds import RUNS, STEPS
from engine.service.pipeline.leader import Pipeline
from engine.service.pipeline.steps import slice_steps
from engine.storage.apply.record_stager import RecordStager, StagedRecord
from engine.storage.cross_group.open_queries import OpenTransactionQueries

KIND_SHIFT = np.uint64(16)
BYTE = np.uint64(0xFF)
LATER = (Step.COMMIT, Step.HOLD, Step.RELEASE)


def answer_without_logging(answer: Callable[[Pipeline, Any], bool]) -> AbstractContextManager[Any]:
    """Let `answer` store the results of a submission, and return True, in place of logging it."""
    admit = Pipeline.admit

    def admit_unless_answered(pipeline: Pipeline, submission: Any) -> None:
        if answer(pipeline, submission):
            asyncio.get_running_loop().call_soon(submission.end, None)
        else:
            admit(pipeline, submission)

    return mock.patch.object(Pipeline, "admit", admit_unless_answered)


def answered_unlogged(step: Step, state: State) -> AbstractContextManager[Any]:
    """Make groups respond to this step of plain transfers without logging it."""

    def answer(pipeline: Pipeline, submission: Any) -> bool:
        if submission.kind is not STEPS:
            return False
        record = submission.items.record
        kinds = (record.rows[:, 15] >> KIND_SHIFT) & BYTE
        plain = (
            (record.steps["step"] == step).all() and (record.steps["legs"] == 1).all() and (kinds == Kind.POST).all()
        )
        if not plain or len(record.amounts):
            return False
        answers = blank_step_responses(len(record.steps))
        answers.entries["state"], answers.entries["reason"] = state, record.steps["reason"]
        answers.entries["digest"], answers.entries["timestamp"] = record.steps["digest"], pipeline._clock_ns()
        submission.results = [answers]
        return True

    return answer_without_logging(answer)


def decision_not_logged() -> AbstractContextManager[Any]:
    """Make the coordinator respond POSTED without logging the decision."""
    return answered_unlogged(Step.DECIDE, State.POSTED)


def tombstone_skipped() -> AbstractContextManager[Any]:
    """Make the coordinator acknowledge an ABORT without logging the tombstone."""
    return answered_unlogged(Step.ABORT, State.TOMBSTONE)


@contextmanager
def plan_not_checked() -> Iterator[None]:
    """Disable plan checks in both groups and drivers.

    A group applies COMMIT, HOLD and RELEASE to its open plan regardless of the plan they name. A driver assumes that
    every reported state is for its own plan.
    """
    stage = RecordStager._stage_steps

    def stage_for_open_plans(self: RecordStager, staged: StagedRecord) -> Any:
        found = decode_steps(staged.record.rows, staged.record.extra)
        queries = OpenTransactionQueries(self._ledger_state, self._loader.transaction_states, self._journal)
        opened = {
            entry.stored_state.transaction.transaction_id: entry.stored_state
            for entry in queries.list_open_transactions(-1, 1 << 16)
        }
        parts = [slice_steps(found, at, at + 1) for at in range(len(found.steps))]
        changed = join_steps([of_open_plan(part, opened, self._ledger_state.group) for part in parts])
        staged.record = staged.record._replace(rows=changed.rows, extra=encode_steps(changed))
        staged.row_count = len(changed.rows)
        return stage(self, staged)

    def steps(
        own: PlannedTransaction, states: Mapping[int, TransactionState], facts: DriverContext = ROUTER_CONTEXT
    ) -> tuple[StepCommand, ...]:
        return next_steps(own, {group: logged._replace(transaction=own) for group, logged in states.items()}, facts)

    with (
        mock.patch.object(RecordStager, "_stage_steps", stage_for_open_plans),
        mock.patch("engine.service.cross_group.recovery.worker.next_steps", steps),
        mock.patch("engine.core.cross_group.rule_cache.next_steps", steps),
    ):
        yield


def of_open_plan(part: StepRecord, opened: Mapping[bytes, TransactionState], group: int) -> StepRecord:
    """Rewrite a step to use the plan that its group has open for the same id."""
    one = part.steps[0]
    logged = opened.get(one["chain_id"].tobytes())
    if logged is None or one["step"] not in LATER or one["digest"].tobytes() == logged.transaction.digest:
        return part
    step = Step(one["step"])
    amounts = () if step is Step.RELEASE else logged.amounts
    return build_steps([StepCommand(step, group, logged.transaction, amounts)], [int(one["time"])])


def worker_does_not_ask() -> AbstractContextManager[Any]:
    """Make a recovery worker commit a prepared transaction without asking the coordinator."""

    def steps(
        own: PlannedTransaction, states: Mapping[int, TransactionState], facts: DriverContext = ROUTER_CONTEXT
    ) -> tuple[StepCommand, ...]:
        mine = states.get(facts.worker_group) if facts.worker_group is not None else None
        if mine is None or mine.state is not State.RESERVED or own.coordinator in states or own.reservation_legs:
            return next_steps(own, states, facts)
        return (StepCommand(Step.COMMIT, facts.worker_group or 0, own, mine.amounts, mine.given_back),)

    return mock.patch("engine.service.cross_group.recovery.worker.next_steps", steps)


@contextmanager
def accounts_move_at_once() -> Iterator[None]:
    """Make a group cut over while its accounts still have open cross-group transactions."""

    async def begin(self: CrossGroupPause, group: int) -> None:
        self._pause(group)

    with (
        mock.patch.object(CrossGroupPause, "pause_and_drain", begin),
        mock.patch("engine.core.apply.batch.can_apply_cutover", lambda ledger_state, cut: True),
    ):
        yield


def old_places_kept() -> AbstractContextManager[Any]:
    """Make groups read transfers from before a cutover as if their accounts had not moved."""
    return mock.patch.object(ReshardView, "remap_sides", lambda self, rows, positions, sides: sides)


def decide_run_not_logged() -> AbstractContextManager[Any]:
    """Make the coordinator accept DECIDE runs without logging them."""

    def answer(pipeline: Pipeline, submission: Any) -> bool:
        if submission.kind is not RUNS or submission.items.kinds != 1 << Step.DECIDE:
            return False
        submission.results = RunResults(pipeline._machine.ledger_state.next_position, pipeline._clock_ns())
        return True

    return answer_without_logging(answer)


def skips_ignored(ignoring_step: Step) -> AbstractContextManager[Any]:
    """Make a router treat the transfers that a group skipped in runs of this step as accepted."""
    receive = RunsItem.receive

    def ignore_skips(self: RunsItem, results: Any) -> None:
        is_ignored = isinstance(results, RunResults) and ignoring_step in self.step_kinds
        receive(self, results._replace(skipped=NONE_SKIPPED) if is_ignored else results)

    return mock.patch.object(RunsItem, "receive", ignore_skips)


def skipped_transfer_settled() -> AbstractContextManager[Any]:
    """Make a router settle the transfers that the coordinator skipped."""
    return skips_ignored(Step.DECIDE)


def skipped_transfer_decided() -> AbstractContextManager[Any]:
    """Make a router have the coordinator post the transfers that the participant skipped."""
    return skips_ignored(Step.RESERVE)


GROUP_FAULTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "decision-not-logged": decision_not_logged,
    "tombstone-skipped": tombstone_skipped,
    "plan-not-checked": plan_not_checked,
    "worker-does-not-ask": worker_does_not_ask,
    "accounts-move-at-once": accounts_move_at_once,
    "old-places-kept": old_places_kept,
    "decide-run-not-logged": decide_run_not_logged,
    "skipped-transfer-settled": skipped_transfer_settled,
    "skipped-transfer-decided": skipped_transfer_decided,
}
