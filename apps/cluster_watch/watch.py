"""The reader of whoever looks at a cluster again and again.

It asks every group and every metrics address by itself, all at once; each has a second, whatever the others do.
"""

import asyncio
import socket
import ssl
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple, TypeVar, cast

import grpc
from google.rpc.status_pb2 import Status

from apps.cluster_watch.metrics import Figures
from apps.cluster_watch.snapshot import Group, OpenList, Process, Snapshot
from apps.common.cluster_file import FILE_NAME, config_of
from apps.common.cluster_reader import Ask, ClusterReader, holds_of, reader_of, transactions_of
from apps.common.connection import Server, answering
from apps.common.direct_nodes import Nodes
from apps.common.target import Target
from engine.config import ClusterConfig, metrics_address, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc import sockets
from engine.rpc.faults import UNAVAILABLE, status_of
from postingengine.certificates import Shown
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    GroupHeat,
    ReplicaDescription,
    UnreachableGroup,
)
from postingengine.v1.types_pb2 import Ledger
from router.merge_responses import silence
from router.replicas import without_leader

# What each part of a cluster said last, so that who is silent has an age and last figures, never a zero.

MS_PER_S: Final = 1000


class Counted(NamedTuple):
    """What a group held."""

    at_s: float
    """When it said so, on the monotonic clock, as are all times here."""
    accounts: int
    open_reservations: int


class Memory:
    """Of one watch."""

    def __init__(self) -> None:
        self._said: dict[str, ReplicaDescription] = {}
        self._heard_s: dict[str, float] = {}
        self._silent_since_s: dict[str, float] = {}
        self._counted: dict[int, Counted] = {}

    def take_over(self, told: DescribeClusterResponse) -> None:
        """Remember what a router heard of whom before this began."""
        now_s = time.monotonic()
        for one in (replica for group in told.groups for replica in group.replicas if replica.HasField("last")):
            if one.address not in self._heard_s:
                self._said[one.address] = one.last
                self._heard_s[one.address] = now_s - one.last_heard_ms / MS_PER_S
        for silent in told.unreachable:
            if silent.HasField("last_heard_ms"):
                at_s = now_s - silent.last_heard_ms / MS_PER_S
                counted = Counted(at_s, silent.last_accounts, silent.last_open_reservations)
                self._counted.setdefault(silent.group, counted)

    def group(
        self, one: GroupDescription, missing: Iterable[UnreachableGroup], figures: Mapping[str, Figures]
    ) -> Group:
        """Return a group as it is now. missing: those without a leader; figures: by address, what was told just now."""
        silent = next((other for other in missing if other.group == one.group), None)
        now_s = time.monotonic()
        if any(replica.version for replica in one.replicas):
            self._counted[one.group] = Counted(now_s, one.accounts, one.open_reservations)
        counted = self._counted.get(one.group)
        return Group(
            one.group,
            "" if silent else one.leader,
            silent.fault.message if silent else "",
            counted and counted.accounts,
            counted and counted.open_reservations,
            counted and now_s - counted.at_s,
            tuple(self._replica(one.group, replica, figures) for replica in one.replicas),
        )

    def process(
        self, name: str, address: str, metrics: str | None, fault: str, figures: Mapping[str, Figures]
    ) -> Process:
        """Return a process as it is now. fault: why it gave no answer; empty if it did."""
        now_s, told = time.monotonic(), figures.get(metrics or "")
        if told is not None:
            fault = ""  # who tells its metrics is there, whatever became of the other question
        if fault:
            since_s = self._silent_since_s.setdefault(address, self._heard_s.get(address, now_s))
        else:
            since_s = self._heard_s[address] = now_s
            self._silent_since_s.pop(address, None)
        heard_s = self._heard_s.get(address)
        return Process(
            name,
            address,
            fault,
            now_s - since_s,
            None if heard_s is None else now_s - heard_s,
            self._said.get(address),
            told,
        )

    def _replica(self, group: int, one: ReplicaDescription, figures: Mapping[str, Figures]) -> Process:
        if one.version:
            self._said[one.address] = one
        fault = one.fault.message if one.HasField("fault") else ""
        return self.process(f"replica {group}/{one.replica}", one.address, one.metrics_address, fault, figures)


# `GET /metrics` of many processes, all at once; each has a second.

ANSWER_S_MAX: Final = 1.0
AGAIN_S_MAX: Final = 0.3
"""For who was just waited for in vain."""
ANSWER_BYTES_MAX: Final = 4 << 20
AT_ONCE: Final = 256
_LOOKING_UP: Final = ThreadPoolExecutor(AT_ONCE, "names")
"""For hosts' names. A loop waits at its end for threads of its own, and a resolver may take half a minute."""


def scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None = None, silent: Collection[str] = ()
) -> dict[str, Figures]:
    """Return what the processes at these addresses, host:port, tell of themselves; without those that do not answer.

    silent: those that were just waited for in vain, and are not waited for as long again."""
    return asyncio.run(_scrape(addresses, tls, silent)) if addresses else {}


async def _scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None, silent: Collection[str]
) -> dict[str, Figures]:
    room = asyncio.Semaphore(AT_ONCE)

    async def ask(address: str) -> Figures | None:
        async with room:
            try:
                within_s = AGAIN_S_MAX if address in silent else ANSWER_S_MAX
                return await asyncio.wait_for(_figures(address, tls), within_s)
            except (OSError, ValueError, TimeoutError):
                return None

    found = zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True)
    return {address: figures for address, figures in found if figures is not None}


async def _figures(address: str, tls: ssl.SSLContext | None) -> Figures:
    """Ask one; raises `OSError`, or ValueError for what is no metrics."""
    request = _Request(address)
    try:
        await _dial(request, address, tls)
        head, _, body = (await request.answer).partition(b"\r\n\r\n")
    finally:
        request.hang_up()
    if head.split(b" ", 2)[1:2] != [b"200"]:
        raise ValueError(f"{address} serves no metrics")
    return Figures(time.monotonic(), body.decode())


async def _dial(request: "_Request", address: str, tls: ssl.SSLContext | None) -> None:
    """Connect to the first place that a host's name stands for, and that takes it; raises `OSError`."""
    host, port = split_address(address)
    *others, last = await _places_of(host, port)
    for place in others:
        try:
            return await sockets.dial(request, place, port, tls, name=host)
        except OSError:
            continue
    return await sockets.dial(request, last, port, tls, name=host)


async def _places_of(host: str, port: int) -> list[str]:
    try:
        return [str(ip_address(host))]
    except ValueError:
        look = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        return [str(at[0]) for *_, at in await asyncio.get_running_loop().run_in_executor(_LOOKING_UP, look)]


class _Request(asyncio.Protocol):
    """Asks, and puts together what comes until the other side hangs up."""

    def __init__(self, address: str) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._address, self._parts, self._size = address, list[bytes](), 0
        self._transport: asyncio.Transport | None = None

    def hang_up(self) -> None:
        """Wait for nothing more."""
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(f"GET /metrics HTTP/1.0\r\nHost: {self._address}\r\n\r\n".encode())

    def data_received(self, data: bytes) -> None:
        self._parts.append(data)
        self._size += len(data)
        if self._size > ANSWER_BYTES_MAX:
            self.hang_up()

    def connection_lost(self, error: Exception | None) -> None:
        if self.answer.done():
            return
        if error is None and self._size <= ANSWER_BYTES_MAX:
            self.answer.set_result(b"".join(self._parts))
        else:
            self.answer.set_exception(error or OSError(f"{self._address} tells too much"))


ANSWER_S: Final = 1.5
"""Of a question: a silent replica has a second of it, the rest is for putting the answers together."""
LOOK_S: Final = 2.0
QUESTIONS: Final = 8
"""At a time; one that was given up may still be waiting."""

Value = TypeVar("Value")


class Routers(NamedTuple):
    """The routers to look at, and how."""

    metrics: Mapping[str, str | None]
    """By the address of each one's API, that of its metrics."""
    shown: Shown | None = None
    """To a secure cluster."""

    @property
    def credentials(self) -> grpc.ChannelCredentials | None:
        """As files have them that were read last."""
        return None if self.shown is None else self.shown.channel

    @property
    def tls(self) -> ssl.SSLContext | None:
        """For metrics, replicas' too."""
        return None if self.shown is None else self.shown.tls


class Written(NamedTuple):
    """A cluster as its file has it."""

    known: DescribeClusterResponse
    """What is sure before anybody answers."""
    routers: Routers


class Watch:
    """Looks at one cluster, any number of times; one thread at a time."""

    def __init__(self, ask: Ask, written: Written, rewritten: Callable[[], Written | None] = lambda: None) -> None:
        """ask: as a `ClusterReader` does, within `ANSWER_S`; rewritten: what there is instead since it was last asked,
        if anything."""
        self._ask, self._rewritten, (self._known, self._routers) = ask, rewritten, written
        self._described_last: DescribeClusterResponse | None = None
        self._places: dict[str, ReplicaDescription] = {}
        self._add_names(self._known)
        self._memory, self._silent = Memory(), set[str]()
        self._is_first = bool(self._known.groups and self._routers.metrics)
        """Whether a router may know what was before."""
        self._pool = ThreadPoolExecutor(QUESTIONS, "watch")

    def close(self) -> None:
        """End its threads."""
        self._pool.shutdown()

    def reader(self) -> ClusterReader:
        """Return one for questions of one's own, to be asked in any thread; it knows who was silent a moment ago."""
        reader = ClusterReader(self._ask, ANSWER_S)
        if self._described_last is not None:
            reader.description = self._described_last
        return reader

    def look(self, *, hot: int = 0, opened: int = 0) -> Snapshot:
        """See how the cluster is, within `LOOK_S`; whoever is silent keeps nobody else from being seen.

        hot: how many hot accounts of each group to ask for; opened: how many entries of what is open. 0: none.
        """
        if (written := self._rewritten()) is not None:
            self._known, self._routers = written
            self._places.clear()
            self._add_names(self._known)
        until_s = time.monotonic() + LOOK_S
        describing = self._pool.submit(self._described)
        if not self._known.groups:  # only a server is known, and it knows where the others are
            wait([describing])
        heard = self._pool.submit(self._heard_before) if self._is_first else None
        serving = self._pool.submit(answering, list(self._routers.metrics), self._routers.credentials)
        addresses = self._metrics_addresses()
        scraping = self._pool.submit(scrape, addresses, self._routers.tls, self._silent)
        heat = self._pool.submit(self._heat, hot) if hot else None
        listed = self._pool.submit(self._opened, opened) if opened else None
        (description, missing), figures, serves = describing.result(), scraping.result(), serving.result()
        self._is_first = False
        self._memory.take_over(description)
        silent = any(one.HasField("fault") for group in description.groups for one in group.replicas)
        if silent and (told := _answer_of(heard, until_s)) is not None:
            self._memory.take_over(told)
        self._silent = {one for one in addresses if one not in figures and one not in self._silent}
        routers = (
            (f"router {number}", address, metrics, "" if serves[address] else f"the router at {address} does not serve")
            for number, (address, metrics) in enumerate(self._routers.metrics.items())
        )
        return Snapshot(
            time.time(),
            description,
            tuple(self._memory.group(one, missing, figures) for one in description.groups),
            tuple(self._memory.process(*router, figures) for router in routers),
            _answer_of(heat, until_s),
            _answer_of(listed, until_s),
        )

    def _described(self) -> tuple[DescribeClusterResponse, list[UnreachableGroup]]:
        """Return how the cluster is, and the groups without a leader; where nobody answers, what was known of it."""
        reader = ClusterReader(self._ask, ANSWER_S)
        try:
            self._known = self._described_last = reader.description
        except EngineStopped as stopped:
            if stopped.code is not ExitCode.UNREACHABLE:
                raise
            self._described_last = _silenced(self._known)
            return self._described_last, list(self._described_last.unreachable)
        self._add_names(self._known)
        return self._known, [*self._known.unreachable, *reader.elsewhere]

    def _heard_before(self) -> DescribeClusterResponse:
        """Ask a router, which may know what those said last who are silent by now."""
        with Server(next(iter(self._routers.metrics)), ANSWER_S, self._routers.credentials) as server:
            return server.ask(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))

    def _add_names(self, described: DescribeClusterResponse) -> None:
        """Name the replicas of which nobody that answers has a name: those of a group that never did."""
        for one in (replica for group in described.groups for replica in group.replicas):
            place = self._places.setdefault(one.address, one)
            if not one.replica:
                one.replica, one.metrics_address = place.replica, place.metrics_address

    def _heat(self, accounts: int) -> list[GroupHeat]:
        return ClusterReader(self._ask, ANSWER_S).heat(accounts)

    def _opened(self, limit: int) -> OpenList:
        reader = ClusterReader(self._ask, ANSWER_S)
        found = reader.open(limit, [one.group for one in self._known.groups if one.replicas])
        missing = tuple(one.group for one in reader.missing)
        return OpenList(transactions_of(found.chains), holds_of(found.reservations), missing, found.more_follow)

    def _metrics_addresses(self) -> list[str]:
        replicas = (one.metrics_address for group in self._known.groups for one in group.replicas)
        return [one for one in (*replicas, *self._routers.metrics.values()) if one]


@contextmanager
def watching(target: Target) -> Iterator[Watch]:
    """Watch the cluster that a command's options name: by its server, or else by every node of the folder's
    cluster.yml, so that no router is needed. What that names later is looked at from then on."""
    shown = target.shown()
    if target.server is not None:
        with Server(target.server, ANSWER_S, shown) as server:
            written = Written(DescribeClusterResponse(), Routers({target.server: None}, shown))
            yield from _watched(Watch(reader_of(server).ask, written))
        return
    version, config = _version_of(target.folder), config_of(target.folder)

    def rewritten() -> Written | None:
        nonlocal version
        if (now := _version_of(target.folder)) in (version, None):
            return None
        try:
            newer, is_secure = config_of(target.folder), target.shown() is not None
        except EngineStopped:  # somebody is at it
            return None
        if is_secure != (shown is not None):
            what = "is secure by now" if is_secure else "is not secure any more"
            raise EngineStopped(ExitCode.REFUSED, f"the cluster of {target.folder} {what}: start this again")
        version = now
        nodes.go_by(newer)
        return _written(newer, shown)

    with Nodes(config, ANSWER_S, shown) as nodes:
        yield from _watched(Watch(nodes.ask, _written(config, shown), rewritten))


def _version_of(folder: Path) -> tuple[int, int, int] | None:
    """Return what changes with a folder's cluster.yml; None while there is none."""
    try:
        found = (folder / FILE_NAME).stat()
    except OSError:
        return None
    return found.st_ino, found.st_mtime_ns, found.st_size


def _watched(watch: Watch) -> Iterator[Watch]:
    try:
        yield watch
    finally:
        watch.close()


def _written(config: ClusterConfig, shown: Shown | None) -> Written:
    """Describe a cluster as its file does. shown: to it, if it is secure."""
    known = DescribeClusterResponse(
        cluster_id=config.cluster_id,
        ledgers=[Ledger(ledger=one.ledger, code=one.code, scale=one.scale) for one in config.ledgers],
        groups=[
            GroupDescription(
                group=group.group,
                replicas=[
                    ReplicaDescription(replica=one.id, address=one.grpc, metrics_address=metrics_address(one) or "")
                    for one in group.replicas
                ],
            )
            for group in config.groups
        ],
    )
    return Written(known, Routers({one.grpc: metrics_address(one) for one in config.routers}, shown))


def _silenced(known: DescribeClusterResponse) -> DescribeClusterResponse:
    """Return what was known of a cluster of which nobody answers."""
    silent = DescribeClusterResponse.FromString(known.SerializeToString())
    del silent.unreachable[:]
    for group in silent.groups:
        for one in group.replicas:
            place = ReplicaDescription(replica=one.replica, address=one.address, metrics_address=one.metrics_address)
            one.CopyFrom(place)
            one.fault.CopyFrom(Status(code=UNAVAILABLE, message=silence(one.address)))
        fault = without_leader(group.group, {one.address: False for one in group.replicas})
        silent.unreachable.add(group=group.group, fault=status_of(fault))
    return silent


def _answer_of(asked: "Future[Value] | None", until_s: float) -> Value | None:
    """Return what was answered by then; None also to who may not know, and where nobody answers."""
    if asked is None:
        return None
    try:
        return asked.result(max(0.0, until_s - time.monotonic()))
    except (EngineStopped, TimeoutError):
        return None
