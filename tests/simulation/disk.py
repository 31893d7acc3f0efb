"""The disk of a simulated replica, which survives crashes and can crash the replica during an operation.

A process crash keeps all writes. A power failure keeps the synced data, while each unsynced operation is kept, lost or
torn at a sector boundary, as `tests.support.storage.crash_images` allows.
"""

import random

from tests.support.replication.memory_disk import MemoryDisk
from tests.support.storage.crash_images import Image, Operation


class Crash(BaseException):
    """Simulates a replica crash during a disk operation. It is a BaseException, so that no handler catches it."""

    def __init__(self, replica: str, *, again: bool = False) -> None:
        """Create the crash. `again` means that leftover code of an already crashed process used the disk."""
        super().__init__(replica)
        self.replica, self.again = replica, again


class SimulatedDisk(MemoryDisk):
    """A `MemoryDisk` that raises `Crash` after `fuse` more operations, if `fuse` is set."""

    def __init__(self, replica: str, rng: random.Random) -> None:
        super().__init__(salt=rng.getrandbits(32))
        self.replica, self.rng = replica, rng
        self.fuse: int | None = None
        self.before = self._burn

    def fall(self, *, power: bool) -> None:
        """Close all descriptors after a crash. If `power` is set, unsynced data may also be lost."""
        self.fuse = None
        self.close_all()
        if power:
            self.put_back(self.trace.random_image(self.trace.now, self.rng.getrandbits(32)))

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.put_back(Image())

    def close(self, descriptor: int) -> None:
        """Close a descriptor, tolerating one that a crash has already closed."""
        if descriptor in self._open:
            super().close(descriptor)

    def random_u32(self) -> int:
        return self.rng.getrandbits(32)

    def _burn(self, _: Operation) -> None:
        if self.fuse is not None:
            self.fuse -= 1
            if self.fuse < 0:
                raise Crash(self.replica)
