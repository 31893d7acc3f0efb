"""Reads the journal as entries: the sides of transfers and expiries that took effect on this group's own accounts.

An event is published by one group. An entry is published by the group that changes its account, from the row that makes
the change. One journal therefore orders all entries of an account or a bucket. A new group continues the positions of
its source group, so the positions of an account's entries also increase across a cutover.
"""

import sys
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import (
    CALLER_TRANSFER_KINDS,
    CREDIT,
    DEBIT,
    ID,
    LAST_WORD,
    Kind,
    as_records,
    as_words,
    copy_word_pairs,
    extract_outcomes,
)
from engine.core.outcomes import Outcome
from engine.storage.apply.state_machine import StateMachine
from engine.storage.journal.block_span import BlockSpan
from engine.storage.journal.journal import Journal
from engine.storage.journal.row_reader import SIDES
from engine.storage.journal.span_sections import decode_span_steps
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.reading.events import EventReader, JournalEventCursor, JournalEventFilter, JournalEvents

ENTRY_KINDS: Final = frozenset({*CALLER_TRANSFER_KINDS, Kind.EXPIRE})


class EntryReader(EventReader):
    """Reads the events that have an entry in one group, for one subscriber. Use it on one thread at a time."""

    def __init__(self, group: int, event_filter: JournalEventFilter) -> None:
        super().__init__(group, event_filter._replace(kinds=event_filter.kinds & ENTRY_KINDS, with_refusals=False))
        self._positions: list[npt.NDArray[np.int64]] = []
        self._sides: list[npt.NDArray[np.uint8]] = []

    def read(self, journal: Journal, cursor: JournalEventCursor, bytes_max: int = sys.maxsize) -> JournalEvents:
        """Return the next events, and remember their sides."""
        self._positions, self._sides = [np.empty(0, np.int64)], [np.empty(0, np.uint8)]
        return super().read(journal, cursor, bytes_max)

    def select_sides(self, events: JournalEvents) -> npt.NDArray[np.uint8]:
        """Return `SubscribeResponse.sides` for some or all events of the latest read.

        The sides of expiries must still be combined with `find_expiry_sides`.
        """
        indexes = np.concatenate(self._positions).searchsorted(events.positions.astype(np.int64))
        return np.concatenate(self._sides).take(indexes)

    def _is_published_here(self, span: BlockSpan) -> npt.NDArray[np.bool_]:
        is_posted: npt.NDArray[np.bool_] = extract_outcomes(span.rows[:, LAST_WORD]) == Outcome.POSTED
        return is_posted

    def _select_rows(
        self, span: BlockSpan, last_words: npt.NDArray[np.uint64], cursor: JournalEventCursor
    ) -> npt.NDArray[np.int64]:
        indexes = super()._select_rows(span, last_words, cursor)
        if not len(indexes):
            return indexes
        is_entry = np.ones((len(indexes), 2), np.bool_)
        if (steps := decode_span_steps(span)) is not None:
            is_entry &= (steps.sides[indexes] == self._group) | (read_row_steps(span.rows)[indexes, None] == 0)
        if accounts := self._filter.accounts:
            pairs = as_records(span.rows[indexes])[["debit", "credit"]].tolist()
            is_entry &= np.array([(debit in accounts, credit in accounts) for debit, credit in pairs])
        sides = np.packbits(is_entry, axis=1, bitorder="little").ravel()
        self._positions.append(indexes + span.first_position)
        self._sides.append(sides)
        return indexes[np.flatnonzero(sides)]


def find_expiry_sides(machine: StateMachine, events: JournalEvents) -> npt.NDArray[np.uint8]:
    """Return a mask for each event's sides, which clears the side of an expiry whose account is in another group.

    A coordinator writes the same row for the expiry of any reservation, so only the reservation's row has the groups.
    Call this on the apply thread.
    """
    group, is_here = machine.ledger_state.group, np.ones((len(events.positions), 2), np.bool_)
    indexes = np.flatnonzero(as_records(as_words(events.packed))["kind"] == Kind.EXPIRE)
    indexes = indexes[read_row_steps(machine.loader.stored_rows_at(events.positions[indexes]).rows) == 0]
    rows, end_positions = as_words(events.packed)[indexes], events.positions[indexes]
    start_positions = machine.loader.find_positions(copy_word_pairs(rows, ID))
    reservations = machine.store.journal.read(start_positions, with_details=True)
    view = machine.ledger_state.reshard_view
    departures = [] if view is None else view.list_departures(group)
    for side, word in enumerate((DEBIT, CREDIT)):
        is_here[indexes, side] = (read_row_steps(reservations.rows) == 0) | (
            reservations.details[:, SIDES + side] == group
        )
        for position, moved in departures:
            was_open = (start_positions < position) & (end_positions >= position)
            is_here[indexes, side] &= ~(was_open & moved.mask(rows[:, word : word + 2]))
    return np.packbits(is_here, axis=1, bitorder="little").ravel()
