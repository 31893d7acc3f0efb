"""An in-memory disk that can simulate a crash, which keeps synced data and a random part of unsynced data.

It is a synchronous, deterministic replacement for `engine.replication.wal.disk.Disk`, and it traces every write.
"""

import random
from collections.abc import Callable, Sequence
from pathlib import Path

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.wal.disk import BytesLike, Disk
from tests.support.storage.crash_images import Image, Name, Operation, Remove, Resize, Sync, SyncFolder, Trace, Write


class MemoryDisk(Disk):
    """An in-memory `Disk` that records every change in `trace`.

    The `before` hook sees each change first and may raise to inject a failure. Descriptors are not real file
    descriptors.
    """

    def __init__(self, image: Image | None = None, salt: int = 0x5EED) -> None:
        """Create a disk that durably holds the contents of `image`."""
        self.before: Callable[[Operation], None] = lambda _: None
        self.salt = salt
        self.capacity_bytes: int | None = None
        self._open: dict[int, int] = {}
        self._locked: set[Path] = set()
        self._locks: dict[int, Path] = {}
        self._next_descriptor = 1
        self.put_back(image or Image())

    def put_back(self, image: Image) -> None:
        """Replace the disk's contents with a durable image. No file may be open."""
        self.trace = Trace(image)
        self._names: dict[Path, int] = {path: file for file, path in enumerate(image.files)}
        self._bytes = {file: bytearray(content) for file, content in enumerate(image.files.values())}
        self._next_file = len(self._names)

    def lose(self, path: Path) -> None:
        """Remove a file if it exists, to simulate its loss outside the process."""
        if self._names.pop(path, None) is not None:
            self.trace.add(Remove(path))

    @property
    def paths(self) -> list[Path]:
        """The paths of all files, sorted."""
        return sorted(self._names)

    def crash(self, source: random.Random) -> MemoryDisk:
        """Return the disk as a restart would find it after a power failure. Do not use this instance afterwards."""
        return MemoryDisk(self.trace.random_image(self.trace.now, source.getrandbits(32)), source.getrandbits(32))

    def close_all(self) -> None:
        """Simulate a process exit, which drops descriptors and locks but keeps all written data."""
        self._open.clear()
        self._locks.clear()
        self._locked.clear()

    def content(self, path: Path) -> bytearray:
        """Return the mutable bytes of a file, so that a test can corrupt them."""
        return self._bytes[self._names[path]]

    def image(self) -> Image:
        """Return the current contents of all files, including unsynced writes."""
        return Image({path: bytes(self._bytes[file]) for path, file in self._names.items()})

    # -- The `Disk` interface

    def make_folder(self, folder: Path) -> None:
        """Do nothing, because this disk does not model folders."""

    def list_names(self, folder: Path) -> list[str]:
        """Return the sorted file names in a folder."""
        return sorted(path.name for path in self._names if path.parent == folder)

    def lock(self, path: Path) -> int:
        """Open and lock a file. Raises EngineStopped if the file is already locked."""
        if path in self._locked:
            raise EngineStopped(ExitCode.FOLDER_IN_USE, f"another process has the log in {path.parent} open")
        descriptor = self.open(path, create=True)
        self._locked.add(path)
        self._locks[descriptor] = path
        return descriptor

    def open(self, path: Path, *, create: bool = False) -> int:
        """Open a file, optionally creating it, and return its descriptor."""
        if path not in self._names:
            if not create:
                raise EngineStopped(ExitCode.FAILED, f"cannot open {path}: no such file")
            self._trace(Name(self._next_file, path))
            self._names[path] = self._next_file
            self._bytes[self._next_file] = bytearray()
            self._next_file += 1
        self._next_descriptor += 1
        self._open[self._next_descriptor] = self._names[path]
        return self._next_descriptor

    def close(self, descriptor: int) -> None:
        """Close a descriptor and release its lock, if any."""
        del self._open[descriptor]
        self._locked.discard(self._locks.pop(descriptor, Path()))

    def size(self, descriptor: int) -> int:
        """Return the size of a file in bytes."""
        return len(self._bytes[self._open[descriptor]])

    def allocate(self, descriptor: int, length: int) -> None:
        """Extend a file with zeros. Raises EngineStopped (DISK_FULL) if that would exceed `capacity_bytes`."""
        file = self._open[descriptor]
        used = sum(len(self._bytes[named]) for named in self._names.values())
        if self.capacity_bytes is not None and used + length > self.capacity_bytes:
            raise EngineStopped(ExitCode.DISK_FULL, "the disk is full; free space and start again")
        self._trace(Resize(file, length))
        self._bytes[file].extend(bytes(max(0, length - len(self._bytes[file]))))

    def pread(self, descriptor: int, length: int, offset: int) -> bytes:
        """Read up to `length` bytes at an offset."""
        return bytes(memoryview(self._bytes[self._open[descriptor]])[offset : offset + length])

    def pwrite(self, descriptor: int, buffers: Sequence[BytesLike], offset: int) -> None:
        """Write the buffers at an offset, extending the file if necessary."""
        file, data = self._open[descriptor], b"".join(buffers)
        self._trace(Write(file, offset, data))
        content = self._bytes[file]
        content.extend(bytes(max(0, offset + len(data) - len(content))))
        content[offset : offset + len(data)] = data

    def sync(self, descriptor: int) -> None:
        """Record a file sync in the trace."""
        self._trace(Sync(self._open[descriptor]))

    def sync_folder(self, folder: Path) -> None:
        """Record a folder sync in the trace."""
        self._trace(SyncFolder(folder))

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file, replacing any file at the new path."""
        self._trace(Name(self._names[old], new, old))
        self._names[new] = self._names.pop(old)

    def remove(self, path: Path) -> None:
        """Remove a file."""
        self._trace(Remove(path))
        del self._names[path]

    def random_u32(self) -> int:
        """Return the fixed salt, so that runs are deterministic."""
        return self.salt

    def _trace(self, operation: Operation) -> None:
        self.before(operation)
        self.trace.add(operation)
