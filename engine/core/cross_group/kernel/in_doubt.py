"""Detects refusals that depend on undecided cross-group transactions, and reports them as in doubt.

After a group prepares a transaction, it does not know whether the money will be posted or returned until the
coordinator decides. `LedgerTables.in_doubt` holds these undecided debits and credits per account. The remaining amount
of an overdue reservation that another group must expire is also undecided, and so is every reserved amount of an
account side with a SETTLING lock (`engine.core.cross_group.balance_locks`).

If a limit fails even when every undecided amount goes in the request's favor, the request is refused. If it could pass,
the request is *in doubt*. It stores nothing, and the node retries it after the decision.

Example: an account has 10, and a payment of 10 to another group is prepared. A second payment of 10 is in doubt,
because it can be paid if the other group refuses the first. A payment of 11 is refused at once.

In an ordered range of a batch, a later record must not overtake an in-doubt record if that could change either outcome.
It *waits*, which means that it is reported as in doubt without a reason. Two records depend on each other if they share
an id, or share an *order-sensitive* account. An account is order-sensitive if it has a limit, or if either record is a
balancing transfer or an account update. From format version 9 on, records wait in the same way behind a transfer that
found a split account's bucket underfunded.

From version 11 on, an ordered range can be *tentative*. A router asks for that while earlier transfers of the same
batch are still running in other groups. Every transfer of such a range that would be refused is in doubt, and the
router sends it again after those transfers have outcomes (`router.posting.batch_order`).
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import entry, helper, outlined
from engine.core.formats.records import (
    CREDIT,
    CREDITS_RESERVED,
    DEBIT,
    DEBITS_RESERVED,
    FLAGS_WORD,
    FOLLOWED,
    ID,
    LAST_WORD,
    OPEN,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import (
    BUCKET,
    CREDIT_LIMITED,
    DEBIT_LIMITED,
    HAS_CREDIT_VELOCITY,
    HAS_DEBIT_VELOCITY,
    SHARE,
    sum_used,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    GROUP,
    HASH_SEED,
    IN_DOUBT_RULES,
    IN_ORDER,
    MARK_HEAD,
    PAYMENT_RULES,
    RECORD_TIME,
    REMOTE_DEADLINE_COUNT,
    RESERVATION_HIGH_WATER,
    RULES_VERSION,
    SETTLING,
    TABLES_TYPE,
    TENTATIVE,
    TENTATIVE_RULES,
    WAIT_RANGE_END,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.constants import (
    FLAG_BALANCING_CREDIT,
    FLAG_BALANCING_DEBIT,
    KIND_ADJUST,
    OUTCOME_ACCOUNT_NOT_EMPTY,
    OUTCOME_CREDIT_LIMIT_EXCEEDED,
    OUTCOME_INSUFFICIENT_FUNDS,
    OUTCOME_LIMIT_BELOW_USE,
)
from engine.core.kernel.reservations import is_remote_entry_stale
from engine.core.kernel.room import (
    compute_side_cap,
    describe_side,
    is_side_limited,
)
from engine.core.kernel.stored_records import (
    RESERVE,
    extract_flag_bits,
    extract_kind,
    is_condition,
    write_provisional_result,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO, add, is_less, subtract
from engine.core.placement import hash_id

IN_DOUBT_BIT: Final = np.uint64(1 << 17)
"""The bit added to a refusal reason that may no longer apply after other groups decide their open transactions."""
_BUCKET_OR_SHARE: Final = BUCKET | SHARE
_REMAINING: Final = 6
_ROWS: Final = 13
_LIMITED: Final = DEBIT_LIMITED | CREDIT_LIMITED | HAS_DEBIT_VELOCITY | HAS_CREDIT_VELOCITY
_BALANCING: Final = FLAG_BALANCING_DEBIT | FLAG_BALANCING_CREDIT
# Flag bits in the last word of a `WorkArrays.wait_table` entry. The upper 32 bits hold the entry's `WAIT_RANGE_END`, so
# entries of earlier ranges count as free.
_ORDER_SENSITIVE: Final = np.uint64(1)
_IS_TRANSFER_ID: Final = np.uint64(2)


@helper
def adjust_in_doubt(
    tables: LedgerTables, account_row: I64, reserved: I64, low: U64, high: U64, is_preparing: bool
) -> None:
    """Add to an account's total of debits (or credits) that are prepared and await a cross-group decision.

    If `is_preparing` is False, the amount is subtracted instead.
    """
    word, counters = np.int64(0) if reserved == DEBITS_RESERVED else np.int64(2), tables.in_doubt[account_row]
    if is_preparing:
        counters[word], counters[word + 1] = add(counters[word], counters[word + 1], low, high)
    else:
        counters[word], counters[word + 1] = subtract(counters[word], counters[word + 1], low, high)


@outlined
def sum_overdue(tables: LedgerTables, time_ns: U64, account_row: I64, side_shift: U64) -> tuple[U64, U64]:
    """Sum an account's reserved debits (or credits) that are past their deadline, but that another group must expire.

    `side_shift` is 0 for debits and 32 for credits. The traversal visits only overdue heap entries, because the
    children of an entry that is not due are not due either.
    """
    low = high = ZERO
    heap, heap_size, heap_index = tables.remote_deadlines, np.int64(tables.counters[REMOTE_DEADLINE_COUNT]), np.int64(0)
    while True:
        if heap_index < heap_size and heap[heap_index, 0] <= time_ns:
            reservation = tables.reservations[heap[heap_index, 2]]
            if (
                not is_remote_entry_stale(tables, heap_index)
                and np.int64((reservation[_ROWS] >> side_shift) & LOW_32_MASK) == account_row
            ):
                low, high = add(low, high, reservation[_REMAINING], reservation[_REMAINING + 1])
            heap_index = 2 * heap_index + 1
            continue
        while heap_index > 0 and heap_index % 2 == 0:  # After a right child, the parent's subtree is complete.
            heap_index = (heap_index - 1) // 2
        if heap_index == 0:
            return low, high
        heap_index += 1


@outlined
def find_mark(work: WorkArrays, account_row: I64) -> I64:
    """Return the index of an account's first entry in `WorkArrays.marks`, or -1 if the account has no mark."""
    start, end, head = np.int64(0), np.int64(len(work.marks)), np.uint64(account_row)
    while start < end:
        middle = (start + end) >> 1
        if work.marks[middle, MARK_HEAD] < head:
            start = middle + 1
        else:
            end = middle
    return start if start < len(work.marks) and work.marks[start, MARK_HEAD] == head else np.int64(-1)


@outlined
def sum_undecided(tables: LedgerTables, work: WorkArrays, account_row: I64) -> tuple[U64, U64, U64, U64]:
    """Return an account's reserved debits and credits that other groups may still post or return, each as (low, high).

    The amounts are zero for a bucket of a split account without a mark, because other buckets matter too.
    """
    is_bucket = tables.accounts[account_row, FLAGS_WORD] & _BUCKET_OR_SHARE != ZERO
    if work.counts[RULES_VERSION] < IN_DOUBT_RULES or (is_bucket and find_mark(work, account_row) < 0):
        return ZERO, ZERO, ZERO, ZERO
    counters, time_ns = tables.in_doubt[account_row], work.counts[RECORD_TIME]
    debits_low, debits_high, credits_low, credits_high = counters[0], counters[1], counters[2], counters[3]
    if tables.counters[REMOTE_DEADLINE_COUNT] != ZERO and tables.remote_deadlines[0, 0] <= time_ns:
        low, high = sum_overdue(tables, time_ns, account_row, ZERO)
        debits_low, debits_high = add(debits_low, debits_high, low, high)
        low, high = sum_overdue(tables, time_ns, account_row, SHIFT_32)
        credits_low, credits_high = add(credits_low, credits_high, low, high)
    account = tables.accounts[account_row]
    if tables.locks[account_row, SETTLING] != 0:
        debits_low, debits_high = account[DEBITS_RESERVED], account[DEBITS_RESERVED + 1]
    if tables.locks[account_row, SETTLING + 1] != 0:
        credits_low, credits_high = account[CREDITS_RESERVED], account[CREDITS_RESERVED + 1]
    return debits_low, debits_high, credits_low, credits_high


@outlined
def has_undecided(tables: LedgerTables, work: WorkArrays, account_row: I64) -> bool:
    """Return whether an account has reserved amounts that await another group's decision and so could change its
    balance.
    """
    debits_low, debits_high, credits_low, credits_high = sum_undecided(tables, work, account_row)
    return bool(debits_low | debits_high | credits_low | credits_high != ZERO)


@outlined
def build_overflow_refusal(
    tables: LedgerTables,
    work: WorkArrays,
    account_row: I64,
    posted: I64,
    reserved: I64,
    low: U64,
    high: U64,
    reason: U64,
) -> U64:
    """Return the refusal reason for a transfer that would overflow an account's counters.

    The reason carries `IN_DOUBT_BIT` if aborting the undecided cross-group transactions would avoid the overflow.
    """
    if high >= TOP_BIT:
        return reason
    own_low, own_high, other_low, other_high = sum_undecided(tables, work, account_row)
    if reserved != DEBITS_RESERVED:
        own_low, own_high = other_low, other_high
    used_low, used_high = sum_used(tables.accounts, account_row, posted, reserved)
    used_low, used_high = subtract(used_low, used_high, own_low, own_high)
    _, sum_high = add(used_low, used_high, low, high)
    return reason if sum_high >= TOP_BIT else reason | IN_DOUBT_BIT


@outlined
def build_limit_refusal(
    tables: LedgerTables, work: WorkArrays, account_row: I64, side: I64, low: U64, high: U64
) -> U64:
    """Return the refusal reason for a transfer that exceeds the room of an account side.

    The reason carries `IN_DOUBT_BIT` if undecided cross-group transactions could still cover the shortfall.
    """
    posted, reserved, _, _ = describe_side(side)
    reason = OUTCOME_CREDIT_LIMIT_EXCEEDED if side else OUTCOME_INSUFFICIENT_FUNDS
    own_low, own_high, other_low, other_high = sum_undecided(tables, work, account_row)
    if own_low | own_high | other_low | other_high == ZERO:
        return reason
    if reserved != DEBITS_RESERVED:
        own_low, own_high, other_low, other_high = other_low, other_high, own_low, own_high
    backing_low, backing_high = compute_side_cap(tables, account_row, side)
    cap_low, cap_high = add(backing_low, backing_high, other_low, other_high)
    if is_less(cap_low, cap_high, backing_low, backing_high):
        cap_low, cap_high = ALL_ONES, ALL_ONES
    needed_low, needed_high = sum_used(tables.accounts, account_row, posted, reserved)
    needed_low, needed_high = subtract(needed_low, needed_high, own_low, own_high)
    needed_low, needed_high = add(needed_low, needed_high, low, high)
    return reason if is_less(cap_low, cap_high, needed_low, needed_high) else reason | IN_DOUBT_BIT


@outlined
def mark_update_in_doubt(tables: LedgerTables, work: WorkArrays, account_row: I64, refusal: U64) -> U64:
    """Return an account update's refusal, with `IN_DOUBT_BIT` added if undecided cross-group transactions could change
    it.

    ACCOUNT_NOT_EMPTY is certain if the account has a reservation that is not in doubt, or has no undecided amounts.
    """
    if refusal != OUTCOME_ACCOUNT_NOT_EMPTY and refusal != OUTCOME_LIMIT_BELOW_USE:
        return refusal
    debits_low, debits_high, credits_low, credits_high = sum_undecided(tables, work, account_row)
    if debits_low | debits_high | credits_low | credits_high == ZERO:
        return refusal
    account = tables.accounts[account_row]
    decided_bits = (account[DEBITS_RESERVED] ^ debits_low) | (account[DEBITS_RESERVED + 1] ^ debits_high)
    decided_bits |= (account[CREDITS_RESERVED] ^ credits_low) | (account[CREDITS_RESERVED + 1] ^ credits_high)
    return refusal | IN_DOUBT_BIT if refusal == OUTCOME_LIMIT_BELOW_USE or decided_bits == ZERO else refusal


@outlined
def is_tentative(work: WorkArrays, start: I64) -> bool:
    """Return whether the transfer at batch index `start` must be reported as in doubt instead of being refused."""
    return bool(work.counts[RULES_VERSION] >= TENTATIVE_RULES and read_caller_flags(work, start) & TENTATIVE != ZERO)


@outlined
def read_caller_flags(work: WorkArrays, record_index: I64) -> U64:
    """Return the caller flags of a batch record, or zero if the record is in none of the flagged ranges."""
    row, ranges, flags = np.uint64(record_index), work.ordered_ranges, ZERO
    for range_index in range(len(ranges)):
        if ranges[range_index, 0] <= row < ranges[range_index, 0] + ranges[range_index, 1]:
            flags = ranges[range_index, 2]
    return flags


@outlined
def activate_wait_table(work: WorkArrays, start: I64) -> bool:
    """Start tracking which later transfers must wait behind the deferred transfer at batch index `start`.

    The transfer was deferred because its outcome depends on an undecided cross-group transaction or on other buckets of
    a split account. Tracking applies only within a range of the batch that must stay in order. Outside such a range,
    this function does nothing and returns False.
    """
    record_index, counts = np.uint64(start), work.counts
    if record_index < counts[WAIT_RANGE_END]:
        return True
    for range_index in range(len(work.ordered_ranges)):
        range_start, end = (
            work.ordered_ranges[range_index, 0],
            work.ordered_ranges[range_index, 0] + work.ordered_ranges[range_index, 1],
        )
        if range_start <= record_index < end and work.ordered_ranges[range_index, 2] & IN_ORDER != ZERO:
            if counts[WAIT_RANGE_END] == ZERO:
                for slot in range(len(work.wait_table)):
                    work.wait_table[slot, 2] = ZERO
            counts[WAIT_RANGE_END] = end
            return True
    return False


@outlined
def defer_if_dependent(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> bool:
    """Defer the linked transfers start..end-1 if they depend on an earlier transfer that awaits a cross-group decision.

    Returns whether they were deferred.
    """
    must_wait = False
    for record_index in range(start, end):
        must_wait |= check_wait_table(tables, work, record_index, record_index, False)
    if must_wait:
        for record_index in range(start, end):
            check_wait_table(tables, work, record_index, record_index, True)
            write_provisional_result(work, record_index, np.int64(0), ZERO, True, tables.counters[GROUP])
    return must_wait


@outlined
def check_wait_table(
    tables: LedgerTables, work: WorkArrays, record_index: I64, row_index: I64, should_add: bool
) -> bool:
    """Return whether a record shares an id or an order-sensitive account with an earlier, deferred record of the batch.

    The record's fields are read from `row_index`. If `should_add` is set, the record is also added to the hash table of
    deferred records.
    """
    kind = extract_kind(work.batch[row_index, LAST_WORD])
    is_update = kind > KIND_ADJUST
    is_order_sensitive = is_update or extract_flag_bits(work.batch[row_index, LAST_WORD]) & _BALANCING != ZERO
    has_conflict = _probe_wait_table(
        tables, work, row_index, np.int64(ID), _IS_TRANSFER_ID | _ORDER_SENSITIVE, should_add
    )
    has_conflict |= _probe_wait_table(
        tables,
        work,
        row_index,
        np.int64(DEBIT),
        _compute_sensitivity_mark(tables, work.debit_rows[record_index], is_order_sensitive),
        should_add,
    )
    is_test = is_condition(work.batch[row_index, LAST_WORD]) and work.counts[RULES_VERSION] >= PAYMENT_RULES
    if not (is_update or is_test):
        has_conflict |= _probe_wait_table(
            tables,
            work,
            row_index,
            np.int64(CREDIT),
            _compute_sensitivity_mark(tables, work.credit_rows[record_index], is_order_sensitive),
            should_add,
        )
        if kind > RESERVE:
            has_conflict |= _probe_wait_table(
                tables, work, row_index, np.int64(FOLLOWED), _IS_TRANSFER_ID | _ORDER_SENSITIVE, should_add
            )
    return has_conflict


@helper
def _compute_sensitivity_mark(tables: LedgerTables, account_row: I64, is_order_sensitive: bool) -> U64:
    is_limited = account_row >= 0 and (
        tables.accounts[account_row, FLAGS_WORD] & _LIMITED != ZERO or is_side_limited(tables, account_row, np.int64(1))
    )
    return _ORDER_SENSITIVE if is_order_sensitive or is_limited else ZERO


@outlined
def _probe_wait_table(
    tables: LedgerTables, work: WorkArrays, row_index: I64, word: I64, marks: U64, should_add: bool
) -> bool:
    """Return whether a record's transfer id or account id conflicts with an entry in the hash table of deferred
    records.

    The id starts at the 64-bit word `word` of the record's row. If `should_add` is set, it is also added to the table.
    """
    low, high, wait_table, range_end = (
        work.batch[row_index, word],
        work.batch[row_index, word + 1],
        work.wait_table,
        work.counts[WAIT_RANGE_END],
    )
    mask = np.uint64(len(wait_table) - 1)
    slot = hash_id(np.uint64(low), np.uint64(high), tables.counters[HASH_SEED]) & mask
    while wait_table[slot, 2] >> SHIFT_32 == range_end:
        if (
            wait_table[slot, 0] == low
            and wait_table[slot, 1] == high
            and (wait_table[slot, 2] ^ marks) & _IS_TRANSFER_ID == ZERO
        ):
            if should_add:
                wait_table[slot, 2] |= marks
            return bool((wait_table[slot, 2] | marks) & _ORDER_SENSITIVE != ZERO)
        slot = (slot + ONE) & mask
    if should_add:
        wait_table[slot, 0], wait_table[slot, 1], wait_table[slot, 2] = low, high, (range_end << SHIFT_32) | marks
    return False


@entry((TABLES_TYPE,))
def rebuild_in_doubt(tables: LedgerTables) -> None:
    """Recompute each account's amounts that await a cross-group decision, as its reserved totals minus its open
    reservations.

    Only accounts with a reserved amount are written, because untouched pages use no memory.
    """
    for account_row in range(np.int64(tables.counters[ACCOUNT_COUNT])):
        account = tables.accounts[account_row]
        reserved_bits = ZERO
        for word in range(DEBITS_RESERVED, CREDITS_RESERVED + 2):
            reserved_bits |= account[word]
        if reserved_bits != ZERO:
            for word in range(4):
                tables.in_doubt[account_row, word] = account[DEBITS_RESERVED + word]
    for reservation_row in range(np.int64(tables.counters[RESERVATION_HIGH_WATER])):
        reservation = tables.reservations[reservation_row]
        if reservation[OPEN] != ZERO and reservation[_ROWS] != ALL_ONES:
            low, high = reservation[_REMAINING], reservation[_REMAINING + 1]
            adjust_in_doubt(tables, np.int64(reservation[_ROWS] & LOW_32_MASK), DEBITS_RESERVED, low, high, False)
            adjust_in_doubt(tables, np.int64(reservation[_ROWS] >> SHIFT_32), CREDITS_RESERVED, low, high, False)
