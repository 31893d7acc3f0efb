"""Applies STEPS records, which carry cross-group transaction steps.

This module is the counterpart of `engine.core.apply.batch`. A committed step is never rejected, but a step that does
not fit its transaction's state is ignored.
"""

from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.array_loops import (
    AMOUNT_ENTRY_WORDS,
    list_repeated_steps,
    list_step_amounts,
    measure_steps,
    spread_amounts,
)
from engine.core.apply.batch import (
    MISSING_ROW_MESSAGE,
    NO_REQUESTED_AMOUNTS,
    advance_position,
    allocate_work_arrays,
    as_kernel_array,
    clamp_record_time,
    collect_requested_amounts,
    collect_reversal_origins,
    expire_reservations,
    join_rows,
    start_batch,
)
from engine.core.apply.batch_io import NO_ORIGINS, PreloadedRows, StepBatchResult
from engine.core.checks.invariants import require_invariant
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.jit import entry
from engine.core.cross_group.kernel.open_transactions import read_record_count, read_step_kind
from engine.core.cross_group.kernel.prepare import NET_WORDS
from engine.core.cross_group.kernel.steps import apply_step_batch, scan_steps
from engine.core.cross_group.states import NEXT_STATE, State, Step
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    STEP_AMOUNT,
    StepRecord,
    encode_steps,
    step_words,
)
from engine.core.cross_group.step_responses import STEP_RESERVATION, STEP_RESPONSE, StepResponses
from engine.core.formats.log_record import FORMAT_VERSION
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    LAST_WORD,
    Kind,
    Words,
    extract_kinds,
)
from engine.core.formats.words import BYTE_MASK
from engine.core.kernel.arrays import (
    HAS_AMOUNT_DIFFERENCES,
    HAS_ORIGINS,
    INCONSISTENT,
    STEPS_TYPE,
    TRANSACTION_COUNT,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.constants import STEP_EXPIRE
from engine.core.kernel.u128 import I64
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode

_NO_RESOLVED_LEGS: Final = np.empty(0, np.uint64)
_NOTHING_SPENT_LATER: Final = np.empty(0, np.uint8)
_RESPONSE_WORDS: Final = STEP_RESPONSE.itemsize // 8
_AMOUNT_WORDS: Final[np.dtype[Any]] = np.dtype((np.uint64, AMOUNT_ENTRY_WORDS))
_NO_AMOUNTS: Final = np.empty(0, STEP_AMOUNT)
_NO_AMOUNT_WORDS: Final[Words] = np.frombuffer(b"", _AMOUNT_WORDS)
_NO_RESERVATIONS: Final = np.empty(0, STEP_RESERVATION)
_scan_steps: Final = skip_type_checks(scan_steps)
_list_step_amounts: Final = skip_type_checks(list_step_amounts)
_list_repeated_steps: Final = skip_type_checks(list_repeated_steps)


class StagedSteps(NamedTuple):
    """A log record of two-phase commit steps whose work arrays are allocated, but which is not applied yet."""

    steps: StepRecord
    work: WorkArrays
    arrays: StepArrays
    payload: bytes
    """The result of `encode_steps` for the steps, or empty bytes if it is unavailable.

    The journal can reuse these bytes if every step takes effect.
    """


def stage_steps(steps: StepRecord, preloaded_rows: PreloadedRows, payload: bytes = b"") -> StagedSteps:
    """Allocate the work arrays that `apply_staged_steps` needs to apply a log record of two-phase commit steps.

    `steps.rows` has shape (n, 16), and must be C-contiguous and writable. `preloaded_rows` holds the stored rows of all
    n ids and of their original transfers, and must still be current when the steps are applied.
    """
    legs_max = int(steps.steps["rows"].max(initial=0))
    work = allocate_work_arrays(steps.rows, preloaded_rows, legs_max, sides=steps.sides)
    arrays = allocate_step_arrays(as_kernel_array(step_words(steps.steps), np.uint64), len(steps.rows), legs_max)
    return StagedSteps(steps, work, stage_amounts(steps, work, arrays), payload)


def apply_staged_steps(
    ledger_state: LedgerState, staged_steps: StagedSteps, timestamp_ns: int, rules: int = FORMAT_VERSION
) -> StepBatchResult:
    """Apply one staged STEPS record: expire the reservations that are due, then apply its steps in order.

    The leader has already validated the steps. Their rows are overwritten with the journal rows, and the arrays
    `ended`, `reversed` and `transaction_state` of the preloaded rows are modified. `rules` is the record's format
    version.

    Raises `EngineStopped(APPLY_FAILED)` if the preloaded rows are missing a row that the ledger state refers to.
    """
    steps, work, arrays, payload = staged_steps
    time_ns = clamp_record_time(ledger_state, timestamp_ns)
    expiry_rows = expire_reservations(ledger_state, time_ns)
    counts = start_batch(ledger_state, work, time_ns, expired_count := len(expiry_rows), rules)
    ledger_state.ensure_capacity(*_scan_steps(ledger_state.tables, work, arrays))
    stored_count = _execute_steps(ledger_state, work, arrays)
    rows = join_rows(expiry_rows, steps.rows, stored_count, counts)
    advance_position(ledger_state, rows, time_ns, rules)
    requested, amounts, reported_amounts = NO_REQUESTED_AMOUNTS, _NO_AMOUNTS, _NO_AMOUNTS
    if counts[HAS_AMOUNT_DIFFERENCES]:
        requested = collect_requested_amounts(work, stored_count, expired_count)
    if has_amounts := counts[HAS_AMOUNT_DIFFERENCES] or len(steps.amounts):
        amounts, reported_amounts = _collect_step_amounts(_view_amounts(steps), work, arrays, stored_count)
    if not payload or stored_count < len(steps.rows):
        payload = _encode_journal_payload(steps, work, arrays, stored_count, amounts)
    elif has_amounts:
        header = PAYLOAD_HEADER.pack(*PAYLOAD_HEADER.unpack_from(payload)[:-1], len(amounts))
        payload = header + payload[len(header) : len(payload) - steps.amounts.nbytes] + amounts.tobytes()
    entries = np.frombuffer(bytearray(arrays.responses), STEP_RESPONSE)  # The next record may reuse the arrays.
    responses = StepResponses(entries, reported_amounts, _NO_RESERVATIONS, b"")
    origins = collect_reversal_origins(work, stored_count, expired_count) if counts[HAS_ORIGINS] else NO_ORIGINS
    return StepBatchResult(rows, *requested, payload, responses, arrays.changed, time_ns, origins)


def allocate_step_arrays(steps: Words, row_count: int, legs_max: int) -> StepArrays:
    """Allocate the arrays for `steps`, shape (s, 8), that have `row_count` rows and at most `legs_max` rows each."""
    return StepArrays(
        steps,
        np.zeros((row_count, 2), np.uint64),
        np.empty((len(steps), _RESPONSE_WORDS), np.uint64),
        np.zeros(len(steps), np.bool_),
        np.empty((4 * legs_max, NET_WORDS), np.uint64),
        np.zeros(1 << (4 * legs_max).bit_length(), np.uint32),
        _NO_RESOLVED_LEGS,
        _NOTHING_SPENT_LATER,
    )


def stage_amounts(record: StepRecord, work: WorkArrays, arrays: StepArrays) -> StepArrays:
    """Write the amount entries of steps to their rows, and return `arrays` with the optional arrays that they need."""
    amounts = _view_amounts(record)
    _, has_chain, has_resolved_leg, may_spend_return = measure_steps(arrays.steps, record.rows, amounts)
    if has_resolved_leg:
        arrays = arrays._replace(original_coordinators=np.zeros(len(record.rows), np.uint64))
    if has_chain and may_spend_return:
        arrays = arrays._replace(spent_later=_find_sides_spent_later(record))
    spread_amounts(amounts, record.rows, work.requested, arrays.returned, arrays.original_coordinators)
    return arrays


def _view_amounts(record: StepRecord) -> Words:
    return np.frombuffer(record.amounts.tobytes(), _AMOUNT_WORDS) if len(record.amounts) else _NO_AMOUNT_WORDS


def _find_sides_spent_later(record: StepRecord) -> npt.NDArray[np.uint8]:
    """Compute `StepArrays.spent_later`. `required_funds.find_usable_returns` is the plain Python version."""
    kinds = extract_kinds(record.rows[:, LAST_WORD])
    is_returning = (kinds == Kind.COMMIT) | (kinds == Kind.RELEASE)
    keys = np.empty((len(kinds), 2, 5), np.uint64)  # The account id, its group, the side that is used, and the step.
    keys[:, :, :2], keys[:, :, 2] = record.rows[:, DEBIT : CREDIT + 2].reshape(-1, 2, 2), record.sides
    keys[:, :, 3] = (kinds == Kind.REVERSE)[:, None] ^ np.array([False, True])
    keys[:, :, 4] = np.repeat(record.steps["first_row"], record.steps["rows"])[:, None]
    key_numbers = np.unique(keys.reshape(-1).view("V40"), return_inverse=True)[1].reshape(-1, 2)
    rows, last_spenders = np.arange(len(kinds))[:, None], np.zeros(key_numbers.size, np.int64)
    np.maximum.at(last_spenders, key_numbers[~is_returning], rows[~is_returning])
    return np.packbits(last_spenders[key_numbers] > rows, axis=1, bitorder="little").reshape(-1)


def _encode_journal_payload(
    record: StepRecord, work: WorkArrays, arrays: StepArrays, stored_count: int, amounts: npt.NDArray[np.void]
) -> bytes:
    """Encode, for storage in the journal, the two-phase commit steps that changed their transaction's state."""
    if not stored_count:
        return b""
    steps = record.steps
    if stored_count < len(record.rows):
        steps = steps[arrays.changed]
        ends = np.cumsum(steps["rows"], dtype=np.uint32)
        steps["first_row"] = ends - steps["rows"]
    return encode_steps(
        StepRecord(record.rows[:stored_count], steps, work.sides[:stored_count], amounts, record.compact)
    )


def _collect_step_amounts(
    logged_amounts: Words, work: WorkArrays, arrays: StepArrays, stored_count: int
) -> tuple[npt.NDArray[np.void], npt.NDArray[np.void]]:
    """Return the `STEP_AMOUNT` entries for the journal and for the responses, and count the latter in each response."""
    stored, reported = np.empty(stored_count, _AMOUNT_WORDS), np.empty(stored_count, _AMOUNT_WORDS)
    entry_count, reported_count = _list_step_amounts(work, arrays, logged_amounts, stored, reported)
    return np.frombuffer(stored, STEP_AMOUNT, entry_count), np.frombuffer(reported, STEP_AMOUNT, reported_count)


def find_retried_positions(applied_steps: StagedSteps) -> npt.NDArray[np.uint64]:
    """Return the journal positions of the transactions of earlier records whose RESERVE or DECIDE step was repeated."""
    positions = np.empty(len(applied_steps.arrays.steps), np.uint64)
    return positions[: _list_repeated_steps(applied_steps.work, applied_steps.arrays, positions)]


# Runs the kernel, and checks that the steps it stored made legal transitions (I9).

_ILLEGAL: Final = 2


def _build_open_changes() -> np.ndarray[tuple[int, int], np.dtype[np.int8]]:
    """Return the change in the number of open transactions by step and reported state, or `_ILLEGAL`."""
    changes = np.full((max(Step) + 1, max(State) + 1), _ILLEGAL, np.int8)
    for before, step, after in (
        *((before, step, after) for (before, step), after in NEXT_STATE.items()),
        (State.NONE, Step.RESERVE, State.REFUSED),
        (State.NONE, Step.DECIDE, State.REFUSED),
        (State.NONE, Step.DECIDE, State.HELD),
        (State.NONE, Step.ABORT, State.NONE),  # A fence and a withdrawal are reported as NONE.
        (State.RESERVED, Step.RELEASE, State.NONE),
    ):
        changes[step, after] = (after is State.RESERVED) - (before is State.RESERVED)
    return changes


_OPEN_CHANGES: Final = _build_open_changes()


@entry((STEPS_TYPE,))
def sum_transitions(arrays: StepArrays) -> tuple[bool, I64, I64]:
    """Return whether all stored steps reached a legal state, their journal rows, and their net opened transactions."""
    row_count = opened_count = np.int64(0)
    for index in range(len(arrays.steps)):
        if arrays.changed[index]:
            step, state = read_step_kind(arrays.steps, np.int64(index)), arrays.responses[index, 0] & BYTE_MASK
            if np.int64(step) >= _OPEN_CHANGES.shape[0] or np.int64(state) >= _OPEN_CHANGES.shape[1]:
                return False, row_count, opened_count
            if _OPEN_CHANGES[step, state] == _ILLEGAL:
                return False, row_count, opened_count
            row_count += np.int64(1) if step == STEP_EXPIRE else read_record_count(arrays.steps, np.int64(index))
            opened_count += _OPEN_CHANGES[step, state]
    return True, row_count, opened_count


_apply_step_batch: Final = skip_type_checks(apply_step_batch)
_sum_transitions: Final = skip_type_checks(sum_transitions)


def _execute_steps(ledger_state: LedgerState, work: WorkArrays, arrays: StepArrays) -> int:
    """Run the kernel on staged steps, and return the number of journal rows. Raises `EngineStopped(APPLY_FAILED)`."""
    counters = ledger_state.counter_words
    open_count = counters[TRANSACTION_COUNT]
    with ledger_state.kernel_lock:
        stored_count: int = _apply_step_batch(ledger_state.tables, work, arrays)
    if work.counts.item(INCONSISTENT):
        raise EngineStopped(ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
    are_legal, row_count, opened_count = _sum_transitions(arrays)
    require_invariant(are_legal, "a stored step leads to a state of the protocol's table (I9)")
    require_invariant(row_count == stored_count, "a step stores all of its legs or none (I9)")
    require_invariant(
        counters[TRANSACTION_COUNT] == open_count + opened_count,
        "each prepare opens one transaction, and each decision closes one (I9)",
    )
    return stored_count
