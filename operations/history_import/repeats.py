"""Finds the rows whose id occurs earlier in this run or in an earlier run, one partition of the ids at a time."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt
from xxhash import xxh3_64_intdigest

from engine.core.formats.records import RECORD_BYTES, Words, as_records
from operations.history_import.problems import PROBLEMS_MAX
from operations.history_import.spool import BatchFiles, Partitions, read_sections, write_sections

_ENTRY_DTYPE: Final = np.dtype([("key", "S18"), ("digest", "<u8"), ("number", "<i8")])
"""One row's entry. The key holds the partition, whether the row is an account, and the id."""
EARLIER_RUN: Final = -1
"""The row number of an id that an earlier run imported."""


class RepeatFinder:
    """Collects the ids of one run. Accounts and transfers may have equal ids."""

    def __init__(self, batch: BatchFiles, earlier_batches: Sequence[BatchFiles]) -> None:
        self._batch, self._earlier_batches, self._partitions = batch, earlier_batches, Partitions(batch.ids)
        self._count = 0

    def add(self, rows: Words, *, are_accounts: bool) -> None:
        """Record the next rows, shape (n, 16)."""
        entries = np.empty(len(rows), _ENTRY_DTYPE)
        keys = entries.view(np.uint8).reshape(len(rows), -1)
        keys[:, 0] = np.fromiter(map(xxh3_64_intdigest, as_records(rows)["id"].tolist()), np.uint64) & 0xFF
        keys[:, 1], keys[:, 2:18] = are_accounts, rows.view(np.uint8)[:, :16]
        entries["digest"] = list(map(xxh3_64_intdigest, rows.view(f"V{RECORD_BYTES}").ravel().tolist()))
        entries["number"] = self._count + np.arange(len(rows))
        self._partitions.add(entries.view(f"V{entries.itemsize}").tolist())
        self._count += len(rows)

    def select_new_rows(
        self, report_conflict: Callable[[int, int], None], omitted: npt.NDArray[np.int64]
    ) -> npt.NDArray[np.bool_]:
        """Save the new ids, and return which rows have one.

        `report_conflict` receives the numbers of a row and of the previous row with its id, unless an earlier run
        imported the same row or the same account. The rows whose numbers are `omitted` are never new.
        """
        is_new, conflicts = np.zeros(self._count, np.bool_), list[tuple[int, int]]()

        is_included = np.ones(self._count + 1, np.bool_)  # The last element is for `EARLIER_RUN`.
        is_included[omitted] = False

        def compare_partitions() -> Iterator[bytes]:
            earlier_ids = [read_sections(batch.ids) for batch in self._earlier_batches]
            for sections in zip(*earlier_ids, map(b"".join, self._partitions.drain()), strict=True):
                if not sections[-1]:
                    yield b""
                    continue
                entries = np.frombuffer(b"".join(sections), _ENTRY_DTYPE)
                entries = entries[is_included[entries["number"]]] if len(omitted) else entries
                entries = entries[np.lexsort((entries["number"], entries["key"]))]
                repeats = np.flatnonzero(entries["key"][1:] == entries["key"][:-1]) + 1
                later, previous = entries[repeats], entries[repeats - 1]
                is_transfer = later.view(np.uint8)[1 :: _ENTRY_DTYPE.itemsize] == 0
                is_conflict = (previous["number"] != EARLIER_RUN) | is_transfer & (
                    previous["digest"] != later["digest"]
                )
                pairs = zip(
                    later["number"][is_conflict].tolist(), previous["number"][is_conflict].tolist(), strict=True
                )
                conflicts[:] = sorted([*conflicts, *pairs])[:PROBLEMS_MAX]
                entries = np.delete(entries, repeats)
                entries = entries[entries["number"] != EARLIER_RUN]
                is_new[entries["number"]] = True
                entries["number"] = EARLIER_RUN
                yield entries.tobytes()

        write_sections(self._batch.ids, compare_partitions())
        for conflict in conflicts:
            report_conflict(*conflict)
        return is_new
