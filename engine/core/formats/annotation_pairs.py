"""The stored forms of an annotation's pair or removed key, and the facts that rules can read from either form.

A *plain* pair is `key=value` in UTF-8, and a plain removed key has no `=`. From format level 12 on, leaders log both
*sealed* (`engine.storage.erasure.annotation_sealing`), in this layout::

    offset  size  field
    0       1     0xFF, which UTF-8 never contains
    1       16    the digest of the key, which from format level 13 on may be any value that the transfer's other pairs
                  with that key have too (`engine.storage.erasure.annotation_sealing.KeyDigests`)
    17      16    for the search index: the digest of the whole plain form, or from format level 13 on 8 zeros and a
                  random term (`engine.storage.erasure.pair_directory`)
    33      2     the size of the plain form, big-endian
    35      8     the id of the key tree
    43      8     the leaf, little-endian
    51            the encrypted plain form

This format is stored, and it decides outcomes: never change it.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import xxhash

LEAF_ADDRESS: Final = slice(35, 51)
"""The bytes of a sealed pair that name its tree and its leaf."""
TERM_PREFIX: Final = bytes(8)
"""The start of a digest for the index that holds a random term."""
_MARK: Final = b"\xff"
_KEY_DIGEST, _PAIR_DIGEST, _SIZE = slice(1, 17), slice(17, 33), slice(33, 35)


def is_sealed(pair: bytes) -> bool:
    """Return whether a stored pair or removed key is encrypted."""
    return pair.startswith(_MARK)


def build_sealed_pair(
    plain_pair: bytes, leaf_address: bytes, ciphertext: bytes, key_digest: bytes, index_digest: bytes
) -> bytes:
    """Return the sealed form of a pair or a removed key."""
    size = len(plain_pair).to_bytes(2, "big")
    return b"".join((_MARK, key_digest, index_digest, size, leaf_address, ciphertext))


def digest_key(pair: bytes) -> bytes:
    """Return the digest by which the rules recognize the key of a stored pair or removed key."""
    return pair[_KEY_DIGEST] if is_sealed(pair) else _digest(pair.partition(b"=")[0])


def count_text_bytes(pair: bytes) -> int:
    """Return the size of a stored pair's key and value."""
    return (int.from_bytes(pair[_SIZE], "big") if is_sealed(pair) else len(pair)) - len(b"=")


def digest_for_index(pair: bytes) -> bytes:
    """Return the digest under which the search index lists a stored pair."""
    return pair[_PAIR_DIGEST] if is_sealed(pair) else xxhash.xxh3_128_digest(pair)


def has_random_term(pair: bytes) -> bool:
    """Return whether a stored pair or removed key was sealed at format level 13 or later."""
    return is_sealed(pair) and pair[_PAIR_DIGEST].startswith(TERM_PREFIX)


def list_index_digests(plain_pair: bytes) -> tuple[bytes, bytes]:
    """Return `digest_for_index` of a plain pair, and of its sealed form before format level 13."""
    return digest_for_index(plain_pair), _digest(plain_pair)


def list_leaf_addresses(pairs: Iterable[bytes]) -> list[bytes]:
    """Return the distinct trees and leaves that encrypt some stored pairs, in ascending order."""
    return sorted({pair[LEAF_ADDRESS] for pair in pairs if is_sealed(pair)})


def _digest(text: bytes) -> bytes:
    return blake2b(text, digest_size=16).digest()
