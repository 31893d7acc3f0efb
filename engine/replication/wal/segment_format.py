"""The on-disk format of a log segment (version 1, little-endian).

A segment is a preallocated file with a 128-byte header, followed by records aligned to 8 bytes.

- The segment header (`SEGMENT`) holds the magic, version, group, segment number, salt, file size, cluster id, replica
  name and a CRC-32C.
- A record header has 48 bytes (`RECORD_LEAD` and `RECORD_BODY`): magic, CRC-32C of the next 40 bytes, CRC-32C of the
  payload, payload length, kind, index, term and `synced_to` position.
- The payload is opaque, and is padded with zeros to a multiple of 8 bytes.

A record header's CRC is seeded with the log's salt plus the segment number. A recycled file still contains records of
an older segment, but they fail the check because a different seed always gives a different CRC. The salt is random and
never leaves the folder, so a client cannot embed bytes in a transfer that recovery would mistake for a record header.

`synced_to` is the position at which the record's write batch starts. A batch is written only after all earlier batches
are durable, so a valid record proves that every byte before its `synced_to` was once on disk.
"""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from crc32c import crc32c

from engine.replication.wal.disk import BytesLike

FORMAT_VERSION: Final = 1
SEGMENT_MAGIC: Final = b"PE-LOG\r\n"
RECORD_MAGIC: Final = b"\xf1REC"

SEGMENT: Final = struct.Struct("<8sIIIIQ16s64s12x")
"""Segment header layout: magic, version, group, segment number, salt, file size, cluster id, replica name (UTF-8,
zero-padded) and reserved bytes.
"""
SEGMENT_HEADER_BYTES: Final = 128
RECORD_BODY: Final = struct.Struct("<IIHHIQQQ")
"""Binary layout of the last 40 bytes of a log record's header.

The fields are the payload CRC, payload length, kind, two zero fields, log index, term and `synced_to`, which is the
disk position at which the record's write batch starts.
"""
RECORD_LEAD: Final = struct.Struct("<4sI")
"""Layout of a record header's first 8 bytes: the magic, and the seeded CRC-32C of the header's body."""
RECORD_HEADER_BYTES: Final = 48
READ_CHUNK_BYTES: Final = 128 << 10
"""Bytes read from a segment at once. A larger buffer would need fresh pages from the kernel for every read."""
START: Final = struct.Struct("<QQQ")
"""Binary layout of the payload of a segment's first (START) record.

It holds the previous segment's end position, the last log index and the Raft term. The vote follows.
"""
START_BYTES_MAX: Final = 4096
"""Number of bytes to read that is always enough to include a log segment's first (START) record."""
REPLICA_BYTES_MAX: Final = 64
SEGMENT_NUMBER_MAX: Final = (1 << 32) - 1
_U32: Final = (1 << 32) - 1
_CRC: Final = struct.Struct("<I")

if SEGMENT.size + 4 != SEGMENT_HEADER_BYTES or RECORD_LEAD.size + RECORD_BODY.size != RECORD_HEADER_BYTES:
    raise AssertionError("a log header has an unexpected size: report this as a bug")


class RecordKind(IntEnum):
    """The type of a record in a segment. The values are stored on disk, so never renumber them."""

    ENTRY = 1
    """An entry of the replicated log, with its index, term and payload."""
    META = 2
    """The current term, with the vote as payload. It must be durable before the vote is sent."""
    TRUNCATE = 3
    """Removes all entries from the index onwards, because a new leader has overwritten them."""
    BASE = 4
    """Discards all entries up to the index, because the store has synced them. It also stores that index's term."""
    START = 5
    """The first record of a segment. It repeats the base, term and vote, so that older segments can be deleted."""
    MARK = 6
    """An empty record written when the log is idle or closing. Its `synced_to` proves that earlier data was durable."""
    RESET = 7
    """Discards all entries and continues after the index, because a snapshot has replaced them."""


class LogOwner(NamedTuple):
    """The cluster, group and replica that own a log. A folder with a different owner is refused."""

    cluster_id: str
    """The cluster id, as 32 hexadecimal digits."""
    group: int
    replica: str
    """The replica's name, at most 64 bytes in UTF-8."""


class SegmentHeader(NamedTuple):
    """A decoded segment header."""

    version: int
    identity: LogOwner
    number: int
    salt: int
    segment_bytes: int

    @property
    def seed(self) -> int:
        """The initial CRC value for every record header in this segment."""
        return compute_crc_seed(self.salt, self.number)


class RecordHeader(NamedTuple):
    """A decoded record header."""

    payload_crc: int
    length: int
    kind: int
    log_index: int
    term: int
    synced_to: int


class StartOfSegment(NamedTuple):
    """The decoded payload of a log segment's first (START) record, which links the segment to its predecessor."""

    previous_end: int
    """The position at which the previous segment's records end, or 0 in the first segment."""
    last_index: int
    term: int
    voted_for: str | None


def compute_crc_seed(salt: int, number: int) -> int:
    """Return the CRC seed of a segment, which differs for every segment of a log."""
    return (salt + number) & _U32


def pack_position(number: int, offset: int) -> int:
    """Combine a segment number (high 32 bits) and an offset (low 32 bits) into a position that grows with the log."""
    return number << 32 | offset


def unpack_position(position: int) -> tuple[int, int]:
    """Split a 64-bit disk position in the log into (segment number, byte offset)."""
    return position >> 32, position & _U32


def size_on_disk(length: int) -> int:
    """Return the size of a record with `length` payload bytes, including its header and padding."""
    return RECORD_HEADER_BYTES + (length + 7 & ~7)


def encode_segment_header(header: SegmentHeader) -> bytes:
    """Encode a 128-byte segment header. Raises ValueError if the cluster id or replica name does not fit."""
    replica = header.identity.replica.encode()
    cluster = bytes.fromhex(header.identity.cluster_id)
    if len(replica) > REPLICA_BYTES_MAX or len(cluster) != 16:
        raise ValueError(
            f"a replica's name must have at most {REPLICA_BYTES_MAX} bytes, and a cluster id must have 32 hexadecimal "
            "digits"
        )
    body = SEGMENT.pack(
        SEGMENT_MAGIC,
        header.version,
        header.identity.group,
        header.number,
        header.salt,
        header.segment_bytes,
        cluster,
        replica,
    )
    return body + _CRC.pack(crc32c(body))


def decode_segment_header(data: BytesLike) -> SegmentHeader | None:
    """Decode a segment header, or return None if it is invalid. The caller must check the version."""
    if len(data) < SEGMENT_HEADER_BYTES or data[:8] != SEGMENT_MAGIC:
        return None
    body = data[: SEGMENT.size]
    if _CRC.unpack_from(data, SEGMENT.size)[0] != crc32c(body):
        return None
    _, version, group, segment_number, salt, segment_bytes, cluster, replica = SEGMENT.unpack(body)
    name = replica.rstrip(b"\0").decode()
    return SegmentHeader(version, LogOwner(cluster.hex(), group, name), segment_number, salt, segment_bytes)


def encode_record_header(seed: int, header: tuple[int, int, int, int, int, int]) -> bytes:
    """Encode the 48-byte header that precedes a record's payload, from the fields of a `RecordHeader`."""
    payload_crc, length, kind, index, term, synced_to = header
    body = RECORD_BODY.pack(payload_crc, length, kind, 0, 0, index, term, synced_to)
    return RECORD_LEAD.pack(RECORD_MAGIC, crc32c(body, seed)) + body


def decode_record_header(data: BytesLike, offset: int, seed: int) -> RecordHeader | None:
    """Decode the record header at `offset`, or return None if its magic or CRC is wrong."""
    start = offset + RECORD_LEAD.size
    end = offset + RECORD_HEADER_BYTES
    if end > len(data) or data[offset : offset + 4] != RECORD_MAGIC:
        return None
    if RECORD_LEAD.unpack_from(data, offset)[1] != crc32c(data[start:end], seed):
        return None
    payload_crc, length, kind, _, _, index, term, synced_to = RECORD_BODY.unpack_from(data, start)
    return RecordHeader(payload_crc, length, kind, index, term, synced_to)


def decode_record(data: BytesLike, offset: int, seed: int) -> RecordHeader | None:
    """Return the record header at `offset` if both the header and the payload are valid, or else None."""
    header = decode_record_header(data, offset, seed)
    start = offset + RECORD_HEADER_BYTES
    if header is None or start + header.length > len(data):
        return None
    is_valid = crc32c(memoryview(data)[start : start + header.length]) == header.payload_crc
    return header if is_valid else None


def scan_record_headers(data: bytes, offset: int, seed: int) -> Iterator[tuple[int, RecordHeader]]:
    """Yield (offset, header) for every valid record header from `offset` onwards, skipping any other bytes."""
    candidate = data.find(RECORD_MAGIC[:1], offset)  # a one-byte search skips the mostly zero tail quickly
    candidate = data.find(RECORD_MAGIC, candidate) if candidate >= 0 else candidate
    while candidate >= 0:
        header = decode_record_header(data, candidate, seed) if candidate % 8 == 0 else None
        if header is not None:
            yield candidate, header
        candidate = data.find(RECORD_MAGIC, candidate + 1)


def encode_start(start: StartOfSegment) -> bytes:
    """Encode the payload of a log segment's first (START) record."""
    return START.pack(start.previous_end, start.last_index, start.term) + encode_vote(start.voted_for)


def decode_start(payload: BytesLike) -> StartOfSegment:
    """Decode the payload of a log segment's first (START) record."""
    previous_end, last_index, term = START.unpack_from(payload)
    return StartOfSegment(previous_end, last_index, term, decode_vote(payload[START.size :]))


def decode_start_record(data: bytes, seed: int) -> StartOfSegment | None:
    """Decode a log segment's first (START) record at the beginning of `data`, or return None if it is invalid."""
    record = decode_record(data, 0, seed)
    if record is None or record.kind != RecordKind.START:
        return None
    return decode_start(data[RECORD_HEADER_BYTES : RECORD_HEADER_BYTES + record.length])


def encode_vote(voted_for: str | None) -> bytes:
    """Encode the id of the replica that received this term's vote. No vote is encoded as empty bytes."""
    return (voted_for or "").encode()


def decode_vote(payload: BytesLike) -> str | None:
    """Decode a vote, returning None if no vote was cast."""
    return bytes(payload).decode() or None
