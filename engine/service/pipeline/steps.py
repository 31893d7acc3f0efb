"""Decodes, validates, packs and answers the writes of cross-group transactions, which go into STEPS records.

*Steps* are ordinary two-phase commit steps. A write of steps may be split between records at any point, because each
step takes effect independently. Its size is counted in payload version 1. Batched steps, whose transactions have one
transfer each, are written in version 2, which is a quarter shorter. Their records may be twice as large, because the
fixed cost per record is a large part of their total cost.

*Runs* reserve, decide or settle plain posts in bulk (`engine.core.cross_group.runs`). A write of runs is one item, so
that its accepted transfers have consecutive journal positions.

A correct router or recovery worker never sends invalid steps, so one invalid step fails all steps that came with it.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from engine import failpoints
from engine.core.bounds import (
    BATCH_TRANSFERS_MAX,
    CHAIN_LEGS_MAX,
    IDENTITY_BYTES_MAX,
    LOG_RECORD_CALLERS_MAX,
    SHARED_RECORD_BYTES_MAX,
    TRANSACTION_GROUPS_MAX,
)
from engine.core.checks.validation import fault_text, faults_of
from engine.core.cross_group.kernel.step_payload import RUN_WORDS
from engine.core.cross_group.plan import PlanFault
from engine.core.cross_group.runs.request import (
    SETTLED_ROWS_MAX,
    RunRequest,
    decode_runs,
    encode_requests,
    require_valid_runs,
)
from engine.core.cross_group.runs.results import CombinedResults, RunResults, split_results
from engine.core.cross_group.states import State, Step
from engine.core.cross_group.step_checks import StepError, find_invalid_step, mark_opening_rows
from engine.core.cross_group.step_record import (
    PAYLOAD_HEADER,
    STEP,
    STEP_AMOUNT,
    StepRecord,
    StepsDecodeError,
    decode_steps,
    encode_steps,
    join_steps,
    select_steps,
    view_step_arrays,
)
from engine.core.cross_group.step_responses import (
    ON_RECORD,
    OTHER_TRANSACTION,
    StepResponses,
    join_step_responses,
    split_step_responses,
)
from engine.core.formats.log_record import CALLER, HEADER_BYTES
from engine.core.formats.records import RECORD_BYTES, Words, as_words
from engine.failpoints import Failpoint
from engine.rpc.faults import IDS_NOT_CLAIMED, CallFailed, Reason, invalid
from engine.service.pipeline.write import Caller, Packed, Slice, Write, WriteQueue, list_callers
from engine.storage.apply.record_applier import Results

STEPS_MAX: Final = BATCH_TRANSFERS_MAX
"""Maximum number of two-phase commit steps per call, or per part of a combined request."""
STEPS_TARGET_MULTIPLIER: Final = 5
"""Target number of two-phase commit steps per log record, as a multiple of the target number of transfers per record.

A STEPS record has twice the fixed cost on each replica, so the steps of one large batch should fit into one record.
"""
ROW_BYTES: Final = RECORD_BYTES + 4
"""Size in bytes of one transfer row together with the group numbers of its debit and credit accounts."""
STEP_BYTES: Final = STEP.itemsize + ROW_BYTES
"""Size in bytes of a two-phase commit step with one transfer, in the uncompressed payload format (version 1)."""
BATCHED_STEP_BYTES: Final = RECORD_BYTES + 16
"""Size in the log of a single-transfer two-phase commit step in the compact format: the transfer row and a 16-byte
digest.
"""
BATCHED_TARGET_MULTIPLIER: Final = 2
"""Target size of a log record of single-transfer two-phase commit steps, as a multiple of the normal target for step
records.

It fits the steps of two large batches.
"""
BATCHED_BYTES_MAX: Final = (SHARED_RECORD_BYTES_MAX - (96 << 10)) // BATCHED_STEP_BYTES * STEP_BYTES
STEPS_PER_BREAK_MIN: Final = 128
"""Steps count as batched only if they continue each other for this long on average, so that they make few runs."""
RUNS_TARGET_MULTIPLIER: Final = 8
"""The number of transfers at which a record of runs is full, as a multiple of that number for local transfers.

A caller of a cross-group transfer waits for two records, so fewer and larger records save more than they delay.
"""
_CALLERS_BYTES: Final = 2 * (CALLER.size + IDENTITY_BYTES_MAX)
"""The most space that one caller takes in the caller table, with an entry for its runs and one for settlements."""
_RECORD_ROOM_BYTES: Final = SHARED_RECORD_BYTES_MAX - HEADER_BYTES - PAYLOAD_HEADER.size - 8
REQUEST_BYTES_MAX: Final = _RECORD_ROOM_BYTES - _CALLERS_BYTES
"""The largest `RunRequest.encoded_bytes` that fits in a log record."""
_RESERVE: Final = int(Step.RESERVE)

FAILPOINTS_BEFORE_LOGGING: Final = {
    Step.RESERVE: Failpoint.NODE_BEFORE_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_BEFORE_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_BEFORE_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_BEFORE_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_BEFORE_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_BEFORE_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_BEFORE_EXPIRE_LOGGED,
}
FAILPOINTS_AFTER_LOGGING: Final = {
    Step.RESERVE: Failpoint.NODE_AFTER_RESERVE_LOGGED,
    Step.DECIDE: Failpoint.NODE_AFTER_DECIDE_LOGGED,
    Step.COMMIT: Failpoint.NODE_AFTER_COMMIT_LOGGED,
    Step.RELEASE: Failpoint.NODE_AFTER_RELEASE_LOGGED,
    Step.ABORT: Failpoint.NODE_AFTER_ABORT_LOGGED,
    Step.HOLD: Failpoint.NODE_AFTER_HOLD_LOGGED,
    Step.EXPIRE: Failpoint.NODE_AFTER_EXPIRE_LOGGED,
}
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


class StepItems(NamedTuple):
    """The items of a write of steps."""

    record: StepRecord
    kinds: int
    """The bit `1 << step` of each `Step` that occurs."""
    is_batched: bool
    """Whether each step takes only `BATCHED_STEP_BYTES` in the log."""
    has_dependents: bool


class RunItems(NamedTuple):
    """The only item of a write of runs."""

    record: RunRequest
    kinds: int
    settled_count: int


Steps: TypeAlias = Write[StepItems, list[StepResponses]]
"""A write of steps. Its results have one entry per record."""
Runs: TypeAlias = Write[RunItems, RunResults]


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
    validate_steps(record, group)
    return record


def validate_steps(record: StepRecord, group: int) -> None:
    """Raise `CallFailed` (INVALID_ARGUMENT) if `group` must not log one of the steps."""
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


def select_opening_rows(write: Steps, group: int) -> Words:
    """Return the transfers that no other group has stored. Raises `CallFailed` if another may store one first."""
    record = write.items.record
    # The coordinators of a resolved plan's originals are participants too.
    has_other_originals = bool({*record.amounts["original_coordinator"].tolist()} - {0, group + 1})
    is_opening = np.empty(len(record.rows), np.bool_)
    if not mark_opening_rows(*view_step_arrays(record), group, has_other_originals, is_opening):
        raise CallFailed(IDS_NOT_CLAIMED)
    return record.rows.compress(is_opening, axis=0)


def select_prepared_rows(write: Runs, _group: int) -> Words:
    """Return the transfers that this group prepares."""
    rows, headers = write.items.record.rows, write.items.record.runs[:, 0].tolist()
    if all(is_prepare := [header >> 32 & 0xFF == _RESERVE for header in headers]):
        return rows
    return rows.compress(np.repeat(is_prepare, [header & 0xFFFF_FFFF for header in headers]), axis=0)


def compute_step_target(queue: WriteQueue) -> int:
    """Return the size of a full record that starts with the next waiting steps."""
    bytes_target, batched_target = _compute_targets(queue)
    return batched_target if next(iter(queue.urgent or queue.ordinary)).items.is_batched else bytes_target


def _compute_targets(queue: WriteQueue) -> tuple[int, int]:
    bytes_target = min(STEPS_TARGET_MULTIPLIER * queue.target_rows * STEP_BYTES, SHARED_RECORD_BYTES_MAX * 3 // 4)
    return bytes_target, min(BATCHED_TARGET_MULTIPLIER * bytes_target, BATCHED_BYTES_MAX)


def fill_steps(queue: WriteQueue) -> list[Slice]:
    """Take the steps of the next record. The steps of open transactions go first."""
    bytes_target, batched_target = _compute_targets(queue)
    slices, is_batched, room_bytes = list[Slice](), True, batched_target
    while room_bytes > 0 and len(slices) < LOG_RECORD_CALLERS_MAX and (write := queue.peek()):
        if is_batched and not write.items.is_batched:
            is_batched, room_bytes = False, room_bytes - batched_target + bytes_target
        first, last, size_bytes, step_room_bytes = write.next_item, write.count, write.queued_bytes, room_bytes
        ranges = _list_caller_ranges(write, first, last)
        if write.caller.row_identities:  # The entries of many callers can exceed the margin of a full record.
            step_room_bytes -= _count_caller_bytes(ranges)
        if size_bytes > step_room_bytes:
            ends = np.cumsum(_list_step_sizes(write.items.record)[first:])
            last = first + max(1, int(ends.searchsorted(step_room_bytes, "right")))
            size_bytes, ranges = int(ends[last - first - 1]), _list_caller_ranges(write, first, last)
        if slices and (size_bytes > step_room_bytes or write.marks != slices[0].write.marks):
            break
        slices.append(queue.take(write, last - first, size_bytes, ranges))
        room_bytes -= size_bytes + _count_caller_bytes(ranges)
    return slices


def _list_step_sizes(record: StepRecord) -> npt.NDArray[np.int64]:
    steps_of_amounts = np.searchsorted(record.steps["first_row"], record.amounts["row"], "right") - 1
    amount_counts = np.bincount(steps_of_amounts, minlength=len(record.steps))
    return STEP.itemsize + ROW_BYTES * record.steps["rows"].astype(np.int64) + STEP_AMOUNT.itemsize * amount_counts


def _list_caller_ranges(write: Steps, first: int, last: int) -> list[tuple[str, int]]:
    """Return the identity and row count of each caller's range among the steps from `first` up to `last`."""
    first_row = int(write.items.record.steps["first_row"][first]) if first else 0
    end_row = int(write.items.record.steps["first_row"][last]) if last < write.count else write.row_count
    return write.caller.list_ranges(first_row, end_row - first_row, write.row_count)


def _count_caller_bytes(ranges: list[tuple[str, int]]) -> int:
    """Return the space that a call needs in a log record for its caller entries and one run-length header.

    The size is scaled to the queue's units, in which a compact step counts as `STEP_BYTES`.
    """
    size_bytes = 8 * RUN_WORDS
    for identity, _ in ranges:
        size_bytes += CALLER.size + len(identity.encode())
    return size_bytes * STEP_BYTES // BATCHED_STEP_BYTES + 1


def pack_steps(slices: list[Slice]) -> Packed:
    """Return the rows of the slices, with their steps as the payload."""
    _reach_failpoints(FAILPOINTS_BEFORE_LOGGING, slices)
    records = [slice_steps(piece.write.items.record, piece.first, piece.first + piece.count) for piece in slices]
    record = records[0] if len(records) == 1 else join_steps(records)
    payload = encode_steps(StepRecord(record.rows, record.steps, record.sides, record.amounts, compact=True))
    return Packed([np.ascontiguousarray(record.rows).data.cast("B")], payload, list_callers(slices))


def store_step_responses(slices: list[Slice], results: Results) -> None:
    """Append the responses to a record's steps to the results of their writes."""
    _reach_failpoints(FAILPOINTS_AFTER_LOGGING, slices)
    responses = split_step_responses(cast(StepResponses, results), [piece.count for piece in slices])
    for piece, own_responses in zip(slices, responses, strict=True):
        piece.write.results.append(own_responses)


def join_responses(write: Steps) -> StepResponses:
    """Return the responses to all steps of an ended write, in request order."""
    return write.results[0] if len(write.results) == 1 else join_step_responses(write.results)


def compute_run_target(queue: WriteQueue) -> int:
    """Return the size of the journal rows at which a record of runs is full."""
    return RUNS_TARGET_MULTIPLIER * queue.limits.log_record_bytes_target


def fill_runs(queue: WriteQueue) -> list[Slice]:
    """Take the runs of the next record. Decisions and settlements go first."""
    slices, room_bytes, record_bytes, settled_count = list[Slice](), compute_run_target(queue), 0, 0
    while room_bytes > 0 and (write := queue.peek()):
        ranges = write.caller.list_ranges(0, write.row_count, write.row_count)
        record_bytes += write.items.record.encoded_bytes + _CALLERS_BYTES * max(1, len(ranges))
        settled_count += write.items.settled_count
        if slices and (record_bytes > _RECORD_ROOM_BYTES or settled_count > SETTLED_ROWS_MAX):
            break
        room_bytes -= write.queued_bytes
        slices.append(queue.take(write, 1, write.queued_bytes, ranges))
    return slices


def pack_runs(slices: list[Slice]) -> Packed:
    """Return the rows of the slices, with their runs and settlements as the payload."""
    _reach_failpoints(FAILPOINTS_BEFORE_LOGGING, slices)
    writes = [piece.write for piece in slices]
    requests = [write.items.record for write in writes]
    rows = [np.ascontiguousarray(request.rows).data.cast("B") for request in requests if len(request.rows)]
    settlements = [Slice(write, 0, 1, [(write.caller.identity, write.items.settled_count)]) for write in writes]
    return Packed(rows, encode_requests(requests), list_callers(slices + settlements))


def store_run_results(slices: list[Slice], results: Results) -> None:
    """Give each write the results of its own runs."""
    _reach_failpoints(FAILPOINTS_AFTER_LOGGING, slices)
    all_results = cast(RunResults, results.runs if isinstance(results, CombinedResults) else results)
    for piece, own in zip(slices, split_results(all_results, [piece.write.row_count for piece in slices]), strict=True):
        piece.write.results = own


def _reach_failpoints(points: Mapping[Step, Failpoint], slices: list[Slice]) -> None:
    if failpoints.armed:
        for step in sorted(points):
            if any(piece.write.items.kinds >> step & 1 for piece in slices):
                failpoints.reach(points[step])


def select_callers_steps(
    record: StepRecord, caller: Caller, wanted: npt.NDArray[np.bool_]
) -> tuple[StepRecord, Caller]:
    """Return the steps that the mask `wanted` selects, together with the caller of their rows."""
    if caller.row_identities:
        caller = caller.select_rows(wanted.repeat(record.steps["rows"]))
    return select_steps(record, wanted), caller


def slice_steps(record: StepRecord, first: int, last: int) -> StepRecord:
    """Return the two-phase commit steps from index `first` up to but excluding `last`, with their transfers, as a
    separate `StepRecord`.
    """
    if not first and last == len(record.steps):
        return record
    first_row = int(record.steps["first_row"][first])
    last_row = int(record.steps["first_row"][last]) if last < len(record.steps) else len(record.rows)
    steps = record.steps[first:last].copy()
    steps["first_row"] -= np.uint32(first_row)
    from_amount, to_amount = np.searchsorted(record.amounts["row"], (first_row, last_row))
    amounts = record.amounts[from_amount:to_amount].copy()
    amounts["row"] -= np.uint32(first_row)
    return StepRecord(record.rows[first_row:last_row], steps, record.sides[first_row:last_row], amounts)


def count_duplicate_prepares(record: StepRecord, answers: npt.NDArray[np.void], group: int) -> int:
    """Count the retried cross-group transfers in a log record of two-phase commit steps.

    A transfer is a retry if the response to its prepare (RESERVE) step shows that it was already stored. Every
    participant except the coordinator receives that step, so only the lowest-numbered of those groups counts the
    transfer. A retried dependent transfer may be routed to different groups, and is then not counted.
    """
    steps, is_repeated = record.steps, answers["flags"] & (ON_RECORD | OTHER_TRANSACTION) == ON_RECORD
    is_repeated &= (steps["step"] == int(Step.RESERVE)) & (answers["state"] != int(State.NONE))
    if not (count := int(np.count_nonzero(is_repeated))) or len(steps) == len(record.rows):
        return count
    is_earlier_group = (record.sides < group) & (record.sides != steps["decider"].repeat(steps["rows"])[:, None])
    has_earlier_group = np.logical_or.reduceat(is_earlier_group.any(axis=1), steps["first_row"])
    has_own_leg = np.logical_or.reduceat((record.sides == group).any(axis=1), steps["first_row"])
    return int(steps["legs"][is_repeated & ((steps["legs"] == 1) | has_own_leg & ~has_earlier_group)].sum())
