"""Says in plain words what has become of a payment or of one transfer."""

from collections.abc import Mapping
from decimal import Decimal
from typing import Final
from uuid import UUID

from apps.console.payments import PaymentDetails
from operations.common.connection import enum_value_name
from operations.common.output import read_member_docstrings
from operations.common.transfer_display import (
    is_empty_leg,
    is_refused_for_unknown_reason,
    kind_name,
    reservation_state_name,
)
from postingengine.amounts import unsigned
from postingengine.v1.account_pb2 import Account
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import TransferEvent
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import Payment, PaymentStatus
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind

UNDECIDED_TEXTS: Final = "not decided yet", "It is in flight between groups, and may still be posted or refused."
REFUSED_TEXTS: Final = "refused", "The group that knows the reason is not responding."
EMPTY_LEG_TEXTS: Final = "posted", "This transfer moved nothing."
OTHER_LEG_TEXTS: Final = "refused with its payment", "Another leg or a condition of the payment has the reason."
POSTED_TEXTS: Final = {
    "POST": ("posted", "The money has moved."),
    "RESERVE": ("held", "The money is set aside, and has not moved."),
    "COMMIT": ("committed", "This part of the reserved amount has moved."),
    "RELEASE": ("released", "The reserved amount is available again."),
    "REVERSE": ("refund", "The money of an earlier payment went back to its payer."),
    "ADJUST": ("adjusted", "The reservation now has this total. No money moved."),
}
"""The label and explanation for each kind of transfer that took effect."""
ENDED_RESERVATION_TEXTS: Final = {
    "COMMITTED": ("committed", "The committed part of the reserved amount has moved."),
    "RELEASED": ("released", "The reserved amount is available again; no money moved."),
    "EXPIRED": ("expired", "The reservation was not committed in time, so its amount is available again."),
}
PARTLY_COMMITTED_TEXTS: Final = "partly committed", "The committed part of the reserved amount has moved."
_DESCRIPTIONS: Final = read_member_docstrings(Outcome)


def humanize(name: str) -> str:
    """Return the name of an enum's member as lowercase words."""
    return name.replace("_", " ").lower()


def format_major_units(amount: str, ledger_code: str) -> str:
    """Format an amount of the payments API as pages print amounts, such as "1,250.00 EUR"."""
    return f"{Decimal(amount):,f} {ledger_code}"


def describe_transfer(stored: StoredTransfer) -> tuple[str, str]:
    """Return a short label and an explanation of one transfer's outcome."""
    if not stored.outcome:
        return REFUSED_TEXTS if is_refused_for_unknown_reason(stored) else UNDECIDED_TEXTS
    if int(stored.outcome) != Outcome.POSTED:
        return _describe_refusal(stored.outcome)
    if is_empty_leg(stored) and kind_name(stored) == "POST":
        return EMPTY_LEG_TEXTS
    if unsigned(stored.committed) and reservation_state_name(stored) != "COMMITTED":
        return PARTLY_COMMITTED_TEXTS
    return ENDED_RESERVATION_TEXTS.get(reservation_state_name(stored)) or POSTED_TEXTS[kind_name(stored)]


def label_event(event: TransferEvent) -> str:
    """Return the label of the outcome that one step of a transfer's history had."""
    if int(event.outcome) == Outcome.CHAIN_FAILED:  # A group records this for any refusal that it did not make itself.
        return "refused"
    kind = enum_value_name(EventKind, event.kind)
    if int(event.outcome) == Outcome.POSTED and kind in POSTED_TEXTS:
        return POSTED_TEXTS[kind][0]
    return _describe_refusal(event.outcome)[0]


def describe_payment(payment: PaymentDetails, accounts: Mapping[bytes, Account]) -> tuple[str, str]:
    """Return the headline of a whole payment, and its explanation."""
    state, kind = payment.state, enum_value_name(TransferKind, payment.kind)
    if state.status == PaymentStatus.PAYMENT_STATUS_PENDING:
        return UNDECIDED_TEXTS
    if state.status == PaymentStatus.PAYMENT_STATUS_REFUSED:
        label, explanation = _describe_refusal(state.outcome)
        if state.HasField("failed_condition"):
            label = describe_condition(state.conditions[state.failed_condition], state.ledger, accounts)
            explanation = "No money moved."
        return f"refused: {label}", explanation
    if kind not in ("POST", "RESERVE", "COMMIT"):
        return POSTED_TEXTS[kind]
    if state.status in (PaymentStatus.PAYMENT_STATUS_RELEASED, PaymentStatus.PAYMENT_STATUS_EXPIRED):
        return ENDED_RESERVATION_TEXTS[enum_value_name(PaymentStatus, state.status)]
    amounts = {
        "has moved": state.posted,
        "of it was refunded": state.refunded,
        "is still set aside": state.reserved,
        "was released or has expired": state.released,
    }
    facts = [
        f"{format_major_units(amount, state.ledger)} {verb}." for verb, amount in amounts.items() if Decimal(amount)
    ]
    if not Decimal(state.posted):
        return POSTED_TEXTS["RESERVE"] if Decimal(state.reserved) else ("posted", "This payment moved nothing.")
    if Decimal(state.refunded):
        label = "refunded" if state.status == PaymentStatus.PAYMENT_STATUS_REFUNDED else "partly refunded"
    elif Decimal(state.reserved) or Decimal(state.released):
        label = "partly committed"
    else:
        label = "posted" if kind == "POST" else "committed"
    return label, " ".join(facts)


def describe_condition(condition: Payment.Condition, ledger_code: str, accounts: Mapping[bytes, Account]) -> str:
    """Return a sentence without a period, such as "Bob's balance had to be at least 500.00 EUR"."""
    account, bound = accounts.get(UUID(condition.account).bytes), str(condition.WhichOneof("bound"))
    balance = "available amount" if condition.available else "balance"
    subject = f"{account.name}'s {balance}" if account and account.name else f"the {balance} of {condition.account}"
    return f"{subject} had to be {humanize(bound)} {format_major_units(getattr(condition, bound), ledger_code)}"


def _describe_refusal(number: int) -> tuple[str, str]:
    if number == Outcome.CHAIN_FAILED:
        return OTHER_LEG_TEXTS
    name = Outcome(number).name if number in Outcome else f"outcome {number}"
    return humanize(name), _DESCRIPTIONS.get(name, "")
