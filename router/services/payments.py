"""Serves PostPayments and GetPayment, by adding statuses, names and times to the responses of `engine.payments`."""

from collections.abc import Sequence
from typing import Final

from engine.core.outcomes import is_conflict, took_effect
from engine.rpc.faults import fault_from_status, fault_to_status
from postingengine.common.spelling import extract_name, format_id, format_time, parse_id
from postingengine.v1 import payment_pb2 as api
from router.services.fault_fields import locate_fault
from router.services.service_call import ServiceCall

_STATUS_BY_ACTION: Final = {
    "pay": api.RESULT_STATUS_POSTED,
    "commit": api.RESULT_STATUS_POSTED,
    "release": api.RESULT_STATUS_RELEASED,
    "adjust": api.RESULT_STATUS_RESERVED,
    "refund": api.RESULT_STATUS_REFUNDED,
}


async def post_payments(call: ServiceCall, request: api.PostPaymentsRequest) -> api.PostPaymentsResponse:
    """Serve PostPayments. Raises `CallFailed`."""
    data = await call.backend.handlers["PostPayments"](request.SerializeToString(), call.context)
    response = api.PostPaymentsResponse.FromString(data)
    for payment, result in zip(request.payments[:], response.results[:], strict=True):
        action, result.name = payment.WhichOneof("action") or "", extract_name(payment.id)
        if result.outcome:
            result.status = _choose_status(payment, action, result.outcome, is_dry_run=request.dry_run)
            _complete_legs([*result.legs[:], *result.condition_legs[:]], _list_names(payment))
        elif fault := fault_from_status(result.fault):
            result.fault.CopyFrom(fault_to_status(locate_fault(fault, api.Payment, action)))
    return response


async def get_payment(call: ServiceCall, request: api.GetPaymentRequest) -> api.GetPaymentResponse:
    """Serve GetPayment. Raises `CallFailed`."""
    payment = await read_payment(call, request.id)
    if (name := extract_name(request.id)) and format_id(parse_id(request.id, "id")) == payment.id:
        payment.name = name
    await complete_payments(call, [payment], omit_names=request.omit_names)
    return payment


async def read_payment(call: ServiceCall, id: str) -> api.GetPaymentResponse:
    """Return a payment that still needs `complete_payments`. Raises `CallFailed`."""
    data = await call.backend.handlers["GetPayment"](api.GetPaymentRequest(id=id).SerializeToString(), call.context)
    return api.GetPaymentResponse.FromString(data)


async def complete_payments(call: ServiceCall, payments: Sequence[api.GetPaymentResponse], *, omit_names: bool) -> None:
    """Spell the times of some payments, and add the names of their accounts."""
    legs = [leg for payment in payments for leg in payment.legs[:]]
    accounts = (account for leg in legs for account in (leg.debit, leg.credit))
    _complete_legs(legs, {} if omit_names else await call.read_names(accounts))
    for payment in payments:
        for change in payment.changes[:]:
            change.booked_at, change.timestamp = format_time(change.timestamp), 0


def _choose_status(payment: api.Payment, action: str, outcome: int, *, is_dry_run: bool) -> api.ResultStatus:
    if is_dry_run:
        return api.RESULT_STATUS_DRY_RUN_PASSED if took_effect(outcome) else api.RESULT_STATUS_DRY_RUN_FAILED
    if not took_effect(outcome):
        return api.RESULT_STATUS_CONFLICT if is_conflict(outcome) else api.RESULT_STATUS_REFUSED
    return api.RESULT_STATUS_RESERVED if payment.pay.reserve else _STATUS_BY_ACTION[action]


def _list_names(payment: api.Payment) -> dict[str, str]:
    """Return the names of the accounts in a valid payment, by UUID."""
    pay = payment.pay
    accounts = [*pay.sources[:], pay.via, *[item.account for item in pay.destinations[:]]]
    accounts += [item.account for item in payment.conditions[:]]
    return {format_id(parse_id(text, "account")): name for text in accounts if (name := extract_name(text))}


def _complete_legs(legs: Sequence[api.PaymentLeg], names: dict[str, str]) -> None:
    for leg in legs:
        if time_ns := leg.timestamp:
            leg.booked_at, leg.timestamp = format_time(time_ns), 0
        if names:
            leg.debit_name, leg.credit_name = names.get(leg.debit, ""), names.get(leg.credit, "")
