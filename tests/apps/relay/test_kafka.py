"""Tests `posting-engine relay kafka` against the mock brokers of the Kafka client library."""

import json
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result
from confluent_kafka import KafkaError, Producer

from apps.relay import broker, kafka, runner
from cli.main import posting_engine as command
from engine.exit_codes import EngineStopped
from postingengine import Account, Client, Event, EventKind, Transfer, new_id
from postingengine.testing import Engine
from tests.support.apps.relay_targets import create_topic
from tests.support.ports import free_address
from tests.support.servers.kafka_topics import SILENT, told

WAIT_S_MAX = 60.0


@pytest.fixture(scope="module")
def brokers() -> Iterator[str]:
    """Three brokers, within this process for as long as this producer lives."""
    owner = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 3}, logger=SILENT)
    yield ",".join(f"{one.host}:{one.port}" for one in owner.list_topics(timeout=WAIT_S_MAX).brokers.values())
    owner.flush(0)


@pytest.fixture
def client(posting_engine: Engine) -> Iterator[Client]:
    with posting_engine.client() as one:
        yield one


def relay(engine: Engine, brokers: str, topic: str, *options: str, has_topic: bool = True) -> Result:
    if has_topic:
        create_topic(brokers, topic)
    asked = ["relay", "kafka", brokers, "--topic", topic, "--subscription", topic, "--server", engine.address]
    return CliRunner().invoke(command, [*asked, "--from", "2020-01-01", "--once", *options])


@pytest.mark.long
def test_kafka_relay_delivers_events_once_and_in_order_per_message_key(
    posting_engine: Engine, client: Client, brokers: str
) -> None:
    payers, shop, invoice = [new_id() for _ in range(5)], new_id(), new_id()
    client.create_accounts([Account(one, 1) for one in (*payers, shop)])
    named = [option for one in payers for option in ("--account", str(one))]
    for amount in range(1, 5):
        for payer in payers:
            client.post(payer, shop, amount, ledger=1, reference=invoice)
        done = relay(posting_engine, brokers, "payments", *named)
        assert done.exit_code == 0, done.output
    by_key = defaultdict[bytes, list[int]](list)
    found = told(brokers, "payments", 25)
    for _, key, event in found:
        by_key[key].append(int(event["data"].get("amount", 0)))
    assert by_key == {str(payer).encode(): [0, 1, 2, 3, 4] for payer in payers}
    assert len({partition for partition, *_ in found}) > 1

    relay(posting_engine, brokers, "invoices", "--order-by", "reference", *named, "--kind", "post")
    assert {key for _, key, _ in told(brokers, "invoices", 20)} == {str(invoice).encode()}

    relay(posting_engine, brokers, "entries", "--entries", "--account", str(shop), "--account", str(payers[0]))
    by_key.clear()
    for _, key, event in told(brokers, "entries", 24):
        by_key[key].append(int(event["data"]["entry"]["change"]))
    assert by_key == {str(shop).encode(): sorted([1, 2, 3, 4] * 5), str(payers[0]).encode(): [-1, -2, -3, -4]}


def test_partly_delivered_batch_resends_only_the_missing_events(
    posting_engine: Engine, client: Client, brokers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    payers, shop = [new_id() for _ in range(4)], new_id()
    client.create_accounts([Account(one, 1) for one in (*payers, shop)])
    client.post_batch([Transfer(payers[amount % 4], shop, amount, 1) for amount in range(1, 25)])
    whole, failed = kafka.KafkaSink._produce, list[bytes]()

    def produce(sink: kafka.KafkaSink, producer: Producer, key: bytes, value: bytes) -> None:
        amount = json.loads(value)["data"]["amount"]
        if failed or amount != "7":  # which a broker turns away
            whole(sink, producer, key, value)
        if amount == "20" and not failed:
            failed.append(value)
            producer.produce("again", b"{}", key)
            producer.flush(WAIT_S_MAX)
            raise runner.SinkUnavailable("no acknowledgement came")

    monkeypatch.setattr(kafka.KafkaSink, "_produce", produce)
    monkeypatch.setattr(broker, "SCAN_PAGE_MESSAGES", 3)
    monkeypatch.setattr(runner, "sleep", lambda pause_s: None)
    done = relay(posting_engine, brokers, "again", "--account", str(shop), "--kind", "post")
    assert done.exit_code == 0, done.output
    found = told(brokers, "again", 25)
    assert sorted(int(event["data"]["amount"]) for *_, event in found if event) == [*range(1, 25)]


@pytest.mark.long
def test_all_events_are_delivered_after_a_broker_outage(
    posting_engine: Engine, client: Client, brokers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    client.post(alice, shop, 5, ledger=1)
    made, whole = list[str](), kafka.Producer

    def producer(given: dict[str, Any], **options: Any) -> Producer:
        made.append(free_address() if len(made) < 2 else brokers)
        return whole({**given, "bootstrap.servers": made[-1], "message.timeout.ms": 1000}, **options)

    monkeypatch.setattr(kafka, "Producer", producer)
    monkeypatch.setattr(runner, "sleep", lambda pause_s: None)
    monkeypatch.setattr(kafka, "BROKER_TIMEOUT_S", 1.0)
    done = relay(posting_engine, brokers, "late", "--account", str(alice))
    assert done.exit_code == 0, done.output
    assert done.output.count("cannot publish to Kafka") == 2, "two brokers, each told once"
    assert "Connection refused; check" in done.output and "; retrying" in done.output
    assert [event["data"].get("amount") for *_, event in told(brokers, "late", 2)] == [None, "5"]


def test_relay_stops_promptly_when_no_broker_responds(
    posting_engine: Engine, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each call of the library is short: it lets no signal through."""
    client.create_account(Account(new_id(), 1))
    waited, whole = list[float](), Producer

    class Away:
        def __init__(self, settings: dict[str, Any], **options: Any) -> None:
            self._producer = whole(settings, **options)

        def __len__(self) -> int:
            return len(self._producer)

        def __getattr__(self, name: str) -> Any:
            return getattr(self._producer, name)

        def list_topics(self, topic: str, timeout: float) -> Any:
            waited.append(timeout)
            return SimpleNamespace(cluster_id="mock", topics={topic: SimpleNamespace(error=None)})

        def flush(self, timeout_s: float) -> int:
            waited.append(timeout_s)
            return int(self._producer.flush(timeout_s))

    monkeypatch.setattr(kafka, "Producer", Away)
    monkeypatch.setattr(kafka, "ACK_TIMEOUT_S", 1.0)
    done = relay(posting_engine, free_address(), "away", "--deadline", "1", has_topic=False)
    assert "cannot publish all events to Kafka topic away" in str(done.exception), done.output
    assert len(waited) > 2
    assert max(waited) == kafka.POLL_TIMEOUT_S


class Slow:
    """Stands in for the library: brokers that acknowledge three events while one is waited for, up to so many.

    They were away until the first event was due to be given up, if any is."""

    def __init__(self, takes: int, settings: dict[str, Any]) -> None:
        self._takes, self._gives_up = takes, settings["message.timeout.ms"] > 0
        self._waiting, self.taken = list[tuple[bytes, Any]](), list[bytes]()

    def __len__(self) -> int:
        return len(self._waiting)

    def produce(self, topic: str, value: bytes, key: bytes, headers: object, on_delivery: Any) -> None:
        self._waiting.append((value, on_delivery))

    def list_topics(self, topic: str, timeout: float) -> Any:
        return SimpleNamespace(cluster_id="mock", topics={topic: SimpleNamespace(error=None)})

    def poll(self, timeout_s: float) -> None:
        pass

    def flush(self, timeout_s: float) -> int:
        if self._gives_up:
            self._gives_up = False
            self._waiting.pop(0)[1](KafkaError(KafkaError._MSG_TIMED_OUT), None)
        for value, on_delivery in self._waiting[: min(3, self._takes - len(self.taken))]:
            self.taken.append(value)
            on_delivery(None, None)
            del self._waiting[0]
        return len(self)

    def purge(self) -> None:
        self._waiting.clear()


def test_slow_broker_receives_events_in_order_and_a_stalled_batch_is_resent(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    payer, shop = new_id(), new_id()
    client.create_accounts([Account(payer, 1), Account(shop, 1)])
    for amount in range(1, 8):
        client.post(payer, shop, amount, ledger=1)
    made = list[Slow]()

    def producer(settings: dict[str, Any], logger: object) -> Slow:
        made.append(Slow(7 if made else 5, settings))
        return made[-1]

    monkeypatch.setattr(kafka, "Producer", producer)
    monkeypatch.setattr(kafka, "ACK_TIMEOUT_S", 0.0)
    sink = kafka.KafkaSink("slow", "topic", None, by_reference=False)
    sink.source = runner.EventSource("cluster", client.ledgers)
    with closing(client.event_batches(0, accounts=[payer], kinds=[EventKind.POST])) as batches:
        batch = next(one for one in batches if len(one) == 7)
    sink.open()
    with pytest.raises(runner.SinkUnavailable, match="2 events were not acknowledged"):
        sink.write(batch)
    sink.close()
    sink.open()
    sink.write(batch)
    amounts = [[int(json.loads(one)["data"]["amount"]) for one in each.taken] for each in made]
    assert amounts == [[1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 6, 7]]


def test_oversized_message_is_reported_and_retried_until_accepted(
    posting_engine: Engine, client: Client, brokers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alice, shop = new_id(), new_id()
    client.create_accounts([Account(alice, 1), Account(shop, 1)])
    for amount in (5, 6):
        client.post(alice, shop, amount, ledger=1)
    properties, whole = tmp_path / "kafka.properties", runner.encode_envelope
    properties.write_text("message.max.bytes=2000")

    def large(event: Event, *source: Any) -> bytes:
        """The first one, too large at first."""
        return whole(event, *source) + b" " * (2000 if event.kind is EventKind.CREATE_ACCOUNT and not slept else 0)

    slept = list[float]()
    monkeypatch.setattr(runner, "encode_envelope", large)
    monkeypatch.setattr(runner, "sleep", slept.append)
    done = relay(posting_engine, brokers, "large", "--account", str(alice), "--properties", str(properties))
    assert done.exit_code == 0, done.output
    assert "cannot publish to Kafka at " in done.output and "Message size too large; check" in done.output
    assert "; retrying" in done.output
    found = [event["data"].get("amount") for *_, event in told(brokers, "large", 3)]
    assert found == [None, "5", "6"]


@pytest.mark.long
def test_unknown_topic_is_named_in_the_error(
    posting_engine: Engine, client: Client, brokers: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    account = new_id()
    client.create_account(Account(account, 1))
    monkeypatch.setattr(kafka, "BROKER_TIMEOUT_S", 1.0)
    asked = ["--account", str(account), "--deadline", "3"]
    done = relay(posting_engine, brokers, "nowhere", *asked, has_topic=False)
    assert "topic nowhere: Broker: Unknown topic or partition" in str(done.exception), done.output


def test_invalid_kafka_properties_fail_with_a_clear_error(posting_engine: Engine, tmp_path: Path) -> None:
    properties = tmp_path / "kafka.properties"
    for written, said in (("no.such=1", 'No such configuration property: "no.such"'), ("word", "is not NAME=VALUE")):
        properties.write_text(f"# of a test\n\n{written}\n")
        done = relay(posting_engine, free_address(), "none", "--properties", str(properties), has_topic=False)
        assert isinstance(done.exception, EngineStopped)
        assert said in str(done.exception)
