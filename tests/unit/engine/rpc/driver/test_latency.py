"""Tests when a group counts as distant."""

import pytest

from engine.rpc.driver.latency import SAMPLES, LatencyEstimate

EVEN_S, UNEVEN_S, FAST_S = [0.07] * SAMPLES, [0.07, 0.12] * SAMPLES, [0.002] * SAMPLES


@pytest.mark.parametrize(
    ("history", "load", "is_distant"),
    [
        ([UNEVEN_S], 50, False),
        ([EVEN_S, UNEVEN_S], 50, True),
        ([EVEN_S, UNEVEN_S], 1000, False),
        ([EVEN_S, FAST_S], 50, False),
    ],
)
def test_only_a_lightly_loaded_distant_group_may_respond_unevenly(
    history: list[list[float]], load: int, is_distant: bool
) -> None:
    estimate = LatencyEstimate()
    for durations_s in history:
        estimate.durations_s.extend(durations_s)
        estimate.compute_overdue_s(load)
    assert estimate.is_distant == is_distant
