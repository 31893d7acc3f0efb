"""Adds *move legs* to a chain that uses one split account in several buckets, and hides them from the caller.

**The problem.** A commit, release or reversal runs in the bucket of its original transfer. A chain can therefore free
money in one bucket and spend it in another. Each group validates only its own legs, and a bucket must not spend money
that it does not have.

**The steps.** The router inserts transfers between the buckets' share accounts into the chain's resolved plan.

1. A leg needs no move if the chain's earlier legs have brought enough into its own bucket.
2. The bucket of the first other leg that spends becomes the *payer*. If the chain spends in a negative bucket, that
   bucket is the payer instead, and step 1 does not apply, because the debt takes some of the money.
3. Before each such leg, the money that the chain has brought into other buckets moves to the payer. If the leg runs in
   another bucket, the payer then moves the leg's amount there, plus that bucket's debt.

**The invariant.** Only the payer spends money that the account had before the chain, and it must cover exactly what an
account that is not split would have to cover. One recall can therefore fund the chain. The moves are legs of the
transaction, so they take effect with it, and need no recovery of their own.

**Example.** An account has 2 available, and reservations of 9 in group 0 and in group 1. A chain releases both, and
reserves 20 in group 1. The plan releases both, moves 9 from group 0 to group 1, and reserves 20. Group 1 needs 2.

Two attempts can have different moves, because the remaining amounts may change. `has_same_transfers` therefore compares
only the caller's legs.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from engine.core.conditions import is_condition
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction, check_plan
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import RECORD_BYTES, Flag, Kind
from engine.core.scheme_options import is_forced_commit

_INTERNAL_PREFIX: Final = b"\xff" * 8
_AMOUNT_BOUND: Final = 1 << 127
_NO_DEBTS: Final[Mapping[int, int]] = MappingProxyType({})


class LimitedAccount(NamedTuple):
    """A split account with a balance limit."""

    id: bytes
    limits_credits: bool
    ledger: int
    code: int
    share_ids: Mapping[int, bytes]
    """The share account of each bucket, by group."""
    debts: Mapping[int, int] = _NO_DEBTS
    """The amount by which each negative bucket is overdrawn, by group."""


class Effect(NamedTuple):
    """The change that one leg makes to the amount that a limited account can spend."""

    leg: int
    group: int
    amount: int
    """Negative if the leg spends."""
    is_checked: bool
    """Whether the account's limit can refuse the leg."""


class Move(NamedTuple):
    """A move between two buckets, which precedes the leg with the index `leg`."""

    leg: int
    source: int
    destination: int
    amount: int
    is_checked: bool


def list_effects(chain: PlannedTransaction, limits_credits: Mapping[bytes, bool]) -> dict[bytes, list[Effect]]:
    """Return the effects of a resolved chain's legs on some limited accounts. Move legs and conditions have none.

    `limits_credits` says for each account whether its limit is on the credit side.
    """
    resolved_legs = {resolved.leg: resolved for resolved in chain.plan.resolved}
    effects = {account: list[Effect]() for account in limits_credits}
    for leg, (event, groups) in enumerate(zip(unpack(chain.rows), chain.plan.sides, strict=True)):
        amount, returned = resolved_legs[leg][2:] if leg in resolved_legs else (event.amount, 0)
        for is_credit, account, group in ((False, event.debit, groups.debit), (True, event.credit, groups.credit)):
            if account not in effects or is_condition(event):
                continue
            is_spender = is_credit == (limits_credits[account] != (event.kind == Kind.REVERSE))
            if not is_spender and event.kind in (Kind.POST, Kind.COMMIT, Kind.REVERSE):
                effects[account].append(Effect(leg, group, amount, False))
            elif is_spender and event.kind in (Kind.COMMIT, Kind.RELEASE):
                effects[account].append(Effect(leg, group, returned - amount * is_forced_commit(event), False))
            elif is_spender and amount:
                effects[account].append(Effect(leg, group, -amount, not event.flags & Flag.FORCE))
    return effects


def spends_own_inflow(effects: Sequence[Effect]) -> bool:
    """Return whether a leg that the account's limit can refuse comes after a leg that frees or pays in money."""
    inflow = next((effect for effect in effects if effect.amount > 0), None)
    return inflow is not None and any(effect.is_checked and effect.leg > inflow.leg for effect in effects)


def sum_bucket_needs(effects: Sequence[Effect]) -> int:
    """Return how much money the buckets need from outside a chain that has no move legs."""
    spent, needs = Counter[int](), Counter[int]()
    for _, group, amount, is_checked in effects:
        spent[group] -= amount
        needs[group] = max(needs[group], spent[group] if is_checked else 0)
    return needs.total()


def plan_moves(effects: Sequence[Effect], debts: Mapping[int, int] = _NO_DEBTS) -> Iterator[Move]:
    """Yield the moves after which only one bucket needs money from outside the chain.

    `debts` has the amount by which each negative bucket is overdrawn, by group.
    """
    last_checked_leg = max((effect.leg for effect in effects if effect.is_checked), default=-1)
    payer = next((effect.group for effect in effects if effect.is_checked and effect.group in debts), None)
    surplus, may_be_overdrawn, unpaid_debts = Counter[int](), payer is not None, dict(debts)
    for leg, group, amount, is_checked in (effect for effect in effects if effect.leg <= last_checked_leg):
        if amount >= 0 or (surplus[group] + amount >= 0 and not may_be_overdrawn):
            surplus[group] += amount
            continue
        payer = group if payer is None or leg == 0 else payer  # No move may precede the leg that has the chain's id.
        yield from (Move(leg, source, payer, surplus[source], False) for source in sorted(+surplus) if source != payer)
        if group != payer:
            yield Move(leg, payer, group, (unpaid_debts.pop(group, 0) if is_checked else 0) - amount, is_checked)
        surplus = Counter({payer: max(0, surplus.total() + amount)})
        may_be_overdrawn |= not is_checked


def insert_move_legs(chain: PlannedTransaction, accounts: Sequence[LimitedAccount]) -> PlannedTransaction:
    """Return a resolved chain with the moves that it needs, or `chain` itself if it needs none or cannot hold them."""
    moves_by_leg = defaultdict[int, list[tuple[LimitedAccount, Move]]](list)
    effects = list_effects(chain, {account.id: account.limits_credits for account in accounts})
    for account in accounts:
        for move in plan_moves(effects[account.id], account.debts):
            if move.amount >= _AMOUNT_BOUND:
                return chain
            moves_by_leg[move.leg].append((account, move))
    if not moves_by_leg:
        return chain
    rows, sides, new_indexes = list[bytes](), list[LegGroups](), list[int]()
    id_key = hashlib.blake2b(chain.rows, person=b"move leg").digest()
    for leg, side in enumerate(chain.plan.sides):
        for account, move in moves_by_leg[leg]:
            move_id = hashlib.blake2b(len(rows).to_bytes(4, "little"), digest_size=16, key=id_key).digest()
            groups = (move.destination, move.source) if account.limits_credits else (move.source, move.destination)
            sides.append(LegGroups(*groups))
            rows.append(_build_move_row(move_id, account, sides[-1], move))
        new_indexes.append(len(rows))
        sides.append(side)
        rows.append(chain.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES])
    resolved = tuple(entry._replace(leg=new_indexes[entry.leg]) for entry in chain.plan.resolved)
    all_rows, plan = b"".join(rows), TransactionPlan(tuple(sides), chain.coordinator, resolved)
    first_group = chain.first_participants[0] if len(chain.first_participants) == 1 else None
    return chain if check_plan(all_rows, plan) else build_transaction(all_rows, plan, first_group)


def _build_move_row(move_id: bytes, account: LimitedAccount, groups: LegGroups, move: Move) -> bytes:
    """Pack a move leg. Its reference is the split account, on whose head a participant reserves the leg's amount."""
    event = Event(
        id=move_id,
        kind=Kind.POST,
        debit=account.share_ids[groups.debit],
        credit=account.share_ids[groups.credit],
        amount=move.amount,
        ledger=account.ledger,
        code=account.code,
        flags=Flag.LINKED if move.is_checked else Flag.LINKED | Flag.FORCE,
        reference=account.id,
    )
    return pack(event)


def is_move_leg(debit: bytes, credit: bytes) -> bool:
    """Return whether a leg of a resolved chain with these accounts was inserted by a router."""
    return debit.startswith(_INTERNAL_PREFIX) and credit.startswith(_INTERNAL_PREFIX)


def list_caller_legs(transaction: PlannedTransaction) -> list[int]:
    """Return the indexes of the legs that the caller sent."""
    if not transaction.plan.resolved:
        return list(range(transaction.leg_count))
    events = enumerate(unpack(transaction.rows))
    return [leg for leg, event in events if not is_move_leg(event.debit, event.credit)]


def read_caller_rows(transaction: PlannedTransaction) -> bytes:
    """Return the 128-byte rows of the legs that the caller sent."""
    rows = transaction.rows
    if not transaction.plan.resolved:
        return rows
    return b"".join(rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES] for leg in list_caller_legs(transaction))


def has_same_transfers(first: PlannedTransaction, second: PlannedTransaction) -> bool:
    """Return whether two transactions are attempts to post the same transfers."""
    return first.rows == second.rows or read_caller_rows(first) == read_caller_rows(second)
