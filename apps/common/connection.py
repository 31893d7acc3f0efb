"""One connection from a command to a router or node: asks, asks again where that can help, and says what went wrong."""

import asyncio
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from types import TracebackType
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

import click
import grpc
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status
from grpc_health.v1 import health_pb2, health_pb2_grpc

from apps.common.account_names import read_names_by, tell_renamed
from apps.common.credentials import speaks_tls
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.adaptive_timeout import Lateness
from engine.rpc.faults import (
    ABORTED,
    DEADLINE_EXCEEDED,
    DETAILS_KEY,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    UNAVAILABLE,
    CallFailed,
    Fault,
    Logged,
    Reason,
    fault_of,
)
from engine.rpc.sockets import GONE_S, open_blocking_channel, open_channel
from postingengine import NotAllowed
from postingengine.certificates import Shown, refused_by_grpc
from postingengine.v1.admin_service_pb2 import UnreachableGroup
from postingengine.v1.admin_service_pb2_grpc import AdminServiceStub
from postingengine.v1.finding_pb2 import ListAccountsRequest
from postingengine.v1.posting_service_pb2 import GetAccountsRequest, ListLedgersRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.types_pb2 import Consistency, ReadPoint

# Whether a server answers the standard gRPC health check with SERVING.

CHECK_S_MAX: Final = 1.0
PAUSE_S: Final = 0.05


async def until_serving(address: str, credentials: grpc.ChannelCredentials | None = None, service: str = "") -> None:
    """Return once the server serves, or what is named in the place of a service holds; the caller sets the deadline."""
    async with open_channel(address, credentials) as channel:
        while not await _serving(channel, service):
            await asyncio.sleep(PAUSE_S)


async def holds(address: str, credentials: grpc.ChannelCredentials | None, what: str) -> bool:
    """Ask a server once whether something holds, which is named in the place of a service; False without an answer."""
    async with open_channel(address, credentials) as channel:
        return await _serving(channel, what)


async def _serving(channel: grpc.aio.Channel, service: str) -> bool:
    try:
        answer = await _check(channel)(health_pb2.HealthCheckRequest(service=service), timeout=CHECK_S_MAX)
    except grpc.aio.AioRpcError:
        return False
    return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


def _check(channel: grpc.Channel | grpc.aio.Channel) -> Any:
    stub: Any = health_pb2_grpc.HealthStub(channel)
    return stub.Check


def answering(addresses: Sequence[str], credentials: grpc.ChannelCredentials | None = None) -> dict[str, bool]:
    """Return by address whether a router serves, as it does once a node has answered it; all are asked at once."""
    with ExitStack() as stack:
        channels = [stack.enter_context(open_blocking_channel(address, credentials)) for address in addresses]
        asked = [_check(one).future(health_pb2.HealthCheckRequest(), timeout=CHECK_S_MAX) for one in channels]
        return {
            address: one.exception() is None and one.result().status == health_pb2.HealthCheckResponse.SERVING
            for address, one in zip(addresses, asked, strict=True)
        }


def tls_mismatch(address: str, credentials: grpc.ChannelCredentials | None) -> str:
    """Say in a sentence how TLS keeps a server that gave no answer from this caller; empty if it does not."""
    if credentials is None:
        words = "speaks TLS, to callers with a certificate alone: name yours by --ca, --cert and --key"
        return f"{address} {words}" if speaks_tls(address) else ""
    try:
        with open_blocking_channel(address, credentials) as channel:  # gRPC says why only to who waits for none
            _check(channel)(health_pb2.HealthCheckRequest(), timeout=CHECK_S_MAX)
    except grpc.RpcError as error:
        if why := refused_by_grpc(status_of(error).message):
            return f"{address} {why}"
    return ""


Request = TypeVar("Request", bound=Message)
Response = TypeVar("Response", bound=Message)

RETRY_PAUSE_S: Final = 0.1
LEADER_CONNECTS_S: Final = 2.0
"""A leader that a follower names, and that is not late, may be gone if connecting takes longer."""
ASK_AGAIN: Final = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED, grpc.StatusCode.RESOURCE_EXHAUSTED})
"""Every request of ours gives the same outcome when it is asked again: ids make it so."""
NOT_ANSWERED: Final = frozenset({UNAVAILABLE, DEADLINE_EXCEEDED})
NOT_YET: Final[dict[str, ExitCode]] = {
    Reason.MERGE_UNFINISHED: ExitCode.REFUSED,
    Reason.BUCKETS_CONTENDED: ExitCode.UNREACHABLE,
    Reason.MOMENT_UNKNOWN: ExitCode.UNREACHABLE,
    Reason.LEDGER_NOT_IN_USE: ExitCode.UNREACHABLE,
}
"""Said as UNAVAILABLE by a cluster that is up. What passes within moments ends with the code that scripts retry."""
PASSING: Final = frozenset({*NOT_ANSWERED, ABORTED, RESOURCE_EXHAUSTED})
"""Codes of faults that end without an operator."""
STALE: Final = Consistency(stale=Consistency.Stale())


class LedgerInfo(NamedTuple):
    """A ledger as the cluster has it."""

    number: int
    code: str
    scale: int


class Server:
    """A connection, used in a `with` statement. Every failure is an `EngineStopped` with one sentence."""

    def __init__(
        self,
        address: str,
        deadline_s: float,
        credentials: grpc.ChannelCredentials | Shown | None = None,
        *,
        without_group: ExitCode = ExitCode.UNREACHABLE,
        connects_s: float = GONE_S,
    ) -> None:
        """Connect to host:port, by TLS given credentials; each request gets `deadline_s` seconds, repetitions included.
        `without_group`: how a command ends for which a group is missing; `connects_s`: how long connecting may take."""
        self.without_group, self._connects_s, self._leaders = without_group, connects_s, Lateness()
        self.address = address
        self.deadline_s = deadline_s
        self.shown = Shown(credentials) if isinstance(credentials, grpc.ChannelCredentials) else credentials
        """None: in plain text."""
        self._connect()
        self._leader: Server | None = None
        """Asked instead, where this is a node that follows."""

    def _connect(self) -> None:
        self.credentials = None if self.shown is None else self.shown.channel
        self._channel = open_blocking_channel(self.address, self.credentials, self._connects_s)
        self.posting = PostingServiceStub(self._channel)
        self.admin = AdminServiceStub(self._channel)

    def _renew(self) -> None:
        """Let the next questions go by another connection if what is shown has changed since this one was made."""
        if self.shown is not None:
            self.shown.look()
            if self.shown.channel is not self.credentials:
                self._leader = None
                self._connect()  # others may still use the one before, which ends with them

    def __enter__(self) -> Self:
        """Use the connection."""
        read_names_by(self.names)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        """Close the connection."""
        read_names_by(None)
        if isinstance(error, EngineStopped):
            tell_renamed(error, self.named)
        for one in (self, self._leader):
            if one is not None:
                one._channel.close()

    def names(self, accounts: Sequence[bytes]) -> dict[bytes, str]:
        """Return the names of accounts, as any replica knows them, by their ids."""
        request = GetAccountsRequest(ids=accounts, consistency=STALE)
        found = (one.state.account for one in self.ask(self.posting.GetAccounts, request).accounts)
        return {one.id: one.name for one in found if one.name}

    def named(self, name: str) -> list[bytes]:
        """Return the first few accounts of a name."""
        request = ListAccountsRequest(name=name, page_size=3, return_partial_success=True)
        found = (one.state.account for one in self.ask(self.posting.ListAccounts, request).accounts)
        return [one.id for one in found if one.name == name]

    def ask(self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request) -> Response:
        """Call a method; ask again within the deadline where a server says that this can help."""
        deadline, said = time.monotonic() + self.deadline_s, Status()
        while True:
            asked_s = time.monotonic()
            try:
                return self._call(self._at_leader(method), request, max(deadline - asked_s, 0.001))
            except grpc.RpcError as error:
                self._leaders.missed(time.monotonic() - asked_s)
                said = worth_telling(status_of(error), said)
                if self._follow(leader_named(status_of(error))) and time.monotonic() < deadline:
                    continue
                if status_code(error) not in ASK_AGAIN or time.monotonic() + RETRY_PAUSE_S > deadline:
                    stopped = self._failure(said)
                    self._renew()
                    raise stopped from error
                time.sleep(RETRY_PAUSE_S)

    def _call(
        self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]", request: Request, left_s: float
    ) -> Response:
        """Call it once; raises `grpc.RpcError`."""
        return method(request, timeout=left_s, wait_for_ready=self._leader is None)  # else a dead one is waited for

    def _at_leader(
        self, method: "grpc.UnaryUnaryMultiCallable[Request, Response]"
    ) -> "grpc.UnaryUnaryMultiCallable[Request, Response]":
        """Return the same method of the leader, once a follower has named one."""
        if self._leader is None:
            return method
        stubs = ((self.posting, self._leader.posting), (self.admin, self._leader.admin))
        found = (getattr(theirs, rpc) for own, theirs in stubs for rpc, one in vars(own).items() if one is method)
        return next(found, method)

    def _follow(self, address: str) -> bool:
        """Ask the leader at this address from now on, or without one this server again; whether it is another one."""
        before = self._leader  # others may still ask it: its connection ends with them
        connects_s = self._leaders.patience_s(LEADER_CONNECTS_S, GONE_S)
        self._leader = Server(address, self.deadline_s, self.shown, connects_s=connects_s) if address else None
        return bool(address) and (before is None or before.address != address)

    @cached_property
    def ledgers(self) -> dict[int, LedgerInfo]:
        """The cluster's ledgers by number."""
        found = (one for page in pages(self, self.posting.ListLedgers, ListLedgersRequest()) for one in page.ledgers)
        return {one.ledger: LedgerInfo(one.ledger, one.code, one.scale) for one in found}

    def forget_ledgers(self) -> None:
        """Read the ledgers again when they are next asked for."""
        self.__dict__.pop("ledgers", None)

    def ledger(self, code_or_number: str) -> LedgerInfo:
        """Return the ledger of a code, or of a number; raises `EngineStopped` where there is none."""
        for one in self.ledgers.values():
            if code_or_number in (one.code, str(one.number)):
                return one
        known = ", ".join(one.code for one in self.ledgers.values())
        raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {code_or_number}; it has {known}")

    def scale(self, ledger: int) -> int:
        """Return the decimal places of a ledger's unit; 0 where the ledger is not known (yet) at this server."""
        return self.ledgers[ledger].scale if ledger in self.ledgers else 0

    def code(self, ledger: int) -> str:
        """Return a ledger's code, or its number where it is not known."""
        return self.ledgers[ledger].code if ledger in self.ledgers else str(ledger)

    def not_told(self, what: str, fault: Status) -> EngineStopped:
        """Return how a command ends for which something that it was asked for has a fault."""
        code = self.without_group if names_missing_group(fault) else ExitCode.REFUSED
        return EngineStopped(code, f"{what}: {fault_sentence(fault)}")

    def _failure(self, fault: Status) -> EngineStopped:
        if names_missing_group(fault):
            return EngineStopped(self.without_group, f"{self.address} could not tell: {fault.message}")
        if (known := fault_of(fault)) is not None and known.reason in NOT_YET:
            return EngineStopped(NOT_YET[known.reason], f"{self.address} answered: {fault.message}")
        if fault.code in NOT_ANSWERED and (why := tls_mismatch(self.address, self.credentials)):
            return EngineStopped(ExitCode.UNREACHABLE, why)
        if fault.code in NOT_ANSWERED:
            sentence = (
                f"{self.address} gave no answer within {self.deadline_s:g} s ({fault.message}); is the cluster up?"
            )
            return EngineStopped(ExitCode.UNREACHABLE, sentence)
        words = f"refused: {fault_sentence(fault)}"
        if fault.code == grpc.StatusCode.UNIMPLEMENTED.value[0]:
            words = "does not know this: upgrade it, or, if that is a node, name a router"
        return EngineStopped(ExitCode.REFUSED, f"{self.address} {words}")


def worth_telling(fault: Status, before: Status) -> Status:
    """Return what to tell of a failed attempt: where gRPC cut it off, what the engine said to an earlier one."""
    return before if fault_of(fault) is None and fault_of(before) is not None else fault


def fault_behind(stopped: EngineStopped) -> Fault | None:
    """Return the engine's own fault that ended a question; None if it has not said any."""
    cause = stopped.__cause__
    if isinstance(cause, CallFailed):
        return cause.fault
    return fault_of(status_of(cause)) if isinstance(cause, grpc.RpcError) else None


def leader_named(fault: Status) -> str:
    """Return the address of the leader that a follower names; empty if it knows none, or something else is wrong."""
    known = fault_of(fault)
    return known.leader if known is not None and known.reason == Reason.NOT_LEADER else ""


def names_missing_group(fault: Status) -> bool:
    """Whether a fault says which group is away: the cluster is up, and lacks a part."""
    known = fault_of(fault)
    return known is not None and known.reason in (Reason.GROUP_UNREACHABLE, Reason.FATE_UNKNOWN, Reason.DEADLINE_PASSED)


def status_code(error: grpc.RpcError) -> grpc.StatusCode:
    """Return the code of a failed call."""
    return error.code() if isinstance(error, grpc.Call) else grpc.StatusCode.UNKNOWN


def status_of(error: grpc.RpcError) -> Status:
    """Return the status that a failed call carries; one without details where gRPC itself failed."""
    failed: Any = error
    for key, value in failed.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            return Status.FromString(value)
    return Status(code=failed.code().value[0], message=failed.details() or "")


def logged_nothing(fault: Status) -> bool:
    """Whether the engine says that nothing of the request was logged; without its word the outcome is unknown."""
    known = fault_of(fault)
    return known is not None and known.logged is Logged.NO


def fault_sentence(fault: Status) -> str:
    """Return what a fault says, with the name of its code."""
    names = {code.value[0]: code.name for code in grpc.StatusCode}
    return f"{fault.message} ({names.get(fault.code, fault.code)})"


def name_of(enum: Any, number: int) -> str:
    """Return a member of one of the contract's enums without the prefix that all have; empty for 0, which is none."""
    return str(enum.Name(number)).removeprefix(enum.Name(0).removesuffix("UNSPECIFIED")) if number else ""


# Questions that end because the caller lacks a role: what only adds to an answer is left out then.


def is_denied(stopped: EngineStopped) -> bool:
    """Whether that is why a command would stop."""
    fault = fault_behind(stopped)
    return isinstance(stopped.__cause__, NotAllowed) or (fault is not None and fault.code == PERMISSION_DENIED)


# Lists that commands show: read over as many pages as it takes, and never cut off without a word.

T = TypeVar("T")

PAGE_MAX: Final = 8190


def pages(server: Server, method: Any, request: Any, limit: int | None = None) -> Iterator[Any]:
    """Yield the answers to a list's request, page by page, for `limit` entries and a look at whether more follow."""
    if limit is not None:
        request.page_size = min(limit + 1, PAGE_MAX)
    while True:
        page = server.ask(method, request)
        yield page
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def up_to(limit: int, found: Iterable[T]) -> Iterator[tuple[T, bool]]:
    """Yield the first `limit` entries, each with whether the list is cut off behind it."""
    rest = iter(found)
    for number, one in enumerate(itertools.islice(rest, limit), 1):
        yield one, number == limit and any(True for _ in rest)


def first_of(limit: int, found: Iterable[T]) -> tuple[list[T], bool]:
    """Return the first `limit` entries, and whether more follow."""
    shown = list(up_to(limit, found))
    return [one for one, _ in shown], any(is_cut_off for _, is_cut_off in shown)


PART: Final = 1000
"""Entries of a long list that are printed at once, and held in memory."""


class Listing(Generic[T]):
    """The first `limit` entries of a list that is printed while it is read."""

    def __init__(self, limit: int, found: Iterable[T]) -> None:
        self._found = up_to(limit, found)
        self.more_follow = False
        """Whether the list is cut off behind the last entry that was read."""

    def __iter__(self) -> Iterator[T]:
        """Yield the entries, each as soon as it is read, once."""
        for one, is_cut_off in self._found:
            self.more_follow = is_cut_off
            yield one

    def parts(self) -> Iterator[list[T]]:
        """Yield the entries, so many at a time as are printed at once; one part without any if there are none."""
        rest = iter(self)
        part = list(itertools.islice(rest, PART))
        yield part
        while part := list(itertools.islice(rest, PART)):
            yield part

    def told(self, tell: Callable[[T], dict[str, object]], read_at: Iterable[ReadPoint] = ()) -> Iterator[Any]:
        """Yield the entries for programs, marked as by `marked`. read_at: complete once all are read."""
        held: dict[str, object] | None = None
        for one in self:
            if held is not None:
                yield held
            held = tell(one)
        yield from marked([] if held is None else [held], more_follow=self.more_follow, read_at=read_at)


def keep_read_at(points: dict[int, ReadPoint], one: ReadPoint) -> None:
    """Keep by group the oldest point that an answer is true at: a copy, as a part of a message keeps the whole."""
    known = points.get(one.group)
    if known is None or _stale_ms(one) > _stale_ms(known):
        points[one.group] = ReadPoint()
        points[one.group].CopyFrom(one)


def _stale_ms(point: ReadPoint) -> int:
    return point.stale_ms if point.HasField("stale_ms") else -1


def say_more(limit: int) -> None:
    """Tell people that more follow than the `limit` entries that they see."""
    click.echo(f"more follow: the list was cut off at --limit {limit}, and a higher one shows them", err=True)


def say_if_nothing_fits(from_ns: int, to_ns: int, least: int = 0, most: int | None = None) -> None:
    """Tell people of a range in which nothing can be, which is easily mistaken for nothing being there."""
    if to_ns and from_ns >= to_ns:
        click.echo("nothing can be found: --from is not before --to", err=True)
    if most is not None and least > most:
        click.echo("nothing can be found: --min is above --max", err=True)


def marked(
    entries: Sequence[dict[str, object]], *, more_follow: bool, read_at: Iterable[ReadPoint] = ()
) -> list[dict[str, object]]:
    """Return a list for programs: its last entry says whether more follow, and how old a stale list may be."""
    age_ms = age_ms_of(read_at)
    marks = ({"more_follow": True} if more_follow else {}) | ({} if age_ms is None else {"stale_ms": age_ms})
    return [*entries[:-1], entries[-1] | marks] if entries and marks else list(entries)


def say_age(read_at: Iterable[ReadPoint]) -> None:
    """Tell people how old an answer is, if it is stale."""
    age_ms = age_ms_of(read_at)
    if age_ms is not None:
        click.echo(f"stale: at most {age_ms} ms old")


def age_ms_of(read_at: Iterable[ReadPoint]) -> int | None:
    """Return how old an answer may be that is true at these points; None if it is not stale."""
    return max((point.stale_ms for point in read_at if point.HasField("stale_ms")), default=None)


# How commands name the groups that did not answer: why, what they answered last, and an exit code of its own.


def missing_sentence(one: UnreachableGroup) -> str:
    """Return why a group is missing, and its last figures if there are any."""
    if not one.HasField("last_heard_ms"):
        return str(one.fault.message)
    figures = f"accounts {one.last_accounts}, open reservations {one.last_open_reservations}"
    return f"{one.fault.message} (heard {age_text(one.last_heard_ms)}: log index {one.last_applied_index}, {figures})"


def missing_json(one: UnreachableGroup) -> dict[str, object]:
    """Return the same for programs; `last` is null where they never answered."""
    last = {
        "heard_ms_ago": one.last_heard_ms,
        "accounts": one.last_accounts,
        "open_reservations": one.last_open_reservations,
        "applied_index": one.last_applied_index,
    }
    return {
        "group": one.group,
        "fault": fault_sentence(one.fault),
        "last": last if one.HasField("last_heard_ms") else None,
    }


def age_text(age_ms: int) -> str:
    """Say how long ago something was."""
    return f"{age_ms // 1000} s ago" if age_ms >= 1000 else "just now"


def require_complete(missing: Collection[UnreachableGroup], read_at: Iterable[ReadPoint] = ()) -> None:
    """Raise `EngineStopped` if any group is missing in what was printed. read_at: of what was; a missing group may have
    a part in it, by a replica that answers without the others."""
    if not missing:
        return
    stale = {point.group: point.HasField("stale_ms") for point in read_at}
    old = [one.group for one in missing if stale.get(one.group)]
    silent = [one.group for one in missing if one.group not in old]
    sentences = [f"{_named(silent)} missing in this answer"] if silent else []
    if old:
        sentences.append(f"{_named(old)} told by one replica, without a majority: the newest may lack")
    if silent or stale.keys() - set(old):
        sentences.append("the rest of it is right")
    raise EngineStopped(ExitCode.INCOMPLETE, "; ".join(sentences))


def _named(groups: Sequence[int]) -> str:
    return f"group {groups[0]} is" if len(groups) == 1 else f"groups {', '.join(map(str, groups))} are"
