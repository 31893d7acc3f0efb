"""The route rule, which lets a group store an outcome only if its own state proves that it is on the request's route.

**The problem.** Every group has a bucket of each split account, so several groups could post the same transfer. Any
group could also refuse a transfer whose accounts it does not have. An id has one outcome only if all attempts meet in
one log, whichever process sent them and whatever routing data that process had.

**The steps.** From log record version 21 on, the kernel checks each transfer, chain and account command before it
stores anything for it.

1. An account command needs the account's home group. So does a chain that names a system-owned account, whose route is
   the home of its last credit account.
2. Every account of a transfer must be in this group, as an ordinary account or as a bucket. A commit, release or
   reversal whose original is here may name other accounts, because it is then refused for that difference.
3. This group must be the home of an *anchor*: an unsplit account, or else the account that was split last. Without
   chain routing, that must also hold for each leg on its own, because routers look for a leg only in its own group.
4. A missing original between two split accounts may be in any group, so only a router's search can refuse it.

A request that fails a step stores nothing. Its result is DECIDED_ELSEWHERE if a router must run it as a transaction,
and otherwise OFF_ROUTE. An OFF_ROUTE result extends to the rest of its caller's ordered range, because a later transfer
could be refused for money that the earlier one would have brought.

**The invariant.** An anchor's home is on every route of a request, under every map of split accounts. A split is logged
in its home group first, so an account without a bucket there is unsplit on every map.

The order of two splits is their order in the directory. A group has two proofs that its own account was split later:

- The other account's bucket was created here first. That account was then in the directory before this split began.
- Both buckets have a *rank*, which is the account's number in the directory. A router sends the ranks after a group has
  reported OFF_ROUTE for want of them (`engine.core.split.kernel.buckets`).

**After a crash.** Nothing needs recovery, because the rule reads only the replicated state.

**Example.** A shop and a fee account are both split, the fee account last, with its home in group 1. A client loses the
response to a commission between them, and retries at a node of group 0. That group has both buckets, but is the home of
neither account, so it stores nothing. The client's next attempt reaches a router, and gets the outcome from group 1.
"""

from typing import Final

import numpy as np

from engine.core.compiler.jit import helper, outlined
from engine.core.formats.records import (
    CREATION_POSITION,
    CREDIT,
    DEBIT,
    FLAGS_WORD,
    FOLLOWED,
    ID,
    LAST_WORD,
)
from engine.core.formats.words import SHIFT_16
from engine.core.kernel.accounts import BUCKET
from engine.core.kernel.arrays import (
    ACCOUNT_NOT_FOUND,
    ACCOUNT_REMOTE,
    CHAIN_ROUTING,
    GROUP,
    IN_ORDER,
    UNROUTED,
    LedgerTables,
    WorkArrays,
)
from engine.core.kernel.chain import find_remote_coordinator
from engine.core.kernel.check_transfer import is_original_missing
from engine.core.kernel.constants import KIND_CREATE_ACCOUNT, KIND_RESERVE, RESULT_FLAG_OFF_ROUTE
from engine.core.kernel.stored_records import extract_kind, write_redirect_result, write_result
from engine.core.kernel.tables import is_home_group
from engine.core.kernel.u128 import ALL_ONES, I64, ZERO
from engine.core.split.kernel.buckets import find_partner_row, read_rank

ON_ROUTE: Final = np.int64(-1)
OFF_ROUTE: Final = np.int64(-2)
"""The two results of `find_redirect` that name no group."""


@helper
def find_redirect(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, has_known_id: bool) -> I64:
    """Return `ON_ROUTE`, `OFF_ROUTE`, or the group to name in a redirect, for the records start..end-1 of a batch.

    The records are a transfer, a chain, or a command to create or update an account. Their accounts and ids must have
    been looked up.
    """
    kind = extract_kind(work.batch[start, LAST_WORD])
    if kind >= KIND_CREATE_ACCOUNT:
        word = ID if kind == KIND_CREATE_ACCOUNT else DEBIT
        low, high = work.batch[start, word], work.batch[start, word + 1]
        if low != ALL_ONES and not is_home_group(tables, low, high):
            return OFF_ROUTE
        return (
            ON_ROUTE if kind == KIND_CREATE_ACCOUNT else find_remote_coordinator(tables, work, start, end, has_known_id)
        )
    redirect = ON_ROUTE
    for record_index in range(start, end):
        if work.debit_rows[record_index] | work.credit_rows[record_index] < 0 or _is_between_buckets(
            tables, work, record_index
        ):
            redirect = _check_anchors(tables, work, start, end, has_known_id)
            break
    if redirect == OFF_ROUTE:
        return redirect
    coordinator = find_remote_coordinator(tables, work, start, end, has_known_id)
    return coordinator if coordinator >= 0 else redirect


@helper
def _is_between_buckets(tables: LedgerTables, work: WorkArrays, record_index: I64) -> bool:
    debit, credit = work.debit_rows[record_index], work.credit_rows[record_index]
    return bool(
        debit | credit >= 0
        and tables.accounts[debit, FLAGS_WORD] & tables.accounts[credit, FLAGS_WORD] & BUCKET != ZERO
    )


@outlined
def _check_anchors(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, has_known_id: bool) -> I64:
    """Apply the rule to a chain that has a leg between two buckets, or an account without a row in this group."""
    batch, routes_chains = work.batch, tables.counters[CHAIN_ROUTING] != ZERO
    for record_index in range(start, end):
        if batch[record_index, DEBIT] == ALL_ONES or batch[record_index, CREDIT] == ALL_ONES:
            return ON_ROUTE if is_home_group(tables, batch[end - 1, CREDIT], batch[end - 1, CREDIT + 1]) else OFF_ROUTE
    has_original = needs_search = False
    is_anchored = _is_anchor_home(tables, work, start, end)
    for record_index in range(start, end):
        is_remote = work.debit_rows[record_index] == ACCOUNT_REMOTE or work.credit_rows[record_index] == ACCOUNT_REMOTE
        if extract_kind(batch[record_index, LAST_WORD]) <= KIND_RESERVE:
            if is_remote:
                return OFF_ROUTE
            if is_anchored and not routes_chains and end > start + 1:
                is_anchored = _is_anchor_home(tables, work, record_index, record_index + 1)
        elif not is_original_missing(tables, work, record_index):
            has_original = True
        elif is_remote:
            if not _follows_earlier_leg(work, start, record_index):
                return OFF_ROUTE
        elif routes_chains and not (has_known_id or needs_search) and _is_between_buckets(tables, work, record_index):
            needs_search = not _follows_earlier_leg(work, start, record_index)
    if not is_anchored and not has_original:
        return OFF_ROUTE
    return ON_ROUTE if is_anchored and not needs_search else np.int64(tables.counters[GROUP])


@helper
def _follows_earlier_leg(work: WorkArrays, start: I64, record_index: I64) -> bool:
    """Return whether the original of a dependent transfer is an earlier leg of the chain that begins at `start`."""
    batch = work.batch
    for leg_index in range(record_index - 1, start - 1, -1):
        if (
            batch[leg_index, ID] == batch[record_index, FOLLOWED]
            and batch[leg_index, ID + 1] == batch[record_index, FOLLOWED + 1]
        ):
            return True
    return False


@outlined
def _is_anchor_home(tables: LedgerTables, work: WorkArrays, start: I64, end: I64) -> bool:
    """Return whether this group is provably the home of an anchor of the transfers start..end-1."""
    last_share_row, last_rank, has_remote_account = np.int64(-1), ZERO, False
    for side_index in range(2 * start, 2 * end):
        head = _read_account_row(work, side_index)
        if head == ACCOUNT_REMOTE:
            has_remote_account = True
        elif head == ACCOUNT_NOT_FOUND or tables.accounts[head, FLAGS_WORD] & BUCKET == ZERO:
            return True
        elif _is_at_home(tables, head):
            last_share_row = max(last_share_row, find_partner_row(tables, head))
            last_rank = max(last_rank, read_rank(tables, head))
    if has_remote_account or last_share_row < 0:
        return False
    for side_index in range(2 * start, 2 * end):
        head = _read_account_row(work, side_index)
        if not _is_at_home(tables, head):
            share_row = find_partner_row(tables, head)
            # A new group inherits buckets whose splits may not have reached the directory, so their age proves nothing.
            is_inherited = tables.accounts[head, CREATION_POSITION] != tables.accounts[share_row, CREATION_POSITION]
            if (is_inherited or share_row > last_share_row) and not ZERO < read_rank(tables, head) < last_rank:
                return False
    return True


@helper
def _read_account_row(work: WorkArrays, side_index: I64) -> I64:
    """Return the row of the debit account of transfer `side_index // 2`, or for an odd index of its credit account."""
    return work.credit_rows[side_index >> 1] if side_index & 1 else work.debit_rows[side_index >> 1]


@helper
def _is_at_home(tables: LedgerTables, head: I64) -> bool:
    return is_home_group(tables, tables.accounts[head, ID], tables.accounts[head, ID + 1])


@outlined
def write_redirects(tables: LedgerTables, work: WorkArrays, start: I64, end: I64, redirect: I64) -> I64:
    """Write a result of `find_redirect` for the records start..end-1, and return the index at which the batch goes on.

    The rest of an ordered range is OFF_ROUTE too, unless its sender is a router that can follow the redirect.
    """
    next_index, ranges = end, work.ordered_ranges
    for range_index in range(len(ranges)):
        range_end = np.int64(ranges[range_index, 0] + ranges[range_index, 1])
        if np.int64(ranges[range_index, 0]) <= start < range_end and ranges[range_index, 2] & IN_ORDER != ZERO:
            if redirect == OFF_ROUTE or ranges[range_index, 2] & UNROUTED != ZERO:
                next_index = max(end, min(range_end, np.int64(len(work.batch))))
            break
    for record_index in range(start, next_index):
        if redirect >= 0 and record_index < end:
            write_redirect_result(work, record_index, redirect)
        else:
            write_result(work, record_index, ALL_ONES, ZERO, RESULT_FLAG_OFF_ROUTE << SHIFT_16, tables.counters[GROUP])
    return next_index
