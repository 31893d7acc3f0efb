"""The static tables of one scenario, which do not change during a search."""

from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

from engine.core.cross_group.bounded_legs import find_bounded_legs
from engine.core.cross_group.plan import PlannedTransaction, ResolvedLeg
from engine.core.cross_group.states import State, TransactionState
from engine.core.formats.record_objects import unpack
from engine.core.formats.records import Kind
from tests.model.chains import Following, Leg, Request, chains_of, ids_of, index_of_ids
from tests.model.ledger import Account, Accounts
from tests.model.rules import RULES, Rules


class Scenario(NamedTuple):
    """A model scenario: the groups' accounts, the callers' requests and the outcomes that must never occur."""

    title: str
    accounts: dict[tuple[int, str], Account]
    requests: tuple[Request, ...]
    groups: int = 2
    must_not: tuple[tuple[str, str], ...] = ()
    """Forbidden (request, outcome) pairs, which would contradict the available funds or the real-time order."""
    freezes: tuple[tuple[int, str], ...] = ()
    """Accounts that an operator may freeze at any moment, each in a separate log record."""
    splits: tuple[int, ...] = ()
    """The home group of each split account, in directory order. Each split starts a new map epoch."""
    buckets: tuple[tuple[str, int], ...] = ()
    """(account, epoch) pairs. From that epoch on, a group holds only one bucket of the account."""
    may_wait: tuple[str, ...] = ()
    """Requests that may get UNAVAILABLE, because a bucket is underfunded and nothing funds it."""
    rules: Rules = RULES
    calls: tuple[tuple[str, ...], ...] = ()
    """The plain posts that routers also send as runs, per call. "id/1" names layout 1 of the request "id"."""
    may_restore: bool = False
    """Whether the cluster may be restored once to its initial state. It needs `calls`."""
    withdrawals_max: int = 0
    """The latest fence that the search tries. Recovery is not bounded by it, and 0 turns withdrawals off."""
    old_groups: tuple[int, ...] = ()
    """The groups of an earlier release, which take a withdrawal for an ordinary ABORT or RELEASE."""
    lagging_groups: tuple[int, ...] = ()
    """The groups whose time is so far behind that it never passes a fence."""
    may_be_replanned: bool = False
    """Whether the drivers take the layouts of a request for different plans of one payment."""


class RunRow(NamedTuple):
    """The RESERVE row of a transfer that a run reserved."""

    request: int
    time: int


class Group(NamedTuple):
    """The state that a group's log produces: its accounts and its recorded state for each request."""

    accounts: Accounts
    states: tuple[TransactionState | None, ...]
    epoch: int = 0
    """The number of account splits that the group has logged."""
    run_rows: tuple[RunRow, ...] = ()
    """The rows that settlements can name, indexed by position."""
    fences: frozenset[tuple[PlannedTransaction, int]] = frozenset()
    """The latest fences, as (transaction, time), of the chains and of the single transfers of every request."""
    withdrawn: frozenset[tuple[int, int]] = frozenset()
    """The (request, time) of every withdrawal that the group has applied. Its next prepare has a later time."""
    bindings: frozenset[PlannedTransaction] = frozenset()
    """The withdrawn prepares whose ids have not been used since."""


class Setup:
    """Lookup tables for a scenario's transactions, legs and account slots, including transit accounts."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.rules = scenario.rules
        self.groups = scenario.groups
        self.requests = scenario.requests
        self.chains = tuple(chains_of(one, self.rules) for one in self.requests)
        self.legs: dict[PlannedTransaction, tuple[Leg, ...]] = {}
        self.ids: dict[PlannedTransaction, tuple[str, ...]] = {}
        self.request_of: dict[PlannedTransaction, int] = {}
        self.epoch_of: dict[PlannedTransaction, int] = {}
        self.buckets = dict(scenario.buckets)
        for number, (one, chains) in enumerate(zip(self.requests, self.chains, strict=True)):
            for layout, chain in zip(one.layouts, chains, strict=True):
                self.legs[chain], self.ids[chain], self.request_of[chain] = layout.leg_count, ids_of(one), number
                self.epoch_of[chain] = layout.epoch
        self.index = {one.name: number for number, one in enumerate(self.requests)}
        self.by_id = index_of_ids(self.requests, self.rules)
        self.slots: list[dict[str, int]] = [{} for _ in range(self.groups)]
        self.start = tuple(self._open(group) for group in range(self.groups))

    def _open(self, group: int) -> Group:
        """Return a group's initial state, with an extra `funding` account that makes the ledger sum to zero."""
        names = [name for at, name in self.scenario.accounts if at == group]
        accounts = [self.scenario.accounts[group, name] for name in names]
        transits = [transit(other) for other in range(self.groups) if other != group]
        debits, credits = sum(each.debits for each in accounts), sum(each.credits for each in accounts)
        self.slots[group] = {name: slot for slot, name in enumerate([*names, *transits, "funding"])}
        opened = (*accounts, *(Account() for _ in transits), Account(debits=credits, credits=debits))
        return Group(opened, (None,) * len(self.requests))

    def slots_of(self, group: int, chain: PlannedTransaction, leg: int) -> tuple[int, int]:
        """Return the (debited, credited) slots of a leg in this group, using the transit account for a remote side."""
        one, side, slots = self.legs[chain][leg], chain.plan.sides[leg], self.slots[group]
        debit = slots[one.debit] if side.debit == group else slots[transit(side.debit)]
        credit = slots[one.credit] if side.credit == group else slots[transit(side.credit)]
        return (credit, debit) if one.kind is Kind.REVERSE else (debit, credit)

    def own_legs(self, group: int, chain: PlannedTransaction) -> list[int]:
        return [leg for leg, side in enumerate(chain.plan.sides) if group in side]

    def applied_legs(self, group: int, chain: PlannedTransaction) -> list[int]:
        """Return the legs that a participant applies: its own, and those whose originals it coordinates."""
        locking_legs = (resolved.leg for resolved in chain.plan.resolved if resolved.coordinator == group)
        return sorted({*self.own_legs(group, chain), *locking_legs})

    def is_locked(self, at: int, states: Iterable[TransactionState | None], original_id: str) -> bool:
        """Return whether a transaction that group `at` has prepared locks the original transfer with this id."""
        return any(
            resolved.coordinator == at and self.legs[logged.transaction][resolved.leg].follows == original_id
            for logged in states
            if logged and logged.state is State.RESERVED
            for resolved in logged.transaction.plan.resolved
        )

    def original(self, chain: PlannedTransaction, leg: int) -> Following | None:
        """Return the location of a leg's original transfer, in the first request that has its id."""
        found = self.by_id.get(self.legs[chain][leg].follows)
        return found[0] if found else None

    def says(self, group: Group, request: int) -> TransactionState | None:
        """Return a group's state for a request's id, which may belong to a leg of another chain in that group."""
        if group.states[request]:
            return group.states[request]
        name = self.requests[request].name
        states = (group.states[other.request] for other in self.by_id[name] if other.request != request)
        logged = next((logged for logged in states if logged and name in self.ids[logged.transaction]), None)
        if logged is None and group.bindings:
            logged = next(filter(None, (self.find_binding(group, chain) for chain in self.chains[request])), None)
        fences = [fence for fence in group.fences if self.request_of[fence[0]] == request] if logged is None else ()
        for fenced, time in sorted(fences, key=lambda fence: (-fence[1], fence[0].leg_count)):
            return TransactionState(fenced, State.WITHDRAWN, timestamp_ns=time)
        return logged

    def hide_other_fences(self, group: Group, chain: PlannedTransaction) -> Group:
        """Return a group as a step of `chain` sees it. Chains and single transfers have separate fences."""
        is_chain = chain.leg_count > 1
        return group._replace(fences=frozenset(fence for fence in group.fences if (fence[0].leg_count > 1) == is_chain))

    def find_binding(self, group: Group, chain: PlannedTransaction) -> TransactionState | None:
        """Return the withdrawn prepare that keeps a transaction from using its id, as that transaction sees it."""
        for bound in group.bindings:
            is_same_chain = (bound.transaction_id, bound.coordinator) == (chain.transaction_id, chain.coordinator)
            if self.ids[chain][0] in self.ids[bound] and not is_same_chain:
                return TransactionState(bound, State.RELEASED)
        return None


def latest_time(times: Iterable[tuple[int, int]], request: int) -> int:
    """Return the latest time of a request among some (request, time) pairs, or 0 if it has none."""
    return max((time for owner, time in times if owner == request), default=0)


def find_resolved(chain: PlannedTransaction, leg: int) -> ResolvedLeg | None:
    """Return a leg's entry in a resolved plan, or None if it has none."""
    return next((resolved for resolved in chain.plan.resolved if resolved.leg == leg), None)


@cache
def bounded_legs(chain: PlannedTransaction, group: int) -> set[int]:
    """Return the legs whose amounts a participant can only bound. The coordinator has none."""
    return set() if group == chain.coordinator else find_bounded_legs(list(unpack(chain.rows)), chain.plan.sides, group)


def original_coordinator(chain: PlannedTransaction, leg: int) -> int:
    """Return the group that the plan names as the coordinator of a leg's original transfer."""
    return (find_resolved(chain, leg) or chain).coordinator


def transit(other: int) -> str:
    """The internal account that balances money on its way to or from another group."""
    return f"transit {'ABCDEFGH'[other]}"
