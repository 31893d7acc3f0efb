"""Finds how much memory this process may use, and how much it uses."""

import mmap
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from engine.host.unix import resource

PROCESS_FOLDER: Final = Path("/proc/self")
CGROUP_FOLDER: Final = Path("/sys/fs/cgroup")
ADDRESS_SPACE_FACTOR: Final = 2
"""The address space that a byte in use needs, because a table may be half empty."""


def find_memory_bytes_max(mapped_file_bytes: int = 0, sharing_count: int = 1) -> int:
    """Return the lowest limit that the machine, the control groups and the resource limits put on this process.

    `mapped_file_bytes` is the address space that the process needs for files. `sharing_count` processes, including this
    one, get equal parts of the limits of the machine and of the control groups.
    """
    limits = [min([os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE, *_read_cgroup_limits()]) // sharing_count]
    for kind, unusable_bytes in ((resource.RLIMIT_DATA, 0), (resource.RLIMIT_AS, mapped_file_bytes)):
        if (soft_limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
            limits.append(max(0, soft_limit - unusable_bytes) // ADDRESS_SPACE_FACTOR)
    return min(limits)


def read_used_memory_bytes() -> int:
    """Return the resident memory of this process without mapped files, or 0 if the system does not report it."""
    if len(fields := _read_text(PROCESS_FOLDER / "statm").split()) < 3:
        return 0
    return (int(fields[1]) - int(fields[2])) * mmap.PAGESIZE


def _read_cgroup_limits() -> Iterator[int]:
    """Yield the memory limits of this process's control group and of its ancestors, in cgroup versions 1 and 2."""
    for line in _read_text(PROCESS_FOLDER / "cgroup").splitlines():
        _, controllers, name = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        root = CGROUP_FOLDER / "memory" if controllers else CGROUP_FOLDER
        path = Path(name.lstrip("/"))
        for folder in (path, *path.parents):  # A container may see its own control group as the root.
            for file_name in ("memory.limit_in_bytes",) if controllers else ("memory.max", "memory.high"):
                if (text := _read_text(root / folder / file_name).strip()).isdecimal():
                    yield int(text)
            # Version 1 reports the limits of the ancestors that a container cannot see.
            statistics = _read_text(root / folder / "memory.stat") if controllers else ""
            yield from map(int, re.findall(r"^hierarchical_memory_limit (\d+)$", statistics, re.MULTILINE))


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
