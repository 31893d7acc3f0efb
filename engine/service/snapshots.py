"""The store as a file, and a file as the store: what the replicated log needs to bring a replica up from far behind."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.raft.snapshot import Snapshot
from engine.service.reading.statements import Statements
from engine.service.replica import Replica
from engine.service.subscriptions.feed import Feed
from engine.service.writing.applier import Applier
from engine.storage.environment import disk_bytes_free
from engine.storage.folder import DataFolder, Identity
from engine.storage.recovery import StoreLimits, open_state
from engine.storage.snapshot import SnapshotInfo, install_snapshot, write_snapshot
from engine.storage.state_machine import StateMachine

LOG: Final = logging.getLogger(__name__)

FOLDER: Final = "snapshots"
OUTGOING: Final = "outgoing"
INCOMING: Final = "incoming"
MEGABYTE: Final = 10**6
BEGIN_TIMES: Final = 3
"""A snapshot is begun where it leaves free so many times what writes need,"""
STAY_TIMES: Final = 2
"""and gives way where there is less than so many times that: nobody's writes are refused for one."""


class StoreSnapshots:
    """Implements `engine.replication.raft.snapshot.SnapshotStore`. On the event loop's thread."""

    def __init__(
        self, folder: DataFolder, identity: Identity, machine: StateMachine, limits: StoreLimits, disk_bytes_spare: int
    ) -> None:
        """`attach` the applier before the log starts. disk_bytes_spare: with less on the disk, writes are refused."""
        self._data, self._identity, self._machine, self._limits = folder, identity, machine, limits
        self._disk_bytes_spare = disk_bytes_spare
        self._folder = folder.path / FOLDER
        self._folder.mkdir(exist_ok=True)
        for left in self._folder.iterdir():
            left.unlink()
        self._made = 0
        self._applier: Applier | None = None
        self._readers: tuple[Statements | Feed, ...] = ()

    def attach(self, applier: Applier, *readers: Statements | Feed) -> None:
        """The apply thread is where the store is replaced; those who read it let go of it meanwhile."""
        self._applier, self._readers = applier, readers

    async def make(self) -> Snapshot:
        """Copy the store while writes go on, until nobody waits for it: it cannot be closed meanwhile. Raises
        `EngineStopped`."""
        lacks = self._lacks(self._machine.space(self._disk_bytes_spare).map_bytes_used)
        require(not lacks, ExitCode.DISK_FULL, lacks)
        self._made += 1  # one that was given up may not have ended yet
        path, is_wanted = self._folder / f"{OUTGOING}-{self._made}", [True]

        def write() -> SnapshotInfo:
            info = write_snapshot(self._machine.store, self._identity, path, lambda: is_wanted[0])
            if not is_wanted[0]:  # since it was copied: it may have been synced for long
                path.unlink(missing_ok=True)
            return info

        try:
            info = await asyncio.to_thread(write)
        except BaseException:
            is_wanted[0] = False
            path.unlink(missing_ok=True)  # if it is there by now; else the thread finds that it is not wanted
            raise
        return Snapshot(path, info.head.log_index, info.head.term, info.file_bytes, info.file_digest)

    async def install(self, path: Path, index: int, term: int) -> None:
        """Replace the store on the apply thread, behind everything handed over before. Raises `EngineStopped`."""
        applier = self._applier
        require(applier is not None, ExitCode.FAILED, "a snapshot arrived before the replica started: report this")
        if applier is not None:
            await applier.run(lambda: self._install(path, index, term))
            applier.jumped_to(index)

    def discard(self, snapshot: Snapshot) -> None:
        """Remove a file that no follower needs any more."""
        snapshot.path.unlink(missing_ok=True)

    def lacks_room(self, size: int) -> str:
        """Say how much is to be freed; what was collected of an earlier one makes room for the next."""
        left = self.incoming()
        return self._lacks(size - (left.stat().st_size if left.exists() else 0))

    def must_go(self) -> str:
        """See `SnapshotStore`."""
        return self._lacks(0, STAY_TIMES)

    def incoming(self) -> Path:
        """Return where a snapshot that arrives is collected."""
        return self._folder / INCOMING

    def _lacks(self, size: int, times: int = BEGIN_TIMES) -> str:
        """A replica that fills its disk with a snapshot would end, and with it all others that are on the same one."""
        short = size + times * self._disk_bytes_spare - disk_bytes_free(self._folder)
        return f"free {-(-short // MEGABYTE):,} MB on the disk of {self._folder}" if short > 0 else ""

    def _install(self, path: Path, index: int, term: int) -> None:
        started = time.monotonic()
        for reader in self._readers:
            reader.suspend()
        self._machine.abandon()
        info = install_snapshot(path, self._data, self._identity)
        _require_fit(info, index, term)
        state, recovered = open_state(self._data, self._identity.group, self._limits)
        self._machine.go_on_from(state)
        for reader in self._readers:
            reader.resume()
        LOG.info(
            "a snapshot took the store's place: %s",
            recovered.sentence(),
            extra={"log_index": index, "seconds": round(time.monotonic() - started, 3)},
        )


def _require_fit(info: SnapshotInfo, index: int, term: int) -> None:
    """The file's own word against the log's."""
    found = (info.head.log_index, info.head.term)
    require(
        found == (index, term),
        ExitCode.DATA_DAMAGED,
        f"a snapshot announced at record {index} stands at {found[0]}: replace this replica",
    )


# Taking over the journal that another replica made, block by block: what a standby does, and a new group.


async def take_over(
    replica: Replica, blocks: Sequence[bytes], until: Callable[[], bool] = lambda: False, *, saves: bool = True
) -> None:
    """Take over the next blocks, whole even if the caller is cancelled; none once `until` says so. Raises
    `EngineStopped`: DATA_DAMAGED where one does not follow, for which this replica is as sound as before.

    saves: whether they are saved then; else they are with what comes next, or soon, and could be taken over again.
    """
    machine, applier = replica.machine, replica.applier

    def take() -> EngineStopped | None:
        damaged = None
        try:
            machine.take(blocks, until)
        except EngineStopped as stopped:
            if stopped.code is not ExitCode.DATA_DAMAGED:
                raise
            damaged = stopped  # raised here, it would end the process
        if saves:
            machine.save()
            for tell in applier.on_save:
                tell()
        return damaged

    if (damaged := await asyncio.shield(applier.run(take))) is not None:
        raise damaged
