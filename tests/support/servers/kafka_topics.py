"""Reads the messages that a relay has published to a Kafka topic."""

import json
import logging
import time
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

WAIT_S_MAX = 60.0
SILENT = logging.getLogger("tests.kafka")
SILENT.propagate = False
SILENT.addHandler(logging.NullHandler())


def told(brokers: str, topic: str, count: int) -> list[tuple[int, bytes, dict[str, Any]]]:
    """Return the partition, key and event of each message of a topic, of which there are so many."""
    consumer = Consumer({"bootstrap.servers": brokers, "group.id": topic}, logger=SILENT)
    partitions = consumer.list_topics(topic, timeout=WAIT_S_MAX).topics[topic].partitions
    consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in partitions])
    found, deadline_s = [], time.monotonic() + WAIT_S_MAX
    while len(found) < count:
        assert time.monotonic() < deadline_s, found
        message = consumer.poll(1)
        if message is not None and message.error() is None:
            found.append((message.partition(), message.key(), json.loads(message.value())))
    assert consumer.poll(0.5) is None, "more than was posted"
    consumer.close()
    return found
