"""Rebuilds a log from its segments at startup, and distinguishes a torn tail from corruption.

Only one write batch is in flight at a time, and the next starts after its fdatasync has succeeded. After a power
failure, every batch but the last is complete. Any subset of the last batch may be on disk, so a valid record after an
invalid one does not prove corruption. The proof comes from `synced_to`, the position at which a record's batch starts,
because everything before that position was durable when the record was written.

Recovery reads records in order up to the first invalid one, at position P. It then searches everything after P for
valid record headers:

- If one has `synced_to > P`, then P was durable and is now corrupt. Recovery raises DATA_DAMAGED and writes nothing.
- Otherwise the disk has no evidence that anything from P onwards was acknowledged. The tail is torn, and the log ends
  at P.

Corruption within the very last batch looks like a torn tail. Two measures narrow this gap: the log writes a MARK record
when it is idle or closing, and its owner checks that the log reaches the store's applied index.

If valid records remain after a torn tail, the log continues in a new segment with a different CRC seed, so that they
can never reappear. The last batch is also rewritten and synced before it counts as durable, because a failed sync may
have left pages that the kernel considers clean but never wrote.
"""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.wal.disk import Disk
from engine.replication.wal.segment_format import (
    FORMAT_VERSION,
    READ_CHUNK_BYTES,
    RECORD_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    START_BYTES_MAX,
    LogOwner,
    RecordHeader,
    RecordKind,
    SegmentHeader,
    StartOfSegment,
    decode_segment_header,
    decode_start,
    decode_start_record,
    decode_vote,
    pack_position,
    scan_record_headers,
    unpack_position,
)
from engine.replication.wal.segmented_log import (
    CACHE_BYTES_DEFAULT,
    EntryIndex,
    RecoveredLog,
    SegmentedLog,
)
from engine.replication.wal.segments import SEGMENT_BYTES_DEFAULT, SegmentFiles
from engine.replication.worker import ImmediateWorker, Worker

if TYPE_CHECKING:
    from engine.replication.wal.entry_scan import EntrySeries

_LOCK: Final = "lock"


class _Segment(NamedTuple):
    number: int
    header: SegmentHeader
    start: StartOfSegment | None
    """The decoded first (START) record of the segment, or None if the segment is an unused spare, torn or corrupt."""


def open_segmented_log(
    folder: Path,
    identity: LogOwner,
    *,
    worker: Worker | None = None,
    disk: Disk | None = None,
    segment_bytes: int = SEGMENT_BYTES_DEFAULT,
    cache_bytes: int = CACHE_BYTES_DEFAULT,
) -> SegmentedLog:
    """Lock the folder and recover its log, or create a new log there. This blocks, and may run on any thread.

    Raises `EngineStopped` with FOLDER_IN_USE, CLUSTER_MISMATCH, DATA_DAMAGED, DATA_MISSING, DISK_FULL or SYNC_FAILED.
    """
    disk = disk or Disk()
    disk.make_folder(folder)
    lock = disk.lock(folder / _LOCK)
    files = SegmentFiles(disk, folder, identity, segment_bytes)
    try:
        return SegmentedLog(files, recover(files), worker or ImmediateWorker(), lock, cache_bytes)
    except EngineStopped:
        files.close()
        disk.close(lock)
        raise


def recover(files: SegmentFiles) -> RecoveredLog:
    """Rebuild the log's state from its segment files after a restart.

    The last write batch is rewritten unchanged and synced, because it may not be durable yet. Raises `EngineStopped`
    with CLUSTER_MISMATCH, DATA_DAMAGED or DATA_MISSING.
    """
    segments = [_load_segment(files, segment_number) for segment_number in files.open_all()]
    if segments:
        files.salt = segments[-1].header.salt
        if any(segment.header.salt != files.salt for segment in segments):
            raise _build_damage_error(f"{files.folder} mixes the segments of two logs")
    sequence = _find_segment_sequence(segments)
    if not sequence and segments and segments[-1].number > 1:
        # Only the first segment can be without a valid START record, if a crash interrupted its creation.
        raise _build_damage_error(
            f"{files.segment_path(segments[-1].number)} is damaged at byte {SEGMENT_HEADER_BYTES}"
        )
    replayer = _LogReplayer()
    end = _replay_segments(files, sequence, replayer)
    discarded_count = _check_tail(files, segments, end)
    segment_numbers = [segment.number for segment in sequence if segment.number <= unpack_position(end)[0]]
    replayer.finish(files)
    _rewrite_last_batch(files, segment_numbers, replayer.last_synced_to, end)
    return RecoveredLog(replayer.index, replayer.term, replayer.voted_for, end, segment_numbers, discarded_count)


def _load_segment(files: SegmentFiles, number: int) -> _Segment:
    header_bytes = files.read(number, 0, SEGMENT_HEADER_BYTES)
    header = decode_segment_header(header_bytes)
    path = files.segment_path(number)
    if header is None or header.number != number:
        raise _build_damage_error(f"the header of {path} is damaged")
    if header.version != FORMAT_VERSION:
        raise _build_damage_error(
            f"{path} has format {header.version}, this engine reads {FORMAT_VERSION}: use the newer engine"
        )
    _check_identity(header.identity, files)
    if files.size(number) != header.segment_bytes:
        raise _build_damage_error(f"{path} does not have the {header.segment_bytes} bytes that its header specifies")
    return _Segment(number, header, _read_start_record(files, header))


def _check_identity(stored: LogOwner, files: SegmentFiles) -> None:
    require(
        stored == files.identity,
        ExitCode.CLUSTER_MISMATCH,
        f"the log in {files.folder} belongs to replica {stored.replica} of group {stored.group} in cluster"
        f" {stored.cluster_id}, not to replica {files.identity.replica} of group {files.identity.group} in cluster"
        f" {files.identity.cluster_id}; configure this replica with its own folder",
    )


def _read_start_record(files: SegmentFiles, header: SegmentHeader) -> StartOfSegment | None:
    return decode_start_record(files.read(header.number, SEGMENT_HEADER_BYTES, START_BYTES_MAX), header.seed)


def _find_segment_sequence(segments: list[_Segment]) -> list[_Segment]:
    """Return the segment files that make up the log, in ascending order.

    Each segment's first (START) record links to the previous segment. The sequence ends at the newest segment whose
    links are all valid.
    """
    by_number = {segment.number: segment for segment in segments}
    for last_segment in reversed(segments):
        sequence = _follow_start_records(by_number, last_segment.number)
        if sequence:
            return sequence[::-1]
    return []


def _follow_start_records(by_number: dict[int, _Segment], number: int) -> list[_Segment]:
    """Return segment `number` and its predecessors, newest first, by following the link in each START record.

    Returns an empty list if a segment has no valid START. The cause is either a torn batch that spanned segments or
    corruption, and `_check_tail` determines which.
    """
    sequence: list[_Segment] = []
    while number in by_number:
        segment = by_number[number]
        if segment.start is None:
            return []
        sequence.append(segment)
        number = unpack_position(segment.start.previous_end)[0]
    return sequence


def _replay_segments(files: SegmentFiles, sequence: list[_Segment], reader: _LogReplayer) -> int:
    """Replay every valid log record in order. Return the disk position after the last one."""
    end = pack_position(1, SEGMENT_HEADER_BYTES)
    for index, segment in enumerate(sequence):
        next_start = sequence[index + 1].start if index + 1 < len(sequence) else None
        limit = unpack_position(next_start.previous_end)[1] if next_start is not None else segment.header.segment_bytes
        end_offset = _replay_segment(files, segment, limit, reader)
        end = pack_position(segment.number, end_offset)
        if end_offset != limit:
            break
    return end


def _replay_segment(files: SegmentFiles, segment: _Segment, limit: int, replayer: _LogReplayer) -> int:
    """Replay a segment's records until `limit` or the first invalid record, and return the offset after them."""
    # Commands that open no log import this module too, and must not wait for Numba.
    from engine.replication.wal.entry_scan import EntrySeries, read_valid_records  # noqa: PLC0415

    read_segment, offset = partial(files.read, segment.number), SEGMENT_HEADER_BYTES
    while offset < limit:
        records, valid_bytes = read_valid_records(read_segment, offset, limit, segment.header.seed)
        if not records:
            break
        position, offset = pack_position(segment.number, offset), offset + valid_bytes
        for record in records:
            if isinstance(record, EntrySeries):
                replayer.apply_entries(position, record)
            else:
                replayer.apply_record(position + record.offset, record.header, record.payload)
    return offset


def _check_tail(files: SegmentFiles, segments: list[_Segment], end: int) -> int:
    """Count the valid records that remain on disk after position `end`, where the recovered log ends.

    Raises DATA_DAMAGED if one of those records proves that the data at `end` had been synced. The invalid data there is
    then corruption and not an interrupted write.
    """
    record_count = 0
    end_number, end_offset = unpack_position(end)
    for segment in segments:
        if segment.number < end_number:
            continue
        start_offset = end_offset if segment.number == end_number else SEGMENT_HEADER_BYTES
        for header in _scan_headers(files, segment, start_offset):
            if header.synced_to > end:
                raise _build_damage_error(f"{files.segment_path(end_number)} is damaged at byte {end_offset}")
            record_count += 1
    return record_count


def _scan_headers(files: SegmentFiles, segment: _Segment, first: int) -> Iterator[RecordHeader]:
    """Yield every valid record header in a segment, starting at offset `first`."""
    for start in range(first, segment.header.segment_bytes, READ_CHUNK_BYTES):
        # a header may span two reads
        data = files.read(segment.number, start, READ_CHUNK_BYTES + RECORD_HEADER_BYTES - 1)
        yield from (header for _, header in scan_record_headers(data, 0, segment.header.seed))


def _rewrite_last_batch(files: SegmentFiles, numbers: list[int], first: int, end: int) -> None:
    """Rewrite the log's last write batch with identical bytes and sync it, because its first sync may have failed."""
    first_number, first_offset = unpack_position(first)
    end_number, end_offset = unpack_position(end)
    for segment_number in (segment_number for segment_number in numbers if segment_number >= first_number):
        start = first_offset if segment_number == first_number else SEGMENT_HEADER_BYTES
        data = files.read(
            segment_number, 0, end_offset if segment_number == end_number else files.size(segment_number)
        )[start:]
        if data:
            files.disk.pwrite(files.descriptors[segment_number], [data], start)
        files.disk.sync(files.descriptors[segment_number])
    files.disk.sync_folder(files.folder)


def _build_damage_error(problem: str) -> EngineStopped:
    return EngineStopped(
        ExitCode.DATA_DAMAGED,
        f"{problem}; nothing was changed: replace this replica, or, in a group of one or two, "
        "back up any surviving replica and restore a backup",
    )


class _LogReplayer:
    """Rebuilds the entry index, term and vote by replaying log records in order."""

    def __init__(self) -> None:
        self.index = EntryIndex()
        self.term = 0
        self.voted_for: str | None = None
        self.last_synced_to = 0
        # The base up to which the log was allowed to discard. During replay, the entry index may start above it,
        # because older segments have been deleted.
        self._base_index, self._base_term = 0, 0
        self._has_start = False

    def apply_record(self, position: int, header: RecordHeader, payload: memoryview) -> None:
        """Apply one valid record to the recovered state."""
        self.last_synced_to = header.synced_to
        kind = header.kind
        if kind == RecordKind.ENTRY:
            self._require_next(header.log_index)
            self.index.append(header.term, position, header.length)
        elif kind == RecordKind.START:
            self._apply_start(header, decode_start(payload))
        elif kind == RecordKind.META:
            self.term, self.voted_for = header.term, decode_vote(payload)
        elif kind == RecordKind.TRUNCATE:
            self._truncate(header.log_index)
        elif kind == RecordKind.BASE:
            self._apply_base(header.log_index, header.term)
        elif kind == RecordKind.RESET:
            self._base_index, self._base_term = header.log_index, header.term
            self.index.reset(header.log_index, header.term)
        elif kind != RecordKind.MARK:
            raise _build_damage_error(f"the log has a record of unknown kind {kind}")

    def apply_entries(self, position: int, series: EntrySeries) -> None:
        """Apply valid entries whose offsets count from `position`."""
        self._require_next(series.first_index)
        self.last_synced_to = series.last_synced_to
        self.index.extend(series.term, (series.offsets.astype("u8") + position).tolist(), series.lengths.tolist())

    def finish(self, files: SegmentFiles) -> None:
        """Raise DATA_MISSING if the replayed segments do not reach back to the oldest log entry that must be
        retained.
        """
        require(
            self._base_index >= self.index.base_index,
            ExitCode.DATA_MISSING,
            f"log records {self._base_index + 1} to {self.index.base_index} are missing from {files.folder}; restore"
            " its segment files, or replace this replica",
        )
        self.index.base_term = self._base_term

    def _require_next(self, log_index: int) -> None:
        if log_index != self.index.last_index + 1:
            raise _build_damage_error(
                f"log record {log_index} is out of sequence: the previous record is {self.index.last_index}"
            )

    def _apply_start(self, header: RecordHeader, start: StartOfSegment) -> None:
        self.term, self.voted_for = start.term, start.voted_for
        if not self._has_start:
            self._has_start = True
            self._base_index, self._base_term = header.log_index, header.term
            self.index.reset(start.last_index, 0)
        elif start.last_index != self.index.last_index:
            raise _build_damage_error(
                f"a log file begins after log record {start.last_index}, but the previous file ends at record "
                f"{self.index.last_index}"
            )

    def _truncate(self, index: int) -> None:
        if index <= self.index.base_index:
            self.index.reset(index - 1, 0)
        else:
            self.index.truncate_from(index)

    def _apply_base(self, index: int, term: int) -> None:
        self._base_index, self._base_term = index, term
        if index > self.index.last_index:
            raise _build_damage_error(
                f"the log is marked as trimmed up to record {index}, but ends at {self.index.last_index}"
            )
        if index > self.index.base_index:
            self.index.discard_through(index)
