"""Reserves the funds that a cross-group transaction needs until its coordinator decides, and frees them afterwards.

A single-leg transaction reserves its amount. A longer transaction reserves each account's peak need, so that no leg can
take the account below its limit, regardless of other transfers in the meantime:

    leg                      takes from A     A needs so far
    A pays 30 to B                     30                 30
    C pays 50 to A                    -50                 30
    A pays 60 to B                     60                 40    so 40 is reserved on A

An amount that a leg returns from a reservation counts as incoming money, because the reservation itself keeps that
amount reserved until the decision. The coordinator must return at least as much (`engine.core.kernel.step_scratch`).
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import (
    CREDITS_RESERVED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    LEDGER_WORD,
    M32,
    SHIFT_32,
    TRANSIT,
    count_given_back,
    ledger_known,
    lower_counter,
    raise_counter,
    touch_account,
)
from engine.core.kernel.arrays import ACCOUNT_COUNT, FIRST_POSITION, FIRST_TIMESTAMP, HASH_SEED, Steps, Tables, Work
from engine.core.kernel.constants import STEP_RELEASE
from engine.core.kernel.in_doubt import note_in_doubt
from engine.core.kernel.stored_records import COMMIT, POST, RELEASE, RESERVE, REVERSE, kind_of
from engine.core.kernel.tables import find_account_anywhere, insert
from engine.core.kernel.u128 import FULL, I64, ONE, TOP_BIT, U64, ZERO, add, less, subtract
from engine.core.placement import hash_id
from engine.core.records import AMOUNT, LAST, STEP_SHIFT

# Transit accounts, which keep a group's ledger balanced when money moves to or from another group.
#
# There is one per other group and ledger. Its id is eight bytes of 0xFF, then u16 kind = 1, u16 other group and u32
# ledger. The first stored RESERVE or DECIDE step that needs the account creates it, even if that step is refused.

_KIND: Final = np.uint64(1)
_SHIFT_16: Final = np.uint64(16)


@helper
def transit_high(other: U64, ledger: U64) -> U64:
    """Return the high word of a transit account's id. The low word is all ones."""
    return _KIND | (other << _SHIFT_16) | ((ledger & M32) << SHIFT_32)


@helper
def find_transit(tables: Tables, other: U64, ledger: U64) -> I64:
    """Return the row of the transit account with another group, or `ACCOUNT_NOT_FOUND`."""
    return find_account_anywhere(tables, FULL, transit_high(other, ledger))


@outlined
def make_transit(tables: Tables, other: U64, ledger: U64, timestamp_ns: U64, position: U64) -> I64:
    """Return the row of a transit account, which is created if missing. An unknown ledger gives `ACCOUNT_NOT_FOUND`."""
    account_row = find_transit(tables, other, ledger)
    if account_row >= 0 or not ledger_known(tables, ledger & M32):
        return account_row
    account_row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[account_row]
    account[:] = ZERO
    account[0], account[1] = FULL, transit_high(other, ledger)
    account[12], account[15] = timestamp_ns, position
    account[LEDGER_WORD] = (ledger & M32) | (ONE << SHIFT_32)
    account[FLAGS_WORD] = TRANSIT
    insert(tables.account_slots, hash_id(account[0], account[1], tables.counters[HASH_SEED]), account_row)
    touch_account(tables, account_row)
    return account_row


_MIX: Final = np.uint64(0x9E3779B97F4A7C15)
_SHIFT_40: Final = np.uint64(40)
# Word offsets in an entry of `StepArrays.nets`.
_TAKES: Final = 1
_BRINGS: Final = 3
_MOST_TAKEN: Final = 5
_MOST_BROUGHT: Final = 7
_SLOT: Final = 9
NET_WORDS: Final = 10


@helper
def _reserve_both(tables: Tables, debit: I64, credit: I64, low: U64, high: U64, secures: bool) -> None:
    if secures:
        raise_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        raise_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    else:
        lower_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        lower_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    note_in_doubt(tables, debit, DEBITS_RESERVED, low, high, secures)
    note_in_doubt(tables, credit, CREDITS_RESERVED, low, high, secures)
    touch_account(tables, debit)
    touch_account(tables, credit)


@helper
def secure_one(tables: Tables, kind: U64, debit: I64, credit: I64, low: U64, high: U64, secures: bool) -> None:
    """Reserve or free the amount of a single-leg transaction.

    A COMMIT leg needs nothing, because its reservation already covers the amount.
    """
    if kind == POST or kind == RESERVE:
        _reserve_both(tables, debit, credit, low, high, secures)
    elif kind == REVERSE:
        _reserve_both(tables, credit, debit, low, high, secures)


@helper
def count_freed(
    tables: Tables, work: Work, row: I64, debit: I64, credit: I64, secured_low: U64, secured_high: U64
) -> None:
    """Add the amount that a single-leg transaction prepared but did not move to its buckets' returned totals."""
    last_word, low, high = work.batch[row, LAST], secured_low, secured_high
    if last_word >> STEP_SHIFT != STEP_RELEASE:
        low, high = subtract(low, high, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1])
    kind = kind_of(last_word)
    if low | high != ZERO and kind != COMMIT and kind != RELEASE:
        count_given_back(tables, debit, low, high)
        count_given_back(tables, credit, low, high)


@outlined
def secure_needs(
    tables: Tables, work: Work, steps: Steps, first: I64, row: I64, legs: I64, decider: U64, secures: bool, each: bool
) -> None:
    """Reserve or free the amounts that a transaction with several legs needs on each account.

    The legs are the `leg_count` records from `first_record` on, stored from `first_row` on. With `uses_peak_need`, the
    need is the maximum after any leg, and returned reservations count. Before format version 3, only the final need
    counted.
    """
    account_entry_count = np.int64(0)
    for leg in range(legs):
        if work.debit_rows[first + leg] >= 0:
            account_entry_count = _add_leg(work, steps, first + leg, row + leg, account_entry_count, each)
    ledger_entry_count, is_released = np.int64(0), work.batch[row, LAST] >> STEP_SHIFT == STEP_RELEASE
    for entry_index in range(account_entry_count):
        if not each:
            _deepen(steps, entry_index)
        ledger_entry_count = _secure_account(
            tables, steps, entry_index, account_entry_count, ledger_entry_count, secures, is_released
        )
        steps.net_slots[steps.nets[entry_index, _SLOT]] = np.uint32(0)
    for entry_index in range(account_entry_count, account_entry_count + ledger_entry_count):
        _balance(tables, work, steps, entry_index, row, decider, secures)


@helper
def _add_leg(work: Work, steps: Steps, i: I64, row: I64, accounts: I64, each: bool) -> I64:
    """Add one leg to the running totals of its two accounts, and return the new number of entries."""
    kind, low, high = kind_of(work.batch[row, LAST]), work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    debit, credit = work.debit_rows[i], work.credit_rows[i]
    if kind == REVERSE:
        debit, credit = credit, debit
    if (kind == RELEASE and not each) or low & high == FULL:
        return accounts
    debit_entry, accounts = _entry_of(steps, debit, accounts)
    credit_entry, accounts = _entry_of(steps, credit, accounts)
    if kind != COMMIT and kind != RELEASE:
        _raise(steps, debit_entry, _TAKES, low, high)
        _raise(steps, credit_entry, _BRINGS, low, high)
    if kind != RESERVE and kind != RELEASE:
        _lower(steps, debit_entry, _BRINGS, low, high)
        _lower(steps, credit_entry, _TAKES, low, high)
    if each:
        if kind == COMMIT or kind == RELEASE:
            _lower(steps, debit_entry, _TAKES, steps.given_back[row, 0], steps.given_back[row, 1])
            _lower(steps, credit_entry, _BRINGS, steps.given_back[row, 0], steps.given_back[row, 1])
        _deepen(steps, debit_entry)
        _deepen(steps, credit_entry)
    return accounts


@helper
def _raise(steps: Steps, at: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[at, word], steps.nets[at, word + 1] = add(steps.nets[at, word], steps.nets[at, word + 1], low, high)


@helper
def _lower(steps: Steps, at: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[at, word], steps.nets[at, word + 1] = subtract(steps.nets[at, word], steps.nets[at, word + 1], low, high)


@helper
def _deepen(steps: Steps, at: I64) -> None:
    """Raise an account's peak outflow and inflow to its current totals. A negative total needs no reservation."""
    _note_most(steps, at, _TAKES, _MOST_TAKEN)
    _note_most(steps, at, _BRINGS, _MOST_BROUGHT)


@helper
def _note_most(steps: Steps, at: I64, word: I64, most: I64) -> None:
    low, high = steps.nets[at, word], steps.nets[at, word + 1]
    if high < TOP_BIT and less(steps.nets[at, most], steps.nets[at, most + 1], low, high):
        steps.nets[at, most], steps.nets[at, most + 1] = low, high


@helper
def _entry_of(steps: Steps, account: I64, accounts: I64) -> tuple[I64, I64]:
    """Find or add an account's entry in `nets`, and return its index and the new number of entries."""
    mask = np.uint64(len(steps.net_slots) - 1)
    slot = ((np.uint64(account) * _MIX) >> _SHIFT_40) & mask
    while steps.net_slots[slot] != 0:
        entry_index = np.int64(steps.net_slots[slot]) - 1
        if steps.nets[entry_index, 0] == np.uint64(account):
            return entry_index, accounts
        slot = (slot + ONE) & mask
    steps.net_slots[slot] = np.uint32(accounts + 1)
    steps.nets[accounts, 0], steps.nets[accounts, _SLOT] = np.uint64(account), slot
    for word in range(_TAKES, _SLOT):
        steps.nets[accounts, word] = ZERO
    return accounts, accounts + 1


@helper
def _secure_account(
    tables: Tables, steps: Steps, at: I64, accounts: I64, ledgers: I64, secures: bool, released: bool
) -> I64:
    """Reserve or free one account's peak need, and return the new number of ledger entries.

    The difference between the account's debits and credits is added to its ledger's entry, which follows the account
    entries.
    """
    nets, account_row = steps.nets, np.int64(steps.nets[at, 0])
    outflow_low, outflow_high = nets[at, _MOST_TAKEN], nets[at, _MOST_TAKEN + 1]
    inflow_low, inflow_high = nets[at, _MOST_BROUGHT], nets[at, _MOST_BROUGHT + 1]
    if secures:
        raise_counter(tables.accounts, account_row, DEBITS_RESERVED, outflow_low, outflow_high)
        raise_counter(tables.accounts, account_row, CREDITS_RESERVED, inflow_low, inflow_high)
    else:
        lower_counter(tables.accounts, account_row, DEBITS_RESERVED, outflow_low, outflow_high)
        lower_counter(tables.accounts, account_row, CREDITS_RESERVED, inflow_low, inflow_high)
        if released:
            count_given_back(tables, account_row, outflow_low, outflow_high)
            count_given_back(tables, account_row, inflow_low, inflow_high)
    note_in_doubt(tables, account_row, DEBITS_RESERVED, outflow_low, outflow_high, secures)
    note_in_doubt(tables, account_row, CREDITS_RESERVED, inflow_low, inflow_high, secures)
    touch_account(tables, account_row)
    ledger, ledger_entry = tables.accounts[account_row, LEDGER_WORD] & M32, accounts
    while ledger_entry < accounts + ledgers and nets[ledger_entry, 0] != ledger:
        ledger_entry += 1
    if ledger_entry == accounts + ledgers:
        nets[ledger_entry, 0], nets[ledger_entry, _TAKES], nets[ledger_entry, _TAKES + 1] = ledger, ZERO, ZERO
        ledgers += 1
    _raise(steps, ledger_entry, _TAKES, outflow_low, outflow_high)
    _lower(steps, ledger_entry, _TAKES, inflow_low, inflow_high)
    return ledgers


@helper
def _balance(tables: Tables, work: Work, steps: Steps, at: I64, row: I64, decider: U64, secures: bool) -> None:
    """Reserve or free a ledger's imbalance on the transit account with the coordinator.

    Reserved debits and credits can differ if a reservation spends money that an earlier leg provides.
    """
    low, high = steps.nets[at, _TAKES], steps.nets[at, _TAKES + 1]
    if low | high == ZERO:
        return
    timestamp_ns, position = work.counts[FIRST_TIMESTAMP] + np.uint64(row), work.counts[FIRST_POSITION] + np.uint64(row)
    transit_row = make_transit(tables, decider, steps.nets[at, 0], timestamp_ns, position)
    word = CREDITS_RESERVED
    if high >= TOP_BIT:
        word = DEBITS_RESERVED
        low, high = subtract(ZERO, ZERO, low, high)
    if secures:
        raise_counter(tables.accounts, transit_row, word, low, high)
    else:
        lower_counter(tables.accounts, transit_row, word, low, high)
    note_in_doubt(tables, transit_row, word, low, high, secures)
    touch_account(tables, transit_row)
