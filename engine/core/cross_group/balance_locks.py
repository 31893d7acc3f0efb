"""The locks that keep the balances which a prepared transaction has read valid until its decision.

**The problem.** A cross-group transaction takes effect at its decision, but its participants validate it earlier.
Reserving a fixed amount keeps that validation true. A balancing leg also relies on the account having *no more* than it
took, which no reservation protects.

**The rules.** From log record 19 on, a participant counts four kinds of shared lock on each side of an account:

1. A balancing leg takes a FLOOR lock. A transfer waits if it would overdraw that side, which needs FORCE or an account
   without a limit.
2. A variable leg that the account has cut short takes a CEILING lock, even if the leg moves nothing. A transfer waits
   if it could add to what that side has available.
3. A condition takes a TESTED lock on the side that could break it: the debits for a lower bound, and the credits for an
   upper bound. A transfer on that side waits. So does the end of a reserved debit under an upper bound, because it can
   raise the available balance. Before log record 23, the transfers of both sides wait.
4. A commit, a release or a lowered reservation takes a SETTLING lock. The side's reserved amounts then count as
   undecided (`engine.core.cross_group.kernel.in_doubt`), because the coordinator may have posted or returned them
   already.

A recall takes the locks of a leg that balances the account it debits (`engine.core.scheme_options`).

A change of the overdraft limit or of the maximum balance waits for the first three kinds. A waiting request is reported
as in doubt. Transfers that move nothing, and moves between the buckets of a split account, never wait for a lock.

**The invariant.** Validating a prepared transaction again at its decision would give the same amounts, unless a
reservation has expired or another bucket of a split account has changed. `tests/model/waits.py` checks the rules.

**After a crash.** A leg's locks depend only on its journal row, so storage derives them from the open transactions.

**Example.** Ann has 30 in group 0 and Bob has 20 in group 1. Each is swept into the other, and both sweeps are
prepared. Each decision now waits for the other sweep's CEILING lock. One sweep steps back
(`engine.service.in_doubt.deadlocks`), runs again, and moves 50.
"""

from collections.abc import Iterator
from typing import Final

from engine.core.conditions import AT_MOST, is_condition
from engine.core.cross_group.bounded_legs import is_variable
from engine.core.cross_group.states import TransactionState
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Flag, Kind
from engine.core.kernel.arrays import CEILING, FLOOR, SETTLING, TESTED
from engine.core.outcomes import Outcome
from engine.core.scheme_options import is_recall

UNLIMITED_AMOUNT_MIN: Final = 1 << 110
"""The amount that a participant prepares if only overflow limits a leg. No balance has cut such a leg short."""
DEBIT_BOUNDS: Final = (Outcome.INSUFFICIENT_FUNDS, Outcome.DEBIT_DAY_MAX_EXCEEDED, Outcome.DEBIT_MONTH_MAX_EXCEEDED)
CREDIT_BOUNDS: Final = (
    Outcome.CREDIT_LIMIT_EXCEEDED,
    Outcome.CREDIT_DAY_MAX_EXCEEDED,
    Outcome.CREDIT_MONTH_MAX_EXCEEDED,
)
"""The reasons for a leg's bound that other transfers can lift (`engine.core.cross_group.bounded_legs`)."""


def list_locks(prepared: TransactionState, group: int) -> Iterator[tuple[bytes, int]]:
    """Yield the account and the column of each lock that a prepared transaction holds in `group`."""
    transaction = prepared.transaction
    bound_reasons = prepared.given_back or (0,) * transaction.leg_count
    legs = zip(unpack(transaction.rows), transaction.plan.sides, prepared.amounts, bound_reasons, strict=True)
    for event, groups, amount, bound_reason in legs:
        for side, account in enumerate((event.debit, event.credit)):
            if groups[side] != group:
                continue
            if event.kind in (Kind.COMMIT, Kind.RELEASE) or (event.kind == Kind.ADJUST and not amount):
                yield account, SETTLING + side
            elif is_condition(event):
                if not side:
                    yield account, TESTED + bool(event.code & AT_MOST)
            elif is_recall(event):
                if side:
                    yield account, FLOOR
                if amount < min(event.amount, UNLIMITED_AMOUNT_MIN):
                    yield account, CEILING + 1 - side
            elif is_variable(event):
                if is_balancing := event.flags & (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)[side]:
                    yield account, FLOOR + side
                is_bound = transaction.leg_count == 1 or bound_reason in (DEBIT_BOUNDS, CREDIT_BOUNDS)[side]
                if (is_balancing or is_bound) and amount < min(event.amount, UNLIMITED_AMOUNT_MIN):
                    yield account, CEILING + side
