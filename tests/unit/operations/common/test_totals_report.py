"""The lines of a totals report, its CSV export and the chart of accounts."""

import csv
import io
from pathlib import Path

import pytest

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.chart import ChartEntry, ChartOfAccounts, load_chart
from operations.common.totals_report import build_reports, render_totals_csv
from postingengine import AccountTotal, IdBytes, Ledger, Total, Totals
from tests.support.apps.spreadsheet_formulas import TEXTS, formulas_in

CHART = ChartOfAccounts({100: ChartEntry("Cash", "debit"), 190: ChartEntry("Allowance", "credit")})


def make_totals(*accounts: tuple[str, int, int], ledger_code: str = "EUR") -> Totals:
    """Build totals from the name, code and balance of each account."""
    members = [
        AccountTotal(IdBytes(bytes([number]) * 16), name, 1, code, 0, max(0, -balance), max(0, balance))
        for number, (name, code, balance) in enumerate(accounts, 1)
    ]
    return Totals(10**18, {ledger_code: Total.add_up(Ledger(1, ledger_code, 2), members)}, members)


def test_account_tree_subtotal_covers_child_accounts_but_not_the_account_with_its_own_name() -> None:
    totals = make_totals(("A:b", 0, 1), ("A:b:x", 0, 20), ("A:b:y:z", 0, -300), ("A:bc:x", 0, 4000), ("A::x", 0, 5))
    (report,) = build_reports(totals, "level", CHART, "A:")
    lines = [(line.label.name, line.total.debit_balance, line.total.credit_balance) for line in report.lines]
    assert lines == [("A::", 0, 5), ("A:b", 0, 1), ("A:b:", 300, 20), ("A:bc:", 0, 4000)]
    assert report.summary.balance == 3726


def test_totals_report_shows_balances_on_their_normal_side_and_mixed_types_on_the_net_side() -> None:
    totals = make_totals(("Assets:Bank", 100, -900), ("Assets:Doubtful", 190, 50), ("Overdrawn", 100, 7), ("", 1, -3))
    (report,) = build_reports(totals, "level", CHART)
    lines = [(line.label.name, line.balance, line.side) for line in report.lines]
    assert lines == [("Assets:", 850, "debit"), ("Overdrawn", -7, "debit"), ("", -3, "credit")]


@pytest.mark.parametrize("text", TEXTS)
def test_totals_csv_escapes_names_against_spreadsheet_formula_injection(text: str) -> None:
    totals, chart = make_totals((text, 1, 5), ledger_code=text), ChartOfAccounts({1: ChartEntry(text)})
    for grouping in ("code", "level", "account"):
        export = render_totals_csv(build_reports(totals, grouping, chart), grouping, 0, totals.at, "booked")
        assert formulas_in(export) == []


def test_csv_amounts_are_exact_numbers() -> None:
    totals = make_totals(("a", 1, -(10**30) - 1))
    export = render_totals_csv(build_reports(totals, "ledger", CHART), "ledger", 0, totals.at, "booked")
    (row,) = csv.DictReader(io.StringIO(export))
    assert row["balance"] == f"-{10**28}.01"


def test_missing_chart_of_accounts_is_an_error_only_if_its_file_was_given_explicitly(tmp_path: Path) -> None:
    assert load_chart(None, tmp_path).look_up(100) == ChartEntry("", "credit")
    with pytest.raises(EngineStopped, match="cannot read"):
        load_chart(tmp_path / "other.toml", tmp_path)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b'100 = { normal = "left" }', "code 100"),
        (b'100 = { side = "debit" }', "unknown field `side`"),
        (b'100 = "Cash"', "code 100"),
        (b"A100 = {}", "must start with a digit"),
        (b"1 = { code = 65536 }", "code 1"),
        (b"100 = {}\n100 = {}", "line 2"),
        (b"\xff", "decode"),
    ],
)
def test_invalid_chart_of_accounts_file_is_rejected_with_the_reason(
    content: bytes, problem: str, tmp_path: Path
) -> None:
    (tmp_path / "chart.toml").write_bytes(content + b"\n")
    with pytest.raises(EngineStopped, match=problem) as error:
        load_chart(None, tmp_path)
    assert error.value.code == ExitCode.CONFIG_INVALID
