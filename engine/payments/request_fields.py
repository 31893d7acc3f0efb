"""Checks the fields that all kinds of payments have, and turns a payment's legs into rows."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from decimal import Decimal
from typing import Final, cast

import msgspec

from engine.messages.row_results import Rows
from engine.messages.texts import TextRefused, Texts, register_texts
from engine.payments.terms import convert_field
from postingengine.common.amounts import AMOUNT_ALL, Amount, minor_units
from postingengine.common.conditions import Condition, with_conditions
from postingengine.common.faults import invalid
from postingengine.common.ids import NO_ID
from postingengine.common.ledgers import Ledger
from postingengine.common.payments import Adjust, Commit, Pay, Payment, Refund, Release
from postingengine.common.rows import REFERENCE_AT, Flag
from postingengine.common.texts import is_text, reference_fields
from postingengine.common.transfers import Transfer, copy_with, pack_transfer

_FLAGS: Final = int(Flag.FORCE | Flag.LATE | Flag.LIMIT_EXEMPT)
_REFERENCE_END: Final = REFERENCE_AT + len(NO_ID)
_PAY_FLAGS: Final = int(_FLAGS | Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)


def check_options(payment: Payment) -> None:
    """Raise `InvalidItem` unless a payment's flags and conditions suit its action."""
    if not (payment.flags or payment.conditions):
        return
    action = payment.action
    if unsuitable := int(payment.flags) & ~(_PAY_FLAGS if isinstance(action, Pay) else _FLAGS):
        raise invalid(f"flags must not have {Flag(unsuitable).name} in this request", "flags", "FLAGS_INVALID")
    is_prevention = isinstance(action, Release) and action.or_prevent is not None
    is_recall = isinstance(action, Refund) and action.up_to_available
    if payment.conditions and (isinstance(action, Adjust) or is_prevention or is_recall):
        raise invalid("an adjustment, a prevention or a recall cannot have conditions", "conditions")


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
    if not payment.conditions:
        return []

    def convert(bound: Amount | None, field: str) -> int | None:
        if isinstance(bound, Decimal):
            return convert_field(bound.copy_abs(), ledger.scale, field) * (-1 if bound < 0 else 1)
        return bound

    return [
        replace(
            item,
            at_least=convert(item.at_least, f"conditions[{index}].at_least"),
            at_most=convert(item.at_most, f"conditions[{index}].at_most"),
        )
        for index, item in enumerate(payment.conditions)
    ]


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A planned transfer without its description and metadata. Plans store this struct, so never change a field."""

    data: bytes
    """The 128-byte row. Its reference is an id or zero, and never the key of a text."""
    reference_text: str = ""


def pack_leg(leg: Transfer, *, is_linked: bool) -> Row:
    """Return the row of a leg that has minor units, and no description or metadata. Raises `InvalidItem`."""
    text = ""
    if leg.reference is not NO_ID and is_text(leg.reference):
        (_, text), leg = reference_fields(leg.reference), copy_with(leg, reference=NO_ID)
    return Row(pack_transfer(leg, cast(int, leg.amount), None, is_linked), text)


def build_chain(conditions: Sequence[Condition], legs: Sequence[Transfer]) -> tuple[Row, ...]:
    """Return the linked rows of some conditions and legs. Raises `InvalidItem`."""
    chain = with_conditions(conditions, legs) if conditions else legs
    return tuple([pack_leg(leg, is_linked=leg is not chain[-1]) for leg in chain])


def encode_reference(reference: bytes, text: str, description: str, metadata: Mapping[str, str], texts: Texts) -> bytes:
    """Return the reference field of a row, and add the texts that it stands for to `texts`. Raises `InvalidItem`."""
    try:
        return register_texts(reference, text, description, metadata, texts)
    except TextRefused as error:
        field = error.field.removesuffix("_text")  # A payment has one field for both kinds of reference.
        raise invalid(str(error).replace(error.field, field, 1), field, "TEXT_INVALID") from None


def add_texts(rows: Sequence[Row], condition_count: int, description: str, metadata: Mapping[str, str]) -> Rows:
    """Give a description and metadata to the rows after the first `condition_count`. Raises `InvalidItem`."""
    texts, keys, parts = Texts(), dict[tuple[bytes, str], bytes](), [row.data for row in rows]
    for index in range(condition_count, len(rows)):
        data, text = parts[index], rows[index].reference_text
        if (reference := data[REFERENCE_AT:_REFERENCE_END]) != NO_ID or text or description or metadata:
            if (key := keys.get((reference, text))) is None:
                key = keys[reference, text] = encode_reference(reference, text, description, metadata, texts)
            parts[index] = data[:REFERENCE_AT] + key + data[_REFERENCE_END:]
    return Rows(b"".join(parts), texts)
