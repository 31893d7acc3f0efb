"""Runs other modes with wrong and jumping clocks, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.clocks.planted_faults import APART_FAULTS, PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

FINDING_SEEDS = {"groups-keep-their-own-time": 1, "wall-clock-steps-come-without-notice": 7}
"""For each planted fault, the first seed to try."""
TRIED_SEEDS_MAX = 40


@pytest.mark.long
@pytest.mark.parametrize("mode", [name for name in MODES if name.startswith("clocks-")])
@pytest.mark.parametrize("seed", seeds(1, 20, first=1))
def test_groups_with_wrong_clocks_respond_and_book_in_one_serial_order(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("mode", [name for name in MODES if name.startswith("apart-")])
@pytest.mark.parametrize("seed", seeds(1, 20, first=1))
def test_groups_that_are_a_day_or_a_year_apart_respond_in_one_serial_order(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
def test_search_finds_the_order_of_a_late_lookup_while_the_groups_clocks_are_ahead() -> None:
    assert main(["clocks-direct-contention", "--seed", "16"]) == 0


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seed_that_finds_a_planted_fault_passes_without_the_fault(name: str) -> None:
    assert main(["clocks-contention", "--seed", str(FINDING_SEEDS[name])]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seeds_find_a_fault_of_the_shared_time_only_if_it_is_planted(name: str) -> None:
    mode = MODES["clocks-contention"]
    for seed in range(FINDING_SEEDS[name], FINDING_SEEDS[name] + TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if "out of order" in str(history.violation) or "no serial order" in str(history.violation):
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")


@pytest.mark.long
@pytest.mark.parametrize("name", APART_FAULTS)
def test_seeds_find_a_fault_between_groups_that_are_apart_only_if_it_is_planted(name: str) -> None:
    mode = MODES["apart-contention"]
    for seed in range(1, TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if history.violation is not None:
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")


def test_scenario_with_clocks_round_trips_through_its_script() -> None:
    scenario = MODES["clocks-contention"].generate(1)
    assert parse_script(str(scenario)) == scenario
