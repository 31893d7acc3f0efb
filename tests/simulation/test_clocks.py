"""Checks that when clocks jump by hours, the group keeps serving and no reservation expires too early."""

import asyncio
import logging
from collections.abc import Coroutine
from typing import Any, cast

import pytest

from engine.service.api.admin import AdminServicer
from engine.service.clocks.clock import GroupClock
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest, ReplicaDescription
from tests.simulation.clocks import BEGIN_NS, HOUR_S, MONTH_S, NS, Machine, World, clocked_world, run_seed
from tests.simulation.history import Violation
from tests.support.seeds import seeds

SEEDS_MAX = 10
HOLD_S = 30


@pytest.fixture(autouse=True)
def quiet():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def run(world: World, work: Coroutine[Any, Any, None]) -> None:
    world.loop.run_until_complete(work)
    world.check()


async def held(world: World, timeout_s: int = HOLD_S) -> bytes:
    """Make one reservation; return its id."""
    world.rng.randint = lambda *_: timeout_s  # type: ignore[method-assign]
    await world.hold()
    return list(world.holds)[-1]


async def lasted_s(world: World, hold: bytes) -> float:
    """Wait for a reservation to expire, and return how many seconds it lasted."""
    async with asyncio.timeout(10 * HOLD_S):
        while hold not in world.ended_s:
            await asyncio.sleep(0.1)
    return world.ended_s[hold] - world.holds[hold].answered_s


def leading(world: World) -> Machine:
    leader = world.leader()
    assert leader is not None
    return leader


def group_time_s(machine: Machine) -> float:
    """Return how many seconds the group's record time is ahead of the true time."""
    assert machine.replica is not None
    return (machine.replica.now_ns() - BEGIN_NS) / NS - machine.loop.time()


class NoStatements:
    def lag(self) -> int:
        return 0


async def described(machine: Machine) -> ReplicaDescription:
    assert machine.replica is not None
    servicer = AdminServicer(machine.replica, cast(Any, NoStatements()), cast(Any, None), cast(Any, None))
    answer = await servicer.DescribeCluster(DescribeClusterRequest(), cast(Any, None))
    return next(one for one in answer.groups[0].replicas if one.replica == machine.name)


@pytest.mark.long
@pytest.mark.parametrize("jump_s", [72 * HOUR_S, -72 * HOUR_S])
def test_leader_whose_clock_jumps_steps_down_and_reports_a_clock_warning(jump_s: float) -> None:
    async def story(world: World) -> None:
        await world.begin()
        hold, wrong = await held(world), leading(world)
        world.set_clock(wrong, jump_s)
        await asyncio.sleep(5.0)
        assert leading(world) is not wrong
        told = await described(wrong)
        assert told.clock_ahead_ms == pytest.approx(1000 * jump_s, abs=100)
        assert f"the clock of replica {wrong.name} is 3 days, 0:00:00 {'ahead of' if jump_s > 0 else 'behind'}" in (
            told.clock_warning
        )
        assert not (await described(leading(world))).clock_warning
        assert await lasted_s(world, hold) == pytest.approx(HOLD_S, abs=1.0)
        world.set_clock(wrong, 0.0)
        await asyncio.sleep(3.0)
        assert not (await described(wrong)).clock_warning

    with clocked_world(1) as world:
        run(world, story(world))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("members", [("a",), ("a", "b", "c")])
@pytest.mark.parametrize(("jump_s", "paces"), [(5 * HOUR_S, (1.0, 1.1)), (-5 * HOUR_S, (0.5, 1.0))])
def test_group_time_adjusts_gradually_if_all_clocks_jump(
    members: tuple[str, ...], jump_s: float, paces: tuple[float, float]
) -> None:
    async def story(world: World) -> None:
        await world.begin()
        hold = await held(world)
        for machine in world.machines.values():
            world.set_clock(machine, jump_s)
        lasted = await lasted_s(world, hold)
        assert HOLD_S / paces[1] - 1.0 < lasted < HOLD_S / paces[0] + 1.0
        assert abs(lasted - HOLD_S) > 1.5
        assert "the time of group 0's records is" in (await described(leading(world))).clock_warning

    with clocked_world(2, members) as world:
        run(world, story(world))


@pytest.mark.long
def test_small_clock_step_is_adopted_immediately_without_a_leader_change() -> None:
    async def story(world: World) -> None:
        await world.begin()
        leader = leading(world)
        world.set_clock(leader, 5.0)
        await asyncio.sleep(1.0)
        assert group_time_s(leader) == pytest.approx(5.0, abs=0.1)
        await asyncio.sleep(5.0)
        assert leading(world) is leader
        assert not (await described(leader)).clock_warning

    with clocked_world(3) as world:
        run(world, story(world))


@pytest.mark.long
def test_replica_restarted_with_a_wrong_clock_adopts_the_group_time() -> None:
    async def story(world: World) -> None:
        await world.begin()
        hold, back = await held(world), leading(world)
        back.crash()
        world.set_clock(back, 5 * HOUR_S)
        await back.start()
        other = next(one for one in world.machines.values() if one is not back)
        await asyncio.sleep(1.0)
        other.crash()  # Every remaining quorum now includes the replica with the wrong clock.
        assert await lasted_s(world, hold) == pytest.approx(HOLD_S, abs=1.5)

    for seed in range(4, 8):
        with clocked_world(seed) as world:
            run(world, story(world))


def restart_all(world: World, wrong_s: dict[str, float], rest_s: float = 0.0) -> Coroutine[Any, Any, None]:
    async def restart() -> None:
        for machine in world.machines.values():
            machine.crash()
            world.set_clock(machine, wrong_s.get(machine.name, 0.0))
        world.loop.virtual_s += rest_s
        await asyncio.gather(*(machine.start() for machine in world.machines.values()))
        await world.post_something()

    return restart()


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("wrong_s", [{}, {"a": 5 * HOUR_S}, {"b": -5 * HOUR_S}])
@pytest.mark.parametrize("rest_s", [60.0, MONTH_S])
def test_group_time_is_correct_right_after_downtime_of_all_replicas(wrong_s: dict[str, float], rest_s: float) -> None:
    async def story(world: World) -> None:
        await world.begin()
        await held(world, timeout_s=86_400 * 60)
        await restart_all(world, wrong_s, rest_s)
        await asyncio.sleep(2.0)
        assert group_time_s(leading(world)) == pytest.approx(0.0, abs=0.1)
        assert len(world.ended_s) == 0

    with clocked_world(8) as world:
        run(world, story(world))


@pytest.mark.long
def test_group_time_recovers_from_future_timestamps_in_the_log() -> None:
    ahead_s = 60.0

    async def story(world: World) -> None:
        for machine in world.machines.values():
            world.set_clock(machine, ahead_s)
        await world.begin()
        await restart_all(world, {})
        await asyncio.sleep(0.5)  # Wait until the last record has been reapplied and a tick has seen it.
        assert group_time_s(leading(world)) == pytest.approx(ahead_s, abs=3.0)
        hold = await held(world)
        await asyncio.sleep(5.0)
        assert "is 0:00:57 ahead of its clocks" in (await described(leading(world))).clock_warning
        assert HOLD_S < await lasted_s(world, hold) < 2 * HOLD_S + 1.0
        await asyncio.sleep(2 * ahead_s - 2 * HOLD_S)
        assert group_time_s(leading(world)) == pytest.approx(0.0, abs=0.1)
        assert not (await described(leading(world))).clock_warning

    with clocked_world(9) as world:
        run(world, story(world))


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 12, first=2))
def test_clock_jumps_never_expire_a_reservation_too_early_or_too_late(seed: int) -> None:
    world = run_seed(seed)
    assert len(world.ended_s) > 20


@pytest.mark.long
@pytest.mark.full_run
def test_simulation_detects_a_leader_that_trusts_only_its_own_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupClock, "stamp_ns", lambda clock, brought_ns=0, /: clock._wall_ns())
    for seed in range(1, SEEDS_MAX + 1):
        try:
            run_seed(seed)
        except Violation as violation:
            assert str(violation).startswith(("EARLY", "LATE"))
            return
    pytest.fail(f"it was not found in {SEEDS_MAX} seeds")
