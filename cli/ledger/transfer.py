"""`posting-engine transfer`: what became of transfers, and how."""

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

# The life of a transfer as commands show it: what each group did, who asked, what followed.

OLDER: Final = grpc.StatusCode.UNIMPLEMENTED
"""What a server says that lacks the call."""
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
    """Return the life of a transfer; None where the server is of a version that does not tell it."""
    request = GetTransferHistoryRequest(id=one.transfer.id, consistency=consistency, with_repeats=True)
    try:
        found: GetTransferHistoryResponse = server.ask(server.posting.GetTransferHistory, request)
        return found
    except EngineStopped as stopped:
        if isinstance(stopped.__cause__, grpc.RpcError) and status_code(stopped.__cause__) is OLDER:
            return None
        raise


def asked_text(one: StoredTransfer, life: GetTransferHistoryResponse) -> str:
    """Return who asked for a transfer, and when the engine first heard of it; empty where that is not known. Of two
    with one id, each group that has stored one knows its own."""
    named = [event for event in life.events if event.transfer_id == one.transfer.id and event.asked_by]
    own = [event for event in named if event.group == one.group] or named
    if not own:
        return ""
    first = min(own, key=lambda one: one.asked_at)
    return f"{first.asked_by}, first at {time_text(first.asked_at)}"


def proofs(life: GetTransferHistoryResponse) -> list[tuple[str, str]]:
    """Return, by group, what proves its part offline: each block of a journal vouches for all before it."""
    last = {one.group: one for one in sorted(life.events, key=lambda one: one.log_index) if one.block_hash}
    return [
        (f"proof of group {group}", f"verify --head {one.log_index}:{one.block_hash.hex()}")
        for group, one in sorted(last.items())
    ]


def print_life(server: Server, life: GetTransferHistoryResponse) -> None:
    """Print one line for each step."""
    scale = server.scale(life.transfer.transfer.ledger)
    columns: tuple[str, ...] = COLUMNS
    rows = [_row(one, scale) for one in life.events]
    if any(one.description != life.transfer.transfer.description for one in life.events):
        columns = (*COLUMNS, "description")
        rows = [[*row, one.description] for row, one in zip(rows, life.events, strict=True)]
    print_table(columns, rows, numbers=["amount", "debit balance", "credit balance", "log index"])
    for account in _split_among(server, life.transfer.transfer):
        say(f"{id_text(account)} is split: its balances here are those of its bucket in the group")
    for group in life.missing:
        say(f"missing: group {group} does not answer; what it did is not shown")


def _split_among(server: Server, one: Transfer) -> list[bytes]:
    """Return which accounts of a transfer are split, as far as one replica knows."""
    asked = GetAccountsRequest(ids=sorted({one.debit_account, one.credit_account}), consistency=STALE)
    found = server.ask(server.posting.GetAccounts, asked).accounts
    return [answer.state.account.id for answer in found if ACCOUNT_FLAG_BUCKET in answer.state.account.flags]


def life_json(life: GetTransferHistoryResponse) -> dict[str, object]:
    """Return the same for programs; amounts are minor units."""
    events = [_json(one) for one in life.events]
    return {"waits_for": list(life.waits_for), "history": events, "missing": list(life.missing)}


def _is_of_all(one: TransferEvent) -> bool:
    """Whether it is for all that was left, as far as the group had counted that."""
    amount = unsigned(one.amount)
    return amount == AMOUNT_ALL or (not amount and one.kind == EventKind.EVENT_KIND_RELEASE)


def _row(one: TransferEvent, scale: int) -> list[str]:
    def balance(field: str, value: Int128) -> str:
        return amount_text(signed(value), scale) if one.HasField(field) else ""

    return [
        time_text(one.timestamp),
        str(one.group),
        name_of(EventKind, one.kind),
        "refused" if refuses(one) else name_of(TransferStep, one.step).lower().replace("_", " "),
        "all" if _is_of_all(one) else amount_text(unsigned(one.amount), scale),
        name_of(Outcome, one.outcome),
        balance("debit_balance", one.debit_balance),
        balance("credit_balance", one.credit_balance),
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


# What an account had when it could not pay: for whoever is asked about it later.


NOT_DECIDED: Final = "none yet: it is on its way between groups"
NOT_TOLD: Final = "refused; the group that knows why does not answer"


@click.command()
@click.argument("ids", metavar="ID...", type=ID, nargs=-1, required=True)
@stale_option
@json_option
@with_server_to_read
def transfer(server: Server, ids: tuple[bytes, ...], consistency: Consistency | None, as_json: bool) -> None:
    """Show transfers: what was asked for, how it ended, what is left of it; then its life, step by step.

    Ends with REFUSED where nothing is stored under an id: the transfer never arrived, and may be posted. Ends with
    INCOMPLETE where a group does not answer.
    """
    request = GetTransfersRequest(ids=ids, consistency=consistency)
    response = server.ask(server.posting.GetTransfers, request)
    answers = list(response.transfers)
    if any(names_missing_group(answer.fault) for answer in answers):  # what the others know is better than nothing
        answers = list(
            server.ask(server.posting.GetTransfers, GetTransfersRequest(ids=ids, consistency=STALE)).transfers
        )
    stored = [one for answer in answers if answer.HasField("stored") for one in (answer.stored, *answer.duplicates)]
    lives = [life_of(server, one, consistency) for one in stored]
    funds = [
        funds_at_refusal(server, one, life, consistency) if life else None
        for one, life in zip(stored, lives, strict=True)
    ]
    if as_json:
        told = zip(stored, lives, funds, strict=True)
        print_json(
            [
                transfer_json(one) | {"payer_then": had._asdict() if had else None} | (life_json(life) if life else {})
                for one, life, had in told
            ]
        )
    else:
        for number, (one, life, had) in enumerate(zip(stored, lives, funds, strict=True)):
            if number:
                click.echo()
            lived = list[tuple[str, str]]()
            if life:
                lived = [("asked by", asked_text(one, life)), ("waits for", waits_text(one, life)), *proofs(life)]
            rows = [row for row in (*_rows(server, one, had), *lived) if row[1]]
            print_table(["transfer", id_text(one.transfer.id)], rows)
            if life:
                click.echo()
                print_life(server, life)
        say_age(response.read_at)
    for wanted, answer in zip(ids, answers, strict=True):
        if answer.HasField("fault"):
            raise server.not_told(f"transfer {as_typed(wanted)}", answer.fault)
    missing = sorted({group for life in lives if life for group in life.missing})
    require_complete([UnreachableGroup(group=group) for group in missing])


def _rows(server: Server, one: StoredTransfer, had: Funds | None) -> list[tuple[str, str]]:
    """Return names and values; an empty one has nothing to say."""
    asked, held = one.transfer, reservation_of(one)
    moved = "held" if held else "given back" if kind_of(one) == "RELEASE" else "moved"

    def units(value: int) -> str:
        return f"{amount_text(value, server.scale(asked.ledger))} {server.code(asked.ledger)}"

    def amount(value: Uint128) -> str:
        return units(unsigned(value))

    return [
        (
            "outcome",
            "RESERVED"
            if held and outcome_of(one) == "POSTED"
            else outcome_of(one) or (NOT_TOLD if is_refused_somewhere(one) else NOT_DECIDED),
        ),
        ("which means", "" if outcome_of(one) in ("", "POSTED") else meaning_of(one.outcome)),
        ("payer then had", f"{units(had.balance)}, of which {units(had.held)} was held" if had else ""),
        ("kind", kind_of(one)),
        ("debit", id_text(asked.debit_account)),
        ("credit", id_text(asked.credit_account)),
        ("amount", "all that was left" if asks_for_all(asked) else amount(asked.amount)),
        (moved, amount(one.moved) if one.outcome else ""),
        ("reversed", amount(one.reversed) if unsigned(one.reversed) else reversed_not_told(one)),
        ("reservation", held.lower()),
        ("committed", amount(one.committed) if held and one.HasField("committed") else ""),
        ("given back", amount(one.given_back) if one.HasField("given_back") else ""),
        ("left", amount(one.remaining) if held else ""),
        ("follows", id_if_any(asked.followed)),
        ("flags", ", ".join(flags_of(one))),
        ("booked" if one.outcome else "asked for", time_text(one.timestamp)),
        ("effective", time_text(asked.effective_at)),
        ("reference", reference_of(asked)),
        ("description", asked.description),
        ("code", str(asked.code or "")),
        ("chain", f"{chain_of(one).lower()}, of which this is leg {one.leg + 1}" if chain_of(one) else ""),
    ]
