"""Compiled loops that copy a batch's transfers into the requests for their groups, and copy the results back.

NumPy's `take` and `put` call `memmove` for each row and do not prefetch. That matters here, because a call has usually
left the CPU cache while it waited to be merged.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, cached_jit
from engine.core.compiler.prefetch import prefetch
from engine.core.formats.records import LAST_WORD, RECORD_WORDS, Words
from engine.core.formats.words import LOW_16_MASK
from engine.core.outcomes import ResultFlag

_RESULT_WORDS: Final = RESULT_DTYPE.itemsize // 8
_STATUS_WORD: Final = 2
"""The word of a result that holds its outcome, its flags and its group."""
UNDECIDED_FLAGS: Final = np.uint16(ResultFlag.DECIDED_ELSEWHERE | ResultFlag.SHORT | ResultFlag.IN_DOUBT)
_UNDECIDED_BITS: Final = np.uint64(int(UNDECIDED_FLAGS) << 16)
_PREFETCH_DISTANCE: Final = 8
_RESULT_WORDS_TYPE: Final = types.Array(types.uint64, 1, "C", readonly=True, aligned=False)
_INDEXES_TYPE: Final = types.Array(types.int64, 1, "A", readonly=True)


@cached_jit((CONTIGUOUS_REQUEST_ROWS_TYPE, _INDEXES_TYPE, types.uint64[:, ::1]))
def gather_transfers(transfers: Words, indexes: npt.NDArray[np.int64], target: Words) -> None:
    """Copy the `transfers` at `n` indexes to `target`, shape (n, 16). Raises `IndexError`."""
    if target.shape != (len(indexes), RECORD_WORDS) or transfers.shape[1] != RECORD_WORDS:
        raise IndexError(
            "cannot copy transfers, because the target array does not have one row of 16 words per index: report "
            "this as a bug"
        )
    for source_index in indexes:
        if not 0 <= source_index < len(transfers):
            raise IndexError("a transfer's index lies outside the batch: report this as a bug")
    for target_index in range(len(indexes)):
        later_target_index = min(target_index + _PREFETCH_DISTANCE, len(indexes) - 1)
        prefetch(target, later_target_index, 0)
        prefetch(target, later_target_index, RECORD_WORDS // 2)
        later_index = indexes[later_target_index]
        prefetch(transfers, later_index, 0)
        prefetch(transfers, later_index, RECORD_WORDS // 2)
        prefetch(transfers, later_index, LAST_WORD)
        source_index = np.uint64(indexes[target_index])
        for word in range(RECORD_WORDS):
            target[target_index, word] = transfers[source_index, word]


@cached_jit((_RESULT_WORDS_TYPE, _INDEXES_TYPE, types.uint64[::1]))
def _scatter_words(
    results: npt.NDArray[np.uint64], indexes: npt.NDArray[np.int64], target: npt.NDArray[np.uint64]
) -> None:
    if len(results) != _RESULT_WORDS * len(indexes):
        raise IndexError(
            "cannot copy a batch's results, because there must be one result per index: report this as a bug"
        )
    for source_index in range(len(indexes)):
        start = _RESULT_WORDS * indexes[source_index]
        if not 0 <= start < len(target):
            raise IndexError("a transfer's index lies outside the batch: report this as a bug")
        for word in range(_RESULT_WORDS):
            target[np.uint64(start + word)] = results[np.uint64(_RESULT_WORDS * source_index + word)]


def scatter_results(
    results: npt.NDArray[np.void], indexes: npt.NDArray[np.int64], target: npt.NDArray[np.void]
) -> None:
    """Copy `n` results to `n` indexes of `target`. Both are contiguous, with `RESULT_DTYPE`. Raises `IndexError`."""
    # `view` would check a structured dtype in Python, which takes longer than copying hundreds of results.
    _scatter_words(np.frombuffer(results, np.uint64), indexes, np.frombuffer(target, np.uint64))


@cached_jit((_RESULT_WORDS_TYPE, types.boolean[::1]))
def _mark_undecided(results: npt.NDArray[np.uint64], is_undecided: npt.NDArray[np.bool_]) -> None:
    for index in range(len(is_undecided)):
        status = results[_RESULT_WORDS * index + _STATUS_WORD]
        is_undecided[index] = not status & LOW_16_MASK or status & _UNDECIDED_BITS != 0


def mask_undecided(results: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return which results are no outcomes. `results` is contiguous, with `RESULT_DTYPE`."""
    _mark_undecided(np.frombuffer(results, np.uint64), is_undecided := np.empty(len(results), np.bool_))
    return is_undecided
