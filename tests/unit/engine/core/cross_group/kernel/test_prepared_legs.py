"""Tests that controls wait for the prepared legs of their account, in the model and in the kernel."""

import pytest

from engine.core.accounts.controls import ControlChanges
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.formats.log_record import ISOLATION_RULES, ROUTE_RULES
from engine.core.formats.records import AccountFlag, Flag, Kind
from engine.core.outcomes import Outcome
from tests.support.core.in_doubt import NOTHING, Doubts
from tests.support.core.scenario import ALICE, BOB
from tests.support.core.steps import FAR, OURS, STRANGER

BLOCKS_DEBITS = {"controls": ControlChanges((True, None))}
FREEZES = {"flags": AccountFlag.FROZEN}
DAY_LIMIT = (None, 6, None, None, None, None)


def start_story(rules: int = ROUTE_RULES) -> Doubts:
    story = Doubts()
    story.twins.rules = rules
    return story


@pytest.mark.parametrize(
    ("stop", "refusal"), [(FREEZES, Outcome.DEBIT_ACCOUNT_FROZEN), (BLOCKS_DEBITS, Outcome.DEBITS_BLOCKED)]
)
def test_stop_applies_at_once_and_refuses_only_after_the_prepared_payment(stop: dict, refusal: Outcome) -> None:
    story = start_story()
    story.reserve(payment := story.out(4))
    assert story.update(ALICE, **stop) == Outcome.ACCOUNT_UPDATED
    assert story.in_doubt(story.event(Kind.POST, ALICE, BOB, 1)) == (0, Outcome.DEBIT_ACCOUNT_FROZEN, 0)
    assert story.states(StepCommand(Step.RESERVE, OURS, story.out(1))) == [None]
    story.run(StepCommand(Step.COMMIT, OURS, payment, (4,)))
    assert story.post_of(1) == refusal


def test_block_waits_for_a_chain_that_pays_only_what_it_has_brought() -> None:
    story = start_story()
    legs = story.event(Kind.POST, STRANGER, BOB, 5), story.event(Kind.POST, BOB, STRANGER, 5)
    story.reserve(story.chain(*legs, sides=((FAR, OURS), (OURS, FAR))))
    story.update(BOB, **BLOCKS_DEBITS)
    assert story.in_doubt(story.event(Kind.POST, BOB, ALICE, 1)) == (0, Outcome.DEBIT_ACCOUNT_FROZEN, 0)


@pytest.mark.parametrize(
    ("update", "must_wait"),
    [
        ({"limits": DAY_LIMIT}, True),
        ({"controls": ControlChanges(balance_max=20)}, True),
        ({**BLOCKS_DEBITS, "amount": 50}, True),
        ({"controls": ControlChanges(balance_max=NO_LIMIT)}, False),
        ({"amount": 50}, False),
    ],
)
def test_update_waits_only_if_a_response_could_show_it_too_early(update: dict, must_wait: bool) -> None:
    story = start_story()
    story.reserve(payment := story.out(4))
    assert story.update(ALICE, **update) == (NOTHING if must_wait else Outcome.ACCOUNT_UPDATED)
    story.run(StepCommand(Step.COMMIT, OURS, payment, (4,)))
    assert story.update(ALICE, **update) == Outcome.ACCOUNT_UPDATED


def test_force_waits_only_if_it_takes_the_account_beyond_its_limit() -> None:
    story = start_story()
    story.reserve(payment := story.out(4))
    assert story.post(ALICE, BOB, 6, flags=Flag.FORCE) == Outcome.POSTED
    assert story.post(ALICE, BOB, 1, flags=Flag.FORCE) == NOTHING
    story.run(StepCommand(Step.COMMIT, OURS, payment, (4,)))
    forced = [StepCommand(Step.RESERVE, OURS, story.out(1, flags=Flag.FORCE)) for _ in range(3)]
    assert story.states(*forced) == [State.RESERVED] * 3


def test_force_waits_if_it_uses_up_the_velocity_limit_of_a_prepared_payment() -> None:
    story = start_story()
    story.update(ALICE, DAY_LIMIT)
    story.reserve(story.out(4))
    assert [story.post(ALICE, BOB, amount, flags=Flag.FORCE) for amount in (2, 1)] == [Outcome.POSTED, NOTHING]


@pytest.mark.parametrize(
    ("rules", "outcome"), [(ROUTE_RULES, NOTHING), (ISOLATION_RULES, Outcome.DEBIT_DAY_MAX_EXCEEDED)]
)
def test_velocity_refusal_waits_for_a_prepared_reversal(rules: int, outcome: Outcome) -> None:
    story = start_story(rules)
    story.update(ALICE, DAY_LIMIT)
    payment = story.event(Kind.POST, ALICE, STRANGER, 6)
    story.reserve(transaction := story.chain(payment, sides=((OURS, FAR),)))
    story.run(StepCommand(Step.COMMIT, OURS, transaction, (6,)))
    reversal = story.chain(story.event(Kind.REVERSE, ALICE, STRANGER, 2, followed=payment.id), sides=((OURS, FAR),))
    story.reserve(reversal)
    assert (story.post_of(2), story.post_of(3)) == (outcome, Outcome.DEBIT_DAY_MAX_EXCEEDED)


def test_records_of_earlier_versions_keep_their_rules() -> None:
    story = start_story(ISOLATION_RULES)
    story.reserve(story.out(4))
    assert story.post(ALICE, BOB, 7, flags=Flag.FORCE) == Outcome.POSTED
    assert story.update(ALICE, DAY_LIMIT, **FREEZES) == Outcome.ACCOUNT_UPDATED
    assert story.post_of(1) == Outcome.DEBIT_ACCOUNT_FROZEN
