"""Operations on whole payments. Each copies its request into a message of gRPC, which the server checks and plans."""

import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from msgspec import UNSET

from apps.gateway import payment_types as types
from apps.gateway.conflicts import describe_refused_transfers
from apps.gateway.inputs import Input
from apps.gateway.message_types import fill_message, render_message
from apps.gateway.operations import Call, Operation, build_operation
from apps.gateway.outputs import Problem
from apps.gateway.problems import ProblemError, invalid_field
from apps.gateway.values import NO_ID, parse_metadata_filter
from postingengine import Flag, IdBytes, InvalidRequest, Outcome, Result, Transfer
from postingengine.common.spelling import ALL, format_id, parse_id
from postingengine.v1 import payment_pb2 as api

type _Translate = Callable[[Call, Any], Awaitable[api.Payment]]
"""A function that converts a request to a payment. Its name and docstring describe the operation."""

_LEG_FIELDS: Final = {"debit": "sources"} | dict.fromkeys(("credit", "shares", "percentages"), "destinations")
"""The field of a payment that stands for a field of its legs."""


def _build_payment(call: Call, body: types.PaymentInput, action: str) -> api.Payment:
    """Return a request as a message. `action` names the field that gets the request's other fields."""
    fill_message(payment := api.Payment(), body)
    payment.id = call.choose_id_text(body.id)
    fill_message(getattr(payment, action), body)
    if isinstance(body, types.PayInput):
        payment.pay.reserve |= body.kind == "reserve"
    else:
        getattr(payment, action).payment = format_id(call.path_id)
    if isinstance(body, types.SinglePayerInput):
        payment.pay.sources.append(body.debit)
    return payment


async def create_payment(call: Call, body: types.NewPayment) -> api.Payment:
    """Pay or reserve.

    Each source pays what it has available, and the last source pays the rest. That source can go negative, unless its
    balance limit refuses the whole payment. All transfers take effect or none does. The first has the request's id.
    """
    payment = _build_payment(call, body, "pay")
    if body.credit is not UNSET:
        if payment.pay.destinations:
            raise invalid_field("credit", "cannot be combined with destinations: send only one of them")
        payment.pay.destinations.add(account=body.credit)
    return payment


async def commit_payment(call: Call, body: types.NewPaymentCommit) -> api.Payment:
    """Commit a reserved payment.

    The sources pay in their original order. A source whose hold has ended is skipped, but the commit is refused if it
    needs money that expired or was released. The request also needs the `read` role.
    """
    payment = _build_payment(call, body, "commit")
    if not (payment.amount or payment.commit.destinations):
        payment.amount = ALL
    return payment


async def release_payment(call: Call, body: Any) -> api.Payment:
    """Release a reserved payment.

    A source whose hold has ended is skipped. The request also needs the `read` role.
    """
    if body.destinations and body.or_prevent:
        raise invalid_field("or_prevent", "cannot be combined with destinations: send only one of them")
    return _build_payment(call, body, "partial_release" if body.destinations else "release")


async def adjust_payment(call: Call, body: types.NewPaymentAdjustment) -> api.Payment:
    """Raise or lower a reserved payment.

    The payment must have one destination. Its last source takes the difference. The request also needs the `read` role.
    """
    return _build_payment(call, body, "adjust")


async def refund_payment(call: Call, body: types.NewPaymentRefund) -> api.Payment:
    """Refund a payment.

    Every leg is reversed in the same proportion, unless the request has `destinations` or `backwards`. The refund of a
    reserved payment covers its commits. The request also needs the `read` role.
    """
    return _build_payment(call, body, "refund")


async def refund_chain(call: Call, body: types.NewRefund) -> api.Payment:
    """Refund a chain.

    This is another spelling of `/v1/payments/ID/refunds`. The id in the path is that of the chain's first leg.
    """
    return _build_payment(call, body, "refund")


async def adjust_hold(call: Call, body: types.NewPaymentAdjustment) -> api.Payment:
    """Raise or lower a hold."""
    if len((await call.session.client.payment(call.path_id)).legs) > 1:
        raise invalid_field("hold", "is one of several legs: predict the whole payment under /v1/dry-runs/payments")
    return _build_payment(call, body, "adjust")


async def create_allocation(call: Call, body: types.NewAllocation) -> api.Payment:
    """Pay to several accounts in order.

    This is another spelling of `/v1/payments` with debts and caps. The last destination receives the rest.
    """
    payment = _build_payment(call, body, "pay")
    for destination, item in zip(payment.pay.destinations, body.destinations, strict=True):
        destination.account = item.credit
        if item.cap is UNSET and item is not body.destinations[-1]:
            destination.debt = True
    return payment


async def create_split(call: Call, body: types.NewSplit) -> api.Payment:
    """Divide a payment among several accounts.

    This is another spelling of `/v1/payments` with shares or percentages.
    """
    payment = _build_payment(call, body, "pay")
    for part in body.parts:
        payment.pay.destinations.add(account=part.credit, **{"share" if body.by == "shares" else "percent": part.share})
    if body.remainder_to is not None:
        if body.by != "percentages":
            raise invalid_field("remainder_to", 'is allowed only if the request has "by": "percentages"')
        payment.pay.destinations.add(account=body.remainder_to)
    return payment


def respell_field(problem: Problem, body: Input | None) -> ProblemError:
    """Return a problem with a field of the message as an error with the field that the request has in its place."""
    old = problem.field or ""
    replacements = {"others": "other_chains", "payment$": "transfer"} if isinstance(body, types.NewRefund) else {}
    if isinstance(body, types.NewSplit):
        replacements = {rf"destinations\[{len(body.parts)}].*": "remainder_to", "destinations": "parts"}
    if isinstance(body, types.SinglePayerInput):
        replacements |= {"sources.*": "debit", r"(?!conditions)(.*)account": r"\1credit", "(.*)percent": r"\1share"}
    elif isinstance(body, types.NewPayment) and body.credit is not UNSET:
        replacements = {"destinations.*": "credit"}
    new = _LEG_FIELDS.get(old, old) if isinstance(body, types.PayInput) else old
    for pattern, replacement in replacements.items():
        new = re.sub(f"^{pattern}", replacement, new)
    if old and problem.detail.startswith(f"{old} "):
        problem.detail = new + problem.detail.removeprefix(old)
    problem.field = new or None
    return ProblemError(problem)


async def _describe_refusal(call: Call, payment: api.Payment, result: api.PaymentResult) -> Problem:
    """Describe a refusal or a conflict, with the field of the message that has caused it."""
    # A changed payment changes its conditions too, so the payment's own leg has the more useful field.
    leg = next((leg for leg in (*result.legs, *result.condition_legs) if leg.outcome == result.outcome), None)
    cause = Result(IdBytes(parse_id((leg or result).id, "id")), Outcome(result.outcome), 0, 0, 0, int(result.replayed))
    flags = Flag.KEEP_REST if payment.commit.keep_rest else Flag.NONE
    sent = Transfer(NO_ID, NO_ID, 0, 0, flags=flags, description=payment.description, metadata=dict(payment.metadata))
    (problem,) = await describe_refused_transfers(call.session.client, [(sent, cause)])
    if leg and leg in (conditions := result.condition_legs[:]):
        problem.field = (
            f"conditions[{index}]" if (index := conditions.index(leg)) < len(payment.conditions) else "amount"
        )
    elif leg and problem.field in ("debit", "credit"):
        problem.field = _locate_account(payment.pay, getattr(leg, problem.field)) or problem.field
    items = getattr(getattr(payment, payment.WhichOneof("action") or "pay"), "destinations", ())
    if items and not payment.amount and problem.field in ("amount", "original", "debit", "credit"):
        accounts, credit = [format_id(parse_id(item.account, "account")) for item in items], leg.credit if leg else ""
        is_named = credit in accounts and not payment.HasField("pay")
        problem.field = f"destinations[{accounts.index(credit)}]" if is_named else "destinations"
    return problem


def _locate_account(pay: api.Payment.Pay, account: str) -> str | None:
    """Return the first field of a payment that names an account, which is given as a UUID."""
    texts = {f"sources[{index}]": text for index, text in enumerate(pay.sources)} | {"via": pay.via}
    for index, item in enumerate(pay.destinations):
        texts[f"destinations[{index}].account"] = item.account
        texts |= {f"destinations[{index}].fees[{number}].account": fee.account for number, fee in enumerate(item.fees)}
    return next((field for field, text in texts.items() if text and format_id(parse_id(text, field)) == account), None)


def _build_operations(path: str, translate: _Translate, input_type: type[types.PaymentInput]) -> list[Operation]:
    """Return the operation that posts a kind of payment, and the operation of its dry run."""

    async def send(call: Call, body: types.PaymentInput, *, is_dry_run: bool) -> api.PaymentResult:
        payment, client = await translate(call, body), call.session.client
        try:
            result = await client.post_payment_message(payment, dry_run=is_dry_run, balances=body.balances)
        except InvalidRequest as fault:
            raise respell_field(call.session.describe_fault(fault), body) from None
        if not is_dry_run and Outcome(result.outcome) is not Outcome.POSTED:
            raise respell_field(await _describe_refusal(call, payment, result), body)
        return result

    async def post(call: Call, body: types.PaymentInput) -> types.PaymentReceipt:
        result = await send(call, body, is_dry_run=False)
        render_leg = partial(render_message, types.LegReceipt, replayed=result.replayed)
        legs = [render_leg(leg, balances_error=leg.balances_fault.message or None) for leg in result.legs[:]]
        return render_message(types.PaymentReceipt, result, legs=legs)

    async def predict(call: Call, body: types.PaymentInput) -> types.Prediction:
        result = await send(call, body, is_dry_run=True)
        return render_message(types.Prediction, result, is_retry=result.replayed)

    summary = str(translate.__doc__).splitlines()[0].removesuffix(".")
    post.__name__, post.__doc__ = translate.__name__, translate.__doc__
    predict.__name__ = f"dry_run_{translate.__name__}"
    predict.__doc__ = (
        f"Dry run: {summary[0].lower()}{summary[1:]}.\n\nThe response has the outcome and the amounts that the request "
        "would have now, also for a refusal. Nothing is stored. It also needs the `read` role for every account."
    )
    return [
        Operation("POST", f"/v1/{path}", post, input_type, types.PaymentReceipt, 201, translate=translate),
        Operation("POST", f"/v1/dry-runs/{path}", predict, input_type, types.Prediction),
    ]


async def get_payment(call: Call, _: Input) -> types.Payment:
    """Read a payment.

    The id in the path can be that of any leg. The response has the payment's state as a whole, and its later commits,
    releases, adjustments and refunds.
    """
    request = api.GetPaymentRequest(id=call.path_text)
    return render_message(types.Payment, await call.session.client.read_service(request))


async def list_payments(call: Call, query: types.PaymentQuery) -> types.PaymentList:
    """Search for payments, newest first.

    Commits, releases, adjustments and refunds are listed as the `changes` of their payments. Each page examines a
    bounded number of legs, so it may be empty although `has_more` is true.
    """
    fill_message(request := api.ListPaymentsRequest(metadata=parse_metadata_filter(query.metadata_pairs)), query)
    page = await call.session.client.read_service(request)
    payments = [render_message(types.Payment, payment) for payment in page.payments]
    return types.PaymentList(bool(page.next_page_token), page.next_page_token or None, payments)


async def list_statement_lines(call: Call, query: types.LineQuery) -> types.LineList:
    """Read an account's statement by payment.

    Each line has a signed amount, the name of the other account and the id of its payment.
    """
    fill_message(request := api.ListStatementLinesRequest(account=call.path_text), query)
    page = await call.session.client.read_service(request)
    lines = [render_message(types.StatementLine, line) for line in page.lines]
    return types.LineList(bool(page.next_page_token), page.next_page_token or None, lines, page.ledger or None)


OPERATIONS: Final = (
    *_build_operations("payments", create_payment, types.NewPayment),
    *_build_operations("payments/{payment}/commit", commit_payment, types.NewPaymentCommit),
    *_build_operations("payments/{payment}/release", release_payment, types.NewPaymentRelease),
    *_build_operations("payments/{payment}/adjust", adjust_payment, types.NewPaymentAdjustment),
    *_build_operations("payments/{payment}/refunds", refund_payment, types.NewPaymentRefund),
    *_build_operations("allocations", create_allocation, types.NewAllocation),
    *_build_operations("splits", create_split, types.NewSplit),
    *_build_operations("transfers/{transfer}/refunds", refund_chain, types.NewRefund),
    _build_operations("holds/{hold}/adjust", adjust_hold, types.NewPaymentAdjustment)[1],  # `posting` has the write.
    build_operation("GET", "/v1/payments", list_payments),
    build_operation("GET", "/v1/payments/{payment}", get_payment),
    build_operation("GET", "/v1/accounts/{account}/statement/lines", list_statement_lines),
)
