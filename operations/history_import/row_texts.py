"""Keeps each imported row's text in booking order, so that indexing the rows needs no random reads.

The store orders texts by hash. Looking them up in the order of the rows would touch another page for almost every row,
so the time per row and the resident memory would grow with the history.
"""

import mmap
from array import array
from collections.abc import Sequence
from itertools import accumulate, compress
from pathlib import Path

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import REFERENCE, TIMESTAMP, Words, as_words
from engine.storage.journal.texts import StoredTexts
from engine.storage.store import Store
from operations.history_import.spool import BatchFiles, read_sections


class RowTextSpool:
    """A temporary file with one encoded text per row, which is empty if the row has none."""

    def __init__(self, path: Path) -> None:
        self.path, self._offsets = path, array("q", [path.write_bytes(b"\0")])  # An empty file cannot be mapped.

    def add(self, values: Sequence[bytes]) -> None:
        """Append the texts of the next rows."""
        with self.path.open("ab") as file:
            file.write(b"".join(values))
        self._offsets.extend(accumulate(map(len, values), initial=self._offsets.pop()))

    def encode_section(self, numbers: npt.NDArray[np.int64]) -> bytes:
        """Return the texts of some rows as a section of `BatchFiles.row_texts`."""
        offsets = np.frombuffer(self._offsets, np.int64)
        ranges = zip(offsets[numbers].tolist(), offsets[numbers + 1].tolist(), strict=True)
        with self.path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            return msgspec.msgpack.encode([data[start:end] for start, end in ranges])


class BatchTexts(StoredTexts):
    """The texts of a store that holds one batch. Use it on one thread at a time."""

    def __init__(self, store: Store, batch: BatchFiles) -> None:
        super().__init__(store.environment, store.folder, store.keys)
        self._files = read_sections(batch.rows), read_sections(batch.row_texts)
        self._sections = zip(*self._files, strict=True)
        self._times_ns, self._values = np.empty(0, np.uint64), list[bytes]()
        self._keys = np.empty(0, np.uint64)
        self._next_section = next(self._sections, None)

    def close_batch(self) -> None:
        """Close the batch's files, which stay open if the last rows were never requested."""
        for file in self._files:
            file.close()

    def read_row_values(self, rows: Words) -> dict[int, bytes]:
        """Read from the batch while the rows ascend.

        A journal row belongs to the last booking up to its time, unless it completes a chain between groups.
        """
        times_ns, values = rows[:, TIMESTAMP], list[bytes]()
        while len(values) < len(rows):
            end = len(rows)
            if self._next_section is not None:
                end = int(times_ns.searchsorted(as_words(self._next_section[0])[0, TIMESTAMP]))
            indexes = self._times_ns.searchsorted(times_ns[len(values) : end], "right") - 1
            if (indexes < 0).any():
                return super().read_row_values(rows)
            part, start = rows[len(values) : end], len(values)
            values += map(self._values.__getitem__, indexes.tolist())
            if len(others := np.flatnonzero(self._keys[indexes] != part[:, REFERENCE])):
                stored = super().read_row_values(part[others])
                for number, index in enumerate(others.tolist()):
                    values[start + index] = stored.get(number, b"")
            if self._next_section is not None and end < len(rows):
                self._times_ns = as_words(self._next_section[0])[:, TIMESTAMP].copy()
                self._keys = as_words(self._next_section[0])[:, REFERENCE].copy()
                self._values = msgspec.msgpack.decode(self._next_section[1])
                self._next_section = next(self._sections, None)
        return dict(compress(enumerate(values), values))
