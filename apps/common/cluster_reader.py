"""Reads cluster-wide state from the available groups, and reports the groups that are unavailable."""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import click
import grpc
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from apps.common.cluster_file import config_of
from apps.common.connection import (
    NOT_ANSWERED,
    PAGE_MAX,
    STALE,
    Request,
    Response,
    Server,
    answering,
    is_denied,
    missing_sentence,
)
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.adaptive_timeout import spare_s
from engine.rpc.faults import NOT_FOUND, UNAVAILABLE, Reason, fault_of
from postingengine.amounts import unsigned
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

Entry = TypeVar("Entry", OpenChain, OpenReservation)

DECISIONS: Final = {
    ChainState.CHAIN_STATE_UNSPECIFIED: "not known",
    ChainState.CHAIN_STATE_OPEN: "none yet",
    ChainState.CHAIN_STATE_POSTED: "posted",
    ChainState.CHAIN_STATE_REFUSED: "refused",
}
"""Display text for the coordinator's decision on a cross-group transaction."""


class Hold(NamedTuple):
    """An open reservation, merged from the parts that its groups reported."""

    parts: list[OpenReservation]

    @property
    def own(self) -> OpenReservation:
        """The coordinator's part, which is the first to reflect a commit, or the first part if that is missing."""
        return next((part for part in self.parts if part.group == part.decider), self.parts[0])

    @property
    def groups(self) -> list[int]:
        """The groups that participate in the reservation, in ascending order."""
        return sorted({self.own.decider, *(part.group for part in self.parts)})


class Transaction(NamedTuple):
    """An open cross-group transaction (one transfer or a chain), merged from the parts that its groups reported."""

    parts: list[OpenChain]

    @property
    def own(self) -> OpenChain:
        """The oldest reported part, which represents the transaction in listings."""
        return self.parts[0]

    @property
    def state(self) -> ChainState:
        """The most advanced state that any group reported for the transaction."""
        return max(part.state for part in self.parts)

    @property
    def open_in(self) -> list[int]:
        """The groups in which the transaction is still open, in ascending order."""
        return sorted({part.group for part in self.parts})

    @property
    def waits_for(self) -> list[int]:
        """The groups that did not respond to the last attempt to finish the transaction, in ascending order."""
        return sorted({group for part in self.parts for group in part.waits_for})


def holds_of(found: Iterable[OpenReservation]) -> list[Hold]:
    """Merge the groups' parts into reservations, oldest first."""
    return [Hold(parts) for parts in _by_id(found)]


def transactions_of(found: Iterable[OpenChain]) -> list[Transaction]:
    """Merge the groups' parts into cross-group transactions, oldest first."""
    return [Transaction(parts) for parts in _by_id(found)]


def oldest(limit: int, found: Iterable[Entry]) -> tuple[list[Entry], bool]:
    """Return all parts of the oldest `limit` reservations or transactions, and whether more exist."""
    merged = _by_id(found)
    return [part for parts in merged[:limit] for part in parts], len(merged) > limit


def committed_of(one: OpenReservation) -> int:
    """Return the committed amount of an open reservation, in minor units.

    Only a commit can reduce the remaining amount, because a release or an expiry ends the entire reservation.
    """
    return unsigned(one.amount) - unsigned(one.remaining)


def is_over(one: OpenReservation) -> bool:
    """Return whether a reservation had passed its deadline when its group listed it.

    The group keeps the funds reserved until the coordinator reports how the reservation ended.
    """
    return 0 < one.deadline <= one.timestamp + one.age_ns


def _by_id(found: Iterable[Entry]) -> list[list[Entry]]:
    parts: dict[bytes, list[Entry]] = {}
    for entry in sorted(found, key=lambda entry: entry.timestamp):
        parts.setdefault(entry.id, []).append(entry)
    return list(parts.values())


GROUPS_AT_ONCE: Final = 64
LISTINGS_MAX: Final = 5
"""Maximum number of attempts to read a list while resharding moves accounts between groups."""

Ask = Callable[[str, Message], Any]
"""Calls an AdminService RPC by name and returns the response. Raises `EngineStopped`."""


class Listed(NamedTuple):
    """Open transactions and reservations, oldest first, with one entry per participating group."""

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    more_follow: bool = False


class _OfGroup(NamedTuple):
    """The open items of one group, and the placement epochs under which its pages were read."""

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    epochs: set[int]


class ClusterReader:
    """Reads cluster-wide state and accepts partial results.

    After each read, `missing` lists the groups that are absent from the result.
    """

    def __init__(self, ask: Ask, deadline_s: float, routers: Mapping[str, bool] | None = None) -> None:
        """Create a reader that sends its requests through `call_admin`.

        `deadline_s` is the timeout that `call_admin` applies. `routers` maps each known router's address to whether it
        is serving.
        """
        self._ask, self.deadline_s = ask, deadline_s
        self.routers = routers or {}
        self.missing: list[UnreachableGroup] = []

    def wait_for_late(self) -> "ClusterReader":
        """Give unresponsive groups part of a long deadline to respond, and return this reader.

        If a slow group responds in that time, the server adapts its timeout and waits for the group in later requests.
        Raises `EngineStopped`.
        """
        if timeout_ms := int(1000 * spare_s(self.deadline_s)):
            try:
                self._ask(
                    "DescribeCluster", DescribeClusterRequest(return_partial_success=True, patience_ms=timeout_ms)
                )
            except EngineStopped as stopped:
                if not is_denied(stopped):
                    raise
        return self

    @cached_property
    def description(self) -> DescribeClusterResponse:
        """The cluster's description, read on first access and then cached."""
        response: DescribeClusterResponse = self._ask(
            "DescribeCluster", DescribeClusterRequest(return_partial_success=True)
        )
        return response

    @property
    def groups(self) -> list[int]:
        """The groups that the server can reach. A node knows only the slots of other groups, not their replicas."""
        return [group.group for group in self.description.groups if group.replicas]

    @property
    def elsewhere(self) -> list[UnreachableGroup]:
        """The groups that the server cannot reach, because it is a node of another group or has an old cluster.yml."""
        message = "a node of another group was asked, which knows nothing of group {}: ask a router"
        reported = {group.group: group for group in self.description.unreachable}
        return [
            reported.get(group.group)
            or UnreachableGroup(group=group.group, fault=Status(code=UNAVAILABLE, message=message.format(group.group)))
            for group in self.description.groups
            if not group.replicas
        ]

    @property
    def lacking(self) -> list[UnreachableGroup]:
        """The groups that are missing from the description, because they are unavailable or unknown to the server."""
        return list({group.group: group for group in (*self.description.unreachable, *self.elsewhere)}.values())

    def require_all_groups(self) -> None:
        """Raise `EngineStopped` if the server knows only some groups, because a partial result would look complete."""
        if self.elsewhere:
            own, others = (_listed(one) for one in (self.groups, [one.group for one in self.elsewhere]))
            message = f"a node of {own} was asked, which knows nothing of {others}: name a router by --server"
            raise EngineStopped(ExitCode.REFUSED, message)

    def audits(self, groups: Collection[int] = ()) -> list[GroupAudit]:
        """Return the audits of the given groups (default: all groups), omitting groups that do not respond."""
        response = self._of_any("Audit", AuditRequest(groups=groups, return_partial_success=True))
        faults = {audit.read_at.group: audit.fault for audit in response.groups if audit.HasField("fault")}
        self._miss(faults, [*response.unreachable, *([] if groups else self.elsewhere)])
        return [audit for audit in response.groups if not audit.HasField("fault")]

    def heat(self, accounts: int) -> list[GroupHeat]:
        """Return the hot accounts of each responding group. A group that does not track them reports a fault."""
        response = self._of_any(
            "ReportHeat", ReportHeatRequest(accounts_per_group=accounts, return_partial_success=True)
        )
        self._miss({}, [*response.unreachable, *self.elsewhere])
        unavailable = {report.group for report in response.unreachable}
        return [report for report in response.groups if report.group not in unavailable]

    def open(self, limit: int, groups: Collection[int] = (), *, with_holds: bool = True) -> Listed:
        """Return the oldest open items of the given groups (default: all reachable groups), read concurrently.

        The result has up to `limit` items, each with all its parts. Cross-group transactions come first, followed by
        reservations if `with_reservations` is set.
        """
        # The extra item shows if more follow.
        read = partial(self._open_in, limit=limit + 1, with_holds=with_holds)
        for _ in range(LISTINGS_MAX):
            with ThreadPoolExecutor(GROUPS_AT_ONCE) as pool:
                results = list(pool.map(read, groups or self.groups))
            epochs = set() if groups else {self.description.placement_epoch}
            if len(epochs.union(*(listed.epochs for listed, _ in results)) - {0}) < 2:
                break
            vars(self).pop("description", None)  # Resharding may have added a group.
        unavailable = [missing for _, group_missing in results for missing in group_missing]
        self._miss({}, [*unavailable, *([] if groups else self.elsewhere)])
        chains, more_chains = oldest(limit, (chain for listed, _ in results for chain in listed.chains))
        remaining = limit - len({entry.id for entry in chains})
        reservations, more_reservations = oldest(
            remaining, (entry for listed, _ in results for entry in listed.reservations)
        )
        return Listed(chains, reservations, more_chains or more_reservations)

    def ask(self, rpc: str, request: Message) -> Any:
        """Call a cluster-wide AdminService RPC by name. Raises `EngineStopped`."""
        return self._ask(rpc, request)

    def scale(self, ledger: int) -> int:
        """Return a ledger's number of decimal places, or 0 if the ledger is unknown."""
        return self._ledgers[ledger].scale if ledger in self._ledgers else 0

    def code(self, ledger: int) -> str:
        """Return a ledger's code, or its number if the ledger is unknown."""
        return self._ledgers[ledger].code if ledger in self._ledgers else str(ledger)

    @cached_property
    def _ledgers(self) -> dict[int, Ledger]:
        return {ledger.ledger: ledger for ledger in self.description.ledgers}

    def _of_any(self, rpc: str, request: Message) -> Any:
        """Call an RPC that collects a result from each group.

        If no group has ever responded, the cluster may be starting, so wait for it and retry once.
        """
        response = self._ask(rpc, request)
        has_responded = any(group.HasField("last_heard_ms") for group in response.unreachable)
        if has_responded or len(response.unreachable) < len(response.groups):
            return response
        _ = self.description  # Waits for the cluster, and raises `EngineStopped` at the deadline.
        return self._ask(rpc, request)

    def _open_in(self, group: int, limit: int, *, with_holds: bool) -> tuple[_OfGroup, list[UnreachableGroup]]:
        """Read up to `limit` open items of one group, and return them with any groups reported as unreachable.

        Pages are as large as possible, because the group scans all its reservations, possibly millions, for each page.
        """
        items = _OfGroup([], [], set())
        request = ListOpenRequest(groups=[group], page_size=min(limit, PAGE_MAX), return_partial_success=True)
        while len(items.chains) + len(items.reservations) < limit:
            page = self._ask("ListOpen", request)
            items.chains.extend(page.chains)
            items.reservations.extend(page.reservations if with_holds else ())
            items.epochs.add(page.placement_epoch)
            if page.unreachable or not page.next_page_token or (page.reservations and not with_holds):
                return items, list(page.unreachable)
            request.page_token = page.next_page_token
        return items, []

    def _miss(self, faults: Mapping[int, Status], unreachable: list[UnreachableGroup]) -> None:
        by_group = {group: UnreachableGroup(group=group, fault=fault) for group, fault in faults.items()}
        by_group |= {entry.group: entry for entry in unreachable}
        self.missing = [by_group[group] for group in sorted(by_group)]


def _listed(groups: Sequence[int]) -> str:
    return f"group{'s' if len(groups) > 1 else ''} {', '.join(map(str, groups))}"


@contextmanager
def cluster_reader(
    address: str | None, folder: Path, deadline_s: float, credentials: grpc.ChannelCredentials | None = None
) -> Iterator[ClusterReader]:
    """Yield a reader that uses the server at `address`, or a router from the folder's cluster.yml.

    If no address is given and no router is serving, the reader queries the nodes directly.
    """
    routers: dict[str, bool] = {}
    if address is None:
        config = config_of(folder)
        routers = answering([router.grpc for router in config.routers], credentials)
        address = next((candidate for candidate, is_serving in routers.items() if is_serving), None)
    elif not answering([address], credentials)[address]:
        click.echo(f"{address} does not serve; waiting for it for up to {deadline_s:g} s (--deadline)", err=True)
    if address is None:
        # Imported late because commands do not need this module while a router is serving.
        from apps.common.direct_nodes import Nodes

        if routers:
            click.echo(f"no router serves at {', '.join(routers)}: asking the nodes themselves", err=True)
        with Nodes(config, deadline_s, credentials) as nodes:
            yield ClusterReader(nodes.ask, deadline_s, routers).wait_for_late()
        return
    with Server(address, deadline_s, credentials) as server:
        yield reader_of(server, routers).wait_for_late()


def reader_of(server: Server, routers: Mapping[str, bool] | None = None) -> ClusterReader:
    """Return a cluster reader that sends its requests to `server`."""
    return ClusterReader(
        lambda rpc, request: server.ask(getattr(server.admin, rpc), request), server.deadline_s, routers
    )


# The connection for commands that need every group, such as jobs.


class AllGroupsServer(Server):
    """A `Server` that checks on its first request that it can reach every group.

    A node that knows only its own group is rejected, because its accounts would look like all accounts.
    """

    _is_known = False

    def ask(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        """Call an RPC method, checking first that the server knows every group. Raises `EngineStopped`."""
        if not self._is_known:
            self._is_known = True
            try:
                reader_of(self).require_all_groups()
            except EngineStopped:
                self._is_known = False
                raise
        return super().ask(method, request)


# The connection for read-only commands, which do not wait for an unavailable group.

LOOK_AFTER_S: Final = 0.1
"""Time to wait for a response before checking whether a group is unavailable."""
LOOK_S: Final = 1.5
"""Time to wait for the availability check. After this time, the check is abandoned if the response arrives first."""
REST_S: Final = 0.7
"""Request timeout after a group is found to be unavailable. Available groups respond within this time."""


class _Away(Exception):
    """Raised internally to abandon a request because a group is unavailable."""


class ReadingServer(Server):
    """A `Server` for read-only commands that falls back to stale reads if a group is unavailable."""

    _missing: tuple[UnreachableGroup, ...] = ()
    _lacks = False
    """Whether a response was less current than the caller requested."""

    def __init__(self, *args: Any, **options: Any) -> None:
        """Connect with the same arguments as `Server`."""
        super().__init__(*args, **options)
        self._asked, self._heard = set[bytes](), set[int]()
        """The queried account ids (an empty id means a search of all groups), and the groups that responded."""
        self._is_split = dict[bytes, bool]()

    def ask(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        """Call an RPC method, using a stale read if a group is unavailable. Raises `EngineStopped`."""
        if not self._missing:
            try:
                current_response = super().ask(method, request)
                self._note(request, current_response)
                return current_response
            except _Away:
                self.deadline_s = min(self.deadline_s, REST_S)
        stale_request = _as_known(request)
        response = super().ask(method, stale_request)
        self._lacks |= stale_request is not request
        self._note(request, response)
        return response

    def names(self, accounts: Sequence[bytes]) -> dict[bytes, str]:
        """Return account names by id. A split account does not make this result partial, so it is not recorded."""
        is_split = self._is_split.copy()
        try:
            return super().names(accounts)
        finally:
            self._is_split = is_split

    def require_whole(self) -> None:
        """Raise `EngineStopped` if the printed results may be incomplete.

        Results may omit in-flight transfers with an unavailable group, or data of groups that the server does not know.
        """
        if len(self._heard) < 2 and self._is_over_groups() and (elsewhere := reader_of(self).elsewhere):
            message = "this is" if b"" in self._asked else "an account here is split, and this is"
            raise EngineStopped(self.without_group, f"{message} one group's part: {_sentences(elsewhere)}")
        if self._lacks:
            message = "cross-group transfers in flight are not counted here"
            raise EngineStopped(self.without_group, f"{message}, as {self._sentence}")

    @property
    def _sentence(self) -> str:
        return _sentences(self._missing)

    def _note(self, request: Message, answer: Any) -> None:
        """Record which accounts a request queried, and which groups responded."""
        if isinstance(request, GetAccountsRequest):
            states = (result.state.account for result in answer.accounts)
            split = [AccountFlag.ACCOUNT_FLAG_BUCKET in account.flags for account in states]
            self._is_split.update(zip(request.ids, split, strict=True))
        elif isinstance(request, ListAccountsRequest):
            self._asked.add(b"")
            self._heard.update(result.read_at.group for result in answer.accounts)
        elif isinstance(request, ListTransfersRequest):
            self._asked.add(request.account)
            self._heard.update(point.group for point in answer.read_at)
        elif isinstance(request, ListEntriesRequest | GetBalanceAtRequest):
            self._asked.add(request.account)

    def _is_over_groups(self) -> bool:
        """Return whether the requests so far concern data in several groups."""
        if b"" not in self._asked and (unknown := self._asked - self._is_split.keys()):
            self.ask(self.posting.GetAccounts, GetAccountsRequest(ids=unknown, consistency=STALE))
        return b"" in self._asked or any(self._is_split.values())

    def _call(
        self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request, left_s: float
    ) -> Response:
        if self._missing or getattr(request, "return_partial_success", False):
            return super()._call(method, request, left_s)
        pending = method.future(request, timeout=left_s, wait_for_ready=self._leader is None)
        try:
            return pending.result(LOOK_AFTER_S)
        except grpc.FutureTimeoutError:
            self._missing = self._away(pending, left_s)
        if self._missing and not pending.done():
            pending.cancel()
            raise _Away
        return pending.result()

    def _away(self, asked: "grpc.Future[Any]", left_s: float) -> tuple[UnreachableGroup, ...]:
        """Return the groups that have lost their majority, checking while the `pending` request is in progress.

        Returns nothing if the check fails or is abandoned, or if every group has lost its majority.
        """
        check = self.admin.DescribeCluster.future(DescribeClusterRequest(return_partial_success=True), timeout=left_s)
        with suppress(grpc.FutureTimeoutError):
            check.exception(LOOK_S)
        either_done = threading.Event()
        asked.add_done_callback(lambda _: either_done.set())
        check.add_done_callback(lambda _: either_done.set())
        either_done.wait(left_s)
        if check.cancel() or check.exception() is not None:
            return ()
        description = check.result()
        unavailable = without_majority(description)
        unreachable = tuple(entry for entry in description.unreachable if entry.group in unavailable)
        return unreachable if len(unavailable) < len(description.groups) else ()

    def not_told(self, what: str, fault: Status) -> EngineStopped:
        """Build the error for a requested item that has a fault.

        "Not found" is reported as inconclusive if a group is unavailable, because a replica without a majority may be
        missing acknowledged writes.
        """
        if self._missing and fault.code == NOT_FOUND:
            return EngineStopped(self.without_group, f"{what}: not found, which proves nothing, as {self._sentence}")
        engine_fault = fault_of(fault)
        if (
            engine_fault is not None
            and engine_fault.reason == Reason.TRANSFER_NOT_FOUND
            and (others := reader_of(self).elsewhere)
        ):
            return EngineStopped(self.without_group, f"{what}: not found, which proves nothing: {_sentences(others)}")
        return super().not_told(what, fault)

    def _failure(self, fault: Status) -> EngineStopped:
        if self._missing and fault.code in {*NOT_ANSWERED, NOT_FOUND}:
            return EngineStopped(self.without_group, f"{self.address} could not complete the request: {self._sentence}")
        return super()._failure(fault)


def _sentences(missing: Iterable[UnreachableGroup]) -> str:
    return "; ".join(map(missing_sentence, missing))


def without_majority(described: DescribeClusterResponse) -> set[int]:
    """Return the groups in which at least half of the replicas are unresponsive."""
    replicas = {group.group: [replica.HasField("fault") for replica in group.replicas] for group in described.groups}
    return {
        group for group, unresponsive in replicas.items() if unresponsive and 2 * sum(unresponsive) >= len(unresponsive)
    }


def _as_known(request: Request) -> Request:
    """Return a copy of the request that allows a stale read, or the same request if that changes nothing."""
    if "consistency" not in request.DESCRIPTOR.fields_by_name:
        return request
    stale_request = type(request)()
    stale_request.CopyFrom(request)
    stale_request.MergeFrom(type(request)(consistency=STALE))
    return request if stale_request == request else stale_request
