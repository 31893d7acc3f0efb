"""Holds back new prepares on an account, so that the requests which already wait for that account get their turn.

A request that is in doubt has no place in any queue: it is simply retried. A stream of new prepares could therefore
keep it in doubt until its deadline. The leader prevents that in four cases:

- While a request waits for a locked account (`engine.core.cross_group.balance_locks`), prepares that would lock it are
  held back.
- While a control waits for an account's prepared legs (`engine.core.cross_group.kernel.prepared_legs`), all prepares on
  the account are.
- After undecided amounts have kept a request in doubt for `OVERDUE_NS`, all prepares on the account are. That request
  is a condition near its bound, a balancing leg, or a payment or update that a limit may refuse.
- After a transaction has stepped back (`engine.service.in_doubt.deadlocks`), all prepares on the account
  are.

A held prepare is reported as in doubt without being logged. The delay ends with the wait, or else after `TURN_NS`, so
it cannot cause a deadlock. No outcome depends on this state, and a new leader starts without it.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Set
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.code_sets import is_one_of
from engine.core.conditions import mask_conditions
from engine.core.cross_group.balance_locks import CREDIT_BOUNDS, DEBIT_BOUNDS
from engine.core.cross_group.plan import LEG_SUMMARY, PlannedTransaction
from engine.core.cross_group.states import Step
from engine.core.cross_group.step_record import StepRecord
from engine.core.formats.records import (
    CREDIT,
    DEBIT,
    LAST_WORD,
    VARIABLE_FLAGS,
    Kind,
    Words,
    extract_flags,
    extract_kinds,
)
from engine.core.outcomes import Outcome
from engine.core.scheme_options import mask_recalls
from engine.storage.apply.state_machine import StateMachine

Mask = npt.NDArray[np.bool_]

TURN_NS: Final = 500_000_000
"""How long prepares are held back for a waiting request. Its sender retries sooner."""
WAITER_TTL_NS: Final = 10_000_000_000
"""How long a step of a prepared transaction counts as waiting without a retry. It covers slow networks."""
WAITERS_MAX: Final = 1024
OVERDUE_NS: Final = 200_000_000
"""How long new prepares may overtake a request. Most requests end sooner, and then delay nothing."""
TIMED_REQUESTS_MAX: Final = 1 << 14
_AMOUNT_REASONS: Final = (*DEBIT_BOUNDS, *CREDIT_BOUNDS, Outcome.LIMIT_BELOW_USE, Outcome.ACCOUNT_NOT_EMPTY)
_CONTROL_REASONS: Final = (Outcome.DEBIT_ACCOUNT_FROZEN, Outcome.CREDIT_ACCOUNT_FROZEN)
_SETTLING_KINDS: Final = (Kind.COMMIT, Kind.RELEASE, Kind.ADJUST)


@dataclass(slots=True)
class _Waiter:
    accounts: Set[bytes]
    is_prepared: bool
    is_new_balancing: bool
    expires_ns: int
    holds_locks_until_ns: int
    holds_all_until_ns: int


class PrepareGate:
    """Tracks the requests that wait in one group, and selects the prepares to hold. Use it only on the event loop."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        """`clock_ns` returns the group's time."""
        self._clock_ns, self._expires_ns = clock_ns, 0
        self.waiters = dict[Hashable, _Waiter]()
        """The requests that may be waiting. Prepares must pass the gate while there are any, which drops old ones."""
        self._since_ns = OrderedDict[bytes, int]()
        """The time at which each recent request was first in doubt, by its id, with the oldest first."""

    def mask_awaiting_all(self, ids: npt.NDArray[np.void], reasons: npt.NDArray[np.uint64]) -> Mask:
        """Note that requests are in doubt, and return which of them need an account without prepared legs.

        Those are controls and overdue requests. A request's age counts across retries, because `ids` names it.
        """
        awaits_all, now_ns, since_ns = is_one_of(reasons, _CONTROL_REASONS), self._clock_ns(), self._since_ns
        indexes = np.flatnonzero(is_one_of(reasons, _AMOUNT_REASONS))[:WAITERS_MAX]
        awaits_all[indexes] = [since_ns.setdefault(key, now_ns) <= now_ns - OVERDUE_NS for key in ids[indexes].tolist()]
        while len(since_ns) > TIMED_REQUESTS_MAX:
            since_ns.popitem(last=False)
        return awaits_all

    def add_waiter(
        self,
        key: Hashable,
        accounts: Set[bytes],
        *,
        meets_lock: bool,
        is_prepared: bool = False,
        is_balancing: bool = False,
        awaits_all: bool = False,
    ) -> None:
        """Note a request that is in doubt on `accounts`. The key of a step is its transaction's id.

        `is_prepared` means that another group may have prepared the step's transaction. `awaits_all` means that the
        request needs the accounts to have no prepared legs.
        """
        now_ns = self._clock_ns()
        if now_ns >= self._expires_ns:
            self.waiters.clear()
        earlier = self.waiters.pop(key, None)
        if (meets_lock or is_prepared or awaits_all) and len(self.waiters) < WAITERS_MAX:
            expires_ns = now_ns + (WAITER_TTL_NS if is_prepared else TURN_NS)
            holds_all_until_ns = max(earlier.holds_all_until_ns if earlier else 0, awaits_all * (now_ns + TURN_NS))
            turns_ns = (now_ns + TURN_NS if meets_lock else 0), holds_all_until_ns
            is_new_balancing = is_balancing and not (is_prepared or awaits_all)
            self.waiters[key] = _Waiter(accounts, is_prepared, is_new_balancing, expires_ns, *turns_ns)
            self._expires_ns = max(self._expires_ns, expires_ns)

    def remove_waiter(self, key: Hashable) -> None:
        """Forget a request that no longer waits."""
        self.waiters.pop(key, None)

    def remove_steps(self, steps: npt.NDArray[np.void]) -> None:
        """Forget the waits of these steps, of dtype `STEP`, which have final responses."""
        keys = {key for key in self.waiters if isinstance(key, bytes)}
        for key in steps["chain_id"][_mask_ids(steps["chain_id"], keys)].tolist():
            self.remove_waiter(key)

    def favor_waiters(self, transaction: PlannedTransaction, latency_ns: int) -> bool:
        """Hold all prepares for the steps that wait for a transaction, and return whether there may be such steps."""
        accounts = {account for leg in LEG_SUMMARY.iter_unpack(transaction.rows) for account in leg[:2]}
        has_waiter = (now_ns := self._clock_ns()) < self._expires_ns and len(self.waiters) >= WAITERS_MAX
        for waiter in self.waiters.values():
            if waiter.is_prepared and now_ns < waiter.expires_ns and not accounts.isdisjoint(waiter.accounts):
                waiter.holds_all_until_ns, has_waiter = now_ns + TURN_NS + 3 * latency_ns, True
        return has_waiter

    def mask_held_rows(self, rows: Words) -> Mask:
        """Return which transfers, shape (n, 16), must not be prepared now unless they are waiting themselves."""
        now_ns, all_accounts, settling_accounts, balancing_accounts = (
            self._clock_ns(),
            set[bytes](),
            set[bytes](),
            set[bytes](),
        )
        self.waiters = {key: waiter for key, waiter in self.waiters.items() if now_ns < waiter.expires_ns}
        for waiter in self.waiters.values():
            if now_ns < waiter.holds_all_until_ns:
                all_accounts.update(waiter.accounts)
            elif now_ns < waiter.holds_locks_until_ns:
                settling_accounts.update(waiter.accounts)
                balancing_accounts.update(() if waiter.is_new_balancing else waiter.accounts)
        if not all_accounts and not settling_accounts:
            return np.zeros(len(rows), np.bool_)
        ids = np.ascontiguousarray(rows[:, DEBIT : CREDIT + 2]).view("V16")
        is_settling = is_one_of(extract_kinds(rows[:, LAST_WORD]), _SETTLING_KINDS)
        is_held = _mask_ids(ids, all_accounts) | _mask_ids(ids, settling_accounts) & is_settling[:, None]
        is_held |= _mask_ids(ids, balancing_accounts) & mask_variable_rows(rows)[:, None]
        return is_held[:, 0] | is_held[:, 1] & ~mask_conditions(rows[:, LAST_WORD])

    def mask_held_steps(self, record: StepRecord) -> Mask:
        """Return which steps must be reported as in doubt without being logged."""
        is_held: Mask = np.logical_or.reduceat(self.mask_held_rows(record.rows), record.steps["first_row"])
        is_held &= record.steps["step"] == Step.RESERVE
        for index in np.flatnonzero(is_held).tolist():
            # Waiting sweeps are held too, because a queue of them would pass the lock from one to the next.
            waiter = self.waiters.get(record.steps["chain_id"][index].tobytes())
            is_held[index] = waiter is None or waiter.is_new_balancing
        return is_held


def mask_variable_rows(rows: Words) -> Mask:
    """Return which transfers, shape (n, 16), have an amount that depends on balances."""
    last_words = rows[:, LAST_WORD]
    is_variable: Mask = (extract_flags(last_words) & np.uint64(VARIABLE_FLAGS) != 0) & (
        extract_kinds(last_words) <= Kind.RESERVE
    )
    return is_variable | mask_recalls(rows)


def find_briefly_locked(machine: StateMachine, accounts: Words, now_ns: int, is_awaited: Mask) -> set[bytes]:
    """Return the account ids, of shape (n, 2), that are locked or `is_awaited`. Call this on the apply thread.

    An account with a slow open transaction is left out, because an unavailable group must not delay other prepares.
    """
    rows = machine.ledger_state.find_accounts(accounts)
    is_locked = (rows >= 0) & (is_awaited | machine.ledger_state.tables.locks[rows].any(axis=1))
    until_ns = np.full(np.count_nonzero(is_locked), max(0, now_ns - TURN_NS), np.uint64)
    _, is_slow = machine.open_queries.match_prepared_until(rows[is_locked], until_ns)
    return {account.tobytes() for account in accounts[is_locked][~is_slow]}


def _mask_ids(ids: npt.NDArray[np.void], wanted: Set[bytes]) -> Mask:
    return np.isin(ids, np.frombuffer(b"".join(wanted), "V16"))
