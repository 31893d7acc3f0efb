"""A router's or recovery worker's end of the links to one group's replicas. Where there is no link, gRPC does."""

import asyncio
import logging
import ssl
from collections.abc import Mapping
from typing import Final, NamedTuple

from google.rpc.status_pb2 import Status

from engine.config import split_address
from engine.rpc import sockets
from engine.rpc.faults import Fault, fault_of
from engine.rpc.tcp_transport.frames import (
    ANNOUNCEMENT,
    CANCEL,
    FIRST_METHODS,
    METHODS,
    READS,
    FrameProtocol,
    Kind,
    Metadata,
    decode_answer,
    encode_request,
)
from postingengine.certificates import why

LOG: Final = logging.getLogger(__name__)

DIAL_S_MAX: Final = 1.0
"""A replica that is later than this gets no link: gRPC, which waits, costs nothing beside such a round trip."""
DIAL_PAUSE_S_MIN: Final = 0.05
DIAL_PAUSE_S_MAX: Final = 1.0
SILENT_S_MAX: Final = 4.0
"""A replica from which a link has heard nothing for so long, while calls wait, is stopped or gone."""
_METHOD_NUMBERS: Final = {name: number for number, name in enumerate(METHODS)}
_READS: Final = frozenset(READS)
_CALLS: Final = 1 << 32


class LinkFailed(Exception):
    """A call has no answer: the replica's fault says why, or nobody knows what became of it."""

    def __init__(self, fault: Fault | None) -> None:
        super().__init__("the link was lost" if fault is None else fault.message)
        self.fault = fault


class Lane(NamedTuple):
    """Which link to a replica: reads have one of their own, so that no post waits behind a long page."""

    address: str
    """Of the replica's API."""
    is_for_reads: bool


class Links:
    """The links to the replicas of one group, each dialled when it is first wanted, and again once it is lost."""

    def __init__(self, greets_with: bytes, addresses: Mapping[str, str], tls: ssl.SSLContext | None = None) -> None:
        """`addresses`: of a replica's link, by the address of its API."""
        self._tls = tls
        self._warned: dict[str, str] = {}
        self._greeting, self._addresses = greets_with, dict(addresses)
        self._links: dict[Lane, _Link] = {}
        self._dialling: dict[Lane, asyncio.Task[None]] = {}

    def ready(self, address: str, method: str) -> "_Link | None":
        """Return the link to a replica if `method` can go by it now; dial it if it is not there."""
        if address not in self._addresses or method not in _METHOD_NUMBERS:
            return None
        lane = Lane(address, method in _READS)
        link = self._links.get(lane)
        if link is None:
            self._dial_soon(lane)
            return None
        return link if _METHOD_NUMBERS[method] < link.methods and not link.paused else None

    def know(self, address: str, link: str) -> None:
        """Take note of where the replica whose API is at `address` takes links; empty: nowhere."""
        if link:
            self._addresses[address] = link
        else:
            self._addresses.pop(address, None)

    async def close(self) -> None:
        """Close every link."""
        self._addresses.clear()
        for task in self._dialling.values():
            task.cancel()
        await asyncio.gather(*self._dialling.values(), return_exceptions=True)
        for link in list(self._links.values()):
            link.close()

    def opened(self, lane: Lane, link: "_Link") -> None:
        """A replica has greeted."""
        self._links[lane] = link

    def lost(self, lane: Lane, link: "_Link") -> None:
        """A link is gone; what waited on it has failed."""
        if self._links.get(lane) is link:
            del self._links[lane]

    def _dial_soon(self, lane: Lane) -> None:
        running = self._dialling.get(lane)
        if running is None or running.done():
            self._dialling[lane] = asyncio.get_running_loop().create_task(self._dial(lane))

    def _tell(self, address: str, reason: str) -> None:
        """Say once why there is no link."""
        if self._warned.get(address) != reason:
            self._warned[address] = reason
            LOG.warning("there is no link to the replica at %s: %s", address, reason)

    async def _dial(self, lane: Lane) -> None:
        """Try until the replica greets."""
        address, pause_s = lane.address, DIAL_PAUSE_S_MIN
        while address in self._addresses:
            host, port = split_address(self._addresses[address])
            link = _Link(self, lane, self._greeting)
            try:
                async with asyncio.timeout(DIAL_S_MAX):
                    await sockets.dial(link, host, port, self._tls)
                    await link.settled
            except (OSError, TimeoutError) as error:
                if isinstance(error, ssl.SSLError):
                    self._tell(address, why(error))
                link.abort()
            if lane in self._links:
                return
            await asyncio.sleep(pause_s)
            pause_s = min(pause_s * 2, DIAL_PAUSE_S_MAX)


class _Link(FrameProtocol):
    """One connection to one replica."""

    def __init__(self, links: Links, lane: Lane, greets_with: bytes) -> None:
        super().__init__(greets_with)
        self._links, self._lane = links, lane
        self.methods = FIRST_METHODS
        """How many the replica takes, as far as it has said."""
        self._waiting: dict[int, asyncio.Future[bytes]] = {}
        self._last_call = 0
        self.settled: asyncio.Future[None] = self._loop.create_future()
        """Resolved once the replica has greeted, or the connection is gone."""

    async def call(self, method: str, request: bytes, timeout_s: float, metadata: Metadata) -> bytes:
        """Send once and return the answer's bytes; raises `LinkFailed`."""
        self._last_call = call = (self._last_call + 1) % _CALLS or ANNOUNCEMENT + 1
        answer: asyncio.Future[bytes] = self._loop.create_future()
        is_alone, self._waiting[call] = not self._waiting, answer
        left_ms = int(timeout_s * 1000)
        head = encode_request(call, _METHOD_NUMBERS[method], left_ms, metadata, request)
        self.write(head, request, is_alone=is_alone)
        expiry = self._loop.call_later(timeout_s, self._expired, answer, self._loop.time())
        try:
            return await answer
        finally:
            expiry.cancel()
            if self._waiting.pop(call, None) is not None:  # nobody waits any more: what is not logged need not be
                self.write(encode_request(call, CANCEL, 0, (), b""), b"")

    def greeted(self) -> None:
        """Calls may go this way."""
        self._links.opened(self._lane, self)
        self._settle()

    def frame(self, frame: memoryview) -> None:
        """Hand an answer to whom it belongs."""
        answer = decode_answer(frame)
        if answer.call == ANNOUNCEMENT:
            self.methods = answer.data[0] if answer.data else FIRST_METHODS
            return
        waiting = self._waiting.pop(answer.call, None)
        if waiting is None or waiting.done():
            return
        if answer.kind is Kind.ANSWER:
            waiting.set_result(answer.data)
        else:
            waiting.set_exception(LinkFailed(fault_of(Status.FromString(answer.data))))

    def broken(self, reason: str) -> None:
        """The address is somebody else's."""
        LOG.warning("what answers at the link of the replica at %s is not it: %s", self._lane.address, reason)

    def lost(self) -> None:
        """What became of the calls on their way is unknown."""
        self._links.lost(self._lane, self)
        self._settle()
        waiting, self._waiting = self._waiting, {}
        for answer in waiting.values():
            if not answer.done():
                answer.set_exception(LinkFailed(None))

    def _settle(self) -> None:
        if not self.settled.done():
            self.settled.set_result(None)

    def _expired(self, answer: "asyncio.Future[bytes]", sent_s: float) -> None:
        if not answer.done():
            answer.set_exception(LinkFailed(None))
        if self._loop.time() - max(self.heard_at_s, sent_s) > SILENT_S_MAX:
            self.abort()
