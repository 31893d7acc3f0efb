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
from engine.replication.transport.messages import AddressAnnouncement, ClockRequest, ClockResponse
from engine.replication.transport.transport import Transport

CLOCK_POLL_INTERVAL_S: Final = 1.0
LEADER_CLOCK_POLL_INTERVAL_S: Final = 0.1
"""Interval at which a leader and its followers poll each other's clocks.

The staleness that a replica reports may be too high by this much.
"""
QUIET_POLL_INTERVAL_S: Final = 0.2
"""The same interval in a quiet log."""


class PeerClocks:
    """Exchanges clock readings with peers, and uses the round trips to bound the age of their messages."""

    def __init__(
        self,
        clock: ComparedClock | None,
        transport: Transport,
        *,
        leader: Callable[[], str | None],
        now: Callable[[], float],
    ) -> None:
        """Prepare to poll the peers' clocks.

        `clock` is None if clocks are not compared.
        """
        self._clock, self._transport, self._leader, self._now = clock, transport, leader, now
        self._next_poll_s = self._next_leader_poll_s = now()
        self.poll_interval_s = LEADER_CLOCK_POLL_INTERVAL_S
        self._earliest_send_times_s: dict[str, float] = {}

    def send_request(self, peer: str) -> None:
        """Send a clock request to a peer."""
        if self._clock is not None:
            self._transport.send(peer, ClockRequest(self._clock.steady_ns()))

    @property
    def is_poll_due(self) -> bool:
        """Whether `step` would request a reading now."""
        return self._now() >= self._next_leader_poll_s

    def step(self, *, leads: bool, is_quiet: bool) -> None:
        """Request the clock readings of the peers whose polling interval has passed.

        Call this once per Raft timer tick.
        """
        now_s = self._now()
        if now_s < self._next_leader_poll_s:
            return
        # A quiet follower waits for the leader's poll, whose packets its own poll then shares.
        quiet_s = QUIET_POLL_INTERVAL_S if leads else 2 * QUIET_POLL_INTERVAL_S
        self.poll_interval_s = quiet_s if is_quiet else LEADER_CLOCK_POLL_INTERVAL_S
        self._next_leader_poll_s = now_s + self.poll_interval_s
        if is_due := now_s >= self._next_poll_s:
            self._next_poll_s = now_s + CLOCK_POLL_INTERVAL_S
        for peer in list(self._transport.peers()):
            if is_due or leads or peer == self._leader():
                self.send_request(peer)

    def earliest_send_time_s(self, peer: str) -> float:
        """Return a lower bound on how recent the message being handled from `peer` is, as a monotonic time.

        The message's contents were up to date at that time or later. If clocks are not compared,
        the best available estimate is the current time.
        """
        if self._clock is None:
            return self._now()
        return self._earliest_send_times_s.get(peer, -inf)

    def handle_request(self, peer: str, request: ClockRequest) -> None:
        """Respond to a peer's clock request with this replica's readings."""
        if peer == self._leader():  # This follower's own request then shares the response's packet.
            self._next_leader_poll_s = self._now()
        if self._clock is not None:
            self._transport.send(peer, ClockResponse(request.asked_ns, *self._clock.reading()))

    def handle_response(self, peer: str, response: ClockResponse, unconfirmed_s: float) -> None:
        """Pass a peer's clock readings to the service, and update the bound on the age of that peer's messages.

        `unconfirmed_s` is the time since a majority last confirmed the peer as leader. It is added to the age (see
        `ReplicaProgress.unconfirmed_ms`).
        """
        if self._clock is not None:
            now_s = self._now()
            self._earliest_send_times_s[peer] = (
                now_s - max(self._clock.steady_ns() - response.asked_ns, 0) / 1e9 - unconfirmed_s
            )
            clock_reading = ClockReading(response.wall_ns, response.group_ns)
            self._clock.record_peer_reading(peer, clock_reading, response.asked_ns, leads=peer == self._leader())


# Replicas announce their service addresses whenever they connect (see `interface.KnownAddresses`).


class AddressExchange:
    """Exchanges service addresses with peers when they connect."""

    def __init__(self, known: KnownAddresses | None, transport: Transport) -> None:
        """Prepare to exchange service addresses."""
        self._addresses, self._transport = known, transport

    def announce_to(self, peer: str) -> None:
        """Send this replica's addresses to a peer that has just connected."""
        if self._addresses is not None:
            self._transport.send(peer, AddressAnnouncement(list(self._addresses.own)))

    def forget(self, peer: str) -> None:
        """Tell the listener that tracks the peers' announced addresses that a peer has disconnected."""
        if self._addresses is not None:
            self._addresses.on_peer_disconnected(peer)

    def handle_announcement(self, peer: str, announcement: AddressAnnouncement) -> None:
        """Pass the addresses that a peer announced to the service."""
        if self._addresses is not None:
            self._addresses.record_peer_addresses(peer, announcement.addresses)
