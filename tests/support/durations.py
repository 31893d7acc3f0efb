"""A pytest plugin that records what each test costs, and prints the costliest modules and expensive quick tests.

CPU time counts the test process and its descendants. Outside Linux, a descendant counts only after its parent has
waited for it. A shared fixture counts toward the first test that uses it. No duration fails a run, because machines
differ in speed.

Each failure is also written at once to a file with the suffix `.failures`, because pytest names it only after the run.
"""

import io
import os
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

QUICK_TEST_CPU_S_MAX = 3.0
COSTLY_MODULES_SHOWN = 30
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def pytest_addoption(parser):
    parser.addoption("--record-durations", type=Path, metavar="FILE", help="write each test's CPU and wall time here")


def pytest_configure(config):
    if path := config.getoption("record_durations"):
        config.pluginmanager.register(DurationRecorder(path))
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(FailureRecorder(path.with_suffix(".failures")))


def read_cpu_s():
    times = os.times()
    threads = {thread.native_id for thread in threading.enumerate()}
    running_cpu_s = sum(read_descendants_cpu_s(os.getpid(), thread) for thread in threads)
    return time.process_time() + times.children_user + times.children_system + running_cpu_s


def read_descendants_cpu_s(pid, thread):
    """Return the CPU time of the running processes that a thread has started, and of their descendants.

    Only each descendant's main thread is searched, because searching all threads after every test is slow.
    """
    cpu_s = 0.0
    for child in map(int, read_proc_file(f"{pid}/task/{thread}/children").split()):
        fields = read_proc_file(f"{child}/stat").rpartition(b")")[2].split()
        cpu_s += sum(map(int, fields[11:15])) / TICKS_PER_S + read_descendants_cpu_s(child, child)
    return cpu_s


def read_proc_file(name):
    """Return the contents of a file in /proc, or nothing if its process or thread has ended."""
    with suppress(OSError), io.FileIO(f"/proc/{name}") as file:
        return file.readall()
    return b""


class DurationRecorder:
    """Measures tests in the process that runs them, and adds up their reports in the main process."""

    def __init__(self, path):
        self._path = path
        self._previous_cpu_s = 0.0
        self._cpu_s, self._wall_s, self._long_tests = Counter(), Counter(), set()

    def pytest_collection_finish(self):
        self._previous_cpu_s = read_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        if report.when == "teardown":
            cpu_s = max(read_cpu_s(), self._previous_cpu_s)
            report.cpu_s, self._previous_cpu_s = cpu_s - self._previous_cpu_s, cpu_s
        return report

    def pytest_runtest_logreport(self, report):
        self._cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)
        self._wall_s[report.nodeid] += report.duration
        if "long" in report.keywords:
            self._long_tests.add(report.nodeid)

    def pytest_terminal_summary(self, terminalreporter, config):
        if hasattr(config, "workerinput"):
            return
        lines = ["cpu_s\twall_s\ttest\n"]
        for test, cpu_s in self._cpu_s.most_common():
            lines.append(f"{cpu_s:.3f}\t{self._wall_s[test]:.3f}\t{test}\n")
            if cpu_s > QUICK_TEST_CPU_S_MAX and test not in self._long_tests:
                terminalreporter.write_line(f"EXPENSIVE quick test, {cpu_s:.1f} s of CPU: {test}")
        self._path.write_text("".join(lines))
        cpu_s_by_module, wall_s_by_module = _sum_by_module(self._cpu_s), _sum_by_module(self._wall_s)
        for module, cpu_s in cpu_s_by_module.most_common(COSTLY_MODULES_SHOWN):
            terminalreporter.write_line(f"{cpu_s:6.0f} s of CPU in {wall_s_by_module[module]:4.0f} s: {module}")
        terminalreporter.write_line(f"The tests used {self._cpu_s.total():.0f} s of CPU. {self._path} lists each test.")


class FailureRecorder:
    """Appends the report of each failure to a file, so that a long run's failures can be read before it ends."""

    def __init__(self, path):
        self._path = path
        path.write_text("")

    def pytest_runtest_logreport(self, report):
        if report.failed:
            with self._path.open("a", errors="backslashreplace") as file:
                file.write(f"FAILED {report.nodeid}\n{report.longreprtext}\n")


def _sum_by_module(seconds_by_test):
    sums = Counter()
    for test, seconds in seconds_by_test.items():
        sums[test.partition("::")[0]] += seconds
    return sums
