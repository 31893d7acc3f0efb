"""A pytest plugin that orders the tests of a parallel run, so that all CPUs stay busy until its end.

Each worker starts with one consecutive part of the list, and an idle worker takes the second half of what another
worker has left. The tests of `LONGEST_PATHS` therefore come first, because a test of several minutes that starts late
would run alone. The modules of `WAITING_PATHS` are spread over the whole list, so that the other workers usually have
computations to run while such a test waits for elections, restarts and timeouts.
"""

from itertools import groupby

import pytest

LONGEST_PATHS = ("tests/install/", "tests/chaos/test_previous_release.py")
WAITING_PATHS = ("tests/chaos/", "tests/docs/")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Order the selected tests in each worker. A search has an order of its own."""
    yield
    if hasattr(config, "workerinput") and config.getoption("search") is None:
        items[:] = order_tests(items)


def order_tests(items):
    """Return the tests in their new order. No module or folder is interrupted, because its tests share fixtures."""
    longest = [item for item in items if item.nodeid.startswith(LONGEST_PATHS)]
    longest.sort(key=lambda item: [item.nodeid.startswith(path) for path in LONGEST_PATHS].index(True))
    others = [item for item in items if not item.nodeid.startswith(LONGEST_PATHS)]
    waiting = [item for item in others if item.nodeid.startswith(WAITING_PATHS)]
    computing = [item for item in others if not item.nodeid.startswith(WAITING_PATHS)]
    blocks = [*_split(waiting, lambda item: item.path), *_split(computing, lambda item: item.path.parent)]
    blocks.sort(key=lambda block: block[0])
    return longest + [item for _, block in blocks for item in block]


def _split(items, key):
    """Yield each block of consecutive tests with the same key, together with its start as a fraction of the list."""
    start = 0
    for _, group in groupby(items, key):
        block = list(group)
        yield start / len(items), block
        start += len(block)
