"""Runs one group's log on real `RaftLog` replicas, with the Raft simulation's network and disks."""

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from engine.exit_codes import EngineStopped
from engine.replication.raft.boot import HostEnvironment, ReplicaPlacement
from engine.replication.raft.log import RaftLog
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.snapshot import Snapshot, SnapshotStore
from tests.simulation.disk import SimulatedDisk
from tests.simulation.history import Violation
from tests.simulation.network import Network, SimulatedTransport, Weather
from tests.simulation.replica import abandon
from tests.simulation.virtual_loop import VirtualLoop
from tests.simulation.worker import SimulatedWorker

LOG_FOLDER = Path("/log")
SETTINGS = RaftSettings(window_bytes_max=256 << 10)
"""Raft settings that retain the whole log, because the Raft simulation already covers snapshots."""


class NoSnapshots:
    """A snapshot store that fails if it is used, because no replica should fall that far behind."""

    async def make(self) -> Snapshot:
        raise Violation("a snapshot was asked for, and every log is kept whole")

    async def install(self, path: Path, index: int, term: int) -> None:
        raise Violation("a snapshot was installed, and nobody made one")

    def discard(self, snapshot: Snapshot) -> None:
        """Do nothing, because no snapshot exists."""

    def incoming_path(self) -> Path:
        return Path("/incoming")


class RaftGroup:
    """The real replicated logs of one group, with the fault controls that the simulation needs."""

    settings = SETTINGS
    transport_type = SimulatedTransport

    def __init__(self, group: int, members: Sequence[str], loop: VirtualLoop, rng: random.Random) -> None:
        """Create the group with an empty disk for every replica."""
        self.group, self.members, self.loop, self.rng = group, tuple(members), loop, rng
        self.network = Network(loop, self.members, rng)
        self.disks = {name: SimulatedDisk(name, rng) for name in self.members}
        self.lives: dict[str, tuple[RaftLog, SimulatedWorker]] = {}
        self.failed: Callable[[BaseException], None] = lambda error: None
        self.network.failed = lambda name, error: self.failed(error)

    def make(
        self,
        name: str,
        cluster_id: str,
        stop_process: Callable[[EngineStopped], None],
        snapshots: SnapshotStore | None = None,
        **host: Any,
    ) -> RaftLog:
        """Build a replica's log for the current simulated process. `host` replaces fields of its `HostEnvironment`."""
        disk = self.disks[name]
        worker = SimulatedWorker(self.loop, disk, self.rng)
        machine = HostEnvironment(
            disk,
            lambda: worker,
            _at_once,
            self.loop.time,
            lambda: int(self.loop.time() * 1e9) + 1,
            self.rng,
            segment_bytes=1 << 20,
        )
        log = RaftLog(
            ReplicaPlacement(cluster_id, self.group, name, self.members),
            LOG_FOLDER,
            self.transport_type(self.network, name),
            snapshots or NoSnapshots(),
            stop_process=stop_process,
            settings=self.settings,
            machine=machine._replace(**host),
        )
        self.lives[name] = (log, worker)
        return log

    def ended(self, name: str, *, loses_power: bool = False) -> None:
        """Handle a replica's crash. Without `loses_power`, it is a power failure half of the time."""
        log, worker = self.lives.pop(name)
        abandon(log)
        worker.crash()
        self.network.leave(name)
        self.disks[name].fall(power=self.rng.random() < 0.5 or loses_power)

    def isolate(self, name: str) -> None:
        """Partition a replica from all others in both directions."""
        for other in self.members:
            if other != name:
                self.network.cut_link(name, other, noticed=False)
                self.network.cut_link(other, name, noticed=False)

    def heal(self) -> None:
        """Remove all partitions and network faults between the replicas."""
        self.network.heal()

    def rough(self, lost: float, twice: float) -> None:
        """Make the network between the replicas drop, duplicate and reorder messages."""
        self.network.weather = Weather(drop=lost, duplicate=twice, reorder=2 * lost)


async def _at_once(work: Callable[[], bytes]) -> bytes:
    return work()
