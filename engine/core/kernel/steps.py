"""The kernel's main loop for STEPS records, which applies each step to its cross-group transaction.

`engine.core.cross_group.states` defines the allowed transitions. Any other step is ignored, and its response points at
a stored row of the transaction. As in `engine.core.kernel.apply`, the batch is overwritten with the journal rows.
"""

from typing import Final

import numpy as np

from engine.core.batch_io import Ended
from engine.core.jit import entry, helper, outlined
from engine.core.kernel.accounts import ACCEPTED, M32, SHIFT_32
from engine.core.kernel.arrays import (
    ACCOUNT_COUNT,
    FIRST_POSITION,
    GROUP,
    HASH_SEED,
    RULES,
    RULES_2,
    RULES_3,
    RULES_5,
    STEPS_TYPE,
    TABLES_TYPE,
    WORK_TYPE,
    Steps,
    Tables,
    Work,
)
from engine.core.kernel.chain import add_reversed, note_committed, note_origin
from engine.core.kernel.check_amount import SHORT, judge_left
from engine.core.kernel.check_transfer import find_followed, judge
from engine.core.kernel.constants import (
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_CHAIN_FAILED,
    OUTCOME_FOLLOWED_MISSING,
    OUTCOME_POSTED,
    OUTCOME_SECURED,
    STATE_COMMITTED,
    STATE_HELD,
    STATE_POSTED,
    STATE_REFUSED,
    STATE_RELEASED,
    STATE_RESERVED,
    STATE_TOMBSTONE,
    STEP_ABORT,
    STEP_COMMIT,
    STEP_DECIDE,
    STEP_EXPIRE,
    STEP_HOLD,
    STEP_RELEASE,
    STEP_RESERVE,
)
from engine.core.kernel.in_doubt import IN_DOUBT
from engine.core.kernel.open_transactions import (
    ACCOUNTS,
    BODY,
    POSITION,
    SECURED,
    body_kept,
    body_of,
    close_chain,
    decider_of,
    find_chain,
    first_row_of,
    is_by_need,
    is_chain,
    is_of_digest,
    legs_of,
    note_holds,
    open_chain,
    pack_rows,
    reason_of,
    row_count_of,
    step_leg_of,
    step_of,
)
from engine.core.kernel.prepare import count_freed, secure_needs, secure_one
from engine.core.kernel.reservations import OPEN, REMAINING, decided_here, mark_ended, obey
from engine.core.kernel.step_effects import (
    count_decided,
    count_secured,
    lacks_transit,
    make_transits,
    place_far,
    place_leg,
    place_near,
    run_leg,
    take_back_transits,
)
from engine.core.kernel.step_rows import (
    answer_changed,
    answer_ignored,
    answer_unsettled_step,
    is_of_chain,
    is_on_record,
    set_far_states,
    set_state,
    set_step_amount,
    store_step,
    stored_of_id,
)
from engine.core.kernel.step_scratch import judge_on_scratch
from engine.core.kernel.stored_records import (
    COMMIT,
    RELEASE,
    RESERVE,
    REVERSE,
    find_in_batch,
    kind_of,
    leg_of,
    outcome_of,
    stored_asked,
    stored_meta,
    stored_state,
)
from engine.core.kernel.tables import (
    find_reservation,
    hash_at,
    prefetch,
    prefetch_row,
    want_neighbour,
    want_row,
    want_slot,
)
from engine.core.kernel.u128 import FULL, I64, ONE, U8, U64, ZERO, add, less
from engine.core.outcomes import ranks
from engine.core.placement import hash_id
from engine.core.records import AMOUNT, DEBIT, EFFECTIVE_AT, FOLLOWED, ID, LAST, LEDGER, REFERENCE, TIMESTAMP, Kind

# ---- Checking a coordinator's decision ----


@helper
def fits(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, chain: I64) -> bool:
    """Return whether a correct coordinator could have sent this COMMIT, HOLD or RELEASE step.

    Each leg must match the stored leg, and its amount must not exceed the prepared or reserved amount.
    """
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    if np.int64(legs_of(steps.steps, number)) < leg_count:
        return False
    needs_requested_amount = legs_of(steps.steps, number) > 1 and work.counts[RULES] >= RULES_2
    for record_index in range(first_record, first_record + leg_count):
        if not _is_known(tables, work, steps, number, record_index, chain):
            return False
        kind = kind_of(work.batch[record_index, LAST])
        if step == STEP_RELEASE:
            continue
        if kind == COMMIT or kind == RELEASE:
            is_nonzero_release = (
                kind == RELEASE and work.batch[record_index, AMOUNT] | work.batch[record_index, AMOUNT + 1] != ZERO
            )
            differs = (
                work.batch[record_index, AMOUNT] != work.asked[record_index, 0]
                or work.batch[record_index, AMOUNT + 1] != work.asked[record_index, 1]
            )
            if (
                is_nonzero_release
                or (needs_requested_amount and differs)
                or not _fits_hold(tables, work, steps, number, record_index)
            ):
                return False
            if is_by_need(tables, chain) and legs_of(steps.steps, number) > 1:
                low, high = counted_on(work, steps, record_index)
                if steps.given_back[record_index, 0] != low or steps.given_back[record_index, 1] != high:
                    return False
        elif kind == RESERVE and step != STEP_HOLD:
            return False
        elif kind == RESERVE or legs_of(steps.steps, number) > 1:
            if (
                work.batch[record_index, AMOUNT] != work.asked[record_index, 0]
                or work.batch[record_index, AMOUNT + 1] != work.asked[record_index, 1]
            ):
                return False
        elif less(
            tables.chains[chain, SECURED],
            tables.chains[chain, SECURED + 1],
            work.batch[record_index, AMOUNT],
            work.batch[record_index, AMOUNT + 1],
        ):
            return False
    return True


@helper
def _is_known(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, chain: I64) -> bool:
    """Return whether a record matches the leg that was prepared, using the transaction's field hash if it has one."""
    if tables.chains[chain, BODY] == ZERO:
        return is_on_record(work, steps, number, i)
    return bool(legs_of(steps.steps, number) == 1 and body_of(tables, work, i) == tables.chains[chain, BODY])


@outlined
def _fits_hold(tables: Tables, work: Work, steps: Steps, number: I64, i: I64) -> bool:
    """Return whether a leg's reservation covers the amounts that the leg posts and returns.

    The reservation may also be an earlier leg of the same transaction, which is not open yet.
    """
    returned_low, returned_high = steps.given_back[i, 0], steps.given_back[i, 1]
    low, high = add(work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1], returned_low, returned_high)
    if less(low, high, returned_low, returned_high):
        return False
    reservation_row = find_reservation(tables, work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1])
    if reservation_row >= 0:
        return not less(
            tables.reservations[reservation_row, REMAINING],
            tables.reservations[reservation_row, REMAINING + 1],
            low,
            high,
        )
    stored_index = find_followed(tables, work, i)
    if (
        stored_index < 0
        or kind_of(stored_meta(work, stored_index)) != RESERVE
        or not is_of_chain(work, steps, number, stored_index)
    ):
        return False
    requested_low, requested_high = stored_asked(work, stored_index)
    return not less(requested_low, requested_high, low, high)


@outlined
def counted_on(work: Work, steps: Steps, i: I64) -> tuple[U64, U64]:
    """Return the amount that a leg was expected to return from its reservation when it was prepared."""
    stored_index, preloaded_count = stored_of_id(work, i), len(work.known_rows)
    if stored_index < preloaded_count:
        return work.known_given_back[stored_index, 0], work.known_given_back[stored_index, 1]
    return steps.given_back[stored_index - preloaded_count, 0], steps.given_back[stored_index - preloaded_count, 1]


# If several groups refuse a transaction, the caller gets the refusal that a single group would have found first.

_RANKS: Final = ranks()


@outlined
def first_refusal(
    tables: Tables, work: Work, steps: Steps, number: I64, at: I64, reason: U64, failed: I64
) -> tuple[U64, I64]:
    """Return the (reason, leg) that takes precedence: the participant's refusal in an ABORT, or the coordinator's own.

    The step's records are about to be stored as refused from `row_index` on.
    """
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    if work.counts[RULES] < RULES_2 or _RANKS[reason] == 0:
        return reason, failed
    account_count = np.int64(tables.counters[ACCOUNT_COUNT])
    for record_index in range(first_record, first_record + leg_count):
        if place_leg(tables, work, record_index, True) and lacks_transit(tables, work, record_index):
            make_transits(tables, work, record_index, at)
    if leg_count > 1:
        own_refusal, leg = judge_on_scratch(tables, work, steps, number, True)
    else:
        own_refusal, _, _, _ = judge(tables, work, first_record, True)
        leg = np.int64(0)
    take_back_transits(tables, work, first_record, leg_count, account_count)
    return (own_refusal, leg) if _comes_first(own_refusal, leg, reason, failed) else (reason, failed)


@helper
def _comes_first(own: U64, leg: I64, reason: U64, failed: I64) -> bool:
    """Return whether the coordinator's own refusal takes precedence.

    A provisional refusal never does, and neither does ACCOUNT_IN_ANOTHER_GROUP.
    """
    if own == ACCEPTED or own >= len(_RANKS) or own == OUTCOME_ACCOUNT_IN_ANOTHER_GROUP:
        return False
    if leg == failed and reason == OUTCOME_FOLLOWED_MISSING:
        return True  # The coordinator has the original that the participant is missing.
    return bool(_RANKS[own] == 0 or leg < failed or (leg == failed and _RANKS[own] < _RANKS[reason]))


# ---- EXPIRE: a reservation expired in the group that coordinates it ----

_EXPIRED: Final = np.uint8(Ended.EXPIRED)
_KIND: Final = np.uint64(Kind.EXPIRE << 16)


@outlined
def expire_elsewhere(tables: Tables, work: Work, steps: Steps, number: I64, at: I64) -> I64:
    """Apply an EXPIRE step by returning the amount that the coordinator returned. Return the next row index."""
    record_index = first_row_of(steps.steps, number)
    stored_index = stored_of_id(work, record_index)
    reservation_row = find_reservation(tables, work.batch[record_index, ID], work.batch[record_index, ID + 1])
    if (
        stored_index < 0
        or reservation_row < 0
        or not _is_accepted(tables, work, steps, number, record_index, stored_index, reservation_row)
    ):
        answer_ignored(work, steps, number, stored_index)
        return at
    returned_low, returned_high = steps.given_back[record_index, 0], steps.given_back[record_index, 1]
    for word in range(2, 6):
        work.batch[record_index, word] = tables.reservations[reservation_row, word]
    work.batch[record_index, LEDGER] = tables.reservations[reservation_row, LEDGER] & M32
    obey(tables, reservation_row, ZERO, ZERO, returned_low, returned_high, np.uint64(_EXPIRED), False)
    mark_ended(work, stored_index, _EXPIRED)
    work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = returned_low, returned_high
    work.asked[record_index, 0], work.asked[record_index, 1] = returned_low, returned_high
    work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1] = (
        work.batch[record_index, ID],
        work.batch[record_index, ID + 1],
    )
    work.batch[record_index, REFERENCE] = work.batch[record_index, REFERENCE + 1] = work.batch[
        record_index, EFFECTIVE_AT
    ] = ZERO
    work.batch[record_index, LAST] = _KIND
    store_step(
        work, steps, number, record_index, at, OUTCOME_POSTED, step_leg_of(steps.steps, number), STATE_HELD, False
    )
    steps.given_back[at, 0], steps.given_back[at, 1] = returned_low, returned_high
    set_step_amount(work, steps, at)
    answer_changed(work, steps, number, at, STATE_HELD, ZERO, np.int64(0))
    return at + 1


@outlined
def _is_accepted(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, stored: I64, row: I64) -> bool:
    """Return whether an EXPIRE step fits a reservation: open, remotely coordinated, of this transaction, and large
    enough.
    """
    if tables.reservations[row, OPEN] != ONE or decided_here(tables, row):
        return False
    if not is_of_chain(work, steps, number, stored):
        return False
    reservation = tables.reservations[row]
    return not less(reservation[REMAINING], reservation[REMAINING + 1], steps.given_back[i, 0], steps.given_back[i, 1])


_LAST_EFFECTIVE: Final = np.uint64(9)
_UNSETTLED: Final = SHORT | IN_DOUBT

_AHEAD: Final = np.int64(64)
"""The number of steps whose accounts and open transactions are looked up together.

The rows of this many steps stay in the L1 cache until they are used, whereas those of a whole log record would not.
"""


@helper
def _begins(step: U64) -> bool:
    return bool(step == STEP_RESERVE or step == STEP_DECIDE)


@helper
def _ends(step: U64) -> bool:
    return bool(step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE)


# ---- RESERVE, DECIDE and ABORT: a transaction's first step in this group ----


@helper
def _begin(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    """Validate a RESERVE or DECIDE step, store it as accepted or refused, and return the next row index."""
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    existing_index = stored_of_id(work, first_record)
    if existing_index < 0:
        existing_index = _laid_out_otherwise(tables, work, steps, number, first_record, leg_count)
    if existing_index >= 0 or not _is_of_this_group(tables, steps, number, step):
        answer_ignored(work, steps, number, existing_index)
        return at
    account_count = np.int64(tables.counters[ACCOUNT_COUNT])
    for record_index in range(first_record, first_record + leg_count):
        if lacks_transit(tables, work, record_index):
            make_transits(tables, work, record_index, at)
    is_coordinator = step == STEP_DECIDE
    if leg_count > 1:
        refusal, failed_leg = judge_on_scratch(tables, work, steps, number, is_coordinator)
    else:
        failed_leg = np.int64(0)
        refusal, low, high, _ = judge(tables, work, first_record, is_coordinator)
        if refusal == ACCEPTED and reason_of(steps.steps, number) != ZERO:
            needs_low, needs_high = add(low, high, steps.given_back[first_record, 0], steps.given_back[first_record, 1])
            refusal = judge_left(tables, work, first_record, reason_of(steps.steps, number), needs_low, needs_high)
        if refusal == ACCEPTED:
            work.batch[first_record, AMOUNT], work.batch[first_record, AMOUNT + 1] = low, high
    if refusal != ACCEPTED:
        if refusal & _UNSETTLED != ZERO:
            take_back_transits(tables, work, first_record, leg_count, account_count)
            answer_unsettled_step(steps, number, refusal & ~_UNSETTLED, failed_leg, refusal & IN_DOUBT != ZERO)
            return at
        return _refuse(tables, work, steps, number, at, STATE_REFUSED, refusal, failed_leg)
    return _accept(tables, work, steps, number, step, at)


@helper
def _is_of_this_group(tables: Tables, steps: Steps, number: I64, step: U64) -> bool:
    """Return whether a step fits this group's role.

    Only participants take RESERVE, and only the coordinator decides.
    """
    return bool((decider_of(steps.steps, number) == tables.counters[GROUP]) == (step != STEP_RESERVE))


@helper
def _laid_out_otherwise(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> I64:
    """Return the stored index of an original transfer whose groups differ from its leg's plan, or -1 if there
    is none.
    """
    for record_index in range(first, first + count):
        if kind_of(work.batch[record_index, LAST]) > RESERVE:
            stored_index = find_followed(tables, work, record_index)
            if stored_index >= 0 and not _is_laid_out_alike(tables, work, steps, number, record_index, stored_index):
                return stored_index
    return np.int64(-1)


@outlined
def _is_laid_out_alike(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, stored: I64) -> bool:
    if outcome_of(stored_meta(work, stored)) > _LAST_EFFECTIVE or stored_state(work, stored) == STATE_RELEASED:
        return True  # The original never took effect, so validation will refuse the leg.
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        sides, coordinator = work.known_sides[stored], np.uint64(work.known_decider[stored])
    else:
        sides = work.sides[stored - preloaded_count]
        coordinator = decider_of(steps.steps, work.row_step[stored - preloaded_count])
    has_same_sides = sides[0] == work.sides[i, 0] and sides[1] == work.sides[i, 1]
    return bool(has_same_sides and coordinator == decider_of(steps.steps, number))


@helper
def _accept(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    """Store an accepted RESERVE or DECIDE step, prepare or execute its legs, and return the next row index."""
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    is_coordinator, has_reserve_leg = step == STEP_DECIDE, False
    for leg in range(leg_count):
        has_reserve_leg |= kind_of(work.batch[first_record + leg, LAST]) == RESERVE
    state = STATE_RESERVED
    if is_coordinator:
        state = STATE_HELD if has_reserve_leg else STATE_POSTED
    outcome = OUTCOME_POSTED if is_coordinator else OUTCOME_SECURED
    for leg in range(leg_count):
        store_step(
            work, steps, number, first_record + leg, at + leg, outcome, leg, state, not is_coordinator and leg_count > 1
        )
        note_committed(tables, work, at + leg)
    answer_changed(work, steps, number, at, state, ZERO, np.int64(0))
    if is_coordinator:
        for leg in range(leg_count):
            _run(tables, work, steps, first_record + leg, at + leg, number, work.batch[at, TIMESTAMP])
    else:
        _secure(tables, work, steps, number, first_record, at, leg_count)
    return at + leg_count


@helper
def _secure(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, at: I64, count: I64) -> None:
    """Reserve the funds of an accepted RESERVE step, and add its transaction to the open transactions."""
    low = high = packed_accounts = field_hash = ZERO
    if count == 1:
        low, high = work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1]
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        secure_one(tables, kind_of(work.batch[at, LAST]), debit, credit, low, high, True)
        packed_accounts, field_hash = pack_rows(debit, credit), body_kept(tables, work, at)
    else:
        uses_peak_need = work.counts[RULES] >= RULES_3
        secure_needs(tables, work, steps, first, at, count, decider_of(steps.steps, number), True, uses_peak_need)
    count_secured(tables, work, first, at, count)
    position, rules = work.counts[FIRST_POSITION] + np.uint64(at), work.counts[RULES]
    transaction_row = open_chain(
        tables, steps.steps, number, low, high, packed_accounts, field_hash, work.batch[at, TIMESTAMP], position, rules
    )
    if field_hash == ZERO and rules >= RULES_3:
        note_holds(tables, work, transaction_row, first, at, count)


@helper
def _run(tables: Tables, work: Work, steps: Steps, i: I64, row: I64, number: I64, since_ns: U64) -> None:
    """Execute a decided leg, and update its original's stored record if the leg ended or reversed it."""
    coordinator = decider_of(steps.steps, number)
    kind = kind_of(work.batch[row, LAST])
    if kind == REVERSE:
        note_origin(tables, work, i, row, _followed_by(tables, work, i, row))
    ended, end_code = run_leg(tables, work, steps, i, row, coordinator, since_ns)
    set_step_amount(work, steps, row)
    if kind > RESERVE:
        _note_followed(tables, work, i, row, ended, end_code, coordinator == tables.counters[GROUP])


@outlined
def _followed_by(tables: Tables, work: Work, i: I64, row: I64) -> I64:
    """Return the stored index of a journal row's original transfer, or -1 if it is not stored."""
    stored_index, low, high = work.followed_row[i], work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1]
    return (
        stored_index
        if stored_index >= 0
        else find_in_batch(work, hash_id(low, high, tables.counters[HASH_SEED]), low, high)
    )


@outlined
def _note_followed(tables: Tables, work: Work, i: I64, row: I64, ended: bool, how: U8, decides: bool) -> None:
    stored_index = _followed_by(tables, work, i, row)
    if stored_index < 0:
        return
    if ended:
        mark_ended(work, stored_index, how)
    if decides and kind_of(work.batch[row, LAST]) == REVERSE:
        add_reversed(work, stored_index, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], False)


@outlined
def _refuse(tables: Tables, work: Work, steps: Steps, number: I64, at: I64, state: U8, reason: U64, failed: I64) -> I64:
    """Store all legs of a transaction as refused, which is permanent for their ids. Return the next row index."""
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    for leg in range(leg_count):
        record_index = first_record + leg
        work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = (
            work.asked[record_index, 0],
            work.asked[record_index, 1],
        )
        store_step(
            work,
            steps,
            number,
            record_index,
            at + leg,
            reason if leg == failed else OUTCOME_CHAIN_FAILED,
            leg,
            state,
            False,
        )
    answer_changed(work, steps, number, at, state, reason, failed)
    return at + leg_count


@outlined
def _abort(tables: Tables, work: Work, steps: Steps, number: I64, at: I64) -> I64:
    """Apply an ABORT step, which stores a tombstone for an unknown transaction. Return the next row index.

    The coordinator thereby refuses the transaction. A participant records that refusal, so that the ids stay refused
    there.
    """
    existing_index = stored_of_id(work, first_row_of(steps.steps, number))
    failed_leg = step_leg_of(steps.steps, number)
    is_coordinator = _is_of_this_group(tables, steps, number, STEP_ABORT)
    if existing_index >= 0 or (not is_coordinator and work.counts[RULES] < RULES_2):
        answer_ignored(work, steps, number, existing_index)
        return at
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    reason = reason_of(steps.steps, number)
    if is_coordinator and (
        leg_count == 1 or _laid_out_otherwise(tables, work, steps, number, first_record, leg_count) < 0
    ):
        reason, failed_leg = first_refusal(tables, work, steps, number, at, reason, failed_leg)
    return _refuse(tables, work, steps, number, at, STATE_TOMBSTONE, reason, failed_leg)


# ---- COMMIT, HOLD and RELEASE: the coordinator's decision ----


@helper
def _end(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    """Apply the coordinator's decision to a prepared transaction, and return the next row index."""
    first_record, leg_count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    transaction_row = _chain_found(tables, work, steps, number, first_record)
    if transaction_row < 0 or not is_of_digest(tables, transaction_row, steps.steps, number):
        answer_ignored(work, steps, number, stored_of_id(work, first_record))
        if transaction_row >= 0:
            steps.answers[number, 1] = tables.chains[transaction_row, POSITION]
        return at
    if not fits(tables, work, steps, number, step, transaction_row):
        existing_index = stored_of_id(work, first_record)
        answer_ignored(work, steps, number, existing_index)
        if existing_index < 0:  # Storage did not load the row, because the transaction is open.
            steps.answers[number, 1] = tables.chains[transaction_row, POSITION]
        return at
    outcome, state = OUTCOME_POSTED, STATE_COMMITTED
    if step != STEP_COMMIT:
        outcome, state = (OUTCOME_POSTED, STATE_HELD) if step == STEP_HOLD else (OUTCOME_CHAIN_FAILED, STATE_RELEASED)
    is_single_leg = legs_of(steps.steps, number) == 1
    if is_single_leg:
        _free_one(tables, work, first_record, transaction_row)
    else:
        _place_again(tables, work, first_record, leg_count)
        if step == STEP_RELEASE:
            for record_index in range(first_record, first_record + leg_count):
                steps.given_back[record_index, 0], steps.given_back[record_index, 1] = counted_on(
                    work, steps, record_index
                )
    for record_index in range(first_record, first_record + leg_count):
        set_state(work, record_index, state)
        leg = np.int64(leg_of(work.batch[record_index, LAST]))
        store_step(
            work,
            steps,
            number,
            record_index,
            at + record_index - first_record,
            outcome,
            leg,
            state,
            step != STEP_RELEASE or not is_single_leg,
        )
    if is_single_leg:
        debit, credit = work.debit_rows[first_record], work.credit_rows[first_record]
        count_freed(
            tables,
            work,
            at,
            debit,
            credit,
            tables.chains[transaction_row, SECURED],
            tables.chains[transaction_row, SECURED + 1],
        )
    if np.int64(legs_of(steps.steps, number)) > leg_count:
        set_far_states(work, steps, number, at, state)
    if not is_single_leg:
        uses_peak_need = is_by_need(tables, transaction_row)
        secure_needs(
            tables, work, steps, first_record, at, leg_count, decider_of(steps.steps, number), False, uses_peak_need
        )
    count_decided(tables, work, first_record, at, leg_count, transaction_row, is_single_leg)
    if step != STEP_RELEASE:
        since_ns = steps.steps[number, 4]
        for record_index in range(first_record, first_record + leg_count):
            _run(tables, work, steps, record_index, at + record_index - first_record, number, since_ns)
    close_chain(tables, transaction_row)
    answer_changed(work, steps, number, at, state, ZERO, np.int64(0))
    return at + leg_count


@helper
def _chain_found(tables: Tables, work: Work, steps: Steps, number: I64, first: I64) -> I64:
    """Return the row of a step's open transaction, or -1. The earlier lookup is reused if it is still valid."""
    transaction_row = work.stored[first]
    if transaction_row >= 0 and is_chain(tables, transaction_row, steps.steps, number):
        return transaction_row
    return find_chain(tables, steps.steps[number, 0], steps.steps[number, 1])


@helper
def _place_again(tables: Tables, work: Work, first: I64, count: I64) -> None:
    """Repeat the lookup of missing transit accounts, which an earlier step of the same log record may have created."""
    for record_index in range(first, first + count):
        if lacks_transit(tables, work, record_index):
            place_leg(tables, work, record_index, False)


@helper
def _free_one(tables: Tables, work: Work, first: I64, chain: I64) -> None:
    """Free the amount that a single-leg transaction prepared, using the account rows saved with the transaction."""
    packed_accounts, kind = tables.chains[chain, ACCOUNTS], kind_of(work.batch[first, LAST])
    debit, credit = np.int64(packed_accounts & M32), np.int64(packed_accounts >> SHIFT_32)
    work.debit_rows[first], work.credit_rows[first] = debit, credit
    secure_one(tables, kind, debit, credit, tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1], False)


# ---- Entry points and prefetching ----


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def scan_steps(tables: Tables, work: Work, steps: Steps) -> tuple[I64, I64, I64]:
    """Look up the transit accounts of all records, and return upper bounds on the rows that the steps will create.

    The bounds are for transit accounts, reservations and open transactions.
    """
    transits_max = reservations_max = transactions_max = np.int64(0)
    for step_index in range(len(steps.steps)):
        step, first_record = step_of(steps.steps, step_index), first_row_of(steps.steps, step_index)
        leg_count = row_count_of(steps.steps, step_index)
        transactions_max += np.int64(step == STEP_RESERVE)
        if step == STEP_RESERVE and leg_count > 1:
            transits_max += leg_count
        is_measured = (
            step == STEP_RESERVE and reason_of(steps.steps, step_index) != ZERO and work.counts[RULES] >= RULES_5
        )
        for record_index in range(first_record, first_record + leg_count):
            if step != STEP_DECIDE and step != STEP_COMMIT and step != STEP_HOLD and not is_measured:
                work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1] = (
                    work.asked[record_index, 0],
                    work.asked[record_index, 1],
                )
            if _begins(step) or step == STEP_ABORT:
                transits_max += np.int64(place_far(tables, work, record_index))
            elif _ends(step) and legs_of(steps.steps, step_index) > 1:
                place_leg(tables, work, record_index, False)
            reservations_max += np.int64(kind_of(work.batch[record_index, LAST]) == RESERVE)
    return transits_max, reservations_max, transactions_max


@helper
def _want_slots(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Hash a step's ids, and prefetch the hash table slots of its ids, accounts and transaction."""
    step, first_record = step_of(steps.steps, number), first_row_of(steps.steps, number)
    for record_index in range(first_record, first_record + row_count_of(steps.steps, number)):
        work.hashes[record_index] = hash_at(tables, work.batch, record_index, ID)
        want_slot(work.id_slots, work.hashes[record_index])
        for side in range(2):
            if _begins(step) and work.sides[record_index, side] == tables.counters[GROUP]:
                want_slot(tables.account_slots, hash_at(tables, work.batch, record_index, DEBIT + 2 * side))
    if step != STEP_DECIDE:
        want_slot(tables.chain_slots, hash_at(tables, steps.steps, number, ID))


@helper
def _want_rows(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Prefetch a step's account rows or its open transaction's row, after their slots were prefetched."""
    step, first_record = step_of(steps.steps, number), first_row_of(steps.steps, number)
    if _ends(step):
        transaction_hash = hash_at(tables, steps.steps, number, ID)
        want_row(tables.chain_slots, tables.chains, transaction_hash)
        want_neighbour(tables.chain_slots, tables.chains, transaction_hash)
    elif _begins(step):
        for record_index in range(first_record, first_record + row_count_of(steps.steps, number)):
            for side in range(2):
                if work.sides[record_index, side] == tables.counters[GROUP]:
                    account_hash = hash_at(tables, work.batch, record_index, DEBIT + 2 * side)
                    account_row = want_row(tables.account_slots, tables.accounts, account_hash)
                    if account_row >= 0 and step == STEP_RESERVE:
                        prefetch(tables.in_doubt, account_row, 0)


@helper
def _look_up(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Find a step's account rows.

    For a decision, find its open transaction and prefetch that transaction's accounts.
    """
    step, first_record = step_of(steps.steps, number), first_row_of(steps.steps, number)
    if _begins(step):
        for record_index in range(first_record, first_record + row_count_of(steps.steps, number)):
            place_near(tables, work, record_index, True)
    elif _ends(step):
        transaction_row = work.stored[first_record] = find_chain(tables, steps.steps[number, 0], steps.steps[number, 1])
        if transaction_row >= 0 and tables.chains[transaction_row, ACCOUNTS] != FULL:
            packed_accounts = tables.chains[transaction_row, ACCOUNTS]
            for account_row in (np.int64(packed_accounts & M32), np.int64(packed_accounts >> SHIFT_32)):
                prefetch_row(tables.accounts, account_row)
                prefetch(tables.in_doubt, account_row, 0)


@helper
def _apply_step(tables: Tables, work: Work, steps: Steps, number: I64, at: I64) -> I64:
    step = step_of(steps.steps, number)
    if _begins(step):
        return _begin(tables, work, steps, number, step, at)
    if _ends(step):
        return _end(tables, work, steps, number, step, at)
    if step == STEP_ABORT:
        return _abort(tables, work, steps, number, at)
    if step == STEP_EXPIRE:
        return expire_elsewhere(tables, work, steps, number, at)
    answer_ignored(work, steps, number, stored_of_id(work, first_row_of(steps.steps, number)))
    return at


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def apply_step_batch(tables: Tables, work: Work, steps: Steps) -> I64:
    """Apply the steps in place, and return the number of the batch's leading rows that are now journal rows."""
    row_index, step_count = np.int64(0), np.int64(len(steps.steps))
    for start in range(np.int64(0), step_count, _AHEAD):
        end = min(start + _AHEAD, step_count)
        for step_index in range(start, end):
            _want_slots(tables, work, steps, step_index)
        for step_index in range(start, end):
            _want_rows(tables, work, steps, step_index)
        for step_index in range(start, end):
            _look_up(tables, work, steps, step_index)
        for step_index in range(start, end):
            row_index = _apply_step(tables, work, steps, step_index, row_index)
    return row_index
