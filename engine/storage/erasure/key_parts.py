"""Divides an archive's key ring into parts, so that a removal replaces one small file, also in a bucket.

A *part* holds the nodes and the removals of one tree within a range of leaves, and names the leaf at which that tree's
next part starts. The file `keys` holds the first part of every tree, so a small ring is only that file.

1. A removal replaces the part that covers its leaf.
2. If that part has grown too large, its upper ranges are first written as new parts, from the last one backwards.

The invariant is that each version of a part leads to parts that cover all later leaves. A reader therefore gets a whole
ring during any write and after any crash. A crash in step 2 leaves unused parts, which the next backup deletes.

For example, `keys` has a tree's leaves below 9, and `key-parts/TREE-9` has the others. To divide the first range at 5,
a backup writes `TREE-5`, which leads to 9, and then replaces `keys` with a version that leads to 5.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import numpy as np

from engine.exit_codes import DerivedDataDamaged
from engine.storage.environment import seal, unseal
from engine.storage.erasure.key_ring import KeyRing, KeyRingDamaged
from engine.storage.erasure.key_tree import KeyTree
from engine.storage.erasure.paged_rows import Leaves

PARTS_FOLDER: Final = "key-parts"
PART_ITEMS_MAX: Final = 8192
"""The most nodes and removals in one part, which take up to 200 KB."""
_MARK: Final = b"key part"

type PartStarts = dict[bytes, list[int]]
"""The first leaf of each part, in ascending order, by tree."""


class _EncodedPart(msgspec.Struct, frozen=True, array_like=True):
    """This format is stored from format level 13 on: only append fields."""

    ring: bytes
    ends: dict[bytes, int]


class KeyPart(NamedTuple):
    """The contents of one file."""

    ring: KeyRing
    ends: dict[bytes, int]
    """For each tree that has a next part, the first leaf of that part."""

    def encode(self) -> bytes:
        """Return the file. If it leads to other parts, `KeyRing.decode` refuses it, because it is no whole ring."""
        return _MARK + seal(_EncodedPart(self.ring.encoded, self.ends)) if self.ends else self.ring.encoded


def decode_part(data: bytes) -> KeyPart:
    """Decode a file. Raises `KeyRingDamaged`."""
    if not data.startswith(_MARK):
        return KeyPart(KeyRing.decode(data), {})
    try:
        part = unseal(data.removeprefix(_MARK), _EncodedPart, Path(PARTS_FOLDER))
    except DerivedDataDamaged as error:
        raise KeyRingDamaged("a part of the key ring does not match its checksum") from error
    return KeyPart(KeyRing.decode(part.ring), part.ends)


def name_part(tree: bytes, start: int) -> str:
    """Return the name of a part in `PARTS_FOLDER`."""
    return f"{tree.hex()}-{start:016x}"


def join_parts(data: bytes, read_part: Callable[[str], bytes]) -> tuple[KeyRing, PartStarts]:
    """Return the ring that starts with the contents of `keys`. Raises `KeyRingDamaged`, or errors of `read_part`."""
    first, trees, starts = decode_part(data), list[KeyTree](), dict[bytes, list[int]]()
    for id, tree in first.ring.trees.items():
        part, pieces, starts[id] = first, [tree], [0]
        while (start := part.ends.get(id)) is not None:
            try:
                part = decode_part(read_part(name_part(id, start)))
            except FileNotFoundError as error:
                raise KeyRingDamaged("a part of the key ring is missing") from error
            if start <= starts[id][-1] or id not in part.ring.trees:
                raise KeyRingDamaged("a part of the key ring has the wrong name")
            pieces.append(part.ring.trees[id])
            starts[id].append(start)
        arrays = zip(*((piece.nodes, piece.erased, piece.erased_leaves) for piece in pieces), strict=True)
        nodes, accounts, leaves = map(np.concatenate, arrays)
        trees.append(KeyTree(id, nodes, np.sort(accounts), leaves))
    return KeyRing(trees), starts


def choose_starts(tree: KeyTree) -> list[int]:
    """Return the leaves at which a tree's part must be divided, which are none if it is small enough."""
    if (count := len(nodes := tree.nodes) + len(tree.erased) + len(tree.erased_leaves)) <= PART_ITEMS_MAX:
        return []
    leaves = np.unique(np.concatenate((nodes["first_leaf"], _locate_erased(tree), tree.erased_leaves)))
    return [part.item(0) for part in np.array_split(leaves, 2 * count // PART_ITEMS_MAX)[1:]]


def divide_tree(tree: KeyTree, starts: list[int]) -> list[KeyTree]:
    """Return the nodes and removals of a tree before the first of some ascending leaves, and from each of them on."""
    if not starts:
        return [tree]
    cuts, nodes, account_leaves = np.array(starts, np.uint64), tree.nodes, _locate_erased(tree)
    order = account_leaves.argsort()
    pieces = zip(
        np.split(nodes, nodes["first_leaf"].searchsorted(cuts)),
        map(np.sort, np.split(tree.erased[order], account_leaves[order].searchsorted(cuts))),
        np.split(tree.erased_leaves, tree.erased_leaves.searchsorted(cuts)),
        strict=True,
    )
    return [KeyTree(tree.id, *piece) for piece in pieces]


def _locate_erased(tree: KeyTree) -> Leaves:
    return tree.locate(tree.erased.view("V16").tolist())
