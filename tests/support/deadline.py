"""A pytest plugin that starts no test after a deadline, because CI has a fixed time limit on machines of any speed.

A test that misses the deadline is reported as "unreached", and never as passed or skipped. A test that has started
runs to its end.
"""

import time
from random import Random

import pytest

REASON = "the deadline passed before this test started"


def pytest_addoption(parser):
    parser.addoption("--deadline", type=int, metavar="UNIX_TIME", help="start no test after this time")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """Shuffle a selection of extra seeds, so that each run with a deadline reaches a different sample of them."""
    deadline_s = config.getoption("deadline")
    if deadline_s is not None and all(item.get_closest_marker("extra_seed") for item in items):
        Random(deadline_s).shuffle(items)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    deadline_s = item.config.getoption("deadline")
    if deadline_s is not None and time.time() > deadline_s:
        pytest.skip(REASON)


@pytest.hookimpl(tryfirst=True)
def pytest_report_teststatus(report):
    return ("unreached", "u", "UNREACHED") if report.skipped and REASON in str(report.longrepr) else None


def pytest_terminal_summary(terminalreporter):
    """Name the files that contain unreached tests."""
    for path in sorted({report.fspath for report in terminalreporter.stats.get("unreached", [])}):
        terminalreporter.write_line(f"UNREACHED tests in {path}")
