"""The `audit` command, which prints each group's trial balance and state hash."""

from typing import Final

import click

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import format_unreachable_group, require_complete, unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.trial_balance import (
    TOTAL_FIELDS,
    _difference,
    _sums,
    find_closed_accounts_with_money,
    require_balanced,
)
from operations.common.values import format_amount, id_text
from operations.options.common import with_cluster
from postingengine.common.amounts import signed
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
    """Check that debits equal credits.

    Prints a trial balance for each group and ledger. Each group is read at a single log index. It also warns of
    accounts whose overdraft limit has no effect because they have no balance limit.

    Exits with CHECK_FAILED if a ledger does not balance or a closed account holds money, and with INCOMPLETE if a group
    does not respond.
    """
    groups = cluster.read_audits()
    if as_json:
        print_json([*map(_audit_to_json, groups), *map(_unreachable_group_to_json, cluster.missing)])
    else:
        rows = [
            _format_trial_balance_row(cluster, group.read_at.group, trial_balance)
            for group in groups
            for trial_balance in group.trial_balances
        ]
        print_table(COLUMNS, rows, numbers=COLUMNS[2:])
        for group in groups:
            status = "balanced" if group.balanced else "NOT BALANCED"
            source = f"group {group.read_at.group} at log index {group.read_at.log_index} of {group.replica}"
            state_hash = group.state_hash.hex() or "shown only to auditors of all ledgers"
            print_line(f"{source}: {status}, state hash {state_hash}")
        _print_unenforced_overdrafts(cluster, groups)
        for unreachable in cluster.missing:
            print_line(f"missing: {format_unreachable_group(unreachable)}")
    require_balanced(groups)
    require_complete(cluster.missing)
    _require_closed_accounts_empty(cluster, groups)


def _require_closed_accounts_empty(cluster: ClusterReader, groups: list[GroupAudit]) -> None:
    if accounts := find_closed_accounts_with_money(groups):
        # One group may have responded before an account's last payment, and another group after its closing.
        accounts &= find_closed_accounts_with_money(cluster.read_audits())
        require_complete(cluster.missing)
    if accounts:
        raise EngineStopped(
            ExitCode.CHECK_FAILED,
            f"money is locked in closed accounts: {', '.join(map(id_text, sorted(accounts)))}. If this cluster was "
            "just restored, restore the archive again with --at and a time before they were closed",
        )


def _print_unenforced_overdrafts(cluster: ClusterReader, groups: list[GroupAudit]) -> None:
    ledgers = [ledger for group in groups for ledger in group.trial_balances if ledger.unenforced_overdrafts]
    if ledgers:
        print_line(
            "warning: these accounts can spend any amount, because they have an overdraft limit but no balance limit. "
            "Replace each with a new account, or run `posting-engine accounts update ID --overdraft 0` if it needs no "
            "limit:"
        )
    for ledger in ledgers:
        for account in ledger.unenforced_overdraft_accounts:
            print_line(f"  {id_text(account)} in {cluster.code(ledger.ledger)}")
        if unlisted := ledger.unenforced_overdrafts - len(ledger.unenforced_overdraft_accounts):
            print_line(f"  and {unlisted} more in {cluster.code(ledger.ledger)}")


def _format_trial_balance_row(cluster: ClusterReader, group: int, trial_balance: LedgerTrialBalance) -> list[str]:
    scale, sums = cluster.scale(trial_balance.ledger), _sums(trial_balance)
    return [
        str(group),
        cluster.code(trial_balance.ledger),
        str(trial_balance.accounts),
        *(format_amount(sums[name], scale) for name in TOTAL_FIELDS[:-1]),
        format_amount(_difference(trial_balance), scale),
    ]


def _audit_to_json(group: GroupAudit) -> dict[str, object]:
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
                "ledger": trial_balance.ledger,
                "accounts": trial_balance.accounts,
                **_sums(trial_balance),
                "unenforced_overdrafts": trial_balance.unenforced_overdrafts,
                "unenforced_overdraft_accounts": list(map(id_text, trial_balance.unenforced_overdraft_accounts)),
            }
            for trial_balance in group.trial_balances
        ],
        "transit": [
            {"peer_group": transit.peer_group, "ledger": transit.ledger, "balance": signed(transit.balance)}
            for transit in group.transit_balances
        ],
    }


def _unreachable_group_to_json(unreachable: UnreachableGroup) -> dict[str, object]:
    """Build the JSON entry of an unreachable group. It has the same keys as other groups, with empty values."""
    return {
        **dict.fromkeys(_audit_to_json(GroupAudit())),
        "ledgers": [],
        "transit": [],
        **unreachable_group_json(unreachable),
    }
