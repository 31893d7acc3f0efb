"""What other groups may still change of an account's limits, in the compiled kernel.

Between RESERVE and the coordinator's answer nobody in this group knows whether money that is secured will be posted or
given back. `Tables.in_doubt` has, for each account, how much of its reserved debits and credits is of that sort. So has
what is left of a reservation past its deadline, where another group ends it. A limit that fails although all of it were
settled in the request's favour is a refusal. One that fails only until then says nothing yet: the request is in doubt,
leaves no trace, and is asked again once that is known.

Example: an account has 10, and a payment of 10 to another group is under way. A second payment of 10 is in doubt: if
the first one is refused over there, it can be paid. One of 11 is refused at once, however the first one ends.

What comes behind it in the same call waits *in line*, where it might fare otherwise for going first, or the one in
doubt might: it is in doubt without a reason of its own. That is so where both name one id, or one account of which
either *minds* what it has: the account is limited, or is balanced or updated.
"""

from typing import Final

import numpy as np

from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import (
    BUCKET,
    CREDIT_LIMITED,
    CREDITS_COUNTED,
    CREDITS_RESERVED,
    DEBIT_LIMITED,
    DEBITS_COUNTED,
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
    GROUP,
    HASH_SEED,
    LINE_END,
    RECORD_TIME,
    RESERVATION_HIGH,
    RULES,
    RULES_2,
    TABLES_TYPE,
    Tables,
    Work,
)
from engine.core.kernel.constants import (
    FLAG_BALANCING_CREDIT,
    FLAG_BALANCING_DEBIT,
    OUTCOME_ACCOUNT_NOT_EMPTY,
    OUTCOME_LIMIT_BELOW_USE,
)
from engine.core.kernel.reservations import is_stale
from engine.core.kernel.stored_records import RESERVE, REVERSE, answer_unsettled, flags_of, kind_of
from engine.core.kernel.u128 import FULL, I64, ONE, TOP_BIT, U64, ZERO, add, less, subtract
from engine.core.placement import hash_id
from engine.core.records import CREDIT, DEBIT, FOLLOWED, ID, LAST

IN_DOUBT: Final = np.uint64(1 << 17)
"""Set beside a reason that may not hold for long."""
_POOLED: Final = BUCKET | SHARE
_REMAINING: Final = 6
_ROWS: Final = 13
_OPEN: Final = 15
_LIMITED: Final = DEBIT_LIMITED | CREDIT_LIMITED | DEBITS_COUNTED | CREDITS_COUNTED
_BALANCING: Final = FLAG_BALANCING_DEBIT | FLAG_BALANCING_CREDIT
# The last word of a row of `Work.line`: these, and from bit 32 on `LINE_END`. A row of an earlier run is free.
_MINDED: Final = np.uint64(1)
_OF_ID: Final = np.uint64(2)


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


@outlined
def begin_line(work: Work, start: I64) -> bool:
    """Return whether the unit in doubt that begins at `start` is of a run that is kept in order."""
    record, counts = np.uint64(start), work.counts
    if record < counts[LINE_END]:
        return True
    for run in range(len(work.in_order)):
        first, end = work.in_order[run, 0], work.in_order[run, 0] + work.in_order[run, 1]
        if first <= record < end:
            if counts[LINE_END] == ZERO:
                for slot in range(len(work.line)):
                    work.line[slot, 2] = ZERO
            counts[LINE_END] = end
            return True
    return False


@outlined
def waits_in_line(tables: Tables, work: Work, start: I64, end: I64) -> bool:
    """Let records start..end-1, a new unit before `LINE_END`, be in doubt if they must not go first."""
    waits = False
    for i in range(start, end):
        waits |= meet_line(tables, work, i, i, False)
    if waits:
        for i in range(start, end):
            meet_line(tables, work, i, i, True)
            answer_unsettled(work, i, np.int64(0), ZERO, True, tables.counters[GROUP])
    return waits


@outlined
def meet_line(tables: Tables, work: Work, i: I64, row: I64, joins: bool) -> bool:
    """Return whether record `i`, which stands in row `row` of the batch by now, depends on one in line, or one of those
    on it. joins: it is in line from now on."""
    kind = kind_of(work.batch[row, LAST])
    is_update = kind > REVERSE
    minds = is_update or flags_of(work.batch[row, LAST]) & _BALANCING != ZERO
    met = _meet(tables, work, row, np.int64(ID), _OF_ID | _MINDED, joins)
    met |= _meet(tables, work, row, np.int64(DEBIT), _minded(tables, work.debit_rows[i], minds), joins)
    if not is_update:
        met |= _meet(tables, work, row, np.int64(CREDIT), _minded(tables, work.credit_rows[i], minds), joins)
        if kind > RESERVE:
            met |= _meet(tables, work, row, np.int64(FOLLOWED), _OF_ID | _MINDED, joins)
    return met


@helper
def _minded(tables: Tables, account: I64, minds: bool) -> U64:
    return _MINDED if minds or (account >= 0 and tables.accounts[account, FLAGS_WORD] & _LIMITED != ZERO) else ZERO


@outlined
def _meet(tables: Tables, work: Work, row: I64, word: I64, marks: U64, joins: bool) -> bool:
    """Look for the id or account at a word of a row among those in line."""
    low, high, line, run = work.batch[row, word], work.batch[row, word + 1], work.line, work.counts[LINE_END]
    mask = np.uint64(len(line) - 1)
    slot = hash_id(np.uint64(low), np.uint64(high), tables.counters[HASH_SEED]) & mask
    while line[slot, 2] >> SHIFT_32 == run:
        if line[slot, 0] == low and line[slot, 1] == high and (line[slot, 2] ^ marks) & _OF_ID == ZERO:
            if joins:
                line[slot, 2] |= marks
            return bool((line[slot, 2] | marks) & _MINDED != ZERO)
        slot = (slot + ONE) & mask
    if joins:
        line[slot, 0], line[slot, 1], line[slot, 2] = low, high, (run << SHIFT_32) | marks
    return False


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
