"""Runs the seeds that generate the options of payment schemes together with the other features."""

import pytest

from chaos.generator.features import FIRST_SCHEME_SEED
from chaos.generator.operations import legs_of
from postingengine import Flag, Kind
from tests.checker.__main__ import main
from tests.checker.modes import MODES
from tests.support.seeds import seeds

SCHEME_MODES = ("placements", "lifecycle", "interleavings", "contention", "disasters")
OPTIONS = {
    (Kind.COMMIT, Flag.FORCE),
    (Kind.ADJUST, Flag.EXPECTS_TOTAL),
    (Kind.RELEASE, Flag.OR_PREVENT),
    (Kind.REVERSE, Flag.UP_TO_AVAILABLE),
    (Kind.REVERSE, Flag.EXPECTS_TOTAL),
}


@pytest.mark.parametrize("mode", SCHEME_MODES)
def test_seeds_generate_every_option(mode: str) -> None:
    missing_options = set(OPTIONS)
    for seed in range(FIRST_SCHEME_SEED, FIRST_SCHEME_SEED + 200):
        legs = [leg for step in MODES[mode].generate(seed).operations for leg in legs_of(step.command)]
        missing_options -= {(leg.kind, flag) for leg in legs for flag in leg.flags}
        if not missing_options:
            break
    assert not missing_options


@pytest.mark.long
@pytest.mark.parametrize("mode", SCHEME_MODES)
@pytest.mark.parametrize("seed", seeds(2, 30, first=FIRST_SCHEME_SEED))
def test_histories_with_payment_schemes_have_the_results_of_one_group(mode, seed):
    assert main([mode, "--seed", str(seed)]) == 0
