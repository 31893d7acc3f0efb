"""Tests that the checks of a bank's CSV file do not depend on its titles, and that skipped checks are reported."""

from collections.abc import Callable
from pathlib import Path

import pytest

from apps.matching.reader import ReadOptions
from apps.matching.session.session import MatchingSession
from apps.matching.settlement import read_mapping
from tests.support.apps.matching_session import client, saved, session, statement

__all__ = ["client", "session"]
AMOUNTS = ("300.00", "-200.00", "-50.00", "40.00")
Import = Callable[..., str]


@pytest.fixture
def import_columns(session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Import:
    """Return a function that imports `AMOUNTS` with further columns, and returns the error or the notes."""

    def import_file(titles: str, *cells: str, mapping: str = "", order: int = 1) -> str:
        rows = [f"2027-01-{13 + index % 4};{cell};t{index};{AMOUNTS[index % 4]}\n" for index, cell in enumerate(cells)]
        toml = saved(tmp_path, "bank.toml", f'[columns]\ndate="Date"\nnet="Amount"\ntext="Text"\n{mapping}')
        session._read_options = ReadOptions(mapping=read_mapping(toml))
        errors = session.import_files([saved(tmp_path, "file", f"Date;{titles};Text;Amount\n{''.join(rows[::order])}")])
        return "".join(map(str, errors.values())) or "".join(capsys.readouterr())

    return import_file


@pytest.mark.parametrize(
    ("titles", "cells", "currency"),
    [
        ("Monn.", ["CHF"], "CHF"),
        ("", ["myr", "myr"], "myr"),
        ("A;B", ["CHF;", ";CHF"], "CHF"),
        ("Měna", ["Kč"], "Kč"),
        ("X;X", ["£;a"], "£"),
        ("Orig.;Whg", ["EUR;CHF"] * 2, "CHF"),
        ("Whg", ["EUR"] * 50 + ["CHF"], "CHF"),
    ],
)
def test_foreign_currency_is_refused_under_any_title(
    import_columns: Import, session: MatchingSession, titles: str, cells: list[str], currency: str
) -> None:
    assert f"is in {currency}, but the account is in EUR" in import_columns(titles, *cells)
    assert not session.lines


@pytest.mark.parametrize(
    ("titles", "cells", "mapping", "note"),
    [
        ("Orig.;Whg", ["USD;EUR", "EUR;EUR"], "", "failed payments"),
        ("Orig.", ["USD", "", ""], "", "the currency ('orig.' gives USD only in some rows)"),
        ("Orig.", ["USD", "USD"], 'currency="EUR"', "the currency (set by the mapping)"),
        ("Type", ["POS", "ATM"], "", "the currency (no column found)"),
    ],
)
def test_original_currencies_and_other_codes_do_not_refuse_a_file(
    import_columns: Import, titles: str, cells: list[str], mapping: str, note: str
) -> None:
    output = import_columns(titles, *cells, mapping=mapping)
    assert f"{len(cells)} new lines" in output and f"not checked: {note}" in output


@pytest.mark.parametrize(("titles", "order"), [("No;Zůstatek", 1), (";", -1), ("Balance;Booked", 1)])
def test_gap_is_found_under_any_title(
    import_columns: Import, session: MatchingSession, titles: str, order: int
) -> None:
    output = import_columns(titles, "1;2'000.00", "2;1'800.00", "3;1'250.00", "4;1'290.00", order=order)
    assert [gap.amount for gap in session.find_balance_gaps()] == [-500_00]
    assert "missing rows" not in output


def test_other_numbers_are_no_running_balance(import_columns: Import, session: MatchingSession) -> None:
    assert "missing rows (no usable running balance)" in import_columns("No;Copy", "101;300.00", "102;-200.00")
    assert session.find_balance_gaps() == []


def test_failed_payment_is_refused_under_any_title(import_columns: Import) -> None:
    assert "line 52 has 'Declined' under 'Result'" in import_columns("Result", *["Completed"] * 50, "Declined")


def test_only_checks_without_data_are_reported_as_skipped(import_columns: Import) -> None:
    output = import_columns("A;B;C;D", "€;300.00;Booked;NL1", "€;100.00;Booked;NL1", mapping='account="D"')
    assert "2 new lines" in output and "not checked" not in output


def test_bank_statement_reports_a_skipped_check_only_without_balances(
    session: MatchingSession, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert not session.import_files([saved(tmp_path, "mt940", statement(1, 2, 0, 5))])
    assert "not checked" not in "".join(capsys.readouterr())
    bai2 = "01,B,U,270103,0800,1,,,2/\n02,U,B,1,270103,,EUR,2/\n03,NL1,EUR/\n16,195,7,Z,R,,W/\n"
    bai2 += "49,7,3/\n98,7,1,5/\n99,7,1,7/\n"
    assert not session.import_files([saved(tmp_path, "bai2", bai2)])
    assert "not checked: the sum of the lines (no opening or closing balance)" in "".join(capsys.readouterr())
