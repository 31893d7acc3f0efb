"""Handles the steps and runs of cross-group transactions that may need more than a place in the log.

The group validates the steps, logs the new ones and responds in request order.

If the steps are probably a retry, those that are already on record are answered from applied state without being
logged. This is safe because an old state was once true. A prepare that has since been withdrawn does no harm, because
the coordinator's fence rejects a DECIDE that relies on it.

ASK, the status query, is never logged, but it waits for a read barrier. Its sender refuses transfers if no group knows
the transaction, and a new leader may not have applied every acknowledged record yet. A final state needs no barrier.
"""

from functools import partial
from itertools import compress, pairwise
from typing import Final

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from engine.core.code_sets import is_one_of
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.runs.results import RunResults
from engine.core.cross_group.states import State, Step, build_transition_table
from engine.core.cross_group.step_checks import NO_SINGLE_GROUP, find_single_groups, scan_steps
from engine.core.cross_group.step_record import (
    StepRecord,
    select_steps,
    view_step_arrays,
)
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    OTHER_TRANSACTION,
    SHORT,
    StepResponses,
    blank_step_responses,
    join_step_responses,
    merge_responses,
    take_responses,
)
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED
from engine.core.outcomes import Outcome
from engine.core.replanning import PlanFlag
from engine.core.settings import ChainRouting
from engine.rpc.faults import CallFailed, Reason, invalid
from engine.service.callers import get_chain_routing
from engine.service.cross_group.blocked_steps import (
    handle_blocked_steps,
    hold_early_dependents,
    may_have_early_dependent,
)
from engine.service.in_doubt.controls import mask_forced_on_limits
from engine.service.in_doubt.deadlocks import UNKNOWN_BLOCKER, write_blocker_report
from engine.service.in_doubt.prepare_gate import Mask
from engine.service.lookups import is_probably_stored, run_lookup
from engine.service.pipeline.kinds import wrap_runs, wrap_steps
from engine.service.pipeline.steps import (
    Steps,
    count_duplicate_prepares,
    join_responses,
    select_callers_steps,
    slice_steps,
)
from engine.service.pipeline.write import Caller, MustWait
from engine.service.replica import Replica
from engine.service.split.underfunded_steps import (
    StepBatchResult,
    build_provisional_responses,
    classify_steps,
    recall_steps,
    screen_steps,
)
from engine.storage.cross_group.stored_responses import mask_long_chain_expiries

_ACCEPTED: Final = build_transition_table() != 0
"""Whether a cross-group transaction in a given state accepts a given two-phase commit step. Shape (states, steps)."""

MULTI_LEG_PER_JOB_MAX: Final = 128
"""Maximum number of multi-leg transactions read per apply-thread job, so that a job stays short."""

_TOO_MANY_CHAINS_MESSAGE: Final = (
    "the chains of these transfers are too long for one response; send fewer ids per request"
)
_FINAL_STATES: Final = (State.POSTED, State.COMMITTED, State.REFUSED, State.TOMBSTONE)
_ASK: Final = int(Step.ASK)
_RETRIED_STEPS: Final = frozenset({Step.RESERVE, Step.DECIDE, Step.ASK})


def has_obstacle(replica: Replica, write: Steps) -> bool:
    """Return whether valid steps need `handle_steps`, because it may do more than log them."""
    record, caller, recalls = write.items.record, write.caller, replica.recalls
    if caller.attempt > 1 or write.items.kinds & 1 << _ASK:
        return True
    if replica.prepare_gate.waiters or replica.steps_in_doubt.has_entries:
        return True
    if recalls.buckets.has_buckets:
        if recalls.pending_steps or recalls.needs_attention(record.rows):
            return True
        if mask_outdated_chains(replica, record, caller) is not None:
            return True
    if caller.never_waits and _is_probable_retry(replica, record):
        return True
    return write.items.has_dependents and may_have_early_dependent(replica, record)


async def handle_steps(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float, *, check_stored_first: bool
) -> StepBatchResult:
    """Apply validated two-phase commit steps, each at most once, and return their responses.

    `check_stored_first` means that some steps may already be on record. `deadline_s` is in event loop time.
    Raises `CallFailed` unless every step gets a response.
    """
    await replica.wait_for_accounts(deadline_s)
    replica.require_leader()
    if (is_outdated := mask_outdated_chains(replica, record, caller)) is not None:
        outcomes = StepBatchResult(build_provisional_responses(len(is_outdated), IN_DOUBT), 0)
        outcomes.answers.entries["reason"] = Outcome.ACCOUNT_IS_SPLIT
        if is_outdated.all():
            return outcomes
        record, caller = select_callers_steps(record, caller, ~is_outdated)
        others = await handle_steps(replica, record, caller, deadline_s, check_stored_first=check_stored_first)
        return _replace_outcomes(outcomes, ~is_outdated, others)
    is_probable_retry = caller.never_waits and _is_probable_retry(replica, record)
    # A stored state would make a first attempt look like a retry, if its recall has logged it in the background.
    if check_stored_first or (is_probable_retry and not replica.recalls.pending_steps):
        needs_lookup = ~mask_long_chain_expiries(record.steps)
    elif scan_steps(record).kinds & 1 << _ASK:
        needs_lookup = record.steps["step"] == _ASK
    else:
        return await _pass_gate(replica, record, caller, deadline_s)
    responses, is_new = blank_step_responses(len(needs_lookup)), ~needs_lookup
    if len(indexes := needs_lookup.nonzero()[0]):
        queried_steps = select_steps(record, needs_lookup)
        stored = await _read_stored_states(replica, queried_steps, caller, deadline_s, may_be_final=is_probable_retry)
        if replica.recalls.may_create_debts(queried_steps.rows):
            use = classify_steps(replica, queried_steps)
            if caller.never_waits and use.is_forced.any():
                raise MustWait
            await replica.recalls.pay_forced_debts(use, deadline_s)
        replica.pipeline.count_duplicates(
            count_duplicate_prepares(queried_steps, stored.entries, replica.identity.group)
        )
        responses, is_new[indexes] = merge_responses(responses, indexes, stored), _accepts(stored, queried_steps)
    outcomes = StepBatchResult(responses, replica.machine.applied_index)
    if not np.count_nonzero(is_new):
        return outcomes
    return _replace_outcomes(outcomes, is_new, await _log_selected(replica, record, is_new, caller, deadline_s))


async def _log_selected(
    replica: Replica, record: StepRecord, is_new: Mask, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Log the new steps of a request whose other steps have been read from the stored state."""
    try:
        return await _pass_gate(replica, *select_callers_steps(record, caller, is_new), deadline_s)
    except CallFailed as error:
        if error.fault.reason != Reason.GROUP_FULL or is_new.all():
            raise
        # A fault that names an item makes the sender divide the request, so that the retries get their responses.
        raise CallFailed(error.fault._replace(item=int(is_new.argmax()))) from error


def _is_probable_retry(replica: Replica, record: StepRecord) -> bool:
    """Guess from the last step whether the group knows these transactions. Lanes put new transactions last."""
    return record.steps["step"].item(-1) in _RETRIED_STEPS and is_probably_stored(replica, record.rows[-1:])


async def _read_stored_states(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float, *, may_be_final: bool
) -> StepResponses:
    """Read the stored state of the cross-group transaction that each two-phase commit step belongs to.

    Status queries (ASK) wait for a read barrier. With `may_be_final`, they do so only if their states can still change.
    """
    is_query = record.steps["step"] == _ASK
    has_queries = bool(np.count_nonzero(is_query))
    needs_barrier, parts = has_queries and not may_be_final, list[StepResponses]()
    for job_steps in _split_into_jobs(record):
        job, row_count = partial(replica.machine.read_stored_responses, job_steps), len(job_steps.rows)
        parts.append(await run_lookup(replica, job, row_count, caller, deadline_s, is_linearizable=needs_barrier))
        needs_barrier = False
    responses = parts[0] if len(parts) == 1 else join_step_responses(parts)
    if not has_queries:
        return responses
    flags = responses.entries["flags"]
    # The sender of a query would take a response without a state to mean that the id is unused.
    if np.count_nonzero(flags[is_query] & IN_DOUBT):
        raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, _TOO_MANY_CHAINS_MESSAGE))
    if may_be_final:
        # Another transaction's plan changes in a cutover, which this replica may have missed.
        is_open = is_query & (~is_one_of(responses.entries["state"], _FINAL_STATES) | (flags & OTHER_TRANSACTION != 0))
        if len(indexes := is_open.nonzero()[0]):
            queries = select_steps(record, is_open)
            current = await _read_stored_states(replica, queries, caller, deadline_s, may_be_final=False)
            return merge_responses(responses, indexes, current)
    return responses


def _split_into_jobs(queried_steps: StepRecord) -> list[StepRecord]:
    """Split a lookup of two-phase commit steps into short jobs, so that log records can be applied between the jobs.

    Each job has at most `MULTI_LEG_PER_JOB_MAX` transactions with more than one transfer.
    """
    if len(queried_steps.steps) <= MULTI_LEG_PER_JOB_MAX:
        return [queried_steps]
    job_numbers = np.cumsum(queried_steps.steps["legs"] > 1) // MULTI_LEG_PER_JOB_MAX
    edges = [0, *(np.flatnonzero(np.diff(job_numbers)) + 1).tolist(), len(job_numbers)]
    return [slice_steps(queried_steps, start_index, end_index) for start_index, end_index in pairwise(edges)]


async def _pass_gate(replica: Replica, record: StepRecord, caller: Caller, deadline_s: float) -> StepBatchResult:
    """Log the steps, unless they must let waiting requests (`PrepareGate`) or a prepared original go first."""
    may_be_early = may_have_early_dependent(replica, record)
    if not may_be_early and not replica.prepare_gate.waiters:
        return await _log_unless_in_doubt(replica, record, caller, deadline_s)
    outcomes = StepBatchResult(blank_step_responses(len(record.steps)), 0)
    if may_be_early:
        outcomes = StepBatchResult(await hold_early_dependents(replica, record, caller, deadline_s), 0)
    flags = outcomes.answers.entries["flags"]
    flags[replica.prepare_gate.mask_held_steps(record)] = IN_DOUBT
    if (is_logged := flags == 0).any():
        logged = await _log_unless_in_doubt(replica, *select_callers_steps(record, caller, is_logged), deadline_s)
        outcomes = _replace_outcomes(outcomes, is_logged, logged)
        replica.prepare_gate.remove_steps(record.steps[outcomes.answers.entries["flags"] & (IN_DOUBT | SHORT) == 0])
    return outcomes


async def _log_unless_in_doubt(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Log and apply two-phase commit steps, and return a response for each.

    A step is not logged again if it is known to be still in doubt, which means that its result depends on an undecided
    transaction. It gets its cached response instead.
    """
    if not replica.steps_in_doubt.has_entries:
        return await _log_and_apply(replica, record, caller, deadline_s)
    still_in_doubt, cached_responses = await replica.steps_in_doubt.find_still_in_doubt(record)
    if not still_in_doubt.any():
        return await _log_and_apply(replica, record, caller, deadline_s)
    await handle_blocked_steps(replica, select_steps(record, still_in_doubt), cached_responses, caller)
    if still_in_doubt.all():
        return StepBatchResult(cached_responses, 0)
    result = await _log_and_apply(replica, *select_callers_steps(record, caller, ~still_in_doubt), deadline_s)
    order = np.argsort(np.argsort(still_in_doubt, kind="stable"))
    return result._replace(answers=take_responses(join_step_responses((result.answers, cached_responses)), order))


async def _log_and_apply(replica: Replica, record: StepRecord, caller: Caller, deadline_s: float) -> StepBatchResult:
    """Log and apply two-phase commit steps, with any recalls that their buckets of split accounts need."""
    recalls = replica.recalls
    if not recalls.buckets.has_buckets or not (recalls.pending_steps or recalls.needs_attention(record.rows)):
        return await _log_new_steps(replica, record, caller, deadline_s)
    is_held, needs_recall, use = screen_steps(replica, record, caller)
    # A recovery worker must wait for its recall, so that it learns whether the transaction stays blocked.
    if caller.never_waits and (use.is_forced.any() or (caller.is_recovery_worker and needs_recall.any())):
        raise MustWait
    is_logged = ~is_held & ~needs_recall
    outcomes = StepBatchResult(build_provisional_responses(len(is_held), IN_DOUBT), 0)
    if is_logged.any():
        logged_outcomes = await _log_new_steps(replica, *select_callers_steps(record, caller, is_logged), deadline_s)
        outcomes = _replace_outcomes(outcomes, is_logged, logged_outcomes)
    if needs_recall.any():
        recalled_outcomes = await _recall(replica, *select_callers_steps(record, caller, needs_recall), deadline_s)
        outcomes = _replace_outcomes(outcomes, needs_recall, recalled_outcomes)
    await recalls.pay_forced_debts(use, deadline_s)
    return outcomes


async def _log_new_steps(replica: Replica, record: StepRecord, caller: Caller, deadline_s: float) -> StepBatchResult:
    write = await replica.submit(wrap_steps(record, caller, deadline_s))
    outcomes = StepBatchResult(join_responses(write), write.log_index)
    if not np.count_nonzero(outcomes.answers.entries["flags"]):
        return outcomes
    return await resolve_step_flags(replica, record, outcomes, caller, deadline_s)


async def resolve_step_flags(
    replica: Replica, record: StepRecord, outcomes: StepBatchResult, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Handle the applied steps that were repeated, are in doubt or met an underfunded bucket."""
    flags = outcomes.answers.entries["flags"]
    replica.pipeline.count_duplicates(
        count_duplicate_prepares(record, outcomes.answers.entries, replica.identity.group)
    )
    if (flags & IN_DOUBT).any():
        # A loaded leader's next record is logged anyway, and may end the blockers just before the retry.
        if not (caller.never_waits and replica.pipeline.turns.is_loaded):
            await replica.steps_in_doubt.remember(record, outcomes.answers.entries)
        await handle_blocked_steps(replica, record, outcomes.answers, caller)
    if (is_underfunded := flags & SHORT != 0).any() and replica.recalls.rounds is not None:
        recalled_outcomes = await _recall(replica, *select_callers_steps(record, caller, is_underfunded), deadline_s)
        has_reason = (recalled_outcomes.answers.entries["flags"] & SHORT == 0) | (
            recalled_outcomes.answers.entries["reason"] != 0
        )
        is_underfunded[is_underfunded] = has_reason  # Without a reason, the router would not check the account.
        if has_reason.any():
            answers = take_responses(recalled_outcomes.answers, np.flatnonzero(has_reason))
            outcomes = _replace_outcomes(outcomes, is_underfunded, recalled_outcomes._replace(answers=answers))
    return outcomes


async def _recall(replica: Replica, record: StepRecord, caller: Caller, deadline_s: float) -> StepBatchResult:
    """Return the responses to steps that wait for a recall.

    While the recall is running, a recovery worker receives SHORT, so that it aborts a transaction that stays blocked.
    """
    pending_flag = SHORT if caller.is_recovery_worker and not caller.never_waits else IN_DOUBT
    outcomes = await recall_steps(replica, record, caller, deadline_s, pending_flag)
    entries = outcomes.answers.entries
    if (is_in_doubt := (entries["flags"] & IN_DOUBT != 0) & (entries["reason"] != 0)).any():
        blocked_steps = select_steps(record, is_in_doubt)
        answers = take_responses(outcomes.answers, np.flatnonzero(is_in_doubt))
        await replica.steps_in_doubt.remember(blocked_steps, answers.entries)
        await handle_blocked_steps(replica, blocked_steps, answers, caller)
        entries[is_in_doubt] = answers.entries
    if caller.is_recovery_worker:
        for index in np.flatnonzero(entries["flags"] & SHORT).tolist():
            write_blocker_report(entries[index], UNKNOWN_BLOCKER)
    return outcomes


def _replace_outcomes(outcomes: StepBatchResult, is_replaced: Mask, replacements: StepBatchResult) -> StepBatchResult:
    """Replace the responses to the steps that a mask selects."""
    answers = merge_responses(outcomes.answers, np.flatnonzero(is_replaced), replacements.answers)
    return StepBatchResult(answers, max(outcomes.log_index, replacements.log_index))


def _accepts(stored: StepResponses, record: StepRecord) -> npt.NDArray[np.bool_]:
    """For each two-phase commit step, return whether it would change its transaction's stored state."""
    is_same_transaction = (stored.entries["flags"] & OTHER_TRANSACTION) == 0
    is_accepted: npt.NDArray[np.bool_] = _ACCEPTED[stored.entries["state"], record.steps["step"]] & is_same_transaction
    return is_accepted


def mask_outdated_chains(replica: Replica, record: StepRecord, caller: Caller) -> Mask | None:
    """Return a mask of the RESERVE steps of chains that belong in a single group, or None if there are none.

    Such a step comes from a router that has missed a split. If this group refused the step, reads would show that
    refusal, although a retry through another router would skip this group and could be posted. This is not part of the
    kernel's route rule, because a recovery worker must be able to finish a chain that was prepared under the old plan.
    """
    steps, rows, is_routed = record.steps, record.rows, caller.epoch is not None
    if len(steps) == len(rows) or not is_routed or caller.plan_flags & PlanFlag.HOME_ROUTE:
        return None
    if get_chain_routing(replica) is not ChainRouting.ON:
        return None
    ledger_state, is_anchor = replica.machine.ledger_state, np.zeros((len(rows), 2), np.bool_)
    groups = np.empty(len(steps), np.int64)
    if not find_single_groups(ledger_state.tables, *view_step_arrays(record), is_anchor, groups):
        return None
    is_outdated: Mask = groups != NO_SINGLE_GROUP
    starts, is_dependent = steps["first_row"], (rows[:, FOLLOWED] | rows[:, FOLLOWED + 1]) != 0
    # A chain with originals crosses groups on every map, unless they all ran entirely in its anchors' home group.
    homes = ledger_state.find_homes(rows[:, DEBIT : CREDIT + 2].reshape(-1, 2)).reshape(-1, 2)
    may_use_originals = np.logical_or.reduceat(is_anchor.any(axis=1), starts) & (steps["decider"] == groups)
    must_cross = (is_anchor & (homes != groups.repeat(steps["rows"])[:, None])).any(axis=1)
    must_cross |= is_dependent & ~may_use_originals.repeat(steps["rows"])
    must_cross[record.amounts["row"][record.amounts["original_coordinator"] != 0]] = True
    is_outdated &= ~np.logical_or.reduceat(must_cross, starts)
    # Only a withdrawn chain is prepared with all sides in one group, because it must keep its first coordinator.
    is_outdated &= np.logical_or.reduceat((record.sides != replica.identity.group).any(axis=1), starts)
    return is_outdated if is_outdated.any() else None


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
    write = wrap_runs(request, request.settled_count, caller, deadline_s)
    if write.queued_bytes:
        await replica.submit(write)
    results = write.results
    if is_held is not None:
        skipped = np.union1d(np.flatnonzero(is_held), np.flatnonzero(~is_held)[results.skipped])
        results = results._replace(skipped=skipped)
    return results, write.log_index


def mask_skipped_rows(replica: Replica, request: RunRequest) -> Mask | None:
    """Return which transfers to skip because they need the rules of ordinary steps or because waiting requests go
    first, or None if there are none.
    """
    is_held = mask_forced_on_limits(replica.machine.ledger_state, request.rows)
    if replica.prepare_gate.waiters:
        is_gated = replica.prepare_gate.mask_held_rows(request.rows) & (request.sides[:, 0] == replica.identity.group)
        is_held = is_gated if is_held is None else is_held | is_gated
    return is_held if is_held is not None and is_held.any() else None
