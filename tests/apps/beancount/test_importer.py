"""Tests that balances match Beancount's own after a ledger file is imported, edited and imported again."""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from apps.beancount.previous_imports import to_imported_leg
from cli.main import posting_engine
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer
from postingengine.v1.types_pb2 import Uint128
from tests.support.apps.beancount_program import needs_beancount
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.service.business_days import close_now

LEDGERS = (Ledger(1, "EUR", 2), Ledger(2, "USD", 2), Ledger(3, "STK", 0), Ledger(4, "XTS", 0))
HOME = """
2024-01-01 open Assets:Bank
2024-01-01 open Expenses:Food
2024-01-01 open Equity:Opening
2024-01-02 * "Opening"
  Assets:Bank  100.00 EUR
  Equity:Opening
"""
BREAD = """
2024-02-03 * "Backery" "Bread"
  Expenses:Food  7.80 EUR
  Assets:Bank
"""
SHARES = """
option "booking_method" "FIFO"
2024-01-01 open Assets:Shares
2024-01-01 open Assets:Cash
2024-01-01 open Equity:Broker
2024-01-01 open Income:Gains
2024-02-01 * "Buy"
  Assets:Shares  5 STK {10.00 USD}
  Equity:Broker
2024-03-01 * "Buy"
  Assets:Shares  5 STK {12.00 USD}
  Equity:Broker
2024-04-01 * "Sell"
  Assets:Shares  -6 STK {} @ 15.00 USD
  Assets:Cash  90.00 USD
  Income:Gains
"""
BOUGHT_BEFORE = """
2024-01-20 * "Buy, entered later"
  Assets:Shares  3 STK {9.00 USD}
  Equity:Broker
"""


class Importing:
    """A cluster of two groups, and a folder of ledgers."""

    def __init__(self, cluster: Running, folder: Path) -> None:
        self.cluster, self.folder = cluster, folder

    async def __call__(self, text: str, *options: str, file: str = "my.beancount") -> Any:
        """Import a ledger; its report. Every balance is what Beancount computes."""
        path = self.folder / file
        path.write_text(text)
        return json.loads((await self.run("import", "beancount", str(path), "--json", *options)).stdout)

    async def run(self, *arguments: str) -> Any:
        """Run `posting-engine` on the cluster."""
        asked = [*arguments, "--server", self.cluster.node.address]
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked, standalone_mode=False)
        if done.exception:
            raise done.exception
        return done

    async def balance(self, name: str) -> Decimal:
        """What an account holds, as Beancount signs it."""
        (shown,) = json.loads((await self.run("balance", "name:" + name, "--json")).stdout)
        return Decimal(-shown["balance"]).scaleb(-shown["scale"])


@pytest.fixture
async def importing(tmp_path: Path) -> AsyncIterator[Importing]:
    async with running(msgspec.structs.replace(two_groups(tmp_path), ledgers=LEDGERS)) as cluster:
        yield Importing(cluster, tmp_path)


@pytest.mark.long
@needs_beancount
async def test_beancount_reimport_counts_a_repeatedly_edited_transaction_once(importing: Importing) -> None:
    for text in (BREAD, BREAD.replace("Backery", "Bakery"), BREAD, BREAD.replace("Backery", "Bakery"), BREAD):
        report = await importing(HOME + text)
        assert (await importing.balance("Expenses:Food:EUR"), await importing.balance("Assets:Bank:EUR")) == (
            Decimal("7.80"),
            Decimal("92.20"),
        )
    assert (report["posted"], report["reversed"], report["replayed"]) == (1, 1, 1)
    assert (await importing(HOME + BREAD))["reversed"] == 0


@pytest.mark.long
@needs_beancount
async def test_import_stores_payee_and_narration_without_reposting_older_imports(
    importing: Importing, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as earlier:
        earlier.setattr("apps.beancount.plan.fitted", lambda _: "")
        await importing(HOME + BREAD)
    report = await importing(HOME + BREAD + BREAD.replace('"Bread"', '"Rye\n bread"'))
    assert (report["posted"], report["replayed"], report["refused"]) == (1, 2, 0)
    lines = json.loads((await importing.run("statement", "name:Expenses:Food:EUR", "--json")).stdout)
    assert [line["description"] for line in lines] == ["", "Backery | Rye bread"]


@pytest.mark.long
@needs_beancount
async def test_reimport_with_a_backdated_purchase_corrects_the_share_balance(importing: Importing) -> None:
    await importing(SHARES)
    assert await importing.balance("Assets:Shares:STK") == 4
    await importing(SHARES + BOUGHT_BEFORE, file="renamed.beancount")
    assert await importing.balance("Assets:Shares:STK") == 7


@pytest.mark.long
@needs_beancount
async def test_beancount_reimport_reverses_a_removed_transaction_on_otherwise_unused_accounts(
    importing: Importing,
) -> None:
    opens, sales = SHARES.split("2024-02-01", 1)
    await importing(opens + HOME + "2024-02-01" + sales)
    await importing(opens + HOME)
    assert await importing.balance("Assets:Shares:STK") == await importing.balance("Assets:Cash:USD") == 0


@pytest.mark.long
@needs_beancount
async def test_importing_another_beancount_file_at_the_same_path_reverses_only_on_request(importing: Importing) -> None:
    await importing(SHARES)
    await importing(HOME)
    assert (await importing(SHARES))["reversed"] == 0
    assert await importing.balance("Assets:Bank:EUR") == Decimal("100.00")
    assert (await importing(HOME, "--gone", "reverse"))["reversed"] > 0
    assert await importing.balance("Assets:Shares:STK") == await importing.balance("Assets:Cash:USD") == 0


@pytest.mark.long
@needs_beancount
async def test_reversal_has_the_value_date_of_the_original_transaction(importing: Importing) -> None:
    checked = "2024-02-04 balance Assets:Bank  95.00 EUR\n"
    await importing(HOME + BREAD)
    report = await importing(HOME + BREAD.replace("7.80", "5.00") + checked)
    assert (report["assertions"], report["assertions_failed"]) == (1, [])


@pytest.mark.long
@needs_beancount
async def test_importing_an_unrelated_beancount_file_with_the_same_accounts_needs_a_namespace(
    importing: Importing,
) -> None:
    fee = BREAD.replace("7.80", "5.00")
    await importing(HOME + fee, file="a.beancount")
    theirs = HOME.replace("100.00", "200.00") + fee
    with pytest.raises(EngineStopped, match=r"is missing 1 of the 2 transactions .* --book NAME") as refused:
        await importing(theirs, file="b.beancount")
    assert refused.value.code == ExitCode.USAGE
    await importing(theirs, "--book", "b", file="b.beancount")
    assert await importing.balance("Assets:Bank:EUR") == Decimal("95.00")
    assert await importing.balance("b/Assets:Bank:EUR") == Decimal("195.00")


@pytest.mark.long
@needs_beancount
async def test_reimport_accepts_an_edit_to_the_first_transaction(importing: Importing) -> None:
    await importing(HOME)
    await importing(HOME.replace("100.00", "250.00"))
    assert await importing.balance("Assets:Bank:EUR") == Decimal("250.00")


@pytest.mark.long
@needs_beancount
async def test_partial_beancount_files_add_up_if_the_import_keeps_absent_transactions(importing: Importing) -> None:
    opens = "".join(line + "\n" for line in HOME.splitlines() if " open " in line)
    await importing(HOME, file="2024.beancount")
    await importing(opens + BREAD, "--gone", "keep", file="2025.beancount")
    assert await importing.balance("Assets:Bank:EUR") == Decimal("92.20")
    with pytest.raises(EngineStopped, match="--gone keep"):
        await importing(HOME, file="2024.beancount")


@pytest.mark.long
@needs_beancount
async def test_balance_assertion_excludes_transactions_imported_from_other_files(importing: Importing) -> None:
    opens = "".join(line + "\n" for line in HOME.splitlines() if " open " in line)
    checked = "2024-02-03 balance Assets:Bank  100.00 EUR\n2024-03-01 balance Assets:Bank  100.00 EUR\n"
    await importing(HOME + checked, file="first.beancount")
    part = opens + BREAD + "2024-03-01 balance Assets:Bank  -7.80 EUR\n"
    report = await importing(part, "--gone", "keep", file="second.beancount")
    assert (report["assertions"], report["assertions_failed"]) == (1, [])
    report = await importing(HOME + checked, "--gone", "keep", file="first.beancount")
    assert (report["assertions"], report["assertions_failed"]) == (2, [])
    await importing.run("post", "name:Assets:Bank:EUR", "name:Equity:Opening:EUR", "1.00", "--effective", "2024-02-02")
    with pytest.raises(EngineStopped, match=r"Assets:Bank has 101\.00 EUR, not 100\.00, on 2024-02-03"):
        await importing(HOME + checked, "--gone", "keep", file="first.beancount")


@pytest.mark.long
@needs_beancount
async def test_beancount_files_with_disjoint_accounts_import_without_a_namespace(importing: Importing) -> None:
    await importing(SHARES, file="broker.beancount")
    await importing(SHARES.replace(":", ":Old-"), file="old-broker.beancount")
    assert await importing.balance("Assets:Shares:STK") == await importing.balance("Assets:Old-Shares:STK") == 4


@pytest.mark.long
@needs_beancount
async def test_edited_transaction_is_not_reposted_until_its_reversal_succeeds(importing: Importing) -> None:
    drinks = "2024-01-01 open Expenses:Drinks\n"
    await importing(HOME + drinks + BREAD)
    await importing.run("accounts", "update", "name:Expenses:Food:EUR", "--freeze")
    edited = HOME + drinks + BREAD.replace("Food", "Drinks")
    with pytest.raises(
        EngineStopped, match="_ACCOUNT_FROZEN; new transactions that may replace these were not posted: 1"
    ):
        await importing(edited)
    assert await importing.balance("Assets:Bank:EUR") == Decimal("92.20")
    await importing.run("accounts", "update", "name:Expenses:Food:EUR", "--thaw")
    await importing(edited)
    assert await importing.balance("Assets:Bank:EUR") == Decimal("92.20")


@pytest.mark.long
@needs_beancount
async def test_refused_transaction_is_retried_by_the_next_import(importing: Importing) -> None:
    await importing(HOME)
    await importing.run("accounts", "update", "name:Assets:Bank:EUR", "--freeze")
    with pytest.raises(EngineStopped, match="CREDIT_ACCOUNT_FROZEN"):
        await importing(HOME + BREAD)
    await importing.run("accounts", "update", "name:Assets:Bank:EUR", "--thaw")
    await importing(HOME + BREAD)
    assert await importing.balance("Assets:Bank:EUR") == Decimal("92.20")


@pytest.mark.long
@needs_beancount
async def test_import_into_a_closed_day_requires_the_late_flag(importing: Importing) -> None:
    await importing(HOME + BREAD)
    await close_now(importing.cluster, time.time_ns())
    edited = HOME + BREAD.replace("7.80", "5.00")
    for _ in range(2):
        with pytest.raises(EngineStopped, match="DAY_CLOSED; --late posts them anyway"):
            await importing(edited)
        assert await importing.balance("Expenses:Food:EUR") == Decimal("7.80")
    for options in (["--late"], [], ["--late"]):
        report = await importing(edited, *options)
        assert report["refused"] == 0
        assert await importing.balance("Expenses:Food:EUR") == Decimal("5.00")


@pytest.mark.long
@needs_beancount
async def test_beancount_import_dry_run_lists_planned_reversals_and_posts_nothing(importing: Importing) -> None:
    await importing(HOME + BREAD)
    path = importing.folder / "edited.beancount"
    path.write_text(HOME)
    done = await importing.run("import", "beancount", str(path), "--dry-run")
    assert "reversing 2024-02-03: 7.80 EUR from Assets:Bank to" in done.stderr
    assert await importing.balance("Assets:Bank:EUR") == Decimal("92.20")


@pytest.mark.long
@needs_beancount
async def test_import_reports_a_balance_that_differs_from_beancount(importing: Importing) -> None:
    await importing(HOME)
    await importing.run("post", "name:Assets:Bank:EUR", "name:Equity:Opening:EUR", "1.00")
    with pytest.raises(EngineStopped, match=r"Assets:Bank EUR: the engine has 101\.00, Beancount 100\.00") as failed:
        await importing(HOME)
    assert failed.value.code == ExitCode.CHECK_FAILED


@pytest.mark.long
@needs_beancount
async def test_import_accepts_dates_before_1970(importing: Importing) -> None:
    old = """
1950-01-01 open Assets:Chest
1950-01-01 open Equity:Heirloom
1969-12-30 balance Assets:Chest  0 EUR
1969-12-30 * "Found"
  Assets:Chest  10.00 EUR
  Equity:Heirloom
1969-12-31 balance Assets:Chest  10.00 EUR
1970-01-01 balance Assets:Chest  10.00 EUR
1970-01-01 * "Found"
  Assets:Chest  5.00 EUR
  Equity:Heirloom
1970-01-02 balance Assets:Chest  15.00 EUR
"""
    report = await importing(old)
    assert (report["assertions"], report["assertions_failed"]) == (4, [])
    shown = await importing.run("statement", "name:Assets:Chest:EUR", "--basis", "value", "--json")
    assert [one["effective_at"] for one in json.loads(shown.stdout)] == ["1969-12-30", "1970-01-01"]


@pytest.mark.long
@needs_beancount
async def test_amount_with_excess_precision_is_rejected_with_its_line_number(importing: Importing) -> None:
    with pytest.raises(
        EngineStopped, match=r"line 5: 0\.5 XTS has more precision than its ledger, which has 0 decimal"
    ):
        await importing(HOME.replace("100.00 EUR", "0.5 XTS"))


@pytest.mark.long
@needs_beancount
async def test_missing_ledger_error_names_the_commodity_and_the_command_to_add_it(importing: Importing) -> None:
    exchanged = """
2024-06-03 * "Holiday" "Cash changed"
  Assets:Bank  50 CHF @@ 52 EUR
  Assets:Bank  -52 EUR
"""
    await importing(HOME)
    lacking = "line 9: the cluster has no ledger for CHF: `posting-engine ledgers add CHF:2` adds the missing ledgers"
    with pytest.raises(EngineStopped, match=lacking):
        await importing(HOME + exchanged)
    dry = await importing.run(
        "import", "beancount", str(importing.folder / "my.beancount"), "--add-ledgers", "--dry-run"
    )
    assert "new ledger: CHF:2" in dry.stderr
    assert "CHF" not in (await importing.run("ledgers")).stdout
    await importing.run("ledgers", "add", "CHF:2")
    report = await importing(HOME + exchanged)
    assert (report["posted"], report["replayed"], report["balances_differing"]) == (2, 1, [])
    assert await importing.balance("Assets:Bank:CHF") == 50
    assert await importing.balance("Assets:Bank:EUR") == 48


@pytest.mark.long
@needs_beancount
async def test_add_ledgers_flag_creates_missing_ledgers(importing: Importing) -> None:
    await importing(HOME.replace("100.00 EUR", "1.500 KWD") + BREAD, "--add-ledgers")
    assert await importing.balance("Assets:Bank:KWD") == Decimal("1.5")
    ledgers = json.loads((await importing.run("ledgers", "--json")).stdout)
    assert ledgers[-1] == {"ledger": 5, "code": "KWD", "scale": 3}


def test_import_fails_if_a_transfers_reversed_amount_is_unknown() -> None:
    posted = StoredTransfer(transfer=Transfer(id=b"i" * 16), outcome=Outcome.OUTCOME_POSTED, moved=Uint128(low=5))
    with pytest.raises(
        EngineStopped,
        match=r"reversed amount of transfer .* is not known: group 0, which coordinates the transfer, does not answer",
    ):
        to_imported_leg(posted)
    posted.reversed.CopyFrom(Uint128(low=2))
    assert to_imported_leg(posted).remaining == 3
