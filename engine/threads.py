"""Threads of a server: the system knows their names, which `top -H` and `bench.slow` show. What nobody waits for
they do in pieces, and interrupt nobody for it (`SCHED_BATCH`, sched(7))."""

import contextlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from weakref import WeakSet

PIECE_S: Final = 0.0002
REST_S: Final = 0.0003
_THREADS: Final = Path("/proc/self/task")
_giving_way: Final = WeakSet[threading.Thread]()


class Pieces:
    """Cuts small work of one thread into pieces, with rests between them.

    A post needs the interpreter a dozen times, and a processor in four processes; each time it would wait for a thread
    that works on. Priorities, and yielding, count neither for the interpreter nor between processes' sessions.
    """

    def __init__(self) -> None:
        """The first piece begins."""
        self._since_s = time.perf_counter()

    def rest(self) -> None:
        """Rest, if a piece is done."""
        if time.perf_counter() - self._since_s >= PIECE_S:
            time.sleep(REST_S)
            self._since_s = time.perf_counter()


def thread(name: str, work: Callable[[], None], *, gives_way: bool = False) -> threading.Thread:
    """Return a thread that is not started yet, and keeps no process from ending: its disk may never answer."""

    def run() -> None:
        _begin(name, gives_way)
        work()

    return threading.Thread(target=run, name=name, daemon=True)


def pool(name: str, threads: int = 1, *, gives_way: bool = False) -> ThreadPoolExecutor:
    """Return threads that take jobs."""
    return ThreadPoolExecutor(threads, name, _begin, (name, gives_way))


def give_way(gives_way: bool) -> None:
    """Let the calling thread wait for its turn on a processor, or not. Its share stays the same: with a smaller one it
    could starve while it has the interpreter."""
    (_giving_way.add if gives_way else _giving_way.discard)(threading.current_thread())
    _schedule(0, gives_way)


def step_aside() -> None:
    """Let all threads of this process give way: it copies a journal beside those whom callers wait for."""
    for one in _threads():
        _schedule(one, True)


def step_back() -> None:
    """Undo that."""
    staying = {one.native_id for one in threading.enumerate() if one in _giving_way}
    for one in _threads():
        _schedule(one, one in staying)


def _threads() -> list[int]:
    return [int(one.name) for one in _THREADS.iterdir()] if _THREADS.is_dir() else []


def _schedule(native_id: int, gives_way: bool) -> None:
    if hasattr(os, "SCHED_BATCH"):  # on Linux
        with contextlib.suppress(OSError):  # it has ended
            os.sched_setscheduler(native_id, os.SCHED_BATCH if gives_way else os.SCHED_OTHER, os.sched_param(0))


def _begin(name: str, gives_way: bool) -> None:
    if gives_way:
        give_way(True)
    with contextlib.suppress(OSError):
        Path("/proc/thread-self/comm").write_text(name)
