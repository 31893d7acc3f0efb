"""Writes and installs store snapshots, with which the replicated log catches up a replica that lags far behind."""

import asyncio
import logging
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Final

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from engine.replication.raft.snapshot import Snapshot
from engine.service.applying.applier import Applier
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.service.subscriptions.feed import JournalFeed
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_blocks import limit_fetching
from engine.storage.environment import data_file_bytes, disk_bytes_free
from engine.storage.folder import DataFolder, FolderIdentity
from engine.storage.recovery import StoreLimits, open_state
from engine.storage.snapshot import SNAPSHOT_FOLDER, SnapshotInfo, install_snapshot, write_snapshot

LOG: Final = logging.getLogger(__name__)

OUTGOING_FILE_PREFIX: Final = "outgoing"
INCOMING_FILE: Final = "incoming"
SOURCE_FILE: Final = "source"
MEGABYTE: Final = 10**6
START_HEADROOM_MULTIPLIER: Final = 3
"""Free disk space that a new snapshot must leave, as a multiple of the minimum that writes need."""
KEEP_HEADROOM_MULTIPLIER: Final = 2
"""Free disk space below which a snapshot is discarded so that writes can continue, as a multiple of the minimum that
writes need.
"""


class StoreSnapshots:
    """Creates and installs snapshots of a replica's store. Use it only on the event loop.

    Implements `engine.replication.raft.snapshot.SnapshotStore`.
    """

    def __init__(
        self,
        folder: DataFolder,
        identity: FolderIdentity,
        machine: StateMachine,
        limits: StoreLimits,
        disk_bytes_spare: int,
    ) -> None:
        """Prepare an empty snapshot folder. Call `attach` before the log starts.

        `disk_bytes_spare` is the free space below which writes are refused.
        """
        self._data, self._identity, self._machine, self._limits = folder, identity, machine, limits
        self._disk_bytes_spare = disk_bytes_spare
        self._folder = folder.path / SNAPSHOT_FOLDER
        self._folder.mkdir(exist_ok=True)
        for leftover in self._folder.iterdir():
            leftover.unlink()
        self._snapshot_count = self._install_count = 0
        self._statements: StatementReader | None = None
        self._applier: Applier | None = None
        self._readers: tuple[StatementReader | JournalFeed, ...] = ()

    def attach(self, applier: Applier, statements: StatementReader, feed: JournalFeed) -> None:
        """Register the applier, whose thread replaces the store, and the readers that must be suspended meanwhile."""
        self._applier, self._statements, self._readers = applier, statements, (statements, feed)

    async def make(self, *, needs_views: bool = False) -> Snapshot:
        """Write a snapshot of the store while writes continue. Raises `EngineStopped`.

        Cancelling the call or installing a snapshot stops the copy, because the store cannot be closed while it is
        being copied. The read models are included if `needs_views` is true, or if rebuilding them needs cold history.
        """
        store, install_count = self._machine.store, self._install_count
        statements = self._statements if needs_views or store.cold.hot_start.position else None
        views_bytes = 0 if statements is None else data_file_bytes(self._data.views)
        space_advice = self._format_space_needed(store.space().map_bytes_used + views_bytes)
        require(not space_advice, ExitCode.DISK_FULL, space_advice)
        self._snapshot_count += 1  # use a new name, because a cancelled snapshot may still be running
        path, is_wanted = self._folder / f"{OUTGOING_FILE_PREFIX}-{self._snapshot_count}", [True]

        def should_continue() -> bool:
            return is_wanted[0] and install_count == self._install_count

        def write() -> SnapshotInfo:
            with nullcontext() if statements is None else statements.open_views_copy() as copy_views:
                info = write_snapshot(store, self._identity, path, should_continue, copy_views)
            if not is_wanted[0]:  # cancelled after the copy, during the possibly long sync
                path.unlink(missing_ok=True)
            return info

        try:
            info = await asyncio.to_thread(write)
        except BaseException:
            is_wanted[0] = False
            path.unlink(missing_ok=True)  # if the file does not exist yet, the thread notices the cancellation
            raise
        return Snapshot(path, info.head.log_index, info.head.term, info.file_bytes, info.file_digest)

    async def install(self, path: Path, index: int, term: int) -> None:
        """Replace the store with a snapshot on the apply thread, after all queued records. Raises `EngineStopped`."""
        applier = self._require_applier()
        await applier.run(lambda: self._install(path, index, term))
        applier.skip_to(index)

    async def install_source(self, info: SnapshotInfo, lineage: tuple[int, ...]) -> None:
        """Start a new group's store from the snapshot at `source_path`. Raises `EngineStopped`.

        `lineage` is empty if the snapshot is not the source group's but the new group's own. Nothing is installed if
        the log has installed a snapshot first.
        """

        def install() -> None:
            if not self._machine.head.log_index:
                self._install(self.source_path(), info.head.log_index, info.head.term, lineage)

        await asyncio.shield(self._require_applier().run(install))

    def discard(self, snapshot: Snapshot) -> None:
        """Delete a snapshot file that no follower needs any more."""
        snapshot.path.unlink(missing_ok=True)

    def explain_missing_space(self, size: int) -> str:
        """Return a message that says how much disk space to free for an incoming snapshot of `size` bytes, or an empty
        string if it fits.

        The file of an earlier incoming snapshot counts as free space.
        """
        partial_file = self.incoming_path()
        return self._format_space_needed(size - (partial_file.stat().st_size if exists(partial_file) else 0))

    def explain_required_cleanup(self) -> str:
        """Describe the space to free if the disk is too full to keep a snapshot. Otherwise return an empty string."""
        return self._format_space_needed(0, KEEP_HEADROOM_MULTIPLIER)

    def incoming_path(self) -> Path:
        """Return the path at which an incoming snapshot is assembled."""
        return self._folder / INCOMING_FILE

    def source_path(self) -> Path:
        """Return the path at which a new group's replica assembles the snapshot of its source group."""
        return self._folder / SOURCE_FILE

    def _require_applier(self) -> Applier:
        if self._applier is None:
            raise EngineStopped(ExitCode.FAILED, "a snapshot arrived before the replica started: report this as a bug")
        return self._applier

    def _format_space_needed(self, size: int, multiplier: int = START_HEADROOM_MULTIPLIER) -> str:
        """Describe the space to free before writing `size` bytes, or return an empty string if there is enough.

        A snapshot that filled the disk would stop every replica that shares it.
        """
        missing_bytes = size + multiplier * self._disk_bytes_spare - disk_bytes_free(self._folder)
        return f"free {-(-missing_bytes // MEGABYTE):,} MB on the disk of {self._folder}" if missing_bytes > 0 else ""

    @limit_fetching(None)  # This job cannot be repeated.
    def _install(self, path: Path, index: int, term: int, lineage: tuple[int, ...] = ()) -> None:
        started_s = time.monotonic()
        self._install_count += 1
        for reader in self._readers:
            reader.suspend()
        self._machine.abandon()
        info = install_snapshot(path, self._data, self._identity, lineage)
        _require_announced_index(info, index, term)
        state, recovery = open_state(self._data, self._identity.group, self._limits)
        self._machine.switch_to_state(state)
        for reader in self._readers:
            reader.resume()
        LOG.info(
            "installed a snapshot as the store: %s",
            recovery.format_summary(),
            extra={"log_index": index, "seconds": round(time.monotonic() - started_s, 3)},
        )


def _require_announced_index(info: SnapshotInfo, index: int, term: int) -> None:
    """Raise `EngineStopped` unless the snapshot file is at the log index and term that the log announced."""
    actual = (info.head.log_index, info.head.term)
    require(
        actual == (index, term),
        ExitCode.DATA_DAMAGED,
        f"a snapshot does not match its announced log index {index} or term (its log index is {actual[0]}): replace "
        "this replica",
    )


# Applying journal blocks that another replica wrote, as a standby or a new group does.


async def apply_journal_blocks(
    replica: Replica,
    blocks: Sequence[bytes | memoryview],
    should_stop: Callable[[], bool] = lambda: False,
    *,
    saves: bool = True,
) -> None:
    """Apply the next journal blocks on the apply thread, stopping early if `should_stop` returns True.

    The work completes even if the caller is cancelled. If `saves` is False, the blocks are saved later and may have to
    be fetched again after a crash. Raises `EngineStopped`. With DATA_DAMAGED, a block did not follow its predecessor
    and this replica is still intact.
    """
    machine, applier = replica.machine, replica.applier

    @limit_fetching(None)  # This job cannot be repeated.
    def take() -> EngineStopped | None:
        damage_error = None
        try:
            machine.replay_blocks(blocks, should_stop)
        except EngineStopped as error:
            if error.code is not ExitCode.DATA_DAMAGED:
                raise
            damage_error = error  # raising on the apply thread would end the process
        if saves:
            machine.save()
            for callback in applier.on_save:
                callback()
        return damage_error

    if (damage_error := await asyncio.shield(applier.run(take))) is not None:
        raise damage_error
