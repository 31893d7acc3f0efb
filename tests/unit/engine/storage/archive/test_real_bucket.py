"""Runs an archive's retries and conditional writes against SeaweedFS, behind a proxy that fails requests."""

import random
import threading
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import count

import pytest

from engine.exit_codes import ExitCode
from engine.storage import bucket_retries
from engine.storage.archive.bucket_paths import BucketFailed
from engine.storage.archive.paths import parse_archive_path
from engine.storage.erasure import key_parts
from tests.support.ports import LOOPBACK, free_address
from tests.support.servers.memory_bucket import DROPPED
from tests.support.servers.s3_server import BUCKET, CREDENTIALS, s3_server
from tests.support.storage.key_archives import back_up, build_ring, erase, read

pytestmark = pytest.mark.long


class FailingProxy(BaseHTTPRequestHandler):
    """Forwards requests. The server's `choose_failure` returns whether a request takes effect, and its failure."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self):
        body, headers = self.rfile.read(int(self.headers["content-length"] or 0)), {}
        takes_effect, failure = self.server.choose_failure()
        if takes_effect:
            with closing(HTTPConnection(self.server.upstream, timeout=60)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                response = connection.getresponse()
                status, headers, body = response.status, response.headers, response.read()
        if failure == DROPPED:
            self.close_connection = True
            return
        if failure:
            status, headers, body = failure[0], {}, f"<Error><Code>{failure[1]}</Code></Error>".encode()
        self.send_response_only(status)
        for name in ("etag", "content-range", "last-modified"):
            if value := headers.get(name):
                self.send_header(name, value)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = forward  # noqa: N815


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder, address = tmp_path_factory.mktemp("s3") / "data", free_address()
    with s3_server(folder, address), ThreadingHTTPServer((LOOPBACK, 0), FailingProxy) as proxy:
        proxy.upstream = address
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        yield proxy
        proxy.shutdown()


@pytest.fixture
def locate(server, monkeypatch):
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    server.choose_failure = lambda: (True, None)

    def locate(prefix):
        return parse_archive_path(f"s3://{BUCKET}/{prefix}?endpoint=http://{LOOPBACK}:{server.server_port}")

    (locate("created") / "by-the-first-write").write_bytes(b"1")
    return locate


@pytest.mark.parametrize(
    ("takes_effect", "failure"),
    [(False, (503, "SlowDown")), (False, (409, "OperationAborted")), (True, (500, "InternalError")), (True, DROPPED)],
    ids=str,
)
def test_backups_succeed_although_every_second_request_fails(server, locate, monkeypatch, takes_effect, failure):
    monkeypatch.setattr(bucket_retries, "PAUSE_S_MIN", 0.001)
    monkeypatch.setattr(key_parts, "PART_ITEMS_MAX", 256)
    rng, numbers, archive = random.Random(1), count(), locate(f"archive-{failure[0]}")
    server.choose_failure = lambda: (takes_effect, failure) if next(numbers) % 2 else (True, None)
    back_up(archive, ring := build_ring(rng, 5))
    back_up(archive, ring := erase(ring, rng, 4))
    assert read(archive).encoded == ring.encoded


def test_conditional_writes_name_another_backup_only_if_one_has_written(locate):
    path = locate("conditions") / "object"
    first = path.write_version(b"first", None)
    second = path.write_version(b"second", first)
    assert path.write_version(b"second", first) == second
    for stale_version in (None, first):
        with pytest.raises(BucketFailed, match="another backup has changed"):
            path.write_version(b"third", stale_version)
    assert (path.read_bytes(), path.read_range(6, 1)) == (b"second", b"")
    path.delete()
    with pytest.raises(BucketFailed, match="was deleted during the backup"):
        path.write_version(b"third", second)


@pytest.mark.parametrize("variable", CREDENTIALS)
def test_wrong_credentials_are_named_and_not_retried(locate, monkeypatch, variable):
    monkeypatch.setenv(variable, "wrong")
    with pytest.raises(BucketFailed, match=f"correct {variable}") as failure:
        (locate("created") / "by-the-first-write").read_bytes()
    assert failure.value.code is ExitCode.CONFIG_INVALID
