"""Decides what follows a withdrawn plan of a commit, release, adjustment or refund (`engine.core.replanning`).

The *successor* of a plan is an ordinary plan, which the payment log stores under a name that derives from the name of
that plan. A retry follows those names from the request's id to its latest plan. The coroutines raise `CallFailed`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.scheme_options import encode_reversed_total
from engine.payments.funds import name_rows
from engine.payments.group_messages import PaymentState, ReadPayment
from engine.payments.payment_call import PaymentCall
from engine.payments.payment_state import read_state
from engine.payments.plans import Plan
from engine.payments.public_state import build_not_ready, list_commits
from engine.payments.request_fields import add_texts
from engine.payments.stored_legs import Leg
from engine.payments.terms import name_stored_terms
from postingengine.common.amounts import AMOUNT_ALL
from postingengine.common.ids import as_id
from postingengine.common.leg_ids import hash_label
from postingengine.common.payments import Payment, Refund
from postingengine.common.rows import Flag, Kind


def has_alternatives(payment: Payment, states: Sequence[PaymentState]) -> bool:
    """Return whether a change of one leg of the named payments could leave other legs for a later request."""
    legs = states[0].legs
    if not isinstance(payment.action, Refund):
        return len(legs) > 1 and any(leg.state and not leg.has_ended for leg in legs)
    return len(states) > 1 or len(legs) > 1 or any(commits and commits.count > 1 for commits in list_commits(states[0]))


async def has_successor(call: PaymentCall, plan: Plan) -> bool:
    """Return whether the payment log has a successor of a plan."""
    if not plan.has_alternatives:
        return False
    base = plan.bases[0]
    return bool((await read_state(call, base.group, ReadPayment(base.payment, plan.successor, False, 0))).own_plan)


async def may_replace(call: PaymentCall, payment: Payment, withdrawn: Plan) -> bool:
    """Return whether other legs may take the place of a withdrawn plan, and claim the request's id for them."""
    reversals = [event for row in withdrawn.chain for event in unpack(row.data) if event.kind == Kind.REVERSE]
    if reversals:
        originals = await call.own_session.look_up([event.followed for event in reversals])
        posted = {leg.id: leg for leg in originals if leg.is_posted}
        if all(event.followed not in posted or _allows(posted[event.followed], event) for event in reversals):
            return False  # A delayed attempt could post these legs, in other groups than the new legs.
    # This read comes last, because the withdrawn legs themselves may have been posted by now.
    if any(leg.outcome for leg in await call.own_session.read_legs_if_stored(as_id(payment.id))):
        return False
    chain = add_texts(withdrawn.chain, withdrawn.condition_count, payment.description, payment.metadata)
    return withdrawn.is_replanned or await call.claim(chain)


def confirm(withdrawn: Plan) -> Plan:
    """Return the successor that moves the same money as a withdrawn plan, and whose refusal the ledger stores.

    A single reversal that has replaced a chain is divided into two. That chain may have bound the request's id to
    another coordinator than the original's, under which only a chain can run.
    """
    (row, *others), plan = withdrawn.chain, replace(withdrawn, request=withdrawn.successor, has_alternatives=False)
    (event,) = unpack(row.data)
    if others or not withdrawn.is_replanned or event.kind != Kind.REVERSE or event.amount == 1:
        return plan
    rest_amount = event.amount - (event.amount != AMOUNT_ALL)
    first = event._replace(amount=1, flags=event.flags | Flag.LINKED)
    rest = event._replace(id=hash_label(event.id, "rest"), amount=rest_amount, timeout_or_version=0)
    return replace(plan, chain=(replace(row, data=pack(first)), replace(row, data=pack(rest))))


def _allows(original: Leg, reversal: Event) -> bool:
    """Return whether a post or a commit has the amount and the total that a reversal needs. False is permanent."""
    if original.reversed is None:
        raise build_not_ready("the coordinator of the earlier payment does not respond")
    needed = 1 if reversal.amount == AMOUNT_ALL else reversal.amount
    is_expected = reversal.timeout_s in (0, encode_reversed_total(original.reversed))
    return is_expected and original.moved - original.reversed >= needed


async def find_stored_plan(call: PaymentCall, id: bytes, plans: Sequence[Plan]) -> Plan | None:
    """Return the plan whose legs the ledger has stored under a request's id, or None if it is not among `plans`."""
    name = name_stored_terms(await call.own_session.read_legs_if_stored(id)) if plans else b""
    legs_by_plan = ((plan, b"".join(row.data for row in plan.chain[plan.condition_count :])) for plan in plans)
    return next((plan for plan, legs in legs_by_plan if name_rows(legs) == name), None)
