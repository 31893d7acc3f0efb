"""Tests which transfers need a lookup of the amount that they moved."""

import numpy as np
import pytest

from engine.core.formats.records import KIND_SHIFT, LAST_WORD, RECORD_WORDS, Kind
from engine.messages.moved_amounts import AMOUNT_WORDS, has_open_amount, mask_open_amounts


@pytest.mark.parametrize("post_count", [1, 20])
@pytest.mark.parametrize("last_kind", [Kind.POST, Kind.COMMIT])
def test_huge_fixed_amount_transfer_needs_no_moved_amount_lookup_in_a_batch_of_any_size(post_count, last_kind):
    rows = np.zeros((post_count + 1, RECORD_WORDS), np.uint64)
    rows[:, LAST_WORD] = np.array([Kind.POST] * post_count + [last_kind], np.uint64) << KIND_SHIFT
    rows[:, AMOUNT_WORDS] = 2**64 - 1
    expected = [False] * post_count + [last_kind is Kind.COMMIT]

    mask = mask_open_amounts(rows)

    assert [has_open_amount(row.tobytes()) for row in rows] == expected
    assert ([False] * len(rows) if mask is None else mask.tolist()) == expected
