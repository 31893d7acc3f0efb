"""What the sinks of message brokers share: before they go on, they look at the last messages there.

The engine keeps their place up to a second late, and a broker may have taken what it could not acknowledge. Left out is
only what was seen there, byte for byte: so others may write there, too, and no gap is ever taken for sent.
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
"""What has messages by number: a partition, a stream."""

PAGE: Final = 256
"""Messages of each log at a time, backwards, until a page has no event that is told again."""
SEEN_MAX: Final = 1 << 18
LOOKS_MAX: Final = 3
"""A broker that lets the relay in so often, and not look, does not allow it."""


class Broker(Sink, Generic[Log]):
    """Sends each event once, as far as the broker still has it, and shows it."""

    _seen: set[bytes] | None = None
    """Digests of the messages there that are told again; None until looked for. `open` sets it so."""
    _looks = 0

    @abstractmethod
    def _logs(self) -> dict[Log, range]:
        """Return the numbers that the messages of each log have. Raises `SinkAway`."""

    @abstractmethod
    def _read(self, wanted: Mapping[Log, range]) -> dict[Log, list[bytes]]:
        """Return those of these messages that are there. Raises `SinkAway`."""

    def finish(self) -> None:
        """Do nothing, because `write` returns only after the broker has acknowledged every event."""

    def _unsent(self, batch: EventBatch) -> list[tuple[Event, bytes]]:
        """Return the events that the broker lacks, each with its envelope. Raises `SinkAway`."""
        if batch and self._seen is None:
            self._seen = self._look(batch.before) if self.may_have_more else set()
        made, seen = [(event, envelope(event, self.cluster)) for event in batch], self._seen
        return [one for one in made if _digest(one[1]) not in seen] if seen else made

    def _look(self, places: Mapping[int, Place]) -> set[bytes]:
        seen = set[bytes]()
        try:
            left = self._logs()
            while len(seen) < SEEN_MAX and (pages := {log: one[-PAGE:] for log, one in left.items() if one}):
                found = {log: [*self._to_come(bodies, places)] for log, bodies in self._read(pages).items()}
                seen.update(*found.values())
                left = {log: left[log][:-PAGE] for log, digests in found.items() if digests}
        except SinkAway as away:
            self._looks += 1
            if self._looks < LOOKS_MAX:
                raise
            say_on_stderr(f"{away}; goes on without, and may send the last events again: let it read them")
        self._looks = 0
        return seen

    def _to_come(self, bodies: list[bytes], places: Mapping[int, Place]) -> Iterator[bytes]:
        for body in bodies:
            try:
                read = json.loads(body)
                place = places.get(read["data"]["group"], Place(0, 0))
                if read["source"] == SOURCE + self.cluster and int(read["data"]["position"]) >= place.position:
                    yield _digest(body)
            except (ValueError, LookupError, TypeError, RecursionError):
                continue  # of somebody else


def _digest(body: bytes) -> bytes:
    return blake2b(body, digest_size=16).digest()
