"""Tests that bank and provider files are parsed exactly, or rejected entirely with a line number and a reason."""

import os
import pickle
import tracemalloc
from datetime import date
from functools import partial
from pathlib import Path

import pytest

from apps.matching.lines import LineKind
from apps.matching.reader import ReadOptions, read_file
from apps.matching.remittance import detect_wrap_width, read_remittance
from apps.matching.settlement import FormatHints, read_mapping
from operations.files.amounts import AccountCurrency
from operations.files.errors import MatchingError, list_details
from operations.files.input_files import InputFileError, read_input_file, require_short_lines
from tests.support.apps.statement_files import ADYEN, ADYEN_TITLES, BAI2, CAMT, MT940, camt, entry, payment, read


@pytest.mark.parametrize(("content", "day"), [(CAMT, 2), (MT940, 2), (BAI2, 1)], ids=["camt.053", "MT940", "BAI2"])
def test_statement_parses_identically_in_each_bank_format(tmp_path: Path, content: str, day: int) -> None:
    (found,) = read(tmp_path, content)
    assert (found.opening, found.closing) == (10000, 10800)
    assert [one.amount for one in found.lines] == [1250, -450]
    assert {one.day for one in found.lines} == {date(2027, 1, day)}  # MT940's booking date has no year: it is the next
    assert "INVOICE-17" in found.lines[0].references
    assert "january" in found.lines[0].text.lower()


@pytest.mark.parametrize("version", ["02", "04"])
def test_pending_entries_are_skipped_in_older_camt_versions(tmp_path: Path, version: str) -> None:
    content = camt(entry("8", status="BOOK") + entry("99", status="PDNG"), version=version)
    assert [one.amount for one in read(tmp_path, content)[0].lines] == [800]  # what is pending is not booked


def test_booking_date_falls_back_to_value_settlement_then_statement_date(tmp_path: Path) -> None:
    booked = "<BookgDt><DtTm>2027-01-02T13:15:00+01:00</DtTm></BookgDt>"
    settled = "<TxDtls><RltdDts><IntrBkSttlmDt>2026-12-31</IntrBkSttlmDt></RltdDts></TxDtls>"
    for told, details, day in (
        ("<ValDt><Dt>2027-01-01</Dt></ValDt>", settled, date(2027, 1, 1)),
        ("<BookgDt/>", settled, date(2026, 12, 31)),
        ("", "", date(2027, 1, 2)),
    ):
        (found,) = read(tmp_path, camt(entry("8.00", details)).replace(booked, told))
        assert found.lines[0].day == day


def test_xml_is_decoded_with_its_declared_encoding(tmp_path: Path) -> None:
    content = CAMT.replace("UTF-8", "GBK").replace("rent", "租金")
    assert read(tmp_path, content.encode("gbk"))[0].lines[0].text == "租金 for January"
    with pytest.raises(MatchingError, match="unknown encoding: unheard-of"):
        read(tmp_path, CAMT.replace("UTF-8", "unheard-of"))


def test_xml_saved_in_an_encoding_other_than_the_declared_one_can_be_read(tmp_path: Path) -> None:
    told = CAMT.replace("rent", "Café")
    (plain,) = read(tmp_path, told)
    for declared, actual in (("UTF-8", "utf-16"), ("utf-16", "utf-8"), ("UTF-8", "cp1252")):
        saved = told.replace("UTF-8", declared).encode(actual)
        with pytest.raises(MatchingError, match="name the file's encoding"):
            read(tmp_path, saved)
        assert read(tmp_path, saved, told=ReadOptions(actual)) == [plain]


@pytest.mark.parametrize("content", [CAMT, MT940, BAI2, ADYEN], ids=["camt.053", "MT940", "BAI2", "CSV"])
def test_trailing_dos_end_of_file_marker_is_ignored(tmp_path: Path, content: str) -> None:
    assert read(tmp_path, f"{content}\x1a") == read(tmp_path, f"{content}\x1a\0\0") == read(tmp_path, content)


TOLD: dict[str, tuple[str, tuple[str, ...], str]] = {
    # what a bank writes in :86: -> the references, and the text
    "full fields go on in the next": (
        "166?00GUTSCHRIFT?20EREF+INVOICE-2027-01-0000-1?217?22SVWZ+Miete fuer den Januar ?232027?32Erika Muster",
        ("INVOICE-2027-01-0000-17",),
        "Erika Muster Miete fuer den Januar 2027",
    ),
    "short fields end a word": (
        "166?00GUTSCHRIFT?109310?20RE-2026-0817?21DANKE?32Erika?33Beispiel",
        (),
        "Erika Beispiel RE-2026-0817 DANKE",
    ),
    "any part of four letters ends a reference": (
        "166?20EREF+INV-7?21XYZA+33?22kref+K-9?23Svwz+all",
        ("INV-7", "K-9"),
        "XYZA+33 all",
    ),
    "parts of German banks": (
        "166?20EREF+INV-7?21MREF+M1?22CRED+DE98ZZZ?23PURP+GDDS?24COAM+1,00?25OAMT+2,00?26BREF+B?27RREF+R?28ABWA+Max",
        ("INV-7",),
        "M1 DE98ZZZ GDDS 1,00 2,00 B R Max",
    ),
    "glued together": ("166?20EREF+INV-7MREF+M1SVWZ+all", ("INV-7",), "M1 all"),
    "without fields": ("EREF: INV-7 SVWZ: Rechnung 5", ("INV-7",), "Rechnung 5"),
    "Dutch parts": (
        "/EREF/ORDER-88812//CNTP/NL32INGB0000012346/INGBNL2A/J JANSEN///REMI/\nUSTD//Bestelling/",
        ("ORDER-88812",),
        "NL32INGB0000012346/INGBNL2A/J JANSEN Bestelling",
    ),
    "a structured reference": (
        "/MARF/M-5/EREF/INV/2026/7//CSID/NL9ZZ//REMI/STRD/CUR/9999000000000001/",
        ("INV/2026/7",),
        "M-5 NL9ZZ 9999000000000001",
    ),
    "of any length": ("/EREF/INV/2026/7//TAXRF/x/", ("INV/2026/7",), "TAXRF/x"),
    "parts to come": ("/EREF/INV-7//ABCD/x//REMI/Order/ABCD/9/", ("INV-7",), "ABCD/x Order/ABCD/9"),
    "a line ends within the number of a field": ("166?00GUTSCHRIFT?2\n0EREF+INV-7?32Max", ("INV-7",), "Max"),
    "short lines": ("RE-2026-0817\nDANKE", (), "RE-2026-0817 DANKE"),
    "fields with other signs": ("020~00VE02~20INV-7~21THANKS~32A. B.", (), "A. B. INV-7 THANKS"),
}


def test_remittance_information_is_split_into_references_and_text() -> None:
    for name, (told, references, text) in TOLD.items():
        found = read_remittance(told, detect_wrap_width([told]))
        assert (tuple(filter(None, found.references)), found.text) == (references, text), name


def test_camt_batch_entry_is_split_only_if_its_payments_have_amounts(tmp_path: Path) -> None:
    told = entry("8.00", payment("A", "5.00") + payment("B", "3.00"))
    assert [(one.amount, one.references) for one in read(tmp_path, camt(told))[0].lines] == [
        (500, ("A",)),
        (300, ("B",)),
    ]
    untold = entry("8.00", payment("A") + payment("B"))
    assert [(one.amount, one.references) for one in read(tmp_path, camt(untold))[0].lines] == [(800, ("A", "B"))]


def test_camt_reversal_direction_is_inferred_from_the_balances(tmp_path: Path) -> None:
    def told(*reversals: str, closing: str = "107.00") -> str:
        first, second = (entry(one).replace("<Sts>", "<RvslInd>true</RvslInd><Sts>") for one in reversals)
        return camt(entry("-5.00") + first + entry("8.00") + second, closing=closing)

    standard, original = read(tmp_path, told("5.00", "-1.00")), read(tmp_path, told("-5.00", "1.00"))
    assert standard == original
    assert [one.amount for one in original[0].lines] == [-500, 500, 800, -100]
    with pytest.raises(MatchingError, match=r"adds up to 99\.00, but closes with 108\.00"):
        read(tmp_path, told("-5.00", "1.00", closing="108.00"))


def test_parsed_adyen_payout_equals_payments_minus_refunds_and_fees(tmp_path: Path) -> None:
    (found,) = read(tmp_path, ADYEN, "settlement.csv")
    sums = {kind: sum(one.amount for one in found.lines if one.kind is kind) for kind in LineKind}
    assert sums[LineKind.PAYMENT] == 114000
    assert sums[LineKind.REFUND] == -500
    assert sums[LineKind.FEE] == -395  # 3.10, and 0.85 that were kept of payments
    assert sums[LineKind.PAYOUT] == -113105
    assert sum(sums.values()) == 0


def test_settlement_batch_with_only_fees_is_parsed(tmp_path: Path) -> None:
    refused = ",,visa,Refused,,EUR,0.12,,0.12,,,,8,2027-01-04 23:50:00\n"
    paid = ',,,MerchantPayout,"batch 8",EUR,,0.12,,,,,8,2027-01-05 01:00:00\n'
    told = read(tmp_path, f"{ADYEN_TITLES}\n{refused}{paid}")
    assert [(one.kind, one.amount) for one in told[0].lines] == [(LineKind.PAYOUT, 12), (LineKind.FEE, -12)]
    unpaid = STRIPE.partition("po_1")[0] + "po_2,2027-01-06,txn_3,2027-01-05,eur,0.00,0.12,-0.12,fee,,\n"
    (found,) = read(tmp_path, unpaid)
    assert [(one.kind, one.amount, one.day.day) for one in found.lines] == [
        (LineKind.FEE, -12, 5),
        (LineKind.PAYOUT, 12, 6),
    ]


def as_spreadsheet(text: str) -> bytes:
    """Save it as a German spreadsheet does: semicolons, decimal commas, days first, UTF-16."""
    cells = [line.replace(", SHOP", " SHOP").split(",") for line in text.splitlines()]
    rows = [";".join(one.replace(".", ",") if one[:1].isdigit() else one for one in row) for row in cells]
    return ("Settlement\n\n" + "\n".join(rows).replace("2027-01-04", "04.01.2027") + "\n").encode("utf-16")


def test_adyen_report_resaved_by_a_spreadsheet_parses_identically(tmp_path: Path) -> None:
    (plain,), (saved,) = read(tmp_path, ADYEN), read(tmp_path, as_spreadsheet(ADYEN), told=ReadOptions("utf-16"))
    dashes = ADYEN.replace(",,", ", - ,")  # zeros of who keeps accounts
    assert [one.amount for one in read(tmp_path, dashes)[0].lines] == [one.amount for one in plain.lines]
    assert [(one.day, one.amount, one.kind) for one in saved.lines] == [
        (one.day, one.amount, one.kind) for one in plain.lines
    ]


def test_batch_number_in_scientific_notation_is_rejected(tmp_path: Path) -> None:
    """Several could look the same, and be taken again from the file as it came."""
    with pytest.raises(MatchingError, match="shortened a batch"):
        read(tmp_path, ADYEN.replace(",7,2027", ",2.02701E+11,2027"))


STRIPE = """\
automatic_payout_id,automatic_payout_effective_at,balance_transaction_id,created,currency,gross,fee,net,\
reporting_category,source_id,description
po_1,2027-01-06 00:00:00,txn_1,2027-01-02 10:00:00,eur,20.00,0.55,19.45,charge,ch_1,Order 1
po_1,2027-01-06 00:00:00,txn_2,2027-01-03 10:00:00,eur,-5.00,0.00,-5.00,refund,re_1,Order 0
"""
PAYPAL = """\
"Date","Time","Name","Type","Status","Currency","Gross","Fee","Net","Transaction ID","Invoice Number","Balance Impact"
"01/13/2027","10:00","A","Payment","Completed","EUR","1,020.00","-0.55","1,019.45","T1","Order 1","Credit"
"01/13/2027","11:00","A","Payment","Pending","EUR","20.00","0","20.00","T2","Order 2","Credit"
"01/14/2027","11:00","","General Withdrawal","Completed","EUR","-1,000.00","0.00","-1,000.00","T3","","Debit"
"""
TWO = CAMT.replace("</Stmt>", "</Stmt><Stmt>" + CAMT.partition("<Stmt>")[2].partition("</Stmt>")[0] + "</Stmt>", 1)


def test_payout_line_is_synthesized_if_the_provider_report_has_none(tmp_path: Path) -> None:
    (found,) = read(tmp_path, STRIPE)
    assert [(one.kind, one.amount) for one in found.lines] == [
        (LineKind.PAYMENT, 2000),
        (LineKind.REFUND, -500),
        (LineKind.FEE, -55),
        (LineKind.PAYOUT, -1445),
    ]
    assert found.lines[-1].references == ("po_1",)
    assert found.lines[-1].day == date(2027, 1, 6)


def test_paypal_fee_becomes_a_separate_line_after_its_payment(tmp_path: Path) -> None:
    dollars = '"01/14/2027","11:00","A","Payment","Completed","USD","7","0","7","T4","","Credit"\n'
    (found,) = read(tmp_path, PAYPAL + dollars)
    assert [(one.day.day, one.amount, one.references[0]) for one in found.lines] == [
        (13, 102000, "Order 1"),
        (13, -55, "Order 1"),
        (14, -100000, "T3"),
    ]


REPORT = """\
{0},{1},{2},{3},{4},{5},{6},{7},{8},{9},a,b,{10},c,{11},{12},{13}
14.12.2026,10:00,CET,A Buyer,{14},{15},EUR,"1.249,00","-31,45","1.217,55",a@x,b@x,1AB23C,no,,R-2026-101,"1.217,55"
15.12.2026,09:00,CET,Postage,{14},{16},EUR,"-20,00","0,00","-20,00",b@x,p@x,2AB23C,no,,,"1.217,55"
15.12.2026,09:00,CET,PayPal,{14},{16},EUR,"-20,00","0,00","-20,00",b@x,p@x,3AB23C,no,2AB23C,,"1.197,55"
16.12.2026,08:00,CET,PayPal,{14},{15},EUR,"20,00","0,00","20,00",,b@x,4AB23C,no,3AB23C,,"1.217,55"
16.12.2026,08:00,CET,Postage,{14},{15},EUR,"-20,00","0,00","-20,00",b@x,p@x,5AB23C,no,2AB23C,,"1.197,55"
17.12.2026,09:00,CET,A Buyer,{14},{15},EUR,"-1.249,00","31,45","-1.217,55",b@x,a@x,6AB23C,no,1AB23C,R-2026-101,"-20,00"
"""
LANGUAGES = {
    "German": "Datum Uhrzeit Zeitzone Name Typ Status Währung Brutto Gebühr Netto Transaktionscode Zugehöriger-Code"
    " Rechnungsnummer Guthaben Zahlung Abgeschlossen Ausstehend",
    "French": "Date Heure Fuseau Nom Type État Devise Avant-commission Commission Net Numéro-de-transaction Référence"
    " Numéro-de-facture Solde Paiement Terminé En-cours",
    "Italian": "Data Ora Fuso Nome Tipo Stato Valuta Lordo Tariffa Netto Codice-transazione Riferimento Numero-fattura"
    " Saldo Pagamento Completata In-attesa",
    "Polish": "Data Godzina Strefa Nazwa Typ Stan Waluta Brutto Opłata Netto Numer-transakcji Powiązany Numer-faktury"
    " Saldo Płatność Ukończono Do-realizacji",
    "Greek": "Ημερομηνία Ώρα Ζώνη Όνομα Τύπος Κατάσταση Νόμισμα Μικτό Χρέωση Καθαρό Κωδικός Αναφορά Αριθμός-τιμολογίου"
    " Υπόλοιπο Πληρωμή Ολοκληρώθηκε Εκκρεμεί",
    "Japanese": "日付 時間 タイムゾーン 名前 タイプ ステータス 通貨 合計 手数料 正味 取引ID 参照 請求書番号 残高 支払い"
    " 完了 保留中",
}


def test_paypal_report_with_holds_is_parsed_in_each_language(tmp_path: Path) -> None:
    """Its columns are known by what stands in them, and what moved by the balance."""
    for language, words in LANGUAGES.items():
        whole = REPORT.format(*words.split())
        head, *rows = whole.splitlines(keepends=True)
        newest_first = head + "".join(reversed(rows))
        for content in (whole, newest_first, whole.replace(".12.2026", ". 12. 2026")):
            (found,) = read(tmp_path, content)
            told = sorted((one.day.day, one.amount, one.references[0]) for one in found.lines)
            assert told == [
                (14, -3145, "R-2026-101"),
                (14, 124900, "R-2026-101"),
                (16, -2000, "5AB23C"),
                (17, -124900, "R-2026-101"),
                (17, 3145, "R-2026-101"),
            ], language
        done, pending = words.split()[-2:]
        monthly = "".join(row for row in (head, *rows) if ",2AB23C,no" not in row).replace(f",{pending},", f",{done},")
        assert len(read(tmp_path, monthly.replace('"-', '"\u200e-'))[0].lines) == 5, "PayPal itself holds"
        bare = "".join(",".join([*row.split(",")[:3], *row.split(",")[4:]]) for row in (head, *rows))
        assert next(one.text for one in read(tmp_path, bare)[0].lines) == words.split()[-3], "without names"


MOVES: dict[str, tuple[str, list[int]]] = {
    # rows: status, net amount, id, the one that it follows, balance -> what moved
    "a withdrawal that is pending": ("done 90 1 - 90; Pending -50 2 - 40; Pending 7 3 - 40", [90, -50]),
    "in another currency": ("done 90 1 - 90; Pending -50 2 - 40; done 50 3 2 90", [90, -50, 50]),
    "a purchase and its deposit": ("done -20 1 - -20; Pending 20 2 1 0", [-20, 20]),
    "one by agreement, and its deposit": ("done -20 1 9 -20; open 20 2 1 0", [-20, 20]),
    "with enough there": ("done 90 1 - 90; done -20 2 9 70; open 20 3 2 90", [90, -20, 20]),
    "and nothing else": ("done -20 2 9 70; Pending 20 3 2 90", [-20, 20]),
    "an authorisation that is done": ("done 90 1 - 90; done -20 2 - 90; done -20 3 2 70", [90, -20]),
    "a cart, and its refund": ("done 90 1 - 90; done 90 1 - 90; done -90 2 1 0", [90, -90]),
    "a hold alone": ("done 90 1 - 90; open -20 3 2 70; done 20 4 3 90; done -20 5 2 70", [90, -20]),
    "one that stays": ("done 90 1 - 90; open -20 2 - 90; open -20 3 2 70", [90]),
    "given back to its authorisation": ("done 90 1 - 90; open -20 2 - 90; open -20 3 2 70; done 20 4 2 90", [90]),
    "a purchase and its refund": ("done 90 1 - 90; done -20 3 2 70; done 20 4 3 90", [90, -20, 20]),
}


def test_paypal_balance_column_determines_which_rows_moved_money(tmp_path: Path) -> None:
    known = "Datum,Uhrzeit,Zeitzone,Name,Typ,Status,Währung,Brutto,Gebühr,Netto,Transaktionscode"
    known += ",Zugehöriger Transaktionscode,Rechnungsnummer,Guthaben"
    for name, (told, moved) in MOVES.items():
        rows = [
            f"14.12.2026,10:00,CET,A,B,{status},EUR,{net},0,{net},T{id},{f'T{follows}'.removesuffix('T-')},,{balance}"
            for status, net, id, follows, balance in map(str.split, told.split(";"))
        ]
        turned = [",".join(reversed(row.split(","))) for row in (known, *rows)]
        for lines in ([known, *rows], ["a,b,c,d,e,f,g,h,i,j,k,l,Faktura,Saldo", *rows], turned):
            assert [one.amount / 100 for one in read(tmp_path, "\n".join(lines))[0].lines] == moved, name
    assert read(tmp_path, PAYPAL.replace('l","Completed', 'l","Pending')) == read(tmp_path, PAYPAL), "without balances"


def test_refunded_paypal_billing_agreement_payment_is_not_treated_as_a_hold(tmp_path: Path) -> None:
    told = "Date,Type,Status,Currency,Gross,Net,Transaction ID,Reference Txn ID,Balance\n"
    told += "2027-01-02,Payment,Refunded,EUR,-5,-5,T1,B-1,4\n2027-01-03,Payment Refund,Completed,EUR,5,5,T2,T1,9\n"
    assert [one.amount for one in read(tmp_path, told)[0].lines] == [-500, 500]


def test_paypal_balance_column_reveals_missing_rows(tmp_path: Path) -> None:
    head = "Date,Type,Status,Currency,Gross,Net,Transaction ID,Balance\n"
    rows = [f"2027-01-02,Payment,Completed,EUR,{net},{net},T{net},{net * (net + 1) // 2}\n" for net in range(1, 6)]
    for order, line in (("01234", 0), ("43210", 0), ("02134", 0), ("234", 0), ("0134", 4), ("4310", 3)):
        (found,) = read(tmp_path, head + "".join(rows[int(place)] for place in order))
        assert f"the balance of line {line}:" in found.gap_note if line else not found.gap_note, order


@pytest.mark.long
def test_parsed_lines_of_a_long_file_are_stored_compactly(tmp_path: Path) -> None:
    head, _, rest = MT940.partition(":61:")
    bookings = "".join(f":61:270102C1,NTRFINVOICE-{number}\n:86:rent of flat {number}\n" for number in range(4001))
    (found,) = read(tmp_path, f"{head}{bookings}:61:{rest.replace('108,00', '4109,00')}")
    assert [one.references[0] for one in found.lines if one.amount == 100] == [f"INVOICE-{one}" for one in range(4001)]
    assert (len(found.lines), found.lines[-1].text) == (4003, "monthly fee")
    assert len(pickle.dumps(found)) < 20 * len(found.lines)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-le"])
@pytest.mark.parametrize("content", [MT940, BAI2, ADYEN], ids=["MT940", "BAI2", "CSV"])
def test_unicode_file_is_read_like_utf_8_only_with_its_encoding(tmp_path: Path, content: str, encoding: str) -> None:
    with pytest.raises(MatchingError):
        read(tmp_path, content.encode(encoding))
    assert read(tmp_path, content.encode(encoding), told=ReadOptions(encoding)) == read(tmp_path, content.encode())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("content", [MT940, BAI2, CAMT, ADYEN], ids=["MT940", "BAI2", "camt.053", "CSV"])
def test_parsing_does_not_depend_on_chunk_boundaries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: str, encoding: str
) -> None:
    data = (
        content.replace("AN", "€𝄞").replace("€𝄞>", "AN>").replace("rent", "€𝄞").replace("\n", "\r\n").encode(encoding)
    )
    whole = read(tmp_path, data, told=ReadOptions(encoding))
    monkeypatch.setattr("operations.files.decoding.CHUNK_CHARACTERS", 1)
    for size in range(41, 45):
        monkeypatch.setattr("operations.files.input_files.CHUNK_BYTES", size)
        assert read(tmp_path, data, told=ReadOptions(encoding)) == whole


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("content", [MT940, CAMT], ids=["MT940", "camt.053"])
def test_parser_never_loads_the_entire_file_into_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: str
) -> None:
    monkeypatch.setattr("operations.files.input_files.CHUNK_BYTES", 1 << 16)
    path = tmp_path / "file.txt"
    path.write_text(content + ("-" if content == MT940 else "<!---->").ljust(999).join("\n" * 4000))
    tracemalloc.start()
    try:
        assert len(read_file(path, AccountCurrency("EUR", 2), ReadOptions())[0].lines) == 2
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size // 3
    finally:
        tracemalloc.stop()


def test_bank_csv_supports_several_debit_notations(tmp_path: Path) -> None:
    mapping = tmp_path / "own.toml"

    def amounts(columns: str, content: str) -> list[int]:
        mapping.write_text(f'[columns]\ndate = "Day"\n{columns}')
        told = f"Day;{content}".replace("|", "\n04.01.2027;")
        return [one.amount for one in read(tmp_path, told, told=ReadOptions(mapping=read_mapping(mapping)))[0].lines]

    for out in ("5,00", "-5,00"):
        assert amounts('debit = "Out"\ncredit = "In"', f"Out;In|{out};|;7,00") == [-500, 700]
        assert amounts('net = "Sum"\nside = "S/H"', f"Sum;S/H|{out};S|7,00;H") == [-500, 700]
    assert amounts('gross = "Sum"\nfees = "Fee"', "Sum;Fee|-5,00;0,20") == [-500, -20]
    with pytest.raises(MatchingError, match="its amounts are before fees"):
        amounts('net = "Sum"\nfees = "Fee"', "Sum;Fee;Balance|9,00;0;9,00|-5,00;0,20;3,80")
    assert amounts('net = "Sum"\nfees = "Fee"', "Sum;Fee;Balance|9,00;0;9,00|-5,00;0,20;4,00") == [900, -480, -20]
    for content, key in (("Sum;State|7,00;DONE|5,00;DECLINED", "skip"), ("Sum;Way|7,00;Credit|5,00;Debit", "side")):
        with pytest.raises(MatchingError, match=r"line 3 has .* not known as harmless") as raised:
            amounts('net = "Sum"', content)
        assert any(line.startswith(f"  {key}") for line in list_details(raised.value))
    assert amounts('net = "Sum"', "Sum;Way;Note|7,00;Credit;-|-5,00;Debit;-") == [700, -500]
    rules = 'net = "Sum"\n[skip]\nState = "Failed"\n[keep]\nState = "Storno"'
    assert amounts(rules, "Sum;State|7,00;Storno|5,00;FAILED") == [700]
    assert amounts('net = "Sum"', "Sum|5,00 S|7,00CR") == [-500, 700]
    with pytest.raises(MatchingError, match="line 2 is in USD"):
        amounts('net = "Sum"', "Sum;Währung|5,00;USD")
    for content in ("Sum;Currency|5,00;EUR|6,00;USD", "Sum;Ccy|5,00;usd", "Sum;;Text|5,00;USD;x"):
        with pytest.raises(MatchingError, match=r"(?i)is in USD"):
            amounts('net = "Sum"', content)
        with pytest.raises(MatchingError, match=r"(?i)is in USD"):
            amounts('net = "Sum"\ncurrency = "EUR"', content)
        assert amounts('net = "Sum"\nkeep = { currency = true, ccy = true, "column 3" = true }', content)[0] == 500
    assert amounts('net = "Sum"\ncurrency = "EUR"', "Sum;Original amount;Currency|5,00;5,50;USD") == [500]
    mapping.write_text('[columns]\ndate = "Day"\nnet = "Sum"')
    with pytest.raises(MatchingError, match="the file's heading says USD"):
        read(tmp_path, "Währung: USD\nDay;Sum\n04.01.2027;5,00\n", told=ReadOptions(mapping=read_mapping(mapping)))
    assert amounts('net = "Sum"\ncurrency = "In"', "Sum;In|5,00;€") == [500]
    with pytest.raises(MatchingError, match="line 2, S/H: 'X' is not a side"):
        amounts('net = "Sum"\nside = "S/H"', "Sum;S/H|5,00;X")
    with pytest.raises(MatchingError, match="'Sum USD' is in USD"):
        amounts('net = "Sum USD"', "Sum USD|5,00")


def test_bank_csv_with_several_accounts_is_filtered_by_account_number(tmp_path: Path) -> None:
    mapping, content = tmp_path / "own.toml", "Konto;Day;Sum\nDE01;2027-01-04;-7,00\nDE02;2027-01-04;20,00"

    def amounts(said: str, number: str | None = None, content: str = content) -> list[int]:
        mapping.write_text(f'[columns]\ndate = "Day"\nnet = "Sum"\n{said}')
        (found,) = read(tmp_path, content, told=ReadOptions(mapping=read_mapping(mapping), account_number=number))
        assert number is None or (found.account_number, found.skipped_note) == (number, "the statements of DE01")
        return [one.amount for one in found.lines]

    with pytest.raises(MatchingError, match="'DE01' and 'DE02' under 'konto', a column that the mapping ignores"):
        amounts("")
    with pytest.raises(MatchingError, match="the accounts DE01, DE02: choose one with --number"):
        amounts('account = "Konto"')
    with pytest.raises(MatchingError, match="line 4 has no account"):
        amounts('account = "Konto"', "DE02", f"{content}\n;2027-01-04;1,00")
    assert amounts('account = "Konto"', "DE02") == [2000]
    assert amounts('account = ""') == amounts('text = "Konto"') == [-700, 2000]
    for other in ("DE01", ""):
        assert amounts("", content=content.replace("DE02", other)) == [-700, 2000]


def test_csv_currency_is_optional_and_other_currencies_are_skipped(tmp_path: Path) -> None:
    mapping = tmp_path / "own.toml"
    mapping.write_text('[columns]\ndate = "Day"\nnet = "Amount (EUR)"\nreferences = "Ref"\n')
    told = ReadOptions(mapping=read_mapping(mapping))
    content = "Day,Amount (EUR),Ref\n2027-01-04,-5.00,R-1\n"
    assert [one.amount for one in read(tmp_path, content, told=told)[0].lines] == [-500]
    mapping.write_text(mapping.read_text().replace("EUR", "CHF"))
    with pytest.raises(MatchingError, match="is in CHF, but the accounts are in EUR"):
        read(tmp_path, content.replace("EUR", "CHF"), told=ReadOptions(mapping=read_mapping(mapping)))
    dollars = '"01/14/2027","11:00","A","Payment","Completed","USD","7","0","7","T4","","Credit"\n'
    assert read(tmp_path, PAYPAL + dollars)[0].skipped_note.startswith("1 row in USD, 1 row held, pending or")
    assert read(tmp_path, in_dollars(MT940) + MT940)[0].skipped_note == "the statements of NL00BANK0987654321"


def test_column_is_recognized_by_any_of_its_alternative_headers(tmp_path: Path) -> None:
    (booked,), (created,) = read(tmp_path, ADYEN), read(tmp_path, ADYEN.replace("Booking Date", "Creation Date"))
    assert created.lines == booked.lines
    assert read(tmp_path, STRIPE.replace("created", "created_utc").replace("_at", "_at_utc")) == read(tmp_path, STRIPE)
    both = ADYEN.replace("Booking Date", "Booking Date,Creation Date").replace(":00\n", ":00,2026-01-01\n")
    assert read(tmp_path, both)[0].lines == booked.lines


def test_unknown_provider_csv_is_parsed_with_a_custom_column_mapping(tmp_path: Path) -> None:
    mapping = tmp_path / "own.toml"
    mapping.write_text('[columns]\ndate = "Day"\ncurrency = "Cur"\nnet = "Sum"\nreferences = ["Ref"]\n')
    content = "Day|Cur|Sum|Ref\n3/4/2027|EUR|(1 234,50)|1.82910E+15\n"
    told = ReadOptions(spelling=FormatHints(day_order="mdy"), mapping=read_mapping(mapping))
    with pytest.raises(MatchingError, match="line 2: a spreadsheet shortened a reference"):
        read(tmp_path, content, told=told)
    (found,) = read(tmp_path, content.replace("1.82910E+15", "A1"), told=told)
    assert [(one.day, one.amount, one.references) for one in found.lines] == [(date(2027, 3, 4), -123450, ("A1",))]
    mapping.write_text('[columns]\ndate = "Day"\ncurrency = "Cur"\n')
    with pytest.raises(MatchingError, match="does not name the column of 'net'"):
        read_mapping(mapping)
    mapping.write_text('[columns]\ndate = "Day"\ncurrency = "Cur"\namount = "Sum"\n')
    with pytest.raises(
        MatchingError, match=r"unknown key 'amount': .* may have account, batch, .*net, .* amount as `net`"
    ):
        read_mapping(mapping)


def test_dates_in_xml_may_have_a_time_zone(tmp_path: Path) -> None:
    for zone in ("Z", "+01:00", "-05:00"):
        told = camt(entry("8.00")).replace("<Dt>2027-01-02<", f"<Dt>2027-01-02{zone}<")
        told = told.replace("<DtTm>2027-01-02T13:15:00+01:00</DtTm>", f"<Dt>2027-01-02{zone}</Dt>")
        (found,) = read(tmp_path, told)
        assert (found.last_day, found.lines[0].day) == (date(2027, 1, 2), date(2027, 1, 2))


def in_dollars(content: str) -> str:
    """Make a statement one of another account, with amounts that cents cannot count."""
    for old, new in (("EUR", "USD"), ("0123456789", "0987654321"), ("4711", "4712"), ("12,50", "12,505")):
        content = content.replace(old, new)
    return content


BAI2_HEAD, _, BAI2_REST = BAI2.partition("03,")
BAI2_ACCOUNT = f"03,{BAI2_REST.partition('98,2')[0]}"
BAI2_TWO = f"{BAI2_HEAD}{in_dollars(BAI2_ACCOUNT)}{BAI2_ACCOUNT}98,45000,2,14/\n99,45000,1,16/\n"


@pytest.mark.parametrize(
    ("content", "mine", "other"),
    [
        (
            TWO.replace("EUR", "USD", 4).replace("0123456789", "0987654321", 1),
            "NL00BANK0123456789",
            "NL00BANK0987654321",
        ),
        (in_dollars(MT940) + MT940, "NL00BANK0123456789", "NL00BANK0987654321"),
        (f"{in_dollars(MT940)}\x1a{MT940}", "NL00BANK0123456789", "NL00BANK0987654321"),
        (BAI2_TWO, "4711", "4712"),
    ],
    ids=["camt.053", "MT940", "put together", "BAI2"],
)
def test_multi_account_file_selects_the_account_in_the_ledger_currency(
    tmp_path: Path, content: str, mine: str, other: str
) -> None:
    for number in (None, mine):
        (found,) = read(tmp_path, content, told=ReadOptions(account_number=number))
        assert (found.account_number, [one.amount for one in found.lines]) == (mine, [1250, -450])
    with pytest.raises(MatchingError, match="is in USD, but the account is in EUR"):
        read(tmp_path, content, told=ReadOptions(account_number=other))


@pytest.mark.parametrize(
    ("scale", "currency", "amounts"),
    [(2, "EUR", [1250, -450]), (4, "EUR", [125000, -45000]), (0, "JPY", [1250, -450]), (2, "JPY", [125000, -45000])],
)
def test_bai2_amounts_use_the_currency_scale_not_the_ledger_scale(
    tmp_path: Path, scale: int, currency: str, amounts: list[int]
) -> None:
    path = tmp_path / "file.bai"
    path.write_text(BAI2.replace("EUR", currency))
    (found,) = read_file(path, AccountCurrency(currency, scale), ReadOptions())
    assert [one.amount for one in found.lines] == amounts
    assert found.closing == (found.opening or 0) + sum(amounts)
    if currency == "EUR":
        with pytest.raises(
            MatchingError, match=r"line 5: 12\.50 has too many decimals: its ledger has 0 decimal places"
        ):
            read_file(path, AccountCurrency(currency, 0), ReadOptions())


def test_bai2_accepts_custom_type_codes_and_non_monetary_lines(tmp_path: Path) -> None:
    told = BAI2.replace("16,195,", "16,921,").replace("16,698,", "16,961,")
    told = (
        told.replace("49,22500,6", "16,890,,,,,A NOTE/\n49,22500,7")
        .replace(",1,8/", ",1,9/")
        .replace(",1,10/", ",1,11/")
    )
    (found,) = read(tmp_path, told)
    assert [one.amount for one in found.lines] == [1250, -450, 0]
    with pytest.raises(MatchingError, match="line 7: '730,450' is not a booking"):
        read(tmp_path, BAI2.replace("16,698,", "16,730,"))


def test_bai2_parser_tolerates_bank_specific_deviations(tmp_path: Path) -> None:
    (plain,) = read(tmp_path, BAI2)
    for name, content in {
        "commas too many": BAI2.replace("10800,/", "10800,,,,/").replace(",6/", ",6,,/"),
        "commas too few": BAI2.replace("10000,,,015,10800,/", "10000,,015,10800/"),
        "none before a continuation": BAI2.replace("10000,,,015,10800,/\n88,,/", "10000/\n88,015,10800/"),
        "no line ends": BAI2.replace("\n", ""),
        "no count of records": BAI2.replace(",1,8/", ",1/").replace(",1,10/", ",1,/"),
        "none for a value time": BAI2.replace("V,270101,,", "V,270101,"),
        "no comma for the currency": BAI2.replace("4711,EUR,", "4711,"),
        "blank control totals": BAI2.replace("49,22500,6/", "49,,/").replace("98,22500,1,8/", "98/"),
        "records that share a line": BAI2.replace("/\n16,698", "/   16,698").replace("/\n49,", "/ 49,"),
        "a text that was broken": BAI2.replace("RENT, JANUARY/", "RENT,\nJANUARY/"),
    }.items():
        (found,) = read(tmp_path, content)
        assert (found.opening, found.closing) == (plain.opening, plain.closing), name
        assert [(one.amount, one.references) for one in found.lines] == [
            (one.amount, one.references) for one in plain.lines
        ], name
    for modifier in "13":
        interim = BAI2.replace("EUR,2/", f"EUR,{modifier}/")
        assert read(tmp_path, interim + BAI2) == [one._replace(name="the account at line 13") for one in [plain]]
        with pytest.raises(MatchingError, match="line 2: the file is an interim report"):
            read(tmp_path, interim)
    for told in ("270101,EUR,3/", "270101,,,EUR,1/", "270101,,EUR,03/"):
        with pytest.raises(MatchingError, match="line 2: the file is an interim report"):
            read(tmp_path, BAI2.replace("270101,,EUR,2/", told))
    with pytest.raises(MatchingError, match="line 3 names no currency, so it is in USD, but the account is in EUR"):
        read(tmp_path, BAI2.replace("EUR", ""))


def test_concatenated_bai2_files_are_parsed(tmp_path: Path) -> None:
    later = BAI2.replace("010,+10000,,,015,10800", "010,+10800,,,015,11600").replace(",22500", ",24100")
    assert [one.closing for one in read(tmp_path, BAI2 + later)] == [10800, 11600]
    with pytest.raises(MatchingError, match="line 10: a new BAI2 file starts before the previous"):
        read(tmp_path, BAI2.partition("99,")[0] + later)
    with pytest.raises(MatchingError, match="the file has no statement"):
        read(tmp_path, "01,BANK,US,270102,0800,1,80,1,2/\n99,0,0,2/\n")


def test_mt940_inside_a_swift_envelope_is_parsed(tmp_path: Path) -> None:
    envelope = "{1:F01BANKNL2AXXXX0000000000}{2:O9400000000000}{4:\n%s-}{5:{MAC:00000000}{CHK:000000000000}}"
    assert read(tmp_path, envelope % MT940) == [
        one._replace(name="the statement at line 2") for one in read(tmp_path, MT940)
    ]


def test_mt940_parser_tolerates_bank_specific_deviations(tmp_path: Path) -> None:
    plain = read(tmp_path, MT940)
    below = MT940.replace("56789\n", "56789\nBANKNL2A\n").replace("12/1\n", "12/1\n:NS:22HOLDER\n") + "-XXX\n"
    assert read(tmp_path, below) == [one._replace(name="the statement at line 1") for one in plain]
    (line, fee) = read(tmp_path, MT940.replace("2612310102D", "270102    DR").replace("NMSCNONREF", "S   X"))[0].lines
    assert (line, fee.day, fee.amount, fee.references) == (plain[0].lines[0], date(2027, 1, 2), -450, ("X",))


def test_unambiguous_mt940_formatting_variants_parse_identically(tmp_path: Path) -> None:
    (plain,) = read(tmp_path, MT940)
    for name, content in {
        "points": MT940.replace(",", "."),
        "a line ends behind the amount": MT940.replace("12,50N", "12,50\nN"),
        "within it": MT940.replace("12,50N", "12,\n50N"),
        "other blanks, and small letters": MT940.replace("C12,50NTRF", "c12, 50\tntrf").replace("EUR108,", "eur108 ,"),
        "an empty line before the amount": MT940.replace("C12,50", "C\n\n12,50"),
        "the currency before it": MT940.replace("C12,50", "CEUR12,50"),
        "untidy tags": MT940.replace(":60F:", ":60:").replace(":62F:", ":62f:").replace(":61:", ":61 :"),
        "a page without a head": MT940.replace("TENANT/\n", "TENANT/\n:62M:C270102EUR112,5\n:60M:C270102EUR112,5\n"),
        "no type": MT940.replace("NMSCNONREF", "NONREF"),
        "blanks before tags": MT940.replace("\n:6", "\n :6"),
        "signs of transmission": f"\x01{MT940}-\x03",
        "an envelope in the first line": "{1:F01BANK}{2:O940}{4:" + MT940,
        "line ends of old": MT940.replace("\n", "@@"),
        "thousands apart": MT940.replace("100,00", "0.100,00"),
        "a sign": MT940.replace("C12,50", "C+12,50"),
        "no value date": MT940.replace("2612310102", "0000000102"),
        "no currency at the opening": MT940.replace("EUR100", "100"),
        "its end behind the balance": MT940.replace("108,00", "108,00-"),
        "no booking date": MT940.replace("2612310102", "2701020000"),
    }.items():
        assert read(tmp_path, content) == [plain], name
    assert read(tmp_path, MT940.replace("C261230", "C      "))[0].lines == plain.lines
    full = MT940.replace("monthly fee", f"{'x' * 60} INV-\n1006").replace("\n", "\r\r\n")
    assert read(tmp_path, full)[0].lines[1].text.endswith(" INV-1006")
    for told, text in {
        "fee\n:86:INV-1006": "fee INV-1006",
        "fee at 16\n:26:37 INV-7": "fee at 16 :26:37 INV-7",
    }.items():
        assert read(tmp_path, MT940.replace("monthly fee", told))[0].lines[1].text == text


def test_camt_accepts_any_namespace_and_structured_invoice_numbers(tmp_path: Path) -> None:
    standard, plain = "urn:iso:std:iso:20022:tech:xsd:camt.053.001.08", read(tmp_path, CAMT)
    enveloped = CAMT.replace("<Document", "<Envelope><Document") + "</Envelope>"
    for content in (CAMT.replace(standard, "ISO:camt.053.001.02:APC:003"), CAMT.replace(standard, ""), enveloped):
        assert read(tmp_path, content) == plain
    assert read(tmp_path, CAMT.replace("<Cd>OPBD</Cd>", "<Prtry>OPBD</Prtry>")) == plain
    assert read(tmp_path, CAMT.replace("BOOK", "book").replace("DBIT", "dbit").replace(">12.5", ">+12.5")) == plain
    assert "A-9" in read(tmp_path, CAMT.replace("</Refs>", "<Prtry><Ref>A-9</Ref></Prtry></Refs>"))[0].lines[0].text
    more = "<Strd><RfrdDocInf><Nb>INV-6</Nb></RfrdDocInf></Strd><Strd><AddtlRmtInf>INV-7</AddtlRmtInf></Strd></RmtInf>"
    line, before = read(tmp_path, CAMT.replace("</RmtInf>", more))[0].lines[0], plain[0].lines[0]
    assert (line.text, line.legacy_fields) == ("rent for January INV-6 INV-7", (before.references, before.text))


@pytest.mark.parametrize(("told", "day"), [("270230", 28), ("270229", 28), ("280230", 29), ("280229", 29)])
def test_mt940_value_date_of_february_30_is_clamped_to_the_month_end(tmp_path: Path, told: str, day: int) -> None:
    content = MT940.replace("2612310102", told)
    assert {one.day for one in read(tmp_path, content)[0].lines} == {date(2000 + int(told[:2]), 2, day)}
    booked = MT940.replace("2612310102", f"{told}0301").replace("C270102", f"C{told[:2]}0301")
    assert {one.day for one in read(tmp_path, booked)[0].lines} == {date(2000 + int(told[:2]), 3, 1)}


@pytest.mark.parametrize(
    ("told", "opens", "closes", "day"),
    [
        ("2612310102", "261230", "270102", date(2027, 1, 2)),
        ("2603050102", "261230", "270102", date(2027, 1, 2)),  # the bank corrects what was long ago
        ("2701070102", "270102", "270102", date(2027, 1, 2)),
        ("2701021231", "261230", "270102", date(2026, 12, 31)),
        ("2601050105", "260101", "270102", date(2026, 1, 5)),  # of a whole year
        ("2701030103", "260101", "270102", date(2027, 1, 3)),
        ("2402290229", "230101", "250101", date(2024, 2, 29)),
    ],
)
def test_mt940_booking_year_is_inferred_from_the_statement_dates(
    tmp_path: Path, told: str, opens: str, closes: str, day: date
) -> None:
    content = MT940.replace("2612310102", told).replace("C261230", f"C{opens}").replace("C270102", f"C{closes}")
    assert {one.day for one in read(tmp_path, content)[0].lines} == {day}


@pytest.mark.parametrize("later_day", ["2027-01-02", "2027-01-03"])
def test_statements_listed_newest_first_are_put_in_order(tmp_path: Path, later_day: str) -> None:
    told = [("100.00", "108.00", "8"), ("108.00", "107.00", "-1"), ("107.00", "110.00", "3")]
    first, second, third = (camt(entry(amount), opening=opens, closing=closes) for opens, closes, amount in told)
    third = third.replace("2027-01-02", later_day)
    parts = [one.partition("<Stmt>")[2].partition("</Stmt>")[0] for one in (second, first)]
    newest_first = third.replace("</Stmt>", "</Stmt>" + "".join(f"<Stmt>{one}</Stmt>" for one in parts), 1)
    assert [one.closing for one in read(tmp_path, newest_first)] == [10800, 10700, 11000]
    with pytest.raises(MatchingError, match="a statement is missing in between"):
        read(tmp_path, newest_first.replace(f"<Stmt>{parts[0]}</Stmt>", ""))


DTD = '<!DOCTYPE Document [<!ENTITY a "b">]>'


@pytest.mark.parametrize(
    ("name", "content", "why"),
    [
        ("a.xml", CAMT.replace("12.500", "12.400"), "opens with 100.00 and adds up to 107.90, but closes with 108.00"),
        ("a.xml", CAMT.replace("12.500", "12.505"), "entry 1 of statement 1: the amount 12.505 is not exact"),
        ("a.xml", CAMT.replace("12.500", "12,50"), "entry 1 of statement 1: '12,50' is not an amount"),
        ("a.xml", CAMT.replace("2027-01-02T", "2027-02-30T"), "is not a date"),
        ("a.xml", CAMT.replace('Ccy="EUR">4.5', 'Ccy="SEK">4.5'), "entry 2 of statement 1 is in SEK"),
        ("a.xml", TWO, "closes with 108.00, and statement . .* opens with 100.00: a statement is missing"),
        ("a.xml", camt(entry("8"), head=DTD), "the file has a DTD"),
        ("a.xml", CAMT[:-200], "line [0-9]+: the XML is truncated or damaged"),
        ("a.xml", CAMT.replace("camt.053", "camt.054"), "the file is camt.054"),
        ("a.xml", MT940, "name implies camt.053, but its content is MT940"),
        ("a.sta", MT940.replace("D4,5", "D4;5"), "line 8: .* is not a booking"),
        ("a.sta", MT940.replace("D4,5", "D4.500"), "line 8: '4.500' is not an amount"),
        ("a.xml", CAMT.replace("camt.053", "camt.052"), "the file is camt.052, an interim report"),
        ("a.xml", CAMT.replace("camt.053", "pain.001"), "the file is pain.001, not camt.053"),
        ("a.bai", BAI2.replace("16,698,450", "16,698," + "4" * 5000), "line 7: '4{491} ... 4+' is not an amount"),
        ("a.sta", MT940.replace("D4,5", "D4,555"), "line 8: the amount 4.555 is not exact"),
        ("a.sta", MT940.replace(":61:261231", ":61:261331"), "line 5: 261331 is not a date"),
        ("a.sta", MT940.partition(":62F:")[0], "has no closing balance: the file is truncated"),
        ("a.bai", BAI2.replace("16,698,450", "16,698,460"), "line 8: the account adds up to 22510"),
        ("a.bai", BAI2.partition("\n98,")[0], "the last record is not the BAI2 trailer"),
        (
            "a.bai",
            BAI2.replace("BANK,1,270101", "BANK,2,270101"),
            "line 2: the group deletes the data of an earlier file",
        ),
        ("a.bai", BAI2.replace("BANK,1,270101", "BANK,4,270101"), "line 2: the group is a test"),
        ("a.csv", ADYEN.replace("19.7", "19.71", 1), "does not add up to its payout: 0.01 is left"),
        ("a.csv", ADYEN[:-30], "line 7"),
        ("a.csv", ADYEN.replace("2027-01-04", "04/01/2027"), "could begin with the day or the month"),
        ("a.csv", ADYEN_TITLES + "\n1,2,,Settled,,EUR,,1.234,,,,,7,2027-01-04\n", "'1.234' could have decimals or th"),
        ("a.csv", ADYEN.replace("ideal", "café").encode("cp1252"), "caf.*are not utf-8: name the file's encoding"),
        ("a.csv", b"PK\x03\x04rest", "the file is an Excel workbook"),
        ("a.csv", "a,b\n1,2\n", "the file's columns do not match adyen, paypal, stripe"),
        (
            "a.csv",
            ADYEN.replace("Markup", "Mark"),
            "stripe; for adyen it is missing 'Markup .NC.': describe them with --mapping",
        ),
        ("a.csv", ADYEN.replace("(NC)", "[NC]"), "stripe; for adyen it is missing 'Commission .NC.'"),
        (
            "a.csv",
            "id,Type,Amount,Net,Currency\n1,charge,2,2,eur\n",
            "for stripe it is missing 'created': describe them with",
        ),
        ("a.csv", STRIPE.replace(",20.00,", ",,"), "line 2 has an amount only under net, but needs both"),
        ("a.txt", " \n", "the file is empty"),
    ],
)
def test_inconsistent_or_ambiguous_file_is_rejected_with_a_reason(
    tmp_path: Path, name: str, content: str | bytes, why: str
) -> None:
    with pytest.raises(MatchingError, match=f"^{tmp_path / name}: .*{why}"):
        read(tmp_path, content, name)


def test_input_over_a_size_or_nesting_limit_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("apps.matching.reader.require_short_lines", partial(require_short_lines, bytes_max=1 << 18))
    long = "x" * (1 << 18)
    for content, why in {
        CAMT.replace(
            'Ccy="EUR">4.5', f'Ccy="{long}">4.5'
        ): "line 5: a text or attribute exceeds the size limit of 256 KiB",
        MT940.replace("monthly fee", long): "line 9: a line exceeds the size limit of 256 KiB",
        ADYEN.replace("ideal", long[:200_000]): "line 4: a cell has more than 131072 characters",
        camt(entry("8.00", "<a>" * 30_000)): "nested more than 1000 deep",
    }.items():
        with pytest.raises(MatchingError, match=why):
            read(tmp_path, content)
    mapping = tmp_path / "deep.toml"
    for content, why in {
        "a = " + "[\n" * 2000: "nested too deep",
        "a." * 2000: "line exceeds the size limit of 2 KiB",
    }.items():
        mapping.write_text(content)
        with pytest.raises(MatchingError, match=why):
            read_mapping(mapping)
    os.mkfifo(tmp_path / "pipe")
    with pytest.raises(InputFileError, match="a pipe that received no data"):
        read_input_file(tmp_path / "pipe", timeout_s=0.01)
    with pytest.raises(InputFileError, match="size limit of 1 KiB"):
        read_input_file(Path("/dev/zero"), 1 << 10)


def test_column_mapping_accepts_a_string_in_place_of_a_list(tmp_path: Path) -> None:
    mapping = tmp_path / "own.toml"
    columns = (
        '[columns]\ndate = "Day"\ncurrency = "Cur"\nnet = "Sum"\ntype = "What"\nfees = "Fee"\nreferences = "Ref"\n'
    )
    mapping.write_text(f'{columns}[kinds]\nrefund = "Back"\n[skip]\nState = "Open"\n')
    told = ReadOptions(mapping=read_mapping(mapping))
    content = "Day,Cur,Sum,Fee,Ref,What,State\n2027-01-04,EUR,-5,0,R-1,Back,Done\n2027-01-04,EUR,7,0,R-2,Sale,Open\n"
    (found,) = read(tmp_path, content, told=told)
    assert [(one.amount, one.references, one.kind) for one in found.lines] == [(-500, ("R-1",), LineKind.REFUND)]
    for title in ("Ref", "State"):
        with pytest.raises(MatchingError, match=f"for own it is missing '{title}'"):
            read(tmp_path, content.replace(title, "Another", 1), told=told)


def test_read_options_override_the_encoding_and_date_order(tmp_path: Path) -> None:
    old = ADYEN.replace("ideal", "café").replace("2027-01-04", "04/01/2027").encode("cp1252")
    (found,) = read(tmp_path, old, told=ReadOptions("cp1252", FormatHints(day_order="dmy")))
    assert "café" in found.lines[2].text
    assert found.lines[2].day == date(2027, 1, 4)
