"""Tests the output and options of `posting-engine events` against a running cluster."""

import json
import math
import signal

import pytest
from click.testing import CliRunner, Result

from cli.ledger.events import _format_event
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped
from operations.common import signals
from operations.common.connection import Server
from postingengine import Account, AccountUpdate, Client, EventKind, Kind, Transfer, id_of_name, new_id
from postingengine.common.ledger_codes import CODES_AGE_S_MAX
from postingengine.testing import Engine

WAIT_S_MAX = 60.0


def events(engine: Engine, *options: str) -> Result:
    return CliRunner().invoke(command, ["events", "--server", engine.address, *options])


@pytest.fixture(scope="module")
def names(posting_engine: Engine) -> tuple[str, str]:
    """Two accounts; 12.50 moved from the first to the second, then 3.00 were refused."""
    tag = new_id().hex
    alice, shop = (id_of_name(f"{name} {tag}") for name in ("alice", "shop"))
    with posting_engine.client() as client:
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        client.post(alice, shop, 1250, ledger=1, code=9)
        client.update_account(AccountUpdate(alice, 1, expected_version=1, frozen=True))
        client.post_transfer(Transfer(alice, shop, 300, 1, Kind.POST))
    return str(alice), str(shop)


@pytest.mark.long
def test_events_command_prints_an_accounts_history_and_exits(posting_engine: Engine, names: tuple[str, str]) -> None:
    shown = events(posting_engine, "--account", names[0])
    assert shown.exit_code == 0, shown.output
    created, posted, updated = shown.output.splitlines()
    assert f"CREATE_ACCOUNT {names[0]}" in created
    assert f"POST 12.50 EUR {names[0]} -> {names[1]} id " in posted
    assert f"UPDATE_ACCOUNT {names[0]} frozen, overdraft limit 0.00 EUR" in updated
    refused = events(posting_engine, "--account", names[0], "--refusals", "--kind", "post").output.splitlines()
    assert refused[1].endswith("DEBIT_ACCOUNT_FROZEN")


def test_events_command_shows_the_amount_of_a_refused_full_commit_as_the_word_all(posting_engine: Engine) -> None:
    alice, shop = new_id(), new_id()
    with posting_engine.client() as client:
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        held = client.reserve(alice, shop, 500, ledger=1)
        assert client.release(held.id, alice, shop, ledger=1).posted
        assert client.commit(held.id, alice, shop, ledger=1).refused
    (shown,) = events(posting_engine, "--account", str(alice), "--refusals", "--kind", "commit").output.splitlines()
    assert " COMMIT all EUR " in shown


def test_json_output_has_one_line_per_event_with_a_resumable_cursor(
    posting_engine: Engine, names: tuple[str, str]
) -> None:
    lines = events(posting_engine, "--account", names[1], "--json").output.splitlines()
    created, posted = map(json.loads, lines)
    assert (created["kind"], posted["kind"], posted["amount"], posted["code"]) == ("CREATE_ACCOUNT", "POST", 1250, 9)
    again = events(posting_engine, "--account", names[1], "--json", "--from", created["cursor"])
    assert again.output.splitlines() == lines[1:]
    followed = events(posting_engine, "--follow", "--limit", "1", "--json", "--from", created["cursor"])
    assert json.loads(followed.output)["position"] > created["position"]


def test_cli_adds_large_json_amounts_as_strings_and_lists_reservations_as_reserved(posting_engine: Engine) -> None:
    alice, shop = new_id(), new_id()
    with posting_engine.client() as client:
        client.create_accounts([Account(alice, 1), Account(shop, 1)])
        client.reserve(alice, shop, 2**53 + 1, ledger=1)
    told = json.loads(events(posting_engine, "--account", str(alice), "--kind", "reserve", "--json").output)
    assert (told["amount"], told["amount_text"]) == (2**53 + 1, "9007199254740993")
    listed = CliRunner().invoke(command, ["transfers", "--account", str(alice), "--server", posting_engine.address])
    assert " RESERVED " in listed.output


def test_event_stream_shows_the_currency_of_a_ledger_added_or_renamed_while_streaming(posting_engine: Engine) -> None:
    with posting_engine.client() as client, Server(posting_engine.address, WAIT_S_MAX) as server:
        server.ledgers[2] = server.ledgers[2]._replace(code="FORMER")
        alice, shop = new_id(), new_id()
        client.create_accounts([Account(alice, 2), Account(shop, 2)])
        client.post(alice, shop, 1250, ledger=2)
        told = next(client.events(0, accounts=[alice], kinds=[EventKind.POST]))
        server._codes._stored_s -= CODES_AGE_S_MAX
        assert f"POST 12.50 USD {alice}" in _format_event(server, told)
        del server.ledgers[2]
        assert f"POST 12.50 USD {alice}" in _format_event(server, told)


def test_named_subscription_does_not_repeat_events_across_runs(posting_engine: Engine, names: tuple[str, str]) -> None:
    asked = ["--account", names[0], "--from", "2020-01-01", "--follow", "--limit", "1", "--json"]
    shown = [events(posting_engine, *asked, "--subscription", names[0]).output for _ in range(3)]
    assert [json.loads(one)["kind"] for one in shown] == ["CREATE_ACCOUNT", "POST", "UPDATE_ACCOUNT"]


def test_second_interrupt_does_not_cut_short_the_cleanup_of_a_subscription(
    posting_engine: Engine, names: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    close, closed_clients = Client.close, list[Client]()

    def interrupt_and_close(client: Client) -> None:
        signal.raise_signal(signal.SIGINT)
        close(client)
        closed_clients.append(client)

    monkeypatch.setattr(signals, "SIGNAL_DEBOUNCE_S", math.inf)
    monkeypatch.setattr("cli.ledger.events.print_line", lambda _: signal.raise_signal(signal.SIGINT))
    monkeypatch.setattr(Client, "close", interrupt_and_close)
    previous_handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        result = events(posting_engine, "--follow", "--from", "2020-01-01", "--subscription", new_id().hex)
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    assert (result.exit_code, len(closed_clients)) == (1, 1)


@pytest.mark.parametrize("how", [[], ["--follow", "--limit", "1"]])
def test_unknown_account_is_named_in_the_error(posting_engine: Engine, how: list[str]) -> None:
    typo = events(posting_engine, "--account", "name:typo", *how)
    assert isinstance(typo.exception, EngineStopped), typo.output
    assert str(typo.exception).startswith("account name:typo (")
    assert "there is no account with that id" in str(typo.exception)


def test_invalid_from_option_fails_with_a_clear_error(posting_engine: Engine) -> None:
    assert "'soon' is not a time" in events(posting_engine, "--from", "soon").output
    past = events(posting_engine, "--from", "0:123456789:1")
    assert isinstance(past.exception, EngineStopped)
    assert "position 123456789 is past the end of group 0" in str(past.exception)
