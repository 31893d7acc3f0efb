"""Tests that a payroll file is parsed as spreadsheets save it, or rejected entirely with a line number and a reason."""

from datetime import date
from pathlib import Path

import pytest
from click.testing import CliRunner

from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.transfers import Job
from cli.main import posting_engine
from engine.core.formats.records import AMOUNT, ID
from engine.exit_codes import ExitCode
from operations.common.values import format_amount, id_of_name, parse_id
from operations.files.amounts import AccountCurrency
from operations.files.errors import MatchingError
from operations.files.spreadsheet import escape_cell
from postingengine.common.ids import id_of_name as named
from postingengine.common.texts import with_texts
from tests.support.apps.statement_files import EURO


def read(text: str, decimal: str | None = None, told: str = "") -> Payroll:
    return read_payroll(text, EURO, parse_id, decimal, told)


@pytest.mark.parametrize(
    ("text", "amounts"),
    [
        ("account,amount\nname:a,12.5\nname:b,7\n", [1250, 700]),
        ("Account;Amount\r\nname:a;1.234,50\r\nname:b;99,00", [123450, 9900]),
        ("sep=;\nAMOUNT;IBAN;account\n1234,50 €;x;name:a\n;;\n7;;name:b\n\n", [123450, 700]),
        ("account\tamount\nname:a\t1'234.50\nname:b\t0.01\n", [123450, 1]),
        (
            "Konto;Betrag (€);Währung;Name\nname:a;1.234,50;Euro;\nname:b;2.000,–;€;\n;3.234,50;;Summe\n",
            [123450, 200000],
        ),
        ("Account No.;Net Pay (EUR);Gross\nname:a;1'234.50;2000\nname:b;12.-;20\nTotal:;1246.50;\n", [123450, 1200]),
        (
            "account;amount;Valuta;Betrag\nname:a;5;01.04.2026;9\naccount;amount;Valuta\nname:b;6;01.04.2026\n",
            [500, 600],
        ),
        ('account,amount\n="name:a","1,23,456.50"\n\ufeffname:b\u200b,\u202a7\u202c\n', [12345650, 700]),
        ("account,amount（ＥＵＲ）,currency\nname:a,１２．５０,ＥＵＲ\nname:b,７,\n", [1250, 700]),
        ("account,amount,reference\nname:a,100,9\nname:b,200,10\n", [10000, 20000]),
        ("account,amount,reference\nname:a,100,101\nname:b,200,102\n", [10000, 20000]),
        ("account,amount\nname:a,100.55\nname:b,23", [10055, 2300]),
        ("account,amount (cents)\nname:a,5\nname:b,1250\n", [5, 1250]),
        ("compte;montant\nname:a;5\nname:b;6\nTotal général :;11\n", [500, 600]),
        ("account,amount,tax\nname:a,900,120.50\nname:b,950.25,130.10\n", [90000, 95025]),
        ('account,amount,description\nname:a,"1,234.50","two\nlines, it seems"\nname:b,1.00,\n', None),
    ],
)
def test_payroll_reader_parses_amounts_in_locale_specific_spreadsheet_formats(
    text: str, amounts: list[int] | None
) -> None:
    if amounts is None:
        with pytest.raises(MatchingError, match="line 3: description has the control character"):
            read(text)
        return
    found = read(text)
    assert found.amounts == amounts
    assert [one.tobytes() for one in found.accounts] == [named("a").bytes, named("b").bytes]


def test_payee_named_total_is_not_mistaken_for_a_total_row() -> None:
    assert read("who,account,amount\nShell,7,5\nEsso,8,6\nTotal,9,7\n").amounts == [500, 600, 700]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "no header with the column 'account'"),
        ("name:a,5\n", "no header with the column 'account'"),
        ("account,amount\n", "no lines below its header"),
        ("account,amount,amount\nname:a,1,2\n", "two columns 'amount'"),
        ("account,amount\nname:a,5\n,6\n", "line 3 has no account"),
        ("account,amount\nname:a,5\nname:b\n", "line 3 has no amount"),
        ("account,amount\nname:a,5\nTotal,5\nname:b,5\n", "line 3, account: 'Total' is not an id"),
        ("account,amount\nname:a,5\nTotal,5.10\n", "line 3 has the total 5.10, but the lines above it add up to 5.00"),
        ("description,account,amount\nx,name:a,100\ny,name:b,50\nTotal,2,150\n", "line 4 may be the sum of others"),
        ("description,account,amount\nx,name:a,100\ny,name:b,50\nTotal,2,170\n", "line 4 may be the sum of others"),
        ("who,account,amount\nTotal pay,15,150\nx,7,100\ny,8,50\n", "line 2 may be the sum of others"),
        ("who,account,amount\nx,7,100\ny,8,50\nSubtotal,2,150\nz,9,1\n", "line 4 may be the sum of others"),
        ("account,amount\nname:a,100\nname:b,50\n2,150\n", "line 4 may be the sum of others"),
        ("account,amount\nname:a,5\n,5\n", "line 3 has no account: if it is the sum of the others, write Total"),
        ("account,amount,reference\nname:a,1234,50\nname:b,2000,00\n", "line 2: 1234,50 could be one amount"),
        ("account,amount,reference\nname:a,1.234,50\n", "line 2: 1.234,50 could be one amount"),
        ("account,amount,description\nname:a,1,500\nname:b,1,234.50\n", "line 3: 1,234.50 could be one amount"),
        ("account,amount,reference,x\nname:a,9.50,7,\nname:b,1,500,8,\n", "line 3: 1,500 could be one amount"),
        ("account,Amount (USD)\nname:a,5\n", "the column 'Amount .USD.' is in USD, but the accounts are in EUR"),
        ("account,amount in £\nname:a,5\n", "is in £, but the accounts are in EUR"),
        ("account,salary\nname:a,5\n", "no header with the column 'amount'"),
        ("Konto;Betrag;Auszahlungsbetrag\nname:a;5;4\n", "two columns 'amount', Betrag and Auszahlungsbetrag"),
        ("account,amount,Currency Code\nname:a,5,US Dollar\n", "line 2 is in US Dollar, but the account is in EUR"),
        ("account,amount,Měna\nname:a,5,EUR\nname:b,5,CZK\n", "line 3 is in CZK, but the account is in EUR"),
        pytest.param(f"account,amount\nname:a,1{' ' * 100_000}x\n", "is not an amount", id="blanks"),
        ("Account,Amount,Net pay (EUR)\nname:a,30,21\n", "the file has the columns Amount and Net pay"),
        ("account,amount,status\nname:a,5,ok\nname:b,6,On hold\n", "line 3 has 'On hold' under 'status'"),
        ("account,amount,comment\nname:a,5,\nname:b,6,Do not pay\n", "line 3 has 'Do not pay' under 'comment'"),
        pytest.param(
            "account,amount,comment\n" + "".join(f"name:{n},5,Bonus {n}\n" for n in range(5000)) + "name:b,6,on hold\n",
            "line 5002 has 'on hold' under 'comment'",
            id="note-after-many-others",
        ),
        ("account,amount,S/H\nname:a,5,H\nname:b,6,S\n", "line 3 has 'S' under 'S/H'"),
        ("account,amount\nname:a,100.00\nname:b,23", "may be truncated in line 3"),
        ("account,amount\nname:a,5\nname:b,-5\n", "line 3: the amount -5 is not above zero"),
        ("account,amount\nname:a,5\nname:b,0.00\n", "line 3: the amount 0.00 is not above zero"),
        ("account,amount\nname:a,5\nname:b,5.0015\n", "line 3, amount: .*2 decimal places"),
        ("account,amount\nname:a,5\nname:b,.-\n", "line 3, amount: '.-' is not an amount"),
        ("account,amount\nname:a,5\nname:b,12.00-\n", "line 3: the amount 12.00- is not above zero"),
        ("account,amount\nname:a,5\nname:b,five\n", "line 3, amount: 'five' is not an amount"),
        ("account,amount\nname:a,1.234,50\n", "line 2 has more cells"),
        ("account;amount\nname:a;1.50\nname:b;1,50\n", "use different number formats"),
        ("account;amount\nname:a;1.234\nname:b;2\n", "line 2: '1.234' could have .*--decimal"),
        (
            "account;amount\nname:a;300,5\nname:b;1,250\n",
            "line 3: '1,250' could have decimals or thousands separators: write it",
        ),
        ("account,amount,currency\nname:a,5,EUR\nname:b,5,USD\n", "line 3 is in USD, but the account is in EUR"),
        ("Konto;x\naccount;amount;Währung\nname:a;5;usd\n", "line 3 is in usd, but the account is in EUR"),
        ("account,amount\nname:a,$5\n", "line 2, amount: '.5' is in ., but the account is in EUR"),
        ("account,amount\nname:a,5 USD\n", "line 2, amount: '5 USD' is in USD, but the account is in EUR"),
        ("account,amount,reference\nname:a,5,S\nname:b,5,S\nname:a,5.00,S\n", "line 4 repeats line 2; .* --repeated"),
        ("account,amount,reference\nname:a,5,S 3\nname:a,5,s  3\n", "line 3 repeats line 2"),
        ("Salaries in USD\naccount,amount\nname:a,5\n", "the file's heading says USD, but the accounts are in EUR"),
        ("account,amount,paid in\nname:a,5,usd\n", "line 2 is in usd"),
        ('account,amount\nname:a,5\n"name:b,6\n', "line 3: unexpected end of data"),
        (f"account,amount,reference\nname:a,5,{'x' * 65}\n", "line 2: reference has 65 bytes"),
        ("account,amount,reference\nname:a,5,8.81566E+15\n", "line 2: .* shortened the reference to 8.81566E.15"),
    ],
)
def test_unparsable_content_rejects_the_entire_payroll_file(text: str, why: str) -> None:
    with pytest.raises(MatchingError, match=why):
        read(text)


def test_payroll_file_may_contain_duplicate_lines_only_if_explicitly_allowed() -> None:
    text = "account,amount,reference\nname:a,5,S\nname:a,5,S\n"
    assert read_payroll(text, EURO, parse_id, repeated=True).amounts == [500, 500]
    assert read("account,amount,reference\nname:a,5,S\nname:a,5,T\nname:a,6,S\n").amounts == [500, 500, 600]


def test_line_lookup_and_duplicate_detection_work_across_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("operations.files.compressed_list.LINES_PER_CHUNK", 2)
    text = "account,amount\n" + "".join(f"name:{one},{one}\n" for one in range(1, 7))
    found = read(f"{text}Total,21\n")
    assert [found.describe_line(place)["account"] for place in (5, 0, 3, 1)] == ["name:6", "name:1", "name:4", "name:2"]
    with pytest.raises(MatchingError, match="line 8 repeats line 3"):
        read(f"{text}name:2,2\n")


def test_title_line_is_skipped_and_ignored_columns_are_reported() -> None:
    found = read("Salaries of December\n\nAccount,Amount,Currency,Dept\nname:a,5 EUR,EUR,Sales\n")
    assert (found.amounts, found.lines[0].number, found.ignored_titles) == ([500], 4, ["dept"])


def test_german_description_header_requires_german_account_and_amount_headers() -> None:
    assert read("Konto;Betrag;Verwendungszweck\nname:a;5;Lohn\n").describe_line(0)["description"] == "Lohn"
    assert read("account;amount;Verwendungszweck\nname:a;5;Lohn\n").ignored_titles == ["verwendungszweck"]


def test_decimal_separator_option_resolves_an_ambiguous_amount() -> None:
    assert read("account;amount\nname:a;1.234\n", decimal=",").amounts == [123400]


@pytest.mark.parametrize("amount", ["0,123", ",500", "1234,567"])
def test_decimal_comma_is_not_misread_as_a_thousands_separator(amount: str) -> None:
    with pytest.raises(MatchingError, match="is not an amount with the decimal separator"):
        read(f"account;amount\nname:a;{amount}\n", decimal=".")


def test_payroll_line_keeps_its_reference_and_description_or_uses_the_default_description() -> None:
    found = read("account,amount,reference,description\nname:a,5,R1,\nname:b,5,,Bonus\n", told="December")
    assert [one.tobytes() for one in found.references] == [
        with_texts("R1", "December")[0],
        with_texts(bytes(16), "Bonus")[0],
    ]
    assert set(found.texts) == {one.tobytes() for one in found.references}


@pytest.mark.parametrize("text", ["=1+1", "-5 % for Ann", "@home", "'s-Hertogenbosch", "  plain"])
def test_spreadsheet_escaped_description_is_unescaped_on_read(text: str) -> None:
    found = read(f"account,amount,description\nname:a,5,{escape_cell(text)}\n")
    assert found.describe_line(0)["description"] == text.strip()


def test_resubmitted_payroll_line_is_identified_by_its_refused_transfer_id() -> None:
    job, payer = Job("payroll", date(2026, 12, 25), 1), id_of_name("employer")
    found = read("account,amount,transfer\nname:a,5,77\nname:b,6.5,78\n")
    rows = found.build_rows(job, payer, 0)
    assert [one.tobytes() for one in rows[:, ID : ID + 2]] == [(77).to_bytes(16, "big"), (78).to_bytes(16, "big")]
    assert rows[:, AMOUNT].tolist() == [500, 650]
    with pytest.raises(MatchingError, match="line 3 has no transfer"):
        read("account,amount,transfer\nname:a,5,77\nname:b,5,\n")
    with pytest.raises(MatchingError, match="the same refused transfer twice"):
        read("account,amount,transfer\nname:a,5,77\nname:b,5,77\n")


@pytest.mark.parametrize("scale", [0, 2, 3, 8])
@pytest.mark.parametrize("decimal", [".", ",", None])
def test_exported_unpaid_amounts_parse_back_with_the_same_options(scale: int, decimal: str | None) -> None:
    units = [250 * 10**scale, 7 * 10**scale + (scale > 0)]
    sign = decimal or "."
    told = "account;amount\n" + "".join(f"name:a;{format_amount(one, scale).replace('.', sign)}\n" for one in units)
    found = read_payroll(told, AccountCurrency("EUR", scale), parse_id, decimal or sign)
    assert found.amounts == units
    for one in units:  # alone: no other line says what its decimals are
        again = f"account;amount\nname:a;{found.format_amount(format_amount(one, scale))}\n"
        assert read_payroll(again, AccountCurrency("EUR", scale), parse_id, decimal).amounts == [one]


def test_payroll_file_over_the_line_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("apps.jobs.payroll.LINES_MAX", 3)
    with pytest.raises(MatchingError, match="more than 3 lines"):
        read("account,amount\n" + "name:a,5\n" * 3)


@pytest.mark.parametrize("day", ["1969-12-31", "2262-06-01", "25.12.2026"])
def test_out_of_range_payroll_day_is_a_usage_error(day: str, tmp_path: Path) -> None:
    (tmp_path / "pay.csv").write_text("account,amount\nname:a,5\n")
    asked = ["job", "run", "payroll", str(tmp_path / "pay.csv"), "--from", "name:employer", "--day", day]
    done = CliRunner().invoke(posting_engine, asked)
    assert (done.exit_code, day in done.output) == (ExitCode.USAGE, True)
