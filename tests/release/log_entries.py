"""Reads the Raft log of a data folder."""

from collections.abc import Iterator
from pathlib import Path

from engine.replication.wal import segment_format


def read_log_entries(log: Path) -> Iterator[tuple[int, int, bytes]]:
    """Yield the log index, term and record of each entry in the log of a group with one replica."""
    for path in sorted(log.rglob("segment-*")):
        data, offset = path.read_bytes(), segment_format.SEGMENT_HEADER_BYTES
        segment = segment_format.decode_segment_header(data[:offset])
        while segment and (header := segment_format.decode_record(data, offset, segment.seed)):
            if header.kind == segment_format.RecordKind.ENTRY and header.length > 1:  # A Raft no-op has one byte.
                start = offset + segment_format.RECORD_HEADER_BYTES
                yield header.log_index, header.term, data[start : start + header.length]
            offset += segment_format.size_on_disk(header.length)
