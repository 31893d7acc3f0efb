"""Accounts and transfers as of a moment that has just passed, which a router asks all groups for: as they are, but for
what the journal's last rows booked later. That costs as much as was logged since, however long their past is.

All groups book a transfer when it was decided, and an expiry at its hold's deadline, whenever they store it."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.outcomes import took_effect
from engine.core.record_objects import Event, unpack
from engine.core.records import CREDIT, DEBIT, TIMESTAMP, Flag, Kind
from engine.core.split.pools import Counters
from engine.formatting import NS_PER_S
from engine.rpc.faults import CallFailed, Reason, deadline_passed, unavailable
from engine.rpc.message_codec import words_of_ids
from engine.service.reading.accounts import Read, read_accounts, take_out, tell_accounts, uncounted
from engine.service.reading.atomic_reads import AS_IT_IS
from engine.service.reading.transfers import as_decided, joined
from engine.service.replica import Replica
from engine.service.writing.clock import BROUGHT_AHEAD_NS_MAX
from engine.storage.state_machine import StateMachine
from engine.storage.sums.day_reservations import COMMITS_COUNTED
from postingengine.amounts import int128, uint128, unsigned
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.statement_pb2 import PostedBalance
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer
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
    event: Event
    """As it is booked."""
    side: int
    """0: the account is its debit account; 1: its credit account."""
    by: Counters | None
    """None: it cannot be taken back. It updated the account, or ended a reservation of an engine that did not count
    what was committed."""
    counts_ns: int = 0
    """Of an account with limits over time: since when the payment counts that the row is, or follows."""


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
    book, group = replica.machine.book, replica.place.group
    await advance(replica, moment_ns, deadline_s)
    if book.last_timestamp_ns >= moment_ns and (book.next_deadline_ns() or 1 << 64) > moment_ns:
        request.consistency.CopyFrom(AS_IT_IS)  # whatever a barrier could bring is later
    read = await read_accounts(replica, request, deadline_s)
    limited = {read.rows[at]["id"].tobytes() for at in read.allowances}
    later, point = await booked_after(replica, request.ids, moment_ns, deadline_s, limited), read.read_at
    next_ns = min((change.stored_ns for own in later.values() for change in own), default=moment_ns)
    if point.as_of < moment_ns or next_ns > moment_ns + NEXT_NS_MAX:
        raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, _APART)._replace(group=group))
    for account, at in zip(request.ids, read.found.tolist(), strict=True):
        for change in (one for one in later.get(account, ()) if one.stored_ns <= point.as_of and at >= 0):
            if change.by is None:
                raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, _UPDATED)._replace(group=group))
            _take_back(read, at, change, change.by)
    point.as_of = moment_ns
    return await tell_accounts(replica, read, deadline_s)


async def transfers_at(
    replica: Replica, told: Sequence[tuple[StoredTransfer, int]], moment_ns: int, deadline_s: float
) -> None:
    """Take out of transfers, each with the time at which it was read, what followed them after a moment; raises
    `CallFailed`. A hold that has only expired since stays so: a quiet group's moment may be older than the call."""
    followed = {
        one.transfer.id: (one, read_ns)
        for one, read_ns in told
        if read_ns > moment_ns and (unsigned(one.reversed) or unsigned(one.committed) or one.HasField("given_back"))
    }
    accounts = {
        name for one, _ in followed.values() for name in (one.transfer.debit_account, one.transfer.credit_account)
    }
    later = await booked_after(replica, accounts, moment_ns, deadline_s) if accounts else {}
    for event, stored_ns in {(one.event, one.stored_ns) for own in later.values() for one in own}:
        one, read_ns = followed.get(event.followed, (None, 0))
        if one is None or stored_ns > read_ns:
            continue
        if event.kind == Kind.REVERSE and one.HasField("reversed"):
            one.reversed.CopyFrom(uint128(unsigned(one.reversed) - event.amount))
        elif event.kind in (Kind.COMMIT, Kind.RELEASE):
            committed = unsigned(one.committed) - event.amount * (event.kind == Kind.COMMIT)
            one.committed.CopyFrom(uint128(committed))
            one.remaining.CopyFrom(uint128(unsigned(one.moved) - committed))
            one.reservation_state, one.expired_everywhere = ReservationState.RESERVATION_STATE_OPEN, False
            one.ClearField("given_back")


def leave_out(later: Collection[Change], until_ns: int, balance: PostedBalance, point: ReadPoint) -> None:
    """Take what was booked after a moment out of a balance by value date, which is true at a point."""
    dated = (one for one in later if (one.event.effective_at or one.event.timestamp) <= until_ns)
    told = [one.by for one in dated if one.by and one.stored_ns <= point.as_of]
    debits = unsigned(balance.debits_posted) - sum(one.debits_posted for one in told)
    credits = unsigned(balance.credits_posted) - sum(one.credits_posted for one in told)
    balance.CopyFrom(
        PostedBalance(debits_posted=uint128(debits), credits_posted=uint128(credits), balance=int128(credits - debits))
    )


async def booked_after(
    replica: Replica, accounts: Collection[bytes], moment_ns: int, deadline_s: float, limited: Collection[bytes] = ()
) -> dict[bytes, list[Change]]:
    """Return what was booked on accounts after a moment, so far; raises `CallFailed`. limited: those of them that have
    limits over time."""
    found, names = defaultdict[bytes, list[Change]](list), frozenset(accounts)
    end, count = replica.machine.book.next_position, ROWS_FIRST
    while end:
        job = partial(_look, replica.machine, names, limited, moment_ns, max(0, end - count), end)
        changes, end = await replica.read(AS_IT_IS, deadline_s, job, is_short=count == ROWS_FIRST)
        for account, change in changes:
            found[account].append(change)
        count = min(4 * count, ROWS_MAX)
    return found


def _look(
    machine: StateMachine, accounts: frozenset[bytes], limited: Collection[bytes], moment_ns: int, first: int, end: int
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
                changes.append((event.debit, Change(stored_ns, event, 0, None)))
            elif (_deadline(machine, event) if event.kind == Kind.EXPIRE else event.timestamp * has_effect) > moment_ns:
                own = zip((event.debit, event.credit), *_effects(machine, event, sides, joined(back)), strict=True)
                changes += [
                    (
                        account,
                        Change(stored_ns, event, side, by, _counts_since(machine, event) if account in limited else 0),
                    )
                    for side, (account, group, by) in enumerate(own)
                    if group == machine.book.group and account in accounts
                ]
    return changes, first if is_later[0] else 0


def _deadline(machine: StateMachine, expiry: Event) -> int:
    """Return when a hold was over, by the time of the group that decided it."""
    loader = machine.loader
    position = loader.positions_of(words_of_ids([expiry.id])).astype(np.uint64)
    rows = loader.stored_at(position).rows
    steps = loader.chain_states.step_rows(rows, position)
    decided = as_decided(loader, rows, steps, loader.chain_states.states(rows, steps), machine.book.group)
    (hold,) = unpack(decided.tobytes())
    return hold.timestamp + hold.timeout_s * NS_PER_S


def _counts_since(machine: StateMachine, event: Event) -> int:
    """Return the time of the first row here of the POST or RESERVE that a row is of, or goes back to.

    Return 0, which is before every day and month, if that transfer is exempt from limits.
    """
    if event.flags & Flag.LIMIT_EXEMPT:
        return 0
    if event.kind in (Kind.POST, Kind.RESERVE) and event.step in (Step.NONE, Step.DECIDE):
        return event.timestamp
    name = event.id if event.kind in (Kind.POST, Kind.RESERVE) else event.followed
    while (position := machine.loader.positions_of(words_of_ids([name])))[0] >= 0:
        (event,) = unpack(machine.loader.stored_at(position.astype(np.uint64)).rows.tobytes())
        if event.kind != Kind.COMMIT:
            break
        name = event.followed
    return 0 if event.flags & Flag.LIMIT_EXEMPT else event.timestamp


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


def _take_back(read: Read, at: int, change: Change, by: Counters) -> None:
    """Take a change out of an account's balances, and of what counts against its limits over time."""
    take_out(read, at, by)
    if both := read.allowances.get(at):
        counted = -sum(by) if change.event.kind == Kind.REVERSE else sum(by)
        both[change.side] = uncounted(both[change.side], counted, change.counts_ns)
