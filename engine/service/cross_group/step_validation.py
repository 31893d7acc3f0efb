"""Decodes and validates the two-phase commit steps of a request.

A correct router or recovery worker never sends invalid steps, so one invalid step fails all steps that came with it.
"""

from typing import Final

import numpy as np

from engine.core.bounds import BATCH_TRANSFERS_MAX, CHAIN_LEGS_MAX, TRANSACTION_GROUPS_MAX
from engine.core.checks.validation import fault_text
from engine.core.cross_group.kernel.step_payload import are_single_transfer_steps
from engine.core.cross_group.plan import PlanFault
from engine.core.cross_group.step_checks import StepError, find_invalid_step
from engine.core.cross_group.step_record import StepRecord, StepsDecodeError, decode_steps, view_step_arrays
from engine.rpc.faults import CallFailed, Reason, invalid

STEPS_MAX: Final = BATCH_TRANSFERS_MAX
"""Maximum number of two-phase commit steps per call, or per part of a combined request."""

_ERROR_TEXTS: Final[dict[StepError, tuple[str, str]]] = {
    StepError.UNKNOWN_STEP: (Reason.STEPS_UNREADABLE, "has a kind that this release does not know"),
    StepError.INVALID_GROUP: (Reason.PLAN_DIFFERS, "names an invalid group number"),
    StepError.WRONG_GROUP: (Reason.PLAN_DIFFERS, "has a plan that gives this group no part in it"),
    StepError.INVALID_LEG: (Reason.STEPS_UNREADABLE, "names a leg that its chain does not have"),
    StepError.INVALID_REASON: (Reason.STEPS_UNREADABLE, "must have a reason if and only if it is an ABORT"),
    StepError.TOO_MANY_LEGS: (PlanFault.CHAIN_TOO_LONG, f"has a chain of more than {CHAIN_LEGS_MAX} legs: split it"),
    StepError.INCOMPLETE_CHAIN: (Reason.STEPS_UNREADABLE, "does not carry the complete chain that it names"),
    StepError.TOO_MANY_GROUPS: (Reason.PLAN_DIFFERS, f"has a chain over more than {TRANSACTION_GROUPS_MAX} groups"),
    StepError.INVALID_RESOLVED_LEG: (Reason.PLAN_DIFFERS, "has an invalid resolved leg"),
    StepError.UNRESOLVED_LEG: (
        Reason.PLAN_DIFFERS,
        "leaves a leg unresolved, or names the wrong coordinator for its original",
    ),
    StepError.UNRESOLVED_REVERSAL: (
        Reason.PLAN_DIFFERS,
        "reverses all that is left of a transfer, so its plan must state the amount",
    ),
    StepError.MISPLACED_LEG: (Reason.PLAN_DIFFERS, "places a leg in different groups than its original transfer"),
    StepError.WRONG_DIGEST: (Reason.PLAN_DIFFERS, "has a digest that does not match its transfers and plan"),
}


def read_valid_steps(rows: bytes, payload: bytes, group: int) -> StepRecord:
    """Decode steps. Raises `CallFailed` (INVALID_ARGUMENT) unless `group` may log all of them."""
    try:
        record = decode_steps(rows, payload)
    except StepsDecodeError as error:
        raise CallFailed(
            invalid(Reason.STEPS_UNREADABLE, f"{error}; check that all servers run the same release", field="steps")
        ) from error
    if not 1 <= len(record.steps) <= STEPS_MAX:
        message = (
            f"a cross-group request must carry 1 to {STEPS_MAX} two-phase commit commands, not {len(record.steps)}; "
            "split the request"
        )
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE if len(record.steps) else Reason.BATCH_EMPTY, message))
    return StepRecord(record.rows, record.steps, record.sides, record.amounts, validate_steps(record, group))


def validate_steps(record: StepRecord, group: int) -> bool:
    """Return whether valid steps fit the compact format. Raises `CallFailed` (INVALID_ARGUMENT) for invalid steps."""
    if (invalid_step := find_invalid_step(record, group)) is not None:
        error, index, transfer_fault = invalid_step
        if transfer_fault:
            reason, field, message = fault_text(transfer_fault)
            raise CallFailed(invalid(reason, message, field=field, item=index))
        reason, problem = _ERROR_TEXTS[error]
        raise CallFailed(
            invalid(
                reason,
                f"invalid cross-group request: two-phase commit command {index} for group {group} {problem}; check "
                "that all servers run the same release",
                field="steps",
                item=index,
            )
        )
    if len(record.steps) != len(record.rows):
        return False
    return bool(are_single_transfer_steps(*view_step_arrays(record), np.uint64(group)))
