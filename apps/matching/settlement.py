"""Settlement files of payment providers: CSV, as they are or as a spreadsheet saved them again."""

import re
import sys
import tomllib
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import date
from heapq import merge
from itertools import chain, pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from apps.matching import paypal
from apps.matching.amounts import CURRENCIES, SHORTENED, SYMBOLS, Amounts
from apps.matching.balances import Step, fitting, stated_by
from apps.matching.csv_tables import Commas, Row, Titles, possible_titles, require_heading, rows_below
from apps.matching.dates import day_of, day_order
from apps.matching.decoding import Text
from apps.matching.input_files import NotRead, read_given, require_short
from apps.matching.lines import FEE_OF, Kind, Line, Lines, Packed, Refused, Stated, Statement, Wanted

# Which column of a settlement file says what: mappings in TOML, one for each provider, or your own.

FOLDER: Final = Path(__file__).parent / "mappings"
READY: Final = tuple(sorted(path.stem for path in FOLDER.glob("*.toml")))
STRIPE: Final = "stripe"
AMOUNTS: Final = ("gross", "net", "credit", "debit")
ONE: Final = frozenset({"account", "date", "currency", *AMOUNTS, "side", "type", "batch", "payout_date"})
SEVERAL: Final = frozenset({"fees", "references", "text"})
KEYS: Final = f"{', '.join(sorted(ONE | SEVERAL))}; a signed amount is `net`, or has a `side`; `currency` may be a code"
"""What a mapping may say of columns, for people."""
BESIDE: Final = ("kinds", "skip", "batch_has_payout", "several_currencies")
KINDS: Final = {"payment": Kind.PAYMENT, "refund": Kind.REFUND, "fee": Kind.FEE, "payout": Kind.PAYOUT}
MAPPING_BYTES_MAX, MAPPING_LINE_BYTES_MAX = 1 << 16, 1 << 11
"""Reading takes time and memory by the square of how deep keys are nested."""
NEEDED: Final = frozenset({"date"})
"""Without a `currency` a file is in that of the account."""


class Mapping(NamedTuple):
    """The columns of one kind of file, and what some of their cells mean."""

    name: str
    column: dict[str, str]
    """What a column says -> its title. `net` is signed, or `credit` and `debit` stand apart; with `gross` or `fees` the
    fee of each row is known."""
    columns: dict[str, tuple[str, ...]]
    kinds: dict[str, Kind]
    """By cells of the column `type`, in small letters."""
    skipped: dict[str, frozenset[str]]
    """Rows that moved nothing: column -> cells."""
    has_payout: bool
    """Whether the file has a row for each payout, so that a batch adds up to zero; else it adds up to its payout."""
    has_currencies: bool
    """Whether a file is about accounts in several currencies: rows in others than ours are of others."""
    others: dict[str, tuple[str, ...]]
    """What a column says -> the titles that it may have instead."""
    currency: str = ""
    """Of all amounts, whatever the file says."""
    is_of_one_account: bool = False
    """Whether it says that no column has our account."""

    def of_file(self, titles: Collection[str]) -> "Mapping":
        """Return the mapping with those of its titles that a file has, in small letters."""
        found = {
            name: next((one for one in (self.column[name], *others) if one.lower() in titles), self.column[name])
            for name, others in self.others.items()
        }
        column = self.column | found
        if self.name == STRIPE and "batch" in column and column["batch"].lower() not in titles:
            del column["batch"]  # most of its reports do not say which payout has a row
        if column.get("payout_date", "").lower() not in titles:
            column.pop("payout_date", None)
        return self._replace(column=column)

    def lacking(self, titles: Collection[str]) -> list[str]:
        """Return the columns without which a file of these titles, in small letters, is not of this kind: of those that
        have references, and of those that say what to skip, one is enough."""
        lacking = {one for one in self.titles if one.lower() not in titles}
        for some in (self.columns.get("references", ()), tuple(self.skipped)):
            if not any(one.lower() in titles for one in some):
                lacking |= set(some[:1])
        return sorted(lacking)

    @property
    def is_plain(self) -> bool:
        """As of a `Statement`."""
        has_fees = "gross" in self.column or "fees" in self.columns
        return not (has_fees or "batch" in self.column or Kind.PAYOUT in self.kinds.values())

    @property
    def amounts(self) -> list[str]:
        """The columns that have some."""
        return [*(self.column[one] for one in AMOUNTS if one in self.column), *self.columns.get("fees", ())]

    @property
    def titles(self) -> set[str]:
        """All columns that a file needs."""
        return {self.column[one] for one in self.column if one != "payout_date"} | set(self.columns.get("fees", ()))


def ready_mapping(name: str) -> Mapping:
    """Return the mapping of a provider that is in `READY`."""
    return read_mapping(FOLDER / f"{name}.toml")


def read_mapping(path: Path) -> Mapping:
    """Read a mapping; raises `Refused` naming what is wrong with it."""
    try:
        data = read_given(path, MAPPING_BYTES_MAX)
        require_short(data, bytes_max=MAPPING_LINE_BYTES_MAX)
        told = tomllib.loads(b"".join(data).decode("utf-8-sig"))
    except (NotRead, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise Refused(f"the mapping {path} cannot be read: {error}") from error
    except RecursionError as error:
        raise Refused(f"the mapping {path} cannot be read: its lists are nested too deep") from error
    columns = _told_table(told, "columns", path)
    if unknown := set(columns) - ONE - SEVERAL or set(told) - {"columns", *BESIDE}:
        known = f"[columns] may have {KEYS}; beside it may be {', '.join(BESIDE)}"
        example = FOLDER / "adyen.toml"
        raise Refused(f"the mapping {path} has {min(unknown)!r}, which means nothing: {known}; see {example}")
    lacking = NEEDED - set(columns) or (set() if {"net", "credit", "gross"} & set(columns) else {"net"})
    if lacking:
        raise Refused(f"the mapping {path} does not name the column of {min(lacking)!r}")
    kinds = _told_table(told, "kinds", path)
    if not set(kinds) <= set(KINDS):
        raise Refused(f"the mapping {path} has the kind {min(set(kinds) - set(KINDS))!r}: it may be {', '.join(KINDS)}")
    one = {name: _titles(title) for name, title in columns.items() if name in ONE}
    if not all(one.values()):
        raise Refused(f"the mapping {path} has a column without a title")
    is_of_one_account = one.get("account") == ("",) and bool(one.pop("account"))
    currency = one.pop("currency")[0] if CURRENCIES.intersection(one.get("currency", ())[:1]) else ""
    return Mapping(
        path.stem,
        {name: titles[0] for name, titles in one.items()},
        {name: _titles(titles) for name, titles in columns.items() if name in SEVERAL},
        {cell.lower(): KINDS[kind] for kind, cells in kinds.items() for cell in _titles(cells)},
        {title: frozenset(map(str.lower, _titles(cells))) for title, cells in _told_table(told, "skip", path).items()},
        bool(told.get("batch_has_payout", True)),
        bool(told.get("several_currencies", False)),
        {name: titles[1:] for name, titles in one.items() if titles[1:]},
        currency,
        is_of_one_account,
    )


def _titles(told: object) -> tuple[str, ...]:
    """Return the titles that a column may have, or cells: one, or a list."""
    return tuple(map(str, told)) if isinstance(told, list) else (str(told),)


def _told_table(told: dict[str, Any], name: str, path: Path) -> dict[str, Any]:
    found = told.get(name, {})
    if not isinstance(found, dict):
        raise Refused(f"the mapping {path}: [{name}] must be a table")
    return found


GROUPED: Final = re.compile(r"[0-9]{1,3}([., ][0-9]{3}){2,}|[0-9]+\.0")
"""Likewise: a number with its thousands apart, or with a decimal."""
NO_REFERENCE: Final = frozenset({"", "<auto>"})
CURRENCY_NAMED: Final = re.compile(
    r"(?:\(|\[|\bin |, ?|[ _](?=EUR|USD|GBP|CHF|JPY|CAD|AUD|PLN|CZK|HUF|[SND][EOK]K))([A-Z]{3})(?:\)|\]|$)"
)
SIDES: Final = dict.fromkeys(("c", "cr", "crdt", "credit", "crédit", "h", "haben", "bij", "in", "+"), 1)
SIDES.update(dict.fromkeys(("d", "dr", "db", "dbit", "debit", "débit", "s", "soll", "af", "out", "-"), -1))
"""Cells of the column `side`, in small letters, and the sign that they give an amount."""
_BALANCES: Final = """
anfangssaldo, endsaldo, kontostand, alter kontostand, neuer kontostand, alter saldo, neuer saldo, opening balance,
closing balance, beginning balance, ending balance, balance brought forward, balance carried forward, solde initial,
solde final, ancien solde, nouveau solde, saldo iniziale, saldo finale, saldo inicial, saldo final, beginsaldo,
eindsaldo
"""
BALANCES: Final = frozenset(map(str.strip, _BALANCES.split(",")))
"""A cell of a bank's row that is no payment, if it is one of the first or last:"""
END_ROWS: Final = 2
RUNNING: Final = re.compile(
    r"(?:(?:running |account |ledger )?balance|running bal\.|saldo(?: nach buchung| na mutatie)?|kontostand|solde)"
    r"(?: \(?[a-z]{3}\)?)?"
)
"""The title of a column with the balance after each row."""
PENDING: Final = frozenset({"umsatz vorgemerkt", "vorgemerkt", "pending", "en attente", "pendiente", "in afwachting"})
"""Of one that is not booked yet, and will be with another day or text."""
STATUS: Final = re.compile(r"(?:(?:transaction|payment|buchungs) ?)?(?:status|state|statut|état|estado|stato)")
FAILED: Final = re.compile(
    r"revert|declin|fail|cancel|reject|denied|void|storn|abgelehnt|fehlgeschl|annul|refus|rejet|rechaz|rifiut",
    re.IGNORECASE,
)
"""In a column of such a title."""
ACCOUNT: Final = re.compile(
    r"(?:iban |own |my |bank |source )?(?:account|(?:auftrags)?konto|rekening|compte|cuenta|conto)"
    r"(?:[ _]?(?:number|no\.?|id|name|iban))?|iban/bban"
)
"""The title of a column that may say which of our accounts a row is about. `IBAN` mostly has the other party's."""
WITH_SIDE: Final = re.compile(r"(.*[0-9]) ?(CR|DR|S|H)")


class Spelling(NamedTuple):
    """What a file may leave open, and who imports it knows."""

    decimal: str | None = None
    """`.` or `,`."""
    day_order: str | None = None
    """`dmy` or `mdy`."""


class _Known(NamedTuple):
    """How a file writes amounts and dates."""

    amounts: Amounts
    day_order: str
    debit_sign: int
    """Of what went out, under `debit`: some banks write it below zero."""


class _Money(NamedTuple):
    """What one row moved, minor units: `gross` is the payment, less `fee` it is what counts for the payout."""

    gross: int
    fee: int


class _Near(NamedTuple):
    """A mapping that fits a file but for some titles."""

    lacking: int
    name: str
    titles: list[str]


def read_settlement(
    text: Text, mappings: Sequence[Mapping], wanted: Wanted, spelling: Spelling, number: str | None = None
) -> Iterator[Statement]:
    """Yield the batches of a file, or all of it where it has none; raises `Refused`. Where it is about several
    accounts, all but that of `number` have no lines."""
    mapping, told = _table(text, mappings, wanted)
    title = mapping.column.get("account")
    if title is None:
        yield from _statements(told, mapping, wanted, spelling)
        return
    numbers = sorted({row.cell(title) for row in told} - {""})
    if numbers[1:] and (bare := next((row for row in told if not row.cell(title) and not row.word), None)):
        raise Refused(f"line {bare.place} has no account under {title}, and the file is about several")
    for one in numbers or [""]:
        if numbers[1:] and one != number:
            yield Statement("the file", one, None, None, [])
        else:
            rows = Packed(row for row in told if row.cell(title) == one) if numbers[1:] else told
            yield from (each._replace(number=one) for each in _statements(rows, mapping, wanted, spelling))


def _statements(told: Packed[Row], mapping: Mapping, wanted: Wanted, spelling: Spelling) -> Iterator[Statement]:
    """Yield what the rows of one account say."""
    is_paypal = mapping.name == paypal.NAME
    ends = {told[at].place for at in range(-END_ROWS, END_ROWS) if -len(told) <= at < len(told)}
    worded = (row for row in told if row.word) if mapping.is_plain else ()
    unbooked = {row.place: row.word for row in worded if row.word in PENDING or row.place in ends}
    rows = told
    if unbooked or (mapping.skipped and not is_paypal):
        rows = Packed(row for row in told if row.place not in unbooked and not _is_skipped(row, mapping))
    known = _known(rows, mapping, wanted, spelling)
    _require_heeded(rows, mapping, known)
    gap, aside = "", list[Row]()
    if is_paypal:
        still, aside, gap = _unmoved(told, mapping, known, wanted)
        rows = Packed(row for row in rows if row.place not in still)
    if not (rows or (is_paypal and told)):
        raise Refused("none of its rows moved money" if told else "it has no rows below its titles")
    batches: dict[str, Packed[Row]] = defaultdict(Packed, {} if rows else {"": rows})
    other: Refused | None = None
    others = Counter[str]()
    ours = _currency_of(mapping) or wanted.currency
    for row in rows:
        currency = row.cell(mapping.column["currency"]) if "currency" in mapping.column else ours
        if wanted.currency.upper() in SYMBOLS.get(currency, ()):
            currency = wanted.currency
        others[currency.upper()] += 1
        if currency.upper() == wanted.currency.upper():
            batch = _number(row.cell(mapping.column.get("batch", "")))
            _require_whole(row, "batch", batch)
            batches[batch].extend([row])
        elif not currency:
            raise Refused(f"line {row.place} has no currency: the file is torn, or a total stands below its rows")
        elif other is None:
            other = Refused(f"line {row.place} is in {currency}, and the account in {wanted.currency}")
    if other is not None and not (batches and mapping.has_currencies):
        how = f'; its mapping may say several_currencies = true, or if all amounts are in it, currency = "{ours}"'
        raise Refused(f"{other}{how if batches and mapping.name not in READY else ''}")
    del others[wanted.currency.upper()]
    counts = {f"in {one}": count for one, count in others.items()}
    counts |= {f"marked {word!r}": count for word, count in Counter(unbooked.values()).items()}
    counts["held, pending or without effect on the balance"] = (len(told) - len(rows)) * is_paypal
    titles = mapping.amounts
    if mapping.name not in READY and (empty := [row.place for row in rows if not any(map(row.cell, titles))]):
        counts[f"without an amount, first in line {empty[0]}"] = len(empty)
    left_out = ", ".join(f"{count} {'row' if count == 1 else 'rows'} {why}" for why, count in counts.items() if count)
    for batch, members in batches.items():
        lines = _batch(batch, members, mapping, known)
        name = f"batch {batch}" if batch else "the file"
        if batch and (rest := sum(one.amount for one in lines)):
            raise Refused(f"{name} does not add up to its payout: {wanted.shown(rest)} is left, so rows are missing")
        stated = () if batch else _stated(members, aside, mapping, known)
        yield Statement(
            name, "", None, None, lines, left_out=left_out, gap=gap, is_plain=mapping.is_plain, stated=stated
        )


def _stated(rows: Sequence[Row], aside: Sequence[Row], mapping: Mapping, known: _Known) -> tuple[Stated, ...]:
    """Return what a column of balances says, if each row has one; raises `Refused` if it denies the mapping.

    aside: further rows, which are no lines.
    """
    title = next(filter(RUNNING.fullmatch, (rows or aside)[0].places if rows or aside else ()), None)
    if title is None:
        return ()
    steps, held = Packed[Step](), {row.place for row in aside}
    fees = list[int]()
    try:
        for row in merge(rows, aside, key=lambda row: row.place):
            money = _money(row, mapping, known)
            if row.cell(title):
                day, balance = _day(row, mapping.column["date"], known), _units(row, title, known)
                steps.extend([Step(day, money.gross - money.fee, balance, row.place not in held)])
                fees += [money.fee] if "gross" not in mapping.column and mapping.name not in READY else []
            elif money.gross != money.fee:
                return ()
    except Refused:
        return ()
    if any(fees) and fitting(
        one._replace(moved=one.moved - fee) for one, fee in zip(steps, fees, strict=True)
    ) > fitting(steps):
        raise Refused(f"its balances say that the amounts are before their fees: in {mapping.name}, call them `gross`")
    return stated_by(steps, of_bank=mapping.is_plain)


def _table(text: Text, mappings: Sequence[Mapping], wanted: Wanted) -> tuple[Mapping, Packed[Row]]:
    """Return the rows below the titles, and the mapping whose titles those are."""
    nearest = _Near(sys.maxsize, "", [])
    possible = list(possible_titles(text))
    for one in possible:
        titles = [cell.lower() for cell in one.cells]
        for mapping in (each.of_file(titles) for each in mappings):
            lacking = mapping.lacking(titles)
            if not lacking:
                whole = _with_currency(mapping, titles, one.below)
                if "currency" not in whole.column and not _currency_of(whole):
                    require_heading(text, one, wanted.currency)
                return whole, _rows(text, one, titles, whole)
            if 3 * len(lacking) <= 2 * len(mapping.titles) or len(mappings) == 1:
                nearest = min(nearest, _Near(len(lacking), mapping.name, lacking))
    if any(one.name == paypal.NAME for one in mappings) and (found := _paypal(text, possible)) is not None:
        return found
    known = ", ".join(one.name for one in mappings)
    near = f"; of {nearest.name} it lacks {', '.join(map(repr, nearest.titles))}" if nearest.titles else ""
    how = f"say with --mapping FILE what they are, as {FOLDER / 'adyen.toml'} does"
    raise Refused(f"its columns are not those of {known}{near}: {how}")


def _with_currency(mapping: Mapping, titles: list[str], rows: Sequence[Sequence[str]]) -> Mapping:
    """Return a mapping that names no currency with the column of it: one of that title, or without any behind an
    amount, which is given it, that has currencies."""
    amounts = {one.lower() for one in mapping.amounts}
    for at, title in enumerate(titles if "currency" not in mapping.column and not _currency_of(mapping) else ()):
        cells = {row[at] for row in rows if at < len(row) and row[at]}
        if cells and all(one in SYMBOLS or re.fullmatch("[A-Za-z]{3}", one) for one in cells):
            if not title and at and titles[at - 1] in amounts and CURRENCIES.issuperset(cells):
                titles[at] = "currency"
            if re.fullmatch(f"currency(?: code)?|ccy|curr?\\.?|waehrung|{paypal.TITLES['currency']}", titles[at]):
                return mapping._replace(column=mapping.column | {"currency": titles[at]})
    return mapping


def _paypal(text: Text, possible: Iterable[Titles]) -> tuple[Mapping, Packed[Row]] | None:
    """Return PayPal's rows where its titles are in another language than English."""
    for one in possible:
        width = next((place for place in range(len(one.cells), 0, -1) if one.cells[place - 1]), 0)
        titles = paypal.in_english(one.cells[:width], one.below)
        if titles is not None:
            mapping = ready_mapping(paypal.NAME)
            return mapping, _rows(text, one, titles, mapping)
    return None


def _rows(text: Text, found: Titles, titles: list[str], mapping: Mapping) -> Packed[Row]:
    """Return the rows of a file, with those of their cells that say something here."""
    read = {*mapping.column.values(), *chain(*mapping.columns.values()), *mapping.skipped}
    read.update(filter(RUNNING.fullmatch, titles))
    read.update(_telling(found, titles, mapping))
    if mapping.name == paypal.NAME:
        first = zip(titles, found.below[0] if found.below else (), strict=False)
        read |= {*paypal.TITLES, *(title for title, cell in first if paypal.EVENT_CODE.fullmatch(cell))}
    amounts = [one.lower() for one in mapping.amounts] if found.separator == "," and mapping.name not in READY else []
    commas = [Commas(titles, one, has_numbers=behind in amounts) for one, behind in pairwise(titles) if one in amounts]
    only = {*(one.lower() for one in read), *(one.behind for one in commas)}
    words = BALANCES | PENDING if mapping.is_plain else frozenset()
    rows = Packed(rows_below(text, found, titles, only=only, dated=mapping.column["date"].lower(), words=words))
    for one in commas:
        for row in rows:
            one.see(row)
        one.require_whole()
    return rows


def _telling(found: Titles, titles: Sequence[str], mapping: Mapping) -> Iterator[str]:
    """Yield the columns that may say of a row that it failed, went out, or is another account's, whatever one's own
    mapping says."""
    for at, title in enumerate(titles if mapping.name not in READY else ()):
        cells = {row[at].lower() for row in found.below if at < len(row)}
        if STATUS.fullmatch(title) or ACCOUNT.fullmatch(title) or (title and cells <= SIDES.keys()):
            yield title


def _require_heeded(rows: Sequence[Row], mapping: Mapping, known: _Known) -> None:
    """Raise `Refused` where a column that a mapping does not name says that a row is not what it is read as."""
    named = {one.lower() for one in (*mapping.column.values(), *chain(*mapping.columns.values()))}
    titles = (
        [one for one in rows[0].places if one not in named and not RUNNING.fullmatch(one)]
        if rows and mapping.name not in READY
        else []
    )
    skipped, net = {one.lower() for one in mapping.skipped}, mapping.column.get("gross") or mapping.column.get("net")
    for title in titles:
        if ACCOUNT.fullmatch(title) and not (title in skipped or "account" in mapping.column):
            _require_one_account(rows, title, mapping)
        is_status = STATUS.fullmatch(title) and title not in skipped
        for row in rows:
            words = f"line {row.place} has {row.cell(title)!r} under {title!r}, which is not read"
            if is_status and FAILED.match(row.cell(title)):
                raise Refused(f"{words}: name in the mapping's [skip] the cells of that column that moved nothing")
            is_out = (
                SIDES.get(row.cell(title).lower(), 0) < 0 and row.cell(title) != "-" and "side" not in mapping.column
            )
            if is_out and net and _units(row, net, known) > 0:
                raise Refused(f"{words}: make that column the mapping's `side`, or if it is none, its `text`")


def _require_one_account(rows: Sequence[Row], title: str, mapping: Mapping) -> None:
    """Raise `Refused` where each row has an account under a title, and not the same: a fee has no other party."""
    cells = dict.fromkeys(row.cell(title) for row in rows)
    if len(cells) > 1 and "" not in cells and not mapping.is_of_one_account:
        first, second, *_ = cells
        words = f"it has {first!r} and {second!r} under {title!r}, which is not read"
        how = "if those are accounts of yours, make that column the mapping's `account`, and choose one with --number"
        raise Refused(f'{words}: {how}; if not, say account = "" there')


def _unmoved(rows: Sequence[Row], mapping: Mapping, known: _Known, wanted: Wanted) -> tuple[set[int], list[Row], str]:
    """Return the lines of a report of PayPal's that moved nothing, those of them that changed our balance, and where
    rows are missing, for people."""

    def units(row: Row, title: str) -> int | None:
        try:
            return known.amounts.units(row.cell(title)) if row.cell(title) else None
        except ValueError:
            return None

    by_currency: dict[str, tuple[list[int], list[paypal.Row]]] = defaultdict(lambda: ([], []))
    code = ""
    for row in rows:
        code = code or next((title for title in row.places if paypal.EVENT_CODE.fullmatch(row.cell(title))), "-")
        places, told = by_currency[row.cell(mapping.column["currency"])]
        places.append(row.place)
        told.append(
            paypal.Row(
                row.cell(paypal.ID),
                row.cell(paypal.FOLLOWS),
                row.cell(paypal.STATUS),
                units(row, mapping.column["net"]) or 0,
                units(row, paypal.BALANCE),
                paypal.has_impact(row.cell(paypal.IMPACT)),
                _is_skipped(row, mapping),
                paypal.is_hold(row.cell(paypal.TYPE), row.cell(code)),
                mapping.kinds.get(row.cell(paypal.TYPE).lower()) is Kind.REFUND,
                row.cell(paypal.NAMED),
            )
        )
    found, aside, gap = set[int](), set[int](), ""
    for currency, (places, told) in by_currency.items():
        still = paypal.unmoved(told)
        found |= {places[at] for at in still}
        if currency.upper() != wanted.currency.upper():
            continue
        aside |= {places[at] for at in paypal.held_aside(told, still)}
        if gaps := paypal.behind_gaps(told):
            more = f" and {len(gaps) - 1} more" if len(gaps) > 1 else ""
            words = f"rows are missing, for none leads to the balance of line {places[gaps[0]]}{more}"
            gap = f"{words}: download all transactions of these days, and take that file too"
    return found, [row for row in rows if row.place in aside], gap


def _currency_of(mapping: Mapping) -> str | None:
    """Return the currency that the titles of amounts name, where no column does: `Amount (EUR)`."""
    titles = (mapping.column.get(one, "") for one in ("net", "credit", "gross", "debit"))
    named = (CURRENCY_NAMED.search(title) for title in titles) if "currency" not in mapping.column else ()
    return mapping.currency or next((found[1] for found in named if found), None)


def _is_skipped(row: Row, mapping: Mapping) -> bool:
    return any(row.cell(title).lower() in cells for title, cells in mapping.skipped.items())


def _known(rows: Sequence[Row], mapping: Mapping, wanted: Wanted, given: Spelling) -> _Known:
    """Return how the file writes amounts and dates; raises `Refused` where it leaves that open."""
    titles = mapping.amounts
    amounts = ((row.place, row.cell(title)) for row in rows for title in titles)
    date_of = mapping.column["date"]
    try:
        found = Amounts(amounts, wanted.currency.upper(), wanted.scale, given.decimal)
        order = given.day_order or day_order(row.cell(date_of) for row in rows)
    except ValueError as error:
        raise Refused(str(error)) from error
    if order is None:
        first = next(row for row in rows if day_order([row.cell(date_of)]) is None)
        words = f"line {first.place}: {first.cell(date_of)!r} could begin with the day or the month"
        raise Refused(f"{words}: say --dates dmy or --dates mdy")
    known, title = _Known(found, order, 1), mapping.column.get("debit", "")
    is_signed = title and "batch" not in mapping.column and all(_units(row, title, known) <= 0 for row in rows)
    return known._replace(debit_sign=-1) if is_signed else known


def _batch(batch: str, rows: Sequence[Row], mapping: Mapping, known: _Known) -> Lines:
    """Return the lines of one payout: payments before fees, the fees in one line where there are many."""
    lines = Lines()
    fees = 0
    for row in rows:
        money = _money(row, mapping, known)
        day = _day(row, mapping.column["date"], known)
        references = _references(row, mapping)
        text = " ".join(filter(None, map(row.cell, mapping.columns.get("text", ()))))
        kind = mapping.kinds.get(row.cell(mapping.column.get("type", "")).lower())
        is_no_sale = kind is None and Kind.PAYMENT in mapping.kinds.values()
        if kind is None:  # a line's id follows from its kind, so this stays as files were taken
            kind = Kind.PAYMENT if money.gross > 0 and not mapping.kinds.get("payment") else Kind.OTHER
        key = _number(row.cell(paypal.ID)) if mapping.name == paypal.NAME else ""
        if mapping.name == STRIPE and not batch:
            key = " ".join(references[:2])  # one report has the first, one the second, and others both
        if money.gross:
            lines.extend([Line(day, money.gross, references, text, kind, batch, key=key, is_no_sale=is_no_sale)])
        if batch:
            fees += money.fee
        elif money.fee:
            lines.extend([Line(day, -money.fee, references, f"{FEE_OF}{text}", Kind.FEE, key=key)])
    if fees:
        day = lines[-1].day if lines else _day(rows[-1], mapping.column["date"], known)
        lines.extend([Line(day, -fees, (), f"fees of {len(rows)} rows", Kind.FEE, batch)])
    if batch and not mapping.has_payout:
        row = rows[0]
        day = _day(row, mapping.column.get("payout_date", mapping.column["date"]), known)
        total = sum(one.amount for one in lines)
        if total:
            lines.extend([Line(day, -total, (batch,), "payout", Kind.PAYOUT, batch)])
    return lines


def _money(row: Row, mapping: Mapping, known: _Known) -> _Money:
    def units(name: str) -> int:
        found = _units(row, mapping.column[name], known) if name in mapping.column else 0
        if not found or name not in ("gross", "net") or not (title := mapping.column.get("side")):
            return found
        if row.cell(title).lower() not in SIDES:
            raise Refused(f"line {row.place}, {title}: {row.cell(title)!r} is no side, as are {', '.join(SIDES)}")
        return abs(found) * SIDES[row.cell(title).lower()]

    told = [title for name in ("gross", "net") if (title := mapping.column.get(name)) and row.cell(title)]
    if len(told) == 1 and {"gross", "net"} <= mapping.column.keys():  # else the rest would be told as a fee
        raise Refused(f"line {row.place} has an amount under {told[0]} alone: a cell was lost")
    net = units("net") + units("credit") - units("debit") * known.debit_sign
    if "gross" in mapping.column and not mapping.column.keys().isdisjoint(("net", "credit")):
        return _Money(units("gross"), units("gross") - net)
    fee = sum(_units(row, title, known) for title in mapping.columns.get("fees", ()))
    return _Money(units("gross") if "gross" in mapping.column else net + fee, fee)


def _units(row: Row, title: str, known: _Known) -> int:
    sided = WITH_SIDE.fullmatch(cell := row.cell(title))
    try:
        return abs(known.amounts.units(sided[1])) * SIDES[sided[2].lower()] if sided else known.amounts.units(cell)
    except ValueError as error:
        raise Refused(f"line {row.place}, {title}: {error}") from error


def _day(row: Row, title: str, known: _Known) -> date:
    try:
        return day_of(row.cell(title), known.day_order)
    except ValueError as error:
        raise Refused(f"line {row.place}, {title}: {error}") from error


def _number(text: str) -> str:
    """Return a reference as it was before a spreadsheet took it for an amount."""
    return re.sub("[., ]", "", text.removesuffix(".0")) if GROUPED.fullmatch(text) else text


def _require_whole(row: Row, what: str, number: str) -> None:
    if SHORTENED.fullmatch(number):
        raise Refused(f"line {row.place}: a spreadsheet shortened a {what} to {number}: take the file as it came")


def _references(row: Row, mapping: Mapping) -> tuple[str, ...]:
    found = tuple(dict.fromkeys(_number(row.cell(title)) for title in mapping.columns.get("references", ())))
    for one in found:
        _require_whole(row, "reference", one)
    return tuple(one for one in found if one.lower() not in NO_REFERENCE)
