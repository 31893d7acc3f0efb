"""Packs journal blocks into the compressed chunks of an object, and unpacks a chunk."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgspec
import zstandard
from blake3 import blake3

from engine.core.formats.records import TIMESTAMP
from engine.exit_codes import JournalDamaged
from engine.storage.cold.records import Boundary, Chunk
from engine.storage.journal.block import (
    BlockDamaged,
    check_block,
    decode_header,
    view_block_rows,
)
from engine.storage.journal.block_span import BlockSpan, scan_blocks
from engine.storage.journal.packs import SMALL_BLOCK_BYTES_MAX, has_stripped_hashes, restore_hashes, strip_hashes

CHUNK_BYTES: Final = 256 << 10
"""Uncompressed size at which a chunk ends. Reading one cold row fetches its whole chunk."""
OBJECT_BYTES: Final = 32 << 20
"""Uncompressed size at which an object ends. It bounds a move's memory, and the blocks that one save deletes."""
COMPRESSION_LEVEL: Final = 3


class UnpackedChunk:
    """The encoded blocks of one chunk, with their headers."""

    def __init__(self, compressed: bytes) -> None:
        """Decompress a chunk whose digest the caller has verified."""
        self.span = _scan_content(zstandard.decompress(compressed), are_hashes_checked=True)

    def block_at(self, position: int) -> memoryview:
        """Return the block that holds `position`, which must be in the chunk."""
        return self.span.encoded(self.span.index_at(position))


def pack_object(
    blocks: Iterable[memoryview],
    start: Boundary,
    end_position: int,
    prefix: str,
    chunk_bytes: int = CHUNK_BYTES,
    *,
    uses_packs: bool = False,
) -> tuple[tuple[Chunk, ...], bytes]:
    """Pack the `blocks` after `start` that end by `end_position`, and return the object's chunks and bytes.

    The object's name starts with `prefix` and ends with a digest, so different contents never share a name. Raises
    `JournalDamaged`, because a damaged block must not replace the intact copies of other replicas.
    """
    chunks, data = list[Chunk](), bytearray()
    for content, end, last_ns in _group_blocks(blocks, start, end_position, chunk_bytes):
        frame = compress_chunk(content, uses_packs=uses_packs)
        chunks.append(Chunk("", len(data), len(frame), blake3(frame).digest(), start, end, last_ns))
        data += frame
        start = end
    name = prefix + format_name_suffix(data)
    return tuple(msgspec.structs.replace(chunk, name=name) for chunk in chunks), bytes(data)


def compress_chunk(content: bytearray, *, uses_packs: bool) -> bytes:
    """Compress intact blocks. With `uses_packs`, a chunk of mostly small blocks omits the hashes that a pack omits."""
    if uses_packs and len(content) <= len(span := scan_blocks(content)) * SMALL_BLOCK_BYTES_MAX:
        content = strip_hashes(span)
    return zstandard.compress(content, COMPRESSION_LEVEL)


def _scan_content(content: bytes, *, are_hashes_checked: bool) -> BlockSpan:
    span = scan_blocks(content, are_hashes_checked=are_hashes_checked)
    try:
        return restore_hashes(content) if span and has_stripped_hashes(span) else span
    except BlockDamaged as error:
        message = f"the cold blocks from position {span.first_position} on are damaged ({error})"
        raise JournalDamaged(f"{message}: restore their object from a copy") from error


def matches_name(name: str, data: bytes) -> bool:
    """Return whether an object's bytes have the digest in its name."""
    return name.endswith(format_name_suffix(data))


def unpack_object(data: bytes) -> Iterator[BlockSpan]:
    """Yield the blocks of a whole object whose digest the caller has verified."""
    content = zstandard.ZstdDecompressor().stream_reader(data, read_across_frames=True).readall()
    return _scan_content(content, are_hashes_checked=False).split()


def format_name_suffix(data: bytes | bytearray) -> str:
    """Return the end of an object's name, which holds a digest of the object's bytes."""
    return f"-{blake3(data).hexdigest(8)}.zst"


def _group_blocks(
    blocks: Iterable[memoryview], end: Boundary, end_position: int, chunk_bytes: int
) -> Iterator[tuple[bytearray, Boundary, int]]:
    """Verify the blocks after `end`, and yield each chunk's content, end and last timestamp."""
    content, last_ns, object_bytes, previous_hash = bytearray(), 0, 0, b""
    for block in blocks:
        try:
            header = check_block(block, previous_hash or decode_header(block).previous_hash)
            if header.first_position != end.position:
                raise BlockDamaged("rows are missing between this block and the previous block")
        except BlockDamaged as error:
            message = f"the journal block at position {end.position} is damaged ({error}): replace this replica"
            raise JournalDamaged(message) from error
        if header.end_position > end_position or object_bytes >= OBJECT_BYTES:
            break
        content += block
        object_bytes += len(block)
        end, previous_hash = Boundary(header.end_position, header.log_index), header.hash
        if header.row_count:
            last_ns = view_block_rows(block, header).item(-1, TIMESTAMP)
        if len(content) >= chunk_bytes:
            yield content, end, last_ns
            content, last_ns = bytearray(), 0
    if content:
        yield content, end, last_ns
