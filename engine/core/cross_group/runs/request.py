"""Encodes, decodes and validates runs and settlements, in requests to a group and in its log records.

The payload is version 4 of `engine.core.cross_group.step_record`. It is little-endian, and travels next to the rows::

    header       16 bytes: version u16, zero u16, runs u32, rows u32, settlements u32
    runs         24 bytes each, as in version 3, in the order of the rows. The step is RESERVE or DECIDE.
    settlements  32 bytes each: first position u64, time of the first RESERVE row u64, first decision time u64,
                 transfers u32, coordinator u32

Within a settlement, the position and both times grow by one from each transfer to the next.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.bounds import GROUPS_MAX
from engine.core.compiler.jit import entry, helper
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.runs.jit import READ_ONLY_WORDS_TYPE
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    RUNS_VERSION,
    Sides,
    StepsDecodeError,
    read_words,
)
from engine.core.formats.records import LAST_WORD, RECORD_BYTES, RECORD_WORDS, Flag, Kind, Words
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK, LOW_32_MASK, SHIFT_16, SHIFT_32, SHIFT_48
from engine.core.kernel.arrays import U64_NUMBER
from engine.core.kernel.constants import STEP_DECIDE, STEP_RESERVE
from engine.core.kernel.u128 import I64, U64, ZERO

SETTLEMENT_WORDS: Final = 4
SETTLED_ROWS_MAX: Final = 1 << 14
"""The maximum number of transfers that one request or log record settles, which bounds the size of a journal block."""

# Word offsets in a settlement.
SETTLEMENT_POSITION: Final = 0
SETTLEMENT_PREPARED_NS: Final = 1
SETTLEMENT_DECIDED_NS: Final = 2
SETTLEMENT_COUNT: Final = 3
"""The word of a settlement that holds the number of transfers, and the coordinator in its upper half."""
RUN_TIME: Final = 2
"""The word of a run that holds the abort deadline of a RESERVE run, or the latest prepare time of a DECIDE run."""

NO_ROWS: Final[Words] = np.empty((0, RECORD_WORDS), np.uint64)
NO_RUNS: Final[Words] = np.empty((0, RUN_WORDS), np.uint64)
NO_SETTLEMENTS: Final[Words] = np.empty((0, SETTLEMENT_WORDS), np.uint64)

_STEP_OFFSET: Final = 4
"""The offset of the `Step` in the bytes of a run."""
_DECIDE: Final = int(Step.DECIDE)
_GROUPS: Final = np.uint64(GROUPS_MAX)
_TIME_LIMIT: Final = np.uint64(1 << 63)
_KIND_AND_SPECIAL_FLAGS: Final = np.uint64(
    0xFF << 16 | (Flag.LINKED | Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << 24
)
_PLAIN_POST: Final = np.uint64(Kind.POST << 16)


class RunRequest(NamedTuple):
    """The runs and settlements that one group is asked to apply."""

    rows: Words
    """The `n` plain posts of all runs, as their callers sent them, shape (n, 16)."""
    runs: Words
    """The headers of the `r` runs, shape (r, 3)."""
    settlements: Words = NO_SETTLEMENTS
    """The `s` ranges of the group's journal to commit, shape (s, 4)."""

    @property
    def settled_count(self) -> int:
        """The number of transfers that the settlements cover."""
        return sum(memoryview(self.settlements.tobytes()).cast("I")[2 * SETTLEMENT_COUNT :: 2 * SETTLEMENT_WORDS])

    @property
    def encoded_bytes(self) -> int:
        """The space that the rows, runs and settlements take in a log record."""
        return len(self.rows) * RECORD_BYTES + self.runs.nbytes + self.settlements.nbytes

    @property
    def step_kinds(self) -> frozenset[int]:
        """The `Step` values of the runs, and COMMIT if there are settlements."""
        kinds = self.runs.tobytes()[_STEP_OFFSET :: 8 * RUN_WORDS]
        return frozenset((*kinds, Step.COMMIT) if len(self.settlements) else kinds)

    @property
    def sides(self) -> Sides:
        """The debit group and credit group of each of the `n` rows, shape (n, 2)."""
        groups = np.ascontiguousarray(self.runs).view(np.uint16)[:, 4:6]
        return np.repeat(groups, (self.runs[:, 0] & LOW_32_MASK).astype(np.int64), axis=0)

    def select_rows(self, is_kept: npt.NDArray[np.bool_]) -> RunRequest:
        """Return the request with all settlements, but only with the transfers that the mask selects."""
        run_numbers = np.arange(len(self.runs)).repeat((self.runs[:, 0] & LOW_32_MASK).astype(np.int64))
        kept_runs, counts = np.unique(run_numbers[is_kept], return_counts=True)
        runs = self.runs[kept_runs]
        runs[:, 0] = runs[:, 0] & ~LOW_32_MASK | counts.astype(np.uint64)
        return RunRequest(self.rows[is_kept], runs, self.settlements)

    def list_remote_times(self) -> list[int]:
        """Return the other groups' timestamps in this request, which the time of its log record must not precede."""
        # A request has so few runs that array operations would take longer than these loops.
        times_ns = [run[RUN_TIME] for run in self.runs.tolist() if run[0] >> 32 & 0xFF == _DECIDE]
        for settlement in self.settlements.tolist():
            times_ns.append(settlement[SETTLEMENT_DECIDED_NS] + (settlement[SETTLEMENT_COUNT] & 0xFFFF_FFFF) - 1)
        return times_ns


def are_reserve_runs(payload: bytes, row_count: int) -> bool:
    """Return whether the run payload of a journal block describes all of its `row_count` rows as RESERVE rows."""
    _, _, run_count, described_count, _ = PAYLOAD_HEADER.unpack_from(payload)
    steps = payload[PAYLOAD_HEADER.size + _STEP_OFFSET :: 8 * RUN_WORDS][:run_count]
    return bool(described_count == row_count and steps.count(Step.RESERVE) == run_count)


def encode_runs(runs: Words, row_count: int, settlements: Words = NO_SETTLEMENTS) -> bytes:
    """Encode the payload for runs of `row_count` transfers in total, and for settlements."""
    header = PAYLOAD_HEADER.pack(RUNS_VERSION, 0, len(runs), row_count, len(settlements))
    return b"".join((header, runs.tobytes(), settlements.tobytes()))


def encode_requests(requests: Sequence[RunRequest]) -> bytes:
    """Encode the payload of several requests to one group, whose rows follow one another."""
    runs, settlements, row_count = bytearray(), bytearray(), 0
    for request in requests:
        runs += request.runs.tobytes()
        settlements += request.settlements.tobytes()
        row_count += len(request.rows)
    counts = len(runs) // (8 * RUN_WORDS), row_count, len(settlements) // (8 * SETTLEMENT_WORDS)
    return PAYLOAD_HEADER.pack(RUNS_VERSION, 0, *counts) + runs + settlements


def decode_runs(rows: Words, payload: bytes | memoryview) -> RunRequest:
    """Decode a payload into array views. Only its length is checked. Raises `StepsDecodeError`."""
    if len(payload) < PAYLOAD_HEADER.size:
        raise StepsDecodeError(
            f"a cross-group batch is truncated: its {len(payload)} bytes are shorter than its header of "
            f"{PAYLOAD_HEADER.size} bytes"
        )
    _, _, run_count, row_count, settlement_count = PAYLOAD_HEADER.unpack_from(payload)
    settlements_offset = PAYLOAD_HEADER.size + 8 * RUN_WORDS * run_count
    if row_count != len(rows) or len(payload) != settlements_offset + 8 * SETTLEMENT_WORDS * settlement_count:
        raise StepsDecodeError(
            f"a cross-group batch has the wrong size: its header announces {row_count} transfers in {run_count} "
            f"ranges, and {settlement_count} settlements; got {len(payload)} bytes and {len(rows)} transfers"
        )
    return RunRequest(
        rows,
        read_words(payload, RUN_WORDS, run_count, PAYLOAD_HEADER.size) if run_count else NO_RUNS,
        read_words(payload, SETTLEMENT_WORDS, settlement_count, settlements_offset)
        if settlement_count
        else NO_SETTLEMENTS,
    )


# ---- Validation ----


def require_valid_runs(request: RunRequest, group: int) -> int:
    """Check that `group` can apply a request, and return the number of transfers that it settles.

    The fields of the transfers are left to `engine.core.checks.validation`. Raises `StepsDecodeError`.
    """
    if not are_valid_runs(request.rows, request.runs, group):
        raise StepsDecodeError(
            f"a cross-group batch may contain only plain posts that debit or credit an account of group {group}"
        )
    settled_count = count_settled(request.settlements, group) if len(request.settlements) else 0
    if not 0 <= settled_count <= SETTLED_ROWS_MAX:
        raise StepsDecodeError(
            f"the settlements in a cross-group batch must name another group, valid times and 1 to {SETTLED_ROWS_MAX} "
            "transfers in total"
        )
    return int(settled_count)


def mask_plain_posts(rows: Words) -> npt.NDArray[np.bool_]:
    """Apply `is_plain_post` to each of `rows`, shape (n, 16)."""
    is_plain: npt.NDArray[np.bool_] = rows[:, LAST_WORD] & _KIND_AND_SPECIAL_FLAGS == _PLAIN_POST
    return is_plain


@helper
def is_plain_post(last_word: U64) -> bool:
    """Return whether a transfer is an unlinked POST of a fixed amount, given the last word of its row."""
    return bool(last_word & _KIND_AND_SPECIAL_FLAGS == _PLAIN_POST)


@helper
def build_run_words(step: U64, debit_group: U64, credit_group: U64) -> tuple[U64, U64]:
    """Return the first two words of a run between two groups, without its number of transfers."""
    return (step << SHIFT_32) | (credit_group << SHIFT_48), debit_group | (credit_group << SHIFT_16)


@helper
def read_run(runs: Words, run_index: I64) -> tuple[I64, U64, U64, U64]:
    """Return a run's number of transfers, step, debit group and credit group."""
    first_word, second_word = runs[run_index, 0], runs[run_index, 1]
    step = (first_word >> SHIFT_32) & BYTE_MASK
    return np.int64(first_word & LOW_32_MASK), step, second_word & LOW_16_MASK, (second_word >> SHIFT_16) & LOW_16_MASK


@helper
def read_settlement(settlements: Words, index: I64) -> tuple[I64, U64]:
    """Return a settlement's number of transfers and its coordinator."""
    word = settlements[index, SETTLEMENT_COUNT]
    return np.int64(word & LOW_32_MASK), word >> SHIFT_32


@entry((READ_ONLY_WORDS_TYPE, READ_ONLY_WORDS_TYPE, U64_NUMBER))
def are_valid_runs(rows: Words, runs: Words, group: U64) -> bool:
    """Return whether runs cover exactly `rows`, which are plain posts that `group` can reserve or decide."""
    row_count = np.int64(0)
    for run_index in range(np.int64(len(runs))):
        count, step, debit_group, credit_group = read_run(runs, run_index)
        first_word, second_word = build_run_words(step, debit_group, credit_group)
        has_unused_bits = runs[run_index, 0] != first_word | np.uint64(count) or runs[run_index, 1] != second_word
        has_role = (step == STEP_RESERVE and debit_group == group) or (step == STEP_DECIDE and credit_group == group)
        has_two_groups = debit_group != credit_group and max(debit_group, credit_group) < _GROUPS
        if count == 0 or has_unused_bits or not has_role or not has_two_groups:
            return False
        row_count += count
    are_plain = True
    for row_index in range(len(rows)):
        are_plain &= is_plain_post(rows[row_index, LAST_WORD])
    return bool(are_plain and row_count == len(rows))


@entry((READ_ONLY_WORDS_TYPE, U64_NUMBER))
def count_settled(settlements: Words, group: U64) -> I64:
    """Return the number of transfers that the settlements cover, or -1 if one of them is invalid."""
    settled_count = np.int64(0)
    for index in range(np.int64(len(settlements))):
        count, coordinator = read_settlement(settlements, index)
        numbers = settlements[index, 0] | settlements[index, 1] | settlements[index, 2]
        is_in_range = numbers < _TIME_LIMIT and settlements[index, SETTLEMENT_DECIDED_NS] != ZERO
        if count == 0 or coordinator == group or coordinator >= _GROUPS or not is_in_range:
            return np.int64(-1)
        settled_count += count
    return settled_count
