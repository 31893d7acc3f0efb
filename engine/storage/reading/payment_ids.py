"""Finds the request and the payment that journal rows belong to. Use it only on the apply thread.

The journal stores both facts. The legs of a request are consecutive rows that hold their index, so the request's id is
the id of the first of those rows, after any conditions and moves between buckets. A commit, release, adjustment or
reversal names its original, and its payment is the request of the post or reservation at which that path ends.

For example, the second leg of a refund reverses the second leg of a commit, which names the second leg of a hold. Its
request is the first leg of the refund, and its payment is the first leg of the hold.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.conditions import mask_conditions
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    FOLLOWED,
    ID,
    LAST_WORD,
    LEDGER,
    LEG_MASK,
    LEG_SHIFT,
    Kind,
    Words,
    as_records,
    copy_word_pairs,
    extract_kinds,
    extract_outcomes,
)
from engine.core.formats.words import LOW_32_MASK, Indexes
from engine.core.kernel.u128 import ALL_ONES
from engine.core.outcomes import Outcome
from engine.storage.apply.state_machine import StateMachine
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps

Positions = npt.NDArray[np.uint64]

ORIGINALS_MAX: Final = 2
"""The longest path to a payment: from a reversal to its commit, and from there to the reservation."""
_HAS_ORIGINAL: Final = np.isin(np.arange(256), [Kind.COMMIT, Kind.RELEASE, Kind.REVERSE, Kind.ADJUST, Kind.EXPIRE])


class PaymentIds(NamedTuple):
    """The ids of one transfer's request and payment, as StoredTransfer describes them."""

    request_id: bytes
    payment_id: bytes


def find_follow_up_rows(rows: Words) -> Indexes:
    """Return the indexes of the rows, shape (n, 16), whose own id need not be that of their payment."""
    last_words = rows[:, LAST_WORD]
    return np.flatnonzero(_HAS_ORIGINAL[extract_kinds(last_words)] | (last_words >> LEG_SHIFT & LEG_MASK != 0))


def find_payment_ids(machine: StateMachine, positions: Positions) -> list[PaymentIds]:
    """Return the ids of the transfers and expiries at some journal positions, shape (n,)."""
    rows = machine.store.journal.rows_at(positions)
    kinds, outcomes = extract_kinds(rows[:, LAST_WORD]), extract_outcomes(rows[:, LAST_WORD])
    first_rows, first_positions = _find_first_legs(machine, rows, positions)
    request_ids = _list_ids(first_rows)
    # A post that follows a reversal in its chain, such as a kept fee, belongs to the payment that is refunded.
    is_kept = (kinds == Kind.POST) & (outcomes == Outcome.POSTED)
    is_kept &= extract_kinds(first_rows[:, LAST_WORD]) == Kind.REVERSE
    rows, positions = np.where(is_kept[:, None], first_rows, rows), np.where(is_kept, first_positions, positions)
    payment_ids, indexes = request_ids.copy(), np.flatnonzero(_HAS_ORIGINAL[kinds] | is_kept)
    for index in indexes[outcomes[indexes] == Outcome.POSTED].tolist():
        payment_ids[index] = b""  # The original exists, but another bucket of a split account may store it.
    for index in np.flatnonzero(outcomes == Outcome.RESERVATION_PREVENTED).tolist():
        payment_ids[index] = rows[index, FOLLOWED : FOLLOWED + 2].tobytes()
    rows, positions = rows[indexes], positions[indexes]
    for _ in range(ORIGINALS_MAX):
        if not len(indexes):
            break
        found, rows, positions = read_originals(machine, rows, positions)
        indexes, is_end = indexes[found], ~_HAS_ORIGINAL[extract_kinds(rows[:, LAST_WORD])]
        ids = _list_ids(_find_first_legs(machine, rows[is_end], positions[is_end])[0])
        for index, id in zip(indexes[is_end].tolist(), ids, strict=True):
            payment_ids[index] = id
        indexes, rows, positions = indexes[~is_end], rows[~is_end], positions[~is_end]
    for index in np.flatnonzero(kinds == Kind.EXPIRE).tolist():
        request_ids[index] = b""
    return list(map(PaymentIds, request_ids, payment_ids, strict=True))


def read_originals(machine: StateMachine, rows: Words, positions: Positions) -> tuple[Indexes, Words, Positions]:
    """Return the indexes of the dependent rows that have an original, and those originals' rows and positions.

    A refused transfer can name any id. It has an original only if that transfer came first and has the same accounts
    and ledger, because the result would otherwise depend on how the accounts are spread over groups.
    """
    ids, is_expiry = copy_word_pairs(rows, FOLLOWED), extract_kinds(rows[:, LAST_WORD]) == Kind.EXPIRE
    ids[is_expiry] = rows[is_expiry, ID : ID + 2]
    found_positions = machine.loader.find_positions(ids)
    indexes = np.flatnonzero((found_positions >= 0) & (found_positions < positions.astype(np.int64)))
    original_positions = found_positions[indexes].astype(np.uint64)
    originals = machine.store.journal.rows_at(original_positions)
    fits = (originals[:, DEBIT:AMOUNT] == rows[indexes, DEBIT:AMOUNT]).all(axis=1)
    fits &= (originals[:, LEDGER] ^ rows[indexes, LEDGER]) & LOW_32_MASK == 0
    return indexes[fits], originals[fits], original_positions[fits]


def _find_first_legs(machine: StateMachine, rows: Words, positions: Positions) -> tuple[Words, Positions]:
    """Return the row and the position of the first leg of each row's chain, not counting conditions."""
    journal, first_rows, positions = machine.store.journal, rows.copy(), positions.copy()
    legs = rows[:, LAST_WORD] >> LEG_SHIFT & LEG_MASK
    # A later step of a cross-group transaction has only this group's legs, whereas the first step has all of them.
    if len(later := np.flatnonzero(IS_LATER_STEP[read_row_steps(rows)] & (legs != 0))):
        owners = machine.loader.find_positions(copy_word_pairs(rows[later], ID))
        legs[later], later = 0, later[owners >= 0]
        positions[later] = owners[owners >= 0]
        legs[later] = journal.rows_at(positions[later])[:, LAST_WORD] >> LEG_SHIFT & LEG_MASK
    starts, indexes = positions - legs, np.flatnonzero(legs)
    while len(indexes):
        first_rows[indexes] = candidates = journal.rows_at(starts[indexes])
        is_move = candidates[:, DEBIT] & candidates[:, CREDIT] == ALL_ONES
        is_skipped = (is_move | mask_conditions(candidates[:, LAST_WORD])) & (starts[indexes] < positions[indexes])
        indexes = indexes[is_skipped]
        starts[indexes] += np.uint64(1)
    return first_rows, starts


def _list_ids(rows: Words) -> list[bytes]:
    ids: list[bytes] = as_records(rows)["id"].tolist()
    return ids
