"""The requests and responses of payments. Their other fields come from payment.proto, through `message_types`."""

from typing import Annotated, ClassVar, Final, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from apps.gateway.inputs import CONDITIONS_MAX, PAGE_ITEMS_MAX, POST_FLAGS, Condition, Input, TransferInput
from apps.gateway.message_types import ITEMS_MAX, add_fields
from apps.gateway.outputs import Page, Receipt
from apps.gateway.schema_types import Amount, FlagName, Id, LedgerCode, Time
from postingengine.v1 import payment_pb2 as api

_ACTIONS: Final = tuple(action.name for action in api.Payment.DESCRIPTOR.oneofs_by_name["action"].fields)
_GIVEN: Final = (*_ACTIONS, "payment")
"""The fields that the path determines."""


class PaymentInput(TransferInput, kw_only=True):
    """The fields that every request for a payment has. They apply to every leg."""

    offered_flags: ClassVar[tuple[FlagName, ...]] = ("force", "late")

    conditions: Annotated[list[Condition], Meta(max_length=CONDITIONS_MAX)] = field(default=[])
    """The balances that the request requires, or else it is refused with CONDITION_FAILED. A retry must repeat them."""


class PayInput(PaymentInput, kw_only=True):
    """The fields of a request that pays or reserves."""

    offered_flags = POST_FLAGS

    ledger: LedgerCode
    """The ledger of all accounts."""
    kind: Literal["post", "reserve"] = "post"
    """The operation. `reserve` reserves the amount instead of moving it."""


@add_fields(api.Payment, api.Payment.Pay, omit=_GIVEN, required=("sources",))
class NewPayment(PayInput, kw_only=True):
    """A payment or a reservation, from any sources to any destinations."""

    credit: Id | UnsetType = UNSET
    """The only account that receives, in place of `destinations`."""


@add_fields(api.Payment, api.Payment.Commit, omit=_GIVEN)
class NewPaymentCommit(PaymentInput):
    """A request to move reserved money. Without `amount` and `destinations`, it moves everything that is left."""


@add_fields(api.Payment, api.Payment.Release, api.Payment.PartialRelease, omit=(*_GIVEN, "amount"))
class NewPaymentRelease(PaymentInput):
    """A request to end a reservation, or its part for some `destinations`."""

    offered_flags = ("late",)


@add_fields(api.Payment, api.Payment.Adjust, omit=_GIVEN, required=("amount",))
class NewPaymentAdjustment(PaymentInput):
    """A request to change the total of a reservation."""


@add_fields(api.Payment, api.Payment.Refund, omit=_GIVEN)
class NewPaymentRefund(PaymentInput):
    """A request to move money back. It needs `amount` or `destinations`."""


class NewRefund(NewPaymentRefund, kw_only=True):
    """A request to reverse a part of the legs of a chain."""

    others: Annotated[list[Id], Meta(max_length=ITEMS_MAX)] = field(default=[], name="other_chains")
    """The first leg of each further chain of the same order, such as the split that followed a capture."""


@add_fields(api.Payment, api.Payment.Pay, omit=(*_GIVEN, "sources", "destinations", "via"), required=("amount",))
class SinglePayerInput(PayInput, kw_only=True):
    """The fields of a payment from one account."""

    debit: Id
    """The account that pays."""


class Destination(Input):
    """An account that receives a part of an allocation."""

    credit: Id
    """The account."""
    cap: Amount | UnsetType = UNSET
    """The most that the account receives, whatever its balance is. Without a cap, it receives at most its debt."""


class NewAllocation(SinglePayerInput, kw_only=True):
    """A payment that fills several accounts in order."""

    destinations: Annotated[list[Destination], Meta(min_length=1, max_length=ITEMS_MAX)]
    """The accounts that receive, in order. The last one receives the rest, and must not have a cap."""


class SplitPart(Input):
    """One recipient of a split payment."""

    credit: Id
    """The account that receives the part."""
    share: Amount
    """The recipient's weight or percentage, as a decimal string."""


class NewSplit(SinglePayerInput, kw_only=True):
    """A payment that is divided among several accounts."""

    parts: Annotated[list[SplitPart], Meta(min_length=1, max_length=ITEMS_MAX)]
    """The recipients. A retry must list them in the same order."""
    by: Literal["shares", "percentages"] = "shares"
    """Whether each `share` is a relative weight or a percentage."""
    remainder_to: Id | None = None
    """The account that receives the rest if the percentages add up to less than 100."""


class ListQuery(Input, kw_only=True):
    """The page and the period of a list."""

    page_size: Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX)] = field(default=100, name="limit")
    """Most items to return. A page has at most 100 payments."""
    page_token: str | UnsetType = field(default=UNSET, name="cursor")
    """The `next_cursor` of the previous page. Omit it for the first page. The other parameters must not change."""
    start_time: Time | UnsetType = field(default=UNSET, name="from")
    """The earliest booking time, inclusive."""
    end_time: Time | UnsetType = field(default=UNSET, name="to")
    """The latest booking time, exclusive."""


@add_fields(api.ListPaymentsRequest, omit=("metadata",))
class PaymentQuery(ListQuery, kw_only=True):
    """Filters for payments."""

    metadata_pairs: list[str] = field(default=[], name="metadata")
    """Only payments whose metadata contains all of these pairs. Write each pair as `KEY=VALUE`."""


@add_fields(api.ListStatementLinesRequest, omit=("account",))
class LineQuery(ListQuery):
    """The period, order and grouping of statement lines."""


@add_fields(api.PaymentLeg)
class LegReceipt(Receipt):
    """One transfer of a payment that took effect."""


@add_fields(api.PaymentResult, omit=("failed_condition",))
class PaymentReceipt(Struct):
    """Confirms that a payment, or its commit, release, adjustment or refund, took effect."""

    legs: list[LegReceipt] = field(name="transfers")
    """The legs, in order."""


@add_fields(api.PaymentResult, omit=("replayed",))
class Prediction(Struct):
    """The result that a request would have now. Nothing was stored, so a later request can have another result."""

    is_retry: bool
    """Whether the same request already has this outcome, so that no money would move again."""


@add_fields(api.GetPaymentResponse)
class Payment(Struct):
    """A payment with its state. If its transfers are in several ledgers, the amounts cover that of the first."""


@add_fields(api.StatementLine)
class StatementLine(Struct):
    """A change of an account's balance. A line of several legs has the texts and times of its last leg."""


class PaymentList(Page):
    """A page of payments."""

    data: list[Payment]
    """The payments, newest first, without those that the caller may read only in part."""


class LineList(Page):
    """A page of statement lines."""

    data: list[StatementLine]
    """The lines, by booking time."""
    ledger: LedgerCode | None
    """The account's ledger, or null if the page is empty."""
