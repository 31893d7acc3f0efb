"""The log of a new group, whose replicas first copy another group's journal (`engine.core.reshard_history`).

The group has a leader from the beginning, so that nobody waits for an election when its accounts come. Its records
follow whatever was copied: their log indexes begin far above those of any older group, and a replica is handed none
before it has copied all.
"""

from collections.abc import Callable, Collection
from pathlib import Path
from typing import Final

from engine.core.reshard_history import INDEX_SHIFT
from engine.replication.interface import (
    ApplyRecord,
    LoggedRecord,
    LogStatus,
    Proposed,
    ReplicatedLog,
    Role,
    Trouble,
    VoterChange,
)
from engine.replication.raft.snapshot import Snapshot, SnapshotStore

KEPT_BYTES_MAX: Final = 16 << 20
"""Of records that wait for the copy in memory; more wait in the log."""


def first_index(group: int) -> int:
    """Return the log index behind which the own records of a group begin that copied another one's journal."""
    return group << INDEX_SHIFT


class BehindCopy:
    """Implements `ReplicatedLog` upon another one, whose indexes begin at 1."""

    def __init__(self, log: ReplicatedLog, group: int) -> None:
        """Nothing is handed over before `release`."""
        self._log, self._first = log, first_index(group)
        self._apply: ApplyRecord | None = None
        self._kept: list[tuple[int, int, bytes | memoryview]] | None = []
        self._kept_bytes, self._waits = 0, False
        self.copying = ""
        """How far that is, one sentence; empty: it is over."""

    def release(self) -> None:
        """All is copied: hand over what came meanwhile, and all that comes."""
        kept, self._kept, self.copying = self._kept, None, ""
        if self._apply is not None and kept:
            for one in kept:
                self._apply(*one)
        if self._waits:
            self._waits = False
            self._log.resume_applying()

    async def start(self, apply: ApplyRecord, applied_index: int) -> None:
        """Recover and begin behind what is applied of the group's own records."""
        self._apply = apply

        def behind(log_index: int, term: int, record: bytes | memoryview) -> None:
            if self._kept is None:
                apply(log_index + self._first, term, record)
            else:
                self._kept.append((log_index + self._first, term, bytes(record)))
                self._kept_bytes += len(record)
                if self._kept_bytes > KEPT_BYTES_MAX and not self._waits:
                    self._waits = True
                    self._log.pause_applying()

        await self._log.start(behind, self._inner(applied_index))

    async def stop(self) -> None:
        """As the log."""
        await self._log.stop()

    def propose(self, record: bytes, proposed: Proposed) -> tuple[int, int]:
        """As the log."""
        log_index, term = self._log.propose(record, self._told(proposed))
        return log_index + self._first, term

    def barrier(self, done: Proposed) -> None:
        """As the log."""
        self._log.barrier(self._told(done))

    def truncate_below(self, log_index: int) -> None:
        """As the log."""
        if log_index > self._first:
            self._log.truncate_below(log_index - self._first)

    def transfer_leadership(self, *among: str) -> str:
        """As the log."""
        return self._log.transfer_leadership(*among)

    def change_voters(self, wanted: Collection[str]) -> VoterChange:
        """As the log."""
        return self._log.change_voters(wanted)

    def records_behind(self, log_index: int, bytes_max: int) -> list[LoggedRecord]:
        """As the log."""
        found = self._log.records_behind(self._inner(log_index), bytes_max)
        return [one._replace(log_index=one.log_index + self._first) for one in found]

    def status(self) -> LogStatus:
        """As the log."""
        one = self._log.status()
        return one._replace(
            first_index=one.first_index + self._first,
            last_index=one.last_index + self._first,
            commit_index=one.commit_index + self._first,
            handed_index=one.handed_index + self._first,
            durable_index=one.durable_index + self._first,
            peers=tuple(peer._replace(match_index=peer.match_index + self._first) for peer in one.peers),
        )

    def on_role_change(self, changed: Callable[[Role, int], None]) -> None:
        """As the log."""
        self._log.on_role_change(changed)

    def pause_applying(self) -> None:
        """As the log."""
        self._log.pause_applying()

    def resume_applying(self) -> None:
        """As the log."""
        self._log.resume_applying()

    def note_state_hash(self, log_index: int, state_hash: bytes) -> None:
        """As the log."""
        if log_index > self._first:
            self._log.note_state_hash(log_index - self._first, state_hash)

    def note_trouble(self, trouble: Trouble) -> None:
        """As the log."""
        self._log.note_trouble(trouble)

    def staleness_s(self) -> float | None:
        """As the log."""
        return self._log.staleness_s()

    def _inner(self, log_index: int) -> int:
        return max(0, log_index - self._first)

    def _told(self, proposed: Proposed) -> Proposed:
        return lambda log_index: proposed(None if log_index is None else log_index + self._first)


class SnapshotsBehindCopy:
    """Implements `SnapshotStore` upon the group's, for its log."""

    def __init__(self, snapshots: SnapshotStore, group: int) -> None:
        """Count as the log does."""
        self._snapshots, self._first = snapshots, first_index(group)

    async def make(self) -> Snapshot:
        """As the store."""
        made = await self._snapshots.make()
        return made._replace(log_index=max(0, made.log_index - self._first))

    async def install(self, path: Path, index: int, term: int) -> None:
        """As the store."""
        await self._snapshots.install(path, index + self._first, term)

    def discard(self, snapshot: Snapshot) -> None:
        """As the store."""
        self._snapshots.discard(snapshot)

    def lacks_room(self, size: int) -> str:
        """As the store."""
        return self._snapshots.lacks_room(size)

    def must_go(self) -> str:
        """As the store."""
        return self._snapshots.must_go()

    def incoming(self) -> Path:
        """As the store."""
        return self._snapshots.incoming()
