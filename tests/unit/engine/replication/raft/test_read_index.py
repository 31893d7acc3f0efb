"""Tests that a linearizable read needs no log record if a majority confirms the leader."""

from functools import partial

import pytest

from engine.replication.interface import ClockReading
from engine.replication.raft.boot import HostEnvironment
from engine.replication.raft.settings import TICK_S
from engine.replication.transport.messages import Append, ClockRequest, ClockResponse, StaleTerm
from tests.support.replication import raft_harness
from tests.support.replication.raft_harness import OLD, hello


class Clock:
    """It stands still: questions are told apart all the same."""

    def steady_ns(self) -> int:
        return 77

    def reading(self) -> ClockReading:
        return ClockReading(1000, 2000)

    def record_peer_reading(self, peer: str, reading: ClockReading, asked_ns: int, *, leads: bool) -> None:
        """It is as it is."""


@pytest.fixture
def leader(make_bench, monkeypatch):
    """It leads, both followers hold its term's first record, and no tick is near."""
    monkeypatch.setattr(raft_harness, "HostEnvironment", partial(HostEnvironment, clock=Clock()))
    monkeypatch.setattr(
        "engine.replication.raft.peer_clocks.LEADER_CLOCK_POLL_INTERVAL_S", 1.0
    )  # those questions are no round's
    bench = make_bench()
    bench.elect()
    bench.run()
    for peer in "bc":
        bench.acknowledge(peer, 1)
    bench.run()
    bench.transport.sent.clear()
    return bench


def questions(bench, peer: str) -> list[int]:
    return [request.asked_ns for request in bench.list_sent(ClockRequest, peer)]


def answer(bench, peer: str, number: int) -> None:
    bench.receive(peer, ClockResponse(number, 1, 1))


def ask(bench) -> list[int | None]:
    answers: list[int | None] = []
    bench.log.barrier(answers.append)
    bench.run(0.001)
    return answers


def test_a_read_is_confirmed_by_one_follower_of_two_without_a_record(leader):
    answers = ask(leader)
    assert answers == []
    (number,) = questions(leader, "b")
    kinds = [type(message) for to, message, _ in leader.transport.sent if to == "b"]
    assert kinds[-2:] == [Append, ClockRequest], "the heartbeat goes first"
    assert not questions(leader, "c")
    answer(leader, "b", number)
    assert answers == [1]
    assert leader.log.status().last_index == 1


def test_an_answer_to_an_earlier_question_confirms_nothing(leader):
    first = ask(leader)
    (number,) = questions(leader, "b")
    answer(leader, "b", number)
    second = ask(leader)
    answer(leader, "b", number)
    answer(leader, "b", 77)
    assert (first, second) == ([1], [])
    answer(leader, "b", questions(leader, "b")[-1])
    assert second == [1]


def test_who_comes_while_others_wait_is_confirmed_by_a_question_of_its_own(leader):
    first, second = ask(leader), ask(leader)
    assert len(questions(leader, "b")) == 1
    answer(leader, "b", questions(leader, "b")[0])
    leader.run(0.001)
    assert (first, second) == ([1], [])
    answer(leader, "b", questions(leader, "b")[1])
    assert second == [1]


def test_where_the_quicker_follower_is_silent_all_are_asked_at_the_next_tick(leader):
    answers = ask(leader)
    leader.run(2 * TICK_S)
    answer(leader, "c", questions(leader, "c")[-1])
    assert answers == [1]


def test_a_read_is_not_answered_before_all_that_was_committed_is_handed_over(leader):
    leader.log.pause_applying()
    leader.log.propose(b"one", lambda _: None)
    leader.run()
    leader.acknowledge("b", 2)
    leader.run()
    answers = ask(leader)
    answer(leader, "b", questions(leader, "b")[-1])
    asked = len(questions(leader, "b"))
    leader.run(5 * TICK_S)
    assert (answers, len(questions(leader, "b"))) == ([], asked), "nobody is asked again who has answered"
    leader.log.resume_applying()
    leader.run(0.001)
    assert answers == [2]


def test_a_voter_that_knows_a_later_term_ends_the_read(leader):
    answers = ask(leader)
    leader.receive("b", StaleTerm(leader.log.status().term + 1))
    answer(leader, "b", questions(leader, "b")[0])
    assert answers == [None]


def test_a_replica_that_lost_its_memory_confirms_nothing(leader):
    """It may have voted for another leader, and not know."""
    for peer in "bc":
        leader.log._transport_listener.disconnected(peer)
        leader.log._transport_listener.connected(peer)
    answers = ask(leader)
    for peer in "bc":
        for number in questions(leader, peer):
            answer(leader, peer, number)
    assert answers == []
    assert leader.log.status().last_index == 2, "a record stands for it, which voters must hold"
    leader.acknowledge("b", 2, learner=True)
    assert answers == []
    leader.acknowledge("c", 2)
    assert answers == [2]


def test_followers_of_an_earlier_release_are_sent_a_record(leader):
    for peer in "bc":
        assert leader.transport.handshake.validate_hello(hello(peer, boot=OLD)) is None
    answers = ask(leader)
    assert leader.log.status().last_index == 2
    leader.acknowledge("b", 2)
    leader.run()
    assert answers == [2]
