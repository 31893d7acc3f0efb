"""The file in which a store keeps its key ring.

A damaged file may hold the last copy of some keys, so it is never overwritten. It is renamed to `keys.damaged-*`, and
deleted only after the ring has every tree that the store's texts use, because no erasure reaches the keys in it.
"""

import logging
import os
import shutil
import threading
from collections.abc import Collection, Set
from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.exit_codes import EngineStopped
from engine.host.paths import is_file
from engine.storage.erasure.key_entries import EntriesDamaged, EntryLayout, decode_entries, encode_entries, has_entries
from engine.storage.erasure.key_parts import PARTS_FOLDER, join_parts
from engine.storage.erasure.key_ring import KEYS_FILE, KeyRing, KeyRingDamaged
from engine.storage.files import sync_folder, write_durably

LOG: Final = logging.getLogger(__name__)

DAMAGED_PREFIX: Final = f"{KEYS_FILE}.damaged-"
RECOVERED_FILE: Final = f"{KEYS_FILE}.recovered"
"""The name under which an operator gives a replica the key file of an archive or of another replica."""
LOST_FILE: Final = f"{KEYS_FILE}.lost"
"""The file with which an operator acknowledges that a replica's missing keys are permanently lost."""


def name_damaged_file() -> str:
    """Return an unused name under which a damaged key file is kept."""
    return DAMAGED_PREFIX + os.urandom(4).hex()


class KeyFile:
    """The key ring of one store. Any thread may use it. Methods that write raise `OSError`."""

    def __init__(self, folder: Path) -> None:
        """Read the ring in a store's folder. A missing or damaged file counts as an empty ring."""
        self.path, self.ring, self._lock = folder / KEYS_FILE, KeyRing(), threading.Lock()
        self.is_needed = False
        """Whether a sealed text was applied since the store was opened, even if it is not saved yet."""
        self.may_use_entries = False
        """Whether the file may have the format of `key_entries`, which the previous release cannot read."""
        self._layout: EntryLayout | None = None
        self._is_damaged = self._is_outdated = False
        """Whether the file must be set aside before the next write, and whether it may differ from `ring`."""
        try:
            if has_entries(data := self.path.read_bytes()):
                trees, self._layout = decode_entries(data)
                self.ring, self.may_use_entries, self._is_outdated = KeyRing(trees), True, self._layout is None
            else:
                self.ring = KeyRing.decode(data)
        except FileNotFoundError:
            pass
        except (KeyRingDamaged, EntriesDamaged, OSError) as error:
            LOG.warning("%s cannot be read (%s), so the keys must come from another replica", self.path, error)
            self._is_damaged = True
        self.copies = self._list_copies()
        """The damaged and recovered files in the folder, as of the last write or repair."""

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
        """Write the ring again if its file was lost or damaged, and take over the keys of every readable copy."""
        with self._lock:
            if self.ring.trees and not self._is_outdated and not self._is_intact():
                LOG.warning("%s is missing or damaged, and is written again from memory", self.path)
                self._is_damaged = self._is_outdated = True
            self._adopt(self.ring)
            parts = self.path.with_name(PARTS_FOLDER)
            for path in self._list_copies():
                with suppress(KeyRingDamaged, PermissionError):
                    ring, _ = join_parts(path.read_bytes(), lambda name: (parts / name).read_bytes())
                    self._adopt(self.ring.merge(ring))
                    if path.name == RECOVERED_FILE:
                        shutil.rmtree(parts, ignore_errors=True)
                    path.unlink()
                    LOG.info("the keys of %s are now in %s", path, self.path)
            self.copies = self._list_copies()

    def acknowledge_loss(self, used_trees: Set[bytes]) -> None:
        """If an operator has created `LOST_FILE`, record the loss of the missing trees, and delete that file."""
        with self._lock:
            if is_file(path := self.path.with_name(LOST_FILE)):
                if lost_trees := self.ring.select_lost(used_trees):
                    self._adopt(self.ring.acknowledge_loss(lost_trees))
                    LOG.warning("%s has acknowledged the permanent loss of %d key trees", path, len(lost_trees))
                path.unlink()

    def delete_copies(self) -> None:
        """Delete the damaged files. The ring must have every tree that the store's texts use."""
        with self._lock:
            for path in self.copies:
                path.unlink(missing_ok=True)
            self.copies = []

    def _list_copies(self) -> list[Path]:
        folder = self.path.parent
        return sorted([*folder.glob(f"{DAMAGED_PREFIX}*"), *folder.glob(RECOVERED_FILE)])

    def _is_intact(self) -> bool:
        try:
            if self._layout is not None:
                return self._layout.matches(self.path)
            return self.path.read_bytes() == self.ring.encoded
        except OSError:
            return False

    def _adopt(self, ring: KeyRing) -> None:
        if ring is not self.ring or self._is_outdated:
            self._write(ring)
            _ = ring.fingerprint  # Other threads must not have to compute it.
            self.ring, self._is_outdated = ring, False

    def _write(self, ring: KeyRing) -> None:
        layout, self._layout = None if self._is_outdated else self._layout, None
        try:
            if layout is not None and ring.trees.keys() == self.ring.trees.keys():
                trees = enumerate(ring.trees.values())
                changes = [(number, tree) for number, tree in trees if tree is not self.ring.trees[tree.id]]
                self._is_outdated = True
                try:
                    layout.write_removals(self.path, changes)
                except EntriesDamaged, FileNotFoundError:
                    self._is_damaged = True
                else:
                    self._layout = layout
                    return
            self._is_outdated = bool(self.ring.trees)
            self._replace_file(ring)
        except EngineStopped as error:  # A failed sync of this file loses no payment, so the process continues.
            raise OSError(str(error)) from error

    def _replace_file(self, ring: KeyRing) -> None:
        if self._is_damaged:
            with suppress(FileNotFoundError):
                self.path.rename(self.path.with_name(name_damaged_file()))
                sync_folder(self.path.parent)
            self._is_damaged, self.copies = False, self._list_copies()
        if self.may_use_entries:
            entries = encode_entries(list(ring.trees.values()))
            write_durably(self.path, entries.tobytes())
            self._layout = EntryLayout(entries, len(ring.trees))
        else:
            write_durably(self.path, ring.encoded)
