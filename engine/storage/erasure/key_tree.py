"""A tree of keys that derives many keys from one secret, and from which single keys can be removed.

This is the puncturable pseudorandom function of Goldreich, Goldwasser and Micali. Each node of a binary tree of depth
64 has a 16-byte key, from which its two children follow by a one-way function. An account has the leaf that a hash of
its id selects, and a transfer's text has a leaf that its leader has chosen. A new tree stores only its root. To remove
a leaf, the tree replaces the stored node above that leaf with the siblings of the path between them, so every other
leaf keeps its key.

The one-way function is fixed-key AES in the Matyas-Meyer-Oseas construction, because one call then serves all leaves
of a request. The derivation is a stored format: never change it.
"""

import os
from collections.abc import Callable, Collection, Sequence
from hashlib import blake2b, sha256
from typing import Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.erasure.paged_rows import Leaves, PagedRows, Rows

TREE_ID_BYTES: Final = 8
NODE_KEY_BYTES: Final = 16
DEPTH: Final = 64
CACHED_KEYS_MAX: Final = 1 << 16
NODE_DTYPE: Final = np.dtype([("first_leaf", "<u8"), ("depth", "u1"), ("key", "<u8", 2)])
LEAF_MASKS: Final = np.array([(1 << DEPTH - depth) - 1 for depth in range(DEPTH + 1)], np.uint64)
"""For each depth, the bits in which the leaves below one node differ."""
_BIT_SHIFTS: Final = np.arange(DEPTH, dtype=np.uint64)[::-1, None]
NO_LEAVES: Final = np.empty(0, np.uint64)
NO_NODES: Final = np.empty(0, NODE_DTYPE)
ACCOUNT_ID_DTYPE: Final = np.dtype("S16")
"""Sorts account ids. Convert them to `bytes` through the type `V16`, which keeps their trailing zeros."""
NO_ACCOUNTS: Final = np.empty(0, ACCOUNT_ID_DTYPE)
_PUBLIC_AES_KEY: Final = b"posting-engine 1"

type AccountIds = npt.NDArray[np.bytes_]


class Removal(NamedTuple):
    """The difference between a tree and the tree from which `KeyTree.without` has made it."""

    accounts: AccountIds = NO_ACCOUNTS
    leaves: Leaves = NO_LEAVES
    dropped: Leaves = NO_LEAVES
    """The first leaf of each node that was replaced."""
    added: Rows = NO_NODES


class KeyTree:
    """An immutable tree of keys. Any thread may use it."""

    def __init__(
        self, id: bytes, nodes: Rows | PagedRows, erased: AccountIds = NO_ACCOUNTS, erased_leaves: Leaves = NO_LEAVES
    ) -> None:
        """`nodes` has the `NODE_DTYPE`. `erased` has the accounts whose keys were removed. All arrays are sorted.

        A tree without nodes only describes removals, for `KeyRing.merge`.
        """
        self.id, self.erased, self.erased_leaves = id, erased, erased_leaves
        self._nodes = nodes if isinstance(nodes, PagedRows) else PagedRows.divide(nodes)
        self._cached_keys, self.last_removal = dict[bytes, bytes](), Removal()

    @property
    def has_nodes(self) -> bool:
        """Whether the tree holds any key."""
        return bool(self._nodes.pages)

    @property
    def nodes(self) -> Rows:
        """A sorted copy of all nodes."""
        return np.frombuffer(b"".join(page.tobytes() for page in self._nodes.pages), NODE_DTYPE)

    @classmethod
    def generate(cls) -> Self:
        """Return a tree with a random id and a random root."""
        root = np.zeros(1, NODE_DTYPE)
        root["key"] = np.frombuffer(os.urandom(NODE_KEY_BYTES), "<u8")
        return cls(os.urandom(TREE_ID_BYTES), root)

    def derive_keys(self, accounts: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the 32-byte key of each account by its id. An account whose key was removed is omitted."""
        keys = self._derive_cached(accounts, self.locate)
        return {account: sha256(key + account).digest() for account, key in keys.items()}

    def derive_leaf_keys(self, leaves: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the key of each leaf that was not removed, by its 8 little-endian bytes."""
        return self._derive_cached(leaves, lambda missing: np.frombuffer(b"".join(missing), "<u8"))

    def derive(self, leaves: npt.NDArray[np.uint64]) -> list[bytes | None]:
        """Return the 16-byte key of each leaf, or None if it was removed. There must be at least one leaf."""
        nodes = self._nodes.find(leaves)
        depths, encrypt = nodes["depth"], _create_cipher()
        has_key, deepest = leaves & ~LEAF_MASKS[depths] == nodes["first_leaf"], int(depths.max())
        # Neighboring leaves share most of their path, so only the first leaf walks the levels that all of them share.
        fork = DEPTH - int(np.bitwise_or.reduce(leaves ^ leaves[0])).bit_length()
        if deepest <= fork and (depths == deepest).all():
            shared_key = _descend(nodes["key"][:1], leaves[:1], depths[:1], range(deepest, fork), encrypt)
            keys = _descend(shared_key.repeat(len(leaves), 0), leaves, depths, range(fork, DEPTH), encrypt)
        else:
            keys = _descend(nodes["key"], leaves, depths, range(int(depths.min()), DEPTH), encrypt)
        leaf_keys = zip(keys.view("V16").ravel().tolist(), has_key.tolist(), strict=True)
        return [key if is_kept else None for key, is_kept in leaf_keys]

    def without(self, accounts: AccountIds = NO_ACCOUNTS, text_leaves: Leaves = NO_LEAVES) -> KeyTree:
        """Return a tree without the keys of some accounts and texts. It is this tree if none of them is left."""
        erased, new_accounts = _insert_sorted(self.erased, accounts)
        erased_leaves, new_leaves = _insert_sorted(self.erased_leaves, text_leaves)
        if not (len(new_accounts) or len(new_leaves)):
            return self
        leaves = np.sort(np.append(self.locate(new_accounts.view("V16").tolist()), new_leaves))
        nodes = self._nodes.find(leaves)
        nodes = nodes[leaves & ~LEAF_MASKS[nodes["depth"]] == nodes["first_leaf"]]
        dropped, indexes = np.unique(nodes["first_leaf"], return_index=True)
        kept, nodes, encrypt = [NO_NODES], nodes[indexes], _create_cipher()
        while len(nodes):
            last_leaves = nodes["first_leaf"] | LEAF_MASKS[nodes["depth"]]
            is_affected = leaves.searchsorted(nodes["first_leaf"]) < leaves.searchsorted(last_leaves, "right")
            kept.append(nodes[~is_affected])
            nodes = nodes[is_affected & (nodes["depth"] < DEPTH)].repeat(2)
            nodes["depth"] += 1
            nodes["first_leaf"][1::2] |= LEAF_MASKS[nodes["depth"][1::2]] + np.uint64(1)
            nodes["key"][1::2, 0] ^= np.uint64(1)
            nodes["key"] ^= encrypt(nodes["key"])
        removal = Removal(new_accounts, new_leaves, dropped, np.concatenate(kept))
        tree = KeyTree(self.id, self._nodes.replace(dropped, removal.added), erased, erased_leaves)
        tree.last_removal = removal
        return tree

    def locate(self, accounts: Sequence[bytes]) -> npt.NDArray[np.uint64]:
        """Return the leaf of each account. It depends on the tree, so that no caller can choose colliding ids."""
        digests = [blake2b(self.id + account, digest_size=DEPTH // 8).digest() for account in accounts]
        return np.frombuffer(b"".join(digests), "<u8")

    def _derive_cached(
        self, subjects: Collection[bytes], locate: Callable[[Sequence[bytes]], npt.NDArray[np.uint64]]
    ) -> dict[bytes, bytes]:
        cache = self._cached_keys
        keys = {subject: key for subject in subjects if (key := cache.get(subject))}
        if missing := [subject for subject in subjects if subject not in keys]:
            derived = {subject: key for subject, key in zip(missing, self.derive(locate(missing)), strict=True) if key}
            if len(cache) + len(derived) > CACHED_KEYS_MAX:
                cache.clear()
            cache.update(derived if len(derived) <= CACHED_KEYS_MAX else {})
            keys |= derived
        return keys


def pack_accounts(accounts: Collection[bytes]) -> AccountIds:
    """Return account ids as an array."""
    return np.frombuffer(b"".join(accounts), ACCOUNT_ID_DTYPE)


def has_leaf_between(leaves: Leaves, firsts: Leaves, lasts: Leaves) -> bool:
    """Return whether one of some sorted leaves lies in any of some ranges, which include their last leaves."""
    return bool((leaves.searchsorted(firsts) < leaves.searchsorted(lasts, "right")).any())


def _insert_sorted[T: np.generic](
    members: npt.NDArray[T], values: npt.NDArray[T]
) -> tuple[npt.NDArray[T], npt.NDArray[T]]:
    """Return the union of a sorted array and some values, and the values that are new. Both results are sorted."""
    values = np.unique(values)
    indexes = members.searchsorted(values)
    is_new = indexes == members.searchsorted(values, "right")
    return np.insert(members, indexes[is_new], values[is_new]) if is_new.any() else members, values[is_new]


def _descend(
    keys: Words,
    leaves: npt.NDArray[np.uint64],
    depths: npt.NDArray[np.uint8],
    levels: range,
    encrypt: Callable[[Words], Words],
) -> Words:
    """Return the keys, shape (n, 2), after some `levels` towards the `leaves`. Each key joins at its own depth."""
    keys, deepest = keys.copy(), int(depths.max())
    is_below = (np.array(levels)[:, None] >= depths)[:, :, None]
    turns = np.zeros((len(levels), len(leaves), 2), np.uint64)
    turns[:, :, 0] = leaves >> _BIT_SHIFTS[levels.start : levels.stop] & is_below[:, :, 0]
    for level, turn, is_moving in zip(levels, turns, is_below, strict=True):
        keys ^= turn
        if level < deepest:
            np.bitwise_xor(keys, encrypt(keys), out=keys, where=is_moving)
        else:
            keys ^= encrypt(keys)
    return keys


def _create_cipher() -> Callable[[Words], Words]:
    """Return a function that encrypts 16-byte blocks, shape (n, 2), with the public key. Use it on one thread."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # noqa: PLC0415 - slow to import

    update = Cipher(algorithms.AES(_PUBLIC_AES_KEY), modes.ECB()).encryptor().update
    return lambda blocks: np.ndarray(blocks.shape, np.uint64, update(blocks.tobytes()))
