"""Faults in the payment logic, each of which can be planted to show that the checker finds it."""

from collections.abc import Mapping
from typing import Final
from unittest.mock import AsyncMock

from postingengine.refunds import _Flow, measure_refunds

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "retry-ignores-its-first-attempt": {"postingengine.payment_plans.has_hold_changed": lambda _: False},
    "attempt-conflicts-with-its-retry": {"engine.payments.handlers.PaymentHandlers._resolve_conflict": AsyncMock()},
    "each-refund-rounds-by-itself": {
        "postingengine.refunds._Flow.distribute_further": lambda flow, _, refund, is_backward: _Flow.distribute(
            flow, refund, is_backward
        )
    },
    "payment-reports-its-first-leg": {"engine.payments.results.find_cause": lambda _: 0},
    "read-omits-refunds-of-commits": {
        "engine.payments.stored_payments.measure_refunds": lambda legs: (
            (sum(leg.moved for leg in legs),) * 2
            if any(leg.transfer.kind.name == "COMMIT" for leg in legs)
            else measure_refunds(legs)
        )
    },
}
"""The replacements that plant each fault, by the dotted name of their target."""
