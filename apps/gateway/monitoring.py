"""The gateway's Prometheus metrics and its readiness check."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Final

import grpc
from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector, generate_latest

from apps.gateway.problems import PROBLEM_TYPES
from operations.common.connection import check_health

PREFIX: Final = "posting_engine_gateway"
BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
OTHER_OPERATION: Final = "other"
"""The label of probes, pages and unknown paths."""
STATUSES: Final = (200, 201, *PROBLEM_TYPES)
READINESS_AGE_S_MAX: Final = 1.0
"""How long a readiness result is reused, so that probes without a token cannot load the routers."""


class GatewayMetrics:
    """The metrics of one gateway. No label has a value that a caller chooses."""

    def __init__(self, count_sessions: Callable[[], int]) -> None:
        self._registry = registry = CollectorRegistry()
        ProcessCollector(registry=registry)
        self._durations = Histogram(
            f"{PREFIX}_request_seconds",
            "Time until the response starts, by operation and HTTP status.",
            ("operation", "status"),
            registry=registry,
            buckets=BUCKETS_S,
        )
        self._series: dict[tuple[str, int], Histogram] = {}
        # Alerts use this counter, because Prometheus sees no increase in a series' first value. Starting the histogram
        # at zero for every operation and status would take about ten thousand series.
        self._responses = Counter(
            f"{PREFIX}_responses", "Responses to API operations, by HTTP status.", ("status",), registry=registry
        )
        self._responses_by_status = {status: self._responses.labels(status) for status in STATUSES}
        self.streams = Gauge(f"{PREFIX}_event_streams", "Open event streams.", registry=registry)
        sessions = Gauge(f"{PREFIX}_sessions", "Tokens with a connection to the engine.", registry=registry)
        sessions.set_function(count_sessions)

    def observe(self, operation: str, status: int, duration_s: float) -> None:
        """Record one response."""
        series = self._series.get((operation, status))
        if series is None:
            series = self._series[operation, status] = self._durations.labels(operation, status)
        series.observe(duration_s)
        if operation != OTHER_OPERATION:
            (self._responses_by_status.get(status) or self._responses.labels(status)).inc()

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._registry)


class Readiness:
    """Checks whether any router serves, with the standard gRPC health check. Use it only on the event loop."""

    def __init__(
        self, addresses: Sequence[str], load_credentials: Callable[[], grpc.ChannelCredentials | None]
    ) -> None:
        """Prepare the check. `load_credentials` is called for each check, because the CA can be replaced."""
        self._addresses, self._load_credentials = addresses, load_credentials
        self._check: asyncio.Task[bool] | None = None
        self._expires_s = 0.0

    async def is_ready(self) -> bool:
        """Return whether a router reported within the last second that it serves."""
        if self._check is None or (self._check.done() and time.monotonic() > self._expires_s):
            self._check = asyncio.create_task(self._check_routers())
        return await asyncio.shield(self._check)

    async def _check_routers(self) -> bool:
        credentials = self._load_credentials()
        checks = [asyncio.create_task(check_health(address, credentials, "")) for address in self._addresses]
        try:
            async for check in asyncio.as_completed(checks):
                if check.result():
                    return True
            return False
        finally:
            self._expires_s = time.monotonic() + READINESS_AGE_S_MAX
            for check in checks:
                check.cancel()
