"""Threads of a server: the system knows their names, which `top -H` and `bench.slow` show. What nobody waits for
they do in pieces."""

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

PIECE_S: Final = 0.0002
REST_S: Final = 0.0003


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
