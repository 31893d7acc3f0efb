"""The description of an API operation, from which the gateway builds both its routes and its OpenAPI document."""

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple, get_type_hints
from urllib.parse import unquote

from msgspec import Struct

from apps.gateway.incoming import IncomingRequest
from apps.gateway.problems import invalid_field, quote_value
from apps.gateway.sessions import Session
from apps.gateway.values import NAME_PREFIX, NAMED_PREFIXES
from postingengine import Id, leg_id, parse_named_id
from postingengine.common.spelling import UUID_PATTERN, format_id, parse_id

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
FAIL_FAST: Final = "Fail-Fast"
DAY_PARAMETER: Final = "day"
"""The only path parameter that is a date instead of an id."""

_UUID: Final = re.compile(UUID_PATTERN)


class Call(NamedTuple):
    """The context in which a handler serves one request."""

    session: Session
    request: IncomingRequest
    path_id: bytes
    """The id in the path, or empty if the path has none."""

    @property
    def path_text(self) -> str:
        """The id in the path as the caller has spelled it, or empty if the path has none."""
        return next(map(unquote, self.request.scope["path_params"].values()), "")

    def choose_id(self, body_id: str | None, index: int = 0) -> bytes:
        """Return the id of a write as 16 bytes. The arguments and errors are those of `choose_id_text`."""
        return parse_id(self.choose_id_text(body_id, index), "id")

    def choose_id_text(self, body_id: str | None, index: int = 0) -> str:
        """Return the id of a write, from its `id` field or from the `Idempotency-Key` header, by name if it has one.

        `index` is the position of the transfer in a chain. The first transfer gets the key itself, so that the key
        conflicts if it is reused for another request. Raises `ProblemError`.
        """
        if (key := self.request.header(b"idempotency-key")) is None:
            if body_id is None:
                message = f"is required, so that the request is safe to resend: send it or the {IDEMPOTENCY_KEY} header"
                raise invalid_field("id", message, "FIELD_MISSING")
            return body_id
        id = parse_id(text := _expand_key(key), IDEMPOTENCY_KEY)
        if index:
            text = format_id(id := leg_id(id, str(index)).bytes)
        # The gateway stores nothing, so it can honor only one of the two. Ignoring either could post a retry twice.
        if body_id is not None and parse_id(body_id, "id") != id:
            raise invalid_field("id", f"and the {IDEMPOTENCY_KEY} header name different ids: send only one of them")
        return body_id if body_id and body_id.startswith(NAMED_PREFIXES) else text

    def require_own_ids(self, ids: list[str | None], items: str) -> None:
        """Raise `ProblemError` unless each element of the batch `items` has its own id."""
        # An id that depends on the position would pay a transfer again if the batch were resent with a row inserted.
        if self.request.header(b"idempotency-key") is not None:
            raise invalid_field(
                IDEMPOTENCY_KEY, f"cannot identify the {items} of a batch: give each its own id instead"
            )
        if None in ids:
            message = "is required, so that the batch is safe to resend"
            raise invalid_field(f"{items}[{ids.index(None)}].id", message, "FIELD_MISSING")

    def choose_account_id(self, body_id: str | None) -> Id:
        """Return a new account's id like `choose_id`. An id that comes from a name carries the default name."""
        id = parse_id(text := self.choose_id_text(body_id), "id")
        return parse_named_id(text) if text.startswith(NAMED_PREFIXES) else id


def parse_path_id(request: IncomingRequest) -> bytes:
    """Return the id in a request's path, or no bytes if the path has none. Raises `ProblemError`."""
    for name, encoded_id in request.scope["path_params"].items():
        if name == DAY_PARAMETER:
            continue
        try:
            return parse_id(unquote(encoded_id, errors="strict"), name)
        except UnicodeDecodeError:
            raise invalid_field(name, f"must be percent-encoded UTF-8; got {quote_value(encoded_id)}") from None
    return b""


def _expand_key(header: str) -> str:
    """Return an idempotency key as the text of an id. A key that is not an id itself stands for `name:KEY`."""
    try:
        key = header.encode("latin-1").decode()
    except UnicodeDecodeError:
        raise invalid_field(IDEMPOTENCY_KEY, f"must be UTF-8; got {quote_value(header)}") from None
    if len(key) > 1 and key[0] == key[-1] == '"':  # The IETF draft for this header sends the key in quotes.
        key = key[1:-1]
    is_uuid = _UUID.fullmatch(key) and key.strip("0-")
    return key if is_uuid or key.startswith(NAME_PREFIX) else NAME_PREFIX + key


class Operation(NamedTuple):
    """One method on one path. The handler's name and docstring appear in the OpenAPI document."""

    method: str
    path: str
    handler: Callable[[Call, Any], Awaitable[Any]]
    """Takes the call and the decoded input, and returns the output. Raises `ProblemError` or the client's `Fault`."""
    input_type: type[Struct]
    """The body of a POST, or the query parameters of a GET."""
    output_type: type[Struct]
    status: int = 200
    is_stream: bool = False
    """Whether the handler returns an `EventStream`, whose events have the type `output_type`."""
    takes_key: bool = True
    """Whether a POST accepts the `Idempotency-Key` header."""
    own_role: str = ""
    """The role that the operation needs, if its method and path do not determine it."""
    translate: Callable[[Call, Any], Awaitable[Any]] | None = None
    """For a payment, the part of `handler` that converts the request to a message of gRPC."""

    @property
    def role(self) -> str:
        """The role that a caller needs in a secure cluster."""
        if self.own_role or self.method == "GET":
            return self.own_role or "read"
        return "accounts" if self.path.startswith("/v1/accounts") else "post"


def build_operation(
    method: str, path: str, handler: Callable[[Call, Any], Awaitable[Any]], status: int = 200, **options: Any
) -> Operation:
    """Return an operation with the input and output types of its handler's signature."""
    _, input_type, output_type = get_type_hints(handler).values()
    return Operation(method, path, handler, input_type, output_type, status, **options)
