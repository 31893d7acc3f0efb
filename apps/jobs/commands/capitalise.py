"""Defines `posting-engine job run capitalise`, which credits each account with the interest that it has earned."""

from datetime import date

import click

from apps.jobs.commands.options import JobOptions, job_options
from apps.jobs.runs.capitalisation import capitalise
from apps.jobs.runs.client import translate_job_errors
from operations.common.connection import Server
from operations.options.codes import code_option, resolve_codes
from operations.options.common import DATE, with_router


@click.command(name="capitalise")
@click.option("--day", type=DATE, required=True, help="The closed business day through which interest is credited.")
@click.option("--ledger", required=True, help="The accounts' ledger, by code or number.")
@code_option("The accounts' code", required=True)
@job_options
@with_router
def command(server: Server, day: str, ledger: str, code: str, chosen: JobOptions) -> None:
    """Credit accrued interest to each account.

    Credits all accounts of a --code with the interest earned through --day. Run `job run interest` first, which sets
    the terms and accrues the total.

    Each account gets the whole cents of everything it has earned since the terms began, minus what it has received
    since then. Fractions carry over to the next run, so the interest that an overdrawn account owes is rounded up and
    corrected later. An account that was overdrawn, or that received too much because a payment was backdated, is
    debited even beyond its balance limit, unless its debits are blocked. The credit itself earns interest from the day
    after --day, or from the first open day if that day is locked.

    Payment, day and month limits neither refuse nor count the interest. Without the role `force`, the job refuses to
    run if an account has such a limit.

    Accounts that could not be credited are listed, and get their interest in the next run. Interest due to a closed
    account stays in the accrued interest account, and is reported as a failure only the first time.
    """
    (account_code,) = resolve_codes(server, code)
    with translate_job_errors(server):
        capitalise(
            server, server.ledger(ledger).number, account_code, date.fromisoformat(day), chosen.to_run_options(server)
        )
