"""Tests the forecast of `posting-engine groups add --check`."""

from fractions import Fraction
from types import SimpleNamespace

import pytest

from cli.admin.group_forecast import collect_payments, forecast, list_shared_accounts

SHOP, FEES = b"\0shop", b"\0fees"
CUSTOMERS = [bytes([number]) for number in range(200)]


@pytest.fixture(autouse=True)
def fixed_curve(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the measured curve, so that a new measurement does not change these tests."""
    monkeypatch.setattr("cli.admin.scaling_curve.CURVE", {2: ((0, 1.8), (0.5, 0.6)), 4: ((0, 3), (0.6, 0.6))})


def predict(payments, split=frozenset()):
    """Forecast a second group that takes the accounts whose first byte is odd."""
    placements = (lambda _: 0, lambda account: account[0] % 2)
    return forecast(payments, split, set(list_shared_accounts(payments)) - split, placements, (0, 1, Fraction(1, 2)))


def test_purchases_gain_from_a_new_group_only_after_their_shared_accounts_are_split() -> None:
    purchases = [(customer, SHOP, FEES) for customer in CUSTOMERS] + [(CUSTOMERS[0], SHOP)]
    result = predict(purchases)
    assert (result.now.before.crossing, result.added.before.crossing, result.added.after.crossing) == (0, 100, 0)
    assert (result.verdict, result.now.accounts, result.added.accounts) == ("after_splits", {}, {SHOP: 201, FEES: 200})
    assert (result.estimate_gain(after_splits=False), result.estimate_gain(after_splits=True)) == (0.4, 1.79)
    already_split = predict(purchases, {SHOP, FEES})
    assert (already_split.verdict, already_split.added.accounts) == ("yes", {})


@pytest.mark.parametrize("source", [0, 1])
def test_new_group_is_not_credited_with_a_split_that_is_possible_already(source: int) -> None:
    payments = [(customer, FEES) for customer in CUSTOMERS] * 3
    placements = (lambda account: account[0] % 2, lambda account: 2 if account[0] % 4 == source + 2 else account[0] % 2)
    result = forecast(payments, set(), {FEES}, placements, (source, 2, Fraction(1, 2)))
    after_the_split = forecast(payments, {FEES}, set(), placements, (source, 2, Fraction(1, 2)))
    assert result.estimate_gain(after_splits=True) == after_the_split.estimate_gain(after_splits=False) <= 2
    assert (result.now.accounts, result.now.gain) == ({FEES: 600}, 4.5)
    assert result.describe_verdict().startswith("split the accounts marked `now` first")


def test_payments_between_random_customers_do_not_gain_and_propose_no_split() -> None:
    result = predict([(CUSTOMERS[number], CUSTOMERS[number - step]) for number in range(200) for step in (1, 2)])
    assert (result.verdict, result.added.before.crossing, result.added.accounts) == ("no", 200, {})


def test_third_group_does_not_help_payments_that_four_groups_serve_no_faster_than_two() -> None:
    payments = [(payer, payee) for payer in CUSTOMERS[:40] for payee in CUSTOMERS[40:80]]
    placements = (lambda account: account[0] % 2, lambda account: (0, 1, 2, 1)[account[0] % 4])
    result = forecast(payments, set(), set(), placements, (0, 2, Fraction(1, 2)))
    assert (result.estimate_gain(after_splits=False), result.verdict) == (1.0, "no")


def test_small_sample_gives_no_verdict() -> None:
    assert predict([]).verdict == predict([(CUSTOMERS[0], SHOP)]).verdict == "unknown"


def test_legs_of_a_chain_form_one_payment_even_if_another_groups_event_lies_between_them() -> None:
    legs = [(1, 1, b"x", b"y"), (0, 0, b"a", SHOP), (1, 0, b"b", b"c"), (0, 1, SHOP, FEES)]
    events = [SimpleNamespace(group=group, leg=leg, debit=debit, credit=credit) for group, leg, debit, credit in legs]
    assert collect_payments(events) == [(b"x", b"y"), (b"a", SHOP, FEES), (b"b", b"c")]
