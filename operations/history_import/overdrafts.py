"""Finds the imported rows that exceed a balance limit, so that only those rows get the flag FORCE."""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.accounts.controls import decode_control_changes
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import AccountFlag, Flag, Kind, Words, as_records

_DEBIT_LIMIT: Final = int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS)
_CREDIT_LIMIT: Final = int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS)


class _Account:
    __slots__ = ("balance", "limit", "overdraft", "reserved_credits", "reserved_debits")

    def __init__(self) -> None:
        self.balance = self.limit = self.overdraft = self.reserved_credits = self.reserved_debits = 0


class OverdraftFinder:
    """Follows the balances of all accounts. The rehearsal still checks every row, so a missed row is refused."""

    def __init__(self) -> None:
        self._accounts: dict[bytes, _Account] = {}

    def force(self, rows: Words) -> npt.NDArray[np.int64]:
        """Set FORCE on the next rows, shape (n, 16), that need it, and return their indexes."""
        fields, forced, accounts = as_records(rows), list[int](), self._accounts
        columns = fields[["id", "debit", "credit", "amount_low", "amount_high", "kind", "flags"]].tolist()
        for index, (id, debit_id, credit_id, low, high, kind, flags) in enumerate(columns):
            amount = low | high << 64
            if kind == Kind.CREATE_ACCOUNT:
                account = accounts[id] = _Account()
                account.limit, account.overdraft = flags & (_DEBIT_LIMIT | _CREDIT_LIMIT), amount
            elif kind == Kind.UPDATE_ACCOUNT and debit_id in accounts:
                accounts[debit_id].overdraft = amount
                accounts[debit_id].limit |= decode_control_changes(next(unpack(rows[index].tobytes()))).added_limit
            elif debit_id in accounts and credit_id in accounts:
                sides = accounts[debit_id], accounts[credit_id]
                payer, payee = sides[::-1] if kind == Kind.REVERSE else sides
                if not flags & Flag.FORCE and (
                    (payer.limit == _DEBIT_LIMIT and amount > payer.overdraft + payer.balance - payer.reserved_debits)
                    or (
                        payee.limit == _CREDIT_LIMIT
                        and amount > payee.overdraft - payee.balance - payee.reserved_credits
                    )
                ):
                    forced.append(index)
                if kind == Kind.RESERVE:
                    payer.reserved_debits += amount
                    payee.reserved_credits += amount
                else:
                    payer.balance -= amount
                    payee.balance += amount
        indexes = np.array(forced, np.int64)
        fields["flags"][indexes] |= np.uint8(Flag.FORCE)
        return indexes
