"""Presents the write-ahead log to PySyncObj as its `Journal`, a list of (command, index, term).

List position 0 is the log's base: the record just before the first retained one, of which only the index and term are
known. PySyncObj reads only indexes and terms, so the list contains no record bytes. The sender and the apply loop read
those with `entry_at`. PySyncObj never rewrites, clears or trims the log (flaws 5, 7, 8, 9).
"""

from collections.abc import Callable
from operator import attrgetter
from typing import Final, cast

from pysyncobj.journal import Journal

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.transport.frames import Buffer
from engine.replication.wal.segmented_log import SegmentedLog

NO_COMMAND: Final = b""
TRIM_STEP_BYTES_MIN: Final = 4 << 20
"""Minimum number of bytes trimmed from the log at once, because each trim writes a record of its own."""
MAINTENANCE_INTERVAL_S: Final = 1.0

JournalRow = tuple[bytes, int, int]
"""A record as PySyncObj sees it: (empty command, log index, term)."""


class PySyncObjLog(Journal):  # type: ignore[misc]
    """Adapts a `SegmentedLog` to PySyncObj's `Journal` interface. Use it only on the event loop."""

    # These properties run no Python code, because each record reads them many times.
    base_index = cast(int, property(attrgetter("_index.base_index")))
    """The log index just before the oldest retained record. The Raft term at this index is still known."""
    last_index = cast(int, property(attrgetter("_index.last_index")))
    """The index of the newest record, which may not be durable yet."""
    last_term = cast(int, property(attrgetter("_index.last_term")))
    """The term of the newest record."""
    durable_index = cast(int, property(attrgetter("_log.durable_index")))
    """The highest index that is durable on the local disk."""

    def __init__(self, log: SegmentedLog, commit_index: Callable[[], int] = lambda: 0) -> None:
        """Wrap `log`. `commit_index` is used to protect committed records from truncation (see `set_commit_source`)."""
        self._log, self._index = log, log.index
        self.segmented_log = log
        self.term_at = log.index.term_at
        """Returns the Raft term at a log index, which may be a retained record or the one just before the oldest."""
        self.entry_at = log.entry_at
        """Returns one record, from the cache or from disk."""
        self.start_sync = log.start_sync
        """Starts writing and syncing the appended records."""
        self._commit_index = commit_index

    def set_commit_source(self, commit_index: Callable[[], int]) -> None:
        """Set the function that returns the commit index, after the Raft core has been created."""
        self._commit_index = commit_index

    @property
    def commit_index(self) -> int:
        """The highest committed index. Records up to it must never change."""
        return self._commit_index()

    @property
    def log_bytes(self) -> int:
        """The total payload size of all retained records."""
        return self._index.payload_bytes

    def tail_fits(self, log_index: int, bytes_max: int) -> bool:
        """Return whether the retained records after `log_index` have at most `bytes_max` bytes."""
        excess_bytes = self.log_bytes - bytes_max
        return excess_bytes <= 0 or log_index > self._index.last_index_within(excess_bytes - 1)

    def length_at(self, log_index: int) -> int:
        """Return the size in bytes of a retained record."""
        return self._log.length_at(log_index)

    def measure_batch(self, first: int, count_max: int, bytes_max: int) -> tuple[int, int]:
        """Return the count and total bytes of the log records from index `first` onwards that fit both limits.

        The count is at least 1.
        """
        locate = self._index.locate
        size, end = locate(first)[1], min(self._index.last_index + 1, first + count_max)
        next_index = first + 1
        while next_index < end:
            length = locate(next_index)[1]
            if size + length > bytes_max:
                break
            size, next_index = size + length, next_index + 1
        return next_index - first, size

    def on_durable(self, became_durable: Callable[[], None], failed: Callable[[EngineStopped], None]) -> None:
        """Register the callbacks for a completed write batch and for a disk failure."""
        self._log.on_durable, self._log.on_failure = became_durable, failed

    def discard_through(self, log_index: int, keep_bytes: int) -> None:
        """Discard records up to `log_index`, but retain at least the newest `keep_bytes`."""
        spare_bytes, step_bytes = self._index.payload_bytes - keep_bytes, min(TRIM_STEP_BYTES_MIN, keep_bytes + 1)
        if spare_bytes < step_bytes:  # return before any lookup, because this runs ten times per second
            return
        log_index = min(log_index, self._index.last_index_within(spare_bytes))
        if log_index > self._index.base_index and self._index.bytes_through(log_index) >= step_bytes:
            self._log.discard_through(log_index)

    def restart_at(self, log_index: int, term: int) -> None:
        """Discard all records and continue after a snapshot's index and term."""
        self._log.reset(log_index, term)

    def close(self) -> None:
        """Sync the log and release the folder lock."""
        self._log.close()

    # Methods that PySyncObj calls.

    def add(self, command: Buffer, idx: int, term: int, checksum: int | None = None) -> None:
        """Append a record, whose index `idx` must directly follow the last one."""
        if idx != self._index.last_index + 1:
            raise EngineStopped(
                ExitCode.FAILED,
                f"cannot append record {idx}, because the log ends at {self._index.last_index}: report this as a bug",
            )
        self._log.append(term, command, checksum)

    def deleteEntriesFrom(self, entryFrom: int) -> None:  # noqa: N802, N803
        """Truncate the records that a new leader overwrites. Raises `EngineStopped` if any of them is committed."""
        log_index = self._log.base_index + entryFrom
        if log_index <= self._commit_index():
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"refusing to drop the committed record {log_index}, because the replicas' logs have diverged: stop "
                "the group and compare its replicas with `verify` and `audit`",
            )
        self._log.truncate_from(log_index)

    def deleteEntriesTo(self, entryTo: int) -> None:  # noqa: N802, N803
        """Raise `EngineStopped`, because only `discard_through` may trim the log."""
        raise EngineStopped(
            ExitCode.FAILED, "the Raft library unexpectedly tried to trim the log: report this as a bug"
        )

    def clear(self) -> None:
        """Raise `EngineStopped`, because the log must never be cleared (PySyncObj flaw 9 in
        `engine.replication.raft`).
        """
        raise EngineStopped(
            ExitCode.FAILED, "the Raft library unexpectedly tried to clear the log: report this as a bug"
        )

    def __getitem__(self, item: int | slice) -> JournalRow | list[JournalRow]:
        """Return PySyncObj's (command, log index, term) tuple for a list position, or a list of them for a slice.

        Position 0 is the record just before the oldest retained one.
        """
        if item == -1:
            return NO_COMMAND, self._index.last_index, self._index.last_term
        if isinstance(item, slice):
            return [self._row(position) for position in range(*item.indices(len(self)))]
        return self._row(item)

    def __len__(self) -> int:
        """Return the number of retained log records, plus one for the placeholder that precedes the oldest of them."""
        return self._index.last_index - self._index.base_index + 1

    def _row(self, position: int) -> JournalRow:
        log_index = self._index.base_index + position
        return NO_COMMAND, log_index, self._index.term_at(log_index)

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:  # noqa: N802, N803
        """Do nothing. After a restart, the store's applied index serves as the known commit index."""

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return the index just before the oldest retained record, because the real commit index is not persisted."""
        return self._log.base_index

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:  # noqa: N802, N803
        """Persist the term and vote before returning, so that they are durable before any dependent message is sent."""
        self._log.save_vote(term, votedForNodeId)

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the persisted term."""
        return self._log.term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the replica that this one voted for in the current term, or None."""
        return self._log.voted_for

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Run the log's idle maintenance. PySyncObj calls this about once per second."""
        self._log.maintain()

    def _destroy(self) -> None:
        """Do nothing, because `close` releases the log."""
