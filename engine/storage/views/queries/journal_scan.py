"""Lists transfers by code, flag, caller and time, without an account or a reference, by scanning the journal.

This needs no index, so it adds nothing to the cost of posting. A group lists only the transfers that it decided, so
that a search of all groups returns each transfer once. Those transfers are booked at their rows' timestamps, which
increase with positions, so a time range is a range of the journal.

A page scans a bounded part of that range. It may therefore be short, or empty, and still return a cursor.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.formats.records import CREDIT, DEBIT, LAST_WORD, TIMESTAMP, Words, extract_outcomes
from engine.core.kernel.u128 import ALL_ONES, ONE
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import FIRST_CONFLICT, LAST_CONFLICT, Outcome
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import allocate_stored_rows
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.journal.texts import StoredTexts
from engine.storage.reading.caller_lookup import mask_sent_by
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.queries.query_types import ViewsProgress
from engine.storage.views.queries.transfer_search import (
    SearchPageRequest,
    TransferSearchPage,
    TransferSearchQuery,
    match_rows,
)

SCANNED_ROWS_MAX: Final = 1 << 17
"""Approximate limit on the journal rows scanned for one page."""
ROWS_PER_BLOCK_COST: Final = 32
"""Number of rows that count toward that limit for each journal block, because locating a block takes as long."""
CHUNK_ROWS_MAX: Final = 4096


def scan_journal(
    journal: Journal,
    texts: StoredTexts,
    ledger_state: LedgerState,
    covered: ViewsProgress,
    query: TransferSearchQuery,
    page_request: SearchPageRequest,
) -> TransferSearchPage:
    """Return one page of the transfers that this group decided and that match `query`. Any thread may call this."""
    start, end = _find_range(journal, ledger_state, covered, query, page_request)
    limit, step = page_request.limit, -1 if page_request.newest_first else 1
    remaining_positions = range(start, end)[::step]
    stored, positions = allocate_stored_rows(0), np.empty(0, np.uint64)
    chunk_size, cost, cursor = limit + 1, 0, None
    while remaining_positions and len(positions) <= limit and cost < SCANNED_ROWS_MAX:
        chunk_size = min(chunk_size, CHUNK_ROWS_MAX)
        chunk_range, remaining_positions = remaining_positions[:chunk_size], remaining_positions[chunk_size:]
        chunk_positions = np.arange(chunk_range.start, chunk_range.stop, step).astype(np.uint64)
        chunk = journal.stored_rows_at(chunk_positions)
        indexes = np.flatnonzero(match_rows(chunk.rows, query))
        indexes = indexes[_is_decided_here(journal, ledger_state.group, chunk.rows[indexes], chunk_positions[indexes])]
        if query.caller:
            indexes = indexes[mask_sent_by(journal, chunk_positions[indexes], query.caller)]
        stored, positions = (
            stored.concatenate(chunk.select(indexes)),
            np.concatenate((positions, chunk_positions[indexes])),
        )
        times = chunk.rows[::step, TIMESTAMP]
        # The timestamps within a block are consecutive, so each gap marks another block.
        cost += len(times) + ROWS_PER_BLOCK_COST * int(np.count_nonzero(np.diff(times) != ONE))
        cursor = (int(chunk.rows[-1, TIMESTAMP]), chunk_range[-1]) if remaining_positions else None
        chunk_size *= 4
    if len(positions) > limit:
        stored, positions = stored.select(np.arange(limit)), positions[:limit]
        cursor = int(stored.rows[-1, TIMESTAMP]), int(positions[-1])
    return TransferSearchPage(texts.restore_references(stored.rows), positions, cursor, covered)


def _find_range(
    journal: Journal,
    ledger_state: LedgerState,
    covered: ViewsProgress,
    query: TransferSearchQuery,
    page_request: SearchPageRequest,
) -> tuple[int, int]:
    """Return the first and the exclusive last journal position that the rest of the search covers.

    Rows that resharding copied from a source group are left out, because that group lists them.
    """

    def position_at(time_ns: int) -> int:
        if time_ns > covered.timestamp_ns:
            return covered.position
        return journal.applied_position_after_time(time_ns - 1) if time_ns else 0

    if ledger_state.future_groups:
        return 0, 0
    start, end = max(position_at(query.from_ns), ledger_state.first_own_position), position_at(query.to_ns)
    if page_request.cursor is None:
        return start, end
    position = page_request.cursor[1]
    return (start, min(end, position)) if page_request.newest_first else (max(start, position + 1), end)


def _is_decided_here(journal: Journal, group: int, rows: Words, positions: U64Array) -> npt.NDArray[np.bool_]:
    """Return which transfer rows, shape (n, 16), record this group's decision on a caller's transfer.

    That excludes moves between internal accounts, withdrawals, and requests whose id belongs to another transfer.
    """
    steps, outcomes = read_row_steps(rows), extract_outcomes(rows[:, LAST_WORD])
    is_decided: npt.NDArray[np.bool_] = (steps == Step.NONE) | (steps == Step.DECIDE)
    abort_indexes = np.flatnonzero(steps == Step.ABORT)
    if len(abort_indexes):
        is_decided[abort_indexes] = journal.read_steps(positions[abort_indexes], group).coordinator == group
    is_decided &= outcomes != Outcome.WITHDRAWN
    is_decided &= (outcomes < FIRST_CONFLICT) | (outcomes > LAST_CONFLICT)
    is_decided &= (rows[:, DEBIT] != ALL_ONES) & (rows[:, CREDIT] != ALL_ONES)
    return is_decided
