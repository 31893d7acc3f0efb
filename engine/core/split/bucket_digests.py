"""Digests of a group's buckets, with which a router finds missing and outdated buckets without listing all of them.

Each split account belongs to one of `SECTIONS` *sections*. A section's digest is the sum of each bucket's id hash times
its version. Two groups have the same digest if they have the same buckets in that section, with the same versions.
"""

from collections.abc import Collection
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.core.routing.id_tables import hash_ids

SECTIONS: Final = 256
_SECTION_SHIFT: Final = np.uint64(56)


def hash_buckets(ids: Words, seed: int) -> npt.NDArray[np.uint64]:
    """Return an odd hash of each account id, given as shape (n, 2), so that each new version changes a digest."""
    return hash_ids(np.ascontiguousarray(ids), seed) | np.uint64(1)


def find_sections(hashes: npt.NDArray[np.uint64]) -> npt.NDArray[np.intp]:
    """Return the section of each bucket."""
    return (hashes >> _SECTION_SHIFT).astype(np.intp)


def compute_digests(hashes: npt.NDArray[np.uint64], versions: npt.NDArray[np.uint64]) -> bytes:
    """Return the digests of all sections, as little-endian u64."""
    digests = np.zeros(SECTIONS, np.uint64)
    np.add.at(digests, find_sections(hashes), hashes * versions)
    return digests.tobytes()


def find_differing_sections(digests_of_groups: Collection[bytes]) -> bytes:
    """Return the sections in which the groups differ, one per byte."""
    digests = np.frombuffer(b"".join(digests_of_groups), np.uint64).reshape(-1, SECTIONS)
    return np.flatnonzero((digests != digests[0]).any(axis=0)).astype(np.uint8).tobytes()
