"""Chooses the coordinator of a cross-group chain that spends in several groups or has variable legs.

The coordinator validates the chain last, which matters in three ways:

- Chains cannot deadlock if their groups come in ascending order (`engine.core.cross_group.prepare_order`).
- Only the coordinator knows the amounts of all variable legs (`engine.core.cross_group.bounded_legs`). If a leg is
  checked against an account that an earlier bounded leg has used, that account must be in the coordinator.
- A condition that the coordinator tests needs no lock (`engine.core.conditions`), and the chain leaves no undecided
  amount in that group. Conditional payments from one account therefore never wait for each other.

The third rule takes precedence over the first, because conditions rarely wait, and a deadlock only costs time. The
second rule takes precedence over both. The router prefers a coordinator that obeys it whatever limits the accounts
have, because an account can get a limit while the chain is on its way. For example, a payment from two sources credits
the shop twice, so the shop's group coordinates. Only if no such group exists does the router read the accounts' limits.

If limits or balances decide the choice, two attempts of a chain can have different coordinators. Each could be prepared
in the coordinator of the other, and neither could then be decided. The group of the first source therefore prepares
such a chain before all others, and coordinates it only if no other group can. The later attempt then finds the earlier
one in that group (`test_simultaneous_attempts_share_a_coordinator`).

`engine.core.cross_group.rounds.coordinators` is the compiled version, for the chains that need no such read.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence, Set
from functools import lru_cache
from itertools import takewhile
from typing import Final, NamedTuple

from engine.core.accounts.velocity_limits import VELOCITY_FLAGS
from engine.core.conditions import is_condition
from engine.core.cross_group.bounded_legs import find_bounded_legs, list_variable_legs
from engine.core.cross_group.plan import (
    LEG_SUMMARY,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    originals_within_chain,
)
from engine.core.cross_group.prepare_order import find_spending_groups
from engine.core.formats.record_objects import Event, unpack
from engine.core.formats.records import AccountFlag, Flag, Kind

ReadFlags = Callable[[Set[bytes]], Awaitable[Mapping[bytes, int]]]
"""A function that reads the flags of some accounts. It raises `CallFailed`."""
CACHED_LEGS_MAX: Final = 8
_BALANCE_LIMITS: Final = (
    int(AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS),
    int(AccountFlag.CREDITS_MUST_NOT_EXCEED_DEBITS),
)
_BALANCING_FLAGS: Final = (Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)


class _Obstacle(NamedTuple):
    """A reason why a plan may misjudge a leg. It applies if `account` has one of `flags`, or always if that is 0."""

    account: bytes = b""
    flags: int = 0


async def choose_coordinator(
    transaction: PlannedTransaction, read_flags: ReadFlags, *, is_fixed: bool, has_other_payees: bool = False
) -> PlannedTransaction | None:
    """Return a cross-group chain with the best coordinator, or None if every choice could misjudge a leg.

    `is_fixed` means that the chain's original transfers determine the coordinator. `has_other_payees` means that
    another attempt can credit other accounts. Raises `CallFailed`.
    """
    ranked = dict.fromkeys((*_list_tested_groups(transaction), *_rank_coordinators(transaction)))
    coordinators = [transaction.coordinator] if is_fixed else list(ranked)
    first_group = _find_first_source(transaction) if has_other_payees else None
    coordinators.sort(key=lambda group: group == first_group)
    candidates, flags_by_account = dict[int, set[_Obstacle]](), dict[bytes, int]()
    for coordinator in coordinators:
        if not (obstacles := _find_obstacles_by_shape(transaction, coordinator)):
            return _assign_coordinator(transaction, coordinator, first_group)
        if _Obstacle() not in obstacles:
            candidates[coordinator] = obstacles
    first_group = None if is_fixed else _find_first_source(transaction)
    for coordinator, obstacles in sorted(candidates.items(), key=lambda candidate: candidate[0] == first_group):
        if accounts := {obstacle.account for obstacle in obstacles} - flags_by_account.keys():
            flags_by_account.update(await read_flags(accounts))
        if not any(flags_by_account[account] & flags for account, flags in obstacles):
            return _assign_coordinator(transaction, coordinator, first_group)
    return None


def order_groups(transaction: PlannedTransaction) -> PlannedTransaction:
    """Do the work of `choose_coordinator` for a chain that has neither variable legs nor original transfers."""
    return _assign_coordinator(transaction, _rank_coordinators(transaction)[0])


def _assign_coordinator(
    transaction: PlannedTransaction, coordinator: int, first_group: int | None = None
) -> PlannedTransaction:
    if coordinator == transaction.coordinator and first_group is None:
        return transaction
    return build_transaction(transaction.rows, transaction.plan._replace(coordinator=coordinator), first_group)


def _find_first_source(transaction: PlannedTransaction) -> int:
    """Return the group that a chain debits first, apart from its conditions."""
    legs = zip(unpack(transaction.rows), transaction.plan.sides, strict=True)
    return next((side.debit for event, side in legs if not is_condition(event)), transaction.plan.sides[0].debit)


def _list_tested_groups(transaction: PlannedTransaction) -> list[int]:
    """Return the highest group in which a chain has a condition, or nothing if it has none."""
    legs = zip(unpack(transaction.rows), transaction.plan.sides, strict=True)
    return sorted(side.debit for _, side in takewhile(lambda leg: is_condition(leg[0]), legs))[-1:]


def _rank_coordinators(transaction: PlannedTransaction) -> list[int]:
    """Return a chain's groups, starting with the one that best keeps the order of groups."""
    if transaction.coordinator == transaction.groups[-1]:
        return list(reversed(transaction.groups))
    usual_group, spending_groups = transaction.coordinator, find_spending_groups(transaction)
    keeps_order = usual_group not in spending_groups or usual_group == max(spending_groups)
    best_group = usual_group if keeps_order else transaction.groups[-1]
    return list(dict.fromkeys((best_group, usual_group, *reversed(transaction.groups))))


def _find_obstacles_by_shape(transaction: PlannedTransaction, coordinator: int) -> set[_Obstacle]:
    """Return the result of `_find_obstacles`, from a cache if it depends only on which of the accounts are equal."""
    legs = list(LEG_SUMMARY.iter_unpack(transaction.rows))
    if len(legs) > CACHED_LEGS_MAX or max([kind for _, _, kind, _ in legs]) > Kind.RESERVE:
        return _find_obstacles(transaction, coordinator)
    accounts = [account for leg in legs for account in leg[:2]]
    shape = [(accounts.index(debit), accounts.index(credit), kind, flags) for debit, credit, kind, flags in legs]
    obstacles = _find_shape_obstacles(tuple(shape), transaction.plan, coordinator)
    return {_Obstacle(number and accounts[number[0]], flags) for number, flags in obstacles}


@lru_cache(1 << 12)
def _find_shape_obstacles(
    shape: tuple[tuple[int, ...], ...], plan: TransactionPlan, coordinator: int
) -> set[_Obstacle]:
    """Return the obstacles of a chain whose account ids are one-byte numbers."""
    rows = [LEG_SUMMARY.pack(bytes([debit]), bytes([credit]), kind, flags) for debit, credit, kind, flags in shape]
    return _find_obstacles(build_transaction(b"".join(rows), plan), coordinator)


def _find_obstacles(transaction: PlannedTransaction, coordinator: int) -> set[_Obstacle]:
    if not (variable_legs := list_variable_legs(transaction)):
        return set()
    events, inner_originals = list(unpack(transaction.rows)), set(originals_within_chain(transaction.rows).values())
    obstacles = set(_list_spread_obstacles(transaction, events, variable_legs))
    if transaction.plan.resolved and not inner_originals.isdisjoint(variable_legs):
        obstacles.add(_Obstacle())  # The plan would have to state the amount.
    for group in transaction.groups:
        bounded_legs = set() if group == coordinator else find_bounded_legs(events, transaction.plan.sides, group)
        if not inner_originals.isdisjoint(bounded_legs):
            obstacles.add(_Obstacle())
        used_accounts = set[bytes]()
        for leg, (event, side) in enumerate(zip(events, transaction.plan.sides, strict=True) if bounded_legs else ()):
            for index, account in enumerate((event.debit, event.credit)):
                if side[index] == group and account in used_accounts:
                    obstacles.update(_list_checks(event, index))
                if side[index] == group and leg in bounded_legs and not is_condition(event):
                    used_accounts.add(account)
    return obstacles


def _list_checks(event: Event, index: int) -> Iterator[_Obstacle]:
    """Yield the ways in which a leg depends on the state of its debit account (`index` 0) or credit account (1)."""
    account, side = (event.debit, event.credit)[index], 1 - index if event.kind == Kind.REVERSE else index
    if event.flags & _BALANCING_FLAGS[index]:
        yield _Obstacle()
    elif event.kind not in (Kind.COMMIT, Kind.RELEASE) and not event.flags & Flag.FORCE:
        yield _Obstacle(account, _BALANCE_LIMITS[side] | VELOCITY_FLAGS[side])


def _list_spread_obstacles(
    transaction: PlannedTransaction, events: Sequence[Event], variable_legs: Sequence[int]
) -> Iterator[_Obstacle]:
    """Yield an obstacle for each variable leg on a split account that the chain uses in several buckets.

    No group knows how much such an account has at that leg.
    """
    groups_by_account = dict[bytes, set[int]]()
    for event, side in zip(events, transaction.plan.sides, strict=True):
        for account, group in zip((event.debit, event.credit), side, strict=True):
            groups_by_account.setdefault(account, set()).add(group)
    for event in (events[leg] for leg in variable_legs if not is_condition(events[leg])):
        for account, balancing_flag in zip((event.debit, event.credit), _BALANCING_FLAGS, strict=True):
            if len(groups_by_account[account]) > 1:
                yield _Obstacle() if event.flags & balancing_flag else _Obstacle(account, sum(_BALANCE_LIMITS))
