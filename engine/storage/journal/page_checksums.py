"""Stores per-page checksums of journal blocks, which let a lookup verify a row or two without hashing a whole block.

Blocks above `HASHED_BYTES_MAX` and all compact blocks (`compact_block`) have checksums. They are written to their own
database in the transaction that appends the block. Each is the xxh3-64 of the stored bytes on one LMDB page. Blocks
written by earlier releases may have none. A lookup hashes such a block if it has at most 64 KiB, and damage to a larger
block is detected only when that block is read in full.

The checksum of a compact block's first page has a different seed. An earlier release therefore finds a mismatch on any
lookup, decodes the header and stops at the unknown version.
"""

from collections.abc import Iterable
from itertools import islice
from typing import Final

import lmdb
import xxhash

from engine.storage.environment import delete_keys_before, open_optional_database
from engine.storage.jit import COPIED_BYTES_MAX
from engine.storage.journal.compact_block import COMPACT_VERSION_FLAG, is_compact

PAGE_CHECKSUMS_DATABASE: Final = b"page-sums"
PAGE_BYTES: Final = 4096
PAGE_HEADER_BYTES: Final = 16
"""Size of LMDB's page header, which precedes a large value on its first page."""
PAGE_CHECKSUM_BYTES: Final = 8
HASHED_BYTES_MAX: Final = 16 << 10
"""A full block up to this size gets no checksums, because its hash is about as cheap to verify."""
CACHED_CHECKSUM_BLOCKS_MAX: Final = 1 << 14
"""Maximum number of blocks whose page checksums are cached, which takes about 40 MB."""


class PageChecksums:
    """Stores and verifies the per-page checksums of one journal's blocks. Any thread may read."""

    def __init__(self, environment: lmdb.Environment) -> None:
        """Open the checksum database. A read-only store from an earlier release may not have one."""
        self._environment = environment
        self._database = open_optional_database(environment, PAGE_CHECKSUMS_DATABASE)
        self._cache: dict[bytes, tuple[bytes, bytearray]] = {}
        """For each journal block, by LMDB key: its page checksums, and a flag per page that says if it was verified."""

    def append(self, transaction: lmdb.Transaction, key: bytes, data: memoryview) -> None:
        """Write the page checksums of a block that is being appended in `transaction`."""
        later_pages = [
            data[offset : offset + PAGE_BYTES]
            for offset in range(PAGE_BYTES - PAGE_HEADER_BYTES, len(data), PAGE_BYTES)
        ]
        checksums = _checksum_first_page(data) + b"".join(map(xxhash.xxh3_64_digest, later_pages))
        transaction.put(key, checksums, db=self._database, append=True)

    def delete_before(self, transaction: lmdb.Transaction, key: bytes) -> None:
        """Delete the checksums of the blocks before `key`."""
        delete_keys_before(transaction.cursor(self._database), key)

    def list_keys_from(self, transaction: lmdb.Transaction, key: bytes, count: int) -> list[bytes]:
        """Return the keys of up to `count` large or compact blocks from `key` on."""
        cursor = transaction.cursor(self._database)
        return list(map(bytes, islice(cursor.iternext(values=False), count))) if cursor.set_range(key) else []

    def reset_verified_pages(self) -> None:
        """Forget which pages of journal blocks passed their checksums, so that each is verified again on its
        next read.
        """
        self._cache.clear()

    def was_checked(self, key: bytes) -> bool:
        """Return whether a recent read has checked pages of a block."""
        return key in self._cache

    def needs_hash_check(self, key: bytes, data: memoryview, pages: Iterable[int]) -> bool:
        """Return whether a block must be verified by its hash, because the checksums of `pages` fail or are missing.

        A large full block without checksums passes, because hashing it on every lookup would take too long.
        """
        if len(data) <= HASHED_BYTES_MAX and not is_compact(data):
            return True
        if (cache_entry := self._cache.get(key)) is None:
            if len(self._cache) >= CACHED_CHECKSUM_BLOCKS_MAX:
                self._cache.clear()
            checksums = self._read(key)
            cache_entry = self._cache[key] = checksums, bytearray(len(checksums) // PAGE_CHECKSUM_BYTES)
        checksums, is_verified = cache_entry
        if len(is_verified) != _count_pages(data) and (len(data) <= COPIED_BYTES_MAX or is_compact(data)):
            return True
        page_count, is_large = len(is_verified), len(data) > COPIED_BYTES_MAX
        for page in pages:
            if page < page_count and not is_verified[page]:
                end, offset = (page + 1) * PAGE_BYTES - PAGE_HEADER_BYTES, page * PAGE_CHECKSUM_BYTES
                checksum = xxhash.xxh3_64_digest(data[end - PAGE_BYTES : end]) if page else _checksum_first_page(data)
                if checksum != checksums[offset : offset + PAGE_CHECKSUM_BYTES]:
                    return True
                is_verified[page] = is_large  # A small block is verified on every read.
        return False

    def ignore_checksums(self, key: bytes, data: memoryview) -> None:
        """Stop using the page checksums of a large journal block.

        Call this if a checksum fails although the block's hash is correct, because the checksums must then be damaged.
        """
        if len(data) > COPIED_BYTES_MAX:
            self._cache[key] = b"", bytearray([True]) * _count_pages(data)

    def _read(self, key: bytes) -> bytes:
        if self._database is None:
            return b""
        with self._environment.begin(db=self._database) as transaction:
            return transaction.get(key) or b""


def page_of_offset(offset: int) -> int:
    """Return the number of the LMDB page, within a block, that holds the byte at `offset`."""
    return (PAGE_HEADER_BYTES + offset) // PAGE_BYTES


def _count_pages(data: memoryview) -> int:
    return page_of_offset(len(data) - 1) + 1


def _checksum_first_page(data: memoryview) -> bytes:
    seed = COMPACT_VERSION_FLAG if is_compact(data) else 0
    return xxhash.xxh3_64_digest(data[: PAGE_BYTES - PAGE_HEADER_BYTES], seed)
