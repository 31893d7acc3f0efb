"""Utilities for reads that overlap an open cross-group transaction."""

from typing import Any

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from tests.support.service.peer_groups import Groups


async def decide(groups: Groups, chain: PlannedTransaction, state: State = State.POSTED) -> int:
    """Make group 1 decide a transaction that group 0 has prepared, and return the decision's timestamp."""
    (logged,) = await groups.send(1, StepCommand(Step.DECIDE, 1, chain, (5,)))
    assert logged is not None
    assert logged.state is state
    return logged.timestamp_ns


def told(chain: PlannedTransaction, decided: int) -> Any:
    return build_steps([StepCommand(Step.COMMIT, 0, chain, (5,))], [decided])
