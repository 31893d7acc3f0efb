"""The `open` and `reservations` commands, which list open reservations and cross-group transactions."""

from collections.abc import Iterable, Sequence
from typing import Final

import click

from cli.ledger.transfers import fetch_transfers, transfer_to_json
from engine.core.cross_group.suspended_deadlines import SUSPENDED_DEADLINE_NS
from engine.core.formats.records import AMOUNT_ALL
from operations.common.cluster_reader import (
    DECISIONS,
    ClusterReader,
    MergedReservation,
    MergedTransaction,
    committed_amount,
    is_past_deadline,
    merge_reservations,
    merge_transactions,
)
from operations.common.connection import (
    Server,
    enum_value_name,
    format_unreachable_group,
    mark_last_entry,
    print_staleness,
    require_complete,
    unreachable_group_json,
    warn_truncated,
)
from operations.common.output import add_optional_columns, json_option, print_json, print_line, print_table
from operations.common.reconciliation import is_bucket_move as is_move
from operations.common.references import format_reference
from operations.common.transfer_display import display_amount, expiry_time_ns
from operations.common.values import NS_PER_S, format_amount, format_timestamp, id_text
from operations.options.common import ID, limit_option, stale_option, with_cluster, with_server_to_read
from operations.options.texts import add_description_column, format_metadata, text_fields_to_json
from postingengine.common.amounts import unsigned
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
TRANSACTION_COLUMNS: Final = (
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
ALL_REMAINING_LABEL: Final = "all left"
"""Amount shown for a commit that takes whatever remains of its reservation."""


@click.command(name="open")
@limit_option("entries")
@json_option
@with_cluster
def open_reservations(cluster: ClusterReader, limit: int, as_json: bool) -> None:
    """List open reservations and cross-group transfers.

    Entries are listed oldest first, and each reservation shows its remaining amount. Exits with INCOMPLETE if a group
    does not respond.

    `pending` is an alias of `open`.
    """
    open_items = cluster.list_open(limit)
    if open_items.more_follow:
        warn_truncated(limit)
    transactions = merge_transactions(open_items.chains)
    reservations = list(merge_reservations(open_items.reservations))
    if as_json:
        missing_groups = [{"missing": unreachable_group_json(unreachable)} for unreachable in cluster.missing]
        entries = [*map(_transaction_to_json, transactions), *map(_reservation_to_json, reservations)]
        print_json([*mark_last_entry(entries, more_follow=open_items.more_follow), *missing_groups])
    else:
        if transactions:
            rows = [row for transaction in transactions for row in _format_transaction_rows(cluster, transaction)]
            legs = [leg for transaction in transactions for leg in transaction.own.legs]
            print_table(*add_description_column(TRANSACTION_COLUMNS, rows, legs), numbers=["amount", "age s"])
        if reservations:
            rows = [_format_reservation_row(cluster, reservation) for reservation in reservations]
            records = [reservation.own for reservation in reservations]
            table = add_description_column(*_add_annotation_column(RESERVATION_COLUMNS, rows, records), records)
            print_table(*table, numbers=["amount", "committed", "left", "age s"])
        if not transactions and not reservations:
            print_line("Nothing is open in the groups that answered." if cluster.missing else "Nothing is open.")
        for unreachable in cluster.missing:
            print_line(f"missing: {format_unreachable_group(unreachable)}")
    require_complete(cluster.missing)


def _format_reservation_row(cluster: ClusterReader, reservation: MergedReservation) -> list[str]:
    record, scale = reservation.own, cluster.scale(reservation.own.ledger)
    return [
        id_text(record.id),
        id_text(record.debit_account),
        id_text(record.credit_account),
        cluster.code(record.ledger),
        format_amount(unsigned(record.amount), scale),
        format_amount(committed_amount(record), scale),
        format_amount(unsigned(record.remaining), scale),
        _format_groups(reservation.groups),
        str(record.age_ns // NS_PER_S),
        _format_expiry(record),
        str(record.code),
        format_reference(record),
    ]


def _format_expiry(reservation: OpenReservation) -> str:
    if reservation.deadline == SUSPENDED_DEADLINE_NS:
        return f"by the time of group {reservation.decider}"
    if is_past_deadline(reservation):
        return (
            f"{format_timestamp(reservation.deadline)}: over, once group {reservation.decider} has told "
            f"group {reservation.group}"
        )
    return format_timestamp(reservation.deadline) or "never"


def _format_transaction_rows(cluster: ClusterReader, transaction: MergedTransaction) -> list[list[str]]:
    """Format one table row per transfer of a cross-group transaction.

    Values that apply to the entire transaction appear only in the first row.
    """
    record = transaction.own
    is_bucket_move = is_move(record)
    shared_cells = [
        str(record.decider),
        DECISIONS[transaction.state],
        _format_groups(transaction.open_in),
        _format_groups(transaction.waits_for),
        str(record.age_ns // NS_PER_S),
    ]
    rows = [
        _format_leg_row(
            cluster, leg, "between buckets" if is_bucket_move else enum_value_name(TransferKind, leg.kind).lower()
        )
        for leg in record.legs
    ]
    return [
        [*row, *(shared_cells if not leg_index else [""] * len(shared_cells)), str(leg.code), format_reference(leg)]
        for leg_index, (row, leg) in enumerate(zip(rows, record.legs, strict=True))
    ]


def _format_leg_row(cluster: ClusterReader, leg: OpenLeg, kind: str) -> list[str]:
    amount = unsigned(leg.amount)
    return [
        id_text(leg.id),
        "condition" if leg.is_condition else kind,
        id_text(leg.debit_account),
        id_text(leg.credit_account),
        cluster.code(leg.ledger),
        ALL_REMAINING_LABEL if amount == AMOUNT_ALL else format_amount(amount, cluster.scale(leg.ledger)),
        f"{leg.debit_group} - {leg.credit_group}",
    ]


def _format_groups(groups: Iterable[int]) -> str:
    return ", ".join(map(str, groups))


def _reservation_to_json(reservation: MergedReservation) -> dict[str, object]:
    record = reservation.own
    return {
        "id": id_text(record.id),
        "debit_account": id_text(record.debit_account),
        "credit_account": id_text(record.credit_account),
        "ledger": record.ledger,
        "amount": unsigned(record.amount),
        "committed": committed_amount(record),
        "remaining": unsigned(record.remaining),
        "timestamp": format_timestamp(record.timestamp),
        "deadline": format_timestamp(record.deadline),
        "is_over": is_past_deadline(record),
        "age_ns": record.age_ns,
        "group": record.group,
        "groups": reservation.groups,
        "decider": record.decider,
        "position": record.position,
        "code": record.code,
        **text_fields_to_json(record),
        **({"annotations": dict(sorted(record.annotations.items()))} if record.annotations else {}),
    }


def _transaction_to_json(transaction: MergedTransaction) -> dict[str, object]:
    record, state = transaction.own, transaction.state
    return {
        "chain": id_text(record.id),
        "group": record.group,
        "decider": record.decider,
        "decision": enum_value_name(ChainState, state) or None,
        "groups": list(record.groups),
        "open_in": transaction.open_in,
        "waits_for": transaction.waits_for,
        "timestamp": format_timestamp(record.timestamp),
        "deadline": format_timestamp(record.deadline),
        "age_ns": record.age_ns,
        "position": record.position,
        "legs": [
            {
                "id": id_text(leg.id),
                "kind": enum_value_name(TransferKind, leg.kind),
                "debit_account": id_text(leg.debit_account),
                "credit_account": id_text(leg.credit_account),
                "ledger": leg.ledger,
                "amount": unsigned(leg.amount),
                "debit_group": leg.debit_group,
                "credit_group": leg.credit_group,
                "code": leg.code,
                **text_fields_to_json(leg),
            }
            for leg in record.legs
        ],
    }


ACCOUNT_RESERVATION_COLUMNS = (
    "reservation",
    "debit",
    "credit",
    "amount",
    "left",
    "ledger",
    "made",
    "expires",
    "reference",
    "code",
)


@click.command()
@click.argument("account", type=ID)
@limit_option("reservations")
@stale_option
@json_option
@with_server_to_read
def holds(server: Server, account: bytes, limit: int, consistency: Consistency | None, as_json: bool) -> None:
    """List an account's open reservations.

    Reservations on both the debit and the credit side are listed, oldest first. `reservations` is an alias of `holds`.
    """
    request = ListTransfersRequest(account=account, open_holds=True, consistency=consistency)
    reservations, more_follow, read_at = fetch_transfers(server, request, limit)
    if more_follow:
        warn_truncated(limit)
    if as_json:
        print_json(mark_last_entry(list(map(transfer_to_json, reservations)), more_follow=more_follow, read_at=read_at))
        return
    if reservations:
        rows = [_format_account_reservation_row(server, reservation) for reservation in reservations]
        table = add_description_column(
            *_add_annotation_column(ACCOUNT_RESERVATION_COLUMNS, rows, reservations),
            [reservation.transfer for reservation in reservations],
        )
        print_table(*table, numbers=["amount", "left"])
    else:
        print_line("Nothing is reserved on this account.")
    print_staleness(read_at)


def _add_annotation_column(
    columns: Sequence[str], rows: list[list[str]], reservations: Sequence[StoredTransfer | OpenReservation]
) -> tuple[Sequence[str], list[list[str]]]:
    """Return a table with the reservations' annotations as a further column, if any reservation has one."""
    cells = [format_metadata(reservation.annotations) for reservation in reservations]
    return add_optional_columns(columns, rows, {"annotations": cells})


def _format_account_reservation_row(server: Server, stored: StoredTransfer) -> list[str]:
    transfer, scale = stored.transfer, server.scale(stored.transfer.ledger)
    return [
        id_text(transfer.id),
        id_text(transfer.debit_account),
        id_text(transfer.credit_account),
        format_amount(display_amount(stored), scale),
        format_amount(unsigned(stored.remaining), scale),
        server.code(transfer.ledger),
        format_timestamp(stored.timestamp),
        format_timestamp(expiry_time_ns(stored)) or "never",
        format_reference(transfer),
        str(transfer.code or ""),
    ]
