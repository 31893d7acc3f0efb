"""The compiled rule that withholds the refusals of outdated plans. `engine.core.replanning` explains it."""

from typing import Final

import numpy as np

from engine.core.compiler.jit import outlined
from engine.core.cross_group.kernel.in_doubt import read_caller_flags
from engine.core.formats.records import LAST_WORD
from engine.core.kernel.arrays import RULES_VERSION, STORED_PAYMENT_RULES, WorkArrays
from engine.core.kernel.constants import (
    OUTCOME_AMOUNT_ALREADY_COMMITTED,
    OUTCOME_CONDITION_FAILED,
    OUTCOME_CREDIT_LIMIT_EXCEEDED,
    OUTCOME_INSUFFICIENT_FUNDS,
    OUTCOME_RESERVATION_ALREADY_COMMITTED,
    OUTCOME_TOTAL_DIFFERS,
)
from engine.core.kernel.stored_records import RESERVE, REVERSE, extract_kind
from engine.core.kernel.u128 import I64, U64, ZERO
from engine.core.replanning import PlanFlag

_FROM_ORIGINALS: Final = np.uint64(PlanFlag.FROM_ORIGINALS)
_FROM_FUNDS: Final = np.uint64(PlanFlag.FROM_FUNDS)


@outlined
def is_outdated(work: WorkArrays, record_index: I64, refusal: U64, is_participant: bool) -> bool:
    """Return whether the refusal of a batch record must not be stored, because a change of state can explain it."""
    if work.counts[RULES_VERSION] < STORED_PAYMENT_RULES:
        return False
    flags, kind = read_caller_flags(work, record_index), extract_kind(work.batch[record_index, LAST_WORD])
    if kind <= RESERVE:
        has_lost_funds = refusal == OUTCOME_INSUFFICIENT_FUNDS or refusal == OUTCOME_CONDITION_FAILED
        return bool(flags & _FROM_FUNDS != ZERO and has_lost_funds)
    has_no_funds = refusal == OUTCOME_INSUFFICIENT_FUNDS or refusal == OUTCOME_CREDIT_LIMIT_EXCEEDED
    has_changed = OUTCOME_RESERVATION_ALREADY_COMMITTED <= refusal <= OUTCOME_AMOUNT_ALREADY_COMMITTED
    return bool(
        flags & _FROM_ORIGINALS != ZERO
        and (has_changed or refusal == OUTCOME_TOTAL_DIFFERS or (has_no_funds and is_participant and kind == REVERSE))
    )
