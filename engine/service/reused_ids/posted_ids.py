"""Reads the ids that this group decided and posted from the saved journal, off the apply thread."""

from collections.abc import Collection, Generator
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import SLOTS
from engine.core.formats.records import LAST_WORD, LEG_MASK, LEG_SHIFT, RECORD_BYTES, Words, as_words
from engine.core.posted_rows import PostedRows
from engine.core.settings import Settings
from engine.service.reused_ids.findings import ComparisonCursor
from engine.storage.journal.block import BLOCK_BYTES_MAX, Block, read_block_layout
from engine.storage.journal.step_rows import decode_block_steps, read_block_sides
from engine.storage.store import Store

LOOKUP_IDS_MAX: Final = 8190
"""Maximum number of ids per lookup request, which equals the maximum number of transfers per batch."""
BLOCKS_PER_READ_MAX: Final = 1024
"""Maximum number of journal blocks per read, because a read transaction keeps old pages from being reused."""
ANNOUNCED_ROWS_MAX: Final = 1 << 18
"""Number of journal rows after which a batch of fingerprints ends, which limits a request to about 2 MiB."""
ANNOUNCED_BLOCKS_MAX: Final = 8192
"""Maximum number of journal blocks per batch of fingerprints."""
_SMALL_BLOCK_BYTES_MAX: Final = 64 * RECORD_BYTES
"""Blocks up to this size are joined before they are read, because a compiled call costs more than copying them."""


class PostedIdBatch(NamedTuple):
    """A batch of posted ids read from the journal, to be looked up in another group."""

    ids: Words
    """The ids of the posted transfers, each as two 64-bit words. Shape (n, 2)."""
    cursor: ComparisonCursor
    """The journal cursor after the last block that was read, where the next batch starts."""
    is_last: bool
    """Whether the batch reached the end of the saved journal."""


def read_batch(store: Store, other: int, after: ComparisonCursor, since: int = 0) -> PostedIdBatch:
    """Read the ids of the transfers that this group decided and posted after the cursor `after`.

    Transactions in which the group `other` took part are skipped, because it has those ids legitimately. Positions
    before `since` are never compared.
    """
    head = store.head()
    # the data folder may have been replaced by an older one
    after = min(after, ComparisonCursor(head.next_position, head.log_index))
    id_chunks: list[Words] = []
    count, cursor = 0, after
    with closing(_open_blocks(store, after, since)) as blocks:
        for block_index, block in enumerate(blocks):
            if block_index >= BLOCKS_PER_READ_MAX or (count and count + len(block.rows) > LOOKUP_IDS_MAX):
                return PostedIdBatch(_concatenate_ids(id_chunks), cursor, is_last=False)
            id_chunks.append(_list_ids_to_look_up(block, other))
            count += len(id_chunks[-1])
            cursor = ComparisonCursor(block.header.end_position, block.header.log_index)
    return PostedIdBatch(_concatenate_ids(id_chunks), cursor, is_last=True)


def _open_blocks(store: Store, after: ComparisonCursor, since: int) -> Generator[Block, None, None]:
    return store.journal.blocks_from(since) if after.position < since else store.journal.blocks_after(*after)


def _concatenate_ids(id_chunks: list[Words]) -> Words:
    return np.ascontiguousarray(np.concatenate(id_chunks)) if id_chunks else np.empty((0, 2), np.uint64)


def _list_ids_to_look_up(block: Block, other: int) -> Words:
    posted = PostedRows(len(block.rows))
    posted.add(block.rows, 0)
    sides = read_block_sides(block)
    if sides is None:
        return posted.ids
    first_step_row, involves_other = len(block.rows) - len(sides), (sides == other).any(axis=1)
    if ((block.rows[first_step_row:, LAST_WORD] >> LEG_SHIFT) & LEG_MASK).any():
        involves_other = _spread_over_chains(block, involves_other)
    is_known_to_other = np.concatenate((np.zeros(first_step_row, np.bool_), involves_other))
    ids: Words = posted.ids[~is_known_to_other[posted.positions]]
    return ids


def _spread_over_chains(block: Block, leg_mask: npt.NDArray[np.bool_]) -> npt.NDArray[np.bool_]:
    """Extend a mask of transfers so that it selects a whole chain of linked transfers if it selects any of them."""
    record = decode_block_steps(block)
    if record is None or not len(record.steps):
        return leg_mask
    any_leg: npt.NDArray[np.bool_] = np.logical_or.reduceat(leg_mask, record.steps["first_row"].astype(np.int64))
    return np.repeat(any_leg, record.steps["rows"])


class FingerprintBatch(NamedTuple):
    """The `n` ids that this group decided and posted in one range of its journal, with their checking groups."""

    start: ComparisonCursor
    end: ComparisonCursor
    is_last: bool
    """Whether the range reached the end of the saved journal."""
    posted: PostedRows
    shares: dict[int, npt.NDArray[np.uint32]]
    """The result of `select_share` for each checking group that has a share."""

    def select_share(self, checker: int) -> npt.NDArray[np.uint32]:
        """Return the indexes in `posted` of the transfers whose ids the group `checker` checks."""
        return self.shares.get(checker, np.empty(0, np.uint32))


def read_fingerprints(
    store: Store, settings: Settings, starts: Collection[ComparisonCursor], since: int = 0
) -> dict[ComparisonCursor, FingerprintBatch]:
    """Read one batch of fingerprints after each cursor in `starts`. Positions before `since` are skipped.

    All batches that reach the end of the journal end at the same block, so that their successors need only one read.
    """
    head = store.head()
    end = ComparisonCursor(head.next_position, head.log_index)
    slot_owners = np.zeros(SLOTS, np.uint16)
    for slot_range in settings.slots:
        slot_owners[slot_range.first : slot_range.last + 1] = slot_range.group
    batches = {}
    for start in starts:
        # A cursor is past the end if the data folder was replaced by an older one.
        posted, cursor = _read_posted_rows(store, min(start, end), end, since, settings.hash_seed)
        is_last = cursor.position >= end.position
        batches[start] = FingerprintBatch(min(start, end), cursor, is_last, posted, posted.divide_by_owner(slot_owners))
    if batches:
        store.journal.recent.note_progress("id announcer", max(batch.end.log_index for batch in batches.values()))
    return batches


def _read_posted_rows(
    store: Store, start: ComparisonCursor, end: ComparisonCursor, since: int, seed: int
) -> tuple[PostedRows, ComparisonCursor]:
    """Return the posted transfers among the next rows between two cursors, and the cursor after those rows."""
    posted = PostedRows(min(end.position - start.position, ANNOUNCED_ROWS_MAX + BLOCK_BYTES_MAX // RECORD_BYTES), seed)
    small_blocks = bytearray()
    position, log_index, row_count = *start, 0

    def add_rows(rows: bytes | memoryview, end_position: int) -> None:
        posted.add(as_words(rows), end_position - len(rows) // RECORD_BYTES)

    with closing(_iterate_block_rows(store, start, since)) as blocks:
        for end_position, block_log_index, rows in islice(blocks, ANNOUNCED_BLOCKS_MAX):
            if block_log_index > end.log_index or row_count >= ANNOUNCED_ROWS_MAX:
                break
            if len(rows) <= _SMALL_BLOCK_BYTES_MAX:
                small_blocks += rows
            else:
                add_rows(bytes(small_blocks), position)
                small_blocks.clear()
                add_rows(rows, end_position)
            position, log_index = end_position, block_log_index
            row_count += len(rows) // RECORD_BYTES
    add_rows(bytes(small_blocks), position)
    return posted, ComparisonCursor(position, log_index)


def _iterate_block_rows(
    store: Store, after: ComparisonCursor, since: int
) -> Generator[tuple[int, int, bytes | memoryview], None, None]:
    """Yield the end position, log index and encoded rows of each saved block after a cursor.

    Cached blocks are not decoded, because decoding a block costs as much as announcing a hundred ids.
    """
    if after.position >= since and (cached := store.journal.recent.saved_blocks_after(after.log_index)) is not None:
        for packed in cached:
            layout = read_block_layout(packed.data)
            offset = layout.rows_offset
            rows = packed.data[offset : offset + layout.row_count * RECORD_BYTES]
            yield layout.end_position, packed.log_index, rows
        return
    while True:
        start = after
        with closing(_open_blocks(store, start, since)) as blocks:
            for block in islice(blocks, BLOCKS_PER_READ_MAX):
                after, since = ComparisonCursor(block.header.end_position, block.header.log_index), 0
                yield after.position, after.log_index, block.rows.reshape(-1).view(np.uint8).data
        if after == start:
            return
