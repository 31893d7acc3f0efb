"""The key ring, which holds all key trees of a cluster, and its file in a store's folder.

The encoding is a 16-byte BLAKE3 digest, followed by the msgpack of `_EncodedRing`.
"""

import logging
import threading
from collections.abc import Collection, Iterable
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt
from blake3 import blake3

from engine.exit_codes import DerivedDataDamaged, EngineStopped
from engine.storage.environment import seal, unseal
from engine.storage.erasure.key_tree import NODE_DTYPE, KeyTree
from engine.storage.files import write_durably

LOG: Final = logging.getLogger(__name__)

KEYS_FILE: Final = "keys"
_ID_DTYPE: Final = np.dtype("V16")


class _EncodedRing(msgspec.Struct, frozen=True, array_like=True):
    """This format is stored: only append fields."""

    trees: list[tuple[bytes, bytes, bytes, bytes]]
    """Each tree's id, its nodes, the sorted ids of its erased accounts, and the sorted leaves of its erased texts."""


class KeyRingDamaged(ValueError):
    """Raised if bytes are not an intact key ring."""


class KeyRing:
    """An immutable set of key trees, in the order of their arrival. Any thread may use it."""

    def __init__(self, trees: Iterable[KeyTree] = ()) -> None:
        self.trees = {tree.id: tree for tree in trees}

    @classmethod
    def decode(cls, data: bytes) -> KeyRing:
        """Decode the result of `encoded`. Raises `KeyRingDamaged`."""
        try:
            trees = unseal(data, _EncodedRing, Path(KEYS_FILE)).trees
        except DerivedDataDamaged as error:
            raise KeyRingDamaged("the key ring's digest does not match its contents") from error
        return cls(
            KeyTree(
                id,
                np.frombuffer(nodes, NODE_DTYPE),
                frozenset(np.frombuffer(accounts, _ID_DTYPE).tolist()),
                np.frombuffer(leaves, "<u8"),
            )
            for id, nodes, accounts, leaves in trees
        )

    @cached_property
    def encoded(self) -> bytes:
        """The ring as files and messages hold it."""
        trees = self.trees.values()
        return seal(_EncodedRing([(tree.id, tree.nodes.tobytes(), *_encode_removals(tree)) for tree in trees]))

    @cached_property
    def fingerprint(self) -> bytes:
        """A digest that is equal for rings with the same keys, and reveals none of them. Empty for an empty ring."""
        contents = [(id, _encode_removals(self.trees[id])) for id in sorted(self.trees)]
        return blake3(msgspec.msgpack.encode(contents)).digest(16) if contents else b""

    @cached_property
    def erased(self) -> frozenset[bytes]:
        """The accounts whose key was removed from any tree."""
        return frozenset[bytes]().union(*(tree.erased for tree in self.trees.values()))

    def merge(self, other: KeyRing) -> KeyRing:
        """Return a ring with the trees of both rings, without the keys that either has removed."""
        own_trees = (
            tree.without(other.trees[id].erased, other.trees[id].erased_leaves) if id in other.trees else tree
            for id, tree in self.trees.items()
        )
        return self._replace([*own_trees, *(tree for id, tree in other.trees.items() if id not in self.trees)])

    def without(self, accounts: Collection[bytes]) -> KeyRing:
        """Return a ring in which no tree has the key of one of `accounts`."""
        return self._replace([tree.without(accounts) for tree in self.trees.values()])

    def without_copies(self, copies: npt.NDArray[np.void]) -> KeyRing:
        """Return a ring without the leaves of some texts. Each of `copies` has the fields `tree` and `leaf`."""
        return self._replace(
            [tree.without((), copies["leaf"][copies["tree"] == np.void(id)]) for id, tree in self.trees.items()]
        )

    def _replace(self, trees: list[KeyTree]) -> KeyRing:
        """Return a ring of `trees`, which is this object if nothing has changed."""
        return self if trees == list(self.trees.values()) else KeyRing(trees)


def _encode_removals(tree: KeyTree) -> tuple[bytes, bytes]:
    return b"".join(sorted(tree.erased)), tree.erased_leaves.tobytes()


class KeyFile:
    """The key ring of one store. Any thread may use it. Methods that write raise `OSError`."""

    def __init__(self, folder: Path) -> None:
        """Read the ring in a store's folder. A missing or damaged file counts as an empty ring."""
        self.path, self.ring, self._lock = folder / KEYS_FILE, KeyRing(), threading.Lock()
        self.is_needed = False
        """Whether a sealed text was applied since the store was opened, even if it is not saved yet."""
        try:
            self.ring = KeyRing.decode(self.path.read_bytes())
        except FileNotFoundError:
            pass
        except (KeyRingDamaged, OSError) as error:
            LOG.warning("%s cannot be read (%s), so the keys must come from another replica", self.path, error)

    def merge(self, other: KeyRing) -> None:
        """Durably add the trees and the removals of another ring."""
        with self._lock:
            self._adopt(self.ring.merge(other))

    def destroy_keys(self, accounts: Collection[bytes]) -> None:
        """Durably remove the keys of accounts from all trees."""
        with self._lock:
            self._adopt(self.ring.without(accounts))

    def destroy_copies(self, copies: npt.NDArray[np.void]) -> bool:
        """Durably remove the leaves of texts (`KeyRing.without_copies`), and return whether it has all their trees."""
        with self._lock:
            self._adopt(self.ring.without_copies(copies))
            return set(np.unique(copies["tree"]).tolist()) <= self.ring.trees.keys()

    def repair(self) -> None:
        """Write the ring again if its file was lost or damaged while this process ran."""
        with self._lock:
            try:
                is_intact = not self.ring.trees or self.path.read_bytes() == self.ring.encoded
            except OSError:
                is_intact = False
            if not is_intact:
                LOG.warning("%s is missing or damaged, and is written again from memory", self.path)
                self._write(self.ring)

    def _adopt(self, ring: KeyRing) -> None:
        if ring is not self.ring:
            self._write(ring)
            _ = ring.fingerprint, ring.erased  # Other threads must not have to compute these.
            self.ring = ring

    def _write(self, ring: KeyRing) -> None:
        try:
            write_durably(self.path, ring.encoded)
        except EngineStopped as error:  # A failed sync of this file loses no payment, so the process continues.
            raise OSError(str(error)) from error
