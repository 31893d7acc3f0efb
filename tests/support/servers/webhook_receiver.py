"""A webhook receiver for tests that verifies signatures, records events and returns scripted status codes."""

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlunsplit

from standardwebhooks import Webhook

from tests.support.ports import free_port


class Receiver:
    """An HTTP server for webhooks that keeps the same port across restarts."""

    def __init__(self, secret: Path, port: int | None = None) -> None:
        self.secret, self.port = secret, port or free_port()
        self.url = urlunsplit(("http", f"127.0.0.1:{self.port}", "/events", "", ""))
        self.taken: list[dict[str, Any]] = []
        self.paths: list[str] = []
        self.answer: Callable[[dict[str, Any]], int] = lambda event: 204
        self.retry_after = ""
        self._server: ThreadingHTTPServer | None = None

    def start(self) -> None:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                receiver.paths.append(self.path)
                body = self.rfile.read(int(self.headers["content-length"]))
                event = Webhook(receiver.secret.read_text().strip()).verify(body, dict(self.headers))
                assert event["id"] == self.headers["webhook-id"]
                status = receiver.answer(event)
                if status == 204:
                    receiver.taken.append(json.loads(body))
                self.send_response(status)
                self.send_header("content-length", "0")
                self.send_header("location", "/elsewhere")
                if receiver.retry_after:
                    self.send_header("retry-after", receiver.retry_after)
                self.end_headers()

            def log_message(self, format: str, *args: object) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", self.port), Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, args=(0.05,)).start()

    def stop(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            server.shutdown()
            server.server_close()


@contextmanager
def receiving(secret: Path, port: int | None = None) -> Iterator[Receiver]:
    """Run a webhook receiver until the block exits."""
    receiver = Receiver(secret, port)
    receiver.start()
    try:
        yield receiver
    finally:
        receiver.stop()
