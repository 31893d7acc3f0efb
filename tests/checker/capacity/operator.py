"""Keeps a simulated cluster at its limits, and checks that only requests which need room get GROUP_FULL.

Every request of a scenario must get an outcome. The operator therefore makes room for each refused request after a
delay, and restores the tiny limits after all refused requests have succeeded.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

import numpy as np

from engine.messages.batch import read_batch
from engine.rpc.faults import Fault, Reason, fault_from_status
from engine.service.pipeline.capacity import Refusal, TableBudget, TableNeeds, TableRows, count_transfer_needs
from engine.service.reading.open_list import RESERVATIONS
from tests.checker.caller import Attempt, send
from tests.checker.history import History
from tests.checker.scenario import Scenario
from tests.checker.violations import Violation
from tests.equality.cluster import Cluster

DELAY_S: Final = 0.02


def run(run_mode: Callable[[Scenario, int], Iterable[History]], scenario: Scenario, seed: int) -> Iterator[History]:
    """Yield the histories of another mode's runs, with an operator."""
    with Operator(scenario).watch():
        yield from run_mode(scenario, seed)


class Operator:
    """Changes the limits of running leaders, as a restart with another cluster.yml would."""

    refusal_count = 0
    """The refusals that all operators have seen, so that a test can tell that its seeds fill a table."""

    def __init__(self, scenario: Scenario) -> None:
        self._limits_transactions = "open_transactions_max" in dict(scenario.limits)
        self._configured = dict[TableBudget, TableRows]()
        self._logs: object = None
        self._finished, self._refused = set[bytes](), set[bytes]()

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Observe the refusals of all leaders and the calls of all callers inside the block."""
        find_refusal = TableBudget.find_refusal

        def find_and_make_room(budget: TableBudget, needs: TableNeeds) -> Refusal | None:
            if (refusal := find_refusal(budget, needs)) is not None:
                Operator.refusal_count += 1
                asyncio.get_running_loop().call_later(DELAY_S, self._make_room, budget, needs.counts.sum(axis=0))
            return refusal

        async def send_and_check(cluster: Cluster, router: str, request: Any, *times_s: float) -> Attempt:
            if not hasattr(request, "attempt"):
                return await send(cluster, router, request, *times_s)
            if cluster.logs is not self._logs:  # A new or restored cluster may not have the finished requests.
                self._logs, self._finished, self._refused = cluster.logs, set(), set()
            key = _build_key(request)
            was_finished = key in self._finished
            attempt = await send(cluster, router, request, *times_s)
            results = getattr(attempt.response, "results", ())
            faults = [fault_from_status(result.fault) for result in results if result.HasField("fault")]
            self._check(request, key, list(filter(None, [attempt.fault, *faults])), was_finished=was_finished)
            return attempt

        with (
            mock.patch.object(TableBudget, "find_refusal", find_and_make_room),
            mock.patch("tests.checker.caller.send", send_and_check),
        ):
            yield

    def _make_room(self, budget: TableBudget, counts: np.ndarray) -> None:
        self._configured.setdefault(budget, budget.limits)
        accounts, reservations, transactions = budget.used
        limits = np.maximum(budget.limits, (accounts, reservations + transactions, transactions)) + counts
        budget.limits = TableRows(*np.where(counts > 0, limits, budget.limits).tolist())

    def _check(self, request: Any, key: bytes, faults: list[Fault], *, was_finished: bool) -> None:
        if full := next((fault for fault in faults if fault.reason == Reason.GROUP_FULL), None):
            if was_finished:
                raise Violation("full group refuses a retry", full.message)
            if not self._may_need_room(request):
                raise Violation("full group refuses a request that needs no room", full.message)
            self._refused.add(key)
        elif not faults:
            self._finished.add(key)
            self._refused.discard(key)
            while self._configured and not self._refused:
                budget, limits = self._configured.popitem()
                budget.limits = limits

    def _may_need_room(self, request: Any) -> bool:
        if not hasattr(request, "transfers"):
            return type(request).__name__ == "CreateAccountsRequest"
        rows = read_batch(request.SerializeToString()).words
        return self._limits_transactions or bool(count_transfer_needs(rows).counts[:, RESERVATIONS].any())


def _build_key(request: Any) -> bytes:
    """Return the same bytes for all attempts of a request."""
    attempt = type(request).FromString(request.SerializeToString())
    for field in ("attempt", "with_balances"):
        if hasattr(attempt, field):
            attempt.ClearField(field)
    return type(request).__name__.encode() + attempt.SerializeToString(deterministic=True)
