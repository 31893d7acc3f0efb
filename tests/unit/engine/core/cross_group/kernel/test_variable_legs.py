"""Tests the balancing and REMAINDER legs of chains in one group. Each step runs in the model and in the kernel."""

from collections import Counter
from random import Random

import pytest

from engine.core.accounts.velocity_limits import with_limits
from engine.core.checks.validation import Fault, faults_of
from engine.core.cross_group.bounded_legs import is_variable, list_variable_legs
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.formats.log_record import PAYMENT_RULES, REPLANNING_RULES, VARIABLE_LEG_RULES
from engine.core.formats.record_objects import Event, pack, unpack
from engine.core.formats.records import AMOUNT_ALL, AccountFlag, Flag, Kind, as_words
from engine.core.outcomes import Outcome, took_effect
from tests.support.core.histories import BALANCING, HERE, names_here
from tests.support.core.scenario import ALICE, BOB, Story
from tests.support.core.step_histories import OURS, HistoryOfLives, run_step_history

FAR = 1
(STRANGER,) = names_here(1, elsewhere=True)
FIRST, NEXT = Flag.BALANCING_DEBIT | Flag.LINKED, Flag.REMAINDER


def leg(number: int, flags: int, kind: Kind = Kind.POST, amount: int = 9, ledger: int = 1) -> bytes:
    return pack(Event(bytes([number]) * 16, kind, ALICE, BOB, amount, ledger=ledger, flags=flags))


def condition(number: int, flags: int = 0, code: int = 0xFFF8, amount: int = 9) -> bytes:
    flags |= Flag.BALANCING_DEBIT | Flag.KEEP_REST | Flag.LINKED
    return pack(Event(bytes([number]) * 16, Kind.POST, ALICE, BOB, amount, ledger=1, flags=flags, code=code))


@pytest.mark.parametrize(
    ("rows", "fault"),
    [
        (leg(1, FIRST) + leg(2, NEXT), Fault.NONE),
        (leg(1, FIRST, Kind.RESERVE) + leg(2, NEXT | BALANCING, Kind.RESERVE), Fault.NONE),
        (leg(2, NEXT), Fault.REMAINDER_WITHOUT_PAYMENT),
        (leg(1, Flag.BALANCING_DEBIT) + leg(2, NEXT), Fault.REMAINDER_WITHOUT_PAYMENT),
        (leg(1, Flag.LINKED) + leg(2, NEXT), Fault.REMAINDER_WITHOUT_PAYMENT),
        (leg(1, FIRST) + leg(2, NEXT, Kind.RESERVE), Fault.REMAINDER_WITHOUT_PAYMENT),
        (leg(1, FIRST) + leg(2, NEXT, amount=8), Fault.NONE),
        (leg(1, FIRST) + leg(2, NEXT | Flag.LINKED, amount=2) + leg(3, NEXT), Fault.NONE),
        (leg(1, FIRST) + leg(2, NEXT, ledger=2), Fault.REMAINDER_WITHOUT_PAYMENT),
    ],
)
def test_pay_the_remainder_flag_is_valid_only_on_a_leg_that_continues_a_linked_payment(
    rows: bytes, fault: Fault
) -> None:
    assert faults_of(as_words(rows))[-1] == fault


def start_story(rules: int = VARIABLE_LEG_RULES) -> Story:
    """Return a group in which Alice can spend 5."""
    story = Story()
    story.twins.rules = rules
    story.create(ALICE, flags=AccountFlag.DEBITS_MUST_NOT_EXCEED_CREDITS, amount=5)
    return story


def send(story: Story, step: Step, chain: PlannedTransaction, *amounts: tuple[int, ...]) -> State:
    """Apply one step, and return the state that it led to, or NONE if it was ignored."""
    (response,) = story.twins.apply_steps(build_steps([StepCommand(step, OURS, chain, *amounts)]), story.now).responses
    return response.logged.state if response.logged else State.NONE


@pytest.mark.parametrize(("decided", "state", "balances"), [(4, State.COMMITTED, (4, 0, 0, 0)), (6, 0, (0, 0, 5, 0))])
def test_participant_commits_any_decided_amount_up_to_the_maximum_that_it_prepared(
    decided: int, state: int, balances: tuple[int, ...]
) -> None:
    story, far_source = start_story(), b"f" * 16
    rows = pack(story.event(Kind.POST, far_source, STRANGER, 9, flags=FIRST))
    rows += pack(story.event(Kind.POST, ALICE, STRANGER, 9, flags=NEXT))
    chain = build_transaction(rows, TransactionPlan((LegGroups(FAR, FAR), LegGroups(OURS, FAR)), FAR))
    send(story, Step.RESERVE, chain)
    prepared = story.twins.model.states[chain.transaction_id]
    assert (prepared.amounts[1], prepared.given_back[1]) == (5, Outcome.INSUFFICIENT_FUNDS)
    assert send(story, Step.COMMIT, chain, (9 - decided, decided)) == state
    assert story.balances(ALICE) == balances


@pytest.mark.parametrize(
    ("rules", "spends_return"), [(REPLANNING_RULES, False), (VARIABLE_LEG_RULES, False), (VARIABLE_LEG_RULES, True)]
)
def test_participant_relies_on_a_released_amount_only_if_a_later_leg_can_spend_it(
    rules: int, spends_return: bool
) -> None:
    story, side = start_story(rules), LegGroups(OURS, FAR)
    reservation = story.event(Kind.RESERVE, ALICE, STRANGER, 5)
    hold = build_transaction(pack(reservation), TransactionPlan((side,), FAR))
    assert [send(story, step, hold) for step in (Step.RESERVE, Step.HOLD)] == [State.RESERVED, State.HELD]
    rows = pack(story.event(Kind.COMMIT, ALICE, STRANGER, 2, followed=reservation.id, flags=Flag.LINKED))
    rows += pack(story.event(Kind.POST, *(ALICE, STRANGER)[:: 1 if spends_return else -1], 1))
    chain = build_transaction(rows, TransactionPlan((side, side if spends_return else LegGroups(FAR, OURS)), FAR))
    send(story, Step.RESERVE, chain)
    relies_on_return = spends_return or rules < VARIABLE_LEG_RULES
    assert story.twins.model.states[chain.transaction_id].given_back == ((3, 0) if relies_on_return else ())
    assert send(story, Step.COMMIT, chain, (2, 1), (1, 0)) == (State.NONE if relies_on_return else State.COMMITTED)


class VariableHistory(HistoryOfLives):
    """Makes most legs of chains variable, and gives some accounts velocity limits."""

    def vary(self, events: list[Event]) -> list[Event]:
        varied = list[Event]()
        for event in events:
            flags = self.random.choice(
                (0, Flag.BALANCING_DEBIT, Flag.BALANCING_DEBIT, Flag.BALANCING_CREDIT, BALANCING)
            )
            if event.kind > Kind.RESERVE or event.flags & Flag.LIMIT_EXEMPT:
                varied.append(event)
            elif varied and is_variable(previous := varied[-1]) and previous.flags & BALANCING and self.chance(1.5):
                same_payment = event._replace(kind=previous.kind, amount=previous.amount, ledger=previous.ledger)
                varied.append(same_payment._replace(flags=event.flags | flags | NEXT, timeout_or_version=0))
            elif varied and is_variable(varied[-1]) and self.model.rules >= PAYMENT_RULES and self.chance(1.5):
                capped = event._replace(kind=varied[-1].kind, ledger=varied[-1].ledger, timeout_or_version=0)
                varied.append(capped._replace(flags=event.flags | flags | NEXT))
            else:
                amount = AMOUNT_ALL if flags and self.chance(5) else event.amount
                varied.append(event._replace(flags=event.flags | flags, amount=amount))
        return varied

    def unit(self) -> list[Event]:
        account = self.model.accounts.get(account_id := self.random.choice(HERE))
        if account is not None and self.chance(6):
            update = Event(self.transfer_id(), Kind.UPDATE_ACCOUNT, account_id, amount=account.overdraft)
            update = update._replace(ledger=account.ledger, timeout_or_version=account.version)
            return [with_limits(update, [self.random.choice((None, 3, 8, 30)) for _ in range(5)] + [40])]
        if self.chance(2):
            return self.vary(super().unit())
        first = self.transfer()._replace(kind=Kind.POST, followed=bytes(16), timeout_or_version=0, effective_at=0)
        second = first._replace(id=self.transfer_id(), debit=self.random.choice(HERE), flags=Flag.NONE)
        return self.vary([first._replace(flags=Flag.LINKED), second])

    def chain(self) -> PlannedTransaction:
        for _ in range(3):
            if (chain := super().chain()).leg_count > 1:
                break
        rows = b"".join(map(pack, self.vary(list(unpack(chain.rows)))))
        return chain if faults_of(as_words(rows)).any() else build_transaction(rows, chain.plan)

    def order(self, chain: PlannedTransaction) -> StepCommand:
        order, legs = super().order(chain), list_variable_legs(chain)
        if not legs or not order.amounts:
            return order
        amounts, given_back = list(order.amounts), list(order.given_back or (0,) * chain.leg_count)
        for index in (index for index in legs if self.chance(3)):
            amounts[index] = self.random.randint(0, min(amounts[index], 12))
            given_back[index] = self.random.choice((0, Outcome.INSUFFICIENT_FUNDS, Outcome.DEBIT_DAY_MAX_EXCEEDED))
        return order._replace(amounts=tuple(amounts), given_back=tuple(given_back))


def test_capped_remainder_leg_leaves_the_rest_to_later_legs() -> None:
    story = start_story(PAYMENT_RULES)
    story.create(BOB)
    rows = (
        leg(1, FIRST, amount=20)
        + leg(2, NEXT | Flag.LINKED | Flag.FORCE, amount=4)
        + leg(3, NEXT | Flag.FORCE, amount=20)
    )

    story.twins.apply(list(unpack(rows)), story.now)

    assert [story.twins.model.history[event.id].moved for event in unpack(rows)] == [5, 4, 11]


@pytest.mark.parametrize("seed", range(60))
def test_model_and_kernel_agree_on_capped_remainder_legs(seed: int) -> None:
    run_step_history(Random(seed), 16, VariableHistory)


def count_cases(seeds: range) -> Counter[str]:
    """Play random histories, which must be the same in the model and the kernel, and count the cases they reach."""
    cases = Counter[str]()
    for seed in seeds:
        model = run_step_history(Random(seed), 16, VariableHistory, VARIABLE_LEG_RULES).model
        for logged in model.states.values():
            if legs := list_variable_legs(logged.transaction):
                cases[logged.state.name] += 1
                has_rest = logged.given_back and any(logged.given_back[index] for index in legs)
                cases[f"{logged.state.name} with a bound"] += bool(has_rest)
        for record in model.history.values():
            is_local = record.placement is None and took_effect(record.outcome)
            cases["local remainder"] += bool(
                is_local and record.event.kind <= Kind.RESERVE and record.event.flags & NEXT
            )
    return cases


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 80), marks=pytest.mark.extra_seed)], ids=str)
def test_kernel_matches_the_model_on_random_chains_with_variable_amount_legs(seeds: range) -> None:
    cases = count_cases(seeds)
    expected_cases = ("POSTED", "HELD", "REFUSED", "TOMBSTONE", "RELEASED", "COMMITTED with a bound", "local remainder")
    assert [case for case in expected_cases if not cases[case]] == []


@pytest.mark.parametrize(
    ("rows", "fault"),
    [
        (condition(1, amount=0) + condition(2, code=0xFFFF) + leg(3, 0), Fault.NONE),
        (leg(1, Flag.LINKED) + condition(2) + leg(3, 0), Fault.CONDITION_INVALID),
        (condition(1, code=0xFFF7) + leg(2, 0), Fault.CONDITION_INVALID),
        (condition(1, Flag.FORCE) + leg(2, 0), Fault.CONDITION_INVALID),
        (condition(1, amount=1 << 127) + leg(2, 0), Fault.CONDITION_INVALID),
        (condition(1) + leg(2, NEXT), Fault.REMAINDER_WITHOUT_PAYMENT),
    ],
)
def test_conditions_are_valid_only_at_the_start_of_a_chain(rows: bytes, fault: Fault) -> None:
    assert set(faults_of(as_words(rows)).tolist()) - {Fault.CHAIN_INVALID} == {fault}
