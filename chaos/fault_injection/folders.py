"""Faults that delete or corrupt a running replica's data folder and then replace the replica."""

import os
import random
import shutil
import signal
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from chaos.fault_injection.injector import FaultContext, InjectableFault
from chaos.fault_injection.processes import ProcessLister, get_fault_scope, send_signal

ReplaceNode = Callable[[str], Awaitable[str]]
"""Replaces a node that lost its folder, as an operator would. Returns an error message or an empty string."""

PAGE_BYTES: Final = 4096
FLIP_ATTEMPTS_MAX: Final = 1000


def folder_faults(
    folders: Mapping[str, Path], processes: ProcessLister, replace: ReplaceNode, rng: random.Random
) -> Iterator[InjectableFault]:
    """Yield the data folder faults for each node. `folders` maps each node's name to its data folder."""

    def empty(folder: Path, _: FaultContext) -> str:
        shutil.rmtree(folder, ignore_errors=True)
        return ""

    def flip(folder: Path, context: FaultContext) -> str:
        if location := flip_bit(folder, rng):
            context.remark(location)
        return "" if location else "the data folder contains no data to corrupt"

    async def lose(name: str, damage: Callable[[Path, FaultContext], str], context: FaultContext) -> str:
        """Damage the folder, kill the node so that it restarts on the damaged data, and then replace it."""
        error_message = damage(folders[name], context)
        send_signal(processes().get(name), signal.SIGKILL)
        await context.sleep(context.duration_s)
        return await replace(name) or error_message

    for name in folders:
        yield InjectableFault("empty the folder of", name, get_fault_scope(name), partial(lose, name, empty))
        yield InjectableFault("flip a bit of", name, get_fault_scope(name), partial(lose, name, flip))


def flip_bit(folder: Path, rng: random.Random) -> str:
    """Flip one bit of a random nonzero byte in a data folder. Return its location, or "" if there is no data."""
    files = sorted(path for path in folder.rglob("*") if path.is_file() and path.stat().st_size)
    for _ in range(FLIP_ATTEMPTS_MAX if files else 0):
        path = rng.choice(files)
        with path.open("r+b", buffering=0) as file:
            page = rng.randrange(max(1, path.stat().st_size // PAGE_BYTES)) * PAGE_BYTES
            nonzero_offsets = [offset for offset, byte in enumerate(os.pread(file.fileno(), PAGE_BYTES, page)) if byte]
            if nonzero_offsets:
                offset = page + rng.choice(nonzero_offsets)
                (byte,) = os.pread(file.fileno(), 1, offset)
                os.pwrite(file.fileno(), bytes([byte ^ 1 << rng.randrange(8)]), offset)
                return f"{path.relative_to(folder.parents[1])}, byte {offset}"
    return ""
