"""Tests how the supervisor restarts and stops its child processes."""

import asyncio
import os
import signal
import sys
import threading
from pathlib import Path

import pytest

from cli.cluster.children import ProcessHandle, SupervisedProcess
from cli.cluster.supervisor import wait_until_settled
from engine.exit_codes import ExitCode

WAITS_FOR_SIGTERM = (
    "import signal, sys; signal.signal(signal.SIGTERM, lambda *_: sys.exit(0)); print('up', flush=True)\n"
)
# Not `signal.pause()`, which blocks without running the handler if the signal arrives just before the call.
WAITS = WAITS_FOR_SIGTERM + "import time\nwhile True: time.sleep(0.02)"
IGNORES_SIGTERM = "import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('up', flush=True)\n"
WAITS_S_MAX = 60


def child(script: str, folder: Path) -> SupervisedProcess:
    return SupervisedProcess("node", [sys.executable, "-c", script], group=0, address="", log=folder / "node.log")


async def until_up(one: SupervisedProcess, starts: int) -> None:
    """Wait until the child is ready and the supervisor knows its pid. Either can come first."""
    async with asyncio.timeout(WAITS_S_MAX):
        while one.pid is None or one.log.read_text().count("up") < starts:
            await asyncio.sleep(0.01)


async def test_killed_process_is_restarted_and_then_stops_cleanly(tmp_path: Path) -> None:
    statuses: list[int] = []
    one = child(WAITS, tmp_path)
    one.start(lambda _, status: statuses.append(status))
    await until_up(one, starts=1)
    assert one.pid is not None
    os.kill(one.pid, signal.SIGKILL)
    await until_up(one, starts=2)
    assert statuses == [-signal.SIGKILL]
    assert one.restarts == 1
    assert await one.stop(WAITS_S_MAX)
    assert one.pid is None


async def test_process_that_exits_with_damaged_data_is_not_restarted(tmp_path: Path) -> None:
    fell = asyncio.Event()
    one = child(f"print('the log is damaged'); raise SystemExit({ExitCode.DATA_DAMAGED:d})", tmp_path)
    one.start(lambda *_: fell.set())
    await asyncio.wait_for(fell.wait(), WAITS_S_MAX)
    assert one.gave_up == ExitCode.DATA_DAMAGED
    assert one.read_last_log_line() == "the log is damaged"
    assert await one.stop(WAITS_S_MAX), "it did not run any more"


async def test_startup_does_not_wait_for_a_permanently_failed_process(tmp_path: Path) -> None:
    script = f"raise SystemExit({ExitCode.DATA_MISSING:d})"
    one = SupervisedProcess(
        "node", [sys.executable, "-c", script], group=0, address="127.0.0.1:1", log=tmp_path / "node.log"
    )
    one.start(lambda *_: None)
    await asyncio.wait_for(wait_until_settled(one), WAITS_S_MAX)
    assert one.gave_up == ExitCode.DATA_MISSING


async def test_start_is_retried_if_the_log_file_cannot_be_opened(tmp_path: Path) -> None:
    statuses: list[int] = []
    one = child(WAITS, tmp_path / "away")
    one.start(lambda _, status: statuses.append(status))
    async with asyncio.timeout(WAITS_S_MAX):
        while not statuses:
            await asyncio.sleep(0.01)
    (tmp_path / "away").mkdir()
    await until_up(one, starts=1)
    assert await one.stop(WAITS_S_MAX)


async def test_signalling_an_exited_process_keeps_its_exit_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_reap, waitpid = threading.Event(), os.waitpid

    def reap_late(pid, options):
        may_reap.wait(WAITS_S_MAX)
        return waitpid(pid, options)

    monkeypatch.setattr(os, "waitpid", reap_late)
    process = child(WAITS, tmp_path)
    process.start(lambda *_: None)
    await until_up(process, starts=1)
    os.kill(process.pid, signal.SIGTERM)
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    process.signal_config_reload()
    may_reap.set()
    assert await process.stop(WAITS_S_MAX)


async def test_a_process_that_does_not_stop_is_killed_at_the_deadline(tmp_path: Path) -> None:
    one = child(IGNORES_SIGTERM + "while True: signal.pause()", tmp_path)
    one.start(lambda *_: None)
    await until_up(one, starts=1)
    assert not await one.stop(deadline_s=0.1)
    assert one.pid is None


async def test_supervisor_can_stop_a_crashed_process_that_is_waiting_to_restart(tmp_path: Path) -> None:
    fell = asyncio.Event()
    one = child("raise SystemExit(1)", tmp_path)
    one.start(lambda *_: fell.set())
    await asyncio.wait_for(fell.wait(), WAITS_S_MAX)
    await one.stop(WAITS_S_MAX)
    assert one.pid is None


async def test_supervisor_can_stop_a_process_whose_launch_has_not_finished(tmp_path: Path) -> None:
    launched = asyncio.Event()

    async def never(*_: object) -> ProcessHandle:
        launched.set()
        await asyncio.Event().wait()
        raise AssertionError

    one = SupervisedProcess("router", [], group=None, address="", log=tmp_path / "router.log", launch=never)
    one.start(lambda *_: None)
    async with asyncio.timeout(WAITS_S_MAX):
        await launched.wait()
        assert await one.stop(WAITS_S_MAX)
