"""Describes the id index's runs, which are immutable sorted sets of entries, and searches them in place.

A generation is the contents of the memtables between two flushes. Generations are numbered from 0, and a run holds one
family's entries of consecutive generations.
"""

import secrets
from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.parts import (
    BUCKET_WORDS,
    DAMAGED,
    DIRECTORY_WORDS,
    ENTRIES_PER_BUCKET,
    FINISHED,
    OLD,
    RECENT,
    EncodedPart,
    encode_part,
    find_part_bounds,
    part_of_key,
    search_runs,
)

PART_BYTES: Final = 128 << 10
"""Average size of the entries in a full part. Parts are small so that no single write stalls payments.

Parts also reuse the pages of dropped journal blocks, and leave a gap of up to one part in each free range. At twice
this size, gaps appear faster than the id checks of cold history fill them, and LMDB's free list grows with the history.
"""
CACHED_ADDRESSES_MAX: Final = 1 << 20
"""Most part addresses that are cached per run, a power of two. They take 16 MiB and cover 8.6 billion ids.

A smaller run has a smaller cache, which holds all of its addresses.
"""


class IdRun(msgspec.Struct, frozen=True):
    """The description of one run in the manifest. Its size does not depend on the size of the run."""

    family: EntryFamily
    number: int
    salt: int
    """A random number. Each part's checksums start from this number plus the part's index."""
    parts: int
    buckets: int
    """Number of buckets in each part."""
    first_generation: int
    last_generation: int
    written_parts: int
    """Number of parts that exist. It is less than `parts` while a merge is writing this run."""
    entry_count: int
    """Number of entries that have been written."""
    level: int = 0
    """Number of merges that the entries have been through."""
    sources: tuple[int, ...] = ()
    """The numbers of the runs that are being merged into this run. It is empty after the merge."""
    first_key: int = 0
    """The smallest key for which this run is searched. A merge in progress has taken over the smaller keys."""

    @property
    def live_parts(self) -> range:
        """The indexes of the parts that a search may read."""
        return range(part_of_key(self.first_key, self.parts), self.written_parts)

    @property
    def part_bytes(self) -> int:
        """The average size of a part."""
        return 8 * self.buckets * (BUCKET_WORDS + ENTRIES_PER_BUCKET * ENTRY_WORDS[self.family])

    def select_entries(self, entries: Words, part: int) -> Words:
        """Return the slice of the sorted `entries`, shape (n, width), that belongs in one part of this run."""
        start, end = find_part_bounds(entries, part, self.parts)
        return entries[start:end]

    def encode(self, entries: Words, part: int) -> EncodedPart:
        """Encode one part of this run from exactly its sorted entries."""
        return encode_part(entries, self.salt + part, self.parts, self.buckets)


class PartDamagedError(Exception):
    """A part of a run is missing or fails a checksum."""

    def __init__(self, run: IdRun, part: int) -> None:
        super().__init__(f"part {part} of segment {run.number} of the id index is damaged")


def count_keys_below(entries: Words, key: int) -> int:
    """Return how many of the sorted `entries`, shape (n, width), have a smaller key than `key`, which may be 2^64."""
    return bisect_left(entries[:, 0].data, key)


def plan_run(family: EntryFamily, number: int, entry_count: int, generation: int, part_bytes: int) -> IdRun:
    """Describe a complete run of level 0 with enough parts and buckets for `entry_count` entries."""
    parts = -(-entry_count * 8 * ENTRY_WORDS[family] // part_bytes)
    buckets = -(-entry_count // (parts * ENTRIES_PER_BUCKET))
    return IdRun(family, number, secrets.randbits(63), parts, buckets, generation, generation, parts, entry_count)


def allocate_address_cache(run: IdRun) -> Words:
    """Allocate an empty direct-mapped cache for a run, with a part's index and address in each row."""
    return np.zeros((min(1 << (run.parts - 1).bit_length(), CACHED_ADDRESSES_MAX), 2), np.uint64)


class RunDirectory:
    """Searches the runs of one family in a single compiled loop. Use it only on the apply thread."""

    def __init__(
        self,
        runs: Iterable[IdRun],
        address_caches: dict[int, Words],
        first_recent_generation: int,
        locate_part: Callable[[IdRun, int], int],
    ) -> None:
        """Prepare to search `runs`. `address_caches` is keyed by run number, and `locate_part` serves its misses."""
        self._runs = sorted(runs, key=lambda run: run.first_generation)
        self._caches, self._locate_part = [address_caches[run.number] for run in self._runs], locate_part
        self._rows = np.empty((len(self._runs), DIRECTORY_WORDS), np.uint64)
        for row, run, cache in zip(self._rows, self._runs, self._caches, strict=True):
            scope = OLD if run.first_generation < first_recent_generation else 0
            scope |= RECENT if run.last_generation >= first_recent_generation else 0
            address, slot_mask = cache.ctypes.data, len(cache) - 1
            row[:] = run.salt, run.parts, run.buckets, run.first_key, run.written_parts, scope, address, slot_mask

    def find(
        self,
        keys: npt.NDArray[np.uint64],
        scopes: npt.NDArray[np.uint8],
        key_indexes: npt.NDArray[np.int64],
        matches: Words,
    ) -> int:
        """Fill `matches` and `key_indexes` as `search_runs` does, and return the count. Raises `PartDamagedError`."""
        run_index = key_index = match_count = 0
        while self._runs:
            result, run_index, key_index, match_count = search_runs(
                self._rows, keys, scopes, key_indexes, matches, run_index, key_index, match_count
            )
            if result == FINISHED:
                break
            run, cache = self._runs[run_index], self._caches[run_index]
            part = part_of_key(keys.item(key_index), run.parts)
            if result == DAMAGED:
                raise PartDamagedError(run, part)
            cache[part % len(cache)] = part, self._locate_part(run, part)
        return match_count
