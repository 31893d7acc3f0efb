"""Detects a disk that stops responding, reports it, and eventually ends the process.

The watchdog is a thread, because fast syncs and all votes run on the event loop, which a hung disk then blocks too.
"""

import logging
import os
import threading
from collections.abc import Callable
from typing import Final

from engine.exit_codes import ExitCode
from engine.host import threads

POLL_INTERVAL_S: Final = 0.25
IDLE_POLL_INTERVAL_S: Final = 2.0
"""The interval while the disk has no work. The first job after such a time may stall for that much longer."""
STALL_S_MIN: Final = 1.0
"""A disk counts as stalled while one write or sync has been running for this long."""
STALL_S_MAX: Final = 60.0
"""A disk that is stalled for this long counts as failed."""
MESSAGE_S_MAX: Final = 1.0
"""Longest wait for a message to be logged."""
HUNG_DISK_MESSAGE: Final = f"the disk did not answer for {STALL_S_MAX:.0f} s; check its health, then restart"

log = logging.getLogger(__name__)


class DiskWatchdog:
    """Measures for how long the log's current disk job has been running.

    The time is counted in polls, so that a pause of the whole process is not blamed on the disk.
    """

    def __init__(self, get_running_job: Callable[[], object], exit_process: Callable[[int], object] = os._exit) -> None:
        """`get_running_job` returns a value that identifies the job in progress, or None."""
        self._get_running_job, self._exit_process = get_running_job, exit_process
        self._job: object = None
        self._running_s = 0.0
        self._stopped = threading.Event()

    @property
    def stall_s(self) -> float:
        """The seconds for which the disk has been stalled, or 0. Any thread may read it."""
        running_s = self._running_s
        return running_s if running_s >= STALL_S_MIN else 0.0

    def start(self, get_last_job: Callable[[], object]) -> None:
        """Start polling on a new thread. `get_last_job` returns a value that changes with each finished job."""
        threads.create_thread("disk-watchdog", lambda: self._run(get_last_job)).start()

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()

    def poll(self) -> None:
        """Log the start or end of a stall, and exit with SYNC_FAILED after `STALL_S_MAX`.

        The exit skips all cleanup, because that would wait for the same disk.
        """
        job, previous_stall_s = self._get_running_job(), self.stall_s
        self._running_s = self._running_s + POLL_INTERVAL_S if job is not None and job == self._job else 0.0
        self._job = job
        if self._running_s >= STALL_S_MAX:
            _report(logging.CRITICAL, HUNG_DISK_MESSAGE)
            self._exit_process(ExitCode.SYNC_FAILED)
        elif self.stall_s and not previous_stall_s:
            _report(
                logging.WARNING,
                f"the disk has not finished a sync of the log for {self.stall_s:.0f} s: check the disk and its I/O "
                f"quota; this replica exits after {STALL_S_MAX:.0f} s",
            )
        elif previous_stall_s and not self.stall_s:
            _report(logging.WARNING, f"the disk responds again after {previous_stall_s:.0f} s")

    def _run(self, get_last_job: Callable[[], object]) -> None:
        idle_s, last_job = 0.0, None
        while not self._stopped.wait(POLL_INTERVAL_S if idle_s < IDLE_POLL_INTERVAL_S else IDLE_POLL_INTERVAL_S):
            self.poll()
            previous_job, last_job = last_job, get_last_job()
            idle_s = idle_s + POLL_INTERVAL_S if self._job is None and last_job == previous_job else 0.0


def _report(level: int, message: str) -> None:
    """Log a message on another thread, because the log file may be on the hung disk."""
    thread = threads.create_thread("disk-warning", lambda: log.log(level, "%s", message))
    thread.start()
    thread.join(MESSAGE_S_MAX)
