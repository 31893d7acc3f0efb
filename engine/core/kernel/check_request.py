"""The compiled checks that find malformed transfers and account commands in a request, before they are logged.

Call them through `engine.core.checks.validation`.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.accounts.velocity_limits import SETS_LIMITS_FLAG
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry, helper
from engine.core.conditions import CONDITION_CODE_MIN, CONDITION_FLAGS
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    EFFECTIVE_AT,
    FLAGS_SHIFT,
    FOLLOWED,
    ID,
    KIND_SHIFT,
    LAST_WORD,
    LEDGER,
    LEG_SHIFT,
    OUTCOME_SHIFT,
    TIMESTAMP,
    AccountFlag,
    Flag,
    Words,
)
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK, SHIFT_32
from engine.core.kernel.arrays import U64_NUMBER, WORDS_TYPE, U64Array
from engine.core.kernel.constants import (
    FAULT_ACCOUNT_CLOSED_AT_CREATION,
    FAULT_ACCOUNT_FLAG_RESERVED,
    FAULT_ACCOUNT_LIMIT_IN_UPDATE,
    FAULT_ACCOUNT_LIMITED_BOTH_WAYS,
    FAULT_ACCOUNTS_SAME,
    FAULT_ADJUST_IN_CHAIN,
    FAULT_AMOUNT_UNEXPECTED,
    FAULT_AMOUNT_ZERO,
    FAULT_BALANCING_OF_WRONG_KIND,
    FAULT_CHAIN_INVALID,
    FAULT_CHAIN_OPEN,
    FAULT_CONDITION_INVALID,
    FAULT_CREDIT_ACCOUNT_ALL_ONES,
    FAULT_CREDIT_ACCOUNT_UNEXPECTED,
    FAULT_CREDIT_ACCOUNT_ZERO,
    FAULT_DEBIT_ACCOUNT_ALL_ONES,
    FAULT_DEBIT_ACCOUNT_UNEXPECTED,
    FAULT_DEBIT_ACCOUNT_ZERO,
    FAULT_EFFECTIVE_AT_UNEXPECTED,
    FAULT_EXPECTED_VERSION_ZERO,
    FAULT_FLAG_UNKNOWN,
    FAULT_FOLLOWED_ITSELF,
    FAULT_FOLLOWED_MISSING,
    FAULT_FOLLOWED_UNEXPECTED,
    FAULT_FORCED_COMMIT_WITHOUT_AMOUNT,
    FAULT_ID_ALL_ONES,
    FAULT_ID_TWICE_IN_CHAIN,
    FAULT_ID_ZERO,
    FAULT_KIND_UNKNOWN,
    FAULT_LEDGER_ZERO,
    FAULT_LEG_NOT_ZERO,
    FAULT_NONE,
    FAULT_OPTION_IN_CHAIN,
    FAULT_OUTCOME_NOT_ZERO,
    FAULT_OVERDRAFT_TOO_LARGE,
    FAULT_REMAINDER_WITHOUT_PAYMENT,
    FAULT_TIMEOUT_UNEXPECTED,
    FAULT_TIMESTAMP_NOT_ZERO,
    FLAG_LINKED,
    FLAG_REMAINDER,
    KIND_ADJUST,
    KIND_COMMIT,
    KIND_CREATE_ACCOUNT,
    KIND_POST,
    KIND_RELEASE,
    KIND_RESERVE,
    KIND_REVERSE,
    KIND_UPDATE_ACCOUNT,
)
from engine.core.kernel.scheme_options import (
    EXPECTS_TOTAL,
    OR_PREVENT,
    UP_TO_AVAILABLE,
    has_two_totals,
    is_forced_commit,
    is_recall,
    may_prevent,
)
from engine.core.kernel.u128 import ALL_ONES, I64, ONE, TOP_BIT, U64, ZERO
from engine.core.placement import hash_id

_BALANCING: Final = np.uint64(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_COMMIT_FLAGS: Final = np.uint64(Flag.LINKED | Flag.FORCE | Flag.KEEP_REST | Flag.LATE)
_OTHER_FLAGS: Final = np.uint64(Flag.LINKED | Flag.FORCE | Flag.LATE)
_RESERVE_FLAGS: Final = _OTHER_FLAGS | FLAG_REMAINDER
_POST_FLAGS: Final = _RESERVE_FLAGS | np.uint64(Flag.LIMIT_EXEMPT)
_CONDITION_FLAGS: Final = np.uint64(CONDITION_FLAGS)
_CONDITION_CODE_MIN: Final = np.uint64(CONDITION_CODE_MIN)
_LATE: Final = np.uint64(Flag.LATE)
_RELEASE_FLAGS: Final = np.uint64(Flag.LINKED | Flag.LATE) | OR_PREVENT
_ADJUST_FLAGS: Final = _OTHER_FLAGS | EXPECTS_TOTAL
_LIMITS: Final = np.uint64(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS | AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)
_FROZEN: Final = np.uint64(AccountFlag.FROZEN)
_CLOSED: Final = np.uint64(AccountFlag.CLOSED)
_NAMES_LIMITS: Final = np.uint64(SETS_LIMITS_FLAG)
_ACCOUNT_FLAGS: Final = _LIMITS | _FROZEN | _CLOSED


@helper
def _read_kind(row: U64Array) -> U64:
    return (row[LAST_WORD] >> KIND_SHIFT) & BYTE_MASK


@helper
def _read_flags(row: U64Array) -> U64:
    return (row[LAST_WORD] >> FLAGS_SHIFT) & BYTE_MASK


@helper
def _is_zero(row: U64Array, word: I64) -> bool:
    return bool(row[word] | row[word + 1] == ZERO)


@helper
def _is_all_ones(row: U64Array, word: I64) -> bool:
    return bool(row[word] & row[word + 1] == ALL_ONES)


@helper
def _check_common_fields(row: U64Array) -> I64:
    """Return the first validation error in the fields that all record kinds share: kind, timestamp, outcome, leg and
    id.
    """
    kind = _read_kind(row)
    if not (KIND_POST <= kind <= KIND_ADJUST or kind == KIND_CREATE_ACCOUNT or kind == KIND_UPDATE_ACCOUNT):
        return FAULT_KIND_UNKNOWN
    if row[TIMESTAMP] != ZERO:
        return FAULT_TIMESTAMP_NOT_ZERO
    if (row[LAST_WORD] >> OUTCOME_SHIFT) & LOW_16_MASK != ZERO:
        return FAULT_OUTCOME_NOT_ZERO
    if row[LAST_WORD] >> LEG_SHIFT != ZERO:
        return FAULT_LEG_NOT_ZERO
    if _is_zero(row, 0):
        return FAULT_ID_ZERO
    return FAULT_ID_ALL_ONES if _is_all_ones(row, 0) else FAULT_NONE


@helper
def _check_account_ids(row: U64Array) -> I64:
    if _is_zero(row, 2):
        return FAULT_DEBIT_ACCOUNT_ZERO
    if _is_all_ones(row, 2):
        return FAULT_DEBIT_ACCOUNT_ALL_ONES
    if _is_zero(row, 4):
        return FAULT_CREDIT_ACCOUNT_ZERO
    if _is_all_ones(row, 4):
        return FAULT_CREDIT_ACCOUNT_ALL_ONES
    return FAULT_ACCOUNTS_SAME if row[DEBIT] == row[CREDIT] and row[DEBIT + 1] == row[CREDIT + 1] else FAULT_NONE


@helper
def _check_amount_field(row: U64Array) -> I64:
    if _read_kind(row) == KIND_RELEASE:
        return FAULT_NONE if _is_zero(row, 6) else FAULT_AMOUNT_UNEXPECTED
    if is_forced_commit(row[LAST_WORD]) and _is_all_ones(row, 6):
        return FAULT_FORCED_COMMIT_WITHOUT_AMOUNT
    is_zero = row[AMOUNT] == ZERO if has_two_totals(row[LAST_WORD]) else _is_zero(row, 6)
    return FAULT_AMOUNT_ZERO if is_zero else FAULT_NONE


@helper
def _check_original_id(row: U64Array) -> I64:
    if _read_kind(row) <= KIND_RESERVE:
        return FAULT_NONE if _is_zero(row, 8) else FAULT_FOLLOWED_UNEXPECTED
    if _is_zero(row, 8):
        return FAULT_FOLLOWED_MISSING
    return FAULT_FOLLOWED_ITSELF if row[FOLLOWED] == row[ID] and row[FOLLOWED + 1] == row[ID + 1] else FAULT_NONE


@helper
def _check_transfer_flags(row: U64Array) -> I64:
    kind, flags = _read_kind(row), _read_flags(row)
    allowed_flags = _OTHER_FLAGS
    if kind == KIND_POST:
        allowed_flags = _POST_FLAGS
    elif kind == KIND_RESERVE:
        allowed_flags = _RESERVE_FLAGS
    elif kind == KIND_COMMIT:
        allowed_flags = _COMMIT_FLAGS
    elif kind == KIND_RELEASE:
        allowed_flags = _RELEASE_FLAGS
    elif kind == KIND_ADJUST:
        allowed_flags = _ADJUST_FLAGS
    if flags & ~(allowed_flags | _BALANCING) != ZERO:
        return FAULT_FLAG_UNKNOWN
    if flags & _BALANCING & ~(UP_TO_AVAILABLE if kind == KIND_REVERSE else ZERO) != ZERO and kind > KIND_RESERVE:
        return FAULT_BALANCING_OF_WRONG_KIND
    uses_timeout = kind == KIND_RESERVE or kind >= KIND_REVERSE
    return FAULT_TIMEOUT_UNEXPECTED if not uses_timeout and row[LEDGER] >> SHIFT_32 != ZERO else FAULT_NONE


@helper
def _is_condition(row: U64Array) -> bool:
    return bool(_read_kind(row) == KIND_POST and _read_flags(row) & _CONDITION_FLAGS == _CONDITION_FLAGS)


@helper
def _check_condition_fields(row: U64Array) -> I64:
    has_valid_flags = _read_flags(row) & ~_LATE == _CONDITION_FLAGS | FLAG_LINKED
    if not has_valid_flags or row[LAST_WORD] & LOW_16_MASK < _CONDITION_CODE_MIN or row[AMOUNT + 1] >= TOP_BIT:
        return FAULT_CONDITION_INVALID
    return FAULT_TIMEOUT_UNEXPECTED if row[LEDGER] >> SHIFT_32 != ZERO else _check_original_id(row)


@helper
def _check_transfer_fields(row: U64Array) -> I64:
    fault = _check_account_ids(row)
    if fault == FAULT_NONE and _is_condition(row):
        return _check_condition_fields(row)
    if fault == FAULT_NONE:
        fault = _check_amount_field(row)
    if fault == FAULT_NONE:
        fault = _check_original_id(row)
    return fault if fault != FAULT_NONE else _check_transfer_flags(row)


@helper
def _has_limits(row: U64Array) -> bool:
    """Return whether an account command carries velocity limits, which it encodes in otherwise unused fields."""
    is_empty = _is_zero(row, 4) and _is_zero(row, 8) and row[EFFECTIVE_AT] == ZERO
    return bool(_read_flags(row) & _NAMES_LIMITS != ZERO and not is_empty)


@helper
def _check_account_flags(row: U64Array) -> I64:
    flags, is_creation = _read_flags(row), _read_kind(row) == KIND_CREATE_ACCOUNT
    if is_creation and row[LEDGER] >> SHIFT_32 != ZERO:
        return FAULT_TIMEOUT_UNEXPECTED
    if flags & _LIMITS == _LIMITS:
        return FAULT_ACCOUNT_LIMITED_BOTH_WAYS
    if flags & ~_ACCOUNT_FLAGS != ZERO and not (flags & ~_ACCOUNT_FLAGS == _NAMES_LIMITS and _has_limits(row)):
        return FAULT_ACCOUNT_FLAG_RESERVED
    if is_creation and flags & _CLOSED != ZERO:
        return FAULT_ACCOUNT_CLOSED_AT_CREATION
    return FAULT_ACCOUNT_LIMIT_IN_UPDATE if not is_creation and flags & _LIMITS != ZERO else FAULT_NONE


@helper
def _check_account_command(row: U64Array) -> I64:
    is_creation = _read_kind(row) == KIND_CREATE_ACCOUNT
    if not is_creation and _is_zero(row, 2):
        return FAULT_DEBIT_ACCOUNT_ZERO
    if not is_creation and _is_all_ones(row, 2):
        return FAULT_DEBIT_ACCOUNT_ALL_ONES
    has_limits = _has_limits(row)
    if not has_limits and not _is_zero(row, 8):
        return FAULT_FOLLOWED_UNEXPECTED
    fault = _check_account_flags(row)
    if fault != FAULT_NONE:
        return fault
    if row[AMOUNT + 1] >= TOP_BIT:
        return FAULT_OVERDRAFT_TOO_LARGE
    if is_creation and not _is_zero(row, 2):
        return FAULT_DEBIT_ACCOUNT_UNEXPECTED
    if not has_limits and not _is_zero(row, 4):
        return FAULT_CREDIT_ACCOUNT_UNEXPECTED
    if not has_limits and row[EFFECTIVE_AT] != ZERO:
        return FAULT_EFFECTIVE_AT_UNEXPECTED
    return FAULT_EXPECTED_VERSION_ZERO if not is_creation and row[LEDGER] >> SHIFT_32 == ZERO else FAULT_NONE


@helper
def _check_record(row: U64Array) -> I64:
    """Return the first validation error of one transfer or account command, ignoring any transfers linked to it."""
    fault = _check_common_fields(row)
    if fault != FAULT_NONE:
        return fault
    fault = _check_transfer_fields(row) if _read_kind(row) <= KIND_ADJUST else _check_account_command(row)
    return FAULT_LEDGER_ZERO if fault == FAULT_NONE and row[LEDGER] & LOW_32_MASK == ZERO else fault


@helper
def _is_duplicate_in_chain(
    batch: Words, start: I64, record_index: I64, slots: npt.NDArray[np.uint32], seed: U64
) -> bool:
    """Add a transfer's id to the hash table, and return whether the same chain of linked transfers already had that id.

    Entries of earlier chains count as empty, so the table never needs to be cleared.
    """
    mask = np.uint64(len(slots) - 1)
    slot = hash_id(batch[record_index, ID], batch[record_index, ID + 1], seed) & mask
    while np.int64(slots[slot]) > start:
        other_index = np.int64(slots[slot]) - 1
        if (
            batch[other_index, ID] == batch[record_index, ID]
            and batch[other_index, ID + 1] == batch[record_index, ID + 1]
        ):
            return True
        slot = (slot + ONE) & mask
    slots[slot] = np.uint32(record_index + 1)
    return False


@helper
def _continues_payment(previous_leg: U64Array, leg: U64Array) -> bool:
    """Return whether a leg follows a balancing or REMAINDER leg of the same kind and ledger."""
    differing_bits = ((previous_leg[LEDGER] ^ leg[LEDGER]) & LOW_32_MASK) | (_read_kind(previous_leg) ^ _read_kind(leg))
    is_variable = _read_flags(previous_leg) & (_BALANCING | FLAG_REMAINDER) != ZERO and not _is_condition(previous_leg)
    return bool(differing_bits == ZERO and is_variable)


@helper
def _check_chain(
    batch: Words, start: I64, end: I64, slots: npt.NDArray[np.uint32], seed: U64, faults: npt.NDArray[np.uint16]
) -> None:
    """Check the rules that apply to a whole chain of linked transfers.

    If any transfer is invalid, mark the others as CHAIN_INVALID.
    """
    last_leg, has_fault = batch[end - 1], False
    for record_index in range(start, end):
        if (
            faults[record_index] == FAULT_NONE
            and record_index == end - 1
            and _read_flags(last_leg) & FLAG_LINKED != ZERO
        ):
            faults[record_index] = FAULT_CHAIN_OPEN
        is_duplicate = _is_duplicate_in_chain(batch, start, record_index, slots, seed)
        if faults[record_index] == FAULT_NONE and is_duplicate:
            faults[record_index] = FAULT_ID_TWICE_IN_CHAIN
        if (
            faults[record_index] == FAULT_NONE
            and _read_flags(batch[record_index]) & FLAG_REMAINDER != ZERO
            and not (record_index > start and _continues_payment(batch[record_index - 1], batch[record_index]))
        ):
            faults[record_index] = FAULT_REMAINDER_WITHOUT_PAYMENT
        if faults[record_index] == FAULT_NONE and _read_kind(batch[record_index]) == KIND_ADJUST:
            faults[record_index] = FAULT_ADJUST_IN_CHAIN
        last_word = batch[record_index, LAST_WORD]
        if faults[record_index] == FAULT_NONE and (may_prevent(last_word) or is_recall(last_word)):
            faults[record_index] = FAULT_OPTION_IN_CHAIN
        follows_transfer = record_index > start and not _is_condition(batch[record_index - 1])
        if faults[record_index] == FAULT_NONE and follows_transfer and _is_condition(batch[record_index]):
            faults[record_index] = FAULT_CONDITION_INVALID
        has_fault |= faults[record_index] != FAULT_NONE or (
            record_index == end - 1 and _read_flags(last_leg) & FLAG_LINKED != ZERO
        )
    for record_index in range(start, end):
        if has_fault and faults[record_index] == FAULT_NONE:
            faults[record_index] = FAULT_CHAIN_INVALID


@helper
def _count_valid_posts(batch: Words) -> I64:
    """Return the number of valid POST transfers without flags at the start of a batch.

    Most batches consist of such transfers. A separate loop is faster for them, because the compiler removes the checks
    of the other kinds and flags from it.
    """
    for record_index in range(len(batch)):
        row = batch[record_index]
        if _read_kind(row) != KIND_POST or _read_flags(row) != ZERO or _check_record(row) != FAULT_NONE:
            return np.int64(record_index)
    return np.int64(len(batch))


_SLOTS: Final = types.Array(types.uint32, 1, "C")
_FAULTS: Final = types.Array(types.uint16, 1, "C")


@entry([(words, _SLOTS, U64_NUMBER, _FAULTS) for words in (WORDS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE)])
def find_faults(batch: Words, slots: npt.NDArray[np.uint32], seed: U64, faults: npt.NDArray[np.uint16]) -> None:
    """Validate the `n` records of a request, and write each one's error code, or 0, to `faults`, shape (n,).

    `slots` is a scratch hash table. It must be zeroed, with a power-of-two length above 2n.
    """
    start = _count_valid_posts(batch)
    faults[:start] = FAULT_NONE
    for record_index in range(start, len(batch)):
        row = batch[record_index]
        faults[record_index] = _check_record(row)
        is_transfer = _read_kind(row) < KIND_CREATE_ACCOUNT
        is_linked = is_transfer and _read_flags(row) & FLAG_LINKED != ZERO
        has_next_transfer = record_index + 1 < len(batch) and _read_kind(batch[record_index + 1]) < KIND_CREATE_ACCOUNT
        if not (is_linked and has_next_transfer):
            if is_linked or record_index > start or (is_transfer and _read_flags(row) & FLAG_REMAINDER != ZERO):
                _check_chain(batch, start, record_index + 1, slots, seed, faults)
            start = np.int64(record_index + 1)
