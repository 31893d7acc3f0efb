"""Builds the OpenAPI 3.1 document from the operations, their types and their docstrings."""

import ast
import inspect
import itertools
import re
import sys
from collections.abc import Sequence
from functools import cache
from importlib.metadata import version
from typing import Any, Final

import msgspec

from apps.gateway import inputs, outputs, payment_types, problems, proposal_types
from apps.gateway.decoding import JSON_MEDIA_TYPE
from apps.gateway.operations import DAY_PARAMETER, FAIL_FAST, IDEMPOTENCY_KEY, Operation
from apps.gateway.problem_codes import PROBLEM_CODES
from apps.gateway.resources import events
from apps.gateway.schema_types import Date, Id

Json = dict[str, Any]

REPLAYED_HEADER: Final = "Idempotent-Replayed"
SCHEMA_PREFIX: Final = "#/components/schemas/"
INTRODUCTION: Final = """\
A double-entry ledger over HTTP. Requests and responses are JSON.

An id is a UUID, or `name:TEXT` for a UUID that depends only on the text. Accounts with ids of the form \
`key:KEY~TEXT` and the same KEY are in the same group. A ledger is a code such as `EUR`. An amount \
is a decimal string such as `"12.50"`. A time is in the format of RFC 3339. A query parameter must not be empty.

In a commit or a reversal, a missing amount means the whole remaining amount. `null` is rejected wherever it could \
move a whole amount, lift a block or remove a limit.

Every POST outside `/v1/days`, `/v1/books` and the decisions on proposals needs an id that you choose, in the field \
`id` or in the header `Idempotency-Key`. \
After a timeout, a lost connection, or the status 429, 500, 503 or 504, resend the same request: it \
takes effect once, and the response says `replayed` if it is the stored outcome. Ids never expire."""

_READ_STATUSES: Final = (400, 401, 403, 404, 421, 429, 431, 500, 503, 504)
_WRITE_STATUSES: Final = tuple(sorted((*_READ_STATUSES, 409, 413, 415, 422)))
_TYPE_MODULES: Final = {module.__name__: module for module in (inputs, outputs, payment_types, proposal_types)}
_EXAMPLE_TRANSFER: Final = {"debit": "name:dana", "credit": "name:bakery", "amount": "12.50", "ledger": "EUR"}
_EXAMPLE_FEE: Final = {"debit": "name:bakery", "credit": "name:bakery-fees", "amount": "0.30", "ledger": "EUR"}
_EXAMPLES: Final[dict[str, Json]] = {
    "create_account": {"id": "name:dana", "ledger": "EUR"},
    "create_accounts": {
        "accounts": [{"id": f"name:{name}", "ledger": "EUR"} for name in ("bakery", "bakery-fees", "dana-promo")]
    },
    "close_day": {"closed_by": "nightly job"},
    "set_chart": {"chart": [{"code": 0, "name": "Customer funds", "type": "liability"}]},
    "lock_period": {"date": "2026-01-31"},
    "unlock_period": {"date": "2026-01-01"},
    "update_account": {"id": "name:freeze-1", "expected_version": 1, "frozen": True},
    "create_transfer": {"id": "name:sale-1", **_EXAMPLE_TRANSFER},
    "reverse_transfer": {"id": "name:sale-1-refund", "amount": "2.50"},
    "annotate_transfer": {"id": "name:dispute-1-opened", "set": {"dispute": "open"}},
    "redact_transfer": {"id": "name:sale-1-redaction"},
    "create_hold": {"id": "name:deposit-1", **_EXAMPLE_TRANSFER, "expires_after_s": 3600},
    "commit_hold": {"id": "name:deposit-1-capture", "amount": "10.00", "keep_rest": True},
    "adjust_hold": {"id": "name:deposit-1-tip", "amount": "14.00"},
    "release_hold": {"id": "name:deposit-1-cancel"},
    "create_chain": {
        "transfers": [{"id": "name:sale-2", **_EXAMPLE_TRANSFER}, {"id": "name:sale-fee-2", **_EXAMPLE_FEE}]
    },
    "create_payment": {
        "id": "name:sale-5",
        "sources": ["name:dana-promo", "name:dana"],
        "destinations": [{"account": "name:bakery"}],
        "amount": "12.50",
        "ledger": "EUR",
        "reserve": True,
    },
    "commit_payment": {"id": "name:sale-5-capture", "amount": "10.00"},
    "release_payment": {"id": "name:sale-6-cancel"},
    "create_allocation": {
        "id": "name:sale-7",
        "debit": "name:dana",
        "destinations": [{"credit": "name:bakery-fees", "cap": "0.50"}, {"credit": "name:bakery"}],
        "amount": "2.00",
        "ledger": "EUR",
    },
    "create_split": {
        "id": "name:sale-4",
        "debit": "name:dana",
        "amount": "12.50",
        "ledger": "EUR",
        "by": "percentages",
        "parts": [{"credit": "name:bakery-fees", "share": "2.9"}],
        "remainder_to": "name:bakery",
    },
    "adjust_payment": {"id": "name:sale-6-tip", "amount": "14.00"},
    "refund_payment": {"id": "name:sale-5-refund", "amount": "4.00"},
    "refund_chain": {"id": "name:sale-1-refund-2", "amount": "1.00"},
    "create_proposal": {
        "id": "name:proposal-1",
        "reason": "goodwill, ticket 4711",
        "path": "/v1/transfers",
        "body": {"id": "name:goodwill-1", **_EXAMPLE_TRANSFER},
    },
    "approve_proposal": {"digest": proposal_types.EXAMPLE_DIGEST},
    "reject_proposal": {"digest": proposal_types.EXAMPLE_DIGEST},
    "create_batch": {
        "transfers": [{"id": "name:sale-3", **_EXAMPLE_TRANSFER}, {"id": "name:sale-fee-3", **_EXAMPLE_FEE}]
    },
}
_EXAMPLE_PATH_IDS: Final = {
    "account": "name:dana",
    "transfer": "name:sale-1",
    "hold": "name:deposit-1",
    "payment": "name:sale-5",
    "proposal": "name:proposal-1",
}
_EXAMPLE_PARAMETERS: Final[dict[str, Json]] = {
    "adjust_payment": {"payment": "name:sale-6"},
    "release_payment": {"payment": "name:sale-6"},
    "list_payments": {"limit": 1},
    "list_statement_lines": {"one_line_per_payment": "true", "limit": 1},
    "stream_events": {"from": "2026-01-30T00:00:00Z", "kind": ["reverse"]},
}
"""The parameters that an operation's example needs in addition to, or instead of, the examples of their types."""
_REPLAYED: Final = {
    "description": "Present if the response is the stored outcome of an earlier request.",
    "schema": {"type": "string", "enum": ["true"]},
}


def build_document(operations: Sequence[Operation], *, needs_tokens: bool) -> Json:
    """Return the OpenAPI document of a gateway."""
    bodies = [operation.input_type for operation in operations if operation.method == "POST"]
    schemas = _build_schemas([outputs.Problem, *bodies, *(operation.output_type for operation in operations)])
    paths: dict[str, Json] = {}
    for operation in operations:
        paths.setdefault(operation.path, {})[operation.method.lower()] = _describe_operation(operation)
    return {
        "openapi": "3.1.0",
        "info": {"title": "Posting engine", "version": version("posting-engine"), "description": INTRODUCTION},
        "servers": [{"url": "/"}],
        "tags": [{"name": tag} for tag in sorted({path.split("/")[2] for path in paths})],
        "security": [{"token": []}] if needs_tokens else [{}, {"token": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "responses": {f"Status{status}": _describe_problem(status) for status in _WRITE_STATUSES},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer", "bearerFormat": "JWT"}},
        },
    }


def _describe_operation(operation: Operation) -> Json:
    summary, _, description = inspect.cleandoc(operation.handler.__doc__ or "").partition("\n\n")
    is_write, name = operation.method == "POST", operation.handler.__name__
    success: Json = {
        "description": inspect.cleandoc(operation.output_type.__doc__ or ""),
        "content": {JSON_MEDIA_TYPE: {"schema": _reference_to(operation.output_type)}},
    }
    if operation.is_stream:
        success = {
            "description": "Server-sent events. The `data` of each message is an `Event`.",
            "content": {events.MEDIA_TYPE: {"schema": {"type": "string"}}},
        }
    if "replayed" in operation.output_type.__struct_fields__:
        success["headers"] = {REPLAYED_HEADER: _REPLAYED}
    errors = {
        str(status): {"$ref": f"#/components/responses/Status{status}"}
        for status in (_WRITE_STATUSES if is_write else _READ_STATUSES)
    }
    example_name = name.removeprefix("dry_run_")
    examples = _EXAMPLE_PARAMETERS.get(example_name, {})
    described: Json = {
        "operationId": name,
        "tags": [operation.path.split("/")[2]],
        "summary": summary.removesuffix("."),
        "description": " ".join(description.split()) or summary,
        "parameters": [
            parameter | {"example": examples[parameter["name"]]} if parameter["name"] in examples else parameter
            for parameter in _describe_parameters(operation)
        ],
        "responses": {str(operation.status): success, **errors},
    }
    if is_write:
        content = {"schema": _reference_to(operation.input_type), "example": _EXAMPLES[example_name]}
        is_required = any(
            field.required or field.name == "id" for field in msgspec.structs.fields(operation.input_type)
        )
        described["requestBody"] = {"required": is_required, "content": {JSON_MEDIA_TYPE: content}}
    return described


def _describe_parameters(operation: Operation) -> list[Json]:
    parameters = [_describe_path_parameter(name) for name in re.findall(r"{(\w+)}", operation.path)]
    if not operation.is_stream:
        header = _describe_header(FAIL_FAST, "Get status 503 at once if the request needs a group that is down.")
        parameters.append(header | {"schema": {"type": "string", "enum": ["true", "false"]}})
    if operation.method == "POST":
        description = (
            "Replaces `id`. A key that is not an id stands for `name:KEY`. In a chain, the ids of all "
            "transfers are derived from the key."
        )
        return [*parameters, _describe_header(IDEMPOTENCY_KEY, description)] if operation.takes_key else parameters
    query = _build_schemas([operation.input_type])[operation.input_type.__name__]
    for name, field in query["properties"].items():
        # A query string has no null, so an optional parameter is simply left out.
        schema = next((option for option in field.get("anyOf", ()) if option.get("type") != "null"), field)
        for part in (schema, schema.get("items", {})):
            if part.get("type") == "string":
                part["minLength"] = 1
        description, is_required = field.pop("description"), name in query["required"]
        parameters.append(
            {"name": name, "in": "query", "required": is_required, "description": description, "schema": schema}
        )
    if operation.is_stream:
        parameters.append(_describe_header(events.LAST_EVENT_ID, "A cursor, which overrides `after` and `from`."))
    return parameters


def _describe_path_parameter(name: str) -> Json:
    if name == DAY_PARAMETER:
        description, schema = "The date of the business day.", msgspec.json.schema(Date)
    else:
        description = f"The id of the {name}, percent-encoded."
        schema = msgspec.json.schema(Id) | {"examples": [_EXAMPLE_PATH_IDS[name]]}
    return {"name": name, "in": "path", "required": True, "description": description, "schema": schema}


def _describe_header(name: str, description: str) -> Json:
    return {"name": name, "in": "header", "required": False, "description": description, "schema": {"type": "string"}}


def _describe_problem(status: int) -> Json:
    title, advice = problems.PROBLEM_TYPES[status]
    codes = ", ".join(f"`{name}`" for name, code in PROBLEM_CODES.items() if code.status == status)
    described: Json = {
        "description": f"{title}. {advice}" + (f" The codes include {codes}." if codes else ""),
        "content": {problems.MEDIA_TYPE: {"schema": _reference_to(outputs.Problem)}},
    }
    if status in problems.RETRYABLE_STATUSES:
        described["headers"] = {"Retry-After": {"description": "Seconds to wait.", "schema": {"type": "integer"}}}
    if status == 422:
        described["headers"] = {REPLAYED_HEADER: _REPLAYED}
    return described


def _reference_to(struct: type) -> Json:
    return {"$ref": SCHEMA_PREFIX + struct.__name__}


def _build_schemas(types: list[type[msgspec.Struct]]) -> dict[str, Json]:
    """Return the JSON schemas of the types and of all types that they contain, with descriptions of their fields."""
    _, schemas = msgspec.json.schema_components(types, ref_template=SCHEMA_PREFIX + "{name}")
    for name, schema in schemas.items():
        struct: Any = next((vars(module)[name] for module in _TYPE_MODULES.values() if name in vars(module)), object)
        for base in reversed(struct.__mro__):  # A field from payment.proto has its description already.
            if base.__module__ in _TYPE_MODULES:
                texts = _read_field_docstrings(base.__module__)[base.__name__]
                for field, key in zip(struct.__struct_fields__, struct.__struct_encode_fields__, strict=True):
                    schema["properties"][key] |= {"description": texts[field]} if field in texts else {}
        for field_schema in schema["properties"].values():
            _simplify(field_schema)
        if issubclass(struct, inputs.TransferInput):
            flags = schema["properties"]["flags"]
            flags["items"]["enum"] = sorted(struct.offered_flags)
            flags["description"] += "".join(f" `{flag}` {inputs.FLAG_MEANINGS[flag]}." for flag in struct.offered_flags)
    return schemas


def _simplify(schema: Json) -> None:
    """Remove the details of a field's schema that code generators handle badly."""
    if schema.get("default", 0) in (None, [], ""):
        del schema["default"]
    if "anyOf" in schema.get("additionalProperties", ()):  # OpenAPI Generator writes invalid Java for such values.
        schema["additionalProperties"] = True
    options = (schema, *schema.get("anyOf", ()))
    for part in (*options, *(option.get("items", {}) for option in options)):
        if "enum" in part:
            part["type"] = "string"


@cache
def _read_field_docstrings(module: str) -> dict[str, dict[str, str]]:
    """Return the docstring of each field by class and field name, because Python discards these docstrings."""
    docstrings: dict[str, dict[str, str]] = {}
    for definition in ast.parse(inspect.getsource(sys.modules[module])).body:
        if isinstance(definition, ast.ClassDef):
            fields = docstrings[definition.name] = {}
            for statements in itertools.pairwise(definition.body):
                match statements:
                    case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                        fields[name] = " ".join(text.split())
    return docstrings
