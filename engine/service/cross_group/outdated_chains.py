"""Finds the RESERVE steps of chains that a router has planned without knowing of an account split.

This is not part of the kernel's route rule, because it depends on the sender: a recovery worker must be able to finish
a chain that another group has already prepared under the old plan.
"""

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.step_checks import NO_SINGLE_GROUP, find_single_groups
from engine.core.cross_group.step_record import StepRecord, view_step_arrays
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED
from engine.core.settings import ChainRouting
from engine.service.callers import get_chain_routing
from engine.service.replica import Replica

Mask = npt.NDArray[np.bool_]


def mask_outdated_chains(replica: Replica, record: StepRecord) -> Mask | None:
    """Return a mask of the RESERVE steps of chains that belong in a single group, or None if there are none.

    Such a step comes from a router that has missed a split. If this group refused the step, reads would show that
    refusal, although a retry through another router would skip this group and could be posted.
    """
    steps, rows = record.steps, record.rows
    if len(steps) == len(rows) or get_chain_routing(replica) is not ChainRouting.ON:
        return None
    ledger_state, is_anchor = replica.machine.ledger_state, np.zeros((len(rows), 2), np.bool_)
    groups = np.empty(len(steps), np.int64)
    if not find_single_groups(ledger_state.tables, *view_step_arrays(record), is_anchor, groups):
        return None
    is_outdated: Mask = groups != NO_SINGLE_GROUP
    starts, is_dependent = steps["first_row"], (rows[:, FOLLOWED] | rows[:, FOLLOWED + 1]) != 0
    # A chain with originals crosses groups on every map, unless they all ran entirely in its anchors' home group.
    homes = ledger_state.find_homes(rows[:, DEBIT : CREDIT + 2].reshape(-1, 2)).reshape(-1, 2)
    may_use_originals = np.logical_or.reduceat(is_anchor.any(axis=1), starts) & (steps["decider"] == groups)
    must_cross = (is_anchor & (homes != groups.repeat(steps["rows"])[:, None])).any(axis=1)
    must_cross |= is_dependent & ~may_use_originals.repeat(steps["rows"])
    must_cross[record.amounts["row"][record.amounts["original_coordinator"] != 0]] = True
    is_outdated &= ~np.logical_or.reduceat(must_cross, starts)
    return is_outdated if is_outdated.any() else None
