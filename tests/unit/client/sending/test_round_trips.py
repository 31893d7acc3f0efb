"""Tests that the client gives a loaded server more time, and an idle server none."""

import asyncio

import pytest

from postingengine.sending.connection_policy import SilenceCheck
from postingengine.sending.endpoints import QUIET_S_MAX, LivenessMonitor
from postingengine.sending.leader_links import LEADER_RESPONSE_S_MAX
from postingengine.sending.round_trips import SLOWEST_LIFETIME_S, STALL_S_MAX, RoundTrips
from tests.simulation.virtual_loop import virtually


def find_failure_s(round_trips, since_s):
    """Return how long a leader may be silent from `since_s` on."""
    check = SilenceCheck(LEADER_RESPONSE_S_MAX, round_trips)
    while not check.has_failed(since_s, now_s := check.find_due_s(since_s)):
        pass
    return now_s - since_s


@pytest.mark.parametrize(
    ("round_trip_s", "pause_s", "silence_s"),
    [
        (0.002, 0, LEADER_RESPONSE_S_MAX),
        (0.1, 0, 0.4),
        (3.0, 0, STALL_S_MAX),
        (0.1, SLOWEST_LIFETIME_S, LEADER_RESPONSE_S_MAX),
    ],
    ids=["idle", "loaded", "bounded", "idle again"],
)
def test_silence_after_which_the_client_leaves_a_leader_follows_the_round_trips(round_trip_s, pause_s, silence_s):
    round_trips = RoundTrips()
    round_trips.record(10.0, 10.0 + round_trip_s)
    assert find_failure_s(round_trips, 10.0 + round_trip_s + pause_s) == pytest.approx(silence_s)


def test_fast_responses_end_the_effect_of_one_slow_response():
    round_trips = RoundTrips()
    round_trips.record(0.0, 0.5)
    for _ in range(100):
        round_trips.record(1.0, 1.001)
    assert find_failure_s(round_trips, 1.001) == pytest.approx(LEADER_RESPONSE_S_MAX)


@pytest.mark.parametrize(("earlier_s", "check_count"), [(0.001, 1), (0.2, 0)], ids=["idle", "loaded"])
def test_router_that_usually_responds_slowly_gets_no_health_check(earlier_s, check_count):
    async def run():
        checks = []

        async def check_health(timeout_s):
            checks.append(timeout_s)
            return True

        monitor = LivenessMonitor(check_health, pytest.fail)
        for duration_s in (earlier_s, 1.5 * QUIET_S_MAX):
            with monitor.call():
                await asyncio.sleep(duration_s)
        monitor.stop()
        return len(checks)

    assert virtually(run()) == check_count
