"""Writes an archive to an S3-compatible bucket, in the layout that a folder has.

A bucket can neither append to an object nor lock it. Conditional writes replace both:

1. A block file is kept in memory, and each sync uploads it as a whole. The file ends after the first sync at which it
   has reached `choose_file_bytes`, so a continuous backup sends little data twice.
2. A new file gets a random suffix. A later backup extends a file only if the object has exactly the size that the
   manifest lists, and every upload names the version that it replaces.
3. The manifest is replaced only if it is still the version that this backup has read.

An object therefore only ever grows at its end, and every manifest lists bytes that never change. For example, two
backups read a manifest that lists 100 bytes of a file. The first uploads 200 bytes, so the second cannot upload its
150. If the second has started another file instead, only one of them can replace the manifest.

After a crash or a failed request, the archive is as its manifest describes it. The next backup deletes the files that
the manifest does not list, after it has replaced the manifest, because no other backup can commit them from then on.
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from engine.exit_codes import ExitCode, require
from engine.storage.archive.bucket_paths import BucketPath
from engine.storage.archive.manifest import (
    MANIFEST_FILE,
    ArchiveManifest,
    BlockFile,
    decode_manifest,
    encode_manifest,
    name_group_folder,
)

FILE_BYTES_MAX: Final = 16 << 20
FILE_BYTES_MIN: Final = 256 << 10
MANIFEST_BYTES_PER_FILE: Final = 64


def choose_file_bytes(file_count: int) -> int:
    """Return the size from which a synced file is not extended.

    Each commit uploads the last file and the manifest, which lists every file. Their sum is smallest if both are equal.
    """
    return max(FILE_BYTES_MIN, MANIFEST_BYTES_PER_FILE * file_count)


class GrowingObject:
    """A block file in a bucket. Implements `engine.storage.archive.writer.AppendFile`."""

    def __init__(self, path: BucketPath, data: bytes, etag: str | None, finished_bytes: int) -> None:
        self._path, self._data, self._etag, self._finished_bytes = path, bytearray(data), etag, finished_bytes
        self._uploaded_bytes = len(data)

    @property
    def is_finished(self) -> bool:
        """Whether further blocks belong in a new file."""
        return self._uploaded_bytes >= self._finished_bytes

    def write(self, data: memoryview) -> None:
        """Append bytes in memory."""
        self._data += data

    def sync(self) -> None:
        """Upload the file if it has grown. Raises `BucketFailed`."""
        if len(self._data) > self._uploaded_bytes:
            self._etag = self._path.write_version(bytes(self._data), self._etag)
            self._uploaded_bytes = len(self._data)

    def close(self) -> None:
        """Do nothing, because the file holds no resources."""


class BucketTarget:
    """An archive in a bucket that is open for writing. Implements `engine.storage.archive.writer.ArchiveTarget`."""

    file_bytes_max = FILE_BYTES_MAX

    def __init__(self, root: BucketPath) -> None:
        self._root, self._manifest_data = root, b""
        self._etag: str | None = None
        self._sizes = dict[str, int]()
        """The size of each object at the time of `read_manifest`."""

    def read_manifest(self) -> ArchiveManifest | None:
        """Return the manifest, or None if the prefix is empty. Raises `EngineStopped`."""
        self._manifest_data, self._etag = b"", None
        with suppress(FileNotFoundError):
            self._manifest_data, self._etag = (self._root / MANIFEST_FILE).read_version()
        self._sizes = self._root.list_objects()
        if self._etag is not None:
            return decode_manifest(self._manifest_data, self._root / MANIFEST_FILE)
        advice = "name an unused prefix, or add --keep if earlier backups had that option"
        is_empty = not any(self._sizes.values())  # A provider's console creates a folder as an object without bytes.
        require(is_empty, ExitCode.REFUSED, f"{self._root} holds other objects, and no archive: {advice}")
        return None

    def measure_file(self, group: int, name: str) -> int:
        """Return the size of a block file, or -1 if it is missing."""
        return self._sizes.get(f"{name_group_folder(group)}/{name}", -1)

    def reopen_file(self, group: int, block_file: BlockFile, file_count: int) -> GrowingObject | None:
        """Return a group's last file, or None if it must not be extended."""
        if block_file.bytes >= (finished_bytes := choose_file_bytes(file_count)):
            return None
        path = self._root / name_group_folder(group) / block_file.name
        data, etag = path.read_version()
        return GrowingObject(path, data, etag, finished_bytes) if len(data) == block_file.bytes else None

    def create_file(self, group: int, name: str, file_count: int) -> tuple[str, GrowingObject]:
        """Return a new file, after its name."""
        path = self._root / name_group_folder(group) / f"{name}-{secrets.token_hex(6)}"
        return path.name, GrowingObject(path, b"", None, choose_file_bytes(file_count))

    def write_manifest(self, manifest: ArchiveManifest) -> None:
        """Replace the manifest, and delete the block files of interrupted backups. Raises `BucketFailed`."""
        if (data := encode_manifest(manifest)) == self._manifest_data:
            return
        old_data, path = self._manifest_data, self._root / MANIFEST_FILE
        self._manifest_data, self._etag = data, path.write_version(data, self._etag)
        # Another backup can have stored an equal manifest without new blocks, and then begun the unlisted files.
        if self._sizes and old_data and _list_parts(decode_manifest(old_data, path)) == _list_parts(manifest):
            self._sizes = {}
        if unlisted := {name for name in self._sizes if name.partition("/")[2].startswith("blocks-")}:
            for group in manifest.groups:
                unlisted -= {f"{name_group_folder(group.group)}/{part.name}" for part in group.parts}
        self._sizes = {}
        for name in sorted(unlisted):
            (self._root / name).delete()

    def update_file(self, name: str, change: Callable[[bytes], bytes]) -> None:
        """Replace an object unless another backup has replaced it meanwhile. Raises `BucketFailed`."""
        data, etag = b"", None
        with suppress(FileNotFoundError):
            data, etag = (self._root / name).read_version()
        (self._root / name).write_version(change(data), etag)

    def close(self) -> None:
        """Do nothing, because a bucket has no lock."""


def _list_parts(manifest: ArchiveManifest) -> list[tuple[BlockFile, ...]]:
    return [group.parts for group in manifest.groups]
