"""The requests and results of whole payments, whose legs the server builds.

A `Payment` has one action: `Pay` starts a payment, and `Commit`, `Release`, `Adjust` and `Refund` follow an earlier
one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from decimal import Decimal
from enum import IntEnum
from typing import NamedTuple

from postingengine.amounts import Amount, LedgerName
from postingengine.conditions import Condition
from postingengine.destinations import Destination
from postingengine.faults import Fault
from postingengine.ids import Id, IdBytes, new_returned_id
from postingengine.metadata import NO_METADATA
from postingengine.texts import Reference
from postingengine.transfers import Flag, Kind, Time
from postingengine.v1.outcomes import Outcome


class Part(NamedTuple):
    """A destination that receives a share or a percentage of a payment. Give one of the two."""

    account: Id
    """Id of the account."""
    share: int | Decimal | None = None
    """A weight. All destinations of the payment then need one."""
    percent: int | Decimal | None = None
    """A percentage. If the percentages add up to less than 100, a plain id at the end receives the rest."""


class Pay(NamedTuple):
    """The action that takes an amount from its sources in order, and gives it to its destinations."""

    sources: Sequence[Id]
    """The accounts that pay. Each pays what it has available, and the last one pays the rest."""
    destinations: Sequence[Id | Destination | Part]
    """The accounts that receive: either parts, or debts and caps in order as for `post_to`."""
    via: Id | None = None
    """An account that all the money passes through. Without it, each source has a leg to each destination."""
    reserve: bool = False
    """Whether to reserve the amount instead of moving it."""
    expires_after_s: int = 0
    """Seconds until the reservation is released automatically. 0 means never."""


class Commit(NamedTuple):
    """The action that moves the money of a reserved payment. Its sources pay in their original order."""

    payment: Id
    """Id of the reserved payment."""
    keep_rest: bool = False
    """Whether the remaining amount stays reserved for further commits, instead of being released."""


class Release(NamedTuple):
    """The action that releases everything that a payment still reserves. It takes no amount."""

    payment: Id
    """Id of the reserved payment."""
    or_prevent: tuple[Id, Id] | None = None
    """The first source and the first destination of a hold that may not have arrived. It needs `Payment.ledger`.
    If the reservation is missing, the outcome is RESERVATION_PREVENTED, and it is refused when it arrives."""


class Adjust(NamedTuple):
    """The action that gives a reserved payment a new total. The last source takes the difference."""

    payment: Id
    """Id of the reserved payment, which must have one destination."""
    expires_after_s: int = 0
    """Seconds from the adjustment until the reservations of all sources expire. 0 keeps their deadlines."""
    expected_total: Amount | None = None
    """The payment's current total, without which the adjustment is refused with TOTAL_DIFFERS."""


class Refund(NamedTuple):
    """The action that refunds a payment, or the commits of a reserved payment."""

    payment: Id
    """Id of the payment. A chain with several destinations must be named by its first leg."""
    backwards: bool = False
    """Whether to reverse the last part first, instead of every leg in proportion."""
    others: Sequence[Id] = ()
    """Further payments of the same order, such as the split that followed a commit."""
    refunded_before: Amount = 0
    """Ignored, because the server reads the sum of the earlier refunds from the ledger."""
    up_to_available: bool = False
    """For a recall of a payment with one leg: whether to return only as much as its destination still has."""


@dataclass(frozen=True, slots=True)
class Payment:
    """A request whose legs all take effect or none does. After an unknown outcome, post the same `Payment` again."""

    action: Pay | Commit | Release | Adjust | Refund
    """What the request does."""
    amount: Amount | None = None
    """The amount. `AMOUNT_ALL` commits or refunds everything that is left. Minor units need `ledger`."""
    ledger: LedgerName | None = None
    """The ledger. `Pay` requires it. For other actions, it must be that of the earlier payment if it is given."""
    _: KW_ONLY
    id: Id = field(default_factory=new_returned_id)
    """The idempotency key, which is also the id of the first leg."""
    conditions: Sequence[Condition] = ()
    """The balances that the request requires."""
    flags: Flag = Flag.NONE
    """The options of every leg. With BALANCING_DEBIT, `Pay` moves as much of the amount as the sources have."""
    code: int = 0
    """The code of every leg."""
    reference: Reference | None = None
    """The business key of every leg. By default, a later request inherits the references of the legs that it
    follows."""
    description: str = ""
    """The description of every leg."""
    metadata: Mapping[str, str] = field(default=NO_METADATA, hash=False)
    """The metadata of every leg."""
    effective_at: Time = 0
    """The value date of every leg. 0 means the booking time."""
    keyed_legs: bool = False
    """Whether every leg gets the placement key of `id`."""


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
