"""Runs the mode `services` on fixed seeds, and checks that seeds alone find each planted fault."""

import pytest

from tests.checker.__main__ import main
from tests.checker.modes import MODES, plant
from tests.checker.services.runner import BANK, COUNTS, TENANT
from tests.support.seeds import seeds

FINDING_SEEDS = {
    "service-skips-the-callers-roles": (2, "wrong name in a statement"),
    "list-forgets-its-last-payments": (2, "wrong list of payments"),
    "request-starts-at-its-condition": (1, "wrong statement lines"),
}
"""A seed that finds each fault, and a part of its violation."""


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(1, 20, first=1))
def test_the_service_shows_each_caller_the_models_payments(seed: int) -> None:
    COUNTS.clear()
    assert main(["services", "--seed", str(seed)]) == 0
    assert seed > 1 or all(
        COUNTS[caller, kind] for caller in (BANK, TENANT) for kind in ("lines", "payments", "events")
    )


@pytest.mark.long
@pytest.mark.full_run
@pytest.mark.parametrize("name", FINDING_SEEDS)
def test_seed_finds_a_planted_fault(name: str) -> None:
    (seed, text), mode = FINDING_SEEDS[name], MODES["services"]
    with plant(name):
        assert text in str(mode.check(mode.generate(seed), seed).violation)
