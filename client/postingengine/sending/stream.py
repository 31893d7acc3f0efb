"""One open StreamTransfers call that takes a server's posts: each is a message either way, not a call.

A unary call passes through several of gRPC's threads on both sides, which is most of what a single post takes. Nothing
depends on the stream: until the server has said that it takes batches with a time of their own, and once anything is
wrong with it, posts go by unary calls. What it leaves unanswered has an outcome that is unknown, as behind any broken
call, and is asked again with the same ids.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final, TypeAlias

import grpc
import grpc.aio

from postingengine.faults import Told, told_by
from postingengine.sending.link import (
    KEY,
    LEADER_SILENT_S_MAX,
    LEADERS_KEY,
    PAUSE_S,
    POSTS_MIN,
    LeadersPause,
    Offer,
    offer_of,
)
from postingengine.sending.link_connection import Host, LinkConnection
from postingengine.v1.posting_service_pb2 import PostTransfersResponse, StreamTransfersResponse
from postingengine.wire import ACCEPTS, ACCEPTS_KEY, numbered_request

REQUEST_BYTES_MAX: Final = 128 << 10
"""A larger request goes by a call of its own: on a stream, those behind it would wait until it has arrived."""
OPEN_S_MAX: Final = 5.0
"""A server that has not said by then what it takes is an older one."""
SILENT_S_MAX: Final = 1.0
"""A stream that has answered nothing for so long when a batch's time is over is left."""
CLOSE_S_MAX: Final = 0.5

LATE: Final = Told(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer came in time")

TakePart: TypeAlias = Callable[[PostTransfersResponse], None]
"""Takes the results of some of a batch's transfers: those that are not there yet have outcome 0."""
StreamCall: TypeAlias = "grpc.aio.StreamStreamCall[bytes, bytes] | LinkConnection"


class NotAnswered(Exception):
    """A batch has no answer; `told` says why, as a failed call would."""

    def __init__(self, told: Told) -> None:
        super().__init__(told.message)
        self.told = told


class Stream:
    """A call from its beginning to its end. Lives on one event loop."""

    def __init__(self, call: StreamCall, host: Host | None = None, *, patience_s: float | None = None) -> None:
        """Open it in the background. `host`: where its server is, if posts may go by a link to it once there is one.
        `patience_s`: how long it may answer nothing while batches wait; None: as long as they wait."""
        self._loop = asyncio.get_running_loop()
        self._host, self._patience_s = host, patience_s
        self._ways: Ways | None = None
        self._call = call
        self.is_ready = self.has_answered = False
        """Whether posts may go by it; whether any was answered."""
        self.ended_s: float | None = None
        """When it ended, on the loop's clock."""
        self._waiting: dict[int, asyncio.Future[PostTransfersResponse]] = {}
        """By number: the batches without an answer yet."""
        self._takes_part: dict[int, TakePart] = {}
        """By number, for some of them."""
        self._until_s: dict[int, float] = {}
        """By number, on the loop's clock: when their time is over."""
        self._timer: asyncio.TimerHandle | None = None
        """Set for the first of these times, or sooner: a timer for each batch would cost several times as much."""
        self._unsent: dict[int, bytes] = {}
        """By number: the messages of batches that still wait, behind the one that is being written."""
        self._writer: asyncio.Task[None] | None = None
        """Writes them, one at a time as gRPC takes them. A caller who did so could leave only by ending the call."""
        self._number = 0
        self._silent_since_s: float | None = None
        """When the first batch was given to it after the last answer."""
        self._running = self._loop.create_task(self._run())

    async def post(
        self, request: bytes, timeout_s: float, traceparent: str = "", take_part: TakePart | None = None
    ) -> PostTransfersResponse:
        """Send a serialised PostTransfersRequest and return its answer; raises `NotAnswered`.

        take_part: called with results that come before the others."""
        way = None if self._ways is None else self._ways.best(self._number)
        if way is not None:
            return await way.post(request, timeout_s, traceparent, take_part)
        self._number = number = self._number + 1
        answered = self._waiting[number] = self._loop.create_future()
        if take_part is not None:
            self._takes_part[number] = take_part
        now_s = self._loop.time()
        if self._silent_since_s is None:
            self._silent_since_s = now_s
        self._until_s[number] = until_s = now_s + timeout_s
        look_s = until_s if self._patience_s is None else min(until_s, now_s + self._patience_s)
        if self._timer is None or look_s < self._timer.when():
            self._look_at(look_s)
        try:
            timeout_ms = max(int(timeout_s * 1000), 1)
            in_parts = take_part is not None
            message = numbered_request(number, request, timeout_ms, traceparent, in_parts=in_parts)
            if self._writer is None and isinstance(self._call, LinkConnection) and self._call.has_room:
                await self._write(message)
            else:
                self._unsent[number] = message
                self._writer = self._writer or self._loop.create_task(self._write_unsent())
            response: PostTransfersResponse = await answered
            return response
        finally:
            del self._waiting[number], self._until_s[number]
            self._unsent.pop(number, None)
            self._takes_part.pop(number, None)

    async def close(self) -> None:
        """Say that no more comes, and give the server a moment to end it. Idempotent."""
        if self._ways is not None:
            await self._ways.close()
        if self.is_ready:
            self.is_ready = False
            with contextlib.suppress(TimeoutError, grpc.aio.AioRpcError, asyncio.InvalidStateError):
                async with asyncio.timeout(CLOSE_S_MAX):
                    while self._writer is not None:
                        await asyncio.wait({self._writer})
                    await self._call.done_writing()
                    await asyncio.wait({self._running})
        self.end("the client closed it")
        self._running.cancel()
        await asyncio.wait({self._running, self._writer or self._running}, timeout=CLOSE_S_MAX)

    async def _write_unsent(self) -> None:
        try:
            while self._unsent:
                await self._write(self._unsent.pop(next(iter(self._unsent))))
        finally:
            self._writer = None

    async def _write(self, message: bytes) -> None:
        """Write a message; if that fails, the stream ends, and the answer's future says so."""
        try:
            await self._call.write(message)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            self.end("it was given up")  # gRPC says so of a call that was cancelled here
        except Exception as error:
            self.end(f"it took no message: {error}")

    async def _run(self) -> None:
        """Wait until the server takes batches, then hand on its answers, to the end."""
        why = "the server ended it"
        try:
            async with asyncio.timeout(OPEN_S_MAX):
                told = dict(await self._call.initial_metadata() or ())
            if self.ended_s is None and told.get(ACCEPTS_KEY) == ACCEPTS:
                self.is_ready = True
                offer = offer_of(*(str(told.get(key, "")).encode() for key in (KEY, LEADERS_KEY)))
                if offer is not None and self._host is not None:
                    self._ways = Ways(self._host, offer)
                await self._hand_on()
        except grpc.aio.AioRpcError as error:
            why = f"{error.code().name}: {error.details()}"
        except Exception as error:
            why = f"{type(error).__name__}: {error}"
        finally:
            self.end(why)

    async def _hand_on(self) -> None:
        while isinstance(answer := await self._call.read(), bytes):  # else gRPC's mark of the end
            self._take(StreamTransfersResponse.FromString(answer))

    def _take(self, answer: StreamTransfersResponse) -> None:
        """Hand an answer to who waits for it; nobody does if it is late."""
        self.has_answered, self._silent_since_s = True, None
        answered = self._waiting.get(answer.batch_number)
        if answered is None or answered.done():
            return
        if answer.rest_follows:
            self._takes_part[answer.batch_number](answer.results)
        elif answer.WhichOneof("answer") == "results":
            answered.set_result(answer.results)
        else:
            answered.set_exception(NotAnswered(told_by(answer.fault)))

    def _look_at(self, when_s: float) -> None:
        """Look for batches whose time is over then, not later."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(when_s, self._look)

    def _look(self) -> None:
        self._timer, now_s, since_s = None, self._loop.time(), self._silent_since_s
        if self._patience_s is not None and since_s is not None and now_s - since_s >= self._patience_s:
            return self.end("it was silent")
        for number in [number for number, until_s in self._until_s.items() if until_s <= now_s]:
            self._give_up(number)
        later = [until_s for until_s in self._until_s.values() if until_s > now_s]
        if later and self._patience_s is not None:
            later.append((since_s or now_s) + self._patience_s)
        if later:
            self._look_at(min(later))
        return None

    def _give_up(self, number: int) -> None:
        """A batch's time is over."""
        answered, since_s = self._waiting[number], self._silent_since_s
        if not answered.done():
            answered.set_exception(NotAnswered(LATE))
        if since_s is not None and self._loop.time() - since_s >= SILENT_S_MAX:
            self.end("it did not answer")

    def end(self, why: str) -> None:
        """Whoever waits has no answer; idempotent."""
        if self.ended_s is not None:
            return
        self.is_ready, self.ended_s = False, self._loop.time()
        self._unsent.clear()
        self._call.cancel()
        if self._ways is not None:
            self._ways.end(why)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        told = Told(grpc.StatusCode.UNAVAILABLE, f"the stream of posts ended before the answer: {why}")
        for answered in self._waiting.values():
            if not answered.done():
                answered.set_exception(NotAnswered(told))


# What an event loop's posts take instead of a stream of gRPC: its router's port for links, then that of a leader.
#
# Each is connected to in the background, once there are posts enough, and left for the next best once it ends.

IDLE_S_MAX: Final = 10.0
"""After so long a pause a link is made anew: unlike gRPC's connections, nobody pings it."""


class Ways:
    """The links beside one stream. Lives on its event loop."""

    def __init__(self, host: Host, offer: Offer) -> None:
        self._host, self._offer = host, offer
        self._loop = asyncio.get_running_loop()
        self._used: Stream | None = None
        self._is_leaders = False
        """Whether what is used leads to a replica."""
        self._coming: Stream | None = None
        """A leader's, perhaps: not ready yet."""
        self._tried = 0
        """How many of the replicas have not answered as leaders since one was last looked for."""
        self._used_s = self._no_link_until_s = 0.0
        self._leaders_pause = LeadersPause()
        self._closing: set[asyncio.Task[None]] = set()

    def best(self, posts: int) -> Stream | None:
        """Return the way for the next post, if there is a better one than the stream, by which so many went."""
        now_s = self._loop.time()
        if self._used is None:
            if posts >= POSTS_MIN and now_s >= self._no_link_until_s:
                self._used, self._is_leaders, self._used_s = self._open(self._host, self._offer.port), False, now_s
            return None
        if self._used.ended_s is not None:
            self._lost(now_s)
            return None
        if now_s - self._used_s > IDLE_S_MAX:
            self._used.end("nobody used it")
            self._used = None
            return None
        self._used_s = now_s
        if not self._used.is_ready:
            return None
        if not self._is_leaders and self._offer.leaders and self._host.takes_leaders:
            self._look_for_leader(now_s)
        return self._used

    async def close(self) -> None:
        """Let go of all, as `Stream.close`."""
        for one in (self._used, self._coming):
            if one is not None:
                await one.close()
        if self._closing:
            await asyncio.wait(self._closing)

    def end(self, why: str) -> None:
        """Disconnect."""
        for one in (self._used, self._coming):
            if one is not None:
                one.end(why)

    def _open(self, host: Host, port: int, *, is_leaders: bool = False) -> Stream:
        connection = LinkConnection(host, self._offer._replace(port=port))
        return Stream(connection, patience_s=LEADER_SILENT_S_MAX if is_leaders else None)

    def _lost(self, now_s: float) -> None:
        self._used = None
        if self._is_leaders:
            self._leaders_pause.begin(now_s)
        else:
            self._no_link_until_s = now_s + PAUSE_S

    def _look_for_leader(self, now_s: float) -> None:
        """Ask one replica after the other: only who leads greets."""
        coming = self._coming
        if coming is None:
            if self._leaders_pause.is_over(now_s):
                name, _, port = self._offer.leaders[self._tried].rpartition(":")
                self._coming = self._open(self._host._replace(name=name.strip("[]")), int(port), is_leaders=True)
        elif coming.is_ready:
            if self._used is not None:
                closing = self._loop.create_task(self._used.close())
                self._closing.add(closing)
                closing.add_done_callback(self._closing.discard)
            self._used, self._is_leaders, self._coming, self._tried = coming, True, None, 0
            self._leaders_pause.found(now_s)
        elif coming.ended_s is not None:
            self._coming, self._tried = None, self._tried + 1
            if self._tried == len(self._offer.leaders):
                self._tried = 0
                self._leaders_pause.begin(now_s)
