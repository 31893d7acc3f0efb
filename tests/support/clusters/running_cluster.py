"""An in-process test cluster with two single-replica groups and a router, connected over real sockets."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import msgspec
from click.testing import CliRunner

from cli.main import posting_engine
from engine.config import ClusterConfig, GroupConfig, ReplicaConfig, RouterConfig
from engine.core.split.buckets import BucketReport
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, MergeAccountRequest, SplitAccountRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.transfer_pb2 import Transfer
from router.server import Router
from tests.support.clusters.placement import accounts_of
from tests.support.clusters.running_node import Node, channel_to, cluster, running_node, transfer
from tests.support.ports import free_address

GROUPS = 2
CALL_S = 60.0


class Running:
    """A running test cluster, accessed through its router."""

    def __init__(self, config: ClusterConfig, router: Router, node: Node) -> None:
        self.config, self.router, self.node = config, router, node
        self.buckets = router._buckets
        self.maintenance = router._maintenance
        self._numbers = iter(range(1_000_000, 1 << 60))

    def accounts(self, group: int, count: int = 1) -> list[bytes]:
        """Return account ids whose home is the given group."""
        return accounts_of(self.config, group, count)

    def pay(self, debit: bytes, credit: bytes, amount: int = 1, **fields: Any) -> Transfer:
        """Build a transfer with a new id."""
        return transfer(next(self._numbers), debit, credit, amount, **fields)

    async def post(self, *transfers: Transfer) -> list[int]:
        """Post a batch and return its outcomes."""
        return [result.outcome for result in await self.node.post(*transfers, timeout=CALL_S)]

    async def split(self, account: bytes) -> None:
        await self.node.admin.SplitAccount(SplitAccountRequest(account=account, buckets=GROUPS), timeout=CALL_S)

    async def merge(self, account: bytes, timeout_s: float = CALL_S) -> None:
        await self.node.admin.MergeAccount(MergeAccountRequest(account=account), timeout=timeout_s)

    async def collect(self, account: bytes) -> dict[int, BucketReport]:
        return await self.buckets.read_all_buckets(account, time.monotonic() + CALL_S)

    async def balance(self, account: bytes) -> int:
        answer = await self.node.posting.GetAccounts(GetAccountsRequest(ids=[account]), timeout=CALL_S)
        balances = answer.accounts[0].state.balances
        return int(balances.credits_posted.low - balances.debits_posted.low)

    async def log_records(self) -> int:
        """Return the sum of all groups' last log indexes."""
        answer = await self.node.admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S)
        return sum(group.replicas[0].last_log_index for group in answer.groups)

    async def journal_rows(self) -> list[int]:
        """Return each group's number of journal rows. Empty records, which only advance time, add no rows."""
        told = await self.node.admin.DescribeCluster(DescribeClusterRequest(), timeout=CALL_S)
        return [group.replicas[0].next_position for group in told.groups]

    async def command(self, *arguments: str) -> str:
        """Run a `posting-engine` command against the cluster, assert that it succeeds, and return its output."""
        asked = [*arguments, "--server", self.node.address]
        done = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
        assert done.exit_code == 0, (done.output, done.exception)
        return done.stdout if "--json" in arguments else done.output


def two_groups(folder: Path, **limits: int) -> ClusterConfig:
    """Return the configuration of two groups and a router, each with a metrics endpoint."""
    one = cluster(folder, **limits)
    first = msgspec.structs.replace(one.groups[0].replicas[0], metrics=free_address())
    other = ReplicaConfig(
        id="a",
        peer=free_address(),
        grpc=free_address(),
        link=free_address(),
        metrics=free_address(),
        folder=str(folder / "other"),
    )
    groups = tuple(GroupConfig(group=number, replicas=(replica,)) for number, replica in enumerate((first, other)))
    router = RouterConfig(grpc=free_address(), link=free_address(), metrics=free_address())
    return msgspec.structs.replace(one, groups=groups, routers=(router,))


@asynccontextmanager
async def running(config: ClusterConfig, credentials: grpc.ChannelCredentials | None = None) -> AsyncIterator[Running]:
    """Run both groups and a router until the block exits.

    The groups start together, because a group that starts alone waits ten seconds for the other group's clock.
    """
    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as starts:
            for group in range(GROUPS):
                node = running_node(config, group=group, credentials=credentials)
                starts.create_task(stack.enter_async_context(node))
        yield await stack.enter_async_context(routing(config, credentials))


@asynccontextmanager
async def routing(config: ClusterConfig, credentials: grpc.ChannelCredentials | None = None) -> AsyncIterator[Running]:
    """Run the first configured router in front of already running nodes until the block exits."""
    router = Router(config, config.routers[0])
    await router.start()
    try:
        await asyncio.wait_for(router._directory.loaded.wait(), CALL_S)
        async with channel_to(config.routers[0].grpc, credentials) as channel:
            yield Running(config, router, Node(config.routers[0].grpc, channel))
    finally:
        await router.stop()


async def until(holds: Callable[[], bool], what: str, within_s: float = CALL_S) -> None:
    """Poll until a condition holds, or fail the test after `within_s` seconds."""
    for _ in range(int(within_s / 0.02)):
        if holds():
            return
        await asyncio.sleep(0.02)
    raise AssertionError(f"not within {within_s} s: {what}")
