"""Reading the log's finished segments again beside the process that writes it: each record must be what it was."""

import os
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.segment_format import (
    SEGMENT_HEADER_BYTES,
    START_BYTES_MAX,
    decode_segment_header,
    place_of,
    size_on_disk,
    sound_records,
    start_in,
)


def read_again(folder: Path) -> Iterator[int]:
    """Check the segments that the log has left, piece by piece; yield the bytes of each.

    Raises `EngineStopped` (DATA_DAMAGED) with the place of the damage. A segment that the log forgets meanwhile is
    left out.
    """
    for path, following in pairwise(sorted(folder.glob("segment-*"))):
        try:
            limit = _left_at(path, following)
            with path.open("rb", buffering=0) as file:
                yield from _pieces(path, file.fileno(), limit)
        except FileNotFoundError:
            continue
        except OSError as error:  # a sector that the disk cannot read
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{path} cannot be read ({error.strerror})") from error


def _left_at(path: Path, following: Path) -> int:
    """Return the offset at which the log left a segment for the next one; 0 if it is still there."""
    with following.open("rb", buffering=0) as file:
        head = os.pread(file.fileno(), SEGMENT_HEADER_BYTES + START_BYTES_MAX, 0)
    header = decode_segment_header(head)
    start = start_in(head[SEGMENT_HEADER_BYTES:], header.seed) if header is not None else None
    number, offset = (0, 0) if start is None else place_of(start.previous)
    return offset if path.name.endswith(f"-{number:010d}") else 0


def _pieces(path: Path, descriptor: int, limit: int) -> Iterator[int]:
    header = decode_segment_header(os.pread(descriptor, SEGMENT_HEADER_BYTES, 0))
    offset = SEGMENT_HEADER_BYTES
    while offset < limit:
        sound = 0 if header is None else _sound_bytes(descriptor, offset, limit, header.seed)
        if not sound:
            if _is_gone(path, descriptor):
                return
            raise EngineStopped(ExitCode.DATA_DAMAGED, f"{path} is damaged at byte {offset}")
        offset += sound
        yield sound


def _sound_bytes(descriptor: int, offset: int, limit: int, seed: int) -> int:
    """Return how many bytes of sound records begin at an offset, about a piece of them; 0 if the first is not."""
    _, found = sound_records(lambda at, length: os.pread(descriptor, length, at), offset, limit, seed)
    return sum(size_on_disk(record.length) for _, record in found)


def _is_gone(path: Path, descriptor: int) -> bool:
    """Whether the log has forgotten a segment, whose file may be in use again."""
    try:
        return path.stat().st_ino != os.fstat(descriptor).st_ino
    except FileNotFoundError:
        return True
