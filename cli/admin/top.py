"""The `top` command, a live terminal view of a cluster's load and health."""

import contextlib
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import click
import msgspec
from rich.console import Console, RenderableType
from rich.console import Group as RichGroup
from rich.live import Live
from rich.table import Table
from rich.text import Text

from apps.cluster_watch.history import History
from apps.cluster_watch.snapshot import Group, Process, Snapshot
from apps.cluster_watch.watch import Watch, watching
from apps.common.cluster_reader import Hold, Transaction
from apps.common.connection import age_text
from apps.common.output import print_json
from apps.common.target import Target
from apps.common.values import NS_PER_S, amount_text, id_text, time_text
from cli.options import server_options
from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import as_text
from postingengine.amounts import unsigned

# The structs below are also the JSON output, so their field names are public. None means unknown, never zero.

WAITED: tuple[str, str] = ("median", "99th percentile")


class Replica(msgspec.Struct):
    """The status of one replica, as `top` shows it."""

    group: int
    replica: str
    address: str
    role: str
    """The replica's last known role, or empty if unknown."""
    behind: int | None
    """Number of log records that the replica has not yet applied."""
    sync_ms: float | None
    """Recent tail latency of the replica's disk syncs."""
    silent: str
    """Why the replica does not respond, or empty if it does."""
    heard_s: float | None
    """Seconds since the replica's last response."""


class GroupGlance(msgspec.Struct):
    """The leader, load and size of one group, as `top` shows them."""

    group: int
    leader: str
    transfers_per_s: float | None
    accounts: int | None
    open_reservations: int | None
    silent: str
    heard_s: float | None


class Router(msgspec.Struct):
    """The address and reachability of one router, as `top` shows them."""

    address: str
    silent: str
    heard_s: float | None


class Hot(msgspec.Struct):
    """An account that causes a large share of its group's transfers."""

    group: int
    account: str
    share_percent: int
    transfers_per_s: int


class OnItsWay(msgspec.Struct):
    """A cross-group transaction that has not finished in every group."""

    id: str
    open_in: list[int]
    waits_for: list[int]
    age_s: int


class Held(msgspec.Struct):
    """An open reservation and its remaining amount, as `top` shows them."""

    id: str
    debit_account: str
    credit_account: str
    ledger: str
    left: str
    age_s: int


class Glance(msgspec.Struct):
    """Everything that `top` shows about the cluster at one point in time."""

    time: str
    cluster_id: str
    silent: list[str]
    """One message per unresponsive group or process, including the time since its last response."""
    transfers_per_s: float | None
    """Transfers decided per second, summed over the groups that respond."""
    refused_per_s: float | None
    waited_ms: dict[str, float | None]
    """Latency of posting requests as seen by callers, by percentile."""
    outcomes: dict[str, int]
    """Number of transfers per outcome since `top` started, covering at most the last five minutes."""
    groups: list[GroupGlance]
    replicas: list[Replica]
    routers: list[Router]
    hot: list[Hot]
    on_its_way: list[OnItsWay]
    holds: list[Held]
    more_open: bool
    """Whether there are more open transactions or reservations than those listed, which are the oldest."""
    not_told: list[str] = []
    """Names of the lists that are incomplete, because a request timed out or the caller lacks the role."""


def glance_at(seen: Snapshot, history: History) -> Glance:
    """Build the overview from the latest snapshot and the rates in `history`."""
    point = history.points[-1]
    rates = dict(zip((group.number for group in seen.groups), point.transfers, strict=False))
    known_rates = [rate for rate in rates.values() if rate is not None]
    open_items = seen.opened
    return Glance(
        time=time_text(int(seen.at_s) * NS_PER_S),
        cluster_id=seen.description.cluster_id,
        silent=seen.silent,
        transfers_per_s=sum(known_rates) if known_rates else None,
        refused_per_s=point.refused[0],
        waited_ms=dict(zip(WAITED, point.waited, strict=True)),
        outcomes=dict(history.ends),
        groups=[_group(group, rates.get(group.number)) for group in seen.groups],
        replicas=[_replica(group, replica, history.syncs) for group in seen.groups for replica in group.replicas],
        routers=[Router(router.address, router.fault, _rounded(router.heard_s)) for router in seen.routers],
        hot=sorted(_hot(seen), key=lambda account: -account.transfers_per_s),
        on_its_way=[_on_its_way(transaction) for transaction in open_items.transactions] if open_items else [],
        holds=[_hold(reservation, seen) for reservation in open_items.holds] if open_items else [],
        more_open=bool(open_items and open_items.more_follow),
        not_told=list(_not_told(seen)),
    )


def _not_told(seen: Snapshot) -> Iterator[str]:
    if seen.heat is None:
        yield "hot accounts"
    if seen.opened is None:
        yield "what is open"
    else:
        yield from (f"what group {group} alone has open" for group in seen.opened.missing)


def _group(one: Group, rate: float | None) -> GroupGlance:
    heard_s = _rounded(one.heard_s)
    return GroupGlance(one.number, one.leader, rate, one.accounts, one.open_reservations, one.fault, heard_s)


def _replica(group: Group, one: Process, syncs: dict[str, float | None]) -> Replica:
    lag = None if one.fault or one.said is None or not group.leader else one.said.lag_records
    name = one.name.rpartition("/")[2]
    sync_ms = syncs.get(one.name)
    return Replica(group.number, name, one.address, one.role, lag, sync_ms, one.fault, _rounded(one.heard_s))


def _hot(seen: Snapshot) -> Iterator[Hot]:
    for group in seen.heat or ():
        for account in group.accounts:
            yield Hot(group.group, id_text(account.account), account.share_percent, account.transfers_per_s)


def _on_its_way(one: Transaction) -> OnItsWay:
    return OnItsWay(id_text(one.own.id), one.open_in, one.waits_for, one.own.age_ns // NS_PER_S)


def _hold(held: Hold, seen: Snapshot) -> Held:
    record = held.own
    ledger = next((candidate for candidate in seen.description.ledgers if candidate.ledger == record.ledger), None)
    code, scale = (ledger.code, ledger.scale) if ledger else (str(record.ledger), 0)
    remaining = amount_text(unsigned(record.remaining), scale)
    accounts = id_text(record.debit_account), id_text(record.credit_account)
    return Held(id_text(record.id), *accounts, code, remaining, record.age_ns // NS_PER_S)


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 1)


# Rendering. Unresponsive processes come first, then rates, groups and the lists that may need attention.

ROWS_MAX: Final = 5
"""Number of rows shown from each list that can have thousands of entries."""
NOT_COUNTED: Final = (
    "not known: routers report them at the `metrics` addresses of cluster.yml, which --server does not name"
)
UNKNOWN: Final = "-"


def drawn(glance: Glance) -> RenderableType:
    """Render the overview for a terminal."""
    head = Text.assemble(("posting-engine", "bold"), f"  cluster {glance.cluster_id[:8]}  {glance.time}")
    warnings = [Text(as_text(sentence), style="bold red") for sentence in glance.silent]
    return RichGroup(
        head,
        *(warnings or [Text("Everything answers.", style="green")]),
        *([Text(f"Not known: {', '.join(glance.not_told)}.", style="yellow")] if glance.not_told else []),
        Text(),
        _rates(glance),
        Text(),
        _table(
            ("group", "transfers/s", "accounts", "holds", "replica", "role", "behind", "sync ms", ""),
            [_replica_line(glance, replica) for replica in glance.replicas],
        ),
        *_listed(
            "hot accounts",
            ("group", "account", "share %", "transfers/s"),
            [
                (str(account.group), account.account, str(account.share_percent), str(account.transfers_per_s))
                for account in glance.hot
            ],
        ),
        *_listed(
            "on their way between groups",
            ("id", "open in", "waits for", "age s"),
            [
                (transaction.id, _numbers(transaction.open_in), _numbers(transaction.waits_for), str(transaction.age_s))
                for transaction in glance.on_its_way
            ],
        ),
        *_listed(
            "reservations, oldest first",
            ("id", "left", "age s"),
            [
                (reservation.id, f"{reservation.left} {reservation.ledger}", str(reservation.age_s))
                for reservation in glance.holds
            ],
            more_follow=glance.more_open,
        ),
    )


def _rates(glance: Glance) -> RenderableType:
    latencies = ", ".join(
        f"{name} {_number(value, 1)}{' ms' if value else ''}" for name, value in glance.waited_ms.items()
    )
    outcomes = ", ".join(f"{outcome} {count}" for outcome, count in glance.outcomes.items())
    rates = f"{_number(glance.transfers_per_s)} transfers/s, {_number(glance.refused_per_s)} refused/s"
    placeholder = "none yet" if glance.refused_per_s is not None else NOT_COUNTED
    return RichGroup(Text(f"{rates}; callers wait: {latencies}"), Text(f"outcomes: {outcomes or placeholder}"))


def _replica_line(glance: Glance, one: Replica) -> Sequence[str]:
    """Format a replica's row. Values of the whole group appear only in the row of its first replica."""
    group = next(candidate for candidate in glance.groups if candidate.group == one.group)
    is_first = next(candidate for candidate in glance.replicas if candidate.group == one.group) is one
    counts = ("" if count is None else str(count) for count in (group.accounts, group.open_reservations))
    group_cells = (str(one.group), _number(group.transfers_per_s), *(count or UNKNOWN for count in counts))
    age = UNKNOWN if one.heard_s is None else age_text(int(one.heard_s * 1000))
    lag = UNKNOWN if one.behind is None else str(one.behind)
    state = f"silent: {age}" if one.silent else ""
    return (*(group_cells if is_first else [""] * 4), one.replica, one.role, lag, _number(one.sync_ms, 1), state)


def _listed(
    title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, more_follow: bool = False
) -> Iterable[RenderableType]:
    """Render a titled table of the first `ROWS_MAX` rows. `more_follow` means that `rows` is itself incomplete."""
    if not rows:
        return
    more = f" ({'over ' if more_follow else ''}{len(rows) - ROWS_MAX} more)" if len(rows) > ROWS_MAX else ""
    yield from (Text(), Text(f"{title}{more}", style="bold"), _table(columns, rows[:ROWS_MAX]))


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        is_number = column.endswith(("/s", " s", "ms", "%", "behind", "accounts", "holds", "left"))
        table.add_column(column, justify="right" if is_number else "left", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(as_text(cell)) for cell in row))
    return table


def _numbers(groups: Iterable[int]) -> str:
    return ", ".join(map(str, groups))


def _number(value: float | None, places: int = 0) -> str:
    return UNKNOWN if value is None else f"{value:,.{places}f}"


HOT_ACCOUNTS: Final = 5
OPENED_MAX: Final = 100
EVERY_S_DEFAULT: Final = 2.0
LINE_CHARACTERS: Final = 400
"""Line width for output that does not go to a terminal."""
ONCE_S: Final = 1.0
"""Minimum time between the two samples that `--once` needs to compute rates."""


@click.command()
@click.option("--once", is_flag=True, help="Sample for one second, print the result and exit.")
@click.option(
    "--every",
    type=click.FloatRange(0.5, 3600),
    default=EVERY_S_DEFAULT,
    show_default=True,
    help="Seconds between refreshes.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one sample as JSON and exit.")
@server_options
def top(target: Target, once: bool, every: float, as_json: bool) -> None:
    """Watch the cluster's load and health live.

    Shows rates, latencies, refusals, groups, hot accounts, open transactions and reservations until Ctrl-C.

    Unresponsive groups and processes are listed with the time since their last response, and the rest is still shown.
    The command then exits with INCOMPLETE.
    """
    console, history = Console(highlight=False), History()
    if not console.is_terminal:  # Do not wrap rows, because scripts read them line by line.
        console = Console(highlight=False, width=LINE_CHARACTERS)
    with watching(target) as watch:
        if once or as_json or not console.is_terminal:
            start_s = time.monotonic()
            _look(watch, history)
            time.sleep(max(0.0, start_s + ONCE_S - time.monotonic()))
            overview = _look(watch, history)
            if as_json:
                print_json(msgspec.to_builtins(overview))
            else:
                console.print(drawn(overview))
        else:
            overview = _look(watch, history)
            with contextlib.suppress(KeyboardInterrupt), Live(drawn(overview), console=console, screen=True) as live:
                while True:
                    time.sleep(every)
                    overview = _look(watch, history)
                    live.update(drawn(overview), refresh=True)
    if overview.silent:
        parts = (
            "a part of the cluster is"
            if len(overview.silent) == 1
            else f"{len(overview.silent)} parts of the cluster are"
        )
        raise EngineStopped(ExitCode.INCOMPLETE, f"{parts} silent; the rest is shown")


def _look(watch: Watch, history: History) -> Glance:
    snapshot = watch.look(hot=HOT_ACCOUNTS, opened=OPENED_MAX)
    history.add(snapshot)
    return glance_at(snapshot, history)
