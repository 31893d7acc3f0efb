"""Serves Prometheus metrics at `GET /metrics`, with one response per connection.

Scrapes are infrequent, so the server runs on the process's event loop without a thread or a web framework. It rejects
every other request.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from prometheus_client.metrics_core import Metric
from prometheus_client.openmetrics.exposition import CONTENT_TYPE_LATEST

from engine.config import split_address
from engine.process.metrics import gauge, render_metrics
from engine.rpc import sockets
from engine.rpc.tls.certificates import Security

OPEN_METRICS: Final = b"application/openmetrics-text"
"""The media type that a scraper includes in its request if it accepts OpenMetrics."""
REQUEST_S_MAX: Final = 5.0
REQUEST_BYTES_MAX: Final = 8192
CONNECTIONS_MAX: Final = 16

logger = logging.getLogger(__name__)

MetricsSource = Callable[[], Awaitable[Iterable[Metric]]]
"""A function that collects the metrics of the process. It may raise TimeoutError."""


class MetricsServer:
    """The HTTP server for `/metrics`. `address` has the form host:port."""

    def __init__(
        self,
        address: str,
        collect: MetricsSource,
        security: Security | None = None,
        *,
        adds_process_metrics: bool = True,
    ) -> None:
        """Set `adds_process_metrics` to False if `collect` already returns the standard `process_` metrics."""
        self._address, self._collect, self._security = address, collect, security
        self._adds_process_metrics = adds_process_metrics
        self._server: sockets.Listener | None = None
        self._connections = 0

    async def start(self, *, joins: bool = False) -> None:
        """Start listening. Raises `EngineStopped(ADDRESS_IN_USE)`. With `joins`, another process may share the port."""
        host, port = split_address(self._address)
        tls, takes_plain = (None, True) if self._security is None else self._security.listener_settings
        self._server = await sockets.listen(
            self._make_protocol, host, port, tls, accepts_plain=takes_plain, shares_port=joins
        )
        logger.info("metrics are served at %s", self._address)

    async def stop(self) -> None:
        """Stop listening."""
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    def _make_protocol(self) -> asyncio.StreamReaderProtocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(REQUEST_BYTES_MAX), self._serve)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections += 1
        try:
            async with asyncio.timeout(REQUEST_S_MAX):
                writer.write(await self._build_response(await reader.readuntil(b"\r\n\r\n")))
                await writer.drain()
        except TimeoutError, OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
            logger.debug("a metrics request was incomplete")
        finally:
            self._connections -= 1
            writer.close()
            with contextlib.suppress(OSError):
                await writer.wait_closed()

    async def _build_response(self, request: bytes) -> bytes:
        if self._connections > CONNECTIONS_MAX:
            return _response("503 Service Unavailable", b"too many concurrent metrics requests; retry later\n")
        method, _, after_method = request.partition(b" ")
        path = after_method.partition(b" ")[0].partition(b"?")[0]
        if method != b"GET" or path != b"/metrics":
            return _response("404 Not Found", b"only GET /metrics is supported\n")
        accepts_open_metrics = OPEN_METRICS in request
        try:
            metrics = [*await self._collect(), *self._certificate_metrics()]
            content_type = CONTENT_TYPE_LATEST if accepts_open_metrics else CONTENT_TYPE_PLAIN_0_0_4
            body = render_metrics(metrics, with_traces=accepts_open_metrics, with_process=self._adds_process_metrics)
            return _response("200 OK", body, content_type)
        except Exception:
            logger.exception(
                "the metrics could not be collected because of an unexpected error; if this repeats, report it as a bug"
            )
            return _response("500 Internal Server Error", b"the metrics could not be collected: see the log\n")

    def _certificate_metrics(self) -> Iterable[Metric]:
        if self._security is not None:
            left_s = self._security.expires_s - time.time()
            yield gauge("certificate_expires_seconds", "Seconds until the certificate of this process expires.", left_s)


def _response(status: str, body: bytes, content_type: str = "text/plain; charset=utf-8") -> bytes:
    header_lines = (
        f"HTTP/1.1 {status}",
        f"Content-Type: {content_type}",
        f"Content-Length: {len(body)}",
        "Connection: close",
    )
    return "\r\n".join((*header_lines, "", "")).encode() + body
