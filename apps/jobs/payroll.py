"""Reads a payroll from a CSV file as spreadsheets save it. The whole file is refused if any line is invalid."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, islice
from typing import Final, NamedTuple

import numpy as np

from apps.jobs.transfers import Ids, Job, as_amounts, as_ids, transfers
from apps.matching.amounts import CURRENCIES, SHORTENED, SYMBOLS, THOUSAND_DIGITS, Amounts
from apps.matching.csv_tables import Commas, Titles, possible_titles, require_heading, rows_below
from apps.matching.decoding import Text, last_of
from apps.matching.formulas import unescape_formulas, unescape_start
from apps.matching.lines import Packed, Refused, Wanted
from engine.core.records import ID, Words
from postingengine.amounts import whole_units
from postingengine.ids import NO_ID
from postingengine.texts import with_texts

NEEDED: Final = ("account", "amount")
CURRENCY, TRANSFER = "currency", "transfer"
"""Titles of the optional columns for the currency, and for the id of a refused transfer that is to be retried."""
TITLES: Final = (*NEEDED, "reference", "description", CURRENCY, TRANSFER)
"""The titles of the columns that are read. A file may have other columns too."""
OTHER_TITLES: Final = {
    word: title
    for title, message in {
        "account": "konto, kontonummer, compte, cuenta, conto, conta, rekening, rachunek",
        "amount": "net pay, net amount, betrag, auszahlungsbetrag, montant, net à payer, importe, monto, importo, "
        "valor, montante, bedrag, kwota, belopp, beløb, beløp",
        "reference": "referenz, référence, referencia, riferimento, referência, referentie",
        "description": "verwendungszweck, libellé, concepto, causale, descrição, omschrijving, tytuł",
        CURRENCY: "ccy, cur, curr, währung, waehrung, devise, divisa, moneda, valuta, moeda, waluta",
    }.items()
    for word in message.split(", ")
}
TITLE: Final = re.compile(
    r"(?P<word>.*?)(?:[ _-](?:id|code|no|nr|number))?[.:*]?(?:(?: in | ?[(\[]|[ _])(?P<unit>[a-z]{3}|[€$£¥])[)\]]?)?"
)
"""Splits a lower-case title such as `account no.` or `amount (eur)` into its word and its currency."""
TITLE_CHARACTERS_MAX: Final = 64
DATE: Final = re.compile(r"[0-9]+[./-][0-9]+.*")
"""Matches a date. In German files, the column `Valuta` holds value dates rather than a currency."""
TOTAL: Final = re.compile(
    r"(?:grand )?(?:totale?|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt|gesamtsumme|razem|итого|合计|合計)"
    r"(?: général| general| geral| generale)? ?:?",
    re.IGNORECASE,
)
SUMMING: Final = re.compile(rf"(?:sub-? ?|zwischen|sous-)?{TOTAL.pattern}s?(?!\w)", re.IGNORECASE)
"""Matches the start of a cell that labels a total or a subtotal."""
UNSEEN: Final = "\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\ufeff \t"
"""Invisible characters that get copied from a web page along with an account or an amount."""
NARROW: Final = {code + 0xFEE0: code for code in range(0x21, 0x7F)}
"""Translation table from the full-width characters of East Asian keyboards to ASCII."""
NET: Final = frozenset({"net", "net pay", "net amount", "netto", "auszahlungsbetrag", "net à payer"})
"""Titles of a net pay column. If a file has such a column, its `amount` column may hold the gross pay."""
HELD: Final = frozenset(
    {"on hold", "do not pay", "cancelled", "canceled", "rejected", "blocked", "gesperrt", "storniert", "annulé"}
)
"""Values in an ignored column that suggest that the line must not be paid."""
SIDE: Final = re.compile(r"s ?/ ?h|soll ?/ ?haben|d ?/ ?c|c ?/ ?d|dr ?/ ?cr|cr ?/ ?dr|debit ?/ ?credit")
"""Matches the title of a debit/credit indicator column."""
DECIMALS: Final = re.compile(r"[.,]([0-9]{1,2})$")
WRITTEN: Final = ("reason",)
"""Titles of columns that only an `--unserved` file has, and that are ignored without a warning."""
LINES_MAX: Final = 1_000_000
SHOWN_MAX: Final = 10

ParseId = Callable[[str], bytes]
"""A function that parses an account or transfer id, and raises `ValueError` with a message for the user."""


class Line(NamedTuple):
    """One payment line of a payroll file, before its cells are parsed."""

    number: int
    cells: dict[str, str]
    """The non-empty cells, by title."""
    says_sum: bool = False
    """Whether a cell labels the line as a total while its account is a number, which may be a spreadsheet's row
    count.
    """


class Payroll(NamedTuple):
    """The parsed payments of a payroll file."""

    lines: Sequence[Line]
    accounts: Ids
    amounts: list[int]
    """The amount of each payment, in minor units."""
    references: Ids
    texts: dict[bytes, bytes]
    """The packed texts that the references stand for. See `postingengine.texts.Record`."""
    refused: Ids | None
    """The ids of the refused transfers if this is an `--unserved` file, otherwise None."""
    decimal: str
    """The file's decimal separator."""
    unread: list[str]
    """The titles of the columns that were ignored."""
    total: int | None = None
    """The number of the line that holds the total and is not a payment, if there is one."""

    def spelled(self, amount: str) -> str:
        """Format an amount so that it can be read back with the same options.

        A fourth decimal is added to three, because three digits could be mistaken for thousands.
        """
        integer_part, _, decimals = amount.partition(".")
        padding = "0" if len(decimals) == THOUSAND_DIGITS else ""
        return f"{integer_part}{self.decimal}{decimals}{padding}" if decimals else integer_part

    def told(self, place: int) -> dict[str, str]:
        """Return the account, reference and description of a line as the file wrote them."""
        line = self.lines[place]
        return {title: _plain(line, title) for title in ("account", "reference", "description") if title in line.cells}

    def rows(self, job: Job, payer: bytes, code: int) -> Words:
        """Build the payroll's transfer rows, shape (n, 16)."""
        (debit,) = as_ids([payer])
        amounts = as_amounts(self.amounts)
        rows = transfers(job, self.accounts, debit, self.accounts, amounts, code=code, reference=self.references)
        if self.refused is not None:
            rows[:, ID : ID + 2] = self.refused
        return rows


def read_payroll(
    text: Text,
    wanted: Wanted,
    parse_id: ParseId,
    decimal: str | None = None,
    told: str = "",
    *,
    repeated: bool = False,
) -> Payroll:
    """Parse a payroll file. Raise `MatchingError` with the line number and the reason if it is invalid.

    - `decimal`: the decimal separator, if the file is ambiguous.
    - `default_description`: the description for lines without one.
    - `repeated`: whether several lines may have the same account, amount and reference.
    """
    header, titles = _titles(text, wanted)
    lines = Packed(_lines(text, header, titles))
    total = lines.pop() if lines and _is_total(lines) else None
    if not lines:
        raise Refused("it has no lines below its titles")
    if not total and [*filter(None, titles)][-1] == "amount" and last_of(text).isdigit():
        _require_whole(lines)
    accounts = as_ids(_id(line, "account", parse_id) for line in lines)
    references, texts = _named(lines, told)
    refused = None
    if any(TRANSFER in line.cells for line in lines):
        refused = as_ids(_id(line, TRANSFER, parse_id) for line in lines)
        if len(np.unique(refused, axis=0)) < len(lines):
            raise Refused("it has a transfer twice that was refused once: remove one of the two lines")
    parser = _reading(lines, [total] if total else [], wanted, decimal)
    amounts = [_amount(line, parser) for line in lines]
    if total and _amount(total, parser) != sum(amounts):
        message = f"line {total.number} has the total {total.cells['amount']}, and the lines above it add up to"
        raise Refused(f"{message} {whole_units(sum(amounts), wanted.scale):f}: is one missing, or hidden by a filter?")
    if refused is None:
        _require_no_sum(lines, amounts)
    if not repeated and refused is None:
        _require_single(lines, accounts, amounts)
    unread = [title for title in titles if title and title not in TITLES and title not in WRITTEN]
    total_line = total.number if total else None
    return Payroll(lines, accounts, amounts, references, texts, refused, parser.decimal, unread, total_line)


def _titles(text: Text, wanted: Wanted) -> tuple[Titles, list[str]]:
    """Find the header row, which may follow a heading. Return the row and its titles in canonical form."""
    missing_title = NEEDED[0]
    for header in possible_titles(text):
        titles = _as_named_here(header)
        missing = [required for required in NEEDED if required not in titles]
        if not missing:
            if twice := next((title for title in TITLES if titles.count(title) > 1), None):
                both = " and ".join(cell for cell, title in zip(header.cells, titles, strict=True) if title == twice)
                raise Refused(f"it has two columns {twice!r}, {both}: rename one")
            title = header.cells[titles.index("amount")]
            net = next((cell for cell in header.cells if _word(cell.lower()) in NET), title)
            if net != title and _word(title.lower()) not in NET:
                raise Refused(f"it has the columns {title} and {net}: remove the one that is not to be paid")
            if (unit := _meaning(title.lower())[1]) and not _is_currency(unit, wanted):
                raise Refused(f"its column {title!r} is in {unit.upper()}, and the accounts in {wanted.currency}")
            if CURRENCY not in titles and not unit:
                require_heading(text, header, wanted.currency)
            return header, titles
        missing_title = missing[0] if len(missing) < len(NEEDED) else missing_title
    message = f"none of its first lines has the title {missing_title!r}"
    raise Refused(f"{message}: one must name the columns account and amount; reference and description may follow")


def _as_named_here(found: Titles) -> list[str]:
    """Translate a row's titles to canonical titles. An exact canonical title takes precedence over its synonyms.

    If the row has the exact titles `account` and `amount`, synonyms of the text columns are ignored, so that a payroll
    that was started by an earlier version keeps its fingerprint.
    """
    titles = [cell.lower() for cell in found.cells]
    translatable = {CURRENCY} if all(required in titles for required in NEEDED) else {*OTHER_TITLES.values()}
    translatable.difference_update(titles)
    for index, title in enumerate(titles):
        canonical = _meaning(title)[0]
        cells = [row[index] for row in found.below if index < len(row) and row[index]]
        if canonical in translatable and not (canonical == CURRENCY and any(map(DATE.fullmatch, cells))):
            titles[index] = canonical
    for index, title in enumerate(titles if CURRENCY not in titles else ()):
        cells = [row[index] for row in found.below if index < len(row) and row[index]]
        if cells and title not in TITLES and all(cell.upper() in CURRENCIES or cell in SYMBOLS for cell in cells):
            titles[index] = CURRENCY
            break
    return titles


def _meaning(title: str) -> tuple[str, str]:
    """Return the canonical form of a lower-case title, and the currency that the title names, if any."""
    parts = TITLE.fullmatch(" ".join(title[:TITLE_CHARACTERS_MAX].translate(NARROW).split()))
    unit = (parts and parts["unit"]) or ""
    if parts is None or title in OTHER_TITLES or (unit and unit not in SYMBOLS and unit.upper() not in CURRENCIES):
        return OTHER_TITLES.get(title, title), ""
    return OTHER_TITLES.get(parts["word"], parts["word"]), unit


def _word(title: str) -> str:
    parts = TITLE.fullmatch(title[:TITLE_CHARACTERS_MAX])
    return title if title in NET or parts is None or not _meaning(title)[1] else parts["word"]


def _is_currency(told: str, wanted: Wanted) -> bool:
    """Return whether a currency code, a symbol or the word "euro" denotes the accounts' currency."""
    code = wanted.currency.upper()
    return code in SYMBOLS.get(told, ()) or code in (told.upper(), told.upper().replace("EURO", "EUR"))


def _lines(text: Text, found: Titles, titles: Sequence[str]) -> Iterator[Line]:
    """Yield the non-empty lines below the header, skipping repeated header rows."""
    keys = [title if title in TITLES else str(index) for index, title in enumerate(titles)]
    split_detector = (
        Commas(keys, "amount") if found.separator == "," and titles[-1] != "amount" and TRANSFER not in titles else None
    )
    unread = {key: title for key, title in zip(keys, titles, strict=True) if title not in (*TITLES, *WRITTEN)}
    sides = {key: "" for key, title in unread.items() if SIDE.fullmatch(title)}
    for row in rows_below(text, found, keys, str.strip, may_lack=True):
        if row.place > LINES_MAX:
            raise Refused(f"it has more than {LINES_MAX} lines: divide it, and give each part a --name")
        cells = {title: cell for title in TITLES if (cell := _bare(title, row.cell(title)))}
        if any(cells.get(required) != found.cells[titles.index(required)] for required in NEEDED):
            if split_detector:
                split_detector.see(row)
            for key, title in unread.items():
                cell = row.cell(key)
                if key in sides:
                    sides[key] = sides[key] or cell
                if cell.lower() in HELD or cell not in ("", sides.get(key, cell)):
                    message = f"line {row.place} has {cell!r} under {title!r}, which is not read"
                    raise Refused(f"{message}: remove the line, or that column if all are to be paid")
            says_sum = cells.get("account", "").isdecimal() and any(map(SUMMING.match, row.cells))
            yield Line(row.place, cells if "account" in cells else _with_label(cells, row.cells), says_sum)
    if split_detector:
        split_detector.require_whole()


def _bare(title: str, cell: str) -> str:
    """Strip invisible characters, and the `="..."` wrapper that makes a spreadsheet treat a cell as text."""
    if not cell.isascii():
        cell = cell.strip(UNSEEN) if title in NEEDED else cell
        cell = cell.translate(NARROW) if title in ("amount", CURRENCY) else cell
    return cell[2:-1] if cell.startswith('="') and cell.endswith('"') and title != "description" else cell


def _with_label(cells: dict[str, str], every: Iterable[str]) -> dict[str, str]:
    """Use a label such as "Total" from any column as the account of a line that has none."""
    label = next((cell for cell in every if TOTAL.fullmatch(cell)), None)
    return cells | {"account": label} if label else cells


def _is_total(lines: Sequence[Line]) -> bool:
    """Return whether the last line is labelled as the total of the others."""
    return "amount" in lines[-1].cells and TOTAL.fullmatch(lines[-1].cells.get("account", "")) is not None


def _require_no_sum(lines: Sequence[Line], amounts: Sequence[int]) -> None:
    """Refuse a line that may be a total with a number in the account column.

    Such a line is labelled as a total, or it is the last line and its account equals the number of other lines.
    """
    sums, others = [0, *accumulate(amounts)], len(lines) - 1
    for index, line in enumerate(lines):
        account = line.cells["account"]
        is_counted = account == str(others)
        if line.says_sum or (is_counted and index == others > 1):
            count = int(account) if len(account) <= len(str(LINES_MAX)) else 0
            is_of_all = 2 * amounts[index] == sums[-1] and (is_counted or others > 1)
            is_of_some = 0 < count <= index and amounts[index] == sums[index] - sums[index - count]
            if is_of_all or is_of_some or (line.says_sum and is_counted and index == others > 1):
                message = f"line {line.number} may be the sum of others, not a payment to account {account}"
                advice = "remove it, or if it is a payment, put it first and without a word such as Total"
                raise Refused(f"{message}: {advice}")


def _require_whole(lines: Sequence[Line]) -> None:
    """Refuse a file whose last amount has fewer decimals than all others, because the file may still be being
    copied.
    """
    other_decimals = {_decimals(line) for line in islice(lines, len(lines) - 1)}
    is_alike = len({len(decimals) for decimals in other_decimals}) == 1 and any(
        decimals.endswith("0") for decimals in other_decimals
    )
    if is_alike and len(_decimals(lines[-1])) < len(min(other_decimals)):
        message = f"it ends within line {lines[-1].number}, whose amount has fewer decimals than all others"
        raise Refused(f"{message}: wait until it is written, or if it is complete, add a line end")


def _decimals(line: Line) -> str:
    match = DECIMALS.search(line.cells.get("amount", ""))
    return match[1] if match else ""


def _as_read(line: Line) -> str:
    """Return the line's reference without case or whitespace, for comparison with other lines."""
    return "".join(line.cells.get("reference", "").casefold().split())


def _require_single(lines: Sequence[Line], accounts: Ids, amounts: Sequence[int]) -> None:
    """Refuse lines with the same account, amount and reference, because a copied row would be paid twice."""
    _, account_index, counts = np.unique(accounts, axis=0, return_inverse=True, return_counts=True)
    first_line_by_payment, duplicates = dict[tuple[bytes, int, str], int](), list[tuple[int, int]]()
    for index in np.flatnonzero(counts[account_index] > 1).tolist():
        line = lines[index]
        first_line = first_line_by_payment.setdefault(
            (accounts[index].tobytes(), amounts[index], _as_read(line)), line.number
        )
        if first_line != line.number:
            duplicates.append((line.number, first_line))
    if duplicates:
        listed = ", ".join(f"line {number} as line {first_line}" for number, first_line in duplicates[:SHOWN_MAX])
        more = f", and {len(duplicates) - SHOWN_MAX} more" if len(duplicates) > SHOWN_MAX else ""
        message = f"the same account, amount and reference appear twice: {listed}{more}"
        raise Refused(f"{message}; remove the copies, or pass --repeated if each is to be paid")


def _id(line: Line, title: str, parse_id: ParseId) -> bytes:
    try:
        return parse_id(line.cells[title])
    except KeyError as error:
        advice = ": if it is the sum of the others, write Total there" if title == "account" else ""
        raise Refused(f"line {line.number} has no {title}{advice}") from error
    except ValueError as error:
        raise Refused(f"line {line.number}, {title}: {error}") from error


def _reading(lines: Sequence[Line], total: Sequence[Line], wanted: Wanted, decimal: str | None) -> Amounts:
    for line in chain(lines, total):
        if "amount" not in line.cells:
            raise Refused(f"line {line.number} has no amount")
        if CURRENCY in line.cells and not _is_currency(line.cells[CURRENCY], wanted):
            raise Refused(f"line {line.number} is in {line.cells[CURRENCY]}, and the accounts in {wanted.currency}")
    try:
        amounts = ((line.number, line.cells["amount"]) for line in chain(lines, total))
        return Amounts(amounts, wanted.currency.upper(), wanted.scale, decimal)
    except ValueError as error:
        raise Refused(str(error)) from error


def _amount(line: Line, reading: Amounts) -> int:
    text = line.cells["amount"]
    try:
        units = reading.units(text)
    except ValueError as error:
        raise Refused(f"line {line.number}, amount: {error}") from error
    if units <= 0:
        raise Refused(f"line {line.number}: the amount {text} is not above zero")
    return units


def _named(lines: Iterable[Line], told: str) -> tuple[Ids, dict[bytes, bytes]]:
    """Return each line's 16-byte reference, and the packed texts by reference.

    Lines with equal texts share a reference.
    """
    references, texts_by_reference = bytearray(), dict[bytes, bytes]()
    previous_texts, reference = None, b""
    for line in lines:
        texts = _plain(line, "reference"), _plain(line, "description")
        if texts != previous_texts:
            previous_texts, (reference, text) = texts, _texts(line.number, texts, told)
            if text:
                texts_by_reference[reference] = text
        references += reference
    return as_ids([bytes(references)]), texts_by_reference


def _texts(number: int, texts: tuple[str, str], told: str) -> tuple[bytes, bytes]:
    reference, description = texts
    if SHORTENED.fullmatch(reference):
        message = f"line {number}: a spreadsheet shortened the reference to {reference}"
        raise Refused(f"{message}: let that column hold text, and write it again")
    try:
        return with_texts(reference or NO_ID, description or told)
    except ValueError as error:
        raise Refused(f"line {number}: {error}") from error


def _plain(line: Line, title: str) -> str:
    """Return a cell without the apostrophes that protect it from spreadsheets.

    Apostrophes inside a text are removed only in a file that `--unserved` wrote. In any other file they are the user's.
    """
    cell = line.cells.get(title, "")
    return unescape_formulas(cell) if TRANSFER in line.cells else unescape_start(cell)
