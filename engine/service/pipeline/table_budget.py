"""Refuses new accounts, reservations and prepares while a group's in-memory tables are at their limits.

**The problem.** The tables must fit in memory. However, a logged record cannot be refused, and a replica that stopped
at a limit would stop again at every start. Applying a record therefore always grows the tables, and only a leader
checks the limits, before it logs.

**The steps.**

1. The batcher counts the rows of every request from its admission until its end (`begin`, `finish`).
2. A request is admitted at once if every table has room for all of those rows and for its own (`has_room`).
3. Otherwise the budget counts what each item really needs (`table_needs`). If that does not fit, it looks the ids up,
   because a retry needs no room (`measure`).
4. An item that still does not fit gets the fault GROUP_FULL, and is not logged (`find_refusal`). The driver of a
   cross-group transaction then withdraws its other prepares (`engine.core.cross_group.withdrawal`).

**The invariant.** A limit changes no outcome, so replicas may have different limits, and a refused id stays usable.

**After a crash.** Nothing is stored. A table can exceed its limit by the records that are in flight without a waiting
request, such as those of an earlier leader.

**Example.** The limit is 100 open reservations, and 99 are open. A batch has two new reservations and the release of an
old one. The first reservation and the release are logged. The second reservation gets GROUP_FULL, and its retry fits.
"""

from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from engine.core.formats.records import ID, LAST_WORD, Kind, Words, as_words, extract_kinds
from engine.core.kernel.arrays import ACCOUNT_COUNT, RESERVATION_COUNT, TRANSACTION_COUNT
from engine.core.ledger_state import LedgerState
from engine.rpc.faults import PUSHBACK_GROUP_FULL_MS, RESOURCE_EXHAUSTED, Fault, Reason
from engine.service.pipeline.account_counter import AccountCounter
from engine.service.pipeline.run_queue import RunSubmission
from engine.service.pipeline.step_queue import StepSubmission
from engine.service.pipeline.submission import Submission
from engine.service.pipeline.table_limits import TableRows
from engine.service.pipeline.table_needs import (
    ACCOUNTS,
    Counts,
    Mask,
    TableNeeds,
    count_run_needs,
    count_step_needs,
    count_transfer_needs,
)
from engine.storage.apply.state_machine import StateMachine

Request: TypeAlias = Submission | StepSubmission | RunSubmission

_REMEDIES: Final = (
    "add a group",
    "commit or release reservations",
    "bring back the groups that `posting-engine open` names",
)


class Measurement(NamedTuple):
    """The needs of a request, without those of its retries."""

    needs: TableNeeds
    is_known: Mask
    """Whether each row's id is stored. It is all False if the request fitted without a lookup."""


class Refusal(NamedTuple):
    """The items of a request that do not fit. Each mask has one entry per item."""

    fault: Fault
    is_refused: Mask
    fits_alone: Mask


class TableBudget:
    """Decides whether a request fits in the group's tables. Use it only on the event loop."""

    def __init__(
        self, limits: TableRows, get_state: Callable[[], LedgerState], look_up: Callable[[Words], Awaitable[Mask]]
    ) -> None:
        """`look_up` runs `mask_known_ids` on the apply thread."""
        self.limits, self._get_state, self._look_up = limits, get_state, look_up
        self.account_counter = AccountCounter()
        self._admitted_rows = 0
        self._uncounted: dict[Request, None] = {}
        """The admitted requests whose needs have not mattered yet."""
        self._counted: dict[Request, Counts] = {}
        self._counted_total: Counts = np.zeros(len(limits), np.int64)

    @property
    def used(self) -> TableRows:
        """The applied rows. Until `account_counter` is up to date, the accounts may include those of other groups."""
        state = self._get_state()
        accounts = state.account_count - self.account_counter.other_count
        return TableRows(accounts, state.open_reservation_count, state.open_transaction_count)

    def has_room(self, row_count: int) -> bool:
        """Return whether a request of `row_count` rows fits, whatever it and the admitted requests contain."""
        counters, (accounts_max, reservations_max, transactions_max) = self._get_state().counter_words, self.limits
        row_count += self._admitted_rows
        transactions = counters[TRANSACTION_COUNT] + row_count
        return (
            transactions <= transactions_max
            and counters[RESERVATION_COUNT] + transactions <= reservations_max
            and counters[ACCOUNT_COUNT] - self.account_counter.other_count + row_count <= accounts_max
        )

    def begin(self, request: Request) -> None:
        """Count an admitted request. `finish` must follow."""
        self._admitted_rows += request.row_count
        self._uncounted[request] = None

    def finish(self, request: Request) -> None:
        """Stop counting a request, which has been applied or has failed."""
        self._admitted_rows -= request.row_count
        if self._uncounted.pop(request, True):
            self._counted_total -= self._counted.pop(request)

    def list_admitted(self) -> list[Request]:
        """Return the requests between `begin` and `finish`."""
        return [*self._uncounted, *self._counted]

    async def measure(self, request: Request) -> Measurement:
        """Count a request's needs. This waits only if they do not fit at first sight. Raises `CallFailed`."""
        needs = self._count_needs(request)
        if not self._mask_excess(needs, needs.counts.cumsum(axis=0)).any():
            return Measurement(needs, np.zeros(len(needs.rows), np.bool_))
        if needs.counts[:, ACCOUNTS].any():
            await self.account_counter.update(self._get_state())
        is_known = await self._look_up(needs.rows)
        return Measurement(needs.omit_known(is_known), is_known)

    def find_refusal(self, needs: TableNeeds) -> Refusal | None:
        """Return the items that do not fit, or None. The caller must `begin` the others before it next awaits."""
        is_excess = self._mask_excess(needs, needs.counts.cumsum(axis=0))
        if not is_excess.any():
            return None
        table = int(is_excess.any(axis=0).argmax())
        name = TableRows._fields[table]
        message = (
            f"group {self._get_state().group} is at its limit of {self.limits[table]} {name.replace('_', ' ')}: "
            f"{_REMEDIES[table]}, or raise `{name}_max` under `limits` in cluster.yml; then retry with the same ids"
        )
        fault = Fault(RESOURCE_EXHAUSTED, Reason.GROUP_FULL, message, retry_after_ms=PUSHBACK_GROUP_FULL_MS)
        is_too_large = np.logical_or.reduce(self._mask_excess(needs, needs.counts), axis=1)
        return Refusal(fault, np.logical_or.reduce(is_excess, axis=1), ~is_too_large)

    def _mask_excess(self, needs: TableNeeds, added_rows: Counts) -> Mask:
        """Return which tables each item would overfill with `added_rows`, shape (m, 3)."""
        if not needs.counts.any():
            return np.zeros(needs.counts.shape, np.bool_)
        for request in self._uncounted:
            self._counted[request] = counts = self._count_needs(request).counts.sum(axis=0)
            self._counted_total += counts
        self._uncounted.clear()
        accounts, reservations, transactions = self.used
        # Any open transaction may still open a reservation.
        taken_rows = self._counted_total + np.array((accounts, reservations + transactions, transactions))
        is_excess: Mask = (needs.counts > 0) & (taken_rows + added_rows > needs.factors * self.limits)
        return is_excess

    def _count_needs(self, request: Request) -> TableNeeds:
        if isinstance(request, RunSubmission):
            return count_run_needs(request.record, self._get_state().group)
        if isinstance(request, StepSubmission):
            return count_step_needs(request.record, self._get_state().group, is_begun=request.caller.epoch is None)
        return count_transfer_needs(as_words(request.rows_bytes(0, request.count)))


def mask_known_ids(machine: StateMachine, rows: Words) -> Mask:
    """Return which rows, shape (n, 16), have the id of a stored transfer or account. Call this on the apply thread."""
    ids = rows[:, ID : ID + 2].copy()
    is_creation = extract_kinds(rows[:, LAST_WORD]) == Kind.CREATE_ACCOUNT
    is_known = np.empty(len(rows), np.bool_)
    is_known[is_creation] = machine.ledger_state.find_accounts(ids[is_creation]) >= 0
    if not is_creation.all():
        is_known[~is_creation] = machine.loader.find_positions(ids[~is_creation]) >= 0
    return is_known
