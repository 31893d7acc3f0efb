"""Faults of the offline commands: a kill at a random change of their files, and damage to their archive."""

import os
import random
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

from engine.storage import environment

FILE_CALL_WEIGHTS: Final = {"mkdir": 1, "rmdir": 1, "unlink": 1, "fsync": 1, "fdatasync": 1, "replace": 3, "rename": 30}
"""The relative chance of a kill before each call. The few renames commit a restore, and would rarely be met."""
LMDB_LOCK_FILE: Final = "lock.mdb"


class _Images:
    """Keeps a copy of a folder from one random moment of those that are offered."""

    def __init__(self, folder: Path, rng: random.Random) -> None:
        self._folder, self._rng, self._total_weight = folder, rng, 0
        self._is_copying, self.copy = False, folder.with_name(f"{folder.name}-image")

    def _offer(self, weight: int) -> None:
        if self._is_copying or threading.current_thread() is not threading.main_thread():
            return
        self._total_weight += weight
        if self._rng.randrange(self._total_weight) < weight:
            self._is_copying = True
            shutil.rmtree(self.copy, ignore_errors=True)
            shutil.copytree(self._folder, self.copy, ignore=shutil.ignore_patterns(LMDB_LOCK_FILE))
            self._is_copying = False

    def offer_before(self, function: Callable[..., Any], weight: int) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            self._offer(weight)
            return function(*arguments, **options)

        return call


@contextmanager
def kill_at_random(folder: Path, rng: random.Random) -> Iterator[None]:
    """Leave `folder` as if the code in the block had been killed before one of its file operations or transactions.

    The block runs to its end, and a copy replaces the folder, because an exception would let the code clean up.
    """
    images = _Images(folder, rng)
    with ExitStack() as patches:
        for owner, name in (*((os, name) for name in FILE_CALL_WEIGHTS), (environment, "translate_storage_errors")):
            call = images.offer_before(getattr(owner, name), FILE_CALL_WEIGHTS.get(name, 1))
            patches.enter_context(mock.patch.object(owner, name, call))
        yield
    shutil.rmtree(folder)
    images.copy.rename(folder)


@contextmanager
def damage_file(archive: Path, rng: random.Random) -> Iterator[tuple[Path, str]]:
    """Flip a bit of one of an archive's files, truncate it or delete it during the block. Yields it and the damage."""
    path = rng.choice(sorted(path for path in archive.rglob("*") if path.is_file() and path.stat().st_size))
    content = path.read_bytes()
    offset, damage = rng.randrange(len(content)), rng.choice(("flipped", "flipped", "truncated", "deleted"))
    if damage == "flipped":
        path.write_bytes(content[:offset] + bytes([content[offset] ^ 1 << rng.randrange(8)]) + content[offset + 1 :])
    elif damage == "truncated":
        path.write_bytes(content[:offset])
    else:
        path.unlink()
    try:
        yield path, f"{damage} at byte {offset}"
    finally:
        path.write_bytes(content)
