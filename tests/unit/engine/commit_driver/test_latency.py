"""Tests when a group counts as distant."""

import pytest

from engine.commit_driver.lanes import SAMPLES, LatencyEstimate
from engine.pacing.waits import RoundTime


@pytest.mark.parametrize(("low_s", "load", "is_distant"), [(0.07, 50, True), (0.07, 1000, False), (0.03, 50, False)])
def test_group_with_uneven_latency_counts_as_distant_only_if_very_slow_under_light_load(
    low_s: float, load: int, is_distant: bool
) -> None:
    estimate = LatencyEstimate(RoundTime(1))
    estimate.durations_s.extend([low_s, 2 * low_s] * SAMPLES)
    estimate.compute_overdue_s(load)
    assert estimate.is_distant == is_distant


@pytest.mark.parametrize(("busy_s", "is_distant"), [(0.0, True), (0.035, False)])
def test_even_wait_at_a_loaded_leader_is_no_distance(busy_s: float, is_distant: bool) -> None:
    estimate = LatencyEstimate(round_time := RoundTime(1))
    for _ in range(2 * SAMPLES):
        estimate.durations_s.append(0.04)
        round_time.record(busy_s)
    estimate.compute_overdue_s(1)
    assert estimate.is_distant == is_distant
