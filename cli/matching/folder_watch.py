"""`posting-engine match --follow`: takes what arrives in a folder, and tells what opens, settles and ages."""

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
"""So long a table whose last row has no line end may still be on its way: no balance says that its amount is cut."""
REST: Final = 2
"""So much longer than the work it rests, where an account changes all the time."""
STATEMENTS: Final = slice(-2, None)
"""What of a version others change who take files, or take them back."""
Look = tuple[int, int]
"""When a file was changed, and its size."""


class Arrivals:
    """The files of a folder: each is told once it is whole, and again if it changes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._seen: dict[Path, Look] = {}
        self._told: dict[Path, Look] = {}
        self._waiting: set[Path] = set()
        self._is_away = False

    def look(self) -> list[Path]:
        """Return what is new, and as it was at the last look: what is still being written is not."""
        try:
            now = dict(self._files())
        except OSError as error:  # a share that is mounted again, say
            if not self._is_away:
                click.echo(as_text(f"{self._folder} cannot be read, and is tried again: {error.strerror}"), err=True)
            self._is_away = True
            return []
        self._is_away = False
        ready = [path for path, one in now.items() if self._seen.get(path) == one != self._told.get(path)]
        waiting = {path for path in ready if _may_be_cut(path, now[path])}
        for path in sorted(waiting - self._waiting):
            words = f"{path}: its last row has no line end; it is taken once it has, or after {STALLED_S} s"
            click.echo(as_text(words), err=True)
        ready = [path for path in ready if path not in waiting]
        self._seen, self._waiting = now, waiting
        self._told |= {path: now[path] for path in ready}
        return sorted(ready)

    def _files(self) -> Iterator[tuple[Path, Look]]:
        for path in self._folder.iterdir():
            try:
                found = path.stat()
            except FileNotFoundError:  # moved away meanwhile
                continue
            if path.is_file() and not path.name.startswith("."):
                yield path, (found.st_mtime_ns, found.st_size)


def _may_be_cut(path: Path, look: Look) -> bool:
    changed_ns, size = look
    if path.suffix.lower() not in (".csv", ".tsv") or abs(time.time() - changed_ns / 1e9) > STALLED_S:
        return False
    try:
        with path.open("rb") as file:
            file.seek(max(size - 2, 0))
            return not file.read(2).rstrip(b"\0").endswith((b"\n", b"\r"))  # in UTF-16 too
    except OSError:  # who reads it says why
        return False


class _Told(NamedTuple):
    """What was said of an open item."""

    state: str
    perhaps: str
    """What it may be; empty: nothing known."""


_NEW: Final = _Told("", "")


class Reporter:
    """Tells each item when it opens, again when what it may be is taken, and once when it is settled, and how many are
    old."""

    def __init__(self, alarm_days: int, *, as_json: bool, hears: Callable[[Matched], None] = lambda _: None) -> None:
        """`hears` is given all that is told."""
        self._alarm_days, self._as_json, self._hears = alarm_days, as_json, hears
        self._open: dict[str, _Told] = {}
        self._old: set[str] = set()
        self._missing: set[Gap] = set()
        self._holes: set[Hole] = set()

    def tell(self, found: Matched) -> None:
        """Tell what has changed."""
        self._hears(found)
        now = {_name(found, one): one for one in found.decision.items()}
        told = dict[str, _Told]()
        for name, one in now.items():
            perhaps = perhaps_of(found, one) or [" ".join(together_of(found, one))]
            told[name] = self._open.get(name, _NEW)
            if told[name].state != one.state.value or told[name].perhaps not in perhaps:
                told[name] = _Told(one.state.value, perhaps[0])
                self._say({"open": item_json(found, one)}, f"open: {item_line(found, one)}")
        for name in self._open.keys() - now.keys():
            self._say({"settled": name}, f"settled: {name}")
        self._open = told
        before = datetime.now(UTC).date() - timedelta(days=self._alarm_days)
        old = {name for name, one in now.items() if found.day(one) < before}
        if old - self._old:
            words = f"{number_of(len(old), 'item')} open for more than {self._alarm_days} days"
            self._say({"alarm": words, "items": sorted(old)}, f"ALARM: {words}")
        self._old = old

    def tell_missing(self, missing: Sequence[Gap]) -> None:
        """Tell once of statements that are missing by the bank's numbers."""
        for one in missing:
            if one not in self._missing:
                self._say({"missing_statements": gap_json(one)}, f"missing: {one}")
        self._missing = set(missing)

    def tell_holes(self, found: Matched, holes: Sequence[Hole]) -> None:
        """Tell once of lines that are missing by stated balances."""
        for one in holes:
            if one not in self._holes:
                self._say({"missing_lines": hole_json(one)}, f"missing: {hole_line(found, one)}")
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
    """Go on until the process is ended. What cannot be taken is said once, and tried again when something comes.

    holds: called whenever what was reported is known to hold still.
    """
    arrivals, refused = Arrivals(folder), dict[Path, str]()
    version: tuple[object, ...] = ()
    while True:
        began_s = time.monotonic()
        try:
            arrived, now = arrivals.look(), _version(session)
            is_changed = now[STATEMENTS] != version[STATEMENTS]
            if is_changed:  # by others
                session.read_lines()
            if arrived or (refused and is_changed):
                failed = session.take_all(sorted({*arrived, *filter(Path.exists, refused)}))  # some were moved away
                for path, why in failed.items():
                    if refused.get(path) != str(why):
                        click.echo(as_text(f"not taken: {why}"), err=True)
                refused = {path: str(why) for path, why in failed.items()}
                before, now = now, _version(session)
                if now[STATEMENTS] != before[STATEMENTS]:
                    session.read_lines()
            if now != version:
                if now[:1] != version[:1]:  # an entry between groups may have been booked behind later ones
                    session.forget_entries()
                found = session.matched()
                reporter.tell(found)
                reporter.tell_holes(found, session.holes())
                reporter.tell_missing(session.missing())
                version = now
            holds()
        except (Fault, EngineStopped) as away:
            click.echo(as_text(f"the cluster did not answer, and is asked again: {away}"), err=True)
            arrivals, version = Arrivals(folder), ()  # what was under way is taken again, and booked once
            pause(AWAY_S)
        pause(max(LOOK_S, REST * (time.monotonic() - began_s)))


def _version(session: Session) -> tuple[object, ...]:
    return (datetime.now(UTC).date(), *session.books.version())  # items age though nothing happens


def _name(found: Matched, item: Item) -> str:
    return id_text(found.lines[item.lines[0]].id if item.lines else found.entries.id(item.entries[0]))


# What does not match, for Prometheus: open items of an account by their age, as `match --follow` knows them.

START_S_MAX: Final = 10.0


class OpenItems:
    """The last that was told; any thread."""

    def __init__(self, account: bytes) -> None:
        self._account = id_text(account)
        self._days: list[date] | None = None
        """None: nothing was compared yet."""
        self._amount, self._compared_s = 0.0, 0.0

    def hold(self) -> None:
        """Note that what was heard last holds still."""
        self._compared_s = time.monotonic()

    def hear(self, found: Matched) -> None:
        """Take over what is open."""
        items = list(found.decision.items())
        self._days = [found.day(one) for one in items]
        self._amount = sum(abs(one.difference) for one in items) / 10**found.scale

    async def collect(self) -> Iterable[Metric]:
        """Return the figures: items grow older though nothing happens. Nothing before anything was compared."""
        if self._days is None:
            return ()
        today = datetime.now(UTC).date()
        counts = Counter(age_of((today - day).days) for day in self._days)
        items = GaugeMetricFamily(
            PREFIX + "match_open_items", "Lines and entries that do not match, by days.", labels=("account", "age")
        )
        for age in (*AGES, OLDEST):
            items.add_metric((self._account, age), counts[age])
        amount = GaugeMetricFamily(
            PREFIX + "match_open_amount", "The sum of what they differ by, whole units.", labels=("account",)
        )
        amount.add_metric((self._account,), self._amount)
        since = GaugeMetricFamily(
            PREFIX + "match_age_seconds", "Since this was last known to hold.", labels=("account",)
        )
        since.add_metric((self._account,), time.monotonic() - self._compared_s)
        return items, amount, since


@contextmanager
def served(address: str | None, items: OpenItems) -> Iterator[None]:
    """Serve the figures at host:port within the block, on a thread of their own; None: nowhere. Raises
    `EngineStopped` if the port is in use."""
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
    """Take a bare port for one of the loopback; refuse what is no address."""
    if value is None:
        return None
    address = f"{LOOPBACK}:{value}" if value.isdecimal() else value
    try:
        split_address(address)
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from error
    return address
