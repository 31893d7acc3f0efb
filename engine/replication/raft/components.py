"""The container for the components of one replica's Raft log, which `assembly` builds."""

from collections.abc import Callable
from dataclasses import dataclass

from engine.replication.raft.core import RaftCore
from engine.replication.raft.disk_speed import DiskSampler
from engine.replication.raft.election import Election
from engine.replication.raft.follower_acks import AckTracker, StateHashes
from engine.replication.raft.identity import Membership
from engine.replication.raft.leadership_transfer import ApplyProgress, LeadershipTransfer
from engine.replication.raft.membership_change import VoterChanger
from engine.replication.raft.message_filter import MessageFilter
from engine.replication.raft.peer_clocks import AddressExchange, PeerClocks
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.read_index import ReadIndex
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.snapshot import CatchUpRetention, SnapshotInstaller, SnapshotReceiver, SnapshotSender
from engine.replication.raft.voters import VoterRegistry
from engine.replication.transport.transport import Transport


@dataclass(frozen=True, slots=True)
class RaftComponents:
    """All components of one replica's Raft log, for the classes that route events between them."""

    core: RaftCore
    wal: PySyncObjLog
    membership: Membership
    electorate: VoterRegistry
    changer: VoterChanger
    message_filter: MessageFilter
    acks: AckTracker
    sender: AppendSender
    leadership_transfer: LeadershipTransfer
    election: Election
    snapshots_out: SnapshotSender
    catch_up_retention: CatchUpRetention
    snapshots_in: SnapshotReceiver
    installer: SnapshotInstaller
    clocks: PeerClocks
    read_index: ReadIndex
    addresses: AddressExchange
    hashes: StateHashes
    disk: DiskSampler
    backlog: ApplyProgress
    transport: Transport
    now: Callable[[], float]
