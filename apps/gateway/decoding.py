"""Reads a request's JSON body or query string into a type from `inputs`, with errors that name the field.

The input types also limit nesting. None of them is recursive or accepts arbitrary JSON, so the decoder stops at the
first bracket that the type does not expect, at a depth of five at most. Only the search for an invalid metadata
value skips over deeper JSON, within Python's recursion limit.
"""

import codecs
import json
import re
from functools import cache
from typing import Any, Final, get_origin
from urllib.parse import parse_qsl

import msgspec
from msgspec import inspect
from starlette.requests import ClientDisconnect

from apps.gateway.incoming import IncomingRequest
from apps.gateway.problems import ProblemError, invalid_field, request_error
from postingengine.common.spelling import QUOTED_CHARACTERS_MAX, quote_value

BODY_BYTES_MAX: Final = 1 << 20
QUERY_PARAMETERS_MAX: Final = 1024
JSON_MEDIA_TYPE: Final = "application/json"

_LOCATED_ERROR: Final = re.compile(r"(.*?)(?: - at `\$\.?([\w.\[\]]*)`)?", re.DOTALL)
_MEMBER_ERROR: Final = re.compile(r"Object (missing required|contains unknown) field `(.*)`", re.DOTALL)
_METADATA_VALUE_ERROR: Final = re.compile(r" - at `\$\.([\w.\[\]]*metadata)\[\.\.\.\]`$")
_RAW_MEMBERS: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_RAW_ITEMS: Final = msgspec.json.Decoder(list[msgspec.Raw])
_CHOICE_ERROR: Final = "Invalid enum value "
_AMOUNT_FIELD_ENDINGS: Final = (
    "amount",
    "overdraft_limit",
    "_max",
    "share",
    "percent",
    "cap",
    "fixed",
    "refunded_before",
)
_NULL_ADVICE: Final = {
    ("amount",): 'send an amount. Only a commit, a reversal and a refund also take "all"',
    ("_block", "_max"): "send a value or leave the field out. To remove the setting, name it in an update's `remove`",
}
"""What to send in place of null, by the ending of the field's name."""


async def read_body[InputType: msgspec.Struct](request: IncomingRequest, body_type: type[InputType]) -> InputType:
    """Read and decode the body. An empty body counts as `{}`. Raises `ProblemError`."""
    if int(request.header(b"content-length") or 0) > BODY_BYTES_MAX:
        raise _body_too_large()
    body, has_more = bytearray(), True
    while has_more:
        message = await request.receive()
        if message["type"] != "http.request":
            raise ClientDisconnect
        body += message["body"]
        has_more = message["more_body"]
        if len(body) > BODY_BYTES_MAX:
            raise _body_too_large()
    media_type = (request.header(b"content-type") or "").partition(";")[0].strip().lower()
    # A page of another site cannot send this media type or `Idempotency-Key` unless the server allows it by CORS.
    if body and media_type != JSON_MEDIA_TYPE:
        detail = f"Content-Type must be {JSON_MEDIA_TYPE}; got {quote_value(media_type)}. With curl, use --json"
        raise request_error(415, "MEDIA_TYPE_UNSUPPORTED", detail, "Content-Type")
    return decode_body(bytes(body) or b"{}", body_type)


def decode_body[InputType: msgspec.Struct](body: bytes, body_type: type[InputType]) -> InputType:
    """Decode a JSON document. Raises `ProblemError`."""
    body = body.removeprefix(codecs.BOM_UTF8)  # Windows tools such as PowerShell write a byte-order mark.
    try:
        decoded = msgspec.json.decode(body, type=body_type)
        _DUPLICATE_DETECTOR.decode(body.decode())
    except msgspec.ValidationError as error:
        raise _explain_metadata_value(error, body) or _explain(error, body_type) from None
    except ValueError as error:
        raise request_error(400, "JSON_INVALID", f"the body is not valid JSON in UTF-8: {error}") from None
    return decoded


def decode_query[InputType: msgspec.Struct](query_string: bytes, query_type: type[InputType]) -> InputType:
    """Decode a query string, in which a list is a repeated parameter. Raises `ProblemError`."""
    try:
        pairs = parse_qsl(query_string.decode(), True, errors="strict", max_num_fields=QUERY_PARAMETERS_MAX)
    except ValueError as error:
        raise request_error(
            400,
            "QUERY_INVALID",
            f"the query string cannot be read: {error}; send name=value pairs in percent-encoded UTF-8",
        ) from None
    parameters: dict[str, Any] = {}
    for name, value in pairs:
        if not value and name in query_type.__struct_encode_fields__:
            # An empty value usually comes from an unset variable, and ignoring the filter would match every row.
            raise invalid_field(name, "must not be empty: give it a value, or leave the parameter out")
        if name in _list_parameters(query_type):
            parameters.setdefault(name, []).append(value)
        elif name in parameters:
            raise _repeated(name)
        else:
            parameters[name] = value
    try:
        query = msgspec.convert(parameters, query_type, strict=False)
    except msgspec.ValidationError as error:
        raise _explain(error, query_type) from None
    for name, value in zip(query.__struct_encode_fields__, msgspec.structs.astuple(query), strict=True):
        if value is None and name in parameters:  # msgspec converts the text "null" for booleans and numbers.
            raise invalid_field(name, "must not be null: give it a value, or leave the parameter out")
    return query


@cache
def _list_parameters(query_type: type[msgspec.Struct]) -> frozenset[str]:
    fields = msgspec.structs.fields(query_type)
    return frozenset(field.encode_name for field in fields if get_origin(field.type) is list)


def _reject_duplicates(members: list[tuple[str, object]]) -> None:
    """Reject a repeated key, because a proxy that checks the first amount would miss that the last amount counts."""
    if len(dict(members)) < len(members):
        names = [name for name, _ in members]
        raise _repeated(next(name for name in names if names.count(name) > 1))


_DUPLICATE_DETECTOR: Final = json.JSONDecoder(object_pairs_hook=_reject_duplicates)


def _repeated(name: str) -> ProblemError:
    return invalid_field(name[:QUOTED_CHARACTERS_MAX], "must appear only once", "FIELD_REPEATED")


def _body_too_large() -> ProblemError:
    message = f"the body must have at most {BODY_BYTES_MAX} bytes: send fewer items per request"
    return request_error(413, "BODY_TOO_LARGE", message)


def _explain_metadata_value(error: msgspec.ValidationError, body: bytes) -> ProblemError | None:
    """Name the key of a metadata value that is not a string, because msgspec's error has `[...]` in its place."""
    if not (located := _METADATA_VALUE_ERROR.search(str(error))):
        return None
    path, value = located[1], msgspec.Raw(body)
    try:
        for name, index in re.findall(r"([a-z_]+)|(\d+)", path):
            value = _RAW_MEMBERS.decode(value)[name] if name else _RAW_ITEMS.decode(value)[int(index)]
        key = next(key for key, raw in _RAW_MEMBERS.decode(value).items() if not bytes(raw).startswith(b'"'))
    except ValueError, LookupError, StopIteration, RecursionError:  # The rest of the body is invalid too.
        return None
    return invalid_field(path, f'must have only strings as values, such as "17"; the key {quote_value(key)} does not')


def _explain(error: msgspec.ValidationError, input_type: type[msgspec.Struct]) -> ProblemError:
    """Convert an error of msgspec, such as "Expected `str`, got `int` - at `$.amount`", to a problem."""
    located = _LOCATED_ERROR.fullmatch(str(error))
    message, path = (located[1], (located[2] or "").removesuffix("[...]")) if located else (str(error), "")
    if member := _MEMBER_ERROR.fullmatch(message):
        field = f"{path}.{member[2][:QUOTED_CHARACTERS_MAX]}" if path else member[2][:QUOTED_CHARACTERS_MAX]
        if member[1] == "missing required":
            return invalid_field(field, "is required", "FIELD_MISSING")
        return invalid_field(field, "is not a field of this request: see /docs", "FIELD_UNKNOWN")
    if not path:
        return request_error(400, "JSON_INVALID", f"the body must be a JSON object: {message}")
    return _explain_value(path, message, input_type)


def _explain_value(path: str, message: str, input_type: type[msgspec.Struct]) -> ProblemError:
    if message.endswith("got `null`"):
        advice = next((text for endings, text in _NULL_ADVICE.items() if path.endswith(endings)), None)
        return invalid_field(path, f"must not be null: {advice or 'send a value, or leave an optional field out'}")
    if path.endswith(_AMOUNT_FIELD_ENDINGS) and message.endswith(("got `int`", "got `float`")):
        return invalid_field(path, 'must be a string such as "12.50", because JSON parsers round numbers')
    if path.endswith("_block") and message.endswith("length >= 1"):
        message = "give a reason, or lift the block with an update's `remove`"
    if message.startswith(_CHOICE_ERROR):
        choices = _find_choices(inspect.type_info(input_type), re.findall(r"[a-z_]+", path))
        value = message.removeprefix(_CHOICE_ERROR)[:QUOTED_CHARACTERS_MAX]
        return invalid_field(path, f"must be one of {', '.join(map(repr, choices))}; got {value}")
    return invalid_field(path, f"is invalid: {message[: 2 * QUOTED_CHARACTERS_MAX]}")


def _find_choices(node: inspect.Type, field_names: list[str]) -> list[object]:
    """Return the values that a field allows. `field_names` is the path from `node` to the field, without indexes."""
    match node:
        case inspect.LiteralType(values=values):
            return list(values)
        case inspect.StructType(fields=fields):
            field = next(field for field in fields if field.encode_name == field_names[0])
            return _find_choices(field.type, field_names[1:])
        case inspect.ListType(item_type=inner) | inspect.Metadata(type=inner):
            return _find_choices(inner, field_names)
        case inspect.UnionType(types=options):
            return [choice for option in options for choice in _find_choices(option, field_names)]
    return []
