"""Tests that an audit's in-flight amounts equal the amounts that the model's groups reserve and later move."""

import random
from typing import Any

import pytest

from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.formats.records import Kind
from engine.service.reading.audit import OpenTransactionTotals, legs_in_group, sum_legs
from tests.model.ledger import Account
from tests.support.core.protocol_rows import linked, row
from tests.support.router.fake_groups import FakeGroups
from tests.support.router.fake_network import names_in
from tests.support.seeds import seeds

GROUPS = 3
NAMES = [names_in(at, GROUPS, 2, "account") for at in range(GROUPS)]
HOME = {name: at for at in range(GROUPS) for name in NAMES[at]}


def audited(groups: FakeGroups, at: int) -> OpenTransactionTotals:
    """What an audit of one group of the model adds up, chain by chain."""
    states = [logged for group, logged in groups.open_states() if group == at and logged.state is State.RESERVED]
    return sum_legs(len(states), [list(legs_in_group(logged.transaction, logged.amounts, at)) for logged in states])


def world() -> FakeGroups:
    return FakeGroups(GROUPS, {(HOME[name], name): Account(credits=10_000) for name in HOME})


def reserved(groups: FakeGroups, at: int) -> list[int]:
    accounts = groups.groups[at].accounts
    return [sum(one.debits_reserved for one in accounts), sum(one.credits_reserved for one in accounts)]


def transit(groups: FakeGroups, at: int, peer: int) -> int:
    account = groups.account(at, f"transit {'ABCDEFGH'[peer]}")
    return int(account.credits - account.debits)


def random_chain(groups: FakeGroups, source: random.Random, number: int) -> PlannedTransaction:
    legs, sides = [], []
    for leg in range(source.choice((1, 1, 2, 3, 4))):
        debit, credit = source.sample(sorted(HOME), 2)
        kind = source.choice((Kind.POST, Kind.POST, Kind.RESERVE))
        fields: dict[str, Any] = {"debit": debit, "credit": credit, "amount": source.randint(1, 50), "kind": kind}
        legs.append(row(f"c{number}-{leg}", **fields))
        sides.append(LegGroups(HOME[debit], HOME[credit]))
    return groups.chain(linked(*legs), TransactionPlan(tuple(sides), sides[-1].credit))


@pytest.mark.parametrize("seed", seeds(5, 60))
def test_audited_prepared_amounts_equal_the_reserved_balances(seed: int) -> None:
    groups, source = world(), random.Random(seed)
    for number in range(12):
        chain = random_chain(groups, source, number)
        for at in chain.participants:
            groups.run(at, StepCommand(Step.RESERVE, at, chain))
    for at in range(GROUPS):
        found = audited(groups, at)
        assert [found.prepared.get(1, 0)] * 2 == reserved(groups, at)


@pytest.mark.parametrize("seed", seeds(5, 60))
def test_audited_pending_amounts_equal_the_later_transit_balance_changes(seed: int) -> None:
    groups, source = world(), random.Random(seed)
    chains = [random_chain(groups, source, number) for number in range(12)]
    for chain in chains:
        for at in chain.participants:
            groups.run(at, StepCommand(Step.RESERVE, at, chain))
    found = [audited(groups, at) for at in range(GROUPS)]
    before = {(at, peer): transit(groups, at, peer) for at in range(GROUPS) for peer in range(GROUPS) if at != peer}
    for chain in chains:
        for at in chain.participants:
            logged, _ = groups.run(at, StepCommand(Step.ASK, at, chain))
            assert logged is not None
            step = Step.HOLD if chain.reservation_legs else Step.COMMIT
            groups.run(at, StepCommand(step, at, chain, logged.amounts))
    for (at, peer), balance in before.items():
        assert transit(groups, at, peer) - balance == found[at].pending.get((peer, 1), 0)


def test_audit_of_an_idle_group_has_no_in_flight_amounts() -> None:
    assert audited(world(), 0) == (0, {}, {})
