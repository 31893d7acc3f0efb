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
from contextlib import closing, contextmanager
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple, cast

import grpc
from google.rpc.status_pb2 import Status

from engine.config import ClusterConfig, resolve_wildcard, split_address
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc import sockets
from engine.rpc.faults import UNAVAILABLE, fault_to_status
from operations.cluster_watch.metrics import ScrapedMetrics
from operations.cluster_watch.snapshot import ClusterSnapshot, GroupStatus, OpenList, ProcessStatus
from operations.common.cluster_file import FILE_NAME, load_folder_config
from operations.common.cluster_reader import (
    AdminCall,
    ClusterReader,
    build_cluster_reader,
    merge_reservations,
    merge_transactions,
)
from operations.common.connection import Server, check_routers, underlying_fault
from operations.common.direct_nodes import DirectNodeClient
from operations.common.target import ClusterTarget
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
from router.admin.merge_responses import unresponsive_message
from router.admin.replicas import diagnose_no_leader

# The last known state of each process, so that an unresponsive process shows its last values rather than zeros.

MS_PER_S: Final = 1000


class GroupCounts(NamedTuple):
    """A group's last reported numbers of accounts and open reservations."""

    at_s: float
    """Time of the report, on the monotonic clock."""
    accounts: int
    open_reservations: int


class LastKnownState:
    """Remembers the last response of each process and group between polls."""

    def __init__(self) -> None:
        self._descriptions: dict[str, ReplicaDescription] = {}
        self._last_contact_s: dict[str, float] = {}
        self._group_counts: dict[int, GroupCounts] = {}

    def import_description(self, description: DescribeClusterResponse) -> None:
        """Import the last known state of unresponsive replicas and groups from a server's cluster description.

        That state may date from before polling started.
        """
        now_s = time.monotonic()
        for unresponsive in (
            replica for group in description.groups for replica in group.replicas if replica.HasField("last")
        ):
            if unresponsive.address not in self._last_contact_s:
                self._descriptions[unresponsive.address] = unresponsive.last
                self._last_contact_s[unresponsive.address] = now_s - unresponsive.last_heard_ms / MS_PER_S
        for unreachable in description.unreachable:
            if unreachable.HasField("last_heard_ms"):
                at_s = now_s - unreachable.last_heard_ms / MS_PER_S
                counts = GroupCounts(at_s, unreachable.last_accounts, unreachable.last_open_reservations)
                self._group_counts.setdefault(unreachable.group, counts)

    def update_group(
        self, description: GroupDescription, missing: Iterable[UnreachableGroup], scrapes: Mapping[str, ScrapedMetrics]
    ) -> GroupStatus:
        """Update and return a group's status.

        `missing` lists the groups without a leader. `scrapes` holds this poll's metrics by address.
        """
        unreachable = next(
            (missing_group for missing_group in missing if missing_group.group == description.group), None
        )
        now_s = time.monotonic()
        if any(replica.version for replica in description.replicas):
            self._group_counts[description.group] = GroupCounts(
                now_s, description.accounts, description.open_reservations
            )
        counts = self._group_counts.get(description.group)
        return GroupStatus(
            description.group,
            "" if unreachable else description.leader,
            unreachable.fault.message if unreachable else "",
            counts and counts.accounts,
            counts and counts.open_reservations,
            counts and now_s - counts.at_s,
            tuple(self._update_replica(description.group, replica, scrapes) for replica in description.replicas),
        )

    def update_process(
        self, name: str, address: str, metrics: str | None, fault: str, scrapes: Mapping[str, ScrapedMetrics]
    ) -> ProcessStatus:
        """Update and return a process's status. `fault` is the reason that it did not respond, or "" if it did."""
        now_s, scraped_metrics = time.monotonic(), scrapes.get(metrics or "")
        if scraped_metrics is not None:
            fault = ""  # A process that serves metrics is alive, even if the other request failed.
        if not fault:
            self._last_contact_s[address] = now_s
        last_contact_s = self._last_contact_s.get(address)
        return ProcessStatus(
            name,
            address,
            fault,
            None if last_contact_s is None else now_s - last_contact_s,
            self._descriptions.get(address),
            scraped_metrics,
        )

    def _update_replica(
        self, group: int, replica: ReplicaDescription, scrapes: Mapping[str, ScrapedMetrics]
    ) -> ProcessStatus:
        if replica.version:
            self._descriptions[replica.address] = replica
        fault = replica.fault.message if replica.HasField("fault") else ""
        return self.update_process(
            f"replica {group}/{replica.replica}", replica.address, replica.metrics_address, fault, scrapes
        )


# Concurrent `GET /metrics` requests, each with its own timeout.

SCRAPE_TIMEOUT_S: Final = 1.0
SCRAPE_RETRY_TIMEOUT_S: Final = 0.3
"""Shorter scrape timeout for an address that failed in the previous poll."""
SCRAPE_BYTES_MAX: Final = 4 << 20
CONCURRENT_SCRAPES_MAX: Final = 256
_DNS_EXECUTOR: Final = ThreadPoolExecutor(CONCURRENT_SCRAPES_MAX, "names")
"""Threads for DNS lookups. An event loop waits for its default executor on exit, and a lookup can take 30 seconds."""


def scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None = None, unresponsive: Collection[str] = ()
) -> dict[str, ScrapedMetrics]:
    """Scrape the metrics at each address (host:port), omitting addresses that do not respond.

    The addresses in `unresponsive` failed in the previous poll, and get a shorter timeout.
    """
    return asyncio.run(_scrape(addresses, tls, unresponsive)) if addresses else {}


async def _scrape(
    addresses: Collection[str], tls: ssl.SSLContext | None, unresponsive: Collection[str]
) -> dict[str, ScrapedMetrics]:
    permits = asyncio.Semaphore(CONCURRENT_SCRAPES_MAX)

    async def ask(address: str) -> ScrapedMetrics | None:
        async with permits:
            try:
                timeout_s = SCRAPE_RETRY_TIMEOUT_S if address in unresponsive else SCRAPE_TIMEOUT_S
                async with asyncio.timeout(timeout_s):
                    return await _scrape_address(address, tls)
            except OSError, ValueError, TimeoutError:
                return None

    results = zip(addresses, await asyncio.gather(*map(ask, addresses)), strict=True)
    return {address: metrics for address, metrics in results if metrics is not None}


async def _scrape_address(address: str, tls: ssl.SSLContext | None) -> ScrapedMetrics:
    """Scrape one address. Raises `OSError`, or ValueError if the response does not contain metrics."""
    request = _MetricsRequest(address)
    try:
        await _dial(request, address, tls)
        head, _, body = (await request.response).partition(b"\r\n\r\n")
    finally:
        request.abort()
    if head.split(b" ", 2)[1:2] != [b"200"]:
        raise ValueError(f"{address} serves no metrics: check its `metrics` address in cluster.yml")
    return ScrapedMetrics(time.monotonic(), body.decode())


async def _dial(request: _MetricsRequest, address: str, tls: ssl.SSLContext | None) -> None:
    """Connect to the first of the host's IP addresses that accepts the connection. Raises `OSError`."""
    host, port = split_address(address)
    *other_ips, last_ip = await _resolve_host(host, port)
    for ip in other_ips:
        try:
            return await sockets.dial(request, ip, port, tls, name=host)
        except OSError:
            continue
    return await sockets.dial(request, last_ip, port, tls, name=host)


async def _resolve_host(host: str, port: int) -> list[str]:
    try:
        return [str(ip_address(host))]
    except ValueError:
        resolve = partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM)
        return [
            str(socket_address[0])
            for *_, socket_address in await asyncio.get_running_loop().run_in_executor(_DNS_EXECUTOR, resolve)
        ]


class _MetricsRequest(asyncio.Protocol):
    """Sends one `GET /metrics` request, and collects the response until the server closes the connection."""

    def __init__(self, address: str) -> None:
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._address, self._parts, self._size = address, list[bytes](), 0
        self._transport: asyncio.Transport | None = None

    def abort(self) -> None:
        """Abort the connection."""
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(f"GET /metrics HTTP/1.0\r\nHost: {self._address}\r\n\r\n".encode())

    def data_received(self, data: bytes) -> None:
        self._parts.append(data)
        self._size += len(data)
        if self._size > SCRAPE_BYTES_MAX:
            self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        if self.response.done():
            return
        if error is None and self._size <= SCRAPE_BYTES_MAX:
            self.response.set_result(b"".join(self._parts))
        else:
            self.response.set_exception(
                error
                or OSError(
                    f"the metrics response from {self._address} is too large: check its `metrics` address in "
                    "cluster.yml"
                )
            )


REQUEST_TIMEOUT_S: Final = 1.5
"""Timeout for one admin request.

It allows one second of waiting for an unresponsive replica, plus time to combine the responses.
"""
POLL_TIMEOUT_S: Final = 2.0
REQUEST_THREADS: Final = 8
"""Number of request threads, including spare threads for abandoned requests that are still waiting."""


class RouterEndpoints(NamedTuple):
    """The routers to poll, and the credentials to poll them with."""

    metrics: Mapping[str, str | None]
    """Each router's metrics address, keyed by its API address."""
    identity: Shown | None = None
    """The TLS credentials for a secure cluster, or None."""

    @property
    def credentials(self) -> grpc.ChannelCredentials | None:
        """The gRPC credentials from the most recently loaded certificate files."""
        return None if self.identity is None else self.identity.channel

    @property
    def tls(self) -> ssl.SSLContext | None:
        """The TLS context for scraping the metrics of routers and replicas."""
        return None if self.identity is None else self.identity.tls


class ConfiguredTopology(NamedTuple):
    """The groups and routers of a cluster, as configured in cluster.yml."""

    description: DescribeClusterResponse
    """The cluster description that is built from cluster.yml. It is used until a node responds."""
    routers: RouterEndpoints


class ClusterPoller:
    """Polls one cluster repeatedly. Only one thread may poll at a time."""

    def __init__(
        self,
        call_admin: AdminCall,
        topology: ConfiguredTopology,
        reload_topology: Callable[[], ConfiguredTopology | None] = lambda: None,
        only_server: str = "",
    ) -> None:
        """Create a poller that sends admin requests through `call_admin`, which must time out after
        `REQUEST_TIMEOUT_S`.

        `reload_topology` returns the new topology if cluster.yml has changed since its last call, and otherwise None.
        `only_server` is the address to which `call_admin` sends all requests, unless it reaches the nodes directly.
        """
        self._only_server, self._is_blind = only_server, False
        self._call_admin, self._reload_topology = call_admin, reload_topology
        self._description, self._routers = topology
        self._last_poll_description: DescribeClusterResponse | None = None
        self._replicas_by_address: dict[str, ReplicaDescription] = {}
        self._add_names(self._description)
        self._last_known, self._failed_scrapes = LastKnownState(), set[str]()
        self._is_first_poll = bool(self._description.groups and self._routers.metrics)
        """Whether the next poll is the first.

        The first poll also queries a router for the last known state of replicas that are already unresponsive.
        """
        self._pool = ThreadPoolExecutor(REQUEST_THREADS, "watch")

    def close(self) -> None:
        """Shut down the poller's threads."""
        self._pool.shutdown()

    def reader(self) -> ClusterReader:
        """Return a `ClusterReader` for requests outside the regular poll, preloaded with the last poll's cluster
        description.

        Any thread may use the reader.
        """
        reader = ClusterReader(self._call_admin, REQUEST_TIMEOUT_S)
        if self._last_poll_description is not None:
            reader.description = self._last_poll_description
        return reader

    def poll(self, *, hot_accounts_max: int = 0, open_items_max: int = 0) -> ClusterSnapshot:
        """Poll the cluster, returning within `POLL_TIMEOUT_S` even if some processes are unresponsive.

        `hot_accounts_max` is the number of hot accounts to read per group, and `open_items_max` is the number of open
        transactions and reservations to read. A value of 0 skips that request.
        """
        if (topology := self._reload_topology()) is not None:
            self._description, self._routers = topology
            self._replicas_by_address.clear()
            self._add_names(self._description)
        deadline_s = time.monotonic() + POLL_TIMEOUT_S
        description_future = self._pool.submit(self._describe_cluster)
        if not self._description.groups:  # The addresses of the other processes must come from the server first.
            wait([description_future])
        history_future = self._pool.submit(self._read_router_description) if self._is_first_poll else None
        health_future = self._pool.submit(check_routers, list(self._routers.metrics), self._routers.credentials)
        addresses = self._metrics_addresses()
        scrape_future = self._pool.submit(scrape, addresses, self._routers.tls, self._failed_scrapes)
        heat_future = self._pool.submit(self._read_hot_accounts, hot_accounts_max) if hot_accounts_max else None
        open_future = self._pool.submit(self.read_open_items, open_items_max) if open_items_max else None
        (description, missing_groups), scrapes, is_serving = (
            description_future.result(),
            scrape_future.result(),
            health_future.result(),
        )
        self._is_first_poll = False
        self._last_known.import_description(description)
        has_unresponsive = any(replica.HasField("fault") for group in description.groups for replica in group.replicas)
        if has_unresponsive and (router_description := _result_or_none(history_future, deadline_s)) is not None:
            self._last_known.import_description(router_description)
        self._failed_scrapes = {
            endpoint for endpoint in addresses if endpoint not in scrapes and endpoint not in self._failed_scrapes
        }
        routers = (
            (
                f"router {router_number}",
                address,
                metrics,
                "" if is_serving[address] else f"the router at {address} does not serve",
            )
            for router_number, (address, metrics) in enumerate(self._routers.metrics.items())
        )
        return ClusterSnapshot(
            time.time(),
            description,
            tuple(self._last_known.update_group(group, missing_groups, scrapes) for group in description.groups),
            tuple(self._last_known.update_process(*router, scrapes) for router in routers),
            _result_or_none(heat_future, deadline_s),
            _result_or_none(open_future, deadline_s),
            self._is_blind,
        )

    def _describe_cluster(self) -> tuple[DescribeClusterResponse, list[UnreachableGroup]]:
        """Return the cluster's description and the groups without a leader.

        If no node responds, return the last known topology with every replica marked unresponsive.
        """
        reader = ClusterReader(self._call_admin, REQUEST_TIMEOUT_S)
        try:
            self._description = self._last_poll_description = reader.description
        except EngineStopped as error:
            if error.code is not ExitCode.UNREACHABLE:
                raise
            self._is_blind = bool(self._only_server) and underlying_fault(error) is None
            silent_server = self._only_server if self._is_blind else ""
            self._last_poll_description = _mark_all_unresponsive(self._description, silent_server)
            return self._last_poll_description, list(self._last_poll_description.unreachable)
        self._is_blind = False
        self._add_names(self._description)
        return self._description, [*self._description.unreachable, *reader.unknown_groups]

    def _read_router_description(self) -> DescribeClusterResponse:
        """Request the cluster description from a router, which may remember the last state of processes that are now
        unresponsive.
        """
        with Server(next(iter(self._routers.metrics)), REQUEST_TIMEOUT_S, self._routers.credentials) as server:
            return server.call(server.admin.DescribeCluster, DescribeClusterRequest(return_partial_success=True))

    def _add_names(self, description: DescribeClusterResponse) -> None:
        """Fill in the names and metrics addresses of replicas whose group has never responded."""
        for reported_replica in (replica for group in description.groups for replica in group.replicas):
            known_replica = self._replicas_by_address.setdefault(reported_replica.address, reported_replica)
            if not reported_replica.replica:
                reported_replica.replica = known_replica.replica
                reported_replica.metrics_address = known_replica.metrics_address

    def _read_hot_accounts(self, accounts: int) -> list[GroupHeat]:
        return ClusterReader(self._call_admin, REQUEST_TIMEOUT_S).read_hot_accounts(accounts)

    def read_open_items(self, limit: int, ledgers: Collection[int] = ()) -> OpenList:
        """Read up to `limit` open transactions, and as many reservations. Any thread may call this.

        `ledgers` limits both to some ledgers. Raises `EngineStopped`.
        """
        groups = [group.group for group in self._description.groups if group.replicas]
        first, second = (ClusterReader(self._call_admin, REQUEST_TIMEOUT_S) for _ in range(2))
        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(first.list_open, limit, groups, with_reservations=False, ledgers=ledgers)
            reservations = second.list_open(limit, groups, with_transactions=False, ledgers=ledgers)
            transactions = future.result()
        return OpenList(
            merge_transactions(transactions.chains),
            merge_reservations(reservations.reservations),
            tuple(sorted({group.group for group in (*first.missing, *second.missing)})),
            transactions.more_follow,
            reservations.more_follow,
        )

    def _metrics_addresses(self) -> list[str]:
        replicas = (replica.metrics_address for group in self._description.groups for replica in group.replicas)
        return [address for address in (*replicas, *self._routers.metrics.values()) if address]


@contextmanager
def open_poller(target: ClusterTarget) -> Iterator[ClusterPoller]:
    """Yield a poller for the cluster that a command's options name.

    The poller uses the named server if there is one. Otherwise it queries the nodes in cluster.yml directly, so that it
    needs no router, and picks up later changes to that file.
    """
    identity = target.load_identity()
    if target.server is not None:
        with Server(target.server, REQUEST_TIMEOUT_S, identity) as server:
            topology = ConfiguredTopology(DescribeClusterResponse(), RouterEndpoints({target.server: None}, identity))
            with closing(
                ClusterPoller(build_cluster_reader(server).call, topology, only_server=target.server)
            ) as poller:
                yield poller
        return
    version, config = _config_file_version(target.folder), load_folder_config(target.folder)

    def rewritten() -> ConfiguredTopology | None:
        nonlocal version
        if (current_version := _config_file_version(target.folder)) in (version, None):
            return None
        try:
            new_config, is_secure = load_folder_config(target.folder), target.load_identity() is not None
        except EngineStopped:  # The file is probably being edited.
            return None
        if is_secure != (identity is not None):
            change = "now requires TLS" if is_secure else "no longer uses TLS"
            raise EngineStopped(ExitCode.REFUSED, f"the cluster of {target.folder} {change}: restart this command")
        version = current_version
        nodes.use_config(new_config)
        return _build_topology(new_config, identity)

    with (
        DirectNodeClient(config, REQUEST_TIMEOUT_S, identity) as nodes,
        closing(ClusterPoller(nodes.call, _build_topology(config, identity), rewritten)) as poller,
    ):
        yield poller


def _config_file_version(folder: Path) -> tuple[int, int, int] | None:
    """Return the inode, modification time and size of a folder's cluster.yml, or None if it is missing."""
    try:
        stat = (folder / FILE_NAME).stat()
    except OSError:
        return None
    return stat.st_ino, stat.st_mtime_ns, stat.st_size


def _build_topology(config: ClusterConfig, identity: Shown | None) -> ConfiguredTopology:
    """Build the topology from cluster.yml. `identity` holds the credentials for a secure cluster."""
    description = DescribeClusterResponse(
        cluster_id=config.cluster_id,
        ledgers=[Ledger(ledger=ledger.ledger, code=ledger.code, scale=ledger.scale) for ledger in config.ledgers],
        groups=[
            GroupDescription(
                group=group.group,
                replicas=[
                    ReplicaDescription(
                        replica=replica.id,
                        address=replica.grpc,
                        metrics_address=resolve_wildcard(replica.metrics, replica),
                    )
                    for replica in group.replicas
                ],
            )
            for group in config.groups
        ],
    )
    return ConfiguredTopology(
        description,
        RouterEndpoints(
            {router.grpc: resolve_wildcard(router.metrics, router) or None for router in config.routers}, identity
        ),
    )


def _mark_all_unresponsive(description: DescribeClusterResponse, silent_server: str) -> DescribeClusterResponse:
    """Return a copy of a cluster description with every replica marked unresponsive and every group unreachable.

    With a `silent_server`, the faults blame that server, because the replicas may be healthy.
    """
    unknown = silent_server and f"is not known, because the server at {silent_server} does not answer"
    result = DescribeClusterResponse.FromString(description.SerializeToString())
    del result.unreachable[:]
    for group in result.groups:
        for replica in group.replicas:
            identity = ReplicaDescription(
                replica=replica.replica, address=replica.address, metrics_address=replica.metrics_address
            )
            replica.CopyFrom(identity)
            message = f"its state {unknown}" if unknown else unresponsive_message(replica.address)
            replica.fault.CopyFrom(Status(code=UNAVAILABLE, message=message))
        fault = diagnose_no_leader(group.group, dict.fromkeys(replica.address for replica in group.replicas))
        if unknown:
            fault = fault._replace(message=f"the state of group {group.group} {unknown}")
        result.unreachable.add(group=group.group, fault=fault_to_status(fault))
    return result


def _result_or_none[Value](future: Future[Value] | None, deadline_s: float) -> Value | None:
    """Return a future's result, or None if the request was not made, failed or missed `deadline_s`."""
    if future is None:
        return None
    try:
        return future.result(max(0.0, deadline_s - time.monotonic()))
    except EngineStopped, TimeoutError:
        return None
