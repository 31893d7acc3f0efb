"""Computes the 32-bit hashes under which the search index lists the metadata pairs of transfers.

A sealed text carries these hashes, so that the index needs no key. It must not carry the XXH3 digest from which they
derive, because that digest can be inverted for a short pair. Under an opaque key, it carries random terms instead
(`engine.storage.erasure.pair_directory`).
"""

from collections.abc import Iterable
from typing import Final

import numpy as np
import xxhash

from engine.core.routing.id_tables import hash_ids
from engine.storage.views.index.entry_loops import U64Array
from engine.storage.views.index.search_index import HASH_MASK

METADATA_SALT: Final = 0x6D65746164617461


def digest_pairs(encoded_pairs: Iterable[bytes]) -> list[bytes]:
    """Return the 16-byte digest of each `key=value`."""
    return list(map(xxhash.xxh3_128_digest, encoded_pairs))


def hash_pairs(encoded_pairs: Iterable[bytes], seed: int) -> U64Array:
    """Return the term hash of each `key=value`. Pairs can collide, so the caller must check the matching rows."""
    return hash_pair_digests(digest_pairs(encoded_pairs), seed)


def build_short_digests(hashes: U64Array) -> list[bytes]:
    """Return *short digests*, which hold only the term hash: 12 zero bytes, and that hash in little-endian order."""
    short_digests: list[bytes] = np.column_stack((np.zeros_like(hashes), hashes)).view("V16").ravel().tolist()
    return short_digests


def hash_pair_digests(digests: Iterable[bytes], seed: int) -> U64Array:
    """Return the term hash for each digest, which may be short."""
    words = np.frombuffer(bytearray().join(digests), np.uint64).reshape(-1, 2)
    is_short = (words[:, 0] | words[:, 1] & ~HASH_MASK) == 0
    return np.where(is_short, words[:, 1], hash_ids(words, seed ^ METADATA_SALT) & HASH_MASK)
