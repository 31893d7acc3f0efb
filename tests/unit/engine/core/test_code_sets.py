"""Tests the membership check for constant sets of codes."""

import numpy as np
import pytest

from engine.core.code_sets import is_one_of
from engine.core.formats.records import Kind


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.int64, np.uint64])
@pytest.mark.parametrize("codes", [(), (0,), (Kind.POST, Kind.REVERSE), (255, 3, 65_535)])
@pytest.mark.parametrize("count", [0, 65_536])
def test_set_membership_helper_matches_numpy_isin(dtype, codes, count):
    values = np.arange(count).astype(dtype)
    assert np.array_equal(is_one_of(values, codes), np.isin(values, codes))
