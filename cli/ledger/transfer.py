"""The `transfer` command, which shows a transfer's outcome and the steps that each group took."""

from typing import Final

import click
import grpc

from apps.common.connection import STALE, Server, name_of, names_missing_group, require_complete, say_age, status_code
from apps.common.output import json_option, print_json, print_table, say
from apps.common.references import reference_of
from apps.common.transfer_display import (
    asks_for_all,
    chain_of,
    is_refused_somewhere,
    kind_of,
    outcome_of,
    reservation_of,
    reversed_not_told,
)
from apps.common.transfer_history import Funds, funds_at_refusal, refuses, waits_text
from apps.common.values import amount_text, id_text, time_text
from cli.ledger.transfers import flags_of, id_if_any, transfer_json
from cli.options import ID, as_typed, meaning_of, stale_option, with_server_to_read
from engine.exit_codes import EngineStopped
from postingengine import AMOUNT_ALL
from postingengine.amounts import signed, unsigned
from postingengine.v1.account_pb2 import ACCOUNT_FLAG_BUCKET
from postingengine.v1.admin_service_pb2 import UnreachableGroup
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import (
    GetTransferHistoryRequest,
    GetTransferHistoryResponse,
    TransferEvent,
    TransferStep,
)
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import (
    GetAccountsRequest,
    GetTransfersRequest,
)
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer
from postingengine.v1.types_pb2 import Consistency, Int128, Uint128

OLDER: Final = grpc.StatusCode.UNIMPLEMENTED
"""The gRPC status that an older server returns for an RPC that it does not have."""
COLUMNS: Final = (
    "when",
    "group",
    "kind",
    "step",
    "amount",
    "outcome",
    "debit balance",
    "credit balance",
    "asked by",
    "transfer",
    "log index",
)


def life_of(server: Server, one: StoredTransfer, consistency: Consistency | None) -> GetTransferHistoryResponse | None:
    """Fetch a transfer's history, or return None if the server is too old to provide it."""
    request = GetTransferHistoryRequest(id=one.transfer.id, consistency=consistency, with_repeats=True)
    try:
        history: GetTransferHistoryResponse = server.ask(server.posting.GetTransferHistory, request)
        return history
    except EngineStopped as error:
        if isinstance(error.__cause__, grpc.RpcError) and status_code(error.__cause__) is OLDER:
            return None
        raise


def asked_text(one: StoredTransfer, life: GetTransferHistoryResponse) -> str:
    """Describe who requested a transfer and when the engine first received it, or return "" if that is unknown.

    If two transfers share an id, the events of the group that stored this transfer are used.
    """
    with_caller = [event for event in life.events if event.transfer_id == one.transfer.id and event.asked_by]
    own_events = [event for event in with_caller if event.group == one.group] or with_caller
    if not own_events:
        return ""
    first = min(own_events, key=lambda event: event.asked_at)
    return f"{first.asked_by}, first at {time_text(first.asked_at)}"


def proofs(life: GetTransferHistoryResponse) -> list[tuple[str, str]]:
    """Return a table row per group with the `verify` arguments that prove the transfer's steps offline.

    The last block is enough, because each journal block's hash covers all earlier blocks.
    """
    last_event_by_group = {
        event.group: event for event in sorted(life.events, key=lambda event: event.log_index) if event.block_hash
    }
    return [
        (f"proof of group {group}", f"verify --head {event.log_index}:{event.block_hash.hex()}")
        for group, event in sorted(last_event_by_group.items())
    ]


def print_life(server: Server, life: GetTransferHistoryResponse) -> None:
    """Print a transfer's history as a table with one row per step."""
    scale = server.scale(life.transfer.transfer.ledger)
    columns: tuple[str, ...] = COLUMNS
    rows = [_row(event, scale) for event in life.events]
    if any(event.description != life.transfer.transfer.description for event in life.events):
        columns = (*COLUMNS, "description")
        rows = [[*row, event.description] for row, event in zip(rows, life.events, strict=True)]
    print_table(columns, rows, numbers=["amount", "debit balance", "credit balance", "log index"])
    for account in _split_among(server, life.transfer.transfer):
        say(f"{id_text(account)} is split: its balances here are those of its bucket in the group")
    for group in life.missing:
        say(f"missing: group {group} does not answer; what it did is not shown")


def _split_among(server: Server, one: Transfer) -> list[bytes]:
    """Return the ids of the transfer's accounts that are split, according to a stale read."""
    request = GetAccountsRequest(ids=sorted({one.debit_account, one.credit_account}), consistency=STALE)
    answers = server.ask(server.posting.GetAccounts, request).accounts
    return [answer.state.account.id for answer in answers if ACCOUNT_FLAG_BUCKET in answer.state.account.flags]


def life_json(life: GetTransferHistoryResponse) -> dict[str, object]:
    """Convert a transfer's history to JSON output, with amounts in minor units."""
    events = [_json(event) for event in life.events]
    return {"waits_for": list(life.waits_for), "history": events, "missing": list(life.missing)}


def _is_of_all(one: TransferEvent) -> bool:
    """Return whether a step applies to the whole remainder of a reservation instead of a stated amount."""
    amount = unsigned(one.amount)
    return amount == AMOUNT_ALL or (not amount and one.kind == EventKind.EVENT_KIND_RELEASE)


def _row(one: TransferEvent, scale: int) -> list[str]:
    def format_balance(field: str, value: Int128) -> str:
        return amount_text(signed(value), scale) if one.HasField(field) else ""

    return [
        time_text(one.timestamp),
        str(one.group),
        name_of(EventKind, one.kind),
        "refused" if refuses(one) else name_of(TransferStep, one.step).lower().replace("_", " "),
        "all" if _is_of_all(one) else amount_text(unsigned(one.amount), scale),
        name_of(Outcome, one.outcome),
        format_balance("debit_balance", one.debit_balance),
        format_balance("credit_balance", one.credit_balance),
        one.asked_by,
        id_text(one.transfer_id),
        str(one.log_index),
    ]


def _json(one: TransferEvent) -> dict[str, object]:
    return {
        "transfer": id_text(one.transfer_id),
        "kind": name_of(EventKind, one.kind),
        "step": name_of(TransferStep, one.step).lower(),
        "outcome": name_of(Outcome, one.outcome) or None,
        "amount": unsigned(one.amount),
        "timestamp": time_text(one.timestamp),
        "group": one.group,
        "position": one.position,
        "asked_by": one.asked_by,
        "asked_at": time_text(one.asked_at),
        "attempt": one.attempt,
        "debit_balance": signed(one.debit_balance) if one.HasField("debit_balance") else None,
        "credit_balance": signed(one.credit_balance) if one.HasField("credit_balance") else None,
        "log_index": one.log_index,
        "block_hash": one.block_hash.hex(),
        "description": one.description,
    }


NOT_DECIDED: Final = "none yet: it is on its way between groups"
NOT_TOLD: Final = "refused; the group that knows why does not answer"


@click.command()
@click.argument("ids", metavar="ID...", type=ID, nargs=-1, required=True)
@stale_option
@json_option
@with_server_to_read
def transfer(server: Server, ids: tuple[bytes, ...], consistency: Consistency | None, as_json: bool) -> None:
    """Show transfers by id, with their history.

    Prints each transfer's request, outcome and remaining amount, followed by the steps that each group took.

    Exits with REFUSED if nothing is stored under an id, which means that the transfer never arrived and can be posted.
    Exits with INCOMPLETE if a group does not respond.
    """
    request = GetTransfersRequest(ids=ids, consistency=consistency)
    response = server.ask(server.posting.GetTransfers, request)
    answers = list(response.transfers)
    # Fall back to what the available groups know.
    if any(names_missing_group(answer.fault) for answer in answers):
        answers = list(
            server.ask(server.posting.GetTransfers, GetTransfersRequest(ids=ids, consistency=STALE)).transfers
        )
    stored = [
        record for answer in answers if answer.HasField("stored") for record in (answer.stored, *answer.duplicates)
    ]
    histories = [life_of(server, record, consistency) for record in stored]
    funds = [
        funds_at_refusal(server, record, history, consistency) if history else None
        for record, history in zip(stored, histories, strict=True)
    ]
    if as_json:
        details = zip(stored, histories, funds, strict=True)
        print_json(
            [
                transfer_json(record)
                | {"payer_then": payer_funds._asdict() if payer_funds else None}
                | (life_json(history) if history else {})
                for record, history, payer_funds in details
            ]
        )
    else:
        for number, (record, history, payer_funds) in enumerate(zip(stored, histories, funds, strict=True)):
            if number:
                click.echo()
            history_rows = list[tuple[str, str]]()
            if history:
                history_rows = [
                    ("asked by", asked_text(record, history)),
                    ("waits for", waits_text(record, history)),
                    *proofs(history),
                ]
            rows = [row for row in (*_rows(server, record, payer_funds), *history_rows) if row[1]]
            print_table(["transfer", id_text(record.transfer.id)], rows)
            if history:
                click.echo()
                print_life(server, history)
        say_age(response.read_at)
    for transfer_id, answer in zip(ids, answers, strict=True):
        if answer.HasField("fault"):
            raise server.not_told(f"transfer {as_typed(transfer_id)}", answer.fault)
    missing = sorted({group for history in histories if history for group in history.missing})
    require_complete([UnreachableGroup(group=group) for group in missing])


def _rows(server: Server, one: StoredTransfer, had: Funds | None) -> list[tuple[str, str]]:
    """Return (label, value) rows that describe a transfer. The caller omits rows with an empty value."""
    request, reservation_state = one.transfer, reservation_of(one)
    moved_label = "held" if reservation_state else "given back" if kind_of(one) == "RELEASE" else "moved"

    def format_units(value: int) -> str:
        return f"{amount_text(value, server.scale(request.ledger))} {server.code(request.ledger)}"

    def format_amount(value: Uint128) -> str:
        return format_units(unsigned(value))

    return [
        (
            "outcome",
            "RESERVED"
            if reservation_state and outcome_of(one) == "POSTED"
            else outcome_of(one) or (NOT_TOLD if is_refused_somewhere(one) else NOT_DECIDED),
        ),
        ("which means", "" if outcome_of(one) in ("", "POSTED") else meaning_of(one.outcome)),
        ("payer then had", f"{format_units(had.balance)}, of which {format_units(had.held)} was held" if had else ""),
        ("kind", kind_of(one)),
        ("debit", id_text(request.debit_account)),
        ("credit", id_text(request.credit_account)),
        ("amount", "all that was left" if asks_for_all(request) else format_amount(request.amount)),
        (moved_label, format_amount(one.moved) if one.outcome else ""),
        ("reversed", format_amount(one.reversed) if unsigned(one.reversed) else reversed_not_told(one)),
        ("reservation", reservation_state.lower()),
        ("committed", format_amount(one.committed) if reservation_state and one.HasField("committed") else ""),
        ("given back", format_amount(one.given_back) if one.HasField("given_back") else ""),
        ("left", format_amount(one.remaining) if reservation_state else ""),
        ("follows", id_if_any(request.followed)),
        ("flags", ", ".join(flags_of(one))),
        ("booked" if one.outcome else "asked for", time_text(one.timestamp)),
        ("effective", time_text(request.effective_at)),
        ("reference", reference_of(request)),
        ("description", request.description),
        ("code", str(request.code or "")),
        ("chain", f"{chain_of(one).lower()}, of which this is leg {one.leg + 1}" if chain_of(one) else ""),
    ]
