"""The options with which dependent transfers follow a payment scheme, and their encoding in a row.

All flag bits are taken, so each option uses a bit that had no meaning for its kind. No log record before version 23 has
such a row. The rules therefore need not test the record's version.

==============  =======  ===========================  ================================================================
option          kind     encoding                     rule
==============  =======  ===========================  ================================================================
forced commit   COMMIT   FORCE                        Posts its amount like a forced POST, and frees the reservation.
expected total  ADJUST   KEEP_REST; the upper word    Refused unless the reservation has that total.
                         of the amount has the total
expected total  REVERSE  a nonzero timeout            Refused unless that much of the original is reversed.
prevention      RELEASE  KEEP_REST                    If the reservation is missing, it is refused when it arrives.
recall          REVERSE  BALANCING_CREDIT             Moves as much as both accounts allow, up to the amount.
==============  =======  ===========================  ================================================================

**Forced commits.** The reservation may be open or expired, and need not cover the amount. The commit therefore takes
nothing from the reserved amounts: it posts its whole amount, and *returns* the part of the reservation that it uses up.
Participants prepare it and velocity limits count it like a POST. For example, a forced commit of 115 against a
reservation of 100 posts 115 and returns 100. After the expiry it posts 115 and returns nothing, and the reservation
stays expired.

**Preventions.** The refused RELEASE row is the prevention. Every group of the release stores it, and a reservation
between the same accounts is validated in at least one of those groups. A participant that has prepared the reservation
makes the release wait, because the coordinator may have opened that reservation already.

**Recalls.** A participant prepares as much as its accounts allow, and the coordinator posts at most that amount.
"""

from enum import IntEnum
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.record_objects import Event
from engine.core.formats.records import (
    AMOUNT,
    FLAGS_SHIFT,
    LAST_WORD,
    LEDGER,
    Flag,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
)
from engine.core.formats.words import LOW_32_MASK, LOW_64_BITS, Mask
from engine.core.outcomes import Outcome

EXPECTS_TOTAL: Final = int(Flag.KEEP_REST)
OR_PREVENT: Final = int(Flag.KEEP_REST)
UP_TO_AVAILABLE: Final = int(Flag.BALANCING_CREDIT)
REVERSED_TOTAL_MODULUS: Final = (1 << 32) - 1
"""A REVERSE states its expected total modulo this number, plus 1, because its row has only 32 unused bits."""
PREVENTING_OUTCOMES: Final = (Outcome.FOLLOWED_MISSING, Outcome.RESERVATION_PREVENTED)
"""The outcomes with which a participant and the coordinator store a prevention."""


class NamedFlag(IntEnum):
    """The flags under which callers send and read the options. They follow the eight bits of `Flag`."""

    UP_TO_AVAILABLE = 256
    OR_PREVENT = 512
    EXPECTS_TOTAL = 1024


NAMED_FLAG_BITS: Final[dict[tuple[int, int], int]] = {
    (Kind.REVERSE, NamedFlag.UP_TO_AVAILABLE): UP_TO_AVAILABLE,
    (Kind.RELEASE, NamedFlag.OR_PREVENT): OR_PREVENT,
    (Kind.ADJUST, NamedFlag.EXPECTS_TOTAL): EXPECTS_TOTAL,
    (Kind.REVERSE, NamedFlag.EXPECTS_TOTAL): 0,
}
"""The bit in a row's flags for each kind and each named flag that the kind may have."""


def is_forced_commit(event: Event) -> bool:
    """Return whether a transfer is a COMMIT that its reservation need not cover."""
    return event.kind == Kind.COMMIT and bool(event.flags & Flag.FORCE)


def is_recall(event: Event) -> bool:
    """Return whether a transfer is a REVERSE of as much as its accounts allow."""
    return event.kind == Kind.REVERSE and bool(event.flags & UP_TO_AVAILABLE)


def may_prevent(event: Event) -> bool:
    """Return whether a transfer is a RELEASE that prevents its reservation if that is missing."""
    return event.kind == Kind.RELEASE and bool(event.flags & OR_PREVENT)


def find_funding_kind(event: Event) -> int:
    """Return the kind whose funds a participant prepares for a transfer."""
    return Kind.POST if is_forced_commit(event) else event.kind


def split_totals(adjustment: Event) -> tuple[int, int | None]:
    """Return the new total of an ADJUST as it was requested, and the total that it expects or None."""
    if adjustment.flags & EXPECTS_TOTAL:
        return adjustment.amount & LOW_64_BITS, adjustment.amount >> 64
    return adjustment.amount, None


def encode_reversed_total(total: int) -> int:
    """Return the timeout field of a REVERSE that expects `total` of its original to be reversed."""
    return total % REVERSED_TOTAL_MODULUS + 1


def compute_returned_amount(event: Event, amount: int, remaining: int) -> int:
    """Return how much of a reservation's `remaining` amount a RELEASE, or a COMMIT of `amount`, frees."""
    keeps_rest = event.kind == Kind.COMMIT and event.flags & Flag.KEEP_REST
    if is_forced_commit(event):
        return min(amount, remaining) if keeps_rest else remaining
    return 0 if keeps_rest else remaining - amount


def extract_named_flags(rows: Words) -> npt.NDArray[np.uint64]:
    """Return the flags of rows, shape (n, 16), as callers read them."""
    kinds, flags = extract_kinds(rows[:, LAST_WORD]), extract_flags(rows[:, LAST_WORD])
    for (kind, named_flag), bit in NAMED_FLAG_BITS.items():
        is_set = flags & np.uint64(bit) != 0 if bit else rows[:, LEDGER] > LOW_32_MASK
        flags[is_set & (kinds == kind)] ^= np.uint64(bit | named_flag)
    return flags


def mask_forced_commits(rows: Words) -> Mask:
    """Apply `is_forced_commit` to rows of shape (n, 16)."""
    last_words = rows[:, LAST_WORD]
    mask: Mask = (extract_kinds(last_words) == Kind.COMMIT) & (extract_flags(last_words) & np.uint64(Flag.FORCE) != 0)
    return mask


def mask_recalls(rows: Words) -> Mask:
    """Apply `is_recall` to rows of shape (n, 16)."""
    last_words = rows[:, LAST_WORD]
    has_flag = extract_flags(last_words) & np.uint64(UP_TO_AVAILABLE) != 0
    mask: Mask = (extract_kinds(last_words) == Kind.REVERSE) & has_flag
    return mask


def remove_expectations(rows: Words) -> None:
    """Remove the expected totals from rows, shape (n, 16), that hold the requested amounts of their adjustments."""
    kinds, flag = extract_kinds(rows[:, LAST_WORD]), np.uint64(EXPECTS_TOTAL) << FLAGS_SHIFT
    adjustments = np.flatnonzero((kinds == Kind.ADJUST) & (rows[:, LAST_WORD] & flag != 0))
    rows[adjustments, AMOUNT + 1] = 0
    rows[adjustments, LAST_WORD] &= ~flag
    rows[kinds == Kind.REVERSE, LEDGER] &= LOW_32_MASK
