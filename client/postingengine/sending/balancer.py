"""Chooses the connection for each call, so that load spreads over the routers and over the processes of each router.

1. A client starts with one connection to its first address. That is its *current* connection.
2. After the client has become busy, it sends health checks in the background to find the router processes behind all
   its addresses, and keeps one connection to each. A call therefore never waits for a router that is down.
3. A call uses the current connection if that is idle, and otherwise the connection with the fewest calls in flight.
4. The current connection moves to a random router now and then, which spreads clients that make one call at a time.

Steps 3 and 4 use only the healthy routers whose round trips are nearly the shortest, so calls stay in their region.

A connection that fails is avoided for a while. If no connection is known to be healthy, the addresses are tried in
order. Nodes do not identify themselves, so they are used only in that way.

A transfer that a router is still posting is retried on the same connection, where the retry waits for the running work.
Another router would start that work again, and would add load to groups that are already slow.
"""

import asyncio
import random
from collections import defaultdict, deque
from collections.abc import Sequence
from math import inf
from typing import Final

from postingengine.backoff import Backoff
from postingengine.certificates import Shown
from postingengine.common import real_time
from postingengine.common.faults import ErrorStatus
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.link import RouterProcess
from postingengine.sending.outages import OutageQueue
from postingengine.sending.stream import REDIALS_PER_PROCESS_MAX
from postingengine.tracing import ClientTracing

CONNECTIONS_PER_ADDRESS_MAX: Final = 16
DISCOVERY_INTERVAL_S: Final = 5.0
"""Interval between the searches for router processes, for a client that makes concurrent calls."""
AVOID_FIRST_S: Final = 1.0
AVOID_S_MAX: Final = 60.0
"""Longest time for which a failed connection is avoided. The time doubles if the connection fails again soon."""
STEADY_S: Final = 10.0
"""A connection that works for this long after it was avoided starts again with `AVOID_FIRST_S`."""
CALLS_BEFORE_FIRST_MOVE: Final = 32
CALLS_BETWEEN_MOVES_MIN: Final = 1024
MOVE_INTERVAL_S: Final = 60.0
NEAR_MARGIN_S: Final = 0.01
"""A router is near if its round trip exceeds the shortest by at most this time, or by at most a half."""
PROBES_MAX: Final = 3
"""Number of probes per search for a router that seems far, because connecting and load also cause delay."""
ROUND_TRIPS_KEPT: Final = 12
ROUTER_CUT_OFF: Final = "ROUTER_CUT_OFF"
"""The fault reason with which a router sends its callers to another router."""

pick_index: Final = random.SystemRandom().randrange
"""Return a random index. Forked or seeded processes would all make the same choice with the shared generator."""


def is_still_posting(status: ErrorStatus) -> bool:
    """Return whether an item's error only says that its router needs more time, and expects a retry at once."""
    return status.reason == "FATE_UNKNOWN" and status.retry_after_s == 0


class RouterDistances:
    """The shortest recent round trip to each router address."""

    def __init__(self) -> None:
        self._round_trips_s = defaultdict[str, deque[float]](lambda: deque(maxlen=ROUND_TRIPS_KEPT))
        self._distances_s = defaultdict[str, float](lambda: inf)

    def record(self, address: str, round_trip_s: float) -> None:
        """Add a measured round trip."""
        self._round_trips_s[address].append(round_trip_s)
        self._distances_s[address] = min(self._round_trips_s[address])

    def is_local(self, address: str) -> bool:
        """Return whether a router is near, however near the others are."""
        return self._distances_s[address] <= NEAR_MARGIN_S

    def select_near(self, addresses: Sequence[str]) -> list[str]:
        """Return the addresses whose round trips are nearly the shortest among `addresses`."""
        shortest_s = min(map(self._distances_s.__getitem__, addresses), default=0.0)
        limit_s = shortest_s + max(NEAR_MARGIN_S, shortest_s / 2)
        return [address for address in addresses if self._distances_s[address] <= limit_s]


class MoveSchedule:
    """Decides when a client moves to a random router.

    Moves are rare, because a new connection is slower for its first posts. They must recur, because a restarted router
    would otherwise never get its clients back.
    """

    def __init__(self) -> None:
        self._calls_left, self._earliest_s = CALLS_BEFORE_FIRST_MOVE, 0.0

    def hasten(self) -> None:
        """Make the next move due soon, because the router has returned a transient error."""
        self._calls_left, self._earliest_s = 1, min(self._earliest_s, real_time.monotonic() + AVOID_FIRST_S)

    def expect_return(self) -> None:
        """Let the next move wait for few calls, because a nearer router may recover meanwhile."""
        self._calls_left = min(self._calls_left, CALLS_BEFORE_FIRST_MOVE)

    def count_call(self) -> bool:
        """Count a call, and return whether a move is due."""
        self._calls_left -= 1
        if self._calls_left > 0 or real_time.monotonic() < self._earliest_s:
            return False
        self._calls_left, self._earliest_s = CALLS_BETWEEN_MOVES_MIN, real_time.monotonic() + MOVE_INTERVAL_S
        return True


class Endpoints:
    """The client's connections to its servers. Use it only on the event loop."""

    def __init__(
        self,
        addresses: Sequence[str],
        credentials: Shown | None,
        traces: ClientTracing | None = None,
        *,
        spread_load: bool = True,
        fail_fast: bool = False,
    ) -> None:
        if not addresses:
            raise ValueError("no address given: name at least one router or node as host:port")
        self._credentials, self._traces, self.spreads_load = credentials, traces, spread_load
        self._loop = asyncio.get_running_loop()
        self.outages = None if fail_fast else defaultdict[int, OutageQueue](OutageQueue)
        """The calls that wait for each group that is down, or None if such calls must fail at once."""
        self._by_address = [[Endpoint(address, credentials, traces)] for address in addresses]
        for (endpoint,) in self._by_address if len(addresses) > 1 else ():
            endpoint.enable_liveness_checks()
        self.current = self._by_address[0][0]
        """The connection for event streams, and for other calls while it is idle."""
        self._healthy: list[Endpoint] = []
        """One connection to each router process that is known to be serving."""
        self._near: list[Endpoint] = []
        """The healthy connections to the nearest routers."""
        self._distances = RouterDistances()
        self._avoided: dict[Endpoint, tuple[float, Backoff]] = {}
        """For each connection that has failed: until when it is avoided, and for how many seconds."""
        self._moves = MoveSchedule() if len(addresses) > 1 else None
        self._is_move_due = self._has_concurrent_calls = self._is_in_use = self._is_paused = False
        self._discovery: asyncio.Task[None] | None = None
        self._next_discovery_s = 0.0

    def __len__(self) -> int:
        """Return the number of addresses."""
        return len(self._by_address)

    def choose(self, *, is_small_post: bool = False) -> Endpoint:
        """Return the connection for the next call.

        Small posts stay on the current connection if it bypasses the router, because they then cost no router any work.
        """
        current = self.current
        if not self.spreads_load or (is_small_post and current.reaches_leader):
            return current
        if current.calls and not self._has_concurrent_calls:
            self._has_concurrent_calls, self._is_in_use, self._next_discovery_s = True, True, 0.0
        if self._moves is not None and self._moves.count_call():
            self._is_move_due, self._is_in_use, self._next_discovery_s = True, True, 0.0
        if self._is_in_use and self._discovery is None and self._loop.time() >= self._next_discovery_s:
            self._start_discovery()
        if not current.calls:
            return current
        return min((current, *self._near), key=lambda endpoint: endpoint.calls)

    def find(self, address: str) -> Endpoint:
        """Return a connection to this address, preferring the current connection."""
        return next(endpoint for endpoint in (self.current, *self._all) if endpoint.address == address)

    def handle_item_error(self, endpoint: Endpoint, status: ErrorStatus) -> None:
        """Prefer other connections after an item's transient error, unless the router is still posting that item."""
        if status.reason == ROUTER_CUT_OFF:
            self.fail_over(endpoint)
        elif not is_still_posting(status):
            self._avoid(endpoint)

    def _avoid(self, endpoint: Endpoint) -> None:
        """Prefer other healthy connections for a while, because this connection returned a transient error."""
        if endpoint in self._healthy:
            self._set_healthy(endpoint, is_healthy=False)
            now_s = self._loop.time()
            until_s, backoff = self._avoided.get(endpoint) or (now_s, Backoff(AVOID_FIRST_S, AVOID_S_MAX))
            if now_s - until_s >= STEADY_S:
                backoff.reset()
            until_s = now_s + backoff.next_pause_s()
            self._avoided[endpoint] = until_s, backoff
            self._next_discovery_s = min(self._next_discovery_s, until_s)
        if endpoint is self.current and self._healthy and not endpoint.reaches_leader:
            self._move()

    def fail_over(self, failed: Endpoint) -> None:
        """Switch to a healthy connection or to the next address, unless another failed call has already done so."""
        self._avoid(failed)
        if failed is not self.current:
            return
        if self._healthy:
            self._move()
        else:
            index = next(index for index, endpoints in enumerate(self._by_address) if failed in endpoints)
            self.current = self._by_address[(index + 1) % len(self._by_address)][0]

    async def close(self) -> None:
        """Close all channels."""
        self._is_in_use = self._has_concurrent_calls = False
        if (discovery := self._discovery) is not None:
            discovery.cancel()
            await asyncio.wait({discovery})
        self._healthy.clear()
        self._near.clear()
        await asyncio.gather(*(endpoint.close() for endpoint in self._all))

    async def pause(self) -> None:
        """Close all channels and open none before `resume`. Calls in flight fail and are retried afterwards."""
        self._is_paused = True
        for endpoint in self._all:
            endpoint.may_connect.clear()
        await self.close()

    def resume(self) -> None:
        """Allow channels to be opened again."""
        self._is_paused = False
        for endpoint in self._all:
            endpoint.may_connect.set()

    @property
    def _all(self) -> list[Endpoint]:
        return [endpoint for endpoints in self._by_address for endpoint in endpoints]

    def _set_healthy(self, endpoint: Endpoint, *, is_healthy: bool) -> None:
        if is_healthy != (endpoint in self._healthy):
            (self._healthy.append if is_healthy else self._healthy.remove)(endpoint)
        near_addresses = self._distances.select_near([healthy.address for healthy in self._healthy])
        self._near[:] = [healthy for healthy in self._healthy if healthy.address in near_addresses]

    def _move(self) -> None:
        self.current = self._near[pick_index(len(self._near))]

    async def _identify(self, endpoint: Endpoint) -> RouterProcess | None:
        """Return the router process behind a connection, and measure its distance."""
        for _ in range(PROBES_MAX if len(self) > 1 else 1):
            sent_s = self._loop.time()
            if (process := await endpoint.identify()) is None:
                break
            self._distances.record(endpoint.address, self._loop.time() - sent_s)
            if self._distances.is_local(endpoint.address):
                break
        return process

    def _start_discovery(self) -> None:
        if not self._is_paused:
            # A client without concurrent calls uses the result only to move or to fail over.
            interval_s = DISCOVERY_INTERVAL_S if self._has_concurrent_calls else MOVE_INTERVAL_S
            self._next_discovery_s = self._loop.time() + interval_s
            self._discovery = self._loop.create_task(self._discover())
            self._discovery.add_done_callback(self._forget_discovery)

    def _forget_discovery(self, _: asyncio.Task[None]) -> None:
        self._discovery = None

    async def _discover(self) -> None:
        """Update the healthy connections. Only routers of the current server's cluster count."""
        process = await self.current.identify()
        if process is None:
            return
        async with asyncio.TaskGroup() as searches:
            for endpoints in self._by_address:
                searches.create_task(self._discover_address(endpoints, process.cluster_id))
        is_far = self.current in self._healthy and self.current not in self._near
        if is_far or (self._is_move_due and self._healthy and not self.current.reaches_leader):
            self._move()
        self._is_move_due = False

    async def _discover_address(self, endpoints: list[Endpoint], cluster_id: str) -> None:
        """Connect to each process behind one address, adding to `endpoints` as needed."""
        reached_ids, processes = set[str](), 1
        # Check working connections first, so that they keep their processes if another connection is a duplicate.
        unchecked = sorted(endpoints, key=lambda known: (known is not self.current, known not in self._healthy))
        while unchecked:
            endpoint = unchecked.pop(0)
            if endpoint in self._avoided and self._loop.time() < self._avoided[endpoint][0]:
                continue
            redials = REDIALS_PER_PROCESS_MAX * processes if len(reached_ids) < processes else 0
            process = await self._connect_to_new_process(endpoint, cluster_id, reached_ids, redials)
            if process is None:
                continue
            reached_ids.add(process.id)
            processes = process.processes
            if self._has_concurrent_calls and len(endpoints) < min(processes, CONNECTIONS_PER_ADDRESS_MAX):
                unchecked.append(self._add_endpoint(endpoints))

    async def _connect_to_new_process(
        self, endpoint: Endpoint, cluster_id: str, reached_ids: set[str], redials: int
    ) -> RouterProcess | None:
        """Mark a connection as healthy if it reaches a process that is not in `reached_ids`, and return that process.

        The kernel picks the process for each connection, so the connection is reopened up to `redials` times.
        """
        for _ in range(1 + redials):
            avoided_before = self._avoided.get(endpoint)
            process = await self._identify(endpoint)
            if self._avoided.get(endpoint) != avoided_before:
                break  # A call failed on the connection meanwhile.
            is_usable = process is not None and process.cluster_id == cluster_id
            if process is not None and is_usable and process.id not in reached_ids:
                self._set_healthy(endpoint, is_healthy=True)
                return process
            self._set_healthy(endpoint, is_healthy=False)
            if endpoint is self.current or endpoint.calls:
                break
            endpoint.disconnect()
            if not is_usable:
                break
        return None

    def _add_endpoint(self, endpoints: list[Endpoint]) -> Endpoint:
        first = endpoints[0]
        endpoint = Endpoint(first.address, self._credentials, self._traces)
        endpoint.links_by_process = first.links_by_process
        first.enable_liveness_checks()
        endpoint.enable_liveness_checks()
        endpoints.append(endpoint)
        return endpoint
