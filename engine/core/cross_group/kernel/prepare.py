"""Reserves the funds that a cross-group transaction needs until its coordinator decides, and frees them afterwards.

A single-leg transaction reserves its amount. A longer transaction reserves each account's peak need, so that no leg can
take the account below its limit, regardless of other transfers in the meantime:

    leg                      takes from A     A needs so far
    A pays 30 to B                     30                 30
    C pays 50 to A                    -50                 30
    A pays 60 to B                     60                 40    so 40 is reserved on A

An amount that a leg returns from a reservation counts as incoming money, because the reservation itself keeps that
amount reserved until the decision. The coordinator must return at least as much
(`engine.core.cross_group.kernel.step_scratch`). From format version 14 on, the amount counts only if a later leg can
use it, so that a concurrent partial commit does not abort the other chains.

A bounded leg (`engine.core.cross_group.bounded_legs`) takes its bound from both accounts, and brings nothing.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import adjust_in_doubt
from engine.core.cross_group.kernel.resolved_legs import is_resolved
from engine.core.cross_group.kernel.variable_legs import follows_leg, is_exact_leg, is_variable
from engine.core.formats.records import (
    AMOUNT,
    CREDITS_RESERVED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    LAST_WORD,
    LEDGER_WORD,
    STEP_SHIFT,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_16, SHIFT_32, SHIFT_40
from engine.core.kernel.accounts import (
    SHARE,
    TRANSIT,
    add_returned_amount,
    decrease_counter,
    increase_counter,
    is_ledger_known,
    mark_account_dirty,
)
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    GROUP,
    HASH_SEED,
    PEAK_NEED_RULES,
    VARIABLE_LEG_RULES,
    LedgerTables,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.constants import KIND_ADJUST, STEP_RELEASE
from engine.core.kernel.scheme_options import extract_funding_kind, is_forced_commit
from engine.core.kernel.stored_records import COMMIT, POST, RELEASE, RESERVE, REVERSE, extract_kind
from engine.core.kernel.tables import find_account_anywhere, insert_entry
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO, add, is_less, subtract
from engine.core.placement import hash_id
from engine.core.split.kernel.buckets import find_partner_row

# Transit accounts, which keep a group's ledger balanced when money moves to or from another group.
#
# There is one per other group and ledger. Its id is eight bytes of 0xFF, then u16 kind = 1, u16 other group and u32
# ledger. The first stored RESERVE or DECIDE step that needs the account creates it, even if that step is refused.

_TRANSIT_KIND: Final = np.uint64(1)


@helper
def build_transit_id_high(other_group: U64, ledger: U64) -> U64:
    """Return the upper 64 bits of the id of a ledger's transit account with another group.

    The lower 64 bits are all ones.
    """
    return _TRANSIT_KIND | (other_group << SHIFT_16) | ((ledger & LOW_32_MASK) << SHIFT_32)


@helper
def find_transit_account(tables: LedgerTables, other_group: U64, ledger: U64) -> I64:
    """Return the account table index of a ledger's transit account with another group, or `ACCOUNT_NOT_FOUND`."""
    return find_account_anywhere(tables, ALL_ONES, build_transit_id_high(other_group, ledger))


@outlined
def ensure_transit_account(
    tables: LedgerTables, other_group: U64, ledger: U64, timestamp_ns: U64, position: U64
) -> I64:
    """Return the account table index of a ledger's transit account with another group, creating it if it is missing.

    An unknown ledger gives `ACCOUNT_NOT_FOUND`.
    """
    account_row = find_transit_account(tables, other_group, ledger)
    if account_row >= 0 or not is_ledger_known(tables, ledger & LOW_32_MASK):
        return account_row
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1] = ALL_ONES, build_transit_id_high(other_group, ledger)
    account[12], account[15] = timestamp_ns, position
    account[LEDGER_WORD] = (ledger & LOW_32_MASK) | (ONE << SHIFT_32)
    account[FLAGS_WORD] = TRANSIT
    insert_entry(tables.account_slots, hash_id(account[0], account[1], tables.counters[HASH_SEED]), account_row)
    mark_account_dirty(tables, account_row)
    return account_row


_MIX: Final = np.uint64(0x9E3779B97F4A7C15)
# Word offsets in an entry of `StepArrays.nets`.
_OUTFLOW: Final = 1
_INFLOW: Final = 3
_PEAK_OUTFLOW: Final = 5
_PEAK_INFLOW: Final = 7
_SLOT: Final = 9
NET_WORDS: Final = 10


@helper
def _adjust_both_accounts(
    tables: LedgerTables, debit: I64, credit: I64, low: U64, high: U64, is_preparing: bool
) -> None:
    if is_preparing:
        increase_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        increase_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    else:
        decrease_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        decrease_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    adjust_in_doubt(tables, debit, DEBITS_RESERVED, low, high, is_preparing)
    adjust_in_doubt(tables, credit, CREDITS_RESERVED, low, high, is_preparing)
    mark_account_dirty(tables, debit)
    mark_account_dirty(tables, credit)


@helper
def adjust_prepared_leg(
    tables: LedgerTables, kind: U64, debit: I64, credit: I64, low: U64, high: U64, is_preparing: bool
) -> None:
    """Reserve the amount of a one-transfer cross-group transaction when it is prepared, or free it after the decision.

    `kind` is the funding kind. A COMMIT needs nothing, because its reservation already covers the amount.
    """
    if kind == POST or kind == RESERVE or kind == KIND_ADJUST:
        _adjust_both_accounts(tables, debit, credit, low, high, is_preparing)
    elif kind == REVERSE:
        _adjust_both_accounts(tables, credit, debit, low, high, is_preparing)


@helper
def refund_unused_amount(
    tables: LedgerTables,
    work: WorkArrays,
    row_index: I64,
    debit: I64,
    credit: I64,
    prepared_low: U64,
    prepared_high: U64,
) -> None:
    """Record the amount that a one-transfer cross-group transaction reserved but did not move, if it involves a split
    account.

    The amount is added to the local bucket's running total of reserved amounts that were returned.
    """
    last_word, low, high = work.batch[row_index, LAST_WORD], prepared_low, prepared_high
    if last_word >> STEP_SHIFT != STEP_RELEASE:
        if extract_kind(last_word) == KIND_ADJUST:
            return  # A posted adjustment uses its whole increase.
        low, high = subtract(low, high, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1])
    kind = extract_funding_kind(last_word)
    if low | high != ZERO and kind != COMMIT and kind != RELEASE:
        add_returned_amount(tables, debit, low, high)
        add_returned_amount(tables, credit, low, high)


@outlined
def adjust_prepared_needs(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    first_record: I64,
    first_row: I64,
    leg_count: I64,
    coordinator: U64,
    is_preparing: bool,
    rules: U64,
) -> None:
    """Reserve or free the funds that a cross-group transaction with several transfers (legs) needs on each account.

    The `leg_count` legs start at batch index `first_record`, and their journal rows start at `first_row`. `rules`
    is the format version under which the transaction was prepared. Each account needs its largest running total after
    any leg, counting money that legs free from reservations. Before version 3, only the last total counted.
    """
    account_entry_count, uses_peak_need, is_exact, has_move = np.int64(0), rules >= PEAK_NEED_RULES, False, False
    for leg in range(leg_count):
        record_index, row_index = first_record + leg, first_row + leg
        last_word = work.batch[row_index, LAST_WORD]
        kind, low, high = extract_kind(last_word), work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1]
        is_exact = is_variable(last_word) and is_exact_leg(
            tables, work, row_index, is_exact and follows_leg(work, row_index, first_row)
        )
        if work.debit_rows[record_index] < 0:
            continue
        debit_flags = tables.accounts[work.debit_rows[record_index], FLAGS_WORD]
        has_move |= (debit_flags | tables.accounts[work.credit_rows[record_index], FLAGS_WORD]) & SHARE != ZERO
        if is_variable(last_word) and not is_exact:
            kind = RESERVE
            if not is_preparing:
                unused_low, unused_high = steps.returned[row_index, 0], steps.returned[row_index, 1]
                low, high = add(low, high, unused_low, unused_high)
                add_returned_amount(tables, work.debit_rows[record_index], unused_low, unused_high)
                add_returned_amount(tables, work.credit_rows[record_index], unused_low, unused_high)
        counts_return = (kind == COMMIT or kind == RELEASE) and (
            rules < VARIABLE_LEG_RULES
            or is_resolved(steps, record_index)
            or can_use_return(tables, work, steps, record_index, row_index)
        )
        account_entry_count = _add_leg(
            tables,
            work,
            steps,
            record_index,
            row_index,
            POST if is_forced_commit(last_word) else kind,
            low,
            high,
            account_entry_count,
            uses_peak_need,
            counts_return,
        )
    # A head's reservation for a move is posted on the share account. It counts as returned, because the head's
    # cumulative outflow must never shrink (`engine.core.split.pools`).
    ledger_entry_count = np.int64(0)
    is_returned = has_move or work.batch[first_row, LAST_WORD] >> STEP_SHIFT == STEP_RELEASE
    for entry_index in range(account_entry_count):
        if not uses_peak_need:
            _update_peaks(steps, entry_index)
        ledger_entry_count = _adjust_prepared_account(
            tables, steps, entry_index, account_entry_count, ledger_entry_count, is_preparing, is_returned
        )
        steps.net_slots[steps.nets[entry_index, _SLOT]] = np.uint32(0)
    for entry_index in range(account_entry_count, account_entry_count + ledger_entry_count):
        _balance_on_transit(tables, work, steps, entry_index, first_row, coordinator, is_preparing)


@helper
def can_use_return(
    tables: LedgerTables, work: WorkArrays, steps: StepArrays, record_index: I64, row_index: I64
) -> bool:
    """Return whether a later leg of its step can use, in this group, the amount that a commit or release returns.

    `row_index` is the transfer's current place in the batch, which is `record_index` until the transfer is stored.
    """
    if len(steps.spent_later) == 0:
        return False
    group = tables.counters[GROUP]
    local_sides = np.int64(work.sides[row_index, 0] == group) + 2 * np.int64(work.sides[row_index, 1] == group)
    return bool(np.int64(steps.spent_later[record_index]) & local_sides != 0)


@helper
def _find_reserving_row(tables: LedgerTables, account_row: I64) -> I64:
    """Return the account that reserves for a leg. A bucket's head reserves for its share account too."""
    if tables.accounts[account_row, FLAGS_WORD] & SHARE == ZERO:
        return account_row
    return find_partner_row(tables, account_row)


@helper
def _add_leg(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    record_index: I64,
    row_index: I64,
    kind: U64,
    low: U64,
    high: U64,
    account_entry_count: I64,
    uses_peak_need: bool,
    counts_return: bool,
) -> I64:
    """Add one transfer of a transaction to its two accounts' running totals, and return how many accounts have
    totals.
    """
    debit = _find_reserving_row(tables, work.debit_rows[record_index])
    credit = _find_reserving_row(tables, work.credit_rows[record_index])
    if kind == REVERSE:
        debit, credit = credit, debit
    if (kind == RELEASE and not uses_peak_need) or low & high == ALL_ONES:
        return account_entry_count
    debit_entry, account_entry_count = _find_or_add_entry(steps, debit, account_entry_count)
    credit_entry, account_entry_count = _find_or_add_entry(steps, credit, account_entry_count)
    if kind != COMMIT and kind != RELEASE:
        _increase_net(steps, debit_entry, _OUTFLOW, low, high)
        _increase_net(steps, credit_entry, _INFLOW, low, high)
    if kind != RESERVE and kind != RELEASE:
        _decrease_net(steps, debit_entry, _INFLOW, low, high)
        _decrease_net(steps, credit_entry, _OUTFLOW, low, high)
    if uses_peak_need:
        if counts_return:
            _decrease_net(steps, debit_entry, _OUTFLOW, steps.returned[row_index, 0], steps.returned[row_index, 1])
            _decrease_net(steps, credit_entry, _INFLOW, steps.returned[row_index, 0], steps.returned[row_index, 1])
        _update_peaks(steps, debit_entry)
        _update_peaks(steps, credit_entry)
    return account_entry_count


@helper
def _increase_net(steps: StepArrays, entry_index: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[entry_index, word], steps.nets[entry_index, word + 1] = add(
        steps.nets[entry_index, word], steps.nets[entry_index, word + 1], low, high
    )


@helper
def _decrease_net(steps: StepArrays, entry_index: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[entry_index, word], steps.nets[entry_index, word + 1] = subtract(
        steps.nets[entry_index, word], steps.nets[entry_index, word + 1], low, high
    )


@helper
def _update_peaks(steps: StepArrays, entry_index: I64) -> None:
    """Update the peak outflow and inflow that a transaction needs on an account, from the account's running totals.

    A negative total needs no reservation.
    """
    _update_peak(steps, entry_index, _OUTFLOW, _PEAK_OUTFLOW)
    _update_peak(steps, entry_index, _INFLOW, _PEAK_INFLOW)


@helper
def _update_peak(steps: StepArrays, entry_index: I64, word: I64, peak_word: I64) -> None:
    low, high = steps.nets[entry_index, word], steps.nets[entry_index, word + 1]
    if high < TOP_BIT and is_less(
        steps.nets[entry_index, peak_word], steps.nets[entry_index, peak_word + 1], low, high
    ):
        steps.nets[entry_index, peak_word], steps.nets[entry_index, peak_word + 1] = low, high


@helper
def _find_or_add_entry(steps: StepArrays, account_row: I64, account_entry_count: I64) -> tuple[I64, I64]:
    """Find or add the entry that holds an account's running totals for the current transaction.

    Return its index and the new number of entries.
    """
    mask = np.uint64(len(steps.net_slots) - 1)
    slot = ((np.uint64(account_row) * _MIX) >> SHIFT_40) & mask
    while steps.net_slots[slot] != 0:
        entry_index = np.int64(steps.net_slots[slot]) - 1
        if steps.nets[entry_index, 0] == np.uint64(account_row):
            return entry_index, account_entry_count
        slot = (slot + ONE) & mask
    steps.net_slots[slot] = np.uint32(account_entry_count + 1)
    steps.nets[account_entry_count, 0], steps.nets[account_entry_count, _SLOT] = np.uint64(account_row), slot
    for word in range(_OUTFLOW, _SLOT):
        steps.nets[account_entry_count, word] = ZERO
    return account_entry_count, account_entry_count + 1


@helper
def _adjust_prepared_account(
    tables: LedgerTables,
    steps: StepArrays,
    entry_index: I64,
    account_entry_count: I64,
    ledger_entry_count: I64,
    is_preparing: bool,
    is_returned: bool,
) -> I64:
    """Reserve or free the largest debit and credit totals that a cross-group transaction needs on one account.

    The debit total minus the credit total is added to a running sum for the account's ledger. The scratch array
    `steps.nets` holds these sums after its per-account entries. Returns the new number of per-ledger sums.
    """
    nets, account_row = steps.nets, np.int64(steps.nets[entry_index, 0])
    outflow_low, outflow_high = nets[entry_index, _PEAK_OUTFLOW], nets[entry_index, _PEAK_OUTFLOW + 1]
    inflow_low, inflow_high = nets[entry_index, _PEAK_INFLOW], nets[entry_index, _PEAK_INFLOW + 1]
    if is_preparing:
        increase_counter(tables.accounts, account_row, DEBITS_RESERVED, outflow_low, outflow_high)
        increase_counter(tables.accounts, account_row, CREDITS_RESERVED, inflow_low, inflow_high)
    else:
        decrease_counter(tables.accounts, account_row, DEBITS_RESERVED, outflow_low, outflow_high)
        decrease_counter(tables.accounts, account_row, CREDITS_RESERVED, inflow_low, inflow_high)
        if is_returned:
            add_returned_amount(tables, account_row, outflow_low, outflow_high)
            add_returned_amount(tables, account_row, inflow_low, inflow_high)
    adjust_in_doubt(tables, account_row, DEBITS_RESERVED, outflow_low, outflow_high, is_preparing)
    adjust_in_doubt(tables, account_row, CREDITS_RESERVED, inflow_low, inflow_high, is_preparing)
    mark_account_dirty(tables, account_row)
    ledger, ledger_entry = tables.accounts[account_row, LEDGER_WORD] & LOW_32_MASK, account_entry_count
    while ledger_entry < account_entry_count + ledger_entry_count and nets[ledger_entry, 0] != ledger:
        ledger_entry += 1
    if ledger_entry == account_entry_count + ledger_entry_count:
        nets[ledger_entry, 0], nets[ledger_entry, _OUTFLOW], nets[ledger_entry, _OUTFLOW + 1] = ledger, ZERO, ZERO
        ledger_entry_count += 1
    _increase_net(steps, ledger_entry, _OUTFLOW, outflow_low, outflow_high)
    _decrease_net(steps, ledger_entry, _OUTFLOW, inflow_low, inflow_high)
    return ledger_entry_count


@helper
def _balance_on_transit(
    tables: LedgerTables,
    work: WorkArrays,
    steps: StepArrays,
    entry_index: I64,
    row_index: I64,
    coordinator: U64,
    is_preparing: bool,
) -> None:
    """Offset any difference between a transaction's reserved debits and credits in one ledger, using a transit account.

    The difference is reserved or freed on the transit account with the coordinator. It arises if a reservation spends
    money that an earlier leg provides.
    """
    low, high = steps.nets[entry_index, _OUTFLOW], steps.nets[entry_index, _OUTFLOW + 1]
    if low | high == ZERO:
        return
    timestamp_ns, position = (
        work.counts[FIRST_TIMESTAMP] + np.uint64(row_index),
        work.counts[FIRST_POSITION] + np.uint64(row_index),
    )
    transit_row = ensure_transit_account(tables, coordinator, steps.nets[entry_index, 0], timestamp_ns, position)
    word = CREDITS_RESERVED
    if high >= TOP_BIT:
        word = DEBITS_RESERVED
        low, high = subtract(ZERO, ZERO, low, high)
    if is_preparing:
        increase_counter(tables.accounts, transit_row, word, low, high)
    else:
        decrease_counter(tables.accounts, transit_row, word, low, high)
    adjust_in_doubt(tables, transit_row, word, low, high, is_preparing)
    mark_account_dirty(tables, transit_row)
