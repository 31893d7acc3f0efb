"""Tests the servers' estimate of a round's duration."""

import pytest

from engine.pacing.waits import LOAD_LIFETIME_S, LOADED_ROUND_S_MAX, create_load_time


def measure(duration_s, clock):
    round_time = create_load_time(lambda: clock[0])
    for _ in range(40):
        round_time.record(duration_s)
    return round_time


@pytest.mark.parametrize(("duration_s", "usual_s"), [(0.03, 0.03), (60, LOADED_ROUND_S_MAX)])
def test_estimate_follows_the_rounds_up_to_its_bound(duration_s, usual_s):
    assert measure(duration_s, [0.0]).usual_s == pytest.approx(usual_s, rel=0.01)


def test_cluster_that_has_become_idle_forgets_its_load():
    round_time = measure(0.08, clock := [0.0])
    clock[0] = LOAD_LIFETIME_S
    assert round_time.usual_s == 0
    round_time.record(0.004)
    assert round_time.usual_s < 0.004
