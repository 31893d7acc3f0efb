"""Judging a chain of several legs in order, each upon what the earlier ones would leave; all of it is taken back."""

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import ACCEPTED, CREDITS_RESERVED, DEBITS_RESERVED, move, raise_counter, uncount
from engine.core.kernel.accounts import count as count_payment
from engine.core.kernel.arrays import (
    GROUP,
    INCONSISTENT,
    RECORD_TIME,
    RULES,
    RULES_2,
    RULES_3,
    UNDO_COUNT,
    Steps,
    Tables,
    Work,
)
from engine.core.kernel.chain import add_reversed, note_committed, note_origin
from engine.core.kernel.check_transfer import find_followed, judge
from engine.core.kernel.constants import (
    FLAG_KEEP_REST,
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CHAIN_ABORTED,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
)
from engine.core.kernel.in_doubt import IN_DOUBT
from engine.core.kernel.open_transactions import decider_of, first_row_of, is_followed, row_count_of
from engine.core.kernel.reservations import (
    COMMITTED,
    RELEASED,
    RESERVED_AT,
    commit,
    mark_ended,
    open_reservation,
    release,
    rest_after,
)
from engine.core.kernel.step_effects import groups_of
from engine.core.kernel.step_rows import stored_of_id
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    flags_of,
    is_payment,
    kind_of,
    list_in_batch,
    unlist_in_batch,
)
from engine.core.kernel.u128 import FULL, I64, ONE, U64, ZERO, less
from engine.core.kernel.undo import note_accounts, note_listed, note_remaining, note_unlisted, roll_back
from engine.core.records import AMOUNT, LAST


@outlined
def judge_on_scratch(tables: Tables, work: Work, steps: Steps, number: I64, decides: bool) -> tuple[U64, I64]:
    """Judge a step's records, legs of one chain whose id is new: (refusal or `ACCEPTED`, the leg refused).

    The amounts of the accepted ones are set to what they move.
    """
    first, count = first_row_of(steps.steps, number), row_count_of(steps.steps, number)
    decider, can_follow = decider_of(steps.steps, number), work.counts[RULES] >= RULES_2
    by_need = work.counts[RULES] >= RULES_3
    work.counts[UNDO_COUNT] = ZERO
    refusal, failed, listed = ACCEPTED, np.int64(0), first
    for leg in range(count):
        i = first + leg
        failed = np.int64(leg)
        if leg > 0 and stored_of_id(work, i) >= 0:
            refusal = OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN
            break
        refusal, low, high, target = judge(tables, work, i, decides)
        if refusal == ACCEPTED and by_need:
            refusal = _count_on(tables, work, steps, i, target, low, high, decides)
        if refusal != ACCEPTED:
            break
        if kind_of(work.batch[i, LAST]) != RELEASE:
            work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1] = low, high
        _try(tables, work, i, target, decider, can_follow)
        if can_follow:
            list_in_batch(work, work.hashes[i], i)
            listed = i + 1
    while listed > first:
        listed -= 1
        unlist_in_batch(work, work.hashes[listed], listed)
    roll_back(tables, work)
    return refusal, failed if refusal != ACCEPTED else np.int64(0)


@outlined
def _count_on(tables: Tables, work: Work, steps: Steps, i: I64, target: I64, low: U64, high: U64, decides: bool) -> U64:
    """Judge what record `i` frees of the hold at `target`, as later legs may spend it: `ACCEPTED`, or why it is not
    certain.

    Another group than the coordinator notes how much that is, and first waits for whatever else is under way to the
    same hold. The coordinator refuses a chain that counts on more than there is: a part was committed meanwhile.
    """
    told_low, told_high = steps.given_back[i, 0], steps.given_back[i, 1]
    steps.given_back[i, 0] = steps.given_back[i, 1] = ZERO
    kind, back_low, back_high = kind_of(work.batch[i, LAST]), ZERO, ZERO
    if (kind == COMMIT or kind == RELEASE) and target >= 0:
        if kind == RELEASE:
            low = high = ZERO
        keeps = kind == COMMIT and flags_of(work.batch[i, LAST]) & FLAG_KEEP_REST != ZERO
        back_low, back_high = rest_after(tables, target, low, high, keeps)
    if decides:
        return OUTCOME_CHAIN_ABORTED if less(back_low, back_high, told_low, told_high) else ACCEPTED
    if back_low | back_high == ZERO:
        return ACCEPTED
    if is_followed(tables, work, i):
        return OUTCOME_AMOUNT_EXCEEDS_RESERVATION | IN_DOUBT
    steps.given_back[i, 0], steps.given_back[i, 1] = back_low, back_high
    return ACCEPTED


@helper
def _try(tables: Tables, work: Work, i: I64, target: I64, decider: U64, can_follow: bool) -> None:
    """Let a leg take effect as far as later legs can see it. can_follow: they can follow it, too."""
    kind, debit, credit = kind_of(work.batch[i, LAST]), work.debit_rows[i], work.credit_rows[i]
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    if debit >= 0:
        note_accounts(tables, work, debit, credit)
        if is_payment(work.batch[i, LAST]):
            count_payment(tables, debit, credit, low, high, False)
    note_committed(tables, work, i)
    if kind == POST and debit >= 0:
        move(tables, debit, credit, low, high)
    elif kind == RESERVE and can_follow:
        if debit >= 0 or decider == tables.counters[GROUP]:
            groups = groups_of(tables, work, i, i, decider)
            opened = open_reservation(tables, work.batch, i, debit, credit, ZERO, work.counts[RECORD_TIME], groups)
            tables.reservations[opened, RESERVED_AT] = work.counts[RECORD_TIME]
            note_listed(work, opened)
    elif kind == RESERVE and debit >= 0:
        raise_counter(tables.accounts, debit, DEBITS_RESERVED, low, high)
        raise_counter(tables.accounts, credit, CREDITS_RESERVED, low, high)
    elif kind == REVERSE:
        stored = find_followed(tables, work, i)
        if debit >= 0:
            move(tables, credit, debit, low, high)
            uncount(tables, debit, credit, note_origin(tables, work, i, i, stored), low, high)
        if stored >= 0:
            add_reversed(work, stored, low, high, True)
    elif target >= 0:
        _try_ending(tables, work, i, target)


@outlined
def _try_ending(tables: Tables, work: Work, i: I64, target: I64) -> None:
    """Commit or release the open reservation at `target`; where another group decides, as that would."""
    original, meta, how = find_followed(tables, work, i), work.batch[i, LAST], RELEASED
    if original < 0:
        work.counts[INCONSISTENT] = ONE
        return
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    note_remaining(tables, work, target)
    if kind_of(meta) == COMMIT and low & high != FULL:
        how = COMMITTED
        if not commit(tables, target, low, high, flags_of(meta) & FLAG_KEEP_REST != ZERO):
            return
    else:
        release(tables, target)
    mark_ended(work, original, how)
    note_unlisted(tables, work, target, original)
