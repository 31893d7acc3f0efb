"""Tests that the built-in mappings book only the statuses and types that they know."""

from pathlib import Path

import pytest

from apps.matching.reader import ReadOptions
from apps.matching.settlement import MAPPINGS_FOLDER, read_mapping
from operations.files.errors import MatchingError
from tests.support.apps.statement_files import ADYEN, read

PAYPAL = """\
Date,Type,Status,Currency,Gross,Net,Transaction ID,Balance
2027-01-02,Payment,Completed,EUR,5.00,5.00,T1,
2027-01-03,Payment,Quux,EUR,7.00,7.00,T2,
"""
GERMAN_PAYPAL = """\
Datum,Typ,Status,Währung,Brutto,Gebühr,Netto,Transaktionscode
22.01.2027,Zahlung,Quux,EUR,7.00,0.00,7.00,T2
"""
STRIPE = "id,created,reporting_category,currency,gross,net,Status\ntxn_1,2027-01-02,charge,eur,7.00,7.00,available\n"


@pytest.mark.parametrize(
    ("name", "text", "anchor"),
    [
        ("paypal", PAYPAL, '"Completed"'),
        ("paypal", GERMAN_PAYPAL, '"Completed"'),
        ("adyen", ADYEN.replace("Refunded", "Quux"), '"Chargeback"'),
        ("stripe", STRIPE.replace("charge", "Quux"), '"adjustment"'),
        ("stripe", STRIPE.replace("available", "Quux"), '"available"'),
    ],
)
def test_unknown_value_stops_until_a_copy_of_the_mapping_lists_it(
    tmp_path: Path, name: str, text: str, anchor: str
) -> None:
    with pytest.raises(MatchingError, match=f"'Quux', which the mapping {name} does not know"):
        read(tmp_path, text)
    copy = tmp_path / f"{name}.toml"
    copy.write_text((MAPPINGS_FOLDER / copy.name).read_text().replace(anchor, f'"Quux", {anchor}'))
    (statement,) = read(tmp_path, text, told=ReadOptions(mapping=read_mapping(copy)))
    assert {700, -500} & {line.amount for line in statement.lines}


@pytest.mark.parametrize(("balance", "amounts"), [("12.00", [500, 700]), ("5.00", [500])])
def test_paypal_balance_decides_an_unknown_status(tmp_path: Path, balance: str, amounts: list[int]) -> None:
    text = PAYPAL.replace("T1,", "T1,5.00").replace("T2,", f"T2,{balance}")
    assert [line.amount for line in read(tmp_path, text)[0].lines] == amounts
