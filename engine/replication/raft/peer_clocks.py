"""Each replica asks its peers what their clocks show, when they connect and once a second.

The judgement is the service's (`interface.ComparedClock`). A peer is asked before anything else is said to it: who is
elected by its vote has its answer.

Answers also date what a peer says. A message may have lain in a socket for long, as while this process stood still; but
what comes behind an answer was sent after the question.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from engine.replication.interface import ClockReading, ComparedClock, KnownAddresses
from engine.replication.transport.messages import AddressesTold, ClockAnswer, ClockRequest
from engine.replication.transport.transport import Transport

ASK_EVERY_S: Final = 1.0
DATE_EVERY_S: Final = 0.1
"""Between a leader and its followers: by so much a state may be told to be older than it is."""


class Clocks:
    """One per replica."""

    def __init__(
        self,
        clock: ComparedClock | None,
        transport: Transport,
        *,
        knows: Callable[[str], bool],
        leader: Callable[[], str | None],
        now: Callable[[], float],
    ) -> None:
        """`clock` None: there is none to compare; `knows` tells of a peer whether it knows these messages."""
        self._clock, self._transport, self._knows, self._leader, self._now = clock, transport, knows, leader, now
        self._ask_at_s = self._date_at_s = now()
        self._asked_ns = -1
        self._true_since_s: dict[str, float] = {}

    def can_ask(self, peer: str) -> bool:
        """Whether a peer knows the question, and is there."""
        return self._clock is not None and self._knows(peer) and peer in self._transport.peers()

    def ask(self, peer: str, *, apart: bool = False) -> int | None:
        """Ask one peer; return the number of the question, which its answer brings back. apart: no question before this
        one has that number."""
        if self._clock is None or not self._knows(peer):
            return None
        asked_ns = max(self._clock.steady_ns(), self._asked_ns + 1 if apart else 0)
        self._asked_ns = max(self._asked_ns, asked_ns)
        self._transport.send(peer, ClockRequest(asked_ns))
        return asked_ns

    def step(self, *, leads: bool) -> None:
        """Once a tick: ask those for whom it is time."""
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
        """Return a time at which, or after which, that was true which is read from a peer now. Of one that knows no
        question, nothing better is known than when it is read."""
        if self._clock is None or not self._knows(peer):
            return self._now()
        return self._true_since_s.get(peer, -inf)

    def asked(self, peer: str, request: ClockRequest) -> None:
        """Answer."""
        if self._clock is not None:
            self._transport.send(peer, ClockAnswer(request.asked_ns, *self._clock.reading()))

    def answered(self, peer: str, answer: ClockAnswer, unconfirmed_s: float) -> None:
        """Hand it on. `unconfirmed_s`: see `Applied.unconfirmed_ms`."""
        if self._clock is not None:
            now_s = self._now()
            self._true_since_s[peer] = now_s - max(self._clock.steady_ns() - answer.asked_ns, 0) / 1e9 - unconfirmed_s
            reading = ClockReading(answer.wall_ns, answer.group_ns)
            self._clock.heard(peer, reading, answer.asked_ns, leads=peer == self._leader())


# Replicas tell each other where they serve, whenever they connect (see `interface.KnownAddresses`).


class Addresses:
    """One per replica."""

    def __init__(self, known: KnownAddresses | None, transport: Transport, knows: Callable[[str], bool]) -> None:
        """`knows` tells of a peer whether it knows this message."""
        self._known, self._transport, self._knows = known, transport, knows

    def tell(self, peer: str) -> None:
        """Tell a peer that has just connected."""
        if self._known is not None and self._knows(peer):
            self._transport.send(peer, AddressesTold(list(self._known.own)))

    def forget(self, peer: str) -> None:
        """Its connection ended."""
        if self._known is not None:
            self._known.left(peer)

    def heard(self, peer: str, told: AddressesTold) -> None:
        """Hand it on."""
        if self._known is not None:
            self._known.heard(peer, told.addresses)
