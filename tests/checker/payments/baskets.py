"""The manual's rules for the later requests of a basket, in which each destination has its own state.

Every function is pure, and none shares code with the server or the client. Amounts are in minor units.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import batched
from typing import NamedTuple

from chaos.generator.operations import Chain
from postingengine import Flag, Kind
from tests.checker.payments.commands import ALL, Payment, parse_named, parse_parts
from tests.checker.payments.model import Part, compute_fees, divide_further_refund, fill


class Seller(NamedTuple):
    """One destination of a basket."""

    name: str
    fees: list[list[Part]]
    """The parts of each fee, by source. A fee of zero has none."""
    own: list[Part]

    @property
    def parts(self) -> list[Part]:
        return [part for parts in (self.own, *self.fees) for part in parts]


class Demand(NamedTuple):
    """The amount that a request takes from one destination, which is never "all"."""

    seller: Seller
    amount: int
    keeps_fees: bool


def add_up(parts: Sequence[Part], field: str) -> int:
    return sum(getattr(part, field) for part in parts)


def list_sellers(terms: Payment, parts: Sequence[Part]) -> list[Seller]:
    """Group the parts of a basket, which has each destination's legs and then those of its fees, source by source."""
    payees, sellers = map(list, batched(parts, len(terms.sources.split(",")), strict=True)), list[Seller]()
    for name, _, amount in parse_parts(terms.to) if parts else ():
        own = next(payees)
        sellers.append(Seller(name, [next(payees) if fee else [] for fee in compute_fees(terms, name, amount)], own))
    return sellers


def is_judged(request: Payment) -> bool:
    """Return whether these rules judge a request of a basket. The others follow the rules of every payment."""
    return bool(request.named) or request.action == "commit" or request.backwards


def _measure_left(request: Payment, seller: Seller, *, keeps_fees: bool) -> int:
    if request.action == "commit":
        return add_up(seller.parts, "uncommitted")
    if request.action == "release":
        return add_up(seller.own if keeps_fees else seller.parts, "reserved")
    return add_up(seller.parts, "paid") - add_up(seller.parts, "refunded")


def list_demands(request: Payment, terms: Payment, parts: Sequence[Part]) -> list[Demand] | None:
    """Return what a request takes from each destination, or None if the manual has a final fault for it."""
    sellers, demands = {seller.name: seller for seller in list_sellers(terms, parts)}, list[Demand]()
    named = parse_named(request.named)
    if request.backwards:
        return None
    if not named and request.amount in (ALL, add_up(parts, "uncommitted")):
        named = [(name, ALL, False) for name, seller in sellers.items() if add_up(seller.parts, "uncommitted")]
        named = named or [(name, ALL, False) for name in sellers]
    elif not named and len(sellers) > 1:
        return None
    for name, stated, keeps_fees in named or [(*sellers, request.amount, False)]:
        left = _measure_left(request, sellers[name], keeps_fees=keeps_fees)
        amount, paid = left if stated == ALL else stated, add_up(sellers[name].parts, "paid")
        is_invalid = {
            "commit": Flag.FORCE in request.flags and not 0 < amount <= left,
            "release": amount != left,
            "refund": not paid or amount > paid,
        }
        if is_invalid[request.action]:
            return None
        demands.append(Demand(sellers[name], amount, keeps_fees))
    return demands


def can_post(request: Payment, demands: Sequence[Demand]) -> bool:
    """Return whether each destination has what a commit or a refund takes from it."""
    lefts = (_measure_left(request, demand.seller, keeps_fees=demand.keeps_fees) for demand in demands)
    pairs = zip(demands, lefts, strict=True)
    return request.action == "release" or all(0 < demand.amount <= left for demand, left in pairs)


def predict_amounts(request: Payment, terms: Payment, demand: Demand) -> dict[Part, int] | None:
    """Return what a request commits, releases or reverses of each part, or None if the manual leaves that open."""
    seller, amount, keeps_fees = demand
    if request.action == "release":
        return {part: part.reserved for part in (seller.own if keeps_fees else seller.parts)}
    if request.action == "refund":
        amounts = divide_further_refund(seller.parts, amount, is_backward=False)
        return amounts and dict(zip(seller.parts, amounts, strict=True))
    if amount == add_up(seller.parts, "uncommitted"):
        return {part: part.uncommitted for part in seller.parts}
    # The commits so far must pay the fees of a direct payment of their sum, as far as the amount reaches.
    base = add_up(seller.parts, "total") if keeps_fees else add_up(seller.parts, "paid") + amount
    fees = zip(compute_fees(terms, seller.name, base), seller.fees, strict=True)
    missing = [min(max(0, fee - add_up(parts, "paid")), add_up(parts, "uncommitted")) for fee, parts in fees]
    shares = fill(amount, [*missing, 0])
    if shares[-1] > add_up(seller.own, "uncommitted"):
        return None
    return {
        part: own_amount
        for parts, share in zip((*seller.fees, seller.own), shares, strict=True)
        if parts
        for part, own_amount in zip(parts, fill(share, [part.uncommitted for part in parts]), strict=True)
    }


def sum_kept_fees(demand: Demand, amounts: dict[Part, int]) -> Counter[tuple[str, str]]:
    """Return what a destination pays to each fee account during a refund that reverses some amounts."""
    kept = Counter[tuple[str, str]]()
    for part in (part for parts in demand.seller.fees for part in parts if demand.keeps_fees):
        kept[demand.seller.name, part.destination] += amounts[part]
    return +kept


def check_change(
    request: Payment, terms: Payment, legs: Chain, before: Sequence[Part], after: Sequence[Part]
) -> Iterator[str]:
    """Yield the rules that a posted request with these legs has broken."""
    if (demands := list_demands(request, terms, before)) is None or not can_post(request, demands):
        yield "be rejected or refused"
        return
    field, sign = {"commit": ("paid", 1), "release": ("reserved", -1), "refund": ("refunded", 1)}[request.action]
    later = dict(zip(before, after, strict=True))
    amounts = {old: sign * (getattr(new, field) - getattr(old, field)) for old, new in later.items()}
    kept, named_parts = Counter[tuple[str, str]](), {part for demand in demands for part in demand.seller.parts}
    for demand in demands:
        name, parts = demand.seller.name, demand.seller.parts
        expected = predict_amounts(request, terms, demand)
        if sum(amounts[part] for part in parts) != demand.amount:
            yield f"{request.action} {demand.amount} for {name}"
        elif expected is not None and any(amounts[part] != expected.get(part, 0) for part in parts):
            yield f"divide the amount of {name} into {[expected.get(part, 0) for part in parts]}"
        elif request.action == "commit" and any(
            later[part].reserved != max(0, part.reserved - amounts[part]) * request.keep_rest for part in parts
        ):
            yield f"{'keep' if request.keep_rest else 'release'} the rest of {name}"
        kept += sum_kept_fees(demand, amounts) if request.action == "refund" else Counter()
    if request.named and any(new != old for old, new in later.items() if old not in named_parts):
        yield "leave the other destinations as they are"
    if kept != sum(
        (Counter({(leg.debit, leg.credit): leg.amount}) for leg in legs if leg.kind == Kind.POST), Counter()
    ):
        yield f"have the destinations pay the kept fees {dict(kept)}"


def measure_sellers(terms: Payment, parts: Sequence[Part]) -> tuple[tuple[str | int, ...], ...]:
    """Return each destination's name, and its amount, reserved, posted, refunded and refundable money."""
    states = []
    for seller in list_sellers(terms, parts):
        total, reserved, paid, refunded = (
            add_up(seller.parts, name) for name in ("total", "reserved", "paid", "refunded")
        )
        states.append((seller.name, total, reserved, paid, refunded, paid - refunded))
    return tuple(states)
