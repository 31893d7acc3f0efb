"""Attributes journal rows to the callers that requested them, using the caller tables of their log records."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.log_record import CALLER, HEADER, Caller, read_callers
from engine.core.formats.records import LAST_WORD, STEP_SHIFT, Kind, extract_kinds
from engine.storage.journal.block import HEADER_BYTES, Block
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.compact_block import Indexes

_COUNT_COLUMNS: Final = (3, 6, 7)
"""The indexes of the row count, the caller count and the size of the names, in a log record's header of u32 values."""
_CALLER: Final = np.dtype(
    [("first_row", "<u4"), ("rows", "<u4"), ("attempt", "<u2"), ("name_bytes", "<u2"), ("", "V12")]
)
_BLOCK_STRIDE: Final = 1 << 32
"""The distance between two blocks in a numbering of the rows of all their log records."""


class SpanCallers(NamedTuple):
    """The entries of a span's caller tables, and the entries that may have requested each of its `k` rows."""

    names: list[str]
    entry_numbers: Indexes
    """The 1-based index into `names` of each entry, or 0 if the entry has no name."""
    first_entries: Indexes
    """The first entry that may have requested each row. Shape (k,)."""
    last_entries: Indexes
    """The last entry that may have requested each row. Shape (k,)."""
    row_numbers: Indexes
    """The 1-based index into `names` of each row's caller, or 0 if that caller is unknown. Shape (k,)."""

    def mask_possible_rows(self, is_wanted: Callable[[str], bool]) -> npt.NDArray[np.bool_]:
        """Return which rows a caller whose name passes `is_wanted` has requested, or may have requested."""
        is_wanted_entry = np.array([False, *map(is_wanted, self.names)])[self.entry_numbers]
        counts = np.concatenate(([0], is_wanted_entry.cumsum()))
        is_possible: npt.NDArray[np.bool_] = counts[self.last_entries + 1] > counts[self.first_entries]
        return is_possible


def read_span_callers(span: BlockSpan) -> tuple[list[str], Indexes]:
    """Do the work of `read_row_callers` for all rows of a span."""
    if len(span) == 1:
        return read_row_callers(span.block(0))
    callers = attribute_span_rows(span)
    return callers.names, callers.row_numbers


def attribute_span_rows(span: BlockSpan) -> SpanCallers:
    """Match the rows of a span with its caller tables, by the rule of `read_row_callers`."""
    headers = span.gather(span.offsets + HEADER_BYTES, np.full(len(span), HEADER.size)).view(np.uint32)
    sent_counts, caller_counts, name_sizes = headers.reshape(len(span), -1).T.take(_COUNT_COLUMNS, 0).astype(np.int64)
    if not name_sizes.any():
        zeros = np.zeros(len(span.rows), np.int64)
        return SpanCallers([], np.zeros(1, np.int64), zeros, zeros, zeros)
    table_offsets, table_sizes = span.offsets + HEADER_BYTES + HEADER.size, caller_counts * CALLER.size
    callers = span.gather(table_offsets, table_sizes).view(_CALLER)
    names, numbers = _number_names(
        span.gather(table_offsets + table_sizes, name_sizes).tobytes(), callers["name_bytes"]
    )
    has_others = (caller_counts > 1).repeat(caller_counts)  # An only caller has requested all rows.
    blocks = np.arange(len(span)).repeat(caller_counts)
    range_ends = callers["first_row"].astype(np.int64) + callers["rows"]
    np.maximum.at(sent_counts, blocks, range_ends)  # See `_count_sent_rows`.
    starts = _BLOCK_STRIDE * blocks + callers["first_row"] * has_others
    ends = starts + np.where(has_others, callers["rows"], _BLOCK_STRIDE // 2)
    # A first, empty range receives the rows that precede all callers.
    starts, ends, numbers = (np.concatenate(([0], column[starts < ends])) for column in (starts, ends, numbers))
    stretches = np.concatenate(([0], (numbers[1:] != numbers[:-1]) | (starts[1:] != ends[:-1]))).cumsum()
    earliest, latest = _bound_record_rows(span, sent_counts)
    first_callers, last_callers = (starts[1:].searchsorted(rows, "right") for rows in (earliest, latest))
    is_known = (stretches[first_callers] == stretches[last_callers]) & (latest < ends[last_callers])
    row_numbers = numbers[first_callers] * (is_known & (earliest >= 0))
    first_callers += earliest >= ends[first_callers]  # That entry ends before the row, perhaps in an earlier block.
    return SpanCallers(names, numbers, first_callers, last_callers, row_numbers)


def _number_names(joined_names: bytes, sizes: npt.NDArray[np.uint16]) -> tuple[list[str], Indexes]:
    """Return the distinct names, and each caller's 1-based index among them, or 0 if the caller has no name."""
    ends, distinct = sizes.cumsum().tolist(), {b"": 0}
    numbers = [distinct.setdefault(joined_names[start:end], len(distinct)) for start, end in pairwise([0, *ends])]
    return [name.decode() for name in distinct if name], np.array(numbers, np.int64)


def _bound_record_rows(span: BlockSpan, sent_counts: Indexes) -> tuple[Indexes, Indexes]:
    """Return the first and the last log record row that each journal row can be. The first is -1 for an expiry."""
    last_words, blocks = span.rows[:, LAST_WORD], np.arange(len(span)).repeat(span.row_counts)
    is_expiry = (extract_kinds(last_words) == Kind.EXPIRE) & (last_words >> STEP_SHIFT == 0)
    expiry_counts = np.bincount(blocks[is_expiry], minlength=len(span))
    earliest = _BLOCK_STRIDE * blocks + np.arange(len(blocks)) - (span.row_starts[:-1] + expiry_counts)[blocks]
    missing_counts = np.maximum(sent_counts - span.row_counts + expiry_counts, 0)
    return np.where(is_expiry, -1, earliest), earliest + missing_counts[blocks]


def read_row_callers(block: Block) -> tuple[list[str], npt.NDArray[np.int64]]:
    """Return the identities of the callers behind a journal block, and which caller requested each of its `k` rows.

    The second result, shape (k,), is a 1-based index into the identities, or 0 if the caller is unknown.

    Some rows of the log record, such as retries, leave no row in the block, and the block does not say which. If m rows
    are missing, block row i can be any of the record's rows i to i + m. Its caller is known only if one caller sent all
    of those.
    """
    names: dict[str, int] = {}
    caller_numbers = np.zeros(len(block.rows), np.int64)
    requested_rows, callers = caller_numbers[_count_expiry_rows(block) :], read_callers(block.preamble)
    record_callers = np.zeros(_count_sent_rows(block, callers), np.int64)
    for caller in callers:
        if caller.identity:
            caller_number = names.setdefault(caller.identity, len(names) + 1)
            record_callers[caller.first_row : caller.first_row + caller.rows] = caller_number
    missing_row_count = len(record_callers) - len(requested_rows)
    # A settings change has no rows in its log record, and at most one caller.
    if missing_row_count < 0 or len(callers) == 1:
        requested_rows[:] = len(names)
    elif not missing_row_count:
        requested_rows[:] = record_callers
    else:
        caller_spans = np.cumsum(np.concatenate(([0], record_callers[1:] != record_callers[:-1])))
        requested_rows[:] = np.where(
            caller_spans[: len(requested_rows)] == caller_spans[missing_row_count:],
            record_callers[: len(requested_rows)],
            0,
        )
    return list(names), caller_numbers


def read_row_caller(block: Block, row: int) -> Caller | None:
    """Return the caller who requested one row of a journal block, or None if the caller is unknown.

    The result includes the time of the caller's first attempt and the number of attempts.
    """
    names, caller_numbers = read_row_callers(block)
    if not caller_numbers[row]:
        return None
    name, callers = names[caller_numbers[row] - 1], read_callers(block.preamble)
    if _count_sent_rows(block, callers) == len(block.rows) - _count_expiry_rows(block):
        record_row = row - _count_expiry_rows(block)
        return next(
            (caller for caller in callers if caller.first_row <= record_row < caller.first_row + caller.rows), None
        )
    same_identity = [caller for caller in callers if caller.identity == name]
    return same_identity[0] if len(same_identity) == 1 else Caller(0, 0, name, 0, 0)


def _count_sent_rows(block: Block, callers: Sequence[Caller]) -> int:
    """Return the number of journal rows that a block's log record requested.

    A settlement requests rows that the record does not hold, so the caller table can reach past the record's last row.
    """
    return max([int(HEADER.unpack_from(block.preamble)[3]), *(caller.first_row + caller.rows for caller in callers)])


def _count_expiry_rows(block: Block) -> int:
    """Return the number of reservation expiries at the start of a journal block, which no caller requested.

    These EXPIRE rows result from the log record's timestamp passing the reservations' deadlines.
    """
    last_words = block.rows[:, LAST_WORD]
    if not len(last_words) or (int(last_words[0]) >> 16) & 0xFF != Kind.EXPIRE:
        return 0
    return int(((extract_kinds(last_words) == Kind.EXPIRE) & (last_words >> STEP_SHIFT == 0)).sum())
