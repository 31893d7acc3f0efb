"""Operations on whole payments. Each converts its request to a `Payment`, whose legs the server builds."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from decimal import Decimal
from typing import Any, Final, cast

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from apps.gateway import inputs, outputs, payment_outputs
from apps.gateway.conflicts import describe_refused_transfers
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import ProblemError, invalid_field
from apps.gateway.resources.posting import find_cause, parse_conditions, parse_flags
from apps.gateway.sessions import Session
from apps.gateway.values import (
    KIND_NAMES,
    NO_ID,
    format_id,
    format_time,
    parse_amount,
    parse_decimal,
    parse_id,
    parse_reference,
    parse_time,
)
from postingengine import (
    AMOUNT_ALL,
    Amount,
    Commit,
    Destination,
    Flag,
    InvalidItem,
    Ledger,
    Outcome,
    Part,
    Pay,
    Payment,
    PaymentLeg,
    PaymentResult,
    Refund,
    Release,
    Result,
    Transfer,
    as_id,
)
from postingengine.common.spelling import ALL

type _Parse = Callable[[Call, Any], Awaitable[Payment]]
"""A function that converts a request to a payment without conditions. Its name and docstring describe the operation."""


async def create_payment(call: Call, body: inputs.NewPayment) -> Payment:
    """Pay or reserve from several accounts in order.

    Each source pays what it has available, and the last source pays the rest. That source can go negative, unless its
    balance limit refuses the whole payment. The response has one transfer per source, whose amount may be zero. The
    first transfer gets the request's id.
    """
    id, credit = call.choose_id(body.id), parse_id(body.credit, "credit")
    sources = [parse_id(source, f"sources[{index}]") for index, source in enumerate(body.sources)]
    if credit in sources:
        raise invalid_field("credit", "must differ from all accounts in `sources`")
    ledger = await call.session.ledger_by_code(body.ledger)
    pay = Pay(sources, [credit], reserve=body.kind == "reserve", expires_after_s=body.expires_after_s)
    return _build_payment(id, pay, _parse_total(body.amount, ledger), ledger, body)


async def create_allocation(call: Call, body: inputs.NewAllocation) -> Payment:
    """Pay to several accounts in order.

    Each destination receives at most its debt or its cap, and the last one receives the rest. An account with a
    maximum balance, or with an overdraft limit on credits, needs a cap. Without caps, the response has one transfer per
    destination, whose amount may be zero. With caps, a destination may have no transfer or several. The first transfer
    gets the request's id.
    """
    id, debit = call.choose_id(body.id), parse_id(body.debit, "debit")
    ledger, destinations = await call.session.ledger_by_code(body.ledger), []
    for index, item in enumerate(body.destinations):
        cap = None if item.cap is UNSET else parse_amount(item.cap, ledger, f"destinations[{index}].cap")
        destinations.append(Destination(parse_id(item.credit, f"destinations[{index}].credit"), cap))
    return _build_payment(id, Pay([debit], destinations), _parse_total(body.amount, ledger), ledger, body)


async def create_split(call: Call, body: inputs.NewSplit) -> Payment:
    """Divide a payment among several accounts.

    The parts add up to the amount exactly, and are posted as one chain. Each part is rounded down, and the remaining
    minor units go to the parts that lost the most, or to the earlier part if two lost the same. A part of zero is
    omitted. The first transfer gets the request's id, from which the other ids derive.
    """
    id, debit = call.choose_id(body.id), parse_id(body.debit, "debit")
    ledger, parts = await call.session.ledger_by_code(body.ledger), dict[bytes, Part]()
    amount = _parse_total(body.amount, ledger)
    for index, part in enumerate(body.parts):
        credit, field = parse_id(part.credit, f"parts[{index}].credit"), f"parts[{index}]"
        if credit == debit or credit in parts:
            message = "must differ from the debit account and from the accounts of the other parts"
            raise invalid_field(f"{field}.credit", message)
        number = parse_decimal(part.share, f"{field}.share")
        parts[credit] = Part(credit, share=number) if body.by == "shares" else Part(credit, percent=number)
    rest = [] if body.remainder_to is None else [parse_id(body.remainder_to, "remainder_to")]
    if debit in rest:
        raise invalid_field("remainder_to", "must differ from debit")
    if rest and body.by != "percentages":
        raise invalid_field("remainder_to", 'is allowed only if the request has "by": "percentages"')
    return _build_payment(id, Pay([debit], [*parts.values(), *rest]), amount, ledger, body)


async def commit_payment(call: Call, body: inputs.NewPaymentCommit) -> Payment:
    """Commit a hold from several accounts.

    The sources pay in their original order, and the rest is released. A source whose hold has ended is skipped, but the
    commit is refused if it needs money that expired or was released. The captured amount is the sum of the transfers
    of the kind `commit`. The request also needs the `read` role.
    """
    return _build_payment(
        call.choose_id(body.id), Commit(call.path_id, body.keep_rest), _parse_part(body.amount), None, body
    )


async def release_payment(call: Call, body: inputs.NewPaymentRelease) -> Payment:
    """Release a hold from several accounts.

    A source whose hold has ended is skipped. The request also needs the `read` role.
    """
    return _build_payment(call.choose_id(body.id), Release(call.path_id), None, None, body)


async def refund_chain(call: Call, body: inputs.NewRefund) -> Payment:
    """Refund a payment or a chain.

    The id in the path is that of a payment, of a chain's first leg, or of a hold with commits. Every leg is reversed in
    the same proportion, atomically and in reverse order. If the order was paid and split in separate steps, name the
    other steps in `other_chains`. The first reversal gets the request's id, from which the other ids derive. The
    request also needs the `read` role. If earlier reversals have left a leg too little for its share, the refund is in
    proportion to the remaining amounts. With `backwards`, the last part is instead reversed in full before the part
    that precedes it.
    """
    others = [parse_id(text, f"other_chains[{index}]") for index, text in enumerate(body.other_chains)]
    refund = Refund(call.path_id, body.backwards, others)
    return _build_payment(call.choose_id(body.id), refund, _parse_part(body.amount), None, body)


def _parse_total(text: str, ledger: Ledger) -> int:
    if not (amount := parse_amount(text, ledger, "amount")):
        raise invalid_field("amount", "must be more than zero")
    return amount


def _parse_part(text: str | UnsetType) -> Amount:
    return AMOUNT_ALL if text is UNSET or text == ALL else parse_decimal(text, "amount")


def _build_payment(
    id: bytes,
    action: Pay | Commit | Release | Refund,
    amount: Amount | None,
    ledger: Ledger | None,
    body: inputs.DerivedChainInput,
) -> Payment:
    return Payment(
        action,
        amount,
        None if ledger is None else ledger.ledger,
        id=id,
        flags=parse_flags(body),
        code=body.code,
        reference=None if body.reference is None else parse_reference(body.reference),
        description=body.description or "",
        metadata=body.metadata or {},
        effective_at=parse_time(body.effective_at, "effective_at"),
        keyed_legs=body.keyed_legs,
    )


def _describe_invalid(call: Call, fault: InvalidItem, body: inputs.DerivedChainInput) -> ProblemError:
    """Describe the fault of an invalid payment with the names that the request has for its fields."""
    if fault.field == "id" and body.keyed_legs:
        return invalid_field("id", "must have a placement key for `keyed_legs`: send the field `id` as key:KEY~NAME")
    if isinstance(body, inputs.NewSplit) and fault.field in ("shares", "percentages"):
        return invalid_field("parts", f"cannot be used: {fault.message}")
    name = fault.field.replace("others", "other_chains")
    if isinstance(body, inputs.NewRefund) and name == "payment":
        name = "transfer"
    if fault.field.startswith(("payment", "others")) and fault.message.startswith(f"{fault.field} "):
        return invalid_field(name, fault.message.removeprefix(f"{fault.field} "))
    return ProblemError(call.session.describe_fault(fault))


async def add_ledger(session: Session, payment: Payment) -> tuple[Payment, Ledger]:
    """Return a payment that names its ledger, and that ledger. A later request reads the earlier payment for it."""
    if isinstance(payment.action, Pay):
        number = payment.ledger
    else:
        id = payment.action.payment
        number = next(leg.transfer.ledger for leg in await session.client.chain(id) if leg.transfer.id == id)
    ledger = await session.ledger_by_number(cast(int, number))
    return replace(payment, ledger=ledger.ledger), ledger


async def _send(call: Call, payment: Payment, body: inputs.DerivedChainInput, *, is_dry_run: bool) -> PaymentResult:
    """Give a payment the conditions of its request, and post or predict it."""
    if body.conditions:
        payment, ledger = await add_ledger(call.session, payment)
        payment = replace(payment, conditions=parse_conditions(body.conditions, ledger))
    try:
        return await call.session.client.post_payment(payment, dry_run=is_dry_run, balances=body.balances)
    except InvalidItem as fault:
        raise _describe_invalid(call, fault, body) from None


async def _describe_refusal(
    call: Call, payment: Payment, result: PaymentResult, body: inputs.DerivedChainInput
) -> ProblemError:
    """Describe a refusal or a conflict, with the field of the request that has caused it."""
    condition_count, flags = len(result.condition_legs), int(result.replayed)
    legs = (*result.condition_legs, *result.legs)
    results = [Result(leg.id, leg.outcome or result.outcome, leg.timestamp, leg.group, 0, flags) for leg in legs]
    index = find_cause(results, condition_count) if result.legs else 0
    if not result.legs or (cause := results[index]).outcome is Outcome.CHAIN_FAILED:
        cause = Result(result.id, result.outcome, 0, 0, 0, flags)
    keep_rest = Flag.KEEP_REST if isinstance(payment.action, Commit) and payment.action.keep_rest else Flag.NONE
    sent = Transfer(NO_ID, NO_ID, 0, 0, flags=keep_rest, description=payment.description, metadata=payment.metadata)
    (problem,) = await describe_refused_transfers(call.session.client, [(sent, cause)])
    if index < condition_count:
        problem.field = f"conditions[{index}]" if index < len(body.conditions) else "amount"
    elif isinstance(body, inputs.NewPayment) and problem.field == "debit":
        problem.field = f"sources[{index - condition_count}]"
    return ProblemError(problem)


def _build_receipt(leg: PaymentLeg, result: PaymentResult) -> outputs.Receipt:
    return outputs.Receipt(
        **asdict(_format_leg(leg)),
        outcome=result.outcome.name,
        replayed=result.replayed,
        booked_at=format_time(leg.timestamp),
        debit_balance=_format_optional_amount(leg.debit_balance),
        credit_balance=_format_optional_amount(leg.credit_balance),
        balances_error=None if leg.balances_fault is None else leg.balances_fault.message,
    )


def _format_optional_amount(amount: Decimal | None) -> str | None:
    return None if amount is None else f"{amount:f}"


def _build_operations(
    path: str, parse: _Parse, input_type: type[inputs.DerivedChainInput]
) -> tuple[Operation, Operation]:
    """Return the operation that posts a kind of payment, and the operation of its dry run."""

    async def post(call: Call, body: inputs.DerivedChainInput) -> outputs.ChainReceipt:
        payment = await parse(call, body)
        if not (result := await _send(call, payment, body, is_dry_run=False)).posted:
            raise await _describe_refusal(call, payment, result, body)
        return outputs.ChainReceipt([_build_receipt(leg, result) for leg in result.legs], result.replayed)

    async def predict(call: Call, body: inputs.DerivedChainInput) -> payment_outputs.Prediction:
        result = await _send(call, await parse(call, body), body, is_dry_run=True)
        legs = list(map(_format_leg, result.legs))
        return payment_outputs.Prediction(
            result.outcome.name, result.replayed, f"{result.amount:f}", result.ledger, legs, result.failed_condition
        )

    summary = str(parse.__doc__).splitlines()[0].removesuffix(".")
    post.__name__, post.__doc__ = parse.__name__, parse.__doc__
    predict.__name__ = f"dry_run_{parse.__name__}"
    predict.__doc__ = (
        f"Dry run: {summary[0].lower()}{summary[1:]}.\n\nThe response has the outcome and the amounts that the request "
        "would have now, also for a refusal. Nothing is stored. It also needs the `read` role for every account."
    )
    return (
        Operation("POST", f"/v1/{path}", post, input_type, outputs.ChainReceipt, 201),
        Operation("POST", f"/v1/dry-runs/{path}", predict, input_type, payment_outputs.Prediction),
    )


async def get_payment(call: Call, _: inputs.Input) -> payment_outputs.Payment:
    """Read a payment.

    The id in the path can be that of any leg. The response has the payment's state as a whole, and its later commits,
    releases, adjustments and refunds.
    """
    payment = await call.session.client.payment(call.path_id)
    changes = [
        payment_outputs.PaymentChange(
            format_id(change.id), KIND_NAMES[change.kind], f"{change.amount:f}", format_time(change.timestamp)
        )
        for change in payment.changes
    ]
    return payment_outputs.Payment(
        format_id(as_id(payment.id)),
        cast(Any, payment.status.name.lower()),
        None if payment.outcome is None else payment.outcome.name,
        payment.ledger,
        amount=f"{payment.amount:f}",
        reserved=f"{payment.reserved:f}",
        posted=f"{payment.posted:f}",
        released=f"{payment.released:f}",
        refunded=f"{payment.refunded:f}",
        refundable=f"{payment.refundable:f}",
        transfers=list(map(_format_leg, payment.legs)),
        changes=changes,
        has_more_changes=payment.has_more_changes,
        requested_amount=_format_optional_amount(payment.requested_amount),
    )


def _format_leg(leg: PaymentLeg) -> payment_outputs.PaymentLeg:
    debit, credit, original = format_id(leg.debit), format_id(leg.credit), leg.original and format_id(leg.original)
    return payment_outputs.PaymentLeg(
        format_id(leg.id), KIND_NAMES[leg.kind], debit, credit, f"{leg.amount:f}", leg.ledger, original or None
    )


OPERATIONS: Final = (
    *_build_operations("payments", create_payment, inputs.NewPayment),
    *_build_operations("allocations", create_allocation, inputs.NewAllocation),
    *_build_operations("splits", create_split, inputs.NewSplit),
    *_build_operations("payments/{payment}/commit", commit_payment, inputs.NewPaymentCommit),
    *_build_operations("payments/{payment}/release", release_payment, inputs.NewPaymentRelease),
    *_build_operations("transfers/{transfer}/refunds", refund_chain, inputs.NewRefund),
    Operation("GET", "/v1/payments/{payment}", get_payment, inputs.Input, payment_outputs.Payment),
)
