"""The payloads of COLD log records, encoded as msgpack. Their field order and tags are permanent."""

from typing import Final, NamedTuple, TypeAlias

import msgspec

from engine.core.formats.log_record import COLD_HISTORY_RULES, RecordKind, encode_log_record

PIECE_BYTES: Final = 512 << 10
"""Size of the pieces in which a chunk is thawed, because a chunk can exceed a log record. Stored keys depend on it."""


class Boundary(NamedTuple):
    """A point between two journal blocks. The keys of all later blocks, and of no earlier block, are greater."""

    position: int = 0
    log_index: int = -1
    """The log index of the block before the boundary, or -1 at the start of the journal."""


class Chunk(msgspec.Struct, frozen=True, array_like=True):
    """Locates consecutive journal blocks that are compressed together in cold storage."""

    name: str
    """The name of the object that holds the chunk."""
    offset: int
    size: int
    digest: bytes
    """The BLAKE3 digest of the compressed bytes."""
    start: Boundary
    end: Boundary
    last_ns: int
    """The timestamp of the last row, or 0 if the blocks have no rows."""


class AddObject(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Records that an object was written, read back and verified. It is ignored unless it continues the catalog."""

    chunks: tuple[Chunk, ...]


class ReleaseCopies(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Promises that no later record relies on the blocks before `end`, or on chunks thawed up to a log index."""

    end: Boundary
    thawed_through: int


class ThawPiece(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Gives every replica a piece of the compressed chunk with this digest."""

    digest: bytes
    offset: int
    data: bytes


ColdChange: TypeAlias = AddObject | ReleaseCopies | ThawPiece


def encode_cold_record(change: ColdChange, timestamp_ns: int) -> bytes:
    """Return the log record that carries `change`."""
    extra = msgspec.msgpack.encode(change)
    return encode_log_record(
        RecordKind.COLD, b"", timestamp_ns=timestamp_ns, callers=[], extra=extra, version=COLD_HISTORY_RULES
    )


def decode_cold_change(payload: bytes) -> ColdChange:
    """Decode the payload of a COLD log record."""
    change: ColdChange = msgspec.msgpack.decode(payload, type=ColdChange)
    return change


def split_into_pieces(chunk: Chunk, data: bytes) -> list[ThawPiece]:
    """Return the changes that thaw a chunk, given its compressed bytes."""
    offsets = range(0, chunk.size, PIECE_BYTES)
    return [ThawPiece(chunk.digest, offset, data[offset : offset + PIECE_BYTES]) for offset in offsets]
