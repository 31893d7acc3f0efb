"""Reads that see each cross-group transaction either completely or not at all.

A read waits for the transactions that were open on its accounts when it arrived. After a caller has learned that a
transfer is posted, every linearizable read therefore finds it on both sides, through any router. This works because
each participant prepares the transfer before the caller gets its response, so a participant that has not committed yet
still has the transaction open.

For example:

1. Group A decides POSTED and responds to the caller. Group B has only prepared its side.
2. The caller reads its balance in group B.
3. The read waits for group B's commit, and then shows the money.

The functions here do not wait for transactions that start later, but `account_batches` accounts for them.
A stale read waits for nothing.
"""

import asyncio
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.texts import ResolvedReference, may_have_text
from engine.messages.texts import MessageWithTexts, expand_texts
from engine.service.replica import Replica
from engine.storage.cross_group.open_transactions import OpenReferences
from postingengine.v1.types_pb2 import Consistency

CURRENT_STATE: Final = Consistency(at_least=Consistency.AtLeast())
"""A consistency level that reads the replica's current state without waiting.

Use it for follow-up reads after a first read has established freshness.
"""
EXPIRY_WAIT_S_MAX: Final = 1.0
"""Maximum time that a read waits for overdue reservations to expire in this group."""


def relax_after_barrier(consistency: Consistency) -> Consistency:
    """Return the consistency level for the later jobs of a read whose first job has established freshness."""
    return consistency if consistency.HasField("stale") else CURRENT_STATE


async def read_atomically[T](
    replica: Replica,
    consistency: Consistency,
    deadline_s: float,
    accounts: Callable[[], npt.NDArray[np.int64]],
    job: Callable[[], T],
    *,
    is_short: bool = False,
) -> T:
    """Run `job` like `Replica.read`, after the cross-group transactions that are open on some accounts have ended.

    `accounts` runs on the apply thread and returns the accounts' row indexes, of which negative values are ignored. If
    no transaction is open, the only extra cost is one check. Raises `CallFailed`.
    """
    return await read_after_transactions(
        replica, consistency, deadline_s, lambda: find_undecided(replica, accounts()), job, is_short=is_short
    )


async def read_after_transactions[T](
    replica: Replica,
    consistency: Consistency,
    deadline_s: float,
    find_open: Callable[[], OpenReferences],
    job: Callable[[], T],
    *,
    is_short: bool = False,
) -> T:
    """Run `job` after all transactions that `find_open` returns have ended.

    Both functions run on the apply thread. Raises `CallFailed`.
    """
    if consistency.HasField("stale"):
        return await replica.read(consistency, deadline_s, job, is_short=is_short)

    def look() -> tuple[OpenReferences, T | None]:
        open_transactions = find_open()
        return open_transactions, None if len(open_transactions) else job()

    open_transactions, result = await replica.read(consistency, deadline_s, look, is_short=is_short)
    if result is not None:
        return result
    await replica.transaction_waiter.require_finished(open_transactions, deadline_s)
    return await replica.read(CURRENT_STATE, deadline_s, job, is_short=is_short)


def find_undecided(replica: Replica, accounts: npt.NDArray[np.int64]) -> OpenReferences:
    """Return the transactions and overdue reservations on `accounts` whose outcome another group decides.

    Runs on the apply thread.
    """
    return replica.machine.open_queries.find_unresolved_on(accounts, _get_expiry_time_ns(replica))


def _get_expiry_time_ns(replica: Replica) -> int:
    # Another group may have moved the log's time ahead of this replica's clock.
    return max(replica.now_ns(), replica.machine.ledger_state.last_timestamp_ns)


def find_undecided_by_read(
    replica: Replica, accounts: npt.NDArray[np.int64], bounds: list[int]
) -> dict[int, OpenReferences]:
    """Do the work of `find_undecided` for a batch, whose read `i` has `accounts[bounds[i] : bounds[i + 1]]`.

    Reads that need not wait are omitted.
    """
    transactions, is_matched = replica.machine.open_queries.match_unresolved(accounts, _get_expiry_time_ns(replica))
    if not len(transactions):
        return {}
    reads = {bisect_right(bounds, item) - 1 for item in is_matched.nonzero()[0].tolist()}
    if len(reads) == 1:
        return {reads.pop(): transactions}
    return {read: find_undecided(replica, accounts[bounds[read] : bounds[read + 1]]) for read in reads}


async def wait_for_expiry(replica: Replica, overdue: OpenReferences, deadline_s: float) -> None:
    """Wait briefly for overdue reservations to expire in this group too.

    A timeout is not an error. A read that lists reservations can report them as still open, so it keeps working while
    their coordinator is unavailable.
    """
    now_s = asyncio.get_running_loop().time()
    await replica.transaction_waiter.wait_until_finished(
        overdue, now_s + min(EXPIRY_WAIT_S_MAX, (deadline_s - now_s) / 2)
    )


async def read_texts_by_key(
    replica: Replica, keys: Collection[bytes], deadline_s: float
) -> dict[bytes, ResolvedReference]:
    """Return the stored texts of the keys that have any. Without keys, it does not wait for the apply thread."""
    if not keys:
        return {}
    return await replica.read(CURRENT_STATE, deadline_s, lambda: replica.machine.store.texts.read_texts(keys))


# Texts in responses are looked up last, because they never change.


async def fill_in_texts(replica: Replica, messages: Iterable[MessageWithTexts], deadline_s: float) -> None:
    """Replace the keys in the messages' `reference` fields with the descriptions and text references that they stand
    for.

    Raises `CallFailed`.
    """
    with_texts = [message for message in messages if message.reference and may_have_text(message.reference)]
    if with_texts:
        keys = {message.reference for message in with_texts}
        texts = await read_texts_by_key(replica, keys, deadline_s)
        for message in with_texts:
            expand_texts(message, texts)
