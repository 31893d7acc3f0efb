"""Snapshots between replicas: made by the service, moved in checked pieces, installed whole or not at all.

The leader asks the service for a snapshot when a follower needs records that the log has dropped, and streams the file
in pieces with a checksum each, a bounded number of bytes on their way. Every ack names the next offset that is wanted,
so a lost piece or connection costs what was on its way, and a restart of either side, or another leader, a repetition.
The follower checks the whole file's BLAKE3 digest before the service may install it.

Log, store and snapshots share a disk, and the snapshot is what gives way, on either side: before room becomes short for
what is posted, and before the log that is kept behind it takes more than another one would.
"""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.raft.core import RaftCore
from engine.replication.raft.follower_acks import StateHashes
from engine.replication.raft.identity import Installation, Membership
from engine.replication.raft.leadership_transfer import Backlog
from engine.replication.raft.pysyncobj_log import LibraryLog
from engine.replication.raft.sender import Sender
from engine.replication.raft.settings import RaftSettings
from engine.replication.transport.frames import Buffer, FrameRefused
from engine.replication.transport.messages import SnapshotAck, SnapshotPiece
from engine.replication.transport.transport import Transport

LOOK_EVERY_S: Final = 1.0
"""How often to look whether there is still room for what is there."""
AWAY_S_MAX: Final = 60.0
"""A follower that has not answered for so long begins anew when it is back: until then the file is kept, and the log
behind it."""
LONG_S: Final = 60.0
"""A snapshot that arrives within this time is waited for, however long the log becomes."""
ROOM_AGAIN_S: Final = 30.0
"""How long a leader without room for a snapshot waits before it looks again: its group needs it more."""

REFUSED_S_MAX: Final = 20.0
"""A follower that has taken nothing of a snapshot for so long has no room for it: the file goes, and the log that is
kept behind it."""
REFUSED_AGAIN_S_MAX: Final = 600.0
"""Each time that pause doubles before another one is made, up to this."""

log = logging.getLogger(__name__)


class Snapshot(NamedTuple):
    """A finished, synced snapshot file of the store."""

    path: Path
    log_index: int
    """The last log index applied in it; at or above the index that the store had synced when it was asked for."""
    term: int
    """The term of that record."""
    size: int
    digest: bytes
    """BLAKE3 of the whole file."""


class SnapshotStore(Protocol):
    """What the service gives: its store as a file, and a file as its store. Called on the loop; the work belongs in a
    thread."""

    async def make(self) -> Snapshot:
        """Write a snapshot into a file of its own, synced. Raises `EngineStopped` if that cannot be: DISK_FULL with
        nothing left of it."""

    async def install(self, path: Path, index: int, term: int) -> None:
        """Replace the store by the checked file; durable when this returns. `apply` is not called meanwhile."""

    def discard(self, snapshot: Snapshot) -> None:
        """A snapshot made is no longer needed: remove its file."""

    def lacks_room(self, size: int) -> str:
        """Return why no snapshot of so many bytes can be collected, one sentence; empty: it can."""

    def must_go(self) -> str:
        """Return why what is there of snapshots has to go, one sentence; empty: it may stay."""

    def incoming(self) -> Path:
        """Where to collect a snapshot that arrives: in the data folder, on the same file system as the store."""


class SnapshotFiles(Protocol):
    """Plain file access; the simulation has its own."""

    def read(self, path: Path, offset: int, size: int) -> bytes:
        """Read a piece."""

    def write(self, path: Path, offset: int, data: Buffer) -> None:
        """Write a piece; offset 0 begins the file anew."""

    async def finish(self, path: Path) -> bytes:
        """Sync the file and return the BLAKE3 digest of the whole."""

    def remove(self, path: Path) -> None:
        """Remove it if it is there."""


class Transfer:
    """One snapshot on its way to one follower."""

    def __init__(self, now_s: float) -> None:
        """At the beginning of the file."""
        self.acknowledged = 0
        self.sent = 0
        self.moved_at_s = self.answered_at_s = now_s
        self.offered_at_s: float | None = None
        """When its first piece was sent."""


class SnapshotSender:
    """The leader's side."""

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
        """`ready()` is called when a snapshot has been made, so that a turn begins to send it."""
        self._store = store
        self._files = files
        self._transport = transport
        self._settings = settings
        self._now = now
        self._stop = stop
        self._ready = ready
        self._snapshot: Snapshot | None = None
        self._making: asyncio.Task[None] | None = None
        self._making_from_index = 0
        """The log's base when the snapshot that is being made was asked for: it will stand there, or behind."""
        self._transfers: dict[str, Transfer] = {}
        self._make_at_s, self._pause_s = 0.0, ROOM_AGAIN_S
        """Not before, for lack of room here or there, and how long after the next one that nobody takes."""
        self._look_at_s = self._made_at_s = 0.0

    def needed(self, peer: str, base_index: int) -> None:
        """A follower is behind the log, whose oldest known record is at `base_index`."""
        usable = self._snapshot is not None and self._snapshot.log_index >= base_index
        if peer not in self._transfers and (usable or self._making is not None):
            self._transfers[peer] = Transfer(self._now())
        elif not usable and self._making is None and self._now() >= self._make_at_s:
            self._discard()
            self._transfers, self._making_from_index = {peer: Transfer(self._now())}, base_index
            self._making = asyncio.get_running_loop().create_task(self._make())

    def step(self, log_bytes: int) -> None:
        """Once a tick: let the snapshot give way where it, and the log that is kept behind it, take too much room;
        log_bytes: of the whole log."""
        now_s = self._now()
        if now_s < self._look_at_s or (self._making is None and self._snapshot is None):
            return
        self._look_at_s = now_s + LOOK_EVERY_S
        why = self._store.must_go()
        if not why and self._snapshot is not None:
            is_long = log_bytes > self._snapshot.size + self._settings.retained_bytes_max
            is_long &= now_s - self._made_at_s > LONG_S
            why = "the log grows faster than it arrives" if is_long else ""
        if why:
            log.warning("the snapshot for replica %s gives way: %s", " and ".join(self._transfers), why)
            self._make_at_s, self._pause_s = now_s + self._pause_s, min(2 * self._pause_s, REFUSED_AGAIN_S_MAX)
            self.end_term()

    def held_index(self) -> int | None:
        """While a snapshot is in use, the log keeps what follows it, and while one is being made what will: else that
        would be dropped before it is made, and so with the next one, for as long as the load goes on."""
        if self._snapshot is not None:
            return self._snapshot.log_index
        return None if self._making is None else self._making_from_index

    def send_pieces(self, term: int) -> None:
        """Fill each transfer's window: the end of a turn."""
        for peer, transfer in list(self._transfers.items()):
            if self._snapshot is not None:
                self._fill(peer, transfer, self._snapshot, term)

    def acknowledged(self, peer: str, ack: SnapshotAck) -> int | None:
        """A follower wants more; returns the snapshot's index if it holds it now."""
        snapshot, transfer = self._snapshot, self._transfers.get(peer)
        if snapshot is None or transfer is None or ack.index != snapshot.log_index:
            return None
        transfer.answered_at_s = self._now()
        if ack.installed:
            self._pause_s = ROOM_AGAIN_S
            self._drop(peer)
            return snapshot.log_index
        if ack.offset != transfer.acknowledged:
            transfer.acknowledged, transfer.moved_at_s = ack.offset, self._now()
            transfer.sent = max(transfer.sent, ack.offset)
            if not ack.offset:  # it lost what it had, and is offered all of it anew
                transfer.sent, transfer.offered_at_s = 0, self._now()
        return None

    def connection_changed(self, peer: str) -> None:
        """What was on its way to this peer is lost, and sent again: once it is back, it says where to go on."""
        self._make_at_s, self._pause_s = 0.0, ROOM_AGAIN_S
        if (transfer := self._transfers.get(peer)) is not None:
            transfer.sent = transfer.acknowledged

    def end_term(self) -> None:
        """Nobody is to get it, as this replica no longer leads. It may soon need a snapshot itself, for which its store
        must not be in use."""
        if self._making is not None:
            self._making.cancel()
        self._transfers.clear()
        self._discard()

    def close(self) -> None:
        """Stop making snapshots."""
        self.end_term()

    # Within.

    async def _make(self) -> None:
        try:
            snapshot = await self._store.make()
        except EngineStopped as stopped:
            if stopped.code is not ExitCode.DISK_FULL:
                return self._stop(stopped)
            whom = " and ".join(self._transfers)
            log.warning("replica %s waits for a snapshot, for which this one has no room: %s", whom, stopped)
            self._make_at_s = self._now() + ROOM_AGAIN_S
            return self._transfers.clear()
        finally:
            self._making = None
        self._snapshot, self._made_at_s = snapshot, self._now()
        if not self._transfers:
            return self._discard()
        log.info("made a snapshot at log index %d, %d bytes", snapshot.log_index, snapshot.size)
        return self._ready()

    def _fill(self, peer: str, transfer: Transfer, snapshot: Snapshot, term: int) -> None:
        now = self._now()
        if transfer.offered_at_s is None:  # while the file was made there was nothing to answer
            transfer.offered_at_s = transfer.answered_at_s = now
        if now - transfer.answered_at_s > AWAY_S_MAX:
            return self._drop(peer)
        if not transfer.acknowledged and now - transfer.offered_at_s > REFUSED_S_MAX:
            self._make_at_s, self._pause_s = now + self._pause_s, min(2 * self._pause_s, REFUSED_AGAIN_S_MAX)
            return self._drop(peer)
        if now - transfer.moved_at_s > self._settings.snapshot_retry_s:
            # Who has all is asked by the last byte whether it is installed, or has to be sent again.
            transfer.sent, transfer.moved_at_s = min(transfer.acknowledged, snapshot.size - 1), now
        while (
            transfer.sent < snapshot.size
            and transfer.sent - transfer.acknowledged < self._settings.snapshot_window_bytes
            and self._transport.writable(peer)
        ):
            data = self._files.read(snapshot.path, transfer.sent, self._settings.snapshot_piece_bytes)
            self._transport.send(peer, _piece(snapshot, term, transfer.sent, data), [data])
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


class Incoming(NamedTuple):
    """Which snapshot is being collected."""

    log_index: int
    index_term: int
    size: int
    digest: bytes


class SnapshotReceiver:
    """The follower's side."""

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
        """`begin_install(index, term)` notes it durably and stops `apply`, or returns False if the snapshot is of no
        use any more; `installed(index, term)` restarts the log behind it."""
        self._store = store
        self._files = files
        self._stop = stop
        self._begin_install = begin_install
        self._installed = installed
        self._now, self._heard_at_s = now, 0.0
        self._incoming: Incoming | None = None
        self._wanted = 0
        self._lacks = ""
        self._finishing: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether a snapshot is being checked or installed."""
        return self._finishing is not None

    def piece(self, piece: SnapshotPiece, payload: memoryview) -> SnapshotAck:
        """Take one piece; returns what to tell the leader. Raises `FrameRefused` if it was damaged on the way."""
        if crc32c(payload) != piece.checksum or piece.offset + len(payload) > piece.size:
            raise FrameRefused(f"a piece of the snapshot at {piece.index} was damaged on the way")
        self._heard_at_s = self._now()
        if self._finishing is None:
            self._collect(piece, payload)
        return SnapshotAck(piece.term, piece.index, self._wanted, installed=False)

    def step(self) -> None:
        """Once a tick: what nobody has sent more of for long does not stay."""
        if self._incoming and self._finishing is None and self._now() - self._heard_at_s > 2 * AWAY_S_MAX:
            self._forget()

    def close(self) -> None:
        """Stop; what was collected is collected again."""
        if self._finishing is not None:
            self._finishing.cancel()

    # Within.

    def _collect(self, piece: SnapshotPiece, payload: memoryview) -> None:
        incoming = Incoming(piece.index, piece.index_term, piece.size, piece.digest)
        if incoming != self._incoming:
            self._incoming, self._wanted = incoming, 0
        if piece.offset != self._wanted or (not piece.offset and self._lacks_room(piece.size)):
            return
        if piece.offset and (why := self._store.must_go()):
            log.warning("what this replica has of a snapshot gives way: %s", why)
            self._forget()
            return
        self._files.write(self._store.incoming(), piece.offset, payload)
        self._wanted += len(payload)
        if self._wanted == piece.size:
            self._finishing = asyncio.get_running_loop().create_task(self._finish(incoming))

    def _forget(self) -> None:
        self._incoming, self._wanted = None, 0
        self._files.remove(self._store.incoming())

    def _lacks_room(self, size: int) -> bool:
        before, self._lacks = self._lacks, self._store.lacks_room(size)
        if self._lacks and not before:
            log.warning("this replica is far behind, and has no room for a snapshot: %s", self._lacks)
        return bool(self._lacks)

    async def _finish(self, incoming: Incoming) -> None:
        try:
            await self._check_and_install(incoming)
        except EngineStopped as stopped:
            self._stop(stopped)
        except Exception as error:  # the store may be gone: nothing here would go on, and nobody would know
            words = f"a snapshot could not be installed ({error!r}): look at the disk, and start this replica again"
            self._stop(EngineStopped(ExitCode.FAILED, words))
        finally:
            self._finishing = None
            self._forget()

    async def _check_and_install(self, incoming: Incoming) -> None:
        path = self._store.incoming()
        if await self._files.finish(path) != incoming.digest:
            log.warning("the snapshot at %d does not fit its digest: it is collected again", incoming.log_index)
            return
        if self._begin_install(incoming.log_index, incoming.index_term):
            await self._store.install(path, incoming.log_index, incoming.index_term)
            self._installed(incoming.log_index, incoming.index_term)
            log.info("installed a snapshot at log index %d", incoming.log_index)


def _piece(snapshot: Snapshot, term: int, offset: int, data: bytes) -> SnapshotPiece:
    if not data:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the snapshot file {snapshot.path} ends at {offset} instead of {snapshot.size}: check the disk, then "
            "start again",
        )
    return SnapshotPiece(term, snapshot.log_index, snapshot.term, snapshot.size, snapshot.digest, offset, crc32c(data))


# Installing a snapshot: noted durably before it begins, so that a crash in its midst is finished at the next start.


class Installer:
    """While `active`, nothing is applied, appended, or voted for."""

    def __init__(
        self,
        core: RaftCore,
        wal: LibraryLog,
        membership: Membership,
        hashes: StateHashes,
        backlog: Backlog,
        turn_soon: Callable[[], None],
    ) -> None:
        """One per replica."""
        self._core = core
        self._wal = wal
        self._membership = membership
        self._hashes = hashes
        self._backlog = backlog
        self._turn_soon = turn_soon
        self.active = False

    def holds(self, log_index: int, term: int) -> bool:
        """Whether a snapshot at this record would bring nothing new: the record is here, or lies below the base."""
        wal = self._wal
        if log_index <= max(wal.base_index, self._core.applied_index):
            return True
        return log_index <= wal.last_index and wal.term_at(log_index) == term

    def begin(self, log_index: int, term: int) -> bool:
        """Note the installation, unless the log has caught up meanwhile."""
        if self.holds(log_index, term):
            return False
        self._membership.note_installation(Installation(log_index, term))
        self.active = True
        return True

    def finish(self, log_index: int, term: int) -> None:
        """The store is the snapshot now, durably: let the log begin behind it."""
        self._wal.restart_at(log_index, term)
        self._core.restarted_at(log_index)
        self._hashes.forget()
        self._backlog.begin(log_index)
        self._membership.note_installation(None)
        self.active = False
        self._turn_soon()


# Followers that have just installed a snapshot, and lack what was logged while it was on its way.
#
# Under load that may be more than the log keeps. Dropped at once, it would take another snapshot, as large, and the
# next one after that: for as long as the load goes on, the follower would never be up.

GROWTH_MAX: Final = 2
"""The log may become so many times as long meanwhile: who is slower than the load is left behind again."""
STILL_S_MAX: Final = 20.0
"""Nothing is kept for one that takes nothing for so long."""


class _Late(NamedTuple):
    """One of them."""

    match_index: int
    level_index: int
    """Once it holds all up to here, it is as any other follower."""
    log_bytes_max: int
    moved_at_s: float


class CatchingUp:
    """One per replica; in use while it leads."""

    def __init__(self, wal: LibraryLog, sender: Sender, settings: RaftSettings, now: Callable[[], float]) -> None:
        """Nobody is late yet."""
        self._wal, self._sender, self._settings, self._now = wal, sender, settings, now
        self._late: dict[str, _Late] = {}

    def installed(self, peer: str, log_index: int) -> None:
        """A follower holds a snapshot, and goes on behind it."""
        bytes_max = GROWTH_MAX * self._wal.log_bytes + self._settings.retained_bytes_max
        self._late[peer] = _Late(log_index, self._wal.last_index, bytes_max, self._now())

    def forget(self, peer: str) -> None:
        """Its connection ended."""
        self._late.pop(peer, None)

    def end_term(self) -> None:
        """This replica no longer leads."""
        self._late.clear()

    def held_index(self) -> int | None:
        """Return up to where all of them hold everything: the log keeps what follows; None if nobody is late."""
        self._late = {peer: one for peer, late in self._late.items() if (one := self._now_is(peer, late)) is not None}
        return min((late.match_index for late in self._late.values()), default=None)

    def _now_is(self, peer: str, late: _Late) -> _Late | None:
        """Return how far one is by now; None if nothing more is kept for it."""
        match_index, now_s = self._sender.followers[peer].match_index, self._now()
        if match_index > late.match_index:
            late = late._replace(match_index=match_index, moved_at_s=now_s)
        is_over = late.match_index >= late.level_index or self._wal.log_bytes > late.log_bytes_max
        return None if is_over or now_s - late.moved_at_s > STILL_S_MAX else late
