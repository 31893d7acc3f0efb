"""Utilities for tests of the id index."""

from pathlib import Path

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Kind, Words
from engine.storage.environment import DATA_FILE, open_environment, write_transaction
from engine.storage.ids.index import BatchLookup, IdempotencyIndex, IdIndexLimits
from engine.storage.ids.parts import BUCKET_WORDS, HEADER_WORDS
from engine.storage.ids.run_store import IdRunStore
from engine.storage.ids.runs import IdRun
from engine.storage.read_ahead import find_mapped_range

TINY = IdIndexLimits(newest_entries=64, part_bytes=256, filter_keys=128)
"""Limits so small that a few hundred rows produce runs, repeated merges and rotations of the filter.

Runs have 64 entries, in parts of 16.
"""


class Ids:
    """An `IdempotencyIndex` in its own LMDB environment, with a copy of the rows that were added."""

    def __init__(self, folder: Path, limits: IdIndexLimits = TINY) -> None:
        self.folder, self.limits = folder, limits
        self.environment: lmdb.Environment = open_environment(folder, map_bytes_max=1 << 28)
        self.blocks: list[tuple[int, Words]] = []
        self.end = 0
        self.open()

    def open(self) -> None:
        self.store = IdRunStore(self.environment, self.environment.open_db(b"state"), self.folder)
        with write_transaction(self.environment, self.folder) as transaction:
            self.store.delete_unlisted(transaction, self.store.read_manifest())
        self.known = IdempotencyIndex(self.store, self.limits)
        for first, rows in self.blocks:
            if first + len(rows) > self.known.covered_position:
                self.known.add(rows, first)

    def restart(self) -> None:
        self.known.close()
        self.open()

    def close(self) -> None:
        self.known.close()
        self.environment.close()

    def add(self, rows: Words, lookup: BatchLookup | None = None) -> None:
        self.known.add(rows, self.end, lookup=lookup)
        self.blocks.append((self.end, rows))
        self.end += len(rows)

    def save(self, journal_bytes: int = 0) -> None:
        due = self.known.stored_runs.take_pending_writes(journal_bytes)
        with write_transaction(self.environment, self.folder) as transaction:
            due.write(transaction)
        if due.changes_manifest:
            self.known.stored_runs.load_live_runs()

    def settle(self) -> None:
        while not self.known.stored_runs.is_idle:
            self.save()

    def positions(self, ids: Words) -> list[set[int]]:
        found = self.known.find_ids(ids)
        answers: list[set[int]] = [set() for _ in ids]
        for number, entry in zip(found.key_indexes.tolist(), found.entries.tolist(), strict=True):
            answers[number].add(entry[1])
        return answers


def rows_of(
    names: npt.NDArray[np.uint64],
    kind: int = Kind.POST,
    followed: npt.NDArray[np.uint64] | None = None,
    outcome: int = 1,
) -> Words:
    rows = np.zeros((len(names), 16), np.uint64)
    rows[:, 0] = names
    rows[:, 1] = names * np.uint64(7)
    if followed is not None:
        rows[:, 8] = followed
        rows[:, 9] = followed * np.uint64(7)
    rows[:, 6] = names
    rows[:, 15] = np.uint64(kind << 16 | outcome << 32)
    return rows


def ordered_rows(first: int, count: int, step_ms: int = 500) -> Words:
    """Return POST rows whose ids start with a timestamp, as version 7 UUIDs do, and are `step_ms` apart."""
    numbers = np.arange(first, first + count, dtype=np.uint64)
    rows = rows_of(numbers)
    rows[:, 0] = ((1_800_000_000_000 + numbers * step_ms) << 16).byteswap()
    return rows


def entries_address(store: IdRunStore, run: IdRun, part: int = 0) -> int:
    """Return the mapped address of the first entry of a saved part."""
    return store.locate_part(run, part) + 8 * (HEADER_WORDS + BUCKET_WORDS * run.buckets)


def flip_bit(folder: Path, address: int) -> None:
    """Flip one bit of the data file at a mapped memory address, to simulate disk corruption."""
    with (folder / DATA_FILE).open("r+b") as data:
        at = address - find_mapped_range(folder)[0]
        data.seek(at)
        byte = data.read(1)[0]
        data.seek(at)
        data.write(bytes([byte ^ 1]))
