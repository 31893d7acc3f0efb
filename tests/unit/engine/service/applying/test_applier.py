"""Tests on which thread and when records are applied, and the apply lag that `describe` reports."""

import asyncio
import itertools
import os
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.host import threads
from engine.service.applying import applier as applier_module
from engine.service.applying import follower_backlog
from engine.service.applying.applier import Applier, RecordResults
from engine.service.applying.follower_backlog import (
    BACKLOG_BYTES_MAX,
    BULK_BYTES_MIN,
    BURST_BYTES,
    BURST_RECORDS_MAX,
)
from tests.support.service.scripted_log import ScriptedLog

HANDED = 5
SINGLE = b"single"
POST = b"single post"
STEP = b"step"
SMALL, LARGE = bytes(1024), bytes(follower_backlog.INLINE_RECORD_BYTES_MAX + 1)
WAIT_S_MAX = 30.0
SLOW_S = 0.01


@pytest.fixture(autouse=True)
def never_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """However long the machine lets a record take, it counts as quick, and an idle thread leaves the machine alone."""
    monkeypatch.setattr(applier_module, "INLINE_DURATION_S_MAX", 3600.0)
    monkeypatch.setattr(applier_module, "IDLE_MAINTENANCE_INTERVAL_S", 3600.0)


class Machine:
    """Applies nothing: the thread is never started."""

    applied_index = 3
    state_hash = bytes(32)


def applier(machine: Machine) -> Applier:
    loop = asyncio.get_running_loop()
    return Applier(
        machine, ScriptedLog(), loop, answered=list, answered_single=print, failed=print, group_records_max=1
    )  # type: ignore[arg-type]


async def test_undelivered_raft_no_ops_do_not_count_as_apply_lag():
    assert applier(Machine()).applied_through(HANDED) == HANDED


async def test_queued_record_counts_as_apply_lag():
    machine = Machine()
    waiting = applier(machine)
    waiting.put(4, 1, SMALL)
    assert waiting.applied_through(HANDED) == 3
    machine.applied_index = 4
    assert waiting.applied_through(HANDED) == HANDED


async def test_reported_applied_index_never_decreases_when_a_record_is_queued():
    """Behind the last record there were no-ops: whoever heard of these must not hear of that record's index again."""
    machine = Machine()
    waiting = applier(machine)
    assert waiting.applied_through(82) == 82
    waiting.put(83, 1, SMALL)
    assert waiting.applied_through(83) == 82
    waiting.put(84, 1, SMALL)
    assert waiting.applied_through(84) == 82
    machine.applied_index = 83
    assert waiting.applied_through(84) == 83


async def test_reported_applied_index_includes_a_just_installed_snapshot():
    machine = Machine()
    installed = applier(machine)
    installed.skip_to(9)
    machine.applied_index = 9
    assert installed.applied_through(HANDED) == 9


class Noting:
    """Notes which thread applied what, and that nothing is asked of it between the halves of applying."""

    state_hash = bytes(32)

    def __init__(self) -> None:
        self.applied_index, self.threads = 0, list[int]()
        self.saved_index = self.reported_index = 0
        self.judged: tuple[int, bytes] | None = None
        self.prepared = list[bytes]()
        self.saving, self.saves_slowly = list[tuple[int, Callable[[], None]]](), False
        """Up to which record each save under way is, and what tells that it is written."""

    def apply(self, log_index: int, term: int, record: bytes) -> str:
        results = self.begin_apply(log_index, term, record)
        self.finish_apply()
        return results

    def apply_without_responses(self, log_index: int, term: int, record: bytes) -> str:
        return self.apply(log_index, term, record.removeprefix(SINGLE))

    def prepare(self, record: bytes) -> None:
        assert self.judged is None
        self.prepared.append(record)

    def begin_apply(self, log_index: int, term: int, record: bytes) -> str:
        assert self.judged is None
        if record == b"bad":
            raise EngineStopped(ExitCode.APPLY_FAILED, "bad")
        if record == b"slow":
            time.sleep(SLOW_S)
        self.threads.append(threading.get_ident())
        self.judged = (log_index, record)
        return "done"

    def finish_apply(self) -> None:
        if self.judged is not None:
            if self.judged[1] == b"cannot be packed":
                raise EngineStopped(ExitCode.APPLY_FAILED, "not packed")
            self.applied_index, self.judged = self.judged[0], None

    def begin_apply_small(self, log_index: int, term: int, record: bytes) -> str | None:
        is_small = record == STEP or record.startswith(SINGLE)
        return self.begin_apply(log_index, term, record.removeprefix(SINGLE)) if is_small else None

    def report_rows(self) -> None:
        self.reported_index = self.applied_index

    def save(self) -> None:
        assert self.judged is None
        self.saved_index = self.applied_index

    def begin_save(self, on_done: Callable[[], None]) -> bool:
        if self.saved_index == self.applied_index:
            return False
        self.saving.append((self.applied_index, on_done))
        if not self.saves_slowly:
            on_done()
        return True

    def end_save(self) -> None:
        assert self.judged is None
        self.saved_index = self.saving.pop(0)[0]


class Bench:
    """An applier at work, and what it said."""

    def __init__(self, group_records_max: int) -> None:
        self.machine, self.told, self.failures = Noting(), list[int](), list[EngineStopped]()
        self.applied_when_told, self.single_indexes, self.has_waiting_callers = list[int](), list[int](), False
        self.changed = asyncio.Event()
        self.applier = Applier(
            self.machine,  # type: ignore[arg-type]
            ScriptedLog(),
            asyncio.get_running_loop(),
            answered=self._answered,
            answered_single=lambda log_index, *_: self.single_indexes.append(log_index),
            failed=self._failed,
            group_records_max=group_records_max,
        )

    def _answered(self, answers: Iterable[RecordResults]) -> None:
        answered = [one.log_index for one in answers]
        self.told += answered
        self.applied_when_told += [self.machine.applied_index] * len(answered)
        self.changed.set()

    def _failed(self, stopped: EngineStopped) -> None:
        self.failures.append(stopped)
        self.changed.set()

    def put(self, *records: bytes) -> None:
        for record in records:
            self.applier.put(
                self.applier._delivery.log_index + 1, 1, record, has_waiting_callers=self.has_waiting_callers
            )

    async def told_all(self, count: int) -> None:
        """Wait until so many answers were told; they are in order."""
        async with asyncio.timeout(WAIT_S_MAX):
            while len(self.told) < count:
                self.changed.clear()
                await self.changed.wait()
        assert self.told == list(range(1, count + 1))

    async def wait_until_applied(self, log_index: int) -> None:
        async with asyncio.timeout(WAIT_S_MAX):
            while self.machine.applied_index < log_index:
                await asyncio.sleep(0.001)

    @property
    def here(self) -> list[bool]:
        """Of each record applied, whether it was in this thread."""
        return [one == threading.get_ident() for one in self.machine.threads]


def _is_here() -> bool:
    return threading.current_thread() is threading.main_thread()


@asynccontextmanager
async def running(*, leads: bool = True, group_records_max: int = 100) -> AsyncIterator[Bench]:
    bench = Bench(group_records_max)
    bench.applier.set_leading(leads)
    bench.applier.start()
    yield bench
    await bench.applier.stop()


async def test_leader_applies_a_small_record_inline_and_responds_asynchronously():
    async with running() as bench:
        bench.put(SMALL)
        assert bench.here == [True]
        assert bench.told == []
        await bench.told_all(1)


async def test_leader_responds_before_it_writes_the_applied_record_into_a_journal_block():
    async with running() as bench:
        bench.put(SMALL)
        await bench.told_all(1)
        assert bench.applied_when_told == [0]
        assert await bench.applier.run(lambda: bench.machine.applied_index) == 1


async def test_record_applied_on_the_event_loop_is_journaled_before_the_next_record_is_applied():
    async with running() as bench:
        bench.put(SMALL, SMALL)
        assert bench.machine.applied_index == 1
        bench.put(LARGE, SMALL)
        assert bench.machine.applied_index >= 2
        await bench.told_all(4)
        assert bench.here[:3] == [True, True, False]


async def test_prefetching_for_the_next_log_record_first_journals_the_previous_one(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(applier_module, "PACK_DELAY_S_MAX", 3600.0)
    async with running() as bench:
        bench.put(SMALL)
        await bench.told_all(1)
        assert bench.machine.applied_index == 0
        bench.applier.prepare(SMALL)
        assert bench.machine.applied_index == 1


async def test_record_applied_on_the_event_loop_is_journaled_even_if_no_further_record_arrives():
    async with running() as bench:
        bench.put(SMALL)
        await bench.told_all(1)
        async with asyncio.timeout(WAIT_S_MAX):
            while bench.machine.applied_index < 1:
                await asyncio.sleep(0)


async def test_state_machine_read_waits_until_the_last_applied_record_is_journaled():
    async with running() as bench:
        for log_index in range(1, 100):
            bench.put(SMALL)
            assert await bench.applier.run(lambda: (bench.machine.judged, bench.machine.applied_index)) == (
                None,
                log_index,
            )


async def test_failure_to_journal_an_already_acknowledged_record_stops_the_process():
    async with running() as bench:
        bench.put(b"cannot be packed")
        await bench.told_all(1)
        async with asyncio.timeout(WAIT_S_MAX):
            while not bench.failures:
                await asyncio.sleep(0)
        assert [one.code for one in bench.failures] == [ExitCode.APPLY_FAILED]
        bench.machine.judged = None


async def test_only_small_records_are_preloaded_and_only_while_the_applier_is_idle():
    async with running() as bench:
        bench.applier.prepare(SMALL)
        bench.applier.prepare(LARGE)
        assert bench.machine.prepared == [SMALL]
        bench.put(SMALL)
        bench.applier.prepare(SMALL)  # not before the one before is packed
        assert bench.machine.prepared == [SMALL]
        await bench.told_all(1)
        bench.applier._queued += 1  # as if the thread had something to do
        bench.applier.prepare(SMALL)
        bench.applier._queued -= 1
        assert bench.machine.prepared == [SMALL]


async def test_small_records_after_a_large_one_queue_on_the_apply_thread():
    bench = Bench(100)
    bench.applier.set_leading(True)
    bench.put(LARGE, SMALL, SMALL)  # before the thread can have done with the first
    bench.applier.start()
    await bench.told_all(3)
    assert bench.here == [False] * 3
    await bench.applier.stop()


@pytest.mark.parametrize(("record_s", "delivery_sizes"), [(0.001, [6]), (0.03, [2, 2, 2]), (0.1, [1] * 6)])
async def test_leader_delivers_results_between_slow_log_records_instead_of_after_the_whole_backlog(
    monkeypatch, record_s, delivery_sizes
):
    bench, sizes = Bench(100), []
    clock = SimpleNamespace(monotonic=lambda: bench.machine.applied_index * record_s, perf_counter=time.perf_counter)
    monkeypatch.setattr(applier_module, "time", clock)
    bench.applier._on_results = lambda results: (sizes.append(len(results)), bench._answered(results))
    bench.applier.set_leading(True)
    bench.put(*[LARGE] * 6)
    bench.applier.start()
    await bench.told_all(6)
    await bench.applier.stop()
    assert sizes == delivery_sizes


async def test_results_of_mixed_small_and_large_records_are_delivered_in_order():
    async with running(group_records_max=3) as bench:
        for _ in range(200):
            bench.put(SMALL, LARGE, SMALL)
            await asyncio.sleep(0)
        await bench.told_all(600)


async def test_result_delivery_is_not_delayed_by_a_later_read():
    """Reads that wait for what the answer brings about would ask again and again, and hold it back for ever."""
    bench = Bench(group_records_max=100)
    bench.applier.set_leading(True)
    bench.applier.put(1, 1, LARGE)
    told = threading.Event()
    bench.applier._on_results = lambda _: told.set()
    read = asyncio.ensure_future(bench.applier.run(lambda: told.wait(WAIT_S_MAX)))
    await asyncio.sleep(0)  # both are queued
    bench.applier.start()
    assert await read
    await bench.applier.stop()


async def test_slow_disk_read_moves_the_next_records_to_the_apply_thread(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(applier_module, "INLINE_DURATION_S_MAX", SLOW_S / 2)
    reads = itertools.count(1)
    monkeypatch.setattr(threads, "count_disk_reads", lambda: next(reads))
    async with running() as bench:
        bench.put(b"slow")
        for number in range(applier_module.INLINE_BACKOFF_RECORDS + 1):
            await bench.told_all(number + 1)
            await bench.applier.run(lambda: None)
            await asyncio.sleep(0.005)  # the thread counts what it has done after it has told it
            bench.put(SMALL)
        assert (
            bench.here[: applier_module.INLINE_BACKOFF_RECORDS + 1]
            == [True] + [False] * applier_module.INLINE_BACKOFF_RECORDS
        )
        await bench.told_all(applier_module.INLINE_BACKOFF_RECORDS + 2)


async def test_slow_record_without_disk_reads_keeps_inline_apply_enabled(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(applier_module, "INLINE_DURATION_S_MAX", SLOW_S / 2)
    monkeypatch.setattr(threads, "count_disk_reads", lambda: 0)
    async with running() as bench:
        bench.put(b"slow", SMALL, SMALL)
        await bench.told_all(3)
        assert bench.here == [True] * 3


async def test_records_applied_on_the_event_loop_trigger_a_checkpoint_at_the_count_threshold():
    async with running(group_records_max=4) as bench:
        bench.put(*[SMALL] * 4)
        async with asyncio.timeout(WAIT_S_MAX):
            while bench.machine.saved_index < 4:
                await asyncio.sleep(0.001)


async def test_replica_keeps_applying_and_responding_during_a_slow_checkpoint(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(applier_module, "SAVE_DELAY_S_MAX", 0.0)
    async with running() as bench:
        bench.machine.saves_slowly = True
        saved = asyncio.Event()
        bench.applier.on_save.append(lambda: bench.applier._loop.call_soon_threadsafe(saved.set))
        bench.put(LARGE)
        async with asyncio.timeout(WAIT_S_MAX):
            while not bench.machine.saving:
                await asyncio.sleep(0.001)
            bench.put(SMALL, LARGE, LARGE)
            await bench.told_all(4)
            assert [log_index for log_index, _ in bench.machine.saving] == [1]
            assert not saved.is_set()
            bench.machine.saves_slowly = False
            bench.machine.saving[0][1]()
            await saved.wait()
            while bench.machine.saved_index < 4:
                await asyncio.sleep(0.001)


async def test_inline_apply_failure_stops_the_process():
    async with running() as bench:
        bench.put(b"bad")
        async with asyncio.timeout(WAIT_S_MAX):
            await bench.changed.wait()
        assert [one.code for one in bench.failures] == [ExitCode.APPLY_FAILED]
        assert bench.told == []


async def test_cheap_state_read_runs_on_the_event_loop_and_sees_applied_records():
    async with running() as bench:
        bench.put(SMALL)
        assert await bench.applier.run(lambda: (bench.machine.applied_index, _is_here()), is_short=True) == (1, True)
        assert not await bench.applier.run(_is_here)


async def test_cheap_state_read_queues_behind_pending_work_of_the_apply_thread():
    bench = Bench(group_records_max=100)
    bench.applier.set_leading(True)
    bench.put(LARGE)
    read = asyncio.ensure_future(bench.applier.run(lambda: (bench.machine.applied_index, _is_here()), is_short=True))
    for _ in range(3):
        await asyncio.sleep(0)  # it is queued
    bench.applier.start()
    assert await read == (1, False)
    await bench.applier.stop()


async def test_consecutive_reads_on_the_event_loop_yield_to_other_tasks():
    async with running() as bench:
        turns = list[int]()

        async def read(number: int) -> None:
            for _ in range(3):
                await bench.applier.run(lambda: turns.append(number), is_short=True)

        await asyncio.gather(read(1), read(2))
        assert turns == [1, 2, 1, 2, 1, 2]


async def test_state_read_on_the_event_loop_that_finds_corruption_stops_the_process():
    async with running() as bench:

        def look() -> None:
            raise EngineStopped(ExitCode.DATA_DAMAGED, "a block is damaged")

        with pytest.raises(EngineStopped):
            await bench.applier.run(look, is_short=True)
        assert [one.code for one in bench.failures] == [ExitCode.DATA_DAMAGED]
        assert await bench.applier.run(lambda: bench.machine.applied_index, is_short=True) == 0


async def test_follower_batches_small_records_before_applying_them():
    async with running(leads=False) as bench:
        bench.put(SMALL, SMALL)
        assert bench.here == []
        await bench.wait_until_applied(2)
        assert (bench.here, bench.told) == ([True, True], [])


async def test_follower_applies_buffered_records_on_a_read_on_becoming_leader_or_at_the_size_limit():
    async with running(leads=False) as bench:
        bench.put(SMALL)
        assert await bench.applier.run(lambda: bench.machine.applied_index) == 1
        bench.put(SMALL)
        bench.applier.set_leading(True)
        assert bench.machine.applied_index == 2 or bench.applier._queued == 2
        bench.applier.set_leading(False)
        queued = bench.applier._queued
        bench.put(SMALL, bytes(BACKLOG_BYTES_MAX))
        assert bench.applier._queued == queued + 2
        assert await bench.applier.run(lambda: bench.machine.applied_index) == 4
        assert (bench.told, bench.applier._queued_bytes) == ([], 0)


async def test_follower_briefly_buffers_bulk_records_then_applies_them_on_the_apply_thread(
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr(follower_backlog, "DELAY_S_MAX", 3600.0)
    async with running(leads=False) as bench:
        bench.put(SMALL)
        bench.put(bytes(BULK_BYTES_MIN))
        assert bench.applier._queued == 0
        await bench.wait_until_applied(2)
        assert bench.here == [False, False]


@pytest.mark.parametrize("leads", [True, False])
async def test_apply_thread_has_normal_priority_only_on_the_leader(leads: bool):
    async with running(leads=leads) as bench:
        policy = await bench.applier.run(lambda: os.sched_getscheduler(0))
    assert policy == (os.SCHED_OTHER if leads else os.SCHED_BATCH)


@pytest.mark.parametrize(("piece_s", "rests"), [(0.0, 2), (3600.0, 0)])
def test_time_slicer_pauses_only_after_a_full_time_slice(monkeypatch: pytest.MonkeyPatch, piece_s: float, rests: int):
    slept, pieces = list[float](), threads.TimeSlicer()
    monkeypatch.setattr(threads, "TIME_SLICE_S", piece_s)
    monkeypatch.setattr(threads, "time", SimpleNamespace(perf_counter=time.perf_counter, sleep=slept.append))
    pieces.pause_if_due()
    pieces.pause_if_due()
    assert slept == [threads.PAUSE_S] * rests


async def test_follower_with_subscribers_applies_records_promptly(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(follower_backlog, "DELAY_S_MAX", 3600.0)
    async with running(leads=False) as bench:
        bench.applier.wake_subscribers = list
        bench.put(SMALL)
        async with asyncio.timeout(WAIT_S_MAX):
            while bench.machine.applied_index < 1:
                await asyncio.sleep(0.001)


async def test_follower_checkpoints_promptly_after_an_early_checkpoint_is_requested(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(follower_backlog, "DELAY_S_MAX", 3600.0)
    monkeypatch.setattr(applier_module, "SAVE_DELAY_S_MAX", 3600.0)
    async with running(leads=False) as bench:
        bench.applier.save_soon(3600.0)
        bench.put(SMALL)
        async with asyncio.timeout(WAIT_S_MAX):
            while bench.machine.saved_index < 1:
                await asyncio.sleep(0.001)


@pytest.mark.parametrize(("has_waiting_callers", "expected_responses"), [(False, []), (True, [1, 2, 3, 4])])
async def test_a_follower_discards_the_results_of_posts_only_if_no_caller_waits(
    has_waiting_callers, expected_responses
):
    async with running(leads=False) as bench:
        responses, counted, bench.has_waiting_callers = bench.single_indexes, [], has_waiting_callers
        bench.applier.on_apply.append(lambda *result: counted.append(result))
        bench.put(POST, STEP, POST, SINGLE)
        assert await bench.applier.run(lambda: bench.machine.applied_index) == 4
        assert (responses, bench.applier._queued_bytes) == (expected_responses, 0)
        assert [results for _, results in counted] == ["done"] * 4


async def test_follower_applies_buffered_single_transfers_and_other_records_in_log_order():
    async with running(leads=False) as bench:
        applied_indexes = []
        bench.applier.on_apply.append(lambda *_: applied_indexes.append(bench.machine.applied_index))
        bench.put(LARGE, POST, POST, LARGE)
        bench.applier.set_leading(True)
        bench.put(POST)
        await bench.applier.run(lambda: None)
        assert applied_indexes == [1, 2, 3, 4, 5]


BURST_TRIGGERS = {
    "a backlog": lambda bench: bench.put(*[POST] * follower_backlog.BACKLOG_RECORDS_MAX),
    "a subscriber": lambda bench: setattr(bench.applier, "wake_subscribers", list),
    "a reader of saved data": lambda bench: bench.applier.save_soon(3600.0),
    "a waiting caller": lambda bench: setattr(bench, "has_waiting_callers", True),
}


@pytest.mark.parametrize("trigger", BURST_TRIGGERS)
async def test_follower_defers_applying_single_transfer_records_until_their_state_is_needed(monkeypatch, trigger):
    monkeypatch.setattr(follower_backlog, "DELAY_S_MAX", 3600.0)
    async with running(leads=False) as bench:
        bench.put(POST)
        await asyncio.sleep(0)
        assert bench.machine.applied_index == 0
        BURST_TRIGGERS[trigger](bench)
        bench.put(POST)
        await asyncio.sleep(0)
        assert bench.machine.applied_index >= 1


async def test_follower_applies_a_partial_batch_of_buffered_records_after_a_timeout():
    async with running(leads=False) as bench, asyncio.timeout(WAIT_S_MAX):
        for log_index in (1, 2):
            bench.put(POST)
            while bench.machine.applied_index < log_index:
                await asyncio.sleep(0.001)
        assert bench.here == [True, True]


@pytest.mark.parametrize(("size_bytes", "burst_records"), [(100, BURST_RECORDS_MAX), (BURST_BYTES // 2, 2)])
async def test_follower_applies_one_batch_of_buffered_records_per_event_loop_iteration(
    monkeypatch, size_bytes, burst_records
):
    monkeypatch.setattr(follower_backlog, "DELAY_S_MAX", 3600.0)
    count = follower_backlog.BACKLOG_RECORDS_MAX + 1
    async with running(leads=False) as bench, asyncio.timeout(WAIT_S_MAX):
        bench.put(*[bytes(size_bytes)] * count)
        seen_indexes = {0}
        while bench.machine.applied_index < count:
            await asyncio.sleep(0)
            seen_indexes.add(bench.machine.applied_index)
        assert seen_indexes == {*range(0, count, burst_records), count}


async def test_follower_reports_the_state_hash_after_every_record_of_an_applied_batch():
    async with running(leads=False) as bench:
        hashed_indexes = []
        bench.applier._log.note_state_hash = lambda log_index, _: hashed_indexes.append(log_index)
        bench.put(POST, STEP, b"other", POST)
        await bench.applier.run(lambda: None)
        assert hashed_indexes == [1, 2, 3, 4]


async def test_apply_failure_within_a_batch_stops_the_follower_before_the_next_record():
    async with running(leads=False) as bench, asyncio.timeout(WAIT_S_MAX):
        bench.put(POST, SINGLE + b"bad", POST)
        await bench.changed.wait()
        assert ([str(failure) for failure in bench.failures], bench.machine.applied_index) == (["bad"], 1)


@pytest.mark.parametrize(
    ("count", "size_bytes", "delay_s"),
    [
        (applier_module.STREAM_RECORDS_MIN - 1, len(POST), applier_module.SAVE_DELAY_S_MAX),
        (applier_module.STREAM_RECORDS_MIN, len(POST), applier_module.STREAM_SAVE_DELAY_S),
        (
            applier_module.STREAM_RECORDS_MIN,
            applier_module.STREAM_RECORD_BYTES_MAX + 1,
            applier_module.SAVE_DELAY_S_MAX,
        ),
        (1, applier_module.SAVE_BYTES_MIN, applier_module.SAVE_EVERY_S),
    ],
)
async def test_checkpoint_delay_depends_on_the_count_and_size_of_unpersisted_records(count, size_bytes, delay_s):
    idle_applier = applier(Machine())
    for _ in range(count):
        idle_applier._count(size_bytes, None, 0.0)
    assert idle_applier._save_at_s == idle_applier._unsaved_since_s + delay_s


async def test_waiting_reader_triggers_an_early_checkpoint_of_already_applied_records(monkeypatch):
    monkeypatch.setattr(applier_module, "SAVE_DELAY_S_MAX", 3600.0)
    async with running() as bench, asyncio.timeout(WAIT_S_MAX):
        bench.put(POST)
        assert await bench.applier.run(lambda: bench.machine.saved_index) == 0
        await asyncio.sleep(0.05)  # Lets the apply thread start its long wait, which `save_soon` must interrupt.
        bench.applier.save_soon(3600.0)
        while bench.machine.saved_index < 1:
            await asyncio.sleep(0.001)


async def test_follower_hands_a_long_backlog_to_the_apply_thread_in_bursts_and_reports_every_hash():
    burst_records, burst_count = follower_backlog.QUEUED_BURST_RECORDS_MAX, 20
    async with running(leads=False) as bench:
        hashed_indexes = []
        bench.applier._log.note_state_hash = lambda log_index, _: hashed_indexes.append(log_index)
        bench.put(*[bytes(200)] * (burst_records * burst_count))
        await asyncio.sleep(0)
        assert bench.applier._queued == burst_count
        await bench.applier.run(lambda: None)
        assert hashed_indexes == list(range(1, burst_records * burst_count + 1))
        assert bench.applier._queued_bytes == 0


async def test_follower_hands_the_records_of_medium_batches_to_the_apply_thread_as_one_burst():
    async with running(leads=False) as bench:
        bench.put(*[LARGE] * 8)
        bench.applier._backlog.release()
        assert bench.applier._queued == 1
        assert await bench.applier.run(lambda: bench.machine.applied_index) == 8


async def test_first_short_job_of_a_task_does_not_yield():
    idle_applier, events = applier(Machine()), []
    asyncio.get_running_loop().call_soon(events.append, "other work")
    for _ in range(2):
        await idle_applier.run(lambda: events.append("read"), is_short=True)
    assert events == ["read", "other work", "read"]


async def test_only_a_job_that_is_not_short_waits_for_the_observers_of_rows():
    machine = Noting()
    machine.applied_index = 1
    tested = applier(machine)
    assert await tested.run(lambda: machine.reported_index, is_short=True) == 0
    tested.start()
    assert await tested.run(lambda: machine.reported_index) == 1
    await tested.stop()
