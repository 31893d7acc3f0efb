"""Simulates disk and clock faults for the processes of one machine.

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

from chaos.fault_injection.folders import Replace
from chaos.fault_injection.injector import Do, Fault, Hurt
from chaos.fault_injection.processes import LASTS_S, place_of

SOURCE: Final = Path(__file__).with_suffix(".c")
COMPILE_S_MAX: Final = 60.0
CLOCK_S: Final = (0.5, 5.0, 60.0, 3600.0)
"""The offsets, in either direction, by which a clock is skewed. Groups follow a skew of up to ten seconds."""
SYNC_MS: Final = (5, 50, 500)
NS_PER_S: Final = 10**9
_TROUBLES: Final = struct.Struct("<qqii")


class Troubles(NamedTuple):
    """The disk and clock faults of one machine. The defaults describe a healthy machine."""

    clock_ahead_ns: int = 0
    sync_delay_us: int = 0
    sync_error: int = 0
    """The `errno` with which every sync fails, or 0 if syncs succeed."""
    is_full: bool = False
    """Whether the disk is full, so that no file can grow."""


class BadMachine:
    """Controls the simulated disk and clock faults of one machine, which starts out healthy."""

    def __init__(self, library: Path, told: Path) -> None:
        """`library` is the result of `compile_fault_library`, and `control_file` is the file shared with it."""
        self._library, self._told = library.resolve(), told.resolve()
        self.have(Troubles())

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables with which the machine's processes must be started."""
        return {"LD_PRELOAD": str(self._library), "BAD_MACHINE": str(self._told)}

    def have(self, troubles: Troubles) -> None:
        """Replace the machine's current faults with `faults`."""
        # Overwrite the file in place, because running processes have it mapped.
        with self._told.open("r+b" if self._told.exists() else "wb") as file:
            file.write(_TROUBLES.pack(*troubles))


def compiled(folder: Path) -> Path:
    """Compile the preload library into `folder` and return its path. Raises RuntimeError if that fails."""
    compiler = shutil.which("cc") or shutil.which("gcc")
    if compiler is None:
        raise RuntimeError("no C compiler (cc) is installed")
    library = folder / "bad_machine.so"
    command = [compiler, "-shared", "-fPIC", "-O2", "-o", str(library), str(SOURCE), "-ldl"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=COMPILE_S_MAX, check=False)
    if result.returncode:
        raise RuntimeError(f"{SOURCE.name} does not compile here: {result.stderr.strip()[:200]}")
    return library


def disk_and_clock_faults(bad: Mapping[str, BadMachine], replace: Replace, rng: random.Random) -> Iterator[Fault]:
    """Yield the disk and clock faults for each node. `machines` maps each node's name to its machine."""
    for name, machine in bad.items():

        def slow() -> Troubles:
            return Troubles(sync_delay_us=1000 * rng.choice(SYNC_MS))

        def full() -> Troubles:
            return Troubles(is_full=True)

        def failing() -> Troubles:
            return Troubles(sync_error=errno.EIO)

        def wrong() -> Troubles:
            return Troubles(clock_ahead_ns=int(rng.choice(CLOCK_S) * rng.choice((-1, 1)) * NS_PER_S))

        place = place_of(name)
        yield Fault("slow the disk of", name, place, _trouble(machine, slow, rng))
        yield Fault("fill the disk of", name, place, _trouble(machine, full, rng))
        yield Fault("set the clock of", name, place, _trouble(machine, wrong, rng))
        yield Fault("fail the disk of", name, place, _replaced(name, _trouble(machine, failing, rng), replace))


def _trouble(machine: BadMachine, troubles: Callable[[], Troubles], rng: random.Random) -> Do:
    async def trouble(hurt: Hurt) -> str:
        chosen = troubles()
        machine.have(chosen)
        if words := _words(chosen):
            hurt.tell(words)
        try:
            await hurt.rest(rng.choice(LASTS_S))
        finally:
            machine.have(Troubles())
        return ""

    return trouble


def _words(troubles: Troubles) -> str:
    if troubles.clock_ahead_ns:
        return f"its clock is {troubles.clock_ahead_ns / NS_PER_S:+g} s from the others'"
    return f"each sync takes {troubles.sync_delay_us // 1000} ms more" if troubles.sync_delay_us else ""


def _replaced(name: str, fault: Do, replace: Replace) -> Do:
    async def do(hurt: Hurt) -> str:
        return await fault(hurt) or await replace(name)

    return do
