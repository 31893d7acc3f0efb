"""Validates one transfer against the ledger state, and finds its first refusal reason in `outcomes.PRECEDENCE`.

Validation changes no state. It checks the business day, the ledger and accounts, the original transfer, the accounts'
status, the velocity limits and finally the amount.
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
"""The nanoseconds in a day. An effective time that is a multiple of this is a date (`engine.core.business_days`)."""


@helper
def judge(tables: Tables, work: Work, i: I64, decides: bool) -> tuple[U64, U64, U64, I64]:
    """Validate one record, and return (refusal, low, high, target).

    `refusal` is `ACCEPTED` or an outcome, which may carry `UNDERFUNDED_BIT` or `IN_DOUBT_BIT`. (low, high) is the
    amount to move. `target` is the reservation's row for a COMMIT or RELEASE, and the original's stored index for a
    REVERSE.

    `is_coordinator` is true for every local transfer. A cross-group leg with no account in this group (`LEG_REMOTE`) is
    checked against its original only by the coordinator.
    """
    kind, target = kind_of(work.batch[i, LAST]), np.int64(-1)
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    if kind == UPDATE_ACCOUNT:
        account_row = work.debit_rows[i]
        return doubt_update(tables, work, account_row, refuse_update(tables, work, i, account_row)), low, high, target
    refusal, has_local_side = _refuse_day(tables, work, i), work.debit_rows[i] != NOT_RUN
    if refusal == ACCEPTED and has_local_side:
        refusal = _refuse_places(tables, work, i, decides)
    if refusal == ACCEPTED and kind > RESERVE and (has_local_side or decides):
        refusal, low, high, target = _judge_followed(tables, work, i, decides)
    if refusal == ACCEPTED and kind != RELEASE and has_local_side:
        refusal = _refuse_state(tables, work, i)
        if refusal == ACCEPTED and is_counted(tables.accounts, work.debit_rows[i], work.credit_rows[i]):
            refusal = refuse_allowances(tables, work, i) if is_payment(work.batch[i, LAST]) else ACCEPTED
    if refusal == ACCEPTED and kind != COMMIT and kind != RELEASE:
        if flags_of(work.batch[i, LAST]) & BALANCING != ZERO or (kind == REVERSE and reverses_rest(work, i)):
            refusal, low, high = judge_open_amount(tables, work, i, decides, low, high)
        elif has_local_side:
            refusal = refuse_amount(tables, work, i, low, high)
    return refusal, low, high, target


@helper
def _refuse_day(tables: Tables, work: Work, i: I64) -> U64:
    """Return DAY_CLOSED if a transfer is dated in a closed business day and does not have the LATE flag."""
    if tables.counters[CLOSED_THROUGH] == ZERO or work.batch[i, EFFECTIVE_AT] == ZERO:
        return ACCEPTED
    return _refuse_closed(tables, work, i)


@outlined
def _refuse_closed(tables: Tables, work: Work, i: I64) -> U64:
    effective_at, closed_through = work.batch[i, EFFECTIVE_AT], tables.counters[CLOSED_THROUGH]
    if effective_at % _DAY_NS == ZERO:
        closed_through = tables.counters[CLOSED_DATE]
    is_late = flags_of(work.batch[i, LAST]) & FLAG_LATE != ZERO
    return ACCEPTED if effective_at > closed_through or is_late else OUTCOME_DAY_CLOSED


@helper
def _refuse_places(tables: Tables, work: Work, i: I64, decides: bool) -> U64:
    """Check that both accounts of a transfer exist in this group and belong to its ledger."""
    debit, credit, ledger = work.debit_rows[i], work.credit_rows[i], work.batch[i, LEDGER] & M32
    if debit >= 0 and credit >= 0:
        differs = (tables.accounts[debit, LEDGER_WORD] ^ ledger) | (tables.accounts[credit, LEDGER_WORD] ^ ledger)
        if differs & M32 == ZERO:
            # The ledger must exist, because accounts are created only in known ledgers and no ledger is ever removed.
            return ACCEPTED
    return _refuse_bad_places(tables, work, i, decides)


@outlined
def _refuse_bad_places(tables: Tables, work: Work, i: I64, decides: bool) -> U64:
    """Return the refusal reason for a transfer whose accounts failed the fast check.

    A missing original transfer takes precedence, but only the coordinator can be sure that it is missing. A participant
    therefore reports a problem with its accounts first.
    """
    debit, credit, ledger = work.debit_rows[i], work.credit_rows[i], work.batch[i, LEDGER] & M32
    if not ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    is_original_missing = kind_of(work.batch[i, LAST]) > RESERVE and _is_missing(tables, work, i)
    if is_original_missing and (decides or work.counts[RULES] < RULES_2):
        # This precedes the slot map check, because a dependent transfer is routed by its original.
        return OUTCOME_FOLLOWED_MISSING
    if (debit == UNKNOWN and work.batch[i, DEBIT] == FULL) or (credit == UNKNOWN and work.batch[i, CREDIT] == FULL):
        return OUTCOME_ACCOUNT_ID_RESERVED
    has_foreign_account = debit == ELSEWHERE or credit == ELSEWHERE
    if has_foreign_account and (kind_of(work.batch[i, LAST]) <= RESERVE or work.counts[RULES] < RULES_2):
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP
    refusal = _refuse_unknown(tables, debit, credit, ledger)
    if is_original_missing and refusal == ACCEPTED:
        return OUTCOME_FOLLOWED_MISSING
    if refusal != ACCEPTED or not has_foreign_account:
        return refusal
    refusal = _refuse_stray(tables, work, i)
    return refusal if refusal != ACCEPTED else OUTCOME_ACCOUNT_IN_ANOTHER_GROUP


@outlined
def _refuse_unknown(tables: Tables, debit: I64, credit: I64, ledger: U64) -> U64:
    """Check that the accounts that belong to this group exist and are in the ledger."""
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
    """Return how a dependent transfer differs from its original, given that one of its accounts is in another group."""
    stored_index = find_followed(tables, work, i)
    if stored_index < 0:
        return ACCEPTED
    original_kind, is_reversal = kind_of(stored_meta(work, stored_index)), kind_of(work.batch[i, LAST]) == REVERSE
    is_kind_allowed = (original_kind == POST or original_kind == COMMIT) if is_reversal else original_kind == RESERVE
    return _known_here_first(tables, work, i, stored_index, _refuse_original(work, i, stored_index, is_kind_allowed))


@outlined
def _known_here_first(tables: Tables, work: Work, i: I64, stored: I64, refusal: U64) -> U64:
    """Return the final reason for a dependent transfer that does not match its original.

    If a differing account is unknown here or in another ledger, that reason takes precedence, even for a remote side.
    """
    if (
        work.counts[RULES] < RULES_2
        or refusal < OUTCOME_FOLLOWED_OF_WRONG_KIND
        or refusal > OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    ):
        return refusal
    dependent, preloaded_count = work.batch[i], len(work.known_rows)
    original = work.known_rows[stored] if stored < preloaded_count else work.batch[stored - preloaded_count]
    debit = credit = ELSEWHERE
    if not _names(original, dependent[DEBIT], dependent[DEBIT + 1]):
        debit = find_account(tables, dependent[DEBIT], dependent[DEBIT + 1])
    if not _names(original, dependent[CREDIT], dependent[CREDIT + 1]):
        credit = find_account(tables, dependent[CREDIT], dependent[CREDIT + 1])
    account_refusal = _refuse_unknown(tables, debit, credit, dependent[LEDGER] & M32)
    return account_refusal if account_refusal != ACCEPTED else refusal


@helper
def _names(record: U64Array, low: U64, high: U64) -> bool:
    """Return whether an account id is the record's debit or credit account, or is an internal account."""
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
    """Check a COMMIT, RELEASE or REVERSE against its original, and return (refusal, low, high, target)."""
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
    """Check a COMMIT or RELEASE against its open reservation, and return (refusal, low, high).

    A participant can refuse safely, because the coordinator never has more of the reservation remaining than it does.
    """
    reservation, dependent = tables.reservations[row], work.batch[i]
    low, high, refusal = dependent[AMOUNT], dependent[AMOUNT + 1], ACCEPTED
    is_coordinated_locally = decided_here(tables, row)
    if (reservation[LEDGER] ^ dependent[LEDGER]) & M32 != ZERO:
        refusal = OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    elif reservation[DEBIT] != dependent[DEBIT] or reservation[DEBIT + 1] != dependent[DEBIT + 1]:
        refusal = OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    elif reservation[CREDIT] != dependent[CREDIT] or reservation[CREDIT + 1] != dependent[CREDIT + 1]:
        refusal = OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    elif reservation[OPEN] != ONE:
        refusal = _why_ended(np.uint8(reservation[OPEN] - ONE))
    elif is_coordinated_locally and reservation[DEADLINE] != ZERO and reservation[DEADLINE] <= work.counts[RECORD_TIME]:
        # It is due, but the log record reached its maximum number of expiries.
        refusal = OUTCOME_RESERVATION_EXPIRED
    elif low & high == FULL:
        if is_coordinated_locally:
            low, high = reservation[REMAINING], reservation[REMAINING + 1]
    elif less(reservation[REMAINING], reservation[REMAINING + 1], low, high):
        refusal = OUTCOME_AMOUNT_EXCEEDS_RESERVATION
    return refusal, low, high


@helper
def find_followed(tables: Tables, work: Work, i: I64) -> I64:
    """Return the stored index of a record's original transfer, or -1 if it is not stored."""
    if work.followed_row[i] >= 0:
        return work.followed_row[i]
    low, high = work.batch[i, FOLLOWED], work.batch[i, FOLLOWED + 1]
    return find_in_batch(work, hash_id(low, high, tables.counters[HASH_SEED]), low, high)


@outlined
def _refuse_original(work: Work, i: I64, stored: I64, kinds_fit: bool) -> U64:
    """Check that a dependent transfer matches its original's kind, ledger and accounts."""
    if not kinds_fit:
        return OUTCOME_FOLLOWED_OF_WRONG_KIND
    dependent, preloaded_count = work.batch[i], len(work.known_rows)
    original = work.known_rows[stored] if stored < preloaded_count else work.batch[stored - preloaded_count]
    if (original[LEDGER] ^ dependent[LEDGER]) & M32 != ZERO:
        return OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    if original[DEBIT] != dependent[DEBIT] or original[DEBIT + 1] != dependent[DEBIT + 1]:
        return OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    if original[CREDIT] != dependent[CREDIT] or original[CREDIT + 1] != dependent[CREDIT + 1]:
        return OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    return ACCEPTED


@helper
def _took_effect(work: Work, i: I64, stored: I64) -> bool:
    """Return whether a stored transfer took effect, so that this record can commit, release or reverse it.

    A cross-group leg that is only prepared can be reversed, but not committed or released.
    """
    if stored < 0 or outcome_of(stored_meta(work, stored)) > _LAST_EFFECTIVE:
        return False
    state = stored_state(work, stored)
    return bool(state != STATE_RELEASED and (state != STATE_RESERVED or kind_of(work.batch[i, LAST]) == REVERSE))


@helper
def _why_ended(ended: U8) -> U64:
    if ended == COMMITTED:
        return OUTCOME_RESERVATION_ALREADY_COMMITTED
    # A reservation that was open when the batch was loaded, and is gone now, expired at this record's time.
    return OUTCOME_RESERVATION_ALREADY_RELEASED if ended == RELEASED else OUTCOME_RESERVATION_EXPIRED


@outlined
def _refuse_ended(tables: Tables, work: Work, i: I64) -> U64:
    """Return the refusal reason for a COMMIT or RELEASE whose original is not an open reservation."""
    stored_index = find_followed(tables, work, i)
    if not _took_effect(work, i, stored_index):
        return OUTCOME_FOLLOWED_MISSING
    refusal = _refuse_original(work, i, stored_index, kind_of(stored_meta(work, stored_index)) == RESERVE)
    if refusal != ACCEPTED:
        return refusal
    preloaded_count = len(work.known_rows)
    return _why_ended(
        work.known_ended[stored_index] if stored_index < preloaded_count else work.ended[stored_index - preloaded_count]
    )


@outlined
def _judge_reversed(tables: Tables, work: Work, i: I64, decides: bool) -> tuple[U64, U64, U64, I64]:
    """Check a REVERSE against its original, and return (refusal, low, high, the original's stored index)."""
    low, high = work.batch[i, AMOUNT], work.batch[i, AMOUNT + 1]
    stored_index = find_followed(tables, work, i)
    if not _took_effect(work, i, stored_index):
        return OUTCOME_FOLLOWED_MISSING, low, high, stored_index
    kind = kind_of(stored_meta(work, stored_index))
    refusal = _refuse_original(work, i, stored_index, kind == POST or kind == COMMIT)
    if refusal != ACCEPTED:
        return refusal, low, high, stored_index
    remaining_low, remaining_high = _left_to_reverse(work, stored_index, decides)
    if reverses_rest(work, i):
        return (
            OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if remaining_low | remaining_high == ZERO else ACCEPTED,
            remaining_low,
            remaining_high,
            stored_index,
        )
    exceeds = decides and less(remaining_low, remaining_high, low, high)
    return OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if exceeds else ACCEPTED, low, high, stored_index


@helper
def _left_to_reverse(work: Work, stored: I64, decides: bool) -> tuple[U64, U64]:
    """Return how much of a transfer can still be reversed.

    A participant gets the full amount, because only the coordinator tracks reversals.
    """
    preloaded_count = len(work.known_rows)
    rows, sums, row_index = work.known_rows, work.known_reversed, stored
    if stored >= preloaded_count:
        rows, sums, row_index = work.batch, work.reversed, stored - preloaded_count
    if not decides:
        return rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    return subtract(rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1], sums[row_index, 0], sums[row_index, 1])


@helper
def _refuse_state(tables: Tables, work: Work, i: I64) -> U64:
    """Check that neither account is closed or frozen."""
    debit = tables.accounts[work.debit_rows[i], FLAGS_WORD]
    credit = tables.accounts[work.credit_rows[i], FLAGS_WORD]
    if (debit | credit) & (CLOSED | FROZEN) == ZERO:
        return ACCEPTED
    if debit & CLOSED != ZERO:
        return OUTCOME_DEBIT_ACCOUNT_CLOSED
    if credit & CLOSED != ZERO:
        return OUTCOME_CREDIT_ACCOUNT_CLOSED
    return OUTCOME_DEBIT_ACCOUNT_FROZEN if debit & FROZEN != ZERO else OUTCOME_CREDIT_ACCOUNT_FROZEN
