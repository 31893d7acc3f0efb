"""Reads the key ring of an archive, which decrypts the texts in its journals (`engine.storage.erasure`)."""

import logging
from collections.abc import Callable, Set
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import cache
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import ArchiveManifest, read_manifest
from engine.storage.archive.paths import ArchivePath, list_entries, read_file
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_parts import PARTS_FOLDER, PartStarts, join_parts
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged

LOG: Final = logging.getLogger(__name__)

PARALLEL_READS: Final = 16


def read_keys(archive: ArchivePath, manifest: ArchiveManifest) -> KeyRing:
    """Return an archive's key ring. Raises `EngineStopped(DATA_DAMAGED)` if it is missing or damaged."""
    return read_key_parts(archive, manifest)[0]


def read_key_parts(archive: ArchivePath, manifest: ArchiveManifest) -> tuple[KeyRing, PartStarts]:
    """Return the result of `read_keys` together with the ring's division."""
    if not manifest.keys_fingerprint:
        return KeyRing(), {}
    path = archive / KEYS_FILE
    try:
        return join_parts(read_file(path), build_part_reader(archive))
    except (FileNotFoundError, KeyRingDamaged) as error:
        message = (
            f"{path} is missing or damaged, or one of its parts is, so the archive's names, descriptions and metadata "
            "cannot be read: continue the backup, which writes the file again, or copy store/keys there from a "
            "replica's folder"
        )
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error


def list_key_parts(archive: ArchivePath) -> list[str]:
    """Return the names in an archive's folder of key parts. Raises `OSError` or `EngineStopped`."""
    folder = archive / PARTS_FOLDER
    return [entry.name for entry in list_entries(folder)] if isinstance(folder, Path) else list(folder.list_objects())


def build_part_reader(archive: ArchivePath) -> Callable[[str], bytes]:
    """Return a function that reads a key part. In a bucket, its first call fetches all parts concurrently."""
    folder = archive / PARTS_FOLDER

    @cache
    def fetch_all() -> dict[str, Future[bytes]]:
        with ThreadPoolExecutor(PARALLEL_READS) as pool:
            names = [] if isinstance(folder, Path) else list_key_parts(archive)
            return {name: pool.submit(copy_context().run, read_file, folder / name) for name in names}

    return lambda name: fetch_all().pop(name).result() if name in fetch_all() else read_file(folder / name)


def require_keys(archive: ArchivePath, manifest: ArchiveManifest, used_trees: Set[bytes]) -> None:
    """Raise `EngineStopped(DATA_DAMAGED)` unless an archive's key ring is intact, and has the trees of its texts."""
    message = (
        f"{archive / KEYS_FILE} has lost keys, so some of the archive's names, descriptions and metadata are "
        "unreadable: let no earlier archive expire, follow the advice of `posting-engine describe`, and continue the "
        "backup"
    )
    require(not read_keys(archive, manifest).select_lost(used_trees), ExitCode.DATA_DAMAGED, message)


def copy_keys(archive: ArchivePath, store_folder: Path) -> None:
    """Add an archive's keys to a closed store. Damaged keys cause only a warning, because balances need none."""
    try:
        ring = read_keys(archive, read_manifest(archive))
    except EngineStopped as error:
        if error.code is not ExitCode.DATA_DAMAGED:
            raise
        LOG.warning("%s", error)
        return
    store_folder.mkdir(exist_ok=True)
    KeyFile(store_folder).merge(ring)
