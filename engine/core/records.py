"""The 128-byte record: the same bytes on the wire, in the log and in the journal.

A record is read in two ways without copying: as the structured dtype `RECORD` (for people and tests) and as sixteen
little-endian u64 words (for the compiled kernel). One layout serves every kind of event, so that one log record may mix
them and one loop may apply them:

=====  ====================================================================================================
words  field
=====  ====================================================================================================
0,1    id: the caller's idempotency key (CREATE_ACCOUNT: the account's id; EXPIRE: the reservation's id)
2,3    debit account (UPDATE_ACCOUNT: the account updated; BUCKET: the account split)
4,5    credit account
6,7    amount, low and high (accounts: the overdraft limit). Journal: what moved if it took effect, not what was
       asked; what was asked if it was refused (EXPIRE: what was given back; RELEASE: 0)
8,9    followed id: the reservation committed or released, the transfer reversed
10,11  reference: the business key
12     effective_at, nanoseconds UTC; 0 means "at `timestamp`"
13     timestamp, nanoseconds UTC, given by apply from the leader's clock; 0 on the wire
14     ledger (u32) | timeout_s << 32 (UPDATE_ACCOUNT: the expected version; BUCKET: the version of the home's row)
15     code (u16) | kind << 16 (u8) | flags << 24 (u8) | outcome << 32 (u16) | leg << 48 (u16)
=====  ====================================================================================================

Account commands name limits over time in 4,5, 8,9 and 12 (`engine.core.velocity_limits`).

`leg` is the number of a record within its chain (0: alone, or first); it is zero on the wire and set in the journal.
Formats are for ever: this layout is journal and wire format version 1.
"""

from enum import IntEnum, IntFlag
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

RECORD_BYTES: Final = 128
RECORD_WORDS: Final = 16

RECORD: Final = np.dtype(
    [
        ("id", "V16"),
        ("debit", "V16"),
        ("credit", "V16"),
        ("amount_low", "<u8"),
        ("amount_high", "<u8"),
        ("followed", "V16"),
        ("reference", "V16"),
        ("effective_at", "<u8"),
        ("timestamp", "<u8"),
        ("ledger", "<u4"),
        ("timeout_s", "<u4"),
        ("code", "<u2"),
        ("kind", "u1"),
        ("flags", "u1"),
        ("outcome", "<u2"),
        ("leg", "<u2"),
    ]
)

Words: TypeAlias = npt.NDArray[np.uint64]
"""Shape (n, 16), C-contiguous: n records as little-endian u64 words."""

AMOUNT_ALL: Final = (1 << 128) - 1
"""COMMIT of this amount means: all that is left."""

BALANCE_BITS: Final = 127
"""posted + reserved stays below 2^127 on each side of an account, so that signed balances fit."""


class Kind(IntEnum):
    """What a record does. Replicated state: append members, never renumber."""

    UNSPECIFIED = 0
    POST = 1
    RESERVE = 2
    COMMIT = 3
    RELEASE = 4
    REVERSE = 5
    CREATE_ACCOUNT = 64
    UPDATE_ACCOUNT = 65
    BUCKET = 66
    """Routers' only: makes this group's bucket of an account, or brings its flags up to the home's."""
    EXPIRE = 128
    """Engine-made, in the journal only: a reservation met its deadline."""
    SETTINGS = 129
    """Engine-made: marks the position of a settings change; the settings are the block's extra payload."""


FOLLOWERS: Final = frozenset({Kind.COMMIT, Kind.RELEASE, Kind.REVERSE})
CALLER_TRANSFER_KINDS: Final = frozenset({Kind.POST, Kind.RESERVE, Kind.COMMIT, Kind.RELEASE, Kind.REVERSE})


class Flag(IntFlag):
    """Flags of a transfer (u8)."""

    NONE = 0
    LINKED = 1
    """This transfer and the next are legs of one chain: all or nothing."""
    BALANCING_DEBIT = 2
    BALANCING_CREDIT = 4
    FORCE = 8
    """Skips limits and nothing else. POST, RESERVE, REVERSE."""
    KEEP_REST = 16
    """COMMIT only: what is left stays reserved and allows further commits."""
    LATE = 32
    """It may take effect in a business day that is closed."""
    LIMIT_EXEMPT = 64
    """POST only: limits over time neither check nor count it. The balance is checked as usual."""

    __rand__ = int.__rand__  # type: ignore[assignment]
    """`flags & Flag.FORCE` of a plain number stays one: IntFlag's own takes six times as long, a tenth of a verify."""


LINKED_BIT: Final = np.uint64(Flag.LINKED << 24)
"""In the last word of a record."""
LIMIT_EXEMPT_BIT: Final = np.uint64(Flag.LIMIT_EXEMPT << 24)
"""In the last word of a transfer. Valid account commands never have this bit."""


class AccountFlag(IntFlag):
    """Flags of an account (u8 in a record, u16 in the account table)."""

    NONE = 0
    DEBITS_MUST_NOT_EXCEED_CREDITS = 1
    CREDITS_MUST_NOT_EXCEED_DEBITS = 2
    FROZEN = 4
    CLOSED = 8
    TRANSIT = 16
    """Internal: keeps the book balanced while money is on its way between two groups."""
    BUCKET = 32
    """The head of this group's bucket of a split account: what callers post is booked on it."""
    SHARE = 64
    """Internal: the bucket's share account, on which money moves from and to other buckets."""

    __rand__ = int.__rand__  # type: ignore[assignment]
    """As of `Flag`."""


ACCOUNT: Final = np.dtype(
    [
        ("id", "V16"),
        ("debits_posted_low", "<u8"),
        ("debits_posted_high", "<u8"),
        ("credits_posted_low", "<u8"),
        ("credits_posted_high", "<u8"),
        ("debits_reserved_low", "<u8"),
        ("debits_reserved_high", "<u8"),
        ("credits_reserved_low", "<u8"),
        ("credits_reserved_high", "<u8"),
        ("overdraft_low", "<u8"),
        ("overdraft_high", "<u8"),
        ("created_at", "<u8"),
        ("ledger", "<u4"),
        ("version", "<u4"),
        ("code", "<u2"),
        ("flags", "<u2"),
        ("partner", "<u4"),
        ("position", "<u8"),
    ]
)
"""One row of the account table, 128 bytes = 16 words: 0,1 id; 2,3 debits posted; 4,5 credits posted; 6,7 debits
reserved; 8,9 credits reserved; 10,11 overdraft limit; 12 created at (ns); 13 ledger | version << 32 (1 when created);
14 code | flags << 16 | partner << 32 (of a bucket's head and share account, the other's row plus one; of an account
with limits over time, see `engine.core.velocity_limits`); 15 the journal
position of the CREATE_ACCOUNT that made it: its whole body, the reference too, is there. A share account has in 10,11
what reservations on its head ever gave back, and in 15 the position of the BUCKET that made it; so has a head that is
not at home."""


def as_words(packed: bytes | bytearray | memoryview) -> Words:
    """View n x 128 packed bytes as words, shape (n, 16), without copying (read-only if the bytes are)."""
    return np.frombuffer(packed, dtype="<u8").reshape(-1, RECORD_WORDS)


def as_records(words: Words) -> npt.NDArray[np.void]:
    """View words, shape (n, 16), as the structured dtype `RECORD`, shape (n,)."""
    return words.reshape(-1).view(RECORD)


def pairs_at(words: Words, word: int) -> Words:
    """Return a copy of two words of each row, shape (n, 2), in a third of the time that NumPy takes word by word."""
    return words[:, word : word + 2].view("V16").copy().view(np.uint64)


# Where the fields of a record stand in its sixteen words, and in the last of them.
#
# Numbers of 128 bits take two words, the lower half first. Accounts, reservations and open transactions have words of
# their own (`engine.core.ledger_state`).

ID: Final = 0
DEBIT: Final = 2
CREDIT: Final = 4
AMOUNT: Final = 6
FOLLOWED: Final = 8
REFERENCE: Final = 10
EFFECTIVE_AT: Final = 12
TIMESTAMP: Final = 13
LEDGER: Final = 14
"""And above it the timeout of a reservation, or the version that an account's update expects."""
LAST: Final = 15
"""Code (16 bits), kind (8), flags (8), outcome (16), number of the leg (13), step that stored it (3)."""

KIND_SHIFT: Final = np.uint64(16)
FLAGS_SHIFT: Final = np.uint64(24)
OUTCOME_SHIFT: Final = np.uint64(32)
LEG_SHIFT: Final = np.uint64(48)
STEP_SHIFT: Final = np.uint64(61)


# The last word of a row taken apart, for whole batches (compiled: `engine.core.kernel.stored_records`).
#
# From the lowest bit: code (16 bits), kind (8), flags (8), outcome (16), number of the leg (13), step that stored it
# (3).

Column = npt.NDArray[np.uint64]
"""Shape (n,): the last words of n rows, or what one of their fields holds."""

_BYTE: Final = np.uint64(0xFF)
_SIXTEEN_BITS: Final = np.uint64(0xFFFF)


def codes_of(words: Column) -> Column:
    """Return each row's code."""
    return words & _SIXTEEN_BITS


def kinds_of(words: Column) -> Column:
    """Return each row's `Kind`."""
    return (words >> KIND_SHIFT) & _BYTE


def flags_of(words: Column) -> Column:
    """Return each row's `Flag`s."""
    return (words >> FLAGS_SHIFT) & _BYTE


def outcomes_of(words: Column) -> Column:
    """Return each row's `Outcome`."""
    return (words >> OUTCOME_SHIFT) & _SIXTEEN_BITS


# Counters that turn over at 2^128, as those of transit accounts do: only differences mean anything.
#
# Money that goes to and fro between two groups raises both sides of their transit accounts for ever, while no caller's
# account need come near its bound. So these counters count modulo 2^128, and whoever reads them takes differences.

TURN: Final = 1 << 128
EASED_FROM: Final = 1 << 120
"""Once both counters of a share account, which counts as callers' accounts do, have come so far, what they have in
common is taken off both. Replicated state: for ever as it is."""


def signed(value: int) -> int:
    """Return the number from -2^127 to 2^127 - 1 that is `value` modulo 2^128: a difference of such counters."""
    return (value + TURN // 2) % TURN - TURN // 2


def evened(debits: int, credits: int) -> tuple[int, int]:
    """Return two sums over a book, of which one may lack more turns than the other, with these put back.

    They are equal exactly if they were equal modulo 2^128; sums that lack none are returned as they are.
    """
    difference = signed(credits - debits)
    return max(debits, credits - difference), max(credits, debits + difference)
