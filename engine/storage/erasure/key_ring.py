"""The key ring, which holds all key trees of a cluster.

Messages and archives (`key_parts`) hold a ring as a 16-byte BLAKE3 digest, followed by the msgpack of `_EncodedRing`. A
store's file has that format too until the upgrade to format level 13 is final, and then that of `key_entries`.
"""

from collections.abc import Collection, Iterable, Iterator, Set
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
from blake3 import blake3

from engine.exit_codes import DerivedDataDamaged
from engine.storage.environment import seal, unseal
from engine.storage.erasure.key_entries import EntriesDamaged, decode_entries, has_entries
from engine.storage.erasure.key_tree import (
    ACCOUNT_ID_DTYPE,
    NO_ACCOUNTS,
    NO_LEAVES,
    NO_NODES,
    NODE_DTYPE,
    AccountIds,
    KeyTree,
    Removal,
    has_leaf_between,
    pack_accounts,
)

KEYS_FILE: Final = "keys"
HISTORY_CHANGES_MAX: Final = 256


class _EncodedRing(msgspec.Struct, frozen=True, array_like=True):
    """This format is stored: only append fields."""

    trees: list[tuple[bytes, bytes, bytes, bytes]]
    """Each tree's id, its nodes, the sorted ids of its erased accounts, and the sorted leaves of its erased texts."""


class KeyRingDamaged(ValueError):
    """Raised if bytes are not an intact key ring."""


class ErasedAccounts(Set[bytes]):
    """The accounts whose key was removed from any of some trees. Testing an account costs no pass over the others."""

    def __init__(self, trees: Iterable[KeyTree]) -> None:
        self._arrays = [tree.erased for tree in trees]

    def __contains__(self, account: object) -> bool:
        """Search each tree's sorted ids."""
        id = np.array(account, ACCOUNT_ID_DTYPE)
        return any(ids.searchsorted(id) < ids.searchsorted(id, "right") for ids in self._arrays)

    def __iter__(self) -> Iterator[bytes]:
        """Yield each account once."""
        yield from self._join().view("V16").tolist()

    def __len__(self) -> int:
        """Count the distinct accounts."""
        return len(self._join())

    @classmethod
    def _from_iterable[T](cls, members: Iterable[T], /) -> frozenset[T]:
        return frozenset(members)

    def _join(self) -> AccountIds:
        return np.unique(np.concatenate([NO_ACCOUNTS, *self._arrays]))


class KeyRing:
    """An immutable set of key trees, in the order of their arrival. Any thread may use it."""

    def __init__(self, trees: Iterable[KeyTree] = ()) -> None:
        self.trees = {tree.id: tree for tree in trees}
        self._history: tuple[tuple[bytes, dict[bytes, Removal]], ...] = ()
        """The latest changes since a tree was added: the fingerprint before each, and its removals by tree."""
        self._last_difference: tuple[object, bytes] = None, b""

    @classmethod
    def decode(cls, data: bytes) -> KeyRing:
        """Decode the result of `encoded` or `encode_difference`, or a store's file. Raises `KeyRingDamaged`."""
        try:
            if has_entries(data):
                return cls(decode_entries(data).trees)
            trees = unseal(data, _EncodedRing, Path(KEYS_FILE)).trees
        except (DerivedDataDamaged, EntriesDamaged) as error:
            raise KeyRingDamaged("the key ring does not match its checksums") from error
        return cls(
            KeyTree(id, np.frombuffer(nodes, NODE_DTYPE), pack_accounts([accounts]), np.frombuffer(leaves, "<u8"))
            for id, nodes, accounts, leaves in trees
        )

    @cached_property
    def encoded(self) -> bytes:
        """The ring as archives and messages hold it."""
        trees = self.trees.values()
        return seal(_EncodedRing([(tree.id, tree.nodes.tobytes(), *_encode_removals(tree)) for tree in trees]))

    @cached_property
    def fingerprint(self) -> bytes:
        """A digest that is equal for rings with the same keys, and reveals none of them. Empty for an empty ring."""
        contents = [(id, _encode_removals(self.trees[id])) for id in sorted(self.trees)]
        return blake3(msgspec.msgpack.encode(contents)).digest(16) if contents else b""

    @property
    def erased(self) -> Set[bytes]:
        """The accounts whose key was removed from any tree."""
        return ErasedAccounts(self.trees.values())

    def select_lost(self, ids: Set[bytes]) -> set[bytes]:
        """Return the trees among `ids` that this ring does not have, unless their loss is acknowledged."""
        leaves = {id: np.frombuffer(id, "<u8") for id in ids if id not in self.trees}
        removed = [tree.erased_leaves for tree in self.trees.values()]
        return {id for id, leaf in leaves.items() if not any(has_leaf_between(own, leaf, leaf) for own in removed)}

    def acknowledge_loss(self, ids: Collection[bytes]) -> KeyRing:
        """Return a ring that records the loss of some trees, and can still take them back.

        The record is the removal of the leaf whose number is the lost tree's id, because a removal reaches every
        replica and archive. That leaf is as unlikely to be in use as any other random leaf.
        """
        leaves, trees = np.frombuffer(b"".join(ids), "<u8"), self.trees.values() or [KeyTree.generate()]
        return self._replace([tree.without(NO_ACCOUNTS, leaves) for tree in trees])

    def list_removals(self, fingerprints: Collection[bytes]) -> KeyRing:
        """Return the removals since this ring had one of `fingerprints`, or else all, as trees without nodes."""
        firsts = [index for index, (fingerprint, _) in enumerate(self._history) if fingerprint in fingerprints]
        if not (firsts or self.fingerprint in fingerprints):
            return KeyRing(KeyTree(id, NO_NODES, tree.erased, tree.erased_leaves) for id, tree in self.trees.items())
        changes, trees = () if self.fingerprint in fingerprints else self._history[firsts[-1] :], list[KeyTree]()
        for id in self.trees:
            removals = [by_tree[id] for _, by_tree in changes if id in by_tree]
            accounts = np.concatenate([NO_ACCOUNTS, *(removal.accounts for removal in removals)])
            leaves = np.concatenate([NO_LEAVES, *(removal.leaves for removal in removals)])
            trees.append(KeyTree(id, NO_NODES, np.sort(accounts), np.sort(leaves)))
        return KeyRing(trees)

    def encode_difference(self, known_trees: frozenset[bytes], fingerprints: frozenset[bytes]) -> bytes:
        """Encode what a ring is missing that has `known_trees`, and has merged rings with these `fingerprints`."""
        if known_trees.isdisjoint(self.trees):
            return self.encoded
        arguments, data = self._last_difference
        if arguments != (known_trees, fingerprints):
            removals = self.list_removals(fingerprints).trees
            data = KeyRing(removals[id] if id in known_trees else tree for id, tree in self.trees.items()).encoded
            self._last_difference = (known_trees, fingerprints), data
        return data

    def merge(self, other: KeyRing) -> KeyRing:
        """Return a ring with the trees of both rings, without the keys that either has removed."""
        own_trees = (
            tree.without(other.trees[id].erased, other.trees[id].erased_leaves) if id in other.trees else tree
            for id, tree in self.trees.items()
        )
        new_trees = (tree for id, tree in other.trees.items() if id not in self.trees and tree.has_nodes)
        return self._replace([*own_trees, *new_trees])

    def without(self, accounts: Collection[bytes]) -> KeyRing:
        """Return a ring in which no tree has the key of one of `accounts`."""
        ids = pack_accounts(accounts)
        return self._replace([tree.without(ids) for tree in self.trees.values()])

    def without_copies(self, copies: npt.NDArray[np.void]) -> KeyRing:
        """Return a ring without the leaves of some texts. Each of `copies` has the fields `tree` and `leaf`."""
        return self._replace(
            [
                tree.without(NO_ACCOUNTS, copies["leaf"][copies["tree"] == np.void(id)])
                for id, tree in self.trees.items()
            ]
        )

    def _replace(self, trees: list[KeyTree]) -> KeyRing:
        """Return a ring of `trees`, which is this object if nothing has changed."""
        if trees == list(self.trees.values()):
            return self
        ring = KeyRing(trees)
        if len(trees) == len(self.trees):
            changed_trees = (tree for tree in trees if tree is not self.trees[tree.id])
            removals = {
                tree.id: Removal(tree.last_removal.accounts, tree.last_removal.leaves) for tree in changed_trees
            }
            ring._history = (*self._history[1 - HISTORY_CHANGES_MAX :], (self.fingerprint, removals))
        return ring


def _encode_removals(tree: KeyTree) -> tuple[bytes, bytes]:
    return tree.erased.tobytes(), tree.erased_leaves.tobytes()
