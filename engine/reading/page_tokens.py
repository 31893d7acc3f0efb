"""Opaque page tokens. A checksum ties each token to the arguments of the request that produced it.

The checksum has no secret key, so a caller can read a token and make its own. A token must therefore contain only data
that its caller may read, and its contents must be validated like any other input.
"""

import base64
from contextlib import suppress
from functools import cache
from typing import Final, cast

import msgspec
import xxhash
from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message

from engine.rpc.faults import CallFailed, Reason, invalid
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.posting_service_pb2 import ListEntriesRequest

TOKEN_CHARACTERS_MAX: Final = 1 << 16
"""Maximum length of a page token. It is large because a token for a split account contains one token per group."""
TOKEN_INTEGER_MAX: Final = (1 << 63) - 2
"""The largest time, position or count in a page token. Its successor still fits in a signed 64-bit integer."""
PAGE_SIZE_DEFAULT: Final = 1000
PAGE_SIZE_MAX: Final = 8190


def make_token(arguments: tuple[object, ...], state: tuple[object, ...]) -> str:
    """Return a token that resumes a listing at `state` for the same `arguments`.

    Both tuples must be encodable as msgpack.
    """
    body = msgspec.msgpack.encode(state)
    return base64.urlsafe_b64encode(_checksum(arguments, body) + body).decode()


def read_token(token: str, arguments: tuple[object, ...], integer_max: int = TOKEN_INTEGER_MAX) -> list[object]:
    """Return the cursor state stored in a page token, from which a listing resumes.

    The state is not empty, and its integers range from -1 to `integer_max`. Raises `CallFailed` (PAGE_TOKEN_INVALID) if
    the token is malformed or was made for other arguments.
    """
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise invalid_token_error()
    try:
        data = base64.b64decode(token.encode(), altchars=b"-_", validate=True)
        if data[:8] != _checksum(arguments, data[8:]):
            raise invalid_token_error()
        state = msgspec.msgpack.decode(data[8:], type=list[object])
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise invalid_token_error() from error
    if not state or not all(_is_token_value(value, integer_max) for value in state):
        raise invalid_token_error()
    return state


def _is_token_value(value: object, integer_max: int, depth_max: int = 2) -> bool:
    """Return whether a token may contain the value. The deepest value is a router's list of (group, token) pairs."""
    if isinstance(value, list):
        return depth_max > 0 and all(_is_token_value(item, integer_max, depth_max - 1) for item in value)
    return -1 <= value <= integer_max if isinstance(value, int) else isinstance(value, str | bytes)


def token_arguments(request: Message) -> tuple[object, ...]:
    """Return the arguments that a request's page tokens are tied to: the filters that the caller chose."""
    filters = type(request)()
    filters.CopyFrom(request)
    for field in _list_unbound_fields(request.DESCRIPTOR):
        filters.ClearField(field)
    if isinstance(request, ListTransfersRequest) and request.page_token:
        return _find_issued_arguments(request.page_token, cast(ListTransfersRequest, filters))
    return (filters.SerializeToString(deterministic=True),)


def _find_issued_arguments(token: str, filters: ListTransfersRequest) -> tuple[object, ...]:
    """Return the form of a search's filters for which a token was issued, or the given form if there is none.

    Cursors never expire, and a client may have added a start time or a lowest amount that excludes nothing.
    """
    forms = [(filters.SerializeToString(deterministic=True),)]
    if (filters.flags or filters.caller) and not filters.from_time:
        filters.from_time = 1
        forms.append((filters.SerializeToString(deterministic=True),))
    filters.amount_min.SetInParent()
    forms.append((filters.SerializeToString(deterministic=True),))
    with suppress(ValueError):
        data = base64.urlsafe_b64decode(token[:TOKEN_CHARACTERS_MAX])
        return next((form for form in forms if data[:8] == _checksum(form, data[8:])), forms[0])
    return forms[0]


@cache
def _list_unbound_fields(request: Descriptor) -> list[str]:
    names = "page_size", "page_token", "consistency", "visible_ledgers"
    return [name for name in names if name in request.fields_by_name]


def statement_token_arguments(request: ListEntriesRequest, basis: int) -> tuple[object, ...]:
    """Return the arguments that a statement's page tokens are tied to."""
    arguments = bytes(request.account), int(basis), request.from_time, request.to_time
    return (*arguments, "newest first") if request.newest_first else arguments


def resolve_page_size(requested_size: int) -> int:
    """Return the effective page size, applying the default and the maximum.

    Raises `CallFailed` (INVALID_ARGUMENT) if the size is negative.
    """
    if requested_size < 0:
        raise CallFailed(
            invalid(
                Reason.VALUE_OUT_OF_RANGE, f"page_size must not be negative; got {requested_size}", field="page_size"
            )
        )
    return min(requested_size or PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)


def _checksum(arguments: tuple[object, ...], body: bytes) -> bytes:
    return xxhash.xxh3_64_digest(msgspec.msgpack.encode(arguments) + body)


def invalid_token_error() -> CallFailed:
    """Return the error for a page token that does not belong to the request."""
    message = "page_token is invalid or was issued for a different request; start again without it"
    return CallFailed(invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
