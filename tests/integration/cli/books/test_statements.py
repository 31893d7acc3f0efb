"""Tests that financial statements are true, and that a lock keeps them as they are, on two groups."""

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import UTC, date, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
import pytest_asyncio
from click.testing import CliRunner, Result

from cli.main import posting_engine
from engine.exit_codes import ExitCode
from engine.settings.books import BookChanges
from engine.settings.days import DayChanges
from postingengine import Account, AsyncClient, Basis, FinancialStatements, Transfer, new_id
from tests.support.clusters.running_cluster import CALL_S, Running, running, two_groups

pytestmark = pytest.mark.asyncio(loop_scope="module")

CHART = """
512000 = { name = "Banks", type = "asset" }
0490 = { name = "Allowance", type = "asset", normal = "credit" }
411000 = { name = "Customers", type = "liability" }
110000 = { name = "Retained earnings", type = "equity" }
706000 = { name = "Fees", type = "income" }
613000 = { name = "Rent", type = "expense" }
"""
NUMBERS = {
    **{"bank": "512000", "other bank": "512000", "allowance": "0490", "ann": "411000", "bob": "411000"},
    **{"retained": "110000", "fees": "706000", "rent": "613000"},
}


class Bank(NamedTuple):
    cluster: Running
    client: AsyncClient
    folder: Path
    accounts: dict[str, bytes]

    async def post(self, day: str, *legs: tuple[str, str, int]) -> None:
        when = datetime.fromisoformat(day).replace(tzinfo=UTC)
        chain = [
            Transfer(self.accounts[debit], self.accounts[credit], amount, ledger=1, id=new_id(), effective_at=when)
            for debit, credit, amount in legs
        ]
        assert all(result.posted for result in await self.client.post_chain(chain))

    async def run(self, *arguments: str) -> Result:
        return await asyncio.to_thread(
            CliRunner().invoke, posting_engine, [*arguments, "--server", self.cluster.node.address]
        )

    async def set_chart(self, text: str) -> Result:
        (path := self.folder / "new.toml").write_text(text)
        return await self.run("chart", "set", str(path))

    async def read(self, **options) -> FinancialStatements:
        (statements,) = (await self.client.totals(basis=Basis.VALUE, with_statements=True, **options)).statements
        assert statements.is_balanced
        return statements


def mark(closing: str) -> str:
    return CHART.replace('type = "equity"', f'type = "equity", closing = {closing}')


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def books(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Bank]:
    config = two_groups(folder := tmp_path_factory.mktemp("statements"))
    async with running(config) as cluster, AsyncClient(cluster.node.address, timeout_s=CALL_S) as client:
        *ids, stray = (id for pair in zip(cluster.accounts(0, 5), cluster.accounts(1, 5), strict=True) for id in pair)
        bank = Bank(cluster, client, folder, dict(zip(NUMBERS, ids, strict=False)))
        await client.create_account(Account(stray, 1, code=65535))
        assert not (await bank.set_chart(CHART)).exit_code
        for name, number in NUMBERS.items():
            await cluster.command("accounts", "create", bank.accounts[name].hex(), "--ledger=EUR", "--code", number)
        await cluster.split(bank.accounts["bob"])
        await bank.post("2023-03-01", ("bank", "ann", 900), ("bob", "other bank", 400))
        await bank.post("2024-06-10", ("bank", "fees", 500), ("rent", "allowance", 200))
        await bank.post("2024-12-31", ("fees", "rent", 200), ("fees", "retained", 300))
        await bank.post("2025-02-01", ("bank", "fees", 70))
        await bank.post("2025-12-31", ("bank", "fees", 9000))
        await bank.post("2025-12-30T23:30", ("bank", "fees", 1000))
        await bank.post("2026-01-15", ("bank", "fees", 5))
        yield bank


@pytest_asyncio.fixture(loop_scope="module")
async def bank(books: Bank) -> Bank:
    await books.client.unlock_period("1970-01-02")
    await books.cluster.command("day", "calendar", "--zone=UTC", "--ends=24:00", "--holidays=")
    assert not (await books.set_chart(CHART)).exit_code
    return books


async def test_balance_sheet_lists_each_account_on_its_own_side_except_in_a_contra_code(bank: Bank) -> None:
    statements = await bank.read(period="2024-06")
    assert [(line.type, line.number, line.amount) for line in statements.balance_sheet] == [
        *(("asset", "0490", -200), ("asset", "411000", 400), ("asset", "512000", 1400)),
        *(("liability", "411000", 900), ("liability", "512000", 400)),
    ]


async def test_closing_entry_is_reported_until_the_chart_says_what_it_is(bank: Bank) -> None:
    unmarked = await bank.run("report", "--year=2024", "--basis=value")
    assert (unmarked.exception.code, "equity code 110000" in unmarked.stderr) == (ExitCode.INCOMPLETE, True)
    assert not (await bank.run("report", "--year=2025", "--basis=value")).exit_code
    await bank.set_chart(mark("false"))
    counted = await bank.read(period="2024")
    assert (counted.income, counted.equity, counted.suspected_closing_numbers) == (0, 300, ())


@pytest.mark.parametrize(
    ("period", "figures"),
    [
        ("2024", (500, 200, 0, 0)),
        ("2024-12", (0, 0, 300, 0)),
        ("2024-Q3", (0, 0, 300, 0)),
        ("2025-Q1", (70, 0, 0, 300)),
    ],
)
async def test_income_statement_leaves_out_every_leg_of_a_closing_entry(bank: Bank, period, figures) -> None:
    await bank.set_chart(mark("true"))
    statements = await bank.read(period=period)
    assert (statements.income, statements.expenses, statements.earlier_result, statements.equity) == figures


async def test_statements_without_a_start_cover_the_year_in_which_they_end(bank: Bank) -> None:
    by_engine = await bank.read(at=datetime(2026, 3, 31, tzinfo=UTC))
    assert (by_engine.earlier_result, by_engine.result) == (10_070, 5)
    output = json.loads(await bank.cluster.command("report", "--through=2026-03-31", "--basis=value", "--json"))
    assert [int(output["statements"][0][name]) for name in ("earlier_result", "result")] == [10_070, 5]


async def test_commands_take_and_show_account_numbers(bank: Bank) -> None:
    listed = await bank.cluster.command("accounts", "list", "--code=411000")
    assert listed.count("411000") == 2
    assert "EUR,0490,Allowance,1," in await bank.cluster.command("totals", "--by=code", "--code=0490", "--csv")
    assert 65535 not in {entry.code for entry in (await bank.client.book_settings()).chart}, "an account has that code"
    assert (await bank.run("accounts", "create", "name:x", "--ledger=EUR", "--code=411001")).exit_code == 2
    before = await bank.client.book_settings()
    assert not (await bank.set_chart(await bank.cluster.command("chart", "show", "--toml"))).exit_code
    assert "would erase" in str((await bank.set_chart("# The export failed.\n")).exception)
    assert await bank.client.book_settings() == before


async def test_new_calendar_applies_only_after_the_locked_days(bank: Bank) -> None:
    async def read_incomes() -> list[int]:
        output = json.loads(await bank.cluster.command("report", "--year=2025", "--basis=value", "--json"))
        singly = await bank.client.totals(period="2025", basis=Basis.VALUE)
        fees = next(account.credits for account in singly.accounts if account.id == bank.accounts["fees"])
        return [int(output["statements"][0]["income"]), (await bank.read(period="2025")).income, fees]

    await bank.client.lock_period("2025-12-31")
    change = ("day", "calendar", "--zone=Europe/Berlin", "--holidays=2025-12-31,2026-01-01")
    await bank.cluster.command(*change)
    assert await read_incomes() == [10_070] * 3
    february = await bank.client.totals(period="2026-02", by="ledger")
    assert february.from_time == datetime(2026, 1, 31, 23, tzinfo=UTC).timestamp() * 10**9
    assert "before the last locked day ended" in str((await bank.run(*change, "--ends=00:30", "--holidays=")).exception)
    await bank.client.unlock_period("2025-12-01")
    await bank.cluster.command(*change)
    assert await read_incomes() == [70] * 3


async def test_calendar_that_was_planned_before_a_lock_is_refused(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    propagate = DayChanges._propagate

    async def lock_and_propagate(*arguments):
        await bank.client.lock_period("2025-12-31")
        return await propagate(*arguments)

    monkeypatch.setattr(DayChanges, "_propagate", lock_and_propagate)
    await bank.run("day", "calendar", "--holidays=2025-12-31")
    assert (await bank.read(period="2025")).income == 10_070


async def test_chart_cannot_move_the_amounts_of_locked_days(bank: Bank) -> None:
    await bank.set_chart(mark("true") + '999 = { type = "asset" }')
    await bank.client.lock_period(date(2025, 12, 31))
    without_rent = mark("true").rpartition("613000")[0]
    for chart in (mark("false"), CHART, without_rent, mark("true").replace('"income"', '"liability"')):
        assert "are locked" in str((await bank.set_chart(chart)).exception)
    harmless = mark("true").replace("Fees", "Services") + '999 = { type = "income" }\n65535 = { type = "asset" }'
    assert not (await bank.set_chart(harmless)).exit_code


async def test_chart_that_was_planned_before_a_lock_is_refused(bank: Bank, monkeypatch: pytest.MonkeyPatch) -> None:
    bring_up_to_date = BookChanges._bring_up_to_date

    async def lock_first(*arguments):
        monkeypatch.undo()
        await bank.client.lock_period("2025-12-31")
        return await bring_up_to_date(*arguments)

    monkeypatch.setattr(BookChanges, "_bring_up_to_date", lock_first)
    assert (await bank.set_chart(CHART.replace('"income"', '"liability"'))).exit_code
    assert (await bank.read(period="2025")).income == 10_070
