"""Reads the result of a payment, and checks the rules that hold whatever the ledger's state is."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple
from uuid import UUID

from chaos.generator.operations import Chain, Leg
from engine.core.outcomes import Outcome
from engine.rpc.faults import Fault, fault_from_status
from postingengine import Flag, Kind
from tests.checker.caller import FINAL_CODES, Attempt
from tests.checker.payments.commands import ALL, Payment, PostPayments, parse_amount, parse_parts
from tests.checker.payments.model import divide_payment
from tests.checker.responses import ID_REUSED, POSTED
from tests.checker.violations import Violation
from tests.equality.names import name_of

BALANCING: Final = Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT
_STATE_FIELDS: Final = re.compile(
    r"(\w+\.)?(payment|amount|expected_total|others\[0]|backwards|destinations\[\d]\.amount)"
)
"""The fields of a later request whose validity depends on the earlier payments."""


class PaymentResult(NamedTuple):
    """The permanent part of a payment's result."""

    outcome: str
    amount: int
    legs: Chain
    """The reported legs, each with the amount that it has moved."""

    @property
    def is_posted(self) -> bool:
        return self.outcome == POSTED

    def __str__(self) -> str:
        legs = (f"{leg.kind.name.lower()} {leg.debit}>{leg.credit} {leg.amount}" for leg in self.legs)
        return f"{self.outcome} {self.amount} [{', '.join(legs)}]"


def read_name(uuid: str) -> str:
    """Return the name of an id in a response."""
    return uuid and name_of(UUID(uuid).bytes)


def read_result(message: Any) -> PaymentResult:
    """Return the result in a `PaymentResult` or a `GetPaymentResponse`."""
    legs = []
    for leg in message.legs:
        debit, credit, id, original = map(read_name, (leg.debit, leg.credit, leg.id, leg.original))
        legs.append(Leg(Kind(leg.kind), debit, credit, parse_amount(leg.amount), id, original))
    return PaymentResult(Outcome(message.outcome).name, parse_amount(message.amount), tuple(legs))


def list_final_results(command: PostPayments, attempt: Attempt) -> Iterator[tuple[Payment, PaymentResult | Fault]]:
    """Yield each payment that has an outcome or a final fault in an attempt. Raises `Violation`."""
    for index, payment in enumerate(command.payments):
        message = attempt.response and attempt.response.results[index]
        if message and not message.HasField("fault"):
            _check_result(payment, result := read_result(message))
            yield payment, result
        elif (fault := fault_from_status(message.fault) if message else attempt.fault).code in FINAL_CODES:
            if not _may_reject(payment, fault):
                raise Violation("valid payment is rejected", f"`{payment}`: {fault}")
            yield payment, fault


def sum_by_account(legs: Iterable[Leg]) -> Counter[str]:
    """Return what each account receives from legs, less what it pays. A reversal counts like its original."""
    sums = Counter[str]()
    for leg in legs:
        if leg.kind != Kind.RELEASE:
            sums[leg.debit] -= leg.amount
            sums[leg.credit] += leg.amount
    return sums


def _may_reject(payment: Payment, fault: Fault) -> bool:
    """Return whether the manual has this fault for a well-formed payment."""
    if payment.of:
        return fault.reason == "TRANSFER_NOT_FOUND" or bool(_STATE_FIELDS.fullmatch(fault.field))
    if fault.reason == "BALANCING_IN_CHAIN":
        return len(parse_parts(payment.to)) > 1 or bool(payment.via or payment.fees)
    return "would receive more than its debt" in fault.message


def _is_divided(payment: Payment, result: PaymentResult) -> bool:
    return +sum_by_account(result.legs) == divide_payment(payment, result.amount, {})


def _check_result(payment: Payment, result: PaymentResult) -> None:
    legs = [leg for leg in result.legs if payment.action != "refund" or leg.kind == Kind.REVERSE]
    kinds, moved = {leg.kind for leg in legs}, (+sum_by_account(legs)).total()
    if kinds == {Kind.RELEASE}:
        moved = sum(leg.amount for leg in result.legs)
    is_stated = payment.amount not in (0, ALL) and not payment.flags & BALANCING
    if result.outcome.startswith(ID_REUSED):
        problem = "conflicts with its own attempt"
    elif result.outcome == Outcome.CHAIN_FAILED.name:
        problem = "has no reason"
    elif result.legs[0].id != payment.id:
        problem = "does not give its id to its first leg"
    elif result.amount != moved and Kind.ADJUST not in kinds:
        problem = "has another amount than its legs"
    elif result.amount != (payment.amount if is_stated else result.amount) * result.is_posted:
        problem = "has another amount than its request"
    elif result.is_posted and not payment.of and ":debt" not in payment.to and not _is_divided(payment, result):
        problem = "does not divide the amount that it has moved"
    else:
        return
    raise Violation(f"payment {problem}", f"`{payment}` got {result}")
