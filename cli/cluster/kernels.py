"""Compiles the Numba kernels before the first start, unless the wheel already contained their machine code.

Compilation is a separate step so that it shows progress, runs only once and does not count toward startup timeouts.
"""

import compileall
import fcntl
import gc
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

from apps.common.child_process import exit_with_parent
from engine.core.compiler.machine_code import (
    ENGINE_FOLDER,
    compute_marker_name,
    find_cache_root,
    is_cache_complete,
    is_writable,
)
from engine.exit_codes import ExitCode, require

_PACKAGES: Final = ("engine", "router", "cli", "apps", "chaos", "postingengine")
_MODULES_BY_WORKER: Final = (
    ("engine.core.kernel.steps", "engine.core.kernel.step_replay", "engine.core.runs.kernel"),
    ("engine.core.kernel.apply", "engine.core.kernel.check_request", "engine.core.kernel.replay"),
    (),
)
"""The modules that each worker process compiles first. The modules of one worker share most of their helpers.

More workers would not be faster, because each one recompiles the helpers that its modules share with the others.
"""
_WORKER_GC_THRESHOLD: Final = 200_000
"""Allocations between a worker's garbage collections. The compiler creates millions of objects that stay alive."""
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
    workers = min(count_usable_cpus(), len(_MODULES_BY_WORKER))
    announce(
        "Compiling the engine's kernels, once for this installation: no machine code for this Python, Numba and "
        "processor came with it. It takes about three minutes, more where processors are slow or busy."
    )
    # The workers are daemons, so stopping or killing this process does not wait for them.
    running_workers = [
        multiprocessing.get_context("spawn").Process(
            target=_run_compile_worker, args=(os.getpid(), modules), daemon=True
        )
        for modules in _divide_modules(workers)
    ]
    for worker in running_workers:
        worker.start()
    while running_workers:
        ended_sentinels = wait([worker.sentinel for worker in running_workers], PROGRESS_INTERVAL_S)
        running_workers = [worker for worker in running_workers if worker.sentinel not in ended_sentinels]
        compiled = len(_list_cached_functions() - cached_before)
        announce(f"{min(compiled, total)} of {total} functions compiled after {time.monotonic() - start_s:.0f} s")
    _import_engine()  # Reports the error if a worker has failed.
    announce(f"{total} of {total} functions compiled after {time.monotonic() - start_s:.0f} s")
    (find_cache_root() / compute_marker_name()).touch()


def _divide_modules(workers: int) -> list[list[str]]:
    """Return the modules that each worker imports, in order.

    After its own modules, each worker goes through all others. Neighboring workers start from opposite ends and find
    each other's results in the cache, so they finish together whatever their own modules cost.
    """
    own_modules = [sum(_MODULES_BY_WORKER[worker_index::workers], ()) for worker_index in range(workers)]
    other_modules = [module for module in _count_compiled_functions() if module not in sum(own_modules, ())]
    return [
        [*modules, *(other_modules if worker_index % 2 else reversed(other_modules))]
        for worker_index, modules in enumerate(own_modules)
    ]


def _count_compiled_functions() -> dict[str, int]:
    """Return the number of cached functions in each module that has any, in the order of the modules' names."""
    counts = {
        ".".join(path.relative_to(ENGINE_FOLDER.parent).with_suffix("").parts): len(
            _CACHED_FUNCTION_PATTERN.findall(path.read_text())
        )
        for path in sorted(ENGINE_FOLDER.rglob("*.py"))
    }
    return {module: count for module, count in counts.items() if count}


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
    cpu_count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    try:
        time_us, period_us = quota.read_text().split()
        return max(1, min(cpu_count, int(time_us) // int(period_us)))
    except (OSError, ValueError):  # There is no cgroup, or its quota is "max".
        return cpu_count


def _run_compile_worker(parent: int, modules: Iterable[str]) -> None:
    """Compile the Numba kernels of `modules` in a worker process.

    If compilation fails here, it fails again in the process that needs the module, and that process reports the error.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    exit_with_parent(parent)
    gc.set_threshold(_WORKER_GC_THRESHOLD)
    _import_modules(modules)


def _import_engine() -> None:
    import engine

    _import_modules(module.name for module in pkgutil.walk_packages(engine.__path__, "engine."))


def _import_modules(modules: Iterable[str]) -> None:
    for module in modules:
        importlib.import_module(module)
