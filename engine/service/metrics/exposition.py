"""The metrics of one replica: the log, the queues, the apply thread and the books.

All of it since the process started, of this replica alone: followers apply what the leader does, and count it, too.
What must see the book between two records runs as a job on the apply thread.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

from engine.core.kernel.arrays import RESERVATION_HIGH
from engine.core.ledger_state import Book
from engine.replication.interface import Role
from engine.replication.wal.disk import Disk
from engine.rpc.process.metrics import PREFIX, Histogram, counter, gauge, histogram_metric
from engine.rpc.security.caller_limits import CallerRules
from engine.service.api.admin import VERSION
from engine.service.hot_accounts.statistics import Window
from engine.service.metrics.tally import Sort, Tally
from engine.service.reading.accounts import counted
from engine.service.reading.audit import are_transit
from engine.service.reading.statements import Statements
from engine.service.replica import Replica
from engine.service.store_size import StoreSizeWatch, is_store_limit

# The log's disk, with a clock on its syncs.


class TimedDisk(Disk):
    """The real disk; `sync_times` counts how long each sync of a segment took."""

    def __init__(self) -> None:
        self.sync_times = Histogram()

    def sync(self, descriptor: int) -> None:
        """As `Disk.sync`."""
        started_s = time.perf_counter()
        super().sync(descriptor)
        self.sync_times.observe(time.perf_counter() - started_s)


# Figures of tables that may have millions of rows, read part by part, as there are records to apply in between.
#
# All of it runs on the apply thread, so that several who collect at once only bring each other on.

PART_ROWS: Final = 1 << 17
"""Looked at by one job: a millisecond or two."""
# Words of an open reservation (`engine.core.ledger_state`).
_RESERVED_AT: Final = 11
_OPEN: Final = 15
_NEVER: Final = (1 << 64) - 1


class ReservationAges:
    """How old the open reservations were when they were last looked through."""

    def __init__(self) -> None:
        self.oldest_ns = 0
        """When the oldest one was made; 0: none was open."""
        self.stale = 0
        """How many had been made by the moment asked for."""
        self._row, self._oldest_ns, self._stale = 0, _NEVER, 0

    def look(self, book: Book, stale_ns: int) -> bool:
        """Look at the next part; return whether that was the last one."""
        table = book.tables.reservations[: int(book.tables.counters[RESERVATION_HIGH])]
        part = table[self._row : self._row + PART_ROWS]
        made = part[part[:, _OPEN] != 0, _RESERVED_AT]
        self._row += PART_ROWS
        self._oldest_ns = min(self._oldest_ns, int(made.min(initial=np.uint64(_NEVER))))
        self._stale += int(np.count_nonzero(made < np.uint64(stale_ns)))
        if self._row < len(table):
            return False
        self.oldest_ns, self.stale = 0 if self._oldest_ns == _NEVER else self._oldest_ns, self._stale
        self._row, self._oldest_ns, self._stale = 0, _NEVER, 0
        return True


class TransitRows:
    """Finds a book's transit accounts, and looks at each account but once."""

    def __init__(self) -> None:
        self._book: Book | None = None
        self._seen = 0
        self._found: npt.NDArray[np.int64] = np.empty(0, np.int64)

    def look(self, book: Book) -> bool:
        """Look at the next part of the accounts that are new; return whether that was the last one."""
        rows = book.account_rows()
        if book is not self._book or len(rows) < self._seen:
            self._book, self._seen, self._found = book, 0, np.empty(0, np.int64)
        part = rows[self._seen : self._seen + PART_ROWS]
        self._found = np.concatenate((self._found, np.flatnonzero(are_transit(part)) + self._seen))
        self._seen += len(part)
        return self._seen == len(rows)

    def balances(self, book: Book) -> npt.NDArray[np.bool_]:
        """Return, for each transit account found, whether what was posted leaves a balance."""
        self.look(book)
        own = book.account_rows()[self._found]
        own = own[are_transit(own)]  # those made for a step that left no trace are taken back
        differs: npt.NDArray[np.bool_] = (own[:, 2:4] != own[:, 4:6]).any(axis=1)
        return differs


HOT_ACCOUNTS_MAX: Final = 5
"""Labels are kept for ever by whoever collects them: no more accounts than that at a time."""
BOOK_S_MAX: Final = 4.0
LOOK_S_MAX: Final = 1.0
"""For each table of which every row is looked at."""
NS_PER_S: Final = 10**9
STALE_RESERVATION_S: Final = 7 * 86_400
"""As long as most card schemes let an authorisation stand."""


class BookFigures(NamedTuple):
    """What was read of the book, all at one log index."""

    rows: dict[Sort, int]
    replays: int
    conflicts: int
    next_position: int
    accounts: int
    reservations: int
    chains: int
    oldest_chain_ns: int
    """When the oldest open chain was secured here; 0: none is open."""
    oldest_reservation_ns: int
    """When the oldest open reservation was made; 0: none is open."""
    stale_reservations: int
    """Made longer than `STALE_RESERVATION_S` ago."""
    transit: int
    transit_not_zero: int
    window: Window | None
    """Hot accounts of the last window; None: not measured here."""


class NodeMetrics:
    """Collects them."""

    def __init__(
        self,
        replica: Replica,
        statements: Statements,
        tally: Tally,
        disk: TimedDisk,
        rules: CallerRules,
        store_size: StoreSizeWatch,
    ) -> None:
        self._replica, self._statements, self._tally, self._disk = replica, statements, tally, disk
        self._rules, self._store_size = rules, store_size
        self._ages, self._transit = ReservationAges(), TransitRows()

    async def collect(self) -> Iterable[Metric]:
        """Return every metric of this replica; of one that has too much to apply all but the book's, so that it is
        seen to be behind. Raises TimeoutError where the apply thread stands still."""
        applied_index = self._replica.machine.applied_index
        try:
            async with asyncio.timeout(BOOK_S_MAX):
                await counted(self._replica.machine.book)
                await self._look_through(lambda: self._transit.look(self._replica.machine.book))
                stale_ns = time.time_ns() - STALE_RESERVATION_S * NS_PER_S
                await self._look_through(lambda: self._ages.look(self._replica.machine.book, stale_ns))
                book = await self._replica.applier.run(self._read_book)
            of_book = [*self._of_books(book), *_of_heat(book.window)]
        except TimeoutError:
            if self._replica.machine.applied_index == applied_index:
                raise
            of_book = []
        own = (self._of_process(), self._of_log(), self._of_store(), self._of_clocks(), self._of_queues())
        of_callers = (self._rules.metrics(), self._replica.place.caller_figures.metrics())
        return list(chain(*own, of_book, *of_callers))

    async def _look_through(self, look: Callable[[], bool]) -> None:
        """Look at part after part, until that was the last one; on a busy machine whoever collects next goes on."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + LOOK_S_MAX
        while not await self._replica.applier.run(look) and loop.time() < until_s:
            pass

    def _read_book(self) -> BookFigures:
        """On the apply thread."""
        machine, tally, hot_accounts = self._replica.machine, self._tally, self._replica.hot_accounts
        chains_ns, transit = machine.open_ages()[:, 1], self._transit.balances(machine.book)
        return BookFigures(
            rows=tally.rows(),
            replays=tally.replays,
            conflicts=tally.conflicts,
            next_position=machine.book.next_position,
            accounts=machine.book.accounts_here,
            reservations=machine.book.open_reservation_count,
            chains=machine.book.open_chain_count,
            oldest_chain_ns=int(chains_ns.min()) if len(chains_ns) else 0,
            oldest_reservation_ns=self._ages.oldest_ns,
            stale_reservations=self._ages.stale,
            transit=len(transit),
            transit_not_zero=int(np.count_nonzero(transit)),
            window=hot_accounts.report(HOT_ACCOUNTS_MAX).window
            if hot_accounts.is_on and self._replica.is_leader
            else None,
        )

    def _of_process(self) -> Iterator[Metric]:
        place = self._replica.place
        labels = {
            "cluster": place.config.cluster_id,
            "group": str(place.group),
            "replica": place.replica.id,
            "version": VERSION,
        }
        info = GaugeMetricFamily(PREFIX + "replica", "Which replica this is.", labels=tuple(labels))
        info.add_metric(tuple(labels.values()), 1)
        yield info
        uptime_s, backed_up_ns = self._replica.uptime_ms() / 1000, self._replica.backed_up_ns
        yield gauge("uptime_seconds", "Since this replica began to serve.", uptime_s)
        backup_s = _age_s(backed_up_ns) if backed_up_ns else uptime_s
        yield gauge(
            "backup_age_seconds", "Since the last moment that a backup reaches, or this replica began.", backup_s
        )

    def _of_log(self) -> Iterator[Metric]:
        status = self._replica.log.status()
        yield gauge("is_leader", "1 while this replica leads its group.", float(status.role is Role.LEADER))
        yield gauge("leader_known", "1 while this replica knows who leads.", float(status.leader is not None))
        yield gauge("term", "Raft's term: it grows with every election.", status.term)
        yield counter("leader_changes", "How often this replica began or ceased to lead.", self._replica.leader_changes)
        yield gauge("last_index", "Last log index in this replica's log.", status.last_index)
        yield gauge("durable_index", "Last log index that its disk has.", status.durable_index)
        yield gauge("commit_index", "Last log index that a quorum has.", status.commit_index)
        yield gauge("applied_index", "Last log index applied here.", self._replica.machine.applied_index)
        yield gauge("log_bytes", "Bytes of log segments.", status.log_bytes)
        if (free := self._replica.disk_bytes_free) is not None:
            yield gauge("disk_free_bytes", "What the disk of the data folder has left.", free)
        is_short = float(bool(self._replica.shortage))
        yield gauge("disk_nearly_full", "1 while the disk or the store has no room for writes.", is_short)
        found = float(bool(self._replica.damage))
        yield gauge("damage_found", "1 once old journal or log, read again, is not what was written.", found)
        yield counter("reread_bytes", "Bytes of old journal and log read again.", self._replica.reread_bytes)
        yield histogram_metric(
            PREFIX + "sync_seconds", "How long the log's syncs of its disk took.", {"": self._disk.sync_times}
        )
        yield histogram_metric(
            PREFIX + "apply_seconds", "How long log records took to be applied.", {"": self._tally.apply_times}
        )

    def _of_store(self) -> Iterator[Metric]:
        size = self._store_size.size
        yield gauge("store_used_bytes", "Size of the store's data file.", size.store_bytes)
        yield gauge("store_read_models_used_bytes", "Size of the read models' data file.", size.read_models_bytes)
        yield gauge("store_limit_bytes", "The limit on each of the two files: store_map_bytes_max.", size.limit_bytes)
        is_full = is_store_limit(self._replica.shortage)
        yield gauge(
            "store_nearly_full", "1 while writes are refused because the store is at its limit.", float(is_full)
        )

    def _of_clocks(self) -> Iterator[Metric]:
        clock = self._replica.clock
        ahead_s, time_ahead_s = clock.clock_ahead_ns / NS_PER_S, clock.time_ahead_ns / NS_PER_S
        yield gauge("clock_ahead_seconds", "Of this machine's clock, compared with those of its group.", ahead_s)
        yield gauge("time_ahead_seconds", "Of the time that the group's records get, likewise.", time_ahead_s)
        wrong = float(bool(self._replica.clock_watch.warning))
        yield gauge("clock_wrong", "1 while one of the two is too far; `posting-engine describe` says more.", wrong)

    def _of_queues(self) -> Iterator[Metric]:
        batcher = self._replica.batcher
        yield gauge("queue_rows", "Transfers that wait to be logged.", batcher.waiting_rows)
        yield gauge("queue_age_seconds", "How long the oldest of them has waited.", batcher.queue_age_s)
        yield gauge(
            "step_queue_bytes", "Bytes of cross-group steps that wait to be logged.", batcher.steps.waiting_bytes
        )
        yield gauge("step_queue_age_seconds", "How long the oldest of them has waited.", batcher.steps.age_s)
        yield gauge("records_in_flight", "Log records proposed and not yet answered.", batcher.in_flight)
        yield counter(
            "refused_by_admission", "Transfers refused for overload; nothing was logged.", batcher.refused_rows
        )
        refuses = float(batcher.refusal is not None or bool(self._replica.shortage))
        yield gauge(
            "writes_refused", "1 while the disk or the store is nearly full, or the replica is stopping.", refuses
        )

    def _of_books(self, book: BookFigures) -> Iterator[Metric]:
        rows = CounterMetricFamily(
            PREFIX + "journal_rows", "Journal rows by kind, cross-group step and outcome.", labels=Sort._fields
        )
        for sort, count in book.rows.items():
            rows.add_metric(sort, count)
        yield rows
        yield counter("replays", "Items and steps that were replays.", book.replays)
        yield counter("conflicts", "Items whose id is taken by another body.", book.conflicts)
        yield gauge("accounts", "Account rows, the engine's own among them.", book.accounts)
        yield gauge("open_reservations", "Reservations of callers that are open.", book.reservations)
        age_s = _age_s(book.oldest_reservation_ns)
        yield gauge("oldest_open_reservation_seconds", "Age of the oldest of them; 0 without any.", age_s)
        words = "Of these, older than a week."
        yield gauge("stale_reservations", words, book.stale_reservations)
        yield gauge("open_chains", "Cross-group transactions that wait for their coordinator.", book.chains)
        age_s = _age_s(book.oldest_chain_ns)
        yield gauge("oldest_open_chain_seconds", "Age of the oldest of them; 0 without any.", age_s)
        yield gauge("transit_accounts", "Transit accounts: one for each other group and ledger.", book.transit)
        yield gauge("transit_accounts_not_zero", "Of these, the ones with a balance.", book.transit_not_zero)
        yield gauge("read_models_lag_rows", "Journal rows that statements lack.", self._statements.lag())
        yield from self._of_reused_ids(book.next_position)
        behind = GaugeMetricFamily(
            PREFIX + "subscription_lag_rows",
            "Journal rows that a named subscription has not worked on.",
            labels=("subscription",),
        )
        for one in self._replica.machine.book.places:
            behind.add_metric((one.subscription,), max(0, book.next_position - one.position))
        yield behind

    def _of_reused_ids(self, next_position: int) -> Iterator[Metric]:
        found = self._replica.reused_ids
        yield counter(
            "reused_ids", "Ids that this group and another one posted different transfers under.", found.said.found
        )
        yield gauge("reused_ids_open", "Of these, the pairs of which neither is reversed.", len(found.said.reused_ids))
        oldest_ns = min((max(one.own.timestamp, one.other.timestamp) for one in found.said.reused_ids), default=0)
        words = "Since the oldest of these pairs was posted: it waits for somebody; 0 without any."
        yield gauge("oldest_exception_seconds", words, _age_s(oldest_ns))
        lag = found.lag(next_position, self._replica.place.other_groups)
        yield gauge("reused_ids_lag_rows", "Journal rows whose ids are not yet compared with other groups'.", lag)


def _age_s(timestamp_ns: int) -> float:
    """Return how long ago a timestamp was, seconds; 0 for that of nothing."""
    return max(0.0, (time.time_ns() - timestamp_ns) / NS_PER_S) if timestamp_ns else 0.0


def _of_heat(window: Window | None) -> Iterator[Metric]:
    share = GaugeMetricFamily(
        PREFIX + "hot_account_share", "Part of this group's transfers that a hot account is in.", labels=("account",)
    )
    rate = GaugeMetricFamily(PREFIX + "hot_account_per_second", "Its transfers a second.", labels=("account",))
    if window is not None:
        for one in window.accounts:
            share.add_metric((one.account.hex(),), window.share_percent(one) / 100)
            rate.add_metric((one.account.hex(),), window.per_s(one.entries))
    yield from (share, rate)
