"""Tests the bucket client against a loopback server that gives the error responses of Amazon S3."""

import base64
import hashlib
import os
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from blake3 import blake3

from engine.config import ColdHistoryConfig
from engine.exit_codes import EngineStopped
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.records import Boundary, Chunk
from tests.support.ports import LOOPBACK
from tests.support.servers.s3_server import CREDENTIALS

CHUNK = Chunk("views/run.zst", 4, 4, blake3(b"5678").digest(), Boundary(), Boundary(1, 1), 0)
CHUNK_PATH = f"/history/{CHUNK.name}"


class LockedBucket(HTTPServer):
    """A bucket with Object Lock, whose callers may not list it."""

    def __init__(self) -> None:
        super().__init__((LOOPBACK, 0), BucketHandler)
        self.url = f"http://{LOOPBACK}:{self.server_port}"
        self.objects: dict[str, bytes] = {}
        self.upload_headers: dict[str, str] = {}
        self.read_error: tuple[int, str] | None = None

    def fill(self) -> ColdStorage:
        """Connect, and store a journal object and the object of `CHUNK`."""
        storage = ColdStorage(ColdHistoryConfig("s3://history", endpoint=self.url, read_timeout_ms=60_000))
        for name in ("journal.zst", CHUNK.name):
            storage.write_verified(name, b"12345678")
        return storage


class BucketHandler(BaseHTTPRequestHandler):
    server: LockedBucket

    def do_PUT(self) -> None:
        content = self.rfile.read(int(self.headers["content-length"]))
        if base64.b64decode(self.headers.get("x-amz-checksum-sha256", "")) == hashlib.sha256(content).digest():
            self.server.objects[self.path], self.server.upload_headers = content, dict(self.headers)
            self._respond(200, b"")
        else:
            self._refuse(400, "InvalidRequest")

    def do_GET(self) -> None:
        start, _, end = self.headers["range"].partition("=")[2].partition("-")
        content = self.server.objects.get(self.path)
        if self.server.read_error or content is None:
            self._refuse(*self.server.read_error or (403, "AccessDenied"))
        elif part := content[int(start) : int(end) + 1]:
            self._respond(206, part, f"bytes {start}-{int(start) + len(part) - 1}/{len(content)}")
        else:
            self._refuse(416, "InvalidRange")

    def _refuse(self, status: int, code: str) -> None:
        self._respond(status, f'<?xml version="1.0"?>\n<Error><Code>{code}</Code></Error>'.encode())

    def _respond(self, status: int, body: bytes, content_range: str = "") -> None:
        self.send_response_only(status)
        self.send_header("etag", "tag")
        self.send_header("content-length", str(len(body)))
        if content_range:
            self.send_header("content-range", content_range)
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Iterator[LockedBucket]:
    for variable in list(os.environ):
        if variable.startswith("AWS_") or variable.lower().endswith("_proxy"):
            monkeypatch.delenv(variable)
    for variable, value in CREDENTIALS.items():
        monkeypatch.setenv(variable, value)
    with LockedBucket() as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_aws_endpoint_environment_variables_do_not_override_the_configured_s3_endpoint(
    bucket: LockedBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    for variable in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
        monkeypatch.setenv(variable, f"{bucket.url}/elsewhere")
    monkeypatch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
    monkeypatch.setenv("AWS_BUCKET", "other")
    monkeypatch.setenv("AWS_REGION", "other")
    region = bucket.fill().config.region
    assert list(bucket.objects) == ["/history/journal.zst", CHUNK_PATH]
    assert f"/{region}/s3/" in bucket.upload_headers["authorization"]


def test_whitespace_around_credentials_is_ignored(bucket: LockedBucket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", " key\n")
    monkeypatch.setenv("AWS_SESSION_TOKEN", "token\r\n")
    bucket.fill()
    assert "Credential=key/" in bucket.upload_headers["authorization"]
    assert bucket.upload_headers["x-amz-security-token"] == "token"


@pytest.mark.parametrize("variable", [*CREDENTIALS, "AWS_SESSION_TOKEN"])
def test_malformed_s3_credential_error_names_the_variable_but_hides_its_value(
    bucket: LockedBucket, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    monkeypatch.setenv(variable, "hidden\nhidden")
    with pytest.raises(EngineStopped, match=f"{variable} contains a line break") as failure:
        bucket.fill()
    assert "hidden" not in str(failure.value)


def test_invalid_aws_environment_variable_is_reported_by_the_s3_client(
    bucket: LockedBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SERVER_SIDE_ENCRYPTION", "strong")
    with pytest.raises(EngineStopped, match="check the AWS_ environment variables"):
        bucket.fill()


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("content", [None, b"", b"1234", b"123456", b"12345679"], ids=str)
def test_missing_truncated_or_altered_s3_object_is_reported_as_corruption(
    bucket: LockedBucket, content: bytes | None
) -> None:
    storage = bucket.fill()
    del bucket.objects[CHUNK_PATH]
    if content is not None:
        bucket.objects[CHUNK_PATH] = content
    with pytest.raises(ColdStorageFailed, match="is missing" if content is None else "is damaged"):
        storage.read_back([CHUNK])
    assert storage.damaged_chunks == {CHUNK.name: CHUNK}


@pytest.mark.parametrize("error", [(403, "AccessDenied"), (403, "InvalidAccessKeyId"), (404, "NoSuchBucket")], ids=str)
def test_s3_read_error_is_treated_as_an_outage_not_as_corruption(bucket: LockedBucket, error: tuple[int, str]) -> None:
    storage, bucket.read_error = bucket.fill(), error
    with pytest.raises(ColdStorageFailed, match=error[1]):
        storage.read_back([CHUNK])
    assert not storage.damaged_chunks
