"""Checks that money was conserved, by comparing the ledger with balances computed from the responses."""

import asyncio
import time
from typing import Final, NamedTuple

from bench.accounts import CALL_S_MAX, count_wrong_balances
from bench.harness.balances import ExpectedBalances
from bench.harness.local_cluster import BenchCluster
from engine.rpc.sockets import open_channel
from postingengine.v1 import admin_service_pb2_grpc
from postingengine.v1.admin_service_pb2 import AuditRequest, ListOpenRequest

# Group audits: whether each group balances, and whether money is still in transit between groups.

SETTLE_S_MAX: Final = 60.0
SETTLE_PAUSE_S: Final = 0.01


class ClusterAuditor:
    """Audits the groups of a cluster through a router."""

    def __init__(self, address: str, groups: int) -> None:
        """Connect to the router. `groups` is the number of groups; a single group never has money in transit."""
        self._channel = open_channel(address)
        self._admin = admin_service_pb2_grpc.AdminServiceStub(self._channel)
        self._groups = groups

    async def close(self) -> None:
        """Close the channel."""
        await self._channel.close()

    async def is_balanced(self) -> bool:
        """Return whether every group balances. Raise RuntimeError if open transactions do not finish in time."""
        await self.wait_until_settled()
        groups = (await self._admin.Audit(AuditRequest(), timeout=CALL_S_MAX)).groups
        return all(group.balanced and not group.HasField("fault") for group in groups)

    async def wait_until_settled(self) -> None:
        """Wait until no cross-group transaction is open. Raise RuntimeError after `SETTLE_S_MAX`."""
        until_s = time.monotonic() + SETTLE_S_MAX
        for group in range(self._groups if self._groups > 1 else 0):
            while await self._has_open_transactions(group):
                if time.monotonic() > until_s:
                    raise RuntimeError(
                        f"group {group} still has open cross-group transactions after {SETTLE_S_MAX:g} s"
                    )
                await asyncio.sleep(SETTLE_PAUSE_S)

    async def _has_open_transactions(self, group: int) -> bool:
        """Return whether a group has any open cross-group transaction.

        It lists only the oldest, because a full audit would stall the group.
        """
        page = await self._admin.ListOpen(ListOpenRequest(groups=[group], page_size=1), timeout=CALL_S_MAX)
        return bool(page.chains)


class ConservationResult(NamedTuple):
    """Result of checking that no money was created or lost, which decides whether a benchmark run is valid."""

    differences: int
    """Number of accounts whose balance differs from the expected balance."""
    balanced: bool
    """Whether every group passed its audit."""


async def check_conservation(
    cluster: BenchCluster, books: ClusterAuditor, moved: ExpectedBalances
) -> ConservationResult:
    """Audit every group while it is idle, and compare every balance using linearizable reads."""
    is_balanced = await books.is_balanced()
    return ConservationResult(await count_wrong_balances(cluster, moved), is_balanced)
