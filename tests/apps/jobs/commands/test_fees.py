"""Tests that the fee job charges each account once, when the account can pay, using the terms of the first run."""

import time
from datetime import date
from pathlib import Path

import pytest

from apps.jobs.input_fingerprint import record_input
from apps.jobs.statements.monthly_statement import find_first_calendar, format_interest_description
from apps.jobs.transfers import Job
from engine.core.business_days import Calendar, CalendarState, ClosedDay, describe_days
from operations.common.values import id_text
from postingengine import Account, AccountFlag, AsyncClient, Transfer
from postingengine.v1.admin_service_pb2 import SettingChange
from tests.support.apps.fee_job import charge
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.service.business_days import close_now

LIMITED = AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS


@pytest.mark.long
async def test_monthly_fee_is_charged_once_per_account_when_funds_allow(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        rich, poor, fees, bank, other = (*cluster.accounts(0, 3), *cluster.accounts(1, 2))
        made = [Account(one, 1, 7, LIMITED) for one in (rich, poor)] + [Account(one, 1) for one in (fees, bank, other)]
        (await client.create_accounts(made)).results()
        for one in (Transfer(bank, rich, 1_000, 1), Transfer(rich, other, 5, 1), Transfer(rich, bank, 5, 1)):
            assert (await client.post_transfer(one)).posted
        imported = [Transfer(*pair, 5, 1, effective_at=time.time_ns() // 2) for pair in ((rich, bank), (bank, rich))]
        assert all(result.posted for result in (await client.post_batch(imported)).results())
        assert [leg.moved for leg in await client.post_from([poor, bank], other, 5, ledger=1)] == [0, 5]
        assert "2026-01 has no closed business day" in (await charge(cluster, fees, "--amount", "1"))[1]
        await close_now(cluster, time.time_ns(), date(2026, 1, 31))
        (await client.create_accounts([Account(999_999, 1, 7)])).results()  # of the next month
        assert (await client.post_transfer(Transfer(rich, other, 5, 1))).posted
        terms = ("--amount", "2.50", "--per-payment", "0.10")
        assert "there is no account" in (await charge(cluster, b"mistyped account", *terms))[1], "and nothing is fixed"
        told, why = await charge(cluster, fees, *terms)
        assert (told["paid"], told["unserved"], "fix the reasons" in why) == (1, 1, True)
        (item,) = told["items"]
        assert (item["account"], item["amount"], item["reason"]) == (id_text(poor), "2.50", "INSUFFICIENT_FUNDS")
        assert "was started as" in (await charge(cluster, fees, "--amount", "3"))[1]
        assert (await client.post_transfer(Transfer(bank, poor, 250, 1))).posted
        told, why = await charge(cluster, fees, *terms)
        assert (told["paid"] + told["paid_before"], told["unserved"], why) == (2, 0, "")
        assert [one and one.posted for one in await client.balances([rich, poor, fees])] == [985 - 270, 0, 520]
        (entry,) = [one async for one in client.statement(poor) if one.counter_account == fees]
        assert entry.description == "fees of 2026-01"
        refused = (await charge(cluster, fees, "--amount", "3"))[1]
        assert "fees 7 of 2026-01: 2.50 EUR" in refused, "it speaks of the month"
        nobody, why = await charge(cluster, fees, "--amount", "1", code=8)
        assert (nobody["paid"], nobody["unserved"], why) == (0, 0, ""), "each code has terms of its own"
        both, why = await charge(cluster, fees, *terms, "--code", "9")
        assert (both["paid"], both["paid_before"], why) == (0, 2, ""), "nobody pays twice, whichever codes are named"


@pytest.mark.long
async def test_interest_charge_does_not_count_as_a_payment_for_fees(tmp_path: Path) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        owing, shop, fees, income, accrued = (*cluster.accounts(0, 3), *cluster.accounts(1, 2))
        made = [Account(owing, 1, 7), *(Account(one, 1) for one in (shop, fees, income, accrued))]
        (await client.create_accounts(made)).results()
        assert (await client.post_transfer(Transfer(owing, shop, 36_500_00, 1))).posted
        await close_now(cluster, time.time_ns(), date(2026, 1, 30))
        terms = ("--percent", "10", "--from", id_text(income), "--to", id_text(accrued))
        for kind, more in (("interest", terms), ("capitalise", ())):
            await cluster.command("job", "run", kind, "--day", "2026-01-30", "--ledger", "EUR", "--code", "7", *more)
        assert (await client.balance(owing)).posted == -36_510_00
        (interest,) = [one async for one in client.statement(accrued) if one.counter_account == owing]
        assert interest.description == format_interest_description(date(2026, 1, 30)), "by which its statement knows it"
        await close_now(cluster, time.time_ns(), date(2026, 1, 31))
        told, why = await charge(cluster, fees, "--per-payment", "0.10")
        assert (told["paid"], told["debited"], why) == (1, "0.10", "")
        told, why = await charge(cluster, fees, "--amount", "1", code=0)
        assert (told["paid"], told["unserved"], why) == (3, 0, ""), "no notes about interest, which are frozen"


@pytest.mark.long
async def test_fee_for_a_payment_before_the_first_day_close_is_charged_in_the_payments_month(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(two_groups(tmp_path)) as cluster, AsyncClient(cluster.node.address) as client:
        payer, shop, fees = (*cluster.accounts(0, 2), *cluster.accounts(1, 1))
        (await client.create_accounts([Account(payer, 1, 7), Account(shop, 1), Account(fees, 1)])).results()

        async def pay(times: int) -> int:
            for _ in range(times):
                result = await client.post_transfer(Transfer(payer, shop, 5, 1))
                assert result.posted
            return result.timestamp + 1  # The cluster's time can differ from this process's clock.

        january = ClosedDay(date(2026, 1, 30).toordinal(), await pay(3))
        monkeypatch.setattr("apps.jobs.statements.monthly_statement.days_before", lambda *_: [january])
        await close_now(cluster, await pay(2), date(2026, 2, 28))
        terms = ("--per-payment", "0.10")
        for counts in ("paid", "paid_before"):
            for month, sum_ in (("2026-02", "0.20"), ("2026-01", "0.30")):
                told, why = await charge(cluster, fees, *terms, month=month)
                credited = sum_ if counts == "paid" else "0.00"
                assert (told[counts], told["debited"], why) == (1, credited, "")
        assert (await client.balance(fees)).posted == 50
        assert "2025-12 has no closed business day" in (await charge(cluster, fees, *terms, month="2025-12"))[1]
        older = Job("fees", date(2026, 2, 28), 1, "8", "2026-02")
        assert await record_input(client, older, "0.00 EUR, 0.10 a payment, to somebody", "digest")
        assert "its payments together with those of 2026-02" in (await charge(cluster, fees, *terms, code=8))[1]
        assert not (await charge(cluster, fees, "--amount", "1", code=8))[1]


@pytest.mark.parametrize(
    "calendar",
    [
        Calendar(),
        Calendar(1, "Europe/Berlin", 18 * 60),
        Calendar(1, "UTC", weekend=(6, 7), holidays=(date(2026, 12, 25).toordinal(), date(2027, 1, 1).toordinal())),
        Calendar(1, "Asia/Tokyo", earlier=((739_000, Calendar(1, weekend=(7,))), (739_100, Calendar(1, ends=60)))),
    ],
)
def test_initial_business_calendar_is_the_one_in_effect_at_the_first_day_close(calendar: Calendar) -> None:
    days = CalendarState(calendar, (ClosedDay(date(2026, 12, 17).toordinal(), 1),))
    later = Calendar(2, "Asia/Tokyo", 60)
    changes = [*describe_days(days).items(), *describe_days(CalendarState(later)).items()]
    assert find_first_calendar([SettingChange(name=name, after=after) for name, after in changes]) == calendar
