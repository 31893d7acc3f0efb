"""Opens a replica's Raft log, and checks its owner, its integrity and its consistency with the ledger store.

Two dangerous states are refused. A replica with a trimmed log and no store could become leader while missing applied
state. A replica with a store and a wiped log could vote twice in the same term. See PySyncObj flaw 9 in
`engine.replication.raft`.
"""

import asyncio
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists, list_matching
from engine.replication.interface import ComparedClock, KnownAddresses
from engine.replication.raft.identity import (
    IDENTITY_FILE,
    DiskFiles,
    Membership,
    ReplicaIdentity,
    RunBlocking,
    decode_identity,
    encode_identity,
    make_identity,
    make_replacement,
)
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.voters import VoterSet, read_voters
from engine.replication.wal.disk import Disk
from engine.replication.wal.recovery import open_segmented_log
from engine.replication.wal.segment_format import LogOwner as LogIdentity
from engine.replication.wal.segmented_log import SegmentedLog
from engine.replication.wal.segments import SEGMENT_BYTES_DEFAULT
from engine.replication.worker import ThreadWorker, Worker

LOG_FOLDER: Final = "records"


class ReplicaPlacement(NamedTuple):
    """Identifies a replica by cluster, group and name, and lists the members of its group."""

    cluster: str
    """The cluster id, as 32 hexadecimal digits."""
    group: int
    replica: str
    members: tuple[str, ...]
    """All replicas that cluster.yml lists for the group, including this one."""


class HostEnvironment(NamedTuple):
    """The disk, threads, clocks and randomness that the Raft log uses. Simulation tests substitute their own."""

    disk: Disk
    make_worker: Callable[[], Worker]
    run_blocking: RunBlocking
    now: Callable[[], float]
    """Returns monotonic time in seconds. PySyncObj is configured to read the same clock."""
    wall_ns: Callable[[], int]
    rng: random.Random
    segment_bytes: int = SEGMENT_BYTES_DEFAULT
    clock: ComparedClock | None = None
    """The clock to compare with the peers' clocks, or None to skip the comparison."""
    addresses: KnownAddresses | None = None
    """The service addresses to exchange with peers, or None to exchange none."""


class OpenedLog(NamedTuple):
    """The opened and validated on-disk state of a replica's Raft log."""

    wal: PySyncObjLog
    membership: Membership
    voters: VoterSet | None
    files: DiskFiles


def real_environment() -> HostEnvironment:
    """Return the real disk, clocks and random source. Call this on the running event loop."""
    return HostEnvironment(
        Disk(),
        lambda: ThreadWorker(asyncio.get_running_loop()),
        asyncio.to_thread,
        time.monotonic,
        time.time_ns,
        random.Random(),
    )


def prepare_replacement(placement: ReplicaPlacement, folder: Path) -> None:
    """Mark an empty folder as the replacement for a replica that lost its disk.

    Run this once, offline, before the first start on the new disk, with the same `folder` that `RaftLog` receives. The
    peers accept the replacement and refuse the lost folder from then on. The replacement votes only after a leader has
    promoted it. Raises `EngineStopped(REFUSED)` if the folder is in use.
    """
    disk = Disk()
    disk.make_folder(folder)
    files = DiskFiles(disk, folder, asyncio.to_thread)
    make_replacement(files, placement.cluster, placement.group, placement.replica, time.time_ns())


def open_log(
    placement: ReplicaPlacement,
    folder: Path,
    applied_index: int,
    *,
    settings: RaftSettings,
    machine: HostEnvironment,
    stop: Callable[[EngineStopped], None],
) -> OpenedLog:
    """Open a replica's Raft log, identity file and voter file, and check them against the ledger store.

    Raises `EngineStopped`.
    """
    machine.disk.make_folder(folder)
    files = DiskFiles(machine.disk, folder, machine.run_blocking)
    log = open_segmented_log(
        folder / LOG_FOLDER,
        LogIdentity(placement.cluster, placement.group, placement.replica),
        worker=machine.make_worker(),
        disk=machine.disk,
        segment_bytes=machine.segment_bytes,
        cache_bytes=settings.cached_bytes_max,
    )
    try:
        identity = _load_or_create_identity(placement, files, log, applied_index, machine.wall_ns())
        identity = _finish_installation(identity, files, log, applied_index)
        voters = read_voters(files, identity)
        _require_majority(voters, placement)
        require_log_covers_store(log.base_index, log.last_index, applied_index)
    except EngineStopped:
        log.close()
        raise
    wal = PySyncObjLog(log)
    membership = Membership(
        files,
        identity,
        placement.members,
        blank=lambda: log.term == 0 and log.last_index == 0,
        stop=stop,
    )
    return OpenedLog(wal, membership, voters, files)


def require_log_covers_store(base_index: int, last_index: int, applied_index: int) -> None:
    """Raise DATA_MISSING unless the log can continue from the last record that the ledger store has applied.

    `applied_index` must lie between `base_index` (just before the first retained record) and `last_index`.
    """
    require(
        applied_index >= base_index,
        ExitCode.DATA_MISSING,
        f"the log begins after record {base_index}, but the store has applied only {applied_index}: "
        "restore the store's folder, or replace this replica",
    )
    require(
        applied_index <= last_index,
        ExitCode.DATA_MISSING,
        f"the store has applied record {applied_index}, but the log ends at {last_index}: records that this replica "
        "acknowledged are missing; restore the log's folder, or replace this replica",
    )


def _require_majority(voters: VoterSet | None, placement: ReplicaPlacement) -> None:
    """Refuse to start if cluster.yml lists no majority of the voting replicas, because no quorum could be reached."""
    voter_ids = () if voters is None else voters.members
    configured_voters = [voter for voter in voter_ids if voter in placement.members]
    require(
        not voter_ids or 2 * len(configured_voters) > len(voter_ids),
        ExitCode.CONFIG_INVALID,
        f"cluster.yml must list a majority of the voters of group {placement.group} ({', '.join(voter_ids)}), but "
        f"names only {', '.join(configured_voters) or 'none'}: put the others back, and remove their votes first with "
        f"`posting-engine replicas {' '.join(placement.members)} --group {placement.group}`; if that was done while "
        "this replica was down, replace it",
    )


def _load_or_create_identity(
    placement: ReplicaPlacement, files: DiskFiles, log: SegmentedLog, applied_index: int, now_ns: int
) -> ReplicaIdentity:
    """Read the replica's identity file, or create it if the folder has never been used."""
    data = files.read_file(IDENTITY_FILE)
    if data is None:
        require(
            log.term == 0 and log.last_index == 0 and applied_index == 0,
            ExitCode.DATA_MISSING,
            "the replica's identity file is missing from a folder in use: restore the folder, or replace this replica",
        )
        identity = make_identity(placement.cluster, placement.group, placement.replica, now_ns=now_ns)
        files.replace_file(IDENTITY_FILE, encode_identity(identity))
        return identity
    identity = decode_identity(data)
    stored_owner = (identity.cluster, identity.group, identity.replica)
    require(
        stored_owner == placement[:3],
        ExitCode.CLUSTER_MISMATCH,
        f"the folder belongs to replica {identity.replica} of group {identity.group} in cluster {identity.cluster}: "
        "point the configuration at this replica's own folder",
    )
    require(
        log.recovered.has_segments or not identity.voter,
        ExitCode.DATA_MISSING,
        "the log's segments are missing from the replica's folder: restore the folder, or replace this replica",
    )
    return identity


def _finish_installation(
    identity: ReplicaIdentity, files: DiskFiles, log: SegmentedLog, applied_index: int
) -> ReplicaIdentity:
    """Complete or abandon a snapshot installation that a crash interrupted.

    If the store was already replaced, the log is reset to start after the snapshot. Otherwise the old store and log
    remain valid.
    """
    installation = identity.installing
    if installation is None:
        return identity
    if applied_index >= installation.index and not _has_record(log, installation.index, installation.term):
        log.reset(installation.index, installation.term)
    identity = msgspec.structs.replace(identity, installing=None)
    files.replace_file(IDENTITY_FILE, encode_identity(identity))
    return identity


def _has_record(log: SegmentedLog, log_index: int, term: int) -> bool:
    """Return whether the log has this index and term, which implies that all earlier records match too."""
    return log.base_index <= log_index <= log.last_index and log.term_at(log_index) == term


# In the single-replica layout, the segments lie directly in the log's folder, and there is no identity file.

CONVERSION_FOLDER: Final = "log-alone"
"""The folder that holds the segments if a conversion that renames the log's folder was interrupted."""
SEGMENT_FILES: Final = "segment-*"


def convert_to_raft_log(placement: ReplicaPlacement, folder: Path, disk: Disk) -> None:
    """Convert a single-replica log in `folder` to the Raft layout. Do nothing for any other log.

    The segments are copied, the identity file commits the conversion, and then the originals are removed. Every release
    therefore finds a complete log after a crash. `folder` is never renamed, because it may be a mount point.
    """
    files, records = DiskFiles(disk, folder, asyncio.to_thread), folder / LOG_FOLDER
    copies, originals = DiskFiles(disk, records, asyncio.to_thread), list_matching(folder, SEGMENT_FILES)
    if exists(staging_folder := folder.with_name(CONVERSION_FOLDER)):
        disk.make_folder(folder)
        _write_only_voter_identity(placement, files)
        disk.rename(staging_folder, records)
        disk.sync_folder(folder)
        disk.sync_folder(folder.parent)
    if not originals:
        return
    if not exists(folder / IDENTITY_FILE):
        disk.make_folder(records)
        # The copies of an interrupted conversion are outdated if the originals have grown since then.
        for path in (*list_matching(records, "*"), *list_matching(folder, "scrap-*")):
            disk.remove(path)
        for path in originals:
            copies.replace_file(path.name, files.read_file(path.name) or b"")
        disk.sync_folder(folder)
        _write_only_voter_identity(placement, files)
    disk.sync_folder(folder)  # An interrupted conversion may not have synced the name of its identity file.
    for path in originals:
        if files.read_file(path.name) == copies.read_file(path.name):
            disk.remove(path)
    disk.sync_folder(folder)


def _write_only_voter_identity(placement: ReplicaPlacement, files: DiskFiles) -> None:
    """Write the identity of a replica that remains the only voter until a membership change adds others."""
    identity = make_identity(placement.cluster, placement.group, placement.replica, now_ns=time.time_ns())
    files.replace_file(IDENTITY_FILE, encode_identity(msgspec.structs.replace(identity, voter=True)))
