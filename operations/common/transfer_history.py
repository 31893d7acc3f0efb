"""Explains the history of one transfer: why it waits, or why it was refused."""

from collections.abc import Callable
from time import time_ns
from typing import NamedTuple

from engine.core.outcomes import took_effect
from engine.exit_codes import EngineStopped
from operations.common.connection import Server
from operations.common.transfer_display import chain_state_name, expiry_time_ns
from operations.common.values import format_timestamp
from postingengine.common.amounts import signed, unsigned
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


def describe_wait(
    stored: StoredTransfer, history: GetTransferHistoryResponse, format_time: Callable[[int], str] = format_timestamp
) -> str:
    """Describe what an open transfer is waiting for, or return "" if it is not open.

    `format_time` formats a timestamp.
    """
    if history.waits_for:
        return " and ".join(f"group {group}" for group in history.waits_for) + " to decide"
    if stored.reservation_state != ReservationState.RESERVATION_STATE_OPEN:
        return ""
    if not (expiry_ns := expiry_time_ns(stored)):
        return "a commit or release"
    if expiry_ns <= time_ns():  # Expired, but the coordinator has not reported the result.
        return f"group {stored.coordinator} to say how it ended: its time was up at {format_time(expiry_ns)}"
    return f"a commit or release, until {format_time(expiry_ns)}"


def is_prepare_refusal(event: TransferEvent) -> bool:
    """Return whether an event records that a group refused to prepare its part of a transfer."""
    return event.step == TransferStep.TRANSFER_STEP_RESERVED and bool(event.outcome) and not took_effect(event.outcome)


class PayerFunds(NamedTuple):
    """The balance and reserved amount of the paying account, in minor units."""

    balance: int
    held: int
    """The part of the balance that is reserved."""


def funds_at_refusal(
    server: Server, stored: StoredTransfer, history: GetTransferHistoryResponse, consistency: Consistency | None
) -> PayerFunds | None:
    """Return the payer's funds at the time that a transfer was refused with INSUFFICIENT_FUNDS.

    Returns None for other outcomes, and if the funds do not explain the refusal. Earlier transfers of the same chain
    may have spent the money, or open cross-group transactions may have set it aside.
    """
    transfer, outcome = stored.transfer, int(ClientOutcome.INSUFFICIENT_FUNDS)
    refusal_events = [
        event for event in history.events if event.transfer_id == transfer.id and int(event.outcome) == outcome
    ]
    if int(stored.outcome) != outcome or chain_state_name(stored) or not refusal_events:
        return None
    is_reversal = transfer.kind == TransferKind.TRANSFER_KIND_REVERSE
    request = GetBalanceAtRequest(
        account=transfer.credit_account if is_reversal else transfer.debit_account,
        time=min(refusal_events, key=lambda event: event.step).timestamp,
        with_reserved=True,
        consistency=consistency,
    )
    try:
        response: GetBalanceAtResponse = server.call(server.posting.GetBalanceAt, request)
    except EngineStopped:  # The payer's group is unavailable.
        return None
    balance, reserved_amount = signed(response.balance.balance), unsigned(response.balance.debits_reserved)
    explains_refusal = response.balance.HasField("debits_reserved") and balance - reserved_amount < unsigned(
        transfer.amount
    )
    return PayerFunds(balance, reserved_amount) if explains_refusal else None
