"""Applies STEPS records, which carry cross-group transaction steps, and replays their journal blocks.

This module is the counterpart of `engine.core.apply_batch`. A committed step is never rejected, but a step that does
not fit its transaction's state is ignored.
"""

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.apply_batch import (
    KNOWN_LACKS,
    advance,
    asked_otherwise,
    begin,
    expire,
    origins_of,
    plain,
    record_time,
    replay_rows,
    work_on,
)
from engine.core.batch_io import NO_ORIGINS, AppliedSteps, Known, nothing_known
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import (
    STEP_AMOUNT,
    StepRecord,
    StepsDamaged,
    decode_steps,
    dense_amounts,
    encode_steps,
    sparse_amounts,
    step_words,
)
from engine.core.cross_group.step_responses import ANSWER, STEP_HOLD, StepAnswers
from engine.core.cross_group.step_summary import Outline
from engine.core.kernel.arrays import ASKED_OTHERWISE, FIRST_POSITION, INCONSISTENT, UNKNOWN, Steps, Work
from engine.core.kernel.prepare import NET_WORDS
from engine.core.kernel.step_replay import replay_step_rows
from engine.core.kernel.steps import apply_step_batch, scan_steps
from engine.core.ledger_state import Book
from engine.core.log_record import FORMAT_VERSION
from engine.core.records import AMOUNT, Kind, Words, kinds_of, pairs_at
from engine.exit_codes import ExitCode, require

_ANSWER_WORDS: Final = ANSWER.itemsize // 8
_TELLING_NO_AMOUNTS: Final = (int(Step.EXPIRE), int(Step.RELEASE))
_LEG_SHIFT: Final = np.uint64(48)
_LEG_MASK: Final = np.uint64(0x1FFF)
_STEP_SHIFT: Final = np.uint64(61)


class ReadySteps(NamedTuple):
    """A STEPS record with its work arrays allocated, which has not yet been applied to the ledger state."""

    steps: StepRecord
    work: Work
    arrays: Steps
    payload: bytes
    """The original payload, which the journal can reuse if every step takes effect as requested.

    Empty if unavailable.
    """


def make_steps_ready(steps: StepRecord, known: Known, outline: Outline | None = None) -> ReadySteps:
    """Allocate the work arrays for `apply_staged_steps`.

    `preloaded` must still be current when the steps are applied.
    """
    payload = b"" if outline is None else outline.payload
    return ReadySteps(steps, *_arrays(steps, known, are_batched=bool(payload)), payload)


def apply_steps(
    book: Book,
    steps: StepRecord,
    known: Known,
    timestamp_ns: int,
    outline: Outline | None = None,
    rules: int = FORMAT_VERSION,
) -> AppliedSteps:
    """Apply one STEPS record: expire the reservations that are due, then apply its steps in order.

    `steps.rows` has shape (n, 16), must be C-contiguous and writable, and is overwritten with the journal rows. The
    leader has already validated the steps. `preloaded` holds the stored rows of all n ids and of their original
    transfers; its `ended`, `reversed` and `transaction_state` arrays are modified. `summary` describes the payload that
    `steps` was decoded from, and avoids encoding that payload again. `rules` is the record's format version.

    Raises `EngineStopped(APPLY_FAILED)` if `preloaded` is missing a row that the ledger state refers to.
    """
    return apply_ready_steps(book, make_steps_ready(steps, known, outline), timestamp_ns, rules)


def apply_ready_steps(book: Book, ready: ReadySteps, timestamp_ns: int, rules: int = FORMAT_VERSION) -> AppliedSteps:
    """Apply a STEPS record that `stage_steps` has staged. `apply_steps` describes the behavior."""
    steps, work, arrays, payload = ready
    time_ns = record_time(book, timestamp_ns)
    expiry_rows = expire(book, time_ns)
    begin(book, work, time_ns, len(expiry_rows), rules)
    transits_max, reservations_max, transactions_max = scan_steps(book.tables, work, arrays)
    book.ensure_room(transits_max, reservations_max, transactions_max)
    stored_count = apply_step_batch(book.tables, work, arrays)
    require(work.counts[INCONSISTENT] == 0, ExitCode.APPLY_FAILED, KNOWN_LACKS)
    rows = (
        steps.rows[:stored_count] if not len(expiry_rows) else np.concatenate((expiry_rows, steps.rows[:stored_count]))
    )
    advance(book, rows, time_ns, rules)
    requested_index, requested_amount = asked_otherwise(work, stored_count, len(expiry_rows))
    amounts = np.empty(0, STEP_AMOUNT)
    if work.counts[ASKED_OTHERWISE]:
        amounts = sparse_amounts(
            work.asked[:stored_count], work.batch[:stored_count, 6:8], arrays.given_back[:stored_count]
        )
    can_reuse_payload = payload and not len(amounts) and bool(arrays.changed.all())
    extra = payload if can_reuse_payload else _extra(steps, work, arrays, stored_count, amounts)
    responses = _answers(work, arrays, amounts)
    return AppliedSteps(
        rows,
        requested_index,
        requested_amount,
        extra,
        responses,
        arrays.changed,
        time_ns,
        origins_of(work, stored_count, len(expiry_rows)),
    )


def replay_steps(
    book: Book, rows: Words, extra: bytes, timestamp_ns: int, rules: int = FORMAT_VERSION, origins: Words = NO_ORIGINS
) -> None:
    """Roll the ledger state forward over the journal rows of a STEPS block, without validating them.

    `extra` and `origins` come from the block's `StepBatchResult`, and `rules` is the format version of its log record.
    Raises `EngineStopped(DATA_DAMAGED)` if a step contradicts the ledger state.
    """
    kinds = kinds_of(rows[:, 15])
    expiry_count = int(((kinds == Kind.EXPIRE) & (rows[:, 15] >> _STEP_SHIFT == 0)).sum())
    if expiry_count:
        replay_rows(book, rows[:expiry_count], timestamp_ns)
    if not extra:
        require(expiry_count == len(rows), ExitCode.DATA_DAMAGED, _DOES_NOT_FOLLOW.format(book.next_position))
        return
    try:
        steps = decode_steps(np.array(rows[expiry_count:], np.uint64, order="C"), extra)
    except StepsDamaged as error:
        require(False, ExitCode.DATA_DAMAGED, f"{error}: restore or replace this replica")
        return
    work, arrays = _arrays(steps, nothing_known(len(steps.rows)))
    begin(book, work, timestamp_ns, expiry_count, rules)
    work.origins[origins[:, 0] - np.uint64(expiry_count)] = origins[:, 1]
    reservation_count = int((kinds == Kind.RESERVE).sum())
    book.ensure_room(2 * len(steps.rows), reservation_count, len(steps.steps))
    position = book.next_position
    work.counts[FIRST_POSITION] = position  # The step rows come after the expiry rows, which were replayed above.
    replayed_count = replay_step_rows(book.tables, work, arrays) if int(steps.rows[0, 13]) >= timestamp_ns else 0
    require(replayed_count == len(steps.steps), ExitCode.DATA_DAMAGED, _DOES_NOT_FOLLOW.format(position))


_DOES_NOT_FOLLOW: Final = "the steps from journal row {0} on do not follow: restore or replace this replica"


def _arrays(record: StepRecord, known: Known, *, are_batched: bool = False) -> tuple[Work, Steps]:
    """Allocate the kernel's arrays for a STEPS record. Pass `are_batched` if every step is for a single transfer."""
    rows, step_count = record.rows, len(record.steps)
    legs_max = 1 if are_batched else int(record.steps["rows"].max()) if step_count else 0
    requested, returned = pairs_at(rows, AMOUNT), np.zeros((len(rows), 2), np.uint64)
    if len(record.amounts):
        moved, returned = dense_amounts(requested, record.amounts)
        rows[:, 6:8] = moved
    work = work_on(rows, known, legs_max)._replace(
        debit_rows=np.full(len(rows), UNKNOWN, np.int64),
        credit_rows=np.full(len(rows), UNKNOWN, np.int64),
        asked=requested,
        row_state=np.zeros(len(rows), np.uint8),
        row_step=np.zeros(len(rows), np.int64),
        sides=np.array(record.sides, np.uint16, order="C"),
    )
    # `legs_max` cannot be used here, because this group may own just one leg of a long transaction.
    has_multi_leg_step = not are_batched and bool((record.steps["legs"] > 1).any())
    arrays = Steps(
        plain(step_words(record.steps), np.uint64),
        returned,
        np.empty((step_count, _ANSWER_WORDS), np.uint64),
        np.zeros(step_count, np.bool_),
        np.empty((4 * legs_max if has_multi_leg_step else 0, NET_WORDS), np.uint64),
        np.zeros(1 << (4 * legs_max).bit_length() if has_multi_leg_step else 1, np.uint32),
    )
    return work, arrays


def _extra(record: StepRecord, work: Work, arrays: Steps, stored: int, amounts: npt.NDArray[np.void]) -> bytes:
    """Encode the journal payload, which contains only the steps that changed the state."""
    steps = record.steps
    if not arrays.changed.all():
        steps = steps[arrays.changed]
        ends = np.cumsum(steps["rows"], dtype=np.uint32)
        steps["first_row"] = ends - steps["rows"]
    if not len(steps):
        return b""
    return encode_steps(StepRecord(record.rows[:stored], steps, work.sides[:stored], amounts, record.compact))


def _answers(work: Work, arrays: Steps, amounts: npt.NDArray[np.void]) -> StepAnswers:
    """Build the step responses. `amounts` lists the journal rows whose amounts differ from the request."""
    responses = arrays.answers.reshape(-1).view(ANSWER)
    if len(amounts):
        # Storage completes the response to an EXPIRE, and the response to a RELEASE needs no amounts.
        amounts = amounts[~np.isin(work.batch[amounts["row"], 15] >> _STEP_SHIFT, _TELLING_NO_AMOUNTS)]
        rows = amounts["row"].copy()
        amounts["row"] = (work.batch[rows, 15] >> _LEG_SHIFT) & _LEG_MASK
        responses["amounts"] += np.bincount(work.row_step[rows], minlength=len(responses)).astype(np.uint32)
    return StepAnswers(responses, amounts, np.empty(0, STEP_HOLD), b"")
