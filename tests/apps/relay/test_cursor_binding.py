"""Tests that the cursor of each relay and of `events` belongs to one target and one filter."""

import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner
from confluent_kafka import Producer

from apps.relay.nats import NatsSink
from apps.relay.runner import SinkUnavailable
from apps.relay.state import RelayStateFile, build_dead_letter
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cursor_binding import CursorBinding
from postingengine import Account, Client, EventKind, new_id
from postingengine.testing import Engine
from tests.support.apps.relay_targets import SILENT
from tests.support.servers.webhook_receiver import Receiver, receiving


class Shop:
    """Two accounts of a new owner with one payment, and commands for their engine."""

    def __init__(self, engine: Engine) -> None:
        self.engine, self.owner, self.payer, self.payee = engine, f"owner-{new_id()}", new_id(), new_id()
        with engine.client() as client:
            client.create_accounts([Account(id, 1, owner=self.owner) for id in (self.payer, self.payee)]).results()
        self.pay()

    def pay(self) -> None:
        with self.engine.client() as client:
            assert client.post(self.payer, self.payee, 1250, ledger=1).posted

    def run(self, *arguments: object) -> str:
        return run(*arguments, "--server", self.engine.address, "--owner", self.owner)

    def relay(self, *arguments: object) -> str:
        return self.run("relay", *arguments, "--from", "2020-01-01", "--kind", "post", "--once")


def run(*arguments: object) -> str:
    result = CliRunner().invoke(command, [*map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
def shop(posting_engine: Engine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    monkeypatch.chdir(tmp_path)
    return Shop(posting_engine)


@pytest.fixture
def receivers(tmp_path: Path) -> Iterator[tuple[Receiver, Receiver]]:
    with receiving(tmp_path / "webhook.secret") as first, receiving(tmp_path / "webhook.secret") as second:
        yield first, second


def test_binding_is_permanent_and_ignores_the_order_of_options() -> None:
    kinds = [EventKind.POST, EventKind.COMMIT]
    binding = CursorBinding("target", {"kinds": kinds, "owners": ["a", "b"], "balances": True})
    assert binding.text == CursorBinding("target", {"kinds": kinds[::-1], "owners": ["b", "a", "b"]}).text
    assert binding.text == "c64e2db20e12ad4b5dd6c3ab:b6902c397271b6a599e6cbd4"
    filters = [{}, {"ledgers": [1]}, {"codes": [1]}, {"accounts": [new_id()]}, {"entries": True}, {"refusals": True}]
    assert len({CursorBinding("target", event_filter).text for event_filter in filters}) == len(filters)


def test_nats_target_has_the_servers_and_the_subject_but_no_password() -> None:
    def describe(servers: str, subject: str = "bank") -> str:
        return NatsSink(servers, subject, None).target

    assert describe("nats://me:old@a:1,nats://b:1") == describe("nats://b:1,nats://me:new@a:1")
    assert len({describe("nats://a:1"), describe("nats://b:1"), describe("nats://a:1", "cards")}) == 3


def test_webhook_state_refuses_another_url_or_filter_until_it_is_rebound(
    shop: Shop, receivers: tuple[Receiver, Receiver]
) -> None:
    first, second = receivers
    shop.relay("webhook", first.url)
    shop.pay()
    with pytest.raises(EngineStopped, match=r"webhook\.state belongs to another target"):
        shop.relay("webhook", second.url)
    with pytest.raises(EngineStopped, match="belongs to another filter"):
        shop.relay("webhook", first.url, "--kind", "commit")
    with pytest.raises(EngineStopped, match="its own --secret"):
        shop.relay("webhook", second.url, "--state", "second.state")
    shop.relay("webhook", second.url, "--rebind")
    shop.relay("webhook", second.url)
    assert (len(first.taken), len(second.taken)) == (1, 1) and first.taken != second.taken
    data = first.taken[0]["data"]
    assert [data[name] for name in ("amount", "amount_decimal", "ledger_code", "scale")] == ["1250", "12.50", "EUR", 2]


def test_state_file_without_a_binding_adopts_its_next_relay(shop: Shop, receivers: tuple[Receiver, Receiver]) -> None:
    first, second = receivers
    shop.relay("webhook", first.url)
    with closing(sqlite3.connect("webhook.state")) as database:
        database.execute("DROP TABLE binding")
    Path("webhook.state").chmod(0o644)
    shop.pay()
    shop.relay("webhook", second.url)
    assert len(second.taken) == 1 and Path("webhook.state").stat().st_mode & 0o077 == 0
    with pytest.raises(EngineStopped, match="another target"):
        shop.relay("webhook", first.url)


def test_second_webhook_fails_instead_of_standing_by_for_a_relay_to_another_url(tmp_path: Path) -> None:
    with closing(RelayStateFile(tmp_path / "webhook.state")) as running:
        running.open("webhook first")
        running.bind(CursorBinding("webhook first", {}))
        with pytest.raises(SinkUnavailable, match="stands by"):
            RelayStateFile(tmp_path / "webhook.state").open("webhook first")
        with pytest.raises(EngineStopped, match="its own --state"):
            RelayStateFile(tmp_path / "webhook.state").open("webhook second")


@pytest.mark.parametrize("is_bound", [True, False])
def test_dead_letters_are_resent_only_to_their_own_url(
    shop: Shop, receivers: tuple[Receiver, Receiver], is_bound: bool
) -> None:
    first, second = receivers
    if is_bound:
        first.answer = lambda _: 500
        with pytest.raises(EngineStopped) as ended:
            shop.relay("webhook", first.url, "--attempts", 1)
        assert ended.value.code is ExitCode.INCOMPLETE
    else:
        with closing(RelayStateFile(Path("webhook.state"))) as state:
            state.open()
            state.save("0:1:1", build_dead_letter("id", b'{"id": "id"}', f"{first.url} answered 500"))
    first.answer = lambda _: 204
    with pytest.raises(EngineStopped, match="belong to another URL"):
        run("relay", "retry", second.url)
    run("relay", "retry", first.url)
    assert (len(first.taken), second.paths) == (1, [])


def test_parquet_folder_refuses_another_owner_even_if_a_role_implies_it(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    export = "relay", "parquet", "export", "--once"
    shop.run(*export)
    with pytest.raises(EngineStopped, match="belongs to another filter"):
        Shop(shop.engine).run(*export)
    monkeypatch.setattr(Client, "granted_owners", lambda _: ["another tenant"])
    with pytest.raises(EngineStopped, match="belongs to another filter"):
        run(*export, "--server", shop.engine.address)
    monkeypatch.setattr(Client, "granted_owners", lambda _: [shop.owner])
    run(*export, "--server", shop.engine.address)


def test_kafka_subscription_refuses_another_topic_and_no_topic_is_created(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("apps.relay.kafka.BROKER_TIMEOUT_S", 2.0)
    mock = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1}, logger=SILENT)
    for topic in "first", "second":
        (broker,) = mock.list_topics(topic, timeout=60).brokers.values()
    kafka = "kafka", f"{broker.host}:{broker.port}", "--subscription", shop.owner
    with pytest.raises(EngineStopped, match="no events were relayed"):
        shop.relay(*kafka, "--topic", "mistyped", "--deadline", 2)
    assert mock.list_topics(timeout=60).topics.keys() == {"first", "second"}
    shop.relay(*kafka, "--topic", "first")
    with pytest.raises(EngineStopped, match=f"subscription {shop.owner} belongs to another target"):
        shop.relay(*kafka, "--topic", "second")


def test_subscription_of_events_adopts_a_filter_and_then_refuses_another(shop: Shop) -> None:
    def follow(kind: str, *options: str) -> str:
        arguments = "--follow", "--subscription", shop.owner, "--kind", kind, "--limit", 1, "--json", *options
        return json.loads(shop.run("events", *arguments))["kind"]

    def follow_without_binding() -> None:
        with shop.engine.client() as client, closing(client.event_batches(subscription=shop.owner)) as batches:
            next(batches)

    follow_without_binding()
    shop.pay()
    shop.pay()
    assert follow("post") == "POST"
    follow_without_binding()
    with pytest.raises(EngineStopped, match=r"belongs to another filter.*--rebind"):
        follow("commit")
    assert follow("post", "--kind", "commit", "--rebind") == "POST"
    with pytest.raises(EngineStopped, match="belongs to another filter"):
        follow("post")
