"""Collects one replica's Prometheus metrics: its log, queues, apply thread and ledger state.

Counters cover this replica since its process started. Followers apply the same records as the leader, so they count
them too. Metrics that need a consistent ledger state are read in a job on the apply thread.
"""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, filterfalse
from typing import Final

import numpy as np
import numpy.typing as npt
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric

from engine.access.caller_limits import CallerRules
from engine.core.format_pin import is_pin
from engine.core.formats.records import CREDITS_POSTED, DEBITS_POSTED, RECORD_BYTES
from engine.core.kernel.arrays import RESERVATION_HIGH_WATER
from engine.core.ledger_state import LedgerState
from engine.formatting import NS_PER_S
from engine.process.capacities import build_capacity_metrics
from engine.process.metrics import PREFIX, counter, gauge, histogram_metric, labelled_gauge
from engine.replication.interface import Role
from engine.replication.wal.disk import TimedDisk
from engine.rpc.grpc.server import CallLimiter
from engine.service.api.admin import VERSION
from engine.service.capacities import list_capacities
from engine.service.cold.mover import HistoryMover
from engine.service.health.store_size import StoreSizeWatch, is_store_limit
from engine.service.metrics.tally import ApplyCounters, JournalRowLabels
from engine.service.pipeline.kinds import RUNS, STEPS, TRANSFERS
from engine.service.reading.accounts import wait_for_account_count
from engine.service.reading.audit import are_transit
from engine.service.reading.settings import select_listed_cursors
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from postingengine.v1.admin_service_pb2 import REPLICA_EVENT_KIND_CRASHED

# Timing of the log's disk syncs.


# Tables with millions of rows are scanned in chunks, so that records can be applied in between.
#
# The scans run on the apply thread, so concurrent scrapes safely advance the same scan.

ROWS_PER_SCAN: Final = 1 << 17
"""Number of table rows scanned per apply-thread job, which takes one or two milliseconds."""
# Column indexes in the row of an open reservation (`engine.core.ledger_state`).
_RESERVED_AT_COLUMN: Final = 11
_IS_OPEN_COLUMN: Final = 15
_NEVER: Final = (1 << 64) - 1


class ReservationAges:
    """Scans the open reservations incrementally, and keeps the age statistics of the last complete scan."""

    def __init__(self) -> None:
        self.oldest_ns = 0
        """The creation time of the oldest open reservation, or 0 if none was open."""
        self.stale_count = 0
        """The number of open reservations that the last complete scan found to be older than `STALE_RESERVATION_S`."""
        self._row, self._oldest_ns, self._stale = 0, _NEVER, 0

    def scan_chunk(self, ledger_state: LedgerState, stale_ns: int) -> bool:
        """Scan the next chunk of reservations, and return whether the scan is complete."""
        table = ledger_state.tables.reservations[: int(ledger_state.tables.counters[RESERVATION_HIGH_WATER])]
        chunk = table[self._row : self._row + ROWS_PER_SCAN]
        created_ns = chunk[chunk[:, _IS_OPEN_COLUMN] != 0, _RESERVED_AT_COLUMN]
        self._row += ROWS_PER_SCAN
        self._oldest_ns = min(self._oldest_ns, int(created_ns.min(initial=np.uint64(_NEVER))))
        self._stale += int(np.count_nonzero(created_ns < np.uint64(stale_ns)))
        if self._row < len(table):
            return False
        self.oldest_ns, self.stale_count = 0 if self._oldest_ns == _NEVER else self._oldest_ns, self._stale
        self._row, self._oldest_ns, self._stale = 0, _NEVER, 0
        return True


class TransitAccountIndex:
    """An incremental index of the transit accounts in the ledger state, which examines each account only once."""

    def __init__(self) -> None:
        self._ledger_state: LedgerState | None = None
        self._scanned_count = 0
        self._transit_rows: npt.NDArray[np.int64] = np.empty(0, np.int64)

    def scan_chunk(self, ledger_state: LedgerState) -> bool:
        """Scan the next chunk of new accounts, and return whether the index is complete."""
        rows = ledger_state.account_rows()
        if ledger_state is not self._ledger_state or len(rows) < self._scanned_count:
            self._ledger_state, self._scanned_count, self._transit_rows = ledger_state, 0, np.empty(0, np.int64)
        chunk = rows[self._scanned_count : self._scanned_count + ROWS_PER_SCAN]
        self._transit_rows = np.concatenate(
            (self._transit_rows, np.flatnonzero(are_transit(chunk)) + self._scanned_count)
        )
        self._scanned_count += len(chunk)
        return self._scanned_count == len(rows)

    def nonzero_balances(self, ledger_state: LedgerState) -> npt.NDArray[np.bool_]:
        """Return, for each indexed transit account, whether its posted balance is nonzero."""
        self.scan_chunk(ledger_state)
        transit_accounts = ledger_state.account_rows()[self._transit_rows]
        # a transit account is removed again if the step that created it had no effect
        transit_accounts = transit_accounts[are_transit(transit_accounts)]
        is_nonzero: npt.NDArray[np.bool_] = (
            transit_accounts[:, DEBITS_POSTED : DEBITS_POSTED + 2]
            != transit_accounts[:, CREDITS_POSTED : CREDITS_POSTED + 2]
        ).any(axis=1)
        return is_nonzero


HOT_ACCOUNTS_MAX: Final = 5
"""Maximum number of hot accounts reported at a time, because a metrics server keeps every label value."""
LEDGER_READ_TIMEOUT_S: Final = 4.0
TABLE_SCAN_S_MAX: Final = 1.0
"""Time limit, per scrape, for scanning each large table."""
STALE_RESERVATION_S: Final = 7 * 86_400
"""Age at which an open reservation counts as stale. Most card schemes let an authorization stand for a week."""


class NodeMetrics:
    """Collects all Prometheus metrics of one replica."""

    def __init__(
        self,
        replica: Replica,
        statements: StatementReader,
        tally: ApplyCounters,
        disk: TimedDisk,
        rules: CallerRules,
        store_size: StoreSizeWatch,
        calls: CallLimiter,
        mover: HistoryMover | None = None,
    ) -> None:
        self._replica, self._statements, self._tally, self._disk = replica, statements, tally, disk
        self._rules, self._store_size, self._calls, self._mover = rules, store_size, calls, mover
        self._ages, self._transit = ReservationAges(), TransitAccountIndex()

    async def collect(self) -> Iterable[Metric]:
        """Return every metric of this replica.

        If the apply thread is too busy, the ledger state's metrics are omitted so that the lag metrics still appear.
        Raises TimeoutError if the apply thread makes no progress at all.
        """
        applied_index = self._replica.machine.applied_index
        try:
            async with asyncio.timeout(LEDGER_READ_TIMEOUT_S):
                await wait_for_account_count(self._replica.machine.ledger_state)
                await self._run_scan(lambda: self._transit.scan_chunk(self._replica.machine.ledger_state))
                stale_ns = time.time_ns() - STALE_RESERVATION_S * NS_PER_S
                await self._run_scan(lambda: self._ages.scan_chunk(self._replica.machine.ledger_state, stale_ns))
                ledger_metrics = await self._replica.applier.run(lambda: list(self._ledger_metrics()))
            ledger_metrics += self._background_work_metrics()
        except TimeoutError:
            if self._replica.machine.applied_index == applied_index:
                raise
            ledger_metrics = []
        await self._replica.pipeline.table_budget.account_counter.update(self._replica.machine.ledger_state)
        replica_metrics = (
            build_capacity_metrics(list_capacities(self._replica)),
            self._process_metrics(),
            self._log_metrics(),
            self._store_metrics(),
            () if self._mover is None else self._cold_history_metrics(self._mover),
            self._clock_metrics(),
            self._queue_metrics(),
            await self._subscription_metrics(),
        )
        caller_metrics = (self._rules.metrics(), self._replica.identity.direct_post_metrics.metrics())
        return list(chain(*replica_metrics, ledger_metrics, *caller_metrics))

    async def _run_scan(self, scan_chunk: Callable[[], bool]) -> None:
        """Run an incremental scan until it completes or times out. The next scrape continues an unfinished scan."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + TABLE_SCAN_S_MAX
        while not await self._replica.applier.run(scan_chunk) and loop.time() < deadline_s:
            pass

    def _process_metrics(self) -> Iterator[Metric]:
        identity = self._replica.identity
        labels = {
            "cluster": identity.config.cluster_id,
            "group": str(identity.group),
            "replica": identity.replica.id,
            "version": VERSION,
        }
        info = GaugeMetricFamily(PREFIX + "replica", "Identity and version of this replica.", labels=tuple(labels))
        info.add_metric(tuple(labels.values()), 1)
        yield info
        uptime_s, backed_up_ns = self._replica.uptime_ms() / 1000, self._replica.history.backed_up_ns
        yield gauge("uptime_seconds", "Time since this replica started.", uptime_s)
        crashes = (event for event in self._replica.history.list_events() if event.kind == REPLICA_EVENT_KIND_CRASHED)
        yield gauge("recent_crashes", "Starts of this replica after a crash in the last 24 hours.", len([*crashes]))
        help_text = "Requests from clients, routers and other groups. A batch or a frame of reads counts once."
        yield counter("requests", help_text, self._calls.requests)
        backup_s = _age_s(backed_up_ns) if backed_up_ns else uptime_s
        yield gauge(
            "backup_age_seconds", "Time since the latest backup's end, or since startup if none was reported.", backup_s
        )

    def _log_metrics(self) -> Iterator[Metric]:
        status = self._replica.log.status()
        yield gauge("is_leader", "1 if this replica is the leader of its group.", float(status.role is Role.LEADER))
        yield gauge("leader_known", "1 if this replica knows its group's leader.", float(status.leader is not None))
        yield gauge("term", "Current Raft term, which grows with every election.", status.term)
        yield counter("leader_changes", "Times this replica gained or lost leadership.", self._replica.leader_changes)
        yield gauge("last_index", "Last log index in this replica's log.", status.last_index)
        yield gauge("durable_index", "Last log index synced to this replica's disk.", status.durable_index)
        yield gauge("commit_index", "Last log index committed by a quorum.", status.commit_index)
        yield gauge("applied_index", "Last log index applied by this replica.", self._replica.machine.applied_index)
        yield gauge("log_bytes", "Total size of the log segments.", status.log_bytes)
        if (free_bytes := self._replica.disk_bytes_free) is not None:
            yield gauge("disk_free_bytes", "Free space on the data folder's disk.", free_bytes)
        is_nearly_full = float(bool(self._replica.space_warning))
        yield gauge("disk_nearly_full", "1 while the disk or the store has no room for writes.", is_nearly_full)
        has_damage = float(bool(self._replica.damage))
        yield gauge("damage_found", "1 if the background scrub found damage in the journal or log.", has_damage)
        has_lost_keys = float(bool(self._replica.key_error))
        yield gauge("keys_lost", "1 while some texts are unreadable, because their keys are missing.", has_lost_keys)
        has_balance_error = float(bool(self._replica.balance_error or self._replica.cutover_error))
        help_text = "1 after debits differed from credits, until an operator has resolved the error."
        yield gauge("balance_error", help_text, has_balance_error)
        yield counter(
            "reread_bytes", "Bytes of journal and log verified by the background scrub.", self._replica.reread_bytes
        )
        yield gauge(
            "sync_stall_seconds", "Age of the log's running disk sync, or 0 if under a second.", status.sync_stall_s
        )
        yield histogram_metric(
            PREFIX + "sync_seconds", "Duration of the log's disk syncs.", {"": self._disk.sync_times}
        )
        yield histogram_metric(
            PREFIX + "apply_seconds", "Time taken to apply each log record.", {"": self._tally.apply_times}
        )

    def _store_metrics(self) -> Iterator[Metric]:
        size = self._store_size.size
        yield gauge("store_used_bytes", "Size of the store's data file.", size.store_bytes)
        yield gauge("store_read_models_used_bytes", "Size of the read models' data file.", size.read_models_bytes)
        yield gauge("store_limit_bytes", "The limit on each of the two files: store_map_bytes_max.", size.limit_bytes)
        is_full = is_store_limit(self._replica.space_warning)
        yield gauge(
            "store_nearly_full", "1 while writes are refused because the store is at its limit.", float(is_full)
        )

    def _cold_history_metrics(self, mover: HistoryMover) -> Iterator[Metric]:
        catalog, storage = self._replica.machine.store.cold, mover.storage
        yield gauge("cold_rows", "Journal rows that are in cold storage.", catalog.state.end.position)
        yield gauge("cold_bytes", "Compressed size of the journal in cold storage.", catalog.state.stored_bytes)
        yield gauge("cold_dropped_rows", "Cold journal rows that have left this replica.", catalog.hot_start.position)
        yield gauge("cold_due_rows", "On a leader, the journal rows that are due to move.", mover.due_rows)
        yield gauge("cold_failing", "1 while history cannot be moved, dropped or read back.", bool(storage.problems))
        yield gauge("cold_damaged_objects", "Objects that were found missing or damaged.", len(storage.damaged_chunks))
        yield gauge("cold_cache_bytes", "Size of the cold history that is cached in memory.", storage.cached_bytes)
        yield counter("cold_read_bytes", "Bytes read from cold storage.", storage.fetched_bytes)
        yield counter("cold_failures", "Requests to cold storage that failed or timed out.", storage.failures)
        yield counter(
            "cold_thawed_chunks", "Cold chunks that this replica logged for writes.", mover.thawer.thawed_chunks
        )

    def _clock_metrics(self) -> Iterator[Metric]:
        clock = self._replica.clock
        ahead_s, time_ahead_s = clock.clock_ahead_ns / NS_PER_S, clock.time_ahead_ns / NS_PER_S
        yield gauge("clock_ahead_seconds", "Offset of this machine's clock from its group's clocks.", ahead_s)
        yield gauge("time_ahead_seconds", "Offset of the group's record time from its replicas' clocks.", time_ahead_s)
        is_clock_wrong = float(bool(self._replica.clock_monitor.warning))
        yield gauge(
            "clock_wrong",
            "1 if the clock or the group's time is too far off; see `posting-engine describe`.",
            is_clock_wrong,
        )

    def _queue_metrics(self) -> Iterator[Metric]:
        pipeline = self._replica.pipeline
        transfers, steps, runs = (pipeline.queues[kind] for kind in (TRANSFERS, STEPS, RUNS))
        yield gauge("queue_rows", "Transfers waiting to be logged.", transfers.waiting_bytes // RECORD_BYTES)
        yield gauge("queue_age_seconds", "Age of the oldest transfer waiting to be logged.", transfers.age_s)
        step_bytes = steps.waiting_bytes + runs.waiting_bytes
        yield gauge("step_queue_bytes", "Bytes of cross-group steps waiting to be logged.", step_bytes)
        step_age_s = max(steps.age_s, runs.age_s)
        yield gauge("step_queue_age_seconds", "Age of the oldest cross-group step waiting to be logged.", step_age_s)
        rounds = self._replica.recalls.rounds
        round_count, move_count = (0, 0) if rounds is None else (rounds.round_count, rounds.peers.move_count)
        yield counter("recall_rounds", "Rounds in which this replica recalled a split account's buckets.", round_count)
        yield counter("recall_moves", "Moves between buckets that this replica posted as the leader.", move_count)
        yield gauge("records_in_flight", "Log records proposed but not yet applied.", pipeline.in_flight)
        yield counter(
            "refused_by_admission",
            "Transfers refused for overload; nothing was logged.",
            transfers.refused_bytes // RECORD_BYTES,
        )
        refuses_writes = float(pipeline.refusal is not None or bool(self._replica.space_warning))
        yield gauge(
            "writes_refused",
            "1 while the disk or the store is nearly full, or the replica is stopping.",
            refuses_writes,
        )

    def _ledger_metrics(self) -> Iterator[Metric]:
        """Yield the metrics of the ledger state, all at the same log index. Runs on the apply thread."""
        machine, ledger_state = self._replica.machine, self._replica.machine.ledger_state
        help_text = "Journal rows by kind, cross-group step and outcome."
        rows = CounterMetricFamily(PREFIX + "journal_rows", help_text, labels=JournalRowLabels._fields)
        for labels, count in self._tally.row_counts().items():
            rows.add_metric(labels, count)
        yield rows
        yield counter("replays", "Retried items and steps that got their stored outcome.", self._tally.replays)
        yield counter("conflicts", "Items whose id was already used with different fields.", self._tally.conflicts)
        yield gauge("accounts", "Accounts in this group, including system accounts.", ledger_state.local_account_count)
        yield gauge("open_reservations", "Open reservations made by callers.", ledger_state.open_reservation_count)
        age_s = _age_s(self._ages.oldest_ns)
        yield gauge("oldest_open_reservation_seconds", "Age of the oldest open reservation; 0 if there is none.", age_s)
        yield gauge("stale_reservations", "Open reservations older than a week.", self._ages.stale_count)
        help_text = "Cross-group transactions awaiting their coordinator's decision."
        yield gauge("open_chains", help_text, ledger_state.open_transaction_count)
        prepared_ns = machine.open_queries.list_open_transaction_ages()[:, 1]
        help_text = "Age of the oldest open cross-group transaction; 0 if there is none."
        yield gauge("oldest_open_chain_seconds", help_text, _age_s(int(prepared_ns.min()) if len(prepared_ns) else 0))
        is_nonzero = self._transit.nonzero_balances(ledger_state)
        yield gauge("transit_accounts", "Transit accounts: one for each other group and ledger.", len(is_nonzero))
        yield gauge("transit_accounts_not_zero", "Transit accounts with a nonzero balance.", int(is_nonzero.sum()))
        yield from self._hot_account_metrics()

    def _hot_account_metrics(self) -> Iterator[Metric]:
        """Yield the statistics of the last measurement window, which has no accounts if this replica measures none."""
        shares, rates = dict[str, float](), dict[str, float]()
        if self._replica.hot_accounts.is_on and self._replica.is_leader:
            window = self._replica.hot_accounts.report(HOT_ACCOUNTS_MAX).window
            for activity in window.accounts:
                shares[activity.account.hex()] = window.share_percent(activity) / 100
                rates[activity.account.hex()] = window.per_s(activity.entries)
        help_text = "Fraction of this group's transfers that involve a hot account."
        yield labelled_gauge("hot_account_share", help_text, "account", shares)
        help_text = "Transfers per second that involve a hot account."
        yield labelled_gauge("hot_account_per_second", help_text, "account", rates)

    async def _subscription_metrics(self) -> Iterable[Metric]:
        ledger_state, board = self._replica.machine.ledger_state, self._replica.consumers

        def create_gauge(name: str, help_text: str) -> GaugeMetricFamily:
            return GaugeMetricFamily(PREFIX + name, help_text, labels=("subscription",))

        lag_rows, lag_s, connected, failing, dead_letters = families = [
            create_gauge("subscription_lag_rows", "Journal rows that a named subscription has not processed yet."),
            create_gauge(
                "subscription_lag_seconds", "Age of a subscription's oldest unprocessed row; 0 if none is waiting."
            ),
            create_gauge(
                "subscription_connected", "On the first group's leader, 1 while the subscription's consumer is running."
            ),
            create_gauge(
                "subscription_failing", "On the first group's leader, 1 while a running relay cannot deliver events."
            ),
            create_gauge(
                "subscription_dead_letters", "On the first group's leader, the events that a relay has given up on."
            ),
        ]
        cursors = list(filterfalse(is_pin, select_listed_cursors(ledger_state.cursors)))
        names = {cursor.subscription for cursor in cursors}
        waits_ms = await board.measure_waits(cursors)
        for cursor in cursors:
            lag_rows.add_metric((cursor.subscription,), max(0, ledger_state.next_position - cursor.position))
            # If the row cannot be read now, its age is at most that of the last processed row.
            bound_s = _age_s(cursor.before_ns) if cursor.before_ns else self._replica.uptime_ms() / 1000
            wait_ms = waits_ms.get(cursor.subscription)
            lag_s.add_metric((cursor.subscription,), bound_s if wait_ms is None else wait_ms / 1000)
        consumers = {consumer.subscription: consumer for consumer in board.list_consumers(names, None)}
        for name in consumers.keys() | (names if board.is_complete else set()):
            connected.add_metric((name,), name in consumers and consumers[name].is_connected)
        for name, consumer in consumers.items():
            if consumer.HasField("dead_letters"):
                failing.add_metric((name,), consumer.is_connected and bool(consumer.problem))
                dead_letters.add_metric((name,), consumer.dead_letters)
        return families

    def _background_work_metrics(self) -> Iterator[Metric]:
        yield gauge("read_models_lag_rows", "Journal rows not yet included in the read models.", self._statements.lag())
        findings = self._replica.reused_ids
        yield counter(
            "reused_ids",
            "Ids under which this group and another group posted different transfers.",
            findings.report.found,
        )
        yield gauge(
            "reused_ids_open",
            "Reused ids of which neither transfer has been reversed.",
            len(findings.report.reused_ids),
        )
        oldest_ns = min(
            (max(pair.own.timestamp, pair.other.timestamp) for pair in findings.report.reused_ids), default=0
        )
        help_text = "Age of the oldest reused id that an operator has not resolved; 0 if there is none."
        yield gauge("oldest_exception_seconds", help_text, _age_s(oldest_ns))
        lag = findings.lag(self._replica.machine.ledger_state.next_position, self._replica.list_searched_groups())
        yield gauge("reused_ids_lag_rows", "Journal rows whose ids are not yet compared with other groups.", lag)


def _age_s(timestamp_ns: int) -> float:
    """Return the age of a timestamp in seconds, or 0 if the timestamp is 0."""
    return max(0.0, (time.time_ns() - timestamp_ns) / NS_PER_S) if timestamp_ns else 0.0
