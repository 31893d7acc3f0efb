"""Finds the accounts on which a control may have to wait (`engine.core.cross_group.kernel.prepared_legs`).

An account is *stopped* if it is frozen or blocked. The functions take rows of the account table, and ignore negative
rows.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import BLOCK_BITS, BUCKET_BLOCK_FLAGS, CONTROLLED_FLAG, STATUS_WORD
from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_SHIFT, FLAGS_WORD, LAST_WORD, AccountFlag, Flag, Words
from engine.core.formats.words import SHIFT_16
from engine.core.ledger_state import LedgerState
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import OpenReferences

Mask = npt.NDArray[np.bool_]

_FORCE_BIT: Final = np.uint64(Flag.FORCE) << FLAGS_SHIFT
_FROZEN, _BUCKET = int(AccountFlag.FROZEN), int(AccountFlag.BUCKET)
_LIMIT_FLAGS: Final = (
    int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS) | VELOCITY_FLAGS[0],
    int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS) | VELOCITY_FLAGS[1] | CONTROLLED_FLAG,
)
"""The flags with which an account may have a limit on its debits, and on its credits."""


def mask_stopped(ledger_state: LedgerState, rows: npt.NDArray[np.int64]) -> Mask:
    """Return which accounts are frozen or blocked. Runs on the apply thread."""
    flags = ledger_state.tables.accounts[rows, FLAGS_WORD] >> SHIFT_16
    own_blocks = ledger_state.tables.controls[rows, STATUS_WORD] & sum(BLOCK_BITS)
    blocks = np.where(flags & _BUCKET, flags & BUCKET_BLOCK_FLAGS, own_blocks)
    is_stopped: Mask = (rows >= 0) & ((flags & _FROZEN | blocks) != 0)
    return is_stopped


def find_stopped_transactions(machine: StateMachine, rows: npt.NDArray[np.int64]) -> OpenReferences:
    """Return the open transactions on those of the accounts that are stopped. Runs on the apply thread."""
    return machine.open_queries.find_transactions_on(rows[mask_stopped(machine.ledger_state, rows)])


def mask_forced_on_limits(ledger_state: LedgerState, transfers: Words) -> Mask | None:
    """Return which posts, shape (n, 16), have FORCE and could exceed a limit here, or None if no post has FORCE.

    A run must skip those posts, because its log record has no rule that makes them wait.
    """
    if not np.bitwise_or.reduce(transfers[:, LAST_WORD]) & _FORCE_BIT:
        return None
    is_limited = np.zeros(len(transfers), np.bool_)
    for word, limit_flags in zip((DEBIT, CREDIT), _LIMIT_FLAGS, strict=True):
        rows = ledger_state.locate_accounts(np.ascontiguousarray(transfers[:, word : word + 2]))
        flags = ledger_state.tables.accounts[rows, FLAGS_WORD] >> SHIFT_16
        is_limited |= (rows >= 0) & (flags & limit_flags != 0) & (flags & _BUCKET == 0)
    is_limited &= transfers[:, LAST_WORD] & _FORCE_BIT != 0
    return is_limited
