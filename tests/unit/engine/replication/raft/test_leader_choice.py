"""Tests which of three simulated replicas leads if disks are slow, links are long or priorities differ."""

import asyncio
import itertools
import random
from unittest.mock import Mock

import pytest

from engine.replication.interface import HealthSeverity, ReplicaHealth
from engine.replication.raft import leadership_transfer as leader_priority
from engine.replication.raft.settings import QUIET_TICK_S, RaftSettings
from tests.simulation.history import History
from tests.simulation.network import Network
from tests.simulation.replica import Replica
from tests.simulation.virtual_loop import VirtualLoop

PROBATION_S = 4.0


class Group:
    """Three replicas in virtual time, whose leader gets ten records per second."""

    def __init__(self):
        self.loop, rng = VirtualLoop(), random.Random(1)
        self.history, self.network = History(self.loop.time), Network(self.loop, "abc", rng)
        self.replicas = {name: Replica(name, tuple("abc"), self.network, rng, self.history) for name in "abc"}
        self.ids, self.errors = itertools.count(1), []
        self.network.failed = lambda _, error: self.errors.append(error)

    def start(self, election_timeout_s=0.15, **priorities):
        for name, replica in self.replicas.items():
            settings = RaftSettings(leader_priority=priorities.get(name, 0))
            replica.settings, replica.failed = settings.with_election_timeout(election_timeout_s), self.network.failed
            self.loop.run_until_complete(replica.start())
        self.replicas["a"].log._core.campaign_within(0.1)
        assert self.run(1.5) == "a"

    def run(self, seconds):
        """Let time pass, and return the name of the leader."""
        for _ in range(round(seconds * 10)):
            for replica in self.replicas.values():
                replica.propose(next(self.ids), 20)
            self.loop.run_until_complete(asyncio.sleep(0.1))
        return "".join(name for name, replica in self.replicas.items() if replica.leads)

    def set_sync_s(self, **seconds_by_name):
        for name, seconds in seconds_by_name.items():
            worker = self.replicas[name].worker
            worker.delay_s_min = worker.delay_s = seconds

    def hand_over(self, leader, successor):
        assert self.replicas[leader].log.transfer_leadership(successor) == ""
        assert self.run(0.5) == successor

    @property
    def leader_count(self):
        return sum("leads term" in event for event in self.history.events)


@pytest.fixture
def group(monkeypatch):
    monkeypatch.setattr(leader_priority, "PROBATION_S", PROBATION_S)
    group = Group()
    yield group
    group.loop.close()
    assert not group.errors


def test_quiet_group_sends_fewer_heartbeats_keeps_its_leader_and_still_replaces_a_frozen_one(group):
    def idle(seconds):
        group.loop.run_until_complete(asyncio.sleep(seconds))

    group.start()
    idle(2)
    sender = group.replicas["a"].log._sender
    sender.send_heartbeats = heartbeats = Mock(wraps=sender.send_heartbeats)
    scheduler = group.replicas["b"].log._scheduler
    scheduler._advance = turns = Mock(wraps=scheduler._advance)
    sender.send_records = full_leader_turns = Mock(wraps=sender.send_records)
    idle(100 * QUIET_TICK_S)
    assert full_leader_turns.call_count < 30
    assert (group.leader_count, round(heartbeats.call_count, -1)) == (1, 100)
    assert turns.call_count < 50
    group.replicas["a"].log._scheduler.end()
    idle(1)
    assert group.leader_count == 2


@pytest.mark.parametrize("ticks_before", range(4))
def test_quiet_leader_abandons_a_failed_leadership_transfer_within_a_tick_of_its_deadline(group, ticks_before):
    group.start()
    group.loop.run_until_complete(asyncio.sleep(2 + ticks_before * QUIET_TICK_S))
    for follower in "bc":
        group.replicas[follower].log._core.handle_timeout_now = Mock()
    transfer = group.replicas["a"].log._leadership_transfer
    transfer.begin()
    assert transfer.active
    group.loop.run_until_complete(asyncio.sleep(RaftSettings().transfer_s_max + 1.1 * QUIET_TICK_S))
    assert not transfer.active


def test_leader_with_slow_fsyncs_transfers_leadership_and_waits_longer_before_doing_so_again(group):
    group.start()
    group.set_sync_s(a=0.2)
    assert group.run(1) == "a"
    successor = group.run(2.5)
    assert successor in ("b", "c")
    group.hand_over(successor, "a")
    assert group.run(2.5) == "a"
    assert group.run(2.5) in ("b", "c")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("sync_s", [(0.03, 0.003, 0.003), (0.3, 0.2, 0.2), (0.2, 0.003, 0.2)])
def test_leader_stays_if_handing_over_to_a_faster_disk_would_barely_speed_up_commits(group, sync_s):
    group.start()
    group.set_sync_s(**dict(zip("abc", sync_s, strict=True)))
    assert (group.run(6), group.leader_count) == ("a", 1)


def test_leader_does_not_hand_over_for_slow_fsyncs_while_it_is_starved_of_cpu(group):
    group.start()
    scheduler = group.replicas["a"].log._scheduler
    schedule_tick = scheduler._schedule_tick
    scheduler._schedule_tick = lambda delay_s: schedule_tick(delay_s + 0.07)
    group.set_sync_s(a=0.5)
    assert (group.run(8), group.leader_count) == ("a", 1)


def test_a_follower_with_a_stalled_disk_is_reported_and_gets_no_leadership(group):
    group.start()
    group.replicas["b"].worker.stall_s = 3.0
    group.run(0.3)
    leader = group.replicas["a"].log
    assert group.replicas["b"].log.status().sync_stall_s == 3.0
    assert [peer.trouble.severity for peer in leader.status().peers] == [0, HealthSeverity.STALLED, 0]
    assert "disk" in leader.transfer_leadership("b")
    group.replicas["b"].worker.stall_s = 0.0
    group.run(0.3)
    group.hand_over("a", "b")


def test_highest_priority_replica_becomes_leader_after_a_period_of_good_health(group):
    group.start(b=1, c=2)
    assert group.run(PROBATION_S - 2) == "a"
    assert group.run(2) == "c"
    assert (group.run(2 * PROBATION_S), group.leader_count) == ("c", 2)


def test_preferred_replicas_wait_to_regain_leadership_doubles_each_time_it_loses_it(group):
    group.start(a=1)
    for successor, probation_s in (("b", PROBATION_S), ("c", 2 * PROBATION_S)):
        group.hand_over("a", successor)
        assert group.run(probation_s - 1) == successor
        assert group.run(2) == "a"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("problem", ["slow disk", "wrong clock", "backlog"])
def test_preferred_replicas_wait_for_leadership_starts_only_after_it_is_healthy_again(group, problem):
    group.start(c=1)
    log = group.replicas["c"].log
    {
        "slow disk": lambda: group.set_sync_s(c=0.12),
        "wrong clock": lambda: log.report_health(ReplicaHealth(HealthSeverity.CLOCK_WRONG, "wrong")),
        "backlog": log.pause_applying,
    }[problem]()
    assert (group.run(PROBATION_S + 1), group.leader_count) == ("a", 1)
    group.set_sync_s(c=0.002)
    log.report_health(ReplicaHealth())
    log.resume_applying()
    assert group.run(PROBATION_S - 1) == "a"
    assert group.run(3) == "c"


def test_record_that_takes_several_election_timeouts_to_transmit_causes_no_election(group):
    group.start()
    group.network.distance_s, group.network.bytes_per_s = 0.035, 8000
    group.replicas["a"].propose(large_id := next(group.ids), 12_000)
    assert (group.run(4), group.leader_count) == ("a", 1)
    assert large_id in [record.identity for record in group.replicas["c"].store.records]


@pytest.mark.parametrize(("election_timeout_s", "keeps_leader"), [(0.15, False), (1.0, True)])
def test_leader_survives_a_short_network_outage_only_with_a_longer_election_timeout(
    group, election_timeout_s, keeps_leader
):
    group.start(election_timeout_s)
    group.network.weather.drop = 1.0
    group.run(0.8)
    group.network.heal()
    assert group.run(2)
    assert (group.leader_count == 1) is keeps_leader
