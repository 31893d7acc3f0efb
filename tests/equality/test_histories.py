"""Tests that random histories produce the same results regardless of which groups hold the accounts."""

import pytest

from tests.equality.comparing import first_difference
from tests.support.seeds import seeds

ACTS = 12


@pytest.mark.parametrize("seed", seeds(6, 100, first=1))
def test_nobody_can_tell_where_an_account_lives(seed):
    found = first_difference(seed, ACTS)
    assert found is None, f"{found}\npython -m tests.equality --seeds 1 --seed {seed} --acts {ACTS}"
