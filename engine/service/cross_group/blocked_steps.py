"""Helps the two-phase commit steps that are in doubt to proceed (`engine.service.in_doubt.deadlocks`).

A dependent transfer is *early* if this group has only prepared its original, which the coordinator may have posted. The
ledger rules would refuse a commit, release or adjustment permanently as FOLLOWED_MISSING. They would accept a reversal,
whose entries could then overtake those of its payment. The leader reports the first step of an early transfer as in
doubt instead, without logging it. The router then sends its delayed steps, and repeats the transfer. If the original
came from another router, the recovery worker finishes it.
"""

from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.code_sets import is_one_of
from engine.core.cross_group.kernel.open_transactions import PLAN, POSITION
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses, blank_step_responses, doubts_plan
from engine.core.formats.records import CREDIT, DEBIT, DEPENDENT_KINDS, FOLLOWED, ID, KIND_BYTE, Words, as_records
from engine.core.formats.words import LOW_16_MASK
from engine.core.outcomes import Outcome
from engine.rpc.groups.outages import DOWN_GROUP_BASE
from engine.service.in_doubt.deadlocks import Priority, write_blocker_report
from engine.service.in_doubt.prepare_gate import (
    Mask,
    find_briefly_locked,
    mask_variable_rows,
)
from engine.service.in_doubt.resolver import accounts_in_doubt
from engine.service.lookups import INLINE_ROWS_MAX, run_lookup
from engine.service.pipeline.write import Caller
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cross_group.open_transactions import (
    POSITION_COLUMN,
    RESERVED_NS_COLUMN,
    OpenReferences,
    OpenTransaction,
)

ACCOUNT_PAIRS_PER_JOB_MAX: Final = 64
"""Maximum number of account pairs for which one apply-thread job looks up blocking transactions."""
BLOCKERS_MAX: Final = 32
"""Maximum number of overdue reservations that a request expires, and of blockers that it checks for an outage."""
_DEPENDENT_KINDS: Final = tuple(sorted(DEPENDENT_KINDS))
_FIRST_STEPS: Final = (Step.RESERVE, Step.DECIDE)


async def handle_blocked_steps(replica: Replica, record: StepRecord, responses: StepResponses, caller: Caller) -> None:
    """Register the steps that are in doubt as waiting, and start the recovery of their blockers.

    If the sender is a recovery worker, this also writes the oldest blocker into each of those steps' responses. A
    router learns instead which of the steps wait for a group that is down.
    """
    machine, entries, now_ns = replica.machine, responses.entries, replica.now_ns()
    indexes = np.flatnonzero((entries["flags"] & IN_DOUBT != 0) & ~doubts_plan(entries))
    if not len(indexes):
        return
    account_pairs = accounts_in_doubt(record, entries, indexes)
    is_prepared = _mask_prepared_elsewhere(record, replica.identity.group)[indexes] | caller.is_recovery_worker
    awaits_all = replica.prepare_gate.mask_awaiting_all(record.steps["chain_id"][indexes], entries["reason"][indexes])

    def find_blockers() -> tuple[list[OpenTransaction], OpenReferences, set[bytes]]:
        accounts, queries = account_pairs.reshape(-1, 2), machine.open_queries
        rows = machine.ledger_state.find_accounts(accounts)
        return (
            queries.describe_oldest_open(queries.find_overdue_on(rows[rows >= 0], now_ns), BLOCKERS_MAX),
            queries.find_transactions_on(rows[is_prepared.repeat(2)]),
            find_briefly_locked(machine, accounts, now_ns, awaits_all.repeat(2)),
        )

    transactions, blockers, locked_accounts = await replica.applier.run(find_blockers)
    is_balancing = np.logical_or.reduceat(mask_variable_rows(record.rows), record.steps["first_row"])[indexes]
    for number in np.flatnonzero(is_prepared | bool(locked_accounts)).tolist():
        accounts = {account_pairs[number, :2].tobytes(), account_pairs[number, 2:].tobytes()}
        meets_lock = not accounts.isdisjoint(locked_accounts)
        replica.prepare_gate.add_waiter(
            record.steps["chain_id"][indexes[number]].tobytes(),
            accounts,
            meets_lock=meets_lock,
            is_prepared=bool(is_prepared[number]),
            is_balancing=bool(is_balancing[number]),
            awaits_all=meets_lock and bool(awaits_all[number]),
        )
    if len(due_blockers := replica.deadlocks.select_for_recovery(blockers)):
        transactions += await replica.applier.run(lambda: machine.open_queries.describe_open(due_blockers))
    replica.transaction_waiter.drive(transactions)
    if caller.is_recovery_worker:
        legs = record.rows[record.steps["first_row"][indexes] + entries["leg"][indexes]]
        await _report_blockers(replica, np.hstack((account_pairs, legs[:, FOLLOWED : FOLLOWED + 2])), entries, indexes)
    elif replica.transaction_waiter.list_outages():
        await _report_outages(replica, account_pairs, entries, indexes)


async def _report_outages(
    replica: Replica, account_pairs: Words, entries: npt.NDArray[np.void], indexes: npt.NDArray[np.int64]
) -> None:
    """Name the group that is down in each response at `indexes` whose accounts, shape (n, 4), wait for that group."""
    machine, now_ns = replica.machine, replica.now_ns()

    def find_blockers(pairs: Words) -> list[OpenReferences]:
        row_pairs = machine.ledger_state.find_accounts(pairs.reshape(-1, 2)).reshape(-1, 2)
        return [machine.open_queries.find_unresolved_on(rows[rows >= 0], now_ns) for rows in row_pairs]

    distinct_pairs, numbers = np.unique(account_pairs, axis=0, return_inverse=True)
    positions = list[int]()
    for start in range(0, len(distinct_pairs), ACCOUNT_PAIRS_PER_JOB_MAX):
        job = partial(find_blockers, distinct_pairs[start : start + ACCOUNT_PAIRS_PER_JOB_MAX])
        outages = map(replica.transaction_waiter.find_outage, await replica.applier.run(job))
        positions += [DOWN_GROUP_BASE + outage.group if outage else 0 for outage in outages]
    entries["position"][indexes] = np.take(positions, numbers.reshape(-1))


def _mask_prepared_elsewhere(record: StepRecord, group: int) -> Mask:
    """Return which steps belong to a transaction that a participant other than `group` may have prepared."""
    steps = record.steps
    is_third_group = (record.sides != group) & (record.sides != steps["decider"].repeat(steps["rows"])[:, None])
    has_third_group = np.logical_or.reduceat(is_third_group.any(axis=1), steps["first_row"])
    is_prepared: Mask = has_third_group | (steps["step"] == Step.DECIDE)
    return is_prepared


async def _report_blockers(
    replica: Replica, ids: Words, entries: npt.NDArray[np.void], indexes: npt.NDArray[np.int64]
) -> None:
    """Write reports into the responses at `indexes`. `ids`, shape (n, 6), has two accounts and an original for each."""
    distinct_ids, numbers = np.unique(ids, axis=0, return_inverse=True)
    reports = list[Priority | None]()
    for start in range(0, len(distinct_ids), ACCOUNT_PAIRS_PER_JOB_MAX):
        job = partial(_list_blockers, replica.machine, distinct_ids[start : start + ACCOUNT_PAIRS_PER_JOB_MAX])
        reports += [replica.deadlocks.build_report(*blockers) for blockers in await replica.applier.run(job)]
    for index, number in zip(indexes.tolist(), numbers.reshape(-1).tolist(), strict=True):
        if (report := reports[number]) is not None:
            write_blocker_report(entries[index], report)


def _list_blockers(machine: StateMachine, ids: Words) -> list[tuple[list[int], list[bytes]]]:
    """Return, for each blocked leg, the journal positions of its blockers and the ids of the oldest ones.

    The leg's original matters because its coordinator can have locked it without owning either account.
    """
    holders, table, results = (
        machine.loader.locked_originals.find_holders(),
        machine.ledger_state.tables.transactions,
        [],
    )
    for leg in ids:
        blockers = machine.open_queries.find_transactions_on(machine.ledger_state.find_accounts(leg[:4].reshape(2, 2)))
        rows = blockers[np.argsort(blockers[:, RESERVED_NS_COLUMN], kind="stable"), 0]
        if (holder := holders.get(leg[4:].tobytes())) is not None:
            rows = np.insert(rows, 0, holder)
        results.append((table[rows, POSITION].tolist(), [row.tobytes() for row in table[rows[:BLOCKERS_MAX], :2]]))
    return results


def may_have_early_dependent(replica: Replica, steps: StepRecord) -> bool:
    """Return, without waiting, whether the steps must pass `hold_early_dependents`."""
    if not len(dependents := steps.rows[_find_dependents(steps)]):
        return False
    return not (
        len(dependents) <= INLINE_ROWS_MAX
        and _has_applied_own_term(replica)
        and replica.applier.check_at_once(partial(_are_originals_applied, replica.machine, dependents))
    )


async def hold_early_dependents(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float
) -> StepResponses:
    """Return a response per step, which has the flag `IN_DOUBT` if the step must not be logged. Raises `CallFailed`."""
    rows, machine, responses = _find_dependents(record), replica.machine, blank_step_responses(len(record.steps))
    job, is_new_leader = (
        partial(_find_prepared_originals, machine, record.rows[rows]),
        not _has_applied_own_term(replica),
    )
    is_early, originals = await run_lookup(replica, job, len(rows), caller, deadline_s, is_linearizable=is_new_leader)
    if len(rows := rows[is_early]):
        first_rows, entries = record.steps["first_row"], responses.entries
        indexes = first_rows.searchsorted(rows, "right") - 1
        entries["flags"][indexes], entries["leg"][indexes] = IN_DOUBT, rows - first_rows[indexes]
        entries["reason"][indexes] = Outcome.AMOUNT_EXCEEDS_RESERVATION  # The kernel reports a locked original so.
        await handle_blocked_steps(replica, record, responses, caller)
        if len(due := replica.deadlocks.select_for_recovery(originals)):
            replica.transaction_waiter.drive(await replica.applier.run(lambda: machine.open_queries.describe_open(due)))
    return responses


def _has_applied_own_term(replica: Replica) -> bool:
    """Return whether this leader has certainly applied the prepares that earlier leaders acknowledged."""
    return replica.machine.head.term == replica.log.status().term


def _find_dependents(record: StepRecord) -> npt.NDArray[np.int64]:
    """Return the indexes of the rows that have an original, in a transaction's first step in this group."""
    is_first_step = is_one_of(record.steps["step"], _FIRST_STEPS).repeat(record.steps["rows"])
    return np.flatnonzero(is_first_step & is_one_of(record.rows.view(np.uint8)[:, KIND_BYTE], _DEPENDENT_KINDS))


def _are_originals_applied(machine: StateMachine, dependents: Words) -> bool:
    """Return whether a quick check shows that no dependent transfer has an original that is only prepared.

    The accounts alone would not show that, because a fee account nearly always has some open transaction.
    """
    try:
        with limit_fetching({}):
            references = _find_open_transactions(machine, dependents)
            if not 0 < len(references) <= INLINE_ROWS_MAX:
                return not len(references)
            prepared_rows, _ = _read_prepared_rows(machine, references)
    except ChunksMissing:
        return False
    return set(dependents[:, FOLLOWED].tolist()).isdisjoint(prepared_rows[:, ID].tolist())


def _find_open_transactions(machine: StateMachine, transfers: Words) -> OpenReferences:
    """Return the open transactions on the accounts of some transfers, in journal order."""
    accounts = machine.ledger_state.find_accounts(transfers[:, DEBIT : CREDIT + 2].reshape(-1, 2))
    references = machine.open_queries.find_transactions_on(accounts)
    return references.take(references[:, POSITION_COLUMN].argsort(), axis=0)


def _read_prepared_rows(machine: StateMachine, references: OpenReferences) -> tuple[Words, npt.NDArray[np.int64]]:
    """Return the legs of open transactions, and the index in `references` of each leg's transaction."""
    leg_counts = (machine.ledger_state.tables.transactions[references[:, 0], PLAN] & LOW_16_MASK).astype(np.int64)
    owners = np.arange(len(references)).repeat(leg_counts)
    positions = references[owners, POSITION_COLUMN] + np.arange(len(owners)) - owners.searchsorted(owners)
    return machine.loader.stored_rows_at(positions.astype(np.uint64)).rows, owners


def _find_prepared_originals(machine: StateMachine, dependents: Words) -> tuple[Mask, OpenReferences]:
    """Return which transfers have an original that is only prepared, and its transaction. Runs on the apply thread.

    A transfer that is itself prepared is left out, because its original may be an earlier leg of its own chain.
    """
    references = _find_open_transactions(machine, dependents)
    prepared_rows, owners = _read_prepared_rows(machine, references)
    prepared_ids = as_records(prepared_rows)["id"]
    fields = as_records(dependents)
    is_early = np.isin(fields["followed"], prepared_ids) & ~np.isin(fields["id"], prepared_ids)
    return is_early, references[np.unique(owners[np.isin(prepared_ids, fields["followed"][is_early])])]
