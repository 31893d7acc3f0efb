"""Judging a stopped replica's log offline: every record's checksum, where it ends, and whether the store fits it."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.raft.boot import LOG_FOLDER, require_fit
from engine.replication.raft.identity import (
    IDENTITY_FILE,
    KNOWS,
    DiskFiles,
    Peer,
    decode_identity,
    encode_identity,
    make_identity,
)
from engine.replication.wal.disk import Bytes, Disk
from engine.replication.wal.recovery import recover
from engine.replication.wal.segment_format import SEGMENT_HEADER_BYTES, decode_segment_header
from engine.replication.wal.segment_format import Identity as LogIdentity
from engine.replication.wal.segmented_log import SegmentedLog
from engine.replication.wal.segments import SEGMENT_BYTES_DEFAULT, SegmentFiles

SEGMENT_FILES: Final = "segment-*"


class LogReport(NamedTuple):
    """What the log of a replica holds."""

    first_index: int
    """The first log index still in it; everything below is in the store."""
    last_index: int
    term: int
    dropped_records: int
    """Sound records behind its end that no sync had confirmed: the next start drops them."""


class LookingDisk(Disk):
    """Reads, and leaves everything as it is: recovery's own writes are for a log that goes on."""

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open for reading."""
        try:
            return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            words = f"cannot read {path} ({error.strerror}); give this user access to it"
            raise EngineStopped(ExitCode.FAILED, words) from error

    def pwrite(self, descriptor: int, buffers: Sequence[Bytes], offset: int) -> None:
        """Write nothing."""

    def sync(self, descriptor: int) -> None:
        """Sync nothing."""

    def sync_folder(self, folder: Path) -> None:
        """Sync nothing."""

    def remove(self, path: Path) -> None:
        """Remove nothing."""


def inspect_log(folder: Path, applied_index: int) -> LogReport:
    """Read a replica's `log` folder through, whichever kind of log it is; `applied_index` is its store's.

    Raises `EngineStopped`: DATA_DAMAGED for bytes that are not what they were, DATA_MISSING for segments that are not
    there, or a log that does not reach the store. No process may have the folder open. Nothing is changed.
    """
    records = records_folder(folder)
    segments = sorted(records.glob(SEGMENT_FILES))
    require(
        bool(segments) or applied_index == 0,
        ExitCode.DATA_MISSING,
        f"{records} holds no segment of the log, and the store has applied record {applied_index}: restore the log's "
        "folder, or replace this replica",
    )
    if not segments:
        return LogReport(1, 0, 0, 0)
    report = _read(records, segments[-1])
    if not _is_installing(folder):
        require_fit(report.first_index - 1, report.last_index, applied_index)
    return report


def is_unused(folder: Path) -> bool:
    """Whether a replica's `log` folder is of one that never had a vote nor a record: another start would begin as this
    one did. Raises `EngineStopped` for what is damaged."""
    path = folder / IDENTITY_FILE
    if not path.is_file():
        return not any(folder.rglob(SEGMENT_FILES))
    identity = decode_identity(path.read_bytes())
    return not (identity.voter or identity.installing) and inspect_log(folder, 0).last_index == 0


def records_folder(folder: Path) -> Path:
    """Return where a replica's `log` folder has its segments: that of a group of one has nothing else."""
    return folder / LOG_FOLDER if (folder / LOG_FOLDER).is_dir() else folder


def _read(records: Path, newest: Path) -> LogReport:
    header = decode_segment_header(newest.read_bytes()[:SEGMENT_HEADER_BYTES])
    if header is None:
        words = f"the header of {newest} is damaged; nothing was changed: restore or replace this replica"
        raise EngineStopped(ExitCode.DATA_DAMAGED, words)
    files = SegmentFiles(LookingDisk(), records, header.identity, SEGMENT_BYTES_DEFAULT)
    try:
        found = recover(files)
    finally:
        files.close()
    return LogReport(found.index.base_index + 1, found.index.last_index, found.term, found.dropped.records)


def _is_installing(folder: Path) -> bool:
    """Return whether a snapshot was being installed: until that is finished, log and store need not fit."""
    path = folder / IDENTITY_FILE
    return path.is_file() and decode_identity(path.read_bytes()).installing is not None


# The logs of a group that begins with a restored store: empty, behind the record at which the store stands.

NOBODY: Final = None
"""Whom a replica has voted for: the new group has had no election."""


def begin_logs(
    cluster: str, group: int, folders: Mapping[str, Path], log_index: int, term: int, *, now_ns: int
) -> None:
    """Begin the logs of all replicas of a group, each in its new, empty folder, which must not be used before this
    returns. Raises `EngineStopped`."""
    disk = Disk()
    identities = {name: make_identity(cluster, group, name, now_ns=now_ns) for name in folders}
    for name, folder in folders.items():
        disk.make_folder(folder)
        records = folder if len(folders) == 1 else folder / LOG_FOLDER
        log = SegmentedLog.open(records, LogIdentity(cluster, group, name), disk=disk)
        try:
            log.reset(log_index, term)
            log.save_vote(term, NOBODY)
        finally:
            log.close()
        if len(folders) > 1:  # a log without peers needs no more than its segments
            peers = {
                one: Peer(its.incarnation, its.made_at_ns, len(KNOWS)) for one, its in identities.items() if one != name
            }
            own = msgspec.structs.replace(identities[name], voter=True, peers=peers)
            DiskFiles(disk, folder, asyncio.to_thread).replace_file(IDENTITY_FILE, encode_identity(own))
