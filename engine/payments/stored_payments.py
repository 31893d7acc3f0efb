"""Reads a payment with its state: what is reserved, posted and refunded, and the later requests that changed it."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, cast

from engine.payments.allocation import list_paid_legs, measure_refunds
from engine.payments.baskets import group_legs
from engine.payments.caller_session import LedgerReads
from engine.payments.group_messages import PaymentState, ReadPayment
from engine.payments.history import CommitTotals
from engine.payments.public_state import build_not_ready, list_commits
from engine.payments.results import CONDITION_OUTCOMES, choose_outcome, describe_leg, sum_legs
from engine.payments.stored_legs import Leg, convert_leg
from engine.payments.terms import BASKET_LABEL, Terms, decode_terms, has_label
from postingengine.common.conditions import read_condition
from postingengine.common.ids import as_id
from postingengine.common.ledger_codes import FindLedger
from postingengine.common.ledgers import Ledger
from postingengine.common.rows import Kind
from postingengine.common.spelling import format_amount, format_id, format_time, spell_reference
from postingengine.common.transfers import Transfer
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.outcomes import Outcome
from postingengine.v1.transfer_pb2 import RESERVATION_STATE_EXPIRED, StoredTransfer

CHANGES_MAX: Final = 100

type ReadState = Callable[[list[Leg], ReadPayment], Awaitable[PaymentState]]
"""A function that serves a read for a payment with these legs."""
type ReadTerms = Callable[[Sequence[Leg]], Awaitable[Terms]]


async def read_payment(
    id: bytes,
    reads: LedgerReads,
    find_ledger: FindLedger,
    read_state: ReadState,
    read_terms: ReadTerms,
    changes_max: int = CHANGES_MAX,
) -> api.GetPaymentResponse:
    """Return the payment that a transfer belongs to. Only `reads` must check the caller's roles."""
    messages = await reads.chain(id)
    chain = list(zip(messages, map(convert_leg, messages), strict=True))
    shown = [(stored, leg) for stored, leg in chain if not leg.is_condition] or chain
    ledgers = {number: await find_ledger(number) for number in {leg.ledger for _, leg in chain}}
    first, legs, is_pending = shown[0][0], [leg for _, leg in shown], not all(leg.outcome for _, leg in chain)
    outcome, cause = (None, 0) if is_pending else choose_outcome([leg.outcome for _, leg in chain])
    if first.leg > len(chain) - len(legs) and all(leg.outcome == Outcome.CHAIN_FAILED for _, leg in chain):
        outcome, cause = Outcome.CONDITION_FAILED, -1  # The caller may not read the condition that has failed.
    ledger, transfer = ledgers[legs[0].ledger], first.transfer
    payment = api.GetPaymentResponse(
        id=format_id(transfer.id),
        status=api.PAYMENT_STATUS_PENDING if is_pending else api.PAYMENT_STATUS_REFUSED,
        outcome=cast(Any, outcome),
        ledger=ledger.code,
        legs=[_describe_stored_leg(stored, leg, ledgers[leg.ledger], is_pending=is_pending) for stored, leg in shown],
        conditions=[_describe_condition(stored, leg, ledgers[leg.ledger]) for stored, leg in chain if leg.is_condition],
        failed_condition=cause if outcome in CONDITION_OUTCOMES and cause >= 0 else None,
        code=transfer.code,
        reference=spell_reference(b"" if transfer.reference_text else transfer.reference, transfer.reference_text),
        description=transfer.description,
        metadata=transfer.metadata,
    )
    state = PaymentState(legs if outcome is Outcome.POSTED else [])
    if any(leg.reversed is None for leg in state.legs):
        raise build_not_ready("a group of the payment did not respond")
    if any(leg.has_changed for leg in state.legs):
        state = await read_state(legs, ReadPayment(legs[0].id, changes_max=changes_max + 1))
    if outcome and outcome is not Outcome.POSTED and (amount := (await read_terms(legs)).amount):
        payment.requested_amount = format_amount(int(amount), ledger.scale)
    pairs = [pair for pair in zip(state.legs, list_commits(state), strict=True) if pair[0].ledger == ledger.ledger]
    if (status := _set_amounts(payment, pairs, ledger)) is not None:
        payment.status = status
    if len(pairs) == len(legs) > 1 and has_label(legs, BASKET_LABEL):  # The label saves other payments this read.
        terms = await read_terms(legs) if state.terms is None else decode_terms(state.terms)
        for account, destination in group_legs(terms).items():
            own_pairs = [pairs[index] for index in destination.indexes]
            _set_amounts(payment.destinations.add(account=format_id(account)), own_pairs, ledger)
    changes = [] if state.history is None else state.history.changes
    for change in changes[:changes_max]:
        amount = format_amount(change.amount, ledger.scale)
        added = payment.changes.add(id=format_id(change.id), kind=change.kind, amount=amount)
        added.timestamp, added.booked_at = change.timestamp, format_time(change.timestamp)
    payment.has_more_changes = len(changes) > changes_max
    return payment


def _describe_stored_leg(stored: StoredTransfer, leg: Leg, ledger: Ledger, *, is_pending: bool) -> api.PaymentLeg:
    described = describe_leg(leg.id, leg.kind, leg.debit, leg.credit, leg.followed, ledger)
    described.amount = format_amount(0 if is_pending else leg.moved, ledger.scale)
    if not is_pending:
        described.outcome, described.timestamp, described.booked_at = (
            stored.outcome,
            leg.timestamp,
            format_time(leg.timestamp),
        )
        described.group, described.position = stored.group, stored.position
    return described


def _describe_condition(stored: StoredTransfer, leg: Leg, ledger: Ledger) -> api.Payment.Condition:
    condition = read_condition(Transfer(leg.debit, leg.credit, leg.amount, leg.ledger, code=stored.transfer.code))
    at_least, at_most = (
        None if bound is None else format_amount(int(bound), ledger.scale)
        for bound in (condition.at_least, condition.at_most)
    )
    account = format_id(as_id(condition.account))
    return api.Payment.Condition(account=account, at_least=at_least, at_most=at_most, available=condition.available)


def _set_amounts(
    state: api.GetPaymentResponse | api.DestinationState,
    pairs: Sequence[tuple[Leg, CommitTotals | None]],
    ledger: Ledger,
) -> api.PaymentStatus | None:
    """Set the amounts of some successful legs with their commits, and return their status if there are any legs."""
    legs = [leg for leg, _ in pairs]
    is_refund = bool(legs) and legs[0].kind == Kind.REVERSE  # Its posts are kept fees, which cannot be refunded.
    posted, refundable = measure_refunds([] if is_refund else list_paid_legs(legs, [commits for _, commits in pairs]))
    reserved, released = sum(leg.remaining for leg in legs), sum(leg.given_back for leg in legs)
    totals = [(leg.kind, leg.debit, leg.credit, leg.total if leg.kind == Kind.RESERVE else leg.moved) for leg in legs]
    state.amount, state.reserved, state.posted, state.released, state.refunded, state.refundable = (
        format_amount(amount, ledger.scale)
        for amount in (sum_legs(totals), reserved, posted, released, posted - refundable, refundable)
    )
    if reserved:
        return api.PAYMENT_STATUS_RESERVED
    if released and not posted:
        has_expired = any(leg.state == RESERVATION_STATE_EXPIRED and leg.given_back for leg in legs)
        return api.PAYMENT_STATUS_EXPIRED if has_expired else api.PAYMENT_STATUS_RELEASED
    if legs:
        return api.PAYMENT_STATUS_REFUNDED if posted and not refundable else api.PAYMENT_STATUS_POSTED
    return None
