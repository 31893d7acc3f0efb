"""Writes and reads objects in a folder or an S3-compatible bucket. Every failure is an `OSError`."""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

from engine.config import S3_SCHEME, ColdHistoryConfig
from engine.exit_codes import EngineStopped
from engine.host.paths import is_dir
from engine.storage.bucket_retries import BucketRetries
from engine.storage.buckets import ENDPOINT_VARIABLE, RangePastEnd, connect_bucket, translate_bucket_errors
from engine.storage.files import sync_folder, write_durably

LOG: Final = logging.getLogger(__name__)

QUICK_RETRIES_MAX: Final = 2
"""The retries of a replica's request. Its callers have short deadlines, and retry by themselves."""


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

    def __init__(self, config: ColdHistoryConfig, *, outlasts_outages: bool = False) -> None:
        """Set up the client without connecting. Raises `EngineStopped` if the environment has no valid credentials."""
        self._bucket = connect_bucket(config, "cold_history", 0 if outlasts_outages else QUICK_RETRIES_MAX)
        self._retries = BucketRetries(config.location) if outlasts_outages else None
        if os.environ.get(ENDPOINT_VARIABLE, config.endpoint) != config.endpoint:
            LOG.warning("%s is ignored, because `cold_history` has the endpoint %s", ENDPOINT_VARIABLE, config.endpoint)
        self._readable_names: dict[tuple[Path, str], str] = {}
        """The object that was read last, per folder and type of file."""

    def write(self, name: str, data: bytes) -> None:
        """Store an object with one request, so that a crash leaves no unfinished upload."""
        self._send(lambda: self._bucket.put(name, data, use_multipart=False))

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
        with suppress(RangePastEnd):
            return bytes(self._send(lambda: self._bucket.get_range(name, start=offset, length=size)))
        return b""

    def _send[T](self, request: Callable[[], T]) -> T:
        translated = translate_bucket_errors()(request)
        return translated() if self._retries is None else self._retries.run(translated)

    def _is_readable(self, name: str) -> bool:
        with suppress(PermissionError, FileNotFoundError):
            return bool(self._read_range(name, 0, 1))
        return False


class MissingOrForbidden(FileNotFoundError):
    """Raised if a bucket denies access to an object that is probably missing."""


def open_object_store(config: ColdHistoryConfig, *, outlasts_outages: bool = False) -> ObjectStore:
    """Return the store that cluster.yml names. Raises `EngineStopped`."""
    if config.location.startswith(S3_SCHEME):
        return BucketStore(config, outlasts_outages=outlasts_outages)
    return FolderStore(Path(config.location))
