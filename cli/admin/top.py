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

from engine.exit_codes import EngineStopped, ExitCode
from engine.formatting import escape_for_terminal
from operations.cluster_watch.history import MetricsHistory
from operations.cluster_watch.snapshot import ClusterSnapshot, GroupStatus, ProcessStatus
from operations.cluster_watch.watch import ClusterPoller, open_poller
from operations.common.cluster_reader import MergedReservation, MergedTransaction
from operations.common.connection import format_age
from operations.common.output import print_json
from operations.common.target import ClusterTarget
from operations.common.values import NS_PER_S, format_amount, format_timestamp, id_text
from operations.options.common import server_options
from postingengine.common.amounts import unsigned

# The structs below are also the JSON output, so their field names are public. None means unknown, never zero.

LATENCY_PERCENTILES: tuple[str, str] = ("median", "99th percentile")


class ReplicaOverview(msgspec.Struct):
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


class GroupOverview(msgspec.Struct):
    """The leader, load and size of one group, as `top` shows them."""

    group: int
    leader: str
    transfers_per_s: float | None
    accounts: int | None
    open_reservations: int | None
    silent: str
    heard_s: float | None


class RouterOverview(msgspec.Struct):
    """The address and reachability of one router, as `top` shows them."""

    address: str
    silent: str
    heard_s: float | None


class HotAccountOverview(msgspec.Struct):
    """An account that causes a large share of its group's transfers."""

    group: int
    account: str
    share_percent: int
    transfers_per_s: int


class TransactionOverview(msgspec.Struct):
    """A cross-group transaction that has not finished in every group."""

    id: str
    open_in: list[int]
    waits_for: list[int]
    age_s: int


class ReservationOverview(msgspec.Struct):
    """An open reservation and its remaining amount, as `top` shows them."""

    id: str
    debit_account: str
    credit_account: str
    ledger: str
    left: str
    age_s: int


class ClusterOverview(msgspec.Struct):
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
    groups: list[GroupOverview]
    replicas: list[ReplicaOverview]
    routers: list[RouterOverview]
    hot: list[HotAccountOverview]
    on_its_way: list[TransactionOverview]
    holds: list[ReservationOverview]
    more_open: bool
    """Whether some open cross-group transactions or reservations are not listed. The lists hold only the oldest."""
    not_told: list[str] = []
    """Names of the sections of the `top` display that are incomplete, because a request timed out or the caller is
    missing the required role.
    """


def build_overview(snapshot: ClusterSnapshot, history: MetricsHistory) -> ClusterOverview:
    """Build the cluster overview that `top` shows, from the latest snapshot and the transfer rates in `history`."""
    point = history.points[-1]
    rates = dict(zip((group.number for group in snapshot.groups), point.transfers, strict=False))
    known_rates = [rate for rate in rates.values() if rate is not None]
    open_items = snapshot.opened
    return ClusterOverview(
        time=format_timestamp(int(snapshot.at_s) * NS_PER_S),
        cluster_id=snapshot.description.cluster_id,
        silent=snapshot.outage_messages,
        transfers_per_s=sum(known_rates) if known_rates else None,
        refused_per_s=point.refused[0],
        waited_ms=dict(zip(LATENCY_PERCENTILES, point.waited, strict=True)),
        outcomes=dict(history.outcome_counts),
        groups=[_summarize_group(group, rates.get(group.number)) for group in snapshot.groups],
        replicas=[
            _summarize_replica(group, replica, history.sync_p99_ms)
            for group in snapshot.groups
            for replica in group.replicas
        ],
        routers=[
            RouterOverview(router.address, router.fault, _round_seconds(router.heard_s)) for router in snapshot.routers
        ],
        hot=sorted(_summarize_hot_accounts(snapshot), key=lambda account: -account.transfers_per_s),
        on_its_way=[_summarize_transaction(transaction) for transaction in open_items.transactions]
        if open_items
        else [],
        holds=[_summarize_reservation(reservation, snapshot) for reservation in open_items.holds] if open_items else [],
        more_open=bool(open_items and open_items.more_follow),
        not_told=list(_list_missing_sections(snapshot)),
    )


def _list_missing_sections(snapshot: ClusterSnapshot) -> Iterator[str]:
    if snapshot.heat is None:
        yield "hot accounts"
    if snapshot.opened is None:
        yield "what is open"
    else:
        yield from (f"what group {group} alone has open" for group in snapshot.opened.missing)


def _summarize_group(group: GroupStatus, rate: float | None) -> GroupOverview:
    heard_s = _round_seconds(group.heard_s)
    return GroupOverview(
        group.number, group.leader, rate, group.accounts, group.open_reservations, group.fault, heard_s
    )


def _summarize_replica(group: GroupStatus, process: ProcessStatus, syncs: dict[str, float | None]) -> ReplicaOverview:
    lag = None if process.fault or process.said is None or not group.leader else process.said.lag_records
    name = process.name.rpartition("/")[2]
    sync_ms = syncs.get(process.name)
    return ReplicaOverview(
        group.number, name, process.address, process.role, lag, sync_ms, process.fault, _round_seconds(process.heard_s)
    )


def _summarize_hot_accounts(snapshot: ClusterSnapshot) -> Iterator[HotAccountOverview]:
    for group in snapshot.heat or ():
        for account in group.accounts:
            yield HotAccountOverview(
                group.group, id_text(account.account), account.share_percent, account.transfers_per_s
            )


def _summarize_transaction(transaction: MergedTransaction) -> TransactionOverview:
    return TransactionOverview(
        id_text(transaction.own.id), transaction.open_in, transaction.waits_for, transaction.own.age_ns // NS_PER_S
    )


def _summarize_reservation(reservation: MergedReservation, snapshot: ClusterSnapshot) -> ReservationOverview:
    record = reservation.own
    ledger = next((candidate for candidate in snapshot.description.ledgers if candidate.ledger == record.ledger), None)
    code, scale = (ledger.code, ledger.scale) if ledger else (str(record.ledger), 0)
    remaining_amount = format_amount(unsigned(record.remaining), scale)
    accounts = id_text(record.debit_account), id_text(record.credit_account)
    return ReservationOverview(id_text(record.id), *accounts, code, remaining_amount, record.age_ns // NS_PER_S)


def _round_seconds(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds, 1)


# Rendering. Unresponsive processes come first, then rates, groups and the lists that may need attention.

ROWS_MAX: Final = 5
"""Number of rows shown from each list that can have thousands of entries."""
NO_METRICS_MESSAGE: Final = (
    "metrics are unavailable: they come from the routers' `metrics` addresses in cluster.yml, which --server does "
    "not provide"
)
UNKNOWN: Final = "-"


def render_overview(overview: ClusterOverview) -> RenderableType:
    """Render the overview for a terminal."""
    header = Text.assemble(("posting-engine", "bold"), f"  cluster {overview.cluster_id[:8]}  {overview.time}")
    warnings = [Text(escape_for_terminal(sentence), style="bold red") for sentence in overview.silent]
    hot_rows = [tuple(map(str, msgspec.structs.astuple(account))) for account in overview.hot]
    transaction_rows = [
        (
            transaction.id,
            _format_groups(transaction.open_in),
            _format_groups(transaction.waits_for),
            str(transaction.age_s),
        )
        for transaction in overview.on_its_way
    ]
    hold_rows = [(hold.id, f"{hold.left} {hold.ledger}", str(hold.age_s)) for hold in overview.holds]
    return RichGroup(
        header,
        *(warnings or [Text("Everything answers.", style="green")]),
        *([Text(f"Not known: {', '.join(overview.not_told)}.", style="yellow")] if overview.not_told else []),
        Text(),
        _render_rates(overview),
        Text(),
        _render_table(
            ("group", "transfers/s", "accounts", "holds", "replica", "role", "behind", "sync ms", ""),
            [_format_replica_row(overview, replica) for replica in overview.replicas],
        ),
        *_render_list("hot accounts", ("group", "account", "share %", "transfers/s"), hot_rows),
        *_render_list("on their way between groups", ("id", "open in", "waits for", "age s"), transaction_rows),
        *_render_list("reservations, oldest first", ("id", "left", "age s"), hold_rows, more_follow=overview.more_open),
    )


def _render_rates(overview: ClusterOverview) -> RenderableType:
    latencies = ", ".join(
        f"{name} {_format_number(value, 1)}{' ms' if value else ''}" for name, value in overview.waited_ms.items()
    )
    outcomes = ", ".join(f"{outcome} {count}" for outcome, count in overview.outcomes.items())
    rates = (
        f"{_format_number(overview.transfers_per_s)} transfers/s, {_format_number(overview.refused_per_s)} refused/s"
    )
    placeholder = "none yet" if overview.refused_per_s is not None else NO_METRICS_MESSAGE
    return RichGroup(Text(f"{rates}; callers wait: {latencies}"), Text(f"outcomes: {outcomes or placeholder}"))


def _format_replica_row(overview: ClusterOverview, replica: ReplicaOverview) -> Sequence[str]:
    """Format a replica's table row. Values of the entire group appear only in the row of its first replica."""
    group = next(candidate for candidate in overview.groups if candidate.group == replica.group)
    is_first = next(candidate for candidate in overview.replicas if candidate.group == replica.group) is replica
    counts = (UNKNOWN if count is None else str(count) for count in (group.accounts, group.open_reservations))
    group_cells = (str(replica.group), _format_number(group.transfers_per_s), *counts) if is_first else ("",) * 4
    age = UNKNOWN if replica.heard_s is None else format_age(int(replica.heard_s * 1000))
    lag = UNKNOWN if replica.behind is None else str(replica.behind)
    state = f"silent: {age}" if replica.silent else ""
    return (*group_cells, replica.replica, replica.role, lag, _format_number(replica.sync_ms, 1), state)


def _render_list(
    title: str, columns: Sequence[str], rows: Sequence[Sequence[str]], *, more_follow: bool = False
) -> Iterable[RenderableType]:
    """Render a titled table of the first `ROWS_MAX` rows. `more_follow` means that `rows` is itself incomplete."""
    if not rows:
        return
    overflow_note = f" ({'over ' if more_follow else ''}{len(rows) - ROWS_MAX} more)" if len(rows) > ROWS_MAX else ""
    yield from (Text(), Text(f"{title}{overflow_note}", style="bold"), _render_table(columns, rows[:ROWS_MAX]))


def _render_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        is_number = column.endswith(("/s", " s", "ms", "%", "behind", "accounts", "holds", "left"))
        table.add_column(column, justify="right" if is_number else "left", no_wrap=True)
    for row in rows:
        table.add_row(*(Text(escape_for_terminal(cell)) for cell in row))
    return table


def _format_groups(groups: Iterable[int]) -> str:
    return ", ".join(map(str, groups))


def _format_number(value: float | None, places: int = 0) -> str:
    return UNKNOWN if value is None else f"{value:,.{places}f}"


HOT_ACCOUNTS_MAX: Final = 5
OPEN_ITEMS_MAX: Final = 100
REFRESH_INTERVAL_S_DEFAULT: Final = 2.0
LINE_CHARACTERS: Final = 400
"""Line width for output that does not go to a terminal."""
SAMPLE_INTERVAL_S: Final = 1.0
"""Minimum time between the two samples that `--once` needs to compute rates."""


@click.command()
@click.option("--once", is_flag=True, help="Sample for one second, print the result and exit.")
@click.option(
    "--every",
    type=click.FloatRange(0.5, 3600),
    default=REFRESH_INTERVAL_S_DEFAULT,
    show_default=True,
    help="Seconds between refreshes.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one sample as JSON and exit.")
@server_options
def top(target: ClusterTarget, once: bool, every: float, as_json: bool) -> None:
    """Watch the cluster's load and health live.

    Shows rates, latencies, refusals, groups, hot accounts, open transactions and reservations until Ctrl-C.

    Unresponsive groups and processes are listed with the time since their last response, and the rest is still shown.
    The command then exits with INCOMPLETE.
    """
    console, history = Console(highlight=False), MetricsHistory()
    if not console.is_terminal:  # Do not wrap rows, because scripts read them line by line.
        console = Console(highlight=False, width=LINE_CHARACTERS)
    with open_poller(target) as watch:
        if once or as_json or not console.is_terminal:
            start_s = time.monotonic()
            _take_sample(watch, history)
            time.sleep(max(0.0, start_s + SAMPLE_INTERVAL_S - time.monotonic()))
            overview = _take_sample(watch, history)
            if as_json:
                print_json(msgspec.to_builtins(overview))
            else:
                console.print(render_overview(overview))
        else:
            overview = _take_sample(watch, history)
            with (
                contextlib.suppress(KeyboardInterrupt),
                Live(render_overview(overview), console=console, screen=True) as live,
            ):
                while True:
                    time.sleep(every)
                    overview = _take_sample(watch, history)
                    live.update(render_overview(overview), refresh=True)
    if overview.silent:
        count = len(overview.silent)
        message_subject = "a part of the cluster is" if count == 1 else f"{count} parts of the cluster are"
        raise EngineStopped(ExitCode.INCOMPLETE, f"{message_subject} unresponsive, so the output is incomplete")


def _take_sample(watch: ClusterPoller, history: MetricsHistory) -> ClusterOverview:
    snapshot = watch.poll(hot_accounts_max=HOT_ACCOUNTS_MAX, open_items_max=OPEN_ITEMS_MAX)
    history.add(snapshot)
    return build_overview(snapshot, history)
