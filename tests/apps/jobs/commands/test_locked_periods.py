"""Tests that a lock names the jobs that are due, and that it stops none of them."""

import time
from datetime import UTC, date, datetime
from pathlib import Path

import pytest

from operations.common.values import day_start_ns, id_text
from postingengine import Account, AccountFlag, AsyncClient, Basis, ChartCode, Transfer
from tests.support.apps.fee_job import charge
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.service.business_days import close_now

PRODUCT = ("--ledger=EUR", "--code=411000")


async def list_value_dates(client: AsyncClient, account: bytes) -> list[tuple[str, int]]:
    return [
        (str(datetime.fromtimestamp(entry.effective_at // 10**9, UTC).date()), entry.amount)
        async for entry in client.statement(account)
    ]


@pytest.mark.long
async def test_interest_of_locked_days_is_booked_in_the_first_open_day(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        wallet, bank, expense, accrued = (*cluster.accounts(0, 2), *cluster.accounts(1, 2))
        await client.set_chart([ChartCode(7, number="411000")])
        await client.create_accounts([Account(wallet, 1, 7), *(Account(id, 1) for id in (bank, expense, accrued))])
        await client.post(bank, wallet, 36_500_00, ledger=1, effective_at=day_start_ns(date(2026, 1, 29)))
        for day in (date(2026, 1, 29), date(2026, 1, 30), date(2026, 1, 31), date(2026, 2, 1), date(2026, 2, 2)):
            await close_now(cluster, time.time_ns(), day)
        terms = ("--percent=10", "--from", id_text(expense), "--to", id_text(accrued))
        await cluster.command("job", "run", "interest", "--day=2026-01-29", *PRODUCT, *terms)
        assert "no job is due" in await cluster.command("period", "lock", "2026-01-29", "--dry-run")
        with pytest.raises(AssertionError, match="from 2026-02-03, which must be closed first"):
            await cluster.command("period", "lock", "2026-02-05", "--dry-run")
        assert (await client.book_settings()).locked_through is None

        output = await cluster.command("period", "lock", "2026-01-31")
        assert "job run interest --ledger EUR --code 411000 --day 2026-01-31" in output.partition("locked up to")[0]
        january = await client.totals(period="2026-01", basis=Basis.VALUE, with_statements=True)
        assert "are dated 2026-02-01" in await cluster.command("job", "run", "interest", "--day=2026-02-02", *PRODUCT)
        await cluster.command("job", "run", "capitalise", "--day=2026-01-30", *PRODUCT)
        assert await list_value_dates(client, expense) == [
            *(("2026-01-29", 10_00), *[("2026-02-01", 10_00)] * 3, ("2026-02-02", 10_00))
        ]
        assert (await list_value_dates(client, wallet))[1:] == [("2026-02-01", 20_00)]
        assert (
            await client.totals(period="2026-01", basis=Basis.VALUE, with_statements=True)
        ).statements == january.statements


@pytest.mark.long
async def test_fee_is_dated_in_its_month_until_that_month_is_locked(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        rich, poor, fees, bank = (*cluster.accounts(0, 2), *cluster.accounts(1, 2))
        payers = [Account(id, 1, 7, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for id in (rich, poor)]
        await client.create_accounts([*payers, Account(fees, 1), Account(bank, 1)])
        await client.post_transfer(Transfer(bank, rich, 1000, 1))
        await cluster.command("day", "calendar", "--weekend=sat,sun")
        await close_now(cluster, time.time_ns(), date(2026, 1, 30))
        assert (await charge(cluster, fees, "--amount=2.50"))[0]["unserved"] == 1
        assert "due" not in await cluster.command("period", "lock", "2026-01-31")
        await client.post_transfer(Transfer(bank, poor, 1000, 1))
        report, problem = await charge(cluster, fees, "--amount=2.50")
        assert (report["paid"], report["paid_before"], problem) == (1, 1, "")
        assert await list_value_dates(client, fees) == [("2026-01-30", 250), ("2026-02-01", 250)]
        assert "job run fees --ledger EUR --code 7 --month 2026-02" in await cluster.command(
            "period", "lock", "2026-02-28"
        )
        assert "due" not in await cluster.command("period", "lock", "2026-03-31"), "the fee was discontinued"
