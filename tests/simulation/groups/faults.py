"""Injected bugs in the cross-group protocol. Each removes one rule, and the simulation must detect it."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any
from unittest import mock

import numpy as np

from engine.core.cross_group.driver import ROUTER, Facts, next_steps
from engine.core.cross_group.plan import Chain
from engine.core.cross_group.states import ChainState, Order, State, Step
from engine.core.cross_group.step_record import StepRecord, decode_steps, join_steps, steps_of
from engine.core.cross_group.step_responses import blank_answers
from engine.core.records import Kind
from engine.core.reshard_history import Relaid
from engine.service.api import transaction_steps
from engine.service.writing.cross_group_pause import ChainPause
from engine.service.writing.step_queue import slice_steps
from engine.storage.state_machine import StateMachine

KIND_SHIFT = np.uint64(16)
BYTE = np.uint64(0xFF)
LATER = (Step.COMMIT, Step.HOLD, Step.RELEASE)


def answered_unlogged(step: Step, state: State) -> AbstractContextManager[Any]:
    """Make groups respond to this step of plain transfers without logging it."""
    logged = transaction_steps._logged

    async def answer(replica: Any, record: StepRecord, caller: Any, deadline_s: float) -> transaction_steps.Stepped:
        kinds = (record.rows[:, 15] >> KIND_SHIFT) & BYTE
        plain = (
            (record.steps["step"] == step).all() and (record.steps["legs"] == 1).all() and (kinds == Kind.POST).all()
        )
        if not plain or len(record.amounts):
            return await logged(replica, record, caller, deadline_s)
        answers = blank_answers(len(record.steps))
        answers.answers["state"], answers.answers["reason"] = state, record.steps["reason"]
        answers.answers["digest"], answers.answers["timestamp"] = record.steps["digest"], replica.now_ns()
        return transaction_steps.Stepped(answers, 0)

    return mock.patch.object(transaction_steps, "_logged", answer)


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
    judge, machines = StateMachine._judge, list[StateMachine]()

    def judge_by(self: StateMachine, *record: Any) -> Any:
        machines[:] = [self]
        return judge(self, *record)

    def decode(rows: Any, payload: Any) -> StepRecord:
        found = decode_steps(rows, payload)
        if not machines:  # This is a prefetch, which contains no such step.
            return found
        opened = {one.logged.chain.chain_id: one.logged for one in machines[0].open_chains(-1, 1 << 16)}
        parts = [slice_steps(found, at, at + 1) for at in range(len(found.steps))]
        return join_steps([of_open_plan(part, opened, machines[0].book.group) for part in parts])

    def steps(own: Chain, states: Mapping[int, ChainState], facts: Facts = ROUTER) -> tuple[Order, ...]:
        return next_steps(own, {group: logged._replace(chain=own) for group, logged in states.items()}, facts)

    with (
        mock.patch.object(StateMachine, "_judge", judge_by),
        mock.patch("engine.storage.state_machine.decode_steps", decode),
        mock.patch("engine.service.recovery.worker.next_steps", steps),
        mock.patch("router.cross_group.general_driver.next_steps", steps),
    ):
        yield


def of_open_plan(part: StepRecord, opened: Mapping[bytes, ChainState], group: int) -> StepRecord:
    """Rewrite a step to use the plan that its group has open for the same id."""
    one = part.steps[0]
    logged = opened.get(one["chain_id"].tobytes())
    if logged is None or one["step"] not in LATER or one["digest"].tobytes() == logged.chain.digest:
        return part
    step = Step(one["step"])
    amounts = () if step is Step.RELEASE else logged.amounts
    return steps_of([Order(step, group, logged.chain, amounts)], [int(one["time"])])


def worker_does_not_ask() -> AbstractContextManager[Any]:
    """Make a recovery worker commit a prepared transaction without asking the coordinator."""

    def steps(own: Chain, states: Mapping[int, ChainState], facts: Facts = ROUTER) -> tuple[Order, ...]:
        mine = states.get(facts.holder) if facts.holder is not None else None
        if mine is None or mine.state is not State.RESERVED or own.decider in states or own.holds:
            return next_steps(own, states, facts)
        return (Order(Step.COMMIT, facts.holder or 0, own, mine.amounts, mine.given_back),)

    return mock.patch("engine.service.recovery.worker.next_steps", steps)


@contextmanager
def accounts_move_at_once() -> Iterator[None]:
    """Make a group cut over while its accounts still have open cross-group transactions."""

    async def begin(self: ChainPause, group: int) -> None:
        self._stop(group)

    with (
        mock.patch.object(ChainPause, "begin", begin),
        mock.patch("engine.core.apply_batch.may_cut", lambda book, cut: True),
    ):
        yield


def old_places_kept() -> AbstractContextManager[Any]:
    """Make groups read transfers from before a cutover as if their accounts had not moved."""
    return mock.patch.object(Relaid, "sides", lambda self, rows, positions, sides: sides)


GROUP_FAULTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "decision-not-logged": decision_not_logged,
    "tombstone-skipped": tombstone_skipped,
    "plan-not-checked": plan_not_checked,
    "worker-does-not-ask": worker_does_not_ask,
    "accounts-move-at-once": accounts_move_at_once,
    "old-places-kept": old_places_kept,
}
