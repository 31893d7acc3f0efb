"""A multi-process cluster with one split account, and a caller that records every acknowledged transfer."""

import asyncio
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import numpy as np

from bench.contention.accounts import (
    DRAINED_ACCOUNT,
    WorkloadAccounts,
    create_workload_accounts,
    generate_accounts,
    split_accounts,
)
from bench.contention.checks import ClusterAuditor, check_conservation
from bench.contention.drain import DrainResult, drain, post_transfer
from bench.contention.mixes import MixGenerator, MixShares
from bench.harness.balances import ExpectedBalances
from bench.harness.local_cluster import BenchCluster
from engine.core.outcomes import Outcome
from engine.rpc.sockets import open_channel
from postingengine import AsyncClient
from postingengine.v1 import admin_service_pb2_grpc, posting_service_pb2_grpc
from postingengine.v1.account_pb2 import AccountAnswer, AccountUpdate
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, UpdateAccountsRequest
from tests.support.processes.cluster import START_S_MAX, Cluster

CALL_S: Final = 60.0
DRAIN_S_MAX: Final = 300.0
ASK_EVERY_S: Final = 0.1
ORDINARY: Final = 100


class Stage:
    """A running cluster with test accounts, one of which is split."""

    def __init__(self, cluster: Cluster, cast: WorkloadAccounts, groups: int) -> None:
        self.cluster, self.cast, self.groups = cluster, cast, groups
        self.target = BenchCluster(cluster.folder, cluster.router, (), ())
        self.purse = cast.ids[DRAINED_ACCOUNT].tobytes()
        # On a crowded machine, a payment of the last money can wait for nearly the whole drain.
        self.client, self.moved = AsyncClient(cluster.router, timeout_s=DRAIN_S_MAX), ExpectedBalances(cast.ids)
        self.mix = MixGenerator(cast, MixShares(0.0, -1.0, 0.0, 1.1), np.random.default_rng(1))
        self.channel = open_channel(cluster.router)
        self.stub = posting_service_pb2_grpc.PostingServiceStub(self.channel)
        self.admin = admin_service_pb2_grpc.AdminServiceStub(self.channel)

    async def drained(self, money: int) -> DrainResult:
        work = drain(self.client, self.cast, self.mix, self.moved, money=money)
        return await asyncio.wait_for(work, DRAIN_S_MAX)

    async def read(self) -> AccountAnswer:
        request = GetAccountsRequest(ids=[self.purse], with_buckets=True)
        return (await self.stub.GetAccounts(request, timeout=CALL_S)).accounts[0]

    async def update(self, *, frozen: bool = False, closed: bool = False) -> str:
        version = (await self.read()).state.version
        update = AccountUpdate(
            id=uuid.uuid4().bytes, account=self.purse, ledger=1, expected_version=version, frozen=frozen, closed=closed
        )
        result = (await self.stub.UpdateAccounts(UpdateAccountsRequest(updates=[update]), timeout=CALL_S)).results[0]
        return result.fault.message if result.HasField("fault") else Outcome(result.outcome).name

    async def pay(self, debit: int, credit: int, amount: int) -> int:
        row = self.mix.build_posts(np.array([[debit, credit]]), np.array([amount]))
        return await post_transfer(self.client, row, self.moved)

    async def leader(self, group: int) -> str:
        """Wait until a group has a leader, and return the name of the leader's process."""
        async with asyncio.timeout(START_S_MAX):
            while True:
                described: Any = await asyncio.to_thread(self.cluster.describe)
                if leader := described["groups"][group]["leader"]:
                    return f"{group or ''}{leader}"
                await asyncio.sleep(ASK_EVERY_S)

    async def check(self) -> None:
        books = ClusterAuditor(self.cluster.router, self.groups)
        verdict = await check_conservation(self.target, books, self.moved)
        await books.close()
        assert verdict.differences == 0 and verdict.balanced

    async def close(self) -> None:
        await self.client.close()
        await self.channel.close()


def on_stage[T](
    folder: Path, act: Callable[[Stage], Awaitable[T]], *, groups: int, replicas: int = 1, people: int = 0
) -> T:
    """Start a cluster, create the accounts, split the purse account, and run `act`.

    `people` is the number of limited accounts to create in addition to the purse.
    """
    cluster = Cluster(folder, replicas=replicas, groups=groups)

    async def play() -> T:
        cast = generate_accounts(
            BenchCluster(folder, cluster.router, (), ()), ordinary=ORDINARY, employees=people, seed=1
        )
        stage = Stage(cluster, cast, groups)
        await create_workload_accounts(stage.client, cast)
        await split_accounts(cluster.router, [stage.purse], groups)
        try:
            return await act(stage)
        finally:
            await stage.close()

    try:
        cluster.start(*cluster.nodes, "router")
        cluster.describe()
        return asyncio.run(play())
    finally:
        cluster.close()


async def spend_to_zero(stage: Stage) -> None:
    """Drain the split account, and check that every unit was spent once and that no payment was refused early."""
    drained = await stage.drained(300)
    assert (drained.posted, drained.false_refusals, drained.overdrafts, drained.left) == (300, 0, 0, 0)
    balances = (await stage.read()).state.balances
    assert balances.debits_posted == balances.credits_posted and balances.credits_posted.low == 300
    await stage.check()
