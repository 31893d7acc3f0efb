"""Reads the callers of scattered journal rows, for searches by flag and by caller. Any thread may read."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.caller_names import may_act_for
from engine.storage.journal.block_span import SPAN_BYTES
from engine.storage.journal.compact_block import Indexes, Positions
from engine.storage.journal.journal import Journal
from engine.storage.reading.row_callers import SpanCallers, attribute_span_rows

GAP_ROWS_MAX: Final = 256
"""Two rows that are at most this far apart are read in one pass, because seeking would cost more."""
BYTES_PER_ROW: Final = 512
"""An estimate of the journal bytes per row in blocks of single payments, which sizes a pass."""


def mask_sent_by(journal: Journal, positions: Positions, caller: str) -> npt.NDArray[np.bool_]:
    """Return which of the rows at `positions` the caller has sent, or may have sent."""
    is_sent = np.zeros(len(positions), np.bool_)
    for callers, items, rows in _visit_spans(journal, positions):
        is_sent[items] = callers.mask_possible_rows(partial(may_act_for, caller))[rows]
    return is_sent


def read_caller_names(journal: Journal, positions: Positions) -> list[str]:
    """Return the name of the caller of each row at `positions`, or "" if that caller is unknown."""
    names = [""] * len(positions)
    for callers, items, rows in _visit_spans(journal, positions):
        for item, number in zip(items.tolist(), callers.row_numbers[rows].tolist(), strict=True):
            names[item] = callers.names[number - 1] if number else ""
    return names


def list_possible_callers(journal: Journal, positions: Positions) -> list[list[str]]:
    """Return the caller of each row at `positions`, or all callers that may have sent it if the caller is unknown."""
    name_lists = [list[str]() for _ in positions]
    for callers, items, rows in _visit_spans(journal, positions):
        for item, row in zip(items.tolist(), rows.tolist(), strict=True):
            numbers = callers.entry_numbers[callers.first_entries[row] : callers.last_entries[row] + 1].tolist()
            name_lists[item] = sorted({callers.names[number - 1] for number in numbers if number})
    return name_lists


def _visit_spans(journal: Journal, positions: Positions) -> Iterator[tuple[SpanCallers, Indexes, Indexes]]:
    """Yield the callers of each span that holds some of `positions`, with those positions' indexes and span rows."""
    order = positions.argsort(kind="stable")
    ascending, visited_count = positions[order].astype(np.int64), 0
    for pass_end in (*(np.flatnonzero(np.diff(ascending) > GAP_ROWS_MAX) + 1).tolist(), len(ascending)):
        if visited_count >= pass_end:  # A large block of an earlier pass held these rows too.
            continue
        start, end = ascending.item(visited_count), ascending.item(pass_end - 1) + 1
        bytes_max = min(SPAN_BYTES, BYTES_PER_ROW * (end - start))
        with closing(journal.spans_from(start, end, applied=True, bytes_max=bytes_max, needs_hashes=False)) as spans:
            for span in spans:
                held = slice(visited_count, int(ascending.searchsorted(span.end_position)))
                yield attribute_span_rows(span), order[held], ascending[held] - span.first_position
                visited_count = held.stop
