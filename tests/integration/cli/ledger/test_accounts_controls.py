"""Blocks, maximum balances, account filters and account histories on the command line."""

import json
import shlex
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as posting_engine_command
from postingengine import Account, AccountFlag, Client, new_id
from postingengine.testing import Engine
from tests.support.processes import cluster as processes


def run(engine: Engine, line: str, *, fails: bool = False) -> str:
    result = CliRunner().invoke(posting_engine_command, [*shlex.split(line), "--server", engine.address])
    assert bool(result.exit_code) is fails, (result.output, result.exception)
    return f"{result.output}{result.exception or ''}"


def read_json(engine: Engine, line: str) -> Any:
    return json.loads(run(engine, f"{line} --json"))


def test_an_update_changes_only_the_named_controls_and_the_history_lists_each_change(posting_engine: Engine) -> None:
    engine, wallet = posting_engine, new_id()
    run(engine, f"accounts create {wallet} --ledger EUR --name Ida --balance-max 50 --block-credits 'Case 1'")
    run(engine, f"accounts update {wallet} --block-debits 'Case 2' --limit debits --overdraft 5")
    assert "are blocked: Case 2" in run(engine, f"accounts show {wallet}")
    run(engine, f"accounts update {wallet} --unblock-credits")
    (account,) = read_json(engine, f"accounts show {wallet}")
    assert [account[name] for name in ("debit_block", "credit_block", "balance_max")] == ["Case 2", None, 5000]
    for options, message in (
        ("--block-debits ''", "the reason is empty"),
        ("--block-debits Case --unblock-debits", "only one of"),
        ("--balance-max 0.001", "--balance-max"),
        ("--redact", "requires a closed account"),
    ):
        assert message in run(engine, f"accounts update {wallet} {options}", fails=True)
    run(engine, f"accounts update {wallet} --balance-max none")
    assert [revision["changes"] for revision in read_json(engine, f"accounts history {wallet} --newest")] == [
        {"balance_max": None},
        {"credit_block": None},
        {"debit_block": "Case 2", "limit": "debits", "overdraft_limit": "5.00"},
        {"name": "Ida", "credit_block": "Case 1", "balance_max": "50.00"},
    ]
    run(engine, f"accounts update {wallet} --close --redact")
    (account,) = read_json(engine, f"accounts show {wallet}")
    assert (account["name"], account["redacted"]) == ("", True)
    assert "Ida" not in run(engine, f"accounts history {wallet}")


def test_accounts_are_listed_by_status_and_balance_and_entries_newest_first(posting_engine: Engine) -> None:
    engine, tag, ids = posting_engine, new_id(), {name: new_id() for name in ("bank", "ida", "jan")}
    for name, options in (("bank", ""), ("ida", "--block-debits Case"), ("jan", "--overdraft 9")):
        run(engine, f"accounts create {ids[name]} --ledger EUR --name {name} --metadata test={tag} {options}")
    run(engine, f"post {ids['jan']} {ids['ida']} 4")
    run(engine, f"post {ids['bank']} {ids['ida']} 7")
    assert "DEBITS_BLOCKED" in run(engine, f"post {ids['ida']} {ids['jan']} 1", fails=True)

    def list_names(options: str) -> set[str]:
        return {account["name"] for account in read_json(engine, f"accounts list --metadata test={tag} {options}")}

    assert list_names("--status debits-blocked --status frozen") == {"ida"}
    assert list_names("--status active") == {"bank", "jan"}
    assert list_names("--overdrawn") == list_names("--ledger EUR --balance-min -4 --balance-max 0") == {"jan"}
    assert "requires --ledger" in run(engine, "accounts list --balance-min 1", fails=True)
    assert [entry["amount"] for entry in read_json(engine, f"statement {ids['ida']} --newest")] == [700, 400]
    (refusal,) = read_json(engine, f"transfers --account {ids['ida']} --only-refusals")
    assert refusal["outcome"] == "DEBITS_BLOCKED"


@pytest.mark.long
def test_freezing_a_split_account_during_an_outage_shows_how_to_stop_it_from_spending(tmp_path: Path) -> None:
    with closing(processes.Cluster(tmp_path / "cluster", groups=2, replicas=1)) as cluster:
        cluster.start(*cluster.nodes, *cluster.routers)
        cluster.until_level()
        with Client(cluster.router, timeout_s=60) as client:
            results = client.create_accounts(Account(number, "EUR") for number in range(1, 33)).results()
            account = next(result.uuid for result in results if result.group == 0)
            assert processes.run("split", str(account), "--server", cluster.router).returncode == 0
            cluster.kill(*cluster.replicas_of(1))
            update = processes.run("accounts", "update", str(account), "--freeze", "--server", cluster.router)
            assert update.returncode != 0
            assert "reserve more than it has, with FORCE" in update.stderr
            cluster.start(*cluster.replicas_of(1))
            assert AccountFlag.FROZEN not in client.account(account).flags
