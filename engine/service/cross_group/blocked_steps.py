"""Helps the two-phase commit steps that are in doubt to proceed (`engine.service.in_doubt.deadlocks`)."""

from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.cross_group.kernel.open_transactions import POSITION
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses, doubts_plan
from engine.core.formats.records import FOLLOWED, Words
from engine.rpc.groups.outages import DOWN_GROUP_BASE
from engine.service.in_doubt.deadlocks import BlockerReport, write_blocker_report
from engine.service.in_doubt.prepare_gate import (
    Mask,
    find_briefly_locked,
    mask_variable_rows,
    mask_waiting_controls,
)
from engine.service.in_doubt.resolver import accounts_in_doubt
from engine.service.pipeline.submission import Caller
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import RESERVED_NS_COLUMN, OpenReferences, OpenTransaction

ACCOUNT_PAIRS_PER_JOB_MAX: Final = 64
"""Maximum number of account pairs for which one apply-thread job looks up blocking transactions."""
BLOCKERS_MAX: Final = 32
"""Maximum number of overdue reservations that a request expires, and of blockers that it checks for an outage."""


async def handle_blocked_steps(replica: Replica, record: StepRecord, responses: StepResponses, caller: Caller) -> None:
    """Register the steps that are in doubt as waiting, and start the recovery of their blockers.

    If the sender is a recovery worker, this also writes a `BlockerReport` into each of those steps' responses. A
    router learns instead which of the steps wait for a group that is down.
    """
    machine, entries, now_ns = replica.machine, responses.entries, replica.now_ns()
    indexes = np.flatnonzero((entries["flags"] & IN_DOUBT != 0) & ~doubts_plan(entries))
    if not len(indexes):
        return
    account_pairs = accounts_in_doubt(record, entries, indexes)
    is_prepared = _mask_prepared_elsewhere(record, replica.identity.group)[indexes] | caller.is_recovery_worker
    is_control = mask_waiting_controls(entries["reason"][indexes])

    def find_blockers() -> tuple[list[OpenTransaction], OpenReferences, set[bytes]]:
        accounts, queries = account_pairs.reshape(-1, 2), machine.open_queries
        rows = machine.ledger_state.find_accounts(accounts)
        return (
            queries.describe_oldest_open(queries.find_overdue_on(rows[rows >= 0], now_ns), BLOCKERS_MAX),
            queries.find_transactions_on(rows[is_prepared.repeat(2)]),
            find_briefly_locked(machine, accounts, now_ns, is_control.repeat(2)),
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
            awaits_all=meets_lock and bool(is_control[number]),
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
    reports = list[BlockerReport | None]()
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
