"""Base class for message broker sinks, which avoids publishing duplicates after a restart.

The engine saves a subscription's cursor up to a second late, and a broker may store a message without acknowledging it.
Before publishing resumes, the sink therefore reads the broker's latest messages. It skips an event only if it found a
byte-identical message. Other producers can thus share the topic, and a missing event is never mistaken for a published
one.
"""

import json
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from hashlib import blake2b
from typing import Final

from apps.relay.runner import Sink, SinkUnavailable, print_relay_status
from operations.common.envelope import SOURCE_PREFIX
from postingengine import Event, EventBatch
from postingengine.events import Place

SCAN_PAGE_MESSAGES: Final = 256
"""Number of messages read at a time from each Kafka partition or NATS stream, when scanning for events that are already
published.

The scan runs backwards until a page has no event that the engine will redeliver.
"""
SCANNED_DIGESTS_MAX: Final = 1 << 18
SCAN_ATTEMPTS_MAX: Final = 3
"""Number of failed attempts to read the broker's latest messages, after which the relay assumes that it has no read
permission and publishes without checking for duplicates.
"""


class BrokerSink[Log](Sink):
    """Base class for relay destinations that are message brokers.

    `Log` identifies a sequence of numbered messages, such as a Kafka partition or a NATS stream.

    It publishes each event once, provided that the broker still has its latest messages and allows reading them.
    """

    _published_digests: set[bytes] | None = None
    """Hashes of the messages on the broker that must not be published again when the engine redelivers their events.

    This is None until the broker has been scanned, and `open` resets it to None.
    """
    _failed_scans = 0

    @abstractmethod
    def _fetch_message_ranges(self) -> dict[Log, range]:
        """Return the range of message numbers in each Kafka partition or NATS stream. Raises `SinkUnavailable`."""

    @abstractmethod
    def _read_messages(self, ranges: Mapping[Log, range]) -> dict[Log, list[bytes]]:
        """Return the bodies of the requested messages that still exist, keyed by Kafka partition or NATS stream.

        Raises `SinkUnavailable`.
        """

    def finish(self) -> None:
        """Do nothing, because `write` returns only after the broker has acknowledged every event."""

    def _select_unsent(self, batch: EventBatch) -> list[tuple[Event, bytes]]:
        """Return the events that the broker does not have yet, each with its JSON message body.

        Raises `SinkUnavailable`.
        """
        if batch and self._published_digests is None:
            self._published_digests = self._scan_published(batch) if self.may_be_ahead_of_cursor else set()
        messages = [(event, self.source.encode(event)) for event in batch]
        published_digests = self._published_digests
        if not published_digests:
            return messages
        return [message for message in messages if _hash_message(message[1]) not in published_digests]

    def _scan_published(self, batch: EventBatch) -> set[bytes]:
        """Read the broker's latest messages, and return the hashes of those whose events the engine will redeliver.

        Those are the events from `batch` on. After a restore, they may come from the cluster that was backed up.
        """
        published_digests = set[bytes]()
        sources = {
            SOURCE_PREFIX + cluster for cluster in (self.source.cluster_id, *(event.cluster_id for event in batch))
        }
        try:
            unread_ranges = self._fetch_message_ranges()
            while len(published_digests) < SCANNED_DIGESTS_MAX and (
                pages := {log: numbers[-SCAN_PAGE_MESSAGES:] for log, numbers in unread_ranges.items() if numbers}
            ):
                digests_by_log = {
                    log: [*_digest_redelivered(bodies, batch.before, sources)]
                    for log, bodies in self._read_messages(pages).items()
                }
                published_digests.update(*digests_by_log.values())
                unread_ranges = {
                    log: unread_ranges[log][:-SCAN_PAGE_MESSAGES] for log, digests in digests_by_log.items() if digests
                }
        except SinkUnavailable as error:
            self._failed_scans += 1
            if self._failed_scans < SCAN_ATTEMPTS_MAX:
                raise
            print_relay_status(
                f"{error}; continuing without the duplicate check, so the latest events may be sent again: "
                "grant the relay read access"
            )
        self._failed_scans = 0
        return published_digests


def _digest_redelivered(bodies: list[bytes], places: Mapping[int, Place], sources: set[str]) -> Iterator[bytes]:
    """Yield the hash of each message body that holds an event from one of `sources` which the engine will redeliver."""
    for body in bodies:
        try:
            message = json.loads(body)
            place = places.get(message["data"]["group"], Place(0, 0))
            if message["source"] in sources and int(message["data"]["position"]) >= place.position:
                yield _hash_message(body)
        except ValueError, LookupError, TypeError, RecursionError:
            continue  # The message came from another producer.


def _hash_message(body: bytes) -> bytes:
    return blake2b(body, digest_size=16).digest()
