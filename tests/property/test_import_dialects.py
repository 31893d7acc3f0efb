"""Writes a known ledger in random dialects, and checks that the import books exactly that ledger or names an option."""

import csv
import io
import random
import re
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

import pytest

from operations.files.csv_tables import CsvDialect
from operations.history_import.problems import BadRows
from operations.history_import.tables import FileFormats
from postingengine import id_of_name
from postingengine.common.texts import with_texts
from tests.support.apps.old_books import import_books, read_rows, write_parquet
from tests.support.seeds import seeds

NAMES = ("bank", "ann", "björn", "shop-7")
TEXTS = ("", "", "Rent, March", "a;b|c", 'TV 55"', '"Best of all', "Café", "Total", "1,50", "2024-01-01")
DATE_FORMATS = {
    "%Y-%m-%d": "dmy",
    "%d.%m.%Y": "dmy",
    "%d/%m/%Y": "dmy",
    "%m/%d/%Y": "mdy",
    "%m/%d/%y": "mdy",
    "%d-%m-%y": "dmy",
    "%y/%m/%d": "ymd",
    "%d-%b-%y": "dmy",
    "%b %d, %Y": "mdy",
    "%Y%m%d": "ymd",
}
TIME_FORMATS = (" %H:%M:%S", "T%H:%M:%S%z", " %I:%M:%S %p")
TITLES = ("id", "booked_at", "debit", "credit", "amount", "value_date", "description")
HARMLESS_COLUMNS = {
    "Channel": ("web", "kiosk 7"),
    "Payment method": ("Klarna", "Twint", ""),
    "Ladattu": ("2025-02-01", "2025-02-02"),
    "Note": ("", "", "call back"),
    "Status": ("posted",),
    "ccy": ("EUR",),
}


class Payment(NamedTuple):
    id: int
    booked_at: datetime
    debit: str
    credit: str
    cents: int
    value_date: date | None
    description: str


class ExtraColumns(NamedTuple):
    """Further columns of a file, of which one marks rows that are no payments."""

    titles: list[str]
    rows: list[tuple[Payment, list[str]]]
    mapping: str
    """The lines that decide the marking column."""


def invent_word(generator: random.Random) -> str:
    return "".join(generator.choice("bdfgkmqvxz") + generator.choice("aeiouy") for _ in range(4))


def add_columns(generator: random.Random, payments: list[Payment]) -> ExtraColumns:
    """Add harmless columns, and usually rows that differ from the payments only under an invented title."""
    title, words = invent_word(generator), [invent_word(generator) for _ in range(4)]
    times = [f"2025-01-{day:02} 10:00:00" for day in range(1, 29)]
    good, bad = generator.choice(
        (
            (words[:1], words[1:]),
            (words[:2], [words[2].upper()]),
            (["posted"], words),
            ([""], words[:1]),
            (words[:1], [""]),
            (["0"], ["1"]),
            (["true"], ["false"]),
            (["2"], ["1"]),
            (["1000"], ["4001", "4002"]),
            ([""], times),
            (["9999-12-31"], times),
            (["EUR"], ["KES", "USD"]),
            ([f"{words[0]} auth {8100 + number}" for number in range(60)], [f"{words[1]} ref 8099"]),
            (["Booked and paid out"], ["Sent back by the bank"]),
        )
    )
    if generator.random() < 0.2:
        title, good, bad = generator.choice(
            (("type", ["web", "card"], words), ("category", words, ["Cancelled"]), ("source", words, ["sandbox 2"]))
        )
    harmless = generator.sample(sorted(HARMLESS_COLUMNS), generator.randint(0, 3))
    rows, has_other_rows = [(payment, generator.choice(good)) for payment in payments], generator.random() < 0.8
    for number in range(generator.randint(1, 9) * has_other_rows):
        index = generator.randrange(len(rows))
        rows.insert(index, (rows[index][0]._replace(id=100 + number), generator.choice(bad)))
    return ExtraColumns(
        harmless + [title] * has_other_rows,
        [
            (payment, [generator.choice(HARMLESS_COLUMNS[name]) for name in harmless] + [cell] * has_other_rows)
            for payment, cell in rows
        ],
        f"[transfers]\nskip.{title} = {bad}\nkeep.{title} = {good}" * has_other_rows,
    )


def generate_ledger(generator: random.Random, zone: ZoneInfo) -> list[Payment]:
    time, payments = datetime(generator.choice((1998, 2012, 2024)), 5, 1, 7, tzinfo=zone), []
    step_s = generator.choice((3600, 400_000))
    for id in range(1, 21):
        time += timedelta(seconds=generator.choice((0, generator.randint(1, step_s))))
        value_date = generator.choice((None, time.date() - timedelta(days=1)))
        cents, text = generator.choice((100_000, generator.randint(1, 10**8))), generator.choice(TEXTS)
        payments.append(Payment(id, time, *generator.sample(NAMES, 2), cents, value_date, text))
    return payments


def write_csv(generator: random.Random, extra: ExtraColumns) -> tuple[bytes, dict[str, Any]]:
    """Return a file, and the value that each option must have for it."""
    (date_format, order), time_format = generator.choice([*DATE_FORMATS.items()]), generator.choice(TIME_FORMATS)
    decimal, null = generator.choice(".,"), generator.choice(("", "\\N", "NULL"))
    grouping, separator = generator.choice(("", ",."[decimal == ","], "'", "\xa0")), generator.choice(",;\t|")
    is_unquoted, line_end = separator == "\t" and generator.random() < 0.7, generator.choice(("\n", "\r\n", "\r"))
    width = len(TITLES) + len(extra.titles)
    columns, output = generator.sample(range(width), width), io.StringIO()
    writer = csv.writer(output, delimiter=separator, lineterminator=line_end, quoting=generator.choice((0, 1)))

    def write(cells: list[str]) -> None:
        ordered = [cells[index] or null for index in columns]
        output.write(separator.join(ordered) + line_end) if is_unquoted else writer.writerow(ordered)

    header = [generator.choice((str.lower, str.upper))(title).replace("_", generator.choice("_ ")) for title in TITLES]
    header += extra.titles
    output.write(generator.choice(("", f"Export of 2024-12-31{line_end}{line_end}")))
    write(header)
    for (id, time, debit, credit, cents, value_date, text), cells in extra.rows:
        amount = f"{cents // 100:_}{decimal}{cents % 100:02}".replace("_", grouping)
        day = value_date.strftime(date_format) if value_date else ""
        write([str(id), time.strftime(date_format + time_format), debit, credit, amount, day, text, *cells])
        if generator.random() < 0.1:
            write(header) if generator.random() < 0.5 else output.write(
                generator.choice(("", separator * (width - 1))) + line_end
            )
    encoding = generator.choice(("utf-8", "utf-8-sig", "utf-16", "cp1252"))
    options = {"encoding": encoding, "decimal": decimal, "dates": order, "null": (null,)}
    return output.getvalue().encode(encoding), options | {"quotes": "text" if is_unquoted else "csv"}


def write_typed(generator: random.Random, extra: ExtraColumns) -> tuple[bytes, dict[str, Any]]:
    rows = ((*payment, *cells) for payment, cells in extra.rows)
    columns = dict(zip((*TITLES, *extra.titles), map(list, zip(*rows, strict=True)), strict=True))
    to_amount = generator.choice((lambda cents: cents / 100, lambda cents: Decimal(cents).scaleb(-2)))
    to_time = generator.choice((lambda time: time.astimezone(UTC), lambda time: time.replace(tzinfo=None)))
    columns |= {"amount": [*map(to_amount, columns["amount"])], "booked_at": [*map(to_time, columns["booked_at"])]}
    return write_parquet(columns | {"id": [*map(generator.choice((int, float, str)), columns["id"])]}), {}


@pytest.mark.quick_cases(6)
@pytest.mark.parametrize("seed", seeds(40, 400))
def test_ledger_in_any_dialect_is_imported_exactly_after_at_most_the_named_options(tmp_path: Path, seed: int) -> None:
    generator = random.Random(seed)
    zone = ZoneInfo(generator.choice(("UTC", "Europe/Berlin", "America/New_York", "Asia/Kolkata")))
    payments, order = generate_ledger(generator, zone), generator.choice(("oldest-first", "newest-first"))
    write = write_typed if generator.random() < 0.15 else write_csv
    extra = add_columns(generator, payments[::-1] if order == "newest-first" else payments)
    data, answers = write(generator, extra)
    answers, given = answers | {"order": order} | ({"mapping": extra.mapping} if extra.mapping else {}), {}
    while True:
        dialect = CsvDialect(given.get("quotes"), given.get("null", ()))
        formats = FileFormats(*map(given.get, ("encoding", "decimal", "dates")), zone, dialect)
        files = {"accounts": "\n".join(("id", *NAMES)).encode(given.get("encoding", "utf-8-sig")), "transfers": data}
        files["mapping"] = given.get("mapping", "")
        try:
            import_books(tmp_path / "data", formats=formats, order=given.get("order"), **files)
            break
        except BadRows as error:
            named = set(re.findall("--([a-z]+)", "".join(error.problems))) & answers.keys() - given.keys()
            assert named, error.problems
            given |= {option: answers[option] for option in named}
    assert [
        (
            int.from_bytes(post.id),
            post.timestamp // 10**9,
            post.debit,
            post.credit,
            post.amount,
            post.effective_at,
            post.reference,
        )
        for post in read_rows(tmp_path / "data")
    ] == [
        (
            *(id, time.timestamp(), id_of_name(debit).bytes, id_of_name(credit).bytes, cents),
            (value_date - date(1970, 1, 1)).days * 86_400 * 10**9 if value_date else 0,
            with_texts(bytes(16), text)[0],
        )
        for id, time, debit, credit, cents, value_date, text in payments
    ]
