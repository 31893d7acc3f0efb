"""Completes the events that end a reservation, because an EXPIRE row has no code or reference, and a RELEASE row has
no amount.

The missing values come from the reservation's rows earlier in the same journal. Neither those rows nor an ended
reservation's committed total ever change, so the event is identical every time it is read.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.formats.amount_arrays import subtract_amounts
from engine.core.formats.records import (
    AMOUNT,
    FOLLOWED,
    ID,
    LAST_WORD,
    REFERENCE,
    Kind,
    Words,
    as_words,
    extract_codes,
    extract_kinds,
    extract_outcomes,
)
from engine.core.formats.status_columns import KNOWN, KNOWS_MOVED, MOVED
from engine.storage.apply.state_machine import StateMachine
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME
from engine.storage.journal.step_rows import read_row_steps
from engine.storage.reading.events import JournalEvents
from engine.storage.reading.transfer_lookup import look_up_ids
from engine.storage.reading.transfer_status import COMMITTED_TOTALS_VERSION

_UNPOSTED_ENDING_KINDS: Final = (Kind.EXPIRE, Kind.RELEASE)
_NO_INDEXES: Final = np.empty(0, np.int64)


def find_ending_events(events: JournalEvents) -> npt.NDArray[np.int64]:
    """Return the indexes of the events that end a reservation by expiry or release."""
    if events.kinds.isdisjoint(_UNPOSTED_ENDING_KINDS):
        return _NO_INDEXES
    last_words = as_words(events.packed)[:, LAST_WORD]
    kinds = extract_kinds(last_words)
    return np.flatnonzero(
        (kinds == Kind.EXPIRE) | ((kinds == Kind.RELEASE) & (extract_outcomes(last_words) <= LAST_EFFECTIVE_OUTCOME))
    )


def read_ended_reservations(
    machine: StateMachine, events: JournalEvents, ending_indexes: npt.NDArray[np.int64]
) -> Words:
    """Return the original reservation for each release or expiry event, with its amount set to what was not committed.

    `ending_indexes` holds the indexes of those `k` events, and the result holds their RESERVE rows, shape (k, 16). The
    amount is 0 if the reservation was logged before the id index stored committed amounts. Call this on the apply
    thread.
    """
    rows, loader = as_words(events.packed)[ending_indexes], machine.loader
    is_expiry = (extract_kinds(rows[:, LAST_WORD]) == Kind.EXPIRE)[:, None]
    reservation_ids = np.where(is_expiry, rows[:, ID : ID + 2], rows[:, FOLLOWED : FOLLOWED + 2])
    stored_positions = loader.find_positions(reservation_ids)
    reservations, is_stored = np.zeros((len(ending_indexes), LAST_WORD + 1), np.uint64), stored_positions >= 0
    positions, index = np.unique(stored_positions[is_stored].astype(np.uint64), return_inverse=True)
    reservations[is_stored] = loader.stored_rows_at(positions).rows[index]
    amounts = compute_uncommitted_amounts(machine, reservation_ids, reservations)
    is_counted = np.zeros(len(ending_indexes), np.bool_)
    is_counted[is_stored] = (loader.versions_at(positions) >= COMMITTED_TOTALS_VERSION)[index]
    reservations[:, AMOUNT : AMOUNT + 2] = np.where(is_counted[:, None], amounts, np.uint64(0))
    return reservations


def compute_uncommitted_amounts(machine: StateMachine, reservation_ids: Words, reservations: Words) -> Words:
    """Return each reservation's first amount, plus its adjustments, minus its commits, with shape (k, 2).

    `reservations` holds the rows that own the ids. A participant's prepare stores only an upper bound for a balancing
    or remainder leg, so the first amount of a prepared reservation comes from its decision.
    """
    loader, first_amounts = machine.loader, reservations[:, AMOUNT : AMOUNT + 2].copy()
    if len(prepared := np.flatnonzero(read_row_steps(reservations) == Step.RESERVE)):
        records = look_up_ids(machine, reservation_ids[prepared])
        is_decided = records.statuses[:, KNOWN] & KNOWS_MOVED != 0
        first_amounts[prepared[records.items[is_decided]]] = records.statuses[is_decided, MOVED : MOVED + 2]
    committed_amounts = loader.ids.read_committed_amounts(reservation_ids)
    changes = loader.ids.read_adjustments(reservation_ids).changes
    return subtract_amounts(first_amounts, subtract_amounts(committed_amounts, changes))


def complete_ending_events(
    events: JournalEvents, ending_indexes: npt.NDArray[np.int64], reservations: Words, codes: frozenset[int]
) -> JournalEvents:
    """Return the events with each EXPIRE's code and reference, and each RELEASE's amount, filled in from
    `reservations`.

    If `codes` is not empty, EXPIRE events with other codes are dropped.
    """
    rows = as_words(events.packed).copy()
    is_expiry = extract_kinds(rows[ending_indexes, LAST_WORD]) == Kind.EXPIRE
    release_indexes, released_reservations = ending_indexes[~is_expiry], reservations[~is_expiry]
    rows[release_indexes, AMOUNT : AMOUNT + 2] = released_reservations[:, AMOUNT : AMOUNT + 2]
    expiry_indexes, reservations = ending_indexes[is_expiry], reservations[is_expiry]
    reservation_codes = extract_codes(reservations[:, LAST_WORD])
    rows[expiry_indexes, REFERENCE : REFERENCE + 2] = reservations[:, REFERENCE : REFERENCE + 2]
    rows[expiry_indexes, LAST_WORD] |= reservation_codes
    is_wanted = np.ones(len(rows), np.bool_)
    if codes:
        is_wanted[expiry_indexes] = np.isin(reservation_codes, list(codes))
    new_indexes = np.cumsum(is_wanted) - 1
    return events._replace(
        packed=rows[is_wanted].tobytes(),
        positions=events.positions[is_wanted],
        caller_numbers=events.caller_numbers[is_wanted],
        requested=tuple(
            (int(new_indexes[index]), low, high) for index, low, high in events.requested if is_wanted[index]
        ),
        limit_commands=tuple((int(new_indexes[index]), command) for index, command in events.limit_commands),
        adjusted=tuple((int(new_indexes[index]), change) for index, change in events.adjusted),
        booked=tuple((int(new_indexes[index]), time_ns) for index, time_ns in events.booked),
        owners=tuple((int(new_indexes[index]), owner) for index, owner in events.owners),
    )
