"""Serializes copied account rows as protobuf, without building a message for each account's usual fields."""

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final, NamedTuple, cast

import numpy as np
import numpy.typing as npt

from engine.core.accounts import velocity_limits
from engine.core.formats.records import AccountFlag, Words
from engine.core.formats.words import LOW_64_BITS
from engine.rpc.faults import FAILED_PRECONDITION, NOT_FOUND, Fault, Reason, fault_to_status, with_item_index
from engine.rpc.wire.fields import encode_varint
from postingengine.common.amounts import uint128
from postingengine.v1.account_pb2 import Account, AccountAnswer, AccountState, Allowance, Balances, Limits
from postingengine.v1.account_pb2 import AccountFlag as AccountFlagMessage
from postingengine.v1.posting_service_pb2 import GetAccountsResponse
from postingengine.v1.types_pb2 import ReadPoint

LIMIT_FIELDS: Final = ("payment_max", "day_max", "month_max")
_NOT_FOUND: Final = Fault(NOT_FOUND, Reason.ACCOUNT_NOT_FOUND, "there is no account with that id", field="ids")
_REDACTED: Final = AccountState(redacted=True).SerializeToString()
_AVAILABLE_MAX: Final = (1 << 127) - 1
_SHARE: Final = AccountFlag.SHARE.value
_LIMITS_CREDITS: Final = AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS.value

_FIELD_1, _FIELD_4, _CREATED_AT_TAG, _HIGH_TAG = b"\x0a", b"\x22", 3 << 3 | 1, 2 << 3 | 1
_AMOUNT_1, _AMOUNT_2, _AMOUNT_3, _AMOUNT_4, _AMOUNT_5, _AMOUNT_6 = (bytes((n << 3 | 2, 18, 9)) for n in range(1, 7))
"""The start of a 128-bit amount by field number: its tag, its size, and the tag of its low word."""
_AMOUNT_FORMAT: Final = "3sQBQ"
_pack_balances: Final = struct.Struct("<" + 6 * _AMOUNT_FORMAT).pack
_pack_id_and_overdraft: Final = struct.Struct("<cBQQ" + _AMOUNT_FORMAT).pack
_unpack_rows: Final = struct.Struct("<16Q").iter_unpack
_pack_created_at: Final = struct.Struct("<BQ").pack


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
    texts: dict[int, bytes]
    """The reference, name, description, metadata and blocks as serialized fields of `Account`, by index in `rows`.

    A large response is built in chunks, and this field covers only the accounts of the next chunk.
    """
    read_at: ReadPoint
    limits: dict[int, list[velocity_limits.VelocityLimit]]
    """The debit and credit velocity limits, by index in `rows`, of the accounts that have any."""
    periods: dict[int, LimitPeriods]
    """The current day and month of each account that has velocity limits, by index in `rows`."""
    balance_maxima: dict[int, int]
    """The maximum balance of each account that has one, by index in `rows`."""
    redacted_rows: set[int]
    """The indexes in `rows` of the redacted accounts among those that `texts` covers."""
    has_open_transactions: bool = False
    """Whether `read_accounts` found a cross-group transaction open on one of the accounts when it copied them."""


_NO_DETAILS: Final = AccountSnapshot(
    np.empty(0, np.int64), np.empty(0, np.void), None, {}, ReadPoint(), {}, {}, {}, set()
)


def encode_accounts(snapshot: AccountSnapshot, first_item: int, item_numbers: list[int]) -> list[bytes]:
    """Serialize the results from `first_item` on, each as one entry of `GetAccountsResponse.accounts`.

    `item_numbers` holds each result's index in its own request, which a fault reports.
    """
    row_indexes = snapshot.row_indexes[first_item : first_item + len(item_numbers)].tolist()
    rows = _unpack_rows(snapshot.rows.take([row_index for row_index in row_indexes if row_index >= 0]).tobytes())
    read_at, results = AccountAnswer(read_at=snapshot.read_at).SerializeToString(), []
    for item, row_index in zip(item_numbers, row_indexes, strict=True):
        if row_index >= 0:
            results.append(_encode_result(_encode_state(snapshot, row_index, next(rows)), read_at))
        else:
            fault = placed_elsewhere_fault(snapshot.read_at.group, "ids") if row_index < -1 else _NOT_FOUND
            failure = AccountAnswer(fault=fault_to_status(with_item_index(fault, item)), read_at=snapshot.read_at)
            results.append(GetAccountsResponse(accounts=[failure]).SerializeToString())
    return results


def encode_plain_account(words: Sequence[int], read_at: bytes) -> bytes:
    """Serialize the result for an account that has only its row. `read_at` is the serialized field of that name."""
    return _encode_result(_encode_state(_NO_DETAILS, 0, words), read_at)


def _encode_result(state: bytes, read_at: bytes) -> bytes:
    result = b"".join((_FIELD_1, encode_varint(len(state)), state, read_at))
    return _FIELD_1 + encode_varint(len(result)) + result


def _encode_state(snapshot: AccountSnapshot, row_index: int, words: Sequence[int]) -> bytes:
    """Serialize the `AccountState` of a row, given as the 16 words of `ACCOUNT_DTYPE`."""
    (
        id_low, id_high, debits_low, debits_high, credits_low, credits_high,
        debits_reserved_low, debits_reserved_high, credits_reserved_low, credits_reserved_high,
        overdraft_low, overdraft_high, created_at, ledger_and_version, code_and_flags, _,
    ) = words  # fmt: skip
    flags, account, version = _encode_settings(ledger_and_version, code_and_flags & 0xFFFFFFFF)
    account += _pack_id_and_overdraft(
        _FIELD_1, 16, id_low, id_high, _AMOUNT_5, overdraft_low, _HIGH_TAG, overdraft_high
    )
    account += snapshot.texts.get(row_index, b"")
    if row_index in snapshot.balance_maxima:
        account += Account(balance_max=uint128(snapshot.balance_maxima[row_index])).SerializeToString()
    if row_index in snapshot.redacted_rows:
        version += _REDACTED
    debits_prepared, credits_prepared, balances = 0, 0, b""
    if snapshot.prepared is not None:
        prepared = snapshot.prepared[row_index].tolist()
        debits_prepared, credits_prepared = prepared[0] | prepared[1] << 64, prepared[2] | prepared[3] << 64
        under_way = Balances(debits_under_way=uint128(debits_prepared), credits_under_way=uint128(credits_prepared))
        balances = under_way.SerializeToString()
    if row_index in snapshot.limits:
        limits = AccountState()
        for side, limit in enumerate(snapshot.limits[row_index]):
            if flags & velocity_limits.VELOCITY_FLAGS[side]:
                _add_velocity_limit(limits, side, limit, snapshot.periods[row_index])
        account += limits.account.SerializeToString()
        balances += limits.balances.SerializeToString()
    balance = credits_low - debits_low + (credits_high - debits_high << 64)
    if flags & _LIMITS_CREDITS:
        available = -balance - (credits_reserved_low | credits_reserved_high << 64) - credits_prepared
    else:
        available = balance - (debits_reserved_low | debits_reserved_high << 64) - debits_prepared
    # A share account has no overdraft. It uses the overdraft words to count the amounts that reservations returned.
    if not flags & _SHARE:
        available = min(available + (overdraft_low | overdraft_high << 64), _AVAILABLE_MAX)
    balances += _pack_balances(
        _AMOUNT_1, debits_low, _HIGH_TAG, debits_high,
        _AMOUNT_2, credits_low, _HIGH_TAG, credits_high,
        _AMOUNT_3, debits_reserved_low, _HIGH_TAG, debits_reserved_high,
        _AMOUNT_4, credits_reserved_low, _HIGH_TAG, credits_reserved_high,
        _AMOUNT_5, balance & LOW_64_BITS, _HIGH_TAG, balance >> 64 & LOW_64_BITS,
        _AMOUNT_6, available & LOW_64_BITS, _HIGH_TAG, available >> 64 & LOW_64_BITS,
    )  # fmt: skip
    created = _pack_created_at(_CREATED_AT_TAG, created_at)
    return b"".join(
        (
            _FIELD_1,
            encode_varint(len(account)),
            account,
            version,
            created,
            _FIELD_4,
            encode_varint(len(balances)),
            balances,
        )
    )


@lru_cache(1024)
def _encode_settings(ledger_and_version: int, code_and_flags: int) -> tuple[int, bytes, bytes]:
    """Return an account's flags, its serialized ledger, code and flags, and its serialized version."""
    flags = code_and_flags >> 16
    public_flags = [cast("AccountFlagMessage", int(flag)) for flag in AccountFlag if flags & flag]
    account = Account(ledger=ledger_and_version & 0xFFFFFFFF, code=code_and_flags & 0xFFFF, flags=public_flags)
    return flags, account.SerializeToString(), AccountState(version=ledger_and_version >> 32).SerializeToString()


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


def placed_elsewhere_fault(group: int, field: str) -> Fault:
    """Return the fault for an account that another group owns."""
    message = f"this account is not placed in group {group}; send the request to a router"
    return Fault(FAILED_PRECONDITION, Reason.PLACED_ELSEWHERE, message, field=field)
