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
from engine.storage.ids.entries import WIDTH, Family
from engine.storage.ids.run_merger import Merge, due
from engine.storage.ids.run_store import Manifest, Read, RunEntry, RunStore
from engine.storage.ids.runs import PART_BYTES, Directory, Run, directory_of, part_entries
from engine.storage.jit import mapped

PARTS_PER_SAVE: Final = 2
"""Number of new run parts, and also of merged parts, that one save writes along with its journal blocks (1 MiB
each).
"""
PARTS_PER_SAVE_MAX: Final = 8
"""Number of merged parts that one save writes while merging lags."""
RUNS_AT_REST: Final = 24
"""Merging counts as lagging if a family has more runs than this. A lookup of a stored id searches every run."""
WAITING_RUNS_MAX: Final = 4
"""If more new runs than this wait in memory, the next save writes all of them."""
UNMERGED_RUNS_MAX: Final = 32
"""If a family has more runs than this, a save waits for the merge thread."""
_ALL: Final = 1 << 30


def index_damaged() -> EngineStopped:
    """Build the error for an id run that was damaged on disk after startup had verified it."""
    message = "the id index is damaged on disk: restart this replica, which rebuilds the index from the journal"
    return EngineStopped(ExitCode.INDEX_DAMAGED, message)


class NewRun(NamedTuple):
    """The sorted contents of both memtables up to a journal position, waiting to be saved."""

    end_position: int
    entries: dict[Family, Words]
    numbers: dict[Family, int]


class DueWrites(NamedTuple):
    """The id index writes that the store's next save must perform."""

    writes: tuple[Callable[[lmdb.Transaction], None], ...]
    """The writes, which must run in order. Any thread may run them."""
    has_changed: bool
    """Whether the writes change the set of live runs. If so, call `StoredRuns.load_live_runs` after the commit."""

    def write(self, transaction: lmdb.Transaction) -> None:
        """Perform all the writes in `transaction`."""
        for write in self.writes:
            write(transaction)


class StoredRuns:
    """Tracks the id index's unsaved runs, live runs and merges in progress. Use it only on the apply thread."""

    def __init__(
        self,
        store: RunStore,
        part_bytes: int = PART_BYTES,
        unmerged_runs_max: int = UNMERGED_RUNS_MAX,
        read: Read = lambda _, __: None,
    ) -> None:
        """Map the saved runs, and pass each of their parts to `on_part`."""
        self._store, self._part_bytes, self._unmerged_runs_max = store, part_bytes, unmerged_runs_max
        self._manifest = store.manifest()
        self._next_number = 1 + max((entry.number for entry in self._manifest.runs), default=0)
        self._runs: dict[Family, list[Run]] = {family: [] for family in Family}
        self._waiting: list[NewRun] = []
        self._leaving: list[NewRun] = []
        """Runs whose save has not committed yet. Lookups search them in memory until it does."""
        self._writes: list[Callable[[lmdb.Transaction], None]] = []
        self._written_parts = 0
        self._merges: list[Merge] = []
        """Merges in progress, lowest level first, so that short merges do not wait for merges of millions of
        entries.
        """
        self._executor = threads.pool("merge-ids", gives_way=True)
        self.written(read)

    @property
    def seed(self) -> int:
        """The seed of the fingerprint hash."""
        return self._manifest.seed

    @property
    def covered_position(self) -> int:
        """The journal position below which every row is indexed in a saved run."""
        return self._manifest.covered_position

    @property
    def runs(self) -> dict[Family, list[Run]]:
        """The saved runs of each family, oldest first."""
        return self._runs

    @property
    def idle(self) -> bool:
        """Whether no run is waiting to be saved or merged."""
        return not self._waiting and not self._merges and not any(due(runs) for runs in self._runs.values())

    def directory(self, family: Family) -> Directory:
        """Return the directory of all runs of a family, including runs that are not saved yet."""
        return self._directories[family]

    def close(self) -> None:
        """Stop the merge thread and discard the merged parts that were not written."""
        self._executor.shutdown(wait=True, cancel_futures=True)
        self._merges.clear()

    def queue(self, entries: dict[Family, Words], end_position: int) -> None:
        """Queue sorted entries as new runs.

        They must cover all rows between the previous call's end and `end_position`.
        """
        entries = {family: family_entries for family, family_entries in entries.items() if len(family_entries)}
        self._waiting.append(NewRun(end_position, entries, {family: self._take_number() for family in entries}))
        self._lay_out()

    def due_writes(self, *, merge: bool = True) -> DueWrites:
        """Return a bounded set of writes for the store's next save. If `merge` is false, merges make no progress."""
        previous_manifest = self._manifest
        for _ in range(PARTS_PER_SAVE if len(self._waiting) <= WAITING_RUNS_MAX else _ALL):
            if not self._waiting:
                break
            self._write_new_part()
        if merge:
            self._begin_merges()
            is_lagging = any(len(runs) > RUNS_AT_REST for runs in self._runs.values())
            for _ in range(PARTS_PER_SAVE_MAX if is_lagging else PARTS_PER_SAVE):
                if not any(self._write_merged_part(merge) for merge in tuple(self._merges)):
                    break
        # The seed must be saved no later than any data that was computed with it.
        if self._manifest is not previous_manifest or not previous_manifest.runs:
            self._writes.append(partial(self._store.put_manifest, manifest=self._manifest))
        writes, self._writes = tuple(self._writes), []
        return DueWrites(writes, self._manifest is not previous_manifest)

    def written(self, read: Read = lambda _, __: None) -> None:
        """Map the runs that are now live. Call this after committing `PendingRunWrites` that changed the manifest."""
        self._leaving.clear()
        for family in Family:
            mapped_already = {run.number: run for run in self._runs[family]}
            entries = [entry for entry in self._manifest.runs if entry.family == family]
            self._runs[family] = [
                mapped_already.get(entry.number) or self._store.load(entry, read) for entry in entries
            ]
        self._lay_out()

    def spill(self) -> None:
        """Save the waiting runs during startup if there are many, because a full rebuild could otherwise exhaust
        memory.
        """
        if len(self._waiting) <= WAITING_RUNS_MAX or self._store.is_readonly:
            return
        # Do not merge, because the open read transaction on the journal keeps LMDB from reusing the pages that merges
        # free.
        pending = self.due_writes(merge=False)
        with self._store.writing() as transaction:
            pending.write(transaction)
        self._store.map_written()
        if pending.has_changed:
            self.written()

    def _take_number(self) -> int:
        self._next_number += 1
        return self._next_number - 1

    def _lay_out(self) -> None:
        self._directories: dict[Family, Directory] = {
            family: directory_of([*self._waiting_runs(family), *runs]) for family, runs in self._runs.items()
        }

    def _waiting_runs(self, family: Family) -> list[Run]:
        return [
            Run(new_run.numbers[family], 0, (mapped(new_run.entries[family], WIDTH[family]),))
            for new_run in (*self._leaving, *self._waiting)
            if family in new_run.entries
        ]

    def _write_new_part(self) -> None:
        """Queue the write of the oldest waiting run's next part. After its last part, add the run to the manifest."""
        new_run = self._waiting[0]
        parts = [(family, part) for family in new_run.entries for part in range(self._parts(new_run, family))]
        if self._written_parts < len(parts):
            self._put_new_part(new_run, *parts[self._written_parts])
            self._written_parts += 1
        if self._written_parts >= len(parts):
            self._leaving.append(self._waiting.pop(0))
            self._written_parts = 0
            added = (
                RunEntry(family, new_run.numbers[family], 0, self._parts(new_run, family)) for family in new_run.entries
            )
            runs = (*self._manifest.runs, *added)
            self._manifest = Manifest(self.seed, new_run.end_position, runs)

    def _put_new_part(self, new: NewRun, family: Family, part: int) -> None:
        part_capacity = part_entries(family, self._part_bytes)
        entries = new.entries[family][part * part_capacity : (part + 1) * part_capacity]
        self._put_part(family, new.numbers[family], part, entries)

    def _put_part(self, family: Family, number: int, part: int, entries: Words) -> None:
        put = partial(self._store.put_part, family=family, number=number, part=part, entries=entries)
        self._writes.append(put)

    def _parts(self, new: NewRun, family: Family) -> int:
        return -(-len(new.entries[family]) // part_entries(family, self._part_bytes))

    def _begin_merges(self) -> None:
        """Start a merge for each family that needs one, if its level is below that of the family's running merges."""
        for family, runs in self._runs.items():
            running = [merge for merge in self._merges if merge.family == family]
            merging_runs = {run.number for merge in running for run in merge.runs}
            chosen = due([run for run in runs if run.number not in merging_runs])
            if chosen and all(merge.level > chosen[0].level + 1 for merge in running):
                part_capacity = part_entries(family, self._part_bytes)
                self._merges.append(Merge(family, self._take_number(), chosen, part_capacity, self._executor))
        self._merges.sort(key=lambda merge: merge.level)

    def _write_merged_part(self, merge: Merge) -> bool:
        """Queue the write of a merge's next part. Return False if no part is ready or the merge has finished."""
        try:
            part = merge.part(wait=len(self._runs[merge.family]) > self._unmerged_runs_max)
        except EngineStopped as error:
            raise index_damaged() from error
        if part is None:
            return False
        if not len(part):
            self._end_merge(merge)
            return False
        self._put_part(merge.family, merge.number, merge.written_parts, part)
        merge.written_parts += 1
        return True

    def _end_merge(self, merge: Merge) -> None:
        """Replace a finished merge's input runs with the merged run in the manifest."""
        sources = {(merge.family, run.number) for run in merge.runs}
        remaining = [entry for entry in self._manifest.runs if (entry.family, entry.number) not in sources]
        for entry in self._manifest.runs:
            if entry not in remaining:
                self._writes.append(partial(self._store.delete, entry=entry))
        merged = RunEntry(merge.family, merge.number, merge.level, merge.written_parts)
        self._manifest = Manifest(self.seed, self.covered_position, (*remaining, merged))
        self._merges.remove(merge)
