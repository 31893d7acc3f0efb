"""Compiles the Numba kernels before the first start, unless the wheel already contained their machine code.

Compilation is a separate step so that it shows progress, runs only once and does not count toward startup timeouts.
"""

import compileall
import fcntl
import gc
import importlib
import multiprocessing
import os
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

from engine.core.compiler.claims import share_compilation
from engine.core.compiler.machine_code import (
    ENGINE_FOLDER,
    compute_marker_name,
    find_cache_root,
    is_cache_complete,
    is_writable,
)
from engine.exit_codes import ExitCode, require
from operations.common.child_process import exit_with_parent

_PACKAGES: Final = ("engine", "router", "operations", "cli", "apps", "bench", "chaos", "postingengine")
_MODULES_BY_WORKER: Final = (
    ("engine.core.kernel.apply", "engine.core.cross_group.runs.kernel", "engine.core.cross_group.kernel.steps"),
    ("engine.core.kernel.replay", "engine.core.cross_group.kernel.step_replay"),
    ("engine.core.cross_group.kernel.steps",),
)
"""The modules that each worker process imports first. The modules of one worker share most of their helpers.

Further workers would gain little, because each one recompiles the helpers that its modules share with the others.
"""
_LATE_PACKAGES: Final = (
    "engine.core.kernel.",
    "engine.core.cross_group.kernel.",
    "engine.core.split.kernel.",
    "engine.core.cross_group.runs.",
    "engine.service.",
)
"""The packages that import the modules above. They come late, so that a worker rarely claims another's modules."""
PROGRESS_INTERVAL_S: Final = 10.0
_CACHED_FUNCTION_PATTERN: Final = re.compile(r"^@_?(?:entry|cached_jit)\(", re.MULTILINE)
"""Matches the decorator of a function whose machine code is cached, in order to count such functions."""
_CPU_QUOTA_PATH: Final = Path("/sys/fs/cgroup/cpu.max")

Announce = Callable[[str], None]
_IS_LOADED: Final = threading.Event()
"""Set after this process, and therefore each of its forks, has loaded all the code that it needs."""


def compile_with_progress() -> None:
    """Compile any Numba kernels that are not cached yet, and print the progress to standard error."""
    compile_once(lambda message: click.echo(message, err=True))


def pin_loaded_kernels() -> None:
    """Make this process and its forks keep the compiled Numba kernels that are already loaded, even if a new version is
    installed meanwhile.
    """
    _IS_LOADED.set()


def compile_once(announce: Announce) -> None:
    """Compile any Numba kernels that are not cached yet, without a time limit.

    Returns immediately if the cache is complete.
    """
    if _IS_LOADED.is_set():
        return
    # Child processes must use the same cache folder.
    os.environ["NUMBA_CACHE_DIR"] = str(find_cache_root())
    if is_cache_complete():
        return
    message = (
        f"the cache folder {find_cache_root()} for compiled code cannot be written: name another one with "
        "NUMBA_CACHE_DIR"
    )
    require(is_writable(find_cache_root()), ExitCode.FAILED, message)
    with _hold_compile_lock(announce):
        if not is_cache_complete():
            _compile_all(announce)


@contextmanager
def _hold_compile_lock(announce: Announce) -> Iterator[None]:
    """Hold the compile lock, waiting while another process compiles.

    The lock is released even if its holder crashes.
    """
    with (find_cache_root() / "compiling").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            announce("Another process is compiling the engine's kernels: waiting for it.")
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _compile_all(announce: Announce) -> None:
    start_s, total = time.monotonic(), sum(_count_compiled_functions().values())
    cached_before = _list_cached_functions()  # The cache may hold the functions of earlier versions.
    announce(
        f"Compiling the engine's kernels into {find_cache_root()}, because neither that folder nor the installation "
        "has them for this version, Python, Numba and processor. This can take minutes."
    )
    # The workers are daemons, so stopping or killing this process does not wait for them.
    running_workers = workers = [
        multiprocessing.get_context("spawn").Process(
            target=_run_compile_worker, args=(os.getpid(), modules), daemon=True
        )
        for modules in _order_modules(count_usable_cpus())
    ]
    for worker in workers:
        worker.start()
    while running_workers:
        ended_sentinels = wait([worker.sentinel for worker in running_workers], PROGRESS_INTERVAL_S)
        running_workers = [worker for worker in running_workers if worker.sentinel not in ended_sentinels]
        compiled = len(_list_cached_functions() - cached_before)
        announce(f"{min(compiled, total)} of {total} functions compiled after {time.monotonic() - start_s:.0f} s")
    for worker in workers:
        worker.join()
    if any(worker.exitcode for worker in workers):
        _import_engine()  # Compiles the functions that the failed worker had claimed, or reports its error.
    announce(f"{total} of {total} functions compiled after {time.monotonic() - start_s:.0f} s")
    (find_cache_root() / compute_marker_name()).touch()


def _order_modules(cpu_count: int) -> list[list[str]]:
    """Return the modules that each worker imports, in order.

    Every worker goes through all modules and skips the functions that another worker has claimed, so the workers finish
    together.
    """
    counts = _count_compiled_functions()
    modules = sorted(counts, key=lambda module: (not counts[module], module.startswith(_LATE_PACKAGES)))
    return [[*first_modules, *modules] for first_modules in _MODULES_BY_WORKER[:cpu_count]]


def _count_compiled_functions() -> dict[str, int]:
    """Return the number of cached functions in each module of the engine, in the order of the modules' names."""
    return {
        ".".join(path.relative_to(ENGINE_FOLDER.parent).with_suffix("").parts).removesuffix(".__init__"): len(
            _CACHED_FUNCTION_PATTERN.findall(path.read_text())
        )
        for path in sorted(ENGINE_FOLDER.rglob("*.py"))
    }


def _list_cached_functions() -> set[tuple[Path, int]]:
    """Return the path and modification time of each cached function's index file."""
    return {(path, path.stat().st_mtime_ns) for path in find_cache_root().rglob("*.nbi")}


def copy_into(folder: Path, announce: Announce) -> None:
    """Copy this version's compiled kernels into an empty folder for a wheel, compiling any that are missing first."""
    compile_once(announce)
    _import_engine()
    # Ask each Numba function for its cache path, because the cache folder also holds code from earlier sources.
    modules = [module for name, module in sys.modules.items() if name.startswith("engine.")]
    caches = [getattr(member, "_cache", None) for module in modules for member in vars(module).values()]
    for cache_path in {str(path) for cache in caches if (path := getattr(cache, "cache_path", None))}:
        shutil.copytree(cache_path, folder / Path(cache_path).relative_to(find_cache_root()))
    (folder / compute_marker_name()).touch()


def write_byte_code() -> None:
    """Compile the Python sources to byte code.

    Otherwise each start takes a quarter longer if PYTHONDONTWRITEBYTECODE is set.
    """
    for package in _PACKAGES:
        for folder in importlib.import_module(package).__path__:
            compileall.compile_dir(folder, quiet=2)


def count_usable_cpus(quota: Path = _CPU_QUOTA_PATH) -> int:
    """Return the number of CPUs that this process may use, at least 1. A container's CPU quota is respected."""
    cpu_count = os.process_cpu_count() or 1
    try:
        time_us, period_us = quota.read_text().split()
        return max(1, min(cpu_count, int(time_us) // int(period_us)))
    except OSError, ValueError:  # There is no cgroup, or its quota is "max".
        return cpu_count


def _run_compile_worker(parent: int, modules: Iterable[str]) -> None:
    """Compile the Numba kernels of `modules` in a worker process.

    If compilation fails here, it fails again in the process that needs the module, and that process reports the error.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    exit_with_parent(parent)
    gc.disable()  # The compiler creates millions of objects, and most of them stay alive.
    os.environ["NUMBA_DISABLE_ERROR_MESSAGE_HIGHLIGHTING"] = "1"  # Type inference discards thousands of errors.
    with share_compilation(find_cache_root()):
        _import_modules(modules)
    os._exit(0)  # Freeing the compiler's objects would take seconds.


def _import_engine() -> None:
    _import_modules(_count_compiled_functions())


def _import_modules(modules: Iterable[str]) -> None:
    for module in modules:
        importlib.import_module(module)
