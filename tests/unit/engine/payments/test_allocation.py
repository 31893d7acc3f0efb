"""Tests the function that divides money."""

import random
from fractions import Fraction

import pytest

from engine.payments.allocation import allocate


def test_recipients_without_weights_are_filled_in_order() -> None:
    assert [allocate(amount, [30, 20, 50]) for amount in (35, 200)] == [[30, 5, 0], [30, 20, 50]]


def test_the_remaining_units_go_to_the_parts_that_lost_the_most_or_to_the_earlier_part() -> None:
    assert allocate(100, [100] * 3, [1, 1, 1]) == [34, 33, 33]
    assert allocate(10, [10] * 3, [1, 2, 4]) == [1, 3, 6]


@pytest.mark.parametrize("seed", range(20))
def test_several_parts_of_a_reservation_stay_in_proportion_and_end_like_the_whole(seed: int) -> None:
    rng = random.Random(seed)
    weights, total = [rng.randint(1, 30) for _ in range(rng.randint(2, 6))], rng.randint(1, 300)
    reserved, paid = allocate(total, [total] * len(weights), weights), [0] * len(weights)
    while rooms_left := total - sum(paid):
        amount = rng.randint(1, min(rooms_left, 9))
        parts = allocate(amount, [whole - part for whole, part in zip(reserved, paid, strict=True)], weights, paid)
        assert (sum(parts), min(parts) >= 0) == (amount, True)
        paid = [earlier + part for earlier, part in zip(paid, parts, strict=True)]
        exact = [Fraction(sum(paid) * weight, sum(weights)) for weight in weights]
        assert max(abs(part - share) for part, share in zip(paid, exact, strict=True)) < 2
    assert paid == reserved
