"""Encodes and decodes the payload of a STEPS log record, which holds protocol steps for many transactions.

The rows are stored in the log record itself, or sent next to the payload between groups. They are the legs as the
caller sent them, without timestamp and outcome. The payload says what to do with them. It is little-endian. Format
version 1::

    header   16 bytes: version u16, zero u16, steps u32, rows u32, amounts u32
    steps    64 bytes each, `STEP`, in the order in which they are applied; their rows are contiguous
    sides    4 bytes per row: group of the debit account u16, group of the credit account u16
    padding  zeros up to a multiple of 8
    amounts  40 bytes each, `STEP_AMOUNT`, in ascending row order. Present only for rows whose amount differs from
             the request, that return part of a reservation, or that are resolved legs.

Format version 2 holds only *batched* steps, each of which has the single row of a one-leg transaction. Consecutive
steps with equal fields are stored once, as a *run*::

    header   16 bytes: version u16, zero u16, runs u32, rows u32, amounts u32
    runs     24 bytes each: steps u32, step u8, zero u8, coordinator u16, debit group u16, credit group u16,
             reason u16, zero u16, time u64. The fields are those of `STEP`, and runs are in the order of the rows.
    digests  16 bytes per row
    amounts  as in version 1

Format version 3 uses a run's last zero u16 as the time increment between its steps, which is 0 or 1 ns. One run can
then describe all decisions of one log record, although each transfer has its own timestamp. Version 3 is written only
if a run needs it.

Format version 4 is version 3 without digests and amounts. It holds only plain posts (`engine.core.cross_group.runs`),
whose digests can be computed from their rows. In a request or a log record it may also hold settlements, and is then
read by `engine.core.cross_group.runs.request`. In a journal block it never does, because each settled transfer has a
COMMIT row there.

Leaders log ordinary steps in version 2 or 3 whenever they can. A journal block uses the version of its log record, so
that all replicas write the same bytes. Ordinary steps travel between groups as version 1.

RESERVE, DECIDE, ABORT and ASK carry all legs. COMMIT, HOLD and RELEASE carry only the legs that the receiving group
books or whose originals it has locked, and EXPIRE carries only the leg whose reservation expired. The rows of these
four steps include the leg's index, because some legs may be absent.

A journal block has the same payload format. It lists only the steps that changed something, with the amounts that the
group prepared, decided or was sent. It keeps the entries of resolved legs even for a refusal, because they are part of
the plan. It also keeps the bounds of the variable legs that a coordinator refused, because `verify` needs them.
"""

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt
from numba import types

from engine.core.compiler.jit import cached_jit, entry
from engine.core.cross_group.kernel.step_payload import (
    RUN_WORDS,
    TIME_INCREMENT_SHIFT,
    decode_step_runs,
    encode_step_runs,
)
from engine.core.cross_group.plan import ResolvedLeg
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, Step, StepCommand, TransactionState
from engine.core.formats.records import (
    AMOUNT,
    ID,
    LAST_WORD,
    RECORD_BYTES,
    RECORD_WORDS,
    VARIABLE_FLAGS,
    Words,
    as_words,
    extract_flags,
    extract_outcomes,
)
from engine.core.formats.words import LOW_32_MASK, LOW_64_BITS, SHIFT_32
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX

STEPS_VERSION: Final = 1
COMPACT_VERSION: Final = 2
TIME_INCREMENT_VERSION: Final = 3
RUNS_VERSION: Final = 4
COMPACT_VERSIONS: Final = (COMPACT_VERSION, TIME_INCREMENT_VERSION, RUNS_VERSION)

STEP: Final = np.dtype(
    [
        ("chain_id", "V16"),
        ("digest", "V16"),
        ("time", "<u8"),
        ("first_row", "<u4"),
        ("rows", "<u2"),
        ("decider", "<u2"),
        ("reason", "<u2"),
        ("leg", "<u2"),
        ("legs", "<u2"),
        ("step", "u1"),
        ("zero", "u1"),
        ("attempt", "<u8"),
    ]
)
"""The dtype of one 64-byte two-phase commit step.

`step` is a `Step`, and `legs` is the leg count of the whole transaction. `leg` is the failed leg of an ABORT or the
expired leg of an EXPIRE.

`time` is in nanoseconds and depends on the step (see `step_time_ns`):

- RESERVE: the time after which this group's recovery worker may abort, or 0 for never.
- DECIDE: the latest time at which a participant prepared. The coordinator's record is not stamped earlier, unless that
  time is too far in the future.
- COMMIT and HOLD: the time of the decision, or 0 from older routers. Every group books the first leg at that time and
  each later leg one nanosecond after the previous leg. Reservation timeouts start at that time.

`attempt` holds `StepCommand.attempt_ns` (`engine.core.cross_group.withdrawal`), or 1 for a probe
(`engine.core.cross_group.excerpts`). A RESERVE's time is even, and its lowest bit makes the step tentative. Before log
record 22, any nonzero value makes a RESERVE tentative.

`reason` is the refusal of an ABORT. A nonzero `reason` on RESERVE or DECIDE marks a *measured* step: a balancing
transfer whose amount a router of an earlier release determined from all buckets of a split account. The bucket must
cover that amount plus the other buckets' debts, which are sent in the `given_back` fields, and otherwise reports
`reason`.
"""

STEP_AMOUNT: Final = np.dtype(
    [
        ("row", "<u4"),
        ("original_coordinator", "<u4"),
        ("amount_low", "<u8"),
        ("amount_high", "<u8"),
        ("given_back_low", "<u8"),
        ("given_back_high", "<u8"),
    ]
)
"""The dtype of a 40-byte entry with the amount that a transfer moves and the amount that it returns from a reservation.

`row` is the transfer's index in the log record. In responses, it is the index of the leg.
`original_coordinator` is 1 plus `ResolvedLeg.coordinator` for a resolved leg. It is 0 otherwise, and in responses.
"""

Sides = npt.NDArray[np.uint16]
"""The debit group and credit group of each of `n` transfers, shape (n, 2)."""

PAYLOAD_HEADER: Final = struct.Struct("<HHIII")
AMOUNT_LAYOUT: Final = struct.Struct("<IIQQQQ")
_STEP_LAYOUT: Final = struct.Struct("<16s16sQIHHHHHBxQ")
_RESERVE, _DECIDE, _APPLYING_STEPS = Step.RESERVE, Step.DECIDE, (Step.COMMIT, Step.HOLD)
_INCREMENT_SHIFT: Final = np.uint64(TIME_INCREMENT_SHIFT)
_CLEAR_INCREMENT_MASK: Final = np.array([~0, (1 << TIME_INCREMENT_SHIFT) - 1, ~0], np.int64).view(np.uint64)
_STEP_WORDS: Final = np.dtype((np.uint64, STEP.itemsize // 8))
_RESERVED_BYTE_MASK: Final = np.uint64(0xFF << 40)
_BELOW_INCREMENT_MASK: Final = np.uint64((1 << TIME_INCREMENT_SHIFT) - 1)
_ONE: Final = np.uint64(1)
_RUN: Final = struct.Struct("<IBBHHHHHQ")
"""The binary layout of a run, which encodes consecutive two-phase commit steps with equal fields.

The fields are the step count, step, zero, coordinator, both groups, reason, time increment and first time.
"""
U32_COLUMN: Final = types.Array(types.uint32, 1, "A", readonly=True, aligned=False)
U16_COLUMN: Final = types.Array(types.uint16, 1, "A", readonly=True, aligned=False)
"""The Numba types of one field of an array of steps or responses."""
_RUNS_VERSION_BYTES: Final = RUNS_VERSION.to_bytes(2, "little")
_LEG_OFFSET: Final = 126


class StepsDecodeError(ValueError):
    """Raised if encoded two-phase commit steps have an unknown format version or do not match their transfer rows."""


class StepRecord(NamedTuple):
    """Two-phase commit steps together with the transfers that they apply to, as arrays (views wherever possible)."""

    rows: Words
    """The `n` transfers that the two-phase commit steps apply to, as 128-byte rows of shape (n, 16)."""
    steps: npt.NDArray[np.void]
    """The `s` two-phase commit steps in the order in which they are applied, shape (s,), dtype `STEP`."""
    sides: Sides
    """The debit group and credit group of each of the `n` transfers, shape (n, 2)."""
    amounts: npt.NDArray[np.void]
    """One entry per transfer whose amount differs from the request or that returns reserved money.

    The entries are in ascending row order, with dtype `STEP_AMOUNT`.
    """
    compact: bool = False
    """Whether to use run-length encoding (format version 2 or 3) if every step is for a one-leg transaction."""
    stores_digests: bool = True
    """False for format version 4. Its steps are decoded with digests of zero, which `with_digests` fills in."""


def encode_steps(record: StepRecord) -> bytes:
    """Encode two-phase commit steps as the payload of a STEPS log record, which is everything except the
    transfer rows.
    """
    if record.compact and len(record.steps) == len(record.rows) > 0:
        payload = _encode_runs(record)
        if payload:
            return payload
    steps, rows, amounts = len(record.steps), len(record.sides), len(record.amounts)
    return b"".join(
        (
            PAYLOAD_HEADER.pack(STEPS_VERSION, 0, steps, rows, amounts),
            record.steps.tobytes(),
            record.sides.astype("<u2", copy=False).tobytes(),
            bytes(-4 * rows % 8),
            record.amounts.tobytes(),
        )
    )


def _encode_runs(record: StepRecord) -> bytes:
    """Run-length encode two-phase commit steps (version 2 or 3), or return b"" unless all are for one-leg
    transactions.
    """
    count = len(record.steps)
    runs, digests = np.empty((count, RUN_WORDS), np.uint64), np.empty((count, 2), np.uint64)
    run_count = encode_step_runs(*view_step_arrays(record), runs, digests)
    if run_count < 0:
        return b""
    if not record.stores_digests:
        return PAYLOAD_HEADER.pack(RUNS_VERSION, 0, run_count, count, 0) + runs[:run_count].tobytes()
    version = TIME_INCREMENT_VERSION if np.count_nonzero(runs[:run_count, 1] >> _INCREMENT_SHIFT) else COMPACT_VERSION
    header = PAYLOAD_HEADER.pack(version, 0, run_count, count, len(record.amounts))
    return b"".join((header, runs[:run_count].data, digests.data, record.amounts.tobytes()))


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


@cached_jit(types.boolean(types.Array(types.uint64, 2, "C", readonly=True), types.boolean))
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


def measured_step_mask(steps: npt.NDArray[np.void]) -> npt.NDArray[np.bool_]:
    """Return a mask of the RESERVE and DECIDE steps whose amount the router measured across a split account's buckets.

    `steps` is a one-dimensional array of dtype `STEP`, which describes such steps.
    """
    mask: npt.NDArray[np.bool_] = (steps["step"] <= Step.DECIDE) & (steps["reason"] != 0)
    return mask


def step_words(steps: npt.NDArray[np.void]) -> Words:
    """Return a view of `s` two-phase commit steps (dtype `STEP`) as eight 64-bit words each, shape (s, 8)."""
    return np.frombuffer(np.ascontiguousarray(steps), _STEP_WORDS)


def view_step_arrays(record: StepRecord) -> tuple[Words, Words, Sides]:
    """Return the steps, rows and sides of a record in the form that compiled functions take."""
    return step_words(record.steps), np.ascontiguousarray(record.rows), np.ascontiguousarray(record.sides)


def is_run_payload(payload: bytes | memoryview) -> bool:
    """Return whether the payload of a request or a STEPS log record holds runs instead of ordinary steps."""
    return payload[:2] == _RUNS_VERSION_BYTES


def decode_steps(rows: Words | bytes | memoryview, payload: bytes | memoryview) -> StepRecord:
    """Decode the payload of a STEPS log record into array views, which are read-only if the input is.

    Only the layout is checked, because the service validates each step before logging it. Raises `StepsDecodeError` if
    the payload is invalid or does not match the transfer rows.
    """
    row_array = rows if isinstance(rows, np.ndarray) else as_words(_require_complete_rows(rows))
    if len(payload) < PAYLOAD_HEADER.size:
        raise StepsDecodeError(
            f"a cross-group record is truncated: its {len(payload)} bytes are shorter than its header of "
            f"{PAYLOAD_HEADER.size} bytes"
        )
    version, _, steps, count, amounts = PAYLOAD_HEADER.unpack_from(payload)
    if version in COMPACT_VERSIONS:
        return _decode_runs(row_array, payload, steps, amounts)
    if version != STEPS_VERSION:
        raise StepsDecodeError(
            f"cross-group records of format {version} are unknown to this engine: upgrade this server"
        )
    sides_offset = PAYLOAD_HEADER.size + steps * STEP.itemsize
    amounts_offset = sides_offset + 4 * count + -4 * count % 8
    if count != len(row_array) or len(payload) != amounts_offset + amounts * STEP_AMOUNT.itemsize:
        raise StepsDecodeError(
            f"a cross-group record has the wrong size: its header announces {steps} two-phase commit commands and "
            f"{count} rows; got {len(payload)} bytes and {len(row_array)} rows"
        )
    record = StepRecord(
        row_array,
        np.frombuffer(payload, STEP, steps, PAYLOAD_HEADER.size),
        np.frombuffer(payload, "<u2", 2 * count, sides_offset).reshape(count, 2),
        np.frombuffer(payload, STEP_AMOUNT, amounts, amounts_offset),
    )
    _check_row_ranges(record)
    return record


def _decode_runs(rows: Words, payload: bytes | memoryview, runs: int, amounts: int) -> StepRecord:
    """Decode run-length encoded two-phase commit steps (version 2, 3 or 4).

    The steps and sides are new, writable arrays.
    """
    count, run_bytes = len(rows), 8 * RUN_WORDS * runs
    digests_offset, stores_digests = PAYLOAD_HEADER.size + run_bytes, payload[0] != RUNS_VERSION
    amounts_offset = digests_offset + 16 * count * stores_digests
    if (
        PAYLOAD_HEADER.unpack_from(payload)[3] != count
        or (amounts and not stores_digests)
        or len(payload) != amounts_offset + amounts * STEP_AMOUNT.itemsize
    ):
        raise StepsDecodeError(
            f"a cross-group record has the wrong size for its {runs} batches of transfers; got {len(payload)} bytes "
            f"and {count} rows"
        )
    steps, sides = np.empty((count, STEP.itemsize // 8), np.uint64), np.empty((count, 2), np.uint16)
    if not decode_step_runs(
        read_runs(payload, runs),
        np.ascontiguousarray(rows),
        read_words(payload, 2, count, digests_offset) if stores_digests else np.zeros((count, 2), np.uint64),
        steps,
        sides,
    ):
        raise StepsDecodeError(
            f"a cross-group record is malformed: it must have one two-phase commit command for each of its {count} "
            "transfers"
        )
    amount_entries = np.frombuffer(payload, STEP_AMOUNT, amounts, amounts_offset)
    record = StepRecord(rows, np.frombuffer(steps, STEP), sides, amount_entries, True, stores_digests)
    _check_amounts(record)
    return record


def read_runs(payload: bytes | memoryview, runs: int) -> Words:
    """Return the run-length encoded entries of a STEPS payload of version 2 or later, as three 64-bit words each."""
    run_words = read_words(payload, RUN_WORDS, runs, PAYLOAD_HEADER.size)
    # Python checks a few runs several times faster than NumPy, and most payloads have only a few.
    if payload[0] == COMPACT_VERSION and max(run_words[:, 1].tolist(), default=0) >> TIME_INCREMENT_SHIFT:
        run_words = run_words & _CLEAR_INCREMENT_MASK
    return run_words


def read_words(payload: bytes | memoryview, width: int, count: int, offset: int) -> Words:
    """Return `count` entries of `width` 64-bit words from a payload, as a view unless they are misaligned."""
    words = np.frombuffer(payload, np.uint64, width * count, offset).reshape(count, width)
    return words if words.flags.aligned else np.array(words)


def _require_complete_rows(rows: bytes | memoryview) -> bytes | memoryview:
    if len(rows) % RECORD_BYTES:
        raise StepsDecodeError(
            f"the rows of a cross-group record must be a multiple of {RECORD_BYTES} bytes; got {len(rows)} bytes"
        )
    return rows


def _check_row_ranges(record: StepRecord) -> None:
    are_contiguous, has_empty_range = check_row_ranges(
        record.steps["first_row"], record.steps["rows"], len(record.rows)
    )
    if not are_contiguous:
        raise StepsDecodeError(
            "a cross-group record is malformed: its two-phase commit commands must cover consecutive rows of transfers"
        )
    if has_empty_range:
        raise StepsDecodeError(
            "a cross-group record is malformed: one of its two-phase commit commands has no row with a transfer"
        )
    _check_amounts(record)


def _check_amounts(record: StepRecord) -> None:
    if len(record.amounts) and not are_ascending_rows(record.amounts["row"], len(record.rows)):
        raise StepsDecodeError("an amount in a cross-group record refers to a missing row, or is out of order")


@entry((U32_COLUMN, U16_COLUMN, types.int64))
def check_row_ranges(
    first_rows: npt.NDArray[np.uint32], counts: npt.NDArray[np.uint16], row_count: int
) -> tuple[bool, bool]:
    """Return whether the steps' ranges follow one another up to `row_count`, and whether one of them is empty."""
    end, are_contiguous, has_empty_range = 0, True, False
    for index in range(len(counts)):
        are_contiguous &= first_rows[index] == end
        has_empty_range |= counts[index] == 0
        end += counts[index]
    return are_contiguous and end == row_count, has_empty_range


@entry((U32_COLUMN, types.int64))
def are_ascending_rows(rows: npt.NDArray[np.uint32], row_count: int) -> bool:
    """Return whether row indexes ascend strictly and are below `row_count`."""
    are_valid = True
    for index in range(len(rows)):
        are_valid &= rows[index] < row_count and (index == 0 or rows[index - 1] < rows[index])
    return are_valid


def build_batched_steps(
    rows: Words,
    sides: Sides,
    digests: npt.NDArray[np.uint8],
    step: int | npt.NDArray[np.uint8],
    *,
    time_ns: int | npt.NDArray[np.uint64] = 0,
    reasons: int | npt.NDArray[np.uint16] = 0,
    amounts: Words | None = None,
    given_back: Words | None = None,
) -> StepRecord:
    """Build one two-phase commit step per transfer, as a one-leg transaction that its credit group coordinates.

    `rows` has shape (n, 16) and holds the transfers as callers sent them. `sides` has shape (n, 2). `digests` has shape
    (n, 16) and comes from `batched_digests`. `step`, `time_ns` and `reasons` are scalars or have shape (n,). `amounts`
    and `given_back` have shape (n, 2) and hold the prepared or decided values. No Python object is created per row.
    """
    steps = np.zeros(len(rows), STEP)
    steps["chain_id"] = np.ascontiguousarray(rows[:, ID : ID + 2]).view("V16").reshape(-1)
    steps["digest"] = np.ascontiguousarray(digests).view("V16").reshape(-1)
    steps["time"], steps["reason"], steps["step"] = time_ns, reasons, step
    steps["first_row"] = np.arange(len(rows))
    steps["rows"], steps["legs"] = 1, 1
    steps["decider"] = sides[:, 1]
    return StepRecord(rows, steps, sides, sparse_amounts(rows[:, AMOUNT : AMOUNT + 2], amounts, given_back))


def sparse_amounts(requested: Words, amounts: Words | None, given_back: Words | None = None) -> npt.NDArray[np.void]:
    """Return `STEP_AMOUNT` entries for the transfers whose amount differs from the request or that return reserved
    money.
    """
    if amounts is None and given_back is None:
        return np.empty(0, STEP_AMOUNT)
    moved_amounts = requested if amounts is None else amounts
    returned_amounts = np.zeros_like(moved_amounts) if given_back is None else given_back
    row_indexes = np.flatnonzero((moved_amounts != requested).any(axis=1) | returned_amounts.any(axis=1))
    entries = np.zeros(len(row_indexes), STEP_AMOUNT)
    entries["row"] = row_indexes
    entries["amount_low"], entries["amount_high"] = moved_amounts[row_indexes, 0], moved_amounts[row_indexes, 1]
    entries["given_back_low"], entries["given_back_high"] = (
        returned_amounts[row_indexes, 0],
        returned_amounts[row_indexes, 1],
    )
    return entries


def dense_amounts(requested: Words, amounts: npt.NDArray[np.void]) -> tuple[Words, Words]:
    """Expand sparse `STEP_AMOUNT` entries into every transfer's moved amount and amount returned from a reservation.

    Both results have shape (n, 2), with the low and high 64 bits of each amount.
    """
    moved_amounts, returned_amounts = (
        np.array(requested, np.uint64, order="C"),
        np.zeros((len(requested), 2), np.uint64),
    )
    if len(amounts):
        row_indexes = amounts["row"]
        moved_amounts[row_indexes, 0], moved_amounts[row_indexes, 1] = amounts["amount_low"], amounts["amount_high"]
        returned_amounts[row_indexes, 0], returned_amounts[row_indexes, 1] = (
            amounts["given_back_low"],
            amounts["given_back_high"],
        )
    return moved_amounts, returned_amounts


def has_resolved_legs(amounts: npt.NDArray[np.void]) -> bool:
    """Return whether any of these `STEP_AMOUNT` entries describes a resolved leg."""
    return len(amounts) > 0 and bool(amounts["original_coordinator"].any())


def read_resolved_legs(amounts: npt.NDArray[np.void], first_row: int, end_row: int) -> tuple[ResolvedLeg, ...]:
    """Return the resolved legs that the `STEP_AMOUNT` entries of a range of rows describe, counted from `first_row`."""
    if not len(amounts):
        return ()
    start, end = np.searchsorted(amounts["row"], (first_row, end_row))
    return tuple(
        ResolvedLeg(row - first_row, coordinator - 1, low | high << 64, returned_low | returned_high << 64)
        for row, coordinator, low, high, returned_low, returned_high in amounts[start:end].tolist()
        if coordinator
    )


def overlay_resolved_legs(amounts: npt.NDArray[np.void], source: npt.NDArray[np.void]) -> npt.NDArray[np.void]:
    """Return `amounts` with the resolved legs of `source` added, each replacing any entry for the same row.

    All three arrays have dtype `STEP_AMOUNT` and are in ascending row order.
    """
    entries = join_tables((source[source["original_coordinator"] != 0], amounts))
    return entries[np.unique(entries["row"], return_index=True)[1]]


def find_bound_rows(record: StepRecord) -> npt.NDArray[np.bool_]:
    """Return a mask of the variable legs in DECIDE steps, whose amounts are bounds (`bounded_legs`)."""
    decides_chain = (record.steps["step"] == Step.DECIDE) & (record.steps["rows"] > 1)
    is_variable = extract_flags(record.rows[:, LAST_WORD]) & np.uint64(VARIABLE_FLAGS) != 0
    is_bound: npt.NDArray[np.bool_] = np.repeat(decides_chain, record.steps["rows"]) & is_variable
    return is_bound


def overlay_refused_bounds(amounts: npt.NDArray[np.void], source: StepRecord) -> npt.NDArray[np.void]:
    """Return `amounts` with the bounds of the refused DECIDE steps of `source`, whose rows are journal rows."""
    is_kept = find_bound_rows(source) & (extract_outcomes(source.rows[:, LAST_WORD]) > EFFECTIVE_OUTCOME_MAX)
    entries = join_tables((source.amounts[is_kept[source.amounts["row"]]], amounts))
    return entries[np.unique(entries["row"], return_index=True)[1]]


def build_steps(commands: Sequence[StepCommand], times_ns: Sequence[int] = ()) -> StepRecord:
    """Convert commands into the arrays of a `StepRecord`. `times_ns` holds each step's `time`, which defaults to 0."""
    rows, steps, sides, amounts = map(bytearray().join, _pack_commands(commands, times_ns or [0] * len(commands)))
    return StepRecord(
        as_words(rows),
        np.frombuffer(steps, STEP),
        np.frombuffer(sides, np.uint16).reshape(-1, 2),
        np.frombuffer(amounts, STEP_AMOUNT),
    )


def encode_commands(commands: Sequence[StepCommand], times_ns: Sequence[int]) -> tuple[bytes, bytes]:
    """Return the rows and the version 1 payload of `build_steps`, without building arrays."""
    rows, steps, sides, amounts = _pack_commands(commands, times_ns)
    packed_rows = b"".join(rows)
    row_count = len(packed_rows) // RECORD_BYTES
    header = PAYLOAD_HEADER.pack(STEPS_VERSION, 0, len(steps), row_count, len(amounts))
    return packed_rows, b"".join((header, *steps, *sides, bytes(-4 * row_count % 8), *amounts))


def _pack_commands(commands: Sequence[StepCommand], times_ns: Sequence[int]) -> tuple[list[bytes], ...]:
    """Return the pieces of the rows, steps, sides and amounts of some commands."""
    sections: tuple[list[bytes], ...] = [], [], [], []
    (rows, steps, sides, amounts), first_row = sections, 0
    for command, time_ns in zip(commands, times_ns, strict=True):
        step, _, transaction, leg_amounts, given_back, reason, failed_leg, attempt_ns, is_tentative = command
        leg_sides, coordinator, resolved = transaction.plan
        legs: Sequence[int] = range(len(leg_sides))
        if step in STEPS_WITH_ALL_LEGS or len(legs) == 1:
            rows.append(transaction.rows)
            sides.append(transaction.packed_sides)
        else:
            legs = legs_carried(command)
            for leg in legs:
                start = leg * RECORD_BYTES
                rows.append(transaction.rows[start : start + _LEG_OFFSET] + leg.to_bytes(2, "little"))
                sides.append(transaction.packed_sides[4 * leg : 4 * leg + 4])
        fields = first_row, len(legs), coordinator, reason, failed_leg, len(leg_sides), step, attempt_ns | is_tentative
        steps.append(_STEP_LAYOUT.pack(transaction.rows[:16], transaction.digest, time_ns, *fields))
        if resolved or given_back or (leg_amounts and leg_amounts != transaction.requested_amounts):
            amounts += [AMOUNT_LAYOUT.pack(*entry) for entry in _list_amount_entries(command, legs, first_row)]
        first_row += len(legs)
    return sections


def step_time_ns(command: StepCommand, states: Mapping[int, TransactionState], deadline_ns: int) -> int:
    """Return the time that a two-phase commit step carries: the abort deadline, prepare time or decision time.

    `STEP` says which step carries which time. `states` holds each group's latest known state. `deadline_ns` is the time
    after which recovery workers may abort the prepared transaction.
    """
    if command.step is _RESERVE:
        return deadline_ns
    if command.step is _DECIDE:
        groups = command.transaction.participants
    elif command.step in _APPLYING_STEPS and command.transaction.coordinator in states:
        groups = command.transaction.coordinator, command.group  # Never before the prepare, even if clocks differ.
    else:
        return 0
    return max([states[group].timestamp_ns for group in groups if group in states] or [0])


def legs_carried(command: StepCommand) -> list[int]:
    """Return the indexes of the transaction's legs that are sent with a two-phase commit step."""
    if command.step in STEPS_WITH_ALL_LEGS:
        return list(range(command.transaction.leg_count))
    if command.step is Step.EXPIRE:
        return [command.leg]
    plan = command.transaction.plan
    locking_legs = {resolved.leg for resolved in plan.resolved if resolved.coordinator == command.group}
    return [leg for leg, side in enumerate(plan.sides) if command.group in side or leg in locking_legs]


def _list_amount_entries(command: StepCommand, legs: Sequence[int], first_row: int) -> Iterator[tuple[int, ...]]:
    """Yield the fields of the `STEP_AMOUNT` entries of one two-phase commit step, whose rows start at `first_row`.

    EXPIRE has a single returned amount, for its leg. Other commands have amounts for every leg of the transaction or
    for none.
    """
    carried_legs = () if command.step is Step.EXPIRE else command.transaction.plan.resolved
    resolved_legs = {resolved.leg: resolved for resolved in carried_legs}
    for row, leg in enumerate(legs, first_row):
        requested, coordinator_field = command.transaction.requested_amounts[leg], 0
        if leg in resolved_legs:
            _, coordinator, amount, returned = resolved_legs[leg]
            coordinator_field = coordinator + 1
        elif command.step is Step.EXPIRE:
            amount, returned = requested, command.given_back[0] if command.given_back else 0
        else:
            amount = command.amounts[leg] if command.amounts else requested
            returned = command.given_back[leg] if command.given_back else 0
        if coordinator_field or returned or amount != requested:
            yield row, coordinator_field, amount & LOW_64_BITS, amount >> 64, returned & LOW_64_BITS, returned >> 64


def split_into_words(numbers: Sequence[int]) -> Words:
    """Split 128-bit integers into their low and high 64-bit words, shape (n, 2)."""
    return np.array([(number & LOW_64_BITS, number >> 64) for number in numbers], np.uint64).reshape(-1, 2)


def join_steps(records: Sequence[StepRecord]) -> StepRecord:
    """Concatenate sets of two-phase commit steps, so that many callers can share one request or log record."""
    if not records:
        empty_rows = np.empty((0, RECORD_WORDS), np.uint64)
        return StepRecord(empty_rows, np.empty(0, STEP), np.empty((0, 2), np.uint16), np.empty(0, STEP_AMOUNT))
    steps, amounts, first_row = [], [], 0
    for record in records:
        steps.append(_add_to_field(record.steps, "first_row", first_row))
        amounts.append(_add_to_field(record.amounts, "row", first_row))
        first_row += len(record.rows)
    return StepRecord(
        np.concatenate([record.rows for record in records]),
        join_tables(steps),
        np.concatenate([record.sides for record in records]),
        join_tables(amounts),
    )


def join_tables(parts: Sequence[npt.NDArray[np.void]]) -> npt.NDArray[np.void]:
    """Concatenate arrays of the same structured dtype.

    `np.concatenate` compares the dtypes field by field for each part, which is up to a hundred times slower if the
    parts have one entry each.
    """
    return np.frombuffer(bytearray().join(table.tobytes() for table in parts), parts[0].dtype)


def select_steps(record: StepRecord, wanted: npt.NDArray[np.bool_]) -> StepRecord:
    """Return the two-phase commit steps that the mask `wanted` selects, together with their transfer rows.

    `wanted` has one entry per step. Returns `record` itself if all steps are selected.
    """
    if wanted.all():
        return record
    row_mask = np.repeat(wanted, record.steps["rows"])
    new_row = np.cumsum(row_mask) - 1
    steps = record.steps[wanted]
    steps["first_row"] = new_row[steps["first_row"]]
    amounts = record.amounts[row_mask[record.amounts["row"]]]
    amounts["row"] = new_row[amounts["row"]]
    return StepRecord(
        record.rows[row_mask], steps, record.sides[row_mask], amounts, record.compact, record.stores_digests
    )


def _add_to_field(table: npt.NDArray[np.void], field: str, offset: int) -> npt.NDArray[np.void]:
    if not offset:
        return table
    shifted_table = table.copy()
    shifted_table[field] += np.uint32(offset)
    return shifted_table
