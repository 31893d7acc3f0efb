"""Appends small journal blocks to LMDB as packs (`packs`) that each fill one page.

A save may bring only one block, so blocks must be able to wait for their pack on disk:

1. A save stores the blocks that do not fill a pack as *loose* blocks, each under its own key.
2. A later save reads the loose blocks at the journal's end, and verifies their hashes.
3. It deletes them, and stores their pack under the key of the first one. A pack never changes afterwards.

Step 3 is part of the save's one transaction, so a reader or a restart finds each block in exactly one form. For
example, a save of 30 blocks that follows 40 loose blocks leaves a pack of about 50 blocks, and 20 loose blocks.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, chain
from typing import Final

import lmdb

from engine.failpoints import Failpoint, reach
from engine.storage.journal.block import KEY, BlockDamaged
from engine.storage.journal.block_span import BlockSpan, scan_blocks, verify_span
from engine.storage.journal.compact_block import is_compact
from engine.storage.journal.packs import CONTENT_BYTES_MAX, SMALL_BLOCK_BYTES_MAX, encode_pack, is_pack
from engine.storage.journal.page_checksums import PAGE_BYTES, PAGE_HEADER_BYTES
from engine.storage.journal.rows import PackedBlock

PACK_BYTES: Final = PAGE_BYTES - PAGE_HEADER_BYTES
"""The size that a pack should not exceed. A read of one row then fetches one page, and decompresses about 50 blocks."""
FILL_PERCENT: Final = 96
"""The share of its page that a pack aims for. The margin saves most packs from being compressed twice."""
CLOSED_RUN_BLOCKS_MIN: Final = 4
"""Fewer small blocks than this stay loose before a large block, so that bulk traffic does not pay for packs."""


class PackWriter:
    """Packs the small blocks of one journal. Use it only on the thread that holds the write transaction."""

    def __init__(self) -> None:
        self.replacement_count = 0
        """How often this writer has replaced loose blocks."""
        self._content_bytes = 3 * PACK_BYTES
        """The size of the blocks that are expected to fill the next pack, judging by the previous pack."""
        self._may_end_loose = True
        """False if the journal's last value is known to be large. Reading such a value would touch all its pages."""

    def append(self, cursor: lmdb.Cursor, blocks: Sequence[PackedBlock], *, is_closed: bool) -> None:
        """Append intact small blocks, of which there may be none. `is_closed` says that a large block follows."""
        loose_blocks = _read_loose_blocks(cursor) if self._may_end_loose else []
        self._may_end_loose = not is_closed
        if is_closed:
            is_due = len(loose_blocks) + len(blocks) >= CLOSED_RUN_BLOCKS_MIN
        else:
            sizes = accumulate(len(block.data) for block in chain(loose_blocks, blocks))
            is_due = any(size >= self._content_bytes for size in sizes)
        if not is_due:
            cursor.putmulti(list(map(_to_item, blocks)), append=True)
            return
        # Damaged blocks stay as they are, because a pack would give them a valid checksum.
        if not _are_intact([*loose_blocks, *blocks[:1]]):
            loose_blocks = []
        for _ in loose_blocks:
            cursor.last()
            cursor.delete()
        if loose_blocks:
            self.replacement_count += 1
            reach(Failpoint.PACK_AFTER_BLOCKS_DELETED)
        cursor.putmulti(list(self._encode_items([*loose_blocks, *blocks], is_closed)), append=True)

    def _encode_items(self, blocks: list[PackedBlock], is_closed: bool) -> Iterator[tuple[bytes, bytes | memoryview]]:
        """Yield the keys and values of the packs, and then of the blocks that must stay loose."""
        span, first = _join(blocks), 0
        while first < len(span) and (is_closed or len(span.data) - span.offsets.item(first) >= self._content_bytes):
            pack, end = self._fill_pack(span, first)
            key, first_block = _to_item(blocks[first])
            yield key, pack if end > first + 1 or len(pack) < len(first_block) else first_block
            first = end
        yield from map(_to_item, blocks[first:])

    def _fill_pack(self, span: BlockSpan, first: int) -> tuple[bytes, int]:
        """Pack the blocks from index `first` that fit, or else only that block. Also return the index after them."""
        while True:
            end = max(first + 1, int(span.ends.searchsorted(span.offsets.item(first) + self._content_bytes, "right")))
            pack = encode_pack(blocks := span.slice(first, end))
            if end < len(span) or len(pack) > PACK_BYTES:  # A short remainder says little about the next pack.
                expected_bytes = len(blocks.data) * PACK_BYTES * FILL_PERCENT // (100 * len(pack))
                self._content_bytes = min(expected_bytes, CONTENT_BYTES_MAX)
            if len(pack) <= PACK_BYTES or len(blocks) == 1:
                return pack, end


def _read_loose_blocks(cursor: lmdb.Cursor) -> list[PackedBlock]:
    """Return the loose blocks that end the journal, up to about the content of one pack."""
    blocks, size = list[PackedBlock](), 0
    for key, value in cursor.iterprev() if cursor.last() else ():
        if size >= CONTENT_BYTES_MAX or len(value) > SMALL_BLOCK_BYTES_MAX or is_pack(value) or is_compact(value):
            break
        position, log_index = KEY.unpack(key)
        blocks.append(PackedBlock(position, log_index, bytes(value)))
        size += len(value)
    return blocks[::-1]


def _are_intact(blocks: list[PackedBlock]) -> bool:
    with suppress(BlockDamaged):
        return sum(map(len, verify_span(_join(blocks), None))) == len(blocks)
    return False


def _join(blocks: list[PackedBlock]) -> BlockSpan:
    return scan_blocks(b"".join([block.data for block in blocks]))


def _to_item(block: PackedBlock) -> tuple[bytes, bytes | memoryview]:
    return KEY.pack(block.first_position, block.log_index), block.data
