"""The terms of a basket, whose destinations have exact amounts and their own fees. Every function here is pure.

A destination's fees come out of its amount. The sources pay each fee directly, so a destination has one *payee* for its
own part and one for each fee. For example, 60.00 for a seller with a fee of 2.9% + 0.25 is 58.01 for the seller and
1.99 for the fee account. The payees' amounts are their weights, so that the legs are built like those of shares.
"""

from collections.abc import Sequence
from fractions import Fraction
from typing import Final, NamedTuple

from engine.payments.new_legs import BALANCING_FLAGS
from engine.payments.terms import Basket, FeeRule, Payee, Terms, convert_field
from postingengine.common.amounts import AMOUNT_ALL, Amount, whole_units
from postingengine.common.destinations import LEGS_MAX
from postingengine.common.faults import invalid
from postingengine.common.ids import as_id
from postingengine.common.payments import BasketItem, DestinationAmount, Pay, Payment

FEES_MAX: Final = 10
"""The most fees of one destination."""


class NamedAmount(NamedTuple):
    """A valid destination of a later request. Its amount is in minor units, or is `AMOUNT_ALL`."""

    account: bytes
    amount: int
    keeps_fees: bool
    field: str


class DestinationLegs(NamedTuple):
    """The legs of one destination of a basket."""

    fees: Sequence[FeeRule]
    payees: list[list[int]]
    """The indexes of the legs that pay the destination itself, and then of the legs that pay each fee."""

    @property
    def indexes(self) -> list[int]:
        """The indexes of all legs."""
        return [index for indexes in self.payees for index in indexes]


def compute_fee(rule: FeeRule, amount: int) -> int:
    """Return the fee on an amount. The percentage is rounded half up."""
    return int(amount * Fraction(rule.rate) + Fraction(1, 2)) + int(rule.fixed)


def parse_basket(payment: Payment, pay: Pay, scale: int) -> Terms:
    """Return the terms of a basket, which are ordinary terms if it pays only one account. Raises `InvalidItem`."""
    _require_no_amount(payment)
    if pay.via is not None:
        raise invalid("a basket cannot use via, because its sources pay each destination and fee directly", "via")
    if payment.flags & BALANCING_FLAGS:
        raise invalid("a basket cannot have a balancing flag, because its amounts are exact", "flags", "FLAGS_INVALID")
    sources, accounts = tuple(map(as_id, pay.sources)), set[bytes]()
    payees, fees = list[Payee](), list[tuple[FeeRule, ...]]()
    for index, item in enumerate(pay.destinations):
        field = f"destinations[{index}]"
        if not isinstance(item, BasketItem):
            problem = f"{field} needs an amount, because another destination has one"
            raise invalid(f"{problem}: use caps if the last account should receive the rest", f"{field}.amount")
        _add_once(accounts, as_id(item.account), field)
        own_payees, own_fees = _parse_item(item, sources, scale, field)
        payees += own_payees
        fees.append(own_fees)
    amounts = [int(payee.weight) for payee in payees if payee.weight != "0"]
    if sum(amounts) >= AMOUNT_ALL:
        raise invalid("the amounts of the destinations add up to more than an account can hold", "destinations")
    if len(amounts) == 1:
        return Terms(str(amounts[0]), sources, (Payee(payees[0].account),))
    if (leg_count := len(amounts) * len(sources)) > LEGS_MAX:
        problem = f"a basket must have at most {LEGS_MAX} legs, one from each source to each destination and fee"
        raise invalid(f"{problem}; got {leg_count}", "destinations")
    return Basket(str(sum(amounts)), sources, tuple(payees), fees=tuple(fees))


def _parse_item(
    item: BasketItem, sources: Sequence[bytes], scale: int, field: str
) -> tuple[list[Payee], tuple[FeeRule, ...]]:
    """Return the payees of a destination, of which the first is the destination itself, and its fees."""
    account, amount = as_id(item.account), _convert_amount(item.amount, scale, f"{field}.amount")
    if len(item.fees) > FEES_MAX:
        raise invalid(f"{field}.fees must be at most {FEES_MAX}; got {len(item.fees)}", f"{field}.fees")
    payees, rules = list[Payee](), list[FeeRule]()
    for index, fee in enumerate(item.fees):
        name = f"{field}.fees[{index}]"
        if (fee_account := as_id(fee.account)) == account or fee_account in sources:
            raise invalid(f"{name}.account must differ from its destination and from all sources", f"{name}.account")
        fixed = _convert_amount(fee.fixed, scale, f"{name}.fixed") if fee.fixed else 0
        rules.append(FeeRule(str(Fraction(fee.percent) / 100), str(fixed)))
        payees.append(Payee(fee_account, str(compute_fee(rules[-1], amount))))
    if (total := sum(int(payee.weight) for payee in payees)) >= amount:
        problem = f"{field}.fees must be less than the amount of {whole_units(amount, scale)}, which includes them"
        raise invalid(f"{problem}; got {whole_units(total, scale)}", f"{field}.fees")
    return [Payee(account, str(amount - total)), *payees], tuple(rules)


def parse_named_amounts(payment: Payment, destinations: Sequence[DestinationAmount], scale: int) -> list[NamedAmount]:
    """Return the destinations of a later request, sorted by account. Raises `InvalidItem`."""
    _require_no_amount(payment)
    for option in ("backwards", "others", "up_to_available"):
        if getattr(payment.action, option, None):
            raise invalid(f"{option} cannot be used in a refund that names destinations", option)
    named, accounts = list[NamedAmount](), set[bytes]()
    for index, item in enumerate(destinations):
        _add_once(accounts, account := as_id(item.account), field := f"destinations[{index}]")
        amount = _convert_amount(item.amount, scale, f"{field}.amount")
        named.append(NamedAmount(account, amount, item.keep_fees, field))
    return sorted(named)


def _require_no_amount(payment: Payment) -> None:
    # A router of release 0.5.0 ignores the destinations' amounts, and rejects the request only if it has no amount.
    if payment.amount is not None:
        raise invalid("amount must be empty, because the destinations have their own amounts", "amount")


def _add_once(accounts: set[bytes], account: bytes, field: str) -> None:
    if account in accounts:
        raise invalid(f"{field}.account repeats an earlier destination: add up their amounts", f"{field}.account")
    accounts.add(account)


def _convert_amount(amount: Amount, scale: int, field: str) -> int:
    if not (units := convert_field(amount, scale, field)):
        raise invalid(f"{field} must be above zero; got 0", field)
    return units


def group_legs(terms: Terms) -> dict[bytes, DestinationLegs]:
    """Return the legs of each destination by its account, or nothing unless the terms are those of a basket.

    A direct payment to one account counts as a basket without fees.
    """
    if not isinstance(terms, Basket) and (len(terms.destinations) > 1 or terms.via):
        return {}
    legs_by_payee = [list[int]() for _ in terms.destinations]
    for index, payee in enumerate(terms.leg_destinations):
        legs_by_payee[payee].append(index)
    destinations, start = dict[bytes, DestinationLegs](), 0
    for fees in terms.fees if isinstance(terms, Basket) else [()]:
        end = start + 1 + len(fees)
        destinations[terms.destinations[start].account] = DestinationLegs(fees, legs_by_payee[start:end])
        start = end
    return destinations
