"""Builds a replica's log: a Raft log, or an archive log for a standby."""

from collections.abc import Callable, Mapping
from typing import Any

from engine.config import group_config
from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.exit_codes import EngineStopped
from engine.replication.interface import ComparedClock, ReplicatedLog
from engine.replication.new_group_log import NewGroupLog, NewGroupSnapshotStore
from engine.replication.raft.boot import ReplicaPlacement, convert_to_raft_log, real_environment
from engine.replication.raft.log import RaftLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.snapshot import SnapshotStore
from engine.replication.transport.transport import AsyncioTransport, PeerSecurity
from engine.replication.wal.disk import Disk
from engine.rpc.tls.certificates import certificate_uris, node_name, spiffe_uri
from engine.service.backups.standby import ArchiveLog
from engine.service.replica_identity import LOG_FOLDER, GroupAddresses, ReplicaIdentity
from engine.service.snapshots import StoreSnapshots
from engine.storage.folder import STANDBY_FILE, DataFolder

FatalErrorHandler = Callable[[EngineStopped], None]


def make_log(
    place: ReplicaIdentity,
    folder: DataFolder,
    snapshots: StoreSnapshots,
    failed: FatalErrorHandler,
    disk: Disk,
    clock: ComparedClock,
) -> ReplicatedLog:
    """Build this replica's log without starting it. `failed` receives errors that must end the process."""
    members = place.members or GroupAddresses(place.config, place.group, place.replica.id)
    if place.config.standby is not None:
        (folder.path / STANDBY_FILE).touch()  # explains to other tools why this folder has no log
        return ArchiveLog(place.replica.id)
    if group_config(place.config, place.group).splits is not None:
        new_group_snapshots = NewGroupSnapshotStore(snapshots, place.group)
        return NewGroupLog(
            _build_raft_log(place, members, folder, new_group_snapshots, failed, disk, clock), place.group
        )
    return _build_raft_log(place, members, folder, snapshots, failed, disk, clock)


def _choose_segment_bytes(place: ReplicaIdentity) -> int:
    """Return the configured size of a log segment, raised if necessary to hold the largest record and all headers."""
    return max(place.config.limits.segment_bytes, LOG_RECORD_BYTES_MAX + (16 << 10))


def _build_raft_log(
    place: ReplicaIdentity,
    members: GroupAddresses,
    folder: DataFolder,
    snapshots: SnapshotStore,
    failed: FatalErrorHandler,
    disk: Disk,
    clock: ComparedClock,
) -> RaftLog:
    placement = ReplicaPlacement(place.config.cluster_id, place.group, place.replica.id, tuple(members.peers))
    convert_to_raft_log(placement, folder.path / LOG_FOLDER, disk)
    limits = place.config.limits
    return RaftLog(
        placement,
        folder.path / LOG_FOLDER,
        AsyncioTransport(place.replica.id, members.peers, security=peer_security(place)),
        snapshots,
        stop_process=failed,
        settings=RaftSettings(
            retained_bytes_min=limits.log_retained_bytes_min,
            retained_bytes_max=limits.log_retained_bytes_max,
            leader_priority=place.replica.leader_priority,
        ).with_election_timeout(limits.election_timeout_ms / 1000),
        machine=real_environment()._replace(
            segment_bytes=_choose_segment_bytes(place), disk=disk, clock=clock, addresses=members
        ),
    )


def peer_security(place: ReplicaIdentity) -> PeerSecurity | None:
    """Return the TLS settings that authenticate peer replicas by certificate, or None if security is off."""
    security = place.security
    if security is None:
        return None

    def authorise(certificate: Mapping[str, Any], replica: str) -> bool:
        if not certificate:  # the peer connected in plain text
            return security.takes_plain
        names_replica = spiffe_uri(place.config.cluster_id, node_name(place.group, replica)) in certificate_uris(
            certificate
        )
        return names_replica and not security.is_revoked(certificate)

    return PeerSecurity(security.server_context, security.client_context, authorise, security.takes_plain)
