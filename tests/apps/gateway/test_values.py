"""Ids, amounts and times cross the gateway exactly."""

from decimal import Decimal

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from postingengine import Ledger, id_of_name, whole_units
from postingengine.common import spelling


@given(st.text(st.characters(codec="utf-8"), max_size=20) | st.text(st.characters(codec="ascii"), max_size=20))
@example("name:alice")
@example("alice\n")
@example("e\u0301")
def test_gateway_derives_the_same_id_from_a_name_as_the_python_client(name: str) -> None:
    try:
        expected = id_of_name(name)
    except ValueError:
        with pytest.raises(spelling.MisspelledField):
            spelling.parse_id(f"name:{name}", "id")
    else:
        assert spelling.format_id(spelling.parse_id(f"name:{name}", "id")) == str(expected)


@given(st.integers(0, spelling.AMOUNT_MAX), st.integers(0, 18))
def test_gateway_amount_round_trips_through_formatting_and_parsing(minor_units: int, scale: int) -> None:
    text = spelling.format_amount(minor_units, scale)
    assert Decimal(text) == whole_units(minor_units, scale)
    assert spelling.parse_amount(text, Ledger(1, "X", scale), "amount") == minor_units


@pytest.mark.parametrize("text", ["", "1.", ".5", "1,5", "1_0", "+1", " 1", "1\n", "١", "NaN", "0.1", str(2**128 - 1)])
def test_an_ambiguous_inexact_or_huge_amount_is_rejected(text: str) -> None:
    with pytest.raises(spelling.MisspelledField):
        spelling.parse_amount(text, Ledger(1, "JPY", 0), "amount")


@pytest.mark.parametrize("text", ["9" * 40, "0." + "1" * 40])
def test_gateway_error_for_an_amount_with_too_many_digits_states_the_limit(text: str) -> None:
    with pytest.raises(spelling.MisspelledField, match="at most 39 digits"):
        spelling.parse_amount(text, Ledger(1, "EUR", 2), "amount")


@given(st.integers(spelling.TIME_NS_MIN, spelling.TIME_NS_MAX))
def test_gateway_timestamp_round_trips_with_nanosecond_precision(time_ns: int) -> None:
    assert spelling.parse_time(spelling.format_time(time_ns), "at") == time_ns


@pytest.mark.parametrize(
    "text", ["2026-01-31T12:00:00", "2026-01-31T12:00:00+24:00", "0001-01-01T00:00:00+01:00", "2263-01-01T00:00:00Z"]
)
def test_gateway_rejects_a_timestamp_with_a_missing_or_invalid_offset_or_an_out_of_range_year(text: str) -> None:
    with pytest.raises(spelling.MisspelledField):
        spelling.parse_time(text, "at")
