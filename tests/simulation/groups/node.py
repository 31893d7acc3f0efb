"""Simulated nodes and routers, which wire up the production objects as real processes do, but without gRPC."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, cast

from engine.access.caller_limits import CallerLimits
from engine.access.owner_directory import OwnerDirectory, OwnerNumbers
from engine.config import ClusterConfig, group_config, replica_config
from engine.core.formats.records import Words
from engine.core.reshard_history import list_group_lineage
from engine.exit_codes import EngineStopped
from engine.payments.handlers import PaymentHandlers
from engine.peer.v1 import peer_service_pb2
from engine.replication.interface import ReplicatedLog
from engine.replication.new_group_log import NewGroupLog
from engine.rpc.grpc.server import (
    CallLimiter,
    HandlerDecorator,
    Service,
    deadline_s,
    method_handlers,
    wrap_unary_handler,
)
from engine.rpc.read_batches.queue import await_read
from engine.rpc.streams import Streams
from engine.rpc.tcp_transport.frames import POST_TRANSFERS, STEP
from engine.service.api.admin import AdminServicer
from engine.service.api.direct_reads import DirectReads
from engine.service.api.journal import build_journal_handlers
from engine.service.api.peers import RAW_PEER_METHODS, PeerServicer
from engine.service.api.post_requests import SinglePostHandler
from engine.service.api.posting import RAW_METHODS, PostingServicer
from engine.service.api.step_requests import StepRequestHandler
from engine.service.callers import with_placement_check
from engine.service.clocks.clock import GroupClock
from engine.service.cross_group.recovery.group_clients import PeerGroupClients
from engine.service.cross_group.recovery.worker import RecoveryWorker
from engine.service.node import _make_recovery_worker
from engine.service.payments.own_group import OwnGroup
from engine.service.replica import Replica
from engine.service.replica_identity import ReplicaIdentity
from engine.service.resharding.cutover_driver import CutoverDriver
from engine.service.resharding.journal_copy import SourceJournalPage
from engine.service.resharding.peer_clients import build_resharding_tasks
from engine.service.resharding.source_snapshot import SnapshotExporter
from engine.service.snapshots import StoreSnapshots
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import DataFolder, FolderIdentity, open_folder
from engine.storage.ids.index import IdIndexLimits
from engine.storage.journal.pages import JournalCopyCursor as Saved
from engine.storage.journal.pages import open_page
from engine.storage.recovery import StoreLimits, open_state_machine
from postingengine.v1 import admin_service_pb2, posting_service_pb2
from router.admin.administration import AdminHandlers
from router.annotations import AnnotationRouter
from router.directory import ClusterDirectory
from router.payments import RoutedGroups
from router.post_handlers import PostHandlers
from router.reading.reads import ReadHandlers
from router.reading.search import SearchHandlers
from router.request_context import build_handlers
from router.results import DerivedReads
from router.split.buckets import BucketManager
from router.split.splitting import AccountSplitter
from router.subscriptions import keep_place
from tests.simulation.groups.process import Process
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.groups.wire import Endpoint, Handler, Wire, offer_first

DIRECT_READ_PREFIX = "direct/"
"""Precedes the name of an RPC for a read that a client sends directly to a leader."""
STORE = StoreLimits(
    map_bytes_max=64 << 20,
    checkpoint_journal_bytes=8 << 10,
    recent_rows=64,
    ids=IdIndexLimits(newest_entries=1 << 13, filter_keys=1 << 12),
)
"""Small store limits, so that restarts encounter checkpoints and reads reach the stored journal."""


class SimulatedReplica(Replica):
    """A replica that never checks its free disk space, because that check needs a thread."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.maintenance._measure_space = self._measure_space

    async def _measure_space(self) -> None:
        """Skip the disk space measurement."""


class NoStatements:
    """A stub for nodes that run without read models."""

    def __init__(self, replica: Replica, folder: Path) -> None:
        """Accept and ignore the arguments of `engine.service.reading.statements.StatementReader`."""

    def lag(self) -> int:
        return 0


class Node:
    """A simulated replica, whose data survives process restarts."""

    statements: Callable[[Replica, Path], Any] = NoStatements
    serves_short_calls = False
    shares_time = False
    """Whether the node exchanges clock readings, as real nodes do. Otherwise it follows its wall clock at once."""
    serves_journal = False
    """Whether backups and new groups read the journal through its RPCs. Otherwise a new group reads `journals`."""

    def __init__(
        self, config: ClusterConfig, group: int, name: str, folder: Path, wire: Wire, log: Callable[[Node], Any]
    ) -> None:
        """Create the node. `log` builds the replicated log inside each new process."""
        self.place = ReplicaIdentity(config, group, replica_config(config, group, name))
        self.group, self.name, self.folder, self.wire = group, name, folder, wire
        self.loop = wire.loop
        self.skew_s = 0.0
        self.process: Process | None = None
        self.replica: SimulatedReplica | None = None
        self.failed: Callable[[Node, EngineStopped], None] = lambda node, stopped: None
        self.on_end: Callable[[Node], None] = lambda node: None
        self._make_log = log
        self._close: Callable[[], None] = lambda: None
        self.journals: Sequence[Node] = ()
        """For a new group, the replicas of the source group whose journal it copies."""
        self.takes = True
        """Whether the node starts its cutover as soon as possible, instead of waiting for `take`."""
        self.take: Callable[[], None] = lambda: None

    @property
    def address(self) -> str:
        return self.place.replica.grpc

    @property
    def alive(self) -> bool:
        return self.process is not None

    @property
    def leads(self) -> bool:
        return self.replica is not None and self.replica.is_leader

    def clock_ns(self) -> int:
        """Return the node's wall clock, which includes its skew."""
        return BEGIN_NS + int((self.loop.time() + self.skew_s) * 1e9)

    def _read_steady_ns(self) -> int:
        """Return the node's monotonic clock, which has another origin in each group."""
        return int((self.loop.time() + 1000 * (self.group + 1)) * 1e9)

    def _build_clock(self) -> GroupClock:
        return GroupClock(self.clock_ns, steady_ns=self._read_steady_ns if self.shares_time else None)

    async def start(self) -> None:
        """Start a new process, which recovers the node's data and begins serving."""
        process = self.process = Process(self.address, self.loop)
        await process.spawn(self._run(process))

    async def _run(self, process: Process) -> None:
        folder = open_folder(self.folder, FolderIdentity(self.place.config.cluster_id, self.group, self.name))
        self._close = folder.close
        source = group_config(self.place.config, self.group).splits
        machine, _ = open_state_machine(folder, self.group, STORE, source)
        self._close = lambda: (machine.abandon(), folder.close())  # type: ignore[func-returns-value]
        clock = self.clock = self._build_clock()
        snapshots = self.snapshots = self._open_snapshots(folder, machine)
        log = cast(ReplicatedLog, self._make_log(self))
        log = log if source is None else NewGroupLog(log, self.group)
        replica = SimulatedReplica(
            self.place, machine, log, failed=lambda stopped: self.failed(self, stopped), clock=clock
        )

        def watch(rows: Words) -> None:
            process.rows = rows

        machine.on_rows.append(watch)
        neighbours = self.group_clients = PeerGroupClients(replica)
        worker = _make_recovery_worker(replica, neighbours)
        statements, feed = self.statements(replica, folder.views), JournalFeed(replica) if self.serves_journal else None
        exporter = None
        if snapshots is not None:
            snapshots.attach(replica.applier, statements, feed)
            exporter = SnapshotExporter(replica, snapshots)
            exporter.start()
        handlers = _handlers(replica, worker, neighbours, statements, feed, exporter)
        if self.serves_short_calls:
            calls = CallLimiter(self.place.config.limits.calls_max)
            singles = SinglePostHandler(replica, None)
            for method, accept in ((POST_TRANSFERS, singles.accept), (STEP, StepRequestHandler(replica).accept)):
                handlers[method] = offer_first(accept, handlers[method], calls)
        self.wire.endpoints[self.address] = Endpoint(process, handlers)
        self.replica = replica
        await replica.start()
        worker.start()
        for task in self._build_tasks(worker, statements):
            if isinstance(task, CutoverDriver) and not self.takes:
                self.take = task.start
            else:
                task.start()

    def _open_snapshots(self, folder: DataFolder, machine: StateMachine) -> StoreSnapshots | None:
        """Return the snapshots of the store, or None if no log is trimmed and new groups copy the whole journal."""
        return None

    def _build_tasks(self, worker: RecoveryWorker, statements: Any) -> Sequence[Any]:
        """Return the background tasks of the running replica."""
        read_journal = None if self.serves_journal else self._read_journal
        return build_resharding_tasks(self.replica, self.group_clients, read_journal, self.snapshots)

    async def _read_journal(self, place: Saved) -> SourceJournalPage | None:
        """Read the next page of the source group's journal."""
        await asyncio.sleep(0.005)
        replicas = [one.replica for one in self.journals if one.replica is not None]
        if not replicas:
            return None
        machine = replicas[place.log_index % len(replicas)].machine
        if machine.ledger_state.is_source_copy:
            return None
        machine.save()  # A real replica saves within milliseconds while its journal is being copied.
        settings = machine.ledger_state.settings
        path = () if place.log_index or settings is None else list_group_lineage(settings.cuts, self.journals[0].group)
        with open_page(machine.store.journal, place, 1 << 20) as page:
            return SourceJournalPage(b"".join(page.blocks), page.saved_log_index, path, page.saved_position)

    def crash(self) -> None:
        """Kill the process. The log must redeliver any records that were not saved."""
        process, self.process, self.replica = self.process, None, None
        if process is not None:
            process.end()
            self.on_end(self)
            self._close()
            self._close = lambda: None


class RouterNode:
    """A simulated router, which keeps no state across process restarts."""

    serves_short_calls = False

    def __init__(self, name: str, config: ClusterConfig, wire: Wire) -> None:
        """Create the router with its cluster.yml, which may be outdated."""
        self.name, self.config, self.wire = name, config, wire
        self.process: Process | None = None
        self.posting: PostHandlers | None = None
        self.calls = CallLimiter(config.limits.calls_max)

    @property
    def alive(self) -> bool:
        return self.process is not None

    async def start(self) -> None:
        """Start a new process, which knows only its configuration."""
        process = self.process = Process(self.name, self.wire.loop)
        await process.spawn(self._run(process))

    async def _run(self, process: Process) -> None:
        directory = ClusterDirectory(self.config)
        buckets = BucketManager(directory)
        posting = self.posting = PostHandlers(directory, self.config.limits, buckets)
        if not self.serves_short_calls:  # Gathering reads the real clock, so a seed would not repeat its run.
            cast(Any, posting.gatherer)._serve = lambda call: call.post_alone(is_repeat=False)
        self.calls = CallLimiter(self.config.limits.calls_max)
        reading = ReadHandlers(directory, self.config.limits, buckets)
        splitting = AccountSplitter(directory, self.config.limits, buckets).handlers()
        searches = SearchHandlers(directory, self.config.limits, reading)
        finding = searches.handlers()
        served = AdminHandlers(directory, self.config.limits).handlers() | finding | reading.handlers() | splitting
        served |= build_handlers({"KeepPlace": partial(keep_place, directory, reading)}, self.config.limits, directory)
        served["AnnotateTransfers"] = AnnotationRouter(directory, self.config.limits, reading).serve
        derived_reads = DerivedReads(served, directory, self.config.limits)
        searches.owners = self.owners = OwnerDirectory(derived_reads.read, OwnerNumbers())
        served |= derived_reads.handlers()
        posting.add_balances = derived_reads.add_balances
        self.groups = RoutedGroups(directory, posting)
        served |= (payments := PaymentHandlers(self.config.limits, self.groups)).handlers()
        handlers: dict[str, Handler] = {
            name: wrap_unary_handler(handler, self.calls)
            for name, handler in {"PostTransfers": posting.post_transfers, **served}.items()
        }
        payments.connect(handlers, handlers)
        self.wire.endpoints[self.name] = Endpoint(process, handlers)
        asyncio.get_running_loop().create_task(directory.refresh_periodically())
        asyncio.get_running_loop().create_task(payments.finish_periodically())

    def crash(self) -> None:
        """Kill the router's process immediately."""
        process, self.process = self.process, None
        if process is not None:
            process.end()


def _handlers(
    replica: Replica,
    worker: RecoveryWorker,
    neighbours: PeerGroupClients,
    statements: Any,
    feed: JournalFeed | None,
    exporter: SnapshotExporter | None,
) -> dict[str, Handler]:
    """Return the node's real RPC handlers, keyed by full method name."""
    calls = CallLimiter(replica.identity.config.limits.calls_max)
    streams = Streams(calls, replica.identity.config.limits.stream_batches_in_flight_max)
    posting = PostingServicer(replica, statements, streams)
    admin_service = _named(admin_service_pb2, "AdminService")
    peers = PeerServicer(replica, posting.account_sums, OwnGroup(replica, statements, posting.PostTransfers), exporter)
    services = [
        Service(_named(posting_service_pb2, "PostingService"), posting, RAW_METHODS),
        Service(admin_service, AdminServicer(replica, statements, worker.blocking_groups, neighbours.client)),
        Service(_named(peer_service_pb2, "PeerService"), peers, RAW_PEER_METHODS),
    ]
    # Without a feed, the servicer can still send the key ring.
    journal_handlers = build_journal_handlers(replica, cast(JournalFeed, feed))
    found = {f"/{admin_service.full_name}/{name}": handler.unary_unary for name, handler in journal_handlers.items()}
    for service in services:
        for name, handler in _served(service, calls, with_placement_check(replica, lambda _, read: read)).items():
            if handler.unary_unary is not None:
                found[f"/{service.descriptor.full_name}/{name}"] = handler.unary_unary
    direct_reads = DirectReads(replica, posting.read_queues, calls, CallerLimits(replica.identity.config.limits))
    for rpc in posting.read_queues:
        found[DIRECT_READ_PREFIX + rpc] = wrap_unary_handler(partial(_read_directly, direct_reads, rpc), calls)
    return found


async def _read_directly(direct_reads: DirectReads, rpc: str, request: bytes, context: Any) -> bytes:
    return await await_read(request, deadline_s(context, 0.0), (), None, partial(direct_reads.submit, rpc))


def _served(service: Service, calls: CallLimiter, wrap: HandlerDecorator) -> dict[str, Any]:
    """Return the handlers for the methods that a service implements, which may be fewer than the API defines."""
    return cast(dict[str, Any], method_handlers(service, calls, wrap))


def _named(module: Any, name: str) -> Any:
    return module.DESCRIPTOR.services_by_name[name]
