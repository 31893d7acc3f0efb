"""Reads a payment with its state: what is reserved, posted and refunded, and the later requests that changed it."""

from collections.abc import Sequence
from typing import Any, Final, cast

from engine.payments.results import choose_outcome, describe_leg, sum_legs
from postingengine.accounts import Ledger
from postingengine.conditions import is_condition, read_condition
from postingengine.events import EventKind
from postingengine.ids import as_id
from postingengine.payment_plans import FindLedger, LedgerReader, build_not_ready, read_commits
from postingengine.refunds import measure_refunds
from postingengine.sources import get_total
from postingengine.spelling import format_amount, format_id, spell_reference
from postingengine.statements import ChainState, ReservationState, StoredTransfer
from postingengine.texts import reference_fields
from postingengine.transfers import Kind
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.outcomes import Outcome

CHANGES_MAX: Final = 100
_CHANGE_KINDS: Final = (EventKind.COMMIT, EventKind.RELEASE, EventKind.ADJUST, EventKind.REVERSE)


async def read_payment(
    id: bytes, reader: LedgerReader, find_ledger: FindLedger, changes_max: int = CHANGES_MAX
) -> api.GetPaymentResponse:
    """Return the payment that a transfer belongs to. Raises the client's `Fault`."""
    chain = await reader.chain(id)
    legs = [leg for leg in chain if not is_condition(leg.transfer)] or list(chain)
    ledgers = {number: await find_ledger(number) for number in {leg.transfer.ledger for leg in chain}}
    first, is_pending = legs[0].transfer, any(leg.chain_state is ChainState.OPEN for leg in chain)
    outcome, cause = (None, 0) if is_pending else choose_outcome([leg.outcome for leg in chain])
    ledger, is_posted = ledgers[first.ledger], outcome is Outcome.POSTED
    if legs[0].leg > len(chain) - len(legs) and all(leg.outcome is Outcome.CHAIN_FAILED for leg in chain):
        outcome = Outcome.CONDITION_FAILED  # The caller may not read the condition that has refused the payment.
    payment = api.GetPaymentResponse(
        id=format_id(as_id(first.id)),
        status=api.PAYMENT_STATUS_PENDING if is_pending else api.PAYMENT_STATUS_REFUSED,
        outcome=cast(Any, outcome),
        ledger=ledger.code,
        legs=[_describe_stored_leg(leg, ledgers[leg.transfer.ledger], is_pending=is_pending) for leg in legs],
        conditions=[
            _describe_condition(leg, ledgers[leg.transfer.ledger]) for leg in chain if is_condition(leg.transfer)
        ],
        failed_condition=cause if outcome and not is_posted and is_condition(chain[cause].transfer) else None,
        code=first.code,
        reference=spell_reference(*reference_fields(first.reference)),
        description=first.description,
        metadata=first.metadata,
    )
    own_legs = [leg for leg in legs if is_posted and leg.transfer.ledger == ledger.ledger]
    commits = await read_commits(reader, own_legs)
    _set_amounts(payment, own_legs, commits, ledger)
    changes = await _read_changes(reader, own_legs, commits, ledger, changes_max)
    payment.changes.extend(changes[:changes_max])
    payment.has_more_changes = len(changes) > changes_max
    return payment


def _describe_stored_leg(leg: StoredTransfer, ledger: Ledger, *, is_pending: bool) -> api.PaymentLeg:
    described = describe_leg(leg.transfer, 0 if is_pending else leg.moved, ledger)
    if not is_pending:
        described.outcome, described.timestamp = cast(Any, leg.outcome), leg.timestamp
        described.group, described.position = leg.group, leg.position
    return described


def _describe_condition(leg: StoredTransfer, ledger: Ledger) -> api.Payment.Condition:
    condition = read_condition(leg.transfer)
    at_least, at_most = (
        None if bound is None else format_amount(int(bound), ledger.scale)
        for bound in (condition.at_least, condition.at_most)
    )
    account = format_id(as_id(condition.account))
    return api.Payment.Condition(account=account, at_least=at_least, at_most=at_most, available=condition.available)


def _set_amounts(
    payment: api.GetPaymentResponse, legs: Sequence[StoredTransfer], commits: Sequence[StoredTransfer], ledger: Ledger
) -> None:
    """Set the amounts of a payment from its successful legs, and its status if it has any."""
    reservations = [leg for leg in legs if leg.transfer.kind is Kind.RESERVE]
    paid_legs = [*(leg for leg in legs if leg.transfer.kind in (Kind.POST, Kind.COMMIT)), *commits]
    if any(leg.reversed is None for leg in paid_legs):
        raise build_not_ready("a group of the payment did not respond")
    posted, refundable = measure_refunds(paid_legs)
    reserved, released = sum(leg.remaining for leg in reservations), sum(leg.given_back for leg in reservations)
    totals = [(leg.transfer, get_total(leg) if leg.transfer.kind is Kind.RESERVE else leg.moved) for leg in legs]
    payment.amount, payment.reserved, payment.posted, payment.released, payment.refunded, payment.refundable = (
        format_amount(amount, ledger.scale)
        for amount in (sum_legs(totals), reserved, posted, released, posted - refundable, refundable)
    )
    if reserved:
        payment.status = api.PAYMENT_STATUS_RESERVED
    elif released and not posted:
        has_expired = any(leg.reservation_state is ReservationState.EXPIRED and leg.given_back for leg in reservations)
        payment.status = api.PAYMENT_STATUS_EXPIRED if has_expired else api.PAYMENT_STATUS_RELEASED
    elif legs:
        payment.status = api.PAYMENT_STATUS_REFUNDED if posted and not refundable else api.PAYMENT_STATUS_POSTED


def _has_changed(leg: StoredTransfer) -> bool:
    is_reservation = leg.transfer.kind is Kind.RESERVE
    return bool(leg.reversed) or (is_reservation and (leg.remaining != leg.moved or leg.adjusted_amount is not None))


async def _read_changes(
    reader: LedgerReader,
    legs: Sequence[StoredTransfer],
    commits: Sequence[StoredTransfer],
    ledger: Ledger,
    changes_max: int,
) -> list[api.PaymentChange]:
    """Return the first requests that took effect on these legs and commits, with one more if there are further ones."""
    originals, times_ns = {leg.transfer.id for leg in (*legs, *commits)}, dict[bytes, int]()
    for leg in filter(_has_changed, (*legs, *commits)):
        if (history := await reader.history(leg.transfer.id)).missing:
            raise build_not_ready(f"the groups {list(history.missing)} did not respond")
        for event in history.events:
            if event.kind in _CHANGE_KINDS and event.outcome is Outcome.POSTED and event.transfer_id != leg.transfer.id:
                times_ns.setdefault(event.transfer_id, event.timestamp)
    changes, seen_ids = list[api.PaymentChange](), set[bytes]()
    for id in sorted(times_ns, key=times_ns.__getitem__):
        if len(changes) > changes_max:
            break
        if id not in seen_ids:
            chain = [leg for leg in await reader.chain(id) if not is_condition(leg.transfer)]
            seen_ids.update(as_id(leg.transfer.id) for leg in chain)
            own_legs = [leg for leg in chain if leg.transfer.followed in originals and leg.outcome is Outcome.POSTED]
            if own_legs:
                changes.append(_describe_change(chain[0], own_legs, ledger))
    return changes


def _describe_change(
    first_leg: StoredTransfer, own_legs: Sequence[StoredTransfer], ledger: Ledger
) -> api.PaymentChange:
    kinds = [leg.transfer.kind for leg in own_legs]
    return api.PaymentChange(
        id=format_id(as_id(first_leg.transfer.id)),
        kind=cast(Any, Kind.COMMIT if Kind.COMMIT in kinds else kinds[0]),
        amount=format_amount(sum_legs([(leg.transfer, leg.moved) for leg in own_legs]), ledger.scale),
        timestamp=first_leg.timestamp,
    )
