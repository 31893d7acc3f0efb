"""The accounts of the contention workloads, and the group that owns each one."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.accounts import CODE, LEDGER, create_accounts
from bench.harness.batches import account_ids
from bench.harness.local_cluster import BenchCluster
from bench.uniform_load import account_groups
from engine.rpc.sockets import open_channel
from postingengine import Account, AccountFlag, AsyncClient
from postingengine.v1 import admin_service_pb2_grpc
from postingengine.v1.admin_service_pb2 import SplitAccountRequest

FEES: Final = 0
PAYER: Final = 1
EMPLOYER: Final = 2
DRAINED_ACCOUNT: Final = 3
BANK: Final = 4
SPECIAL_ACCOUNT_COUNT: Final = 5
"""Number of special accounts, which have the lowest account indexes: fee collector, hot payer, employer, drained
account and funding bank.
"""
LIMITED_ACCOUNTS: Final = (PAYER, EMPLOYER, DRAINED_ACCOUNT)
MERCHANTS: Final = 100
SPLIT_S_MAX: Final = 90.0


class WorkloadAccounts(NamedTuple):
    """All accounts of a contention run, addressed by index."""

    ids: npt.NDArray[np.uint64]
    """Account ids as pairs of uint64, shape (n, 2)."""
    groups: npt.NDArray[np.uint16]
    """The group that owns each account, shape (n,)."""
    ordinary: range
    """Indexes of the ordinary accounts, which have no balance limit and are the payers and payees of the generated
    traffic.
    """
    merchants: range
    employees: range
    """Indexes of the employee accounts, which cannot be overdrawn."""


def generate_accounts(cluster: BenchCluster, *, ordinary: int, employees: int, seed: int) -> WorkloadAccounts:
    """Generate the account ids from the seed, without creating the accounts."""
    merchants = SPECIAL_ACCOUNT_COUNT + ordinary
    count = merchants + MERCHANTS + employees
    ids = account_ids(count, seed)
    people = merchants + MERCHANTS
    return WorkloadAccounts(
        ids,
        account_groups(cluster, ids),
        range(SPECIAL_ACCOUNT_COUNT, merchants),
        range(merchants, people),
        range(people, count),
    )


async def create_workload_accounts(client: AsyncClient, cast: WorkloadAccounts) -> None:
    """Create all accounts. Raise RuntimeError if any account is not created."""
    flags = dict.fromkeys((*LIMITED_ACCOUNTS, *cast.employees), AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
    accounts = (
        Account(row.tobytes(), LEDGER, CODE, flags.get(index, AccountFlag.NONE)) for index, row in enumerate(cast.ids)
    )
    await create_accounts(client, accounts)


async def split_accounts(address: str, accounts: Sequence[bytes], groups: int) -> None:
    """Split each account into one bucket per group, through a router. Raises `grpc.aio.AioRpcError`."""
    async with open_channel(address) as channel:
        admin_service = admin_service_pb2_grpc.AdminServiceStub(channel)
        for account in accounts:
            await admin_service.SplitAccount(SplitAccountRequest(account=account, buckets=groups), timeout=SPLIT_S_MAX)
