"""`posting-engine open`: what holds funds: transfers between groups that are on their way, and reservations."""

from collections.abc import Iterable
from typing import Final

import click

from apps.common.cluster_reader import (
    DECISIONS,
    ClusterReader,
    Hold,
    Transaction,
    committed_of,
    holds_of,
    is_over,
    transactions_of,
)
from apps.common.connection import (
    Server,
    marked,
    missing_json,
    missing_sentence,
    name_of,
    require_complete,
    say_age,
    say_more,
)
from apps.common.output import json_option, print_json, print_table, say
from apps.common.reconciliation import is_move
from apps.common.references import reference_of
from apps.common.values import NS_PER_S, amount_text, id_text, time_text
from cli.ledger.transfers import found_transfers, transfer_json
from cli.options import ID, stale_option, with_cluster, with_server_to_read
from cli.texts import texts_json, with_descriptions
from engine.core.records import AMOUNT_ALL
from postingengine.amounts import unsigned
from postingengine.v1.admin_service_pb2 import OpenLeg, OpenReservation
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.transfer_pb2 import ChainState, StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import Consistency

RESERVATION_COLUMNS: Final = (
    "reservation",
    "debit",
    "credit",
    "ledger",
    "amount",
    "committed",
    "left",
    "groups",
    "age s",
    "expires",
    "code",
    "reference",
)
CHAIN_COLUMNS: Final = (
    "transfer between groups",
    "kind",
    "debit",
    "credit",
    "ledger",
    "amount",
    "from - to",
    "decided by",
    "decision",
    "open in",
    "waits for",
    "age s",
    "code",
    "reference",
)
ALL: Final = "all left"
"""Of a COMMIT that takes whatever its reservation has when it is decided."""


@click.command(name="open")
@click.option("--limit", type=click.IntRange(1), default=1000, show_default=True, help="Entries at most.")
@json_option
@with_cluster
def open_reservations(cluster: ClusterReader, limit: int, as_json: bool) -> None:
    """List what is open, oldest first: transfers on their way between groups, reservations with what is left of them.

    Ends with INCOMPLETE where a group does not answer.
    """
    found = cluster.open(limit)
    if found.more_follow:
        say_more(limit)
    if as_json:
        missing = [{"missing": missing_json(one)} for one in cluster.missing]
        told = [*map(_chain_json, transactions_of(found.chains)), *map(_json, holds_of(found.reservations))]
        print_json([*marked(told, more_follow=found.more_follow), *missing])
    else:
        if found.chains:
            rows = [row for one in transactions_of(found.chains) for row in _chain_rows(cluster, one)]
            legs = [leg for one in transactions_of(found.chains) for leg in one.own.legs]
            print_table(*with_descriptions(CHAIN_COLUMNS, rows, legs), numbers=["amount", "age s"])
        if found.reservations:
            held = list(holds_of(found.reservations))
            rows = [_row(cluster, one) for one in held]
            shown = with_descriptions(RESERVATION_COLUMNS, rows, [one.own for one in held])
            print_table(*shown, numbers=["amount", "committed", "left", "age s"])
        if not found.chains and not found.reservations:
            say("Nothing is open in the groups that answered." if cluster.missing else "Nothing is open.")
        for one in cluster.missing:
            say(f"missing: {missing_sentence(one)}")
    require_complete(cluster.missing)


def _row(cluster: ClusterReader, held: Hold) -> list[str]:
    one, scale = held.own, cluster.scale(held.own.ledger)
    return [
        id_text(one.id),
        id_text(one.debit_account),
        id_text(one.credit_account),
        cluster.code(one.ledger),
        amount_text(unsigned(one.amount), scale),
        amount_text(committed_of(one), scale),
        amount_text(unsigned(one.remaining), scale),
        _numbers(held.groups),
        str(one.age_ns // NS_PER_S),
        _expiry(one),
        str(one.code),
        reference_of(one),
    ]


def _expiry(one: OpenReservation) -> str:
    if is_over(one):
        return f"{time_text(one.deadline)}: over, once group {one.decider} has told group {one.group}"
    return time_text(one.deadline) or "never"


def _chain_rows(cluster: ClusterReader, transaction: Transaction) -> list[list[str]]:
    """Write one row for each leg; what is true of all stands in the first."""
    chain = transaction.own
    ours = is_move(chain)
    whole = [
        str(chain.decider),
        DECISIONS[transaction.state],
        _numbers(transaction.open_in),
        _numbers(transaction.waits_for),
        str(chain.age_ns // NS_PER_S),
    ]
    rows = [
        _leg_row(cluster, leg, "between buckets" if ours else name_of(TransferKind, leg.kind).lower())
        for leg in chain.legs
    ]
    return [
        [*row, *(whole if not number else [""] * len(whole)), str(leg.code), reference_of(leg)]
        for number, (row, leg) in enumerate(zip(rows, chain.legs, strict=True))
    ]


def _leg_row(cluster: ClusterReader, leg: OpenLeg, kind: str) -> list[str]:
    amount = unsigned(leg.amount)
    return [
        id_text(leg.id),
        kind,
        id_text(leg.debit_account),
        id_text(leg.credit_account),
        cluster.code(leg.ledger),
        ALL if amount == AMOUNT_ALL else amount_text(amount, cluster.scale(leg.ledger)),
        f"{leg.debit_group} - {leg.credit_group}",
    ]


def _numbers(groups: Iterable[int]) -> str:
    return ", ".join(map(str, groups))


def _json(held: Hold) -> dict[str, object]:
    one = held.own
    return {
        "id": id_text(one.id),
        "debit_account": id_text(one.debit_account),
        "credit_account": id_text(one.credit_account),
        "ledger": one.ledger,
        "amount": unsigned(one.amount),
        "committed": committed_of(one),
        "remaining": unsigned(one.remaining),
        "timestamp": time_text(one.timestamp),
        "deadline": time_text(one.deadline),
        "is_over": is_over(one),
        "age_ns": one.age_ns,
        "group": one.group,
        "groups": held.groups,
        "decider": one.decider,
        "position": one.position,
        "code": one.code,
        **texts_json(one),
    }


def _chain_json(transaction: Transaction) -> dict[str, object]:
    one, state = transaction.own, transaction.state
    return {
        "chain": id_text(one.id),
        "group": one.group,
        "decider": one.decider,
        "decision": name_of(ChainState, state) or None,
        "groups": list(one.groups),
        "open_in": transaction.open_in,
        "waits_for": transaction.waits_for,
        "timestamp": time_text(one.timestamp),
        "deadline": time_text(one.deadline),
        "age_ns": one.age_ns,
        "position": one.position,
        "legs": [
            {
                "id": id_text(leg.id),
                "kind": name_of(TransferKind, leg.kind),
                "debit_account": id_text(leg.debit_account),
                "credit_account": id_text(leg.credit_account),
                "ledger": leg.ledger,
                "amount": unsigned(leg.amount),
                "debit_group": leg.debit_group,
                "credit_group": leg.credit_group,
                "code": leg.code,
                **texts_json(leg),
            }
            for leg in one.legs
        ],
    }


# `posting-engine holds`: an account's open reservations.

COLUMNS = ("reservation", "debit", "credit", "amount", "left", "ledger", "made", "expires", "reference", "code")


@click.command()
@click.argument("account", type=ID)
@click.option("--limit", type=click.IntRange(1), default=1000, show_default=True, help="Reservations at most.")
@stale_option
@json_option
@with_server_to_read
def holds(server: Server, account: bytes, limit: int, consistency: Consistency | None, as_json: bool) -> None:
    """Show what is reserved on an account, on either side, oldest first."""
    request = ListTransfersRequest(account=account, open_holds=True, consistency=consistency)
    found, more_follow, read_at = found_transfers(server, request, limit)
    if more_follow:
        say_more(limit)
    if as_json:
        print_json(marked([transfer_json(one) for one in found], more_follow=more_follow, read_at=read_at))
        return
    if found:
        shown = with_descriptions(COLUMNS, [_hold_row(server, one) for one in found], [one.transfer for one in found])
        print_table(*shown, numbers=["amount", "left"])
    else:
        say("Nothing is reserved on this account.")
    say_age(read_at)


def _hold_row(server: Server, one: StoredTransfer) -> list[str]:
    asked, scale = one.transfer, server.scale(one.transfer.ledger)
    return [
        id_text(asked.id),
        id_text(asked.debit_account),
        id_text(asked.credit_account),
        amount_text(unsigned(one.moved), scale),
        amount_text(unsigned(one.remaining), scale),
        server.code(asked.ledger),
        time_text(one.timestamp),
        time_text(one.timestamp + asked.timeout_s * NS_PER_S) if asked.timeout_s else "never",
        reference_of(asked),
        str(asked.code or ""),
    ]
