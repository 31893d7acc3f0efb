"""Checks the fields that all kinds of payments have, and turns a payment's legs into the messages of its chain."""

from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Final

from postingengine.common.amounts import AMOUNT_ALL, Amount, minor_units
from postingengine.common.conditions import Condition, with_conditions
from postingengine.common.faults import invalid
from postingengine.common.ledgers import Ledger
from postingengine.common.metadata import metadata_fault
from postingengine.common.payments import Adjust, Commit, Pay, Payment, Refund, Release
from postingengine.common.rows import Flag
from postingengine.common.text_rules import fault_in
from postingengine.common.texts import DESCRIPTION_BYTES_MAX
from postingengine.common.transfers import Transfer
from postingengine.messages import transfer_message
from postingengine.v1 import transfer_pb2

_FLAGS: Final = int(Flag.FORCE | Flag.LATE | Flag.LIMIT_EXEMPT)
_PAY_FLAGS: Final = int(_FLAGS | Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)


def check_options(payment: Payment) -> None:
    """Raise `InvalidItem` unless a payment's flags and conditions suit its action."""
    action = payment.action
    if unsuitable := int(payment.flags) & ~(_PAY_FLAGS if isinstance(action, Pay) else _FLAGS):
        raise invalid(f"flags must not have {Flag(unsuitable).name} in this request", "flags", "FLAGS_INVALID")
    is_prevention = isinstance(action, Release) and action.or_prevent is not None
    is_recall = isinstance(action, Refund) and action.up_to_available
    if payment.conditions and (isinstance(action, Adjust) or is_prevention or is_recall):
        raise invalid("an adjustment, a prevention or a recall cannot have conditions", "conditions")


def check_texts(payment: Payment) -> None:
    """Raise `InvalidItem` if a payment's texts are invalid. Call this before every leg gets a copy of them."""
    if payment.description and (problem := fault_in(payment.description, "description", DESCRIPTION_BYTES_MAX)):
        raise invalid(problem, "description", "TEXT_INVALID")
    if payment.metadata and (problem := metadata_fault(payment.metadata)):
        raise invalid(problem, "metadata", "TEXT_INVALID")


def convert_amount(payment: Payment, ledger: Ledger) -> int:
    """Return a payment's amount in minor units, which is 0 for a release. Raises `InvalidItem`."""
    if isinstance(payment.action, Release):
        if payment.amount is not None:
            raise invalid("a release takes no amount: commit the part that is due instead", "amount")
        return 0
    can_take_all = isinstance(payment.action, Commit | Refund)
    if payment.amount is None:
        advice = ': state it, or "all" for everything that is left' if can_take_all else ""
        raise invalid(f"amount is required{advice}", "amount", "FIELD_MISSING")
    if not (amount := minor_units(payment.amount, ledger.scale)):
        raise invalid("amount must be above zero; got 0", "amount")
    if amount == AMOUNT_ALL and not can_take_all:
        raise invalid('amount can be "all" only for a commit or a refund', "amount")
    return amount


def convert_conditions(payment: Payment, ledger: Ledger) -> list[Condition]:
    """Return a payment's conditions with their bounds in minor units. Raises `InvalidItem`."""

    def convert(bound: Amount | None) -> int | None:
        if isinstance(bound, Decimal):
            return minor_units(bound.copy_abs(), ledger.scale) * (-1 if bound < 0 else 1)
        return bound

    return [
        replace(item, at_least=convert(item.at_least), at_most=convert(item.at_most)) for item in payment.conditions
    ]


def build_chain(conditions: Sequence[Condition], legs: Sequence[Transfer]) -> list[transfer_pb2.Transfer]:
    """Return the linked messages of some conditions and legs. Raises `InvalidItem`."""
    chain = with_conditions(conditions, legs)
    return [transfer_message(leg, is_linked=leg is not chain[-1]) for leg in chain]
