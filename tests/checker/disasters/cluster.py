"""A cluster in virtual time with real Raft logs and real clock code, whose machines can fail in every `Damage`."""

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

from msgspec.structs import replace

from engine.config import ClusterConfig, GroupConfig, ReplicaConfig
from engine.core.formats.log_record import decode_log_record
from engine.replication.raft.log import RaftLog
from engine.service.group_log import LOG_FOLDER
from engine.service.writing.clock import GroupClock
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.folder import DataFolder
from engine.storage.recovery import open_state_machine
from tests.checker.caller import raise_first_error
from tests.checker.disasters.events import Damage
from tests.checker.disasters.machines import Machine, MachineGroup, PausingLoop
from tests.checker.lifecycle.cold_history import add_cold_storage, fetch_without_threads
from tests.checker.patches import cheap_processes, deterministic
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, Layout, Replica, config_of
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
WAIT_S_MAX: Final = 60.0
TRAP_DELAY_S: Final = 0.01
"""The time in which a trapped leader syncs its record."""


class Shape(NamedTuple):
    """The cluster that a history needs."""

    layout: Layout
    sizes: tuple[int, ...]
    """The number of replicas of each group."""
    has_cold_history: bool
    follows_steps: bool
    """Whether the replicas follow a step on which all clocks agree, as they do in a cluster on one host."""


class MachineNode(Replica):
    """A replica that reads the clocks of its machine."""

    serves_journal = True
    machine: Machine
    follows_steps: bool

    @property
    def machine_name(self) -> str:
        return f"{self.group}{self.name}"

    def _build_clock(self) -> GroupClock:
        replicas = len(self.place.config.groups[self.group].replicas)
        wall_ns, steady_ns = self.machine.read_wall_ns, self.machine.read_steady_ns
        return GroupClock(wall_ns, steady_ns=steady_ns, replicas=replicas, follows_steps=self.follows_steps)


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
        for group in config.groups:
            self._build_group(group)

    def _build_group(self, group: GroupConfig) -> None:
        log = MachineGroup(group.group, [replica.id for replica in group.replicas], self.loop, self.rng)
        log.settings = log.settings.with_election_timeout(self.config.limits.election_timeout_ms / 1000)
        log.failed = self.note_error
        self.logs.append(log)
        for name in log.members:
            folder = self.folder / self.config.cluster_id / f"{group.group}{name}"
            node = MachineNode(self.config, group.group, name, folder, self.wire, self._log_of)
            node.machine, node.failed, node.on_end = self.machines[node.machine_name], self._stopped, self._ended
            node.follows_steps = self.shape.follows_steps
            self.nodes.append(node)
            self.damages[node] = set()

    @property
    def places(self) -> dict[int, Any]:
        return dict(enumerate((*self.nodes, *self.routers)))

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
        return open_state_machine(folder, group, STORE._replace(cold_storage=open_cold_storage(self.config)), source)

    def _log_of(self, node: MachineNode) -> RaftLog:
        self._nodes_by_process[node.process] = node
        host = {"now": self._read_steady_s, "wall_ns": node.machine.read_wall_ns, "clock": node.clock}
        stop_process = partial(self._stopped, node)
        log = self.logs[node.group].make(
            node.name, self.config.cluster_id, stop_process, segment_bytes=SEGMENT_BYTES, **host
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
            self.logs[node.group].network.loop.call_later(TRAP_DELAY_S, spring)
        return propose(record, *arguments, **options)

    def _spring_trap(self, node: MachineNode, damage: Damage) -> None:
        if Damage.ISOLATE in self.damages.get(node, ()):
            self.harm([node], damage)

    def watched(self, process: Any, _machine: Any, committed: Any, _results: Any) -> None:
        for callback in self.on_record:
            callback(self._nodes_by_process[process], committed, process.rows)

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
        self.set_storm(0.0)
        await self.repair(self.resolve("all"))
        await self.start_routers()

    async def start_routers(self) -> None:
        """Start the routers that are down."""
        for router in self.routers:
            if not router.alive:
                await router.start()
                _start_background_work(router)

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

    def _is_serving(self, group: int) -> bool:
        leader = self.get_leader(group)
        if leader is None or leader.replica.batcher.refusal or leader.replica.machine.ledger_state.is_source_copy:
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
        """End all processes."""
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
            node.folder, log_folder = folder, folder / LOG_FOLDER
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
        for context in (
            cheap_processes(),
            _product(cluster),
            deterministic(cluster, seed),
            fetch_without_threads(cluster),
            mock.patch("tests.simulation.groups.node.open_state_machine", cluster.open_store),
            mock.patch("random.random", random.Random(seed).random),  # PySyncObj's election timer uses it.
        ):
            stack.enter_context(context)
        stack.callback(_end, loop, cluster)
        stack.callback(lambda: cluster.harm(cluster.nodes, Damage.KILL))
        yield cluster
