"""Decodes the two-phase commit steps of many consecutive journal blocks into one `StepRecord`.

The number of array operations does not depend on the number of blocks. `engine.core.cross_group.step_record` defines
the payloads.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.kernel.step_payload import RUN_WORDS, TIME_INCREMENT_SHIFT, decode_step_runs
from engine.core.cross_group.step_record import (
    COMPACT_VERSION,
    PAYLOAD_HEADER,
    RUNS_VERSION,
    STEP,
    STEP_AMOUNT,
    STEPS_VERSION,
    StepRecord,
    StepsDecodeError,
    are_ascending_rows,
    check_row_ranges,
    decode_steps,
    step_words,
)
from engine.core.formats.records import Words

Indexes = npt.NDArray[np.int64]

_HEADER_WORDS: Final = PAYLOAD_HEADER.size // 8
_STEP_WORDS: Final = STEP.itemsize // 8
_AMOUNT_WORDS: Final = STEP_AMOUNT.itemsize // 8
_DIGEST_WORDS: Final = 2


def expand_ranges(starts: Indexes, counts: Indexes, stride: int = 1) -> Indexes:
    """Return `counts[i]` numbers from each `starts[i]` on, `stride` apart, as one array."""
    firsts = (starts - stride * (counts.cumsum() - counts)).repeat(counts)
    return firsts + np.arange(0, stride * len(firsts), stride)


def decode_joined_steps(rows: Words, payloads: Sequence[bytes], row_ends: Indexes) -> StepRecord:
    """Decode STEPS payloads, each of which describes the last `rows` before its entry in `row_ends`.

    Every other row gets a step of its own, of kind NONE and with sides of 0. The steps therefore cover all rows. Raises
    `StepsDecodeError`.
    """
    sizes = np.fromiter(map(len, payloads), np.int64, len(payloads))
    _require(not ((sizes < PAYLOAD_HEADER.size) | (sizes % 8 != 0)).any())
    if len(payloads) == 1 and PAYLOAD_HEADER.unpack_from(payloads[0])[3] == len(rows):
        return decode_steps(rows, payloads[0])
    sections = _PayloadSections(payloads, sizes // 8, row_ends)
    # Until the last line, each step is stored at the index of its first row.
    record = StepRecord(rows, np.zeros(len(rows), STEP), np.zeros((len(rows), 2), np.uint16), sections.read_amounts())
    record.steps["rows"] = 1
    sections.copy_listed_steps(record)
    sections.copy_runs(record)
    record.steps["first_row"] = np.arange(len(rows))
    steps = np.frombuffer(step_words(record.steps).compress(record.steps["rows"] != 0, 0), STEP)
    _require(check_row_ranges(steps["first_row"], steps["rows"], len(rows))[0])
    _require(are_ascending_rows(record.amounts["row"], len(rows)))
    return record._replace(steps=steps)


class _PayloadSections:
    """Locates the sections of concatenated payloads. All offsets and sizes count 64-bit words."""

    def __init__(self, payloads: Sequence[bytes], sizes: Indexes, row_ends: Indexes) -> None:
        self._words, ends = np.frombuffer(b"".join(payloads), np.uint64), sizes.cumsum()
        headers = self._gather(ends - sizes, np.ones_like(sizes), _HEADER_WORDS).view(np.uint32).astype(np.int64)
        self._versions, self._entry_counts, self._row_counts, self._amount_counts = headers.T
        self._first_rows, self._is_listed = row_ends - self._row_counts, self._versions == STEPS_VERSION
        self._entry_offsets = ends - sizes + _HEADER_WORDS
        self._entry_ends = self._entry_offsets + self._entry_counts * np.where(self._is_listed, _STEP_WORDS, RUN_WORDS)
        self._digest_counts = self._row_counts * (~self._is_listed & (self._versions != RUNS_VERSION))
        side_words = (self._row_counts + 1) // 2 * self._is_listed
        self._amount_offsets = self._entry_ends + side_words + _DIGEST_WORDS * self._digest_counts
        if (is_unknown := (self._versions < STEPS_VERSION) | (self._versions > RUNS_VERSION)).any():
            raise StepsDecodeError(
                f"cross-group records of format {self._versions[is_unknown][0]} are unknown to this engine: upgrade "
                "this server"
            )
        _require((self._amount_offsets + _AMOUNT_WORDS * self._amount_counts == ends).all())
        _require((self._first_rows >= np.concatenate(([0], row_ends[:-1]))).all())

    def read_amounts(self) -> npt.NDArray[np.void]:
        """Return the `STEP_AMOUNT` entries of all payloads, with indexes into the joined rows."""
        amounts = np.frombuffer(self._gather(self._amount_offsets, self._amount_counts, _AMOUNT_WORDS), STEP_AMOUNT)
        amounts["row"] = self._join_indexes(amounts["row"], self._amount_counts)
        return amounts

    def copy_listed_steps(self, record: StepRecord) -> None:
        """Copy the steps and sides of the payloads of version 1."""
        step_counts, row_counts = self._entry_counts * self._is_listed, self._row_counts * self._is_listed
        indexes = expand_ranges(self._first_rows, row_counts)
        steps = self._gather(self._entry_offsets, step_counts, _STEP_WORDS)
        record.steps["rows"][indexes] = 0
        step_words(record.steps)[self._join_indexes(np.frombuffer(steps, STEP)["first_row"], step_counts)] = steps
        pairs = self._words.view(np.uint16).reshape(-1, 2)
        record.sides[indexes] = pairs.take(expand_ranges(2 * self._entry_ends, row_counts), 0)

    def copy_runs(self, record: StepRecord) -> None:
        """Expand the runs of the payloads of all later versions into steps and sides."""
        run_counts, row_counts = self._entry_counts * ~self._is_listed, self._row_counts * ~self._is_listed
        indexes = expand_ranges(self._first_rows, row_counts)
        runs = self._gather(self._entry_offsets, run_counts, RUN_WORDS)
        runs[(self._versions == COMPACT_VERSION).repeat(run_counts), 1] &= np.uint64((1 << TIME_INCREMENT_SHIFT) - 1)
        digests = np.zeros((len(indexes), _DIGEST_WORDS), np.uint64)
        has_digest = (self._digest_counts != 0).repeat(row_counts)
        digests[has_digest] = self._gather(self._entry_ends, self._digest_counts, _DIGEST_WORDS)
        steps, sides = np.empty((len(indexes), _STEP_WORDS), np.uint64), np.empty((len(indexes), 2), np.uint16)
        _require(decode_step_runs(runs, record.rows.take(indexes, 0), digests, steps, sides))
        step_words(record.steps)[indexes], record.sides[indexes] = steps, sides

    def _gather(self, offsets: Indexes, counts: Indexes, width: int) -> Words:
        return self._words[expand_ranges(offsets, counts * width)].reshape(-1, width)

    def _join_indexes(self, row_indexes: npt.NDArray[np.uint32], counts: Indexes) -> Indexes:
        """Convert row indexes, of which payload i has `counts[i]`, to indexes into the joined rows."""
        _require((row_indexes < self._row_counts.repeat(counts)).all())
        return np.asarray(self._first_rows.repeat(counts) + row_indexes, np.int64)


def _require(condition: bool | np.bool_) -> None:
    if not condition:
        raise StepsDecodeError("a cross-group record is malformed: its two-phase commit commands do not match its rows")
