"""The operation that adds up the balances of many accounts."""

import asyncio
from typing import Final

from msgspec.structs import asdict

from apps.gateway import inputs, outputs
from apps.gateway.dates import RequestDates
from apps.gateway.operations import Call, Operation
from apps.gateway.problems import request_error
from apps.gateway.values import format_amount, format_time
from postingengine import Basis, Total

SINGLE_ACCOUNTS_MAX: Final = 20_000
"""The most accounts that the gateway reads singly, if the engine is too old to add them up itself."""
TIMEOUT_S: Final = 120.0
CONCURRENT_TOTALS_MAX: Final = 4
"""Totals that one gateway computes at once, so that reports leave the engine time for payments."""

_turns: Final = asyncio.Semaphore(CONCURRENT_TOTALS_MAX)


async def get_totals(call: Call, query: inputs.TotalsQuery) -> outputs.Totals:
    """Add up account balances at one point in time.

    Each transfer counts on both sides or on neither, even while payments run. The engine adds up any number of
    accounts. A past time takes longer the more transfers were booked after it.
    """
    dates = await RequestDates.load(call.session, query.calendar, query.basis)
    from_ns, at_ns = dates.parse_period(query.from_time, query.at, query.through, query.period)
    ledger = 0 if query.ledger is None else (await call.session.ledger_by_code(query.ledger)).ledger
    is_slow = at_ns is not None or from_ns or query.basis == "value" or query.name or query.owner
    if _turns.locked():
        raise request_error(
            429,
            "OVERLOADED",
            f"{CONCURRENT_TOTALS_MAX} totals are already being computed, which is the limit: retry later",
        )
    try:
        async with _turns, asyncio.timeout(TIMEOUT_S):
            totals = await call.session.client.totals(
                name=query.name,
                codes=query.code,
                ledger=ledger,
                owners=query.owner,
                at=at_ns,
                from_time=from_ns,
                basis=Basis[query.basis.upper()],
                by=query.by,
                accounts_max=SINGLE_ACCOUNTS_MAX,
                timeout_s=TIMEOUT_S if is_slow else None,
            )
    except TimeoutError:
        message = f"the totals took more than {TIMEOUT_S:g} s: select fewer accounts"
        raise request_error(504, "DEADLINE_EXCEEDED", message) from None
    ledgers = [_render_total(total) for total in totals.ledgers.values()]
    codes = [outputs.CodeTotal(**asdict(_render_total(line.total)), code=line.code) for line in totals.codes]
    lines = codes if query.by == "code" else None
    return outputs.Totals(format_time(totals.at), ledgers, lines, dates.render(), totals.is_unordered)


def _render_total(total: Total) -> outputs.LedgerTotal:
    amounts = (total.debit_balance, total.credit_balance, total.balance, total.opening, total.debits, total.credits)
    return outputs.LedgerTotal(
        total.ledger.code, total.accounts, *(format_amount(amount, total.ledger.scale) for amount in amounts)
    )


OPERATIONS: Final = (Operation("GET", "/v1/totals", get_totals, inputs.TotalsQuery, outputs.Totals),)
