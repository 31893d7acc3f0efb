"""Decides when a client searches for a group's leader, and keeps the connections that the searches open.

Both clients use `LeaderLinks` for any number of groups. Only the I/O of a search differs: `blocking_leaders` runs it in
a thread, and `stream` runs it in a task. Requests go through a router until the search has succeeded.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import Final, Protocol

from google.protobuf.message import Message

from postingengine.backoff import Backoff
from postingengine.sending.connection_policy import POSTS_BEFORE_UPGRADE
from postingengine.sending.routes import Routes, list_read_accounts

LEADERS_CONNECT_S_MAX: Final = 0.5
"""Timeout for connecting to one replica. It is short, because the router is the fallback."""
LEADER_RESPONSE_S_MAX: Final = 0.15
"""An idle leader that does not respond for this long may have been replaced, so its requests go through a router."""
LEADERS_PAUSE_FIRST_S: Final = 1.0
LEADERS_PAUSE_S_MAX: Final = 600.0
"""Longest pause before looking for a leader again. The pause doubles after each failure."""
LEADERS_STEADY_S: Final = 10.0
"""If a direct connection to a leader lasts this long, the backoff between searches for a leader returns to its initial
value.
"""
DECLINED_PAUSE_S: Final = 2.0
"""After a leader has declined a read, equal reads use a router for this long, because the account may be split."""
DECLINED_READS_MAX: Final = 1024
LEADERS_PER_READ_MAX: Final = 2
"""A lookup follows one redirect before it goes through a router."""


class Search[Link_co](Protocol):
    """A future for the routes that a search used, and for the connection to the leader if it found one."""

    def done(self) -> bool:
        """Return whether the search has ended."""

    def result(self) -> tuple[Routes | None, Link_co | None]:
        """Return the result of a search that has ended."""


class SearchSchedule:
    """Decides when the next search for one group's leader is due. All times use one monotonic clock."""

    def __init__(self) -> None:
        self.routed_requests, self.has_failed = 0, False
        """The requests that went through a router since the last search, and whether the last connection failed."""
        self.resume_s = self._found_s = 0.0
        self._backoff = Backoff(LEADERS_PAUSE_FIRST_S, LEADERS_PAUSE_S_MAX)

    def record_success(self, now_s: float) -> None:
        """Record that a leader accepted the connection."""
        self._found_s, self.has_failed = now_s, False

    def record_failure(self, now_s: float) -> None:
        """Start a pause that ends at `resume_s`, because no leader was found or the connection was lost."""
        if self._found_s and now_s - self._found_s >= LEADERS_STEADY_S:
            self._backoff.reset()
        self.resume_s, self._found_s, self.has_failed = now_s + self._backoff.next_pause_s(), 0.0, True


class LeaderLinks[Link]:
    """The connections of one sender to the groups' leaders, opened in the background. Use it from one thread at a time.

    `start_search(routes, group, refreshes)` looks for a leader. With `refreshes`, it first gets new routes from the
    router, because the last failure may mean that accounts or replicas have moved.
    """

    def __init__(
        self,
        start_search: Callable[[Routes, int, bool], Search[Link]],
        abandon_search: Callable[[Search[Link]], object],
        close_link: Callable[[Link], object],
    ) -> None:
        self._start_search, self._abandon_search, self._close_link = start_search, abandon_search, close_link
        self.routes: Routes | None = None
        self.links: dict[int, Link] = {}
        self._schedules = defaultdict[int, SearchSchedule](SearchSchedule)
        self._search: tuple[int, Search[Link]] | None = None
        self._declined_until_s: dict[bytes, float] = {}

    def adopt(self, routes: Routes | None) -> None:
        """Use the routes that a router has sent, and close the connections that were opened with other routes.

        None withdraws only routes for posts.
        """
        if routes != self.routes and (routes or not (self.routes and self.routes.is_read_only)):
            self.close()
            self.routes = routes

    def route_read(self, path: str, request: Message, serialized: bytes, now_s: float) -> int | None:
        """Return the group whose leader should receive a read, or None if the read must go through a router."""
        if self.routes is None or (self._declined_until_s and now_s < self._declined_until_s.get(serialized, 0.0)):
            return None
        accounts = list_read_accounts(path, request, has_unique_ids=self.routes.routes_lookups)
        return None if accounts is None else self.routes.group_of_accounts(accounts)

    def record_decline(self, serialized: bytes, now_s: float) -> None:
        """Remember a request that a leader did not serve."""
        if len(self._declined_until_s) >= DECLINED_READS_MAX:
            self._declined_until_s.clear()
        self._declined_until_s[serialized] = now_s + DECLINED_PAUSE_S

    def link_to(self, group: int, now_s: float) -> Link | None:
        """Return the connection to a group's leader, or None if this request must go through a router."""
        link = self.links.get(group)
        if link is not None or self.routes is None:
            return link
        schedule = self._schedules[group]
        schedule.routed_requests += 1
        if self._search is not None:
            if self._search[1].done():
                self._finish_search(*self._search, now_s)
        elif schedule.routed_requests >= POSTS_BEFORE_UPGRADE and now_s >= schedule.resume_s:
            schedule.routed_requests = 0
            self._search = group, self._start_search(self.routes, group, schedule.has_failed)
        return None  # A finished search may have changed the routes by which the caller chose the group.

    def drop(self, group: int, now_s: float, *, has_failed: bool) -> None:
        """Close the connection to a group's leader. After a failure, the next search waits."""
        if (link := self.links.pop(group, None)) is not None:
            self._close_link(link)
        if has_failed:
            self._schedules[group].record_failure(now_s)

    def close(self) -> None:
        """Close all connections and forget the routes."""
        links, search = self.links, self._search
        self.routes, self.links, self._search = None, {}, None
        for link in links.values():
            self._close_link(link)
        if search is not None:
            self._abandon_search(search[1])

    def _finish_search(self, group: int, search: Search[Link], now_s: float) -> None:
        routes, link = search.result()
        self._search = None
        if routes is not None:
            self.adopt(routes)
        if link is None:
            self.drop(group, now_s, has_failed=True)
        else:
            self.links[group] = link
            self._schedules[group].record_success(now_s)
