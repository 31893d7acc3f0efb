"""Offline tools for a stopped replica's log: verify it against the ledger store, or create it after a restore."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import is_dir, is_file, list_matching
from engine.replication.raft.boot import CONVERSION_FOLDER, LOG_FOLDER, SEGMENT_FILES, require_log_covers_store
from engine.replication.raft.identity import (
    IDENTITY_FILE,
    DiskFiles,
    KnownPeer,
    decode_identity,
    encode_identity,
    make_identity,
)
from engine.replication.transport.messages import FEATURE_TAG_COUNT
from engine.replication.wal.disk import BytesLike, Disk
from engine.replication.wal.recovery import open_segmented_log, recover
from engine.replication.wal.segment_format import SEGMENT_HEADER_BYTES, decode_segment_header
from engine.replication.wal.segment_format import LogOwner as LogIdentity
from engine.replication.wal.segments import SEGMENT_BYTES_DEFAULT, SegmentFiles


class LogReport(NamedTuple):
    """The index range and term found by inspecting a replica's log."""

    first_index: int
    """The lowest log index still in the log. The ledger store has already applied all earlier records."""
    last_index: int
    term: int


class ReadOnlyDisk(Disk):
    """A `Disk` that ignores all writes, so that recovery can inspect a log without changing it."""

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open the file read-only."""
        try:
            return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            message = f"cannot read {path} ({error.strerror}); give this user access to it"
            raise EngineStopped(ExitCode.FAILED, message) from error

    def pwrite(self, descriptor: int, buffers: Sequence[BytesLike], offset: int) -> None:
        """Ignore the write."""

    def sync(self, descriptor: int) -> None:
        """Ignore the file sync."""

    def sync_folder(self, folder: Path) -> None:
        """Ignore the folder sync."""

    def remove(self, path: Path) -> None:
        """Leave the file in place."""


def inspect_log(folder: Path, applied_index: int) -> LogReport:
    """Verify every record in a replica's `log` folder without changing it. `applied_index` comes from the store.

    No other process may have the folder open. Raises `EngineStopped` with DATA_DAMAGED for corrupt bytes, or with
    DATA_MISSING if segments are missing or the log does not cover `applied_index`.
    """
    records = records_folder(folder)
    segments = list_matching(records, SEGMENT_FILES)
    require(
        bool(segments) or applied_index == 0,
        ExitCode.DATA_MISSING,
        f"{records} holds no segment of the log, and the store has applied record {applied_index}: restore the log's "
        "folder, or replace this replica",
    )
    if not segments:
        return LogReport(1, 0, 0)
    report = _inspect_segments(records, segments[-1])
    if not _is_installing(folder):
        require_log_covers_store(report.first_index - 1, report.last_index, applied_index)
    return report


def is_unused(folder: Path) -> bool:
    """Return whether a replica's `log` folder is as good as new: it never held a record or belonged to a Raft voter.

    Raises `EngineStopped` if the folder is damaged.
    """
    path = folder / IDENTITY_FILE
    if not is_file(path):
        return not any(folder.rglob(SEGMENT_FILES))
    identity = decode_identity(path.read_bytes())
    return not (identity.voter or identity.installing) and inspect_log(folder, 0).last_index == 0


def records_folder(folder: Path) -> Path:
    """Return the folder that holds a replica's log segment files, even if `convert_to_raft_log` has not finished."""
    if list_matching(folder, SEGMENT_FILES) and not is_file(folder / IDENTITY_FILE):
        return folder
    return next(filter(is_dir, (folder / LOG_FOLDER, folder.with_name(CONVERSION_FOLDER))), folder)


def _inspect_segments(records: Path, newest: Path) -> LogReport:
    header = decode_segment_header(newest.read_bytes()[:SEGMENT_HEADER_BYTES])
    if header is None:
        message = f"the header of {newest} is damaged; nothing was changed: restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, message)
    files = SegmentFiles(ReadOnlyDisk(), records, header.identity, SEGMENT_BYTES_DEFAULT)
    try:
        recovered_log = recover(files)
    finally:
        files.close()
    return LogReport(recovered_log.index.base_index + 1, recovered_log.index.last_index, recovered_log.term)


def _is_installing(folder: Path) -> bool:
    """Return whether a snapshot installation was interrupted, in which case the log and the store may disagree."""
    path = folder / IDENTITY_FILE
    return is_file(path) and decode_identity(path.read_bytes()).installing is not None


# Creating the logs of a restored group. Each log is empty and starts after the store's last applied record.

NO_VOTE: Final = None
"""The Raft vote stored in a log restored from backup: none, because the group has not yet held an election."""


def create_restored_logs(
    cluster: str,
    group: int,
    folders: Mapping[str, Path],
    members: Sequence[str],
    log_index: int,
    term: int,
    *,
    now_ns: int,
) -> None:
    """Create an empty log that starts after `log_index` for some or all `members` of a restored group.

    The incarnations derive from the new cluster id, so that logs created on different machines know each other.

    Each folder must be new and empty, and must not be used before this function returns. Raises `EngineStopped`.
    """
    disk = Disk()
    identities = {
        name: make_identity(
            cluster, group, name, now_ns=now_ns, nonce=blake3(f"{cluster}/{group}/{name}".encode()).digest(16)
        )
        for name in members
    }
    for name, folder in folders.items():
        disk.make_folder(folder)
        log = open_segmented_log(folder / LOG_FOLDER, LogIdentity(cluster, group, name), disk=disk)
        try:
            log.reset(log_index, term)
            log.save_vote(term, NO_VOTE)
        finally:
            log.close()
        peers = {
            peer: KnownPeer(identity.incarnation, identity.made_at_ns, FEATURE_TAG_COUNT)
            for peer, identity in identities.items()
            if peer != name
        }
        own_identity = msgspec.structs.replace(identities[name], voter=True, peers=peers)
        DiskFiles(disk, folder, asyncio.to_thread).replace_file(IDENTITY_FILE, encode_identity(own_identity))
