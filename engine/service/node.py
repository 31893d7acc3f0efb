"""The node process: starts, runs and stops one replica of one group, from its data folder to its gRPC server."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from engine.config import ClusterConfig, group_config, metrics_address, replica_config, settings_differences
from engine.core.roles import Roles
from engine.exit_codes import EngineStopped, ExitCode
from engine.peer.v1 import peer_service_pb2
from engine.replication.interface import LogStatus, Role
from engine.replication.raft.follower_acks import Freshness
from engine.rpc.faults import MILLISECOND_NS
from engine.rpc.process.metrics import MetricsServer
from engine.rpc.process.new_groups import NewGroups
from engine.rpc.process.process import Lifetime, settle_memory
from engine.rpc.process.tracing import tracing_of
from engine.rpc.security.access import Access
from engine.rpc.security.caller_limits import CallerLimits, CallerRules
from engine.rpc.security.callers import make_server
from engine.rpc.security.certificates import kept_fresh, node_name, security_of, unprotected
from engine.rpc.server import CAUGHT_UP, LEADS, NEEDS, Calls, Server, Service, Wrap, behaviour_of, method_handlers
from engine.rpc.streams import Streams
from engine.rpc.subscriptions import Subscriptions
from engine.rpc.tcp_transport.caller_connections import ClientLinks, Handler
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, READS, STEP, greeting
from engine.rpc.tcp_transport.server import LinkServer
from engine.service.api.admin import AdminServicer
from engine.service.api.callers import AT_LEADER, by_placement, owns_all
from engine.service.api.journal import RAW_JOURNAL, JournalServicer
from engine.service.api.peers import PeerServicer
from engine.service.api.posting import RAW_METHODS, PostingServicer
from engine.service.background_tasks import begun, ended
from engine.service.data_marker import has_data, require_kept
from engine.service.disk_monitor import FolderWatch, Rereading
from engine.service.group_log import LOG_FOLDER, make_log
from engine.service.health_monitors import HEARD_S_MAX
from engine.service.log_spans import Traces
from engine.service.metrics.exposition import NodeMetrics, TimedDisk
from engine.service.metrics.tally import Tally
from engine.service.reading.accounts import counted
from engine.service.reading.statements import Statements
from engine.service.recovery.group_clients import Neighbours
from engine.service.recovery.refusals import Refusals
from engine.service.recovery.worker import OpenChain, RecoveryWorker, pages_of
from engine.service.replica import Replica
from engine.service.replica_identity import CallerFigures, Members, Place
from engine.service.resharding.peer_clients import takers_of
from engine.service.reused_ids.worker import ReachedGroups, ReusedIds
from engine.service.snapshots import StoreSnapshots
from engine.service.standby import ArchiveLog, Standby
from engine.service.store_size import StoreSizeWatch, require_address_space
from engine.service.subscriptions.feed import Feed
from engine.service.subscriptions.publisher import Teller
from engine.service.writing.clock import GroupClock, since_boot_ns
from engine.storage.cross_group.open_transactions import OpenChain as Found
from engine.storage.folder import DataFolder, Identity, fatal_errors_noted, open_folder
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.state_machine import StateMachine
from engine.threads import step_aside
from postingengine.v1 import admin_service_pb2, posting_service_pb2

# Direct posting: clients post to the leader over the binary transport, which saves the hop through a router.
#
# This works only while the replica leads and its group owns every account, because a node does not route. Otherwise new
# connections are rejected. If leadership ends, connected clients receive their outstanding responses and continue
# through a router. The same happens after a cutover, because each post is checked against the placement.


class CallersOfLeader:
    """Accepts clients' direct binary-transport connections, if cluster.yml gives this replica a `callers` address."""

    def __init__(self, replica: Replica, handler: Handler) -> None:
        """Set up the listener. `handler` is the gRPC handler of StreamTransfers, which also authenticates callers."""
        self._replica, replica_identity = replica, replica.place
        self._links = ClientLinks(
            replica_identity.replica.callers,
            replica_identity.config.cluster_id,
            handler,
            replica_identity.security,
            self._may_serve,
            AT_LEADER,
        )
        replica.log.on_role_change(self._role_changed)

    async def start(self) -> None:
        """Start listening. Raises `EngineStopped` (ADDRESS_IN_USE)."""
        await self._links.start()

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and give open requests `grace_s` seconds to finish."""
        await self._links.stop(grace_s)

    def _may_serve(self) -> bool:
        settings = self._replica.machine.book.settings
        return self._replica.is_leader and settings is not None and owns_all(settings, self._replica.place.group)

    def _role_changed(self, role: Role, _: int) -> None:
        if role is not Role.LEADER:
            self._links.leave()


# Readiness for rolling restarts. No replica should be stopped until the others have caught up, and the leader should
# restart last.

LOOK_EVERY_S: Final = 0.5
BEHIND_S_MAX: Final = 3.0
"""Largest lag at which a replica counts as caught up.

It bounds both the age of unapplied commits and the time since the last contact with a leader.
"""


def needed_in(status: LogStatus, settled_index: int) -> set[str]:
    """Return the voters that the leader's group cannot lose without losing its quorum.

    A voter counts only if it is responsive and has the log up to `settled_index`. The result is empty on a follower,
    and for groups of one or two replicas, which cannot avoid an interruption.
    """
    voters = [peer for peer in status.peers if peer.replica in status.voters]
    up_to_date = {peer.replica for peer in voters if peer.heard_s <= HEARD_S_MAX and peer.match_index >= settled_index}
    has_no_spare = len(voters) > 2 and 2 * (len(up_to_date) - 1) <= len(voters)
    return up_to_date if status.role is Role.LEADER and has_no_spare else set()


class Standing:
    """Publishes a replica's readiness (caught up, leader, needed for quorum) to health checks.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica, server: Server) -> None:
        """Report to the health service of `server`."""
        self._replica, self._server = replica, server
        self._state = Freshness(asyncio.get_running_loop().time)
        self._committed = deque([0], maxlen=round(BEHIND_S_MAX / LOOK_EVERY_S))
        """The commit index at each recent poll, oldest first."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start publishing readiness periodically."""
        self._task = begun(self._run(), "reporting readiness to health checks")

    async def stop(self) -> None:
        """Stop publishing readiness."""
        await ended(self._task)

    async def _run(self) -> None:
        published: dict[str, bool] = {}
        while True:
            status = self._replica.log.status()
            self._committed.append(status.commit_index)
            needed = needed_in(status, self._committed[0])
            current = {CAUGHT_UP: self._has_caught_up(), LEADS: status.role is Role.LEADER}
            current |= {NEEDS + peer.replica: peer.replica in needed for peer in status.peers}
            for name, is_true in current.items():
                if published.get(name) != is_true:
                    await self._server.tell(name, holds=is_true)
            published = current
            await asyncio.sleep(LOOK_EVERY_S)

    def _has_caught_up(self) -> bool:
        """Return whether this replica could take over as leader, which needs both its log and its applied state to be
        current.
        """
        status = self._replica.log.status()
        self._state.heard(status.commit_index, asyncio.get_running_loop().time())
        self._state.applied(self._replica.applier.applied_through(status.handed_index))
        ages_s = self._replica.log.staleness_s(), self._state.age_s()
        return all(age_s is not None and age_s < BEHIND_S_MAX for age_s in ages_s)


LOG: Final = logging.getLogger(__name__)

PEER_SERVICE: Final = peer_service_pb2.DESCRIPTOR.services_by_name["PeerService"]
ADMIN_SERVICE: Final = admin_service_pb2.DESCRIPTOR.services_by_name["AdminService"]
POSTING_SERVICE: Final = posting_service_pb2.DESCRIPTOR.services_by_name["PostingService"]
ANSWER_GRACE_S: Final = 1.0
"""Time that calls get to send their responses after the replica has drained."""


class Beside(Protocol):
    """A background task of a replica, which the node starts and stops with it."""

    def start(self) -> None:
        """Start the task after the replica has started."""

    async def stop(self) -> None:
        """Stop the task before the replica stops."""


async def run_node(
    config: ClusterConfig, group: int, replica: str, caller_figures: CallerFigures, file: Path | None = None
) -> None:
    """Run one replica until SIGTERM or SIGINT, then drain it. Raises `EngineStopped` if it ends for any other reason.

    `file` is the path from which `config` was read.
    """
    lifetime = Lifetime()
    lifetime.watch_signals()
    section = replica_config(config, group, replica)
    await serve_node(Place(config, group, section, caller_figures=caller_figures, file=file), lifetime)


async def serve_node(place: Place, lifetime: Lifetime, *, clock_ns: Callable[[], int] | None = None) -> None:
    """Run one replica until `lifetime` ends. Raises `EngineStopped`.

    `clock_ns` replaces this machine's clocks (UTC) in tests.
    """
    place = place._replace(
        security=security_of(place.config, node_name(place.group, place.replica.id)),
        members=Members(place.config, place.group, place.replica.id),
    )
    for warning in unprotected(place.config):
        LOG.warning("%s", warning)
    identity = Identity(place.config.cluster_id, place.group, place.replica.id)
    require_kept(place)
    require_address_space(place.config.limits.store_map_bytes_max)
    path = Path(place.replica.folder)
    if group_config(place.config, place.group).splits is not None and not has_data(path):
        step_aside()
    with open_folder(path, identity) as folder, fatal_errors_noted(folder), kept_fresh(place.security):
        machine = await _recover(folder, place)
        # After a failure the store is not closed, because nothing may be written after a failed sync.
        await _serve(place, folder, machine, lifetime, clock_ns)
        await asyncio.get_running_loop().run_in_executor(None, machine.close)


def _store_limits(place: Place) -> StoreLimits:
    limits = place.config.limits
    return StoreLimits(map_bytes_max=limits.store_map_bytes_max, resident_bytes_max=limits.store_resident_bytes_max)


async def _recover(folder: DataFolder, place: Place) -> StateMachine:
    """Open and recover the store, log how the recovery went, and check the store against cluster.yml."""
    loop = asyncio.get_running_loop()
    source = group_config(place.config, place.group).splits
    machine, recovered = await loop.run_in_executor(
        None, open_state_machine, folder, place.group, _store_limits(place), source
    )
    LOG.info(recovered.sentence(), extra={"log_index": recovered.log_index, "seconds": round(recovered.elapsed_s, 3)})
    origin = machine.store.begun()
    if source != (origin.path[-2] if origin is not None and origin.copies else None):
        configured = "has no `splits`" if source is None else f"has `splits: {source}`"
        problem = (
            f"group {place.group} {configured} in cluster.yml, which does not match how this replica's data was created"
        )
        alternative = f", or empty {place.replica.folder}: it has no accounts yet" if machine.book.is_copied else ""
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{problem}: restore the original setting{alternative}")
    if machine.book.settings is not None:
        _compare_settings(place, machine)
    await counted(machine.book)
    return machine


def _compare_settings(place: Place, machine: StateMachine) -> None:
    """Refuse data that belongs to another cluster.

    Warn of other differences from cluster.yml, where the logged settings win.
    """
    settings = machine.book.settings
    if settings is None:
        return
    if settings.cluster_id != place.config.cluster_id:
        message = (
            f"the data folder {place.replica.folder} belongs to cluster {settings.cluster_id}; use that cluster's file"
        )
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, message)
    for difference in settings_differences(place.config, settings):
        LOG.warning("%s", difference)


async def _serve(
    place: Place, folder: DataFolder, machine: StateMachine, lifetime: Lifetime, clock_ns: Callable[[], int] | None
) -> None:
    """Build and start all components, serve until `lifetime` ends, and shut down in order.

    The servers start before the log, so that a port in use is detected before anything is written.
    """
    identity = Identity(place.config.cluster_id, place.group, place.replica.id)
    snapshots = StoreSnapshots(folder, identity, machine, _store_limits(place), place.config.limits.disk_free_bytes_min)
    disk, clock = TimedDisk(), _make_clock(place, clock_ns)
    log = make_log(place, folder, snapshots, lifetime.fail, disk, clock)
    replica = Replica(place, machine, log, failed=lifetime.fail, clock=clock)
    statements = Statements(replica, folder.views)
    rules = CallerRules(Access(place.config.cluster_id, partial(_roles_of, replica)), CallerLimits(place.config.limits))
    store_size = StoreSizeWatch(folder.path, place.config.limits.store_map_bytes_max)
    metrics = _make_metrics(replica, statements, disk, rules, store_size)
    feed = Feed(replica)
    subscriptions = Subscriptions(Teller(replica, feed).tell)
    snapshots.attach(replica.applier, statements, feed)
    replica.applier.on_save.append(statements.wake)
    group_clients = Neighbours(replica)
    worker = _make_recovery_worker(replica, group_clients)
    calls = Calls(place.config.limits.calls_max)
    streams = Streams(calls, place.config.limits.stream_batches_in_flight_max, watch=place.caller_figures.watch)
    posting = PostingServicer(replica, statements, streams)
    admin = AdminServicer(replica, statements, worker.waited_for, group_clients.client)
    traces = Traces(tracing_of(node_name(place.group, place.replica.id)), log.status, lambda: machine.applied_index)
    administration = admin, JournalServicer(replica, feed)
    server, *_ = servers = _make_servers(replica, posting, administration, subscriptions, calls, rules, traces.wrap)
    groups = ReachedGroups(replica, statements, group_clients, folder.path)
    background_tasks: tuple[Beside, ...] = (
        *_seekers(replica, groups, worker),
        Rereading(replica, feed, folder.path / LOG_FOLDER),
        Standing(replica, server),
        FolderWatch(replica, folder.path),
        store_size,
        *_followers(replica, group_clients),
    )
    for listener in servers:
        await listener.start()
    for metrics_server in metrics:
        await metrics_server.start()
    statements.resume()
    await replica.start()
    worker.start()
    for task in background_tasks:
        task.start()
    await NewGroups(place.config, place.file, server, replica.know_groups).start()
    await server.ready()
    settle_memory()
    LOG.info("serving", extra={"address": place.replica.grpc, "seconds": replica.uptime_ms() / 1000})
    await lifetime.over()
    LOG.info("stopping: new calls will be refused after another replica takes over leadership")
    await _step_down(replica)
    await server.leave()
    worker.stop()
    await asyncio.gather(*(task.stop() for task in background_tasks))
    replica.refuse()
    await replica.drain()
    streams.end()
    subscriptions.end()
    await asyncio.gather(
        *(endpoint.stop(ANSWER_GRACE_S) for endpoint in servers), *(endpoint.stop() for endpoint in metrics)
    )
    await replica.stop()
    await traces.close()
    await group_clients.close()
    for reader in (statements, feed):
        await asyncio.get_running_loop().run_in_executor(None, reader.close)


async def _step_down(replica: Replica) -> None:
    """Transfer leadership to another replica before this one stops, waiting only a few seconds."""
    if waits_for := await replica.hand_over():
        LOG.warning("this replica is stopping while still the leader, because it timed out waiting for %s", waits_for)


def _seekers(replica: Replica, groups: ReachedGroups, worker: RecoveryWorker) -> Sequence[Beside]:
    """Build the tasks that look up this group's ids in other groups: the reused-id detector and the refusal
    reporter.
    """
    return _make_reused_ids(replica, groups), Refusals(replica, groups, worker.drive_now)


def _followers(replica: Replica, neighbours: Neighbours) -> Sequence[Beside]:
    """Build the tasks that track other data sources: the archive on a standby, or else peer addresses and
    resharding.
    """
    archive = replica.place.config.standby
    if archive is None or not isinstance(replica.log, ArchiveLog):
        return neighbours, *takers_of(replica, neighbours)
    return [Standby(replica, replica.log, Path(archive))]


def _make_clock(place: Place, clock_ns: Callable[[], int] | None) -> GroupClock:
    replicas = len(group_config(place.config, place.group).replicas)
    if clock_ns is not None:
        return GroupClock(clock_ns, replicas=replicas)
    return GroupClock(steady_ns=since_boot_ns, replicas=replicas)


def _roles_of(replica: Replica) -> Roles:
    """Return the access roles in the replica's applied settings, or no roles before there are settings."""
    settings = replica.machine.book.settings
    return Roles() if settings is None else settings.roles


def _make_metrics(
    replica: Replica, statements: Statements, disk: TimedDisk, rules: CallerRules, store_size: StoreSizeWatch
) -> tuple[MetricsServer, ...]:
    """Build the metrics server if cluster.yml gives it an address. Otherwise nothing is counted."""
    address = metrics_address(replica.place.replica)
    if address is None:
        return ()
    tally = Tally()
    replica.machine.on_rows.append(tally.note)
    replica.applier.on_apply.append(tally.applied)
    metrics = NodeMetrics(replica, statements, tally, disk, rules, store_size)
    return (MetricsServer(address, metrics.collect, replica.place.security),)


def _make_recovery_worker(replica: Replica, neighbours: Neighbours) -> RecoveryWorker:
    worker = RecoveryWorker(
        replica.place.group,
        pages_of(replica),
        neighbours.way_to,
        is_leader=lambda: replica.is_leader,
        clock_ns=replica.now_ns,
        grace_ns=replica.place.config.limits.courier_grace_ms * MILLISECOND_NS,
        circles=replica.circles,
        lacks_cut=replica.chain_pause.lacks_cut,
    )

    def drive_on(found: list[Found]) -> None:
        if replica.is_leader:
            worker.drive_now(
                OpenChain(transaction.position, transaction.deadline_ns, transaction.logged) for transaction in found
            )

    replica.chains_ended.drive = drive_on
    return worker


def _make_reused_ids(replica: Replica, groups: ReachedGroups) -> ReusedIds:
    replica.reused_ids.said = groups.load()
    findings, others = replica.reused_ids, lambda: replica.place.other_groups
    return ReusedIds(replica.place.group, others, groups, findings, is_leader=lambda: replica.is_leader)


def _make_servers(
    replica: Replica,
    posts: PostingServicer,
    administers: tuple[AdminServicer, JournalServicer],
    subscriptions: Subscriptions,
    calls: Calls,
    rules: CallerRules,
    wrap: Wrap,
) -> tuple[Server, LinkServer, CallersOfLeader]:
    replica_identity = replica.place
    posting = Service(POSTING_SERVICE, posts, RAW_METHODS)
    admin, journal = Service(ADMIN_SERVICE, administers[0]), Service(ADMIN_SERVICE, administers[1], RAW_JOURNAL)
    peer = Service(PEER_SERVICE, PeerServicer(replica))
    binary_handlers = {
        POST_TRANSFERS: wrap(POST_TRANSFERS, behaviour_of(posting, "PostTransfers")),
        STEP: wrap(STEP, behaviour_of(peer, "Step")),
    }
    server_greeting = greeting(replica_identity.config.cluster_id, replica_identity.group)
    wrapped = by_placement(replica, wrap)
    binary_handlers |= {path: wrapped(path, behaviour_of(posting, path.rpartition("/")[2])) for path in READS}
    services = {
        service.descriptor.full_name: method_handlers(service, calls, wrapped) for service in (posting, admin, peer)
    }
    services[ADMIN_SERVICE.full_name] |= method_handlers(journal, calls)
    services[POSTING_SERVICE.full_name]["Subscribe"] = subscriptions.handler()
    server = make_server(replica_identity.replica.grpc, services, replica_identity.security, rules)
    return (
        server,
        LinkServer(replica_identity.replica.link, server_greeting, binary_handlers, calls, replica_identity.security),
        CallersOfLeader(replica, server.services[POSTING_SERVICE.full_name]["StreamTransfers"]),
    )
