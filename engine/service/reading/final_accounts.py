"""Checks for many accounts in one job whether their bookings are final up to given times.

`engine.service.reading.statements` defines when a time is final.
"""

from functools import partial
from typing import Final, NamedTuple

import numpy as np

from engine.core.formats.records import (
    DEBITS_POSTED,
    DEBITS_RESERVED,
    FLAGS_WORD,
    LEDGER_WORD,
    AccountFlag,
    Words,
)
from engine.core.formats.words import LOW_32_MASK
from engine.core.ledger_state import LedgerState
from engine.rpc.message_codec import ids_to_words
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.snapshot_reads import advance_log_time
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import (
    OpenReferences,
)
from engine.storage.state_machine import StateMachine
from engine.storage.views.account_pages import Mask
from engine.storage.views.entry_loops import I64Array, U64Array
from engine.storage.views.past_totals import KnownTotals
from postingengine.v1.types_pb2 import Consistency

BUCKET_BIT: Final = np.uint64(AccountFlag.BUCKET << 16)


class FinalAccounts(NamedTuple):
    """The state of n accounts at one log index, each with the time up to which it is read."""

    ids: Words
    known: KnownTotals
    """The accounts' posted totals, and their rows as `LedgerState.locate_accounts` returns them."""
    ledgers: U64Array
    is_bucket: Mask
    times_ns: U64Array
    """The requested times, or the present if that is earlier."""
    is_final: Mask
    log_index: int
    now_ns: int
    undecided: OpenReferences
    """The open transactions that could still be booked on an account up to its time."""

    def select(self, indexes: I64Array) -> "FinalAccounts":
        """Return the state of some of the accounts."""
        known = self.known._replace(rows=self.known.rows[indexes], totals=self.known.totals[indexes])
        columns = self.ledgers[indexes], self.is_bucket[indexes], self.times_ns[indexes], self.is_final[indexes]
        return FinalAccounts(self.ids[indexes], known, *columns, self.log_index, self.now_ns, self.undecided)


async def read_final_accounts(
    replica: Replica, ids: Words, until_ns: U64Array, consistency: Consistency, deadline_s: float, wait_until_s: float
) -> FinalAccounts:
    """Read accounts, and make their times final as far as that is possible by `wait_until_s`. Raises `CallFailed`.

    With `wait_until_s` 0, no transaction is awaited. The clock is never awaited. A stale read counts as final.
    """
    if consistency.WhichOneof("level") == "stale":
        job = partial(_copy_accounts, replica.machine, ids, until_ns)
        accounts = await replica.read(consistency, deadline_s, job, is_short=True)
        return accounts._replace(times_ns=until_ns, is_final=np.ones(len(ids), np.bool_))
    clock_ns, times = replica.now_ns(), set(until_ns.tolist())
    if await advance_log_time(
        replica, max((time_ns for time_ns in times if time_ns <= clock_ns), default=0), deadline_s
    ):
        consistency = CURRENT_STATE  # The record that was just logged serves as a read barrier.
    near_ns = max((time_ns for time_ns in times if clock_ns < time_ns <= replica.clock.stamp_ns(time_ns)), default=0)
    limits_ns = until_ns
    while True:
        job = partial(_copy_accounts, replica.machine, ids, limits_ns)
        accounts = await replica.read(consistency, deadline_s, job, is_short=True)
        if not (wait_until_s and len(accounts.undecided)):
            break
        if len(await replica.transaction_waiter.wait_until_finished(accounts.undecided, wait_until_s)):
            break
        # All the awaited transactions were decided by this time. Later ones are ignored, or the wait might never end.
        consistency, limits_ns = CURRENT_STATE, np.minimum(limits_ns, replica.machine.ledger_state.last_timestamp_ns)
    if near_ns:  # Another group's clock may have reached these times.
        accounts.is_final[(accounts.times_ns < until_ns) & (until_ns <= near_ns)] = False
    return accounts


def read_account_labels(ledger_state: LedgerState, account: bytes) -> tuple[int, bool]:
    """Return the ledger of an account that this group stores, and whether the account is split."""
    (row,) = ledger_state.find_accounts(ids_to_words([account]))
    words = ledger_state.tables.accounts[row]
    return int(words[LEDGER_WORD] & LOW_32_MASK), bool(words[FLAGS_WORD] & BUCKET_BIT)


def _copy_accounts(machine: StateMachine, ids: Words, until_ns: U64Array) -> FinalAccounts:
    """Copy the accounts, and find their open transactions. Runs on the apply thread."""
    ledger_state = machine.ledger_state
    rows, times_ns = ledger_state.locate_accounts(ids), np.minimum(until_ns, ledger_state.last_timestamp_ns)
    table = ledger_state.tables.accounts.take(rows, 0)
    undecided, must_wait = machine.open_queries.match_prepared_until(rows, times_ns)
    known = KnownTotals(rows, table[:, DEBITS_POSTED:DEBITS_RESERVED], ledger_state.next_position)
    is_bucket = (rows >= 0) & (table[:, FLAGS_WORD] & BUCKET_BIT != 0)
    columns = table[:, LEDGER_WORD] & LOW_32_MASK, is_bucket, times_ns, ~must_wait
    return FinalAccounts(ids, known, *columns, machine.applied_index, ledger_state.last_timestamp_ns, undecided)
