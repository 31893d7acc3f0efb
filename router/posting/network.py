"""The context of one batch: its transfers, their routing, and the means to reach the groups."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.commit_driver.items import Origin
from engine.commit_driver.lanes import Lanes
from engine.commit_driver.steps import StepRequestOptions
from engine.config import LimitsConfig
from engine.core.bounds import TRANSACTION_GROUPS_MAX
from engine.core.cross_group.move_legs import LimitedAccount
from engine.core.formats.records import Words
from engine.core.pinned_accounts import NO_PINNED_ACCOUNTS, PinnedAccounts
from engine.core.routing.batch_routing import locate_transfers
from engine.core.settings import LEGACY_HASH_VERSION, ChainRouting
from engine.core.split.pools import AccountSide
from engine.messages.texts import NO_TEXTS, Texts
from engine.rpc.faults import Fault
from router.split.split_map import SplitMap

SMALL_CALL_ROWS_MAX: Final = 1000
"""A call with more transfers than this is a bulk call, and shares no requests with small calls.

For a shared batch, the limit applies per group.
"""
ABORT_DELAY_S_MIN: Final = 30.0
"""The minimum time before recovery workers may abort a transaction, even if the request's deadline is shorter.

A patient caller retries with requests of a few seconds each. An earlier abort would refuse a payment that has the
funds.
"""

ReadRemainingAmounts = Callable[[int, Sequence[bytes], float], Awaitable[Mapping[bytes, int]]]
"""A function that reads from a group how much is left of some reservations or reversible transfers, by id.

The read is linearizable, and unknown ids are omitted. It raises `CallFailed`.
"""
ReadHeadroom = Callable[[Sequence[bytes], bytes, float], Awaitable[list[tuple[float, float]]]]
"""A function that reads how much some accounts can be debited and credited, which is infinite without a limit.

It takes the accounts, the id of an open transaction not to wait for, and a deadline. It raises `CallFailed`.
"""


def build_origin(sent_as: StepRequestOptions, deadline_s: float, texts: Texts = NO_TEXTS) -> Origin:
    """Return the origin of a call that must end by `deadline_s` on the event loop's clock."""
    abort_delay_s = max(deadline_s - asyncio.get_running_loop().time(), ABORT_DELAY_S_MIN)
    return Origin(sent_as, deadline_s, time.time_ns() + int(abort_delay_s * 1e9), texts)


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


PostLocal = Callable[[int, Words, float, bool], Awaitable[LocalPostResponse]]
"""A function that posts transfers, shape (n, 16), to their group in a request of their own, which it may hold.

Its arguments are the group, the transfers, the deadline, and whether the post is tentative (`batch_order`). It raises
`CallFailed`.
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
    repair_buckets: MakeBuckets
    """Gives a group that has reported BUCKET_MISSING the buckets and ranks of those accounts that are split."""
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
    read_flags: Callable[[Sequence[bytes], float], Awaitable[list[int]]]
    """Returns the flags of any accounts, including those for velocity limits. A missing account has none."""


class GroupNetwork(NamedTuple):
    """One version of the assignment of accounts to groups, together with the means to send requests to those groups."""

    lanes: Lanes
    post_local: PostLocal
    group_of_slot: npt.NDArray[np.uint16]
    """The group that owns each of the hash slots to which account ids map, shape (4096,)."""
    hash_seed: int
    splits: SplitAccountServices
    placement_hash: int = LEGACY_HASH_VERSION
    live_rows_max: int = LimitsConfig().live_batch_transfers_max
    """The most local transfers of one call that a group treats as live traffic."""
    chain_routing: ChainRouting = ChainRouting.OFF
    pinned_accounts: PinnedAccounts = NO_PINNED_ACCOUNTS
    unqueried_groups_max: int = TRANSACTION_GROUPS_MAX
    """A chain with more groups queries them first, because it may have been withdrawn before a group was added."""

    @property
    def groups(self) -> list[int]:
        """The groups that own accounts, in ascending order."""
        return [int(group) for group in np.flatnonzero(np.bincount(self.group_of_slot))]

    def home_groups(self, transfers: Words) -> npt.NDArray[np.uint16]:
        """Return the home groups of each transfer's debit account and credit account, shape (n, 2)."""
        return self.locate(transfers)[0]

    def locate(self, transfers: Words) -> tuple[npt.NDArray[np.uint16], int]:
        """Return `home_groups`, and the batch's traits (`locate_transfers`)."""
        slot_owners, traits = locate_transfers(transfers, self.group_of_slot, self.hash_seed, self.placement_hash)
        return self.pinned_accounts.correct_sides(transfers, slot_owners), traits


class BatchContext(NamedTuple):
    """One batch with its routing and deadlines, shared by the posting paths."""

    transfers: Words
    """The batch's `n` valid transfers as 128-byte rows, shape (n, 16), containing only complete chains."""
    sides: npt.NDArray[np.uint16]
    """The groups that run each transfer's debit side and credit side, shape (n, 2)."""
    routed_by_map: npt.NDArray[np.bool_] | None
    """A mask of the transfers that were routed to a split account's bucket, shape (n,), or None if there are none."""
    network: GroupNetwork
    origin: Origin
    deadline_s: float
    """The request's deadline on the event loop's clock."""
    is_shared: bool = False
    is_tentative: bool = False
    """Whether local transfers and plain posts are deferred instead of being refused (`batch_order`)."""
    expects_replays: bool = False
    """Whether the groups probably know the ids of the cross-group posts, and would therefore skip them in runs."""
