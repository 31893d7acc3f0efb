"""Divides the kernel's entry points among the worker processes of `operations.local_cluster.kernels`.

A function is compiled when its module is imported, and modules import each other. Without claims, a worker would
therefore repeat the work that another worker has started. A claim is a lock on one byte of a shared file, so it ends
with its process.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final

_claim_files: Final[list[IO[str]]] = []


@contextmanager
def share_compilation(folder: Path) -> Iterator[None]:
    """Skip the entry points that other processes claim in a cache folder. This process must not call any of them."""
    with (folder / "claims").open("a") as file:
        _claim_files.append(file)
        try:
            yield
        finally:
            _claim_files.pop()


def claim_entry_point(name: str) -> bool:
    """Claim the entry point with this qualified name, or return False if another worker has claimed it.

    Outside `share_compilation`, every claim succeeds.
    """
    offset = int.from_bytes(hashlib.sha256(name.encode()).digest()[:7])
    try:
        for file in _claim_files:
            import fcntl  # noqa: PLC0415 - Windows has no such module, and no workers that share a compilation

            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
    except BlockingIOError, PermissionError:
        return False
    return True
