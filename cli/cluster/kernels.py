"""The first start on a machine compiles the kernels, if no wheel brought their machine code: seen, once, and in time of
its own.
"""

import compileall
import fcntl
import importlib
import multiprocessing
import os
import pkgutil
import re
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import wait
from pathlib import Path
from typing import Final

import click

from apps.common.child_process import end_with_parent
from engine.core.machine_code import ENGINE, is_complete, is_writable, mark, place
from engine.exit_codes import ExitCode, require

# Ending with the process that started this one, however that ends (prctl(2); elsewhere than on Linux: not at all).


_PACKAGES: Final = ("engine", "router", "cli", "apps", "chaos", "postingengine")
_SHARES: Final = (
    ("engine.core.kernel.steps", "engine.core.kernel.step_replay"),
    (
        "engine.core.kernel.apply",
        "engine.core.kernel.check_request",
        "engine.core.kernel.replay",
        "engine.service.hot_accounts.sketch",
        "engine.core.cross_group.digests",
        "engine.storage.ids.index",
        "engine.storage.views.tail",
    ),
)
"""The modules whose entry points take nearly all of the time, for two processes. More would not be faster: each
compiles anew what its modules have in common with those of the others."""
SAY_EVERY_S: Final = 10.0
_KEPT: Final = re.compile(r"^@_?(?:entry|kept)\(", re.MULTILINE)
"""A function whose machine code is kept, in a source."""
_QUOTA: Final = Path("/sys/fs/cgroup/cpu.max")

Announce = Callable[[str], None]
_IS_LOADED: Final = threading.Event()
"""Set where this process, and so its forks, has all the code that it needs."""


def compile_in_sight() -> None:
    """Compile what is missing, and tell of it on standard error."""
    compile_once(lambda sentence: click.echo(sentence, err=True))


def keep_loaded() -> None:
    """Have this process and its forks go by the code that it has loaded, whatever is installed over it meanwhile."""
    _IS_LOADED.set()


def compile_once(announce: Announce) -> None:
    """Compile what is missing, however long it takes; return at once if nothing is."""
    if _IS_LOADED.is_set():
        return
    # Processes started from here must look where this one does.
    os.environ["NUMBA_CACHE_DIR"] = str(place())
    if is_complete():
        return
    where = f"the folder {place()} for machine code cannot be written: name another one with NUMBA_CACHE_DIR"
    require(is_writable(place()), ExitCode.FAILED, where)
    with _alone(announce):
        if not is_complete():
            _compile_all(announce)


@contextmanager
def _alone(announce: Announce) -> Iterator[None]:
    """Let one process compile; the others wait for it. Its end, however it comes, lets the next one go on."""
    with (place() / "compiling").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            announce("Another process compiles the engine's kernels: waiting for it.")
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _compile_all(announce: Announce) -> None:
    began, total = time.monotonic(), sum(len(_KEPT.findall(path.read_text())) for path in ENGINE.rglob("*.py"))
    workers = min(processors(), len(_SHARES))
    announce(
        "Compiling the engine's kernels, once for this installation: no machine code for this Python, Numba and "
        "processor came with it. It takes a minute or two, more where processors are slow or busy."
    )
    shares = [sum(_SHARES[first::workers], ()) for first in range(workers)]
    # Whoever stops this process, or kills it, need not wait for these: as daemons they end with it.
    left = [
        multiprocessing.get_context("spawn").Process(target=_share, args=(os.getpid(), one), daemon=True)
        for one in shares
    ]
    for one in left:
        one.start()
    while left:
        ended = wait([one.sentinel for one in left], SAY_EVERY_S)
        left = [one for one in left if one.sentinel not in ended]
        made = {path.name.rpartition("-")[0] for path in place().rglob("*.nbi")}  # the line behind it changes
        announce(f"{min(len(made), total)} of {total} functions compiled after {time.monotonic() - began:.0f} s")
    _load_all()  # compiles what no share had
    announce(f"{total} of {total} functions compiled after {time.monotonic() - began:.0f} s")
    (place() / mark()).touch()


def copy_into(folder: Path, announce: Announce) -> None:
    """Copy the machine code of this engine into an empty folder, for a wheel; what is missing is compiled before."""
    compile_once(announce)
    _load_all()
    # Numba's functions know where their code lies; beside it is that of earlier sources.
    modules = [module for name, module in sys.modules.items() if name.startswith("engine.")]
    caches = [getattr(one, "_cache", None) for module in modules for one in vars(module).values()]
    for used in {str(path) for one in caches if (path := getattr(one, "cache_path", None))}:
        shutil.copytree(used, folder / Path(used).relative_to(place()))
    (folder / mark()).touch()


def write_byte_code() -> None:
    """Interpreters do not write it where PYTHONDONTWRITEBYTECODE is set: each start would take a quarter longer."""
    for package in _PACKAGES:
        for folder in importlib.import_module(package).__path__:
            compileall.compile_dir(folder, quiet=2)


def processors(quota: Path = _QUOTA) -> int:
    """Return how many processors this process may keep busy, at least one: a container's share, not the machine's."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    try:
        time_us, period_us = quota.read_text().split()
        return max(1, min(allowed, int(time_us) // int(period_us)))
    except (OSError, ValueError):  # no group of control, or "max": no bound
        return allowed


def _share(parent: int, modules: Iterable[str]) -> None:
    """Compile a part. What fails here fails again, and is told, in the process that needs it."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # of a terminal: the parent hears it, too
    end_with_parent(parent)
    _load(modules)


def _load_all() -> None:
    import engine

    _load(module.name for module in pkgutil.walk_packages(engine.__path__, "engine."))


def _load(modules: Iterable[str]) -> None:
    for module in modules:
        importlib.import_module(module)
