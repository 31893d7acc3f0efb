"""Exceptions for requests that have no outcome. A refusal is an outcome, and is returned rather than raised.

Check `Fault.outcome_unknown` first. If it is False, this call moved no money, apart from the other items of a batch. If
it is True, the request may have taken effect: retry it with the same id until it returns its outcome.

An invalid request raises the same exception class whether the client or the engine detects it.
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

import grpc
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from postingengine.certificates import refused_by_grpc
from postingengine.shared import IdBytes

DOMAIN: Final = "postingengine"
DETAILS_KEY: Final = "grpc-status-details-bin"
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"
CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
UNKNOWN: Final = grpc.StatusCode.UNKNOWN
OUT_OF_RANGE: Final = "VALUE_OUT_OF_RANGE"
OUTAGE_RETRY_MS: Final = 500
"""The retry delay of GROUP_UNREACHABLE if the group is known to be down, and has not just missed one deadline."""
IDS_IN_MESSAGE_MAX: Final = 3
"""Most ids listed in a fault's message."""

PERMANENT_CODES: Final = frozenset(
    {
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNIMPLEMENTED,
    }
)
"""Status codes for which a retry cannot help, whether they come from the engine or from a proxy."""
TRANSIENT_CODES: Final = frozenset(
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
"""Status codes for which a retry may succeed."""


class Fault(Exception):
    """Base class of all client errors: the request has no outcome.

    If `outcome_unknown` is True, money may have moved, so retry with the same `ids`. `retryable` says whether a retry
    can succeed at all. `reason` is a code such as OVERLOADED, or QUEUE_FULL if the client's own queue was too long.
    """

    def __init__(
        self, told: ErrorStatus, *, outcome_unknown: bool, attempts: int = 1, ids: Iterable[bytes] = ()
    ) -> None:
        super().__init__(told.message)
        self.told = told
        self.code = told.code
        """The gRPC status code."""
        self.reason = told.reason
        """The engine's error reason in UPPER_SNAKE_CASE, or "" if the error did not come from the engine."""
        self.message = told.message
        """The description of the error, without the location and the advice that `str` adds."""
        self.item = told.item
        """Index of the failed item in its batch, or None if the error is not about one item."""
        self.field = told.field
        """Name of the invalid field, or ""."""
        self.outcome_unknown = outcome_unknown
        """Whether the request may have taken effect, or still may. If so, retry it with the same id."""
        self.attempts = attempts
        """Number of attempts made. 0 means that the request was never sent."""
        self.ids = tuple(map(IdBytes, ids)) if outcome_unknown else ()
        """The ids whose outcome is unknown, including ids that the client generated. Retry with these."""

    @property
    def retryable(self) -> bool:
        """Whether the same call with the same ids may succeed later.

        If the client was closed, retry with a new client. If this is False, correct the request or the caller's
        permissions first.
        """
        return self.outcome_unknown or self.told.is_transient

    def __str__(self) -> str:
        """Describe the error and its location, with retry advice if the outcome is unknown."""
        item = "" if self.item is None else f"item {self.item}"
        # A message about an unsent request already names the argument.
        field = self.field if self.attempts else ""
        location = f"{item}, {field}" if item and field else item or field
        message = self.message or self.code.name
        if self.outcome_unknown:
            message = message.removesuffix(": retry with the same ids")  # The advice below lists these ids.
        return f"{location and location + ': '}{message}{self._advice()}"

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling, because a process pool hangs on an exception that it cannot unpickle."""
        return _made_again, (type(self), self.told, self.outcome_unknown, self.attempts, self.ids)

    def _advice(self) -> str:
        if not self.outcome_unknown:
            return ""
        id_list = ", ".join(map(str, self.ids[:IDS_IN_MESSAGE_MAX]))
        suffix = (
            f" and {len(self.ids) - IDS_IN_MESSAGE_MAX} more, see `ids`" if len(self.ids) > IDS_IN_MESSAGE_MAX else ""
        )
        return f"; the outcome is unknown: retry with the same id{'s' * (len(self.ids) > 1)} {id_list}{suffix}".rstrip()


def _made_again(
    kind: type[Fault], told: ErrorStatus, outcome_unknown: bool, attempts: int, ids: Iterable[bytes]
) -> Fault:
    return kind(told, outcome_unknown=outcome_unknown, attempts=attempts, ids=ids)


class InvalidRequest(Fault, ValueError):
    """The request is invalid and cannot succeed unchanged. This call moved no money."""


class InvalidItem(InvalidRequest):
    """One item or its chain is invalid, and `field` names the cause. This call did not post that item.

    With `unique_ids`, give a corrected transfer a new id, because this attempt may have claimed the id.

    An argument of an unsupported type raises the subclass `WrongType`, which is also a TypeError.
    """

    def of_item(self, item: int) -> None:
        """Set the index of the invalid item within its call."""
        self.item, self.told = item, self.told._replace(item=item)


class WrongType(InvalidItem, TypeError):
    """An argument has an unsupported type, such as a float amount."""


class NotAllowed(Fault):
    """The caller is not authenticated, or is missing the role or ledger permission for the call.

    Check `outcome_unknown`, because an earlier attempt may have taken effect before a token expired.
    """


class NotFound(Fault):
    """The requested account or transfer does not exist."""


class NotAdmitted(Fault):
    """The engine or this client is overloaded. Nothing was logged, so retry after a pause."""


class Unavailable(Fault):
    """No server could handle the request before the deadline. Check `outcome_unknown`."""


class DeadlineExceeded(Fault):
    """The deadline passed without a response. Check `outcome_unknown`."""


class ErrorStatus(NamedTuple):
    """The parsed status of a failed call or item: gRPC code, message and the engine's error details."""

    code: grpc.StatusCode
    message: str
    reason: str = ""
    logged: str = ""
    """Whether the request was logged: "no" or "unknown". Empty if the status did not come from the engine."""
    item: int | None = None
    field: str = ""
    retry_after_s: float | None = None
    down_group: int | None = None
    """The group that the request needs, if the engine knows that it is down."""

    @property
    def may_be_logged(self) -> bool:
        """Whether the request may have been logged. Only an explicit "no" rules that out."""
        return self.logged != "no"

    @property
    def is_transient(self) -> bool:
        """Whether a retry may succeed."""
        if self.code in PERMANENT_CODES:
            return False
        return self.code in TRANSIENT_CODES or not self.reason or self.retry_after_s is not None

    @property
    def is_caused_by_content(self) -> bool:
        """Whether the request failed because it was too large or contained an invalid item, so that its other items may
        succeed if they are sent separately.
        """
        if self.is_transient:
            return False
        return self.code is grpc.StatusCode.INVALID_ARGUMENT or self.reason in {TOO_LARGE.reason, MESSAGE_TOO_LARGE}


_FAULT_CLASSES: Final[dict[grpc.StatusCode, type[Fault]]] = {
    grpc.StatusCode.INVALID_ARGUMENT: InvalidRequest,
    grpc.StatusCode.OUT_OF_RANGE: InvalidRequest,
    grpc.StatusCode.UNAUTHENTICATED: NotAllowed,
    grpc.StatusCode.PERMISSION_DENIED: NotAllowed,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.RESOURCE_EXHAUSTED: NotAdmitted,
    grpc.StatusCode.UNAVAILABLE: Unavailable,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineExceeded,
}


def fault_of(told: ErrorStatus, *, outcome_unknown: bool, attempts: int = 1, ids: Iterable[bytes] = ()) -> Fault:
    """Build the `Fault` for a failed call's status.

    Each caller needs a new instance, because an exception collects a traceback.
    """
    if told.code is grpc.StatusCode.INVALID_ARGUMENT and not told.may_be_logged:
        outcome_unknown = False  # Every earlier attempt was equally invalid.
    fault_class = _FAULT_CLASSES.get(told.code, Fault)
    if fault_class is InvalidRequest and told.item is not None:
        fault_class = InvalidItem
    if fault_class is NotAdmitted and outcome_unknown:
        fault_class = Unavailable  # An earlier attempt may have been logged.
    return fault_class(told, outcome_unknown=outcome_unknown, attempts=attempts, ids=ids)


def invalid(words: str, field: str = "", reason: str = OUT_OF_RANGE) -> InvalidItem:
    """Build the fault for an invalid argument that the client rejects before sending."""
    status = ErrorStatus(grpc.StatusCode.INVALID_ARGUMENT, words, reason, "no", field=field)
    return InvalidItem(status, outcome_unknown=False, attempts=0)


def wrong_type(words: str, field: str = "") -> WrongType:
    """Build the fault for an argument of an unsupported type."""
    status = ErrorStatus(grpc.StatusCode.INVALID_ARGUMENT, words, OUT_OF_RANGE, "no", field=field)
    return WrongType(status, outcome_unknown=False, attempts=0)


def each[A, B, C](make: Callable[[A, B], C], items: Iterable[A], minors: Iterable[B]) -> list[C]:
    """Encode each item of a batch by calling `make` with the item and its amount in minor units.

    If `make` raises `InvalidItem`, add the item's index to that error.
    """
    results = list[C]()
    try:
        for item, minor in zip(items, minors, strict=True):
            results.append(make(item, minor))
    except InvalidItem as fault:
        fault.of_item(len(results))
        raise
    return results


def decode_status(status: Status) -> ErrorStatus:
    """Parse a `google.rpc.Status` and its error details."""
    info, retry_after_s = ErrorInfo(), None
    for detail in status.details:
        if detail.Is(ErrorInfo.DESCRIPTOR):
            detail.Unpack(info)
        elif detail.Is(RetryInfo.DESCRIPTOR):
            retry_after_s = _parse_retry_delay_s(detail.value)
    code = CODES.get(status.code, UNKNOWN)
    if info.domain != DOMAIN:
        return ErrorStatus(code, status.message, retry_after_s=retry_after_s)
    item, group = info.metadata.get("item", ""), info.metadata.get("group", "")
    is_outage = info.reason == "GROUP_UNREACHABLE" and retry_after_s == OUTAGE_RETRY_MS / 1000
    return ErrorStatus(
        code,
        status.message,
        info.reason,
        info.metadata.get("logged", "unknown"),
        int(item) if item.isdecimal() else None,
        info.metadata.get("field", ""),
        retry_after_s,
        int(group) if is_outage and group.isdecimal() else None,
    )


_OLD_SERVER_MESSAGE: Final = "the server runs an older version that does not support this call: upgrade the server"
_HTTP_413: Final = "Received http2 header with status: 413"
TOO_LARGE: Final = ErrorStatus(
    grpc.StatusCode.FAILED_PRECONDITION,
    "a proxy rejected the request as too large (HTTP 413): send smaller batches, or raise its limit",
    "TOO_LARGE_FOR_PROXY",
)
MESSAGE_TOO_LARGE: Final = "MESSAGE_TOO_LARGE"
_OVER_SIZE_LIMIT: Final = re.compile(r"message (after decompression )?larger than max|message exceeds maximum size")
"""Matches the text with which the gRPC libraries for C, Go and Java report a message above their size limit."""
_REQUEST_OVER_SIZE_LIMIT: Final = re.compile(r"CLIENT: Sent message|SERVER: Received message")
"""Matches gRPC's size-limit error if the oversized message was the request.

Without a match, the oversized message may be the response to a request that took effect.
"""


def _message_too_large(details: str) -> ErrorStatus:
    """Build a non-retryable status for a message above gRPC's size limit, which gRPC reports with the same code as
    overload.
    """
    message = f"a message is too large for gRPC ({details}): send or request fewer items per call"
    if _REQUEST_OVER_SIZE_LIMIT.search(details):
        return ErrorStatus(grpc.StatusCode.OUT_OF_RANGE, message, MESSAGE_TOO_LARGE, "no")
    return ErrorStatus(grpc.StatusCode.FAILED_PRECONDITION, message, MESSAGE_TOO_LARGE)


def decode_rpc_error(error: grpc.aio.AioRpcError) -> ErrorStatus:
    """Parse the status of a failed gRPC call, using the engine's error details if there are any."""
    metadata = dict(error.trailing_metadata() or ())
    details = metadata.get(DETAILS_KEY)
    error_text = error.details() or ""
    tls_problem = refused_by_grpc(error_text)
    status = ErrorStatus(error.code(), f"the server {tls_problem}" if tls_problem else error_text)
    if isinstance(details, bytes):
        status = decode_status(Status.FromString(details))
    elif error.code() is grpc.StatusCode.UNIMPLEMENTED:
        status = status._replace(message=_OLD_SERVER_MESSAGE)
    elif _HTTP_413 in error_text:
        return TOO_LARGE
    elif error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED and _OVER_SIZE_LIMIT.search(error_text):
        return _message_too_large(error_text)
    pushback = metadata.get(PUSHBACK_KEY)
    if isinstance(pushback, str) and pushback.isdecimal():
        status = status._replace(retry_after_s=int(pushback) / 1000)
    return status


def _parse_retry_delay_s(packed_retry_info: bytes) -> float:
    delay: Duration = RetryInfo.FromString(packed_retry_info).retry_delay
    return max(0.0, delay.seconds + delay.nanos / 1e9)
