"""Reports the outcomes of many single transfers whose ids are already finished, without a driver for each.

A large batch that is sent again, or that reuses its ids, needs no step that changes anything. The router queries the
groups with arrays instead, and reports a transfer in two cases:

- Both groups have applied this transfer. The result is a replay.
- One group has applied a different single transfer with the id, and no group has anything else. The result is a
  conflict, because that group will never accept this transfer.

These states are permanent, so no concurrent driver can change the result. All other transfers need a driver.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import numpy as np

from engine.commit_driver.items import QueriesItem
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.excerpts import PROBE_ATTEMPT
from engine.core.cross_group.plan import find_first_differences
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_record import Sides, StepRecord, build_batched_steps, select_steps
from engine.core.cross_group.step_responses import OTHER_TRANSACTION, StepResponses
from engine.core.formats.records import RECORD_BYTES, Words
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.routing.row_copies import mask_undecided
from engine.messages.responses import Results, empty_results
from engine.rpc.faults import CallFailed
from router.posting.batch import BatchContext
from router.posting.classify import RowIndexes

ROWS_MIN: Final = 128
"""Fewer transfers go straight to their drivers, which saves a round trip."""
QUERY_ROWS_MAX: Final = 2048
_HEAD_BYTES: Final = 16
"""The size of an encoded single transfer's plan, whose second 16-bit field is the coordinator."""
_IS_APPLIED: Final = np.isin(np.arange(256), (State.POSTED, State.COMMITTED, State.HELD))


async def report_stored_outcomes(
    context: BatchContext, rows: RowIndexes, other_groups: Collection[int] = ()
) -> RowIndexes:
    """Store the outcomes of finished `rows`, and return the others. All must be unlinked, with the same groups.

    `other_groups` may have the ids for different transfers (`claims`).
    """
    if len(rows) < ROWS_MIN:
        return rows
    with suppress(CallFailed):  # The drivers meet the fault too, and report it.
        for start in range(0, len(rows), QUERY_ROWS_MAX):
            await _query(context, rows[start : start + QUERY_ROWS_MAX], other_groups)
    return rows[mask_undecided(context.posting.results[rows])]


def _build_probes(transfers: Words, sides: Sides) -> StepRecord:
    record = build_batched_steps(transfers, sides, batched_digests(transfers, sides), Step.ASK)
    record.steps["attempt"] = PROBE_ATTEMPT
    return record


async def _query(context: BatchContext, rows: RowIndexes, other_groups: Collection[int]) -> None:
    transfers, sides, lanes = context.transfers.take(rows, axis=0), context.sides[rows], context.network.lanes
    record = _build_probes(transfers, sides)
    records = {group: _build_probes(transfers, np.full_like(sides, group)) for group in other_groups}
    records |= dict.fromkeys(sides[0].tolist(), record)
    items = {group: QueriesItem(context.origin, probes, is_open=False) for group, probes in records.items()}
    for group, item in items.items():
        lanes[group].put(item)
    responses = {group: await item.wait() for group, item in items.items()}
    outcomes = _find_conflicts(transfers, list(responses.values()))
    is_replay = np.full(len(rows), len(items) > 1 and not other_groups)
    for entries, *_ in responses.values():
        is_replay &= _IS_APPLIED[entries["state"]] & (entries["flags"] & OTHER_TRANSACTION == 0)
    for group, (entries, *_) in responses.items():
        context.posting.note_log_index(group, items[group].log_index)
        is_decider = is_replay & (sides[:, 1] == group)
        outcomes[is_decider] = 0, 0, Outcome.POSTED, ResultFlag.REPLAYED, group
        for field in ("position", "timestamp"):
            outcomes[field][is_decider] = entries[field][is_decider]
        if (is_participant := is_replay & ~is_decider).any():
            await _count_retries(context, group, select_steps(record, is_participant))
    has_outcome = outcomes["outcome"] != 0
    context.posting.store_outcomes(rows[has_outcome], outcomes[has_outcome])


async def _count_retries(context: BatchContext, participant: int, queries: StepRecord) -> None:
    """Repeat the RESERVE steps of applied transfers, because a transfer's history counts those as its retries."""
    steps = queries.steps.copy()
    steps["step"], steps["attempt"] = Step.RESERVE, 0
    item = QueriesItem(context.origin, queries._replace(steps=steps), is_open=False)
    context.network.lanes[participant].put(item)
    await item.wait()


def _find_conflicts(transfers: Words, responses: list[StepResponses]) -> Results:
    """Return a result for each transfer, which has an outcome if the id belongs to a different applied transfer."""
    outcomes, is_unclear = empty_results(len(transfers)), np.zeros(len(transfers), np.bool_)
    for entries, _, _, transactions in responses:
        is_taken = _IS_APPLIED[entries["state"]] & (entries["chain_bytes"] == _HEAD_BYTES + RECORD_BYTES)
        is_unclear |= (entries["state"] != 0) & ~is_taken
        encoded = np.frombuffer(transactions, np.uint8)[is_taken.repeat(entries["chain_bytes"])]
        encoded = encoded.reshape(-1, _HEAD_BYTES + RECORD_BYTES)
        conflicts = find_first_differences(transfers[is_taken].view(np.uint8), encoded[:, _HEAD_BYTES:])
        # The same transfer may have run under another plan, and two groups may have different transfers.
        earlier_conflicts = outcomes["outcome"][is_taken]
        is_unclear[is_taken] |= (conflicts == 0) | ((earlier_conflicts != 0) & (earlier_conflicts != conflicts))
        outcomes["outcome"][is_taken], outcomes["group"][is_taken] = conflicts, encoded.view("<u2")[:, 1]
    outcomes["outcome"][is_unclear] = 0
    return outcomes
