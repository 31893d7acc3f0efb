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

from engine.core.formats.records import RECORD_WORDS, Words
from engine.core.ledger_state import LedgerState
from engine.storage.journal.journal import Journal
from engine.storage.sums.date_sum_cache import SumCacheFile, read_cache_file, write_cache_file
from engine.storage.sums.entry_sums import (
    SUM_WORDS,
    ClosedDayArrays,
    EntrySums,
    EntryWeighting,
    MovementExtractor,
    add_entries,
    add_position_range,
    allocate_sums,
    increase_weights,
    read_closed_blocks,
)
from engine.storage.views.index.tail import Movements

CACHE_FILE_PREFIX: Final = "account-sums"
"""Prefix of the names of the interest sum cache files in the data folder. The ledger and account code follow it."""
CACHE_VERSION: Final = 3
"""Format version of the cache file. A file of another version is computed again."""
DEFERRED_ENTRIES_MAX: Final = 1 << 20
"""Maximum number of future-dated ledger entries in an interest sum cache file. With more, the file is not written."""
_DEFERRED_ENTRY_WORDS: Final = RECORD_WORDS + 7
"""Number of 64-bit words per future-dated entry in the cache: its journal row, plus seven for its posting details.

The details are the accounts, amount and times from `Movements`.
"""


class AccountSumQuery(NamedTuple):
    """Specifies an interest calculation: which accounts to sum, up to which closed day, and the weight of each date."""

    label: int
    """The ledger and account code, packed as `ledger << 16 | code`."""
    accounts: npt.NDArray[np.uint64]
    """The ids of the `n` accounts with the queried ledger and account code, in account table order. Shape (n, 2)."""
    calendar: ClosedDayArrays
    weighing: EntryWeighting


class _AccountSumFile(SumCacheFile, frozen=True):
    """The contents of a file that caches each account's interest sums."""

    first_date: int
    paid_by: bytes
    weights: bytes
    """The interest weight by which an entry of each value date was multiplied when the cached sums were computed."""
    accounts: int
    """The number of accounts whose sums are in the cache file. Newer accounts come after them in the account table."""
    digest: bytes
    """The BLAKE3 digest of the ids of the accounts whose sums are in the cache file."""
    sums: bytes
    """Each account's interest-weighted sum, interest received and unweighted sum, as three concatenated arrays."""
    later: bytes
    """The packed ledger entries that are dated after the cached day and so are not included in the cached sums.

    Each takes `_DEFERRED_ENTRY_WORDS` 64-bit words.
    """
    version: int = CACHE_VERSION


class _AccountSumState(NamedTuple):
    """The per-account interest sums for the journal up to position `end`, and the future-dated entries left out."""

    end: int
    hash: bytes
    sums: EntrySums
    deferred: Words


class AccountSumCache:
    """Computes per-account interest sums using one replica's cache files.

    Any thread that may read the store can use it.
    """

    def __init__(self, folder: Path) -> None:
        """Keep the cache files in `folder`, the replica's data folder."""
        self._folder, self._lock = folder, threading.Lock()

    def compute_sums(self, journal: Journal, ledger_state: LedgerState, end: int, query: AccountSumQuery) -> EntrySums:
        """Return each account's interest sums over all its entries before journal position `end`, and update the cache.

        Raises `SumsTooLarge`.
        """
        path = self._folder / f"{CACHE_FILE_PREFIX}-{query.label >> 16}-{query.label & 0xFFFF}"
        with self._lock:
            cache_file = read_cache_file(path, _AccountSumFile, journal)
            cached_state = None if cache_file is None else _load_state(cache_file, query)
            state = _advance_state(cached_state or _empty_state(query), journal, ledger_state, end, query)
            is_newer = cache_file is None or len(cache_file.weights) <= query.weighing.weights.nbytes
            if (
                is_newer
                and (cached_state is None or state.end > cached_state.end)
                and len(state.deferred) <= DEFERRED_ENTRIES_MAX
            ):
                write_cache_file(path, _encode_state(state, query))
        sums = state.sums._replace(held=allocate_sums(0).held)
        add_entries(*_unpack_entries(state.deferred), query.calendar, query.weighing, sums)
        add_position_range(journal, ledger_state, (state.end, end), query.calendar, query.weighing, sums)
        return sums


def _empty_state(query: AccountSumQuery) -> _AccountSumState:
    zero_sums = allocate_sums(len(query.accounts))
    return _AccountSumState(
        0, b"", zero_sums._replace(held=np.zeros_like(zero_sums.paid)), np.empty((0, _DEFERRED_ENTRY_WORDS), np.uint64)
    )


def _load_state(stored: _AccountSumFile, query: AccountSumQuery) -> _AccountSumState | None:
    """Convert a cache file to per-account interest sums for the requested day, or return None if it cannot be
    reused.
    """
    weighting, cached_weights = query.weighing, np.frombuffer(stored.weights, np.uint64)
    expected_key = (
        CACHE_VERSION,
        weighting.first_date,
        weighting.paid_by.tobytes(),
        _digest_account_ids(query, stored.accounts),
    )
    if (stored.version, stored.first_date, stored.paid_by, stored.digest) != expected_key or len(cached_weights) > len(
        weighting.weights
    ):
        return None
    weight_increase = weighting.weights[: len(cached_weights)] - cached_weights
    if (weight_increase != weight_increase[0]).any() or weighting.weights[0] < cached_weights[0]:
        return None  # The weights did not all grow equally, as with 30/360 on a 31st.
    state = _empty_state(query)
    cached_arrays = np.frombuffer(stored.sums, np.uint64).reshape(len(EntrySums._fields), stored.accounts, SUM_WORDS)
    for sums, cached_sums in zip(state.sums, cached_arrays, strict=True):
        sums[: stored.accounts] = cached_sums
    increase_weights(state.sums, int(weight_increase[0]))
    return _AccountSumState(
        stored.end, stored.hash, state.sums, np.frombuffer(stored.later, np.uint64).reshape(-1, _DEFERRED_ENTRY_WORDS)
    )


def _advance_state(
    state: _AccountSumState, journal: Journal, ledger_state: LedgerState, end: int, query: AccountSumQuery
) -> _AccountSumState:
    """Bring cached interest sums up to date for the query's last closed day.

    This adds the future-dated entries that now count, and the journal blocks that lie entirely within closed days.
    """
    extractor, last_ns = MovementExtractor(ledger_state), int(query.calendar.cutoffs_ns[-1])
    end_position, hash_ = state.end, state.hash

    def batches() -> Iterator[tuple[Words, Movements]]:
        nonlocal end_position, hash_
        yield _unpack_entries(state.deferred)
        for block in read_closed_blocks(journal, ledger_state, state.end, end, last_ns):
            yield block.rows, extractor.extract(block)
            end_position, hash_ = block.header.end_position, block.header.hash

    deferred_arrays = [np.empty((0, _DEFERRED_ENTRY_WORDS), np.uint64)]
    for rows, movements in batches():
        is_deferred = add_entries(rows, movements, query.calendar, query.weighing, state.sums, is_final=False)
        if is_deferred.any():
            deferred_arrays.append(_pack_entries(rows, movements, is_deferred))
    return _AccountSumState(end_position, hash_, state.sums, np.concatenate(deferred_arrays))


def _pack_entries(rows: Words, movements: Movements, is_selected: npt.NDArray[np.bool_]) -> Words:
    """Pack the selected posted transfers and their journal rows into one array, for the interest sum cache."""
    offsets, debit_accounts, credit_accounts, amounts, *times, _ = (values[is_selected] for values in movements)
    return np.column_stack((rows[offsets], debit_accounts, credit_accounts, amounts, *times)).astype(np.uint64)


def _unpack_entries(deferred_entries: Words) -> tuple[Words, Movements]:
    """Unpack cached future-dated entries into their journal rows and their accounts, amounts and times."""
    debit_accounts, credit_accounts, low, high, value_ns, booked_ns, is_dated = deferred_entries[
        :, RECORD_WORDS:
    ].T.copy()
    movements = Movements(
        np.arange(len(deferred_entries), dtype=np.uint32),
        debit_accounts.astype(np.uint32),
        credit_accounts.astype(np.uint32),
        np.column_stack((low, high)),
        value_ns,
        booked_ns,
        is_dated != 0,
        np.zeros(len(deferred_entries), np.bool_),
    )
    return np.ascontiguousarray(deferred_entries[:, :RECORD_WORDS]), movements


def _encode_state(state: _AccountSumState, query: AccountSumQuery) -> _AccountSumFile:
    weighting, count = query.weighing, len(query.accounts)
    return _AccountSumFile(
        state.end,
        state.hash,
        weighting.first_date,
        weighting.paid_by.tobytes(),
        weighting.weights.tobytes(),
        count,
        _digest_account_ids(query, count),
        b"".join(sums.tobytes() for sums in state.sums),
        state.deferred.tobytes(),
    )


def _digest_account_ids(query: AccountSumQuery, account_count: int) -> bytes:
    return blake3(np.ascontiguousarray(query.accounts[:account_count]).tobytes()).digest()
