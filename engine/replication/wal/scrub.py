"""Verifies the checksums of completed log segments while the log is in use, to detect disk corruption early."""

import os
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.entry_scan import read_valid_records
from engine.replication.wal.segment_format import (
    SEGMENT_HEADER_BYTES,
    START_BYTES_MAX,
    decode_segment_header,
    decode_start_record,
    unpack_position,
)


def scrub_segments(folder: Path) -> Iterator[int]:
    """Verify each completed segment piece by piece, yielding the number of bytes checked after each piece.

    Raises `EngineStopped(DATA_DAMAGED)` with the location of any corruption. A segment that the log discards during the
    check is skipped.
    """
    for path, next_path in pairwise(sorted(folder.glob("segment-*"))):
        try:
            limit = _find_end_offset(path, next_path)
            with path.open("rb", buffering=0) as file:
                yield from _verify_segment(path, file.fileno(), limit)
        except FileNotFoundError:
            continue
        except OSError as error:  # for example, an unreadable sector
            raise EngineStopped(
                ExitCode.DATA_DAMAGED, f"the log file {path} cannot be read ({error.strerror})"
            ) from error


def _find_end_offset(path: Path, next_path: Path) -> int:
    """Return the offset at which a segment's records end, or 0 if the log has not moved on to the next segment."""
    with next_path.open("rb", buffering=0) as file:
        leading_bytes = os.pread(file.fileno(), SEGMENT_HEADER_BYTES + START_BYTES_MAX, 0)
    header = decode_segment_header(leading_bytes)
    start = decode_start_record(leading_bytes[SEGMENT_HEADER_BYTES:], header.seed) if header is not None else None
    segment_number, offset = (0, 0) if start is None else unpack_position(start.previous_end)
    return offset if path.name.endswith(f"-{segment_number:010d}") else 0


def _verify_segment(path: Path, descriptor: int, limit: int) -> Iterator[int]:
    header = decode_segment_header(os.pread(descriptor, SEGMENT_HEADER_BYTES, 0))
    offset = SEGMENT_HEADER_BYTES
    while offset < limit:
        valid_bytes = 0 if header is None else _count_valid_bytes(descriptor, offset, limit, header.seed)
        if not valid_bytes:
            if _is_discarded(path, descriptor):
                return
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{path} is damaged at byte {offset}")
        offset += valid_bytes
        yield valid_bytes


def _count_valid_bytes(descriptor: int, offset: int, limit: int, seed: int) -> int:
    """Read one chunk of a log segment at `offset`, and return the bytes that its leading valid records occupy.

    Returns 0 if the first record is invalid.
    """
    _, valid_bytes = read_valid_records(
        lambda read_offset, length: os.pread(descriptor, length, read_offset), offset, limit, seed
    )
    return valid_bytes


def _is_discarded(path: Path, descriptor: int) -> bool:
    """Return whether the log has discarded this segment, in which case its file may have been recycled."""
    try:
        return path.stat().st_ino != os.fstat(descriptor).st_ino
    except FileNotFoundError:
        return True
