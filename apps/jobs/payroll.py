"""Reads whom to pay from a CSV file, as spreadsheets save it: all of it, or nothing where a line cannot be read."""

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
"""That of the accounts; what was refused, and is to be tried again."""
TITLES: Final = (*NEEDED, "reference", "description", CURRENCY, TRANSFER)
"""Of the columns that are read; others may be there."""
OTHER_TITLES: Final = {
    word: title
    for title, words in {
        "account": "konto, kontonummer, compte, cuenta, conto, conta, rekening, rachunek",
        "amount": "net pay, net amount, betrag, auszahlungsbetrag, montant, net à payer, importe, monto, importo, "
        "valor, montante, bedrag, kwota, belopp, beløb, beløp",
        "reference": "referenz, référence, referencia, riferimento, referência, referentie",
        "description": "verwendungszweck, libellé, concepto, causale, descrição, omschrijving, tytuł",
        CURRENCY: "ccy, cur, curr, währung, waehrung, devise, divisa, moneda, valuta, moeda, waluta",
    }.items()
    for word in words.split(", ")
}
TITLE: Final = re.compile(
    r"(?P<word>.*?)(?:[ _-](?:id|code|no|nr|number))?[.:*]?(?:(?: in | ?[(\[]|[ _])(?P<unit>[a-z]{3}|[€$£¥])[)\]]?)?"
)
"""In small letters, such as `account no.` and `amount (eur)`."""
TITLE_CHARACTERS_MAX: Final = 64
DATE: Final = re.compile(r"[0-9]+[./-][0-9]+.*")
"""What German files have below `Valuta`."""
TOTAL: Final = re.compile(
    r"(?:grand )?(?:totale?|totaal|totalt|sum|summe|summa|suma|somme|soma|gesamt|gesamtsumme|razem|итого|合计|合計)"
    r"(?: général| general| geral| generale)? ?:?",
    re.IGNORECASE,
)
SUMMING: Final = re.compile(rf"(?:sub-? ?|zwischen|sous-)?{TOTAL.pattern}s?(?!\w)", re.IGNORECASE)
"""How a cell begins in a line that may be a sum."""
UNSEEN: Final = "\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\ufeff \t"
"""What comes along with an account or an amount that is copied from a page."""
NARROW: Final = {code + 0xFEE0: code for code in range(0x21, 0x7F)}
"""Letters, digits and signs as East Asian keyboards write them, and what they are."""
NET: Final = frozenset({"net", "net pay", "net amount", "netto", "auszahlungsbetrag", "net à payer"})
"""Beside such a column, the amount may be the gross."""
HELD: Final = frozenset(
    {"on hold", "do not pay", "cancelled", "canceled", "rejected", "blocked", "gesperrt", "storniert", "annulé"}
)
"""What a column that is not read may say of a line that is not to be paid."""
SIDE: Final = re.compile(r"s ?/ ?h|soll ?/ ?haben|d ?/ ?c|c ?/ ?d|dr ?/ ?cr|cr ?/ ?dr|debit ?/ ?credit")
"""The title of a column that gives amounts their signs."""
DECIMALS: Final = re.compile(r"[.,]([0-9]{1,2})$")
WRITTEN: Final = ("reason",)
"""Of a column that only our own files have."""
LINES_MAX: Final = 1_000_000
SHOWN_MAX: Final = 10

ParseId = Callable[[str], bytes]
"""Raises ValueError with one sentence."""


class Line(NamedTuple):
    """One payment, as the file has it."""

    number: int
    cells: dict[str, str]
    """By title, without those that are empty."""
    says_sum: bool = False
    """Whether some cell does, and its account is a number: a spreadsheet may have counted the lines there."""


class Payroll(NamedTuple):
    """Whom to pay."""

    lines: Sequence[Line]
    accounts: Ids
    amounts: list[int]
    """Minor units."""
    references: Ids
    texts: dict[bytes, bytes]
    """What these stand for: see `postingengine.texts.Record`."""
    refused: Ids | None
    """The transfers that were refused, where the file is of those."""
    decimal: str
    """What stands before decimals in the file."""
    unread: list[str]
    """The titles of columns that are not read."""
    total: int | None = None
    """The line that is the sum of the others, and no payment."""

    def spelled(self, amount: str) -> str:
        """Return an amount as the same options read it. Three decimals may be taken for thousands, and four are not."""
        whole, _, decimals = amount.partition(".")
        more = "0" if len(decimals) == THOUSAND_DIGITS else ""
        return f"{whole}{self.decimal}{decimals}{more}" if decimals else whole

    def told(self, place: int) -> dict[str, str]:
        """Return what a line says, but its amount."""
        line = self.lines[place]
        return {title: _plain(line, title) for title in ("account", "reference", "description") if title in line.cells}

    def rows(self, job: Job, payer: bytes, code: int) -> Words:
        """Return the transfers, shape (n, 16)."""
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
    """Read a file; raises `Refused`, which names the line and the reason.

    decimal: what stands before decimals, where the file leaves that open. told: the description of lines without one.
    repeated: whether lines may say the same as others.
    """
    found, titles = _titles(text, wanted)
    lines = Packed(_lines(text, found, titles))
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
            raise Refused("it has a transfer twice that was refused once: take one of the two lines out")
    reading = _reading(lines, [total] if total else [], wanted, decimal)
    amounts = [_amount(line, reading) for line in lines]
    if total and _amount(total, reading) != sum(amounts):
        words = f"line {total.number} has the total {total.cells['amount']}, and the lines above it add up to"
        raise Refused(f"{words} {whole_units(sum(amounts), wanted.scale):f}: is one missing, or hidden by a filter?")
    if refused is None:
        _require_no_sum(lines, amounts)
    if not repeated and refused is None:
        _require_single(lines, accounts, amounts)
    unread = [one for one in titles if one and one not in TITLES and one not in WRITTEN]
    summed = total.number if total else None
    return Payroll(lines, accounts, amounts, references, texts, refused, reading.decimal, unread, summed)


def _titles(text: Text, wanted: Wanted) -> tuple[Titles, list[str]]:
    """Return the row of the titles, and these as they are named here; a heading may stand above."""
    lacking = NEEDED[0]
    for one in possible_titles(text):
        titles = _as_named_here(one)
        lacks = [need for need in NEEDED if need not in titles]
        if not lacks:
            if twice := next((title for title in TITLES if titles.count(title) > 1), None):
                both = " and ".join(cell for cell, title in zip(one.cells, titles, strict=True) if title == twice)
                raise Refused(f"it has two columns {twice!r}, {both}: rename one")
            title = one.cells[titles.index("amount")]
            net = next((cell for cell in one.cells if _word(cell.lower()) in NET), title)
            if net != title and _word(title.lower()) not in NET:
                raise Refused(f"it has the columns {title} and {net}: take out the one that is not to be paid")
            if (unit := _meaning(title.lower())[1]) and not _is_currency(unit, wanted):
                raise Refused(f"its column {title!r} is in {unit.upper()}, and the accounts in {wanted.currency}")
            if CURRENCY not in titles and not unit:
                require_heading(text, one, wanted.currency)
            return one, titles
        lacking = lacks[0] if len(lacks) < len(NEEDED) else lacking
    words = f"none of its first lines has the title {lacking!r}"
    raise Refused(f"{words}: one must name the columns account and amount; reference and description may follow")


def _as_named_here(found: Titles) -> list[str]:
    """Return the titles of a row. One that is spelled as here goes before others that mean the same. Where account and
    amount are, texts are read by our titles alone: a list that was begun stays the same list."""
    titles = [cell.lower() for cell in found.cells]
    wanted = {CURRENCY} if all(need in titles for need in NEEDED) else {*OTHER_TITLES.values()}
    wanted.difference_update(titles)
    for place, title in enumerate(titles):
        meant = _meaning(title)[0]
        cells = [row[place] for row in found.below if place < len(row) and row[place]]
        if meant in wanted and not (meant == CURRENCY and any(map(DATE.fullmatch, cells))):
            titles[place] = meant
    for place, title in enumerate(titles if CURRENCY not in titles else ()):
        cells = [row[place] for row in found.below if place < len(row) and row[place]]
        if cells and title not in TITLES and all(one.upper() in CURRENCIES or one in SYMBOLS for one in cells):
            titles[place] = CURRENCY
            break
    return titles


def _meaning(title: str) -> tuple[str, str]:
    """Return a title in small letters as it is named here, and the currency that it names."""
    parts = TITLE.fullmatch(" ".join(title[:TITLE_CHARACTERS_MAX].translate(NARROW).split()))
    unit = (parts and parts["unit"]) or ""
    if parts is None or title in OTHER_TITLES or (unit and unit not in SYMBOLS and unit.upper() not in CURRENCIES):
        return OTHER_TITLES.get(title, title), ""
    return OTHER_TITLES.get(parts["word"], parts["word"]), unit


def _word(title: str) -> str:
    parts = TITLE.fullmatch(title[:TITLE_CHARACTERS_MAX])
    return title if title in NET or parts is None or not _meaning(title)[1] else parts["word"]


def _is_currency(told: str, wanted: Wanted) -> bool:
    """Whether a code, a sign or the euro's name is that of the accounts' currency."""
    code = wanted.currency.upper()
    return code in SYMBOLS.get(told, ()) or code in (told.upper(), told.upper().replace("EURO", "EUR"))


def _lines(text: Text, found: Titles, titles: Sequence[str]) -> Iterator[Line]:
    """Yield the lines below the titles that have anything in them, but for the titles again."""
    keys = [title if title in TITLES else str(place) for place, title in enumerate(titles)]
    commas = (
        Commas(keys, "amount") if found.separator == "," and titles[-1] != "amount" and TRANSFER not in titles else None
    )
    unread = {key: title for key, title in zip(keys, titles, strict=True) if title not in (*TITLES, *WRITTEN)}
    sides = {key: "" for key, title in unread.items() if SIDE.fullmatch(title)}
    for row in rows_below(text, found, keys, str.strip, may_lack=True):
        if row.place > LINES_MAX:
            raise Refused(f"it has more than {LINES_MAX} lines: divide it, and give each part a --name")
        cells = {title: cell for title in TITLES if (cell := _bare(title, row.cell(title)))}
        if any(cells.get(need) != found.cells[titles.index(need)] for need in NEEDED):
            if commas:
                commas.see(row)
            for key, title in unread.items():
                cell = row.cell(key)
                if key in sides:
                    sides[key] = sides[key] or cell
                if cell.lower() in HELD or cell not in ("", sides.get(key, cell)):
                    words = f"line {row.place} has {cell!r} under {title!r}, which is not read"
                    raise Refused(f"{words}: take the line out, or that column if all are to be paid")
            says_sum = cells.get("account", "").isdecimal() and any(map(SUMMING.match, row.cells))
            yield Line(row.place, cells if "account" in cells else _with_label(cells, row.cells), says_sum)
    if commas:
        commas.require_whole()


def _bare(title: str, cell: str) -> str:
    """Take off what makes a spreadsheet keep a cell as text, and what nobody sees."""
    if not cell.isascii():
        cell = cell.strip(UNSEEN) if title in NEEDED else cell
        cell = cell.translate(NARROW) if title in ("amount", CURRENCY) else cell
    return cell[2:-1] if cell.startswith('="') and cell.endswith('"') and title != "description" else cell


def _with_label(cells: dict[str, str], every: Iterable[str]) -> dict[str, str]:
    """Let a line without an account have the word Total there, in whichever column that stands."""
    label = next((one for one in every if TOTAL.fullmatch(one)), None)
    return cells | {"account": label} if label else cells


def _is_total(lines: Sequence[Line]) -> bool:
    """Whether the last line says that it is the sum of the others."""
    return "amount" in lines[-1].cells and TOTAL.fullmatch(lines[-1].cells.get("account", "")) is not None


def _require_no_sum(lines: Sequence[Line], amounts: Sequence[int]) -> None:
    """Refuse a line that may be a sum with a number where accounts are: it says so, or is the last and counts the
    others."""
    sums, others = [0, *accumulate(amounts)], len(lines) - 1
    for place, line in enumerate(lines):
        account = line.cells["account"]
        is_counted = account == str(others)
        if line.says_sum or (is_counted and place == others > 1):
            count = int(account) if len(account) <= len(str(LINES_MAX)) else 0
            is_of_all = 2 * amounts[place] == sums[-1] and (is_counted or others > 1)
            is_of_some = 0 < count <= place and amounts[place] == sums[place] - sums[place - count]
            if is_of_all or is_of_some or (line.says_sum and is_counted and place == others > 1):
                words = f"line {line.number} may be the sum of others, and no payment to account {account}"
                how = "take it out, or if it is a payment, put it first and without a word such as Total"
                raise Refused(f"{words}: {how}")


def _require_whole(lines: Sequence[Line]) -> None:
    """Refuse a file that ends within its last amount, which has fewer decimals than all others: one that is still being
    copied."""
    others = {_decimals(line) for line in islice(lines, len(lines) - 1)}
    is_alike = len({len(one) for one in others}) == 1 and any(one.endswith("0") for one in others)
    if is_alike and len(_decimals(lines[-1])) < len(min(others)):
        words = f"it ends within line {lines[-1].number}, whose amount has fewer decimals than all others"
        raise Refused(f"{words}: wait until it is written, or if it is whole, end that line")


def _decimals(line: Line) -> str:
    found = DECIMALS.search(line.cells.get("amount", ""))
    return found[1] if found else ""


def _as_read(line: Line) -> str:
    """Return a reference as people read it: neither capitals nor blanks make it another one."""
    return "".join(line.cells.get("reference", "").casefold().split())


def _require_single(lines: Sequence[Line], accounts: Ids, amounts: Sequence[int]) -> None:
    """Refuse lines that say what another one does: a row that was copied would be paid twice."""
    _, which, counts = np.unique(accounts, axis=0, return_inverse=True, return_counts=True)
    first, again = dict[tuple[bytes, int, str], int](), list[tuple[int, int]]()
    for place in np.flatnonzero(counts[which] > 1).tolist():
        line = lines[place]
        before = first.setdefault((accounts[place].tobytes(), amounts[place], _as_read(line)), line.number)
        if before != line.number:
            again.append((line.number, before))
    if again:
        named = ", ".join(f"line {number} as line {before}" for number, before in again[:SHOWN_MAX])
        more = f", and {len(again) - SHOWN_MAX} more" if len(again) > SHOWN_MAX else ""
        words = f"the same account, amount and reference stand twice: {named}{more}"
        raise Refused(f"{words}; take out what was copied, or say --repeated if each is to be paid")


def _id(line: Line, title: str, parse_id: ParseId) -> bytes:
    try:
        return parse_id(line.cells[title])
    except KeyError as error:
        how = ": if it is the sum of the others, write Total there" if title == "account" else ""
        raise Refused(f"line {line.number} has no {title}{how}") from error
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
    """Return what stands for the texts of each line, and these; many lines have the same."""
    names, found = bytearray(), dict[bytes, bytes]()
    before, name = None, b""
    for line in lines:
        texts = _plain(line, "reference"), _plain(line, "description")
        if texts != before:
            before, (name, text) = texts, _texts(line.number, texts, told)
            if text:
                found[name] = text
        names += name
    return as_ids([bytes(names)]), found


def _texts(number: int, texts: tuple[str, str], told: str) -> tuple[bytes, bytes]:
    reference, description = texts
    if SHORTENED.fullmatch(reference):
        words = f"line {number}: a spreadsheet shortened the reference to {reference}"
        raise Refused(f"{words}: let that column hold text, and write it again")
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
