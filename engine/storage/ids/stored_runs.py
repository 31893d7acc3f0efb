"""Manages the id index's runs after they leave the memtables: queues them, saves them and schedules their merges.

Use this module only on the apply thread. The merge thread and the save thread see only immutable data.
"""

import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, NamedTuple

import lmdb
import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from engine.core.formats.records import Words
from engine.host import threads
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.parts import EncodedPart, first_key_of_part
from engine.storage.ids.run_merger import RUNS_PER_MERGE, MergedPart, RunMerge, plan_merged_run
from engine.storage.ids.run_store import IdRunManifest, IdRunStore
from engine.storage.ids.runs import IdRun, PartDamagedError, RunDirectory, allocate_address_cache, plan_run

PARTS_PER_SAVE: Final = 8
"""Number of parts written with each batch of journal blocks. New runs and each merge have this allowance."""
PARTS_PER_SAVE_MAX: Final = 32
"""Number of parts of merged runs written per save while merging lags, or while a large merge catches up."""
MERGE_LAG_RUNS: Final = 10
"""Merging counts as lagging if one level of a family has more runs than this."""
UNMERGED_RUNS_MAX: Final = 24
"""If one level of a family has more runs than this, saves wait for its merge, because each run slows lookups."""
BULK_SAVE_BYTES_MIN: Final = 2 << 20
"""A save with this many bytes of journal blocks shows a bulk load, during which large merges pause unless they lag.

A merge is large if its sources were merged before. Each eightfold growth of the history adds one more of them, so
without the pause a bulk load would run slower in an older ledger. The merges catch up in saves without journal blocks.
"""
WAITING_GENERATIONS_MAX: Final = 4
"""If more flushed generations than this wait in memory, the next save writes all of them."""
_SMALL_FAMILIES: Final = (EntryFamily.RANGES, EntryFamily.SETTLED, EntryFamily.PREVENTED)
"""The families that do not count against `PARTS_PER_SAVE`, because one generation usually fills only a few pages."""


class UnsavedGeneration(NamedTuple):
    """The runs from one flush of the memtables, which enter the manifest together."""

    end_position: int
    runs: list[IdRun]
    unwritten_parts: deque[tuple[IdRun, int]]


class PendingRunWrites(NamedTuple):
    """The id index writes to perform in the LMDB transaction that saves the next journal blocks."""

    writes: tuple[Callable[[lmdb.Transaction], None], ...]
    """The functions that write id index data in an LMDB transaction. They must run in order, on any thread."""
    changes_manifest: bool
    """Whether these writes change the live runs. If so, call `StoredRuns.load_live_runs` after the commit."""

    def write(self, transaction: lmdb.Transaction) -> None:
        """Perform all pending id index writes in the LMDB `transaction`."""
        for write in self.writes:
            write(transaction)


class StoredRuns:
    """Tracks and searches the id index's runs, saved or not. Use it only on the apply thread."""

    def __init__(self, store: IdRunStore, part_bytes: int, unmerged_runs_max: int) -> None:
        """Read the manifest, but none of the runs. Raises `DerivedDataDamaged`."""
        self._store, self._part_bytes, self._unmerged_runs_max = store, part_bytes, unmerged_runs_max
        self._manifest = store.read_manifest()
        """The last manifest that is known to be committed. Searches use its runs."""
        self.seed = self._manifest.seed
        self._planned_runs = {run.number: run for run in self._manifest.runs}
        """The runs that are live after the save in progress, by number."""
        self._planned_position = self._manifest.covered_position
        self._run_numbers = itertools.count(1 + max(self._planned_runs, default=0))
        self.generation = 1 + max((run.last_generation for run in self._manifest.runs), default=-1)
        """The number of the generation that is in the memtables."""
        self.first_recent_generation = self.generation
        """The entries of this and later generations have the scope `RECENT`, and the others have the scope `OLD`."""
        self._unsaved_generations = deque[UnsavedGeneration]()
        self._runs_in_memory: dict[IdRun, list[EncodedPart]] = {}
        self._merges: dict[int, RunMerge] = {}
        """The merges in progress, by the number of the run that they write."""
        self._writes: list[Callable[[lmdb.Transaction], None]] = []
        self._merged_parts: list[tuple[IdRun, int]] = []
        """The parts that the latest save replaces. The next save deletes them, because searches use them until then."""
        self._address_caches: dict[int, Words] = {}
        self._located_counts = Counter[int]()
        """How many saved parts searches have located, by run number."""
        self._directories: dict[EntryFamily, RunDirectory] = {}
        self._executor = threads.create_thread_pool("merge-ids", gives_way=True)
        self._has_full_level = bool(self._list_full_levels())

    @property
    def covered_position(self) -> int:
        """The journal position below which the ids of all rows are in runs that are saved on disk."""
        return self._manifest.covered_position

    @property
    def runs(self) -> dict[EntryFamily, list[IdRun]]:
        """The saved runs of each family."""
        return {family: [run for run in self._manifest.runs if run.family == family] for family in EntryFamily}

    @property
    def is_idle(self) -> bool:
        """Whether nothing is waiting to be saved, merged or deleted."""
        return not (self._unsaved_generations or self._has_full_level or self._merged_parts)

    def close(self) -> None:
        """Stop the merge thread, and discard any output that was not written."""
        self._executor.shutdown(wait=True, cancel_futures=True)
        self._merges.clear()
        # The addresses point into the store's memory map, so a late search would crash instead of raising an error.
        self._directories.clear()
        self._address_caches.clear()

    def find(
        self,
        family: EntryFamily,
        keys: npt.NDArray[np.uint64],
        scopes: npt.NDArray[np.uint8],
        key_indexes: npt.NDArray[np.int64],
        matches: Words,
    ) -> int:
        """Search one family's runs as `RunDirectory.find` does. Raises `EngineStopped(INDEX_DAMAGED)`."""
        if family not in self._directories:
            self._directories[family] = self._build_directory(family)
        try:
            return self._directories[family].find(keys, scopes, key_indexes, matches)
        except PartDamagedError as error:
            raise self._store.report_damage(error) from error

    def read_saved_entries(self, family: EntryFamily) -> Iterator[Words]:
        """Yield all saved entries of a family, one part at a time. Raises `PartDamagedError`."""
        return (self._store.read_entries(run, part) for run in self.runs[family] for part in run.live_parts)

    def queue(self, entries: dict[EntryFamily, Words], end_position: int) -> None:
        """End the current generation, and queue its sorted entries to be saved as new runs.

        They must cover all journal rows between the previous call's `end_position` and this one's.
        """
        runs = [
            plan_run(family, next(self._run_numbers), len(family_entries), self.generation, self._part_bytes)
            for family, family_entries in entries.items()
            if len(family_entries)
        ]
        for run in runs:
            self._runs_in_memory[run] = [
                run.encode(run.select_entries(entries[run.family], part), part) for part in run.live_parts
            ]
        parts = deque((run, part) for run in runs for part in run.live_parts)
        self._unsaved_generations.append(UnsavedGeneration(end_position, runs, parts))
        self.generation += 1
        self._directories.clear()

    def mark_old_before(self, generation: int) -> None:
        """Give the scope `OLD` to the entries of all generations before `generation`."""
        self.first_recent_generation = generation
        self._directories.clear()

    def take_pending_writes(
        self, journal_bytes: int = 0, *, merge: bool = True, waiting_max: int = WAITING_GENERATIONS_MAX
    ) -> PendingRunWrites:
        """Return a bounded set of writes to perform in the save of the next `journal_bytes` of journal blocks.

        The previous writes must be committed. If `merge` is false, merges make no progress. If more than `waiting_max`
        generations are unsaved, all are written. Raises `EngineStopped(INDEX_DAMAGED)`.
        """
        self._writes = [partial(self._store.delete_part, run=run, part=part) for run, part in self._merged_parts]
        self._merged_parts.clear()
        if merge and self._has_full_level:  # This comes first, because a merge can read only committed runs.
            try:
                self._advance_merges(journal_bytes)
            except PartDamagedError as error:
                raise self._store.report_damage(error) from error
        self._write_new_parts(waiting_max)
        manifest = self._build_planned_manifest()
        is_changed = manifest != self._manifest
        if is_changed or not manifest.runs:  # The seed is saved no later than any data that was computed with it.
            self._writes.append(partial(self._store.put_manifest, manifest=manifest))
        writes, self._writes = tuple(self._writes), []
        return PendingRunWrites(writes, is_changed)

    def load_live_runs(self) -> None:
        """Switch searches to the new manifest. Call this after committing `PendingRunWrites` that changed it."""
        # The cached addresses of a newly saved run point to its copy in memory, so they must be dropped with it.
        still_saved = {run.number for run in self._manifest.runs} & self._planned_runs.keys()
        self._address_caches = {
            number: cache for number, cache in self._address_caches.items() if number in still_saved
        }
        self._runs_in_memory = {
            run: parts for run, parts in self._runs_in_memory.items() if run.number not in self._planned_runs
        }
        self._manifest, self._has_full_level = self._build_planned_manifest(), bool(self._list_full_levels())
        searched_runs = [run for run in self._manifest.runs if run.number in self._located_counts]
        counts = [min(self._located_counts[run.number], len(run.live_parts)) for run in searched_runs]
        self._located_counts = Counter({run.number: count for run, count in zip(searched_runs, counts, strict=True)})
        self._store.searched_bytes = sum(self._located_counts[run.number] * run.part_bytes for run in searched_runs)
        self._directories.clear()

    def spill(self, waiting_max: int = WAITING_GENERATIONS_MAX) -> None:
        """During startup, save all unsaved generations if there are over `waiting_max`, which bounds their memory."""
        if len(self._unsaved_generations) <= waiting_max or self._store.is_readonly:
            return
        # Do not merge, because the open read transaction on the journal keeps LMDB from reusing the pages that merges
        # free.
        pending_writes = self.take_pending_writes(merge=False, waiting_max=0)
        with self._store.write_transaction() as transaction:
            pending_writes.write(transaction)
        self.load_live_runs()

    def _build_planned_manifest(self) -> IdRunManifest:
        return IdRunManifest(self.seed, self._planned_position, tuple(self._planned_runs.values()))

    def _build_directory(self, family: EntryFamily) -> RunDirectory:
        runs = [run for run in (*self._manifest.runs, *self._runs_in_memory) if run.family == family]
        for run in runs:
            if run.number not in self._address_caches:
                self._address_caches[run.number] = allocate_address_cache(run)
        return RunDirectory(runs, self._address_caches, self.first_recent_generation, self._locate_part)

    def _locate_part(self, run: IdRun, part: int) -> int:
        if (parts := self._runs_in_memory.get(run)) is not None:
            return parts[part].ctypes.data
        self._located_counts[run.number] += 1
        self._store.searched_bytes += run.part_bytes
        return self._store.locate_part(run, part)

    def _write_new_parts(self, waiting_max: int) -> None:
        """Write the next parts of the unsaved generations, and list each completed generation in the manifest."""
        is_limited, part_count = len(self._unsaved_generations) <= waiting_max, 0
        while self._unsaved_generations:
            end_position, runs, unwritten_parts = self._unsaved_generations[0]
            while unwritten_parts:
                run, part = unwritten_parts[0]
                part_count += run.family not in _SMALL_FAMILIES
                if is_limited and part_count > PARTS_PER_SAVE:
                    return
                self._put_part(run, part, self._runs_in_memory[run][part])
                unwritten_parts.popleft()
            self._planned_runs.update((run.number, run) for run in runs)
            self._planned_position = end_position
            self._unsaved_generations.popleft()

    def _put_part(self, run: IdRun, part: int, value: EncodedPart) -> None:
        self._writes.append(partial(self._store.put_part, run=run, part=part, value=value))

    def _list_full_levels(self) -> list[list[IdRun]]:
        """Return the complete runs, oldest first, of each level of a family that has enough runs for a merge.

        The lowest levels come first, so that short merges do not wait for merges of millions of entries.
        """
        levels = defaultdict[tuple[int, int], list[IdRun]](list)
        for run in sorted(self._planned_runs.values(), key=lambda run: (run.level, run.first_generation)):
            if not run.sources:
                levels[run.level, run.family].append(run)
        return [runs for runs in levels.values() if len(runs) >= RUNS_PER_MERGE]

    def _advance_merges(self, journal_bytes: int) -> None:
        """Write the next parts of the merge of each full level, as far as the load allows."""
        levels = self._list_full_levels()
        if journal_bytes >= BULK_SAVE_BYTES_MIN:
            levels = [runs for runs in levels if runs[0].level == 0 or len(runs) > MERGE_LAG_RUNS]
        parts_left = min(PARTS_PER_SAVE * len(levels), PARTS_PER_SAVE_MAX)
        if any(len(runs) > MERGE_LAG_RUNS or (runs[0].level and not journal_bytes) for runs in levels):
            parts_left = PARTS_PER_SAVE_MAX
        for runs in levels:
            number = self._ensure_merge(runs)
            while parts_left and number in self._merges:
                merged_part = self._merges[number].next_part(wait=len(runs) > self._unmerged_runs_max)
                if merged_part is None:
                    break
                self._write_merged_part(self._planned_runs[number], merged_part)
                parts_left -= 1

    def _ensure_merge(self, runs: list[IdRun]) -> int:
        """Start or resume the merge of a level's oldest runs, and return the number of the merged run."""
        target = next((run for run in self._planned_runs.values() if runs[0].number in run.sources), None)
        if target is None:
            target = plan_merged_run(runs[:RUNS_PER_MERGE], next(self._run_numbers), self._part_bytes)
            self._planned_runs[target.number] = target
        if target.number not in self._merges:
            sources = [self._planned_runs[number] for number in target.sources]
            self._merges[target.number] = RunMerge(target, sources, self._store, self._executor)
        return target.number

    def _write_merged_part(self, target: IdRun, merged_part: MergedPart) -> None:
        """Write the next part of a merged run, and take that part's keys away from the source runs."""
        self._put_part(target, target.written_parts, merged_part.value)
        target = replace(
            target, written_parts=target.written_parts + 1, entry_count=target.entry_count + merged_part.entry_count
        )
        first_key = first_key_of_part(target.written_parts, target.parts)
        for number in target.sources:
            source = self._planned_runs[number]
            remainder = self._planned_runs[number] = replace(source, first_key=first_key)
            self._merged_parts += (
                (source, part) for part in range(source.live_parts.start, remainder.live_parts.start)
            )
        if target.written_parts == target.parts:
            for number in target.sources:
                del self._planned_runs[number]
            del self._merges[target.number]
            target = replace(target, sources=())
        self._planned_runs[target.number] = target
