"""Tests that the import, bank statements and payrolls read the same awkward files in the same way."""

from pathlib import Path

import pytest

from apps.jobs.payroll import read_payroll
from apps.matching.settlement import FormatHints, read_mapping, read_settlement
from operations.common.values import parse_id
from operations.files.csv_tables import CsvDialect
from operations.files.errors import MatchingError
from operations.history_import.mapping import FileKind, read_layouts
from operations.history_import.tables import FileFormats, LineTally, Table
from tests.support.apps.statement_files import EURO

HEADER = "id\tdate\taccount\tcounterparty\tamount\tdescription\n"


def build_rows(*descriptions: str, date: str = "14-MAR-24") -> str:
    return "".join(f"{n}\t{date}\tname:a{n}\tbank\t{n}.50\t{text}\n" for n, text in enumerate(descriptions, 1))


def read_history(folder: Path, text: str, dialect: CsvDialect) -> list[str]:
    (folder / "file").write_bytes(text.encode())
    table = Table(folder / "file", read_layouts(None)[FileKind.TRANSFERS], FileFormats(dialect=dialect))
    return [cell for chunk in table.read_chunks(pytest.fail, LineTally()) for cell in chunk.read("description")]


def read_statement(folder: Path, text: str, dialect: CsvDialect, rules: str = "") -> list[str]:
    (folder / "map").write_text(
        f'{rules}\n[columns]\ndate = "date"\nnet = "amount"\ntext = "description"\naccount = ""'
    )
    (statement,) = read_settlement(text, [read_mapping(folder / "map")], EURO, FormatHints(dialect=dialect))
    return [line.text for line in statement.lines]


def read_payments(_: Path, text: str, dialect: CsvDialect) -> list[str]:
    return [line.cells.get("description", "") for line in read_payroll(text, EURO, parse_id, dialect=dialect).lines]


ALL_READERS = pytest.mark.parametrize("read", [read_history, read_statement, read_payments])


@ALL_READERS
@pytest.mark.parametrize("date", ["14-MAR-24", "2024-03-14", "Mar 14, 2024", "14. 3. 2024"])
@pytest.mark.parametrize("texts", [('"Best', "Order", 'TV 55"'), ("Order", '"Best', 'TV 55"')])
def test_stray_quotes_are_refused_until_an_option_decides(tmp_path: Path, read, date: str, texts) -> None:
    text = HEADER + build_rows(*texts, date=date)
    with pytest.raises(MatchingError, match=r"line 4 ends a quoted cell .* one row or \d rows.*--quotes text"):
        read(tmp_path, text, CsvDialect())
    assert read(tmp_path, text, CsvDialect("text")) == list(texts)


@ALL_READERS
@pytest.mark.parametrize("hidden_row", [build_rows('TV 55"', date="\\N"), 'x2\t\tname:a2\tbank\t\tTV 55"\n'])
def test_stray_quotes_are_refused_although_the_hidden_row_has_no_date(tmp_path: Path, read, hidden_row: str) -> None:
    text = HEADER + build_rows('"Best') + hidden_row
    with pytest.raises(MatchingError, match="line 3 ends a quoted cell"):
        read(tmp_path, text, CsvDialect())


@pytest.mark.parametrize("read", [read_history, read_statement])
def test_quoted_cell_may_span_lines(tmp_path: Path, read) -> None:
    assert len(read(tmp_path, HEADER + build_rows('"Flat 2\nMain St\t5"', "Order"), CsvDialect())) == 2
    assert len(read(tmp_path, HEADER + build_rows('"Best', 'TV 55"'), CsvDialect("csv"))) == 1


@ALL_READERS
@pytest.mark.parametrize(
    ("text", "message"),
    [
        (build_rows("a") + HEADER + build_rows("b"), "line 1 could be a heading or a row"),
        (HEADER + build_rows("a") + "date\tid\tamount\taccount\n", "line 3 is a second header with other columns"),
        (HEADER + build_rows('"Best" of all'), "line 2: .*--quotes text"),
    ],
)
def test_file_that_would_lose_rows_is_refused(tmp_path: Path, read, text: str, message: str) -> None:
    with pytest.raises(MatchingError, match=message):
        read(tmp_path, text, CsvDialect())


@ALL_READERS
def test_heading_with_a_form_feed_hides_no_row(tmp_path: Path, read) -> None:
    assert read(tmp_path, "Export\fPage 1\n" + HEADER + build_rows("a", ' "b"'), CsvDialect()) == ["a", "b"]


@ALL_READERS
def test_null_markers_are_empty_cells(tmp_path: Path, read) -> None:
    text = HEADER + build_rows("\\N", "NULL", "None")
    assert read(tmp_path, text, CsvDialect(nulls=("NULL",))) == ["", "", "None"]
    assert read(tmp_path, text, CsvDialect(nulls=("",))) == ["", "NULL", "None"]


@pytest.mark.parametrize("read", [read_history, read_payments])
def test_word_for_null_never_becomes_a_permanent_text_by_default(tmp_path: Path, read) -> None:
    with pytest.raises(MatchingError, match=r"line 3: 'NULL' under 'description' could mean .* --null 'NULL'"):
        read(tmp_path, HEADER + build_rows("a", "NULL"), CsvDialect())


def test_joined_statements_are_refused_because_they_may_overlap(tmp_path: Path) -> None:
    with pytest.raises(MatchingError, match="line 3 is a second header:"):
        read_statement(tmp_path, (HEADER + build_rows("a")) * 2, CsvDialect())


def with_column(title: str, *cells: str) -> str:
    return f"{HEADER[:-1]}\t{title}\n" + build_rows(*(f"text {n}\t{cell}" for n, cell in enumerate(cells)))


@pytest.mark.parametrize(("title", "cells"), [("is_deleted", ("f", "t")), ("voided_at", ("", "2024-03-16"))])
def test_statement_and_payroll_stop_at_a_deleted_row(tmp_path: Path, title: str, cells) -> None:
    text = with_column(title, *cells)
    for read in (read_statement, read_payments):
        with pytest.raises(MatchingError, match=f"line 3 has .* under '{title}'") as raised:
            read(tmp_path, text, CsvDialect())
        assert f"skip.{title} = true" in "".join(raised.value.details)
    assert read_statement(tmp_path, text, CsvDialect(), f"skip.{title} = true") == ["text 0"]
    assert len(read_statement(tmp_path, text, CsvDialect(), f"skip.{title} = []")) == 2
    assert len(read_payroll(text, EURO, parse_id, unchecked_titles=[title.upper()]).lines) == 2


@pytest.mark.parametrize("read", [read_statement, read_payments])
@pytest.mark.parametrize("cells", [("credit", "debit", "fee"), ("+", "-")])
def test_statement_and_payroll_stop_at_an_ignored_side(tmp_path: Path, read, cells) -> None:
    with pytest.raises(MatchingError, match=r"line 3 has .* under 'kind'"):
        read(tmp_path, with_column("kind", *cells), CsvDialect())


def test_statement_and_payroll_stop_at_a_total_with_a_date_and_an_account(tmp_path: Path) -> None:
    other_amount = HEADER + build_rows("a", "b", "Total")
    text = other_amount.replace("3.50", "4.00")
    for read, advice in ((read_statement, "check_totals = false"), (read_payments, "--unchecked-column")):
        assert len(read(tmp_path, other_amount, CsvDialect())) == 3
        with pytest.raises(MatchingError, match=f"line 4 .*{advice}"):
            read(tmp_path, text, CsvDialect())
    assert read_statement(tmp_path, text, CsvDialect(), 'skip.description = ["Total"]') == ["a", "b"]
    assert len(read_statement(tmp_path, text, CsvDialect(), "check_totals = false")) == 3
    assert len(read_payroll(text, EURO, parse_id, unchecked_titles=["description"]).lines) == 3


def read_amounts(folder: Path, text: str, fields: str) -> list[int]:
    (folder / "map").write_text(f"[columns]\n{fields}")
    (statement,) = read_settlement(text, [read_mapping(folder / "map")], EURO, FormatHints())
    return [line.amount for line in statement.lines]


@pytest.mark.parametrize(
    "text", ["14.12.2026;Rent;-4,50\n15.12.2026;Sale;3,00\n", "2026-12-14,Rent,-4.50\n2026-12-15,Sale,3\n"]
)
def test_columns_of_a_file_without_a_header_have_numbers(tmp_path: Path, text: str) -> None:
    assert read_amounts(tmp_path, text, 'date = "column 1"\ntext = "column 2"\nnet = "column 3"') == [-450, 300]
    with pytest.raises(MatchingError, match="has no header") as raised:
        read_amounts(tmp_path, text, 'date = "Date"\nnet = "Amount"')
    assert 'date = "column 1"' in raised.value.details


@pytest.mark.parametrize("read", [read_history, read_statement])
@pytest.mark.parametrize(
    "footer", ["This file needs no signature.", "\t\t\t\t\t\nMade by a computer\t\t\t\t\t\n\nThanks\n"]
)
def test_footer_is_left_out_only_below_the_last_row(tmp_path: Path, read, footer: str) -> None:
    assert read(tmp_path, HEADER + build_rows("a", "b") + footer, CsvDialect()) == ["a", "b"]
    with pytest.raises(MatchingError, match="line 3"):
        read_amounts(tmp_path, "d,a\n2026-12-14,1.00\nNot booked so far,\n2026-12-15,2.00\n", 'date = "d"\nnet = "a"')


@ALL_READERS
def test_blanks_after_a_closing_quote_are_ignored(tmp_path: Path, read) -> None:
    text = (HEADER + build_rows('"a ""b"" , c"<', '"d" ')).replace("\t", ",").replace("<", "\t")
    assert read(tmp_path, text, CsvDialect()) == ['a "b" , c', "d"]


def test_credits_that_are_all_negative_are_money_in(tmp_path: Path) -> None:
    fields, text = 'date = "d"\ndebit = "out"\ncredit = "in"\n', "d,out,in\n2026-12-14,45.10,\n2026-12-15,,-3.00\n"
    assert read_amounts(tmp_path, f"{text}2026-12-16,,-2.00\n", fields) == [-4510, 300, 200]
    assert read_amounts(tmp_path, f"{text}2026-12-16,,2.00\n", fields) == [-4510, -300, 200]
    with pytest.raises(MatchingError, match="line 3 has the only amount") as raised:
        read_amounts(tmp_path, text, fields)
    assert [read_amounts(tmp_path, text, fields + line)[1] for line in raised.value.details] == [300, -300]
