"""Says in plain words what has become of a payment or of one transfer."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Final
from uuid import UUID

from apps.console.payment_reading import WholePayment
from operations.common.connection import enum_value_name
from operations.common.output import read_member_docstrings
from operations.common.stored_payments import sum_stored_legs
from operations.common.transfer_display import (
    display_amount,
    is_empty_leg,
    is_refused_for_unknown_reason,
    kind_name,
    reservation_state_name,
)
from operations.common.transfer_history import is_prepare_refusal
from operations.common.values import format_amount
from postingengine.common.amounts import unsigned
from postingengine.v1.account_pb2 import Account
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.history_pb2 import TransferEvent, TransferStep
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import GetPaymentResponse, Payment, PaymentStatus
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferKind

UNDECIDED_TEXTS: Final = "not decided yet", "It is in flight between groups, and may still be posted or refused."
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
PART_TEXTS: Final = {
    "POST": ("posted", "{} has moved."),
    "RESERVE": ("reserved", "{} was reserved."),
    "COMMIT": ("committed", "{} of an earlier reservation has moved."),
    "RELEASE": ("released", "{} of an earlier reservation was released."),
    "REVERSE": ("refunded", "{} of an earlier payment went back to its payer."),
    "ADJUST": ("adjusted", "An earlier reservation now has the total {}."),
}
"""The label and the sentence for the legs of one kind, in a chain with several kinds."""
_RESERVATION_FIELDS: Final = {
    "{} of the reservation was committed.": "committed",
    "{} of the reservation was released or has expired.": "given_back",
    "{} is still set aside.": "remaining",
}
_REFUSAL_STEPS: Final = (TransferStep.TRANSFER_STEP_GIVEN_BACK, TransferStep.TRANSFER_STEP_REFUSAL_NOTED)
_DESCRIPTIONS: Final = read_member_docstrings(Outcome)


def humanize(name: str) -> str:
    """Return the name of an enum's member as lowercase words."""
    return name.replace("_", " ").lower()


def format_major_units(amount: str, ledger_code: str) -> str:
    """Format an amount of the payments API as pages print amounts, such as "1,250.00 EUR"."""
    return f"{Decimal(amount):,f} {ledger_code}"


def describe_transfer(stored: StoredTransfer, outage: str = "") -> tuple[str, str]:
    """Return a short label and an explanation of one transfer's outcome. `outage` is `Gaps.outage`."""
    if not stored.outcome or (outage and int(stored.outcome) == Outcome.CHAIN_FAILED):
        return _describe_missing_outcome([stored], outage)
    if int(stored.outcome) != Outcome.POSTED:
        return _describe_refusal(stored.outcome)
    if is_empty_leg(stored) and kind_name(stored) == "POST":
        return EMPTY_LEG_TEXTS
    if unsigned(stored.committed) and reservation_state_name(stored) != "COMMITTED":
        return PARTLY_COMMITTED_TEXTS
    return ENDED_RESERVATION_TEXTS.get(reservation_state_name(stored)) or POSTED_TEXTS[kind_name(stored)]


def _describe_missing_outcome(legs: Sequence[StoredTransfer], outage: str) -> tuple[str, str]:
    cause = outage[:1].upper() + outage[1:] or "A group of the payment does not respond"
    if any(is_refused_for_unknown_reason(leg) or int(leg.outcome) > Outcome.POSTED for leg in legs):
        return "refused: reason not known", f"No money moved. {cause}, so the reason cannot be read."
    if outage and not any(leg.HasField("coordinator") and leg.group == leg.coordinator for leg in legs):
        return "not known", f"{cause}, so the outcome cannot be read. The money may have moved."
    return UNDECIDED_TEXTS


def label_event(event: TransferEvent) -> str:
    """Return the label of the outcome that one step of a transfer's history had, or "" if the step implies it."""
    if int(event.outcome) == Outcome.CHAIN_FAILED:  # A group records this for any refusal that it did not make itself.
        return "" if event.step in _REFUSAL_STEPS or is_prepare_refusal(event) else "refused"
    kind = enum_value_name(EventKind, event.kind)
    if int(event.outcome) == Outcome.POSTED and kind in POSTED_TEXTS:
        return POSTED_TEXTS[kind][0]
    return _describe_refusal(event.outcome)[0]


def describe_payment(payment: WholePayment, accounts: Mapping[bytes, Account], outage: str) -> tuple[str, str]:
    """Return the headline of a whole payment, and its explanation. `outage` is `Gaps.outage`."""
    state, kind = payment.state, enum_value_name(TransferKind, payment.kinds[0])
    is_reason_missing = bool(outage) and all(int(leg.outcome) == Outcome.CHAIN_FAILED for leg in payment.chain)
    if state.status == PaymentStatus.PAYMENT_STATUS_PENDING or is_reason_missing:
        return _describe_missing_outcome(payment.chain, outage)
    if state.status == PaymentStatus.PAYMENT_STATUS_REFUSED:
        label, explanation = _describe_refusal(state.outcome)
        if state.HasField("failed_condition"):
            label = describe_condition(state.conditions[state.failed_condition], state.ledger, accounts)
            explanation = "No money moved."
        return f"refused: {label}", explanation
    if len(payment.kinds) > 1:
        *labels, last = (PART_TEXTS[enum_value_name(TransferKind, kind)][0] for kind in payment.kinds)
        return f"{', '.join(labels)} and {last}", " ".join(_describe_parts(payment))
    return _describe_progress(state, kind)


def _describe_progress(state: GetPaymentResponse, kind: str) -> tuple[str, str]:
    """Describe a successful payment whose legs have one kind."""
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


def _describe_parts(payment: WholePayment) -> Iterator[str]:
    """Yield a sentence for the legs of each kind and ledger, and sentences for the later changes to those legs."""
    parts = defaultdict[tuple[str, str, int], list[StoredTransfer]](list)
    for leg, record in zip(payment.state.legs, payment.legs, strict=False):
        parts[kind_name(record), leg.ledger, len(leg.amount.partition(".")[2])].append(record)
    for (kind, ledger_code, scale), records in parts.items():
        total = sum(map(display_amount, records)) if kind == "ADJUST" else sum_stored_legs(records)
        amounts = {PART_TEXTS[kind][1]: total} if total else {}
        for sentence, field in _RESERVATION_FIELDS.items() if kind == "RESERVE" else ():
            if amount := sum(unsigned(getattr(record, field)) for record in records):
                amounts[sentence] = amount
        for sentence, amount in amounts.items():
            yield sentence.format(format_major_units(format_amount(amount, scale), ledger_code))
    if Decimal(payment.state.refunded):
        yield f"{format_major_units(payment.state.refunded, payment.state.ledger)} was refunded later."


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
