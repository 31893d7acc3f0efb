"""The requests for whole payments, whose legs the server builds."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from decimal import Decimal
from typing import NamedTuple

from postingengine.common.amounts import AMOUNT_ALL, Amount, LedgerName
from postingengine.common.conditions import Condition
from postingengine.common.destinations import Destination
from postingengine.common.ids import Id, new_returned_id
from postingengine.common.metadata import NO_METADATA
from postingengine.common.rows import Flag
from postingengine.common.texts import Reference
from postingengine.common.transfers import Time


class Part(NamedTuple):
    """A destination that receives a share or a percentage of a payment. Give one of the two."""

    account: Id
    """Id of the account."""
    share: int | Decimal | None = None
    """A weight. All destinations of the payment then need one."""
    percent: int | Decimal | None = None
    """A percentage. If the percentages add up to less than 100, a plain id at the end receives the rest."""


class Fee(NamedTuple):
    """A fee of one destination of a basket, such as 2.9% + 0.25."""

    account: Id
    """Id of the account that receives the fee."""
    percent: int | Decimal = 0
    """The percentage of the destination's amount. The result is rounded half up."""
    fixed: Amount = 0
    """The amount that is added."""


class BasketItem(NamedTuple):
    """A destination with an exact amount. All destinations of the payment then need one, and the payment has none."""

    account: Id
    """Id of the account."""
    amount: Amount
    """The amount, including the fees."""
    fees: Sequence[Fee] = ()
    """The fees, which come out of the amount."""


class DestinationAmount(NamedTuple):
    """The amount that a commit, a release or a refund takes from one destination of a basket."""

    account: Id
    """Id of the destination."""
    amount: Amount = AMOUNT_ALL
    """The amount including the fees, or by default everything that is left. A release must take everything."""
    keep_fees: bool = False
    """Whether the fees stay whole instead of following in proportion. A commit then charges the full fees, a release
    leaves them reserved, and a refund takes its whole amount from the destination."""


class Pay(NamedTuple):
    """The action that takes an amount from its sources in order, and gives it to its destinations."""

    sources: Sequence[Id]
    """The accounts that pay. Each pays what it has available, and the last one pays the rest."""
    destinations: Sequence[Id | Destination | Part | BasketItem]
    """The accounts that receive: parts, or the items of a basket, or debts and caps in order as for `post_to`."""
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
    destinations: Sequence[DestinationAmount] = ()
    """The destinations of a basket to commit, in place of `Payment.amount`. The others stay reserved."""


class Release(NamedTuple):
    """The action that releases everything that a payment still reserves. It takes no amount."""

    payment: Id
    """Id of the reserved payment."""
    or_prevent: tuple[Id, Id] | None = None
    """The first source and the first destination of a hold that may not have arrived. It needs `Payment.ledger`.
    If the reservation is missing, the outcome is RESERVATION_PREVENTED, and it is refused when it arrives."""
    destinations: Sequence[DestinationAmount] = ()
    """The destinations of a basket to release, instead of all. They exclude `or_prevent`."""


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
    destinations: Sequence[DestinationAmount] = ()
    """The destinations of a basket to refund, in place of `Payment.amount`."""


@dataclass(frozen=True, slots=True)
class Payment:
    """A request whose legs all take effect or none does. After an unknown outcome, post the same `Payment` again."""

    action: Pay | Commit | Release | Adjust | Refund
    """The action of the request."""
    amount: Amount | None = None
    """The amount. `AMOUNT_ALL` commits or refunds everything that is left. Minor units need `ledger`. It must be None
    if the action's destinations have their own amounts."""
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
