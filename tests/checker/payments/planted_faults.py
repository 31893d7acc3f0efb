"""Faults in the payment logic, each of which can be planted to show that the checker finds it."""

from collections.abc import Mapping
from typing import Final

from engine.payments.allocation import measure_refunds
from postingengine.money_flow import MoneyFlow

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "retry-ignores-its-first-attempt": {
        "engine.payments.changes.PlannedChange._match_stored_legs": lambda _: _find_nothing(),
        "engine.service.payments.state_reader.PaymentStateReader._read_plan": lambda *_: None,
        "engine.core.payment_log.read_plan": lambda *_: None,
    },
    "each-refund-rounds-by-itself": {
        "postingengine.money_flow.MoneyFlow.distribute_further": lambda flow, _, refund, is_backward: (
            MoneyFlow.distribute(flow, refund, is_backward)
        )
    },
    "payment-reports-its-first-leg": {"engine.payments.results.find_cause": lambda _: 0},
    "read-omits-refunds-of-commits": {
        "engine.payments.stored_payments.measure_refunds": lambda legs: (measure_refunds(legs)[0],) * 2
    },
}
"""The replacements that plant each fault, by the dotted name of their target."""


async def _find_nothing() -> None:
    return None
