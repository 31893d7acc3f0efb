"""A router's Prometheus metrics: requests, transfer outcomes, background commits and split-account activity."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from engine.core.batch_io import RESULT
from engine.core.outcomes import Outcome, ResultFlag
from engine.rpc.faults import BUG, Fault, fault_of
from engine.rpc.process.metrics import PREFIX, counter, gauge, word_counts
from engine.rpc.responses import Results, no_results
from engine.rpc.security.caller_limits import CallerRules
from engine.rpc.server import Calls
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from router.request_context import Requests
from router.split.buckets import Buckets
from router.split.rebalancing import Rebalancing

# Transfer outcomes are buffered per batch and counted in bulk, which keeps the cost per request low.

ASIDE_ROWS_MAX: Final = 1 << 14
ASIDE_BATCHES_MAX: Final = 512
_WORDS: Final = RESULT.itemsize // 8
_OUTCOME_WORD: Final = 2
_OUTCOME_AND_FLAGS: Final = np.uint64(0xFFFF_FFFF)


class Posted:
    """Counts transfers by outcome since the process started."""

    def __init__(self) -> None:
        self._outcomes: Counter[int] = Counter()
        self._missing: Counter[str] = Counter()
        """The number of transfers that got no outcome, by fault reason."""
        self._duplicates = 0
        self._aside: list[Results] = []
        self._aside_rows = 0

    def answered(self, results: Results, faults: Sequence[Fault]) -> None:
        """Count a batch's faults and buffer its results, dtype `RESULT`. A row with a fault has outcome 0."""
        for fault in faults:
            self._missing[fault.reason] += 1
        self._aside.append(results)
        self._aside_rows += len(results)
        if self._aside_rows >= ASIDE_ROWS_MAX or len(self._aside) >= ASIDE_BATCHES_MAX:
            self._add_up()

    def unanswered(self, fault: Fault, transfers: int) -> None:
        """Count the transfers of a batch that failed as a whole."""
        self._missing[fault.reason] += transfers

    def passed_on(self, answer: PostTransfersResponse) -> None:
        """Count the transfers in a group's response that is forwarded to the caller unchanged."""
        if answer.packed_results:
            statuses, results = [item.status for item in answer.faults], np.frombuffer(answer.packed_results, RESULT)
        else:  # The caller sent protobuf messages instead of packed rows.
            statuses = [item.fault for item in answer.results if item.HasField("fault")]
            results = no_results(len(answer.results))
            results["outcome"] = [item.outcome for item in answer.results]
            results["flags"] = [ResultFlag.REPLAYED if item.replayed else 0 for item in answer.results]
        self.answered(results, [fault_of(status) or BUG for status in statuses])

    def metrics(self) -> Iterator[Metric]:
        """Yield the counters of outcomes, of transfers without an outcome and of duplicates."""
        self._add_up()
        by_outcome = CounterMetricFamily(
            PREFIX + "router_transfers", "Transfers by outcome, each counted once.", labels=("outcome",)
        )
        for outcome, count in sorted(self._outcomes.items()):
            by_outcome.add_metric((Outcome(outcome).name.lower(),), count)
        missing = CounterMetricFamily(
            PREFIX + "router_transfers_unanswered", "Transfers that got no outcome, by reason.", labels=("reason",)
        )
        for reason, count in sorted(self._missing.items()):
            missing.add_metric((reason.lower(),), count)
        yield from (by_outcome, missing)
        yield counter("router_duplicates", "Retried transfers that received their stored outcome.", self._duplicates)

    def _add_up(self) -> None:
        buffered, self._aside, self._aside_rows = self._aside, [], 0
        if not buffered:
            return
        outcome_words = np.concatenate(
            [results.view(np.uint64).reshape(-1, _WORDS)[:, _OUTCOME_WORD] for results in buffered]
        )
        for word, count in word_counts(outcome_words & _OUTCOME_AND_FLAGS):
            outcome, flags = word & 0xFFFF, word >> 16
            if flags & ResultFlag.REPLAYED:
                self._duplicates += count
            elif outcome:
                self._outcomes[outcome] += count


_BACKGROUND: Final = "Answered transfers whose last steps are still being sent."
_LEFT: Final = "Transfers whose last steps were left to recovery workers."


class CallerFigures(NamedTuple):
    """The sources of the metrics about callers' requests and transfers."""

    calls: Calls
    requests: Requests
    posted: Posted
    rules: CallerRules

    def metrics(self) -> Iterator[Metric]:
        """Yield the metrics for calls, requests, transfers and caller rules."""
        yield gauge("router_calls", "Calls being served.", self.calls.running)
        yield counter("router_calls_refused", "Calls refused because too many were being served.", self.calls.refused)
        yield from (*self.requests.metrics(), *self.posted.metrics(), *self.rules.metrics())


class RouterMetrics:
    """Collects all metrics of one router for the metrics endpoint."""

    def __init__(self, callers: CallerFigures, buckets: Buckets, rebalancing: Rebalancing) -> None:
        self._callers, self._background = callers, buckets.background
        self._buckets, self._rebalancing = buckets, rebalancing

    async def collect(self) -> Iterable[Metric]:
        """Return every metric of this router."""
        funds = self._buckets.funds
        return [
            *self._callers.metrics(),
            gauge("router_behind", _BACKGROUND, self._background.rows),
            counter("router_left_to_couriers", _LEFT, self._background.left_to_couriers),
            gauge("router_split_accounts", "Accounts ever split that this router knows.", len(self._buckets.map)),
            counter(
                "router_relief_rounds",
                "Reads of all buckets of a split account, made to fund an underfunded bucket.",
                funds.rounds,
            ),
            counter("router_pulls", "Moves between buckets that funded waiting transfers.", funds.pulls),
            counter(
                "router_rebalancing_moves",
                "Background moves that keep buckets in proportion to demand.",
                self._rebalancing.moves,
            ),
            counter("router_splits", "Accounts split by policy.", self._rebalancing.splits),
        ]
