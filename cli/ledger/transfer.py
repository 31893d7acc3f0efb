"""The `transfer` command, which shows a transfer's outcome and how each participating group processed it."""

from typing import Final

import click

from cli.ledger.annotations import change_to_json, print_changes
from cli.ledger.transfers import format_optional_id, get_flag_names, transfer_to_json
from operations.common.account_names import format_typed_id
from operations.common.connection import (
    STALE,
    Server,
    enum_value_name,
    is_group_unavailable,
    print_staleness,
    require_complete,
)
from operations.common.output import explain_outcome, json_option, print_json, print_line, print_table
from operations.common.references import format_reference
from operations.common.transfer_display import (
    chain_state_name,
    describe_condition,
    explain_unknown_reversed_amount,
    is_refused_for_unknown_reason,
    kind_name,
    list_overrides,
    outcome_name,
    requests_remaining_amount,
    reservation_state_name,
)
from operations.common.transfer_history import PayerFunds, describe_wait, funds_at_refusal, is_prepare_refusal
from operations.common.values import format_amount as amount_text
from operations.common.values import format_timestamp, id_text
from operations.options.common import ID, stale_option, with_server_to_read
from operations.options.texts import format_metadata
from postingengine import AMOUNT_ALL
from postingengine.common.amounts import signed, unsigned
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
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferFlag
from postingengine.v1.types_pb2 import Consistency, Int128, Uint128

COLUMNS: Final = (
    "when",
    "group",
    "kind",
    "step",
    "amount",
    "outcome",
    "debit balance",
    "credit balance",
    "caller",
    "transfer",
    "log index",
)


def fetch_history(
    server: Server, stored: StoredTransfer, consistency: Consistency | None
) -> GetTransferHistoryResponse:
    """Fetch a transfer's history. Raises `EngineStopped`."""
    request = GetTransferHistoryRequest(id=stored.transfer.id, consistency=consistency, with_repeats=True)
    history: GetTransferHistoryResponse = server.call(server.posting.GetTransferHistory, request)
    return history


def format_requester(stored: StoredTransfer, history: GetTransferHistoryResponse) -> str:
    """Describe who requested a transfer and when the engine first received it, or return "" if that is unknown.

    If two transfers share an id, the events of the group that stored this transfer are used.
    """
    with_caller = [event for event in history.events if event.transfer_id == stored.transfer.id and event.asked_by]
    own_events = [event for event in with_caller if event.group == stored.group] or with_caller
    if not own_events:
        return ""
    first_event = min(own_events, key=lambda event: event.asked_at)
    return f"{first_event.asked_by}, first at {format_timestamp(first_event.asked_at)}"


def format_proof_rows(history: GetTransferHistoryResponse) -> list[tuple[str, str]]:
    """Return one table row per group with arguments for the `verify` command. That command proves offline that the
    group's journal contains the transfer's history.

    Only the journal block of the group's last event is named, because each block's hash covers all earlier blocks.
    """
    last_event_by_group = {
        event.group: event for event in sorted(history.events, key=lambda event: event.log_index) if event.block_hash
    }
    return [
        (f"state hash of group {group}", f"verify --head {event.log_index}:{event.block_hash.hex()}")
        for group, event in sorted(last_event_by_group.items())
    ]


def print_history(server: Server, history: GetTransferHistoryResponse) -> None:
    """Print a transfer's history as a table, with one row per action of a group, such as reserving, deciding or
    committing.
    """
    scale = server.scale(history.transfer.transfer.ledger)
    columns: tuple[str, ...] = COLUMNS
    rows = [_format_step_row(event, scale) for event in history.events]
    if any(overrides := [", ".join(list_overrides(sum(event.flags))) for event in history.events]):
        columns = (*columns, "overrides")
        rows = [[*row, cell] for row, cell in zip(rows, overrides, strict=True)]
    if any(event.description != history.transfer.transfer.description for event in history.events):
        columns = (*columns, "description")
        rows = [[*row, event.description] for row, event in zip(rows, history.events, strict=True)]
    print_table(columns, rows, numbers=["amount", "debit balance", "credit balance", "log index"])
    for account in _find_split_accounts(server, history.transfer.transfer):
        print_line(f"{id_text(account)} is split: its balances here are those of its bucket in the group")
    for group in history.missing:
        print_line(f"missing: group {group} did not respond, so its steps are not shown")
    if history.annotation_changes:
        click.echo()
        print_changes(history.annotation_changes)


def _find_split_accounts(server: Server, transfer_fields: Transfer) -> list[bytes]:
    """Return the ids of the transfer's accounts that are split across groups, according to a stale read."""
    request = GetAccountsRequest(
        ids=sorted({transfer_fields.debit_account, transfer_fields.credit_account}), consistency=STALE
    )
    answers = server.call(server.posting.GetAccounts, request).accounts
    return [answer.state.account.id for answer in answers if ACCOUNT_FLAG_BUCKET in answer.state.account.flags]


def history_to_json(history: GetTransferHistoryResponse) -> dict[str, object]:
    """Convert a transfer's history to JSON output, with amounts in minor units."""
    events = [_step_to_json(event) for event in history.events]
    return {
        "waits_for": list(history.waits_for),
        "history": events,
        "missing": list(history.missing),
        "annotation_changes": list(map(change_to_json, history.annotation_changes)),
    }


def _is_whole_remainder(event: TransferEvent) -> bool:
    """Return whether an event in a transfer's history applies to the entire remainder of a reservation instead of a
    stated amount.
    """
    amount = unsigned(event.amount)
    return amount == AMOUNT_ALL or (not amount and event.kind == EventKind.EVENT_KIND_RELEASE)


def _format_step_name(event: TransferEvent) -> str:
    if is_prepare_refusal(event):
        return "refused"
    if event.step == TransferStep.TRANSFER_STEP_JUDGED:
        return "validated"
    return enum_value_name(TransferStep, event.step).lower().replace("_", " ")


def _format_step_row(event: TransferEvent, scale: int) -> list[str]:
    def format_balance(field: str, value: Int128) -> str:
        return amount_text(signed(value), scale) if event.HasField(field) else ""

    return [
        format_timestamp(event.timestamp),
        str(event.group),
        enum_value_name(EventKind, event.kind),
        _format_step_name(event),
        "all" if _is_whole_remainder(event) else amount_text(unsigned(event.amount), scale),
        enum_value_name(Outcome, event.outcome),
        format_balance("debit_balance", event.debit_balance),
        format_balance("credit_balance", event.credit_balance),
        event.asked_by,
        id_text(event.transfer_id),
        str(event.log_index),
    ]


def _step_to_json(event: TransferEvent) -> dict[str, object]:
    return {
        "transfer": id_text(event.transfer_id),
        "kind": enum_value_name(EventKind, event.kind),
        "step": enum_value_name(TransferStep, event.step).lower(),
        "outcome": enum_value_name(Outcome, event.outcome) or None,
        "amount": unsigned(event.amount),
        "timestamp": format_timestamp(event.timestamp),
        "group": event.group,
        "position": event.position,
        "asked_by": event.asked_by,
        "asked_at": format_timestamp(event.asked_at),
        "attempt": event.attempt,
        "debit_balance": signed(event.debit_balance) if event.HasField("debit_balance") else None,
        "credit_balance": signed(event.credit_balance) if event.HasField("credit_balance") else None,
        "log_index": event.log_index,
        "block_hash": event.block_hash.hex(),
        "description": event.description,
        "flags": [enum_value_name(TransferFlag, flag) for flag in event.flags],
    }


UNDECIDED_LABEL: Final = "none yet: it is in flight between groups"
REFUSED_REASON_UNKNOWN_LABEL: Final = "refused; the group that knows the reason did not respond"


@click.command()
@click.argument("ids", metavar="ID...", type=ID, nargs=-1, required=True)
@click.option(
    "--account",
    type=ID,
    help="An account of the transfers, so that the lookup usually needs only that account's group. The output then "
    "omits the history, and may omit other transfers with the same id. A transfer between other accounts is found too.",
)
@stale_option
@json_option
@with_server_to_read
def transfer(
    server: Server, ids: tuple[bytes, ...], account: bytes | None, consistency: Consistency | None, as_json: bool
) -> None:
    """Show transfers by id, with their history.

    Prints each transfer's request, outcome and remaining amount, followed by the steps that each group took.

    Exits with REFUSED if nothing is stored under an id. The transfer may still arrive, so resend it only with that id.
    Exits with INCOMPLETE if a group does not respond.
    """
    request = GetTransfersRequest(ids=ids, consistency=consistency, account=account)
    response = server.call(server.posting.GetTransfers, request)
    answers = list(response.transfers)
    # Fall back to what the available groups know.
    if any(is_group_unavailable(answer.fault) for answer in answers):
        request.consistency.CopyFrom(STALE)
        answers = list(server.call(server.posting.GetTransfers, request).transfers)
    stored_transfers = [
        record for answer in answers if answer.HasField("stored") for record in (answer.stored, *answer.duplicates)
    ]
    histories = [None if account else fetch_history(server, record, consistency) for record in stored_transfers]
    funds = [
        funds_at_refusal(server, record, history, consistency) if history else None
        for record, history in zip(stored_transfers, histories, strict=True)
    ]
    details = zip(stored_transfers, histories, funds, strict=True)
    if as_json:
        print_json(
            [
                transfer_to_json(record)
                | {"payer_then": payer_funds._asdict() if payer_funds else None}
                | (history_to_json(history) if history else {})
                for record, history, payer_funds in details
            ]
        )
    else:
        for index, (record, history, payer_funds) in enumerate(details):
            if index:
                click.echo()
            rows = _format_transfer_rows(server, record, payer_funds)
            if history:
                rows += [("caller", format_requester(record, history)), ("waits for", describe_wait(record, history))]
                rows += format_proof_rows(history)
            print_table(["transfer", id_text(record.transfer.id)], [row for row in rows if row[1]])
            if history:
                click.echo()
                print_history(server, history)
        print_staleness(response.read_at)
    for transfer_id, answer in zip(ids, answers, strict=True):
        if answer.HasField("fault"):
            raise server.build_item_error(f"transfer {format_typed_id(transfer_id)}", answer.fault)
    missing_groups = sorted({group for history in histories if history for group in history.missing})
    require_complete([UnreachableGroup(group=group) for group in missing_groups])


def _format_transfer_rows(
    server: Server, stored: StoredTransfer, payer_funds: PayerFunds | None
) -> list[tuple[str, str]]:
    """Return (label, value) rows that describe a transfer. The caller omits rows with an empty value."""
    request, reservation_state = stored.transfer, reservation_state_name(stored)
    label_by_kind = {"RELEASE": "given back", "ADJUST": "adjusted to"}
    moved_label = "held" if reservation_state else label_by_kind.get(kind_name(stored), "moved")

    def format_units(value: int) -> str:
        return f"{amount_text(value, server.scale(request.ledger))} {server.code(request.ledger)}"

    def format_amount(value: Uint128) -> str:
        return format_units(unsigned(value))

    parties_and_amounts = [
        ("kind", kind_name(stored)),
        ("debit", id_text(request.debit_account)),
        ("credit", id_text(request.credit_account)),
        ("amount", "all that was left" if requests_remaining_amount(request) else format_amount(request.amount)),
        (moved_label, format_amount(stored.moved) if stored.outcome else ""),
    ]
    if condition := describe_condition(stored, format_units):
        parties_and_amounts = [("kind", "CONDITION"), ("account", id_text(request.debit_account)), ("needs", condition)]
    outcome, chain_state = outcome_name(stored), chain_state_name(stored).lower()
    outcome_text = outcome or (
        REFUSED_REASON_UNKNOWN_LABEL if is_refused_for_unknown_reason(stored) else UNDECIDED_LABEL
    )
    funds = ""
    if payer_funds:
        funds = f"{format_units(payer_funds.balance)}, of which {format_units(payer_funds.held)} was held"
    refunded = format_amount(stored.reversed) if unsigned(stored.reversed) else explain_unknown_reversed_amount(stored)
    return [
        ("outcome", "RESERVED" if reservation_state and outcome == "POSTED" else outcome_text),
        ("which means", "" if outcome in ("", "POSTED") else explain_outcome(stored.outcome)),
        ("payer then had", funds),
        *parties_and_amounts,
        ("reversed", refunded),
        ("adjusted to", format_amount(stored.adjusted_amount) if stored.HasField("adjusted_amount") else ""),
        ("reservation", reservation_state.lower()),
        ("committed", format_amount(stored.committed) if reservation_state and stored.HasField("committed") else ""),
        ("given back", format_amount(stored.given_back) if stored.HasField("given_back") else ""),
        ("left", format_amount(stored.remaining) if reservation_state else ""),
        ("follows", format_optional_id(request.followed)),
        ("flags", ", ".join(get_flag_names(stored))),
        ("booked" if stored.outcome else "requested", format_timestamp(stored.timestamp)),
        ("value date", format_timestamp(request.effective_at)),
        ("reference", format_reference(request)),
        ("description", request.description),
        ("metadata", format_metadata(request.metadata)),
        ("annotations", format_metadata(stored.annotations)),
        ("annotations version", str(stored.annotations_version or "")),
        ("redacted", "yes: its description, metadata and annotations were removed" if stored.redacted else ""),
        ("code", str(request.code or "")),
        ("chain", chain_state and f"{chain_state}, of which this is leg {stored.leg + 1}"),
    ]
