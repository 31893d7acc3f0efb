"""Encodes and reads the block files of an archive, which are sequences of full blocks and of packs."""

from collections.abc import Iterator
from io import BufferedIOBase
from itertools import pairwise

import numpy as np

from engine.storage.archive.paths import ArchivePath
from engine.storage.journal.block import HEADER_BYTES, BlockDamaged, peek_header
from engine.storage.journal.block_span import JOINED_BYTES_MAX, SPAN_BYTES, BlockSpan, scan_blocks
from engine.storage.journal.packs import (
    CONTENT_BYTES_MAX,
    PACK_HEADER,
    SMALL_BLOCK_BYTES_MAX,
    check_pack,
    encode_pack,
    expand_pack,
    is_pack,
    peek_pack_size,
)


def pack_small_blocks(span: BlockSpan) -> Iterator[memoryview]:
    """Yield the bytes that store verified blocks: packs of the small blocks, and the other blocks unchanged."""
    is_small = span.ends - span.offsets <= SMALL_BLOCK_BYTES_MAX
    for first, end in pairwise([0, *(np.flatnonzero(np.diff(is_small)) + 1).tolist(), len(span)]):
        blocks = span.slice(first, end)
        if is_small[first]:
            for content in blocks.split(CONTENT_BYTES_MAX - SMALL_BLOCK_BYTES_MAX):
                yield memoryview(encode_pack(content))
        else:
            yield blocks.data


def read_file_span(
    path: ArchivePath, offset: int, end: int, bytes_max: int = SPAN_BYTES, after_log_index: int = -1
) -> tuple[BlockSpan, int]:
    """Return unverified blocks from `offset` in a file of `end` committed bytes, and the offset of the next span.

    Packs that end by `after_log_index` are skipped, and only then can the span be empty. Raises `OSError`, or
    `BlockDamaged` if the first block or pack is unreadable.
    """
    pieces, size, start, are_all_packs = list[memoryview](), 0, offset, True
    with path.open("rb") as file:
        while offset < end and size < bytes_max:
            file.seek(offset)
            header = file.read(HEADER_BYTES)
            file.seek(offset)
            try:
                if is_pack(header):
                    pack = _read_exactly(file, max(peek_pack_size(header), PACK_HEADER.size), end - offset)
                    if check_pack(pack).last_key[1] > after_log_index:
                        pieces.append(expand_pack(pack).data)
                        size += len(pieces[-1])
                    offset += len(pack)
                    continue
                if (block_bytes := peek_header(header).block_bytes) > JOINED_BYTES_MAX:
                    if pieces:
                        break
                    return scan_blocks(_read_exactly(file, block_bytes, end - offset)), offset + block_bytes
                data = _read_exactly(file, block_bytes, end - offset)
            except BlockDamaged:
                if offset == start:
                    raise
                break  # The next read reports the damage, after the caller has used the intact blocks.
            pieces.append(scan_blocks(data + file.read(min(JOINED_BYTES_MAX, end - offset) - block_bytes)).data)
            offset, size, are_all_packs = offset + len(pieces[-1]), size + len(pieces[-1]), False
    return scan_blocks(b"".join(pieces), are_hashes_checked=are_all_packs), offset


def _read_exactly(file: BufferedIOBase, size: int, bytes_left: int) -> bytes:
    if size > bytes_left:
        raise BlockDamaged(f"a block's header specifies {size} bytes, but only {bytes_left} are left in the file")
    if len(data := file.read(size)) < size:
        raise BlockDamaged("the file ends within a block")
    return data
