"""Tests the Raft log of a group's only replica, which must neither wait nor work for peers."""

from unittest.mock import Mock

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import NotProposed, Role
from engine.replication.raft.boot import LOG_FOLDER
from engine.replication.raft.log import DELIVERED_PER_TURN_MAX
from tests.support.replication.raft_harness import FOLDER

FIRST_SEGMENT = FOLDER / LOG_FOLDER / "segment-0000000001"


@pytest.fixture
def bench(make_bench):
    return make_bench(members=("a",))


def commit(bench, *records, at_once=False):
    """Propose records, and return the log indexes that their callbacks receive."""
    indexes = []
    for record in records:
        bench.log.propose(record, indexes.append, at_once=at_once)
    bench.run()
    return indexes


def test_start_returns_a_current_leader_without_listening_for_peers(bench):
    assert (bench.log.status().role, bench.log.staleness_s()) == (Role.LEADER, 0.0)
    assert bench.transport.receiver is None
    assert commit(bench, b"one", b"two") == [2, 3]


@pytest.mark.parametrize("at_once", [False, True])
def test_start_after_a_power_failure_delivers_every_acknowledged_record_that_the_store_is_missing(bench, at_once):
    indexes = commit(bench, *[b"record"] * 4 * DELIVERED_PER_TURN_MAX) + commit(bench, b"last", at_once=at_once)
    bench.power_cut()
    bench.applied.clear()
    bench.boot(applied_index=indexes[0])
    assert [log_index for log_index, _, _ in bench.applied] == indexes[1:]


def test_start_returns_if_the_service_pauses_the_replay_and_reads_wait_for_the_remaining_records(bench):
    commit(bench, b"one", b"two")
    bench.power_cut()
    bench._apply = lambda log_index, *_: log_index == 2 and bench.log.pause_applying()
    bench.boot()
    bench.log.barrier((read_indexes := []).append)
    bench.run()
    assert (read_indexes, bench.log.staleness_s()) == ([], None)
    bench.log.resume_applying()
    bench.run()
    assert read_indexes == [4]


def test_record_that_cannot_be_replayed_fails_the_start(bench):
    commit(bench, b"one")
    bench.power_cut()
    bench.apply_raises = ZeroDivisionError()
    with pytest.raises(EngineStopped) as stopped:
        bench.boot()
    assert stopped.value.code is ExitCode.APPLY_FAILED


def test_record_is_not_delivered_before_it_is_durable(bench):
    bench.run()
    bench.worker.delay_s = bench.worker.delay_s_min = 3.0
    indexes = commit(bench, b"one")
    bench.run(2.0)
    assert indexes == bench.applied == []
    bench.run(2.0)
    assert indexes == [2]


def test_idle_log_takes_one_turn_per_second_and_marks_its_tail_so_that_damage_is_detected(bench):
    commit(bench, b"the last record")
    bench.log._scheduler._advance = advance = Mock(wraps=bench.log._advance)
    bench.run(10.0)
    assert advance.call_count == 10
    bench.power_cut()
    content = bench.disk.content(FIRST_SEGMENT)
    content[content.index(b"the last record")] ^= 1
    with pytest.raises(EngineStopped) as stopped:
        bench.boot()
    assert stopped.value.code is ExitCode.DATA_DAMAGED


def test_saved_records_are_discarded_only_if_that_frees_a_segment(bench):
    commit(bench, *[bytes(4000)] * 60)
    bench.log.truncate_below(3)
    assert bench.log.status().first_index == 1
    bench.log.truncate_below(40)
    bench.run()
    assert bench.log.status().first_index == 41
    assert FIRST_SEGMENT not in bench.disk.paths


def test_full_disk_refuses_proposals_until_space_returns_and_still_serves_reads(bench):
    bench.run()
    bench.disk.capacity_bytes = sum(len(bench.disk.content(path)) for path in bench.disk.paths)
    with pytest.raises(NotProposed, match="free space") as refused:
        [commit(bench, bytes(4000)) for _ in range(100)]
    bench.log.barrier((read_indexes := []).append)
    bench.run()
    assert refused.value.full and read_indexes == [bench.applied[-1][0]]
    bench.disk.capacity_bytes = None
    bench.run(2.0)
    assert commit(bench, b"next") == [read_indexes[0] + 1]
