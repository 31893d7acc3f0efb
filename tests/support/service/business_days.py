"""A cluster fixture and utilities for tests that close business days."""

import asyncio
from datetime import date

from engine.core.business_days import CloseDay, ClosedDay, decode_days
from engine.core.settings_change import encode_change
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.settings.ledgers import CHANGE_LEDGERS
from tests.support.clusters.running_cluster import CALL_S, Running

SOME_DAY = date(2026, 1, 1)


async def closed_at(cluster: Running, group: int, cut_ns: int, day: date = SOME_DAY) -> int:
    """Ask one group to close a business day, and return the cutoff of its last closed day."""
    request = ChangeLedgersRequest(cluster_id=cluster.config.cluster_id, group=group)
    request.change = encode_change(CloseDay(ClosedDay(day.toordinal(), cut_ns)))
    until_s = asyncio.get_running_loop().time() + CALL_S
    client = cluster.router._directory.client(group)
    answer = await client.call(CHANGE_LEDGERS, request.SerializeToString(), until_s, metadata=())
    return decode_days(ChangeLedgersResponse.FromString(answer).days).last_closed.cut_ns


async def close_now(cluster: Running, cut_ns: int, day: date = SOME_DAY, pause_s: float = 0.0) -> None:
    """Close a business day at an arbitrary cutoff time, in one group after the other."""
    for group in (0, 1):
        while await closed_at(cluster, group, cut_ns, day) != cut_ns:
            await asyncio.sleep(0.01)
        await asyncio.sleep(pause_s)
