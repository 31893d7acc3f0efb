"""GetAccounts: reads accounts and balances from the ledger state, with the log position at which they were read.

Funds that an undecided cross-group transaction has prepared are not reported as a reservation. The read shows the
account as if the transaction had not started, just as a transfer within a group is never seen half done. A stale read
does not wait for decisions, so it reports prepared funds in separate fields and excludes them from the available
amount.
"""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts import velocity_limits
from engine.core.accounts.controls import CONTROLLED_FLAG, decode_control_row
from engine.core.accounts.limit_zones import BUSINESS_DAYS
from engine.core.bounds import ID_BYTES
from engine.core.formats.records import ACCOUNT_DTYPE, COUNTER_MODULUS, DEBITS_RESERVED, REFERENCE, Words
from engine.core.formats.texts import decode_pairs, may_have_text
from engine.core.ledger_state import LedgerState, find_velocity_rows
from engine.core.split.buckets import is_share_id
from engine.core.split.pools import AccountCounters
from engine.messages.batch import require_count
from engine.messages.message_codec import ids_to_words
from engine.messages.texts import expand_texts
from engine.reading.large_responses import MESSAGES_PER_YIELD
from engine.rpc.faults import (
    CallFailed,
    Reason,
    invalid,
)
from engine.rpc.wire.accounts import AccountSnapshot, LimitPeriods, encode_accounts
from engine.service.reading.atomic_reads import CURRENT_STATE, read_atomically
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from postingengine.common.account_settings import LABELS
from postingengine.v1.account_pb2 import Account
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetAccountsResponse

IDS_PER_JOB_MAX: Final = 1024
"""Maximum ids that one job on the apply thread looks up in the journal, so that a large read does not delay posting."""
BATCH_IDS_MAX: Final = 256
"""Maximum number of accounts in a batch's job, so that the job delays payments by only about a millisecond."""
SHORT_IDS_MAX: Final = 64
"""Maximum number of ids in a short read, which may run on the event loop while the apply thread is idle."""


async def get_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> GetAccountsResponse:
    """Serve GetAccounts.

    Raises `CallFailed` if the request is invalid, or if this replica cannot provide the requested consistency.
    """
    return await build_accounts_response(replica, await read_accounts(replica, request, deadline_s), deadline_s)


async def read_accounts(replica: Replica, request: GetAccountsRequest, deadline_s: float) -> AccountSnapshot:
    """Copy the mutable state of the requested accounts in a single job on the apply thread. Raises `CallFailed`."""
    require_ids(request.ids)
    ids, is_stale = request.ids[:], request.consistency.HasField("stale")
    locate = partial(locate_accounts, replica, ids, range(len(ids) if request.with_buckets else 0))

    def job() -> AccountSnapshot:
        rows = locate()
        is_busy = len(replica.machine.open_queries.find_transactions_on(rows)) > 0
        return copy_accounts(replica, rows, is_stale=is_stale)._replace(has_open_transactions=is_busy)

    return await read_atomically(
        replica, request.consistency, deadline_s, locate, job, is_short=len(ids) <= SHORT_IDS_MAX
    )


async def build_accounts_response(
    replica: Replica, snapshot: AccountSnapshot, deadline_s: float
) -> GetAccountsResponse:
    """Build the GetAccounts response from copied account state, adding each account's reference and metadata.

    Raises `CallFailed`.
    """
    return GetAccountsResponse.FromString(await encode_response(replica, snapshot, deadline_s))


async def encode_response(replica: Replica, snapshot: AccountSnapshot, deadline_s: float) -> bytes:
    """Serialize a response of any size, and let other work run between its parts. Raises `CallFailed`."""
    results, count = list[bytes](), len(snapshot.row_indexes)
    for first_item in range(0, count, MESSAGES_PER_YIELD):
        if first_item % IDS_PER_JOB_MAX:
            await asyncio.sleep(0)
        elif first_item:
            row_indexes = snapshot.row_indexes[first_item : first_item + IDS_PER_JOB_MAX]
            load_texts = partial(_load_texts, replica.machine, snapshot.rows, row_indexes[row_indexes >= 0])
            texts, redacted_rows = await replica.read(CURRENT_STATE, deadline_s, load_texts)
            snapshot = snapshot._replace(texts=texts, redacted_rows=redacted_rows)
        results += encode_accounts(
            snapshot, first_item, [*range(first_item, min(first_item + MESSAGES_PER_YIELD, count))]
        )
    return b"".join(results)


def require_ids(ids: Sequence[bytes]) -> None:
    """Raise `CallFailed` unless there are 1 to 8190 ids of 16 bytes."""
    require_count(len(ids), "ids")
    for item, identity in enumerate(ids):
        if len(identity) != ID_BYTES:
            message = f"ids[{item}] must be {ID_BYTES} bytes; got {len(identity)} bytes"
            raise CallFailed(invalid(Reason.ID_LENGTH_INVALID, message, field="ids", item=item))


def subtract_change(snapshot: AccountSnapshot, row_index: int, delta: AccountCounters) -> None:
    """Subtract the debits and credits in `delta` from one account's copied balances."""
    for name, change in delta._asdict().items():
        high, low = divmod((_read_amount(snapshot.rows[row_index], name) - change) % COUNTER_MODULUS, 1 << 64)
        snapshot.rows[name + "_high"][row_index], snapshot.rows[name + "_low"][row_index] = high, low


def copy_without_prepared_funds(ledger_state: LedgerState, accounts: npt.NDArray[np.int64]) -> Words:
    """Return a copy of the given account rows whose reserved amounts exclude the funds prepared by undecided
    transactions.

    Runs on the apply thread.
    """
    rows, prepared_funds = ledger_state.account_rows().take(accounts, 0), ledger_state.tables.in_doubt.take(accounts, 0)
    if np.count_nonzero(prepared_funds):
        for low in (0, 2):
            column = DEBITS_RESERVED + low
            borrow = rows[:, column] < prepared_funds[:, low]
            rows[:, column] -= prepared_funds[:, low]
            rows[:, column + 1] -= prepared_funds[:, low + 1] + borrow
    return rows


def locate_accounts(replica: Replica, ids: Sequence[bytes], bucket_items: Sequence[int]) -> npt.NDArray[np.int64]:
    """Return each id's row in the account table, or a negative number. Runs on the apply thread.

    Share accounts, the internal accounts paired with the buckets of split accounts, are visible only at the indexes
    `bucket_items`, whose requests have set `with_buckets`.
    """
    ledger_state, words = replica.machine.ledger_state, ids_to_words(ids)
    row_indexes = ledger_state.locate_accounts(words)
    if shares := [item for item in bucket_items if is_share_id(ids[item])]:
        row_indexes[shares] = ledger_state.find_accounts(words[shares])
    return row_indexes


def copy_accounts(
    replica: Replica, row_indexes: npt.NDArray[np.int64], *, is_stale: bool, with_texts: bool = True
) -> AccountSnapshot:
    """Copy located accounts with their velocity limits, and overwrite `row_indexes`. Runs on the apply thread."""
    machine = replica.machine
    local_items = slice(None) if min(row_indexes.tolist(), default=0) >= 0 else row_indexes >= 0
    table_indexes = row_indexes[local_items].copy()
    rows = np.ndarray(
        len(table_indexes), ACCOUNT_DTYPE, copy_without_prepared_funds(machine.ledger_state, table_indexes)
    )
    prepared_funds = machine.ledger_state.tables.in_doubt[table_indexes] if is_stale else None
    balance_maxima = _read_balance_maxima(machine.ledger_state, rows, table_indexes)
    row_indexes[local_items] = np.arange(len(rows))
    ledger_state, limits_by_row, periods = machine.ledger_state, {}, {}
    if ledger_state.velocity_row_count and len(
        limited_rows := np.flatnonzero(rows["flags"] & sum(velocity_limits.VELOCITY_FLAGS))
    ):
        limit_rows = ledger_state.tables.velocity_rows[find_velocity_rows(rows.view(np.uint64).reshape(len(rows), -1))]
        for row_index, sides in zip(
            limited_rows.tolist(), limit_rows.reshape(len(limited_rows), 2, -1).tolist(), strict=True
        ):
            limits_by_row[row_index] = [
                limit if is_stale else _without_undecided(limit)
                for limit in map(velocity_limits.decode_velocity_row, sides)
            ]
        now_ns = max(replica.now_ns(), ledger_state.last_timestamp_ns)
        zones = (rows["flags"][limited_rows] >> velocity_limits.ZONE_SHIFT).tolist()
        names = [BUSINESS_DAYS, *(zone.name for zone in ledger_state.zones)]
        by_zone = {
            zone: LimitPeriods(names[zone], now_ns, *ledger_state.find_period_ends(now_ns, zone)) for zone in set(zones)
        }
        periods = {row: by_zone[zone] for row, zone in zip(limited_rows.tolist(), zones, strict=True)}
    texts, redacted_rows = (
        _load_texts(machine, rows, np.arange(min(len(rows), IDS_PER_JOB_MAX))) if with_texts else ({}, set())
    )
    read_at = replica.read_point()
    return AccountSnapshot(
        row_indexes, rows, prepared_funds, texts, read_at, limits_by_row, periods, balance_maxima, redacted_rows
    )


def _read_balance_maxima(
    ledger_state: LedgerState, rows: npt.NDArray[np.void], table_indexes: npt.NDArray[np.int64]
) -> dict[int, int]:
    """Return `AccountSnapshot.balance_maxima` for the `rows` that were copied from these indexes of the table."""
    flagged_rows = [index for index, flags in enumerate(rows["flags"].tolist()) if flags & CONTROLLED_FLAG]
    if not flagged_rows:
        return {}
    controls = map(decode_control_row, ledger_state.tables.controls[table_indexes[flagged_rows]].tolist())
    return {
        row_index: balance_max
        for row_index, (_, balance_max) in zip(flagged_rows, controls, strict=True)
        if balance_max is not None
    }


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


def _load_texts(
    machine: StateMachine, rows: npt.NDArray[np.void], row_indexes: npt.NDArray[np.int64]
) -> tuple[dict[int, bytes], set[int]]:
    """Return `AccountSnapshot.texts` and `redacted_rows` for some of the copied `rows`. Runs on the apply thread."""
    positions = rows["position"][row_indexes]
    order = positions.argsort()
    references = machine.loader.stored_rows_at(positions[order]).rows[:, REFERENCE : REFERENCE + 2]
    accounts, store = defaultdict[int, Account](Account), machine.store.account_metadata
    redacted_rows = set[int]()
    for index in (references[:, 0] | references[:, 1]).nonzero()[0].tolist():
        accounts[int(row_indexes[order[index]])].reference = references[index].tobytes()
    if keys := {account.reference for account in accounts.values() if may_have_text(account.reference)}:
        first_texts = machine.store.texts.read_texts(keys)
        for account in accounts.values():
            expand_texts(account, first_texts)
    if store.has_any or store.texts.has_any:
        ids = rows["id"][row_indexes].tolist()
        names, current_texts = store.read(set(ids)), store.texts.read(set(ids))
        for row_index, account_id in zip(row_indexes.tolist(), ids, strict=True):
            if name := names.get(account_id):
                for label in LABELS:
                    setattr(accounts[row_index], label.name, getattr(name, label.name))
            if texts := current_texts.get(account_id):
                account = accounts[row_index]
                account.description = account.description if texts.description is None else texts.description
                account.metadata.clear()
                account.metadata.update(dict(decode_pairs(texts.pairs)))
                account.debit_block, account.credit_block = texts.block_reasons
                if texts.is_redacted:  # Before log record version 19, a later record removed the name.
                    account.name = ""
                    redacted_rows.add(row_index)
    return {row_index: account.SerializeToString() for row_index, account in accounts.items()}, redacted_rows


def _read_amount(row: npt.NDArray[np.void], name: str) -> int:
    return int(row[name + "_low"]) | int(row[name + "_high"]) << 64


# After resharding, counting a group's accounts is slow, so it runs on a worker thread and does not block the event
# loop.


async def wait_for_account_count(ledger_state: LedgerState) -> None:
    """Wait until the number of accounts that this group owns has been computed and cached."""
    if not ledger_state.is_local_count_cached:
        await asyncio.to_thread(getattr, ledger_state, "local_account_count")
