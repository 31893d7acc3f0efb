"""`posting-engine reconcile`: do the groups' books explain each other?"""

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

# Whether the groups' transit balances explain each other: what is on its way, and what of it has arrived (I9).
#
# For each pair of groups and ledger the two transit balances add up to zero, but for chains that their coordinator has
# posted and one of the two has not yet: of those its balance lacks what they move between the two. Balances count
# modulo 2^128.


# Ids that callers used for two transfers which no single group knows: what `posting-engine reconcile` says of them.

REUSED_COLUMNS: Final = ("reused id", "group", "kind", "debit", "credit", "moved", "ledger")


def rows(cluster: ClusterReader, pairs: Iterable[ReusedPair]) -> list[list[str]]:
    """Return the rows of a table: two for each pair."""
    return [
        [
            id_text(one.transfer.id),
            str(one.group),
            kind_of(one),
            id_text(one.transfer.debit_account),
            id_text(one.transfer.credit_account),
            amount_text(unsigned(one.moved), cluster.scale(one.transfer.ledger)),
            cluster.code(one.transfer.ledger),
        ]
        for pair in pairs
        for one in pair
    ]


def reused_json(pair: ReusedPair) -> dict[str, object]:
    """Return the same for programs; amounts are minor units."""
    transfers = [
        {
            "group": one.group,
            "kind": kind_of(one),
            "debit_account": id_text(one.transfer.debit_account),
            "credit_account": id_text(one.transfer.credit_account),
            "ledger": one.transfer.ledger,
            "moved": unsigned(one.moved),
        }
        for one in pair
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
    """Compare the transit balances of all pairs of groups with the chains that are open between them.

    Transit is what a group's accounts paid to those of the other one, less what they got: the two add up to zero, but
    for what is on its way.

    Names the ids that callers used for two transfers which no single group knows, until one of the two is reversed.

    Ends with CHECK_FAILED where a difference is not explained or an id was used twice, with INCOMPLETE where a group
    does not answer: then only the others are compared. While transfers go on, the groups are read until they fit
    together or stand still; ends with REFUSED if neither happens.
    """
    cut = fitting_cut(cluster)
    pairs = cut.pairs
    if as_json:
        found = {
            "pairs": [_json(pair) for pair in pairs],
            "open_chains": len(cut.chains),
            "at_rest": cut.at_rest,
            "reused_ids": [reused_json(pair) for pair in cut.reused],
            "missing": [missing_json(one) for one in cut.missing.values()],
        }
        print_json(found)
    else:
        _print(cluster, cut, pairs)
    _require_explained(cluster, cut, pairs)
    require_complete(cut.missing.values())


def _print(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    if pairs:
        print_table(COLUMNS, [_row(cluster, pair) for pair in pairs], numbers=COLUMNS[1:])
    wrong = sum(1 for pair in pairs if pair.unexplained)
    unknown = sum(1 for pair in pairs if pair.unexplained is None)
    more = f"; {unknown} pairs could not be compared" if unknown else ""
    where = " in the groups that answered" if cut.missing else ""
    say(f"{len(cut.chains)} open chains{where}; {wrong} differences not explained{more}")
    if cut.reused:
        print_table(REUSED_COLUMNS, rows(cluster, cut.reused), numbers=("moved",))
    for one in cut.missing.values():
        say(f"missing: {missing_sentence(one)}")


def require_reconciled(cluster: ClusterReader) -> int:
    """Raise `EngineStopped` unless every difference between groups is explained; return how many chains are open."""
    cut = fitting_cut(cluster)
    _require_explained(cluster, cut, cut.pairs)
    require_complete(cut.missing.values())
    return len(cut.chains)


def _require_explained(cluster: ClusterReader, cut: Cut, pairs: list[PairState]) -> None:
    for found in findings(cluster, cut, pairs):
        raise found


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
