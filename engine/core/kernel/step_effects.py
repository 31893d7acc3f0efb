"""What steps do to accounts, in the compiled kernel: which accounts a leg has here, and running decided legs. (What is
secured until then: `engine.core.kernel.prepare`.)

The accounts of a leg are this group's rows, the far side being the transit account; a leg that this group does not run
has none (`NOT_RUN`). Applying and rolling forward both come here, so that they cannot differ.
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import M32, has_new_day, is_counted, move_between_groups, settle_counted, uncount
from engine.core.kernel.accounts import count as count_payment
from engine.core.kernel.arrays import (
    ALLOWANCE_COUNT,
    FIRST_POSITION,
    FIRST_TIMESTAMP,
    GROUP,
    NOT_RUN,
    UNKNOWN,
    Steps,
    Tables,
    Work,
)
from engine.core.kernel.buckets import drop_accounts
from engine.core.kernel.constants import FLAG_KEEP_REST, STEP_RELEASE
from engine.core.kernel.open_transactions import SECURED, SECURED_AT
from engine.core.kernel.prepare import find_transit, make_transit
from engine.core.kernel.reservations import (
    COMMITTED,
    RELEASED,
    REMAINING,
    RESERVED_AT,
    commit,
    obey,
    release,
    reserve,
    rest_after,
)
from engine.core.kernel.stored_records import COMMIT, POST, RESERVE, REVERSE, flags_of, is_payment, kind_of, leg_of
from engine.core.kernel.tables import find_account, find_account_anywhere, find_reservation
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO, subtract
from engine.core.records import AMOUNT, CREDIT, DEBIT, FOLLOWED, LAST, LEDGER, STEP_SHIFT

_SHIFT_16: Final = np.uint64(16)
_SHARE_KIND: Final = np.uint64(2)

# ---- accounts of legs ----


@helper
def lacks_transit(tables: Tables, work: Work, i: I64) -> bool:
    """Whether a far side of record `i` has no transit account yet."""
    group = tables.counters[GROUP]
    lacks_debit = work.debit_rows[i] == UNKNOWN and work.sides[i, 0] != group
    return bool(lacks_debit or (work.credit_rows[i] == UNKNOWN and work.sides[i, 1] != group))


@helper
def place_leg(tables: Tables, work: Work, i: I64, judged: bool) -> bool:
    """Find the accounts of record `i`; return whether a transit account is missing.

    judged: by today's map; what is decided runs where it was secured, whatever the map says now.
    """
    lacks = place_far(tables, work, i)
    place_near(tables, work, i, judged)
    return lacks


@helper
def place_far(tables: Tables, work: Work, i: I64) -> bool:
    """Find the transit accounts of record `i`, which stand for its far sides; return whether one is missing."""
    group = tables.counters[GROUP]
    debit_here, credit_here = work.sides[i, 0] == group, work.sides[i, 1] == group
    if not debit_here and not credit_here:
        work.debit_rows[i] = work.credit_rows[i] = NOT_RUN
        return False
    if not debit_here:
        work.debit_rows[i] = _find_far(tables, work, i, 0)
    if not credit_here:
        work.credit_rows[i] = _find_far(tables, work, i, 1)
    return lacks_transit(tables, work, i)


@helper
def place_near(tables: Tables, work: Work, i: I64, judged: bool) -> None:
    """Find the accounts of record `i` that are this group's own."""
    group = tables.counters[GROUP]
    if work.sides[i, 0] == group:
        work.debit_rows[i] = _place_side(tables, work, i, 2, judged)
    if work.sides[i, 1] == group:
        work.credit_rows[i] = _place_side(tables, work, i, 4, judged)


@helper
def _place_side(tables: Tables, work: Work, i: I64, word: I64, judged: bool) -> I64:
    low, high = work.batch[i, word], work.batch[i, word + 1]
    if not judged or (low == FULL and is_move(work, i)):
        return find_account_anywhere(tables, low, high)
    return find_account(tables, low, high)


@outlined
def is_move(work: Work, i: I64) -> bool:
    """Whether money goes from share account to share account, each in the group that its id names."""
    debit, credit = work.batch[i, DEBIT + 1] & M32, work.batch[i, CREDIT + 1] & M32
    debit_named = debit == _SHARE_KIND | (np.uint64(work.sides[i, 0]) << _SHIFT_16)
    credit_named = credit == _SHARE_KIND | (np.uint64(work.sides[i, 1]) << _SHIFT_16)
    return bool(
        work.batch[i, DEBIT] & work.batch[i, CREDIT] == FULL and debit_named and credit_named and debit != credit
    )


@helper
def _find_far(tables: Tables, work: Work, i: I64, side: I64) -> I64:
    """Find the transit account of a leg's far side; mostly it is that of the record before."""
    other, ledger = np.uint64(work.sides[i, side]), work.batch[i, LEDGER]
    if i > 0 and work.sides[i - 1, side] == work.sides[i, side] and (work.batch[i - 1, LEDGER] ^ ledger) & M32 == ZERO:
        row = work.debit_rows[i - 1] if side == 0 else work.credit_rows[i - 1]
        if row >= 0:
            return row
    return find_transit(tables, other, ledger)


@outlined
def make_transits(tables: Tables, work: Work, i: I64, row: I64) -> None:
    """Make the transit account that record `i`, which becomes journal row `row`, names as the first."""
    group, ledger = tables.counters[GROUP], work.batch[i, LEDGER]
    timestamp_ns = work.counts[FIRST_TIMESTAMP] + np.uint64(row)
    position = work.counts[FIRST_POSITION] + np.uint64(row)
    if work.sides[i, 0] != group:
        work.debit_rows[i] = make_transit(tables, np.uint64(work.sides[i, 0]), ledger, timestamp_ns, position)
    else:
        work.credit_rows[i] = make_transit(tables, np.uint64(work.sides[i, 1]), ledger, timestamp_ns, position)


@outlined
def take_back_transits(tables: Tables, work: Work, first: I64, count: I64, kept: I64) -> None:
    """Take back the transit accounts made last, down to `kept` accounts, as nothing is stored that could make them
    again; records first..first+count-1, for which they were made, forget them."""
    drop_accounts(tables, kept)
    for i in range(first, first + count):
        if work.debit_rows[i] >= kept:
            work.debit_rows[i] = UNKNOWN
        if work.credit_rows[i] >= kept:
            work.credit_rows[i] = UNKNOWN


# ---- allowances: a payment counts from when it is secured ----


@helper
def count_secured(tables: Tables, work: Work, first: I64, at: I64, count: I64) -> None:
    """Count the payments in the journal rows from `at` on, made of the records from `first` on, as undecided."""
    if tables.counters[ALLOWANCE_COUNT] != ZERO:
        for leg in range(count):
            debit, credit, row = work.debit_rows[first + leg], work.credit_rows[first + leg], at + leg
            if debit >= 0 and is_payment(work.batch[row, LAST]):
                count_payment(tables, debit, credit, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], True)


@helper
def count_decided(tables: Tables, work: Work, first: I64, at: I64, count: I64, chain: I64, one_leg: bool) -> None:
    """Give back what the payments of an open chain do not come to, before its decided legs are run."""
    if tables.counters[ALLOWANCE_COUNT] != ZERO:
        for leg in range(count):
            _count_decided(tables, work, first + leg, at + leg, chain, one_leg)


@outlined
def _count_decided(tables: Tables, work: Work, i: I64, row: I64, chain: I64, one_leg: bool) -> None:
    debit, credit, meta = work.debit_rows[i], work.credit_rows[i], work.batch[row, LAST]
    if debit < 0 or credit < 0 or not is_payment(meta):
        return
    low, high = work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    secured = (tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1]) if one_leg else (low, high)
    low, high = secured if meta >> STEP_SHIFT == STEP_RELEASE else subtract(secured[0], secured[1], low, high)
    time_ns = work.origins[len(work.known_rows) + row] = tables.chains[chain, SECURED_AT] + leg_of(meta)
    settle_counted(tables, debit, credit, time_ns, low, high, secured[0], secured[1])


# ---- running decided legs ----


@helper
def groups_of(tables: Tables, work: Work, i: I64, row: I64, decider: U64) -> U64:
    """Return what a hold keeps above its ledger: its coordinator and its other group, plus one each."""
    other = work.sides[row, 1] if work.sides[row, 0] == tables.counters[GROUP] else work.sides[row, 0]
    return (decider + ONE) | ((np.uint64(other) + ONE) << _SHIFT_16)


@helper
def run_leg(
    tables: Tables, work: Work, steps: Steps, i: I64, row: I64, decider: U64, since_ns: U64
) -> tuple[bool, np.uint8]:
    """Let the decided leg in journal row `row`, made of record `i`, take effect.

    Returns whether that ended the hold that it follows, and how. Where this group decides, `given_back` is filled in.
    """
    kind, debit, credit = kind_of(work.batch[row, LAST]), work.debit_rows[i], work.credit_rows[i]
    low, high = work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    decides = decider == tables.counters[GROUP]
    if decides and debit >= 0 and is_payment(work.batch[row, LAST]):
        count_payment(tables, debit, credit, low, high, False)
    if kind == POST:
        if debit >= 0:
            move_between_groups(tables, debit, credit, low, high)
    elif kind == REVERSE:
        if debit >= 0:
            move_between_groups(tables, credit, debit, low, high)
            uncount(tables, debit, credit, work.origins[len(work.known_rows) + row], low, high)
    elif kind == RESERVE:
        if debit >= 0 or decides:
            position, groups = work.counts[FIRST_POSITION] + np.uint64(row), groups_of(tables, work, i, row, decider)
            held = reserve(tables, work.batch, row, debit, credit, position, since_ns, groups)
            if not decides and is_counted(tables.accounts, debit, credit):
                secured_ns = work.origins[len(work.known_rows) + row]
                if has_new_day(tables, debit, credit, secured_ns):  # it is of the day before, and gives back to that
                    tables.reservations[held, RESERVED_AT] = secured_ns
    elif debit >= 0 or decides:
        return _end_followed(tables, work, steps, row, decides)
    return False, COMMITTED


@outlined
def _end_followed(tables: Tables, work: Work, steps: Steps, row: I64, decides: bool) -> tuple[bool, np.uint8]:
    target = find_reservation(tables, work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1])
    if target < 0:
        return False, COMMITTED
    meta, low, high = work.batch[row, LAST], work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    commits, keeps = kind_of(meta) == COMMIT, flags_of(meta) & FLAG_KEEP_REST != ZERO
    how = COMMITTED if commits else RELEASED
    if not decides:
        back_low, back_high = steps.given_back[row, 0], steps.given_back[row, 1]
        return obey(tables, target, low, high, back_low, back_high, np.uint64(how), keeps and commits), how
    if commits:
        steps.given_back[row, 0], steps.given_back[row, 1] = rest_after(tables, target, low, high, keeps)
        return commit(tables, target, low, high, keeps), how
    rest = tables.reservations[target]
    steps.given_back[row, 0], steps.given_back[row, 1] = rest[REMAINING], rest[REMAINING + 1]
    release(tables, target)
    return True, how
