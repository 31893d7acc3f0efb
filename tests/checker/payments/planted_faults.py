"""Faults in the payment logic, each of which can be planted to show that the checker finds it."""

from collections.abc import Mapping
from typing import Final

from engine.payments.allocation import measure_refunds
from engine.payments.baskets import compute_fee, group_legs
from engine.payments.change_legs import build_adjustment
from engine.payments.terms import Payee, Terms
from postingengine.common.money_flow import MoneyFlow


async def _do_nothing(*_):
    return None


async def _give_each_leg_a_destination(_change, _state, legs):
    return Terms("", (legs[0].debit,), tuple(Payee(leg.credit) for leg in legs), b"", tuple(range(len(legs))))


def _group_legs_without_fees(terms):
    return {account: legs._replace(payees=legs.payees[:1]) for account, legs in group_legs(terms).items()}


_STATE_READER: Final = "engine.service.payments.state_reader.PaymentStateReader"
PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "commit-fills-legs-in-their-order": {
        "engine.payments.changes.PlannedChange._read_terms": _give_each_leg_a_destination
    },
    "balancing-divides-the-stated-amount": {"engine.payments.new_payments._apply_funds": lambda request, _: request},
    "outdated-legs-are-refused": {"engine.service.pipeline.write.WITHHOLDING_FLAGS": 0},
    "recovery-refuses-outdated-legs": {"engine.storage.cross_group.open_queries.WITHHOLDING_FLAGS": 0},
    "new-legs-claim-their-ids": {"router.posting.batch._REPLANNED": 0},
    "open-plans-are-ignored": {f"{_STATE_READER}._read_open_plan": lambda *_: None},
    "plans-are-not-stored": {"engine.payments.changes.append_plan": _do_nothing},
    "retry-ignores-its-first-attempt": {
        "engine.payments.changes.PlannedChange._match_stored_legs": _do_nothing,
        "engine.payments.changes.append_plan": _do_nothing,
    },
    "request-overtakes-one-without-outcome": {"engine.payments.handlers._FOLLOWS_FAULT": None},
    "prevention-releases-one-leg": {"engine.payments.preventions._Prevention._release_rest": _do_nothing},
    "hold-misses-its-prevention": {"engine.payments.new_payments.honor_prevention": _do_nothing},
    "extension-covers-one-source": {
        "engine.payments.change_legs.build_adjustment": lambda *args: build_adjustment(*args)._replace(extensions=())
    },
    "leg-id-names-every-destination": {"engine.payments.change_legs.require_whole_payment": lambda *_: None},
    "routers-finish-no-plans": {"engine.payments.handlers.finish_overdue_plans": _do_nothing},
    "each-refund-rounds-by-itself": {
        "postingengine.common.money_flow.MoneyFlow.distribute_further": lambda flow, _, refund, is_backward: (
            MoneyFlow.distribute(flow, refund, is_backward)
        )
    },
    "payment-reports-its-first-leg": {"engine.payments.results.find_cause": lambda _: 0},
    "read-omits-refunds-of-commits": {
        "engine.payments.stored_payments.measure_refunds": lambda legs: (measure_refunds(legs)[0],) * 2
    },
    "partial-commit-omits-the-fixed-fee": {
        "engine.payments.basket_legs.compute_fee": lambda fee, amount: compute_fee(fee, amount) - int(fee.fixed)
    },
    "refund-returns-kept-fees": {"engine.payments.basket_legs._charge_again": lambda *_: ()},
    "ended-destination-blocks-the-others": {"engine.payments.basket_legs._measure_room": lambda leg: leg.uncommitted},
    "read-omits-the-fees-of-a-destination": {"engine.payments.stored_payments.group_legs": _group_legs_without_fees},
}
"""The replacements that plant each fault, by the dotted name of their target."""
