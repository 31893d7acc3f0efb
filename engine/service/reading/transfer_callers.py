"""ReadCallers: reports which callers sent stored transfers, so that a router can tell who placed a reservation."""

from functools import partial

import numpy as np

from engine.core.formats.records import Words
from engine.messages.message_codec import ids_to_words
from engine.peer.v1.peer_service_pb2 import PossibleCallers, ReadCallersRequest, ReadCallersResponse
from engine.service.reading.accounts import require_ids
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.transfers import BATCH_IDS_MAX
from engine.service.replica import Replica
from engine.storage.reading.caller_lookup import list_possible_callers
from engine.storage.reading.transfer_lookup import look_up_ids
from postingengine.v1.types_pb2 import Consistency


async def read_transfer_callers(
    replica: Replica, request: ReadCallersRequest, deadline_s: float
) -> ReadCallersResponse:
    """Return the callers that may have sent each transfer's first step in this group. Raises `CallFailed`."""
    require_ids(request.ids)
    ids, response = ids_to_words(request.ids), ReadCallersResponse()
    for start in range(0, len(ids), BATCH_IDS_MAX):
        job = partial(_read_names, replica, ids[start : start + BATCH_IDS_MAX].copy())
        name_lists = await replica.read(CURRENT_STATE if start else Consistency(), deadline_s, job)
        response.callers.extend(PossibleCallers(names=names) for names in name_lists)
    return response


def _read_names(replica: Replica, ids: Words) -> list[list[str]]:
    records = look_up_ids(replica.machine, ids)
    name_lists = list_possible_callers(replica.machine.store.journal, records.positions.astype(np.uint64))
    by_item = dict(zip(records.items.tolist(), name_lists, strict=True))
    return [by_item.get(item, []) for item in range(len(ids))]
