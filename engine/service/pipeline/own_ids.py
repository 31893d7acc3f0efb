"""Admits a request with unclaimed ids only if this group can check them alone (`engine.core.cross_group.id_claims`).

That is the case if the ids belong to this group's slots, and no other group can store their transfers first. This test
reads only the placement. The search for claims follows while the log record is applied.
"""

from typing import Final

import numpy as np

from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_checks import mark_opening_rows
from engine.core.cross_group.step_record import StepRecord, view_step_arrays
from engine.core.formats.records import ID, Words, as_words
from engine.core.ledger_state import LedgerState
from engine.core.placement import compute_account_slots
from engine.rpc.faults import IDS_NOT_CLAIMED, CallFailed
from engine.service.pipeline.run_queue import RunSubmission
from engine.service.pipeline.step_queue import StepSubmission
from engine.service.pipeline.submission import Submission

_RESERVE: Final = int(Step.RESERVE)


def require_own_ids(request: Submission | StepSubmission | RunSubmission, state: LedgerState) -> None:
    """Raise `CallFailed` unless each transfer that this group would store first has an id of this group."""
    if (settings := state.settings) is None:
        raise CallFailed(IDS_NOT_CLAIMED)
    slots = compute_account_slots(
        _select_opening_rows(request, state.group), ID, settings.hash_seed, settings.placement_hash
    )
    if 0 in state.tables.slot_is_ours.take(slots).tobytes():
        raise CallFailed(IDS_NOT_CLAIMED)


def _select_opening_rows(request: Submission | StepSubmission | RunSubmission, group: int) -> Words:
    """Return the callers' transfers that no other group has stored before this request, shape (n, 16)."""
    if isinstance(request, Submission):
        return as_words(request.rows_bytes(0, request.count))
    if isinstance(request, RunSubmission):
        return _select_prepared_rows(request.record)
    return _select_opening_legs(request.record, group)


def _select_prepared_rows(request: RunRequest) -> Words:
    headers = request.runs[:, 0].tolist()
    is_prepare = [header >> 32 & 0xFF == _RESERVE for header in headers]
    if all(is_prepare):
        return request.rows
    return request.rows.compress(np.repeat(is_prepare, [header & 0xFFFF_FFFF for header in headers]), axis=0)


def _select_opening_legs(record: StepRecord, group: int) -> Words:
    """Do the work of `_select_opening_rows` for ordinary steps. Raises `CallFailed` if another group may be first."""
    # The coordinators of a resolved plan's originals are participants too.
    has_other_originals = bool({*record.amounts["original_coordinator"].tolist()} - {0, group + 1})
    is_opening = np.empty(len(record.rows), np.bool_)
    if not mark_opening_rows(*view_step_arrays(record), group, has_other_originals, is_opening):
        raise CallFailed(IDS_NOT_CLAIMED)
    return record.rows.compress(is_opening, axis=0)
