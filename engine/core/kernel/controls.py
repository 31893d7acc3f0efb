"""Kernel functions for blocks and maximum balances, and for the commands that set them.

`engine.core.accounts.controls` states the rules and the encodings.
"""

from typing import Final

import numpy as np

from engine.core.accounts import controls as account_controls
from engine.core.accounts.controls import BALANCE_MAX_WORD, CONTROL_WORDS, STATUS_WORD
from engine.core.accounts.velocity_limits import (
    NO_LIMIT_CODE,
    SETS_CONTROLS_BIT,
    SETS_LIMITS_FLAG,
    ZEROS_BITS,
    ZONE_BIT,
)
from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import (
    EFFECTIVE_AT,
    FLAGS_WORD,
    LAST_WORD,
    AccountFlag,
    Words,
)
from engine.core.formats.words import SHIFT_16
from engine.core.kernel.arrays import LedgerTables
from engine.core.kernel.u128 import ALL_ONES, I64, U64, ZERO, add

CONTROLLED: Final = np.uint64(account_controls.CONTROLLED_FLAG << 16)
"""The flag of an account with controls. A paused bucket has the same bit, so confirm it with `has_controls`."""
DEBITS_BLOCKED: Final = np.uint64(account_controls.DEBITS_BLOCKED)
CREDITS_BLOCKED: Final = np.uint64(account_controls.CREDITS_BLOCKED)
SETS_LIMITS_BIT: Final = np.uint64(SETS_LIMITS_FLAG << 24)
"""The bit that marks an account command as carrying velocity limits or controls, within its final 64-bit word."""
REDACTS: Final = np.uint64(account_controls.REDACT_BIT)
BUCKET_BLOCKS: Final = np.uint64(account_controls.BUCKET_BLOCK_FLAGS << 16)
BUCKET_BLOCK_SHIFT: Final = np.uint64(account_controls.BUCKET_BLOCK_SHIFT + 16)
SETS_BLOCKS: Final = np.uint64(3 << account_controls.BLOCK_SHIFT)

_BUCKET: Final = np.uint64(AccountFlag.BUCKET << 16)
_CONTROLLED_OR_BUCKET: Final = CONTROLLED | _BUCKET
_HAS_BALANCE_MAX: Final = np.uint64(account_controls.HAS_BALANCE_MAX)
_SETS_CONTROLS: Final = np.uint64(SETS_CONTROLS_BIT)
_BOTH_SIDES: Final = np.uint64(3)
_BLOCK_SHIFT: Final = np.uint64(account_controls.BLOCK_SHIFT)
_LIFT_SHIFT: Final = np.uint64(account_controls.LIFT_SHIFT)
_ADDED_LIMIT_SHIFT: Final = np.uint64(account_controls.ADDED_LIMIT_SHIFT)
_ZEROS_BITS: Final = np.uint64(ZEROS_BITS)
_NO_LIMIT_CODE: Final = np.uint64(NO_LIMIT_CODE)
_BELOW_ZONE_BIT: Final = np.uint64((1 << ZONE_BIT) - 1)


@helper
def has_controls(accounts: Words, account_row: I64) -> bool:
    """Return whether an account has a block or a maximum balance."""
    return bool(accounts[account_row, FLAGS_WORD] & _CONTROLLED_OR_BUCKET == CONTROLLED)


@helper
def read_control_status(tables: LedgerTables, account_row: I64) -> U64:
    """Return an account's blocks and whether it has a maximum balance, without reading `controls` for most accounts."""
    return tables.controls[account_row, STATUS_WORD] if has_controls(tables.accounts, account_row) else ZERO


@helper
def read_blocks(tables: LedgerTables, account_row: I64) -> U64:
    """Return the blocks of an account or a bucket."""
    flags: U64 = tables.accounts[account_row, FLAGS_WORD]
    if flags & _BUCKET != ZERO:
        return (flags & BUCKET_BLOCKS) >> BUCKET_BLOCK_SHIFT
    return read_control_status(tables, account_row) & _BOTH_SIDES


@helper
def has_balance_max(tables: LedgerTables, account_row: I64) -> bool:
    """Return whether an account has a maximum balance."""
    return bool(read_control_status(tables, account_row) & _HAS_BALANCE_MAX != ZERO)


@helper
def read_control_word(rows: Words, row_index: I64) -> U64:
    """Return the controls that an account command sets, or 0 if it sets none."""
    word = rows[row_index, EFFECTIVE_AT]
    return word if rows[row_index, LAST_WORD] & SETS_LIMITS_BIT != ZERO and word & _SETS_CONTROLS != ZERO else ZERO


@helper
def extract_added_limit(control_word: U64) -> U64:
    """Return the balance limit that a command adds, as a bit of an account's flags word, or 0."""
    return ((control_word >> _ADDED_LIMIT_SHIFT) & _BOTH_SIDES) << SHIFT_16


@helper
def _compute_new_status(status: U64, control_word: U64) -> U64:
    status = (status & ~((control_word >> _LIFT_SHIFT) & _BOTH_SIDES)) | ((control_word >> _BLOCK_SHIFT) & _BOTH_SIDES)
    if control_word & _NO_LIMIT_CODE == _NO_LIMIT_CODE:
        return status & ~_HAS_BALANCE_MAX
    return status | _HAS_BALANCE_MAX if control_word & _NO_LIMIT_CODE != ZERO else status


@outlined
def will_have_balance_max(tables: LedgerTables, account_row: I64, control_word: U64) -> bool:
    """Return whether an account has a maximum balance after a command with these controls."""
    return bool(_compute_new_status(read_control_status(tables, account_row), control_word) & _HAS_BALANCE_MAX != ZERO)


@outlined
def adds_controls(accounts: Words, account_row: I64, control_word: U64) -> bool:
    """Return whether a command sets a block or a maximum balance, or a balance limit that the account does not have."""
    new_limit = extract_added_limit(control_word) & ~accounts[account_row, FLAGS_WORD]
    return bool(_compute_new_status(ZERO, control_word) | new_limit != ZERO)


@outlined
def set_controls(tables: LedgerTables, account_row: I64, control_word: U64) -> None:
    """Apply the controls of an accepted account command."""
    accounts, controls = tables.accounts, tables.controls
    if accounts[account_row, FLAGS_WORD] & _BUCKET != ZERO:
        blocks = _compute_new_status(read_blocks(tables, account_row), control_word) << BUCKET_BLOCK_SHIFT
        accounts[account_row, FLAGS_WORD] = accounts[account_row, FLAGS_WORD] & ~BUCKET_BLOCKS | blocks
        return
    accounts[account_row, FLAGS_WORD] |= extract_added_limit(control_word)
    status = _compute_new_status(read_control_status(tables, account_row), control_word)
    if status == ZERO:
        remove_controls(tables, account_row)
        return
    accounts[account_row, FLAGS_WORD] |= CONTROLLED
    controls[account_row, STATUS_WORD] = status
    if control_word & _NO_LIMIT_CODE != ZERO:
        low, high = decode_limit(control_word) if status & _HAS_BALANCE_MAX != ZERO else (ZERO, ZERO)
        controls[account_row, BALANCE_MAX_WORD], controls[account_row, BALANCE_MAX_WORD + 1] = low, high


@outlined
def remove_controls(tables: LedgerTables, account_row: I64) -> None:
    """Remove an account's blocks and maximum balance, if it has any."""
    if has_controls(tables.accounts, account_row):
        tables.accounts[account_row, FLAGS_WORD] ^= CONTROLLED
        for word in range(CONTROL_WORDS):
            tables.controls[account_row, word] = ZERO


@outlined
def decode_limit(bits: U64) -> tuple[U64, U64]:
    """Decode a maximum balance or a velocity limit from its compact form in an account command."""
    if bits & _NO_LIMIT_CODE == _NO_LIMIT_CODE:
        return ALL_ONES, ALL_ONES
    low, high = (bits & _BELOW_ZONE_BIT) >> _ZEROS_BITS, ZERO
    for _ in range(np.int64(bits & _NO_LIMIT_CODE) - 1):
        once_low, once_high = low, high
        for _ in range(9):
            low, high = add(low, high, once_low, once_high)
    return low, high
