"""A compiled check that tells a leader whether local transfers need any special handling for buckets.

Any thread may run it, because a bucket's limit flags never change. `rows` has shape (n, 16).
"""

from typing import Final

from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.jit import REQUEST_ROWS_TYPE, entry, helper
from engine.core.cross_group.step_fields import read_kind_and_flags
from engine.core.formats.records import CREDIT, DEBIT, FLAGS_WORD, Flag, Kind, Words
from engine.core.kernel.accounts import BUCKET, CREDIT_LIMITED, DEBIT_LIMITED
from engine.core.kernel.arrays import TABLES_TYPE, LedgerTables
from engine.core.kernel.tables import find_account
from engine.core.kernel.u128 import U64, ZERO

_BALANCING_DEBIT, _BALANCING_CREDIT = int(Flag.BALANCING_DEBIT), int(Flag.BALANCING_CREDIT)
_FORCE_OR_REMAINDER: Final = int(Flag.FORCE | Flag.REMAINDER)


@helper
def _read_bucket_flags(tables: LedgerTables, rows: Words, row: int, word: int) -> U64:
    """Return the flags of this group's bucket of the account at `word` of a row, or 0 if it has no such bucket."""
    account_row = find_account(tables, rows[row, word], rows[row, word + 1])
    flags = tables.accounts[account_row, FLAGS_WORD] if account_row >= 0 else ZERO
    return flags if flags & BUCKET else ZERO


@entry((TABLES_TYPE, REQUEST_ROWS_TYPE))
def _may_balance_or_force_bucket(tables: LedgerTables, rows: Words) -> bool:
    for row in range(len(rows)):
        kind, flags = read_kind_and_flags(rows, row)
        if kind >= Kind.CREATE_ACCOUNT or (kind == Kind.REVERSE and flags & (_FORCE_OR_REMAINDER | _BALANCING_CREDIT)):
            return True
        for word, balancing_flag, limit_flag in (
            (DEBIT, _BALANCING_DEBIT, DEBIT_LIMITED),
            (CREDIT, _BALANCING_CREDIT, CREDIT_LIMITED),
        ):
            affected_flag = BUCKET if flags & balancing_flag else limit_flag if flags & _FORCE_OR_REMAINDER else ZERO
            if affected_flag and _read_bucket_flags(tables, rows, row, word) & affected_flag:
                return True
    return False


may_balance_or_force_bucket: Final = skip_type_checks(_may_balance_or_force_bucket)
"""Return false only if all rows are transfers, and no flag makes one balance a bucket or pass its limit."""
