"""Applies the check of columns to a file of the import."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache

from operations.files.amounts import AmountParser
from operations.files.column_check import AmountTitle, CheckedTable, Direction, require_understood_columns
from operations.files.column_profiles import RowBlock
from operations.files.csv_tables import SIGN_BY_SIDE, quote_toml
from operations.files.vocabulary import RowKind
from operations.history_import.mapping import METADATA_PREFIX, FileKind
from operations.history_import.rows import CACHED_ACCOUNTS_MAX, AccountDirectory
from operations.history_import.tables import Chunk, FileFormats, Table

_TEXT_FIELDS = ("description", "reference", "name")
_OVERRULED_FIELDS = ("status", "expires_at")
_ROW_KINDS = {FileKind.ACCOUNTS: RowKind.ACCOUNTS, FileKind.HOLDS: RowKind.HOLDS}
_AMOUNT_FIELDS = {FileKind.ACCOUNTS: "overdraft", FileKind.BALANCES: "balance"}


def check_columns(table: Table, formats: FileFormats, directory: AccountDirectory) -> None:
    """Raise `MatchingError` if a column of the file could change the meaning of a row, and is not understood."""
    first, *other_ledgers = directory.ledgers_by_number.values()
    if not other_ledgers and "ledger" not in table.layout.sources:
        table.require_currency(first.code)
    require_understood_columns(_TableView(table, formats, directory).build())


class _TableView:
    """Reads a file leniently, because the import itself reports each bad row afterwards."""

    def __init__(self, table: Table, formats: FileFormats, directory: AccountDirectory) -> None:
        self._table, self._layout, self._directory, self._decimal = table, table.layout, directory, formats.decimal
        sources, field = table.layout.sources, _AMOUNT_FIELDS.get(table.layout.kind, "amount")
        fields = ["credit", "debit"] if table.layout.has_two_amounts else [field]
        fields = [f"{field}_minor" if f"{field}_minor" in sources else field for field in fields]
        self._amount_fields = [field for field in fields if field in sources]
        self._is_minor = all(field.endswith("_minor") for field in fields)
        self._scale = 0 if self._is_minor else max(ledger.scale for ledger in directory.ledgers_by_number.values())
        has_payer = "debit" in sources and "credit" in sources and table.layout.kind is not FileKind.ENTRIES
        self._account_field = "debit" if has_payer else "account"
        self._parser: AmountParser | None = None
        self._find_currency = lru_cache(CACHED_ACCOUNTS_MAX)(self._look_up_currency)

    def build(self) -> CheckedTable:
        table, layout, sources = self._table, self._layout, self._layout.sources
        text_titles, understood_titles = set[str](), set[str]()
        # A fixed status or deadline overrules the file's own column.
        understood_titles.update(field for field in _OVERRULED_FIELDS if field in sources and not sources[field].titles)
        has_own_sides = layout.has_two_amounts or self._account_field == "debit"
        for field, source in sources.items():
            if field == "side" and has_own_sides:  # The import does not apply this field to such rows.
                continue
            if field == "ledger" and source.titles == ["currency"] and source.values is None:
                continue  # The check shows the sums per currency, whereas the import would report row after row.
            is_text = (field in _TEXT_FIELDS or field.startswith(METADATA_PREFIX)) and source.values is None
            (text_titles if is_text else understood_titles).update(source.titles)
        currencies = [ledger.code for ledger in self._directory.ledgers_by_number.values()]
        direction, is_balance = self._choose_direction(), layout.kind is FileKind.BALANCES
        return CheckedTable(
            _ROW_KINDS.get(layout.kind, RowKind.PAYMENTS),
            direction,
            # A balance is only compared, so another column cannot make it book anything.
            [] if is_balance else [title for title in table.names if title not in understood_titles],
            text_titles,
            list(self._list_amount_titles()),
            layout.decisions,
            self._read_blocks,
            self._read_amounts,
            self._parse_amount,
            self._scale,
            currencies,
            section=layout.kind,
            states_currency="ledger" in sources,
            currency_title="currency" if "ledger" in sources and sources["ledger"].titles == ["currency"] else None,
            read_currencies=self._read_currencies if currencies[1:] else None,
            account_titles=sources["account"].titles if "account" in sources else (),
            side_lines=list(self._list_side_lines()) if direction is Direction.ACCOUNTS else (),
            names=table.names,
            heading=table.read_heading(),
        )

    def _choose_direction(self) -> Direction:
        layout = self._layout
        if layout.kind in (FileKind.ENTRIES, FileKind.ACCOUNTS):
            return Direction.SIDE
        if layout.is_one_sided:
            return Direction.SIDE if "side" in layout.sources and layout.sources["side"].titles else Direction.SIGN
        # A refund that names its payment must list the accounts in the documented order, which the rules verify.
        return Direction.SIDE if "reverses" in layout.sources else Direction.ACCOUNTS

    def _list_side_lines(self) -> Iterator[str]:
        yield '# Write "debit" if the row already lists its payer under `debit`. "credit" turns a row around.'
        for field, side in (("account", "debit"), ("counterparty", "credit")):
            if source := self._layout.sources.get(side):
                yield f"{field} = {quote_toml(source.column)}  # in place of `{side}`"

    def _list_amount_titles(self) -> Iterator[AmountTitle]:
        for field in self._amount_fields:
            for title in self._layout.sources[field].titles:
                name = self._table.names[title]
                line = f"{field}_minor = {quote_toml(name)}"
                yield AmountTitle(title, name, "" if field.endswith("_minor") else line)

    def _read_blocks(self) -> Iterator[RowBlock]:
        return (RowBlock(chunk.lines, chunk.columns) for chunk in self._table.read_all_columns())

    def _read_field(self, block: RowBlock, field: str) -> Sequence[str]:
        with suppress(ValueError):
            return Chunk(block.lines, block.columns, self._layout).read(field)
        return [""] * len(block.lines)

    def _parse_amount(self, text: str) -> int | None:
        if self._parser is None:
            cells = (cell for field in self._amount_fields for cell in self._table.read_column(field))
            decimal = "." if any(map(self._table.has_typed_numbers, self._amount_fields)) else self._decimal
            try:
                self._parser = AmountParser(cells, "", self._scale, decimal)
            except ValueError:
                self._parser = AmountParser((), "", self._scale)
        with suppress(ValueError):
            return self._parser.parse(text.strip("ABCDEFGHIJKLMNOPQRSTUVWXYZ")) if text else None
        return None

    def _read_amounts(self, block: RowBlock) -> list[int]:
        columns = [
            [self._parse_amount(cell) or 0 for cell in self._read_field(block, field)] for field in self._amount_fields
        ]
        amounts = columns[0] if columns else [0] * len(block.lines)
        if self._layout.has_two_amounts:
            return [credit - debit for credit, debit in zip(*columns, strict=True)]
        if "side" not in self._layout.sources or self._account_field == "debit":
            return amounts
        if self._layout.negative_amounts == "absolute":
            amounts = list(map(abs, amounts))
        sides = self._read_field(block, "side")
        return [amount * SIGN_BY_SIDE.get(side.lower(), 0) for amount, side in zip(amounts, sides, strict=True)]

    def _read_currencies(self, block: RowBlock) -> Sequence[str]:
        if self._layout.kind is FileKind.ACCOUNTS:
            return self._read_field(block, "ledger")
        return list(map(self._find_currency, self._read_field(block, self._account_field)))

    def _look_up_currency(self, account: str) -> str:
        with suppress(ValueError):
            return self._directory.ledgers_by_number[self._directory.find_accounts([account])["ledger"].item()].code
        return ""
