"""Tests how the account numbers in a chart's file get their codes."""

from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped
from operations.common.chart import ChartLine, ChartOfAccounts, assign_codes, load_chart


def assign(lines: dict[str, ChartLine], *arguments) -> ChartOfAccounts:
    return ChartOfAccounts.from_chart(assign_codes(lines, *arguments))


def test_number_takes_its_own_digits_as_code_unless_another_line_has_that_code():
    lines = dict.fromkeys(("0420", "420", "0500", "200", "411000"), ChartLine()) | {"1600": ChartLine(code=200)}
    chart = assign(lines)
    assert chart.map_codes() == {"420": 420, "0500": 500, "1600": 200, "0420": 65535, "200": 65534, "411000": 65533}
    assert [chart.parse_code(text) for text in ("1600", "200", "500", "77")] == [200, 65534, 500, 77]
    assert assign(chart.list_lines()) == chart


def test_number_keeps_its_code_and_a_new_number_never_takes_over_existing_accounts():
    current = assign({"411000": ChartLine(), "706000": ChartLine(), "1600": ChartLine(code=200)})
    chart = assign(dict.fromkeys(("101000", "706000", "1600"), ChartLine()), current, {65533})
    assert chart.map_codes() == {"101000": 65532, "706000": 65534, "1600": 200}


@pytest.mark.parametrize("text", ["411001", "", "-1", "١٢", "9" * 5000])
def test_unknown_number_is_rejected(text):
    with pytest.raises(ValueError, match="neither an account number"):
        assign({"411000": ChartLine()}).parse_code(text)


def test_file_alone_gives_no_account_a_number_whose_code_it_does_not_state(tmp_path: Path):
    (tmp_path / "chart.toml").write_text('411000 = { name = "Customers" }\n0420 = { parent = 411000 }')
    chart = load_chart(None, tmp_path)
    assert [chart.format_code(code) for code in (420, 65535)] == ["0420", "65535"]


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("411000 = { parent = 41 }", "411000 has the parent 41"),
        ('411000 = { type = "asset" }\n411100 = { type = "income", parent = 411000 }', "411100 has the type income"),
        ("1 = { code = 7 }\n2 = { code = 7 }", "listed twice"),
        ("cash = {}", "must start with a digit"),
    ],
)
def test_error_names_the_account_number(tmp_path: Path, text, problem):
    (tmp_path / "chart.toml").write_text(text)
    with pytest.raises(EngineStopped, match=problem):
        load_chart(None, tmp_path)
