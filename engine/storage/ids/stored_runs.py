"""The runs of both families from the moment they leave the hash tables: waiting in memory, saved, merged.

Used on the apply thread only; the threads that merge and save see nothing but immutable runs.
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
"""Parts of new runs that one transaction of the store carries beside its blocks, and of merged ones: 1 MiB each;"""
PARTS_PER_SAVE_MAX: Final = 8
"""of merged ones where merges have fallen behind."""
RUNS_AT_REST: Final = 24
"""Runs of one family; with more, merges have fallen behind: each of them is searched for an id that is known."""
WAITING_RUNS_MAX: Final = 4
"""New runs that wait in memory; with more, a transaction writes them all."""
UNMERGED_RUNS_MAX: Final = 32
"""Runs of one family; with more, a transaction waits for the thread that merges."""
_ALL: Final = 1 << 30


def index_damaged() -> EngineStopped:
    """The disk has altered a run behind the start, which had checked it."""
    words = "the index of ids is damaged on the disk: start again, which makes it anew of the journal"
    return EngineStopped(ExitCode.INDEX_DAMAGED, words)


class NewRun(NamedTuple):
    """The newest entries of both families up to a position, on their way into the store."""

    end_position: int
    entries: dict[Family, Words]
    numbers: dict[Family, int]


class DueWrites(NamedTuple):
    """What the store's next transaction is to write of the runs."""

    writes: tuple[Callable[[lmdb.Transaction], None], ...]
    """On any thread, in order."""
    has_changed: bool
    """Whether other runs count from that transaction on: then `StoredRuns.written` must be called after the commit."""

    def write(self, transaction: lmdb.Transaction) -> None:
        """Write all of it."""
        for write in self.writes:
            write(transaction)


class StoredRuns:
    """See the module's docstring."""

    def __init__(
        self,
        store: RunStore,
        part_bytes: int = PART_BYTES,
        unmerged_runs_max: int = UNMERGED_RUNS_MAX,
        read: Read = lambda _, __: None,
    ) -> None:
        """Map the runs as last saved; each of their parts is given to `read`."""
        self._store, self._part_bytes, self._unmerged_runs_max = store, part_bytes, unmerged_runs_max
        self._manifest = store.manifest()
        self._next_number = 1 + max((entry.number for entry in self._manifest.runs), default=0)
        self._runs: dict[Family, list[Run]] = {family: [] for family in Family}
        self._waiting: list[NewRun] = []
        self._leaving: list[NewRun] = []
        """Runs that count once a transaction is committed: searched here until then."""
        self._writes: list[Callable[[lmdb.Transaction], None]] = []
        self._written_parts = 0
        self._merges: list[Merge] = []
        """Those of lower levels first: they are short, and what they leave would else wait for those of millions."""
        self._executor = threads.pool("merge-ids", gives_way=True)
        self.written(read)

    @property
    def seed(self) -> int:
        """Seed of the fingerprints."""
        return self._manifest.seed

    @property
    def covered_position(self) -> int:
        """All rows below are in saved runs."""
        return self._manifest.covered_position

    @property
    def runs(self) -> dict[Family, list[Run]]:
        """The saved runs of each family, oldest first."""
        return self._runs

    @property
    def idle(self) -> bool:
        """Whether nothing waits to be written or merged."""
        return not self._waiting and not self._merges and not any(due(runs) for runs in self._runs.values())

    def directory(self, family: Family) -> Directory:
        """Where all runs of a family are, the waiting ones too."""
        return self._directories[family]

    def close(self) -> None:
        """End the merging thread; what it computed and nobody wrote is dropped."""
        self._executor.shutdown(wait=True, cancel_futures=True)
        self._merges.clear()

    def queue(self, entries: dict[Family, Words], end_position: int) -> None:
        """Take over entries in order of their keys: all those of the rows from the last call's end to
        `end_position`."""
        entries = {family: words for family, words in entries.items() if len(words)}
        self._waiting.append(NewRun(end_position, entries, {family: self._take_number() for family in entries}))
        self._lay_out()

    def due_writes(self, *, merge: bool = True) -> DueWrites:
        """Take what is due, bounded, for the store's next transaction. Without `merge`, merges rest."""
        before = self._manifest
        for _ in range(PARTS_PER_SAVE if len(self._waiting) <= WAITING_RUNS_MAX else _ALL):
            if not self._waiting:
                break
            self._write_new_part()
        if merge:
            self._begin_merges()
            behind = any(len(runs) > RUNS_AT_REST for runs in self._runs.values())
            for _ in range(PARTS_PER_SAVE_MAX if behind else PARTS_PER_SAVE):
                if not any(self._write_merged_part(merge) for merge in tuple(self._merges)):
                    break
        # The seed goes before anything made with it.
        if self._manifest is not before or not before.runs:
            self._writes.append(partial(self._store.put_manifest, manifest=self._manifest))
        writes, self._writes = tuple(self._writes), []
        return DueWrites(writes, self._manifest is not before)

    def written(self, read: Read = lambda _, __: None) -> None:
        """After the commit of `due_writes` that say so: map the runs that count now."""
        self._leaving.clear()
        for family in Family:
            mapped_already = {run.number: run for run in self._runs[family]}
            entries = [entry for entry in self._manifest.runs if entry.family == family]
            self._runs[family] = [
                mapped_already.get(entry.number) or self._store.load(entry, read) for entry in entries
            ]
        self._lay_out()

    def spill(self) -> None:
        """At a start, write what waits if it is much: a journal whose ids are all listed anew may bring any number."""
        if len(self._waiting) <= WAITING_RUNS_MAX or self._store.is_readonly:
            return
        due = self.due_writes(merge=False)  # whoever reads the journal keeps what merges would free
        with self._store.writing() as transaction:
            due.write(transaction)
        self._store.map_written()
        if due.has_changed:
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
            Run(new.numbers[family], 0, (mapped(new.entries[family], WIDTH[family]),))
            for new in (*self._leaving, *self._waiting)
            if family in new.entries
        ]

    def _write_new_part(self) -> None:
        """Write one part of the oldest waiting run; behind the last part, let the run count."""
        new = self._waiting[0]
        parts = [(family, part) for family in new.entries for part in range(self._parts(new, family))]
        if self._written_parts < len(parts):
            self._put_new_part(new, *parts[self._written_parts])
            self._written_parts += 1
        if self._written_parts >= len(parts):
            self._leaving.append(self._waiting.pop(0))
            self._written_parts = 0
            added = (RunEntry(family, new.numbers[family], 0, self._parts(new, family)) for family in new.entries)
            runs = (*self._manifest.runs, *added)
            self._manifest = Manifest(self.seed, new.end_position, runs)

    def _put_new_part(self, new: NewRun, family: Family, part: int) -> None:
        size = part_entries(family, self._part_bytes)
        entries = new.entries[family][part * size : (part + 1) * size]
        self._put_part(family, new.numbers[family], part, entries)

    def _put_part(self, family: Family, number: int, part: int, entries: Words) -> None:
        put = partial(self._store.put_part, family=family, number=number, part=part, entries=entries)
        self._writes.append(put)

    def _parts(self, new: NewRun, family: Family) -> int:
        return -(-len(new.entries[family]) // part_entries(family, self._part_bytes))

    def _begin_merges(self) -> None:
        """Begin what is due and shorter than all that is under way."""
        for family, runs in self._runs.items():
            under_way = [merge for merge in self._merges if merge.family == family]
            taken = {run.number for merge in under_way for run in merge.runs}
            chosen = due([run for run in runs if run.number not in taken])
            if chosen and all(merge.level > chosen[0].level + 1 for merge in under_way):
                size = part_entries(family, self._part_bytes)
                self._merges.append(Merge(family, self._take_number(), chosen, size, self._executor))
        self._merges.sort(key=lambda merge: merge.level)

    def _write_merged_part(self, merge: Merge) -> bool:
        """Write a merge's next part; False if there is none yet, or none left."""
        try:
            part = merge.part(wait=len(self._runs[merge.family]) > self._unmerged_runs_max)
        except EngineStopped as damaged:
            raise index_damaged() from damaged
        if part is None:
            return False
        if not len(part):
            self._end_merge(merge)
            return False
        self._put_part(merge.family, merge.number, merge.written_parts, part)
        merge.written_parts += 1
        return True

    def _end_merge(self, merge: Merge) -> None:
        """Let the merged run count instead of its sources."""
        sources = {(merge.family, run.number) for run in merge.runs}
        kept = [entry for entry in self._manifest.runs if (entry.family, entry.number) not in sources]
        for entry in self._manifest.runs:
            if entry not in kept:
                self._writes.append(partial(self._store.delete, entry=entry))
        merged = RunEntry(merge.family, merge.number, merge.level, merge.written_parts)
        self._manifest = Manifest(self.seed, self.covered_position, (*kept, merged))
        self._merges.remove(merge)
