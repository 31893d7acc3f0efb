"""Sends a first attempt directly to a leader if the Python client's own routing rules would."""

import copy
import random
from typing import Any

import grpc

from engine.messages.batch import read_batch
from engine.rpc.direct_routes import build_routes_metadata
from engine.rpc.faults import Logged, fault_from_rpc_error, fault_from_status
from postingengine.common.read_frames import METHOD_NUMBERS
from postingengine.common.wire import POST_TRANSFERS, SERVICE
from postingengine.faults import decode_status
from postingengine.sending.leader_links import LEADER_RESPONSE_S_MAX
from postingengine.sending.routes import Routes, list_read_accounts
from postingengine.sending.split_accounts import list_accounts
from postingengine.v1.transfer_pb2 import TRANSFER_FLAG_LINKED
from tests.equality.cluster import ROUTER, Cluster
from tests.simulation.groups.node import DIRECT_READ_PREFIX, Node
from tests.simulation.groups.wire import CLIENTS

REFRESH_CHANCE = 0.2
"""The probability that a request first fetches the routes, so that some requests follow outdated routes."""
SHARED_CHANCE = 0.7


class DirectClient:
    """Replaces the `call` method of a cluster. It prefers a deposed leader for reads, as a connected client would."""

    def __init__(self, cluster: Cluster, *, claims_ids: bool) -> None:
        self._cluster, self._call_router, self._claims_ids = cluster, cluster.call, claims_ids
        self._routes: Routes | None = None
        cluster.call = self.call

    async def call(self, rpc: str, request: Any, response_type: Any, timeout_s: float, router: str = ROUTER) -> Any:
        """Return the response of a leader, or else of the router. Raises `grpc.aio.AioRpcError`."""
        cluster, path, response = self._cluster, SERVICE + rpc, None
        deadline_s = cluster.loop.time() + timeout_s
        if self._routes is None or cluster.rng.random() < REFRESH_CHANCE:
            self._routes = self._fetch_routes()
        if self._routes and path in METHOD_NUMBERS:
            response = await self._read(rpc, request, response_type, timeout_s)
        elif self._routes and path == POST_TRANSFERS:
            response = await self._post(request, response_type, timeout_s)
        if response is not None:
            return response
        return await self._call_router(rpc, request, response_type, deadline_s - cluster.loop.time(), router)

    async def _read(self, rpc: str, request: Any, response_type: Any, timeout_s: float) -> Any:
        accounts = list_read_accounts(SERVICE + rpc, request)
        if accounts is None or not (leader := self._find_leader(self._routes.group_of_accounts(accounts))):
            return None
        call = DIRECT_READ_PREFIX + rpc, request.SerializeToString(), min(timeout_s, LEADER_RESPONSE_S_MAX), ()
        try:
            return response_type.FromString(await self._cluster.wire.call(CLIENTS, leader.address, *call))
        except grpc.aio.AioRpcError:
            return None

    async def _post(self, request: Any, response_type: Any, timeout_s: float) -> Any:
        routes, shared_request = self._routes, copy.deepcopy(request)
        # The asyncio client marks its posts as shared, and the blocking client does not.
        is_shared = not routes.has_one_group and not request.strict_order and self._cluster.rng.random() < SHARED_CHANCE
        shared_request.shared |= is_shared
        data = shared_request.SerializeToString()
        is_one_chain = request.transfers and all(TRANSFER_FLAG_LINKED in leg.flags for leg in request.transfers[:-1])
        if request.attempt > 1 or not is_one_chain or request.with_balances or getattr(self._cluster, "deposed", None):
            return None
        packed = read_batch(data).words.tobytes()
        group = routes.group_of(packed, is_shared=is_shared)
        if group is None:
            group = routes.group_of(packed, is_shared=is_shared, split_accounts=_guess_split_accounts(packed))
        if not (leader := self._find_leader(group)):
            return None
        try:
            data = await self._cluster.wire.call(CLIENTS, leader.address, POST_TRANSFERS, data, timeout_s, ())
        except grpc.aio.AioRpcError as error:
            if (fault := fault_from_rpc_error(error)) and fault.logged is Logged.NO:
                return None
            raise
        response = response_type.FromString(data)
        first = response.results[0]
        fault = fault_from_status(first.fault) if first.HasField("fault") else None
        is_handed_back = fault is None or (fault.logged is Logged.NO and decode_status(first.fault).is_transient)
        return response if first.outcome or not is_handed_back else None

    def _fetch_routes(self) -> Routes | None:
        leader = self._find_leader(0)
        if leader is None or (settings := leader.replica.machine.ledger_state.settings) is None:
            return self._routes
        headers = build_routes_metadata(settings, {0: [leader.address]}, claims_ids=self._claims_ids)
        return Routes.from_headers(dict(headers)) or Routes("", {})

    def _find_leader(self, group: int | None) -> Node | None:
        nodes = (getattr(self._cluster, "deposed", None), *self._cluster.begun)
        return next((node for node in nodes if node and node.group == group and node.leads), None)


def _guess_split_accounts(packed: bytes) -> set[bytes]:
    """Return a random half of a chain's accounts, because a client's hints can be missing or outdated."""
    rng = random.Random(packed)
    return {account for account in sorted(set(list_accounts(packed))) if rng.random() < 0.5}
