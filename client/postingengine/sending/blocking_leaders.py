"""A blocking caller's connections to the groups' leaders (see `leader_links`)."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import TypeAlias, cast

from postingengine.sending.http2 import StreamCall
from postingengine.sending.leader_links import LEADERS_CONNECT_S_MAX, LeaderLinks, Search
from postingengine.sending.link import (
    BinaryConnection,
    CallEnded,
    Dial,
    connect_and_greet,
    connect_in_thread,
)
from postingengine.sending.routes import Routes

_SearchResult: TypeAlias = tuple[Routes | None, BinaryConnection | None]
RouterAccess: TypeAlias = Callable[[str], tuple[Dial, Callable[[], StreamCall]]]
"""Returns two functions that any thread may call: one connects with the client's credentials, and one opens a
stream of the given RPC to the current router.
"""


def create_leader_links(router_access: RouterAccess) -> LeaderLinks[BinaryConnection]:
    """Return leader connections that are opened in background threads."""

    def start_search(routes: Routes, group: int, refreshes: bool) -> Search[BinaryConnection]:
        dial, open_stream = router_access(routes.stream_path)
        return connect_in_thread(partial(_search, routes, group, dial, open_stream if refreshes else None))

    return LeaderLinks(start_search, _abandon, BinaryConnection.close)


def _search(known: Routes, group: int, dial: Dial, open_stream: Callable[[], StreamCall] | None) -> _SearchResult:
    """Try the replicas of a group in turn. Only the leader completes the greeting."""
    routes = known if open_stream is None else _fetch_routes(open_stream)
    for host, port in () if routes is None else routes.addresses.get(group, ()):
        with suppress(OSError, CallEnded, ValueError):
            return routes, connect_and_greet(
                cast(Routes, routes).greeting(group), dial, host, port, LEADERS_CONNECT_S_MAX
            )
    return routes, None


def _fetch_routes(open_stream: Callable[[], StreamCall]) -> Routes | None:
    try:
        call = open_stream()
    except OSError, CallEnded, ValueError:
        return None
    call.close()
    return Routes.from_headers(call.headers)


def _abandon(search: Search[BinaryConnection]) -> None:
    def close_link(finished: Future[_SearchResult]) -> None:
        if (link := finished.result()[1]) is not None:
            link.close()

    cast("Future[_SearchResult]", search).add_done_callback(close_link)
