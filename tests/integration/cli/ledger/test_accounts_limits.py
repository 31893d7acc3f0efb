"""Tests velocity limits through the command line and the Python client."""

import json
from dataclasses import replace
from decimal import Decimal
from itertools import islice

import pytest
from click.testing import CliRunner

from cli.main import posting_engine as posting_engine_command
from operations.common.envelope import build_event_data
from postingengine import (
    NO_LIMIT,
    Account,
    AccountFlag,
    AccountUpdate,
    Client,
    EventKind,
    InvalidItem,
    Limits,
    Outcome,
    new_id,
)
from postingengine.common.ids import NO_ID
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


def test_cli_sets_and_lifts_velocity_limits_and_refusals_show_the_remainder(posting_engine: Engine) -> None:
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
    with Client(engine.address) as client:
        events = list(islice(client.events(0, accounts=[card], kinds=ACCOUNTS), 3))
    assert [one.description for one in events] == ["", "day-max none", "month-max 9000.00, credit-day-max 5.00"]
    assert {(one.flags, one.credit, one.followed, one.effective_at - one.timestamp) for one in events} == {
        (0, NO_ID, NO_ID, 0)
    }
    assert [(one.debit_limits, one.credit_limits) for one in events] == [
        (Limits(50_000, 60_000, 1_000_000), None),
        (Limits(day_max=NO_LIMIT), None),
        (Limits(month_max=900_000), Limits(day_max=500)),
    ]
    assert [build_event_data(one)["debit_limits"] for one in events[1:]] == [{"day_max": None}, {"month_max": "900000"}]
    assert "payment-max 500.00, day-max 600.00, month-max 10000.00" in run(engine, f"events --account {card}")
    assert json.loads(run(engine, f"events --account {card} --json").splitlines()[-1])["credit_limits"] == {
        "day_max": 500
    }
    run(engine, f"accounts update {card} --day-max 1234567890123.45")
    event = json.loads(run(engine, f"events --account {card} --json").splitlines()[-1])
    assert (event["description"], event["debit_limits"]) == ("day-max 1234567890123.45", {"day_max": 123456789012345})


def test_client_sets_velocity_limits_and_reads_the_remaining_amounts(posting_engine: Engine) -> None:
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


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize(
    ("limits", "limit", "left", "free"),
    [
        (Limits(600), "payment_max", 600, None),
        (Limits(None, 1000, 5000), "day_max", 500, "next_day_at"),
        (Limits(None, 1000, 1000), "month_max", 500, "next_month_at"),  # the day refuses, and the next frees nothing
        (Limits(None, 700, 1000), "month_max", 500, "next_month_at"),  # the day leaves less, and the month refuses
        (Limits(None, None, 900), "month_max", 400, "next_month_at"),
    ],
)
@pytest.mark.parametrize("side", ["debit", "credit"])
def test_client_reports_the_remaining_limit_after_a_refusal(
    posting_engine: Engine, side: str, limits: Limits, limit: str, left: int, free: str | None
) -> None:
    card, other = new_id(), new_id()
    way = (card, other) if side == "debit" else (other, card)
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(card, 1, name="Zoe", **{f"{side}_limits": limits}), Account(other, 1)])
        assert client.what_is_left(client.post(*way, 500, ledger=1), *way) is None
        refused = client.post(*way, 601, ledger=1)
        told = client.what_is_left(refused, *way)
        allowance = getattr(told.account.balance, f"{side}_allowance")
        assert told[1:] == (side, limit, getattr(limits, limit), left, free and getattr(allowance, free))
        assert f"{left // 100}.00" in str(told)
        assert ("Zoe" in str(told), "more is free" in str(told)) == (True, bool(free))
        client.update_account(told.account.changed(**{f"{side}_limits": Limits(NO_LIMIT, NO_LIMIT, NO_LIMIT)}))
        assert client.what_is_left(refused, *way) is None


def test_payment_above_the_entire_daily_limit_is_refused_with_the_maximum(posting_engine: Engine) -> None:
    card, shop = new_id(), new_id()
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(card, 1, debit_limits=Limits(None, 100, 100)), Account(shop, 1)])
    assert f"at most 1.00 may leave {card} in a business day" in refusal(posting_engine, f"post {card} {shop} 2")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("how", ["", "--follow --from 2020-01-01 --limit 2"])
def test_events_output_shows_account_names(posting_engine: Engine, how: str) -> None:
    card, shop = new_id(), new_id()
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(card, 1, name="Zoe"), Account(shop, 1)])
        client.post(card, shop, 1, ledger=1)
    said = run(posting_engine, f"events --account {card} {how}")
    assert ("(Zoe)" in said, f"(Zoe -> {shop})" in said) == (True, True)


def test_changing_velocity_limits_preserves_the_frozen_flag_and_overdraft(posting_engine: Engine) -> None:
    card, flags = new_id(), AccountFlag.FROZEN | AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    with Client(posting_engine.address) as client:
        client.create_account(Account(card, 1, flags=flags, overdraft_limit=9))
        client.update_account(client.account(card).changed(debit_limits=Limits(5)))
        state = client.account(card)
    assert (state.flags, state.overdraft_limit, state.debit_limits) == (flags, 9, Limits(5))


def test_retried_account_update_is_replayed_and_a_name_mismatch_is_reported(posting_engine: Engine) -> None:
    card, update = new_id(), new_id()
    run(posting_engine, f"accounts create {card} --ledger EUR --name Ana")
    assert "Ana" not in run(posting_engine, f"accounts create {card} --ledger EUR --name Ana")
    assert "its name is Ana, not Bo" in run(posting_engine, f"accounts create {card} --ledger EUR --name Bo")
    line = f"accounts update {card} --day-max 10 --id {update}"
    run(posting_engine, line)
    run(posting_engine, f"accounts update {card} --day-max 20")
    assert "ACCOUNT_UPDATED (replayed)" in run(posting_engine, line)
    assert "DIFFERENT" in refusal(posting_engine, line.replace("max 10", "max 11"))
    assert "day-max 20.00" in run(posting_engine, f"balance {card}")


def test_account_created_twice_in_one_batch_keeps_its_first_name(posting_engine: Engine) -> None:
    card = new_id()
    with Client(posting_engine.address) as client:
        client.create_accounts([Account(card, 1, name="Zoe"), Account(card, 1, name="Bo")])
        assert [one.name for one in client.accounts([card, card])] == ["Zoe", "Zoe"]


@pytest.mark.parametrize(("month", "until"), [(1, "next_month_at"), (2, "next_day_at")])
def test_balance_command_shows_when_an_exhausted_limit_resets(posting_engine: Engine, month: int, until: str) -> None:
    card, shop = new_id(), new_id()
    run(posting_engine, f"accounts create {card} --ledger EUR --day-max 1 --month-max {month}")
    run(posting_engine, f"accounts create {shop} --ledger EUR")
    assert "Nothing more" not in run(posting_engine, f"balance {card}")
    run(posting_engine, f"post {card} {shop} 1")
    (told,) = json.loads(run(posting_engine, f"balance {card} --json"))
    assert f"may leave {card} until {told['debit_limits'][until]}." in run(posting_engine, f"balance {card}")


def test_last_rename_in_a_batch_wins_and_a_duplicate_id_is_ignored(posting_engine: Engine) -> None:
    card = new_id()
    first, second = (AccountUpdate(card, 1, version, name=name) for version, name in ((1, "Ana"), (2, "Bo")))
    with Client(posting_engine.address) as client:
        client.create_account(Account(card, 1))
        assert all(one.posted for one in client.update_accounts([first, second, replace(second, name="Cy")]))
        assert client.account(card).name == "Bo"


def test_an_account_without_a_balance_limit_cannot_get_an_overdraft_limit(posting_engine: Engine) -> None:
    bank, card = new_id(), new_id()
    run(posting_engine, f"accounts create {bank} --ledger EUR")
    run(posting_engine, f"accounts create {card} --ledger EUR --overdraft 10")
    run(posting_engine, f"accounts update {card} --overdraft 50")
    assert "would have no effect" in refusal(posting_engine, f"accounts update {bank} --overdraft 50")
