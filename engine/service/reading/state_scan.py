"""Finds the rows of the account table that may pass a filter by status and balance.

The scan runs on the apply thread, because a chain that is rolled back changes balances briefly. It returns candidates,
whose accounts the search then reads and filters exactly. Two kinds of account are candidates without matching:

- A split account with any balance, because other groups have a part of its balance.
- An account with an open cross-group transaction, because its coordinator may have acknowledged that transaction, and
  because a freeze takes effect only after it.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import (
    BUCKET_BLOCK_SHIFT,
    CREDITS_BLOCKED,
    DEBITS_BLOCKED,
    STATUS_WORD,
    find_controlled_accounts,
)
from engine.core.formats.records import ACCOUNT_DTYPE, CREDITS_POSTED, DEBITS_POSTED, AccountFlag, Words
from engine.core.formats.words import LOW_64_BITS, Mask
from engine.core.ledger_state import LedgerState
from engine.reading.state_filter import BALANCE_MAX, BALANCE_MIN, StateFilter
from postingengine.v1.finding_pb2 import AccountStatus

ROWS_PER_JOB: Final = 1 << 12
"""Number of rows that one job on the apply thread examines, while payments wait."""


def match_states(ledger_state: LedgerState, part: slice, wanted: StateFilter) -> Mask:
    """Return which rows of a part of the account table may pass the filter. Runs on the apply thread."""
    rows = ledger_state.account_rows()[part]
    flags = rows.reshape(-1).view(ACCOUNT_DTYPE)["flags"].copy()
    is_match = _match_statuses(ledger_state, part, flags, wanted.statuses)
    if wanted.is_overdrawn or (wanted.balance_min, wanted.balance_max) != (BALANCE_MIN, BALANCE_MAX):
        is_match &= _match_balances(rows, flags, wanted)
    if ledger_state.open_transaction_count:
        for table in (ledger_state.tables.in_doubt, ledger_state.tables.locks):
            is_match[table[part].nonzero()[0]] = True
    return is_match


def _match_balances(rows: Words, flags: npt.NDArray[np.uint16], wanted: StateFilter) -> Mask:
    debits, credits_ = rows[:, DEBITS_POSTED : DEBITS_POSTED + 2], rows[:, CREDITS_POSTED : CREDITS_POSTED + 2]
    low = credits_[:, 0] - debits[:, 0]
    high = (credits_[:, 1] - debits[:, 1] - (credits_[:, 0] < debits[:, 0])).view(np.int64)

    def is_at_least(bound: int) -> Mask:
        is_above: Mask = (high > bound >> 64) | ((high == bound >> 64) & (low >= bound & LOW_64_BITS))
        return is_above

    has_balance = is_at_least(wanted.balance_min) & ~is_at_least(wanted.balance_max + 1)
    if wanted.is_overdrawn:
        limits_debits = flags & int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) != 0
        limits_credits = flags & int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) != 0
        has_balance &= (limits_debits & (high < 0)) | (limits_credits & is_at_least(1))
    has_balance |= flags & int(AccountFlag.BUCKET) != 0
    return has_balance


def _match_statuses(
    ledger_state: LedgerState, part: slice, flags: npt.NDArray[np.uint16], statuses: frozenset[int]
) -> Mask:
    if not statuses:
        return np.ones(len(flags), np.bool_)
    is_frozen, is_closed = flags & int(AccountFlag.FROZEN) != 0, flags & int(AccountFlag.CLOSED) != 0
    controlled = find_controlled_accounts(ledger_state.account_rows()[part])
    blocks = np.where(flags & int(AccountFlag.BUCKET), flags >> BUCKET_BLOCK_SHIFT, 0)
    blocks[controlled] = ledger_state.tables.controls[part][controlled, STATUS_WORD] & (
        DEBITS_BLOCKED | CREDITS_BLOCKED
    )
    masks: dict[int, Mask] = {
        AccountStatus.ACCOUNT_STATUS_ACTIVE: ~(is_frozen | is_closed) & (blocks == 0),
        AccountStatus.ACCOUNT_STATUS_FROZEN: is_frozen,
        AccountStatus.ACCOUNT_STATUS_CLOSED: is_closed,
        AccountStatus.ACCOUNT_STATUS_DEBITS_BLOCKED: blocks & DEBITS_BLOCKED != 0,
        AccountStatus.ACCOUNT_STATUS_CREDITS_BLOCKED: blocks & CREDITS_BLOCKED != 0,
    }
    is_match: Mask = np.logical_or.reduce([masks[status] for status in statuses])
    return is_match
