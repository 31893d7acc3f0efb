"""Tests that all readers of a past balance agree on the transfers that a point in time includes."""

import json
from pathlib import Path

import pytest

from postingengine import AsyncClient
from postingengine.common.spelling import format_time
from tests.support.clusters.running_cluster import running, two_groups


@pytest.mark.long
async def test_booking_time_includes_its_transfer_and_a_date_means_the_start_of_its_day(tmp_path: Path) -> None:
    async def read_balances(*options: str) -> list[int]:
        (account,) = json.loads(await cluster.command("balance", payee.hex(), "--json", *options))
        totals = json.loads(await cluster.command("totals", "--code", "7", "--json", *options))
        assert account["at"] == totals["at"]
        return [account["balance"], totals["ledgers"][0]["balance"]]

    config = two_groups(tmp_path)
    async with running(config) as cluster, AsyncClient(config.routers[0].grpc) as client:
        (payer,), (payee,) = cluster.accounts(0), cluster.accounts(1)
        await cluster.node.make_accounts(payer)
        await cluster.node.make_accounts(payee, code=7)
        await cluster.command("post", payer.hex(), payee.hex(), "5.00", "--id", "1", "--effective", "2025-03-07")
        (receipt,) = json.loads(await cluster.command("transfer", "1", "--json"))
        (entry,) = [entry async for entry in client.statement(payee)]

        for basis, at, expected in (
            ("booked", receipt["timestamp"], 500),
            ("booked", format_time(entry.timestamp), 500),
            ("booked", format_time(entry.timestamp - 1), 0),
            ("value", "2025-03-07", 0),
            ("value", "2025-03-07T00:00:00Z", 500),
            ("value", "2025-03-08", 500),
        ):
            assert await read_balances("--basis", basis, "--at", at) == [expected] * 2, at
        assert await read_balances("--basis=value", "--through=2025-03-07") == [500] * 2
        assert await read_balances("--basis=value", "--through=2025-03-06") == [0] * 2
        for option, label in (
            ("--at=2025-03-07", "value dates up to and including 2025-03-06\n"),
            ("--through=2025-03-07", "value dates up to and including 2025-03-07\n"),
            ("--month=2025-03", "value dates from 2025-03-01 up to and including 2025-03-31\n"),
            ("--quarter=2025-Q4", "value dates from 2025-10-01 up to and including 2025-12-31\n"),
            ("--year=2025", "value dates from 2025-01-01 up to and including 2025-12-31\n"),
        ):
            assert label in await cluster.command("totals", "--basis=value", option)
        empty_period = ("--basis=value", "--from=2025-03-07", "--at=2025-03-07", "--csv")
        assert ",2025-03-06T23:59:59.999999Z," in await cluster.command("totals", *empty_period)
        assert (await client.balance_at(payee, entry.booked_at)).posted == 500
        assert (await client.totals(codes=[7], at=entry.booked_at)).ledgers["EUR"].balance == 500
