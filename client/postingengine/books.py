"""Types for the chart of accounts, the period lock and financial statements."""

from dataclasses import dataclass
from typing import Final

from postingengine.common.faults import invalid
from postingengine.common.ledgers import Ledger
from postingengine.v1 import admin_service_pb2, chart_pb2

STATEMENT_SUMS: Final = (
    *("assets", "liabilities", "equity", "unclassified", "earlier_result"),
    *("income", "expenses", "result"),
)


@dataclass(frozen=True, slots=True)
class ChartCode:
    """One account code in the chart of accounts."""

    code: int
    """The account code."""
    name: str = ""
    """The code's name in reports."""
    type: str = ""
    """One of "asset", "liability", "equity", "income" and "expense". The default is the parent's type, or none."""
    parent: int | None = None
    """The code under which reports list this code."""
    normal: str = ""
    """The side on which the accounts normally have their balance, "debit" or "credit". The type sets the default."""
    number: str = ""
    """The account number that people type and see in place of the code, such as "411000". The default is the code."""
    closing: bool | None = None
    """For an equity code, whether the chains that touch it are closing entries, which income statements leave out."""


@dataclass(frozen=True, slots=True)
class BookSettings:
    """The chart of accounts and the locked period of a cluster."""

    chart: tuple[ChartCode, ...]
    """The chart by ascending code, with inherited types and default sides filled in."""
    chart_version: int
    """The number of times that the chart has changed."""
    locked_through: str | None
    """The last locked day, such as "2026-11-30", or None."""
    missing: tuple[int, ...]
    """The groups that are unavailable, or that do not have these settings yet."""


@dataclass(frozen=True, slots=True)
class FinancialLine:
    """One account code in a balance sheet or income statement.

    Amounts are in minor units. They are debits minus credits for assets and expenses, and otherwise the opposite.
    """

    type: str
    """The section: a type, or "unclassified". An overdraft on a liability is an "asset", and the other way round."""
    code: int
    """The account code."""
    name: str
    """The code's name in the chart."""
    depth: int
    """The number of the code's ancestors. A code follows its parent."""
    amount: int
    """The amount of the accounts with exactly this code."""
    subtotal: int
    """`amount` plus the amounts of all codes below this code."""
    number: str = ""
    """The code's account number in the chart, or else the code as text."""


@dataclass(frozen=True, slots=True)
class FinancialStatements:
    """The balance sheet and the income statement of one ledger, with amounts as in `FinancialLine`."""

    ledger: Ledger
    """The ledger of the accounts."""
    balance_sheet: tuple[FinancialLine, ...]
    """The closing balances of the assets, liabilities, equity and unclassified codes, without lines of zero."""
    income_statement: tuple[FinancialLine, ...]
    """The income and expenses in the period, without lines of zero."""
    assets: int
    """The sum of the assets."""
    liabilities: int
    """The sum of the liabilities."""
    equity: int
    """The sum of the equity accounts, without the two results."""
    unclassified: int
    """The sum of the codes without a type."""
    earlier_result: int
    """Income minus expenses before the period."""
    income: int
    """The income in the period."""
    expenses: int
    """The expenses in the period."""
    result: int
    """Income minus expenses in the period."""
    suspected_closing_numbers: tuple[str, ...] = ()
    """The account numbers of the equity codes that seem to have closing entries, but have no `closing` in the chart."""

    @property
    def is_balanced(self) -> bool:
        """Whether the assets equal all other parts of the balance sheet, as they do for all accounts of a ledger."""
        return self.assets == self.liabilities + self.equity + self.unclassified + self.earlier_result + self.result


def encode_chart_code(entry: ChartCode) -> chart_pb2.ChartCode:
    """Convert a code to its message. Raises `InvalidItem` if a field has the wrong type."""
    try:
        return chart_pb2.ChartCode(
            code=entry.code,
            name=entry.name,
            type=entry.type,
            normal=entry.normal,
            parent=entry.parent,
            number=entry.number,
            closing=entry.closing,
        )
    except AttributeError, TypeError, ValueError:
        message = f"the chart must hold ChartCode objects with codes from 0 to 65535; got {entry!r:.200}"
        raise invalid(message, "chart") from None


def decode_book_settings(settings: admin_service_pb2.BookSettings) -> BookSettings:
    """Decode the chart and the lock of a response."""
    chart = tuple(
        ChartCode(
            entry.code,
            entry.name,
            entry.type,
            entry.parent if entry.HasField("parent") else None,
            entry.normal,
            entry.number,
            entry.closing if entry.HasField("closing") else None,
        )
        for entry in settings.chart
    )
    missing = tuple(group.group for group in settings.unreachable)
    return BookSettings(chart, settings.chart_version, settings.locked_through or None, missing)


def decode_statements(statements: chart_pb2.FinancialStatements) -> FinancialStatements:
    """Decode one ledger's statements."""
    return FinancialStatements(
        Ledger(statements.ledger.ledger, statements.ledger.code, statements.ledger.scale),
        tuple(map(_decode_line, statements.balance_sheet)),
        tuple(map(_decode_line, statements.income_statement)),
        **{name: int(getattr(statements, name)) for name in STATEMENT_SUMS},
        suspected_closing_numbers=tuple(statements.suspected_closing_numbers),
    )


def _decode_line(line: chart_pb2.FinancialLine) -> FinancialLine:
    number = line.number or str(line.code)
    return FinancialLine(line.type, line.code, line.name, line.depth, int(line.amount), int(line.subtotal), number)
