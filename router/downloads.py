"""Downloads a small document within a deadline, however slowly its server responds."""

import io
import socket
import time
import urllib.request
from collections.abc import Buffer
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from typing import Any, Final

from engine.host.trust import create_outgoing_context

DOCUMENT_BYTES_MAX: Final = 1 << 20
USER_AGENT: Final = "posting-engine"
"""Replaces urllib's name, which the firewalls of many providers block."""


def download(url: str, deadline_s: float) -> bytes:
    """Return the document at a URL. `deadline_s` is monotonic time. Raises OSError, HTTPException or ValueError."""
    opener = urllib.request.build_opener(_ReturnEveryStatus, _DeadlineHandler(deadline_s))
    opener.addheaders = [("User-Agent", USER_AGENT), ("Accept", "application/json, */*")]
    with opener.open(url, timeout=_compute_timeout_s(deadline_s)) as response:
        if response.status != HTTPStatus.OK:
            raise ValueError(f"{url} responded with the status {response.status}")
        body: bytes = response.read(DOCUMENT_BYTES_MAX + 1)
    if len(body) > DOCUMENT_BYTES_MAX:
        raise ValueError(f"the document at {url} has more than {DOCUMENT_BYTES_MAX:,} bytes")
    return body


def _compute_timeout_s(deadline_s: float) -> float:
    if (timeout_s := deadline_s - time.monotonic()) <= 0:
        raise TimeoutError("timed out")
    return timeout_s


class _ReturnEveryStatus(urllib.request.HTTPErrorProcessor):
    """Keeps urllib from following a redirect, which could lead to plain HTTP."""

    def http_response(self, request: urllib.request.Request, response: HTTPResponse) -> HTTPResponse:
        return response

    https_response = http_response


class _DeadlineHandler(urllib.request.HTTPHandler, urllib.request.HTTPSHandler):
    """Opens connections whose responses end at a deadline. urllib's own timeout starts again with every byte."""

    def __init__(self, deadline_s: float) -> None:
        super().__init__(context=create_outgoing_context())
        self._deadline_s = deadline_s

    def do_open(self, http_class: Any, req: urllib.request.Request, **http_conn_args: Any) -> HTTPResponse:
        def create_connection(host: str, *arguments: Any, **options: Any) -> HTTPConnection:
            connection: HTTPConnection = http_class(host, *arguments, **options)
            connection.response_class = partial(_DeadlineResponse, self._deadline_s)  # type: ignore[assignment]
            return connection

        return super().do_open(create_connection, req, **http_conn_args)


class _DeadlineResponse(HTTPResponse):
    """A response whose status line, headers and body must all arrive before a deadline."""

    def __init__(self, deadline_s: float, connection: socket.socket, *arguments: Any, **options: Any) -> None:
        super().__init__(connection, *arguments, **options)
        self.fp = io.BufferedReader(_DeadlineReader(self.fp, connection, deadline_s))


class _DeadlineReader(io.RawIOBase):
    """Reads a socket's stream, each time with the timeout that is left."""

    def __init__(self, stream: io.BufferedReader, connection: socket.socket, deadline_s: float) -> None:
        self._stream, self._connection, self._deadline_s = stream, connection, deadline_s

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Buffer) -> int:
        self._connection.settimeout(_compute_timeout_s(self._deadline_s))
        data = self._stream.read1(len(view := memoryview(buffer)))
        view[: len(data)] = data
        return len(data)

    def close(self) -> None:
        self._stream.close()
        super().close()
