"""Tests that the files which 0.3.0 read correctly give the same result with their old mappings."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from operations.files.errors import MatchingError
from tests.release.input_files import Record, compute_result, load_records


def name_encoding(record: Record) -> Record:
    """Apply the upgrade step for files in UTF-16, and for XML that declares another encoding than it has."""

    def transcode(text: str) -> str:
        encoding = "utf-16" if text.startswith("\xff\xfe") else "utf-8-sig" if text.startswith("\xef\xbb") else ""
        return text.encode("latin-1").decode(encoding).encode(target).decode("latin-1") if encoding else text

    if record["reader"] == "import":
        target = record["formats"][0] or "utf-8-sig"
        files = {
            kind: texts if kind == "mapping" else [*map(transcode, texts)] for kind, texts in record["files"].items()
        }
        return record | {"files": files}
    if record["file"].startswith("\xff\xfe"):
        return record | {"encoding": "utf-16"}
    return record | {"encoding": "utf-8"} if 'encoding="utf-16"' in record["file"] else record


RECORDS = list(map(name_encoding, load_records()))
UNDECIDED_FILES = {
    "Day;Sum;State\n04.01.2027;7,00;Storno\n04.01.2027;5,00;FAILED": "'Storno' under 'State'",
    "Day;Sum;Currency\n04.01.2027;5,00;EUR\n04.01.2027;6,00;USD": "line 3 is in USD",
    "Day;Sum;Ccy\n04.01.2027;5,00;usd": "line 2 is in usd",
    "Day;Sum;;Text\n04.01.2027;5,00;USD;x": "line 2 is in USD",
}
"""The files in which 0.3.0 booked a cancelled row or dollars as euros, with the errors that they get now."""
NOTED_PAYROLLS = (
    "account,amount,category,payment_method,",
    "account,amount,Department,Pay method,",
    "account,amount,source,labels,",
    "account,amount,blurb",
)
"""The headers of payrolls with notes or tags, which now need a decision."""
PAIRED_ENTRIES = "random_entries_keep_all_balances_and_match_the_reference_model"
"""The source of entries that have one account on both sides, which 0.3.0 paired wrongly."""


def select_records(*readers: str) -> list[Any]:
    return [
        pytest.param(record, id=record["source"])
        for record in RECORDS
        if record["reader"] in readers
        and record.get("file") not in UNDECIDED_FILES
        and not (record["reader"] == "payroll" and record["file"].startswith(NOTED_PAYROLLS))
        and record["source"] != PAIRED_ENTRIES
    ]


def sum_balances(transfers: list[Any]) -> Counter[str]:
    balances = Counter[str]()
    for debit, credit, amount in transfers:
        balances[debit] -= amount
        balances[credit] += amount
    return balances


@pytest.mark.parametrize("record", select_records("payroll", "match"))
def test_payroll_or_statement_has_the_same_amounts(tmp_path: Path, record: Record) -> None:
    assert compute_result(record, tmp_path) == record["result"]


@pytest.mark.quick_cases(12)
@pytest.mark.parametrize("record", select_records("import"))
def test_import_books_the_same_transfers(tmp_path: Path, record: Record) -> None:
    assert compute_result(record, tmp_path) == record["result"]


@pytest.mark.parametrize(("text", "error"), UNDECIDED_FILES.items(), ids=UNDECIDED_FILES.values())
def test_statement_with_a_cancelled_or_foreign_row_now_needs_a_decision(tmp_path: Path, text: str, error: str) -> None:
    (record,) = (record for record in RECORDS if record.get("file") == text)
    with pytest.raises(MatchingError, match=error):
        compute_result(record, tmp_path)


def test_entries_that_are_paired_differently_give_the_same_balances(tmp_path: Path) -> None:
    (record,) = (record for record in RECORDS if record["source"] == PAIRED_ENTRIES)
    assert sum_balances(compute_result(record, tmp_path)[-1]) == sum_balances(record["result"][-1])


@pytest.mark.parametrize("header", NOTED_PAYROLLS)
def test_payroll_with_notes_now_needs_a_decision(tmp_path: Path, header: str) -> None:
    (record,) = (record for record in RECORDS if record["reader"] == "payroll" and record["file"].startswith(header))
    with pytest.raises(MatchingError, match="not known as harmless"):
        compute_result(record, tmp_path)
    options = record["options"] | {"unchecked_titles": record["file"].partition("\n")[0].split(",")[2:]}
    assert compute_result(record | {"options": options}, tmp_path) == record["result"]
