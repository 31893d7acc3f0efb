"""What other groups may still change of an account's limits, in the compiled kernel.

Between RESERVE and the coordinator's answer nobody in this group knows whether money that is secured will be posted or
given back. `Tables.in_doubt` has, for each account, how much of its reserved debits and credits is of that sort. So has
what is left of a reservation past its deadline, where another group ends it. A limit that fails although all of it were
settled in the request's favour is a refusal. One that fails only until then says nothing yet: the request is in doubt,
leaves no trace, and is asked again once that is known.

Example: an account has 10, and a payment of 10 to another group is under way. A second payment of 10 is in doubt: if
the first one is refused over there, it can be paid. One of 11 is refused at once, however the first one ends.
"""

from typing import Final

import numpy as np

from engine.core.compiled import entry, helper, outlined
from engine.core.kernel.accounts import (
    BUCKET,
    CREDITS_RESERVED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    M32,
    SHARE,
    SHIFT_32,
    backing,
    used,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    FAR_DEADLINE_COUNT,
    RECORD_TIME,
    RESERVATION_HIGH,
    RULES,
    RULES_2,
    TABLES_TYPE,
    Tables,
    Work,
)
from engine.core.kernel.constants import OUTCOME_ACCOUNT_NOT_EMPTY, OUTCOME_LIMIT_BELOW_USE
from engine.core.kernel.reservations import is_stale
from engine.core.kernel.u128 import FULL, I64, TOP_BIT, U64, ZERO, add, less, subtract

IN_DOUBT: Final = np.uint64(1 << 17)
"""Set beside a reason that may not hold for long."""
_POOLED: Final = BUCKET | SHARE
_REMAINING: Final = 6
_ROWS: Final = 13
_OPEN: Final = 15


@helper
def note_in_doubt(tables: Tables, row: I64, reserved: I64, low: U64, high: U64, secures: bool) -> None:
    """Count what a transaction has secured on one side of an account, or count it no more."""
    at, counters = np.int64(0) if reserved == DEBITS_RESERVED else np.int64(2), tables.in_doubt[row]
    if secures:
        counters[at], counters[at + 1] = add(counters[at], counters[at + 1], low, high)
    else:
        counters[at], counters[at + 1] = subtract(counters[at], counters[at + 1], low, high)


@outlined
def overdue(tables: Tables, time_ns: U64, account: I64, side: U64) -> tuple[U64, U64]:
    """Return what is left of reservations past their deadline that other groups end, on one side of an account.

    side: how far its row is shifted in a reservation's word of rows. Looks at what is overdue alone: behind an entry
    that is not due, nothing in a heap is.
    """
    low = high = ZERO
    heap, count, at = tables.far_deadlines, np.int64(tables.counters[FAR_DEADLINE_COUNT]), np.int64(0)
    while True:
        if at < count and heap[at, 0] <= time_ns:
            held = tables.reservations[heap[at, 2]]
            if not is_stale(tables, heap, at) and np.int64((held[_ROWS] >> side) & M32) == account:
                low, high = add(low, high, held[_REMAINING], held[_REMAINING + 1])
            at = 2 * at + 1
            continue
        while at > 0 and at % 2 == 0:  # a right child: its parent's subtree is done
            at = (at - 1) // 2
        if at == 0:
            return low, high
        at += 1


@outlined
def _open_on(tables: Tables, work: Work, row: I64) -> tuple[U64, U64, U64, U64]:
    """Return how much of an account's reserved debits, and credits, others may still give back or post.

    Nothing of a bucket: split accounts are judged over all groups by the router, which has its own proof.
    """
    if work.counts[RULES] < RULES_2 or tables.accounts[row, FLAGS_WORD] & _POOLED != ZERO:
        return ZERO, ZERO, ZERO, ZERO
    counters, time_ns = tables.in_doubt[row], work.counts[RECORD_TIME]
    debits_low, debits_high, credits_low, credits_high = counters[0], counters[1], counters[2], counters[3]
    if tables.counters[FAR_DEADLINE_COUNT] != ZERO and tables.far_deadlines[0, 0] <= time_ns:
        low, high = overdue(tables, time_ns, row, ZERO)
        debits_low, debits_high = add(debits_low, debits_high, low, high)
        low, high = overdue(tables, time_ns, row, SHIFT_32)
        credits_low, credits_high = add(credits_low, credits_high, low, high)
    return debits_low, debits_high, credits_low, credits_high


@outlined
def has_open(tables: Tables, work: Work, row: I64) -> bool:
    """Whether others may still give back, or post, anything on this account: what is available may change."""
    debits_low, debits_high, credits_low, credits_high = _open_on(tables, work, row)
    return bool(debits_low | debits_high | credits_low | credits_high != ZERO)


@outlined
def may_fit(tables: Tables, work: Work, row: I64, posted: I64, reserved: I64, low: U64, high: U64, reason: U64) -> U64:
    """Return the reason of a side that would reach its bound, and whether it is in doubt."""
    if high >= TOP_BIT:
        return reason
    own_low, own_high, other_low, other_high = _open_on(tables, work, row)
    if reserved != DEBITS_RESERVED:
        own_low, own_high = other_low, other_high
    used_low, used_high = used(tables.accounts, row, posted, reserved)
    used_low, used_high = subtract(used_low, used_high, own_low, own_high)
    _, sum_high = add(used_low, used_high, low, high)
    return reason if sum_high >= TOP_BIT else reason | IN_DOUBT


@outlined
def may_suffice(
    tables: Tables,
    work: Work,
    row: I64,
    posted: I64,
    reserved: I64,
    opposite: I64,
    limited: U64,
    low: U64,
    high: U64,
    reason: U64,
) -> U64:
    """Return the reason of a limit that fails for this amount, and whether it is in doubt."""
    own_low, own_high, other_low, other_high = _open_on(tables, work, row)
    if own_low | own_high | other_low | other_high == ZERO:
        return reason
    if reserved != DEBITS_RESERVED:
        own_low, own_high, other_low, other_high = other_low, other_high, own_low, own_high
    backing_low, backing_high = backing(tables.accounts, row, opposite, limited)
    most_low, most_high = add(backing_low, backing_high, other_low, other_high)
    if less(most_low, most_high, backing_low, backing_high):
        most_low, most_high = FULL, FULL
    needed_low, needed_high = used(tables.accounts, row, posted, reserved)
    needed_low, needed_high = subtract(needed_low, needed_high, own_low, own_high)
    needed_low, needed_high = add(needed_low, needed_high, low, high)
    return reason if less(most_low, most_high, needed_low, needed_high) else reason | IN_DOUBT


@outlined
def doubt_update(tables: Tables, work: Work, row: I64, refusal: U64) -> U64:
    """Return the refusal of an UPDATE_ACCOUNT, and whether it is in doubt.

    An account is not empty for certain if somebody holds money on it, or nothing is open.
    """
    if refusal != OUTCOME_ACCOUNT_NOT_EMPTY and refusal != OUTCOME_LIMIT_BELOW_USE:
        return refusal
    debits_low, debits_high, credits_low, credits_high = _open_on(tables, work, row)
    if debits_low | debits_high | credits_low | credits_high == ZERO:
        return refusal
    account = tables.accounts[row]
    held = (account[DEBITS_RESERVED] ^ debits_low) | (account[DEBITS_RESERVED + 1] ^ debits_high)
    held |= (account[CREDITS_RESERVED] ^ credits_low) | (account[CREDITS_RESERVED + 1] ^ credits_high)
    return refusal | IN_DOUBT if refusal == OUTCOME_LIMIT_BELOW_USE or held == ZERO else refusal


@entry((TABLES_TYPE,))
def fill_in_doubt(tables: Tables) -> None:
    """Count anew, from the book alone: what is reserved, but for what reservations hold.

    Only rows that have something are written: what was never touched takes no memory.
    """
    for row in range(np.int64(tables.counters[ACCOUNT_COUNT])):
        account = tables.accounts[row]
        reserved = ZERO
        for word in range(DEBITS_RESERVED, CREDITS_RESERVED + 2):
            reserved |= account[word]
        if reserved != ZERO:
            for word in range(4):
                tables.in_doubt[row, word] = account[DEBITS_RESERVED + word]
    for at in range(np.int64(tables.counters[RESERVATION_HIGH])):
        held = tables.reservations[at]
        if held[_OPEN] != ZERO and held[_ROWS] != FULL:
            low, high = held[_REMAINING], held[_REMAINING + 1]
            note_in_doubt(tables, np.int64(held[_ROWS] & M32), DEBITS_RESERVED, low, high, False)
            note_in_doubt(tables, np.int64(held[_ROWS] >> SHIFT_32), CREDITS_RESERVED, low, high, False)
