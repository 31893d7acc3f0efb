"""Keeps an overdue reservation whose row is cold from delaying the recovery of other transactions."""

from collections.abc import Callable
from functools import partial
from typing import TypeVar

from engine.rpc.faults import CallFailed, Reason
from engine.service.applying.applier import Applier
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import POSITION_COLUMN, OpenReferences

T = TypeVar("T")


async def run_on_readable(
    applier: Applier, machine: StateMachine, job: Callable[[OpenReferences], T], references: OpenReferences
) -> T:
    """Run `job` on the apply thread with all references, or with only the hot ones if cold storage fails."""
    try:
        return await applier.run(partial(job, references))
    except CallFailed as error:
        if error.fault.reason != Reason.COLD_HISTORY_UNAVAILABLE:
            raise
    is_hot = references[:, POSITION_COLUMN] >= machine.store.cold.hot_start.position
    return await applier.run(partial(job, references[is_hot]))
