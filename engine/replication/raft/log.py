"""`RaftLog`, this replica's copy of its group's replicated log, built on PySyncObj's core.

All work runs on the event loop in **turns**. An event (a message, a proposal or a finished sync) updates state
immediately and schedules a turn. Each turn does the following:

1. PySyncObj ticks, if a tick is due. An idle log sends its heartbeats on every tick, but checks its other timers only
   when it polls the clocks, or when an election or a read needs that. A quiet log ticks and polls less often,
   and between polls its leader ends the turn after the heartbeats.
2. A leader commits, delivers records, fills the followers' send windows and starts the next write batch. A follower
   starts its write, sends any acknowledgement that is due and delivers committed records.
3. The callbacks of finished proposals and role changes run.

A single small record on an idle log skips the turns (the short path in `sender`).

A replica without peers elects itself during `start`, opens no port, and ticks only for the write-ahead log's upkeep.
It tracks neither state hashes nor its progress, because both serve only comparisons with peers.

A record is delivered to `apply` only after it is committed and also durable locally, so the store is never ahead of its
own log. A fatal error is passed to `stop_process` as an `EngineStopped`, after which the log does nothing more.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Final

import pysyncobj.syncobj as library

from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import (
    NEVER_HEARD_S,
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    NotProposed,
    ProposalCallback,
    ReplicaHealth,
    ReplicaStatus,
    Role,
    VoterChange,
    read_records_after,
)
from engine.replication.raft.assembly import RaftDependencies, build_components
from engine.replication.raft.boot import HostEnvironment, OpenedLog, ReplicaPlacement, open_log, real_environment
from engine.replication.raft.components import RaftComponents
from engine.replication.raft.core import NO_OP, RaftCore
from engine.replication.raft.follower_acks import StalenessTracker, StateHashes
from engine.replication.raft.inbox import MessageDispatcher
from engine.replication.raft.message_filter import PySyncObjMessage
from engine.replication.raft.pysyncobj_log import MAINTENANCE_INTERVAL_S, PySyncObjLog
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.settings import QUIET_AFTER_TICKS, QUIET_TICK_S, TICK_S, TIMER_RESOLUTION_S, RaftSettings
from engine.replication.raft.snapshot import SnapshotStore
from engine.replication.raft.voters import VoterRegistry
from engine.replication.transport.frames import FrameRefused
from engine.replication.transport.messages import Ack, AnyMessage, Append, Vote, VoteRequest
from engine.replication.transport.transport import Transport

# Proposals and barriers that are waiting to commit, in log order. Every callback is eventually called. It receives the
# log index when a record with the same index and term is delivered. It receives None (outcome unknown) if another
# record took that index or this replica lost leadership.


PendingRecord = tuple[int, int, int, tuple[ProposalCallback, ...]]
"""An uncommitted log record as (log index, term, size, the callbacks of its proposal or of its read barriers)."""


class PendingProposals:
    """Tracks proposed log records and read barriers until they commit.

    Their callbacks run only in `run_callbacks`, at the end of a pass of the Raft event loop.
    """

    def __init__(self, settings: RaftSettings) -> None:
        """Start empty. `settings.proposals_max` and `settings.proposal_bytes_max` limit the uncommitted records."""
        self._settings = settings
        self._waiting: deque[PendingRecord] = deque()
        self._settled: list[tuple[ProposalCallback, int | None]] = []
        self._bytes = 0
        self._barriers: list[ProposalCallback] = []
        self._last_barrier_index = 0

    def __len__(self) -> int:
        """Return the number of uncommitted log records plus the read barriers that are not yet attached to a record."""
        return len(self._waiting) + len(self._barriers)

    def require_capacity(self, size: int) -> None:
        """Raise `NotProposed(full=True)` if a new record of `size` bytes would exceed the limits on uncommitted
        records.
        """
        # `len(self)`, inlined for speed
        if len(self._waiting) + len(self._barriers) >= self._settings.proposals_max:
            raise NotProposed(
                f"the log has reached its limit of {len(self)} uncommitted records; retry later", full=True
            )
        if self._waiting and self._bytes + size > self._settings.proposal_bytes_max:
            raise NotProposed(
                f"the log has reached its limit with {self._bytes} bytes of uncommitted records; retry later", full=True
            )

    def add(self, log_index: int, term: int, size: int, *callbacks: ProposalCallback) -> None:
        """Register callbacks for the record that was just appended at `log_index`."""
        self._waiting.append((log_index, term, size, callbacks))
        self._bytes += size

    def add_barrier(self, callback: ProposalCallback, last_index: int) -> None:
        """Register a read barrier that was requested while the log ended at `last_index`."""
        self._barriers.append(callback)
        self._last_barrier_index = last_index

    @property
    def has_barriers(self) -> bool:
        """Whether any read barrier is still waiting to be attached to a log record or to a Raft ReadIndex round."""
        return bool(self._barriers)

    def can_attach_barriers(self, last_index: int, delivered_index: int) -> bool:
        """Return whether the newest log record was appended after all waiting barriers, and is not delivered yet.

        Barriers that were attached to a delivered record would hang until the next write.
        """
        return bool(self._barriers) and last_index > max(self._last_barrier_index, delivered_index)

    def attach_barriers(self, last_index: int, term: int) -> None:
        """Make all waiting read barriers complete when the newest log record commits.

        That record must have been appended after the barriers were requested.
        """
        if self._barriers:
            self.add(last_index, term, 0, *self._barriers)
            self._barriers.clear()

    def take_barriers(self) -> tuple[ProposalCallback, ...]:
        """Remove and return the callbacks of the waiting read barriers, so that a Raft ReadIndex round can
        serve them.
        """
        barriers, self._barriers = tuple(self._barriers), []
        return barriers

    def end_barriers(self, callbacks: Iterable[ProposalCallback], log_index: int | None) -> None:
        """Complete the read barriers of a Raft ReadIndex round with `log_index`, or with None if it was cancelled."""
        self._settled.extend((callback, log_index) for callback in callbacks)

    def settle(self, log_index: int, term: int) -> None:
        """Resolve the proposals up to `log_index`, after the record with this index and term was passed to the
        service.
        """
        while self._waiting and self._waiting[0][0] <= log_index:
            pending_index, pending_term, size, callbacks = self._waiting.popleft()
            self._bytes -= size
            is_same_record = pending_index == log_index and pending_term == term
            for callback in callbacks:
                self._settled.append((callback, log_index if is_same_record else None))

    def abandon_all(self) -> None:
        """Report an unknown outcome for all pending proposals and read barriers.

        Call this if this replica lost leadership or is stopping.
        """
        for *_, callbacks in self._waiting:
            self._settled.extend((callback, None) for callback in callbacks)
        self._settled.extend((callback, None) for callback in self._barriers)
        self._waiting.clear()
        self._barriers.clear()
        self._bytes = 0

    def run_callbacks(self) -> None:
        """Run the callbacks of the proposals whose result is now settled. A callback may propose another log record."""
        while self._settled:
            settled_callbacks, self._settled = self._settled, []
            for callback, log_index in settled_callbacks:
                callback(log_index)


# Delivering records to the service.

DELIVERED_PER_TURN_MAX: Final = 1024
"""Maximum number of log records passed to the service per pass of the Raft event loop.

The limit lets a replica keep handling messages while it catches up.
"""


_APPLY_FAILED: Final = (
    "record {} is committed but could not be applied ({!r}): skipping it would fork the state, so report this, and "
    "restart after it is fixed"
)


class RecordDelivery:
    """Delivers records to the service in order, once they are committed and locally durable.

    Records stay in the log while `paused` is set or a snapshot is being installed.
    """

    def __init__(
        self,
        components: RaftComponents,
        pending: PendingProposals,
        freshness: StalenessTracker,
        apply: ApplyRecord,
        turn_soon: Callable[[], None],
    ) -> None:
        """Prepare to pass committed log records to the service's `apply` callback.

        `pending` and `freshness` are updated as records are delivered.
        """
        self._core, self._wal, self._installer = components.core, components.wal, components.installer
        self._backlog = components.backlog
        self._pending, self._freshness, self._apply, self._turn_soon = pending, freshness, apply, turn_soon
        self.paused = False

    def advance(self) -> None:
        """Pass up to `DELIVERED_PER_TURN_MAX` committed log records to the service.

        Another pass of the Raft event loop is scheduled if more records may be ready.
        """
        core, wal = self._core, self._wal
        log_index = core.applied_index
        limit = min(core.commit_index, wal.durable_index, log_index + DELIVERED_PER_TURN_MAX)
        delivered_index, start_index = 0, log_index
        while log_index < limit and not (self.paused or self._installer.active):
            log_index, term, record, _ = wal.entry_at(log_index + 1)
            if len(record) > len(NO_OP):
                try:
                    self._apply(log_index, term, memoryview(record) if isinstance(record, bytearray) else record)
                except EngineStopped:
                    raise
                except Exception as error:
                    raise EngineStopped(ExitCode.APPLY_FAILED, _APPLY_FAILED.format(log_index, error)) from error
                delivered_index = log_index
            core.applied_index = log_index
            self._pending.settle(log_index, term)
        if core.nodes:
            if log_index > start_index:
                self._backlog.record_delivered(delivered_index, log_index)
            self._freshness.record_applied(log_index)
        if log_index - start_index == DELIVERED_PER_TURN_MAX:
            self._turn_soon()


# Status reporting.


def build_log_status(
    core: RaftCore,
    wal: PySyncObjLog,
    sender: AppendSender,
    electorate: VoterRegistry,
    silent_s: Mapping[str, float],
    trouble_of: Callable[[str], ReplicaHealth],
    format_level: Callable[[str], int],
) -> LogStatus:
    """Build this replica's `LogStatus`. Only a leader knows its peers' match indexes.

    `silent_s` maps each peer to the seconds since its last message.
    """
    replica = electorate.replica
    own_status = ReplicaStatus(replica, core.role, wal.durable_index, 0.0, trouble=trouble_of(replica))
    peers = [
        ReplicaStatus(
            peer,
            Role.LEADER if peer == core.leader else Role.FOLLOWER,
            sender.followers[peer].match_index if core.is_leader else 0,
            silent_s.get(peer, NEVER_HEARD_S),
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
        (own_status, *peers),
        electorate.voters.members if electorate.is_known else (),
        wal.segmented_log.stall_s,
    )


# Scheduling of turns.

TICK_DELAY_S_MAX: Final = 0.06
"""If a timer tick is later than this, this process was paused.

The leader's silence during such a pause does not mean that the leader died.
"""
HEARTBEAT_JITTER_S: Final = 0.015
"""How late a heartbeat may be before an idle follower's own timer wakes it."""

log = logging.getLogger(__name__)


class TurnScheduler:
    """Schedules turns, which are passes of the Raft event loop (`advance`).

    A turn runs on each timer tick and soon after each request. Requests made before a turn are coalesced.
    """

    def __init__(
        self, advance: Callable[[], None], stop_process: Callable[[EngineStopped], None], now: Callable[[], float]
    ) -> None:
        """Create a stopped scheduler that calls `advance` for each pass of the Raft event loop.

        `now` returns monotonic time in seconds.
        """
        self._advance, self._stop_process, self._now = advance, stop_process, now
        self.running = False
        """Whether the Raft event loop is running. This is true from `begin` until `end` or `halt`."""
        self._halted = self.is_turn_due = self._tick_is_due = False
        self.is_only_tick = False
        """Whether the current turn is the tick of a quiet log, and no event has requested it."""
        self._turned_at_s = self._next_tick_s = now()
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, tick_s: float) -> None:
        """Start running the requested turns on the current event loop. `tick_s` is the interval between ticks."""
        self._loop, self.tick_s = asyncio.get_running_loop(), tick_s
        self.running = True

    def tick(self) -> None:
        """Mark Raft's timers as due for a check, schedule the next tick, and request or run a turn."""
        self._schedule_tick(self.tick_s)
        self._tick_is_due = True
        if self.tick_s == QUIET_TICK_S and not self.is_turn_due:  # A quiet log has no events to share the turn with.
            self.is_only_tick = True
            self._turn()
            self.is_only_tick = False
        else:
            self.request_turn()

    def tick_by(self, deadline_s: float) -> None:
        """Move the next tick to just after the future monotonic time `deadline_s`, if that is sooner.

        Election timeouts need this, because followers whose timeouts were rounded to ticks would often split the vote.
        """
        now_s = self._now()
        if self._timer is not None and now_s <= deadline_s < self._next_tick_s - 2 * TIMER_RESOLUTION_S:
            self._timer.cancel()
            self._schedule_tick(deadline_s - now_s + TIMER_RESOLUTION_S)

    def tick_with_heartbeat(self) -> None:
        """Let the current turn do a tick that is almost due, so that an idle follower wakes only for heartbeats."""
        if self._timer is not None and self._now() - self._turned_at_s > TICK_S / 2 and not self._tick_is_due:
            self._timer.cancel()
            self._schedule_tick(self.tick_s + HEARTBEAT_JITTER_S)
            self._tick_is_due = True

    def skip_tick(self) -> None:
        """Let a heartbeat take the place of a quiet follower's next tick."""
        if self._timer is not None:
            self._timer.cancel()
            self._turned_at_s = self._now()
            self._schedule_tick(self.tick_s + HEARTBEAT_JITTER_S)

    def _schedule_tick(self, delay_s: float) -> None:
        self._timer, self._next_tick_s = self._loop.call_later(delay_s, self.tick), self._now() + delay_s

    def request_turn(self) -> None:
        """Schedule a pass of the Raft event loop, unless one is already scheduled."""
        if not self.is_turn_due and self.running:
            self.is_turn_due = True
            self._loop.call_soon(self._turn)

    def call_soon(self, callback: Callable[[int], None], log_index: int) -> None:
        """Call `callback(log_index)` in the next iteration of the event loop."""
        self._loop.call_soon(callback, log_index)

    def call_later(self, seconds: float, callback: Callable[[int], None], log_index: int) -> asyncio.TimerHandle:
        """Call `callback(log_index)` after `seconds`."""
        return self._loop.call_later(seconds, callback, log_index)

    def end(self) -> None:
        """Stop the Raft event loop and cancel its tick timer."""
        self.running = False
        if self._timer is not None:
            self._timer.cancel()

    def take_tick(self) -> bool:
        """Return whether Raft's timers are due for a check, and clear that flag."""
        is_due, self._tick_is_due = self._tick_is_due, False
        return is_due

    def measure_tick(self) -> float:
        """Return the seconds since the previous call. Call this once per tick."""
        previous_s, self._turned_at_s = self._turned_at_s, self._now()
        return self._turned_at_s - previous_s

    def halt(self, stopped: EngineStopped) -> None:
        """Stop all sending, writing and applying, and stop the process. Only the first error is reported."""
        self.running = False
        if not self._halted:
            self._halted = True
            log.critical("%s", stopped)
            self._stop_process(stopped)

    def halt_on_bug(self, error: Exception) -> None:
        """Halt because of an unexpected exception, which indicates a bug."""
        message = f"unexpected error in the replicated log ({error!r}): report this as a bug, and restart this replica"
        self.halt(EngineStopped(ExitCode.FAILED, message))

    def _turn(self) -> None:
        self.is_turn_due = False
        if not self.running:
            return
        try:
            self._advance()
        except EngineStopped as fatal_error:
            self.halt(fatal_error)
        except Exception as error:
            self.halt_on_bug(error)
            raise


# Events from the transport.


class TransportListener:
    """Receives peer connection events and messages for the Raft log. Implements `transport.Receiver`.

    Every event schedules a pass of the Raft event loop, except acknowledgements that change nothing and messages that
    the short path has handled.
    """

    def __init__(
        self,
        components: RaftComponents,
        inbox: MessageDispatcher,
        scheduler: TurnScheduler,
        deliver: Callable[[], None],
        absorb_heartbeat: Callable[[], bool],
    ) -> None:
        """Keep the components that transport events are forwarded to.

        `deliver` is called after the short path has handled a message, to pass committed records to the service and
        run their callbacks. `absorb_heartbeat` is called after a heartbeat, and returns whether it needs no turn.
        """
        self._deliver, self._absorb_heartbeat = deliver, absorb_heartbeat
        self._components, self._inbox, self._scheduler = components, inbox, scheduler
        self._core, self._sender, self._leadership_transfer = (
            components.core,
            components.sender,
            components.leadership_transfer,
        )
        self._now = components.now
        self._last_message_at_s: dict[str, float] = {}

    def seconds_since_contact(self) -> dict[str, float]:
        """Return the seconds since each peer's last message, omitting peers that have never connected."""
        now = self._now()
        return {peer: now - last_message_s for peer, last_message_s in self._last_message_at_s.items()}

    def connected(self, peer: str) -> None:
        """Send a new peer the initial clock, voter, address and progress messages, and reset its send window."""
        self._last_message_at_s[peer] = self._now()
        self._components.clocks.send_request(peer)
        self._components.electorate.forget(peer)
        self._components.electorate.send_voters(peer)
        self._components.addresses.announce_to(peer)
        self._components.backlog.send_report(peer)
        self._sender.connection_changed(peer)
        self._core.connected(peer)
        self._scheduler.request_turn()

    def disconnected(self, peer: str) -> None:
        """Discard the state of a disconnected peer, and start an early election if it was the leader."""
        self._components.message_filter.forget(peer)
        self._components.addresses.forget(peer)
        self._components.backlog.forget(peer)
        self._components.electorate.forget(peer)
        self._sender.connection_changed(peer)
        self._components.snapshots_out.connection_changed(peer)
        self._components.catch_up_retention.forget(peer)
        self._core.disconnected(peer)
        if peer == self._core.leader:
            self._components.election.on_leader_disconnected()
        self._scheduler.request_turn()

    def drained(self, peer: str) -> None:
        """Schedule a pass of the Raft event loop, because the peer's write buffer has room for more messages."""
        self._scheduler.request_turn()

    def receiving(self, peer: str) -> None:
        """Count a part of a large message as a sign of life, about once per tick. The next turn sends the response."""
        if (now_s := self._now()) - self._last_message_at_s[peer] >= TICK_S:
            self._last_message_at_s[peer] = now_s
            self._inbox.handle_partial_message(peer)

    def received(self, peer: str, message: AnyMessage, payload: memoryview) -> None:
        """Dispatch a peer's message, and halt the log if that raises a fatal error."""
        if not self._scheduler.running:
            return
        try:
            self._last_message_at_s[peer] = self._now()
            if self._inbox.dispatch(peer, message, payload):
                self._deliver()
                return
        except FrameRefused:
            raise
        except EngineStopped as fatal_error:
            self._scheduler.halt(fatal_error)
        except Exception as error:
            self._scheduler.halt_on_bug(error)
            raise
        if not self._needs_no_turn(peer, message):
            self._scheduler.request_turn()

    def _needs_no_turn(self, peer: str, message: AnyMessage) -> bool:
        """Return whether a message is a heartbeat or an acknowledgement that leaves nothing to commit or send.

        The slower follower's acknowledgements are often of this kind.
        """
        if isinstance(message, Append):
            return not message.lengths and self._absorb_heartbeat()
        if not isinstance(message, Ack) or not self._core.is_leader or self._leadership_transfer.active:
            return False
        return self._sender.ack_changes_nothing(peer, message)


CAMPAIGN_DELAY_AFTER_PAUSE_S: Final = 0.05
"""How long a campaign is postponed after a process pause, so that queued leader messages can be read first."""
FOLLOWER_RUN_RECORDS: Final = 16
"""On the short path, a follower delivers committed records after this many have collected, or else in its next turn.

Applying each record after its acknowledgement would take a processor just when the leader and the caller need one, if
they share a machine. A run of records also costs less, because its code stays in the processor's caches.
"""
READ_PRESSURE_STEP: Final = 4
READ_PRESSURE_MAX: Final = 16
"""A leader syncs on the log's thread while a read waits, and keeps doing so while reads wait at every fifth record.

A sync on the event loop is cheaper, but it delays every read in progress. A single caller never has both at once.
"""


class RaftLog:
    """Implements `interface.ReplicatedLog` with Raft. Use it only on the event loop."""

    def __init__(
        self,
        placement: ReplicaPlacement,
        folder: Path,
        transport: Transport,
        store: SnapshotStore,
        *,
        stop_process: Callable[[EngineStopped], None],
        settings: RaftSettings | None = None,
        machine: HostEnvironment | None = None,
    ) -> None:
        """Create the Raft log without opening any file or socket until `start`. `folder` belongs to this log alone."""
        self._placement = placement
        self._folder = folder
        self._transport = transport
        self._store = store
        self._settings = settings or RaftSettings()
        self._machine = machine or real_environment()
        self._now = self._machine.now
        self._pending = PendingProposals(self._settings)
        self._hashes = StateHashes(self._settings.hashes_max)
        self._role_changes: list[Role] = []
        self._role_listeners: list[Callable[[Role, int], None]] = []
        self._synced_index = 0
        self._idle_index = -1
        """The last applied index at the last full tick. The log is idle for as long as it ends there."""
        self._idle_ticks = 0
        """The number of ticks since the last record, read, leadership transfer or health problem."""
        self._read_pressure = 0
        """Rises with each record that is proposed while a read waits, and falls with each other record."""
        self._closed = self._built = self._writes_in_turn = False
        self._scheduler = TurnScheduler(self._advance, stop_process, self._now)
        self._freshness = StalenessTracker(self._now)

    # Starting and stopping.

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Open and validate the log, connect to the peers and start the Raft timers. Raises `EngineStopped`."""
        library.monotonicTime = self._now
        opened_log = open_log(
            self._placement,
            self._folder,
            applied_index,
            settings=self._settings,
            machine=self._machine,
            stop=self._scheduler.halt,
        )
        self._build(opened_log, apply)
        self._built = True
        self._core.restart_at(applied_index)
        self._backlog.begin(applied_index)
        self._wal.on_durable(self._became_durable, self._scheduler.halt)
        if self._core.nodes:
            self._scheduler.begin(TICK_S)
            await self._transport.start(self._transport_listener, opened_log.membership)
        else:
            self._scheduler.begin(MAINTENANCE_INTERVAL_S)
            self._lead_without_peers()
        self._scheduler.tick()

    def _lead_without_peers(self) -> None:
        """Win the election and deliver the recovered records, so that the first request finds a current leader."""
        try:
            self._core.campaign_at_next_tick()
            self._tick()
            self._wal.segmented_log.sync_now()
            self._sender.update_quorum_index()
            self._core.commit(self._sender.quorum_index)
            while self._has_deliverable_records and not self._delivery.paused:
                self._delivery.advance()
        except EngineStopped:
            self._scheduler.end()
            self._wal.close()
            raise
        self._run_callbacks()

    async def stop(self) -> None:
        """Transfer leadership, report pending proposals as unknown, and close the transport and the log. Idempotent."""
        if self._closed or not self._built:
            return
        self._closed = True
        await self._step_down()
        self._scheduler.end()
        self._pending.end_barriers(self._read_index.cancel_rounds(), None)
        self._pending.abandon_all()
        self._snapshots_in.close()
        self._snapshots_out.close()
        await self._transport.stop()
        self._wal.close()
        self._run_callbacks()

    def _build(self, opened_log: OpenedLog, apply: ApplyRecord) -> None:
        components = build_components(
            self,
            opened_log,
            RaftDependencies(
                self._placement,
                self._transport,
                self._store,
                self._settings,
                self._machine,
                self._hashes,
                stop=self._scheduler.halt,
                schedule_turn=self._scheduler.request_turn,
                call_later=self._scheduler.call_later,
            ),
        )
        self._core, self._wal, self._acks, self._installer = (
            components.core,
            components.wal,
            components.acks,
            components.installer,
        )
        self._membership = opened_log.membership
        self._sender, self._leadership_transfer, self._election = (
            components.sender,
            components.leadership_transfer,
            components.election,
        )
        self._clocks, self._read_index, self._disk = components.clocks, components.read_index, components.disk
        self._electorate, self._changer = components.electorate, components.changer
        self._snapshots_out, self._snapshots_in = components.snapshots_out, components.snapshots_in
        self._catch_up_retention, self._backlog = components.catch_up_retention, components.backlog
        self._inbox = MessageDispatcher(components, self._freshness)
        self._delivery = RecordDelivery(components, self._pending, self._freshness, apply, self._scheduler.request_turn)
        self._transport_listener = TransportListener(
            components, self._inbox, self._scheduler, self._deliver_now, self._absorb_heartbeat
        )

    # The `ReplicatedLog` interface.

    def propose(self, record: bytes, callback: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        """Append a record on the leader, and return its log index and term. Raises `NotProposed`."""
        if not len(NO_OP) < len(record) <= LOG_RECORD_BYTES_MAX:
            raise ValueError(f"a log record must have 2 to {LOG_RECORD_BYTES_MAX} bytes; got {len(record)}")
        self._require_leading()
        self._pending.require_capacity(len(record))
        if self._sender.is_only_voter and self._wal.segmented_log.disk_full:  # No replica could take over the reads.
            raise NotProposed("the disk is nearly full; free space, then retry", full=True)
        log_index, term = self._wal.last_index + 1, self._core.term
        step = READ_PRESSURE_STEP if self._read_index.rounds or self._pending.has_barriers else -1
        self._read_pressure = min(max(self._read_pressure + step, 0), READ_PRESSURE_MAX)
        if at_once and self._read_pressure < READ_PRESSURE_STEP and self._sender.propose_single(record):
            if self._sender.is_only_voter:
                self._became_durable()
        else:
            self._wal.segmented_log.append(term, record)
            self._scheduler.request_turn()
        self._pending.add(log_index, term, len(record), callback)
        return log_index, term

    def barrier(self, callback: ProposalCallback) -> None:
        """Request a barrier for a linearizable read.

        `callback` is called after a quorum has confirmed this leader and all earlier log records have been passed to
        the service.
        """
        self._require_leading()
        core = self._core
        if not core.nodes and core.applied_index == core.commit_index:  # No other replica can have become the leader.
            self._scheduler.call_soon(callback, core.commit_index)
            return
        self._pending.require_capacity(0)
        self._idle_ticks = 0
        self._pending.add_barrier(callback, self._wal.last_index)
        if self._scheduler.is_turn_due or self._sender.is_only_voter or not self._read_index.can_confirm():
            self._scheduler.request_turn()  # A turn that is due may have a record or other reads to share.
        else:
            self._read_index.begin_when_due(self._pending.take_barriers)

    def truncate_below(self, log_index: int) -> None:
        """Allow records up to `log_index` to be discarded, unless a follower still needs them.

        Records are retained for each follower that is missing at most `retained_bytes_max`. Records that follow a
        snapshot are retained until its recipient has caught up. Records that this replica has applied and that no
        follower needs leave the cache at once, so that new records reuse their memory. A replica without peers
        retains nothing, but discards only whole segments, because each discard costs a sync.
        """
        self._synced_index = max(self._synced_index, log_index)
        limit, match_indexes = min(self._synced_index, self._core.applied_index), self._list_match_indexes()
        self._wal.segmented_log.uncache_through(min(self._core.applied_index, *match_indexes))
        if not self._core.nodes:
            if self._scheduler.running and self._wal.segmented_log.frees_segments(limit):
                self._wal.discard_through(limit, 0)
            return
        for match_index in match_indexes:
            if self._wal.tail_fits(match_index, self._settings.retained_bytes_max):
                limit = min(limit, match_index)
        pinned_indexes = (self._snapshots_out.pinned_index(), self._catch_up_retention.pinned_index())
        self._wal.discard_through(
            min([limit, *(index for index in pinned_indexes if index is not None)]), self._settings.retained_bytes_min
        )

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the records that follow `log_index`, committed or not. This may read from disk."""
        return read_records_after(self._wal, log_index, bytes_max) if self._built else []

    def transfer_leadership(self, *among: str) -> str:
        """Try to start a leadership transfer, and return any unmet condition.

        Once the transfer starts, proposals are refused until a follower takes over or `transfer_s_max` has passed.
        """
        unmet_condition, self._idle_ticks = self._leadership_transfer.begin(*among), 0
        self._scheduler.request_turn()
        return unmet_condition

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Record the ledger state hash at `log_index`.

        A leader sends it to its followers, which compare it with theirs.
        """
        if not self._core.nodes:
            return
        self._backlog.record_applied(log_index)
        try:
            self._hashes.record_local(log_index, state_hash)
        except EngineStopped as error:
            self._scheduler.halt(error)

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Take the next step of a membership change (see `ReplicatedLog.change_voters`)."""
        self._require_leading()
        try:
            return self._changer.step(wanted)
        finally:
            self._scheduler.request_turn()

    def pause_applying(self) -> None:
        """Leave committed records in the log until `resume_applying` is called."""
        self._delivery.paused = True

    def resume_applying(self) -> None:
        """Resume delivering committed records."""
        self._delivery.paused = False
        self._scheduler.request_turn()

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Record this replica's health problem, which is reported to peers and affects the choice of leader."""
        self._backlog.report_health(trouble)

    def staleness_s(self) -> float | None:
        """Return an upper bound on the age of this replica's state, or None if it is unknown or the log is not open."""
        if not self._built:
            return None
        if not (self._core.nodes or self._has_deliverable_records):
            return 0.0
        if self._core.is_leader:
            self._inbox.update_leader_staleness()
        return self._freshness.age_s()

    def on_role_change(self, listener: Callable[[Role, int], None]) -> None:
        """Register a callback that receives the role and term after each role change."""
        self._role_listeners.append(listener)

    def read_peer_levels(self) -> dict[str, int]:
        """Return the level of each other replica."""
        return {peer: self._membership.format_level(peer) for peer in self._core.nodes} if self._built else {}

    def status(self) -> LogStatus:
        """Return the log's status. All indexes are zero before `start`."""
        if not self._built:
            return LogStatus(self._placement.replica, Role.FOLLOWER, None, 0, 0, 0, 0, 0, 0, 0, ())
        peer_details = (
            self._transport_listener.seconds_since_contact(),
            self._backlog.get_health,
        )
        return build_log_status(
            self._core, self._wal, self._sender, self._electorate, *peer_details, self._membership.format_level
        )

    # The steps of one turn.

    def _advance(self) -> None:
        is_idle = self._wal.last_index == self._idle_index and self._core.leader is not None
        if is_idle and not self._core.is_leader:
            self._scheduler.tick_with_heartbeat()
            self._freshness.record_applied(self._core.applied_index)
        if is_tick := self._scheduler.take_tick() or self._core.campaign_due:
            self._measure_tick(is_idle)
            is_tick = (
                not is_idle or self._clocks.is_poll_due or self._core.campaign_due or bool(self._read_index.rounds)
            )
            if is_tick:
                self._tick()
            elif self._core.is_leader:
                self._sender.send_heartbeats()
                if self._scheduler.is_only_tick and not self._leadership_transfer.active:
                    self._transport.flush()
                    return
        if self._core.is_leader:
            self._run_leader_turn(is_tick)
        else:
            self._run_follower_turn()
            self._scheduler.tick_by(self._core.election_deadline_s)
        self._run_callbacks()

    @property
    def _has_deliverable_records(self) -> bool:
        """Whether any committed and locally durable log record has not been passed to the service yet."""
        core = self._core
        return core.applied_index < min(core.commit_index, self._wal.durable_index)

    def _absorb_heartbeat(self) -> bool:
        """Do the little work that a heartbeat leaves to a quiet follower, or return False if it needs a turn."""
        core = self._core
        is_current = self._wal.last_index == self._idle_index == core.applied_index and not self._role_changes
        if (
            self._idle_ticks < QUIET_AFTER_TICKS
            or not is_current
            or self._acks.is_response_due
            or self._clocks.is_poll_due
        ):
            return False
        self._freshness.record_applied(core.applied_index)
        self._scheduler.skip_tick()
        self._transport.flush()
        return True

    def _measure_tick(self, is_idle: bool) -> None:
        elapsed_s = self._scheduler.measure_tick()
        self._idle_ticks = self._idle_ticks + 1 if is_idle and not self._backlog.health.severity else 0
        if self._core.nodes:
            self._scheduler.tick_s = TICK_S if self._idle_ticks < QUIET_AFTER_TICKS else QUIET_TICK_S
        self._disk.sample(elapsed_s, self._core.commit_index)
        if elapsed_s > TICK_S + TICK_DELAY_S_MAX:
            self._core.postpone_campaign(CAMPAIGN_DELAY_AFTER_PAUSE_S)
            self._core.record_pause()

    def _tick(self) -> None:
        self._idle_index = self._backlog.applied_index if self._core.nodes else self._core.applied_index
        self._leadership_transfer.probation.observe_leader(self._core.leader)
        may_campaign = self._election.before_tick()
        if self._core.is_leader:
            self._sender.before_tick()
            self._inbox.update_leader_staleness()
        self._clocks.step(leads=self._core.is_leader, is_quiet=self._idle_ticks >= QUIET_AFTER_TICKS)
        self._backlog.step(self._core.commit_index)
        self._snapshots_out.step(self._wal.log_bytes)
        self._snapshots_in.step()
        self._core.tick(may_campaign=may_campaign)
        self._election.after_tick()

    def _run_leader_turn(self, is_tick: bool) -> None:
        """Run the leader's pass of the Raft event loop: commit, deliver, serve reads, and send and sync new records.

        The work that clients are waiting for comes first. Commits bypass PySyncObj's tick, because a tick costs more
        than a typical pass.
        """
        self._core.commit(self._sender.quorum_index)
        if self._has_deliverable_records:
            self._delivery.advance()
        if is_tick:
            self._read_index.step()
        if self._read_index.rounds or self._pending.has_barriers:
            self._serve_barriers()
        if self._core.nodes:
            self._sender.send_records()
            self._snapshots_out.send_pieces(self._core.term)
            if is_tick or self._leadership_transfer.active:
                self._leadership_transfer.step()
            self._transport.flush()  # send first, so that the followers write in parallel with this replica
        else:  # Large records are cheaper if they reuse the memory of their predecessors.
            self._wal.segmented_log.uncache_through(self._core.applied_index)
        self._wal.start_sync(may_block=self._read_pressure < READ_PRESSURE_STEP)

    def _serve_barriers(self) -> None:
        """Confirm this replica's leadership for the waiting linearizable reads.

        The reads wait for the commit of an undelivered log record that was appended after them, if there is one.
        Otherwise they use a ReadIndex round. If that is not possible, a no-op record is appended for them.
        """
        pending_requests, read_index, wal, term = self._pending, self._read_index, self._wal, self._core.term
        self._end_confirmed_rounds()
        if not (pending_requests.has_barriers or read_index.rounds):
            return
        if pending_requests.can_attach_barriers(wal.last_index, self._core.applied_index):
            pending_requests.attach_barriers(wal.last_index, term)
        elif not read_index.can_confirm():
            for callback in read_index.cancel_rounds():
                pending_requests.add_barrier(callback, wal.last_index)
            if pending_requests.has_barriers:
                wal.add(NO_OP, wal.last_index + 1, term)
                pending_requests.attach_barriers(wal.last_index, term)
        elif pending_requests.has_barriers:
            read_index.begin_when_due(pending_requests.take_barriers)
            if self._sender.is_only_voter:
                self._end_confirmed_rounds()

    def _end_confirmed_rounds(self) -> None:
        while (read_round := self._read_index.take_confirmed(self._core.applied_index)) is not None:
            self._pending.end_barriers(read_round.callbacks, read_round.log_index)

    def _run_follower_turn(self) -> None:
        """Run a follower's pass of the Raft event loop.

        It writes and acknowledges new records before it delivers committed ones, because the leader is waiting for
        that.
        """
        self._writes_in_turn = True
        self._wal.start_sync()
        self._writes_in_turn = False
        ack = self._acks.take_due_ack(self._core.term, self._wal.durable_index)
        if ack is not None:
            self._transport.send(*ack)
        self._transport.flush()
        if self._has_deliverable_records:
            self._delivery.advance()

    def _deliver_now(self) -> None:
        """Pass the committed records to the service and run their callbacks, after a step of the short path."""
        core = self._core
        if not core.is_leader and core.commit_index - core.applied_index < FOLLOWER_RUN_RECORDS:
            return
        if core.applied_index < core.commit_index:
            self._delivery.advance()
        if self._read_index.rounds:  # Its reads may have waited for this message or this delivery.
            self._end_confirmed_rounds()
            if self._pending.has_barriers:
                self._scheduler.request_turn()
        self._pending.run_callbacks()

    def _run_callbacks(self) -> None:
        """Run role listeners and proposal callbacks. They run last because they may call back into the log."""
        if self._role_changes:
            changes, self._role_changes = self._role_changes, []
            for role in changes:
                for listener in self._role_listeners:
                    listener(role, self._core.term)
        self._pending.run_callbacks()

    # The `core.CoreOwner` interface.

    def send_library_message(self, peer: str, message: PySyncObjMessage) -> None:
        """Convert a PySyncObj message to the wire protocol. Successful appends are acknowledged later, once durable."""
        kind, term = message["type"], self._core.term
        if kind == "next_node_idx" and message["success"]:
            self._acks.record_match(peer, term, message["next_node_idx"] - 1)
        elif kind == "next_node_idx":
            self._inbox.reject_append(peer, message["next_node_idx"], reset=message["reset"])
        elif kind == "request_vote":
            self._transport.send(peer, VoteRequest(term, message["last_log_index"], message["last_log_term"]))
        elif kind == "response_vote":
            self._transport.send(peer, Vote(message["term"]))
        else:
            raise EngineStopped(
                ExitCode.FAILED,
                f"the Raft library tried to send the unsupported message {kind!r}: report this as a bug",
            )

    def send_heartbeats(self) -> None:
        """Send every follower its next log records, or an empty append message as a heartbeat."""
        self._sender.send_heartbeats()

    @property
    def quorum_index(self) -> int:
        """The highest log index that is durable on a quorum."""
        return self._sender.quorum_index

    def apply_committed(self) -> None:
        """Pass the log records that are committed and durable on the local disk to the service."""
        self._delivery.advance()

    def role_changed(self, role: Role) -> None:
        """Queue a role change for the listeners. After losing leadership, report pending proposals as unknown."""
        self._role_changes.append(role)
        if role is not Role.LEADER:
            self._pending.end_barriers(self._read_index.cancel_rounds(), None)
            self._pending.abandon_all()
            self._snapshots_out.end_term()
            self._catch_up_retention.end_term()
            self._leadership_transfer.end()
        if role is Role.FOLLOWER:
            self._core.postpone_campaign(self._core.random_timeout_s())

    def on_elected(self) -> None:
        """Reset the leader's per-term state after winning an election."""
        self._electorate.begin_term()
        self._sender.begin_term()
        self._leadership_transfer.begin_term()

    # Private methods.

    def _became_durable(self) -> None:
        if not self._scheduler.running:
            return
        if self._core.is_leader:
            self._sender.update_quorum_index()
            if self._sender.quorum_index > self._core.commit_index or self._has_deliverable_records:
                self._scheduler.request_turn()
        elif not self._writes_in_turn:  # after an inline write, the current turn acknowledges and delivers
            self._scheduler.request_turn()

    def _require_leading(self) -> None:
        if not self._scheduler.running or not self._core.is_leader:
            leader = self._core.leader if self._scheduler.running else None
            raise NotProposed("this replica does not lead its group; retry on the group's leader", leader=leader)
        if self._leadership_transfer.active:
            raise NotProposed("this replica is handing its leadership over; retry on the group's new leader")

    async def _step_down(self) -> None:
        self.transfer_leadership()
        while self._scheduler.running and self._core.is_leader and self._leadership_transfer.active:
            await asyncio.sleep(TICK_S / 2)

    def _list_match_indexes(self) -> list[int]:
        """Return the index up to which each follower has the log, or this replica's progress if it has no followers."""
        if not (self._core.is_leader and self._core.nodes):
            return [self._core.applied_index]
        return [follower.match_index for follower in self._sender.followers.values()]
