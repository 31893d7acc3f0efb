"""The `hot`, `split` and `merge` commands, which find hot accounts and spread them across groups."""

from typing import Final

import click

from operations.common.account_reads import fetch_account_ledger
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import (
    Server,
    format_fault,
    format_unreachable_group,
    require_complete,
    unreachable_group_json,
)
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.values import NS_PER_S, format_amount, id_text
from operations.options.common import ID, with_cluster, with_server
from postingengine.common.amounts import unsigned
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    GroupHeat,
    HotAccount,
    MergeAccountRequest,
    SplitAccountRequest,
    UnreachableGroup,
)

ACCOUNTS_MAX: Final = 100
COLUMNS: Final = ("group", "account", "share %", "transfers/s", "debits", "credits", "crossing", "advice")


@click.command()
@click.option(
    "--limit",
    type=click.IntRange(1, ACCOUNTS_MAX),
    default=10,
    show_default=True,
    help="Maximum number of accounts to show per group.",
)
@json_option
@with_cluster
def hot(cluster: ClusterReader, limit: int, as_json: bool) -> None:
    """List the busiest accounts of each group.

    Each account comes with advice on whether to split it. The counts are the leader's estimates for the last window.
    `hot_accounts` in cluster.yml sets the thresholds for a hot account.

    Exits with INCOMPLETE if a group does not respond.
    """
    groups = cluster.read_hot_accounts(limit)
    if as_json:
        print_json([*map(_group_to_json, groups), *map(_unreachable_group_to_json, cluster.missing)])
    else:
        rows = [_format_hot_account_row(group, account) for group in groups for account in group.accounts]
        print_table(COLUMNS, rows, numbers=COLUMNS[2:-1])
        for group in groups:
            print_line(_format_group_summary(group))
        for unreachable in cluster.missing:
            print_line(f"missing: {format_unreachable_group(unreachable)}")
    require_complete(cluster.missing)


def _format_group_summary(group: GroupHeat) -> str:
    if group.HasField("fault"):
        return f"group {group.group}: {format_fault(group.fault)}"
    seconds = group.window_ns / NS_PER_S
    crossing_percent = 100 * group.crossing // group.transfers if group.transfers else 0
    return (
        f"group {group.group}: {group.transfers} transfers in {seconds:.1f} s, "
        f"{crossing_percent} % of them cross groups, "
        f"counted by replica {group.replica}"
    )


def _format_hot_account_row(group: GroupHeat, account: HotAccount) -> list[str]:
    numbers = (account.share_percent, account.transfers_per_s, account.debits, account.credits, account.crossing)
    return [str(group.group), id_text(account.account), *map(str, numbers), account.reason]


def _group_to_json(group: GroupHeat) -> dict[str, object]:
    return {
        "group": group.group,
        "replica": group.replica,
        "fault": format_fault(group.fault) if group.HasField("fault") else None,
        "window_ns": group.window_ns,
        "transfers": group.transfers,
        "crossing": group.crossing,
        "accounts": [_hot_account_to_json(account) for account in group.accounts],
    }


def _unreachable_group_to_json(unreachable: UnreachableGroup) -> dict[str, object]:
    """Build the JSON entry of an unreachable group. It has the same keys as other groups, with empty values."""
    return {**dict.fromkeys(_group_to_json(GroupHeat())), **unreachable_group_json(unreachable), "accounts": []}


def _hot_account_to_json(account: HotAccount) -> dict[str, object]:
    return {
        "account": id_text(account.account),
        "debits": account.debits,
        "credits": account.credits,
        "crossing": account.crossing,
        "missed_max": account.missed_max,
        "share_percent": account.share_percent,
        "transfers_per_s": account.transfers_per_s,
        "split_advised": account.split_advised,
        "reason": account.reason,
    }


@click.command()
@click.argument("account", type=ID)
@click.option(
    "--buckets",
    type=click.IntRange(0),
    help="Number of buckets. It must equal the number of groups, which is the default.",
)
@json_option
@with_server
def split(server: Server, account: bytes, buckets: int | None, as_json: bool) -> None:
    """Split a hot account into one bucket per group.

    Afterwards, each transfer with this account runs entirely in the group of the other account. A split cannot be
    undone, but `merge` moves the money back to the account's home group.
    """
    if buckets is None:
        description = server.call(server.admin.DescribeCluster, DescribeClusterRequest())
        # A group that is still being added has no slots.
        buckets = sum(bool(group.slots) for group in description.groups)
    response = server.call(server.admin.SplitAccount, SplitAccountRequest(account=account, buckets=buckets))
    if as_json:
        print_json(
            {
                "account": id_text(account),
                "epoch": response.epoch,
                "home": response.home,
                "groups": list(response.groups),
            }
        )
        return
    groups = ", ".join(map(str, response.groups))
    click.echo(f"{id_text(account)} is split: it has buckets in groups {groups}; its home is group {response.home}")


@click.command()
@click.argument("account", type=ID)
@json_option
@with_server
def merge(server: Server, account: bytes, as_json: bool) -> None:
    """Move a split account's money to its home group.

    Waits, up to --deadline, for reservations on the other buckets to end. The account stays split, so later credits
    remain in the buckets that receive them.
    """
    response = server.call(server.admin.MergeAccount, MergeAccountRequest(account=account))
    moved_amount = unsigned(response.moved)
    if as_json:
        print_json({"account": id_text(account), "home": response.home, "moved": moved_amount, "moves": response.moves})
        return
    ledger = fetch_account_ledger(server, account)
    text = f"{format_amount(moved_amount, server.scale(ledger))} {server.code(ledger)}"
    click.echo(f"{id_text(account)}: {text} were moved to its home, group {response.home}, in {response.moves} moves")
