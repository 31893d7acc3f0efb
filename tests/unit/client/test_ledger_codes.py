"""Both Python clients notice that a ledger code has passed to another ledger."""

import asyncio
from decimal import Decimal

import pytest

from postingengine import AsyncClient, Client, Fault, reading
from postingengine.common import ledger_codes
from postingengine.v1.posting_service_pb2 import ListLedgersResponse
from tests.support.apps.gateway_fakes import build_fault


class Cluster:
    """Lists one ledger with the code USD."""

    def __init__(self):
        self.number, self.scale, self.reads, self.is_down = 1, 2, 0, False

    async def read(self, *_):
        self.reads += 1
        ledger = {"ledger": self.number, "code": "USD", "scale": self.scale}
        await asyncio.sleep(0)
        if self.is_down:
            raise build_fault("UNAVAILABLE")
        return ListLedgersResponse(ledgers=[ledger])


@pytest.fixture
def cluster(monkeypatch):
    """Return the cluster behind all clients, whose cached codes expire at once."""
    cluster = Cluster()
    monkeypatch.setattr(reading.ClientReader, "read", cluster.read)
    monkeypatch.setattr(ledger_codes, "CODES_AGE_S_MAX", -1)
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


async def test_first_concurrent_calls_of_a_client_share_one_read_of_the_ledgers(cluster):
    async with AsyncClient("127.0.0.1:1") as client:
        amounts = await asyncio.gather(*(client.minor(Decimal(1), ledger) for ledger in ("USD", 1) * 5))
    assert (amounts, cluster.reads) == ([100] * 10, 1)


async def test_aging_currency_codes_are_refreshed_without_making_the_caller_wait(cluster, monkeypatch):
    now_s = 0
    monkeypatch.setattr(ledger_codes, "CODES_AGE_S_MAX", 10)
    monkeypatch.setattr(ledger_codes, "monotonic", lambda: now_s)
    async with AsyncClient("127.0.0.1:1") as client:
        await client.minor(Decimal(1), "USD")
        cluster.scale, now_s = 4, 6
        assert (await client.minor(Decimal(1), "USD"), cluster.reads) == (100, 1)
        for _ in range(5):
            await asyncio.sleep(0)
        assert (await client.minor(Decimal(1), "USD"), cluster.reads) == (10_000, 2)


@pytest.mark.parametrize("iterations_before_call", [0, 5])
async def test_refresh_that_spans_a_long_pause_of_the_event_loop_does_not_count_as_current(
    cluster, monkeypatch, iterations_before_call
):
    now_s = 0
    monkeypatch.setattr(ledger_codes, "CODES_AGE_S_MAX", 10)
    monkeypatch.setattr(ledger_codes, "monotonic", lambda: now_s)
    async with AsyncClient("127.0.0.1:1") as client:
        await client.minor(Decimal(1), "USD")
        now_s = 6
        await client.minor(Decimal(1), "USD")
        await asyncio.sleep(0)
        assert cluster.reads == 2
        cluster.scale, now_s = 4, 3600
        for _ in range(iterations_before_call):
            await asyncio.sleep(0)
        assert await client.minor(Decimal(1), "USD") == 10_000


async def test_close_cancels_the_refresh_of_the_currency_codes(cluster, monkeypatch):
    tasks_before = asyncio.all_tasks()
    async with AsyncClient("127.0.0.1:1") as client:
        await client.minor(Decimal(1), "USD")
        monkeypatch.setattr(reading.ClientReader, "read", lambda *_: asyncio.Event().wait())
        waiting_call = asyncio.create_task(client.minor(Decimal(1), "USD"))
        await asyncio.sleep(0)
    assert asyncio.all_tasks() - {waiting_call} == tasks_before
    assert await waiting_call == 100


async def test_cached_codes_stay_in_use_if_their_refresh_never_ends(cluster, monkeypatch):
    async with AsyncClient("127.0.0.1:1", timeout_s=3600) as client, asyncio.timeout(30):
        await client.minor(Decimal(1), "USD")
        monkeypatch.setattr(reading.ClientReader, "read", lambda *_: asyncio.Event().wait())
        monkeypatch.setattr(ledger_codes, "CODES_REFRESH_S_MAX", 0)
        assert await client.minor(Decimal(1), "USD") == 100


async def test_first_call_reports_why_the_ledgers_cannot_be_read(cluster):
    cluster.is_down = True
    async with AsyncClient("127.0.0.1:1") as client:
        with pytest.raises(Fault) as failure:
            await client.minor(Decimal(1), "USD")
    assert failure.value.code.name == "UNAVAILABLE"


def test_sync_client_refreshes_its_currency_code_cache_and_keeps_it_during_an_outage(cluster):
    with Client("127.0.0.1:1") as client:
        assert client.minor(Decimal(1), "USD") == 100
        cluster.number, cluster.scale = 2, 4
        assert client.minor(Decimal(1), "USD") == 10_000
        cluster.is_down = True
        assert client.minor(Decimal(1), "USD") == 10_000
