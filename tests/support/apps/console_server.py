"""Runs the web console in the test process and sends it HTTP requests, as a browser would."""

import asyncio
import http.client
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from apps.console.server import ConsoleEndpoint, serve
from engine.process.process import ProcessLifetime
from operations.common.chart import load_chart
from operations.common.target import ClusterTarget
from tests.support.ports import LOOPBACK, free_port

ANSWER_S_MAX = 30
LOOK_S = 0.05
SHORT_TIMEOUTS = (
    "operations.cluster_watch.watch.POLL_TIMEOUT_S",
    "operations.cluster_watch.watch.REQUEST_TIMEOUT_S",
    "operations.cluster_watch.watch.SCRAPE_TIMEOUT_S",
    "operations.common.connection.HEALTH_CHECK_TIMEOUT_S",
    "apps.console.live.POLL_TIMEOUT_S",
    "apps.console.live.OUTAGE_REQUEST_TIMEOUT_S",
    "apps.console.live.READS_TIMEOUT_S",
    "apps.console.reading.NAME_LOOKUP_TIMEOUT_S",
    "apps.console.reading.READS_TIMEOUT_S",
    "apps.console.application.PAGE_TIMEOUT_S",
    "router.admin.cluster_status.REPLICA_TIMEOUT_S",
    "router.reading.fan_out.REPLICA_TIMEOUT_S",
)
"""The timeouts of about a second after which the console shows a partial page. A busy machine can exceed them."""


class Answer(NamedTuple):
    status: int
    headers: Mapping[str, str]
    text: str


class Served:
    """An HTTP client for a running console."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Create the client. `tls` holds the client certificate and the trusted authorities."""
        self.port, self._tls = port, tls

    def shown(self, tls: ssl.SSLContext) -> Served:
        """Return a client for the same console that uses a different TLS context."""
        return Served(self.port, tls)

    async def get(self, path: str, method: str = "GET", **headers: str) -> Answer:
        return await asyncio.to_thread(self._asked, path, method, headers)

    async def until(self, path: str, words: str) -> None:
        """Poll a page until it contains the expected text."""
        for _ in range(int(ANSWER_S_MAX / LOOK_S)):
            if words in (answer := await self.get(path)).text:
                return
            await asyncio.sleep(LOOK_S)
        raise AssertionError(f"{path} does not say {words!r}: {answer.status} {answer.text}")

    def _asked(self, path: str, method: str, headers: Mapping[str, str]) -> Answer:
        if self._tls is None:
            connection = http.client.HTTPConnection(LOOPBACK, self.port, timeout=ANSWER_S_MAX)
        else:
            connection = http.client.HTTPSConnection(LOOPBACK, self.port, timeout=ANSWER_S_MAX, context=self._tls)
        try:
            connection.request(method, path, headers=dict(headers))
            answer = connection.getresponse()
            return Answer(answer.status, dict(answer.getheaders()), answer.read().decode())
        finally:
            connection.close()


@asynccontextmanager
async def console(folder: Path, *, only_health: bool = False, has_outage: bool = False) -> AsyncIterator[Served]:
    """Serve the console for the cluster in `folder` until the block exits.

    The console waits for slow servers, unless `has_outage` says that a server is down during the test.
    """
    with ExitStack() as patches:
        for name in () if has_outage else SHORT_TIMEOUTS:
            patches.enter_context(patch(name, ANSWER_S_MAX / 2))
        async with _serve_console(folder, only_health) as served:
            yield served


@asynccontextmanager
async def _serve_console(folder: Path, only_health: bool) -> AsyncIterator[Served]:
    lifetime, is_up, port = ProcessLifetime(), asyncio.Event(), free_port()
    place = ConsoleEndpoint(LOOPBACK, port, {LOOPBACK, "localhost"})
    target = ClusterTarget(None, folder, 1.0, None, None, None, None)
    chart = load_chart(None, folder)
    serving = asyncio.create_task(serve(target, place, lifetime, is_up.set, only_health=only_health, chart=chart))
    waiting = asyncio.create_task(is_up.wait())
    await asyncio.wait({serving, waiting}, return_when=asyncio.FIRST_COMPLETED)
    try:
        if serving.done():
            await serving
        yield Served(port)
    finally:
        waiting.cancel()
        lifetime.end()
        await serving
