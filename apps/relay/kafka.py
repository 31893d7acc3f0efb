"""Publishes the relay's events to Kafka, with an idempotent producer that keeps them in order per key.

The engine stores the relay's cursor.
"""

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from time import monotonic, sleep
from typing import Any, Final

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

from apps.relay.broker import SCAN_PAGE_MESSAGES, BrokerSink
from apps.relay.runner import SinkUnavailable
from engine.exit_codes import EngineStopped, ExitCode
from engine.redaction import redact_address, redact_urls
from operations.common.envelope import CONTENT_TYPE
from operations.common.event_stream import ACCOUNT_EVENT_KINDS
from postingengine import Event, EventBatch, EventKind
from postingengine.common.ids import NO_ID

ACK_TIMEOUT_S: Final = 20.0
"""The batch is retried if Kafka acknowledges no event for this long."""
BROKER_TIMEOUT_S: Final = 10.0
"""Timeout for a broker to respond to a metadata request or a read."""
POLL_TIMEOUT_S: Final = 0.5
"""Duration of one blocking librdkafka call.

It is short because signals are not handled during a call, which delays shutdown.
"""
LOGGER: Final = logging.getLogger("posting-engine.kafka")
"""Discards librdkafka's connection logs, because the relay reports the important errors itself."""
TOPIC_PROPAGATION_MS_MAX: Final = 10_000
"""A topic that the brokers do not know for this long is reported as missing.

This is shorter than `ACK_TIMEOUT_S`, so that the operator sees the real cause.
"""
CONSUMER_SETTINGS: Final = {
    "enable.auto.commit": False,
    "enable.partition.eof": True,
    "auto.offset.reset": "earliest",
    "fetch.wait.max.ms": 50,
    "queued.min.messages": SCAN_PAGE_MESSAGES,
}
"""Settings of the Kafka consumer that reads the topic's latest messages after a restart, to avoid publishing
duplicates.

It joins no consumer group, although librdkafka requires a group id.
"""
HEADERS: Final[list[tuple[str, str | bytes | None]]] = [("content-type", CONTENT_TYPE.encode())]


class KafkaSink(BrokerSink[int]):
    """Publishes events to one Kafka topic, keyed by their reference, the debited account or an entry's account."""

    def __init__(self, servers: str, topic: str, properties: Path | None, *, by_reference: bool) -> None:
        """Store the settings without connecting. Raises `EngineStopped` if they are invalid.

        `properties` is a librdkafka configuration file, which may contain credentials.
        """
        if redact_address(servers) != servers:
            advice = "give HOST:PORT, and put sasl.username and sasl.password in the --properties file"
            raise EngineStopped(
                ExitCode.USAGE, f"Kafka does not take credentials in {redact_address(servers)}: {advice}"
            )
        self._settings: dict[str, Any] = {
            # Messages never time out, because later messages would overtake an expired one.
            "message.timeout.ms": 0,
            "allow.auto.create.topics": False,
            "topic.metadata.propagation.max.ms": TOPIC_PROPAGATION_MS_MAX,
            **(read_properties(properties) if properties else {}),
            "bootstrap.servers": servers,
            "error_cb": self._on_broker_error,
            "enable.idempotence": True,
        }
        self._servers, self._topic, self._by_reference = servers, topic, by_reference
        self._producer: Producer | None = None
        self._consumer: Consumer | None = None
        self._delivery_error: KafkaError | None = None
        self._last_broker_error = ""
        """The latest broker error that librdkafka reported."""
        LOGGER.propagate = False
        LOGGER.addHandler(logging.NullHandler())

    def open(self) -> str | None:
        """Create the producer and wait for the topic. Return None, because the engine stores the cursor."""
        self._delivery_error, self._last_broker_error, self._published_digests = None, "", None
        try:
            self._producer = Producer(self._settings, logger=LOGGER)
        except (KafkaException, ValueError) as error:
            raise EngineStopped(
                ExitCode.USAGE, f"invalid Kafka settings: {format_kafka_error(error)}; correct the --properties file"
            ) from error
        self._wait_for_topic(self._producer)
        return None

    def write(self, batch: EventBatch) -> None:
        """Publish the batch's unsent events, and wait until Kafka has acknowledged all of them."""
        try:
            self._publish((self._choose_message_key(event), value) for event, value in self._select_unsent(batch))
        finally:
            consumer, self._consumer = self._consumer, None
            if consumer is not None:
                consumer.close()

    def publish(self, _id: str, key: str, _kind: str, body: bytes, /) -> None:
        """Publish one message, and wait until Kafka has acknowledged it."""
        self._publish([(key.encode(), body)])

    def _publish(self, messages: Iterable[tuple[bytes | None, bytes]]) -> None:
        producer = self._producer
        if producer is None:
            raise SinkUnavailable("the relay is not connected to Kafka, and will reconnect")
        try:
            for key, value in messages:
                self._produce(producer, key, value)
            self._wait_for_acks(producer)
        except KafkaException as error:
            raise SinkUnavailable(
                f"cannot publish to Kafka at {self._servers}: {format_kafka_error(error)}; check the brokers and the "
                "relay's access to the topic"
            ) from error

    def close(self) -> None:
        """Discard any queued messages and release the producer."""
        producer, self._producer = self._producer, None
        if producer is not None:
            producer.purge()
            producer.flush(0)

    def _wait_for_topic(self, producer: Producer) -> None:
        """Wait until a broker returns the topic's metadata, or raise `SinkUnavailable`.

        Without this check, an unreachable broker would go unnoticed until the first event.
        """
        deadline_s = monotonic() + BROKER_TIMEOUT_S
        while True:
            try:
                metadata = producer.list_topics(self._topic, timeout=POLL_TIMEOUT_S)
                topic = metadata.topics.get(self._topic)
                if topic is None or topic.error is None:
                    # The cluster's id stays the same while its brokers change.
                    self.target = f"kafka {metadata.cluster_id or self._servers} {self._topic}"
                    return
                reason = f"topic {self._topic}: {topic.error.str()}"  # The topic may still be being created.
            except KafkaException as error:
                reason = format_kafka_error(error)
            producer.poll(POLL_TIMEOUT_S)  # Polling also runs the error callback.
            if monotonic() >= deadline_s:
                raise SinkUnavailable(
                    f"cannot publish to Kafka at {self._servers}: {self._last_broker_error or reason}; check the "
                    "brokers, that the topic exists, and the relay's access to the topic"
                )

    def _fetch_message_ranges(self) -> dict[int, range]:
        """Return the range of offsets in each partition of the topic."""
        with self._use_consumer() as consumer:
            offset_ranges = dict[int, range]()
            for partition in (
                _request_with_retries(partial(consumer.list_topics, self._topic)).topics[self._topic].partitions
            ):
                offset_ranges[partition] = range(
                    *_request_with_retries(
                        partial(consumer.get_watermark_offsets, TopicPartition(self._topic, partition))
                    )
                )
            return offset_ranges

    def _read_messages(self, ranges: Mapping[int, range]) -> dict[int, list[bytes]]:
        """Read the messages in the given offset ranges, by partition."""
        bodies, unfinished_partitions = {partition: list[bytes]() for partition in ranges}, set(ranges)
        with self._use_consumer() as consumer:
            consumer.incremental_assign(
                [TopicPartition(self._topic, partition, offsets.start) for partition, offsets in ranges.items()]
            )
            deadline_s = monotonic() + BROKER_TIMEOUT_S
            while unfinished_partitions:
                if monotonic() >= deadline_s:
                    raise KafkaException(f"Kafka partition {min(unfinished_partitions)} is not responding")
                message = consumer.poll(POLL_TIMEOUT_S)
                if message is None:
                    continue
                partition, error = message.partition(), message.error()
                if error is not None and error.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED:
                    raise KafkaException(error)
                if partition in unfinished_partitions and (error is None or error.code() == KafkaError._PARTITION_EOF):
                    deadline_s = monotonic() + BROKER_TIMEOUT_S
                    bodies[partition] += [message.value() or b""] if error is None else []
                    if error is not None or (message.offset() or 0) >= ranges[partition][-1]:
                        unfinished_partitions.remove(partition)
                        consumer.incremental_unassign([TopicPartition(self._topic, partition)])
        return bodies

    @contextmanager
    def _use_consumer(self) -> Iterator[Consumer]:
        """Yield the Kafka consumer that checks for already published events. It stays open until the current batch is
        written.

        Converts Kafka errors to `SinkUnavailable`.
        """
        try:
            if self._consumer is None:
                self._consumer = Consumer(
                    {"group.id": self._topic, **self._settings, **CONSUMER_SETTINGS}, logger=LOGGER
                )
            yield self._consumer
        except KafkaException as error:
            raise SinkUnavailable(
                f"cannot read the latest messages from Kafka at {self._servers}: {format_kafka_error(error)}; check "
                "the brokers and the relay's access to the topic"
            ) from error

    def _produce(self, producer: Producer, key: bytes | None, value: bytes) -> None:
        while True:
            try:
                producer.produce(self._topic, value, key, headers=HEADERS, on_delivery=self._on_delivery)
                producer.poll(0)
            except BufferError:  # The producer's queue is full.
                self._wait_for_acks(producer)
                continue
            if self._delivery_error is not None:
                self._wait_for_acks(producer)
            return

    def _wait_for_acks(self, producer: Producer) -> None:
        """Wait until Kafka has acknowledged every message, for as long as it makes progress.

        Raises `SinkUnavailable` if a message is rejected or the acknowledgements stop.
        """
        pending_count, deadline_s = len(producer), monotonic() + ACK_TIMEOUT_S
        while self._delivery_error is None and pending_count:
            pending_before, pending_count = pending_count, producer.flush(POLL_TIMEOUT_S)
            if pending_count < pending_before:
                deadline_s = monotonic() + ACK_TIMEOUT_S
            elif monotonic() >= deadline_s:
                break
        if self._delivery_error is not None or pending_count:
            reason = (
                self._delivery_error.str() if self._delivery_error else f"{pending_count} events were not acknowledged"
            )
            raise SinkUnavailable(
                f"cannot publish all events to Kafka topic {self._topic}: {self._last_broker_error or reason}; check "
                "the brokers and the relay's access to the topic"
            )

    def _choose_message_key(self, event: Event) -> bytes | None:
        """Return the event's message key. Events with the same key go to one partition, and so stay in order."""
        if event.kind is EventKind.SETTINGS:
            return None
        if event.entry is not None:
            return str(event.entry.account).encode()
        if self._by_reference and event.reference != NO_ID:
            return str(event.reference).encode()
        return str(event.account if event.kind in ACCOUNT_EVENT_KINDS else event.debit).encode()

    def _on_delivery(self, error: KafkaError | None, _message: Message) -> None:
        if error is not None:
            self._delivery_error = error

    def _on_broker_error(self, error: KafkaError) -> None:
        if error.code() != KafkaError._ALL_BROKERS_DOWN:  # This error says less than the errors that precede it.
            self._last_broker_error = error.str().partition(" (after")[0]


def _request_with_retries[Value](request: Callable[..., Value]) -> Value:
    """Retry a request with growing timeouts until a broker responds. Raises `KafkaException` at the deadline."""
    deadline_s, timeout_s = monotonic() + BROKER_TIMEOUT_S, POLL_TIMEOUT_S
    while True:
        try:
            return request(timeout=timeout_s)
        except KafkaException:
            if monotonic() >= deadline_s:
                raise
        sleep(POLL_TIMEOUT_S)
        timeout_s += POLL_TIMEOUT_S


def read_properties(path: Path) -> dict[str, str]:
    """Read a properties file with one NAME=VALUE per line. Raises `EngineStopped` if it is unreadable or malformed."""
    try:
        lines = [line.strip() for line in path.read_text().splitlines()]
    except (OSError, UnicodeDecodeError) as error:
        raise EngineStopped(
            ExitCode.USAGE, f"{path} cannot be read: {error}; pass a readable text file as --properties"
        ) from error
    properties = {}
    for line_number, line in enumerate(lines, 1):
        if not line or line.startswith("#"):
            continue
        setting = re.fullmatch(r"([\w.-]+)\s*=\s*(.*)", line)
        if setting is None:  # The line is not quoted, because it may hold a password.
            raise EngineStopped(
                ExitCode.USAGE, f"line {line_number} of {path} is not NAME=VALUE: correct or remove that line"
            )
        properties[setting[1]] = setting[2]
    return properties


def format_kafka_error(error: Exception) -> str:
    """Return the message of a Kafka error, with any URLs redacted."""
    cause = error.args[0] if error.args else error
    return redact_urls(str(cause.str()) if isinstance(cause, KafkaError) else str(cause))
