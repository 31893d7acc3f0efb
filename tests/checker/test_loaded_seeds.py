"""Runs the checker with loaded leaders, which take one turn at a time and repeat blocked work with the next round."""

from unittest import mock

import pytest

from engine.commit_driver.lanes import Lane
from engine.pacing.turns import Turns
from tests.checker.modes import MODES
from tests.checker.scenario import parse_script
from tests.support.seeds import seeds

pytestmark = pytest.mark.long

MODE_NAMES = ("array-contention", "direct-contention", "shared", "array-routes", "disasters", "tiny-contention")
COMPETING_PAYMENTS = """
groups 3
account bank home=0
account ann home=0 limit=debits
account shop home=1 limit=debits
account fees home=2
post bank ann 100 id=in
post ann shop 70 id=p1 + post shop fees 2 id=f1 ; post ann shop 60 id=p2 + post shop fees 2 id=f2 ! stop
& post ann fees 50 id=p3 @other
& read ann,shop,fees
"""


@pytest.mark.parametrize("mode", MODE_NAMES)
@pytest.mark.parametrize("seed", seeds(2, 20, first=3))
def test_loaded_leaders_give_the_responses_of_one_group(mode, seed):
    loaded_mode = MODES[f"loaded-{mode}"]
    assert loaded_mode.check(loaded_mode.generate(seed), seed).violation is None


def test_loaded_modes_reach_the_code_for_loaded_leaders():
    with (
        mock.patch.object(Turns, "request_round", autospec=True, side_effect=Turns.request_round) as rounds,
        mock.patch.object(
            Lane, "retry_with_next_request", autospec=True, side_effect=Lane.retry_with_next_request
        ) as retries,
    ):
        assert MODES["loaded-array-contention"].check(parse_script(COMPETING_PAYMENTS), 1).violation is None
    assert rounds.called and retries.called
