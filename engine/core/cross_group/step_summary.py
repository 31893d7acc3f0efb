"""What the payload of a record says of batched steps without a look at each of them
(`engine.core.cross_group.step_record`).

A record of thousands of batched steps has a few runs, mostly one. What is asked of all of them (which steps there are,
which groups run them, whether the journal may keep the payload as it is) is answered from the runs.
"""

import struct
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    COUNTING_VERSION,
    PAYLOAD_HEADER,
    Sides,
    StepRecord,
    StepsDamaged,
    decode_steps,
    runs_of,
)
from engine.core.kernel.step_payload import APART_SHIFT, RUN_WORDS
from engine.core.records import Words

_STEPS_MASK: Final = np.uint64(0xFFFF_FFFF)
_BYTE: Final = np.uint64(0xFF)
_ZERO_OF_FIRST: Final = np.uint64(0xFF << 40)
_SHIFT_32: Final = np.uint64(32)
_APART: Final = np.uint64(APART_SHIFT)
_BELOW_APART: Final = np.uint64((1 << APART_SHIFT) - 1)
_ONE: Final = np.uint64(1)
_RUN: Final = struct.Struct("<IBBHHHHHQ")
"""A run: its steps, their sort, zero, coordinator, both groups, reason, how far apart their times are, the first."""
_ONE_KIND: Final = tuple(frozenset((kind,)) for kind in range(256))
_COMPACT: Final = (COMPACT_VERSION, COUNTING_VERSION)
_TELLS: Final = np.zeros(256, np.bool_)
_TELLS[[Step.COMMIT, Step.HOLD]] = True
"""Steps that tell a group when its chain was decided."""


class Outline(NamedTuple):
    """What is told of all steps of a record at once."""

    kinds: frozenset[int]
    """The steps that occur."""
    payload: bytes
    """The record's own payload, if that has batched steps alone, which move what their rows ask for, and is just what
    `encode_steps` would make of them; else b""."""


def outline_of(record: StepRecord, payload: bytes) -> Outline:
    """Return the outline of a record that was decoded from `payload`."""
    if len(payload) >= PAYLOAD_HEADER.size:
        version, zero, count, _, amounts = PAYLOAD_HEADER.unpack_from(payload)
        if count == 1 and version in _COMPACT:  # as nearly always: no array is needed
            length, kind, free, *_, apart, _ = _RUN.unpack_from(payload, PAYLOAD_HEADER.size)
            is_as_encoded = not (zero or free or amounts) and apart == (version == COUNTING_VERSION) and length > apart
            return Outline(_ONE_KIND[kind], payload if is_as_encoded else b"")
    runs = _runs_of(payload)
    if runs is None:
        return Outline(frozenset(np.unique(record.steps["step"]).tolist()), b"")
    kinds = frozenset(((runs[:, 0] >> _SHIFT_32) & _BYTE).tolist())
    return Outline(kinds, payload if not len(record.amounts) and _is_as_encoded(payload, runs) else b"")


def sides_of_payload(rows: Words, payload: bytes) -> Sides:
    """Return the sides of the rows, shape (n, 16), of a payload, shape (n, 2); raise `StepsDamaged` if they do not
    fit."""
    runs = _runs_of(payload)
    if runs is None:
        return np.array(decode_steps(rows, payload).sides)
    lengths = (runs[:, 0] & _STEPS_MASK).astype(np.int64)
    if int(lengths.sum()) != len(rows):
        raise StepsDamaged(f"the runs of batched steps do not have one step for each of {len(rows)} rows")
    return np.repeat(runs.view(np.uint16).reshape(-1, 4 * RUN_WORDS)[:, 4:6], lengths, axis=0)


def decided_times(rows: Words, payload: bytes) -> npt.NDArray[np.uint64] | None:
    """Return when the chain of each row, shape (n, 16), of a payload was decided, as a COMMIT or HOLD was told, shape
    (n,), 0 where it was not; None if none was. Raise `StepsDamaged` if they do not fit."""
    runs = _runs_of(payload)
    if runs is None:
        steps = decode_steps(rows, payload).steps
        if not _TELLS[steps["step"]].any():
            return None
        of_steps: npt.NDArray[np.uint64] = np.where(_TELLS[steps["step"]], steps["time"], np.uint64(0))
        return np.repeat(of_steps, steps["rows"])
    tells = _TELLS[((runs[:, 0] >> _SHIFT_32) & _BYTE).astype(np.int64)]
    if not tells.any():
        return None
    lengths = (runs[:, 0] & _STEPS_MASK).astype(np.int64)
    if int(lengths.sum()) != len(rows):
        raise StepsDamaged(f"the runs of batched steps do not have one step for each of {len(rows)} rows")
    later = np.arange(len(rows)) - np.repeat(np.cumsum(lengths) - lengths, lengths)
    times: npt.NDArray[np.uint64] = np.repeat(np.where(tells, runs[:, 2], np.uint64(0)), lengths)
    times += later.astype(np.uint64) * np.repeat(np.where(tells, runs[:, 1] >> _APART, np.uint64(0)), lengths)
    return times


def _runs_of(payload: bytes) -> Words | None:
    """Return the runs, shape (r, 3); None of a payload of version 1."""
    if len(payload) < PAYLOAD_HEADER.size:
        return None
    version, _, runs, _, _ = PAYLOAD_HEADER.unpack_from(payload)
    if version not in _COMPACT or len(payload) < PAYLOAD_HEADER.size + 8 * RUN_WORDS * runs:
        return None
    return runs_of(payload, runs)


def _is_as_encoded(payload: bytes, runs: Words) -> bool:
    """Whether what must be zero is, and no run could be one with the run before."""
    version, zero, *_ = PAYLOAD_HEADER.unpack_from(payload)
    apart, length = runs[:, 1] >> _APART, runs[:, 0] & _STEPS_MASK
    counts = bool(apart.any())
    if zero or (runs[:, 0] & _ZERO_OF_FIRST).any() or counts != (version == COUNTING_VERSION):
        return False
    if (apart > np.where(length > _ONE, _ONE, np.uint64(0))).any() or _says_apart(payload, runs):
        return False
    differs = (runs[1:, 0] ^ runs[:-1, 0]) >> _SHIFT_32 | (runs[1:, 1] ^ runs[:-1, 1]) & _BELOW_APART
    after = runs[1:, 2] - runs[:-1, 2]
    goes_on = np.where(length[:-1] == _ONE, after <= _ONE, after == apart[:-1] * length[:-1])
    return bool((differs.astype(np.bool_) | ~goes_on).all())


def _says_apart(payload: bytes, runs: Words) -> bool:
    """Whether a payload of version 2 has something where version 3 says how far apart its times are."""
    return PAYLOAD_HEADER.unpack_from(payload)[0] == COMPACT_VERSION and runs.tobytes() != bytes(
        payload[PAYLOAD_HEADER.size : PAYLOAD_HEADER.size + runs.nbytes]
    )
