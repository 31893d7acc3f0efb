"""Reads the CPU time, memory and disk writes of processes from /proc."""

import contextlib
import ctypes
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
PAGE_BYTES: Final = os.sysconf("SC_PAGE_SIZE")
DISK_BLOCK_BYTES: Final = 512


class ProcessUsage(NamedTuple):
    """CPU time and memory of one process."""

    cpu_s: float
    """User and system time of all its threads, seconds."""
    rss_mb: float
    """The process's current resident memory, in MB (10^6 bytes)."""


def read_usage(pid: int) -> ProcessUsage:
    """Read the usage of a running process. Raise FileNotFoundError if it has exited."""
    stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    resident_pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return ProcessUsage((int(stat[11]) + int(stat[12])) / TICKS_PER_S, resident_pages * PAGE_BYTES / 1e6)


def read_cpu_s(pid: int) -> float:
    """Return a process's CPU seconds, much more precisely than /proc does. Raise OSError if it has exited."""
    clock = ctypes.c_int()
    if error_number := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error_number, os.strerror(error_number))
    return time.clock_gettime(clock.value)


def read_written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to disk. Raise FileNotFoundError if it has exited."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def bytes_on_disk(folder: Path) -> int:
    """Sum the blocks that the files below `folder` occupy, in bytes; preallocated ones count as allocated."""
    return sum(path.stat().st_blocks * DISK_BLOCK_BYTES for path in folder.rglob("*") if path.is_file())


class ProcessTreeUsage(NamedTuple):
    """Combined usage of a process and its descendants, including those that have exited."""

    cpu_s: float
    """User and system time, seconds."""
    memory_mb: float
    """Current resident memory in MB (10^6 bytes). Shared pages are counted once."""
    written_bytes: int
    """Bytes that these processes have written to disk."""


def read_tree_usage(pid: int) -> ProcessTreeUsage:
    """Read the usage of a process and its descendants. Raise FileNotFoundError if the process has exited."""
    members, cpu_s = _sum_trees([pid], _stat_fields())
    written_bytes = read_written_bytes(pid)
    for descendant in members[1:]:
        with contextlib.suppress(OSError):
            written_bytes += read_written_bytes(descendant)
    return ProcessTreeUsage(cpu_s, sum(map(_proportional_mb, members)), written_bytes)


def read_trees_cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU seconds of unrelated processes and their descendants. A process that has exited counts as 0."""
    return _sum_trees(pids, _stat_fields())[1]


def read_each_tree_cpu_s(pids: Iterable[int]) -> dict[int, float]:
    """Return the CPU seconds of each process together with its descendants, by process id."""
    fields = _stat_fields()
    return {pid: _sum_trees([pid], fields)[1] for pid in pids}


def _sum_trees(pids: Iterable[int], fields: dict[int, list[str]]) -> tuple[list[int], float]:
    """Return the given processes followed by their descendants, and the CPU seconds of them all."""
    members = list(pids)
    for parent in members:
        members += [child for child, child_fields in fields.items() if int(child_fields[1]) == parent]
    ticks = sum(int(ticks) for member in members if member in fields for ticks in fields[member][11:15])
    return members, ticks / TICKS_PER_S


def _stat_fields() -> dict[int, list[str]]:
    """Return the /proc/PID/stat fields of every process, starting at the state field.

    Index 1 is the parent pid. Indexes 11 to 14 are CPU ticks, including those of exited children.
    """
    fields_by_pid = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            fields_by_pid[int(folder.name)] = (folder / "stat").read_text().rsplit(")", 1)[1].split()
    return fields_by_pid


def _proportional_mb(pid: int) -> float:
    with contextlib.suppress(OSError):
        for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines():
            if line.startswith("Pss:"):
                return int(line.split()[1]) * 1024 / 1e6
    return 0.0


def resident_mb(pid: int) -> tuple[float, float]:
    """Return a process's anonymous and file-backed resident memory in MB."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    status = {name: text for name, _, text in (line.partition(":") for line in lines)}
    anonymous, file_backed_mb = (int(status[name].split()[0]) * 1024 / 1e6 for name in ("RssAnon", "RssFile"))
    return anonymous, file_backed_mb


def read_peak_mb(pid: int) -> float:
    """Return a child process's highest resident memory so far in MB, or 0 if it has exited."""
    fields = Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()
    return int(fields[0]) * 1024 / 1e6 if fields else 0.0
