"""A replica's periodic work: health checks, expiry without traffic, log truncation and the group's first record."""

import asyncio
import contextlib
import logging
import shutil
from collections.abc import Callable
from typing import Final

from engine.access.start_checks import find_policy_problem, require_own_cluster_id
from engine.config import SecurityConfig, get_effective_roles, initial_settings
from engine.core.format_pin import find_pinned_level
from engine.core.formats.log_record import RecordKind
from engine.core.settings import encode_settings
from engine.core.settings_change import DeleteCursor, SetRoles, encode_change
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import NS_PER_S
from engine.replication.interface import HealthSeverity, ReplicaHealth
from engine.replication.raft.settings import TIMER_RESOLUTION_S
from engine.rpc.faults import CallFailed
from engine.service.activity import IDLE_SLEEP_S_MAX, Activity, IdleSleep, compute_aligned_delay_s
from engine.service.health_monitors import QuorumMonitor
from engine.service.pipeline.leader import RECORD_WAIT_S_MAX
from engine.service.replica_core import ReplicaCore
from engine.storage.store import StoreSpace
from engine.upgrade_gate.levels import PREVIOUS_LEVEL, is_too_old

LOG: Final = logging.getLogger(__name__)

SPACE_CHECK_INTERVAL_S: Final = 1.0
"""Interval between measurements of the free space for the log and the store."""
EX_LEADER_PROPOSAL_TIMEOUT_S: Final = 0.5
"""How long callers wait for a proposed record after this replica lost leadership.

It is short because the replica may have stopped applying.
"""


class Maintenance:
    """Runs one replica's periodic work in a task. Use it only on the event loop."""

    def __init__(self, replica: ReplicaCore, on_tick: Callable[[], None], activity: Activity) -> None:
        """`on_tick` does the periodic work of other components."""
        self._replica, self._on_tick, self._loop = replica, on_tick, asyncio.get_running_loop()
        self._sleep = IdleSleep(activity, self._is_idle)
        self._quorum_monitor = QuorumMonitor(
            replica.log, replica.identity.group, replica.members.peers, self._loop.time
        )
        self._task: asyncio.Task[None] | None = None
        self._initial_settings_task: asyncio.Task[None] | None = None
        self._pin_task: asyncio.Task[None] | None = None
        self._roles_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the periodic work, after the log has started."""
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._on_exit)
        if not isinstance(self._replica.identity.config.security, SecurityConfig):
            self._replica.machine.on_rows.append(self._stop_if_roles_are_bypassed)

    def stop(self) -> None:
        """Cancel all work."""
        for task in (self._task, self._initial_settings_task, self._pin_task, self._roles_task):
            if task is not None:
                task.cancel()

    def ensure_settings(self) -> None:
        """Start proposing the initial settings if this replica leads a group that has none."""
        replica = self._replica
        if (
            replica.is_leader
            and not replica.clock.is_joining
            and replica.machine.ledger_state.settings is None
            and (self._initial_settings_task is None or self._initial_settings_task.done())
        ):
            self._initial_settings_task = asyncio.create_task(self._propose_settings())

    async def _propose_settings(self) -> None:
        """Propose the initial settings as the group's first record, unless an earlier leader has already logged
        them.
        """
        replica = self._replica
        try:
            await replica.barrier()
            await replica.applier.run(lambda: None)  # Waits until all committed records are applied.
        except CallFailed as error:
            LOG.info("the check of the group's settings is postponed: %s", error)
            return
        # The barrier does not wait for an earlier proposal of the settings, whose sync can take several ticks.
        is_proposed = replica.pipeline.in_flight or replica.machine.ledger_state.settings is not None
        if not is_proposed and replica.is_leader and not replica.is_stopping:
            try:
                require_own_cluster_id(replica.identity.config)
            except EngineStopped as error:
                replica.fail(error)
                return
            replica.pipeline.propose_without_rows(
                RecordKind.SETTINGS, encode_settings(initial_settings(replica.identity.config))
            )

    def _stop_if_roles_are_bypassed(self, *_: object) -> None:
        """End a process without TLS if it has applied a record that enforces roles. Any thread may call this.

        The check at startup misses such a record if the store had not saved it, or if it arrives from another replica.
        """
        config, settings = self._replica.identity.config, self._replica.machine.ledger_state.settings
        if settings is not None and (problem := find_policy_problem(config, settings.roles.policy)):
            self._loop.call_soon_threadsafe(self._replica.fail, EngineStopped(ExitCode.CONFIG_INVALID, problem))

    def _check_roles(self) -> None:
        """Start logging the enforced roles of a cluster that has just got TLS, so that it cannot restart without it."""
        replica, settings = self._replica, self._replica.machine.ledger_state.settings
        if not isinstance(replica.identity.config.security, SecurityConfig):
            self._stop_if_roles_are_bypassed()  # A snapshot brings roles without applying a record.
        if settings is None or not replica.is_leader or replica.pipeline.refusal is not None:
            return
        roles = get_effective_roles(replica.identity.config, settings)
        if roles is not settings.roles and (self._roles_task is None or self._roles_task.done()):
            self._roles_task = asyncio.create_task(self._log_roles(SetRoles(roles)))

    async def _log_roles(self, change: SetRoles) -> None:
        with contextlib.suppress(CallFailed):  # The next tick retries.
            await self._replica.pipeline.log_change(encode_change(change), "")

    def _check_pins(self) -> None:
        """Start deleting the format pins that this release cannot keep, which remain after a full stop.

        An earlier release would otherwise take such a pin as proof that a rollback is safe.
        """
        replica = self._replica
        is_due = replica.is_leader and replica.pipeline.refusal is None and replica.gate.is_pinned_below(PREVIOUS_LEVEL)
        if is_due and (self._pin_task is None or self._pin_task.done()):
            self._pin_task = asyncio.create_task(self._delete_outdated_pins())

    async def _delete_outdated_pins(self) -> None:
        for cursor in self._replica.machine.ledger_state.cursors:
            if (level := find_pinned_level([cursor])) is not None and is_too_old(level):
                try:
                    await self._replica.pipeline.log_change(encode_change(DeleteCursor(cursor.subscription)), "upgrade")
                except CallFailed:  # The next tick retries.
                    return
                LOG.warning("the reversible upgrade from format level %d has ended, and cannot be rolled back", level)

    async def _run(self) -> None:
        """On every tick, run the health monitors, expire reservations, fail overdue proposals and truncate the saved
        log.
        """
        replica = self._replica
        space_s = 0.0
        while True:
            await self._sleep(replica.identity.config.limits.tick_ms / 1000)
            replica.clock_monitor.check(leads=replica.is_leader)
            self._quorum_monitor.check()
            self.ensure_settings()
            self._check_roles()
            self._check_pins()
            self._expire_due()
            self._on_tick()
            replica.pipeline.fail_overdue(
                RECORD_WAIT_S_MAX if replica.leads_log or replica.is_stopping else EX_LEADER_PROPOSAL_TIMEOUT_S
            )
            replica.log.truncate_below(replica.machine.synced_log_index)
            if self._loop.time() >= space_s or replica.pipeline.map_budget.needs_measurement:
                # The margin lets an idle tick measure even if its timer fires slightly early.
                space_s = self._loop.time() + compute_aligned_delay_s(SPACE_CHECK_INTERVAL_S) - TIMER_RESOLUTION_S
                await self._measure_space()
            replica.log.report_health(self._health_problem())

    def _is_idle(self) -> bool:
        """Return whether the next ticks would have no work unless a record arrives."""
        replica, machine = self._replica, self._replica.machine
        if replica.pipeline.in_flight or machine.synced_log_index < machine.applied_index or replica.clock.is_skewed:
            return False
        if replica.is_leader and replica.clock.is_joining:
            return False
        due_ns = machine.ledger_state.next_deadline_ns() if replica.is_leader else None
        is_expiry_near = due_ns is not None and due_ns - replica.clock.stamp_ns() < 2 * IDLE_SLEEP_S_MAX * NS_PER_S
        return machine.ledger_state.settings is not None and not is_expiry_near

    def _health_problem(self) -> ReplicaHealth:
        replica = self._replica
        clock = replica.clock_monitor.warning if replica.clock.is_skewed else ""
        problems = (
            (HealthSeverity.FULL, replica.space_warning),
            (HealthSeverity.DAMAGED, replica.damage),
            (HealthSeverity.CLOCK_WRONG, clock),
        )
        return next((ReplicaHealth(grade, sentence) for grade, sentence in problems if sentence), ReplicaHealth())

    def _on_exit(self, task: asyncio.Task[None]) -> None:
        """End the process if the maintenance task failed, because the replica would otherwise never expire
        reservations.
        """
        replica = self._replica
        if not task.cancelled() and (error := task.exception()) is not None:
            message = f"this replica's maintenance task failed ({error!r}); report this, and restart the node"
            replica.fail(error if isinstance(error, EngineStopped) else EngineStopped(ExitCode.FAILED, message))

    def _expire_due(self) -> None:
        """Log an empty record if a reservation is due and the leader is idle, so that it expires without traffic."""
        replica = self._replica
        if not replica.is_leader or replica.pipeline.in_flight or replica.is_stopping or replica.clock.is_joining:
            return
        due_ns = replica.machine.ledger_state.next_deadline_ns()
        if due_ns is not None and due_ns <= replica.clock.stamp_ns():
            replica.pipeline.propose_without_rows(RecordKind.EVENTS)

    def _read_space(self, spare_bytes: int) -> tuple[StoreSpace, int]:
        """Return the store's space and the size of its disk. This runs on another thread."""
        machine = self._replica.machine
        return machine.space(spare_bytes), shutil.disk_usage(machine.store.folder.parent).total

    async def _measure_space(self) -> None:
        """Measure free space, and refuse writes while the disk or the store's memory map is nearly full.

        Reads continue.
        """
        replica = self._replica
        budget, saved_index = replica.pipeline.map_budget, replica.machine.synced_log_index
        try:
            spare_bytes = replica.identity.config.limits.disk_free_bytes_min
            space, replica.disk_bytes = await self._loop.run_in_executor(None, self._read_space, spare_bytes)
        except OSError as error:
            LOG.warning(
                "the free space on this replica's disk cannot be measured: %s; check that the data folder is still "
                "mounted",
                error,
            )
            return
        replica.disk_bytes_free = space.disk_bytes_free
        budget.record_measurement(
            space.map_bytes_used, saved_index=saved_index, applied_index=replica.machine.applied_index
        )
        previous_warning, replica.space_warning = replica.space_warning, space.nearly_full or budget.shortage
        replica.update_write_refusal()
        if replica.space_warning and not previous_warning:
            LOG.warning("writes are refused while this replica leads: %s", replica.space_warning)
