"""Operations whose chain the gateway computes: split payments and refunds.

A resent request gives the same chain on any gateway. A split depends only on the request. A refund also depends on
earlier reversals, so its retry repeats the stored chain.
"""

import asyncio
from decimal import Decimal
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, Operation, derive_leg_id
from apps.gateway.problems import invalid_field, request_error
from apps.gateway.resources.posting import (
    Parties,
    Posting,
    find_earlier_attempt,
    post_derived_chain,
    prepare_posting,
    read_decided_chain,
)
from apps.gateway.values import format_amount, format_id, parse_amount, parse_id, parse_share
from postingengine import (
    InvalidItem,
    Kind,
    NotFound,
    Outcome,
    StoredTransfer,
    as_id,
    needs_earlier_attempt,
    refund_backwards,
    refund_in_proportion,
    split_by_percentages,
    split_by_shares,
)

REFUND_WAIT_S_MAX: Final = 10.0
_refund_turns: Final = WeakValueDictionary[object, asyncio.Lock]()
"""A lock for each chain that this process is refunding, by the id of its first leg."""


async def create_split(call: Call, body: inputs.NewSplit) -> outputs.ChainReceipt:
    """Divide a payment among several accounts.

    The parts add up to the amount exactly, and are posted as one chain. Each part is rounded down, and the remaining
    minor units go to the parts that lost the most, or to the earlier part if two lost the same. A part of zero is
    omitted. The first transfer gets the request's id, from which the other ids derive.
    """
    id, debit = call.choose_id(body.id), parse_id(body.debit, "debit")
    ledger = await call.session.ledger_by_code(body.ledger)
    amount = parse_amount(body.amount, ledger, "amount")
    if not amount:
        raise invalid_field("amount", "must be more than zero")
    postings = [
        prepare_posting(
            derive_leg_id(id, index), Kind.POST, Parties(debit, credit, ledger), body, format_amount(part, ledger.scale)
        )
        for index, (credit, part) in enumerate(_divide(body, debit, amount).items())
    ]
    return await post_derived_chain(call, postings, body)


async def refund_chain(call: Call, body: inputs.NewRefund) -> outputs.ChainReceipt:
    """Refund part of a chain.

    The id in the path can be that of any leg. Every leg is reversed in the same proportion, atomically and in reverse
    order. Releases are skipped. If the order was paid and split in separate steps, name the other steps in
    `other_chains`. The first reversal gets the request's id, from which the other ids derive. The request also needs
    the `read` role. If earlier reversals have left a leg too little for its share, the refund is in proportion to the
    remaining amounts. With `backwards`, the last part is instead reversed in full before the part that precedes it.
    """
    id, legs = call.choose_id(body.id), await _read_order(call, body.other_chains)
    # Concurrent refunds would each read the chain without the other, and take the same part twice.
    turn = _refund_turns.setdefault(legs[0].transfer.id, asyncio.Lock())
    try:
        await asyncio.wait_for(turn.acquire(), REFUND_WAIT_S_MAX)
    except TimeoutError:
        raise request_error(
            503, "NOT_READY", "another refund of this chain is running: resend this one later"
        ) from None
    try:
        return await _post_refund(call, body, id, await _read_order(call, body.other_chains))
    finally:
        turn.release()


async def _post_refund(
    call: Call, body: inputs.NewRefund, id: bytes, legs: list[StoredTransfer]
) -> outputs.ChainReceipt:
    ledger = await call.session.ledger_by_number(int(legs[0].transfer.ledger))
    amount = parse_amount(body.amount, ledger, "amount")
    refunded_before = parse_amount(body.refunded_before, ledger, "refunded_before")
    if any(leg.reversed is None for leg in legs if leg.transfer.kind is not Kind.RELEASE):
        raise request_error(503, "NOT_READY", "a group did not respond: resend the request later with the same id")
    refund = refund_backwards if body.backwards else refund_in_proportion
    build_refund = partial(refund, amount=amount, id=id, refunded_before=refunded_before, scale=ledger.scale)
    needs_lookup = needs_earlier_attempt(legs, build_refund, refunded_before)
    reversals = build_refund(legs, earlier_attempt=await find_earlier_attempt(call, id) if needs_lookup else [])
    postings = [Posting.from_leg(reversal, ledger, body) for reversal in reversals]
    return await post_derived_chain(call, postings, body)


def _divide(body: inputs.NewSplit, debit: bytes, amount: int) -> dict[bytes, int]:
    """Return the minor units of each credit account."""
    shares: dict[bytes, Decimal] = {}
    for index, part in enumerate(body.parts):
        credit = parse_id(part.credit, f"parts[{index}].credit")
        if credit == debit or credit in shares:
            raise invalid_field(
                f"parts[{index}].credit", "must differ from the debit account and from the accounts of the other parts"
            )
        shares[credit] = parse_share(part.share, f"parts[{index}].share")
    remainder_to = None if body.remainder_to is None else parse_id(body.remainder_to, "remainder_to")
    if remainder_to == debit:
        raise invalid_field("remainder_to", "must differ from debit")
    if remainder_to is not None and body.by != "percentages":
        raise invalid_field("remainder_to", 'is allowed only if the request has "by": "percentages"')
    try:
        if body.by == "shares":
            return split_by_shares(amount, shares)
        return split_by_percentages(amount, shares, remainder_to=remainder_to)
    except InvalidItem as fault:
        raise invalid_field("parts", f"cannot be used: {fault.message}") from None


async def _read_order(call: Call, other_chains: list[str]) -> list[StoredTransfer]:
    """Return the legs of the chain in the path and of the other chains, each leg once and in booking order."""
    legs = await read_decided_chain(call, call.path_id)
    _require_refundable(legs, legs[0], "transfer")
    if not other_chains:
        return legs
    legs_by_id = {leg.transfer.id: leg for leg in legs}
    for index, text in enumerate(other_chains):
        field = f"other_chains[{index}]"
        try:
            other_legs = await read_decided_chain(call, parse_id(text, field))
        except NotFound:
            raise invalid_field(field, f"must be the id of a stored transfer; got {text!r}") from None
        _require_refundable(other_legs, legs[0], field)
        legs_by_id |= {leg.transfer.id: leg for leg in other_legs}
    return sorted(legs_by_id.values(), key=lambda leg: leg.timestamp)


def _require_refundable(legs: list[StoredTransfer], first_leg: StoredTransfer, field: str) -> None:
    if all(leg.transfer.kind is Kind.RESERVE for leg in legs):
        raise invalid_field(field, "is a hold: refund the commit that captured it, or release the hold")
    for leg in legs:
        transfer = leg.transfer
        is_payment = leg.outcome is Outcome.POSTED and transfer.kind in (Kind.POST, Kind.COMMIT, Kind.RELEASE)
        if not is_payment or transfer.ledger != first_leg.transfer.ledger:
            message = (
                "must belong to a chain of successful payments and commits in one ledger, but the leg "
                f"{format_id(as_id(transfer.id))} is not: refund the legs with /v1/chains instead"
            )
            raise invalid_field(field, message)


OPERATIONS: Final = (
    Operation("POST", "/v1/splits", create_split, inputs.NewSplit, outputs.ChainReceipt, 201),
    Operation("POST", "/v1/transfers/{transfer}/refunds", refund_chain, inputs.NewRefund, outputs.ChainReceipt, 201),
)
