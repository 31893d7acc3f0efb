"""Operations that pay or reserve from several accounts in order, that end such a hold, and that pay to several."""

from collections.abc import Sequence
from typing import Final

from msgspec import UNSET

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import invalid_field
from apps.gateway.resources.posting import (
    Parties,
    Posting,
    post_derived_chain,
    prepare_posting,
    require_decided,
)
from apps.gateway.schema_types import ALL
from apps.gateway.values import parse_amount, parse_id
from postingengine import (
    AMOUNT_ALL,
    Destination,
    Kind,
    Ledger,
    StoredTransfer,
    Transfer,
    check_debts,
    commit_legs,
    legs_from_sources,
    legs_to_destinations,
    read_hold,
    release_legs,
)


async def create_payment(call: Call, body: inputs.NewPayment) -> outputs.ChainReceipt:
    """Pay or reserve from several accounts in order.

    Each source pays what it has available, and the last source pays the rest. That source can go negative, unless its
    balance limit refuses the whole payment. The response has one transfer per source, whose amount may be zero. The
    first transfer gets the request's id.
    """
    id, credit = call.choose_id(body.id), parse_id(body.credit, "credit")
    sources = [parse_id(source, f"sources[{index}]") for index, source in enumerate(body.sources)]
    if credit in sources:
        raise invalid_field("credit", "must differ from all accounts in `sources`")
    parties = Parties(sources[0], credit, await call.session.ledger_by_code(body.ledger))
    payment = prepare_posting(id, Kind[body.kind.upper()], parties, body, body.amount, expires_s=body.expires_after_s)
    legs = legs_from_sources(sources, payment.to_transfer())
    return await _post_legs(call, legs, parties.ledger, body)


async def create_allocation(call: Call, body: inputs.NewAllocation) -> outputs.ChainReceipt:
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
    payment = prepare_posting(id, Kind.POST, Parties(debit, debit, ledger), body, body.amount)
    legs = legs_to_destinations(destinations, payment.to_transfer())
    await check_debts(call.session.client, destinations, id)
    return await _post_legs(call, legs, ledger, body)


async def commit_payment(call: Call, body: inputs.NewPaymentCommit) -> outputs.ChainReceipt:
    """Commit a hold from several accounts.

    The sources pay in their original order, and the rest is released. A source whose hold has ended is skipped, but the
    commit is refused if it needs money that expired or was released. The captured amount is the sum of the transfers
    of the kind `commit`. The request also needs the `read` role.
    """
    id = call.choose_id(body.id)
    hold, earlier_attempt = await read_hold(call.session.client.chain, call.path_id, id)
    ledger = await _validate_hold(call, hold)
    text = body.amount if isinstance(body.amount, str) else ALL
    amount = AMOUNT_ALL if text == ALL else parse_amount(text, ledger, "amount")
    legs = commit_legs(hold, amount, id=id, earlier_attempt=earlier_attempt)
    return await _post_legs(call, legs, ledger, body)


async def release_payment(call: Call, body: inputs.NewPaymentRelease) -> outputs.ChainReceipt:
    """Release a hold from several accounts.

    A source whose hold has ended is skipped. The request also needs the `read` role.
    """
    id = call.choose_id(body.id)
    hold, earlier_attempt = await read_hold(call.session.client.chain, call.path_id, id)
    ledger = await _validate_hold(call, hold)
    legs = release_legs(hold, id=id, earlier_attempt=earlier_attempt)
    return await _post_legs(call, legs, ledger, body)


async def _validate_hold(call: Call, hold: Sequence[StoredTransfer]) -> Ledger:
    """Reject a payment that is not a decided hold, and return its ledger."""
    require_decided(hold)
    first = hold[0].transfer
    if any(leg.transfer.kind is not Kind.RESERVE or leg.transfer.ledger != first.ledger for leg in hold):
        raise invalid_field("payment", 'must have been created with "kind": "reserve"')
    return await call.session.ledger_by_number(int(first.ledger))


async def _post_legs(
    call: Call, legs: list[Transfer], ledger: Ledger, body: inputs.DerivedChainInput
) -> outputs.ChainReceipt:
    postings = [Posting.from_leg(leg, ledger, body) for leg in legs]
    return await post_derived_chain(call, postings, body)


OPERATIONS: Final = (
    Operation("POST", "/v1/allocations", create_allocation, inputs.NewAllocation, outputs.ChainReceipt, 201),
    Operation("POST", "/v1/payments", create_payment, inputs.NewPayment, outputs.ChainReceipt, 201),
    Operation(
        "POST", "/v1/payments/{payment}/commit", commit_payment, inputs.NewPaymentCommit, outputs.ChainReceipt, 201
    ),
    Operation(
        "POST", "/v1/payments/{payment}/release", release_payment, inputs.NewPaymentRelease, outputs.ChainReceipt, 201
    ),
)
