"""Keeps LMDB's free list short by filling the gaps that are too small for journal blocks.

LMDB stores a large value on consecutive pages. Merges of the id index free such ranges, a journal block takes most of
a range, and the remainder is too small for the next block. Under bulk load, those gaps would accumulate permanently.
Every save of a large block searches all of them before it extends the file, in time that is quadratic in their number.

If the file has grown although many pages are free, the next save therefore stores some one-page values that nothing
reads. LMDB puts them on the lowest free pages, which are the gaps that the blocks have passed over. For example, a
block of 257 pages leaves 43 pages of a range of 300, and 43 such values later take that gap off the free list.

A padding value has the key of the last block of its save, followed by a counter. It is deleted when that block is
dropped, so that the space of cold history becomes contiguous again.
"""

import struct
from typing import Final

import lmdb

from engine.storage.environment import delete_keys_before, open_optional_database
from engine.storage.journal.page_checksums import PAGE_HEADER_BYTES
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.saved_blocks import KEY

PADDING_DATABASE: Final = b"padding"
FREE_PAGES_MAX: Final = 8192
"""Number of free pages that are never padded. Merges need that room, and LMDB searches so few pages quickly."""
GROWTH_PER_PADDED_PAGE: Final = 8
"""A save pads at most one page per this many pages by which the file has grown.

This bounds the waste if the free pages are not gaps. A checkpoint may need them later, or a reader may still hold them.
"""
PADDED_PAGES_PER_SAVE_MAX: Final = 1024
_DATABASE_RECORD: Final = struct.Struct("=8x3Q16x")
"""LMDB's description of a named database, with its numbers of branch, leaf and overflow pages."""


class GapPadding:
    """Writes and deletes the padding of one store. Use it only on the thread that holds the write transaction."""

    def __init__(self, environment: lmdb.Environment) -> None:
        """Open the padding database. A read-only store may not have one."""
        self._environment, self._database = environment, open_optional_database(environment, PADDING_DATABASE)
        self._value = bytes(environment.stat()["psize"] - PAGE_HEADER_BYTES)
        self._file_pages = _count_file_pages(environment)

    def fill(self, transaction: lmdb.Transaction, last_block: PackedBlock) -> None:
        """Pad some gaps if that is due. Call this last in a save, so that real data gets the free pages first."""
        previous_pages, self._file_pages = self._file_pages, _count_file_pages(self._environment)
        pages_max = min((self._file_pages - previous_pages) // GROWTH_PER_PADDED_PAGE, PADDED_PAGES_PER_SAVE_MAX)
        if not pages_max:
            return
        block_key = KEY.pack(last_block.first_position, last_block.log_index)
        for counter in range(min(pages_max, count_free_pages(self._environment, transaction) - FREE_PAGES_MAX)):
            transaction.put(block_key + counter.to_bytes(4, "big"), self._value, db=self._database, append=True)

    def delete_before(self, transaction: lmdb.Transaction, block_key: bytes) -> None:
        """Delete the padding that was saved with the blocks before `block_key`."""
        delete_keys_before(transaction.cursor(self._database), block_key)


def count_free_pages(environment: lmdb.Environment, transaction: lmdb.Transaction) -> int:
    """Return the number of pages that no named database used at the last commit.

    LMDB's binding cannot read the free list. The result therefore includes the few pages of LMDB's own bookkeeping.
    """
    used_pages = sum(sum(_DATABASE_RECORD.unpack(record)) for record in transaction.cursor().iternext(keys=False))
    return _count_file_pages(environment) - used_pages


def _count_file_pages(environment: lmdb.Environment) -> int:
    return environment.info()["last_pgno"] + 1
