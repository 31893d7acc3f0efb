"""Builds the legs of the later requests of a basket, in which each destination has its own state.

Every function here is pure, and raises `InvalidItem`. A request leaves the destinations that it does not name as they
are. All amounts are in minor units, and a destination's amount includes its fees.

A reversal cannot exceed its leg, so a destination cannot return a fee that it has never received. A refund that keeps
the fees therefore reverses them like any other refund, and the destination pays them again in the same chain. For
example, a refund of 50 with a fee of 10% reverses 45, posts 5 from the seller to the fee account, and reverses 5. The
legs of the basket then show that 50 are refunded, whichever account has borne the fee.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from engine.payments import change_legs
from engine.payments.allocation import allocate, list_paid_legs, measure_refunds
from engine.payments.baskets import DestinationLegs, NamedAmount, compute_fee, group_legs
from engine.payments.change_legs import REVERSALS_MAX, ChangeLegs, MoreCommitsNeeded, RefundedPayment
from engine.payments.stored_legs import Leg
from engine.payments.terms import Basket, Terms
from postingengine.common.amounts import AMOUNT_ALL, whole_units
from postingengine.common.faults import invalid
from postingengine.common.ids import NO_ID, as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.leg_ids import hash_label
from postingengine.common.payments import Commit, Payment, Refund
from postingengine.common.rows import Flag, Kind
from postingengine.common.spelling import format_id
from postingengine.common.transfers import Transfer, copy_with
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_EXPIRED


def _measure_room(leg: Leg) -> int:
    """Return what a commit may ask of a reservation. Expired money counts, so that the ledger reports the expiry."""
    return leg.uncommitted if leg.state == RESERVATION_STATE_EXPIRED else leg.remaining


def overlook_ended_legs(hold: Sequence[Leg]) -> list[Leg]:
    """Return a basket's legs as an extension sees them, for which a destination that has ended has lost no money."""
    return [leg if _measure_room(leg) else replace(leg, committed=leg.total) for leg in hold]


def _find_legs(terms: Terms, named: Sequence[NamedAmount]) -> Iterator[tuple[NamedAmount, DestinationLegs]]:
    if not (destinations := group_legs(terms)):
        problem = "payment must be the id of a basket, whose destinations have exact amounts"
        raise invalid(f"{problem}: name the basket itself, or state an amount instead of destinations", "payment")
    for item in named:
        if item.account not in destinations:
            field = f"{item.field}.account"
            raise invalid(f"{field} must be a destination of the payment; got {format_id(item.account)}", field)
        yield item, destinations[item.account]


def build_whole_commit(payment: Payment, hold: Sequence[Leg], basket: Basket, amount: int) -> ChangeLegs:
    """Return the legs of a commit that names no destination."""
    rooms = list(map(_measure_room, hold))
    if amount in (AMOUNT_ALL, sum(rooms)):
        parts = rooms if any(rooms) else _build_refusal(payment, hold, 1, "amount")
    elif len(basket.fees) > 1:
        problem = (
            "amount must be everything that the basket still reserves, because the basket has several destinations"
        )
        raise invalid(f'{problem}: commit "all", or name destinations with their amounts', "amount")
    else:
        (destination,) = group_legs(basket).values()
        parts = _divide_commit(payment, hold, destination, NamedAmount(b"", amount, False, ""))
    return change_legs.end_reservations(payment, hold, parts)


def build_ending(
    payment: Payment, hold: Sequence[Leg], terms: Terms, named: Sequence[NamedAmount], ledger: Ledger
) -> ChangeLegs:
    """Return the legs that commit or release some destinations."""
    parts = dict[int, int]()
    for item, destination in _find_legs(terms, named):
        if isinstance(payment.action, Commit):
            parts |= zip(destination.indexes, _divide_commit(payment, hold, destination, item), strict=True)
            continue
        indexes = destination.payees[0] if item.keeps_fees else destination.indexes
        if item.amount not in (AMOUNT_ALL, reserved := sum(hold[index].remaining for index in indexes)):
            field, value = f"{item.field}.amount", whole_units(reserved, ledger.scale)
            problem = f'{field} must be "all" or the {value} that would be released, because a release ends its legs'
            raise invalid(f"{problem}: commit the part that is due instead, which releases the rest", field)
        parts |= dict.fromkeys(indexes, 0)
    indexes = sorted(parts)
    return change_legs.end_reservations(
        payment, [hold[index] for index in indexes], [parts[index] for index in indexes]
    )


def _divide_commit(payment: Payment, hold: Sequence[Leg], destination: DestinationLegs, item: NamedAmount) -> list[int]:
    """Return the amount to commit of each of a destination's legs.

    The fees come first, and rise to those of a direct payment of all commits so far. If the destination's own part is
    too small for the rest, because of rounding or a release, the fees take that rest.
    """
    payees = [[hold[index] for index in indexes] for indexes in destination.payees]
    own_room, *rooms = (sum(map(_measure_room, legs)) for legs in payees)
    own_paid, *paid = (sum(leg.committed for leg in legs) for legs in payees)
    amount = own_room + sum(rooms) if item.amount == AMOUNT_ALL else item.amount
    if not 0 < amount <= own_room + sum(rooms):
        field = f"{item.field}.amount".removeprefix(".")
        return _build_refusal(payment, [hold[index] for index in destination.indexes], max(amount, 1), field)
    total = amount + own_paid + sum(paid)
    due = [
        room if item.keeps_fees else min(room, max(0, compute_fee(fee, total) - fee_paid))
        for fee, room, fee_paid in zip(destination.fees, rooms, paid, strict=True)
    ]
    fees = allocate(amount, due)
    own = min(amount - sum(fees), own_room)
    rest = allocate(amount - sum(fees) - own, [room - fee for room, fee in zip(rooms, fees, strict=True)])
    shares = zip(payees, [own, *map(sum, zip(fees, rest, strict=True))], strict=True)
    return [part for legs, share in shares for part in allocate(share, list(map(_measure_room, legs)))]


def _build_refusal(payment: Payment, legs: Sequence[Leg], amount: int, field: str) -> list[int]:
    """Return parts that ask one leg for more than all legs have, so that the ledger gives a permanent refusal."""
    if Flag.FORCE in payment.flags:
        problem = f"{field} exceeds what is reserved, which FORCE does not allow for a basket"
        raise invalid(f"{problem}: send the excess as a new payment", field)
    refusing = max(legs, key=lambda leg: (_measure_room(leg), leg.total))
    return [amount if leg is refusing else 0 for leg in legs]


def build_refund(
    payment: Payment, refunded: RefundedPayment, terms: Terms, named: Sequence[NamedAmount], ledger: Ledger
) -> ChangeLegs:
    """Return the legs that refund some destinations. Raises `MoreCommitsNeeded`."""
    change_legs.require_refundable(refunded, ledger, "payment")
    own, kept_fees, fees = list[Transfer](), list[Transfer](), list[Transfer]()
    for item, destination in _find_legs(terms, named):
        indexes, field = destination.indexes, f"{item.field}.amount"
        legs = list_paid_legs(
            [refunded.legs[index] for index in indexes], [refunded.commits[index] for index in indexes]
        )
        posted, refundable = measure_refunds(legs)
        if not posted:
            raise invalid(
                f"{field} cannot be refunded, because nothing was paid: release the destination instead", field
            )
        if posted < item.amount < AMOUNT_ALL:
            limit = whole_units(posted, ledger.scale)
            raise invalid(f"{field} must be above zero and at most the {limit} that this destination was paid", field)
        amount = refundable if item.amount == AMOUNT_ALL and refundable else item.amount
        reversals = change_legs.build_refund(payment.id, Refund(payment.id), legs, amount, ledger).chain
        own += (leg for leg in reversals if leg.credit == item.account)
        fees += (own_fees := [leg for leg in reversals if leg.credit != item.account])
        if item.keeps_fees and amount <= refundable:
            kept_fees += _charge_again(item.account, own_fees)
    if len(own) + len(kept_fees) + len(fees) > REVERSALS_MAX:
        raise MoreCommitsNeeded
    # A fee account receives a kept fee before it returns that fee. The first leg must be a reversal, because the group
    # of its original stores the texts of the plan.
    id, (first, *others) = as_id(payment.id), [*own, *kept_fees, *fees] if own else [*fees, *kept_fees]
    chain = [copy_with(first, id=id)]
    for leg in others:
        label = str(len(chain)) if leg.kind == Kind.POST else format_id(as_id(leg.followed))
        chain.append(copy_with(leg, id=hash_label(id, label)))
    return ChangeLegs(chain)


def _charge_again(destination: bytes, reversals: Sequence[Transfer]) -> Iterator[Transfer]:
    """Yield one transfer per fee account, with which a destination pays the fees that some reversals return."""
    amounts = Counter[bytes]()
    for leg in reversals:
        amounts[as_id(leg.credit)] += int(leg.amount)
    for account, amount in amounts.items():
        yield copy_with(reversals[0], kind=Kind.POST, followed=NO_ID, debit=destination, credit=account, amount=amount)
