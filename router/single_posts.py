"""Extends the posting handlers with the work that is specific to single transfers."""

from collections.abc import Awaitable
from functools import cached_property
from typing import Final

import numpy as np

from engine.rpc.security.callers import limit_short_calls
from engine.rpc.server import Context
from engine.rpc.short_calls import ShortCall, ShortHandler
from engine.rpc.streams import SendPartialResponse
from postingengine.wire import DIRECT_POST, DIRECT_POSTS_TAG
from router.gathered_calls import CallGatherer
from router.posting import PostHandlers
from router.request_context import ServerContext, request_deadline_s
from router.short_cross_group import PostingState, ShortCrossGroupHandler

_DIRECT_POST: Final = np.dtype([("id", "<u8", 2), ("group", "<u2")])
_ANNOUNCEMENT_LENGTH_BYTES_MAX: Final = 2
"""An announcement has at most 16 KiB, so its length is a varint of at most this many bytes."""

if _DIRECT_POST.itemsize != DIRECT_POST.size:
    raise AssertionError("the two layouts of a direct post differ")


class SinglePostHandlers(PostHandlers):
    """Posting handlers that gather concurrent calls, and learn the ids that clients have posted directly to leaders."""

    @cached_property
    def _gatherer(self) -> CallGatherer:
        # A gathered batch must stay small enough to count as live traffic in its groups.
        return CallGatherer(
            self._post,
            self._limits.live_batch_transfers_max,
            lambda: self._directory.placement.single_group is not None,
        )

    @cached_property
    def _short_cross_group(self) -> ShortCrossGroupHandler:
        return ShortCrossGroupHandler(
            PostingState(
                self._directory,
                self._buckets,
                self._recent,
                self._claims,
                self._background_work,
                self.transfer_counters,
                lambda: self._needs_claims,
                self._post,
            )
        )

    def _short_handler(self, context: ServerContext) -> ShortHandler | None:
        """Return the short path's handler, unless requests are traced, because the trace must see each of them."""
        return limit_short_calls(context, self.accept_short_call) if self.wrap is None else None

    def accept_short_call(self, request: bytes, context: Context) -> ShortCall | None:
        """Accept a single transfer between two groups. Implements `ShortHandler`.

        Announced direct posts are recorded even if the request is declined, because recording them twice is harmless.
        """
        if request.startswith(DIRECT_POSTS_TAG):
            request = self._record_direct_posts(request)
        return self._short_cross_group.accept(request, context)

    async def post_transfers(self, request: bytes, context: ServerContext) -> bytes:
        """Serve one PostTransfers call, taking and returning serialized messages."""
        deadline_s = request_deadline_s(context, self._limits.post_deadline_ms_default)
        if request[: len(DIRECT_POSTS_TAG)] == DIRECT_POSTS_TAG:
            return await self._post(request, deadline_s, context)
        return await self._gatherer.post(request, deadline_s, context)

    def _post(
        self, request: bytes, deadline_s: float, context: ServerContext, send_partial: SendPartialResponse | None = None
    ) -> Awaitable[bytes]:
        if request[: len(DIRECT_POSTS_TAG)] == DIRECT_POSTS_TAG:
            request = self._record_direct_posts(request)
        return super()._post(request, deadline_s, context, send_partial)

    def _record_direct_posts(self, request: bytes) -> bytes:
        """Remember the groups of the announced ids (`DIRECT_POSTS_TAG`), and return the rest of the request.

        A wrong entry costs only a lookup, because the router asks the group before it rejects a reused id.
        """
        size, start = 0, len(DIRECT_POSTS_TAG)
        for index, byte in enumerate(request[start : start + _ANNOUNCEMENT_LENGTH_BYTES_MAX]):
            size, start = size | (byte & 0x7F) << 7 * index, start + 1
            if byte < 0x80:
                break
        else:
            return request
        if size % _DIRECT_POST.itemsize or start + size > len(request):
            return request
        posts = np.frombuffer(request[start : start + size], _DIRECT_POST)
        if set(posts["group"].tolist()) <= self._directory.clients.keys():
            self._recent.check_and_record(posts["id"].copy(), posts["group"].repeat(2).reshape(-1, 2))
        return request[start + size :]
