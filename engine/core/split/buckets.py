"""Record formats for the buckets of split accounts, and the rule that routes a transfer to a bucket.

The functions are pure, and the caller supplies the directory of split accounts. The directory lists every account that
was ever split, in log order, and a merge removes nothing from it. A pair of accounts therefore has at most two routes
in its life. Before either account is split, a transfer runs in their two home groups. Afterwards it always runs in one
of those two groups, where a retry meets any earlier attempt with the same id.
"""

import hashlib
from collections.abc import Sequence
from enum import IntEnum
from functools import reduce
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import (
    BALANCE_MAX_WORD,
    CONTROLLED_FLAG,
    COPIED_BLOCK_SHIFT,
    HAS_BALANCE_MAX,
    STATUS_WORD,
    extract_bucket_blocks,
)
from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.cross_group.plan import LegGroups
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import (
    CREATION_POSITION,
    CREDITS_RESERVED,
    DEBITS_POSTED,
    FLAGS_WORD,
    ID,
    LEDGER_WORD,
    OVERDRAFT,
    AccountFlag,
    Kind,
    Words,
)
from engine.core.formats.words import LOW_32_MASK
from engine.core.split.pools import AccountCounters, BucketBalances

INTERNAL_PREFIX: Final = b"\xff" * 8
"""The first eight bytes of the id of every system-owned account."""
SHARE_KIND: Final = 2
"""The marker in bytes 8 and 9 of a share account's id.

A share account is a system-owned account that books moves between the buckets of a split account. Transit accounts have
the marker 1.
"""
BUCKET_COPIED_FLAGS: Final = (
    AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS
    | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS
    | AccountFlag.FROZEN
    | AccountFlag.CLOSED
)
"""The account flags that are copied from a split account's home group to its buckets in the other groups."""
PAUSED_FLAG: Final = 128
"""The internal flag of a bucket that validates no transfer, because its home group may be changing its status.

`engine.service.recall.pauses` explains it. The bucket in the home group never has this flag. On an account that
is not a bucket, the same bit is `engine.core.accounts.controls.CONTROLLED_FLAG`.
"""
PAUSING_FLAG: Final = 16
RESUMING_FLAG: Final = 32
"""The flags of the BUCKET records that pause and resume a bucket. These also apply to a bucket of the same version."""
FIRST_AMOUNT_WORD: Final = 7
"""The index of `overdraft_low` among the 64-bit words of a `BUCKET_STATE`. All later fields are amounts too."""
_SPENDABLE_SIGNS: Final = {
    AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS: np.array([1, 0, *(1, -1, 0, -1) * 2]),
    AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS: np.array([1, 0, *(-1, 1, -1, 0) * 2]),
}
"""The sign with which each of the ten amounts of a `BUCKET_STATE` counts toward the spendable amount, by limit."""
_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
PARTNER_SHIFT: Final = np.uint64(32)
GROUP_SHIFT: Final = np.uint64(48)


class AccountPresence(IntEnum):
    """The form in which an account exists in one group."""

    ABSENT = 0
    ACCOUNT = 1
    """An ordinary account that is not split."""
    BUCKET = 2
    INTERNAL = 3
    """A system-owned account, such as a transit account or share account."""


BUCKET_STATE: Final = np.dtype(
    [
        ("id", "V16"),
        ("share_id", "V16"),
        ("ledger", "<u4"),
        ("version", "<u4"),
        ("code", "<u2"),
        ("flags", "<u2"),
        ("presence", "<u2"),
        ("group", "<u2"),
        ("epoch", "<u8"),
        ("overdraft_low", "<u8"),
        ("overdraft_high", "<u8"),
        ("given_back_low", "<u8"),
        ("given_back_high", "<u8"),
        ("debits_posted_low", "<u8"),
        ("debits_posted_high", "<u8"),
        ("credits_posted_low", "<u8"),
        ("credits_posted_high", "<u8"),
        ("debits_reserved_low", "<u8"),
        ("debits_reserved_high", "<u8"),
        ("credits_reserved_low", "<u8"),
        ("credits_reserved_high", "<u8"),
        ("share_debits_posted_low", "<u8"),
        ("share_debits_posted_high", "<u8"),
        ("share_credits_posted_low", "<u8"),
        ("share_credits_posted_high", "<u8"),
        ("share_debits_reserved_low", "<u8"),
        ("share_debits_reserved_high", "<u8"),
        ("share_credits_reserved_low", "<u8"),
        ("share_credits_reserved_high", "<u8"),
    ]
)
"""The dtype of one account's 216-byte entry in a ReadBuckets response.

`presence` is an `AccountPresence`. `flags`, `overdraft` and the first four counters describe the *head*, which is the
row under the account's own id, and are zero if the account is ABSENT.

The remaining fields are zero unless the account is a BUCKET. `share_id` and the `share_` counters describe the share
account, which books moves between buckets. `given_back` is the total that ended reservations on the head have returned,
on both sides together. `epoch` is the journal position of the BUCKET record that created the bucket.

An ACCOUNT has `CONTROLLED_FLAG` only if it has a maximum balance, and `given_back` then holds that maximum. Such an
account also has the flag of velocity limits on credits, by which routers know that the order of its credits matters.
"""


def share_id(group: int, row: int) -> bytes:
    """Return the id of the share account at `row` of the account table in `group`.

    A share account is a system-owned account that books a bucket's moves to and from other buckets.
    """
    return INTERNAL_PREFIX + SHARE_KIND.to_bytes(2, "little") + group.to_bytes(2, "little") + row.to_bytes(4, "little")


def is_internal_id(account_id: bytes) -> bool:
    """Return whether the id belongs to a system-owned account, which callers cannot use in transfers."""
    return account_id[:8] == INTERNAL_PREFIX


def is_share_id(account_id: bytes) -> bool:
    """Return whether the id belongs to a share account, which books moves between the buckets of a split account."""
    return is_internal_id(account_id) and int.from_bytes(account_id[8:10], "little") == SHARE_KIND


def bucket_request_id(account: bytes, version: int) -> bytes:
    """Return the id of the BUCKET record that updates a bucket to the given version of the account.

    The id only labels the row in the journal. A retry is harmless because of the bucket's own state, not because of
    this id.
    """
    return hashlib.blake2b(account + version.to_bytes(4, "little"), digest_size=16, person=b"bucket").digest()


def build_bucket_row(account: bytes, *, ledger: int, code: int, flags: int, version: int, command: int = 0) -> bytes:
    """Build the 128-byte BUCKET record that copies an account's settings from its home group to a bucket."""
    return pack(
        Event(
            id=bucket_request_id(account, version),
            kind=Kind.BUCKET,
            debit=account,
            ledger=ledger,
            timeout_or_version=version,
            code=code,
            flags=flags & int(BUCKET_COPIED_FLAGS) | extract_bucket_blocks(flags) << COPIED_BLOCK_SHIFT | command,
        )
    )


def view_bucket_states(data: bytes) -> npt.NDArray[np.void]:
    """Return a view of the `buckets` field of a ReadBuckets response, shape (n,), dtype `BUCKET_STATE`."""
    return np.frombuffer(data, BUCKET_STATE)


def read_states_at(accounts: Words, group: int, rows: npt.NDArray[np.int64]) -> npt.NDArray[np.void]:
    """Return the `BUCKET_STATE` of the split or ordinary accounts at the indexes `rows` of a group's account table."""
    heads = accounts[rows]
    words = np.zeros((len(rows), BUCKET_STATE.itemsize // 8), np.uint64)
    is_split = (heads[:, FLAGS_WORD] & _BUCKET) != 0
    presence = np.where(is_split, np.uint64(AccountPresence.BUCKET), np.uint64(AccountPresence.ACCOUNT))
    words[:, 0:2], words[:, 4] = heads[:, ID : ID + 2], heads[:, LEDGER_WORD]
    words[:, 5] = heads[:, FLAGS_WORD] & LOW_32_MASK | presence << PARTNER_SHIFT | np.uint64(group) << GROUP_SHIFT
    words[:, 7:9], words[:, 11:19] = heads[:, OVERDRAFT : OVERDRAFT + 2], heads[:, DEBITS_POSTED : CREDITS_RESERVED + 2]
    shares = accounts[(heads[is_split, FLAGS_WORD] >> PARTNER_SHIFT).astype(np.int64) - 1]
    words[is_split, 2:4], words[is_split, 6], words[is_split, 9:11] = (
        shares[:, ID : ID + 2],
        shares[:, CREATION_POSITION],
        shares[:, OVERDRAFT : OVERDRAFT + 2],
    )
    words[is_split, 19:27] = shares[:, DEBITS_POSTED : CREDITS_RESERVED + 2]
    return words.view(BUCKET_STATE).reshape(-1)


def mask_debts(states: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return which `BUCKET_STATE` entries are negative on their limited side, as `pools.is_in_debt` does for one."""
    amounts = states.view(np.uint32).reshape(-1, BUCKET_STATE.itemsize // 4)[:, 2 * FIRST_AMOUNT_WORD :]
    limbs, is_in_debt = amounts.reshape(len(states), 10, 4), np.zeros(len(states), np.bool_)
    for flag, signs in _SPENDABLE_SIGNS.items():
        is_limited = states["flags"] & int(flag) != 0
        sums = signs @ limbs[is_limited].astype(np.int64)
        is_in_debt[is_limited] = reduce(lambda lower, limb: limb + (lower >> 32), sums.T) < 0
    return is_in_debt


def add_balance_maxima(states: npt.NDArray[np.void], controls: Words) -> None:
    """Add maximum balances to `BUCKET_STATE` entries, given the same accounts' rows of `LedgerTables.controls`."""
    status = controls[:, STATUS_WORD]
    if status.any():
        has_max = status & np.uint64(HAS_BALANCE_MAX) != 0
        states["flags"][(status != 0) & ~has_max] ^= CONTROLLED_FLAG
        states["flags"][has_max] |= VELOCITY_FLAGS[1]
        states["given_back_low"][has_max] = controls[has_max, BALANCE_MAX_WORD]
        states["given_back_high"][has_max] = controls[has_max, BALANCE_MAX_WORD + 1]


class BucketReport(NamedTuple):
    """One group's report of an account: whether it exists there, its settings and its bucket's balances."""

    presence: AccountPresence
    ledger: int
    code: int
    version: int
    epoch: int
    share_id: bytes
    bucket: BucketBalances

    def build_row(self, account: bytes, command: int = 0) -> bytes:
        """Build the BUCKET record that copies these settings to another group, and may pause or resume its bucket."""
        flags = self.bucket.flags
        return build_bucket_row(
            account, ledger=self.ledger, code=self.code, flags=flags, version=self.version, command=command
        )


def parse_bucket_balances(group: int, flags: int, words: Sequence[int]) -> BucketBalances:
    """Convert the 64-bit words of a `BUCKET_STATE` entry, from `FIRST_AMOUNT_WORD` onwards."""
    overdraft, given_back, *counters = (low | high << 64 for low, high in zip(words[::2], words[1::2], strict=True))
    head_counters, share_counters = AccountCounters(*counters[:4]), AccountCounters(*counters[4:])
    return BucketBalances(group, flags, head_counters, share_counters, overdraft, given_back)


def parse_bucket_report(entry: np.void) -> BucketReport:
    """Convert one `BUCKET_STATE` entry."""
    _, _, ledger, version, code, flags, presence, group, epoch, *words = entry.item()
    bucket = parse_bucket_balances(group, flags, words)
    return BucketReport(AccountPresence(presence), ledger, code, version, epoch, entry["share_id"].tobytes(), bucket)


class AccountPlacement(NamedTuple):
    """An account's home group, and its position in the order of account splits, according to a router's map."""

    home: int
    """The account's home group, which owns the hash slot of the account's id."""
    split_epoch: int | None = None
    """The journal position at which group 0 recorded the account's split, or None if it was never split."""


def route_transfer(debit: AccountPlacement, credit: AccountPlacement) -> LegGroups:
    """Return the groups that run the debit side and the credit side of a transfer.

    If neither account is split, each side runs in its home group. If one account is split, the whole transfer runs in
    the home group of the unsplit account. If both are split, it runs in the home group of the account that was split
    later. In both cases the transfer uses the other account's bucket in that group.
    """
    if debit.split_epoch is None and credit.split_epoch is None:
        return LegGroups(debit.home, credit.home)
    group = (debit, credit)[choose_anchor_account(debit, credit)].home
    return LegGroups(group, group)


def choose_anchor_account(debit: AccountPlacement, credit: AccountPlacement) -> int:
    """Choose the account in whose home group a transfer with a split account runs.

    Returns 0 for the debit account and 1 for the credit account. An unsplit account is preferred. If both are split,
    the account that was split later is chosen.
    """
    if debit.split_epoch is None or credit.split_epoch is None:
        return int(debit.split_epoch is not None)
    return int(debit.split_epoch <= credit.split_epoch)
