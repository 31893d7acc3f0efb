"""Reads the key ring of an archive, which decrypts the texts in its journals (`engine.storage.erasure`)."""

import logging
from collections.abc import Set
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.manifest import ArchiveManifest, read_manifest
from engine.storage.archive.paths import ArchivePath, read_file
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged

LOG: Final = logging.getLogger(__name__)


def read_keys(archive: ArchivePath, manifest: ArchiveManifest) -> KeyRing:
    """Return an archive's key ring. Raises `EngineStopped(DATA_DAMAGED)` if it is missing or damaged."""
    if not manifest.keys_fingerprint:
        return KeyRing()
    path = archive / KEYS_FILE
    try:
        return KeyRing.decode(read_file(path))
    except (FileNotFoundError, KeyRingDamaged) as error:
        message = (
            f"{path} is missing or damaged, so the archive's names, descriptions and metadata cannot be read: continue "
            "the backup, which writes the file again, or copy store/keys there from a replica's folder"
        )
        raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error


def require_keys(archive: ArchivePath, manifest: ArchiveManifest, used_trees: Set[bytes]) -> None:
    """Raise `EngineStopped(DATA_DAMAGED)` unless an archive's key ring is intact, and has the trees of its texts."""
    message = (
        f"{archive / KEYS_FILE} has lost keys, so some of the archive's names, descriptions and metadata are "
        "unreadable: let no earlier archive expire, follow the advice of `posting-engine describe`, and continue the "
        "backup"
    )
    require(used_trees <= read_keys(archive, manifest).trees.keys(), ExitCode.DATA_DAMAGED, message)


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
