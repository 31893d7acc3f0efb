"""Tests the names of months, quarters and years."""

import pytest

from postingengine.common.periods import parse_period


@pytest.mark.parametrize(
    ("text", "first", "last"),
    [
        ("2024-02", "2024-02-01", "2024-02-29"),
        ("2025-12", "2025-12-01", "2025-12-31"),
        ("2025-Q1", "2025-01-01", "2025-03-31"),
        ("2025-Q4", "2025-10-01", "2025-12-31"),
        ("2261", "2261-01-01", "2261-12-31"),
    ],
)
def test_a_period_includes_its_first_and_last_day(text, first, last):
    assert tuple(map(str, parse_period(text))) == (first, last)


@pytest.mark.parametrize("text", ["", "2025-13", "2025-1", "2025-Q5", "2025-11-30", "1970", "2262", "2025\n"])
def test_any_other_text_is_rejected(text):
    with pytest.raises(ValueError, match="write a month as 2026-11"):
        parse_period(text)
