"""Tests that random restarts change no hash, response or known id in a store that applies cross-group steps.

At the end, the data folder is verified from genesis.
"""

import numpy as np
import pytest

from engine.storage.verify.verify import verify
from tests.support.seeds import seeds
from tests.support.storage.histories import TINY, scratch_folder
from tests.support.storage.step_histories import GROUPS, opened_group, world
from tests.support.storage.step_restarts import apply_again, compare

RECORDS = 36


@pytest.mark.parametrize("seed", seeds(4, 40))
def test_restarts_change_no_hash_no_answer_and_nothing_that_is_known(seed: int) -> None:
    """Each seed restarts three groups a dozen times, and verifies them."""
    options = {"splits": seed % 2 == 1, "sends_runs": seed % 4 >= 2}
    with scratch_folder() as scratch, world(scratch, seed, RECORDS, **options) as lived:
        rng = np.random.default_rng(seed)
        for group in range(GROUPS):
            apply_again(scratch / f"r{group}", group, lived.logs[group], rng)
            with opened_group(scratch / f"r{group}", group, TINY) as machine:
                compare(lived, machine, group)
            verify(scratch / f"r{group}")
