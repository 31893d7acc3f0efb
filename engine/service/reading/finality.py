"""Decides up to which time a read of history can respond, so that its result never changes.

A point in time is *final* for an account if two conditions hold: the group's time has passed it, and no cross-group
transaction that was prepared on the account up to that time is still open. Every later transfer is then booked after
that time, on both sides, so the accounts of all groups balance at every final time.

1. Advance the group's time to the requested time, unless that time is in the future.
2. In one job, copy the accounts and find the transactions that were prepared on them up to their times.
3. Wait for those transactions, and repeat step 2. A time in the future becomes the end of the first wait.

For example, a statement up to now finds a payment that was prepared at 10. Its coordinator decided it at 12, and this
group commits it at 15. The statement then ends at 15, and ignores a payment that is prepared at 16.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from engine.core.formats.records import DEBITS_POSTED, DEBITS_RESERVED, FLAGS_WORD, LEDGER_WORD, AccountFlag, Words
from engine.messages.message_codec import ids_to_words
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.snapshot_reads import advance_log_time
from engine.service.replica import Replica
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cross_group.open_transactions import RESERVED_NS_COLUMN, OpenReferences
from engine.storage.views.index.entry_loops import I64Array, U64Array
from engine.storage.views.queries.past_totals import KnownTotals
from engine.storage.views.queries.query_types import TIME_MAX, ViewsProgress
from postingengine.v1.types_pb2 import Consistency

FindAwaited: TypeAlias = Callable[[StateMachine, int], OpenReferences]
"""A function that selects among the open transactions that were prepared up to a time. It runs on the apply thread."""

_BUCKET_BIT: Final = np.uint64(AccountFlag.BUCKET << 16)


class ReadScope(msgspec.Struct, gc=False):
    """The part of the history that one read covers."""

    account: bytes
    """The account's id, or `NO_ID` if the read is not about one account."""
    until_ns: int
    """The inclusive end of the requested times, which may be in the future."""
    is_by_value: bool = False
    """Whether `until_ns` is a value date. The present must then be final, because any booking can have that date."""
    find_awaited: FindAwaited | None = None
    """Selects further transactions to wait for."""


class Attempt(msgspec.Struct, gc=False):
    """The conditions under which a batch of reads runs. Times are in event loop time."""

    consistency: Consistency
    deadline_s: float
    wait_until_s: float = 0.0
    """The end of the wait for open transactions, or 0 to wait for none."""
    is_slow: bool = False
    """Whether the batch is a single read, which waits until its deadline and has no limit on its work."""


class FinalAccounts(msgspec.Struct, gc=False):
    """The state of the accounts of n scopes at one log index, each with the booking time up to which it is read."""

    ids: Words
    rows: I64Array
    """The accounts' rows in the account table. -1 means unknown, and -2 means that another group owns the account."""
    table: Words
    """A copy of those rows, shape (n, 16)."""
    times_ns: U64Array
    """The requested times, or the present if that is earlier."""
    applied: ViewsProgress
    """The point in the log at which the accounts were copied."""
    required_index: int
    """The log index that the read models must cover, which is 0 for a stale read."""
    waiting: list[int]
    """The ascending indexes of the scopes whose times are not final."""
    sufficient_index: int | None = None
    """An earlier log index than `applied`, if no row after it names one of the accounts."""

    @property
    def known(self) -> KnownTotals:
        """The accounts' posted totals."""
        return KnownTotals(self.rows, self.table[:, DEBITS_POSTED:DEBITS_RESERVED], self.applied.position)

    def get_ledger(self, item: int) -> int:
        """Return the ledger of an existing account."""
        return self.table.item(item, LEDGER_WORD) & 0xFFFF_FFFF

    def mask_split(self) -> npt.NDArray[np.bool_]:
        """Return which existing accounts are split, so that this group has only some of their entries."""
        return (self.table[:, FLAGS_WORD] & _BUCKET_BIT).astype(np.bool_)

    def select(self, items: list[int]) -> FinalAccounts:
        """Return the state of the accounts at some ascending indexes, whose times must be final."""
        if len(items) == len(self.rows):
            return self
        indexes = np.array(items, np.int64)
        columns = self.ids[indexes], self.rows[indexes], self.table[indexes], self.times_ns[indexes]
        return FinalAccounts(*columns, self.applied, self.required_index, [], self.sufficient_index)


async def read_final_accounts(replica: Replica, scopes: Sequence[ReadScope], attempt: Attempt) -> FinalAccounts:
    """Read the scopes' accounts, and make their times final as far as the attempt may wait. Raises `CallFailed`.

    Only a slow attempt waits for the clock, and all of its times become final. A stale read counts as final.
    """
    consistency, deadline_s, waiter = attempt.consistency, attempt.deadline_s, replica.transaction_waiter
    limits_ns = np.array([TIME_MAX - 1 if scope.is_by_value else scope.until_ns for scope in scopes], np.uint64)
    job = partial(_copy_accounts, replica, scopes, limits_ns)
    if consistency.HasField("stale"):
        accounts, _ = await replica.read(consistency, deadline_s, job, is_short=True)
        accounts.times_ns, accounts.required_index, accounts.waiting = limits_ns, 0, []
        return accounts
    passed_ns, near_ns = _find_times_to_reach(replica, scopes)
    if attempt.is_slow:
        passed_ns, near_ns = max(passed_ns, near_ns), 0
    if passed_ns and await advance_log_time(replica, passed_ns, deadline_s):
        consistency = CURRENT_STATE  # The record that was just logged serves as a read barrier.
    while True:
        accounts, undecided = await replica.read(consistency, deadline_s, job, is_short=True)
        if not accounts.waiting:
            break
        if attempt.is_slow:
            await waiter.require_finished(undecided, deadline_s)
        elif not attempt.wait_until_s or len(await waiter.wait_until_finished(undecided, attempt.wait_until_s)):
            break
        # All the awaited transactions were decided by this time. Later ones are ignored, or the wait might never end.
        np.minimum(limits_ns, replica.machine.ledger_state.last_timestamp_ns, out=limits_ns)
        consistency = CURRENT_STATE
    if near_ns:
        early = {item for item, scope in enumerate(scopes) if accounts.times_ns.item(item) < scope.until_ns <= near_ns}
        accounts.waiting = sorted(early.union(accounts.waiting))
    return accounts


def _find_times_to_reach(replica: Replica, scopes: Sequence[ReadScope]) -> tuple[int, int]:
    """Return the latest requested time that this group's clock has passed, and that only another clock may have passed.

    Times that the log has reached are ignored, and 0 means that there is no such time.
    """
    logged_ns, passed_ns, near_ns = replica.machine.ledger_state.last_timestamp_ns, 0, 0
    for time_ns in {scope.until_ns for scope in scopes if logged_ns < scope.until_ns < TIME_MAX - 1}:
        if time_ns <= replica.now_ns():
            passed_ns = max(passed_ns, time_ns)
        elif time_ns <= replica.clock.stamp_ns(time_ns):
            near_ns = max(near_ns, time_ns)
    return passed_ns, near_ns


def _copy_accounts(
    replica: Replica, scopes: Sequence[ReadScope], limits_ns: U64Array
) -> tuple[FinalAccounts, OpenReferences]:
    """Copy the accounts, and find the transactions that could be booked up to their times. Runs on the apply thread."""
    machine, ids = replica.machine, ids_to_words([scope.account for scope in scopes])
    ledger_state = machine.ledger_state
    applied = ViewsProgress(machine.applied_index, ledger_state.next_position, ledger_state.last_timestamp_ns)
    rows, times_ns = ledger_state.locate_accounts(ids), np.minimum(limits_ns, applied.timestamp_ns)
    if -1 in rows.tolist():  # An internal account that callers cannot post to has a history too.
        rows = np.where(rows == -1, ledger_state.find_accounts(ids), rows)
    undecided, must_wait = machine.open_queries.match_prepared_until(rows, times_ns)
    for find_awaited in {scope.find_awaited for scope in scopes if scope.find_awaited}:
        items = [item for item, scope in enumerate(scopes) if scope.find_awaited is find_awaited]
        if len(awaited := find_awaited(machine, int(times_ns[items].max()))):
            must_wait[items] |= times_ns[items] >= int(awaited[:, RESERVED_NS_COLUMN].min())
            undecided = np.concatenate((undecided, awaited))
    table, waiting = ledger_state.tables.accounts.take(rows, 0), must_wait.nonzero()[0].tolist()
    return FinalAccounts(ids, rows, table, times_ns, applied, applied.log_index, waiting), undecided
