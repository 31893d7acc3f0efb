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
    assert "no transfer with that id" in str(run(posting_engine, "chain", str(new_id())).exception)
