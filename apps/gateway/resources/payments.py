"""Operations that pay or reserve an amount from several accounts in order, and that end such a hold."""

from typing import Final

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import invalid_field
from apps.gateway.resources.posting import (
    Parties,
    Posting,
    find_earlier_attempt,
    post_chain,
    prepare_posting,
    read_decided_chain,
)
from apps.gateway.schema_types import ALL
from apps.gateway.values import parse_amount, parse_id
from postingengine import (
    AMOUNT_ALL,
    Kind,
    Ledger,
    StoredTransfer,
    Transfer,
    commit_legs,
    has_hold_changed,
    legs_from_sources,
    release_legs,
)


async def create_payment(call: Call, body: inputs.NewPayment) -> outputs.ChainReceipt:
    """Pay or reserve from several accounts in order.

    Each source pays what it has available, and the last source pays the rest or refuses the whole payment. The
    response has one transfer per source, whose amount may be zero. The first transfer gets the request's id.
    """
    id, credit = call.choose_id(body.id), parse_id(body.credit, "credit")
    sources = [parse_id(source, f"sources[{index}]") for index, source in enumerate(body.sources)]
    if credit in sources:
        raise invalid_field("credit", "must differ from all accounts in `sources`")
    parties = Parties(sources[0], credit, await call.session.ledger_by_code(body.ledger))
    payment = prepare_posting(id, Kind[body.kind.upper()], parties, body, body.amount, expires_s=body.expires_after_s)
    legs = legs_from_sources(sources, payment.to_transfer())
    return await _post_legs(call, legs, parties.ledger, body)


async def commit_payment(call: Call, body: inputs.NewPaymentCommit) -> outputs.ChainReceipt:
    """Commit a hold from several accounts.

    The sources pay in their original order, and the rest is released. A source whose hold has ended is skipped, but the
    commit is refused if it needs money that expired or was released. The captured amount is the sum of the transfers
    of the kind `commit`. The request also needs the `read` role.
    """
    id, (hold, ledger) = call.choose_id(body.id), await _read_hold(call)
    text = body.amount if isinstance(body.amount, str) else ALL
    amount = AMOUNT_ALL if text == ALL else parse_amount(text, ledger, "amount")
    legs = commit_legs(hold, amount, id=id, earlier_attempt=await _read_earlier_attempt(call, id, hold))
    return await _post_legs(call, legs, ledger, body)


async def release_payment(call: Call, body: inputs.NewPaymentRelease) -> outputs.ChainReceipt:
    """Release a hold from several accounts.

    A source whose hold has ended is skipped. The request also needs the `read` role.
    """
    id, (hold, ledger) = call.choose_id(body.id), await _read_hold(call)
    legs = release_legs(hold, id=id, earlier_attempt=await _read_earlier_attempt(call, id, hold))
    return await _post_legs(call, legs, ledger, body)


async def _read_hold(call: Call) -> tuple[list[StoredTransfer], Ledger]:
    hold = await read_decided_chain(call, call.path_id)
    first = hold[0].transfer
    if any(leg.transfer.kind is not Kind.RESERVE or leg.transfer.ledger != first.ledger for leg in hold):
        raise invalid_field("payment", 'must have been created with "kind": "reserve"')
    return hold, await call.session.ledger_by_number(int(first.ledger))


async def _read_earlier_attempt(call: Call, id: bytes, hold: list[StoredTransfer]) -> list[StoredTransfer]:
    """Return the stored legs of this commit or release, if it may be a retry that needs them."""
    return await find_earlier_attempt(call, id) if has_hold_changed(hold) else []


async def _post_legs(
    call: Call, legs: list[Transfer], ledger: Ledger, body: inputs.TransferInput
) -> outputs.ChainReceipt:
    postings = [Posting.from_leg(leg, ledger, body) for leg in legs]
    return await post_chain(
        call, postings, has_listed_legs=False, has_listed_sources=isinstance(body, inputs.NewPayment)
    )


OPERATIONS: Final = (
    Operation("POST", "/v1/payments", create_payment, inputs.NewPayment, outputs.ChainReceipt, 201),
    Operation(
        "POST", "/v1/payments/{payment}/commit", commit_payment, inputs.NewPaymentCommit, outputs.ChainReceipt, 201
    ),
    Operation(
        "POST", "/v1/payments/{payment}/release", release_payment, inputs.NewPaymentRelease, outputs.ChainReceipt, 201
    ),
)
