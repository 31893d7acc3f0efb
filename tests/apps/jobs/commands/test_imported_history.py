"""Tests every job on a cluster whose history, interest and account states were imported."""

import json
import re
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from engine.exit_codes import ExitCode
from postingengine import Client, id_of_name
from tests.support.apps.old_books import import_books
from tests.support.processes.cluster import Cluster, run
from tests.support.processes.load import WAIT_S_MAX

ACCOUNTS = """id,code,overdraft,status,debit_block,description
bank,100,,,,
gina,200,,,,{}
ida,200,2000,,Court order 17,
otto,200,,closed,,
accrued,230,,,,
income,400,,,,
expense,500,,,,
"""
TRANSFERS = """id,booked_at,debit,credit,amount
deposit,{old},bank,gina,10005
cash,{old},ida,bank,1000
old-fee,{old},gina,income,5
accrual,{old},expense,accrued,500
old-interest,{since},accrued,gina,500
"""


@pytest.mark.long
def test_jobs_count_nothing_from_before_their_start_and_respect_imported_states(tmp_path: Path) -> None:
    until = datetime.now(UTC).date().replace(day=1) - timedelta(days=1)
    since, folder = until - timedelta(days=9), tmp_path / "data"
    import_books(folder, 2, accounts=ACCOUNTS.format("old"), transfers=TRANSFERS.format(old="2024-01-08", since=since))
    import_books(folder, accounts=ACCOUNTS.format("new"))
    (tmp_path / "pay.csv").write_text("account,amount\nname:gina,7.00\n")
    with closing(Cluster.of(folder)) as cluster, Client(cluster.router, timeout_s=WAIT_S_MAX) as client:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()

        def command(*words: object, code: int = 0) -> str:
            result = run(*map(str, words), "--server", cluster.router, "--deadline", "60")
            assert result.returncode == code, result.stdout + result.stderr
            return result.stdout + result.stderr

        def read_balances() -> list[int]:
            return [client.balance(id_of_name(name)).posted for name in ("gina", "ida", "accrued")]

        assert client.account(id_of_name("gina")).description == "new"
        command("day", "close", since - timedelta(days=2))
        command("day", "close", "--through", until)
        customers, accounts = ("--ledger", "EUR", "--code", 200), ("--from", "name:expense", "--to", "name:accrued")
        interest = ("job", "run", "interest", "--day", until, *customers, *accounts, "--percent", "3.65", "--since")
        assert f"dated {since}" in command(*interest, since - timedelta(days=1), code=ExitCode.REFUSED)
        command(*interest, since)
        capitalise = ("job", "run", "capitalise", "--day", until, *customers)
        assert re.search("name:ida .* DEBITS_BLOCKED", command(*capitalise, code=ExitCode.REFUSED))
        assert read_balances() == [10_510_50, -1000_00, -1_00]
        command("accounts", "update", "name:ida", "--unblock-debits")
        command(*capitalise)
        command("accounts", "update", "name:ida", "--block-debits", "Court order 18")
        assert json.loads(command(*capitalise, "--json"))["paid_before"] == 2
        assert read_balances() == [10_510_50, -1001_00, 0]
        month, prices = ("--month", f"{until:%Y-%m}"), ("--amount", "2", "--per-payment", "1", "--to", "name:income")
        assert "DEBITS_BLOCKED" in command("job", "run", "fees", *month, *customers, *prices, code=ExitCode.REFUSED)
        command("job", "run", "payroll", tmp_path / "pay.csv", "--from", "name:bank", "--day", datetime.now(UTC).date())
        assert read_balances() == [10_515_50, -1001_00, 0]
        command("job", "run", "statements", *month, *customers, "--to", tmp_path / "statements", "--format", "csv")
        assert any("10500.00" in path.read_text() for path in (tmp_path / "statements").rglob("*.csv"))
        command("reconcile")
