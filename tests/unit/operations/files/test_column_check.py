"""Tests that the import, `match` and a payroll book a file only if they understand every column that matters."""

import random
import re
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from apps.jobs.payroll import read_payroll
from apps.jobs.payroll_mapping import read_payroll_mapping
from apps.matching.reader import ReadOptions
from apps.matching.settlement import read_mapping
from engine.core.settings import Ledger
from engine.exit_codes import EngineStopped
from operations.common.values import parse_id
from operations.files.errors import MatchingError, list_details
from operations.history_import.problems import BadRows
from postingengine import id_of_name
from tests.support.apps import statement_files
from tests.support.apps.old_books import import_books, read_rows, write_parquet
from tests.support.apps.statement_files import EURO
from tests.support.seeds import seeds

Reader = Callable[..., list[int]]
ACCOUNTS = "id\nann\nbank\n"
SENTENCES = [f"{letter}ana bought a {letter}ox" for letter in "bcdfghjklmnp"]


def build_file(title: str, cells: Sequence[str], amounts: Sequence[object] = (), amount_title: str = "amount") -> str:
    """Return a file that all three readers accept. By default, row `n` has the amount `n`."""
    amounts = amounts or [f"{number}.00" for number in range(1, len(cells) + 1)]
    rows = enumerate(zip(amounts, cells, strict=True), 1)
    lines = (f"{number};2024-03-14;name:ann;bank;{amount};{cell}\n" for number, (amount, cell) in rows)
    return f"id;date;account;counterparty;{amount_title};{title}\n{''.join(lines)}"


def read_history(folder: Path, text: str | bytes, rules: str = "") -> list[int]:
    data = folder / f"data{len(list(folder.iterdir()))}"
    import_books(data, accounts=ACCOUNTS, transfers=text, mapping=f"[transfers]\n{rules}")
    return [post.amount if post.credit == id_of_name("ann").bytes else -post.amount for post in read_rows(data)]


def read_statement(folder: Path, text: str, rules: str = "") -> list[int]:
    net = "" if "net =" in rules else 'net = "amount"'
    (folder / "bank.toml").write_text(f'[columns]\ndate = "date"\n{net}\n{rules}')
    (statement,) = statement_files.read(folder, text, told=ReadOptions(mapping=read_mapping(folder / "bank.toml")))
    return [line.amount for line in statement.lines]


def read_payments(folder: Path, text: str, rules: str = "") -> list[int]:
    (folder / "pay.toml").write_text(f"[columns]\n{rules}")
    return read_payroll(text, EURO, parse_id, mapping=read_payroll_mapping(folder / "pay.toml")).amounts


def refuse(read: Callable[..., object], *arguments: object, **options: object) -> str:
    with pytest.raises((BadRows, MatchingError)) as raised:
        read(*arguments, **options)
    return "\n".join(getattr(raised.value, "problems", None) or [str(raised.value), *list_details(raised.value)])


def find_line(output: str, start: str) -> str:
    (line,) = re.findall(rf"(?m)^ *({start}.*)", output)
    return line


ALL_READERS = pytest.mark.parametrize("read", [read_history, read_statement, read_payments])
STATEMENT_READERS = pytest.mark.parametrize("read", [read_history, read_statement])


@ALL_READERS
@pytest.mark.parametrize(
    ("title", "cells"),
    [("txn_status", ("ok", "RJCT", "void")), ("Tila", ("OK", "hylätty", "")), ("currency", ("€", "KES", "USD"))],
)
def test_printed_lines_decide_the_unknown_values(tmp_path: Path, read: Reader, title: str, cells) -> None:
    output = refuse(read, tmp_path, text := build_file(title, [*cells, cells[1]]))
    assert re.search(f"'{cells[1]}' +2 rows, sum 6.00: undecided, first in line 3", output)
    assert re.search(f"'{cells[0]}' +1 row, sum 1.00: harmless", output)
    skip, keep = find_line(output, "skip"), find_line(output, "keep")
    assert (read(tmp_path, text, skip), read(tmp_path, text, keep)) == ([100], [100, 200, 300, 400])
    assert f"'{cells[2]}'" in refuse(read, tmp_path, text, f'skip.{title} = ["{cells[1]}"]')
    with pytest.raises((EngineStopped, MatchingError), match="in both `skip` and `keep`"):
        read(tmp_path, text, f"{skip}\n{keep}")


@ALL_READERS
@pytest.mark.parametrize(
    ("title", "cells"),
    [
        ("status", ["FAILED"] * 2),
        ("livemode", ["true", "false"]),
        ("is_active", ["0", "0"]),
        ("version", ["1", "2", "3"]),
        ("type", ["payment", "refund"]),
        ("channel", ["posted", "expired"]),
        ("", ["", "x"]),
        ("Freigabe", ["Von HR freigegeben", "Wartet auf Freigabe", "Vom Leiter abgelehnt"]),
        (
            "processor_response",
            [f"{'Approved auth' if number else 'Declined ref'} 81{number:02}" for number in range(30)],
        ),
        ("processor_message", ["Approved auth 8100", "Declined ref 8101"]),
        ("Vastaus", ["OK-8100", "NOK-8101", "OK-8102"]),
        ("status", [f"ok {number}" for number in range(9000)] + ["failed 9000"]),
        ("category", ["Salary", "Cancelled"]),
        ("Category name", ["Salary", "Storno"]),
        ("channel", ["web", "sandbox"]),
        ("livemode", ["false", "false"]),
        ("tuotanto", ["false", "false"]),
        ("sztornó_dátuma", ["2026-04-10", ""]),
        ("peruttu", ["0", "1775901600"]),
        ("Order cancelled on", ["2026-04-10", "2026-04-11"]),
        ("method", ["card", "declined_card"]),
        ("tags", ["vip", "USD"]),
        ("tags", ["vip", "amount in USD"]),
        ("tags", ["vip", "vip,chargeback"]),
        ("category", ["Pets", "Not approved or not settled"]),
        ("not_deleted", ["false", "false"]),
        ("passed_test", ["false", "false"]),
        ("note", ["thanks", "", "FAILED"]),
        ("note", ["thanks", "On hold - left in November"]),
        ("processor_code", ["00", "05"]),
        ("tarkkuus", ["100", "100"]),
        ("Laji", ["Pets", "Garden"]),
        ("Selite", [*SENTENCES, "Cancelled"]),
        ("Selite", [*SENTENCES, *["Hyvä"] * 20]),
        ("Selite", [f"{('Hyvä', 'Huono')[index % 2]} {text}" for index, text in enumerate(SENTENCES)]),
        ("Selite", [f"{text} {('hyvä', 'huono')[index % 2]}" for index, text in enumerate(SENTENCES)]),
        ("Rejected because", SENTENCES),
        ("reversal_id", ["R-100234", "R-100871"]),
        ("category", ["sale", "Refund"]),
        ("Salary", ["yes", "no"]),
        ("replaced_by", ["", "TX-1000234"]),
        ("error", ["none"] * 1500 + [f"timeout {number}" for number in range(1100)]),
        ("gone", [f"2024-01-01 10:{number // 60:02}:{number % 60:02}" for number in range(2500)] + [""]),
    ],
)
def test_column_that_singles_out_rows_is_refused(tmp_path: Path, read: Reader, title: str, cells) -> None:
    assert "is not known as harmless" in refuse(read, tmp_path, build_file(title, cells))


@ALL_READERS
def test_harmless_columns_need_no_decision(tmp_path: Path, read: Reader) -> None:
    columns = {
        "Notes": ("", "call Bo", "ok"),
        "Channel": ("partner-acme", "partner-acme", "shop"),
        "via": ("web", "App", "web"),
        "Cost center": ("10", "10", "20"),
        "is_test": ("false", "false", "false"),
        "deleted_at": ("", "", ""),
        "is_active": ("1", "1", "1"),
        "version": ("1", "1", "1"),
        "Měna": ("EUR", "€", "eur"),
        "Afdeling": ("IT", "Verkoop", "IT"),
        "Tilinumero": ("NL91ABNA0417164300", "DE89370400440532013000", "NL20INGB0001234567"),
        "Original currency": ("USD", "", ""),
        "Started date": ("2024-03-14 10:00", "2024-03-14 11:00", "2024-03-14 11:00"),
        "Arkistotunnus": ("A-100234", "A-100871", "A-100902"),
        "Category": ("Pets", "", "Food & Drink"),
        "Pay method": ("Klarna", "Faster Payments", "Klarna"),
        "Sous-catégorie": ("Supermarché", "Loyer", ""),
        "Payment provider": ("Mollie", "Mollie", "Nets"),
        "Job title": ("Test engineer", "Clerk", "Clerk"),
        "etl_loaded": ("2026-02-01 10:00",) * 3,
        "_etl_deleted": ("false",) * 3,
        "Active": ("Active", "yes", "Active"),
        "Paino": ("12", "0.75", "12"),
        "Payee": ("Ann Berg", "Bo Lund", "Oy Kala ja Liha"),
    }
    for title in ("Notes", "Channel", "Category", "Pay method", "Sous-catégorie") if read is read_payments else ():
        assert f"under {title!r}" in refuse(read, tmp_path, build_file(title, columns.pop(title)))
    text = build_file(";".join(columns), list(map(";".join, zip(*columns.values(), strict=True))))
    assert read(tmp_path, text) == [100, 200, 300]
    texts = [f"{text[:4].title()} {text[-3:].title()}" for text in SENTENCES] if read is read_payments else SENTENCES
    assert len(read(tmp_path, build_file("Selite", texts))) == len(texts)


def test_free_text_in_only_some_rows_stops_only_where_money_moves(tmp_path: Path) -> None:
    text = build_file("Syy", ["", *SENTENCES])
    assert len(read_statement(tmp_path, text)) == 13
    assert "under 'Syy'" in refuse(read_payments, tmp_path, text)
    output = refuse(read_history, tmp_path, text)
    assert len(read_history(tmp_path, text, find_line(output, "keep.syy = true"))) == 13
    assert sum(sentence in output for sentence in SENTENCES) <= 1


@pytest.mark.parametrize("title", ["note", "Bemerkung", "description", "Department", "Huom"])
@pytest.mark.parametrize("note", ["Paid in cash", "Left the company", "bar ausgezahlt", "DO NOT PAY", "x"])
def test_payroll_stops_at_any_note_that_only_some_lines_have(tmp_path: Path, title: str, note: str) -> None:
    text = build_file(title, ["", note, ""])
    assert repr(note) in refuse(read_payments, tmp_path, text)
    assert read_payments(tmp_path, text, f'skip.{title} = ["{note}"]') == [100, 300]


def test_error_of_a_formula_is_not_reported_as_a_currency(tmp_path: Path) -> None:
    text = build_file("description", ["Pay"] * 3, ["1.00", "#DIV/0!", "2.00"])
    assert "line 3, amount: '#DIV/0!' is not an amount" in refuse(read_payments, tmp_path, text)


@pytest.mark.parametrize("note", ["DO NOT PAY", "Left the company", "bar ausgezahlt"])
def test_payroll_stops_at_a_note_among_descriptions_that_name_each_payee(tmp_path: Path, note: str) -> None:
    descriptions = ["Lön mars Ann Berg", "Lön mars Bo", "Lön mars Cem van Dijk"]
    assert read_payments(tmp_path, build_file("description", descriptions)) == [100, 200, 300]
    descriptions[1] = note
    assert repr(note) in refuse(read_payments, tmp_path, build_file("description", descriptions))


@pytest.mark.parametrize(
    ("title", "cells"),
    [
        ("Tegenrekeninghouder", ["Bakker BV", "Voorbeeldbank", "J. Visser", "Bakker BV"]),
        ("Saaja", ["Huber KG", "", "", "Hausverwaltung Berg"]),
        ("Ellenszámla", ["HU42117730161111101800000000", "", "", ""]),
        ("Vastatili", ["NL11TEST0000000001", "", "NL11TEST0000000002", ""]),
        ("Viite", ["", "RF18 5390 0754", "", "1232"]),
        ("Rodzaj operacji", ["przelew", "karta", "karta", "przelew"]),
        ("Получатель", ["Иван Петров", "", "ООО Ромашка", ""]),
    ],
)
def test_statement_needs_no_decision_for_names_references_and_types(tmp_path: Path, title: str, cells) -> None:
    assert read_statement(tmp_path, build_file(title, cells, ["1.00", "-2.00", "-3.00", "-4.00"])) == [
        100,
        -200,
        -300,
        -400,
    ]


@pytest.mark.parametrize(
    ("title", "cells"),
    [
        ("Állapot", ["könyvelt", "könyvelt", "függő", "könyvelt"]),
        ("Merkintä", ["", "", "varaus", ""]),
        ("Kirjattu", ["2024-03-14", "2024-03-14", "", "2024-03-15"]),
        ("Rodzaj operacji", ["przelew", "karta", "saldo", "przelew"]),
        ("Typ", ["Karte", "Karte", "Karte vorgemerkt", "Karte"]),
        ("", ["20", "20", "20", "86"]),
    ],
)
def test_signed_statement_stops_at_pending_and_balance_rows(tmp_path: Path, title: str, cells) -> None:
    text = build_file(title, cells, ["1.00", "-2.00", "-3.00", "-4.00"])
    assert "not known as harmless" in refuse(read_statement, tmp_path, text)


@ALL_READERS
def test_text_that_is_the_same_in_all_rows_passes_unless_it_may_give_a_side_unit_or_status(
    tmp_path: Path, read: Reader
) -> None:
    amounts = ["1.00", "2.00", "3.00" if read is read_payments else "-3.00"]
    assert len(read(tmp_path, build_file("Yhtiö", ["Kala Oy"] * 3, amounts))) == 3
    for title, text in (
        ("Yhtiö", "Draft 2"),
        ("Yhtiö", "Kenyan shilling"),
        ("Yhtiö", "in KES"),
        ("Yhtiö", "Card refund"),
        ("Yhtiö", "true"),
        ("Moneda", "Ksh"),
        *[("type", "palautus")] * (read is not read_statement),
        ("status", "luonnos"),
        ("Order cancelled by", "Kala Oy"),
    ):
        assert f"{title!r}" in refuse(read, tmp_path, build_file(title, [text] * 3, amounts))
    whole_amounts = [amount.removesuffix(".00") for amount in amounts]
    assert "'senttiä'" in refuse(read, tmp_path, build_file("Yksikkö", ["senttiä"] * 3, whole_amounts))
    queued = build_file("Tila", ["jonossa"] * 3, amounts)
    for rule in ("skip", "keep"):
        assert "'jonossa'" in refuse(read, tmp_path, queued, f'{rule}.Tila = ["muu"]')
    if read is not read_payments:
        assert "'Otto'" in refuse(read, tmp_path, build_file("Suunta", ["Otto"] * 3))


@STATEMENT_READERS
def test_signs_prove_a_category_or_a_copy_of_the_amounts_but_no_status(tmp_path: Path, read: Reader) -> None:
    signed = ["1.00", "-2.00"]
    assert read(tmp_path, build_file("Money out", ["", "2.00"], signed)) == [100, -200]
    assert "under 'Money out'" in refuse(read, tmp_path, build_file("Money out", ["", "2.00"]))
    assert read(tmp_path, build_file("Category", ["Pets", "Withdrawal"], signed)) == [100, -200]
    assert "'Withdrawal'" in refuse(read, tmp_path, build_file("Category", ["Pets", "Withdrawal"]))
    assert "'Cancelled'" in refuse(read, tmp_path, build_file("Category", ["Income", "Cancelled"], signed))


@STATEMENT_READERS
def test_copy_of_the_amounts_is_no_running_balance(tmp_path: Path, read: Reader) -> None:
    text = build_file("status;Local amount", ["RJCT;1.00", "posted;2.00"])
    assert "'RJCT' under 'status'" in refuse(read, tmp_path, text)


def test_final_balances_prove_that_every_row_counts(tmp_path: Path) -> None:
    def run(title: str, cells: Sequence[str], balance: int, accounts: str = ACCOUNTS) -> int:
        files = {"transfers": build_file(title, cells), "balances": f"account,balance\nann,{balance}\n"}
        return import_books(tmp_path / "data", is_dry_run=True, accounts=accounts, **files).transfers

    assert run("Laji", ["alfa", "beta"], 3) == 2
    assert re.search("(?s)under 'Laji'.*the balance is 1.00", refuse(run, "Laji", ["alfa", "beta"], 1))
    assert "under 'Laji'" in refuse(run, "Laji", ["alfa", "beta"], 3, f"{ACCOUNTS}bob\n")
    assert "under 'Laji'" in refuse(run, "Laji", ["alfa", "beta"], 3, "id,limit\nann,\nbank,debits\n")
    assert "is in KES" in refuse(run, "Laji", ["EUR", "KES"], 3)
    assert "under 'Laji'" in refuse(run, "Laji", ["major", "cents"], 3)
    assert "under 'Laji'" in refuse(run, "Laji", ["senttiä", "senttiä"], 3)


@pytest.mark.parametrize(
    ("title", "cells"),
    [
        ("Category", ["Salary", "Deduction"]),
        ("Payment method", ["Bank transfer", "Cash"]),
        ("Payment method", ["SEPA", "Cheque"]),
        ("Paid on", ["2026-12-18", "2026-12-19"]),
        ("Notes", ["New starter", "Already paid"]),
        ("Notes", ["New starter", "Please don't pay him this month"]),
        ("Notes", ["New starter", "On hold until March"]),
        ("Notes", ["New starter", "Not to be paid in May"]),
        ("Bemerkung", ["Neu", "Bitte noch nicht auszahlen"]),
        ("Notes", ["New starter", "Do not process"]),
        ("Notes", ["New starter", "No payment this month"]),
        ("Notas", ["Nuevo", "No pagar"]),
        ("Notes", ["New starter", "Not approved, ask HR"]),
    ],
)
def test_payroll_stops_at_lines_that_are_not_to_be_paid_by_transfer(tmp_path: Path, title: str, cells) -> None:
    assert f"{cells[1]!r} under {title!r}" in refuse(read_payments, tmp_path, build_file(title, cells[1:]))
    assert read_payments(
        tmp_path, build_file(title, cells), f'skip."{title}" = {cells[1:]}\nkeep."{title}" = true'
    ) == [100]


@ALL_READERS
@pytest.mark.parametrize(
    "heading", ["All amounts in thousands", "Figures in lakhs", "Unit: TEUR", "Statement (in 000s)"]
)
def test_heading_that_gives_a_unit_is_refused(tmp_path: Path, read: Reader, heading: str) -> None:
    text = build_file("note", [""])
    output = refuse(read, tmp_path, f"{heading}\n{text}")
    assert repr(heading) in output
    assert read(tmp_path, f"{heading}\n{text}", find_line(output, "keep")) == [100]
    assert read(tmp_path, f"Thousand Oaks Ltd\nLimit 5,000\nAll amounts in EUR\n{text}") == [100]


@pytest.mark.parametrize(
    "note",
    [
        "On hold",
        "do not pay",
        "cancelled",
        "canceled",
        "rejected",
        "blocked",
        "deleted",
        "voided",
        "gesperrt",
        "storniert",
        "annulé",
    ],
)
def test_payroll_stops_at_each_note_at_which_earlier_releases_stopped(tmp_path: Path, note: str) -> None:
    for title in ("Notes", "Category", "Huom"):
        assert f"{note!r}" in refuse(read_payments, tmp_path, build_file(title, [*SENTENCES, note]))


@pytest.mark.parametrize("title", ["Notes", "description"])
def test_payroll_stops_at_a_note_after_more_wordings_than_a_profile_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, title: str
) -> None:
    monkeypatch.setattr("operations.files.column_profiles.VALUES_MAX", 4)
    # The first block of rows fills the counts, the second fills the wordings, and the third has the note.
    notes = [f"{'Bonus' if number % 9 else 'Salary'} {number}" for number in range(4800)]
    assert "'Do not pay'" in refuse(read_payments, tmp_path, build_file(title, [*notes, "Do not pay"]))


def test_advice_fits_the_contents_of_the_column(tmp_path: Path) -> None:
    output = refuse(
        read_payments, tmp_path, build_file("note", [""], (), "Pay (thousands)"), 'amount = "Pay (thousands)"'
    )
    assert "Write the full amounts" in output and "minor" not in output
    output = refuse(read_history, tmp_path, build_file("deleted_at", ["2026-04-10", "2026-04-11"]))
    assert "skip.deleted_at = true" in output and "side =" not in output
    text = build_file("livemode", ["true", "false"])
    assert read_history(tmp_path, text, find_line(refuse(read_history, tmp_path, text), "skip")) == [100]
    assert "skip.tuotanto = true" not in refuse(read_history, tmp_path, build_file("tuotanto", ["true", "false"]))
    text = "id,date,debit,credit,amount,type\n1,2024-03-04,bank,ann,5,deposit\n2,2024-03-05,bank,ann,2,auth\n"
    assert 'deposit = "?"' in find_line(refuse(read_history, tmp_path, text), "side =")


@pytest.mark.parametrize("cells", [("Income", "Expense"), ("Money in", "Money out")])
@pytest.mark.parametrize("title", ["Category", "Details"])
def test_words_for_the_direction_never_leave_expenses_positive(tmp_path: Path, title: str, cells) -> None:
    text = f"Date,Amount,{title}\n2026-12-16,250.00,{cells[0]}\n2026-12-17,40.00,{cells[1]}\n"
    assert [line.amount for line in statement_files.read(tmp_path, text)[0].lines] == [25000, -4000]
    assert repr(cells[1]) in refuse(read_statement, tmp_path, text, f'text = "{title}"')
    assert "No amount is negative" in refuse(statement_files.read, tmp_path, text.replace(cells[1], "Meno"))


def test_harmless_columns_of_old_mappings_need_no_decision(tmp_path: Path) -> None:
    text = build_file("Af Bij;Code;Mutatiesoort", ["Af;BA;Betaalautomaat", "Bij;GT;Online bankieren"])
    assert read_statement(tmp_path, text, 'side = "Af Bij"') == [-100, 200]
    text = build_file("Category", ["Sales", "Groceries"], ["1.00", "-2.00"])
    assert read_statement(tmp_path, text) == [100, -200]
    assert import_books(tmp_path / "data", accounts="id,risk_rating\na,Low\nb,High\n", is_dry_run=True).accounts == 2


def test_fixed_currency_overrules_only_a_column_of_original_currencies(tmp_path: Path) -> None:
    rule, rows = 'currency = "EUR"', ["EUR;11.00", "USD;13.00", "GBP;16.00"]
    for titles in ("Local currency;Local amount", "Currency;Balance"):
        assert read_statement(tmp_path, build_file(titles, rows), rule) == [100, 200, 300]
    for titles in ("Currency;Local amount", "Currency;Balance"):
        assert "is in USD" in refuse(read_statement, tmp_path, build_file(titles, ["EUR;11.00", "USD;2.00"]), rule)


def test_proposal_follows_the_running_balance(tmp_path: Path) -> None:
    text = "Date,Amount,Fee,Balance\n2026-12-16,100.00,0.00,100.00\n2026-12-18,-50.00,1.00,49.00\n"
    assert 'gross = "Amount"' in refuse(statement_files.read, tmp_path, text)
    assert 'net = "Amount"' in refuse(statement_files.read, tmp_path, text.replace("49.00", "50.00"))
    text = "Date;Selite;Amount;Saldo\n2026-12-16;Acme;250,00;250,00\n2026-12-17;ICA;-40,00;210,00\n"
    assert [line.text for line in statement_files.read(tmp_path, text)[0].lines] == ["Acme", "ICA"]
    assert "'ICA' under 'Selite'" in refuse(statement_files.read, tmp_path, text.replace("210,00", "250,00"))


@pytest.mark.parametrize(
    "titles",
    [
        "Original currency;Original amount;Payment currency;Payment amount",
        "Ursprungswährung;Ursprungsbetrag;Zahlungswährung;Zahlungsbetrag",
        "Oorspronkelijke valuta;Oorspronkelijk bedrag;Valuta;Geboekt bedrag",
        "Waluta A;Kwota A;Waluta B;Kwota B",
    ],
)
@pytest.mark.parametrize("rule", ["", 'currency = "EUR"', 'currency = "{}"'])
def test_original_amount_is_neither_proposed_nor_read_as_the_booked_one(tmp_path: Path, titles: str, rule: str) -> None:
    _, original, currency, booked = titles.split(";")
    text = f"date;{titles}\n2026-11-23;EUR;560.00;EUR;560.00\n2026-11-24;EUR;-60.00;EUR;-60.00\n"
    proposed = find_line(refuse(statement_files.read, tmp_path, text), "net")
    assert proposed.startswith('net = "?"' if "Kwota" in titles else f'net = "{booked}"')
    text += "2026-12-15;USD;-117.00;EUR;-100.00\n"
    assert "is in USD" in refuse(read_statement, tmp_path, text, f'net = "{original}"\n{rule.format(currency)}')
    if "Kwota" not in titles:
        assert read_statement(tmp_path, text, f"{proposed}\n{rule.format(currency)}") == [56000, -6000, -10000]


def test_original_currency_may_belong_to_the_amount_if_only_a_billing_amount_stands_beside_it(tmp_path: Path) -> None:
    text = build_file("Original currency;Billing amount", ["EUR;-5.00", "USD;-100.00"], ["-5.00", "-117.00"])
    assert "is in USD" in refuse(read_statement, tmp_path, text)


@pytest.mark.parametrize(
    ("titles", "proposed"),
    [
        ("Source fee amount;Source amount (after fees);Target amount (after fees)", "?"),
        ("Source fee amount;Source amount (after fees);Exchange rate", "Source amount (after fees)"),
        ("Source fee amount;Original amount;Exchange rate", "?"),
        ("Amount;Net;Tax", "?"),
        ("Kulu;Määrä;Muu", "?"),
    ],
)
def test_one_of_several_amounts_is_proposed_only_with_evidence(tmp_path: Path, titles: str, proposed: str) -> None:
    text = f"date;{titles}\n2026-11-23;0.41;100.00;117.00\n2026-11-24;0.52;60.00;70.20\n"
    assert find_line(refuse(statement_files.read, tmp_path, text), "net").startswith(f'net = "{proposed}"')
    assert find_line(refuse(read_history, tmp_path, text), "amount =").startswith(f'amount = "{proposed}"')


def test_running_balance_chooses_among_several_amounts(tmp_path: Path) -> None:
    text = "Date;Amount;Net;Balance\n2026-11-23;11.00;10.00;10.00\n2026-11-24;-3.00;-4.00;6.00\n"
    assert [line.amount for line in statement_files.read(tmp_path, text)[0].lines] == [1000, -400]


@pytest.mark.parametrize(
    ("titles", "cells"),
    [("Bokföringsdag;Valuta", "2026-12-18;EUR"), ("Valuta;Munt", "2026-12-18;EUR"), ("Päivä;Time", "2026-12-18;12:30")],
)
def test_date_column_is_judged_by_its_values(tmp_path: Path, titles: str, cells: str) -> None:
    text = f"{titles};Belopp\n{cells};-2,50\n"
    (statement,) = statement_files.read(tmp_path, text)
    assert [(str(line.day), line.amount) for line in statement.lines] == [("2026-12-18", -250)]
    if "EUR" in text:
        assert "SEK" in refuse(statement_files.read, tmp_path, text.replace("EUR", "SEK"))


def test_column_that_marks_pending_rows_counts_as_a_status(tmp_path: Path) -> None:
    text = "Datum;Betrag;Info\n2026-12-16;-2,50;Umsatz gebucht\n2026-12-17;-1,00;Umsatz vorgemerkt\n"
    assert "no status column" not in str(statement_files.read(tmp_path, text)[0].skipped_checks)


@pytest.mark.parametrize("read", [read_statement, read_payments])
@pytest.mark.parametrize("seed", seeds(5, 200))
def test_invented_marks_are_never_booked(tmp_path: Path, read: Reader, seed: int) -> None:
    generator = random.Random(seed)
    title, good, *bad = ("".join(generator.choices("qxzvkj", k=generator.randint(4, 7))) + end for end in "abcd")
    good, bad = generator.choice(((good, bad), ("", bad), (good, [""]), ("0", ["1"]), ("Y", ["N"]), ("7", ["8", "19"])))
    cells = [good, bad[0], *generator.choices([good, good, *bad], k=generator.choice((0, 1, 5, 60)))]
    generator.shuffle(cells)
    text = build_file(title, cells)
    assert repr(title) in refuse(read, tmp_path, text)
    amounts = read(tmp_path, text, f"skip.{title} = {bad}\nkeep.{title} = {[good]}")
    assert amounts == [100 * number for number, cell in enumerate(cells, 1) if cell == good]


@pytest.mark.parametrize(
    ("read", "field"), [(read_history, "amount"), (read_statement, "net"), (read_payments, "amount")]
)
def test_title_of_the_amounts_must_fit_their_currency_and_unit(tmp_path: Path, read: Reader, field: str) -> None:
    for title in ("amount_cents", "Summa senteissä"):
        text, rule = build_file("note", [""], [1250], title), f'{field} = "{title}"\n'
        output = refuse(read, tmp_path, text, rule)
        minor_line = find_line(output, r"\w*minor")
        assert read(tmp_path, text, rule + minor_line) == [1250]
        assert read(tmp_path, text, rule + find_line(output, "keep")) == [125000]
    for title in ("Amount (USD)", "amount_usd"):
        assert "is in USD" in refuse(read, tmp_path, build_file("note", [""], (), title), f'{field} = "{title}"')
    assert read(tmp_path, build_file("note", [""], (), "Summa EUR"), f'{field} = "Summa EUR"') == [100]


@STATEMENT_READERS
def test_unknown_side_is_translated_or_repeats_the_signs(tmp_path: Path, read: Reader) -> None:
    text = build_file("D/K", "KDK")
    side = find_line(refuse(read, tmp_path, text), "side").replace("?", "credit")
    assert read(tmp_path, text, side) == read(tmp_path, text.replace(";2.00", ";-2.00")) == [100, -200, 300]


@STATEMENT_READERS
def test_running_balance_proves_only_the_values_that_moved_it(tmp_path: Path, read: Reader) -> None:
    rows = ["alfa;11.00", "beta;13.00", "gamma;16.00", "beta;20.00"]
    assert read(tmp_path, build_file("Laji;Jäljellä", rows)) == [100, 200, 300, 400]
    rows = ["beta;11.00", "beta;13.00", "gamma;13.00", "beta;17.00"]
    assert find_line(refuse(read, tmp_path, build_file("Laji;Jäljellä", rows)), "skip").startswith(
        'skip.laji = ["gamma"]'
    )


@STATEMENT_READERS
def test_falling_balance_reveals_withdrawals_without_a_sign(tmp_path: Path, read: Reader) -> None:
    assert "falls by the amount in 1 of" in refuse(read, tmp_path, build_file("Balance", ["11.00", "9.00", "12.00"]))
    assert read(tmp_path, build_file("Balance", ["15.00", "10.00", "5.00"], [5] * 3)) == [500] * 3


def test_refund_between_two_accounts_can_be_turned_around(tmp_path: Path) -> None:
    text = "id,date,debit,credit,amount,type\n1,2024-03-04,bank,ann,5,payment\n2,2024-03-05,bank,ann,2,refund\n"
    output = refuse(read_history, tmp_path, text)
    rules = "\n".join(find_line(output, start) for start in ("account =", "counterparty =", "side ="))
    assert "'refund'" in refuse(read_history, tmp_path, text, find_line(output, "side =").replace("?", "credit"))
    assert read_history(tmp_path, text, rules.replace("?", "debit", 1).replace("?", "credit")) == [500, -200]


def test_currency_of_each_row_must_be_that_of_its_account(tmp_path: Path) -> None:
    files = {"accounts": "id,ledger\na,EUR\nb,EUR\nc,USD\nd,USD\n", "is_dry_run": True}
    files["ledgers"] = [Ledger(1, "EUR", 2), Ledger(2, "USD", 2)]
    text = "id,date,debit,credit,amount,Whg\n1,2024-03-04,a,b,5,EUR\n2,2024-03-04,c,d,5,USD\n"
    assert import_books(tmp_path / "data", transfers=text, **files).transfers == 2
    assert "is in USD" in refuse(import_books, tmp_path / "data", transfers=text.replace("c,d", "a,b"), **files)


def test_ignored_parquet_columns_may_have_any_type(tmp_path: Path) -> None:
    columns = {"id": [1], "date": ["2024-03-04"], "debit": ["bank"], "credit": ["ann"], "amount": [5]}
    assert read_history(tmp_path, write_parquet(columns | {"notes": [["a"]], "rate": [1e300]})) == [500]
    assert "under 'test'" in refuse(read_history, tmp_path, write_parquet(columns | {"test": [True]}))


def test_total_of_a_payroll_may_include_the_skipped_lines(tmp_path: Path) -> None:
    text, rule = "account,amount,status\nname:a,5,approved\nname:b,6,draft\nTotal,11,\n", 'skip.status = ["draft"]'
    assert read_payments(tmp_path, text, rule) == read_payments(tmp_path, text.replace("11", "5"), rule) == [500]
    assert "has the total 12" in refuse(read_payments, tmp_path, text.replace("11", "12"), rule)


@pytest.mark.parametrize(
    "text",
    [
        "Date,Description,Amount,Balance\n2026-12-16,Rent,250.00,250.00\n2026-12-17,Fee,-4.90,245.10\n",
        "Posted Date,Memo,Paid out,Paid in\n2026-12-16,Rent,,250.00\n2026-12-17,Fee,4.90,\n",
        "Konto 1\nBuchungstag;Valuta;Text;Umsatz;S/H\n16.12.26;18.12.26;Rent;250,00;H\n17.12.26;18.12.26;Fee;4,90;S\n",
        "Päivä;Text;Määrä;Jäljellä\n2026-12-16;Rent;250,00;300,00\n2026-12-17;Fee;-4,90;295,10\n",
        "created,description,amount_cents\n1797415270,Rent,25000\n1797501670,Fee,-490\n",
    ],
)
def test_plain_bank_file_is_read_with_a_mapping_that_can_be_saved(tmp_path: Path, text: str) -> None:
    (statement,) = statement_files.read(tmp_path, text)
    lines = [(line.day.day, line.amount, line.text) for line in statement.lines]
    assert lines == [(16, 25000, "Rent"), (17, -490, "Fee")]
    (tmp_path / "saved.toml").write_text("\n".join(statement.proposed_lines))
    options = ReadOptions(mapping=read_mapping(tmp_path / "saved.toml"))
    assert statement_files.read(tmp_path, text, told=options)[0].lines == statement.lines


def test_ambiguous_file_gets_a_proposal_that_works(tmp_path: Path) -> None:
    output = refuse(statement_files.read, tmp_path, text := "Date;Määrä\n2026-12-16;2,50\n")
    assert read_statement(tmp_path, text, find_line(output, "net")) == [250]
    output = refuse(read_payments, tmp_path, text := "Employee;Salary\nname:a;2,50\n")
    assert read_payments(tmp_path, text, output.partition("[columns]")[2]) == [250]
    output = refuse(read_history, tmp_path, text := "Date,Description,Amount,Balance\n2024-12-16,Rent,-2.50,7.50\n")
    rules = output.rpartition("[transfers]")[2].replace("?", "ann", 1).replace("?", "bank")
    assert read_history(tmp_path, text, rules) == [-250]


def test_import_reads_usual_titles_without_a_mapping(tmp_path: Path) -> None:
    text = "Export\nTransaction ID,Created at,From,To,amount_cents,Memo\nt1,2024-03-04,bank,ann,1250,Rent\n"
    assert read_history(tmp_path, text) == [1250]
    entries = "Journal No,Date,Account,debit_cents,credit_cents\nJ1,2024-03-04,bank,99,\nJ1,2024-03-04,ann,,99\n"
    import_books(tmp_path / "books", accounts=ACCOUNTS, entries=entries)
    assert [post.amount for post in read_rows(tmp_path / "books")] == [99]
