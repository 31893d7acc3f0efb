"""The `hot`, `split` and `merge` commands, which find hot accounts and spread them across groups."""

from typing import Final

import click

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import Server, fault_sentence, missing_json, missing_sentence, require_complete
from apps.common.output import json_option, print_json, print_table, say
from apps.common.values import NS_PER_S, amount_text, id_text
from cli.ledger.accounts import ledger_of
from cli.options import ID, with_cluster, with_server
from postingengine.amounts import unsigned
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
    groups = cluster.heat(limit)
    if as_json:
        print_json([*map(_json, groups), *map(_missing_json, cluster.missing)])
    else:
        print_table(
            COLUMNS, [_row(group, account) for group in groups for account in group.accounts], numbers=COLUMNS[2:-1]
        )
        for group in groups:
            say(_summary(group))
        for unreachable in cluster.missing:
            say(f"missing: {missing_sentence(unreachable)}")
    require_complete(cluster.missing)


def _summary(group: GroupHeat) -> str:
    if group.HasField("fault"):
        return f"group {group.group}: {fault_sentence(group.fault)}"
    seconds = group.window_ns / NS_PER_S
    crossing = 100 * group.crossing // group.transfers if group.transfers else 0
    return (
        f"group {group.group}: {group.transfers} transfers in {seconds:.1f} s, {crossing} % of them cross groups, "
        f"counted by replica {group.replica}"
    )


def _row(group: GroupHeat, one: HotAccount) -> list[str]:
    numbers = (one.share_percent, one.transfers_per_s, one.debits, one.credits, one.crossing)
    return [str(group.group), id_text(one.account), *map(str, numbers), one.reason]


def _json(group: GroupHeat) -> dict[str, object]:
    return {
        "group": group.group,
        "replica": group.replica,
        "fault": fault_sentence(group.fault) if group.HasField("fault") else None,
        "window_ns": group.window_ns,
        "transfers": group.transfers,
        "crossing": group.crossing,
        "accounts": [_account_json(account) for account in group.accounts],
    }


def _missing_json(one: UnreachableGroup) -> dict[str, object]:
    """Build the JSON entry of an unreachable group. It has the same keys as other groups, with empty values."""
    return {**dict.fromkeys(_json(GroupHeat())), **missing_json(one), "accounts": []}


def _account_json(one: HotAccount) -> dict[str, object]:
    return {
        "account": id_text(one.account),
        "debits": one.debits,
        "credits": one.credits,
        "crossing": one.crossing,
        "missed_max": one.missed_max,
        "share_percent": one.share_percent,
        "transfers_per_s": one.transfers_per_s,
        "split_advised": one.split_advised,
        "reason": one.reason,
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
        description = server.ask(server.admin.DescribeCluster, DescribeClusterRequest())
        # A group that is still being added has no slots.
        buckets = sum(bool(group.slots) for group in description.groups)
    response = server.ask(server.admin.SplitAccount, SplitAccountRequest(account=account, buckets=buckets))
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
    response = server.ask(server.admin.MergeAccount, MergeAccountRequest(account=account))
    moved = unsigned(response.moved)
    if as_json:
        print_json({"account": id_text(account), "home": response.home, "moved": moved, "moves": response.moves})
        return
    ledger = ledger_of(server, account)
    text = f"{amount_text(moved, server.scale(ledger))} {server.code(ledger)}"
    click.echo(f"{id_text(account)}: {text} were moved to its home, group {response.home}, in {response.moves} moves")
