"""Polls each peer's clocks on connection and once per second, and exchanges service addresses.

The service evaluates the readings (`interface.ComparedClock`). The clock request is the first message on a new
connection, so a candidate has a peer's clock reading before it receives that peer's vote.

The responses also bound the age of a peer's messages. A message may wait in a socket for a long time, for example while
this process is paused. But any message that follows a response was sent after the matching request.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from engine.replication.interface import ClockReading, ComparedClock, KnownAddresses
from engine.replication.transport.messages import AddressesTold, ClockAnswer, ClockRequest
from engine.replication.transport.transport import Transport

ASK_EVERY_S: Final = 1.0
DATE_EVERY_S: Final = 0.1
"""Polling interval between a leader and its followers. Reported staleness may be too high by this much."""


class Clocks:
    """Exchanges clock readings with peers, and uses the round trips to bound the age of their messages."""

    def __init__(
        self,
        clock: ComparedClock | None,
        transport: Transport,
        *,
        knows: Callable[[str], bool],
        leader: Callable[[], str | None],
        now: Callable[[], float],
    ) -> None:
        """`clock` is None if clocks are not compared. `knows(peer)` returns whether a peer supports clock messages."""
        self._clock, self._transport, self._knows, self._leader, self._now = clock, transport, knows, leader, now
        self._ask_at_s = self._date_at_s = now()
        self._asked_ns = -1
        self._true_since_s: dict[str, float] = {}

    def can_ask(self, peer: str) -> bool:
        """Return whether a peer is connected and supports clock requests."""
        return self._clock is not None and self._knows(peer) and peer in self._transport.peers()

    def ask(self, peer: str, *, apart: bool = False) -> int | None:
        """Send a clock request to a peer. Return the number that its response will echo, or None if none was sent.

        With `unique`, the number is higher than that of every earlier request.
        """
        if self._clock is None or not self._knows(peer):
            return None
        asked_ns = max(self._clock.steady_ns(), self._asked_ns + 1 if apart else 0)
        self._asked_ns = max(self._asked_ns, asked_ns)
        self._transport.send(peer, ClockRequest(asked_ns))
        return asked_ns

    def step(self, *, leads: bool) -> None:
        """Send the clock requests that are due. Call this once per tick."""
        now_s = self._now()
        if now_s < self._date_at_s:
            return
        self._date_at_s = now_s + DATE_EVERY_S
        if is_due := now_s >= self._ask_at_s:
            self._ask_at_s = now_s + ASK_EVERY_S
        for peer in list(self._transport.peers()):
            if is_due or leads or peer == self._leader():
                self.ask(peer)

    def true_since_s(self, peer: str) -> float:
        """Return the earliest time at which the message now being read from `peer` can have been current.

        For a peer without clock messages, the best available estimate is the current time.
        """
        if self._clock is None or not self._knows(peer):
            return self._now()
        return self._true_since_s.get(peer, -inf)

    def asked(self, peer: str, request: ClockRequest) -> None:
        """Respond to a peer's clock request with this replica's readings."""
        if self._clock is not None:
            self._transport.send(peer, ClockAnswer(request.asked_ns, *self._clock.reading()))

    def answered(self, peer: str, answer: ClockAnswer, unconfirmed_s: float) -> None:
        """Pass a peer's readings to the service, and update the bound on the age of the peer's messages.

        For `unconfirmed_s`, see `ReplicaProgress.unconfirmed_ms`.
        """
        if self._clock is not None:
            now_s = self._now()
            self._true_since_s[peer] = now_s - max(self._clock.steady_ns() - answer.asked_ns, 0) / 1e9 - unconfirmed_s
            reading = ClockReading(answer.wall_ns, answer.group_ns)
            self._clock.heard(peer, reading, answer.asked_ns, leads=peer == self._leader())


# Replicas announce their service addresses whenever they connect (see `interface.KnownAddresses`).


class Addresses:
    """Exchanges service addresses with peers when they connect."""

    def __init__(self, known: KnownAddresses | None, transport: Transport, knows: Callable[[str], bool]) -> None:
        """`knows(peer)` returns whether a peer supports address announcements."""
        self._known, self._transport, self._knows = known, transport, knows

    def tell(self, peer: str) -> None:
        """Send this replica's addresses to a peer that has just connected."""
        if self._known is not None and self._knows(peer):
            self._transport.send(peer, AddressesTold(list(self._known.own)))

    def forget(self, peer: str) -> None:
        """Notify the service that a peer has disconnected."""
        if self._known is not None:
            self._known.left(peer)

    def heard(self, peer: str, told: AddressesTold) -> None:
        """Pass the addresses that a peer announced to the service."""
        if self._known is not None:
            self._known.heard(peer, told.addresses)
