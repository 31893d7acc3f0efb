"""Reads the stored states of single transfers and short chains as arrays, for retries, queries and id conflicts.

The responses equal those built from `TransactionStateReader.state_at`, which costs about 100 µs per transaction.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.code_sets import is_one_of
from engine.core.cross_group.excerpts import PROBE_ATTEMPT, SHORT_CHAIN_LEGS_MAX
from engine.core.cross_group.plan import rows_as_requested
from engine.core.cross_group.states import REFUSED_STATES, State, Step
from engine.core.cross_group.step_checks import encode_transactions
from engine.core.cross_group.step_record import STEP_AMOUNT, sparse_amounts
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION, StepResponses, blank_step_responses
from engine.core.formats.records import (
    AMOUNT,
    CALLER_TRANSFER_KINDS,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    LINKED_BIT,
    TIMESTAMP,
    Kind,
    Words,
    as_records,
    as_words,
)
from engine.core.formats.words import Indexes, Mask
from engine.core.outcomes import Outcome
from engine.storage.cross_group.transaction_states import TransactionStateReader
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, StepRows

_FIRST_OR_LOCAL: Final = (Step.NONE, *FIRST_STEPS)
_TRANSFER_KINDS: Final = tuple(CALLER_TRANSFER_KINDS)
_REFUSED_STATES: Final = tuple(REFUSED_STATES)
_STATES_WITHOUT_AMOUNTS: Final = (State.RELEASED, *REFUSED_STATES)
_AMOUNT_WORDS: Final = slice(AMOUNT, AMOUNT + 2)


class MatchedRows(NamedTuple):
    """The journal rows that `n` steps met, each of which is any leg of its transaction. Every array has `n` entries."""

    steps: npt.NDArray[np.void]
    positions: npt.NDArray[np.uint64]
    stored: StoredRows
    details: StepRows
    states: npt.NDArray[np.uint8]

    def select(self, indexes: Indexes) -> MatchedRows:
        """Return the entries at the ascending `indexes`."""
        if len(indexes) == len(self.steps):
            return self
        stored, details = self.stored.select(indexes), StepRows._make(field[indexes] for field in self.details)
        return MatchedRows(self.steps.take(indexes), self.positions[indexes], stored, details, self.states[indexes])


class _Legs(NamedTuple):
    """All legs of some transactions, in order."""

    stored: StoredRows
    details: StepRows
    owners: Indexes
    """For each leg, the index of its transaction."""
    numbers: Indexes
    """For each leg, its index within its transaction."""
    starts: Indexes
    """For each transaction, the index of its first leg."""


class ShortTransactionReader:
    """Builds the responses to steps that met a short stored transaction. Use it only on the apply thread."""

    def __init__(self, state_reader: TransactionStateReader, journal: Journal) -> None:
        self._state_reader, self._journal = state_reader, journal

    def respond(self, matches: MatchedRows) -> tuple[Indexes, StepResponses, Mask]:
        """Return the indexes of the steps that met a short transaction, their responses, and which of those are valid.

        A response is invalid if it had to include a plan that the rows do not determine, such as a resolved plan.
        """
        leg_counts = self._count_legs(matches)
        is_short = is_one_of(matches.details.step, _FIRST_OR_LOCAL) & (leg_counts <= SHORT_CHAIN_LEGS_MAX)
        is_short &= is_one_of(as_records(matches.stored.rows)["kind"], _TRANSFER_KINDS)
        (indexes,) = (is_short & (matches.states != int(State.WITHDRAWN))).nonzero()
        if not len(indexes):
            return indexes, blank_step_responses(0), is_short[:0]
        matches, leg_counts = matches.select(indexes), leg_counts[indexes]
        legs, is_excerpt = self._read_legs(matches, leg_counts), leg_counts > 1
        if np.count_nonzero(is_excerpt):
            steps = matches.steps
            is_excerpt &= (steps["legs"] == 1) & (steps["step"] == Step.ASK) & (steps["attempt"] == PROBE_ATTEMPT)
        responses = self._report_states(matches, legs, is_excerpt)
        entries, is_valid = responses.entries, np.ones(len(indexes), np.bool_)
        amounts = self._list_amounts(matches, legs, entries, is_excerpt)
        may_differ = (entries["digest"] != matches.steps["digest"]) | (matches.details.step == 0) | is_excerpt
        if self._state_reader.is_resharded:  # Resharding may have changed the plan.
            may_differ |= (leg_counts > 1) | (entries["state"] == State.HELD)
        transactions = b""
        if np.count_nonzero(may_differ):
            stored_digests, is_local = entries["digest"].copy(), matches.details.step == 0
            transactions = _encode_other_transactions(matches, legs, entries, may_differ, is_excerpt)
            is_valid = (entries["digest"] == stored_digests) | is_excerpt | is_local
            if self._state_reader.is_resharded:  # The new legs of a conflicting chain do not move in a cutover.
                is_partial = legs.stored.rows[legs.starts + leg_counts - 1, LAST_WORD] & LINKED_BIT != 0
                is_valid = (is_valid | (leg_counts == 1)) & ~is_partial
        return indexes, StepResponses(entries, amounts, responses.reservations, transactions), is_valid

    def _count_legs(self, matches: MatchedRows) -> Indexes:
        """Count the legs of each transaction. The count of a local chain stops after `SHORT_CHAIN_LEGS_MAX` + 1."""
        counts, first_positions = matches.details.leg_count.astype(np.int64), matches.details.first_position
        if len(local := (counts == 0).nonzero()[0]):
            counts[local] = matches.positions[local].astype(np.int64) - first_positions[local] + 1
            is_last = matches.stored.is_last_leg[local]
            while len(local := local[~is_last & (counts[local] <= SHORT_CHAIN_LEGS_MAX)]):
                next_positions = (first_positions[local] + counts[local]).view(np.uint64)
                is_last = self._journal.stored_rows_at(next_positions).is_last_leg
                counts[local] += 1
        return counts

    def _read_legs(self, matches: MatchedRows, leg_counts: Indexes) -> _Legs:
        owners = np.arange(len(leg_counts)).repeat(leg_counts)
        if len(owners) == len(leg_counts):
            return _Legs(matches.stored, matches.details, owners, np.zeros(len(owners), np.int64), owners)
        starts = leg_counts.cumsum() - leg_counts
        numbers = np.arange(len(owners)) - starts[owners]
        positions = (matches.details.first_position[owners] + numbers).view(np.uint64)
        stored = self._journal.stored_rows_at(positions)
        return _Legs(stored, self._state_reader.read_step_details(stored.rows, positions), owners, numbers, starts)

    def _report_states(self, matches: MatchedRows, legs: _Legs, is_excerpt: Mask) -> StepResponses:
        """Return responses with states, refusals and reservations, but without amounts and transactions."""
        responses, details, fields = (
            blank_step_responses(len(is_excerpt)),
            matches.details,
            as_records(legs.stored.rows),
        )
        entries, states, group = responses.entries, matches.states, self._state_reader.group
        if np.count_nonzero(details.step) < len(states):
            local_states = np.where(details.coordinator == group, State.POSTED, State.COMMITTED)
            local_states[legs.owners[fields["kind"] == Kind.RESERVE]] = State.HELD
            local_states[legs.owners[fields["outcome"] != Outcome.POSTED]] = State.REFUSED
            states = np.where(details.step, states, local_states)
        entries["state"], entries["flags"], entries["position"] = states, ON_RECORD, details.first_position
        entries["timestamp"] = legs.stored.rows[legs.starts, TIMESTAMP]
        entries["digest"] = np.ascontiguousarray(details.digest).view("V16")[:, 0]
        if np.count_nonzero(is_refused := is_one_of(states, _REFUSED_STATES)):
            failed = np.flatnonzero(is_refused[legs.owners] & (fields["outcome"] != Outcome.CHAIN_FAILED))
            owners, first_indexes = np.unique(legs.owners[failed], return_index=True)
            entries["reason"][is_refused] = Outcome.CHAIN_FAILED
            entries["reason"][owners] = fields["outcome"][failed[first_indexes]]
            entries["leg"][owners] = legs.numbers[failed[first_indexes]] * ~is_excerpt[owners]
        if not np.count_nonzero(is_held := (states == int(State.HELD)) & ~is_excerpt):
            return responses
        held = np.flatnonzero(is_held[legs.owners] & (fields["kind"] == Kind.RESERVE))
        reservations = self._state_reader.read_reservation_states(legs.stored.rows[held])
        reservations[(legs.details.coordinator[held] != group) & (legs.details.sides[held] != group).all(axis=1)] = 0
        reservations["leg"] = legs.numbers[held]
        entries["holds"] = np.bincount(legs.owners[held], minlength=len(entries))
        return responses._replace(reservations=reservations)

    def _list_amounts(
        self, matches: MatchedRows, legs: _Legs, entries: npt.NDArray[np.void], is_excerpt: Mask
    ) -> npt.NDArray[np.void]:
        """Return the `STEP_AMOUNT` entries of all responses, and count them in `entries`."""
        has_amounts = ~(is_one_of(entries["state"], _STATES_WITHOUT_AMOUNTS) | is_excerpt)
        moved, released = legs.stored.rows[:, _AMOUNT_WORDS].copy(), legs.details.released_amount.copy()
        # Without a RESERVE step, this group decided the transaction, possibly before a cutover.
        is_committed = (matches.details.step == int(Step.RESERVE)) & (matches.states != int(State.RESERVED))
        if len(committed := (is_committed & has_amounts).nonzero()[0]):
            self._overlay_decided_amounts(matches.details, committed, legs.starts, moved, released)
        if moved.tobytes() == legs.stored.requested.tobytes() and not np.count_nonzero(released):
            return np.empty(0, STEP_AMOUNT)
        amounts = sparse_amounts(legs.stored.requested, moved, released)
        amounts = amounts.compress(has_amounts[legs.owners[amounts["row"]]])
        entries["amounts"] = np.bincount(legs.owners[amounts["row"]], minlength=len(entries))
        amounts["row"] = legs.numbers[amounts["row"]]
        return amounts

    def _overlay_decided_amounts(
        self, prepares: StepRows, committed: Indexes, starts: Indexes, moved: Words, released: Words
    ) -> None:
        """Overwrite the prepared amounts of this group's legs with the amounts in the rows of their decision."""
        ids, starts = prepares.transaction_id[committed], starts[committed]
        first_positions = self._state_reader.find_later_step_positions(ids, prepares.first_position[committed])
        for offset in range(SHORT_CHAIN_LEGS_MAX):
            positions = (first_positions + offset).view(np.uint64)
            stored = self._journal.stored_rows_at(positions)
            details = self._state_reader.read_step_details(stored.rows, positions)
            is_own = details.first_position == first_positions  # The next step's leg numbers may continue this one's.
            targets = (starts + (stored.rows[:, LAST_WORD] >> LEG_SHIFT & LEG_MASK).view(np.int64))[is_own]
            moved[targets], released[targets] = stored.rows[is_own, _AMOUNT_WORDS], details.released_amount[is_own]
            if not np.count_nonzero(has_more := is_own & ~stored.is_last_leg):
                return
            starts, first_positions = starts[has_more], first_positions[has_more]


def _encode_other_transactions(
    matches: MatchedRows, legs: _Legs, entries: npt.NDArray[np.void], may_differ: Mask, is_excerpt: Mask
) -> bytes:
    """Recompute the digests that `may_differ` selects, and return the transactions that differ from their step's."""
    matched_numbers = matches.positions.astype(np.int64) - matches.details.first_position
    is_omitted = is_excerpt[legs.owners] & (legs.numbers != 0) & (legs.numbers != matched_numbers[legs.owners])
    is_included = may_differ[legs.owners] & ~is_omitted
    rows = legs.stored.rows[is_included]
    rows[:, _AMOUNT_WORDS] = legs.stored.requested[is_included]
    encodings, sizes, digests = encode_transactions(
        as_words(rows_as_requested(rows)),
        legs.details.sides[is_included],
        np.bincount(legs.owners[is_included], minlength=len(entries))[may_differ],
        matches.details.coordinator[may_differ],
    )
    entries["digest"][may_differ] = np.frombuffer(digests, "V16")
    is_other = (entries["digest"] != matches.steps["digest"])[may_differ]
    entries["flags"][may_differ] = ON_RECORD | OTHER_TRANSACTION * is_other
    entries["chain_bytes"][may_differ] = sizes * encodings.itemsize * is_other
    return encodings.compress(is_other.repeat(sizes), axis=0).tobytes()
