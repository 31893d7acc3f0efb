"""Computes id checks, the four bytes per dropped journal row that show which ids the row certainly does not have.

An id check is a second hash of the row's id, independent of the id index's fingerprint. It lets a replica dismiss a
fingerprint collision without fetching the row (`engine.storage.cold.id_matches`).

The id index lists a COMMIT, HOLD or RELEASE step under its transaction's id. The first row of such a step therefore has
an *end check* instead, which is the complement of that id's check. A replica can thus tell the end of a transaction
from a leg of another chain that reused the transaction's id.
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import ID, Words
from engine.core.routing.id_tables import hash_ids
from engine.storage.cold.chunks import UnpackedChunk
from engine.storage.ids.index import read_later_steps
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import IS_LATER_STEP, read_row_steps

CHECKS_PER_VALUE: Final = 1016
"""This many checks fill one page of 4 KiB together with their position, their checksum and LMDB's page header.

Such a value fits in any gap of the store's file, so the checks keep LMDB's free list short.
"""
_SEED: Final = 0x6964_2063_6865_636B
"""Stored checks depend on this seed. It may be public, because a crafted collision must match the secret seed too."""
_CHECK_DTYPE: Final = np.dtype("<u4")
_POSITION: Final = struct.Struct(">Q")


class IdChecks(NamedTuple):
    """The id checks of consecutive journal rows."""

    first_position: int
    values: npt.NDArray[np.uint32]

    @property
    def end_position(self) -> int:
        """The position after the last row."""
        return self.first_position + len(self.values)

    def split(self) -> Iterator[IdChecks]:
        """Yield the pieces that are stored as one value each."""
        for offset in range(0, len(self.values), CHECKS_PER_VALUE):
            yield IdChecks(self.first_position + offset, self.values[offset : offset + CHECKS_PER_VALUE])

    def encode(self) -> bytes:
        """Return the stored form, which repeats the position so that a damaged key cannot shift the checks."""
        return _POSITION.pack(self.first_position) + self.values.tobytes()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        """Decode the stored form."""
        return cls(_POSITION.unpack_from(data)[0], np.frombuffer(data, _CHECK_DTYPE, offset=_POSITION.size))


def compute_id_checks(ids: Words) -> npt.NDArray[np.uint32]:
    """Return the check of each id. `ids` has shape (n, 2)."""
    return hash_ids(ids, _SEED).astype(_CHECK_DTYPE)


def compute_end_checks(transaction_ids: Words) -> npt.NDArray[np.uint32]:
    """Return the check of a step that ends each transaction. `transaction_ids` has shape (n, 2)."""
    return ~compute_id_checks(transaction_ids)


def compute_block_checks(block: Block) -> npt.NDArray[np.uint32]:
    """Return the check of each row of a block."""
    checks = compute_id_checks(block.rows[:, ID : ID + 2])
    if (ends := read_later_steps(block)) is not None:
        checks[ends.positions - np.uint64(block.header.first_position)] = compute_end_checks(ends.transaction_ids)
    return checks


def compute_chunk_checks(chunk: UnpackedChunk) -> npt.NDArray[np.uint32]:
    """Return the check of each row of a chunk. Only blocks that end a transaction are decoded, because that is slow."""
    rows, block_ends = chunk.span.rows, chunk.span.row_starts[1:]
    checks, ending_rows = compute_id_checks(rows[:, ID : ID + 2]), np.flatnonzero(IS_LATER_STEP[read_row_steps(rows)])
    for index in np.unique(block_ends.searchsorted(ending_rows, side="right")).tolist():
        block = chunk.span.block(index)
        checks[block_ends[index] - len(block.rows) : block_ends[index]] = compute_block_checks(block)
    return checks
