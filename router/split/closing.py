"""Prepares the closing of a split account, so that its home group reaches the right decision.

The home closes an account if its own bucket is empty. It cannot see the other buckets, and any router may move money
between buckets at any time. The router that receives the update therefore takes these steps:

1. It reads all buckets and requires that each of them is frozen. The heads, which hold the callers' postings, cannot
   change their balance after that, and moves do not touch heads. So the heads show whether the account is empty.
2. If the account is empty, it settles the buckets against each other, so that the home's bucket is empty too.
3. Otherwise it places a *guard*: a reservation of one minor unit between the share accounts of another bucket and the
   home. The home refuses to close a bucket with an open reservation, wherever the money is at that moment.
4. It sends the update, and releases the guard after the home has answered.

The invariant is that the home never judges the closing of a non-empty account without an open guard. If the router
crashes or the home does not answer, the guard stays until its timeout, which outlasts the request's deadline.

For example, the home has all 100 of an account when the router reads it. A delayed move then takes the 100 to another
bucket before the update arrives. The home's balance is zero, but it logs ACCOUNT_NOT_EMPTY because of the guard. See
`test_an_account_stays_open_if_its_money_leaves_the_home_during_the_closing`.
"""

import asyncio
import logging
import math
import secrets
from typing import Final, NamedTuple

from engine.core.cross_group.plan import LegGroups as Groups
from engine.core.record_objects import Event, pack
from engine.core.records import AccountFlag, Flag, Kind
from engine.core.split.pools import AccountSide, bucket_balance, limited_side, plan_moves_to_home, reserved_in_bucket
from engine.rpc.faults import NOT_FROZEN, CallFailed, Reason, unavailable
from engine.rpc.message_codec import ID_BYTES
from router.funding.funds import SplitState
from router.split.buckets import NONCE_BYTES, BucketManager

GUARD_MARGIN_S: Final = 30
"""How long the reservation that blocks the closing of a non-empty split account outlasts the request's deadline.

The margin is needed because an update that was sent in time may be logged late.
"""

_BUCKETS_UNSETTLED: Final = unavailable(
    Reason.MERGE_UNFINISHED,
    "the account was not closed because moves between its buckets are in progress; retry shortly with the same id",
)

logger = logging.getLogger(__name__)


class ClosingGuard(NamedTuple):
    """An open reservation of one minor unit that keeps the home group from closing a split account that is not
    empty.
    """

    reservation: Event
    groups: Groups


class SplitAccountCloser:
    """Prepares split accounts for the closing updates of one request, and afterwards releases any guard reservations.

    A *guard* keeps the home group from closing an account that is not empty.
    """

    def __init__(self, buckets: BucketManager) -> None:
        """Create a closer, which serves one UpdateAccounts request."""
        self._buckets = buckets
        self._guards: list[ClosingGuard] = []

    async def prepare(self, account: bytes, deadline_s: float) -> None:
        """Return after the home group can validate the closing of `account` from its own bucket.

        `deadline_s` is on the event loop's clock. Raises `CallFailed` if the update must not be sent.
        """
        state = await self._buckets.read_all_buckets(account, deadline_s, whole=())
        if any(bucket.flags & AccountFlag.CLOSED for bucket in state.buckets if bucket.group == state.home):
            return  # This is a retry, and the home has the outcome on record.
        is_frozen = all(bucket.flags & AccountFlag.FROZEN for bucket in state.buckets)
        if not is_frozen or len(set(state.versions.values())) > 1:
            raise CallFailed(NOT_FROZEN)
        if _is_empty(state):
            await self._settle_buckets(state, deadline_s)
        else:
            await self._place_guard(state, deadline_s)

    async def release_guards(self, deadline_s: float) -> None:
        """Release the reservations that kept non-empty accounts from being closed.

        Call this only after the home group has responded to the updates.
        """
        await asyncio.gather(*(self._release(guard, deadline_s) for guard in self._guards))

    async def _settle_buckets(self, state: SplitState, deadline_s: float) -> None:
        side, nonce = limited_side(state.buckets[0].flags) or AccountSide.DEBIT, secrets.token_bytes(NONCE_BYTES)
        moves = plan_moves_to_home(state.home, state.buckets)
        await asyncio.gather(*(self._buckets.post_move(state, side, move, nonce, deadline_s) for move in moves))
        await self._buckets.background.wait_for_pending(deadline_s)
        settled_state = await self._buckets.read_all_buckets(state.account, deadline_s)
        if any(
            bucket_balance(bucket) or any(reserved_in_bucket(bucket, reserved_side) for reserved_side in AccountSide)
            for bucket in settled_state.buckets
        ):
            raise CallFailed(_BUCKETS_UNSETTLED)

    async def _place_guard(self, state: SplitState, deadline_s: float) -> None:
        other_group = min(state.shares.keys() - {state.home}, default=None)
        if other_group is None:
            return  # The split is unfinished, so the home has the whole account.
        remaining_s = max(0.0, deadline_s - asyncio.get_running_loop().time())
        # The home is the credit side and thus the coordinator, so its own log orders the expiry and the update.
        groups = Groups(other_group, state.home)
        reservation = Event(
            id=secrets.token_bytes(ID_BYTES),
            kind=Kind.RESERVE,
            debit=state.shares[groups.debit],
            credit=state.shares[groups.credit],
            amount=1,
            ledger=state.ledger,
            timeout_or_version=math.ceil(remaining_s) + GUARD_MARGIN_S,
            code=state.code,
            flags=Flag.FORCE,
        )
        if not await self._buckets.post_internal(pack(reservation), groups, deadline_s):
            raise CallFailed(_BUCKETS_UNSETTLED)
        self._guards.append(ClosingGuard(reservation, groups))

    async def _release(self, guard: ClosingGuard, deadline_s: float) -> None:
        release = guard.reservation._replace(
            id=secrets.token_bytes(ID_BYTES),
            kind=Kind.RELEASE,
            followed=guard.reservation.id,
            amount=0,
            timeout_or_version=0,
            flags=Flag.NONE,
        )
        try:
            await self._buckets.post_internal(pack(release), guard.groups, deadline_s, ends_open=True)
        except CallFailed as error:
            logger.info("the reservation that guarded a closing was not released and will expire: %s", error)


def _is_empty(state: SplitState) -> bool:
    """Return whether callers' postings add up to zero across a split account's buckets and no reservation is open."""
    bucket_totals = [bucket.head for bucket in state.buckets]
    balance = sum(totals.credits_posted - totals.debits_posted for totals in bucket_totals)
    return not balance and not any(totals.debits_reserved or totals.credits_reserved for totals in bucket_totals)
