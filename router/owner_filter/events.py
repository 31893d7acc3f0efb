"""Streams the events of some owners, and lets all such streams of a router share one read of each group's journal.

**The problem.** A stream by owner must see every event of the cluster to find its own. A hundred tenants would make
each group read and send its journal a hundred times.

**The steps.**

1. A stream starts alone: it reads a group's events, looks up their owners, and drops the events of other owners.
2. If two streams have the same other filters, a `SharedFeed` follows the end of that group's journal for them. It looks
   up the owners once per page, and keeps the latest pages.
3. A stream that has reached those pages closes its own connection, and cuts its responses from them.
4. If it falls behind the oldest page, or the feed stalls, it continues alone from its cursor. The feed waits briefly
   before it drops a page that several streams still need.

**The invariant.** A stream takes a page only if the page starts at or before its cursor, and then only the events from
that cursor on. Changing between the two sources therefore neither skips nor repeats an event.

**After a crash.** The subscriber resumes from its cursor at any router, as for every stream.

**Example.** A tenant resumes at position 500, while the feed holds the pages from 900 to 1,000. It reads alone up to
position 940, and then takes the rest of the page that holds position 940.
"""

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from typing import Final, NamedTuple

import numpy as np

from engine.access.owner_directory import OWNER_SHIFT, OwnerDirectory
from engine.reading.subscriptions import PROGRESS_MARK_INTERVAL_S
from engine.rpc.faults import CallFailed
from engine.rpc.groups.group_client import CALLER_KEY, LIMITED_CALLER, GroupClient
from engine.rpc.stream_budget import StreamBudget
from engine.rpc.tcp_transport.frames import Metadata
from postingengine.v1.event_pb2 import GroupPosition, SubscribeRequest, SubscribeResponse
from router.group_events import CLOCK_SKEW_NS, GroupEventStream
from router.owner_filter.event_pages import EventPage, Selection
from router.reading.fan_out import gather_or_cancel

LOG: Final = logging.getLogger(__name__)

FEEDS_PER_GROUP_MAX: Final = 8
"""The most shared feeds of one group, each for one combination of the other filters. Further streams read alone."""
PAGE_BYTES_PER_STREAM: Final = 320 << 10
"""The size at which a page ends early, per stream of a feed. Small responses cost more CPU time than their events."""
PAGE_BYTES_MIN: Final = 4 << 20
PAGE_BYTES_MAX: Final = 32 << 20
KEPT_BYTES_MAX: Final = 40 << 20
"""The size of a feed's pages before the newest, which has room for one page of the largest size."""
KEPT_PAGES_MAX: Final = 64
INTERVAL_S_PER_STREAM: Final = 0.005
"""The time between two pages per stream of a feed, so that a feed sends at most 200 responses per second."""
INTERVAL_S_MAX: Final = 1.0
DROPPED_STREAMS_MAX: Final = 2
"""The most streams that a feed leaves behind without waiting, because each of them then reads the whole journal."""
DROP_WAIT_S_MAX: Final = 1.5
DROP_POLL_S: Final = 0.02
STALL_S: Final = 3.0
"""The time without a page after which the streams of a feed read alone."""
_FEED_CALLER: Final = ((CALLER_KEY, "shared feed of owners"), LIMITED_CALLER)


class _KeptPage(NamedTuple):
    """A page of a shared feed."""

    start: int
    """The journal position at which the previous page ended."""
    end: int
    size_bytes: int
    page: EventPage


class SharedFeed:
    """The latest events of one group, for all streams with the same other filters. Use it only on the event loop."""

    def __init__(self, client: GroupClient, request: SubscribeRequest, directory: OwnerDirectory) -> None:
        self._client, self._request, self._directory = client, request, directory
        self.stream_count = 0
        self.positions: dict[object, int] = {}
        """The journal position of each stream that takes its events from this feed."""
        self._is_looking_up = False
        """Whether a page waits for its owners. That is no stall, because each stream would need the same owners."""
        self.lookup_turn = asyncio.Lock()
        """Held by a stream that reads alone while it reads the owners of accounts."""
        self.task: asyncio.Task[None] | None = None
        self._pages, self._published_s, self._published = deque[_KeptPage](), -math.inf, asyncio.Event()
        self._unpublished, self._unpublished_bytes, self._turn = list[bytes](), 0, asyncio.Lock()
        self._has_responses, self._is_full, self._has_room = asyncio.Event(), asyncio.Event(), asyncio.Event()

    def start(self) -> None:
        """Start to follow the end of the journal."""
        self.task = asyncio.create_task(self._run())

    def covers(self, position: int) -> bool:
        """Return whether the feed is running, and has or will have all events from a journal position on."""
        is_running = self._is_looking_up or asyncio.get_running_loop().time() < self._published_s + STALL_S
        return is_running and bool(self._pages) and self._pages[0].start <= position

    def find_page(self, position: int) -> EventPage | None:
        """Return the page that holds a covered position, or None if the feed has not reached that position."""
        page = None
        for kept in reversed(self._pages):
            if kept.end <= position:
                break
            page = kept.page
        return page

    @property
    def newest_page(self) -> EventPage:
        """The latest page. The feed must cover some position."""
        return self._pages[-1].page

    async def wait_for_page(self) -> None:
        """Wait for the next page, for at most `STALL_S`."""
        slow_lookup_s = asyncio.get_running_loop().time() + PROGRESS_MARK_INTERVAL_S
        with suppress(TimeoutError):
            async with asyncio.timeout_at(slow_lookup_s if self._is_looking_up else self._published_s + STALL_S):
                await self._published.wait()
        async with self._turn:  # The streams wake one at a time, so that payments need not wait for all of them.
            await asyncio.sleep(0)

    async def _run(self) -> None:
        source = GroupEventStream(self._client, self._request, _FEED_CALLER)
        try:
            await source.begin()
            cursor = source.cursor or GroupPosition()
            # An empty first page lets the streams join at once. Otherwise each would read the first events alone.
            first_response = SubscribeResponse(group=source.group, next=[cursor], entries=self._request.entries)
            self._unpublished.append(first_response.SerializeToString())
            self._has_responses.set()
            await gather_or_cancel(self._publish(cursor.position), self._receive(source))
        except CallFailed as error:  # Each stream then reads alone, and gets the fault if it concerns that stream.
            LOG.debug("the shared feed of group %d has ended: %s", self._client.group, error)
        finally:
            source.close()

    async def _receive(self, source: GroupEventStream) -> None:
        while True:
            response = await source.next()
            self._unpublished.append(response)
            self._unpublished_bytes += len(response)
            self._has_responses.set()
            full_bytes = max(PAGE_BYTES_MIN, min(PAGE_BYTES_MAX, PAGE_BYTES_PER_STREAM * self.stream_count))
            if self._unpublished_bytes >= full_bytes:
                self._has_room.clear()
                self._is_full.set()
                await self._has_room.wait()

    async def _publish(self, position: int) -> None:
        while True:
            await self._has_responses.wait()
            interval_s = min(INTERVAL_S_MAX, INTERVAL_S_PER_STREAM * self.stream_count)
            with suppress(TimeoutError):
                async with asyncio.timeout_at(max(0.0, self._published_s + interval_s)):
                    await self._is_full.wait()
            page, size_bytes = EventPage(self._unpublished), self._unpublished_bytes
            self._unpublished, self._unpublished_bytes = [], 0
            self._has_responses.clear()
            self._is_full.clear()
            self._has_room.set()
            self._is_looking_up = True
            try:
                await page.look_up_owners(self._directory)
            finally:
                self._is_looking_up = False
            pages = self._pages
            pages.append(_KeptPage(position, position := page.cursor.position, size_bytes, page))
            published, self._published = self._published, asyncio.Event()
            self._published_s = asyncio.get_running_loop().time()
            published.set()
            await self._drop_old_pages()

    async def _drop_old_pages(self) -> None:
        pages, loop = self._pages, asyncio.get_running_loop()
        while len(pages) > KEPT_PAGES_MAX or sum(kept.size_bytes for kept in [*pages][:-1]) > KEPT_BYTES_MAX:
            reader_count = sum(pages[0].start <= position < pages[0].end for position in self.positions.values())
            if reader_count > DROPPED_STREAMS_MAX and loop.time() < self._published_s + DROP_WAIT_S_MAX:
                await asyncio.sleep(DROP_POLL_S)
            else:
                pages.popleft()


class OwnerFeeds:
    """Opens the streams by owner of one router, and runs their shared feeds. Use it only on the event loop."""

    def __init__(self, directory: OwnerDirectory) -> None:
        self.directory = directory
        self._feeds: dict[tuple[int, bytes], SharedFeed] = {}

    def open_stream(
        self, client: GroupClient, request: SubscribeRequest, caller: Metadata, budget: StreamBudget
    ) -> OwnerEventStream:
        """Return the stream of one group for a request with `owners`. Call its `end` afterwards."""
        filters = deepcopy(request)
        for field in ("owners", "groups", "begin", "from_time", "response_bytes_max"):
            filters.ClearField(field)
        key = client.group, filters.SerializeToString(deterministic=True)
        if (feed := self._feeds.get(key)) is None:
            feed = self._feeds[key] = SharedFeed(client, filters, self.directory)
        feed.stream_count += 1
        if feed.stream_count > 1 and feed.task is None:
            running_count = sum(group == client.group and bool(other.task) for (group, _), other in self._feeds.items())
            if running_count < FEEDS_PER_GROUP_MAX:
                feed.start()

        def leave() -> None:
            feed.stream_count -= 1
            if not feed.stream_count and (task := self._feeds.pop(key).task) is not None:
                task.cancel()

        return OwnerEventStream(client, request, caller, budget, self.directory, feed, leave)


class OwnerEventStream(GroupEventStream):
    """The events of some owners in one group."""

    def __init__(
        self,
        client: GroupClient,
        request: SubscribeRequest,
        caller: Metadata,
        budget: StreamBudget,
        directory: OwnerDirectory,
        feed: SharedFeed,
        leave_feed: Callable[[], None],
    ) -> None:
        self._owners = np.array(
            [directory.owner_numbers[owner] << OWNER_SHIFT for owner in {*request.owners}], np.uint64
        )
        self._directory, self._feed, self._leave_feed = directory, feed, leave_feed
        self._started_ns, self._sent_s, self._as_of_ns = time.time_ns(), 0.0, 0
        self._unfiltered_from: GroupPosition | None = None
        """The cursor before the response whose owners are being looked up."""
        self._from_ns: int | None = None
        """The time before which the replica skips events, or None until a replica has accepted the cursor."""
        super().__init__(client, request, caller, budget)
        del self._request.owners[:]

    @property
    def cursor(self) -> GroupPosition | None:
        """The cursor after the last response that `next` has returned, for which a later group's events may wait."""
        return self._unfiltered_from or super().cursor

    def end(self) -> None:
        """Close the stream permanently."""
        super().end()
        self._feed.positions.pop(self, None)
        self._leave_feed()

    async def next(self) -> bytes:
        """Return the next serialized response. Raises `CallFailed` if the request is invalid."""
        page, selection = await self._read_shared() or await self._read_alone()
        self._sent_s, self._as_of_ns = asyncio.get_running_loop().time(), max(self._as_of_ns, selection.as_of_ns)
        return page.serialize(selection)

    async def _read_alone(self) -> tuple[EventPage, Selection]:
        cursor = self.cursor
        self._feed.positions.pop(self, None)
        page = EventPage([await super().next()])
        if self._from_ns is None:
            self._from_ns = self._request.from_time if cursor is None else 0 if cursor.position else cursor.time
        self._unfiltered_from = cursor
        try:
            await page.look_up_owners(self._directory, self._feed.lookup_turn)
        finally:
            self._unfiltered_from = None
        selection = page.select(self._owners)
        if selection.cursor != page.cursor:  # One response cannot hold all selected events.
            self.continue_at(selection.cursor)
        return page, selection

    async def _read_shared(self) -> tuple[EventPage, Selection] | None:
        """Return the next events or progress mark from the shared feed, or None if this stream must read alone."""
        feed, cursor = self._feed, self.cursor
        if cursor is None or self._from_ns is None or self._from_ns > self._as_of_ns:
            return None
        has_waited, loop = False, asyncio.get_running_loop()
        while feed.covers(cursor.position):
            if (page := feed.find_page(cursor.position)) is not None:
                selection = page.select(self._owners, cursor.position, self.share.bytes_max)
                # The feed may have read these texts before a redaction that preceded the start of this stream.
                if page.has_texts_before(selection, self._started_ns + CLOCK_SKEW_NS):
                    return None
                self.continue_at(cursor := selection.cursor)
                feed.positions[self] = cursor.position
                if len(selection.events):
                    return page, selection
            elif has_waited and loop.time() >= self._sent_s + PROGRESS_MARK_INTERVAL_S / 2:
                page = feed.newest_page
                selection = page.select(self._owners, cursor.position)
                return page, selection._replace(cursor=cursor, as_of_ns=max(selection.as_of_ns, self._as_of_ns))
            else:
                self.continue_at(cursor)
                feed.positions[self] = cursor.position
                await feed.wait_for_page()
                has_waited = True
        return None
