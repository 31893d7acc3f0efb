"""Polls a cluster for monitoring tools such as `top` and the console.

Every group and metrics address is queried concurrently with its own one-second timeout, so that an unresponsive process
cannot delay the others.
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

# The last known state of each process, so that an unresponsive process shows its last values rather than zeros.

MS_PER_S: Final = 1000


class Counted(NamedTuple):
    """A group's last reported numbers of accounts and open reservations."""

    at_s: float
    """Time of the report, on the monotonic clock."""
    accounts: int
    open_reservations: int


class Memory:
    """Remembers the last response of each process and group between polls."""

    def __init__(self) -> None:
        self._said: dict[str, ReplicaDescription] = {}
        self._heard_s: dict[str, float] = {}
        self._silent_since_s: dict[str, float] = {}
        self._counted: dict[int, Counted] = {}

    def take_over(self, told: DescribeClusterResponse) -> None:
        """Import the last known state from a server's description, which may date from before polling started."""
        now_s = time.monotonic()
        for unresponsive in (
            replica for group in told.groups for replica in group.replicas if replica.HasField("last")
        ):
            if unresponsive.address not in self._heard_s:
                self._said[unresponsive.address] = unresponsive.last
                self._heard_s[unresponsive.address] = now_s - unresponsive.last_heard_ms / MS_PER_S
        for unreachable in told.unreachable:
            if unreachable.HasField("last_heard_ms"):
                at_s = now_s - unreachable.last_heard_ms / MS_PER_S
                counts = Counted(at_s, unreachable.last_accounts, unreachable.last_open_reservations)
                self._counted.setdefault(unreachable.group, counts)

    def group(
        self, one: GroupDescription, missing: Iterable[UnreachableGroup], figures: Mapping[str, Figures]
    ) -> Group:
        """Update and return a group's status.

        `missing` lists the groups without a leader. `scrapes` holds this poll's metrics by address.
        """
        unreachable = next((other for other in missing if other.group == one.group), None)
        now_s = time.monotonic()
        if any(replica.version for replica in one.replicas):
            self._counted[one.group] = Counted(now_s, one.accounts, one.open_reservations)
        counts = self._counted.get(one.group)
        return Group(
            one.group,
            "" if unreachable else one.leader,
            unreachable.fault.message if unreachable else "",
            counts and counts.accounts,
            counts and counts.open_reservations,
            counts and now_s - counts.at_s,
            tuple(self._replica(one.group, replica, figures) for replica in one.replicas),
        )

    def process(
        self, name: str, address: str, metrics: str | None, fault: str, figures: Mapping[str, Figures]
    ) -> Process:
        """Update and return a process's status. `fault` is the reason that it did not respond, or "" if it did."""
        now_s, scraped = time.monotonic(), figures.get(metrics or "")
        if scraped is not None:
            fault = ""  # A process that serves metrics is alive, even if the other request failed.
        if fault:
            since_s = self._silent_since_s.setdefault(address, self._heard_s.get(address, now_s))
        else:
            since_s = self._heard_s[address] = now_s
            self._silent_since_s.pop(address, None)
        last_contact_s = self._heard_s.get(address)
        return Process(
            name,
            address,
            fault,
            now_s - since_s,
            None if last_contact_s is None else now_s - last_contact_s,
            self._said.get(address),
            scraped,
        )

    def _replica(self, group: int, one: ReplicaDescription, figures: Mapping[str, Figures]) -> Process:
        if one.version:
            self._said[one.address] = one
        fault = one.fault.message if one.HasField("fault") else ""
        return self.process(f"replica {group}/{one.replica}", one.address, one.metrics_address, fault, figures)


# Concurrent `GET /metrics` requests, each with its own timeout.

ANSWER_S_MAX: Final = 1.0
AGAIN_S_MAX: Final = 0.3
"""Shorter scrape timeout for an address that failed in the previous poll."""
ANSWER_BYTES_MAX: Final = 4 << 20
AT_ONCE: Final = 256
_LOOKING_UP: Final = ThreadPoolExecutor(AT_ONCE, "names")
"""Threads for DNS lookups. An event loop waits for its default executor on exit, and a lookup can take 30 seconds."""


def scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None = None, silent: Collection[str] = ()
) -> dict[str, Figures]:
    """Scrape the metrics at each address (host:port), omitting addresses that do not respond.

    The addresses in `unresponsive` failed in the previous poll, and get a shorter timeout.
    """
    return asyncio.run(_scrape(addresses, tls, silent)) if addresses else {}


async def _scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None, silent: Collection[str]
) -> dict[str, Figures]:
    permits = asyncio.Semaphore(AT_ONCE)

    async def ask(address: str) -> Figures | None:
        async with permits:
            try:
                timeout_s = AGAIN_S_MAX if address in silent else ANSWER_S_MAX
                return await asyncio.wait_for(_figures(address, tls), timeout_s)
            except (OSError, ValueError, TimeoutError):
                return None

    results = zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True)
    return {address: metrics for address, metrics in results if metrics is not None}


async def _figures(address: str, tls: ssl.SSLContext | None) -> Figures:
    """Scrape one address. Raises `OSError`, or ValueError if the response does not contain metrics."""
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
    """Connect to the first of the host's IP addresses that accepts the connection. Raises `OSError`."""
    host, port = split_address(address)
    *others, last = await _places_of(host, port)
    for ip in others:
        try:
            return await sockets.dial(request, ip, port, tls, name=host)
        except OSError:
            continue
    return await sockets.dial(request, last, port, tls, name=host)


async def _places_of(host: str, port: int) -> list[str]:
    try:
        return [str(ip_address(host))]
    except ValueError:
        resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        return [
            str(socket_address[0])
            for *_, socket_address in await asyncio.get_running_loop().run_in_executor(_LOOKING_UP, resolve)
        ]


class _Request(asyncio.Protocol):
    """Sends one `GET /metrics` request, and collects the response until the server closes the connection."""

    def __init__(self, address: str) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._address, self._parts, self._size = address, list[bytes](), 0
        self._transport: asyncio.Transport | None = None

    def hang_up(self) -> None:
        """Abort the connection."""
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
            self.answer.set_exception(error or OSError(f"the metrics response from {self._address} is too large"))


ANSWER_S: Final = 1.5
"""Timeout for one admin request: a second for an unresponsive replica, plus time to combine the responses."""
LOOK_S: Final = 2.0
QUESTIONS: Final = 8
"""Number of request threads, including spare threads for abandoned requests that are still waiting."""

Value = TypeVar("Value")


class Routers(NamedTuple):
    """The routers to poll, and the credentials to poll them with."""

    metrics: Mapping[str, str | None]
    """Each router's metrics address, keyed by its API address."""
    shown: Shown | None = None
    """The TLS credentials for a secure cluster, or None."""

    @property
    def credentials(self) -> grpc.ChannelCredentials | None:
        """The gRPC credentials from the most recently loaded certificate files."""
        return None if self.shown is None else self.shown.channel

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context for scraping the metrics of routers and replicas."""
        return None if self.shown is None else self.shown.tls


class Written(NamedTuple):
    """The groups and routers of a cluster, as configured in cluster.yml."""

    known: DescribeClusterResponse
    """The description to use until a node responds."""
    routers: Routers


class Watch:
    """Polls one cluster repeatedly. Only one thread may poll at a time."""

    def __init__(self, ask: Ask, written: Written, rewritten: Callable[[], Written | None] = lambda: None) -> None:
        """Create a poller that sends admin requests through `call_admin`, which must time out after
        `REQUEST_TIMEOUT_S`.

        `reload_topology` returns the new topology if cluster.yml has changed since its last call, and otherwise None.
        """
        self._ask, self._rewritten, (self._known, self._routers) = ask, rewritten, written
        self._described_last: DescribeClusterResponse | None = None
        self._places: dict[str, ReplicaDescription] = {}
        self._add_names(self._known)
        self._memory, self._silent = Memory(), set[str]()
        self._is_first = bool(self._known.groups and self._routers.metrics)
        """Whether the next poll is the first, and should query a router for the state from before polling started."""
        self._pool = ThreadPoolExecutor(QUESTIONS, "watch")

    def close(self) -> None:
        """Shut down the poller's threads."""
        self._pool.shutdown()

    def reader(self) -> ClusterReader:
        """Return a reader for additional requests, preloaded with the last poll's description.

        Any thread may use it.
        """
        reader = ClusterReader(self._ask, ANSWER_S)
        if self._described_last is not None:
            reader.description = self._described_last
        return reader

    def look(self, *, hot: int = 0, opened: int = 0) -> Snapshot:
        """Poll the cluster, returning within `POLL_TIMEOUT_S` even if some processes are unresponsive.

        `hot_accounts_max` is the number of hot accounts to read per group, and `open_items_max` is the number of open
        transactions and reservations to read. A value of 0 skips that request.
        """
        if (topology := self._rewritten()) is not None:
            self._known, self._routers = topology
            self._places.clear()
            self._add_names(self._known)
        deadline_s = time.monotonic() + LOOK_S
        description_future = self._pool.submit(self._described)
        if not self._known.groups:  # The addresses of the other processes must come from the server first.
            wait([description_future])
        history_future = self._pool.submit(self._heard_before) if self._is_first else None
        health_future = self._pool.submit(answering, list(self._routers.metrics), self._routers.credentials)
        addresses = self._metrics_addresses()
        scrape_future = self._pool.submit(scrape, addresses, self._routers.tls, self._silent)
        heat_future = self._pool.submit(self._heat, hot) if hot else None
        open_future = self._pool.submit(self._opened, opened) if opened else None
        (description, missing), scrapes, is_serving = (
            description_future.result(),
            scrape_future.result(),
            health_future.result(),
        )
        self._is_first = False
        self._memory.take_over(description)
        has_unresponsive = any(replica.HasField("fault") for group in description.groups for replica in group.replicas)
        if has_unresponsive and (earlier := _answer_of(history_future, deadline_s)) is not None:
            self._memory.take_over(earlier)
        self._silent = {endpoint for endpoint in addresses if endpoint not in scrapes and endpoint not in self._silent}
        routers = (
            (
                f"router {number}",
                address,
                metrics,
                "" if is_serving[address] else f"the router at {address} does not serve",
            )
            for number, (address, metrics) in enumerate(self._routers.metrics.items())
        )
        return Snapshot(
            time.time(),
            description,
            tuple(self._memory.group(group, missing, scrapes) for group in description.groups),
            tuple(self._memory.process(*router, scrapes) for router in routers),
            _answer_of(heat_future, deadline_s),
            _answer_of(open_future, deadline_s),
        )

    def _described(self) -> tuple[DescribeClusterResponse, list[UnreachableGroup]]:
        """Return the cluster's description and the groups without a leader.

        If no node responds, return the last known topology with every replica marked unresponsive.
        """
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
        """Request a router's description, which may include the last state of processes that are now unresponsive."""
        with Server(next(iter(self._routers.metrics)), ANSWER_S, self._routers.credentials) as server:
            return server.ask(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))

    def _add_names(self, described: DescribeClusterResponse) -> None:
        """Fill in the names and metrics addresses of replicas whose group has never responded."""
        for reported in (replica for group in described.groups for replica in group.replicas):
            remembered = self._places.setdefault(reported.address, reported)
            if not reported.replica:
                reported.replica, reported.metrics_address = remembered.replica, remembered.metrics_address

    def _heat(self, accounts: int) -> list[GroupHeat]:
        return ClusterReader(self._ask, ANSWER_S).heat(accounts)

    def _opened(self, limit: int) -> OpenList:
        reader = ClusterReader(self._ask, ANSWER_S)
        items = reader.open(limit, [group.group for group in self._known.groups if group.replicas])
        missing = tuple(group.group for group in reader.missing)
        return OpenList(transactions_of(items.chains), holds_of(items.reservations), missing, items.more_follow)

    def _metrics_addresses(self) -> list[str]:
        replicas = (replica.metrics_address for group in self._known.groups for replica in group.replicas)
        return [address for address in (*replicas, *self._routers.metrics.values()) if address]


@contextmanager
def watching(target: Target) -> Iterator[Watch]:
    """Yield a poller for the cluster that a command's options name.

    The poller uses the named server if there is one. Otherwise it queries the nodes in cluster.yml directly, so that it
    needs no router, and picks up later changes to that file.
    """
    identity = target.shown()
    if target.server is not None:
        with Server(target.server, ANSWER_S, identity) as server:
            topology = Written(DescribeClusterResponse(), Routers({target.server: None}, identity))
            yield from _watched(Watch(reader_of(server).ask, topology))
        return
    version, config = _version_of(target.folder), config_of(target.folder)

    def rewritten() -> Written | None:
        nonlocal version
        if (current_version := _version_of(target.folder)) in (version, None):
            return None
        try:
            newer, is_secure = config_of(target.folder), target.shown() is not None
        except EngineStopped:  # The file is probably being edited.
            return None
        if is_secure != (identity is not None):
            change = "is secure by now" if is_secure else "is not secure any more"
            raise EngineStopped(ExitCode.REFUSED, f"the cluster of {target.folder} {change}: start this again")
        version = current_version
        nodes.go_by(newer)
        return _written(newer, identity)

    with Nodes(config, ANSWER_S, identity) as nodes:
        yield from _watched(Watch(nodes.ask, _written(config, identity), rewritten))


def _version_of(folder: Path) -> tuple[int, int, int] | None:
    """Return the inode, modification time and size of a folder's cluster.yml, or None if it is missing."""
    try:
        stat = (folder / FILE_NAME).stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_mtime_ns, stat.st_size


def _watched(watch: Watch) -> Iterator[Watch]:
    try:
        yield watch
    finally:
        watch.close()


def _written(config: ClusterConfig, shown: Shown | None) -> Written:
    """Build the topology from cluster.yml. `identity` holds the credentials for a secure cluster."""
    description = DescribeClusterResponse(
        cluster_id=config.cluster_id,
        ledgers=[Ledger(ledger=ledger.ledger, code=ledger.code, scale=ledger.scale) for ledger in config.ledgers],
        groups=[
            GroupDescription(
                group=group.group,
                replicas=[
                    ReplicaDescription(
                        replica=replica.id, address=replica.grpc, metrics_address=metrics_address(replica) or ""
                    )
                    for replica in group.replicas
                ],
            )
            for group in config.groups
        ],
    )
    return Written(description, Routers({router.grpc: metrics_address(router) for router in config.routers}, shown))


def _silenced(known: DescribeClusterResponse) -> DescribeClusterResponse:
    """Return a copy of a description with every replica marked unresponsive and every group unreachable."""
    result = DescribeClusterResponse.FromString(known.SerializeToString())
    del result.unreachable[:]
    for group in result.groups:
        for replica in group.replicas:
            identity = ReplicaDescription(
                replica=replica.replica, address=replica.address, metrics_address=replica.metrics_address
            )
            replica.CopyFrom(identity)
            replica.fault.CopyFrom(Status(code=UNAVAILABLE, message=silence(replica.address)))
        fault = without_leader(group.group, {replica.address: False for replica in group.replicas})
        result.unreachable.add(group=group.group, fault=status_of(fault))
    return result


def _answer_of(asked: "Future[Value] | None", until_s: float) -> Value | None:
    """Return a future's result, or None if the request was not made, failed or missed `deadline_s`."""
    if asked is None:
        return None
    try:
        return asked.result(max(0.0, until_s - time.monotonic()))
    except (EngineStopped, TimeoutError):
        return None
