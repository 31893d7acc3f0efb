"""Tests that monthly customer statements are exact, reproducible and readable by the project's statement reader."""

import csv
import io
import json
import re
import time
import zlib
from collections.abc import AsyncIterator
from datetime import date, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from apps.jobs.runs.statements import _open_writer
from apps.jobs.statements import pdf
from apps.jobs.statements.monthly_statement import (
    MonthlyStatement,
    StatementPeriod,
    ValueDates,
    add_reservation_texts,
    build_closed_period,
)
from apps.jobs.statements.pdf_workers import PdfWorker, write_atomically
from apps.matching.reader import ReadOptions, read_file
from engine.exit_codes import EngineStopped
from operations.common.values import format_timestamp, id_text, parse_time
from operations.files.amounts import AccountCurrency
from postingengine import Account, AccountFlag, AsyncClient, Balance, Entry, Kind, Ledger, ReadPoint, Side, Transfer
from postingengine.accounts import AccountState
from postingengine.common.id_bytes import IdBytes
from postingengine.common.texts import reference_told
from postingengine.v1.admin_service_pb2 import BusinessCalendar, BusinessDay, BusinessDays
from postingengine.v1.transfer_pb2 import TransferFlag
from tests.support.apps.statement_files import CAMT
from tests.support.clusters.running_cluster import Running, running, two_groups
from tests.support.paths import ROOT
from tests.support.service.business_days import close_now

MONTH, LAST = "2026-01", date(2026, 1, 31)
IBAN = "DE89370400440532013000"
LONG = "a reference that is longer than thirty-five"
EUR = AccountCurrency("EUR", 2)
FORMS = ("camt.053", "csv", "pdf")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Running]:
    async with running(two_groups(tmp_path)) as cluster:
        yield cluster


async def statements(cluster: Running, folder: Path, form: str, *more: str) -> dict[str, bytes]:
    """By account: the files."""
    told = ("job", "run", "statements", "--month", MONTH, "--to", str(folder), "--format", form, "--json", *more)
    said = json.loads(await cluster.command(*told))
    found = {path.name: path.read_bytes() for path in folder.iterdir()}
    assert (said["written"], said["failed"], said["calendar"]) == (len(found), {}, "business")
    return {name.removeprefix(f"{MONTH}_").partition(".")[0]: data for name, data in found.items()}


@pytest.mark.long
async def test_statements_balance_and_stay_byte_identical_after_later_activity(
    cluster: Running, tmp_path: Path
) -> None:
    alice, bob, idle, carol = (*cluster.accounts(0, 3), *cluster.accounts(1, 1))
    async with AsyncClient(cluster.node.address) as client:
        made = [Account(alice, 1, reference=IBAN, description="Alice & Søn <مرحبا>"), Account(bob, 1), Account(idle, 1)]
        (await client.create_accounts([*made, Account(carol, 1)])).results()
        await client.post_transfer(Transfer(carol, alice, 100_000, 1))
        await close_now(cluster, time.time_ns(), date(2025, 12, 31))
        salary = Transfer(carol, alice, 250_050, 1, reference="R-1", description="Salary \uffff 中文 " + "long " * 40)
        dinner = Transfer(alice, bob, 1_999, 1, reference=LONG, description="=1+1")
        back = Transfer(bob, alice, 5, 1)
        for one in (salary, dinner, back):
            assert (await client.post_transfer(one)).posted
        await close_now(cluster, time.time_ns(), LAST)
        first = {form: await statements(cluster, tmp_path / form, form) for form in FORMS}
        for number in range(5):
            late = Transfer(alice, carol, 7 + number, 1, effective_at=5, flags=TransferFlag.TRANSFER_FLAG_LATE)
            assert (await client.post_transfer(late)).posted
    await cluster.command("ledgers", "rename", "EUR", "EUX")
    for form in FORMS:
        assert set(first[form]) == {id_text(one) for one in (alice, bob, carol)}
        assert await statements(cluster, tmp_path / form, form) == first[form]
    (read,) = read_file(tmp_path / "camt.053" / f"{MONTH}_{id_text(alice)}.xml", EUR, ReadOptions())
    assert (read.account_number, read.opening, read.closing) == (IBAN, 100_000, 348_056)
    assert [line.amount for line in read.lines] == [250_050, -1_999, 5]
    assert [line.references[0] for line in read.lines] == ["R-1", bytes(dinner.id).hex(), bytes(back.id).hex()]
    assert read.lines[0].text.startswith("Salary \N{REPLACEMENT CHARACTER} 中文 long")
    assert read.lines[1].text == f"{LONG} =1+1"
    assert {line.day for line in read.lines} == {LAST}
    rows = list(csv.DictReader(io.StringIO(first["csv"][id_text(alice)].decode("utf-8-sig"))))
    assert [row["balance"] for row in rows] == ["1000.00", "3500.50", "3480.51", "3480.56", "3480.56"]
    assert rows[2]["description"] == "'=1+1"
    assert {row["value date"] for row in rows[1:-1]} == {str(LAST)}, "from when on it earns interest"


@pytest.mark.long
async def test_statements_show_current_account_names_unless_names_are_disabled(
    cluster: Running, tmp_path: Path
) -> None:
    (alice,), (shop,) = cluster.accounts(0, 1), cluster.accounts(1, 1)
    async with AsyncClient(cluster.node.address) as client:
        (await client.create_accounts([Account(alice, 1, name="Alice"), Account(shop, 1, name="shop")])).results()
    await cluster.post(cluster.pay(alice, shop, 5))
    await close_now(cluster, time.time_ns(), LAST)
    bare = await statements(cluster, tmp_path / "bare", "csv", "--no-names")
    await cluster.command("accounts", "update", id_text(shop), "--name", "=Bakery")
    assert await statements(cluster, tmp_path / "bare", "csv", "--no-names") == bare
    sheet, camt = [(await statements(cluster, tmp_path / form, form))[id_text(alice)] for form in ("csv", "camt.053")]
    assert [row["name"] for row in csv.DictReader(io.StringIO(sheet.decode()))] == ["Alice", "'=Bakery", "Alice"]
    assert re.findall(rb"<Nm>(.*)</Nm>", camt) == [b"Alice", b"=Bakery"]


@pytest.mark.long
async def test_explicitly_selected_account_gets_a_statement_without_activity(cluster: Running, tmp_path: Path) -> None:
    idle, other = cluster.accounts(0, 2)
    await cluster.node.make_accounts(idle, other, code=7)
    await close_now(cluster, time.time_ns(), LAST)
    assert await statements(cluster, tmp_path / "all", "csv", "--code", "7") == {}
    assert set(await statements(cluster, tmp_path / "one", "csv", "--account", id_text(idle))) == {id_text(idle)}
    (read,) = read_file(await _camt(cluster, tmp_path / "camt", idle), EUR, ReadOptions())
    assert (read.opening, read.lines, read.closing) == (0, [], 0)


@pytest.mark.long
@pytest.mark.parametrize("form", ["camt.053", "csv"])
async def test_reconciliation_accounts_get_statements_only_if_their_ledger_is_selected(
    cluster: Running, tmp_path: Path, form: str
) -> None:
    nostro, payer = cluster.accounts(0, 2)
    await cluster.node.make_accounts(nostro, payer)
    await cluster.post(cluster.pay(nostro, payer, 1250))
    bank = tmp_path / "bank.xml"
    bank.write_text(CAMT)
    await cluster.command("match", str(bank), "--account", id_text(nostro))
    await close_now(cluster, time.time_ns(), LAST)
    assert set(await statements(cluster, tmp_path / "all", form)) == {id_text(nostro), id_text(payer)}
    kept = await statements(cluster, tmp_path / "kept", "csv", "--ledger", "EUR-STATEMENTS")
    assert kept
    assert not {id_text(nostro), id_text(payer)} & set(kept)


async def _camt(cluster: Running, folder: Path, account: bytes) -> Path:
    await statements(cluster, folder, "camt.053", "--account", id_text(account))
    (path,) = folder.iterdir()
    return path


def filled(text: str, amount: int, lines: int, reference: str = "") -> MonthlyStatement:
    """A statement all of whose lines are the same."""
    none, named = IdBytes(bytes(16)), reference_told(b"r" * 16 if reference else bytes(16), reference)
    balance = Balance(0, 0, 0, 0, 0, 0, 2, ReadPoint(0, 0, 0))
    account = AccountState(none, 1, 0, AccountFlag.NONE, 0, named, 1, 1, balance)
    account.description = text
    entry = Entry(none, Kind.POST, Side.CREDIT, amount, amount, none, 1, 0, named, none, 1, 1, 0, 0, 2)
    entry.description = text
    period = StatementPeriod(date(2026, 1, 1), LAST, 0, [LAST], [10**18])
    return MonthlyStatement(account, Ledger(1, "EUR", 2), period, 0, [entry] * lines, lines * amount)


async def test_commit_entry_inherits_the_reservations_description_and_reference() -> None:
    (entry,) = filled("", 1, 1).entries
    shop = Transfer(1, 2, 1, 1, id=b"1" * 16, reference=reference_told(b"s" * 16, "CARD-1"), description="Shop")
    holds = {b"1" * 16: shop}

    async def transfers(ids: list[bytes]) -> list[SimpleNamespace | None]:
        return [SimpleNamespace(transfer=holds[one]) if one in holds else None for one in ids]

    def capture(hold: bytes, text: str) -> Entry:
        found = entry._replace(kind=Kind.COMMIT, followed=IdBytes(hold * 16))
        found.description = text
        return found

    client = cast(AsyncClient, SimpleNamespace(transfers=transfers))
    found = await add_reservation_texts(client, [capture(b"1", ""), capture(b"1", "own"), capture(b"3", ""), entry])
    assert [(one.description, one.reference.text) for one in found] == [
        ("Shop", "CARD-1"),
        ("own", "CARD-1"),
        ("", ""),
        ("", ""),
    ]


def test_existing_pdf_is_recognized_by_the_fingerprint_of_its_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    statement, fonts, path = filled("rent", 1, 3), pdf.find_font_files(), tmp_path / "a.pdf"
    drawn = pdf.render_pdf(statement)
    for content, is_there in ((drawn, True), (drawn[:-10], False)):
        write_atomically(path, content)
        assert [one.name for one in tmp_path.iterdir()] == ["a.pdf"]
        assert pdf.is_rendered(path, pdf.compute_fingerprint(statement, fonts)) == is_there
        assert not pdf.is_rendered(path, pdf.compute_fingerprint(filled("rent", 2, 3), fonts))


def test_characters_missing_from_all_fonts_are_listed_in_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    monkeypatch.setattr(pdf, "is_rendered", lambda *_: True)
    with _open_writer("pdf", 1) as write:
        write(tmp_path / "a.pdf", filled("Café", 1, 1))
        write(tmp_path / "b.pdf", filled("rent 中", 1, 1))
    assert re.match(r"1 statements, such as .*b\.pdf, show a placeholder .* \(中\): install", capsys.readouterr().err)


@pytest.mark.long
def test_worker_renders_the_same_pdfs_without_forking(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/without_linux"))
    worker = PdfWorker()
    try:
        for text in ("rent", "Żółć Привет"):
            worker.write(tmp_path / "a.pdf", filled(text, 1, 3))
            assert (tmp_path / "a.pdf").read_bytes() == pdf.render_pdf(filled(text, 1, 3))
    finally:
        worker.close()


@pytest.mark.long
def test_subset_fonts_render_an_identical_pdf() -> None:
    for text in ("rent – Żółć Привет", "مرحبا 中文", "\U0010fffd"):
        small = pdf.Fonts()
        small.shrink()
        assert pdf.render_pdf(filled(text, 1, 3), small) == pdf.render_pdf(filled(text, 1, 3))


@pytest.mark.long
@pytest.mark.parametrize("has_fonts", [True, False])
def test_pdf_renders_long_unicode_text_and_huge_amounts_deterministically(
    monkeypatch: pytest.MonkeyPatch, has_fonts: bool
) -> None:
    if not has_fonts:
        monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    text = "שלום мир 中文 😀 \ufffe" + "x" * 200
    found = filled(text, 10**38, 15, text)
    first = pdf.render_pdf(found)
    assert first == pdf.render_pdf(found)
    assert first.count(b"/Type /Page\n") > 1


def pages_of(statement: MonthlyStatement) -> list[bytes]:
    """What is drawn on each."""
    return [*map(zlib.decompress, re.findall(rb"stream\n(.*?)\nendstream", pdf.render_pdf(statement), re.DOTALL))]


def test_pdf_shows_the_names_of_the_account_and_the_counterparty(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    bare = filled("", 1, 2)
    named = bare._replace(names={bytes(16): "Alice"})
    assert b"".join(pages_of(named)).count(b"Alice") == 3
    assert pdf.compute_fingerprint(named, []) != pdf.compute_fingerprint(bare, [])


def test_pdf_omits_entries_that_moved_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    paid = filled("rent", 1, 2)
    drawn = b"".join(pages_of(paid._replace(entries=[*filled("voucher", 0, 1).entries, *paid.entries])))
    assert (drawn.count(b"rent"), drawn.count(b"voucher")) == (3, 0)  # The heading has the text too.


def test_page_count_placeholder_in_a_description_is_printed_literally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    drawn = b"".join(pages_of(filled("pay {nb} of", 1, 60)))
    assert drawn.count(b"pay {nb} of") == drawn.count(b"{nb}") == 61


@pytest.mark.long
def test_pdf_pages_are_filled_when_row_heights_vary(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pdf, "_find_dejavu_folder", lambda: None)
    (low,), (high,) = (filled(text, 1, 1).entries for text in ("rent", "rent " * 20))
    for count in range(1, 25):
        statement = filled("", 1, 0)._replace(entries=[high] * count + [low] * 60)
        rules = [drawn.count(b" l S") for drawn in pages_of(statement)]
        assert min(rules[:-1]) > 20, rules


def test_arabic_text_shaping_stays_enabled_across_page_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    if pdf._find_dejavu_folder() is None:
        pytest.skip("DejaVu is not installed")
    joined, write = set[bool](), pdf._StatementPdf.cell

    def cell(self: Any, width: float, height: float, text: str = "", **more: Any) -> Any:
        if "مرحبا" in text:
            joined.add(self.text_shaping is not None)
        return write(self, width, height, text, **more)

    monkeypatch.setattr(pdf._StatementPdf, "cell", cell)
    pdf.render_pdf(filled("مرحبا", 1, 60))
    assert joined == {True}


@pytest.mark.parametrize(
    ("booked", "given", "value"),
    [
        ("2026-01-30T16:59:59", "", "2026-01-30"),
        ("2026-01-30T17:00:01", "", "2026-02-02"),
        ("2026-01-31T12:00:00", "", "2026-02-02"),
        ("2026-01-30T12:00:00", "2026-01-29T20:00:00", "2026-01-30"),
        ("2026-01-30T12:00:00", "2026-01-31", "2026-02-02"),
        ("2026-01-30T12:00:00", "2026-02-02", "2026-02-02"),
        ("2026-01-30T12:00:00", "2026-02-06T17:30:00", "2026-02-09"),
        ("2026-01-30T12:00:00", "2026-02-07", "2026-02-09"),
        ("2026-01-30T12:00:00", "2026-01-05", "2026-01-05"),
    ],
)
def test_value_date_is_the_first_business_day_that_earns_interest(booked: str, given: str, value: str) -> None:
    berlin = BusinessCalendar(time_zone="Europe/Berlin", ends=1080, weekend=[6, 7])
    ends = {day: parse_time(f"{day}T17:00:00") - 1 for day in ("2026-01-28", "2026-01-29", "2026-01-30", "2026-02-02")}
    *closed, upcoming = (BusinessDay(date=day, cut=cut_ns) for day, cut_ns in ends.items())
    values = ValueDates(BusinessDays(calendar=berlin, closed=closed, next=upcoming))
    none, at_ns = IdBytes(bytes(16)), parse_time(booked)
    effective_ns = parse_time(given) if given else at_ns
    entry = Entry(none, Kind.POST, Side.CREDIT, 1, 1, none, 1, 0, none, none, at_ns, effective_ns, 0, 0, 2)
    entry.description = "kept"
    dated = values.apply(entry, None)
    assert (format_timestamp(dated.effective_at)[:10], dated.description) == (value, "kept")
    if len(given) == len("2026-01-31"):
        assert values.apply(entry, none) == entry, "interest keeps its date"
        entry.description = f"interest until {date.fromisoformat(given) - timedelta(days=1)}"
        assert values.apply(entry, None) == entry, "also where it is paid from"


def days(closed: list[str], upcoming: str) -> BusinessDays:
    found = [BusinessDay(date=day, cut=100 * number) for number, day in enumerate(closed, 1)]
    return BusinessDays(closed=found, next=BusinessDay(date=upcoming))


def test_statement_period_covers_the_closed_business_days_of_the_month() -> None:
    found = build_closed_period(date(2026, 1, 1), days(["2025-12-31", "2026-01-02", "2026-01-30"], "2026-02-02"))
    assert (found.after_ns, found.until_ns, found.last) == (100, 300, LAST)
    cutoffs = found._replace(after_ns=1767222000 * 10**9 - 1, cutoffs_ns=[1769814000 * 10**9 - 1]).describe_cutoffs()
    assert cutoffs == "business days, booked from 2025-12-31T23:00:00Z until 2026-01-30T23:00:00Z"
    assert [found.find_business_day(one).day for one in (101, 200, 201, 300)] == [2, 2, 30, 30]
    assert build_closed_period(date(2026, 1, 1), days(["2026-01-30"], "2026-02-02")).after_ns == 0


@pytest.mark.parametrize(
    ("closed", "upcoming", "why"),
    [
        (["2026-01-29"], "2026-01-30", "its business day 2026-01-30 is open"),
        (["2026-02-02"], "2026-02-03", "no closed business day"),
    ],
)
def test_statement_job_rejects_a_month_that_is_not_closed(closed: list[str], upcoming: str, why: str) -> None:
    with pytest.raises(EngineStopped, match=why):
        build_closed_period(date(2026, 1, 1), days(closed, upcoming))


@pytest.mark.long
def test_unsupported_character_does_not_reload_the_full_fonts() -> None:
    fonts = pdf.Fonts()
    fonts.shrink()
    small = [font.ttfont for font in fonts._list_dejavu_fonts()]
    fonts.restore_if_needed("\U0010fffd")
    assert all(font.ttfont is one for font, one in zip(fonts._list_dejavu_fonts(), small, strict=True))
