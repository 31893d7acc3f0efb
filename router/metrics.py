"""A router's Prometheus metrics: requests, transfer outcomes, background commits and split-account activity."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from engine.commit_driver.background import BackgroundCommits
from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.value_counts import count_distinct_values
from engine.messages.responses import Results, empty_results
from engine.process.metrics import PREFIX, counter, gauge
from engine.rpc.faults import INTERNAL_ERROR, Fault, Reason, fault_from_status
from engine.rpc.grpc.server import CallLimiter
from postingengine.v1.posting_service_pb2 import PostTransfersResponse
from router.split.buckets import BucketManager
from router.split.maintenance import SplitMaintenance

_RESULT_WORDS: Final = RESULT_DTYPE.itemsize // 8
_OUTCOME_WORD: Final = 2
_REPLAYED: Final = int(ResultFlag.REPLAYED)
_OUTCOME_AND_FLAGS: Final = np.uint64(0xFFFF_FFFF)
_LISTED_RESULTS_MAX: Final = 8
"""Up to this many results are counted in Python, because NumPy would take several times as long."""


class TransferCounters:
    """Counts transfers by outcome since the process started.

    Every outcome and every fault reason starts at zero, because Prometheus sees no increase in a series' first value.
    """

    def __init__(self) -> None:
        self._outcomes: Counter[int] = Counter({int(outcome): 0 for outcome in Outcome if outcome})
        self._without_outcome: Counter[str] = Counter(dict.fromkeys(Reason, 0))
        """The number of transfers that got no outcome, by fault reason."""
        self._duplicates = 0

    def count_results(self, results: Results, faults: Sequence[Fault]) -> None:
        """Count a batch's faults and its results, dtype `RESULT_DTYPE`.

        A transfer with a fault has outcome 0.
        """
        for fault in faults:
            self._without_outcome[fault.reason] += 1
        if len(results) <= _LISTED_RESULTS_MAX:
            for _, _, outcome, flags, _ in results.tolist():
                self._count(outcome, flags, 1)
            return
        outcome_words = results.view(np.uint64)[_OUTCOME_WORD::_RESULT_WORDS]
        for word, count in count_distinct_values(outcome_words, _OUTCOME_AND_FLAGS):
            self._count(word & 0xFFFF, word >> 16, count)

    def count_failed_batch(self, fault: Fault, transfers: int) -> None:
        """Count the transfers of a batch that failed as a whole."""
        self._without_outcome[fault.reason] += transfers

    def count_forwarded(self, response: PostTransfersResponse) -> None:
        """Count the transfers in a group's response that is forwarded to the caller unchanged."""
        if response.packed_results:
            statuses = [item.status for item in response.faults]
            results = np.frombuffer(response.packed_results, RESULT_DTYPE)
        else:  # The caller sent protobuf messages instead of packed rows.
            statuses = [item.fault for item in response.results if item.HasField("fault")]
            results = empty_results(len(response.results))
            results["outcome"] = [item.outcome for item in response.results]
            results["flags"] = [ResultFlag.REPLAYED if item.replayed else 0 for item in response.results]
        self.count_results(results, [fault_from_status(status) or INTERNAL_ERROR for status in statuses])

    def metrics(self) -> Iterator[Metric]:
        """Yield the counters of outcomes, of transfers without an outcome and of duplicates."""
        by_outcome = CounterMetricFamily(
            PREFIX + "router_transfers", "Transfers by outcome, each counted once.", labels=("outcome",)
        )
        for outcome, count in sorted(self._outcomes.items()):
            by_outcome.add_metric((Outcome(outcome).name.lower(),), count)
        without_outcome = CounterMetricFamily(
            PREFIX + "router_transfers_unanswered", "Transfers that got no outcome, by reason.", labels=("reason",)
        )
        for reason, count in sorted(self._without_outcome.items()):
            without_outcome.add_metric((reason.lower(),), count)
        yield from (by_outcome, without_outcome)
        yield counter("router_duplicates", "Retried transfers that received their stored outcome.", self._duplicates)

    def _count(self, outcome: int, flags: int, count: int) -> None:
        if flags & _REPLAYED:
            self._duplicates += count
        elif outcome:
            self._outcomes[outcome] += count


_RECALLED_HELP: Final = "Always 0, because leaders fund buckets now. See their recall_rounds and recall_moves."
_BACKGROUND_HELP: Final = "Answered transfers whose last steps are still being sent."
_LEFT_TO_RECOVERY_HELP: Final = "Transfers whose last steps were left to recovery workers."


def list_router_metrics(
    calls: CallLimiter, background: BackgroundCommits, buckets: BucketManager, maintenance: SplitMaintenance
) -> list[Metric]:
    """Return a router's metrics about its calls, background commits and split accounts."""
    return [
        gauge("router_calls", "Calls being served.", calls.running),
        counter("router_calls_refused", "Calls refused because too many were being served.", calls.refused),
        gauge("router_behind", _BACKGROUND_HELP, background.rows),
        counter("router_left_to_couriers", _LEFT_TO_RECOVERY_HELP, background.left_to_recovery),
        gauge("router_split_accounts", "Accounts ever split that this router knows.", len(buckets.map)),
        counter("router_relief_rounds", _RECALLED_HELP, 0),
        counter("router_pulls", _RECALLED_HELP, 0),
        counter("router_rebalancing_moves", _RECALLED_HELP, 0),
        counter("router_splits", "Accounts split by policy.", maintenance.splits),
    ]
