"""The manual's arithmetic of payments: what each source pays, and what each destination receives.

Every function is pure, and none shares code with the server or the client. Amounts are in minor units.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tests.checker.payments.commands import Payment, parse_fees, parse_parts


class Part(NamedTuple):
    """The money of a payment between one source and one destination."""

    id: str
    source: str
    destination: str
    total: int
    """The amount that was reserved, after any adjustments, or else the amount that was paid."""
    reserved: int
    paid: int
    refunded: int
    has_ended: bool
    """Whether the reservation was released, has expired or was committed for the last time."""
    is_closed: bool = False
    """Whether a request has ended this part of a basket, so that later requests overlook it."""

    @property
    def uncommitted(self) -> int:
        return 0 if self.is_closed else max(0, self.total - self.paid)


def list_destinations(terms: Payment) -> list[str]:
    """Return the destinations of a new payment, in order, and then the accounts of their fees."""
    names = [name for name, _, _ in parse_parts(terms.to)]
    return list(dict.fromkeys([*names, *(account for name in names for account, _, _ in parse_fees(terms, name))]))


def compute_fees(terms: Payment, destination: str, amount: int) -> list[int]:
    """Return each fee of a basket's destination for an amount."""
    return [(amount * percent + 50) // 100 + fixed for _, percent, fixed in parse_fees(terms, destination)]


def list_weights(terms: Payment) -> list[int] | None:
    """Return the weight of each destination, or None if the destinations are filled in order."""
    destinations = parse_parts(terms.to)
    if destinations[0][1] not in ("share", "percent"):
        return None
    return [number or 100 - sum(other for _, _, other in destinations) for _, _, number in destinations]


def fill(amount: int, caps: Sequence[int]) -> list[int]:
    """Fill the caps in order. The last part takes the rest, whatever its cap is."""
    parts = list[int]()
    for cap in caps[:-1]:
        parts.append(min(cap, amount - sum(parts)))
    return [*parts, amount - sum(parts)]


def divide_payment(terms: Payment, amount: int, debts: Mapping[str, int]) -> Counter[str]:
    """Return what each destination receives from a direct payment of an amount."""
    if terms.is_basket:
        received = Counter[str]()
        for name, _, own_amount in parse_parts(terms.to):
            received[name] += own_amount
            for (account, _, _), fee in zip(
                parse_fees(terms, name), compute_fees(terms, name, own_amount), strict=True
            ):
                received.update({account: fee, name: -fee})
        return received
    if (weights := list_weights(terms)) is None:
        parts = fill(amount, [cap or debts.get(name, 0) for name, _, cap in parse_parts(terms.to)])
    else:
        floors, losses = zip(*(divmod(amount * weight, sum(weights)) for weight in weights), strict=True)
        rounded_up = sorted(range(len(floors)), key=lambda index: -losses[index])[: amount - sum(floors)]
        parts = [part + (index in rounded_up) for index, part in enumerate(floors)]
    return Counter(dict(zip(list_destinations(terms), parts, strict=True)))


def sum_by_destination(parts: Sequence[Part], field: str) -> Counter[str]:
    """Return the sum of one amount of the parts for each destination."""
    sums = Counter[str]()
    for part in parts:
        sums[part.destination] += getattr(part, field)
    return sums


def divide_commit(terms: Payment, parts: Sequence[Part], amount: int) -> Counter[str]:
    """Return what each destination is missing of a direct payment of all commits, including one of `amount`.

    A value is negative if rounding has given a destination too much, or if a leg was committed on its own. The debts
    are those of the time of the reservation. The destinations in order have no more room than they have reserved,
    unless the amount exceeds the reservation.
    """
    paid, rooms = sum_by_destination(parts, "paid"), sum_by_destination(parts, "uncommitted")
    if list_weights(terms) is None and amount <= rooms.total():
        names = list_destinations(terms)
        return Counter(dict(zip(names, fill(amount, [rooms[name] for name in names]), strict=True)))
    missing = divide_payment(terms, paid.total() + amount, sum_by_destination(parts, "total"))
    missing.subtract(paid)
    return missing


def charge_sources(parts: Sequence[Part], received: Mapping[str, int]) -> list[int]:
    """Return the amount of each part if each destination's sources pay in order, and its last source pays an excess."""
    amounts = dict[Part, int]()
    for destination in dict.fromkeys(part.destination for part in parts):
        own = [part for part in parts if part.destination == destination]
        amounts |= zip(own, fill(received.get(destination, 0), [part.uncommitted for part in own]), strict=True)
    return [amounts[part] for part in parts]


def list_entering(parts: Sequence[Part]) -> list[Part]:
    """Return the parts whose money enters the payment, instead of being passed on."""
    return [part for part in parts if all(part.source != other.destination for other in parts)]


def divide_refund(parts: Sequence[Part], refunded: int, *, is_backward: bool) -> list[int]:
    """Return how much of each part one refund of an amount reverses.

    At most one account may pass money on, and no more than it has received. For a backward refund, the parts must be in
    the order of their destinations.
    """
    entering, amounts = list_entering(parts), dict[Part, int]()
    for stage in (entering, [part for part in parts if part not in entering]):
        paid_left, refund_left = sum(part.paid for part in entering), refunded
        for part in stage:
            if is_backward:  # The payment ends as if it had been smaller.
                amounts[part] = part.paid - min(part.paid, paid_left - refund_left)
            else:
                amounts[part] = part.paid and (2 * refund_left * part.paid + paid_left) // (2 * paid_left)
            paid_left, refund_left = paid_left - part.paid, refund_left - amounts[part]
    return [amounts[part] for part in parts]


def divide_further_refund(parts: Sequence[Part], amount: int, *, is_backward: bool) -> list[int] | None:
    """Return what a refund reverses of each part, or None if it is too large or follows refunds of another kind."""
    paid, refunded = (sum_by_destination(list_entering(parts), field).total() for field in ("paid", "refunded"))
    if refunded + amount > paid:
        return None
    old, new = (divide_refund(parts, refunded + part, is_backward=is_backward) for part in (0, amount))
    if old != [part.refunded for part in parts]:
        return None
    return [amount - part.refunded for part, amount in zip(parts, new, strict=True)]
