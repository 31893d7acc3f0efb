"""Implements `match --follow`, which imports files as they arrive in a folder and reports changes to the open items."""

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

from apps.common.output import say
from apps.common.values import id_text
from apps.matching.balances import Hole
from apps.matching.matcher import Item
from apps.matching.ordering import Gap
from cli.day.matching import AGES, OLDEST, age_of
from cli.matching.session import (
    Matched,
    Session,
    gap_json,
    hole_json,
    hole_line,
    item_json,
    item_line,
    number_of,
    perhaps_of,
    together_of,
)
from engine.config import LOOPBACK, split_address
from engine.exit_codes import EngineStopped
from engine.formatting import as_text, plain_json
from engine.rpc.process.metrics import PREFIX, MetricsServer
from postingengine import Fault

LOOK_S: Final = 1.0
AWAY_S: Final = 5.0
STALLED_S: Final = 300
"""How long to wait for a CSV file whose last row has no line end.

It may still be uploading, and no balance would reveal a cut-off amount.
"""
REST: Final = 2
"""The pause after each poll is at least this multiple of the poll's duration, which limits the load from a busy
account.
"""
STATEMENTS: Final = slice(-2, None)
"""The part of the ledger version that changes if another process imports or withdraws files."""
Look = tuple[int, int]
"""A file's modification time in nanoseconds and its size in bytes."""


class Arrivals:
    """Watches a folder and reports each file after it is completely written, and again if it changes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen: dict[Path, Look] = {}
        self._told: dict[Path, Look] = {}
        self._waiting: set[Path] = set()
        self._is_away = False

    def look(self) -> list[Path]:
        """Return the new or changed files that have not changed since the previous poll, and so are no longer being
        written.
        """
        try:
            stamps = dict(self._files())
        except OSError as error:  # For example, a network share is being remounted.
            if not self._is_away:
                click.echo(as_text(f"{self._folder} cannot be read, and is tried again: {error.strerror}"), err=True)
            self._is_away = True
            return []
        self._is_away = False
        ready = [path for path, stamp in stamps.items() if self._seen.get(path) == stamp != self._told.get(path)]
        waiting = {path for path in ready if _may_be_cut(path, stamps[path])}
        for path in sorted(waiting - self._waiting):
            message = f"{path}: its last row has no line end; it is imported once it has, or after {STALLED_S} s"
            click.echo(as_text(message), err=True)
        ready = [path for path in ready if path not in waiting]
        self._seen, self._waiting = stamps, waiting
        self._told |= {path: stamps[path] for path in ready}
        return sorted(ready)

    def _files(self) -> Iterator[tuple[Path, Look]]:
        for path in self._folder.iterdir():
            try:
                status = path.stat()
            except FileNotFoundError:  # The file was moved away after the listing.
                continue
            if path.is_file() and not path.name.startswith("."):
                yield path, (status.st_mtime_ns, status.st_size)


def _may_be_cut(path: Path, look: Look) -> bool:
    changed_ns, size = look
    if path.suffix.lower() not in (".csv", ".tsv") or abs(time.time() - changed_ns / 1e9) > STALLED_S:
        return False
    try:
        with path.open("rb") as file:
            file.seek(max(size - 2, 0))
            return not file.read(2).rstrip(b"\0").endswith((b"\n", b"\r"))  # Also works for UTF-16.
    except OSError:  # The import will report the error.
        return False


class _Told(NamedTuple):
    """The state and suggestion that were last reported for an open item."""

    state: str
    perhaps: str
    """The ids of the suggested match, or empty if there was no suggestion."""


_NEW: Final = _Told("", "")


class Reporter:
    """Reports each item when it opens, when its state or suggestion changes, and when it settles.

    Also raises an alarm for old items.
    """

    def __init__(self, alarm_days: int, *, as_json: bool, hears: Callable[[Matched], None] = lambda _: None) -> None:
        """Create a reporter. `on_result` is called with every reconciliation that is reported."""
        self._alarm_days, self._as_json, self._hears = alarm_days, as_json, hears
        self._open: dict[str, _Told] = {}
        self._old: set[str] = set()
        self._missing: set[Gap] = set()
        self._holes: set[Hole] = set()

    def tell(self, found: Matched) -> None:
        """Report the changes since the previous reconciliation."""
        self._hears(found)
        items_by_id = {_name(found, item): item for item in found.decision.items()}
        reported = dict[str, _Told]()
        for item_id, item in items_by_id.items():
            perhaps = perhaps_of(found, item) or [" ".join(together_of(found, item))]
            reported[item_id] = self._open.get(item_id, _NEW)
            if reported[item_id].state != item.state.value or reported[item_id].perhaps not in perhaps:
                reported[item_id] = _Told(item.state.value, perhaps[0])
                self._say({"open": item_json(found, item)}, f"open: {item_line(found, item)}")
        for item_id in self._open.keys() - items_by_id.keys():
            self._say({"settled": item_id}, f"settled: {item_id}")
        self._open = reported
        alarm_cutoff = datetime.now(UTC).date() - timedelta(days=self._alarm_days)
        old = {item_id for item_id, item in items_by_id.items() if found.day(item) < alarm_cutoff}
        if old - self._old:
            message = f"{number_of(len(old), 'item')} open for more than {self._alarm_days} days"
            self._say({"alarm": message, "items": sorted(old)}, f"ALARM: {message}")
        self._old = old

    def tell_missing(self, missing: Sequence[Gap]) -> None:
        """Report each gap in the bank's statement numbers once."""
        for gap in missing:
            if gap not in self._missing:
                self._say({"missing_statements": gap_json(gap)}, f"missing: {gap}")
        self._missing = set(missing)

    def tell_holes(self, found: Matched, holes: Sequence[Hole]) -> None:
        """Report each gap in the stated balances once."""
        for gap in holes:
            if gap not in self._holes:
                self._say({"missing_lines": hole_json(gap)}, f"missing: {hole_line(found, gap)}")
        self._holes = set(holes)

    def _say(self, document: dict[str, object], line: str) -> None:
        if self._as_json:
            click.echo(plain_json(json.dumps(document, ensure_ascii=False)))
        else:
            say(line)


def follow(
    session: Session,
    folder: Path,
    reporter: Reporter,
    pause: Callable[[float], None] = time.sleep,
    holds: Callable[[], None] = lambda: None,
) -> None:
    """Import arriving files and report changes until the process is stopped.

    A refused file is reported once, and retried after another file arrives. `on_current` is called whenever the
    reported state is confirmed to be current.
    """
    arrivals, refused = Arrivals(folder), dict[Path, str]()
    version: tuple[object, ...] = ()
    while True:
        start_s = time.monotonic()
        try:
            arrived, current_version = arrivals.look(), _version(session)
            is_changed = current_version[STATEMENTS] != version[STATEMENTS]
            if is_changed:  # Another process imported or withdrew files.
                session.read_lines()
            if arrived or (refused and is_changed):
                failed = session.take_all(sorted({*arrived, *filter(Path.exists, refused)}))  # Some may be gone.
                for path, error in failed.items():
                    if refused.get(path) != str(error):
                        click.echo(as_text(f"not imported: {error}"), err=True)
                refused = {path: str(error) for path, error in failed.items()}
                before, current_version = current_version, _version(session)
                if current_version[STATEMENTS] != before[STATEMENTS]:
                    session.read_lines()
            if current_version != version:
                if current_version[:1] != version[:1]:  # A cross-group entry may have been posted after later entries.
                    session.forget_entries()
                reconciliation = session.matched()
                reporter.tell(reconciliation)
                reporter.tell_holes(reconciliation, session.holes())
                reporter.tell_missing(session.missing())
                version = current_version
            holds()
        except (Fault, EngineStopped) as failure:
            click.echo(as_text(f"the cluster did not answer; retrying: {failure}"), err=True)
            arrivals, version = Arrivals(folder), ()  # An interrupted import is repeated, and posts only once.
            pause(AWAY_S)
        pause(max(LOOK_S, REST * (time.monotonic() - start_s)))


def _version(session: Session) -> tuple[object, ...]:
    return (datetime.now(UTC).date(), *session.books.version())  # Items age even if nothing is posted.


def _name(found: Matched, item: Item) -> str:
    return id_text(found.lines[item.lines[0]].id if item.lines else found.entries.id(item.entries[0]))


# Prometheus metrics for `match --follow`: the account's open items by age.

START_S_MAX: Final = 10.0


class OpenItems:
    """Holds the latest open items and exposes them as Prometheus metrics. Safe to use from any thread."""

    def __init__(self, account: bytes) -> None:
        self._account = id_text(account)
        self._days: list[date] | None = None
        """The date of each open item, or None before the first reconciliation."""
        self._amount, self._compared_s = 0.0, 0.0

    def hold(self) -> None:
        """Record that the latest reconciliation is still current."""
        self._compared_s = time.monotonic()

    def hear(self, found: Matched) -> None:
        """Replace the open items with those of a new reconciliation."""
        items = list(found.decision.items())
        self._days = [found.day(item) for item in items]
        self._amount = sum(abs(item.difference) for item in items) / 10**found.scale

    async def collect(self) -> Iterable[Metric]:
        """Return the metrics, with ages computed now. Return nothing before the first reconciliation."""
        if self._days is None:
            return ()
        today = datetime.now(UTC).date()
        counts = Counter(age_of((today - day).days) for day in self._days)
        items = GaugeMetricFamily(
            PREFIX + "match_open_items", "Unmatched lines and entries, by age in days.", labels=("account", "age")
        )
        for age in (*AGES, OLDEST):
            items.add_metric((self._account, age), counts[age])
        amount = GaugeMetricFamily(
            PREFIX + "match_open_amount",
            "Sum of the open items' absolute differences, in major units.",
            labels=("account",),
        )
        amount.add_metric((self._account,), self._amount)
        since = GaugeMetricFamily(
            PREFIX + "match_age_seconds", "Seconds since the open items were last confirmed.", labels=("account",)
        )
        since.add_metric((self._account,), time.monotonic() - self._compared_s)
        return items, amount, since


@contextmanager
def served(address: str | None, items: OpenItems) -> Iterator[None]:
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
        asyncio.run_coroutine_threadsafe(server.start(), loop).result(START_S_MAX)
        yield
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(), loop).result(START_S_MAX)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def listening(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Validate a --metrics value, turning a bare port into a loopback address."""
    if value is None:
        return None
    address = f"{LOOPBACK}:{value}" if value.isdecimal() else value
    try:
        split_address(address)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from error
    return address
