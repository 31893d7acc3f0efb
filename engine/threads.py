"""Threads of a server: the system knows their names, which `top -H` and `bench.slow` show."""

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path


def thread(name: str, work: Callable[[], None]) -> threading.Thread:
    """Return a thread that is not started yet, and keeps no process from ending: its disk may never answer."""

    def run() -> None:
        _begin(name)
        work()

    return threading.Thread(target=run, name=name, daemon=True)


def pool(name: str, threads: int = 1) -> ThreadPoolExecutor:
    """Return threads that take jobs."""
    return ThreadPoolExecutor(threads, name, _begin, (name,))


def _begin(name: str) -> None:
    with contextlib.suppress(OSError):
        Path("/proc/thread-self/comm").write_text(name)
