"""GetAccounts: balances from the book, with what they are true at.

What a transaction between groups has secured until it is decided is no hold of anybody's. It is shown as if it had not
begun, as nobody ever sees a transfer within a group half done. A stale read, which does not wait for the decision,
tells it apart from holds: no limit check may spend it.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from engine.core import velocity_limits
from engine.core.ledger_state import Book, allowances_of
from engine.core.limit_zones import BUSINESS_DAYS
from engine.core.record_objects import unpack
from engine.core.records import ACCOUNT, TURN, AccountFlag, Words
from engine.core.split.buckets import is_share_id
from engine.core.split.pools import Counters
from engine.rpc.batch import require_count
from engine.rpc.faults import FAILED_PRECONDITION, NOT_FOUND, CallFailed, Fault, Reason, at_item, invalid, status_of
from engine.rpc.message_codec import ID_BYTES, LIMIT_FIELDS, id_if_any, words_of_ids
from engine.service.account_metadata import tell_beside
from engine.service.reading.atomic_reads import AS_IT_IS, read_whole, tell_texts
from engine.service.replica import Replica
from engine.storage.state_machine import StateMachine
from postingengine.amounts import int128, uint128
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountState, Allowance, Balances, Limits
from postingengine.v1.account_pb2 import AccountFlag as AccountFlagMessage
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import ReadPoint

IDS_PER_JOB_MAX: Final = 1024
"""Looked up in the journal in one go on the apply thread; between two goes it applies."""
SHORT_IDS_MAX: Final = 64
"""What reads no more is short."""
_RESERVED: Final = 6
"""Word of an account's row: debits reserved, low and high, then credits."""
_COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")


class Periods(NamedTuple):
    """The day and month that an account's limits count at the time of a read. Times are nanoseconds UTC."""

    time_zone: str
    now_ns: int
    day_until_ns: int
    month_until_ns: int


class Read(NamedTuple):
    """Some accounts at one moment."""

    found: npt.NDArray[np.int64]
    """Per id: which of `rows`; -1 unknown, -2 of another group."""
    rows: npt.NDArray[np.void]
    """Dtype `ACCOUNT`."""
    under_way: Words | None
    """Of stale reads: what is secured on them, debits low and high, then credits; shape (m, 4)."""
    creations: Words
    """The CREATE_ACCOUNT rows of those that are told next, shape (k, 16)."""
    read_at: ReadPoint
    allowances: dict[int, list[velocity_limits.Allowance]]
    """Of those of `rows` that have any: both."""
    periods: dict[int, Periods]
    """The current day and month of each account in `allowances`."""


async def get_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> GetAccountsResponse:
    """Read accounts; raises `CallFailed` if the request is not valid, or no read that fresh is possible here."""
    return await tell_accounts(replica, await read_accounts(replica, request, deadline_s), deadline_s)


async def read_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> Read:
    """Copy all that changes of accounts, in one job; raises `CallFailed`."""
    require_ids(request.ids)
    ids, is_stale = words_of_ids(request.ids), request.consistency.WhichOneof("level") == "stale"
    placed = partial(_places, replica, request, ids)
    job = partial(_read, replica, placed, is_stale=is_stale)
    return await read_whole(replica, request.consistency, deadline_s, placed, job, is_short=len(ids) <= SHORT_IDS_MAX)


async def tell_accounts(replica: Replica, read: Read, deadline_s: float) -> GetAccountsResponse:
    """Return what was copied, with what never changes; raises `CallFailed`."""
    response = GetAccountsResponse(accounts=_answers(read, 0, replica.place.group))
    for first in range(IDS_PER_JOB_MAX, len(read.found), IDS_PER_JOB_MAX):
        more = partial(_creations, replica.machine, read.rows, read.found[first : first + IDS_PER_JOB_MAX])
        read = read._replace(creations=await replica.read(AS_IT_IS, deadline_s, more))
        response.accounts.extend(_answers(read, first, replica.place.group))
    await tell_texts(replica, (one.state.account for one in response.accounts), deadline_s)
    await tell_beside(replica, (one.state.account for one in response.accounts), deadline_s)
    return response


def require_ids(ids: Sequence[bytes]) -> None:
    """Raise `CallFailed` unless there are 1 to 8190 ids of 16 bytes."""
    require_count(len(ids), "ids")
    for item, identity in enumerate(ids):
        if len(identity) != ID_BYTES:
            message = f"ids[{item}] has {len(identity)} bytes; an id has {ID_BYTES}"
            raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids", item=item))


def take_out(read: Read, at: int, by: Counters) -> None:
    """Take a change out of the copy of an account."""
    for name, change in by._asdict().items():
        high, low = divmod((_amount(read.rows[at], name) - change) % TURN, 1 << 64)
        read.rows[name + "_high"][at], read.rows[name + "_low"][at] = high, low


def _balances_of(row: npt.NDArray[np.void], under_way: Words | None) -> Balances:
    """Return what an account, one row of dtype `ACCOUNT`, holds."""
    debits, credits, debits_held, credits_held = (_amount(row, name) for name in _COUNTERS)
    debits_low, debits_high, credits_low, credits_high = (0, 0, 0, 0) if under_way is None else under_way.tolist()
    debits_secured, credits_secured = debits_low | debits_high << 64, credits_low | credits_high << 64
    # A share account has no overdraft: it counts in these words what reservations gave back.
    limit = 0 if int(row["flags"]) & AccountFlag.SHARE else _amount(row, "overdraft")
    available = credits - debits - debits_held - debits_secured + limit
    if int(row["flags"]) & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS:
        available = debits - credits - credits_held - credits_secured + limit
    return Balances(
        debits_posted=uint128(debits),
        credits_posted=uint128(credits),
        debits_reserved=uint128(debits_held),
        credits_reserved=uint128(credits_held),
        balance=int128(credits - debits),
        available=int128(available),
        debits_under_way=None if under_way is None else uint128(debits_secured),
        credits_under_way=None if under_way is None else uint128(credits_secured),
    )


def account_rows_at(machine: StateMachine, positions: npt.NDArray[np.uint64]) -> Words:
    """Return journal rows by position, shape (m, 16), in the order asked. On the apply thread."""
    ascending, index = np.unique(positions, return_inverse=True)
    return machine.loader.stored_at(ascending).rows[index]


def without_open_chains(book: Book, accounts: npt.NDArray[np.int64]) -> Words:
    """Return a copy of accounts, by their rows, with nothing reserved but for reservations. On the apply thread."""
    rows, secured = book.account_rows()[accounts], book.tables.in_doubt[accounts]
    if secured.any():
        for low in (0, 2):
            at = _RESERVED + low
            borrow = rows[:, at] < secured[:, low]
            rows[:, at] -= secured[:, low]
            rows[:, at + 1] -= secured[:, low + 1] + borrow
    return rows


def _places(replica: Replica, request: GetAccountsRequest, ids: Words) -> npt.NDArray[np.int64]:
    """Find accounts; for who asks for buckets also share accounts, which are unknown to others. On the apply thread."""
    book = replica.machine.book
    placed = book.place_accounts(ids)
    if request.with_buckets and (shares := [item for item, one in enumerate(request.ids) if is_share_id(one)]):
        placed[shares] = book.find_accounts(ids[shares])
    return placed


def _read(replica: Replica, find: Callable[[], npt.NDArray[np.int64]], *, is_stale: bool) -> Read:
    """Copy what is asked for. On the apply thread."""
    machine, placed = replica.machine, find()
    here = np.flatnonzero(placed >= 0)
    rows = without_open_chains(machine.book, placed[here]).reshape(-1).view(ACCOUNT)
    under_way = machine.book.tables.in_doubt[placed[here]] if is_stale else None
    placed[here] = np.arange(len(here))
    book, pairs, periods = machine.book, {}, {}
    if book.allowance_count and len(counted := np.flatnonzero(rows["flags"] & sum(velocity_limits.COUNTED))):
        words = book.tables.allowances[allowances_of(rows.view(np.uint64).reshape(len(rows), -1))]
        for at, both in zip(counted.tolist(), words.reshape(len(counted), 2, -1).tolist(), strict=True):
            pairs[at] = [own if is_stale else _decided(own) for own in map(velocity_limits.allowance_in, both)]
        now_ns = max(replica.now_ns(), book.last_timestamp_ns)
        zones = (rows["flags"][counted] >> velocity_limits.ZONE_SHIFT).tolist()
        names = [BUSINESS_DAYS, *(zone.name for zone in book.zones)]
        by_zone = {zone: Periods(names[zone], now_ns, *book.periods_at(now_ns, zone)) for zone in set(zones)}
        periods = {row: by_zone[zone] for row, zone in zip(counted.tolist(), zones, strict=True)}
    creations = _creations(machine, rows, placed[:IDS_PER_JOB_MAX])
    return Read(placed, rows, under_way, creations, replica.read_point(), pairs, periods)


def _decided(own: velocity_limits.Allowance) -> velocity_limits.Allowance:
    """Return an allowance without what is under way, as balances are told: that has begun since the read came."""
    return uncounted(own, own.undecided, own.day.since_ns)


def uncounted(own: velocity_limits.Allowance, amount: int, since_ns: int) -> velocity_limits.Allowance:
    """Return an allowance without an amount, in its day and month if they had begun when that came to count."""
    day, month = (
        one._replace(spent=max(0, one.spent - amount)) if since_ns >= one.since_ns else one
        for one in (own.day, own.month)
    )
    return own._replace(day=day, month=month)


def _creations(machine: StateMachine, rows: npt.NDArray[np.void], found: npt.NDArray[np.int64]) -> Words:
    return account_rows_at(machine, rows["position"][found[found >= 0]])


def _answers(read: Read, first_item: int, group: int) -> "list[AccountAnswer]":
    answers, creations = [], iter(read.creations)
    for number, at in enumerate(read.found[first_item : first_item + IDS_PER_JOB_MAX].tolist()):
        if at >= 0:
            under_way = None if read.under_way is None else read.under_way[at]
            state = _state(read.rows[at], under_way, next(creations))
            for side, own in enumerate(read.allowances.get(at, ())):
                if int(read.rows[at]["flags"]) & velocity_limits.COUNTED[side]:
                    _tell_allowance(state, side, own, read.periods[at])
            answers.append(AccountAnswer(state=state, read_at=read.read_at))
        else:
            fault = at_item(not_here(group, "ids") if at < -1 else _NOT_FOUND, first_item + number)
            answers.append(AccountAnswer(fault=status_of(fault), read_at=read.read_at))
    return answers


def _tell_allowance(state: AccountState, side: int, own: velocity_limits.Allowance, periods: Periods) -> None:
    """Say which limits over time an account's debits (side 0) or credits have, and what they leave."""
    limits = {
        name: most for name, most in zip(LIMIT_FIELDS, own.limits, strict=True) if most != velocity_limits.NO_LIMIT
    }
    if not limits:
        return
    now_ns = periods.now_ns
    spent = {"day_max": own.day.spent_at(now_ns), "month_max": own.month.spent_at(now_ns)}
    left = {name: max(0, limits[name] - spent[name]) for name in spent if name in limits}
    told = Allowance(
        left_today=uint128(min(left.values())) if left else None,
        left_this_month=uint128(left["month_max"]) if "month_max" in left else None,
        spent_today=uint128(spent["day_max"]),
        spent_this_month=uint128(spent["month_max"]),
        next_day_at=periods.day_until_ns + 1,
        next_month_at=max(periods.month_until_ns, own.month.until_ns) + 1,
        counts_from=own.month.since_ns if now_ns <= own.month.until_ns else now_ns,
    )
    account, balances = state.account, state.balances
    account.limits_time_zone = periods.time_zone
    named = Limits(**{name: uint128(most) for name, most in limits.items()})
    (account.credit_limits if side else account.debit_limits).CopyFrom(named)
    (balances.credit_allowance if side else balances.debit_allowance).CopyFrom(told)


def _state(row: npt.NDArray[np.void], under_way: Words | None, creation: Words) -> AccountState:
    (created,) = unpack(creation.tobytes())
    flags = int(row["flags"])
    return AccountState(
        account=Account(
            id=row["id"].tobytes(),
            ledger=int(row["ledger"]),
            code=int(row["code"]),
            flags=[cast("AccountFlagMessage", int(flag)) for flag in AccountFlag if flag & flags],
            overdraft_limit=uint128(_amount(row, "overdraft")),
            reference=id_if_any(created.reference),
        ),
        version=int(row["version"]),
        created_at=int(row["created_at"]),
        balances=_balances_of(row, under_way),
    )


def _amount(row: npt.NDArray[np.void], name: str) -> int:
    return int(row[name + "_low"]) | int(row[name + "_high"]) << 64


_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, "there is no account of that id", field="ids")


def not_here(group: int, field: str) -> Fault:
    """Return the fault of an account that another group owns."""
    message = f"this account is not placed in group {group}; ask a router"
    return Fault(FAILED_PRECONDITION, Reason.PLACED_ELSEWHERE, message, field=field)


# Counting accounts where some have gone to another group: whoever then tells how many there are holds up nobody.


async def counted(book: Book) -> None:
    """Return once `Book.accounts_here` is at hand."""
    if not book.has_counted:
        await asyncio.to_thread(getattr, book, "accounts_here")
