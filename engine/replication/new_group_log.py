"""Adapts the log of a new group whose replicas first copy a source group's journal during resharding.

The new group elects a leader from the start, so that the cutover does not wait for an election. Its own records must be
applied after the copied ones. Its log indexes are therefore shifted far above those of any older group (see
`engine.core.reshard_history`), and a replica applies none of its own records until its copy is complete.
"""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from engine.core.reshard_history import LOG_INDEX_SHIFT
from engine.replication.interface import (
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    ProposalCallback,
    ReplicaHealth,
    ReplicatedLog,
    Role,
    VoterChange,
)
from engine.replication.raft.snapshot import Snapshot, SnapshotStore

BUFFERED_BYTES_MAX: Final = 16 << 20
"""Maximum bytes of a new group's committed records to buffer while it copies the source group's journal.

Further records wait in the log.
"""


def first_index(group: int) -> int:
    """Return the offset that is added to every log index of a group created by resharding."""
    return group << LOG_INDEX_SHIFT


class NewGroupLog:
    """The `ReplicatedLog` of a group created by resharding.

    It adds an offset to the wrapped log's indexes, and holds back committed records until the source group's journal
    has been copied.
    """

    def __init__(self, log: ReplicatedLog, group: int) -> None:
        """Wrap `log`, whose indexes start at 1. No committed record reaches the service before `release` is called."""
        self._log, self._index_offset = log, first_index(group)
        self._apply: ApplyRecord | None = None
        self._buffered: list[tuple[int, int, bytes | memoryview]] | None = []
        self._buffered_bytes, self._is_paused = 0, False
        self.copy_progress = ""
        """A sentence on the progress of copying the source group's journal, or empty after the copy has finished."""

    def release(self) -> None:
        """Mark the source group's journal as copied, and pass buffered and future log records to the service."""
        buffered_records, self._buffered, self.copy_progress = self._buffered, None, ""
        if self._apply is not None and buffered_records:
            for entry in buffered_records:
                self._apply(*entry)
        if self._is_paused:
            self._is_paused = False
            self._log.resume_applying()

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Recover the wrapped log and start delivering the group's own records that follow `applied_index`."""
        self._apply = apply

        def deliver_or_buffer(log_index: int, term: int, record: bytes | memoryview) -> None:
            if self._buffered is None:
                apply(log_index + self._index_offset, term, record)
            else:
                self._buffered.append((log_index + self._index_offset, term, bytes(record)))
                self._buffered_bytes += len(record)
                if self._buffered_bytes > BUFFERED_BYTES_MAX and not self._is_paused:
                    self._is_paused = True
                    self._log.pause_applying()

        await self._log.start(deliver_or_buffer, self._to_inner_index(applied_index))

    async def stop(self) -> None:
        """Stop the wrapped log."""
        await self._log.stop()

    def propose(self, record: bytes, callback: ProposalCallback, *, at_once: bool = False) -> tuple[int, int]:
        """Propose a record to the wrapped log.

        Return its log index, with the new group's offset added, and its term.
        """
        log_index, term = self._log.propose(record, self._wrap_callback(callback), at_once=at_once)
        return log_index + self._index_offset, term

    def barrier(self, callback: ProposalCallback) -> None:
        """Request a barrier for a linearizable read.

        `callback` receives the log index shifted upwards, like every log index of a group that resharding created.
        """
        self._log.barrier(self._wrap_callback(callback))

    def truncate_below(self, log_index: int) -> None:
        """Allow the wrapped log to discard records up to `log_index`, which includes the new group's index offset."""
        if log_index > self._index_offset:
            self._log.truncate_below(log_index - self._index_offset)

    def transfer_leadership(self, *among: str) -> str:
        """Start a leadership transfer (see `ReplicatedLog.transfer_leadership`)."""
        return self._log.transfer_leadership(*among)

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """Take the next step of a membership change (see `ReplicatedLog.change_voters`)."""
        return self._log.change_voters(wanted)

    def records_after(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """Return the log records that follow `log_index`. All indexes include the new group's index offset."""
        records = self._log.records_after(self._to_inner_index(log_index), bytes_max)
        return [record._replace(log_index=record.log_index + self._index_offset) for record in records]

    def read_peer_levels(self) -> dict[str, int]:
        """Return the format level that each other replica has reported."""
        return self._log.read_peer_levels()

    def status(self) -> LogStatus:
        """Return the wrapped log's status, with the new group's index offset added to every log index."""
        inner_status = self._log.status()
        return inner_status._replace(
            first_index=inner_status.first_index + self._index_offset,
            last_index=inner_status.last_index + self._index_offset,
            commit_index=inner_status.commit_index + self._index_offset,
            delivered_index=inner_status.delivered_index + self._index_offset,
            durable_index=inner_status.durable_index + self._index_offset,
            peers=tuple(
                peer._replace(match_index=peer.match_index + self._index_offset) for peer in inner_status.peers
            ),
        )

    def on_role_change(self, listener: Callable[[Role, int], None]) -> None:
        """Register a callback that receives the role and term after each role change."""
        self._log.on_role_change(listener)

    def pause_applying(self) -> None:
        """Ask the wrapped log to stop delivering committed records."""
        self._log.pause_applying()

    def resume_applying(self) -> None:
        """Let the wrapped log deliver committed records again."""
        self._log.resume_applying()

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """Pass the ledger state hash at `log_index` to the wrapped log.

        Hashes of records that were copied from the source group are ignored.
        """
        if log_index > self._index_offset:
            self._log.note_state_hash(log_index - self._index_offset, state_hash)

    def report_health(self, trouble: ReplicaHealth) -> None:
        """Report this replica's health problem to the wrapped log."""
        self._log.report_health(trouble)

    def staleness_s(self) -> float | None:
        """Return an upper bound on the age of this replica's state in seconds, or None if it is unknown."""
        return self._log.staleness_s()

    def _to_inner_index(self, log_index: int) -> int:
        return max(0, log_index - self._index_offset)

    def _wrap_callback(self, callback: ProposalCallback) -> ProposalCallback:
        return lambda log_index: callback(None if log_index is None else log_index + self._index_offset)


class NewGroupSnapshotStore:
    """A `SnapshotStore` for a group created by resharding, whose store's log indexes are offset from Raft's."""

    def __init__(self, snapshots: SnapshotStore, group: int) -> None:
        """Wrap `snapshots`, using the same index offset as the group's `NewGroupLog`."""
        self._snapshots, self._index_offset = snapshots, first_index(group)

    async def make(self) -> Snapshot:
        """Create a snapshot of the store, and return it with the new group's offset subtracted from its log index."""
        snapshot = await self._snapshots.make()
        return snapshot._replace(log_index=max(0, snapshot.log_index - self._index_offset))

    async def install(self, path: Path, index: int, term: int) -> None:
        """Install a received snapshot, adding the new group's offset to its Raft log index."""
        await self._snapshots.install(path, index + self._index_offset, term)

    def discard(self, snapshot: Snapshot) -> None:
        """Delete a snapshot file that is no longer needed."""
        self._snapshots.discard(snapshot)

    def explain_missing_space(self, size: int) -> str:
        """Return the reason why a snapshot of `size` bytes does not fit on disk, or an empty string if it fits."""
        return self._snapshots.explain_missing_space(size)

    def explain_required_cleanup(self) -> str:
        """Return the reason why snapshot files must be deleted now, or an empty string if they may stay."""
        return self._snapshots.explain_required_cleanup()

    def incoming_path(self) -> Path:
        """Return the path at which an incoming snapshot is assembled."""
        return self._snapshots.incoming_path()
