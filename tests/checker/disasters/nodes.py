"""The replicas of the mode `disasters`, with real snapshots and the background tasks of a real node."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from engine.replication.raft.identity import DiskFiles, RunBlocking
from engine.replication.wal.disk import Disk
from engine.service.backups.standby import ArchiveFollower
from engine.service.clocks.clock import GroupClock
from engine.service.cold.mover import build_history_mover
from engine.service.cross_group.recovery.refusals import RefusalReporter
from engine.service.cross_group.recovery.worker import RecoveryWorker
from engine.service.cross_group.reused_ids.worker import RpcGroupLookup
from engine.service.node import _make_reused_id_detector
from engine.service.reading.statements import StatementReader
from engine.service.snapshots import StoreSnapshots
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import DataFolder
from engine.storage.recovery import StoreLimits
from tests.checker.disasters.machines import Machine
from tests.equality.cluster import Replica

INDEXING_INTERVAL_S: Final = 0.25


class RealSnapshotFiles(DiskFiles):
    """Keeps a log's identity and voters on its simulated disk, and its snapshots in the store's real folder."""

    def __init__(self, disk: Disk, folder: Path, run_blocking: RunBlocking) -> None:
        super().__init__(Disk(), folder, run_blocking)
        simulated_files = DiskFiles(disk, folder, run_blocking)
        self.read_file, self.replace_file = simulated_files.read_file, simulated_files.replace_file


class _InterruptibleSnapshots(StoreSnapshots):
    """Snapshots whose machine can fail directly before and after it replaces its store."""

    interrupt: Callable[[], None]

    async def install(self, path: Path, index: int, term: int) -> None:
        await self._allow_failure()
        await super().install(path, index, term)
        await self._allow_failure()

    async def _allow_failure(self) -> None:
        self.interrupt()
        await asyncio.sleep(0.002)


class _Indexer:
    """Does the work of the read models' thread, because a replica drops no history that they have not stored."""

    def __init__(self, statements: StatementReader) -> None:
        self._statements = statements

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(INDEXING_INTERVAL_S)
            indexer = self._statements._views.indexer
            while indexer._carry_totals() | indexer._index_next_blocks():
                pass
            if indexer._tail.first_position <= indexer._wanted_position < indexer._tail.end_position:
                indexer._make_run()


class MachineNode(Replica):
    """A replica that reads the clocks of its machine."""

    serves_journal = True
    machine: Machine
    follows_steps = False
    runs_all_tasks = False
    store_limits: StoreLimits
    on_install: Callable[[MachineNode], None]
    """Called before and after the replica replaces its store with a snapshot."""

    @property
    def machine_name(self) -> str:
        return f"{self.group}{self.name}"

    def _build_clock(self) -> GroupClock:
        replicas = len(self.place.config.groups[self.group].replicas)
        wall_ns, steady_ns = self.machine.read_wall_ns, self.machine.read_steady_ns
        return GroupClock(wall_ns, steady_ns=steady_ns, replicas=replicas, follows_steps=self.follows_steps)

    def _open_snapshots(self, folder: DataFolder, machine: StateMachine) -> StoreSnapshots | None:
        if not self.runs_all_tasks:
            return None
        snapshots = _InterruptibleSnapshots(folder, folder.identity, machine, self.store_limits, disk_bytes_spare=0)
        snapshots.interrupt = lambda: self.on_install(self)
        return snapshots

    def _build_tasks(self, worker: RecoveryWorker, statements: StatementReader) -> Sequence[Any]:
        tasks = list(super()._build_tasks(worker, statements))
        if self.runs_all_tasks:
            groups = RpcGroupLookup(self.replica, statements, self.group_clients, self.folder)
            tasks += (
                RefusalReporter(self.replica, groups, worker.drive_now),
                _make_reused_id_detector(self.replica, groups),
                *self._build_cold_tasks(statements),
            )
        return tasks

    def _build_cold_tasks(self, statements: StatementReader) -> Sequence[Any]:
        mover = build_history_mover(self.replica, statements)
        return () if mover is None else (mover, _Indexer(statements))


class StandbyNode(MachineNode):
    """A replica of a standby, which follows the archive."""

    def _build_tasks(self, worker: RecoveryWorker, statements: StatementReader) -> Sequence[Any]:
        follower = ArchiveFollower(self.replica, self.replica.log, Path(self.place.config.standby))
        return follower, *self._build_cold_tasks(statements)
