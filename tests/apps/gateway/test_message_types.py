"""The JSON of payments has the fields of payment.proto, with their comments."""

from typing import Final

import pytest

from apps.gateway.application import OPERATIONS
from apps.gateway.openapi import build_document
from postingengine.v1 import payment_pb2 as api

SCHEMAS: Final = build_document(OPERATIONS, needs_tokens=False)["components"]["schemas"]


@pytest.mark.parametrize(
    ("schema", "message", "omitted"),
    [
        ("NewPayment", api.Payment.Pay, set()),
        ("PaymentDestination", api.Payment.Destination, set()),
        ("Condition", api.Payment.Condition, set()),
        ("NewPaymentCommit", api.Payment.Commit, {"payment"}),
        ("NewPaymentRelease", api.Payment.PartialRelease, {"payment"}),
        ("NewPaymentRefund", api.Payment.Refund, {"payment"}),
        ("Payment", api.GetPaymentResponse, {"legs"}),
        ("StatementLine", api.StatementLine, set()),
    ],
)
def test_a_schema_has_the_fields_of_its_message(schema: str, message: type, omitted: set[str]) -> None:
    assert message.DESCRIPTOR.fields_by_name.keys() - SCHEMAS[schema]["properties"].keys() == omitted


def test_every_field_has_a_description() -> None:
    assert all(field["description"] for schema in SCHEMAS.values() for field in schema["properties"].values())
    assert SCHEMAS["PaymentDestination"]["properties"]["percent"]["description"] == 'A percentage, such as "2.9".'
