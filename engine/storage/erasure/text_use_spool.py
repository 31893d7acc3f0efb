"""Sorts the uses of a batch's texts by key, so that the store can write each text together with its users.

An imported journal has all texts in the order of their keys, and then the rows. Recording each use with its row would
touch another page of the store for almost every row, so the time and the space per row would grow with the history.
"""

import os
from collections.abc import Iterable
from typing import IO, Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.erasure.text_uses import USE_WORDS, list_uses

_USE_BYTES: Final = 8 * USE_WORDS
_PREFIXES: Final = np.arange(257)


class TextUseSpool:
    """A temporary file of uses (`engine.storage.erasure.text_uses.list_uses`). Its methods raise `OSError`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offsets = list[npt.NDArray[np.int64]]()
        """For each added part: where the uses start whose keys have each first byte, and where the part ends."""

    def add(self, rows: Words) -> None:
        """Append the uses by journal rows, shape (n, 16)."""
        uses = list_uses([rows])
        order = (prefixes := uses.view(np.uint8)[:, 0]).argsort(kind="stable")
        self._offsets.append(self._file.tell() + _USE_BYTES * prefixes[order].searchsorted(_PREFIXES))
        self._file.write(uses[order].tobytes())
        self._file.flush()

    def read(self, keys: Iterable[bytes]) -> Words:
        """Return the uses whose keys start like these keys. This is fast only if the keys are close to each other."""
        key_words = np.frombuffer(b"".join(keys), np.uint64).reshape(-1, 2)
        if not len(prefixes := key_words.view(np.uint8)[:, 0]):
            return list_uses([])
        first, end = int(prefixes.min()), int(prefixes.max()) + 1
        parts = (os.pread(self._file.fileno(), part[end] - part[first], part[first]) for part in self._offsets)
        uses = np.frombuffer(b"".join(parts), np.uint64).reshape(-1, USE_WORDS)
        return uses[np.isin(uses[:, 0], key_words[:, 0])]
