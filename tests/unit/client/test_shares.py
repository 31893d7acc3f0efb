"""Tests that amounts are divided exactly, and that leg ids are stable."""

import random
import uuid
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pytest

from postingengine import InvalidItem, id_of_name, leg_id, split_by_percentages, split_by_shares


def test_amount_split_uses_largest_remainder_rounding_with_ties_to_the_earlier_payee() -> None:
    assert split_by_shares(100, {"a": 1, "b": 1, "c": 1}) == {"a": 34, "b": 33, "c": 33}
    assert split_by_shares(5, {"a": 3, "b": 7}) == {"a": 2, "b": 3}
    assert split_by_shares(10, {"a": 1, "b": 2}) == {"a": 3, "b": 7}


def test_amount_split_omits_payees_whose_part_is_zero() -> None:
    assert split_by_shares(1, {"a": 0, "b": 1, "c": 1}) == {"b": 1}
    assert split_by_shares(0, {"a": 1}) == {}


def test_amount_split_sums_exactly_and_each_part_is_within_one_minor_unit_of_its_share() -> None:
    rng = random.Random(3)
    for _ in range(300):
        amount = rng.randrange(1 << rng.choice((4, 20, 128)))
        shares = {key: Fraction(rng.randint(1, 999), rng.randint(1, 99)) for key in range(rng.randint(1, 8))}
        parts = split_by_shares(amount, shares)
        assert sum(parts.values()) == amount
        assert all(abs(parts.get(key, 0) - amount * share / sum(shares.values())) < 1 for key, share in shares.items())


def test_percentage_split_gives_the_remainder_to_the_designated_payee() -> None:
    parts = split_by_percentages(Decimal("64.95"), {"fee": Decimal("2.9")}, remainder_to="seller", scale=2)
    assert parts == {"fee": 188, "seller": 6307}
    assert split_by_percentages(200, {"a": 25, "b": 75}) == {"a": 50, "b": 150}


@pytest.mark.parametrize(("percentages", "remainder_to"), [({"a": 99}, None), ({"a": 60, "b": 41}, "c")])
def test_percentages_that_do_not_add_up_are_rejected(percentages: dict[str, int], remainder_to: str | None) -> None:
    with pytest.raises(InvalidItem, match="add up to 100"):
        split_by_percentages(100, percentages, remainder_to=remainder_to)


@pytest.mark.parametrize("share", [0, -1, 0.5, True, "1", Decimal("NaN"), Decimal("1e999999999")])
def test_amount_split_rejects_an_invalid_share_weight(share: int) -> None:
    with pytest.raises(InvalidItem) as error:
        split_by_shares(100, {"a": share})
    assert error.value.field == "shares"


def test_splitting_a_decimal_amount_requires_the_currency_scale() -> None:
    with pytest.raises(InvalidItem, match="scale=2"):
        split_by_shares(Decimal(100), {"a": 1})


def test_leg_id_is_derived_deterministically_from_the_order_id_and_a_label() -> None:
    expected = id_of_name("00000000-0000-0000-0000-000000000011/fee")
    assert leg_id(17, "fee") == leg_id(uuid.UUID(int=17), "fee") == expected
    assert len({expected, leg_id(17, "sale"), leg_id(18, "fee")}) == 3
    with pytest.raises(InvalidItem, match="label"):
        leg_id(17, "")


@pytest.mark.parametrize("split", [split_by_shares, split_by_percentages])
def test_amount_split_rejects_shares_given_as_a_list_instead_of_a_mapping(split: Any) -> None:
    with pytest.raises(InvalidItem, match="must be a mapping, such as"):
        split(5, [40, 60])


def test_leg_id_is_the_same_for_each_unicode_form_of_its_label():
    order = id_of_name("order-17")
    assert leg_id(order, "cafe\u0301") == leg_id(order, "caf\u00e9") == id_of_name(f"{order}/caf\u00e9")
