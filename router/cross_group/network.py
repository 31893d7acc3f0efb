"""The context that a batch's posting paths share, and the queue of steps that are sent after the response."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.plan import locate_accounts
from engine.core.placement import compute_account_slots
from engine.core.records import Words
from engine.core.settings import LEGACY_HASH_VERSION
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.steps import StepRequestOptions
from router.cross_group.classify import confine_internal_accounts
from router.cross_group.general_driver import SenderLookup
from router.split.funds import Funds
from router.split.map import SplitMap
from router.split.required_amount import Rests, Source

# COMMIT, HOLD and RELEASE steps that are sent after the caller's response. The queue is bounded, and recovery workers
# finish the transactions that do not fit.

BACKGROUND_COMMIT_ROWS_MAX: Final = 1 << 16
"""The maximum number of transfers whose final steps are being sent in the background."""
BACKGROUND_S_MAX: Final = 5.0
"""How long the router tries to send final steps. By then a recovery worker has taken over."""

COMMIT_INTERVAL_S: Final = 0.05
"""The interval at which the final steps of small batches are sent, so that many callers share requests and log records.

If these steps were sent immediately, they would delay the first steps of the same callers' next transfers.
"""
RESERVATION_INTERVAL_S: Final = 0.01
"""The shorter send interval for reservations, which cannot be committed until all of their groups have applied them."""
IMMEDIATE_COMMIT_ROWS_MIN: Final = 256
"""A batch with at least this many rows sends its final steps without waiting for an interval."""

logger = logging.getLogger(__name__)

FinishTransaction = Callable[[float], Awaitable[None]]
"""A function that sends a transaction's remaining steps by a deadline on the event loop's clock.

It may raise `CallFailed`.
"""


class BackgroundCommits:
    """Sends the final steps of transactions whose callers already have their responses."""

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self.rows = 0
        """The number of transfers whose final steps are pending."""
        self.left_to_recovery = 0
        """The number of transfers that were left to recovery workers because the queue was full or sending failed."""
        self._running: set[asyncio.Task[None]] = set()

    def schedule(self, rows: int, finish: FinishTransaction, interval_s: float = RESERVATION_INTERVAL_S) -> None:
        """Schedule `finish` for `rows` transfers and return immediately.

        A small batch waits until the next multiple of `interval_s`.
        """
        if not rows:
            return
        if self.rows + rows > BACKGROUND_COMMIT_ROWS_MAX:
            self.left_to_recovery += rows
            return
        self.rows += rows
        task = asyncio.create_task(self._finish(rows, finish, interval_s))
        self._running.add(task)
        task.add_done_callback(self._running.discard)

    async def drain(self) -> None:
        """Wait until no final steps are pending, including steps that are added in the meantime."""
        while self._running:
            await asyncio.wait(self._running)

    async def wait_for_pending(self, deadline_s: float) -> None:
        """Wait for the steps that are pending now, until a deadline on the event loop's clock.

        Steps that are added later are ignored, because under load the queue never empties.
        """
        if running := set(self._running):
            await asyncio.wait(running, timeout=max(0.0, deadline_s - asyncio.get_running_loop().time()))

    async def _finish(self, rows: int, finish: FinishTransaction, interval_s: float) -> None:
        loop = asyncio.get_running_loop()
        try:
            if rows < IMMEDIATE_COMMIT_ROWS_MIN:
                await asyncio.sleep(interval_s - loop.time() % interval_s)
            await finish(loop.time() + BACKGROUND_S_MAX)
        except CallFailed as failed:
            self.left_to_recovery += rows
            logger.info("%d transfers are left to recovery workers: %s", rows, failed)
        finally:
            self.rows -= rows


class LocalPostResponse(NamedTuple):
    """A group's response to rows that run entirely in that group."""

    results: npt.NDArray[np.void]
    """The outcome of each row, shape (n,), dtype `RESULT`."""
    faults: list[Fault]
    """The rows' faults. Each fault's `item` is an index into the rows that were sent."""
    log_index: int
    follows_lost_attempt: bool = False
    """Whether an earlier attempt got no response and may still reach the group."""


PostLocal = Callable[[int, Words, float, int], Awaitable[LocalPostResponse]]
"""A function that posts rows, shape (n, 16), to the one group in which they run.

Its arguments are the group, the rows, the deadline and the split map's epoch, which is 0 if the map routed none of the
rows. It raises `CallFailed`.
"""
ReadRemainingAmounts = Callable[[int, Sequence[Source], float], Awaitable[Rests]]
"""A function that reads from a group the remaining amounts of reservations, reversible transfers and accounts.

Its arguments are the group, the sources and the deadline. The read is linearizable, and unknown sources are omitted. It
raises `CallFailed`.
"""
MakeBuckets = Callable[[int, Sequence[bytes], float], Awaitable[None]]
"""A function that creates a group's buckets, called with (group, accounts, deadline). It raises `CallFailed`."""


class SplitAccountServices(NamedTuple):
    """The router's split map, together with the operations on split accounts that posting needs."""

    map: SplitMap
    funds: Funds
    ensure_buckets: MakeBuckets
    """Creates the buckets that a group is missing."""
    fetch_map: Callable[[Sequence[bytes], float], Awaitable[SplitMap]]
    """Returns a map that includes each of the given accounts that is split by now, or `map` itself if nothing changed.

    Its arguments are the accounts and the deadline. It raises `CallFailed`.
    """
    read_remaining: ReadRemainingAmounts


class GroupNetwork(NamedTuple):
    """One placement of accounts, together with the means to send requests to its groups."""

    sender_of: SenderLookup
    post_local: PostLocal
    group_of_slot: npt.NDArray[np.uint16]
    """The group that owns each slot, shape (4096,)."""
    hash_seed: int
    background: BackgroundCommits
    splits: SplitAccountServices
    placement_hash: int = LEGACY_HASH_VERSION

    def home_groups(self, transfers: Words) -> npt.NDArray[np.uint16]:
        """Return the home groups of each row's debit account and credit account, shape (n, 2)."""
        if len(transfers) == 1 and transfers.flags.writeable:  # This shortcut takes a third of the time.
            slots = (
                compute_account_slots(transfers, word, self.hash_seed, self.placement_hash).item() for word in (2, 4)
            )
            return np.array([[self.group_of_slot[slot] for slot in slots]], np.uint16)
        return locate_accounts(transfers, self.group_of_slot, self.hash_seed, self.placement_hash)


class BatchContext(NamedTuple):
    """One batch with its routing and deadlines, shared by the posting paths."""

    transfers: Words
    """The batch's valid rows, shape (n, 16), containing only complete chains."""
    sides: npt.NDArray[np.uint16]
    """The groups that run each row's debit side and credit side, shape (n, 2)."""
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the rows that the split map routed, shape (n,), or None if it routed none."""
    network: GroupNetwork
    sent_as: StepRequestOptions
    deadline_s: float
    """The request's deadline on the event loop's clock."""
    deadline_ns: int
    """The UTC time after which recovery workers may abort a transaction of three or more groups."""


def build_batch_context(
    transfers: Words, network: GroupNetwork, sent_as: StepRequestOptions, deadline_s: float, deadline_ns: int
) -> BatchContext:
    """Route rows by the current placement and split map, and return the batch's context."""
    homes = network.home_groups(transfers)
    sides, by_map = network.splits.map.route_batch(transfers, confine_internal_accounts(transfers, homes))
    return BatchContext(transfers, sides, by_map, network, sent_as, deadline_s, deadline_ns)
