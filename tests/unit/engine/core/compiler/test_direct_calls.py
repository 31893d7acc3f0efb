"""Tests that calls which skip Numba's type checks in production keep them in the test process."""

import numpy as np
import pytest

from engine.core.compiler.direct_calls import skip_type_checks
from engine.storage.ids.entries import convert_to_committed_keys


def test_jit_function_rejects_a_non_contiguous_array_in_the_test_process():
    with pytest.raises(TypeError, match="No matching definition"):
        skip_type_checks(convert_to_committed_keys)(np.zeros(8, np.uint64)[::2])
