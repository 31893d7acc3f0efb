"""Sends requests to a random node before or after their router, as a client does that fails over between addresses."""

import random
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

import grpc

from engine.rpc.faults import Logged, fault_from_rpc_error, mark_status_unknown
from engine.rpc.groups.group_client import ROUTER_CALLER, SEARCHES_ORIGINALS, epoch_metadata
from engine.upgrade_gate.levels import FORMAT_LEVEL
from engine.upgrade_gate.log_gate import UpgradeGate
from postingengine.common.wire import SERVICE
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED
from tests.checker.history import History
from tests.checker.scenario import Scenario
from tests.checker.violations import Violation
from tests.equality.cluster import ROUTER, Cluster
from tests.simulation.groups.wire import CLIENTS, failed

WRITES: Final = frozenset({"PostTransfers", "CreateAccounts", "UpdateAccounts"})
READS: Final = frozenset(
    {"GetAccounts", "GetTransfers", "GetChain", "GetTransferHistory", "GetBalanceAt", "ListEntries", "ListTransfers"}
    | {"ListAccounts"}
)
STRAY_CHANCE: Final = 0.6
STRAY_S_MAX: Final = 0.1
UPGRADE_CHANCE: Final = 0.3
"""The share of seeds whose groups keep the previous format for some of their first `UPGRADE_CALLS_MAX` requests."""
UPGRADE_CALLS_MAX: Final = 80

Run = Callable[[Scenario, int], Iterable[History]]


def run_with_strays(run: Run, scenario: Scenario, seed: int) -> Iterator[History]:
    """Do the work of a mode's `run` with stray requests."""
    with send_strays(seed):
        yield from run(scenario, seed)


@contextmanager
def send_strays(seed: int) -> Iterator[None]:
    """Give every simulated cluster inside the block a `StrayClient`."""
    call_router, is_pinned_below, clients = Cluster.call, UpgradeGate.is_pinned_below, list[StrayClient]()

    async def call(cluster: Cluster, rpc: str, request: Any, kind: Any, timeout_s: float, router: str = ROUTER) -> Any:
        if not clients or clients[0].cluster is not cluster:
            clients[:] = [StrayClient(cluster, seed)]
        return await clients[0].call(
            rpc, request, kind, timeout_s, lambda left_s: call_router(cluster, rpc, request, kind, left_s, router)
        )

    def is_pinned(gate: UpgradeGate, level: int) -> bool:
        return (level >= FORMAT_LEVEL and bool(clients) and clients[0].is_upgrading) or is_pinned_below(gate, level)

    with mock.patch.object(Cluster, "call", call), mock.patch.object(UpgradeGate, "is_pinned_below", is_pinned):
        yield


class StrayClient:
    """Repeats the requests of one cluster at its nodes. Its methods raise `Violation`."""

    def __init__(self, cluster: Cluster, seed: int) -> None:
        self.cluster, self._rng = cluster, random.Random(f"strays {seed}")
        self._upgrade_calls_left = self._rng.randrange(UPGRADE_CALLS_MAX) * (self._rng.random() < UPGRADE_CHANCE)

    @property
    def is_upgrading(self) -> bool:
        return self._upgrade_calls_left > 0

    async def call(
        self, rpc: str, request: Any, kind: Any, timeout_s: float, call_router: Callable[[float], Any]
    ) -> Any:
        """Return the response of a node if it is complete, or else of the router. Raises `grpc.aio.AioRpcError`."""
        rpc, loop = rpc.rpartition("/")[2], self.cluster.loop
        # Annotations are refused during an upgrade, so the operator finishes the upgrade before the first one.
        self._upgrade_calls_left = 0 if rpc == "AnnotateTransfers" else self._upgrade_calls_left - 1
        if rpc not in WRITES | READS or timeout_s < 4 * STRAY_S_MAX or self._rng.random() >= STRAY_CHANCE:
            return await call_router(timeout_s)
        deadline_s = loop.time() + timeout_s
        if rpc in READS:
            return await self._read(rpc, request, kind) or await call_router(deadline_s - loop.time())
        if self._rng.random() < 0.3:  # The router's response is lost.
            response = await call_router(timeout_s)
            if all(result.outcome for result in response.results):
                _compare(request, (await self._write(rpc, request, kind))[0], response)
            return response
        stray_response, may_be_logged = await self._write(rpc, request, kind)
        try:
            response = await call_router(deadline_s - loop.time())
        except grpc.aio.AioRpcError:
            if may_be_logged:
                raise failed(grpc.StatusCode.UNAVAILABLE, "connection reset") from None
            raise
        _compare(request, stray_response, response)
        for stray, result in zip(stray_response.results if stray_response else (), response.results, strict=False):
            result.replayed &= stray.replayed or not stray.outcome
        for result in response.results if may_be_logged else ():
            if result.HasField("fault"):
                mark_status_unknown(result.fault)
        return response

    async def _read(self, rpc: str, request: Any, kind: Any) -> Any:
        """Return a node's response if it has no fault and no further page, because nodes have their own page tokens."""
        if getattr(request, "page_token", "") or getattr(self.cluster, "deposed", None):
            return None
        try:
            response = kind.FromString(await self._call_node(rpc, request, ()))
        except grpc.aio.AioRpcError as error:
            if error.code() is grpc.StatusCode.NOT_FOUND:
                raise
            return None
        items = [*getattr(response, "accounts", ()), *getattr(response, "transfers", ())]
        has_fault = any(getattr(item, "fault", None) and item.fault.code not in (0, 5) for item in items)
        return None if has_fault or getattr(response, "next_page_token", "") else response

    async def _write(self, rpc: str, request: Any, kind: Any) -> tuple[Any, bool]:
        """Return a node's response or None, and whether the node may have stored anything."""
        metadata = self._draw_metadata(request)
        if ROUTER_CALLER in metadata:
            self.cluster.ids_sent_as_router.update(leg.id for leg in request.transfers)
        try:
            return kind.FromString(await self._call_node(rpc, request, metadata)), True
        except grpc.aio.AioRpcError as error:
            return None, not (fault := fault_from_rpc_error(error)) or fault.logged is not Logged.NO

    def _draw_metadata(self, request: Any) -> tuple[tuple[str, str], ...]:
        """Return the metadata of a plain caller, of a direct client of an earlier release, or of a wrong router.

        A router must follow redirects to keep a batch in order, so only single chains claim to come from a router.
        """
        rng, legs = self._rng, getattr(request, "transfers", ())
        epoch, is_one_chain = (
            rng.choice((0, 1, 1, 2, 2, 9)),
            all(TRANSFER_FLAG_LINKED in leg.flags for leg in legs[:-1]),
        )
        choices = [(), (("at-leader", str(epoch)),), (SEARCHES_ORIGINALS,)]
        if legs and is_one_chain:
            choices += [(ROUTER_CALLER, *epoch_metadata(epoch), SEARCHES_ORIGINALS)] * 2
        return rng.choice(choices)

    async def _call_node(self, rpc: str, request: Any, metadata: tuple[tuple[str, str], ...]) -> bytes:
        address, data = self._rng.choice(self.cluster.begun).address, request.SerializeToString()
        return await self.cluster.wire.call(CLIENTS, address, SERVICE + rpc, data, STRAY_S_MAX, metadata)


def _compare(request: Any, stray_response: Any, response: Any) -> None:
    """Raise `Violation` if a node and a router have given one transfer different outcomes, or have stored it twice."""
    for leg, stray, result in zip(
        getattr(request, "transfers", ()),
        stray_response.results if stray_response else (),
        response.results,
        strict=False,
    ):
        places = [(entry.outcome, entry.group, entry.position) for entry in (stray, result)]
        if stray.HasField("position") and result.HasField("position") and places[0] != places[1]:
            raise Violation("outcome changed", f"{leg.id.rstrip(bytes(1))} has the outcomes and places {places}")
