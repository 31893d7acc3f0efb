"""A replica's write-ahead log, with append-only segments, group commit and a bounded cache.

Call these methods on the event loop. They return immediately unless their docstring says that they block. `start_sync`
passes all appended records to the worker as one write batch. If a batch is already in flight, the next one starts
automatically when it finishes. `append_now` instead writes a single record on the calling thread. A record may
be acknowledged once `durable_index` has reached it.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from typing import Final, NamedTuple

from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.disk import BytesLike
from engine.replication.wal.segment_format import (
    RECORD_HEADER_BYTES,
    REPLICA_BYTES_MAX,
    SEGMENT_HEADER_BYTES,
    START,
    RecordHeader,
    RecordKind,
    StartOfSegment,
    decode_record,
    encode_record_header,
    encode_start,
    encode_vote,
    pack_position,
    size_on_disk,
    unpack_position,
)
from engine.replication.wal.segments import SegmentFiles, SegmentWrite, segment_capacity
from engine.replication.worker import DiskJob, Worker

# The tail of the log, where the next write batch is assembled.

_PADDING: Final = tuple(bytes(count) for count in range(8))
_ENTRY: Final = RecordKind.ENTRY
IMMEDIATE_RECORD_BYTES_MAX: Final = 4096
"""Largest record that `SegmentedLog.append_now` writes. Larger records indicate load that should share syncs."""
ZEROED_BYTES_MAX: Final = 32 << 10
"""A small write batch ends with zeros up to a multiple of this size, unless an earlier batch has written them.

The first write to a preallocated block is slow, because its sync must also update the file system's metadata. The zeros
make that happen once for eight blocks.
"""
ZEROED_RANGES_PER_SEGMENT_MIN: Final = 256
"""Smaller segments get fewer zeros, because their blocks are soon reused."""


class SegmentStartState(NamedTuple):
    """The log state repeated at the start of each segment, so that older segments can be deleted."""

    base_index: int
    base_term: int
    last_index: int
    term: int
    voted_for: str | None


class WriteBatch:
    """Log records that are written and synced together.

    Everything before the disk position `start` is durable before they are written.
    """

    def __init__(self, start: int, serial: int) -> None:
        """Create an empty write batch that begins at disk position `start`."""
        self.start, self.serial = start, serial
        self.writes: list[SegmentWrite] = []
        self.last_index = 0
        """The last log index that this batch makes durable. It is lowered if the log is truncated during the write."""
        self.recycle_below = 0
        """Segments with a lower number may be recycled after this batch is durable."""


class LogTail:
    """Assigns disk positions to new records and collects them into write batches. It never writes to disk itself."""

    def __init__(self, files: SegmentFiles, end: int, opening: Callable[[], SegmentStartState]) -> None:
        """Continue the log at disk position `end`.

        `opening()` supplies the log state for the first (START) record of each new segment file.
        """
        self._files, self._get_start_state = files, opening
        self.position = end
        """The disk position (segment number and offset) at which the next log record will be written."""
        self._enter_segment(unpack_position(end)[0])
        self._record_bytes_max = segment_capacity(files.segment_bytes) - size_on_disk(START.size + REPLICA_BYTES_MAX)
        self.batch, self._zeroed_end = WriteBatch(end, 1), end
        self._zeroed_bytes = min(-(-files.segment_bytes // ZEROED_RANGES_PER_SEGMENT_MIN), ZEROED_BYTES_MAX)

    def put(self, kind: RecordKind, index: int, term: int, payload: BytesLike = b"", payload_crc: int = 0) -> int:
        """Add a record to the current write batch and return its disk position, starting a new segment if necessary.

        Raises ValueError if the record is too large for a segment.
        """
        size = size_on_disk(len(payload))
        if self.position + size > self.segment_end:
            if size > self._record_bytes_max:
                raise ValueError(
                    f"a log record of {len(payload)} bytes does not fit into a segment of the write-ahead log: report "
                    "this as a bug"
                )
            self.begin_segment(self.number + 1, self.position)
        return self._add_to_batch((payload_crc, len(payload), kind, index, term, self.batch.start), payload, size)

    def begin_segment(self, number: int, previous: int) -> None:
        """Start segment file `number` by adding its first (START) record to the current write batch.

        `previous` is the disk position at which the preceding segment ends.
        """
        self.position = pack_position(number, SEGMENT_HEADER_BYTES)
        self._enter_segment(number)
        base_index, base_term, last_index, term, voted_for = self._get_start_state()
        payload = encode_start(StartOfSegment(previous, last_index, term, voted_for))
        crc, start = crc32c(payload), self.batch.start
        header = RecordHeader(crc, len(payload), RecordKind.START, base_index, base_term, start)
        self._add_to_batch(header, payload, size_on_disk(len(payload)))

    def take_batch(self, last_index: int) -> WriteBatch:
        """Return the log records collected so far as one batch to write and sync, and start a new batch."""
        batch = self.batch
        batch.last_index = last_index
        if batch.writes and self._zeroed_end < self.position <= batch.start + self._zeroed_bytes:
            batch.writes[-1].buffers.append(self._take_zeros())
        self.batch = WriteBatch(self.position, batch.serial + 1)
        return batch

    def take_single_entry(self, index: int, term: int, payload: BytesLike, payload_crc: int) -> DiskJob:
        """Make one entry a write batch of its own, and return the job that writes and syncs it.

        The current batch must be empty, and the entry must fit in the current segment.
        """
        batch, position, length = self.batch, self.position, len(payload)
        header = encode_record_header(self._seed, (payload_crc, length, _ENTRY, index, term, batch.start))
        data = b"".join((header, payload, _PADDING[-length & 7]))
        batch.start = self.position = position + len(data)
        batch.serial += 1
        if self.position > self._zeroed_end:
            data += self._take_zeros()
        number, offset = unpack_position(position)
        return partial(self._files.disk.write_and_sync, self._files.descriptors[number], data, offset)

    def _take_zeros(self) -> bytes:
        """Return the zeros that the caller must write after the last record."""
        self._zeroed_end = min(self.position + -self.position % self._zeroed_bytes, self.segment_end)
        return bytes(self._zeroed_end - self.position)

    def _enter_segment(self, number: int) -> None:
        self.number, self._seed = number, self._files.crc_seed(number)
        self.segment_end = pack_position(number, self._segment_size(number))

    def _segment_size(self, number: int) -> int:
        """Return a segment's size. An existing file may have been created with a different size setting."""
        return self._files.size(number) if number in self._files.descriptors else self._files.segment_bytes

    def _add_to_batch(self, header: tuple[int, int, int, int, int, int], payload: BytesLike, size: int) -> int:
        writes = self.batch.writes
        if not writes or writes[-1].number != self.number:
            writes.append(SegmentWrite(self.number, unpack_position(self.position)[1], []))
        buffers = writes[-1].buffers
        buffers.append(encode_record_header(self._seed, header))
        if payload:
            buffers.append(payload)
            buffers.append(_PADDING[-len(payload) & 7])
        position = self.position
        self.position += size
        return position


# The in-memory index of each entry's disk position and term, which uses 12 bytes per entry. Entries are kept in chunks
# with payload totals, so that no operation has to visit every entry.

CHUNK_ENTRIES: Final = 1 << 14


class _IndexChunk:
    """The disk positions and payload lengths of up to `CHUNK_ENTRIES` consecutive log entries."""

    __slots__ = ("lengths", "payload_bytes", "positions")

    def __init__(self) -> None:
        self.positions, self.lengths = array("Q"), array("I")
        self.payload_bytes = 0
        """The total payload bytes of the log entries in this chunk of the index that have not been discarded."""


class EntryIndex:
    """Maps each log index from `first_index` to `last_index` to its disk position, length and term.

    The base is the index just before `first_index`, and its term is known too. Positions are encoded by
    `segment_format.pack_position`. Terms never decrease along the log, so they are stored as runs of (first index,
    term).
    """

    def __init__(self, base_index: int = 0, base_term: int = 0, *, chunk_entries: int = CHUNK_ENTRIES) -> None:
        """Create an empty index whose first entry will follow `base_index`."""
        self._chunk_entries = chunk_entries
        self.reset(base_index, base_term)

    def reset(self, base_index: int, base_term: int) -> None:
        """Discard all entries and continue after `base_index`."""
        self.base_index, self.base_term = base_index, base_term
        self.last_index = base_index
        """The highest retained index, or the base index if the log is empty."""
        self._chunks = [_IndexChunk()]
        self._first_slot_index = base_index + 1
        """The log index that corresponds to the first array element of the first chunk.

        The entry with that index may already be discarded.
        """
        self._run_starts: list[int] = []
        self._run_terms: list[int] = []
        self.payload_bytes = 0

    @property
    def first_index(self) -> int:
        """The lowest retained index, or the next index to append if the log is empty."""
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        """The term at `last_index`."""
        return self._run_terms[-1] if self.last_index > self.base_index else self.base_term

    def append(self, term: int, position: int, length: int) -> int:
        """Add an entry at the end and return its log index."""
        index = self.last_index = self.last_index + 1
        if not self._run_terms or self._run_terms[-1] != term:
            self._run_starts.append(index)
            self._run_terms.append(term)
        chunk = self._chunks[-1]
        if len(chunk.positions) == self._chunk_entries:
            self._chunks.append(chunk := _IndexChunk())
        chunk.positions.append(position)
        chunk.lengths.append(length)
        chunk.payload_bytes += length
        self.payload_bytes += length
        return index

    def extend(self, term: int, positions: list[int], lengths: list[int]) -> None:
        """Add many entries of one term at the end."""
        first = 0
        while first < len(positions):
            self.append(term, positions[first], lengths[first])  # This starts a chunk or a term if one is needed.
            chunk = self._chunks[-1]
            end = min(len(positions), first + 1 + self._chunk_entries - len(chunk.positions))
            chunk.positions.fromlist(positions[first + 1 : end])
            chunk.lengths.fromlist(added_lengths := lengths[first + 1 : end])
            chunk.payload_bytes += (added_bytes := sum(added_lengths))
            self.payload_bytes += added_bytes
            self.last_index += len(added_lengths)
            first = end

    def locate(self, index: int) -> tuple[int, int]:
        """Return a log entry's (disk position of its header, payload length).

        Raises IndexError if it is not retained.
        """
        if not self.base_index < index <= self.last_index:
            raise IndexError(
                f"log index {index} is out of range: the log has {self.first_index} to {self.last_index}; report this "
                "as a bug"
            )
        chunk_index, slot = divmod(index - self._first_slot_index, self._chunk_entries)
        chunk = self._chunks[chunk_index]
        return chunk.positions[slot], chunk.lengths[slot]

    def term_at(self, index: int) -> int:
        """Return the Raft term at a log index, which may be a retained entry or the one just before the oldest.

        Raises IndexError for any other index.
        """
        starts = self._run_starts
        if starts and starts[-1] <= index <= self.last_index:
            return self._run_terms[-1]  # fast path: most lookups are in the newest term
        if index == self.base_index:
            return self.base_term
        self.locate(index)
        return self._run_terms[bisect_right(self._run_starts, index) - 1]

    def truncate_from(self, index: int) -> None:
        """Remove the retained log entries from `index` onwards. The index at which the log starts does not change."""
        index = max(index, self.base_index + 1)
        chunk_index, slot = divmod(index - self._first_slot_index, self._chunk_entries)
        for chunk in self._chunks[chunk_index + 1 :]:
            self.payload_bytes -= chunk.payload_bytes
        del self._chunks[chunk_index + 1 :]
        if chunk_index < len(self._chunks):
            chunk = self._chunks[chunk_index]
            discarded_bytes = sum(chunk.lengths[slot:])
            del chunk.positions[slot:], chunk.lengths[slot:]
            chunk.payload_bytes -= discarded_bytes
            self.payload_bytes -= discarded_bytes
        self.last_index = min(self.last_index, index - 1)
        while self._run_starts and self._run_starts[-1] >= index:
            self._run_starts.pop()
            self._run_terms.pop()

    def discard_through(self, index: int) -> None:
        """Discard the log entries up to and including `index`, which must be retained. The log then starts after it."""
        term = self.term_at(index)
        chunk_index, slot = divmod(index + 1 - self._first_slot_index, self._chunk_entries)
        for chunk in self._chunks[:chunk_index]:
            self.payload_bytes -= chunk.payload_bytes
        del self._chunks[:chunk_index]
        if chunk_index:
            self._first_slot_index += chunk_index * self._chunk_entries
            self.base_index = self._first_slot_index - 1
        if self._chunks:
            chunk = self._chunks[0]
            discarded_bytes = sum(chunk.lengths[self.base_index + 1 - self._first_slot_index : slot])
            chunk.payload_bytes -= discarded_bytes
            self.payload_bytes -= discarded_bytes
        else:
            self._chunks.append(_IndexChunk())
        discarded_run_count = bisect_right(self._run_starts, index) - 1
        if discarded_run_count > 0:
            del self._run_starts[:discarded_run_count], self._run_terms[:discarded_run_count]
        self.base_index, self.base_term = index, term

    def last_index_within(self, bytes_max: int) -> int:
        """Return the highest log index such that the retained entries up to it have at most `bytes_max` payload bytes.

        Returns the index just before the first entry if even that entry is larger.
        """
        index = self.base_index
        for chunk in self._chunks:
            if chunk.payload_bytes > bytes_max:
                first_slot = index + 1 - self._first_slot_index if chunk is self._chunks[0] else 0
                return index + bisect_right(list(accumulate(chunk.lengths[first_slot:])), bytes_max)
            bytes_max -= chunk.payload_bytes
            index += len(chunk.positions) - (index + 1 - self._first_slot_index if chunk is self._chunks[0] else 0)
        return index

    def bytes_through(self, index: int) -> int:
        """Return the total payload size of the retained entries up to and including `index`."""
        chunk_index, slot = divmod(index + 1 - self._first_slot_index, self._chunk_entries)
        if chunk_index == len(self._chunks):
            return self.payload_bytes
        first_slot = self.base_index + 1 - self._first_slot_index if not chunk_index else 0
        return sum(chunk.payload_bytes for chunk in self._chunks[:chunk_index]) + sum(
            self._chunks[chunk_index].lengths[first_slot:slot]
        )


# The cache of recent entries. It is bounded in bytes, but never evicts an entry that is not yet durable.


class RecordCache:
    """Caches recent records and their CRC-32C by log index, evicting the oldest durable records first."""

    def __init__(self, bytes_max: int) -> None:
        """Create an empty cache of at most `bytes_max` bytes. Records that are not yet synced may exceed that limit."""
        self.bytes_max = bytes_max
        self.bytes = 0
        self._records: dict[int, tuple[BytesLike, int]] = {}
        self._oldest = 0
        self.get = self._records.get
        """Returns (record, CRC-32C) for a log index, or None if the record is not cached."""

    def put(self, index: int, record: BytesLike, crc: int) -> None:
        """Cache the record that was just appended."""
        if not self._records:
            self._oldest = index
        self._records[index] = (record, crc)
        self.bytes += len(record)

    def evict(self, durable_index: int) -> None:
        """Evict the oldest records, up to `durable_index`, until the cache is within its size limit."""
        while self.bytes > self.bytes_max and self._oldest <= durable_index and self._records:
            self._drop(self._oldest)
            self._oldest += 1

    def truncate_from(self, index: int) -> None:
        """Remove the records from `index` onwards."""
        last_index = self._oldest + len(self._records) - 1
        for removed_index in range(max(index, self._oldest), last_index + 1):
            self._drop(removed_index)

    def discard_through(self, index: int) -> None:
        """Remove the records up to and including `index`."""
        while self._oldest <= index and self._records:
            self._drop(self._oldest)
            self._oldest += 1

    def clear(self) -> None:
        """Remove all cached records."""
        self._records.clear()
        self.bytes = 0

    def _drop(self, index: int) -> None:
        self.bytes -= len(self._records.pop(index)[0])


@dataclass
class RecoveredLog:
    """The state of a log as rebuilt from its segments."""

    index: EntryIndex
    term: int
    voted_for: str | None
    end: int
    """The disk position (segment number and offset) just after the last valid log record."""
    segment_numbers: list[int]
    """The numbers of the log's segments in ascending order, or empty if the log was never started."""
    discarded_count: int
    """The number of unconfirmed records that recovery discarded after the end of the log."""

    @property
    def has_segments(self) -> bool:
        """Whether the log has any segment. This is false for a new or wiped folder."""
        return bool(self.segment_numbers)

    @property
    def torn(self) -> bool:
        """Whether valid records of an interrupted write remain on disk after the end of the log.

        Writing must then continue in a new segment file.
        """
        return self.discarded_count > 0


CACHE_BYTES_DEFAULT: Final = 16 << 20
"""Default size of the record cache. Older records are read from disk on demand."""


class LogEntry(NamedTuple):
    """A log entry with its index, term, payload and checksum."""

    log_index: int
    term: int
    record: BytesLike
    crc: int
    """The CRC-32C of `record`."""


class SegmentedLog:
    """One replica's write-ahead log. Create it with `recovery.open_segmented_log`.

    Any method that touches the disk, or writes after a failure, may raise `EngineStopped` (DISK_FULL, SYNC_FAILED or
    DATA_DAMAGED). A failure in the worker is also reported once to `on_failure`. The process must then exit.
    """

    def __init__(
        self, files: SegmentFiles, recovered_log: RecoveredLog, worker: Worker, lock: int, cache_bytes: int
    ) -> None:
        """Continue a recovered log, whose folder is locked through the descriptor `lock`. This blocks."""
        self._files, self._worker, self._lock = files, worker, lock
        self.recovered = recovered_log
        self.index: EntryIndex = recovered_log.index
        """The disk position, length and term of every retained entry."""
        self._cache = RecordCache(cache_bytes)
        self.term, self.voted_for = recovered_log.term, recovered_log.voted_for
        self._tail = LogTail(files, recovered_log.end, self._get_start_state)
        self._oldest_number = min(recovered_log.segment_numbers, default=self._tail.number)
        self._in_flight: WriteBatch | None = None
        self.durable_index = self.index.last_index
        """The highest index that is certainly on disk. It decreases if the log is truncated below it."""
        self._last_mark_position = 0
        self._spare_wanted = False
        self.disk_full = False
        """Whether the disk had no space to preallocate the next segment file.

        Refuse new work in that case, because only the rest of the current segment can still be written.
        """
        self._blocking, self._closed = False, False
        self.failure: EngineStopped | None = None
        self.on_durable: Callable[[], None] = lambda: None
        """Callback that runs on the event loop after each batch of records has been synced.

        `durable_index` and `durable_serial` are already updated by then.
        """
        self.on_failure: Callable[[EngineStopped], None] = lambda _: None
        self.durable_serial = 0
        self._prepare_for_append()

    # Reading the log.

    @property
    def base_index(self) -> int:
        """The log index just before the oldest retained entry. `term_at` still returns the Raft term at this index."""
        return self.index.base_index

    @property
    def first_index(self) -> int:
        """The lowest retained index, or `last_index + 1` if the log is empty."""
        return self.index.first_index

    @property
    def last_index(self) -> int:
        """The highest index, which may not be durable yet, or `base_index` if the log is empty."""
        return self.index.last_index

    @property
    def last_term(self) -> int:
        """The term at `last_index`."""
        return self.index.last_term

    @property
    def appended_serial(self) -> int:
        """The serial number of the write batch that holds the most recently appended record.

        That record is on disk once `durable_serial` reaches this number.
        """
        return self._tail.batch.serial if self._tail.batch.writes else self._tail.batch.serial - 1

    @property
    def is_syncing(self) -> bool:
        """Whether a write batch is in flight."""
        return self._in_flight is not None

    @property
    def stall_s(self) -> float:
        """The seconds for which the disk has been stalled (see `engine.replication.watchdog`), or 0."""
        return self._worker.stall_s

    @property
    def payload_bytes(self) -> int:
        """The total payload size of all retained entries, which log retention is based on."""
        return self.index.payload_bytes

    @property
    def cached_bytes(self) -> int:
        """The total size of the entries cached in memory."""
        return self._cache.bytes

    def term_at(self, index: int) -> int:
        """Return the Raft term at a log index, which may be a retained entry or the one just before the oldest.

        Raises IndexError for any other index.
        """
        return self.index.term_at(index)

    def length_at(self, index: int) -> int:
        """Return an entry's payload size. Raises IndexError if the entry is not retained."""
        return self.index.locate(index)[1]

    def entry_at(self, index: int) -> LogEntry:
        """Return an entry. On a cache miss, this blocks to read it from disk and verifies its checksums."""
        record, crc = self._cache.get(index) or self._read(index)
        return tuple.__new__(LogEntry, (index, self.index.term_at(index), record, crc))  # twice as fast as `LogEntry`

    def read_records(self, first: int, count: int) -> list[tuple[BytesLike, int]]:
        """Return the payloads and CRC-32C values of `count` entries from index `first`. This blocks like `entry_at`."""
        get_cached = self._cache.get
        return [get_cached(index) or self._read(index) for index in range(first, first + count)]

    # Changing the log.

    def append(self, term: int, record: BytesLike, crc: int | None = None) -> int:
        """Append an entry without syncing it, and return its index. `crc` is the CRC-32C of `record`, if known.

        The caller must not modify the buffer afterwards. Raises ValueError if the record is too large for a segment.
        """
        if crc is None:
            crc = crc32c(record)
        index = self.index.last_index + 1
        position = self._write(_ENTRY, index, term, record, crc)
        self.index.append(term, position, len(record))
        self._cache.put(index, record, crc)
        return index

    def can_append_now(self, length: int) -> bool:
        """Return whether `append_now` may write a record of `length` bytes.

        The record must be small and fit in the current segment, all earlier records must be durable, and the disk must
        be fast.
        """
        tail = self._tail
        return (
            length <= IMMEDIATE_RECORD_BYTES_MAX
            and self._in_flight is None
            and not tail.batch.writes
            and self.failure is None
            and tail.position + RECORD_HEADER_BYTES + IMMEDIATE_RECORD_BYTES_MAX <= tail.segment_end
            and self._worker.is_ready_for_inline_job()
        )

    def append_now(self, term: int, record: BytesLike, crc: int) -> int:
        """Append an entry, write and sync it on this thread, and return its index. `can_append_now` must allow it.

        `on_durable` is not called. If the write fails, `durable_index` stays as it is and `on_failure` is called soon.
        """
        tail, index = self._tail, self.index.append(term, self._tail.position, len(record))
        self._cache.put(index, record, crc)
        failure = self._worker.run_inline(tail.take_single_entry(index, term, record, crc))
        if failure is not None:
            self._fail(failure)
            return index
        self.durable_index, self.durable_serial = index, tail.batch.serial - 1
        if self._cache.bytes > self._cache.bytes_max:
            self._cache.evict(index)
        return index

    def truncate_from(self, index: int) -> None:
        """Remove the log entries from `index` onwards.

        Raises ValueError if `index` precedes the oldest retained entry.
        """
        if index <= self.base_index:
            raise ValueError(
                f"cannot truncate the log from index {index}, because records up to {self.base_index} were already "
                "discarded: report this as a bug"
            )
        if index > self.last_index:
            return
        self._write(RecordKind.TRUNCATE, index, 0)
        self.index.truncate_from(index)
        self._cache.truncate_from(index)
        self.durable_index = min(self.durable_index, index - 1)
        if self._in_flight is not None:  # the batch in flight must not mark removed entries as durable
            self._in_flight.last_index = min(self._in_flight.last_index, index - 1)

    def discard_through(self, index: int) -> None:
        """Discard the log entries up to and including `index`, so that the log starts after it.

        Segments with no retained entry are recycled after this change is durable. The call has no effect if those
        entries are already discarded, and raises ValueError above the last index.
        """
        if index <= self.base_index:
            return
        if index > self.last_index:
            raise ValueError(
                f"cannot discard records up to index {index}, because the log ends at {self.last_index}: report this "
                "as a bug"
            )
        self._write(RecordKind.BASE, index, self.term_at(index))
        self.index.discard_through(index)
        self._cache.discard_through(index)
        self._tail.batch.recycle_below = self._oldest_needed_segment(index)
        self.start_sync()

    def uncache_through(self, index: int) -> None:
        """Free the cached copies of the durable entries up to `index`. They can still be read from disk."""
        self._cache.discard_through(min(index, self.durable_index))

    def frees_segments(self, index: int) -> bool:
        """Return whether `discard_through(index)` would free at least one segment."""
        return self.base_index < index <= self.last_index and self._oldest_needed_segment(index) > self._oldest_number

    def reset(self, index: int, term: int) -> None:
        """Discard all entries and continue after `index`, following a snapshot or a restore. Blocks."""
        self._write(RecordKind.RESET, index, term)
        self.index.reset(index, term)
        self._cache.clear()
        self._tail.batch.recycle_below = self._tail.number
        if self._in_flight is not None:
            self._in_flight.last_index = 0
        self.durable_index = 0
        self.sync_now()

    def save_vote(self, term: int, voted_for: str | None) -> None:
        """Persist the term and vote, which must happen before any message that depends on them is sent. Blocks."""
        payload = encode_vote(voted_for)
        self.term, self.voted_for = term, voted_for
        self._write(RecordKind.META, 0, term, payload, crc32c(payload))
        self.sync_now()

    # Durability.

    def start_sync(self, *, may_block: bool = True) -> None:
        """Start writing and syncing all appended records as one batch, without waiting for the result.

        If a batch is in flight, they follow automatically. With `may_block`, the worker may write a small batch inline,
        in which case `on_durable` runs inside this call.
        """
        if self._in_flight is not None or not self._tail.batch.writes:
            return
        batch = self._in_flight = self._tail.take_batch(self.index.last_index)
        is_brief = may_block and self._files.is_small_write(batch.writes)
        self._worker.submit(lambda: self._files.write(batch.writes), self._on_batch_done, brief=is_brief)

    def sync_now(self) -> None:
        """Block until all appended records are durable. `on_durable` runs later, never inside this call."""
        self._blocking = True
        try:
            while self._in_flight is not None or self._tail.batch.writes:
                self.start_sync()
                self._worker.wait()
                self._check_failure()
        finally:
            self._blocking = False

    def maintain(self) -> None:
        """Do the log's periodic upkeep. Call this about once per second.

        If the log is idle, this writes an empty MARK record, which proves to recovery that the earlier records were
        synced. It also retries a failed preallocation of the next segment file.
        """
        if self._in_flight is None and not self._tail.batch.writes and self._last_mark_position != self._tail.position:
            self._write(RecordKind.MARK, 0, 0)
            self._last_mark_position = self._tail.position
            self.start_sync()
        if self.disk_full:
            self._request_spare()

    def close(self) -> None:
        """Sync the log, write a final marker record and unlock the folder. After a disk failure, only unlock.

        This call blocks, and is idempotent.
        """
        if self._closed:
            return
        self._closed = True
        try:
            if self.failure is None:
                self.sync_now()
                self.maintain()
                self.sync_now()
            self._worker.stop()
        finally:
            self._files.close()
            self._files.disk.close(self._lock)

    # Private methods.

    def _prepare_for_append(self) -> None:
        """Prepare the recovered log for appending.

        Appends go to a new segment file if valid records from an interrupted write remain after the end of the log.
        """
        recovered_log, files = self.recovered, self._files
        numbers = list(files.descriptors)
        if not numbers:
            files.salt = files.disk.random_u32()
        if recovered_log.torn:
            self._tail.begin_segment(max(numbers) + 1, recovered_log.end)
        elif not recovered_log.has_segments:
            self._tail.begin_segment(self._tail.number, 0)
        first_batch = self._tail.take_batch(self.last_index)
        files.write(first_batch.writes)
        self.durable_serial = first_batch.serial
        files.recycle(
            [
                segment_number
                for segment_number in numbers
                if segment_number not in recovered_log.segment_numbers and segment_number != self._tail.number
            ]
        )

    def _get_start_state(self) -> SegmentStartState:
        base, base_term = self.index.base_index, self.index.base_term
        return SegmentStartState(base, base_term, self.index.last_index, self.term, self.voted_for)

    def _write(self, kind: RecordKind, index: int, term: int, payload: BytesLike = b"", payload_crc: int = 0) -> int:
        if self.failure is not None:
            raise self.failure
        return self._tail.put(kind, index, term, payload, payload_crc)

    def _read(self, index: int) -> tuple[bytes, int]:
        position, length = self.index.locate(index)
        segment_number, offset = unpack_position(position)
        data = self._files.read(segment_number, offset, RECORD_HEADER_BYTES + length)
        header = decode_record(data, 0, self._files.crc_seed(segment_number))
        if header is None or header.log_index != index or header.length != length:
            raise EngineStopped(
                ExitCode.DATA_DAMAGED,
                f"{self._files.segment_path(segment_number)} is damaged at byte {offset}; replace this "
                "replica, or, in a group of one or two, back up any surviving replica and restore a backup",
            )
        return data[RECORD_HEADER_BYTES:], header.payload_crc

    def _oldest_needed_segment(self, index: int) -> int:
        """Return the number of the oldest segment that is needed for the entries after `index`."""
        if index == self.last_index:
            return self._tail.number
        return unpack_position(self.index.locate(index + 1)[0])[0]

    def _on_batch_done(self, failure: EngineStopped | None) -> None:
        batch = self._in_flight
        if failure is not None or batch is None:
            self._fail(failure)
            return
        self._in_flight = None
        self.durable_index, self.durable_serial = batch.last_index, batch.serial
        self._cache.evict(self.durable_index)
        self._recycle_segments(batch.recycle_below)
        self.start_sync()
        if not self.disk_full:
            self._request_spare()
        if self._blocking:
            self._worker.call_soon(self.on_durable)
        else:
            self.on_durable()

    def _recycle_segments(self, below: int) -> None:
        if below > self._oldest_number:
            numbers = range(self._oldest_number, below)
            self._oldest_number = below
            self._worker.submit(lambda: self._files.recycle(numbers), self._on_recycled)

    def _on_recycled(self, failure: EngineStopped | None) -> None:
        if failure is not None:
            self._fail(failure)
        else:
            self._request_spare()

    def _request_spare(self) -> None:
        """Create the next segment in the background, so that no write batch has to wait for it."""
        segment_number = self._tail.number + 1
        if not self._spare_wanted and segment_number not in self._files.descriptors:
            self._spare_wanted = True
            self._worker.submit(lambda: self._files.ensure_segment(segment_number), self._on_spare_done)

    def _on_spare_done(self, failure: EngineStopped | None) -> None:
        self._spare_wanted = False
        self.disk_full = failure is not None
        if failure is not None and failure.code is not ExitCode.DISK_FULL:
            self._fail(failure)

    def _fail(self, failure: EngineStopped | None) -> None:
        """Record the first failure and report it. Nothing is retried, because the disk's contents are now unknown."""
        if self.failure is None and failure is not None:
            self.failure = failure
            self._worker.call_soon(lambda: self.on_failure(failure))

    def _check_failure(self) -> None:
        if self.failure is not None:
            raise self.failure
