"""A Beancount transaction as a chain of transfers between engine accounts.

Beancount's numbers are signed: above zero is a debit, below zero a credit. Within one transaction and commodity,
debits are matched with credits greedily, in the order of the postings. What is left over went into or came out of
another commodity (a purchase, a currency exchange) and passes through the trading account of its commodity; where the
transaction has one commodity only, it is the rounding that Beancount tolerates.

==============================  ============================================================
engine account                  holds
==============================  ============================================================
``<account>:<commodity>``       what Beancount's account holds of that commodity
``Trading:<commodity>``         the counterpart of what was exchanged for another commodity
``Rounding:<commodity>``        differences within the tolerance of a transaction
==============================  ============================================================
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from apps.beancount.source import Transaction
from operations.common.values import minor_units

TRADING: Final = "Trading"
ROUNDING: Final = "Rounding"


class AccountKey(NamedTuple):
    """Identifies an engine account by its Beancount account name and commodity."""

    account: str
    commodity: str

    @property
    def name(self) -> str:
        """The name from which the account's id is derived (`name:...` on the command line).

        The commodity follows the last colon.
        """
        return f"{self.account}:{self.commodity}"


class Movement(NamedTuple):
    """One leg of a transaction, which credits one account and debits another in the same commodity."""

    debit: AccountKey
    credit: AccountKey
    amount: int
    """The amount in minor units, always positive."""


class DecomposedTransaction(NamedTuple):
    """A Beancount transaction expressed as an ordered list of movements, each with one debit and one credit account."""

    movements: tuple[Movement, ...]
    zero_postings: int
    """The number of postings that were skipped because their amount is zero."""

    def accounts(self) -> Iterator[AccountKey]:
        """Yield the debit and the credit account of each movement."""
        for movement in self.movements:
            yield movement.debit
            yield movement.credit


AccountAmounts = list[tuple[str, int]]
"""The (account, minor units) pairs of one commodity. A positive amount is a debit and a negative amount a credit."""


def decompose(transaction: Transaction, scales: Mapping[str, int]) -> DecomposedTransaction:
    """Split a Beancount transaction into movements that each have one debit and one credit account.

    Raise `ValueError` if a number has more decimals than its ledger.
    """
    by_commodity: dict[str, AccountAmounts] = {}
    for posting in transaction.postings:
        units = minor_units(posting.number, scales[posting.commodity])
        if units:
            by_commodity.setdefault(posting.commodity, []).append((posting.account, units))
    counterpart = ROUNDING if len(by_commodity) == 1 else TRADING
    movements: list[Movement] = []
    for commodity, amounts in by_commodity.items():
        movements += _pair_postings(commodity, _add_counterpart(_net_accounts(amounts), counterpart))
    nonzero_count = sum(len(amounts) for amounts in by_commodity.values())
    return DecomposedTransaction(tuple(movements), len(transaction.postings) - nonzero_count)


def _net_accounts(amounts: AccountAmounts) -> AccountAmounts:
    """Merge the postings of each account that is both debited and credited into one net posting, because a transfer
    needs two different accounts.

    The net posting takes the place of the account's first posting.
    """
    debited = {account for account, units in amounts if units > 0}
    credited = {account for account, units in amounts if units < 0}
    netted_amounts: AccountAmounts = []
    for account, units in amounts:
        if account not in debited or account not in credited:
            netted_amounts.append((account, units))
        elif all(account != netted_account for netted_account, _ in netted_amounts):
            netted_amounts.append((account, sum(amount for name, amount in amounts if name == account)))
    return [(account, units) for account, units in netted_amounts if units]


def _add_counterpart(amounts: AccountAmounts, counterpart: str) -> AccountAmounts:
    """Append a posting to `counterpart` that makes the amounts sum to zero, if they do not already."""
    imbalance = sum(units for _, units in amounts)
    return [*amounts, (counterpart, -imbalance)] if imbalance else amounts


def _pair_postings(commodity: str, amounts: AccountAmounts) -> Iterable[Movement]:
    """Pair debits with credits greedily, in posting order. The amounts must sum to zero."""
    debits = [(AccountKey(account, commodity), units) for account, units in amounts if units > 0]
    credits = [(AccountKey(account, commodity), -units) for account, units in amounts if units < 0]
    while debits:
        (debit, debit_left), (credit, credit_left) = debits[0], credits[0]
        moved_amount = min(debit_left, credit_left)
        yield Movement(debit, credit, moved_amount)
        debits[:1] = [(debit, debit_left - moved_amount)] if debit_left > moved_amount else []
        credits[:1] = [(credit, credit_left - moved_amount)] if credit_left > moved_amount else []
