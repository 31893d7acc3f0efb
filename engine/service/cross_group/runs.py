"""Handles a router's request to reserve, decide or settle plain posts in one group (`engine.core.cross_group.runs`)."""

from itertools import compress

import numpy as np
from msgspec.structs import replace

from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.core.checks.validation import fault_text, faults_of
from engine.core.cross_group.runs.request import RunRequest, decode_runs, require_valid_runs
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.step_record import StepsDecodeError
from engine.core.formats.records import RECORD_BYTES, as_words
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.service.in_doubt.controls import mask_forced_on_limits
from engine.service.in_doubt.prepare_gate import Mask
from engine.service.pipeline.run_queue import REQUEST_BYTES_MAX, RunSubmission
from engine.service.pipeline.submission import Caller
from engine.service.replica import Replica


async def handle_runs(
    replica: Replica, request: RunRequest, caller: Caller, deadline_s: float
) -> tuple[RunResults, int]:
    """Log and apply a valid request that may have to wait, and return its results with their log index.

    `deadline_s` is in event loop time. Raises `CallFailed`.
    """
    is_held = mask_skipped_rows(replica, request)
    if is_held is not None:
        request = request.select_rows(~is_held)
        caller = replace(caller, row_identities=tuple(compress(caller.row_identities, ~is_held)))
    submission = RunSubmission(request, request.settled_count, caller, deadline_s)
    if len(request.rows) or submission.settled_count:
        await replica.submit_steps(submission)
    results = submission.results
    if is_held is not None:
        skipped = np.union1d(np.flatnonzero(is_held), np.flatnonzero(~is_held)[results.skipped])
        results = results._replace(skipped=skipped)
    return results, submission.log_index


def mask_skipped_rows(replica: Replica, request: RunRequest) -> Mask | None:
    """Return which transfers to skip because they need the rules of ordinary steps or because waiting requests go
    first, or None if there are none.
    """
    is_held = mask_forced_on_limits(replica.machine.ledger_state, request.rows)
    if replica.prepare_gate.has_waiters:
        is_gated = replica.prepare_gate.mask_held_rows(request.rows) & (request.sides[:, 0] == replica.identity.group)
        is_held = is_gated if is_held is None else is_held | is_gated
    return is_held if is_held is not None and is_held.any() else None


def read_valid_runs(rows: bytes | memoryview, payload: bytes, group: int) -> tuple[RunRequest, int]:
    """Decode a request, and return it with the number of transfers that it settles. Raises `CallFailed`."""
    try:
        if len(rows) % RECORD_BYTES:
            raise StepsDecodeError(
                f"the rows of a cross-group batch must be a multiple of {RECORD_BYTES} bytes; got {len(rows)} bytes"
            )
        words = as_words(rows)
        request = decode_runs(words if words.flags.aligned else words.copy(), payload)
        settled_count = require_valid_runs(request, group)
    except StepsDecodeError as error:
        raise CallFailed(
            invalid(Reason.STEPS_UNREADABLE, f"{error}; check that all servers run the same release", field="steps")
        ) from error
    if not len(request.rows) and not settled_count:
        raise CallFailed(
            invalid(
                Reason.BATCH_EMPTY,
                "the cross-group batch is empty: it has neither transfers nor settlements; send at least one of them",
            )
        )
    if len(request.rows) > BATCH_TRANSFERS_MAX or request.encoded_bytes > REQUEST_BYTES_MAX:
        message = f"a call carries at most {BATCH_TRANSFERS_MAX} transfers and {REQUEST_BYTES_MAX} bytes; split it"
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, message))
    if len(request.rows) and np.count_nonzero(faults := faults_of(request.rows)):
        row = int(np.flatnonzero(faults)[0])
        reason, field, message = fault_text(int(faults[row]))
        raise CallFailed(invalid(reason, message, field=field, item=row))
    return request, settled_count
