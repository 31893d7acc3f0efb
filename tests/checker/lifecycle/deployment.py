"""A cluster in virtual time whose leaders can change, whose history can move, and whose data can be replaced."""

import asyncio
import contextlib
import random
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import grpc
from msgspec.structs import replace

from engine.config import ClusterConfig, ReplicaConfig
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.storage.cold.cold_storage import open_cold_storage
from engine.storage.folder import FolderIdentity, open_folder, reassign_folder
from engine.storage.ids.index import IdIndexLimits
from engine.storage.recovery import open_state_machine
from engine.storage.store import Store
from tests.checker.lifecycle.cold_history import add_cold_storage, fetch_without_threads
from tests.checker.patches import VIEW_ROWS, cheap_processes, deterministic
from tests.checker.violations import Violation
from tests.equality.cluster import OTHER_ROUTER, ROUTER, Cluster, DozingLoop, Layout, Replica, config_of
from tests.simulation.groups.node import STORE, Node, RouterNode
from tests.simulation.groups.process import own_tasks
from tests.simulation.groups.scenario import _end, _folder, _product
from tests.simulation.groups.shared_log import SharedLog
from tests.simulation.groups.wire import CLIENTS, Wire, failed
from tests.support.router.split_cluster import _start_background_work

WAIT_S_MAX = 30.0
LARGE_ROWS = 1 << 16
"""The capacity of in-memory indexes in a history with requests of the largest size."""


class Shape(NamedTuple):
    """The cluster that a history needs."""

    layout: Layout
    replicas: tuple[str, ...]
    has_cold_history: bool
    is_large: bool


class _RestoredRecords(list):
    """The records of a `SharedLog` that begins after a restored store's log index, which is huge in an added group."""

    def __init__(self, log_index: int, term: int) -> None:
        self._offset = log_index
        self._applied_record = term, encode_log_record(RecordKind.EVENTS, b"", timestamp_ns=1, callers=[])

    def __len__(self) -> int:
        return self._offset + super().__len__()

    def __getitem__(self, index):
        if isinstance(index, slice):
            return [self[position] for position in range(len(self))[index]]
        return self._applied_record if index < self._offset else super().__getitem__(index - self._offset)


class Deployment(Cluster):
    """The replicas and routers of one run. A restore replaces all of them."""

    def __init__(self, seed: int, loop: DozingLoop, folder: Path, shape: Shape) -> None:
        self.rng, self.loop, self.folder, self.shape = random.Random(seed), loop, folder, shape
        self.wire, self.raised, self.ids_sent_as_router = Wire(loop, self.rng), [], set()
        self._deliver, self.wire.call = self.wire.call, self._route
        self._recent_rows = self.rng.choice((STORE.recent_rows, 1024))
        self.group_count = shape.layout.groups
        """The number of groups that own accounts."""
        self.split_accounts = set[str]()
        """The names of the accounts that have ever been split."""
        self.deposed: Node | None = None
        """A former leader that does not know of its successor, and that only clients and the other router can reach."""
        config = config_of(shape.layout)
        groups = tuple(replace(group, replicas=self._list_replicas(group.group)) for group in config.groups)
        config = replace(config, groups=groups, limits=replace(config.limits, store_map_bytes_max=1 << 30))
        self._build_servers(add_cold_storage(config, folder) if shape.has_cold_history else config)
        loop.set_exception_handler(self._callback_raised)
        loop.is_idle = self._is_idle

    def _list_replicas(self, group: int) -> tuple[ReplicaConfig, ...]:
        return tuple(
            ReplicaConfig(id=name, peer=f"peer-{group}{name}:1", grpc=f"node-{group}{name}:1", folder="")
            for name in self.shape.replicas
        )

    def _build_servers(self, config: ClusterConfig) -> None:
        self.config = config
        self.logs = [SharedLog(self.shape.replicas, self.loop, self.rng) for _ in config.groups]
        self.nodes = [
            Replica(config, group, name, self.folder / config.cluster_id / f"{group}{name}", self.wire, self._log_of)
            for group in range(len(config.groups))
            for name in self.shape.replicas
        ]
        for node in self.nodes:
            node.failed, node.on_end = self._stopped, self._ended
            node.journals = [other for other in self.nodes if other.group == config.groups[node.group].splits]
        self.routers = [RouterNode(name, config, self.wire) for name in (ROUTER, OTHER_ROUTER)]
        self.places = dict(enumerate((*self.nodes, *self.routers)))

    @property
    def new(self) -> list[Node]:
        return [node for node in self.nodes if node.group >= self.group_count]

    def open_store(self, folder, group, _limits=None, source=None):
        """Open a replica's store with this cluster's limits and cold storage."""
        ids = IdIndexLimits(newest_entries=LARGE_ROWS, filter_keys=LARGE_ROWS) if self.shape.is_large else STORE.ids
        limits = STORE._replace(
            map_bytes_max=1 << 30, ids=ids, recent_rows=self._recent_rows, cold_storage=open_cold_storage(self.config)
        )
        return open_state_machine(folder, group, limits, source)

    async def _route(self, caller, address, *arguments):
        if self.deposed and address == self.deposed.address and caller not in (OTHER_ROUTER, CLIENTS):
            await asyncio.sleep(0.001)
            raise failed(grpc.StatusCode.UNAVAILABLE, "connection refused")
        return await self._deliver(caller, address, *arguments)

    async def _wait_for(self, condition, subject: str) -> None:
        deadline_s = self.loop.time() + WAIT_S_MAX
        while not condition():
            if self.loop.time() > deadline_s:
                raise Violation(f"no {subject}", self.raised)
            await asyncio.sleep(0.02)

    async def find_leader(self, group: int) -> Node:
        """Wait until a group has a leader, and return it."""
        log = self.logs[group]
        await self._wait_for(lambda: log.leader, "leader")
        return next(node for node in self.nodes if (node.group, node.name) == (group, log.leader.name))

    async def start(self) -> None:
        """Start the routers and the groups that own accounts."""
        await asyncio.gather(*(server.start() for server in (*self.begun, *self.routers)))
        await self._wait_for(lambda: all(node.replica.machine.ledger_state.settings for node in self.begun), "settings")
        for router in self.routers:
            _start_background_work(router)
        await asyncio.sleep(0.5)

    async def grow(self) -> None:
        """Start the next planned group, and wait until all replicas know that it has accounts."""
        group, self.group_count = self.group_count, self.group_count + 1
        await asyncio.gather(*(node.start() for node in self.nodes if node.group == group))
        await self._wait_for(lambda: all(self._knows(node, group) for node in self.begun), "cutover")

    def be_late(self, group: int, by_s: float) -> None:
        self.wire.late |= {node.address: by_s for node in self.nodes if node.group == group}

    async def depose(self, group: int) -> None:
        """Cut a leader off from its group, and wait for its successor."""
        self.reconnect()
        self.deposed, log = await self.find_leader(group), self.logs[group]
        log.cut.add(self.deposed.name)
        log._succeed(log.leader)
        await self.find_leader(group)

    def reconnect(self) -> None:
        """End all outages, and let a deposed leader learn of its successor."""
        super().reconnect()
        node, self.deposed = self.deposed, None
        if node is not None:
            self.logs[node.group].up[node.name].step_down()
            self.logs[node.group].heal()

    async def crash_leader(self, group: int) -> None:
        """Kill a leader within the duration of a request, and restart it."""
        await asyncio.sleep(self.rng.uniform(0, 0.015))
        node = await self.find_leader(group)
        node.crash()
        await asyncio.sleep(0.3)
        await node.start()

    async def switch_to(self, restored: ClusterConfig) -> None:
        """Stop all servers, and start new servers on the data folders of a restored or promoted cluster."""
        for server in self.places.values():
            server.crash()
        await asyncio.sleep(0.1)
        groups = [replace(group, replicas=self._list_replicas(group.group)) for group in restored.groups]
        groups += self.config.groups[len(groups) :]
        self._build_servers(replace(self.config, cluster_id=restored.cluster_id, groups=tuple(groups)))
        self.copy_data([Path(group.replicas[0].folder) for group in restored.groups])
        await self.start()

    def copy_data(self, folders: Sequence[Path]) -> None:
        """Give each replica a copy of its group's data folder, before it starts."""
        for node in self.begun:
            shutil.copytree(folders[node.group], node.folder)
            identity = FolderIdentity(self.config.cluster_id, node.group, node.name)
            reassign_folder(node.folder, identity)
            with open_folder(node.folder, identity) as folder, Store(folder.store, map_bytes_max=1 << 30) as store:
                head, log = store.head(), self.logs[node.group]
            log.term, log.committed = head.term, _RestoredRecords(head.log_index, head.term)


@contextlib.contextmanager
def deploy(seed: int, shape: Shape) -> Iterator[Deployment]:
    """Yield a cluster that is not started yet, on its own virtual event loop."""
    loop = DozingLoop()
    loop.set_task_factory(own_tasks)
    asyncio.set_event_loop(loop)
    with contextlib.ExitStack() as stack:
        deployment = Deployment(seed, loop, stack.enter_context(_folder(loop)), shape)
        for context in (
            cheap_processes(LARGE_ROWS if shape.is_large else VIEW_ROWS),
            _product(deployment),
            deterministic(deployment, seed),
            mock.patch("tests.simulation.groups.node.open_state_machine", deployment.open_store),
            mock.patch("engine.storage.journal.pack_writer.PACK_BYTES", (600, 1200, 4080)[seed % 3]),
            fetch_without_threads(deployment),
        ):
            stack.enter_context(context)
        stack.callback(_end, loop, deployment)
        yield deployment
