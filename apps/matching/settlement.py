"""Parses CSV reports of payment providers and banks, including files that a spreadsheet has saved again."""

import re
import tomllib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date
from heapq import merge
from itertools import chain, islice, pairwise, repeat
from pathlib import Path
from typing import Any, Final, NamedTuple

from apps.matching import paypal
from apps.matching.balances import BalanceStep, count_consistent_steps, derive_day_balances
from apps.matching.column_contents import (
    choose_currency_column,
    has_amounts,
    has_currencies,
)
from apps.matching.lines import FEE_TEXT_PREFIX, DayBalances, LineKind, ParsedLine, ParsedLines, ParsedStatement
from apps.matching.proposals import propose_mapping
from operations.files.amounts import (
    SCIENTIFIC_NOTATION,
    AccountCurrency,
    AmountParser,
)
from operations.files.cell_kinds import (
    ANY_SET_CELL,
    BALANCE_LABELS,
    TOTAL_LABELS,
)
from operations.files.column_check import (
    VALUE_CHARACTERS_MAX,
    AmountTitle,
    CheckedTable,
    Direction,
    require_understood_columns,
)
from operations.files.column_profiles import CATEGORIES_MAX, RowBlock, ValueTally
from operations.files.compressed_list import CompressedList
from operations.files.csv_tables import (
    DETECTED_DIALECT,
    HEADER_ROWS_MAX,
    SIGN_BY_SIDE,
    CsvDialect,
    CsvRow,
    HeaderRow,
    SplitAmountDetector,
    list_header_candidates,
    quote_toml,
    read_heading,
    require_heading_currency,
)
from operations.files.currencies import CURRENCIES, CURRENCIES_BY_SYMBOL, names_currency
from operations.files.dates import detect_date_order, looks_like_date, parse_day, require_no_compact_times
from operations.files.decisions import Decisions, format_rule, pop_decisions, read_mapping_file
from operations.files.decoding import FileText
from operations.files.errors import MatchingError
from operations.files.proposals import choose_header
from operations.files.table_reader import CHUNK_ROWS, TableReader, TableRules
from operations.files.vocabulary import (
    HARMLESS_STATUSES,
    SETTLED_WORDS,
    STATUS_FILLERS,
    STATUS_TITLE_WORDS,
    RowKind,
    consists_of,
    split_words,
)
from postingengine.common.amounts import whole_units

# A mapping is a TOML file that says what each CSV column means. Each supported provider has a built-in mapping.

MAPPINGS_FOLDER: Final = Path(__file__).parent / "mappings"
BUILT_IN_MAPPINGS: Final = tuple(sorted(path.stem for path in MAPPINGS_FOLDER.glob("*.toml")))
STRIPE: Final = "stripe"
STATUS_TITLE: Final = "status"
AMOUNT_FIELDS: Final = ("gross", "net", "credit", "debit")
SINGLE_COLUMN_FIELDS: Final = frozenset(
    {"account", "date", "currency", *AMOUNT_FIELDS, "side", "type", "batch", "payout_date"}
)
MULTI_COLUMN_FIELDS: Final = frozenset({"fees", "references", "text"})
COLUMN_KEYS_HELP: Final = (
    f"{', '.join(sorted(SINGLE_COLUMN_FIELDS | MULTI_COLUMN_FIELDS))}; map a signed amount as `net`, and a debit or "
    "credit indicator as `side`; `currency` may be a column or a currency code; `minor_units = true` reads cents"
)
"""The keys allowed in the `[columns]` table of a CSV column mapping file, as text for help and errors."""
OTHER_MAPPING_KEYS: Final = ("kinds", "skip", "keep", "batch_has_payout", "several_currencies", "check_totals")
KINDS: Final = {"payment": LineKind.PAYMENT, "refund": LineKind.REFUND, "fee": LineKind.FEE, "payout": LineKind.PAYOUT}
REQUIRED_FIELDS: Final = frozenset({"date"})
"""The keys that every CSV column mapping must define.

Without `currency`, a column of currencies is recognized by its title or its contents.
"""


class ColumnMapping(NamedTuple):
    """Describes one CSV layout: the meaning of its columns and of certain cell values."""

    name: str
    column: dict[str, str]
    """Maps each field that is read from a single CSV column, such as `date`, to that column's title.

    The amount is a signed `net`, or separate `credit` and `debit`. With `gross` or `fees`, each row's fee is known.
    """
    columns: dict[str, tuple[str, ...]]
    kinds: dict[str, LineKind]
    """Maps each lower-case value of the CSV `type` column to a kind of statement line: payment, refund, fee or
    payout.
    """
    decisions: Decisions
    has_payout: bool
    """Whether the provider's report has a row for each payout, so that the rows of a settlement batch add up to zero.

    Otherwise they add up to the payout.
    """
    has_currencies: bool
    """Whether a file may cover several currencies. Rows in other currencies are then skipped instead of refused."""
    alternative_titles: dict[str, tuple[str, ...]]
    """Other titles under which a field's CSV column may appear, keyed by field name."""
    currency: str = ""
    """The currency of all amounts in the CSV file, if the column mapping names a fixed one. Otherwise empty."""
    has_no_account_column: bool = False
    """Whether the column mapping declares that no CSV column holds our bank account number."""
    has_currency_heading: bool = False
    """Whether the text above this file's header row names the account's currency."""
    checks_totals: bool = True
    """Whether a row is refused if it has a label such as "Total", and the sum of the rows before or after it."""
    sign_by_side: Mapping[str, int] = SIGN_BY_SIDE
    """The sign of a row's amount, by the lower-case cell of the `side` column."""
    has_minor_units: bool = False
    negative_credits: str = ""
    """"in" or "out" for the direction of a negative amount in the column `credit`, or empty to detect it."""
    has_detected_currency: bool = False
    """Whether the column `currency` was recognized by its title, and not named in the mapping."""
    skip_titles: tuple[str, ...] = ()
    """The titles in `decisions.skipped` as the mapping writes them."""
    proposed_lines: tuple[str, ...] = ()
    """The text of the mapping, if it was proposed for this file."""
    names: Mapping[str, str] = {}
    """This file's titles as it writes them, by their lower-case forms."""
    heading: Sequence[str] = ()
    """The lines above this file's header row."""

    def resolve_titles(self, titles: Collection[str]) -> ColumnMapping:
        """Return a copy of the column mapping that uses the column titles found in this file's header.

        A field may have several alternative titles, and the first that appears in `titles` is chosen. `titles` must be
        in lower case.
        """
        chosen_titles = {
            name: next(
                (title for title in (self.column[name], *alternatives) if title.lower() in titles), self.column[name]
            )
            for name, alternatives in self.alternative_titles.items()
        }
        column = self.column | chosen_titles
        if self.name == STRIPE and "batch" in column and column["batch"].lower() not in titles:
            del column["batch"]  # Most Stripe reports do not say which payout a row belongs to.
        if column.get("payout_date", "").lower() not in titles:
            column.pop("payout_date", None)
        return self._replace(column=column)

    def find_missing_titles(self, titles: Collection[str]) -> list[str]:
        """Return the required column titles that are missing from a CSV header, which is given as lower-case `titles`.

        Of the columns that hold references, one is enough. The same applies to the columns that mark rows to skip.
        """
        missing_titles = {title for title in self.required_titles if title.lower() not in titles}
        for alternatives in (self.columns.get("references", ()), self.skip_titles):
            if not any(title.lower() in titles for title in alternatives):
                missing_titles |= set(alternatives[:1])
        return sorted(missing_titles)

    @property
    def is_plain(self) -> bool:
        """Whether the layout has no fees, batches or payouts, like a bank's CSV export."""
        has_fees = "gross" in self.column or "fees" in self.columns
        return not (has_fees or "batch" in self.column or LineKind.PAYOUT in self.kinds.values())

    @property
    def amount_titles(self) -> list[str]:
        """The titles of all columns that hold amounts."""
        return [*(self.column[field] for field in AMOUNT_FIELDS if field in self.column), *self.columns.get("fees", ())]

    @property
    def mapped_titles(self) -> set[str]:
        """The lower-case titles of all columns that the mapping gives a meaning."""
        return {title.lower() for title in chain(self.column.values(), *self.columns.values())}

    @property
    def required_titles(self) -> set[str]:
        """The titles of all columns that a file must have."""
        return {self.column[field] for field in self.column if field != "payout_date"} | set(
            self.columns.get("fees", ())
        )


def load_built_in_mapping(name: str) -> ColumnMapping:
    """Load the built-in CSV column mapping of a payment provider, given one of the names in `BUILT_IN_MAPPINGS`."""
    return read_mapping(MAPPINGS_FOLDER / f"{name}.toml")


def read_mapping(path: Path) -> ColumnMapping:
    """Load a CSV column mapping from a TOML file. Raise `MatchingError` with the reason if it is invalid."""
    try:
        document = read_mapping_file(path)
    except ValueError as error:
        raise MatchingError(
            f"the mapping {path} cannot be read: {error}; pass a readable TOML file as --mapping"
        ) from error
    return _parse_mapping(document, path)


def _parse_mapping(document: dict[str, Any], path: Path) -> ColumnMapping:
    columns = _get_table(document, "columns", path)
    skip_titles = tuple(title for table in (document, columns) for title in _get_table(table, "skip", path))
    try:
        decisions, sign_by_side = pop_decisions([document, columns]), _pop_sides(columns)
    except ValueError as error:
        raise MatchingError(f"the mapping {path} cannot be used: {error}; correct it") from error
    # An empty list in `skip` has always declared its column harmless.
    harmless = {title: frozenset([ANY_SET_CELL]) for title, cells in decisions.skipped.items() if not cells}
    has_minor_units = columns.pop("minor_units", False) is True
    if (negative_credits := columns.pop("negative_credits", "")) not in ("", "in", "out"):
        raise MatchingError(f'the mapping {path} has negative_credits = {negative_credits!r}: write "in" or "out"')
    unknown_fields = set(columns) - SINGLE_COLUMN_FIELDS - MULTI_COLUMN_FIELDS
    if unknown_keys := unknown_fields or set(document) - {"columns", *OTHER_MAPPING_KEYS}:
        allowed_keys_text = (
            f"[columns] may have {COLUMN_KEYS_HELP}; the other top-level keys are {', '.join(OTHER_MAPPING_KEYS)}"
        )
        example = MAPPINGS_FOLDER / "adyen.toml"
        raise MatchingError(
            f"the mapping {path} has the unknown key {min(unknown_keys)!r}: {allowed_keys_text}; see {example}"
        )
    missing_keys = REQUIRED_FIELDS - set(columns) or (set() if {"net", "credit", "gross"} & set(columns) else {"net"})
    if missing_keys:
        raise MatchingError(
            f"the mapping {path} does not name the column of {min(missing_keys)!r}: add that key under [columns]"
        )
    kinds = _get_table(document, "kinds", path)
    if not set(kinds) <= set(KINDS):
        raise MatchingError(
            f"the mapping {path} has the kind {min(set(kinds) - set(KINDS))!r}: use one of {', '.join(KINDS)}"
        )
    single_fields = {name: _to_strings(title) for name, title in columns.items() if name in SINGLE_COLUMN_FIELDS}
    if not all(single_fields.values()):
        raise MatchingError(f"the mapping {path} has a column without a title: fill in every key under [columns]")
    is_of_one_account = single_fields.get("account") == ("",) and bool(single_fields.pop("account"))
    currency = (
        single_fields.pop("currency")[0] if CURRENCIES.intersection(single_fields.get("currency", ())[:1]) else ""
    )
    return ColumnMapping(
        path.stem,
        {name: titles[0] for name, titles in single_fields.items()},
        {name: _to_strings(titles) for name, titles in columns.items() if name in MULTI_COLUMN_FIELDS},
        {cell.lower(): KINDS[kind] for kind, cells in kinds.items() for cell in _to_strings(cells)},
        decisions._replace(kept={**decisions.kept, **harmless}),
        bool(document.get("batch_has_payout", True)),
        bool(document.get("several_currencies", False)),
        {name: titles[1:] for name, titles in single_fields.items() if titles[1:]},
        currency,
        is_of_one_account,
        checks_totals=bool(document.get("check_totals", True)),
        sign_by_side=sign_by_side,
        has_minor_units=has_minor_units,
        negative_credits=negative_credits,
        skip_titles=skip_titles,
    )


def _pop_sides(columns: dict[str, Any]) -> Mapping[str, int]:
    """Reduce `side = { column = ..., values = ... }` to its title, and return the signs. Raises `ValueError`."""
    if not isinstance(side := columns.get("side"), dict):
        return SIGN_BY_SIDE
    values = side.get("values")
    if side.keys() != {"column", "values"} or not isinstance(values, dict):
        raise ValueError('`side` must be a title, or have the form { column = "D/K", values = { K = "credit" } }')
    if unknown_cells := [cell for cell, name in values.items() if name not in ("debit", "credit")]:
        raise ValueError(f'the side of {unknown_cells[0]!r} must be "debit" or "credit"')
    columns["side"] = side["column"]
    return SIGN_BY_SIDE | {cell.lower(): SIGN_BY_SIDE[name] for cell, name in values.items()}


def _to_strings(value: object) -> tuple[str, ...]:
    """Convert a TOML value that is either one string or a list to a tuple of strings."""
    return tuple(map(str, value)) if isinstance(value, list) else (str(value),)


def _get_table(document: dict[str, Any], name: str, path: Path) -> dict[str, Any]:
    table = document.get(name, {})
    if not isinstance(table, dict):
        raise MatchingError(f"the mapping {path}: [{name}] must be a table in TOML, with one `key = value` per line")
    return table


FORMATTED_NUMBER: Final = re.compile(r"[0-9]{1,3}([., ][0-9]{3}){2,}|[0-9]+\.0")
"""Matches a reference that a spreadsheet formatted as a number, with thousands separators or a trailing `.0`."""
REFERENCE_PLACEHOLDERS: Final = frozenset({"", "<auto>"})
CURRENCY_IN_TITLE: Final = re.compile(
    r"(?:\(|\[|\bin |, ?|[ _](?=EUR|USD|GBP|CHF|JPY|CAD|AUD|PLN|CZK|HUF|[SND][EOK]K))([A-Z]{3})(?:\)|\]|$)"
)
END_ROWS: Final = 2
"""One of `BALANCE_LABELS` marks a row as a balance only among this many first or last rows of a bank's CSV."""
RUNNING_BALANCE_TITLE: Final = re.compile(
    r"(?:(?:running |account |ledger )?balance|running bal\.|saldo(?: nach buchung| na mutatie)?|kontostand|solde)"
    r"(?: \(?[a-z]{3}\)?)?"
)
"""Matches a title that marks a running balance column even in a file with too few rows to show that."""
BALANCE_SAMPLE_ROWS: Final = 200
"""Number of leading rows in which a column with another title must once change by a row's amount."""
CURRENCY_IN_AMOUNT: Final = re.compile(f"[A-Z]{{3}}|[{''.join(CURRENCIES_BY_SYMBOL)}]")
PENDING_LABELS: Final = frozenset(
    {"umsatz vorgemerkt", "vorgemerkt", "pending", "en attente", "pendiente", "in afwachting"}
)
"""Labels of a row that is not booked yet, and that will reappear with another date or text."""
ACCOUNT_TITLE: Final = re.compile(
    r"(?:iban |own |my |bank |source )?(?:account|(?:auftrags)?konto|rekening|compte|cuenta|conto)"
    r"(?:[ _]?(?:number|no\.?|id|name|iban))?|iban/bban"
)
"""Matches the title of a column that may hold our account number.

A column titled `IBAN` usually holds the counterparty's.
"""
AMOUNT_WITH_SIDE: Final = re.compile(r"(.*[0-9]) ?(CR|DR|Cr|Dr|S|H)")


class FormatHints(NamedTuple):
    """The user's choices for number and date formats that a file may leave ambiguous."""

    decimal: str | None = None
    """The decimal separator, `.` or `,`, or None to detect it."""
    day_order: str | None = None
    """One of `DATE_ORDERS`, or None to detect the order."""
    dialect: CsvDialect = DETECTED_DIALECT


class _FileFormats(NamedTuple):
    """The detected formats of a file's amounts and dates."""

    amounts: AmountParser
    day_order: str
    debit_sign: int
    """The sign of outgoing amounts in the `debit` column, because some banks write them as negative numbers."""
    credit_sign: int = 1
    """The sign of incoming amounts in the `credit` column."""


class _RowAmounts(NamedTuple):
    """The amounts of one row in minor units. `gross` minus `fee` is the amount that counts towards the payout."""

    gross: int
    fee: int


def read_settlement(
    text: FileText,
    mappings: Sequence[ColumnMapping],
    account_currency: AccountCurrency,
    hints: FormatHints,
    number: str | None = None,
) -> Iterator[ParsedStatement]:
    """Parse a CSV report of a provider or bank, and yield one statement per settlement batch, or a single statement if
    the file has no batches.

    If the file covers several accounts, only the account `number` gets lines. Raise `MatchingError` if the file is
    invalid.
    """
    mapping, all_rows = _read_table(text, mappings, account_currency, hints.dialect)
    try:
        yield from _split_by_account(all_rows, mapping, account_currency, hints, number)
    except MatchingError as error:
        if mapping.proposed_lines:
            error.details[:0] = ["# The file was read with this mapping, which you can save:", *mapping.proposed_lines]
        raise


def _split_by_account(
    all_rows: CompressedList[CsvRow],
    mapping: ColumnMapping,
    account_currency: AccountCurrency,
    hints: FormatHints,
    number: str | None,
) -> Iterator[ParsedStatement]:
    title = mapping.column.get("account")
    if title is None:
        yield from _build_statements(all_rows, mapping, account_currency, hints)
        return
    numbers = sorted({row.cell(title) for row in all_rows} - {""})
    unassigned_rows = (row for row in all_rows if not row.cell(title) and (not row.label or row.label in TOTAL_LABELS))
    if numbers[1:] and (unassigned_row := next(unassigned_rows, None)):
        raise MatchingError(
            f"line {unassigned_row.line_number} has no account under {title}, but the file covers several accounts: "
            "fill in that cell"
        )
    for account_number in numbers or [""]:
        if numbers[1:] and account_number != number:
            yield ParsedStatement("the file", account_number, None, None, [])
            continue
        rows = CompressedList(row for row in all_rows if row.cell(title) == number) if numbers[1:] else all_rows
        for statement in _build_statements(rows, mapping, account_currency, hints):
            yield statement._replace(account_number=account_number)


def _build_statements(
    all_rows: CompressedList[CsvRow], mapping: ColumnMapping, account_currency: AccountCurrency, hints: FormatHints
) -> Iterator[ParsedStatement]:
    """Convert the CSV rows of one account to statements, one per settlement batch."""
    is_paypal = mapping.name == paypal.MAPPING_NAME
    edge_lines = {
        all_rows[index].line_number for index in range(-END_ROWS, END_ROWS) if -len(all_rows) <= index < len(all_rows)
    }
    labels = {row.line_number: row.label for row in all_rows if row.label} if mapping.is_plain else {}
    has_total_label = not TOTAL_LABELS.isdisjoint(labels.values())
    unbooked_labels = {
        line: label
        for line, label in labels.items()
        if label in PENDING_LABELS or (label in BALANCE_LABELS and line in edge_lines)
    }
    if mapping.is_plain:  # Some banks continue a row's text on a line of its own.
        own_titles = (mapping.column["date"], *mapping.amount_titles)
        bare_lines = (row.line_number for row in all_rows if not any(map(row.cell, own_titles)))
        unbooked_labels = dict.fromkeys(bare_lines, "") | unbooked_labels
    rows = all_rows
    if unbooked_labels or (mapping.decisions.skipped and not is_paypal):
        rows = CompressedList(
            row for row in all_rows if row.line_number not in unbooked_labels and not _is_skipped(row, mapping)
        )
    formats = _detect_formats(rows, mapping, account_currency, hints)
    if mapping.checks_totals and has_total_label:
        _require_no_total(rows, mapping, formats)
    if rows and mapping.name not in BUILT_IN_MAPPINGS:
        _check_columns(rows, mapping, formats, account_currency)
    elif rows and not is_paypal:
        title, currency = mapping.column.get("currency", ""), account_currency.currency
        own_rows = (row for row in rows if names_currency(row.cell(title) or currency, currency))
        _require_known_values(own_rows, mapping, formats, account_currency.scale)
    gap, balance_only_rows = "", list[CsvRow]()
    if is_paypal:
        unmoved_lines, balance_only_rows, gap = _analyze_paypal_rows(all_rows, mapping, formats, account_currency)
        rows = CompressedList(row for row in rows if row.line_number not in unmoved_lines)
    if not (rows or (is_paypal and all_rows)):
        raise MatchingError("no row of the file moved money" if all_rows else "the file has no rows below its header")
    detected_title = _detect_currency_column(rows, mapping, account_currency.currency)
    batches, rows_by_currency = _group_into_batches(rows, mapping, account_currency, detected_title)
    counts = {f"in {other_currency}": count for other_currency, count in rows_by_currency.items()}
    counts |= {
        f"marked {word!r}" if word else "without a date and an amount": count
        for word, count in Counter(unbooked_labels.values()).items()
    }
    counts["held, pending or without effect on the balance"] = (len(all_rows) - len(rows)) * is_paypal
    titles = mapping.amount_titles
    if mapping.name not in BUILT_IN_MAPPINGS and (
        empty_lines := [row.line_number for row in rows if not any(map(row.cell, titles))]
    ):
        counts[f"without an amount, first in line {empty_lines[0]}"] = len(empty_lines)
    skipped_note = ", ".join(
        f"{count} {'row' if count == 1 else 'rows'} {reason}" for reason, count in counts.items() if count
    )
    has_pending_rows = not PENDING_LABELS.isdisjoint(unbooked_labels.values())
    skipped_checks = tuple(
        _list_skipped_checks(rows, mapping, has_currency_column=bool(detected_title), has_pending_rows=has_pending_rows)
    )
    for batch, members in batches.items():
        lines = _build_batch_lines(batch, members, mapping, formats)
        name = f"batch {batch}" if batch else "the file"
        if batch and (remainder := sum(line.amount for line in lines)):
            raise MatchingError(
                f"{name} does not add up to its payout: {account_currency.format_amount(remainder)} is left, so rows "
                "are missing; export the complete report"
            )
        day_balances = () if batch else _read_day_balances(members, balance_only_rows, mapping, formats)
        is_summed = day_balances or gap or (batch and mapping.has_payout)
        yield ParsedStatement(
            name,
            "",
            None,
            None,
            lines,
            skipped_note=skipped_note,
            gap_note=gap,
            is_plain_csv=mapping.is_plain,
            day_balances=day_balances,
            proposed_lines=mapping.proposed_lines,
            skipped_checks=skipped_checks + (() if is_summed else ("missing rows (no usable running balance)",)),
        )


def _group_into_batches(
    rows: CompressedList[CsvRow], mapping: ColumnMapping, account_currency: AccountCurrency, detected_title: str | None
) -> tuple[dict[str, CompressedList[CsvRow]], Counter[str]]:
    """Return the rows in the account's currency by settlement batch, and the number of rows per other currency.

    `detected_title` names a currency column that the mapping omits. Raise `MatchingError` for an unexpected currency.
    """
    batches: dict[str, CompressedList[CsvRow]] = defaultdict(CompressedList, {} if rows else {"": rows})
    currency_error: MatchingError | None = None
    rows_by_currency = Counter[str]()
    default_currency = _find_fixed_currency(mapping) or account_currency.currency
    for row in rows:
        currency = row.cell(mapping.column["currency"]) if "currency" in mapping.column else default_currency
        if detected_title:
            currency = row.cell(detected_title) or default_currency
        if names_currency(currency, account_currency.currency):
            currency = account_currency.currency
        rows_by_currency[currency.upper()] += 1
        if currency.upper() == account_currency.currency.upper():
            batch = _unformat_number(row.cell(mapping.column.get("batch", "")))
            _require_not_shortened(row, "batch", batch)
            batches[batch].extend([row])
        elif not currency:
            raise MatchingError(
                f"line {row.line_number} has no currency: the file is truncated, or has a total below its rows"
            )
        elif currency_error is None:
            currency_error = MatchingError(
                f"line {row.line_number} is in {currency}, but the account is in {account_currency.currency}"
            )
    if currency_error is not None and not (batches and mapping.has_currencies):
        title = detected_title or mapping.column.get("currency", "").lower()
        advice = (
            "; in the mapping, set several_currencies = true to leave such rows out or, if all amounts are in the "
            f'account\'s currency, currency = "{default_currency}" and {format_rule("keep", title)}'
        )
        raise MatchingError(f"{currency_error}{advice if title and mapping.name not in BUILT_IN_MAPPINGS else ''}")
    del rows_by_currency[account_currency.currency.upper()]
    return batches, rows_by_currency


def _find_columns(rows: Sequence[CsvRow], has_contents: Callable[[Iterable[str]], bool]) -> list[str]:
    """Return the titles of the columns whose first cells pass a test of `column_contents`."""
    sample = list(islice(rows, HEADER_ROWS_MAX))
    titles = sample[0].index_by_title if sample else ()
    return [title for title in titles if has_contents(row.cell(title) for row in sample)]


def _detect_currency_column(rows: Sequence[CsvRow], mapping: ColumnMapping, currency: str) -> str | None:
    """Return the title of the column that gives each amount's currency, unless the mapping or a title settles that."""
    if _has_currency(mapping):
        return None
    amount_titles = mapping.amount_titles
    rows_with_amounts = (row for row in rows if any(map(row.cell, amount_titles)))
    titles = [title for title in _find_columns(rows, has_currencies) if title not in mapping.decisions.kept]
    return choose_currency_column(rows_with_amounts, titles, currency)


def _has_status_column(rows: Sequence[CsvRow]) -> bool:
    """Return whether a column says that the payments succeeded."""
    title_words = split_words(" ".join(rows[0].index_by_title if rows else ()))
    titles = _find_columns(rows, lambda cells: any(consists_of(cell, SETTLED_WORDS, STATUS_FILLERS) for cell in cells))
    return bool(titles) or not STATUS_TITLE_WORDS.isdisjoint(title_words)


def _list_skipped_checks(
    rows: Sequence[CsvRow], mapping: ColumnMapping, *, has_currency_column: bool, has_pending_rows: bool
) -> Iterator[str]:
    """Yield each check that a file with the user's own column mapping has no column for, with the reason."""
    if mapping.name in BUILT_IN_MAPPINGS:
        return
    amounts = (cell for row in rows for cell in map(row.cell, mapping.amount_titles) if cell)
    is_stated = has_currency_column or mapping.has_currency_heading or _has_currency(mapping._replace(currency=""))
    if not is_stated and not all(map(CURRENCY_IN_AMOUNT.search, amounts)):
        titles = _find_columns(rows, has_currencies)
        if mapping.currency:
            yield "the currency (set by the mapping)"
        elif titles:
            cells = sorted({row.cell(title) for row in islice(rows, HEADER_ROWS_MAX) for title in titles} - {""})
            yield f"the currency ({', '.join(map(repr, titles))} gives {', '.join(cells)} only in some rows)"
        else:
            yield "the currency (no column found)"
    if not (has_pending_rows or mapping.decisions.skipped or mapping.decisions.kept or _has_status_column(rows)):
        yield "failed payments (no status column)"
    if "account" not in mapping.column:
        yield "the account number (no column mapped)"


def _read_day_balances(
    rows: Sequence[CsvRow], balance_only_rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats
) -> tuple[DayBalances, ...]:
    """Return each day's opening and closing balance from the CSV's running balance column.

    The result is empty unless every row that moves money has a balance. `balance_only_rows` change the balance but are
    not statement lines. Raise `MatchingError` if the balances contradict the column mapping.
    """
    for title in _list_balance_columns(rows or balance_only_rows, mapping, formats):
        if day_balances := _read_balance_column(title, rows, balance_only_rows, mapping, formats):
            return day_balances
    return ()


def _list_balance_columns(rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats) -> Iterator[str]:
    """Yield the titles of the columns that may be a running balance, the most likely first."""
    known_titles = list(filter(RUNNING_BALANCE_TITLE.fullmatch, rows[0].index_by_title if rows else ()))
    yield from known_titles
    if mapping.name in BUILT_IN_MAPPINGS:
        return
    excluded_titles = {*known_titles, *map(str.lower, mapping.required_titles)}
    sample = [(row, _parse_row_amounts(row, mapping, formats)) for row in islice(rows, BALANCE_SAMPLE_ROWS)]
    fits_by_title = Counter[str]()
    for title in _find_columns(rows, has_amounts):
        # Subtracting the fee a second time recognizes the column even if gross amounts were mapped as net.
        for fee_count in () if title in excluded_titles else (1, 2):
            with suppress(MatchingError):
                fits_by_title[title] += count_consistent_steps(
                    BalanceStep(date.min, amount, _parse_amount_cell(row, title, formats))
                    for row, money in sample
                    if (amount := money.gross - fee_count * money.fee)
                )
    yield from (title for title, fits in fits_by_title.most_common() if fits)


def _read_balance_column(
    title: str,
    rows: Sequence[CsvRow],
    balance_only_rows: Sequence[CsvRow],
    mapping: ColumnMapping,
    formats: _FileFormats,
) -> tuple[DayBalances, ...]:
    """Return the result of `_read_day_balances` for one column, which is empty if it is not a running balance."""
    steps, balance_only_lines = CompressedList[BalanceStep](), {row.line_number for row in balance_only_rows}
    fees = list[int]()
    try:
        for row in merge(rows, balance_only_rows, key=lambda row: row.line_number):
            money = _parse_row_amounts(row, mapping, formats)
            if row.cell(title):
                day = _parse_day_cell(row, mapping.column["date"], formats)
                balance = _parse_amount_cell(row, title, formats)
                steps.extend(
                    [BalanceStep(day, money.gross - money.fee, balance, row.line_number not in balance_only_lines)]
                )
                fees += [money.fee] if "gross" not in mapping.column and mapping.name not in BUILT_IN_MAPPINGS else []
            elif money.gross != money.fee:
                return ()
    except MatchingError:
        return ()
    if any(fees) and count_consistent_steps(
        step._replace(amount=step.amount - fee) for step, fee in zip(steps, fees, strict=True)
    ) > count_consistent_steps(steps):
        raise MatchingError(
            f"the file's balances show that its amounts are before fees: in {mapping.name}, map that column as `gross`"
        )
    return derive_day_balances(steps, is_bank_balance=mapping.is_plain)


def _read_table(
    text: FileText, mappings: Sequence[ColumnMapping], account_currency: AccountCurrency, dialect: CsvDialect
) -> tuple[ColumnMapping, CompressedList[CsvRow]]:
    """Find the CSV header row and the column mapping whose titles match it. Return that mapping and the data rows."""
    near_misses = list[tuple[int, str, list[str]]]()
    headers = list(list_header_candidates(text, dialect))
    for header in headers:
        titles = [cell.lower() or f"column {number}" for number, cell in enumerate(header.cells, 1)]
        titles += [""] * ("" in header.cells)
        for mapping in (candidate.resolve_titles(titles) for candidate in mappings):
            missing_titles = mapping.find_missing_titles(titles)
            if not missing_titles:
                return _apply_mapping(text, header, mapping, account_currency)
            if 3 * len(missing_titles) <= 2 * len(mapping.required_titles) or len(mappings) == 1:
                near_misses.append((len(missing_titles), mapping.name, missing_titles))
    paypal_mapping = next((candidate for candidate in mappings if candidate.name == paypal.MAPPING_NAME), None)
    if paypal_mapping and (paypal_table := _read_translated_paypal(text, headers, paypal_mapping.decisions)):
        return paypal_table
    names = ", ".join(candidate.name for candidate in mappings)
    _, nearest_name, missing_titles = min(near_misses, default=(0, "", []))
    hint = f"; for {nearest_name} it is missing {', '.join(map(repr, missing_titles))}" if missing_titles else ""
    message = f"the file's columns do not match {names}{hint}: describe them with --mapping FILE"
    if (own_header := choose_header(headers)) is None:
        raise MatchingError(message)
    proposal = propose_mapping(own_header)
    if own_header.number < 0:
        message = "the file has no header: describe its columns by their numbers with --mapping FILE"
    if not proposal.is_certain or len(mappings) == 1:
        raise MatchingError(
            message, ["# Check these lines, complete them, and save them as the mapping:", *proposal.lines]
        )
    mapping = _parse_mapping(tomllib.loads(proposal.text), Path("the proposed mapping"))
    return _apply_mapping(text, own_header, mapping._replace(proposed_lines=tuple(proposal.lines)), account_currency)


def _apply_mapping(
    text: FileText, header: HeaderRow, mapping: ColumnMapping, account_currency: AccountCurrency
) -> tuple[ColumnMapping, CompressedList[CsvRow]]:
    """Return the mapping with this file's currency column or heading, and the data rows."""
    titles = [cell.lower() for cell in header.cells]
    mapping = mapping._replace(names=dict(zip(titles, header.cells, strict=True)), heading=read_heading(text, header))
    if not _has_currency(mapping):
        mapping = _add_currency_column(mapping, titles, header.sample_rows)
    if not _has_currency(mapping):
        has_heading = require_heading_currency(text, header, account_currency.currency)
        mapping = mapping._replace(has_currency_heading=has_heading)
    return mapping, _read_rows(text, header, titles, mapping)


def _add_currency_column(mapping: ColumnMapping, titles: list[str], rows: Sequence[Sequence[str]]) -> ColumnMapping:
    """Return the column mapping with the CSV's currency column added, for a mapping that names no currency.

    The column is found by its title, or as an untitled column of currency codes after an amount. Such a column gets a
    title in `titles`.
    """
    amounts = {amount_title.lower() for amount_title in mapping.amount_titles}
    for index, title in enumerate(titles):
        cells = {row[index] for row in rows if index < len(row) and row[index]}
        if cells and all(cell in CURRENCIES_BY_SYMBOL or re.fullmatch("[A-Za-z]{3}", cell) for cell in cells):
            if not title and index and titles[index - 1] in amounts and CURRENCIES.issuperset(cells):
                titles[index] = "" if f"column {index + 1}" in mapping.decisions.kept else "currency"
            if titles[index] not in mapping.decisions.kept and re.fullmatch(
                f"currency(?: code)?|ccy|curr?\\.?|waehrung|{paypal.TITLE_TRANSLATIONS['currency']}", titles[index]
            ):
                return mapping._replace(column=mapping.column | {"currency": titles[index]}, has_detected_currency=True)
    return mapping


def _read_translated_paypal(
    text: FileText, headers: Iterable[HeaderRow], decisions: Decisions
) -> tuple[ColumnMapping, CompressedList[CsvRow]] | None:
    """Return PayPal's column mapping and the data rows if the file is a PayPal report in a language other than English,
    otherwise None.
    """
    for header in headers:
        width = next((count for count in range(len(header.cells), 0, -1) if header.cells[count - 1]), 0)
        titles = paypal.translate_titles(header.cells[:width], header.sample_rows)
        if titles is not None:
            mapping = load_built_in_mapping(paypal.MAPPING_NAME)._replace(decisions=decisions)
            return mapping, _read_rows(text, header, titles, mapping)
    return None


def _read_rows(text: FileText, header: HeaderRow, titles: list[str], mapping: ColumnMapping) -> CompressedList[CsvRow]:
    """Return the CSV file's data rows, keeping only the columns that the column mapping and the safety checks need."""
    needed_titles = {*mapping.mapped_titles, *mapping.decisions.skipped, STATUS_TITLE}
    if mapping.name not in BUILT_IN_MAPPINGS:  # The checks must also see untitled columns and those with equal titles.
        titled_indexes = set(
            {title: index for index, title in enumerate(titles) if title or "" in needed_titles}.values()
        )
        titles = [title if index in titled_indexes else f"column {index + 1}" for index, title in enumerate(titles)]
        needed_titles.update(titles)
    needed_titles.update(filter(RUNNING_BALANCE_TITLE.fullmatch, titles))
    if mapping.name == paypal.MAPPING_NAME:
        first_row_cells = zip(titles, header.sample_rows[0] if header.sample_rows else (), strict=False)
        needed_titles |= {
            *paypal.TITLE_TRANSLATIONS,
            *(title for title, cell in first_row_cells if paypal.EVENT_CODE.fullmatch(cell)),
        }
    amounts = (
        [amount_title.lower() for amount_title in mapping.amount_titles]
        if header.separator == "," and mapping.name not in BUILT_IN_MAPPINGS
        else []
    )
    detectors = [
        SplitAmountDetector(titles, amount_title, has_numbers=next_title in amounts)
        for amount_title, next_title in pairwise(titles)
        if amount_title in amounts
    ]
    kept_titles = {*(item.lower() for item in needed_titles), *(item.next_title for item in detectors)}
    labels = BALANCE_LABELS | PENDING_LABELS | TOTAL_LABELS if mapping.is_plain else frozenset()
    rows = CompressedList(
        TableReader(text, header, titles, TableRules(allows_footer=True), kept_titles).read_rows(labels=labels)
    )
    while mapping.is_plain and rows and _is_footer(rows[-1], mapping):
        rows.pop()
    for detector in detectors:
        for row in rows:
            detector.observe(row)
        detector.require_no_split_amount()
    return rows


def _is_footer(row: CsvRow, mapping: ColumnMapping) -> bool:
    """Return whether a row has a text in place of its date, and no amount."""
    day = row.cell(mapping.column["date"])
    return not (day[:1].isdecimal() or looks_like_date(day) or any(map(row.cell, mapping.amount_titles)))


def _check_columns(
    rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats, account_currency: AccountCurrency
) -> None:
    """Raise `MatchingError` if a column could change the meaning of a row, and is not understood."""
    all_titles, amount_titles, currency = rows[0].index_by_title, mapping.amount_titles, account_currency.currency
    free_titles = (*mapping.columns.get("text", ()), *mapping.columns.get("references", ()))
    text_titles = {title.lower() for title in (mapping.column.get("type", ""), *free_titles)}
    checked_fields = ("type", "currency") if mapping.has_detected_currency else ("type",)
    understood_titles = {title.lower() for field, title in mapping.column.items() if field not in checked_fields}
    understood_titles.update(map(str.lower, amount_titles))
    for title in all_titles.keys() - mapping.mapped_titles - mapping.decisions.skipped.keys():
        if ACCOUNT_TITLE.fullmatch(title) and "account" not in mapping.column:
            _require_one_account(rows, title, mapping)
    currency_title = mapping.column.get("currency") or _detect_currency_column(rows, mapping, currency) or ""

    def read_blocks() -> Iterator[RowBlock]:
        booked_rows = (
            row
            for row in rows
            if any(map(row.cell, amount_titles))
            and not (mapping.has_currencies and not names_currency(row.cell(currency_title) or currency, currency))
        )
        while block := list(islice(booked_rows, CHUNK_ROWS)):
            columns = zip(*(row.cells for row in block), strict=True)
            yield RowBlock([row.line_number for row in block], dict(zip(all_titles, columns, strict=True)))

    def read_amounts(block: RowBlock) -> list[int]:
        cells = zip(*block.columns.values(), strict=True)
        block_rows = map(CsvRow, block.lines, cells, repeat(all_titles), repeat(0))
        return [money.gross - money.fee for money in (_parse_row_amounts(row, mapping, formats) for row in block_rows)]

    def parse_amount(text: str) -> int | None:
        with suppress(MatchingError):
            return _parse_amount_cell(CsvRow(0, (text,), {"": 0}, 1), "", formats) if text else None
        return None

    minor_line = "" if mapping.has_minor_units else "minor_units = true"
    table = CheckedTable(
        RowKind.PAYMENTS,
        Direction.SIDE if "side" in mapping.column or "debit" in mapping.column else Direction.SIGN,
        [title for title in all_titles if title not in understood_titles],
        text_titles,
        [AmountTitle(title.lower(), title, minor_line) for title in amount_titles],
        mapping.decisions,
        read_blocks,
        read_amounts,
        parse_amount,
        account_currency.scale,
        [currency],
        states_currency=bool(mapping.currency) or "currency" in mapping.column,
        currency_title=currency_title if mapping.has_detected_currency else None,
        names=mapping.names,
        heading=mapping.heading,
        is_only_compared=True,
    )
    require_understood_columns(table)


def _require_known_values(rows: Iterable[CsvRow], mapping: ColumnMapping, formats: _FileFormats, scale: int) -> None:
    """Raise `MatchingError` if a row of a provider's report has a status or a type that its mapping does not list.

    PayPal's types are not checked, because they are free text in any language. A copy of a built-in mapping inherits
    the values of the original.
    """
    decisions = (mapping.decisions, load_built_in_mapping(mapping.name).decisions)

    def list_kept(*titles: str) -> set[str]:
        return {cell for rules in decisions for title in titles for cell in rules.kept.get(title, ())}

    known_cells = {STATUS_TITLE: list_kept(STATUS_TITLE) | HARMLESS_STATUSES[RowKind.PAYMENTS]}
    if mapping.name != paypal.MAPPING_NAME and (type_title := mapping.column.get("type", "").lower()):
        known_cells[type_title] = list_kept("type", type_title).union(mapping.kinds)
    tallies = defaultdict[tuple[str, str], ValueTally](ValueTally)
    for row in rows:
        for title, cells in known_cells.items():
            if title not in row.index_by_title or not cells.isdisjoint((row.cell(title).lower(), ANY_SET_CELL)):
                continue
            if gross := _parse_row_amounts(row, mapping, formats).gross:  # A refused payment has only fees.
                tally = tallies[title, row.cell(title)[:VALUE_CHARACTERS_MAX]]
                tally.first_line = tally.first_line or row.line_number
                tally.rows += 1
                tally.total += gross
        if len(tallies) >= CATEGORIES_MAX:
            break
    if tallies:
        (title, cell), tally = next(iter(tallies.items()))
        raise MatchingError(
            f"line {tally.first_line} has the {title} {cell!r}, which the mapping {mapping.name} does not know: copy "
            f"{MAPPINGS_FOLDER / mapping.name}.toml under the same name, add each value below to [keep] if its rows "
            "moved money and otherwise to [skip], and pass the copy as --mapping",
            (
                f"# {title} {cell!r}: {tally.rows} {'row' if tally.rows == 1 else 'rows'}, "
                f"sum {whole_units(tally.total, scale):f}"
                for (title, cell), tally in tallies.items()
            ),
        )


def _require_no_total(rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats) -> None:
    """Raise `MatchingError` if a row has a total's label, and the sum of all rows before or after it.

    The label alone proves nothing, because a merchant may have such a name.
    """
    amounts = [_parse_row_amounts(row, mapping, formats).gross for row in rows]
    before, total = 0, sum(amounts)
    for row, amount in zip(rows, amounts, strict=True):
        if amount and row.label in TOTAL_LABELS and amount in (before, total - before - amount):
            raise MatchingError(
                f"line {row.line_number} could be a payment or the total of other rows, because it is marked "
                f"{row.label!r} and has their sum: list that cell in the mapping's [skip] to leave the row out, or set "
                "check_totals = false in the mapping to import it"
            )
        before += amount


def _require_one_account(rows: Sequence[CsvRow], title: str, mapping: ColumnMapping) -> None:
    """Raise `MatchingError` if a column seems to hold several of our own accounts.

    A counterparty column would have some empty cells, because a fee has no counterparty.
    """
    cells = dict.fromkeys(row.cell(title) for row in rows)
    if len(cells) > 1 and "" not in cells and not mapping.has_no_account_column:
        first_cell, second_cell, *_ = cells
        reason = f"the file has {first_cell!r} and {second_cell!r} under {title!r}, a column that the mapping ignores"
        advice = (
            "if those are accounts of yours, make that column the mapping's `account`, and choose one with --number"
        )
        raise MatchingError(f'{reason}: {advice}; if not, set account = "" in the mapping')


def _analyze_paypal_rows(
    rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats, account_currency: AccountCurrency
) -> tuple[set[int], list[CsvRow], str]:
    """Find the rows of a PayPal report that are not real payments, and check its running balance for missing rows.

    Return three values. The first holds the line numbers of the rows that are not payments. The second lists those rows
    that changed the PayPal balance anyway, such as holds. The third is a message if rows are missing. Raise
    `MatchingError` if only an unknown status could decide about a row.
    """

    def units(row: CsvRow, title: str) -> int | None:
        try:
            return formats.amounts.parse(row.cell(title)) if row.cell(title) else None
        except ValueError:
            return None

    by_currency: dict[str, tuple[list[int], list[paypal.PayPalRow]]] = defaultdict(lambda: ([], []))
    code = ""
    for row in rows:
        code = code or next(
            (title for title in row.index_by_title if paypal.EVENT_CODE.fullmatch(row.cell(title))), "-"
        )
        line_numbers, paypal_rows = by_currency[row.cell(mapping.column["currency"])]
        line_numbers.append(row.line_number)
        paypal_rows.append(
            paypal.PayPalRow(
                row.cell(paypal.ID),
                row.cell(paypal.RELATED_ID),
                row.cell(paypal.STATUS),
                units(row, mapping.column["net"]) or 0,
                units(row, paypal.BALANCE),
                paypal.has_impact(row.cell(paypal.IMPACT)),
                _is_skipped(row, mapping),
                paypal.is_hold(row.cell(paypal.TYPE), row.cell(code)),
                mapping.kinds.get(row.cell(paypal.TYPE).lower()) is LineKind.REFUND,
                row.cell(paypal.COUNTERPARTY),
            )
        )
    unmoved_lines, unproven_lines, balance_only_lines, gap = set[int](), set[int](), set[int](), ""
    for currency, (line_numbers, paypal_rows) in by_currency.items():
        unmoved_indexes, unproven_indexes = paypal.find_unmoved_rows(paypal_rows)
        unmoved_lines |= {line_numbers[index] for index in unmoved_indexes}
        if currency.upper() != account_currency.currency.upper():
            continue
        unproven_lines |= {line_numbers[index] for index in unproven_indexes}
        balance_only_lines |= {
            line_numbers[index] for index in paypal.find_balance_only_rows(paypal_rows, unmoved_indexes)
        }
        if gaps := paypal.find_rows_after_gaps(paypal_rows):
            more_gaps_text = f" and {len(gaps) - 1} more" if len(gaps) > 1 else ""
            reason = (
                f"rows are missing, because no row leads to the balance of line {line_numbers[gaps[0]]}{more_gaps_text}"
            )
            gap = f"{reason}: download all transactions of these days, and import that file too"
    unproven_rows = (row for row in rows if row.line_number in unproven_lines)
    _require_known_values(unproven_rows, mapping, formats, account_currency.scale)
    return unmoved_lines, [row for row in rows if row.line_number in balance_only_lines], gap


def _has_currency(mapping: ColumnMapping) -> bool:
    return "currency" in mapping.column or bool(_find_fixed_currency(mapping))


def _find_fixed_currency(mapping: ColumnMapping) -> str | None:
    """Return the currency of the whole CSV file, if the column mapping or an amount title such as `Amount (EUR)` names
    one.

    Otherwise return None.
    """
    titles = (mapping.column.get(field, "") for field in ("net", "credit", "gross", "debit"))
    titles = (title for title in titles if not mapping.decisions.is_kept(title.lower()))
    matches = (CURRENCY_IN_TITLE.search(title) for title in titles) if "currency" not in mapping.column else ()
    return mapping.currency or next((match[1] for match in matches if match), None)


def _is_skipped(row: CsvRow, mapping: ColumnMapping) -> bool:
    return any(mapping.decisions.is_skipped(title, row.cell(title)) for title in mapping.decisions.skipped)


def _detect_formats(
    rows: Sequence[CsvRow], mapping: ColumnMapping, account_currency: AccountCurrency, hints: FormatHints
) -> _FileFormats:
    """Detect the file's amount and date formats. Raise `MatchingError` if they are ambiguous."""
    titles = mapping.amount_titles
    amounts = ((row.line_number, row.cell(title)) for row in rows for title in titles)
    date_title = mapping.column["date"]
    try:
        scale = 0 if mapping.has_minor_units else account_currency.scale
        parser = AmountParser(amounts, account_currency.currency.upper(), scale, hints.decimal)
        require_no_compact_times((row.line_number, row.cell(date_title)) for row in rows if not hints.day_order)
        dates = ((row.line_number, row.cell(date_title)) for row in rows)
        order = hints.day_order or detect_date_order(dates, is_recent=True)
    except ValueError as error:
        raise MatchingError(str(error)) from error
    formats, title = _FileFormats(parser, order, 1), mapping.column.get("debit", "")
    is_signed = (
        title and "batch" not in mapping.column and all(_parse_amount_cell(row, title, formats) <= 0 for row in rows)
    )
    return formats._replace(debit_sign=-1 if is_signed else 1, credit_sign=_find_credit_sign(rows, mapping, formats))


def _find_credit_sign(rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats) -> int:
    """Return -1 if money that arrives is negative under `credit`, as on some card statements. Raises
    `MatchingError`."""
    if mapping.negative_credits or not (mapping.is_plain and {"credit", "debit"} <= mapping.column.keys()):
        return -1 if mapping.negative_credits == "in" else 1
    title, lines = mapping.column["credit"], list[int]()
    for row in rows:
        if (amount := _parse_amount_cell(row, title, formats)) > 0:
            return 1
        lines += [row.line_number] * (amount < 0)
    if len(lines) == 1:
        raise MatchingError(
            f"line {lines[0]} has the only amount under {title!r}, and it is negative, so its money could move either "
            "way: write one of these lines under [columns] in --mapping",
            ['negative_credits = "in"  # if the bank writes all credits with a minus', 'negative_credits = "out"'],
        )
    return -1 if lines else 1


def _build_batch_lines(
    batch: str, rows: Sequence[CsvRow], mapping: ColumnMapping, formats: _FileFormats
) -> ParsedLines:
    """Convert the CSV rows of one settlement batch to statement lines.

    Payments are gross, and the fees of a numbered batch become a single line.
    """
    lines = ParsedLines()
    fees = 0
    for row in rows:
        money = _parse_row_amounts(row, mapping, formats)
        day = _parse_day_cell(row, mapping.column["date"], formats)
        references = _collect_references(row, mapping)
        text = " ".join(filter(None, map(row.cell, mapping.columns.get("text", ()))))
        kind = mapping.kinds.get(row.cell(mapping.column.get("type", "")).lower())
        is_no_sale = kind is None and LineKind.PAYMENT in mapping.kinds.values()
        if kind is None:  # Do not change this rule, because the ids of imported lines depend on their kind.
            kind = LineKind.PAYMENT if money.gross > 0 and not mapping.kinds.get("payment") else LineKind.OTHER
        key = _unformat_number(row.cell(paypal.ID)) if mapping.name == paypal.MAPPING_NAME else ""
        if mapping.name == STRIPE and not batch:
            key = " ".join(references[:2])  # Reports have the first id, the second, or both.
        if money.gross:
            lines.extend(
                [ParsedLine(day, money.gross, references, text, kind, batch, provider_ids=key, is_no_sale=is_no_sale)]
            )
        if batch:
            fees += money.fee
        elif money.fee:
            lines.extend(
                [ParsedLine(day, -money.fee, references, f"{FEE_TEXT_PREFIX}{text}", LineKind.FEE, provider_ids=key)]
            )
    if fees:
        day = lines[-1].day if lines else _parse_day_cell(rows[-1], mapping.column["date"], formats)
        lines.extend([ParsedLine(day, -fees, (), f"fees of {len(rows)} rows", LineKind.FEE, batch)])
    if batch and not mapping.has_payout:
        row = rows[0]
        day = _parse_day_cell(row, mapping.column.get("payout_date", mapping.column["date"]), formats)
        total = sum(line.amount for line in lines)
        if total:
            lines.extend([ParsedLine(day, -total, (batch,), "payout", LineKind.PAYOUT, batch)])
    return lines


def _parse_row_amounts(row: CsvRow, mapping: ColumnMapping, formats: _FileFormats) -> _RowAmounts:
    def units(name: str) -> int:
        amount = _parse_amount_cell(row, mapping.column[name], formats) if name in mapping.column else 0
        if not amount or name not in ("gross", "net") or not (title := mapping.column.get("side")):
            return amount
        if row.cell(title).lower() not in mapping.sign_by_side:
            raise MatchingError(
                f"line {row.line_number}, {title}: {row.cell(title)!r} is not a side (debit or credit); expected one "
                f"of {', '.join(mapping.sign_by_side)}: translate it under [columns] in --mapping",
                [
                    f"side = {{ column = {quote_toml(title)}, values = {{ {quote_toml(row.cell(title), is_key=True)} = "
                    '"?" } }  # "debit" for money that leaves the bank account, or "credit"'
                ],
            )
        return abs(amount) * mapping.sign_by_side[row.cell(title).lower()]

    filled_titles = [title for name in ("gross", "net") if (title := mapping.column.get(name)) and row.cell(title)]
    if len(filled_titles) == 1 and {"gross", "net"} <= mapping.column.keys():  # The difference would become a fee.
        raise MatchingError(
            f"line {row.line_number} has an amount only under {filled_titles[0]}, but needs both gross and net: fill "
            "in the missing cell"
        )
    net = units("net") + units("credit") * formats.credit_sign - units("debit") * formats.debit_sign
    if "gross" in mapping.column and not mapping.column.keys().isdisjoint(("net", "credit")):
        return _RowAmounts(units("gross"), units("gross") - net)
    fee = sum(_parse_amount_cell(row, title, formats) for title in mapping.columns.get("fees", ()))
    return _RowAmounts(units("gross") if "gross" in mapping.column else net + fee, fee)


def _parse_amount_cell(row: CsvRow, title: str, formats: _FileFormats) -> int:
    side_match = AMOUNT_WITH_SIDE.fullmatch(cell := row.cell(title))
    try:
        if side_match:
            return abs(formats.amounts.parse(side_match[1])) * SIGN_BY_SIDE[side_match[2].lower()]
        return formats.amounts.parse(cell)
    except ValueError as error:
        raise MatchingError(f"line {row.line_number}, {title}: {error}") from error


def _parse_day_cell(row: CsvRow, title: str, formats: _FileFormats) -> date:
    try:
        return parse_day(row.cell(title), formats.day_order)
    except ValueError as error:
        raise MatchingError(f"line {row.line_number}, {title}: {error}") from error


def _unformat_number(text: str) -> str:
    """Undo the number formatting that a spreadsheet applied to a reference."""
    return re.sub("[., ]", "", text.removesuffix(".0")) if FORMATTED_NUMBER.fullmatch(text) else text


def _require_not_shortened(row: CsvRow, label: str, number: str) -> None:
    if SCIENTIFIC_NOTATION.fullmatch(number):
        raise MatchingError(
            f"line {row.line_number}: a spreadsheet shortened a {label} to {number}: import the unedited file"
        )


def _collect_references(row: CsvRow, mapping: ColumnMapping) -> tuple[str, ...]:
    references = tuple(
        dict.fromkeys(_unformat_number(row.cell(title)) for title in mapping.columns.get("references", ()))
    )
    for reference in references:
        _require_not_shortened(row, "reference", reference)
    return tuple(reference for reference in references if reference.lower() not in REFERENCE_PLACEHOLDERS)
