"""Posts a batch with `strict_order`, so that every account sees its transfers in the order of the batch.

**The problem.** `batch_order` keeps only the order that can change an outcome. Transfers that cannot be refused, such
as the forced transfers of an old ledger, may overtake each other, and a statement then shows balances that never were.

**The steps.**

1. The router divides the batch into stages. Two transfers with a common account or id get different stages, unless one
   group runs both and therefore keeps their order.
2. It posts a stage, and waits for its outcomes and its final steps. A statement by value date lists the entries of one
   date in the order in which the account's group committed them, so the outcomes alone would not be enough.
3. If a transfer gets a retryable fault, all transfers that have not been sent get that fault too.

**The invariant.** A transfer is sent only after every earlier transfer of its accounts has ended in all groups, or
after those transfers in the same request.

**After a crash.** Nothing is stored for the order. Because of the invariant, the transfers that a group has logged wait
for no others. A retry sends them together first, so it makes progress even if the whole batch outlasts every deadline.

**Example.** A batch alternates ten deposits from another group with ten withdrawals in the customer's own group. It has
twenty stages. The same rows for a hundred customers with separate counterparties also have twenty stages.
"""

import asyncio
from contextlib import suppress
from typing import Final

import numpy as np

from engine.core.routing.batch_dependencies import BatchDependencies
from engine.rpc.faults import CallFailed, Reason, unavailable
from router.cross_group.claims import find_known_rows
from router.posting.batch import BatchContext
from router.posting.batch_order import UNORDERED_SIDES, PostRows, is_retried
from router.posting.classify import NO_ROWS, RowIndexes, expand_to_chains, split_by_group_pair, split_by_key
from router.posting.transitions import Event, RowState

STAGES_WITHOUT_LOOKUP_MAX: Final = 16
"""Before it sends more stages than this, the router looks up which transfers an earlier attempt has logged."""
_UNFINISHED: Final = unavailable(
    Reason.DEADLINE_PASSED,
    "this batch has strict_order, and did not finish in time; send the transfers without an outcome again, in the same "
    "order and with the same ids",
)


async def post_in_strict_order(context: BatchContext, post: PostRows) -> None:
    """Give each of the context's rows an outcome or a fault, or report its stale route."""
    posting, is_unsent = context.posting, np.zeros(len(context.transfers), np.bool_)
    is_unsent[context.rows] = True
    stages, known_rows = _list_stages(context, context.rows), NO_ROWS
    if len(stages) > STAGES_WITHOUT_LOOKUP_MAX and len(known_rows := await _find_logged_rows(context)):
        stages = [known_rows, *_list_stages(context, np.setdiff1d(context.rows, known_rows))]
    for rows in stages:
        is_unsent[rows], abandoned_count = False, context.network.lanes.background.left_to_recovery
        await post(rows, False, rows is known_rows)
        # The caller must repeat the transfers with open final steps, or its retry could overtake them.
        if len(decided_rows := await _find_uncommitted_rows(context, rows, abandoned_count)):
            posting.mark_logged(decided_rows)
            posting.fail(decided_rows, _UNFINISHED)
        faults = posting.collect_faults()
        if fault := next(
            filter(is_retried, (faults[row] for row in rows.tolist() if row in faults) if faults else ()), None
        ):
            posting.give_up(np.flatnonzero(is_unsent | posting.mask(RowState.STALE)), fault)
            return
        if (posting.states[rows] == RowState.STALE.value).any():
            posting.report(Event.STALE_ROUTE, np.flatnonzero(is_unsent))
            return


def _list_stages(context: BatchContext, rows: RowIndexes) -> list[RowIndexes]:
    if not len(rows):
        return []
    sides = context.sides.take(rows, axis=0)
    if context.routed_by_map is not None:  # A bucket's group can pass over a transfer that it must redirect or fund.
        sides[context.routed_by_map[rows]] = UNORDERED_SIDES
    dependencies = BatchDependencies(context.transfers.take(rows, axis=0), sides)
    dependencies.order_by_accounts()
    return list(split_by_key(rows, dependencies.assign_stages(is_strict=True)))


async def _find_logged_rows(context: BatchContext) -> RowIndexes:
    """Return the chains that one of their groups has logged, or none if a group cannot be queried."""
    with suppress(CallFailed):
        pairs = split_by_group_pair(context.rows, context.sides)
        rows = np.sort(np.concatenate([await find_known_rows(context, pair_rows) for pair_rows in pairs]))
        return expand_to_chains(context.transfers, rows)
    return NO_ROWS


async def _find_uncommitted_rows(context: BatchContext, rows: RowIndexes, abandoned_count: int) -> RowIndexes:
    """Wait for the final steps in a stage's groups. If they fail or are late, return the stage's decided transfers.

    `abandoned_count` is the number of transfers that the router had left to recovery workers before the stage.
    """
    background = context.network.lanes.background
    with suppress(TimeoutError):
        async with asyncio.timeout_at(context.deadline_s):
            await background.flush(np.unique(context.sides[rows]).tolist())
            if background.left_to_recovery == abandoned_count:
                return rows[:0]
    decided_rows: RowIndexes = rows[context.posting.results["outcome"][rows] != 0]
    return decided_rows
