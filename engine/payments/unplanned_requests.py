"""Recognizes the retry of a later request whose legs are stored without a plan.

A group below format level 13 stores no plans, and neither does PostTransfers. The functions here compare what
only the whole chain shows: its kind, its payment and its amount. The stored legs are then posted again with the retry's
own fields, so that the ledger compares the rest.
"""

from collections.abc import Collection, Sequence

from engine.payments.allocation import trace_money
from engine.payments.change_legs import ChangeLegs
from engine.payments.stored_legs import Leg
from postingengine.common.amounts import AMOUNT_ALL, minor_units
from postingengine.common.ids import NO_ID
from postingengine.common.ledgers import Ledger
from postingengine.common.payments import Adjust, Commit, Payment, Refund
from postingengine.common.rows import Flag, Kind
from postingengine.common.texts import reference_told
from postingengine.common.transfers import Transfer, copy_with, follower
from postingengine.v1.outcomes import Outcome


def match_ending(payment: Payment, amount: int, hold: Sequence[Leg], stored: Sequence[Leg]) -> ChangeLegs | Outcome:
    """Return the stored legs of a commit or a release, or the conflict if they belong to another request."""
    kinds, is_commit = {leg.kind for leg in stored}, isinstance(payment.action, Commit)
    if not kinds <= {Kind.COMMIT, Kind.RELEASE} or (Kind.COMMIT in kinds) != is_commit:
        return Outcome.ID_REUSED_WITH_DIFFERENT_KIND
    followed_ids = {leg.followed for leg in stored}
    if not followed_ids <= {leg.id for leg in hold}:
        return Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    if min(sum(leg.amount for leg in stored), AMOUNT_ALL) != amount:
        return Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
    keep_rest = isinstance(payment.action, Commit) and payment.action.keep_rest
    if any(bool(leg.flags & Flag.KEEP_REST) != keep_rest for leg in stored if leg.kind == Kind.COMMIT):
        return Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS
    if not keep_rest and any(leg.remaining and leg.id not in followed_ids for leg in hold):
        return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    return ChangeLegs([_repeat(leg, Flag.KEEP_REST) for leg in stored])


def match_adjustment(
    action: Adjust, total: int, hold: Sequence[Leg], stored: Sequence[Leg], ledger: Ledger
) -> ChangeLegs | Outcome:
    """Return the stored leg of an adjustment, or the conflict if it belongs to another request."""
    if stored[0].kind != Kind.ADJUST:
        return Outcome.ID_REUSED_WITH_DIFFERENT_KIND
    if stored[0].followed != hold[-1].id:
        return Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    # An earlier source may have been adjusted on its own, so its total at that time is unknown.
    other_total, is_known = total - stored[0].amount, not any(leg.is_adjusted for leg in hold[:-1])
    if other_total < 0 or (is_known and other_total != sum(leg.total for leg in hold[:-1])):
        return Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
    expected = None if action.expected_total is None else minor_units(action.expected_total, ledger.scale) - other_total
    if expected != stored[0].expected_total:
        return Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
    leg = copy_with(_repeat(stored[0], Flag.NONE), expires_after_s=action.expires_after_s)
    return ChangeLegs([leg], other_total=other_total)


def match_refund(
    refund: Refund, amount: int, payments: Sequence[Sequence[Leg]], stored: Sequence[Leg], originals: Collection[Leg]
) -> ChangeLegs | Outcome:
    """Return the stored legs of a refund, or the conflict. `originals` are the transfers that those legs reverse."""
    if any(leg.kind != Kind.REVERSE for leg in stored):
        return Outcome.ID_REUSED_WITH_DIFFERENT_KIND
    named_ids = {leg.id for legs in payments for leg in legs}
    if any(named_ids.isdisjoint((leg.id, leg.followed)) for leg in originals):
        return Outcome.ID_REUSED_WITH_DIFFERENT_FOLLOWED_ID
    amounts = [leg.amount for leg in reversed(stored)]
    if (AMOUNT_ALL if AMOUNT_ALL in amounts else trace_money(stored[::-1], amounts).total) != amount:
        return Outcome.ID_REUSED_WITH_DIFFERENT_AMOUNT
    if any(bool(leg.flags & Flag.UP_TO_AVAILABLE) != refund.up_to_available for leg in stored):
        return Outcome.ID_REUSED_WITH_DIFFERENT_FLAGS
    reversed_ids = {id for leg in originals for id in (leg.id, leg.followed)}
    if amount == AMOUNT_ALL and any(_is_omitted(legs, reversed_ids) for legs in payments):
        return Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN
    return ChangeLegs([_repeat(leg, Flag.UP_TO_AVAILABLE) for leg in stored])


def _is_omitted(legs: Sequence[Leg], reversed_ids: Collection[bytes]) -> bool:
    """Return whether a refund of "all" has skipped a payment's money. A reservation can have got commits since."""
    if any(
        leg.kind in (Kind.POST, Kind.COMMIT) and leg.moved != leg.reversed and leg.id not in reversed_ids
        for leg in legs
    ):
        return True
    return any(leg.committed for leg in legs) and not any(leg.id in reversed_ids for leg in legs)


def _repeat(leg: Leg, kept_flags: Flag) -> Transfer:
    reference = reference_told(leg.reference, leg.reference_text) if leg.kind == Kind.REVERSE else NO_ID
    fields = (leg.followed, leg.debit, leg.credit, leg.amount, leg.ledger, leg.id, 0, reference, "")
    return copy_with(follower(Kind(leg.kind), *fields, Flag(leg.flags) & kept_flags), expected_total=leg.expected_total)
