"""Parses CSV reports of payment providers and banks, including files that a spreadsheet has saved again."""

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

# A mapping is a TOML file that says what each CSV column means. Each supported provider has a built-in mapping.

FOLDER: Final = Path(__file__).parent / "mappings"
READY: Final = tuple(sorted(path.stem for path in FOLDER.glob("*.toml")))
STRIPE: Final = "stripe"
AMOUNTS: Final = ("gross", "net", "credit", "debit")
ONE: Final = frozenset({"account", "date", "currency", *AMOUNTS, "side", "type", "batch", "payout_date"})
SEVERAL: Final = frozenset({"fees", "references", "text"})
KEYS: Final = f"{', '.join(sorted(ONE | SEVERAL))}; a signed amount is `net`, or has a `side`; `currency` may be a code"
"""The keys allowed in a mapping's `[columns]` table, as text for help and errors."""
BESIDE: Final = ("kinds", "skip", "batch_has_payout", "several_currencies")
KINDS: Final = {"payment": Kind.PAYMENT, "refund": Kind.REFUND, "fee": Kind.FEE, "payout": Kind.PAYOUT}
MAPPING_BYTES_MAX, MAPPING_LINE_BYTES_MAX = 1 << 16, 1 << 11
"""Size limits for a mapping file, because TOML parsing is quadratic in the nesting depth of keys."""
NEEDED: Final = frozenset({"date"})
"""The column keys that every mapping needs. Without `currency`, a file is assumed to be in the account's currency."""


class Mapping(NamedTuple):
    """Describes one CSV layout: the meaning of its columns and of certain cell values."""

    name: str
    column: dict[str, str]
    """The title of each single-column field.

    The amount is a signed `net`, or separate `credit` and `debit`. With `gross` or `fees`, each row's fee is known.
    """
    columns: dict[str, tuple[str, ...]]
    kinds: dict[str, Kind]
    """The line kind for each lower-case value of the `type` column."""
    skipped: dict[str, frozenset[str]]
    """For each column title, the cell values that mark a row as having moved no money."""
    has_payout: bool
    """Whether the file has a row for each payout, so that a batch adds up to zero.

    Otherwise a batch adds up to its payout.
    """
    has_currencies: bool
    """Whether a file may cover several currencies. Rows in other currencies are then skipped instead of refused."""
    others: dict[str, tuple[str, ...]]
    """The alternative titles of each single-column field."""
    currency: str = ""
    """The currency of all amounts, if the mapping fixes it."""
    is_of_one_account: bool = False
    """Whether the mapping declares that no column holds our account number."""

    def of_file(self, titles: Collection[str]) -> "Mapping":
        """Return the mapping with the title variants that this file uses. `titles` must be in lower case."""
        chosen = {
            name: next((title for title in (self.column[name], *others) if title.lower() in titles), self.column[name])
            for name, others in self.others.items()
        }
        column = self.column | chosen
        if self.name == STRIPE and "batch" in column and column["batch"].lower() not in titles:
            del column["batch"]  # Most Stripe reports do not say which payout a row belongs to.
        if column.get("payout_date", "").lower() not in titles:
            column.pop("payout_date", None)
        return self._replace(column=column)

    def lacking(self, titles: Collection[str]) -> list[str]:
        """Return the required columns that are missing from the lower-case `titles`.

        One reference column and one skip column are enough.
        """
        missing = {title for title in self.titles if title.lower() not in titles}
        for alternatives in (self.columns.get("references", ()), tuple(self.skipped)):
            if not any(title.lower() in titles for title in alternatives):
                missing |= set(alternatives[:1])
        return sorted(missing)

    @property
    def is_plain(self) -> bool:
        """Whether the layout has no fees, batches or payouts, like a bank's CSV export."""
        has_fees = "gross" in self.column or "fees" in self.columns
        return not (has_fees or "batch" in self.column or Kind.PAYOUT in self.kinds.values())

    @property
    def amounts(self) -> list[str]:
        """The titles of all columns that hold amounts."""
        return [*(self.column[field] for field in AMOUNTS if field in self.column), *self.columns.get("fees", ())]

    @property
    def titles(self) -> set[str]:
        """The titles of all columns that a file must have."""
        return {self.column[field] for field in self.column if field != "payout_date"} | set(
            self.columns.get("fees", ())
        )


def ready_mapping(name: str) -> Mapping:
    """Load one of the `BUILT_IN_MAPPINGS` by name."""
    return read_mapping(FOLDER / f"{name}.toml")


def read_mapping(path: Path) -> Mapping:
    """Load a mapping from a TOML file. Raise `MatchingError` with the reason if it is invalid."""
    try:
        data = read_given(path, MAPPING_BYTES_MAX)
        require_short(data, bytes_max=MAPPING_LINE_BYTES_MAX)
        document = tomllib.loads(b"".join(data).decode("utf-8-sig"))
    except (NotRead, UnicodeDecodeError, tomllib.TOMLDecodeError) as error:
        raise Refused(f"the mapping {path} cannot be read: {error}") from error
    except RecursionError as error:
        raise Refused(f"the mapping {path} cannot be read: its lists are nested too deep") from error
    columns = _told_table(document, "columns", path)
    if unknown := set(columns) - ONE - SEVERAL or set(document) - {"columns", *BESIDE}:
        allowed = f"[columns] may have {KEYS}; the other top-level keys are {', '.join(BESIDE)}"
        example = FOLDER / "adyen.toml"
        raise Refused(f"the mapping {path} has the unknown key {min(unknown)!r}: {allowed}; see {example}")
    missing = NEEDED - set(columns) or (set() if {"net", "credit", "gross"} & set(columns) else {"net"})
    if missing:
        raise Refused(f"the mapping {path} does not name the column of {min(missing)!r}")
    kinds = _told_table(document, "kinds", path)
    if not set(kinds) <= set(KINDS):
        raise Refused(f"the mapping {path} has the kind {min(set(kinds) - set(KINDS))!r}: it may be {', '.join(KINDS)}")
    single_fields = {name: _titles(title) for name, title in columns.items() if name in ONE}
    if not all(single_fields.values()):
        raise Refused(f"the mapping {path} has a column without a title")
    is_of_one_account = single_fields.get("account") == ("",) and bool(single_fields.pop("account"))
    currency = (
        single_fields.pop("currency")[0] if CURRENCIES.intersection(single_fields.get("currency", ())[:1]) else ""
    )
    return Mapping(
        path.stem,
        {name: titles[0] for name, titles in single_fields.items()},
        {name: _titles(titles) for name, titles in columns.items() if name in SEVERAL},
        {cell.lower(): KINDS[kind] for kind, cells in kinds.items() for cell in _titles(cells)},
        {
            title: frozenset(map(str.lower, _titles(cells)))
            for title, cells in _told_table(document, "skip", path).items()
        },
        bool(document.get("batch_has_payout", True)),
        bool(document.get("several_currencies", False)),
        {name: titles[1:] for name, titles in single_fields.items() if titles[1:]},
        currency,
        is_of_one_account,
    )


def _titles(told: object) -> tuple[str, ...]:
    """Convert a TOML value that is either one string or a list to a tuple of strings."""
    return tuple(map(str, told)) if isinstance(told, list) else (str(told),)


def _told_table(told: dict[str, Any], name: str, path: Path) -> dict[str, Any]:
    table = told.get(name, {})
    if not isinstance(table, dict):
        raise Refused(f"the mapping {path}: [{name}] must be a table")
    return table


GROUPED: Final = re.compile(r"[0-9]{1,3}([., ][0-9]{3}){2,}|[0-9]+\.0")
"""Matches a reference that a spreadsheet formatted as a number, with thousands separators or a trailing `.0`."""
NO_REFERENCE: Final = frozenset({"", "<auto>"})
CURRENCY_NAMED: Final = re.compile(
    r"(?:\(|\[|\bin |, ?|[ _](?=EUR|USD|GBP|CHF|JPY|CAD|AUD|PLN|CZK|HUF|[SND][EOK]K))([A-Z]{3})(?:\)|\]|$)"
)
SIDES: Final = dict.fromkeys(("c", "cr", "crdt", "credit", "crédit", "h", "haben", "bij", "in", "+"), 1)
SIDES.update(dict.fromkeys(("d", "dr", "db", "dbit", "debit", "débit", "s", "soll", "af", "out", "-"), -1))
"""The sign of the amount for each lower-case value of the `side` column."""
_BALANCES: Final = """
anfangssaldo, endsaldo, kontostand, alter kontostand, neuer kontostand, alter saldo, neuer saldo, opening balance,
closing balance, beginning balance, ending balance, balance brought forward, balance carried forward, solde initial,
solde final, ancien solde, nouveau solde, saldo iniziale, saldo finale, saldo inicial, saldo final, beginsaldo,
eindsaldo
"""
BALANCES: Final = frozenset(map(str.strip, _BALANCES.split(",")))
"""Labels that mark one of the first or last `END_ROWS` rows of a bank's CSV as a balance rather than a payment."""
END_ROWS: Final = 2
RUNNING: Final = re.compile(
    r"(?:(?:running |account |ledger )?balance|running bal\.|saldo(?: nach buchung| na mutatie)?|kontostand|solde)"
    r"(?: \(?[a-z]{3}\)?)?"
)
"""Matches the title of a running balance column."""
PENDING: Final = frozenset({"umsatz vorgemerkt", "vorgemerkt", "pending", "en attente", "pendiente", "in afwachting"})
"""Labels of a row that is not booked yet, and that will reappear with another date or text."""
STATUS: Final = re.compile(r"(?:(?:transaction|payment|buchungs) ?)?(?:status|state|statut|état|estado|stato)")
FAILED: Final = re.compile(
    r"revert|declin|fail|cancel|reject|denied|void|storn|abgelehnt|fehlgeschl|annul|refus|rejet|rechaz|rifiut",
    re.IGNORECASE,
)
"""Matches the values of a status column that mean that the payment failed."""
ACCOUNT: Final = re.compile(
    r"(?:iban |own |my |bank |source )?(?:account|(?:auftrags)?konto|rekening|compte|cuenta|conto)"
    r"(?:[ _]?(?:number|no\.?|id|name|iban))?|iban/bban"
)
"""Matches the title of a column that may hold our account number.

A column titled `IBAN` usually holds the counterparty's.
"""
WITH_SIDE: Final = re.compile(r"(.*[0-9]) ?(CR|DR|S|H)")


class Spelling(NamedTuple):
    """The user's choices for number and date formats that a file may leave ambiguous."""

    decimal: str | None = None
    """The decimal separator, `.` or `,`, or None to detect it."""
    day_order: str | None = None
    """The date order, `dmy` or `mdy`, or None to detect it."""


class _Known(NamedTuple):
    """The detected formats of a file's amounts and dates."""

    amounts: Amounts
    day_order: str
    debit_sign: int
    """The sign of outgoing amounts in the `debit` column, because some banks write them as negative numbers."""


class _Money(NamedTuple):
    """The amounts of one row in minor units. `gross` minus `fee` is the amount that counts towards the payout."""

    gross: int
    fee: int


class _Near(NamedTuple):
    """A mapping that would fit a file if some titles were not missing."""

    lacking: int
    name: str
    titles: list[str]


def read_settlement(
    text: Text, mappings: Sequence[Mapping], wanted: Wanted, spelling: Spelling, number: str | None = None
) -> Iterator[Statement]:
    """Yield one statement per batch, or a single statement if the file has no batches.

    If the file covers several accounts, only the account `number` gets lines. Raise `MatchingError` if the file is
    invalid.
    """
    mapping, all_rows = _table(text, mappings, wanted)
    title = mapping.column.get("account")
    if title is None:
        yield from _statements(all_rows, mapping, wanted, spelling)
        return
    numbers = sorted({row.cell(title) for row in all_rows} - {""})
    if numbers[1:] and (unassigned := next((row for row in all_rows if not row.cell(title) and not row.word), None)):
        raise Refused(f"line {unassigned.place} has no account under {title}, but the file covers several accounts")
    for account_number in numbers or [""]:
        if numbers[1:] and account_number != number:
            yield Statement("the file", account_number, None, None, [])
        else:
            rows = Packed(row for row in all_rows if row.cell(title) == account_number) if numbers[1:] else all_rows
            yield from (
                statement._replace(number=account_number) for statement in _statements(rows, mapping, wanted, spelling)
            )


def _statements(told: Packed[Row], mapping: Mapping, wanted: Wanted, spelling: Spelling) -> Iterator[Statement]:
    """Yield the statements for the rows of one account."""
    is_paypal = mapping.name == paypal.NAME
    edge_lines = {told[index].place for index in range(-END_ROWS, END_ROWS) if -len(told) <= index < len(told)}
    labelled = (row for row in told if row.word) if mapping.is_plain else ()
    unbooked = {row.place: row.word for row in labelled if row.word in PENDING or row.place in edge_lines}
    rows = told
    if unbooked or (mapping.skipped and not is_paypal):
        rows = Packed(row for row in told if row.place not in unbooked and not _is_skipped(row, mapping))
    formats = _known(rows, mapping, wanted, spelling)
    _require_heeded(rows, mapping, formats)
    gap, balance_only_rows = "", list[Row]()
    if is_paypal:
        unmoved, balance_only_rows, gap = _unmoved(told, mapping, formats, wanted)
        rows = Packed(row for row in rows if row.place not in unmoved)
    if not (rows or (is_paypal and told)):
        raise Refused("none of its rows moved money" if told else "it has no rows below its titles")
    batches: dict[str, Packed[Row]] = defaultdict(Packed, {} if rows else {"": rows})
    currency_error: Refused | None = None
    rows_by_currency = Counter[str]()
    default_currency = _currency_of(mapping) or wanted.currency
    for row in rows:
        currency = row.cell(mapping.column["currency"]) if "currency" in mapping.column else default_currency
        if wanted.currency.upper() in SYMBOLS.get(currency, ()):
            currency = wanted.currency
        rows_by_currency[currency.upper()] += 1
        if currency.upper() == wanted.currency.upper():
            batch = _number(row.cell(mapping.column.get("batch", "")))
            _require_whole(row, "batch", batch)
            batches[batch].extend([row])
        elif not currency:
            raise Refused(f"line {row.place} has no currency: the file is truncated, or has a total below its rows")
        elif currency_error is None:
            currency_error = Refused(f"line {row.place} is in {currency}, and the account in {wanted.currency}")
    if currency_error is not None and not (batches and mapping.has_currencies):
        advice = (
            "; its mapping may say several_currencies = true, "
            f'or if all amounts are in it, currency = "{default_currency}"'
        )
        raise Refused(f"{currency_error}{advice if batches and mapping.name not in READY else ''}")
    del rows_by_currency[wanted.currency.upper()]
    counts = {f"in {other_currency}": count for other_currency, count in rows_by_currency.items()}
    counts |= {f"marked {word!r}": count for word, count in Counter(unbooked.values()).items()}
    counts["held, pending or without effect on the balance"] = (len(told) - len(rows)) * is_paypal
    titles = mapping.amounts
    if mapping.name not in READY and (empty := [row.place for row in rows if not any(map(row.cell, titles))]):
        counts[f"without an amount, first in line {empty[0]}"] = len(empty)
    left_out = ", ".join(
        f"{count} {'row' if count == 1 else 'rows'} {reason}" for reason, count in counts.items() if count
    )
    for batch, members in batches.items():
        lines = _batch(batch, members, mapping, formats)
        name = f"batch {batch}" if batch else "the file"
        if batch and (remainder := sum(line.amount for line in lines)):
            raise Refused(
                f"{name} does not add up to its payout: {wanted.shown(remainder)} is left, so rows are missing"
            )
        stated = () if batch else _stated(members, balance_only_rows, mapping, formats)
        yield Statement(
            name, "", None, None, lines, left_out=left_out, gap=gap, is_plain=mapping.is_plain, stated=stated
        )


def _stated(rows: Sequence[Row], aside: Sequence[Row], mapping: Mapping, known: _Known) -> tuple[Stated, ...]:
    """Return the daily balances from a running balance column, or nothing unless every row that moves money has a
    balance.

    `balance_only_rows` change the balance but are not lines. Raise `MatchingError` if the balances contradict the
    mapping.
    """
    title = next(filter(RUNNING.fullmatch, (rows or aside)[0].places if rows or aside else ()), None)
    if title is None:
        return ()
    steps, balance_only_lines = Packed[Step](), {row.place for row in aside}
    fees = list[int]()
    try:
        for row in merge(rows, aside, key=lambda row: row.place):
            money = _money(row, mapping, known)
            if row.cell(title):
                day, balance = _day(row, mapping.column["date"], known), _units(row, title, known)
                steps.extend([Step(day, money.gross - money.fee, balance, row.place not in balance_only_lines)])
                fees += [money.fee] if "gross" not in mapping.column and mapping.name not in READY else []
            elif money.gross != money.fee:
                return ()
    except Refused:
        return ()
    if any(fees) and fitting(
        step._replace(moved=step.moved - fee) for step, fee in zip(steps, fees, strict=True)
    ) > fitting(steps):
        raise Refused(f"its balances say that the amounts are before their fees: in {mapping.name}, call them `gross`")
    return stated_by(steps, of_bank=mapping.is_plain)


def _table(text: Text, mappings: Sequence[Mapping], wanted: Wanted) -> tuple[Mapping, Packed[Row]]:
    """Find the header row and the mapping that fits it. Return the mapping and the data rows."""
    nearest = _Near(sys.maxsize, "", [])
    headers = list(possible_titles(text))
    for header in headers:
        titles = [cell.lower() for cell in header.cells]
        for mapping in (candidate.of_file(titles) for candidate in mappings):
            missing = mapping.lacking(titles)
            if not missing:
                completed = _with_currency(mapping, titles, header.below)
                if "currency" not in completed.column and not _currency_of(completed):
                    require_heading(text, header, wanted.currency)
                return completed, _rows(text, header, titles, completed)
            if 3 * len(missing) <= 2 * len(mapping.titles) or len(mappings) == 1:
                nearest = min(nearest, _Near(len(missing), mapping.name, missing))
    if (
        any(candidate.name == paypal.NAME for candidate in mappings)
        and (paypal_table := _paypal(text, headers)) is not None
    ):
        return paypal_table
    names = ", ".join(candidate.name for candidate in mappings)
    hint = f"; for {nearest.name} it is missing {', '.join(map(repr, nearest.titles))}" if nearest.titles else ""
    advice = f"describe them with --mapping FILE, as {FOLDER / 'adyen.toml'} does"
    raise Refused(f"its columns are not those of {names}{hint}: {advice}")


def _with_currency(mapping: Mapping, titles: list[str], rows: Sequence[Sequence[str]]) -> Mapping:
    """Add the currency column to a mapping that does not name one.

    The column is found by its title, or as an untitled column of currency codes after an amount. Such a column gets a
    title in `titles`.
    """
    amounts = {amount_title.lower() for amount_title in mapping.amounts}
    for index, title in enumerate(titles if "currency" not in mapping.column and not _currency_of(mapping) else ()):
        cells = {row[index] for row in rows if index < len(row) and row[index]}
        if cells and all(cell in SYMBOLS or re.fullmatch("[A-Za-z]{3}", cell) for cell in cells):
            if not title and index and titles[index - 1] in amounts and CURRENCIES.issuperset(cells):
                titles[index] = "currency"
            if re.fullmatch(f"currency(?: code)?|ccy|curr?\\.?|waehrung|{paypal.TITLES['currency']}", titles[index]):
                return mapping._replace(column=mapping.column | {"currency": titles[index]})
    return mapping


def _paypal(text: Text, possible: Iterable[Titles]) -> tuple[Mapping, Packed[Row]] | None:
    """Return the PayPal mapping and the data rows if the file is a PayPal report in a language other than English."""
    for header in possible:
        width = next((count for count in range(len(header.cells), 0, -1) if header.cells[count - 1]), 0)
        titles = paypal.in_english(header.cells[:width], header.below)
        if titles is not None:
            mapping = ready_mapping(paypal.NAME)
            return mapping, _rows(text, header, titles, mapping)
    return None


def _rows(text: Text, found: Titles, titles: list[str], mapping: Mapping) -> Packed[Row]:
    """Return the file's data rows, keeping only the cells that are needed."""
    needed = {*mapping.column.values(), *chain(*mapping.columns.values()), *mapping.skipped}
    needed.update(filter(RUNNING.fullmatch, titles))
    needed.update(_telling(found, titles, mapping))
    if mapping.name == paypal.NAME:
        first = zip(titles, found.below[0] if found.below else (), strict=False)
        needed |= {*paypal.TITLES, *(title for title, cell in first if paypal.EVENT_CODE.fullmatch(cell))}
    amounts = (
        [amount_title.lower() for amount_title in mapping.amounts]
        if found.separator == "," and mapping.name not in READY
        else []
    )
    detectors = [
        Commas(titles, amount_title, has_numbers=next_title in amounts)
        for amount_title, next_title in pairwise(titles)
        if amount_title in amounts
    ]
    only = {*(item.lower() for item in needed), *(item.behind for item in detectors)}
    labels = BALANCES | PENDING if mapping.is_plain else frozenset()
    rows = Packed(rows_below(text, found, titles, only=only, dated=mapping.column["date"].lower(), words=labels))
    for detector in detectors:
        for row in rows:
            detector.see(row)
        detector.require_whole()
    return rows


def _telling(found: Titles, titles: Sequence[str], mapping: Mapping) -> Iterator[str]:
    """Yield the columns that could mark a row as failed, outgoing or another account's, even if a custom mapping
    ignores them.
    """
    for index, title in enumerate(titles if mapping.name not in READY else ()):
        cells = {row[index].lower() for row in found.below if index < len(row)}
        if STATUS.fullmatch(title) or ACCOUNT.fullmatch(title) or (title and cells <= SIDES.keys()):
            yield title


def _require_heeded(rows: Sequence[Row], mapping: Mapping, known: _Known) -> None:
    """Raise `MatchingError` if a column that the mapping ignores shows that a row would be misread."""
    mapped = {name.lower() for name in (*mapping.column.values(), *chain(*mapping.columns.values()))}
    titles = (
        [name for name in rows[0].places if name not in mapped and not RUNNING.fullmatch(name)]
        if rows and mapping.name not in READY
        else []
    )
    skipped, net = {name.lower() for name in mapping.skipped}, mapping.column.get("gross") or mapping.column.get("net")
    for title in titles:
        if ACCOUNT.fullmatch(title) and not (title in skipped or "account" in mapping.column):
            _require_one_account(rows, title, mapping)
        is_status = STATUS.fullmatch(title) and title not in skipped
        for row in rows:
            reason = f"line {row.place} has {row.cell(title)!r} under {title!r}, which is not read"
            if is_status and FAILED.match(row.cell(title)):
                raise Refused(f"{reason}: list the values of that column that moved no money in the mapping's [skip]")
            is_out = (
                SIDES.get(row.cell(title).lower(), 0) < 0 and row.cell(title) != "-" and "side" not in mapping.column
            )
            if is_out and net and _units(row, net, known) > 0:
                raise Refused(f"{reason}: make that column the mapping's `side`, or its `text` if it is not a side")


def _require_one_account(rows: Sequence[Row], title: str, mapping: Mapping) -> None:
    """Raise `MatchingError` if a column seems to hold several of our own accounts.

    A counterparty column would have some empty cells, because a fee has no counterparty.
    """
    cells = dict.fromkeys(row.cell(title) for row in rows)
    if len(cells) > 1 and "" not in cells and not mapping.is_of_one_account:
        first, second, *_ = cells
        reason = f"it has {first!r} and {second!r} under {title!r}, which is not read"
        advice = (
            "if those are accounts of yours, make that column the mapping's `account`, and choose one with --number"
        )
        raise Refused(f'{reason}: {advice}; if not, say account = "" there')


def _unmoved(rows: Sequence[Row], mapping: Mapping, known: _Known, wanted: Wanted) -> tuple[set[int], list[Row], str]:
    """Analyze a PayPal report.

    Return the line numbers of rows that moved no money, those of these rows that still changed our balance, and a
    message if rows are missing.
    """

    def units(row: Row, title: str) -> int | None:
        try:
            return known.amounts.units(row.cell(title)) if row.cell(title) else None
        except ValueError:
            return None

    by_currency: dict[str, tuple[list[int], list[paypal.Row]]] = defaultdict(lambda: ([], []))
    code = ""
    for row in rows:
        code = code or next((title for title in row.places if paypal.EVENT_CODE.fullmatch(row.cell(title))), "-")
        line_numbers, paypal_rows = by_currency[row.cell(mapping.column["currency"])]
        line_numbers.append(row.place)
        paypal_rows.append(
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
    unmoved_lines, balance_only_lines, gap = set[int](), set[int](), ""
    for currency, (line_numbers, paypal_rows) in by_currency.items():
        unmoved = paypal.unmoved(paypal_rows)
        unmoved_lines |= {line_numbers[index] for index in unmoved}
        if currency.upper() != wanted.currency.upper():
            continue
        balance_only_lines |= {line_numbers[index] for index in paypal.held_aside(paypal_rows, unmoved)}
        if gaps := paypal.behind_gaps(paypal_rows):
            more = f" and {len(gaps) - 1} more" if len(gaps) > 1 else ""
            reason = f"rows are missing, because no row leads to the balance of line {line_numbers[gaps[0]]}{more}"
            gap = f"{reason}: download all transactions of these days, and import that file too"
    return unmoved_lines, [row for row in rows if row.place in balance_only_lines], gap


def _currency_of(mapping: Mapping) -> str | None:
    """Return the currency that the mapping fixes or that an amount title such as `Amount (EUR)` names, or None."""
    titles = (mapping.column.get(field, "") for field in ("net", "credit", "gross", "debit"))
    matches = (CURRENCY_NAMED.search(title) for title in titles) if "currency" not in mapping.column else ()
    return mapping.currency or next((match[1] for match in matches if match), None)


def _is_skipped(row: Row, mapping: Mapping) -> bool:
    return any(row.cell(title).lower() in cells for title, cells in mapping.skipped.items())


def _known(rows: Sequence[Row], mapping: Mapping, wanted: Wanted, given: Spelling) -> _Known:
    """Detect the file's amount and date formats. Raise `MatchingError` if they are ambiguous."""
    titles = mapping.amounts
    amounts = ((row.place, row.cell(title)) for row in rows for title in titles)
    date_title = mapping.column["date"]
    try:
        parser = Amounts(amounts, wanted.currency.upper(), wanted.scale, given.decimal)
        order = given.day_order or day_order(row.cell(date_title) for row in rows)
    except ValueError as error:
        raise Refused(str(error)) from error
    if order is None:
        first = next(row for row in rows if day_order([row.cell(date_title)]) is None)
        reason = f"line {first.place}: {first.cell(date_title)!r} could begin with the day or the month"
        raise Refused(f"{reason}: say --dates dmy or --dates mdy")
    formats, title = _Known(parser, order, 1), mapping.column.get("debit", "")
    is_signed = title and "batch" not in mapping.column and all(_units(row, title, formats) <= 0 for row in rows)
    return formats._replace(debit_sign=-1) if is_signed else formats


def _batch(batch: str, rows: Sequence[Row], mapping: Mapping, known: _Known) -> Lines:
    """Convert the rows of one batch to lines.

    Payments are gross, and the fees of a numbered batch become a single line.
    """
    lines = Lines()
    fees = 0
    for row in rows:
        money = _money(row, mapping, known)
        day = _day(row, mapping.column["date"], known)
        references = _references(row, mapping)
        text = " ".join(filter(None, map(row.cell, mapping.columns.get("text", ()))))
        kind = mapping.kinds.get(row.cell(mapping.column.get("type", "")).lower())
        is_no_sale = kind is None and Kind.PAYMENT in mapping.kinds.values()
        if kind is None:  # Do not change this rule, because the ids of imported lines depend on their kind.
            kind = Kind.PAYMENT if money.gross > 0 and not mapping.kinds.get("payment") else Kind.OTHER
        key = _number(row.cell(paypal.ID)) if mapping.name == paypal.NAME else ""
        if mapping.name == STRIPE and not batch:
            key = " ".join(references[:2])  # Reports have the first id, the second, or both.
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
        total = sum(line.amount for line in lines)
        if total:
            lines.extend([Line(day, -total, (batch,), "payout", Kind.PAYOUT, batch)])
    return lines


def _money(row: Row, mapping: Mapping, known: _Known) -> _Money:
    def units(name: str) -> int:
        amount = _units(row, mapping.column[name], known) if name in mapping.column else 0
        if not amount or name not in ("gross", "net") or not (title := mapping.column.get("side")):
            return amount
        if row.cell(title).lower() not in SIDES:
            raise Refused(
                f"line {row.place}, {title}: {row.cell(title)!r} is not a side; expected one of {', '.join(SIDES)}"
            )
        return abs(amount) * SIDES[row.cell(title).lower()]

    filled_titles = [title for name in ("gross", "net") if (title := mapping.column.get(name)) and row.cell(title)]
    if len(filled_titles) == 1 and {"gross", "net"} <= mapping.column.keys():  # The difference would become a fee.
        raise Refused(f"line {row.place} has an amount under {filled_titles[0]} alone: a cell was lost")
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
    """Undo the number formatting that a spreadsheet applied to a reference."""
    return re.sub("[., ]", "", text.removesuffix(".0")) if GROUPED.fullmatch(text) else text


def _require_whole(row: Row, what: str, number: str) -> None:
    if SHORTENED.fullmatch(number):
        raise Refused(f"line {row.place}: a spreadsheet shortened a {what} to {number}: import the unedited file")


def _references(row: Row, mapping: Mapping) -> tuple[str, ...]:
    references = tuple(dict.fromkeys(_number(row.cell(title)) for title in mapping.columns.get("references", ())))
    for reference in references:
        _require_whole(row, "reference", reference)
    return tuple(reference for reference in references if reference.lower() not in NO_REFERENCE)
