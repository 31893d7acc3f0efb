"""Manages the id index's runs after they leave the memtables: queues them, saves them and schedules their merges.

Use this module only on the apply thread. The merge thread and the save thread see only immutable runs.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import lmdb

from engine import threads
from engine.core.records import Words
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.ids.entries import ENTRY_WORDS, EntryFamily
from engine.storage.ids.run_merger import RunMerge, choose_runs_to_merge
from engine.storage.ids.run_store import IdRunManifest, IdRunStore, PartCallback, RunEntry
from engine.storage.ids.runs import PART_BYTES, IdRun, RunDirectory, build_directory, entries_per_part
from engine.storage.jit import pin_words

PARTS_PER_SAVE: Final = 2
"""Number of parts of sorted id index runs (1 MiB in total) written to disk with each batch of journal blocks.

The limit applies separately to new runs and to the output of merges.
"""
PARTS_PER_SAVE_MAX: Final = 8
"""Number of parts of merged id index runs written with each batch of journal blocks while merging lags."""
MERGE_LAG_RUNS: Final = 24
"""Merging counts as lagging if the id index has more sorted runs than this for one kind of entry.

A lookup of a stored id searches every run.
"""
WAITING_RUNS_MAX: Final = 4
"""If more new sorted runs of the id index than this wait in memory, the next write to disk stores all of them."""
UNMERGED_RUNS_MAX: Final = 32
"""If the id index has more sorted runs than this for one kind of entry, writes to disk wait for the merge thread."""
_UNLIMITED: Final = 1 << 30


def build_index_damaged_error() -> EngineStopped:
    """Build the error for a sorted run of the id index that was damaged on disk after startup had verified it."""
    message = "the id index is damaged on disk: restart this replica, which rebuilds the index from the journal"
    return EngineStopped(ExitCode.INDEX_DAMAGED, message)


class UnsavedRun(NamedTuple):
    """The id index entries flushed from the memtables up to a journal position, sorted and waiting to be saved."""

    end_position: int
    entries: dict[EntryFamily, Words]
    run_numbers: dict[EntryFamily, int]


class PendingRunWrites(NamedTuple):
    """The id index writes to perform in the LMDB transaction that saves the next journal blocks."""

    writes: tuple[Callable[[lmdb.Transaction], None], ...]
    """The functions that write id index data in an LMDB transaction. They must run in order, on any thread."""
    changes_manifest: bool
    """Whether these writes change which sorted runs make up the id index.

    If so, call `StoredRuns.load_live_runs` after the commit.
    """

    def write(self, transaction: lmdb.Transaction) -> None:
        """Perform all pending id index writes in the LMDB `transaction`."""
        for write in self.writes:
            write(transaction)


class StoredRuns:
    """Tracks the id index's sorted runs, saved or not, and the merges in progress. Use it only on the apply thread."""

    def __init__(
        self,
        store: IdRunStore,
        part_bytes: int = PART_BYTES,
        unmerged_runs_max: int = UNMERGED_RUNS_MAX,
        on_part: PartCallback = lambda _, __: None,
    ) -> None:
        """Memory-map the id index's saved sorted runs, and pass each stored part of them to the callback `on_part`."""
        self._store, self._part_bytes, self._unmerged_runs_max = store, part_bytes, unmerged_runs_max
        self._manifest = store.read_manifest()
        self._next_number = 1 + max((entry.number for entry in self._manifest.runs), default=0)
        self._runs: dict[EntryFamily, list[IdRun]] = {family: [] for family in EntryFamily}
        self._unsaved_runs: list[UnsavedRun] = []
        self._committing_runs: list[UnsavedRun] = []
        """Sorted runs of the id index whose LMDB transaction has not committed yet. Lookups search them in memory."""
        self._writes: list[Callable[[lmdb.Transaction], None]] = []
        self._written_parts = 0
        self._merges: list[RunMerge] = []
        """The merges of sorted runs that are in progress, lowest LSM level first.

        That order keeps short merges from waiting for merges of millions of entries.
        """
        self._executor = threads.create_thread_pool("merge-ids", gives_way=True)
        self.load_live_runs(on_part)

    @property
    def seed(self) -> int:
        """The seed with which transfer ids are hashed to index keys."""
        return self._manifest.seed

    @property
    def covered_position(self) -> int:
        """The journal position below which the ids of all rows are in sorted runs that are saved on disk."""
        return self._manifest.covered_position

    @property
    def runs(self) -> dict[EntryFamily, list[IdRun]]:
        """The id index's saved sorted runs for each kind of entry, oldest first."""
        return self._runs

    @property
    def is_idle(self) -> bool:
        """Whether no sorted run of the id index is waiting to be saved or merged."""
        return (
            not self._unsaved_runs
            and not self._merges
            and not any(choose_runs_to_merge(runs) for runs in self._runs.values())
        )

    def directory(self, family: EntryFamily) -> RunDirectory:
        """Return the memory addresses and first keys needed to search all sorted runs for one kind of id index entry.

        Runs that are not saved yet are included.
        """
        return self._directories[family]

    def close(self) -> None:
        """Stop the thread that merges the id index's sorted runs, and discard any output that was not written."""
        self._executor.shutdown(wait=True, cancel_futures=True)
        self._merges.clear()

    def queue(self, entries: dict[EntryFamily, Words], end_position: int) -> None:
        """Queue sorted id index entries to be written to disk as new sorted runs.

        They must cover all journal rows between the previous call's `end_position` and this one's.
        """
        entries = {family: family_entries for family, family_entries in entries.items() if len(family_entries)}
        self._unsaved_runs.append(
            UnsavedRun(end_position, entries, {family: self._allocate_run_number() for family in entries})
        )
        self._rebuild_directories()

    def take_pending_writes(self, *, merge: bool = True) -> PendingRunWrites:
        """Return a bounded set of id index writes to perform along with the next journal blocks that are saved.

        If `merge` is false, merges of sorted runs make no progress.
        """
        previous_manifest = self._manifest
        for _ in range(PARTS_PER_SAVE if len(self._unsaved_runs) <= WAITING_RUNS_MAX else _UNLIMITED):
            if not self._unsaved_runs:
                break
            self._write_new_part()
        if merge:
            self._begin_merges()
            is_lagging = any(len(runs) > MERGE_LAG_RUNS for runs in self._runs.values())
            for _ in range(PARTS_PER_SAVE_MAX if is_lagging else PARTS_PER_SAVE):
                if not any(self._write_merged_part(merge) for merge in tuple(self._merges)):
                    break
        # The seed must be saved no later than any data that was computed with it.
        if self._manifest is not previous_manifest or not previous_manifest.runs:
            self._writes.append(partial(self._store.put_manifest, manifest=self._manifest))
        writes, self._writes = tuple(self._writes), []
        return PendingRunWrites(writes, self._manifest is not previous_manifest)

    def load_live_runs(self, on_part: PartCallback = lambda _, __: None) -> None:
        """Memory-map the sorted runs that the id index's manifest now lists.

        Call this after committing `PendingRunWrites` that changed the manifest.
        """
        self._committing_runs.clear()
        for family in EntryFamily:
            mapped_already = {run.number: run for run in self._runs[family]}
            entries = [entry for entry in self._manifest.runs if entry.family == family]
            self._runs[family] = [
                mapped_already.get(entry.number) or self._store.load(entry, on_part) for entry in entries
            ]
        self._rebuild_directories()

    def spill(self) -> None:
        """During startup, write the id index's unsaved sorted runs to disk if there are many.

        A full rebuild of the index could otherwise exhaust memory.
        """
        if len(self._unsaved_runs) <= WAITING_RUNS_MAX or self._store.is_readonly:
            return
        # Do not merge, because the open read transaction on the journal keeps LMDB from reusing the pages that merges
        # free.
        pending_writes = self.take_pending_writes(merge=False)
        with self._store.write_transaction() as transaction:
            pending_writes.write(transaction)
        self._store.map_written()
        if pending_writes.changes_manifest:
            self.load_live_runs()

    def _allocate_run_number(self) -> int:
        self._next_number += 1
        return self._next_number - 1

    def _rebuild_directories(self) -> None:
        self._directories: dict[EntryFamily, RunDirectory] = {
            family: build_directory([*self._list_unsaved_runs(family), *runs]) for family, runs in self._runs.items()
        }

    def _list_unsaved_runs(self, family: EntryFamily) -> list[IdRun]:
        return [
            IdRun(new_run.run_numbers[family], 0, (pin_words(new_run.entries[family], ENTRY_WORDS[family]),))
            for new_run in (*self._committing_runs, *self._unsaved_runs)
            if family in new_run.entries
        ]

    def _write_new_part(self) -> None:
        """Queue the next part of the oldest unsaved sorted run for writing.

        After its last part, add the run to the id index's manifest.
        """
        new_run = self._unsaved_runs[0]
        part_keys = [
            (family, part_index)
            for family in new_run.entries
            for part_index in range(self._count_parts(new_run, family))
        ]
        if self._written_parts < len(part_keys):
            self._put_new_part(new_run, *part_keys[self._written_parts])
            self._written_parts += 1
        if self._written_parts >= len(part_keys):
            self._committing_runs.append(self._unsaved_runs.pop(0))
            self._written_parts = 0
            added_runs = (
                RunEntry(family, new_run.run_numbers[family], 0, self._count_parts(new_run, family))
                for family in new_run.entries
            )
            runs = (*self._manifest.runs, *added_runs)
            self._manifest = IdRunManifest(self.seed, new_run.end_position, runs)

    def _put_new_part(self, new_run: UnsavedRun, family: EntryFamily, part: int) -> None:
        part_capacity = entries_per_part(family, self._part_bytes)
        entries = new_run.entries[family][part * part_capacity : (part + 1) * part_capacity]
        self._put_part(family, new_run.run_numbers[family], part, entries)

    def _put_part(self, family: EntryFamily, number: int, part: int, entries: Words) -> None:
        part_write = partial(self._store.put_part, family=family, number=number, part=part, entries=entries)
        self._writes.append(part_write)

    def _count_parts(self, new_run: UnsavedRun, family: EntryFamily) -> int:
        return -(-len(new_run.entries[family]) // entries_per_part(family, self._part_bytes))

    def _begin_merges(self) -> None:
        """Start merging sorted runs for each kind of id index entry that has enough runs on one LSM level.

        A merge starts only if its level is below that of all running merges for the same kind of entry.
        """
        for family, runs in self._runs.items():
            running_merges = [merge for merge in self._merges if merge.family == family]
            merging_runs = {run.number for merge in running_merges for run in merge.runs}
            chosen_runs = choose_runs_to_merge([run for run in runs if run.number not in merging_runs])
            if chosen_runs and all(merge.level > chosen_runs[0].level + 1 for merge in running_merges):
                part_capacity = entries_per_part(family, self._part_bytes)
                self._merges.append(
                    RunMerge(family, self._allocate_run_number(), chosen_runs, part_capacity, self._executor)
                )
        self._merges.sort(key=lambda merge: merge.level)

    def _write_merged_part(self, merge: RunMerge) -> bool:
        """Queue the next part of a merged sorted run for writing.

        Return False if no part is ready or the merge is done.
        """
        try:
            part_entries = merge.next_part(wait=len(self._runs[merge.family]) > self._unmerged_runs_max)
        except EngineStopped as error:
            raise build_index_damaged_error() from error
        if part_entries is None:
            return False
        if not len(part_entries):
            self._end_merge(merge)
            return False
        self._put_part(merge.family, merge.number, merge.written_parts, part_entries)
        merge.written_parts += 1
        return True

    def _end_merge(self, merge: RunMerge) -> None:
        """Replace the sorted runs that a finished merge consumed with the merged run in the id index's manifest."""
        sources = {(merge.family, run.number) for run in merge.runs}
        remaining_runs = [entry for entry in self._manifest.runs if (entry.family, entry.number) not in sources]
        for entry in self._manifest.runs:
            if entry not in remaining_runs:
                self._writes.append(partial(self._store.delete, entry=entry))
        merged_run = RunEntry(merge.family, merge.number, merge.level, merge.written_parts)
        self._manifest = IdRunManifest(self.seed, self.covered_position, (*remaining_runs, merged_run))
        self._merges.remove(merge)
