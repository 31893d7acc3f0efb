"""Names the objects of an archive in an S3-compatible bucket, and reads and writes them like files.

A missing object raises `FileNotFoundError`. Any other failure raises `BucketFailed`, so that an outage of the bucket is
never reported as a damaged or missing archive. Requests are repeated during an outage (`bucket_retries.py`).
"""

import io
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Final, Literal
from urllib.parse import parse_qsl, urlencode

from engine.config import ColdHistoryConfig, list_cold_history_problems
from engine.exit_codes import EngineStopped, ExitCode
from engine.redaction import redact_address
from engine.storage.bucket_retries import BucketRetries
from engine.storage.buckets import (
    ENDPOINT_VARIABLE,
    BucketUnsuitable,
    RangePastEnd,
    connect_bucket,
    find_error_code,
    translate_bucket_errors,
)

if TYPE_CHECKING:
    from obstore import PutMode

READ_AHEAD_BYTES: Final = 4 << 20
_VARIABLES_BY_OPTION: Final = {
    "endpoint": (ENDPOINT_VARIABLE, "AWS_ENDPOINT_URL"),
    "region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
}
"""The options of an archive's URL, each with the environment variables that can supply it."""
_ADVICE_BY_CODE: Final = {
    "AccessDenied": "let these credentials list and get objects, and for a backup also put and delete them",
    "InvalidAccessKeyId": "correct AWS_ACCESS_KEY_ID",
    "SignatureDoesNotMatch": "correct AWS_SECRET_ACCESS_KEY",
    "ExpiredToken": "renew AWS_SESSION_TOKEN",
    "InvalidToken": "correct AWS_SESSION_TOKEN",
    "RequestTimeTooSkewed": "correct this machine's clock",
    "InvalidObjectState": "restore the object from its archival storage class, such as Glacier",
    "AuthorizationHeaderMalformed": "correct the region",
    "NoSuchBucket": "create the bucket, or correct its name",
}


class BucketFailed(EngineStopped):
    """A request to an archive's bucket has failed. A write may have taken effect nevertheless."""


class _Connection:
    """The client that the paths of one archive share, and what it has learned about the server."""

    def __init__(self, config: ColdHistoryConfig) -> None:
        self.client, self.retries = connect_bucket(config, "archive"), BucketRetries(config.location)
        self.omits_etag_quotes = False
        """Whether If-Match must have no quotes, as for some Ceph gateways."""


class BucketPath:
    """An object or a prefix in a bucket. Its methods block, and resemble those of `pathlib.Path`."""

    def __init__(self, config: ColdHistoryConfig, connection: _Connection, query: str, key: PurePosixPath) -> None:
        """Call `parse_bucket_url` instead. `key` starts at `config.location`, and `query` is only shown."""
        self._config, self._connection, self._query, self._key = config, connection, query, key
        self._client = connection.client
        self._cached_offset, self._cached_bytes = 0, b""

    def __str__(self) -> str:
        """Return the URL, with the options that the operator has typed."""
        location = "/".join((self._config.location, *self._key.parts))
        return f"{location}?{self._query}" if self._query else location

    def __eq__(self, other: object) -> bool:
        """Compare the URLs."""
        return isinstance(other, BucketPath) and str(self) == str(other)

    def __hash__(self) -> int:
        """Hash the URL."""
        return hash(str(self))

    def __truediv__(self, name: str) -> BucketPath:
        """Return the path of an entry below this prefix."""
        return BucketPath(self._config, self._connection, self._query, self._key / name)

    @property
    def name(self) -> str:
        """The last part of the path."""
        return self._key.name

    def resolve(self) -> BucketPath:
        """Return this path with a URL that states every option, so that it does not depend on the environment."""
        query = urlencode({option: getattr(self._config, option) for option in _VARIABLES_BY_OPTION}, safe=":/[]")
        return BucketPath(self._config, self._connection, query, self._key)

    def has_object(self) -> bool:
        """Return whether this object exists."""
        # The response to a HEAD request has no error code, so a missing bucket would look like a missing object.
        with suppress(FileNotFoundError):
            self._fetch_range(0, 1)
            return True
        return False

    def read_bytes(self) -> bytes:
        """Return the whole object."""
        return self.read_version()[0]

    def read_version(self) -> tuple[bytes, str]:
        """Return the whole object and its ETag."""

        def get() -> tuple[bytes, str]:
            result = self._client.get(str(self._key))
            etag = result.meta["e_tag"] or ""
            return bytes(result.bytes()), etag

        return self._send(get)

    def read_range(self, offset: int, size: int) -> bytes:
        """Return as much of a byte range as the object has. This instance keeps the following bytes for later calls."""
        if offset < self._cached_offset or offset + size > self._cached_offset + len(self._cached_bytes):
            self._cached_offset, self._cached_bytes = offset, self._fetch_range(offset, max(size, READ_AHEAD_BYTES))
        return self._cached_bytes[offset - self._cached_offset : offset - self._cached_offset + size]

    def open(self, _mode: Literal["rb"]) -> io.BufferedIOBase:
        """Return a seekable reader of the object."""
        return _ObjectReader(self)

    def write_bytes(self, data: bytes) -> None:
        """Create or replace the object atomically and durably."""
        self._put(data, "overwrite")

    def write_version(self, data: bytes, etag: str | None) -> str:
        """Replace the version `etag` of the object, or create the object if `etag` is None. Returns the new ETag.

        After a refusal, the object shows the cause. It has these bytes if the response to an earlier attempt was lost.
        If it still has the version `etag`, the server has misread the condition.
        """
        for omits_quotes in (self._connection.omits_etag_quotes, not self._connection.omits_etag_quotes):
            mode: PutMode = "create" if etag is None else {"e_tag": etag.strip('"') if omits_quotes else etag}
            with suppress(FileExistsError, FileNotFoundError):
                new_etag = self._put(data, mode)
                if etag is not None:
                    self._connection.omits_etag_quotes = omits_quotes
                return new_etag
            try:
                stored_data, stored_etag = self.read_version()
            except FileNotFoundError as error:
                if etag is None:
                    continue
                message = f"{self} was deleted during the backup: check who may delete objects, and try again"
                raise BucketFailed(ExitCode.DATA_MISSING, message) from error
            if stored_data == data:
                return stored_etag
            if etag is None or stored_etag.strip('"') != etag.strip('"'):
                message = f"another backup has changed {self}: wait for it to finish, or name another prefix"
                raise BucketFailed(ExitCode.FOLDER_IN_USE, message)
        header = "If-None-Match" if etag is None else "If-Match"
        message = f"{self} cannot be written, because the server refuses the condition {header} although it holds"
        raise BucketFailed(ExitCode.CONFIG_INVALID, f"{message}: use a server that supports conditional writes")

    def delete(self) -> None:
        """Delete the object if it exists."""
        with suppress(FileNotFoundError):
            self._send(lambda: self._client.delete(str(self._key)))

    def list_objects(self) -> dict[str, int]:
        """Return the size of each object below this prefix, by its relative name."""
        objects = self._send(lambda: self._client.list(self._prefix).collect())
        return {str(PurePosixPath(entry["path"]).relative_to(self._key)): entry["size"] for entry in objects}

    def list_folders(self) -> list[BucketPath]:
        """Return the prefixes directly below this prefix."""
        prefixes = self._send(lambda: self._client.list_with_delimiter(self._prefix))["common_prefixes"]
        return [self / PurePosixPath(prefix).name for prefix in prefixes]

    @property
    def _prefix(self) -> str | None:
        return str(self._key) if self._key.parts else None

    def _fetch_range(self, offset: int, size: int) -> bytes:
        with suppress(RangePastEnd):
            return bytes(self._send(lambda: self._client.get_range(str(self._key), start=offset, length=size)))
        return b""

    def _put(self, data: bytes, mode: PutMode) -> str:
        # One request leaves no unfinished upload after a crash.
        return self._send(lambda: self._client.put(str(self._key), data, mode=mode, use_multipart=False))["e_tag"] or ""

    def _send[T](self, request: Callable[[], T]) -> T:
        """Run a request with retries. Raises `BucketFailed`, or an `OSError` that describes the object."""
        try:
            return self._connection.retries.run(translate_bucket_errors()(request))
        except FileNotFoundError, FileExistsError, RangePastEnd:
            raise
        except BucketUnsuitable as error:
            raise BucketFailed(ExitCode.CONFIG_INVALID, f"{self} cannot be used, because {error}") from error
        except OSError as error:
            if advice := _ADVICE_BY_CODE.get(code := find_error_code(error.__cause__)):
                raise BucketFailed(ExitCode.CONFIG_INVALID, f"{self} gives the error {code}: {advice}") from error
            message = f"{self} cannot be used ({error}): check the server and its URL, and try again"
            raise BucketFailed(ExitCode.UNREACHABLE, message) from error


class _ObjectReader(io.BufferedIOBase):
    def __init__(self, path: BucketPath) -> None:
        self._path, self._offset = path, 0

    def seek(self, offset: int, _whence: int = os.SEEK_SET, /) -> int:
        self._offset = offset
        return offset

    def read(self, size: int | None = -1, /) -> bytes:
        is_whole = size is None or size < 0
        data = self._path.read_bytes()[self._offset :] if is_whole else self._path.read_range(self._offset, size or 0)
        self._offset += len(data)
        return data


def parse_bucket_url(url: str) -> BucketPath:
    """Return the path for `s3://BUCKET/PREFIX?endpoint=URL&region=NAME`, without connecting. Raises `EngineStopped`.

    An omitted option comes from the environment. The endpoint has no default, because a guess could send the ledger to
    another provider's bucket of the same name.
    """
    location, _, query = url.partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    problem = ""
    if "@" in url or not options.keys() <= _VARIABLES_BY_OPTION.keys():
        problem = "it may have only the options endpoint and region, and credentials belong in the environment"
    for option, variables in _VARIABLES_BY_OPTION.items():
        if value := next(filter(None, map(os.environ.get, variables)), None):
            options.setdefault(option, value)
    if not problem and "endpoint" not in options:
        problem = f"it needs the server's URL: set {ENDPOINT_VARIABLE}, or add ?endpoint=URL"
    config = ColdHistoryConfig(location.rstrip("/"), options.get("endpoint"))
    config = config.__replace__(region=options.get("region", config.region))
    if problem := problem or next(list_cold_history_problems(config), ""):
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"the archive {redact_address(url)} is invalid: {problem}")
    return BucketPath(config, _Connection(config), query, PurePosixPath())
