"""Finds the accounts of cross-group legs, and executes legs after they are decided.

A leg's remote side is booked on a transit account. A leg with two remote sides has no accounts here (`LEG_REMOTE`).
Applying and replaying steps both use this module, so that they cannot diverge. `engine.core.kernel.prepare` handles the
time before the decision.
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

# ---- Finding a leg's accounts ----


@helper
def lacks_transit(tables: Tables, work: Work, i: I64) -> bool:
    """Return whether the transit account for a record's remote side has not been found."""
    group = tables.counters[GROUP]
    is_debit_missing = work.debit_rows[i] == UNKNOWN and work.sides[i, 0] != group
    return bool(is_debit_missing or (work.credit_rows[i] == UNKNOWN and work.sides[i, 1] != group))


@helper
def place_leg(tables: Tables, work: Work, i: I64, judged: bool) -> bool:
    """Find both account rows of a leg, and return whether a transit account is missing.

    Set `use_slot_map` only to validate a new leg. A decided leg must use the accounts that it was prepared on, even if
    the slot map has changed.
    """
    is_missing = place_far(tables, work, i)
    place_near(tables, work, i, judged)
    return is_missing


@helper
def place_far(tables: Tables, work: Work, i: I64) -> bool:
    """Find the transit account for a leg's remote side, and return whether it is missing."""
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
    """Find the account rows of the sides of a leg that belong to this group."""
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
    """Return whether a transfer is between the share accounts of two groups, each on the side that its id names."""
    debit, credit = work.batch[i, DEBIT + 1] & M32, work.batch[i, CREDIT + 1] & M32
    is_debit_share = debit == _SHARE_KIND | (np.uint64(work.sides[i, 0]) << _SHIFT_16)
    is_credit_share = credit == _SHARE_KIND | (np.uint64(work.sides[i, 1]) << _SHIFT_16)
    return bool(
        work.batch[i, DEBIT] & work.batch[i, CREDIT] == FULL and is_debit_share and is_credit_share and debit != credit
    )


@helper
def _find_far(tables: Tables, work: Work, i: I64, side: I64) -> I64:
    """Find the transit account for a remote side, reusing the previous record's if it has the same group and ledger."""
    other_group, ledger = np.uint64(work.sides[i, side]), work.batch[i, LEDGER]
    if i > 0 and work.sides[i - 1, side] == work.sides[i, side] and (work.batch[i - 1, LEDGER] ^ ledger) & M32 == ZERO:
        transit_row = work.debit_rows[i - 1] if side == 0 else work.credit_rows[i - 1]
        if transit_row >= 0:
            return transit_row
    return find_transit(tables, other_group, ledger)


@outlined
def make_transits(tables: Tables, work: Work, i: I64, row: I64) -> None:
    """Create the transit account for a leg's remote side, with the time and position of journal row `row_index`."""
    group, ledger = tables.counters[GROUP], work.batch[i, LEDGER]
    timestamp_ns = work.counts[FIRST_TIMESTAMP] + np.uint64(row)
    position = work.counts[FIRST_POSITION] + np.uint64(row)
    if work.sides[i, 0] != group:
        work.debit_rows[i] = make_transit(tables, np.uint64(work.sides[i, 0]), ledger, timestamp_ns, position)
    else:
        work.credit_rows[i] = make_transit(tables, np.uint64(work.sides[i, 1]), ledger, timestamp_ns, position)


@outlined
def take_back_transits(tables: Tables, work: Work, first: I64, count: I64, kept: I64) -> None:
    """Remove the transit accounts that were created for a step, and reset its records' references to them.

    `account_count` is the number of accounts before the step. The accounts must go because replay would not create
    them.
    """
    drop_accounts(tables, kept)
    for record_index in range(first, first + count):
        if work.debit_rows[record_index] >= kept:
            work.debit_rows[record_index] = UNKNOWN
        if work.credit_rows[record_index] >= kept:
            work.credit_rows[record_index] = UNKNOWN


# ---- Velocity limits, which count a payment from the time that it is prepared ----


@helper
def count_secured(tables: Tables, work: Work, first: I64, at: I64, count: I64) -> None:
    """Count a prepared transaction's payments against velocity limits, as undecided usage."""
    if tables.counters[ALLOWANCE_COUNT] != ZERO:
        for leg in range(count):
            debit, credit, row_index = work.debit_rows[first + leg], work.credit_rows[first + leg], at + leg
            if debit >= 0 and is_payment(work.batch[row_index, LAST]):
                count_payment(
                    tables, debit, credit, work.batch[row_index, AMOUNT], work.batch[row_index, AMOUNT + 1], True
                )


@helper
def count_decided(tables: Tables, work: Work, first: I64, at: I64, count: I64, chain: I64, one_leg: bool) -> None:
    """Settle a transaction's undecided velocity limit usage, refunding any amount that will not move.

    Call this before executing the decided legs.
    """
    if tables.counters[ALLOWANCE_COUNT] != ZERO:
        for leg in range(count):
            _count_decided(tables, work, first + leg, at + leg, chain, one_leg)


@outlined
def _count_decided(tables: Tables, work: Work, i: I64, row: I64, chain: I64, one_leg: bool) -> None:
    debit, credit, last_word = work.debit_rows[i], work.credit_rows[i], work.batch[row, LAST]
    if debit < 0 or credit < 0 or not is_payment(last_word):
        return
    low, high = work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    prepared = (tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1]) if one_leg else (low, high)
    low, high = prepared if last_word >> STEP_SHIFT == STEP_RELEASE else subtract(prepared[0], prepared[1], low, high)
    time_ns = work.origins[len(work.known_rows) + row] = tables.chains[chain, SECURED_AT] + leg_of(last_word)
    settle_counted(tables, debit, credit, time_ns, low, high, prepared[0], prepared[1])


# ---- Executing decided legs ----


@helper
def groups_of(tables: Tables, work: Work, i: I64, row: I64, decider: U64) -> U64:
    """Pack a cross-group reservation's coordinator and other group, each plus one, for the upper half of word 14."""
    other_group = work.sides[row, 1] if work.sides[row, 0] == tables.counters[GROUP] else work.sides[row, 0]
    return (decider + ONE) | ((np.uint64(other_group) + ONE) << _SHIFT_16)


@helper
def run_leg(
    tables: Tables, work: Work, steps: Steps, i: I64, row: I64, decider: U64, since_ns: U64
) -> tuple[bool, np.uint8]:
    """Execute a decided leg, and return whether it ended its original reservation and with which `ReservationEnd`.

    In the coordinator, this also writes the amount returned from that reservation to `steps.returned`.
    """
    kind, debit, credit = kind_of(work.batch[row, LAST]), work.debit_rows[i], work.credit_rows[i]
    low, high = work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    is_coordinator = decider == tables.counters[GROUP]
    if is_coordinator and debit >= 0 and is_payment(work.batch[row, LAST]):
        count_payment(tables, debit, credit, low, high, False)
    if kind == POST:
        if debit >= 0:
            move_between_groups(tables, debit, credit, low, high)
    elif kind == REVERSE:
        if debit >= 0:
            move_between_groups(tables, credit, debit, low, high)
            uncount(tables, debit, credit, work.origins[len(work.known_rows) + row], low, high)
    elif kind == RESERVE:
        if debit >= 0 or is_coordinator:
            position, groups = work.counts[FIRST_POSITION] + np.uint64(row), groups_of(tables, work, i, row, decider)
            reservation_row = reserve(tables, work.batch, row, debit, credit, position, since_ns, groups)
            if not is_coordinator and is_counted(tables.accounts, debit, credit):
                prepared_ns = work.origins[len(work.known_rows) + row]
                # It was counted on an earlier day, so any refund belongs to that day.
                if has_new_day(tables, debit, credit, prepared_ns):
                    tables.reservations[reservation_row, RESERVED_AT] = prepared_ns
    elif debit >= 0 or is_coordinator:
        return _end_followed(tables, work, steps, row, is_coordinator)
    return False, COMMITTED


@outlined
def _end_followed(tables: Tables, work: Work, steps: Steps, row: I64, decides: bool) -> tuple[bool, np.uint8]:
    """Commit or release a leg's original reservation, and return whether it ended and how."""
    reservation_row = find_reservation(tables, work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1])
    if reservation_row < 0:
        return False, COMMITTED
    last_word, low, high = work.batch[row, LAST], work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1]
    is_commit, keeps_remaining = kind_of(last_word) == COMMIT, flags_of(last_word) & FLAG_KEEP_REST != ZERO
    end_code = COMMITTED if is_commit else RELEASED
    if not decides:
        returned_low, returned_high = steps.given_back[row, 0], steps.given_back[row, 1]
        return obey(
            tables,
            reservation_row,
            low,
            high,
            returned_low,
            returned_high,
            np.uint64(end_code),
            keeps_remaining and is_commit,
        ), end_code
    if is_commit:
        steps.given_back[row, 0], steps.given_back[row, 1] = rest_after(
            tables, reservation_row, low, high, keeps_remaining
        )
        return commit(tables, reservation_row, low, high, keeps_remaining), end_code
    reservation = tables.reservations[reservation_row]
    steps.given_back[row, 0], steps.given_back[row, 1] = reservation[REMAINING], reservation[REMAINING + 1]
    release(tables, reservation_row)
    return True, end_code
