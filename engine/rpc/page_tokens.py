"""Opaque page tokens. A checksum ties each token to the arguments of the request that produced it."""

import base64
import binascii
from typing import Final

import msgspec
import xxhash
from google.protobuf.message import Message

from engine.rpc.faults import CallFailed, Reason, invalid

TOKEN_CHARACTERS_MAX: Final = 1 << 16
"""Maximum length of a page token. It is large because a token for a split account contains one token per group."""
PAGE_SIZE_DEFAULT: Final = 1000
PAGE_SIZE_MAX: Final = 8190


def make_token(arguments: tuple[object, ...], state: tuple[object, ...]) -> str:
    """Return a token that resumes a listing at `state` for the same `arguments`.

    Both tuples must be encodable as msgpack.
    """
    body = msgspec.msgpack.encode(state)
    return base64.urlsafe_b64encode(_checksum(arguments, body) + body).decode()


def read_token(token: str, arguments: tuple[object, ...]) -> list[object]:
    """Return the cursor state stored in a page token, from which a listing resumes.

    Raises `CallFailed` (PAGE_TOKEN_INVALID) if the token is malformed or was made for other arguments.
    """
    if len(token) > TOKEN_CHARACTERS_MAX:
        raise invalid_token_error()
    try:
        data = base64.b64decode(token.encode(), altchars=b"-_", validate=True)
        state = msgspec.msgpack.decode(data[8:], type=list[object])
    except (binascii.Error, msgspec.DecodeError, UnicodeError) as error:
        raise invalid_token_error() from error
    if data[:8] != _checksum(arguments, data[8:]):
        raise invalid_token_error()
    return state


def token_arguments(request: Message) -> tuple[object, ...]:
    """Return the arguments that a request's page tokens are tied to: every field except paging and consistency."""
    filters = type(request)()
    filters.CopyFrom(request)
    for field in ("page_size", "page_token", "consistency"):
        if field in filters.DESCRIPTOR.fields_by_name:
            filters.ClearField(field)
    return (filters.SerializeToString(deterministic=True),)


def resolve_page_size(requested_size: int) -> int:
    """Return the effective page size, applying the default and the maximum.

    Raises `CallFailed` (INVALID_ARGUMENT) if the size is negative.
    """
    if requested_size < 0:
        raise CallFailed(
            invalid(Reason.VALUE_OUT_OF_RANGE, f"page_size is {requested_size}; ask for 1 or more", field="page_size")
        )
    return min(requested_size or PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX)


def _checksum(arguments: tuple[object, ...], body: bytes) -> bytes:
    return xxhash.xxh3_64_digest(msgspec.msgpack.encode(arguments) + body)


def invalid_token_error() -> CallFailed:
    """Return the error for a page token that does not belong to the request."""
    message = "page_token is invalid or belongs to other arguments; start again without it"
    return CallFailed(invalid(Reason.PAGE_TOKEN_INVALID, message, field="page_token"))
