"""Keeps the imported transfers that other rows reverse, because the ledger rules need a reversal's original."""

from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch_io import PreloadedRows, build_empty_preload, build_local_fields
from engine.core.formats.records import (
    AMOUNT,
    FOLLOWED,
    ID,
    RECORD_WORDS,
    Flag,
    Kind,
    Words,
    as_records,
    copy_word_pairs,
)
from engine.core.outcomes import Outcome

_ORIGINAL: Final = np.dtype([("row", "<u8", RECORD_WORDS), ("position", "<u8"), ("reversed", "<u8", 2)])
"""A journal row and the total reversed so far. The position is 0 until the row is applied."""


def list_reversed_ids(rows: Words) -> bytes:
    """Return the concatenated ids of the originals that rows of shape (n, 16) name."""
    return rows[as_records(rows)["kind"] == Kind.REVERSE, FOLLOWED : FOLLOWED + 2].tobytes()


class OriginalTable:
    """The originals of all reversals in an import. Their ids are in memory, and their rows are in a temporary file."""

    def __init__(self, reversed_ids: bytearray, path: Path) -> None:
        self._ids = np.unique(np.frombuffer(reversed_ids, "S16"))
        with path.open("wb") as file:  # A sparse file would crash the process if the disk filled up later.
            file.writelines(bytes(_ORIGINAL.itemsize) for _ in range(len(self._ids) + 1))
        self._originals = np.asarray(np.memmap(path, _ORIGINAL, "r+"))
        path.unlink()

    def preload(self, requests: Words) -> PreloadedRows:
        """Return the applied originals of requests with new ids, shape (n, 16)."""
        reversals, indexes = self._find(requests, FOLLOWED)
        is_applied = self._originals["position"][indexes] != 0
        indexes, numbers = np.unique(indexes[is_applied], return_inverse=True)
        originals, original_row = self._originals[indexes], np.full(len(requests), -1)
        original_row[reversals[is_applied]] = numbers
        return PreloadedRows(
            build_empty_preload(len(requests)).id_row,
            original_row,
            originals["row"].copy(),
            originals["position"].copy(),
            originals["row"][:, AMOUNT : AMOUNT + 2].copy(),
            np.ones(len(originals), np.bool_),
            np.zeros(len(originals), np.uint8),
            originals["reversed"].copy(),
            *build_local_fields(len(originals), 0),
        )

    def record(self, rows: Words, first_position: int) -> None:
        """Store the originals among new journal rows, shape (n, 16), and add the reversals to their totals."""
        if not len(self._ids):
            return
        posted = np.flatnonzero(as_records(rows)["outcome"] == Outcome.POSTED)
        rows, totals = rows[posted], self._originals["reversed"]
        originals, indexes = self._find(rows, ID)
        self._originals["row"][indexes] = rows[originals]
        self._originals["position"][indexes] = first_position + posted[originals]
        reversals, indexes = self._find(rows, FOLLOWED)
        for index, (low, high) in zip(indexes.tolist(), rows[reversals, AMOUNT : AMOUNT + 2].tolist(), strict=True):
            carry, totals[index, 0] = divmod(totals.item(index, 0) + low, 1 << 64)
            totals[index, 1] += high + carry

    def find_reversed_legs(self, rows: Words) -> npt.NDArray[np.int64]:
        """Return the indexes of the recorded rows, shape (n, 16), that reverse a leg of a chain."""
        reversals, indexes = self._find(rows, FOLLOWED)
        originals = as_records(self._originals["row"][indexes].copy())
        return reversals[np.flatnonzero((originals["flags"] & Flag.LINKED != 0) | (originals["leg"] != 0))]

    def _find(self, rows: Words, word: int) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
        """Return the indexes of the rows that have an original's id at `word`, and the indexes of those originals."""
        ids = copy_word_pairs(rows, word).view("S16").ravel()
        indexes = self._ids.searchsorted(ids)
        matches = np.flatnonzero(self._ids.searchsorted(ids, "right") > indexes)
        return matches, indexes[matches]
