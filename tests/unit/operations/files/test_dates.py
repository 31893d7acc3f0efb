"""Tests the spellings of dates and times, and the detection of their order."""

from datetime import UTC, date, datetime

import pytest

from operations.files.dates import detect_date_order, parse_time


@pytest.mark.parametrize(
    ("text", "order", "expected"),
    [
        ("04.03.2024", "dmy", "2024-03-04T00:00"),
        ("04.03.2024", "mdy", "2024-04-03T00:00"),
        ("04/03/93", "dmy", "1993-03-04T00:00"),
        ("24-03-04", "ymd", "2024-03-04T00:00"),
        ("20240304", "mdy", "2024-03-04T00:00"),
        ("2024/3/4 9:05", "dmy", "2024-03-04T09:05"),
        ("4 March 2024 5PM", "dmy", "2024-03-04T17:00"),
        ("Mar 4, 2024, 12:30\u202fAM", "dmy", "2024-03-04T00:30"),
        ("04-MAR-24 10.30.00.250000 PM +01:00", "dmy", "2024-03-04T22:30:00.25+01:00"),
        ("04MAR2024:10:30:00", "dmy", "2024-03-04T10:30"),
        ("2024-03-04 10.30", "dmy", "2024-03-04T10:30"),
        ("2024-03-04 10:30:00 UTC", "dmy", "2024-03-04T10:30Z"),
    ],
)
def test_time_is_read_completely(text: str, order: str, expected: str) -> None:
    assert parse_time(text, order) == datetime.fromisoformat(expected)


@pytest.mark.parametrize(
    "text",
    ["2024-03-04 noon", "2024-03-04 10:00 CET", "2024-03-04+02:00", "4/3/2024 13:00 AM", "202434", "4/3/2024 24:00"],
)
def test_time_with_an_unknown_part_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"unknown time|is not a"):
        parse_time(text, "dmy")


@pytest.mark.parametrize(
    ("texts", "order"),
    [
        (["01/02/2024", "13/02/2024"], "dmy"),
        (["01/02/24", "01/13/24"], "mdy"),
        (["93/01/02"], "ymd"),
        (["1.2.93"], "dmy"),
    ],
)
def test_order_follows_from_all_dates(texts: list[str], order: str) -> None:
    assert detect_date_order(enumerate(texts, 2)) == order


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        (["01/01/2024", "01/02/2024"], "line 3: .* --dates dmy for 2024-02-01, or --dates mdy for 2024-01-02"),
        (["24-03-05"], "line 2: .* --dates dmy for 2005-03-24, or --dates ymd for 2024-03-05"),
        (["13/01/2024", "01/13/2024"], "different orders"),
    ],
)
def test_ambiguous_order_is_refused_with_both_readings(texts: list[str], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        detect_date_order(enumerate(texts, 2))


def test_recent_file_has_its_year_first_only_if_that_is_closer_to_today() -> None:
    year = datetime.now(UTC).year
    assert detect_date_order([(2, f"{date(year, 1, 14):%d/%m/%y}")], is_recent=True) == "dmy"
    with pytest.raises(ValueError, match="--dates ymd"):
        detect_date_order([(2, f"{date(year, 1, 14):%y/%m/%d}")], is_recent=True)
