"""The exceptions that the shared checks raise for an invalid value, and the status that every fault carries."""

from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import grpc
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from postingengine.common.id_bytes import IdBytes
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1.finding_pb2 import ListAccountsResponse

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
        """The whole error status of the failed call. `code`, `reason` and `message` are copied from it."""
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


def invalid(words: str, field: str = "", reason: str = OUT_OF_RANGE) -> InvalidItem:
    """Build the fault for an invalid argument that the client rejects before sending."""
    status = ErrorStatus(grpc.StatusCode.INVALID_ARGUMENT, words, reason, "no", field=field)
    return InvalidItem(status, outcome_unknown=False, attempts=0)


def wrong_type(words: str, field: str = "") -> WrongType:
    """Build the fault for an argument of an unsupported type."""
    status = ErrorStatus(grpc.StatusCode.INVALID_ARGUMENT, words, OUT_OF_RANGE, "no", field=field)
    return WrongType(status, outcome_unknown=False, attempts=0)


TOO_LARGE: Final = ErrorStatus(
    grpc.StatusCode.FAILED_PRECONDITION,
    "a proxy rejected the request as too large (HTTP 413): send smaller batches, or raise its limit",
    "TOO_LARGE_FOR_PROXY",
)
MESSAGE_TOO_LARGE: Final = "MESSAGE_TOO_LARGE"


def item_faults(response: Message) -> Iterable[Status]:
    """Return the error statuses of the individual accounts or transfers that a read response could not provide."""
    if isinstance(response, (messages.GetAccountsResponse, ListAccountsResponse)):
        return [item.fault for item in response.accounts[:] if not item.HasField("state")]
    if isinstance(response, messages.GetTransfersResponse):
        return [item.fault for item in response.transfers[:] if not item.HasField("stored")]
    return ()
