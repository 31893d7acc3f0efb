"""The gateway rejects each null that could move a whole amount, lift a block or drop a limit."""

import json

import pytest

from apps.gateway import inputs, payment_types
from apps.gateway.application import OPERATIONS
from apps.gateway.decoding import decode_body
from apps.gateway.openapi import build_document
from apps.gateway.problems import ProblemError

UPDATE = {"expected_version": 1, "name": None, "frozen": None, "credit_limits": None, "remove": None}
ACCOUNT = {"ledger": "EUR", "description": None}
LEG = {"debit": "name:a", "credit": "name:b", "ledger": "EUR", "kind": "commit"}
ALLOCATION = {"debit": "name:a", "amount": "5", "ledger": "EUR", "destinations": [{"credit": "name:b"}]}


@pytest.mark.parametrize(
    ("body_type", "harmless", "harmful", "field", "advice"),
    [
        (inputs.NewCommit, {"reference": None}, {"amount": None}, "amount", '"all"'),
        (inputs.NewReversal, {"amount": "all"}, {"amount": None}, "amount", '"all"'),
        (payment_types.NewPaymentCommit, {}, {"amount": None}, "amount", '"all"'),
        (inputs.NewAccountUpdate, UPDATE, {"credit_block": None}, "credit_block", "`remove`"),
        (inputs.NewAccountUpdate, UPDATE, {"balance_max": None}, "balance_max", "`remove`"),
        (inputs.NewAccountUpdate, UPDATE, {"debit_limits": {"day_max": None}}, "debit_limits.day_max", "`remove`"),
        (inputs.NewAccount, ACCOUNT, {"balance_max": None}, "balance_max", "leave"),
        (inputs.NewAccount, ACCOUNT, {"debit_limits": {"payment_max": None}}, "debit_limits.payment_max", "leave"),
        (inputs.TransferChange, {}, {"expected_version": None}, "expected_version", "leave"),
        (
            payment_types.NewAllocation,
            ALLOCATION,
            {"destinations": [{"credit": "name:b", "cap": None}]},
            "destinations[0].cap",
            "leave",
        ),
        (
            inputs.NewTransfers,
            {"transfers": [LEG]},
            {"transfers": [LEG | {"amount": None}]},
            "transfers[0].amount",
            '"all"',
        ),
    ],
)
def test_only_a_null_with_an_effect_is_rejected(body_type, harmless, harmful, field, advice):
    decode_body(json.dumps(harmless).encode(), body_type)
    with pytest.raises(ProblemError) as raised:
        decode_body(json.dumps(harmless | harmful).encode(), body_type)
    assert raised.value.problem.field == field
    assert "must not be null" in raised.value.problem.detail and advice in raised.value.problem.detail


def test_the_changes_of_a_revision_are_an_untyped_map_for_code_generators():
    schemas = build_document(OPERATIONS, needs_tokens=False)["components"]["schemas"]
    assert schemas["AccountRevision"]["properties"]["changes"]["additionalProperties"] is True
