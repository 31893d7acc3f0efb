"""The context that a batch's posting paths share, and the queue of two-phase commit steps sent after the response."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.move_legs import LimitedAccount
from engine.core.cross_group.plan import locate_accounts
from engine.core.formats.records import Words
from engine.core.placement import compute_account_slots
from engine.core.settings import LEGACY_HASH_VERSION
from engine.core.split.pools import AccountSide
from engine.rpc.faults import CallFailed, Fault
from engine.rpc.steps import StepRequestOptions
from router.posting.general_driver import ReadHeadroom, ReadRemainingAmounts, SenderLookup
from router.split_map import SplitMap

# COMMIT, HOLD and RELEASE steps that are sent after the caller's response. The queue is bounded, and recovery workers
# finish the transactions that do not fit.

BACKGROUND_COMMIT_ROWS_MAX: Final = 1 << 19
"""The maximum number of transfers whose final two-phase commit steps are being sent in the background."""
BACKGROUND_S_MAX: Final = 5.0
"""How long the router tries to tell participants a decision in the background.

By then a recovery worker has taken over.
"""

COMMIT_INTERVAL_S: Final = 0.05
"""The interval at which the final two-phase commit steps of small batches are sent.

Many callers then share requests and log records. If these steps were sent immediately, they would delay the first steps
of the same callers' next transfers.
"""
RESERVATION_INTERVAL_S: Final = 0.01
"""The shorter interval at which final two-phase commit steps are sent for reservations.

A reservation cannot be committed until all of its groups have applied it.
"""
IMMEDIATE_COMMIT_ROWS_MIN: Final = 256
"""A batch with at least this many transfers sends its final two-phase commit steps at once, without a batching
delay.
"""

logger = logging.getLogger(__name__)

FinishTransaction = Callable[[float], Awaitable[None]]
"""A function that sends a transaction's remaining two-phase commit steps by a deadline on the event loop's clock.

It may raise `CallFailed`.
"""


class BackgroundCommits:
    """Sends the final two-phase commit steps of transactions whose callers already have their responses."""

    def __init__(self) -> None:
        """Create an empty queue. No event loop is needed yet."""
        self.rows = 0
        """The number of transfers whose final two-phase commit steps are pending."""
        self.left_to_recovery = 0
        """The number of transfers that were left to recovery workers because the queue was full or sending failed."""
        self._running: set[asyncio.Task[None]] = set()
        self._hurried = asyncio.Event()

    def hurry(self) -> None:
        """End the batching delays of the pending steps, because a read is waiting for one of them."""
        self._hurried.set()
        self._hurried = asyncio.Event()

    @property
    def next_hurry(self) -> asyncio.Event:
        """The event that the next call of `hurry` sets."""
        return self._hurried

    def schedule(self, rows: int, finish: FinishTransaction, interval_s: float = RESERVATION_INTERVAL_S) -> bool:
        """Schedule `finish`, which sends the final two-phase commit steps of `rows` transfers, and return immediately.

        A small batch waits until the next multiple of `interval_s`, unless that is 0. Returns False if `finish` will
        not be called, because there are no rows or the queue is full.
        """
        if not rows:
            return False
        if self.rows + rows > BACKGROUND_COMMIT_ROWS_MAX:
            self.left_to_recovery += rows
            return False
        self.rows += rows
        task = asyncio.create_task(self._finish(rows, finish, interval_s))
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return True

    async def drain(self) -> None:
        """Wait until no final two-phase commit steps are pending, including steps that are added in the meantime."""
        while self._running:
            await asyncio.wait(self._running)

    async def _finish(self, rows: int, finish: FinishTransaction, interval_s: float) -> None:
        loop = asyncio.get_running_loop()
        try:
            if interval_s and rows < IMMEDIATE_COMMIT_ROWS_MIN:
                await sleep_unless(self._hurried, interval_s - loop.time() % interval_s)
            await finish(loop.time() + BACKGROUND_S_MAX)
        except CallFailed as error:
            self.left_to_recovery += rows
            logger.info("%d transfers are left to recovery workers: %s", rows, error)
        finally:
            self.rows -= rows


async def sleep_unless(event: asyncio.Event, seconds: float) -> None:
    """Sleep until the time has passed or the event is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


class LocalPostResponse(NamedTuple):
    """A group's response to transfers that run entirely in that group."""

    results: npt.NDArray[np.void]
    """The outcome of each of the `n` transfers, shape (n,), dtype `RESULT`."""
    faults: list[Fault]
    """The errors of transfers that got no outcome.

    Each fault's `item` is an index into the transfers that were sent.
    """
    log_index: int
    follows_lost_attempt: bool = False
    """Whether an earlier attempt got no response and may still reach the group."""


PostLocal = Callable[[int, Words, float, int, bool], Awaitable[LocalPostResponse]]
"""A function that posts transfers, shape (n, 16), to the one group in which they run.

Its arguments are the group, the transfers, the deadline, the epoch of the map of split accounts, and whether the post
is tentative (`batch_order`). The epoch is 0 if the map routed none of the transfers. It raises `CallFailed`.
"""
MakeBuckets = Callable[[int, Sequence[bytes], float], Awaitable[None]]
"""A function that creates a group's buckets of split accounts, called with (group, accounts, deadline).

It raises `CallFailed`.
"""


class SplitAccountServices(NamedTuple):
    """The router's map of split accounts, together with the operations on those accounts that posting needs."""

    map: SplitMap
    ensure_buckets: MakeBuckets
    """Creates the buckets of split accounts that a group is missing."""
    fetch_map: Callable[[Sequence[bytes], float], Awaitable[SplitMap]]
    """Returns a map of split accounts that is up to date for the given accounts, or `map` itself if nothing changed.

    Its arguments are the accounts and the deadline. It raises `CallFailed`.
    """
    read_remaining: ReadRemainingAmounts
    read_headroom: ReadHeadroom
    read_debts: Callable[[bytes, float], Awaitable[dict[int, int]]]
    """Returns the debt of each negative bucket of a split account, by group. It needs every group."""
    read_available: Callable[[bytes, AccountSide, bytes, float], Awaitable[int]]
    """Returns an upper bound on what a split account could spend at some moment during the call.

    It waits for the account's open transactions, except the one with the given id.
    """
    read_limited_account: Callable[[bytes, Sequence[int], float], Awaitable[LimitedAccount]]
    """Returns what move legs between some groups need to know about a split account."""
    require_recalls: Callable[[Sequence[bytes], float], Awaitable[None]]
    """Raises `CallFailed` if one of the accounts is split, and one of their home groups cannot recall buckets yet."""
    read_flags: Callable[[Sequence[bytes], float], Awaitable[list[int]]]
    """Returns the flags of any accounts, including those for velocity limits. A missing account has none."""


class GroupNetwork(NamedTuple):
    """One version of the assignment of accounts to groups, together with the means to send requests to those groups."""

    sender_of: SenderLookup
    post_local: PostLocal
    group_of_slot: npt.NDArray[np.uint16]
    """The group that owns each of the hash slots to which account ids map, shape (4096,)."""
    hash_seed: int
    background: BackgroundCommits
    splits: SplitAccountServices
    placement_hash: int = LEGACY_HASH_VERSION

    def home_groups(self, transfers: Words) -> npt.NDArray[np.uint16]:
        """Return the home groups of each transfer's debit account and credit account, shape (n, 2)."""
        if len(transfers) == 1:  # This shortcut takes a third of the time.
            slots = (
                compute_account_slots(transfers, word, self.hash_seed, self.placement_hash).item() for word in (2, 4)
            )
            return np.array([[self.group_of_slot[slot] for slot in slots]], np.uint16)
        return locate_accounts(transfers, self.group_of_slot, self.hash_seed, self.placement_hash)


class BatchContext(NamedTuple):
    """One batch with its routing and deadlines, shared by the posting paths."""

    transfers: Words
    """The batch's `n` valid transfers as 128-byte rows, shape (n, 16), containing only complete chains."""
    sides: npt.NDArray[np.uint16]
    """The groups that run each transfer's debit side and credit side, shape (n, 2)."""
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the transfers that were routed to a split account's bucket, shape (n,), or None if there are none."""
    network: GroupNetwork
    sent_as: StepRequestOptions
    deadline_s: float
    """The request's deadline on the event loop's clock."""
    deadline_ns: int
    """The UTC time after which recovery workers may abort a cross-group transaction that is stuck.

    It is stuck if one of several participants has not prepared, or if a bucket of a split account stays underfunded.
    """
    is_tentative: bool = False
    """Whether local transfers and plain posts are deferred instead of being refused (`batch_order`)."""
    expects_replays: bool = False
    """Whether the groups probably know the ids of the cross-group posts, and would therefore skip them in runs."""
