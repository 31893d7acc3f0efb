"""The terms of a payment: its amount, its sources, and the rule by which its destinations receive money.

The terms are stored, and a retry compares their bytes. A further field would change those bytes even with a default, so
it belongs in a subclass, as in `Basket`. The terms hold no text, and survive an erasure.
Amounts and weights are decimal strings, because msgpack has no integers of 128 bits.
"""

from collections.abc import Iterable, Sequence
from fractions import Fraction
from hashlib import blake2b
from math import gcd, lcm
from typing import Final

import msgspec

from engine.payments.stored_legs import Leg
from postingengine.common.amounts import AMOUNT_ALL, Amount, minor_units
from postingengine.common.destinations import Destination
from postingengine.common.faults import InvalidItem, invalid
from postingengine.common.ids import Id, as_id, copy_placement_key, has_placement_key
from postingengine.common.leg_ids import hash_label
from postingengine.common.money_flow import MoneyFlow, sort_by_destination, sort_by_money_flow
from postingengine.common.payments import BasketItem, Part, Pay
from postingengine.common.rows import Flag, Kind
from postingengine.common.weights import weigh_percentages

SHARE_LABEL: Final = "share"
PART_LABEL: Final = "part"
BASKET_LABEL: Final = "basket"
INTO_VIA: Final = -1
"""The entry of `Terms.leg_destinations` for a leg from a source to the account that the money passes through."""
_REMAINDER: Final = int(Flag.REMAINDER)
_AMOUNT_BYTES: Final = 16
_TERMS_HEADER: Final = 0x95
"""The first byte of encoded `Terms`, which is msgpack's header for an array of five fields."""


class Payee(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """A destination. Without a weight or a cap, it receives its debt, or the rest if it is the last destination."""

    account: bytes
    weight: str = ""
    cap: str = ""


class Terms(msgspec.Struct, frozen=True, array_like=True):
    """The request of a payment. Either all destinations have a weight, or they are filled in order."""

    amount: str
    sources: tuple[bytes, ...]
    destinations: tuple[Payee, ...]
    via: bytes = b""
    leg_destinations: tuple[int, ...] = ()
    """For each leg of the payment, the index of the destination that it pays."""

    @property
    def weights(self) -> list[int] | None:
        """The weight of each destination, or None if they are filled in order."""
        return [int(payee.weight) for payee in self.destinations] if self.destinations[0].weight else None


class FeeRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A fee of one destination of a basket."""

    rate: str
    """The part of the amount, as a fraction such as "29/1000"."""
    fixed: str


class Basket(Terms, frozen=True):
    """The terms of a payment whose destinations have exact amounts (`engine.payments.baskets`)."""

    fees: tuple[tuple[FeeRule, ...], ...] = ()
    """The fees of each destination. In `destinations`, each destination is followed by the payees of its fees."""


encode_terms: Final = msgspec.msgpack.Encoder().encode
_decode_terms: Final = msgspec.msgpack.Decoder(Terms).decode
_decode_basket: Final = msgspec.msgpack.Decoder(Basket).decode


def decode_terms(data: bytes) -> Terms:
    """Return stored terms, which may be a `Basket`."""
    return _decode_terms(data) if data[0] == _TERMS_HEADER else _decode_basket(data)


def name_terms(legs: Iterable[tuple[bytes, bytes, int]]) -> bytes:
    """Return the name of the fact that holds the terms of the legs with these accounts and requested amounts.

    The name depends on the legs, so that a request that has posted nothing under an id does not bind that id.
    """
    fields = b"".join([debit + credit + amount.to_bytes(_AMOUNT_BYTES) for debit, credit, amount in legs])
    return b"t" + blake2b(fields, digest_size=8).digest()


def name_stored_terms(legs: Sequence[Leg]) -> bytes:
    """Return the result of `name_terms` for a stored chain."""
    return name_terms((leg.debit, leg.credit, leg.amount) for leg in legs)


def convert_field(amount: Amount, scale: int, field: str) -> int:
    """Return a further amount of a request in minor units. Raises `InvalidItem`, naming `field`."""
    try:
        return minor_units(amount, scale)
    except InvalidItem as error:
        raise invalid(f"{field} is invalid: {error.told.message}", field, error.told.reason) from None


def parse_terms(pay: Pay, amount: int, scale: int) -> Terms:
    """Return the terms of a new payment of `amount` minor units, without its legs. Raises `InvalidItem`."""
    if Part in map(type, pay.destinations):
        accounts = list(map(get_account, pay.destinations))
        weights = zip(accounts, _weigh_parts(pay.destinations, accounts), strict=True)
        payees = [Payee(account, str(weight)) for account, weight in weights]
    else:
        payees = [
            Payee(get_account(item), "", str(convert_field(item.cap, scale, f"destinations[{index}].cap")))
            if isinstance(item, Destination) and item.cap is not None
            else Payee(get_account(item))
            for index, item in enumerate(pay.destinations)
        ]
    return Terms(str(amount), tuple(map(as_id, pay.sources)), tuple(payees), b"" if pay.via is None else as_id(pay.via))


def get_account(destination: Id | Destination | Part | BasketItem) -> bytes:
    """Return the account of a destination."""
    return as_id(destination.account if isinstance(destination, tuple) else destination, "destinations")


def _weigh_parts(destinations: Sequence[Id | Destination | Part | BasketItem], accounts: Sequence[bytes]) -> list[int]:
    """Return the smallest whole numbers that are in the proportion of the shares or percentages."""
    parts = {index: part for index, part in enumerate(destinations) if isinstance(part, Part)}
    shares = {index: Fraction(part.share) for index, part in parts.items() if part.share is not None}
    percentages = {index: part.percent for index, part in parts.items() if part.percent is not None}
    others = [index for index in range(len(destinations)) if index not in parts]
    has_cap = any(isinstance(item, Destination) and item.cap is not None for item in destinations)
    if len(percentages) == len(parts) and len(others) <= 1 and not has_cap:
        rest_index = accounts.index(accounts[others[0]]) if others else None
        shares = weigh_percentages(percentages, rest_index, "destinations")
    elif len(shares) < len(destinations):
        message = "give every account a weight as its share, or give all accounts but at most one a percentage"
        raise invalid(message, "destinations")
    if not any(shares.values()):
        raise invalid("shares must have at least one value above zero", "destinations")
    factor = lcm(*(share.denominator for share in shares.values()))
    weights = [int(shares.get(index, 0) * factor) for index in range(len(destinations))]
    divisor = gcd(*weights)
    return [weight // divisor for weight in weights]


def has_label(legs: Sequence[Leg], label: str) -> bool:
    """Return whether the second of several legs has the id that a label gives it, with or without a placement key."""
    first_id, id = legs[0].id, hash_label(legs[0].id, f"{label}:1")
    return legs[1].id == id or (has_placement_key(first_id) and legs[1].id == copy_placement_key(first_id, id))


def find_reservation_label(legs: Sequence[Leg]) -> str | None:
    """Return the label with which a chain's ids mark it as one hold for several destinations, if they do."""
    if len(legs) < 2 or legs[1].kind != Kind.RESERVE:
        return None
    for label in (SHARE_LABEL, PART_LABEL, BASKET_LABEL):
        if has_label(legs, label):
            return label
    return None


def derive_terms(legs: Sequence[Leg]) -> Terms:
    """Return the terms of legs that were stored without any, such as a chain from PostTransfers.

    The sources of one destination are consecutive REMAINDER legs. A reservation with shares has its reserved amounts as
    weights. The amount is empty if the legs do not state it.
    """
    if len(legs) == 1 and not (leg := legs[0]).flags & _REMAINDER:
        return Terms(str(leg.amount % AMOUNT_ALL or ""), (leg.debit,), (Payee(leg.credit),), b"", (0,))
    indexes = {leg.id: index for index, leg in enumerate(legs)}
    leg_destinations, accounts, totals = [0] * len(legs), list[bytes](), list[int]()
    for leg, moved in sort_by_destination([(leg, leg.moved) for leg in legs]):
        if not (accounts and leg.flags & _REMAINDER and leg.credit == accounts[-1]):
            accounts.append(leg.credit)
            totals.append(0)
        leg_destinations[indexes[leg.id]] = len(accounts) - 1
        totals[-1] += moved
    has_shares = any(totals) and len(accounts) > 1 and find_reservation_label(legs) == SHARE_LABEL
    payees = (Payee(account, str(total) if has_shares else "") for account, total in zip(accounts, totals, strict=True))
    sources = tuple(dict.fromkeys(leg.debit for leg in legs))
    return Terms(_derive_amount(legs), sources, tuple(payees), b"", tuple(leg_destinations))


def _derive_amount(legs: Sequence[Leg]) -> str:
    stated = [(leg, leg.amount) for leg in legs if not leg.flags & _REMAINDER and leg.ledger == legs[0].ledger]
    if any(amount == AMOUNT_ALL for _, amount in stated):
        return ""
    ordered = sort_by_money_flow(stated)
    amounts = [amount for _, amount in ordered]
    return str(MoneyFlow([leg for leg, _ in ordered], amounts, amounts).total or "")
