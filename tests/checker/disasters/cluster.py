"""A cluster in virtual time with real Raft logs and real clock code, whose machines can fail in every `Damage`."""

import asyncio
import contextlib
import random
import shutil
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

from msgspec.structs import replace

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.bounds import LOG_RECORD_BYTES_MAX
from engine.core.formats.log_record import decode_log_record
from engine.replication.new_group_log import NewGroupSnapshotStore
from engine.replication.raft.identity import IDENTITY_FILE, DiskFiles, decode_identity, make_replacement
from engine.replication.raft.log import RaftLog
from engine.replication.wal.recovery import open_segmented_log
from engine.service.backups.restore import create_logs
from engine.service.replica_identity import LOG_FOLDER
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.environment import DATA_FILE
from engine.storage.folder import STORE_FOLDER, DataFolder, FolderIdentity, reassign_folder
from engine.storage.ids.index import IdIndexLimits
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.store import Store
from tests.checker.caller import raise_first_error
from tests.checker.disasters.commands import damage_file
from tests.checker.disasters.disks import tear_next_save
from tests.checker.disasters.events import Damage
from tests.checker.disasters.machines import Machine, MachineGroup, PausingLoop
from tests.checker.disasters.nodes import MachineNode, RealSnapshotFiles
from tests.checker.lifecycle.cold_history import add_cold_storage, fetch_without_threads
from tests.checker.lifecycle.deployment import LARGE_ROWS
from tests.checker.patches import VIEW_ROWS, cheap_processes, deterministic
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, Layout, config_of
from tests.simulation.disk import Crash
from tests.simulation.groups import raft_group
from tests.simulation.groups.node import STORE, RouterNode
from tests.simulation.groups.process import CURRENT, own_tasks
from tests.simulation.groups.scenario import _end, _folder, _product
from tests.simulation.groups.wire import CLIENTS, Weather, Wire
from tests.support.router.split_cluster import _start_background_work
from tests.support.storage.crash_images import Image

REPLICA_NAMES: Final = "abc"
GROUPS_MAX: Final = 5
SEGMENT_BYTES: Final = 1 << 18
LARGE_SEGMENT_BYTES: Final = LOG_RECORD_BYTES_MAX + (16 << 10)
WAIT_S_MAX: Final = 60.0
TRAP_DELAY_S: Final = 0.01
"""The time in which a trapped leader syncs its record."""
INSTALL_FAILURE_CHANCE: Final = 0.15
"""The chance that a machine loses power directly before, and again directly after, it installs a snapshot."""
REBOOT_S: Final = 0.2


class Shape(NamedTuple):
    """The cluster that a history needs."""

    layout: Layout
    sizes: tuple[int, ...]
    """The number of replicas of each group."""
    has_cold_history: bool
    follows_steps: bool
    """Whether the replicas follow a step on which all clocks agree, as they do in a cluster on one host."""
    runs_all_tasks: bool
    is_large: bool
    """Whether the history has requests of the largest size."""
    has_cold_damage: bool = False
    """Whether cold objects get damaged. Archives then copy cold history, so that `repair-cold` has work."""

    @property
    def segment_bytes(self) -> int:
        return LARGE_SEGMENT_BYTES if self.is_large else SEGMENT_BYTES


class DisasterCluster(Cluster):
    """The machines, replicas and routers of one run. A recovery replaces the servers, and keeps the machines."""

    loop: PausingLoop

    def __init__(self, seed: int, loop: PausingLoop, folder: Path, shape: Shape) -> None:
        """Build the servers without starting them."""
        self.rng, self.loop, self.folder, self.shape = random.Random(seed), loop, folder, shape
        self.wire, self.raised, self.ids_sent_as_router = Wire(loop, self.rng), [], set()
        self.machines = {f"{group}{name}": Machine(loop, self.rng) for group in range(GROUPS_MAX) for name in "abc"}
        self.on_record: list[Callable[..., None]] = []
        """Each callback receives the node, the record and its journal rows, whenever a replica applies a record."""
        self.standby_nodes = list[MachineNode]()
        self.cold_damage = contextlib.ExitStack()
        """Closing this stack restores the damaged cold objects from copies."""
        self._restarts = list[asyncio.Task[None]]()
        self._nodes_by_process = dict[object, MachineNode]()
        config = config_of(shape.layout)
        config = add_cold_storage(config, folder) if shape.has_cold_history else config
        groups = tuple(replace(group, replicas=self._list_replicas(group.group)) for group in config.groups)
        self._build_servers(replace(config, groups=groups))
        loop.set_exception_handler(self._callback_raised)

    def _list_replicas(self, group: int, count: int = 0) -> tuple[ReplicaConfig, ...]:
        return tuple(
            ReplicaConfig(id=name, peer=f"peer-{group}{name}:1", grpc=f"node-{group}{name}:1", folder="")
            for name in REPLICA_NAMES[: count or self.shape.sizes[group % len(self.shape.sizes)]]
        )

    def _build_servers(self, config: ClusterConfig) -> None:
        self.config, self.nodes, self.logs = config, list[MachineNode](), list[MachineGroup]()
        self.routers = [RouterNode(name, config, self.wire) for name in (ROUTER, OTHER_ROUTER)]
        self.damages: dict[MachineNode, set[Damage]] = {}
        self.destroyed = set[MachineNode]()
        self.traps, self._victims = dict[int, Damage](), dict[int, MachineNode]()
        self._power_cut: tuple[Sequence[MachineNode], int] = (), 0
        """The machines that are about to lose power, and the number of records that they apply first."""
        for group in config.groups:
            self._build_group(group)

    def _build_group(self, group: GroupConfig) -> None:
        log = MachineGroup(group.group, [replica.id for replica in group.replicas], self.loop, self.rng)
        limits = self.config.limits
        log.settings = log.settings.with_election_timeout(limits.election_timeout_ms / 1000)._replace(
            retained_bytes_min=limits.log_retained_bytes_min, retained_bytes_max=limits.log_retained_bytes_max
        )
        log.failed = self.note_error
        self.logs.append(log)
        for name in log.members:
            folder = self.folder / self.config.cluster_id / f"{group.group}{name}"
            node = MachineNode(self.config, group.group, name, folder, self.wire, self._log_of)
            node.machine, node.failed, node.on_end = self.machines[node.machine_name], self._stopped, self._ended
            node.follows_steps, node.runs_all_tasks = self.shape.follows_steps, self.shape.runs_all_tasks
            node.store_limits, node.on_install = self.store_limits, self._interrupt_installation
            self.nodes.append(node)
            self.damages[node] = set()

    @property
    def places(self) -> dict[int, Any]:
        return dict(enumerate((*self.nodes, *self.routers, *self.standby_nodes)))

    @property
    def group_count(self) -> int:
        return len(self.logs)

    @property
    def store_limits(self) -> StoreLimits:
        limits = STORE._replace(cold_storage=open_cold_storage(self.config))
        large_ids = IdIndexLimits(newest_entries=LARGE_ROWS, filter_keys=LARGE_ROWS)
        return limits._replace(map_bytes_max=1 << 30, ids=large_ids) if self.shape.is_large else limits

    @property
    def new(self) -> list[MachineNode]:
        """The replicas that have not taken over their accounts yet."""
        return [node for node in self.nodes if node.replica and node.replica.machine.ledger_state.is_source_copy]

    @property
    def lost_groups(self) -> set[int]:
        return {node.group for node in self.destroyed}

    def now_ns(self) -> int:
        return self.loop.read_true_ns()

    # Callbacks of the servers.

    def open_store(self, folder: DataFolder, group: int, _limits: object = None, source: int | None = None) -> Any:
        """Open a replica's store with this cluster's cold storage."""
        return open_state_machine(folder, group, self.store_limits, source)

    def _log_of(self, node: MachineNode) -> RaftLog:
        self._nodes_by_process[node.process] = node
        host = {"now": self._read_steady_s, "wall_ns": node.machine.read_wall_ns, "clock": node.clock}
        stop_process = partial(self._stopped, node)
        is_added = node.snapshots is not None and self.config.groups[node.group].splits is not None
        snapshots = NewGroupSnapshotStore(node.snapshots, node.group) if is_added else node.snapshots
        log = self.logs[node.group].make(
            node.name, self.config.cluster_id, stop_process, snapshots, segment_bytes=self.shape.segment_bytes, **host
        )
        log.propose = partial(self._propose, node, log.propose)
        return log

    def _read_steady_s(self) -> float:
        """Return the running process's monotonic time. All logs share this method, because PySyncObj has one clock."""
        node = self._nodes_by_process.get(CURRENT.get())
        return self.loop.time() if node is None else node.machine.read_steady_s()

    def _propose(self, node: MachineNode, propose: Callable[..., Any], record: bytes, *arguments: Any, **options: Any):
        if node.group in self.traps and len(decode_log_record(record).rows):
            self.harm([node], Damage.ISOLATE)
            spring = partial(self._spring_trap, node, self.traps.pop(node.group))
            self._call_later(TRAP_DELAY_S, spring)
        return propose(record, *arguments, **options)

    def _call_later(self, delay_s: float, callback: Callable[..., object], *arguments: object) -> None:
        """Run a callback outside of all processes."""
        self.logs[0].network.loop.call_later(delay_s, callback, *arguments)

    def _interrupt_installation(self, node: MachineNode) -> None:
        if self.rng.random() < INSTALL_FAILURE_CHANCE:
            self._call_later(0.0, self._reboot, node, node.process)

    def _reboot(self, node: MachineNode, process: Any) -> None:
        async def restart() -> None:
            await asyncio.sleep(REBOOT_S)
            if self.damages.get(node) == set() and node not in self.destroyed and not node.alive:
                await node.start()

        if process.alive:
            self._lose_power(node)
            self._restarts.append(task := asyncio.create_task(restart()))
            task.add_done_callback(lambda _: task.cancelled() or self.note_error(task.exception()))

    def _spring_trap(self, node: MachineNode, damage: Damage) -> None:
        if Damage.ISOLATE in self.damages.get(node, ()):
            self.harm([node], damage)

    def watched(self, process: Any, _machine: Any, committed: Any, _results: Any) -> None:
        for callback in self.on_record:
            callback(self._nodes_by_process[process], committed, process.rows)
        nodes, records = self._power_cut
        if self._nodes_by_process[process] in nodes and len(process.rows):
            self._power_cut = ((), 0) if records <= 1 else (nodes, records - 1)
            if records <= 1:
                self._call_later(0.0, self.cut_power, nodes, 0)

    def _ended(self, node: MachineNode) -> None:
        if node.name in self.logs[node.group].lives:
            self.logs[node.group].ended(node.name)

    def note_error(self, error: BaseException | None) -> None:
        """Remember an exception, unless it only shows that its process has ended."""
        if error is not None and not isinstance(error, Crash | asyncio.CancelledError):
            self.raised.append(error)

    def _callback_raised(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.note_error(context.get("exception"))

    # Queries.

    async def wait_for(self, condition: Callable[[], object], subject: str) -> None:
        """Wait until a condition holds. Raises `Violation` after `WAIT_S_MAX`."""
        deadline_s = self.loop.time() + WAIT_S_MAX
        while not condition():
            raise_first_error(self)
            if self.loop.time() > deadline_s:
                raise Violation(f"no {subject}", {node.machine_name: node.leads for node in self.nodes})
            await asyncio.sleep(0.05)

    def list_replicas(self, group: int) -> list[MachineNode]:
        """Return a group's replicas that have not been destroyed."""
        return [node for node in self.nodes if node.group == group and node not in self.destroyed]

    def get_leader(self, group: int) -> MachineNode | None:
        """Return the leader with the highest term, which may be paused or deposed."""
        leaders = [node for node in self.list_replicas(group) if node.leads]
        return max(leaders, key=lambda node: node.replica.log.status().term, default=None)

    def list_serving_groups(self) -> list[int]:
        """Return the groups that own accounts, as far as any running replica knows."""
        all_settings = [node.replica.machine.ledger_state.settings for node in self.nodes if node.replica]
        added = {cutover.group for settings in all_settings if settings for cutover in settings.cuts}
        return [group.group for group in self.config.groups if group.splits is None or group.group in added]

    def resolve(self, target: str) -> list[MachineNode]:
        """Return the replicas that a target of `tests.checker.disasters.events` names."""
        if target == "all":
            return [node for node in self.nodes if node not in self.destroyed]
        group, choice = int(target[0]) % len(self.logs), target[1:].removeprefix("-")
        if not (replicas := self.list_replicas(group)) or not choice:
            return replicas
        leader = self.get_leader(group) or replicas[0]
        victim = self._victims[group] if self._victims.get(group) in replicas else leader
        if choice == "others":
            return [node for node in replicas if node is not victim]
        return [{"leader": leader, "victim": victim}.get(choice) or replicas[ord(choice[0]) % ord("a") % len(replicas)]]

    # Faults.

    def harm(self, nodes: Sequence[MachineNode], damage: Damage) -> None:
        """Damage replicas until they are repaired."""
        if len(nodes) == 1:
            self._victims[nodes[0].group] = nodes[0]
        if damage is Damage.BLACKOUT:
            nodes, damage = [node for node in self.nodes if node.group in {node.group for node in nodes}], Damage.KILL
        for node in nodes:
            self.damages[node].add(damage)
            if damage is Damage.KILL:
                self._kill(node)
            elif damage in (Damage.PAUSE, Damage.FREEZE) and node.process is not None:
                self.loop.pause(node.process)
                if damage is Damage.FREEZE:
                    node.machine.freeze()
        self._update_links()

    def _kill(self, node: MachineNode) -> None:
        process = node.process
        node.crash()
        node.machine.thaw()
        self.loop.resume(process)  # Its cancelled tasks must end.

    def cut_power(self, nodes: Sequence[MachineNode], records: int) -> None:
        """Let machines lose power together, after they have applied this many more records with rows."""
        self._power_cut = (nodes, records) if records else ((), 0)
        for node in () if records else nodes:
            if node.replica is not None:
                self.damages[node].add(Damage.KILL)
                self._lose_power(node)

    def _lose_power(self, node: MachineNode) -> None:
        image = tear_next_save(node.replica.machine, self.rng)
        self.logs[node.group].ended(node.name, loses_power=True)
        self._kill(node)
        (node.folder / STORE_FOLDER / DATA_FILE).write_bytes(image)

    def is_voter(self, node: MachineNode) -> bool:
        """Return whether a replica's disk may vote, which a new disk may not until it has caught up."""
        disk, path = self.logs[node.group].disks[node.name], raft_group.LOG_FOLDER / IDENTITY_FILE
        return path in disk.paths and decode_identity(bytes(disk.content(path))).voter

    async def replace_disk(self, node: MachineNode) -> None:
        """Start a replica on an empty disk, if the leader is sure of the voters and their majority keeps its disks."""
        leader, log = self.get_leader(node.group), self.logs[node.group]
        if leader is None or self.damages[leader] or node.group in self.lost_groups:
            return
        electorate = log.lives[leader.name][0]._electorate
        voters = electorate.voters.members
        others = [other for other in self.list_replicas(node.group) if other is not node and other.name in voters]
        is_settled = electorate.is_settled or not electorate.voters.number
        if is_settled and 2 * sum(map(self.is_voter, others)) > len(voters):
            self.harm([node], Damage.KILL)
            shutil.rmtree(node.folder, ignore_errors=True)
            log.disks[node.name].wipe()
            files = DiskFiles(log.disks[node.name], raft_group.LOG_FOLDER, asyncio.to_thread)
            make_replacement(files, self.config.cluster_id, node.group, node.name, node.machine.read_wall_ns())
            await self.repair([node])

    def _update_links(self) -> None:
        silencing = {Damage.ISOLATE, Damage.PAUSE, Damage.FREEZE}
        for log in self.logs:
            log.set_isolated({node.name for node in self.list_replicas(log.group) if self.damages[node] & silencing})
        addresses = [CLIENTS, ROUTER, OTHER_ROUTER, *(node.address for node in self.nodes)]
        disconnected = [node.address for node in self.nodes if Damage.DISCONNECT in self.damages[node]]
        self.wire.cut = {link for end in disconnected for other in addresses for link in ((end, other), (other, end))}

    def set_clocks(self, target: str, ahead_s: float) -> None:
        """Set the error of the target's wall clocks, even if the target's group has not been added yet."""
        prefixes = tuple(node.machine_name for node in self.resolve(target)) if "-" in target else target
        for name, machine in self.machines.items():
            if target == "all" or name.startswith(prefixes):
                machine.ahead_s = ahead_s

    async def repair(self, nodes: Sequence[MachineNode]) -> None:
        """End the damage of replicas, and start those that are down."""
        for node in nodes:
            self.damages[node].clear()
            node.machine.thaw()
            self.loop.resume(node.process)
        self._update_links()
        await asyncio.gather(*(node.start() for node in nodes if not node.alive))

    async def repair_all(self) -> None:
        """End all faults except for wrong clocks and destroyed replicas."""
        self.traps.clear()
        self.cut_power((), 0)
        self.set_storm(0.0)
        self.set_cold_outage(False)
        await self.repair(self.resolve("all"))
        await self.start_routers()

    async def start_routers(self) -> None:
        """Start the routers that are down."""
        for router in self.routers:
            if not router.alive:
                await router.start()
                _start_background_work(router)

    def set_cold_outage(self, is_down: bool) -> None:
        """Hide the folder of cold storage, or restore it together with its damaged objects."""
        old, new = ("cold", "cold-unmounted") if is_down else ("cold-unmounted", "cold")
        if (self.folder / old).exists():
            (self.folder / old).rename(self.folder / new)
        if not is_down:
            self.cold_damage.close()

    def damage_cold_objects(self) -> None:
        """Damage some objects of cold history, and empty the replicas' caches so that they meet the damage."""
        for _ in range(self.rng.choice((2, 10, 50))):
            if any(path.is_file() and path.stat().st_size for path in (self.folder / "cold").rglob("*")):
                self.cold_damage.enter_context(damage_file(self.folder / "cold", self.rng))
        for node in self.nodes:
            if node.replica and (storage := node.replica.machine.store.cold_storage):
                storage._cache.clear()
                storage.cached_bytes = 0

    def set_storm(self, share: float) -> None:
        """Lose, reset and duplicate a share of all messages."""
        self.wire.weather = Weather(lost=share / 2, reset=share / 2, twice=share)
        for log in self.logs:
            log.rough(share, share)

    async def destroy(self, group: int, survivors: Sequence[MachineNode]) -> None:
        """Destroy a group's replicas except for the survivors, which are repaired."""
        for node in self.list_replicas(group):
            if node not in survivors:
                self._kill(node)
                self.damages[node].clear()
                self.destroyed.add(node)
        self.traps.pop(group, None)
        self.cut_power((), 0)
        await self.repair(survivors)

    # Changes to the cluster.

    async def start(self) -> None:
        """Repair all machines, and wait until every group has accounts and a leader that accepts writes."""
        await self.repair_all()
        await self.wait_for(lambda: all(map(self._is_serving, range(len(self.logs)))), "leaders that serve")

    async def save_settings(self) -> None:
        """Let every replica save its first record. A real replica does so within moments, even if it is idle."""
        machines = [node.replica.machine for node in self.nodes]
        await self.wait_for(lambda: all(machine.ledger_state.settings for machine in machines), "settings")
        for machine in machines:
            machine.save()

    async def wait_for_followers(self) -> None:
        """Wait until every replica has applied the records that any replica of its group has applied by now."""
        indexes = [(node.group, node.replica.machine.applied_index) for node in self.nodes if node.replica]
        targets = dict(sorted(indexes))
        await self.wait_for(
            lambda: all(
                node.replica and node.replica.machine.applied_index >= targets[node.group] for node in self.nodes
            ),
            "followers that catch up",
        )

    def _is_serving(self, group: int) -> bool:
        leader = self.get_leader(group)
        if leader is None or leader.replica.pipeline.refusal or leader.replica.machine.ledger_state.is_source_copy:
            return False
        settings = leader.replica.machine.ledger_state.settings
        added = {section.group for section in self.config.groups if section.splits is not None}
        return settings is not None and added <= {cutover.group for cutover in settings.cuts}

    async def add_group(self, source: int) -> None:
        """Start a group that takes half of another group's accounts, unless an earlier addition is unfinished."""
        number = len(self.logs)
        if number == GROUPS_MAX or self.destroyed or len(self.list_serving_groups()) < number:
            return
        group = GroupConfig(group=number, replicas=self._list_replicas(number), splits=source % number)
        self.config = replace(self.config, groups=(*self.config.groups, group))
        for node in self.nodes:
            node.place = node.place._replace(config=self.config)
            if node.replica is not None:
                self.loop.run_in(node.process, node.replica.update_groups, self.config)
        for router in self.routers:
            router.config = self.config
            if router.process is not None:
                self.loop.run_in(router.process, router.posting.buckets._directory.add_groups, self.config)
        self._build_group(group)
        await self.repair(self.list_replicas(number))

    async def stop(self) -> None:
        """End all processes, and repair cold storage for the recovery."""
        self.set_cold_outage(False)
        self.traps.clear()
        self.harm(self.nodes, Damage.KILL)
        for router in self.routers:
            router.crash()
        await asyncio.sleep(0.1)

    def adopt(self, recovered: ClusterConfig) -> None:
        """Replace the stopped servers with servers on the data folders of a restored or promoted cluster."""
        for log in self.logs:
            log.network.replicas = ()
        groups = tuple(
            replace(group, replicas=self._list_replicas(group.group, len(group.replicas))) for group in recovered.groups
        )
        self._build_servers(replace(self.config, cluster_id=recovered.cluster_id, groups=groups))
        folders = (Path(replica.folder) for group in recovered.groups for replica in group.replicas)
        for node, folder in zip(self.nodes, folders, strict=True):
            node.folder = folder
            self._load_log(node)

    def copy_data(self, folders: Sequence[Path]) -> None:
        """Give each replica a copy of its group's imported data folder, before it starts."""
        cluster_id = self.config.cluster_id
        for node in self.nodes:
            shutil.copytree(folders[node.group], node.folder)
            reassign_folder(node.folder, FolderIdentity(cluster_id, node.group, node.name))
            with Store(node.folder / STORE_FOLDER, readonly=True) as store:
                head, members = store.head(), self.logs[node.group].members
            create_logs(cluster_id, node.group, {node.name: node.folder}, members, head, self.now_ns())
            self._load_log(node)

    def _load_log(self, node: MachineNode) -> None:
        """Put the log that a command has created in a data folder on the replica's simulated disk."""
        log_folder = node.folder / LOG_FOLDER
        paths = sorted(path for path in log_folder.rglob("*") if path.is_file())
        files = {raft_group.LOG_FOLDER / path.relative_to(log_folder): path.read_bytes() for path in paths}
        self.logs[node.group].disks[node.name].put_back(Image(files))


@contextlib.contextmanager
def deploy(seed: int, shape: Shape) -> Iterator[DisasterCluster]:
    """Yield a cluster that is not started yet, on its own virtual event loop."""
    loop = PausingLoop()
    loop.set_task_factory(own_tasks)
    asyncio.set_event_loop(loop)
    with contextlib.ExitStack() as stack:
        cluster = DisasterCluster(seed, loop, stack.enter_context(_folder(loop)), shape)
        small_logs = partial(open_segmented_log, segment_bytes=shape.segment_bytes)
        for context in (
            cheap_processes(LARGE_ROWS if shape.is_large else VIEW_ROWS),
            mock.patch("engine.replication.inspection.open_segmented_log", small_logs),
            mock.patch("engine.replication.raft.boot.DiskFiles", RealSnapshotFiles),
            _product(cluster),
            deterministic(cluster, seed),
            fetch_without_threads(cluster),
            # Totals yield to other threads in real time, which would only stall the simulation on a busy machine.
            mock.patch("engine.service.reading.account_sums.set_batch_scheduling", lambda _: None),
            mock.patch("engine.host.threads.TimeSlicer.pause_if_due", lambda _: None),
            mock.patch("tests.simulation.groups.node.open_state_machine", cluster.open_store),
            mock.patch("random.random", random.Random(seed).random),  # PySyncObj's election timer uses it.
        ):
            stack.enter_context(context)
        stack.callback(_end, loop, cluster)
        stack.callback(lambda: cluster.harm(cluster.nodes, Damage.KILL))
        yield cluster
