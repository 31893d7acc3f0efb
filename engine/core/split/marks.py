"""Account marks, with which a log record tells the kernel what a whole split account had.

A group sees only its own bucket, so its kernel cannot refuse a payment for lack of money by itself. After a recall
(`engine.service.recall`), the leader logs the waiting transfers again, with one mark per split account. A mark
says how much the account had at some moment while those transfers were waiting.

The local bucket can change between that moment and the record. The mark therefore includes the bucket's totals from
that moment, and `resolve_mark` compares them with the current totals. Money that has arrived since then is added. Money
that was spent since then is not subtracted, because other buckets may have received as much in the meantime.

For example, a mark says 10. Another caller then spends those 10 in this group. A marked payment of 11 is refused, but a
marked payment of 10 only finds the bucket underfunded, and waits for the next recall.

An encoded mark has 192 bytes: the account id, a u64 that is 1 if the mark is exact, and seven signed little-endian
integers of 24 bytes each in the order of the fields of `AccountMark`.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from engine.core.bounds import ID_BYTES
from engine.core.split.pools import (
    AccountSide,
    BucketBalances,
    BucketReading,
    cumulative_inflow,
    cumulative_outflow,
    head_available,
    readings_agree,
    spendable_upper_bound,
)

MARK_BYTES: Final = 192
_INTEGER_BYTES: Final = 24
_INTEGERS_OFFSET: Final = 24


class AccountMark(NamedTuple):
    """What a split account had at one moment. Each tuple has a value for the debit side and for the credit side."""

    account: bytes
    is_exact: bool
    """Whether `available` is the true amount, and no other group is using a mark. Otherwise it is an upper bound."""
    available: tuple[int, ...]
    """The amount that the whole account could spend, in minor units. It is negative if the account was overdrawn."""
    local_totals: tuple[int, ...]
    """The local bucket's cumulative inflow of both sides, its cumulative outflow of both sides, and its overdraft."""


class ResolvedMark(NamedTuple):
    """A mark as the rules use it while they apply one log record."""

    is_exact: bool
    elsewhere: tuple[int, ...]
    """For each side, the amount to add to the local head's available amount to get that of the whole account."""


def build_mark(
    account: bytes, group: int, first: BucketReading, second: BucketReading, *, is_exclusive: bool
) -> AccountMark:
    """Return the mark that `group` may log after two consecutive readings of all of an account's buckets.

    Amounts that other groups have prepared count as available, because they may be returned. The kernel itself
    considers those of the local bucket. `is_exclusive` says that no other group was using a mark of the account.
    """
    local = next(bucket for bucket in second if bucket.group == group)
    undecided = sum(bucket.undecided for bucket in second if bucket.group != group)
    available = tuple(spendable_upper_bound(first, second, side) + undecided for side in AccountSide)
    is_exact = is_exclusive and not undecided and readings_agree(first, second)
    return AccountMark(account, is_exact, available, _list_totals(local))


def resolve_mark(mark: AccountMark, bucket: BucketBalances) -> ResolvedMark:
    """Combine a mark with the local bucket as it is just before the mark's log record is applied."""
    elsewhere = tuple(
        available + cumulative_inflow(bucket, side) - earlier_inflow - head_available(bucket, side)
        for side, available, earlier_inflow in zip(AccountSide, mark.available, mark.local_totals, strict=False)
    )
    return ResolvedMark(mark.is_exact and _list_totals(bucket) == mark.local_totals, elsewhere)


def _list_totals(bucket: BucketBalances) -> tuple[int, ...]:
    flows = (total(bucket, side) for total in (cumulative_inflow, cumulative_outflow) for side in AccountSide)
    return (*flows, bucket.overdraft)


def encode_marks(marks: Iterable[AccountMark]) -> bytes:
    """Encode marks for a log record."""
    return b"".join(
        mark.account
        + int(mark.is_exact).to_bytes(8, "little")
        + b"".join(
            number.to_bytes(_INTEGER_BYTES, "little", signed=True) for number in (*mark.available, *mark.local_totals)
        )
        for mark in marks
    )


def decode_marks(data: bytes) -> list[AccountMark]:
    """Decode the result of `encode_marks`."""
    return [_decode_mark(data[offset : offset + MARK_BYTES]) for offset in range(0, len(data), MARK_BYTES)]


def _decode_mark(data: bytes) -> AccountMark:
    numbers = tuple(
        int.from_bytes(data[offset : offset + _INTEGER_BYTES], "little", signed=True)
        for offset in range(_INTEGERS_OFFSET, MARK_BYTES, _INTEGER_BYTES)
    )
    return AccountMark(data[:ID_BYTES], bool(data[ID_BYTES]), numbers[: len(AccountSide)], numbers[len(AccountSide) :])
