"""Chooses the replica for a stale read: the leader, unless a current follower is much nearer."""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf
from typing import Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from postingengine.v1 import posting_service_pb2
from postingengine.v1.admin_service_pb2 import ReplicaDescription

SAVED_S_MIN: Final = 0.01
"""A follower must save this much of the leader's round trip, and at least a third of it."""
STALE_MS_MAX: Final = 1000
"""A follower counts as current if it last reported at most this lag."""
REPORT_AGE_S_MAX: Final = 7.0
"""A report is trusted for slightly longer than the interval at which a router requests reports anyway."""
SAMPLES: Final = 3
"""A replica's distance is the shortest of this many round trips, because load only lengthens them."""
SURVEY_INTERVAL_S: Final = 1.0
"""Interval between additional status requests while stale reads arrive and the leader seems far."""

_REQUEST_TYPES: Final[dict[str, Any]] = {
    f"/{method.containing_service.full_name}/{method.name}": GetMessageClass(method.input_type)
    for method in posting_service_pb2.DESCRIPTOR.services_by_name["PostingService"].methods
    if "consistency" in method.input_type.fields_by_name
}
_NEEDS_LEADER: Final = ContextVar("needs_leader", default=False)


@contextmanager
def reading_from_leaders() -> Iterator[None]:
    """Send the block's stale reads to the leaders, because they must see what an earlier read has seen there."""
    token = _NEEDS_LEADER.set(True)
    try:
        yield
    finally:
        _NEEDS_LEADER.reset(token)


def is_linearizable(method: str, request: bytes) -> bool:
    """Return whether a serialized read needs a leader's confirmation. A malformed request does not."""
    try:
        query = _REQUEST_TYPES[method].FromString(request)
    except KeyError, DecodeError:
        return False
    return query.consistency.WhichOneof("level") in (None, "linearizable")


def accepts_follower(method: str, request: bytes) -> bool:
    """Return whether a serialized request is a stale read that a follower may serve."""
    if method not in _REQUEST_TYPES or _NEEDS_LEADER.get():
        return False
    try:
        return bool(_REQUEST_TYPES[method].FromString(request).consistency.HasField("stale"))
    except DecodeError:
        return False


class NearReplicas:
    """Tracks the distance and the lag of one group's replicas. Use it only on the event loop."""

    def __init__(self, request_report: Callable[[str], Awaitable[object]]) -> None:
        """`request_report` queries the replica at an address, and calls `record_report` if that replica responds."""
        self._request_report = request_report
        self._round_trips_s = defaultdict[str, deque[float]](lambda: deque(maxlen=SAMPLES))
        self._current_until_s: dict[str, float] = {}
        self._survey: asyncio.Task[None] | None = None

    def record_report(self, address: str, report: ReplicaDescription, round_trip_s: float) -> None:
        """Record a replica's report about itself. A replica that has had no leader reports its uptime as its lag."""
        self._round_trips_s[address].append(round_trip_s)
        is_current = 0 < report.stale_ms <= STALE_MS_MAX < report.uptime_ms and not (report.copying or report.damage)
        self._current_until_s[address] = asyncio.get_running_loop().time() + REPORT_AGE_S_MAX if is_current else 0.0

    def record_failure(self, address: str) -> None:
        """Avoid a replica until its next report."""
        self._current_until_s.pop(address, None)

    def seems_far(self, address: str) -> bool:
        """Return whether a replica's latest round trip was so long that another replica could be much nearer."""
        round_trips_s = self._round_trips_s[address]
        return bool(round_trips_s) and round_trips_s[-1] > SAVED_S_MIN

    def choose(self, addresses: Sequence[str], leader: str) -> str:
        """Return the address to which a stale read should go."""
        loop = asyncio.get_running_loop()
        if self._survey is None or self._survey.done():
            self._survey = loop.create_task(self._run_survey(addresses))
        current = [address for address in addresses if self._current_until_s.get(address, 0.0) > loop.time()]
        nearest, leader_s = min(current, key=self._get_distance_s, default=leader), self._get_distance_s(leader)
        is_much_nearer = leader_s - self._get_distance_s(nearest) >= max(SAVED_S_MIN, leader_s / 3)
        return nearest if is_much_nearer and len(self._round_trips_s[leader]) == SAMPLES else leader

    def close(self) -> None:
        """Cancel the status requests."""
        if self._survey is not None:
            self._survey.cancel()

    def _get_distance_s(self, address: str) -> float:
        return min(self._round_trips_s[address], default=inf)

    async def _run_survey(self, addresses: Sequence[str]) -> None:
        for _ in range(SAMPLES - 1):
            await asyncio.gather(*map(self._request_report, addresses))
        await asyncio.sleep(SURVEY_INTERVAL_S)
