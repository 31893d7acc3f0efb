"""Data folders that are emptied or damaged below a running replica, which is then replaced."""

import os
import random
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import Final

from chaos.fault_injection.injector import Do, Fault, Hurt
from chaos.fault_injection.processes import LASTS_S, Processes, place_of, send

Replace = Callable[[str], Awaitable[str]]
"""Does for a node what an operator does who has lost its folder; returns what went wrong, or nothing."""

PAGE_BYTES: Final = 4096
TRIES: Final = 1000


def folder_faults(
    folders: Mapping[str, Path], processes: Processes, replace: Replace, rng: random.Random
) -> Iterator[Fault]:
    """`folders`: of each node, by its name."""
    for name, folder in folders.items():

        def empty(_: Hurt, folder: Path = folder) -> str:
            shutil.rmtree(folder, ignore_errors=True)
            return ""

        def flip(hurt: Hurt, folder: Path = folder) -> str:
            if found := flip_bit(folder, rng):
                hurt.tell(found)
            return "" if found else "nothing is written there"

        yield Fault("empty the folder of", name, place_of(name), _lose(name, empty, processes, replace, rng))
        yield Fault("flip a bit of", name, place_of(name), _lose(name, flip, processes, replace, rng))


def flip_bit(folder: Path, rng: random.Random) -> str:
    """Change one bit of what a data folder holds, where something is written; return where."""
    files = sorted(path for path in folder.rglob("*") if path.is_file() and path.stat().st_size)
    for _ in range(TRIES if files else 0):
        path = rng.choice(files)
        with path.open("r+b", buffering=0) as file:
            page = rng.randrange(max(1, path.stat().st_size // PAGE_BYTES)) * PAGE_BYTES
            written = [at for at, byte in enumerate(os.pread(file.fileno(), PAGE_BYTES, page)) if byte]
            if written:
                at = page + rng.choice(written)
                (byte,) = os.pread(file.fileno(), 1, at)
                os.pwrite(file.fileno(), bytes([byte ^ 1 << rng.randrange(8)]), at)
                return f"{path.relative_to(folder.parents[1])}, byte {at}"
    return ""


def _lose(name: str, damage: Callable[[Hurt], str], processes: Processes, replace: Replace, rng: random.Random) -> Do:
    async def lose(hurt: Hurt) -> str:
        """Damage the folder, let the node start with what is left, and replace it."""
        failed = damage(hurt)
        send(processes().get(name), signal.SIGKILL)
        await hurt.rest(rng.choice(LASTS_S))
        return await replace(name) or failed

    return lose
