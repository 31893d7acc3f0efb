"""Builds the legs of a commit, release, adjustment or refund from the state of the earlier payment.

Every function here is pure, and raises `InvalidItem`. The first leg has the request's id. The other legs of a commit or
a release have the labels `source:1`, `source:2` and so on, and those of a refund have the id of their original as
label.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from engine.payments.allocation import (
    PaidLeg,
    allocate,
    allocate_commit,
    allocate_refund,
    choose_adjusted_leg,
    keeps_money,
    list_paid_legs,
    measure_refunds,
)
from engine.payments.history import Commit as StoredCommit
from engine.payments.history import CommitTotals
from engine.payments.stored_legs import Leg, has_several_payees
from engine.payments.terms import Terms, find_reservation_label
from postingengine.common.amounts import AMOUNT_ALL, minor_units, whole_units
from postingengine.common.faults import invalid
from postingengine.common.ids import NO_ID, Id, as_id
from postingengine.common.ledgers import Ledger
from postingengine.common.leg_ids import hash_label, leg_id
from postingengine.common.payments import Adjust, Commit, Payment, Refund
from postingengine.common.rows import Flag, Kind
from postingengine.common.shares import key_legs
from postingengine.common.spelling import format_id
from postingengine.common.texts import reference_told
from postingengine.common.transfers import Transfer, copy_with, follower

REVERSALS_MAX: Final = 2400
"""The most legs of one refund. With the largest texts on each leg, their request still fits into one message."""
_EXPECTED_TOTAL_BOUND: Final = 1 << 64


class ChangeLegs(NamedTuple):
    """The transfers of a later request. Only an extension of several reservations has more than its chain."""

    chain: list[Transfer]
    extensions: Sequence[Transfer] = ()
    """The adjustments that give the other reservations the new deadline. An adjustment cannot be a leg of a chain."""
    extends_first: bool = False
    """Whether the extensions go ahead of the chain, because only an expiry can refuse that chain."""
    other_total: int = 0
    """For an adjustment, the minor units of the reservations whose totals it leaves unchanged."""


class RefundedPayment(NamedTuple):
    """A payment that a refund names."""

    legs: Sequence[Leg]
    commits: Sequence[CommitTotals | None]
    terms: Terms | None
    """The terms, which only a backward refund needs."""


class MoreCommitsNeeded(Exception):
    """Raised if a refund reaches beyond the latest commits that were read."""


def follow(leg: Leg, kind: Kind, amount: int, id: Id, flags: int = 0) -> Transfer:
    """Return a dependent transfer of a stored leg."""
    return follower(kind, leg.id, leg.debit, leg.credit, amount, leg.ledger, id, 0, NO_ID, "", Flag(flags))


def add_request_fields(payment: Payment, legs: Sequence[Transfer], *, are_linked: bool = True) -> list[Transfer]:
    """Give legs the flags, the code, the reference and the value date of their request, but not its texts."""
    if not (payment.flags or payment.code or payment.effective_at or payment.keyed_legs) and payment.reference is None:
        return list(legs)
    # A release has no check that FORCE could skip.
    release_flags = (
        payment.flags & ~Flag.FORCE if payment.flags and isinstance(payment.action, Commit) else payment.flags
    )
    completed = [
        copy_with(
            leg,
            flags=int(leg.flags) | int(release_flags if leg.kind == Kind.RELEASE else payment.flags),
            code=payment.code,
            reference=leg.reference if payment.reference is None else payment.reference,
            effective_at=payment.effective_at,
        )
        for leg in legs
    ]
    return key_legs(completed) if payment.keyed_legs and are_linked else completed


def require_whole_payment(legs: Sequence[Leg], named_id: bytes, field: str) -> None:
    """Reject the id of a single leg if the request would also move the money of other destinations."""
    if named_id != legs[0].id and has_several_payees(legs):
        problem = (
            f"{field} must be the id of the whole payment, {format_id(legs[0].id)}, which has several destinations"
        )
        raise invalid(f"{problem}; got the id of one leg: to change only that leg, post a transfer", field)


def select_hold(legs: Sequence[Leg], named_id: bytes) -> Sequence[Leg]:
    """Return the reservations that belong together with the named leg, without other legs such as a fee."""
    hold = legs
    if not find_reservation_label(legs):
        start = end = next(index for index, leg in enumerate(legs) if leg.id == named_id)
        while start and legs[start].flags & Flag.REMAINDER.value:
            start -= 1
        while end + 1 < len(legs) and legs[end + 1].flags & Flag.REMAINDER.value:
            end += 1
        hold = legs[start : end + 1]
    if any(leg.kind != Kind.RESERVE for leg in hold):
        kind = Kind(hold[0].kind).name
        raise invalid(f"payment must be the id of a reservation; got a transfer of the kind {kind}", "payment")
    return hold


def build_ending(payment: Payment, hold: Sequence[Leg], terms: Terms | None, amount: int) -> ChangeLegs:
    """Return the legs that commit an amount of a hold, or that release the hold if there are no `terms`."""
    is_forced = Flag.FORCE in payment.flags
    parts = [0] * len(hold) if terms is None else allocate_commit(terms, hold, amount, is_forced=is_forced)
    return end_reservations(payment, hold, parts)


def end_reservations(payment: Payment, hold: Sequence[Leg], parts: Sequence[int]) -> ChangeLegs:
    """Return the legs that commit a part of each reservation, and release the rest unless the request keeps it."""
    keep_rest = isinstance(payment.action, Commit) and payment.action.keep_rest
    # An empty reservation cannot be extended, so it could expire before its release and have the chain refused.
    skips_empty = any(leg.is_extended for leg in hold)
    needed = [
        (leg, part)
        for leg, part in zip(hold, parts, strict=True)
        if part or not (keep_rest or leg.has_ended or (skips_empty and not leg.remaining))
    ]
    # If nothing is open, the ledger reports how the hold has ended.
    needed = needed or [(next((leg for leg in reversed(hold) if leg.total), hold[0]), 0)]
    legs = list[Transfer]()
    for leg, part in needed:
        id = hash_label(as_id(payment.id), f"source:{len(legs)}") if legs else payment.id
        flags = Flag.KEEP_REST.value if keep_rest else 0
        legs.append(follow(leg, Kind.COMMIT, part, id, flags) if part else follow(leg, Kind.RELEASE, 0, id))
    return ChangeLegs(legs)


def build_adjustment(id: Id, action: Adjust, hold: Sequence[Leg], total: int, ledger: Ledger) -> ChangeLegs:
    """Return the adjustments that give a hold a new total, and give all of its open reservations a new deadline."""
    old_total, adjusted = sum(leg.total for leg in hold), choose_adjusted_leg(hold, total)
    if total != old_total and has_several_payees(hold):
        problem = "payment has several destinations, so its total cannot be changed"
        raise invalid(
            f"{problem}: state its total to change only the deadline, or reserve more with a new payment", "payment"
        )
    other_total = old_total - adjusted.total
    minimum = whole_units(other_total, ledger.scale)
    expected = None if action.expected_total is None else minor_units(action.expected_total, ledger.scale) - other_total
    if adjusted.has_ended and adjusted.uncommitted:
        return ChangeLegs([follow(adjusted, Kind.ADJUST, adjusted.total, id)], other_total=other_total)
    if total <= other_total:
        problem = f"amount must be above the {minimum} of the earlier sources, because only the last source changes"
        raise invalid(f"{problem}: commit a lower amount instead", "amount")
    if expected is not None and expected < 0:
        raise invalid(f"expected_total must be at least the {minimum} of the earlier sources", "expected_total")

    def adjust(leg: Leg, own_id: Id, own_total: int, own_expected: int | None) -> Transfer:
        transfer = follow(leg, Kind.ADJUST, own_total, own_id)
        return copy_with(transfer, expected_total=own_expected, expires_after_s=action.expires_after_s)

    extensions = [
        adjust(
            leg, leg_id(id, f"extension:{index}"), leg.total, leg.total if leg.total < _EXPECTED_TOTAL_BOUND else None
        )
        for index, leg in enumerate(hold)
        if action.expires_after_s and leg.remaining and leg is not adjusted
    ]
    extends_first = total == old_total and expected in (None, adjusted.total)
    return ChangeLegs([adjust(adjusted, id, total - other_total, expected)], extensions, extends_first, other_total)


def list_refundable_legs(payments: Sequence[RefundedPayment], ledger: Ledger) -> list[PaidLeg]:
    """Return the legs of the payments that a refund names, in the order in which the money flows."""
    legs = dict[bytes, tuple[Leg, CommitTotals | None]]()
    for index, payment in enumerate(payments):
        require_refundable(payment, ledger, f"others[{index - 1}]" if index else "payment")
    for payment in sorted(payments, key=lambda payment: payment.legs[0].timestamp):
        ranks = range(len(payment.legs)) if payment.terms is None else payment.terms.leg_destinations
        for index in sorted(range(len(payment.legs)), key=ranks.__getitem__):
            legs[payment.legs[index].id] = payment.legs[index], payment.commits[index]
    return list_paid_legs([leg for leg, _ in legs.values()], [commits for _, commits in legs.values()])


def require_refundable(payment: RefundedPayment, ledger: Ledger, field: str) -> None:
    """Reject a payment that has moved no money, or that has legs which a refund cannot reverse."""
    for leg in payment.legs:
        if not leg.is_posted:
            raise invalid(f"{field} has not taken effect, so there is nothing to refund", field)
        if payment.legs[0].kind == Kind.REVERSE:
            raise invalid(f"{field} is a refund, which cannot be refunded: send a new payment instead", field)
        if leg.kind in (Kind.REVERSE, Kind.ADJUST) or leg.ledger != ledger.ledger:
            problem = f"{field} must consist of payments, reservations and commits in one ledger"
            raise invalid(f"{problem}, but the leg {format_id(leg.id)} does not: reverse its legs", field)
    if not (any(payment.commits) or any(leg.kind in (Kind.POST, Kind.COMMIT) for leg in payment.legs)):
        raise invalid(f"{field} has moved no money, because nothing of it is committed: release it instead", field)


def build_refund(id: Id, refund: Refund, legs: Sequence[PaidLeg], amount: int, ledger: Ledger) -> ChangeLegs:
    """Return the reversals of a refund. A leg's latest commits are reversed first. Raises `MoreCommitsNeeded`."""
    (posted, refundable), first = measure_refunds(legs), (legs[0], legs[0].totals.latest[0])
    if refund.up_to_available:
        if sum(leg.totals.count for leg in legs) > 1:
            raise invalid("payment has several legs, so it cannot be recalled as a whole: reverse each leg", "payment")
        return ChangeLegs([copy_with(_reverse(*first, amount, id, ledger), flags=Flag.UP_TO_AVAILABLE)])
    if posted < amount < AMOUNT_ALL:
        limit, value = whole_units(posted, ledger.scale), whole_units(amount, ledger.scale)
        raise invalid(f"amount must be above zero and at most {limit}; got {value}", "amount")
    if refundable < amount < AMOUNT_ALL or not any(leg.totals.left for leg in legs):
        # The ledger gives the refund its permanent refusal.
        return ChangeLegs([_reverse(*first, max(amount, first[1].left + 1), id, ledger)])
    is_all = amount == AMOUNT_ALL
    parts = [leg.totals.left for leg in legs] if is_all else allocate_refund(legs, amount, is_backward=refund.backwards)
    # A concurrent reversal from PostTransfers could otherwise take the same money that an account has kept.
    expects_totals, reversals = refund.backwards and not is_all and keeps_money(legs), list[Transfer]()
    for leg, part in zip(reversed(legs), reversed(parts), strict=True):  # A fee comes back before the sale is returned.
        commits = leg.totals.latest
        if sum(shares := allocate(part, [commit.left for commit in commits])) < part:
            raise MoreCommitsNeeded
        for commit, share in zip(commits, shares, strict=True):
            if share:
                own_id = hash_label(as_id(id), format_id(commit.id)) if reversals else id
                reversal = _reverse(leg, commit, AMOUNT_ALL if is_all else share, own_id, ledger)
                reversals.append(copy_with(reversal, expected_total=commit.reversed) if expects_totals else reversal)
    if len(reversals) > REVERSALS_MAX:
        raise MoreCommitsNeeded
    return ChangeLegs(reversals)


def _reverse(leg: PaidLeg, commit: StoredCommit, amount: int, id: Id, ledger: Ledger) -> Transfer:
    reference = reference_told(commit.reference, commit.reference_text)
    return follower(Kind.REVERSE, commit.id, leg.debit, leg.credit, amount, ledger.ledger, id, 0, reference, "")
