"""Reads the block files of an archive in spans of many blocks, without verifying their hashes."""

from pathlib import Path

from engine.storage.journal.block import HEADER_BYTES, BlockDamaged, peek_header
from engine.storage.journal.block_span import JOINED_BYTES_MAX, SPAN_BYTES, BlockSpan, scan_blocks


def read_file_span(path: Path, offset: int, end: int, bytes_max: int = SPAN_BYTES) -> tuple[BlockSpan, int]:
    """Return at least one block from `offset` in a file of `end` committed bytes, and the offset of the next span.

    Raises `OSError`, or `BlockDamaged` if the first block is malformed.
    """
    with path.open("rb") as file:
        file.seek(offset)
        size = peek_header(file.read(HEADER_BYTES)).block_bytes
        if size > end - offset:
            raise BlockDamaged(f"a block's header specifies {size} bytes, but only {end - offset} are left in the file")
        file.seek(offset)
        span = scan_blocks(file.read(size if size > min(JOINED_BYTES_MAX, bytes_max) else min(bytes_max, end - offset)))
    if not span:
        raise BlockDamaged("the file ends within a block")
    return span, offset + len(span.data)
