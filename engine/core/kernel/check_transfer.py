"""Validates one transfer against the ledger state, and finds its first refusal reason in `outcomes.PRECEDENCE`.

Validation changes no state. It checks the business day, the ledger and accounts, the original transfer, the accounts'
status, the velocity limits and finally the amount.
"""

from typing import Final

import numpy as np

from engine.core.apply.batch_io import ReservationEnd
from engine.core.compiler.jit import helper, outlined
from engine.core.cross_group.kernel.in_doubt import IN_DOUBT_BIT, mark_update_in_doubt
from engine.core.cross_group.kernel.open_transactions import is_reservation_in_use
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_WORD,
    FOLLOWED,
    LAST_WORD,
    LEDGER,
    LEDGER_WORD,
    OPEN,
)
from engine.core.formats.words import LOW_32_MASK, SHIFT_32
from engine.core.kernel.accounts import (
    ACCEPTED,
    BUCKET,
    CLOSED,
    FROZEN,
    PAUSED,
    check_account_update,
    has_velocity_rows,
    is_ledger_known,
)
from engine.core.kernel.adjustments import is_being_adjusted
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    ACCOUNT_REMOTE,
    CLOSED_DATE,
    CLOSED_THROUGH,
    HASH_SEED,
    IN_DOUBT_RULES,
    LEG_REMOTE,
    LOCKED_THROUGH,
    RECORD_TIME,
    RULES_VERSION,
    LedgerTables,
    U64Array,
    WorkArrays,
)
from engine.core.kernel.check_amount import (
    BALANCING,
    check_balance_limits,
    check_variable_amount,
    check_velocity_in_full,
    check_velocity_limits,
    is_full_reversal,
    read_requested_amount,
    read_requested_words,
)
from engine.core.kernel.constants import (
    FLAG_FORCE,
    FLAG_LATE,
    KIND_ADJUST,
    OUTCOME_ACCOUNT_ID_RESERVED,
    OUTCOME_ACCOUNT_IN_ANOTHER_GROUP,
    OUTCOME_AMOUNT_ALREADY_COMMITTED,
    OUTCOME_AMOUNT_EXCEEDS_ORIGINAL,
    OUTCOME_AMOUNT_EXCEEDS_RESERVATION,
    OUTCOME_CREDIT_ACCOUNT_CLOSED,
    OUTCOME_CREDIT_ACCOUNT_FROZEN,
    OUTCOME_CREDIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_CREDIT_ACCOUNT_UNKNOWN,
    OUTCOME_CREDITS_BLOCKED,
    OUTCOME_DAY_CLOSED,
    OUTCOME_DEBIT_ACCOUNT_CLOSED,
    OUTCOME_DEBIT_ACCOUNT_FROZEN,
    OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER,
    OUTCOME_DEBIT_ACCOUNT_OVERFLOW,
    OUTCOME_DEBIT_ACCOUNT_UNKNOWN,
    OUTCOME_DEBITS_BLOCKED,
    OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS,
    OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS,
    OUTCOME_FOLLOWED_MISSING,
    OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER,
    OUTCOME_FOLLOWED_OF_WRONG_KIND,
    OUTCOME_LEDGER_UNKNOWN,
    OUTCOME_PERIOD_LOCKED,
    OUTCOME_RESERVATION_ALREADY_COMMITTED,
    OUTCOME_RESERVATION_ALREADY_RELEASED,
    OUTCOME_RESERVATION_EXPIRED,
    OUTCOME_RESERVATION_PREVENTED,
    OUTCOME_TOTAL_DIFFERS,
    STATE_RELEASED,
    STATE_RESERVED,
)
from engine.core.kernel.controls import (
    BUCKET_BLOCKS,
    CONTROLLED,
    CREDITS_BLOCKED,
    DEBITS_BLOCKED,
    read_blocks,
)
from engine.core.kernel.preventions import is_prevented
from engine.core.kernel.reservations import (
    COMMITTED,
    DEADLINE,
    RELEASED,
    REMAINING,
    RESERVED,
    is_coordinated_here,
    is_reservation_locked,
    read_ended,
)
from engine.core.kernel.scheme_options import (
    encode_reversed_total,
    has_two_totals,
    is_forced_commit,
    is_recall,
    may_prevent,
)
from engine.core.kernel.stored_records import (
    COMMIT,
    POST,
    RELEASE,
    RESERVE,
    REVERSE,
    UPDATE_ACCOUNT,
    extract_flag_bits,
    extract_kind,
    extract_outcome,
    find_in_batch,
    is_condition,
    is_payment,
    read_stored_last_word,
    read_stored_state,
)
from engine.core.kernel.tables import find_account, find_reservation
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U8, U64, ZERO, is_less, subtract
from engine.core.placement import hash_id
from engine.core.split.kernel.marks import UNDERFUNDED_BIT, check_split_update

_EFFECTIVE_OUTCOME_MAX: Final = np.uint64(9)
_PAUSED_BUCKET: Final = PAUSED | BUCKET
LOCKED: Final = np.uint8(ReservationEnd.LOCKED)
_ORIGINAL_LOCKED: Final = OUTCOME_AMOUNT_EXCEEDS_RESERVATION | IN_DOUBT_BIT
"""The provisional refusal of a transfer whose original is locked (`engine.core.cross_group.kernel.resolved_legs`)."""

_DAY_NS: Final = np.uint64(86_400 * 10**9)
"""The nanoseconds in a day. An effective time that is a multiple of this is a date (`engine.core.business_days`)."""


@helper
def check_transfer(
    tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool
) -> tuple[U64, U64, U64, I64]:
    """Validate one transfer or account update against the ledger state, and return (refusal, low, high, target).

    `refusal` is `ACCEPTED` or an outcome, which may carry `UNDERFUNDED_BIT` or `IN_DOUBT_BIT`. (low, high) is the
    128-bit amount to move. `target` is the reservation's table index for a COMMIT, RELEASE or ADJUST, and the
    original transfer's stored index (see `WorkArrays`) for a REVERSE. It is -1 if a forced commit's reservation has
    ended.

    `is_coordinator` is true for every local transfer. A cross-group leg with no account in this group (`LEG_REMOTE`) is
    checked against its original only by the coordinator.
    """
    kind, target = extract_kind(work.batch[record_index, LAST_WORD]), np.int64(-1)
    low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    if kind == UPDATE_ACCOUNT:
        account_row = work.debit_rows[record_index]
        refusal = check_account_update(tables, work, record_index, account_row)
        refusal = check_split_update(tables, work, record_index, account_row, refusal)
        return mark_update_in_doubt(tables, work, account_row, refusal), low, high, target
    refusal, has_local_side = (
        _check_business_day(tables, work, record_index),
        work.debit_rows[record_index] != LEG_REMOTE,
    )
    if refusal == ACCEPTED and has_local_side:
        refusal = _check_accounts(tables, work, record_index, is_coordinator)
    if refusal == ACCEPTED and kind > RESERVE and (has_local_side or is_coordinator):
        refusal, low, high, target = _check_original(tables, work, record_index, is_coordinator)
        if refusal == ACCEPTED and kind == KIND_ADJUST:
            refusal, low, high = _check_adjustment(tables, work, record_index, target, is_coordinator)
            return refusal, low, high, target
    if refusal == OUTCOME_FOLLOWED_MISSING and may_prevent(work.batch[record_index, LAST_WORD]):
        return _prevent_reservation(tables, work, record_index, is_coordinator), low, high, target
    if refusal == ACCEPTED and kind == RESERVE and has_local_side and is_prevented(work, record_index):
        return OUTCOME_RESERVATION_ALREADY_RELEASED, low, high, target
    if refusal == ACCEPTED and kind != RELEASE and has_local_side:
        refusal = _check_account_status(tables, work, record_index)
        if refusal == ACCEPTED and has_velocity_rows(
            tables.accounts, work.debit_rows[record_index], work.credit_rows[record_index]
        ):
            refusal = (
                check_velocity_limits(tables, work, record_index)
                if is_payment(work.batch[record_index, LAST_WORD])
                else ACCEPTED
            )
    if (
        refusal == ACCEPTED
        and kind != RELEASE
        and (kind != COMMIT or is_forced_commit(work.batch[record_index, LAST_WORD]))
    ):
        if extract_flag_bits(work.batch[record_index, LAST_WORD]) & BALANCING != ZERO or (
            kind == REVERSE and is_full_reversal(work, record_index)
        ):
            refusal, low, high = check_variable_amount(tables, work, record_index, is_coordinator, low, high)
        elif has_local_side:
            refusal = check_balance_limits(tables, work, record_index, low, high)
    return refusal, low, high, target


@outlined
def _prevent_reservation(tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool) -> U64:
    """Return the refusal of a RELEASE that prevents its missing reservation."""
    if is_coordinator:
        return OUTCOME_RESERVATION_PREVENTED
    stored_index = find_original(tables, work, record_index)
    is_prepared = stored_index >= 0 and read_stored_state(work, stored_index) == STATE_RESERVED
    return _ORIGINAL_LOCKED if is_prepared else OUTCOME_FOLLOWED_MISSING


@outlined
def check_without_amount(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return the first reason to refuse a POST or RESERVE that does not depend on its amount, or `ACCEPTED`."""
    refusal = _check_business_day(tables, work, record_index)
    if refusal != ACCEPTED or work.debit_rows[record_index] == LEG_REMOTE:
        return refusal
    refusal = _check_accounts(tables, work, record_index, True)
    if refusal != ACCEPTED or is_condition(work.batch[record_index, LAST_WORD]):
        return refusal
    if is_prevented(work, record_index):
        return OUTCOME_RESERVATION_ALREADY_RELEASED
    return _check_account_status(tables, work, record_index)


@helper
def _check_business_day(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Refuse a transfer that is dated in a locked period, or in a closed business day without the LATE flag."""
    if work.batch[record_index, EFFECTIVE_AT] == ZERO:
        return ACCEPTED
    if tables.counters[CLOSED_THROUGH] | tables.counters[LOCKED_THROUGH] == ZERO:
        return ACCEPTED
    return _check_value_date(tables, work, record_index)


@outlined
def _check_value_date(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    effective_at = work.batch[record_index, EFFECTIVE_AT]
    locked_through, closed_through = tables.counters[LOCKED_THROUGH], tables.counters[CLOSED_THROUGH]
    if effective_at % _DAY_NS == ZERO:
        locked_through, closed_through = tables.counters[LOCKED_THROUGH + 1], tables.counters[CLOSED_DATE]
    if effective_at <= locked_through:
        return OUTCOME_PERIOD_LOCKED
    is_late = extract_flag_bits(work.batch[record_index, LAST_WORD]) & FLAG_LATE != ZERO
    return ACCEPTED if effective_at > closed_through or is_late else OUTCOME_DAY_CLOSED


@helper
def _check_accounts(tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool) -> U64:
    """Check that both accounts of a transfer exist in this group and belong to its ledger."""
    debit, credit, ledger = (
        work.debit_rows[record_index],
        work.credit_rows[record_index],
        work.batch[record_index, LEDGER] & LOW_32_MASK,
    )
    if debit >= 0 and credit >= 0:
        differing_bits = (tables.accounts[debit, LEDGER_WORD] ^ ledger) | (
            tables.accounts[credit, LEDGER_WORD] ^ ledger
        )
        if differing_bits & LOW_32_MASK == ZERO:
            # The ledger must exist, because accounts are created only in known ledgers and no ledger is ever removed.
            return ACCEPTED
    return _check_account_placement(tables, work, record_index, is_coordinator)


@outlined
def _check_account_placement(tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool) -> U64:
    """Return the refusal reason for a transfer with an account that is unknown, in another group or in another ledger.

    A missing original transfer takes precedence, but only the coordinator can be sure that it is missing. A participant
    therefore reports a problem with its accounts first.
    """
    debit, credit, ledger = (
        work.debit_rows[record_index],
        work.credit_rows[record_index],
        work.batch[record_index, LEDGER] & LOW_32_MASK,
    )
    if not is_ledger_known(tables, ledger):
        return OUTCOME_LEDGER_UNKNOWN
    misses_original = extract_kind(work.batch[record_index, LAST_WORD]) > RESERVE and is_original_missing(
        tables, work, record_index
    )
    if misses_original and (is_coordinator or work.counts[RULES_VERSION] < IN_DOUBT_RULES):
        # This precedes the slot map check, because a dependent transfer is routed by its original.
        return OUTCOME_FOLLOWED_MISSING
    if (debit == ACCOUNT_NOT_FOUND and work.batch[record_index, DEBIT] == ALL_ONES) or (
        credit == ACCOUNT_NOT_FOUND and work.batch[record_index, CREDIT] == ALL_ONES
    ):
        return OUTCOME_ACCOUNT_ID_RESERVED
    has_foreign_account = debit == ACCOUNT_REMOTE or credit == ACCOUNT_REMOTE
    if has_foreign_account and (
        extract_kind(work.batch[record_index, LAST_WORD]) <= RESERVE or work.counts[RULES_VERSION] < IN_DOUBT_RULES
    ):
        return OUTCOME_ACCOUNT_IN_ANOTHER_GROUP
    refusal = _check_accounts_exist(tables, debit, credit, ledger)
    if misses_original and refusal == ACCEPTED:
        return OUTCOME_FOLLOWED_MISSING
    if refusal != ACCEPTED or not has_foreign_account:
        return refusal
    refusal = _check_foreign_dependent(tables, work, record_index)
    return refusal if refusal != ACCEPTED else OUTCOME_ACCOUNT_IN_ANOTHER_GROUP


@outlined
def _check_accounts_exist(tables: LedgerTables, debit: I64, credit: I64, ledger: U64) -> U64:
    """Check that the accounts that belong to this group exist and are in the ledger."""
    if debit == ACCOUNT_NOT_FOUND:
        return OUTCOME_DEBIT_ACCOUNT_UNKNOWN
    if credit == ACCOUNT_NOT_FOUND:
        return OUTCOME_CREDIT_ACCOUNT_UNKNOWN
    if debit >= 0 and tables.accounts[debit, LEDGER_WORD] & LOW_32_MASK != ledger:
        return OUTCOME_DEBIT_ACCOUNT_OF_ANOTHER_LEDGER
    if credit >= 0 and tables.accounts[credit, LEDGER_WORD] & LOW_32_MASK != ledger:
        return OUTCOME_CREDIT_ACCOUNT_OF_ANOTHER_LEDGER
    return ACCEPTED


@outlined
def _check_foreign_dependent(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Check a commit, release or reversal that names another group's account against its original transfer.

    Returns the reason that describes the difference, or `ACCEPTED` if they match or the original is not stored.
    """
    stored_index = find_original(tables, work, record_index)
    if stored_index < 0:
        return ACCEPTED
    original_kind, is_reversal = (
        extract_kind(read_stored_last_word(work, stored_index)),
        extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE,
    )
    is_kind_allowed = (original_kind == POST or original_kind == COMMIT) if is_reversal else original_kind == RESERVE
    return _explain_mismatch(
        tables,
        work,
        record_index,
        stored_index,
        _check_matches_original(work, record_index, stored_index, is_kind_allowed),
    )


@outlined
def _explain_mismatch(
    tables: LedgerTables, work: WorkArrays, record_index: I64, stored_index: I64, refusal: U64
) -> U64:
    """Choose the refusal reason for a commit, release or reversal whose fields do not match its original transfer.

    The transfer may name an account that the original does not. If that account belongs to this group but is unknown or
    in another ledger, that reason takes precedence. This holds even if another group was assigned to book that side of
    the transfer.
    """
    if (
        work.counts[RULES_VERSION] < IN_DOUBT_RULES
        or refusal < OUTCOME_FOLLOWED_OF_WRONG_KIND
        or refusal > OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    ):
        return refusal
    dependent, preloaded_count = work.batch[record_index], len(work.preloaded_rows)
    original = (
        work.preloaded_rows[stored_index]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count]
    )
    debit = credit = ACCOUNT_REMOTE
    if not _mentions_account(original, dependent[DEBIT], dependent[DEBIT + 1]):
        debit = find_account(tables, dependent[DEBIT], dependent[DEBIT + 1])
    if not _mentions_account(original, dependent[CREDIT], dependent[CREDIT + 1]):
        credit = find_account(tables, dependent[CREDIT], dependent[CREDIT + 1])
    account_refusal = _check_accounts_exist(tables, debit, credit, dependent[LEDGER] & LOW_32_MASK)
    return account_refusal if account_refusal != ACCEPTED else refusal


@helper
def _mentions_account(record: U64Array, low: U64, high: U64) -> bool:
    """Return whether an account id is the record's debit or credit account, or is an internal account."""
    return bool(
        low == ALL_ONES
        or (record[DEBIT] == low and record[DEBIT + 1] == high)
        or (record[CREDIT] == low and record[CREDIT + 1] == high)
    )


@helper
def is_original_missing(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    """Return whether the original of a dependent transfer is unknown in this group, or never took effect."""
    if (
        extract_kind(work.batch[record_index, LAST_WORD]) != REVERSE
        and find_reservation(tables, work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1]) >= 0
    ):
        return False
    return not _is_usable_original(work, record_index, find_original(tables, work, record_index))


@outlined
def _check_original(
    tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool
) -> tuple[U64, U64, U64, I64]:
    """Check a COMMIT, RELEASE or REVERSE against its original transfer.

    Returns the refusal reason or `ACCEPTED`, the low and high halves of the amount to move, and the index of the
    reservation or reversed transfer.
    """
    if extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE:
        refusal, low, high, target = _check_reversal(tables, work, record_index, is_coordinator)
    else:
        target = find_reservation(tables, work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1])
        if target < 0:
            refusal, low, high = _explain_missing_reservation(tables, work, record_index), ZERO, ZERO
        else:
            refusal, low, high = _check_open_reservation(tables, work, record_index, target)
        if is_forced_commit(work.batch[record_index, LAST_WORD]) and _yields_to_force(refusal, is_coordinator):
            refusal, low, high = ACCEPTED, work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
            if target >= 0 and tables.reservations[target, OPEN] != ONE:
                target = np.int64(-1)
    if OUTCOME_FOLLOWED_OF_WRONG_KIND <= refusal <= OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS:
        refusal = _explain_mismatch(tables, work, record_index, find_original(tables, work, record_index), refusal)
    return refusal, low, high, target


@helper
def _yields_to_force(refusal: U64, is_coordinator: bool) -> bool:
    """Return whether a forced commit overrides a refusal. Only the coordinator knows how a reservation has ended."""
    if refusal == OUTCOME_RESERVATION_ALREADY_COMMITTED or refusal == OUTCOME_RESERVATION_ALREADY_RELEASED:
        return not is_coordinator
    return bool(refusal == OUTCOME_RESERVATION_EXPIRED or refusal == OUTCOME_AMOUNT_EXCEEDS_RESERVATION)


@helper
def _check_open_reservation(
    tables: LedgerTables, work: WorkArrays, record_index: I64, reservation_row: I64
) -> tuple[U64, U64, U64]:
    """Check a COMMIT or RELEASE against its open reservation, and return the refusal and the amount as (refusal, low,
    high).

    A participant can refuse safely, because the reservation's remaining amount is never larger in the coordinator than
    in the participant.
    """
    reservation, dependent = tables.reservations[reservation_row], work.batch[record_index]
    low, high, refusal = dependent[AMOUNT], dependent[AMOUNT + 1], ACCEPTED
    is_coordinated_locally = is_coordinated_here(tables, reservation_row)
    if (reservation[LEDGER] ^ dependent[LEDGER]) & LOW_32_MASK != ZERO:
        refusal = OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    elif reservation[DEBIT] != dependent[DEBIT] or reservation[DEBIT + 1] != dependent[DEBIT + 1]:
        refusal = OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    elif reservation[CREDIT] != dependent[CREDIT] or reservation[CREDIT + 1] != dependent[CREDIT + 1]:
        refusal = OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    elif reservation[OPEN] != ONE:
        refusal = _to_ended_outcome(np.uint8(reservation[OPEN] - ONE))
    elif is_reservation_locked(tables, reservation_row) or is_being_adjusted(tables, reservation_row):
        refusal = _ORIGINAL_LOCKED
    elif is_coordinated_locally and reservation[DEADLINE] != ZERO and reservation[DEADLINE] <= work.counts[RECORD_TIME]:
        # It is due, but the log record reached its maximum number of expiries.
        refusal = OUTCOME_RESERVATION_EXPIRED
    elif extract_kind(dependent[LAST_WORD]) == KIND_ADJUST:
        refusal = ACCEPTED
    elif low & high == ALL_ONES:
        if is_coordinated_locally:
            low, high = reservation[REMAINING], reservation[REMAINING + 1]
    elif is_less(reservation[REMAINING], reservation[REMAINING + 1], low, high):
        refusal = OUTCOME_AMOUNT_EXCEEDS_RESERVATION
    return refusal, low, high


@outlined
def _check_adjustment(
    tables: LedgerTables, work: WorkArrays, record_index: I64, reservation_row: I64, is_coordinator: bool
) -> tuple[U64, U64, U64]:
    """Check the new total of an open reservation, and return (refusal, low, high).

    The amount is the signed change in the coordinator, and the increase or zero in a participant. Only an increase is
    checked against the accounts (`engine.core.kernel.adjustments`).
    """
    if not is_coordinator and is_reservation_in_use(tables, work, record_index):
        return _ORIGINAL_LOCKED, ZERO, ZERO
    reservation = tables.reservations[reservation_row]
    old_low, old_high = reservation[RESERVED], reservation[RESERVED + 1]
    if has_two_totals(work.batch[record_index, LAST_WORD]):
        _, expected_total = read_requested_words(work, record_index)
        if old_low != expected_total or old_high != ZERO:
            return OUTCOME_TOTAL_DIFFERS, ZERO, ZERO
    new_low, new_high = read_requested_amount(work, record_index)
    committed_low, committed_high = subtract(old_low, old_high, reservation[REMAINING], reservation[REMAINING + 1])
    if not is_less(committed_low, committed_high, new_low, new_high):
        return OUTCOME_AMOUNT_ALREADY_COMMITTED, ZERO, ZERO
    low, high = subtract(new_low, new_high, old_low, old_high)
    if not is_less(old_low, old_high, new_low, new_high):
        return (ACCEPTED, low, high) if is_coordinator else (ACCEPTED, ZERO, ZERO)
    refusal, has_local_side = ACCEPTED, work.debit_rows[record_index] != LEG_REMOTE
    if has_local_side:
        refusal = _check_account_status(tables, work, record_index)
    if refusal == ACCEPTED and has_local_side:
        refusal = check_velocity_in_full(tables, work, record_index, old_low, old_high)
    if refusal == ACCEPTED and new_high >= TOP_BIT:
        refusal = OUTCOME_DEBIT_ACCOUNT_OVERFLOW
    if refusal == ACCEPTED and has_local_side:
        refusal = check_balance_limits(tables, work, record_index, low, high)
    return refusal, low, high


@helper
def find_original(tables: LedgerTables, work: WorkArrays, record_index: I64) -> I64:
    """Find the journal row of the transfer that a record commits, releases or reverses, or return -1 if there is none.

    The returned index counts the preloaded journal rows first, and then the rows that this batch has written.
    """
    if work.original_row[record_index] >= 0:
        return work.original_row[record_index]
    low, high = work.batch[record_index, FOLLOWED], work.batch[record_index, FOLLOWED + 1]
    return find_in_batch(work, hash_id(low, high, tables.counters[HASH_SEED]), low, high)


@outlined
def _check_matches_original(work: WorkArrays, record_index: I64, stored_index: I64, is_kind_allowed: bool) -> U64:
    """Check that a commit, release or reversal matches its original transfer's kind, ledger and accounts."""
    if not is_kind_allowed:
        return OUTCOME_FOLLOWED_OF_WRONG_KIND
    dependent, preloaded_count = work.batch[record_index], len(work.preloaded_rows)
    original = (
        work.preloaded_rows[stored_index]
        if stored_index < preloaded_count
        else work.batch[stored_index - preloaded_count]
    )
    if (original[LEDGER] ^ dependent[LEDGER]) & LOW_32_MASK != ZERO:
        return OUTCOME_FOLLOWED_OF_ANOTHER_LEDGER
    if original[DEBIT] != dependent[DEBIT] or original[DEBIT + 1] != dependent[DEBIT + 1]:
        return OUTCOME_FOLLOWED_DEBIT_ACCOUNT_DIFFERS
    if original[CREDIT] != dependent[CREDIT] or original[CREDIT + 1] != dependent[CREDIT + 1]:
        return OUTCOME_FOLLOWED_CREDIT_ACCOUNT_DIFFERS
    return ACCEPTED


@helper
def _is_usable_original(work: WorkArrays, record_index: I64, stored_index: I64) -> bool:
    """Return whether a stored transfer took effect, so that this record can commit, release or reverse it.

    A cross-group leg that is only prepared can be reversed, but not committed or released.
    """
    if stored_index < 0 or extract_outcome(read_stored_last_word(work, stored_index)) > _EFFECTIVE_OUTCOME_MAX:
        return False
    state = read_stored_state(work, stored_index)
    return bool(
        state != STATE_RELEASED
        and (state != STATE_RESERVED or extract_kind(work.batch[record_index, LAST_WORD]) == REVERSE)
    )


@helper
def _to_ended_outcome(end_code: U8) -> U64:
    if end_code == COMMITTED:
        return OUTCOME_RESERVATION_ALREADY_COMMITTED
    # A reservation that was open when the batch was loaded, and is gone now, expired at this record's time.
    return OUTCOME_RESERVATION_ALREADY_RELEASED if end_code == RELEASED else OUTCOME_RESERVATION_EXPIRED


@outlined
def _explain_missing_reservation(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Return the refusal reason for a COMMIT or RELEASE whose original is not an open reservation."""
    stored_index = find_original(tables, work, record_index)
    if not _is_usable_original(work, record_index, stored_index):
        return OUTCOME_FOLLOWED_MISSING
    refusal = _check_matches_original(
        work, record_index, stored_index, extract_kind(read_stored_last_word(work, stored_index)) == RESERVE
    )
    if refusal != ACCEPTED:
        return refusal
    return _to_ended_outcome(read_ended(work, stored_index))


@outlined
def _check_reversal(
    tables: LedgerTables, work: WorkArrays, record_index: I64, is_coordinator: bool
) -> tuple[U64, U64, U64, I64]:
    """Check a reversal against its original transfer.

    Returns the refusal reason or `ACCEPTED`, the low and high halves of the amount to reverse, and the original's index
    among the preloaded and newly written journal rows.
    """
    low, high = work.batch[record_index, AMOUNT], work.batch[record_index, AMOUNT + 1]
    stored_index = find_original(tables, work, record_index)
    if not _is_usable_original(work, record_index, stored_index):
        return OUTCOME_FOLLOWED_MISSING, low, high, stored_index
    kind = extract_kind(read_stored_last_word(work, stored_index))
    refusal = _check_matches_original(work, record_index, stored_index, kind == POST or kind == COMMIT)
    if refusal != ACCEPTED:
        return refusal, low, high, stored_index
    if read_ended(work, stored_index) == LOCKED:
        return _ORIGINAL_LOCKED, low, high, stored_index
    remaining_low, remaining_high = _compute_reversible_amount(work, stored_index, is_coordinator)
    expected_total = work.batch[record_index, LEDGER] >> SHIFT_32
    if is_coordinator and expected_total != ZERO:
        moved_low, moved_high = _compute_reversible_amount(work, stored_index, False)
        reversed_low, reversed_high = subtract(moved_low, moved_high, remaining_low, remaining_high)
        if encode_reversed_total(reversed_low, reversed_high) != expected_total:
            return OUTCOME_TOTAL_DIFFERS, low, high, stored_index
    takes_available = is_recall(work.batch[record_index, LAST_WORD])
    if takes_available and is_less(low, high, remaining_low, remaining_high):
        return ACCEPTED, low, high, stored_index
    if takes_available or is_full_reversal(work, record_index):
        return (
            OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if remaining_low | remaining_high == ZERO else ACCEPTED,
            remaining_low,
            remaining_high,
            stored_index,
        )
    exceeds_original = is_coordinator and is_less(remaining_low, remaining_high, low, high)
    return OUTCOME_AMOUNT_EXCEEDS_ORIGINAL if exceeds_original else ACCEPTED, low, high, stored_index


@helper
def _compute_reversible_amount(work: WorkArrays, stored_index: I64, is_coordinator: bool) -> tuple[U64, U64]:
    """Return how much of a transfer can still be reversed.

    A participant gets the full amount, because only the coordinator tracks reversals.
    """
    preloaded_count = len(work.preloaded_rows)
    rows, sums, row_index = work.preloaded_rows, work.preloaded_reversed, stored_index
    if stored_index >= preloaded_count:
        rows, sums, row_index = work.batch, work.reversed, stored_index - preloaded_count
    if not is_coordinator:
        return rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1]
    return subtract(rows[row_index, AMOUNT], rows[row_index, AMOUNT + 1], sums[row_index, 0], sums[row_index, 1])


@helper
def _check_account_status(tables: LedgerTables, work: WorkArrays, record_index: I64) -> U64:
    """Check that neither account is closed, frozen or blocked."""
    debit_flags = tables.accounts[work.debit_rows[record_index], FLAGS_WORD]
    credit_flags = tables.accounts[work.credit_rows[record_index], FLAGS_WORD]
    if (debit_flags | credit_flags) & (CLOSED | FROZEN | PAUSED | CONTROLLED | BUCKET_BLOCKS) == ZERO:
        return ACCEPTED
    return _check_flagged_accounts(tables, work, record_index, debit_flags, credit_flags)


@outlined
def _check_flagged_accounts(
    tables: LedgerTables, work: WorkArrays, record_index: I64, debit_flags: U64, credit_flags: U64
) -> U64:
    """Finish `_check_account_status`. A paused bucket does not know its status, so the transfer must wait."""
    if debit_flags & _PAUSED_BUCKET == _PAUSED_BUCKET:
        return OUTCOME_DEBIT_ACCOUNT_FROZEN | UNDERFUNDED_BIT
    if credit_flags & _PAUSED_BUCKET == _PAUSED_BUCKET:
        return OUTCOME_CREDIT_ACCOUNT_FROZEN | UNDERFUNDED_BIT
    if debit_flags & CLOSED != ZERO:
        return OUTCOME_DEBIT_ACCOUNT_CLOSED
    if credit_flags & CLOSED != ZERO:
        return OUTCOME_CREDIT_ACCOUNT_CLOSED
    last_word = work.batch[record_index, LAST_WORD]
    if (debit_flags | credit_flags) & FROZEN != ZERO and not is_forced_commit(last_word):
        return OUTCOME_DEBIT_ACCOUNT_FROZEN if debit_flags & FROZEN != ZERO else OUTCOME_CREDIT_ACCOUNT_FROZEN
    if extract_kind(last_word) == COMMIT or extract_flag_bits(last_word) & FLAG_FORCE != ZERO:
        return ACCEPTED
    debited_row, credited_row = work.debit_rows[record_index], work.credit_rows[record_index]
    if extract_kind(last_word) == REVERSE:
        debited_row, credited_row = credited_row, debited_row
    if read_blocks(tables, debited_row) & DEBITS_BLOCKED != ZERO:
        return OUTCOME_DEBITS_BLOCKED
    return OUTCOME_CREDITS_BLOCKED if read_blocks(tables, credited_row) & CREDITS_BLOCKED != ZERO else ACCEPTED
