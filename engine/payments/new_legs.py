"""Builds the legs of a new payment from its terms.

The first leg has the payment's id. The id of every other leg derives from that id and a label, which must never change:

    several sources, one destination     source:1, source:2, ...
    several destinations                 1, 2, ...
    the legs that leave `via`            share:0, share:1, ... by destination
    debts and caps that leave `via`      labels that derive from share:0
    a reservation with parts             share:1, share:2, ...
    a reservation with debts and caps    part:1, part:2, ...
"""

from collections.abc import Sequence
from typing import Final, TypeAlias

from engine.payments.allocation import allocate
from engine.payments.terms import INTO_VIA, PART_LABEL, SHARE_LABEL, Terms, get_account
from postingengine.common.destinations import LEGS_MAX, Destination, fill_in_order
from postingengine.common.faults import invalid
from postingengine.common.ids import as_id
from postingengine.common.leg_ids import id_for, leg_id
from postingengine.common.payments import Pay
from postingengine.common.rows import Flag, Kind
from postingengine.common.shares import key_legs
from postingengine.common.sources import legs_from_sources
from postingengine.common.transfers import Transfer, copy_with

ACCOUNTS_MAX: Final = 1000
"""The most sources, and the most parts, of one payment."""
BALANCING_FLAGS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)

NumberedLegs: TypeAlias = list[tuple[int, Transfer]]
"""Legs, each with the index of its destination."""


def check_accounts(pay: Pay, flags: Flag) -> None:
    """Raise `InvalidItem` unless the accounts of a payment fit together, and fit its options."""
    for name, accounts in (("sources", pay.sources), ("destinations", pay.destinations)):
        if not 1 <= len(accounts) <= ACCOUNTS_MAX:
            raise invalid(f"{name} must have 1 to {ACCOUNTS_MAX} accounts; got {len(accounts)}", name)
    sources, destinations = {as_id(id, "sources") for id in pay.sources}, set(map(get_account, pay.destinations))
    if pay.expires_after_s and not pay.reserve:
        raise invalid("expires_after_s is allowed only for a reservation", "expires_after_s")
    if pay.via is None:
        if sources & destinations:
            raise invalid("destinations must differ from all sources", "destinations")
    elif pay.reserve:
        raise invalid("a reservation cannot use via: reserve for that account, and pay on after the commit", "via")
    elif as_id(pay.via, "via") in sources | destinations:
        raise invalid("via must differ from all sources and destinations", "via")
    elif flags & BALANCING_FLAGS:
        raise invalid("a balancing flag cannot be used with via, which must pass on what it receives", "flags")


def build_legs(terms: Terms, template: Transfer, *, keyed_legs: bool, uses_tranches: bool = True) -> NumberedLegs:
    """Return the legs of a payment, which copy all but the accounts from `template`. Raises `InvalidItem`.

    `template` has the payment's id, and the amount to divide in minor units. Without `uses_tranches`, debts and caps
    get one leg each (`fill_in_order`).
    """
    legs_max = LEGS_MAX if uses_tranches else 0
    if terms.via:
        legs = [(INTO_VIA, leg) for leg in legs_from_sources(terms.sources, copy_with(template, credit=terms.via))]
        onward = copy_with(template, debit=terms.via, id=leg_id(template.id, f"{SHARE_LABEL}:0"))
        for index, leg in _pay_destinations(terms, onward, legs_max - len(terms.sources)):
            has_weight = bool(terms.destinations[index].weight)
            legs.append(
                (index, copy_with(leg, id=leg_id(template.id, f"{SHARE_LABEL}:{index}")) if has_weight else leg)
            )
    else:
        legs = _pay_destinations(terms, copy_with(template, debit=terms.sources[0]), legs_max)
        if len(terms.sources) > 1:
            _check_matrix(terms, len(legs))
            legs = [(index, part) for index, leg in legs for part in legs_from_sources(terms.sources, leg)]
        if len(terms.destinations) > 1 or terms.destinations[0].weight:
            legs = _number_legs(terms, legs, template, keyed_legs=keyed_legs)
            keyed_legs = keyed_legs and template.kind != Kind.RESERVE
    if not keyed_legs:
        return legs
    return list(zip((index for index, _ in legs), key_legs([leg for _, leg in legs]), strict=True))


def list_ordered_destinations(terms: Terms) -> list[Destination]:
    """Return the destinations that a payment fills in order, or none if they have weights."""
    payees = (payee for payee in terms.destinations if not payee.weight)
    return [Destination(payee.account, int(payee.cap) if payee.cap else None) for payee in payees]


def _pay_destinations(terms: Terms, payment: Transfer, legs_max: int) -> NumberedLegs:
    """Return the legs from one account to all destinations. A destination whose part is zero has no leg."""
    amount, accounts = int(payment.amount), [payee.account for payee in terms.destinations]
    if (weights := terms.weights) is not None:
        parts = enumerate(allocate(amount, [amount] * len(weights), weights))
        return [(index, copy_with(payment, credit=accounts[index], amount=part)) for index, part in parts if part]
    if len(accounts) == 1 and not terms.destinations[0].cap:
        return [(0, copy_with(payment, credit=accounts[0]))]
    legs = fill_in_order(list_ordered_destinations(terms), payment, legs_max)
    return [(accounts.index(as_id(leg.credit)), leg) for leg in legs]


def _check_matrix(terms: Terms, legs_per_source: int) -> None:
    """Raise `InvalidItem` unless each of several sources can have a leg to each destination."""
    if (len(terms.destinations) > 1 or terms.weights) and legs_per_source * len(terms.sources) > LEGS_MAX:
        problem = f"a leg from each source to each destination would make more than {LEGS_MAX} legs"
        raise invalid(f"{problem}: name an account that the money passes through as via", "via")
    if any(cap is None for _, cap in list_ordered_destinations(terms)[:-1]):
        # A leg from a source to a debt depends on both balances, which no single group may know.
        raise invalid(
            "several sources cannot pay debts directly: name an account that the money passes through as via", "via"
        )


def _number_legs(
    terms: Terms, legs: Sequence[tuple[int, Transfer]], template: Transfer, *, keyed_legs: bool
) -> NumberedLegs:
    is_reserved = template.kind == Kind.RESERVE
    label = f"{SHARE_LABEL if terms.destinations[0].weight else PART_LABEL}:" if is_reserved else ""
    derive_id = id_for if keyed_legs and is_reserved else leg_id
    return [
        (index, copy_with(leg, id=derive_id(template.id, f"{label}{number}") if number else template.id))
        for number, (index, leg) in enumerate(legs)
    ]
