"""Reads the balances of many accounts at points in booking order, such as right after a transfer."""

from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.final_accounts import read_final_accounts
from engine.service.reading.snapshot_reads import advance_log_time
from engine.service.reading.statements import StatementReader
from engine.service.reading.view_batches import plan_jobs
from engine.service.replica import Replica
from engine.storage.views.account_pages import DEPTH_MAX, FIRST_DEPTH_MAX, Mask
from engine.storage.views.past_totals import BalancePoints, KnownTotals, PastTotals, subtract_amounts
from engine.storage.views.views import Views
from postingengine.v1.types_pb2 import Consistency

OLDER_POINTS_MAX: Final = 128
"""Maximum number of points before the views' tail that one batch computes, because each reads journal rows."""


class PointState(IntEnum):
    """Whether the balance at a point was read, or why not."""

    FOUND = 0
    DEFERRED = 1
    """The balance needs a wait or a long computation, which the caller did not allow."""
    NO_ACCOUNT = 2
    ELSEWHERE = 3
    """Another group owns the account."""


class PastBalances(NamedTuple):
    """The results for n points. `PastTotals` describes `totals` and `has_entry`."""

    states: npt.NDArray[np.uint8]
    totals: Words
    has_entry: Mask
    is_bucket: Mask
    """Whether the account is split, so that the totals cover only this group's entries."""

    @property
    def balances(self) -> Words:
        """The credits minus the debits, as the low and high words of signed amounts. Shape (n, 2)."""
        return subtract_amounts(self.totals[:, 2:], self.totals[:, :2])


async def read_past_balances(
    replica: Replica,
    statements: StatementReader,
    points: BalancePoints,
    deadline_s: float,
    *,
    may_wait: bool,
) -> PastBalances:
    """Return the balances at one or more points, after no more transfers can be booked up to them.

    Unless `may_wait` is set, a point is deferred if it needs the clock to advance, old history, or the outcome of an
    open transaction. Raises `CallFailed`.
    """
    if may_wait:
        for time_ns in np.unique(points.times_ns[points.times_ns > replica.now_ns()])[::-1].tolist():
            await advance_log_time(replica, time_ns, deadline_s)
    # A final balance never changes, so any replica whose log has passed its time may report it.
    has_passed = int(points.times_ns.max()) <= replica.machine.ledger_state.last_timestamp_ns
    read_accounts = partial(read_final_accounts, replica, points.accounts)
    consistency = CURRENT_STATE if has_passed else Consistency()
    accounts = await read_accounts(points.times_ns, consistency, deadline_s, 0.0)
    if may_wait and len(accounts.undecided):
        await replica.transaction_waiter.require_finished(accounts.undecided, deadline_s)
        accounts = await read_accounts(accounts.times_ns, CURRENT_STATE, deadline_s, 0.0)
    points = points._replace(times_ns=accounts.times_ns)
    result, rows = PastTotals.allocate(len(points.accounts)), accounts.known.rows
    if await statements.catch_up(accounts.log_index):
        result = await compute_short_totals(statements, points, accounts.known)
    if may_wait and not result.is_computed[rows >= 0].all():
        result = await statements.read_views(
            None,
            0,
            CURRENT_STATE,
            deadline_s,
            lambda views, _: views.compute_past_totals(points, accounts.known),
            needs_save=False,
        )
    is_found = result.is_computed & (accounts.is_final | may_wait)
    states = np.where(is_found, PointState.FOUND, PointState.DEFERRED).astype(np.uint8)
    states[rows < 0] = PointState.NO_ACCOUNT
    states[rows < -1] = PointState.ELSEWHERE
    if replica.machine.ledger_state.reshard_view is not None:  # A cutover during the read may have hidden entries.
        states[replica.machine.ledger_state.locate_accounts(points.accounts) < -1] = PointState.ELSEWHERE
    return PastBalances(states, result.totals, result.has_entry, accounts.is_bucket)


async def compute_short_totals(statements: StatementReader, points: BalancePoints, known: KnownTotals) -> PastTotals:
    """Compute the totals that need only short jobs, after the views have caught up. Raises `CallFailed`."""
    result = await statements.run_short(lambda views: views.compute_past_totals(points, known, is_short=True))
    if result is None:
        return PastTotals.allocate(len(known.rows))
    for depth in (FIRST_DEPTH_MAX, DEPTH_MAX):
        (remaining,) = (~result.is_computed & (known.rows >= 0)).nonzero()
        if not 0 < len(remaining) <= OLDER_POINTS_MAX:
            break
        fill = partial(Views.fill_older_totals, depth=depth, points=points, known=known, result=result)
        for items, _, _ in plan_jobs((item, depth, None) for item in remaining.tolist()):
            await statements.run_short(partial(fill, items=items))
    return result
