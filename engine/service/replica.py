"""A running replica: connects its log, apply thread and state machine, and offers their operations to the gRPC
services.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final, TypeVar, cast

from msgspec.structs import replace

from engine.config import ClusterConfig, initial_settings
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.core.formats.records import Words
from engine.core.settings import Settings, encode_settings
from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.replication.interface import LEVEL_7, HealthSeverity, NotProposed, ReplicaHealth, ReplicatedLog, Role
from engine.rpc.deadlines import DeadlineWatch
from engine.rpc.faults import CallFailed, Fault, Reason, deadline_passed, outcome_unknown, overloaded, unavailable
from engine.rpc.texts import NO_TEXTS, Texts, select_referenced_texts
from engine.service.background_tasks import start_shared_task
from engine.service.cold.fetching import FetchingApplier
from engine.service.cold.thawing import ThawingBatcher
from engine.service.health_monitors import ClockMonitor, QuorumMonitor
from engine.service.hot_accounts.statistics import HotAccountStatistics
from engine.service.recall.recalls import Recalls
from engine.service.recovery.deadlocks import DeadlockDetector
from engine.service.recovery.refusal_proofs import RefusalProver
from engine.service.replica_identity import GroupAddresses, ReplicaIdentity
from engine.service.reused_ids.checker import IdChecker
from engine.service.reused_ids.findings import ReusedIdFindings
from engine.service.upgrade_gate import UpgradeGate
from engine.service.writing.applier import Applier
from engine.service.writing.batcher import Batcher
from engine.service.writing.bucket_scanner import BucketScanner
from engine.service.writing.clock import GroupClock
from engine.service.writing.cross_group_pause import CrossGroupPause
from engine.service.writing.in_doubt import InDoubtResolver, InDoubtStepCache
from engine.service.writing.run_queue import RunSubmission
from engine.service.writing.single_step import SingleStep
from engine.service.writing.step_queue import StepSubmission
from engine.service.writing.submission import (
    RECORD_WAIT_S_MAX,
    Caller,
    QueuedRequest,
    Submission,
    count_duplicate_transfers,
)
from engine.service.writing.transaction_waiters import TransactionWaiter
from engine.storage.retry_log import RetryLog
from engine.storage.state_machine import StateMachine
from postingengine.v1.types_pb2 import Consistency, ReadPoint

T = TypeVar("T")
Steps = TypeVar("Steps", StepSubmission, RunSubmission)
LOG: Final = logging.getLogger(__name__)

SPACE_CHECK_INTERVAL_S: Final = 1.0
"""Interval between measurements of the free space for the log and the store."""
UNAPPLIED_BYTES_MAX: Final = 1 << 20
"""Maximum size of the unapplied log that a new leader scans for changes that could move accounts to another group.

If there is more, the leader applies the log before admitting writes.
"""
LEADERSHIP_TRANSFER_TIMEOUT_S: Final = 5.0
"""How long a stopping leader waits for another replica to take over."""
NO_PEER_TIMEOUT_S: Final = 1.0
"""How long a stopping leader waits if it hears from no other replica, for example because all are stopping."""
LEADERSHIP_POLL_INTERVAL_S: Final = 0.01
EX_LEADER_PROPOSAL_TIMEOUT_S: Final = 0.5
"""How long callers wait for a proposed record after this replica lost leadership.

It is short because the replica may have stopped applying.
"""
_LEADER: Final = Role.LEADER
_DEADLINE_PASSED_MESSAGE: Final = "the deadline passed before this could be answered; retry with a longer one"
_STEPS_EXPIRED: Final = outcome_unknown("no answer before the deadline; send the same steps again")
_NO_SETTINGS_MESSAGE: Final = "this group has no settings yet; its first leader is about to log them"
_COPYING_MESSAGE: Final = "this new group is still copying its accounts; send the request to the source group"
_CATCHING_UP_MESSAGE: Final = "this replica has just become leader and is catching up; retry now"
_STOPPING_MESSAGE: Final = "this replica is stopping; retry on another replica, or here later"


class Replica:
    """One running replica: its log, batcher, apply thread and state machine. Use it only on the event loop."""

    def __init__(
        self,
        place: ReplicaIdentity,
        machine: StateMachine,
        log: ReplicatedLog,
        *,
        failed: Callable[[EngineStopped], None],
        clock_ns: Callable[[], int] = time.time_ns,
        clock: GroupClock | None = None,
    ) -> None:
        """Wire up the components. Nothing runs before `start`.

        `failed` receives errors that must end the process. `clock` must be the clock that `log` compares with its
        peers. Without it, time comes from `clock_ns`.
        """
        self.identity, self.machine, self.log, self.clock = place, machine, log, clock or GroupClock(clock_ns)
        self._loop = asyncio.get_running_loop()
        self.clock_monitor = ClockMonitor(
            self.clock,
            log,
            replica=place.replica.id,
            group=place.group,
            last_record_ns=lambda: machine.book.last_timestamp_ns,
            now=self._loop.time,
        )
        members = self.members = place.members or GroupAddresses(place.config, place.group, place.replica.id)
        self._quorum_monitor = QuorumMonitor(log, place.group, members.peers, self._loop.time)
        self.started_s = self._loop.time()
        self.gate = UpgradeGate(place.group, log, self._loop.time, lambda: machine.book.cursors)
        self.batcher, self.applier = self._build_write_path(failed)
        self.transaction_waiter = TransactionWaiter(machine, self.applier, self.now_ns)
        self.deadlock_detector = DeadlockDetector(self.now_ns)
        self.refusal_prover = RefusalProver(machine, self.applier, self.now_ns)
        self.recalls = Recalls(self, BucketScanner(machine))
        self.batcher.context.is_upgraded = lambda: self.gate.allows(LEVEL_7)
        self.batcher.context.has_buckets = lambda: self.recalls.buckets.has_buckets
        self._step_deadlines = DeadlineWatch[QueuedRequest](self._loop, lambda steps: steps.fail(_STEPS_EXPIRED))
        self._in_doubt = InDoubtResolver(
            machine, self.applier, self.batcher, self.transaction_waiter, self.now_ns, self.recalls
        )
        self.batcher.needs_ordered_record = partial(self._in_doubt.needs_ordered_record, log.status)
        self.steps_in_doubt = InDoubtStepCache(machine, self.applier, self.now_ns)
        self.hot_accounts = HotAccountStatistics(
            place.config.hot_accounts, lambda: machine.book, lambda: self.is_leader, groups=len(place.config.groups)
        )
        machine.on_rows.append(self.hot_accounts.record_rows)
        self.repeats = RetryLog(machine.store.folder.parent)
        machine.on_retries.append(self.repeats.append)
        self.batcher.placement_epoch = partial(getattr, self, "placement_epoch")
        self.cross_group_pause = CrossGroupPause(machine, self.applier, place.config)
        self.id_checker: IdChecker | None = None
        """Checks the ids that groups announce to this group. It is set by the process that owns the data folder."""
        self.reused_ids = ReusedIdFindings()
        self._on_fatal_error = failed
        self._maintenance_task: asyncio.Task[None] | None = None
        self._initial_settings_task: asyncio.Task[None] | None = None
        self._catch_up_task: asyncio.Task[None] | None = None
        self._advance_task: asyncio.Task[None] | None = None
        self._role = Role.FOLLOWER
        self.leader_changes = 0
        """The number of times that this replica gained or lost leadership."""
        self.role_since_s = 0.0
        """The event loop time at which this replica last gained or lost leadership."""
        self.space_warning = ""
        """A sentence explaining why writes are refused for lack of space. Empty if there is enough space."""
        self.damage = ""
        """A sentence describing damage found in the journal or log. Empty if none was found."""
        self.reread_bytes = 0
        """The number of bytes that the background scrub has verified."""
        self.backed_up_ns = 0
        """The group time covered by the latest backup reported to this process, or 0 if none was reported."""
        self.disk_bytes_free: int | None = None
        """Free space on the store's disk, or None before the first measurement."""
        self._read_since_s: float | None = None
        self._stopping = self._is_taking_over = False

    def _build_write_path(self, failed: Callable[[EngineStopped], None]) -> tuple[Batcher, Applier]:
        machine, log, limits = self.machine, self.log, self.identity.config.limits
        storage = machine.store.cold_storage
        build_applier = Applier if storage is None else partial(FetchingApplier, storage)
        batcher = ThawingBatcher(
            storage,
            machine,
            log,
            replace(limits, store_map_bytes_max=machine.store.map_bytes_max),
            clock_ns=self.clock.stamp_ns,
            loop=self._loop,
            address_of=self.members.address_of,
            failed=failed,
        )
        applier: Applier = build_applier(
            machine,
            log,
            self._loop,
            answered=batcher.deliver_results,
            failed=failed,
            group_records_max=limits.apply_group_records_max,
        )
        batcher.applier, applier.has_waiting_callers = applier, batcher.has_proposals
        applier.set_single_result_receiver(batcher.deliver_single_result)
        batcher.set_preloader(applier.prepare)
        return batcher, applier

    async def start(self) -> None:
        """Start the apply thread, the log and periodic maintenance. Raises `EngineStopped`."""
        self.applier.start()
        self.log.on_role_change(self._role_changed)
        await self.log.start(self.applier.put, self.machine.applied_index)
        self._maintenance_task = asyncio.create_task(self._run_maintenance())
        self._maintenance_task.add_done_callback(self._on_maintenance_exit)

    def update_groups(self, config: ClusterConfig) -> None:
        """Adopt a reloaded cluster.yml that lists additional groups."""
        self.identity = self.identity._replace(config=config)
        self.cross_group_pause.update_groups(config)
        self.hot_accounts.groups = len(config.groups)

    def stop_admitting(self, fault: Fault | None = None) -> None:
        """Permanently stop admitting writes, and refuse them with `fault` or, by default, with STOPPING."""
        self._stopping = True
        self.batcher.refusal = fault or unavailable(Reason.STOPPING, _STOPPING_MESSAGE)

    async def drain(self) -> None:
        """Finish admitted requests within `drain_ms_max`.

        Requests that are still not logged then fail with STOPPING.
        """
        if not await self.batcher.wait_until_drained(self.identity.config.limits.drain_ms_max / 1000):
            LOG.warning("some transfers were still in flight when the drain timeout expired")
        self.batcher.fail_queued(unavailable(Reason.STOPPING, _STOPPING_MESSAGE))

    async def transfer_leadership(self, *among: str, within_s: float = LEADERSHIP_TRANSFER_TIMEOUT_S) -> str:
        """Transfer leadership to one of the named replicas, or to any. This replica leads until the target can serve.

        Returns an empty string on success. After a timeout, or if no peer responds, returns what the transfer is
        waiting for.
        """
        started_s = self._loop.time()
        while self.leads_log and len(self.members.peers) > 1:
            waits_for = self.log.transfer_leadership(*among) or "another replica to take over"
            passed_s = self._loop.time() - started_s
            if passed_s >= within_s or (passed_s >= NO_PEER_TIMEOUT_S and not self._has_responsive_peer()):
                return waits_for
            await asyncio.sleep(LEADERSHIP_POLL_INTERVAL_S)
        return ""

    def _has_responsive_peer(self) -> bool:
        own_id = self.identity.replica.id
        return any(
            peer.since_contact_s < NO_PEER_TIMEOUT_S for peer in self.log.status().peers if peer.replica != own_id
        )

    async def stop(self) -> None:
        """Close the log, then apply and save the records that it has delivered."""
        for task in (self._maintenance_task, self._initial_settings_task, self._catch_up_task):
            if task is not None:
                task.cancel()
        self.recalls.stop()
        self.refusal_prover.stop()
        await self.log.stop()
        await self.applier.stop()

    # Operations for the gRPC services.

    @property
    def is_leader(self) -> bool:
        """Whether this replica believes that it is the leader of a group that owns accounts.

        False while a group added by resharding is still copying its source group's journal.
        """
        return self._role is Role.LEADER and not self.machine.book.is_source_copy

    @property
    def leads_log(self) -> bool:
        """Whether this replica leads the group's log, even if the group is still copying its accounts."""
        return self._role is Role.LEADER

    async def post(self, rows: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Log and apply validated transfers or account commands (`Batcher.post`), and return their results.

        A transfer whose result depends on an undecided cross-group transaction, or on other buckets of a split account,
        is retried until `deadline_s` (event loop time). `texts` holds the descriptions and text references that the
        rows may refer to.
        """
        await self.wait_for_accounts(deadline_s)
        self.settings()
        own_texts = select_referenced_texts(rows, texts) if texts and not caller.texts else texts
        if own_texts:
            self.gate.require_texts(own_texts)
        if self.recalls.needs_attention(rows):
            submission = await self._in_doubt.post_on_buckets(rows, caller, deadline_s, own_texts)
            self.note_duplicates(count_duplicate_transfers(rows, submission.results))
            return submission
        submission = await self.batcher.post(rows, caller, deadline_s, own_texts)
        if not submission.has_no_flags:
            await self.resolve_flags(submission, rows, deadline_s)
        return submission

    def can_post_single(self) -> bool:
        """Return whether a single transfer may skip `post` and go straight to `Batcher.post_single`.

        If its result has flags, the caller must continue with `resolve_flags`. A group with buckets always needs
        `post`, because a transfer may have to wait for a recall before it is logged.
        """
        book = self.machine.book
        is_ready = self._role is _LEADER and book.settings is not None and not book.is_source_copy
        return is_ready and not self.recalls.buckets.has_buckets

    async def resolve_flags(self, submission: Submission, rows: Words, deadline_s: float) -> None:
        """Retry the transfers of an applied submission that are in doubt, and count its duplicates."""
        await self._in_doubt.resolve(submission, rows, deadline_s)
        self.note_duplicates(count_duplicate_transfers(rows, submission.results))

    def note_duplicates(self, count: int) -> None:
        """Count `count` duplicate transfers that got their stored outcome, for reporting in the next log record."""
        self.batcher.duplicates.add(count, max(self.now_ns(), self.machine.book.last_timestamp_ns))

    async def log_texts(self, texts: Texts, deadline_s: float, *, frees: bool) -> None:
        """Log descriptions and text references that later transfers will refer to, and wait until they are applied.

        Raises `CallFailed`.
        """
        if not self.is_leader:
            raise CallFailed(self.not_leader_fault())
        self.gate.require_texts(texts)
        try:
            async with asyncio.timeout_at(deadline_s):
                await self.batcher.log_texts(texts, frees=frees)
        except TimeoutError:
            raise CallFailed(deadline_passed(_DEADLINE_PASSED_MESSAGE)) from None

    async def step(self, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float) -> StepSubmission:
        """Log and apply two-phase commit steps (`Batcher.step`) by `deadline_s`, which is in event loop time."""
        return await self.submit_steps(StepSubmission(steps, caller, deadline_s, self._loop))

    async def submit_steps(self, submission: Steps) -> Steps:
        """Log and apply ordinary steps or runs, unless resharding forbids them. Raises `CallFailed`."""
        self.cross_group_pause.require_current_placement(submission, self.settings())
        if self.cross_group_pause.is_active:
            await self.cross_group_pause.wait_until_allowed(submission)
        starts_transaction = submission.starts_transaction
        in_flight_counter = self.cross_group_pause.count_in_flight(begins=starts_transaction)
        self._step_deadlines.add(submission)
        try:
            return await self.batcher.step(submission)
        finally:
            in_flight_counter[0] -= starts_transaction
            self._step_deadlines.discard(submission)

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

    def not_leader_fault(self) -> Fault:
        """Return the fault for a request that only the leader can serve."""
        if self.batcher.refusal is not None and self.batcher.refusal.reason == Reason.STANDBY:
            return self.batcher.refusal
        leader = self.members.address_of(self.log.status().leader)
        return unavailable(Reason.NOT_LEADER, "this replica does not lead its group", leader=leader)

    async def read(
        self, consistency: Consistency, deadline_s: float, job: Callable[[], T], *, is_short: bool = False
    ) -> T:
        """Run a read job (`Applier.run`) after the state meets the requested consistency. Raises `CallFailed`."""
        await self.wait_for_accounts(deadline_s)
        if self.machine.book.is_source_copy:
            raise CallFailed(self._not_ready())
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._wait_for_consistency(consistency)
                if consistency.WhichOneof("level") not in ("stale", "at_least"):
                    return await self._run_after_expiry(job, is_short=is_short)
                job_with_age = partial(self._with_age, self.last_current_s(consistency), job)
                return await self.applier.run(job_with_age, is_short=is_short)
        except TimeoutError:
            raise CallFailed(deadline_passed(_DEADLINE_PASSED_MESSAGE)) from None

    async def advance_time(self, to_ns: int) -> bool:
        """Log an empty record no earlier than `to_ns`, or wait for one that another caller is already logging.

        Returns whether this call logged the record. Raises `CallFailed`.
        """
        if is_own := self._advance_task is None or self._advance_task.done():
            self._advance_task = start_shared_task(self.batcher.advance_time(to_ns))
        await asyncio.shield(self._advance_task)
        return is_own

    def read_point(self) -> ReadPoint:
        """Return the log index, group time and staleness of the state being read. Runs on the apply thread."""
        return ReadPoint(
            group=self.identity.group,
            log_index=self.machine.applied_index,
            as_of=self.machine.book.last_timestamp_ns,
            stale_ms=None if self._read_since_s is None else ceil((time.monotonic() - self._read_since_s) * 1000),
        )

    def last_current_s(self, consistency: Consistency) -> float | None:
        """For a stale read, return the monotonic time at which this replica was last known to be up to date.

        Call this before queuing the job, because records delivered while the job waits do not make its result fresher.
        """
        if consistency.WhichOneof("level") != "stale":
            return None
        age_s = self.log.staleness_s()
        return None if age_s is None else time.monotonic() - age_s

    async def leader(self, within_s: float) -> str:
        """Return the name of the group's leader; empty if none is known in time."""
        until_s = self._loop.time() + within_s
        while self.log.status().leader is None and self._loop.time() < until_s:
            await asyncio.sleep(LEADERSHIP_POLL_INTERVAL_S)
        return self.log.status().leader or ""

    def now_ns(self) -> int:
        """Return the time that this replica would give a record now, ns UTC."""
        return self.clock.stamp_ns()

    def uptime_ms(self) -> int:
        """Return how long this replica has been running, in milliseconds."""
        return int((self._loop.time() - self.started_s) * 1000)

    async def wait_for_accounts(self, deadline_s: float) -> None:
        """Wait briefly for the resharding cutover if this replica leads a new group that does not own its accounts yet.

        Requests can arrive just before the group has replayed the cutover record.
        """
        if self.machine.book.is_source_copy and self.leads_log:
            await self.cross_group_pause.wait_for_accounts(deadline_s)

    def start_serving_accounts(self) -> None:
        """Start serving after this new group has taken over its accounts."""
        self.cross_group_pause.notify_accounts_arrived()
        self._update_write_refusal()

    def settings(self) -> Settings:
        """Return the replicated settings; raises `CallFailed` before the group's first record was applied."""
        settings = self.machine.book.settings
        if settings is None or self.machine.book.is_source_copy:
            raise CallFailed(self._not_ready())
        return settings

    @property
    def placement_epoch(self) -> int:
        """The version of the account-to-group placement in the applied settings, or 0 before there are any settings."""
        settings = self.machine.book.settings
        return 0 if settings is None else settings.placement_epoch

    # -- freshness

    async def _run_after_expiry(self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread after expiring every reservation that is already due, so that a read agrees
        with the next write.
        """
        read_time_ns = self.now_ns()

        def run() -> tuple[bool, T | None]:
            due_ns = self.machine.book.next_deadline_ns()
            is_due = due_ns is not None and due_ns <= read_time_ns
            return is_due, None if is_due else self._with_age(None, job)

        while True:
            is_due, result = await self.applier.run(run, is_short=is_short)
            if not is_due:
                return cast("T", result)
            await self.advance_time(read_time_ns)  # pass the time explicitly, because the clock may have been set back

    def _with_age(self, since_s: float | None, job: Callable[[], T]) -> T:
        """Run a read job on the apply thread, after recording when this replica was last up to date, so that
        `read_point` can report the staleness.
        """
        self._read_since_s = since_s
        return job()

    async def _wait_for_consistency(self, consistency: Consistency) -> None:
        """Wait until every record that a read at this consistency level must see has been queued for the apply
        thread.
        """
        level = consistency.WhichOneof("level")
        if level == "stale":
            return
        if level == "at_least":
            required_indexes = [
                group_index.log_index
                for group_index in consistency.at_least.log_indexes
                if group_index.group == self.identity.group
            ]
            await self.applier.wait_until_delivered(max(required_indexes, default=0))
            return
        await self.barrier()

    async def barrier(self) -> None:
        """Wait until a quorum has confirmed this replica's leadership and all earlier commits are queued for the apply
        thread.

        Raises `CallFailed`.
        """
        barrier_future: asyncio.Future[int | None] = self._loop.create_future()
        if self.batcher.refusal is not None and self.batcher.refusal.reason == Reason.STANDBY:
            raise CallFailed(self.batcher.refusal)
        try:
            self.log.barrier(lambda index: None if barrier_future.done() else barrier_future.set_result(index))
        except NotProposed as error:
            leader = self.members.address_of(error.leader)
            fault = unavailable(Reason.NOT_LEADER, str(error), leader=leader)
            raise CallFailed(overloaded(str(error)) if error.full else fault) from error
        if await barrier_future is None:
            raise CallFailed(unavailable(Reason.NOT_LEADER, "this replica stopped leading; ask its group's leader"))

    def _not_ready(self) -> Fault:
        if self.machine.book.is_source_copy:
            leader = "" if self.leads_log else self.members.address_of(self.log.status().leader)
            return unavailable(Reason.NOT_READY, _COPYING_MESSAGE, leader=leader)
        return unavailable(Reason.NOT_READY, _NO_SETTINGS_MESSAGE) if self.is_leader else self.not_leader_fault()

    # -- upkeep

    def _role_changed(self, role: Role, term: int) -> None:
        LOG.info("this replica is now %s", role.value, extra={"term": term})
        if (role is Role.LEADER) != self.is_leader:
            self.leader_changes += 1
            self.role_since_s = asyncio.get_running_loop().time()
        self._role = role
        self._is_taking_over = self.is_leader and (
            self._may_have_unapplied_change() or self.machine.book.has_expiry_backlog(self.now_ns())
        )
        self._update_write_refusal()
        self.applier.set_leading(role is Role.LEADER)
        if role is Role.LEADER:
            self.clock_monitor.on_elected()
            self.cross_group_pause.restart_overdue_timer()
            self._ensure_settings()
            if self._catch_up_task is not None:
                self._catch_up_task.cancel()  # the task belongs to an earlier term
            if self._is_taking_over:
                self._catch_up_task = asyncio.create_task(self._catch_up())
        else:
            leader = self.members.address_of(self.log.status().leader)
            self.batcher.fail_queued(unavailable(Reason.NOT_LEADER, "this replica stopped leading", leader=leader))

    def _may_have_unapplied_change(self) -> bool:
        """Return whether the unapplied log may contain a record that moves accounts or history."""
        unapplied_records = self.log.records_after(self.machine.applied_index, UNAPPLIED_BYTES_MAX)
        has_more = unapplied_records and self.log.records_after(unapplied_records[-1].log_index, 0)
        return bool(has_more) or any(
            read_record_kind(entry.record) in (RecordKind.CHANGE, RecordKind.COLD) for entry in unapplied_records
        )

    async def _catch_up(self) -> None:
        """Catch up as a new leader: apply earlier leaders' records and expire due reservations, then admit writes."""
        while self._is_taking_over and self.is_leader:
            try:
                await self.barrier()
                await self._run_after_expiry(lambda: None)
                self._is_taking_over = False
            except CallFailed:
                await asyncio.sleep(LEADERSHIP_POLL_INTERVAL_S)
        self._update_write_refusal()

    def _update_write_refusal(self) -> None:
        """Set or clear the fault with which writes are refused during catch-up or disk shortage.

        A follower sets none, because its callers must get NOT_LEADER and look for the leader.
        """
        if not self._stopping and self._is_taking_over and self.is_leader:
            self.batcher.refusal = unavailable(Reason.NOT_READY, _CATCHING_UP_MESSAGE)
        elif not self._stopping:
            is_short = self.space_warning and self.is_leader
            self.batcher.refusal = overloaded(self.space_warning, reason=Reason.DISK_NEARLY_FULL) if is_short else None

    def _ensure_settings(self) -> None:
        """Start proposing the initial settings if this replica leads a group that has none."""
        if (
            self.is_leader
            and self.machine.book.settings is None
            and (self._initial_settings_task is None or self._initial_settings_task.done())
        ):
            self._initial_settings_task = asyncio.create_task(self._propose_settings())

    async def _propose_settings(self) -> None:
        """Propose the initial settings as the group's first record, unless an earlier leader has already logged
        them.
        """
        try:
            await self.barrier()
            settings = await self.applier.run(lambda: self.machine.book.settings)
        except CallFailed as error:
            LOG.info("the group's settings wait: %s", error)
            return
        if settings is None and self.is_leader and not self._stopping:
            self.batcher.propose_without_rows(
                RecordKind.SETTINGS, encode_settings(initial_settings(self.identity.config))
            )

    async def _run_maintenance(self) -> None:
        """On every tick, run the health monitors, expire reservations, fail overdue proposals and truncate the saved
        log.
        """
        space_s = 0.0
        while True:
            await asyncio.sleep(self.identity.config.limits.tick_ms / 1000)
            self.clock_monitor.check(leads=self.is_leader)
            self._quorum_monitor.check()
            self._ensure_settings()
            self._expire_due()
            self.recalls.check_debts()
            self.batcher.fail_overdue(
                RECORD_WAIT_S_MAX if self.leads_log or self._stopping else EX_LEADER_PROPOSAL_TIMEOUT_S
            )
            self.log.truncate_below(self.machine.synced_log_index)
            if self._loop.time() >= space_s or self.batcher.map_budget.needs_measurement:
                space_s = self._loop.time() + SPACE_CHECK_INTERVAL_S
                await self._measure_space()
            self.log.report_health(self._health_problem())

    def _health_problem(self) -> ReplicaHealth:
        clock = self.clock_monitor.warning if self.clock.is_skewed else ""
        problems = (
            (HealthSeverity.FULL, self.space_warning),
            (HealthSeverity.DAMAGED, self.damage),
            (HealthSeverity.CLOCK_WRONG, clock),
        )
        return next((ReplicaHealth(grade, sentence) for grade, sentence in problems if sentence), ReplicaHealth())

    def _on_maintenance_exit(self, upkeep: "asyncio.Task[None]") -> None:
        """End the process if the maintenance task failed, because the replica would otherwise never expire
        reservations.
        """
        if not upkeep.cancelled() and (error := upkeep.exception()) is not None:
            message = f"this replica's maintenance task failed ({error!r}); report this, and restart the node"
            self._on_fatal_error(error if isinstance(error, EngineStopped) else EngineStopped(ExitCode.FAILED, message))

    def _expire_due(self) -> None:
        """Log an empty record if a reservation is due and the leader is idle, so that it expires without traffic."""
        if not self.is_leader or self.batcher.in_flight or self._stopping:
            return
        due_ns = self.machine.book.next_deadline_ns()
        if due_ns is not None and due_ns <= self.clock.stamp_ns():
            self.batcher.propose_without_rows(RecordKind.EVENTS)

    async def _measure_space(self) -> None:
        """Measure free space, and refuse writes while the disk or the store's memory map is nearly full.

        Reads continue.
        """
        budget, saved_index = self.batcher.map_budget, self.machine.synced_log_index
        try:
            spare_bytes = self.identity.config.limits.disk_free_bytes_min
            space = await self._loop.run_in_executor(None, self.machine.space, spare_bytes)
        except OSError as error:
            LOG.warning("the free space cannot be measured: %s", error)
            return
        self.disk_bytes_free = space.disk_bytes_free
        budget.record_measurement(
            space.map_bytes_used, saved_index=saved_index, applied_index=self.machine.applied_index
        )
        previous_warning, self.space_warning = self.space_warning, space.nearly_full or budget.shortage
        self._update_write_refusal()
        if self.space_warning and not previous_warning:
            LOG.warning("writes are refused while this replica leads: %s", self.space_warning)
