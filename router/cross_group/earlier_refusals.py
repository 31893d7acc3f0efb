"""Finds the refusal that a retried transfer got on its route from before an account was split.

A split removes groups from a route. A commit may have been refused in the payer's home group, while its retry would
now run in the payee's group alone, and get another outcome. With `unique_ids`, the claim shows that a
request is a retry. If the groups of its present route do not know it, the router then asks its accounts' other homes.
"""

import asyncio
from typing import Final

import numpy as np

from engine.commit_driver.items import Origin
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.transaction import (
    BucketUnderfunded,
    OriginalElsewhere,
    PlanWithdrawn,
    RouteDoubted,
    TransactionDriver,
)
from engine.core.cross_group.move_legs import read_caller_rows
from engine.core.cross_group.plan import LegGroups, TransactionPlan, build_transaction, chain_starts
from engine.core.cross_group.states import REFUSED_STATES, Step, StepCommand
from engine.core.cross_group.step_record import Sides
from engine.core.formats.records import RECORD_BYTES
from engine.rpc.faults import CallFailed, Fault, after_unknown
from router.cross_group.claims import look_up_ids
from router.cross_group.lookups import send_step
from router.posting.batch import Posting
from router.posting.classify import RowIndexes

_UNDECIDED: Final = (BucketUnderfunded, OriginalElsewhere, PlanWithdrawn, RouteDoubted)


async def report_earlier_refusals(
    posting: Posting,
    retried_rows: RowIndexes,
    homes: Sides,
    sides: Sides,
    lanes: Lanes,
    origin: Origin,
) -> list[int]:
    """Give each retried chain its refusal from an earlier route, or a fault, and return the indexes of those chains.

    `homes` and `sides` have each transfer's home groups and its present groups, shape (n, 2).
    """
    starts = chain_starts(transfers := posting.transfers)
    ends = np.append(starts[1:], len(transfers))
    moved_rows = retried_rows[(homes[retried_rows] != sides[retried_rows]).any(axis=1)]
    numbers = np.unique(np.searchsorted(starts, moved_rows, side="right") - 1)
    chains = {
        start: range(start, end) for start, end in zip(starts[numbers].tolist(), ends[numbers].tolist(), strict=True)
    }
    finished_rows = list[int]()

    async def report(rows: range) -> None:
        other_homes = {*homes[rows].flat} - {*sides[rows].flat}
        try:
            for group in sorted(map(int, other_homes)):
                if await _report_refusal(transfers[rows].tobytes(), rows.start, group, posting, lanes, origin):
                    finished_rows.extend(rows)
                    return
        except CallFailed as error:
            posting.fail(np.array(rows), after_unknown(error.fault))
            finished_rows.extend(rows)

    routes = {start: set(sides[rows].reshape(-1).tolist()) for start, rows in chains.items()}
    known_starts = await look_up_ids(transfers, lanes, origin, routes)
    await asyncio.gather(*(report(rows) for start, rows in chains.items() if start not in known_starts))
    return finished_rows


async def _report_refusal(
    rows: bytes, first_row: int, group: int, posting: Posting, lanes: Lanes, origin: Origin
) -> bool:
    """Finish a chain that `group` has refused, and return whether it has. Raises `CallFailed`."""
    probe = build_transaction(rows, TransactionPlan((LegGroups(group, group),) * (len(rows) // RECORD_BYTES), group))
    reply, _ = await send_step(lanes, origin, StepCommand(Step.ASK, group, probe))
    if isinstance(reply, Fault):
        raise CallFailed(reply)
    logged = reply.logged
    if logged is None or logged.state not in REFUSED_STATES or read_caller_rows(logged.transaction) != rows:
        return False
    driver = TransactionDriver(logged.transaction, lanes, origin)
    driver.states[group] = logged
    try:
        posting.store_decision(first_row, driver.own, await driver.drive_to_decision(), is_replay=True)
    except _UNDECIDED:
        return False
    return True
