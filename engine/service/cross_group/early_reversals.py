"""Holds back a reversal until this group has applied its original, so that an account's entries show them in order.

A payment is acknowledged before its participant has committed it, and the ledger rules accept a reversal of a prepared
transfer. The COMMIT of an immediate refund could therefore overtake the delayed COMMIT of its payment. The leader
reports the refund's first step as in doubt instead, without logging it. The router then sends its delayed steps, and
repeats the refund. If the payment came from another router, the recovery worker finishes it.
"""

from functools import partial
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.code_sets import is_one_of
from engine.core.cross_group.kernel.open_transactions import PLAN
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.cross_group.step_responses import IN_DOUBT, StepResponses, blank_step_responses
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, KIND_BYTE, Kind, Words, as_records
from engine.core.formats.words import LOW_16_MASK
from engine.core.outcomes import Outcome
from engine.service.cross_group.blocked_steps import handle_blocked_steps
from engine.service.in_doubt.prepare_gate import Mask
from engine.service.lookups import INLINE_ROWS_MAX, run_lookup
from engine.service.pipeline.submission import Caller
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold.cold_blocks import ChunksMissing, limit_fetching
from engine.storage.cross_group.open_transactions import POSITION_COLUMN, OpenReferences

_REVERSE: Final = int(Kind.REVERSE)
_FIRST_STEPS: Final = (Step.RESERVE, Step.DECIDE)


def may_have_early_reversal(replica: Replica, steps: StepRecord) -> bool:
    """Return, without waiting, whether the steps must pass `hold_early_reversals`."""
    if _REVERSE not in _list_kinds(steps.rows).tobytes() or not len(reversals := steps.rows[_find_reversals(steps)]):
        return False
    return not (
        len(reversals) <= INLINE_ROWS_MAX
        and _has_applied_own_term(replica)
        and replica.applier.check_at_once(partial(_are_originals_applied, replica.machine, reversals))
    )


async def hold_early_reversals(
    replica: Replica, record: StepRecord, caller: Caller, deadline_s: float
) -> StepResponses:
    """Return a response per step, which has the flag `IN_DOUBT` if the step must not be logged. Raises `CallFailed`."""
    rows, machine, responses = _find_reversals(record), replica.machine, blank_step_responses(len(record.steps))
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


def _list_kinds(rows: Words) -> npt.NDArray[np.uint8]:
    return rows.view(np.uint8)[:, KIND_BYTE]


def _find_reversals(record: StepRecord) -> npt.NDArray[np.int64]:
    """Return the indexes of the rows that reverse a transfer in a transaction's first step in this group."""
    is_first_step = is_one_of(record.steps["step"], _FIRST_STEPS).repeat(record.steps["rows"])
    return np.flatnonzero(is_first_step & (_list_kinds(record.rows) == _REVERSE))


def _are_originals_applied(machine: StateMachine, reversals: Words) -> bool:
    """Return whether a quick check shows that no reversal has an original that is only prepared.

    The accounts alone would not show that, because a fee account nearly always has some open transaction.
    """
    try:
        with limit_fetching({}):
            references = _find_open_transactions(machine, reversals)
            if not 0 < len(references) <= INLINE_ROWS_MAX:
                return not len(references)
            prepared_rows, _ = _read_prepared_rows(machine, references)
    except ChunksMissing:
        return False
    return set(reversals[:, FOLLOWED].tolist()).isdisjoint(prepared_rows[:, ID].tolist())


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


def _find_prepared_originals(machine: StateMachine, reversals: Words) -> tuple[Mask, OpenReferences]:
    """Return which reversals have an original that is only prepared, and its transaction. Runs on the apply thread.

    A reversal that is itself prepared is left out, because its original may be an earlier leg of its own chain.
    """
    references = _find_open_transactions(machine, reversals)
    prepared_rows, owners = _read_prepared_rows(machine, references)
    prepared_ids = as_records(prepared_rows)["id"]
    fields = as_records(reversals)
    is_early = np.isin(fields["followed"], prepared_ids) & ~np.isin(fields["id"], prepared_ids)
    return is_early, references[np.unique(owners[np.isin(prepared_ids, fields["followed"][is_early])])]
