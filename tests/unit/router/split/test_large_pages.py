"""Tests that the router does not mistake the time that a large page takes for a group's slow clock."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from postingengine.v1.finding_pb2 import ListAccountsResponse
from router.split.reads import CLOCK_WAIT_THRESHOLD_S, SplitAccountReader
from tests.simulation.virtual_loop import virtually

SNAPSHOT_NS, NOW = 7, 0


@pytest.mark.parametrize(("size", "expected_reads"), [(10, [SNAPSHOT_NS, NOW]), (4000, [SNAPSHOT_NS])])
def test_page_is_read_once_more_only_if_its_snapshot_is_slow_for_its_size(size, expected_reads):
    page, reads = ListAccountsResponse(), []
    for number in range(size):
        page.accounts.add(state={"account": {"id": number.to_bytes(16)}}, read_at={"as_of": SNAPSHOT_NS})

    async def list_at(snapshot_ns):
        reads.append(snapshot_ns)
        await asyncio.sleep(2 * CLOCK_WAIT_THRESHOLD_S)
        return page

    reader = SplitAccountReader(Mock(), lambda: [0, 1])
    assert virtually(reader.list_accounts(page, list_at, AsyncMock(), deadline_s=10.0), to_the_end=True) == page
    assert reads == expected_reads
