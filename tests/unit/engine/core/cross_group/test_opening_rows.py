"""Tests which transfers a group would be the first to store."""

import numpy as np
import pytest

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_checks import mark_opening_rows
from engine.core.cross_group.step_record import STEP, step_words
from engine.core.formats.records import DEBIT

GROUP, COORDINATOR, THIRD = 0, 1, 2


def find_opening(step, last_group, *, is_internal=False, has_other_originals=False):
    """Return the marks of a COMMIT and then a chain of two legs, or None if another group may store the chain first."""
    steps, rows, is_opening = np.zeros(2, STEP), np.ones((3, 16), np.uint64), np.ones(3, np.bool_)
    steps["step"], steps["first_row"], steps["rows"], steps["decider"] = (
        (Step.COMMIT, step),
        (0, 1),
        (1, 2),
        COORDINATOR,
    )
    sides = np.array([(THIRD, GROUP), (GROUP, COORDINATOR), (COORDINATOR, last_group)], np.uint16)
    rows[1:, DEBIT] = 2**64 - 1 if is_internal else 1
    is_own = mark_opening_rows(step_words(steps), rows, sides, GROUP, has_other_originals, is_opening)
    return is_opening.tolist() if is_own else None


@pytest.mark.parametrize(
    ("step", "last_group", "is_first"),
    [
        (Step.RESERVE, GROUP, True),
        (Step.DECIDE, GROUP, True),
        (Step.DECIDE, THIRD, False),
        (Step.ABORT, THIRD, True),
        (Step.RELEASE, GROUP, False),
    ],
)
def test_only_a_first_step_stores_ids(step, last_group, is_first):
    assert find_opening(step, last_group) == [False, is_first, is_first]


def test_prepare_that_another_participant_may_receive_first_needs_claims():
    assert find_opening(Step.RESERVE, THIRD) is None
    assert find_opening(Step.RESERVE, GROUP, has_other_originals=True) is None


def test_move_between_buckets_has_no_ids_to_check():
    assert find_opening(Step.RESERVE, THIRD, is_internal=True) == [False] * 3
