"""The description of an API operation, from which the gateway builds both its routes and its OpenAPI document."""

import re
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from msgspec import Struct

from apps.gateway.incoming import IncomingRequest
from apps.gateway.problems import invalid_field, quote_value
from apps.gateway.sessions import Session
from apps.gateway.values import NAME_PREFIX, NAMED_PREFIXES, parse_id
from postingengine import Id, leg_id, parse_named_id
from postingengine.common.spelling import UUID_PATTERN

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

    def choose_id(self, body_id: str | None, index: int = 0) -> bytes:
        """Return the id of a write, from its `id` field or from the `Idempotency-Key` header.

        `index` is the position of the transfer in a chain. Raises `ProblemError`.
        """
        key = self.request.header(b"idempotency-key")
        if key is None:
            if body_id is None:
                message = f"is required, so that the request is safe to resend: send it or the {IDEMPOTENCY_KEY} header"
                raise invalid_field("id", message, "FIELD_MISSING")
            return parse_id(body_id, "id")
        id = derive_leg_id(parse_id(_expand_key(key), IDEMPOTENCY_KEY), index)
        # The gateway stores nothing, so it can honor only one of the two. Ignoring either could post a retry twice.
        if body_id is not None and parse_id(body_id, "id") != id:
            message = f"and the {IDEMPOTENCY_KEY} header name different ids: send only one of them"
            raise invalid_field("id", message)
        return id

    def choose_account_id(self, body_id: str | None) -> Id:
        """Return a new account's id like `choose_id`. An id that comes from a name carries the default name."""
        id, key = self.choose_id(body_id), self.request.header(b"idempotency-key")
        for text in (body_id, key and _expand_key(key)):
            if text and text.startswith(NAMED_PREFIXES):
                return parse_named_id(text)
        return id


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


def derive_leg_id(request_id: bytes, index: int) -> bytes:
    """Return the id of a chain's transfer by position.

    The first transfer gets the request's own id, so that the id conflicts if it is reused for another request.
    """
    return leg_id(request_id, str(index)).bytes if index else request_id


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

    @property
    def role(self) -> str:
        """The role that a caller needs in a secure cluster."""
        if self.own_role or self.method == "GET":
            return self.own_role or "read"
        return "accounts" if self.path.startswith("/v1/accounts") else "post"
