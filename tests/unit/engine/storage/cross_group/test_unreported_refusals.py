"""Tests which journal rows are remembered as refused prepare steps."""

import numpy as np

from engine.core.cross_group.states import Step
from engine.core.formats.records import LAST_WORD, RECORD_WORDS, TIMESTAMP
from engine.core.outcomes import Outcome
from engine.storage.cross_group.unreported_refusals import POSITION_WORD, UnreportedRefusals


def test_refused_prepare_is_tracked_even_if_a_single_group_transfer_follows_it_in_the_journal():
    rows, refusals = np.zeros((2, RECORD_WORDS), np.uint64), UnreportedRefusals()
    rows[:, TIMESTAMP] = 5, 6
    rows[:, LAST_WORD] = Step.RESERVE << 61 | Outcome.INSUFFICIENT_FUNDS << 32, Outcome.POSTED << 32
    refusals.record_rows(rows, 40)
    assert refusals.list_refusals(0, 10)[1][:, POSITION_WORD].tolist() == [40]
