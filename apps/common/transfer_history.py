"""Explains the history of one transfer: why it waits, or why it was refused."""

from collections.abc import Callable
from time import time_ns
from typing import NamedTuple

from apps.common.connection import Server
from apps.common.transfer_display import (
    chain_of,
)
from apps.common.values import NS_PER_S, time_text
from engine.core.outcomes import took_effect
from engine.exit_codes import EngineStopped
from postingengine.amounts import signed, unsigned
from postingengine.v1.history_pb2 import (
    GetTransferHistoryResponse,
    TransferEvent,
    TransferStep,
)
from postingengine.v1.outcomes import Outcome as ClientOutcome
from postingengine.v1.posting_service_pb2 import (
    GetBalanceAtRequest,
    GetBalanceAtResponse,
)
from postingengine.v1.transfer_pb2 import ReservationState, StoredTransfer, TransferKind
from postingengine.v1.types_pb2 import Consistency


def waits_text(one: StoredTransfer, life: GetTransferHistoryResponse, time: Callable[[int], str] = time_text) -> str:
    """Return for whom what is open waits; empty where nothing is. time: how to write one."""
    if life.waits_for:
        return " and ".join(f"group {group}" for group in life.waits_for) + " to decide"
    if one.reservation_state != ReservationState.RESERVATION_STATE_OPEN:
        return ""
    if not one.transfer.timeout_s:
        return "a commit or release"
    until_ns = one.timestamp + one.transfer.timeout_s * NS_PER_S
    if until_ns <= time_ns():  # it ends in that moment, but who would say so is away
        return f"group {one.coordinator} to say how it ended: its time was up at {time(until_ns)}"
    return f"a commit or release, until {time(until_ns)}"


def refuses(one: TransferEvent) -> bool:
    """Whether a group was to reserve its part, and refused."""
    return one.step == TransferStep.TRANSFER_STEP_RESERVED and bool(one.outcome) and not took_effect(one.outcome)


class Funds(NamedTuple):
    """Of the account that was to pay, minor units."""

    balance: int
    held: int
    """Of that, by reservations."""


def funds_at_refusal(
    server: Server, one: StoredTransfer, life: GetTransferHistoryResponse, consistency: Consistency | None
) -> Funds | None:
    """Return what the payer had when a transfer was refused for want of money. None of all else, and where that does
    not explain it: earlier legs of its chain had spent some, or transfers between groups had secured the rest."""
    asked, outcome = one.transfer, int(ClientOutcome.INSUFFICIENT_FUNDS)
    refused = [event for event in life.events if event.transfer_id == asked.id and int(event.outcome) == outcome]
    if int(one.outcome) != outcome or chain_of(one) or not refused:
        return None
    is_reversal = asked.kind == TransferKind.TRANSFER_KIND_REVERSE
    request = GetBalanceAtRequest(
        account=asked.credit_account if is_reversal else asked.debit_account,
        time=min(refused, key=lambda event: event.step).timestamp,
        with_reserved=True,
        consistency=consistency,
    )
    try:
        found: GetBalanceAtResponse = server.ask(server.posting.GetBalanceAt, request)
    except EngineStopped:  # its group is away
        return None
    balance, held = signed(found.balance.balance), unsigned(found.balance.debits_reserved)
    explains = found.balance.HasField("debits_reserved") and balance - held < unsigned(asked.amount)
    return Funds(balance, held) if explains else None
