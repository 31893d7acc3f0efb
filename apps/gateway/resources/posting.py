"""Operations that move or reserve money: transfers, holds, commits, releases, reversals, batches and chains.

Each request is converted to the client's `Transfer` from its own fields and from immutable facts only. A resent request
therefore gives the same transfer on any gateway, and the engine returns the stored outcome.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import UNSET

from apps.gateway import inputs, outputs
from apps.gateway.conflicts import describe_refused_transfers
from apps.gateway.operations import IDEMPOTENCY_KEY, Call, build_operation
from apps.gateway.problems import (
    ProblemError,
    get_problem,
    invalid_field,
    locate_in_item,
    problem_of_refusal,
    require_finished,
)
from apps.gateway.resources.transfers import read_transfer
from apps.gateway.values import KIND_NAMES, NO_ID, format_optional_amount, format_optional_id
from postingengine import (
    AMOUNT_ALL,
    Condition,
    Fault,
    Flag,
    InvalidItem,
    Kind,
    Ledger,
    Metadata,
    NotAllowed,
    Outcome,
    Result,
    StoredTransfer,
    Transfer,
    as_id,
    id_for,
    is_second_part,
    leg_id,
    original_of,
    second_source_id,
    with_conditions,
)
from postingengine.common.spelling import (
    ALL,
    MisspelledField,
    format_id,
    format_time,
    parse_amount,
    parse_balance,
    parse_id,
    parse_reference,
    parse_time,
)

_NO_METADATA: Final = Metadata()
_CAUSED_BY_ANOTHER_LEG: Final = frozenset({Outcome.CHAIN_FAILED, Outcome.ID_REUSED_WITH_DIFFERENT_CHAIN})


class Parties(NamedTuple):
    """The two accounts of a transfer, and their ledger."""

    debit: bytes
    credit: bytes
    ledger: Ledger


class Posting(NamedTuple):
    """A validated transfer, whose ids are bytes and whose amount is in minor units."""

    transfer: Transfer
    ledger: Ledger
    wants_balances: bool


async def create_transfer(call: Call, body: inputs.NewTransfer) -> outputs.Receipt:
    """Create a transfer.

    The money moves immediately. The response is sent after a majority of replicas has synced the transfer to disk.
    """
    posting = _prepare_posting(call.choose_id(body.id), Kind.POST, await _parse_parties(call, body), body)
    if body.conditions:
        return await _post(call, posting, body.conditions)
    transfer = posting.transfer
    # `post` costs much less CPU time than `post_transfer`.
    result = await call.session.client.post(
        transfer.debit,
        transfer.credit,
        transfer.amount,
        ledger=transfer.ledger,
        id=transfer.id,
        code=transfer.code,
        reference=transfer.reference,
        description=transfer.description,
        metadata=transfer.metadata,
        effective_at=transfer.effective_at,
        flags=transfer.flags,
        balances=body.balances,
    )
    return await _require_posted(call, posting, result)


async def create_hold(call: Call, body: inputs.NewHold) -> outputs.Receipt:
    """Create a hold.

    The hold reduces the debit account's available balance until it is committed, released or expires.
    """
    posting = _prepare_posting(call.choose_id(body.id), Kind.RESERVE, await _parse_parties(call, body), body)
    return await _post(call, posting, body.conditions)


async def commit_hold(call: Call, body: inputs.NewCommit) -> outputs.Receipt:
    """Commit a hold.

    The commit moves all or part of the reserved money. It is a transfer with an id of its own: use that id, not the
    hold's, to reverse the payment.
    """
    return await _post_dependent(call, Kind.COMMIT, body, body.conditions)


async def release_hold(call: Call, body: inputs.NewRelease) -> outputs.Receipt:
    """Release a hold.

    The remaining amount becomes available again.
    """
    return await _post_dependent(call, Kind.RELEASE, body, body.conditions)


async def adjust_hold(call: Call, body: inputs.NewAdjustment) -> outputs.Receipt:
    """Raise or lower a hold.

    The hold keeps its id. An increase is checked like a new hold, and a refusal leaves the hold as it was.
    """
    return await _post_dependent(call, Kind.ADJUST, body, [])


async def reverse_transfer(call: Call, body: inputs.NewReversal) -> outputs.Receipt:
    """Reverse a transfer.

    All or part of the money moves back. Several partial reversals may add up to the original amount. The receipt
    shows the original's `debit` and `credit`, although the money moves the other way. The id of a payment with several
    sources or parts is rejected, unless `debit` and `credit` select its first leg. Use `/refunds` for all legs.
    """
    return await _post_dependent(call, Kind.REVERSE, body, body.conditions)


async def _post_dependent(
    call: Call, kind: Kind, body: inputs.DependentTransfer, conditions: list[inputs.Condition]
) -> outputs.Receipt:
    id = call.choose_id(body.id)
    parties = await _find_parties(call, body, "transfer" if kind is Kind.REVERSE else "hold")
    return await _post(call, _prepare_posting(id, kind, parties, body, call.path_id), conditions)


async def create_chain(call: Call, body: inputs.NewTransfers) -> outputs.ChainReceipt:
    """Post several transfers atomically.

    Either all transfers take effect or none does. If the chain is refused, `field` names the transfer that caused this.
    """
    return await _post_chain(call, await _prepare_legs(call, body.transfers), body.conditions, has_listed_legs=True)


async def _post_chain(
    call: Call, postings: list[Posting], conditions: list[inputs.Condition], *, has_listed_legs: bool
) -> outputs.ChainReceipt:
    """Post a chain. `has_listed_legs` says whether the request has a list `transfers` to which errors can refer."""
    transfers, balances = [item.transfer for item in postings], any(item.wants_balances for item in postings)
    if conditions:
        transfers = with_conditions(_parse_conditions(conditions, postings[0].ledger), transfers)
    try:
        all_results = await call.session.client.post_chain(transfers, balances=balances)
    except Fault as fault:
        if fault.item is not None and fault.item < len(conditions):
            raise _locate_condition(call.session.describe_fault(fault), fault.item) from None
        if has_listed_legs:
            raise _locate_fault(call, fault, len(conditions)) from None
        raise
    results = all_results[len(conditions) :]
    if not all(result.posted for result in all_results):
        if (cause := _find_cause(all_results, len(conditions))) < len(conditions):
            raise _locate_condition(problem_of_refusal(all_results[cause]), cause)
        cause -= len(conditions)
        (problem,) = await describe_refused_transfers(call.session.client, [(postings[cause].transfer, results[cause])])
        raise ProblemError(locate_in_item(problem, cause) if has_listed_legs else problem)
    receipts = [_build_receipt(posting, result) for posting, result in zip(postings, results, strict=True)]
    return outputs.ChainReceipt(receipts, all(result.replayed for result in results))


def _find_cause(results: Sequence[Result], condition_count: int) -> int:
    """Return the index of the result that explains the refusal of a chain, which starts with some conditions.

    A conflict comes first, because it means that an earlier request with that id may have moved money.
    """

    def rank(index: int) -> tuple[bool, bool, bool]:
        result = results[index]
        return result.posted, not result.conflict, result.outcome in _CAUSED_BY_ANOTHER_LEG

    # A changed payment changes its conditions too, so the payment's own field is the more useful one.
    own_cause = min(range(condition_count, len(results)), key=rank)
    return min(range(len(results)), key=rank) if results[own_cause].outcome in _CAUSED_BY_ANOTHER_LEG else own_cause


async def create_batch(call: Call, body: inputs.NewTransfers) -> outputs.BatchReceipt:
    """Post several independent transfers.

    Status 200 means that every transfer has its final result, which may be a refusal. If any transfer has none, the
    status is 429, 503 or 504: resend the whole batch, and the finished transfers are replayed. Each transfer needs its
    own `id`, and the `Idempotency-Key` header is rejected. One malformed transfer rejects the whole batch with status
    400, but a missing role fails only the transfers that need it.
    """
    call.require_own_ids([leg.id for leg in body.transfers], "transfers")
    if body.conditions:
        raise invalid_field("conditions", "cannot apply to a batch, which is not atomic: send a chain instead")
    postings = await _prepare_legs(call, body.transfers)
    transfers, balances = [item.transfer for item in postings], any(leg.balances for leg in body.transfers)
    try:
        results = list(
            await call.session.client.post_batch(transfers, balances=balances, strict_order=body.strict_order)
        )
    except Fault as fault:
        raise _locate_fault(call, fault) from None
    require_finished(results, "transfers")
    pairs = list(zip(postings, results, strict=True))
    refused = [(item.transfer, result) for item, result in pairs if isinstance(result, Result) and not result.posted]
    refusals = iter(await describe_refused_transfers(call.session.client, refused))
    items = []
    for index, (posting, result) in enumerate(pairs):
        id = format_id(as_id(posting.transfer.id))
        if isinstance(result, Result) and result.posted:
            items.append(outputs.BatchItem(id, 201, _build_receipt(posting, result), None))
        else:
            problem = call.session.describe_fault(result) if isinstance(result, Fault) else next(refusals)
            items.append(outputs.BatchItem(id, problem.status, None, locate_in_item(problem, index)))
    return outputs.BatchReceipt(items)


def _locate_fault(call: Call, fault: Fault, condition_count: int = 0) -> ProblemError:
    problem = call.session.describe_fault(fault)
    return ProblemError(problem if fault.item is None else locate_in_item(problem, fault.item - condition_count))


def _locate_condition(problem: outputs.Problem, index: int) -> ProblemError:
    problem.field = f"conditions[{index}]"
    return ProblemError(problem)


def _parse_conditions(conditions: list[inputs.Condition], ledger: Ledger) -> list[Condition]:
    """Return the conditions of a request in minor units."""
    parsed = []
    for index, item in enumerate(conditions):
        field, texts = f"conditions[{index}]", {"at_least": item.at_least, "at_most": item.at_most}
        bounds = {
            name: parse_balance(text, ledger, f"{field}.{name}") for name, text in texts.items() if text is not None
        }
        parsed.append(Condition(parse_id(item.account, f"{field}.account"), available=item.available, **bounds))
    return parsed


async def _parse_parties(call: Call, body: inputs.TransferWithAccounts) -> Parties:
    debit, credit = parse_id(body.debit, "debit"), parse_id(body.credit, "credit")
    if debit == credit:
        raise invalid_field("credit", "must differ from debit")
    return Parties(debit, credit, await call.session.ledger_by_code(body.ledger))


async def _find_parties(call: Call, body: inputs.DependentTransfer, noun: str) -> Parties:
    """Return the accounts and ledger of the transfer in the path, and look up those that the body omits."""
    debit = None if body.debit is None else parse_id(body.debit, "debit")
    credit = None if body.credit is None else parse_id(body.credit, "credit")
    ledger = None if body.ledger is None else await call.session.ledger_by_code(body.ledger)
    if debit and credit and ledger:
        return Parties(debit, credit, ledger)
    try:
        stored = await read_transfer(call.session, call.path_id, noun)
    except NotAllowed as fault:
        advice = (
            f"The request needs the missing role only to look up the {noun}: send the {noun}'s `debit`, `credit` and "
            "`ledger` to skip the lookup"
        )
        raise ProblemError(call.session.describe_fault(fault, advice)) from None
    if debit is None and Flag.LINKED in stored.transfer.flags:
        await _require_single_leg(call, stored, noun, names_credit=credit is not None)
    original = original_of(stored, debit, credit, None if ledger is None else ledger.ledger)
    return Parties(
        debit or as_id(original.debit),
        credit or as_id(original.credit),
        ledger or await call.session.ledger_by_number(int(original.ledger)),
    )


async def _require_single_leg(call: Call, stored: StoredTransfer, noun: str, *, names_credit: bool) -> None:
    """Reject the id of a payment with several sources or parts, because the request would reach only its first leg."""
    if Flag.REMAINDER in stored.transfer.flags:
        return
    id = format_id(call.path_id)
    next_legs = [leg.transfer for leg in await call.session.client.chain(call.path_id) if leg.leg == stored.leg + 1]
    remainders = [leg for leg in next_legs if Flag.REMAINDER in leg.flags]
    has_destinations = noun != "hold" and any(leg.debit == stored.transfer.debit for leg in remainders)
    is_second_source = (as_id(leg.id) == as_id(second_source_id(call.path_id)) for leg in next_legs)
    if not has_destinations and (remainders or any(is_second_source)):
        advice = (
            f"commit, release or adjust them all under /v1/payments/{id}"
            if noun == "hold"
            else f"refund them all with /v1/payments/{id}/refunds"
        )
        message = (
            f"has several sources: {advice}, or send `debit` to change only the first source."
            f" /v1/transfers/{id}/chain lists the ids of the other sources"
        )
        raise invalid_field(noun, message)
    if not names_credit and any(_is_second_reserved_part(call.path_id, leg) for leg in next_legs):
        advice = f"commit or release them all under /v1/payments/{id}, or send `debit` and `credit` for the first part"
        raise invalid_field(noun, f"has several destinations: {advice}")
    has_parts = noun != "hold" and not names_credit and any(is_second_part(call.path_id, leg) for leg in next_legs)
    if has_destinations or has_parts:
        message = (
            f"has several parts: refund them all with /v1/payments/{id}/refunds, or send `debit` and `credit` to"
            f" reverse only the first part. /v1/transfers/{id}/chain lists the ids of the other parts"
        )
        raise invalid_field(noun, message)


def _is_second_reserved_part(payment: bytes, leg: Transfer) -> bool:
    """Return whether a leg's id marks it as the second reservation of a payment to several destinations."""
    labels = ("share:1", "part:1")
    ids = [leg_id(payment, label).bytes for label in labels]
    with suppress(InvalidItem):  # Only an id with a placement key has keyed legs.
        ids += [id_for(payment, label).bytes for label in labels]
    return leg.kind == Kind.RESERVE and as_id(leg.id) in ids


async def _prepare_legs(call: Call, legs: list[inputs.Leg]) -> list[Posting]:
    postings = []
    for index, leg in enumerate(legs):
        try:
            id, parties = call.choose_id(leg.id, index), await _parse_parties(call, leg)
            original = NO_ID if leg.original is None else parse_id(leg.original, "original")
            postings.append(_prepare_posting(id, Kind[leg.kind.upper()], parties, leg, original))
        except (ProblemError, MisspelledField) as error:
            problem = get_problem(error)
            raise ProblemError(
                problem if problem.field == IDEMPOTENCY_KEY else locate_in_item(problem, index)
            ) from None
    return postings


def _prepare_posting(
    id: bytes, kind: Kind, parties: Parties, body: inputs.TransferInput, original: bytes = NO_ID
) -> Posting:
    """Convert a request, whose type has only some of the fields. The engine checks which of them suit the kind."""
    amount_text, expected_text = getattr(body, "amount", UNSET), getattr(body, "expected_total", UNSET)
    if amount_text == ALL and kind in (Kind.COMMIT, Kind.REVERSE):
        amount = AMOUNT_ALL
    elif isinstance(amount_text, str):
        amount = parse_amount(amount_text, parties.ledger, "amount")
        if not amount:
            raise invalid_field("amount", "must be more than zero")
    elif kind in (Kind.POST, Kind.RESERVE, Kind.ADJUST):
        raise invalid_field("amount", "is required", "FIELD_MISSING")
    else:
        amount = 0 if kind is Kind.RELEASE else AMOUNT_ALL
    flags = Flag.KEEP_REST if getattr(body, "keep_rest", False) else Flag.NONE
    for name in body.flags:
        flags |= Flag[name.upper()]
    transfer = Transfer(
        parties.debit,
        parties.credit,
        amount,
        parties.ledger.ledger,
        kind,
        id,
        flags,
        original,
        parse_reference(body.reference),
        body.code,
        getattr(body, "expires_after_s", 0),
        parse_time(body.effective_at, "effective_at"),
        body.description or "",
        body.metadata or _NO_METADATA,
        None if expected_text is UNSET else parse_amount(expected_text, parties.ledger, "expected_total"),
    )
    return Posting(transfer, parties.ledger, body.balances)


async def _post(call: Call, posting: Posting, conditions: list[inputs.Condition]) -> outputs.Receipt:
    if conditions:
        return (await _post_chain(call, [posting], conditions, has_listed_legs=False)).transfers[0]
    result = await call.session.client.post_transfer(posting.transfer, balances=posting.wants_balances)
    return await _require_posted(call, posting, result)


async def _require_posted(call: Call, posting: Posting, result: Result) -> outputs.Receipt:
    if not result.posted:
        (problem,) = await describe_refused_transfers(call.session.client, [(posting.transfer, result)])
        raise ProblemError(problem)
    return _build_receipt(posting, result)


def _build_receipt(posting: Posting, result: Result) -> outputs.Receipt:
    transfer, ledger, _ = posting
    return outputs.Receipt(
        id=format_id(as_id(transfer.id)),
        kind=KIND_NAMES[transfer.kind],
        outcome=result.outcome.name,
        replayed=result.replayed,
        debit=format_id(as_id(transfer.debit)),
        credit=format_id(as_id(transfer.credit)),
        amount=format_optional_amount(result.moved, ledger.scale),
        ledger=ledger.code,
        original=format_optional_id(as_id(transfer.followed)),
        booked_at=format_time(result.timestamp),
        debit_balance=format_optional_amount(result.debit_balance, ledger.scale),
        credit_balance=format_optional_amount(result.credit_balance, ledger.scale),
        balances_error=None if result.balances_fault is None else result.balances_fault.message,
    )


OPERATIONS: Final = (
    build_operation("POST", "/v1/transfers", create_transfer, 201),
    build_operation("POST", "/v1/transfers/{transfer}/reversals", reverse_transfer, 201),
    build_operation("POST", "/v1/holds", create_hold, 201),
    build_operation("POST", "/v1/holds/{hold}/commit", commit_hold, 201),
    build_operation("POST", "/v1/holds/{hold}/release", release_hold, 201),
    build_operation("POST", "/v1/holds/{hold}/adjust", adjust_hold, 201),
    build_operation("POST", "/v1/chains", create_chain, 201),
    build_operation("POST", "/v1/batches", create_batch, takes_key=False),
)
