"""The files that a power failure during a backup leaves in its archive.

A sync of a file makes its bytes durable, and a sync of a folder makes its names durable. Each name and each sector that
has changed since may have its old or its new state, independently of the others.
"""

import os
import random
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

from tests.support.storage.crash_images import KEEP_CHANCES, SECTOR_BYTES

type Image = dict[str, bytes | Image]


class ArchiveDisk:
    """Tracks what is durable in a folder, and keeps the image of a power failure at one random sync."""

    def __init__(self, root: Path, rng: random.Random, open_files: ExitStack) -> None:
        self._root, self._rng, self._open_files, self._sync_count = root, rng, open_files, 0
        self._descriptors = dict[int, int]()
        """An open descriptor per inode, which keeps a replaced file readable and its inode from being reused."""
        self._durable = {self._pin(path): self._read(self._pin(path)) for path in (root, *root.rglob("*"))}
        self._image: Image = {}

    def _pin(self, path: Path) -> int:
        if (inode := path.stat().st_ino) not in self._descriptors:
            self._descriptors[inode] = os.open(path, os.O_RDONLY)
            self._open_files.callback(os.close, self._descriptors[inode])
        return inode

    def _read(self, inode: int) -> bytes | dict[str, int]:
        """Return a file's current bytes, or a folder's inodes by name."""
        path = Path(f"/proc/self/fd/{self._descriptors[inode]}")
        return {entry.name: self._pin(entry) for entry in path.iterdir()} if path.is_dir() else path.read_bytes()

    def sync(self, descriptor: int) -> None:
        """Offer the moment before a sync for the failure, and then make the file or folder durable."""
        if (path := Path(f"/proc/self/fd/{descriptor}")).readlink().is_relative_to(self._root):
            self._sync_count += 1
            if not self._rng.randrange(self._sync_count):
                self._image = self.draw_image()
            self._durable[self._pin(path)] = self._read(self._pin(path))

    def draw_image(self) -> Image:
        """Return the files after a power failure at this moment."""
        return self._draw(self._pin(self._root), self._rng.choice(KEEP_CHANCES))

    def _draw(self, inode: int, keep_chance: float) -> bytes | Image:
        def choose[T](old: T, new: T) -> T:
            return new if old == new or self._rng.random() < keep_chance else old

        current = self._read(inode)
        durable = self._durable.get(inode, type(current)())
        if isinstance(current, dict):
            inodes = {name: choose(durable.get(name), current.get(name)) for name in sorted(durable | current)}
            return {name: self._draw(entry, keep_chance) for name, entry in inodes.items() if entry}
        size = choose(len(durable), len(current))
        old, new = durable.ljust(size, b"\0"), (current + durable[len(current) :]).ljust(size, b"\0")
        sectors = (slice(offset, offset + SECTOR_BYTES) for offset in range(0, size, SECTOR_BYTES))
        return b"".join(choose(old[sector], new[sector]) for sector in sectors)[:size]

    def cut_power(self, *, is_after_commit: bool) -> None:
        """Replace the folder with the image of a failure before a random sync, or of a failure now."""
        image = self.draw_image() if is_after_commit else self._image
        shutil.rmtree(self._root)
        _write_image(self._root, image)


def _write_image(path: Path, image: bytes | Image) -> None:
    if isinstance(image, bytes):
        path.write_bytes(image)
        return
    path.mkdir()
    for name, entry in image.items():
        _write_image(path / name, entry)


@contextmanager
def track_syncs(root: Path, rng: random.Random) -> Iterator[ArchiveDisk]:
    """Track the syncs in a folder, whose present files count as durable. The syncs themselves are skipped."""
    root.mkdir(exist_ok=True)
    with ExitStack() as open_files:
        disk = ArchiveDisk(root.resolve(), rng, open_files)
        with mock.patch("engine.storage.files.sync_file", disk.sync):
            yield disk
