"""A bucket in memory that speaks enough of S3 for archives, and can fail any write before or after it takes effect."""

import hashlib
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, unquote, urlsplit

from tests.support.ports import LOOPBACK

BUCKET = "ledger"
DROPPED = (0, "")
"""The failure that closes the connection without a response."""


def compute_etag(data):
    return f'"{hashlib.sha256(data).hexdigest()[:32]}"'


class MemoryBucket(ThreadingHTTPServer):
    def __init__(self, context=None):
        super().__init__((LOOPBACK, 0), _Handler)
        if context:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.endpoint = f"{'https' if context else 'http'}://{LOOPBACK}:{self.server_port}"
        self.fail_before = self.fail_after = lambda request: None
        """Return a status and an error code, or `DROPPED`, to fail a request before or after it takes effect."""
        self.format_condition = lambda etag: etag
        """Returns the If-Match header that the server expects for an ETag."""
        self.objects = {}
        self.uploaded_bytes = 0
        self.writes_left = None
        """The number of writes after which every request fails, or None."""
        self.applies_failed_write = False

    def build_url(self, prefix):
        return f"s3://{BUCKET}/{prefix}?endpoint={self.endpoint}"


@contextmanager
def memory_bucket(context=None):
    with MemoryBucket(context) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


class _Handler(BaseHTTPRequestHandler):
    server: MemoryBucket
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    @property
    def key(self):
        return unquote(urlsplit(self.path).path).removeprefix(f"/{BUCKET}").removeprefix("/")

    def do_PUT(self):
        data, old = self.rfile.read(int(self.headers["content-length"])), self.server.objects.get(self.key)
        expected = self.headers["if-match"]
        has_changed = expected and expected != self.server.format_condition(compute_etag(old or b""))
        if failure := self.server.fail_before(self):
            self._refuse(*failure)
        elif (self.headers["if-none-match"] and old is not None) or has_changed:
            self._refuse(412, "PreconditionFailed")
        else:
            self.server.uploaded_bytes += len(data)
            self._write(lambda: self.server.objects.update({self.key: data}), compute_etag(data))

    def do_DELETE(self):
        self._write(lambda: self.server.objects.pop(self.key, None), "")

    def _write(self, apply, etag):
        server = self.server
        if server.writes_left is not None:
            server.writes_left -= 1
        has_failed = server.writes_left is not None and server.writes_left < 0
        if not has_failed or (server.applies_failed_write and server.writes_left == -1):
            apply()
        failure = (403, "AccessDenied") if has_failed else server.fail_after(self)
        self._refuse(*failure) if failure else self._respond(200, b"", {"etag": etag})

    def do_GET(self):
        if (self.server.writes_left or 0) < 0:
            self._refuse(403, "AccessDenied")
        elif failure := self.server.fail_before(self):
            self._refuse(*failure)
        elif not self.key:
            self._list(parse_qs(urlsplit(self.path).query))
        elif (data := self.server.objects.get(self.key)) is None:
            self._refuse(404, "NoSuchKey")
        elif not self.headers["range"]:
            self._respond(200, data, {"etag": compute_etag(data)})
        else:
            start, end = map(int, self.headers["range"].partition("=")[2].split("-"))
            if part := data[start : end + 1]:
                self._respond(206, part, {"content-range": f"bytes {start}-{start + len(part) - 1}/{len(data)}"})
            else:
                self._refuse(416, "InvalidRange")

    def _list(self, query):
        (prefix,), entries = query.get("prefix", [""]), {}
        for key, data in sorted(self.server.objects.items()):
            folder, slash, _ = key.removeprefix(prefix).partition("/")
            if key.startswith(prefix) and slash and "delimiter" in query:
                entries[folder] = f"<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>"
            elif key.startswith(prefix):
                modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
                entries[key] = f"<Contents><Key>{key}</Key><Size>{len(data)}</Size>{modified}</Contents>"
        body = "".join(sorted(entries.values()))
        self._respond(200, f"<ListBucketResult>{body}</ListBucketResult>".encode(), {})

    def _refuse(self, status, code):
        if (status, code) == DROPPED:
            self.close_connection = True
            return
        self._respond(status, f"<Error><Code>{code}</Code></Error>".encode(), {})

    def _respond(self, status, body, headers):
        self.send_response_only(status)
        for name, value in (headers | {"content-length": len(body)}).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)
