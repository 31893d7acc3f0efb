"""The queries behind the trial balance and the account browser."""

import asyncio
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, cast
from unicodedata import normalize

from apps.console.forms import build_link, parse_choice, parse_number
from apps.console.gaps import Gaps
from apps.console.live_chart import LiveChart
from apps.console.periods import Period, PeriodQuery
from apps.console.visitors import Visitor
from engine.core.roles import ALL_LEDGERS, Role
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_reads import is_statement_ledger
from operations.common.connection import Server
from operations.common.totals_report import LedgerReport, ReportGrouping, build_reports, read_totals, reporting_faults
from operations.common.values import NS_PER_S, format_timestamp
from postingengine import AsyncClient, Basis, BookSettings, FinancialStatements
from postingengine.common.totals import LEVEL_SEPARATOR, WILDCARD

REPORT_ACCOUNTS_MAX: Final = 20_000
"""The most accounts in a report with a line per account. Reports per code or level have no limit."""
REPORT_TIMEOUT_S: Final = 120.0
"""Time limit for a report, including the wait for its turn."""
REQUEST_TIMEOUT_S: Final = 15.0
"""Time limit for current totals, and for each request of a report with a line per account."""
_MONTH_NS: Final = 31 * 86_400 * NS_PER_S
CONCURRENT_REPORTS_MAX: Final = 2
"""Reports that are read at once, so that visitors cannot overload the cluster. Further reports wait."""


class ReportPage(NamedTuple):
    """A page that shows totals."""

    name: str
    """The page's path without the slash, and the name of its template."""
    grouping: ReportGrouping
    """The lines that the page shows unless the visitor asks for single accounts."""


TRIAL_BALANCE: Final = ReportPage("trial-balance", "code")
FINANCIAL_STATEMENTS: Final = ReportPage("financial-statements", "code")
ACCOUNT_BROWSER: Final = ReportPage("accounts", "level")


class ReportQuery(NamedTuple):
    """The parameters of a report, as a visitor's form sends them. An empty text selects the default."""

    start: str = ""
    """The first day of the period. `PeriodQuery` describes this field and the next two."""
    end: str = ""
    calendar: str = ""
    basis: str = ""
    ledger: str = ""
    by: str = ""
    prefix: str = ""
    """The start of the account names. Only the account browser uses it."""
    code: str = ""
    """The account code. Only the account browser uses it."""
    period: str = ""
    """A month, quarter or year, in place of `start` and `end`."""
    key: str = ""
    """A key of the accounts' metadata, whose values replace the lines that `by` selects."""
    children: str = ""
    """Any text if `code` stands for its child codes too, as on a line of the financial statements."""

    @classmethod
    def from_parameters(cls, page: ReportPage, parameters: Mapping[str, str]) -> ReportQuery:
        """Return the query of a URL, without validating it."""
        query = cls(*(parameters.get(name, "") for name in cls._fields))
        if page is FINANCIAL_STATEMENTS:
            query = query._replace(by="", key="")
        if page is not ACCOUNT_BROWSER:  # A trial balance of some accounts would not balance.
            return query._replace(prefix="", code="", children="")
        return query._replace(prefix=normalize("NFC", query.prefix).removesuffix(WILDCARD))

    def link(self, path: str, **changes: object) -> str:
        """Return the URL of `path` with this query and the given changes."""
        return build_link(path, self._asdict(), **changes)

    @property
    def dates(self) -> PeriodQuery:
        """The fields that select the period."""
        return PeriodQuery(self.start, self.end, self.calendar, self.period)

    @property
    def branches(self) -> list[tuple[str, str]]:
        """The complete levels of the prefix, each with the prefix that ends at that level."""
        levels = self.prefix.split(LEVEL_SEPARATOR)[:-1]
        return [(level, LEVEL_SEPARATOR.join([*levels[: index + 1], ""])) for index, level in enumerate(levels)]


class Report(NamedTuple):
    """The totals that a visitor may see, with the period that they cover."""

    ledgers: list[LedgerReport]
    grouping: ReportGrouping
    period: Period
    at_ns: int
    basis: str
    has_more_lines: bool
    """Whether the engine has cut off the levels, so that the lines do not add up to the totals."""
    statements: Sequence[FinancialStatements] = ()
    settings: BookSettings | None = None
    """The chart and the lock, or None if they could not be read."""

    @property
    def is_period_empty(self) -> bool:
        """Whether the period has no business day or has not begun."""
        return self.period.from_ns > self.at_ns

    @property
    def has_period_ended(self) -> bool:
        """Whether the report reaches the end of its period."""
        return self.at_ns + 1 == self.period.to_ns

    @property
    def year_start(self) -> str:
        """The first day of the year in which a period without a start begins, give or take a holiday or time zone."""
        return f"{format_timestamp(self.period.from_ns + _MONTH_NS)[:4]}-01-01"


class ReportReader:
    """Reads reports for visitors, a few at a time. Use it only on the event loop."""

    def __init__(self, chart: LiveChart) -> None:
        self._chart, self._turns = chart, asyncio.Semaphore(CONCURRENT_REPORTS_MAX)

    async def read(self, page: ReportPage, query: ReportQuery, visitor: Visitor, server: Server, gaps: Gaps) -> Report:
        """Read a report. Raises ValueError for an invalid query, and `EngineStopped` for any other failure."""
        grouping = cast(ReportGrouping, parse_choice(query.by, "grouping", (page.grouping, "account")))
        grouping = "metadata" if query.key else grouping
        basis = parse_choice(query.basis, "basis", ("booked", "value"))
        ledger = parse_number(query.ledger, "a ledger's number", (1 << 32) - 1) if query.ledger else 0
        # Other accounts are not read at all, because the error for too many accounts would reveal their number.
        owners_by_ledger = _select_accounts(visitor, grouping, ledger)
        has_statements = page is FINANCIAL_STATEMENTS
        period = await asyncio.to_thread(query.dates.resolve, server, basis, starts_with_year=has_statements)
        at_ns = period.to_ns - 1 if period.to_ns else None
        from_ns = min(period.from_ns, at_ns or period.from_ns)  # A weekend starts and ends at the same time.
        reports, has_more_lines = list[LedgerReport](), False
        reads_names = bool(query.prefix) or grouping in ("level", "metadata")
        statements, settings = list[FinancialStatements](), await self._chart.refresh(server, gaps, 0)
        codes = [self._chart.current.parse_code(query.code)] if query.code else []
        for code in codes if query.children else ():  # The list grows by each generation of children.
            codes += [child for child, entry in self._chart.current.entries.items() if entry.parent == code]
        is_slow = grouping != "account" and (reads_names or at_ns is not None or from_ns or basis == "value")
        try:
            with reporting_faults("or show one line per code or level"):
                async with (
                    asyncio.timeout(REPORT_TIMEOUT_S),
                    self._turns,
                    AsyncClient(server.address, credentials=server.identity, timeout_s=REQUEST_TIMEOUT_S) as client,
                ):
                    for ledger, owners in owners_by_ledger.items():
                        select = partial(
                            client.totals,
                            name=query.prefix and query.prefix + WILDCARD,
                            codes=codes,
                            ledger=ledger,
                            owners=owners,
                            at=at_ns,
                            from_time=max(from_ns, has_statements),  # The engine would replace 0 by the year's start.
                            basis=Basis[basis.upper()],
                            accounts_max=REPORT_ACCOUNTS_MAX,
                            metadata_key=query.key,
                            with_statements=has_statements,
                            timeout_s=REPORT_TIMEOUT_S if is_slow else None,
                        )
                        totals = await read_totals(select, grouping, REPORT_ACCOUNTS_MAX)
                        has_more_lines |= totals.has_more_levels
                        reports += await asyncio.to_thread(
                            build_reports, totals, grouping, self._chart.current, query.prefix
                        )
                        statements += totals.statements
                        at_ns = max(totals.at, from_ns)  # All ledgers are reported at one point in time.
        except TimeoutError:
            message = f"the report took more than {REPORT_TIMEOUT_S:g} s: narrow it, or use `posting-engine totals`"
            raise EngineStopped(ExitCode.UNREACHABLE, message) from None
        if has_statements:
            reports = [report for report in reports if not is_statement_ledger(report.summary.total.ledger.code)]
        return Report(reports, grouping, period, totals.at, basis, has_more_lines, statements, settings)


def _select_accounts(visitor: Visitor, grouping: ReportGrouping, requested: int) -> dict[int, list[str]]:
    """Return the ledgers to read, each with its visible owners. Raises `EngineStopped` if a report may show nothing.

    Ledger 0 stands for all ledgers, and an empty list for all accounts.
    """
    rights, selection = visitor.owner_rights, dict[int, list[str]]()
    if rights is not None:
        ledgers = {requested} if requested else rights.ledgers.union(*rights.owners.values())
        if ALL_LEDGERS in ledgers and len(ledgers) > 1:
            raise EngineStopped(ExitCode.USAGE, "your role covers different owners in each ledger: choose a ledger")
        for ledger in sorted(ledgers):
            if rights.covers_ledger(ledger):
                selection[ledger] = []
            elif owners := [owner for owner in rights.owners if rights.covers_owner(owner, ledger)]:
                selection[ledger] = owners
    if selection:
        return selection
    allowed = _find_allowed_ledgers(visitor, grouping, requested)
    return {ledger: [] for ledger in ([requested] if requested or allowed is None else sorted(allowed))}


def _find_allowed_ledgers(visitor: Visitor, grouping: ReportGrouping, requested: int) -> Collection[int] | None:
    """Return the ledgers that a report may show, or None for all. Raises `EngineStopped` if it may show nothing.

    The audit role is enough for sums per code, because the day report shows the same sums. Names need the read role.
    """
    roles = (Role.READ, Role.AUDIT) if grouping == "code" else (Role.READ,)
    allowed = visitor.ledgers(*roles)
    if allowed is not None and (not allowed or (requested and requested not in allowed)):
        scope = f" in ledger {requested}" if requested else ""
        message = f"this report needs the {' or '.join(roles)} role{scope}: ask an administrator to grant it"
        raise EngineStopped(ExitCode.REFUSED, message)
    return allowed
