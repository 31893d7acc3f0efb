"""`posting-engine audit`: each group's trial balance and state hash."""

from typing import Final

import click

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import missing_json, missing_sentence, require_complete
from apps.common.output import json_option, print_json, print_table, say
from apps.common.trial_balance import SUMS, _difference, _sums, require_balanced
from apps.common.values import amount_text
from cli.options import with_cluster
from postingengine.amounts import signed
from postingengine.v1.admin_service_pb2 import GroupAudit, LedgerTrialBalance, UnreachableGroup

COLUMNS: Final = (
    "group",
    "ledger",
    "accounts",
    "debits",
    "credits",
    "reserved debits",
    "reserved credits",
    "difference",
)


@click.command()
@json_option
@with_cluster
def audit(cluster: ClusterReader, as_json: bool) -> None:
    """Check that the books add up: per group and ledger, debits equal credits, at one log index.

    Ends with CHECK_FAILED where they do not, with INCOMPLETE where a group does not answer.
    """
    groups = cluster.audits()
    if as_json:
        print_json([*map(_json, groups), *map(_missing_json, cluster.missing)])
    else:
        rows = [_row(cluster, group.read_at.group, one) for group in groups for one in group.trial_balances]
        print_table(COLUMNS, rows, numbers=COLUMNS[2:])
        for group in groups:
            words = "balanced" if group.balanced else "NOT BALANCED"
            place = f"group {group.read_at.group} at log index {group.read_at.log_index} of {group.replica}"
            say(f"{place}: {words}, state hash {group.state_hash.hex()}")
        for one in cluster.missing:
            say(f"missing: {missing_sentence(one)}")
    require_balanced(groups)
    require_complete(cluster.missing)


def _row(cluster: ClusterReader, group: int, one: LedgerTrialBalance) -> list[str]:
    scale, sums = cluster.scale(one.ledger), _sums(one)
    return [
        str(group),
        cluster.code(one.ledger),
        str(one.accounts),
        *(amount_text(sums[name], scale) for name in SUMS[:-1]),
        amount_text(_difference(one), scale),
    ]


def _json(group: GroupAudit) -> dict[str, object]:
    return {
        "group": group.read_at.group,
        "fault": None,
        "replica": group.replica,
        "log_index": group.read_at.log_index,
        "next_position": group.next_position,
        "balanced": group.balanced,
        "state_hash": group.state_hash.hex(),
        "ledgers": [
            {
                "ledger": one.ledger,
                "accounts": one.accounts,
                **_sums(one),
            }
            for one in group.trial_balances
        ],
        "transit": [
            {"peer_group": one.peer_group, "ledger": one.ledger, "balance": signed(one.balance)}
            for one in group.transit_balances
        ],
    }


def _missing_json(one: UnreachableGroup) -> dict[str, object]:
    """Give the keys of a group that answered, without figures."""
    return {**dict.fromkeys(_json(GroupAudit())), "ledgers": [], "transit": [], **missing_json(one)}
