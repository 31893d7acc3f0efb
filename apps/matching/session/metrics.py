"""Prometheus metrics for `match --follow`: the account's open items by age."""

import asyncio
import threading
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, date, datetime
from typing import Final

from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from apps.matching.session.aging import AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN, get_age_column
from apps.matching.session.reconciliation import Reconciliation
from engine.process.metrics import PREFIX
from engine.telemetry.metrics_server import MetricsServer
from operations.common.values import id_text

METRICS_START_TIMEOUT_S: Final = 10.0


class OpenItemMetrics:
    """Holds an account's unmatched bank statement lines and ledger entries, and exposes their counts and amount as
    Prometheus metrics.

    Safe to use from any thread.
    """

    def __init__(self, account: bytes) -> None:
        self._account = id_text(account)
        self._days: list[date] | None = None
        """The date of each unmatched statement line or ledger entry, or None before the first reconciliation."""
        self._amount, self._compared_s = 0.0, 0.0

    def mark_current(self) -> None:
        """Record that the latest reconciliation is still current."""
        self._compared_s = time.monotonic()

    def update(self, reconciliation: Reconciliation) -> None:
        """Replace the unmatched items that the metrics describe with those of a new reconciliation."""
        items = list(reconciliation.decision.items())
        self._days = [reconciliation.get_item_day(item) for item in items]
        self._amount = sum(abs(item.difference) for item in items) / 10**reconciliation.scale

    async def collect(self) -> Iterable[Metric]:
        """Return the metrics, with ages computed now. Return nothing before the first reconciliation."""
        if self._days is None:
            return ()
        today = datetime.now(UTC).date()
        counts = Counter(get_age_column((today - day).days) for day in self._days)
        items = GaugeMetricFamily(
            PREFIX + "match_open_items", "Unmatched lines and entries, by age in days.", labels=("account", "age")
        )
        for age in (*AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN):
            items.add_metric((self._account, age), counts[age])
        amount = GaugeMetricFamily(
            PREFIX + "match_open_amount",
            "Sum of the open items' absolute differences, in major units.",
            labels=("account",),
        )
        amount.add_metric((self._account,), self._amount)
        match_age = GaugeMetricFamily(
            PREFIX + "match_age_seconds", "Seconds since the open items were last confirmed.", labels=("account",)
        )
        match_age.add_metric((self._account,), time.monotonic() - self._compared_s)
        return items, amount, match_age


@contextmanager
def serve_metrics(address: str | None, items: OpenItemMetrics) -> Iterator[None]:
    """Serve the metrics at `address` (host:port) on a background thread for the duration of the block.

    Do nothing if `address` is None. Raise `EngineStopped` if the port is in use.
    """
    if address is None:
        yield
        return
    loop, server = asyncio.new_event_loop(), MetricsServer(address, items.collect)
    thread = threading.Thread(target=loop.run_forever, name="metrics", daemon=True)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(server.start(), loop).result(METRICS_START_TIMEOUT_S)
        yield
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result(METRICS_START_TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
