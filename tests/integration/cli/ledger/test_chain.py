"""Tests the commands that find the transfers of one order: `chain`, and `transfers` by code and time."""

import json
from datetime import UTC, datetime

from click.testing import CliRunner, Result

from cli.main import posting_engine as command
from engine.exit_codes import ExitCode
from postingengine import Account, Client, Transfer, new_id
from postingengine.testing import Engine

CODE = 41_017


def run(engine: Engine, *arguments: str) -> Result:
    return CliRunner().invoke(command, [*arguments, "--server", engine.address])


def list_ids(engine: Engine, *arguments: str) -> list[str]:
    result = run(engine, *arguments, "--json")
    assert result.exit_code == 0, result.output
    return [transfer["id"] for transfer in json.loads(result.output)]


def test_cli_lists_a_chains_legs_by_any_leg_id_and_finds_them_by_transfer_code(posting_engine: Engine) -> None:
    buyer, seller, start = new_id(), new_id(), f"{datetime.now(UTC):%Y-%m-%d}"
    legs = [Transfer(buyer, seller, amount, 1, id=new_id(), code=CODE) for amount in (900, 100)]
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(buyer, 1), Account(seller, 1)])
        client.post_chain(legs)
    ids = [str(leg.id) for leg in legs]
    assert list_ids(posting_engine, "chain", ids[1]) == ids
    assert all(leg_id in run(posting_engine, "chain", ids[0]).output for leg_id in ids)
    assert list_ids(posting_engine, "transfers", "--code", str(CODE), "--from", start) == ids
    assert run(posting_engine, "transfers", "--kind", "post").exit_code == ExitCode.USAGE
    assert "no group has a transfer or a payment" in str(run(posting_engine, "chain", str(new_id())).exception)


def test_cli_heads_a_chain_with_its_amount_and_omits_empty_legs_on_request(posting_engine: Engine) -> None:
    promo, wallet, shop = new_id(), new_id(), new_id()
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(account, 1) for account in (promo, wallet, shop)])
        empty, paid = (str(leg.id) for leg in client.post_from([promo, wallet], shop, 4000, ledger=1))
        hold, _ = client.reserve_from([promo, wallet], shop, 700, ledger=1)
    assert run(posting_engine, "chain", empty).output.startswith("the chain moved 40.00 EUR\n")
    assert run(posting_engine, "chain", str(hold.id)).output.startswith("the chain reserved 7.00 EUR\n")
    assert list_ids(posting_engine, "chain", empty) == [empty, paid]
    assert list_ids(posting_engine, "chain", empty, "--omit-zero") == [paid]
    assert empty in run(posting_engine, "statement", str(shop)).output
    statement = run(posting_engine, "statement", str(shop), "--omit-zero", "--limit", "1").output
    assert (empty in statement, paid in statement) == (False, True)
