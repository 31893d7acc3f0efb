"""Faults: why there is no outcome. Refusals are no faults: they are outcomes, and values.

A fault's `outcome_unknown` is what a caller must know: False, and nothing was logged, so that the id may still be used
for anything; True, and the same request must be asked again with the same id, for ever if need be: it has one outcome.

What can never succeed as it is ends as the same class, whether the engine says so or an argument cannot even be sent.
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple, TypeVar

import grpc
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from postingengine.certificates import refused_by_grpc
from postingengine.shared import IdBytes

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")

DOMAIN: Final = "postingengine"
DETAILS_KEY: Final = "grpc-status-details-bin"
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"
CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
UNKNOWN: Final = grpc.StatusCode.UNKNOWN
OUT_OF_RANGE: Final = "VALUE_OUT_OF_RANGE"
IDS_NAMED_MAX: Final = 3
"""In a fault's text."""

HOPELESS: Final = frozenset(
    {
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)
"""Asking again cannot help, whoever says so."""
TRANSIENT: Final = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        grpc.StatusCode.ABORTED,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.UNKNOWN,
        grpc.StatusCode.INTERNAL,
    }
)
"""Asking again may help."""


class Fault(Exception):
    """No outcome. The subclasses say what to do; every attribute is as the engine gave it, where it did."""

    def __init__(self, told: "Told", *, outcome_unknown: bool, attempts: int = 1, ids: Iterable[bytes] = ()) -> None:
        super().__init__(told.message)
        self.told = told
        self.code = told.code
        """The gRPC status code."""
        self.reason = told.reason
        """ErrorInfo's reason in UPPER_SNAKE_CASE; empty if the status is not the engine's."""
        self.item = told.item
        """The index of the item in its batch."""
        self.field = told.field
        """The name of the field that is at fault."""
        self.outcome_unknown = outcome_unknown
        """Whether the request may have taken effect, or still may: ask again with the same id."""
        self.attempts = attempts
        """How often it was tried."""
        self.ids = tuple(map(IdBytes, ids)) if outcome_unknown else ()
        """What to ask again with: the ids whose outcome is unknown, also those that the client made."""

    @property
    def retryable(self) -> bool:
        """Whether the same call, with the same ids, may succeed later, also where nothing was sent: try it again then,
        by another client if this one is closed. Otherwise correct what it asks for, or what the caller may do."""
        return self.outcome_unknown or self.told.is_transient

    def __str__(self) -> str:
        """Say where it happened and what, and, where the outcome is unknown, what to do."""
        item = "" if self.item is None else f"item {self.item}"
        field = self.field if self.attempts else ""  # what was never sent is told in the words of its arguments
        place = f"{item}, {field}" if item and field else item or field
        return f"{place and place + ': '}{self.told.message or self.code.name}{self._advice()}"

    def __reduce__(self) -> tuple[Any, ...]:
        """Let it come back from another process: a pool waits for ever for an exception that it cannot read."""
        return _made_again, (type(self), self.told, self.outcome_unknown, self.attempts, self.ids)

    def _advice(self) -> str:
        if not self.outcome_unknown:
            return ""
        named = ", ".join(map(str, self.ids[:IDS_NAMED_MAX]))
        more = f" and {len(self.ids) - IDS_NAMED_MAX} more, see `ids`" if len(self.ids) > IDS_NAMED_MAX else ""
        return f"; the outcome is unknown: ask again with the same id{'s' * (len(self.ids) > 1)} {named}{more}".rstrip()


def _made_again(kind: type[Fault], told: "Told", outcome_unknown: bool, attempts: int, ids: Iterable[bytes]) -> Fault:
    return kind(told, outcome_unknown=outcome_unknown, attempts=attempts, ids=ids)


class InvalidRequest(Fault, ValueError):
    """The request can never succeed as it is; nothing was logged."""


class InvalidItem(InvalidRequest):
    """This item, or its chain, can never succeed as it is: `field` says why; nothing was logged, no id is burned."""

    def of_item(self, item: int) -> None:
        """Say of which item of the call it is."""
        self.item, self.told = item, self.told._replace(item=item)


class WrongType(InvalidItem, TypeError):
    """An argument is of a type that says nothing here, such as an amount that is a float."""


class NotAllowed(Fault):
    """Not authenticated, or lacking the role or the ledger."""


class NotFound(Fault):
    """What was to be read does not exist."""


class NotAdmitted(Fault):
    """The engine is overloaded, or this client's own queue is full, until the deadline; nothing was logged."""


class Unavailable(Fault):
    """No server could serve the request until the deadline."""


class DeadlineExceeded(Fault):
    """The deadline passed."""


class Told(NamedTuple):
    """What one status says."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    logged: str = ""
    """"no" or "unknown"; empty if the status is not the engine's."""
    item: int | None = None
    field: str = ""
    retry_after_s: float | None = None

    @property
    def may_be_logged(self) -> bool:
        """Whether the request may be in the log; only the engine's own word denies it."""
        return self.logged != "no"

    @property
    def is_transient(self) -> bool:
        """Whether to ask again."""
        if self.code in HOPELESS:
            return False
        return self.code in TRANSIENT or not self.reason or self.retry_after_s is not None

    @property
    def is_caused_by_content(self) -> bool:
        """Whether the request failed because of its size or an invalid part, so that other parts may succeed alone."""
        if self.is_transient:
            return False
        return self.code is grpc.StatusCode.INVALID_ARGUMENT or self.reason in {TOO_LARGE.reason, MESSAGE_TOO_LARGE}


_CLASSES: Final[dict[grpc.StatusCode, type[Fault]]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidRequest,
    grpc.StatusCode.OUT_OF_RANGE: InvalidRequest,
    grpc.StatusCode.UNAUTHENTICATED: NotAllowed,
    grpc.StatusCode.PERMISSION_DENIED: NotAllowed,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.RESOURCE_EXHAUSTED: NotAdmitted,
    grpc.StatusCode.UNAVAILABLE: Unavailable,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineExceeded,
}


def fault_of(told: Told, *, outcome_unknown: bool, attempts: int = 1, ids: Iterable[bytes] = ()) -> Fault:
    """Return the exception for a fault, a new one each time: it collects a traceback of its own."""
    if told.code is grpc.StatusCode.INVALID_ARGUMENT and not told.may_be_logged:
        outcome_unknown = False  # it was as invalid at every attempt before
    kind = _CLASSES.get(told.code, Fault)
    if kind is InvalidRequest and told.item is not None:
        kind = InvalidItem
    if kind is NotAdmitted and outcome_unknown:
        kind = Unavailable  # an attempt before it may have been logged
    return kind(told, outcome_unknown=outcome_unknown, attempts=attempts, ids=ids)


def invalid(words: str, field: str = "", reason: str = OUT_OF_RANGE) -> InvalidItem:
    """Return the fault of an argument that can never do; it is not sent."""
    told = Told(grpc.StatusCode.INVALID_ARGUMENT, words, reason, "no", field=field)
    return InvalidItem(told, outcome_unknown=False, attempts=0)


def wrong_type(words: str, field: str = "") -> WrongType:
    """The same of one whose type says nothing here."""
    told = Told(grpc.StatusCode.INVALID_ARGUMENT, words, OUT_OF_RANGE, "no", field=field)
    return WrongType(told, outcome_unknown=False, attempts=0)


def each(make: Callable[[A, B], C], items: Iterable[A], minors: Iterable[B]) -> list[C]:
    """Return what is made of each item and its amount; an `InvalidItem` says of which one it is."""
    made = list[C]()
    try:
        for one, minor in zip(items, minors, strict=True):
            made.append(make(one, minor))
    except InvalidItem as fault:
        fault.of_item(len(made))
        raise
    return made


def told_by(status: Status) -> Told:
    """Read a status."""
    info, retry_after_s = ErrorInfo(), None
    for detail in status.details:
        if detail.Is(ErrorInfo.DESCRIPTOR):
            detail.Unpack(info)
        elif detail.Is(RetryInfo.DESCRIPTOR):
            retry_after_s = _seconds(detail.value)
    code = CODES.get(status.code, UNKNOWN)
    if info.domain != DOMAIN:
        return Told(code, status.message, retry_after_s=retry_after_s)
    item = info.metadata.get("item", "")
    return Told(
        code,
        status.message,
        info.reason,
        info.metadata.get("logged", "unknown"),
        int(item) if item.isdecimal() else None,
        info.metadata.get("field", ""),
        retry_after_s,
    )


_OLDER: Final = "the server is of an older version, which lacks this call: upgrade it"
_HTTP_413: Final = "Received http2 header with status: 413"
TOO_LARGE: Final = Told(
    grpc.StatusCode.FAILED_PRECONDITION,
    "a proxy takes no request of this size (HTTP 413): send smaller batches, or raise its limit",
    "TOO_LARGE_FOR_PROXY",
)
MESSAGE_TOO_LARGE: Final = "MESSAGE_TOO_LARGE"
_OVER_SIZE_LIMIT: Final = re.compile(r"message (after decompression )?larger than max|message exceeds maximum size")
"""Matches the text with which the gRPC libraries for C, Go and Java report a message above their size limit."""
_REQUEST_OVER_SIZE_LIMIT: Final = re.compile(r"CLIENT: Sent message|SERVER: Received message")
"""Matches if the message was the request. Otherwise the message may be the response to a request that took effect."""


def _message_too_large(details: str) -> Told:
    """Return a permanent failure for gRPC's size limit, which gRPC reports with the same code as overload."""
    message = f"a message is too large for gRPC ({details}): send or request fewer items per call"
    if _REQUEST_OVER_SIZE_LIMIT.search(details):
        return Told(grpc.StatusCode.OUT_OF_RANGE, message, MESSAGE_TOO_LARGE, "no")
    return Told(grpc.StatusCode.FAILED_PRECONDITION, message, MESSAGE_TOO_LARGE)


def told_by_error(error: grpc.aio.AioRpcError) -> Told:
    """Read the status of a failed call: its details, else what gRPC itself says."""
    metadata = dict(error.trailing_metadata() or ())
    details = metadata.get(DETAILS_KEY)
    said = error.details() or ""
    why = refused_by_grpc(said)
    told = Told(error.code(), f"the server {why}" if why else said)
    if isinstance(details, bytes):
        told = told_by(Status.FromString(details))
    elif error.code() is grpc.StatusCode.UNIMPLEMENTED:
        told = told._replace(message=_OLDER)
    elif _HTTP_413 in said:
        return TOO_LARGE
    elif error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and _OVER_SIZE_LIMIT.search(said):
        return _message_too_large(said)
    pushback = metadata.get(PUSHBACK_KEY)
    if isinstance(pushback, str) and pushback.isdecimal():
        told = told._replace(retry_after_s=int(pushback) / 1000)
    return told


def _seconds(packed_retry_info: bytes) -> float:
    delay: Duration = RetryInfo.FromString(packed_retry_info).retry_delay
    return max(0.0, delay.seconds + delay.nanos / 1e9)
