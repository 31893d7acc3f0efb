"""Connects the developers' benchmarks to their cluster, and creates and checks their accounts."""

import asyncio
from collections.abc import Iterable
from functools import partial
from itertools import batched
from typing import Final

from bench.harness.balances import ACCOUNTS_PER_CALL, ExpectedBalances, read_balances
from bench.harness.local_cluster import BenchCluster
from postingengine import Account, AsyncClient, Client

CALL_S_MAX: Final = 60
LEDGER: Final = 1
CODE: Final = 1


def connect(cluster: BenchCluster) -> AsyncClient:
    """Return a client of the cluster's router, which the caller must close."""
    return AsyncClient(cluster.router, credentials=cluster.credentials, timeout_s=CALL_S_MAX)


async def create_accounts(client: AsyncClient, accounts: Iterable[Account]) -> None:
    """Create any number of accounts. Raises RuntimeError if an account is refused."""
    for page in batched(accounts, ACCOUNTS_PER_CALL, strict=False):
        for result in (await client.create_accounts(page)).results():
            if result.refused:
                raise RuntimeError(f"an account was not created: {result.outcome.name}")


async def count_wrong_balances(cluster: BenchCluster, expected: ExpectedBalances) -> int:
    """Return the number of accounts that fail the balance check. No cross-group transaction may be open."""
    with Client(cluster.router, credentials=cluster.credentials, timeout_s=CALL_S_MAX) as client:
        return int((await asyncio.to_thread(expected.find_wrong, partial(read_balances, client))).sum())
