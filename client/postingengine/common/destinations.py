"""Builds the chain that pays an amount to several accounts in order.

A destination takes its debt, which the engine determines, or a stated cap. The last destination takes the rest.

A debt is a leg with BALANCING_CREDIT, and the next leg continues the payment with REMAINDER. No leg can take a capped
part of a remainder, so the builder divides the amount into *tranches*, each of which is such a payment:

1. Each cap, in order, sets a tranche aside. The amount that is left is the tranche of the last destination.
2. A tranche first fills the debts that precede its destination, and then pays that destination.
3. Tranches without a preceding debt are plain transfers, and come first. The others run last to first, so a debt uses
   up the money of later destinations before that of earlier ones.

For example, 100 goes to a debt of 85, a cap of 20 and a last account. The tranche of 80 pays 80 of the debt and nothing
to the last account. The tranche of 20 pays the other 5, and 15 to the capped account.

The legs depend only on the arguments, so a retry repeats them. The first leg has the payment's id, and the other ids
derive from their positions.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from postingengine.common.amounts import Amount
from postingengine.common.faults import InvalidItem, invalid
from postingengine.common.ids import Id, as_id
from postingengine.common.leg_ids import leg_id
from postingengine.common.rows import Flag
from postingengine.common.shares import to_minor_units
from postingengine.common.transfers import Transfer, copy_with

DESTINATIONS_MAX: Final = 100
"""The most destinations of one payment. In any order of debts and caps, their legs fit in one chain."""
LEGS_MAX: Final = 300
"""The most legs of a payment that fills accounts in order, or in which each source pays each destination."""


class Destination(NamedTuple):
    """An account that receives a part of a payment. A plain id stands for a destination without a cap."""

    account: Id
    """Id of the account."""
    cap: Amount | None = None
    """The most that the account receives, whatever its balance is. Without a cap, it receives at most its debt."""


def legs_to_destinations(
    destinations: Sequence[Id | Destination], payment: Transfer, *, scale: int | None = None
) -> list[Transfer]:
    """Return the legs that pay `payment` to `destinations` in order, for `post_chain`. Nothing is posted yet.

    The legs copy all fields of `payment` except its credit account. `Decimal` amounts need the ledger's number of
    decimal places as `scale`. Raises `InvalidItem`.
    """
    parsed = parse_destinations(destinations)
    accounts = [as_id(account, "destinations") for account, _ in parsed]
    check_order(as_id(payment.debit, "debit"), accounts, is_last_capped=parsed[-1].cap is not None)
    if not (unassigned := to_minor_units(payment.amount, scale)):
        raise invalid("amount must be above zero; got 0", "amount")
    debts, plain_legs, balancing_legs = list[Id](), list[Transfer](), list[Transfer]()
    for index, (account, cap) in enumerate(parsed):
        if cap is None and index < len(parsed) - 1:
            debts.append(account)
        elif amount := unassigned if cap is None else min(unassigned, to_minor_units(cap, scale)):
            unassigned -= amount
            if debts:
                balancing_legs[:0] = _build_tranche(copy_with(payment, amount=amount), debts, account)
            else:
                plain_legs.append(copy_with(payment, amount=amount, credit=account))
    legs = enumerate(plain_legs + balancing_legs)
    return [copy_with(leg, id=leg_id(payment.id, str(index))) if index else leg for index, leg in legs]


def check_order(debit: bytes, accounts: Sequence[bytes], *, is_last_capped: bool) -> None:
    """Raise `InvalidItem` unless a payment can fill these accounts in order."""
    if len(accounts) > DESTINATIONS_MAX:
        raise invalid(
            f"destinations must be a list of 1 to {DESTINATIONS_MAX} accounts; got {len(accounts)}", "destinations"
        )
    if len({debit, *accounts}) <= len(accounts):
        raise invalid("destinations must differ from each other and from the debit account", "destinations")
    if is_last_capped:
        raise invalid("the last destination receives the rest, so it must not have a cap", "destinations")


def fill_in_order(destinations: Sequence[Destination], payment: Transfer, legs_max: int = LEGS_MAX) -> list[Transfer]:
    """Return the legs of `legs_to_destinations` if they are at most `legs_max`, or else one leg per destination.

    All amounts are in minor units. Only the second form keeps the order if the debit account runs out of money, because
    tranches run last to first. In that form, a cap that follows a debt is a REMAINDER leg with the cap as its amount.
    """
    if len(legs := legs_to_destinations(destinations, payment)) <= legs_max:
        return legs
    legs, unassigned, follows_debt = [], int(payment.amount), False
    for index, (account, cap) in enumerate(destinations):
        is_debt = cap is None and index < len(destinations) - 1
        flags = Flag(payment.flags | Flag.REMAINDER * follows_debt | Flag.BALANCING_CREDIT * is_debt)
        if amount := unassigned if cap is None else min(unassigned, int(cap)):
            id = leg_id(payment.id, str(len(legs))) if legs else payment.id
            legs.append(copy_with(payment, id=id, credit=account, amount=amount, flags=flags))
            follows_debt |= is_debt
            unassigned -= 0 if follows_debt else amount
    return legs


def build_overpaid_debt_fault(account: str) -> InvalidItem:
    """Return the fault of a debt whose leg would fill the account up to its maximum balance or overdraft limit."""
    cause = "it has a maximum balance or an overdraft limit on credits"
    message = f"the destination {account} would receive more than its debt, because {cause}: give it a cap"
    return invalid(message, "destinations")


def parse_destinations(destinations: Sequence[Id | Destination]) -> list[Destination]:
    """Return each id as a `Destination`. Raises `InvalidItem` unless the argument is a list of a valid length."""
    is_list = isinstance(destinations, Sequence) and not isinstance(destinations, str | bytes | Destination)
    if not is_list or not 1 <= len(destinations) <= DESTINATIONS_MAX:
        got = f"{len(destinations)}" if is_list else f"a {type(destinations).__name__}"
        raise invalid(f"destinations must be a list of 1 to {DESTINATIONS_MAX} accounts; got {got}", "destinations")
    return [item if isinstance(item, Destination) else Destination(item) for item in destinations]


def _build_tranche(payment: Transfer, debts: Sequence[Id], last_account: Id) -> list[Transfer]:
    legs = []
    for index, account in enumerate((*debts, last_account)):
        flags = payment.flags | Flag.REMAINDER if index else payment.flags
        legs.append(
            copy_with(payment, credit=account, flags=flags | Flag.BALANCING_CREDIT if index < len(debts) else flags)
        )
    return legs
