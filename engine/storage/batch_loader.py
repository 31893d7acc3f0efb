"""Load: what the store knows about a batch's ids, for the kernel (`engine.core.batch_io`).

Exact: every id that a fingerprint points to is compared with the journal's row. Rows of records that are applied but
not yet saved are known as well: the journal has them in memory.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import plain
from engine.core.batch_io import Known, LaidOut, nothing_known, of_one_group
from engine.core.cross_group.states import State
from engine.core.cross_group.step_record import StepRecord, step_words
from engine.core.kernel.open_transactions import know_bodies
from engine.core.kernel.reservations import POSITION, RESERVED
from engine.core.ledger_state import Book
from engine.core.outcomes import EFFECT_MAX, Outcome
from engine.core.records import (
    AMOUNT,
    FOLLOWED,
    KIND_SHIFT,
    LAST,
    OUTCOME_SHIFT,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    kinds_of,
    outcomes_of,
)
from engine.storage.cross_group.transaction_states import StateReader, rows_named
from engine.storage.ids.index import NOTHING_FOUND, Followed, Found, IdempotencyIndex, Named
from engine.storage.journal.journal import Journal
from engine.storage.journal.rows import StoredRows
from engine.storage.journal.step_rows import FIRST_STEPS, LATER_STEPS, StepRows

_RESERVE_META: Final = (np.uint64(Kind.RESERVE) << KIND_SHIFT) | (np.uint64(Outcome.POSTED) << OUTCOME_SHIFT)
"""The last word of a RESERVE, without its code and flags."""
_MET_STEPS: Final = FIRST_STEPS | LATER_STEPS
_POSITION_WORD: Final = 15
"""Of an account's row: where its CREATE_ACCOUNT stands."""


class Loader:
    """Finds stored rows, wherever they are. Used on the apply thread only."""

    def __init__(self, book: Book, ids: IdempotencyIndex, journal: Journal) -> None:
        """Look into these; all are changed elsewhere, between calls."""
        self._book, self.ids, self._journal = book, ids, journal
        self.chain_states = StateReader(book, ids, journal)

    def load(self, batch: Words, spared: npt.NDArray[np.bool_] | None = None) -> Known:
        """Return what is known about the ids in a batch, shape (n, 16).

        spared: rows, shape (n,), whose ids need not be looked for, unless some row follows another.
        """
        return self.known(batch, self.ids.find(batch, spared))

    def known(self, batch: Words, named: Named) -> Known:
        """Return what is known about the ids in a batch, shape (n, 16), from what `IdempotencyIndex` found of them."""
        return self._known(batch, named, self._book.own_holds(batch[:, 8:10]) if named.followers else _NONE)

    def known_here(self, batch: Words, named: Named) -> Known:
        """As `known`, for an EVENTS record. Of open holds the book has all that is asked: the journal would tell more,
        and takes four times as long."""
        if not named.followers or len(named.own.numbers):  # a RESERVE that is sent again may be followed, too
            return self.known(batch, named)
        holds = self._book.own_holds(batch[:, 8:10])
        followers = np.flatnonzero((holds >= 0) & (named.followed != 0))
        if not len(followers):
            return self._known(batch, named, holds)
        others = nothing_known(len(batch))
        if named.creates or len(followers) < named.followers:
            followed = named.followed.copy()
            followed[followers] = 0
            others = self._known(batch, named._replace(followed=followed), _NONE)
        positions, first, index = _first_of_each(self._book.tables.reservations[holds[followers], POSITION])
        rows = self._book.tables.reservations[holds[followers if first is None else followers[first]]]
        followed_row = others.followed_row.copy()
        followed_row[followers] = len(others.rows) + index
        stored = _as_stored(rows, positions, self._book.group)
        if len(others.rows):
            fields: tuple[npt.NDArray[Any], ...] = others[2:-1]
            stored = tuple(np.concatenate(pair) for pair in zip(fields, stored, strict=True))
        known = Known(others.id_row, followed_row, *stored)
        if others.reserved_ns is None:
            return known
        return known._replace(reserved_ns=np.pad(others.reserved_ns, (0, len(rows))))

    def _known(self, batch: Words, named: Named, holds: npt.NDArray[np.int64]) -> Known:
        creates, created_at = self._created(batch) if named.creates else (_NONE, _NO_POSITIONS)
        own, followed = named.own, self._followed(named, holds) if named.followers else NOTHING_FOUND
        if not len(own.numbers) and not len(followed.numbers) and not len(creates):
            return nothing_known(len(batch))
        positions, index = _distinct(np.concatenate((own.entries[:, 1], followed.entries[:, 1], created_at)))
        stored = self.stored_at(positions)
        own_index, followed_index, created_index = np.split(index, np.cumsum([len(own.numbers), len(followed.numbers)]))
        id_row = rows_named(batch[:, 0:2], own.numbers, stored.rows, own_index)
        id_row[creates] = created_index
        followed_row = rows_named(batch[:, 8:10], followed.numbers, stored.rows, followed_index)
        lost, lost_too = id_row[own.numbers] < 0, followed_row[followed.numbers] < 0
        if lost.any() or lost_too.any():
            # Two ids have one fingerprint, or the disk has altered one: that would be posted again.
            keys = named.keys[own.numbers[lost]], named.followed[followed.numbers[lost_too]]
            self.ids.require_sound(np.concatenate(keys))
            self._journal.check_at(positions[np.concatenate((own_index[lost], followed_index[lost_too]))])
        is_followed = np.zeros(len(stored.rows) + 1, np.bool_)  # the last one stands for none, -1
        is_followed[followed_row] = True
        became = self._became(stored.rows, np.flatnonzero(is_followed[:-1]))
        return Known(
            id_row,
            followed_row,
            stored.rows,
            positions,
            stored.requested,
            stored.chain_last,
            became.ended,
            became.reversed,
            *self._laid_out(stored.rows, positions, id_row, followed_row),
            self._reserved_ns(stored.rows, is_followed[:-1]) if self._book.allowance_count else None,
        )

    def _reserved_ns(self, rows: Words, is_followed: npt.NDArray[np.bool_]) -> npt.NDArray[np.uint64]:
        """Return `Known.reserved_ns`: what a COMMIT posted counts in the day of its reservation."""
        times = np.zeros(len(rows), np.uint64)
        commits = np.flatnonzero(is_followed & (kinds_of(rows[:, LAST]) == Kind.COMMIT))
        if len(commits):
            found = self.positions_of(rows[commits, FOLLOWED : FOLLOWED + 2])
            positions, index = _distinct(found[found >= 0].astype(np.uint64))
            times[commits[found >= 0]] = self.stored_at(positions).rows[index, TIMESTAMP]
        return times

    def _followed(self, named: Named, holds: npt.NDArray[np.int64]) -> Found:
        """Find what records follow: by the book, which knows where the holds stand that are open here, or by the
        index."""
        held = np.flatnonzero(holds >= 0)
        if not len(held):
            return self.ids.find_keys(named.followed)
        rest = named.followed.copy()
        rest[held] = 0
        found = self.ids.find_keys(rest)
        positions = self._book.tables.reservations[holds[held], POSITION]
        entries = np.stack((named.followed[held], positions), axis=1)
        return Found(np.concatenate((held, found.numbers)), np.concatenate((entries, found.entries)))

    def load_steps(self, steps: StepRecord, kinds: frozenset[int]) -> tuple[Known, Named | None]:
        """Return what is known about the ids in the rows of steps: of a COMMIT, HOLD or RELEASE too, since it is obeyed
        only with the very legs that are on record; but where its open chain knows its only leg by itself. kinds: the
        steps that occur.

        Batched steps are met (`IdempotencyIndex.meet`): then what that said is returned, too.
        """
        spared = None
        if not kinds.isdisjoint(LATER_STEPS):
            spared = np.zeros(len(steps.rows), np.bool_)
            know_bodies(self._book.tables, plain(step_words(steps.steps), np.uint64), steps.rows, spared)
        if not steps.compact or not kinds <= _MET_STEPS:
            return self.load(steps.rows, spared), None
        met = self.ids.meet(steps.rows, spared)
        return self.known(steps.rows, met), met

    def _laid_out(
        self,
        rows: Words,
        positions: npt.NDArray[np.uint64],
        id_row: npt.NDArray[np.int64],
        followed_row: npt.NDArray[np.int64],
    ) -> LaidOut:
        """Return the fields of `Known` from `logged` on for `rows`; of rows that nothing names, nothing is asked."""
        if not (rows[:, 15] >> STEP_SHIFT).any() and self._book.relaid is None:
            return of_one_group(len(rows), self._book.group)
        steps = self.chain_states.step_rows(rows, positions)
        is_named = np.zeros(len(rows) + 1, np.bool_)  # the last one stands for none, -1
        is_named[id_row], is_named[followed_row] = True, True
        named = np.flatnonzero(is_named[:-1])
        if len(named) == len(rows) and self._book.relaid is None:
            return self.chain_states.states(rows, steps), steps.digest, steps.sides, steps.decider, steps.given_back
        found = np.zeros(len(rows), np.uint8)
        found[named] = self.chain_states.states(rows[named], StepRows._make(field[named] for field in steps))
        if self._book.relaid is not None:
            self._name_holds(rows, positions, found, steps)
        return found, steps.digest, steps.sides, steps.decider, steps.given_back

    def _name_holds(
        self, rows: Words, positions: npt.NDArray[np.uint64], states: npt.NDArray[np.uint8], steps: StepRows
    ) -> None:
        """Give holds the digests of their chains as they are laid out by now: their coordinator ends them by these."""
        held = np.flatnonzero((states == State.HELD) & (kinds_of(rows[:, 15]) == Kind.RESERVE))
        for row in held.tolist():
            digest = self.chain_states.state_at(int(positions[row])).chain.digest
            steps.digest[row] = np.frombuffer(digest, np.uint64)

    def stored_at(self, positions: npt.NDArray[np.uint64]) -> StoredRows:
        """Return the rows at `positions`, shape (m,), ascending, from memory or from LMDB."""
        return self._journal.stored_at(positions)

    def versions_at(self, positions: npt.NDArray[np.uint64]) -> npt.NDArray[np.int64]:
        """Return which versions of log records left the rows at `positions`: see `Journal.versions_at`."""
        return self._journal.versions_at(positions)

    def booked_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return rows, each with the time at which it is booked: see `Journal.booked_at`."""
        return self._journal.booked_at(positions)

    def positions_of(self, ids: Words) -> npt.NDArray[np.int64]:
        """Return where the transfers with `ids`, shape (n, 2), are stored, shape (n,); -1 for those that are not."""
        return self.chain_states.first_positions(ids)

    def became(self, rows: Words) -> Followed:
        """Tell what became of stored rows, shape (m, 16): all zero for those that nothing can follow, and for open
        reservations."""
        return self._became(rows, np.arange(len(rows)))

    def _created(self, batch: Words) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.uint64]]:
        """Return which records create an account that is there, and where its CREATE_ACCOUNT stands."""
        creates = np.flatnonzero(kinds_of(batch[:, 15]) == Kind.CREATE_ACCOUNT)
        accounts = self._book.find_accounts(batch[creates, 0:2])
        there = accounts >= 0
        return creates[there], self._book.tables.accounts[accounts[there], _POSITION_WORD]

    def _became(self, rows: Words, which: npt.NDArray[np.int64]) -> Followed:
        """Tell what became of the rows `which`; zero for all others."""
        nothing = np.zeros((len(rows), 2), np.uint64)
        became = Followed(nothing, nothing.copy(), np.zeros(len(rows), np.uint8))
        asked = which[self._may_be_followed(rows[which])]
        if len(asked):
            followed = self.ids.followed(np.ascontiguousarray(rows[asked, 0:2]))
            became.reversed[asked] = followed.reversed
            became.expired[asked] = followed.expired
            became.ended[asked] = followed.ended
        return became

    def _may_be_followed(self, rows: Words) -> npt.NDArray[np.bool_]:
        """Tell which rows took effect and had followers that the book does not tell of: all but open reservations.

        An open reservation may have had COMMITs, whose mark would wrongly say that it ended.
        """
        kinds, outcomes = kinds_of(rows[:, 15]), outcomes_of(rows[:, 15])
        asked = (outcomes >= 1) & (outcomes <= EFFECT_MAX) & np.isin(kinds, _FOLLOWED_KINDS)
        reserves = np.flatnonzero(asked & (kinds == Kind.RESERVE))
        if len(reserves):
            asked[reserves] = self._book.find_reservations(rows[reserves, 0:2]) < 0
        return asked


_NONE: Final = np.empty(0, np.int64)
_NO_POSITIONS: Final = np.empty(0, np.uint64)
_FOLLOWED_KINDS: Final = np.array([Kind.POST, Kind.RESERVE, Kind.COMMIT], np.uint64)


def _as_stored(holds: Words, positions: npt.NDArray[np.uint64], group: int) -> "tuple[npt.NDArray[Any], ...]":
    """Return the fields of `Known` but the first two for the RESERVEs of open holds, rows of the book, shape (m, 16),
    which become theirs: as much of them as matters to who follows them."""
    count, reserved = len(holds), holds[:, RESERVED : RESERVED + 2].copy()
    holds[:, AMOUNT : AMOUNT + 2], holds[:, LAST] = reserved, _RESERVE_META
    ended, reversed_sums = np.zeros(count, np.uint8), np.zeros((count, 2), np.uint64)
    return holds, positions, reserved, np.ones(count, np.bool_), ended, reversed_sums, *of_one_group(count, group)


def _first_of_each(
    positions: npt.NDArray[np.uint64],
) -> tuple[npt.NDArray[np.uint64], npt.NDArray[np.int64] | None, npt.NDArray[np.int64]]:
    """Return the positions ascending, each once; where each stands first, None if they come so; and for each that was
    given its place among them.

    They mostly come so: what was secured together is committed together.
    """
    if (positions[1:] > positions[:-1]).all():
        return positions, None, np.arange(len(positions))
    ascending, first, index = np.unique(positions, return_index=True, return_inverse=True)
    return ascending, first.astype(np.int64, copy=False), index.astype(np.int64, copy=False)


def _distinct(positions: npt.NDArray[np.uint64]) -> tuple[npt.NDArray[np.uint64], npt.NDArray[np.int64]]:
    """Return the positions ascending, each once, and for each that was given its place among them."""
    ascending, _, index = _first_of_each(positions)
    return ascending, index
