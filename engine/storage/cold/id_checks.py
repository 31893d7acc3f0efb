"""Computes id checks, the four bytes per dropped journal row that show which ids the row certainly does not have.

An id check is a second hash of the row's id, independent of the id index's fingerprint. It lets a replica dismiss a
fingerprint collision without fetching the row (`engine.storage.cold.id_matches`).
"""

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from engine.core.id_tables import hash_ids
from engine.core.records import ID, Words
from engine.storage.cold.chunks import UnpackedChunk
from engine.storage.journal.block import view_block_rows

CHECKS_PER_VALUE: Final = 4088
"""This many checks fill 16 KiB together with their position, their checksum and LMDB's page header."""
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

    def split(self) -> Iterator["IdChecks"]:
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


def compute_chunk_checks(chunk: UnpackedChunk) -> npt.NDArray[np.uint32]:
    """Return the id check of each row of a chunk."""
    rows = map(view_block_rows, chunk.blocks, chunk.headers)
    return compute_id_checks(np.concatenate([block_rows[:, ID : ID + 2] for block_rows in rows]))
