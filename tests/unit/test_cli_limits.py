"""Limits over time at the command line, and in the Python client."""

import json
from decimal import Decimal
from itertools import islice

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as posting_engine_command
from postingengine import NO_LIMIT, Account, AccountUpdate, Client, EventKind, InvalidItem, Limits, Outcome, new_id
from postingengine.ids import NO_ID
from postingengine.testing import Engine

ACCOUNTS = (EventKind.CREATE_ACCOUNT, EventKind.UPDATE_ACCOUNT)


def run(engine: Engine, line: str) -> str:
    done = CliRunner().invoke(posting_engine_command, [*line.split(), "--server", engine.address])
    assert done.exit_code == 0, done.output
    return done.output


def refusal(engine: Engine, line: str) -> str:
    done = CliRunner().invoke(posting_engine_command, [*line.split(), "--server", engine.address])
    assert done.exit_code != 0, done.output
    return f"{done.output}{done.exception}"


def test_a_card_is_limited_refused_with_what_is_left_and_freed(posting_engine: Engine) -> None:
    engine, card, shop = posting_engine, new_id(), new_id()
    create = f"accounts create {card} --ledger EUR --payment-max 500 --day-max 600 --month-max 10000"
    run(engine, create)
    assert "replayed" in run(engine, create)
    assert "DIFFERENT_AMOUNT" in refusal(engine, create.replace("max 600", "max 601"))
    run(engine, f"accounts create {shop} --ledger EUR --credit-month-max 700")
    assert "at most 500.00 may leave" in refusal(engine, f"post {card} {shop} 500.01")
    run(engine, f"post {card} {shop} 450")
    (limits,) = (one["debit_limits"] for one in json.loads(run(engine, f"accounts show {card} --json")))
    assert (limits["day_max"], limits["left_today"], limits["spent_this_month"]) == (60_000, 15_000, 45_000)
    said = refusal(engine, f"post {card} {shop} 150.01")
    assert f"150.00 of 600.00 may still leave {card}; more is free at {limits['next_day_at']}" in said
    table = run(engine, f"balance {card} {shop}")
    assert all(words in table for words in ("left today", "150.00", "day-max 600.00", "credit-month-max 700.00"))
    run(engine, f"accounts update {card} --day-max none")
    run(engine, f"accounts update {card} --credit-day-max 5 --month-max 9000")
    assert "250.00 of 700.00 may still reach" in refusal(engine, f"post {card} {shop} 251")
    assert "--day-max" in refusal(engine, f"accounts update {card} --day-max many")
    assert "14 digits" in refusal(engine, f"accounts update {card} --day-max 1234567890123.45")
    with Client(engine.address) as client:
        events = list(islice(client.events(0, accounts=[card], kinds=ACCOUNTS), 3))
    assert [one.description for one in events] == ["", "day-max none", "month-max 9000.00, credit-day-max 5.00"]
    assert {(one.flags, one.credit, one.followed, one.effective_at - one.timestamp) for one in events} == {
        (0, NO_ID, NO_ID, 0)
    }


def test_the_client_sets_limits_and_reads_what_is_left(posting_engine: Engine) -> None:
    card, shop = new_id(), new_id()
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(card, "EUR", debit_limits=Limits(day_max=Decimal(20))), Account(shop, "EUR")])
        assert client.post(card, shop, 1500, ledger="EUR").outcome is Outcome.POSTED
        assert client.post(card, shop, 501, ledger="EUR").outcome is Outcome.DEBIT_DAY_MAX_EXCEEDED
        state = client.account(card)
        assert (state.debit_limits, state.credit_limits) == (Limits(None, 2000, None), None)
        assert client.balance(card).debit_allowance[:4] == (500, None, 1500, 1500)
        client.update_account(AccountUpdate(card, "EUR", 1, debit_limits=Limits(7, NO_LIMIT)))
        assert client.account(card).debit_limits == Limits(7, None, None)
        with pytest.raises(InvalidItem):
            client.update_account(AccountUpdate(card, "EUR", 2, debit_limits=Limits(1.5)))
