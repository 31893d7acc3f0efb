"""Simulates disk errors and clock faults for the processes of one machine.

`bad_machine.c` is compiled on demand and loaded into each process with LD_PRELOAD. It reads a small memory-mapped
control file that `FaultyMachine` writes. A change takes effect immediately, in running and future processes.
"""

import errno
import random
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from chaos.fault_injection.folders import ReplaceNode
from chaos.fault_injection.injector import FaultAction, FaultContext, InjectableFault
from chaos.fault_injection.processes import get_fault_scope

SOURCE: Final = Path(__file__).with_suffix(".c")
COMPILE_S_MAX: Final = 60.0
CLOCK_SKEWS_S: Final = (0.5, 5.0, 60.0, 3600.0)
"""The offsets in seconds, forward or back, by which the clock fault shifts a machine's clock.

A group adopts a shift of up to ten seconds in its timestamps immediately (see `engine.service.clocks.clock`).
"""
NS_PER_S: Final = 10**9
_CONTROL_FILE_LAYOUT: Final = struct.Struct("<qii")


class MachineFaults(NamedTuple):
    """The disk and clock faults of one machine. The defaults describe a healthy machine."""

    clock_ahead_ns: int = 0
    sync_error: int = 0
    """The `errno` with which every sync fails, or 0 if syncs succeed."""
    is_full: bool = False
    """Whether the disk is full, so that no file can grow."""


class FaultyMachine:
    """Controls the simulated disk and clock faults of one machine, which starts out healthy."""

    def __init__(self, library: Path, control_file: Path) -> None:
        """Set up a healthy machine.

        `library` is the preload library from `compile_fault_library`, and `control_file` is the file from which that
        library reads the current faults.
        """
        self._library, self._control_file = library.resolve(), control_file.resolve()
        self.set_faults(MachineFaults())

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables with which the machine's processes must be started."""
        return {"LD_PRELOAD": str(self._library), "BAD_MACHINE": str(self._control_file)}

    def set_faults(self, faults: MachineFaults) -> None:
        """Replace the machine's current faults with `faults`."""
        # Overwrite the file in place, because running processes have it mapped.
        with self._control_file.open("r+b" if self._control_file.exists() else "wb") as file:
            file.write(_CONTROL_FILE_LAYOUT.pack(*faults))


def compile_fault_library(folder: Path) -> Path:
    """Compile the preload library into `folder` and return its path. Raises RuntimeError if that fails."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise RuntimeError("no C compiler (cc) is installed, and this fault needs one: install gcc or clang")
    library = folder / "bad_machine.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(SOURCE), "-ldl"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=COMPILE_S_MAX, check=False)
    if result.returncode:
        raise RuntimeError(f"{SOURCE.name} does not compile here: {result.stderr.strip()[:200]}")
    return library


def disk_and_clock_faults(
    machines: Mapping[str, FaultyMachine], replace: ReplaceNode, rng: random.Random
) -> Iterator[InjectableFault]:
    """Yield the disk and clock faults for each node. `machines` maps each node's name to its machine."""

    def draw_wrong_clock() -> MachineFaults:
        return MachineFaults(clock_ahead_ns=int(rng.choice(CLOCK_SKEWS_S) * rng.choice((-1, 1)) * NS_PER_S))

    for name, machine in machines.items():
        scope = get_fault_scope(name)
        fill = _build_machine_action(machine, lambda: MachineFaults(is_full=True))
        fail = _build_machine_action(machine, lambda: MachineFaults(sync_error=errno.EIO))
        yield InjectableFault("fill the disk of", name, scope, fill)
        yield InjectableFault("set the clock of", name, scope, _build_machine_action(machine, draw_wrong_clock))
        yield InjectableFault("fail the disk of", name, scope, _followed_by_replacement(name, fail, replace))


def _build_machine_action(machine: FaultyMachine, troubles: Callable[[], MachineFaults]) -> FaultAction:
    async def trouble(context: FaultContext) -> str:
        chosen_faults = troubles()
        machine.set_faults(chosen_faults)
        if chosen_faults.clock_ahead_ns:
            context.remark(f"by {chosen_faults.clock_ahead_ns / NS_PER_S:+g} s")
        try:
            await context.sleep(context.duration_s)
        finally:
            machine.set_faults(MachineFaults())
        return ""

    return trouble


def _followed_by_replacement(name: str, fault: FaultAction, replace: ReplaceNode) -> FaultAction:
    async def do(context: FaultContext) -> str:
        return await fault(context) or await replace(name)

    return do
