"""Tests the search for negative buckets in an array of bucket states."""

import numpy as np

from engine.core.formats.records import AccountFlag
from engine.core.split.buckets import BUCKET_STATE, mask_debts, parse_bucket_report
from engine.core.split.pools import is_in_debt


def test_mask_of_debts_agrees_with_the_exact_arithmetic() -> None:
    rng, states = np.random.default_rng(1), np.zeros(2000, BUCKET_STATE)
    limits = [0, AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS]
    states["flags"] = rng.choice(limits, len(states))
    for field in BUCKET_STATE.names:
        if field.endswith(("_low", "_high")):
            states[field] = rng.choice(np.array([0] * 8 + [1, 1 << 32, (1 << 64) - 1], np.uint64), len(states))
    assert mask_debts(states).tolist() == [is_in_debt(parse_bucket_report(state).bucket) for state in states]
    assert not len(mask_debts(states[:0]))
