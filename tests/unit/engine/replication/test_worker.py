"""Tests that the log's worker thread runs jobs in order and reports results and failures on the event loop."""

import asyncio
import threading
from functools import partial

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication import worker as worker_module
from engine.replication.worker import (
    FAST_JOBS_AFTER_MEDIUM_JOB,
    FAST_JOBS_AFTER_SLOW_JOB,
    DiskSpeedTracker,
    ImmediateWorker,
    ThreadWorker,
)


class Steps:
    """Which jobs ran and which were told to be over, and in which thread."""

    def __init__(self) -> None:
        self.ran: list[tuple[int, int]] = []
        self.over: list[tuple[int, int]] = []
        self.all_over = asyncio.Event()

    def submit_to(self, worker: ThreadWorker, count: int) -> None:
        for number in range(count):
            worker.submit(partial(self._run, number), partial(self._end, number, number == count - 1))

    def _run(self, number: int) -> None:
        self.ran.append((number, threading.get_ident()))

    def _end(self, number: int, last: bool, _: EngineStopped | None) -> None:
        self.over.append((number, threading.get_ident()))
        if last:
            self.all_over.set()


async def test_jobs_run_in_order_on_the_worker_thread_and_complete_on_the_loop() -> None:
    worker, steps, own = ThreadWorker(asyncio.get_running_loop()), Steps(), threading.get_ident()
    steps.submit_to(worker, 5)
    assert steps.over == []
    await asyncio.wait_for(steps.all_over.wait(), 10)
    worker.stop()
    assert [number for number, _ in steps.ran] == [number for number, _ in steps.over] == list(range(5))
    assert all(thread != own for _, thread in steps.ran)
    assert all(thread == own for _, thread in steps.over)


async def test_wait_blocks_until_all_jobs_finish_and_runs_each_callback_once() -> None:
    worker, steps = ThreadWorker(asyncio.get_running_loop()), Steps()
    steps.submit_to(worker, 3)
    worker.wait()
    assert [number for number, _ in steps.over] == [0, 1, 2]
    await asyncio.sleep(0.01)
    assert len(steps.over) == 3
    worker.stop()


async def test_job_failure_is_passed_to_its_callback_and_the_worker_continues() -> None:
    worker = ThreadWorker(asyncio.get_running_loop())
    failures: list[EngineStopped | None] = []

    def full() -> None:
        raise EngineStopped(ExitCode.DISK_FULL, "planted")

    def broken() -> None:
        raise ZeroDivisionError

    for job in (full, broken, lambda: None):
        worker.submit(job, failures.append)
    worker.wait()
    worker.stop()
    assert [failure and failure.code for failure in failures] == [ExitCode.DISK_FULL, ExitCode.FAILED, None]


async def test_hung_disk_job_times_out_as_a_sync_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_module, "WAIT_S_MAX", 0.05)
    worker, release = ThreadWorker(asyncio.get_running_loop()), threading.Event()

    def hang() -> None:
        release.wait(10)

    worker.submit(hang, lambda _: None)
    with pytest.raises(EngineStopped, match="did not answer") as stopped:
        worker.wait()
    assert stopped.value.code is ExitCode.SYNC_FAILED
    release.set()
    worker.stop()


async def test_stop_finishes_submitted_jobs() -> None:
    worker, ran = ThreadWorker(asyncio.get_running_loop()), list[int]()
    worker.submit(lambda: ran.append(1), lambda _: None)
    worker.stop()
    worker.stop()
    assert ran == [1]


@pytest.fixture
def pace(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """A clock that the test moves, for `DiskSpeedTracker`."""
    clock = Clock()
    monkeypatch.setattr(worker_module, "time", clock)
    return clock


class Clock:
    """Stands in for the module `time`; every job takes `job_s`."""

    def __init__(self) -> None:
        self.now_s, self.job_s = 100.0, 0.0001

    def monotonic(self) -> float:
        return self.now_s

    def job(self) -> None:
        self.now_s += self.job_s


def trusted(clock: Clock) -> DiskSpeedTracker:
    """A pace that has seen enough brief jobs, of a disk at rest."""
    made = DiskSpeedTracker()
    for _ in range(FAST_JOBS_AFTER_SLOW_JOB):
        assert not made.can_run_inline()
        made.run(clock.job)
    clock.now_s += 1.0
    return made


def test_log_write_may_run_on_the_event_loop_if_the_disk_is_fast_and_idle(pace: Clock) -> None:
    made = trusted(pace)
    assert made.can_run_inline()
    made.run(pace.job)
    assert not made.can_run_inline()  # it was at work just now
    pace.now_s += 1.0
    assert made.can_run_inline()


@pytest.mark.parametrize(
    ("job_s", "brief_jobs"),
    [(0.05, FAST_JOBS_AFTER_SLOW_JOB), (0.003, FAST_JOBS_AFTER_MEDIUM_JOB)],
    ids=["slow", "not brief"],
)
def test_slow_log_write_moves_the_following_writes_off_the_event_loop(
    pace: Clock, job_s: float, brief_jobs: int
) -> None:
    made = trusted(pace)
    pace.job_s = job_s
    made.run(pace.job)
    pace.job_s = 0.0001
    for _ in range(brief_jobs):
        pace.now_s += 1.0
        assert not made.can_run_inline()
        made.run(pace.job)
    pace.now_s += 1.0
    assert made.can_run_inline()


@pytest.mark.parametrize(
    ("jobs", "is_ready"),
    [
        ("medium medium", True),
        ("medium medium medium", False),
        ("medium fast medium fast medium", False),
        ("medium medium fast fast medium medium", True),
        ("medium medium medium fast", False),
        ("medium medium medium fast fast", True),
        ("slow", False),
        ("slow fast fast", False),
    ],
)
async def test_inline_log_writes_stay_enabled_after_occasional_delays_but_not_on_a_slow_disk(
    pace, monkeypatch, jobs, is_ready
):
    monkeypatch.setattr("engine.short_path.ignores_disk_speed", False)
    worker = ThreadWorker(asyncio.get_running_loop())
    worker.stop()
    assert not worker.is_ready_for_inline_job()
    for speed in ["fast"] * FAST_JOBS_AFTER_SLOW_JOB + jobs.split():
        pace.job_s = {"fast": 0.0001, "medium": 0.003, "slow": 0.05}[speed]
        worker.run_inline(pace.job)
    assert worker.is_ready_for_inline_job() == is_ready


async def test_small_log_write_runs_on_the_event_loop_only_if_no_other_disk_job_is_pending(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(DiskSpeedTracker, "can_run_inline", lambda self: True)
    worker, own, threads = ThreadWorker(asyncio.get_running_loop()), threading.get_ident(), list[int]()
    over = list[EngineStopped | None]()

    def job() -> None:
        threads.append(threading.get_ident())

    worker.submit(job, over.append, brief=True)
    assert (threads, over) == ([own], [None])
    worker.submit(job, over.append)
    worker.submit(job, over.append, brief=True)
    worker.stop()
    assert len(threads) == 3
    assert own not in threads[1:]


def test_immediate_worker_finishes_a_job_before_submit_returns() -> None:
    worker, over = ImmediateWorker(), list[EngineStopped | None]()
    worker.submit(lambda: None, over.append)
    assert over == [None]


def test_synchronous_log_worker_defers_scheduled_callbacks_until_they_are_drained() -> None:
    worker, called = ImmediateWorker(), list[int]()
    worker.call_soon(lambda: called.append(1))
    assert called == []
    worker.run_soon()
    worker.run_soon()
    assert called == [1]
