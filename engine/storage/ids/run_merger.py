"""Merging sorted runs in the background: a thread computes part after part, the store's next transactions write them.

Few finished parts wait at any moment, so a merge of any size takes bounded memory, and a transaction as few bytes more
as its caller allows.
"""

import ctypes
from collections import deque
from concurrent.futures import Executor, Future
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.kernel.u128 import ONE
from engine.core.records import Words
from engine.exit_codes import ExitCode, require
from engine.storage.environment import CHECKSUM_BYTES, has_checksum
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.ids.memtable import combine, same_followed
from engine.storage.ids.runs import Run, directory_of
from engine.storage.jit import entry, helper, outlined, state_at
from engine.storage.read_ahead import read_ahead

RUNS_PER_MERGE: Final = 8
"""Runs of one level that make one of the next. More would take longer: the next entry is looked for in each."""
PARTS_AHEAD: Final = 8
"""Parts of a merge that are computed before they are written: 4 MiB."""

_DAMAGED: Final = "part {} of id run {} is damaged on this replica's disk: restore or replace this replica"

_U64: Final = "u8[::1]"
_I64: Final = "i8[::1]"
_NONE: Final = np.uint64(0)
_ENTRY_BYTES: Final = np.uint64(16)


@outlined
def _same_id(out: Words, count: int, entry: npt.NDArray[np.uint64]) -> int:
    """Return which of the last entries, all of one fingerprint, is of the same id; -1 if none."""
    at = count - 1
    while at >= 0 and out[at, 0] == entry[0]:
        if same_followed(out[at], entry):
            return at
        at -= 1
    return -1


@helper
def _take(address: np.uint64, at: int, entry: npt.NDArray[np.uint64], out: Words, count: int) -> int:
    """Add the entry at `at` to `out`, or to that of the same id; return the new count, or -1 if there is no room."""
    width = out.shape[1]
    for word in range(width):
        entry[word] = state_at(address, at + word)
    same = _same_id(out, count, entry)
    if same >= 0:
        combine(out[same], entry)
        return count
    if count == len(out):
        return -1
    for word in range(width):
        out[count, word] = entry[word]
    return count + 1


@helper
def _look(
    run: int,
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_at: npt.NDArray[np.int64],
    entry_at: npt.NDArray[np.int64],
    heads: Words,
    width: int,
) -> None:
    """Note the next key of a run."""
    if part_at[run] < run_starts[run + 1]:
        heads[run, 0] = state_at(addresses[part_at[run]], entry_at[run] * width)
        heads[run, 1] = _NONE
    else:
        heads[run, 1] = ONE


@entry(f"i8({_I64}, {_U64}, {_I64}, {_I64}, {_I64}, u8[:, ::1], {_U64}, u8[:, ::1])")
def _merge(
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_at: npt.NDArray[np.int64],
    entry_at: npt.NDArray[np.int64],
    heads: Words,
    least_entry: npt.NDArray[np.uint64],
    out: Words,
) -> int:
    """Move entries in order from the runs, from where `part_at` and `entry_at` stand in each, until `out` is full.

    heads, shape (runs, 2), are of use here only: the next key of each run, and 1 once it has none."""
    width, count, runs = out.shape[1], 0, len(part_at)
    for run in range(runs):
        _look(run, run_starts, addresses, entries, part_at, entry_at, heads, width)
    while True:
        least, key, is_over = 0, heads[0, 0], heads[0, 1]
        for run in range(1, runs):
            comes_first = heads[run, 1] < is_over or (heads[run, 1] == is_over and heads[run, 0] < key)
            least = run if comes_first else least
            key = heads[run, 0] if comes_first else key
            is_over = heads[run, 1] if comes_first else is_over
        if is_over != _NONE:
            return count
        address, at = addresses[part_at[least]], entry_at[least] * width
        end = _take(address, at, least_entry, out, count)
        if end < 0:
            return count
        count = end
        entry_at[least] += 1
        if entry_at[least] == entries[part_at[least]]:
            part_at[least] += 1
            entry_at[least] = 0
        _look(least, run_starts, addresses, entries, part_at, entry_at, heads, width)


@entry(f"i8({_I64}, {_U64}, {_I64}, {_I64}, {_I64}, u8[:, ::1], u8[:, ::1])")
def _merge_ids(
    run_starts: npt.NDArray[np.int64],
    addresses: npt.NDArray[np.uint64],
    entries: npt.NDArray[np.int64],
    part_at: npt.NDArray[np.int64],
    entry_at: npt.NDArray[np.int64],
    heads: Words,
    out: Words,
) -> int:
    """As `_merge`, for entries of two words that are moved as they are: nearly all there are.

    heads, shape (4, runs), is of use here only: of each run that is not over its next key, where that is, where its
    part ends, and the run's number."""
    keys, places, ends, runs = heads[0], heads[1], heads[2], heads[3]
    left, count = 0, 0
    for run in range(len(part_at)):
        if part_at[run] < run_starts[run + 1]:
            first = addresses[part_at[run]]
            places[left] = first + np.uint64(entry_at[run]) * _ENTRY_BYTES
            ends[left] = first + np.uint64(entries[part_at[run]]) * _ENTRY_BYTES
            keys[left], runs[left] = state_at(places[left], 0), np.uint64(run)
            left += 1
    while left > 0 and count < len(out):
        least, key = 0, keys[0]
        for number in range(1, left):
            is_less = keys[number] < key
            least = number if is_less else least
            key = keys[number] if is_less else key
        out[count, 0], out[count, 1] = key, state_at(places[least], 1)
        count += 1
        places[least] += _ENTRY_BYTES
        if places[least] == ends[least]:
            run = int(runs[least])
            part_at[run] += 1
            if part_at[run] == run_starts[run + 1]:
                left -= 1
                keys[least], places[least], ends[least], runs[least] = keys[left], places[left], ends[left], runs[left]
                continue
            places[least] = addresses[part_at[run]]
            ends[least] = places[least] + np.uint64(entries[part_at[run]]) * _ENTRY_BYTES
        keys[least] = state_at(places[least], 0)
    for number in range(left):
        run = int(runs[number])
        entry_at[run] = np.int64((places[number] - addresses[part_at[run]]) // _ENTRY_BYTES)
    return count


class Merge:
    """One merge in progress: `part` gives its parts one by one."""

    def __init__(self, family: Family, number: int, runs: list[Run], part_entries: int, executor: Executor) -> None:
        """Begin to merge `runs` of one level into run `number` of the next."""
        self.family, self.number, self.runs = family, number, runs
        self.level = runs[0].level + 1
        self.written_parts = 0
        """By whoever asks for them."""
        self._directory = directory_of(runs)
        self._part_at = self._directory.run_starts[:-1].copy()
        self._entry_at = np.zeros(len(runs), np.int64)
        self._part_entries = part_entries
        self._executor = executor
        self._checked = self._part_at.tolist()
        """Behind the last part of each run that was looked at for damage."""
        self._next: deque[Future[Words]] = deque(executor.submit(self._compute) for _ in range(PARTS_AHEAD))

    def part(self, *, wait: bool) -> Words | None:
        """Return the next part, empty at the end; None if it is not ready and `wait` is false."""
        if not wait and not self._next[0].done():
            return None
        part = self._next.popleft().result()
        if len(part):
            self._next.append(self._executor.submit(self._compute))
        return part

    def _compute(self) -> Words:
        width, runs = WIDTH[self.family], len(self._part_at)
        out = np.empty((self._part_entries, width), np.uint64)
        starts, _, addresses, entries, _ = self._directory
        for run, part in enumerate(self._part_at.tolist()):
            near = range(part, min(part + 2, int(starts[run + 1])))
            for one in near:
                read_ahead(int(addresses[one]), int(entries[one]) * width * 8)
            self._check(run, near)
        merged = starts, addresses, entries, self._part_at, self._entry_at
        if self.family == Family.IDS:
            return out[: _merge_ids(*merged, np.empty((4, runs), np.uint64), out)]
        return out[: _merge(*merged, np.zeros((runs, 2), np.uint64), np.empty(width, np.uint64), out)]

    def _check(self, run: int, near: range) -> None:
        """Raise `EngineStopped(DATA_DAMAGED)` if a part that is read next is not as it was written: merged, it would
        pass for sound, and an id that it lost would be posted again."""
        first = int(self._directory.run_starts[run])
        for number in range(self._checked[run], near.stop):
            part = self.runs[run].parts[number - first]
            if part.owner is None:
                size = part.entries * WIDTH[self.family] * 8 + CHECKSUM_BYTES
                value = memoryview((ctypes.c_char * size).from_address(part.address)).cast("B")
                require(
                    has_checksum(value), ExitCode.DATA_DAMAGED, _DAMAGED.format(number - first, self.runs[run].number)
                )
        self._checked[run] = max(self._checked[run], near.stop)


def due(runs: list[Run]) -> list[Run]:
    """Return the oldest runs of the lowest level that has enough of them to be merged; none if no level has."""
    for level in sorted({run.level for run in runs}):
        same = [run for run in runs if run.level == level]
        if len(same) >= RUNS_PER_MERGE:
            return same[:RUNS_PER_MERGE]
    return []
