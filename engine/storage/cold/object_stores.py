"""Writes and reads objects in a folder or an S3-compatible bucket. Every failure is an `OSError`."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Final, Protocol

from engine.config import S3_SCHEME, ColdHistoryConfig
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.files import sync_folder, write_durably

OBJECT_TIMEOUT_S: Final = 60.0
"""Timeout for writing or reading a whole object."""
_CREDENTIAL_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


class ObjectStore(Protocol):
    """A place that keeps named objects. Its methods block, and any thread may call them."""

    def write(self, name: str, data: bytes) -> None:
        """Store an object durably."""

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return a byte range of an object. Raises `FileNotFoundError` if there is no such object."""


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
        if not self._root.is_dir():
            raise NotADirectoryError("the folder does not exist: create or mount it")


class BucketStore:
    """Keeps objects in an S3-compatible bucket."""

    def __init__(self, config: ColdHistoryConfig) -> None:
        """Set up the client without connecting. Raises `EngineStopped` if the environment has no credentials."""
        from obstore.store import S3Store  # noqa: PLC0415 - other replicas need not load the library

        key_id, secret = (os.environ.get(variable, "") for variable in _CREDENTIAL_VARIABLES)
        require(
            bool(key_id and secret),
            ExitCode.CONFIG_INVALID,
            f"cold_history: {config.location} needs credentials: set {' and '.join(_CREDENTIAL_VARIABLES)}",
        )
        bucket, _, prefix = config.location.removeprefix(S3_SCHEME).partition("/")
        self._bucket = S3Store(
            bucket,
            prefix=prefix.strip("/") or None,
            access_key_id=key_id,
            secret_access_key=secret,
            region=config.region,
            endpoint=str(config.endpoint),
            client_options={"allow_http": True, "timeout": timedelta(seconds=OBJECT_TIMEOUT_S)},
            retry_config={"max_retries": 2, "retry_timeout": timedelta(milliseconds=config.read_timeout_ms)},
        )

    def write(self, name: str, data: bytes) -> None:
        """Store an object with one request, so that a crash leaves no unfinished upload."""
        with _translate_errors():
            self._bucket.put(name, data, use_multipart=False)

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Return a byte range of an object."""
        with _translate_errors():
            return bytes(self._bucket.get_range(name, start=offset, length=size))


@contextmanager
def _translate_errors() -> Iterator[None]:
    from obstore.exceptions import BaseError  # noqa: PLC0415 - as above

    try:
        yield
    except (BaseError, OSError) as error:
        summary = " ".join(str(error).partition("Debug source")[0].split())[:500]
        raise (FileNotFoundError if isinstance(error, FileNotFoundError) else OSError)(summary) from error


def open_object_store(config: ColdHistoryConfig) -> ObjectStore:
    """Return the store that cluster.yml names. Raises `EngineStopped`."""
    return BucketStore(config) if config.location.startswith(S3_SCHEME) else FolderStore(Path(config.location))
