"""The accounts of the contention workloads, and the group that owns each one."""

import asyncio
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import grpc
import numpy as np
import numpy.typing as npt

from apps.bench.local_cluster import BenchCluster
from bench.bulk import ACCOUNTS_PER_CALL, create_accounts, open_stub
from bench.contention.sending import PAUSE_S, RETRYABLE_CODES
from bench.uniform_load import account_groups
from postingengine.v1 import admin_service_pb2_grpc, posting_service_pb2_grpc
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import SplitAccountRequest

LEDGER: Final = 1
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
CREATED_S_MAX: Final = 90.0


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

    def find_indexes(self, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return the index of each account in `ids`, which has shape (m, 2)."""
        order = np.argsort(self.ids[:, 0])  # The first halves of the ids are random, so they are unique.
        indexes: npt.NDArray[np.int64] = order[np.searchsorted(self.ids[order, 0], ids[:, 0])]
        return indexes


def generate_accounts(cluster: BenchCluster, *, ordinary: int, employees: int, seed: int) -> WorkloadAccounts:
    """Generate the account ids from the seed, without creating the accounts."""
    merchants = SPECIAL_ACCOUNT_COUNT + ordinary
    count = merchants + MERCHANTS + employees
    ids = np.random.default_rng([seed, 1]).integers(1, 1 << 63, (count, 2), dtype=np.uint64)
    people = merchants + MERCHANTS
    return WorkloadAccounts(
        ids,
        account_groups(cluster, ids),
        range(SPECIAL_ACCOUNT_COUNT, merchants),
        range(merchants, people),
        range(people, count),
    )


async def create_workload_accounts(
    stub: "posting_service_pb2_grpc.PostingServiceAsyncStub", cast: WorkloadAccounts
) -> None:
    """Create all accounts. Raise RuntimeError if any account is not created."""
    is_limited = np.zeros(len(cast.ids), bool)
    is_limited[list(LIMITED_ACCOUNTS)] = True
    is_limited[cast.employees.start : cast.employees.stop] = True
    await _create_with_retries(stub, cast.ids[~is_limited])
    await _create_with_retries(stub, cast.ids[is_limited], AccountFlag.ACCOUNT_FLAG_DEBITS_MUST_NOT_EXCEED_CREDITS)


async def split_accounts(address: str, accounts: Sequence[bytes], groups: int) -> None:
    """Split each account into one bucket per group, through a router. Raises `grpc.aio.AioRpcError`."""
    channel, _ = open_stub(address)
    async with channel:
        admin_service = admin_service_pb2_grpc.AdminServiceStub(channel)
        for account in accounts:
            await admin_service.SplitAccount(
                SplitAccountRequest(account=account, buckets=groups), timeout=CREATED_S_MAX
            )


async def _create_with_retries(
    stub: "posting_service_pb2_grpc.PostingServiceAsyncStub", ids: npt.NDArray[np.uint64], *flags: AccountFlag
) -> None:
    """Create accounts in chunks, retrying a chunk after a transient error."""
    until_s = time.monotonic() + CREATED_S_MAX
    id_chunks = [ids[start : start + ACCOUNTS_PER_CALL] for start in range(0, len(ids), ACCOUNTS_PER_CALL)]
    while id_chunks:
        try:
            await create_accounts(stub, id_chunks[-1], ledger=LEDGER, flags=flags)
            id_chunks.pop()
        except grpc.aio.AioRpcError as error:
            if error.code() not in RETRYABLE_CODES or time.monotonic() > until_s:
                raise
            await asyncio.sleep(PAUSE_S)
