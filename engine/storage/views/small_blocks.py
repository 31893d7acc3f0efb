"""Joins consecutive small journal blocks into one for indexing, without decoding each of them.

Single requests leave one block each. Decoding and indexing a block has a fixed cost of a few hundred rows, so the read
models would otherwise take more processor time than the requests themselves.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from engine.core.apply_batch import NO_REQUESTED_AMOUNTS
from engine.core.log_record import RecordKind
from engine.core.records import RECORD_BYTES, as_words
from engine.storage.journal.block import HEADER_BYTES, Block, decode_block
from engine.storage.journal.rows import PackedBlock

SMALL_BLOCK_ROWS: Final = 64
"""A journal block with fewer rows than this counts as small: the fixed cost per block dominates its indexing."""

_SIZES: Final = struct.Struct("<12xI32xI4xI68x10xH")
"""Reads a block's preamble size, row count and payload size, and the kind of its log record."""
_TEXTS: Final = int(RecordKind.TEXTS)


def join_small_blocks(blocks: Iterable[PackedBlock], rows_max: int) -> Iterator[Block]:
    """Decode journal blocks, joining consecutive small ones until they have `rows_max` rows.

    A block is not joined if indexing needs its payload. A joined block has the header of its last block, except for the
    first position and the row count.
    """
    rows, last_data = bytearray(), None
    for _, _, data, _ in blocks:
        preamble_bytes, row_count, extra_bytes, kind = _SIZES.unpack_from(data)
        is_small = row_count < SMALL_BLOCK_ROWS and (not extra_bytes or kind == _TEXTS)
        if is_small:
            rows += data[HEADER_BYTES + preamble_bytes : HEADER_BYTES + preamble_bytes + row_count * RECORD_BYTES]
            last_data = data
        if last_data is not None and (not is_small or len(rows) >= rows_max * RECORD_BYTES):
            yield build_joined_block(decode_block(last_data), rows)
            rows, last_data = bytearray(), None
        if not is_small:
            yield decode_block(data)
    if last_data is not None:
        yield build_joined_block(decode_block(last_data), rows)


def build_joined_block(last: Block, rows: bytearray) -> Block:
    """Return a block that ends where `last` ends, and holds a copy of `rows`."""
    words = as_words(bytes(rows))
    header = last.header._replace(first_position=last.header.end_position - len(words), row_count=len(words))
    return Block(header, last.preamble, words, *NO_REQUESTED_AMOUNTS, b"")
