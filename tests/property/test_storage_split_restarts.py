"""Tests that random restarts change nothing in a cluster that was resharded.

Groups must agree on in-flight transfers, and every data folder is verified from genesis.
"""

from contextlib import ExitStack

import numpy as np
import pytest

from engine.storage.sums.audit import TransitBalance, transit_balances
from engine.storage.verify.verify import verify
from tests.support.seeds import seeds
from tests.support.storage.histories import ROOMY, TINY, scratch_folder
from tests.support.storage.resharding_histories import NEW, SOURCE, SplitWorld
from tests.support.storage.step_histories import GROUPS, opened_group
from tests.support.storage.step_restarts import apply_again, compare
from tests.support.storage.step_views import finish

RECORDS = 30
"""Before the cut, and behind it."""


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 12))
def test_restarts_do_not_change_the_state_of_resharded_groups(seed: int) -> None:
    """Each seed restarts four groups a dozen times, and verifies them: over a second."""
    with scratch_folder() as scratch, ExitStack() as stack:
        machines = [stack.enter_context(opened_group(scratch / f"w{at}", at, ROOMY)) for at in range(GROUPS)]
        lived = SplitWorld(machines, seed, splits=seed % 2 == 1)
        lived.run(RECORDS)
        finish(lived)
        lived.cut(stack.enter_context(opened_group(scratch / f"w{NEW}", NEW, ROOMY, SOURCE)))
        lived.run(RECORDS)
        finish(lived)
        lived.let_expire()
        assert_even(lived)
        rng = np.random.default_rng(seed)
        for group, log in enumerate(lived.logs):
            source = SOURCE if group == NEW else None
            apply_again(scratch / f"r{group}", group, log, rng, source)
            with opened_group(scratch / f"r{group}", group, TINY, source) as machine:
                compare(lived, machine, group)
            verify(scratch / f"r{group}")


def assert_even(lived: SplitWorld) -> None:
    """What left a group for another one has arrived there."""
    found = {
        (group, one.other_group): one
        for group in range(NEW + 1)
        for one in transit_balances(lived.machines[group].ledger_state)
    }
    assert any(NEW in pair for pair in found)
    for (group, other), one in found.items():
        there = found.get((other, group), TransitBalance(group, one.ledger, 0, 0, 0, 0))
        assert (one.debits_posted, one.credits_posted) == (there.credits_posted, there.debits_posted)
        assert (one.debits_reserved, one.credits_reserved) == (there.credits_reserved, there.debits_reserved)
