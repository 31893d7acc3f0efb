"""Limits what one HTTP connection can cost, in the places where uvicorn has no limit of its own."""

import asyncio
import time
from http import HTTPStatus
from typing import Any, Final

import httptools
import msgspec
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from apps.gateway.problems import MEDIA_TYPE, build_problem

CONNECTIONS_MAX: Final = 2048
HEADER_BYTES_MAX: Final = 64 << 10
"""Most bytes of a request outside its body: the URL, the headers, and the framing and trailers of a chunked body."""
PIPELINED_REQUESTS_MAX: Final = 128
"""Most requests that a caller may send ahead on one connection while an earlier request is running."""
STALL_S_MAX: Final = 30.0
"""Longest time that a caller may take to send one request, or may leave a response unread."""


class _ResponseTransport:
    """The transport of a response, which drops writes after a close. uvloop would raise an exception for them."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._write, self.is_closing, self.close = transport.write, transport.is_closing, transport.close

    def write(self, data: bytes) -> None:
        if not self.is_closing():
            self._write(data)


class LimitedProtocol(HttpToolsProtocol):
    """An HTTP/1.1 connection with limits on header size and on stalls. The server must call `abort_if_stalled`."""

    _receiving_since_s: float | None = None
    _blocked_since_s: float | None = None
    _header_bytes = 0
    _running_cycle: RequestResponseCycle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Accept a connection, unless there are too many."""
        super().connection_made(transport)
        self._receiving_since_s = time.monotonic()
        self._response_transport: Any = _ResponseTransport(transport)
        if len(self.connections) > CONNECTIONS_MAX:
            self._reject(
                429,
                "TOO_MANY_CONNECTIONS",
                f"the gateway has reached its limit of {CONNECTIONS_MAX} connections: retry shortly",
            )

    def connection_lost(self, exc: Exception | None) -> None:
        """End the running request. uvicorn ends only the newest request, which may still be waiting in the pipeline."""
        if self._running_cycle is not None:
            self._running_cycle.disconnected = True
            self._running_cycle.message_event.set()
        super().connection_lost(exc)

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._running_cycle, cycle.transport = cycle, self._response_transport
        super()._start_asgi_task(cycle, app)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse the next bytes of a request."""
        self._unset_keepalive_if_required()
        self._receiving_since_s = self._receiving_since_s or time.monotonic()
        self._header_bytes += len(data)
        while data:
            try:
                self.parser.feed_data(data)
                data = b""
            except httptools.HttpParserUpgrade as upgrade:
                data = self._decline_upgrade(data[upgrade.args[0] :])
            except httptools.HttpParserError:
                self._reject(400, "HTTP_INVALID", "the request is not valid HTTP/1.1: percent-encode the URL")
                return
        if self._header_bytes > HEADER_BYTES_MAX:
            self._reject(431, "HEADERS_TOO_LARGE", f"the URL and headers must have at most {HEADER_BYTES_MAX} bytes")
        elif len(self.pipeline) > PIPELINED_REQUESTS_MAX:
            self.pipeline.clear()
            self.transport.abort()

    def on_body(self, body: bytes) -> None:
        """Pass a part of the body on. `decoding` limits its size."""
        self._header_bytes -= len(body)
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Finish receiving a request."""
        self._receiving_since_s, self._header_bytes = None, 0
        super().on_message_complete()

    def pause_writing(self) -> None:
        """Note that the caller has stopped reading."""
        self._blocked_since_s = time.monotonic()
        super().pause_writing()

    def resume_writing(self) -> None:
        """Note that the caller is reading again."""
        self._blocked_since_s = None
        super().resume_writing()

    def abort_if_stalled(self, now_s: float) -> None:
        """Drop the connection if the caller has stalled for too long. `now_s` is a time from `time.monotonic`."""
        if self.transport.is_closing():  # A close waits until the caller has read the rest of the response.
            self._blocked_since_s = self._blocked_since_s or now_s
        if now_s - min(self._receiving_since_s or now_s, self._blocked_since_s or now_s) > STALL_S_MAX:
            self.transport.abort()

    def _should_upgrade(self) -> bool:
        """Make uvicorn skip every request that offers an upgrade, so that `_decline_upgrade` can parse it again."""
        return True

    def _decline_upgrade(self, remaining: bytes | memoryview) -> bytes:
        """Return the bytes to parse instead of a request that offers another protocol.

        Java's HttpClient and `curl --http2` offer HTTP/2 on plain connections. The parser stops before the body of such
        a request, so the request is parsed again without the offer.
        """
        method = self.parser.get_method()
        if method == b"CONNECT":
            self._reject(400, "HTTP_INVALID", "the gateway is not a proxy")
            return b""
        self.parser = httptools.HttpRequestParser(self)
        self._receiving_since_s = time.monotonic()
        headers = b"".join(b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade")
        request = b"%s %s HTTP/1.1\r\n%s\r\n%s" % (method, self.url, headers, remaining)
        self._header_bytes = len(request)
        return request

    def _reject(self, status: int, code: str, detail: str) -> None:
        """Close the connection with an error response.

        If an earlier request is still running, no response is sent, because the caller would take the error for that
        request's result although it may post.
        """
        is_running = self.cycle is not None and not self.cycle.response_complete and not self.cycle.more_body
        if not is_running and not self.pipeline:
            body = msgspec.json.encode(build_problem(status, code, detail))
            head = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\ncontent-type: {MEDIA_TYPE}\r\n"
            self.transport.write(f"{head}content-length: {len(body)}\r\nconnection: close\r\n\r\n".encode() + body)
        self.transport.close()
