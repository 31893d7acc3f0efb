"""Reads the ids that this group decided and posted from the saved journal, off the apply thread."""

from collections.abc import Collection, Generator
from contextlib import closing
from itertools import islice
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import SLOTS
from engine.core.cross_group.states import Step
from engine.core.id_tables import hash_ids
from engine.core.outcomes import FIRST_CONFLICT
from engine.core.records import (
    CALLER_TRANSFER_KINDS,
    LAST_WORD,
    LEG_SHIFT,
    RECORD_BYTES,
    RECORD_WORDS,
    STEP_SHIFT,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.settings import Settings
from engine.service.reused_ids.findings import ComparisonCursor
from engine.storage.journal.block import Block, read_block_layout
from engine.storage.journal.step_rows import LEG_MASK, decode_block_steps, read_block_sides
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
"""Blocks up to this size are copied whole, because that is faster than selecting words from each of them."""
_NEEDED_WORDS: Final = [0, 1, LAST_WORD]
_FIRST_KIND: Final = np.uint64(min(CALLER_TRANSFER_KINDS))
_KINDS: Final = np.uint64(len(CALLER_TRANSFER_KINDS))
_EFFECTS: Final = np.uint64(FIRST_CONFLICT - 1)
_IS_OWN_DECISION: Final = np.isin(np.arange(8), (Step.NONE, Step.DECIDE))
"""For each kind of two-phase commit step, whether its journal rows record this group's own decision. Shape (8,)."""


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
            id_chunks.append(block.rows[:, 0:2][_needs_lookup(block, other)])
            count += len(id_chunks[-1])
            cursor = ComparisonCursor(block.header.end_position, block.header.log_index)
    return PostedIdBatch(_concatenate_ids(id_chunks), cursor, is_last=True)


def _open_blocks(store: Store, after: ComparisonCursor, since: int) -> Generator[Block, None, None]:
    return store.journal.blocks_from(since) if after.position < since else store.journal.blocks_after(*after)


def _concatenate_ids(id_chunks: list[Words]) -> Words:
    return np.ascontiguousarray(np.concatenate(id_chunks)) if id_chunks else np.empty((0, 2), np.uint64)


def _is_posted_here(meta: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
    """Return which journal rows are transfers that this group decided and posted, given the last word of each row."""
    is_posted: npt.NDArray[np.bool_] = (
        (extract_kinds(meta) - _FIRST_KIND < _KINDS)
        & (extract_outcomes(meta) - np.uint64(1) < _EFFECTS)
        & _IS_OWN_DECISION[(meta >> STEP_SHIFT).view(np.int64)]
    )
    return is_posted


def _needs_lookup(block: Block, other: int) -> npt.NDArray[np.bool_]:
    meta = block.rows[:, LAST_WORD].copy()
    needs_lookup = _is_posted_here(meta)
    sides = read_block_sides(block)
    if sides is not None:
        involves_other = (sides == other).any(axis=1)
        if ((meta[len(meta) - len(sides) :] >> LEG_SHIFT) & LEG_MASK).any():
            involves_other = _spread_over_chains(block, involves_other)
        needs_lookup[len(meta) - len(sides) :] &= ~involves_other
    return needs_lookup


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
    first_position: int
    """The journal position of the first of the range's `k` rows."""
    ids: Words
    """The ids of all rows of the range, posted or not. Shape (k, 2)."""
    row_indexes: npt.NDArray[np.int64]
    """The indexes in `ids` of the posted transfers, ordered by checking group. Shape (n,)."""
    fingerprints: npt.NDArray[np.uint64]
    """The fingerprints of those transfers' ids, in the same order. Shape (n,)."""
    checkers: npt.NDArray[np.uint16]
    """The checking group of each fingerprint, in ascending order. Shape (n,)."""

    def locate_share(self, checker: int) -> slice:
        """Return the part of `row_indexes` and `fingerprints` that the group `checker` checks."""
        return slice(*np.searchsorted(self.checkers, np.array((checker, checker + 1), np.uint16)).tolist())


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
        ids, meta, cursor = _read_rows(store, min(start, end), end, since)
        row_indexes = np.flatnonzero(_is_posted_here(meta))
        fingerprints = hash_ids(ids, settings.hash_seed)[row_indexes]
        checkers = slot_owners[fingerprints.view(np.int64) & (SLOTS - 1)]
        order = np.argsort(checkers, kind="stable")
        batches[start] = FingerprintBatch(
            min(start, end),
            cursor,
            cursor.position >= end.position,
            cursor.position - len(ids),
            ids,
            row_indexes[order],
            fingerprints[order],
            checkers[order],
        )
    return batches


def _read_rows(
    store: Store, start: ComparisonCursor, end: ComparisonCursor, since: int
) -> tuple[Words, npt.NDArray[np.uint64], ComparisonCursor]:
    """Return the ids and last words of the next rows between two cursors, and the cursor after those rows."""
    chunks: list[Words] = []
    small_blocks = bytearray()
    position, log_index, row_count = *start, 0
    with closing(_iterate_block_rows(store, start, since)) as blocks:
        for end_position, block_log_index, rows in islice(blocks, ANNOUNCED_BLOCKS_MAX):
            if block_log_index > end.log_index or row_count >= ANNOUNCED_ROWS_MAX:
                break
            position, log_index = end_position, block_log_index
            row_count += len(rows) // RECORD_BYTES
            if len(rows) <= _SMALL_BLOCK_BYTES_MAX:
                small_blocks += rows
                continue
            if small_blocks:
                chunks.append(_select_words(small_blocks))
                small_blocks = bytearray()
            chunks.append(_select_words(rows))
    words = np.concatenate((*chunks, _select_words(small_blocks)))
    return words[:, :2], np.ascontiguousarray(words[:, 2]), ComparisonCursor(position, log_index)


def _select_words(rows: bytes | bytearray | memoryview) -> Words:
    """Return a copy of the two id words and the last word of each encoded row. Shape (k, 3)."""
    return np.frombuffer(rows, np.uint64).reshape(-1, RECORD_WORDS)[:, _NEEDED_WORDS]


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
            yield layout.first_position + layout.row_count, packed.log_index, rows
        return
    while True:
        start = after
        with closing(_open_blocks(store, start, since)) as blocks:
            for block in islice(blocks, BLOCKS_PER_READ_MAX):
                after, since = ComparisonCursor(block.header.end_position, block.header.log_index), 0
                yield after.position, after.log_index, block.rows.reshape(-1).view(np.uint8).data
        if after == start:
            return
