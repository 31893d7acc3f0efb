"""The Kafka sink: an idempotent producer, which keeps the order of each key; the engine keeps the place."""

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final, TypeVar

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from apps.common.event_stream import ACCOUNTS
from apps.relay.broker import PAGE, Broker
from apps.relay.envelope import CONTENT_TYPE
from apps.relay.redaction import redact_address, redact_urls
from apps.relay.runner import SinkAway
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Event, EventBatch, EventKind
from postingengine.ids import NO_ID

Value = TypeVar("Value")

SILENT_S_MAX: Final = 20.0
"""Once no event was acknowledged for so long, the batch comes again."""
REACHED_S_MAX: Final = 10.0
"""For a broker to tell of the topic."""
SLICE_S: Final = 0.5
"""A call of the library lets no signal through, and a relay that is to stop waits for one at most."""
LOGGER: Final = logging.getLogger("posting-engine.kafka")
"""Takes what the library says of each connection; the relay tells what matters."""
TOPIC_MS_MAX: Final = 10_000
"""A topic that brokers do not know for so long is none: that is said before `SILENT_S_MAX` is over."""
READING: Final = {
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "fetch.wait.max.ms": 50,
    "queued.min.messages": PAGE,
}
"""Of who looks at the last messages. It joins no group, though the library wants the name of one."""
HEADERS: Final[list[tuple[str, str | bytes | None]]] = [("content-type", CONTENT_TYPE.encode())]


class KafkaSink(Broker[int]):
    """Sends events to one topic, by the key of their reference or of the account debited."""

    def __init__(self, servers: str, topic: str, properties: Path | None, *, by_reference: bool) -> None:
        """Nothing is connected yet. `properties`: a file of librdkafka's, with secrets, say. Raises `EngineStopped`."""
        if redact_address(servers) != servers:
            advice = "give HOST:PORT, and put sasl.username and sasl.password in the --properties file"
            raise EngineStopped(
                ExitCode.USAGE, f"Kafka does not take credentials in {redact_address(servers)}: {advice}"
            )
        self._settings: dict[str, Any] = {
            "message.timeout.ms": 0,  # one that was given up by itself would be overtaken by those behind it
            "topic.metadata.propagation.max.ms": TOPIC_MS_MAX,
            **(read_properties(properties) if properties else {}),
            "bootstrap.servers": servers,
            "error_cb": self._note,
            "enable.idempotence": True,
        }
        self._servers, self._topic, self._by_reference = servers, topic, by_reference
        self._producer: Producer | None = None
        self._consumer: Consumer | None = None
        self._failed: KafkaError | None = None
        self._trouble = ""
        """What the library said last of a broker."""
        LOGGER.propagate = False
        LOGGER.addHandler(logging.NullHandler())

    def open(self) -> str | None:
        """See `Sink`."""
        self._failed, self._trouble, self._seen = None, "", None
        try:
            self._producer = Producer(self._settings, logger=LOGGER)
        except (KafkaException, ValueError) as error:
            raise EngineStopped(ExitCode.USAGE, f"Kafka's library refuses the settings: {why(error)}") from error
        self._reach(self._producer)
        return None

    def write(self, batch: EventBatch) -> None:
        """See `Sink`."""
        producer = self._producer
        if producer is None:
            raise SinkAway("Kafka is not connected")
        try:
            for event, value in self._unsent(batch):
                self._produce(producer, self._key(event), value)
            self._settle(producer)
        except KafkaException as error:
            raise SinkAway(f"Kafka at {self._servers} takes nothing: {why(error)}") from error
        finally:
            consumer, self._consumer = self._consumer, None
            if consumer is not None:
                consumer.close()

    def close(self) -> None:
        """See `Sink`."""
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.purge()
            producer.flush(0)

    def _reach(self, producer: Producer) -> None:
        """Return once a broker tells of the topic, or raise `SinkAway`: without events, nobody would hear that none
        does."""
        until_s = monotonic() + REACHED_S_MAX
        while True:
            try:
                topic = producer.list_topics(self._topic, timeout=SLICE_S).topics.get(self._topic)
                if topic is None or topic.error is None:
                    return
                said = f"topic {self._topic}: {topic.error.str()}"  # it may just be made
            except KafkaException as failed:
                said = why(failed)
            producer.poll(SLICE_S)  # also for `_note`
            if monotonic() >= until_s:
                raise SinkAway(f"Kafka at {self._servers} takes nothing: {self._trouble or said}")

    def _logs(self) -> dict[int, range]:
        """See `Broker`."""
        with self._looking() as consumer:
            found = dict[int, range]()
            for number in _asked(partial(consumer.list_topics, self._topic)).topics[self._topic].partitions:
                found[number] = range(
                    *_asked(partial(consumer.get_watermark_offsets, TopicPartition(self._topic, number)))
                )
            return found

    def _read(self, wanted: Mapping[int, range]) -> dict[int, list[bytes]]:
        """See `Broker`."""
        found, left = {number: list[bytes]() for number in wanted}, set(wanted)
        with self._looking() as consumer:
            consumer.incremental_assign(
                [TopicPartition(self._topic, number, one.start) for number, one in wanted.items()]
            )
            until_s = monotonic() + REACHED_S_MAX
            while left:
                if monotonic() >= until_s:
                    raise KafkaException(f"partition {min(left)} is silent")
                message = consumer.poll(SLICE_S)
                if message is None:
                    continue
                number, error = message.partition(), message.error()
                if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    raise KafkaException(error)
                if number in left and (error is None or error.code() == KafkaError._PARTITION_EOF):
                    until_s = monotonic() + REACHED_S_MAX
                    found[number] += [message.value() or b""] if error is None else []
                    if error is not None or (message.offset() or 0) >= wanted[number][-1]:
                        left.remove(number)
                        consumer.incremental_unassign([TopicPartition(self._topic, number)])
        return found

    @contextmanager
    def _looking(self) -> Iterator[Consumer]:
        """Yield who reads the topic until the batch is written; raises `SinkAway`."""
        try:
            if self._consumer is None:
                self._consumer = Consumer({"group.id": self._topic, **self._settings, **READING}, logger=LOGGER)
            yield self._consumer
        except KafkaException as error:
            raise SinkAway(f"Kafka at {self._servers} does not show the last messages: {why(error)}") from error

    def _produce(self, producer: Producer, key: bytes | None, value: bytes) -> None:
        while True:
            try:
                producer.produce(self._topic, value, key, headers=HEADERS, on_delivery=self._delivered)
                producer.poll(0)
            except BufferError:  # full
                self._settle(producer)
                continue
            if self._failed is not None:
                self._settle(producer)
            return

    def _settle(self, producer: Producer) -> None:
        """Return once all is acknowledged, however slowly; raises `SinkAway` where something is refused, or no more
        comes."""
        left, until_s = len(producer), monotonic() + SILENT_S_MAX
        while self._failed is None and left:
            before, left = left, producer.flush(SLICE_S)
            if left < before:
                until_s = monotonic() + SILENT_S_MAX
            elif monotonic() >= until_s:
                break
        if self._failed is not None or left:
            words = self._failed.str() if self._failed else f"{left} events were not acknowledged"
            raise SinkAway(f"Kafka does not take all for topic {self._topic}: {self._trouble or words}")

    def _key(self, event: Event) -> bytes | None:
        """Return what must stay in order: events of one key go to one partition."""
        if event.kind is EventKind.SETTINGS:
            return None
        if self._by_reference and event.reference != NO_ID:
            return str(event.reference).encode()
        return str(event.account if event.kind in ACCOUNTS else event.debit).encode()

    def _delivered(self, error: KafkaError | None, _message: Message) -> None:
        if error is not None:
            self._failed = error

    def _note(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:  # which says less than those before it
            self._trouble = error.str().partition(" (after")[0]


def _asked(ask: Callable[..., Value]) -> Value:
    """Ask until a broker answers, each time for a little longer; raises `KafkaException`."""
    until_s, timeout_s = monotonic() + REACHED_S_MAX, SLICE_S
    while True:
        try:
            return ask(timeout=timeout_s)
        except KafkaException:
            if monotonic() >= until_s:
                raise
        sleep(SLICE_S)
        timeout_s += SLICE_S


def read_properties(path: Path) -> dict[str, str]:
    """Read lines of NAME=VALUE; raises `EngineStopped`."""
    try:
        lines = [line.strip() for line in path.read_text().splitlines()]
    except (OSError, UnicodeDecodeError) as error:
        raise EngineStopped(ExitCode.USAGE, f"{path} cannot be read: {error}") from error
    properties = {}
    for number, line in enumerate(lines, 1):
        if not line or line.startswith("#"):
            continue
        setting = re.fullmatch(r"([\w.-]+)\s*=\s*(.*)", line)
        if setting is None:  # The line is not quoted, because it may hold a password.
            raise EngineStopped(ExitCode.USAGE, f"line {number} of {path} is not NAME=VALUE")
        properties[setting[1]] = setting[2]
    return properties


def why(error: Exception) -> str:
    """Return what the library says."""
    first = error.args[0] if error.args else error
    return redact_urls(str(first.str()) if isinstance(first, KafkaError) else str(first))
