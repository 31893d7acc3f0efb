"""The node: one replica of one group as a process, from its data folder to its gRPC server."""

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

# Callers who post to a leader itself, by links as routers have them: a lone post is spared a process and two wake-ups.
#
# Only while this replica leads, and its group has all accounts of the cluster: it places nothing. Whoever should go
# elsewhere is not greeted; whoever is here when that ends gets the answers that are due, and goes on through a router.
# So does whoever is here when a new group takes accounts over: each post tells by which placement it came.


class CallersOfLeader:
    """The links of one replica, where the cluster's file has an address for them."""

    def __init__(self, replica: Replica, handler: Handler) -> None:
        """`handler`: gRPC's of StreamTransfers, which knows its callers."""
        self._replica, place = replica, replica.place
        self._links = ClientLinks(
            place.replica.callers, place.config.cluster_id, handler, place.security, self._may_serve, AT_LEADER
        )
        replica.log.on_role_change(self._role_changed)

    async def start(self) -> None:
        """Listen; raises `EngineStopped` (ADDRESS_IN_USE)."""
        await self._links.start()

    async def stop(self, grace_s: float) -> None:
        """Listen no more."""
        await self._links.stop(grace_s)

    def _may_serve(self) -> bool:
        settings = self._replica.machine.book.settings
        return self._replica.is_leader and settings is not None and owns_all(settings, self._replica.place.group)

    def _role_changed(self, role: Role, _: int) -> None:
        if role is not Role.LEADER:
            self._links.leave()


# Tells health checks how a replica stands in its group: whether it has what the others have, before which none of them
# should be stopped, and whether it leads them, which makes it the last one to restart.

LOOK_EVERY_S: Final = 0.5
BEHIND_S_MAX: Final = 3.0
"""A replica is behind if it has not applied what its leader had committed so long ago, or hears of none."""


def needed_in(status: LogStatus, settled_index: int) -> set[str]:
    """Return the voters without each of which a leader's group would stop: it goes by whom the leader hears, and who
    has all up to an index, whoever else may answer callers. Groups of one or two never do without any."""
    voters = [one for one in status.peers if one.replica in status.voters]
    able = {one.replica for one in voters if one.heard_s <= HEARD_S_MAX and one.match_index >= settled_index}
    is_short = len(voters) > 2 and 2 * (len(able) - 1) <= len(voters)
    return able if status.role is Role.LEADER and is_short else set()


class Standing:
    """One per replica. On the event loop's thread."""

    def __init__(self, replica: Replica, server: Server) -> None:
        """Tell the checks of `server`."""
        self._replica, self._server = replica, server
        self._state = Freshness(asyncio.get_running_loop().time)
        self._committed = deque([0], maxlen=round(BEHIND_S_MAX / LOOK_EVERY_S))
        """At the last looks."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to tell."""
        self._task = begun(self._run(), "telling health checks how the replica stands")

    async def stop(self) -> None:
        """End."""
        await ended(self._task)

    async def _run(self) -> None:
        told: dict[str, bool] = {}
        while True:
            status = self._replica.log.status()
            self._committed.append(status.commit_index)
            needed = needed_in(status, self._committed[0])
            now = {CAUGHT_UP: self._has_caught_up(), LEADS: status.role is Role.LEADER}
            now |= {NEEDS + one.replica: one.replica in needed for one in status.peers}
            for name, holds in now.items():
                if told.get(name) != holds:
                    await self._server.tell(name, holds=holds)
            told = now
            await asyncio.sleep(LOOK_EVERY_S)

    def _has_caught_up(self) -> bool:
        """Whether this replica could take over: the log alone answers nobody."""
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
"""After draining, calls get so long to send their answers."""


class Beside(Protocol):
    """What a replica does beside answering calls and applying its log."""

    def start(self) -> None:
        """Begin, once the replica runs."""

    async def stop(self) -> None:
        """End, before it does."""


async def run_node(
    config: ClusterConfig, group: int, replica: str, caller_figures: CallerFigures, file: Path | None = None
) -> None:
    """Run one replica until SIGTERM or SIGINT, then drain; raises `EngineStopped` with what else ended it.

    file: where `config` was read.
    """
    lifetime = Lifetime()
    lifetime.watch_signals()
    section = replica_config(config, group, replica)
    await serve_node(Place(config, group, section, caller_figures=caller_figures, file=file), lifetime)


async def serve_node(place: Place, lifetime: Lifetime, *, clock_ns: Callable[[], int] | None = None) -> None:
    """Run one replica until its lifetime is over; raises `EngineStopped`.

    `clock_ns` stands in for this machine's clocks (UTC).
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
        # A failure leaves the store as it is: the next start finds it there, and nothing is written past a failed sync.
        await _serve(place, folder, machine, lifetime, clock_ns)
        await asyncio.get_running_loop().run_in_executor(None, machine.close)


def _store_limits(place: Place) -> StoreLimits:
    limits = place.config.limits
    return StoreLimits(map_bytes_max=limits.store_map_bytes_max, resident_bytes_max=limits.store_resident_bytes_max)


async def _recover(folder: DataFolder, place: Place) -> StateMachine:
    """Open the store; what was recovered, from where and in how long, goes into the log."""
    loop = asyncio.get_running_loop()
    source = group_config(place.config, place.group).splits
    machine, recovered = await loop.run_in_executor(
        None, open_state_machine, folder, place.group, _store_limits(place), source
    )
    LOG.info(recovered.sentence(), extra={"log_index": recovered.log_index, "seconds": round(recovered.elapsed_s, 3)})
    begun = machine.store.begun()
    if source != (begun.path[-2] if begun is not None and begun.copies else None):
        said = "has no `splits`" if source is None else f"has `splits: {source}`"
        words = f"the file's section of group {place.group} {said}, which is not how this replica's data began"
        mend = f", or empty {place.replica.folder}: it has no accounts yet" if machine.book.is_copied else ""
        raise EngineStopped(ExitCode.CONFIG_INVALID, f"{words}: write it as it was{mend}")
    if machine.book.settings is not None:
        _compare_settings(place, machine)
    await counted(machine.book)
    return machine


def _compare_settings(place: Place, machine: StateMachine) -> None:
    """Refuse another cluster's data; report every other difference of the file, and obey the log."""
    settings = machine.book.settings
    if settings is None:
        return
    if settings.cluster_id != place.config.cluster_id:
        message = f"the data folder {place.replica.folder} belongs to cluster {settings.cluster_id}; name its own file"
        raise EngineStopped(ExitCode.CLUSTER_MISMATCH, message)
    for difference in settings_differences(place.config, settings):
        LOG.warning("%s", difference)


async def _serve(
    place: Place, folder: DataFolder, machine: StateMachine, lifetime: Lifetime, clock_ns: Callable[[], int] | None
) -> None:
    """Listen, then start the log: a port in use is found before anything is written."""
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
    neighbours = Neighbours(replica)
    worker = _make_recovery_worker(replica, neighbours)
    calls = Calls(place.config.limits.calls_max)
    streams = Streams(calls, place.config.limits.stream_batches_in_flight_max, watch=place.caller_figures.watch)
    posting = PostingServicer(replica, statements, streams)
    administers = AdminServicer(replica, statements, worker.waited_for, neighbours.client)
    traces = Traces(tracing_of(node_name(place.group, place.replica.id)), log.status, lambda: machine.applied_index)
    administration = administers, JournalServicer(replica, feed)
    server, *_ = servers = _make_servers(replica, posting, administration, subscriptions, calls, rules, traces.wrap)
    groups = ReachedGroups(replica, statements, neighbours, folder.path)
    beside: tuple[Beside, ...] = (
        *_seekers(replica, groups, worker),
        Rereading(replica, feed, folder.path / LOG_FOLDER),
        Standing(replica, server),
        FolderWatch(replica, folder.path),
        store_size,
        *_followers(replica, neighbours),
    )
    for one in servers:
        await one.start()
    for exposed in metrics:
        await exposed.start()
    statements.resume()
    await replica.start()
    worker.start()
    for one_beside in beside:
        one_beside.start()
    await NewGroups(place.config, place.file, server, replica.know_groups).start()
    await server.ready()
    settle_memory()
    LOG.info("serving", extra={"address": place.replica.grpc, "seconds": replica.uptime_ms() / 1000})
    await lifetime.over()
    LOG.info("stopping: once another replica leads, no new calls are admitted")
    await _step_down(replica)
    await server.leave()
    worker.stop()
    await asyncio.gather(*(one.stop() for one in beside))
    replica.refuse()
    await replica.drain()
    streams.end()
    subscriptions.end()
    await asyncio.gather(*(one.stop(ANSWER_GRACE_S) for one in servers), *(one.stop() for one in metrics))
    await replica.stop()
    await traces.close()
    await neighbours.close()
    for reader in (statements, feed):
        await asyncio.get_running_loop().run_in_executor(None, reader.close)


async def _step_down(replica: Replica) -> None:
    """Let another replica lead before this one stops; not for long."""
    if waits_for := await replica.hand_over():
        LOG.warning("this replica stops while it leads, as it waited in vain for %s", waits_for)


def _seekers(replica: Replica, groups: ReachedGroups, worker: RecoveryWorker) -> Sequence[Beside]:
    """Return what asks other groups for ids that they know, too."""
    return _make_reused_ids(replica, groups), Refusals(replica, groups, worker.drive_now)


def _followers(replica: Replica, neighbours: Neighbours) -> Sequence[Beside]:
    """Follow an archive where the cluster's file says so; else the groups around, and the one that is to be split."""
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
    """Return the roles that a replica has applied; before its first record there are none, and nothing to read."""
    settings = replica.machine.book.settings
    return Roles() if settings is None else settings.roles


def _make_metrics(
    replica: Replica, statements: Statements, disk: TimedDisk, rules: CallerRules, store_size: StoreSizeWatch
) -> tuple[MetricsServer, ...]:
    """Serve metrics where the file says so; without it nothing is counted."""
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
            worker.drive_now(OpenChain(one.position, one.deadline_ns, one.logged) for one in found)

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
    place = replica.place
    posting = Service(POSTING_SERVICE, posts, RAW_METHODS)
    admin, journal = Service(ADMIN_SERVICE, administers[0]), Service(ADMIN_SERVICE, administers[1], RAW_JOURNAL)
    peer = Service(PEER_SERVICE, PeerServicer(replica))
    linked = {
        POST_TRANSFERS: wrap(POST_TRANSFERS, behaviour_of(posting, "PostTransfers")),
        STEP: wrap(STEP, behaviour_of(peer, "Step")),
    }
    greets_with = greeting(place.config.cluster_id, place.group)
    wrapped = by_placement(replica, wrap)
    linked |= {path: wrapped(path, behaviour_of(posting, path.rpartition("/")[2])) for path in READS}
    services = {one.descriptor.full_name: method_handlers(one, calls, wrapped) for one in (posting, admin, peer)}
    services[ADMIN_SERVICE.full_name] |= method_handlers(journal, calls)
    services[POSTING_SERVICE.full_name]["Subscribe"] = subscriptions.handler()
    server = make_server(place.replica.grpc, services, place.security, rules)
    return (
        server,
        LinkServer(place.replica.link, greets_with, linked, calls, place.security),
        CallersOfLeader(replica, server.services[POSTING_SERVICE.full_name]["StreamTransfers"]),
    )
