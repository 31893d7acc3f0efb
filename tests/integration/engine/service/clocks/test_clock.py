"""Tests how a group derives its time from its replicas' clocks, and how it bounds and reports clock differences."""

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from click.testing import CliRunner

from cli.main import posting_engine
from engine.replication.interface import ClockReading, ReplicaStatus, ReplicatedLog, Role
from engine.service.clocks.clock import (
    REMOTE_TIME_AHEAD_NS_MAX,
    STEP_CONFIRMATION_NS,
    WITNESS_WAIT_NS,
    GroupClock,
    since_boot_ns,
)
from engine.service.health_monitors import ClockMonitor
from tests.support.clusters.metrics_scrape import figures, with_metrics
from tests.support.clusters.running_node import cluster, identity, running_node, transfer
from tests.support.manual.runbook import advised
from tests.support.ports import free_address

S = 10**9
DAY = 86_400 * S
NOW = 1_800_000_000 * S


class Clocks:
    """A machine's two clocks, and its peers' answers."""

    def __init__(self, *, replicas: int = 3, wall: int = NOW, follows_steps: bool = False) -> None:
        self.wall, self.steady = wall, 5 * S
        self.clock = GroupClock(
            lambda: self.wall, steady_ns=lambda: self.steady, replicas=replicas, follows_steps=follows_steps
        )

    def pass_(self, ns: int) -> None:
        self.wall, self.steady = self.wall + ns, self.steady + ns

    def hear(self, peer: str, wall: int, group: int = 0, *, leads: bool = False, took: int = 0) -> None:
        """A peer answers; its clocks are given as they are when the answer arrives."""
        asked = self.steady - took
        self.clock.record_peer_reading(
            peer, ClockReading(wall - took // 2, group and group - took // 2), asked, leads=leads
        )


def test_clock_adopts_a_remote_timestamp_only_within_the_skew_bound() -> None:
    clock = Clocks(replicas=1).clock
    assert clock.stamp_ns() == clock.stamp_ns(NOW - 1) == NOW
    assert clock.stamp_ns(NOW + REMOTE_TIME_AHEAD_NS_MAX) == NOW + REMOTE_TIME_AHEAD_NS_MAX
    assert clock.stamp_ns(NOW + REMOTE_TIME_AHEAD_NS_MAX + 1) == NOW


def test_wall_clock_jump_between_synchronizations_does_not_affect_timestamps() -> None:
    clocks = Clocks(replicas=1)
    clocks.clock.start_leading(NOW)
    clocks.wall += DAY
    clocks.pass_(S)
    assert clocks.clock.stamp_ns() == NOW + S


def test_wall_clock_jump_is_followed_if_there_is_no_monotonic_clock() -> None:
    wall = [NOW]
    clock = GroupClock(lambda: wall[0])
    clock.start_leading(NOW)
    wall[0] += DAY
    clock.synchronize(NOW, leads=True)
    assert clock.stamp_ns() == NOW + DAY


def test_restarted_leader_continues_from_the_group_time_of_its_peers() -> None:
    clocks = Clocks(wall=NOW + DAY)
    clocks.hear("b", NOW + DAY, NOW)  # all clocks jumped, and time went on
    clocks.clock.start_leading(NOW - S)
    assert clocks.clock.stamp_ns() == NOW
    assert clocks.clock.reading() == (NOW + DAY, NOW)


@pytest.mark.parametrize(
    ("other", "last_record", "start"),
    [
        (NOW + DAY, NOW - S, NOW),
        (NOW + DAY, NOW - 30 * DAY, NOW),
        (NOW - DAY, NOW - S, NOW),
        (NOW - DAY, NOW - 30 * DAY, NOW - DAY),
        (0, NOW - 30 * DAY, NOW - 30 * DAY),
    ],
)
def test_leader_jumps_only_to_a_time_that_two_clocks_have_reached(other: int, last_record: int, start: int) -> None:
    clocks = Clocks()
    clocks.hear("b", other)
    clocks.clock.start_leading(last_record)
    assert not clocks.clock.is_joining
    assert clocks.clock.stamp_ns() == start
    assert clocks.clock.reading().group_ns == 0  # The followers must not adopt an unconfirmed time.
    clocks.hear("c", NOW + S)
    clocks.clock.synchronize(last_record, leads=True)
    assert clocks.clock.reading().group_ns == NOW


def test_leader_without_a_second_clock_waits_and_then_continues_from_its_last_record() -> None:
    clocks = Clocks(wall=NOW + 365 * DAY)
    clocks.clock.start_leading(NOW)
    assert clocks.clock.is_joining
    clocks.pass_(WITNESS_WAIT_NS)
    clocks.clock.synchronize(NOW, leads=True)
    assert not clocks.clock.is_joining
    assert clocks.clock.stamp_ns() == pytest.approx(NOW + WITNESS_WAIT_NS, abs=2 * S)


def test_only_replica_of_the_only_group_starts_from_its_clock() -> None:
    clocks = Clocks(replicas=1)
    clocks.clock.start_leading(NOW - 30 * DAY)
    assert (clocks.clock.is_joining, clocks.clock.stamp_ns()) == (False, NOW)


@pytest.mark.parametrize(
    ("follows_steps", "peer_lag", "step_lasts", "is_followed"),
    [
        (True, 0, STEP_CONFIRMATION_NS + S, True),
        (False, 0, STEP_CONFIRMATION_NS + S, False),
        (True, DAY, STEP_CONFIRMATION_NS + S, False),
        (True, 0, STEP_CONFIRMATION_NS - 2 * S, False),
    ],
)
def test_cluster_on_one_machine_follows_a_step_on_which_all_clocks_keep_agreeing(
    follows_steps: bool, peer_lag: int, step_lasts: int, is_followed: bool
) -> None:
    clocks = Clocks(follows_steps=follows_steps)
    clocks.hear("b", NOW, NOW)
    clocks.clock.start_leading(NOW)
    for step, lag in [(DAY, peer_lag), (-DAY, 0)] * 2:
        clocks.wall += step
        for _ in range(step_lasts // S):
            clocks.pass_(S)
            clocks.hear("b", clocks.wall)
            clocks.hear("c", clocks.wall - lag)
            clocks.clock.synchronize(clocks.clock.stamp_ns(), leads=True)
    assert (clocks.clock.stamp_ns() > NOW + DAY) == is_followed


def test_step_is_accepted_only_for_a_clock_that_most_replicas_have_reached() -> None:
    clocks = Clocks()
    clocks.hear("b", NOW + DAY)
    clocks.hear("c", NOW + 365 * DAY)
    assert clocks.clock.find_clock_near(NOW + DAY + S) == NOW + DAY
    assert clocks.clock.find_clock_near(NOW + 365 * DAY) is None
    assert clocks.clock.find_clock_near(NOW + 2 * DAY) is None


def test_slow_or_outdated_peer_clock_readings_are_ignored() -> None:
    clocks = Clocks()
    clocks.hear("b", NOW + DAY, took=2 * S)
    assert not clocks.clock.peers_in_sync()
    clocks.hear("b", NOW + 4 * S, took=S)
    clocks.hear("c", NOW + DAY)
    clocks.clock.synchronize(0, leads=False)
    assert clocks.clock.peers_in_sync() == {"b"}
    clocks.pass_(11 * S)
    assert not clocks.clock.peers_in_sync()


def test_follower_adopts_the_leaders_time_and_keeps_it_after_election() -> None:
    clocks = Clocks()
    clocks.hear("b", NOW, NOW + 60 * S, leads=True)
    clocks.hear("c", NOW, NOW + 59 * S)
    clocks.pass_(30 * S)  # nobody leads for so long that answers no longer count
    clocks.clock.start_leading(0)
    assert clocks.clock.stamp_ns() == NOW + 90 * S


def test_group_time_keeps_advancing_without_peer_clock_readings() -> None:
    clocks = Clocks()
    clocks.clock.start_leading(NOW)
    clocks.wall += DAY
    for _ in range(100):
        clocks.pass_(S)
        clocks.clock.synchronize(clocks.clock.stamp_ns(), leads=True)
    assert clocks.clock.stamp_ns() == pytest.approx(NOW + 110 * S, abs=S)


class LogWithPeers:
    """Knows how far each follower is, and whom it was to hand over to."""

    def __init__(self) -> None:
        self.asked: list[tuple[str, ...]] = []

    def status(self) -> Any:
        held = {"a": (9, 0.0), "b": (7, 0.1), "c": (8, 2.0), "d": (9, 0.1), "e": (5, 0.1)}
        return SimpleNamespace(peers=[ReplicaStatus(name, Role.FOLLOWER, *one) for name, one in held.items()])

    def transfer_leadership(self, *among: str) -> str:
        self.asked.append(among)
        return ""


def test_leader_with_a_wrong_clock_retries_leadership_transfer_with_backoff() -> None:
    clocks, log = Clocks(replicas=5, wall=NOW + DAY), LogWithPeers()
    watch = ClockMonitor(
        clocks.clock,
        cast(ReplicatedLog, log),
        replica="a",
        group=0,
        last_record_ns=lambda: NOW,
        now=lambda: clocks.steady / S,
    )
    asked_s = []
    for tenth in range(800):
        for peer in "bce":
            clocks.hear(peer, clocks.wall - DAY)
        clocks.hear("d", clocks.wall)
        if not tenth:
            watch.on_elected()
        before = len(log.asked)
        watch.check(leads=True)
        asked_s += [tenth / 10] * (len(log.asked) - before)
        clocks.pass_(S // 10)
    assert set(log.asked) == {("b", "e")}  # c is silent, the clock of d is wrong too
    assert asked_s == pytest.approx([3.0, 13.0, 33.0, 73.0], abs=0.3)
    assert watch.warning.startswith("the clock of replica a is 1 day, 0:00:00 ahead of the others of group 0: ")


def test_since_boot_clock_is_monotonic() -> None:
    before = since_boot_ns()
    assert 0 <= before <= since_boot_ns()


@pytest.mark.long
async def test_describe_and_metrics_report_log_time_ahead_of_the_wall_clock(tmp_path: Path) -> None:
    address = free_address()
    config = with_metrics(cluster(tmp_path), address)
    one, other = identity(1), identity(2)
    async with running_node(config, clock_ns=lambda: time.time_ns() + DAY) as node:
        await node.make_accounts(one, other)
        await node.post(transfer(1, one, other))
    async with running_node(config, clock_ns=time.time_ns) as node:
        async with asyncio.timeout(60):
            while (await figures(address))["posting_engine_clock_wrong",] != 1:
                await asyncio.sleep(0.1)
        told = await figures(address)
        asked = [*advised("ClockWrong"), "--server", node.address]
        shown = await asyncio.to_thread(CliRunner().invoke, posting_engine, asked)
        await node.post(transfer(2, one, other))
    assert told["posting_engine_time_ahead_seconds",] == pytest.approx(86_400, abs=60)
    assert told["posting_engine_clock_ahead_seconds",] == pytest.approx(0, abs=1)
    assert "note: the time of group 0's records is " in shown.output
    assert " ahead of its clocks: " in shown.output
