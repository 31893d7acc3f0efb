"""Both Python clients notice that a ledger code has passed to another ledger."""

import asyncio
from decimal import Decimal

import pytest

from postingengine import AsyncClient, Client, ledger_codes, reading, sync
from postingengine.v1.posting_service_pb2 import ListLedgersResponse
from tests.support.apps.gateway_fakes import build_fault


class Cluster:
    """Lists one ledger with the code USD."""

    def __init__(self):
        self.number, self.scale, self.reads, self.is_down = 1, 2, 0, False

    async def read(self, *_):
        self.reads += 1
        await asyncio.sleep(0)
        if self.is_down:
            raise build_fault("UNAVAILABLE")
        return ListLedgersResponse(ledgers=[{"ledger": self.number, "code": "USD", "scale": self.scale}])


@pytest.fixture
def cluster(monkeypatch):
    """Return the cluster behind all clients, whose cached codes expire at once."""
    cluster = Cluster()
    monkeypatch.setattr(reading.ClientReader, "read", cluster.read)
    for module in (ledger_codes, sync):
        monkeypatch.setattr(module, "CODES_AGE_S_MAX", -1)
    return cluster


async def test_concurrent_calls_share_one_refresh_of_the_expired_currency_code_cache(cluster):
    client = AsyncClient("127.0.0.1:1")
    assert await client.minor(Decimal(1), "USD") == 100
    cluster.number, cluster.scale = 2, 4
    assert await asyncio.gather(*(client.minor(Decimal(1), "USD") for _ in range(5))) == [10_000] * 5
    assert cluster.reads == 2
    cluster.is_down = True
    assert await client.minor(Decimal(1), "USD") == 10_000
    await client.close()


def test_sync_client_refreshes_its_currency_code_cache_and_keeps_it_during_an_outage(cluster):
    with Client("127.0.0.1:1") as client:
        assert client.minor(Decimal(1), "USD") == 100
        cluster.number, cluster.scale = 2, 4
        assert client.minor(Decimal(1), "USD") == 10_000
        cluster.is_down = True
        assert client.minor(Decimal(1), "USD") == 10_000
