"""Every command that reads a file refuses a well-known format that it does not read by the name of the format."""

import re
from pathlib import Path

import pytest

from apps.beancount.source import read_source
from apps.jobs.payroll import Payroll, read_payroll
from apps.jobs.runs.payroll import read_payroll_file
from apps.matching.reader import ReadOptions, read_file
from engine.exit_codes import EngineStopped
from operations.common.values import parse_id
from operations.files.amounts import AccountCurrency
from operations.files.errors import MatchingError

EUR = AccountCurrency("EUR", 2)
ISO_20022 = '<?xml version="1.0"?>\n<Document xmlns="urn:iso:std:iso:20022:tech:xsd:{}.001.08"><A/></Document>'
UNSUPPORTED = [
    ("OFX", "OFXHEADER:100\nDATA:OFXSGML\n\n<OFX><NAME>Café</OFX>\n"),
    ("OFX", '<?xml version="1.0"?>\n<?OFX OFXHEADER="200"?>\n<OFX></OFX>'),
    ("pain.001", ISO_20022.format("pain.001")),
    ("pain.001", "<p:Document><p:CstmrCdtTrfInitn/></p:Document>"),
    ("pain.008", ISO_20022.format("pain.008")),
    ("camt.054", ISO_20022.format("camt.054")),
    ("NACHA", "101 123456780 9876543212601050800A094101" + "BANK".ljust(54) + "\n"),
    ("QIF", "!Type:Bank\nD01/05/2026\nT-5.00\n^\n"),
    ("MT103", "{1:F01BANKDEFFAXXX0000000000}{2:I103BANKGB22XXXXN}{4:\n:20:A\n:23B:CRED\n-}"),
    ("MT101", ":20:A\n:28D:1/1\n:30:260105\n"),
    ("EDIFACT", "UNB+UNOC:3+A+B+260105:0800+1'\n"),
    ("JSON", '[{"account": 7, "amount": "1.00"}]\n'),
]


def payroll_in(path: Path) -> Payroll:
    return read_payroll_file(path, None, lambda text: read_payroll(text, EUR, parse_id))


@pytest.mark.parametrize(("file_name", "encoding"), [("a.txt", "cp1252"), ("a.csv", "utf-8-sig"), ("a.xml", "utf-8")])
@pytest.mark.parametrize(("name", "text"), UNSUPPORTED, ids=[name for name, _ in UNSUPPORTED])
def test_reconciliation_and_payroll_errors_name_an_unsupported_file_format(
    tmp_path: Path, name: str, text: str, file_name: str, encoding: str
) -> None:
    path = tmp_path / file_name
    path.write_text(text, encoding)
    with pytest.raises(MatchingError, match=f"the file is {re.escape(name)}, "):
        read_file(path, EUR, ReadOptions())
    with pytest.raises(MatchingError, match=f"the file is {re.escape(name)}, a format.*nothing was posted"):
        payroll_in(path)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("camt.053", ISO_20022.format("camt.053")),
        ("MT940", ":20:A\n:25:1\n:60F:C260105EUR1,00\n"),
        ("BAI2", "01,A,B,260105,0800,1,,,2/\n02,B,A,1,260105,,EUR,2/\n"),
    ],
)
def test_bank_statement_formats_are_rejected_by_payroll_but_recognized_by_reconciliation(
    tmp_path: Path, name: str, text: str
) -> None:
    path = tmp_path / "file"
    path.write_text(text)
    with pytest.raises(MatchingError, match=f"the file is {name}, a format"):
        payroll_in(path)
    with pytest.raises(MatchingError) as incomplete:
        read_file(path, EUR, ReadOptions())
    assert "does not read" not in str(incomplete.value)


def test_valid_payroll_csv_is_accepted_even_if_its_title_resembles_another_format(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("!Type:Salaries\naccount,amount\n7,1.00\n")
    assert payroll_in(tmp_path / "file").amounts == [100]


@pytest.mark.long
@pytest.mark.parametrize("name", ["OFX", "NACHA", "QIF"])
def test_beancount_import_error_names_an_unsupported_file_format(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").write_text(dict(UNSUPPORTED)[name])
    with pytest.raises(EngineStopped, match=f"the file is {name}, a format"):
        read_source(tmp_path / "file")
