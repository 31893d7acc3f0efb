"""Remembers where LMDB has mapped the verified journal blocks of medium size, so that reading their rows needs no loop
in Python.

A busy leader writes a block of 8 to 64 KiB per turn. A page of an account's history then has each row in another
block, and finding and checking those blocks one by one would cost several times as much as the rest of the read.

The address of such a block is fixed, because LMDB gives a value of more than half a page its own pages. Only a move to
cold storage frees them. A reader therefore uses an address only if its own transaction still has the block.
"""

import threading
from typing import Final, NamedTuple

import numpy as np

from engine.storage.journal import span_loops
from engine.storage.journal.compact_block import Indexes
from engine.storage.read_ahead import find_buffer_address

BLOCKS_MAX: Final = 1 << 14
"""The number of remembered blocks at which all are forgotten. Each takes 32 bytes."""


class LocatedRows(NamedTuple):
    """The verified blocks of some wanted rows."""

    table: Indexes
    """The blocks in the form of `row_reader.copy_located_rows`. Shape (b, 4)."""
    order: Indexes
    """The indexes of the positions that these blocks hold, and then those of the other positions, each ascending."""
    located_count: int
    """The number of positions that these blocks hold."""


class VerifiedBlocks:
    """The addresses of verified full blocks, in journal order. Any thread may use it."""

    def __init__(self, blocks_max: int = BLOCKS_MAX) -> None:
        self._entries, self._count, self._lock = np.empty((blocks_max, 4), np.int64), 0, threading.Lock()

    def __len__(self) -> int:
        """Return the number of remembered blocks."""
        return self._count

    def add(self, data: memoryview, first_position: int, end_position: int) -> None:
        """Remember a verified block, whose bytes must be on its own pages of LMDB's memory map."""
        with self._lock:
            count = self._count % len(self._entries)
            entry = first_position, end_position, find_buffer_address(data), len(data)
            self._count = span_loops.insert_block(self._entries, count, *entry)

    def locate(self, positions: Indexes, stored_position: int) -> LocatedRows:
        """Find the blocks of the ascending `positions`. The reader's transaction starts at `stored_position`."""
        table, order = np.empty((len(positions), 4), np.int64), np.empty(len(positions), np.int64)
        with self._lock:
            entries = self._entries[: self._count]
            block_count, count = span_loops.find_blocks(entries, stored_position, positions, table, order)
        return LocatedRows(table[:block_count], order, count)
