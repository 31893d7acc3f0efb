"""Finds the callers that sent stored transfers, for the check of who may end a reservation."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from engine.core.caller_names import RECOVERY_CALLER_PREFIX
from engine.peer.v1.peer_service_pb2 import ReadCallersRequest, ReadCallersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.directory import ClusterDirectory
from router.reading.fan_out import CallerContext, GroupFanOut, gather_or_cancel

READ_CALLERS: Final = "/engine.peer.v1.PeerService/ReadCallers"


async def read_possible_callers(
    directory: ClusterDirectory, fan_out: GroupFanOut, transfers: Sequence[StoredTransfer], deadline_s: float
) -> list[Sequence[str]]:
    """Return the callers that may have sent each transfer, according to its group. Raises `CallFailed`.

    The list is empty if only the transfer's history can tell, because a recovery worker has finished the transfer.
    """
    items_by_group, name_lists = defaultdict[int, list[int]](list), list[Sequence[str]]([()] * len(transfers))
    for item, stored in enumerate(transfers):
        items_by_group[stored.group].append(item)

    async def read(group: int, items: list[int]) -> None:
        ids = [transfers[item].transfer.id for item in items]
        request = ReadCallersRequest(cluster_id=directory.config.cluster_id, group=group, ids=ids)
        data = await fan_out.call_leader(group, READ_CALLERS, request.SerializeToString(), CallerContext(deadline_s))
        for item, callers in zip(items, ReadCallersResponse.FromString(data).callers, strict=True):
            if not any(name.startswith(RECOVERY_CALLER_PREFIX) for name in callers.names):
                name_lists[item] = callers.names[:]

    await gather_or_cancel(*(read(group, items) for group, items in items_by_group.items()))
    return name_lists
