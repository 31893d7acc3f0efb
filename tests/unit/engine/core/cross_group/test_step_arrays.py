"""Compares the compiled loops for arrays of transactions with the plain Python rules that a driver follows."""

import random
from itertools import count

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.cross_group import step_arrays
from engine.core.cross_group.driver import next_steps, reportable_decision
from engine.core.cross_group.prepare_order import is_ordered
from engine.core.cross_group.states import State, Step, TransactionState, initial_reservations
from engine.core.cross_group.step_arrays import LEGS_MAX, TRANSACTION, Phase
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, build_steps, step_time_ns
from engine.core.cross_group.step_responses import IN_DOUBT, ON_RECORD, ReportedState, build_step_responses
from engine.core.formats.records import AMOUNT_ALL, KIND_BYTE, Flag, Kind, as_words
from engine.core.outcomes import Outcome
from tests.support.core.protocol_rows import laid_out, row
from tests.support.seeds import seeds

GROUPS, ABORT_NS = 5, 77
PAIR = ((0, 1), (1, 2))


def draw_transaction(rng, ids):
    """Draw a cross-group transfer, or a chain of posts and reservations in which legs often pass money on."""
    accounts = [(f"account{number}", rng.randrange(GROUPS)) for number in range(5)]
    leg_count, scale = rng.choice((1, 1, 2, 2, 3, LEGS_MAX)), rng.choice((1, 1, 1 << 62, 1 << 100))
    kinds = [Kind.POST] * 4 + [Kind.RESERVE] + [Kind.COMMIT, Kind.RELEASE, Kind.REVERSE] * (leg_count == 1)
    rows, sides, credit = [], [], accounts[0]
    for _ in range(leg_count):
        debit = rng.choice((accounts[0], credit, credit, rng.choice(accounts)))
        credit, kind = rng.choice(accounts), rng.choice(kinds)
        amount = rng.choice((AMOUNT_ALL, 5)) if kind is Kind.COMMIT else rng.randrange(4) * scale
        rows.append(row(f"t{next(ids)}", debit=debit[0], credit=credit[0], amount=amount, kind=kind))
        sides.append((debit[1], credit[1]))
    transaction = laid_out(*rows, sides=tuple(sides))
    return transaction if transaction.is_cross_group else draw_transaction(rng, ids)


def lay_out(transactions):
    """Return the rows, sides and bounds of a batch."""
    ends = np.cumsum([transaction.leg_count for transaction in transactions])
    sides = np.array([side for transaction in transactions for side in transaction.plan.sides], np.uint16)
    rows = as_words(b"".join(transaction.rows for transaction in transactions))
    return rows, sides, np.column_stack(([0, *ends[:-1]], ends))


def list_simple(*transactions, chain_groups_max=16):
    return step_arrays.mask_simple(*lay_out(transactions), chain_groups_max).tolist()


def test_chain_of_fixed_posts_and_reservations_is_simple_unless_its_groups_prepare_in_order():
    rng, ids = random.Random(1), count()
    transactions = [draw_transaction(rng, ids) for _ in range(1000)]
    expected = [not is_ordered(transaction) for transaction in transactions]
    assert list_simple(*transactions) == expected and 100 < sum(expected) < 900


@pytest.mark.parametrize(
    "legs",
    [
        [row(flags=Flag.BALANCING_DEBIT)],
        [row(kind=Kind.ADJUST)],
        [row(kind=Kind.REVERSE, amount=AMOUNT_ALL)],
        [row("a"), row("b", debit="bob", flags=Flag.REMAINDER)],
        [row("a"), row("b", debit="bob", kind=Kind.COMMIT)],
        [row("a", amount=1 << 126), row("b", debit="bob")],
        [row(f"leg{leg}", amount=0) for leg in range(LEGS_MAX + 1)],
    ],
)
def test_transaction_that_needs_a_lookup_or_is_very_large_is_not_simple(legs):
    assert list_simple(laid_out(*legs, sides=(PAIR * LEGS_MAX)[: len(legs)])) == [False]


def test_transactions_with_the_same_id_are_not_simple():
    first, second, other = (laid_out(row(name), sides=((0, 1),)) for name in "aab")
    assert list_simple(first, other, second, first) == [False, True, False, False]


def test_chain_over_too_many_groups_is_not_simple():
    purchase = laid_out(row("a"), row("b", debit="bob", credit="fees"), sides=PAIR)
    assert [list_simple(purchase, chain_groups_max=limit) for limit in (2, 3)] == [[False], [True]]


class Groups:
    """Responds to steps at random, and keeps the states that a driver of each transaction would know."""

    def __init__(self, rng, transactions):
        self.rng, self.states, self.failed = rng, {transaction: {} for transaction in transactions}, set()

    def respond(self, command):
        rng, (step, group, transaction, *_) = self.rng, command
        amounts, given_back = command.amounts or transaction.requested_amounts, command.given_back
        if transaction.rows[KIND_BYTE] in (Kind.COMMIT, Kind.RELEASE) and step in (Step.RESERVE, Step.DECIDE):
            amounts, given_back = (rng.choice((*amounts, 3)),), (rng.choice((1, 1 << 70)),) * (step is Step.DECIDE)
        posted = State.HELD if transaction.reservation_legs else State.POSTED
        state = {Step.RESERVE: State.RESERVED, Step.DECIDE: posted, Step.HOLD: State.HELD}.get(step, State.COMMITTED)
        reservations = initial_reservations(transaction, amounts, None) if state is State.HELD else ()
        logged = TransactionState(transaction, state, amounts, given_back, reservations=reservations)
        logged = logged._replace(position=rng.randrange(1 << 40), timestamp_ns=rng.randrange(1 << 62))
        is_final = step in (Step.COMMIT, Step.HOLD)
        if rng.random() < 0.05:
            self.failed.add(transaction)
            refused = logged._replace(state=State.RELEASED if is_final else State.REFUSED)
            repeated = ReportedState(logged, ON_RECORD, bytes(16) if is_final else b"")
            return rng.choice((ReportedState(refused, 0), ReportedState(None, IN_DOUBT), repeated))
        self.states[transaction][group] = logged
        return ReportedState(logged, rng.choice((0, ON_RECORD)) * is_final)


@pytest.mark.parametrize("seed", seeds(3, 50))
def test_array_sends_the_steps_of_a_driver_and_ends_when_that_driver_would(seed):
    rng, ids = random.Random(seed), count()
    transactions = [own for own in (draw_transaction(rng, ids) for _ in range(120)) if not is_ordered(own)]
    (rows, sides, bounds), groups = lay_out(transactions), Groups(rng, transactions)
    digests = np.frombuffer(b"".join(own.digest for own in transactions), np.uint64).reshape(-1, 2)
    table, roles, amounts = step_arrays.plan_transactions(rows, sides, bounds)
    results, in_flight, left, unawaited = np.zeros(len(rows), RESULT_DTYPE), [], [], set()
    while True:
        requests, step_roles, *sections = step_arrays.pack_steps(rows, sides, digests, table, roles, amounts, ABORT_NS)
        start = [0, 0, 0]
        for phase, group, *end in requests.tolist():
            owners = [transactions[index] for index in roles[step_roles[start[0] : end[0]], TRANSACTION]]
            commands = [find_command(own, groups.states[own], group) for own in owners]
            times_ns = [step_time_ns(command, groups.states[command.transaction], ABORT_NS) for command in commands]
            expected, (steps, legs, leg_sides, entries) = build_steps(commands, times_ns), sections
            assert np.frombuffer(steps[start[0] : end[0]], STEP).tolist() == expected.steps.tolist()
            assert legs[start[1] : end[1]].tolist() == expected.rows.tolist()
            assert leg_sides[start[1] : end[1]].tolist() == expected.sides.tolist()
            assert np.frombuffer(entries, STEP_AMOUNT)[start[2] : end[2]].tolist() == expected.amounts.tolist()
            may_report = {reportable_decision(own, groups.states[own]) is not None for own in owners}
            assert may_report == {phase == Phase.APPLY_LATER} and groups.failed.isdisjoint(owners)
            if phase == Phase.APPLY_LATER:
                unawaited.update((own, group) for own in owners)
            else:
                in_flight.append((step_roles[start[0] : end[0]], commands))
            start = end
        posted_rows, words, newly_left = step_arrays.collect_ended(table, roles, np.arange(len(rows)))
        results[posted_rows], left = np.frombuffer(words, RESULT_DTYPE), left + newly_left.tolist()
        waiting = {command.transaction for _, commands in in_flight for command in commands}
        assert waiting.isdisjoint(
            transactions[index] for index in [*left, *results["outcome"][bounds[:, 0]].nonzero()[0]]
        )
        if not in_flight:
            break
        step_roles, commands = in_flight.pop(rng.randrange(len(in_flight)))
        responses = build_step_responses(map(groups.respond, commands))
        replies, entries = (section.view(np.uint64) for section in responses[:2])
        step_arrays.record_responses(
            rows, table, roles, amounts, step_roles, replies.reshape(-1, 6), entries.reshape(-1, 5)
        )
    assert sorted(left) == [index for index, own in enumerate(transactions) if own in groups.failed] != []
    for own, (start, end) in zip(transactions, bounds.tolist(), strict=True):
        assert results[start:end].tolist() == list_expected_results(own, groups)
        unsent = {
            command.group for command in next_steps(own, groups.states[own]) if (own, command.group) not in unawaited
        }
        assert own in groups.failed or not unsent


def find_command(own, states, group):
    (command,) = (command for command in next_steps(own, states) if command.group == group)
    return command


def list_expected_results(own, groups):
    if own in groups.failed:
        return [(0, 0, 0, 0, 0)] * own.leg_count
    decision = reportable_decision(own, groups.states[own])
    return [
        (decision.position + leg, decision.timestamp_ns + leg, Outcome.POSTED, 0, own.coordinator)
        for leg in range(own.leg_count)
    ]
