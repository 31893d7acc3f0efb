"""The compiled loop over one batch: look up its accounts, then judge, store and execute its records in order."""

from typing import Final

import numpy as np

from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import ACCEPTED, NAMING_LIMITS, allowance_of, create_account, refuse_create
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    ALLOWANCE_COUNT,
    FIRST_POSITION,
    GROUP,
    INCONSISTENT,
    LINE_END,
    TABLES_TYPE,
    WORDS_TYPE,
    WORK_TYPE,
    Tables,
    Work,
)
from engine.core.kernel.buckets import apply_bucket
from engine.core.kernel.chain import (
    answer_known,
    answer_unit_elsewhere,
    apply_new,
    decider_elsewhere,
    look_for_ids,
    unit_end,
)
from engine.core.kernel.constants import (
    FLAG_LINKED,
    KIND_BUCKET,
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_POST,
    KIND_RELEASE,
    KIND_RESERVE,
    KIND_REVERSE,
    OUTCOME_ACCOUNT_CREATED,
)
from engine.core.kernel.in_doubt import waits_in_line
from engine.core.kernel.stored_records import answer_replayed, answer_unstored, conflict, flags_of, kind_of, store_row
from engine.core.kernel.tables import (
    find_account,
    find_home,
    hash_at,
    prefetch_row,
    want_neighbour,
    want_row,
    want_slot,
)
from engine.core.kernel.u128 import I64, ONE, ZERO
from engine.core.records import CREDIT, DEBIT, FOLLOWED, ID, LAST, Words

_POSITION_WORD: Final = 15
_BLOCK: Final = 128
"""Records whose accounts and holds are looked up together, before they are judged: the look-ups wait for memory side by
side, and what they fetch is still in the cache when it is needed."""


@entry((WORDS_TYPE,))
def scan_batch(batch: Words) -> tuple[I64, I64, I64, I64, I64]:
    """Return (records of unknown kind, accounts made at most, RESERVEs, allowances made at most, legs of the longest
    chain) of a batch."""
    unknown = creates = reserves = allowances = longest = legs = 0
    for i in range(len(batch)):
        meta = batch[i, LAST]
        kind = kind_of(meta)
        creates += kind == KIND_CREATE_ACCOUNT
        creates += 2 * (kind == KIND_BUCKET)
        reserves += kind == KIND_RESERVE
        allowances += 2 * (meta & NAMING_LIMITS != ZERO)
        unknown += not (KIND_POST <= kind <= KIND_REVERSE or KIND_CREATE_ACCOUNT <= kind <= KIND_BUCKET)
        legs = legs + 1
        longest = max(longest, legs)
        if flags_of(meta) & FLAG_LINKED == ZERO or kind > KIND_REVERSE:
            legs = 0
    return unknown, creates, reserves, allowances, longest


@helper
def _want_slots(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Hash the ids of records start..end-1, and fetch the slots in which they, and what they name, are looked for."""
    for i in range(start, end):
        work.hashes[i] = hash_at(tables, work.batch, i, ID)
        want_slot(work.id_slots, work.hashes[i])
        want_slot(tables.account_slots, hash_at(tables, work.batch, i, DEBIT))
        want_slot(tables.account_slots, hash_at(tables, work.batch, i, CREDIT))
        kind = kind_of(work.batch[i, LAST])
        if kind == KIND_RESERVE:
            want_slot(tables.reservation_slots, work.hashes[i])
        elif KIND_COMMIT <= kind <= KIND_RELEASE:
            want_slot(tables.reservation_slots, hash_at(tables, work.batch, i, FOLLOWED))


@helper
def _want_rows(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Fetch the accounts and holds that these slots lead to."""
    for i in range(start, end):
        want_row(tables.account_slots, tables.accounts, hash_at(tables, work.batch, i, DEBIT))
        want_row(tables.account_slots, tables.accounts, hash_at(tables, work.batch, i, CREDIT))
        if KIND_COMMIT <= kind_of(work.batch[i, LAST]) <= KIND_RELEASE:
            hold = hash_at(tables, work.batch, i, FOLLOWED)
            want_row(tables.reservation_slots, tables.reservations, hold)
            want_neighbour(tables.reservation_slots, tables.reservations, hold)


@outlined
def _look_up(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Find the accounts of records start..end-1, and hash their ids."""
    _want_slots(tables, work, start, end)
    _want_rows(tables, work, start, end)
    batch = work.batch
    for i in range(start, end):
        kind = kind_of(batch[i, LAST])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[i] = find_home(tables, batch[i, ID], batch[i, ID + 1])
            continue
        work.debit_rows[i] = find_account(tables, batch[i, DEBIT], batch[i, DEBIT + 1])
        if kind < KIND_CREATE_ACCOUNT:
            work.credit_rows[i] = find_account(tables, batch[i, CREDIT], batch[i, CREDIT + 1])


@outlined
def _want_allowances(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Fetch the allowances of the accounts that were looked up."""
    for i in range(start, end):
        debit, credit = work.debit_rows[i], work.credit_rows[i]
        if debit | credit >= 0:
            _want_whole(tables.allowances, allowance_of(tables.accounts, debit, np.int64(0)))
            _want_whole(tables.allowances, allowance_of(tables.accounts, credit, np.int64(1)))


@helper
def _want_whole(rows: Words, row: I64) -> None:
    if row >= 0:
        prefetch_row(rows, row)


@outlined
def _look_up_new(tables: Tables, work: Work, start: I64, end: I64) -> None:
    """Look again for accounts that were not there yet when their block was looked up."""
    batch = work.batch
    for i in range(start, end):
        kind = kind_of(batch[i, LAST])
        if kind == KIND_CREATE_ACCOUNT:
            work.debit_rows[i] = find_home(tables, batch[i, ID], batch[i, ID + 1])
        elif work.debit_rows[i] < 0:
            work.debit_rows[i] = find_account(tables, batch[i, DEBIT], batch[i, DEBIT + 1])
        if kind < KIND_CREATE_ACCOUNT and work.credit_rows[i] < 0:
            work.credit_rows[i] = find_account(tables, batch[i, CREDIT], batch[i, CREDIT + 1])


@outlined
def _apply_create(tables: Tables, work: Work, i: I64, at: I64) -> I64:
    """Create one account, or answer for the one of that id; return the next row. A refusal stores nothing."""
    group, account = tables.counters[GROUP], work.debit_rows[i]
    if account < 0:
        refusal = refuse_create(tables, work, i, account)
        if refusal != ACCEPTED:
            answer_unstored(work, i, refusal, group)
            return at
        store_row(tables, work, i, at, OUTCOME_ACCOUNT_CREATED, ZERO, group)
        create_account(tables, work.batch, at, work.counts[FIRST_POSITION] + np.uint64(at))
        return at + 1
    stored = _stored_create(tables, work, i, account)
    different = conflict(work, i, stored)
    if different != ZERO:
        answer_unstored(work, i, different, group)
    else:
        answer_replayed(work, i, stored, group)
    return at


@helper
def _stored_create(tables: Tables, work: Work, i: I64, account: I64) -> I64:
    """Return the stored CREATE_ACCOUNT that made the account at this row."""
    position = tables.accounts[account, _POSITION_WORD]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.known_rows)
    if work.id_row[i] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(0)
    return work.id_row[i]


@entry((TABLES_TYPE, WORK_TYPE))
def apply_batch(tables: Tables, work: Work) -> I64:
    """Apply the batch in place; return how many rows of it are journal rows now, the first ones."""
    # Not plain zeros: each helper would be compiled once more for the literal 0.
    i = at = looked_up = np.int64(0)
    records = np.int64(len(work.batch))
    accounts_before = tables.counters[ACCOUNT_COUNT]
    while i < records and work.counts[INCONSISTENT] == ZERO:
        end = unit_end(work, i)
        if end > looked_up:
            before, looked_up = looked_up, min(max(end, looked_up + _BLOCK), records)
            _look_up(tables, work, before, looked_up)
            if tables.counters[ALLOWANCE_COUNT] != ZERO:
                _want_allowances(tables, work, before, looked_up)
        if tables.counters[ACCOUNT_COUNT] != accounts_before:
            _look_up_new(tables, work, i, end)
        if kind_of(work.batch[i, LAST]) == KIND_CREATE_ACCOUNT:
            at = _apply_create(tables, work, i, at)
        elif kind_of(work.batch[i, LAST]) == KIND_BUCKET:
            at = apply_bucket(tables, work, i, at)
        else:
            known = look_for_ids(work, i, end)
            decider = decider_elsewhere(tables, work, i, end, known)
            if decider >= 0:
                answer_unit_elsewhere(work, i, end, decider)
            elif known:
                at = answer_known(tables, work, i, end, at)
            elif np.uint64(i) >= work.counts[LINE_END] or not waits_in_line(tables, work, i, end):
                at = apply_new(tables, work, i, end, at)
        i = end
    return at
