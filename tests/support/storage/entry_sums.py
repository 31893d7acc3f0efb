"""Utilities for tests of summed account entries."""

import asyncio
import time
from typing import Any

import grpc

from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.types_pb2 import Int128
from tests.support.clusters.running_cluster import CALL_S, Running

CODE = 7


async def ask(cluster: Running, **fields: Any) -> SumEntriesResponse:
    """Call SumEntries and merge all pages into one response."""
    request, found = SumEntriesRequest(**{"ledger": 1, "code": CODE, **fields}), SumEntriesResponse()
    until_s = time.monotonic() + CALL_S
    while True:
        try:
            page = await cluster.node.admin.SumEntries(request, timeout=CALL_S)
        except grpc.aio.AioRpcError as error:  # On a busy machine, a group may be briefly unresponsive.
            if error.code() is not grpc.StatusCode.UNAVAILABLE or time.monotonic() > until_s:
                raise
            await asyncio.sleep(0.1)
            continue
        found.dated.extend(page.dated)
        found.accounts += page.accounts
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


def signed(sum_: Int128) -> int:
    total = sum_.low | sum_.high << 64
    return total - (1 << 128) if total >> 127 else total
