"""Tests that refunds follow the money of a chain, and never reverse more than a leg moved."""

import itertools
import random
from collections import Counter
from collections.abc import Callable
from decimal import Decimal

import pytest

from postingengine import (
    ChainState,
    Flag,
    InvalidItem,
    Kind,
    Outcome,
    ReservationState,
    StoredTransfer,
    Transfer,
    refund_backwards,
    refund_in_proportion,
)

BUYER, ESCROW, ANN, BEN, FEES = range(1, 6)
ORDER = [
    Transfer(BUYER, ESCROW, 100, 1, id=11, reference="order-1"),
    Transfer(ESCROW, ANN, 60, 1, id=12),
    Transfer(ESCROW, BEN, 40, 1, id=13),
    Transfer(ANN, FEES, 6, 1, id=14),
]


def test_partial_refund_reverses_every_leg_proportionally_and_in_reverse_order() -> None:
    reversals = refund_in_proportion(ORDER, 50, id=99)
    assert [(leg.followed, leg.amount) for leg in reversals] == [(14, 3), (13, 20), (12, 30), (11, 50)]
    assert {leg.kind for leg in reversals} == {Kind.REVERSE}
    assert reversals[-1].reference == "order-1"


def test_proportional_refund_amounts_do_not_depend_on_the_order_of_the_payment_legs() -> None:
    for legs in itertools.permutations(ORDER):
        reversals = refund_in_proportion(legs, 50, id=99)
        assert {leg.followed: leg.amount for leg in reversals} == {14: 3, 13: 20, 12: 30, 11: 50}
        followed = [leg.followed for leg in reversals]
        assert followed.index(14) < followed.index(12) < followed.index(11) > followed.index(13)


def test_proportional_refund_of_circular_transfers_treats_the_earliest_leg_as_the_payment() -> None:
    change = [ORDER[0], Transfer(ESCROW, ANN, 90, 1, id=12), Transfer(ESCROW, BUYER, 10, 1, id=13)]
    reversals = refund_in_proportion(change, 50, id=99)
    assert [(leg.followed, leg.amount) for leg in reversals] == [(13, 5), (12, 45), (11, 50)]


def test_an_excessive_refund_is_reported_in_major_units_if_the_scale_is_known() -> None:
    with pytest.raises(InvalidItem, match=r"at most 1\.00; got 1\.01"):
        refund_in_proportion(ORDER, 101, id=99, scale=2)


def test_refund_leg_ids_are_stable_for_one_refund_id_and_distinct_across_refund_ids() -> None:
    first, retry, other = (refund_in_proportion(ORDER, 50, id=refund_id) for refund_id in (98, 98, 99))
    assert first == retry
    assert len({leg.id for leg in first + other}) == 8


def test_refunds_with_one_idempotency_id_collide_even_if_they_reverse_different_legs() -> None:
    thirds = [Transfer(BUYER, seller, 100, 1) for seller in (ANN, BEN, FEES)]
    refunds = [refund_in_proportion(thirds, 1, id=99, refunded_before=before) for before in range(3)]
    assert len({reversal.followed for (reversal,) in refunds}) == 3
    assert {reversal.id for (reversal,) in refunds} == {99}


def test_proportional_refund_ignores_legs_that_release_a_reservation() -> None:
    release = Transfer(BEN, ESCROW, 5, 1, Kind.RESERVE).release()
    assert refund_in_proportion([release, *ORDER], 50, id=99) == refund_in_proportion(ORDER, 50, id=99)


def test_proportional_refund_omits_a_leg_whose_share_rounds_to_zero() -> None:
    assert [leg.followed for leg in refund_in_proportion(ORDER, Decimal("0.01"), id=99, scale=2)] == [12, 11]


@pytest.mark.long
def test_partial_refunds_keep_escrow_at_zero_and_together_reverse_every_leg_exactly() -> None:
    rng = random.Random(5)
    for _ in range(200):
        sales = [rng.randint(1, 50) for _ in range(rng.randint(1, 5))]
        promotion = rng.randrange(sum(sales))
        legs = [
            Transfer(BUYER, ESCROW, sum(sales) - promotion, 1),
            *[Transfer(9, ESCROW, promotion, 1)] * bool(promotion),
        ]
        for seller, price in enumerate(sales, 20):
            legs += [Transfer(ESCROW, seller, price, 1), Transfer(seller, FEES, rng.randint(1, price), 1)]
        reversed_amounts, refunded = Counter(), 0
        while refunded < sum(sales):
            amount, balances = rng.randint(1, min(9, sum(sales) - refunded)), Counter()
            for reversal in refund_in_proportion(legs, amount, id=99, refunded_before=refunded):
                assert reversal.amount > 0
                reversed_amounts[reversal.followed] += reversal.amount
                balances[reversal.debit] += reversal.amount
                balances[reversal.credit] -= reversal.amount
            assert (balances[BUYER] + balances[9], balances[ESCROW]) == (amount, 0)
            refunded += amount
        assert reversed_amounts == {leg.id: leg.amount for leg in legs}


def store(leg: Transfer, reversed_amount: int | None = 0) -> StoredTransfer:
    state = (ChainState.POSTED, ReservationState.NONE)
    return StoredTransfer(leg, int(leg.amount), Outcome.POSTED, 1, 0, 0, 0, *state, reversed_amount)


def sum_reversals(reversals: list[Transfer]) -> Counter[object]:
    return Counter({reversal.followed: int(reversal.amount) for reversal in reversals})


@pytest.mark.parametrize(
    ("build", "options"),
    [
        (refund_backwards, {}),
        (refund_backwards, {"earlier_attempt": []}),
        (refund_in_proportion, {"earlier_attempt": []}),
    ],
)
def test_any_sequence_of_partial_refunds_ends_like_one_refund_of_their_sum(
    build: Callable[..., list[Transfer]], options: dict[str, object]
) -> None:
    rng = random.Random(7)
    for _ in range(150):
        # A random graph has accounts that keep a part, that add money of their own, and that form cycles.
        legs = [
            Transfer(*rng.sample(range(1, 6), 2), rng.randint(1, 30), 1, id=id) for id in range(11, rng.randint(12, 17))
        ]
        reversed_amounts, refunded = Counter[object](), 0
        while unrefunded := sum(int(leg.amount) - reversed_amounts[leg.id] for leg in legs):
            amount = rng.randint(1, min(9, unrefunded))
            try:
                expected = sum_reversals(build(legs, refunded + amount, id=99, refunded_before=0))
            except InvalidItem:  # The amount exceeds the money that entered the chain.
                amount = 1
                expected = sum_reversals(build(legs, refunded + amount, id=99, refunded_before=0))
            reversals = build([store(leg, reversed_amounts[leg.id]) for leg in legs], amount, id=99, **options)
            reversed_amounts += sum_reversals(reversals)
            refunded += amount
            assert reversed_amounts == expected
            stored = [store(leg, reversed_amounts[leg.id]) for leg in legs]
            assert build(stored, amount, id=99, earlier_attempt=list(map(store, reversals))) == reversals


@pytest.mark.parametrize("legs", [ORDER, [store(leg, None) for leg in ORDER]])
def test_a_backward_refund_must_know_the_earlier_refunds(legs: list[Transfer]) -> None:
    with pytest.raises(InvalidItem, match="earlier refunds"):
        refund_backwards(legs, 10, id=99, earlier_attempt=[])
    assert sum_reversals(refund_backwards(legs, 10, id=99, refunded_before=40)) == {11: 10, 12: 10}


@pytest.mark.parametrize(("amount", "refunded_before"), [(0, 0), (101, 0), (41, 60)])
def test_refund_of_zero_or_more_than_the_unrefunded_amount_is_rejected(amount: int, refunded_before: int) -> None:
    with pytest.raises(InvalidItem, match=f"at most {100 - refunded_before} minor units"):
        refund_in_proportion(ORDER, amount, id=99, refunded_before=refunded_before)


@pytest.mark.parametrize(
    "legs",
    [
        [],
        [None],
        [*ORDER, ORDER[1]],
        [ORDER[0], Transfer(ANN, BEN, 5, 2)],
        [Transfer(ANN, BEN, 5, 1, Kind.RESERVE)],
        [Transfer(ANN, BEN, 5, 1, Kind.RESERVE).commit()],
        [Transfer(ANN, BEN, 5, 1, flags=Flag.BALANCING_DEBIT)],
    ],
)
def test_legs_that_cannot_be_refunded_in_proportion_are_rejected(legs: list[Transfer]) -> None:
    with pytest.raises(InvalidItem) as error:
        refund_in_proportion(legs, 1, id=99)
    assert error.value.field == "legs"
