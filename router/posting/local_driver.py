"""The local posting path, for transfers and chains that run entirely in one group.

It also creates the buckets of split accounts that a group reports as missing.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import PlannedTransaction, chain_starts
from engine.core.formats.records import Words
from engine.core.row_copies import gather_transfers
from engine.rpc.faults import CallFailed
from router.posting.batch_results import BatchResults
from router.posting.classify import RowIndexes, list_accounts
from router.posting.general_driver import RECALL_UNAVAILABLE
from router.posting.network import BatchContext, LocalPostResponse

MISSING_BUCKET_ATTEMPTS_MAX: Final = 4
"""The maximum number of attempts to post transfers to a group that keeps reporting a missing split-account bucket."""

RedirectChains = Callable[[Sequence[RowIndexes]], Awaitable[None]]
"""A function that posts chains across groups after a group reported that they have another coordinator.

Each chain is given by the batch indexes of its legs.
"""


class LocalDriver:
    """Posts those transfers and chains of a batch that run entirely in one group, without two-phase commit."""

    def __init__(self, context: BatchContext, answers: BatchResults, redirect: RedirectChains) -> None:
        """Create the driver for one batch. `redirect` takes over the transfers that another group coordinates."""
        self._context, self.results, self._redirect = context, answers, redirect

    @property
    def is_tentative(self) -> bool:
        """Whether the driver defers every transfer that its group does not accept at once."""
        return self._context.is_tentative

    async def post_chain(self, rows: RowIndexes, own: PlannedTransaction) -> bool:
        """Post one chain to its only group, and return whether that group reported a different coordinator."""
        group = own.coordinator
        response = await self._send(group, rows, is_tentative=False)
        undecided_rows = self.results.store_local(group, rows, response)
        self.results.fail(undecided_rows.blocked, RECALL_UNAVAILABLE)
        return bool(undecided_rows.elsewhere.any())

    async def post(self, group: int, rows: RowIndexes) -> None:
        """Post transfers to `group` until each has a result."""
        pending_rows, context = rows, self._context
        for _ in range(MISSING_BUCKET_ATTEMPTS_MAX):
            try:
                response = await self._send(group, pending_rows, is_tentative=self.is_tentative)
            except CallFailed as error:
                self.results.fail(pending_rows, error.fault)
                break
            if self.results.store_if_all_decided(group, pending_rows, response):
                break
            undecided_rows = self.results.store_local(group, pending_rows, response)
            if self.is_tentative:
                elsewhere_rows = pending_rows[undecided_rows.elsewhere]
                self.results.redirected += elsewhere_rows.tolist()
                self.results.defer(
                    np.concatenate([elsewhere_rows, undecided_rows.blocked, undecided_rows.missing_bucket])
                )
                break
            self.results.fail(undecided_rows.blocked, RECALL_UNAVAILABLE)
            await self._redirect(_select_chains(context.transfers, pending_rows, undecided_rows.elsewhere))
            pending_rows = undecided_rows.missing_bucket
            if not len(pending_rows) or not await self._create_missing_buckets(group, pending_rows):
                break

    async def _send(self, group: int, rows: RowIndexes, *, is_tentative: bool) -> LocalPostResponse:
        context, transfers = self._context, self.select_transfers(rows)
        return await context.network.post_local(
            group, transfers, context.deadline_s, self.split_epoch(rows), is_tentative
        )

    def select_transfers(self, rows: RowIndexes) -> Words:
        """Return the batch's transfers at the indexes `rows`, shape (n, 16). The caller must not modify them."""
        transfers = self._context.transfers
        return transfers if len(rows) == len(transfers) else transfers.take(rows, axis=0)

    def copy_transfers(self, rows: RowIndexes, target: Words) -> None:
        """Copy the batch's transfers at the indexes `rows` to `target`, shape (n, 16)."""
        gather_transfers(self._context.transfers, rows, target)

    def split_epoch(self, rows: RowIndexes) -> int:
        """Return the epoch (version) of the map of split accounts if it routed any of these transfers, and
        otherwise 0.
        """
        by_map = self._context.routed_by_map
        is_routed_by_map = by_map is not None and bool(by_map[rows].any())
        return self._context.network.splits.map.epoch if is_routed_by_map else 0

    async def _create_missing_buckets(self, group: int, rows: RowIndexes) -> bool:
        """Create the split-account buckets that `group` is missing for these transfers.

        On failure, give the transfers a fault and return False.
        """
        splits, transfers = self._context.network.splits, self._context.transfers
        try:
            split_accounts = [account for account in list_accounts(transfers[rows]) if account in splits.map]
            await splits.ensure_buckets(group, split_accounts, self._context.deadline_s)
        except CallFailed as error:
            self.results.fail(rows, error.fault)
            return False
        return True


def _select_chains(transfers: Words, rows: RowIndexes, wanted: npt.NDArray[np.bool_]) -> list[RowIndexes]:
    """Return the batch indexes of each chain that has a leg selected by the mask `wanted`."""
    if not wanted.any():
        return []
    starts = chain_starts(transfers[rows])
    ends, is_chosen = np.append(starts[1:], len(rows)), np.logical_or.reduceat(wanted, starts)
    return [rows[start:end] for start, end in zip(starts[is_chosen], ends[is_chosen], strict=True)]
