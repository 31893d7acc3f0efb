"""Summarizes the two-phase commit steps in a STEPS log record without visiting each step.

`step_record` describes the format. It stores consecutive steps with equal fields once, as a *run*. A record with
thousands of one-leg steps has only a few runs, and usually one. The runs are enough to tell which steps occur, which
groups run them and whether the journal can store the payload unchanged.
"""

import struct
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
    STEP_AMOUNT,
    TIME_INCREMENT_VERSION,
    Sides,
    StepsDecodeError,
    decode_steps,
    read_runs,
    read_words,
)
from engine.core.formats.records import Words
from engine.core.formats.words import BYTE_MASK, LOW_32_MASK, SHIFT_32

_RESERVED_BYTE_MASK: Final = np.uint64(0xFF << 40)
_INCREMENT_SHIFT: Final = np.uint64(TIME_INCREMENT_SHIFT)
_BELOW_INCREMENT_MASK: Final = np.uint64((1 << TIME_INCREMENT_SHIFT) - 1)
_ONE: Final = np.uint64(1)
_STEP_BYTE: Final = 4
"""The offset of the `Step` in the bytes of a run."""
_READ_ONLY_WORDS: Final = types.Array(types.uint64, 2, "C", readonly=True)
_RUN: Final = struct.Struct("<IBBHHHHHQ")
"""The binary layout of a run, which encodes consecutive two-phase commit steps with equal fields.

The fields are the step count, step, zero, coordinator, both groups, reason, time increment and first time.
"""
_STEPS_WITH_DECISION_TIME: Final = frozenset((Step.COMMIT, Step.HOLD))
_CARRIES_DECISION_TIME: Final = np.isin(np.arange(256), sorted(_STEPS_WITH_DECISION_TIME))
"""Indexed by two-phase commit `Step`: whether it carries the time of the coordinator's decision."""


def is_canonical(payload: bytes) -> bool:
    """Return whether `encode_steps` would produce this valid payload of ordinary steps, so that a block may repeat it.

    That requires that all unused bytes are zero, and that no adjacent runs could merge.
    """
    version, zero, count, row_count, amount_count = PAYLOAD_HEADER.unpack_from(payload)
    if zero or not count:
        return False
    if version not in COMPACT_VERSIONS:
        return not row_count % 2 or payload.endswith(bytes(4), 0, len(payload) - amount_count * STEP_AMOUNT.itemsize)
    if count == 1:  # The usual case needs no array.
        length, _, unused_field, *_, time_increment, _ = _RUN.unpack_from(payload, PAYLOAD_HEADER.size)
        return bool(not unused_field and length > time_increment == (version == TIME_INCREMENT_VERSION))
    # `read_runs` would hide a nonzero value in the field that version 2 reserves, so the runs are read as they are.
    return _are_canonical_runs(
        read_words(payload, RUN_WORDS, count, PAYLOAD_HEADER.size), version == TIME_INCREMENT_VERSION
    )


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


@cached_jit(types.boolean(_READ_ONLY_WORDS, types.boolean))
def _are_canonical_runs(runs: Words, needs_increments: bool) -> bool:
    """Return whether `encode_steps` would produce these runs, in a format version with or without increments."""
    has_increments = False
    for index in range(len(runs)):
        length, increment_ns = runs[index, 0] & LOW_32_MASK, runs[index, 1] >> _INCREMENT_SHIFT
        if runs[index, 0] & _RESERVED_BYTE_MASK or increment_ns > np.uint64(length > _ONE):
            return False
        has_increments |= increment_ns == _ONE
        if index + 1 < len(runs):
            differences = (runs[index + 1, 0] ^ runs[index, 0]) >> SHIFT_32
            differences |= (runs[index + 1, 1] ^ runs[index, 1]) & _BELOW_INCREMENT_MASK
            gap_ns = runs[index + 1, 2] - runs[index, 2]
            if not differences and (gap_ns <= _ONE if length == _ONE else gap_ns == increment_ns * length):
                return False
    return has_increments == needs_increments
