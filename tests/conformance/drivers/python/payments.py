"""Converts whole payments between their JSON form and the Python client's types."""

import uuid
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from decimal import Decimal
from enum import Enum
from typing import Any

from postingengine import (
    AMOUNT_ALL,
    Adjust,
    BasketItem,
    Commit,
    Condition,
    Destination,
    DestinationAmount,
    Fee,
    Flag,
    Part,
    Pay,
    Payment,
    Refund,
    Release,
)

Json = dict[str, Any]
ACTIONS = {
    "pay": Pay,
    "commit": Commit,
    "release": Release,
    "adjust": Adjust,
    "refund": Refund,
    "partial_release": Release,
}


def parse_payment(payment: Json) -> Payment:
    (name,) = payment.keys() & ACTIONS
    arguments = _parse_fields(payment)
    action = _parse_fields(arguments.pop(name))
    if "destinations" in action:
        parse = _parse_destination if name == "pay" else DestinationAmount
        action["destinations"] = [parse(**_parse_fields(item)) for item in action["destinations"]]
    return Payment(ACTIONS[name](**action), **arguments)


def _parse_fields(message: Json) -> Json:
    parsers = dict.fromkeys(("id", "payment", "account", "via"), uuid.UUID)
    parsers |= dict.fromkeys(("share", "percent", "cap", "fixed", "at_least", "at_most", "refunded_before"), Decimal)
    parsers |= {
        "amount": lambda text: AMOUNT_ALL if text == "all" else Decimal(text),
        "sources": lambda ids: list(map(uuid.UUID, ids)),
        "fees": lambda items: [Fee(**_parse_fields(item)) for item in items],
        "conditions": lambda items: [Condition(**_parse_fields(item)) for item in items],
        "flags": lambda names: Flag(sum(Flag[name.removeprefix("TRANSFER_FLAG_")] for name in names)),
    }
    return {name: parsers[name](value) if name in parsers else value for name, value in message.items()}


def _parse_destination(**item: Any) -> Part | Destination | BasketItem:
    if "amount" in item:
        return BasketItem(**item)
    return Part(**item) if item.keys() & {"share", "percent"} else Destination(item["account"], item.get("cap"))


def format_payment(value: Any) -> Any:
    """Return the JSON form of a payment's result or state, or of one of their fields."""
    if is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    elif hasattr(value, "_asdict"):
        value = value._asdict()
    match value:
        case Mapping():
            return {name: format_payment(item) for name, item in value.items()}
        case tuple():
            return list(map(format_payment, value))
        case Enum():
            return value.name
        case bytes():
            return str(uuid.UUID(bytes=value))
        case Decimal():
            return f"{value:f}"
    return value
