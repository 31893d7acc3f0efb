"""Implements `match --follow`, which imports bank statement files as they arrive in a folder and reports changes to the
unmatched items.
"""

import asyncio
import json
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

import click
from prometheus_client.metrics_core import GaugeMetricFamily, Metric

from apps.common.output import print_line
from apps.common.values import id_text
from apps.matching.balances import BalanceGap
from apps.matching.matcher import OpenItem
from apps.matching.ordering import StatementGap
from cli.day.matching import AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN, get_age_column
from cli.matching.session import (
    MatchingSession,
    Reconciliation,
    balance_gap_to_json,
    describe_balance_gap,
    format_count,
    format_item,
    item_to_json,
    list_combination_ids,
    list_suggested_ids,
    statement_gap_to_json,
)
from engine.config import LOOPBACK, split_address
from engine.exit_codes import EngineStopped
from engine.formatting import escape_for_terminal, escape_json_for_terminal
from engine.rpc.process.metrics import PREFIX, MetricsServer
from postingengine import Fault

POLL_INTERVAL_S: Final = 1.0
RETRY_DELAY_S: Final = 5.0
INCOMPLETE_FILE_WAIT_S: Final = 300
"""How long to wait before importing a CSV statement whose last row has no line ending.

The file may still be uploading, and it states no balance that would reveal a truncated amount.
"""
PAUSE_FACTOR: Final = 2
"""The pause after each poll of the statement folder is at least this multiple of the poll's duration, which limits the
load from a busy account.
"""
STATEMENT_VERSION_SLICE: Final = slice(-2, None)
"""Selects the statement-related values of the tuple that the folder watcher polls to detect changes.

These values change if another process imports or withdraws statement files.
"""
FileStamp = tuple[int, int]
"""A file's modification time in nanoseconds and its size in bytes."""


class FolderWatcher:
    """Watches a folder and reports each file after it is completely written, and again if it changes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen: dict[Path, FileStamp] = {}
        self._reported: dict[Path, FileStamp] = {}
        self._waiting: set[Path] = set()
        self._is_unreadable = False

    def poll(self) -> list[Path]:
        """Return the new or changed files that have not changed since the previous poll, and so are no longer being
        written.
        """
        try:
            stamps = dict(self._list_files())
        except OSError as error:  # For example, a network share is being remounted.
            if not self._is_unreadable:
                click.echo(
                    escape_for_terminal(f"{self._folder} cannot be read, and is tried again: {error.strerror}"),
                    err=True,
                )
            self._is_unreadable = True
            return []
        self._is_unreadable = False
        ready_paths = [
            path for path, stamp in stamps.items() if self._seen.get(path) == stamp != self._reported.get(path)
        ]
        incomplete_paths = {path for path in ready_paths if _may_be_incomplete(path, stamps[path])}
        for path in sorted(incomplete_paths - self._waiting):
            message = (
                f"{path}: its last row has no line end; it is imported once it has, or after {INCOMPLETE_FILE_WAIT_S} s"
            )
            click.echo(escape_for_terminal(message), err=True)
        ready_paths = [path for path in ready_paths if path not in incomplete_paths]
        self._seen, self._waiting = stamps, incomplete_paths
        self._reported |= {path: stamps[path] for path in ready_paths}
        return sorted(ready_paths)

    def _list_files(self) -> Iterator[tuple[Path, FileStamp]]:
        for path in self._folder.iterdir():
            try:
                status = path.stat()
            except FileNotFoundError:  # The file was moved away after the listing.
                continue
            if path.is_file() and not path.name.startswith("."):
                yield path, (status.st_mtime_ns, status.st_size)


def _may_be_incomplete(path: Path, stamp: FileStamp) -> bool:
    changed_ns, size = stamp
    if path.suffix.lower() not in (".csv", ".tsv") or abs(time.time() - changed_ns / 1e9) > INCOMPLETE_FILE_WAIT_S:
        return False
    try:
        with path.open("rb") as file:
            file.seek(max(size - 2, 0))
            return not file.read(2).rstrip(b"\0").endswith((b"\n", b"\r"))  # Also works for UTF-16.
    except OSError:  # The import will report the error.
        return False


class _ReportedItem(NamedTuple):
    """The match state and the suggested match that were last reported for an unmatched bank statement line or ledger
    entry.
    """

    state: str
    suggestion: str
    """The ids of the suggested match, or empty if there was no suggestion."""


_NOT_REPORTED: Final = _ReportedItem("", "")


class ChangeReporter:
    """Reports each unmatched bank statement line or ledger entry when it appears, when its state or suggested match
    changes, and when it is settled.

    Also raises an alarm for items that stay unmatched for too long.
    """

    def __init__(
        self, alarm_days: int, *, as_json: bool, on_result: Callable[[Reconciliation], None] = lambda _: None
    ) -> None:
        """Create a reporter. `on_result` is called with every reconciliation that is reported."""
        self._alarm_days, self._as_json, self._on_result = alarm_days, as_json, on_result
        self._open: dict[str, _ReportedItem] = {}
        self._old: set[str] = set()
        self._missing: set[StatementGap] = set()
        self._balance_gaps: set[BalanceGap] = set()

    def report_items(self, reconciliation: Reconciliation) -> None:
        """Report how the unmatched statement lines and ledger entries have changed since the previous
        reconciliation.
        """
        self._on_result(reconciliation)
        items_by_id = {_format_item_id(reconciliation, item): item for item in reconciliation.decision.items()}
        reported_items = dict[str, _ReportedItem]()
        for item_id, item in items_by_id.items():
            suggestions = list_suggested_ids(reconciliation, item) or [
                " ".join(list_combination_ids(reconciliation, item))
            ]
            reported_items[item_id] = self._open.get(item_id, _NOT_REPORTED)
            if (
                reported_items[item_id].state != item.state.value
                or reported_items[item_id].suggestion not in suggestions
            ):
                reported_items[item_id] = _ReportedItem(item.state.value, suggestions[0])
                self._print({"open": item_to_json(reconciliation, item)}, f"open: {format_item(reconciliation, item)}")
        for item_id in self._open.keys() - items_by_id.keys():
            self._print({"settled": item_id}, f"settled: {item_id}")
        self._open = reported_items
        alarm_cutoff = datetime.now(UTC).date() - timedelta(days=self._alarm_days)
        old_ids = {item_id for item_id, item in items_by_id.items() if reconciliation.get_item_day(item) < alarm_cutoff}
        if old_ids - self._old:
            message = f"{format_count(len(old_ids), 'item')} open for more than {self._alarm_days} days"
            self._print({"alarm": message, "items": sorted(old_ids)}, f"ALARM: {message}")
        self._old = old_ids

    def report_missing_statements(self, missing: Sequence[StatementGap]) -> None:
        """Report each gap in the bank's statement numbers once."""
        for gap in missing:
            if gap not in self._missing:
                self._print({"missing_statements": statement_gap_to_json(gap)}, f"missing: {gap}")
        self._missing = set(missing)

    def report_balance_gaps(self, reconciliation: Reconciliation, gaps: Sequence[BalanceGap]) -> None:
        """Report, once each, the periods in which the bank's stated balances show that statement lines are missing."""
        for gap in gaps:
            if gap not in self._balance_gaps:
                self._print(
                    {"missing_lines": balance_gap_to_json(gap)}, f"missing: {describe_balance_gap(reconciliation, gap)}"
                )
        self._balance_gaps = set(gaps)

    def _print(self, document: dict[str, object], line: str) -> None:
        if self._as_json:
            click.echo(escape_json_for_terminal(json.dumps(document, ensure_ascii=False)))
        else:
            print_line(line)


def watch_folder(
    session: MatchingSession,
    folder: Path,
    reporter: ChangeReporter,
    pause: Callable[[float], None] = time.sleep,
    on_current: Callable[[], None] = lambda: None,
) -> None:
    """Import bank statement files as they arrive in a folder, and report changes to the unmatched items until the
    process is stopped.

    A refused file is reported once, and retried after another file arrives. `on_current` is called whenever the
    reported state is confirmed to be current.
    """
    watcher, refusals = FolderWatcher(folder), dict[Path, str]()
    version: tuple[object, ...] = ()
    while True:
        start_s = time.monotonic()
        try:
            paths, current_version = watcher.poll(), _load_version(session)
            is_changed = current_version[STATEMENT_VERSION_SLICE] != version[STATEMENT_VERSION_SLICE]
            if is_changed:  # Another process imported or withdrew files.
                session.read_lines()
            if paths or (refusals and is_changed):
                errors = session.import_files(sorted({*paths, *filter(Path.exists, refusals)}))  # Some may be gone.
                for path, error in errors.items():
                    if refusals.get(path) != str(error):
                        click.echo(escape_for_terminal(f"not imported: {error}"), err=True)
                refusals = {path: str(error) for path, error in errors.items()}
                previous_version, current_version = current_version, _load_version(session)
                if current_version[STATEMENT_VERSION_SLICE] != previous_version[STATEMENT_VERSION_SLICE]:
                    session.read_lines()
            if current_version != version:
                if current_version[:1] != version[:1]:  # A cross-group entry may have been posted after later entries.
                    session.clear_entries()
                reconciliation = session.reconcile()
                reporter.report_items(reconciliation)
                reporter.report_balance_gaps(reconciliation, session.find_balance_gaps())
                reporter.report_missing_statements(session.find_missing_statements())
                version = current_version
            on_current()
        except (Fault, EngineStopped) as poll_error:
            click.echo(escape_for_terminal(f"the cluster did not answer; retrying: {poll_error}"), err=True)
            watcher, version = FolderWatcher(folder), ()  # An interrupted import is repeated, and posts only once.
            pause(RETRY_DELAY_S)
        pause(max(POLL_INTERVAL_S, PAUSE_FACTOR * (time.monotonic() - start_s)))


def _load_version(session: MatchingSession) -> tuple[object, ...]:
    return (datetime.now(UTC).date(), *session.statement_ledger.load_version())  # Items age even if nothing is posted.


def _format_item_id(reconciliation: Reconciliation, item: OpenItem) -> str:
    return id_text(reconciliation.lines[item.lines[0]].id if item.lines else reconciliation.entries.id(item.entries[0]))


# Prometheus metrics for `match --follow`: the account's open items by age.

METRICS_START_TIMEOUT_S: Final = 10.0


class OpenItemMetrics:
    """Holds an account's unmatched bank statement lines and ledger entries, and exposes their counts and amount as
    Prometheus metrics.

    Safe to use from any thread.
    """

    def __init__(self, account: bytes) -> None:
        self._account = id_text(account)
        self._days: list[date] | None = None
        """The date of each unmatched statement line or ledger entry, or None before the first reconciliation."""
        self._amount, self._compared_s = 0.0, 0.0

    def mark_current(self) -> None:
        """Record that the latest reconciliation is still current."""
        self._compared_s = time.monotonic()

    def update(self, reconciliation: Reconciliation) -> None:
        """Replace the unmatched items that the metrics describe with those of a new reconciliation."""
        items = list(reconciliation.decision.items())
        self._days = [reconciliation.get_item_day(item) for item in items]
        self._amount = sum(abs(item.difference) for item in items) / 10**reconciliation.scale

    async def collect(self) -> Iterable[Metric]:
        """Return the metrics, with ages computed now. Return nothing before the first reconciliation."""
        if self._days is None:
            return ()
        today = datetime.now(UTC).date()
        counts = Counter(get_age_column((today - day).days) for day in self._days)
        items = GaugeMetricFamily(
            PREFIX + "match_open_items", "Unmatched lines and entries, by age in days.", labels=("account", "age")
        )
        for age in (*AGE_COLUMN_DAYS_MAX, OLDEST_AGE_COLUMN):
            items.add_metric((self._account, age), counts[age])
        amount = GaugeMetricFamily(
            PREFIX + "match_open_amount",
            "Sum of the open items' absolute differences, in major units.",
            labels=("account",),
        )
        amount.add_metric((self._account,), self._amount)
        match_age = GaugeMetricFamily(
            PREFIX + "match_age_seconds", "Seconds since the open items were last confirmed.", labels=("account",)
        )
        match_age.add_metric((self._account,), time.monotonic() - self._compared_s)
        return items, amount, match_age


@contextmanager
def serve_metrics(address: str | None, items: OpenItemMetrics) -> Iterator[None]:
    """Serve the metrics at `address` (host:port) on a background thread for the duration of the block.

    Do nothing if `address` is None. Raise `EngineStopped` if the port is in use.
    """
    if address is None:
        yield
        return
    loop, server = asyncio.new_event_loop(), MetricsServer(address, items.collect)
    thread = threading.Thread(target=loop.run_forever, name="metrics", daemon=True)
    thread.start()
    try:
        asyncio.run_coroutine_threadsafe(server.start(), loop).result(METRICS_START_TIMEOUT_S)
        yield
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result(METRICS_START_TIMEOUT_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def parse_metrics_address(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Validate a --metrics value, turning a bare port into a loopback address."""
    if value is None:
        return None
    address = f"{LOOPBACK}:{value}" if value.isdecimal() else value
    try:
        split_address(address)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from error
    return address
