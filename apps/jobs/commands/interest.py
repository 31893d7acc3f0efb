"""Defines `posting-engine job run interest`, which accrues each day's interest of all accounts as a single transfer."""

from contextlib import suppress
from datetime import date
from decimal import Decimal, InvalidOperation
from typing import Final

import click

from apps.jobs.commands.options import PAY_DAY, JobOptions, job_options
from apps.jobs.commands.output import RunTotals, join_non_empty
from apps.jobs.day_counts import CONVENTION_NAMES, CONVENTIONS
from apps.jobs.interest import (
    PERCENT_DECIMALS,
    PERCENT_MAX,
)
from apps.jobs.products import (
    BASIS_DEFAULT,
    InterestProduct,
    TermsRequest,
)
from apps.jobs.runs.client import translate_job_errors
from apps.jobs.runs.interest import INTEREST, build_product_job, prepare_accruals
from apps.jobs.runs.runner import run_postings
from operations.common.connection import Server
from operations.common.output import print_line
from operations.options.codes import code_option, resolve_codes
from operations.options.common import DATE, ID, ParsedParamType, with_router


def _parse_percent(text: str) -> Decimal:
    with suppress(InvalidOperation):
        percent = Decimal(text)
        if 0 <= percent <= PERCENT_MAX and percent == round(percent, PERCENT_DECIMALS):
            return percent
    advice = f"write 0 to {PERCENT_MAX}, with at most {PERCENT_DECIMALS} decimals, as in 2.5"
    raise ValueError(f"{text!r} is not an interest rate: {advice}")


PERCENT: Final = ParsedParamType("percent", _parse_percent)


@click.command(name="interest")
@click.option("--day", type=DATE, required=True, help="The closed business day through which interest is accrued.")
@click.option("--ledger", required=True, help="The accounts' ledger, by code or number.")
@code_option("The accounts' code", required=True)
@click.option("--percent", type=PERCENT, help="The annual rate in percent. Required on the first run.")
@click.option(
    "--basis",
    type=click.Choice(list(CONVENTIONS)),
    help=f"The day count convention.  [default: {BASIS_DEFAULT}, {CONVENTION_NAMES[BASIS_DEFAULT]}]",
)
@click.option(
    "--from", "expense", type=ID, help="The expense account, such as name:interest-expense. Required on the first run."
)
@click.option(
    "--to", "accrued_", type=ID, help="The account that holds interest until it is credited. Required on the first run."
)
@click.option("--since", type=PAY_DAY, help="The first day that earns interest, if before the first --day.")
@click.option(
    "--change",
    is_flag=True,
    help="Allow --percent or --basis to differ from the stored terms. The new terms apply to all these accounts "
    "from --day on.",
)
@job_options
@with_router
def command(
    server: Server,
    day: str,
    ledger: str,
    code: str,
    percent: Decimal | None,
    basis: str | None,
    expense: bytes | None,
    accrued_: bytes | None,
    since: date | None,
    change: bool,
    chosen: JobOptions,
) -> None:
    """Accrue the interest that accounts have earned.

    Posts the interest that all accounts of a --code earned through --day and that is not accrued yet. `job run
    capitalise` later credits each account with its share.

    An account earns interest for each day on its end-of-day balance by value date, and owes interest at the same rate
    on a negative balance. A non-business day belongs to the next business day, so money that arrives on a holiday earns
    from that business day on. Only the sum over all accounts is rounded. A backdated transfer corrects the next
    accrual. The rate is stored in the ledger, and a different rate is refused without --change.

    The interest of a locked day is dated in the first open day.
    """
    if chosen.rate:
        raise click.UsageError(
            "--rate is not the interest rate: use --percent. --rate limits transfers per second, and this job posts "
            "one per day."
        )
    (account_code,) = resolve_codes(server, code)
    with translate_job_errors(server):
        last_day = date.fromisoformat(day)
        request = TermsRequest(percent, basis, expense, accrued_, since, change)
        product, postings = prepare_accruals(server, server.ledger(ledger).number, account_code, last_day, request)
        if not len(postings.rows) and not chosen.as_json:
            print_line(f"interest until {last_day} is in the books: nothing more was earned")
            return
        options = chosen.to_run_options(server, lambda totals: _describe_accruals(totals, product, last_day))
        run_postings(server, build_product_job(product, INTEREST, last_day), postings, options)


def _describe_accruals(summary: RunTotals, product: InterestProduct, until: date) -> str:
    """Describe the accrued interest and its terms for the user. Each transfer covers one day for all accounts."""
    terms = next(note for note in reversed(product.terms_notes) if note.since <= until)
    return join_non_empty(
        f"{terms.percent} % {CONVENTION_NAMES[terms.basis]}",
        summary.credited and f"{summary.credited} earned by all accounts together",
        summary.debited and f"{summary.debited} owed by them, or corrected",
        f"{summary.transfers} {'day' if summary.transfers == 1 else 'days'} booked",
        summary.paid_before and f"{summary.paid_before} in the books already",
    )
