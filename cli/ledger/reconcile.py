"""The `reconcile` command, which checks that the transit balances of all groups agree (invariant I9).

For each ledger and pair of groups, the two transit balances must sum to zero. The only exception is a cross-group
transaction that its coordinator has posted but one of the two groups has not yet applied. Balances are compared modulo
2^128.

The command also reports ids that callers used for two transfers in different groups, which no single group can detect.
"""

from collections.abc import Iterable
from typing import Final

import click

from operations.common.cluster_reader import ClusterReader
from operations.common.connection import format_unreachable_group, require_complete, unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.reconciliation import (
    AuditSnapshot,
    GroupPairBalance,
    ReusedIdPair,
    _require_explained,
    read_consistent_audit,
)
from operations.common.transfer_display import kind_name
from operations.common.values import format_amount, id_text
from operations.options.common import with_cluster
from postingengine.common.amounts import unsigned
from postingengine.v1.transfer_pb2 import StoredTransfer

REUSED_COLUMNS: Final = ("reused id", "group", "kind", "debit", "credit", "moved", "ledger")


def format_reused_id_rows(cluster: ClusterReader, pairs: Iterable[ReusedIdPair]) -> list[list[str]]:
    """Format two table rows for each pair of transfers that share an id."""
    return [_format_reused_id_row(cluster, stored) for pair in pairs for stored in pair]


def _format_reused_id_row(cluster: ClusterReader, stored: StoredTransfer) -> list[str]:
    request = stored.transfer
    accounts = id_text(request.debit_account), id_text(request.credit_account)
    moved = format_amount(unsigned(stored.moved), cluster.scale(request.ledger))
    return [id_text(request.id), str(stored.group), kind_name(stored), *accounts, moved, cluster.code(request.ledger)]


def reused_id_to_json(pair: ReusedIdPair) -> dict[str, object]:
    """Convert a pair of transfers that share an id to JSON output, with amounts in minor units."""
    transfers = [
        {
            "group": stored_transfer.group,
            "kind": kind_name(stored_transfer),
            "debit_account": id_text(stored_transfer.transfer.debit_account),
            "credit_account": id_text(stored_transfer.transfer.credit_account),
            "ledger": stored_transfer.transfer.ledger,
            "moved": unsigned(stored_transfer.moved),
        }
        for stored_transfer in pair
    ]
    return {"id": id_text(pair[0].transfer.id), "transfers": transfers}


COLUMNS: Final = (
    "ledger",
    "group",
    "transit",
    "other group",
    "its transit",
    "difference",
    "in flight",
    "undecided",
    "between buckets",
    "unexplained",
)
UNKNOWN_CELL: Final = "?"


@click.command()
@json_option
@with_cluster
def reconcile(cluster: ClusterReader, as_json: bool) -> None:
    """Check that the groups agree with each other.

    A group's transit balance is what its accounts paid to another group's accounts, minus what they received. The
    transit balances of two groups must sum to zero, apart from open cross-group transactions.

    The command also lists each id that callers used for two transfers in different groups, until one of the two is
    reversed.

    Exits with CHECK_FAILED if a difference is unexplained or an id was used twice. Exits with INCOMPLETE if a group
    does not respond; the other groups are still compared. Under traffic, the groups are reread until their balances
    agree or stop changing, and the command exits with REFUSED if neither happens.
    """
    snapshot = read_consistent_audit(cluster)
    pairs = snapshot.pairs
    if as_json:
        result = {
            "pairs": [_pair_to_json(pair) for pair in pairs],
            "open_chains": len(snapshot.chains),
            "at_rest": snapshot.at_rest,
            "reused_ids": [reused_id_to_json(pair) for pair in snapshot.reused],
            "missing": [unreachable_group_json(unreachable) for unreachable in snapshot.missing.values()],
        }
        print_json(result)
    else:
        _print_reconciliation(cluster, snapshot, pairs)
    _require_explained(cluster, snapshot, pairs)
    require_complete(snapshot.missing.values())


def _print_reconciliation(cluster: ClusterReader, snapshot: AuditSnapshot, pairs: list[GroupPairBalance]) -> None:
    if pairs:
        print_table(COLUMNS, [_format_pair_row(cluster, pair) for pair in pairs], numbers=COLUMNS[1:])
    unexplained_count = sum(1 for pair in pairs if pair.unexplained)
    uncompared_count = sum(1 for pair in pairs if pair.unexplained is None)
    suffix = f"; {uncompared_count} pairs could not be compared" if uncompared_count else ""
    scope = " in the groups that responded" if snapshot.missing else ""
    open_count = len(snapshot.chains)
    print_line(
        f"{open_count} open cross-group transactions{scope}; {unexplained_count} unexplained differences{suffix}"
    )
    if snapshot.reused:
        print_table(REUSED_COLUMNS, format_reused_id_rows(cluster, snapshot.reused), numbers=("moved",))
    for unreachable in snapshot.missing.values():
        print_line(f"missing: {format_unreachable_group(unreachable)}")


def _format_pair_row(cluster: ClusterReader, pair: GroupPairBalance) -> list[str]:
    scale = cluster.scale(pair.ledger)
    return [
        cluster.code(pair.ledger),
        str(pair.groups[0]),
        _format_amount(pair.lower, scale),
        str(pair.groups[1]),
        _format_amount(pair.higher, scale),
        _format_amount(pair.difference, scale),
        _format_amount(pair.on_its_way, scale),
        _format_count(pair.undecided),
        _format_count(pair.moves),
        _format_amount(pair.unexplained, scale),
    ]


def _format_amount(amount: int | None, scale: int) -> str:
    return UNKNOWN_CELL if amount is None else format_amount(amount, scale)


def _format_count(count: int | None) -> str:
    return UNKNOWN_CELL if count is None else str(count)


def _pair_to_json(pair: GroupPairBalance) -> dict[str, object]:
    return {**pair._asdict(), "difference": pair.difference}
