"""Tests that `import history` builds one group from the Parquet export of several groups."""

from itertools import pairwise
from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as command
from engine.core.formats.records import Kind
from postingengine import Account, AccountFlag, Flag, id_of_name
from postingengine.testing import Engine
from tests.support.apps.old_books import read_rows


def run(*words: object) -> str:
    done = CliRunner().invoke(command, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


@pytest.mark.long
def test_export_of_two_groups_is_imported_without_a_mapping(tmp_path: Path) -> None:
    bank, *customers = ids = [id_of_name(f"account {number}") for number in range(7)]
    with Engine(ledgers=("EUR:2",), groups=2) as engine, engine.client() as client:
        limited = [Account(id, 1, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) for id in customers]
        client.create_accounts([Account(bank, 1, flags=AccountFlag.NONE), *limited]).results()
        for payer, payee in pairwise(customers):
            client.post(bank, payer, 1000, ledger=1, description="NULL", metadata={"order": "7"})
            payment = client.post(payer, payee, 900, ledger=1, reference="INV-1")
            assert client.reverse(payment.id, payer, payee, amount=200, ledger=1).posted
            hold = client.reserve(payer, payee, 250, ledger=1)
            commit = client.commit(hold.id, payer, payee, amount=100, ledger=1)
            assert client.reverse(commit.id, payer, payee, amount=30, ledger=1).posted
            assert client.post(payer, bank, 5000, ledger=1, flags=Flag.FORCE).posted
            client.post(bank, payer, 5000, ledger=1)
        run("accounts", "update", customers[0], "--freeze", "--server", engine.address)
        balances = [balance.posted for balance in client.balances(ids)]
        run("relay", "parquet", tmp_path / "export", "--once", "--server", engine.address)
    lines = "".join(f"{id},{balance}\n" for id, balance in zip(ids, balances, strict=True))
    (tmp_path / "balances.csv").write_text(f"account,balance_minor\n{lines}")
    files = ["--accounts", tmp_path / "export/accounts", "--transfers", tmp_path / "export/transfers"]
    shape = ["--ledger", "EUR:2", "--groups", 1, "--replicas", 1]
    run("import", "history", "--to", tmp_path / "data", *files, "--balances", tmp_path / "balances.csv", *shape)
    assert sorted(row.amount for row in read_rows(tmp_path / "data", Kind.REVERSE)) == [30] * 5 + [200] * 5
    (update,) = read_rows(tmp_path / "data", Kind.UPDATE_ACCOUNT)
    assert update.debit == customers[0].bytes and update.flags & AccountFlag.FROZEN
