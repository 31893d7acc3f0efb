"""Judging one transfer in the compiled kernel: the first reason to refuse it, by `outcomes.PRECEDENCE`.

Judging changes nothing. The day comes first, then the places (ledger, group, accounts), then what is followed, then the
accounts' state.
"""

from typing import Final

import numpy as np

from engine.core.jit import helper, outlined
from engine.core.kernel.accounts import (
    ACCEPTED,
    CLOSED,
    FLAGS_WORD,
    FROZEN,
    LEDGER_WORD,
    M32,
    is_counted,
    ledger_known,
    refuse_update,
)
from engine.core.kernel.arrays import (
    CLOSED_DATE,
    CLOSED_THROUGH,
    ELSEWHERE,
    HASH_SEED,
    NOT_RUN,
    RECORD_TIME,
    RULES,
    RULES_2,
    UNKNOWN,
    Tables,
    U64Array,
    Work,
)
from engine.core.kernel.check_amount import (
    BALANCING,
    judge_open_amount,
    refuse_allowances,
    refuse_amount,
    reverses_rest,
)
from engine.core.kernel.constants import (
    FLAG_LATE,
    OUTCOME_ACCOUNT_ID_RESERVED,
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_AMOUNT_EXCEEDS_ORIGINAL,
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CREDIT_ACCOUNT_CLOSED,
    OUTCOME_CREDIT_ACCOUNT_FROZEN,
    OUTCOME_CREDIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_CREDIT_ACCOUNT_UNKNOWN,
    OUTCOME_DAY_CLOSED,
    OUTCOME_DEBIT_ACCOUNT_CLOSED,
    OUTCOME_DEBIT_ACCOUNT_FROZEN,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_DEBIT_ACCOUNT_UNKNOWN,
    OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS,
    OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS,
    OUTCOME_FOLLOWED_MISSING,
    OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER,
    OUTCOME_FOLLOWED_OF_WRONG_KIND,
    OUTCOME_LEDGER_UNKNOWN,
    OUTCOME_RESERVATION_ALREADY_COMMITTED,
    OUTCOME_RESERVATION_ALREADY_RELEASED,
    OUTCOME_RESERVATION_EXPIRED,
    STATE_RELEASED,
    STATE_RESERVED,
)
from engine.core.kernel.in_doubt import doubt_update
from engine.core.kernel.reservations import (
    COMMITTED,
    DEADLINE,
    OPEN,
    RELEASED,
    REMAINING,
    decided_here,
)
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    UPDATE_ACCOUNT,
    find_in_batch,
    flags_of,
    is_payment,
    kind_of,
    outcome_of,
    stored_meta,
    stored_state,
)
from engine.core.kernel.tables import find_account, find_reservation
from engine.core.kernel.u128 import FULL, I64, ONE, U8, U64, ZERO, less, subtract
from engine.core.placement import hash_id
from engine.core.records import AMOUNT, CREDIT, DEBIT, EFFECTIVE_AT, FOLLOWED, LAST, LEDGER

_LAST_EFFECTIVE: Final = np.uint64(9)

_DAY_NS: Final = np.uint64(86_400 * 10**9)
"""Dates are midnights (`engine.core.business_days`)."""


@helper
def judge(tables: Tables, work: Work, i: I64, decides: bool) -> tuple[U64, U64, U64, I64]:
    """Judge record `i`: (refusal, perhaps with `SHORT`, or `ACCEPTED`; amount to move low, high; target).

    The target of a COMMIT or RELEASE is its reservation's row; of a REVERSE, the stored original. decides: the group's
    log has the last word on it; always, but for cross-group transactions. Of those, a leg that this group does not run
    has no account rows (`NOT_RUN`): only its coordinator judges it, by what it follows.
    """
    kind, target = kind_of(work.batch[i, LAST]), np.int64(-1)
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    if kind == UPDATE_ACCOUNT:
        account = work.debit_rows[i]
        return doubt_update(tables, work, account, refuse_update(tables, work, i, account)), low, high, target
    refusal, runs = _refuse_day(tables, work, i), work.debit_rows[i] != NOT_RUN
    if refusal == ACCEPTED and runs:
        refusal = _refuse_places(tables, work, i, decides)
    if refusal == ACCEPTED and kind > RESERVE and (runs or decides):
        refusal, low, high, target = _judge_followed(tables, work, i, decides)
    if refusal == ACCEPTED and kind != RELEASE and runs:
        refusal = _refuse_state(tables, work, i)
        if refusal == ACCEPTED and is_counted(tables.accounts, work.debit_rows[i], work.credit_rows[i]):
            refusal = refuse_allowances(tables, work, i) if is_payment(work.batch[i, LAST]) else ACCEPTED
    if refusal == ACCEPTED and kind != COMMIT and kind != RELEASE:
        if flags_of(work.batch[i, LAST]) & BALANCING != ZERO or (kind == REVERSE and reverses_rest(work, i)):
            refusal, low, high = judge_open_amount(tables, work, i, decides, low, high)
        elif runs:
            refusal = refuse_amount(tables, work, i, low, high)
    return refusal, low, high, target


@helper
def _refuse_day(tables: Tables, work: Work, i: I64) -> U64:
    """Refuse what is to take effect in a closed day."""
    if tables.counters[CLOSED_THROUGH] == ZERO or work.batch[i, EFFECTIVE_AT] == ZERO:
        return ACCEPTED
    return _refuse_closed(tables, work, i)


@outlined
def _refuse_closed(tables: Tables, work: Work, i: I64) -> U64:
    effective_at, last = work.batch[i, EFFECTIVE_AT], tables.counters[CLOSED_THROUGH]
    if effective_at % _DAY_NS == ZERO:
        last = tables.counters[CLOSED_DATE]
    is_late = flags_of(work.batch[i, LAST]) & FLAG_LATE != ZERO
    return ACCEPTED if effective_at > last or is_late else OUTCOME_DAY_CLOSED


@helper
def _refuse_places(tables: Tables, work: Work, i: I64, decides: bool) -> U64:
    debit, credit, ledger = work.debit_rows[i], work.credit_rows[i], work.batch[i, LEDGER] & M32
    if debit >= 0 and credit >= 0:
        differs = (tables.accounts[debit, LEDGER_WORD] ^ ledger) | (tables.accounts[credit, LEDGER_WORD] ^ ledger)
        if differs & M32 == ZERO:
            return ACCEPTED  # the ledger is known: accounts are made in known ledgers, and no ledger is ever removed
    return _refuse_bad_places(tables, work, i, decides)


@outlined
def _refuse_bad_places(tables: Tables, work: Work, i: I64, decides: bool) -> U64:
    """Say what is wrong with the places.

    That a follower's original is missing comes first, but only its coordinator is sure of it: another group tells what
    it knows of the accounts, if that is a reason too.
    """
    debit, credit, ledger = work.debit_rows[i], work.credit_rows[i], work.batch[i, LEDGER] & M32
    if not ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    misses = kind_of(work.batch[i, LAST]) > RESERVE and _is_missing(tables, work, i)
    if misses and (decides or work.counts[RULES] < RULES_2):
        return OUTCOME_FOLLOWED_MISSING  # before the map is asked: a follower goes where its original is
    if (debit == UNKNOWN and work.batch[i, DEBIT] == FULL) or (credit == UNKNOWN and work.batch[i, CREDIT] == FULL):
        return OUTCOME_ACCOUNT_ID_RESERVED
    strays = debit == ELSEWHERE or credit == ELSEWHERE
    if strays and (kind_of(work.batch[i, LAST]) <= RESERVE or work.counts[RULES] < RULES_2):
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP
    refusal = _refuse_unknown(tables, debit, credit, ledger)
    if misses and refusal == ACCEPTED:
        return OUTCOME_FOLLOWED_MISSING
    if refusal != ACCEPTED or not strays:
        return refusal
    refusal = _refuse_stray(tables, work, i)
    return refusal if refusal != ACCEPTED else OUTCOME_ACCOUNT_IN_ANOTHER_GROUP


@outlined
def _refuse_unknown(tables: Tables, debit: I64, credit: I64, ledger: U64) -> U64:
    """Judge whether the accounts in these rows, if they are at home here, are there and of this ledger."""
    if debit == UNKNOWN:
        return OUTCOME_DEBIT_ACCOUNT_UNKNOWN
    if credit == UNKNOWN:
        return OUTCOME_CREDIT_ACCOUNT_UNKNOWN
    if debit >= 0 and tables.accounts[debit, LEDGER_WORD] & M32 != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if credit >= 0 and tables.accounts[credit, LEDGER_WORD] & M32 != ledger:
        return OUTCOME_CREDIT_ACCOUNT_OF_ANOTHER_LEDGER
    return ACCEPTED


@outlined
def _refuse_stray(tables: Tables, work: Work, i: I64) -> U64:
    """Judge a follower with an account that is not where its original went: so it differs from the original's."""
    stored = find_followed(tables, work, i)
    if stored < 0:
        return ACCEPTED
    followed, is_reversal = kind_of(stored_meta(work, stored)), kind_of(work.batch[i, LAST]) == REVERSE
    fits = (followed == POST or followed == COMMIT) if is_reversal else followed == RESERVE
    return _known_here_first(tables, work, i, stored, _refuse_original(work, i, stored, fits))


@outlined
def _known_here_first(tables: Tables, work: Work, i: I64, stored: I64, refusal: U64) -> U64:
    """Return why a follower is unlike its original; but first what this group knows of an account that differs, though
    another group may run that side."""
    if (
        work.counts[RULES] < RULES_2
        or refusal < OUTCOME_FOLLOWED_OF_WRONG_KIND
        or refusal > OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    ):
        return refusal
    follower, known = work.batch[i], len(work.known_rows)
    original = work.known_rows[stored] if stored < known else work.batch[stored - known]
    debit = credit = ELSEWHERE
    if not _names(original, follower[DEBIT], follower[DEBIT + 1]):
        debit = find_account(tables, follower[DEBIT], follower[DEBIT + 1])
    if not _names(original, follower[CREDIT], follower[CREDIT + 1]):
        credit = find_account(tables, follower[CREDIT], follower[CREDIT + 1])
    unknown = _refuse_unknown(tables, debit, credit, follower[LEDGER] & M32)
    return unknown if unknown != ACCEPTED else refusal


@helper
def _names(record: U64Array, low: U64, high: U64) -> bool:
    """Whether an account is one of the two of this record, or the engine's own."""
    return bool(
        low == FULL
        or (record[DEBIT] == low and record[DEBIT + 1] == high)
        or (record[CREDIT] == low and record[CREDIT + 1] == high)
    )


@helper
def _is_missing(tables: Tables, work: Work, i: I64) -> bool:
    if (
        kind_of(work.batch[i, LAST]) != REVERSE
        and find_reservation(tables, work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1]) >= 0
    ):
        return False
    return not _took_effect(work, i, find_followed(tables, work, i))


@outlined
def _judge_followed(tables: Tables, work: Work, i: I64, decides: bool) -> tuple[U64, U64, U64, I64]:
    if kind_of(work.batch[i, LAST]) == REVERSE:
        refusal, low, high, target = _judge_reversed(tables, work, i, decides)
    else:
        target = find_reservation(tables, work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1])
        if target < 0:
            refusal, low, high = _refuse_ended(tables, work, i), ZERO, ZERO
        else:
            refusal, low, high = _judge_open(tables, work, i, target)
    if OUTCOME_FOLLOWED_OF_WRONG_KIND <= refusal <= OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS:
        refusal = _known_here_first(tables, work, i, find_followed(tables, work, i), refusal)
    return refusal, low, high, target


@helper
def _judge_open(tables: Tables, work: Work, i: I64, row: I64) -> tuple[U64, U64, U64]:
    """Judge by what is left here. Where another group decides it has at most as much left, and knows all that is known
    here before it decides this: what is refused here would be refused there."""
    reservation, follower = tables.reservations[row], work.batch[i]
    low, high, refusal = follower[AMOUNT], follower[AMOUNT + 1], ACCEPTED
    here = decided_here(tables, row)
    if (reservation[LEDGER] ^ follower[LEDGER]) & M32 != ZERO:
        refusal = OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    elif reservation[DEBIT] != follower[DEBIT] or reservation[DEBIT + 1] != follower[DEBIT + 1]:
        refusal = OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    elif reservation[CREDIT] != follower[CREDIT] or reservation[CREDIT + 1] != follower[CREDIT + 1]:
        refusal = OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    elif reservation[OPEN] != ONE:
        refusal = _why_ended(np.uint8(reservation[OPEN] - ONE))
    elif here and reservation[DEADLINE] != ZERO and reservation[DEADLINE] <= work.counts[RECORD_TIME]:
        refusal = OUTCOME_RESERVATION_EXPIRED  # due, but beyond what one record expires
    elif low & high == FULL:
        if here:
            low, high = reservation[REMAINING], reservation[REMAINING + 1]
    elif less(reservation[REMAINING], reservation[REMAINING + 1], low, high):
        refusal = OUTCOME_AMOUNT_EXCEEDS_RESERVATION
    return refusal, low, high


@helper
def find_followed(tables: Tables, work: Work, i: I64) -> I64:
    """Return the stored record that record `i` follows, or -1."""
    if work.followed_row[i] >= 0:
        return work.followed_row[i]
    low, high = work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1]
    return find_in_batch(work, hash_id(low, high, tables.counters[HASH_SEED]), low, high)


@outlined
def _refuse_original(work: Work, i: I64, stored: I64, kinds_fit: bool) -> U64:
    """Whether the original's ledger and accounts are the follower's."""
    if not kinds_fit:
        return OUTCOME_FOLLOWED_OF_WRONG_KIND
    follower, known = work.batch[i], len(work.known_rows)
    original = work.known_rows[stored] if stored < known else work.batch[stored - known]
    if (original[LEDGER] ^ follower[LEDGER]) & M32 != ZERO:
        return OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    if original[DEBIT] != follower[DEBIT] or original[DEBIT + 1] != follower[DEBIT + 1]:
        return OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    if original[CREDIT] != follower[CREDIT] or original[CREDIT + 1] != follower[CREDIT + 1]:
        return OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    return ACCEPTED


@helper
def _took_effect(work: Work, i: I64, stored: I64) -> bool:
    """Whether record `i` can follow the stored one; a hold of a cross-group transaction, once its coordinator's
    decision is known."""
    if stored < 0 or outcome_of(stored_meta(work, stored)) > _LAST_EFFECTIVE:
        return False
    word = stored_state(work, stored)
    return bool(word != STATE_RELEASED and (word != STATE_RESERVED or kind_of(work.batch[i, LAST]) == REVERSE))


@helper
def _why_ended(ended: U8) -> U64:
    if ended == COMMITTED:
        return OUTCOME_RESERVATION_ALREADY_COMMITTED
    # Not ended when its batch was loaded, and gone now: it expired at this record's time.
    return OUTCOME_RESERVATION_ALREADY_RELEASED if ended == RELEASED else OUTCOME_RESERVATION_EXPIRED


@outlined
def _refuse_ended(tables: Tables, work: Work, i: I64) -> U64:
    """Say why there is no open reservation of the followed id."""
    stored = find_followed(tables, work, i)
    if not _took_effect(work, i, stored):
        return OUTCOME_FOLLOWED_MISSING
    refusal = _refuse_original(work, i, stored, kind_of(stored_meta(work, stored)) == RESERVE)
    if refusal != ACCEPTED:
        return refusal
    known = len(work.known_rows)
    return _why_ended(work.known_ended[stored] if stored < known else work.ended[stored - known])


@outlined
def _judge_reversed(tables: Tables, work: Work, i: I64, decides: bool) -> tuple[U64, U64, U64, I64]:
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    stored = find_followed(tables, work, i)
    if not _took_effect(work, i, stored):
        return OUTCOME_FOLLOWED_MISSING, low, high, stored
    kind = kind_of(stored_meta(work, stored))
    refusal = _refuse_original(work, i, stored, kind == POST or kind == COMMIT)
    if refusal != ACCEPTED:
        return refusal, low, high, stored
    left_low, left_high = _left_to_reverse(work, stored, decides)
    if reverses_rest(work, i):
        return (
            OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if left_low | left_high == ZERO else ACCEPTED,
            left_low,
            left_high,
            stored,
        )
    exceeds = decides and less(left_low, left_high, low, high)
    return OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if exceeds else ACCEPTED, low, high, stored


@helper
def _left_to_reverse(work: Work, stored: I64, decides: bool) -> tuple[U64, U64]:
    """Return what is left of a transfer; of that, its coordinator alone knows what was reversed."""
    known = len(work.known_rows)
    rows, sums, at = work.known_rows, work.known_reversed, stored
    if stored >= known:
        rows, sums, at = work.batch, work.reversed, stored - known
    if not decides:
        return rows[at, AMOUNT], rows[at, AMOUNT + 1]
    return subtract(rows[at, AMOUNT], rows[at, AMOUNT + 1], sums[at, 0], sums[at, 1])


@helper
def _refuse_state(tables: Tables, work: Work, i: I64) -> U64:
    debit = tables.accounts[work.debit_rows[i], FLAGS_WORD]
    credit = tables.accounts[work.credit_rows[i], FLAGS_WORD]
    if (debit | credit) & (CLOSED | FROZEN) == ZERO:
        return ACCEPTED
    if debit & CLOSED != ZERO:
        return OUTCOME_DEBIT_ACCOUNT_CLOSED
    if credit & CLOSED != ZERO:
        return OUTCOME_CREDIT_ACCOUNT_CLOSED
    return OUTCOME_DEBIT_ACCOUNT_FROZEN if debit & FROZEN != ZERO else OUTCOME_CREDIT_ACCOUNT_FROZEN
