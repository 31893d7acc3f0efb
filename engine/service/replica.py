"""One replica at work: its log, its apply thread, its state machine, and what servicers ask of them."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from math import ceil
from typing import Final, TypeVar, cast

from engine.config import ClusterConfig, initial_settings
from engine.core.cross_group.step_record import StepRecord
from engine.core.log_record import RecordKind, kind_of
from engine.core.records import Words
from engine.core.settings import Settings, encode_settings
from engine.exit_codes import EngineStopped, ExitCode, JournalDamaged
from engine.replication.interface import Grade, NotProposed, ReplicatedLog, Role, Trouble
from engine.rpc.faults import CallFailed, Fault, Reason, deadline_passed, overloaded, unavailable
from engine.rpc.texts import NO_TEXTS, Texts, needed
from engine.service.background_tasks import shared
from engine.service.health_monitors import ClockWatch, QuorumWatch
from engine.service.hot_accounts.statistics import HotAccountStatistics
from engine.service.recovery.outbox import Circles
from engine.service.replica_identity import Members, Place
from engine.service.reused_ids.findings import Findings
from engine.service.writing.applier import Applier
from engine.service.writing.batcher import Batcher
from engine.service.writing.clock import GroupClock
from engine.service.writing.cross_group_pause import ChainPause
from engine.service.writing.in_doubt import InDoubt, StepsInDoubt
from engine.service.writing.step_queue import LoneStep, StepSubmission
from engine.service.writing.submission import RECORD_WAIT_S_MAX, Caller, Submission, duplicates_among
from engine.service.writing.transaction_waiters import ChainsEnded
from engine.storage.retry_log import Repeats
from engine.storage.state_machine import StateMachine
from postingengine.v1.types_pb2 import Consistency, ReadPoint

T = TypeVar("T")
LOG: Final = logging.getLogger(__name__)

SPACE_EVERY_S: Final = 1.0
"""How often the room for log and store is measured."""
UNAPPLIED_BYTES_MAX: Final = 1 << 20
"""Of the log, looked through by a new leader at once; with more, it applies that first."""
HAND_OVER_S_MAX: Final = 5.0
"""A replica that stops leads on for so long at most, until another one can serve, and takes over."""
ALONE_S_MAX: Final = 1.0
"""It waits no longer where it has heard of no other one for so long, as when all of them stop."""
HAND_OVER_LOOK_S: Final = 0.01
LED_RECORD_S_MAX: Final = 0.5
"""Callers wait no longer for a record at a replica that leads no more: it may have given way as it applies nothing."""
_LATE: Final = "the deadline passed before this could be answered; retry with a longer one"
_NOT_READY: Final = "this group has no settings yet; its first leader is about to log them"
_COPYING: Final = "this group is new, and still copies the accounts that it will have; ask their group"
_TAKING_OVER: Final = "this replica leads since a moment ago, and brings its accounts up to date; ask again at once"
_STOPPING: Final = "this replica is stopping; ask another one, or this one a little later"


class Replica:
    """Wires log, batcher, apply thread and state machine. On the event loop's thread."""

    def __init__(
        self,
        place: Place,
        machine: StateMachine,
        log: ReplicatedLog,
        *,
        failed: Callable[[EngineStopped], None],
        clock_ns: Callable[[], int] = time.time_ns,
        clock: GroupClock | None = None,
    ) -> None:
        """Nothing runs before `start`; `failed` is called with what must end the process. `clock` is the one that `log`
        compares with its peers'; without it time is what `clock_ns` says."""
        self.place, self.machine, self.log, self.clock = place, machine, log, clock or GroupClock(clock_ns)
        self._loop = asyncio.get_running_loop()
        self.clock_watch = ClockWatch(
            self.clock,
            log,
            replica=place.replica.id,
            group=place.group,
            last_record_ns=lambda: machine.book.last_timestamp_ns,
            now=self._loop.time,
        )
        members = self.members = place.members or Members(place.config, place.group, place.replica.id)
        self._quorum_watch = QuorumWatch(log, place.group, members.peers, self._loop.time)
        self.started_s = self._loop.time()
        limits = place.config.limits
        self.batcher = Batcher(
            log, limits, clock_ns=self.clock.stamp_ns, loop=self._loop, address_of=members.address_of, failed=failed
        )
        self.applier = Applier(
            machine,
            log,
            self._loop,
            answered=self.batcher.answered,
            failed=failed,
            group_records_max=limits.apply_group_records_max,
        )
        self.batcher.prepare_with(self.applier.prepare)
        self.chains_ended = ChainsEnded(machine, self.applier, self.now_ns)
        self.circles = Circles(self.now_ns)
        self._in_doubt = InDoubt(machine, self.applier, self.batcher, self.chains_ended, self.now_ns)
        self.batcher.keeps_order = partial(self._in_doubt.keeps_order, log.status)
        self.steps_in_doubt = StepsInDoubt(machine, self.applier, self.now_ns)
        self.hot_accounts = HotAccountStatistics(
            place.config.hot_accounts, lambda: machine.book, lambda: self.is_leader, groups=len(place.config.groups)
        )
        machine.on_rows.append(self.hot_accounts.note)
        self.repeats = Repeats(machine.store.folder.parent)
        machine.on_repeats.append(self.repeats.note)
        self.batcher.placement_epoch = lambda: self.placement_epoch
        self.chain_pause = ChainPause(machine, self.applier, place.config)
        self.reused_ids = Findings()
        self._failed = failed
        self._upkeep: asyncio.Task[None] | None = None
        self._genesis: asyncio.Task[None] | None = None
        self._taking_over: asyncio.Task[None] | None = None
        self._advancing: asyncio.Task[None] | None = None
        self._role = Role.FOLLOWER
        self.leader_changes = 0
        """How often this replica began or ceased to lead,"""
        self.role_since_s = 0.0
        """and when it did so last, on the loop's clock."""
        self.shortage = ""
        """Why writes are refused for lack of room, one sentence; empty: there is room."""
        self.damage = ""
        """What was found damaged of journal and log, one sentence; empty: nothing."""
        self.reread_bytes = 0
        """Read again so far, to find that out."""
        self.backed_up_ns = 0
        """The last moment that a backup reaches, as far as this process was told; 0: it was told of none."""
        self.disk_bytes_free: int | None = None
        """For the store; None: not measured yet."""
        self._read_since_s: float | None = None
        self._stopping = False
        self._is_taking_over = False

    async def start(self) -> None:
        """Begin to apply and, where this replica leads, to accept. Raises `EngineStopped`."""
        self.applier.start()
        self.log.on_role_change(self._role_changed)
        await self.log.start(self.applier.put, self.machine.applied_index)
        self._upkeep = asyncio.create_task(self._keep_up())
        self._upkeep.add_done_callback(self._upkeep_ended)

    def know_groups(self, config: ClusterConfig) -> None:
        """Go by a file that names more groups than before."""
        self.place = self.place._replace(config=config)
        self.chain_pause.know_groups(config)
        self.hot_accounts.groups = len(config.groups)

    def refuse(self, fault: Fault | None = None) -> None:
        """Admit nothing more, for good: with `fault`, or as one that stops."""
        self._stopping = True
        self.batcher.refusal = fault or unavailable(Reason.STOPPING, _STOPPING)

    async def drain(self) -> None:
        """Answer what was admitted, within `drain_ms_max`; what is then still not logged gets a fault that says so."""
        if not await self.batcher.drained(self.place.config.limits.drain_ms_max / 1000):
            LOG.warning("some transfers were still on their way when the time to drain was over")
        self.batcher.give_up_waiting(unavailable(Reason.STOPPING, _STOPPING))

    async def hand_over(self, *among: str, within_s: float = HAND_OVER_S_MAX) -> str:
        """Let another replica lead, one of those that are named, or any. This one leads on until one of them can serve.
        Return what that still waits for when the time is over, or nobody is there; empty: another one leads."""
        begun_s = self._loop.time()
        while self.leads_log and len(self.members.peers) > 1:
            waits_for = self.log.transfer_leadership(*among) or "another replica to take over"
            passed_s = self._loop.time() - begun_s
            if passed_s >= within_s or (passed_s >= ALONE_S_MAX and not self._hears_others()):
                return waits_for
            await asyncio.sleep(HAND_OVER_LOOK_S)
        return ""

    def _hears_others(self) -> bool:
        own = self.place.replica.id
        return any(one.heard_s < ALONE_S_MAX for one in self.log.status().peers if one.replica != own)

    async def stop(self) -> None:
        """Close the log, apply and save what it handed over."""
        for task in (self._upkeep, self._genesis, self._taking_over):
            if task is not None:
                task.cancel()
        await self.log.stop()
        await self.applier.stop()

    # -- what servicers ask

    @property
    def is_leader(self) -> bool:
        """Whether this replica leads, by its own word; nobody leads a group that has no accounts yet."""
        return self._role is Role.LEADER and not self.machine.book.is_copied

    @property
    def leads_log(self) -> bool:
        """The same, also where the group is still to get its accounts."""
        return self._role is Role.LEADER

    async def post(self, words: Words, caller: Caller, deadline_s: float, texts: Texts = NO_TEXTS) -> Submission:
        """Log and apply valid rows (`Batcher.post`), within the deadline on the loop's clock; again while in doubt.
        `texts`: what the rows may refer to."""
        await self.accounts_come(deadline_s)
        self.settings()
        submission = await self.batcher.post(words, caller, deadline_s, needed(words, texts) if texts else texts)
        if not submission.is_plain:
            await self._in_doubt.settle(submission, words, deadline_s)
            self.note_duplicates(duplicates_among(words, submission.results))
        return submission

    def note_duplicates(self, count: int) -> None:
        """So many transfers came again and were answered from the record: the next log record says so."""
        self.batcher.duplicates.answered(count, max(self.now_ns(), self.machine.book.last_timestamp_ns))

    async def keep_texts(self, texts: Texts, deadline_s: float, *, frees: bool) -> None:
        """Return once texts are known to the group, for rows to come (`Batcher.keep`); raises `CallFailed`."""
        if not self.is_leader:
            raise CallFailed(self.not_leading())
        try:
            async with asyncio.timeout_at(deadline_s):
                await self.batcher.keep(texts, frees=frees)
        except TimeoutError:
            raise CallFailed(deadline_passed(_LATE)) from None

    async def step(self, steps: StepRecord | LoneStep, caller: Caller, deadline_s: float) -> StepSubmission:
        """Log and apply steps (`Batcher.step`), within the deadline on the loop's clock."""
        settings = self.settings()
        submission = StepSubmission(steps, caller, deadline_s, self._loop)
        self.chain_pause.require_known(submission, settings)
        if self.chain_pause.is_on:
            await self.chain_pause.over(submission)
        begins = submission.begins
        expiry, passed = self._loop.call_at(deadline_s, submission.expire), self.chain_pause.let_pass(begins=begins)
        try:
            return await self.batcher.step(submission)
        finally:
            passed[0] -= begins
            expiry.cancel()

    def fail(self, stopped: EngineStopped) -> None:
        """End the process."""
        self._failed(stopped)

    def found_damaged(self, journal: JournalDamaged) -> CallFailed:
        """Leave callers to the other replicas, which have the journal whole: this one ends. Where there is no other, it
        still tells all but what the disk has altered. Return what is told meanwhile."""
        self.damage = str(journal)
        if len(self.members.replicas) > 1:
            self._failed(journal)
        return CallFailed(unavailable(Reason.NOT_READY, str(journal)))

    def not_leading(self) -> Fault:
        """Return the fault of what only a leader does."""
        if self.batcher.refusal is not None and self.batcher.refusal.reason == Reason.STANDBY:
            return self.batcher.refusal
        leader = self.members.address_of(self.log.status().leader)
        return unavailable(Reason.NOT_LEADER, "this replica does not lead its group", leader=leader)

    async def read(
        self, consistency: Consistency, deadline_s: float, job: Callable[[], T], *, is_short: bool = False
    ) -> T:
        """Run a job (`Applier.run`) once the state is as fresh as asked for; raises `CallFailed`."""
        await self.accounts_come(deadline_s)
        if self.machine.book.is_copied:
            raise CallFailed(self._not_ready())
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._fresh(consistency)
                if consistency.WhichOneof("level") not in ("stale", "at_least"):
                    return await self._run_expired(job, is_short=is_short)
                aged = partial(self._with_age, self.true_since_s(consistency), job)
                return await self.applier.run(aged, is_short=is_short)
        except TimeoutError:
            raise CallFailed(deadline_passed(_LATE)) from None

    async def advance(self, to_ns: int) -> bool:
        """Log an empty record no earlier than `to_ns`, or wait for the one that another caller has logged; return
        whether it is this caller's own. Raises `CallFailed`."""
        if is_own := self._advancing is None or self._advancing.done():
            self._advancing = shared(self.batcher.advance(to_ns))
        await asyncio.shield(self._advancing)
        return is_own

    def read_point(self) -> ReadPoint:
        """Return what the state is true at. On the apply thread."""
        return ReadPoint(
            group=self.place.group,
            log_index=self.machine.applied_index,
            as_of=self.machine.book.last_timestamp_ns,
            stale_ms=None if self._read_since_s is None else ceil((time.monotonic() - self._read_since_s) * 1000),
        )

    def true_since_s(self, consistency: Consistency) -> float | None:
        """For a stale read: when, on the monotonic clock, this replica had applied all that it knew to be committed.

        Asked for before the job is queued: what is handed over while it waits makes the answer no younger.
        """
        if consistency.WhichOneof("level") != "stale":
            return None
        age_s = self.log.staleness_s()
        return None if age_s is None else time.monotonic() - age_s

    async def leader(self, within_s: float) -> str:
        """Return the name of the group's leader; empty if none is known in time."""
        until_s = self._loop.time() + within_s
        while self.log.status().leader is None and self._loop.time() < until_s:
            await asyncio.sleep(HAND_OVER_LOOK_S)
        return self.log.status().leader or ""

    def now_ns(self) -> int:
        """Return the time that this replica would give a record now, ns UTC."""
        return self.clock.stamp_ns()

    def uptime_ms(self) -> int:
        """Return how long this replica runs."""
        return int((self._loop.time() - self.started_s) * 1000)

    async def accounts_come(self, deadline_s: float) -> None:
        """Return at once, but where this replica leads a new group: callers come a moment before its accounts."""
        if self.machine.book.is_copied and self.leads_log:
            await self.chain_pause.accounts_come(deadline_s)

    def begin_own(self) -> None:
        """This group has its own accounts from now on, and serves."""
        self.chain_pause.have_come()
        self._refuse_without_room()

    def settings(self) -> Settings:
        """Return the replicated settings; raises `CallFailed` before the group's first record was applied."""
        settings = self.machine.book.settings
        if settings is None or self.machine.book.is_copied:
            raise CallFailed(self._not_ready())
        return settings

    @property
    def placement_epoch(self) -> int:
        """The placement by which this replica has applied its log so far; 0 before there is one."""
        settings = self.machine.book.settings
        return 0 if settings is None else settings.placement_epoch

    # -- freshness

    async def _run_expired(self, job: Callable[[], T], *, is_short: bool = False) -> T:
        """Run a job on the apply thread once all has ended whose deadline was past when it came: whoever posts next
        would find it so."""
        moment_ns = self.now_ns()

        def run() -> tuple[bool, T | None]:
            due_ns = self.machine.book.next_deadline_ns()
            is_due = due_ns is not None and due_ns <= moment_ns
            return is_due, None if is_due else self._with_age(None, job)

        while True:
            is_due, found = await self.applier.run(run, is_short=is_short)
            if not is_due:
                return cast("T", found)
            await self.advance(moment_ns)  # though the clock may have been set back since

    def _with_age(self, since_s: float | None, job: Callable[[], T]) -> T:
        """Run a job on the apply thread that may ask for its `read_point`."""
        self._read_since_s = since_s
        return job()

    async def _fresh(self, consistency: Consistency) -> None:
        """Return once everything that the read must see has been handed to the apply thread."""
        level = consistency.WhichOneof("level")
        if level == "stale":
            return
        if level == "at_least":
            wanted = [at.log_index for at in consistency.at_least.log_indexes if at.group == self.place.group]
            await self.applier.handed_over(max(wanted, default=0))
            return
        await self.barrier()

    async def barrier(self) -> None:
        """Return once a quorum has confirmed that this replica leads, and all that was committed before has been handed
        to the apply thread; raises `CallFailed`."""
        done: asyncio.Future[int | None] = self._loop.create_future()
        if self.batcher.refusal is not None and self.batcher.refusal.reason == Reason.STANDBY:
            raise CallFailed(self.batcher.refusal)
        try:
            self.log.barrier(lambda index: None if done.done() else done.set_result(index))
        except NotProposed as refused:
            leader = self.members.address_of(refused.leader)
            fault = unavailable(Reason.NOT_LEADER, str(refused), leader=leader)
            raise CallFailed(overloaded(str(refused)) if refused.full else fault) from refused
        if await done is None:
            raise CallFailed(unavailable(Reason.NOT_LEADER, "this replica stopped leading; ask its group's leader"))

    def _not_ready(self) -> Fault:
        if self.machine.book.is_copied:
            leader = "" if self.leads_log else self.members.address_of(self.log.status().leader)
            return unavailable(Reason.NOT_READY, _COPYING, leader=leader)
        return unavailable(Reason.NOT_READY, _NOT_READY) if self.is_leader else self.not_leading()

    # -- upkeep

    def _role_changed(self, role: Role, term: int) -> None:
        LOG.info("this replica is now %s", role.value, extra={"term": term})
        if (role is Role.LEADER) != self.is_leader:
            self.leader_changes += 1
            self.role_since_s = asyncio.get_running_loop().time()
        self._role = role
        self._is_taking_over = self.is_leader and (
            self._may_be_placed_anew() or self.machine.book.has_many_due(self.now_ns())
        )
        self._refuse_without_room()
        self.applier.hurry(role is Role.LEADER)
        if role is Role.LEADER:
            self.clock_watch.lead()
            self.chain_pause.await_anew()
            self._ensure_settings()
            if self._taking_over is not None:
                self._taking_over.cancel()  # what it waits for was of an earlier term
            if self._is_taking_over:
                self._taking_over = asyncio.create_task(self._take_over())
        else:
            leader = self.members.address_of(self.log.status().leader)
            self.batcher.give_up_waiting(unavailable(Reason.NOT_LEADER, "this replica stopped leading", leader=leader))

    def _may_be_placed_anew(self) -> bool:
        """Whether a change of the settings, by which accounts may have another home, may be logged and not applied."""
        behind = self.log.records_behind(self.machine.applied_index, UNAPPLIED_BYTES_MAX)
        is_more = behind and self.log.records_behind(behind[-1].log_index, 0)
        return bool(is_more) or any(kind_of(one.record) == RecordKind.CHANGE for one in behind)

    async def _take_over(self) -> None:
        """Admit nothing before all is applied that earlier leaders have logged, and what is due since has ended."""
        while self._is_taking_over and self.is_leader:
            try:
                await self.barrier()
                await self._run_expired(lambda: None)
                self._is_taking_over = False
            except CallFailed:
                await asyncio.sleep(HAND_OVER_LOOK_S)
        self._refuse_without_room()

    def _refuse_without_room(self) -> None:
        """A follower says that it does not lead, whatever room it has: its callers must look for the leader."""
        if not self._stopping and self._is_taking_over and self.is_leader:
            self.batcher.refusal = unavailable(Reason.NOT_READY, _TAKING_OVER)
        elif not self._stopping:
            is_short = self.shortage and self.is_leader
            self.batcher.refusal = overloaded(self.shortage, reason=Reason.DISK_NEARLY_FULL) if is_short else None

    def _ensure_settings(self) -> None:
        """A leader whose group has no settings yet sees to it that its log has some."""
        if self.is_leader and self.machine.book.settings is None and (self._genesis is None or self._genesis.done()):
            self._genesis = asyncio.create_task(self._propose_settings())

    async def _propose_settings(self) -> None:
        """Make the settings the first record of the group, unless an earlier leader's are only not applied yet."""
        try:
            await self.barrier()
            settings = await self.applier.run(lambda: self.machine.book.settings)
        except CallFailed as failed:
            LOG.info("the group's settings wait: %s", failed)
            return
        if settings is None and self.is_leader and not self._stopping:
            self.batcher.propose_alone(RecordKind.SETTINGS, encode_settings(initial_settings(self.place.config)))

    async def _keep_up(self) -> None:
        """Every tick: expire what is due, free what is overdue, let the log forget what the store has synced."""
        space_s = 0.0
        while True:
            await asyncio.sleep(self.place.config.limits.tick_ms / 1000)
            self.clock_watch.step(leads=self.is_leader)
            self._quorum_watch.step()
            self._ensure_settings()
            self._expire_due()
            self.batcher.give_up_overdue(RECORD_WAIT_S_MAX if self.leads_log or self._stopping else LED_RECORD_S_MAX)
            self.log.truncate_below(self.machine.synced_log_index)
            if self._loop.time() >= space_s:
                space_s = self._loop.time() + SPACE_EVERY_S
                await self._measure_space()
            self.log.note_trouble(self._trouble())

    def _trouble(self) -> Trouble:
        clock = self.clock_watch.warning if self.clock.is_off else ""
        found = ((Grade.FULL, self.shortage), (Grade.DAMAGED, self.damage), (Grade.CLOCK_WRONG, clock))
        return next((Trouble(grade, sentence) for grade, sentence in found if sentence), Trouble())

    def _upkeep_ended(self, upkeep: "asyncio.Task[None]") -> None:
        """A replica without it would answer on, and expire nothing."""
        if not upkeep.cancelled() and (error := upkeep.exception()) is not None:
            words = f"the upkeep of this replica failed ({error!r}): report this, and start it again"
            self._failed(error if isinstance(error, EngineStopped) else EngineStopped(ExitCode.FAILED, words))

    def _expire_due(self) -> None:
        """A leader without traffic logs an empty record, so that what is due expires all the same."""
        if not self.is_leader or self.batcher.in_flight or self._stopping:
            return
        due_ns = self.machine.book.next_deadline_ns()
        if due_ns is not None and due_ns <= self.clock.stamp_ns():
            self.batcher.propose_alone(RecordKind.EVENTS)

    async def _measure_space(self) -> None:
        """Refuse writes while disk or map are nearly full; reads go on."""
        try:
            spare = self.place.config.limits.disk_free_bytes_min
            space = await self._loop.run_in_executor(None, self.machine.space, spare)
        except OSError as error:
            LOG.warning("the free space cannot be measured: %s", error)
            return
        self.disk_bytes_free = space.disk_bytes_free
        before, self.shortage = self.shortage, space.nearly_full or ""
        self._refuse_without_room()
        if self.shortage and not before:
            LOG.warning("writes are refused while this replica leads: %s", self.shortage)
