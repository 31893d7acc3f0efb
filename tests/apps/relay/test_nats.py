"""Tests `posting-engine relay nats` against a real NATS server with JetStream."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from apps.relay import broker, runner
from apps.relay.nats import NatsSink
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Account, Client, Transfer, new_id
from postingengine.subscriptions import Subscription
from postingengine.testing import Engine
from tests.support.servers.nats_server import NatsServer

WINDOW_S = 0.1
FEW = 3
"""Messages that the small stream holds."""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[NatsServer]:
    one = NatsServer(tmp_path)
    one.start()
    yield one
    one.stop()


@pytest.fixture
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


def relay(engine: Engine, server: NatsServer, name: str, account: object, subscription: str, *options: str) -> Result:
    chosen = ["--account", str(account), "--from", "2020-01-01", "--subscription", subscription, "--once", *options]
    asked = ["relay", "nats", server.url, "--subject", name, "--server", engine.address, *chosen]
    done = CliRunner().invoke(command, asked, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done


@pytest.mark.long
def test_resent_events_are_stored_once_and_in_order(posting_engine: Engine, client: Client, server: NatsServer) -> None:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    server.add("bank")
    for amount in range(1, 4):
        client.post(alice, shop, amount, ledger=1)
        relay(posting_engine, server, "bank", alice, "nats")
    relay(posting_engine, server, "bank", alice, "another, which begins anew")
    told = server.told("bank")
    assert [subject for subject, _ in told] == ["bank.1.create_account", *["bank.1.post"] * 3]
    assert [event["data"].get("amount") for _, event in told] == [None, "1", "2", "3"]


def test_restarted_relay_sends_no_duplicates_after_the_dedup_window_expires(
    posting_engine: Engine, client: Client, server: NatsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    client.post_batch([Transfer(alice, shop, amount, 1) for amount in range(1, 6)])
    server.add("late", duplicate_window=WINDOW_S)
    monkeypatch.setattr(broker, "SCAN_PAGE_MESSAGES", 2)
    with monkeypatch.context() as killed:  # before it kept its place
        killed.setattr(Subscription, "worked_on", lambda *_: None)
        relay(posting_engine, server, "late", alice, "late-nats")
    client.post(alice, shop, 6, ledger=1)
    time.sleep(3 * WINDOW_S)
    relay(posting_engine, server, "late", alice, "late-nats")
    assert [event["data"].get("amount") for _, event in server.told("late")] == [None, *"123456"]


@pytest.mark.long
def test_nats_stream_receives_each_event_once_per_relayed_subject(
    posting_engine: Engine, client: Client, server: NatsServer
) -> None:
    alice = new_id()
    client.create_account(Account(alice, 1))
    server.add("both", subjects=["fraud.>", "support.>"])
    for subject in ("fraud", "support"):
        relay(posting_engine, server, subject, alice, subject)
    assert [subject for subject, _ in server.told("both")] == ["fraud.1.create_account", "support.1.create_account"]


def test_all_events_are_delivered_after_outage_full_stream_and_size_errors(
    posting_engine: Engine, client: Client, server: NatsServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    for amount in range(1, 6):
        client.post(alice, shop, amount, ledger=1)
    server.stop()
    mends = iter(
        (
            server.start,
            lambda: server.add("few", max_msg_size=10),
            lambda: server.add("few", max_msgs=FEW, discard="new"),
            lambda: server.add("few"),
        )
    )
    monkeypatch.setattr(runner, "sleep", lambda pause_s: next(mends)())
    said = relay(posting_engine, server, "few", alice, "few").output.splitlines()
    for line, words in zip(
        said,
        (
            "Connect call failed",
            "events are delayed until the stream exists",
            "no NATS stream",
            "message size exceeds",
            "maximum messages exceeded",
            "resumed",
        ),
        strict=True,
    ):
        assert words in line
    assert [event["data"].get("amount") for _, event in server.told("few")] == [None, "1", "2", "3", "4", "5"]


@pytest.mark.parametrize("subject", ["bank.>", "*", "bank.*.post", "a b", "bank ", "bank\n", "bank..all", ".bank", ""])
def test_invalid_subject_is_a_usage_error(subject: str) -> None:
    with pytest.raises(EngineStopped, match="use names separated by dots") as stopped:
        NatsSink("nats://127.0.0.1:1", subject, None)
    assert stopped.value.code is ExitCode.USAGE


@pytest.mark.long
def test_missing_stream_is_reported_before_the_first_event(
    posting_engine: Engine, client: Client, server: NatsServer
) -> None:
    alice = new_id()
    client.create_account(Account(alice, 1))
    server.add("other")
    for name, is_said in (("bank", True), ("other", False)):
        said = relay(posting_engine, server, name, alice, name, "--kind", "post").output
        assert (f"no NATS stream captures subject {name}.>: create one" in said) is is_said
