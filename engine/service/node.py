"""The node process: starts, runs and stops one replica of one group, from its data folder to its gRPC server."""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import grpc

from engine.access.authorization import DESCRIBE_CLUSTER, AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.access.callers import make_server
from engine.access.start_checks import find_policy_problem, require_safe_config
from engine.config import (
    ClusterConfig,
    get_effective_roles,
    group_config,
    list_hosts,
    metrics_address,
    replica_config,
    settings_differences,
)
from engine.core.roles import Roles
from engine.core.settings import Settings
from engine.exit_codes import BalancesDamaged, EngineStopped, ExitCode
from engine.host.clock_offset import has_test_clock
from engine.host.memory import read_used_memory_bytes
from engine.host.threads import deprioritize_process
from engine.payments.handlers import PaymentHandlers, index_by_rpc
from engine.peer.v1 import peer_service_pb2
from engine.process.capacities import Capacity, measure_connections
from engine.process.new_groups import GroupConfigReloader
from engine.process.process import ProcessLifetime, finish_startup
from engine.reading.subscriptions import Subscriptions
from engine.replication.interface import LogStatus, Role
from engine.replication.raft.follower_acks import StalenessTracker
from engine.replication.wal.disk import TimedDisk
from engine.rpc.faults import MILLISECOND_NS
from engine.rpc.grpc.server import (
    CAUGHT_UP,
    LEADS,
    NEEDS_REPLICA_PREFIX,
    CallLimiter,
    Handlers,
    Server,
    Service,
    UnaryHandler,
    build_bytes_handler,
    method_handlers,
    wrap_unary_handler,
)
from engine.rpc.streams import Streams
from engine.rpc.tcp_transport.caller_connections import CLIENT_GREETING_GROUP, ClientTransportServer, Handler
from engine.rpc.tcp_transport.frames import (
    PEER_METHODS,
    POST_TRANSFERS,
    READ_FRAME,
    READ_METHODS,
    STEP,
    encode_greeting,
)
from engine.rpc.tcp_transport.server import ReplicaTransportServer
from engine.rpc.tls.certificates import load_security, node_name, unprotected_port_warnings, watch_certificates
from engine.service.activity import IdleSleep, sleep_aligned
from engine.service.api.admin import AdminServicer
from engine.service.api.direct_reads import DirectReads
from engine.service.api.journal import build_journal_handlers
from engine.service.api.peers import RAW_PEER_METHODS, PeerServicer
from engine.service.api.post_requests import SinglePostHandler
from engine.service.api.posting import RAW_METHODS, PostingServicer
from engine.service.api.read_frames import ReadFrameHandler
from engine.service.background_tasks import EndlessTask
from engine.service.backups.standby import ArchiveFollower, ArchiveLog
from engine.service.callers import build_owner_fault, with_placement_check
from engine.service.clocks.clock import REMOTE_TIME_AHEAD_NS_MAX, GroupClock, since_boot_ns
from engine.service.cold.mover import HistoryMover, build_history_mover
from engine.service.cross_group.recovery.deadlines import DeadlineSuspender
from engine.service.cross_group.recovery.group_clients import PeerGroupClients
from engine.service.cross_group.recovery.refusals import RefusalReporter
from engine.service.cross_group.recovery.worker import RecoverableTransaction, RecoveryWorker, build_page_readers
from engine.service.cross_group.reused_ids.worker import ReusedIdDetector, RpcGroupLookup
from engine.service.group_log import make_log
from engine.service.health.balance_monitor import BalanceErrorMonitor
from engine.service.health.data_marker import folder_identity, has_data, require_data_present
from engine.service.health.disk_monitor import DataFolderMonitor, DiskScrubber
from engine.service.health.store_size import StoreSizeWatch, choose_map_bytes
from engine.service.health_monitors import LAST_CONTACT_S_MAX
from engine.service.log_spans import NodeTracing
from engine.service.metrics.exposition import NodeMetrics
from engine.service.metrics.tally import ApplyCounters
from engine.service.payments.own_group import OwnGroup
from engine.service.reading.accounts import wait_for_account_count
from engine.service.reading.statements import StatementReader
from engine.service.recall.peers import Connections
from engine.service.replica import Replica
from engine.service.replica_identity import LOG_FOLDER, GroupAddresses, ReplicaIdentity
from engine.service.resharding.peer_clients import build_resharding_tasks
from engine.service.resharding.source_snapshot import SnapshotExporter
from engine.service.snapshots import StoreSnapshots
from engine.service.split.buckets import read_for_recall
from engine.service.subscriptions.feed import JournalFeed
from engine.service.subscriptions.publisher import EventPublisher
from engine.storage.apply.state_machine import StateMachine
from engine.storage.archive.paths import parse_archive_path
from engine.storage.balance_errors import record_balance_errors
from engine.storage.cold.cold_storage import ColdStorage, open_cold_storage
from engine.storage.cross_group.open_transactions import OpenTransaction as Found
from engine.storage.folder import DataFolder, open_folder, record_fatal_errors
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.telemetry.metrics_server import MetricsServer
from engine.telemetry.tracing import set_up_tracing
from postingengine.common.wire import leader_greeting_number
from postingengine.v1 import admin_service_pb2, posting_service_pb2

# Direct posting: clients post to the leader over the binary transport, which saves the hop through a router.
#
# New connections are rejected unless the replica leads. A node does not route, so with several groups the client must
# know the placement (see `engine.rpc.direct_routes`). If leadership ends, connected clients receive their outstanding
# responses and continue through a router. The same happens after a cutover, at the first post that is off this group's
# route.


class DirectPostListener:
    """Accepts clients' direct binary-transport connections, if cluster.yml gives this replica a `callers` address."""

    def __init__(self, replica: Replica, handler: Handler, read_handler: Handler | None = None) -> None:
        """Set up the listener with the gRPC handlers of the streams of posts and reads, which authenticate callers."""
        self._replica, replica_identity = replica, replica.identity
        self._connections = ClientTransportServer(
            replica_identity.replica.callers,
            replica_identity.config.cluster_id,
            handler,
            replica_identity.security,
            self._may_serve,
            self._find_greeting_number,
            read_handler,
        )
        replica.log.on_role_change(self._role_changed)
        replica.capacity_sources.append(self._connections.measure)

    async def start(self) -> None:
        """Start listening. Raises `EngineStopped` (ADDRESS_IN_USE)."""
        await self._connections.start()

    async def stop(self, grace_s: float) -> None:
        """Stop listening, and give open requests `grace_s` seconds to finish."""
        self._connections.drain()
        await self._connections.stop(grace_s)

    def _may_serve(self) -> bool:
        return self._replica.is_leader and self._replica.machine.ledger_state.settings is not None

    def _find_greeting_number(self) -> int:
        """Bind a new connection to the current placement, unless this group owns every account."""
        settings, group = self._replica.machine.ledger_state.settings, self._replica.identity.group
        if settings is None or settings.only_group == group:
            return CLIENT_GREETING_GROUP
        return leader_greeting_number(group, settings.placement_epoch)

    def _role_changed(self, role: Role, _: int) -> None:
        if role is not Role.LEADER:
            self._connections.drain()


# Readiness for rolling restarts. No replica should be stopped until the others have caught up, and the leader should
# restart last.

READINESS_POLL_INTERVAL_S: Final = 0.5
CAUGHT_UP_LAG_S_MAX: Final = 3.0
"""Largest lag at which a replica counts as caught up.

It bounds both the age of unapplied commits and the time since the last contact with a leader.
"""


def find_indispensable_voters(status: LogStatus, settled_index: int) -> set[str]:
    """Return the voters that the leader's group cannot lose without losing its quorum.

    A voter counts only if it is responsive and has the log up to `settled_index`. The result is empty on a follower,
    and for groups of one or two replicas, which cannot avoid an interruption.
    """
    voters = [peer for peer in status.peers if peer.replica in status.voters]
    up_to_date = {
        peer.replica
        for peer in voters
        if peer.since_contact_s <= LAST_CONTACT_S_MAX and peer.match_index >= settled_index
    }
    has_no_spare = len(voters) > 2 and 2 * (len(up_to_date) - 1) <= len(voters)
    return up_to_date if status.role is Role.LEADER and has_no_spare else set()


class ReadinessReporter(EndlessTask):
    """Publishes a replica's readiness (caught up, leader, needed for quorum) to health checks.

    Use it only on the event loop.
    """

    def __init__(self, replica: Replica, server: Server) -> None:
        """Report to the health service of `server`."""
        super().__init__(self._run, "reporting readiness to health checks")
        self._replica, self._server = replica, server
        self._applied_freshness = StalenessTracker(asyncio.get_running_loop().time)
        self._recent_commit_indexes = deque([0], maxlen=round(CAUGHT_UP_LAG_S_MAX / READINESS_POLL_INTERVAL_S))
        """The commit index at each recent poll, oldest first."""

    async def _run(self) -> None:
        published_conditions: dict[str, bool] = {}
        while True:
            status = self._replica.log.status()
            self._recent_commit_indexes.append(status.commit_index)
            indispensable_voters = find_indispensable_voters(status, self._recent_commit_indexes[0])
            conditions = {CAUGHT_UP: self._has_caught_up(status), LEADS: status.role is Role.LEADER}
            conditions |= {
                NEEDS_REPLICA_PREFIX + peer.replica: peer.replica in indispensable_voters for peer in status.peers
            }
            for name, is_true in conditions.items():
                if published_conditions.get(name) != is_true:
                    await self._server.set_health_condition(name, is_met=is_true)
            published_conditions = conditions
            await sleep_aligned(READINESS_POLL_INTERVAL_S)

    def _has_caught_up(self, status: LogStatus) -> bool:
        """Return whether this replica could take over as leader, which needs both its log and its applied state to be
        current.
        """
        self._applied_freshness.record_commit(status.commit_index, asyncio.get_running_loop().time())
        self._applied_freshness.record_applied(self._replica.applier.applied_through(status.delivered_index))
        ages_s = self._replica.log.staleness_s(), self._applied_freshness.age_s()
        return all(age_s is not None and age_s < CAUGHT_UP_LAG_S_MAX for age_s in ages_s)


LOG: Final = logging.getLogger(__name__)

PEER_SERVICE: Final = peer_service_pb2.DESCRIPTOR.services_by_name["PeerService"]
ADMIN_SERVICE: Final = admin_service_pb2.DESCRIPTOR.services_by_name["AdminService"]
POSTING_SERVICE: Final = posting_service_pb2.DESCRIPTOR.services_by_name["PostingService"]
RESPONSE_GRACE_S: Final = 1.0
"""Time that calls get to send their responses after the replica has drained."""


class BackgroundTask(Protocol):
    """A background task of a replica, which the node starts and stops with it."""

    def start(self) -> None:
        """Start the task after the replica has started."""

    async def stop(self) -> None:
        """Stop the task before the replica stops."""


async def run_node(config: ClusterConfig, group: int, replica: str, file: Path | None = None) -> None:
    """Run one replica until SIGTERM or SIGINT, then drain it. Raises `EngineStopped` if it ends for any other reason.

    `file` is the path from which `config` was read.
    """
    lifetime = ProcessLifetime()
    lifetime.watch_signals()
    section = replica_config(config, group, replica)
    await serve_node(ReplicaIdentity(config, group, section, config_path=file), lifetime)


async def serve_node(
    replica_identity: ReplicaIdentity, lifetime: ProcessLifetime, *, clock_ns: Callable[[], int] | None = None
) -> None:
    """Run one replica until `lifetime` ends. Raises `EngineStopped`.

    `clock_ns` replaces this machine's clocks (UTC) in tests.
    """
    require_safe_config(replica_identity.config)
    replica_identity = replica_identity._replace(
        security=load_security(replica_identity.config, node_name(replica_identity.group, replica_identity.replica.id)),
        members=GroupAddresses(replica_identity.config, replica_identity.group, replica_identity.replica.id),
    )
    for warning in unprotected_port_warnings(replica_identity.config):
        LOG.warning("%s", warning)
    require_data_present(replica_identity)
    path = Path(replica_identity.replica.folder)
    map_bytes = choose_map_bytes(replica_identity.config.limits.store_map_bytes_max, path)
    if group_config(replica_identity.config, replica_identity.group).splits is not None and not has_data(path):
        deprioritize_process()
    with (
        open_folder(path, folder_identity(replica_identity)) as folder,
        record_fatal_errors(folder),
        record_balance_errors(path),
        watch_certificates(replica_identity.security),
    ):
        machine = await _recover(folder, replica_identity, map_bytes)
        # After a failure the store is not closed, because nothing may be written after a failed sync.
        await _serve(replica_identity, folder, machine, lifetime, clock_ns)
        if isinstance(lifetime.first_failure, BalancesDamaged):  # The last save found it, after the shutdown began.
            raise lifetime.first_failure
        await asyncio.get_running_loop().run_in_executor(None, machine.close)


def _store_limits(replica_identity: ReplicaIdentity, map_bytes: int, cold_storage: ColdStorage | None) -> StoreLimits:
    resident_bytes = replica_identity.config.limits.store_resident_bytes_max
    return StoreLimits(map_bytes_max=map_bytes, resident_bytes_max=resident_bytes, cold_storage=cold_storage)


async def _recover(folder: DataFolder, replica_identity: ReplicaIdentity, map_bytes: int) -> StateMachine:
    """Open and recover the store, log how the recovery went, and check the store against cluster.yml."""
    loop = asyncio.get_running_loop()
    source = group_config(replica_identity.config, replica_identity.group).splits
    cold_storage = open_cold_storage(replica_identity.config, outlasts_outages=False)
    limits = _store_limits(replica_identity, map_bytes, cold_storage)
    machine, recovery = await loop.run_in_executor(
        None, open_state_machine, folder, replica_identity.group, limits, source
    )
    LOG.info(
        recovery.format_summary(), extra={"log_index": recovery.log_index, "seconds": round(recovery.elapsed_s, 3)}
    )
    origin = machine.store.read_origin()
    if source != (origin.lineage[-2] if origin is not None and origin.is_live_copy else None):
        configured_text = "has no `splits`" if source is None else f"has `splits: {source}`"
        problem = (
            f"group {replica_identity.group} {configured_text} in cluster.yml, which does not match how this "
            "replica's data was created"
        )
        alternative = (
            f", or empty {replica_identity.replica.folder}: it has no accounts yet"
            if machine.ledger_state.is_source_copy
            else ""
        )
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{problem}: restore the original setting{alternative}")
    if machine.ledger_state.settings is not None:
        _compare_settings(replica_identity, machine.ledger_state.settings)
    await wait_for_account_count(machine.ledger_state)
    return machine


def _compare_settings(replica_identity: ReplicaIdentity, settings: Settings) -> None:
    """Refuse to start if the stored settings belong to another cluster, or enforce roles that callers could bypass.

    Log a warning for each other difference from cluster.yml. The stored settings take precedence over that file.
    """
    if settings.cluster_id != replica_identity.config.cluster_id:
        message = (
            f"the data folder {replica_identity.replica.folder} belongs to cluster {settings.cluster_id}; "
            "use that cluster's file"
        )
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, message)
    if problem := find_policy_problem(replica_identity.config, settings.roles.policy):
        raise EngineStopped(ExitCode.CONFIG_INVALID, problem)
    for difference in settings_differences(replica_identity.config, settings):
        LOG.warning("%s", difference)


async def _serve(
    replica_identity: ReplicaIdentity,
    folder: DataFolder,
    machine: StateMachine,
    lifetime: ProcessLifetime,
    clock_ns: Callable[[], int] | None,
) -> None:
    """Build and start all components, serve until `lifetime` ends, and shut down in order.

    The servers start before the log, so that a port in use is detected before anything is written.
    """
    snapshots = StoreSnapshots(
        folder,
        folder_identity(replica_identity),
        machine,
        _store_limits(replica_identity, machine.store.map_bytes_max, machine.store.cold_storage),
        replica_identity.config.limits.disk_free_bytes_min,
    )
    disk, clock = TimedDisk(), _make_clock(replica_identity, clock_ns)
    log = make_log(replica_identity, folder, snapshots, lifetime.fail, disk, clock)
    replica = Replica(replica_identity, machine, log, failed=lifetime.fail, clock=clock)
    statements = StatementReader(replica, folder.views)
    rules = CallerRules(
        AccessControl(
            replica_identity.config.cluster_id,
            partial(_applied_roles, replica),
            startup_paths=(DESCRIBE_CLUSTER,),
            build_router_fault=partial(build_owner_fault, replica),
        ),
        CallerLimits(replica_identity.config.limits),
    )
    store_size = StoreSizeWatch(folder.path, machine.store.map_bytes_max)
    mover, exporter = build_history_mover(replica, statements), SnapshotExporter(replica, snapshots)
    calls = CallLimiter(replica_identity.config.limits.calls_max)
    metrics, feed = _make_metrics(replica, statements, disk, rules, store_size, calls, mover), JournalFeed(replica)
    group_clients = PeerGroupClients(replica)
    subscriptions = Subscriptions(EventPublisher(replica, feed, group_clients.client).publish)
    _add_capacity_sources(replica, subscriptions, store_size)
    snapshots.attach(replica.applier, statements, feed)
    replica.applier.on_save.append(statements.wake)
    worker = _make_recovery_worker(replica, group_clients)
    streams = Streams(
        calls,
        replica_identity.config.limits.stream_batches_in_flight_max,
        watch=replica_identity.direct_post_metrics.observer_for("StreamTransfers"),
    )
    posting = PostingServicer(replica, statements, streams)
    admin = AdminServicer(replica, statements, worker.blocking_groups, group_clients.client)
    traces = NodeTracing(
        set_up_tracing(node_name(replica_identity.group, replica_identity.replica.id)),
        log.status,
        lambda: machine.applied_index,
    )
    server, *_ = servers = _make_servers(
        replica,
        posting,
        PeerServicer(
            replica, posting.account_sums, own_group := OwnGroup(replica, statements, posting.post_planned), exporter
        ),
        payments := PaymentHandlers(replica_identity.config.limits, own_group),
        Service(ADMIN_SERVICE, admin),
        build_journal_handlers(replica, feed),
        subscriptions,
        calls,
        rules,
        traces,
    )
    groups = RpcGroupLookup(replica, statements, group_clients, folder.path)
    background_tasks: tuple[BackgroundTask, ...] = (
        _make_reused_id_detector(replica, groups),
        RefusalReporter(replica, groups, worker.drive_now),
        DiskScrubber(replica, feed, folder.path / LOG_FOLDER),
        ReadinessReporter(replica, server),
        DataFolderMonitor(replica, folder.path),
        BalanceErrorMonitor(replica, folder.path),
        EndlessTask(payments.finish_periodically, "finish overdue payments"),
        store_size,
        *(() if mover is None else (mover,)),
        exporter,
        *_make_tracking_tasks(replica, group_clients, snapshots),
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
    await GroupConfigReloader(
        replica_identity.config, replica_identity.config_path, server, replica.update_groups
    ).start()
    await server.mark_ready()
    finish_startup()
    LOG.info("serving", extra={"address": replica_identity.replica.grpc, "seconds": replica.uptime_ms() / 1000})
    await lifetime.wait_for_shutdown()
    LOG.info("stopping: new calls will be refused after another replica takes over leadership")
    await _step_down(replica)
    await server.mark_draining()
    worker.stop()
    await asyncio.gather(*(task.stop() for task in background_tasks))
    replica.stop_admitting()
    await replica.drain()
    streams.end()
    subscriptions.end()
    await asyncio.gather(
        *(endpoint.stop(RESPONSE_GRACE_S) for endpoint in servers), *(endpoint.stop() for endpoint in metrics)
    )
    await replica.stop()
    await traces.close()
    await group_clients.close()
    for reader in (statements, feed):
        await asyncio.get_running_loop().run_in_executor(None, reader.close)


async def _step_down(replica: Replica) -> None:
    """Transfer leadership to another replica before this one stops, waiting only a few seconds."""
    if waits_for := await replica.transfer_leadership():
        LOG.warning(
            "this replica is stopping while still the leader, because it timed out waiting for %s; the group accepts "
            "no writes until a majority of its replicas has elected a new leader",
            waits_for,
        )


def _make_tracking_tasks(
    replica: Replica, group_clients: PeerGroupClients, snapshots: StoreSnapshots
) -> Sequence[BackgroundTask]:
    """Build the background tasks that follow data outside this group.

    A standby follows the backup archive. Any other replica tracks the addresses of other groups and takes part in
    resharding.
    """
    archive = replica.identity.config.standby
    if archive is None or not isinstance(replica.log, ArchiveLog):
        return group_clients, *build_resharding_tasks(replica, group_clients, snapshots=snapshots)
    return [ArchiveFollower(replica, replica.log, parse_archive_path(archive))]


def _make_clock(replica_identity: ReplicaIdentity, clock_ns: Callable[[], int] | None) -> GroupClock:
    replicas = len(group_config(replica_identity.config, replica_identity.group).replicas)
    if clock_ns is not None:
        return GroupClock(clock_ns, replicas=replicas)
    if has_test_clock(replica_identity.config.cluster_id):
        return SingleMachineClock()
    # Only a cluster on one machine follows a large step by itself, because such a machine may be a laptop that slept.
    is_on_one_machine = len(list_hosts(replica_identity.config.groups)) == 1
    return GroupClock(steady_ns=since_boot_ns, replicas=replicas, follows_steps=is_on_one_machine)


def _applied_roles(replica: Replica) -> Roles | None:
    """Return the access roles in the replica's applied settings, or None before there are settings."""
    settings = replica.machine.ledger_state.settings
    return None if settings is None else get_effective_roles(replica.identity.config, settings)


def _add_capacity_sources(replica: Replica, subscriptions: Subscriptions, store: StoreSizeWatch) -> None:
    def measure_store() -> Capacity:
        store_bytes, read_models_bytes, limit_bytes = store.size
        return Capacity("store_bytes", max(store_bytes, read_models_bytes), limit_bytes)

    replica.capacity_sources += (
        subscriptions.measure,
        measure_connections,
        measure_store,
        lambda: Capacity("memory_bytes", read_used_memory_bytes(), max(1, replica.memory_bytes_max)),
    )


def _make_metrics(
    replica: Replica,
    statements: StatementReader,
    disk: TimedDisk,
    rules: CallerRules,
    store_size: StoreSizeWatch,
    calls: CallLimiter,
    mover: HistoryMover | None,
) -> tuple[MetricsServer, ...]:
    """Build the metrics server if cluster.yml gives it an address. Otherwise nothing is counted."""
    address = metrics_address(replica.identity.replica)
    if address is None:
        return ()
    tally = ApplyCounters()
    replica.machine.on_rows.append(tally.add_rows)
    replica.applier.on_apply.append(tally.add_results)
    metrics = NodeMetrics(replica, statements, tally, disk, rules, store_size, calls, mover)
    return (MetricsServer(address, metrics.collect, replica.identity.security),)


def _make_recovery_worker(replica: Replica, group_clients: PeerGroupClients) -> RecoveryWorker:

    def is_idle() -> bool:
        state, has_other_groups = replica.machine.ledger_state, len(replica.identity.config.groups) > 1
        return not (
            replica.is_leader and (state.open_transaction_count or (has_other_groups and state.open_reservation_count))
        )

    worker = RecoveryWorker(
        replica.identity.group,
        build_page_readers(replica),
        group_clients.create_step_sender(),
        is_leader=lambda: replica.is_leader,
        clock_ns=replica.now_ns,
        grace_ns=replica.identity.config.limits.courier_grace_ms * MILLISECOND_NS,
        deadlocks=replica.deadlocks,
        is_missing_cutover=replica.cross_group_pause.is_missing_cutover,
        sleep=IdleSleep(replica.activity, is_idle),
        record_open=DeadlineSuspender(replica).record_open,
    )

    def drive_on(transactions: list[Found]) -> None:
        if replica.is_leader:
            worker.drive_now(map(RecoverableTransaction.from_stored, transactions))

    replica.transaction_waiter.drive = drive_on
    replica.transaction_waiter.list_outages = group_clients.list_outages
    replica.recalls.connect(Connections(group_clients.client, partial(read_for_recall, replica)))
    return worker


def _make_reused_id_detector(replica: Replica, groups: RpcGroupLookup) -> ReusedIdDetector:
    """Build the background task that detects ids under which two groups posted different transfers."""
    replica.reused_ids.report = groups.load()
    group, findings = replica.identity.group, replica.reused_ids
    return ReusedIdDetector(group, replica.list_searched_groups, groups, findings, is_leader=lambda: replica.is_leader)


def _make_servers(
    replica: Replica,
    posting_servicer: PostingServicer,
    peer_servicer: PeerServicer,
    payments: PaymentHandlers,
    admin: Service,
    journal: Handlers,
    subscriptions: Subscriptions,
    calls: CallLimiter,
    rules: CallerRules,
    traces: NodeTracing,
) -> tuple[Server, ReplicaTransportServer, DirectPostListener]:
    replica_identity, wrap = replica.identity, traces.wrap
    posting = Service(POSTING_SERVICE, posting_servicer, RAW_METHODS)
    peer = Service(PEER_SERVICE, peer_servicer, RAW_PEER_METHODS)
    binary_handlers: dict[str, UnaryHandler] = {
        READ_FRAME: ReadFrameHandler(replica, posting_servicer.read_queues, calls),
        POST_TRANSFERS: wrap(POST_TRANSFERS, build_bytes_handler(posting, "PostTransfers")),
        **{path: wrap(path, build_bytes_handler(peer, path.rpartition("/")[2])) for path in PEER_METHODS},
    }
    singles = SinglePostHandler(replica, None)
    short_handlers = {
        POST_TRANSFERS: traces.wrap_short(singles.accept),
        STEP: traces.wrap_short(peer_servicer.steps.accept),
    }
    server_greeting = encode_greeting(replica_identity.config.cluster_id, replica_identity.group)
    wrap_with_check = with_placement_check(replica, wrap)
    binary_handlers |= {
        path: wrap_with_check(path, build_bytes_handler(posting, path.rpartition("/")[2])) for path in READ_METHODS
    }
    services = {
        service.descriptor.full_name: method_handlers(service, calls, wrap_with_check)
        for service in (posting, admin, peer)
    }
    services[ADMIN_SERVICE.full_name] |= journal
    services[POSTING_SERVICE.full_name]["Subscribe"] = subscriptions.handler()
    direct_reads = DirectReads(replica, posting_servicer.read_queues, calls, rules.limits)
    services[POSTING_SERVICE.full_name]["StreamReads"] = direct_reads.handler()
    services[POSTING_SERVICE.full_name] |= {
        name: grpc.unary_unary_rpc_method_handler(wrap_unary_handler(handler, calls))
        for name, handler in payments.handlers().items()
    }
    server = make_server(replica_identity.replica.grpc, services, replica_identity.security, rules)
    payments.connect(index_by_rpc(services), index_by_rpc(server.services))
    direct_reads.secured_handlers = secured_handlers = server.services[POSTING_SERVICE.full_name]
    return (
        server,
        ReplicaTransportServer(
            replica_identity.replica.link,
            server_greeting,
            binary_handlers,
            calls,
            replica_identity.security,
            short_handlers,
        ),
        DirectPostListener(replica, secured_handlers["StreamTransfers"], secured_handlers["StreamReads"]),
    )


# The group clock of a test cluster, whose time a test can advance (`engine.host.clock_offset`).


class SingleMachineClock(GroupClock):
    """A group clock that follows every jump of the wall clock, which all replicas on one machine share."""

    def __init__(self) -> None:
        super().__init__(time.time_ns, steady_ns=since_boot_ns)
        self.can_share = False

    def stamp_ns(self, remote_ns: int = 0, /) -> int:
        """Return the later of the wall clock and `remote_ns`, unless `remote_ns` is too far ahead."""
        now_ns = time.time_ns()
        return remote_ns if now_ns < remote_ns <= now_ns + REMOTE_TIME_AHEAD_NS_MAX else now_ns

    def synchronize(self, last_record_ns: int, *, leads: bool) -> None:
        """Compare no clocks, because peer readings from before a jump would make this clock look wrong."""
        self._finish_joining()
