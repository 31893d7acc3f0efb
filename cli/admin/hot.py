"""`posting-engine hot`: the accounts that take most of each group's work, and which of them to split."""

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
    help="Accounts of each group at most.",
)
@json_option
@with_cluster
def hot(cluster: ClusterReader, limit: int, as_json: bool) -> None:
    """List the accounts that take most of each group's work, as its leader counted it, and what to do about them.

    The counts are estimates over the last window. hot_accounts in cluster.yml says which accounts count as hot.
    Ends with INCOMPLETE where a group does not answer.
    """
    groups = cluster.heat(limit)
    if as_json:
        print_json([*map(_json, groups), *map(_missing_json, cluster.missing)])
    else:
        print_table(COLUMNS, [_row(group, one) for group in groups for one in group.accounts], numbers=COLUMNS[2:-1])
        for group in groups:
            say(_summary(group))
        for one in cluster.missing:
            say(f"missing: {missing_sentence(one)}")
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
        "accounts": [_account_json(one) for one in group.accounts],
    }


def _missing_json(one: UnreachableGroup) -> dict[str, object]:
    """Give the keys of a group that answered, without figures."""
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


# `posting-engine split`: spread a hot account over all groups, under load and for ever.


@click.command()
@click.argument("account", type=ID)
@click.option("--buckets", type=click.IntRange(0), help="One for each group, which is the default.")
@json_option
@with_server
def split(server: Server, account: bytes, buckets: int | None, as_json: bool) -> None:
    """Split an account into one bucket in each group.

    From then on a transfer with it runs wholly in the group of its other account. A split cannot be undone; `merge`
    moves the money back to the account's home group.
    """
    if buckets is None:
        described = server.ask(server.admin.DescribeCluster, DescribeClusterRequest())
        buckets = sum(bool(one.slots) for one in described.groups)  # one that is being added has none yet
    answer = server.ask(server.admin.SplitAccount, SplitAccountRequest(account=account, buckets=buckets))
    if as_json:
        print_json(
            {
                "account": id_text(account),
                "epoch": answer.epoch,
                "home": answer.home,
                "groups": list(answer.groups),
            }
        )
        return
    groups = ", ".join(map(str, answer.groups))
    click.echo(f"{id_text(account)} is split: it has buckets in groups {groups}; its home is group {answer.home}")


# `posting-engine merge`: bring the money of a split account home.


@click.command()
@click.argument("account", type=ID)
@json_option
@with_server
def merge(server: Server, account: bytes, as_json: bool) -> None:
    """Move the money of a split account from its other buckets to its home group.

    Waits, within the deadline, for reservations there to end. The account stays split: later credits stay in the
    buckets that receive them.
    """
    answer = server.ask(server.admin.MergeAccount, MergeAccountRequest(account=account))
    moved = unsigned(answer.moved)
    if as_json:
        print_json({"account": id_text(account), "home": answer.home, "moved": moved, "moves": answer.moves})
        return
    ledger = ledger_of(server, account)
    text = f"{amount_text(moved, server.scale(ledger))} {server.code(ledger)}"
    click.echo(f"{id_text(account)}: {text} were moved to its home, group {answer.home}, in {answer.moves} moves")
