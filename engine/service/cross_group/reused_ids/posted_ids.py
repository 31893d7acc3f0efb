"""Reads the ids that this group decided and posted from the saved journal, off the apply thread."""

from contextlib import closing
from typing import Final, NamedTuple

import numpy as np

from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import Step
from engine.core.formats.records import (
    CALLER_TRANSFER_KINDS,
    ID,
    LAST_WORD,
    STEP_SHIFT,
    Words,
    extract_kinds,
    extract_outcomes,
)
from engine.core.outcomes import FIRST_CONFLICT
from engine.service.reused_id_findings import ComparisonCursor
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Spans
from engine.storage.journal.span_sections import decode_span_steps
from engine.storage.store import Store

LOOKUP_IDS_MAX: Final = 8190
"""Maximum number of ids per lookup request, which equals the maximum number of transfers per batch."""
BLOCKS_PER_READ_MAX: Final = 1024
"""Maximum number of journal blocks per batch of ids to look up."""
_DECIDING_STEPS: Final = (Step.NONE, Step.DECIDE)
_TRANSFER_KINDS: Final = tuple(CALLER_TRANSFER_KINDS)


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
    end = ComparisonCursor(head.next_position, head.log_index)
    id_chunks, cursor = list[Words](), end if since >= end.position else min(after, end)
    # A cursor is past the end if the data folder was replaced by an older one.
    for span in _read_spans(store, min(after, end), end, since):
        id_chunks.append(_list_ids_to_look_up(span, other))
        cursor = ComparisonCursor(span.end_position, span.log_indexes.item(-1))
    return PostedIdBatch(_concatenate_ids(id_chunks), cursor, is_last=cursor == end or not id_chunks)


def _read_spans(store: Store, start: ComparisonCursor, end: ComparisonCursor, since: int) -> Spans:
    """Yield the blocks between two cursors from position `since` on, until they reach a limit on rows or blocks."""
    journal, rows_left, blocks_left = store.journal, LOOKUP_IDS_MAX, BLOCKS_PER_READ_MAX
    spans = (
        journal.spans_from(since, needs_hashes=False)
        if start.position < since
        else journal.spans_after(*start, needs_hashes=False)
    )
    with closing(spans):
        for span in spans:
            saved_count = int(span.log_indexes.searchsorted(end.log_index, "right"))
            if count := min(saved_count, blocks_left, int(span.row_starts.searchsorted(rows_left))):
                yield span.slice(0, count)
            rows_left, blocks_left = rows_left - span.row_starts.item(count), blocks_left - count
            if count < len(span) or min(rows_left, blocks_left) <= 0:
                return


def _concatenate_ids(id_chunks: list[Words]) -> Words:
    return np.ascontiguousarray(np.concatenate(id_chunks)) if id_chunks else np.empty((0, 2), np.uint64)


def _list_ids_to_look_up(span: BlockSpan, other: int) -> Words:
    """Return the ids of the posted transfers that this group decided, unless the group `other` took part in them."""
    last_words = np.array(span.rows[:, LAST_WORD])
    outcomes = extract_outcomes(last_words)
    is_listed = (outcomes > 0) & (outcomes < FIRST_CONFLICT) & is_one_of(last_words >> STEP_SHIFT, _DECIDING_STEPS)
    is_listed &= is_one_of(extract_kinds(last_words), _TRANSFER_KINDS)
    if (record := decode_span_steps(span)) is not None:
        steps, starts = record.steps, record.steps["first_row"].astype(np.int64)
        involves_other = np.logical_or.reduceat((record.sides == other).any(axis=1), starts)
        is_listed &= ~(involves_other & (steps["step"] != Step.NONE)).repeat(steps["rows"])
    ids: Words = span.rows[is_listed, ID : ID + 2]
    return ids
