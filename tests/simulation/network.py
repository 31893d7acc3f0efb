"""A simulated replica network that drops, delays, duplicates, reorders and partitions real encoded frames."""

import asyncio
import math
import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from engine.replication.transport.frames import Buffer, FrameRefused, encode_frame
from engine.replication.transport.messages import Ack, AnyMessage, Vote
from engine.replication.transport.transport import Handshake, Receiver
from tests.support.replication.frames import decode_frame

CONNECT_EVERY_S = 0.05
SILENCE_S_MAX = 1.0
"""The time until a silent partition is noticed, which models the real transport's pings."""
QUEUED_FRAMES_MAX = 64
PART_BYTES = 500


@dataclass
class Weather:
    """Network fault settings: probabilities per message, and delays in seconds."""

    drop: float = 0.0
    duplicate: float = 0.0
    reorder: float = 0.0
    long_delay: float = 0.0
    delay_s: float = 0.001
    long_delay_s: float = 0.8


class SimulatedTransport:
    """One replica's `Transport` on the simulated network. Each restart of the replica creates a new one."""

    def __init__(self, network: Network, replica: str) -> None:
        self.network, self.replica = network, replica
        self.receiver: Receiver | None = None
        self.handshake: Handshake | None = None
        self.connected: dict[str, int] = {}

    async def start(self, receiver: Receiver, handshake: Handshake) -> None:
        self.receiver, self.handshake = receiver, handshake
        self.network.ends[self.replica] = self

    def peers(self) -> Collection[str]:
        return self.connected.keys()

    def send(self, peer: str, message: AnyMessage, payload: Sequence[Buffer] = ()) -> None:
        if peer in self.connected:
            if isinstance(message, Vote):
                self.network.voted(self.replica, peer)
            frame = b"".join((encode_frame(message, payload), *payload))
            if isinstance(message, Ack) and message.success:
                self.network.keep_ack(self.replica, peer, message, frame, self.connected[peer])
            self.network.post(self.replica, peer, frame, self.connected[peer])

    send_now = send

    def writable(self, peer: str) -> bool:
        return peer in self.connected and self.network.queued[self.replica, peer] < QUEUED_FRAMES_MAX

    def drop(self, peer: str) -> None:
        self.network.disconnect(self.replica, peer)

    def flush(self) -> None:
        """Do nothing, because frames are sent immediately."""

    async def stop(self) -> None:
        self.network.leave(self.replica)


class Network:
    """The simulated connections between all replicas of a group."""

    def __init__(self, loop: asyncio.AbstractEventLoop, replicas: Sequence[str], rng: random.Random) -> None:
        self.loop, self.replicas, self.rng = loop, replicas, rng
        self.weather = Weather()
        self.ends: dict[str, SimulatedTransport] = {}
        self.cut: set[tuple[str, str]] = set()
        self.slow: set[str] = set()
        self.queued: dict[tuple[str, str], int] = {(a, b): 0 for a in replicas for b in replicas}
        self.distance_s = 0.0
        """A fixed one-way delay between any two replicas."""
        self.bytes_per_s: float | None = None
        """If set, a frame arrives in parts at this rate, and delays the frames after it."""
        self.messages = 0
        self._hoard: dict[tuple[str, str], tuple[int, int, bytes]] = {}
        """The highest acknowledgment on each connection, kept so that it can be redelivered much later."""
        self._last_arrival_s: dict[tuple[str, str], float] = {}
        self.poll_interval_s = 0.0
        """If set, frames arrive together at multiples of this time, as they do at a busy process."""
        self._epoch = 0
        self.failed: Callable[[str, BaseException], None] = lambda _, error: None
        self.voted: Callable[[str, str], None] = lambda voter, candidate: None
        loop.call_later(CONNECT_EVERY_S, self._connect_all)

    def post(self, sender: str, receiver: str, frame: bytes, epoch: int) -> None:
        """Send one frame. On a partitioned connection, the frame is silently lost."""
        self.messages += 1
        weather, rng = self.weather, self.rng
        if (sender, receiver) in self.cut or rng.random() < weather.drop:
            return
        for _ in range(2 if rng.random() < weather.duplicate else 1):
            at = self.loop.time() + rng.uniform(0.0001, weather.delay_s * (20 if receiver in self.slow else 1))
            at += self.distance_s
            if self.poll_interval_s:
                at = math.ceil(at / self.poll_interval_s) * self.poll_interval_s
            if rng.random() < weather.long_delay:
                at += rng.uniform(0.0, weather.long_delay_s)
            elif rng.random() >= weather.reorder:
                at = max(at, self._last_arrival_s.get((sender, receiver), 0.0))
                if self.bytes_per_s is not None:
                    for offset in range(PART_BYTES, len(frame), PART_BYTES):
                        self.loop.call_at(at + offset / self.bytes_per_s, self._arrive_in_part, sender, receiver, epoch)
                    at += len(frame) / self.bytes_per_s
                self._last_arrival_s[sender, receiver] = at
            self.queued[sender, receiver] += 1
            self.loop.call_at(at, self._arrive, sender, receiver, frame, epoch)

    def disconnect(self, one: str, other: str) -> None:
        """Close the connection between two replicas, losing any frames in flight."""
        for end, peer in ((one, other), (other, one)):
            transport = self.ends.get(end)
            if transport is not None and transport.connected.pop(peer, None) is not None and transport.receiver:
                transport.receiver.disconnected(peer)

    def leave(self, replica: str) -> None:
        """Remove a replica from the network after it crashes or stops."""
        transport = self.ends.pop(replica, None)
        if transport is None:
            return
        for peer, epoch in transport.connected.items():
            # Frames that were already sent arrive before the connection closes.
            at = max(self.loop.time(), self._last_arrival_s.get((replica, peer), 0.0))
            self.loop.call_at(at, self._end, peer, replica, epoch)
        transport.connected = {}

    def cut_link(self, sender: str, receiver: str, *, noticed: bool) -> None:
        """Block one direction. If `noticed` is set, the connection resets at once; otherwise it times out."""
        self.cut.add((sender, receiver))
        self.loop.call_later(0.0 if noticed else SILENCE_S_MAX, self._notice_cut, sender, receiver)

    def deliver_again(self, receiver: str) -> None:
        """Redeliver old acknowledgments to a replica, on the connections that first carried them."""
        for (sender, to), (epoch, _, frame) in self._hoard.items():
            if to == receiver:
                self.queued[sender, to] += 1
                self.loop.call_later(self.rng.uniform(0.0, 0.01), self._arrive, sender, to, frame, epoch)

    def keep_ack(self, sender: str, receiver: str, ack: Ack, frame: bytes, epoch: int) -> None:
        """Remember an acknowledgment if it is the highest so far on its connection."""
        kept_epoch, claimed, _ = self._hoard.get((sender, receiver), (0, 0, b""))
        if epoch != kept_epoch or ack.next_index > claimed:
            self._hoard[sender, receiver] = epoch, ack.next_index, frame

    def heal(self) -> None:
        """Remove all partitions, slowdowns and random network faults."""
        self.cut.clear()
        self.slow.clear()
        self.distance_s, self.bytes_per_s = 0.0, None
        self.weather = Weather()

    # Internals.

    def _notice_cut(self, sender: str, receiver: str) -> None:
        if (sender, receiver) in self.cut:
            self.disconnect(sender, receiver)

    def _end(self, end: str, peer: str, epoch: int) -> None:
        transport = self.ends.get(end)
        if transport is not None and transport.connected.get(peer) == epoch:
            del transport.connected[peer]
            if transport.receiver is not None:
                transport.receiver.disconnected(peer)

    def _arrive_in_part(self, sender: str, receiver: str, epoch: int) -> None:
        end = self.ends.get(receiver)
        if end and end.receiver and end.connected.get(sender) == epoch and (sender, receiver) not in self.cut:
            end.receiver.receiving(sender)

    def _arrive(self, sender: str, receiver: str, frame: bytes, epoch: int) -> None:
        self.queued[sender, receiver] -= 1
        end = self.ends.get(receiver)
        if end is None or end.receiver is None or end.connected.get(sender) != epoch or (sender, receiver) in self.cut:
            return
        try:
            message, payload = decode_frame(frame)
            end.receiver.received(sender, message, payload)
        except FrameRefused:
            self.disconnect(sender, receiver)
        except BaseException as error:
            self.failed(receiver, error)

    def _connect_all(self) -> None:
        self.loop.call_later(CONNECT_EVERY_S, self._connect_all)
        for number, one in enumerate(self.replicas):
            for other in self.replicas[number + 1 :]:
                if one in self.ends and other in self.ends:
                    ours, theirs = self.ends[one].connected.get(other), self.ends[other].connected.get(one)
                    if ours is None or ours != theirs:
                        self._connect(one, other)

    def _connect(self, one: str, other: str) -> None:
        if (one, other) in self.cut or (other, one) in self.cut:
            return
        self.disconnect(one, other)
        try:
            if self._greet(one, other) and self._greet(other, one):
                self._epoch += 1
                self.ends[one].connected[other] = self.ends[other].connected[one] = self._epoch
                for end, peer in ((one, other), (other, one)):
                    receiver = self.ends[end].receiver
                    if receiver is not None:
                        receiver.connected(peer)
        except BaseException as error:
            self.failed(one, error)

    def _greet(self, greeter: str, judge: str) -> bool:
        """Send one replica's handshake to the other, and return whether it was accepted."""
        end, other = self.ends.get(greeter), self.ends.get(judge)
        if end is None or other is None or end.handshake is None or other.handshake is None:
            return False
        refusal = other.handshake.validate_hello(end.handshake.hello())
        if refusal is not None:
            end.handshake.refused(judge, refusal)
        return refusal is None
