"""What a transaction that others decide keeps reserved until then, in the compiled kernel: securing it, and freeing it.

A chain of one leg reserves its amount. One of several legs reserves, on each account, what it needs at its deepest
point, so that whatever comes between, no leg can bring the account below its limit:

    leg                      takes from A     A needs so far
    A pays 30 to B                     30                 30
    C pays 50 to A                    -50                 30
    A pays 60 to B                     60                 40    reserved are 40 of A's

What a leg frees of a hold counts like money that comes: the hold itself keeps it reserved until the chain is decided.
The coordinator must free as much (`engine.core.kernel.step_scratch`).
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

# Transit accounts in the compiled kernel: what balances a group's book while money is on its way.
#
# One for each other group and ledger; its id is `ff` x 8, then u16 kind = 1, u16 other group, u32 ledger. The first
# RESERVE or DECIDE that names the pair makes it, however that ends.

_KIND: Final = np.uint64(1)
_SHIFT_16: Final = np.uint64(16)


@helper
def transit_high(other: U64, ledger: U64) -> U64:
    """Return the upper word of a transit account's id; the lower one is all ones."""
    return _KIND | (other << _SHIFT_16) | ((ledger & M32) << SHIFT_32)


@helper
def find_transit(tables: Tables, other: U64, ledger: U64) -> I64:
    """Return the row of the transit account with another group, or `UNKNOWN`."""
    return find_account_anywhere(tables, FULL, transit_high(other, ledger))


@outlined
def make_transit(tables: Tables, other: U64, ledger: U64, timestamp_ns: U64, position: U64) -> I64:
    """Return the row of the transit account, made now if there is none yet; `UNKNOWN` if the ledger is."""
    row = find_transit(tables, other, ledger)
    if row >= 0 or not ledger_known(tables, ledger & M32):
        return row
    row = np.int64(tables.counters[ACCOUNT_COUNT])
    tables.counters[ACCOUNT_COUNT] += ONE
    account = tables.accounts[row]
    account[:] = ZERO
    account[0], account[1] = FULL, transit_high(other, ledger)
    account[12], account[15] = timestamp_ns, position
    account[LEDGER_WORD] = (ledger & M32) | (ONE << SHIFT_32)
    account[FLAGS_WORD] = TRANSIT
    insert(tables.account_slots, hash_id(account[0], account[1], tables.counters[HASH_SEED]), row)
    touch_account(tables, row)
    return row


_MIX: Final = np.uint64(0x9E3779B97F4A7C15)
_SHIFT_40: Final = np.uint64(40)
# Words of `Steps.nets`.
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
    """Reserve, or free, what a chain of one leg takes. (What a COMMIT moves is reserved by its hold already.)"""
    if kind == POST or kind == RESERVE:
        _reserve_both(tables, debit, credit, low, high, secures)
    elif kind == REVERSE:
        _reserve_both(tables, credit, debit, low, high, secures)


@helper
def count_freed(
    tables: Tables, work: Work, row: I64, debit: I64, credit: I64, secured_low: U64, secured_high: U64
) -> None:
    """Count what a chain of one leg had secured and did not come to, by its journal row."""
    meta, low, high = work.batch[row, LAST], secured_low, secured_high
    if meta >> STEP_SHIFT != STEP_RELEASE:
        low, high = subtract(low, high, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1])
    kind = kind_of(meta)
    if low | high != ZERO and kind != COMMIT and kind != RELEASE:
        count_given_back(tables, debit, low, high)
        count_given_back(tables, credit, low, high)


@outlined
def secure_needs(
    tables: Tables, work: Work, steps: Steps, first: I64, row: I64, legs: I64, decider: U64, secures: bool, each: bool
) -> None:
    """Reserve, or free, what a chain of several legs needs of each account.

    Its rows are from `row` on, made of the records from `first` on; legs: how many. each: what it needs after each leg
    counts, and what they free of holds; in log records before version 3 only what is left in the end did.
    """
    accounts = np.int64(0)
    for leg in range(legs):
        if work.debit_rows[first + leg] >= 0:
            accounts = _add_leg(work, steps, first + leg, row + leg, accounts, each)
    ledgers, released = np.int64(0), work.batch[row, LAST] >> STEP_SHIFT == STEP_RELEASE
    for at in range(accounts):
        if not each:
            _deepen(steps, at)
        ledgers = _secure_account(tables, steps, at, accounts, ledgers, secures, released)
        steps.net_slots[steps.nets[at, _SLOT]] = np.uint32(0)
    for at in range(accounts, accounts + ledgers):
        _balance(tables, work, steps, at, row, decider, secures)


@helper
def _add_leg(work: Work, steps: Steps, i: I64, row: I64, accounts: I64, each: bool) -> I64:
    kind, low, high = kind_of(work.batch[row, LAST]), work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    debit, credit = work.debit_rows[i], work.credit_rows[i]
    if kind == REVERSE:
        debit, credit = credit, debit
    if (kind == RELEASE and not each) or low & high == FULL:
        return accounts
    at, accounts = _entry_of(steps, debit, accounts)
    other, accounts = _entry_of(steps, credit, accounts)
    if kind != COMMIT and kind != RELEASE:
        _raise(steps, at, _TAKES, low, high)
        _raise(steps, other, _BRINGS, low, high)
    if kind != RESERVE and kind != RELEASE:
        _lower(steps, at, _BRINGS, low, high)
        _lower(steps, other, _TAKES, low, high)
    if each:
        if kind == COMMIT or kind == RELEASE:
            _lower(steps, at, _TAKES, steps.given_back[row, 0], steps.given_back[row, 1])
            _lower(steps, other, _BRINGS, steps.given_back[row, 0], steps.given_back[row, 1])
        _deepen(steps, at)
        _deepen(steps, other)
    return accounts


@helper
def _raise(steps: Steps, at: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[at, word], steps.nets[at, word + 1] = add(steps.nets[at, word], steps.nets[at, word + 1], low, high)


@helper
def _lower(steps: Steps, at: I64, word: I64, low: U64, high: U64) -> None:
    steps.nets[at, word], steps.nets[at, word + 1] = subtract(steps.nets[at, word], steps.nets[at, word + 1], low, high)


@helper
def _deepen(steps: Steps, at: I64) -> None:
    """Note what an account takes and brings by now, if it never was as much. Below zero, what other legs bring covers
    it."""
    _note_most(steps, at, _TAKES, _MOST_TAKEN)
    _note_most(steps, at, _BRINGS, _MOST_BROUGHT)


@helper
def _note_most(steps: Steps, at: I64, word: I64, most: I64) -> None:
    low, high = steps.nets[at, word], steps.nets[at, word + 1]
    if high < TOP_BIT and less(steps.nets[at, most], steps.nets[at, most + 1], low, high):
        steps.nets[at, most], steps.nets[at, most + 1] = low, high


@helper
def _entry_of(steps: Steps, account: I64, accounts: I64) -> tuple[I64, I64]:
    """Return (the account's entry, how many there are now)."""
    mask = np.uint64(len(steps.net_slots) - 1)
    slot = ((np.uint64(account) * _MIX) >> _SHIFT_40) & mask
    while steps.net_slots[slot] != 0:
        at = np.int64(steps.net_slots[slot]) - 1
        if steps.nets[at, 0] == np.uint64(account):
            return at, accounts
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
    """Change one account's reserved counters; note what that leaves unbalanced, per ledger, behind the accounts."""
    net, row = steps.nets, np.int64(steps.nets[at, 0])
    taken_low, taken_high = net[at, _MOST_TAKEN], net[at, _MOST_TAKEN + 1]
    brought_low, brought_high = net[at, _MOST_BROUGHT], net[at, _MOST_BROUGHT + 1]
    if secures:
        raise_counter(tables.accounts, row, DEBITS_RESERVED, taken_low, taken_high)
        raise_counter(tables.accounts, row, CREDITS_RESERVED, brought_low, brought_high)
    else:
        lower_counter(tables.accounts, row, DEBITS_RESERVED, taken_low, taken_high)
        lower_counter(tables.accounts, row, CREDITS_RESERVED, brought_low, brought_high)
        if released:
            count_given_back(tables, row, taken_low, taken_high)
            count_given_back(tables, row, brought_low, brought_high)
    note_in_doubt(tables, row, DEBITS_RESERVED, taken_low, taken_high, secures)
    note_in_doubt(tables, row, CREDITS_RESERVED, brought_low, brought_high, secures)
    touch_account(tables, row)
    ledger, entry = tables.accounts[row, LEDGER_WORD] & M32, accounts
    while entry < accounts + ledgers and net[entry, 0] != ledger:
        entry += 1
    if entry == accounts + ledgers:
        net[entry, 0], net[entry, _TAKES], net[entry, _TAKES + 1] = ledger, ZERO, ZERO
        ledgers += 1
    _raise(steps, entry, _TAKES, taken_low, taken_high)
    _lower(steps, entry, _TAKES, brought_low, brought_high)
    return ledgers


@helper
def _balance(tables: Tables, work: Work, steps: Steps, at: I64, row: I64, decider: U64, secures: bool) -> None:
    """Let the transit account with the coordinator keep the book balanced: accounts need unequal sums where a hold
    spends what an earlier leg brings."""
    low, high = steps.nets[at, _TAKES], steps.nets[at, _TAKES + 1]
    if low | high == ZERO:
        return
    timestamp_ns, position = work.counts[FIRST_TIMESTAMP] + np.uint64(row), work.counts[FIRST_POSITION] + np.uint64(row)
    account = make_transit(tables, decider, steps.nets[at, 0], timestamp_ns, position)
    word = CREDITS_RESERVED
    if high >= TOP_BIT:
        word = DEBITS_RESERVED
        low, high = subtract(ZERO, ZERO, low, high)
    if secures:
        raise_counter(tables.accounts, account, word, low, high)
    else:
        lower_counter(tables.accounts, account, word, low, high)
    note_in_doubt(tables, account, word, low, high, secures)
    touch_account(tables, account)
