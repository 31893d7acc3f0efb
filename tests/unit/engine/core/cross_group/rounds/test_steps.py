"""Compares the compiled loops of rounds with the plain Python rules that a driver follows."""

import random
from itertools import count

import numpy as np
import pytest

from engine.core.apply.batch_io import RESULT_DTYPE
from engine.core.conditions import CONDITION_FLAGS
from engine.core.cross_group.bounded_legs import list_variable_legs
from engine.core.cross_group.driver import leg_outcomes, next_steps, reportable_decision
from engine.core.cross_group.plan import OriginalPlacement, plan_transaction
from engine.core.cross_group.rounds.originals import record_originals
from engine.core.cross_group.rounds.planning import LEGS_MAX
from engine.core.cross_group.rounds.requests import RequestKind, pack_steps
from engine.core.cross_group.rounds.responses import record_passed, record_steps
from engine.core.cross_group.rounds.table import (
    CARRIER,
    DIGEST,
    HAS_CLAIMS,
    TRAITS,
    Carrier,
    collect_ended,
    get_coordinators,
)
from engine.core.cross_group.states import State, Step, TransactionState, initial_reservations
from engine.core.cross_group.step_record import STEP, STEP_AMOUNT, build_steps, step_time_ns
from engine.core.cross_group.step_responses import IN_DOUBT, ON_RECORD, ReportedState, build_step_responses
from engine.core.formats.records import AMOUNT, AMOUNT_ALL, DEBIT, KIND_BYTE, VARIABLE_FLAGS, Flag, Kind
from engine.core.outcomes import Outcome
from engine.storage.cross_group.original_lookup import FOUND, NEEDS_PROBE, ORIGINAL
from router.cross_group.coordinator_choice import choose_coordinator
from tests.support.core.protocol_rows import laid_out, linked, row
from tests.support.core.round_tables import ABORT_NS, CALLS, fill_table, take_requests
from tests.support.seeds import seeds

GROUPS = 5
PAIR = ((0, 1), (1, 2))


def draw_transaction(rng, ids):
    """Draw a cross-group transfer, or a chain in which legs often pass money on, with the plan of a driver."""
    if rng.random() < 0.3:
        return draw_payment_from_sources(rng, ids)
    if rng.random() < 0.4:
        while (chain := choose_like_driver(draw_variable_chain(rng, ids))) is None:
            pass
        return chain
    accounts = [(f"account{number}", rng.randrange(GROUPS)) for number in range(5)]
    leg_count, scale = rng.choice((1, 1, 2, 2, 3, LEGS_MAX)), rng.choice((1, 1, 1 << 62, 1 << 100))
    kinds = [Kind.POST] * 4 + [Kind.RESERVE] + [Kind.COMMIT, Kind.RELEASE, Kind.REVERSE] * (leg_count == 1)
    kinds = [Kind.REVERSE] if rng.random() < 0.3 else kinds
    rows, sides, credit = [], [], accounts[0]
    for _ in range(leg_count):
        debit = rng.choice((accounts[0], credit, credit, rng.choice(accounts)))
        credit, kind = rng.choice(accounts), rng.choice(kinds)
        amount = rng.choice((AMOUNT_ALL, 5)) if kind is Kind.COMMIT else rng.randrange(4) * scale
        rows.append(row(f"t{next(ids)}", debit=debit[0], credit=credit[0], amount=amount, kind=kind))
        sides.append((debit[1], credit[1]))
    transaction = laid_out(*rows, sides=tuple(sides))
    if not transaction.is_cross_group:
        return draw_transaction(rng, ids)
    if leg_count > 1 and kinds == [Kind.REVERSE]:
        sides, coordinator = transaction.plan.sides, rng.choice(transaction.groups)
        originals = {leg: OriginalPlacement(side, coordinator) for leg, side in enumerate(sides)}
        return plan_transaction(transaction.rows, sides, originals)
    return choose_like_driver(transaction) if leg_count > 1 else transaction


def choose_like_driver(chain):
    """Return a chain with the coordinator that a driver chooses without reading any account, or None."""

    async def read_limited_flags(accounts):
        return dict.fromkeys(accounts, -1)

    with pytest.raises(StopIteration) as stop:
        choose_coordinator(chain, read_limited_flags, is_fixed=False).send(None)
    return stop.value.value


def draw_variable_chain(rng, ids):
    """Draw a cross-group chain with conditions and variable legs, in which an account may have several buckets."""
    accounts = [(f"account{number % 5}", rng.randrange(GROUPS)) for number in range(rng.choice((4, 5, 5, 6)))]
    flags = [CONDITION_FLAGS] * rng.choice((0, 0, 1, 2))
    for _ in range(rng.randint(1 if flags else 2, 4)):
        flag = rng.choice((0, 0, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT)) | rng.choice((0, 0, 0, Flag.FORCE))
        can_continue = flags and flags[-1] != CONDITION_FLAGS and flags[-1] & VARIABLE_FLAGS
        flags.append(flag | (rng.choice((0, Flag.REMAINDER)) if can_continue else 0))
    kind, rows, sides = rng.choice((Kind.POST, Kind.POST, Kind.RESERVE)), [], []
    for flag in flags:
        (debit, debit_group), (credit, credit_group) = rng.sample(accounts, 2)
        leg_kind = Kind.POST if flag == CONDITION_FLAGS else kind
        rows.append(row(f"t{next(ids)}", debit=debit, credit=credit, amount=9, flags=flag, kind=leg_kind))
        sides.append((debit_group, credit_group))
    chain = laid_out(*rows, sides=tuple(sides))
    return chain if chain.is_cross_group else draw_variable_chain(rng, ids)


def draw_payment_from_sources(rng, ids):
    flags = [Flag.BALANCING_DEBIT, *[Flag.BALANCING_DEBIT | Flag.REMAINDER] * rng.randrange(2), Flag.REMAINDER]
    flags = [flag | rng.choice((0, 0, 0, Flag.FORCE)) for flag in flags]
    rows = [row(f"t{next(ids)}", debit=f"source{leg}", amount=9, flags=flag) for leg, flag in enumerate(flags)]
    payee_group = rng.randrange(GROUPS)
    transaction = laid_out(*rows, sides=tuple((rng.randrange(GROUPS), payee_group) for _ in rows))
    return choose_like_driver(transaction) if transaction.is_cross_group else draw_payment_from_sources(rng, ids)


def lay_out(transactions, chain_groups_max=16):
    """Return a table of transactions, and the first row of each."""
    starts = np.cumsum([0, *(transaction.leg_count for transaction in transactions)])[:-1]
    sides = [side for transaction in transactions for side in transaction.plan.sides]
    packed = b"".join(transaction.rows for transaction in transactions)
    table = fill_table(packed, sides, uses_runs=False, chain_groups_max=chain_groups_max)
    digests = np.frombuffer(b"".join(own.digest for own in transactions), np.uint64).reshape(-1, 2)
    table.amounts[starts, DIGEST : DIGEST + 2] = digests
    return table, starts.tolist()


def describe_originals(table, sends, coordinators):
    """Return the responses to some lookups if each original ran like its reversal."""
    originals = np.zeros(len(sends), ORIGINAL)
    originals["status"], originals["sides"], originals["coordinator"] = FOUND, table.sides[sends[:, 1]], coordinators
    originals["accounts"] = table.rows[sends[:, 1], DEBIT:AMOUNT]
    return originals


def record_lookups(table, sends, originals):
    return record_originals(*table[:5], sends, originals.view(np.uint64).reshape(-1, 5)).tolist()


def answer_lookups(table, sends, by_start):
    coordinators = [by_start[start].coordinator for start in sends[:, 0].tolist()]
    return record_lookups(table, sends, describe_originals(table, sends, coordinators))


def list_simple(*transactions, chain_groups_max=16):
    table, starts = lay_out(transactions, chain_groups_max)
    return (table.entries[starts, CARRIER] == Carrier.STEPS).tolist()


def test_rounds_choose_the_coordinator_of_a_driver():
    rng, ids = random.Random(1), count()
    transactions = [draw_transaction(rng, ids) for _ in range(1000)]
    table, starts = lay_out(transactions)
    by_start, planned = dict(zip(starts, transactions, strict=True)), []
    for kind, _, sends in take_requests(table):
        planned += answer_lookups(table, sends, by_start) if kind is RequestKind.ORIGINALS else []
    assert all(list_simple(*transactions))
    assert get_coordinators(table, np.array(starts)).tolist() == [own.coordinator for own in transactions]
    refunds = [start for start, own in by_start.items() if own.leg_count > 1 and own.rows[KIND_BYTE] == Kind.REVERSE]
    assert sorted(planned) == refunds != []


def test_variable_chain_leaves_exactly_if_its_coordinator_depends_on_limits():
    rng, ids = random.Random(2), count()
    chains = [draw_variable_chain(rng, ids) for _ in range(1000)]
    is_simple = list_simple(*chains)
    assert is_simple == [choose_like_driver(chain) is not None for chain in chains]
    assert 50 < sum(is_simple) < 950


def test_group_of_the_tested_account_coordinates():
    chain = laid_out(row("if", flags=CONDITION_FLAGS), row("pay"), sides=((0, 1), (0, 1)))
    table, starts = lay_out([chain])
    assert get_coordinators(table, np.array(starts)).tolist() == [0] == [choose_like_driver(chain).coordinator]


def lay_out_refund(claim_groups=None):
    legs = (row(name, kind=Kind.REVERSE, followed=f"of {name}", credit=name) for name in "ab")
    return fill_table(linked(*legs), [(1, 2), (0, 1)], uses_runs=False, claim_groups=claim_groups)


def test_refund_looks_up_each_original_in_both_of_its_groups_beside_its_claims():
    requests = [(kind, group, sends[:, 1].tolist()) for kind, group, sends in take_requests(lay_out_refund([3, 1]))]
    assert requests == [
        (RequestKind.CLAIMS, 1, [1]),
        (RequestKind.CLAIMS, 3, [0]),
        (RequestKind.ORIGINALS, 0, [1]),
        (RequestKind.ORIGINALS, 1, [0, 1]),
        (RequestKind.ORIGINALS, 2, [0]),
    ]


@pytest.mark.parametrize("claim_groups", [None, [3, 1]])
@pytest.mark.parametrize("odd_group", [0, 2])
@pytest.mark.parametrize(
    ("field", "value"),
    [("status", 0), ("status", NEEDS_PROBE), ("sides", 1), ("accounts", 7), ("coordinator", 1), ("coordinator", 4)],
)
def test_refund_with_an_unusual_original_leaves_after_its_claims(claim_groups, odd_group, field, value):
    table = lay_out_refund(claim_groups)
    for kind, group, sends in reversed(take_requests(table)):
        assert not len(collect_ended(table.entries, 0, 2)[1])
        if kind is RequestKind.CLAIMS:
            record_passed(table.entries, sends, np.zeros(len(sends), np.bool_))
        else:
            originals = describe_originals(table, sends, 2)
            if group == odd_group:
                originals[field] = value
            record_lookups(table, sends, originals)
    assert not take_requests(table) and collect_ended(table.entries, 0, 2)[1].tolist() == [0]
    assert bool(table.entries[0, TRAITS] & HAS_CLAIMS) == bool(claim_groups)


@pytest.mark.parametrize(
    "legs",
    [
        [row(flags=Flag.BALANCING_DEBIT)],
        [row(kind=Kind.ADJUST)],
        [row(kind=Kind.REVERSE, amount=AMOUNT_ALL)],
        [row("a"), row("b", debit="bob", flags=Flag.REMAINDER)],
        [row("a", flags=Flag.BALANCING_DEBIT), row("b", flags=Flag.REMAINDER)],
        [row("a"), row("b", debit="bob", kind=Kind.COMMIT)],
        [row("a"), row("b", kind=Kind.REVERSE, followed="old")],
        [row("a", kind=Kind.REVERSE, followed="old"), row("b", kind=Kind.REVERSE, followed="a")],
        [row("a", kind=Kind.REVERSE, followed="old"), row("b", kind=Kind.REVERSE, followed="older", amount=AMOUNT_ALL)],
        [row("a", amount=1 << 126), row("b", debit="bob")],
        [row(f"leg{leg}", amount=0) for leg in range(LEGS_MAX + 1)],
    ],
)
def test_transaction_that_needs_a_planner_or_is_very_large_is_not_simple(legs):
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
        if (variable_legs := list_variable_legs(transaction)) and step in (Step.RESERVE, Step.DECIDE):
            amounts = tuple(rng.choice((3, 9)) if leg in variable_legs else 9 for leg in range(len(amounts)))
            reasons = (0, Outcome.INSUFFICIENT_FUNDS, Outcome.DEBIT_ACCOUNT_FROZEN) if step is Step.RESERVE else (0,)
            given_back = tuple(int(rng.choice(reasons)) * (leg in variable_legs) for leg in range(len(amounts)))
            given_back = given_back if any(given_back) else ()
        if step is Step.ABORT or (step is Step.RESERVE and len(transaction.participants) == 1 and rng.random() < 0.2):
            return self.refuse(command)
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
            refused = refused._replace(reason=Outcome.FOLLOWED_MISSING)
            return rng.choice((ReportedState(refused, 0), ReportedState(None, IN_DOUBT), repeated))
        self.states[transaction][group] = logged
        return ReportedState(logged, rng.choice((0, ON_RECORD)) * is_final)

    def refuse(self, command):
        rng, (step, group, transaction, *_) = self.rng, command
        logged = self.states[transaction][group] = TransactionState(
            transaction,
            State.TOMBSTONE if step is Step.ABORT else State.REFUSED,
            transaction.requested_amounts,
            reason=rng.choice((Outcome.INSUFFICIENT_FUNDS, Outcome.DEBIT_ACCOUNT_FROZEN)),
            leg=rng.randrange(transaction.leg_count),
            position=rng.randrange(1 << 40),
            timestamp_ns=rng.randrange(1 << 62),
        )
        return ReportedState(logged, 0)


@pytest.mark.parametrize("seed", seeds(3, 50))
def test_rounds_send_the_steps_of_a_driver_and_end_when_that_driver_would(seed):
    rng, ids = random.Random(seed), count()
    transactions = [draw_transaction(rng, ids) for _ in range(150)]
    (table, starts), groups = lay_out(transactions), Groups(rng, transactions)
    by_start, results = dict(zip(starts, transactions, strict=True)), np.zeros(len(table.rows), RESULT_DTYPE)
    in_flight, left, unawaited = [], [], set()
    while True:
        for kind, group, sends in take_requests(table):
            if kind is RequestKind.ORIGINALS:
                in_flight.append((sends, []))
                continue
            owners = [by_start[start] for start in sends[:, 0].tolist()]
            commands = [find_command(own, groups.states[own], group) for own in owners]
            times_ns = [step_time_ns(command, groups.states[command.transaction], ABORT_NS) for command in commands]
            expected, (legs, steps, sides, entries) = (
                build_steps(commands, times_ns),
                pack_steps(*table[:5], CALLS, sends),
            )
            assert np.frombuffer(steps, STEP).tolist() == expected.steps.tolist()
            assert (legs.tolist(), sides.tolist()) == (expected.rows.tolist(), expected.sides.tolist())
            assert np.frombuffer(entries, STEP_AMOUNT).tolist() == expected.amounts.tolist()
            may_report = {reportable_decision(own, groups.states[own]) is not None for own in owners}
            assert may_report == {kind is RequestKind.FINAL_STEPS} and groups.failed.isdisjoint(owners)
            if kind is RequestKind.FINAL_STEPS:
                unawaited.update((own, group) for own in owners)
            else:
                in_flight.append((sends, commands))
        ended_rows, newly_left = collect_ended(table.entries, 0, len(table.rows))
        results[ended_rows], left = np.frombuffer(table.results[ended_rows], RESULT_DTYPE), left + newly_left.tolist()
        waiting = {command.transaction for _, commands in in_flight for command in commands}
        assert waiting.isdisjoint(own for start, own in by_start.items() if start in left or results["outcome"][start])
        if not in_flight:
            break
        sends, commands = in_flight.pop(rng.randrange(len(in_flight)))
        if not commands:
            answer_lookups(table, sends, by_start)
            continue
        replies, entries = (
            section.view(np.uint64) for section in build_step_responses(map(groups.respond, commands))[:2]
        )
        record_steps(table.rows, *table[2:6], sends, replies.reshape(-1, 6), entries.reshape(-1, 5))
    assert sorted(left) == [start for start, own in by_start.items() if own in groups.failed] != []
    for start, own in by_start.items():
        assert results[start : start + own.leg_count].tolist() == list_expected_results(own, groups)
        unsent = [command for command in next_steps(own, groups.states[own]) if (own, command.group) not in unawaited]
        assert own in groups.failed or not unsent


def find_command(own, states, group):
    (command,) = (command for command in next_steps(own, states) if command.group == group)
    return command


def list_expected_results(own, groups):
    if own in groups.failed:
        return [(0, 0, 0, 0, 0)] * own.leg_count
    decision = reportable_decision(own, groups.states[own])
    return [
        (decision.position + leg, decision.timestamp_ns + leg, outcome, 0, own.coordinator)
        for leg, outcome in enumerate(leg_outcomes(own, decision))
    ]
