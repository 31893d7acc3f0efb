"""Converts the rows of a span back to the chains that callers sent, with array operations for the whole span."""

from collections.abc import Collection
from typing import Final

import numpy as np

from engine.core.formats.log_record import COMBINED_VERSION, RecordKind
from engine.core.formats.records import AMOUNT, LAST_WORD, TIMESTAMP, Kind, as_records
from engine.core.outcomes import Outcome
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.verify.plain_posts import find_plain_posts, list_posts
from engine.storage.verify.report import expect

CALLER_BITS_MASK: Final = np.uint64(0xFFFFFFFF)
"""Mask for the code, kind and flags that the caller supplies, in the final 64-bit word of a transfer's row."""


class SpanChains:
    """The local transfers and account commands in a span. Row indexes count from the span's first row."""

    def __init__(self, span: BlockSpan, recurring_ids: Collection[bytes]) -> None:
        """Decode a span. Raises `EngineStopped(CHECK_FAILED)` if a block lists an amount for a missing row."""
        records, requests, is_plain = as_records(span.rows), span.rows.copy(), find_plain_posts(span, recurring_ids)
        self.requested_amounts = dict[int, dict[int, int]]()
        """The requested amounts that differ from the moved amounts, by block and by row within the block."""
        may_have_requests = (span.kinds == int(RecordKind.EVENTS)) | (span.versions == COMBINED_VERSION)
        for index in np.flatnonzero(span.requested_counts * may_have_requests).tolist():
            block, start = span.block(index), span.row_starts.item(index)
            amounts = self.requested_amounts[index] = {}
            for row, words in zip(block.requested_index.tolist(), block.requested_amount.tolist(), strict=True):
                expect(row < len(block.rows), f"the block at position {block.header.first_position} has no row {row}")
                amounts[row], is_plain[start + row] = words[0] | words[1] << 64, False
                requests[start + row, AMOUNT : AMOUNT + 2] = words
        requests[:, TIMESTAMP] = 0
        requests[:, LAST_WORD] &= CALLER_BITS_MASK
        self.packed_requests, self.posts = requests.tobytes(), list_posts(span)
        self.rows: list[bytes] = records.view("V128").tolist()

        is_other_row = (records["kind"] == int(Kind.EXPIRE)) | (read_row_steps(span.rows) != 0)
        bounds = np.union1d(np.flatnonzero((records["leg"] == 0) | is_other_row), span.row_starts)
        starts, ends = bounds[:-1], bounds[1:]
        is_plain &= records["leg"] == np.arange(len(records)) - starts.repeat(ends - starts)
        has_failed, is_request = records["outcome"] == int(Outcome.CHAIN_FAILED), ~is_other_row[starts]
        columns = starts, ends, np.logical_and.reduceat(is_plain, starts), np.logical_and.reduceat(has_failed, starts)
        self._chains = list(zip(*(column[is_request].tolist() for column in columns), strict=True))
        self._first_chains = starts[is_request].searchsorted(span.row_starts).tolist()

    def list_chains(self, index: int) -> list[tuple[int, int, bool, bool]]:
        """Return each chain of a block: its range of rows, whether all legs are plain posts, and whether all failed.

        All legs have the outcome CHAIN_FAILED only if the chain reused a stored id.
        """
        return self._chains[self._first_chains[index] : self._first_chains[index + 1]]
