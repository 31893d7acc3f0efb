"""Handles the two-phase commit steps of cross-group transactions in one group.

The group validates the steps, logs the new ones and responds in request order.

If the sender marks a request as a retry, steps that are already on record are answered from applied state without being
logged. This is safe because an old state was once true. A prepare that has since been withdrawn does no harm, because
the coordinator's fence rejects a DECIDE that relies on it.

ASK, the status query, is never logged, but it waits for a read barrier. Its sender refuses transfers if no group knows
the transaction, and a new leader may not have applied every acknowledged record yet.
"""

import asyncio
from functools import partial
from itertools import pairwise
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.bounds import CHAIN_LEGS_MAX, GROUPS_MAX, LEGACY_CHAIN_LEGS_MAX, TRANSACTION_GROUPS_MAX
from engine.core.code_sets import is_one_of
from engine.core.cross_group.batched_transactions import batched_digests
from engine.core.cross_group.plan import (
    LegGroups,
    PlanFault,
    TransactionPlan,
    build_transaction,
    original_ids,
    originals_within_chain,
)
from engine.core.cross_group.states import STEPS_WITH_ALL_LEGS, VALIDATED_STEPS, Step, build_transition_table
from engine.core.cross_group.step_record import (
    StepRecord,
    has_resolved_legs,
    measured_step_mask,
    read_resolved_legs,
    select_steps,
    step_words,
)
from engine.core.cross_group.step_responses import (
    IN_DOUBT,
    OTHER_TRANSACTION,
    SHORT,
    StepResponses,
    join_step_responses,
    split_step_responses,
)
from engine.core.formats.records import (
    AMOUNT,
    AMOUNT_ALL,
    FOLLOWED,
    LAST_WORD,
    LINKED_BIT,
    Flag,
    Kind,
    Words,
    as_words,
    extract_flags,
    extract_kinds,
)
from engine.core.kernel.open_transactions import DIGEST, POSITION
from engine.core.kernel.step_payload import are_single_transfer_steps
from engine.core.validation import fault_text, faults_of
from engine.core.variable_legs import has_variable_leg
from engine.replication.interface import LEVEL_7, LEVEL_8
from engine.rpc.faults import CallFailed, Reason, deadline_passed, invalid
from engine.service.account_metadata import outdated_replicas
from engine.service.api.underfunded_steps import (
    StepBatchResult,
    build_provisional_responses,
    recall_steps,
    screen_steps,
)
from engine.service.recovery.deadlocks import BlockerReport, write_blocker_report
from engine.service.replica import Replica
from engine.service.writing.in_doubt import accounts_in_doubt
from engine.service.writing.step_queue import SingleStep, has_adjustment, slice_steps, validates_exempt_transfer
from engine.service.writing.submission import Caller, count_duplicate_prepares
from engine.storage.cross_group.open_transactions import RESERVED_NS_COLUMN, OpenReferences, OpenTransaction
from engine.storage.cross_group.stored_responses import mask_long_chain_expiries
from engine.storage.state_machine import StateMachine

Flags = npt.NDArray[np.bool_]

_ACCEPTED: Final = build_transition_table() != 0
"""Whether a cross-group transaction in a given state accepts a given two-phase commit step. Shape (states, steps)."""

ACCOUNT_PAIRS_PER_JOB_MAX: Final = 64
"""Maximum number of account pairs for which one apply-thread job looks up blocking transactions."""
BLOCKERS_MAX: Final = 32
"""Maximum number of blocking transactions examined per lookup, oldest first."""

MULTI_LEG_PER_JOB_MAX: Final = 64
"""Maximum number of multi-leg transactions read per apply-thread job, which takes about 20 ms."""

_TOO_MANY_CHAINS_MESSAGE: Final = "these ids belong to more long chains than one response can hold; send fewer at once"
_DEADLINE_PASSED_MESSAGE: Final = "the deadline passed before the stored states were read; send the same steps again"


async def handle_steps(
    replica: Replica, record: StepRecord | SingleStep, caller: Caller, deadline_s: float, *, check_stored_first: bool
) -> StepBatchResult:
    """Apply validated two-phase commit steps, each at most once, and return their responses.

    `check_stored_first` means that some steps may already be on record, and is never set for a `SingleStep`.
    `deadline_s` is in event loop time. Raises `CallFailed` unless every step gets a response.
    """
    await replica.wait_for_accounts(deadline_s)
    if not replica.is_leader:
        raise CallFailed(replica.not_leader_fault())
    if validates_exempt_transfer(record):
        replica.gate.require("LIMIT_EXEMPT", LEVEL_7)
    if has_adjustment(record):
        replica.gate.require("ADJUST", LEVEL_7)
    if isinstance(record, SingleStep):
        return await _log_unless_in_doubt(replica, record, caller, deadline_s)
    if not record.compact and measured_step_mask(record.steps).any() and (outdated_ids := outdated_replicas(replica)):
        message = (
            f"replica {outdated_ids[0]} of group {replica.identity.group} would stop at these steps: finish the upgrade"
        )
        raise CallFailed(invalid(Reason.STEPS_UNREADABLE, message))
    if has_variable_leg(record.rows) and not _is_recovery_worker(caller):
        _require_readable_steps(replica, "balancing legs and reservations")
    if _starts_resolved_plan(record, caller):
        _require_readable_steps(replica, "resolved plans")
    _require_long_chain_support(replica, record, caller)
    needs_lookup = record.steps["step"] == Step.ASK
    if check_stored_first:
        needs_lookup = ~mask_long_chain_expiries(record.steps)
    if not needs_lookup.any():
        return await _log_unless_in_doubt(replica, record, caller, deadline_s)
    queried_steps = select_steps(record, needs_lookup)
    stored_responses = await _read_stored_states(replica, queried_steps, deadline_s)
    stored_index = replica.machine.applied_index
    is_on_record = ~_accepts(stored_responses, queried_steps.steps["step"])
    is_answered = np.zeros(len(needs_lookup), np.bool_)
    is_answered[needs_lookup] = is_on_record
    replica.note_duplicates(count_duplicate_prepares(queried_steps, stored_responses.entries, replica.identity.group))
    if is_answered.all():
        return StepBatchResult(stored_responses, stored_index)
    logged_result = await _log_unless_in_doubt(replica, select_steps(record, ~is_answered), caller, deadline_s)
    return StepBatchResult(
        _interleave_responses(is_answered, _select_responses(stored_responses, is_on_record), logged_result.answers),
        max(stored_index, logged_result.log_index),
    )


def _require_readable_steps(replica: Replica, feature: str) -> None:
    """Raise `CallFailed` unless the upgrade gate allows `feature`.

    The fault calls the request invalid, so that the router sends the other steps of a shared request again separately.
    """
    if fault := replica.gate.find_fault(feature, LEVEL_7):
        raise CallFailed(invalid(Reason.STEPS_UNREADABLE, fault.message))


def _require_long_chain_support(replica: Replica, record: StepRecord, caller: Caller) -> None:
    """Raise `CallFailed` if a router may be starting a chain that another replica could not finish as the leader."""
    if len(record.rows) <= LEGACY_CHAIN_LEGS_MAX or _is_recovery_worker(caller):
        return
    long_steps = record.steps["step"][record.steps["rows"] > LEGACY_CHAIN_LEGS_MAX]
    fault = replica.gate.find_fault(f"chains of more than {LEGACY_CHAIN_LEGS_MAX} legs", LEVEL_8)
    if fault and is_one_of(long_steps, (Step.ASK, Step.RESERVE)).any():
        raise CallFailed(invalid(PlanFault.CHAIN_TOO_LONG, fault.message))


def _starts_resolved_plan(record: StepRecord, caller: Caller) -> bool:
    """Return whether a router may be starting a transaction with a resolved plan, or asking whether it can.

    Decisions and recovery workers are exempt, because every group had accepted the plan before any group prepared it.
    """
    if not has_resolved_legs(record.amounts) or _is_recovery_worker(caller):
        return False
    rows = record.amounts["row"][record.amounts["original_coordinator"] != 0]
    return bool(np.repeat(_CARRIES_ALL_LEGS[record.steps["step"]], record.steps["rows"])[rows].any())


async def _read_stored_states(replica: Replica, queried_steps: StepRecord, deadline_s: float) -> StepResponses:
    """Read the stored state of the cross-group transaction that each two-phase commit step belongs to.

    If any step is a status query (ASK), the read first waits for a read barrier.
    """
    try:
        async with asyncio.timeout_at(deadline_s):
            if (queried_steps.steps["step"] == Step.ASK).any():
                await replica.barrier()
            responses = list[StepResponses]()
            for job_steps in _split_into_jobs(queried_steps):
                responses.append(await replica.applier.run(partial(replica.machine.read_stored_responses, job_steps)))
                # The sender of a query would take a response without a state to mean that the id is unused.
                if (responses[-1].entries["flags"][job_steps.steps["step"] == Step.ASK] & IN_DOUBT).any():
                    raise CallFailed(invalid(Reason.BATCH_TOO_LARGE, _TOO_MANY_CHAINS_MESSAGE))
            return join_step_responses(responses)
    except TimeoutError:
        raise CallFailed(deadline_passed(_DEADLINE_PASSED_MESSAGE)) from None


def _split_into_jobs(queried_steps: StepRecord) -> list[StepRecord]:
    """Split a lookup of two-phase commit steps into short jobs, so that log records can be applied between the jobs.

    Each job has at most `MULTI_LEG_PER_JOB_MAX` transactions with more than one transfer.
    """
    job_numbers = np.cumsum(queried_steps.steps["legs"] > 1) // MULTI_LEG_PER_JOB_MAX
    edges = [0, *(np.flatnonzero(np.diff(job_numbers)) + 1).tolist(), len(job_numbers)]
    return [slice_steps(queried_steps, start_index, end_index) for start_index, end_index in pairwise(edges)]


async def _log_unless_in_doubt(
    replica: Replica, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Log and apply two-phase commit steps, and return a response for each.

    A step is not logged again if it is known to be still in doubt, which means that its result depends on an undecided
    transaction. It gets its cached response instead.
    """
    if not replica.steps_in_doubt.has_entries:
        return await _log_and_apply(replica, steps, caller, deadline_s)
    record = steps.record() if isinstance(steps, SingleStep) else steps
    still_in_doubt, cached_responses = await replica.steps_in_doubt.find_still_in_doubt(record)
    if not still_in_doubt.any():
        return await _log_and_apply(replica, steps, caller, deadline_s)
    await _handle_in_doubt(replica, select_steps(record, still_in_doubt), cached_responses, caller)
    if still_in_doubt.all():
        return StepBatchResult(cached_responses, 0)
    result = await _log_and_apply(replica, select_steps(record, ~still_in_doubt), caller, deadline_s)
    return StepBatchResult(_interleave_responses(still_in_doubt, cached_responses, result.answers), result.log_index)


async def _log_and_apply(
    replica: Replica, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Log and apply two-phase commit steps, with any recalls that their buckets of split accounts need."""
    recalls = replica.recalls
    if not recalls.buckets.has_buckets or not (
        recalls.pending_steps
        or recalls.needs_attention(as_words(steps.row) if isinstance(steps, SingleStep) else steps.rows)
    ):
        return await _log_new_steps(replica, steps, caller, deadline_s)
    record = steps.record() if isinstance(steps, SingleStep) else steps
    is_held, needs_recall, use = screen_steps(replica, record)
    is_logged = ~is_held & ~needs_recall
    outcomes = StepBatchResult(build_provisional_responses(len(is_held), IN_DOUBT), 0)
    if is_logged.any():
        logged_outcomes = await _log_new_steps(replica, select_steps(record, is_logged), caller, deadline_s)
        outcomes = _replace_outcomes(outcomes, is_logged, logged_outcomes)
    if needs_recall.any():
        recalled_outcomes = await _recall(replica, select_steps(record, needs_recall), caller, deadline_s)
        outcomes = _replace_outcomes(outcomes, needs_recall, recalled_outcomes)
    await recalls.pay_forced_debts(use, deadline_s)
    return outcomes


async def _log_new_steps(
    replica: Replica, steps: StepRecord | SingleStep, caller: Caller, deadline_s: float
) -> StepBatchResult:
    submission = await replica.step(steps, caller, deadline_s)
    outcomes = StepBatchResult(submission.joined_responses(), submission.log_index)
    if not outcomes.answers.entries["flags"].any():
        return outcomes
    return await resolve_step_flags(replica, submission.record, outcomes, caller, deadline_s)


async def resolve_step_flags(
    replica: Replica, record: StepRecord, outcomes: StepBatchResult, caller: Caller, deadline_s: float
) -> StepBatchResult:
    """Handle the applied steps that were repeated, are in doubt or met an underfunded bucket."""
    flags = outcomes.answers.entries["flags"]
    replica.note_duplicates(count_duplicate_prepares(record, outcomes.answers.entries, replica.identity.group))
    if (flags & IN_DOUBT).any():
        await replica.steps_in_doubt.remember(record, outcomes.answers.entries)
        await _handle_in_doubt(replica, record, outcomes.answers, caller)
    if (is_underfunded := flags & SHORT != 0).any() and replica.recalls.rounds is not None:
        recalled_outcomes = await _recall(replica, select_steps(record, is_underfunded), caller, deadline_s)
        has_reason = (recalled_outcomes.answers.entries["flags"] & SHORT == 0) | (
            recalled_outcomes.answers.entries["reason"] != 0
        )
        is_underfunded[is_underfunded] = has_reason  # A router of an earlier release needs the original reason.
        if has_reason.any():
            answers = _select_responses(recalled_outcomes.answers, has_reason)
            outcomes = _replace_outcomes(outcomes, is_underfunded, recalled_outcomes._replace(answers=answers))
    return outcomes


async def _recall(replica: Replica, record: StepRecord, caller: Caller, deadline_s: float) -> StepBatchResult:
    """Return the responses to steps that wait for a recall.

    While the recall is running, a recovery worker receives SHORT, so that it aborts a transaction that stays blocked.
    """
    outcomes = await recall_steps(
        replica, record, caller, deadline_s, SHORT if _is_recovery_worker(caller) else IN_DOUBT
    )
    entries = outcomes.answers.entries
    if (is_in_doubt := (entries["flags"] & IN_DOUBT != 0) & (entries["reason"] != 0)).any():
        blocked_steps, answers = select_steps(record, is_in_doubt), _select_responses(outcomes.answers, is_in_doubt)
        await replica.steps_in_doubt.remember(blocked_steps, answers.entries)
        await _handle_in_doubt(replica, blocked_steps, answers, caller)
        entries[is_in_doubt] = answers.entries
    return outcomes


def _replace_outcomes(outcomes: StepBatchResult, is_replaced: Flags, replacements: StepBatchResult) -> StepBatchResult:
    """Replace the responses to the steps that a mask selects."""
    log_index = max(outcomes.log_index, replacements.log_index)
    if is_replaced.all():
        return StepBatchResult(replacements.answers, log_index)
    kept_answers = _select_responses(outcomes.answers, ~is_replaced)
    return StepBatchResult(_interleave_responses(is_replaced, replacements.answers, kept_answers), log_index)


async def _handle_in_doubt(replica: Replica, record: StepRecord, answers: StepResponses, caller: Caller) -> None:
    """Help to unblock the two-phase commit steps whose result depends on undecided transactions or overdue
    reservations.

    This starts the expiry of the overdue reservations. If the sender is a recovery worker, it also writes the blocking
    transaction into each step's response, for deadlock detection.
    """
    in_doubt_indexes = np.flatnonzero(answers.entries["flags"] & IN_DOUBT)
    accounts = np.unique(accounts_in_doubt(record, answers.entries, in_doubt_indexes), axis=0)
    await _end_overdue(replica, accounts.reshape(-1, 2))
    if _is_recovery_worker(caller):
        await _report_blockers(replica, record, answers, in_doubt_indexes)


def _is_recovery_worker(caller: Caller) -> bool:
    return caller.epoch is None and caller.attempt > 1


async def _report_blockers(
    replica: Replica, record: StepRecord, answers: StepResponses, indexes: npt.NDArray[np.int64]
) -> None:
    """Write the blocking transaction into the responses to the steps at `indexes`, for deadlock detection."""
    if not len(indexes):
        return
    blocked_rows = record.steps["first_row"][indexes] + answers.entries["leg"][indexes]
    ids = np.hstack(
        (accounts_in_doubt(record, answers.entries, indexes), record.rows[blocked_rows, FOLLOWED : FOLLOWED + 2])
    )
    distinct_ids, pair_indexes = np.unique(ids, axis=0, return_inverse=True)
    blockers = await _find_greatest_blockers(replica, distinct_ids)
    for step_index, pair_index in zip(indexes.tolist(), pair_indexes.reshape(-1).tolist(), strict=True):
        if (blocker := blockers[pair_index]) is not None:
            refusal = replica.refusal_prover.request_proof(record, step_index, answers.entries[step_index])
            write_blocker_report(answers.entries[step_index], blocker._replace(refusal=refusal))


async def _end_overdue(replica: Replica, accounts: Words) -> None:
    """Start recovery of the overdue reservations on these accounts, ids of shape (n, 2)."""
    machine = replica.machine

    def overdue() -> list[OpenTransaction]:
        rows = machine.book.find_accounts(accounts)
        return machine.describe_oldest_open(machine.find_overdue_on(rows[rows >= 0], replica.now_ns()), BLOCKERS_MAX)

    replica.transaction_waiter.drive(await replica.applier.run(overdue))


async def _find_greatest_blockers(replica: Replica, ids: Words) -> list[BlockerReport | None]:
    """Return one blocking transaction per blocked leg, for deadlock detection.

    `ids` has shape (n, 6), and holds the ids of two accounts and of the leg's original transfer. The original matters
    because its coordinator can have locked it without owning either account.

    Of several blocking transactions, the one with the greatest key is chosen. Every leg is examined, because a deadlock
    could otherwise stay hidden behind other waiters. See `engine.service.recovery.deadlocks`.
    """
    machine, deadlocks, blockers = replica.machine, replica.deadlock_detector, list[BlockerReport | None]()

    def blocking(legs: Words) -> list[dict[bytes, bytes]]:
        holders = machine.loader.locked_originals.find_holders()
        return [
            _oldest_ids_by_digest(
                machine,
                machine.find_transactions_on(machine.book.find_accounts(leg[:4].reshape(2, 2))),
                holders.get(leg[4:].tobytes()),
            )
            for leg in legs
        ]

    for start_index in range(0, len(ids), ACCOUNT_PAIRS_PER_JOB_MAX):
        for ids_by_digest in await replica.applier.run(
            partial(blocking, ids[start_index : start_index + ACCOUNT_PAIRS_PER_JOB_MAX])
        ):
            blockers.append(
                None
                if any(map(deadlocks.blocking_groups, ids_by_digest.values()))
                else deadlocks.find_greatest_blocker(ids_by_digest)
            )
    return blockers


def _oldest_ids_by_digest(
    machine: StateMachine, open_transactions: OpenReferences, lock_holder: int | None
) -> dict[bytes, bytes]:
    """Return the ids of the `BLOCKERS_MAX` oldest transactions in `open_transactions`, keyed by digest.

    A digest is the hash of a cross-group transaction's transfers and of the groups that take part in it.
    `lock_holder` is the table row of one more transaction to include.
    """
    oldest_indexes = open_transactions[
        np.argsort(open_transactions[:, RESERVED_NS_COLUMN], kind="stable")[:BLOCKERS_MAX], 0
    ]
    transactions = machine.book.tables.transactions[
        oldest_indexes if lock_holder is None else np.append(oldest_indexes, lock_holder)
    ]
    digests = transactions[:, DIGEST : DIGEST + 2]
    for index in np.flatnonzero(~digests.any(axis=1)).tolist():  # A run prepared it, so the table has no digest.
        state = machine.loader.transaction_states.prepared_state_at(int(transactions[index, POSITION]))
        digests[index] = np.frombuffer(state.transaction.digest, np.uint64)
    return {
        digest.tobytes(): transaction[:2].tobytes() for digest, transaction in zip(digests, transactions, strict=True)
    }


def _accepts(stored: StepResponses, steps: npt.NDArray[np.uint8]) -> npt.NDArray[np.bool_]:
    """For each two-phase commit step, return whether it would change its transaction's stored state."""
    is_same_transaction = (stored.entries["flags"] & OTHER_TRANSACTION) == 0
    is_accepted: npt.NDArray[np.bool_] = _ACCEPTED[stored.entries["state"], steps] & is_same_transaction
    return is_accepted


def _select_responses(answers: StepResponses, wanted: npt.NDArray[np.bool_]) -> StepResponses:
    """Return the responses to the two-phase commit steps that the mask `wanted` selects.

    The mask has one entry per step.
    """
    lengths, values = _runs(wanted)
    response_runs = split_step_responses(answers, lengths)
    return join_step_responses(
        [response_run for response_run, is_wanted in zip(response_runs, values, strict=True) if is_wanted]
    )


def _interleave_responses(
    use_primary: npt.NDArray[np.bool_], primary: StepResponses, others: StepResponses
) -> StepResponses:
    """Merge two sets of responses to two-phase commit steps back into request order.

    `use_primary` has one entry per step. The next response comes from `primary` where it is set, and from `others`
    elsewhere.
    """
    lengths, values = _runs(use_primary)
    from_primary = iter(
        split_step_responses(
            primary, [length for length, is_primary in zip(lengths, values, strict=True) if is_primary]
        )
    )
    from_others = iter(
        split_step_responses(
            others, [length for length, is_primary in zip(lengths, values, strict=True) if not is_primary]
        )
    )
    return join_step_responses([next(from_primary if is_primary else from_others) for is_primary in values])


def _runs(flags: npt.NDArray[np.bool_]) -> tuple[list[int], list[bool]]:
    """Run-length encode a non-empty boolean array: return the length and the value of each stretch of equal entries."""
    starts = np.concatenate(([0], np.flatnonzero(np.diff(flags)) + 1))
    return np.diff(np.append(starts, len(flags))).tolist(), flags[starts].tolist()


# Validation before logging: steps must be complete, addressed to this group, and match their digests.
#
# A correct router or recovery worker never sends invalid steps, so one invalid step fails the whole call and nothing is
# logged. If a step carries its complete transaction, the digest is recomputed here so that replicas need not do so
# during apply.

_BALANCING: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT)
_WITHOUT_REMAINDER: Final = ~np.uint64(Flag.REMAINDER << 24)
_AMOUNT_ALL_WORD: Final = np.uint64(AMOUNT_ALL >> 64)
_IS_KNOWN_STEP: Final = np.zeros(256, np.bool_)
_IS_KNOWN_STEP[[step for step in Step if step]] = True
_CARRIES_ALL_LEGS: Final = np.zeros(256, np.bool_)
_CARRIES_ALL_LEGS[list(STEPS_WITH_ALL_LEGS)] = True


def validate_steps(record: StepRecord, group: int) -> bool:
    """Validate a batch of two-phase commit steps, and return whether every step belongs to a single-transfer
    transaction.

    Raises `CallFailed` (INVALID_ARGUMENT) unless `group` may log every step.
    """
    is_complete, is_batched = _CARRIES_ALL_LEGS[record.steps["step"]], _are_batched(record, group)
    if has_resolved_legs(record.amounts):
        _require_resolvable(record)
    if is_batched and is_complete.all() and _has_valid_rows_and_digests(record):
        return True
    if not is_batched:
        _require(
            _IS_KNOWN_STEP[record.steps["step"]],
            Reason.STEPS_UNREADABLE,
            "step {} is of no kind that this engine knows",
        )
        _require_plans(record, is_complete, group)
        if is_complete.any():
            _require_complete_chains(record, is_complete)
    if is_complete.any():
        _require_valid(record, is_complete)
        _require_digests(record, is_complete)
        if not is_batched:
            _require_known_reversals(record)
    return is_batched


def _require_resolvable(record: StepRecord) -> None:
    """Raise `CallFailed` unless every resolved leg is a commit, release or reversal in a chain, with a valid group."""
    resolved = record.amounts[record.amounts["original_coordinator"] != 0]
    step_indexes = np.searchsorted(record.steps["first_row"], resolved["row"], "right") - 1
    is_resolvable = (
        is_one_of(extract_kinds(record.rows[resolved["row"], 15]), (Kind.COMMIT, Kind.RELEASE, Kind.REVERSE))
        & (record.steps["legs"][step_indexes] > 1)
        & (resolved["original_coordinator"] <= GROUPS_MAX)
    )
    is_valid = np.ones(len(record.steps), np.bool_)
    is_valid[step_indexes[~is_resolvable]] = False
    _require(is_valid, Reason.PLAN_DIFFERS, "step {} has an invalid resolved leg")


def _are_batched(record: StepRecord, group: int) -> bool:
    """Return whether all two-phase commit steps are well-formed steps of single-transfer transactions.

    In this common case, only the transfers' fields and the transactions' digests remain to be checked.
    """
    if len(record.steps) != len(record.rows):
        return False
    rows, sides = np.ascontiguousarray(record.rows), np.ascontiguousarray(record.sides)
    return bool(are_single_transfer_steps(step_words(record.steps), rows, sides, np.uint64(group)))


def _has_valid_rows_and_digests(record: StepRecord) -> bool:
    """Return whether two-phase commit steps of one transfer each have valid transfer fields and the correct digest
    (hash).

    If not, the slower checks identify the error.
    """
    rows = np.ascontiguousarray(record.rows)
    if np.count_nonzero(faults_of(rows)):
        return False
    digests = batched_digests(rows, record.sides, record.steps["decider"])
    return digests.tobytes() == step_words(record.steps)[:, 2:4].tobytes()


def _require_plans(record: StepRecord, is_complete: Flags, group: int) -> None:
    """Raise `CallFailed` unless each two-phase commit step names valid groups, and this group has the role (coordinator
    or participant) that the step requires.
    """
    steps, first_rows = record.steps, record.steps["first_row"]
    debit, credit = record.sides[:, 0], record.sides[:, 1]  # column by column: to reduce rows of two takes far longer
    has_valid_groups = np.maximum.reduceat(np.maximum(debit, credit), first_rows) < GROUPS_MAX
    _require(
        has_valid_groups & (steps["decider"] < GROUPS_MAX), Reason.PLAN_DIFFERS, "step {} names an invalid group number"
    )
    is_local_leg = (debit == group) | (credit == group)
    is_local_leg[record.amounts["row"][record.amounts["original_coordinator"] == group + 1]] = True
    has_local_leg, has_only_local_legs = (
        np.logical_or.reduceat(is_local_leg, first_rows),
        np.logical_and.reduceat(is_local_leg, first_rows),
    )
    is_coordinator = steps["decider"] == group
    is_participant = ~is_coordinator & np.where(is_complete, has_local_leg, has_only_local_legs)
    for_decider = steps["step"] == Step.DECIDE
    for_all = (steps["step"] == Step.ASK) | (steps["step"] == Step.ABORT)
    has_required_role = np.where(for_decider, is_coordinator, is_participant | (is_coordinator & for_all))
    _require(has_required_role, Reason.PLAN_DIFFERS, f"the plan of step {{}} gives group {group} no part in it")
    _require(steps["leg"] < steps["legs"], Reason.STEPS_UNREADABLE, "step {} names a leg that its chain does not have")
    reasons = (steps["reason"] != 0) == (steps["step"] == Step.ABORT)
    if not reasons.all():
        last_words = record.rows[first_rows, 15]
        is_prepared_reversal = (steps["step"] == Step.RESERVE) & (extract_kinds(last_words) == Kind.REVERSE)
        reasons |= measured_step_mask(steps) & ((extract_flags(last_words) & _BALANCING != 0) | is_prepared_reversal)
    _require(reasons, Reason.STEPS_UNREADABLE, "step {} is an ABORT without a reason, or has one and is not")


def _require_complete_chains(record: StepRecord, is_complete: Flags) -> None:
    """Check the linked transfers in each two-phase commit step that carries all transfers of its transaction.

    Raises `CallFailed` unless they form one properly linked chain of an allowed length.
    """
    steps = record.steps
    is_within_limit = ~is_complete | (steps["rows"] <= CHAIN_LEGS_MAX)
    _require(
        is_within_limit,
        PlanFault.CHAIN_TOO_LONG,
        f"the chain of step {{}} has more than {CHAIN_LEGS_MAX} legs: split it",
    )
    is_last_leg = np.zeros(len(record.rows), np.bool_)
    is_last_leg[steps["first_row"] + steps["rows"] - 1] = True
    is_linked = (record.rows[:, 15] & LINKED_BIT) != 0
    is_chain_closed = np.logical_and.reduceat(is_linked != is_last_leg, steps["first_row"])
    ids = _ids(steps)
    has_matching_id = (record.rows[steps["first_row"], 0] == ids[:, 0]) & (
        record.rows[steps["first_row"], 1] == ids[:, 1]
    )
    _require(
        ~is_complete | (is_chain_closed & has_matching_id & (steps["legs"] == steps["rows"])),
        Reason.STEPS_UNREADABLE,
        "the rows of step {} are not the whole chain that it names",
    )


def _require_valid(record: StepRecord, is_complete: Flags) -> None:
    """Raise `CallFailed` if a two-phase commit step that carries its whole transaction contains an invalid transfer."""
    steps, faults = record.steps, _faults(record, is_complete)
    if faults.any():
        row = int(np.flatnonzero(faults)[0])
        reason, field, message = fault_text(int(faults[row]))
        step = int(np.searchsorted(steps["first_row"], row, "right")) - 1
        raise CallFailed(invalid(reason, message, field=field, item=step))


def _faults(record: StepRecord, is_complete: Flags) -> npt.NDArray[np.uint16]:
    rows, is_in_complete_step = record.rows.copy(), np.repeat(is_complete, record.steps["rows"])
    # A refusal may list only the unused ids of a chain, so a REMAINDER leg may lack the leg before it.
    rows[np.repeat(record.steps["step"] > Step.DECIDE, record.steps["rows"]), 15] &= _WITHOUT_REMAINDER
    faults = np.zeros(len(rows), np.uint16)
    faults[is_in_complete_step] = faults_of(rows[is_in_complete_step])
    return faults


def _require_digests(record: StepRecord, is_complete: Flags) -> None:
    is_batched = is_complete & (record.steps["rows"] == 1)
    digest_matches = ~is_complete
    digest_matches[is_batched] = _has_batched_digests(record, is_batched)
    for step in np.flatnonzero(is_complete & ~is_batched).tolist():
        digest_matches[step] = _compute_digest(record, step) == record.steps["digest"][step].tobytes()
    _require(digest_matches, Reason.PLAN_DIFFERS, "the digest of step {} does not match its transfers and plan")


def _require_known_reversals(record: StepRecord) -> None:
    """Raise `CallFailed` if a RESERVE step of a chain reverses all that is left of a transfer without a resolved plan.

    The group would reserve funds for the amount that it finds, but could not free them, because the decision repeats
    only the requested amount. Routers resolve such a chain, or have it refused without preparing it.
    """
    is_unknown = (record.rows[:, AMOUNT] & record.rows[:, AMOUNT + 1]) == _AMOUNT_ALL_WORD
    if not is_unknown.any():
        return
    is_unknown &= extract_kinds(record.rows[:, LAST_WORD]) == Kind.REVERSE
    is_unknown[record.amounts["row"][record.amounts["original_coordinator"] != 0]] = False
    prepares_chain = (record.steps["step"] == Step.RESERVE) & (record.steps["legs"] > 1)
    _require(
        ~(prepares_chain & np.logical_or.reduceat(is_unknown, record.steps["first_row"])),
        Reason.PLAN_DIFFERS,
        "step {} reverses all that is left of a transfer, so its plan must state the amount",
    )


def _has_batched_digests(record: StepRecord, batched_mask: Flags) -> Flags:
    """Verify the digests of the single-transfer two-phase commit steps that `batched_mask` selects.

    Returns one boolean per selected step. A correct digest is the hash of the transfer and of the groups that take part
    in it.
    """
    selection = batched_mask if not batched_mask.all() else slice(None)  # mostly all: nothing is copied
    steps = record.steps[selection]
    rows = steps["first_row"] if len(steps) != len(record.rows) else slice(None)
    transfer_rows: Words = np.ascontiguousarray(record.rows[rows])
    digests = batched_digests(transfer_rows, record.sides[rows], steps["decider"]).view(np.uint64)
    claimed_digests = step_words(steps)[:, 2:4]
    digest_matches: Flags = (digests[:, 0] == claimed_digests[:, 0]) & (digests[:, 1] == claimed_digests[:, 1])
    return digest_matches


def _compute_digest(record: StepRecord, step: int) -> bytes:
    """Compute the digest of one step's cross-group transaction, which is the hash of its transfers and routing plan.

    Raises `CallFailed` if the plan, which assigns accounts to groups, is invalid. A stored plan must still pass after a
    cutover, or its outcome could not be queried. It may span more groups by then, and a leg that was refused for naming
    different accounts than its original transfer has moved with its own accounts.
    """
    step_entry = record.steps[step]
    first_row, end_row = int(step_entry["first_row"]), int(step_entry["first_row"]) + int(step_entry["rows"])
    sides = tuple(LegGroups(debit, credit) for debit, credit in record.sides[first_row:end_row].tolist())
    chain = build_transaction(
        np.ascontiguousarray(record.rows[first_row:end_row]).tobytes(),
        TransactionPlan(sides, int(step_entry["decider"]), read_resolved_legs(record.amounts, first_row, end_row)),
    )
    if len(chain.groups) > TRANSACTION_GROUPS_MAX and Step(step_entry["step"]) in VALIDATED_STEPS:
        message = f"the chain of step {step} takes {len(chain.groups)} groups, more than {TRANSACTION_GROUPS_MAX}"
        raise CallFailed(invalid(Reason.PLAN_DIFFERS, message, item=step))
    accounts, dependent_legs = record.rows[first_row:end_row, 2:6], originals_within_chain(chain.rows).items()
    if any(
        sides[leg] != sides[original] and (accounts[leg] == accounts[original]).all()
        for leg, original in dependent_legs
    ):
        message = f"the chain of step {step} has a leg that is placed in different groups than its original transfer"
        raise CallFailed(invalid(Reason.PLAN_DIFFERS, message, item=step))
    coordinators = {resolved.leg: resolved.coordinator for resolved in chain.plan.resolved}
    if coordinators and (
        coordinators.keys() != original_ids(chain.rows).keys()
        or any(coordinators[leg] != chain.coordinator for leg, _ in dependent_legs)
    ):
        message = f"the plan of step {step} leaves a leg unresolved, or names the wrong coordinator for its original"
        raise CallFailed(invalid(Reason.PLAN_DIFFERS, message, item=step))
    return chain.digest


def _ids(steps: npt.NDArray[np.void]) -> Words:
    return np.ascontiguousarray(steps["chain_id"]).view(np.uint64).reshape(-1, 2)


def _require(is_valid: Flags, reason: str, message: str) -> None:
    if not is_valid.all():
        step = int(np.flatnonzero(~is_valid)[0])
        raise CallFailed(invalid(reason, message.format(step), field="steps", item=step))
