"""An explicit-state model of the proof that a waiting transaction may be refused.

The protocol is described in `engine.service.recovery.refusal_proofs`. An account has two open transactions, of which
one would credit it and one would debit it. Each may be posted or refused by its coordinator, and is applied here later.
Meanwhile a caller may spend from the account, and the leader reads the account and queries both coordinators.

The invariant is that a refusal is proven only if the account had too little at some moment, counting every transaction
from the moment of its decision.
"""

from collections.abc import Iterator
from itertools import product
from typing import Final, NamedTuple

OPEN_AMOUNTS: Final = (2, -1)
"""The effect of each open transaction on the account's balance."""


class ProofRules(NamedTuple):
    """The rules of the proof. Turning one off injects a bug."""

    queries_coordinators: bool = True
    queries_after_reading: bool = True
    ignores_prepared_debits: bool = True


class World(NamedTuple):
    """The account, its open transactions by index, and the leader's progress."""

    required: int
    balance: int
    undecided: frozenset[int] = frozenset(range(len(OPEN_AMOUNTS)))
    unapplied: frozenset[int] = undecided
    posted: frozenset[int] = frozenset()
    blockers: frozenset[int] | None = None
    """The transactions that were open when the leader read too little, or None before that."""
    reported_undecided: frozenset[int] = frozenset()
    was_underfunded: bool = False


class Exploration(NamedTuple):
    """The result of visiting every reachable state."""

    proofs: int
    false_proof: World | None


def _list_successors(world: World, rules: ProofRules) -> Iterator[World]:
    """Yield the states after a decision, its application, a payment, the leader's read or one of its queries."""
    for index in world.undecided:
        yield world._replace(undecided=world.undecided - {index})
        yield world._replace(undecided=world.undecided - {index}, posted=world.posted | {index})
        if world.blockers is not None or not rules.queries_after_reading:
            yield world._replace(reported_undecided=world.reported_undecided | {index})
    for index in world.unapplied - world.undecided:
        balance = world.balance + OPEN_AMOUNTS[index] * (index in world.posted)
        yield world._replace(unapplied=world.unapplied - {index}, balance=balance)
    unreserved = world.balance + sum(min(OPEN_AMOUNTS[index], 0) for index in world.unapplied)
    if unreserved > 0:
        yield world._replace(balance=world.balance - 1)
    if world.blockers is None and (world.balance if rules.ignores_prepared_debits else unreserved) < world.required:
        yield world._replace(blockers=world.unapplied)


def _observe(world: World) -> World:
    decided_balance = world.balance + sum(OPEN_AMOUNTS[index] for index in world.posted & world.unapplied)
    return world._replace(was_underfunded=world.was_underfunded or decided_balance < world.required)


def explore_proof(rules: ProofRules) -> Exploration:
    """Visit every state that can follow from balances and required amounts of up to three minor units."""
    pending = [_observe(World(required, balance)) for required, balance in product(range(1, 4), repeat=2)]
    seen, proofs = set(pending), 0
    while pending:
        world = pending.pop()
        if world.blockers is not None and (
            world.blockers <= world.reported_undecided or not rules.queries_coordinators
        ):
            if not world.was_underfunded:
                return Exploration(proofs, world)
            proofs += 1
        successors = set(map(_observe, _list_successors(world, rules))) - seen
        seen |= successors
        pending += successors
    return Exploration(proofs, None)
