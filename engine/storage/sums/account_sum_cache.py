"""What accounts have earned until a closed day, kept in a file: the next capitalisation reads what came since.

Interest is a sum over entries of amount x weight, and a later day adds the same weight to all of them: so the sums of
then, and what each account held, give those of now. Entries that count for a later day alone are kept as they are.
"""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from blake3 import blake3

from engine.core.ledger_state import Book
from engine.core.records import RECORD_WORDS, TIMESTAMP, Words
from engine.storage.journal.journal import Journal
from engine.storage.sums.date_sum_cache import Kept, read_kept, write_kept
from engine.storage.sums.entry_sums import (
    SUM_WORDS,
    Calendar,
    Entries,
    Sums,
    Weighing,
    add_entries,
    add_stretch,
    no_sums,
    own_blocks,
    weigh_more,
)
from engine.storage.views.tail import Movements

FILE: Final = "account-sums"
"""In the data folder: how the names begin, before ledger and account code."""
VERSION: Final = 2
"""In 1, a date without business counted by itself."""
LATER_MAX: Final = 1 << 20
"""Entries dated in advance; with more, nothing is kept."""
_WORDS: Final = RECORD_WORDS + 7
"""A row, and what `Movements` has of it but its offset."""


class Asked(NamedTuple):
    """Whose sums, and until when."""

    label: int
    """Ledger << 16 | account code."""
    accounts: npt.NDArray[np.uint64]
    """Shape (n, 2): the ids of these, as the book has them."""
    calendar: Calendar
    weighing: Weighing


class _Stored(Kept, frozen=True):
    """The file."""

    first_date: int
    paid_by: bytes
    weights: bytes
    """Until the day of then."""
    accounts: int
    """The first ones of the code: later ones are behind them."""
    digest: bytes
    """Of their ids."""
    sums: bytes
    """Weighed, paid and held, one after the other."""
    later: bytes
    """n x `_WORDS`: entries that are not in them."""
    version: int = VERSION


class _State(NamedTuple):
    """What is known until a position."""

    end: int
    hash: bytes
    sums: Sums
    later: Words


class KeptAccounts:
    """Of one replica. Any thread that may read the store."""

    def __init__(self, folder: Path) -> None:
        """folder: the replica's data."""
        self._folder, self._lock = folder, threading.Lock()

    def until(self, journal: Journal, book: Book, end: int, asked: Asked) -> Sums:
        """Return the sums of accounts over all that is before a position. Raises `SumsTooLarge`."""
        path = self._folder / f"{FILE}-{asked.label >> 16}-{asked.label & 0xFFFF}"
        with self._lock:
            stored = read_kept(path, _Stored, journal)
            before = None if stored is None else _state_of(stored, asked)
            state = _grown(before or _nothing(asked), journal, book, end, asked)
            is_newer = stored is None or len(stored.weights) <= asked.weighing.weights.nbytes
            if is_newer and (before is None or state.end > before.end) and len(state.later) <= LATER_MAX:
                write_kept(path, _stored(state, asked))
        sums = state.sums._replace(held=no_sums(0).held)
        add_entries(*_entries(state.later), asked.calendar, asked.weighing, sums)
        add_stretch(journal, book, (state.end, end), asked.calendar, asked.weighing, sums)
        return sums


def _nothing(asked: Asked) -> _State:
    none = no_sums(len(asked.accounts))
    return _State(0, b"", none._replace(held=np.zeros_like(none.paid)), np.empty((0, _WORDS), np.uint64))


def _state_of(stored: _Stored, asked: Asked) -> _State | None:
    """Return what a file has, as of the day that is asked for; None if that does not follow from it."""
    weighing, known = asked.weighing, np.frombuffer(stored.weights, np.uint64)
    same = (VERSION, weighing.first_date, weighing.paid_by.tobytes(), _digest(asked, stored.accounts))
    if (stored.version, stored.first_date, stored.paid_by, stored.digest) != same or len(known) > len(weighing.weights):
        return None
    more = weighing.weights[: len(known)] - known
    if (more != more[0]).any() or weighing.weights[0] < known[0]:
        return None  # such as 30/360 on a 31st
    state = _nothing(asked)
    parts = np.frombuffer(stored.sums, np.uint64).reshape(len(Sums._fields), stored.accounts, SUM_WORDS)
    for sums, part in zip(state.sums, parts, strict=True):
        sums[: stored.accounts] = part
    weigh_more(state.sums, int(more[0]))
    return _State(stored.end, stored.hash, state.sums, np.frombuffer(stored.later, np.uint64).reshape(-1, _WORDS))


def _grown(state: _State, journal: Journal, book: Book, end: int, asked: Asked) -> _State:
    """Add what was kept for later, and the blocks whose rows are all of closed days."""
    entries, last_ns = Entries(book), int(asked.calendar.cuts_ns[-1])
    end_position, hash_ = state.end, state.hash

    def batches() -> Iterator[tuple[Words, Movements]]:
        nonlocal end_position, hash_
        yield _entries(state.later)
        for block in own_blocks(journal, book, state.end, end):
            if not len(block.rows):
                continue
            if int(block.rows[-1, TIMESTAMP]) > last_ns:
                return
            yield block.rows, entries.of(block)
            end_position, hash_ = block.header.end_position, block.header.hash

    later = [np.empty((0, _WORDS), np.uint64)]
    for rows, found in batches():
        left = add_entries(rows, found, asked.calendar, asked.weighing, state.sums, is_final=False)
        if left.any():
            later.append(_packed(rows, found, left))
    return _State(end_position, hash_, state.sums, np.concatenate(later))


def _packed(rows: Words, found: Movements, which: npt.NDArray[np.bool_]) -> Words:
    """Return some entries by themselves."""
    offsets, debited, credited, amounts, *times, _ = (values[which] for values in found)
    return np.column_stack((rows[offsets], debited, credited, amounts, *times)).astype(np.uint64)


def _entries(later: Words) -> tuple[Words, Movements]:
    """Inverse of `_packed`."""
    debited, credited, low, high, value_ns, booked_ns, dated = later[:, RECORD_WORDS:].T.copy()
    found = Movements(
        np.arange(len(later), dtype=np.uint32),
        debited.astype(np.uint32),
        credited.astype(np.uint32),
        np.column_stack((low, high)),
        value_ns,
        booked_ns,
        dated != 0,
        np.zeros(len(later), np.bool_),
    )
    return np.ascontiguousarray(later[:, :RECORD_WORDS]), found


def _stored(state: _State, asked: Asked) -> _Stored:
    weighing, count = asked.weighing, len(asked.accounts)
    return _Stored(
        state.end,
        state.hash,
        weighing.first_date,
        weighing.paid_by.tobytes(),
        weighing.weights.tobytes(),
        count,
        _digest(asked, count),
        b"".join(sums.tobytes() for sums in state.sums),
        state.later.tobytes(),
    )


def _digest(asked: Asked, accounts: int) -> bytes:
    return blake3(np.ascontiguousarray(asked.accounts[:accounts]).tobytes()).digest()
