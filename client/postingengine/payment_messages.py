"""Converts payments and their results between the client's types and the messages of payment.proto."""

from collections.abc import Iterable
from decimal import Decimal
from typing import Any, cast

from postingengine.common.amounts import AMOUNT_ALL, Amount, minor_units
from postingengine.common.conditions import Condition
from postingengine.common.destinations import Destination
from postingengine.common.faults import InvalidItem, invalid, wrong_type
from postingengine.common.id_bytes import IdBytes
from postingengine.common.ids import Id, as_id
from postingengine.common.ledger_codes import FindLedger
from postingengine.common.ledgers import Ledger
from postingengine.common.metadata import check_metadata
from postingengine.common.payments import (
    Adjust,
    BasketItem,
    Commit,
    DestinationAmount,
    Fee,
    Part,
    Pay,
    Payment,
    Refund,
    Release,
)
from postingengine.common.rows import Flag, Kind
from postingengine.common.spelling import ALL, format_amount, format_id, format_time, spell_reference
from postingengine.common.texts import reference_fields
from postingengine.common.transfers import time_ns
from postingengine.faults import decode_status, fault_of
from postingengine.metadata import decode_metadata
from postingengine.payments import (
    DestinationState,
    PaymentChange,
    PaymentLeg,
    PaymentResult,
    PaymentStatus,
    StoredPayment,
)
from postingengine.v1 import payment_pb2 as api
from postingengine.v1.outcomes import Outcome


async def encode_payments(payments: Iterable[Payment], find_ledger: FindLedger) -> list[api.Payment]:
    """Return the message of each payment. Raises `InvalidItem` with the index of an invalid payment."""
    messages = list[api.Payment]()
    for index, payment in enumerate(payments):
        try:
            ledger = None if payment.ledger is None else await find_ledger(payment.ledger)
            try:
                messages.append(_encode_payment(payment, ledger))
            except InvalidItem:
                raise
            except (TypeError, ValueError) as error:
                raise wrong_type(f"a field of the payment has the wrong type or is out of range: {error}") from None
        except InvalidItem as fault:
            fault.of_item(index)
            raise
    return messages


def _encode_payment(payment: Payment, ledger: Ledger | None) -> api.Payment:
    effective_ns = time_ns(payment.effective_at, "effective_at")
    return api.Payment(
        id=_spell_id(payment.id, "id"),
        ledger=None if ledger is None else ledger.code,
        amount=ALL if payment.amount == AMOUNT_ALL else _spell_amount(payment.amount, ledger, "amount"),
        conditions=[_encode_condition(condition, ledger) for condition in payment.conditions],
        flags=cast(Any, [int(flag) for flag in Flag(payment.flags)]),
        code=payment.code,
        reference=None if payment.reference is None else spell_reference(*reference_fields(payment.reference)),
        description=payment.description,
        metadata=check_metadata(payment.metadata),
        effective_at=format_time(effective_ns) if effective_ns else None,
        keyed_legs=payment.keyed_legs,
        **_encode_action(payment.action, ledger),
    )


def _encode_action(action: Pay | Commit | Release | Adjust | Refund, ledger: Ledger | None) -> dict[str, Any]:
    if isinstance(action, Pay):
        last_index = len(action.destinations) - 1
        pay = api.Payment.Pay(
            sources=[_spell_id(source, "sources") for source in action.sources],
            destinations=[
                _encode_destination(destination, ledger, is_last=index == last_index)
                for index, destination in enumerate(action.destinations)
            ],
            via=None if action.via is None else _spell_id(action.via, "via"),
            reserve=action.reserve,
            expires_after_s=action.expires_after_s,
        )
        return {"pay": pay}
    if not isinstance(action, Commit | Release | Adjust | Refund):
        raise wrong_type(f"action must be a Pay, Commit, Release, Adjust or Refund; got {action!r:.100}", "action")
    fields: dict[str, Any] = action._asdict() | {"payment": _spell_id(action.payment, "payment")}
    if named := fields.pop("destinations", None):
        fields["destinations"] = [_encode_named_destination(item, ledger) for item in named]
        if isinstance(action, Release):
            if fields.pop("or_prevent") is not None:
                raise invalid("or_prevent cannot be used with destinations, because it ends a whole hold", "or_prevent")
            return {"partial_release": fields}
    if isinstance(action, Refund):
        fields["others"] = [_spell_id(other, "others") for other in action.others]
        fields["refunded_before"] = _spell_amount(action.refunded_before or None, ledger, "refunded_before")
    elif isinstance(action, Adjust):
        fields["expected_total"] = _spell_amount(action.expected_total, ledger, "expected_total")
    elif isinstance(action, Release) and action.or_prevent is not None:
        source, destination = (_spell_id(account, "or_prevent") for account in action.or_prevent)
        fields["or_prevent"] = {"source": source, "destination": destination}
    return {type(action).__name__.lower(): fields}


def _encode_named_destination(item: DestinationAmount, ledger: Ledger | None) -> api.Payment.DestinationAmount:
    if not isinstance(item, DestinationAmount):
        raise wrong_type(f"each destination must be a DestinationAmount; got {item!r:.100}", "destinations")
    amount = ALL if item.amount == AMOUNT_ALL else _spell_amount(item.amount, ledger, "destinations")
    account = _spell_id(item.account, "destinations")
    return api.Payment.DestinationAmount(account=account, amount=amount, keep_fees=item.keep_fees)


def _encode_fee(fee: Fee, ledger: Ledger | None) -> api.Payment.Fee:
    if not isinstance(fee, Fee) or isinstance(fee.percent, float):
        raise wrong_type(f"each fee must be a Fee whose percent is an int or a Decimal; got {fee!r:.100}", "fees")
    percent, fixed = f"{Decimal(fee.percent):f}", _spell_amount(fee.fixed or None, ledger, "fees")
    return api.Payment.Fee(account=_spell_id(fee.account, "fees"), percent=percent, fixed=fixed)


def _encode_destination(
    item: Id | Destination | Part | BasketItem, ledger: Ledger | None, *, is_last: bool
) -> api.Payment.Destination:
    if isinstance(item, BasketItem):
        return api.Payment.Destination(
            account=_spell_id(item.account, "destinations"),
            amount=_spell_amount(item.amount, ledger, "destinations"),
            fees=[_encode_fee(fee, ledger) for fee in item.fees],
        )
    if isinstance(item, Part):
        if (item.share is None) == (item.percent is None) or isinstance(item.share or item.percent, float):
            raise invalid("a Part must have either a share or a percent, as an int or a Decimal", "destinations")
        share, percent = (None if number is None else f"{Decimal(number):f}" for number in item[1:])
        return api.Payment.Destination(account=_spell_id(item.account, "destinations"), share=share, percent=percent)
    account, cap = item if isinstance(item, Destination) else (item, None)
    return api.Payment.Destination(
        account=_spell_id(account, "destinations"),
        cap=_spell_amount(cap, ledger, "destinations"),
        debt=True if cap is None and not is_last else None,
    )


def _encode_condition(condition: Condition, ledger: Ledger | None) -> api.Payment.Condition:
    if not isinstance(condition, Condition) or (condition.at_least is None) == (condition.at_most is None):
        raise invalid("each condition must be a `Condition` with either at_least or at_most", "conditions")
    at_least, at_most = (
        None if bound is None else f"{'-' * (bound < 0)}{_spell_amount(_drop_sign(bound), ledger, 'conditions')}"
        for bound in (condition.at_least, condition.at_most)
    )
    return api.Payment.Condition(
        account=_spell_id(condition.account, "conditions"),
        at_least=at_least,
        at_most=at_most,
        available=condition.available,
    )


def _drop_sign(amount: Amount) -> Amount:
    return amount.copy_abs() if isinstance(amount, Decimal) else abs(amount)  # `abs` would round a long decimal.


def _spell_id(id: Id, field: str) -> str:
    return format_id(as_id(id, field))


def _spell_amount(amount: Amount | None, ledger: Ledger | None, field: str) -> str | None:
    if amount is None:
        return None
    if ledger is not None:
        return format_amount(minor_units(amount, ledger.scale), ledger.scale)
    if not isinstance(amount, Decimal):
        raise invalid(f"{field} must be a Decimal, unless the payment names its ledger; got {amount!r}", field)
    return f"{amount:f}"


def decode_payment_result(result: api.PaymentResult) -> PaymentResult:
    """Decode the result of a payment that has an outcome."""
    return PaymentResult(
        _decode_id(result.id),
        Outcome(result.outcome),
        result.replayed,
        Decimal(result.amount),
        result.ledger,
        tuple(map(_decode_leg, result.legs)),
        result.failed_condition if result.HasField("failed_condition") else None,
        tuple(map(_decode_leg, result.condition_legs)),
    )


def decode_stored_payment(payment: api.GetPaymentResponse) -> StoredPayment:
    """Decode a payment with its state."""
    return StoredPayment(
        id=_decode_id(payment.id),
        status=PaymentStatus(payment.status),
        outcome=Outcome(payment.outcome) if payment.outcome else None,
        ledger=payment.ledger,
        amount=Decimal(payment.amount),
        reserved=Decimal(payment.reserved),
        posted=Decimal(payment.posted),
        released=Decimal(payment.released),
        refunded=Decimal(payment.refunded),
        refundable=Decimal(payment.refundable),
        legs=tuple(map(_decode_leg, payment.legs)),
        changes=tuple(
            PaymentChange(_decode_id(change.id), Kind(change.kind), Decimal(change.amount), change.timestamp)
            for change in payment.changes
        ),
        has_more_changes=payment.has_more_changes,
        conditions=tuple(
            Condition(
                _decode_id(item.account), _decode_amount(item.at_least), _decode_amount(item.at_most), item.available
            )
            for item in payment.conditions
        ),
        failed_condition=payment.failed_condition if payment.HasField("failed_condition") else None,
        code=payment.code,
        reference=payment.reference,
        description=payment.description,
        metadata=decode_metadata(payment.metadata),
        requested_amount=_decode_amount(payment.requested_amount),
        destinations=tuple(map(_decode_destination, payment.destinations)),
    )


def _decode_destination(state: api.DestinationState) -> DestinationState:
    amounts = state.amount, state.reserved, state.posted, state.released, state.refunded, state.refundable
    return DestinationState(_decode_id(state.account), *map(Decimal, amounts))


def _decode_leg(leg: api.PaymentLeg) -> PaymentLeg:
    status = decode_status(leg.balances_fault)._replace(item=None) if leg.HasField("balances_fault") else None
    return PaymentLeg(
        _decode_id(leg.id),
        Kind(leg.kind),
        _decode_id(leg.debit),
        _decode_id(leg.credit),
        Decimal(leg.amount),
        leg.ledger,
        _decode_id(leg.original) if leg.original else None,
        _decode_amount(leg.debit_balance),
        _decode_amount(leg.credit_balance),
        Outcome(leg.outcome) if leg.outcome else None,
        leg.timestamp,
        leg.group,
        leg.position if leg.HasField("position") else None,
        None if status is None else fault_of(status, outcome_unknown=False),
    )


def _decode_id(text: str) -> IdBytes:
    return IdBytes(bytes.fromhex(text.replace("-", "")))


def _decode_amount(text: str) -> Decimal | None:
    return Decimal(text) if text else None
