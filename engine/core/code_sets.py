"""Tests arrays of kinds, steps, states or outcomes for membership in a constant set."""

from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt


def is_one_of(values: npt.NDArray[np.integer[Any]], codes: tuple[int, ...]) -> npt.NDArray[np.bool_]:
    """Return a mask of the `values` that are among `codes`. Values and codes must be between 0 and 65,535.

    Use this for constant sets, because `np.isin` prepares the set again on every call.
    """
    return _build_table(codes).take(values.astype(np.intp), mode="clip")


@lru_cache(maxsize=128)
def _build_table(codes: tuple[int, ...]) -> npt.NDArray[np.bool_]:
    """Return a mask indexed by code. Its last entry is false, and stands for all larger values."""
    return np.isin(np.arange(max(codes, default=0) + 2), codes)
