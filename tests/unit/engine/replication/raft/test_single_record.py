"""Tests the acknowledgements of a leader that proposes records on the short path."""

import pytest

from engine import short_path
from engine.replication.transport.messages import Ack, PreVote, PreVoteRequest, StaleTerm
from tests.support.replication.raft_harness import Bench

RECORD = b"one payment"


@pytest.fixture
def leader():
    """Yield a leader whose followers have its whole log, and whose fastest follower is b."""
    bench = Bench()
    bench.elect()
    bench.run(0.01)
    for peer in "bc":
        bench.acknowledge(peer, bench.log.status().last_index)
    bench.run(0.01)
    with short_path.using(short_path.ALWAYS):
        yield bench
    assert not bench.stopped
    bench.close()


def propose(leader, callback=lambda _: None):
    """Propose a record on the short path, and return its log index and term."""
    log_index, term = leader.log.propose(RECORD, callback, at_once=True)
    assert leader.log.status().durable_index == log_index
    return log_index, term


@pytest.mark.parametrize("switch", [short_path.ALWAYS, short_path.NEVER], ids=["short", "general"])
def test_raft_commit_callback_fires_immediately_on_both_the_fast_and_slow_path(leader, switch):
    outcomes = []
    log_index, term = propose(leader, outcomes.append)
    with short_path.using(switch):
        leader.acknowledge("b", log_index)
        leader.run(0.0)
    assert outcomes == [log_index]
    assert leader.applied == [(log_index, term, RECORD)]


@pytest.mark.parametrize("difference", ["term", "next_index", "success", "learner"])
def test_raft_fast_path_does_not_commit_on_an_ack_with_a_wrong_term_index_or_status(leader, difference):
    log_index, term = propose(leader)
    fields = {"term": term, "next_index": log_index + 1, "reset": False, "success": True, "learner": False}
    fields[difference] = {"term": term - 1, "next_index": log_index, "success": False, "learner": True}[difference]
    leader.receive("b", Ack(**fields))
    assert leader.log.status().commit_index == log_index - 1


def test_leader_that_stepped_down_does_not_commit_on_a_late_follower_ack(leader):
    log_index, term = propose(leader)
    leader.receive("c", StaleTerm(term + 1))
    leader.acknowledge("b", log_index, term=term)
    assert leader.log.status().commit_index == log_index - 1


def test_a_follower_that_stopped_voting_cannot_commit_the_record(leader):
    log_index, _ = propose(leader)
    leader.log._sender.set_voters(["c"])
    leader.acknowledge("b", log_index)
    assert leader.log.status().commit_index == log_index - 1


def test_one_follower_cannot_commit_a_record_that_the_leader_has_not_synced(leader):
    leader.worker.delay_s = 1e6
    log_index, _ = leader.log.propose(RECORD, lambda _: None, at_once=True)
    leader.acknowledge("b", log_index)
    leader.run()
    assert leader.log.status().commit_index == log_index - 1


def test_leader_does_not_sync_on_its_event_loop_while_a_read_waits(leader):
    leader.log.barrier(lambda _: None)
    log_index, _ = leader.log.propose(RECORD, lambda _: None, at_once=True)
    assert leader.log.status().durable_index == log_index - 1
    leader.run()
    leader.acknowledge("b", log_index)
    leader.receive("b", PreVote(leader.log.status().term, leader.list_sent(PreVoteRequest)[-1].round, False))
    leader.run()
    propose(leader)


@pytest.mark.parametrize("members", ["abcd", "abcde"])
def test_raft_group_of_more_than_three_needs_two_follower_acks_to_commit(members):
    bench = Bench(members=tuple(members))
    bench.elect("bc")
    bench.run(0.01)
    for peer in members[1:]:
        bench.acknowledge(peer, bench.log.status().last_index)
    bench.run(0.01)
    with short_path.using(short_path.ALWAYS):
        log_index, term = propose(bench)
        bench.acknowledge("b", log_index)
        assert not bench.applied
        bench.acknowledge("c", log_index)
    assert bench.applied == [(log_index, term, RECORD)]
    bench.close()
