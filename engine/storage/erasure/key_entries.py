"""The format of a store's key file from format level 13 on, in which a removal writes only what it changes.

The file is a sequence of entries of four little-endian words, so no entry spans two disk sectors::

    word  field
    0     a leaf
    1, 2  a node's key, an account's id, or a tree's id
    3     from the lowest bit: the tree's number (16 bits), the kind (8 bits), and a checksum of the entry (40 bits)

The kinds 0 to 64 are the nodes of that depth. The file starts with an entry that counts the trees, and an entry for
each tree. All other entries are in any order. An entry of zeros is a destroyed node.

1. A removal appends an entry for each removed account or leaf, and the nodes that replace those above it. It syncs.
2. It overwrites the replaced nodes with zeros, and syncs again.

The invariant is that a tree's nodes and removed leaves cover every leaf. A gap therefore proves damage. After a crash
in step 1 or 2, some nodes overlap, and the reader repeats the removals on the highest of them.

For example, a tree has only its root, and account A is removed. Step 1 appends A and 64 nodes. After a crash that has
kept A and ten of those nodes, the reader drops the ten nodes, and removes A from the root again.
"""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.storage.erasure.key_tree import (
    ACCOUNT_ID_DTYPE,
    DEPTH,
    LEAF_MASKS,
    NODE_DTYPE,
    KeyTree,
    Removal,
)
from engine.storage.erasure.paged_rows import Leaves, PagedRows, Rows, sort_rows
from engine.storage.files import sync_descriptor

ENTRY_BYTES: Final = 32
_ACCOUNT, _LEAF, _TREE, _TREE_COUNT = range(DEPTH + 1, DEPTH + 5)
_SLOT_DTYPE: Final = np.dtype([("first_leaf", "<u8"), ("slot", "<u4")])
_LABEL_MASK: Final = np.uint64((1 << 24) - 1)
_MULTIPLIER: Final = np.uint64(0x9E3779B97F4A7C15)
_READ_BYTES: Final = 1 << 20


class EntriesDamaged(ValueError):
    """Raised if the entries of a key file do not cover every leaf of its trees."""


class EntryLayout:
    """Knows where a key file has each node, and changes that file. After an error, the file must be replaced."""

    def __init__(self, entries: Words, tree_count: int) -> None:
        """`entries`, shape (n, 4), are the contents of a file without overlapping nodes."""
        self._count, self._sum = len(entries), _add_up(entries)
        is_node = (_extract_kinds(entries) <= DEPTH) & (entries[:, 3] != 0)
        numbers = _extract_tree_numbers(entries)
        slots = (np.flatnonzero(is_node & (numbers == number)) for number in range(tree_count))
        self._slots = [PagedRows.divide(sort_rows(_list_slots(entries[own, 0], own))) for own in slots]

    def write_removals(self, path: Path, changes: Iterable[tuple[int, KeyTree]]) -> None:
        """Durably apply the last removal of each tree, given after its number. Raises `OSError` or `EngineStopped`."""
        parts, dropped_slots, first_slot = list[Words](), list[int](), self._count
        for number, tree in changes:
            removal, slots = tree.last_removal, self._slots[number]
            if len(removal.dropped):
                dropped_slots += slots.find(removal.dropped)["slot"].tolist()
                added = _list_slots(removal.added["first_leaf"], self._count + np.arange(len(removal.added)))
                self._slots[number] = slots.replace(removal.dropped, added)
            parts.append(_encode_removal(number, tree, removal))
            self._count += len(parts[-1])
        entries = np.concatenate(parts)
        with path.open("r+b") as file:
            if file.seek(0, 2) != first_slot * ENTRY_BYTES:
                raise EntriesDamaged("another program has changed the key file")
            file.write(entries.tobytes())
            file.flush()
            sync_descriptor(file.fileno(), path)
            self._sum += _add_up(entries)
            for slot in sorted(dropped_slots):
                file.seek(slot * ENTRY_BYTES)
                self._sum -= _add_up(np.frombuffer(file.read(ENTRY_BYTES), np.uint64))
                file.seek(slot * ENTRY_BYTES)
                file.write(bytes(ENTRY_BYTES))
            file.flush()
            sync_descriptor(file.fileno(), path)

    def matches(self, path: Path) -> bool:
        """Return whether a file still has the entries that were written. Raises `OSError`."""
        if path.stat().st_size != self._count * ENTRY_BYTES:
            return False
        with path.open("rb") as file:
            total = sum(_add_up(np.frombuffer(data, np.uint64)) for data in iter(lambda: file.read(_READ_BYTES), b""))
        return (total - self._sum) % 2**64 == 0


class DecodedEntries(NamedTuple):
    """The contents of a key file."""

    trees: list[KeyTree]
    layout: EntryLayout | None
    """None after a crash, because the file may then hold destroyed keys until it is replaced."""


def has_entries(data: bytes) -> bool:
    """Return whether a key file starts as this format does."""
    first = _view_entries(data[:ENTRY_BYTES])
    return bool((_mask_valid(first) & (_extract_kinds(first) == _TREE_COUNT)).any())


def encode_entries(trees: list[KeyTree]) -> Words:
    """Return the entries of a new file, shape (n, 4)."""

    def generate() -> Iterator[Words]:
        yield _build_entries(np.array([len(trees)], np.uint64), 0, 0, _TREE_COUNT)
        for number, tree in enumerate(trees):
            yield _build_entries(np.zeros(1, np.uint64), np.frombuffer(tree.id + bytes(8), np.uint64), number, _TREE)
        for number, tree in enumerate(trees):
            yield _encode_removal(number, tree, Removal(tree.erased, tree.erased_leaves, added=tree.nodes))

    return np.concatenate(list(generate()))


def decode_entries(data: bytes) -> DecodedEntries:
    """Decode a file that `has_entries`. Raises `EntriesDamaged`."""
    entries = _view_entries(data)
    is_valid, kinds, numbers = _mask_valid(entries), _extract_kinds(entries), _extract_tree_numbers(entries)
    is_clean = len(data) % ENTRY_BYTES == 0 and not entries[~is_valid].any()
    ids, trees = entries[is_valid & (kinds == _TREE), 1].view("V8").tolist(), list[KeyTree]()
    if len(ids) != entries[0, 0]:
        raise EntriesDamaged("the key file's list of trees is damaged")
    for number, id in enumerate(ids):
        is_own = is_valid & (numbers == number)
        accounts, leaves = (entries[is_own & (kinds == kind)] for kind in (_ACCOUNT, _LEAF))
        nodes = np.empty(len(slots := np.flatnonzero(is_own & (kinds <= DEPTH))), NODE_DTYPE)
        nodes["first_leaf"], nodes["depth"], nodes["key"] = entries[slots, 0], kinds[slots], entries[slots, 1:3]
        erased, erased_leaves = np.unique(accounts[:, 1:3].copy().view(ACCOUNT_ID_DTYPE)), np.unique(leaves[:, 0])
        nodes, gaps = sort_rows(nodes), np.union1d(accounts[:, 0], erased_leaves)
        if _covers_each_leaf_once(nodes, gaps):
            trees.append(KeyTree(id, nodes, erased, erased_leaves))
            continue
        if not len(nodes):
            raise EntriesDamaged("the key file has lost a tree's keys")
        trees.append(KeyTree(id, _select_highest(nodes)).without(erased, erased_leaves))
        is_clean = False
        if not _covers_each_leaf_once(trees[-1].nodes, gaps):
            raise EntriesDamaged("the key file has lost some keys")
    return DecodedEntries(trees, EntryLayout(entries, len(trees)) if is_clean else None)


def _covers_each_leaf_once(nodes: Rows, gaps: Leaves) -> bool:
    firsts = np.concatenate((nodes["first_leaf"], gaps))
    order = firsts.argsort(kind="stable")
    lasts = np.concatenate((nodes["first_leaf"] | LEAF_MASKS[nodes["depth"]], gaps))[order]
    is_end = lasts == LEAF_MASKS[0]
    return int(is_end.sum()) == 1 and np.array_equal(firsts[order], np.roll(lasts + np.uint64(1), 1))


def _select_highest(nodes: Rows) -> Rows:
    """Return the sorted nodes that lie below no other node."""
    nodes = nodes[np.lexsort((nodes["depth"], nodes["first_leaf"]))]
    covered = np.maximum.accumulate(nodes["first_leaf"] | LEAF_MASKS[nodes["depth"]])
    return nodes.compress(np.append(True, nodes["first_leaf"][1:] > covered[:-1]))


def _encode_removal(number: int, tree: KeyTree, removal: Removal) -> Words:
    """Return the entries of a removal, of which the nodes come first."""
    nodes, accounts = removal.added, removal.accounts
    account_leaves = tree.locate(accounts.view("V16").tolist())
    return np.concatenate(
        (
            _build_entries(nodes["first_leaf"], nodes["key"], number, nodes["depth"]),
            _build_entries(account_leaves, accounts.view(np.uint64).reshape(-1, 2), number, _ACCOUNT),
            _build_entries(removal.leaves, 0, number, _LEAF),
        )
    )


def _build_entries(leaves: Leaves, contents: Words | int, tree_number: int, kinds: Words | int) -> Words:
    entries = np.empty((len(leaves), 4), np.uint64)
    entries[:, 0], entries[:, 1:3], entries[:, 3] = leaves, contents, kinds
    entries[:, 3] = entries[:, 3] << np.uint64(16) | np.uint64(tree_number)
    entries[:, 3] |= _compute_checksums(entries)
    return entries


def _compute_checksums(entries: Words) -> Leaves:
    """Return the upper bits of each entry's last word, which are never zero."""
    mixed = (entries[:, 3] & _LABEL_MASK) + _MULTIPLIER
    for word in (0, 1, 2, 0):
        mixed *= _MULTIPLIER
        mixed ^= mixed >> np.uint64(32) ^ entries[:, word]
    checksums: Leaves = mixed * _MULTIPLIER & ~_LABEL_MASK | _LABEL_MASK + np.uint64(1)
    return checksums


def _mask_valid(entries: Words) -> npt.NDArray[np.bool_]:
    is_valid: npt.NDArray[np.bool_] = entries[:, 3] & ~_LABEL_MASK == _compute_checksums(entries)
    return is_valid


def _view_entries(data: bytes) -> Words:
    return np.frombuffer(data, np.uint64, len(data) // ENTRY_BYTES * 4).reshape(-1, 4)


def _extract_kinds(entries: Words) -> npt.NDArray[np.uint8]:
    return entries.view(np.uint8)[:, 26]


def _extract_tree_numbers(entries: Words) -> npt.NDArray[np.uint16]:
    return entries.view(np.uint16)[:, 12]


def _list_slots(first_leaves: Leaves, slots: npt.NDArray[np.intp]) -> Rows:
    rows = np.empty(len(slots), _SLOT_DTYPE)
    rows["first_leaf"], rows["slot"] = first_leaves, slots
    return rows


def _add_up(words: Words) -> int:
    return int(words.sum(dtype=np.uint64))
