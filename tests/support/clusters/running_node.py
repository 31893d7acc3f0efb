"""An in-process test node with a real log, store and gRPC server on a free port."""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import msgspec

from engine.config import ClusterConfig, GroupConfig, LimitsConfig, ReplicaConfig
from engine.core.settings import Ledger
from engine.process.process import ProcessLifetime
from engine.service.node import serve_node
from engine.service.replica_identity import ReplicaIdentity
from engine.telemetry.requests import RequestMetrics, TransferCounters
from postingengine.v1.account_pb2 import Account
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.posting_service_pb2 import CreateAccountsRequest, PostTransfersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.transfer_pb2 import Transfer, TransferKind
from postingengine.v1.types_pb2 import Uint128
from tests.support.ports import free_address

CLUSTER_ID = "0123456789abcdef" * 2
CHANNEL_OPTIONS = (("grpc.max_receive_message_length", 16 << 20), ("grpc.initial_reconnect_backoff_ms", 50))
WAIT_S_MAX = 60.0


class Node:
    """A client of one running node."""

    def __init__(self, address: str, channel: grpc.aio.Channel) -> None:
        self.address = address
        self.channel = channel
        self.posting: Any = PostingServiceStub(channel)
        self.admin: Any = AdminServiceStub(channel)

    def raw(self, method: str) -> Callable[..., Any]:
        """Return a PostingService method that takes and returns raw bytes."""
        return self.channel.unary_unary(f"/postingengine.v1.PostingService/{method}")

    async def answer(self) -> None:
        """Probe the node by reading its settings and making a linearizable read."""
        for service, method in (("PostingService", "ListLedgers"), ("AdminService", "Audit")):
            ask: Any = self.channel.unary_unary(f"/postingengine.v1.{service}/{method}")
            await ask(b"", timeout=1)

    async def post(self, *transfers: Transfer, timeout: float = WAIT_S_MAX) -> list[Any]:
        """Post a batch of typed transfers and return the results."""
        response = await self.posting.PostTransfers(PostTransfersRequest(transfers=transfers), timeout=timeout)
        return list(response.results)

    async def make_accounts(self, *ids: bytes, **fields: Any) -> list[Any]:
        """Create accounts, by default in ledger 1, and return the results."""
        accounts = [Account(id=one, **{"ledger": 1, **fields}) for one in ids]
        return list(
            (await self.posting.CreateAccounts(CreateAccountsRequest(accounts=accounts), timeout=WAIT_S_MAX)).results
        )


def identity(number: int) -> bytes:
    """Return the 16-byte id for a number."""
    return number.to_bytes(16, "big")


def transfer(number: int, debit: bytes, credit: bytes, amount: int = 1, **fields: Any) -> Transfer:
    """Build a transfer, by default a POST in ledger 1."""
    return Transfer(
        **{
            "id": identity(number),
            "debit_account": debit,
            "credit_account": credit,
            "amount": Uint128(low=amount & (1 << 64) - 1, high=amount >> 64),
            "ledger": 1,
            "kind": TransferKind.TRANSFER_KIND_POST,
            **fields,
        }
    )


def cluster(folder: Path, **limits: int) -> ClusterConfig:
    """Return the configuration of one group with one replica on free ports."""
    replica = ReplicaConfig(
        id="a", peer=free_address(), grpc=free_address(), link=free_address(), folder=str(folder / "data")
    )
    return ClusterConfig(
        cluster_id=CLUSTER_ID,
        hash_seed=77,
        ledgers=(Ledger(1, "EUR", 2), Ledger(2, "USD", 2)),
        groups=(GroupConfig(group=0, replicas=(replica,)),),
        limits=LimitsConfig(**{"store_map_bytes_max": 1 << 30, "segment_bytes": 4 << 20, **limits}),
        unique_ids=False,  # A test of a named id then involves only the groups of its accounts.
    )


def write_cluster(config: ClusterConfig, folder: Path) -> Path:
    """Write a configuration as cluster.yml."""
    path = folder / "cluster.yml"
    path.write_bytes(msgspec.yaml.encode(config))
    return path


def channel_to(address: str, credentials: grpc.ChannelCredentials | None = None) -> grpc.aio.Channel:
    """Open a gRPC channel, which uses TLS if credentials are given."""
    if credentials is None:
        return grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)
    return grpc.aio.secure_channel(address, credentials, options=CHANNEL_OPTIONS)


@asynccontextmanager
async def running_node(
    config: ClusterConfig,
    *,
    group: int = 0,
    credentials: grpc.ChannelCredentials | None = None,
    caller_figures: RequestMetrics | None = None,
    config_path: Path | None = None,
    **options: Any,
) -> AsyncIterator[Node]:
    """Run a group's node until the block exits, then shut it down cleanly."""
    figures = caller_figures or RequestMetrics(TransferCounters())
    place = ReplicaIdentity(
        config, group, config.groups[group].replicas[0], direct_post_metrics=figures, config_path=config_path
    )
    lifetime = ProcessLifetime()
    serving = asyncio.create_task(serve_node(place, lifetime, **options))
    async with channel_to(place.replica.grpc, credentials) as channel:
        try:
            await _until_ready(channel, serving)
            yield Node(place.replica.grpc, channel)
        finally:
            lifetime.end()
            await asyncio.wait_for(serving, WAIT_S_MAX)


async def _until_ready(channel: grpc.aio.Channel, serving: asyncio.Task[None]) -> None:
    """Wait until the group has its settings and answers a linearizable read."""
    node = Node("", channel)
    for _ in range(int(WAIT_S_MAX / 0.02)):
        if serving.done():
            await serving
        try:
            await node.answer()
            return
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.02)
    raise TimeoutError("the node does not serve")


def random_id() -> bytes:
    """Return a random 16-byte id."""
    return os.urandom(16)
