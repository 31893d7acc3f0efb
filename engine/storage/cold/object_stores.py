"""Writes and reads objects in a folder or an S3-compatible bucket. Every failure is an `OSError`."""

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Final, Protocol

from engine.config import S3_SCHEME, ColdHistoryConfig
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import is_dir
from engine.storage.files import sync_folder, write_durably

LOG: Final = logging.getLogger(__name__)

OBJECT_TIMEOUT_S: Final = 60.0
"""Timeout for writing or reading a whole object."""
_CREDENTIAL_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
_ENDPOINT_VARIABLE: Final = "AWS_ENDPOINT_URL_S3"
_ERROR_CODE: Final = re.compile(r"<Code>(\w+)</Code>")


class ObjectStore(Protocol):
    """A place that keeps named objects. Its methods block, and any thread may call them."""

    def write(self, name: str, data: bytes) -> None:
        """Store an object durably."""

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return as much of a byte range as an object has. Raises `FileNotFoundError` if there is no such object."""


class FolderStore:
    """Keeps objects as files. It does not use obstore, because the files and their folders must be synced."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def write(self, name: str, data: bytes) -> None:
        """Store an object durably. The root is never created, because it may be a disk that is not mounted."""
        self._require_root()
        (self._root / name).parent.mkdir(parents=True, exist_ok=True)
        try:
            write_durably(self._root / name, data)
            for parent in Path(name).parent.parents:
                sync_folder(self._root / parent)
        except EngineStopped as error:
            raise OSError(f"a sync failed: {error.__cause__}") from error

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return a byte range of an object."""
        self._require_root()
        with (self._root / name).open("rb") as file:
            file.seek(offset)
            return file.read(size)

    def _require_root(self) -> None:
        if not is_dir(self._root):
            raise NotADirectoryError("the folder does not exist: create or mount it")


class BucketStore:
    """Keeps objects in an S3-compatible bucket."""

    def __init__(self, config: ColdHistoryConfig) -> None:
        """Set up the client without connecting. Raises `EngineStopped` if the environment has no valid credentials."""
        from obstore.store import S3Store  # noqa: PLC0415 - other replicas need not load the library

        key_id, secret = map(_read_credential, _CREDENTIAL_VARIABLES)
        require(
            bool(key_id and secret),
            ExitCode.CONFIG_INVALID,
            f"cold_history: {config.location} needs credentials: set {' and '.join(_CREDENTIAL_VARIABLES)}",
        )
        token = _read_credential("AWS_SESSION_TOKEN") or _read_credential("AWS_TOKEN")
        if os.environ.get(_ENDPOINT_VARIABLE, config.endpoint) != config.endpoint:
            LOG.warning(
                "%s is ignored, because `cold_history` has the endpoint %s", _ENDPOINT_VARIABLE, config.endpoint
            )
        bucket, _, prefix = config.location.removeprefix(S3_SCHEME).partition("/")
        self._readable_names: dict[tuple[Path, str], str] = {}
        """The object that was read last, per folder and type of file."""
        try:
            with _translate_errors():
                # The library takes every omitted option from the environment. All options that form an object's URL
                # are therefore given, because backups record only the place that cluster.yml names.
                self._bucket = S3Store(
                    bucket,
                    prefix=prefix.strip("/") or None,
                    config={"session_token": token} if token else None,
                    access_key_id=key_id,
                    secret_access_key=secret,
                    skip_signature=False,
                    region=config.region,
                    endpoint=str(config.endpoint),
                    aws_endpoint_url_s3=str(config.endpoint),
                    virtual_hosted_style_request=False,
                    s3_express=False,
                    checksum_algorithm="SHA256",  # Object Lock rejects an upload without a checksum.
                    client_options={"allow_http": True, "timeout": timedelta(seconds=OBJECT_TIMEOUT_S)},
                    retry_config={"max_retries": 2, "retry_timeout": timedelta(milliseconds=config.read_timeout_ms)},
                )
        except OSError as error:
            message = f"cold_history: {config.location} cannot be used ({error}): check the AWS_ environment variables"
            raise EngineStopped(ExitCode.CONFIG_INVALID, message) from error

    def write(self, name: str, data: bytes) -> None:
        """Store an object with one request, so that a crash leaves no unfinished upload."""
        with _translate_errors():
            self._bucket.put(name, data, use_multipart=False)

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return as much of a byte range as an object has."""
        try:
            data = self._read_range(name, offset, size)
        except PermissionError as error:
            # S3 denies access to a missing object unless the caller may list the bucket. Other objects show whether
            # the right to read was revoked instead.
            other_names = set(self._readable_names.values()) - {name}
            if other_names and not any(map(self._is_readable, other_names)):
                raise
            raise MissingOrForbidden(str(error)) from error
        self._readable_names[Path(name).parent, Path(name).suffix] = name
        return data

    def _read_range(self, name: str, offset: int, size: int) -> bytes:
        with suppress(_RangePastEnd), _translate_errors():
            return bytes(self._bucket.get_range(name, start=offset, length=size))
        return b""

    def _is_readable(self, name: str) -> bool:
        with suppress(PermissionError, FileNotFoundError):
            return bool(self._read_range(name, 0, 1))
        return False


class MissingOrForbidden(FileNotFoundError):
    """Raised if a bucket denies access to an object that is probably missing."""


class _RangePastEnd(OSError):
    """Raised if an object ends before the requested range starts."""


_ERRORS_BY_CODE: Final = {"AccessDenied": PermissionError, "InvalidRange": _RangePastEnd, "NoSuchBucket": OSError}
"""The exceptions for S3's error codes. A missing bucket is an outage, like a folder that is not mounted."""


def _read_credential(variable: str) -> str:
    """Return a variable without surrounding whitespace, such as a file's last line break. Raises `EngineStopped`."""
    value = os.environ.get(variable, "").strip()
    message = f"cold_history: {variable} contains a line break or another unprintable character: set it again"
    require(value.isprintable(), ExitCode.CONFIG_INVALID, message)
    return value


@contextmanager
def _translate_errors() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt, SystemExit:
        raise
    except BaseException as error:  # A panic in the library is not an `Exception`, and its class cannot be imported.
        text = str(error).partition("Debug source")[0]
        error_type: type[OSError] = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        if code := _ERROR_CODE.search(text):
            error_type = _ERRORS_BY_CODE.get(code[1], error_type)
        raise error_type(" ".join(text.split())[:500]) from error


def open_object_store(config: ColdHistoryConfig) -> ObjectStore:
    """Return the store that cluster.yml names. Raises `EngineStopped`."""
    return BucketStore(config) if config.location.startswith(S3_SCHEME) else FolderStore(Path(config.location))
