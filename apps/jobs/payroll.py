"""Reads a payroll from a CSV file as spreadsheets save it. The whole file is refused if any line is invalid."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import accumulate, chain, compress, islice
from typing import Final, NamedTuple

import numpy as np

from apps.jobs.payroll_mapping import PayrollMapping, propose_payroll_mapping
from apps.jobs.transfers import IdArray, Job, as_amounts, as_ids, build_transfer_rows
from engine.core.formats.records import ID, Words
from operations.files.amounts import (
    SCIENTIFIC_NOTATION,
    THOUSAND_DIGITS,
    AccountCurrency,
    AmountParser,
)
from operations.files.cell_kinds import ANY_SET_CELL, SUBTOTAL_LABEL, TOTAL_LABEL
from operations.files.column_check import AmountTitle, CheckedTable, Direction, require_understood_columns
from operations.files.column_profiles import RowBlock
from operations.files.compressed_list import CompressedList
from operations.files.csv_tables import (
    DETECTED_DIALECT,
    CsvDialect,
    HeaderRow,
    SplitAmountDetector,
    list_header_candidates,
    quote_toml,
    read_heading,
    require_heading_currency,
)
from operations.files.currencies import CURRENCIES, CURRENCIES_BY_SYMBOL
from operations.files.decoding import FileText, get_last_character
from operations.files.errors import MatchingError
from operations.files.formulas import unescape_formulas, unescape_start
from operations.files.proposals import choose_header
from operations.files.table_reader import TableReader, TableRules
from operations.files.vocabulary import RowKind
from postingengine.common.amounts import whole_units
from postingengine.common.ids import NO_ID
from postingengine.common.texts import with_texts

REQUIRED_TITLES: Final = ("account", "amount")
CURRENCY, TRANSFER = "currency", "transfer"
"""Titles of the optional columns for the currency, and for the id of a refused transfer that is to be retried."""
TITLES: Final = (*REQUIRED_TITLES, "reference", "description", CURRENCY, TRANSFER)
"""The titles of the columns that are read. A file may have other columns too."""
TITLE_SYNONYMS: Final = {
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
TITLE_PATTERN: Final = re.compile(
    r"(?P<word>.*?)(?:[ _-](?:id|code|no|nr|number))?[.:*]?(?:(?: in | ?[(\[]|[ _])(?P<unit>[a-z]{3}|[€$£¥])[)\]]?)?"
)
"""Splits a lower-case title such as `account no.` or `amount (eur)` into its word and its currency."""
TITLE_CHARACTERS_MAX: Final = 64
DATE: Final = re.compile(r"[0-9]+[./-][0-9]+.*")
"""Matches a date. In German files, the column `Valuta` holds value dates rather than a currency."""
INVISIBLE_CHARACTERS: Final = "\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2060\ufeff \t"
"""Invisible characters that get copied from a web page along with an account or an amount."""
FULL_WIDTH_TO_ASCII: Final = {code + 0xFEE0: code for code in range(0x21, 0x7F)}
"""Translation table from the full-width characters of East Asian keyboards to ASCII."""
NET_PAY_TITLES: Final = frozenset({"net", "net pay", "net amount", "netto", "auszahlungsbetrag", "net à payer"})
"""Titles of a net pay column. If a file has such a column, its `amount` column may hold the gross pay."""
DECIMALS: Final = re.compile(r"[.,]([0-9]{1,2})$")
UNSERVED_FILE_TITLES: Final = ("reason",)
"""Titles of the columns that appear only in the file of unpaid lines that `--unserved` writes.

They are ignored without a warning.
"""
TABLE_RULES: Final = TableRules(
    allows_short_last_row=True, allows_repeated_header=True, text_titles=("reference", "description")
)
NO_MAPPING: Final = PayrollMapping()
LINES_MAX: Final = 1_000_000
DUPLICATES_SHOWN_MAX: Final = 10

ParseId = Callable[[str], bytes]
"""A function that parses an account or transfer id, and raises `ValueError` with a message for the user."""


class PayrollLine(NamedTuple):
    """One payment line of a payroll file, before its cells are parsed."""

    number: int
    cells: dict[str, str]
    """The non-empty cells, by title."""
    is_labelled_total: bool = False
    """Whether this payroll line has a label such as "Total", although its account column is filled.

    That column may hold a spreadsheet's row count, or the payer's account.
    """
    is_skipped: bool = False


class Payroll(NamedTuple):
    """The parsed payments of a payroll file."""

    lines: Sequence[PayrollLine]
    accounts: IdArray
    amounts: list[int]
    """The amount of each payment, in minor units."""
    references: IdArray
    texts: dict[bytes, bytes]
    """The packed description and text reference of the payments, keyed by the 16-byte reference that stands for them.

    See `postingengine.common.texts.Record`.
    """
    refused_ids: IdArray | None
    """The ids of the refused transfers to retry, if this is a file of unpaid lines that `--unserved` wrote.

    Otherwise None.
    """
    decimal: str
    """The file's decimal separator."""
    ignored_titles: list[str]
    """The titles of the columns that were ignored."""
    total_line: int | None = None
    """The number of the line that holds the total and is not a payment, if there is one."""
    skipped_lines: Sequence[int] = ()
    """The numbers of the lines that the mapping leaves out."""
    proposed_lines: Sequence[str] = ()
    """The lines of the mapping with which the file was read, if the user gave none and its titles are unusual."""

    def format_amount(self, amount: str) -> str:
        """Format an amount with the payroll file's decimal separator, so that it can be read back with the same
        options.

        An amount with exactly three decimals gets a trailing zero, because its separator could otherwise be mistaken
        for a thousands separator.
        """
        integer_part, _, decimals = amount.partition(".")
        padding = "0" if len(decimals) == THOUSAND_DIGITS else ""
        return f"{integer_part}{self.decimal}{decimals}{padding}" if decimals else integer_part

    def describe_line(self, index: int) -> dict[str, str]:
        """Return the account, reference and description of a line as the file wrote them."""
        line = self.lines[index]
        return {
            title: _unescape_cell(line, title)
            for title in ("account", "reference", "description")
            if title in line.cells
        }

    def build_rows(self, job: Job, payer: bytes, code: int) -> Words:
        """Build a 128-byte transfer row for each payment of the payroll, as an array of shape (n, 16)."""
        (debit,) = as_ids([payer])
        amounts = as_amounts(self.amounts)
        rows = build_transfer_rows(
            job, self.accounts, debit, self.accounts, amounts, code=code, reference=self.references
        )
        if self.refused_ids is not None:
            rows[:, ID : ID + 2] = self.refused_ids
        return rows


def read_payroll(
    text: FileText,
    account_currency: AccountCurrency,
    parse_id: ParseId,
    decimal: str | None = None,
    default_description: str = "",
    *,
    repeated: bool = False,
    dialect: CsvDialect = DETECTED_DIALECT,
    unchecked_titles: Collection[str] = (),
    mapping: PayrollMapping = NO_MAPPING,
) -> Payroll:
    """Parse a payroll file. Raise `MatchingError` with the line number and the reason if it is invalid.

    - `decimal`: the decimal separator, if the file is ambiguous.
    - `default_description`: the description for lines without one.
    - `repeated`: whether several lines may have the same account, amount and reference.
    - `unchecked_titles`: the columns that are harmless, as with `keep.TITLE = true` in the `mapping`.
    """
    kept = {**mapping.decisions.kept, **{title.lower(): frozenset([ANY_SET_CELL]) for title in unchecked_titles}}
    mapping = mapping._replace(decisions=mapping.decisions._replace(kept=kept))
    table = _find_table(text, account_currency, dialect, mapping)
    titles, mapping = table.titles, table.mapping
    lines = CompressedList(_read_lines(table))
    total = lines.pop() if lines and _is_total(lines) else None
    skipped = CompressedList(line for line in lines if line.is_skipped) if mapping.decisions.skipped else ()
    if skipped:
        lines = CompressedList(line for line in lines if not line.is_skipped)
    if not lines:
        reason = "the mapping skips all lines" if skipped else "the file has no lines below its header"
        raise MatchingError(f"{reason}: add one line per payment")
    if not total and [*filter(None, titles)][-1] == "amount" and get_last_character(text).isdigit():
        _require_complete_file(lines)
    accounts = as_ids(_parse_id_cell(line, "account", parse_id) for line in lines)
    references, texts = _pack_line_texts(lines, default_description)
    refused_ids = None
    if any(TRANSFER in line.cells for line in lines):
        refused_ids = as_ids(_parse_id_cell(line, TRANSFER, parse_id) for line in lines)
        if len(np.unique(refused_ids, axis=0)) < len(lines):
            raise MatchingError("the file lists the same refused transfer twice: remove one of the two lines")
    unit = account_currency._replace(scale=0) if mapping.has_minor_units else account_currency
    parser = _build_amount_parser(lines, [total] if total else [], unit, decimal)
    _check_columns(table, parser, account_currency, total.number if total else 0)
    amounts = [_parse_amount(line, parser) for line in lines]
    skipped_sum = sum(_parse_leniently(line.cells.get("amount", ""), parser) or 0 for line in skipped)
    if total and _parse_amount(total, parser) - sum(amounts) not in (0, skipped_sum):
        message = f"line {total.number} has the total {total.cells['amount']}, but the lines above it add up to"
        raise MatchingError(
            f"{message} {whole_units(sum(amounts), account_currency.scale):f}: check whether a line is missing, or "
            "hidden by a spreadsheet filter"
        )
    if refused_ids is None:
        _require_no_sum(lines, amounts)
    if not repeated and refused_ids is None:
        _require_no_duplicates(lines, accounts, amounts)
    ignored_titles = [title for title in titles if title and title not in TITLES and title not in UNSERVED_FILE_TITLES]
    total_line = total.number if total else None
    return Payroll(
        lines,
        accounts,
        amounts,
        references,
        texts,
        refused_ids,
        parser.decimal,
        ignored_titles,
        total_line,
        [line.number for line in skipped],
        mapping.proposed_lines,
    )


class _Table(NamedTuple):
    """A payroll file with its header and its mapping."""

    text: FileText
    header: HeaderRow
    titles: list[str]
    """The title of each column, in canonical form."""
    mapping: PayrollMapping

    def list_own_titles(self) -> list[str]:
        """Return the lower-case titles by which a mapping names the columns. Some have only a number."""
        titles = [cell.lower() for cell in self.header.cells]
        return [
            title if title and titles.index(title) == index else f"column {index + 1}"
            for index, title in enumerate(titles)
        ]


def _find_table(
    text: FileText, account_currency: AccountCurrency, dialect: CsvDialect, mapping: PayrollMapping
) -> _Table:
    """Find the header row, which may follow a heading."""
    missing_title, headers = REQUIRED_TITLES[0], list(list_header_candidates(text, dialect))
    for header in headers:
        if {*REQUIRED_TITLES, TRANSFER} <= set(header.cells):  # A file of unpaid lines always has the usual form.
            mapping = PayrollMapping(decisions=mapping.decisions._replace(skipped={}))
        table = _Table(text, header, _canonicalize_titles(header, mapping), mapping)
        own_titles = table.list_own_titles()
        missing_titles = [
            title for title in (*mapping.field_by_title, *mapping.decisions.skipped) if title not in own_titles
        ]
        missing_titles += [title for title in REQUIRED_TITLES if title not in table.titles]
        if not missing_titles:
            _require_clear_titles(table, account_currency)
            return table
        if not {*REQUIRED_TITLES, *mapping.field_by_title}.isdisjoint(table.titles):
            missing_title = missing_titles[0]
    message = (
        f"the file has no header with the column {missing_title!r}: the header must name the columns account and "
        "amount, or --mapping must name theirs"
    )
    if (own_header := choose_header(headers)) is None:
        raise MatchingError(message)
    proposed = propose_payroll_mapping(own_header, message)._replace(decisions=mapping.decisions)
    if mapping.field_by_title:
        raise MatchingError(message, proposed.proposed_lines)
    return _find_table(text, account_currency, dialect, proposed)


def _require_clear_titles(table: _Table, account_currency: AccountCurrency) -> None:
    """Refuse a header with two candidates for one field, or below a heading that names another currency."""
    cells, titles = table.header.cells, table.titles
    if duplicate_title := next((title for title in TITLES if titles.count(title) > 1), None):
        names = [cell for cell, title in zip(cells, titles, strict=True) if title == duplicate_title]
        raise MatchingError(
            f"the file has two columns {duplicate_title!r}, {' and '.join(names)}: rename one, or map one in --mapping",
            _list_choices(duplicate_title, names),
        )
    title = cells[titles.index("amount")]
    net = next((cell for cell in cells if _strip_title_currency(cell.lower()) in NET_PAY_TITLES), title)
    is_mapped = title.lower() in table.mapping.field_by_title
    if net != title and not is_mapped and _strip_title_currency(title.lower()) not in NET_PAY_TITLES:
        raise MatchingError(
            f"the file has the columns {title} and {net}, and either could be the amount: name the one that is to be "
            "paid in --mapping",
            _list_choices("amount", [net, title]),
        )
    if CURRENCY not in titles and not _parse_title(title.lower())[1]:
        require_heading_currency(table.text, table.header, account_currency.currency)


def _list_choices(field: str, names: Sequence[str]) -> list[str]:
    return ["[columns]", f"{field} = {quote_toml(names[0])}  # or {', '.join(map(quote_toml, names[1:]))}"]


def _check_columns(table: _Table, parser: AmountParser, account_currency: AccountCurrency, total_line: int) -> None:
    """Raise `MatchingError` if a column could change the meaning of a line, and is not understood."""
    own_titles, decisions = table.list_own_titles(), table.mapping.decisions
    field_by_title = dict(zip(own_titles, table.titles, strict=True))
    names = {title: cell or title for title, cell in zip(own_titles, table.header.cells, strict=True)}
    amount_title = own_titles[table.titles.index("amount")]
    understood_fields = (*REQUIRED_TITLES, TRANSFER, *UNSERVED_FILE_TITLES * (TRANSFER in table.titles))

    def read_blocks() -> Iterator[RowBlock]:
        rules = TABLE_RULES._replace(text_titles=())
        for lines, columns, _ in TableReader(table.text, table.header, own_titles, rules).read_chunks():
            are_paid = [
                line != total_line
                and not any(decisions.is_skipped(title, columns[title][index]) for title in decisions.skipped)
                for index, line in enumerate(lines)
            ]
            paid_columns = {title: list(compress(cells, are_paid)) for title, cells in columns.items()}
            yield RowBlock(list(compress(lines, are_paid)), paid_columns)

    minor_line = "" if table.mapping.has_minor_units else f"amount_minor = {quote_toml(names[amount_title])}"
    checked_table = CheckedTable(
        RowKind.PAYROLL,
        Direction.FIXED,
        [title for title, field in field_by_title.items() if field not in understood_fields],
        [title for title, field in field_by_title.items() if field in TABLE_RULES.text_titles],
        [AmountTitle(amount_title, names[amount_title].translate(FULL_WIDTH_TO_ASCII), minor_line)],
        decisions,
        read_blocks,
        lambda block: [_parse_leniently(cell, parser) or 0 for cell in block.columns[amount_title]],
        lambda cell: _parse_leniently(cell, parser),
        account_currency.scale,
        [account_currency.currency],
        states_currency=CURRENCY in table.titles,
        currency_title=next((title for title, field in field_by_title.items() if field == CURRENCY), None),
        names=names,
        heading=read_heading(table.text, table.header),
    )
    try:
        require_understood_columns(checked_table)
    except MatchingError as error:
        error.details[:0] = table.mapping.proposed_lines or ["[columns]"]
        raise


def _parse_leniently(cell: str, parser: AmountParser) -> int | None:
    with suppress(ValueError):
        return parser.parse(_clean_cell("amount", cell))
    return None


def _canonicalize_titles(header: HeaderRow, mapping: PayrollMapping) -> list[str]:
    """Translate the column titles of a payroll's header row to the standard English titles. An exact standard title
    takes precedence over its synonyms.

    If the row has the exact titles `account` and `amount`, synonyms of the text columns are ignored, because the stored
    fingerprint of a started payroll may not cover them.
    """
    titles, fields = [cell.lower() for cell in header.cells], mapping.field_by_title
    titles = [fields.get(title) or (f"{title} (not mapped)" if title in fields.values() else title) for title in titles]
    translatable = {CURRENCY} if set(REQUIRED_TITLES) <= set(titles) else {*TITLE_SYNONYMS.values()}
    translatable.difference_update(titles)
    for index, title in enumerate(titles):
        canonical = _parse_title(title)[0]
        cells = [row[index] for row in header.sample_rows if index < len(row) and row[index]]
        if canonical in translatable and not (canonical == CURRENCY and any(map(DATE.fullmatch, cells))):
            titles[index] = canonical
    return titles


def _parse_title(title: str) -> tuple[str, str]:
    """Return the canonical form of a lower-case title, and the currency that the title names, if any."""
    title_match = TITLE_PATTERN.fullmatch(" ".join(title[:TITLE_CHARACTERS_MAX].translate(FULL_WIDTH_TO_ASCII).split()))
    unit = (title_match and title_match["unit"]) or ""
    is_unknown_unit = unit and unit not in CURRENCIES_BY_SYMBOL and unit.upper() not in CURRENCIES
    if title_match is None or title in TITLE_SYNONYMS or is_unknown_unit:
        return TITLE_SYNONYMS.get(title, title), ""
    return TITLE_SYNONYMS.get(title_match["word"], title_match["word"]), unit


def _strip_title_currency(title: str) -> str:
    title_match = TITLE_PATTERN.fullmatch(title[:TITLE_CHARACTERS_MAX])
    return (
        title if title in NET_PAY_TITLES or title_match is None or not _parse_title(title)[1] else title_match["word"]
    )


def _read_lines(table: _Table) -> Iterator[PayrollLine]:
    """Yield the non-empty lines below the header, skipping repeated header rows."""
    text, header, titles, mapping = table
    keys = [title if title in TITLES else str(index) for index, title in enumerate(titles)]
    may_be_split = header.separator == "," and titles[-1] != "amount" and TRANSFER not in titles
    split_detector = SplitAmountDetector(keys, "amount") if may_be_split else None
    own_titles, decisions = table.list_own_titles(), mapping.decisions
    are_checked = [not any(map(decisions.is_kept, pair)) for pair in zip(titles, own_titles, strict=True)]
    skip_indexes = {title: own_titles.index(title) for title in decisions.skipped}
    for row in TableReader(text, header, keys, TABLE_RULES).read_rows(str.strip):
        if row.line_number > LINES_MAX:
            raise MatchingError(f"the file has more than {LINES_MAX} lines: divide it, and give each part a --name")
        cells = {title: cell for title in TITLES if (cell := _clean_cell(title, row.cell(title)))}
        if split_detector:
            split_detector.observe(row)
        find_label = SUBTOTAL_LABEL.match if cells.get("account", "").isdecimal() else SUBTOTAL_LABEL.fullmatch
        says_sum = "account" in cells and any(map(find_label, compress(row.cells, are_checked)))
        is_skipped = any(decisions.is_skipped(title, row.cells[index]) for title, index in skip_indexes.items())
        yield PayrollLine(
            row.line_number, cells if "account" in cells else _add_total_label(cells, row.cells), says_sum, is_skipped
        )
    if split_detector:
        split_detector.require_no_split_amount()


def _clean_cell(title: str, cell: str) -> str:
    """Strip invisible characters, and the `="..."` wrapper that makes a spreadsheet treat a cell as text."""
    if not cell.isascii():
        cell = cell.strip(INVISIBLE_CHARACTERS) if title in REQUIRED_TITLES else cell
        cell = cell.translate(FULL_WIDTH_TO_ASCII) if title in ("amount", CURRENCY) else cell
    return cell[2:-1] if cell.startswith('="') and cell.endswith('"') and title != "description" else cell


def _add_total_label(cells: dict[str, str], all_cells: Iterable[str]) -> dict[str, str]:
    """Return a payroll line's cells, replacing the account with a label such as "Total" if any cell holds one.

    The line is then recognized as the total rather than as a payment.
    """
    label = next((cell for cell in all_cells if TOTAL_LABEL.fullmatch(cell)), None)
    return cells | {"account": label} if label else cells


def _is_total(lines: Sequence[PayrollLine]) -> bool:
    """Return whether the last line is labelled as the total of the others."""
    return "amount" in lines[-1].cells and TOTAL_LABEL.fullmatch(lines[-1].cells.get("account", "")) is not None


def _require_no_sum(lines: Sequence[PayrollLine], amounts: Sequence[int]) -> None:
    """Raise `MatchingError` if a payroll line may be a spreadsheet's total row whose account column is filled,
    because it would be paid.

    A line is suspect if it is labelled as a total. The last line is also suspect if its account equals the number of
    other lines.
    """
    sums, other_count = [0, *accumulate(amounts)], len(lines) - 1
    for index, line in enumerate(lines):
        account = line.cells["account"]
        is_counted = account == str(other_count)
        if line.is_labelled_total or (is_counted and index == other_count > 1):
            count = int(account) if account.isdecimal() and len(account) <= len(str(LINES_MAX)) else 0
            is_of_all = 2 * amounts[index] == sums[-1] and (is_counted or other_count > 1)
            is_of_some = 0 < count <= index and amounts[index] == sums[index] - sums[index - count]
            if is_of_all or is_of_some or (line.is_labelled_total and is_counted and index == other_count > 1):
                message = f"line {line.number} may be the sum of others, not a payment to account {account}"
                advice = "remove it. If it is a payment, " + (
                    "pass the column that has a word such as Total as --unchecked-column"
                    if line.is_labelled_total
                    else "move it to the top"
                )
                raise MatchingError(f"{message}: {advice}")


def _require_complete_file(lines: Sequence[PayrollLine]) -> None:
    """Refuse a file whose last amount has fewer decimals than all others, because the file may still be being
    copied.
    """
    other_decimals = {_get_decimals(line) for line in islice(lines, len(lines) - 1)}
    is_alike = len({len(decimals) for decimals in other_decimals}) == 1 and any(
        decimals.endswith("0") for decimals in other_decimals
    )
    if is_alike and len(_get_decimals(lines[-1])) < len(min(other_decimals)):
        message = (
            f"the file may be truncated in line {lines[-1].number}, whose amount has fewer decimals than all others"
        )
        raise MatchingError(f"{message}: wait until the file is complete or, if it is, add a final newline")


def _get_decimals(line: PayrollLine) -> str:
    match = DECIMALS.search(line.cells.get("amount", ""))
    return match[1] if match else ""


def _normalize_reference(line: PayrollLine) -> str:
    """Return the line's reference without case or whitespace, for comparison with other lines."""
    return "".join(line.cells.get("reference", "").casefold().split())


def _require_no_duplicates(lines: Sequence[PayrollLine], accounts: IdArray, amounts: Sequence[int]) -> None:
    """Refuse lines with the same account, amount and reference, because a copied row would be paid twice."""
    _, account_index, counts = np.unique(accounts, axis=0, return_inverse=True, return_counts=True)
    first_line_by_payment, duplicates = dict[tuple[bytes, int, str], int](), list[tuple[int, int]]()
    for index in np.flatnonzero(counts[account_index] > 1).tolist():
        line = lines[index]
        first_line = first_line_by_payment.setdefault(
            (accounts[index].tobytes(), amounts[index], _normalize_reference(line)), line.number
        )
        if first_line != line.number:
            duplicates.append((line.number, first_line))
    if duplicates:
        duplicates_text = ", ".join(
            f"line {line_number} repeats line {first_line}"
            for line_number, first_line in duplicates[:DUPLICATES_SHOWN_MAX]
        )
        overflow_note = (
            f", and {len(duplicates) - DUPLICATES_SHOWN_MAX} more" if len(duplicates) > DUPLICATES_SHOWN_MAX else ""
        )
        message = f"the same account, amount and reference appear twice: {duplicates_text}{overflow_note}"
        raise MatchingError(f"{message}; remove the copies, or pass --repeated if each is to be paid")


def _parse_id_cell(line: PayrollLine, title: str, parse_id: ParseId) -> bytes:
    try:
        return parse_id(line.cells[title])
    except KeyError as error:
        advice = ": if it is the sum of the others, write Total there" if title == "account" else ""
        raise MatchingError(f"line {line.number} has no {title}{advice}") from error
    except ValueError as error:
        raise MatchingError(f"line {line.number}, {title}: {error}") from error


def _build_amount_parser(
    lines: Sequence[PayrollLine], total: Sequence[PayrollLine], account_currency: AccountCurrency, decimal: str | None
) -> AmountParser:
    for line in chain(lines, total):
        if "amount" not in line.cells:
            raise MatchingError(f"line {line.number} has no amount: add the amount, or remove the line")
    try:
        amounts = ((line.number, line.cells["amount"]) for line in chain(lines, total))
        return AmountParser(amounts, account_currency.currency.upper(), account_currency.scale, decimal)
    except ValueError as error:
        raise MatchingError(str(error)) from error


def _parse_amount(line: PayrollLine, parser: AmountParser) -> int:
    text = line.cells["amount"]
    try:
        units = parser.parse(text)
    except ValueError as error:
        raise MatchingError(f"line {line.number}, amount: {error}") from error
    if units <= 0:
        raise MatchingError(f"line {line.number}: the amount {text} is not above zero: correct or remove the line")
    return units


def _pack_line_texts(lines: Iterable[PayrollLine], default_description: str) -> tuple[IdArray, dict[bytes, bytes]]:
    """Return the 16-byte transfer reference of each payroll line, and the packed description and text reference that
    each one stands for.

    Lines with equal texts share a reference.
    """
    references, texts_by_reference = bytearray(), dict[bytes, bytes]()
    previous_texts, reference = None, b""
    for line in lines:
        texts = _unescape_cell(line, "reference"), _unescape_cell(line, "description")
        if texts != previous_texts:
            previous_texts, (reference, text) = texts, _pack_texts(line.number, texts, default_description)
            if text:
                texts_by_reference[reference] = text
        references += reference
    return as_ids([bytes(references)]), texts_by_reference


def _pack_texts(number: int, texts: tuple[str, str], default_description: str) -> tuple[bytes, bytes]:
    reference, description = texts
    if SCIENTIFIC_NOTATION.fullmatch(reference):
        message = f"line {number}: a spreadsheet shortened the reference to {reference}"
        raise MatchingError(f"{message}: format that column as text, and enter the reference again")
    try:
        return with_texts(reference or NO_ID, description or default_description)
    except ValueError as error:
        raise MatchingError(f"line {number}: {error}") from error


def _unescape_cell(line: PayrollLine, title: str) -> str:
    """Return a cell's text without the apostrophes that were added to keep spreadsheets from evaluating it as a
    formula.

    Apostrophes inside the text are removed only in a file that `--unserved` wrote. In any other file, they are part of
    the user's text.
    """
    cell = line.cells.get(title, "")
    return unescape_formulas(cell) if TRANSFER in line.cells else unescape_start(cell)
