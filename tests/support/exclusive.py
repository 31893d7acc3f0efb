"""A pytest plugin that runs each test with the marker `exclusive` while the other workers wait.

Such a test keeps dozens of processes busy. Beside it, another worker gets so little CPU time that its clients time out
and retry. The wait for the other workers' tests does not count toward a timeout, and their own timeouts bound it.
"""

import fcntl
from contextlib import contextmanager
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with hold_machine(
        Path(item.config.option.basetemp).parent, is_exclusive=bool(item.get_closest_marker("exclusive"))
    ):
        return (yield)


@contextmanager
def hold_machine(folder, *, is_exclusive):
    """Hold the lock that all workers share. The turnstile keeps new tests from overtaking a waiting exclusive test."""
    with (folder / "machine.lock").open("a") as machine:
        with (folder / "turnstile.lock").open("a") as turnstile:
            fcntl.flock(turnstile, fcntl.LOCK_EX)
            fcntl.flock(machine, fcntl.LOCK_EX if is_exclusive else fcntl.LOCK_SH)
        try:
            yield
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # Closing is not enough, because a forked child may share the file.
