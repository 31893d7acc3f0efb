"""Builds the legs of a new payment from its terms.

The first leg has the payment's id. The id of every other leg derives from that id and a label, which must never change:

    several sources, one destination     source:1, source:2, ...
    several destinations                 1, 2, ...
    the legs that leave `via`            share:0, share:1, ... by destination
    debts and caps that leave `via`      labels that derive from share:0
    a reservation with parts             share:1, share:2, ...
    a reservation with debts and caps    part:1, part:2, ...
    a basket                             basket:1, basket:2, ...
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from engine.payments.allocation import allocate
from engine.payments.terms import BASKET_LABEL, INTO_VIA, PART_LABEL, SHARE_LABEL, Basket, Terms, get_account
from postingengine.common.destinations import LEGS_MAX, Destination, check_order, fill_in_order
from postingengine.common.faults import invalid
from postingengine.common.ids import NO_ID, as_id, copy_placement_key
from postingengine.common.leg_ids import hash_label, require_placement_key
from postingengine.common.payments import Pay
from postingengine.common.rows import Flag
from postingengine.common.sources import list_source_flags
from postingengine.common.transfers import Transfer

ACCOUNTS_MAX: Final = 1000
"""The most sources, and the most parts, of one payment."""
SOURCE_LABEL: Final = "source"
BALANCING_FLAGS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)


class NewLeg(msgspec.Struct, gc=False):
    """The fields in which the legs of a new payment differ."""

    debit: bytes
    credit: bytes
    amount: int
    flags: int
    destination: int
    """The index of the destination that the leg pays, or `INTO_VIA`."""
    id: bytes = b""


def check_accounts(pay: Pay, flags: int) -> None:
    """Raise `InvalidItem` unless the accounts of a payment fit together, and fit its options."""
    for name, accounts in (("sources", pay.sources), ("destinations", pay.destinations)):
        if not 1 <= len(accounts) <= ACCOUNTS_MAX:
            raise invalid(f"{name} must have 1 to {ACCOUNTS_MAX} accounts; got {len(accounts)}", name)
    sources, destinations = set(pay.sources), set(map(get_account, pay.destinations))
    if pay.expires_after_s and not pay.reserve:
        raise invalid("expires_after_s is allowed only for a reservation", "expires_after_s")
    if pay.via is None:
        if sources & destinations:
            raise invalid("destinations must differ from all sources", "destinations")
    elif pay.reserve:
        raise invalid("a reservation cannot use via: reserve for that account, and pay on after the commit", "via")
    elif pay.via in sources | destinations:
        raise invalid("via must differ from all sources and destinations", "via")
    elif flags & BALANCING_FLAGS:
        raise invalid("a balancing flag cannot be used with via, which must pass on what it receives", "flags")


def build_legs(
    terms: Terms, id: bytes, amount: int, flags: int, *, is_reserved: bool, keyed_legs: bool, uses_tranches: bool = True
) -> list[NewLeg]:
    """Return the legs that divide an amount of minor units. Raises `InvalidItem`.

    Without `uses_tranches`, debts and caps get one leg each (`fill_in_order`).
    """
    sources, has_weights, legs_max = terms.sources, bool(terms.destinations[0].weight), LEGS_MAX * uses_tranches
    if terms.via:
        legs = _take_from_sources(sources, NewLeg(sources[0], terms.via, amount, flags, INTO_VIA))
        onward_legs = _pay_destinations(terms, terms.via, amount, flags, legs_max - len(sources))
        _label_legs(legs, id, SOURCE_LABEL)
        _label_legs(onward_legs, hash_label(id, f"{SHARE_LABEL}:0"), "")
        for leg in onward_legs if has_weights else ():
            leg.id = hash_label(id, f"{SHARE_LABEL}:{leg.destination}")
        legs += onward_legs
    else:
        legs = _pay_destinations(terms, sources[0], amount, flags, legs_max)
        if len(sources) > 1:
            _check_matrix(terms, len(legs))
            legs = [part for leg in legs for part in _take_from_sources(sources, leg)]
        if len(terms.destinations) == 1 and not has_weights:
            _label_legs(legs, id, SOURCE_LABEL)
        elif is_reserved or type(terms) is Basket:  # The labels mark the legs as one whole, so keyed legs keep them.
            label = BASKET_LABEL if type(terms) is Basket else SHARE_LABEL if has_weights else PART_LABEL
            _label_legs(legs, id, label, is_keyed=keyed_legs)
            return legs
        else:
            _label_legs(legs, id, "")
    if keyed_legs:
        _label_legs(legs, id, "", is_keyed=True)
    return legs


def _label_legs(legs: Sequence[NewLeg], first_id: bytes, label: str, *, is_keyed: bool = False) -> None:
    """Give the first leg an id, and derive the id of each further leg from a label and its position."""
    legs[0].id = first_id
    for number in range(1, len(legs)):
        id = hash_label(first_id, f"{label}:{number}" if label else str(number))
        legs[number].id = copy_placement_key(require_placement_key(first_id, "id"), id) if is_keyed else id


def _take_from_sources(sources: Sequence[bytes], leg: NewLeg) -> list[NewLeg]:
    turns = zip(sources, list_source_flags(sources), strict=True)
    return [NewLeg(source, leg.credit, leg.amount, leg.flags | flags, leg.destination) for source, flags in turns]


def _pay_destinations(terms: Terms, debit: bytes, amount: int, flags: int, legs_max: int) -> list[NewLeg]:
    """Return the legs from one account to all destinations. A destination whose part is zero has no leg."""
    payees = terms.destinations
    if len(payees) == 1 and not payees[0].cap:
        return [NewLeg(debit, payees[0].account, amount, flags, 0)]
    accounts, weights = [payee.account for payee in payees], terms.weights
    if weights is None:
        check_order(debit, accounts, is_last_capped=bool(payees[-1].cap))
    if list_debts(terms):  # Only the ledger can divide the amount, because it knows the debts.
        destinations = [Destination(payee.account, int(payee.cap) if payee.cap else None) for payee in payees]
        return [
            NewLeg(debit, credit := as_id(leg.credit), int(leg.amount), int(leg.flags), accounts.index(credit))
            for leg in fill_in_order(destinations, Transfer(debit, NO_ID, amount, 0, flags=Flag(flags), id=1), legs_max)
        ]
    parts = allocate(amount, [int(payee.cap or amount) for payee in payees], weights)
    return [NewLeg(debit, accounts[index], part, flags, index) for index, part in enumerate(parts) if part]


def list_debts(terms: Terms) -> list[bytes]:
    """Return the destinations that receive at most their debt."""
    return [payee.account for payee in terms.destinations[:-1] if not (payee.weight or payee.cap)]


def _check_matrix(terms: Terms, legs_per_source: int) -> None:
    """Raise `InvalidItem` unless each of several sources can have a leg to each destination."""
    if (len(terms.destinations) > 1 or terms.weights) and legs_per_source * len(terms.sources) > LEGS_MAX:
        problem = f"a leg from each source to each destination would make more than {LEGS_MAX} legs"
        raise invalid(f"{problem}: name an account that the money passes through as via", "via")
    if list_debts(terms):
        # A leg from a source to a debt depends on both balances, which no single group may know.
        raise invalid(
            "several sources cannot pay debts directly: name an account that the money passes through as via", "via"
        )
