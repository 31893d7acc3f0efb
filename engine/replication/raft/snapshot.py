"""Transfers a snapshot of the store to a follower that needs records which the log has discarded.

1. The leader asks the service to write a snapshot file.
2. It streams the file in checksummed pieces, with a bounded number of bytes in flight.
3. Each acknowledgement names the next offset that the follower needs. A lost piece or connection costs only the bytes
   in flight. A restart of either side, or a new leader, restarts the transfer.
4. The follower verifies the BLAKE3 digest of the whole file, and the service installs it atomically.

The log, the store and snapshots share one disk. Either side abandons the snapshot before it would take the space needed
for new writes. The leader also abandons it if the log retained for it outgrows a new snapshot.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.pacing.backoff import Backoff
from engine.replication.raft.core import RaftCore
from engine.replication.raft.follower_acks import StateHashes
from engine.replication.raft.identity import Membership, SnapshotInstallation
from engine.replication.raft.leadership_transfer import ApplyProgress
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.settings import RaftSettings
from engine.replication.transport.frames import Buffer, FrameRefused
from engine.replication.transport.messages import SnapshotAck, SnapshotPiece
from engine.replication.transport.transport import Transport

DISK_CHECK_INTERVAL_S: Final = 1.0
"""Interval between checks that the disk still has room for the current snapshot."""
FOLLOWER_SILENCE_S_MAX: Final = 60.0
"""The leader abandons a snapshot transfer after the follower has not responded for this long.

That releases the snapshot file and the log records that were retained for it.
"""
TRANSFER_GRACE_S: Final = 60.0
"""Minimum age of a snapshot before its transfer may be abandoned because the log has grown too large."""
SNAPSHOT_RETRY_DELAY_S: Final = 30.0
"""Initial delay before the leader tries another snapshot after a lack of disk space on either side."""

FIRST_PIECE_TIMEOUT_S: Final = 20.0
"""A follower that accepts no snapshot bytes for this long is assumed to have no room, and its transfer is dropped."""
SNAPSHOT_RETRY_DELAY_S_MAX: Final = 600.0
"""Upper limit of the delay between snapshot attempts, which doubles after each abandoned attempt."""

log = logging.getLogger(__name__)


class Snapshot(NamedTuple):
    """A complete, synced snapshot file of the store."""

    path: Path
    log_index: int
    """The index of the last log record whose effects the snapshot contains.

    It is at least the store's synced index at the time of the request.
    """
    term: int
    """The term of the record at `log_index`."""
    size: int
    digest: bytes
    """The BLAKE3 digest of the whole file."""


class SnapshotStore(Protocol):
    """The service's interface for creating and installing snapshots.

    The methods are called on the event loop, so implementations must do slow work on a thread.
    """

    async def make(self) -> Snapshot:
        """Write and sync a new snapshot file.

        Raises `EngineStopped` on failure. After DISK_FULL, no partial file is left behind.
        """

    async def install(self, path: Path, index: int, term: int) -> None:
        """Durably replace the ledger store with a verified snapshot file. No log record is applied in the meantime."""

    def discard(self, snapshot: Snapshot) -> None:
        """Delete the file of a snapshot that is no longer needed."""

    def explain_missing_space(self, size: int) -> str:
        """Return the reason why a snapshot of `size` bytes does not fit on disk, or an empty string if it fits."""

    def explain_required_cleanup(self) -> str:
        """Return the reason why snapshot files must be deleted now, or an empty string if they may stay."""

    def incoming_path(self) -> Path:
        """Return the path at which an incoming snapshot is assembled. It must be on the store's file system."""


class SnapshotFiles(Protocol):
    """File access for snapshots. The simulation provides its own implementation."""

    def read(self, path: Path, offset: int, size: int) -> bytes:
        """Read up to `size` bytes at `offset`."""

    def write(self, path: Path, offset: int, data: Buffer) -> None:
        """Write `data` at `offset`. Writing at offset 0 starts a new file."""

    async def finish(self, path: Path) -> bytes:
        """Sync the file and return its BLAKE3 digest."""

    def remove(self, path: Path) -> None:
        """Delete the file if it exists."""


class SnapshotTransfer:
    """The progress of sending one snapshot to one follower."""

    def __init__(self, now_s: float) -> None:
        """Start at offset 0 of the snapshot file."""
        self.acknowledged = 0
        self.sent = 0
        self.progressed_at_s = self.responded_at_s = now_s
        self.offered_at_s: float | None = None
        """The monotonic time at which the first piece of the snapshot was sent to the follower, or None before that."""


class SnapshotSender:
    """Creates snapshots on the leader and streams them to the followers that need one."""

    def __init__(
        self,
        store: SnapshotStore,
        files: SnapshotFiles,
        transport: Transport,
        settings: RaftSettings,
        *,
        now: Callable[[], float],
        stop: Callable[[EngineStopped], None],
        ready: Callable[[], None],
    ) -> None:
        """Start with no snapshot.

        `ready()` is called after a snapshot has been created, so that the Raft event loop starts sending it.
        """
        self._store = store
        self._files = files
        self._transport = transport
        self._settings = settings
        self._now = now
        self._stop = stop
        self._ready = ready
        self._snapshot: Snapshot | None = None
        self._creation_task: asyncio.Task[None] | None = None
        self._creation_base_index = 0
        """The log index just before the oldest retained record, noted when the pending snapshot was requested.

        The snapshot will be at or after this index.
        """
        self._transfers: dict[str, SnapshotTransfer] = {}
        self._next_attempt_s, self._backoff = 0.0, Backoff(SNAPSHOT_RETRY_DELAY_S, SNAPSHOT_RETRY_DELAY_S_MAX)
        """The earliest time for the next snapshot, and the delay to apply after the next abandoned attempt."""
        self._next_disk_check_s = self._made_at_s = 0.0

    def start_transfer(self, peer: str, base_index: int) -> None:
        """Start sending a snapshot to a follower that needs discarded log records (up to `base_index`).

        A snapshot is created first if no usable one exists.
        """
        has_usable_snapshot = self._snapshot is not None and self._snapshot.log_index >= base_index
        if peer not in self._transfers and (has_usable_snapshot or self._creation_task is not None):
            self._transfers[peer] = SnapshotTransfer(self._now())
        elif not has_usable_snapshot and self._creation_task is None and self._now() >= self._next_attempt_s:
            self._discard()
            self._transfers, self._creation_base_index = {peer: SnapshotTransfer(self._now())}, base_index
            self._creation_task = asyncio.get_running_loop().create_task(self._make())

    def step(self, log_bytes: int) -> None:
        """Abandon the snapshot if it and the log retained for it use too much disk. Call this once per tick.

        `log_bytes` is the size of the whole log.
        """
        now_s = self._now()
        if now_s < self._next_disk_check_s or (self._creation_task is None and self._snapshot is None):
            return
        self._next_disk_check_s = now_s + DISK_CHECK_INTERVAL_S
        reason = self._store.explain_required_cleanup()
        if not reason and self._snapshot is not None:
            log_is_too_large = log_bytes > self._snapshot.size + self._settings.retained_bytes_max
            log_is_too_large &= now_s - self._made_at_s > TRANSFER_GRACE_S
            reason = "the log is growing faster than the snapshot is transferred" if log_is_too_large else ""
        if reason:
            log.warning("abandoned the snapshot for replica %s: %s", " and ".join(self._transfers), reason)
            self._next_attempt_s = now_s + self._backoff.take_s()
            self.end_term()

    def pinned_index(self) -> int | None:
        """Return the log index after which records must be kept for the current or pending snapshot, or None.

        Without this, sustained load would trim the records after each snapshot before the follower could use it.
        """
        if self._snapshot is not None:
            return self._snapshot.log_index
        return None if self._creation_task is None else self._creation_base_index

    def send_pieces(self, term: int) -> None:
        """Send each follower as many snapshot pieces as its send window allows.

        Call this at the end of each pass of the Raft event loop.
        """
        for peer, transfer in list(self._transfers.items()):
            if self._snapshot is not None:
                self._fill_window(peer, transfer, self._snapshot, term)

    def handle_ack(self, peer: str, ack: SnapshotAck) -> int | None:
        """Process a follower's acknowledgement. Return the snapshot's log index if the follower has installed it."""
        snapshot, transfer = self._snapshot, self._transfers.get(peer)
        if snapshot is None or transfer is None or ack.index != snapshot.log_index:
            return None
        transfer.responded_at_s = self._now()
        if ack.installed:
            self._backoff.reset()
            self._drop(peer)
            return snapshot.log_index
        if ack.offset != transfer.acknowledged:
            transfer.acknowledged, transfer.progressed_at_s = ack.offset, self._now()
            transfer.sent = max(transfer.sent, ack.offset)
            if not ack.offset:  # the follower lost its partial file, so start from the beginning
                transfer.sent, transfer.offered_at_s = 0, self._now()
        return None

    def connection_changed(self, peer: str) -> None:
        """Rewind a peer's snapshot transfer to the last acknowledged offset, because a reconnection loses pieces."""
        self._next_attempt_s = 0.0
        self._backoff.reset()
        if (transfer := self._transfers.get(peer)) is not None:
            transfer.sent = transfer.acknowledged

    def end_term(self) -> None:
        """Cancel all snapshot transfers and delete the snapshot, for example after losing leadership.

        A former leader may soon need to install a snapshot itself, which requires that its store is not being copied.
        """
        if self._creation_task is not None:
            self._creation_task.cancel()
        self._transfers.clear()
        self._discard()

    def close(self) -> None:
        """Cancel all snapshot work at shutdown."""
        self.end_term()

    # Private methods.

    async def _make(self) -> None:
        try:
            snapshot = await self._store.make()
        except EngineStopped as error:
            if error.code is not ExitCode.DISK_FULL:
                return self._stop(error)
            followers = " and ".join(self._transfers)
            log.warning(
                "replica %s needs a snapshot, but this replica has no disk space to create it: %s; free disk space "
                "on this machine",
                followers,
                error,
            )
            self._next_attempt_s = self._now() + SNAPSHOT_RETRY_DELAY_S
            return self._transfers.clear()
        finally:
            self._creation_task = None
        self._snapshot, self._made_at_s = snapshot, self._now()
        if not self._transfers:
            return self._discard()
        log.info("made a snapshot at log index %d, %d bytes", snapshot.log_index, snapshot.size)
        return self._ready()

    def _fill_window(self, peer: str, transfer: SnapshotTransfer, snapshot: Snapshot, term: int) -> None:
        now = self._now()
        if transfer.offered_at_s is None:  # start the timeouts only once the file exists
            transfer.offered_at_s = transfer.responded_at_s = now
        if now - transfer.responded_at_s > FOLLOWER_SILENCE_S_MAX:
            return self._drop(peer)
        if not transfer.acknowledged and now - transfer.offered_at_s > FIRST_PIECE_TIMEOUT_S:
            self._next_attempt_s = now + self._backoff.take_s()
            return self._drop(peer)
        if now - transfer.progressed_at_s > self._settings.snapshot_retry_s:
            # If the follower has the whole file, resending the last byte makes it report whether it has installed the
            # snapshot or needs it again.
            transfer.sent, transfer.progressed_at_s = min(transfer.acknowledged, snapshot.size - 1), now
        while (
            transfer.sent < snapshot.size
            and transfer.sent - transfer.acknowledged < self._settings.snapshot_window_bytes
            and self._transport.writable(peer)
        ):
            data = self._files.read(snapshot.path, transfer.sent, self._settings.snapshot_piece_bytes)
            self._transport.send(peer, _build_piece(snapshot, term, transfer.sent, data), [data])
            transfer.sent += len(data)
        return None

    def _drop(self, peer: str) -> None:
        del self._transfers[peer]
        if not self._transfers:
            self._discard()

    def _discard(self) -> None:
        if self._snapshot is not None:
            self._store.discard(self._snapshot)
            self._snapshot = None


class IncomingSnapshot(NamedTuple):
    """Identifies the snapshot that a follower is receiving."""

    log_index: int
    index_term: int
    size: int
    digest: bytes


class SnapshotReceiver:
    """Assembles, verifies and installs a snapshot on a follower."""

    def __init__(
        self,
        store: SnapshotStore,
        files: SnapshotFiles,
        *,
        stop: Callable[[EngineStopped], None],
        begin_install: Callable[[int, int], bool],
        installed: Callable[[int, int], None],
        now: Callable[[], float],
    ) -> None:
        """Store the callbacks that run before and after a snapshot is installed.

        `begin_install(index, term)` records the installation durably and pauses `apply`, or returns False if the
        snapshot is no longer needed. `installed(index, term)` restarts the log after the snapshot.
        """
        self._store = store
        self._files = files
        self._stop = stop
        self._begin_install = begin_install
        self._installed = installed
        self._now, self._last_piece_at_s = now, 0.0
        self._incoming: IncomingSnapshot | None = None
        self._next_offset = 0
        self._no_space_reason = ""
        self._install_task: asyncio.Task[None] | None = None

    def handle_piece(self, piece: SnapshotPiece, payload: memoryview) -> SnapshotAck:
        """Store one piece of a snapshot file and return the acknowledgement. Raises `FrameRefused` if it is corrupt."""
        if crc32c(payload) != piece.checksum or piece.offset + len(payload) > piece.size:
            raise FrameRefused(f"a piece of the snapshot at log index {piece.index} was damaged in transit")
        self._last_piece_at_s = self._now()
        if self._install_task is None:
            self._collect(piece, payload)
        return SnapshotAck(piece.term, piece.index, self._next_offset, installed=False)

    def step(self) -> None:
        """Delete a partial snapshot whose sender has been silent for too long. Call this once per tick."""
        if (
            self._incoming
            and self._install_task is None
            and self._now() - self._last_piece_at_s > 2 * FOLLOWER_SILENCE_S_MAX
        ):
            self._forget()

    def close(self) -> None:
        """Cancel any verification or installation. After a restart, the snapshot is transferred again."""
        if self._install_task is not None:
            self._install_task.cancel()

    # Private methods.

    def _collect(self, piece: SnapshotPiece, payload: memoryview) -> None:
        incoming_snapshot = IncomingSnapshot(piece.index, piece.index_term, piece.size, piece.digest)
        if incoming_snapshot != self._incoming:
            self._incoming, self._next_offset = incoming_snapshot, 0
        if piece.offset != self._next_offset or (not piece.offset and self._is_out_of_space(piece.size)):
            return
        if piece.offset and (reason := self._store.explain_required_cleanup()):
            log.warning("discarded a partly received snapshot, which the leader must send again: %s", reason)
            self._forget()
            return
        self._files.write(self._store.incoming_path(), piece.offset, payload)
        self._next_offset += len(payload)
        if self._next_offset == piece.size:
            self._install_task = asyncio.get_running_loop().create_task(self._finish(incoming_snapshot))

    def _forget(self) -> None:
        self._incoming, self._next_offset = None, 0
        self._files.remove(self._store.incoming_path())

    def _is_out_of_space(self, size: int) -> bool:
        previous_reason, self._no_space_reason = self._no_space_reason, self._store.explain_missing_space(size)
        if self._no_space_reason and not previous_reason:
            log.warning("this replica is far behind, and has no disk space for a snapshot: %s", self._no_space_reason)
        return bool(self._no_space_reason)

    async def _finish(self, snapshot: IncomingSnapshot) -> None:
        try:
            await self._check_and_install(snapshot)
        except EngineStopped as fatal_error:
            self._stop(fatal_error)
        except Exception as error:  # the store may be unusable, so stop instead of hanging silently
            message = f"a snapshot could not be installed ({error!r}): check the disk, then restart this replica"
            self._stop(EngineStopped(ExitCode.FAILED, message))
        finally:
            self._install_task = None
            self._forget()

    async def _check_and_install(self, snapshot: IncomingSnapshot) -> None:
        path = self._store.incoming_path()
        if await self._files.finish(path) != snapshot.digest:
            log.warning(
                "the snapshot at log index %d does not match its digest and will be transferred again",
                snapshot.log_index,
            )
            return
        if self._begin_install(snapshot.log_index, snapshot.index_term):
            await self._store.install(path, snapshot.log_index, snapshot.index_term)
            self._installed(snapshot.log_index, snapshot.index_term)
            log.info("installed a snapshot at log index %d", snapshot.log_index)


def _build_piece(snapshot: Snapshot, term: int, offset: int, data: bytes) -> SnapshotPiece:
    if not data:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the snapshot file {snapshot.path} has {offset} bytes instead of {snapshot.size}: check the disk, then "
            "start again",
        )
    return SnapshotPiece(term, snapshot.log_index, snapshot.term, snapshot.size, snapshot.digest, offset, crc32c(data))


# Installing a snapshot. The installation is recorded durably first, so that the next start can finish it after a crash.


class SnapshotInstaller:
    """Coordinates the Raft state with a snapshot installation.

    While `active`, nothing is applied, appended or voted on.
    """

    def __init__(
        self,
        core: RaftCore,
        wal: PySyncObjLog,
        membership: Membership,
        hashes: StateHashes,
        backlog: ApplyProgress,
        turn_soon: Callable[[], None],
    ) -> None:
        """Start with no installation in progress."""
        self._core = core
        self._wal = wal
        self._membership = membership
        self._hashes = hashes
        self._backlog = backlog
        self._turn_soon = turn_soon
        self.active = False

    def has_record(self, log_index: int, term: int) -> bool:
        """Return whether a snapshot at this index and term is unnecessary, because this replica already has that
        record.
        """
        wal = self._wal
        if log_index <= max(wal.base_index, self._core.applied_index):
            return True
        return log_index <= wal.last_index and wal.term_at(log_index) == term

    def begin(self, log_index: int, term: int) -> bool:
        """Durably record that a snapshot installation is starting.

        Returns False, and records nothing, if the log has caught up in the meantime so that the snapshot is not needed.
        """
        if self.has_record(log_index, term):
            return False
        self._membership.note_installation(SnapshotInstallation(log_index, term))
        self.active = True
        return True

    def finish(self, log_index: int, term: int) -> None:
        """Make the log continue from the snapshot's index and term, after the snapshot has replaced the store
        on disk.
        """
        self._wal.restart_at(log_index, term)
        self._core.restart_at(log_index)
        self._hashes.forget()
        self._backlog.begin(log_index)
        self._membership.note_installation(None)
        self.active = False
        self._turn_soon()


# Catching up after a snapshot. A follower still needs the records that were logged during the transfer, and under load
# these may exceed the normal retention. If they were discarded, the follower would need one snapshot after another and
# never catch up.

LOG_GROWTH_FACTOR_MAX: Final = 2
"""Factor by which the leader's log may grow while it keeps records for a follower that has installed a snapshot.

If the follower is slower than the load and the log outgrows this limit, the records are no longer kept for it.
"""
CATCH_UP_STALL_S_MAX: Final = 20.0
"""The leader stops keeping log records for a follower that is catching up if it makes no progress for this long."""


class _CatchUpProgress(NamedTuple):
    """The progress and retention limits of one follower that is catching up after a snapshot."""

    match_index: int
    target_index: int
    """The log index at which the follower counts as caught up, so that the leader stops keeping extra records
    for it.
    """
    log_bytes_max: int
    progressed_at_s: float


class CatchUpRetention:
    """Retains log records on the leader for followers that are catching up after a snapshot."""

    def __init__(
        self, wal: PySyncObjLog, sender: AppendSender, settings: RaftSettings, now: Callable[[], float]
    ) -> None:
        """Start with no follower catching up."""
        self._wal, self._sender, self._settings, self._now = wal, sender, settings, now
        self._followers: dict[str, _CatchUpProgress] = {}

    def track_follower(self, peer: str, log_index: int) -> None:
        """Start retaining the records after `log_index` for a follower that has installed a snapshot."""
        bytes_max = LOG_GROWTH_FACTOR_MAX * self._wal.log_bytes + self._settings.retained_bytes_max
        self._followers[peer] = _CatchUpProgress(log_index, self._wal.last_index, bytes_max, self._now())

    def forget(self, peer: str) -> None:
        """Stop retaining records for a follower that has disconnected."""
        self._followers.pop(peer, None)

    def end_term(self) -> None:
        """Stop retaining records for all followers after losing leadership."""
        self._followers.clear()

    def pinned_index(self) -> int | None:
        """Return the log index after which records must be kept for followers that are catching up, or None.

        This is the lowest index that any of those followers has acknowledged.
        """
        self._followers = {
            peer: updated_progress
            for peer, follower in self._followers.items()
            if (updated_progress := self._refresh_progress(peer, follower)) is not None
        }
        return min((follower.match_index for follower in self._followers.values()), default=None)

    def _refresh_progress(self, peer: str, follower: _CatchUpProgress) -> _CatchUpProgress | None:
        """Return the updated progress of a follower that is catching up after a snapshot.

        Returns None if the follower has caught up or stalled, or if the log kept for it has exceeded its size limit.
        """
        match_index, now_s = self._sender.followers[peer].match_index, self._now()
        if match_index > follower.match_index:
            follower = follower._replace(match_index=match_index, progressed_at_s=now_s)
        is_finished = follower.match_index >= follower.target_index or self._wal.log_bytes > follower.log_bytes_max
        return None if is_finished or now_s - follower.progressed_at_s > CATCH_UP_STALL_S_MAX else follower
