"""Builds the messages of whole payments, and sends them to a simulated cluster."""

from typing import Any

from engine.rpc.faults import fault_from_status
from postingengine.common.amounts import signed
from postingengine.common.spelling import format_id
from postingengine.v1.outcomes import Outcome
from postingengine.v1.payment_pb2 import (
    GetPaymentRequest,
    Payment,
    PaymentStatus,
    PostPaymentsRequest,
    PostPaymentsResponse,
)
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from tests.equality.cluster import ROUTER
from tests.equality.play import CALL_S, Player, id_of
from tests.equality.reports import call


def spell(name: str) -> str:
    return format_id(id_of(name))


def pay(
    id: str,
    amount: str,
    sources: str,
    destinations: str,
    *,
    via: str = "",
    reserve: bool = False,
    expires_after_s: int = 0,
    **fields: Any,
) -> Payment:
    """Build a payment. A destination is `name`, `name:debt`, or has a number, as `name:cap=1` or `name:share=1`."""
    action = Payment.Pay(
        sources=map(spell, sources.split()), via=via and spell(via), reserve=reserve, expires_after_s=expires_after_s
    )
    for name, _, part in (text.partition(":") for text in destinations.split()):
        field, _, value = part.partition("=")
        action.destinations.add(account=spell(name), **({field: value or True} if part else {}))
    return Payment(id=spell(id), ledger="EUR", amount=amount, pay=action, **fields)


def follow(action: str, id: str, payment: str, amount: str = "", flags: Any = (), **fields: Any) -> Payment:
    """Build a commit, release, adjustment or refund. `fields` belong to the action."""
    return Payment(id=spell(id), amount=amount, flags=flags, **{action: {"payment": spell(payment), **fields}})


def describe(result: Any) -> str:
    """Return a result's outcome, with a star if it is replayed, its amount and its legs' amounts, or else its fault."""
    if fault := result.HasField("fault") and fault_from_status(result.fault):
        return f"{fault.reason} {fault.field}".strip()
    legs = f" = {' '.join(leg.amount for leg in result.legs)}" if result.outcome == Outcome.POSTED else ""
    return f"{Outcome(result.outcome).name}{'*' * result.replayed} {result.amount}{legs}"


async def send(player: Player, *payments: Payment, router: str = ROUTER, **options: int) -> list[str]:
    request = PostPaymentsRequest(payments=payments, **options)
    response = await player.cluster.call("PostPayments", request, PostPaymentsResponse, CALL_S, router)
    return list(map(describe, response.results))


async def post(player: Player, payment: Payment, *, accepts_any_reason: bool = False) -> str:
    """Post a payment, and check that a dry run has predicted its result and that a retry is replayed.

    Several groups may refuse a chain for any of its reasons. Set `accepts_any_reason` if the payment may have several.
    """
    (prediction,), (result,) = await send(player, payment, dry_run=True), await send(player, payment)
    are_refused = all(text.endswith(" 0.00") and not text.startswith("POSTED") for text in (prediction, result))
    assert prediction == result or (accepts_any_reason and are_refused), (prediction, result, payment)
    for is_dry_run in (True, False):
        (retry,) = await send(player, payment, dry_run=is_dry_run)
        assert retry.replace("*", "") == result.replace("*", ""), (retry, result, is_dry_run, payment)
    return result


async def read_state(player: Player, id: str) -> str:
    """Return a payment's status, and its amounts that are not zero."""
    payment = await call(player, GetPaymentRequest(id=spell(id)))
    names = ("amount", "reserved", "posted", "released", "refunded", "refundable")
    amounts = [f"{name}={getattr(payment, name)}" for name in names if getattr(payment, name) != "0.00"]
    return " ".join([PaymentStatus.Name(payment.status).removeprefix("PAYMENT_STATUS_"), *amounts])


async def read_balances(player: Player, names: str) -> list[int]:
    accounts = (await call(player, GetAccountsRequest(ids=map(id_of, names.split())))).accounts
    return [signed(account.state.balances.balance) for account in accounts]
