"""The 128-byte record, which has the same layout on the wire, in the log and in the journal.

Records can be viewed without copying, either as `RECORD_DTYPE` or as sixteen little-endian u64 words for the kernel.
All kinds share one layout, so that one log record can mix them and one loop can apply them.

=====  ====================================================================================================
words  field
=====  ====================================================================================================
0,1    id: the caller's idempotency key (CREATE_ACCOUNT: the account's id; EXPIRE: the reservation's id)
2,3    debit account (UPDATE_ACCOUNT: the account to update; BUCKET: the account to split)
4,5    credit account
6,7    amount, low word first (account commands: the overdraft limit)
8,9    followed: the id of the original transfer, which this record commits, releases, reverses or adjusts
10,11  reference: the business key
12     effective_at, in nanoseconds UTC; 0 means the same as `timestamp`
13     timestamp, in nanoseconds UTC, assigned from the leader's clock; 0 on the wire
14     ledger (u32) | timeout_s << 32 (UPDATE_ACCOUNT: the expected version; BUCKET: the home group's version)
15     code (u16) | kind << 16 (u8) | flags << 24 (u8) | outcome << 32 (u16) | leg << 48 (u16)
=====  ====================================================================================================

In the journal, the amount is the amount that moved, or the requested amount if the transfer was refused. An EXPIRE row
holds the returned amount, and a RELEASE row holds 0. An ADJUST row holds the signed change, modulo 2^128. `leg` is the
record's index in its chain, and is 0 on the wire.

Some flags and fields have further meanings in dependent transfers (`engine.core.scheme_options`).

Account commands encode velocity limits and controls in words 4, 5, 8, 9 and 12 (`engine.core.accounts.velocity_limits`,
`engine.core.accounts.controls`).

This layout is version 1 of the journal and wire formats, and must never change.
"""

from enum import IntEnum, IntFlag
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from engine.core.formats.words import BYTE_MASK, LOW_16_MASK

RECORD_BYTES: Final = 128
RECORD_WORDS: Final = 16

RECORD_DTYPE: Final = np.dtype(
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
"""A C-contiguous array of little-endian u64 words. Shape (n, 16) holds n records."""

AMOUNT_ALL: Final = (1 << 128) - 1
"""The amount with which a COMMIT or REVERSE requests the whole remaining amount."""

BALANCE_BITS: Final = 127
"""Posted plus reserved amounts stay below 2^127 on each side of an account, so that signed balances fit in 128 bits."""


class Kind(IntEnum):
    """The operation that a record performs. This format is replicated: append members, and never renumber them."""

    UNSPECIFIED = 0
    POST = 1
    RESERVE = 2
    COMMIT = 3
    RELEASE = 4
    REVERSE = 5
    ADJUST = 6
    """Changes the total amount and the deadline of an open reservation (`engine.core.kernel.adjustments`)."""
    CREATE_ACCOUNT = 64
    UPDATE_ACCOUNT = 65
    BUCKET = 66
    """Creates this group's bucket of a split account, or updates its flags from the home group.

    Only routers send it.
    """
    EXPIRE = 128
    """A journal row that the engine writes when a reservation reaches its deadline."""
    SETTINGS = 129
    """A journal row that marks a settings change. The block's extra payload holds the settings."""
    ANNOTATE = 130
    """A journal row that marks a change of a transfer's annotations (`engine.core.annotations`)."""
    REDACT = 131
    """A journal row that marks the redaction of a transfer."""


DEPENDENT_KINDS: Final = frozenset({Kind.COMMIT, Kind.RELEASE, Kind.REVERSE, Kind.ADJUST})
CALLER_TRANSFER_KINDS: Final = frozenset({Kind.POST, Kind.RESERVE, *DEPENDENT_KINDS})
ANNOTATION_KINDS: Final = frozenset({Kind.ANNOTATE, Kind.REDACT})


class Flag(IntFlag):
    """Flags of a transfer (u8)."""

    NONE = 0
    LINKED = 1
    """Links this transfer to the next one in a chain, whose legs all succeed or all fail."""
    BALANCING_DEBIT = 2
    BALANCING_CREDIT = 4
    FORCE = 8
    """Skips balance limits, maximum balances, velocity limits and blocks. Valid for every kind but RELEASE."""
    KEEP_REST = 16
    """Keeps the remaining amount reserved after a COMMIT, so that further commits are possible."""
    LATE = 32
    """Allows an effective date in a business day that is already closed."""
    LIMIT_EXEMPT = 64
    """Exempts a POST from being checked or counted by velocity limits. The balance is checked as usual."""
    REMAINDER = 128
    """Makes a leg pay, up to its own amount, the part of a payment that the preceding legs left unpaid."""

    __rand__ = int.__rand__  # type: ignore[assignment]
    """Makes `int & Flag` return a plain int.

    IntFlag's operator is six times slower, and took a tenth of a verify run.
    """


VARIABLE_FLAGS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT | Flag.REMAINDER)
"""The flags that make the amount of a POST or RESERVE depend on balances."""
LINKED_BIT: Final = np.uint64(Flag.LINKED << 24)
"""The bit mask of the LINKED flag within the final 64-bit word of a 128-byte transfer row."""
LIMIT_EXEMPT_BIT: Final = np.uint64(Flag.LIMIT_EXEMPT << 24)
"""The bit mask of the LIMIT_EXEMPT flag within the final 64-bit word of a 128-byte transfer row.

The flag exempts the transfer from velocity limits. Valid account commands never have this bit.
"""


class AccountFlag(IntFlag):
    """Flags of an account (u8 in a record, u16 in the account table)."""

    NONE = 0
    DEBITS_MUST_NOT_EXCEED_CREDITS = 1
    CREDITS_MUST_NOT_EXCEED_DEBITS = 2
    FROZEN = 4
    CLOSED = 8
    TRANSIT = 16
    """Marks an internal account that keeps the group's ledger balanced when money moves between two groups."""
    BUCKET = 32
    """Marks the head of this group's bucket of a split account. Callers' transfers are booked on the head."""
    SHARE = 64
    """Marks a bucket's internal share account, which books the money moved to and from other buckets."""

    __rand__ = int.__rand__  # type: ignore[assignment]
    """Makes `int & AccountFlag` return a plain int, which is much faster than IntFlag's operator."""


ACCOUNT_DTYPE: Final = np.dtype(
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
"""The layout of one 128-byte row of the account table.

    0,1    id
    2-9    debits posted, credits posted, debits reserved, credits reserved
    10,11  overdraft limit; in a share account, the total that reservations on its head have returned
    12     creation time (ns)
    13     ledger | version << 32; the version starts at 1
    14     code | flags << 16 | partner << 32
    15     journal position of the CREATE_ACCOUNT row, which holds all fields, including the reference

For a bucket's head and share account, `partner` is the other account's row plus one. For an account with velocity
limits, it locates the limit rows (`engine.core.accounts.velocity_limits`). Word 15 points at the BUCKET row for a share
account, and for a head outside the account's home group.
"""


_ROW_DTYPE: Final = np.dtype(("<u8", RECORD_WORDS))


def as_words(packed: bytes | bytearray | memoryview) -> Words:
    """View `n` packed 128-byte records as 64-bit words, shape (n, 16), without copying (read-only if the bytes are)."""
    return np.frombuffer(packed, _ROW_DTYPE)


def as_records(words: Words) -> npt.NDArray[np.void]:
    """View `n` records of sixteen 64-bit words as a structured array with named fields (`RECORD_DTYPE`), shape (n,)."""
    return words.reshape(-1).view(RECORD_DTYPE)


def copy_word_pairs(words: Words, word: int) -> Words:
    """Copy one 128-bit field, such as an id or amount, out of each row. The field starts at the 64-bit word `word`.

    The result has shape (n, 2). This is three times faster than a plain NumPy copy.
    """
    return words[:, word : word + 2].view("V16").copy().view(np.uint64)


# Word offsets of a record's fields, and bit offsets within its last word.
#
# A 128-bit value takes two words, low word first. Accounts, reservations and open transactions have their own layouts
# (`engine.core.ledger_state`).

ID: Final = 0
DEBIT: Final = 2
CREDIT: Final = 4
AMOUNT: Final = 6
FOLLOWED: Final = 8
REFERENCE: Final = 10
EFFECTIVE_AT: Final = 12
TIMESTAMP: Final = 13
LEDGER: Final = 14
"""The index of the 64-bit word of a record that holds the ledger number.

The word's upper half holds a reservation's timeout or an account update's expected version.
"""
LAST_WORD: Final = 15
"""The index of the final 64-bit word of a 128-byte record, which packs several small fields.

From the lowest bit, they are: code (16 bits), kind (8), flags (8), outcome (16), leg number (13) and two-phase commit
step (3).
"""

KIND_SHIFT: Final = np.uint64(16)
FLAGS_SHIFT: Final = np.uint64(24)
OUTCOME_SHIFT: Final = np.uint64(32)
LEG_SHIFT: Final = np.uint64(48)
STEP_SHIFT: Final = np.uint64(61)
LEG_MASK: Final = np.uint64(0x1FFF)
KIND_BYTE: Final = 122
"""The offset of the `Kind` in a record's bytes."""

# Word offsets in a row of the account table (`ACCOUNT_DTYPE`).

DEBITS_POSTED: Final = 2
CREDITS_POSTED: Final = 4
DEBITS_RESERVED: Final = 6
CREDITS_RESERVED: Final = 8
OVERDRAFT: Final = 10
LEDGER_WORD: Final = 13
FLAGS_WORD: Final = 14
CREATION_POSITION: Final = 15

OPEN: Final = 15
"""The offset of the word that is 0 in a free row of the tables of reservations and open transactions."""


# Functions that extract fields from the last words of a whole batch. `engine.core.kernel.stored_records` has the
# compiled equivalents.

Column = npt.NDArray[np.uint64]
"""An array of shape (n,) that holds the final 64-bit word of each of `n` records, or one field extracted from it."""


def extract_codes(last_words: Column) -> Column:
    """Extract each record's 16-bit `code` field, given the final 64-bit word of each 128-byte record."""
    return last_words & LOW_16_MASK


def extract_kinds(last_words: Column) -> Column:
    """Extract each record's operation type (`Kind`), given the final 64-bit word of each 128-byte record."""
    return (last_words >> KIND_SHIFT) & BYTE_MASK


def find_adjustments(rows: Words) -> npt.NDArray[np.bool_]:
    """Return which of the records, shape (n, 16), adjust a reservation."""
    is_adjustment: npt.NDArray[np.bool_] = rows.view(np.uint8)[:, KIND_BYTE] == Kind.ADJUST
    return is_adjustment


def extract_flags(last_words: Column) -> Column:
    """Extract each record's `Flag` bits, given the final 64-bit word of each 128-byte record."""
    return (last_words >> FLAGS_SHIFT) & BYTE_MASK


def extract_outcomes(last_words: Column) -> Column:
    """Extract each record's `Outcome` code, given the final 64-bit word of each 128-byte record."""
    return (last_words >> OUTCOME_SHIFT) & LOW_16_MASK


# Counters that wrap around at 2^128.
#
# Money that moves back and forth between two groups raises both sides of their transit accounts without bound, even if
# no caller's account comes near its own bound. These counters therefore wrap, and only their differences are
# meaningful.

COUNTER_MODULUS: Final = 1 << 128
SHARE_NETTING_THRESHOLD: Final = 1 << 120
"""The total at which the posted debits and credits of a share account are netted, so that they never overflow.

A share account is the internal account that books money moved between the buckets of a split account. After both
counters reach this value, the smaller is subtracted from both. The value affects replicated state, and must never
change.
"""


def to_signed(value: int) -> int:
    """Convert a difference of wrapping counters to the equivalent number from -2^127 to 2^127 - 1."""
    return (value + COUNTER_MODULUS // 2) % COUNTER_MODULUS - COUNTER_MODULUS // 2


def unwrap_totals(debits: int, credits: int) -> tuple[int, int]:
    """Return a ledger's debit and credit totals, corrected if one has wrapped around more often than the other.

    The results are equal exactly if the inputs are equal modulo 2^128. Totals that never wrapped are returned
    unchanged.
    """
    difference = to_signed(credits - debits)
    return max(debits, credits - difference), max(credits, debits + difference)
