"""Runs contending callers on fixed seeds, and checks that seeds alone find each planted fault."""

import re

import pytest

from chaos.generator.contests import Theme
from tests.checker.__main__ import main
from tests.checker.contention.planted_faults import PLANTED_FAULTS
from tests.checker.contention.schedules import generate_scenario
from tests.checker.modes import plant
from tests.checker.runner import check
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

FINDINGS = {
    "rejected-payment-posts": (79, "reported as not logged.*POSTED"),
    "sweeps-swap-balances": (46, "write fits no serial order.*BALANCING"),
    "condition-takes-no-lock": (60024, "write fits no serial order.*KEEP_REST.*POSTED.*refused"),
    "repayment-locks-no-debt": (60966, "write fits no serial order.*BALANCING_CREDIT.*REMAINDER"),
    "lock-stays-in-first-group": (80000, "write fits no serial order.*PERIOD_LOCKED"),
    "full-wallets-deadlock": (0, "request is late in a healthy cluster"),
    "sources-exceed-maximum": (11, "write fits no serial order.*REMAINDER.*refused"),
    "name-has-its-own-record": (14, "fits no serial order.*Wallets:"),
}
"""For each planted fault, the first seed to try, and a regular expression for the violation."""
TRIED_SEEDS_MAX = 60
"""About one in five seeds of the right theme finds a fault, so a change in timing only makes the search longer."""


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("seed", seeds(len(Theme), 3 * len(Theme), first=1))
def test_contending_callers_get_prompt_responses_that_fit_one_serial_order(seed: int) -> None:
    assert main(["contention", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.money
@pytest.mark.parametrize(
    ("mode", "seed"),
    [
        pytest.param("generated-contention", 50002, id="a refusal is booked long after its reason has ended"),
        pytest.param("generated-direct-contention", 50003, id="a direct attempt meets a claim"),
    ],
)
def test_checker_accepts_an_unusual_but_valid_history(mode: str, seed: int) -> None:
    assert main([mode, "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.parametrize("name", sorted({*PLANTED_FAULTS, *FINDINGS}))
def test_seed_that_finds_a_planted_fault_passes_without_the_fault(name: str) -> None:
    seed, _ = FINDINGS[name]
    assert check(generate_scenario(seed), seed).violation is None


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", sorted({*PLANTED_FAULTS, *FINDINGS}))
def test_seeds_find_a_past_fault_only_if_its_fix_is_reverted(name: str) -> None:
    first_seed, pattern = FINDINGS[name]
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX * len(Theme), len(Theme)):
        with plant(name):
            history = check(generate_scenario(seed), seed)
        if re.search(pattern, str(history.violation)):
            assert check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")


def test_scenarios_round_trip_through_their_scripts() -> None:
    for scenario in map(generate_scenario, range(len(Theme))):
        assert parse_script(str(scenario)) == scenario
