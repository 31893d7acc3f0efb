"""Reads cluster-wide state from the available groups, and reports the groups that are unavailable."""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import click
import grpc
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from engine.exit_codes import EngineStopped, ExitCode
from engine.pacing.waits import unresponsive_wait_s
from engine.rpc.faults import NOT_FOUND, UNAVAILABLE, Reason, fault_from_status
from operations.common.cluster_file import load_folder_config
from operations.common.connection import (
    NO_RESPONSE_CODES,
    PAGE_SIZE_MAX,
    STALE,
    Server,
    check_routers,
    format_groups,
    format_unreachable_group,
    is_permission_denied,
)
from postingengine.common.amounts import unsigned
from postingengine.v1.account_pb2 import AccountFlag
from postingengine.v1.admin_service_pb2 import (
    AuditRequest,
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupAudit,
    GroupHeat,
    ListOpenRequest,
    OpenChain,
    OpenReservation,
    ReportHeatRequest,
    UnreachableGroup,
)
from postingengine.v1.finding_pb2 import ListAccountsRequest, ListTransfersRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, GetBalanceAtRequest, ListEntriesRequest
from postingengine.v1.transfer_pb2 import ChainState
from postingengine.v1.types_pb2 import Ledger

# Open reservations and transactions. Each participating group lists its own part, so the parts are merged by id.


DECISIONS: Final = {
    ChainState.CHAIN_STATE_UNSPECIFIED: "not known",
    ChainState.CHAIN_STATE_OPEN: "none yet",
    ChainState.CHAIN_STATE_POSTED: "posted",
    ChainState.CHAIN_STATE_REFUSED: "refused",
}
"""Display text for the coordinator's decision on a cross-group transaction."""


class MergedReservation(NamedTuple):
    """An open reservation of funds, merged from the entries that its participating groups reported."""

    parts: list[OpenReservation]

    @property
    def own(self) -> OpenReservation:
        """The reservation as reported by its coordinator group, which is the first to reflect a commit.

        If that report is missing, the first group's report is used.
        """
        return next((entry for entry in self.parts if entry.group == entry.decider), self.parts[0])

    @property
    def groups(self) -> list[int]:
        """The groups that participate in the reservation, in ascending order."""
        return sorted({self.own.decider, *(entry.group for entry in self.parts)})


class MergedTransaction(NamedTuple):
    """An open cross-group transaction (one transfer or a chain of linked transfers), merged from the entries that its
    participating groups reported.
    """

    parts: list[OpenChain]

    @property
    def own(self) -> OpenChain:
        """The oldest of the entries that the groups reported for this transaction.

        It represents the transaction in listings.
        """
        return self.parts[0]

    @property
    def state(self) -> ChainState:
        """The most advanced state that any group reported for the transaction."""
        return max(entry.state for entry in self.parts)

    @property
    def open_in(self) -> list[int]:
        """The groups in which the transaction is still open, in ascending order."""
        return sorted({entry.group for entry in self.parts})

    @property
    def waits_for(self) -> list[int]:
        """The groups that did not respond to the last attempt to finish the transaction, in ascending order."""
        return sorted({group for entry in self.parts for group in entry.waits_for})


def merge_reservations(entries: Iterable[OpenReservation]) -> list[MergedReservation]:
    """Merge the entries that different groups reported for the same reservation, and return the reservations oldest
    first.
    """
    return [MergedReservation(item_entries) for item_entries in _group_by_id(entries)]


def merge_transactions(entries: Iterable[OpenChain]) -> list[MergedTransaction]:
    """Merge the entries that different groups reported for the same cross-group transaction, and return the
    transactions oldest first.
    """
    return [MergedTransaction(item_entries) for item_entries in _group_by_id(entries)]


def take_oldest[Entry: (OpenChain, OpenReservation)](limit: int, entries: Iterable[Entry]) -> tuple[list[Entry], bool]:
    """Return every group's entries for the oldest `limit` reservations or transactions, and whether more exist."""
    entries_per_item = _group_by_id(entries)
    return [entry for item_entries in entries_per_item[:limit] for entry in item_entries], len(entries_per_item) > limit


def committed_amount(reservation: OpenReservation) -> int:
    """Return the committed amount of an open reservation, in minor units.

    Only a commit can reduce the remaining amount, because a release or an expiry ends the entire reservation.
    """
    return unsigned(reservation.amount) - unsigned(reservation.remaining)


def is_past_deadline(reservation: OpenReservation) -> bool:
    """Return whether a reservation had passed its deadline when its group listed it.

    The group keeps the funds reserved until the coordinator reports how the reservation ended.
    """
    return 0 < reservation.deadline <= reservation.timestamp + reservation.age_ns


def _group_by_id[Entry: (OpenChain, OpenReservation)](entries: Iterable[Entry]) -> list[list[Entry]]:
    entries_by_id: dict[bytes, list[Entry]] = {}
    for entry in sorted(entries, key=lambda entry: entry.timestamp):
        entries_by_id.setdefault(entry.id, []).append(entry)
    return list(entries_by_id.values())


CONCURRENT_GROUPS_MAX: Final = 64
LIST_ATTEMPTS_MAX: Final = 5
"""Maximum number of attempts to read a list while resharding moves accounts between groups."""

AdminCall = Callable[[str, Message], Any]
"""Calls an AdminService RPC by name and returns the response. Raises `EngineStopped`."""


class OpenItems(NamedTuple):
    """Open transactions and reservations, oldest first, with one entry per participating group."""

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    more_follow: bool = False


class _GroupOpenItems(NamedTuple):
    """The open transactions and reservations of one group, with the placement epochs (versions of the account-to-group
    map) under which they were read.
    """

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    epochs: set[int]


class ClusterReader:
    """Reads cluster-wide state and accepts partial results.

    After each read, `missing` lists the groups that are absent from the result.
    """

    def __init__(self, call_admin: AdminCall, deadline_s: float, routers: Mapping[str, bool] | None = None) -> None:
        """Create a reader that sends its requests through `call_admin`.

        `deadline_s` is the timeout that `call_admin` applies. `routers` maps each known router's address to whether it
        is serving.
        """
        self._call_admin, self.deadline_s = call_admin, deadline_s
        self.routers = routers or {}
        self.missing: list[UnreachableGroup] = []

    def wait_for_slow_groups(self) -> ClusterReader:
        """Spend part of a long deadline waiting for unresponsive groups, and return this reader.

        If a slow group responds in that time, the server adapts its timeout and waits for the group in later requests.
        Raises `EngineStopped`.
        """
        if timeout_ms := int(1000 * unresponsive_wait_s(self.deadline_s)):
            try:
                self._call_admin(
                    "DescribeCluster", DescribeClusterRequest(return_partial_success=True, patience_ms=timeout_ms)
                )
            except EngineStopped as error:
                if not is_permission_denied(error):
                    raise
        return self

    @cached_property
    def description(self) -> DescribeClusterResponse:
        """The cluster's description, read on first access and then cached."""
        response: DescribeClusterResponse = self._call_admin(
            "DescribeCluster", DescribeClusterRequest(return_partial_success=True)
        )
        return response

    @property
    def groups(self) -> list[int]:
        """The numbers of the groups that the server can reach.

        A node reaches only its own group, because it does not know the replicas of other groups.
        """
        return [group.group for group in self.description.groups if group.replicas]

    @property
    def unknown_groups(self) -> list[UnreachableGroup]:
        """The groups that the server cannot reach, because it is a node of another group or has an old cluster.yml."""
        message = "the server is a node of another group, and cannot read group {}: connect to a router"
        unreachable_groups = {group.group: group for group in self.description.unreachable}
        return [
            unreachable_groups.get(group.group)
            or UnreachableGroup(group=group.group, fault=Status(code=UNAVAILABLE, message=message.format(group.group)))
            for group in self.description.groups
            if not group.replicas
        ]

    @property
    def undescribed_groups(self) -> list[UnreachableGroup]:
        """The groups whose status is missing from the cluster description, because they are unavailable or unknown to
        the server.
        """
        return list({group.group: group for group in (*self.description.unreachable, *self.unknown_groups)}.values())

    def require_all_groups(self) -> None:
        """Raise `EngineStopped` if the server knows only some groups, because a partial result would look complete."""
        if self.unknown_groups:
            own_groups = format_groups(self.groups)
            other_groups = format_groups([entry.group for entry in self.unknown_groups])
            message = (
                f"the server is a node of {own_groups}, and cannot read {other_groups}: pass a router's address with "
                "--server"
            )
            raise EngineStopped(ExitCode.REFUSED, message)

    def read_audits(self, groups: Collection[int] = ()) -> list[GroupAudit]:
        """Return the audits of the given groups (default: all groups), omitting groups that do not respond."""
        response = self._call_all_groups("Audit", AuditRequest(groups=groups, return_partial_success=True))
        faults = {audit.read_at.group: audit.fault for audit in response.groups if audit.HasField("fault")}
        self._record_missing(faults, [*response.unreachable, *([] if groups else self.unknown_groups)])
        return [audit for audit in response.groups if not audit.HasField("fault")]

    def read_hot_accounts(self, accounts: int) -> list[GroupHeat]:
        """Return the hot accounts of each responding group. A group that does not track them reports a fault."""
        response = self._call_all_groups(
            "ReportHeat", ReportHeatRequest(accounts_per_group=accounts, return_partial_success=True)
        )
        self._record_missing({}, [*response.unreachable, *self.unknown_groups])
        unavailable = {report.group for report in response.unreachable}
        return [report for report in response.groups if report.group not in unavailable]

    def list_open(
        self,
        limit: int,
        groups: Collection[int] = (),
        *,
        with_transactions: bool = True,
        with_reservations: bool = True,
        ledgers: Collection[int] = (),
    ) -> OpenItems:
        """Return the oldest open cross-group transactions and reservations of the given groups (default: all reachable
        groups), read concurrently.

        The result has up to `limit` items, each with the entries of all its participating groups. Cross-group
        transactions come first, followed by reservations. `ledgers` limits both to some ledgers.
        """
        # The extra item shows if more follow.
        query = ListOpenRequest(only_reservations=not with_transactions, visible_ledgers=ledgers)
        read_group = partial(self._list_open_in_group, query, limit=limit + 1, with_reservations=with_reservations)
        for _ in range(LIST_ATTEMPTS_MAX):
            with ThreadPoolExecutor(CONCURRENT_GROUPS_MAX) as pool:
                results = list(pool.map(read_group, groups or self.groups))
            epochs = set() if groups else {self.description.placement_epoch}
            if len(epochs.union(*(group_items.epochs for group_items, _ in results)) - {0}) < 2:
                break
            vars(self).pop("description", None)  # Resharding may have added a group.
        unavailable = [missing_group for _, group_missing in results for missing_group in group_missing]
        self._record_missing({}, [*unavailable, *([] if groups else self.unknown_groups)])
        chains, more_chains = take_oldest(limit, (chain for group_items, _ in results for chain in group_items.chains))
        reservation_limit = limit - len({entry.id for entry in chains})
        reservations, more_reservations = take_oldest(
            reservation_limit, (entry for group_items, _ in results for entry in group_items.reservations)
        )
        return OpenItems(chains, reservations, more_chains or more_reservations)

    def call(self, rpc: str, request: Message) -> Any:
        """Call a cluster-wide AdminService RPC by name. Raises `EngineStopped`."""
        return self._call_admin(rpc, request)

    def scale(self, ledger: int) -> int:
        """Return a ledger's number of decimal places, or 0 if the ledger is unknown."""
        return self._ledgers[ledger].scale if ledger in self._ledgers else 0

    def code(self, ledger: int) -> str:
        """Return a ledger's code, or its number if the ledger is unknown."""
        return self._ledgers[ledger].code if ledger in self._ledgers else str(ledger)

    @cached_property
    def _ledgers(self) -> dict[int, Ledger]:
        return {ledger.ledger: ledger for ledger in self.description.ledgers}

    def _call_all_groups(self, rpc: str, request: Message) -> Any:
        """Call an RPC that collects a result from each group.

        If no group has ever responded, the cluster may be starting, so wait for it and retry once.
        """
        response = self._call_admin(rpc, request)
        has_responded = any(group.HasField("last_heard_ms") for group in response.unreachable)
        if has_responded or len(response.unreachable) < len(response.groups):
            return response
        _ = self.description  # Waits for the cluster, and raises `EngineStopped` at the deadline.
        return self._call_admin(rpc, request)

    def _list_open_in_group(
        self, query: ListOpenRequest, group: int, limit: int, *, with_reservations: bool
    ) -> tuple[_GroupOpenItems, list[UnreachableGroup]]:
        """Read up to `limit` open transactions and reservations of one group, and return them with any groups reported
        as unreachable.

        Pages are as large as possible, because the group scans all its reservations, possibly millions, for each page.
        """
        items = _GroupOpenItems([], [], set())
        request = ListOpenRequest(groups=[group], page_size=min(limit, PAGE_SIZE_MAX), return_partial_success=True)
        request.MergeFrom(query)
        while len(items.chains) + len(items.reservations) < limit:
            page = self._call_admin("ListOpen", request)
            items.chains.extend(() if request.only_reservations else page.chains)
            items.reservations.extend(page.reservations if with_reservations else ())
            items.epochs.add(page.placement_epoch)
            if page.unreachable or not page.next_page_token or (page.reservations and not with_reservations):
                return items, list(page.unreachable)
            request.page_token = page.next_page_token
        return items, []

    def _record_missing(self, faults: Mapping[int, Status], unreachable: list[UnreachableGroup]) -> None:
        by_group = {group: UnreachableGroup(group=group, fault=fault) for group, fault in faults.items()}
        by_group |= {entry.group: entry for entry in unreachable}
        self.missing = [by_group[group] for group in sorted(by_group)]


@contextmanager
def cluster_reader(
    address: str | None, folder: Path, deadline_s: float, credentials: grpc.ChannelCredentials | None = None
) -> Iterator[ClusterReader]:
    """Yield a reader that uses the server at `address`, or a router from the folder's cluster.yml.

    If no address is given and no router is serving, the reader queries the nodes directly.
    """
    routers: dict[str, bool] = {}
    cluster_id = None
    if address is None:
        config = load_folder_config(folder)
        cluster_id = config.cluster_id
        routers = check_routers([router.grpc for router in config.routers], credentials)
        address = next((candidate for candidate, is_serving in routers.items() if is_serving), None)
    elif not check_routers([address], credentials)[address]:
        click.echo(f"{address} is not ready; waiting for up to {deadline_s:g} s (--deadline)", err=True)
    if address is None:
        # Imported late because commands do not need this module while a router is serving.
        from operations.common.direct_nodes import DirectNodeClient

        if routers:
            click.echo(f"no router is available at {', '.join(routers)}: connecting to the nodes directly", err=True)
        with DirectNodeClient(config, deadline_s, credentials) as nodes:
            yield ClusterReader(nodes.call, deadline_s, routers).wait_for_slow_groups()
        return
    with Server(address, deadline_s, credentials, cluster_id=cluster_id) as server:
        yield build_cluster_reader(server, routers).wait_for_slow_groups()


def build_cluster_reader(server: Server, routers: Mapping[str, bool] | None = None) -> ClusterReader:
    """Return a cluster reader that sends its requests to `server`."""
    return ClusterReader(
        lambda rpc, request: server.call(getattr(server.admin, rpc), request), server.deadline_s, routers
    )


# The connection for commands that need every group, such as jobs.


class AllGroupsServer(Server):
    """A server connection that checks on its first request that the server can reach every group.

    A node that knows only its own group is rejected, because its accounts would look like all accounts.
    """

    _is_checked = False

    def call[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request
    ) -> Response:
        """Call an RPC method, checking first that the server knows every group. Raises `EngineStopped`."""
        if not self._is_checked:
            self._is_checked = True
            try:
                build_cluster_reader(self).require_all_groups()
            except EngineStopped:
                self._is_checked = False
                raise
        return super().call(method, request)


# The connection for read-only commands, which do not wait for an unavailable group.

AVAILABILITY_CHECK_DELAY_S: Final = 0.1
"""Time to wait for a response before checking whether a group is unavailable."""
AVAILABILITY_CHECK_TIMEOUT_S: Final = 1.5
"""How long a slow read waits for the concurrent check that looks for unavailable groups.

After this time, the check is abandoned as soon as the read completes.
"""
DEGRADED_TIMEOUT_S: Final = 0.7
"""Request timeout after a group is found to be unavailable. Available groups respond within this time."""


class _GroupUnavailable(Exception):
    """Raised internally to abandon a request because a group is unavailable."""


class ReadOnlyServer(Server):
    """A server connection for read-only commands that falls back to stale reads if a group is unavailable."""

    _missing: tuple[UnreachableGroup, ...] = ()
    _used_stale_read = False
    """Whether any request fell back to a stale read although the caller had requested current data."""

    def __init__(self, *args: Any, **options: Any) -> None:
        """Connect with the same arguments as `Server`."""
        super().__init__(*args, **options)
        self._queried_accounts, self._responding_groups = set[bytes](), set[int]()
        """The queried account ids (an empty id means a search of all groups), and the groups that responded."""
        self._is_split = dict[bytes, bool]()

    def call[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request
    ) -> Response:
        """Call an RPC method, using a stale read if a group is unavailable. Raises `EngineStopped`."""
        if not self._missing:
            try:
                current_response = super().call(method, request)
                self._record_request(request, current_response)
                return current_response
            except _GroupUnavailable:
                self.deadline_s = min(self.deadline_s, DEGRADED_TIMEOUT_S)
        stale_request = _with_stale_consistency(request)
        response = super().call(method, stale_request)
        self._used_stale_read |= stale_request is not request
        self._record_request(request, response)
        return response

    def read_account_names(self, accounts: Sequence[bytes]) -> dict[bytes, str]:
        """Return account names by id.

        Reading the name of an account that is split across groups does not mark the command's output as incomplete,
        because every group has the entire name.
        """
        is_split = self._is_split.copy()
        try:
            return super().read_account_names(accounts)
        finally:
            self._is_split = is_split

    def require_complete_results(self) -> None:
        """Raise `EngineStopped` if the printed results may be incomplete.

        Results may omit in-flight transfers with an unavailable group, or data of groups that the server does not know.
        """
        if (
            len(self._responding_groups) < 2
            and self._spans_groups()
            and (unknown_groups := build_cluster_reader(self).unknown_groups)
        ):
            message = "this is" if b"" in self._queried_accounts else "a requested account is split, and this is"
            raise EngineStopped(
                self.without_group,
                f"{message} only one group's part of the data: {_format_unreachable_groups(unknown_groups)}",
            )
        if self._used_stale_read:
            message = "the output may be incomplete: cross-group transfers in flight are not counted here"
            raise EngineStopped(self.without_group, f"{message}, as {self._missing_groups_text}")

    @property
    def _missing_groups_text(self) -> str:
        return _format_unreachable_groups(self._missing)

    def _record_request(self, request: Message, response: Any) -> None:
        """Record which accounts a request queried, and which groups responded."""
        if isinstance(request, GetAccountsRequest):
            states = (result.state.account for result in response.accounts)
            split = [AccountFlag.ACCOUNT_FLAG_BUCKET in account.flags for account in states]
            self._is_split.update(zip(request.ids, split, strict=True))
        elif isinstance(request, ListAccountsRequest):
            self._queried_accounts.add(b"")
            self._responding_groups.update(result.read_at.group for result in response.accounts)
        elif isinstance(request, ListTransfersRequest):
            self._queried_accounts.add(request.account)
            self._responding_groups.update(point.group for point in response.read_at)
        elif isinstance(request, ListEntriesRequest | GetBalanceAtRequest):
            self._queried_accounts.add(request.account)

    def _spans_groups(self) -> bool:
        """Return whether any request so far searched all groups, or read an account that is split across groups."""
        if b"" not in self._queried_accounts and (unknown := self._queried_accounts - self._is_split.keys()):
            self.call(self.posting.GetAccounts, GetAccountsRequest(ids=unknown, consistency=STALE))
        return b"" in self._queried_accounts or any(self._is_split.values())

    def _call_once[Request: Message, Response: Message](
        self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request, timeout_s: float
    ) -> Response:
        if self._missing or getattr(request, "return_partial_success", False):
            return super()._call_once(method, request, timeout_s)
        pending_call = method.future(request, timeout=timeout_s, wait_for_ready=self._leader is None)
        try:
            return pending_call.result(AVAILABILITY_CHECK_DELAY_S)
        except grpc.FutureTimeoutError:
            self._missing = self._find_unavailable_groups(pending_call, timeout_s)
        if self._missing and not pending_call.done():
            pending_call.cancel()
            raise _GroupUnavailable
        return pending_call.result()

    def _find_unavailable_groups(self, pending: grpc.Future[Any], timeout_s: float) -> tuple[UnreachableGroup, ...]:
        """Return the groups that have lost their majority, checking while the `pending` request is in progress.

        Returns nothing if the check fails or is abandoned, or if every group has lost its majority.
        """
        check = self.admin.DescribeCluster.future(
            DescribeClusterRequest(return_partial_success=True), timeout=timeout_s
        )
        with suppress(grpc.FutureTimeoutError):
            check.exception(AVAILABILITY_CHECK_TIMEOUT_S)
        either_done = threading.Event()
        pending.add_done_callback(lambda _: either_done.set())
        check.add_done_callback(lambda _: either_done.set())
        either_done.wait(timeout_s)
        if check.cancel() or check.exception() is not None:
            return ()
        description = check.result()
        unavailable = groups_without_majority(description)
        unreachable = tuple(entry for entry in description.unreachable if entry.group in unavailable)
        return unreachable if len(unavailable) < len(description.groups) else ()

    def build_item_error(self, subject: str, fault: Status) -> EngineStopped:
        """Build the error for a requested account or transfer that the server could not return.

        "Not found" is reported as inconclusive if a group is unavailable, because a replica without a majority may be
        missing acknowledged writes.
        """
        if self._missing and fault.code == NOT_FOUND:
            return EngineStopped(
                self.without_group, f"{subject}: not found, but it may exist, because {self._missing_groups_text}"
            )
        engine_fault = fault_from_status(fault)
        if (
            engine_fault is not None
            and engine_fault.reason == Reason.TRANSFER_NOT_FOUND
            and (unknown_groups := build_cluster_reader(self).unknown_groups)
        ):
            return EngineStopped(
                self.without_group,
                f"{subject}: not found, but it may exist in a group that was not read: "
                f"{_format_unreachable_groups(unknown_groups)}",
            )
        return super().build_item_error(subject, fault)

    def _build_call_error(self, fault: Status) -> EngineStopped:
        if self._missing and fault.code in {*NO_RESPONSE_CODES, NOT_FOUND}:
            return EngineStopped(
                self.without_group, f"{self.address} could not complete the request: {self._missing_groups_text}"
            )
        return super()._build_call_error(fault)


def _format_unreachable_groups(missing: Iterable[UnreachableGroup]) -> str:
    return "; ".join(map(format_unreachable_group, missing))


def groups_without_majority(description: DescribeClusterResponse) -> set[int]:
    """Return the groups in which at least half of the replicas are unresponsive."""
    replicas = {group.group: [replica.HasField("fault") for replica in group.replicas] for group in description.groups}
    return {
        group for group, unresponsive in replicas.items() if unresponsive and 2 * sum(unresponsive) >= len(unresponsive)
    }


def _with_stale_consistency[Request: Message](request: Request) -> Request:
    """Return a copy of the request that allows a stale read.

    Returns the request itself if it already allows one or has no `consistency` field.
    """
    if "consistency" not in request.DESCRIPTOR.fields_by_name:
        return request
    stale_request = type(request)()
    stale_request.CopyFrom(request)
    cast(Any, stale_request).consistency.MergeFrom(STALE)
    return request if stale_request == request else stale_request
