"""Counts requests and their transfers by outcome. A leader counts its direct requests under the names of a router."""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.value_counts import count_distinct_values
from engine.messages.responses import Results, empty_results
from engine.process.metrics import PREFIX, Histogram, counter, histogram_metric
from engine.rpc.faults import INTERNAL_ERROR, Fault, Reason, fault_from_status
from engine.rpc.grpc.server import Context, RequestObserver
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

SUCCESS_LABEL: Final = "answered"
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


class RequestMetrics:
    """Counts requests by method and outcome since the process started, and records their durations.

    A batch counts as one request.
    """

    def __init__(
        self, transfers: TransferCounters, log_failure: Callable[[str, Fault, bytes, Context], None] | None = None
    ) -> None:
        """`log_failure` receives the method, fault, request and context of each failed request.

        A leader passes none, and then counts no failed request, because the client retries it through a router.
        """
        self.transfers, self._log_failure = transfers, log_failure
        self._durations: dict[str, Histogram] = {}
        self._outcomes: Counter[tuple[str, str]] = Counter()

    def observer_for(self, method: str) -> RequestObserver:
        """Return the callback to invoke when a request of `method` ends."""
        times, success_labels = self._durations.setdefault(method, Histogram()), (method, SUCCESS_LABEL)

        def record(started_s: float, fault: Fault | None, request: bytes, context: Context) -> None:
            if fault is not None:
                if self._log_failure is None:
                    return
                self._log_failure(method, fault, request, context)
            times.observe(time.perf_counter() - started_s)
            self._outcomes[success_labels if fault is None else (method, fault.reason.lower())] += 1

        return record

    def note_trace(self, method: str, seconds: float, trace_id: str) -> None:
        """Attach a trace id to the method's latency histogram as an exemplar."""
        self._durations.setdefault(method, Histogram()).set_exemplar(seconds, trace_id)

    def metrics(self) -> Iterator[Metric]:
        """Yield the metrics of the requests and their transfers, omitting methods that were never called."""
        request_counter = CounterMetricFamily(
            PREFIX + "router_requests", "Requests by method and outcome.", labels=("method", "outcome")
        )
        for labels, count in self._outcomes.items():
            request_counter.add_metric(labels, count)
        yield request_counter
        called_methods = {method for method, _ in self._outcomes}
        times = {method: histogram for method, histogram in self._durations.items() if method in called_methods}
        yield histogram_metric(PREFIX + "router_request_seconds", "Request duration by method.", times, label="method")
        yield from self.transfers.metrics()
