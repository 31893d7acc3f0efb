"""Faults: errors that leave a call or an item without an outcome. On the wire a fault is a `google.rpc.Status` with
ErrorInfo.

Inside a process a fault is a plain value. Its `logged` field determines how to retry. "no" means that the attempt
logged no outcome. "unknown" means that the request may have taken effect, so the caller must retry
with the same ids.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError, Message
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from postingengine.common.wire import NEEDS_CLAIMS

DOMAIN: Final = "postingengine"
DETAILS_KEY: Final = "grpc-status-details-bin"
PUSHBACK_KEY: Final = "grpc-retry-pushback-ms"
PUSHBACK_OVERLOADED_MS: Final = 100
PUSHBACK_NO_LEADER_MS: Final = 50
PUSHBACK_COLD_HISTORY_MS: Final = 500
PUSHBACK_GROUP_FULL_MS: Final = 500
PUSHBACK_KEY_MS: Final = 500
MILLISECOND_NS: Final = 1_000_000


class Reason(StrEnum):
    """The values of ErrorInfo.reason.

    `posting-engine errors` prints each member's docstring. Reasons for a single invalid field are defined with the
    validation rules in `engine.core`.
    """

    BATCH_UNREADABLE = "BATCH_UNREADABLE"
    """The request is not a valid protobuf message for this RPC."""
    BATCH_EMPTY = "BATCH_EMPTY"
    """The request has no items. Send at least one."""
    BATCH_TOO_LARGE = "BATCH_TOO_LARGE"
    """The request has more than 8190 items or too many bytes. Split the batch, and keep its ids."""
    BATCH_LENGTH_ODD = "BATCH_LENGTH_ODD"
    """The length of a packed batch is not a multiple of 128 bytes."""
    BATCH_BOTH_FORMS = "BATCH_BOTH_FORMS"
    """The request has both typed and packed transfers. Send only one form."""
    ID_LENGTH_INVALID = "ID_LENGTH_INVALID"
    """An id is not 16 bytes long."""
    VALUE_OUT_OF_RANGE = "VALUE_OUT_OF_RANGE"
    """A field's value is outside its allowed range. The message names the field."""
    FLAGS_INVALID = "FLAGS_INVALID"
    """A flag is unknown or is listed twice."""
    TEXT_INVALID = "TEXT_INVALID"
    """A description, reference or metadata is too long, or is not a single line of text."""
    REQUEST_INVALID = "REQUEST_INVALID"
    """A request field is missing or invalid. The message names the field."""
    PAGE_TOKEN_INVALID = "PAGE_TOKEN_INVALID"
    """The page token does not match this request. Start again without a token."""
    OVERLOADED = "OVERLOADED"
    """Too many requests are waiting. Nothing was logged, so retry after a short delay."""
    DISK_NEARLY_FULL = "DISK_NEARLY_FULL"
    """The disk is nearly full, so writes are refused until space is freed. Reads still work."""
    GROUP_FULL = "GROUP_FULL"
    """A group is at its limit of accounts, open reservations or open transactions. Retry later with the same ids."""
    STANDBY = "STANDBY"
    """This cluster is a standby that replays another cluster's archive. Use stale reads, or promote it."""
    STOPPING = "STOPPING"
    """The process is shutting down. Retry on another server, or on this server later."""
    NOT_LEADER = "NOT_LEADER"
    """This replica is not its group's leader. Retry on the leader that the fault names."""
    NOT_READY = "NOT_READY"
    """The replica is still starting. Retry after a short delay."""
    DEADLINE_PASSED = "DEADLINE_PASSED"
    """The caller's deadline passed. If `logged` is "unknown", retry with the same ids."""
    FATE_UNKNOWN = "FATE_UNKNOWN"
    """The outcome is unknown, because the request may have been logged. Retry with the same ids."""
    GROUP_UNREACHABLE = "GROUP_UNREACHABLE"
    """No replica of the group responds. Retry with the same ids."""
    ROUTER_CUT_OFF = "ROUTER_CUT_OFF"
    """This router cannot reach a leader that its followers can reach. Retry at another router with the same ids."""
    GROUP_UNKNOWN = "GROUP_UNKNOWN"
    """The cluster has no group with that number."""
    SUBSCRIPTION_TAKEN = "SUBSCRIPTION_TAKEN"
    """Another subscriber is using this subscription name. Wait until it stops, or choose another name."""
    SUBSCRIPTION_DIFFERS = "SUBSCRIPTION_DIFFERS"
    """The subscription's cursor belongs to another target or filter. Choose another name."""
    PLACED_ELSEWHERE = "PLACED_ELSEWHERE"
    """The account belongs to another group. Refresh the placement, or send the request to a router."""
    ACCOUNT_NOT_FOUND = "ACCOUNT_NOT_FOUND"
    """No account has that id."""
    TRANSFER_NOT_FOUND = "TRANSFER_NOT_FOUND"
    """No transfer with that id is stored."""
    CALL_UNKNOWN = "CALL_UNKNOWN"
    """The node runs an older version that does not support this call. Upgrade the node."""
    PLACEMENT_STALE = "PLACEMENT_STALE"
    """The sender used an old placement, or called another group's node. Nothing was logged, so retry at a router."""
    CLUSTER_DIFFERS = "CLUSTER_DIFFERS"
    """The sender belongs to another cluster, or addressed the wrong group. Check the sender's cluster.yml."""
    HEAT_NOT_MEASURED = "HEAT_NOT_MEASURED"
    """Hot-account statistics are off. Set `hot_accounts.policy` to `advise` in cluster.yml and restart the node."""
    STEPS_UNREADABLE = "STEPS_UNREADABLE"
    """A batch of cross-group transaction steps is malformed, or comes from an incompatible version."""
    BUCKET_MISSING = "BUCKET_MISSING"
    """The group has no bucket for a split account yet. Nothing was logged. Routers create the bucket and retry."""
    BUCKETS_INVALID = "BUCKETS_INVALID"
    """The bucket count is invalid. A split account has exactly one bucket per group."""
    ACCOUNT_CLOSED = "ACCOUNT_CLOSED"
    """A closed account cannot be split."""
    ACCOUNT_IS_INTERNAL = "ACCOUNT_IS_INTERNAL"
    """System accounts cannot be split or merged."""
    ACCOUNT_SPLIT_ALREADY = "ACCOUNT_SPLIT_ALREADY"
    """The account was already split, and a split is permanent."""
    ACCOUNT_NOT_SPLIT = "ACCOUNT_NOT_SPLIT"
    """The account was never split, so there is nothing to merge."""
    ACCOUNT_NOT_FROZEN = "ACCOUNT_NOT_FROZEN"
    """Returned only by earlier releases, in which a split account must be frozen before it can be closed."""
    LEDGER_DIFFERS = "LEDGER_DIFFERS"
    """A different ledger already has that code or number. A ledger's number and scale never change."""
    LEDGER_NOT_FOUND = "LEDGER_NOT_FOUND"
    """No ledger has that number."""
    LEDGER_NOT_IN_USE = "LEDGER_NOT_IN_USE"
    """The ledger is still being added to the groups. Nothing was logged, so retry shortly."""
    DAY_NOT_NEXT = "DAY_NOT_NEXT"
    """The business day has not ended, or is not the next day to close. The message says what to do."""
    DAY_NOT_CLOSED = "DAY_NOT_CLOSED"
    """The business day is not closed. Only closed days have reports."""
    SUMS_TOO_LARGE = "SUMS_TOO_LARGE"
    """A weighted sum of entries is too large for the response. Use smaller weights."""
    REPLICAS_UNCHANGED = "REPLICAS_UNCHANGED"
    """The membership change would cost the group its majority, or another change is in progress.

    The message says what to do.
    """
    LEADER_UNCHANGED = "LEADER_UNCHANGED"
    """The replica cannot vote, or would be a worse leader than another replica. The message says what to do."""
    MERGE_UNFINISHED = "MERGE_UNFINISHED"
    """Other buckets still have open reservations. The remaining funds were moved to the home bucket. Retry later."""
    BUCKETS_CONTENDED = "BUCKETS_CONTENDED"
    """The buckets of a split account kept changing. Retry shortly with the same ids."""
    MOMENT_UNKNOWN = "MOMENT_UNKNOWN"
    """The groups could not be read at one point in time. Retry, and check that the clocks agree."""
    CLOCKS_DIFFER = "CLOCKS_DIFFER"
    """The caller's clock does not confirm the replicas' clocks. Correct the wrong clock, and then accept the time."""
    BALANCING_OUT_OF_REACH = "BALANCING_OUT_OF_REACH"
    """A router of an earlier release could not balance the overdraft of a split account.

    Nothing was logged. Post an explicit amount instead.
    """
    FUNDS_IN_ANOTHER_BUCKET = "FUNDS_IN_ANOTHER_BUCKET"
    """Returned only by earlier releases, if a chain spends in one bucket of a split account what it frees in another.

    Nothing was logged. Post the chain in parts.
    """
    ROUTER_REQUIRED = "ROUTER_REQUIRED"
    """The request needs other groups, because this node has only some of the accounts. Send it to a router."""
    TOO_MANY_ACCOUNTS = "TOO_MANY_ACCOUNTS"
    """The search for totals finds more accounts than allowed. Narrow it by name, code or ledger."""
    NOT_A_MEMBER = "NOT_A_MEMBER"
    """In a secure cluster, only nodes and routers may make this call to a node."""
    CERTIFICATE_REVOKED = "CERTIFICATE_REVOKED"
    """The caller's certificate was revoked. Issue a new certificate."""
    CERTIFICATE_EXPIRED = "CERTIFICATE_EXPIRED"
    """The caller's certificate expired after the connection was opened. Issue a new certificate."""
    TOKEN_INVALID = "TOKEN_INVALID"
    """The caller presented neither a certificate nor a valid token. The message says why."""
    ROLE_MISSING = "ROLE_MISSING"
    """The caller does not have the role that the message names. Nothing was logged."""
    APPROVAL_REQUIRED = "APPROVAL_REQUIRED"
    """The caller's role needs a second caller's approval. Nothing was logged, so send the request as a proposal."""
    PROPOSAL_NOT_FOUND = "PROPOSAL_NOT_FOUND"
    """No proposal that the caller may see has that id."""
    PROPOSAL_DIFFERS = "PROPOSAL_DIFFERS"
    """The proposal with that id has another content than the request or its digest. Nothing was logged."""
    PROPOSAL_ENDED = "PROPOSAL_ENDED"
    """The proposal has expired, was erased, or has got the opposite decision. Propose it again under a new id."""
    TOO_MANY_PROPOSALS = "TOO_MANY_PROPOSALS"
    """The caller or the cluster is at its limit of open proposals. Approve or reject some of them first."""
    OWNER_DIFFERS = "OWNER_DIFFERS"
    """The account exists, and does not have the owner in the request. An owner never changes after it is set."""
    NAME_UNPROVEN = "NAME_UNPROVEN"
    """Roles require authenticated callers, but this port does not authenticate them. Turn on `security` first."""
    PLAN_DIFFERS = "PLAN_DIFFERS"
    """A step's digest does not match its transfers and plan, or the plan omits this group. Nothing was logged."""
    COLD_HISTORY_UNAVAILABLE = "COLD_HISTORY_UNAVAILABLE"
    """The request needs old history, and cold storage is slow, down or damaged. Retry with the same ids."""
    KEY_NOT_STORED = "KEY_NOT_STORED"
    """A group cannot store the key that would encrypt a name, description or metadata. Retry with the same ids."""


WITHDRAWAL_REASONS: Final = frozenset({Reason.GROUP_FULL, Reason.KEY_NOT_STORED})
"""The faults of a step after which its driver withdraws the transaction, so that no money stays reserved for it."""


class Logged(StrEnum):
    """Whether a failed request may have reached the log. It is sent as ErrorInfo.metadata["logged"]."""

    NO = "no"
    UNKNOWN = "unknown"


class Fault(NamedTuple):
    """An error that leaves an RPC, or one item of a batch, without a permanent outcome.

    `code` is the number of a gRPC status code.
    """

    code: int
    reason: str
    message: str
    logged: Logged = Logged.NO
    item: int | None = None
    field: str = ""
    retry_after_ms: int | None = None
    leader: str = ""
    """The host:port of the leader to retry on, if it is known."""
    group: int | None = None
    """The group that did not respond, or that the responding group is waiting for."""
    trace_id: str = ""
    """The trace id for log lines, if the request was traced."""


class CallFailed(Exception):
    """Raised when a whole call fails. `fault` is returned to the caller."""

    def __init__(self, fault: Fault) -> None:
        super().__init__(fault.message)
        self.fault = fault


def status_code_number(code: grpc.StatusCode) -> int:
    """Return the wire number of a gRPC status code."""
    wire_number: int = code.value[0]
    return wire_number


CODES: Final = {status_code_number(code): code for code in grpc.StatusCode}
INVALID_ARGUMENT: Final = status_code_number(grpc.StatusCode.INVALID_ARGUMENT)
DEADLINE_EXCEEDED: Final = status_code_number(grpc.StatusCode.DEADLINE_EXCEEDED)
NOT_FOUND: Final = status_code_number(grpc.StatusCode.NOT_FOUND)
RESOURCE_EXHAUSTED: Final = status_code_number(grpc.StatusCode.RESOURCE_EXHAUSTED)
FAILED_PRECONDITION: Final = status_code_number(grpc.StatusCode.FAILED_PRECONDITION)
ABORTED: Final = status_code_number(grpc.StatusCode.ABORTED)
PERMISSION_DENIED: Final = status_code_number(grpc.StatusCode.PERMISSION_DENIED)
UNAUTHENTICATED: Final = status_code_number(grpc.StatusCode.UNAUTHENTICATED)
UNAVAILABLE: Final = status_code_number(grpc.StatusCode.UNAVAILABLE)


def invalid(reason: str, message: str, *, field: str = "", item: int | None = None) -> Fault:
    """Return an INVALID_ARGUMENT fault, for a request that can never succeed unchanged."""
    return Fault(INVALID_ARGUMENT, reason, message, field=field, item=item)


def unreadable(kind: str) -> Fault:
    """Return the fault for request bytes that cannot be parsed as the message type `kind`."""
    return invalid(Reason.BATCH_UNREADABLE, f"the request is not a {kind}, or contains text that is not UTF-8")


def parse_request[M: Message](request_type: type[M], request: bytes) -> M:
    """Parse a serialized request. Raises `CallFailed` if it is not a valid message of that type."""
    try:
        return request_type.FromString(request)
    except DecodeError as error:
        raise CallFailed(unreadable(request_type.DESCRIPTOR.name)) from error


def too_large(request_bytes: int, bytes_max: int) -> Fault:
    """Return the fault for a request that exceeds the size limit of every server."""
    message = f"the request has {request_bytes >> 10:,} KiB, more than {bytes_max >> 10:,} KiB: split it"
    return invalid(Reason.BATCH_TOO_LARGE, message)


def overloaded(message: str, *, reason: Reason = Reason.OVERLOADED) -> Fault:
    """Return the fault for a request that was rejected under load, before anything was logged."""
    return Fault(RESOURCE_EXHAUSTED, reason, message, retry_after_ms=PUSHBACK_OVERLOADED_MS)


def unavailable(reason: Reason, message: str, *, logged: Logged = Logged.NO, leader: str = "") -> Fault:
    """Return an UNAVAILABLE fault, for a request that may succeed later or on another replica."""
    return Fault(UNAVAILABLE, reason, message, logged, retry_after_ms=PUSHBACK_NO_LEADER_MS, leader=leader)


def unreachable_fault(group: int, message: str = "") -> Fault:
    """Return the retryable fault for a group that did not respond."""
    message = message or f"group {group} does not answer; retry when it is back"
    return unavailable(Reason.GROUP_UNREACHABLE, message)._replace(group=group)


def key_not_stored(cause: str) -> Fault:
    """Return the fault for a write with texts that cannot be encrypted."""
    message = f"texts cannot be encrypted, because {cause}; retry with the same ids"
    return Fault(UNAVAILABLE, Reason.KEY_NOT_STORED, message, retry_after_ms=PUSHBACK_KEY_MS)


def cold_history_unavailable(message: str) -> Fault:
    """Return the fault for a request that needs cold storage. Its outcome is unknown, because its id may be cold."""
    reason = Reason.COLD_HISTORY_UNAVAILABLE
    return Fault(UNAVAILABLE, reason, message, Logged.UNKNOWN, retry_after_ms=PUSHBACK_COLD_HISTORY_MS)


def statistics_disabled(message: str) -> Fault:
    """Return the FAILED_PRECONDITION fault for a request for hot-account statistics while they are turned off."""
    return Fault(FAILED_PRECONDITION, Reason.HEAT_NOT_MEASURED, message)


def refused(reason: Reason, message: str) -> Fault:
    """Return a FAILED_PRECONDITION fault, for a request that the current state does not allow."""
    return Fault(FAILED_PRECONDITION, reason, message)


def stale_placement(message: str) -> Fault:
    """Return the fault for a request that was routed with an outdated map of accounts to groups. Nothing was logged."""
    return Fault(ABORTED, Reason.PLACEMENT_STALE, message, retry_after_ms=0)


IDS_NOT_CLAIMED: Final = stale_placement(
    NEEDS_CLAIMS + "and this group cannot check these ids alone; send the transfers to a router"
)


PROPOSAL_NOT_FOUND: Final = Fault(
    NOT_FOUND, Reason.PROPOSAL_NOT_FOUND, "no proposal that you have made or may decide has this id", field="id"
)
PROPOSAL_KEY_MISSING: Final = unavailable(
    Reason.NOT_READY, "the first group's leader lacks the key of the proposal: retry, and check its file store/keys"
)


def needs_explicit_claims(fault: Fault) -> bool:
    """Return whether a fault is `IDS_NOT_CLAIMED`, even if an earlier attempt has made its outcome unknown.

    Resending the same request is useless, because a group rejects it until a router has claimed its ids.
    """
    return fault.message.startswith(NEEDS_CLAIMS)


MONEY_MAY_HAVE_MOVED: Final = "the money may have moved: retry with the same ids"
"""The advice that ends the fault of a post whose outcome is unknown."""


def outcome_unknown(message: str) -> Fault:
    """Return the fault for a request that may have been logged. A retry with the same ids returns its outcome."""
    return unavailable(Reason.FATE_UNKNOWN, message, logged=Logged.UNKNOWN)


def after_unknown(fault: Fault) -> Fault:
    """Mark a retried request's fault as "outcome unknown", because an earlier attempt may have been logged.

    A later attempt cannot prove that nothing was logged, so `logged` becomes "unknown". INVALID_ARGUMENT is unchanged,
    because the earlier attempt was invalid too.
    """
    if fault.logged is Logged.UNKNOWN or fault.code == INVALID_ARGUMENT:
        return fault
    # A caller that saw this reason would send the request to another group as if it were new.
    if fault.reason == Reason.PLACEMENT_STALE:
        if needs_explicit_claims(fault):
            return outcome_unknown(f"{fault.message} (an earlier attempt may have taken effect; keep the same ids)")
        return outcome_unknown(
            "some accounts are moving to another group, and an earlier attempt may have taken effect; retry with the "
            "same ids"
        )
    if fault.reason == Reason.OVERLOADED:  # This reason itself promises that nothing was logged.
        message = f"{fault.message} (an earlier attempt may have taken effect; retry with the same ids)"
        return fault._replace(code=UNAVAILABLE, reason=Reason.FATE_UNKNOWN, message=message, logged=Logged.UNKNOWN)
    return fault._replace(logged=Logged.UNKNOWN)


def mark_status_unknown(status: Status) -> bool:
    """Mark an error status in place as "outcome unknown", because an earlier attempt may have been logged.

    Returns whether the status changed. See `after_unknown` for the rules.
    """
    fault = fault_from_status(status)
    if fault is None or (adjusted_fault := after_unknown(fault)) == fault:
        return False
    status.CopyFrom(fault_to_status(adjusted_fault))
    return True


def deadline_passed(message: str, *, logged: Logged = Logged.NO) -> Fault:
    """Return the fault for a request whose deadline passed before it could be served."""
    return Fault(DEADLINE_EXCEEDED, Reason.DEADLINE_PASSED, message, logged)


@asynccontextmanager
async def fail_at(deadline_s: float, fault: Fault) -> AsyncIterator[None]:
    """Cancel the block at `deadline_s` on the event loop's clock, and raise `CallFailed` with `fault` instead."""
    try:
        async with asyncio.timeout_at(deadline_s):
            yield
    except TimeoutError:
        raise CallFailed(fault) from None


CALLER_CANCELLED: Final = Fault(
    status_code_number(grpc.StatusCode.CANCELLED), "GIVEN_UP", "the caller stopped waiting for the response"
)
"""The fault of a request that its caller cancelled. It is used only inside this server, and is never sent."""
INTERNAL_ERROR: Final = outcome_unknown(
    "the server has a bug: see its log; a write may have taken effect, so retry with the same ids"
)


def fault_to_status(fault: Fault) -> Status:
    """Convert a fault to a `google.rpc.Status`.

    The items of a batch usually share their fault. Its encoding is cached, because encoding it thousands of times would
    delay the response beyond the caller's deadline.
    """
    status = Status.FromString(_serialize_status(fault._replace(item=None)))
    if fault.item is not None:  # Protobuf merges concatenated messages.
        status.details[0].value += ErrorInfo(metadata={"item": str(fault.item)}).SerializeToString()
    return status


@lru_cache(maxsize=64)
def _serialize_status(fault: Fault) -> bytes:
    info = ErrorInfo(reason=fault.reason, domain=DOMAIN, metadata=_build_error_metadata(fault))
    status = Status(code=fault.code, message=fault.message, details=[_pack_detail(info)])
    if fault.retry_after_ms is not None:
        delay = Duration()
        delay.FromNanoseconds(fault.retry_after_ms * MILLISECOND_NS)
        status.details.append(_pack_detail(RetryInfo(retry_delay=delay)))
    serialized_status: bytes = status.SerializeToString()
    return serialized_status


def fault_from_status(status: Status) -> Fault | None:
    """Convert a `google.rpc.Status` to a fault. Returns None if the status has no ErrorInfo from this engine."""
    for detail in status.details:
        info = ErrorInfo()
        if detail.Unpack(info) and info.domain == DOMAIN:
            return _fault_from_error_info(status, info)
    return None


def fault_from_rpc_error(error: grpc.aio.AioRpcError) -> Fault | None:
    """Return the fault that a failed gRPC call carries.

    Returns None if the error did not come from the engine, in which case the outcome is unknown.
    """
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return fault_from_status(Status.FromString(value))
    if error.code() is grpc.StatusCode.UNIMPLEMENTED:
        message = "the node runs an older version that does not support this call: upgrade the node"
        return Fault(status_code_number(error.code()), Reason.CALL_UNKNOWN, message)
    return None


def trailing_metadata(fault: Fault) -> tuple[tuple[str, str | bytes], ...]:
    """Return the trailing metadata of a failed call: the status details, plus gRPC's retry pushback if a retry can
    help.
    """
    details = (DETAILS_KEY, fault_to_status(fault).SerializeToString())
    if fault.retry_after_ms is None:
        return (details,)
    return (details, (PUSHBACK_KEY, str(fault.retry_after_ms)))


async def abort(context: grpc.aio.ServicerContext[bytes, bytes], fault: Fault) -> None:
    """Fail a gRPC call with `fault`. This function always raises."""
    await context.abort(CODES[fault.code], fault.message, trailing_metadata(fault))


def with_item_index(fault: Fault, item: int) -> Fault:
    """Return a copy of the fault that refers to the batch item with index `item`."""
    return fault if fault.item == item else fault._replace(item=item)


def _build_error_metadata(fault: Fault) -> dict[str, str]:
    metadata = {"logged": str(fault.logged)}
    if fault.field:
        metadata["field"] = fault.field
    if fault.leader:
        metadata["leader"] = fault.leader
    if fault.group is not None:
        metadata["group"] = str(fault.group)
    return metadata


def _pack_detail(message: ErrorInfo | RetryInfo) -> Any:
    packed_detail = Any()
    packed_detail.Pack(message)
    return packed_detail


def _fault_from_error_info(status: Status, info: ErrorInfo) -> Fault:
    item, group = info.metadata.get("item", ""), info.metadata.get("group", "")
    return Fault(
        status.code,
        info.reason,
        status.message,
        Logged.NO if info.metadata.get("logged") == Logged.NO else Logged.UNKNOWN,
        int(item) if item.isdecimal() else None,
        info.metadata.get("field", ""),
        _retry_after_ms(status),
        info.metadata.get("leader", ""),
        int(group) if group.isdecimal() else None,
    )


def _retry_after_ms(status: Status) -> int | None:
    for detail in status.details:
        retry = RetryInfo()
        if detail.Unpack(retry):
            return int(retry.retry_delay.ToNanoseconds()) // MILLISECOND_NS
    return None
