"""Encrypts and decrypts the descriptions and metadata of transfers, each logged copy with a leaf of its own.

A leader takes consecutive leaves of a key tree from a random start, so neighboring texts share the nodes that a
destruction leaves behind. A leaf encrypts only one text, so its SHAKE128 output serves as a stream cipher. The
journal's hashes authenticate the result. A text of the kind SEALED_TRANSFER (`engine.core.formats.texts`) has this
layout::

    offset  size    field
    0       1       `TextKind.SEALED_TRANSFER`
    1       16      the transfer's reference, which a redaction keeps
    17      8       the id of the key tree
    25      8       the leaf, little-endian
    33      1       the kind of the encrypted text
    34      1       the number of metadata pairs
    35      16 * n  the short digest of each pair (`engine.storage.views.index.pair_hashes`), which under an opaque key
                    holds a random term (`engine.storage.erasure.pair_directory`)
                    the description and the metadata, padded to a multiple of 16 bytes and encrypted
            0 or 8  only in a store: the hash of the text's first user (`engine.storage.erasure.text_uses`)
"""

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import shake_128
from itertools import chain, count, islice
from operator import itemgetter
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import ID_BYTES
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.texts import (
    FIRST_METADATA_KIND,
    TextKind,
    encode_description,
    extract_encoded_pairs,
    extract_reference,
    is_opaque_key,
)
from engine.storage.erasure.key_ring import KeyRing
from engine.storage.erasure.key_tree import TREE_ID_BYTES, KeyTree, has_leaf_between
from engine.storage.erasure.pair_directory import DecryptedPairs, StoredItem, TermSecret
from engine.storage.erasure.sealing import NoKey
from engine.storage.views.index.pair_hashes import build_short_digests, digest_pairs, hash_pair_digests
from engine.storage.views.index.search_index import HASH_MASK

SEALED_TRANSFER_KIND: Final = int(TextKind.SEALED_TRANSFER)
COPY: Final = slice(17, 33)
"""The bytes of a sealed text that name its tree and its leaf."""
COPY_TREE: Final = slice(COPY.start, COPY.start + TREE_ID_BYTES)
COPY_DTYPE: Final = np.dtype([("tree", f"V{TREE_ID_BYTES}"), ("leaf", "<u8")])
ERASED_TEXT: Final = bytes((SEALED_TRANSFER_KIND,)) + bytes(34)
"""A sealed text without contents."""
LEAVES_PER_RANGE: Final = 1 << 20
LEAVES_PER_DERIVATION: Final = 1 << 11
USER_BYTES: Final = 8
_KIND, _PAIR_COUNT, _DIGESTS = 33, 34, 35
_DESCRIPTION: Final = int(TextKind.DESCRIPTION)
_DESCRIPTION_OUTLINE: Final = bytes((_DESCRIPTION, 0))
_PREFIX: Final = ERASED_TEXT[:1]
_PADDINGS: Final = tuple(b"\xff" * (-size % 16) for size in range(16))
"""UTF-8 never contains this byte."""


class TextSealer:
    """Encrypts each text with an unused key of one key tree. Use it on one thread."""

    def __init__(self, tree: KeyTree, first_leaf: int | None = None) -> None:
        """Without `first_leaf`, each range of leaves starts at a random place among the 2^64 leaves."""
        starts = iter(_choose_range, None) if first_leaf is None else count(first_leaf, LEAVES_PER_RANGE)
        self.tree_id, self._starts, self._secret = tree.id, list[int](), TermSecret()
        self._leaves = chain.from_iterable(_generate_leaves(tree, self._remember(starts)))

    def _remember(self, starts: Iterable[int]) -> Iterator[int]:
        for start in starts:
            self._starts.append(start)
            yield start

    def has_erased_text(self, tree: KeyTree) -> bool:
        """Return whether a later state of the tree has lost one of this sealer's leaves, which must end its use."""
        starts = np.array(self._starts, np.uint64)
        return has_leaf_between(tree.erased_leaves, starts, starts + np.uint64(LEAVES_PER_RANGE - 1))

    def seal(self, texts: Sequence[tuple[bytes, bytes]], hash_seed: int) -> list[tuple[bytes, bytes]]:
        """Return keys with their encoded texts, of which the descriptions and metadata of transfers are sealed.

        `hash_seed` is the cluster's setting.
        """
        pair_lists = [(key, extract_encoded_pairs(value)) for key, value in texts if value[0] == FIRST_METADATA_KIND]
        digests = iter(self._shorten_digests(pair_lists, hash_seed) if pair_lists else ())
        return [
            (
                key,
                _seal(value, *next(self._leaves), digests)
                if _DESCRIPTION <= value[0] <= FIRST_METADATA_KIND
                else value,
            )
            for key, value in texts
        ]

    def _shorten_digests(self, pair_lists: Sequence[tuple[bytes, list[bytes]]], hash_seed: int) -> list[bytes]:
        """Return the short digest of each pair. A key that is a hash may get several copies, whose terms must agree."""
        digests = digest_pairs(chain.from_iterable(pairs for _, pairs in pair_lists))
        is_opaque = np.repeat([is_opaque_key(key) for key, _ in pair_lists], [len(pairs) for _, pairs in pair_lists])
        terms = self._secret.derive_terms(digests) & HASH_MASK
        return build_short_digests(
            terms if is_opaque.all() else np.where(is_opaque, terms, hash_pair_digests(digests, hash_seed))
        )


def decrypt_pairs(items: Sequence[StoredItem], ring: KeyRing) -> DecryptedPairs:
    """Return 32 bits of the digest and of the term of each readable pair that is stored under an opaque key."""
    values = {
        index: value
        for index, (key, value) in enumerate(items)
        if len(key) == ID_BYTES and is_opaque_key(key) and value[0] == SEALED_TRANSFER_KIND and value[_PAIR_COUNT]
    }
    opened, failures = open_transfer_texts(values, ring)
    indexes = [index for index in opened if index not in failures]
    pairs = [pair for index in indexes for pair in extract_encoded_pairs(opened[index])]
    terms = b"".join([values[index][_DIGESTS : _DIGESTS + 16 * values[index][_PAIR_COUNT]] for index in indexes])
    return DecryptedPairs(
        shorten_for_directory(pairs), np.frombuffer(terms, np.uint32)[3::4], NoKey.MISSING not in failures.values()
    )


def shorten_for_directory(encoded_pairs: Iterable[bytes]) -> npt.NDArray[np.uint32]:
    """Return the hash under which the directory lists each `key=value`."""
    return np.frombuffer(b"".join(digest_pairs(encoded_pairs)), np.uint32)[::4]


def needs_sealing(value: bytes) -> bool:
    """Return whether an encoded text is a plain description or plain metadata that a transfer can have."""
    return _DESCRIPTION <= value[0] <= FIRST_METADATA_KIND


def split_first_user(value: bytes) -> tuple[bytes, bytes]:
    """Return a stored text as it was logged, and the hash that the store has appended to it, which may be empty."""
    end = len(value) - ((len(value) - _DIGESTS) % 16 if value[0] == SEALED_TRANSFER_KIND else 0)
    return value[:end], value[end:]


def list_pair_digests(value: bytes) -> list[bytes]:
    """Return the 16-byte digest of each metadata pair in a transfer's text, which may be sealed."""
    if value[0] == SEALED_TRANSFER_KIND:
        return [value[start : start + 16] for start in range(_DIGESTS, _DIGESTS + 16 * value[_PAIR_COUNT], 16)]
    return digest_pairs(extract_encoded_pairs(value)) if value[0] == FIRST_METADATA_KIND else []


def open_transfer_texts[K](values: Mapping[K, bytes], ring: KeyRing) -> tuple[dict[K, bytes], dict[K, NoKey]]:
    """Do the work of `engine.storage.erasure.sealing.open_texts` for the texts of the kind SEALED_TRANSFER."""
    by_tree = defaultdict[bytes, list[K]](list)
    for key, value in values.items():
        if value[0] == SEALED_TRANSFER_KIND:
            by_tree[value[COPY_TREE]].append(key)
    opened, failures = dict[K, bytes](), dict[K, NoKey]()
    for tree_id, keys in by_tree.items():
        tree, leaves = ring.trees.get(tree_id), [values[key][COPY][TREE_ID_BYTES:] for key in keys]
        leaf_keys = {} if tree is None else tree.derive_leaf_keys(leaves)
        for key, leaf in zip(keys, leaves, strict=True):
            value, _ = split_first_user(values[key])
            if (leaf_key := leaf_keys.get(leaf)) is None:
                failures[key] = reason = NoKey.MISSING if tree is None and value[_KIND] else NoKey.DESTROYED
                opened[key] = encode_description(extract_reference(value), reason.value)
                continue
            text = _apply_cipher(value[_DIGESTS + 16 * value[_PAIR_COUNT] :], leaf_key).rstrip(b"\xff")
            reference = b"" if value[_KIND] == _DESCRIPTION else value[1 : 1 + ID_BYTES]
            opened[key] = value[_KIND:_PAIR_COUNT] + reference + text
    return opened, failures


def _seal(value: bytes, copy: bytes, leaf_key: bytes, digests: Iterator[bytes]) -> bytes:
    """Seal one text, and take the short digests of its pairs from `digests`."""
    if value[0] == _DESCRIPTION:
        reference, text, outline = NO_ID, value[1:], _DESCRIPTION_OUTLINE
    else:
        reference, text = value[1:17], value[17:]
        pair_count = text.count(0)
        outline = b"".join((bytes((value[0], pair_count)), *islice(digests, pair_count)))
    return b"".join((_PREFIX, reference, copy, outline, _apply_cipher(text + _PADDINGS[len(text) % 16], leaf_key)))


def _apply_cipher(data: bytes, leaf_key: bytes) -> bytes:
    return (int.from_bytes(data) ^ int.from_bytes(shake_128(leaf_key).digest(len(data)))).to_bytes(len(data))


def _choose_range() -> int:
    return int.from_bytes(os.urandom(8)) // LEAVES_PER_RANGE * LEAVES_PER_RANGE


def _generate_leaves(tree: KeyTree, starts: Iterable[int]) -> Iterator[Iterable[tuple[bytes, bytes]]]:
    """Yield the bytes `COPY` and the key of each leaf in the ranges that begin at `starts`, for many leaves at a
    time."""
    copies = np.zeros(LEAVES_PER_DERIVATION, COPY_DTYPE)
    copies["tree"] = tree.id
    for start in starts:
        for first in range(start, start + LEAVES_PER_RANGE, LEAVES_PER_DERIVATION):
            copies["leaf"] = np.uint64(first) + np.arange(LEAVES_PER_DERIVATION, dtype=np.uint64)
            yield filter(itemgetter(1), zip(copies.view("V16").tolist(), tree.derive(copies["leaf"]), strict=True))  # type: ignore[arg-type]
