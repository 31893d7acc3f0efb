"""The compiled loop over the steps of a STEPS record: is each heard, what does it change, what is answered.

The lifecycles are those of `engine.core.cross_group.states`; whatever they do not have is ignored, and answered with a
stored row of the chain that is on record. As in `engine.core.kernel.apply`, the batch turns into the journal block in
place.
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

# Whether a coordinator that keeps to the protocol can have decided what a step says, in the compiled kernel.


@helper
def fits(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, chain: I64) -> bool:
    """Whether a coordinator that keeps to the protocol can have said this: of the legs on record, no more than what is
    secured, or held."""
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    if np.int64(legs_of(steps.steps, number)) < count:
        return False
    as_asked = legs_of(steps.steps, number) > 1 and work.counts[RULES] >= RULES_2
    for i in range(first, first + count):
        if not _is_known(tables, work, steps, number, i, chain):
            return False
        kind = kind_of(work.batch[i, LAST])
        if step == STEP_RELEASE:
            continue
        if kind == COMMIT or kind == RELEASE:
            releases_more = kind == RELEASE and work.batch[i, AMOUNT] | work.batch[i, AMOUNT + 1] != ZERO
            differs = work.batch[i, AMOUNT] != work.asked[i, 0] or work.batch[i, AMOUNT + 1] != work.asked[i, 1]
            if releases_more or (as_asked and differs) or not _fits_hold(tables, work, steps, number, i):
                return False
            if is_by_need(tables, chain) and legs_of(steps.steps, number) > 1:
                low, high = counted_on(work, steps, i)
                if steps.given_back[i, 0] != low or steps.given_back[i, 1] != high:
                    return False
        elif kind == RESERVE and step != STEP_HOLD:
            return False
        elif kind == RESERVE or legs_of(steps.steps, number) > 1:
            if work.batch[i, AMOUNT] != work.asked[i, 0] or work.batch[i, AMOUNT + 1] != work.asked[i, 1]:
                return False
        elif less(
            tables.chains[chain, SECURED],
            tables.chains[chain, SECURED + 1],
            work.batch[i, AMOUNT],
            work.batch[i, AMOUNT + 1],
        ):
            return False
    return True


@helper
def _is_known(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, chain: I64) -> bool:
    """Whether record `i` is a leg on record: a chain of one leg mostly says so by itself."""
    if tables.chains[chain, BODY] == ZERO:
        return is_on_record(work, steps, number, i)
    return bool(legs_of(steps.steps, number) == 1 and body_of(tables, work, i) == tables.chains[chain, BODY])


@outlined
def _fits_hold(tables: Tables, work: Work, steps: Steps, number: I64, i: I64) -> bool:
    """Whether what is left of the hold that record `i` follows suffices; or of an earlier leg, which will be one."""
    back_low, back_high = steps.given_back[i, 0], steps.given_back[i, 1]
    low, high = add(work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1], back_low, back_high)
    if less(low, high, back_low, back_high):
        return False
    row = find_reservation(tables, work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1])
    if row >= 0:
        return not less(tables.reservations[row, REMAINING], tables.reservations[row, REMAINING + 1], low, high)
    stored = find_followed(tables, work, i)
    if stored < 0 or kind_of(stored_meta(work, stored)) != RESERVE or not is_of_chain(work, steps, number, stored):
        return False
    asked_low, asked_high = stored_asked(work, stored)
    return not less(asked_low, asked_high, low, high)


@outlined
def counted_on(work: Work, steps: Steps, i: I64) -> tuple[U64, U64]:
    """Return what a chain counted on of a hold when it was secured: it stands beside its leg on record."""
    stored, known = stored_of_id(work, i), len(work.known_rows)
    if stored < known:
        return work.known_given_back[stored, 0], work.known_given_back[stored, 1]
    return steps.given_back[stored - known, 0], steps.given_back[stored - known, 1]


# Which refusal of a chain is told, where several groups refuse it: the one that a single group would come to first.

_RANKS: Final = ranks()


@outlined
def first_refusal(
    tables: Tables, work: Work, steps: Steps, number: I64, at: I64, reason: U64, failed: I64
) -> tuple[U64, I64]:
    """Return (reason, leg) of the refusal that comes first: the one carried here by another group, or this group's own.

    The step's records are the chain, about to be refused from journal row `at` on.
    """
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    if work.counts[RULES] < RULES_2 or _RANKS[reason] == 0:
        return reason, failed
    accounts = np.int64(tables.counters[ACCOUNT_COUNT])
    for i in range(first, first + count):
        if place_leg(tables, work, i, True) and lacks_transit(tables, work, i):
            make_transits(tables, work, i, at)
    if count > 1:
        own, leg = judge_on_scratch(tables, work, steps, number, True)
    else:
        own, _, _, _ = judge(tables, work, first, True)
        leg = np.int64(0)
    take_back_transits(tables, work, first, count, accounts)
    return (own, leg) if _comes_first(own, leg, reason, failed) else (reason, failed)


@helper
def _comes_first(own: U64, leg: I64, reason: U64, failed: I64) -> bool:
    """Whether the own refusal is told. One that is not certain, or only says that this group cannot tell, is not."""
    if own == ACCEPTED or own >= len(_RANKS) or own == OUTCOME_ACCOUNT_IN_ANOTHER_GROUP:
        return False
    if leg == failed and reason == OUTCOME_FOLLOWED_MISSING:
        return True  # what another group misses is here, and was judged
    return bool(_RANKS[own] == 0 or leg < failed or (leg == failed and _RANKS[own] < _RANKS[reason]))


# EXPIRE in the compiled kernel: a hold that another group decided met its deadline there.

_EXPIRED: Final = np.uint8(Ended.EXPIRED)
_KIND: Final = np.uint64(Kind.EXPIRE << 16)


@outlined
def expire_elsewhere(tables: Tables, work: Work, steps: Steps, number: I64, at: I64) -> I64:
    """Give back what the coordinator gave back of a hold, if it is HELD here; return the next row."""
    i = first_row_of(steps.steps, number)
    stored = stored_of_id(work, i)
    row = find_reservation(tables, work.batch[i, ID], work.batch[i, ID + 1])
    if stored < 0 or row < 0 or not _is_accepted(tables, work, steps, number, i, stored, row):
        answer_ignored(work, steps, number, stored)
        return at
    back_low, back_high = steps.given_back[i, 0], steps.given_back[i, 1]
    for word in range(2, 6):
        work.batch[i, word] = tables.reservations[row, word]
    work.batch[i, LEDGER] = tables.reservations[row, LEDGER] & M32
    obey(tables, row, ZERO, ZERO, back_low, back_high, np.uint64(_EXPIRED), False)
    mark_ended(work, stored, _EXPIRED)
    work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1] = back_low, back_high
    work.asked[i, 0], work.asked[i, 1] = back_low, back_high
    work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1] = work.batch[i, ID], work.batch[i, ID + 1]
    work.batch[i, REFERENCE] = work.batch[i, REFERENCE + 1] = work.batch[i, EFFECTIVE_AT] = ZERO
    work.batch[i, LAST] = _KIND
    store_step(work, steps, number, i, at, OUTCOME_POSTED, step_leg_of(steps.steps, number), STATE_HELD, False)
    steps.given_back[at, 0], steps.given_back[at, 1] = back_low, back_high
    set_step_amount(work, steps, at)
    answer_changed(work, steps, number, at, STATE_HELD, ZERO, np.int64(0))
    return at + 1


@outlined
def _is_accepted(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, stored: I64, row: I64) -> bool:
    """Whether the hold is HELD here, of the very chain, decided elsewhere, and has that much left."""
    if tables.reservations[row, OPEN] != ONE or decided_here(tables, row):
        return False
    if not is_of_chain(work, steps, number, stored):
        return False
    rest = tables.reservations[row]
    return not less(rest[REMAINING], rest[REMAINING + 1], steps.given_back[i, 0], steps.given_back[i, 1])


_LAST_EFFECTIVE: Final = np.uint64(9)
_UNSETTLED: Final = SHORT | IN_DOUBT

_AHEAD: Final = np.int64(64)
"""Steps whose accounts and open chains are looked up before the first of them is judged: they stay in the first cache
until their turn, which those of a whole record do not."""


@helper
def _begins(step: U64) -> bool:
    return bool(step == STEP_RESERVE or step == STEP_DECIDE)


@helper
def _ends(step: U64) -> bool:
    return bool(step == STEP_COMMIT or step == STEP_HOLD or step == STEP_RELEASE)


# ---- RESERVE, DECIDE, ABORT: the first state ----


@helper
def _begin(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    met = stored_of_id(work, first)
    if met < 0:
        met = _laid_out_otherwise(tables, work, steps, number, first, count)
    if met >= 0 or not _is_of_this_group(tables, steps, number, step):
        answer_ignored(work, steps, number, met)
        return at
    accounts = np.int64(tables.counters[ACCOUNT_COUNT])
    for i in range(first, first + count):
        if lacks_transit(tables, work, i):
            make_transits(tables, work, i, at)
    decides = step == STEP_DECIDE
    if count > 1:
        refusal, failed = judge_on_scratch(tables, work, steps, number, decides)
    else:
        failed = np.int64(0)
        refusal, low, high, _ = judge(tables, work, first, decides)
        if refusal == ACCEPTED and reason_of(steps.steps, number) != ZERO:
            needs_low, needs_high = add(low, high, steps.given_back[first, 0], steps.given_back[first, 1])
            refusal = judge_left(tables, work, first, reason_of(steps.steps, number), needs_low, needs_high)
        if refusal == ACCEPTED:
            work.batch[first, AMOUNT], work.batch[first, AMOUNT + 1] = low, high
    if refusal != ACCEPTED:
        if refusal & _UNSETTLED != ZERO:
            take_back_transits(tables, work, first, count, accounts)
            answer_unsettled_step(steps, number, refusal & ~_UNSETTLED, failed, refusal & IN_DOUBT != ZERO)
            return at
        return _refuse(tables, work, steps, number, at, STATE_REFUSED, refusal, failed)
    return _accept(tables, work, steps, number, step, at)


@helper
def _is_of_this_group(tables: Tables, steps: Steps, number: I64, step: U64) -> bool:
    """Only the coordinator decides, and it never reserves."""
    return bool((decider_of(steps.steps, number) == tables.counters[GROUP]) == (step != STEP_RESERVE))


@helper
def _laid_out_otherwise(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, count: I64) -> I64:
    """Return a stored original of the chain's legs that is laid out otherwise than the leg is; -1 if there is none."""
    for i in range(first, first + count):
        if kind_of(work.batch[i, LAST]) > RESERVE:
            stored = find_followed(tables, work, i)
            if stored >= 0 and not _is_laid_out_alike(tables, work, steps, number, i, stored):
                return stored
    return np.int64(-1)


@outlined
def _is_laid_out_alike(tables: Tables, work: Work, steps: Steps, number: I64, i: I64, stored: I64) -> bool:
    if outcome_of(stored_meta(work, stored)) > _LAST_EFFECTIVE or stored_state(work, stored) == STATE_RELEASED:
        return True  # there is nothing to follow, and that is what it will be told
    known = len(work.known_rows)
    if stored < known:
        sides, decider = work.known_sides[stored], np.uint64(work.known_decider[stored])
    else:
        sides = work.sides[stored - known]
        decider = decider_of(steps.steps, work.row_step[stored - known])
    alike = sides[0] == work.sides[i, 0] and sides[1] == work.sides[i, 1]
    return bool(alike and decider == decider_of(steps.steps, number))


@helper
def _accept(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    decides, holds = step == STEP_DECIDE, False
    for leg in range(count):
        holds |= kind_of(work.batch[first + leg, LAST]) == RESERVE
    state = STATE_RESERVED
    if decides:
        state = STATE_HELD if holds else STATE_POSTED
    outcome = OUTCOME_POSTED if decides else OUTCOME_SECURED
    for leg in range(count):
        store_step(work, steps, number, first + leg, at + leg, outcome, leg, state, not decides and count > 1)
        note_committed(tables, work, at + leg)
    answer_changed(work, steps, number, at, state, ZERO, np.int64(0))
    if decides:
        for leg in range(count):
            _run(tables, work, steps, first + leg, at + leg, number, work.batch[at, TIMESTAMP])
    else:
        _secure(tables, work, steps, number, first, at, count)
    return at + count


@helper
def _secure(tables: Tables, work: Work, steps: Steps, number: I64, first: I64, at: I64, count: I64) -> None:
    low = high = accounts = body = ZERO
    if count == 1:
        low, high = work.batch[at, AMOUNT], work.batch[at, AMOUNT + 1]
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        secure_one(tables, kind_of(work.batch[at, LAST]), debit, credit, low, high, True)
        accounts, body = pack_rows(debit, credit), body_kept(tables, work, at)
    else:
        by_need = work.counts[RULES] >= RULES_3
        secure_needs(tables, work, steps, first, at, count, decider_of(steps.steps, number), True, by_need)
    count_secured(tables, work, first, at, count)
    position, rules = work.counts[FIRST_POSITION] + np.uint64(at), work.counts[RULES]
    chain = open_chain(
        tables, steps.steps, number, low, high, accounts, body, work.batch[at, TIMESTAMP], position, rules
    )
    if body == ZERO and rules >= RULES_3:
        note_holds(tables, work, chain, first, at, count)


@helper
def _run(tables: Tables, work: Work, steps: Steps, i: I64, row: I64, number: I64, since_ns: U64) -> None:
    """Run a decided leg, and note beside its original what that ended, or reversed."""
    decider = decider_of(steps.steps, number)
    kind = kind_of(work.batch[row, LAST])
    if kind == REVERSE:
        note_origin(tables, work, i, row, _followed_by(tables, work, i, row))
    ended, how = run_leg(tables, work, steps, i, row, decider, since_ns)
    set_step_amount(work, steps, row)
    if kind > RESERVE:
        _note_followed(tables, work, i, row, ended, how, decider == tables.counters[GROUP])


@outlined
def _followed_by(tables: Tables, work: Work, i: I64, row: I64) -> I64:
    """Return the stored record that row `row`, made of record `i`, follows; -1 if there is none."""
    stored, low, high = work.followed_row[i], work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1]
    return stored if stored >= 0 else find_in_batch(work, hash_id(low, high, tables.counters[HASH_SEED]), low, high)


@outlined
def _note_followed(tables: Tables, work: Work, i: I64, row: I64, ended: bool, how: U8, decides: bool) -> None:
    stored = _followed_by(tables, work, i, row)
    if stored < 0:
        return
    if ended:
        mark_ended(work, stored, how)
    if decides and kind_of(work.batch[row, LAST]) == REVERSE:
        add_reversed(work, stored, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], False)


@outlined
def _refuse(tables: Tables, work: Work, steps: Steps, number: I64, at: I64, state: U8, reason: U64, failed: I64) -> I64:
    """Store a chain that is refused: its ids are burned."""
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    for leg in range(count):
        i = first + leg
        work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1] = work.asked[i, 0], work.asked[i, 1]
        store_step(
            work, steps, number, i, at + leg, reason if leg == failed else OUTCOME_CHAIN_FAILED, leg, state, False
        )
    answer_changed(work, steps, number, at, state, reason, failed)
    return at + count


@outlined
def _abort(tables: Tables, work: Work, steps: Steps, number: I64, at: I64) -> I64:
    """Refuse what is unknown here: as its coordinator, or because that did, so that the ids are burned here too."""
    met = stored_of_id(work, first_row_of(steps.steps, number))
    failed = step_leg_of(steps.steps, number)
    decides = _is_of_this_group(tables, steps, number, STEP_ABORT)
    if met >= 0 or (not decides and work.counts[RULES] < RULES_2):
        answer_ignored(work, steps, number, met)
        return at
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    reason = reason_of(steps.steps, number)
    if decides and (count == 1 or _laid_out_otherwise(tables, work, steps, number, first, count) < 0):
        reason, failed = first_refusal(tables, work, steps, number, at, reason, failed)
    return _refuse(tables, work, steps, number, at, STATE_TOMBSTONE, reason, failed)


# ---- COMMIT, HOLD, RELEASE: the coordinator's decision ----


@helper
def _end(tables: Tables, work: Work, steps: Steps, number: I64, step: U64, at: I64) -> I64:
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    chain = _chain_found(tables, work, steps, number, first)
    if chain < 0 or not is_of_digest(tables, chain, steps.steps, number):
        answer_ignored(work, steps, number, stored_of_id(work, first))
        if chain >= 0:
            steps.answers[number, 1] = tables.chains[chain, POSITION]
        return at
    if not fits(tables, work, steps, number, step, chain):
        met = stored_of_id(work, first)
        answer_ignored(work, steps, number, met)
        if met < 0:  # it was not looked for, as its chain is open
            steps.answers[number, 1] = tables.chains[chain, POSITION]
        return at
    outcome, state = OUTCOME_POSTED, STATE_COMMITTED
    if step != STEP_COMMIT:
        outcome, state = (OUTCOME_POSTED, STATE_HELD) if step == STEP_HOLD else (OUTCOME_CHAIN_FAILED, STATE_RELEASED)
    one_leg = legs_of(steps.steps, number) == 1
    if one_leg:
        _free_one(tables, work, first, chain)
    else:
        _place_again(tables, work, first, count)
        if step == STEP_RELEASE:
            for i in range(first, first + count):
                steps.given_back[i, 0], steps.given_back[i, 1] = counted_on(work, steps, i)
    for i in range(first, first + count):
        set_state(work, i, state)
        leg = np.int64(leg_of(work.batch[i, LAST]))
        store_step(work, steps, number, i, at + i - first, outcome, leg, state, step != STEP_RELEASE or not one_leg)
    if one_leg:
        debit, credit = work.debit_rows[first], work.credit_rows[first]
        count_freed(tables, work, at, debit, credit, tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1])
    if np.int64(legs_of(steps.steps, number)) > count:
        set_far_states(work, steps, number, at, state)
    if not one_leg:
        by_need = is_by_need(tables, chain)
        secure_needs(tables, work, steps, first, at, count, decider_of(steps.steps, number), False, by_need)
    count_decided(tables, work, first, at, count, chain, one_leg)
    if step != STEP_RELEASE:
        since_ns = steps.steps[number, 4]
        for i in range(first, first + count):
            _run(tables, work, steps, i, at + i - first, number, since_ns)
    close_chain(tables, chain)
    answer_changed(work, steps, number, at, state, ZERO, np.int64(0))
    return at + count


@helper
def _chain_found(tables: Tables, work: Work, steps: Steps, number: I64, first: I64) -> I64:
    """Return the row of a step's open chain: the one that `_look_up` saw, unless a step in between ended it."""
    row = work.stored[first]
    if row >= 0 and is_chain(tables, row, steps.steps, number):
        return row
    return find_chain(tables, steps.steps[number, 0], steps.steps[number, 1])


@helper
def _place_again(tables: Tables, work: Work, first: I64, count: I64) -> None:
    """Find the transit accounts that an earlier step of this very record has made."""
    for i in range(first, first + count):
        if lacks_transit(tables, work, i):
            place_leg(tables, work, i, False)


@helper
def _free_one(tables: Tables, work: Work, first: I64, chain: I64) -> None:
    """Free what a chain of one leg secured; its accounts stand beside it."""
    accounts, kind = tables.chains[chain, ACCOUNTS], kind_of(work.batch[first, LAST])
    debit, credit = np.int64(accounts & M32), np.int64(accounts >> SHIFT_32)
    work.debit_rows[first], work.credit_rows[first] = debit, credit
    secure_one(tables, kind, debit, credit, tables.chains[chain, SECURED], tables.chains[chain, SECURED + 1], False)


# ---- the loops ----


@entry((TABLES_TYPE, WORK_TYPE, STEPS_TYPE))
def scan_steps(tables: Tables, work: Work, steps: Steps) -> tuple[I64, I64, I64]:
    """Look up the transit accounts of all records; return upper bounds of what will be made: (transit accounts, holds,
    open chains)."""
    transits = holds = chains = np.int64(0)
    for number in range(len(steps.steps)):
        step, first = step_of(steps.steps, number), first_row_of(steps.steps, number)
        count = row_count_of(steps.steps, number)
        chains += np.int64(step == STEP_RESERVE)
        if step == STEP_RESERVE and count > 1:
            transits += count
        is_measured = step == STEP_RESERVE and reason_of(steps.steps, number) != ZERO and work.counts[RULES] >= RULES_5
        for i in range(first, first + count):
            if step != STEP_DECIDE and step != STEP_COMMIT and step != STEP_HOLD and not is_measured:
                work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1] = work.asked[i, 0], work.asked[i, 1]
            if _begins(step) or step == STEP_ABORT:
                transits += np.int64(place_far(tables, work, i))
            elif _ends(step) and legs_of(steps.steps, number) > 1:
                place_leg(tables, work, i, False)
            holds += np.int64(kind_of(work.batch[i, LAST]) == RESERVE)
    return transits, holds, chains


@helper
def _want_slots(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Hash the ids of a step, and fetch the slots in which they, its chain and its accounts are looked for."""
    step, first = step_of(steps.steps, number), first_row_of(steps.steps, number)
    for i in range(first, first + row_count_of(steps.steps, number)):
        work.hashes[i] = hash_at(tables, work.batch, i, ID)
        want_slot(work.id_slots, work.hashes[i])
        for side in range(2):
            if _begins(step) and work.sides[i, side] == tables.counters[GROUP]:
                want_slot(tables.account_slots, hash_at(tables, work.batch, i, DEBIT + 2 * side))
    if step != STEP_DECIDE:
        want_slot(tables.chain_slots, hash_at(tables, steps.steps, number, ID))


@helper
def _want_rows(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Fetch the accounts, or the open chain, that these slots lead to."""
    step, first = step_of(steps.steps, number), first_row_of(steps.steps, number)
    if _ends(step):
        chain = hash_at(tables, steps.steps, number, ID)
        want_row(tables.chain_slots, tables.chains, chain)
        want_neighbour(tables.chain_slots, tables.chains, chain)
    elif _begins(step):
        for i in range(first, first + row_count_of(steps.steps, number)):
            for side in range(2):
                if work.sides[i, side] == tables.counters[GROUP]:
                    account = hash_at(tables, work.batch, i, DEBIT + 2 * side)
                    row = want_row(tables.account_slots, tables.accounts, account)
                    if row >= 0 and step == STEP_RESERVE:
                        prefetch(tables.in_doubt, row, 0)


@helper
def _look_up(tables: Tables, work: Work, steps: Steps, number: I64) -> None:
    """Find the accounts of a step, or its open chain, and fetch those that stand beside that."""
    step, first = step_of(steps.steps, number), first_row_of(steps.steps, number)
    if _begins(step):
        for i in range(first, first + row_count_of(steps.steps, number)):
            place_near(tables, work, i, True)
    elif _ends(step):
        chain = work.stored[first] = find_chain(tables, steps.steps[number, 0], steps.steps[number, 1])
        if chain >= 0 and tables.chains[chain, ACCOUNTS] != FULL:
            accounts = tables.chains[chain, ACCOUNTS]
            for row in (np.int64(accounts & M32), np.int64(accounts >> SHIFT_32)):
                prefetch_row(tables.accounts, row)
                prefetch(tables.in_doubt, row, 0)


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
    """Apply the steps in place; return how many rows of the batch are journal rows now, the first ones."""
    at, count = np.int64(0), np.int64(len(steps.steps))
    for start in range(np.int64(0), count, _AHEAD):
        end = min(start + _AHEAD, count)
        for number in range(start, end):
            _want_slots(tables, work, steps, number)
        for number in range(start, end):
            _want_rows(tables, work, steps, number)
        for number in range(start, end):
            _look_up(tables, work, steps, number)
        for number in range(start, end):
            at = _apply_step(tables, work, steps, number, at)
    return at
