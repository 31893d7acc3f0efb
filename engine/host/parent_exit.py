"""Signals a process when its parent exits, so that a killed supervisor leaves no servers behind."""

import ctypes
import os
import threading
import time
from typing import Final

POLL_INTERVAL_S: Final = 0.2
_PR_SET_PDEATHSIG: Final = 1


def signal_on_parent_exit(parent: int, signal_number: int, *, may_start_thread: bool = True) -> None:
    """Arrange for this process to receive a signal when `parent` exits, or now if it already has.

    Linux sends the signal itself. Other systems need a thread that polls, so a process that must stay single-threaded
    has to notice the exit in another way there.
    """
    if (prctl := getattr(ctypes.CDLL(None), "prctl", None)) is not None:
        prctl(_PR_SET_PDEATHSIG, signal_number)
    elif may_start_thread:
        threading.Thread(target=_watch_parent, args=(parent, signal_number), name="parent-watch", daemon=True).start()
    if os.getppid() != parent:
        os.kill(os.getpid(), signal_number)


def _watch_parent(parent: int, signal_number: int) -> None:
    while os.getppid() == parent:
        time.sleep(POLL_INTERVAL_S)
    os.kill(os.getpid(), signal_number)
