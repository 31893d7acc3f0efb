"""Summarizes the two-phase commit steps in a STEPS log record without visiting each step.

`step_record` describes the format. It stores consecutive steps with equal fields once, as a *run*. A record with
thousands of one-leg steps has only a few runs, and usually one. The runs are enough to tell which groups run the
steps, and when their coordinators decided.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit
from engine.core.cross_group.kernel.step_payload import RUN_WORDS, TIME_INCREMENT_SHIFT
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    COMPACT_VERSIONS,
    PAYLOAD_HEADER,
    Sides,
    StepsDecodeError,
    decode_steps,
    read_runs,
)
from engine.core.formats.records import Words
from engine.core.formats.words import BYTE_MASK, LOW_32_MASK, SHIFT_32

_INCREMENT_SHIFT: Final = np.uint64(TIME_INCREMENT_SHIFT)
_STEP_BYTE: Final = 4
"""The offset of the `Step` in the bytes of a run."""
_READ_ONLY_WORDS: Final = types.Array(types.uint64, 2, "C", readonly=True)
_STEPS_WITH_DECISION_TIME: Final = frozenset((Step.COMMIT, Step.HOLD))
_CARRIES_DECISION_TIME: Final = np.isin(np.arange(256), sorted(_STEPS_WITH_DECISION_TIME))
"""Indexed by two-phase commit `Step`: whether it carries the time of the coordinator's decision."""


def sides_of_payload(rows: Words, payload: bytes) -> Sides:
    """Return each transfer's debit group and credit group, shape (n, 2), from the payload of a STEPS log record.

    `rows` has shape (n, 16). Raises `StepsDecodeError` if the payload does not match the rows.
    """
    runs = _read_runs_if_compact(payload)
    if runs is None:
        return np.array(decode_steps(rows, payload).sides)
    sides = np.empty((len(rows), 2), np.uint16)
    _require_all_rows(_expand_sides(runs, sides.view(np.uint32).reshape(-1)), rows)
    return sides


def decision_times(rows: Words, payload: bytes) -> npt.NDArray[np.uint64] | None:
    """Return, for each transfer in a STEPS log record, the coordinator's decision time that its COMMIT or HOLD carries.

    `rows` has shape (n, 16). The result has shape (n,), with 0 for other steps, and is None if the payload has no
    COMMIT or HOLD. Raises `StepsDecodeError` if the payload does not match the rows.
    """
    runs = _read_runs_if_compact(payload)
    if runs is None:
        steps = decode_steps(rows, payload).steps
        if not _CARRIES_DECISION_TIME[steps["step"]].any():
            return None
        step_times: npt.NDArray[np.uint64] = np.where(
            _CARRIES_DECISION_TIME[steps["step"]], steps["time"], np.uint64(0)
        )
        return np.repeat(step_times, steps["rows"])
    if _STEPS_WITH_DECISION_TIME.isdisjoint(runs.tobytes()[_STEP_BYTE :: 8 * RUN_WORDS]):
        return None
    times = np.empty(len(rows), np.uint64)
    _require_all_rows(_expand_decision_times(runs, times), rows)
    return times


def _require_all_rows(has_all_rows: bool, rows: Words) -> None:
    if not has_all_rows:
        raise StepsDecodeError(
            "a cross-group record is malformed: it must have one two-phase commit command for each of its "
            f"{len(rows)} transfers"
        )


@cached_jit(types.boolean(_READ_ONLY_WORDS, types.uint32[::1]), nogil=True)
def _expand_sides(runs: Words, sides: npt.NDArray[np.uint32]) -> bool:
    """Write both groups of each step as one number, and return whether the runs have exactly `len(sides)` steps."""
    end = 0
    for run_index in range(len(runs)):
        start, end = end, end + np.int64(runs[run_index, 0] & LOW_32_MASK)  # type: ignore[assignment]
        sides[start:end] = np.uint32(runs[run_index, 1] & LOW_32_MASK)
    return end == len(sides)


@cached_jit(types.boolean(_READ_ONLY_WORDS, types.uint64[::1]), nogil=True)
def _expand_decision_times(runs: Words, times: npt.NDArray[np.uint64]) -> bool:
    """Write each step's decision time or 0, and return whether the runs have exactly `len(times)` steps."""
    end = 0
    for run_index in range(len(runs)):
        start, end = end, end + np.int64(runs[run_index, 0] & LOW_32_MASK)  # type: ignore[assignment]
        time_ns, increment_ns = runs[run_index, 2], runs[run_index, 1] >> _INCREMENT_SHIFT
        if not _CARRIES_DECISION_TIME[(runs[run_index, 0] >> SHIFT_32) & BYTE_MASK]:
            time_ns = increment_ns = np.uint64(0)
        for index in range(start, min(end, len(times))):
            times[index] = time_ns
            time_ns += increment_ns
    return end == len(times)


def _read_runs_if_compact(payload: bytes) -> Words | None:
    """Return the `r` run-length encoded entries of a STEPS payload, shape (r, 3).

    Returns None if the payload has format version 1, which is not run-length encoded, or is truncated.
    """
    if len(payload) < PAYLOAD_HEADER.size:
        return None
    version, _, runs, _, _ = PAYLOAD_HEADER.unpack_from(payload)
    if version not in COMPACT_VERSIONS or len(payload) < PAYLOAD_HEADER.size + 8 * RUN_WORDS * runs:
        return None
    return read_runs(payload, runs)
