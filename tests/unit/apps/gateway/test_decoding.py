"""Invalid bodies and query strings get errors that say what to send instead."""

import pytest

from apps.gateway import inputs
from apps.gateway.application import OPERATIONS
from apps.gateway.decoding import decode_body, decode_query
from apps.gateway.openapi import build_document
from apps.gateway.problems import ProblemError


def test_every_query_parameter_rejects_an_empty_value_as_the_document_says() -> None:
    paths = build_document(OPERATIONS, needs_tokens=False)["paths"]
    parameters = [
        (operation.input_type, parameter["name"], parameter["schema"])
        for operation in OPERATIONS
        for parameter in paths[operation.path][operation.method.lower()]["parameters"]
        if parameter["in"] == "query"
    ]
    assert parameters
    for query_type, name, schema in parameters:
        for query_string in (name, f"{name}="):
            with pytest.raises(ProblemError, match=f"^{name} must not be empty"):
                decode_query(query_string.encode(), query_type)
        value_schema = schema.get("items", schema)
        assert value_schema["type"] != "string" or value_schema["minLength"] == 1


@pytest.mark.parametrize(
    ("body", "body_type", "message"),
    [
        (b'{"flags": ["LATE"]}', inputs.NewTransfer, "'late', 'limit_exempt', 'remainder'; got 'LATE'"),
        (b'{"limit": "debit"}', inputs.NewAccount, "limit must be one of 'credits', 'debits'; got 'debit'"),
        (b'{"transfers": [{"kind": "hold"}]}', inputs.NewTransfers, "kind must be one of 'adjust', 'commit', 'post', "),
    ],
)
def test_an_invalid_choice_in_a_body_lists_the_choices(
    body: bytes, body_type: type[inputs.Input], message: str
) -> None:
    with pytest.raises(ProblemError, match=message):
        decode_body(body, body_type)


def test_an_invalid_choice_in_a_query_lists_the_choices() -> None:
    with pytest.raises(ProblemError, match="basis must be one of 'booked', 'value'; got 'effective'"):
        decode_query(b"basis=effective", inputs.StatementQuery)
