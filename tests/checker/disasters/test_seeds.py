"""Runs disaster histories on fixed seeds, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.disasters.histories import FIRST_EXTREME_SEED
from tests.checker.disasters.planted_faults import PLANTED_FAULTS
from tests.checker.modes import MODES, plant
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

GATE_SEEDS = (125, 32, 36, 68, 120, 12)
"""Seeds that together use every recovery and every family of faults."""
FINDINGS = {
    "restore-trusts-time-of-deposed-leader": (125, "books do not balance"),
    "restore-revives-overruled-decision": (120, "PostTransfers fails"),
    "restore-ends-at-common-time": (32, "recovery loses a write"),
    "groups-apart-reject-payments": (32, "write is rejected because times differ"),
    "group-starts-from-one-clock": (52, "jump on one machine's word"),
    "time-ignores-step-of-all-clocks": (36, "time stays behind correct clocks"),
}
"""The first seed to try for each planted fault, and the violation. A change of timing can move it to a later seed."""
TRIED_SEEDS_MAX = 100


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("seed", [*GATE_SEEDS, *seeds(0, 400, first=FIRST_EXTREME_SEED)])
def test_no_disaster_creates_money_loses_a_safe_write_or_stops_payments(seed: int) -> None:
    assert main(["disasters", "--seed", str(seed)]) == 0


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("seed", seeds(1, 40, first=17))
@pytest.mark.parametrize("variant", ["array", "direct", "generated", "stray", "tiny"])
def test_disasters_are_safe_on_the_other_request_paths(variant: str, seed: int) -> None:
    assert main([f"{variant}-disasters", "--seed", str(seed)]) == 0


def test_printed_history_parses_to_the_same_scenario() -> None:
    for scenario in map(MODES["disasters"].generate, GATE_SEEDS):
        assert parse_script(str(scenario)) == scenario


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", PLANTED_FAULTS)
def test_seeds_find_a_past_fault_of_restores_or_clocks_only_if_its_fix_is_reverted(name: str) -> None:
    mode, (first_seed, kind) = MODES["disasters"], FINDINGS[name]
    for seed in range(first_seed, first_seed + TRIED_SEEDS_MAX):
        with plant(name):
            history = mode.check(mode.generate(seed), seed)
        if history.violation is not None and history.violation.kind == kind:
            assert mode.check(history.scenario, seed).violation is None
            return
    pytest.fail(f"no seed finds {name}")
