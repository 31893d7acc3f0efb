"""Tests the chart of accounts, the financial statements and the period lock on two groups."""

import asyncio
import csv
import io
import json
import re
import time
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio

from engine.storage.sums import account_selection
from postingengine import Account, AsyncClient, Basis, ChartCode, Fault, Flag, Outcome
from tests.support.apps.console_server import console
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups
from tests.support.clusters.running_node import write_cluster
from tests.support.service.business_days import close_now

pytestmark = pytest.mark.asyncio(loop_scope="module")

CHART = """
100 = { name = "Loans", type = "asset" }
110 = { name = "=Instalments", parent = 100 }
190 = { name = "Allowance", parent = 100, normal = "credit" }
200 = { name = "Merchants", type = "liability" }
400 = { name = "Fees", type = "income" }
500 = { name = "Write-offs", type = "expense" }
"""
NOVEMBER = ("--month=2025-11", "--basis=value")


class Lender(NamedTuple):
    cluster: Running
    client: AsyncClient
    folder: Path
    accounts: dict[int, bytes]
    """The id of each code's account. The codes 110, 190 and 500 are in group 0, and the others in group 1."""

    async def post(self, debit: int, credit: int, amount: int, when: datetime | int) -> Outcome:
        ids = self.accounts[debit], self.accounts[credit]
        return (await self.client.post(*ids, amount, ledger=1, effective_at=when, flags=Flag.LATE)).outcome


def day(month: int, number: int, *time_of_day: int) -> datetime:
    return datetime(2025, month, number, *time_of_day, tzinfo=UTC)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def lender(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Lender]:
    config = two_groups(folder := tmp_path_factory.mktemp("books"))
    write_cluster(config, folder)
    async with running(config) as cluster, AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
        accounts = dict(zip((110, 190, 500, 200, 400), cluster.accounts(0, 3) + cluster.accounts(1, 2), strict=True))
        regions = {110: {"region": "north", "regional": "x"}, 400: {"region": "north"}, 200: {"region": "=south"}}
        await client.create_accounts(
            [Account(id, 1, code=code, metadata=regions.get(code, {})) for code, id in accounts.items()]
        )
        await cluster.split(accounts[400])
        lender = Lender(cluster, client, folder, accounts)
        for payment in (
            (110, 200, 20_000, day(10, 31)),
            (200, 400, 800, day(10, 31, 23, 59)),
            (110, 400, 500, day(11, 1)),
            (500, 190, 3000, day(11, 30, 23, 59)),
            (110, 400, 77, day(12, 1)),
        ):
            assert await lender.post(*payment) == Outcome.POSTED
        (folder / "new.toml").write_text(CHART)
        assert "6 codes, in version 1" in await cluster.command("chart", "set", str(folder / "new.toml"))
        yield lender


async def test_statements_cover_exactly_the_month_and_balance_without_a_closing_entry(lender: Lender) -> None:
    output = await lender.cluster.command("report", "balance-sheet", "income-statement", *NOVEMBER)
    assert [" ".join(line.split()) for line in output.splitlines() if line][:-1] == [
        "Balance sheet in EUR, value dates up to and including 2025-11-30",
        *("code name amount", "100 Loans 175.00", "110 =Instalments 205.00", "190 Allowance -30.00"),
        *("Total assets 175.00", "200 Merchants 192.00", "Total liabilities 192.00"),
        *("Result of earlier periods 8.00", "Result of the period -25.00", "Total equity -17.00"),
        "Total liabilities and equity 175.00",
        "Income statement in EUR, value dates from 2025-11-01 up to and including 2025-11-30",
        *("code name amount", "400 Fees 5.00", "Total income 5.00", "500 Write-offs 30.00", "Total expenses 30.00"),
        "Result of the period -25.00",
    ]


async def test_csv_of_each_report_adds_up_and_keeps_names_as_text(lender: Lender) -> None:
    rows = list(csv.DictReader(io.StringIO(await lender.cluster.command("report", "--csv", *NOVEMBER))))
    sums = dict.fromkeys(("trial-balance", "balance-sheet", "income-statement"), 0)
    for row in rows:
        sums[row["report"]] += int(row["amount"].replace(".", "")) * (1 if row["side"] == "credit" else -1)
    assert list(sums.values()) == [0, 0, -2500]
    assert {row["name"] for row in rows if row["code"] == "110"} == {"'=Instalments"}
    assert {row["through"] for row in rows} == {"2025-11-30T23:59:59.999999Z"}


async def test_totals_by_metadata_count_a_split_account_once(lender: Lender, monkeypatch: pytest.MonkeyPatch) -> None:
    output = await lender.cluster.command("totals", "--by-metadata=region", "--csv", *NOVEMBER)
    rows = [(row["value"], row["accounts"], row["balance"]) for row in csv.DictReader(io.StringIO(output))]
    assert rows == [("'=south", "1", "192.00"), ("north", "2", "192.00"), ("", "2", "0.00")]
    monkeypatch.setattr(account_selection, "METADATA_VALUES_MAX", 1)
    for key, problem in (("region", "metadata values"), ("a=b", "metadata_key")):
        with pytest.raises(Fault, match=problem):
            await lender.client.totals(metadata_key=key)


async def test_shown_chart_can_be_set_again_without_a_change(lender: Lender) -> None:
    (path := lender.folder / "shown.toml").write_text(await lender.cluster.command("chart", "show", "--toml"))
    assert "in version 1" in await lender.cluster.command("chart", "set", str(path))


@pytest.mark.parametrize(
    ("chart", "problem"),
    [
        ([], "would erase"),
        ([ChartCode(1), ChartCode(1)], "listed twice"),
        ([ChartCode(1, number="2"), ChartCode(2)], "two codes have the account number 2"),
        ([ChartCode(1, number="=1")], "must start with a digit"),
        ([ChartCode(1, type="asset", closing=True)], "only an equity code"),
        ([ChartCode(1, parent=2)], "not in the chart"),
        ([ChartCode(1, parent=2), ChartCode(2, parent=1)], "form a loop"),
        ([ChartCode(1, type="asset"), ChartCode(2, type="income", parent=1)], "listed under code 1"),
        ([ChartCode(1, type="assets")], "use asset"),
        ([ChartCode(1, "two\nlines")], "one line"),
        ([ChartCode(70_000)], "from 0 to 65535"),
        ([ChartCode(-1)], "from 0 to 65535"),
        ([ChartCode(code) for code in range(4097)], "the limit is 4096"),
    ],
)
async def test_invalid_chart_is_rejected(lender: Lender, chart: list[ChartCode], problem: str) -> None:
    with pytest.raises(Fault, match=problem):
        await lender.client.set_chart(chart)


async def test_lock_refuses_late_transfers_until_it_is_lifted_and_the_history_shows_both(lender: Lender) -> None:
    assert "including 2025-11-30" in await lender.cluster.command("period", "lock", "2025-11-30", "--by=ann")
    assert (await lender.client.lock_period("2025-01-31")).locked_through == "2025-11-30"
    with pytest.raises(Fault, match="lock it then"):
        await lender.client.lock_period(date(2200, 1, 1))
    for sides in ((110, 190), (110, 200), (200, 110), (200, 400)):
        for when in (day(1, 1), day(11, 30), day(11, 30, 23, 59, 59, 999_999)):
            assert await lender.post(*sides, 1, when) == Outcome.PERIOD_LOCKED
        assert {await lender.post(*sides, 1, when) for when in (day(12, 1), 0)} == {Outcome.POSTED}

    await lender.cluster.command("period", "unlock", "2025-11-30", "--by=bob")
    assert await lender.post(110, 200, 1, day(11, 29, 23)) == Outcome.PERIOD_LOCKED
    assert {await lender.post(*sides, 1, day(11, 30)) for sides in ((110, 200), (200, 110))} == {Outcome.POSTED}
    assert (await lender.client.unlock_period("1970-01-02")).locked_through is None
    history = await lender.cluster.command("settings")
    assert re.search(r"locked through +2025-11-30 +2025-11-29 +bob at ", history), history


@pytest.mark.long
async def test_console_and_day_report_use_the_chart_of_the_cluster(lender: Lender) -> None:
    (lender.folder / "chart.toml").write_text('400 = { name = "Outdated", normal = "debit" }')
    async with console(lender.folder) as browser:
        await browser.until("/financial-statements", "Debits equal credits")
        page = (await browser.get("/financial-statements?period=2025-11&basis=value")).text
        text = " ".join(re.sub("<[^>]*>", " ", page).split())
        assert "400 Fees 5.00" in text and "Total liabilities and equity 175.00" in text and "No day is locked" in text
        download = await browser.get("/financial-statements.csv?period=2025-11&basis=value")
        output = await lender.cluster.command("report", "--csv", *NOVEMBER)
        assert download.text.lstrip("\ufeff").splitlines() == output.splitlines()
        assert "north" in (await browser.get("/trial-balance?key=region")).text
        for query in ("period=2025-13", "period=2025&end=2025-01-01", "key=a%3Db"):
            assert (await browser.get(f"/trial-balance?{query}")).status == 400, query
    assert "Fees" in await lender.cluster.command("totals", "--by=code", "--folder", str(lender.folder))
    assert "Outdated" in await lender.cluster.command("totals", "--by=code", f"--chart={lender.folder / 'chart.toml'}")
    await close_now(lender.cluster, time.time_ns())
    closed = (await lender.client.days()).closed[-1].date
    lines = json.loads(await lender.cluster.command("day", "report", closed, "--json"))["trial_balance"]
    assert {"name": "Write-offs", "type": "expense", "balance": "30.00", "side": "debit"}.items() <= lines[-1].items()


@pytest.mark.long
async def test_totals_of_a_locked_month_are_final_although_backdated_transfers_race_the_lock(lender: Lender) -> None:
    async def post_until_locked(debit: int, credit: int) -> int:
        count = 0
        while await lender.post(debit, credit, 1, day(3, 15)) == Outcome.POSTED:
            count += 1
            is_posting.set()
        return count

    async def read_march() -> int:
        return (await lender.client.totals(period="2025-03", basis=Basis.VALUE, by="code")).ledgers["EUR"].debits

    is_posting = asyncio.Event()
    posting = asyncio.gather(*(post_until_locked(*sides) for sides in [(110, 200), (200, 110), (500, 400)] * 8))
    await asyncio.wait_for(is_posting.wait(), CALL_S)
    await lender.client.lock_period("2025-03-31")
    at_lock = await read_march()
    assert 0 < sum(await posting) == at_lock == await read_march()
