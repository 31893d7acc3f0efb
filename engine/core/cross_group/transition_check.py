"""Runs the kernel on two-phase commit steps, and checks that the steps it stored made legal transitions (I9)."""

from typing import Final

import numpy as np

from engine.core.apply.batch import MISSING_ROW_MESSAGE
from engine.core.checks.invariants import require_invariant
from engine.core.compiler.direct_calls import skip_type_checks
from engine.core.compiler.jit import entry
from engine.core.cross_group.kernel.open_transactions import read_record_count, read_step_kind
from engine.core.cross_group.kernel.steps import apply_step_batch
from engine.core.cross_group.states import NEXT_STATE, State, Step
from engine.core.formats.words import BYTE_MASK
from engine.core.kernel.arrays import INCONSISTENT, STEPS_TYPE, TRANSACTION_COUNT, StepArrays, WorkArrays
from engine.core.kernel.constants import STEP_EXPIRE
from engine.core.kernel.u128 import I64
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode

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


def execute_steps(ledger_state: LedgerState, work: WorkArrays, arrays: StepArrays) -> int:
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
