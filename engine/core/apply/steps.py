"""Applies STEPS records, which carry cross-group transaction steps, and replays their journal blocks.

This module is the counterpart of `engine.core.apply.batch`. A committed step is never rejected, but a step that does
not fit its transaction's state is ignored.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply.batch import (
    MISSING_ROW_MESSAGE,
    advance_position,
    allocate_work_arrays,
    as_kernel_array,
    clamp_record_time,
    collect_requested_amounts,
    collect_reversal_origins,
    expire_reservations,
    replay_rows,
    start_batch,
)
from engine.core.batch_io import NO_ORIGINS, PreloadedRows, StepBatchResult, build_empty_preload
from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    STEP_AMOUNT,
    StepRecord,
    StepsDecodeError,
    decode_steps,
    dense_amounts,
    encode_steps,
    has_resolved_legs,
    overlay_refused_bounds,
    overlay_resolved_legs,
    select_steps,
    sparse_amounts,
    step_words,
)
from engine.core.cross_group.step_responses import STEP_RESERVATION, STEP_RESPONSE, StepResponses
from engine.core.cross_group.step_summary import StepSummary
from engine.core.formats.log_record import FORMAT_VERSION
from engine.core.formats.records import (
    AMOUNT,
    CREDIT,
    DEBIT,
    LAST_WORD,
    LEG_MASK,
    LEG_SHIFT,
    STEP_SHIFT,
    TIMESTAMP,
    Kind,
    Words,
    copy_word_pairs,
    extract_kinds,
)
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    FIRST_POSITION,
    HAS_AMOUNT_DIFFERENCES,
    INCONSISTENT,
    RECORD_TIME,
    RULES_VERSION,
    StepArrays,
    WorkArrays,
)
from engine.core.kernel.prepare import NET_WORDS
from engine.core.kernel.step_replay import replay_step_rows
from engine.core.kernel.steps import apply_step_batch, scan_steps
from engine.core.ledger_state import LedgerState
from engine.exit_codes import ExitCode, require

_NO_RESOLVED_LEGS: Final = np.empty(0, np.uint64)
_NOTHING_SPENT_LATER: Final = np.empty(0, np.uint8)
_RESPONSE_WORDS: Final = STEP_RESPONSE.itemsize // 8
_STEPS_WITHOUT_AMOUNTS: Final = (int(Step.EXPIRE), int(Step.RELEASE))


class StagedSteps(NamedTuple):
    """A log record of two-phase commit steps whose work arrays are allocated, but which is not applied yet."""

    steps: StepRecord
    work: WorkArrays
    arrays: StepArrays
    payload: bytes
    """The encoded two-phase commit steps from the log record, or empty bytes if they are unavailable.

    The journal can reuse these bytes if every step takes effect as requested.
    """


def stage_steps(steps: StepRecord, preloaded_rows: PreloadedRows, summary: StepSummary | None = None) -> StagedSteps:
    """Allocate the work arrays that `apply_staged_steps` needs to apply a log record of two-phase commit steps.

    `preloaded_rows` must still be current when the steps are applied.
    """
    payload = b"" if summary is None else summary.payload
    return StagedSteps(steps, *_allocate_step_arrays(steps, preloaded_rows, are_batched=bool(payload)), payload)


def apply_steps(
    ledger_state: LedgerState,
    steps: StepRecord,
    preloaded_rows: PreloadedRows,
    timestamp_ns: int,
    summary: StepSummary | None = None,
    rules: int = FORMAT_VERSION,
) -> StepBatchResult:
    """Apply one STEPS record: expire the reservations that are due, then apply its steps in order.

    `steps.rows` has shape (n, 16), must be C-contiguous and writable, and is overwritten with the journal rows. The
    leader has already validated the steps. `preloaded_rows` holds the stored rows of all n ids and of their original
    transfers; its `ended`, `reversed` and `transaction_state` arrays are modified. `summary` describes the payload that
    `steps` was decoded from, and avoids encoding that payload again. `rules` is the record's format version.

    Raises `EngineStopped(APPLY_FAILED)` if `preloaded_rows` is missing a row that the ledger state refers to.
    """
    return apply_staged_steps(ledger_state, stage_steps(steps, preloaded_rows, summary), timestamp_ns, rules)


def apply_staged_steps(
    ledger_state: LedgerState, staged_steps: StagedSteps, timestamp_ns: int, rules: int = FORMAT_VERSION
) -> StepBatchResult:
    """Apply a log record of two-phase commit steps that `stage_steps` has staged.

    `apply_steps` describes the behavior.
    """
    _, work, arrays, _ = staged_steps
    time_ns = clamp_record_time(ledger_state, timestamp_ns)
    expiry_rows = expire_reservations(ledger_state, time_ns)
    start_batch(ledger_state, work, time_ns, len(expiry_rows), rules)
    transits_max, reservations_max, transactions_max = scan_steps(ledger_state.tables, work, arrays)
    ledger_state.ensure_capacity(transits_max, reservations_max, transactions_max)
    stored_count = apply_step_batch(ledger_state.tables, work, arrays)
    require(work.counts[INCONSISTENT] == 0, ExitCode.APPLY_FAILED, MISSING_ROW_MESSAGE)
    return build_step_result(ledger_state, staged_steps, stored_count, expiry_rows)


def build_step_result(
    ledger_state: LedgerState, staged_steps: StagedSteps, stored_count: int, expiry_rows: Words
) -> StepBatchResult:
    """Advance the journal position after the kernel has produced `stored_count` rows, and collect its results."""
    steps, work, arrays, payload = staged_steps
    time_ns, rules = work.counts.item(RECORD_TIME), work.counts.item(RULES_VERSION)
    rows = (
        steps.rows[:stored_count] if not len(expiry_rows) else np.concatenate((expiry_rows, steps.rows[:stored_count]))
    )
    advance_position(ledger_state, rows, time_ns, rules)
    requested_index, requested_amount = collect_requested_amounts(work, stored_count, len(expiry_rows))
    amounts = np.empty(0, STEP_AMOUNT)
    if work.counts[HAS_AMOUNT_DIFFERENCES]:
        amounts = sparse_amounts(
            work.requested[:stored_count],
            work.batch[:stored_count, AMOUNT : AMOUNT + 2],
            arrays.returned[:stored_count],
        )
    can_reuse_payload = payload and not len(amounts) and bool(arrays.changed.all())
    journal_payload = (
        payload if can_reuse_payload else _encode_journal_payload(steps, work, arrays, stored_count, amounts)
    )
    responses = _build_step_responses(work, arrays, amounts)
    return StepBatchResult(
        rows,
        requested_index,
        requested_amount,
        journal_payload,
        responses,
        arrays.changed,
        time_ns,
        collect_reversal_origins(work, stored_count, len(expiry_rows)),
    )


def replay_steps(
    ledger_state: LedgerState,
    rows: Words,
    extra: bytes,
    timestamp_ns: int,
    rules: int = FORMAT_VERSION,
    origins: Words = NO_ORIGINS,
) -> None:
    """Roll the ledger state forward over the journal rows of a STEPS block, without validating them.

    `extra` and `origins` come from the block's `StepBatchResult`, and `rules` is the format version of its log record.
    Raises `EngineStopped(DATA_DAMAGED)` if a step contradicts the ledger state.
    """
    kinds = extract_kinds(rows[:, LAST_WORD])
    expiry_count = int(((kinds == Kind.EXPIRE) & (rows[:, LAST_WORD] >> STEP_SHIFT == 0)).sum())
    if expiry_count:
        replay_rows(ledger_state, rows[:expiry_count], timestamp_ns)
    if not extra:
        require(
            expiry_count == len(rows), ExitCode.DATA_DAMAGED, _REPLAY_FAILED_MESSAGE.format(ledger_state.next_position)
        )
        return
    try:
        steps = decode_steps(np.array(rows[expiry_count:], np.uint64, order="C"), extra)
    except StepsDecodeError as error:
        require(False, ExitCode.DATA_DAMAGED, f"{error}: restore or replace this replica")
        return
    work, arrays = _allocate_step_arrays(steps, build_empty_preload(len(steps.rows)))
    start_batch(ledger_state, work, timestamp_ns, expiry_count, rules)
    work.origins[origins[:, 0] - np.uint64(expiry_count)] = origins[:, 1]
    # Unlocking or adjusting a reservation adds an entry to the expiry heap, as opening one does.
    reservation_count = int(((kinds == Kind.RESERVE) | (kinds == Kind.ADJUST)).sum())
    reservation_count += int(np.count_nonzero(arrays.original_coordinators))
    ledger_state.ensure_capacity(2 * len(steps.rows), reservation_count, len(steps.steps))
    position = ledger_state.next_position
    work.counts[FIRST_POSITION] = position  # The step rows come after the expiry rows, which were replayed above.
    replayed_count = (
        replay_step_rows(ledger_state.tables, work, arrays) if int(steps.rows[0, TIMESTAMP]) >= timestamp_ns else 0
    )
    require(replayed_count == len(steps.steps), ExitCode.DATA_DAMAGED, _REPLAY_FAILED_MESSAGE.format(position))


_REPLAY_FAILED_MESSAGE: Final = "the steps from journal row {0} on do not follow: restore or replace this replica"


def _allocate_step_arrays(
    record: StepRecord, preloaded_rows: PreloadedRows, *, are_batched: bool = False
) -> tuple[WorkArrays, StepArrays]:
    """Allocate the kernel's work arrays for a log record of two-phase commit steps.

    Pass `are_batched` if every step is for a single transfer.
    """
    rows, step_count = record.rows, len(record.steps)
    legs_max = 1 if are_batched else int(record.steps["rows"].max()) if step_count else 0
    requested_amounts, returned_amounts = copy_word_pairs(rows, AMOUNT), np.zeros((len(rows), 2), np.uint64)
    if len(record.amounts):
        moved_amounts, returned_amounts = dense_amounts(requested_amounts, record.amounts)
        rows[:, AMOUNT : AMOUNT + 2] = moved_amounts
    work = allocate_work_arrays(rows, preloaded_rows, legs_max)._replace(
        debit_rows=np.full(len(rows), ACCOUNT_NOT_FOUND, np.int64),
        credit_rows=np.full(len(rows), ACCOUNT_NOT_FOUND, np.int64),
        requested=requested_amounts,
        row_state=np.zeros(len(rows), np.uint8),
        row_step=np.zeros(len(rows), np.int64),
        sides=np.array(record.sides, np.uint16, order="C"),
    )
    original_coordinators = _NO_RESOLVED_LEGS
    if has_resolved_legs(record.amounts):
        original_coordinators = np.zeros(len(rows), np.uint64)
        original_coordinators[record.amounts["row"]] = record.amounts["original_coordinator"]
    # `legs_max` cannot be used here, because this group may own just one leg of a long transaction.
    has_multi_leg_step = not are_batched and bool((record.steps["legs"] > 1).any())
    arrays = StepArrays(
        as_kernel_array(step_words(record.steps), np.uint64),
        returned_amounts,
        np.empty((step_count, _RESPONSE_WORDS), np.uint64),
        np.zeros(step_count, np.bool_),
        np.empty((4 * legs_max if has_multi_leg_step else 0, NET_WORDS), np.uint64),
        np.zeros(1 << (4 * legs_max).bit_length() if has_multi_leg_step else 1, np.uint32),
        original_coordinators,
        _find_sides_spent_later(record) if has_multi_leg_step else _NOTHING_SPENT_LATER,
    )
    return work, arrays


def _find_sides_spent_later(record: StepRecord) -> npt.NDArray[np.uint8]:
    """Compute `StepArrays.spent_later`. `required_funds.find_usable_returns` is the plain Python version."""
    kinds = extract_kinds(record.rows[:, LAST_WORD])
    is_returning = (kinds == Kind.COMMIT) | (kinds == Kind.RELEASE)
    if not (is_returning[:-1] & ~is_returning[1:]).any():
        return _NOTHING_SPENT_LATER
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
    steps = record.steps
    if not arrays.changed.all():
        steps = steps[arrays.changed]
        ends = np.cumsum(steps["rows"], dtype=np.uint32)
        steps["first_row"] = ends - steps["rows"]
    if not len(steps):
        return b""
    if len(arrays.original_coordinators):
        amounts = overlay_resolved_legs(amounts, select_steps(record, arrays.changed).amounts)
    if len(record.amounts) and stored_count > len(steps):
        changed_steps = select_steps(record, arrays.changed)._replace(rows=record.rows[:stored_count])
        amounts = overlay_refused_bounds(amounts, changed_steps)
    return encode_steps(
        StepRecord(record.rows[:stored_count], steps, work.sides[:stored_count], amounts, record.compact)
    )


def _build_step_responses(work: WorkArrays, arrays: StepArrays, amounts: npt.NDArray[np.void]) -> StepResponses:
    """Build the response to each two-phase commit step of an applied log record.

    `amounts` lists the journal rows whose amounts differ from the request.
    """
    responses = arrays.responses.reshape(-1).view(STEP_RESPONSE)
    if len(amounts):
        # Storage completes the response to an EXPIRE, and the response to a RELEASE needs no amounts.
        amounts = amounts[~is_one_of(work.batch[amounts["row"], LAST_WORD] >> STEP_SHIFT, _STEPS_WITHOUT_AMOUNTS)]
        rows = amounts["row"].copy()
        amounts["row"] = (work.batch[rows, LAST_WORD] >> LEG_SHIFT) & LEG_MASK
        responses["amounts"] += np.bincount(work.row_step[rows], minlength=len(responses)).astype(np.uint32)
    return StepResponses(responses, amounts, np.empty(0, STEP_RESERVATION), b"")
