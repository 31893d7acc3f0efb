"""The one reader of the commands that look at a whole cluster: what the living groups know, and which are missing."""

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

# What is open, each thing once: where it touches several groups, each of them lists it.

Entry = TypeVar("Entry", OpenChain, OpenReservation)

DECISIONS: Final = {
    ChainState.CHAIN_STATE_UNSPECIFIED: "not known",
    ChainState.CHAIN_STATE_OPEN: "none yet",
    ChainState.CHAIN_STATE_POSTED: "posted",
    ChainState.CHAIN_STATE_REFUSED: "refused",
}
"""What became of a transfer between groups, as far as its coordinator said."""


class Hold(NamedTuple):
    """A reservation as a whole."""

    parts: list[OpenReservation]

    @property
    def own(self) -> OpenReservation:
        """What the group that ends it says, if that answered: it is the first to know what was committed."""
        return next((one for one in self.parts if one.group == one.decider), self.parts[0])

    @property
    def groups(self) -> list[int]:
        """The groups that have a part of it, ascending."""
        return sorted({self.own.decider, *(one.group for one in self.parts)})


class Transaction(NamedTuple):
    """A transfer between groups, or several linked ones, on its way."""

    parts: list[OpenChain]

    @property
    def own(self) -> OpenChain:
        """What the first group says that has it open."""
        return self.parts[0]

    @property
    def state(self) -> ChainState:
        """What became of it by now, as far as anybody said."""
        return max(one.state for one in self.parts)

    @property
    def open_in(self) -> list[int]:
        """The groups that have it open, ascending."""
        return sorted({one.group for one in self.parts})

    @property
    def waits_for(self) -> list[int]:
        """The groups that did not answer when it was last driven on, ascending."""
        return sorted({group for one in self.parts for group in one.waits_for})


def holds_of(found: Iterable[OpenReservation]) -> list[Hold]:
    """Return the reservations, oldest first."""
    return [Hold(parts) for parts in _by_id(found)]


def transactions_of(found: Iterable[OpenChain]) -> list[Transaction]:
    """Return what is on its way, oldest first."""
    return [Transaction(parts) for parts in _by_id(found)]


def oldest(limit: int, found: Iterable[Entry]) -> tuple[list[Entry], bool]:
    """Return every part of the oldest `limit` of all, and whether there are more."""
    things = _by_id(found)
    return [part for parts in things[:limit] for part in parts], len(things) > limit


def committed_of(one: OpenReservation) -> int:
    """Return what was committed of a reservation, minor units: whatever else ends a part of it ends it whole."""
    return unsigned(one.amount) - unsigned(one.remaining)


def is_over(one: OpenReservation) -> bool:
    """Whether its time was up when its group was asked: that still holds the money, as it has yet to hear from the
    group that decides how the reservation ended."""
    return 0 < one.deadline <= one.timestamp + one.age_ns


def _by_id(found: Iterable[Entry]) -> list[list[Entry]]:
    parts: dict[bytes, list[Entry]] = {}
    for one in sorted(found, key=lambda one: one.timestamp):
        parts.setdefault(one.id, []).append(one)
    return list(parts.values())


GROUPS_AT_ONCE: Final = 64
LISTINGS_MAX: Final = 5
"""So often a list is read again because accounts moved to another group meanwhile."""

Ask = Callable[[str, Message], Any]
"""Answers an rpc of AdminService, by its name; raises `EngineStopped`."""


class Listed(NamedTuple):
    """What is open, oldest first; where it touches several groups, each of them has a part of it."""

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    more_follow: bool = False


class _OfGroup(NamedTuple):
    """What one group has open, and by which placements it said so."""

    chains: list[OpenChain]
    reservations: list[OpenReservation]
    epochs: set[int]


class ClusterReader:
    """Asks for partial answers. `missing` has the groups that the last one lacks."""

    def __init__(self, ask: Ask, deadline_s: float, routers: Mapping[str, bool] | None = None) -> None:
        """deadline_s: what `ask` allows a question; routers: which of those that are known serve."""
        self._ask, self.deadline_s = ask, deadline_s
        self.routers = routers or {}
        self.missing: list[UnreachableGroup] = []

    def wait_for_late(self) -> "ClusterReader":
        """Give silent groups their share of a long deadline: who hears them within it knows how late they are, and
        waits for them from then on. Return itself; raises `EngineStopped`."""
        if patience_ms := int(1000 * spare_s(self.deadline_s)):
            try:
                self._ask(
                    "DescribeCluster", DescribeClusterRequest(return_partial_success=True, patience_ms=patience_ms)
                )
            except EngineStopped as stopped:
                if not is_denied(stopped):
                    raise
        return self

    @cached_property
    def description(self) -> DescribeClusterResponse:
        """The cluster, as it was when this was first asked for."""
        described: DescribeClusterResponse = self._ask(
            "DescribeCluster", DescribeClusterRequest(return_partial_success=True)
        )
        return described

    @property
    def groups(self) -> list[int]:
        """The groups that can be asked: a node knows of others by their slots alone."""
        return [one.group for one in self.description.groups if one.replicas]

    @property
    def elsewhere(self) -> list[UnreachableGroup]:
        """The groups of which the server knows nothing, as it is a node of another one, or goes by an old file."""
        words = "a node of another group was asked, which knows nothing of group {}: ask a router"
        told = {one.group: one for one in self.description.unreachable}
        return [
            told.get(one.group)
            or UnreachableGroup(group=one.group, fault=Status(code=UNAVAILABLE, message=words.format(one.group)))
            for one in self.description.groups
            if not one.replicas
        ]

    @property
    def lacking(self) -> list[UnreachableGroup]:
        """The groups whose part the description lacks."""
        return list({one.group: one for one in (*self.description.unreachable, *self.elsewhere)}.values())

    def require_all_groups(self) -> None:
        """Raise `EngineStopped` if the server is a node that knows one group of several: a part would look whole."""
        if self.elsewhere:
            own, others = (_listed(one) for one in (self.groups, [one.group for one in self.elsewhere]))
            words = f"a node of {own} was asked, which knows nothing of {others}: name a router by --server"
            raise EngineStopped(ExitCode.REFUSED, words)

    def audits(self, groups: Collection[int] = ()) -> list[GroupAudit]:
        """Return the audits of those groups, or of all, that answer."""
        answer = self._of_any("Audit", AuditRequest(groups=groups, return_partial_success=True))
        faults = {one.read_at.group: one.fault for one in answer.groups if one.HasField("fault")}
        self._miss(faults, [*answer.unreachable, *([] if groups else self.elsewhere)])
        return [one for one in answer.groups if not one.HasField("fault")]

    def heat(self, accounts: int) -> list[GroupHeat]:
        """Return the hot accounts of the groups that answer; a group that does not measure any says so by its fault."""
        answer = self._of_any("ReportHeat", ReportHeatRequest(accounts_per_group=accounts, return_partial_success=True))
        self._miss({}, [*answer.unreachable, *self.elsewhere])
        silent = {one.group for one in answer.unreachable}
        return [one for one in answer.groups if one.group not in silent]

    def open(self, limit: int, groups: Collection[int] = (), *, with_holds: bool = True) -> Listed:
        """Return the oldest in those groups, or in all that can be asked, read all at once: up to `limit` transfers
        between groups, then, if wanted, reservations, each with all of its parts."""
        read = partial(self._open_in, limit=limit + 1, with_holds=with_holds)  # one more tells whether more follow
        for _ in range(LISTINGS_MAX):
            with ThreadPoolExecutor(GROUPS_AT_ONCE) as pool:
                found = list(pool.map(read, groups or self.groups))
            epochs = set() if groups else {self.description.placement_epoch}
            if len(epochs.union(*(listed.epochs for listed, _ in found)) - {0}) < 2:
                break
            vars(self).pop("description", None)  # a group may be new
        silent = [missing for _, of_group in found for missing in of_group]
        self._miss({}, [*silent, *([] if groups else self.elsewhere)])
        chains, more_chains = oldest(limit, (chain for listed, _ in found for chain in listed.chains))
        left = limit - len({one.id for one in chains})
        reservations, more_reservations = oldest(left, (one for listed, _ in found for one in listed.reservations))
        return Listed(chains, reservations, more_chains or more_reservations)

    def ask(self, rpc: str, request: Message) -> Any:
        """Answer an rpc of AdminService that is about the whole cluster; raises `EngineStopped`."""
        return self._ask(rpc, request)

    def scale(self, ledger: int) -> int:
        """Return the decimal places of a ledger's unit; 0 where the ledger is not known."""
        return self._ledgers[ledger].scale if ledger in self._ledgers else 0

    def code(self, ledger: int) -> str:
        """Return a ledger's code, or its number where it is not known."""
        return self._ledgers[ledger].code if ledger in self._ledgers else str(ledger)

    @cached_property
    def _ledgers(self) -> dict[int, Ledger]:
        return {one.ledger: one for one in self.description.ledgers}

    def _of_any(self, rpc: str, request: Message) -> Any:
        """Ask what has a part of each group. If nobody answers, nor ever did, the cluster may be starting: wait."""
        answer = self._ask(rpc, request)
        heard = any(one.HasField("last_heard_ms") for one in answer.unreachable)
        if heard or len(answer.unreachable) < len(answer.groups):
            return answer
        _ = self.description  # raises `EngineStopped` if that takes too long
        return self._ask(rpc, request)

    def _open_in(self, group: int, limit: int, *, with_holds: bool) -> tuple[_OfGroup, list[UnreachableGroup]]:
        """Read one group's entries over as many pages as it takes: there may be millions of reservations, for each page
        of which it goes through all."""
        found = _OfGroup([], [], set())
        request = ListOpenRequest(groups=[group], page_size=min(limit, PAGE_MAX), return_partial_success=True)
        while len(found.chains) + len(found.reservations) < limit:
            page = self._ask("ListOpen", request)
            found.chains.extend(page.chains)
            found.reservations.extend(page.reservations if with_holds else ())
            found.epochs.add(page.placement_epoch)
            if page.unreachable or not page.next_page_token or (page.reservations and not with_holds):
                return found, list(page.unreachable)
            request.page_token = page.next_page_token
        return found, []

    def _miss(self, faults: Mapping[int, Status], unreachable: list[UnreachableGroup]) -> None:
        named = {group: UnreachableGroup(group=group, fault=fault) for group, fault in faults.items()}
        named |= {one.group: one for one in unreachable}
        self.missing = [named[group] for group in sorted(named)]


def _listed(groups: Sequence[int]) -> str:
    return f"group{'s' if len(groups) > 1 else ''} {', '.join(map(str, groups))}"


@contextmanager
def cluster_reader(
    address: str | None, folder: Path, deadline_s: float, credentials: grpc.ChannelCredentials | None = None
) -> Iterator[ClusterReader]:
    """Read by a server, or without an address by a router of the folder's cluster.yml; where none answers, ask the
    nodes of that file from here."""
    routers: dict[str, bool] = {}
    if address is None:
        config = config_of(folder)
        routers = answering([one.grpc for one in config.routers], credentials)
        address = next((one for one, answers in routers.items() if answers), None)
    elif not answering([address], credentials)[address]:
        click.echo(f"{address} does not serve; waiting for it for up to {deadline_s:g} s (--deadline)", err=True)
    if address is None:
        # Imported here: the commands need none of it as long as a router answers.
        from apps.common.direct_nodes import Nodes

        if routers:
            click.echo(f"no router serves at {', '.join(routers)}: asking the nodes themselves", err=True)
        with Nodes(config, deadline_s, credentials) as nodes:
            yield ClusterReader(nodes.ask, deadline_s, routers).wait_for_late()
        return
    with Server(address, deadline_s, credentials) as server:
        yield reader_of(server, routers).wait_for_late()


def reader_of(server: Server, routers: Mapping[str, bool] | None = None) -> ClusterReader:
    """Return a reader that asks a server."""
    return ClusterReader(
        lambda rpc, request: server.ask(getattr(server.admin, rpc), request), server.deadline_s, routers
    )


# The connection of commands that need every group, such as jobs: a node that knows one of several is refused.


class AllGroupsServer(Server):
    """As `Server`, but that its first question finds out whom it asks: a part of the accounts would look like all."""

    _is_known = False

    def ask(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        """Call a method; raises `EngineStopped`."""
        if not self._is_known:
            self._is_known = True
            try:
                reader_of(self).require_all_groups()
            except EngineStopped:
                self._is_known = False
                raise
        return super().ask(method, request)


# The connection of commands that only read: what living groups know does not wait for one that is away.

LOOK_AFTER_S: Final = 0.1
"""An answer that takes longer is a reason to look whether a group is away."""
LOOK_S: Final = 1.5
"""A look that takes longer waits for a late group, and is given up for the answer."""
REST_S: Final = 0.7
"""Who lives answers within this, where the rest does not."""


class _Away(Exception):
    """A group is away."""


class ReadingServer(Server):
    """As `Server`, but that a question gets what is known without a group once that is found to be away."""

    _missing: tuple[UnreachableGroup, ...] = ()
    _lacks = False
    """Whether an answer was not as fresh as was asked for."""

    def __init__(self, *args: Any, **options: Any) -> None:
        """See `Server`."""
        super().__init__(*args, **options)
        self._asked, self._heard = set[bytes](), set[int]()
        """Accounts that were asked about, the empty one for a search in all groups; and who answered."""
        self._is_split = dict[bytes, bool]()

    def ask(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        """Call a method; raises `EngineStopped`."""
        if not self._missing:
            try:
                whole = super().ask(method, request)
                self._note(request, whole)
                return whole
            except _Away:
                self.deadline_s = min(self.deadline_s, REST_S)
        known = _as_known(request)
        answer = super().ask(method, known)
        self._lacks |= known is not request
        self._note(request, answer)
        return answer

    def names(self, accounts: Sequence[bytes]) -> dict[bytes, str]:
        """See `Server`. A name is whole also where its account is split."""
        is_split = self._is_split.copy()
        try:
            return super().names(accounts)
        finally:
            self._is_split = is_split

    def require_whole(self) -> None:
        """Raise `EngineStopped` if what was shown lacks what is on its way to a group that is away, or the part of
        groups that the server does not know."""
        if len(self._heard) < 2 and self._is_over_groups() and (elsewhere := reader_of(self).elsewhere):
            words = "this is" if b"" in self._asked else "an account here is split, and this is"
            raise EngineStopped(self.without_group, f"{words} one group's part: {_sentences(elsewhere)}")
        if self._lacks:
            words = "what is on its way between groups is not counted here"
            raise EngineStopped(self.without_group, f"{words}, as {self._sentence}")

    @property
    def _sentence(self) -> str:
        return _sentences(self._missing)

    def _note(self, request: Message, answer: Any) -> None:
        """Remember what was asked about, and who answered."""
        if isinstance(request, GetAccountsRequest):
            states = (one.state.account for one in answer.accounts)
            split = [AccountFlag.ACCOUNT_FLAG_BUCKET in one.flags for one in states]
            self._is_split.update(zip(request.ids, split, strict=True))
        elif isinstance(request, ListAccountsRequest):
            self._asked.add(b"")
            self._heard.update(one.read_at.group for one in answer.accounts)
        elif isinstance(request, ListTransfersRequest):
            self._asked.add(request.account)
            self._heard.update(one.group for one in answer.read_at)
        elif isinstance(request, ListEntriesRequest | GetBalanceAtRequest):
            self._asked.add(request.account)

    def _is_over_groups(self) -> bool:
        """Whether several groups have a part in what was asked about."""
        if b"" not in self._asked and (unknown := self._asked - self._is_split.keys()):
            self.ask(self.posting.GetAccounts, GetAccountsRequest(ids=unknown, consistency=STALE))
        return b"" in self._asked or any(self._is_split.values())

    def _call(
        self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request, left_s: float
    ) -> Response:
        if self._missing or getattr(request, "return_partial_success", False):
            return super()._call(method, request, left_s)
        asked = method.future(request, timeout=left_s, wait_for_ready=self._leader is None)
        try:
            return asked.result(LOOK_AFTER_S)
        except grpc.FutureTimeoutError:
            self._missing = self._away(asked, left_s)
        if self._missing and not asked.done():
            asked.cancel()
            raise _Away
        return asked.result()

    def _away(self, asked: "grpc.Future[Any]", left_s: float) -> tuple[UnreachableGroup, ...]:
        """Return the groups that cannot come back by themselves, if others are there, and the answer is not by then."""
        look = self.admin.DescribeCluster.future(DescribeClusterRequest(return_partial_success=True), timeout=left_s)
        with suppress(grpc.FutureTimeoutError):
            look.exception(LOOK_S)
        either = threading.Event()
        asked.add_done_callback(lambda _: either.set())
        look.add_done_callback(lambda _: either.set())
        either.wait(left_s)
        if look.cancel() or look.exception() is not None:
            return ()
        described = look.result()
        away = without_majority(described)
        found = tuple(one for one in described.unreachable if one.group in away)
        return found if len(away) < len(described.groups) else ()

    def not_told(self, what: str, fault: Status) -> EngineStopped:
        """See `Server`. What a replica without a majority does not know may have been answered all the same."""
        if self._missing and fault.code == NOT_FOUND:
            return EngineStopped(self.without_group, f"{what}: not found, which proves nothing, as {self._sentence}")
        known = fault_of(fault)
        if known is not None and known.reason == Reason.TRANSFER_NOT_FOUND and (others := reader_of(self).elsewhere):
            return EngineStopped(self.without_group, f"{what}: not found, which proves nothing: {_sentences(others)}")
        return super().not_told(what, fault)

    def _failure(self, fault: Status) -> EngineStopped:
        if self._missing and fault.code in {*NOT_ANSWERED, NOT_FOUND}:
            return EngineStopped(self.without_group, f"{self.address} could not tell: {self._sentence}")
        return super()._failure(fault)


def _sentences(missing: Iterable[UnreachableGroup]) -> str:
    return "; ".join(map(missing_sentence, missing))


def without_majority(described: DescribeClusterResponse) -> set[int]:
    """Return the groups of which at least half of the replicas are silent."""
    replicas = {group.group: [one.HasField("fault") for one in group.replicas] for group in described.groups}
    return {group for group, silent in replicas.items() if silent and 2 * sum(silent) >= len(silent)}


def _as_known(request: Request) -> Request:
    """Return a request for what one replica of each group knows; the same one if it is about nothing that moves."""
    if "consistency" not in request.DESCRIPTOR.fields_by_name:
        return request
    known = type(request)()
    known.CopyFrom(request)
    known.MergeFrom(type(request)(consistency=STALE))
    return request if known == request else known
