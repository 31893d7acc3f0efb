"""One version of the routing, and the means to reach the groups under it."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.commit_driver.lanes import Lanes
from engine.config import LimitsConfig
from engine.core.bounds import TRANSACTION_GROUPS_MAX
from engine.core.cross_group.move_legs import LimitedAccount
from engine.core.formats.records import Words
from engine.core.settings import ChainRouting
from engine.core.split.pools import AccountSide
from engine.rpc.faults import Fault
from router.directory import Placement
from router.split.split_map import SplitMap

SMALL_CALL_ROWS_MAX: Final = 1000
"""A call with more transfers than this is a bulk call, and shares no requests with small calls.

For a shared batch, the limit applies per group.
"""

ReadRemainingAmounts = Callable[[int, Sequence[bytes], float], Awaitable[Mapping[bytes, int]]]
"""A function that reads from a group how much is left of some reservations or reversible transfers, by id.

The read is linearizable, and unknown ids are omitted. It raises `CallFailed`.
"""
ReadHeadroom = Callable[[Sequence[bytes], bytes, float], Awaitable[list[tuple[float, float]]]]
"""A function that reads how much some accounts can be debited and credited, which is infinite without a limit.

It takes the accounts, the id of an open transaction not to wait for, and a deadline. It raises `CallFailed`.
"""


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
    placement: Placement
    splits: SplitAccountServices
    live_rows_max: int = LimitsConfig().live_batch_transfers_max
    """The most local transfers of one call that a group treats as live traffic."""
    chain_routing: ChainRouting = ChainRouting.OFF
    unqueried_groups_max: int = TRANSACTION_GROUPS_MAX
    """A chain with more groups queries them first, because it may have been withdrawn before a group was added."""
    version: tuple[int, int, int] = (0, 0, 0)
    """The epochs of the placement and of the map of split accounts, and the chain routing."""
