"""Reads and verifies the records of a log segment, using one compiled loop for consecutive small entries.

A log retains hundreds of thousands of single payments, and checking each in Python would delay a start by seconds. The
loop computes CRC-32C itself, because compiled code cannot call the `crc32c` package.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from crc32c import crc32c
from numba import types

from engine.core.compiler.jit import entry, helper
from engine.replication.wal.segment_format import (
    READ_CHUNK_BYTES,
    RECORD_BODY,
    RECORD_HEADER_BYTES,
    RECORD_MAGIC,
    RecordHeader,
    RecordKind,
    decode_record,
    decode_record_header,
    size_on_disk,
)

Integers = npt.NDArray[np.int64]

PAYLOAD_BYTES_MAX: Final = 8192
"""Larger entries are checked one by one, because the processor's CRC instructions outweigh the cost of Python."""
_U32: Final = 0xFFFFFFFF
_MAGIC: Final = int.from_bytes(RECORD_MAGIC, "little")
_ENTRY: Final = int(RecordKind.ENTRY)
_MARK: Final = int(RecordKind.MARK)
_HEADER_WORDS: Final = RECORD_HEADER_BYTES // 8
_BODY_BYTES: Final = RECORD_BODY.size
# The 64-bit words of a record header after its magic and CRC.
_PAYLOAD_WORD: Final = 1
_KIND_WORD: Final = 2
_INDEX_WORD: Final = 3
_TERM_WORD: Final = 4
_SYNCED_WORD: Final = 5
_CRC_TABLE: Final = np.array(
    [[crc32c(bytes([byte]) + bytes(zeros), _U32) ^ _U32 for byte in range(256)] for zeros in range(8)], np.uint32
)
"""The CRC register after one byte and up to seven zero bytes, for the slicing-by-8 algorithm."""


class SingleRecord(NamedTuple):
    """A valid record of any kind, with the byte offset of its header in the scanned data."""

    offset: int
    header: RecordHeader
    payload: memoryview


class EntrySeries(NamedTuple):
    """At least one valid entry. All have the same term, and their log indexes are consecutive.

    MARK records may lie between them, because an idle log writes those.
    """

    first_index: int
    term: int
    last_synced_to: int
    offsets: Integers
    """The byte offset of each entry's header in the scanned data."""
    lengths: Integers
    """The length of each payload in bytes."""


def read_valid_records(
    read: Callable[[int, int], bytes], offset: int, limit: int, seed: int
) -> tuple[list[EntrySeries | SingleRecord], int]:
    """Read a piece of a segment with `read(offset, length)`, and return its leading valid records and their size.

    The list is empty if the first record is invalid or extends past `limit`.
    """
    data = read(offset, min(READ_CHUNK_BYTES, limit - offset))
    first_header = decode_record_header(data, 0, seed)
    if first_header is not None and len(data) < RECORD_HEADER_BYTES + first_header.length <= limit - offset:
        data = read(offset, RECORD_HEADER_BYTES + first_header.length)
    records, end = list[EntrySeries | SingleRecord](), 0
    while (header := decode_record(data, end, seed)) and end + size_on_disk(header.length) <= limit - offset:
        if header.kind == _ENTRY and (series := _scan_entries(data, end, seed)):
            records.append(series)
            end = series.offsets.item(-1) + size_on_disk(series.lengths.item(-1))
        else:
            records.append(SingleRecord(end, header, memoryview(data)[end + RECORD_HEADER_BYTES :][: header.length]))
            end += size_on_disk(header.length)
    return records, end


def _scan_entries(data: bytes, offset: int, seed: int) -> EntrySeries | None:
    """Return the valid small entries that start at `offset`, a multiple of 8, or None if another record does."""
    words, starts = np.frombuffer(data, np.int64, len(data) // 8), np.empty(len(data) // RECORD_HEADER_BYTES, np.int64)
    starts = starts[: _list_valid_entries(words, offset // 8, seed, _CRC_TABLE, starts)]
    if not len(starts):
        return None
    fields, first, last = words.view(np.uint64), starts.item(0), starts.item(-1)
    log_index, term = fields.item(first + _INDEX_WORD), fields.item(first + _TERM_WORD)
    return EntrySeries(
        log_index, term, fields.item(last + _SYNCED_WORD), 8 * starts, words[starts + _PAYLOAD_WORD] >> 32
    )


@helper
def _compute_crc(words: Integers, start: int, size_bytes: int, seed: int, table: npt.NDArray[np.uint32]) -> int:
    crc, end = seed ^ _U32, start + size_bytes // 8
    for index in range(start, end):
        word, crc = words[index] ^ crc, 0
        for byte in range(8):
            crc ^= table[7 - byte, (word >> 8 * byte) & 0xFF]
    for byte in range(size_bytes % 8):
        crc = (crc >> 8) ^ table[0, (crc ^ (words[end] >> 8 * byte)) & 0xFF]
    return crc ^ _U32


@entry(
    (
        types.Array(types.int64, 1, "C", readonly=True, aligned=False),
        types.int64,
        types.int64,
        types.uint32[:, ::1],
        types.int64[::1],
    )
)
def _list_valid_entries(words: Integers, first: int, seed: int, table: npt.NDArray[np.uint32], starts: Integers) -> int:
    """Write the index in `words` of each entry of the series that starts at `first`, and return their number."""
    count, start = 0, first
    while start + _HEADER_WORDS <= len(words):
        length = (words[start + _PAYLOAD_WORD] >> 32) & _U32
        end = start + _HEADER_WORDS + (length + 7) // 8
        is_next_entry = (
            words[start + _KIND_WORD] == _ENTRY
            and words[start + _INDEX_WORD] == words[first + _INDEX_WORD] + count
            and words[start + _TERM_WORD] == words[first + _TERM_WORD]
        )
        if (
            words[start] & _U32 != _MAGIC
            or not (is_next_entry or (count > 0 and words[start + _KIND_WORD] == _MARK))
            or length > PAYLOAD_BYTES_MAX
            or end > len(words)
            or (words[start] >> 32) & _U32 != _compute_crc(words, start + 1, _BODY_BYTES, seed, table)
            or words[start + _PAYLOAD_WORD] & _U32 != _compute_crc(words, start + _HEADER_WORDS, length, 0, table)
        ):
            break
        starts[count], count, start = start, count + is_next_entry, end
    return count
