"""Tests that random histories finish, with the same results, whether or not their accounts are split."""

import pytest

from tests.equality.comparing import first_difference
from tests.equality.split_histories import BalancingWriter, FreeingWriter, SplitWriter
from tests.support.seeds import seeds

ACTS = 14
A_CHAIN_DRAWS_ON_TWO_BUCKETS = 405, 24
"""One leg runs where the transfer was posted that it gives back, another at the account's home."""


@pytest.mark.parametrize("seed", [*seeds(4, 60, first=1), A_CHAIN_DRAWS_ON_TWO_BUCKETS])
def test_what_a_split_account_has_is_found_wherever_it_lies(seed):
    seed, acts = seed if isinstance(seed, tuple) else (seed, ACTS)
    found = first_difference(seed, acts, SplitWriter)
    assert found is None, f"{found}\npython -m tests.equality --split --seeds 1 --seed {seed} --acts {acts}"


@pytest.mark.parametrize("seed", seeds(1, 30, first=1))
def test_what_balances_moves_what_the_account_has_whatever_its_buckets_owe(seed):
    found = first_difference(seed, ACTS, BalancingWriter)
    assert found is None, f"{found}\npython -m tests.equality --balancing --seeds 1 --seed {seed} --acts {ACTS}"


@pytest.mark.parametrize("seed", seeds(1, 10, first=1))
def test_a_chain_spends_what_it_frees_in_whatever_bucket(seed):
    found = first_difference(seed, ACTS, FreeingWriter)
    assert found is None, f"{found}\npython -m tests.equality --freeing --seeds 1 --seed {seed} --acts {ACTS}"
