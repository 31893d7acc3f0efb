"""Defines the layout and the manifest of an archive, which holds the journals of all groups of one cluster.

An archive is a folder, or a prefix in a bucket (`paths.py`).

``archive.json``
    The manifest, which is replaced atomically. Data that it does not list is ignored. Copy it last when copying an
    archive.
``group-N/blocks-000001`` and so on
    The journal of group N: its blocks and packs in sequence (`block_files.py`). Only the last file grows.
``group-N/cold-objects`` and ``cold-history.yml``
    The objects that precede the group's first block file, and their location (`cold_prefix.py`). A complete archive
    has neither file.
``group-N/tail``
    The last log records of a group that lost its majority (`tail.py`).
``keys`` and ``key-parts/``
    The key ring that decrypts the texts (`keys.py`). It is replaced before the manifest, and never regains a key.
``secure``
    Present if the cluster uses TLS, so that a restored cluster also requires it. This is not a manifest field, because
    readers reject a manifest with unknown fields.
``lock``
    Locked while a backup writes to a folder.
"""

import calendar
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.archive.paths import ArchivePath, has_file, list_entries
from engine.storage.files import write_durably
from engine.storage.journal.block import GENESIS_HASH

MANIFEST_FILE: Final = "archive.json"
SECURE_FILE: Final = "secure"
COLD_LOCATION_FILE: Final = "cold-history.yml"
MANIFEST_VERSION: Final = 1


class BlockFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One file of journal blocks in an archive."""

    name: str
    bytes: int
    """The number of committed bytes in the file. Any bytes after them come from an interrupted backup."""


class ColdReference(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Identifies the first part of a journal, which the archive leaves in cold storage."""

    digest: str
    """The BLAKE3 digest of the file that lists the objects."""
    log_index: int
    """The log index of the last cold block. `position` and `hash` describe the same block."""
    position: int
    hash: str


class ArchivedGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The manifest's description of one group's archived journal, which is complete from the first block."""

    group: int
    parts: tuple[BlockFile, ...] = ()
    log_index: int = 0
    """The Raft log index of the last archived journal block. `term`, `position` and `hash` describe the same block."""
    term: int = 0
    position: int = 0
    """The journal position after the last archived row."""
    hash: str = GENESIS_HASH.hex()
    first_ns: int = 0
    """The timestamp of the first archived block."""
    last_ns: int = 0
    ahead: tuple[tuple[int, int], ...] = ()
    """Time spans, as (start, end), within which a standby cannot stop consistently.

    During each span, this group had already applied two-phase commit steps that depend on another group's log record.
    That group's faster clock dated the record at the span's end. The spans are ascending and disjoint.
    """
    path: tuple[int, ...] = ()
    """For a group that resharding added, the groups from which it descends, oldest first and ending with itself.

    Its journal consists of their journals in that order (`engine.core.reshard_history`).
    """
    own_ns: int = 0
    """For a group that resharding added, the time of the cutover that gave it accounts."""
    cold: ColdReference | None = None
    """The cold blocks that precede `parts`, if there are any. `ahead` omits their spans."""
    uses_packs: bool = False
    """Whether the files may hold packs (`engine.storage.journal.packs.enables_packs`)."""
    keys_fingerprint: str = ""
    """The fingerprint of the archive's key ring at the last commit, or empty if there is none. All groups share it."""


class ArchiveManifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The list of an archive's contents: the cluster id and the archived journal of each group."""

    cluster_id: str
    groups: tuple[ArchivedGroup, ...] = ()
    """The archived groups in ascending order. Empty until the first backup completes."""
    version: int = MANIFEST_VERSION

    @property
    def first_ns(self) -> int:
        """The earliest time at which every group's journal had started."""
        return max((group.first_ns for group in self.groups), default=0)

    @property
    def last_ns(self) -> int:
        """The latest time up to which every group's journal is archived."""
        return min((group.last_ns for group in self.groups), default=0)

    @property
    def keys_fingerprint(self) -> str:
        """The fingerprint of the key ring, or empty if the archive has none."""
        return self.groups[0].keys_fingerprint if self.groups else ""

    @property
    def refers_to_cold_storage(self) -> bool:
        """Whether a restore needs objects in cold storage."""
        return any(group.cold is not None for group in self.groups)

    def with_groups_serving_at(self, time_ns: int) -> ArchiveManifest:
        """Return a copy of the backup manifest without the groups that owned no accounts yet at `time_ns`."""
        return self.with_groups([group.group for group in self.groups if group.own_ns <= time_ns])

    def with_groups(self, groups: Collection[int]) -> ArchiveManifest:
        """Return a copy of the manifest that lists only the given groups."""
        return msgspec.structs.replace(self, groups=tuple(group for group in self.groups if group.group in groups))

    def first_unknown_group(self, known_groups: Collection[int]) -> ArchivedGroup | None:
        """Return the earliest group that resharding added and that is not in `known_groups`, or None if there
        is none.
        """
        added_groups = [group for group in self.groups if group.path and group.group not in known_groups]
        return min(added_groups, key=lambda group: group.own_ns, default=None)

    def last_consistent_time(self, time_ns: int) -> int:
        """Return the latest time up to `time_ns` to which all groups can be restored consistently.

        At that time, no group had applied a two-phase commit step that depends on a later log record of another group.
        The result is before `first_ns` if there is no such time.
        """
        while True:
            spans = (span for group in self.groups for span in group.ahead)
            first_ns = min((start_ns for start_ns, end in spans if start_ns <= time_ns < end), default=None)
            if first_ns is None:
                return time_ns
            time_ns = first_ns - 1


class _SealedManifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of the manifest file: the encoded manifest and its BLAKE3 digest."""

    blake3: str
    archive: msgspec.Raw


def is_archive(folder: ArchivePath) -> bool:
    """Return whether a folder contains an archive manifest."""
    return has_file(folder / MANIFEST_FILE)


def is_secure(folder: ArchivePath) -> bool:
    """Return whether the archived cluster used TLS."""
    return has_file(folder / SECURE_FILE)


def read_manifest(folder: ArchivePath) -> ArchiveManifest:
    """Read and verify an archive's manifest. Raises `EngineStopped`."""
    path = folder / MANIFEST_FILE
    require(has_file(path), ExitCode.DATA_MISSING, f"{folder} holds no archive: name the folder given to `backup`")
    try:
        return decode_manifest(path.read_bytes(), path)
    except OSError as error:
        raise _build_manifest_error(path, str(error)) from error


def decode_manifest(data: bytes, path: ArchivePath) -> ArchiveManifest:
    """Decode and verify the contents of the manifest file at `path`. Raises `EngineStopped`."""
    try:
        sealed_manifest = msgspec.json.decode(data, type=_SealedManifest)
        if sealed_manifest.blake3 == blake3(sealed_manifest.archive).hexdigest():
            return msgspec.json.decode(sealed_manifest.archive, type=ArchiveManifest)
        reason = "its digest does not match"
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        reason = str(error)
    raise _build_manifest_error(path, reason)


def _build_manifest_error(path: ArchivePath, reason: str) -> EngineStopped:
    message = f"{path} is damaged or was written by a later version ({reason}): use another copy"
    return EngineStopped(ExitCode.DATA_DAMAGED, message)


def encode_manifest(manifest: ArchiveManifest) -> bytes:
    """Return the contents of a manifest file."""
    data = msgspec.json.encode(manifest)
    return msgspec.json.encode(_SealedManifest(blake3(data).hexdigest(), msgspec.Raw(data)))


def write_manifest(folder: Path, manifest: ArchiveManifest) -> None:
    """Replace the manifest in a local folder atomically and durably."""
    write_durably(folder / MANIFEST_FILE, encode_manifest(manifest))


def append_span(spans: tuple[tuple[int, int], ...], new_span: tuple[int, int] | None) -> tuple[tuple[int, int], ...]:
    """Append a time span to a sorted tuple of spans, merging it with the last span if the two overlap.

    The new span must not start before any existing span.
    """
    if new_span is None:
        return spans
    if spans and new_span[0] <= spans[-1][1]:
        return (*spans[:-1], (spans[-1][0], max(spans[-1][1], new_span[1])))
    return (*spans, new_span)


def name_group_folder(group: int) -> str:
    """Return the name of the folder that holds one group's files."""
    return f"group-{group}"


def group_folder(archive: ArchivePath, group: int) -> ArchivePath:
    """Return the folder that holds one group's files within an archive."""
    return archive / name_group_folder(group)


# A folder may hold several archives of one cluster, each named after the time at which it was started.
#
# Each archive covers the whole journal, because a restore needs all of it. An older archive therefore offers no
# additional points in time, only an independent copy of the blocks that it holds.

NS_PER_S: Final = 10**9
ARCHIVE_NAME_FORMAT: Final = "%Y-%m-%dT%H%M%SZ"


def list_archives(folder: ArchivePath) -> dict[ArchivePath, int]:
    """Return the archives inside a folder, oldest first, each with its start time in ns UTC."""
    archives = {}
    for path in list_entries(folder):
        try:
            started_at = time.strptime(path.name, ARCHIVE_NAME_FORMAT)
        except ValueError:
            continue
        if is_archive(path):
            archives[path] = calendar.timegm(started_at) * NS_PER_S
    return archives


def newest_archive(folder: ArchivePath) -> ArchivePath:
    """Return `folder` if it is an archive, and otherwise its newest archive that has a completed backup.

    Raises `EngineStopped`.
    """
    if is_archive(folder):
        return folder
    return next((archive for archive in reversed(list_archives(folder)) if read_manifest(archive).groups), folder)
