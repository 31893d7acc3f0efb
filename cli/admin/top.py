"""`posting-engine top`: a cluster at a glance, again and again."""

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

# What `top` tells of one look at a cluster. None stands for what nobody said, never 0.

WAITED: tuple[str, str] = ("median", "99th percentile")


class Replica(msgspec.Struct):
    """One replica of a group."""

    group: int
    replica: str
    address: str
    role: str
    """As it last was; empty: nobody knows."""
    behind: int | None
    """Log records that it has yet to apply."""
    sync_ms: float | None
    """How long nearly all syncs of its disk took of late."""
    silent: str
    """Why it does not answer; empty while it does."""
    heard_s: float | None
    """How old its last word is."""


class GroupGlance(msgspec.Struct):
    """One group."""

    group: int
    leader: str
    transfers_per_s: float | None
    accounts: int | None
    open_reservations: int | None
    silent: str
    heard_s: float | None


class Router(msgspec.Struct):
    """One router."""

    address: str
    silent: str
    heard_s: float | None


class Hot(msgspec.Struct):
    """An account that takes much of its group's work."""

    group: int
    account: str
    share_percent: int
    transfers_per_s: int


class OnItsWay(msgspec.Struct):
    """A transfer between groups that is not at its end."""

    id: str
    open_in: list[int]
    waits_for: list[int]
    age_s: int


class Held(msgspec.Struct):
    """A reservation."""

    id: str
    debit_account: str
    credit_account: str
    ledger: str
    left: str
    age_s: int


class Glance(msgspec.Struct):
    """All of it."""

    time: str
    cluster_id: str
    silent: list[str]
    """A sentence for each group and process that does not answer, with the age of its last word."""
    transfers_per_s: float | None
    """That the groups which answer decided."""
    refused_per_s: float | None
    waited_ms: dict[str, float | None]
    """How long callers waited for answers to posts."""
    outcomes: dict[str, int]
    """How transfers ended since this began to look, at most five minutes ago."""
    groups: list[GroupGlance]
    replicas: list[Replica]
    routers: list[Router]
    hot: list[Hot]
    on_its_way: list[OnItsWay]
    holds: list[Held]
    more_open: bool
    """Whether more is on its way or held than the oldest, which are listed."""
    not_told: list[str] = []
    """What nobody told in time, or may tell you: it lacks in the lists above."""


def glance_at(seen: Snapshot, history: History) -> Glance:
    """Put together what a look shows, with the rates since the looks before, which `history` has."""
    point = history.points[-1]
    rates = dict(zip((one.number for one in seen.groups), point.transfers, strict=False))
    known = [rate for rate in rates.values() if rate is not None]
    opened = seen.opened
    return Glance(
        time=time_text(int(seen.at_s) * NS_PER_S),
        cluster_id=seen.description.cluster_id,
        silent=seen.silent,
        transfers_per_s=sum(known) if known else None,
        refused_per_s=point.refused[0],
        waited_ms=dict(zip(WAITED, point.waited, strict=True)),
        outcomes=dict(history.ends),
        groups=[_group(one, rates.get(one.number)) for one in seen.groups],
        replicas=[_replica(group, one, history.syncs) for group in seen.groups for one in group.replicas],
        routers=[Router(one.address, one.fault, _rounded(one.heard_s)) for one in seen.routers],
        hot=sorted(_hot(seen), key=lambda one: -one.transfers_per_s),
        on_its_way=[_on_its_way(one) for one in opened.transactions] if opened else [],
        holds=[_hold(one, seen) for one in opened.holds] if opened else [],
        more_open=bool(opened and opened.more_follow),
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
    behind = None if one.fault or one.said is None or not group.leader else one.said.lag_records
    name = one.name.rpartition("/")[2]
    sync_ms = syncs.get(one.name)
    return Replica(group.number, name, one.address, one.role, behind, sync_ms, one.fault, _rounded(one.heard_s))


def _hot(seen: Snapshot) -> Iterator[Hot]:
    for group in seen.heat or ():
        for one in group.accounts:
            yield Hot(group.group, id_text(one.account), one.share_percent, one.transfers_per_s)


def _on_its_way(one: Transaction) -> OnItsWay:
    return OnItsWay(id_text(one.own.id), one.open_in, one.waits_for, one.own.age_ns // NS_PER_S)


def _hold(held: Hold, seen: Snapshot) -> Held:
    one = held.own
    ledger = next((each for each in seen.description.ledgers if each.ledger == one.ledger), None)
    code, scale = (ledger.code, ledger.scale) if ledger else (str(one.ledger), 0)
    left = amount_text(unsigned(one.remaining), scale)
    accounts = id_text(one.debit_account), id_text(one.credit_account)
    return Held(id_text(one.id), *accounts, code, left, one.age_ns // NS_PER_S)


def _rounded(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 1)


# Draws a glance: what is silent first, then rates, groups, and what an operator may have to look after.

ROWS_MAX: Final = 5
"""Of what there may be thousands of."""
NOT_COUNTED: Final = (
    "not known: routers tell them at the `metrics` addresses of cluster.yml, which --server does not name"
)
UNKNOWN: Final = "-"


def drawn(glance: Glance) -> RenderableType:
    """Return what to show in a terminal."""
    head = Text.assemble(("posting-engine", "bold"), f"  cluster {glance.cluster_id[:8]}  {glance.time}")
    silent = [Text(as_text(sentence), style="bold red") for sentence in glance.silent]
    return RichGroup(
        head,
        *(silent or [Text("Everything answers.", style="green")]),
        *([Text(f"Not known: {', '.join(glance.not_told)}.", style="yellow")] if glance.not_told else []),
        Text(),
        _rates(glance),
        Text(),
        _table(
            ("group", "transfers/s", "accounts", "holds", "replica", "role", "behind", "sync ms", ""),
            [_replica_line(glance, one) for one in glance.replicas],
        ),
        *_listed(
            "hot accounts",
            ("group", "account", "share %", "transfers/s"),
            [(str(one.group), one.account, str(one.share_percent), str(one.transfers_per_s)) for one in glance.hot],
        ),
        *_listed(
            "on their way between groups",
            ("id", "open in", "waits for", "age s"),
            [(one.id, _numbers(one.open_in), _numbers(one.waits_for), str(one.age_s)) for one in glance.on_its_way],
        ),
        *_listed(
            "reservations, oldest first",
            ("id", "left", "age s"),
            [(one.id, f"{one.left} {one.ledger}", str(one.age_s)) for one in glance.holds],
            more_follow=glance.more_open,
        ),
    )


def _rates(glance: Glance) -> RenderableType:
    waited = ", ".join(
        f"{name} {_number(value, 1)}{' ms' if value else ''}" for name, value in glance.waited_ms.items()
    )
    ends = ", ".join(f"{outcome} {count}" for outcome, count in glance.outcomes.items())
    rates = f"{_number(glance.transfers_per_s)} transfers/s, {_number(glance.refused_per_s)} refused/s"
    none = "none yet" if glance.refused_per_s is not None else NOT_COUNTED
    return RichGroup(Text(f"{rates}; callers wait: {waited}"), Text(f"outcomes: {ends or none}"))


def _replica_line(glance: Glance, one: Replica) -> Sequence[str]:
    """Write a replica; what is about its group stands in the row of the first."""
    group = next(each for each in glance.groups if each.group == one.group)
    is_first = next(each for each in glance.replicas if each.group == one.group) is one
    counts = ("" if count is None else str(count) for count in (group.accounts, group.open_reservations))
    whole = (str(one.group), _number(group.transfers_per_s), *(count or UNKNOWN for count in counts))
    age = UNKNOWN if one.heard_s is None else age_text(int(one.heard_s * 1000))
    behind = UNKNOWN if one.behind is None else str(one.behind)
    state = f"silent: {age}" if one.silent else ""
    return (*(whole if is_first else [""] * 4), one.replica, one.role, behind, _number(one.sync_ms, 1), state)


def _listed(
    title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, more_follow: bool = False
) -> Iterable[RenderableType]:
    """Draw the first rows; `more_follow`: not all have been read."""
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
"""Of what is not written to a terminal."""
ONCE_S: Final = 1.0
"""Rates need two looks: those of `--once` begin so far apart, or further where somebody is silent."""


@click.command()
@click.option("--once", is_flag=True, help="Look for a second, print that, and end.")
@click.option(
    "--every",
    type=click.FloatRange(0.5, 3600),
    default=EVERY_S_DEFAULT,
    show_default=True,
    help="Seconds from look to look.",
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, once.")
@server_options
def top(target: Target, once: bool, every: float, as_json: bool) -> None:
    """Show rates, latencies, refusals, groups, hot accounts and what is open, until Ctrl-C.

    Whatever is silent is named, with the age of its last word, and the rest is shown; it ends with INCOMPLETE then.
    """
    console, history = Console(highlight=False), History()
    if not console.is_terminal:  # whoever reads it by lines must find each row whole
        console = Console(highlight=False, width=LINE_CHARACTERS)
    with watching(target) as watch:
        if once or as_json or not console.is_terminal:
            began_s = time.monotonic()
            _look(watch, history)
            time.sleep(max(0.0, began_s + ONCE_S - time.monotonic()))
            last = _look(watch, history)
            if as_json:
                print_json(msgspec.to_builtins(last))
            else:
                console.print(drawn(last))
        else:
            last = _look(watch, history)
            with contextlib.suppress(KeyboardInterrupt), Live(drawn(last), console=console, screen=True) as live:
                while True:
                    time.sleep(every)
                    last = _look(watch, history)
                    live.update(drawn(last), refresh=True)
    if last.silent:
        parts = "a part of the cluster is" if len(last.silent) == 1 else f"{len(last.silent)} parts of the cluster are"
        raise EngineStopped(ExitCode.INCOMPLETE, f"{parts} silent; the rest is shown")


def _look(watch: Watch, history: History) -> Glance:
    seen = watch.look(hot=HOT_ACCOUNTS, opened=OPENED_MAX)
    history.add(seen)
    return glance_at(seen, history)
