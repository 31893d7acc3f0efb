"""The part of a replica on which its other components build: its role, its log, and access to its applied state."""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, JournalDamaged
from engine.host.memory import find_memory_bytes_max
from engine.messages.texts import Texts
from engine.peer.v1.peer_service_pb2 import TransitReport
from engine.process.capacities import Capacity
from engine.replication.interface import ReplicatedLog
from engine.rpc.faults import (
    CallFailed,
    Fault,
    Reason,
    overloaded,
    unavailable,
)
from engine.service.activity import Activity
from engine.service.applying.applier import Applier
from engine.service.applying.fetching import FetchingApplier
from engine.service.bucket_scanner import BucketScanner
from engine.service.clocks.clock import GroupClock
from engine.service.consistent_reads import ConsistentReader
from engine.service.health_monitors import ClockMonitor
from engine.service.pipeline.capacity import choose_table_limits
from engine.service.pipeline.leader import Pipeline
from engine.service.pipeline.write import Write
from engine.service.replica_identity import GroupAddresses, ReplicaIdentity
from engine.storage.apply.state_machine import StateMachine
from engine.storage.map_size import MAPS_PER_REPLICA
from engine.upgrade_gate.levels import FORMAT_LEVEL
from engine.upgrade_gate.log_gate import UpgradeGate
from postingengine.v1.types_pb2 import Consistency, ReadPoint

_NO_SETTINGS_MESSAGE: Final = "this group is starting for the first time, and has no settings yet; retry shortly"
_COPYING_MESSAGE: Final = (
    "this new group is still copying its accounts; send the request to a router, which knows the group that still "
    "serves them"
)
_CATCHING_UP_MESSAGE: Final = "this replica has just become leader and is catching up; retry now"


class ReplicaCore:
    """Connects a replica's log, pipeline, apply thread and state machine. Use it only on the event loop.

    Recalls and maintenance depend only on this class. `engine.service.replica.Replica` adds and runs them.
    """

    def __init__(
        self,
        place: ReplicaIdentity,
        machine: StateMachine,
        log: ReplicatedLog,
        failed: Callable[[EngineStopped], None],
        clock: GroupClock,
    ) -> None:
        """`failed` receives errors that must end the process."""
        self.identity, self.machine, self.log, self.clock = place, machine, log, clock
        self._loop = asyncio.get_running_loop()
        self.clock_monitor = ClockMonitor(
            self.clock,
            log,
            replica=place.replica.id,
            group=place.group,
            last_record_ns=lambda: machine.ledger_state.last_timestamp_ns,
            now=self._loop.time,
        )
        self.members = place.members or GroupAddresses(place.config, place.group, place.replica.id)
        self.started_s = self._loop.time()
        self.gate = UpgradeGate(
            place.group,
            log,
            self._loop.time,
            lambda: machine.ledger_state.cursors,
            lambda: machine.store.has_newest_version,
        )
        self.memory_bytes_max = find_memory_bytes_max(
            MAPS_PER_REPLICA * machine.store.map_bytes_max, place.local_replica_count
        )
        self.buckets, self.activity, storage = BucketScanner(machine), Activity(), machine.store.cold_storage
        self.pipeline = Pipeline(
            machine,
            log,
            place.config,
            table_limits=choose_table_limits(place.config.limits, self.memory_bytes_max),
            build_applier=Applier if storage is None else partial(FetchingApplier, storage),
            clock_ns=clock.stamp_ns,
            find_gate_fault=partial(self.gate.find_fault, level=FORMAT_LEVEL),
            has_buckets=partial(getattr, self.buckets, "has_buckets"),
            on_record=self.activity.record,
            address_of=self.members.address_of,
            failed=failed,
        )
        self.applier, self.cross_group_pause = self.pipeline.applier, self.pipeline.pause
        self.reader = ConsistentReader(place.group, self.members, machine, log, self.pipeline, self.applier, clock)
        self._on_fatal_error = failed
        self.leads_log = False
        """Whether this replica leads the group's log, even if the group is still copying its accounts."""
        self.leader_changes = 0
        """The number of times that this replica gained or lost leadership."""
        self.space_warning = ""
        """A sentence explaining why writes are refused for lack of space. Empty if there is enough space."""
        self.damage = ""
        """A sentence describing damage found in the journal or log. Empty if none was found."""
        self.key_error = ""
        """A sentence about lost keys, while some texts are unreadable."""
        self.balance_error = ""
        """A sentence about accounts that did not balance, until an operator deletes its record. Otherwise empty."""
        self.cutover_error = ""
        """On a new group's leader, a sentence about the transit accounts that prevent its cutover. Otherwise empty."""
        self.fetch_transit_report: Callable[[int, float], Awaitable[TransitReport]] | None = None
        """Reads another group's transit balances with a timeout in seconds. None if no other group can be called."""
        self.disk_bytes_free: int | None = None
        """Free space on the store's disk, or None before the first measurement."""
        self.disk_bytes = 0
        """The size of the store's disk, or 0 before the first measurement."""
        self.capacity_sources = list[Callable[[], Capacity]]()
        """Functions that measure the limited resources of the process, without waiting."""
        self.is_stopping = self._is_taking_over = False

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it is the leader of a group that owns accounts.

        False while a group added by resharding is still copying its source group's journal.
        """
        return self.leads_log and not self.machine.ledger_state.is_source_copy

    @property
    def placement_epoch(self) -> int:
        """The version of the account-to-group placement in the applied settings, or 0 before there are any settings."""
        settings = self.machine.ledger_state.settings
        return 0 if settings is None else settings.placement_epoch

    def settings(self) -> Settings:
        """Return the replicated settings; raises `CallFailed` before the group's first record was applied."""
        settings = self.machine.ledger_state.settings
        if settings is None or self.machine.ledger_state.is_source_copy:
            raise CallFailed(self._not_ready())
        return settings

    def now_ns(self) -> int:
        """Return the time that this replica would give a record now, ns UTC."""
        return self.clock.stamp_ns()

    async def wait_for_accounts(self, deadline_s: float) -> None:
        """Wait briefly for the resharding cutover if this replica leads a new group that does not own its accounts yet.

        Requests can arrive just before the group has replayed the cutover record.
        """
        if self.machine.ledger_state.is_source_copy and self.leads_log:
            await self.cross_group_pause.wait_for_accounts(deadline_s)

    async def read[T](
        self, consistency: Consistency, deadline_s: float, job: Callable[[], T], *, is_short: bool = False
    ) -> T:
        """Run a read job (`Applier.run`) after the state meets the requested consistency. Raises `CallFailed`."""
        await self.wait_for_accounts(deadline_s)
        if self.machine.ledger_state.is_source_copy:
            raise CallFailed(self._not_ready())
        return await self.reader.read(consistency, deadline_s, job, is_short=is_short)

    async def barrier(self) -> None:
        """Wait until a read would be linearizable (`ConsistentReader.barrier`). Raises `CallFailed`."""
        await self.reader.barrier()

    async def advance_time(self, to_ns: int) -> bool:
        """Advance group time for a read (`ConsistentReader.advance_time`). Raises `CallFailed`."""
        return await self.reader.advance_time(to_ns)

    def read_point(self) -> ReadPoint:
        """Return the log index, group time and staleness of the state being read. Runs on the apply thread."""
        return self.reader.read_point()

    async def log_texts(self, texts: Texts, deadline_s: float, *, frees: bool) -> None:
        """Log descriptions and text references that later transfers will refer to, and wait until they are applied.

        Raises `CallFailed`.
        """
        self.require_leader()
        await self.pipeline.log_texts(texts, deadline_s, frees=frees)

    async def submit[W: Write[Any, Any]](self, write: W) -> W:
        """Run `Pipeline.submit`, unless the group has no settings or no accounts yet. Raises `CallFailed`."""
        self.settings()
        return await self.pipeline.submit(write)

    def fail(self, stopped: EngineStopped) -> None:
        """End the process with a fatal error."""
        self._on_fatal_error(stopped)

    def handle_journal_damage(self, journal: JournalDamaged) -> CallFailed:
        """Handle journal damage found by a read, and return the error for the caller.

        If the group has other replicas, this process ends so that they serve instead. A group's only replica keeps
        serving its undamaged data.
        """
        self.damage = str(journal)
        if len(self.members.replicas) > 1:
            self._on_fatal_error(journal)
        return CallFailed(unavailable(Reason.NOT_READY, str(journal)))

    def require_leader(self) -> None:
        """Raise `CallFailed` unless this replica leads its group and has the group's accounts."""
        if not self.is_leader:
            raise CallFailed(self.not_leader_fault())

    def not_leader_fault(self) -> Fault:
        """Return the fault for a request that only the leader can serve."""
        if self.pipeline.refusal is not None and self.pipeline.refusal.reason == Reason.STANDBY:
            return self.pipeline.refusal
        leader = self.members.address_of(self.log.status().leader)
        return unavailable(
            Reason.NOT_LEADER, "this replica does not lead its group; retry on the group's leader", leader=leader
        )

    def _not_ready(self) -> Fault:
        if self.machine.ledger_state.is_source_copy:
            leader = "" if self.leads_log else self.members.address_of(self.log.status().leader)
            return unavailable(Reason.NOT_READY, _COPYING_MESSAGE, leader=leader)
        return unavailable(Reason.NOT_READY, _NO_SETTINGS_MESSAGE) if self.is_leader else self.not_leader_fault()

    def update_write_refusal(self) -> None:
        """Set or clear the fault with which writes are refused during catch-up or disk shortage.

        A follower sets none, because its callers must get NOT_LEADER and look for the leader.
        """
        if not self.is_stopping and self._is_taking_over and self.is_leader:
            self.pipeline.refusal = unavailable(Reason.NOT_READY, _CATCHING_UP_MESSAGE)
        elif not self.is_stopping:
            is_short = self.space_warning and self.is_leader
            self.pipeline.refusal = overloaded(self.space_warning, reason=Reason.DISK_NEARLY_FULL) if is_short else None
