"""`RaftLog`: the replicated log of one group on this replica, on PySyncObj's core.

Everything happens on the event loop's thread in **turns**. What arrives (a message, a proposal, a finished sync)
changes state at once and asks for a turn. A turn lets the library tick if it is time; a leader commits, fills the
windows of followers and starts the next group of writes; a follower writes, sends the one ack that it owes and hands
over what is committed; only then whoever waits is called back. A record is handed to `apply` once it is committed by
a quorum *and* durable here, so the store never runs ahead of its own log.

What ends the process goes to `stop_process` as an `EngineStopped`; after that this log does nothing more.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import pysyncobj.syncobj as library

from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import (
    NEVER_HEARD_S,
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    NotProposed,
    Proposed,
    ReplicaStatus,
    Role,
    Trouble,
    VoterChange,
    records_behind,
)
from engine.replication.raft.assembly import Dependencies, assemble
from engine.replication.raft.boot import Booted, Machine, Placement, boot, this_machine
from engine.replication.raft.components import Components
from engine.replication.raft.core import NO_OP, RaftCore
from engine.replication.raft.follower_acks import Freshness, StateHashes
from engine.replication.raft.inbox import Inbox
from engine.replication.raft.message_filter import LibraryMessage
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.sender import Sender
from engine.replication.raft.settings import TICK_S, RaftSettings
from engine.replication.raft.snapshot import SnapshotStore
from engine.replication.raft.voters import Electorate
from engine.replication.transport.frames import FrameRefused
from engine.replication.transport.messages import Ack, AnyMessage, Vote, VoteRequest
from engine.replication.transport.transport import Transport

# What was proposed here and waits for its commit; barriers too. Nobody's callback is ever lost.
#
# Ordered by log index. A record is settled with its index when a record of the same index and term is handed to
# `apply`; with None (its fate is unknown: it may commit later) when another record took its index or this replica
# stopped leading.


class Waiting(NamedTuple):
    """One record, or all barriers that share one."""

    log_index: int
    term: int
    size: int
    callbacks: tuple[Proposed, ...]


class Pending:
    """Callbacks run in `tell`, never within the change that settles them."""

    def __init__(self, settings: RaftSettings) -> None:
        """Bounds: `proposals_max`, `proposal_bytes_max`."""
        self._settings = settings
        self._waiting: deque[Waiting] = deque()
        self._settled: list[tuple[Proposed, int | None]] = []
        self._bytes = 0
        self._barriers: list[Proposed] = []
        self._barriers_asked_at_index = 0

    def __len__(self) -> int:
        """Records, groups of barriers, and barriers not in the log yet."""
        return len(self._waiting) + len(self._barriers)

    def require_room(self, size: int) -> None:
        """Raise `NotProposed(full=True)` if one more record of `size` bytes is over the bounds."""
        if len(self._waiting) + len(self._barriers) >= self._settings.proposals_max:  # `len(self)` without its call
            raise NotProposed(f"{len(self)} records are waiting for their commit, the most allowed", full=True)
        if self._waiting and self._bytes + size > self._settings.proposal_bytes_max:
            raise NotProposed(
                f"{self._bytes} bytes of records are waiting for their commit, the most allowed", full=True
            )

    def add(self, log_index: int, term: int, size: int, *callbacks: Proposed) -> None:
        """Wait for the record that was just appended at `log_index`."""
        self._waiting.append(Waiting(log_index, term, size, callbacks))
        self._bytes += size

    def add_barrier(self, done: Proposed, last_index: int) -> None:
        """Wait for a record that is appended after this moment, at which the log ends at `last_index`."""
        self._barriers.append(done)
        self._barriers_asked_at_index = last_index

    @property
    def has_barriers(self) -> bool:
        """Whether barriers wait that no record of the log stands for yet."""
        return bool(self._barriers)

    def barriers_need_record(self, last_index: int) -> bool:
        """Whether a no-op must be appended for them: a record proposed since they asked would serve as well."""
        return last_index <= self._barriers_asked_at_index

    def place_barriers(self, last_index: int, term: int) -> None:
        """All that wait share the newest record; it was appended after each of them asked."""
        if self._barriers:
            self.add(last_index, term, 0, *self._barriers)
            self._barriers.clear()

    def take_barriers(self) -> tuple[Proposed, ...]:
        """Return those that wait: no record is to stand for them."""
        barriers, self._barriers = tuple(self._barriers), []
        return barriers

    def end_barriers(self, callbacks: Iterable[Proposed], log_index: int | None) -> None:
        """Such barriers have been reached at this log index, or never will."""
        self._settled.extend((callback, log_index) for callback in callbacks)

    def settle(self, log_index: int, term: int) -> None:
        """The record at `log_index` was handed over, and it has this term."""
        while self._waiting and self._waiting[0].log_index <= log_index:
            waiting = self._waiting.popleft()
            self._bytes -= waiting.size
            same = waiting.log_index == log_index and waiting.term == term
            for callback in waiting.callbacks:
                self._settled.append((callback, log_index if same else None))

    def give_up(self) -> None:
        """This replica no longer leads, or is stopping: the fate of all that waits is unknown."""
        for waiting in self._waiting:
            self._settled.extend((callback, None) for callback in waiting.callbacks)
        self._settled.extend((callback, None) for callback in self._barriers)
        self._waiting.clear()
        self._barriers.clear()
        self._bytes = 0

    def tell(self) -> None:
        """Call back what is settled; callbacks may propose anew."""
        while self._settled:
            settled, self._settled = self._settled, []
            for callback, log_index in settled:
                callback(log_index)


# Handing records to the service: in order, each once it is committed by a quorum and durable here.

HANDED_MAX: Final = 1024
"""Records in one turn: heartbeats and questions come between them, however many a replica has to catch up on."""


class Applying:
    """One per replica. While `paused`, or a snapshot is being installed, records wait in the log, on disk."""

    def __init__(
        self,
        components: Components,
        pending: Pending,
        freshness: Freshness,
        apply: ApplyRecord,
        turn_soon: Callable[[], None],
    ) -> None:
        """`apply` is the service's; `pending` is told what was settled, `freshness` how far it is."""
        self._core, self._wal, self._installer = components.core, components.wal, components.installer
        self._backlog = components.backlog
        self._pending, self._freshness, self._apply, self._turn_soon = pending, freshness, apply, turn_soon
        self.paused = False

    def advance(self) -> None:
        """Hand over what can be handed over now, or the first part of it: another turn goes on."""
        core, wal = self._core, self._wal
        log_index = core.applied_index
        limit = min(core.commit_index, wal.durable_index, log_index + HANDED_MAX)
        handed, before = 0, log_index
        while log_index < limit and not (self.paused or self._installer.active):
            log_index, term, record, _ = wal.entry_at(log_index + 1)
            if len(record) > len(NO_OP):
                self._hand_over(log_index, term, record)
                handed = log_index
            core.applied_index = log_index
            self._pending.settle(log_index, term)
        if log_index > before:
            self._backlog.handed(handed, log_index)
        self._freshness.applied(log_index)
        if log_index - before == HANDED_MAX:
            self._turn_soon()

    def _hand_over(self, log_index: int, term: int, data: bytes | bytearray | memoryview) -> None:
        try:
            self._apply(log_index, term, data if not isinstance(data, bytearray) else memoryview(data))
        except EngineStopped:
            raise
        except Exception as error:
            raise EngineStopped(
                ExitCode.APPLY_FAILED,
                f"record {log_index} is committed but could not be applied ({error!r}): skipping it would fork the "
                "state, so report this, and start again once it is mended",
            ) from error


# What one replica knows of its group: the `LogStatus` of `interface`.


def log_status(
    core: RaftCore,
    wal: LibraryLog,
    sender: Sender,
    electorate: Electorate,
    silent_s: Mapping[str, float],
    is_earlier: Callable[[str], bool],
    trouble_of: Callable[[str], Trouble],
    format_level: Callable[[str], int],
) -> LogStatus:
    """`silent_s`: seconds since each peer was heard from. Only a leader knows what its peers hold."""
    replica = electorate.replica
    own = ReplicaStatus(replica, core.role, wal.durable_index, 0.0, trouble=trouble_of(replica))
    peers = [
        ReplicaStatus(
            peer,
            Role.LEADER if peer == core.leader else Role.FOLLOWER,
            sender.followers[peer].match_index if core.is_leader else 0,
            silent_s.get(peer, NEVER_HEARD_S),
            is_earlier(peer),
            trouble_of(peer),
            format_level(peer),
        )
        for peer in core.nodes
    ]
    return LogStatus(
        replica,
        core.role,
        core.leader,
        core.term,
        wal.base_index + 1,
        wal.last_index,
        core.commit_index,
        core.applied_index,
        wal.durable_index,
        wal.log_bytes,
        (own, *peers),
        electorate.voters.members if electorate.is_known else (),
    )


# Turns of one replica's log: what arrives asks for one, the clock gives the others, and an error ends them all.

STALL_TICKS: Final = 4
"""A turn later than this many ticks means that this process stood still, not that its leader is dead."""

log = logging.getLogger(__name__)


class Scheduler:
    """Runs `advance` once a tick, and soon after whatever asks for it, however often that is."""

    def __init__(
        self, advance: Callable[[], None], stop_process: Callable[[EngineStopped], None], now: Callable[[], float]
    ) -> None:
        """`now` is the monotonic clock, in seconds."""
        self._advance, self._stop_process, self._now = advance, stop_process, now
        self.running = False
        """Whether turns are taken: after `begin`, until the log stops or is halted."""
        self._halted = self._due = self._tick_is_due = False
        self._turned_at_s = now()
        self._timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Take the turns that are asked for, on the running loop."""
        self._loop = asyncio.get_running_loop()
        self.running = True

    def tick(self) -> None:
        """Ask for a turn now and at every tick."""
        self._timer = self._loop.call_later(TICK_S, self.tick)
        self._tick_is_due = True
        self.soon()

    def soon(self) -> None:
        """Ask for a turn."""
        if not self._due and self.running:
            self._due = True
            self._loop.call_soon(self._turn)

    def call_later(self, seconds: float, callback: Callable[[int], None], log_index: int) -> asyncio.TimerHandle:
        """Call `callback(log_index)` in so many seconds."""
        return self._loop.call_later(seconds, callback, log_index)

    def end(self) -> None:
        """Take no more turns."""
        self.running = False
        if self._timer is not None:
            self._timer.cancel()

    def take_tick(self) -> bool:
        """Return whether a tick is due, once for each."""
        due, self._tick_is_due = self._tick_is_due, False
        return due

    def stalled(self) -> bool:
        """Return whether the last call was so long ago that this process must have stood still. Once a tick."""
        now = self._now()
        late = now - self._turned_at_s > STALL_TICKS * TICK_S
        self._turned_at_s = now
        return late

    def halt(self, stopped: EngineStopped) -> None:
        """Nothing more is sent, written or applied by this log; the first reason is the one that is reported."""
        self.running = False
        if not self._halted:
            self._halted = True
            log.critical("%s", stopped)
            self._stop_process(stopped)

    def halt_for(self, error: Exception) -> None:
        """Halt for what no state of a group explains."""
        words = f"the replicated log met a state it cannot be in ({error!r}): report this"
        self.halt(EngineStopped(ExitCode.FAILED, words))

    def _turn(self) -> None:
        self._due = False
        if not self.running:
            return
        try:
            self._advance()
        except EngineStopped as stopped:
            self.halt(stopped)
        except Exception as error:
            self.halt_for(error)
            raise


# What the transport tells one replica: who is connected, and what they say.


class Reception:
    """The log's `transport.Receiver`. Whatever arrives asks for a turn, but for acks that change nothing."""

    def __init__(self, components: Components, inbox: Inbox, scheduler: Scheduler) -> None:
        """One per replica."""
        self._components, self._inbox, self._scheduler = components, inbox, scheduler
        self._core, self._sender, self._hand_over = components.core, components.sender, components.hand_over
        self._now = components.now
        self._heard_at_s: dict[str, float] = {}

    def silent_s(self) -> dict[str, float]:
        """Return, by peer, the seconds since it was heard from; those never heard are left out."""
        now = self._now()
        return {peer: now - heard_s for peer, heard_s in self._heard_at_s.items()}

    def connected(self, peer: str) -> None:
        """See `transport.Receiver`."""
        self._heard_at_s[peer] = self._now()
        self._components.clocks.ask(peer)
        self._components.electorate.forget(peer)
        self._components.electorate.tell(peer)
        self._components.addresses.tell(peer)
        self._components.backlog.tell(peer)
        self._sender.connection_changed(peer)
        self._core.connected(peer)
        self._scheduler.soon()

    def disconnected(self, peer: str) -> None:
        """See `transport.Receiver`."""
        self._components.guard.forget(peer)
        self._components.addresses.forget(peer)
        self._components.backlog.forget(peer)
        self._components.electorate.forget(peer)
        self._sender.connection_changed(peer)
        self._components.snapshots_out.connection_changed(peer)
        self._components.catching_up.forget(peer)
        self._core.disconnected(peer)
        if peer == self._core.leader:
            self._components.election.leader_lost()
        self._scheduler.soon()

    def drained(self, peer: str) -> None:
        """See `transport.Receiver`."""
        self._scheduler.soon()

    def received(self, peer: str, message: AnyMessage, payload: memoryview) -> None:
        """See `transport.Receiver`."""
        if not self._scheduler.running:
            return
        self._heard_at_s[peer] = self._now()
        try:
            self._inbox.take(peer, message, payload)
        except FrameRefused:
            raise
        except EngineStopped as stopped:
            self._scheduler.halt(stopped)
        except Exception as error:
            self._scheduler.halt_for(error)
            raise
        if not self._needs_no_turn(peer, message):
            self._scheduler.soon()

    def _needs_no_turn(self, peer: str, message: AnyMessage) -> bool:
        """Of two followers' acks, the later one mostly changes nothing; the next turn or tick is soon enough."""
        if not isinstance(message, Ack) or not self._core.is_leader or self._hand_over.active:
            return False
        return self._sender.ack_changes_nothing(peer, message)


AFTER_STALL_S: Final = 0.05
"""Time to read what waits in the sockets before a campaign."""


class RaftLog:
    """Implements `interface.ReplicatedLog` with peers. All on the event loop's thread."""

    def __init__(
        self,
        placement: Placement,
        folder: Path,
        transport: Transport,
        store: SnapshotStore,
        *,
        stop_process: Callable[[EngineStopped], None],
        settings: RaftSettings | None = None,
        machine: Machine | None = None,
    ) -> None:
        """`folder` is this log's own; nothing is touched before `start`."""
        self._placement = placement
        self._folder = folder
        self._transport = transport
        self._store = store
        self._settings = settings or RaftSettings()
        self._machine = machine or this_machine()
        self._now = self._machine.now
        self._pending = Pending(self._settings)
        self._hashes = StateHashes(self._settings.hashes_max)
        self._role_changes: list[Role] = []
        self._role_listeners: list[Callable[[Role, int], None]] = []
        self._synced_index = 0
        self._closed = self._built = self._writes_in_turn = False
        self._scheduler = Scheduler(self._advance, stop_process, self._now)
        self._freshness = Freshness(self._now)

    # Life.

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """See `interface.ReplicatedLog`."""
        library.monotonicTime = self._now
        booted = boot(
            self._placement,
            self._folder,
            applied_index,
            settings=self._settings,
            machine=self._machine,
            stop=self._scheduler.halt,
        )
        self._build(booted, apply)
        self._built = True
        self._core.restarted_at(applied_index)
        self._backlog.begin(applied_index)
        self._wal.on_durable(self._became_durable, self._scheduler.halt)
        self._scheduler.begin()
        await self._transport.start(self._reception, booted.membership)
        self._scheduler.tick()

    async def stop(self) -> None:
        """See `interface.ReplicatedLog`."""
        if self._closed or not self._built:
            return
        self._closed = True
        await self._step_down()
        self._scheduler.end()
        self._pending.end_barriers(self._confirming.give_up(), None)
        self._pending.give_up()
        self._snapshots_in.close()
        self._snapshots_out.close()
        await self._transport.stop()
        self._wal.close()
        self._tell()

    def _build(self, booted: Booted, apply: ApplyRecord) -> None:
        components = assemble(
            self,
            booted,
            Dependencies(
                self._placement,
                self._transport,
                self._store,
                self._settings,
                self._machine,
                self._hashes,
                stop=self._scheduler.halt,
                turn_soon=self._scheduler.soon,
                call_later=self._scheduler.call_later,
            ),
        )
        self._core, self._wal, self._acks, self._installer = (
            components.core,
            components.wal,
            components.acks,
            components.installer,
        )
        self._membership = booted.membership
        self._sender, self._hand_over, self._election = components.sender, components.hand_over, components.election
        self._clocks, self._confirming = components.clocks, components.confirming
        self._electorate, self._changer = components.electorate, components.changer
        self._snapshots_out, self._snapshots_in = components.snapshots_out, components.snapshots_in
        self._catching_up, self._backlog = components.catching_up, components.backlog
        self._inbox = Inbox(components, self._freshness)
        self._reception = Reception(components, self._inbox, self._scheduler)
        self._applying = Applying(components, self._pending, self._freshness, apply, self._scheduler.soon)

    # What the service asks.

    def propose(self, record: bytes, proposed: Proposed) -> tuple[int, int]:
        """See `interface.ReplicatedLog`."""
        if not len(NO_OP) < len(record) <= LOG_RECORD_BYTES_MAX:
            raise ValueError(f"a record has 2 to {LOG_RECORD_BYTES_MAX} bytes, not {len(record)}")
        self._require_leading()
        self._pending.require_room(len(record))
        log_index, term = self._wal.last_index + 1, self._core.term
        self._wal.add(record, log_index, term)
        self._pending.add(log_index, term, len(record), proposed)
        self._scheduler.soon()
        return log_index, term

    def barrier(self, done: Proposed) -> None:
        """See `interface.ReplicatedLog`."""
        self._require_leading()
        self._pending.require_room(0)
        self._pending.add_barrier(done, self._wal.last_index)
        self._scheduler.soon()

    def truncate_below(self, log_index: int) -> None:
        """See `interface.ReplicatedLog`. What slow followers still need stays, within `retained_bytes_max`; and what
        follows a snapshot, until it has brought its follower up."""
        self._synced_index = max(self._synced_index, log_index)
        limit = min(self._synced_index, self._core.applied_index)
        if self._wal.log_bytes <= self._settings.retained_bytes_max:
            limit = min(limit, self._needed_by_peers())
        held = (self._snapshots_out.held_index(), self._catching_up.held_index())
        self._wal.forget_to(min([limit, *(one for one in held if one is not None)]), self._settings.retained_bytes_min)

    def records_behind(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """See `interface.ReplicatedLog`. May read the disk: for who looks at a group that is not led."""
        return records_behind(self._wal, log_index, bytes_max) if self._built else []

    def transfer_leadership(self, *among: str) -> str:
        """See `interface.ReplicatedLog`. Proposals are refused until a follower took over, or for `transfer_s_max`."""
        waits_for = self._hand_over.begin(*among)
        self._scheduler.soon()
        return waits_for

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """See `interface.ReplicatedLog`. Leaders tell it, followers compare."""
        self._backlog.applied(log_index)
        try:
            self._hashes.note(log_index, state_hash)
        except EngineStopped as stopped:
            self._scheduler.halt(stopped)

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """See `interface.ReplicatedLog`."""
        self._require_leading()
        try:
            return self._changer.step(wanted)
        finally:
            self._scheduler.soon()

    def pause_applying(self) -> None:
        """See `interface.ReplicatedLog`."""
        self._applying.paused = True

    def resume_applying(self) -> None:
        """See `interface.ReplicatedLog`."""
        self._applying.paused = False
        self._scheduler.soon()

    def note_trouble(self, trouble: Trouble) -> None:
        """See `interface.ReplicatedLog`."""
        self._backlog.note_trouble(trouble)

    def staleness_s(self) -> float | None:
        """See `interface.ReplicatedLog`. Callers come before the log is open."""
        if not self._built:
            return None
        if self._core.is_leader:
            self._inbox.note_leading()
        return self._freshness.age_s()

    def on_role_change(self, changed: Callable[[Role, int], None]) -> None:
        """See `interface.ReplicatedLog`."""
        self._role_listeners.append(changed)

    def status(self) -> LogStatus:
        """See `interface.ReplicatedLog`. Before the log is open it knows nothing."""
        if not self._built:
            return LogStatus(self._placement.replica, Role.FOLLOWER, None, 0, 0, 0, 0, 0, 0, 0, ())
        of_peers = self._reception.silent_s(), self._membership.is_earlier, self._backlog.trouble_of
        return log_status(
            self._core, self._wal, self._sender, self._electorate, *of_peers, self._membership.format_level
        )

    # One turn.

    def _advance(self) -> None:
        ticks = self._scheduler.take_tick() or self._core.campaign_due
        if ticks:
            self._tick()
        if self._core.is_leader:
            self._lead(ticks)
        else:
            self._follow()
        self._tell()

    @property
    def _hands_over(self) -> bool:
        """Whether anything is committed and durable here that the service has not got."""
        core = self._core
        return core.applied_index < min(core.commit_index, self._wal.durable_index)

    def _tick(self) -> None:
        if self._scheduler.stalled():
            self._core.postpone_campaign(AFTER_STALL_S)
            self._core.stood_still()
        may_campaign = self._election.before_tick()
        if self._core.is_leader:
            self._sender.before_tick()
            self._inbox.note_leading()
        self._clocks.step(leads=self._core.is_leader)
        self._backlog.step(self._core.commit_index)
        self._snapshots_out.step(self._wal.log_bytes)
        self._snapshots_in.step()
        self._core.tick(may_campaign=may_campaign)
        self._election.after_tick()

    def _lead(self, ticks: bool) -> None:
        """First what somebody waits for. What the core would do between its ticks is done without it: looking at its
        timers in every turn costs more than most turns do."""
        self._core.commit(self._sender.quorum_index)
        if self._hands_over:
            self._applying.advance()
        if ticks:
            self._confirming.step()
        if self._confirming.is_busy or self._pending.has_barriers:
            self._serve_barriers()
        self._sender.send_records()
        self._snapshots_out.send_pieces(self._core.term)
        if ticks or self._hand_over.active:
            self._hand_over.step()
        self._transport.flush()  # followers write while this replica does
        self._wal.write_soon()

    def _serve_barriers(self) -> None:
        """Those that no record came behind are for voters to confirm; where they cannot, a no-op stands for them."""
        pending, confirming, wal, term = self._pending, self._confirming, self._wal, self._core.term
        confirmed = confirming.take_confirmed(self._core.applied_index)
        if confirmed is not None:
            pending.end_barriers(confirmed.callbacks, confirmed.log_index)
        if pending.has_barriers and not pending.barriers_need_record(wal.last_index):
            pending.place_barriers(wal.last_index, term)
        elif not confirming.can_begin():
            for callback in confirming.give_up():
                pending.add_barrier(callback, wal.last_index)
            if pending.has_barriers:
                wal.add(NO_OP, wal.last_index + 1, term)
                pending.place_barriers(wal.last_index, term)
        elif pending.has_barriers and not confirming.is_busy:
            confirming.begin(pending.take_barriers())

    def _follow(self) -> None:
        """First what the leader waits for."""
        self._writes_in_turn = True
        self._wal.write_soon()
        self._writes_in_turn = False
        ack = self._acks.due(self._core.term, self._wal.durable_index)
        if ack is not None:
            self._transport.send(*ack)
        self._transport.flush()
        if self._hands_over:
            self._applying.advance()

    def _tell(self) -> None:
        """Callbacks run last: they may propose, stop, or ask for the status."""
        if self._role_changes:
            changes, self._role_changes = self._role_changes, []
            for role in changes:
                for listener in self._role_listeners:
                    listener(role, self._core.term)
        self._pending.tell()

    # What the core asks (`core.CoreOwner`).

    def send_library_message(self, peer: str, message: LibraryMessage) -> None:
        """Translate what the library says. Its successes are acknowledged once durable, one ack a turn."""
        kind, term = message["type"], self._core.term
        if kind == "next_node_idx" and message["success"]:
            self._acks.matched(peer, term, message["next_node_idx"] - 1)
        elif kind == "next_node_idx":
            self._inbox.answer(peer, message["next_node_idx"], reset=message["reset"])
        elif kind == "request_vote":
            self._transport.send(peer, VoteRequest(term, message["last_log_index"], message["last_log_term"]))
        elif kind == "response_vote":
            self._transport.send(peer, Vote(message["term"]))
        else:
            raise EngineStopped(ExitCode.FAILED, f"the Raft library wants to send {kind!r}: report this as a bug")

    def send_heartbeats(self) -> None:
        """See `core.CoreOwner`."""
        self._sender.send_heartbeats()

    @property
    def quorum_index(self) -> int:
        """See `core.CoreOwner`."""
        return self._sender.quorum_index

    def apply_committed(self) -> None:
        """Hand over what is committed by a quorum and durable here."""
        self._applying.advance()

    def role_changed(self, role: Role) -> None:
        """See `core.CoreOwner`. A leader that is one no longer gives up all that waits: unknown."""
        self._role_changes.append(role)
        if role is not Role.LEADER:
            self._pending.end_barriers(self._confirming.give_up(), None)
            self._pending.give_up()
            self._snapshots_out.end_term()
            self._catching_up.end_term()
            self._hand_over.end()
        if role is Role.FOLLOWER:
            self._core.postpone_campaign(self._core.random_timeout_s())

    def leader_began(self) -> None:
        """See `core.CoreOwner`."""
        self._electorate.begin_term()
        self._sender.begin_term()
        self._hand_over.lead()

    # Within.

    def _became_durable(self) -> None:
        if not self._scheduler.running:
            return
        if self._core.is_leader:
            self._sender.count_copies()
            if self._sender.quorum_index > self._core.commit_index or self._hands_over:
                self._scheduler.soon()
        elif not self._writes_in_turn:  # the turn that writes goes on to acknowledge, and to hand over
            self._scheduler.soon()

    def _require_leading(self) -> None:
        if not self._scheduler.running or not self._core.is_leader:
            leader = self._core.leader if self._scheduler.running else None
            raise NotProposed("this replica does not lead its group", leader=leader)
        if self._hand_over.active:
            raise NotProposed("this replica is handing its leadership over")

    async def _step_down(self) -> None:
        self.transfer_leadership()
        while self._scheduler.running and self._core.is_leader and self._hand_over.active:
            await asyncio.sleep(TICK_S)

    def _needed_by_peers(self) -> int:
        if not self._core.is_leader:
            return self._core.applied_index
        return min((follower.match_index for follower in self._sender.followers.values()), default=self._synced_index)
