"""Tests that the watchdog reports a stalled disk and ends the process if the disk hangs."""

import asyncio
import time

from engine.exit_codes import ExitCode
from engine.replication import watchdog
from engine.replication.watchdog import POLL_INTERVAL_S, STALL_S_MAX, DiskWatchdog
from engine.replication.worker import ThreadWorker

POLLS_UNTIL_EXIT = round(STALL_S_MAX / POLL_INTERVAL_S) + 1


def poll(jobs):
    """Let a watchdog see one of `jobs` per poll. Return its stall time and the exit codes that it requested."""
    exit_codes = []
    disk_watchdog = DiskWatchdog(iter(jobs).__next__, exit_codes.append)
    for _ in jobs:
        disk_watchdog.poll()
    return disk_watchdog.stall_s, exit_codes


def test_an_idle_or_constantly_busy_disk_is_not_stalled(caplog):
    assert poll([None] * POLLS_UNTIL_EXIT) == poll(range(POLLS_UNTIL_EXIT)) == (0, [])
    assert not caplog.messages


def test_disk_stall_is_logged_once_when_it_starts_and_once_when_it_ends(caplog):
    assert poll(["sync"] * 13 + [None]) == (0, [])
    start, end = caplog.messages
    assert "has not finished a sync of the log for 1 s" in start
    assert "responds again after 3 s" in end


def test_disk_watchdog_stops_the_process_if_an_fsync_hangs_for_the_maximum_stall_time():
    assert poll(["sync"] * (POLLS_UNTIL_EXIT - 1)) == (STALL_S_MAX - POLL_INTERVAL_S, [])
    assert poll(["sync"] * POLLS_UNTIL_EXIT) == (STALL_S_MAX, [ExitCode.SYNC_FAILED])


async def test_disk_watchdog_detects_an_fsync_that_blocks_the_event_loop(monkeypatch):
    monkeypatch.setattr(watchdog, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(watchdog, "STALL_S_MIN", 0.02)
    worker, deadline_s = ThreadWorker(asyncio.get_running_loop()), time.monotonic() + 20

    def hang_until_noticed():
        while not worker.stall_s:
            assert time.monotonic() < deadline_s
            time.sleep(0.01)

    assert worker.run_inline(hang_until_noticed) is None
    worker.stop()
