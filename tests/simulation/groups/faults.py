"""Planted faults of the protocol: each takes one rule out, and the simulation must find it."""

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
    """A group answers requests of just this step, for plain transfers, from memory, and forgets them."""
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
    """The coordinator answers POSTED without logging it."""
    return answered_unlogged(Step.DECIDE, State.POSTED)


def tombstone_skipped() -> AbstractContextManager[Any]:
    """The coordinator answers an ABORT, and does not log that it did."""
    return answered_unlogged(Step.ABORT, State.TOMBSTONE)


@contextmanager
def plan_not_checked() -> Iterator[None]:
    """COMMIT, HOLD and RELEASE are obeyed whatever plan they name, as if they named the one that is open here; and who
    drives a chain takes every state to be of its plan."""
    judge, machines = StateMachine._judge, list[StateMachine]()

    def judge_by(self: StateMachine, *record: Any) -> Any:
        machines[:] = [self]
        return judge(self, *record)

    def decode(rows: Any, payload: Any) -> StepRecord:
        found = decode_steps(rows, payload)
        if not machines:  # read ahead, where no such step is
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
    """One step, under the plan that its group has open for that id."""
    one = part.steps[0]
    logged = opened.get(one["chain_id"].tobytes())
    if logged is None or one["step"] not in LATER or one["digest"].tobytes() == logged.chain.digest:
        return part
    step = Step(one["step"])
    amounts = () if step is Step.RELEASE else logged.amounts
    return steps_of([Order(step, group, logged.chain, amounts)], [int(one["time"])])


def worker_does_not_ask() -> AbstractContextManager[Any]:
    """A recovery worker commits what its own log has reserved, without asking its coordinator."""

    def steps(own: Chain, states: Mapping[int, ChainState], facts: Facts = ROUTER) -> tuple[Order, ...]:
        mine = states.get(facts.holder) if facts.holder is not None else None
        if mine is None or mine.state is not State.RESERVED or own.decider in states or own.holds:
            return next_steps(own, states, facts)
        return (Order(Step.COMMIT, facts.holder or 0, own, mine.amounts, mine.given_back),)

    return mock.patch("engine.service.recovery.worker.next_steps", steps)


@contextmanager
def accounts_move_at_once() -> Iterator[None]:
    """A group gives accounts away, whatever of them waits for another group."""

    async def begin(self: ChainPause, group: int) -> None:
        self._stop(group)

    with (
        mock.patch.object(ChainPause, "begin", begin),
        mock.patch("engine.core.apply_batch.may_cut", lambda book, cut: True),
    ):
        yield


def old_places_kept() -> AbstractContextManager[Any]:
    """Transfers from before accounts moved are read as if these were where they had been."""
    return mock.patch.object(Relaid, "sides", lambda self, rows, positions, sides: sides)


GROUP_FAULTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "decision-not-logged": decision_not_logged,
    "tombstone-skipped": tombstone_skipped,
    "plan-not-checked": plan_not_checked,
    "worker-does-not-ask": worker_does_not_ask,
    "accounts-move-at-once": accounts_move_at_once,
    "old-places-kept": old_places_kept,
}
