"""Looks up the amounts that transfers have moved, if their groups did not report them with the outcomes."""

import asyncio
import logging
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES
from engine.core.formats.records import ID, Words, copy_word_pairs
from engine.messages.moved_amounts import ItemIndexes, copy_stored_amounts, start_moved_amounts
from engine.messages.responses import BatchResponse
from engine.rpc.faults import CallFailed
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.types_pb2 import Consistency, GroupLogIndex
from router.reading.fan_out import CallerContext, GroupFanOut

LOG: Final = logging.getLogger(__name__)


async def look_up_moved_amounts(
    fan_out: GroupFanOut,
    rows: Words,
    response: BatchResponse,
    is_open: npt.NDArray[np.bool_] | None,
    deadline_s: float,
) -> Words:
    """Return the amounts, shape (n, 2), that the transfers `rows` moved (see `engine.messages.moved_amounts`).

    An open amount is read from the group that stored the outcome. If that fails, it is left unknown, because the caller
    must still get its outcome.
    """
    moved, open_items = start_moved_amounts(rows, response.results, is_open)
    if not len(open_items):
        return moved
    log_indexes, groups = dict(response.log_indexes), response.results["group"][open_items]
    call_group = fan_out.bind_caller(CallerContext(deadline_s))

    async def look_up(group: int, items: ItemIndexes, consistency: Consistency) -> ItemIndexes:
        packed_ids = copy_word_pairs(rows[items], ID).tobytes()
        ids = [packed_ids[start : start + ID_BYTES] for start in range(0, len(packed_ids), ID_BYTES)]
        request = api.GetTransfersRequest(ids=ids, consistency=consistency)
        lookups = (await call_group("GetTransfers", group, request, api.GetTransfersResponse)).transfers
        return copy_stored_amounts(moved, response.results, items, (lookup.stored for lookup in lookups))

    async def look_up_in_group(group: int) -> None:
        items = open_items[groups == group]
        try:
            async with asyncio.timeout_at(deadline_s):
                if log_index := log_indexes.get(group):  # This read needs no replication round trip.
                    at_least = Consistency.AtLeast(log_indexes=[GroupLogIndex(group=group, log_index=log_index)])
                    items = await look_up(group, items, Consistency(at_least=at_least))
                if len(items):
                    await look_up(group, items, Consistency())
        except (CallFailed, TimeoutError) as error:
            LOG.debug("group %d did not report the amounts that it moved: %s", group, error)

    await asyncio.gather(*map(look_up_in_group, set(groups.tolist())))
    return moved
