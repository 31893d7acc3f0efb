"""Admits only the writes that fit in a group's in-memory tables (`TableBudget`) and in its store (`MapBudget`).

**The problem.** A logged record cannot be refused, and a replica that stopped at a limit would stop again at every
start. Applying a record therefore never checks a limit. Only a leader does, before it logs.

**The steps for the tables.** An *item* is admitted or refused whole: a chain, an account command, a step, or a transfer
of a run. Buckets and transit accounts need no room, because other limits bound their number and payments need them.

1. The pipeline counts the rows of every request from its admission until its end (`begin`, `finish`).
2. A request is admitted at once if every table has room for all of those rows and for its own (`has_room`).
3. Otherwise the budget counts what each item really needs (`TableNeeds`). If that does not fit, it looks the ids up,
   because a retry needs no room (`measure`).
4. An item that still does not fit gets the fault GROUP_FULL, and is not logged (`find_refusal`). The driver of a
   cross-group transaction then withdraws its other prepares (`engine.core.cross_group.withdrawal`).

**The invariant.** A limit changes no outcome, so replicas may have different limits, and a refused id stays usable.

**After a crash.** Nothing is stored. A table can exceed its limit by the records that are in flight without a waiting
request, such as those of an earlier leader.

**Example.** The limit is 100 open reservations, and 99 are open. A batch has two new reservations and the release of an
old one. The first reservation and the release are logged. The second reservation gets GROUP_FULL, and its retry fits.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import pairwise
from typing import Any, Final, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from engine.config import LimitsConfig
from engine.core.bounds import ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX
from engine.core.cross_group.runs.request import RunRequest
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import CREDIT, DEBIT, FOLLOWED, ID, LAST_WORD, LINKED_BIT, Kind, Words, extract_kinds
from engine.core.kernel.arrays import ACCOUNT_COUNT, RESERVATION_COUNT, TRANSACTION_COUNT
from engine.core.kernel.u128 import ALL_ONES
from engine.core.ledger_state import LedgerState
from engine.core.reshard_history import INTERNAL_ID_PREFIX
from engine.rpc.faults import PUSHBACK_GROUP_FULL_MS, RESOURCE_EXHAUSTED, CallFailed, Fault, Reason, overloaded
from engine.service.pipeline.write import AnyWrite
from engine.storage.apply.state_machine import StateMachine
from engine.storage.sums.account_copy import get_account_rows

Mask: TypeAlias = npt.NDArray[np.bool_]
Counts: TypeAlias = npt.NDArray[np.int64]

ACCOUNTS, RESERVATIONS, TRANSACTIONS = range(3)
"""The columns of `TableNeeds`, in the order of `TableRows`."""
CONTINUATION_FACTOR: Final = 2
"""Steps that finish earlier work may fill a table to this multiple of its limit.

They cannot be exempt, because the reservations of many groups could then fill the memory of one coordinator.
"""


class TableRows(NamedTuple):
    """A number for each in-memory table that requests can fill. With `_max`, each name is a key of `limits`."""

    accounts: int
    open_reservations: int
    open_transactions: int


OTHER_BYTES: Final = 1 << 30
"""The memory that is left to queues and caches, unless that is more than half of all memory."""
MEMORY_PERCENT: Final = TableRows(60, 35, 5)
"""Each table's share of the remaining memory."""
PEAK_ROW_BYTES: Final = TableRows(320, 512, 320)
"""The memory per row, with its indexes, while the table is copied to double its size or for a checkpoint."""


def choose_table_limits(limits: LimitsConfig, memory_bytes: int) -> TableRows:
    """Return the configured limits. A limit that is not configured is derived from the memory of the process."""
    table_bytes = memory_bytes - min(OTHER_BYTES, memory_bytes // 2)
    configured = limits.accounts_max, limits.open_reservations_max, limits.open_transactions_max
    bounds = ACCOUNTS_MAX, OPEN_RESERVATIONS_MAX, OPEN_TRANSACTIONS_MAX
    return TableRows._make(
        rows or min(bound, max(1, table_bytes * percent // 100 // row_bytes))
        for rows, bound, percent, row_bytes in zip(configured, bounds, MEMORY_PERCENT, PEAK_ROW_BYTES, strict=True)
    )


class TableNeeds(NamedTuple):
    """The most rows that each of a request's `m` items can add to each table."""

    rows: Words
    """The request's `n` transfers or account commands, shape (n, 16)."""
    starts: Counts
    """The index of each item's first row, shape (m,)."""
    counts: Counts
    """Shape (m, 3)."""
    factors: Counts
    """The multiple of each limit up to which an item is admitted, shape (m, 3)."""

    def omit_known(self, is_known: Mask) -> TableNeeds:
        """Return the needs without the items that have a stored id, because those are retries or conflicts."""
        return self._replace(counts=self.counts * ~np.logical_or.reduceat(is_known, self.starts)[:, None])


def count_transfer_needs(rows: Words) -> TableNeeds:
    """Return the needs of local transfers or account commands, shape (n, 16)."""
    kinds = extract_kinds(rows[:, LAST_WORD])
    is_linked = (rows[:, LAST_WORD] & LINKED_BIT != 0) & (kinds < Kind.CREATE_ACCOUNT)
    needs = _allocate_needs(rows, np.flatnonzero(np.concatenate(([True], ~is_linked[:-1]))))
    needs.counts[:, ACCOUNTS] = kinds[needs.starts] == Kind.CREATE_ACCOUNT
    needs.counts[:, RESERVATIONS] = np.add.reduceat(kinds == Kind.RESERVE, needs.starts)
    return needs


def count_step_needs(record: StepRecord, group: int, *, is_begun: bool) -> TableNeeds:
    """Return the needs of steps in `group`. `is_begun` means that another group may have prepared their transactions.

    A prepare counts the reservations that its HOLD step will open, because a HOLD cannot be refused.
    """
    needs = _allocate_needs(record.rows, record.steps["first_row"].astype(np.int64))
    kinds, starts = extract_kinds(record.rows[:, LAST_WORD]), needs.starts
    is_prepare, is_decision = record.steps["step"] == Step.RESERVE, record.steps["step"] == Step.DECIDE
    is_reservation = kinds == Kind.RESERVE
    own_counts = np.add.reduceat(is_reservation & (record.sides == group).any(axis=1), starts)
    needs.counts[:, RESERVATIONS] = is_prepare * own_counts + is_decision * np.add.reduceat(is_reservation, starts)
    needs.factors[is_decision & is_begun, RESERVATIONS] = CONTINUATION_FACTOR
    # A leader bounds its own moves between buckets, and open transactions may be waiting for them.
    is_move = record.rows[:, DEBIT] == INTERNAL_ID_PREFIX
    needs.counts[:, TRANSACTIONS] = is_prepare & ~np.logical_and.reduceat(is_move, starts)
    is_ending = np.logical_and.reduceat(_mask_endings(record.rows) | is_move, starts)
    needs.factors[is_ending, TRANSACTIONS] = CONTINUATION_FACTOR
    return needs


def count_run_needs(request: RunRequest, group: int) -> TableNeeds:
    """Return the needs of runs in `group`, which prepares the transfers that debit its accounts."""
    needs = _allocate_needs(request.rows, np.arange(len(request.rows)))
    needs.counts[:, TRANSACTIONS] = request.sides[:, 0] == group
    return needs


def mask_held_rows(needs: TableNeeds, is_refused: Mask, is_known: Mask, *, is_shared: bool) -> Mask:
    """Return the rows of the refused items of a local call, and of the later items that may depend on them.

    `is_refused` has an entry per item, and `is_known` per row. A later item would otherwise get a permanent outcome
    that the order of its call rules out. For example, the commit of a refused reservation would find no original.

    An item depends on a held item if they name the same transfer or account. Accounts do not count between independent
    callers (`is_shared`), or for commits and releases, which only free what they have reserved.
    """
    rows, starts = needs.rows, needs.starts
    is_held, is_retry = is_refused.copy(), np.logical_and.reduceat(is_known, starts)
    edges, first = [*starts.tolist(), len(rows)], int(is_refused.argmax())
    if not (is_refused | is_retry)[first:].all():
        ignores_accounts = np.logical_and.reduceat(_mask_endings(rows), starts) | is_shared
        held_transfers, held_accounts = set[bytes](), set[bytes]()
        for item, (start, end) in enumerate(pairwise(edges[first:]), first):
            transfers, accounts = _list_named_ids(rows[start:end])
            is_dependent = transfers & held_transfers or (not ignores_accounts[item] and accounts & held_accounts)
            if is_refused[item] or (is_dependent and not is_retry[item]):
                is_held[item] = True
                held_transfers |= transfers
                held_accounts |= accounts
    return is_held.repeat(np.diff(edges))


def _list_named_ids(rows: Words) -> tuple[set[bytes], set[bytes]]:
    """Return the ids of the transfers, and of the accounts, that one item names."""
    kind = extract_kinds(rows[:1, LAST_WORD])[0]
    transfer_words, account_words = [ID, FOLLOWED], [DEBIT, CREDIT]
    if kind >= Kind.CREATE_ACCOUNT:
        transfer_words, account_words = [ID], [ID if kind == Kind.CREATE_ACCOUNT else DEBIT]
    transfers, accounts = (
        {row[word : word + 2].tobytes() for row in rows for word in words} - {NO_ID}
        for words in (transfer_words, account_words)
    )
    return transfers, accounts


def _mask_endings(rows: Words) -> Mask:
    kinds = extract_kinds(rows[:, LAST_WORD])
    is_ending: Mask = (kinds == Kind.COMMIT) | (kinds == Kind.RELEASE)
    return is_ending


def _allocate_needs(rows: Words, starts: Counts) -> TableNeeds:
    return TableNeeds(rows, starts, np.zeros((len(starts), 3), np.int64), np.ones((len(starts), 3), np.int64))


ROWS_PER_STEP: Final = 1 << 14
"""Number of rows of the account table that are examined before other tasks run."""


class AccountCounter:
    """Counts the callers' accounts whose home is this group, so that the counts of all groups add up to the cluster's.

    The account table also has system accounts, buckets of other groups' split accounts, and accounts that resharding
    moved. Each row is examined once per placement of the slots. Use it only on the event loop.
    """

    def __init__(self) -> None:
        self._own_slots, self._scanned_rows = np.empty(0, np.bool_), 0
        self.count = 0
        """The number of accounts. It is complete from the return of `update` until the caller next awaits."""
        self.other_count = 0
        """The number of examined rows that are not such accounts."""

    async def update(self, ledger_state: LedgerState) -> None:
        """Count the new accounts. Concurrent calls share the scan, and a cancelled call keeps its progress."""
        while True:
            own_slots = ledger_state.tables.slot_is_ours
            if not np.array_equal(own_slots, self._own_slots):
                self._own_slots, self._scanned_rows, self.count = own_slots, 0, 0
            ids = get_account_rows(ledger_state)[self._scanned_rows :][:ROWS_PER_STEP, ID : ID + 2]
            self.count += int(np.count_nonzero(ledger_state.mask_home_accounts(ids) & (ids[:, 0] != ALL_ONES)))
            self._scanned_rows += len(ids)
            self.other_count = self._scanned_rows - self.count
            if len(ids) < ROWS_PER_STEP:
                return
            await asyncio.sleep(0)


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

    def __init__(self, limits: TableRows, machine: StateMachine, look_up: Callable[[Words], Awaitable[Mask]]) -> None:
        """`look_up` runs `mask_known_ids` on the apply thread."""
        self.limits, self._machine, self._look_up = limits, machine, look_up
        self.account_counter = AccountCounter()
        self._admitted_rows = 0
        self._uncounted: dict[AnyWrite, None] = {}
        """The admitted requests whose needs have not mattered yet."""
        self._counted: dict[AnyWrite, Counts] = {}
        self._counted_total: Counts = np.zeros(len(limits), np.int64)

    @property
    def used(self) -> TableRows:
        """The applied rows. Until `account_counter` is up to date, the accounts may include those of other groups."""
        state = self._machine.ledger_state
        accounts = state.account_count - self.account_counter.other_count
        return TableRows(accounts, state.open_reservation_count, state.open_transaction_count)

    def has_room(self, row_count: int) -> bool:
        """Return whether a request of `row_count` rows fits, whatever it and the admitted requests contain."""
        counters, (accounts_max, reservations_max, transactions_max) = (
            self._machine.ledger_state.counter_words,
            self.limits,
        )
        row_count += self._admitted_rows
        transactions = counters[TRANSACTION_COUNT] + row_count
        return (
            transactions <= transactions_max
            and counters[RESERVATION_COUNT] + transactions <= reservations_max
            and counters[ACCOUNT_COUNT] - self.account_counter.other_count + row_count <= accounts_max
        )

    def begin(self, request: AnyWrite) -> None:
        """Count an admitted request. `finish` must follow."""
        self._admitted_rows += request.row_count
        self._uncounted[request] = None

    def finish(self, request: AnyWrite) -> None:
        """Stop counting a request, which has been applied or has failed."""
        self._admitted_rows -= request.row_count
        if self._uncounted.pop(request, True):
            self._counted_total -= self._counted.pop(request)

    async def measure(self, request: AnyWrite) -> Measurement:
        """Count a request's needs. This waits only if they do not fit at first sight. Raises `CallFailed`."""
        needs = self._count_needs(request)
        if not self._mask_excess(needs, needs.counts.cumsum(axis=0)).any():
            return Measurement(needs, np.zeros(len(needs.rows), np.bool_))
        if needs.counts[:, ACCOUNTS].any():
            await self.account_counter.update(self._machine.ledger_state)
        is_known = await self._look_up(needs.rows)
        return Measurement(needs.omit_known(is_known), is_known)

    def find_refusal(self, needs: TableNeeds) -> Refusal | None:
        """Return the items that do not fit, or None. The caller must `begin` the others before it next awaits."""
        is_excess = self._mask_excess(needs, needs.counts.cumsum(axis=0))
        if not is_excess.any():
            return None
        table = int(is_excess.any(axis=0).argmax())
        name, group = TableRows._fields[table], self._machine.ledger_state.group
        message = (
            f"group {group} is at its limit of {self.limits[table]} {name.replace('_', ' ')}: "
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

    def _count_needs(self, write: AnyWrite) -> TableNeeds:
        request, group = cast(Any, write.kind.view_rows)(write), self._machine.ledger_state.group
        if isinstance(request, RunRequest):
            return count_run_needs(request, group)
        if isinstance(request, StepRecord):
            return count_step_needs(request, group, is_begun=write.caller.epoch is None)
        return count_transfer_needs(request)


def mask_known_ids(machine: StateMachine, rows: Words) -> Mask:
    """Return which rows, shape (n, 16), have the id of a stored transfer or account. Call this on the apply thread."""
    ids = rows[:, ID : ID + 2].copy()
    is_creation = extract_kinds(rows[:, LAST_WORD]) == Kind.CREATE_ACCOUNT
    is_known = np.empty(len(rows), np.bool_)
    is_known[is_creation] = machine.ledger_state.find_accounts(ids[is_creation]) >= 0
    if not is_creation.all():
        is_known[~is_creation] = machine.loader.find_positions(ids[~is_creation]) >= 0
    return is_known


GROWTH_FACTOR: Final = 2
"""Estimated growth of the store per byte of admitted writes. The excess covers the id index and LMDB's copied pages."""
RESERVE_BYTES_MAX: Final = 8 << 20
RESERVE_DIVISOR: Final = 8
_FULL_MESSAGE: Final = "the store's map is nearly full: raise `store_map_bytes_max` and restart"


class MapBudget:
    """Admits only as many unsaved writes as still fit into the store's fixed-size LMDB memory map.

    The size of the store shows a write only after the write has been logged, applied, saved and measured. The budget
    therefore counts each write from its admission until a measurement includes it. Use it only on the event loop.
    """

    def __init__(self, map_bytes_max: int) -> None:
        self._map_bytes_max = map_bytes_max
        self._reserve_bytes = min(map_bytes_max // RESERVE_DIVISOR, RESERVE_BYTES_MAX)
        """Free space in the store's memory map below which the replica refuses new writes.

        Writes that are already admitted may use half of it.
        """
        self._set_free_bytes(map_bytes_max)
        self._unmeasured_bytes = 0
        self._finished_bytes = 0
        """Size of the finished writes that no measurement of the store includes yet, apart from those in
        `_saving_bytes`.

        `record_measurement` moves this amount to `_saving_bytes` after the earlier writes are saved.
        """
        self._saving_bytes, self._saving_index = 0, 0
        """The size of the finished writes that wait to be saved, and the log index that must be saved to include them
        all.
        """

    @property
    def shortage(self) -> str:
        """The error message for refusing new writes if the store's memory map is nearly full, or else an empty string.

        In a large map, the store's own free-space check has a larger reserve than this check.
        """
        return _FULL_MESSAGE if self._free_bytes < self._reserve_bytes else ""

    @property
    def needs_measurement(self) -> bool:
        """Whether the store's size should be measured early, because writes since the last measurement may have used
        much of its free space.
        """
        return self._unmeasured_bytes > max(self._budget_bytes // 4, 0)

    def _set_free_bytes(self, free_bytes: int) -> None:
        self._free_bytes = free_bytes
        self._budget_bytes = (free_bytes - self._reserve_bytes // 2) // GROWTH_FACTOR

    def require_room(self, size_bytes: int) -> None:
        """Raise `CallFailed` (RESOURCE_EXHAUSTED) if a new write might not fit into the store's memory map."""
        budget_bytes = self._budget_bytes
        if size_bytes > budget_bytes:
            message = f"a write of {size_bytes} bytes might not fit, because {_FULL_MESSAGE}"
            raise CallFailed(overloaded(message, reason=Reason.DISK_NEARLY_FULL))
        if self._unmeasured_bytes + size_bytes > budget_bytes:
            raise CallFailed(overloaded("the store has little room left and is saving earlier writes: retry shortly"))

    def begin(self, size_bytes: int) -> None:
        """Count an admitted write against the store's free space. `finish` must follow with the same size."""
        self._unmeasured_bytes += size_bytes

    def finish(self, size_bytes: int) -> None:
        """Record that a write request has ended, so that it stops counting against free space after it is saved and
        measured.
        """
        self._finished_bytes += size_bytes

    def record_measurement(self, used_bytes: int, *, saved_index: int, applied_index: int) -> None:
        """Record a new measurement of the store's size, and stop counting the writes that it includes.

        `saved_index` must be read before the size, and `applied_index` after it.
        """
        self._set_free_bytes(self._map_bytes_max - used_bytes)
        if saved_index >= self._saving_index:
            self._unmeasured_bytes -= self._saving_bytes
            self._saving_bytes, self._saving_index, self._finished_bytes = self._finished_bytes, applied_index, 0
