"""The requests for whole payments, whose legs the server builds."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from decimal import Decimal
from typing import NamedTuple

from postingengine.common.amounts import Amount, LedgerName
from postingengine.common.conditions import Condition
from postingengine.common.destinations import Destination
from postingengine.common.ids import Id
from postingengine.common.metadata import NO_METADATA
from postingengine.common.new_ids import new_returned_id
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
