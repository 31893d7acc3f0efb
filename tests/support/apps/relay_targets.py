"""Runs each kind of relay once, as a process, and reads back everything that reached its target."""

import json
import logging
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from pyarrow import parquet

from tests.support.processes.cluster import START_S_MAX, run
from tests.support.servers.nats_server import NatsServer
from tests.support.servers.postgres_server import PostgresServer, postgres_server
from tests.support.servers.webhook_receiver import receiving

SILENT = logging.getLogger("tests.relay_targets")
SILENT.propagate = False
SILENT.addHandler(logging.NullHandler())
FROM_START = "--from", "2020-01-01"

Records = list[dict[str, Any]]


def relay(server: str, *arguments: object, exit_code: int = 0) -> None:
    result = run("relay", *map(str, arguments), "--once", "--server", server, "--deadline", "60")
    assert result.returncode == exit_code, result.stderr


def create_topic(brokers: str, topic: str) -> None:
    """Create a topic on mock brokers, which do so for a producer that looks the topic up."""
    Producer({"bootstrap.servers": brokers}, logger=SILENT).list_topics(topic, timeout=START_S_MAX)


class RelayTargets:
    """The targets of all relays. A relay resumes if it gets a `name` that it has had before."""

    def __init__(self, folder: Path, database: PostgresServer, nats_server: NatsServer, brokers: str) -> None:
        self.database, self._folder, self._nats, self._brokers = database, folder, nats_server, brokers
        self._numbers, self._ports = count(), dict[str, int]()

    def relay_anew(self, server: str, *options: str) -> dict[str, Records]:
        """Relay the complete history to a new target of each kind, and return the records by relay command."""
        name = f"copy{next(self._numbers)}"
        relays = self.postgres, self.parquet, self.webhook, self.kafka, self.nats
        with ThreadPoolExecutor(len(relays)) as pool:
            return dict(pool.map(lambda method: (method.__name__, method(server, name, *options)), relays))

    def postgres(self, server: str, name: str, *options: str) -> Records:
        relay(server, "postgres", self.database.url, "--schema", name, *options)
        tables = self.database.rows(f"SELECT table_name FROM information_schema.tables WHERE table_schema = '{name}'")
        query = "SELECT to_jsonb(copied) FROM {}.{} AS copied"
        return [
            row | {"table": table} for (table,) in tables for (row,) in self.database.rows(query.format(name, table))
        ]

    def parquet(self, server: str, name: str, *options: str) -> Records:
        relay(server, "parquet", self._folder / name, "--ids", "text", *options)
        paths = sorted(self._folder.glob(f"{name}/**/*.parquet"))
        return [
            row | {"table": path.parents[2].name}
            for path in paths
            for row in parquet.ParquetFile(path).read().to_pylist()
        ]

    def webhook(self, server: str, name: str, *options: str) -> Records:
        with receiving(self._folder / "webhook.secret", self._ports.get(name)) as receiver:
            self._ports[name] = receiver.port
            files = "--state", self._folder / f"{name}.state", "--secret", receiver.secret
            relay(server, "webhook", receiver.url, *files, *FROM_START, *options)
        return receiver.taken

    def nats(self, server: str, name: str, *options: str) -> Records:
        self._nats.add(name)
        relay(server, "nats", self._nats.url, "--subject", name, "--subscription", f"n-{name}", *FROM_START, *options)
        return [envelope for _, envelope in self._nats.told(name)]

    def kafka(self, server: str, name: str, *options: str) -> Records:
        create_topic(self._brokers, name)
        relay(server, "kafka", self._brokers, "--topic", name, "--subscription", f"k-{name}", *FROM_START, *options)
        with closing(Consumer({"bootstrap.servers": self._brokers, "group.id": name}, logger=SILENT)) as consumer:
            numbers = consumer.list_topics(name, timeout=START_S_MAX).topics[name].partitions
            partitions = [TopicPartition(name, number, OFFSET_BEGINNING) for number in numbers]
            total = sum(consumer.get_watermark_offsets(partition, START_S_MAX)[1] for partition in partitions)
            consumer.assign(partitions)
            envelopes, deadline_s = Records(), time.monotonic() + START_S_MAX
            while len(envelopes) < total:
                assert time.monotonic() < deadline_s, envelopes
                if (message := consumer.poll(1)) is not None and message.error() is None:
                    envelopes.append(json.loads(message.value()))
        return envelopes


@contextmanager
def relay_targets(folder: Path) -> Iterator[RelayTargets]:
    """Run PostgreSQL, NATS and the Kafka client's mock broker until the block exits."""
    folder.mkdir()
    nats_server = NatsServer(folder)
    owner = Producer({"bootstrap.servers": "none", "test.mock.num.brokers": 1}, logger=SILENT)
    (broker,) = owner.list_topics(timeout=START_S_MAX).brokers.values()
    with postgres_server() as database:
        nats_server.start()
        try:
            yield RelayTargets(folder, database, nats_server, f"{broker.host}:{broker.port}")
        finally:
            nats_server.stop()
            owner.flush(0)
