"""The operation that adds up the balances of many accounts."""

import asyncio
from typing import Final

from msgspec.structs import asdict

from apps.gateway import inputs, outputs
from apps.gateway.dates import RequestDates
from apps.gateway.operations import Call, build_operation
from apps.gateway.problems import request_error
from apps.gateway.resources.books import read_chart, resolve_numbers
from operations.common.chart import ChartOfAccounts
from postingengine import Basis, FinancialLine, FinancialStatements, Total
from postingengine.common.spelling import format_amount, format_time

TIMEOUT_S: Final = 120.0
CONCURRENT_TOTALS_MAX: Final = 4
"""Totals that one gateway computes at once, so that reports leave the engine time for payments."""

_STATEMENT_SUMS: Final = outputs.FinancialStatements.__struct_fields__[3:-1]
_turns: Final = asyncio.Semaphore(CONCURRENT_TOTALS_MAX)


async def get_totals(call: Call, query: inputs.TotalsQuery) -> outputs.Totals:
    """Add up account balances at one point in time.

    Each transfer counts on both sides or on neither, even while payments run. The engine adds up any number of
    accounts. A past time takes longer the more transfers were booked after it.

    For the trial balance, the balance sheet and the income statement of a month, send
    `period=2026-11&by=code&with_statements=true`. Statements without a start cover the year in which they end.
    """
    has_days = bool(query.through or query.period or query.with_statements)
    dates = await RequestDates.load(
        call.session, query.calendar, query.from_time, query.at, basis=query.basis, has_days=has_days
    )
    from_ns, at_ns = dates.parse_period(query.from_time, query.at, query.through, query.period)
    if query.with_statements and not from_ns:
        from_ns = 1 if query.from_time else dates.resolve_year_start(at_ns)  # The engine would replace 0.
    codes = [*query.code, *(await resolve_numbers(call, query.code_number)).values()]
    ledger = 0 if query.ledger is None else (await call.session.ledger_by_code(query.ledger)).ledger
    is_slow = at_ns is not None or from_ns or query.basis == "value" or query.name or query.owner or query.metadata_key
    if _turns.locked():
        message = f"{CONCURRENT_TOTALS_MAX} totals are already being computed, which is the limit: retry later"
        raise request_error(429, "OVERLOADED", message)
    try:
        async with _turns, asyncio.timeout(TIMEOUT_S):
            totals = await call.session.client.totals(
                name=query.name,
                codes=codes,
                ledger=ledger,
                owners=query.owner,
                at=at_ns,
                from_time=from_ns,
                basis=Basis[query.basis.upper()],
                by=query.by,
                with_statements=query.with_statements,
                metadata_key=query.metadata_key,
                timeout_s=TIMEOUT_S if is_slow else None,
            )
    except TimeoutError:
        message = f"the totals took more than {TIMEOUT_S:g} s: select fewer accounts"
        raise request_error(504, "DEADLINE_EXCEEDED", message) from None
    ledgers = [_render_total(total) for total in totals.ledgers.values()]
    chart = await read_chart(call) if query.by == "code" else ChartOfAccounts()
    lines = [
        outputs.CodeTotal(
            **asdict(_render_total(line.total)),
            code=line.code,
            name=chart.entries[line.code].name if line.code in chart.entries else None,
            number=chart.format_code(line.code),
        )
        for line in totals.codes
    ]
    values = [
        outputs.MetadataTotal(**asdict(_render_total(line.total)), code=line.code, value=line.name)
        for line in totals.metadata_values
    ]
    return outputs.Totals(
        format_time(totals.at),
        ledgers,
        lines if query.by == "code" else None,
        dates.render(),
        totals.is_unordered,
        list(map(_render_statements, totals.statements)) if query.with_statements else None,
        values if query.metadata_key else None,
    )


def _render_statements(statements: FinancialStatements) -> outputs.FinancialStatements:
    scale = statements.ledger.scale

    def render_line(line: FinancialLine) -> outputs.FinancialLine:
        amounts = format_amount(line.amount, scale), format_amount(line.subtotal, scale)
        return outputs.FinancialLine(line.type, line.code, line.name, line.depth, *amounts, line.number)

    return outputs.FinancialStatements(
        statements.ledger.code,
        list(map(render_line, statements.balance_sheet)),
        list(map(render_line, statements.income_statement)),
        **{name: format_amount(getattr(statements, name), scale) for name in _STATEMENT_SUMS},
        suspected_closing_numbers=list(statements.suspected_closing_numbers),
    )


def _render_total(total: Total) -> outputs.LedgerTotal:
    amounts = (total.debit_balance, total.credit_balance, total.balance, total.opening, total.debits, total.credits)
    return outputs.LedgerTotal(
        total.ledger.code, total.accounts, *(format_amount(amount, total.ledger.scale) for amount in amounts)
    )


OPERATIONS: Final = (build_operation("GET", "/v1/totals", get_totals),)
