"""Builds the request for a command, and describes the cluster's and the model's responses in the same words.

A read of accounts or transfers may name several, separated by commas. Every list must fit in one page. Totals may
select a prefix such as "Wallets:*", which must cover all but the last level of the names.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final

from chaos.generator.operations import (
    Accounts,
    Batch,
    Expire,
    History,
    Legs,
    List,
    Lock,
    Opening,
    Read,
    Statement,
    Totals,
    Transfer,
    Update,
    parse_metadata,
)
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.rpc.faults import INVALID_ARGUMENT, Fault, fault_from_status
from postingengine.v1 import finding_pb2, history_pb2, statement_pb2, totals_pb2, transfer_pb2
from postingengine.v1 import posting_service_pb2 as api
from tests.checker.caller import AMOUNT_OMITTED, Attempt, omits_amount
from tests.checker.history import CheckedRead, StepItem, items_of
from tests.checker.model import INVALID, REFUSED, Item, LedgerModel, Result, list_ids, read_account, summarize_results
from tests.checker.payments.commands import GetPayment, PostPayments, build_payment_message
from tests.checker.scenario import Command
from tests.equality.play import (
    account_answer,
    build_account,
    build_search,
    build_update,
    id_of,
    name_of,
    number,
    transfers_of,
)

POSTED: Final = Outcome.POSTED.name
ID_REUSED: Final = "ID_REUSED"
FAULT: Final = "no answer: "
"""Starts a response that is a fault instead of an outcome."""
NOT_FOUND: Final = f"{FAULT}TRANSFER_NOT_FOUND"
PAGE_SIZE: Final = 1000

_REQUEST_BUILDERS: Final = {
    Opening: lambda opening: api.CreateAccountsRequest(accounts=[build_account(opening)]),
    Update: lambda update: api.UpdateAccountsRequest(updates=[build_update(update)]),
    Batch: lambda batch: api.PostTransfersRequest(
        transfers=[row for chain in batch.chains for row in transfers_of(chain)], strict_order=batch.strict
    ),
    PostPayments: build_payment_message,
    GetPayment: build_payment_message,
    Read: lambda read: api.GetAccountsRequest(ids=map(id_of, read.name.split(","))),
    Transfer: lambda read: api.GetTransfersRequest(ids=map(id_of, read.id.split(","))),
    Legs: lambda read: api.GetChainRequest(id=id_of(read.id)),
    History: lambda read: history_pb2.GetTransferHistoryRequest(id=id_of(read.id)),
    Statement: lambda read: api.ListEntriesRequest(account=id_of(read.name)),
    List: lambda read: build_search(List(read.name, newest=read.newest, holds=read.holds)),
    Accounts: lambda _: finding_pb2.ListAccountsRequest(),
    Totals: lambda read: totals_pb2.GetTotalsRequest(
        ledger=read.ledger, name=read.label, by_level=bool(read.label), with_accounts=not read.label
    ),
}


def build_message(command: Command) -> Any:
    """Return the request message of a write or a `CheckedRead`."""
    message = _REQUEST_BUILDERS[type(command)](command)
    if hasattr(message, "page_size"):
        message.page_size = PAGE_SIZE
    return message


def agrees(response: str, expected: str) -> bool:
    """Return whether a response matches the model's."""
    for name in re.findall(rf"(\w+) {REFUSED}", response):  # A read may report a refusal without its reason.
        expected = re.sub(rf"\b{name} (?!{POSTED})[A-Z_]+", f"{name} {REFUSED}", expected)
    for start in re.findall(r"(\w[\w ]*) reversed \?", response):  # The coordinator did not respond in time.
        expected = re.sub(rf"\b{start}( reversed \d+)?", f"{start} reversed ?", expected)
    return response.startswith(INVALID) if expected == INVALID else response == expected


# The cluster's responses.


def describe_attempt(command: Command, attempt: Attempt) -> list[str | Fault]:
    """Return the response or the fault of each item of a command."""
    items = items_of(command)
    if attempt.response is None or not items:
        return [attempt.fault] * len(items)
    if isinstance(command, CheckedRead):
        return [attempt.fault or _join(_describe_read(command, attempt.response))]
    results = iter(attempt.response.results)
    return [_describe_write(item, [next(results) for _ in list_ids(item)]) for item in items]


def describe_fault(fault: Fault) -> str:
    """Return a fault as a response."""
    return f"{INVALID} {fault.reason}" if fault.code == INVALID_ARGUMENT else f"{FAULT}{fault.reason}"


def _describe_write(item: Item, results: Sequence[Any]) -> str | Fault:
    if failed := [result for result in results if result.HasField("fault")]:
        return fault_from_status(failed[0].fault)
    if any(map(omits_amount, results)):
        return AMOUNT_OMITTED
    outcomes = [result.outcome for result in results]
    if Outcome.CHAIN_ABORTED in outcomes and Outcome.POSTED not in outcomes:
        return Outcome.CHAIN_ABORTED.name
    moved = [number(result.moved) for result in results] if isinstance(item, tuple) else []
    return _format_result(item, summarize_results(outcomes, moved))


def _describe_read(read: CheckedRead, response: Any) -> Iterable[str]:
    match read:
        case Read() | Accounts():
            yield from map(_describe_account, response.accounts)
        case Transfer():
            yield from (_describe_stored(result.stored) for result in response.transfers)
        case Legs():
            yield from set(map(_describe_stored, response.legs))
        case History():
            yield _describe_stored(response.transfer)
        case List():
            yield from map(_describe_stored, response.transfers)
        case Statement():
            for entry in response.entries:
                sign = -1 if entry.side == statement_pb2.ENTRY_SIDE_DEBIT else 1
                yield f"{name_of(entry.transfer_id)}{sign * number(entry.amount):+}"
        case Totals():
            yield from (f"{name_of(part.id)} {part.debits}/{part.credits} {part.name}" for part in response.accounts)
            for line in response.levels:
                yield f"{name_of(line.account)} {line.total.debits}/{line.total.credits} {line.name}"


def _describe_account(result: Any) -> str:
    if result.HasField("fault"):
        return describe_fault(fault_from_status(result.fault))
    account = result.state.account
    texts = account.name, account.description, sorted(account.metadata.items())
    return _format_account(name_of(account.id), result.state.version, account_answer(result), texts)


def _describe_stored(stored: transfer_pb2.StoredTransfer) -> str:
    if not stored.transfer.id or stored.chain_state == transfer_pb2.CHAIN_STATE_OPEN:
        return NOT_FOUND  # An undecided transfer has not taken effect yet.
    is_linked = stored.leg or transfer_pb2.TRANSFER_FLAG_LINKED in stored.transfer.flags
    is_linked = is_linked or stored.outcome == Outcome.CHAIN_FAILED  # After a conflict, each other leg is stored alone.
    is_omitted = stored.transfer.kind in (Kind.POST, Kind.COMMIT) and not stored.HasField("reversed")
    amounts = number(stored.moved), number(stored.remaining), "?" if is_omitted else number(stored.reversed)
    is_open = stored.reservation_state == transfer_pb2.RESERVATION_STATE_OPEN
    return _format_transfer(name_of(stored.transfer.id), stored.outcome, amounts, is_linked=is_linked, is_open=is_open)


# The model's responses.


def predict_response(model: LedgerModel, item: StepItem) -> str:
    """Apply an item to the model, and return the response of one group."""
    if isinstance(item, CheckedRead):
        return _join(_predict_read(model, item))
    if isinstance(item, Expire | Lock):
        model.predict(item)
        return ""
    return _format_result(item, model.apply(item))


def _predict_read(model: LedgerModel, read: CheckedRead) -> Iterable[str]:
    match read:
        case Read(names):
            yield from (_predict_account(model, name) for name in names.split(","))
        case Accounts():
            yield from (_predict_account(model, name) for name in model.labels)
        case Legs(name) if name in model.transfers:
            yield from (_predict_stored(model, leg.id) for leg in model.transfers[name].chain)
        case Transfer(names) | History(names) | Legs(names):
            yield from (_predict_stored(model, name) for name in names.split(","))
        case List(name):
            for transfer in model.listed_transfers.values():
                is_listed = transfer.record.is_open if read.holds else transfer.is_posted
                if is_listed and name in (transfer.leg.debit, transfer.leg.credit):
                    yield _predict_stored(model, transfer.leg.id)
        case Statement(name):
            entries = (transfer for transfer in model.transfers.values() if transfer.get_sign(name))
            yield from (f"{entry.leg.id}{entry.get_sign(name) * entry.moved:+}" for entry in entries)
        case Totals(ledger, pattern):
            for name, label in model.labels.items():
                if (account := model.ledger.accounts[id_of(name)]).ledger == ledger and label.startswith(pattern[:-1]):
                    yield f"{name} {account.debits.posted}/{account.credits.posted} {label}"


def _predict_account(model: LedgerModel, name: str) -> str:
    state = read_account(model.ledger, id_of(name))
    if name not in model.labels:
        return state
    meta, description = model.account_texts[name]
    texts = model.labels[name], description, sorted(parse_metadata(meta).items())
    return _format_account(name, model.ledger.accounts[id_of(name)].version, state, texts)


def _predict_stored(model: LedgerModel, name: str) -> str:
    if (transfer := model.transfers.get(name)) is None:
        return NOT_FOUND
    record = transfer.record
    amounts = transfer.moved, record.remaining, record.reversed
    return _format_transfer(name, record.outcome, amounts, is_linked=len(transfer.chain) > 1, is_open=record.is_open)


# The shared words.


def _join(parts: Iterable[str]) -> str:
    return "; ".join(sorted(map(str.strip, parts))) or "nothing"


def _format_result(item: Item, result: Result) -> str:
    """Return an outcome, with the moved amounts if they differ from the requested amounts."""
    if result.moved and result.moved != tuple(leg.amount for leg in item):
        return " ".join([result.outcome, *map(str, result.moved)])
    return result.outcome


def _format_account(name: str, version: int, state: str, texts: Iterable[object]) -> str:
    return ", ".join([f"{name} v{version} {state}", *map(str, filter(None, texts))])


def _format_transfer(name: str, outcome: int, amounts: Iterable[object], *, is_linked: bool, is_open: bool) -> str:
    if outcome != Outcome.POSTED:
        return f"{name} {REFUSED if is_linked or not outcome else Outcome(outcome).name}"
    parts = (
        f"{word} {amount}" for word, amount in zip(("moved", "remaining", "reversed"), amounts, strict=True) if amount
    )
    return " ".join([name, POSTED, *parts, *["open"] * is_open])
