"""One unit of the batch in the compiled kernel: a chain, or a record that stands alone, which is a chain of one leg."""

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
"""Reasons that may not be the last word."""
_LAST_EFFECTIVE: Final = np.uint64(9)


@helper
def links_on(work: Work, i: I64) -> bool:
    """Whether record `i` is a transfer that the next one is linked to."""
    meta = work.batch[i, LAST]
    return bool(flags_of(meta) & FLAG_LINKED != ZERO and kind_of(meta) < KIND_CREATE_ACCOUNT)


@helper
def unit_end(work: Work, start: I64) -> I64:
    """Return the end (exclusive) of the unit that begins at `start`; account commands are never linked."""
    end = start + 1
    while end < len(work.batch) and links_on(work, end - 1) and kind_of(work.batch[end, LAST]) < KIND_CREATE_ACCOUNT:
        end += 1
    return end


@helper
def apply_new(tables: Tables, work: Work, start: I64, end: I64, at: I64) -> I64:
    """Judge and store records start..end-1, all ids of which are new, from row `at` on; return the row after them."""
    group, in_chain = tables.counters[GROUP], end > start + 1
    work.counts[UNDO_COUNT] = ZERO
    for i in range(start, end):
        row, leg = at + i - start, np.uint64(i - start)
        refusal, low, high, target = judge(tables, work, i, True)
        if refusal != ACCEPTED:
            if refusal & _UNSETTLED != ZERO:
                _give_up(tables, work, start, end, at, i, refusal)
                return at
            store(tables, work, i, row, refusal, leg, group)
            if in_chain:
                _fail_chain(tables, work, start, end, at, i)
            break
        is_update = kind_of(work.batch[i, LAST]) >= KIND_CREATE_ACCOUNT
        store(tables, work, i, row, OUTCOME_ACCOUNT_UPDATED if is_update else POSTED, leg, group)
        set_moved(work, row, low, high)
        _execute(tables, work, i, row, target, in_chain)
    return at + end - start


@helper
def look_for_ids(work: Work, start: I64, end: I64) -> bool:
    """Find the stored records with the unit's ids; return whether there is any."""
    any_known = False
    for i in range(start, end):
        stored = work.id_row[i]
        if stored < 0:
            stored = find_in_batch(work, work.hashes[i], work.batch[i, ID], work.batch[i, ID + 1])
        work.stored[i] = stored
        any_known |= stored >= 0
    return any_known


@helper
def decider_elsewhere(tables: Tables, work: Work, start: I64, end: I64, any_known: bool) -> I64:
    """Return the group that decides the cross-group transaction which a unit is on record in, or follows; -1 if this
    one."""
    group = tables.counters[GROUP]
    for i in range(start, end):
        stored = work.stored[i] if any_known else work.followed_row[i]
        if 0 <= stored < len(work.known_rows) and work.known_state[stored] != STATE_NONE:
            if any_known and work.known_decider[stored] != group:
                return np.int64(work.known_decider[stored])
            if not any_known and _laid_out_elsewhere(work, stored, group):
                return np.int64(work.known_decider[stored])
    return np.int64(-1)


@helper
def _laid_out_elsewhere(work: Work, stored: I64, group: U64) -> bool:
    """Whether a stored record took effect, and not on this group alone."""
    if outcome_of(work.known_rows[stored, LAST]) > _LAST_EFFECTIVE or work.known_state[stored] == STATE_RELEASED:
        return False
    sides = work.known_sides[stored]
    return bool(sides[0] != group or sides[1] != group or work.known_decider[stored] != group)


@outlined
def answer_unit_elsewhere(work: Work, start: I64, end: I64, decider: I64) -> None:
    """Say which group decides, to all legs of a unit."""
    for i in range(start, end):
        answer_elsewhere(work, i, decider)


@outlined
def _fail_chain(tables: Tables, work: Work, start: I64, end: I64, at: I64, failed: I64) -> None:
    """Take back the legs before the failed one; all ids are burned."""
    group = tables.counters[GROUP]
    roll_back(tables, work)
    for i in range(start, failed):
        refuse_stored(work, i, at + i - start, OUTCOME_CHAIN_FAILED, group)
    for i in range(failed + 1, end):
        store(tables, work, i, at + i - start, OUTCOME_CHAIN_FAILED, np.uint64(i - start), group)


@outlined
def _give_up(tables: Tables, work: Work, start: I64, end: I64, at: I64, failed: I64, refusal: U64) -> None:
    """Let a unit leave no trace: leg `failed` is in doubt, or a bucket is short for it, and other groups may have the
    rest."""
    roll_back(tables, work)
    for i in range(failed - 1, start - 1, -1):
        unlist_in_batch(work, work.hashes[i], at + i - start)
    in_doubt = refusal & IN_DOUBT != ZERO
    is_in_line = in_doubt and begin_line(work, start)
    for i in range(start, end):
        answer_unsettled(work, i, failed - start, refusal & ~_UNSETTLED, in_doubt, tables.counters[GROUP])
        if is_in_line:
            meet_line(tables, work, i, at + i - start if i < failed else i, is_in_line)


@helper
def _execute(tables: Tables, work: Work, i: I64, row: I64, target: I64, in_chain: bool) -> None:
    """Let the accepted journal row `row`, made of record `i`, take effect."""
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
    kind, debit, credit = kind_of(work.batch[row, LAST]), work.debit_rows[i], work.credit_rows[i]
    if kind == RESERVE:
        position = work.counts[FIRST_POSITION] + np.uint64(row)
        opened = reserve(tables, work.batch, row, debit, credit, position, work.batch[row, TIMESTAMP], ZERO)
        if in_chain:
            note_listed(work, opened)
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
    """Commit or release the open reservation at `target`."""
    original = _stored_reserve(tables, work, i, target)
    if in_chain:
        note_remaining(tables, work, target)
    meta = work.batch[row, LAST]
    if kind_of(meta) == RELEASE:
        release(tables, target)
        mark_ended(work, original, RELEASED)
    elif commit(
        tables, target, work.batch[row, AMOUNT], work.batch[row, AMOUNT + 1], flags_of(meta) & FLAG_KEEP_REST != ZERO
    ):
        mark_ended(work, original, COMMITTED)
    else:
        return
    if in_chain:
        note_unlisted(tables, work, target, original)


@helper
def _stored_reserve(tables: Tables, work: Work, i: I64, target: I64) -> I64:
    """Return the stored RESERVE of an open reservation."""
    position = tables.reservations[target, POSITION]
    if position >= work.counts[FIRST_POSITION]:
        return np.int64(position - work.counts[FIRST_POSITION]) + len(work.known_rows)
    if work.followed_row[i] < 0:
        work.counts[INCONSISTENT] = ONE
        return np.int64(len(work.known_rows))
    return work.followed_row[i]


@helper
def note_committed(tables: Tables, work: Work, row: I64) -> None:
    """Before a COMMIT takes effect, note when its reservation was counted: a later record may reverse it."""
    if tables.counters[ALLOWANCE_COUNT] != ZERO and kind_of(work.batch[row, LAST]) == COMMIT:
        _note_reserved(tables, work, row)


@outlined
def _note_reserved(tables: Tables, work: Work, row: I64) -> None:
    held = find_reservation(tables, work.batch[row, FOLLOWED], work.batch[row, FOLLOWED + 1])
    # What is not open yet is an earlier leg of the same chain.
    work.origins[len(work.known_rows) + row] = (
        tables.reservations[held, RESERVED_AT] if held >= 0 else tables.counters[NOW]
    )


@outlined
def note_origin(tables: Tables, work: Work, i: I64, row: I64, stored: I64) -> U64:
    """Note for the journal, and return, when the stored transfer was counted that row `row`, made of record `i`,
    reverses; 0 if it counts nowhere."""
    known = len(work.known_rows)
    time_ns: U64 = ZERO
    was_counted = stored >= 0 and not is_exempt(stored_meta(work, stored))
    if was_counted and work.debit_rows[i] >= 0 and is_counted(tables.accounts, work.debit_rows[i], work.credit_rows[i]):
        work.counts[HAS_ORIGINS] = ONE
        time_ns = work.known_rows[stored, TIMESTAMP] if stored < known else work.batch[stored - known, TIMESTAMP]
        if kind_of(stored_meta(work, stored)) == COMMIT:
            time_ns = work.origins[stored]
        elif time_ns == ZERO:  # an earlier leg of a chain that is being tried
            time_ns = tables.counters[NOW]
    work.origins[known + row] = time_ns
    return time_ns


@outlined
def add_reversed(work: Work, stored: I64, low: U64, high: U64, in_chain: bool) -> None:
    """Note, beside a stored transfer, that so much of it is reversed."""
    if in_chain:
        note_reversed(work, stored)
    known = len(work.known_rows)
    if stored < known:
        sums, at = work.known_reversed, stored
    else:
        sums, at = work.reversed, stored - known
    sums[at, 0], sums[at, 1] = add(sums[at, 0], sums[at, 1], low, high)


@outlined
def answer_known(tables: Tables, work: Work, start: I64, end: I64, at: I64) -> I64:
    """Answer a unit some of whose ids are known: a replay of what is on record, or conflicts that burn the new ids.

    Marks in `stored` are rewritten: a leg that is on record keeps its number, a conflict gets ~number.
    """
    group, row = tables.counters[GROUP], at
    on_record = _is_on_record(work, start, end, at)
    for i in range(start, end):
        stored = work.stored[i]
        if stored == -1:
            store(tables, work, i, row, OUTCOME_CHAIN_FAILED, np.uint64(row - at), group)
            row += 1
        elif on_record and stored >= 0:
            answer_replayed(work, i, stored, group)
        else:
            if stored < 0:
                stored = -2 - stored
            different = conflict(work, i, stored)
            answer_unstored(work, i, different if different != ZERO else OUTCOME_ID_REUSED_WITH_DIFFERENT_CHAIN, group)
    return row


@outlined
def _is_on_record(work: Work, start: I64, end: I64, at: I64) -> bool:
    """Whether just this unit is on record; legs that are not part of the recorded one are marked: -2 - number.

    Whatever a unit stored is younger than what it met: the recorded legs stand at the end of the positions, in order,
    from leg 0 to the chain's last. All legs of the unit are on record if it was judged; if it met a known id, only the
    rest is, each CHAIN_FAILED. (A chain that was judged and refused has one leg that says why.)
    """
    newest = ZERO
    for i in range(start, end):
        if work.stored[i] < 0:
            return False
        newest = max(newest, stored_position(work, work.stored[i]))
    expected, matched, judged, whole = newest, 0, False, False
    for i in range(end - 1, start - 1, -1):
        stored = work.stored[i]
        fits = not whole and stored_position(work, stored) == expected and conflict(work, i, stored) == ZERO
        if not fits or (matched == 0 and not ends_chain(work, stored, at)):
            work.stored[i] = -2 - stored
            continue
        meta = stored_meta(work, stored)
        matched += 1
        expected -= ONE
        judged |= outcome_of(meta) != OUTCOME_CHAIN_FAILED
        whole = leg_of(meta) == ZERO
    return whole and (matched == end - start) == judged
