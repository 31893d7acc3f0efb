"""Plays one disaster history. A caller that gets no response keeps retrying while the history continues."""

import asyncio
from collections.abc import Coroutine, Sequence
from contextlib import ExitStack, suppress
from itertools import count, permutations, product, takewhile, zip_longest
from typing import Any, Final

from chaos.generator import operations
from chaos.generator.operations import Leg, Opening, Write, build_request, legs_of
from chaos.generator.transfers import EXPIRY_PERIOD_S
from engine.core.formats.records import Flag, Kind
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION, list_slot_owners
from engine.exit_codes import EngineStopped
from engine.formatting import NS_PER_S
from engine.rpc.faults import CallFailed
from postingengine.v1 import admin_service_pb2 as admin
from tests.checker.caller import ATTEMPT_S, raise_first_error, send
from tests.checker.direct.client import DirectClient
from tests.checker.disasters import events
from tests.checker.disasters.books import Books
from tests.checker.disasters.cluster import WAIT_S_MAX, DisasterCluster, Shape, deploy
from tests.checker.disasters.periods import Accountant
from tests.checker.disasters.recovery import Operator
from tests.checker.disasters.times import TimeChecker
from tests.checker.history import History
from tests.checker.lifecycle.cold_history import move_history
from tests.checker.lifecycle.imports import import_history, select_imported
from tests.checker.payments.commands import PostPayments
from tests.checker.scenario import Command, Import, Operation, RouteChains, Scenario, Start
from tests.checker.shared.client import share_batches
from tests.checker.violations import Violation
from tests.equality.cluster import HASH_SEED, OTHER_ROUTER, ROUTER, Layout
from tests.equality.names import id_of
from tests.equality.play import DATE, ENDS, skip_periods
from tests.support.router.old_routing import start_with_routing

SPARE_SLOTS: Final = 8
RESPONSE_WAIT_S: Final = 0.25
"""How long the history waits for a response before its next operation starts."""
ACCOUNTING_WAIT_S: Final = 2.0
BACKUP_ATTEMPTS_MAX: Final = 5
VOTER_ATTEMPTS_MAX: Final = 30
MOVER_WAIT_S: Final = 1.5
"""The time in which the background tasks move, release and drop the due history."""
SMALL_REQUEST_LEGS_MAX: Final = 100
ONE_HOST_EVERY: Final = 3
"""In seeds that are a multiple of this number, the cluster follows a step of all clocks by itself."""
LAG_NS_MAX: Final = 15 * NS_PER_S
"""How far a group's time may lag behind correct clocks, after the cluster has accepted them."""


def run_disasters(scenario: Scenario, seed: int) -> list[History]:
    """Play a scenario, and return its history. `seed` determines the delays of all messages and disks."""
    commands = list(scenario.commands())
    sizes = next((command.counts for command in commands if isinstance(command, events.Replicas)), "3")
    homes = [(command.name, command.home or 0) for command in commands if isinstance(command, Opening)]
    # A group may own only the slots of its named accounts, so each gets more that it can give away.
    homes += [(f"spare{group}-{index}", group) for group in range(1, scenario.groups) for index in range(SPARE_SLOTS)]
    layout = Layout(scenario.groups, tuple(homes), (), scenario.unique_ids, scenario.limits)
    has_cold_history = any(isinstance(command, operations.MoveHistory) for command in commands)
    shape = Shape(
        layout,
        tuple(map(int, sizes.split(","))),
        has_cold_history,
        follows_steps=seed % ONE_HOST_EVERY == 0,
        runs_all_tasks=events.Tasks() in commands,
        is_large=any(len(legs_of(command)) > SMALL_REQUEST_LEGS_MAX for command in commands),
        has_cold_damage=events.Corrupt() in commands,
    )
    with start_with_routing(scenario.initial_routing), deploy(seed, shape) as cluster, ExitStack() as sharing:
        sharing.enter_context(cluster.cold_damage)  # A violation can end the history while objects are damaged.
        cluster.wire.cancels_handlers = any(operation.cancel_ms for operation in scenario.operations)
        if scenario.is_direct:
            DirectClient(cluster, claims_ids=scenario.unique_ids)
        try:
            if imported := select_imported(commands):
                import_history(cluster, imported, scenario.initial_routing)
            if scenario.is_shared:
                sharing.enter_context(share_batches(cluster))
            cluster.loop.run_until_complete(_Run(cluster).play(scenario.operations))
            sharing.close()
            raise_first_error(cluster)
            cluster.judge_again()
        except Violation as violation:
            return [History(scenario, violation=violation)]
        except EngineStopped as error:
            return [History(scenario, violation=Violation("journal differs from the model", error))]
    return [History(scenario)]


class _Run:
    """The callers, the faults and the operator of one history."""

    def __init__(self, cluster: DisasterCluster) -> None:
        self._cluster, self._books, self._times = cluster, Books(cluster), TimeChecker(cluster)
        self._operator, self._probe_numbers = Operator(cluster), count(1)
        self._accountant = Accountant(cluster, self._books)
        self._callers: list[asyncio.Task[Any]] = []
        self._backup: asyncio.Task[Any] | None = None
        cluster.on_record = [self._times.check_record, self._operator.note_record]

    async def play(self, history: Sequence[Operation]) -> None:
        """Play all operations, correct the clocks, and check the books. Raises `Violation`."""
        setup = list(takewhile(lambda operation: isinstance(operation.command, events.Setup), history))
        for operation in setup:
            await self._perform(operation.command)
        await self._cluster.start()
        await self._cluster.save_settings()
        for operation, successor in zip_longest(history[len(setup) :], history[len(setup) + 1 :]):
            if isinstance(operation.command, Write | PostPayments):
                self._times.note_sent(legs_of(operation.command))
                is_concurrent = successor is not None and successor.start is Start.NEW_CALLER
                await self._start_caller(self._books.write(operation), 0.0 if is_concurrent else RESPONSE_WAIT_S)
            else:
                await self._perform(operation.command)
                self._callers.append(self._spawn(self._accountant.check_one()))
            raise_first_error(self._cluster)
        if self._cluster.destroyed:
            await self._perform(events.Archive())
            await self._perform(events.Recover(events.Recovery.RESTORE, 1))
        await self._perform(events.Skew("all", 0.0))
        await self._probe()
        await self._catch_up()
        await self._stop_callers()
        await self._books.resend_all()
        await self._books.check_lock()
        await self._books.check_accounts()
        await self._accountant.check_all()
        await self._cluster.wait_for_followers()

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start concurrent work, whose exception ends the run."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: task.cancelled() or self._cluster.note_error(task.exception()))
        return task

    async def _start_caller(self, work: Coroutine[Any, Any, Any], wait_s: float = RESPONSE_WAIT_S) -> None:
        self._callers.append(self._spawn(work))
        await asyncio.wait(self._callers[-1:], timeout=wait_s)

    async def _stop_callers(self) -> None:
        for caller in self._callers:
            caller.cancel()
        self._callers = []
        await self._finish_backup()

    async def _finish_backup(self) -> None:
        if self._backup is not None:
            await asyncio.wait([self._backup])

    async def _perform(self, command: Command) -> None:
        cluster = self._cluster
        match command:
            case events.Harm("cold", _) | events.Corrupt():
                cluster.damage_cold_objects() if command == events.Corrupt() else cluster.set_cold_outage(True)
            case events.Mishap(fault):
                self._operator.mishaps.append(fault)
            case operations.Wait(seconds):
                await asyncio.sleep(seconds)
            case operations.Expire(periods):
                await skip_periods(cluster, periods)
            case operations.Split() | operations.Merge() | operations.Close() | RouteChains():
                await self._start_caller(self._administer(command))
            case operations.Lock():
                await self._start_caller(self._books.move_lock(command))
            case events.LockDay() | events.Recalendar() | events.Rechart() | events.Backdate():
                await self._start_caller(self._keep_books(command), ACCOUNTING_WAIT_S)
            case events.Voters(group, names):
                await self._start_caller(self._change_voters(group % len(cluster.logs), names), 0.0)
            case operations.MoveHistory() if cluster.shape.runs_all_tasks:
                await asyncio.sleep(MOVER_WAIT_S)
            case operations.MoveHistory(chunk_bytes):
                await self._move_history(chunk_bytes)
            case operations.Grow(source):
                await cluster.add_group(int(source))
                self._times.note_clocks()
            case _:
                await self._operate(command)

    async def _administer(self, command: Command) -> None:
        """Make one attempt to change the cluster, so that a fault can leave the change unfinished."""
        cluster, router = self._cluster, OTHER_ROUTER if getattr(command, "by", "") == "other" else ROUTER
        match command:
            case operations.Split(name):
                requests = [admin.SplitAccountRequest(account=id_of(name), buckets=len(cluster.list_serving_groups()))]
            case operations.Merge(name):
                requests = [admin.MergeAccountRequest(account=id_of(name))]
            case operations.Close():
                calendar = admin.BusinessCalendar(time_zone="UTC", ends=ENDS)
                requests = [admin.ChangeCalendarRequest(calendar=calendar), admin.CloseDayRequest(date=DATE)]
            case _:
                requests = [admin.RouteChainsRequest()]
        for request in requests:
            await send(cluster, router, request, ATTEMPT_S)

    async def _keep_books(self, event: events.Accounting | events.Backdate) -> None:
        if isinstance(event, events.Backdate):
            await self._backdate(event.days_ago)
        else:
            await self._accountant.perform(event)

    async def _backdate(self, days_ago: int) -> None:
        """Send late payments between two account codes, within each group and between any two groups."""
        payers, payees = map(self._choose_accounts, ("payer", "fees"))
        day = self._accountant.count_days() - days_ago or -1  # Day 0 would mean no value date.
        for name in (*payers, *payees):
            await self._books.write(Operation(Opening(name)))
        for payer, payee in product(payers, payees):
            leg = Leg(Kind.POST, payer, payee, 1, f"late{next(self._probe_numbers)}", flags=Flag.LATE, day=day)
            await self._books.write(Operation(build_request(leg)))

    async def _change_voters(self, group: int, names: str) -> None:
        """Request each step of a change of voters for a while, so that a fault can leave the change unfinished."""
        cluster = self._cluster
        request = admin.ChangeReplicasRequest(group=group, replicas=set(names) & set(cluster.logs[group].members))
        request.replicas.sort()
        for _ in range(VOTER_ATTEMPTS_MAX if request.replicas else 0):
            attempt = await send(cluster, ROUTER, request, ATTEMPT_S)
            if attempt.response is not None and not attempt.response.waits_for:
                return
            await asyncio.sleep(0.05)

    async def _move_history(self, chunk_bytes: int) -> None:
        """Repair all machines, and move their history to cold storage unless a leader changes meanwhile."""
        cluster = self._cluster
        if not cluster.destroyed:
            await cluster.start()
            with suppress(CallFailed):
                await move_history(cluster, list(map(cluster.get_leader, range(len(cluster.logs)))), chunk_bytes)

    async def _operate(self, command: Command) -> None:
        match command:
            case events.Archive(mode):
                await self._finish_backup()
                self._backup = self._spawn(self._operator.back_up(loses_power=mode == "powercut"))
                if mode != "background":
                    await self._finish_backup()
            case events.Standby():
                await self._finish_backup()
                if any(backup.is_complete for backup in self._operator.backups):
                    await self._operator.start_standby()
            case events.Lose(group, survivor):
                await self._lose(group % len(self._cluster.logs), survivor)
            case events.Replace(target):
                for node in self._cluster.resolve(target)[:1]:
                    await self._cluster.replace_disk(node)
            case events.Recover():
                await self._recover(command)
            case events.Replicas() | events.Tasks() | Import():
                pass
            case events.Probe():
                if not self._cluster.destroyed:
                    await self._probe()
                    await self._accountant.check_all()
            case _:
                await self._inject(command)

    async def _inject(self, event: Command) -> None:
        cluster = self._cluster
        match event:
            case events.Skew(target, ahead_s):
                cluster.set_clocks(target, ahead_s)
                self._times.note_clocks()
            case events.Suspend(seconds):
                cluster.loop.suspended_ns += int(seconds * NS_PER_S)
            case events.Harm("router", _):
                cluster.routers[0].crash()
            case events.Harm(target, damage):
                cluster.harm(cluster.resolve(target), damage)
            case events.Trap(group, damage):
                cluster.traps[group % len(cluster.logs)] = damage
            case events.PowerCut(target, records):
                cluster.cut_power(cluster.resolve(target), records)
            case events.Repair("all"):
                self._operator.repair_cold_objects()
                await cluster.repair_all()
            case events.Repair("router"):
                await cluster.start_routers()
            case events.Repair(target):
                await cluster.repair(cluster.resolve(target))
            case events.Storm(percent):
                cluster.set_storm(percent / 100)
            case _:
                raise ValueError(f"this checker does not support the operation {event}")

    async def _lose(self, group: int, survivor: str) -> None:
        """Destroy a group's majority, unless the group would then have neither a survivor nor a backup."""
        cluster = self._cluster
        await self._finish_backup()
        has_survivor = survivor != "none" and len(cluster.logs[group].members) > 1
        survivors = cluster.resolve(f"{group}-{survivor}") if has_survivor else []
        if any(map(cluster.is_voter, survivors)) or any(backup.is_complete for backup in self._operator.backups):
            await cluster.destroy(group, survivors)

    async def _recover(self, event: events.Recover) -> None:
        cluster, books = self._cluster, self._books
        await self._stop_callers()
        for _ in range(BACKUP_ATTEMPTS_MAX):
            if not self._operator.backups:
                await cluster.repair_all()
                if not await self._operator.back_up():  # Abandoned reads can fill a small limit on concurrent calls.
                    await asyncio.sleep(ATTEMPT_S)
        if not self._operator.backups:
            raise Violation("backup fails", "every group has a survivor, but no attempt has created an archive")
        self._operator.stop_standby()
        await cluster.stop()
        times_ns = [time_ns for response in books.responses.values() for time_ns in response.booked_ns[:1]]
        loss = self._operator.recover(event.recovery, event.replicas, cluster.rng.choice(times_ns or [0]))
        books.note_loss(loss)
        self._operator = Operator(cluster)
        cluster.on_record = [self._times.check_record, self._operator.note_record]
        self._times.note_recovery()
        await cluster.start()
        await books.check_lock()
        await books.check_balance()
        await self._accountant.resume(loss.safe_until_s)
        await books.resend_all()
        await books.check_accounts()
        await self._accountant.check_all()

    async def _probe(self) -> None:
        """Repair all machines, and require that a payment and a captured hold post between any two groups."""
        cluster, books = self._cluster, self._books
        await cluster.start()
        names = self._choose_accounts("probe")
        for name in names:
            await books.write_promptly(Opening(name))
        for debit, credit in permutations(names, 2):
            post_id, hold_id, capture_id = (f"probe{next(self._probe_numbers)}" for _ in range(3))
            for leg in (
                Leg(Kind.POST, debit, credit, 1, post_id),
                Leg(Kind.RESERVE, debit, credit, 2, hold_id, timeout=EXPIRY_PERIOD_S),
                Leg(Kind.COMMIT, debit, credit, 2, capture_id, hold_id),
            ):
                self._times.note_sent([leg])
                await books.write_promptly(build_request(leg))
                response = books.responses.get((leg,))
                if (response is None or not response.is_posted) and not self._times.has_jumped_since(hold_id):
                    raise Violation("payment between groups is refused", f"{leg} has {response}")

    async def _catch_up(self) -> None:
        """Require that every group reaches the correct clocks within a minute, by itself or through `accept-time`."""
        cluster, deadline_s = self._cluster, self._cluster.loop.time() + WAIT_S_MAX
        while late_groups := [group for group in range(len(cluster.logs)) if self._is_late(group)]:
            if cluster.loop.time() > deadline_s:
                raise Violation("time stays behind correct clocks", f"groups {late_groups}")
            for group in () if cluster.shape.follows_steps else late_groups:
                await send(cluster, ROUTER, admin.AcceptTimeRequest(group=group, time=cluster.now_ns()), ATTEMPT_S)
            await asyncio.sleep(4.0)
            await self._probe()

    def _is_late(self, group: int) -> bool:
        leader = self._cluster.get_leader(group)
        return leader is None or leader.replica.now_ns() < self._cluster.now_ns() - LAG_NS_MAX

    def _choose_accounts(self, prefix: str) -> list[str]:
        """Return the name of an account in each group that the newest placement of a running replica has."""
        cluster = self._cluster
        copies = [node.replica.machine.ledger_state.settings for node in cluster.nodes if node.replica]
        if not any(copies):
            return []
        settings = max(filter(None, copies), key=lambda settings: settings.placement_epoch)
        owners, names = list_slot_owners(settings), dict[int, str]()
        candidates = (f"{prefix}-{number}" for number in count())
        while len(names) < len(set(owners)):
            name = next(candidates)
            names.setdefault(owners[compute_account_slot(id_of(name), HASH_SEED, NEWEST_HASH_VERSION)], name)
        return list(names.values())
