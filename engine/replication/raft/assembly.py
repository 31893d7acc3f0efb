"""Constructs the components of one replica's Raft log and connects them to each other."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from engine.exit_codes import EngineStopped
from engine.replication.raft.boot import HostEnvironment, OpenedLog, ReplicaPlacement
from engine.replication.raft.components import RaftComponents
from engine.replication.raft.core import CoreOwner, RaftCore
from engine.replication.raft.disk_speed import DiskSampler
from engine.replication.raft.election import Election
from engine.replication.raft.follower_acks import AckTracker, StateHashes
from engine.replication.raft.leadership_transfer import ApplyProgress, LeadershipTransfer
from engine.replication.raft.membership_change import VoterChanger
from engine.replication.raft.message_filter import MessageFilter
from engine.replication.raft.peer_clocks import AddressExchange, PeerClocks
from engine.replication.raft.read_index import ReadIndex
from engine.replication.raft.sender import AppendSender, FastQuorum
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.snapshot import (
    CatchUpRetention,
    SnapshotInstaller,
    SnapshotReceiver,
    SnapshotSender,
    SnapshotStore,
)
from engine.replication.raft.voters import VoterRegistry
from engine.replication.transport.transport import Transport


class RaftDependencies(NamedTuple):
    """External services and callbacks that the Raft components share."""

    placement: ReplicaPlacement
    transport: Transport
    store: SnapshotStore
    settings: RaftSettings
    machine: HostEnvironment
    hashes: StateHashes
    stop: Callable[[EngineStopped], None]
    """Stops the process with a fatal error."""
    schedule_turn: Callable[[], None]
    call_later: Callable[[float, Callable[[int], None], int], asyncio.TimerHandle]
    """Schedules `callback(log_index)` on the event loop after a delay in seconds."""


def build_components(owner: CoreOwner, opened_log: OpenedLog, dependencies: RaftDependencies) -> RaftComponents:
    """Build the Raft components around the opened log. `owner` receives the callbacks of `RaftCore`."""
    wal, membership = opened_log.wal, opened_log.membership
    transport, settings, now = dependencies.transport, dependencies.settings, dependencies.machine.now
    electorate = VoterRegistry(
        opened_log.files,
        membership,
        transport,
        opened_log.voters,
        dependencies.placement.members,
        term=lambda: core.term,
    )
    core = _build_core(owner, opened_log, dependencies, electorate)
    core.set_voters(electorate.other_voters)
    wal.set_commit_source(lambda: core.commit_index)
    disk = DiskSampler(wal.segmented_log)
    backlog = ApplyProgress(
        dependencies.placement.replica,
        transport,
        now,
        disk=disk,
        leader_priority=settings.leader_priority,
    )
    installer = SnapshotInstaller(core, wal, membership, dependencies.hashes, backlog, dependencies.schedule_turn)
    snapshots_out = SnapshotSender(
        dependencies.store,
        opened_log.files,
        transport,
        settings,
        now=now,
        stop=dependencies.stop,
        ready=dependencies.schedule_turn,
    )
    sender = AppendSender(
        core,
        wal,
        transport,
        settings,
        behind=lambda peer: snapshots_out.start_transfer(peer, wal.base_index),
        newest_hash=dependencies.hashes.newest,
        precedence=FastQuorum(
            electorate.other_voters,
            commit_index=lambda: core.commit_index,
            call_later=dependencies.call_later,
            turn_soon=dependencies.schedule_turn,
            now=now,
        ),
        electorate=electorate,
    )
    electorate.on_change(partial(_apply_voter_change, core, sender, electorate, dependencies.schedule_turn))
    leadership_transfer = LeadershipTransfer(core, wal, sender, backlog, transport, settings, disk=disk, now=now)
    election = Election(
        core,
        electorate,
        settings,
        may_vote=lambda: membership.voter and not installer.active,
        is_outrun=lambda excluded_voter: any(
            backlog.is_far_behind(voter) for voter in electorate.other_voters if voter != excluded_voter
        ),
        last_record=lambda: (wal.last_term, wal.last_index),
        send=transport.send,
        now=now,
    )
    clocks = PeerClocks(
        dependencies.machine.clock,
        transport,
        leader=lambda: core.leader,
        now=now,
    )
    return RaftComponents(
        core=core,
        wal=wal,
        membership=membership,
        electorate=electorate,
        changer=VoterChanger(
            core, wal, sender, electorate, membership, leadership_transfer, backlog, transport.peers, now=now
        ),
        message_filter=MessageFilter(wal, now),
        acks=AckTracker(lambda: not membership.voter),
        sender=sender,
        leadership_transfer=leadership_transfer,
        election=election,
        snapshots_out=snapshots_out,
        catch_up_retention=CatchUpRetention(wal, sender, settings, now),
        snapshots_in=SnapshotReceiver(
            dependencies.store,
            opened_log.files,
            stop=dependencies.stop,
            begin_install=installer.begin,
            installed=installer.finish,
            now=now,
        ),
        installer=installer,
        clocks=clocks,
        read_index=ReadIndex(
            core,
            sender,
            transport,
            electorate,
            call_later=dependencies.call_later,
            turn_soon=dependencies.schedule_turn,
            now=now,
        ),
        addresses=AddressExchange(dependencies.machine.addresses, transport),
        hashes=dependencies.hashes,
        disk=disk,
        backlog=backlog,
        transport=transport,
        now=now,
    )


def _apply_voter_change(
    core: RaftCore, sender: AppendSender, electorate: VoterRegistry, turn_soon: Callable[[], None]
) -> None:
    """Pass the new set of voting replicas to the Raft state machine and to the sender of log records."""
    for peer in electorate.other_voters:
        core.register_peer(peer)
    core.set_voters(electorate.other_voters)
    sender.set_voters(electorate.other_voters)
    turn_soon()


def _build_core(
    owner: CoreOwner, opened_log: OpenedLog, dependencies: RaftDependencies, electorate: VoterRegistry
) -> RaftCore:
    return RaftCore(
        owner,
        replica=dependencies.placement.replica,
        others={*dependencies.placement.members, *electorate.other_voters} - {dependencies.placement.replica},
        wal=opened_log.wal,
        settings=dependencies.settings,
        rng=dependencies.machine.rng,
        now=dependencies.machine.now,
    )
