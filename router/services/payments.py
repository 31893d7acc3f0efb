"""Serves PostPayments and GetPayment with the handlers of `engine.payments`. Each function raises `CallFailed`."""

from collections.abc import Sequence
from typing import Final

from engine.rpc.faults import DOMAIN, fault_from_status, fault_to_status
from engine.rpc.grpc.server import Context, UnaryHandler
from postingengine.common.spelling import extract_name, format_id, parse_id
from postingengine.v1 import payment_pb2 as api
from router.services.fault_fields import locate_fault
from router.services.service_call import ServiceCall

_IN_EVERY_FAULT: Final = DOMAIN.encode()


async def post_payments(post: UnaryHandler, request: bytes, context: Context) -> bytes:
    """Serve PostPayments with its handler in PostingService. Only a response with faults is parsed again."""
    if _IN_EVERY_FAULT not in (data := await post(request, context)):
        return data
    response = api.PostPaymentsResponse.FromString(data)
    for payment, result in zip(api.PostPaymentsRequest.FromString(request).payments, response.results, strict=True):
        if fault := fault_from_status(result.fault):
            result.fault.CopyFrom(fault_to_status(locate_fault(fault, api.Payment, payment.WhichOneof("action") or "")))
            result.name = extract_name(payment.id)
    return response.SerializeToString()


async def get_payment(call: ServiceCall, request: api.GetPaymentRequest) -> api.GetPaymentResponse:
    """Serve GetPayment."""
    payment = await read_payment(call, request.id)
    if (name := extract_name(request.id)) and format_id(parse_id(request.id, "id")) == payment.id:
        payment.name = name
    if not request.omit_names:
        await add_payment_names(call, [payment])
    return payment


async def read_payment(call: ServiceCall, id: str) -> api.GetPaymentResponse:
    """Return a payment without names."""
    data = await call.backend.handlers["GetPayment"](api.GetPaymentRequest(id=id).SerializeToString(), call.context)
    return api.GetPaymentResponse.FromString(data)


async def add_payment_names(call: ServiceCall, payments: Sequence[api.GetPaymentResponse]) -> None:
    """Give the legs and the destinations of payments the names of their accounts."""
    names = await add_names(call, [leg for payment in payments for leg in payment.legs[:]])
    for payment in payments:
        for destination in payment.destinations[:]:
            destination.name = names.get(destination.account, "")


async def add_names(call: ServiceCall, legs: Sequence[api.PaymentLeg], others: Sequence[str] = ()) -> dict[str, str]:
    """Give legs the names of their accounts. Return the names of those and of some other accounts, by UUID."""
    names = await call.read_names([*others, *(account for leg in legs for account in (leg.debit, leg.credit))])
    for leg in legs:
        leg.debit_name, leg.credit_name = names.get(leg.debit, ""), names.get(leg.credit, "")
    return names
