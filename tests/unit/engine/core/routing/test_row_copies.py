"""Tests the compiled row copies against NumPy's indexing."""

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.routing.row_copies import gather_transfers, mask_undecided, scatter_results


@pytest.mark.parametrize("count", [0, 1, 30])
def test_compiled_gather_and_scatter_match_numpy_indexing(count):
    rng = np.random.default_rng(count)
    indexes, transfers = rng.permutation(50)[:count], rng.integers(0, 1 << 64, (50, 16), np.uint64)
    gathered = np.zeros((count, 16), np.uint64)
    gather_transfers(transfers, indexes, gathered)
    assert np.array_equal(gathered, transfers[indexes])

    unaligned_results = np.frombuffer(rng.bytes(1 + count * RESULT_DTYPE.itemsize), RESULT_DTYPE, offset=1)
    scattered, expected = np.zeros((2, 50), RESULT_DTYPE)
    scatter_results(unaligned_results, indexes, scattered)
    expected[indexes] = unaligned_results
    assert scattered.tobytes() == expected.tobytes()


def test_result_is_undecided_without_an_outcome_or_with_a_provisional_flag():
    statuses = [(Outcome.POSTED, 0), (Outcome.INSUFFICIENT_FUNDS, ResultFlag.REPLAYED), (0, 0)]
    statuses += [(Outcome.POSTED, ResultFlag[name]) for name in ("DECIDED_ELSEWHERE", "SHORT", "IN_DOUBT")]
    results = np.array([(7, 8, *status, 1023) for status in statuses], RESULT_DTYPE)
    assert mask_undecided(results).tolist() == [False, False, True, True, True, True]


@pytest.mark.parametrize("indexes", [[0, 5], [-1, 0], [0], [0, 1, 2]])
def test_compiled_gather_and_scatter_raise_index_error_for_invalid_indexes(indexes):
    with pytest.raises(IndexError):
        gather_transfers(np.zeros((5, 16), np.uint64), np.array(indexes), np.zeros((2, 16), np.uint64))
    with pytest.raises(IndexError):
        scatter_results(np.zeros(2, RESULT_DTYPE), np.array(indexes), np.zeros(5, RESULT_DTYPE))
