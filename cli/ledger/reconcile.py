"""The `reconcile` command, which checks that the transit balances of all groups agree (invariant I9).

For each ledger and pair of groups, the two transit balances must sum to zero. The only exception is a cross-group
transaction that its coordinator has posted but one of the two groups has not yet applied. Balances are compared modulo
2^128.

The command also reports ids that callers used for two transfers in different groups, which no single group can detect.
"""

from collections.abc import Iterable
from typing import Final

import click

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import missing_json, missing_sentence, require_complete
from apps.common.output import json_option, print_json, print_table, say
from apps.common.reconciliation import Cut, PairState, ReusedPair, findings, fitting_cut
from apps.common.transfer_display import kind_of
from apps.common.values import amount_text, id_text
from cli.options import with_cluster
from postingengine.amounts import unsigned

REUSED_COLUMNS: Final = ("reused id", "group", "kind", "debit", "credit", "moved", "ledger")


def rows(cluster: ClusterReader, pairs: Iterable[ReusedPair]) -> list[list[str]]:
    """Format two table rows for each pair of transfers that share an id."""
    return [
        [
            id_text(stored.transfer.id),
            str(stored.group),
            kind_of(stored),
            id_text(stored.transfer.debit_account),
            id_text(stored.transfer.credit_account),
            amount_text(unsigned(stored.moved), cluster.scale(stored.transfer.ledger)),
            cluster.code(stored.transfer.ledger),
        ]
        for pair in pairs
        for stored in pair
    ]


def reused_json(pair: ReusedPair) -> dict[str, object]:
    """Convert a pair of transfers that share an id to JSON output, with amounts in minor units."""
    transfers = [
        {
            "group": stored.group,
            "kind": kind_of(stored),
            "debit_account": id_text(stored.transfer.debit_account),
            "credit_account": id_text(stored.transfer.credit_account),
            "ledger": stored.transfer.ledger,
            "moved": unsigned(stored.moved),
        }
        for stored in pair
    ]
    return {"id": id_text(pair[0].transfer.id), "transfers": transfers}


COLUMNS: Final = (
    "ledger",
    "group",
    "transit",
    "other group",
    "its transit",
    "difference",
    "on its way",
    "undecided",
    "between buckets",
    "unexplained",
)
NOT_KNOWN: Final = "?"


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
    snapshot = fitting_cut(cluster)
    pairs = snapshot.pairs
    if as_json:
        result = {
            "pairs": [_json(pair) for pair in pairs],
            "open_chains": len(snapshot.chains),
            "at_rest": snapshot.at_rest,
            "reused_ids": [reused_json(pair) for pair in snapshot.reused],
            "missing": [missing_json(unreachable) for unreachable in snapshot.missing.values()],
        }
        print_json(result)
    else:
        _print(cluster, snapshot, pairs)
    _require_explained(cluster, snapshot, pairs)
    require_complete(snapshot.missing.values())


def _print(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    if pairs:
        print_table(COLUMNS, [_row(cluster, pair) for pair in pairs], numbers=COLUMNS[1:])
    unexplained_count = sum(1 for pair in pairs if pair.unexplained)
    uncompared_count = sum(1 for pair in pairs if pair.unexplained is None)
    suffix = f"; {uncompared_count} pairs could not be compared" if uncompared_count else ""
    scope = " in the groups that answered" if cut.missing else ""
    say(f"{len(cut.chains)} open chains{scope}; {unexplained_count} differences not explained{suffix}")
    if cut.reused:
        print_table(REUSED_COLUMNS, rows(cluster, cut.reused), numbers=("moved",))
    for unreachable in cut.missing.values():
        say(f"missing: {missing_sentence(unreachable)}")


def require_reconciled(cluster: ClusterReader) -> int:
    """Raise `EngineStopped` if the groups' transit balances disagree.

    Return the number of open cross-group transactions.
    """
    snapshot = fitting_cut(cluster)
    _require_explained(cluster, snapshot, snapshot.pairs)
    require_complete(snapshot.missing.values())
    return len(snapshot.chains)


def _require_explained(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    for error in findings(cluster, cut, pairs):
        raise error


def _row(cluster: ClusterReader, pair: PairState) -> list[str]:
    scale = cluster.scale(pair.ledger)
    return [
        cluster.code(pair.ledger),
        str(pair.groups[0]),
        _text(pair.lower, scale),
        str(pair.groups[1]),
        _text(pair.higher, scale),
        _text(pair.difference, scale),
        _text(pair.on_its_way, scale),
        _count(pair.undecided),
        _count(pair.moves),
        _text(pair.unexplained, scale),
    ]


def _text(amount: int | None, scale: int) -> str:
    return NOT_KNOWN if amount is None else amount_text(amount, scale)


def _count(chains: int | None) -> str:
    return NOT_KNOWN if chains is None else str(chains)


def _json(pair: PairState) -> dict[str, object]:
    return {**pair._asdict(), "difference": pair.difference}
