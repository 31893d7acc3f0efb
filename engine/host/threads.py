"""Creates server threads, and keeps background threads from delaying requests.

Threads get operating system names, which `top -H` shows. Background threads work in short time slices
and run under `SCHED_BATCH` (see sched(7)), so they do not preempt threads that serve requests.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from weakref import WeakSet

from engine.host.unix import resource

TIME_SLICE_S: Final = 0.0002
PAUSE_S: Final = 0.0003
_PROC_TASKS: Final = Path("/proc/self/task")
_background_threads: Final = WeakSet[threading.Thread]()


class TimeSlicer:
    """Splits one thread's background work into short time slices with pauses between them.

    A post needs the GIL about a dozen times, and a CPU in four processes. Each time it would have to wait for a
    background thread that keeps running. Priorities and yielding do not help, because they affect neither the GIL nor
    scheduling between processes in different sessions.
    """

    def __init__(self) -> None:
        """Start the first time slice."""
        self._since_s = time.perf_counter()

    def pause_if_due(self) -> None:
        """Sleep briefly if this background thread has used up its time slice, so that request threads can run."""
        if time.perf_counter() - self._since_s >= TIME_SLICE_S:
            time.sleep(PAUSE_S)
            self._since_s = time.perf_counter()


def create_thread(name: str, work: Callable[[], None], *, gives_way: bool = False) -> threading.Thread:
    """Return a named thread that is not started yet.

    It is a daemon thread, because a hung disk must not keep the process from exiting.
    """

    def run() -> None:
        _initialize_thread(name, gives_way)
        work()

    return threading.Thread(target=run, name=name, daemon=True)


def create_thread_pool(name: str, threads: int = 1, *, gives_way: bool = False) -> ThreadPoolExecutor:
    """Return a pool of named worker threads."""
    return ThreadPoolExecutor(threads, name, _initialize_thread, (name, gives_way))


def set_batch_scheduling(gives_way: bool) -> None:
    """Turn Linux batch scheduling (`SCHED_BATCH`) on or off for the calling thread.

    A batch thread waits for its turn instead of preempting others. Its CPU share stays the same, because with a lower
    priority it could starve while it holds the GIL.
    """
    (_background_threads.add if gives_way else _background_threads.discard)(threading.current_thread())
    _set_scheduler(0, gives_way)


def deprioritize_process() -> None:
    """Put all threads of this process under batch scheduling, so that copying a journal does not delay other processes
    that serve requests.
    """
    for native_id in list_native_thread_ids():
        _set_scheduler(native_id, True)


def restore_process_priority() -> None:
    """Restore the scheduling that each thread had before `deprioritize_process`."""
    background_ids = {
        running_thread.native_id for running_thread in threading.enumerate() if running_thread in _background_threads
    }
    for native_id in list_native_thread_ids():
        _set_scheduler(native_id, native_id in background_ids)


def list_native_thread_ids() -> set[int]:
    """Return the operating system's ids of this process's threads, or an empty set if `/proc` is missing."""
    names = os.listdir(_PROC_TASKS) if _PROC_TASKS.is_dir() else ()  # noqa: PTH208 - a `Path` per thread is slow
    return set(map(int, names))


def count_disk_reads() -> int:
    """Return how many times the calling thread has waited for a disk read. Outside Linux, all threads are counted."""
    usage = resource.getrusage(getattr(resource, "RUSAGE_THREAD", resource.RUSAGE_SELF))
    return usage.ru_majflt + usage.ru_inblock


def _set_scheduler(native_id: int, gives_way: bool) -> None:
    if hasattr(os, "SCHED_BATCH"):  # Linux only.
        with contextlib.suppress(OSError):  # The thread has exited.
            os.sched_setscheduler(native_id, os.SCHED_BATCH if gives_way else os.SCHED_OTHER, os.sched_param(0))


def _initialize_thread(name: str, gives_way: bool) -> None:
    if gives_way:
        set_batch_scheduling(True)
    with contextlib.suppress(OSError):
        Path("/proc/thread-self/comm").write_text(name)
