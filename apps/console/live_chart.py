"""Keeps the console's copy of the cluster's chart of accounts up to date."""

import asyncio
import math
import time
from contextlib import suppress
from typing import Final

from apps.console.gaps import TOO_SLOW, Gaps
from operations.common.chart import ChartEntry, ChartOfAccounts
from operations.common.connection import Server
from postingengine import AsyncClient, BookSettings, Fault

CHART_AGE_S_MAX: Final = 10.0
"""The age after which a page that only shows the names of codes reads the chart again."""
READ_TIMEOUT_S: Final = 2.0
OUTAGE_READ_TIMEOUT_S: Final = 1.0


class LiveChart:
    """The chart of accounts that pages use. Use `refresh` only on the event loop."""

    def __init__(self, file_chart: ChartOfAccounts, *, prefers_file: bool) -> None:
        """Start with the chart of a file. Unless `prefers_file` is set, the cluster's chart replaces it."""
        self.current, self._file_chart, self._prefers_file = file_chart, file_chart, prefers_file
        self._read_at_s = -math.inf

    def look_up(self, code: int) -> ChartEntry:
        """Return the entry of a code, or the default entry."""
        return self.current.look_up(code)

    def format_code(self, code: int) -> str:
        """Return a code's account number."""
        return self.current.format_code(code)

    async def refresh(self, server: Server, gaps: Gaps, age_s_max: float = CHART_AGE_S_MAX) -> BookSettings | None:
        """Read the cluster's settings if the chart is older than `age_s_max`, and return them if they were read.

        The last chart stays in use if the read fails, because pages must also work during an outage.
        """
        has_read = math.isfinite(self._read_at_s)
        if time.monotonic() - self._read_at_s < age_s_max or (gaps and has_read):
            return None
        timeout_s = OUTAGE_READ_TIMEOUT_S if gaps else READ_TIMEOUT_S
        with suppress(Fault):
            async with AsyncClient(server.address, credentials=server.identity, timeout_s=timeout_s) as client:
                settings = await client.book_settings()
            if not self._prefers_file:
                chart = await asyncio.to_thread(ChartOfAccounts.from_settings, settings)
                self.current = chart if chart.entries else self._file_chart
            self._read_at_s = time.monotonic()
            return settings
        if not (has_read or self._prefers_file):
            gaps.add("the chart of accounts", TOO_SLOW)
        return None
