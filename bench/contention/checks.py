"""Checks that money was conserved, by comparing the ledger with balances computed from the responses."""

import asyncio
import time
from collections.abc import Iterable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bench.bulk import CALL_S_MAX, open_stub, read_balances
from bench.contention.sending import Outcomes
from engine.core.formats.records import AMOUNT, CREDIT, DEBIT, LAST_WORD, Kind, Words, extract_kinds
from engine.core.outcomes import Outcome
from postingengine.v1 import admin_service_pb2_grpc
from postingengine.v1.admin_service_pb2 import AuditRequest, ListOpenRequest

# Group audits: whether each group balances, and whether money is still in transit between groups.

SETTLE_S_MAX: Final = 60.0
SETTLE_PAUSE_S: Final = 0.01


class ClusterAuditor:
    """Audits the groups of a cluster through a router."""

    def __init__(self, address: str, groups: int) -> None:
        """Connect to the router. `groups` is the number of groups; a single group never has money in transit."""
        self._channel, _ = open_stub(address)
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


MONEY_MOVING_KINDS: Final = (int(Kind.POST), int(Kind.COMMIT))


class ExpectedBalances:
    """Expected balances, accumulated from the transfers that were reported as posted."""

    def __init__(self, ids: npt.NDArray[np.uint64]) -> None:
        """Start with a zero balance for each account in `ids`, shape (n, 2)."""
        self.ids = ids
        self._order = np.argsort(ids[:, 0])  # The first halves of the ids are random, so they are unique.
        self._ascending = ids[self._order, 0]
        self.change = np.zeros(len(ids), np.int64)
        """Credits minus debits per account in minor units, shape (n,)."""
        self.refused = 0

    def add(self, batches: Iterable[Words], outcomes: Iterable[Outcomes]) -> None:
        """Update the expected balances from batches of packed transfers, given the outcome of each transfer."""
        for batch, row_outcomes in zip(batches, outcomes, strict=True):
            took_effect = row_outcomes == Outcome.POSTED
            moves_money = np.isin(extract_kinds(batch[:, LAST_WORD]), MONEY_MOVING_KINDS)
            posted_rows = batch[took_effect & moves_money]
            np.subtract.at(
                self.change, self._find_indexes(posted_rows[:, DEBIT]), posted_rows[:, AMOUNT].astype(np.int64)
            )
            np.add.at(self.change, self._find_indexes(posted_rows[:, CREDIT]), posted_rows[:, AMOUNT].astype(np.int64))
            self.refused += int((~took_effect).sum())

    def _find_indexes(self, first_words: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        indexes: npt.NDArray[np.int64] = self._order[np.searchsorted(self._ascending, first_words)]
        return indexes


class ConservationResult(NamedTuple):
    """Result of checking that no money was created or lost, which decides whether a benchmark run is valid."""

    differences: int
    """Number of accounts whose balance differs from the expected balance."""
    balanced: bool
    """Whether every group passed its audit."""

    @property
    def is_valid(self) -> bool:
        """Whether no money was created, lost or posted twice."""
        return self.balanced and not self.differences


async def check_conservation(address: str, books: ClusterAuditor, moved: ExpectedBalances) -> ConservationResult:
    """Audit every group while it is idle, and compare every balance using linearizable reads."""
    is_balanced = await books.is_balanced()
    channel, stub = open_stub(address)
    async with channel:
        actual_balances = await read_balances(stub, moved.ids)
    return ConservationResult(int((actual_balances != moved.change).sum()), is_balanced)
