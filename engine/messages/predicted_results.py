"""Describes the predicted result of a transfer in the form of a payment's result."""

from collections.abc import Mapping

from postingengine.common.amounts import unsigned
from postingengine.common.spelling import format_amount, format_id
from postingengine.v1.payment_pb2 import PaymentLeg, PaymentResult
from postingengine.v1.transfer_pb2 import Transfer, TransferResult
from postingengine.v1.types_pb2 import Ledger


def describe_result(ledgers: Mapping[int, Ledger], transfer: Transfer, result: TransferResult) -> PaymentResult:
    """Return the predicted result of a transfer in the form of a payment with one leg."""
    if not result.outcome:
        return PaymentResult(id=format_id(transfer.id), fault=result.fault)
    ledger = ledgers.get(transfer.ledger, Ledger(code=str(transfer.ledger)))
    amount = format_amount(unsigned(result.moved), ledger.scale)
    leg = PaymentLeg(
        id=format_id(transfer.id),
        kind=transfer.kind,
        debit=format_id(transfer.debit_account),
        credit=format_id(transfer.credit_account),
        amount=amount,
        ledger=ledger.code,
    )
    return PaymentResult(
        id=leg.id, outcome=result.outcome, replayed=result.replayed, amount=amount, ledger=ledger.code, legs=[leg]
    )
