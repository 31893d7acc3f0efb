"""Tests proposals, barriers, elections, leadership transfer, snapshots and state hashes on one real replica."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from blake3 import blake3
from crc32c import crc32c

from engine.exit_codes import ExitCode
from engine.replication.interface import HealthSeverity, NotProposed, ReplicaHealth, Role
from engine.replication.raft.leadership_transfer import (
    APPLY_STALL_S_MAX,
    CAUGHT_UP_LAG_S,
    INHERITED_BACKLOG_S_MAX,
    SIGNIFICANT_LEAD_RECORDS,
    SUCCESSOR_LAG_RECORDS_MAX,
)
from engine.replication.raft.log import PendingProposals
from engine.replication.raft.sender import (
    DEFERRAL_S_MAX,
    DEFERRED_BYTES_MAX,
    RESPONSE_AVERAGE_RECORDS,
    SMALL_RECORD_BYTES_MAX,
)
from engine.replication.raft.settings import RaftSettings
from engine.replication.transport.messages import (
    Ack,
    Append,
    PreVote,
    PreVoteRequest,
    ReplicaProgress,
    SnapshotAck,
    SnapshotPiece,
    StaleTerm,
    TimeoutNow,
    Vote,
    VoteRequest,
)

HEARTBEAT_S = 0.2
"""Of `rested`."""


@pytest.fixture
def leader(make_bench):
    """It leads, and its term's first record is committed."""
    bench = make_bench()
    bench.elect()
    bench.run()
    bench.acknowledge("b", 1)
    bench.run()
    assert bench.log.status().commit_index == 1
    return bench


# Proposals and barriers.


def test_leader_completes_a_proposal_on_the_quorum_ack_and_does_no_work_on_a_later_ack(leader, monkeypatch):
    answers, turns = [], []
    leader.log.propose(b"record", answers.append)
    leader.run(0.001)
    leader.acknowledge("c", 2)
    leader.run(0.0)
    assert answers == [2]
    monkeypatch.setattr(leader.log, "_advance", lambda: turns.append("turn"))
    leader.acknowledge("b", 2)
    leader.run(0.001)
    assert turns == []
    assert leader.log._sender.followers["b"].match_index == 2


def appended(bench, peer: str) -> list[int]:
    """Indexes of the records that a follower was sent, in the order in which they went."""
    appends = bench.list_sent(Append, peer)
    return [append.previous_index + 1 + place for append in appends for place in range(len(append.terms))]


@pytest.fixture
def rested(make_bench):
    """Both followers hold everything, `b` was quicker, and no heartbeat is near."""
    bench = make_bench(
        settings=RaftSettings(heartbeat_s=HEARTBEAT_S, election_s_min=0.7, election_s_max=0.8, leader_fallback_s=1.0),
        segment_bytes=1 << 20,
    )
    bench.elect()
    bench.run()
    bench.acknowledge("b", 1)
    bench.acknowledge("c", 1)
    bench.run()
    return bench


def test_leader_commits_a_small_record_via_the_faster_follower_and_sends_to_the_other_later(rested):
    answers = []
    rested.log.propose(b"record", answers.append)
    rested.run(0.001)
    assert (appended(rested, "b"), appended(rested, "c")) == ([1, 2], [1])
    rested.acknowledge("b", 2)
    rested.run(0.0)
    assert (answers, appended(rested, "c")) == ([2], [1])
    rested.log.propose(b"the next", answers.append)
    rested.run(0.001)
    rested.acknowledge("b", 3)
    rested.run(2 * DEFERRAL_S_MAX)
    assert (answers, appended(rested, "b"), appended(rested, "c")) == ([2, 3], [1, 2, 3], [1])
    rested.run(HEARTBEAT_S)
    assert appended(rested, "c") == [1, 2, 3]


def test_leader_replicates_to_the_slower_follower_first_after_the_faster_one_misses_an_ack(
    rested,
):
    answers = []
    rested.log.propose(b"record", answers.append)
    rested.run(DEFERRAL_S_MAX + 0.001)
    assert appended(rested, "c") == [1, 2]
    rested.acknowledge("c", 2)
    rested.run(0.0)
    assert answers == [2]
    rested.acknowledge("b", 2)
    rested.log.propose(b"the next", answers.append)
    rested.run(0.001)
    assert (appended(rested, "b"), appended(rested, "c")) == ([1, 2], [1, 2, 3])


@pytest.mark.parametrize(("usual_s", "asks_other"), [(0.0005, True), (0.006, False)])
def test_deferred_append_is_sent_early_if_the_faster_follower_is_unusually_slow(rested, usual_s, asks_other):
    def post() -> None:
        rested.log.propose(b"record", lambda _: None)
        rested.run(usual_s)
        rested.acknowledge("b", rested.log.status().last_index)
        rested.run()  # its own disk has it, too

    for _ in range(4 * RESPONSE_AVERAGE_RECORDS):
        post()
    while rested.log.status().last_index not in appended(rested, "c"):  # until a heartbeat has just passed
        rested.run()
    rested.log.propose(b"its disk stalls", lambda _: None)
    rested.run(DEFERRAL_S_MAX / 2)
    assert (rested.log.status().last_index in appended(rested, "c")) is asks_other


def test_timers_for_delayed_replication_are_cancelled_for_earlier_committed_records(rested):
    looks = []
    for _ in range(3):
        log_index, _ = rested.log.propose(b"lone", lambda _: None)
        rested.run(0.001)
        looks.append(rested.log._sender._fast_quorum._deferral_timer)
        rested.acknowledge("b", log_index)
        rested.run()  # its own disk has it, too
    assert [one.cancelled() for one in looks] == [True, True, False]


def test_a_record_that_follows_an_uncommitted_record_goes_to_all_followers(rested):
    for record in (b"one", b"and another"):
        rested.log.propose(record, lambda _: None)
        rested.run(0.0005)
    assert appended(rested, "b") == appended(rested, "c") == [1, 2, 3]


def count_disk_calls(bench):
    """Return a function that gives the numbers of writes and syncs since this call."""
    disk = bench.disk
    disk.pwrite, disk.sync = Mock(wraps=disk.pwrite), Mock(wraps=disk.sync)
    return lambda: (disk.pwrite.call_count, disk.sync.call_count)


def test_records_proposed_in_one_event_loop_pass_share_one_write_fsync_and_append_rpc(rested):
    outcomes, disk_calls = [], count_disk_calls(rested)
    rested.transport.sent.clear()
    for _ in range(4):
        rested.log.propose(b"record", outcomes.append)
    rested.run(0.003)
    rested.acknowledge("b", 5)
    rested.run(0.0)
    assert outcomes == [2, 3, 4, 5]
    assert [len(append.lengths) for append in rested.list_sent(Append)] == [4]
    assert disk_calls() == (1, 1)


def test_follower_handles_all_records_of_an_append_rpc_with_one_write_fsync_and_ack(make_bench):
    follower = make_bench()
    follower.append(1, (0, 0), [(1, b"first")])
    follower.run()
    follower.transport.sent.clear()
    disk_calls = count_disk_calls(follower)
    follower.append(1, (1, 1), [(1, b"record")] * 4, commit=1)
    follower.run()
    assert [ack.next_index for ack in follower.list_sent(Ack)] == [6]
    assert disk_calls() == (1, 1)


def test_large_record_is_sent_to_all_followers_immediately(rested):
    rested.log.propose(bytes(SMALL_RECORD_BYTES_MAX + 1), lambda _: None)
    rested.run(0.001)
    assert appended(rested, "b") == appended(rested, "c") == [1, 2]


def test_record_at_the_small_size_limit_goes_to_the_faster_follower_first(rested):
    rested.log.propose(bytes(SMALL_RECORD_BYTES_MAX), lambda _: None)
    rested.run(0.001)
    assert (appended(rested, "b"), appended(rested, "c")) == ([1, 2], [1])


def test_records_held_back_from_the_slower_follower_are_sent_once_they_exceed_a_byte_limit(rested):
    records = DEFERRED_BYTES_MAX // SMALL_RECORD_BYTES_MAX
    for number in range(records + 1):
        assert appended(rested, "c") == [1], f"after {number} records"
        log_index, _ = rested.log.propose(bytes(SMALL_RECORD_BYTES_MAX), lambda _: None)
        rested.run(0.001)
        rested.acknowledge("b", log_index)
        rested.run()  # its own disk has it, too
    assert appended(rested, "c") == list(range(1, records + 3))


def test_commit_is_announced_immediately_only_for_large_records(rested):
    def committed(record: bytes) -> list[int]:
        """Let it be committed; return up to where each follower was told that soon."""
        rested.log.propose(record, lambda _: None)
        rested.run(0.001)
        rested.acknowledge("b", rested.log.status().last_index)
        rested.run(0.001)
        return [rested.list_sent(Append, peer)[-1].commit_index for peer in ("b", "c")]

    assert committed(bytes(SMALL_RECORD_BYTES_MAX + 1)) == [2, 2], "also who has not acknowledged it yet"
    assert committed(b"small") == [2, 2]


def test_leader_never_relies_on_a_learner_as_its_fastest_follower_for_commits(rested):
    rested.acknowledge("b", 1, learner=True)
    rested.log.propose(b"record", lambda _: None)
    rested.run(0.001)
    assert appended(rested, "b") == appended(rested, "c") == [1, 2]


def test_ack_that_frees_the_send_window_triggers_the_pending_append(make_bench):
    bench = make_bench(settings=RaftSettings(window_bytes_max=100))
    bench.elect()
    bench.run()
    for peer in ("b", "c"):
        bench.acknowledge(peer, 1)
    bench.run()
    for _ in range(3):
        bench.log.propose(bytes(80), lambda _: None)
    bench.run(DEFERRAL_S_MAX + 0.001)
    bench.acknowledge("c", 3)
    bench.run(DEFERRAL_S_MAX + 0.001)
    bench.transport.sent.clear()
    bench.acknowledge("b", 3)  # long committed: but a record waits for room
    bench.run(0.001)
    assert [append.previous_index for append in bench.list_sent(Append, "b") if append.lengths] == [3]


def test_proposal_completes_with_its_log_index_after_a_quorum_acknowledges_it(leader):
    answers = []
    leader.log.propose(b"record", answers.append)
    leader.run()
    assert answers == []
    leader.acknowledge("c", 2)
    leader.run()
    assert answers == [2]
    assert leader.applied == [(2, leader.log.status().term, b"record")]


def test_a_follower_refuses_proposals_and_barriers_and_names_its_leader(make_bench):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one")], commit=1)
    for ask in (lambda: bench.log.propose(b"record", print), lambda: bench.log.barrier(print)):
        with pytest.raises(NotProposed) as refused:
            ask()
        assert refused.value.leader == "b"
        assert not refused.value.full


def test_deposed_leader_reports_an_unknown_outcome_for_pending_proposals_and_read_barriers(leader):
    answers = []
    leader.log.propose(b"one", answers.append)
    leader.log.barrier(answers.append)
    leader.run()
    leader.append(9, (1, 1), [(9, b"another")], commit=1)
    leader.run()
    assert answers == [None, None]
    assert leader.log.status().role is Role.FOLLOWER


def test_leader_without_a_quorum_steps_down_and_reports_proposals_as_unknown(leader):
    answers = []
    leader.log.propose(b"one", answers.append)
    leader.run(1.0)
    assert answers == [None]
    assert leader.log.status().role is not Role.LEADER


def test_concurrent_barriers_share_one_log_record(leader):
    leader.log._sender.connection_changed("b")  # ReadIndex now has no voter to query.
    answers = []
    for _ in range(5):
        leader.log.barrier(answers.append)
    leader.run()
    assert leader.log.status().last_index == 2
    leader.acknowledge("b", 2)
    leader.run()
    assert answers == [2] * 5
    assert leader.applied == []  # a barrier is nothing to apply
    assert leader.log.status().delivered_index == leader.log.status().commit_index == 2


def test_read_barrier_shares_the_log_record_of_a_later_proposal_but_never_an_earlier_one(leader):
    leader.log._sender.connection_changed("b")  # ReadIndex now has no voter to query.
    answers = []
    leader.log.propose(b"before", lambda _: None)
    leader.log.barrier(answers.append)
    leader.run()
    assert leader.log.status().last_index == 3
    leader.log.barrier(answers.append)
    leader.log.propose(b"after", lambda _: None)
    leader.run()
    assert leader.log.status().last_index == 4
    leader.acknowledge("b", 4)
    leader.run()
    assert answers == [3, 4]


def test_a_barrier_right_after_an_election_waits_for_a_record_of_the_new_term(make_bench):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one")], commit=0)
    bench.run()
    bench.elect()
    answers = []
    bench.log.barrier(answers.append)
    bench.run()
    bench.acknowledge("b", 1)
    bench.run()
    assert answers == []
    assert bench.applied == []
    bench.acknowledge("b", bench.log.status().last_index)
    bench.run()
    assert answers == [bench.log.status().last_index]
    assert [index for index, _, _ in bench.applied] == [1]


def test_raft_log_applies_no_committed_records_while_paused_and_catches_up_on_resume(leader):
    answers = []
    leader.log.pause_applying()
    leader.log.propose(b"one", answers.append)
    leader.run()
    leader.acknowledge("b", 2)
    leader.run()
    assert (answers, leader.applied) == ([], [])
    leader.log.resume_applying()
    leader.run()
    assert (answers, len(leader.applied)) == ([2], 1)


# Elections.


def test_partitioned_replica_does_not_increase_its_term(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one")], commit=1)
    bench.run(5.0)
    assert bench.log.status().term == 3
    assert len(bench.list_sent(PreVoteRequest)) > 10


def test_follower_with_a_live_leader_denies_pre_votes(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one")], commit=1)
    bench.run(0.05)
    bench.receive("c", PreVoteRequest(4, 1, 9, 3))
    assert not bench.list_sent(PreVote, "c")[0].granted
    bench.run(0.2)
    bench.receive("c", PreVoteRequest(4, 2, 9, 3))
    assert bench.list_sent(PreVote, "c")[1].granted


def test_a_late_pre_vote_starts_no_campaign_after_the_leader_has_responded(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one")], commit=1)
    bench.run(0.35)
    bench.append(3, (1, 3), [], commit=1)
    bench.receive("c", PreVote(3, bench.list_sent(PreVoteRequest)[-1].round, True))
    bench.run()
    assert bench.list_sent(VoteRequest) == []


def test_candidate_with_a_shorter_log_is_denied_pre_votes_and_votes(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one"), (3, b"two")], commit=0)
    bench.run(0.5)
    bench.receive("c", PreVoteRequest(4, 1, 1, 3))
    bench.receive("c", VoteRequest(4, 1, 3))
    assert not bench.list_sent(PreVote, "c")[0].granted
    assert bench.list_sent(Vote, "c") == []


def test_a_duplicate_vote_counts_once(make_bench):
    bench = make_bench(members=("a", "b", "c", "d", "e"))
    while not bench.list_sent(PreVoteRequest):
        bench.run(0.05)
    request = bench.list_sent(PreVoteRequest)[-1]
    for peer in ("b", "c"):
        bench.receive(peer, PreVote(0, request.round, True))
    bench.run(0.001)
    for _ in range(3):
        bench.receive("b", Vote(1))
    assert bench.log.status().role is Role.CANDIDATE
    bench.receive("c", Vote(1))
    assert bench.log.status().role is Role.LEADER


def test_stale_leader_is_notified_of_the_newer_term_and_steps_down(make_bench, leader):
    bench = make_bench()
    bench.append(5, (0, 0), [], commit=0)
    bench.append(4, (0, 0), [], commit=0, peer="c")
    assert bench.list_sent(StaleTerm, "c") == [StaleTerm(5)]
    leader.receive("b", StaleTerm(7))
    assert leader.log.status().role is Role.FOLLOWER
    assert leader.log.status().term == 7


@pytest.mark.parametrize(("still_s", "is_heard", "role"), [(1, True, Role.LEADER), (1, False, Role.FOLLOWER)])
def test_briefly_paused_leader_checks_its_quorum_before_stepping_down(leader, still_s, is_heard, role):
    leader.loop.virtual_s += still_s
    leader.run(0.1)
    assert leader.log.status().role is Role.LEADER
    if is_heard:
        leader.acknowledge("b", 1)
    leader.run(0.55)
    assert leader.log.status().role is role


def test_leader_steps_down_immediately_after_a_long_pause(leader):
    leader.loop.virtual_s += 3.1
    leader.run(0.05)
    assert leader.log.status().role is Role.FOLLOWER


def test_follower_starts_a_pre_vote_promptly_if_its_leader_disconnects(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one")], commit=1)
    bench.run(0.01)
    bench.transport.connected.remove("b")
    bench.log._transport_listener.disconnected("b")
    bench.run(0.12)
    assert len(bench.list_sent(PreVoteRequest)) >= 1


def test_leadership_transfers_only_to_a_caught_up_follower(leader):
    leader.log.propose(b"one", lambda _: None)
    leader.log.transfer_leadership()
    with pytest.raises(NotProposed):
        leader.log.propose(b"two", lambda _: None)
    leader.run()
    assert leader.list_sent(TimeoutNow) == []
    leader.acknowledge("c", 2)
    leader.run()
    assert leader.list_sent(TimeoutNow, "c") == [TimeoutNow(leader.log.status().term)]
    leader.receive("c", VoteRequest(leader.log.status().term + 1, 2, leader.log.status().term))
    assert len(leader.list_sent(Vote, "c")) == 1


def test_leadership_transfers_to_the_named_follower_even_if_another_is_ahead(leader):
    leader.log.propose(b"one", lambda _: None)
    leader.run()
    leader.log.transfer_leadership("b")
    leader.acknowledge("c", 2)
    leader.run()
    assert leader.list_sent(TimeoutNow) == []
    leader.acknowledge("b", 2)
    leader.run()
    assert (leader.list_sent(TimeoutNow, "b"), leader.list_sent(TimeoutNow, "c")) == (
        [TimeoutNow(leader.log.status().term)],
        [],
    )


def test_leadership_transfer_to_an_ineligible_replica_does_not_block_proposals(leader):
    leader.log.transfer_leadership("nobody")
    leader.log.propose(b"one", lambda _: None)
    leader.transport.drop("c")
    leader.log.transfer_leadership("c")
    for _ in range(SUCCESSOR_LAG_RECORDS_MAX):
        leader.log.propose(b"one", lambda _: None)
    leader.log.transfer_leadership("b")
    leader.log.propose(b"one", lambda _: None)
    leader.acknowledge("b", 3)
    leader.log.transfer_leadership("b")
    with pytest.raises(NotProposed):
        leader.log.propose(b"one", lambda _: None)


def log_and_apply(bench, count):
    """Log so many more records, which the leader applies at once; both followers hold them, and apply nothing."""
    for _ in range(count):
        bench.log.propose(b"one", lambda _: None)
    bench.run()
    for peer in ("b", "c"):
        bench.acknowledge(peer, bench.log.status().last_index)
    bench.run()
    bench.log.note_state_hash(bench.log.status().last_index, b"hash")


def test_leadership_transfer_waits_for_a_follower_to_apply_its_backlog(leader):
    for peer in ("b", "c"):
        leader.receive(peer, ReplicaProgress(1))
    log_and_apply(leader, 1)
    last = leader.log.status().last_index
    for _ in range(20):
        leader.run(2 * CAUGHT_UP_LAG_S / 20)
        for peer in ("b", "c"):
            leader.acknowledge(peer, last)
    assert leader.log.transfer_leadership("b") == f"replica b to apply what was logged: it is at record 1 of {last}"
    assert leader.log.transfer_leadership("d") == "replica d to be up"
    leader.log.propose(b"two", lambda _: None)
    leader.run()
    leader.receive("c", ReplicaProgress(last))
    assert "replica b" in leader.log.transfer_leadership("b")
    assert not leader.log.transfer_leadership()
    for peer in ("b", "c"):
        leader.acknowledge(peer, last + 1)
    leader.run()
    assert [peer for peer, message, _ in leader.transport.sent if type(message) is TimeoutNow] == ["c"]


@pytest.mark.parametrize("is_outrun", [True, False])
def test_new_leader_with_an_apply_backlog_hands_over_to_a_follower_far_ahead(make_bench, is_outrun):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one")] * SIGNIFICANT_LEAD_RECORDS, commit=SIGNIFICANT_LEAD_RECORDS)
    bench.run()
    bench.elect()
    for _ in range(10):
        bench.run(INHERITED_BACKLOG_S_MAX / 5)
        bench.receive("c", ReplicaProgress(SIGNIFICANT_LEAD_RECORDS if is_outrun else SIGNIFICANT_LEAD_RECORDS - 1))
        bench.acknowledge("c", SIGNIFICANT_LEAD_RECORDS + 1)
    assert bool(bench.list_sent(TimeoutNow, "c")) is is_outrun


def go_on(bench, seconds: float, **said: ReplicaProgress) -> list[str]:
    """Let followers hold everything for so long, and say how they are; return who was asked to lead meanwhile."""
    bench.transport.sent.clear()
    for _ in range(round(seconds / 0.02)):
        for peer in ("b", "c"):
            bench.acknowledge(peer, bench.log.status().last_index)
        for peer, word in said.items():
            bench.receive(peer, word)
        bench.run(0.02)
    return [peer for peer, message, _ in bench.transport.sent if type(message) is TimeoutNow]


def test_leader_with_stalled_apply_hands_over_with_an_increasing_timeout(leader):
    log_index, _ = leader.log.propose(b"one", lambda _: None)
    assert go_on(leader, 5.0, b=ReplicaProgress(1), c=ReplicaProgress(1)) == [], "all are busy with it"
    assert go_on(leader, APPLY_STALL_S_MAX / 2, c=ReplicaProgress(log_index)) == []
    assert go_on(leader, APPLY_STALL_S_MAX, c=ReplicaProgress(log_index)) == ["c"]
    leader.receive("c", StaleTerm(9))
    leader.elect()
    assert go_on(leader, 1.5 * APPLY_STALL_S_MAX, c=ReplicaProgress(log_index)) == []
    assert go_on(leader, APPLY_STALL_S_MAX, c=ReplicaProgress(log_index)) == ["c"]


def test_leader_making_apply_progress_stays_despite_faster_followers(leader):
    logged = [leader.log.propose(b"one", lambda _: None)[0] for _ in range(20)]
    for log_index in logged:
        assert (
            go_on(leader, 0.8 * APPLY_STALL_S_MAX, b=ReplicaProgress(logged[-1]), c=ReplicaProgress(logged[-1])) == []
        )
        leader.log.note_state_hash(log_index, b"hash")
    assert go_on(leader, 2.0) == []


FULL = ReplicaProgress(1, HealthSeverity.FULL, "its disk is full")


@pytest.mark.parametrize("grade", [HealthSeverity.CLOCK_WRONG, HealthSeverity.DAMAGED, HealthSeverity.FULL])
@pytest.mark.parametrize(("troubled", "sound"), ["bc", "cb"])
def test_leadership_transfers_to_the_healthiest_follower(leader, grade, troubled, sound):
    go_on(leader, 0.1, **{troubled: ReplicaProgress(1, grade, "see to it")})
    assert {one.replica: one.trouble.severity for one in leader.log.status().peers}[troubled] == grade
    assert not leader.log.transfer_leadership()
    assert go_on(leader, 0.1) == [sound]


def test_leadership_moves_away_from_a_full_disk_and_never_to_one(leader):
    go_on(leader, 0.1, b=FULL, c=FULL)
    assert leader.log.transfer_leadership("b") == "replica b to have room"
    leader.log.report_health(ReplicaHealth(HealthSeverity.FULL, "its disk is full"))
    assert go_on(leader, 2.0) == []
    assert go_on(leader, 0.1, c=ReplicaProgress(1)) == ["c"]


def test_reads_never_wait_for_a_delivered_record():
    pending = PendingProposals(RaftSettings())
    pending.add_barrier(Mock(), 4)
    assert pending.can_attach_barriers(5, 4)
    assert not pending.can_attach_barriers(5, 5)


def test_leader_accepts_proposals_again_after_a_leadership_transfer_times_out(make_bench):
    bench = make_bench(settings=RaftSettings(transfer_s_max=0.2, leader_fallback_s=5.0))
    bench.elect()
    bench.log.transfer_leadership()
    bench.run(0.5)
    bench.log.propose(b"one", lambda _: None)


def test_leader_transfers_leadership_if_its_disk_hangs(leader):
    leader.worker.delay_s = 1e6
    leader.log.propose(b"one", lambda _: None)
    for _ in range(30):
        leader.run(0.05)
        leader.acknowledge("b", 2)
        leader.acknowledge("c", 2)
    assert leader.applied == []
    assert len(leader.list_sent(TimeoutNow)) == 1


def test_leader_transfers_leadership_if_its_disk_is_slow_even_though_its_writes_complete(leader, monkeypatch):
    monkeypatch.setattr(leader.worker, "_rng", SimpleNamespace(uniform=lambda _, longest: longest, random=lambda: 1.0))
    leader.worker.delay_s = 0.5
    for number in range(3):
        leader.log.propose(b"one", lambda _: None)
        leader.run(0.01)
        for _ in range(6):
            leader.acknowledge("b", number + 2)
            leader.acknowledge("c", number + 2)
            leader.run(0.1)
        if leader.list_sent(TimeoutNow):
            break
    assert len(leader.list_sent(TimeoutNow)) == 1


def test_timeout_now_from_the_leader_skips_the_pre_vote(make_bench):
    bench = make_bench()
    bench.append(3, (0, 0), [(3, b"one")], commit=1)
    bench.run(0.01)
    bench.receive("c", TimeoutNow(3))  # not its leader
    bench.run(0.01)
    assert bench.list_sent(VoteRequest) == []
    bench.receive("b", TimeoutNow(3))
    bench.run(0.01)
    assert {request.term for request in bench.list_sent(VoteRequest)} == {4}


def test_leader_evicts_a_cached_record_after_it_is_applied_and_replicated_to_every_follower(leader):
    wal = leader.log._wal.segmented_log
    leader.log.propose(bytes(1000), lambda _: None)
    leader.run()
    leader.acknowledge("b", 2)
    leader.run()
    assert leader.applied[-1][0] == 2
    leader.log.truncate_below(0)
    assert wal.cached_bytes >= 1000
    leader.acknowledge("c", 2)
    leader.log.truncate_below(0)
    assert wal.cached_bytes == 0
    assert wal.entry_at(2).record == bytes(1000)


# Snapshots.


def test_follower_needing_compacted_records_gets_a_chunked_snapshot_and_then_new_records(make_bench):
    settings = RaftSettings(retained_bytes_min=0, retained_bytes_max=0, snapshot_piece_bytes=64, leader_fallback_s=60.0)
    bench = make_bench(settings=settings)
    bench.elect()
    for number in range(30):
        bench.log.propose(number.to_bytes(8, "little") + bytes(100), lambda _: None)
        bench.run(0.001)
        bench.acknowledge("b", number + 2)
        bench.run(0.01)
    for index, term, record in bench.applied:
        bench.store.apply(index, term, record)
    bench.log.truncate_below(bench.store.save())
    bench.run()
    assert bench.log.status().first_index == 32
    bench.receive("c", Ack(bench.log.status().term, 1, True, False, False))
    bench.run(0.2)
    pieces = {
        message.offset: payload for to, message, payload in bench.transport.sent if isinstance(message, SnapshotPiece)
    }
    first = bench.list_sent(SnapshotPiece, "c")[0]
    while sum(len(payload[0]) for payload in pieces.values()) < first.size:
        bench.receive("c", SnapshotAck(first.term, first.index, 64 * len(pieces), False))
        bench.run(0.01)
        pieces = {m.offset: p for _, m, p in bench.transport.sent if isinstance(m, SnapshotPiece)}
    whole = b"".join(pieces[offset][0] for offset in sorted(pieces))
    assert blake3(whole).digest() == first.digest
    assert (first.index, first.index_term) == (31, bench.log.status().term)
    bench.receive("c", SnapshotAck(first.term, first.index, first.size, True))
    bench.log.propose(b"afterwards", lambda _: None)
    bench.run()
    last = [message for message in bench.list_sent(Append, "c") if message.lengths][-1]
    assert last.previous_index == 31


def test_log_retains_records_after_a_snapshot_that_is_still_being_built(make_bench):
    bench = make_bench(settings=RaftSettings(retained_bytes_min=0, retained_bytes_max=0, leader_fallback_s=60.0))
    bench.elect()
    asked, made = asyncio.Event(), bench.store.make

    async def slowly():
        snapshot = await made()
        await asked.wait()
        return snapshot

    bench.store.make = slowly

    def go_on(first: int) -> None:
        for number in range(first, first + 10):
            bench.log.propose((number - 2).to_bytes(8, "little") + bytes(100), lambda _: None)
            bench.run(0.001)
            bench.acknowledge("b", number)
            bench.run(0.01)
        for index, term, record in bench.applied:
            if index > bench.store.log_index:
                bench.store.apply(index, term, record)
        bench.log.truncate_below(bench.store.save())
        bench.run()

    go_on(2)
    bench.receive("c", Ack(bench.log.status().term, 1, True, False, False))
    bench.run(0.05)
    go_on(12)
    assert bench.log.status().first_index == 12
    asked.set()
    bench.run(0.2)
    assert {piece.index for piece in bench.list_sent(SnapshotPiece, "c")} == {11}


def test_out_of_order_or_corrupt_snapshot_chunks_are_rejected(make_bench):
    bench = make_bench()
    pieces = [b"first piece", b"second one!"]
    digest = blake3(b"".join(pieces)).digest()

    def piece(number: int) -> SnapshotPiece:
        return SnapshotPiece(2, 9, 1, 22, digest, 11 * number, crc32c(pieces[number]))

    bench.receive("b", piece(1), pieces[1])
    assert bench.list_sent(SnapshotAck)[-1].offset == 0
    bench.receive("b", piece(0), pieces[0])
    bench.receive("b", piece(0), pieces[0])
    assert bench.list_sent(SnapshotAck)[-1].offset == 11


def test_snapshot_install_interrupted_by_a_crash_finishes_on_restart(make_bench):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one"), (1, b"two")], commit=1)
    bench.run()
    assert bench.log._installer.begin(50, 1)
    bench.power_cut()  # the store was replaced, the log was not
    bench.boot(applied_index=50)
    status = bench.log.status()
    assert (status.first_index, status.last_index, status.term) == (51, 50, 1)
    bench.power_cut()
    bench.boot(applied_index=50)


def test_crash_early_in_a_snapshot_install_leaves_the_raft_log_unchanged(make_bench):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one"), (1, b"two")], commit=1)
    bench.run()
    bench.log._installer.begin(50, 1)
    bench.power_cut()
    bench.boot(applied_index=1)
    assert bench.log.status().last_index == 2


# State hashes.


def test_follower_stops_if_its_state_hash_differs_from_the_leader(make_bench):
    for leader_first in (True, False):
        bench = make_bench()
        bench.append(1, (0, 0), [(1, b"one")], commit=1)
        told = Append(1, 1, 1, 1, [], [], [], 1, b"h" * 16)
        if leader_first:
            bench.receive("b", told)
        bench.log.note_state_hash(1, b"x" * 16)
        if not leader_first:
            bench.receive("b", told)
        assert bench.stopped[0].code is ExitCode.HASH_DIVERGED


def test_matching_or_not_yet_computed_state_hash_does_not_stop_the_follower(make_bench):
    bench = make_bench()
    bench.append(1, (0, 0), [(1, b"one")], commit=1)
    bench.log.note_state_hash(1, b"h" * 16)
    bench.receive("b", Append(1, 1, 1, 1, [], [], [], 1, b"h" * 16))
    bench.receive("b", Append(1, 1, 1, 1, [], [], [], 2, b"h" * 16))
    assert bench.stopped == []


def test_heartbeats_carry_the_latest_state_hash(leader):
    leader.log.note_state_hash(1, b"h" * 16)
    leader.transport.sent.clear()
    leader.run(0.1)
    told = leader.list_sent(Append, "c")
    assert (told[-1].hashed_index, told[-1].state_hash) == (1, b"h" * 16)


def test_follower_staleness_is_the_time_since_the_last_append(make_bench):
    bench = make_bench()
    assert bench.log.staleness_s() is None
    bench.append(1, (0, 0), [(1, b"one")], commit=1)
    bench.run(0.01)
    assert bench.log.staleness_s() == pytest.approx(0.01, abs=0.01)
    bench.run(0.5)
    assert bench.log.staleness_s() == pytest.approx(0.51, abs=0.02)


def test_leader_staleness_grows_without_follower_acks(leader):
    leader.log.propose(b"one", lambda _: None)
    leader.acknowledge("b", 2)
    leader.run(0.02)
    assert leader.log.staleness_s() == pytest.approx(0.01, abs=0.02)
    leader.run(0.2)
    assert leader.log.status().role is Role.LEADER
    assert leader.log.staleness_s() == pytest.approx(0.21, abs=0.03)
    leader.run(5.0)
    assert leader.log.status().role is not Role.LEADER
    assert leader.log.staleness_s() == pytest.approx(5.21, abs=0.03)


def test_leader_works_with_a_fully_truncated_log(make_bench):
    bench = make_bench()
    bench.log._wal.restart_at(7, 1)
    bench.log._core.restart_at(7)
    bench.elect()
    bench.run()
    assert bench.stopped == []
    assert bench.log.status().role is Role.LEADER
