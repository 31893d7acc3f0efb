"""A virtual-time cluster with one replica per group, in which a `Layout` decides where each account is placed.

Callers use one router. A second router can split accounts without the first router knowing.
"""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from engine.config import ClusterConfig, GroupConfig, LimitsConfig, ReplicaConfig
from engine.core.bounds import SLOTS
from engine.core.placement import compute_account_slot
from engine.core.settings import NEWEST_HASH_VERSION, Ledger
from engine.exit_codes import EngineStopped
from engine.service.cross_group.recovery.worker import SCAN_INTERVAL_S
from engine.service.reading.statements import StatementReader
from engine.service.resharding.cutover_participant import POLL_INTERVAL_S
from engine.storage.views.views import Views
from tests.equality.names import id_of
from tests.simulation.groups.node import Node, RouterNode
from tests.simulation.groups.process import own_tasks
from tests.simulation.groups.scenario import _end, _folder, _product
from tests.simulation.groups.shared_log import ReplicaLog, SharedLog
from tests.simulation.groups.virtual_time import BEGIN_NS
from tests.simulation.groups.wire import CLIENTS, Wire
from tests.simulation.virtual_loop import VirtualLoop
from tests.support.storage.outcomes import check_outcomes

HASH_SEED = 7
ROUTER = "router"
OTHER_ROUTER = "other"
GROWS_S_MAX = 10.0
DOZE_S = 1.0
LEDGERS = (Ledger(1, "EUR", 2), Ledger(2, "USD", 2))


class Layout(NamedTuple):
    """The number of groups and the placement of accounts in them."""

    groups: int
    homes: tuple[tuple[str, int], ...] = ()
    """The group of each account, by name."""
    grows: tuple[int, ...] = ()
    """For each `acts.Grow` in turn, the source group from which the new group takes half of the accounts."""
    unique_ids: bool = False
    """The cluster setting. With it, the unused slots are spread over all groups, so that each group keeps claims."""
    limits: tuple[tuple[str, int], ...] = ()
    """The fields of `LimitsConfig` that differ from the usual values."""

    def __str__(self) -> str:
        at = [" ".join(name for name, home in self.homes if home == group) or "-" for group in range(self.groups)]
        return " | ".join(at) + "".join(f", and one that splits {one}" for one in self.grows)


class DozingLoop(VirtualLoop):
    """A virtual event loop that makes idle nodes poll once per second during long waits.

    Nodes normally poll for work 40 times per second, which accounts for most of the cost of a long wait.
    """

    LOOKS_S = frozenset({LimitsConfig().tick_ms / 1000, SCAN_INTERVAL_S, POLL_INTERVAL_S})
    dozes_until_s = 0.0

    def is_idle(self) -> bool:
        """Return whether the nodes have no pending work. The cluster replaces this method."""
        return False

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> asyncio.TimerHandle:  # type: ignore[override]
        is_dozing = self.virtual_s + DOZE_S < self.dozes_until_s and delay in self.LOOKS_S and self.is_idle()
        return super().call_later(DOZE_S if is_dozing else delay, callback, *arguments, context=context)


class StepwiseViews(Views):
    """Views that run without a thread and catch up with the journal only when a caller waits for them."""

    def start(self) -> None:
        """Do nothing, because these views have no background thread."""

    def catch_up(self, log_index: int, *, is_short: bool = False) -> bool:
        self.wait(log_index, 0.0)
        return super().catch_up(log_index, is_short=is_short)

    def wait(self, log_index: int, deadline_s: float) -> bool:
        while self.indexer._index_next_blocks():
            pass
        return self.covered.log_index >= log_index


class Replica(Node):
    """A group's only replica, together with its views."""

    _models: StatementReader | None = None

    def statements(self, replica: Any, folder: Path) -> StatementReader:  # type: ignore[override]
        """Open the views in the store's folder."""
        self._models = StatementReader(replica, folder)
        self._models.resume()
        return self._models

    def crash(self) -> None:
        models, self._models = self._models, None
        if models is not None:
            models.suspend()
        super().crash()


class Cluster:
    """The nodes and routers of a cluster on a virtual event loop."""

    def __init__(self, seed: int, loop: DozingLoop, folder: Path, layout: Layout) -> None:
        """Build the nodes and routers without starting them."""
        self.rng, self.loop = random.Random(seed), loop
        config = config_of(layout)
        self.wire = Wire(loop, self.rng)
        self.logs = [SharedLog(("a",), loop, self.rng) for _ in config.groups]
        self.nodes = [
            Replica(config, one.group, "a", folder / str(one.group), self.wire, self._log_of) for one in config.groups
        ]
        self.new = self.nodes[layout.groups :]
        """The nodes of the groups that have not been added yet."""
        for node, source in zip(self.new, layout.grows, strict=True):
            node.journals, node.takes = self.nodes[source : source + 1], False
        self.routers = [RouterNode(name, config, self.wire) for name in (ROUTER, OTHER_ROUTER)]
        self.places = dict(enumerate((*self.nodes, *self.routers)))
        self.raised: list[BaseException] = []
        """Uncaught exceptions from nodes and routers."""
        self.ids_sent_as_router = set[bytes]()
        """The transfers that a caller has sent to a node under a router's name, which the journal may have recorded."""
        for node in self.nodes:
            node.failed, node.on_end = self._stopped, self._ended
        loop.set_exception_handler(self._callback_raised)
        loop.is_idle = self._is_idle  # type: ignore[method-assign]

    @property
    def begun(self) -> list[Node]:
        """The nodes of the groups that already own accounts."""
        return [node for node in self.nodes if node not in self.new]

    async def wait_until(self, until_s: float) -> None:
        """Advance virtual time to `until_s`."""
        self.loop.dozes_until_s = until_s
        await asyncio.sleep(until_s - self.loop.time())

    def _is_idle(self) -> bool:
        books = [node.replica.machine.ledger_state for node in self.begun if node.replica]
        return not any(
            len(ledger_state.open_transactions()) or ledger_state.next_deadline_ns() is not None
            for ledger_state in books
        )

    def be_late(self, group: int, by_s: float) -> None:
        """Delay all of a group's responses by `by_s` seconds. An infinite delay makes the group unresponsive."""
        address = self.begun[group % len(self.begun)].address
        self.wire.late.pop(address, None)
        if by_s:
            self.wire.late[address] = by_s

    def reconnect(self) -> None:
        """Let every slow or unresponsive group respond normally again."""
        self.wire.late.clear()

    def lateness(self, group: int) -> float:
        """Return the delay of a group's responses in seconds."""
        return self.wire.late.get(self.nodes[group].address, 0.0)

    async def start(self) -> None:
        """Start all nodes and routers, and wait until every initial group has a leader and its settings."""
        begun = self.begun
        await asyncio.gather(*(one.start() for one in (*self.nodes, *self.routers)))
        while not all(node.replica and node.leads and node.replica.machine.ledger_state.settings for node in begun):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.2)

    async def grow(self) -> None:
        """Add the next planned group, if any, and wait until all active groups know about it."""
        if not self.new:
            return
        node, *coming = self.new
        assert node.process is not None
        node.process.context.run(node.take)
        begun_s = self.loop.time()
        while not all(one.leads and self._knows(one, node.group) for one in self.nodes if one not in coming):
            await asyncio.sleep(0.01)
            assert self.loop.time() < begun_s + GROWS_S_MAX, f"the new group got no accounts {self.raised}"
        self.new = coming

    @staticmethod
    def _knows(one: Node, group: int) -> bool:
        assert one.replica is not None
        settings = one.replica.machine.ledger_state.settings
        return settings is not None and any(cut.group == group for cut in settings.cuts)

    async def call(self, rpc: str, request: Any, answer: Any, timeout_s: float, router: str = ROUTER) -> Any:
        """Call a router as a client would. Raises `grpc.aio.AioRpcError` on failure."""
        data = request.SerializeToString()
        return answer.FromString(await self.wire.call(CLIENTS, router, rpc.rpartition("/")[2], data, timeout_s, ()))

    def judge_again(self) -> None:
        """Validate every journal against the model, as `verify` does. Raises `EngineStopped` on a mismatch."""
        for node in self.nodes:
            if node in self.new:
                continue
            assert node.replica is not None
            machine = node.replica.machine
            machine.save()
            check_outcomes(machine, node.group)

    def now_ns(self) -> int:
        """Return the time in nanoseconds that all clocks in the cluster show."""
        return BEGIN_NS + int(self.loop.time() * 1e9)

    def watched(self, *_: object) -> None:
        """Ignore the notification that a replica applied a record."""

    def kill_current(self, *_: object) -> None:
        raise AssertionError("nobody dies here")

    def _log_of(self, node: Node) -> ReplicaLog:
        return ReplicaLog(self.logs[node.group], node.name)

    def _ended(self, node: Node) -> None:
        log = self.logs[node.group]
        if node.name in log.up:
            log.leave(log.up[node.name])

    def _stopped(self, _: Node, stopped: EngineStopped) -> None:
        self.raised.append(stopped)

    def _callback_raised(self, _: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is not None:
            self.raised.append(error)


def config_of(layout: Layout) -> ClusterConfig:
    """Build a cluster configuration that assigns each named account's slot to the group that the layout specifies."""
    slot_homes = {
        (compute_account_slot(id_of(name), HASH_SEED, NEWEST_HASH_VERSION), home) for name, home in layout.homes
    }
    if len(homes := dict(slot_homes)) != len(slot_homes):
        raise ValueError("two accounts with different homes have one slot: name one of them otherwise")
    spread = layout.groups if layout.unique_ids else 1
    owners = [homes.get(slot, slot % layout.groups if slot < 8 else slot * spread // SLOTS) for slot in range(SLOTS)]
    ranges: list[list[tuple[int, int]]] = [[] for _ in range(layout.groups)]
    for group, slots in groupby(range(SLOTS), key=lambda slot: owners[slot]):
        found = list(slots)
        ranges[group].append((found[0], found[-1]))
    groups = tuple(
        GroupConfig(
            group=group,
            replicas=(ReplicaConfig(id="a", peer=f"peer-{group}:1", grpc=f"node-{group}:1", folder=""),),
            slots=tuple(ranges[group]),
        )
        for group in range(layout.groups)
    )
    for group, source in enumerate(layout.grows, layout.groups):
        new = ReplicaConfig(id="a", peer=f"peer-{group}:1", grpc=f"node-{group}:1", folder="")
        groups = (*groups, GroupConfig(group=group, replicas=(new,), splits=source))
    limits = LimitsConfig(**{"log_record_bytes_target": 8 << 10, "store_map_bytes_max": 64 << 20} | dict(layout.limits))
    return ClusterConfig(
        cluster_id="5a" * 16,
        hash_seed=HASH_SEED,
        ledgers=LEDGERS,
        groups=groups,
        limits=limits,
        unique_ids=layout.unique_ids,
    )


@contextmanager
def cluster(seed: int, layout: Layout) -> Iterator[Cluster]:
    """Yield a cluster that is not started yet, on its own virtual event loop."""
    loop = DozingLoop()
    loop.set_task_factory(own_tasks)  # type: ignore[arg-type]
    asyncio.set_event_loop(loop)
    with _folder(loop) as folder:
        one = Cluster(seed, loop, folder, layout)
        with _product(one):  # type: ignore[arg-type]
            try:
                yield one
            finally:
                _end(loop, one)  # type: ignore[arg-type]
