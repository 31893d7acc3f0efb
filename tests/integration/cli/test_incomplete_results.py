"""Tests that commands do not exit with 0 after a result that they know to be incomplete."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Account, Transfer, id_of_name, new_id
from postingengine.testing import Engine


def run(engine: Engine, *arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(command, [*arguments, "--server", engine.address])
    return result.exception.code if isinstance(result.exception, EngineStopped) else result.exit_code, result.output


@pytest.mark.parametrize(
    ("listing", "default_limit"), [("statement", 1000), ("transfers --account", 50), ("events --account", 1000)]
)
def test_list_is_incomplete_only_if_the_default_limit_cut_it(
    posting_engine: Engine, listing: str, default_limit: int
) -> None:
    payer, payee = new_id(), new_id()
    with posting_engine.client() as client:
        client.create_accounts([Account(payer, 1), Account(payee, 1)]).results()
        client.post_batch([Transfer(payer, payee, 1, 1) for _ in range(default_limit + 1)]).results()
    arguments = *listing.split(), str(payer)
    code, output = run(posting_engine, *arguments)
    assert code == ExitCode.INCOMPLETE and output.count("\n") > default_limit and "was cut off" in output
    assert run(posting_engine, *arguments, "--limit", str(default_limit))[0] == ExitCode.OK


def test_balance_sheet_with_codes_without_a_type_is_incomplete(posting_engine: Engine) -> None:
    payer, payee = new_id(), new_id()
    with posting_engine.client() as client:
        client.create_accounts([Account(payer, 1, 61_001), Account(payee, 1, 61_002)]).results()
        assert client.post(payer, payee, 1, ledger=1).posted
    code, output = run(posting_engine, "report", "balance-sheet")
    assert code == ExitCode.INCOMPLETE and "Balance sheet" in output and "have no type" in output


def test_balance_sheet_lists_accounts_without_a_code_although_they_add_up_to_zero(posting_engine: Engine) -> None:
    payer, payee = id_of_name("payer without a code"), id_of_name("payee without a code")
    with posting_engine.client() as client:
        client.create_accounts([Account(payer, 1), Account(payee, 1)]).results()
        assert client.post(payer, payee, 500, ledger=1).posted
        (statements, *_) = client.totals(with_statements=True).statements
    assert ("unclassified", 0) in [(line.type, line.code) for line in statements.balance_sheet]
    code, output = run(posting_engine, "report", "balance-sheet")
    assert code == ExitCode.INCOMPLETE and "Accounts with a debit balance" in output and "have no type" in output
    assert "for an empty period" in run(posting_engine, "report", "income-statement", "--month", "2200-01")[1]


def test_chaos_changes_no_existing_cluster_without_confirmation(posting_engine: Engine, tmp_path: Path) -> None:
    with posting_engine.client() as client:
        ledgers = client.ledgers()
        assert run(posting_engine, "chaos", "--for", "1", "--history", str(tmp_path / "run"))[0] == ExitCode.USAGE
        assert client.ledgers() == ledgers and not any(tmp_path.iterdir())
