"""Tests when a group counts as distant."""

import pytest

from engine.rpc.driver.latency import SAMPLES, LatencyEstimate


@pytest.mark.parametrize(("low_s", "load", "is_distant"), [(0.07, 50, True), (0.07, 1000, False), (0.03, 50, False)])
def test_uneven_responses_mean_distance_only_if_light_requests_are_very_slow(
    low_s: float, load: int, is_distant: bool
) -> None:
    estimate = LatencyEstimate()
    estimate.durations_s.extend([low_s, 2 * low_s] * SAMPLES)
    estimate.compute_overdue_s(load)
    assert estimate.is_distant == is_distant
