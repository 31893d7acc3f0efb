"""Intercepts the calls between servers, and applies an `Action` to the call with a given position.

The scheduler never decodes a request. It counts the calls of routers and replicas alike, so it keeps working if a step
of a protocol moves from one kind of server to the other.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final
from unittest import mock

import grpc

from engine.rpc.faults import CallFailed, overloaded
from engine.rpc.tcp_transport.frames import Metadata
from engine.service.clock_exchange import EXCHANGE_CLOCKS
from engine.service.pipeline.write import WriteQueue
from tests.checker.scenario import Action
from tests.equality.cluster import Cluster
from tests.simulation.groups.node import RouterNode
from tests.simulation.groups.wire import CLIENTS, Weather, failed
from tests.support.router.split_cluster import _start_background_work

STORM: Final = Weather(lost=0.05, reset=0.15, twice=0.15)
JITTER_CHANCE: Final = 0.1
RESUBMISSION_REJECTION_CHANCE: Final = 0.6
"""Overload prefers the work that a leader submits again after a recall, because its call has reached the log."""
STORM_S_MIN: Final = 0.2
POLLING_METHODS: Final = frozenset({"DescribeCluster"})
"""The calls that servers make at fixed intervals. They are not counted, because they belong to no operation."""


class Trap:
    """One interruption, from the start of its operation until `Scheduler.release`."""

    def __init__(self, action: Action, call_number: int) -> None:
        self.action, self.calls_left = action, call_number
        self.sprung, self.released = asyncio.Event(), asyncio.Event()
        self.sender = self.receiver = self.method = ""
        self.late_call: Callable[[], Awaitable[bytes]] | None = None

    def __str__(self) -> str:
        return f"{self.sender} -> {self.receiver} {self.method}".replace(":1", "")


class Scheduler:
    """Sits between the servers and the simulated network of a cluster."""

    def __init__(self, cluster: Cluster, jitter_s: float) -> None:
        self._usual_weather = cluster.wire.weather = Weather(late=JITTER_CHANCE * bool(jitter_s), late_s=jitter_s)
        for log in cluster.logs:
            log.commit_s_max += jitter_s / 2
        self._cluster, self._deliver = cluster, cluster.wire.call
        self._servers = {node.address: node for node in cluster.nodes} | {
            router.name: router for router in cluster.routers
        }
        self._trap: Trap | None = None
        cluster.wire.call = self._intercept  # type: ignore[method-assign]

    async def start_cluster(self) -> None:
        """Start all servers, including the background work of deployed routers."""
        await self._cluster.start()
        for router in self._cluster.routers:
            _start_background_work(router)
        await asyncio.sleep(0.05)

    def overload(self, chance: float) -> contextlib.AbstractContextManager[object]:
        """Let write queues reject new work at random inside the block, which real load would do at far more cost."""
        admit, rng = WriteQueue.require_room, self._cluster.rng

        def admit_or_reject(queue: WriteQueue, request: Any) -> None:
            is_resubmitted = bool(request.marks)
            if request.is_new_work and rng.random() < (RESUBMISSION_REJECTION_CHANCE if is_resubmitted else chance):
                raise CallFailed(overloaded("the write queue is full"))
            admit(queue, request)

        return mock.patch.object(WriteQueue, "require_room", admit_or_reject) if chance else contextlib.nullcontext()

    def arm(self, action: Action, call_number: int) -> Trap:
        """Begin to count calls. The returned trap springs at the call with this number."""
        self._trap = Trap(action, call_number)
        return self._trap

    async def strike(self, trap: Trap) -> None:
        """Carry out the part of a sprung trap's action that cannot run inside the sender's process."""
        if trap.action in (Action.KILL, Action.RESTART):
            server = self._servers[trap.sender if trap.action is Action.KILL else trap.receiver]
            server.crash()
            await asyncio.sleep(0.001)  # The cancelled tasks end before the next process starts.
            self._trap = None
            await server.start()
            if isinstance(server, RouterNode):
                _start_background_work(server)

    async def release(self, trap: Trap) -> None:
        """End a trap, whether or not it has sprung. The network is free of faults afterwards."""
        if trap.action is Action.STORM and trap.sprung.is_set():
            await asyncio.sleep(STORM_S_MIN)
        self._trap = None
        self._cluster.wire.weather = self._usual_weather
        trap.released.set()
        late_call, trap.late_call = trap.late_call, None
        if late_call is not None:
            with contextlib.suppress(grpc.aio.AioRpcError):
                await late_call()

    async def _intercept(
        self, caller: str, address: str, method: str, request: bytes, timeout_s: float, metadata: Metadata
    ) -> bytes:
        deliver = partial(self._deliver, caller, address, method, request, timeout_s, metadata)
        trap, method_name = self._trap, method.rpartition("/")[2]
        if trap is None or caller == CLIENTS or method == EXCHANGE_CLOCKS:
            return await deliver()
        if trap.sprung.is_set():
            if caller == trap.sender and trap.action in (Action.STOP, Action.KILL):
                await trap.released.wait()
            return await deliver()
        trap.calls_left -= method_name not in POLLING_METHODS
        if trap.calls_left:
            return await deliver()
        trap.sender, trap.receiver, trap.method = caller, address, method_name
        trap.sprung.set()
        return await self._disturb(trap, deliver, timeout_s)

    async def _disturb(self, trap: Trap, deliver: Callable[[], Awaitable[bytes]], timeout_s: float) -> bytes:
        match trap.action:
            case Action.STOP | Action.DELAY | Action.KILL:
                await trap.released.wait()
            case Action.STORM:
                self._cluster.wire.weather = STORM
            case Action.LOSE_REQUEST:
                await asyncio.sleep(timeout_s)
                raise failed(grpc.StatusCode.DEADLINE_EXCEEDED, "deadline")
            case Action.LOSE_RESPONSE:
                await deliver()
                await trap.released.wait()
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
            case Action.DELIVER_LATE:
                trap.late_call = deliver
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset")
        return await deliver()
