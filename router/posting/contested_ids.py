"""Refuses or posts the rows whose ids this router has sent to other groups (`router.cross_group.claims`).

Those groups are queried first, and again for as long as a conflicting transfer is in progress. A row is refused if one
of them has logged its id for a different transfer, and is posted if none has. A failed query or the deadline gives
a fault.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import numpy as np

from engine.core.cross_group.driver import is_conflicting_chain
from engine.core.cross_group.plan import TransactionPlan, build_transaction, chain_starts, unpack_sides
from engine.core.cross_group.rounds.planning import NO_CLAIM
from engine.core.routing.row_copies import mask_undecided
from engine.pacing.backoff import Backoff
from engine.rpc.faults import CallFailed, Reason, unavailable
from router.cross_group.claims import find_id_conflicts
from router.cross_group.refusals import refuse_conflicting_chain
from router.cross_group.stored_outcomes import ROWS_MIN, report_stored_outcomes
from router.posting.background_work import run_concurrently
from router.posting.batch import BatchContext
from router.posting.classify import NO_ROWS, RowIndexes, expand_to_chains
from router.posting.state import PostingState
from router.posting.transitions import Event

CONFLICT_POLL_S_MIN: Final = 0.005
CONFLICT_POLL_S_MAX: Final = 0.1
"""The longest pause between checks of whether a conflicting transfer with the same id has ended."""
_ID_IN_PROGRESS: Final = unavailable(
    Reason.DEADLINE_PASSED,
    "another transfer with this id is in progress and its outcome is not known yet; this transfer was "
    "not posted; retry shortly",
)

GroupsToCheck: TypeAlias = dict[int, set[int]]
"""Maps a row to the groups that may have logged its id for a different transfer."""


async def post_contested(
    context: BatchContext,
    state: PostingState,
    rows: RowIndexes,
    groups_to_check: GroupsToCheck,
    post: Callable[[RowIndexes], Awaitable[None]],
) -> None:
    """Refuse the chains among `rows` whose ids are taken, and pass the others to `post`."""
    loop, backoff = asyncio.get_running_loop(), Backoff(CONFLICT_POLL_S_MIN, CONFLICT_POLL_S_MAX)
    posting, recent = context.posting, state.recent
    if context.claims is not None:  # The claims find these conflicts first.
        needs_claim = context.claims.groups[rows] != NO_CLAIM
        posting.report(Event.CLAIM_NEEDED, rows[needs_claim])
        rows = rows[~needs_claim]
    rows = await _refuse_finished_ids(context, rows, groups_to_check)
    while len(rows):
        transfers, sides = context.transfers[rows], context.sides[rows]
        claim, conflicts = state.claims.claim(transfers, sides)
        earlier_groups = recent.check_and_record(transfers, sides) if recent else {}
        for index in {*earlier_groups, *conflicts}:
            groups_to_check.setdefault(int(rows[index]), set()).update(
                conflicts.get(index, ()), earlier_groups.get(index, ())
            )
        waiting_indexes = expand_to_chains(transfers, np.array(sorted(conflicts), np.int64)) if conflicts else NO_ROWS
        claim.release(waiting_indexes)
        try:
            finished_rows, known_rows = await _refuse_conflicts(
                context, {row: groups_to_check[row] for row in rows.tolist() if groups_to_check.get(row)}
            )
            claim.release(np.flatnonzero(np.isin(rows, finished_rows)))
            postable_rows = np.setdiff1d(np.delete(rows, waiting_indexes), finished_rows)
            if recent and len(new_rows := np.setdiff1d(postable_rows, known_rows)):
                recent.overwrite(context.transfers[new_rows], context.sides[new_rows])
            if len(postable_rows):
                await post(postable_rows)
        finally:
            claim.release(None, posting.find_in_doubt(rows))
        if not len(rows := np.setdiff1d(rows[waiting_indexes], finished_rows)):
            return
        if loop.time() + backoff.next_s >= context.deadline_s:
            posting.fail(rows, _ID_IN_PROGRESS)
            return
        await asyncio.sleep(backoff.take_s())


async def _refuse_finished_ids(context: BatchContext, rows: RowIndexes, groups_to_check: GroupsToCheck) -> RowIndexes:
    """Refuse, as arrays, the single transfers whose ids belong to finished transfers. Return the other rows."""
    if len(rows) < ROWS_MIN:
        return rows
    starts, rows_by_groups = chain_starts(context.transfers), defaultdict[tuple[int, ...], list[int]](list)
    single_rows = np.intersect1d(rows, starts[np.diff(starts, append=len(context.transfers)) == 1])
    for row, sides in zip(single_rows.tolist(), context.sides[single_rows].tolist(), strict=True):
        rows_by_groups[*sides, *groups_to_check[row]].append(row)
    await asyncio.gather(
        *(report_stored_outcomes(context, np.array(share), groups[2:]) for groups, share in rows_by_groups.items())
    )
    return rows[mask_undecided(context.posting.results[rows])]


async def _refuse_conflicts(context: BatchContext, groups_to_check: GroupsToCheck) -> tuple[RowIndexes, RowIndexes]:
    """Refuse the chains whose ids other groups have logged for different transfers.

    Returns the rows that are finished, and all rows whose ids those groups know.
    """
    if not groups_to_check:
        return NO_ROWS, NO_ROWS
    try:
        conflicts, known_rows = await find_id_conflicts(context, groups_to_check)
    except CallFailed as error:  # The lookup is incomplete, so post none of these.
        rows = expand_to_chains(context.transfers, np.array(sorted(groups_to_check)))
        context.posting.fail(rows, error.fault)
        return rows, rows
    refusals = []
    for legs, owner in conflicts:
        sides = unpack_sides(context.sides[legs.start : legs.stop].tobytes())
        plan = TransactionPlan(sides, sides[-1].credit)
        own = build_transaction(context.transfers[legs.start : legs.stop].tobytes(), plan)
        if is_conflicting_chain(own, owner):
            refusals.append(refuse_conflicting_chain(context, legs.start, own, owner))
        else:
            context.posting.store_decision(legs.start, own, owner)
    await run_concurrently(refusals)
    return np.array([row for legs, _ in conflicts for row in legs], np.int64), np.array(sorted(known_rows), np.int64)
