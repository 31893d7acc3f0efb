"""Applies one chain of a batch atomically, and responds to its retries. A single record is a chain of one leg."""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import ACCEPTED, count, is_counted, move, uncount, update_account
from engine.core.kernel.arrays import (
    ALLOWANCE_COUNT,
    FIRST_POSITION,
    GROUP,
    HAS_ORIGINS,
    INCONSISTENT,
    NOW,
    UNDO_COUNT,
    Tables,
    Work,
)
from engine.core.kernel.check_amount import SHORT
from engine.core.kernel.check_transfer import judge
from engine.core.kernel.constants import (
    FLAG_KEEP_REST,
    FLAG_LINKED,
    KIND_CREATE_ACCOUNT,
    OUTCOME_ACCOUNT_UPDATED,
    OUTCOME_CHAIN_FAILED,
    OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
    STATE_NONE,
    STATE_RELEASED,
)
from engine.core.kernel.in_doubt import IN_DOUBT, begin_line, meet_line
from engine.core.kernel.reservations import (
    COMMITTED,
    POSITION,
    RELEASED,
    RESERVED_AT,
    commit,
    mark_ended,
    release,
    reserve,
)
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    answer_elsewhere,
    answer_replayed,
    answer_unsettled,
    answer_unstored,
    conflict,
    ends_chain,
    find_in_batch,
    flags_of,
    is_exempt,
    is_payment,
    kind_of,
    leg_of,
    outcome_of,
    refuse_stored,
    set_moved,
    store,
    stored_meta,
    stored_position,
    unlist_in_batch,
)
from engine.core.kernel.tables import find_reservation
from engine.core.kernel.u128 import I64, ONE, U64, ZERO, add
from engine.core.kernel.undo import (
    note_accounts,
    note_listed,
    note_remaining,
    note_reversed,
    note_unlisted,
    roll_back,
)
from engine.core.outcomes import Outcome
from engine.core.records import AMOUNT, FOLLOWED, ID, LAST, TIMESTAMP

POSTED: Final = np.uint64(Outcome.POSTED)
_UNSETTLED: Final = SHORT | IN_DOUBT
"""The bits that mark a refusal as provisional, so that it must not be stored."""
_LAST_EFFECTIVE: Final = np.uint64(9)


@helper
def links_on(work: Work, i: I64) -> bool:
    """Return whether a record is a transfer that is linked to the next record."""
    last_word = work.batch[i, LAST]
    return bool(flags_of(last_word) & FLAG_LINKED != ZERO and kind_of(last_word) < KIND_CREATE_ACCOUNT)


@helper
def unit_end(work: Work, start: I64) -> I64:
    """Return the exclusive end of the chain that begins at `start`. Account commands are never part of a chain."""
    end = start + 1
    while end < len(work.batch) and links_on(work, end - 1) and kind_of(work.batch[end, LAST]) < KIND_CREATE_ACCOUNT:
        end += 1
    return end


@helper
def apply_new(tables: Tables, work: Work, start: I64, end: I64, at: I64) -> I64:
    """Validate, store and execute records start..end-1, whose ids are all new. Return the next row index."""
    group, in_chain = tables.counters[GROUP], end > start + 1
    work.counts[UNDO_COUNT] = ZERO
    for record_index in range(start, end):
        leg_row, leg = at + record_index - start, np.uint64(record_index - start)
        refusal, low, high, target = judge(tables, work, record_index, True)
        if refusal != ACCEPTED:
            if refusal & _UNSETTLED != ZERO:
                _give_up(tables, work, start, end, at, record_index, refusal)
                return at
            store(tables, work, record_index, leg_row, refusal, leg, group)
            if in_chain:
                _fail_chain(tables, work, start, end, at, record_index)
            break
        is_update = kind_of(work.batch[record_index, LAST]) >= KIND_CREATE_ACCOUNT
        store(tables, work, record_index, leg_row, OUTCOME_ACCOUNT_UPDATED if is_update else POSTED, leg, group)
        set_moved(work, leg_row, low, high)
        _execute(tables, work, record_index, leg_row, target, in_chain)
    return at + end - start


@helper
def look_for_ids(work: Work, start: I64, end: I64) -> bool:
    """Look up the stored record of each id in a chain, and return whether any was found."""
    has_known_id = False
    for record_index in range(start, end):
        stored_index = work.id_row[record_index]
        if stored_index < 0:
            stored_index = find_in_batch(
                work, work.hashes[record_index], work.batch[record_index, ID], work.batch[record_index, ID + 1]
            )
        work.stored[record_index] = stored_index
        has_known_id |= stored_index >= 0
    return has_known_id


@helper
def decider_elsewhere(tables: Tables, work: Work, start: I64, end: I64, any_known: bool) -> I64:
    """Return the coordinator to which a chain must be redirected, or -1 if this group can apply the chain.

    A chain is redirected if another group coordinates one of its ids, or if one of its originals is a cross-group
    transfer.
    """
    group = tables.counters[GROUP]
    for record_index in range(start, end):
        stored_index = work.stored[record_index] if any_known else work.followed_row[record_index]
        if 0 <= stored_index < len(work.known_rows) and work.known_state[stored_index] != STATE_NONE:
            if any_known and work.known_decider[stored_index] != group:
                return np.int64(work.known_decider[stored_index])
            if not any_known and _laid_out_elsewhere(work, stored_index, group):
                return np.int64(work.known_decider[stored_index])
    return np.int64(-1)


@helper
def _laid_out_elsewhere(work: Work, stored: I64, group: U64) -> bool:
    """Return whether a preloaded transfer took effect and involves another group."""
    if outcome_of(work.known_rows[stored, LAST]) > _LAST_EFFECTIVE or work.known_state[stored] == STATE_RELEASED:
        return False
    sides = work.known_sides[stored]
    return bool(sides[0] != group or sides[1] != group or work.known_decider[stored] != group)


@outlined
def answer_unit_elsewhere(work: Work, start: I64, end: I64, decider: I64) -> None:
    """Give every leg of a chain a result that redirects it to the coordinator."""
    for record_index in range(start, end):
        answer_elsewhere(work, record_index, decider)


@outlined
def _fail_chain(tables: Tables, work: Work, start: I64, end: I64, at: I64, failed: I64) -> None:
    """Roll back the legs before the failed leg, and store all other legs as CHAIN_FAILED."""
    group = tables.counters[GROUP]
    roll_back(tables, work)
    for record_index in range(start, failed):
        refuse_stored(work, record_index, at + record_index - start, OUTCOME_CHAIN_FAILED, group)
    for record_index in range(failed + 1, end):
        store(
            tables,
            work,
            record_index,
            at + record_index - start,
            OUTCOME_CHAIN_FAILED,
            np.uint64(record_index - start),
            group,
        )


@outlined
def _give_up(tables: Tables, work: Work, start: I64, end: I64, at: I64, failed: I64, refusal: U64) -> None:
    """Roll back a chain whose failed leg is in doubt or underfunded. Nothing is stored, so its ids stay unused."""
    roll_back(tables, work)
    for record_index in range(failed - 1, start - 1, -1):
        unlist_in_batch(work, work.hashes[record_index], at + record_index - start)
    in_doubt = refusal & IN_DOUBT != ZERO
    is_waiting = in_doubt and begin_line(work, start)
    for record_index in range(start, end):
        answer_unsettled(work, record_index, failed - start, refusal & ~_UNSETTLED, in_doubt, tables.counters[GROUP])
        if is_waiting:
            meet_line(
                tables,
                work,
                record_index,
                at + record_index - start if record_index < failed else record_index,
                is_waiting,
            )


@helper
def _execute(tables: Tables, work: Work, i: I64, row: I64, target: I64, in_chain: bool) -> None:
    """Apply an accepted record, already stored at `row_index`, to the accounts."""
    kind, debit, credit = kind_of(work.batch[row, LAST]), work.debit_rows[i], work.credit_rows[i]
    if in_chain:
        note_accounts(tables, work, debit, credit)
    if is_counted(tables.accounts, debit, credit) and is_payment(work.batch[row, LAST]):
        count(tables, debit, credit, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], False)
    if kind == POST:
        move(tables, debit, credit, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1])
    else:
        _execute_rare(tables, work, i, row, target, in_chain)


@outlined
def _execute_rare(tables: Tables, work: Work, i: I64, row: I64, target: I64, in_chain: bool) -> None:
    """Execute an accepted record of any kind but POST. It is kept out of line so that the POST path stays small."""
    kind, debit, credit = kind_of(work.batch[row, LAST]), work.debit_rows[i], work.credit_rows[i]
    if kind == RESERVE:
        position = work.counts[FIRST_POSITION] + np.uint64(row)
        reservation_row = reserve(tables, work.batch, row, debit, credit, position, work.batch[row, TIMESTAMP], ZERO)
        if in_chain:
            note_listed(work, reservation_row)
    elif kind == COMMIT or kind == RELEASE:
        note_committed(tables, work, row)
        _end_or_keep(tables, work, i, row, target, in_chain)
    elif kind == REVERSE:
        add_reversed(work, target, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], in_chain)
        move(tables, credit, debit, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1])
        time_ns = note_origin(tables, work, i, row, target)
        uncount(tables, debit, credit, time_ns, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1])
    else:
        update_account(tables, work.batch, row, debit)


@outlined
def _end_or_keep(tables: Tables, work: Work, i: I64, row: I64, target: I64, in_chain: bool) -> None:
    """Commit or release the open reservation in row `target`."""
    original = _stored_reserve(tables, work, i, target)
    if in_chain:
        note_remaining(tables, work, target)
    last_word = work.batch[row, LAST]
    if kind_of(last_word) == RELEASE:
        release(tables, target)
        mark_ended(work, original, RELEASED)
    elif commit(
        tables,
        target,
        work.batch[row, AMOUNT],
        work.batch[row, AMOUNT + 1],
        flags_of(last_word) & FLAG_KEEP_REST != ZERO,
    ):
        mark_ended(work, original, COMMITTED)
    else:
        return
    if in_chain:
        note_unlisted(tables, work, target, original)


@helper
def _stored_reserve(tables: Tables, work: Work, i: I64, target: I64) -> I64:
    """Return the stored index of the RESERVE that opened a reservation."""
    position = tables.reservations[target, POSITION]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.known_rows)
    if work.followed_row[i] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(len(work.known_rows))
    return work.followed_row[i]


@helper
def note_committed(tables: Tables, work: Work, row: I64) -> None:
    """Save the time at which a COMMIT's reservation was counted, in case a later record reverses the COMMIT.

    Call this before executing the COMMIT, which may free the reservation's row.
    """
    if tables.counters[ALLOWANCE_COUNT] != ZERO and kind_of(work.batch[row, LAST]) == COMMIT:
        _note_reserved(tables, work, row)


@outlined
def _note_reserved(tables: Tables, work: Work, row: I64) -> None:
    reservation_row = find_reservation(tables, work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1])
    # A reservation that is not open yet is an earlier leg of the same chain.
    work.origins[len(work.known_rows) + row] = (
        tables.reservations[reservation_row, RESERVED_AT] if reservation_row >= 0 else tables.counters[NOW]
    )


@outlined
def note_origin(tables: Tables, work: Work, i: I64, row: I64, stored: I64) -> U64:
    """Return the time at which velocity limits counted the transfer that a REVERSE reverses, or 0 if they did not.

    The time is also saved for the journal, because replay needs it.
    """
    preloaded_count = len(work.known_rows)
    time_ns: U64 = ZERO
    was_counted = stored >= 0 and not is_exempt(stored_meta(work, stored))
    if was_counted and work.debit_rows[i] >= 0 and is_counted(tables.accounts, work.debit_rows[i], work.credit_rows[i]):
        work.counts[HAS_ORIGINS] = ONE
        time_ns = (
            work.known_rows[stored, TIMESTAMP]
            if stored < preloaded_count
            else work.batch[stored - preloaded_count, TIMESTAMP]
        )
        if kind_of(stored_meta(work, stored)) == COMMIT:
            time_ns = work.origins[stored]
        elif time_ns == ZERO:  # The original is an earlier leg of a chain that is being executed tentatively.
            time_ns = tables.counters[NOW]
    work.origins[preloaded_count + row] = time_ns
    return time_ns


@outlined
def add_reversed(work: Work, stored: I64, low: U64, high: U64, in_chain: bool) -> None:
    """Add an amount to the total that has been reversed of a stored transfer."""
    if in_chain:
        note_reversed(work, stored)
    preloaded_count = len(work.known_rows)
    if stored < preloaded_count:
        sums, sum_index = work.known_reversed, stored
    else:
        sums, sum_index = work.reversed, stored - preloaded_count
    sums[sum_index, 0], sums[sum_index, 1] = add(sums[sum_index, 0], sums[sum_index, 1], low, high)


@outlined
def answer_known(tables: Tables, work: Work, start: I64, end: I64, at: I64) -> I64:
    """Respond to a chain that contains at least one known id, and return the next row index.

    An exact retry gets its stored outcomes. Otherwise the known ids are conflicts, and the new ids are stored as
    CHAIN_FAILED. This function overwrites the chain's entries in `work.stored_indices`.
    """
    group, next_row = tables.counters[GROUP], at
    is_retry = _is_on_record(work, start, end, at)
    for record_index in range(start, end):
        stored_index = work.stored[record_index]
        if stored_index == -1:
            store(tables, work, record_index, next_row, OUTCOME_CHAIN_FAILED, np.uint64(next_row - at), group)
            next_row += 1
        elif is_retry and stored_index >= 0:
            answer_replayed(work, record_index, stored_index, group)
        else:
            if stored_index < 0:
                stored_index = -2 - stored_index
            conflict_outcome = conflict(work, record_index, stored_index)
            answer_unstored(
                work,
                record_index,
                conflict_outcome if conflict_outcome != ZERO else OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN,
                group,
            )
    return next_row


@outlined
def _is_on_record(work: Work, start: I64, end: I64, at: I64) -> bool:
    """Return whether a chain is an exact retry of a stored chain.

    Each leg that is not part of that stored chain gets the mark -2 - index in `work.stored_indices`.

    A chain is stored after any id that it conflicted with. Its own legs therefore have the highest positions,
    consecutively from leg 0. If the chain was validated, all its legs are stored, and at least one has an outcome other
    than CHAIN_FAILED. If it had a conflict, only its new legs are stored, all as CHAIN_FAILED.
    """
    newest_position = ZERO
    for record_index in range(start, end):
        if work.stored[record_index] < 0:
            return False
        newest_position = max(newest_position, stored_position(work, work.stored[record_index]))
    expected_position, matched_count, was_validated, is_complete = newest_position, 0, False, False
    for record_index in range(end - 1, start - 1, -1):
        stored_index = work.stored[record_index]
        is_match = (
            not is_complete
            and stored_position(work, stored_index) == expected_position
            and conflict(work, record_index, stored_index) == ZERO
        )
        if not is_match or (matched_count == 0 and not ends_chain(work, stored_index, at)):
            work.stored[record_index] = -2 - stored_index
            continue
        last_word = stored_meta(work, stored_index)
        matched_count += 1
        expected_position -= ONE
        was_validated |= outcome_of(last_word) != OUTCOME_CHAIN_FAILED
        is_complete = leg_of(last_word) == ZERO
    return is_complete and (matched_count == end - start) == was_validated
