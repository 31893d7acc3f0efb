"""Keeps a table that may exceed the memory in scratch files, so that its partitions can be processed one at a time."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

BUFFERED_ENTRIES_MAX: Final = 1 << 19


class SpilledTable:
    """A structured array in partitions, each of which keeps the order in which its entries were added."""

    def __init__(self, folder: Path, dtype: np.dtype[np.void]) -> None:
        """Create an empty table in a new folder, which the caller must remove. All methods raise `OSError`."""
        folder.mkdir()
        self._folder, self._dtype = folder, dtype
        self._entries, self._partitions, self._buffered_count = list[bytes](), list[npt.NDArray[np.int64]](), 0

    def add(self, entries: npt.NDArray[np.void], partitions: npt.ArrayLike) -> None:
        """Append entries, given the number of each entry's partition or one number for all."""
        self._entries.append(entries.tobytes())
        self._partitions.append(np.broadcast_to(np.asarray(partitions, np.int64), len(entries)))
        self._buffered_count += len(entries)
        if self._buffered_count >= BUFFERED_ENTRIES_MAX:
            self._flush()

    def __iter__(self) -> Iterator[npt.NDArray[np.void]]:
        """Yield the entries of each partition that has any."""
        self._flush()
        return (np.fromfile(path, self._dtype) for path in sorted(self._folder.iterdir()))

    def _flush(self) -> None:
        if self._buffered_count:
            partitions = np.concatenate(self._partitions)
            order = partitions.argsort(kind="stable")
            entries = np.frombuffer(b"".join(self._entries), f"V{self._dtype.itemsize}")[order]
            numbers, starts = np.unique(partitions[order], return_index=True)
            for number, piece in zip(numbers.tolist(), np.split(entries, starts[1:]), strict=True):
                with (self._folder / str(number)).open("ab") as file:
                    file.write(piece.data)
        self._entries, self._partitions, self._buffered_count = [], [], 0
