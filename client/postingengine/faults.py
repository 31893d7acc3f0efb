"""Exceptions for requests that have no outcome. A refusal is an outcome, and is returned rather than raised.

Check `Fault.outcome_unknown` first. If it is False, this call moved no money, apart from the other items of a batch. If
it is True, the request may have taken effect: retry it with the same id until it returns its outcome.

An invalid request raises the same exception class whether the client or the engine detects it.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

import grpc
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from postingengine.common.certificates import refused_by_grpc
from postingengine.common.faults import (
    MESSAGE_TOO_LARGE,
    OUTAGE_RETRY_MS,
    TOO_LARGE,
    ErrorStatus,
    Fault,
    InvalidItem,
    InvalidRequest,
)

DOMAIN: Final = "postingengine"
DETAILS_KEY: Final = "grpc-status-details-bin"
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"
CODES: Final = {code.value[0]: code for code in grpc.StatusCode}
UNKNOWN: Final = grpc.StatusCode.UNKNOWN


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


def copy_with_ids(fault: Fault, ids: Iterable[bytes]) -> Fault:
    """Return a copy of a call's fault that lists the ids to retry with, if the outcome is unknown."""
    return fault_of(fault.told, outcome_unknown=fault.outcome_unknown, attempts=fault.attempts, ids=ids)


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
