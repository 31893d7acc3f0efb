"""Joins consecutive small journal blocks into one for indexing, without decoding each of them.

Single requests leave one block each. Decoding and indexing a block has a fixed cost of a few hundred rows, so the read
models would otherwise take more processor time than the requests themselves.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import Final

from engine.core.apply_batch import NO_REQUESTED_AMOUNTS
from engine.core.apply_single_step import PAYLOAD_BYTES, is_single_step_payload, join_single_step_payloads
from engine.core.log_record import RecordKind
from engine.core.records import RECORD_BYTES, as_words
from engine.storage.journal.block import HEADER_BYTES, Block, decode_block
from engine.storage.journal.rows import PackedBlock

SMALL_BLOCK_ROWS: Final = 64
"""A journal block with fewer rows than this counts as small: the fixed cost per block dominates its indexing."""

_SIZES: Final = struct.Struct("<12xI32xI4xI68x10xH")
"""Reads a block's preamble size, row count and payload size, and the kind of its log record."""
_TEXTS: Final = int(RecordKind.TEXTS)
_STEPS: Final = int(RecordKind.STEPS)


def join_small_blocks(blocks: Iterable[PackedBlock], rows_max: int) -> Iterator[Block]:
    """Decode journal blocks, joining consecutive small ones until they have `rows_max` rows.

    Blocks with the RESERVE or DECIDE step of one transfer are joined only with each other, because a payload describes
    all of its block's last rows. Any other block is not joined if indexing needs its payload. A joined block has the
    header of its last block, except for the first position and the row count.
    """
    rows, payloads, last_data = bytearray(), list[bytes](), None
    for _, _, data, _ in blocks:
        preamble_bytes, row_count, extra_bytes, kind = _SIZES.unpack_from(data)
        rows_start = HEADER_BYTES + preamble_bytes
        rows_end = rows_start + row_count * RECORD_BYTES
        payload = bytes(data[rows_end:]) if (kind, row_count, extra_bytes) == (_STEPS, 1, PAYLOAD_BYTES) else b""
        is_step = is_single_step_payload(payload)
        is_small = is_step or (row_count < SMALL_BLOCK_ROWS and (not extra_bytes or kind == _TEXTS))
        can_join = is_small and is_step == bool(payloads) and len(rows) < rows_max * RECORD_BYTES
        if last_data is not None and not can_join:
            yield build_joined_block(decode_block(last_data), rows, join_single_step_payloads(payloads))
            rows, payloads, last_data = bytearray(), [], None
        if not is_small:
            yield decode_block(data)
            continue
        rows += data[rows_start:rows_end]
        last_data = data
        if is_step:
            payloads.append(payload)
    if last_data is not None:
        yield build_joined_block(decode_block(last_data), rows, join_single_step_payloads(payloads))


def build_joined_block(last: Block, rows: bytearray, payload: bytes = b"") -> Block:
    """Return a block that ends where `last` ends, and holds a copy of `rows` and the `payload` of their steps."""
    words = as_words(bytes(rows))
    header = last.header._replace(first_position=last.header.end_position - len(words), row_count=len(words))
    return Block(header, last.preamble, words, *NO_REQUESTED_AMOUNTS, payload)
