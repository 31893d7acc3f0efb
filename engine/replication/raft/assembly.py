"""Constructs the components of one replica's Raft log and connects them to each other."""

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

from engine.exit_codes import EngineStopped
from engine.replication.raft.boot import Booted, Machine, Placement
from engine.replication.raft.components import Components
from engine.replication.raft.core import CoreOwner, RaftCore
from engine.replication.raft.election import Election
from engine.replication.raft.follower_acks import Acks, StateHashes
from engine.replication.raft.leadership_transfer import Backlog, HandOver
from engine.replication.raft.membership_change import VoterChanger
from engine.replication.raft.message_filter import Guard
from engine.replication.raft.peer_clocks import Addresses, Clocks
from engine.replication.raft.read_index import Confirming
from engine.replication.raft.sender import Precedence, Sender
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.snapshot import CatchingUp, Installer, SnapshotReceiver, SnapshotSender, SnapshotStore
from engine.replication.raft.voters import Electorate
from engine.replication.transport.transport import Transport


class Dependencies(NamedTuple):
    """External services and callbacks that the Raft components share."""

    placement: Placement
    transport: Transport
    store: SnapshotStore
    settings: RaftSettings
    machine: Machine
    hashes: StateHashes
    stop: Callable[[EngineStopped], None]
    """Stops the process with a fatal error."""
    turn_soon: Callable[[], None]
    call_later: Callable[[float, Callable[[int], None], int], asyncio.TimerHandle]
    """Schedules `callback(log_index)` on the event loop after a delay in seconds."""


def assemble(owner: CoreOwner, booted: Booted, around: Dependencies) -> Components:
    """Build the Raft components around the opened log. `owner` receives the callbacks of `RaftCore`."""
    wal, membership = booted.wal, booted.membership
    transport, settings, now = around.transport, around.settings, around.machine.now
    electorate = Electorate(
        booted.files, membership, transport, booted.voters, around.placement.members, term=lambda: core.term
    )
    core = _core(owner, booted, around, electorate)
    core.count_on(electorate.others)
    wal.follow_commit(lambda: core.commit_index)
    backlog = Backlog(around.placement.replica, transport, membership.tells_applied, now)
    installer = Installer(core, wal, membership, around.hashes, backlog, around.turn_soon)
    snapshots_out = SnapshotSender(
        around.store, booted.files, transport, settings, now=now, stop=around.stop, ready=around.turn_soon
    )
    sender = Sender(
        core,
        wal,
        transport,
        settings,
        behind=lambda peer: snapshots_out.needed(peer, wal.base_index),
        newest_hash=around.hashes.newest,
        precedence=_precedence(core, electorate, around),
        electorate=electorate,
    )
    electorate.on_change(partial(_count_anew, core, sender, electorate, around.turn_soon))
    leadership_transfer = HandOver(core, wal, sender, backlog, transport, settings, now=now)
    election = Election(
        core,
        electorate,
        settings,
        may_vote=lambda: membership.voter and not installer.active,
        older_are_up=lambda: electorate.has_older,
        is_outrun=lambda excluded: any(backlog.is_outrun_by(voter) for voter in electorate.others if voter != excluded),
        last_record=lambda: (wal.last_term, wal.last_index),
        send=transport.send,
        now=now,
    )
    clocks = Clocks(
        around.machine.clock, transport, knows=membership.compares_clocks, leader=lambda: core.leader, now=now
    )
    return Components(
        core=core,
        wal=wal,
        membership=membership,
        electorate=electorate,
        changer=VoterChanger(
            core, wal, sender, electorate, membership, leadership_transfer, backlog, transport.peers, now=now
        ),
        guard=Guard(wal, now),
        acks=Acks(lambda: not membership.voter),
        sender=sender,
        hand_over=leadership_transfer,
        election=election,
        snapshots_out=snapshots_out,
        catching_up=CatchingUp(wal, sender, settings, now),
        snapshots_in=_receiver(booted, around, installer),
        installer=installer,
        clocks=clocks,
        confirming=Confirming(core, wal, sender, clocks, electorate, now),
        addresses=Addresses(around.machine.addresses, transport, membership.tells_addresses),
        hashes=around.hashes,
        backlog=backlog,
        transport=transport,
        now=now,
    )


def _receiver(booted: Booted, around: Dependencies, installer: Installer) -> SnapshotReceiver:
    return SnapshotReceiver(
        around.store,
        booted.files,
        stop=around.stop,
        begin_install=installer.begin,
        installed=installer.finish,
        now=around.machine.now,
    )


def _precedence(core: RaftCore, electorate: Electorate, around: Dependencies) -> Precedence:
    return Precedence(
        electorate.others,
        commit_index=lambda: core.commit_index,
        call_later=around.call_later,
        turn_soon=around.turn_soon,
        now=around.machine.now,
    )


def _count_anew(core: RaftCore, sender: Sender, electorate: Electorate, turn_soon: Callable[[], None]) -> None:
    """Update the core and the sender after the set of voters has changed."""
    for peer in electorate.others:
        core.know(peer)
    core.count_on(electorate.others)
    sender.count_on(electorate.others)
    turn_soon()


def _core(owner: CoreOwner, booted: Booted, around: Dependencies, electorate: Electorate) -> RaftCore:
    return RaftCore(
        owner,
        replica=around.placement.replica,
        others=_peers({*around.placement.members, *electorate.others}, around.placement.replica),
        wal=booted.wal,
        settings=around.settings,
        rng=around.machine.rng,
        now=around.machine.now,
    )


def _peers(members: Collection[str], replica: str) -> tuple[str, ...]:
    return tuple(sorted(member for member in members if member != replica))
