"""Runs requests on a busy account on fixed seeds, and checks that seeds alone find each planted starvation."""

import re

import pytest

from chaos.generator.operations import legs_of
from tests.checker.busy.schedules import WAITER_ID, Waiter, generate_scenario
from tests.checker.modes import MODES, plant
from tests.checker.recorder import HEALTHY_S_MAX
from tests.checker.runner import check
from tests.support.seeds import seeds

TRIED_SEEDS_MAX = 20


@pytest.mark.quick_cases(1, long=2 * len(Waiter))
@pytest.mark.parametrize("seed", seeds(2 * len(Waiter), 100, first=1))
def test_waiting_request_ends_while_the_load_continues(seed: int) -> None:
    history = MODES["array-busy" if seed // len(Waiter) % 2 else "busy"].check(generate_scenario(seed), seed)
    assert history.violation is None
    (waiter,) = (
        request for request in history.requests if WAITER_ID in [leg.id for leg in legs_of(request.operation.command)]
    )
    assert max(request.end_s for request in history.requests if legs_of(request.operation.command)) > (
        waiter.start_s + HEALTHY_S_MAX
    )


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize(
    ("name", "waiter"),
    [
        ("condition-waits-for-any-amount", Waiter.DISTANT_BOUND),
        ("new-prepares-starve-a-request", Waiter.CLOSE_BOUND),
        ("new-prepares-starve-a-request", Waiter.SWEEP),
        ("new-prepares-starve-a-request", Waiter.LARGE_PAYMENT),
    ],
)
def test_seeds_find_a_starved_request_only_if_its_fix_is_reverted(name: str, waiter: Waiter) -> None:
    for seed in range(list(Waiter).index(waiter), TRIED_SEEDS_MAX * len(Waiter), len(Waiter)):
        with plant(name):
            history = check(generate_scenario(seed), seed)
        if re.search(f"request is late.*id={WAITER_ID}", str(history.violation)):
            assert check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
