"""Computes the digests of unlinked transfers without a Python object for each. They equal the digests of `plan`."""

import hashlib
import struct
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.digests import digest_all
from engine.core.cross_group.plan import (
    DIGEST_BYTES,
    DIGEST_PERSON,
    PLAN_VERSION,
    rows_as_requested,
)
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import Words, as_words

_COMPILED_HASH_ROWS_MIN: Final = 8
"""Below this number of transfers, hashing them one at a time is faster than the compiled loop."""
_EMPTY_HASH: Final = hashlib.blake2b(digest_size=DIGEST_BYTES, person=DIGEST_PERSON)
_HEAD_FIELD_COUNT: Final = 8
"""The number of 16-bit fields (header, groups and padding) that precede the transfer in an encoded one-leg
transaction.
"""
_HEAD: Final = struct.Struct("<HHH2xHH4x")
"""The layout of the bytes that precede the transfer in an encoded one-leg transaction.

They hold the version, the coordinator, the leg count and both groups.
"""


def batched_digests(
    rows: Words, sides: npt.NDArray[np.uint16], coordinators: npt.NDArray[np.uint16] | None = None
) -> npt.NDArray[np.uint8]:
    """Return the 16-byte hash that identifies each transfer and its groups as a one-leg transaction, shape (n, 16).

    `rows` has shape (n, 16) and is C-contiguous. `sides` has shape (n, 2) and holds the groups of both accounts.
    `coordinators` has shape (n,); if it is None, each credit account's group is the coordinator.
    """
    if len(rows) < _COMPILED_HASH_ROWS_MIN:
        plans = zip(sides.tolist(), (sides[:, 1] if coordinators is None else coordinators).tolist(), strict=True)
        packed_heads = (_HEAD.pack(PLAN_VERSION, coordinator, 1, *groups) for groups, coordinator in plans)
        return np.frombuffer(b"".join(map(_digest, packed_heads, rows, strict=True)), np.uint8).reshape(
            -1, DIGEST_BYTES
        )
    heads = np.zeros((len(rows), _HEAD_FIELD_COUNT), "<u2")
    heads[:, 0], heads[:, 2], heads[:, 4:6] = PLAN_VERSION, 1, sides
    heads[:, 1] = sides[:, 1] if coordinators is None else coordinators
    digests = np.empty((len(rows), 2), np.uint64)
    digest_all(heads.view(np.uint64), rows, digests)
    return digests.view(np.uint8)


def compute_stored_digests(rows: Words, sides: npt.NDArray[np.uint16]) -> Words:
    """Return the digests, shape (n, 2), of plain posts that runs stored without one, given their journal rows."""
    return batched_digests(as_words(rows_as_requested(rows)), sides).view(np.uint64)


def with_digests(record: StepRecord) -> StepRecord:
    """Return steps that were decoded from a journal block, with their digests even if the block stores none."""
    if record.stores_digests:
        return record
    steps = record.steps.copy()
    steps["digest"] = compute_stored_digests(record.rows, record.sides).view("V16").reshape(-1)
    return record._replace(steps=steps)


def _digest(head: bytes, row: npt.NDArray[np.uint64]) -> bytes:
    hasher = _EMPTY_HASH.copy()  # Copying is a third faster than initializing a new hash.
    hasher.update(head)
    hasher.update(row.data)
    return hasher.digest()
