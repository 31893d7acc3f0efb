"""The container for the components of one replica's Raft log, which `assembly` builds."""

from collections.abc import Callable
from dataclasses import dataclass

from engine.replication.raft.core import RaftCore
from engine.replication.raft.election import Election
from engine.replication.raft.follower_acks import Acks, StateHashes
from engine.replication.raft.identity import Membership
from engine.replication.raft.leadership_transfer import Backlog, HandOver
from engine.replication.raft.membership_change import VoterChanger
from engine.replication.raft.message_filter import Guard
from engine.replication.raft.peer_clocks import Addresses, Clocks
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.read_index import Confirming
from engine.replication.raft.sender import Sender
from engine.replication.raft.snapshot import CatchingUp, Installer, SnapshotReceiver, SnapshotSender
from engine.replication.raft.voters import Electorate
from engine.replication.transport.transport import Transport


@dataclass(frozen=True, slots=True)
class Components:
    """All components of one replica's Raft log, for the classes that route events between them."""

    core: RaftCore
    wal: LibraryLog
    membership: Membership
    electorate: Electorate
    changer: VoterChanger
    guard: Guard
    acks: Acks
    sender: Sender
    hand_over: HandOver
    election: Election
    snapshots_out: SnapshotSender
    catching_up: CatchingUp
    snapshots_in: SnapshotReceiver
    installer: Installer
    clocks: Clocks
    confirming: Confirming
    addresses: Addresses
    hashes: StateHashes
    backlog: Backlog
    transport: Transport
    now: Callable[[], float]
