"""Merges the runs of the id index on a background thread.

The thread computes the merged run one part at a time in key order, and the store's regular saves write the parts. Each
saved part takes over its keys from the source runs at once. A merge of any size therefore needs little memory and
little spare disk space, and it continues after a restart.
"""

from collections import deque
from collections.abc import Sequence
from concurrent.futures import Executor, Future
from typing import Final, NamedTuple

import numpy as np
from msgspec.structs import replace

from engine.core.formats.records import Words
from engine.storage.ids.parts import EncodedPart, first_key_of_part, part_of_key, sort_and_combine
from engine.storage.ids.run_store import IdRunStore
from engine.storage.ids.runs import IdRun, plan_run

RUNS_PER_MERGE: Final = 8
"""Number of runs on one level that are merged into one run of the next level."""
PRECOMPUTED_PARTS_MAX: Final = 32
"""Number of parts of a merged run that may wait in memory to be written to disk."""


class MergedPart(NamedTuple):
    """One part of a merged run, ready to be written."""

    value: EncodedPart
    entry_count: int


def plan_merged_run(sources: Sequence[IdRun], number: int, part_bytes: int) -> IdRun:
    """Describe the still empty run into which `sources`, oldest first, will be merged."""
    oldest, entry_count = sources[0], sum(run.entry_count for run in sources)
    return replace(
        plan_run(oldest.family, number, entry_count, oldest.first_generation, part_bytes),
        last_generation=max(run.last_generation for run in sources),
        written_parts=0,
        entry_count=0,
        level=oldest.level + 1,
        sources=tuple(run.number for run in sources),
    )


class RunMerge:
    """Computes the unwritten parts of one merged run."""

    def __init__(self, target: IdRun, sources: Sequence[IdRun], store: IdRunStore, executor: Executor) -> None:
        """Start computing the parts of `target` on `executor`, which must have a single thread."""
        self._target, self._sources, self._store, self._executor = target, sources, store, executor
        self._source_parts: dict[int, tuple[int, Words]] = {}
        """The index and entries of the part that was read last, by the number of its source run."""
        self._unsubmitted_parts = iter(range(target.written_parts, target.parts))
        self._pending_parts = deque[Future[MergedPart]]()
        for _ in range(PRECOMPUTED_PARTS_MAX):
            self._submit_next_part()

    def next_part(self, *, wait: bool) -> MergedPart | None:
        """Return the next part, or None if it is not ready and `wait` is false.

        Raises `PartDamagedError` for a damaged source, because merging would give the damage a fresh checksum.
        """
        if not wait and not self._pending_parts[0].done():
            return None
        self._submit_next_part()
        return self._pending_parts.popleft().result()

    def _submit_next_part(self) -> None:
        if (part := next(self._unsubmitted_parts, None)) is not None:
            self._pending_parts.append(self._executor.submit(self._compute_part, part))

    def _compute_part(self, part: int) -> MergedPart:
        target = self._target
        first_key, last_key = first_key_of_part(part, target.parts), first_key_of_part(part + 1, target.parts) - 1
        slices = [
            target.select_entries(self._read_source(source, source_part), part)
            for source in self._sources
            for source_part in range(part_of_key(first_key, source.parts), part_of_key(last_key, source.parts) + 1)
        ]
        entries = sort_and_combine(np.concatenate(slices), target.parts)
        return MergedPart(target.encode(entries, part), len(entries))

    def _read_source(self, source: IdRun, part: int) -> Words:
        cached_part = self._source_parts.get(source.number)
        if cached_part is None or cached_part[0] != part:
            cached_part = self._source_parts[source.number] = part, self._store.read_entries(source, part)
        return cached_part[1]
