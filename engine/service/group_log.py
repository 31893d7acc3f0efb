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
    if place.config.standby is not None:
        (folder.path / STANDBY_FILE).touch()  # explains to other tools why this folder has no log
        return ArchiveLog(place.replica.id)
    members = place.members or GroupAddresses(place.config, place.group, place.replica.id)
    is_new_group, limits = group_config(place.config, place.group).splits is not None, place.config.limits
    placement = ReplicaPlacement(place.config.cluster_id, place.group, place.replica.id, tuple(members.peers))
    convert_to_raft_log(placement, folder.path / LOG_FOLDER, disk)
    log = RaftLog(
        placement,
        folder.path / LOG_FOLDER,
        AsyncioTransport(place.replica.id, members.peers, security=peer_security(place)),
        NewGroupSnapshotStore(snapshots, place.group) if is_new_group else snapshots,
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
    return NewGroupLog(log, place.group) if is_new_group else log


def _choose_segment_bytes(place: ReplicaIdentity) -> int:
    """Return the configured size of a log segment, raised if necessary to hold the largest record and all headers."""
    return max(place.config.limits.segment_bytes, LOG_RECORD_BYTES_MAX + (16 << 10))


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
