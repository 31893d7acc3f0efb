"""Updates an archive's key ring by replacing only the parts that change (`engine.storage.erasure.key_parts`)."""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import numpy as np

from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.keys import build_part_reader, list_key_parts, read_key_parts
from engine.storage.archive.manifest import ArchiveManifest
from engine.storage.archive.paths import ArchivePath, delete_file, store_file
from engine.storage.erasure.key_file import name_damaged_file
from engine.storage.erasure.key_parts import (
    PARTS_FOLDER,
    KeyPart,
    PartStarts,
    choose_starts,
    decode_part,
    divide_tree,
    join_parts,
    name_part,
)
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged
from engine.storage.erasure.key_tree import NO_NODES, KeyTree, pack_accounts

type UpdateFile = Callable[[str, Callable[[bytes], bytes]], None]


class KeyWriter:
    """The key ring of an archive that is open for writing. Its methods raise `OSError` or `EngineStopped`."""

    def __init__(self, archive: ArchivePath, manifest: ArchiveManifest, update_file: UpdateFile) -> None:
        """Read the ring. A damaged ring counts as empty, because the replicas then send their keys again."""
        self._archive, self._update_file, self._may_divide = archive, update_file, False
        try:
            self.ring, self._starts = read_key_parts(archive, manifest)
        except EngineStopped as error:
            if error.code is not ExitCode.DATA_DAMAGED:
                raise
            self.ring, self._starts = KeyRing(), {}
        self._delete_unused_parts()

    def add(self, ring: KeyRing, *, has_lost_keys: bool, allows_parts: bool) -> None:
        """Store a replica's new keys, and destroy those that it has destroyed.

        If that replica has lost keys, a damaged file may hold their last copy, so it is kept under another name.
        `allows_parts` says that the previous release, which cannot read parts, has left the cluster.
        """
        self._may_divide |= allows_parts
        if (merged := self.ring.merge(ring)) is self.ring:
            return
        with suppress(KeyRingDamaged):
            if self.ring.trees:
                for start, changes in self._group_changes(merged):
                    self._change_part(start, changes)
                self.ring = merged
                return
        self._rewrite(merged, has_lost_keys=has_lost_keys)

    def _group_changes(self, merged: KeyRing) -> list[tuple[int, KeyTree]]:
        """Return each new tree, and the removals of each part as a tree without nodes, after the part's first leaf."""
        changes = list[tuple[int, KeyTree]]()
        for id, tree in merged.trees.items():
            if id not in self.ring.trees:
                changes.append((0, tree))
            elif tree is not self.ring.trees[id]:
                starts, accounts = self._starts[id], tree.last_removal.accounts.view("V16").tolist()
                removals = defaultdict[int, tuple[list[bytes], list[int]]](lambda: ([], []))
                for account, leaf in zip(accounts, tree.locate(accounts).tolist(), strict=True):
                    removals[bisect_right(starts, leaf) - 1][0].append(account)
                for leaf in tree.last_removal.leaves.tolist():
                    removals[bisect_right(starts, leaf) - 1][1].append(leaf)
                changes += (
                    (starts[number], KeyTree(id, NO_NODES, pack_accounts(ids), np.array(leaves, np.uint64)))
                    for number, (ids, leaves) in removals.items()
                )
        return changes

    def _change_part(self, start: int, changes: KeyTree) -> None:
        """Raise `KeyRingDamaged` if the part is damaged, or if another backup has added or divided its tree."""
        id, new_starts = changes.id, dict[bytes, list[int]]()
        end = next((other for other in self._starts.get(id, ()) if other > start), None)

        def change(data: bytes) -> bytes:
            ring, ends = decode_part(data)
            if ends.get(id) != end or (id in ring.trees) != (id in self._starts):
                raise KeyRingDamaged("another backup has changed the parts of the key ring")
            return self._divide(KeyPart(ring.merge(KeyRing([changes])), ends), [id], new_starts).encode()

        self._update_file(f"{PARTS_FOLDER}/{name_part(id, start)}" if start else KEYS_FILE, change)
        self._starts[id] = sorted([*self._starts.get(id, [0]), *new_starts[id]])

    def _rewrite(self, ring: KeyRing, *, has_lost_keys: bool) -> None:
        new_starts = dict[bytes, list[int]]()

        def change(data: bytes) -> bytes:
            nonlocal ring
            try:  # Another backup may have destroyed further keys.
                ring = ring.merge(join_parts(data, build_part_reader(self._archive))[0])
            except KeyRingDamaged:
                if data and has_lost_keys:
                    self._update_file(name_damaged_file(), lambda _: data)
            return self._divide(KeyPart(ring, {}), list(ring.trees), new_starts).encode()

        self._update_file(KEYS_FILE, change)
        self.ring, self._starts = ring, {id: [0, *starts] for id, starts in new_starts.items()}
        self._delete_unused_parts()

    def _divide(self, part: KeyPart, ids: list[bytes], new_starts: PartStarts) -> KeyPart:
        """Write the upper ranges of some trees as new parts if necessary. Fill `new_starts`, and return the rest."""
        trees, ends = dict(part.ring.trees), dict(part.ends)
        for id in ids:
            starts = new_starts[id] = choose_starts(trees[id]) if self._may_divide else []
            trees[id], *pieces = divide_tree(trees[id], starts)
            for start, piece in zip(reversed(starts), reversed(pieces), strict=True):
                upper_part = KeyPart(KeyRing([piece]), {id: ends[id]} if id in ends else {})
                store_file(self._archive / PARTS_FOLDER / name_part(id, start), upper_part.encode())
                ends[id] = start
        return KeyPart(KeyRing(trees.values()), ends)

    def _delete_unused_parts(self) -> None:
        """Delete the unused parts of the ring's trees, because no removal reaches them. Other trees may be lost."""
        used_names = {name_part(id, start) for id, starts in self._starts.items() for start in starts}
        for name in sorted(set(list_key_parts(self._archive)) - used_names) if self._starts else ():
            if name.startswith(tuple(id.hex() for id in self._starts)):
                delete_file(self._archive / PARTS_FOLDER / name)
