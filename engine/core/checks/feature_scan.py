"""Finds, in one compiled pass, everything that a leader must know about transfers or steps before it logs them."""

from typing import Final, NamedTuple

import numpy as np

from engine.core.accounts.controls import COPIED_BLOCK_FLAGS
from engine.core.accounts.velocity_limits import SETS_CONTROLS_BIT, SETS_LIMITS_FLAG
from engine.core.compiler.jit import CONTIGUOUS_REQUEST_ROWS_TYPE, entry, helper
from engine.core.cross_group.kernel.open_transactions import STEP_ATTEMPT, TENTATIVE_BIT
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_fields import (
    ROWS_WORD,
    SIDES_TYPE,
    STEP_WORD,
    TIME_WORD,
    read_kind_and_flags,
    read_row_range,
    read_step,
)
from engine.core.cross_group.step_record import Sides, StepRecord, has_resolved_legs, step_words
from engine.core.formats import versions
from engine.core.formats.records import EFFECTIVE_AT, Flag, Kind, Words
from engine.core.outcomes import BLOCK_OUTCOMES

_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_LINKED, _LIMIT_EXEMPT = int(Flag.LINKED), int(Flag.LIMIT_EXEMPT)
_DEBITS_BLOCKED, _CREDITS_BLOCKED = map(int, BLOCK_OUTCOMES)
_SETS_CONTROLS: Final = np.uint64(SETS_CONTROLS_BIT)


class StepScan(NamedTuple):
    """A summary of some two-phase commit steps."""

    features: int
    """The bits of `engine.core.formats.versions`."""
    kinds: int
    """The bit `1 << step` of each `Step` that occurs."""
    remote_ns: int
    """The latest timestamp that the steps carry from another group, or 0."""
    break_count: int
    """The number of steps whose kind, groups, reason or time does not continue the steps before them."""


@helper
def _read_row_features(rows: Words, row: int) -> int:
    kind, flags = read_kind_and_flags(rows, row)
    features = versions.ADJUSTMENT if kind == Kind.ADJUST else 0
    if flags and kind < Kind.CREATE_ACCOUNT:
        if flags & _LIMIT_EXEMPT:
            features |= versions.LIMIT_EXEMPT
        previous_kind, previous_flags = read_kind_and_flags(rows, max(row - 1, 0))
        is_leg = flags & _LINKED != 0 or (previous_flags & _LINKED != 0 and previous_kind < Kind.CREATE_ACCOUNT)
        if flags & _BALANCING and (kind == Kind.RESERVE or (kind == Kind.POST and is_leg)):
            features |= versions.VARIABLE_LEG
    elif kind == Kind.BUCKET and flags & COPIED_BLOCK_FLAGS:
        features |= versions.BUCKET_BLOCK
    elif flags & SETS_LIMITS_FLAG and rows[row, EFFECTIVE_AT] >= _SETS_CONTROLS:
        features |= versions.SETS_CONTROLS
    return features


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE,))
def scan_transfers(rows: Words) -> int:
    """Return the features (`engine.core.formats.versions`) of C-contiguous transfers, shape (n, 16)."""
    features = 0
    for row in range(len(rows)):
        features |= _read_row_features(rows, row)
    return features


@entry((CONTIGUOUS_REQUEST_ROWS_TYPE, CONTIGUOUS_REQUEST_ROWS_TYPE, SIDES_TYPE))
def _scan_steps(steps: Words, rows: Words, sides: Sides) -> tuple[int, int, np.uint64, int]:
    features = kinds = break_count = 0
    remote_ns = increment_ns = np.uint64(0)
    for index in range(len(steps)):
        (step, reason, _, leg_count), (first_row, end_row, _) = read_step(steps, index), read_row_range(steps, index)
        kinds |= 1 << (step & 31)
        features |= versions.PREPARE if step == Step.RESERVE else 0
        features |= versions.MEASURED_STEP if step <= Step.DECIDE and reason else 0
        features |= versions.BLOCKED_ABORT if _DEBITS_BLOCKED <= reason <= _CREDITS_BLOCKED else 0
        features |= versions.CHAIN_STEP if max(leg_count, end_row - first_row) > 1 else 0
        # The other steps change velocity limits only after a RESERVE in the same log.
        ignored_features = 0 if step <= Step.DECIDE or step == Step.ABORT else versions.LIMIT_EXEMPT
        for row in range(first_row, end_row):
            features |= _read_row_features(rows, row) & ~ignored_features
            kind, flags = read_kind_and_flags(rows, row)
            features |= versions.BALANCING_STEP if flags & _BALANCING else 0
            if step == Step.RESERVE and (flags & _BALANCING or (kind > Kind.RESERVE and kind != Kind.REVERSE)):
                features |= versions.ISOLATED_STEP
            if step == Step.HOLD or (step == Step.COMMIT and kind == Kind.ADJUST):
                features |= versions.TIMEOUT_START
        if leg_count == 1 and steps[index, STEP_ATTEMPT] and Step.RELEASE <= step <= Step.ABORT:
            features |= versions.ISOLATED_STEP
        if step == Step.RESERVE and steps[index, STEP_ATTEMPT] > TENTATIVE_BIT:
            features |= versions.NAMED_FENCE
        time_ns = steps[index, TIME_WORD]
        if step == Step.DECIDE:
            remote_ns = max(remote_ns, time_ns)
        elif time_ns and (step == Step.COMMIT or step == Step.HOLD):  # noqa: PLR1714
            remote_ns = max(remote_ns, time_ns + np.uint64(leg_count - 1))
        if index:
            previous_increment_ns, increment_ns = increment_ns, time_ns - steps[index - 1, TIME_WORD]
            break_count += (
                increment_ns > np.uint64(1)
                or (index > 1 and increment_ns != previous_increment_ns)
                or steps[index, STEP_WORD] != steps[index - 1, STEP_WORD]
                or steps[index, ROWS_WORD] != steps[index - 1, ROWS_WORD] + np.uint64(1)
                or sides[first_row, 0] != sides[first_row - 1, 0]
                or sides[first_row, 1] != sides[first_row - 1, 1]
            )
    return features, kinds, remote_ns, break_count


def scan_steps(record: StepRecord) -> StepScan:
    """Summarize two-phase commit steps whose row ranges are valid."""
    rows, sides = np.ascontiguousarray(record.rows), np.ascontiguousarray(record.sides)
    features, kinds, remote_ns, break_count = _scan_steps(step_words(record.steps), rows, sides)
    if has_resolved_legs(record.amounts):
        features |= versions.RESOLVED_PLAN
    return StepScan(features, kinds, int(remote_ns), break_count)
