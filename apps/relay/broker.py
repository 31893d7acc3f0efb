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
from typing import Final, Generic, TypeVar

from apps.relay.envelope import SOURCE, envelope
from apps.relay.runner import Sink, SinkAway, say_on_stderr
from postingengine import Event, EventBatch
from postingengine.events import Place

Log = TypeVar("Log")
"""Identifies a sequence of numbered messages, such as a Kafka partition or a NATS stream."""

PAGE: Final = 256
"""Number of messages read from each log at a time.

The scan runs backwards until a page has no event that the engine will redeliver.
"""
SEEN_MAX: Final = 1 << 18
LOOKS_MAX: Final = 3
"""Number of failed scans after which the relay assumes that it has no read permission and publishes without a scan."""


class Broker(Sink, Generic[Log]):
    """A sink that publishes each event once, provided that the broker still has its latest messages and allows reading
    them.
    """

    _seen: set[bytes] | None = None
    """Digests of the published messages that the engine will redeliver, or None before the scan.

    `open` resets this to None.
    """
    _looks = 0

    @abstractmethod
    def _logs(self) -> dict[Log, range]:
        """Return the range of message numbers in each log. Raises `SinkUnavailable`."""

    @abstractmethod
    def _read(self, wanted: Mapping[Log, range]) -> dict[Log, list[bytes]]:
        """Return the bodies of the requested messages that still exist, by log. Raises `SinkUnavailable`."""

    def finish(self) -> None:
        """Do nothing, because `write` returns only after the broker has acknowledged every event."""

    def _unsent(self, batch: EventBatch) -> list[tuple[Event, bytes]]:
        """Return the events that the broker does not have yet, each with its envelope. Raises `SinkUnavailable`."""
        if batch and self._seen is None:
            self._seen = self._look(batch.before) if self.may_have_more else set()
        messages, seen = [(event, envelope(event, self.cluster)) for event in batch], self._seen
        return [message for message in messages if _digest(message[1]) not in seen] if seen else messages

    def _look(self, places: Mapping[int, Place]) -> set[bytes]:
        """Return the digests of the published messages at or after the cursor's position in each group."""
        seen = set[bytes]()
        try:
            unread = self._logs()
            while len(seen) < SEEN_MAX and (
                pages := {log: numbers[-PAGE:] for log, numbers in unread.items() if numbers}
            ):
                digests_by_log = {log: [*self._to_come(bodies, places)] for log, bodies in self._read(pages).items()}
                seen.update(*digests_by_log.values())
                unread = {log: unread[log][:-PAGE] for log, digests in digests_by_log.items() if digests}
        except SinkAway as error:
            self._looks += 1
            if self._looks < LOOKS_MAX:
                raise
            say_on_stderr(
                f"{error}; continuing without the duplicate check, so the latest events may be sent again: "
                "grant the relay read access"
            )
        self._looks = 0
        return seen

    def _to_come(self, bodies: list[bytes], places: Mapping[int, Place]) -> Iterator[bytes]:
        """Yield the digests of this cluster's messages that the engine will redeliver."""
        for body in bodies:
            try:
                message = json.loads(body)
                place = places.get(message["data"]["group"], Place(0, 0))
                if message["source"] == SOURCE + self.cluster and int(message["data"]["position"]) >= place.position:
                    yield _digest(body)
            except (ValueError, LookupError, TypeError, RecursionError):
                continue  # The message came from another producer.


def _digest(body: bytes) -> bytes:
    return blake2b(body, digest_size=16).digest()
