"""Posts that callers bring to a leader itself: counted there as a router counts its own.

What a leader leaves without an outcome is asked again through a router, which counts it, and tells of it.
"""

from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from engine.rpc.faults import Fault
from engine.rpc.responses import Results
from engine.rpc.server import Context
from router.metrics import Posted
from router.request_context import Failures, Requests


class LeadersFigures:
    """Of one replica."""

    def __init__(self) -> None:
        """Nothing is counted yet."""
        self._requests, self._posted = Requests(Failures()), Posted()
        self._answered = self._requests.of("StreamTransfers")

    def watch(self, began_s: float, fault: Fault | None, batch: bytes, context: Context) -> None:
        """Count a batch that was answered."""
        if fault is None:
            self._answered(began_s, fault, batch, context)

    def transfers(self, results: Results, faults: list[Fault]) -> None:
        """Count its transfers."""
        self._posted.answered(results, faults)

    def metrics(self) -> Iterator[Metric]:
        """Return what was counted."""
        yield from (*self._requests.metrics(), *self._posted.metrics())
