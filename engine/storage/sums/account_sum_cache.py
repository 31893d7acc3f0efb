"""Caches each account's interest sums up to a closed day in a file, so that the next interest run reads only newer
entries.

Interest is the sum of amount times weight over an account's entries. Moving to a later day adds the same weight to
every entry, so the cached sums and each account's balance give the new sums. Entries that count only for a later day
are cached individually.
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
"""Prefix of the cache files' names in the data folder. The ledger and the account code follow it."""
VERSION: Final = 2
"""Format version of the cache file. Version 1 did not move a non-business date to the next business day."""
LATER_MAX: Final = 1 << 20
"""Maximum number of future-dated entries in the cache. With more, the cache file is not written."""
_WORDS: Final = RECORD_WORDS + 7
"""Number of words in a cached future-dated entry: its journal row and seven words of its `Movements` fields."""


class Asked(NamedTuple):
    """Specifies which accounts to sum, up to which closed day and with which weights."""

    label: int
    """The ledger and account code, packed as `ledger << 16 | code`."""
    accounts: npt.NDArray[np.uint64]
    """Shape (n, 2): the ids of the accounts with that ledger and code, in account table order."""
    calendar: Calendar
    weighing: Weighing


class _Stored(Kept, frozen=True):
    """The contents of an account sum cache file."""

    first_date: int
    paid_by: bytes
    weights: bytes
    """The weight of each date, as of the day for which the sums were computed."""
    accounts: int
    """The number of accounts covered. Accounts created later come after them in the account table."""
    digest: bytes
    """The BLAKE3 digest of the covered accounts' ids."""
    sums: bytes
    """The three arrays of `EntrySums` (weighted, paid and unweighted), concatenated."""
    later: bytes
    """The future-dated entries that the sums do not include, `_DEFERRED_ENTRY_WORDS` words each."""
    version: int = VERSION


class _State(NamedTuple):
    """The decoded sums and future-dated entries for the journal up to position `end`."""

    end: int
    hash: bytes
    sums: Sums
    later: Words


class KeptAccounts:
    """Computes per-account interest sums using one replica's cache files.

    Any thread that may read the store can use it.
    """

    def __init__(self, folder: Path) -> None:
        """Keep the cache files in `folder`, the replica's data folder."""
        self._folder, self._lock = folder, threading.Lock()

    def until(self, journal: Journal, book: Book, end: int, asked: Asked) -> Sums:
        """Return the per-account sums of all entries before position `end`, and update the cache.

        Raises `SumsTooLarge`.
        """
        path = self._folder / f"{FILE}-{asked.label >> 16}-{asked.label & 0xFFFF}"
        with self._lock:
            stored = read_kept(path, _Stored, journal)
            cached_state = None if stored is None else _state_of(stored, asked)
            state = _grown(cached_state or _nothing(asked), journal, book, end, asked)
            is_newer = stored is None or len(stored.weights) <= asked.weighing.weights.nbytes
            if is_newer and (cached_state is None or state.end > cached_state.end) and len(state.later) <= LATER_MAX:
                write_kept(path, _stored(state, asked))
        sums = state.sums._replace(held=no_sums(0).held)
        add_entries(*_entries(state.later), asked.calendar, asked.weighing, sums)
        add_stretch(journal, book, (state.end, end), asked.calendar, asked.weighing, sums)
        return sums


def _nothing(asked: Asked) -> _State:
    zero_sums = no_sums(len(asked.accounts))
    return _State(0, b"", zero_sums._replace(held=np.zeros_like(zero_sums.paid)), np.empty((0, _WORDS), np.uint64))


def _state_of(stored: _Stored, asked: Asked) -> _State | None:
    """Convert a cache file to the state for the requested day, or return None if the file cannot be reused."""
    weighing, cached_weights = asked.weighing, np.frombuffer(stored.weights, np.uint64)
    expected_key = (VERSION, weighing.first_date, weighing.paid_by.tobytes(), _digest(asked, stored.accounts))
    if (stored.version, stored.first_date, stored.paid_by, stored.digest) != expected_key or len(cached_weights) > len(
        weighing.weights
    ):
        return None
    weight_increase = weighing.weights[: len(cached_weights)] - cached_weights
    if (weight_increase != weight_increase[0]).any() or weighing.weights[0] < cached_weights[0]:
        return None  # The weights did not all grow equally, as with 30/360 on a 31st.
    state = _nothing(asked)
    parts = np.frombuffer(stored.sums, np.uint64).reshape(len(Sums._fields), stored.accounts, SUM_WORDS)
    for sums, part in zip(state.sums, parts, strict=True):
        sums[: stored.accounts] = part
    weigh_more(state.sums, int(weight_increase[0]))
    return _State(stored.end, stored.hash, state.sums, np.frombuffer(stored.later, np.uint64).reshape(-1, _WORDS))


def _grown(state: _State, journal: Journal, book: Book, end: int, asked: Asked) -> _State:
    """Return `state` advanced by its future-dated entries and by the blocks that lie entirely within closed days."""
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

    deferred = [np.empty((0, _WORDS), np.uint64)]
    for rows, movements in batches():
        is_deferred = add_entries(rows, movements, asked.calendar, asked.weighing, state.sums, is_final=False)
        if is_deferred.any():
            deferred.append(_packed(rows, movements, is_deferred))
    return _State(end_position, hash_, state.sums, np.concatenate(deferred))


def _packed(rows: Words, found: Movements, which: npt.NDArray[np.bool_]) -> Words:
    """Pack the selected entries with their journal rows, for storing in the cache."""
    offsets, debited, credited, amounts, *times, _ = (values[which] for values in found)
    return np.column_stack((rows[offsets], debited, credited, amounts, *times)).astype(np.uint64)


def _entries(later: Words) -> tuple[Words, Movements]:
    """Unpack cached future-dated entries into journal rows and their movements."""
    debited, credited, low, high, value_ns, booked_ns, dated = later[:, RECORD_WORDS:].T.copy()
    movements = Movements(
        np.arange(len(later), dtype=np.uint32),
        debited.astype(np.uint32),
        credited.astype(np.uint32),
        np.column_stack((low, high)),
        value_ns,
        booked_ns,
        dated != 0,
        np.zeros(len(later), np.bool_),
    )
    return np.ascontiguousarray(later[:, :RECORD_WORDS]), movements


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
