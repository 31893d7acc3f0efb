"""Chooses how a child process starts, and ties its lifetime to that of its parent."""

import signal
import subprocess

from engine.host import forking
from engine.host.parent_exit import signal_on_parent_exit


def is_fork_safe() -> bool:
    """Return whether a forked child may keep running Python code on this system."""
    return forking.IS_FORK_SAFE


def exit_with_parent(parent: int) -> None:
    """Arrange for this process to receive SIGTERM when `parent` exits, or now if it already has."""
    signal_on_parent_exit(parent, signal.SIGTERM)


def stop_process(process: subprocess.Popen[bytes], timeout_s: float, by: signal.Signals = signal.SIGTERM) -> bool:
    """Stop a child with a signal, and return whether it has exited in time. Otherwise the child is killed."""
    process.send_signal(by)
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
        return False
    return True
