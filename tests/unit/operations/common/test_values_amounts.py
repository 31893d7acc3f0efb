"""Tests the exact conversion of amounts between decimal units and minor units."""

from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from operations.common.values import decimal_places, format_amount, minor_units, parse_amount
from postingengine.common.spelling import AMOUNT_MAX

SCALES = st.integers(0, 38)


@given(st.integers(-AMOUNT_MAX, AMOUNT_MAX), SCALES)
def test_formatted_amount_parses_back_exactly(units: int, scale: int) -> None:
    assert minor_units(Decimal(format_amount(units, scale)), scale) == units


@given(st.decimals(allow_nan=False, allow_infinity=False, min_value=-(10**12), max_value=10**12, places=9))
def test_decimal_places_returns_the_smallest_exact_scale(number: Decimal) -> None:
    places = decimal_places(number)
    assert Decimal(format_amount(minor_units(number, places), places)) == number
    if places:
        with pytest.raises(ValueError, match="decimal places"):
            minor_units(number, places - 1)


@pytest.mark.parametrize("text", ["0", "-1", "1.005", "x", "1e40", "NaN", "Infinity", ""])
def test_parse_amount_rejects_non_positive_oversized_or_overprecise_input(text: str) -> None:
    with pytest.raises(ValueError, match=r"amount|decimal places|account can hold|number"):
        parse_amount(text, 2)


@pytest.mark.parametrize(
    "text", ["1e10000000", "1e-10000000", "1e999999999999999999", "9" * 10_000, "0." + "1" * 10_000]
)
def test_extreme_amount_is_rejected_with_a_short_error(text: str) -> None:
    with pytest.raises(
        ValueError, match=r"can hold: use a smaller amount$|decimal places of its ledger: round it$"
    ) as refused:
        parse_amount(text, 2)
    assert len(str(refused.value)) < 120


def test_leading_and_trailing_zeros_do_not_change_an_amount() -> None:
    assert parse_amount("0" * 5000 + "1." + "0" * 5000, 2) == 100
    assert minor_units(Decimal("0e10000000"), 2) == 0


def test_amount_is_formatted_with_all_decimals_of_its_scale() -> None:
    assert (format_amount(-5, 2), format_amount(1234, 0), format_amount(100, 2)) == ("-0.05", "1234", "1.00")
