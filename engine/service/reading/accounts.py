"""GetAccounts: reads accounts and balances from the ledger state, with the log position at which they were read.

Funds that an undecided cross-group transaction has prepared are not reported as a reservation. The read shows the
account as if the transaction had not started, just as a transfer within a group is never seen half done. A stale read
does not wait for decisions, so it reports prepared funds in separate fields and excludes them from the available
amount.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from engine.core import velocity_limits
from engine.core.ledger_state import LedgerState, find_velocity_rows
from engine.core.limit_zones import BUSINESS_DAYS
from engine.core.record_objects import unpack
from engine.core.records import ACCOUNT_DTYPE, COUNTER_MODULUS, AccountFlag, Words
from engine.core.split.buckets import is_share_id
from engine.core.split.pools import AccountCounters
from engine.rpc.batch import require_count
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    NOT_FOUND,
    CallFailed,
    Fault,
    Reason,
    fault_to_status,
    invalid,
    with_item_index,
)
from engine.rpc.large_responses import append_with_yields
from engine.rpc.message_codec import ID_BYTES, LIMIT_FIELDS, encode_available, id_or_empty, ids_to_words
from engine.service.account_metadata import fill_account_metadata
from engine.service.reading.atomic_reads import CURRENT_STATE, fill_in_texts, read_atomically
from engine.service.replica import Replica
from engine.storage.state_machine import StateMachine
from postingengine.amounts import int128, uint128
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountState, Allowance, Balances, Limits
from postingengine.v1.account_pb2 import AccountFlag as AccountFlagMessage
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse
from postingengine.v1.types_pb2 import ReadPoint

IDS_PER_JOB_MAX: Final = 1024
"""Maximum ids that one job on the apply thread looks up in the journal, so that a large read does not delay posting."""
SHORT_IDS_MAX: Final = 64
"""Maximum number of ids in a short read, which may run on the event loop while the apply thread is idle."""
_FLAG_BITS: Final = tuple(cast("AccountFlagMessage", int(flag)) for flag in AccountFlag)
_RESERVED_WORD: Final = 6
"""Index of the first 64-bit word of the reserved amounts in an account's row of the account table.

The order is debits low, debits high, credits low, credits high.
"""
_COUNTERS: Final = ("debits_posted", "credits_posted", "debits_reserved", "credits_reserved")


class LimitPeriods(NamedTuple):
    """The day and month that an account's velocity limits count at the time of a read. Times are nanoseconds UTC."""

    time_zone: str
    now_ns: int
    day_until_ns: int
    month_until_ns: int


class AccountSnapshot(NamedTuple):
    """A copy of the mutable state of the requested accounts, taken at one log index."""

    row_indexes: npt.NDArray[np.int64]
    """For each requested id, its index in `rows`. -1 means unknown, and -2 means that another group owns the
    account.
    """
    rows: npt.NDArray[np.void]
    """The copied account rows, with dtype `ACCOUNT_DTYPE`."""
    prepared: Words | None
    """For stale reads, the amounts that undecided transactions have prepared on each account, shape (m, 4): debits low
    and high, then credits low and high.
    """
    creations: Words
    """The journal row that created each account, shape (accounts, 16).

    A large response is built in chunks, and this field covers only the accounts of the next chunk.
    """
    read_at: ReadPoint
    limits: dict[int, list[velocity_limits.VelocityLimit]]
    """The debit and credit velocity limits, by index in `rows`, of the accounts that have any."""
    periods: dict[int, LimitPeriods]
    """The current day and month of each account that has velocity limits, by index in `rows`."""


async def get_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> GetAccountsResponse:
    """Serve GetAccounts.

    Raises `CallFailed` if the request is invalid, or if this replica cannot provide the requested consistency.
    """
    return await build_accounts_response(replica, await read_accounts(replica, request, deadline_s), deadline_s)


async def read_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> AccountSnapshot:
    """Copy the mutable state of the requested accounts in a single job on the apply thread. Raises `CallFailed`."""
    require_ids(request.ids)
    ids, is_stale = ids_to_words(request.ids), request.consistency.WhichOneof("level") == "stale"
    locate = partial(_locate_accounts, replica, request, ids)
    job = partial(_copy_accounts, replica, locate, is_stale=is_stale)
    return await read_atomically(
        replica, request.consistency, deadline_s, locate, job, is_short=len(ids) <= SHORT_IDS_MAX
    )


async def build_accounts_response(
    replica: Replica, snapshot: AccountSnapshot, deadline_s: float
) -> GetAccountsResponse:
    """Build the GetAccounts response from copied account state, adding each account's reference and metadata.

    Raises `CallFailed`.
    """
    response = GetAccountsResponse()
    await append_with_yields(response.accounts.append, _build_results(snapshot, 0, replica.identity.group))
    for first_item in range(IDS_PER_JOB_MAX, len(snapshot.row_indexes), IDS_PER_JOB_MAX):
        load_creations = partial(
            _load_creation_rows,
            replica.machine,
            snapshot.rows,
            snapshot.row_indexes[first_item : first_item + IDS_PER_JOB_MAX],
        )
        snapshot = snapshot._replace(creations=await replica.read(CURRENT_STATE, deadline_s, load_creations))
        await append_with_yields(response.accounts.append, _build_results(snapshot, first_item, replica.identity.group))
    await fill_in_texts(replica, (result.state.account for result in response.accounts), deadline_s)
    await fill_account_metadata(replica, (result.state.account for result in response.accounts), deadline_s)
    return response


def require_ids(ids: Sequence[bytes]) -> None:
    """Raise `CallFailed` unless there are 1 to 8190 ids of 16 bytes."""
    require_count(len(ids), "ids")
    for item, identity in enumerate(ids):
        if len(identity) != ID_BYTES:
            message = f"ids[{item}] has {len(identity)} bytes; an id has {ID_BYTES}"
            raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids", item=item))


def subtract_change(snapshot: AccountSnapshot, row_index: int, delta: AccountCounters) -> None:
    """Subtract the debits and credits in `delta` from one account's copied balances."""
    for name, change in delta._asdict().items():
        high, low = divmod((_read_amount(snapshot.rows[row_index], name) - change) % COUNTER_MODULUS, 1 << 64)
        snapshot.rows[name + "_high"][row_index], snapshot.rows[name + "_low"][row_index] = high, low


def _build_balances(row: npt.NDArray[np.void], prepared_funds: Words | None) -> Balances:
    """Return the balances of an account, given its row of dtype `ACCOUNT_DTYPE`."""
    debits, credits, debits_reserved, credits_reserved = (_read_amount(row, name) for name in _COUNTERS)
    debits_low, debits_high, credits_low, credits_high = (
        (0, 0, 0, 0) if prepared_funds is None else prepared_funds.tolist()
    )
    debits_prepared, credits_prepared = debits_low | debits_high << 64, credits_low | credits_high << 64
    # A share account has no overdraft. It uses the overdraft words to count the amounts that reservations returned.
    limit = 0 if int(row["flags"]) & AccountFlag.SHARE.value else _read_amount(row, "overdraft")
    available = credits - debits - debits_reserved - debits_prepared + limit
    if int(row["flags"]) & AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS.value:
        available = debits - credits - credits_reserved - credits_prepared + limit
    return Balances(
        debits_posted=uint128(debits),
        credits_posted=uint128(credits),
        debits_reserved=uint128(debits_reserved),
        credits_reserved=uint128(credits_reserved),
        balance=int128(credits - debits),
        available=encode_available(available),
        debits_under_way=None if prepared_funds is None else uint128(debits_prepared),
        credits_under_way=None if prepared_funds is None else uint128(credits_prepared),
    )


def account_rows_at(machine: StateMachine, positions: npt.NDArray[np.uint64]) -> Words:
    """Return the journal rows at `positions`, in the same order, shape (m, 16). Runs on the apply thread."""
    sorted_positions, index = np.unique(positions, return_inverse=True)
    return machine.loader.stored_rows_at(sorted_positions).rows[index]


def copy_without_prepared_funds(book: LedgerState, accounts: npt.NDArray[np.int64]) -> Words:
    """Return a copy of the given account rows whose reserved amounts exclude the funds prepared by undecided
    transactions.

    Runs on the apply thread.
    """
    rows, prepared_funds = book.account_rows()[accounts], book.tables.in_doubt[accounts]
    if prepared_funds.any():
        for low in (0, 2):
            column = _RESERVED_WORD + low
            borrow = rows[:, column] < prepared_funds[:, low]
            rows[:, column] -= prepared_funds[:, low]
            rows[:, column + 1] -= prepared_funds[:, low + 1] + borrow
    return rows


def _locate_accounts(replica: Replica, request: GetAccountsRequest, ids: Words) -> npt.NDArray[np.int64]:
    """Return each id's row in the account table, or a negative number. Runs on the apply thread.

    Share accounts, the internal accounts paired with the buckets of split accounts, are visible only if the request
    sets `with_buckets`.
    """
    book = replica.machine.book
    row_indexes = book.locate_accounts(ids)
    if request.with_buckets and (
        shares := [item for item, account_id in enumerate(request.ids) if is_share_id(account_id)]
    ):
        row_indexes[shares] = book.find_accounts(ids[shares])
    return row_indexes


def _copy_accounts(replica: Replica, find: Callable[[], npt.NDArray[np.int64]], *, is_stale: bool) -> AccountSnapshot:
    """Copy the accounts that `find` locates, with their velocity limits. Runs on the apply thread."""
    machine, row_indexes = replica.machine, find()
    local_items = np.flatnonzero(row_indexes >= 0)
    rows = copy_without_prepared_funds(machine.book, row_indexes[local_items]).reshape(-1).view(ACCOUNT_DTYPE)
    prepared_funds = machine.book.tables.in_doubt[row_indexes[local_items]] if is_stale else None
    row_indexes[local_items] = np.arange(len(local_items))
    book, limits_by_row, periods = machine.book, {}, {}
    if book.velocity_row_count and len(
        limited_rows := np.flatnonzero(rows["flags"] & sum(velocity_limits.VELOCITY_FLAGS))
    ):
        limit_rows = book.tables.velocity_rows[find_velocity_rows(rows.view(np.uint64).reshape(len(rows), -1))]
        for row_index, sides in zip(
            limited_rows.tolist(), limit_rows.reshape(len(limited_rows), 2, -1).tolist(), strict=True
        ):
            limits_by_row[row_index] = [
                limit if is_stale else _without_undecided(limit)
                for limit in map(velocity_limits.decode_velocity_row, sides)
            ]
        now_ns = max(replica.now_ns(), book.last_timestamp_ns)
        zones = (rows["flags"][limited_rows] >> velocity_limits.ZONE_SHIFT).tolist()
        names = [BUSINESS_DAYS, *(zone.name for zone in book.zones)]
        by_zone = {zone: LimitPeriods(names[zone], now_ns, *book.find_period_ends(now_ns, zone)) for zone in set(zones)}
        periods = {row: by_zone[zone] for row, zone in zip(limited_rows.tolist(), zones, strict=True)}
    creations = _load_creation_rows(machine, rows, row_indexes[:IDS_PER_JOB_MAX])
    return AccountSnapshot(row_indexes, rows, prepared_funds, creations, replica.read_point(), limits_by_row, periods)


def _without_undecided(limit: velocity_limits.VelocityLimit) -> velocity_limits.VelocityLimit:
    """Return a velocity limit whose spent totals exclude undecided cross-group transactions.

    Those transactions started after the read request arrived, and the reported balances exclude them too.
    """
    return subtract_from_limit(limit, limit.undecided, limit.day.since_ns)


def subtract_from_limit(
    limit: velocity_limits.VelocityLimit, amount: int, since_ns: int
) -> velocity_limits.VelocityLimit:
    """Return a velocity limit with `amount` removed from its day total and its month total.

    A period that began after `since_ns` never counted the amount, and is unchanged.
    """
    day, month = (
        period._replace(spent=max(0, period.spent - amount)) if since_ns >= period.since_ns else period
        for period in (limit.day, limit.month)
    )
    return limit._replace(day=day, month=month)


def _load_creation_rows(machine: StateMachine, rows: npt.NDArray[np.void], row_indexes: npt.NDArray[np.int64]) -> Words:
    return account_rows_at(machine, rows["position"][row_indexes[row_indexes >= 0]])


def _build_results(snapshot: AccountSnapshot, first_item: int, group: int) -> Iterator[AccountAnswer]:
    creations = iter(snapshot.creations)
    for offset, row_index in enumerate(snapshot.row_indexes[first_item : first_item + IDS_PER_JOB_MAX].tolist()):
        if row_index >= 0:
            prepared_funds = None if snapshot.prepared is None else snapshot.prepared[row_index]
            state = _build_account_state(snapshot.rows[row_index], prepared_funds, next(creations))
            for side, limit in enumerate(snapshot.limits.get(row_index, ())):
                if int(snapshot.rows[row_index]["flags"]) & velocity_limits.VELOCITY_FLAGS[side]:
                    _add_velocity_limit(state, side, limit, snapshot.periods[row_index])
            yield AccountAnswer(state=state, read_at=snapshot.read_at)
        else:
            fault = with_item_index(
                placed_elsewhere_fault(group, "ids") if row_index < -1 else _NOT_FOUND, first_item + offset
            )
            yield AccountAnswer(fault=fault_to_status(fault), read_at=snapshot.read_at)


def _add_velocity_limit(
    state: AccountState, side: int, limit: velocity_limits.VelocityLimit, periods: LimitPeriods
) -> None:
    """Add the velocity limits of an account's debits (side 0) or credits (side 1), and their remaining amounts, to
    `state`.
    """
    limits = {
        name: maximum
        for name, maximum in zip(LIMIT_FIELDS, limit.limits, strict=True)
        if maximum != velocity_limits.NO_LIMIT
    }
    if not limits:
        return
    now_ns = periods.now_ns
    spent_by_limit = {"day_max": limit.day.spent_at(now_ns), "month_max": limit.month.spent_at(now_ns)}
    remaining_by_limit = {
        name: max(0, limits[name] - spent_by_limit[name]) for name in spent_by_limit if name in limits
    }
    usage = Allowance(
        left_today=uint128(min(remaining_by_limit.values())) if remaining_by_limit else None,
        left_this_month=uint128(remaining_by_limit["month_max"]) if "month_max" in remaining_by_limit else None,
        spent_today=uint128(spent_by_limit["day_max"]),
        spent_this_month=uint128(spent_by_limit["month_max"]),
        next_day_at=periods.day_until_ns + 1,
        next_month_at=max(periods.month_until_ns, limit.month.until_ns) + 1,
        counts_from=limit.month.since_ns if now_ns <= limit.month.until_ns else now_ns,
    )
    account, balances = state.account, state.balances
    account.limits_time_zone = periods.time_zone
    limits_message = Limits(**{name: uint128(maximum) for name, maximum in limits.items()})
    (account.credit_limits if side else account.debit_limits).CopyFrom(limits_message)
    (balances.credit_allowance if side else balances.debit_allowance).CopyFrom(usage)


def _build_account_state(row: npt.NDArray[np.void], prepared_funds: Words | None, creation: Words) -> AccountState:
    (creation_event,) = unpack(creation.tobytes())
    flags = int(row["flags"])
    return AccountState(
        account=Account(
            id=row["id"].tobytes(),
            ledger=int(row["ledger"]),
            code=int(row["code"]),
            flags=[flag for flag in _FLAG_BITS if flag & flags],
            overdraft_limit=uint128(_read_amount(row, "overdraft")),
            reference=id_or_empty(creation_event.reference),
        ),
        version=int(row["version"]),
        created_at=int(row["created_at"]),
        balances=_build_balances(row, prepared_funds),
    )


def _read_amount(row: npt.NDArray[np.void], name: str) -> int:
    return int(row[name + "_low"]) | int(row[name + "_high"]) << 64


_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, "there is no account with that id", field="ids")


def placed_elsewhere_fault(group: int, field: str) -> Fault:
    """Return the fault for an account that another group owns."""
    message = f"this account is not placed in group {group}; send the request to a router"
    return Fault(FAILED_PRECONDITION, Reason.PLACED_ELSEWHERE, message, field=field)


# After resharding, counting a group's accounts is slow, so it runs on a worker thread and does not block the event
# loop.


async def wait_for_account_count(book: LedgerState) -> None:
    """Wait until the number of accounts that this group owns has been computed and cached."""
    if not book.is_local_count_cached:
        await asyncio.to_thread(getattr, book, "local_account_count")
