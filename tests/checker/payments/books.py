"""Adds payments to the books of a disaster history, in which no model predicts an outcome."""

from dataclasses import replace
from unittest import mock

from chaos.generator.operations import Write
from engine.rpc.faults import Fault
from tests.checker.caller import Attempt
from tests.checker.disasters import runner
from tests.checker.disasters.books import Books, Response
from tests.checker.disasters.cluster import DisasterCluster
from tests.checker.history import History
from tests.checker.payments.commands import Payment, PostPayments
from tests.checker.payments.results import PaymentResult, list_final_results
from tests.checker.scenario import Scenario
from tests.checker.violations import Violation


def run_disasters_with_payments(scenario: Scenario, seed: int) -> list[History]:
    """Play a disaster history that has payments."""
    with mock.patch.object(runner, "Books", _PaymentBooks):
        return runner.run_disasters(scenario, seed)


class _PaymentBooks(Books):
    """Books in which the reported legs of a payment count as a chain, which a recovery may lose like any other."""

    def __init__(self, cluster: DisasterCluster) -> None:
        super().__init__(cluster)
        self._results = dict[Payment, PaymentResult]()

    def _check_attempt(self, write: Write | PostPayments, attempt: Attempt) -> None:
        if not isinstance(write, PostPayments):
            super()._check_attempt(write, attempt)
            return
        for payment, result in list_final_results(write, attempt):
            if write.is_dry_run:
                continue
            if not isinstance(result, Fault):
                result = result._replace(legs=tuple(replace(leg, flags=payment.flags) for leg in result.legs))  # noqa: PLW2901
            if (first := self._results.get(payment)) is not None and first.legs in self.responses:
                is_early_fault = isinstance(result, Fault) and attempt.start_s < self._acknowledged_s[first.legs]
                if result != first and not is_early_fault:
                    raise Violation("outcome of a payment changed", f"`{payment}` got {first}, and then {result}")
            elif not isinstance(result, Fault):
                legs = attempt.response.results[write.payments.index(payment)].legs
                amounts, times_ns = tuple(leg.amount for leg in result.legs), tuple(leg.timestamp for leg in legs)
                self._results[payment], self._acknowledged_s[result.legs] = result, self._cluster.loop.time()
                self.responses[result.legs] = Response((result.outcome,), amounts, times_ns * result.is_posted)
