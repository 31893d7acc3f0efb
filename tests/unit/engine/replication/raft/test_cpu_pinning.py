"""Tests when a replica pins its event loop, with the real affinity of the test's thread and a simulated clock."""

import os
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from engine import short_path
from engine.replication.raft import cpu_pinning
from engine.replication.raft.cpu_pinning import RECORDS_PER_TICK_MIN, EventLoopPinner
from engine.replication.raft.settings import TICK_S
from engine.replication.transport.messages import StaleTerm
from engine.short_path import SINGLE_REQUEST_BYTES_MAX
from tests.support.replication.raft_harness import Bench


def current_cpus():
    return os.sched_getaffinity(0)


@pytest.fixture
def host(monkeypatch):
    """Restrict the thread to two CPUs, and yield them together with the simulated time and waiting time."""
    original_cpus = current_cpus()
    if len(original_cpus) < 2:
        pytest.skip("pinning needs two CPUs")
    host = SimpleNamespace(cpus=set(sorted(original_cpus)[:2]), now_s=0.0, waited_s=100.0)
    monkeypatch.setattr(cpu_pinning, "time", SimpleNamespace(monotonic=lambda: host.now_s))
    monkeypatch.setattr(cpu_pinning, "read_cpu_wait_s", lambda: host.waited_s)
    os.sched_setaffinity(0, host.cpus)
    yield host
    os.sched_setaffinity(0, original_cpus)


def run_tick(pinner, host, *, records=RECORDS_PER_TICK_MIN, size_bytes=SINGLE_REQUEST_BYTES_MAX, wait_share=0.0):
    """Simulate one tick of a leader, and return whether the thread is pinned afterwards."""
    for _ in range(records):
        pinner.count_record(size_bytes, is_leader=True)
    host.now_s += TICK_S
    host.waited_s += wait_share * TICK_S
    pinner.tick()
    return current_cpus() != host.cpus


def test_the_thread_is_pinned_only_while_single_requests_are_frequent(host):
    pinner = EventLoopPinner(0)
    is_pinned = [run_tick(pinner, host, records=count) for count in (2, 2, 3, 50, 2, 3, 0)]
    assert is_pinned == [False, False, True, True, False, True, False]


def test_batches_are_not_pinned(host):
    assert not run_tick(EventLoopPinner(0), host, size_bytes=SINGLE_REQUEST_BYTES_MAX + 1)


def test_the_leaders_of_two_groups_use_different_cpus(host):
    used_cpus = []
    for pinner in map(EventLoopPinner, (0, 1)):
        run_tick(pinner, host)
        used_cpus += current_cpus()
        pinner.release()
    assert sorted(used_cpus) == sorted(host.cpus)


@pytest.mark.parametrize("count", [1, 3, 64])
def test_other_numbers_of_cpus_are_left_to_the_scheduler(host, monkeypatch, count):
    system = Mock(sched_getaffinity=lambda _: set(range(count)), listdir=os.listdir)
    monkeypatch.setattr(cpu_pinning, "os", system)
    run_tick(EventLoopPinner(0), host)
    system.sched_setaffinity.assert_not_called()


def test_a_thread_that_inherited_the_single_cpu_is_released(host):
    pinner = EventLoopPinner(0)
    assert run_tick(pinner, host)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(current_cpus).result(30) == current_cpus()
        pinner.release()
        assert pool.submit(current_cpus).result(30) == host.cpus


def test_a_cpu_that_an_operator_has_chosen_is_kept(host):
    pinner = EventLoopPinner(0)
    run_tick(pinner, host)
    other_cpu = host.cpus - current_cpus()
    os.sched_setaffinity(0, other_cpu)
    pinner.release()
    assert current_cpus() == other_cpu


def test_short_disturbances_do_not_release_the_thread(host):
    pinner = EventLoopPinner(0)
    assert all(run_tick(pinner, host, wait_share=share) for share in [0.6, *[0.05] * 5] * 20)


def test_the_pause_doubles_while_the_cpu_stays_busy_and_then_starts_over(host):
    pinner = EventLoopPinner(0)

    def measure_pause_s():
        assert not all(run_tick(pinner, host, wait_share=0.3) for _ in range(10))
        return round(TICK_S * next(ticks for ticks in range(5000) if run_tick(pinner, host)))

    assert [measure_pause_s() for _ in range(8)] == [1, 2, 4, 8, 16, 32, 64, 64]
    assert all(run_tick(pinner, host) for _ in range(200))
    assert measure_pause_s() == 1


def test_the_thread_is_not_pinned_without_scheduler_statistics(host, monkeypatch):
    pinner = EventLoopPinner(0)
    assert run_tick(pinner, host)
    monkeypatch.setattr(cpu_pinning, "read_cpu_wait_s", Mock(side_effect=FileNotFoundError))
    assert [run_tick(pinner, host) for _ in range(2)] == [False, False]


def test_the_waiting_time_is_the_second_field_of_the_statistics(tmp_path, monkeypatch):
    (tmp_path / "schedstat").write_text("7000000000 2500000000 31\n")
    monkeypatch.setattr(cpu_pinning, "_STATISTICS_FILE", tmp_path / "schedstat")
    assert cpu_pinning.read_cpu_wait_s() == 2.5


@pytest.mark.parametrize("ending", ["idle", "stop"])
def test_a_replica_changes_its_cpu_with_its_role_and_releases_it(host, ending):
    bench = Bench(pinner=EventLoopPinner(0))
    term = bench.elect()
    bench.run(0.01)
    with short_path.using(short_path.ALWAYS):
        for _ in range(RECORDS_PER_TICK_MIN):
            bench.acknowledge("b", bench.log.status().last_index)
            previous = bench.log.propose(b"one payment", lambda _: None, at_once=True)
        leader_cpus = current_cpus()
        bench.receive("b", StaleTerm(term + 1))
        assert current_cpus() == host.cpus != leader_cpus
        bench.append(term + 1, previous, [], commit=previous[0])
        bench.run(TICK_S)
        for _ in range(RECORDS_PER_TICK_MIN):
            bench.append(term + 1, previous, [(term + 1, b"one payment")], commit=previous[0])
            previous = previous[0] + 1, term + 1
    assert current_cpus() == host.cpus - leader_cpus
    if ending == "idle":
        bench.run(2.1 * TICK_S)
    else:
        bench.loop.run_until_complete(bench.log.stop())
    assert current_cpus() == host.cpus
    bench.close()
