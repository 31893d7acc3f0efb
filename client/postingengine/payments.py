"""The results of whole payments, and their stored state."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from enum import IntEnum

from postingengine.common.conditions import Condition
from postingengine.common.faults import Fault
from postingengine.common.id_bytes import IdBytes
from postingengine.common.rows import Kind
from postingengine.v1.outcomes import Outcome


@dataclass(frozen=True, slots=True)
class PaymentLeg:
    """One transfer of a payment. Its amounts are in major units."""

    id: IdBytes
    """Id of the transfer."""
    kind: Kind
    """The operation."""
    debit: IdBytes
    """The debit account. A reversal shows the original's debit account, to which the money returns."""
    credit: IdBytes
    """The credit account."""
    amount: Decimal
    """The amount moved, reserved or released. It is zero if the payment was refused."""
    ledger: str
    """The ledger's code."""
    original: IdBytes | None
    """The leg that this leg commits, releases, adjusts or reverses."""
    debit_balance: Decimal | None
    """With `balances=True`, the debit account's posted balance right after this leg, if it could be read."""
    credit_balance: Decimal | None
    """The credit account's posted balance, like `debit_balance`."""
    outcome: Outcome | None
    """The leg's outcome, which is CHAIN_FAILED if the reason lies elsewhere, or None while the payment is pending."""
    timestamp: int
    """The booking time, in nanoseconds since the Unix epoch."""
    group: int = 0
    """The group that stored the leg."""
    position: int | None = None
    """The position of the leg in the group's journal, or None if nothing was stored."""
    balances_fault: Fault | None = field(default=None, compare=False)
    """The reason that requested balances are missing, such as a missing role. It does not affect the outcome."""


@dataclass(frozen=True, slots=True)
class PaymentResult:
    """The permanent outcome of a payment, or the outcome that a dry run predicts."""

    id: IdBytes
    """Id of the payment."""
    outcome: Outcome
    """POSTED, or the reason for the refusal. It is never CHAIN_FAILED."""
    replayed: bool
    """Whether this is the stored outcome of an earlier, identical request."""
    amount: Decimal
    """The major units that the request has moved, reserved or released as a whole, or an adjustment's new total."""
    ledger: str
    """The ledger's code."""
    legs: tuple[PaymentLeg, ...]
    """The legs, in order."""
    failed_condition: int | None
    """The index of the condition that has refused the payment."""
    condition_legs: tuple[PaymentLeg, ...] = ()
    """The transfers that have tested the conditions. They precede `legs` in the stored chain, and move nothing."""

    @property
    def posted(self) -> bool:
        """Whether the request took effect."""
        return self.outcome is Outcome.POSTED


class PaymentStatus(IntEnum):
    """Where a payment stands as a whole."""

    PENDING = 1
    """The payment crosses groups, and has no outcome yet."""
    REFUSED = 2
    """The payment was refused."""
    RESERVED = 3
    """Money is still reserved. A part may have been committed."""
    POSTED = 4
    """Nothing is reserved, and the money has moved. A part may have been released or refunded."""
    REFUNDED = 5
    """All the money that moved has been refunded."""
    RELEASED = 6
    """The reservation was released before any money moved."""
    EXPIRED = 7
    """The reservation expired before any money moved."""


@dataclass(frozen=True, slots=True)
class PaymentChange:
    """A commit, release, adjustment or refund that took effect on a payment."""

    id: IdBytes
    """Id of that request."""
    kind: Kind
    """COMMIT, RELEASE, ADJUST, or REVERSE for a refund."""
    amount: Decimal
    """The major units that it committed, released or returned from the payment, or the adjusted leg's new total."""
    timestamp: int
    """The booking time, in nanoseconds since the Unix epoch."""


@dataclass(frozen=True, slots=True)
class DestinationState:
    """The state of one destination of a basket. Every amount is in major units, and includes the destination's fees."""

    account: IdBytes
    """Id of the account."""
    amount: Decimal
    """The amount that the basket has paid or reserved."""
    reserved: Decimal
    """The amount that is still reserved."""
    posted: Decimal
    """The amount that has moved, at once or through commits."""
    released: Decimal
    """The reserved amount that was released or has expired."""
    refunded: Decimal
    """The part of `posted` that has been refunded."""
    refundable: Decimal
    """The part of `posted` that can still be refunded."""


@dataclass(frozen=True, slots=True)
class StoredPayment:
    """A payment with its current state. Its amounts are in major units of the first leg's ledger."""

    id: IdBytes
    """Id of the first leg."""
    status: PaymentStatus
    """Where the payment stands."""
    outcome: Outcome | None
    """POSTED or the reason for the refusal, or None while the payment is pending."""
    ledger: str
    """The ledger's code."""
    amount: Decimal
    """`PaymentResult.amount`, after any adjustments."""
    reserved: Decimal
    """The amount that is still reserved."""
    posted: Decimal
    """The amount that has moved, at once or through commits."""
    released: Decimal
    """The reserved amount that was released or has expired."""
    refunded: Decimal
    """The part of `posted` that has been refunded."""
    refundable: Decimal
    """The part of `posted` that can still be refunded."""
    legs: tuple[PaymentLeg, ...]
    """The legs, in order."""
    changes: tuple[PaymentChange, ...]
    """The first 100 later requests that took effect, oldest first."""
    has_more_changes: bool
    """Whether `changes` omits later requests."""
    conditions: tuple[Condition, ...]
    """The conditions that the caller may read."""
    failed_condition: int | None
    """The index in `conditions` of the condition that has refused the payment."""
    code: int
    """The code of the first leg."""
    reference: str
    """The reference of the first leg, as a text or a UUID."""
    description: str
    """The description of the first leg."""
    metadata: Mapping[str, str] = field(hash=False)
    """The metadata of the first leg."""
    requested_amount: Decimal | None = None
    """The amount that a refused payment stated. A release, and a commit or refund of everything, state none."""
    destinations: tuple[DestinationState, ...] = ()
    """For a basket that has taken effect, each destination in order. It is empty if the basket pays one account."""
