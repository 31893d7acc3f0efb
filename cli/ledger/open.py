"""The `open` and `reservations` commands, which list open reservations and cross-group transactions."""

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
"""Amount shown for a commit that takes whatever remains of its reservation."""


@click.command(name="open")
@click.option(
    "--limit", type=click.IntRange(1), default=1000, show_default=True, help="Maximum number of entries to show."
)
@json_option
@with_cluster
def open_reservations(cluster: ClusterReader, limit: int, as_json: bool) -> None:
    """List open reservations and cross-group transfers.

    Entries are listed oldest first, and each reservation shows its remaining amount. Exits with INCOMPLETE if a group
    does not respond.

    `pending` is an alias of `open`.
    """
    open_items = cluster.open(limit)
    if open_items.more_follow:
        say_more(limit)
    if as_json:
        missing = [{"missing": missing_json(unreachable)} for unreachable in cluster.missing]
        entries = [
            *map(_chain_json, transactions_of(open_items.chains)),
            *map(_json, holds_of(open_items.reservations)),
        ]
        print_json([*marked(entries, more_follow=open_items.more_follow), *missing])
    else:
        if open_items.chains:
            rows = [
                row for transaction in transactions_of(open_items.chains) for row in _chain_rows(cluster, transaction)
            ]
            legs = [leg for transaction in transactions_of(open_items.chains) for leg in transaction.own.legs]
            print_table(*with_descriptions(CHAIN_COLUMNS, rows, legs), numbers=["amount", "age s"])
        if open_items.reservations:
            reservations = list(holds_of(open_items.reservations))
            rows = [_row(cluster, reservation) for reservation in reservations]
            table = with_descriptions(RESERVATION_COLUMNS, rows, [reservation.own for reservation in reservations])
            print_table(*table, numbers=["amount", "committed", "left", "age s"])
        if not open_items.chains and not open_items.reservations:
            say("Nothing is open in the groups that answered." if cluster.missing else "Nothing is open.")
        for unreachable in cluster.missing:
            say(f"missing: {missing_sentence(unreachable)}")
    require_complete(cluster.missing)


def _row(cluster: ClusterReader, held: Hold) -> list[str]:
    record, scale = held.own, cluster.scale(held.own.ledger)
    return [
        id_text(record.id),
        id_text(record.debit_account),
        id_text(record.credit_account),
        cluster.code(record.ledger),
        amount_text(unsigned(record.amount), scale),
        amount_text(committed_of(record), scale),
        amount_text(unsigned(record.remaining), scale),
        _numbers(held.groups),
        str(record.age_ns // NS_PER_S),
        _expiry(record),
        str(record.code),
        reference_of(record),
    ]


def _expiry(one: OpenReservation) -> str:
    if is_over(one):
        return f"{time_text(one.deadline)}: over, once group {one.decider} has told group {one.group}"
    return time_text(one.deadline) or "never"


def _chain_rows(cluster: ClusterReader, transaction: Transaction) -> list[list[str]]:
    """Format one table row per leg. Values that apply to the whole transaction appear only in the first row."""
    record = transaction.own
    is_bucket_move = is_move(record)
    shared_cells = [
        str(record.decider),
        DECISIONS[transaction.state],
        _numbers(transaction.open_in),
        _numbers(transaction.waits_for),
        str(record.age_ns // NS_PER_S),
    ]
    rows = [
        _leg_row(cluster, leg, "between buckets" if is_bucket_move else name_of(TransferKind, leg.kind).lower())
        for leg in record.legs
    ]
    return [
        [*row, *(shared_cells if not number else [""] * len(shared_cells)), str(leg.code), reference_of(leg)]
        for number, (row, leg) in enumerate(zip(rows, record.legs, strict=True))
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
    record = held.own
    return {
        "id": id_text(record.id),
        "debit_account": id_text(record.debit_account),
        "credit_account": id_text(record.credit_account),
        "ledger": record.ledger,
        "amount": unsigned(record.amount),
        "committed": committed_of(record),
        "remaining": unsigned(record.remaining),
        "timestamp": time_text(record.timestamp),
        "deadline": time_text(record.deadline),
        "is_over": is_over(record),
        "age_ns": record.age_ns,
        "group": record.group,
        "groups": held.groups,
        "decider": record.decider,
        "position": record.position,
        "code": record.code,
        **texts_json(record),
    }


def _chain_json(transaction: Transaction) -> dict[str, object]:
    record, state = transaction.own, transaction.state
    return {
        "chain": id_text(record.id),
        "group": record.group,
        "decider": record.decider,
        "decision": name_of(ChainState, state) or None,
        "groups": list(record.groups),
        "open_in": transaction.open_in,
        "waits_for": transaction.waits_for,
        "timestamp": time_text(record.timestamp),
        "deadline": time_text(record.deadline),
        "age_ns": record.age_ns,
        "position": record.position,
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
            for leg in record.legs
        ],
    }


COLUMNS = ("reservation", "debit", "credit", "amount", "left", "ledger", "made", "expires", "reference", "code")


@click.command()
@click.argument("account", type=ID)
@click.option(
    "--limit", type=click.IntRange(1), default=1000, show_default=True, help="Maximum number of reservations to show."
)
@stale_option
@json_option
@with_server_to_read
def holds(server: Server, account: bytes, limit: int, consistency: Consistency | None, as_json: bool) -> None:
    """List an account's open reservations.

    Reservations on both the debit and the credit side are listed, oldest first. `reservations` is an alias of `holds`.
    """
    request = ListTransfersRequest(account=account, open_holds=True, consistency=consistency)
    reservations, more_follow, read_at = found_transfers(server, request, limit)
    if more_follow:
        say_more(limit)
    if as_json:
        print_json(
            marked(
                [transfer_json(reservation) for reservation in reservations], more_follow=more_follow, read_at=read_at
            )
        )
        return
    if reservations:
        table = with_descriptions(
            COLUMNS,
            [_hold_row(server, reservation) for reservation in reservations],
            [reservation.transfer for reservation in reservations],
        )
        print_table(*table, numbers=["amount", "left"])
    else:
        say("Nothing is reserved on this account.")
    say_age(read_at)


def _hold_row(server: Server, one: StoredTransfer) -> list[str]:
    transfer, scale = one.transfer, server.scale(one.transfer.ledger)
    return [
        id_text(transfer.id),
        id_text(transfer.debit_account),
        id_text(transfer.credit_account),
        amount_text(unsigned(one.moved), scale),
        amount_text(unsigned(one.remaining), scale),
        server.code(transfer.ledger),
        time_text(one.timestamp),
        time_text(one.timestamp + transfer.timeout_s * NS_PER_S) if transfer.timeout_s else "never",
        reference_of(transfer),
        str(transfer.code or ""),
    ]
