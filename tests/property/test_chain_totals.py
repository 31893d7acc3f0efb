"""Tests that a limit per payment covers all legs of a chain from version 23 on, in the model and in the kernel."""

from random import Random

import pytest

from engine.core.accounts.velocity_limits import with_limits
from engine.core.formats.log_record import PAYMENT_RULES
from engine.core.formats.record_objects import Event
from engine.core.formats.records import Flag, Kind
from engine.core.model.rules import LedgerRules
from engine.core.outcomes import Outcome
from tests.support.core.histories import HERE, SECOND, name, settings
from tests.support.core.model_and_kernel import Twins
from tests.support.core.step_histories import run_step_history
from tests.support.core.velocity_limit_histories import Limited

CARD, SHOP = HERE[3:5]
POSTED, REFUSED = [Outcome.POSTED] * 2, [Outcome.CHAIN_FAILED, Outcome.DEBIT_PAYMENT_MAX_EXCEEDED]


class LimitedPerPayment(Limited):
    """A history in which most accounts have a limit per payment that two legs can exceed."""

    def limited(self, command: Event) -> Event:
        limits = (self.random.choice((8, 12, 20)), None, None) * 2
        return command if command.credit != bytes(16) else with_limits(command, limits)

    def transfer(self) -> Event:
        """Return mostly valid payments, because a chain ends at its first refusal."""
        if self.chance(5):
            return super().transfer()
        self.fresh += 1
        kind, accounts = self.random.choice((Kind.POST, Kind.POST, Kind.RESERVE)), self.random.sample(HERE[3:6], 2)
        return Event(name(3_000_000 + self.fresh), kind, *accounts, self.random.randint(4, 8), ledger=1)


@pytest.mark.parametrize(
    ("rules", "first_flags", "second_amount", "outcomes"),
    [
        (PAYMENT_RULES - 1, Flag.NONE, 80, POSTED),
        (PAYMENT_RULES, Flag.NONE, 21, REFUSED),
        (PAYMENT_RULES, Flag.NONE, 20, POSTED),
        (PAYMENT_RULES, Flag.FORCE, 21, REFUSED),
        (PAYMENT_RULES, Flag.LIMIT_EXEMPT, 100, POSTED),
        (PAYMENT_RULES, Flag.BALANCING_DEBIT, 100, POSTED),  # The empty card pays nothing in the first leg.
    ],
)
def test_the_second_leg_gets_what_the_first_has_left_of_the_limit(
    rules: int, first_flags: Flag, second_amount: int, outcomes: list[Outcome]
) -> None:
    twins, (card, shop) = Twins(), (Event(id, Kind.CREATE_ACCOUNT, ledger=1) for id in (CARD, SHOP))
    twins.rules = rules
    twins.settings(settings(), SECOND)
    twins.apply([with_limits(card, (100, None, None, None, None, None)), shop], 2 * SECOND)
    legs = [(80, first_flags | Flag.LINKED), (second_amount, Flag.NONE), (100, Flag.NONE)]
    transfers = [
        Event(bytes([number]) * 16, Kind.POST, CARD, SHOP, amount, ledger=1, flags=flags)
        for number, (amount, flags) in enumerate(legs, 1)
    ]
    assert twins.apply_unchecked(transfers, 3 * SECOND) == [*outcomes, Outcome.POSTED]


def test_kernel_matches_the_model_on_chains_that_exceed_a_limit_per_payment(monkeypatch: pytest.MonkeyPatch) -> None:
    check, refusals = LedgerRules._check_velocity_limits, set[tuple[object, bool]]()

    def record_refusals_by_totals(model: LedgerRules, event: Event, counted_amount: int = 0) -> object:
        if (refusal := check(model, event, counted_amount)) and event.amount <= 8:  # The leg alone keeps every limit.
            refusals.add((refusal, bool(model._tentative_legs)))
        return refusal

    monkeypatch.setattr(LedgerRules, "_check_velocity_limits", record_refusals_by_totals)
    for seed in range(12):
        run_step_history(Random(seed), 30, LimitedPerPayment, PAYMENT_RULES)
    outcomes = (Outcome.DEBIT_PAYMENT_MAX_EXCEEDED, Outcome.CREDIT_PAYMENT_MAX_EXCEEDED)
    assert refusals == {(outcome, is_step) for outcome in outcomes for is_step in (False, True)}
