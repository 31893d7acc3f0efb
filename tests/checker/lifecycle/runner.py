"""Plays one history on a new cluster. Writes run one at a time, and consecutive reads run concurrently."""

import asyncio
import math
from collections.abc import Mapping, Sequence
from datetime import date, timedelta
from itertools import groupby, pairwise

from chaos.generator import operations
from chaos.generator.operations import Act, Reading, Write
from engine.core.outcomes import Outcome
from engine.exit_codes import EngineStopped
from postingengine.events import EventKind
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1.day_report_pb2 import ReportDayRequest
from tests.checker.caller import Rejected, call, send
from tests.checker.direct.client import DirectClient
from tests.checker.lifecycle import backups
from tests.checker.lifecycle.annotations import AnnotationChecker
from tests.checker.lifecycle.books import BookChecker
from tests.checker.lifecycle.cold_history import move_history
from tests.checker.lifecycle.deployment import Deployment, deploy
from tests.checker.lifecycle.erasure import check_erasure
from tests.checker.lifecycle.events import check_events, check_mirror, read_events
from tests.checker.lifecycle.histories import choose_shape
from tests.checker.lifecycle.imports import IMPORTED_DAYS, import_history, select_imported
from tests.checker.lifecycle.reads import CHECKS, ReadChecker
from tests.checker.lifecycle.reports import ReportChecker
from tests.checker.lifecycle.subscriptions import Consumer
from tests.checker.lifecycle.writes import WriteChecker
from tests.checker.model import Item
from tests.checker.owners.books import check_owners_books
from tests.checker.patches import serve_short_calls
from tests.checker.scenario import Import, RouteChains, Scenario
from tests.checker.violations import Violation, require_equal
from tests.equality.cluster import OTHER_ROUTER, ROUTER
from tests.equality.play import DATE, ENDS, id_of, name_of, skip_periods
from tests.support.clusters.entry_checks import check_entries
from tests.support.router.old_routing import start_with_routing

CONCURRENT_READS_MAX = 32
DEPOSED_READ_S = 0.5
"""How long a deposed leader still receives reads."""
MAP_REFRESH_S = 11.0
"""The time after which both routers know of a split."""
RECOVERY_S = 20.0
"""The time that a restored cluster gets to finish open transactions, splits and updates."""


def find_violation(scenario: Scenario, seed: int) -> Violation | None:
    """Play a scenario, and return its first violation. `seed` determines the routers and the delays of all messages."""
    with (
        start_with_routing(scenario.initial_routing),
        serve_short_calls(scenario.is_direct),
        deploy(seed, choose_shape(scenario)) as cluster,
    ):
        if scenario.is_direct:
            DirectClient(cluster, claims_ids=scenario.unique_ids)
        try:
            history = list(scenario.commands())
            if imported := select_imported(history):
                imported |= import_history(cluster, imported, scenario.initial_routing)
            cluster.loop.run_until_complete(_Run(cluster, imported).play(history))
            cluster.judge_again()
        except Violation as violation:
            return violation
        except (EngineStopped, Rejected) as error:
            return Violation(type(error).__name__, error)
        return Violation("uncaught exception", repr(cluster.raised[0])) if cluster.raised else None


class _Run:
    """The caller and the operator of one cluster."""

    def __init__(self, cluster: Deployment, imported: Mapping[Item, int]) -> None:
        self._cluster, self._writes, self._imported = cluster, WriteChecker(cluster), imported
        self._writes.note_imported(imported)
        self._annotations = AnnotationChecker(cluster, self._writes)
        self._books = BookChecker(cluster)
        self._backup_ns = 0
        """The time of the last backup, or 0 if the cluster or its settings have changed since."""
        self._has_new_split = False
        self._crash: asyncio.Task[None] | None = None
        self._consumers: dict[str, Consumer] = {}

    async def play(self, history: Sequence[Act]) -> None:
        """Play all operations, and resend every write before the last reads and the events."""
        await self._cluster.start()
        end = max(index for index, operation in enumerate(history) if not isinstance(operation, Reading)) + 1
        for is_read, consecutive in groupby(history[:end], lambda operation: isinstance(operation, Reading)):
            if is_read:
                await self._read(list(consecutive))
            else:
                for operation in consecutive:
                    await self._perform(operation)
        await self._recover()
        for write in dict.fromkeys(operation for operation in history if isinstance(operation, Write)):
            await self._writes.check(write, self._choose_router(), is_retry=True)
        for change in list(self._annotations.acknowledged):
            await self._annotations.check(change, self._choose_router())
        await self._read(history[end:])
        await ReadChecker(self._cluster, self._choose_router(), self._writes.model).check_all_transfers()
        await asyncio.sleep(1.0)
        batches = await read_events(self._cluster)
        check_events(batches, self._writes.model)
        check_entries(await read_events(self._cluster, entries=True), batches)
        check_mirror(batches, self._writes.model)
        await self._annotations.check_events()
        await check_owners_books(self._cluster, batches)
        for consumer in self._consumers.values():
            await consumer.consume(self._choose_router())
            consumer.compare(batches)
        await ReportChecker(self._cluster, ROUTER, self._writes.model).check()
        await self._books.check(self._writes.model, ROUTER)
        imported_ids = {leg.id for item in self._imported if isinstance(item, tuple) for leg in item}
        await ReadChecker(self._cluster, ROUTER, self._writes.model).check_audit_searches(imported_ids)
        await check_erasure(self._cluster, self._writes.model)

    def _choose_router(self) -> str:
        return self._cluster.rng.choice((ROUTER, OTHER_ROUTER))

    async def _read(self, reads: Sequence[Act]) -> None:
        cluster, reads = self._cluster, [read for read in reads if type(read) in CHECKS]
        self._writes.model.advance(cluster.now_ns())
        checker = ReadChecker(cluster, OTHER_ROUTER if cluster.deposed else self._choose_router(), self._writes.model)
        timer = cluster.loop.call_later(DEPOSED_READ_S, cluster.reconnect)
        for first in range(0, len(reads), CONCURRENT_READS_MAX):
            await asyncio.gather(*map(checker.check, reads[first : first + CONCURRENT_READS_MAX]))
        timer.cancel()
        cluster.reconnect()

    async def _recover(self) -> None:
        self._cluster.reconnect()
        if self._crash is not None:
            await self._crash

    async def _perform(self, operation: Act) -> None:
        cluster = self._cluster
        if isinstance(operation, Write):
            if isinstance(operation, operations.Batch) and self._has_new_split:
                self._has_new_split = False
                await cluster.wait_until(cluster.loop.time() + cluster.rng.choice((0.0, MAP_REFRESH_S)))
            await self._writes.check(operation, ROUTER if cluster.deposed else self._choose_router())
            return
        if isinstance(operation, operations.Annotate):
            await self._annotations.check(operation, ROUTER if cluster.deposed else self._choose_router())
            return
        await self._recover()
        match operation:
            case operations.Wait(seconds):
                await cluster.wait_until(cluster.loop.time() + seconds)
            case operations.Expire(periods):
                await skip_periods(cluster, periods)
            case Import():
                pass
            case RouteChains():
                await call(cluster, ROUTER, admin.RouteChainsRequest())
            case operations.Away(group):
                cluster.be_late(group, math.inf)
            case operations.Back():
                await cluster.wait_until(cluster.loop.time() + 3.0)
            case operations.Depose(group):
                await cluster.depose(group % cluster.group_count)
            case operations.Crash(group):
                self._crash = asyncio.create_task(cluster.crash_leader(group % cluster.group_count))
            case _:
                await self._administer(operation)

    async def _administer(self, operation: Act) -> None:
        cluster = self._cluster
        match operation:
            case operations.Split(name, by):
                if cluster.group_count > 1:
                    request = admin.SplitAccountRequest(account=id_of(name), buckets=cluster.group_count)
                    await call(cluster, OTHER_ROUTER if by == "other" else ROUTER, request)
                    cluster.split_accounts.add(name)
                    self._has_new_split = True
            case operations.Merge(name):
                # A merge may wait for an open reservation, so it gets one attempt.
                await send(cluster, ROUTER, admin.MergeAccountRequest(account=id_of(name)), 2.0)
            case operations.Grow():
                await cluster.grow()
                self._backup_ns = 0
            case operations.Close():
                calendar = admin.BusinessCalendar(time_zone="UTC", ends=ENDS)
                await call(cluster, ROUTER, admin.ChangeCalendarRequest(calendar=calendar))
                request = admin.CloseDayRequest(date=DATE, through=bool(self._imported))
                await self._check_imported_days((await call(cluster, ROUTER, request)).days)
                self._writes.note_closed_day()
                self._backup_ns = 0
            case operations.Lock(days_ago):
                await self._books.change(days_ago, self._writes.model, self._choose_router())
                self._writes.note_lock(days_ago)
                self._backup_ns = 0
            case operations.MoveHistory(chunk_bytes):
                leaders = [await cluster.find_leader(group) for group in range(cluster.group_count)]
                await move_history(cluster, leaders, chunk_bytes)
            case operations.Consume(name):
                await self._consumers.setdefault(name, Consumer(cluster, name)).consume(self._choose_router())
            case operations.Backup():
                await backups.back_up(cluster)
                self._backup_ns = cluster.now_ns()
            case operations.Restore() | operations.Promote():
                await self._replace_cluster(operation)
            case _:
                raise ValueError(f"this checker does not support the operation {operation}")

    async def _check_imported_days(self, days: admin.BusinessDays) -> None:
        """Require that each day since the start of the import is closed, and that its report counts its transfers."""
        ages = range(IMPORTED_DAYS if self._imported else 0, -1, -1)
        dates = [str(date.fromisoformat(DATE) - timedelta(age)) for age in ages]
        require_equal("closed days", [day.date for day in days.closed], dates)
        times_ns = [time_ns for item, time_ns in self._imported.items() if isinstance(item, tuple) for _ in item]
        for previous, day in pairwise(days.closed[:-1]):
            groups = (await call(self._cluster, ROUTER, ReportDayRequest(date=day.date))).groups
            observed = sum(line.count for group in groups for line in group.counts)
            require_equal("day report", observed, sum(previous.cut < time_ns <= day.cut for time_ns in times_ns))

    async def _replace_cluster(self, operation: operations.Restore | operations.Promote) -> None:
        cluster = self._cluster
        if not self._backup_ns:
            await self._administer(operations.Backup())
        replace = backups.restore_cluster if isinstance(operation, operations.Restore) else backups.promote_standby
        await replace(cluster, operation.lost)
        if operation.lost >= 0:
            await cluster.wait_until(cluster.loop.time() + RECOVERY_S)
            events = [event for batch in await read_events(cluster) for event in batch]
            surviving, refused = dict[str, int](), dict[str, int]()
            for event in events:
                if event.kind is not EventKind.EXPIRE and event.outcome != Outcome.CHAIN_ABORTED:
                    (surviving if event.posted else refused)[name_of(event.id)] = event.timestamp
            for write in self._writes.rewind(self._backup_ns, surviving, refused):
                await self._writes.check(write, self._choose_router(), is_retry=True)
            await self._annotations.rewind(self._backup_ns, self._choose_router)
        self._backup_ns = 0
