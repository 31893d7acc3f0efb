"""Tests that a follower's fast path for in-order appends behaves like the Raft library's own handling."""

import pytest
from crc32c import crc32c

from engine.replication.interface import Role
from engine.replication.raft import log as applying
from engine.replication.raft.core import GAP_MEMORY_S, TIMEOUT_MULTIPLIER_MAX
from engine.replication.raft.election import BACKLOG_CAMPAIGN_DELAY_S_MAX
from engine.replication.raft.leadership_transfer import SIGNIFICANT_LEAD_RECORDS
from engine.replication.raft.peer_clocks import LEADER_CLOCK_POLL_INTERVAL_S
from engine.replication.transport.messages import (
    Ack,
    Append,
    ClockRequest,
    PreVoteRequest,
    ReplicaProgress,
    TimeoutNow,
    VoteRequest,
)

RECORD = b"record"


@pytest.fixture
def follower(make_bench):
    """It follows `b` in term 1, and has its first record."""
    bench = make_bench()
    bench.append(1, (0, 0), [(1, RECORD)])
    bench.run()
    return bench


def test_in_order_append_is_acknowledged_after_it_is_durable(follower):
    follower.append(1, (1, 1), [(1, RECORD), (1, RECORD)])
    follower.run()
    assert follower.log.status().durable_index == 3
    assert follower.list_sent(Ack, "b")[-1] == Ack(1, 4, reset=False, success=True, learner=False)


def test_follower_applies_individually_appended_records_in_batches_and_the_rest_on_a_timer(follower):
    run_records = applying.FOLLOWER_RUN_RECORDS
    for log_index in range(1, run_records + 3):
        follower.append(1, (log_index, 1), [(1, RECORD)], commit=log_index)
        assert follower.list_sent(Ack, "b")[-1].next_index == log_index + 2
        assert len(follower.applied) == log_index // run_records * run_records
    follower.run(applying.TICK_S)
    assert len(follower.applied) == run_records + 2


def test_heartbeat_makes_a_follower_apply_its_buffered_committed_records(follower):
    follower.append(1, (1, 1), [(1, RECORD)], commit=1)
    follower.append(1, (2, 1), [], commit=2)
    follower.run(1e-6)
    assert len(follower.applied) == 2


@pytest.mark.parametrize("timeout_s", [0.005, 0.045, 0.06, 0.175])
def test_follower_starts_a_pre_vote_at_its_election_timeout_not_at_the_next_periodic_tick(follower, timeout_s):
    follower.log._core.wait_before_campaign(timeout_s)
    follower.log._scheduler.request_turn()
    follower.run(timeout_s - applying.TIMER_RESOLUTION_S)
    assert not follower.list_sent(PreVoteRequest)
    follower.run(4 * applying.TIMER_RESOLUTION_S)
    assert follower.list_sent(PreVoteRequest)


def test_follower_commit_index_never_exceeds_its_last_record(follower):
    follower.append(1, (1, 1), [(1, RECORD)], commit=9)
    follower.run()
    assert follower.log.status().commit_index == 2
    assert [log_index for log_index, _, _ in follower.applied] == [1, 2]


def test_follower_receiving_appends_does_not_start_an_election(follower):
    for log_index in range(1, 41):
        follower.run(0.05)
        follower.append(1, (log_index, 1), [(1, RECORD)])
    assert not follower.list_sent(PreVoteRequest)


def test_follower_status_shows_no_leader_while_the_leader_is_unresponsive(follower):
    """What waits for whom is told only while nobody leads (`engine.service.health_monitors`)."""
    assert follower.log.status().leader == "b"
    follower.run(1.0)
    assert (follower.log.status().leader, follower.log.status().role) == (None, Role.FOLLOWER)
    follower.append(1, (1, 1), [], commit=1)
    assert follower.log.status().leader == "b"


def test_timeout_now_starts_an_election_despite_a_later_append(follower):
    said = Append(1, 1, 1, 1, [1], [len(RECORD)], [crc32c(RECORD)])
    for message, payload in ((TimeoutNow(1), b""), (said, RECORD)):  # both before it has a turn
        follower.log._transport_listener.received("b", message, memoryview(payload))
    follower.run(0.05)
    assert [one.term for one in follower.list_sent(VoteRequest)][:1] == [2]


def test_append_with_a_mismatched_previous_term_is_rejected(follower):
    follower.append(1, (1, 9), [(1, RECORD)])
    follower.run()
    assert follower.log.status().last_index == 1
    assert follower.list_sent(Ack, "b")[-1].reset


@pytest.mark.long
def test_election_timeout_grows_with_late_heartbeats_and_shrinks_again(follower):
    longest_s = follower.settings.election_s_max
    for late_s in (0.12, *(0.2,) * 20):
        follower.run(late_s)
        follower.append(1, (1, 1), [])
    assert not follower.list_sent(PreVoteRequest), "it was nearly as late before"
    follower.run(TIMEOUT_MULTIPLIER_MAX * longest_s)
    assert follower.list_sent(PreVoteRequest), "now it is dead"
    for _ in range(int(3 * GAP_MEMORY_S / 0.03)):
        follower.run(0.03)
        follower.append(1, (1, 1), [])
    before = len(follower.list_sent(PreVoteRequest))
    follower.run(1.1 * longest_s)
    assert len(follower.list_sent(PreVoteRequest)) > before, "leaders are punctual again"


@pytest.fixture
def far_behind(follower):
    """It holds many records that it has not applied, as another follower has; then nobody leads."""
    follower.append(1, (1, 1), [(1, RECORD)] * SIGNIFICANT_LEAD_RECORDS, commit=SIGNIFICANT_LEAD_RECORDS + 1)
    follower.log.note_state_hash(1, b"hash")
    follower.receive("c", ReplicaProgress(SIGNIFICANT_LEAD_RECORDS + 1))
    assert not follower.list_sent(PreVoteRequest)
    return follower


def test_replica_with_an_apply_backlog_delays_campaigning_until_caught_up(far_behind):
    far_behind.run(2 * far_behind.settings.election_s_max)
    assert not far_behind.list_sent(PreVoteRequest)
    far_behind.log.note_state_hash(2, b"hash")
    far_behind.run(far_behind.settings.election_s_max)
    assert far_behind.list_sent(PreVoteRequest)


def test_replica_with_an_apply_backlog_campaigns_if_no_leader_emerges(far_behind):
    far_behind.run(2 * BACKLOG_CAMPAIGN_DELAY_S_MAX)
    assert far_behind.list_sent(PreVoteRequest)


def test_lagging_replica_does_not_defer_its_campaign_to_an_unresponsive_leader(far_behind):
    far_behind.receive("b", ReplicaProgress(SIGNIFICANT_LEAD_RECORDS + 1))
    far_behind.receive("c", ReplicaProgress(1))
    far_behind.run(far_behind.settings.election_s_max)
    assert far_behind.list_sent(PreVoteRequest)


def test_large_commit_backlog_is_delivered_in_bounded_chunks(follower, monkeypatch):
    """A replica that catches up answers its leader meanwhile."""
    monkeypatch.setattr(applying, "DELIVERED_PER_TURN_MAX", 3)
    handed, advance = [], applying.RecordDelivery.advance

    def counted(self):
        before = len(follower.applied)
        advance(self)
        handed.append(len(follower.applied) - before)

    monkeypatch.setattr(applying.RecordDelivery, "advance", counted)
    follower.append(1, (1, 1), [(1, RECORD)] * 10, commit=11)
    follower.run()
    assert [log_index for log_index, _, _ in follower.applied] == list(range(1, 12))
    assert max(handed) == 3


def test_idle_follower_skips_redundant_acknowledgements_until_the_clock_polls_stop(follower):
    acknowledgement = Ack(1, 2, reset=False, success=True, learner=False)

    def collect_acks(message):
        follower.transport.sent.clear()
        follower.receive("b", message)
        follower.run(0.4 * LEADER_CLOCK_POLL_INTERVAL_S)
        return follower.list_sent(Ack, "b")

    heartbeat = Append(1, 1, 1, 1, [], [], [])
    for _ in range(2):
        assert collect_acks(ClockRequest(1)) == [acknowledgement]
        assert [collect_acks(heartbeat) for _ in range(4)] == [[], [], [acknowledgement], [acknowledgement]]
