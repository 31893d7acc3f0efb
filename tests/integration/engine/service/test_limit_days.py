"""Tests the time zones of velocity limits in the command line and the client, including hosts that are missing
a zone.
"""

import json
import subprocess
import sys
from collections.abc import AsyncIterator
from datetime import datetime, time
from pathlib import Path
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import pytest

from engine.settings import days
from operations.common.values import format_timestamp, id_text
from postingengine import Account, AsyncClient, InvalidRequest, Limits, Transfer
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.paths import ROOT


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path)) as started:
        yield started


@pytest.mark.long
async def test_velocity_limits_reset_in_the_accounts_time_zone_and_a_create_retry_must_match_it(
    cluster: Running,
) -> None:
    async with AsyncClient(cluster.node.address) as client:
        card = Account(1, 1, debit_limits=Limits(day_max=5), limits_time_zone="Asia/Kolkata")
        assert [(await client.create_account(card)).replayed for _ in range(2)] == [False, True]
        elsewhere = Account(1, 1, debit_limits=Limits(day_max=5), limits_time_zone="Asia/Tokyo")
        assert (await client.create_account(elsewhere)).conflict
        state = await client.account(1)
        allowance = state.balance.debit_allowance
        next_day, next_month = (
            datetime.fromtimestamp(time_ns // 10**9, ZoneInfo("Asia/Kolkata"))
            for time_ns in (allowance.next_day_at, allowance.next_month_at)
        )
        assert state.limits_time_zone == "Asia/Kolkata"
        assert (next_day.time(), next_month.time(), next_month.day) == (time.min, time.min, 1)


@pytest.mark.long
async def test_velocity_limit_time_zone_defaults_to_the_calendars_only_when_limits_are_first_set(
    cluster: Running,
) -> None:
    async with AsyncClient(cluster.node.address) as client:
        existing, new, business = cluster.accounts(0, 3)
        limits = Limits(day_max=5)
        assert (await client.create_account(Account(existing, 1, debit_limits=limits))).posted
        await cluster.command("day", "calendar", "--zone", "Etc/UTC")
        accounts = [Account(new, 1, debit_limits=limits), Account(existing, 1, debit_limits=limits)]
        accounts.append(Account(business, 1, debit_limits=limits, limits_time_zone="business"))
        assert all(result.posted for result in (await client.create_accounts(accounts)).results())
        await cluster.command("accounts", "update", id_text(existing), "--day-max", "7")
        states = await client.accounts([existing, new, business])
        assert [state.limits_time_zone for state in states] == ["business", "Etc/UTC", "business"]


@pytest.mark.long
async def test_new_velocity_limit_reports_the_time_from_which_it_counts_spending(cluster: Running) -> None:
    async with AsyncClient(cluster.node.address) as client:
        card, shop = cluster.accounts(0, 2)
        (await client.create_accounts([Account(card, 1), Account(shop, 1)])).results()
        payment = await client.post_transfer(Transfer(card, shop, 5, 1))
        options = ("--month-max", "1", "--limits-time-zone", "Europe/Berlin")
        output = await cluster.command("accounts", "update", id_text(card), *options)
        allowance = (await client.balance(card)).debit_allowance
        assert (allowance.spent_this_month, allowance.counts_from > payment.timestamp) == (0, True)
        since = format_timestamp(allowance.counts_from)
        assert f"from {since} on, by calendar days in Europe/Berlin" in " ".join(output.split())
        (shown,) = json.loads(await cluster.command("accounts", "show", id_text(card), "--json"))
        assert (shown["limits_time_zone"], shown["debit_limits"]["counts_from"]) == ("Europe/Berlin", since)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("limits", "zone", "problem"),
    [
        (Limits(5), "Mars/Olympus", "is unknown"),
        (Limits(5), "../UTC", "is unknown"),
        (None, "UTC", "no velocity limit"),
    ],
)
async def test_account_creation_rejects_an_unusable_velocity_limit_time_zone(
    cluster: Running, limits: Limits | None, zone: str, problem: str
) -> None:
    async with AsyncClient(cluster.node.address) as client:
        with pytest.raises(InvalidRequest, match=problem):
            await client.create_account(Account(1, 1, debit_limits=limits, limits_time_zone=zone))


@pytest.mark.long
async def test_time_zone_missing_from_the_host_does_not_block_unrelated_account_or_calendar_changes(
    cluster: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.command("day", "calendar", "--zone", "US/Eastern")
    for group in (0, 1):
        (card,) = map(id_text, cluster.accounts(group))
        await cluster.command("accounts", "create", card, "--ledger", "EUR", "--day-max", "5")

    def without_eastern(name: str) -> ZoneInfo:
        if name == "US/Eastern":
            raise ZoneInfoNotFoundError(name)
        return ZoneInfo(name)

    monkeypatch.setattr(days, "ZoneInfo", without_eastern)
    days.day_ends.cache_clear()
    assert "GBP" in await cluster.command("ledgers", "add", "GBP:2")
    assert "ACCOUNT_UPDATED" in await cluster.command("accounts", "update", card, "--day-max", "1")
    assert "America/New_York" in await cluster.command("day", "calendar", "--zone", "America/New_York")


@pytest.mark.long
def test_time_zones_load_on_a_host_without_a_system_time_zone_database() -> None:
    runtime_requirements = ROOT / "requirements" / "runtime.txt"
    assert "\ntzdata==" in runtime_requirements.read_text()
    program = "import zoneinfo; zoneinfo.reset_tzpath([]); zoneinfo.ZoneInfo('US/Eastern')"
    assert subprocess.run([sys.executable, "-c", program], check=False, timeout=60).returncode == 0
