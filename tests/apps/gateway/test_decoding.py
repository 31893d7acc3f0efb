"""Invalid bodies and query strings get errors that say what to send instead."""

import pytest

from apps.gateway import inputs
from apps.gateway.application import OPERATIONS
from apps.gateway.decoding import decode_body, decode_query
from apps.gateway.openapi import build_document
from apps.gateway.problems import ProblemError


def test_every_query_parameter_rejects_an_empty_value_as_the_openapi_schema_says() -> None:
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


@pytest.mark.parametrize("value", [b"17", b"null", b'{"number": "17"}', b'["17"]'])
def test_gateway_error_for_a_non_string_metadata_value_names_its_key(value: bytes) -> None:
    fields = b'{"metadata": {"shop": "a", "order": %s}}' % value
    leg = b'{"debit": "name:a", "credit": "name:b", "ledger": "EUR", "metadata": {"order": "1"}}'
    for body, body_type, field in (
        (fields, inputs.NewAccount, "metadata"),
        (b'{"transfers": [%s, %s]}' % (leg, fields), inputs.NewTransfers, "transfers[1].metadata"),
    ):
        with pytest.raises(ProblemError, match="the key 'order'") as error:
            decode_body(body, body_type)
        assert error.value.problem.field == field


@pytest.mark.parametrize("rest", [b"17", b'17}, "metadata": {}}', b"[" * 100_000], ids=["cut", "repeated", "deep"])
def test_gateway_error_names_the_invalid_metadata_field_even_if_the_json_is_malformed(rest: bytes) -> None:
    with pytest.raises(ProblemError, match=r"^metadata is invalid"):
        decode_body(b'{"metadata": {"order": ' + rest, inputs.NewAccount)


@pytest.mark.parametrize(
    ("body", "body_type", "message"),
    [
        (b'{"flags": ["LATE"]}', inputs.NewTransfer, "'remainder', 'up_to_available'; got 'LATE'"),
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


def test_gateway_rejects_a_flags_list_longer_than_the_number_of_defined_flags() -> None:
    with pytest.raises(ProblemError, match=r"^flags .* length <= 8"):
        decode_body(b'{"flags": [%s]}' % b",".join([b'"late"'] * 9), inputs.NewCommit)


def test_null_in_a_query_is_rejected_unless_the_parameter_is_a_text() -> None:
    assert decode_query(b"reference=null", inputs.AccountQuery).reference == "null"
    with pytest.raises(ProblemError, match=r"^overdrawn must not be null"):
        decode_query(b"overdrawn=null", inputs.AccountQuery)
