"""Accounts as of a moment that has just passed, which a router asks all groups for: as they are, but for what the
journal's last rows booked later. That costs as much as was logged since, however long the accounts' past is."""

import asyncio
from collections import defaultdict
from collections.abc import Collection
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.chains.states import Step
from engine.core.outcomes import took_effect
from engine.core.records import CREDIT, DEBIT, TIMESTAMP, AccountFlag, Flag, Kind
from engine.core.split.pools import Counters
from engine.core.unpacked import Event, unpack
from engine.rpc.faults import CallFailed, Reason, deadline_passed, unavailable
from engine.rpc.typed import words_of_ids
from engine.service.reading.accounts import get_accounts
from engine.service.reading.transfers import joined
from engine.service.reading.whole_reads import AS_IT_IS
from engine.service.replica import Replica
from engine.service.writing.clock import BROUGHT_AHEAD_NS_MAX
from engine.shown import NS_PER_S
from engine.storage.state_machine import StateMachine
from engine.storage.sums.day_holds import COMMITS_COUNTED
from postingengine.amounts import int128, signed, uint128, unsigned
from postingengine.v1.account_pb2 import AccountState
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.types_pb2 import ReadPoint

ROWS_FIRST: Final = 64
ROWS_MAX: Final = 4096
"""Looked at in one job of the apply thread, at first and at most."""
NEXT_NS_MAX: Final = BROUGHT_AHEAD_NS_MAX // 2
"""Where the next booking is further from a moment, that may be of a clock too far behind to follow this group's: such a
group books its side of a transfer earlier. Else it is only old, and a newer one will do."""
_LATE: Final = "this group's clock is behind another one's: ask again with a longer deadline, and set the clocks"
_APART: Final = "the clocks of groups are far apart, so that busy accounts have no common moment: set the clocks"
_UPDATED: Final = "accounts were changed while they were read in several groups: ask again"


class Change(NamedTuple):
    """What one row did to one account."""

    stored_ns: int
    value_ns: int
    by: Counters | None
    """None: it cannot be taken back. It updated the account, or ended a reservation of an engine that did not count
    what was committed."""


async def advance(replica: Replica, to_ns: int, deadline_s: float) -> bool:
    """Let the group's time reach a moment that another group has reached, with one empty record for all who ask; return
    whether one was logged. Raises `CallFailed`.

    What is yet to come by this group's own clock is waited for: no read may end holds early, nor date payments ahead.
    """
    advanced = False

    def is_behind() -> bool:
        return replica.machine.book.last_timestamp_ns < to_ns <= replica.clock.stamp_ns(to_ns)

    if not replica.is_leader or not is_behind():  # as mostly
        return False
    try:
        async with asyncio.timeout_at(deadline_s):
            while is_behind():
                left_ns = to_ns - replica.now_ns()
                if left_ns > 0:
                    await asyncio.sleep(left_ns / NS_PER_S)
                else:
                    advanced |= await replica.advance(to_ns)
    except TimeoutError:
        raise CallFailed(deadline_passed(_LATE)) from None
    return advanced


async def accounts_at(
    replica: Replica, request: GetAccountsRequest, moment_ns: int, deadline_s: float
) -> GetAccountsResponse:
    """Read accounts as of a moment; raises `CallFailed`, with MOMENT_UNKNOWN where they could only be told as of
    another one."""
    await advance(replica, moment_ns, deadline_s)
    if replica.machine.book.last_timestamp_ns >= moment_ns:  # whatever a barrier could bring is later
        request.consistency.CopyFrom(AS_IT_IS)
    response = await get_accounts(replica, request, deadline_s)
    later = await booked_after(replica, request.ids, moment_ns, deadline_s)
    next_ns = min((change.stored_ns for own in later.values() for change in own), default=moment_ns)
    for account, one in zip(request.ids, response.accounts, strict=True):
        changes = [change.by for change in later.get(account, ()) if change.stored_ns <= one.read_at.as_of]
        if one.read_at.as_of < moment_ns or next_ns > moment_ns + NEXT_NS_MAX or None in changes:
            fault = unavailable(Reason.MOMENT_UNKNOWN, _UPDATED if None in changes else _APART)
            raise CallFailed(fault._replace(group=replica.place.group))
        one.read_at.as_of = moment_ns
        if changes and one.HasField("state"):
            _take_back(one.state, Counters(*map(sum, zip(*filter(None, changes), strict=True))))
    return response


def leave_out(later: Collection[Change], until_ns: int, balance: PostedBalance, point: ReadPoint) -> None:
    """Take what was booked after a moment out of a balance by value date, which is true at a point."""
    told = [one.by for one in later if one.by and one.stored_ns <= point.as_of and one.value_ns <= until_ns]
    debits = unsigned(balance.debits_posted) - sum(one.debits_posted for one in told)
    credits = unsigned(balance.credits_posted) - sum(one.credits_posted for one in told)
    balance.CopyFrom(
        PostedBalance(debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits))
    )


async def booked_after(
    replica: Replica, accounts: Collection[bytes], moment_ns: int, deadline_s: float
) -> dict[bytes, list[Change]]:
    """Return what was booked on accounts after a moment, so far; raises `CallFailed`."""
    found, names = defaultdict[bytes, list[Change]](list), frozenset(accounts)
    end, count = replica.machine.book.next_position, ROWS_FIRST
    while end:
        job = partial(_look, replica.machine, names, moment_ns, max(0, end - count), end)
        changes, end = await replica.read(AS_IT_IS, deadline_s, job, is_short=count == ROWS_FIRST)
        for account, change in changes:
            found[account].append(change)
        count = min(4 * count, ROWS_MAX)
    return found


def _look(
    machine: StateMachine, accounts: frozenset[bytes], moment_ns: int, first: int, end: int
) -> tuple[list[tuple[bytes, Change]], int]:
    """Return what rows between two positions booked after a moment, and before which one there may be more, else 0:
    nothing is booked later than it is stored. On the apply thread."""
    loader, positions = machine.loader, np.arange(first, end, dtype=np.uint64)
    rows, lows = loader.stored_at(positions).rows, words_of_ids([*accounts])[:, 0]
    is_later = rows[:, TIMESTAMP] > np.uint64(moment_ns)
    which = np.flatnonzero(is_later & np.isin(rows[:, [DEBIT, CREDIT]], lows).any(axis=1))
    changes = list[tuple[bytes, Change]]()
    if len(which):
        steps = loader.chain_states.step_rows(rows[which], positions[which])
        booked = unpack(loader.booked_at(positions[which]).tobytes())
        of_rows = rows[which, TIMESTAMP].tolist(), steps.sides.tolist(), steps.given_back.tolist()
        for event, stored_ns, sides, back in zip(booked, *of_rows, strict=True):
            has_effect = took_effect(event.outcome) and event.step != Step.RESERVE and not event.is_account_command
            if event.kind == Kind.UPDATE_ACCOUNT and took_effect(event.outcome):
                changes.append((event.debit, Change(stored_ns, stored_ns, None)))
            elif event.timestamp > moment_ns and (has_effect or event.kind == Kind.EXPIRE):
                own = zip((event.debit, event.credit), *_effects(machine, event, sides, joined(back)), strict=True)
                changes += [
                    (account, Change(stored_ns, event.effective_at or event.timestamp, by))
                    for account, group, by in own
                    if group == machine.book.group and account in accounts
                ]
    return changes, first if is_later[0] else 0


def _effects(
    machine: StateMachine, event: Event, sides: list[int], back: int
) -> tuple[list[int], tuple[Counters | None, Counters | None]]:
    """Return the groups that run a row's two accounts, and what it did to each. back: what a step gave back of its
    reservation; other rows do not say that, nor where the reservation's accounts are."""
    amount, kind, loader = event.amount, event.kind, machine.loader
    if kind == Kind.REVERSE:
        return sides, (Counters(credits_posted=amount), Counters(debits_posted=amount))
    if (
        kind in (Kind.COMMIT, Kind.RELEASE, Kind.EXPIRE)
        and event.step == Step.NONE
        and not event.flags & Flag.KEEP_REST
    ):
        name = words_of_ids([event.followed])
        position = loader.positions_of(name).astype(np.uint64)
        hold = loader.stored_at(position).rows
        if kind == Kind.EXPIRE:
            sides = loader.chain_states.step_rows(hold, position).sides[0].tolist()
        elif loader.versions_at(position)[0] < COMMITS_COUNTED:
            return sides, (None, None)
        back = joined(hold[0, 6:8]) - joined(loader.ids.committed(name)[0])
    posted = amount if kind in (Kind.POST, Kind.COMMIT) else 0
    held = {Kind.POST: 0, Kind.RESERVE: amount, Kind.EXPIRE: -amount}.get(Kind(kind), -posted - back)
    return sides, (Counters(posted, 0, held, 0), Counters(0, posted, 0, held))


def _take_back(state: AccountState, by: Counters) -> None:
    """Take changes out of an account's balances."""
    balances, flags = state.balances, sum(state.account.flags)
    for name, change in by._asdict().items():
        getattr(balances, name).CopyFrom(uint128(unsigned(getattr(balances, name)) - change))
    gained = by.credits_posted - by.debits_posted
    is_turned = flags & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    freed = -gained - by.credits_reserved if is_turned else gained - by.debits_reserved
    balances.balance.CopyFrom(int128(signed(balances.balance) - gained))
    balances.available.CopyFrom(int128(signed(balances.available) - freed))
