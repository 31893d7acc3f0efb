"""A simulated Raft replica whose disk and store survive crashes, stops and restarts of its process."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path

from engine.exit_codes import EngineStopped
from engine.replication.interface import ClockReading, NotProposed, Role
from engine.replication.raft.boot import HostEnvironment, ReplicaPlacement
from engine.replication.raft.identity import DiskFiles, make_replacement
from engine.replication.raft.log import RaftLog
from engine.replication.raft.settings import RaftSettings
from tests.simulation.disk import Crash, SimulatedDisk
from tests.simulation.history import History, Violation
from tests.simulation.network import Network, SimulatedTransport
from tests.simulation.store import EMPTY, ID_BYTES, SimulatedStore
from tests.simulation.worker import SimulatedWorker

CLUSTER = "5a" * 16
GROUP = 7
FOLDER = Path("/log")
SETTINGS = RaftSettings(
    window_bytes_max=32 << 10,
    cached_bytes_max=4 << 10,
    retained_bytes_min=2 << 10,
    retained_bytes_max=24 << 10,
    proposals_max=400,
    snapshot_piece_bytes=1 << 10,
    snapshot_window_bytes=4 << 10,
    snapshot_retry_s=0.2,
    hashes_max=256,
)


class SteadyClock:
    """A minimal clock for the replicas' clock comparison, whose results this simulation ignores."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def steady_ns(self) -> int:
        return int(self._loop.time() * 1e9)

    def reading(self) -> ClockReading:
        return ClockReading(self.steady_ns(), 0)

    def record_peer_reading(self, peer: str, reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """Ignore a peer's clock reading."""


class Replica:
    """A replica in the Raft simulation. `log` is None while its process is down."""

    def __init__(
        self, name: str, members: tuple[str, ...], network: Network, rng: random.Random, history: History
    ) -> None:
        self.name, self.members, self.network, self.history = name, members, network, history
        self.loop = network.loop
        self.rng = random.Random(rng.getrandbits(64))
        self.disk = SimulatedDisk(name, self.rng)
        self.store = SimulatedStore(name, self.disk, self.rng, history)
        self.settings = SETTINGS
        self.log: RaftLog | None = None
        self.worker: SimulatedWorker | None = None
        self.stopped_by: EngineStopped | None = None
        self.expects_refusal = False
        self._saving: asyncio.TimerHandle | None = None
        self._life: RaftLog | None = None
        self._waiting = 0
        self.failed: Callable[[str, BaseException], None] = lambda _, error: None

    @property
    def up(self) -> bool:
        return self.log is not None

    @property
    def alive(self) -> bool:
        """Whether the process is running or starting."""
        return self._life is not None

    @property
    def leads(self) -> bool:
        return self.log is not None and self.log._core.is_leader

    @property
    def voters(self) -> tuple[str, ...]:
        """The current voters, as far as this replica knows."""
        return self.log._electorate.voters.members if self.log is not None else ()

    # The process.

    async def start(self) -> None:
        """Start the process. The store may request already applied records again, as the interface allows."""
        self.store.start()
        self.stopped_by = None
        self.worker = SimulatedWorker(self.loop, self.disk, self.rng)
        machine = HostEnvironment(
            self.disk,
            self._own_worker,
            _at_once,
            self.loop.time,
            lambda: int(self.loop.time() * 1e9) + 1,
            self.rng,
            segment_bytes=16 << 10,
            clock=SteadyClock(self.loop),
        )
        log = RaftLog(
            ReplicaPlacement(CLUSTER, GROUP, self.name, self.members),
            FOLDER,
            SimulatedTransport(self.network, self.name),
            self.store,
            stop_process=self._stop_process,
            settings=self.settings,
            machine=machine,
        )
        log.on_role_change(self._role_changed)
        self._life, self._waiting = log, 0
        await log.start(self._apply, self.store.asks_from())
        if not self.worker.dead:
            self.log = log
            self._save_soon()

    def crash(self, *, power: bool) -> None:
        """Kill the process immediately. If `power` is set, the machine also loses power."""
        life, self.log, self._life = self._life, None, None
        self.history.died_waiting += self._waiting
        self._waiting = 0
        if self._saving is not None:
            self._saving.cancel()
        if life is not None:
            abandon(life)
        if self.worker is not None:
            self.worker.crash()
        self.network.leave(self.name)
        self.disk.fall(power=power)

    async def stop(self) -> None:
        """Stop the process cleanly, as on SIGTERM."""
        log, self.log = self.log, None
        if log is None:
            return
        await log.stop()
        if self._saving is not None:
            self._saving.cancel()
        if log is self._life:
            self._life = None
            self.disk.fall(power=False)

    def replace(self) -> None:
        """Mark the empty disk as a replacement, as an operator does after a disk is lost."""
        files = DiskFiles(self.disk, FOLDER, _at_once)
        self.disk.make_folder(FOLDER)
        make_replacement(files, CLUSTER, GROUP, self.name, int(self.loop.time() * 1e9) + 1)

    def wipe(self) -> None:
        """Erase the disk, including both the log and the store."""
        self.disk.wipe()
        self.store.kept, self.store.forgotten = EMPTY, 0

    def change_voters(self, wanted: tuple[str, ...]) -> None:
        """Make one attempt to change the voters, as an operator's command would."""
        if self.log is not None:
            self.log.change_voters(wanted)

    # Clients.

    def propose(self, identity: int, size: int, *, at_once: bool = False) -> None:
        if self.log is None:
            return
        record = identity.to_bytes(ID_BYTES, "little") + bytes(size)
        history, life = self.history, self._life

        def proposed(log_index: int | None) -> None:
            if not self._answered(life):
                return
            if log_index is None:
                history.unknown += 1
            else:
                history.acknowledge(identity, log_index)

        try:
            self.log.propose(record, proposed, at_once=at_once)
            history.proposed += 1
            self._waiting += 1
        except NotProposed:
            history.refused += 1
        except Crash as crash:  # The short path writes to the disk inside `propose`.
            self.failed(self.name, crash)

    def read(self) -> None:
        """Start a linearizable read, which must see every record acknowledged before it began."""
        if self.log is None:
            return
        floor, history, life = self.history.highest_acknowledged, self.history, self._life

        def done(log_index: int | None) -> None:
            if not self._answered(life):
                return
            if log_index is not None:
                history.barriers += 1
                history.read(self.name, self.store.log_index, floor)

        try:
            self.log.barrier(done)
            history.proposed += 1
            self._waiting += 1
        except NotProposed:
            history.refused += 1

    # Internals.

    def _answered(self, life: RaftLog | None) -> bool:
        """Count a response and return True, unless the process that owed it has crashed."""
        if life is None or life is not self._life:
            return False
        self.history.answered += 1
        self._waiting -= 1
        return True

    def _own_worker(self) -> SimulatedWorker:
        if self.worker is None:
            raise Violation("a worker was asked for before the start")
        return self.worker

    def _apply(self, log_index: int, term: int, record: bytes | memoryview) -> None:
        if self.store.apply(log_index, term, record) and self.log is not None:
            self.log.note_state_hash(log_index, self.store.state_hash)

    def _role_changed(self, role: Role, term: int) -> None:
        if role is Role.LEADER and self.leads:
            self.history.leads(self.name, term)
            self.history.note(f"{self.name} leads term {term}")
            if self.rng.random() < 0.8:
                self.network.deliver_again(self.name)

    def _save_soon(self) -> None:
        self._saving = self.loop.call_later(self.rng.uniform(0.02, 0.2), self._save)

    def _save(self) -> None:
        if self.log is not None:
            self.forget(self.store.save())
            self._save_soon()

    def forget(self, synced_index: int) -> None:
        """Let the log drop the records that the store has synced."""
        if self.log is not None:
            try:
                self.log.truncate_below(synced_index)
            finally:  # The replica may crash during truncation, after the log has already been shortened.
                self.store.forgotten = max(self.store.forgotten, self.log.status().first_index - 1)

    def _stop_process(self, stopped: EngineStopped) -> None:
        self.stopped_by = stopped
        self.failed(self.name, stopped)


def abandon(log: RaftLog) -> None:
    """Stop all timers and tasks of a log, as if its process had been killed."""
    log._scheduler.end()
    if hasattr(log, "_snapshots_in"):
        log._snapshots_in.close()
        log._snapshots_out.close()


async def _at_once(work: Callable[[], bytes]) -> bytes:
    return work()


RunBlocking = Callable[[Callable[[], bytes]], Awaitable[bytes]]
