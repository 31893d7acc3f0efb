"""A command's connection to a router or node, with readable errors and helpers for paged lists."""

import asyncio
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, cast

import click
import grpc
from click.core import ParameterSource
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from engine.exit_codes import EngineStopped, ExitCode
from engine.pacing.waits import AdaptiveTimeout
from engine.rpc.faults import (
    ABORTED,
    DEADLINE_EXCEEDED,
    DETAILS_KEY,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    Reason,
    fault_from_status,
)
from engine.rpc.sockets import DEAD_PEER_TIMEOUT_S, open_blocking_channel, open_channel
from operations.common.account_names import add_name_reader, add_rename_hint, remove_name_reader
from operations.common.credentials import speaks_tls
from operations.common.incomplete_results import note_incomplete
from operations.common.tenant_clients import TenantClient
from postingengine import Client, NotAllowed
from postingengine.certificates import Shown
from postingengine.common.certificates import refused_by_grpc
from postingengine.common.faults import MESSAGE_TOO_LARGE, ErrorStatus
from postingengine.common.ledger_codes import LedgerCache
from postingengine.common.wire import PROCESS_KEY
from postingengine.faults import decode_rpc_error
from postingengine.finding import STATE_FILTERS_IGNORED, filters_by_state
from postingengine.sending.link import parse_router_process
from postingengine.sending.retry import plan_retry_s
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, UnreachableGroup
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListAccountsResponse
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, ListLedgersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.types_pb2 import Consistency, ReadPoint

# Standard gRPC health checks.

HEALTH_CHECK_TIMEOUT_S: Final = 1.0
STARTUP_RECONNECT_DELAY_MS_MAX: Final = 100
"""The longest pause between connection attempts to a starting server, by which its start can be noticed late."""
HEALTH_POLL_INTERVAL_S: Final = 0.05


async def wait_until_serving(
    address: str, credentials: grpc.ChannelCredentials | None = None, service: str = ""
) -> None:
    """Wait until the server's health check reports SERVING for `service`. The caller must set a deadline."""
    async with open_channel(address, credentials, STARTUP_RECONNECT_DELAY_MS_MAX) as channel:
        while not await _is_serving(channel, service):
            await asyncio.sleep(HEALTH_POLL_INTERVAL_S)


async def check_health(address: str, credentials: grpc.ChannelCredentials | None, service: str) -> bool:
    """Return whether one health check reports SERVING for `service`. Returns False if the server does not respond."""
    async with open_channel(address, credentials) as channel:
        return await _is_serving(channel, service)


async def _is_serving(channel: grpc.aio.Channel, service: str) -> bool:
    try:
        response = await _health_check_method(channel)(
            health_pb2.HealthCheckRequest(service=service), timeout=HEALTH_CHECK_TIMEOUT_S
        )
    except grpc.aio.AioRpcError:
        return False
    return bool(response.status == health_pb2.HealthCheckResponse.SERVING)


def _health_check_method(channel: grpc.Channel | grpc.aio.Channel) -> Any:
    stub: Any = health_pb2_grpc.HealthStub(channel)
    return stub.Check


def check_routers(addresses: Sequence[str], credentials: grpc.ChannelCredentials | None = None) -> dict[str, bool]:
    """Check the health of all routers concurrently, and return by address whether each router is serving.

    A router starts serving after it has received a response from a node.
    """
    with ExitStack() as stack:
        channels = [stack.enter_context(open_blocking_channel(address, credentials)) for address in addresses]
        checks = [
            _health_check_method(channel).future(health_pb2.HealthCheckRequest(), timeout=HEALTH_CHECK_TIMEOUT_S)
            for channel in channels
        ]
        return {
            address: check.exception() is None and check.result().status == health_pb2.HealthCheckResponse.SERVING
            for address, check in zip(addresses, checks, strict=True)
        }


def diagnose_tls_problem(address: str, credentials: grpc.ChannelCredentials | None) -> str:
    """Describe the TLS problem that prevents a connection to the server, or return "" if there is none."""
    if credentials is None:
        advice = "requires TLS with a client certificate: pass yours with --ca, --cert and --key"
        return f"{address} {advice}" if speaks_tls(address) else ""
    try:
        # gRPC gives the cause only without wait_for_ready.
        with open_blocking_channel(address, credentials) as channel:
            _health_check_method(channel)(health_pb2.HealthCheckRequest(), timeout=HEALTH_CHECK_TIMEOUT_S)
    except grpc.RpcError as error:
        if problem := refused_by_grpc(status_of(error).message):
            return f"{address} {problem}"
    return ""


LEADER_CONNECT_TIMEOUT_S: Final = 2.0
"""Minimum timeout for connecting to a leader that a follower named.

It is short because that leader may have crashed.
"""
NO_RESPONSE_CODES: Final = frozenset({UNAVAILABLE, DEADLINE_EXCEEDED})
EXIT_CODES_BY_REASON: Final[dict[str, ExitCode]] = {
    Reason.MERGE_UNFINISHED: ExitCode.REFUSED,
    Reason.BUCKETS_CONTENDED: ExitCode.UNREACHABLE,
    Reason.COLD_HISTORY_UNAVAILABLE: ExitCode.UNREACHABLE,
    Reason.KEY_NOT_STORED: ExitCode.UNREACHABLE,
    Reason.MOMENT_UNKNOWN: ExitCode.UNREACHABLE,
    Reason.LEDGER_NOT_IN_USE: ExitCode.UNREACHABLE,
}
"""The command's exit code for each fault reason that a running cluster can return with the gRPC status UNAVAILABLE.

Brief conditions use `UNREACHABLE`, because scripts retry that exit code.
"""
TRANSIENT_CODES: Final = frozenset({*NO_RESPONSE_CODES, ABORTED, RESOURCE_EXHAUSTED})
"""Status codes of faults that clear without operator action."""
STALE: Final = Consistency(stale=Consistency.Stale())


class LedgerInfo(NamedTuple):
    """A ledger's number, currency code and number of decimal places."""

    number: int
    code: str
    scale: int


class Server:
    """A blocking connection to a router or node, for use in a `with` statement.

    Calls are retried by the client library's rules, and transfers are posted with `build_client`. Every failure is
    raised as an `EngineStopped` with a one-sentence message.
    """

    def __init__(
        self,
        address: str,
        deadline_s: float,
        credentials: grpc.ChannelCredentials | Shown | None = None,
        *,
        without_group: ExitCode = ExitCode.UNREACHABLE,
        connect_timeout_s: float = DEAD_PEER_TIMEOUT_S,
        cluster_id: str | None = None,
    ) -> None:
        """Connect to `address` (host:port), using TLS if credentials are given.

        `deadline_s` is the timeout for each request, including retries. `without_group` is the exit code to use if a
        request fails because a group is unavailable. `connect_timeout_s` is the timeout for connecting. With a
        `cluster_id`, no request is sent until the server has reported that id.
        """
        self.without_group, self._connect_timeout_s, self._leader_timeout = (
            without_group,
            connect_timeout_s,
            AdaptiveTimeout(),
        )
        self.address = address
        self._unverified_cluster_id, self._is_closed = cluster_id, False
        self._codes = LedgerCache[dict[int, LedgerInfo]]({})
        self._granted_owners: tuple[str, ...] = ()
        self.deadline_s = deadline_s
        self.identity = Shown(credentials) if isinstance(credentials, grpc.ChannelCredentials) else credentials
        """The client's TLS credentials, or None for a plaintext connection."""
        self._connect()
        self._leader: Server | None = None
        """Connection to the leader, which receives the requests instead if this server is a follower."""

    def _connect(self) -> None:
        self.credentials = None if self.identity is None else self.identity.channel
        self._channel = open_blocking_channel(self.address, self.credentials, self._connect_timeout_s)
        self.posting = PostingServiceStub(self._channel)
        self.admin = AdminServiceStub(self._channel)

    def is_missing_symbol(self, name: str) -> bool:
        """Return whether the server's gRPC reflection reports that its API has no message with this full name."""
        reflect = self._channel.stream_stream(
            "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
            ServerReflectionRequest.SerializeToString,
            ServerReflectionResponse.FromString,
        )
        try:
            responses = reflect(iter([ServerReflectionRequest(file_containing_symbol=name)]), timeout=self.deadline_s)
            return any(response.HasField("error_response") for response in responses)
        except grpc.RpcError:
            return False

    def _refresh_credentials(self) -> None:
        """Reconnect if the credentials have changed since this connection was opened."""
        if self.identity is not None:
            self.identity.look()
            if self.identity.channel is not self.credentials:
                self._leader = None
                self._connect()  # Other threads may still use the old channel, so it is not closed here.

    def __enter__(self) -> Self:
        """Register this connection as the source of account names for printed tables."""
        add_name_reader(self.read_account_names)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the connection."""
        remove_name_reader(self.read_account_names)
        if isinstance(error, EngineStopped) and self._unverified_cluster_id is None:
            add_rename_hint(error, self.find_accounts_by_name)
        self._is_closed = True
        for server in (self, self._leader):
            if server is not None:
                server._channel.close()

    def read_account_names(self, accounts: Sequence[bytes]) -> dict[bytes, str]:
        """Return account names by id. The read may be stale, so that any replica can serve it."""
        request = GetAccountsRequest(ids=accounts, consistency=STALE, hidden_as_missing=True)
        records = (result.state.account for result in self.call(self.posting.GetAccounts, request).accounts)
        return {account.id: account.name for account in records if account.name}

    def find_accounts_by_name(self, name: str) -> list[bytes]:
        """Return the ids of up to three accounts that have exactly the given name."""
        request = ListAccountsRequest(name=name, return_partial_success=True)
        records = (result.state.account for result in self.call(self.posting.ListAccounts, request).accounts)
        return [account.id for account in records if account.name == name][:3]

    def call[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request
    ) -> Response:
        """Call an RPC method, retrying transient failures until the deadline. Raises `EngineStopped`."""
        self.verify_cluster()
        return self._retry(lambda timeout_s: self._call_once(self._route_to_leader(method), request, timeout_s))

    def build_client(self, *, verifies_cluster: bool = True, hidden_as_missing: bool = False) -> Client:
        """Return a `Client` for the same server, deadline and credentials. Raises `EngineStopped`.

        A caller that turns `verifies_cluster` off must complete a `call` before it uses the client. With
        `hidden_as_missing`, a tenant's lookups return None instead of being denied.
        """
        if verifies_cluster:
            self.verify_cluster()
        client_type = TenantClient if hidden_as_missing and self.is_tenant else Client
        return client_type(self.address, credentials=self.identity, timeout_s=self.deadline_s)

    def verify_cluster(self) -> None:
        """Raise `EngineStopped` unless the server belongs to the expected cluster. A success is remembered."""
        expected_id = self._unverified_cluster_id
        if expected_id is not None and (reported_id := self._retry(self._read_cluster_id)) != expected_id:
            raise EngineStopped(
                ExitCode.CLUSTER_MISMATCH,
                f"{self.address} belongs to cluster {reported_id}, but the folder's cluster.yml describes cluster "
                f"{expected_id}: correct --folder, or stop the other cluster and start the folder's cluster",
            )
        self._unverified_cluster_id = None

    def _read_cluster_id(self, timeout_s: float) -> str:
        """Return the server's cluster id. A router's health check has it, which saves a query of every replica."""
        deadline_s = time.monotonic() + timeout_s
        _, call = _health_check_method(self._channel).with_call(
            health_pb2.HealthCheckRequest(), timeout=timeout_s, wait_for_ready=True
        )
        if process := parse_router_process(dict(call.initial_metadata()).get(PROCESS_KEY, "")):
            return process.cluster_id
        request = DescribeClusterRequest(return_partial_success=True)
        return str(self.admin.DescribeCluster(request, timeout=deadline_s - time.monotonic()).cluster_id)

    def _retry[T](self, attempt: Callable[[float], T]) -> T:
        """Repeat `attempt`, which takes a timeout in seconds, until it succeeds. Raises `EngineStopped`."""
        deadline_s, status, failures = time.monotonic() + self.deadline_s, Status(), 0
        while True:
            sent_s = time.monotonic()
            try:
                return attempt(max(deadline_s - sent_s, 0.001))
            except grpc.RpcError as error:
                decoded = decode_rpc_error(cast(grpc.aio.AioRpcError, error))
                if decoded.reason == MESSAGE_TOO_LARGE:
                    raise build_size_limit_error(self.address, decoded) from error
                self._leader_timeout.record_timeout(time.monotonic() - sent_s)
                latest_status, failures = status_of(error), failures + 1
                if not decoded.is_transient or most_informative_status(latest_status, status) is latest_status:
                    status, cause = latest_status, error
            if self._switch_leader(leader_address_in(latest_status)) and time.monotonic() < deadline_s:
                continue
            pause_s = plan_retry_s(decoded, failures, deadline_s - time.monotonic())
            if pause_s is None or self._is_closed:
                failure = self._build_call_error(status)
                self._refresh_credentials()
                raise failure from cause
            time.sleep(pause_s)

    def _call_once[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        """Make one attempt at a call. Raises `grpc.RpcError`."""
        # Never wait for a crashed leader.
        return method(request, timeout=timeout_s, wait_for_ready=self._leader is None)

    def _route_to_leader[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response]
    ) -> grpc.UnaryUnaryMultiCallable[Request, Response]:
        """Return the same RPC method on the connection to the leader, if a follower has redirected requests there.

        Otherwise return `method` itself.
        """
        if self._leader is None:
            return method
        stubs = ((self.posting, self._leader.posting), (self.admin, self._leader.admin))
        matches = (
            getattr(leader_stub, rpc)
            for own_stub, leader_stub in stubs
            for rpc, candidate in vars(own_stub).items()
            if candidate is method
        )
        return next(matches, method)

    def _switch_leader(self, address: str) -> bool:
        """Send later requests to the leader at `address`, or to this server if `address` is empty.

        Returns whether `address` names a new leader.
        """
        previous = self._leader  # Not closed, because other threads may still use it.
        connect_timeout_s = self._leader_timeout.timeout_s(LEADER_CONNECT_TIMEOUT_S, DEAD_PEER_TIMEOUT_S)
        self._leader = (
            Server(address, self.deadline_s, self.identity, connect_timeout_s=connect_timeout_s) if address else None
        )
        return bool(address) and (previous is None or previous.address != address)

    @property
    def ledgers(self) -> dict[int, LedgerInfo]:
        """The cluster's ledgers by number, which are read on first use."""
        if not self._codes.ledgers:
            self._codes.store(self._read_ledgers())
        return self._codes.ledgers

    @property
    def is_tenant(self) -> bool:
        """Whether the caller's role `read` is limited to owners."""
        return bool(self.ledgers and self._granted_owners)

    def refresh_expired_ledgers(self) -> None:
        """Read old ledgers again, so that a long-running command notices a rename. A failure keeps the cached codes."""
        if self._codes.is_expired:
            self._codes.refresh_blocking(self._read_ledgers, EngineStopped)

    def _read_ledgers(self) -> dict[int, LedgerInfo]:
        pages = list(read_pages(self, self.posting.ListLedgers, ListLedgersRequest()))
        self._granted_owners = tuple(pages[0].caller_owners)
        ledgers = (ledger for page in pages for ledger in page.ledgers)
        return {ledger.ledger: LedgerInfo(ledger.ledger, ledger.code, ledger.scale) for ledger in ledgers}

    def forget_ledgers(self) -> None:
        """Clear the cached ledgers, so that the next access reads them from the server."""
        self._codes.store({})

    def ledger(self, code_or_number: str) -> LedgerInfo:
        """Return the ledger with the given code or number. Raises `EngineStopped` if there is no such ledger."""
        for ledger in self.ledgers.values():
            if code_or_number in (ledger.code, str(ledger.number)):
                return ledger
        codes = ", ".join(ledger.code for ledger in self.ledgers.values())
        raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {code_or_number}; it has {codes}")

    def scale(self, ledger: int) -> int:
        """Return a ledger's number of decimal places, or 0 if this server does not know the ledger yet."""
        return self.ledgers[ledger].scale if ledger in self.ledgers else 0

    def code(self, ledger: int) -> str:
        """Return a ledger's code, or its number if the ledger is unknown."""
        return self.ledgers[ledger].code if ledger in self.ledgers else str(ledger)

    def build_item_error(self, subject: str, fault: Status) -> EngineStopped:
        """Build the error that ends a command because the server could not return a requested item, such as an account.

        `subject` describes the item.
        """
        engine_fault = fault_from_status(fault)
        is_cold = engine_fault is not None and engine_fault.reason == Reason.COLD_HISTORY_UNAVAILABLE
        code = self.without_group if is_cold or is_group_unavailable(fault) else ExitCode.REFUSED
        return EngineStopped(code, f"{subject}: {format_fault(fault)}")

    def _build_call_error(self, fault: Status) -> EngineStopped:
        if is_group_unavailable(fault):
            return EngineStopped(self.without_group, f"{self.address} could not complete the request: {fault.message}")
        if (engine_fault := fault_from_status(fault)) is not None and engine_fault.reason in EXIT_CODES_BY_REASON:
            return EngineStopped(EXIT_CODES_BY_REASON[engine_fault.reason], f"{self.address} answered: {fault.message}")
        needs_router = engine_fault and engine_fault.reason in (Reason.ROUTER_REQUIRED, Reason.PLACEMENT_STALE)
        if fault.code in NO_RESPONSE_CODES and needs_router:
            return EngineStopped(self.without_group, f"{self.address} answered: {fault.message}")
        if fault.code in NO_RESPONSE_CODES and (tls_problem := diagnose_tls_problem(self.address, self.credentials)):
            return EngineStopped(ExitCode.UNREACHABLE, tls_problem)
        if fault.code in NO_RESPONSE_CODES:
            message = (
                f"{self.address} gave no answer within {self.deadline_s:g} s ({fault.message}); is the cluster up?"
            )
            return EngineStopped(ExitCode.UNREACHABLE, message)
        problem = f"refused: {format_fault(fault)}"
        if fault.code == grpc.StatusCode.UNIMPLEMENTED.value[0]:
            problem = "does not support this request: upgrade that server or, if it is a node, connect to a router"
        return EngineStopped(ExitCode.REFUSED, f"{self.address} {problem}")


def build_size_limit_error(context: str, status: ErrorStatus) -> EngineStopped:
    """Build the error for a call that exceeded gRPC's message size limit, with `context` before its message."""
    warning = "; the request may have taken effect" if status.may_be_logged else ""
    return EngineStopped(ExitCode.REFUSED, f"{context}: {status.message}{warning}")


def most_informative_status(fault: Status, previous: Status) -> Status:
    """Return the more informative of the latest attempt's status and the previous status.

    An earlier fault from the engine is preferred to a bare gRPC error, such as an expired deadline. A failure of cold
    storage is also preferred to a group's timeout, because the last attempt may have had too little time to report it.
    """
    if (previous_fault := fault_from_status(previous)) is None:
        return fault
    hides_cold_failure = previous_fault.reason == Reason.COLD_HISTORY_UNAVAILABLE and is_group_unavailable(fault)
    return previous if hides_cold_failure or fault_from_status(fault) is None else fault


def underlying_fault(stopped: EngineStopped) -> Fault | None:
    """Return the engine fault that caused a failed request, or None if the engine did not report one."""
    cause = stopped.__cause__
    if isinstance(cause, CallFailed):
        return cause.fault
    return fault_from_status(status_of(cause)) if isinstance(cause, grpc.RpcError) else None


def leader_address_in(fault: Status) -> str:
    """Return the leader's address from a NOT_LEADER fault. Returns "" for other faults and if the leader is unknown."""
    engine_fault = fault_from_status(fault)
    return engine_fault.leader if engine_fault is not None and engine_fault.reason == Reason.NOT_LEADER else ""


def is_group_unavailable(fault: Status) -> bool:
    """Return whether a fault means that the cluster is running but one of its groups is unavailable."""
    engine_fault = fault_from_status(fault)
    return engine_fault is not None and engine_fault.reason in (
        Reason.GROUP_UNREACHABLE,
        Reason.ROUTER_CUT_OFF,
        Reason.FATE_UNKNOWN,
        Reason.DEADLINE_PASSED,
    )


def status_of(error: grpc.RpcError) -> Status:
    """Return the status of a failed call. The status has no details if the failure came from gRPC itself."""
    call: Any = error
    for key, value in call.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return Status.FromString(value)
    return Status(code=call.code().value[0], message=call.details() or "")


def format_fault(fault: Status) -> str:
    """Format a fault as its message followed by the name of its status code."""
    names = {code.value[0]: code.name for code in grpc.StatusCode}
    return f"{fault.message} ({names.get(fault.code, fault.code)})"


def format_status(status: ErrorStatus) -> str:
    """Format the status of a client's fault as `format_fault` does."""
    return f"{status.message} ({status.code.name})"


def enum_value_name(enum: Any, number: int) -> str:
    """Return the name of a protobuf enum value without the enum's common prefix, or "" for the unspecified value 0."""
    return str(enum.Name(number)).removeprefix(enum.Name(0).removesuffix("UNSPECIFIED")) if number else ""


# Permission errors. Commands omit optional details that the caller is not allowed to read.


def is_permission_denied(stopped: EngineStopped) -> bool:
    """Return whether a request failed because the caller is missing a required role."""
    fault = underlying_fault(stopped)
    return isinstance(stopped.__cause__, NotAllowed) or (fault is not None and fault.code == PERMISSION_DENIED)


# Paged lists. A command reads as many pages as it needs, and always reports that it truncated a list.

PAGE_SIZE_MAX: Final = 8190


def read_pages(server: Server, method: Any, request: Any, limit: int | None = None) -> Iterator[Any]:
    """Yield the response pages of a list request.

    If `limit` is given, the page size includes one extra entry, which shows whether more entries follow.
    """
    if limit is not None:
        request.page_size = min(limit + 1, PAGE_SIZE_MAX)
    while True:
        page = server.call(method, request)
        yield page
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def require_state_filters(request: ListAccountsRequest, page: ListAccountsResponse) -> None:
    """Raise `EngineStopped` if a node could not apply the filters by status and balance to a page."""
    if filters_by_state(request) and not page.is_filtered_by_state:
        raise EngineStopped(ExitCode.REFUSED, STATE_FILTERS_IGNORED.message)


def limit_entries[T](limit: int, entries: Iterable[T]) -> Iterator[tuple[T, bool]]:
    """Yield the first `limit` entries, each with a flag that is True if the list is truncated after that entry."""
    remaining_entries = iter(entries)
    for entry_count, entry in enumerate(itertools.islice(remaining_entries, limit), 1):
        yield entry, entry_count == limit and any(True for _ in remaining_entries)


def take_first[T](limit: int, entries: Iterable[T]) -> tuple[list[T], bool]:
    """Return the first `limit` entries, and whether more follow."""
    flagged_entries = list(limit_entries(limit, entries))
    return [entry for entry, _ in flagged_entries], any(is_cut_off for _, is_cut_off in flagged_entries)


PRINT_CHUNK_ENTRIES: Final = 1000
"""Number of entries of a long list that are held in memory and printed together."""


class LimitedListing[T]:
    """Streams the first `limit` entries of a list, so that a command can print them while it reads."""

    def __init__(self, limit: int, entries: Iterable[T]) -> None:
        self._entries = limit_entries(limit, entries)
        self.more_follow = False
        """Whether the list was truncated after the last entry that was read."""

    def __iter__(self) -> Iterator[T]:
        """Yield each entry as soon as it is read. A listing can be iterated only once."""
        for entry, is_cut_off in self._entries:
            self.more_follow = is_cut_off
            yield entry

    def chunks(self) -> Iterator[list[T]]:
        """Yield the entries in chunks of `PRINT_CHUNK_ENTRIES`. An empty list yields one empty chunk."""
        remaining_entries = iter(self)
        chunk = list(itertools.islice(remaining_entries, PRINT_CHUNK_ENTRIES))
        yield chunk
        while chunk := list(itertools.islice(remaining_entries, PRINT_CHUNK_ENTRIES)):
            yield chunk

    def json_entries(
        self, to_json: Callable[[T], dict[str, object]], read_at: Iterable[ReadPoint] = ()
    ) -> Iterator[Any]:
        """Yield the list's entries as JSON objects. The last object also reports whether the list was truncated or
        stale.

        `read_at` is used only after all entries have been read, so the caller may fill it during iteration.
        """
        pending_entry: dict[str, object] | None = None
        for entry in self:
            if pending_entry is not None:
                yield pending_entry
            pending_entry = to_json(entry)
        yield from mark_last_entry(
            [] if pending_entry is None else [pending_entry], more_follow=self.more_follow, read_at=read_at
        )


UNORDERED_WARNING: Final = (
    "the groups' times are over a minute apart, so this result is not from one point in time, and may show only one "
    "side of a transfer between groups: see `posting-engine describe`"
)


def record_stalest_read(points: dict[int, ReadPoint], point: ReadPoint) -> None:
    """Store `point` in `points`, unless its group already has a read point there that is at least as stale.

    A read point states how current a group's response was. The point is copied, because a reference to a submessage
    keeps the entire response in memory.
    """
    stalest = points.get(point.group)
    if stalest is None or _stale_ms(point) > _stale_ms(stalest):
        points[point.group] = ReadPoint()
        points[point.group].CopyFrom(point)


def _stale_ms(point: ReadPoint) -> int:
    return point.stale_ms if point.HasField("stale_ms") else -1


def warn_truncated(limit: int) -> None:
    """Print a notice on standard error that the list was truncated at `limit` entries.

    The result counts as incomplete unless the user has chosen that limit.
    """
    message = f"the list was cut off at --limit {limit}: raise --limit to see more"
    if click.get_current_context().get_parameter_source("limit") is ParameterSource.DEFAULT:
        note_incomplete(message)
    else:
        click.echo(message, err=True)


def warn_if_range_empty(from_ns: int, to_ns: int, amount_min: int = 0, amount_max: int | None = None) -> None:
    """Warn about an empty time or amount range, because its result is easily mistaken for an absence of data."""
    if to_ns and from_ns >= to_ns:
        click.echo("nothing can be found: --from is not before --to", err=True)
    if amount_max is not None and amount_min > amount_max:
        click.echo("nothing can be found: --min is above --max", err=True)


def mark_last_entry(
    entries: Sequence[dict[str, object]], *, more_follow: bool, read_at: Iterable[ReadPoint] = ()
) -> list[dict[str, object]]:
    """Return the entries of a JSON list, with facts about the whole list added to the last entry.

    `more_follow` is added if the list was cut short. `stale_ms`, the maximum age of the data, is added after a stale
    read. `is_unordered` is added while the groups' times are apart.
    """
    age_ms = staleness_ms(points := list(read_at))
    marks = ({"more_follow": True} if more_follow else {}) | ({} if age_ms is None else {"stale_ms": age_ms})
    marks |= {"is_unordered": True} if any(point.is_unordered for point in points) else {}
    return [*entries[:-1], entries[-1] | marks] if entries and marks else list(entries)


def print_staleness(read_at: Iterable[ReadPoint]) -> None:
    """Print the maximum age of a stale response, and warn if it is unordered. Prints nothing for other responses."""
    age_ms = staleness_ms(points := list(read_at))
    if age_ms is not None:
        click.echo(f"stale: at most {age_ms} ms old")
    if any(point.is_unordered for point in points):
        click.echo(UNORDERED_WARNING, err=True)


def staleness_ms(read_at: Iterable[ReadPoint]) -> int | None:
    """Return the maximum age of a response's data across the groups that served it, in milliseconds, or None if the
    data is not stale.
    """
    return max((point.stale_ms for point in read_at if point.HasField("stale_ms")), default=None)


# Reporting of unavailable groups: the cause, their last known state and a dedicated exit code.


def format_unreachable_group(group: UnreachableGroup) -> str:
    """Describe why a group is unavailable, with its last known counts if there are any."""
    if not group.HasField("last_heard_ms"):
        return str(group.fault.message)
    counts = f"accounts {group.last_accounts}, open reservations {group.last_open_reservations}"
    return (
        f"{group.fault.message} (last response {format_age(group.last_heard_ms)}: log index "
        f"{group.last_applied_index}, {counts})"
    )


def unreachable_group_json(group: UnreachableGroup) -> dict[str, object]:
    """Describe an unavailable group as JSON. `last` is null if the group has never responded."""
    last_status = {
        "heard_ms_ago": group.last_heard_ms,
        "accounts": group.last_accounts,
        "open_reservations": group.last_open_reservations,
        "applied_index": group.last_applied_index,
    }
    return {
        "group": group.group,
        "fault": format_fault(group.fault),
        "last": last_status if group.HasField("last_heard_ms") else None,
    }


def format_age(age_ms: int) -> str:
    """Format an age, such as "5 s ago" or "just now"."""
    return f"{age_ms // 1000} s ago" if age_ms >= 1000 else "just now"


def require_complete(missing: Collection[UnreachableGroup], read_at: Iterable[ReadPoint] = ()) -> None:
    """Raise `EngineStopped` if the printed result is incomplete because the groups in `missing` were unavailable.

    `read_at` states how current each group's data in the result is. The error uses it to distinguish groups whose data
    is absent from groups whose stale data came from one replica without a majority.
    """
    if not missing:
        return
    stale = {point.group: point.HasField("stale_ms") for point in read_at}
    stale_groups = [unreachable.group for unreachable in missing if stale.get(unreachable.group)]
    absent_groups = [unreachable.group for unreachable in missing if unreachable.group not in stale_groups]
    sentences = [f"the data of {format_groups(absent_groups)} is missing from this output"] if absent_groups else []
    if stale_groups:
        sentences.append(
            f"the data of {format_groups(stale_groups)} was read from one replica, without a majority: "
            "recent changes may be missing"
        )
    if absent_groups or stale.keys() - set(stale_groups):
        sentences.append("the rest of the output is correct")
    raise EngineStopped(ExitCode.INCOMPLETE, "; ".join(sentences))


def format_groups(groups: Sequence[int]) -> str:
    """Format group numbers, such as "group 1" or "groups 1, 2"."""
    return f"group {groups[0]}" if len(groups) == 1 else f"groups {', '.join(map(str, groups))}"
