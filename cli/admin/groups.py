"""The `groups` commands, which list shard groups, add a group and analyze cross-group traffic."""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from fractions import Fraction
from functools import cache
from typing import Final, NamedTuple

import click

from cli.admin.describe import require_no_balance_error
from cli.admin.event_sample import EventSample, sample_events
from cli.admin.group_forecast import (
    Payment,
    Splits,
    can_split,
    collect_payments,
    forecast,
    list_shared_accounts,
    propose_splits,
)
from cli.cluster.up import reload_cluster
from cli.security.certs import certify_new_groups
from engine.config import DEFAULT_SHARE, ClusterConfig, count_share, group_config, parse_share
from engine.core.settings import UNKEYED_HASH_VERSION
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_file import FILE_NAME, REPLICA_NAMES, load_folder_config
from operations.common.cluster_reader import ClusterReader, build_cluster_reader, cluster_reader
from operations.common.connection import Server, require_complete
from operations.common.event_stream import translate_stream_faults
from operations.common.group_sections import add_group
from operations.common.output import (
    PROGRESS_LINE_INTERVAL_S,
    json_option,
    print_json,
    print_line,
    print_note,
    print_table,
)
from operations.common.settings_changes import build_incomplete_error
from operations.common.target import ClusterTarget
from operations.common.values import NS_PER_S, format_timestamp, id_text
from operations.local_cluster.kernels import compile_with_progress
from operations.local_cluster.up_state import LOGS_FOLDER, find_supervisor_pid
from operations.options.common import TIME, server_options, unique_ids_option, with_cluster, with_server
from postingengine import AccountFlag, AccountState, Client, EventKind, Unavailable
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    GroupDescription,
    ReadSettingsRequest,
)

# Analysis of which accounts cause cross-group transfers.


class AccountCrossingStats(NamedTuple):
    """Counts of one account's transfers that cross groups. The field names are keys of the JSON output."""

    account: bytes
    transfers: int
    """Number of transfers that involve the account."""
    crossing: int
    """Number of the account's cross-group transfers, excluding those already attributed to a counterparty that ranks
    higher in the report.
    """
    partners: int
    """Number of accounts in other groups that are counterparties in this account's cross-group transfers."""


class CrossingSummary(NamedTuple):
    """Totals for a sample of transfers, with the accounts that cause the most cross-group traffic."""

    transfers: int
    crossing: int
    accounts: list[AccountCrossingStats]
    """The accounts with the most cross-group transfers, in descending order."""


class SampledPayments(NamedTuple):
    """The recent payments from which `groups add --check` and `groups advise` derive their advice."""

    sample: EventSample
    payments: list[Payment]
    split: set[bytes]
    """The accounts that are split already."""
    candidates: set[bytes]
    """The accounts that can be split, and have too many counterparties to share a group with them."""
    names: dict[bytes, str]


def count_crossings(
    pairs: Iterable[tuple[bytes, bytes]], group_of: Callable[[bytes], int], accounts_max: int
) -> CrossingSummary:
    """Count the cross-group transfers among (debit account, credit account) pairs, and rank up to `accounts_max`
    accounts by how many they cause.
    """
    pair_counts = Counter(pairs)
    cross_group_counts = {
        pair: transfer_count for pair, transfer_count in pair_counts.items() if group_of(pair[0]) != group_of(pair[1])
    }
    ranked_accounts = list[AccountCrossingStats]()
    unattributed_counts = dict(cross_group_counts)
    totals = _sum_by_account(pair_counts)
    while unattributed_counts and len(ranked_accounts) < accounts_max:
        crossings = _sum_by_account(unattributed_counts)
        account, crossing_count = max(crossings.items(), key=lambda entry: (entry[1], totals[entry[0]], entry[0]))
        account_pairs = [pair for pair in unattributed_counts if account in pair]
        partners = {member for pair in account_pairs for member in pair} - {account}
        ranked_accounts.append(AccountCrossingStats(account, totals[account], crossing_count, len(partners)))
        for pair in account_pairs:
            del unattributed_counts[pair]
    return CrossingSummary(pair_counts.total(), sum(cross_group_counts.values()), ranked_accounts)


def _sum_by_account(pairs: Mapping[tuple[bytes, bytes], int]) -> Counter[bytes]:
    counts = Counter[bytes]()
    for pair, transfer_count in pairs.items():
        for account in set(pair):
            counts[account] += transfer_count
    return counts


HOUR_NS: Final = 3600 * NS_PER_S
ACCOUNTS_MAX: Final = 10
SAMPLE_ROWS: Final = 100_000
PAYMENT_KINDS: Final = (
    EventKind.POST,
    EventKind.RESERVE,
    EventKind.COMMIT,
    EventKind.RELEASE,
    EventKind.REVERSE,
    EventKind.ADJUST,
)
IDS_MAX: Final = 8190
POLL_INTERVAL_S: Final = 0.5
STALL_S_MAX: Final = 3600
ADVICE_TEXTS: Final = {"split": "split it", "near": "give its new counterparties its placement key"}
NUMERIC_COLUMNS: Final = ("transfers", "crossing", "with accounts")


@click.group()
def groups() -> None:
    """List, add and analyze shard groups."""


@groups.command("list")
@json_option
@with_cluster
def list_groups(cluster: ClusterReader, as_json: bool) -> None:
    """Show each group's number of accounts and slots.

    A slot is a share of the account id space, so the slots show which share of all accounts a group owns. A split
    account counts only in its home group, and system accounts do not count.
    """
    descriptions, unavailable = cluster.description.groups, {group.group for group in cluster.undescribed_groups}
    columns = ("group", "accounts", "slots")
    rows = [
        (group.group, None if group.group in unavailable else group.accounts, _count_slots(group))
        for group in descriptions
    ]
    if as_json:
        print_json([dict(zip(columns, row, strict=True)) for row in rows])
    else:
        print_table(columns, [["" if cell is None else str(cell) for cell in row] for row in rows], numbers=columns)
        for line in _describe_copies(descriptions):
            print_line(line)
    require_complete(cluster.undescribed_groups)


@groups.command()
@click.option(
    "--replicas",
    type=click.IntRange(1, len(REPLICA_NAMES)),
    help="Number of replicas in the new group. Defaults to that of the source group.",
)
@click.option(
    "--split",
    type=click.IntRange(0),
    help="Source group to take accounts from. Defaults to the group with the most accounts.",
)
@click.option(
    "--share",
    type=parse_share,
    metavar="FRACTION",
    default=str(DEFAULT_SHARE),
    show_default=True,
    help="Share of the source group's accounts that the new group takes, such as 1/3 or 0.25.",
)
@click.option(
    "--wait",
    is_flag=True,
    help="Also reload the folder's `up`, if it runs, and show the copy's progress and time left until the group has "
    "its accounts. Ctrl-C ends only the waiting.",
)
@click.option(
    "--check",
    is_flag=True,
    help="Change nothing. Report from recent payments how many would cross groups, which accounts to split, and "
    "whether the group is likely to help.",
)
@click.option(
    "--from",
    "begin",
    type=TIME,
    help="With --check, sample the payments from this time until now.  [default: an hour ago]",
)
@unique_ids_option
@json_option
@server_options
def add(
    target: ClusterTarget,
    replicas: int | None,
    split: int | None,
    share: Fraction,
    wait: bool,
    check: bool,
    begin: int | None,
    unique_ids: bool,
    as_json: bool,
) -> None:
    """Add a shard group to the running cluster.

    The new group takes over a share of the source group's accounts while both keep serving. To turn one group into
    three equal ones, add a group with `--share 1/3`, and then another with the default. A group cannot be removed, so
    run this command with `--check` first.

    This command adds the group to the folder's cluster.yml with ports on this machine. Edit the addresses if the
    replicas run elsewhere. Then run `posting-engine up --reload`. Without `up`, give every router and node the new
    file, send each the signal SIGUSR1, and start the new group's nodes. The group takes over its accounts after every
    process knows about it.
    """
    if not check and (begin is not None or as_json):
        raise click.UsageError("--from and --json apply only to the forecast: pass --check too, or omit them")
    config = load_folder_config(target.folder)
    with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
        source = _choose_source_group(config, cluster, split)
        has_unique_ids = cluster.description.unique_ids
        misses_keys = len(config.groups) == 1 and cluster.description.placement_hash == UNKEYED_HASH_VERSION
    if check:
        if misses_keys:
            print_note("this forecast ignores placement keys: run `posting-engine route-chains` to use them")
        with target.connect() as server:
            _print_forecast(server, begin, (source, len(config.groups), share), as_json=as_json)
        return
    if misses_keys and wait:
        problem = "this cluster would never use placement keys, so no group was added"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: run `posting-engine route-chains` first, or omit --wait")
    if misses_keys:
        print_line("run `posting-engine route-chains` before the reload, or this cluster will never use placement keys")
    replicas = replicas or len(group_config(config, source).replicas)
    group = add_group(target.folder / FILE_NAME, source, replicas, share, unique_ids=unique_ids)
    portion = "half" if share == DEFAULT_SHARE else share
    print_line(
        f"group {group} is in {target.folder / FILE_NAME}, and will take over {portion} of group {source}'s accounts"
    )
    if not has_unique_ids and load_folder_config(target.folder).unique_ids:
        print_line("the file now has `unique_ids: true`, so that a reused transfer id is rejected in every group")
    elif not has_unique_ids:
        print_note("without `unique_ids: true` in that file, two different transfers under one id can both post")
    certify_new_groups(config, target.folder)
    if wait:
        _reload_and_wait(target, group)
        return
    print_line(f"now run `posting-engine up --reload --folder {target.folder}`")
    print_line(f"`posting-engine groups list --folder {target.folder}` shows the progress and the time left")


def _print_forecast(server: Server, begin: int | None, change: tuple[int, int, Fraction], *, as_json: bool) -> None:
    """Forecast a change, which is a source group, a new group and a share. Raises `EngineStopped`."""
    sample, payments, split, candidates, names = _sample_payments(server, begin, SAMPLE_ROWS)
    require_complete(sample.unavailable)
    placements = _build_group_lookup(server), _build_group_lookup(server, change)
    result = forecast(payments, split, candidates, placements, change)
    if as_json:
        print_json(
            {**result.to_json(), "split": _list_splits(result.now, result.added, names), "sample": sample.to_json()}
        )
        return
    print_line(sample.describe())
    stages = [("as the accounts are", result.now.before, result.added.before)]
    if result.added.accounts:
        stages.append(("after the splits below", result.split_without_group, result.added.after))
    rows = [
        (
            name,
            *(f"{stage.crossing / max(1, len(payments)):.0%}" for stage in traffic),
            f"{result.estimate_gain(after_splits=index > 0):.2f}",
        )
        for index, (name, *traffic) in enumerate(stages)
    ]
    columns = [f"of {len(payments)} payments", "cross groups", "with the new group", f"its gain for group {change[0]}"]
    print_table(columns, rows, numbers=columns[1:])
    _print_splits(result.now, result.added)
    print_line(result.describe_verdict())


def _list_splits(now: Splits, added: Splits, names: Mapping[bytes, str]) -> list[dict[str, object]]:
    """Describe the accounts to split, starting with those that need no new group."""
    return [
        {"account": id_text(account), "name": names.get(account, ""), "payments": count, "now": account in now.accounts}
        for account, count in (now.accounts | added.accounts).items()
    ]


def _print_splits(now: Splits, added: Splits) -> None:
    rows = [
        (str(entry["account"]), str(entry["payments"]), "now" if entry["now"] else "after adding the group")
        for entry in _list_splits(now, added, {})
    ]
    if rows:
        print_table(["account", "payments", "split it"], rows[:ACCOUNTS_MAX], numbers=["payments"])
    if len(rows) > ACCOUNTS_MAX:
        print_line(f"--json lists all {len(rows)} accounts to split")
    if now.accounts:
        print_line(now.describe())


def _reload_and_wait(target: ClusterTarget, group: int) -> None:
    """Have the new group started, and print its progress until it has accounts.

    Raises `EngineStopped` if the copy stalls, or if the cutover finds that the groups do not balance.
    """
    if find_supervisor_pid(target.folder / LOGS_FOLDER) is None:
        print_line("now give every router and node the new file, send each SIGUSR1, and start the new group's nodes")
    else:
        reload_cluster(target.folder)
    printed_lines, printed_s = list[str](), time.monotonic() - PROGRESS_LINE_INTERVAL_S
    while time.monotonic() - printed_s < STALL_S_MAX:
        with cluster_reader(target.server, target.folder, target.deadline, target.credentials()) as cluster:
            descriptions = [description for description in cluster.description.groups if description.group == group]
        require_no_balance_error(descriptions)
        if any(map(_count_slots, descriptions)):
            print_line(f"group {group} has taken over its accounts")
            return
        lines = _describe_copies(descriptions)
        if lines != printed_lines and time.monotonic() - printed_s >= PROGRESS_LINE_INTERVAL_S:
            printed_lines, printed_s = lines, time.monotonic()
            for line in lines:
                print_note(line)
        time.sleep(POLL_INTERVAL_S)
    problem = f"group {group} has reported no progress for {STALL_S_MAX} s, but it is still being added"
    raise EngineStopped(ExitCode.INCOMPLETE, f"{problem}: see its nodes' logs, and follow it with `groups list`")


def _describe_copies(descriptions: Iterable[GroupDescription]) -> list[str]:
    return [
        f"replica {replica.replica} of group {group.group} {replica.copying}"
        for group in descriptions
        for replica in group.replicas
        if replica.copying
    ]


@groups.command()
@click.option(
    "--from", "begin", type=TIME, help="Sample the transfers from this time until now.  [default: an hour ago]"
)
@click.option(
    "--transfers",
    "most",
    type=click.IntRange(1),
    default=SAMPLE_ROWS,
    show_default=True,
    help="Size of the sample, in journal rows. A transfer within one group is one row.",
)
@json_option
@with_server
def advise(server: Server, begin: int | None, most: int, as_json: bool) -> None:
    """Find accounts that cause cross-group transfers.

    A cross-group transfer costs more than a local one. Existing accounts cannot move, but new accounts share a group if
    their ids have the same placement key. An account with many counterparties should be split instead.
    """
    sample, payments, split, candidates, names = _sample_payments(server, begin, most)
    group_of, group_count = _build_group_lookup(server), len(build_cluster_reader(server).description.groups)
    splits = propose_splits(payments, split, candidates, group_of, group_count)
    pairs = [(bytes(event.debit), bytes(event.credit)) for event in sample.events]
    # The transfers of a split account stay within one group.
    summary = count_crossings(filter(split.isdisjoint, pairs), group_of, ACCOUNTS_MAX)._replace(transfers=len(pairs))
    advice = {stats: "split" if stats.account in splits.accounts else "near" for stats in summary.accounts}
    if as_json:
        accounts = [
            {**stats._asdict(), "account": id_text(stats.account), "name": names.get(stats.account, ""), "advice": kind}
            for stats, kind in advice.items()
        ]
        to_split = {"split": _list_splits(splits, splits, names), "split_gain_max": splits.gain}
        print_json({**summary._asdict(), "accounts": accounts, **to_split, "sample": sample.to_json()})
    else:
        print_line(sample.describe())
        rows = [(id_text(stats.account), *map(str, stats[1:]), ADVICE_TEXTS[kind]) for stats, kind in advice.items()]
        print_table(["account", "transfers", "crossing", "with accounts", "advice"], rows, numbers=NUMERIC_COLUMNS)
        print_line(
            f"of {summary.transfers} transfers since {format_timestamp(sample.begin_ns)}, {summary.crossing} "
            "were between accounts that live in different groups now"
        )
        _print_splits(splits, splits)
    require_complete(sample.unavailable)


def _sample_payments(server: Server, begin_ns: int | None, rows_max: int) -> SampledPayments:
    """Sample the payments since `begin_ns`, which defaults to an hour ago. Raises `EngineStopped`."""
    begin_ns = time.time_ns() - HOUR_NS if begin_ns is None else begin_ns
    with translate_stream_faults(server), server.build_client() as client:
        cluster = build_cluster_reader(server).wait_for_slow_groups()
        sample = sample_events(client, cluster, begin_ns, PAYMENT_KINDS, rows_max)
        payments = collect_payments(sample.events)
        counts = Counter(account for payment in payments for account in payment)
        states = _read_accounts(client, [account for account, _ in counts.most_common(IDS_MAX)])
    split = {bytes(state.id) for state in states if AccountFlag.BUCKET in state.flags}
    candidates = {bytes(state.id) for state in states if can_split(state)}.intersection(list_shared_accounts(payments))
    return SampledPayments(sample, payments, split, candidates, {bytes(state.id): state.name for state in states})


def _read_accounts(client: Client, ids: Sequence[bytes]) -> list[AccountState]:
    """Return the states of those accounts that exist. Raises `EngineStopped`."""
    try:
        return [state for state in (client.accounts(ids) if ids else ()) if state is not None]
    except Unavailable as fault:
        raise EngineStopped(
            ExitCode.UNREACHABLE,
            f"cannot determine which accounts are split: {fault}; check the cluster with `posting-engine describe`, "
            "and run this again",
        ) from fault


def _build_group_lookup(server: Server, change: tuple[int, int, Fraction] | None = None) -> Callable[[bytes], int]:
    """Return a function that maps an account id to its group, now or after a source has given a new group a share."""
    compile_with_progress()
    from engine.core.placement import compute_account_slot

    response = server.call(server.admin.ReadSettings, ReadSettingsRequest())
    settings = {setting.name: setting.value for setting in response.settings}
    seed, placement_hash = int(settings["hash_seed"]), int(settings["placement_hash"])
    cluster = server.call(server.admin.DescribeCluster, DescribeClusterRequest())
    slot_ranges = [
        (description.group, slot_range) for description in cluster.groups for slot_range in description.slots
    ]
    owners = {slot: group for group, slot_range in slot_ranges for slot in range(slot_range.first, slot_range.last + 1)}
    if change is not None:  # A cutover moves the source's highest slots.
        source, new_group, share = change
        slots = sorted((slot for slot, group in owners.items() if group == source), reverse=True)
        owners |= dict.fromkeys(slots[: count_share(len(slots), share)], new_group)
    return cache(lambda account: owners.get(compute_account_slot(account, seed, placement_hash), -1))


def _choose_source_group(config: ClusterConfig, cluster: ClusterReader, requested_group: int | None) -> int:
    """Return the group from which a new group will take its accounts.

    Raises `EngineStopped` if no group can be added now.
    """
    descriptions_by_group = {group.group: group for group in cluster.description.groups}
    if cluster.undescribed_groups:
        raise build_incomplete_error("no group was added", cluster.undescribed_groups)
    if cluster.description.cluster_id != config.cluster_id:
        raise EngineStopped(
            ExitCode.CLUSTER_MISMATCH,
            "the server belongs to another cluster than the folder's cluster.yml: correct --server or --folder",
        )
    if not config.routers:
        message = "a cluster with several groups needs a router: add a router to cluster.yml, and connect callers to it"
        raise EngineStopped(ExitCode.REFUSED, message)
    if config.standby is not None:
        raise EngineStopped(ExitCode.REFUSED, "a group cannot be added to a standby: promote the standby first")
    empty_groups = [
        group.group
        for group in config.groups
        if group.group not in descriptions_by_group or not descriptions_by_group[group.group].slots
    ]
    if empty_groups:
        message = (
            f"group {empty_groups[0]} of cluster.yml has no accounts yet, so it is still being added: wait until "
            "`groups list` shows its slots"
        )
        raise EngineStopped(ExitCode.REFUSED, message)
    if requested_group is None:
        return max(descriptions_by_group.values(), key=lambda group: group.accounts).group
    if requested_group not in descriptions_by_group:
        group_list = ", ".join(map(str, descriptions_by_group))
        raise EngineStopped(ExitCode.USAGE, f"the cluster has no group {requested_group}; it has {group_list}")
    return requested_group


def _count_slots(group: GroupDescription) -> int:
    return sum(slot_range.last - slot_range.first + 1 for slot_range in group.slots)
