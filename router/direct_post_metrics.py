"""Counts requests that clients send directly to a leader, under the same metric names that a router uses.

Failed requests are not counted here, because the client retries them through a router, which counts and logs them.
"""

from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from engine.messages.responses import Results
from engine.rpc.faults import Fault
from engine.rpc.grpc.server import Context, RequestObserver
from router.metrics import TransferCounters
from router.request_context import FailureLog, RequestMetrics


class DirectPostMetrics:
    """One replica's request and transfer counters for requests that bypass the routers."""

    def __init__(self) -> None:
        """Start all counters at zero."""
        self._requests, self._transfer_counters = RequestMetrics(FailureLog()), TransferCounters()
        self._count_request = self._requests.observer_for("StreamTransfers")

    def watch(self, started_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Count a batch request and its duration, unless it failed."""
        if fault is None:
            self._count_request(started_s, fault, batch, context)

    def observer_for(self, method: str) -> RequestObserver:
        """Return the callback that counts a read of `method` and its duration, unless the read was declined."""
        count = self._requests.observer_for(method)
        return lambda started_s, fault, request, context: None if fault else count(started_s, None, request, context)

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Count the outcomes and faults of a batch's transfers."""
        self._transfer_counters.count_results(results, faults)

    def metrics(self) -> Iterator[Metric]:
        """Yield the request and transfer metrics."""
        yield from (*self._requests.metrics(), *self._transfer_counters.metrics())
