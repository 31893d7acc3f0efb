"""Gives each emulated machine an equal part of this computer's processors: a core, or a CPU quota."""

import os
from collections.abc import Iterator, Sequence, Set
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, Literal, NamedTuple

from bench.harness.scale_out.slow_clock import compile_library

CGROUP_ROOT: Final = Path("/sys/fs/cgroup")
QUOTA_US: Final = 1500
"""A machine's CPU time per period. It is short because a machine pauses after it, and Linux requires a millisecond."""
SERVERS_SHARE_MAX: Final = 0.3
"""The part of the computer that all machines may use together. The clients and the kernel need the remainder."""
CPU_SHARE_MIN: Final = 0.01
CPU_SHARE_DEFAULT_MAX: Final = 0.5

Machine = Sequence[int]
"""The ids of the processes on one emulated machine."""


class CpuLimit(NamedTuple):
    """The way in which all machines of a benchmark are limited."""

    method: Literal["cores", "quota", "projection"]
    share: float = 1.0
    """The real cores per machine, which is also the speed of the clocks during a measurement."""
    clock_library: Path | None = None
    reason: str = ""
    """Why the result is only a projection."""

    @contextmanager
    def apply(self, machines: Sequence[Machine], clients: Sequence[int]) -> Iterator[None]:
        """Limit the machines while the body runs. Raises OSError if a process has ended."""
        with ExitStack() as stack:
            if self.method == "cores":
                cores = sorted(os.sched_getaffinity(0))
                for core, machine in zip(cores, machines, strict=False):
                    stack.enter_context(_pin(machine, {core}))
                stack.enter_context(_pin(clients, set(cores[len(machines) :])))
            elif self.method == "quota":
                for number, machine in enumerate(machines):
                    stack.enter_context(_enforce_quota(number, machine, self.share))
            yield


def choose_cpu_limit(machine_count: int, client_count: int, share: float | None, folder: Path) -> CpuLimit:
    """Return the most faithful limit that this computer allows for the largest cluster.

    A `share` requests a quota. The clock's library is compiled into `folder`.
    """
    core_count = len(os.sched_getaffinity(0))
    if share is None and core_count >= machine_count + client_count:
        return CpuLimit("cores")
    share = share or round(min(CPU_SHARE_DEFAULT_MAX, SERVERS_SHARE_MAX * core_count / machine_count), 3)
    if share < CPU_SHARE_MIN:
        return CpuLimit("projection", reason=f"{core_count} cores are too few for {machine_count} machines")
    try:
        with _enforce_quota(0, (), share):
            pass
    except OSError:
        return CpuLimit("projection", reason="CPU quotas need the right to create cgroups, which root has")
    if (library := compile_library(folder)) is None:
        return CpuLimit("projection", reason="CPU quotas need a C compiler (cc) and glibc 2.30 or later")
    return CpuLimit("quota", share, library)


@contextmanager
def _pin(pids: Sequence[int], cores: Set[int]) -> Iterator[None]:
    def move_threads(to_cores: Set[int]) -> None:
        for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").glob("*")):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), to_cores)

    try:
        move_threads(cores)
        yield
    finally:
        move_threads(os.sched_getaffinity(0))


@contextmanager
def _enforce_quota(number: int, pids: Machine, share: float) -> Iterator[None]:
    """Keep processes in a new cgroup with a quota, and then return them to the benchmark's own cgroup."""
    is_unified = (CGROUP_ROOT / "cgroup.controllers").exists()
    root, period_us = CGROUP_ROOT if is_unified else CGROUP_ROOT / "cpu", round(QUOTA_US / share)
    home, cgroup = _find_own_cgroup(root, "" if is_unified else "cpu"), root / f"posting-engine-{os.getpid()}-{number}"
    # The highest weight lets a machine use its quota without waiting for other processes.
    settings = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": QUOTA_US, "cpu.shares": 262_144}
    unified_settings = {"cpu.max": f"{QUOTA_US} {period_us}", "cpu.weight": 10_000}
    cgroup.mkdir()
    try:
        for name, value in (unified_settings if is_unified else settings).items():
            with (cgroup / name).open("r+") as file:  # The file is missing unless the CPU controller is enabled.
                file.write(str(value))
        for pid in pids:
            (cgroup / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(OSError):
            for member in (cgroup / "cgroup.procs").read_text().split():
                with suppress(ProcessLookupError):
                    (home / "cgroup.procs").write_text(member)
        cgroup.rmdir()


def _find_own_cgroup(root: Path, controller: str) -> Path:
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, path = line.split(":", 2)
        if controller in controllers.split(",") and (cgroup := root / path.lstrip("/")).is_dir():
            return cgroup
    return root
