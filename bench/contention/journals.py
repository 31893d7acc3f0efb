"""Counts local and cross-group transfers in the groups' journals.

The counts come from the replicas' `/metrics`, so they reflect what was applied and not how it was routed.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple
from urllib.request import urlopen

from operations.cluster_watch.history import DECIDING_STEPS, TRANSFER_KINDS
from operations.cluster_watch.metrics import ScrapedMetrics

READ_S_MAX: Final = 10.0


class JournalRows(NamedTuple):
    """Counts of local and cross-group transfers, regardless of outcome."""

    local: int = 0
    crossing: int = 0

    def __add__(self, other: object) -> JournalRows:
        """Add the counts field by field."""
        if not isinstance(other, JournalRows):
            return NotImplemented
        return JournalRows(self.local + other.local, self.crossing + other.crossing)

    def __sub__(self, before: JournalRows) -> JournalRows:
        """Return the increase since an earlier reading."""
        return JournalRows(self.local - before.local, self.crossing - before.crossing)

    @property
    def crossing_share(self) -> float:
        """The share of cross-group transfers, or 0 if there were no transfers."""
        return self.crossing / max(1, self.local + self.crossing)


class JournalRowCounter:
    """Reads the numbers of local and cross-group transfers from the replicas' metrics endpoints, given as host:port."""

    def __init__(self, addresses: Sequence[str]) -> None:
        self._addresses = addresses

    async def rows(self) -> JournalRows:
        """Return the numbers of local and cross-group transfers that all group leaders have applied since they started.

        May raise OSError.
        """
        texts = await asyncio.gather(*(asyncio.to_thread(_fetch_metrics, address) for address in self._addresses))
        return sum((parse_journal_rows(text) for text in texts), JournalRows())


def parse_journal_rows(text: str) -> JournalRows:
    """Parse the numbers of local and cross-group transfers from one replica's metrics.

    A follower counts as zero, because its leader has counted the same transfers.
    """
    metrics = ScrapedMetrics(0, text)
    if not metrics.total("is_leader"):
        return JournalRows()
    by_kind = (metrics.totals_by_label("journal_rows_total", "kind", step=step) for step in DECIDING_STEPS)
    return JournalRows(*(int(sum(counts.get(kind, 0) for kind in TRANSFER_KINDS)) for counts in by_kind))


def _fetch_metrics(address: str) -> str:
    with urlopen("http:" + f"//{address}/metrics", timeout=READ_S_MAX) as response:
        text: bytes = response.read()
    return text.decode()
