"""Detects refusals that depend on undecided cross-group transactions, and reports them as in doubt.

After a group prepares a transaction, it does not know whether the money will be posted or returned until the
coordinator decides. `LedgerTables.in_doubt` holds these undecided debits and credits per account. The remaining amount
of an overdue reservation that another group must expire is also undecided.

If a limit fails even when every undecided amount goes in the request's favor, the request is refused. If it could pass,
the request is *in doubt*. It stores nothing, and the node retries it after the decision.

Example: an account has 10, and a payment of 10 to another group is prepared. A second payment of 10 is in doubt,
because it can be paid if the other group refuses the first. A payment of 11 is refused at once.

In an ordered range of a batch, a later record must not overtake an in-doubt record if that could change either outcome.
It *waits*, which means that it is reported as in doubt without a reason. Two records depend on each other if they share
an id, or share an *order-sensitive* account. An account is order-sensitive if it has a limit, or if either record is a
balancing transfer or an account update.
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
"""The bit added to a refusal reason that may no longer apply after other groups decide their open transactions."""
_POOLED: Final = BUCKET | SHARE
_REMAINING: Final = 6
_ROWS: Final = 13
_OPEN: Final = 15
_LIMITED: Final = DEBIT_LIMITED | CREDIT_LIMITED | DEBITS_COUNTED | CREDITS_COUNTED
_BALANCING: Final = FLAG_BALANCING_DEBIT | FLAG_BALANCING_CREDIT
# Flag bits in the last word of a `WorkArrays.wait_table` entry. The upper 32 bits hold the entry's `WAIT_RANGE_END`, so
# entries of earlier ranges count as free.
_MINDED: Final = np.uint64(1)
_OF_ID: Final = np.uint64(2)


@helper
def note_in_doubt(tables: Tables, row: I64, reserved: I64, low: U64, high: U64, secures: bool) -> None:
    """Add a prepared amount to the undecided total on one side of an account, or subtract it if not `is_preparing`."""
    word, counters = np.int64(0) if reserved == DEBITS_RESERVED else np.int64(2), tables.in_doubt[row]
    if secures:
        counters[word], counters[word + 1] = add(counters[word], counters[word + 1], low, high)
    else:
        counters[word], counters[word + 1] = subtract(counters[word], counters[word + 1], low, high)


@outlined
def overdue(tables: Tables, time_ns: U64, account: I64, side: U64) -> tuple[U64, U64]:
    """Return the remaining amount of an account side's overdue reservations that another group must expire.

    `side_shift` is 0 for debits and 32 for credits. The traversal visits only overdue heap entries, because the
    children of an entry that is not due are not due either.
    """
    low = high = ZERO
    heap, heap_size, heap_index = tables.far_deadlines, np.int64(tables.counters[FAR_DEADLINE_COUNT]), np.int64(0)
    while True:
        if heap_index < heap_size and heap[heap_index, 0] <= time_ns:
            reservation = tables.reservations[heap[heap_index, 2]]
            if not is_stale(tables, heap, heap_index) and np.int64((reservation[_ROWS] >> side) & M32) == account:
                low, high = add(low, high, reservation[_REMAINING], reservation[_REMAINING + 1])
            heap_index = 2 * heap_index + 1
            continue
        while heap_index > 0 and heap_index % 2 == 0:  # After a right child, the parent's subtree is complete.
            heap_index = (heap_index - 1) // 2
        if heap_index == 0:
            return low, high
        heap_index += 1


@outlined
def _open_on(tables: Tables, work: Work, row: I64) -> tuple[U64, U64, U64, U64]:
    """Return an account's reserved debits and credits that other groups may still post or return, as four words.

    The amounts are zero for a bucket, because the router checks a split account across all groups.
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
    """Return whether an account has undecided amounts, which could still change its available balance."""
    debits_low, debits_high, credits_low, credits_high = _open_on(tables, work, row)
    return bool(debits_low | debits_high | credits_low | credits_high != ZERO)


@outlined
def may_fit(tables: Tables, work: Work, row: I64, posted: I64, reserved: I64, low: U64, high: U64, reason: U64) -> U64:
    """Return an overflow reason, with `IN_DOUBT_BIT` if returning the undecided amounts would avoid the overflow."""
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
    """Return a failed limit's reason, with `IN_DOUBT_BIT` if the undecided amounts could cover the shortfall."""
    own_low, own_high, other_low, other_high = _open_on(tables, work, row)
    if own_low | own_high | other_low | other_high == ZERO:
        return reason
    if reserved != DEBITS_RESERVED:
        own_low, own_high, other_low, other_high = other_low, other_high, own_low, own_high
    backing_low, backing_high = backing(tables.accounts, row, opposite, limited)
    cap_low, cap_high = add(backing_low, backing_high, other_low, other_high)
    if less(cap_low, cap_high, backing_low, backing_high):
        cap_low, cap_high = FULL, FULL
    needed_low, needed_high = used(tables.accounts, row, posted, reserved)
    needed_low, needed_high = subtract(needed_low, needed_high, own_low, own_high)
    needed_low, needed_high = add(needed_low, needed_high, low, high)
    return reason if less(cap_low, cap_high, needed_low, needed_high) else reason | IN_DOUBT


@outlined
def doubt_update(tables: Tables, work: Work, row: I64, refusal: U64) -> U64:
    """Return an UPDATE_ACCOUNT's refusal, with `IN_DOUBT_BIT` if undecided amounts could change it.

    ACCOUNT_NOT_EMPTY is certain if the account has a reservation that is not in doubt, or has no undecided amounts.
    """
    if refusal != OUTCOME_ACCOUNT_NOT_EMPTY and refusal != OUTCOME_LIMIT_BELOW_USE:
        return refusal
    debits_low, debits_high, credits_low, credits_high = _open_on(tables, work, row)
    if debits_low | debits_high | credits_low | credits_high == ZERO:
        return refusal
    account = tables.accounts[row]
    decided_bits = (account[DEBITS_RESERVED] ^ debits_low) | (account[DEBITS_RESERVED + 1] ^ debits_high)
    decided_bits |= (account[CREDITS_RESERVED] ^ credits_low) | (account[CREDITS_RESERVED + 1] ^ credits_high)
    return refusal | IN_DOUBT if refusal == OUTCOME_LIMIT_BELOW_USE or decided_bits == ZERO else refusal


@outlined
def begin_line(work: Work, start: I64) -> bool:
    """Return whether the in-doubt chain at `start` is in an ordered range, and if so activate the wait table for it."""
    record_index, counts = np.uint64(start), work.counts
    if record_index < counts[LINE_END]:
        return True
    for range_index in range(len(work.in_order)):
        first, end = work.in_order[range_index, 0], work.in_order[range_index, 0] + work.in_order[range_index, 1]
        if first <= record_index < end:
            if counts[LINE_END] == ZERO:
                for slot in range(len(work.line)):
                    work.line[slot, 2] = ZERO
            counts[LINE_END] = end
            return True
    return False


@outlined
def waits_in_line(tables: Tables, work: Work, start: I64, end: I64) -> bool:
    """Make the new chain start..end-1 wait if it depends on an earlier in-doubt record, and return whether it does."""
    must_wait = False
    for record_index in range(start, end):
        must_wait |= meet_line(tables, work, record_index, record_index, False)
    if must_wait:
        for record_index in range(start, end):
            meet_line(tables, work, record_index, record_index, True)
            answer_unsettled(work, record_index, np.int64(0), ZERO, True, tables.counters[GROUP])
    return must_wait


@outlined
def meet_line(tables: Tables, work: Work, i: I64, row: I64, joins: bool) -> bool:
    """Return whether a record and any waiting record depend on each other.

    The record's fields are read from `row_index`. If `should_add` is set, the record is also added to the wait table.
    """
    kind = kind_of(work.batch[row, LAST])
    is_update = kind > REVERSE
    is_order_sensitive = is_update or flags_of(work.batch[row, LAST]) & _BALANCING != ZERO
    has_conflict = _meet(tables, work, row, np.int64(ID), _OF_ID | _MINDED, joins)
    has_conflict |= _meet(
        tables, work, row, np.int64(DEBIT), _minded(tables, work.debit_rows[i], is_order_sensitive), joins
    )
    if not is_update:
        has_conflict |= _meet(
            tables, work, row, np.int64(CREDIT), _minded(tables, work.credit_rows[i], is_order_sensitive), joins
        )
        if kind > RESERVE:
            has_conflict |= _meet(tables, work, row, np.int64(FOLLOWED), _OF_ID | _MINDED, joins)
    return has_conflict


@helper
def _minded(tables: Tables, account: I64, minds: bool) -> U64:
    return _MINDED if minds or (account >= 0 and tables.accounts[account, FLAGS_WORD] & _LIMITED != ZERO) else ZERO


@outlined
def _meet(tables: Tables, work: Work, row: I64, word: I64, marks: U64, joins: bool) -> bool:
    """Return whether the id or account at `word` of a row conflicts with a wait table entry, and optionally add it."""
    low, high, wait_table, range_end = (
        work.batch[row, word],
        work.batch[row, word + 1],
        work.line,
        work.counts[LINE_END],
    )
    mask = np.uint64(len(wait_table) - 1)
    slot = hash_id(np.uint64(low), np.uint64(high), tables.counters[HASH_SEED]) & mask
    while wait_table[slot, 2] >> SHIFT_32 == range_end:
        if (
            wait_table[slot, 0] == low
            and wait_table[slot, 1] == high
            and (wait_table[slot, 2] ^ marks) & _OF_ID == ZERO
        ):
            if joins:
                wait_table[slot, 2] |= marks
            return bool((wait_table[slot, 2] | marks) & _MINDED != ZERO)
        slot = (slot + ONE) & mask
    if joins:
        wait_table[slot, 0], wait_table[slot, 1], wait_table[slot, 2] = low, high, (range_end << SHIFT_32) | marks
    return False


@entry((TABLES_TYPE,))
def fill_in_doubt(tables: Tables) -> None:
    """Rebuild the undecided amounts as each account's reserved amounts minus those of its open reservations.

    Only accounts with a reserved amount are written, because untouched pages use no memory.
    """
    for account_row in range(np.int64(tables.counters[ACCOUNT_COUNT])):
        account = tables.accounts[account_row]
        reserved = ZERO
        for word in range(DEBITS_RESERVED, CREDITS_RESERVED + 2):
            reserved |= account[word]
        if reserved != ZERO:
            for word in range(4):
                tables.in_doubt[account_row, word] = account[DEBITS_RESERVED + word]
    for reservation_row in range(np.int64(tables.counters[RESERVATION_HIGH])):
        reservation = tables.reservations[reservation_row]
        if reservation[_OPEN] != ZERO and reservation[_ROWS] != FULL:
            low, high = reservation[_REMAINING], reservation[_REMAINING + 1]
            note_in_doubt(tables, np.int64(reservation[_ROWS] & M32), DEBITS_RESERVED, low, high, False)
            note_in_doubt(tables, np.int64(reservation[_ROWS] >> SHIFT_32), CREDITS_RESERVED, low, high, False)
