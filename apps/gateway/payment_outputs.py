"""The responses that describe whole payments. Their docstrings appear in the OpenAPI document."""

from typing import Literal

from msgspec import Struct

from apps.gateway.schema_types import Amount, KindName, LedgerCode, Time, Uuid


class PaymentLeg(Struct):
    """One transfer of a payment."""

    id: Uuid
    """The transfer's id."""
    kind: KindName
    """The operation."""
    debit: Uuid
    """The debit account. A reversal shows the original's debit account, to which the money returns."""
    credit: Uuid
    """The credit account."""
    amount: Amount
    """The amount moved, reserved or released. It is zero if the payment was refused."""
    ledger: LedgerCode
    """The ledger."""
    original: Uuid | None
    """The hold or transfer that this transfer commits, releases, adjusts or reverses."""


class Prediction(Struct):
    """The result that a request would have now. Nothing was stored, so a later request can have another result."""

    outcome: str
    """`POSTED`, or the reason for which the request would be refused."""
    is_retry: bool
    """Whether the same request already has this outcome, so that no money would move again."""
    amount: Amount
    """The amount that the request would move, reserve or release as a whole."""
    ledger: LedgerCode
    """The ledger."""
    transfers: list[PaymentLeg]
    """The transfers of the request."""
    failed_condition: int | None
    """The index of the condition that would refuse the request."""


class PaymentChange(Struct):
    """A commit, release, adjustment or refund that took effect on a payment."""

    id: Uuid
    """The id of that request."""
    kind: KindName
    """The operation. A refund is a `reverse`."""
    amount: Amount
    """The amount that it committed, released or returned from the payment, or the adjusted hold's new total."""
    booked_at: Time
    """The booking time."""


class Payment(Struct):
    """A payment with its state. If its transfers are in several ledgers, the amounts cover that of the first."""

    id: Uuid
    """The id of the first transfer."""
    status: Literal["pending", "refused", "reserved", "posted", "refunded", "released", "expired"]
    """Where the payment stands. It is `refunded` only if nothing is left, and `released` or `expired` only if no money
    has moved."""
    outcome: str | None
    """`POSTED` or the reason for the refusal. Null while the payment is pending."""
    ledger: LedgerCode
    """The ledger."""
    amount: Amount
    """The amount that the payment moved or reserved as a whole, after any adjustments."""
    reserved: Amount
    """The amount that is still reserved."""
    posted: Amount
    """The amount that has moved, at once or through commits."""
    released: Amount
    """The reserved amount that was released or has expired."""
    refunded: Amount
    """The part of `posted` that has been refunded."""
    refundable: Amount
    """The part of `posted` that can still be refunded."""
    transfers: list[PaymentLeg]
    """The payment's transfers, in order."""
    changes: list[PaymentChange]
    """The first 100 later requests that took effect, oldest first. The amounts cover all of them."""
    has_more_changes: bool
    """Whether `changes` omits later requests."""
    requested_amount: Amount | None
    """The amount that a refused payment stated. It is null for any other payment, for a release, and for `all`."""
