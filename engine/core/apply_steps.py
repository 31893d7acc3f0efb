"""STEPS records applied to a book, and their journal blocks replayed: the fast implementation.

As `engine.core.apply_batch` does for EVENTS, and under the same rules: a step cannot be refused, only ignored.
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
    """The steps of one record with all that judging them takes. The book knows nothing of them yet."""

    steps: StepRecord
    work: Work
    arrays: Steps
    payload: bytes
    """What the journal may keep as it is, if all of them take effect as they ask; else b""."""


def make_steps_ready(steps: StepRecord, known: Known, outline: Outline | None = None) -> ReadySteps:
    """Lay steps out for `apply_ready_steps`; `known` must be true still when they are applied. See `apply_steps`."""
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
    """Apply one STEPS record: expire what is due at its time, then take its steps in order.

    `steps.rows`, shape (n, 16), C-contiguous and writable, turns into the journal rows in place. `known` says what the
    store has of the ids of all n rows, and of what they follow; `known.ended`, `known.reversed` and `known.logged` are
    written to. `outline`: of the payload that `steps` were decoded from, if that is at hand: then what need not be
    written anew is not. `rules`: the record's format version. The steps are valid: the leader has seen to it. Raises
    `EngineStopped(APPLY_FAILED)` if `known` lacks what the book refers to.
    """
    return apply_ready_steps(book, make_steps_ready(steps, known, outline), timestamp_ns, rules)


def apply_ready_steps(book: Book, ready: ReadySteps, timestamp_ns: int, rules: int = FORMAT_VERSION) -> AppliedSteps:
    """Apply one STEPS record that was made ready: see `apply_steps`."""
    steps, work, arrays, payload = ready
    time_ns = record_time(book, timestamp_ns)
    expired = expire(book, time_ns)
    begin(book, work, time_ns, len(expired), rules)
    transits, holds, chains = scan_steps(book.tables, work, arrays)
    book.ensure_room(transits, holds, chains)
    stored = apply_step_batch(book.tables, work, arrays)
    require(work.counts[INCONSISTENT] == 0, ExitCode.APPLY_FAILED, KNOWN_LACKS)
    rows = steps.rows[:stored] if not len(expired) else np.concatenate((expired, steps.rows[:stored]))
    advance(book, rows, time_ns, rules)
    index, amount = asked_otherwise(work, stored, len(expired))
    amounts = np.empty(0, STEP_AMOUNT)
    if work.counts[ASKED_OTHERWISE]:
        amounts = sparse_amounts(work.asked[:stored], work.batch[:stored, 6:8], arrays.given_back[:stored])
    same = payload and not len(amounts) and bool(arrays.changed.all())
    extra = payload if same else _extra(steps, work, arrays, stored, amounts)
    answers = _answers(work, arrays, amounts)
    return AppliedSteps(
        rows, index, amount, extra, answers, arrays.changed, time_ns, origins_of(work, stored, len(expired))
    )


def replay_steps(
    book: Book, rows: Words, extra: bytes, timestamp_ns: int, rules: int = FORMAT_VERSION, origins: Words = NO_ORIGINS
) -> None:
    """Roll the book forward over the rows of a STEPS block, as `replay_rows` does over those of other blocks.

    `extra` and `origins` are the block's (`AppliedSteps`); rules: the format version of its log record.
    Raises `EngineStopped(DATA_DAMAGED)` at a step that cannot follow.
    """
    kinds = kinds_of(rows[:, 15])
    expiries = int(((kinds == Kind.EXPIRE) & (rows[:, 15] >> _STEP_SHIFT == 0)).sum())
    if expiries:
        replay_rows(book, rows[:expiries], timestamp_ns)
    if not extra:
        require(expiries == len(rows), ExitCode.DATA_DAMAGED, _DOES_NOT_FOLLOW.format(book.next_position))
        return
    try:
        steps = decode_steps(np.array(rows[expiries:], np.uint64, order="C"), extra)
    except StepsDamaged as damage:
        require(False, ExitCode.DATA_DAMAGED, f"{damage}: restore or replace this replica")
        return
    work, arrays = _arrays(steps, nothing_known(len(steps.rows)))
    begin(book, work, timestamp_ns, expiries, rules)
    work.origins[origins[:, 0] - np.uint64(expiries)] = origins[:, 1]
    reserves = int((kinds == Kind.RESERVE).sum())
    book.ensure_room(2 * len(steps.rows), reserves, len(steps.steps))
    position = book.next_position
    work.counts[FIRST_POSITION] = position  # behind the expiries, which are replayed
    fitting = replay_step_rows(book.tables, work, arrays) if int(steps.rows[0, 13]) >= timestamp_ns else 0
    require(fitting == len(steps.steps), ExitCode.DATA_DAMAGED, _DOES_NOT_FOLLOW.format(position))


_DOES_NOT_FOLLOW: Final = "the steps from journal row {0} on do not follow: restore or replace this replica"


def _arrays(record: StepRecord, known: Known, *, are_batched: bool = False) -> tuple[Work, Steps]:
    """Return what the compiled loops work on, once `begin` told it where it stands. are_batched: all steps are known to
    be of single transfers."""
    rows, count = record.rows, len(record.steps)
    longest = 1 if are_batched else int(record.steps["rows"].max()) if count else 0
    asked, given_back = pairs_at(rows, AMOUNT), np.zeros((len(rows), 2), np.uint64)
    if len(record.amounts):
        moved, given_back = dense_amounts(asked, record.amounts)
        rows[:, 6:8] = moved
    work = work_on(rows, known, longest)._replace(
        debit_rows=np.full(len(rows), UNKNOWN, np.int64),
        credit_rows=np.full(len(rows), UNKNOWN, np.int64),
        asked=asked,
        row_state=np.zeros(len(rows), np.uint8),
        row_step=np.zeros(len(rows), np.int64),
        sides=np.array(record.sides, np.uint16, order="C"),
    )
    # Not `longest`: of a long chain this group may run one leg.
    many = not are_batched and bool((record.steps["legs"] > 1).any())
    arrays = Steps(
        plain(step_words(record.steps), np.uint64),
        given_back,
        np.empty((count, _ANSWER_WORDS), np.uint64),
        np.zeros(count, np.bool_),
        np.empty((4 * longest if many else 0, NET_WORDS), np.uint64),
        np.zeros(1 << (4 * longest).bit_length() if many else 1, np.uint32),
    )
    return work, arrays


def _extra(record: StepRecord, work: Work, arrays: Steps, stored: int, amounts: npt.NDArray[np.void]) -> bytes:
    """Return the payload of the steps that changed something."""
    steps = record.steps
    if not arrays.changed.all():
        steps = steps[arrays.changed]
        ends = np.cumsum(steps["rows"], dtype=np.uint32)
        steps["first_row"] = ends - steps["rows"]
    if not len(steps):
        return b""
    return encode_steps(StepRecord(record.rows[:stored], steps, work.sides[:stored], amounts, record.compact))


def _answers(work: Work, arrays: Steps, amounts: npt.NDArray[np.void]) -> StepAnswers:
    """Return the answers; amounts: those of the journal rows, by row."""
    answers = arrays.answers.reshape(-1).view(ANSWER)
    if len(amounts):
        # What an EXPIRE leaves of a state is for storage to tell; what a released chain had counted on, for nobody.
        amounts = amounts[~np.isin(work.batch[amounts["row"], 15] >> _STEP_SHIFT, _TELLING_NO_AMOUNTS)]
        rows = amounts["row"].copy()
        amounts["row"] = (work.batch[rows, 15] >> _LEG_SHIFT) & _LEG_MASK
        answers["amounts"] += np.bincount(work.row_step[rows], minlength=len(answers)).astype(np.uint32)
    return StepAnswers(answers, amounts, np.empty(0, STEP_HOLD), b"")
