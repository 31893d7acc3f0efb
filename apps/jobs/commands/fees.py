"""Defines `posting-engine job run fees`, which charges accounts their monthly fees."""

from datetime import date

import click

from apps.jobs.commands.options import JobOptions, job_options, name_option
from apps.jobs.runs.fees import FeeTerms, charge_fees
from apps.jobs.statements.monthly_statement import month_option
from operations.common.connection import LedgerInfo, Server
from operations.common.values import parse_amount
from operations.options.codes import code_option, resolve_codes
from operations.options.common import ID, reporting_bad_value, with_router
from operations.options.texts import DESCRIPTION


@click.command(name="fees")
@month_option
@click.option("--ledger", required=True, help="The accounts' ledger, by code.")
@code_option("The accounts' code", multiple=True, required=True)
@click.option("--amount", help="The flat fee per account, such as 2.50.")
@click.option("--per-payment", help="The fee per transfer that an account paid in the month, such as 0.10.")
@click.option("--to", type=ID, required=True, help="The account that gets the fees.")
@click.option("--description", type=DESCRIPTION, help="The fees' description.  [default: fees of the month]")
@name_option
@job_options
@with_router
def command(
    server: Server,
    month: date,
    ledger: str,
    codes: tuple[str, ...],
    amount: str | None,
    per_payment: str | None,
    to: bytes,
    description: str | None,
    name: str,
    chosen: JobOptions,
) -> None:
    """Charge accounts their fees for a month.

    Charges each account of the ledger and codes that existed at the end of the month and is not closed. The terms are
    fixed at the first start. The fees are dated in the month's last business day, or in the first open day if the month
    is locked.

    Accounts that cannot pay are listed. Running the same command again charges them once they can pay, and charges no
    account twice.

    Payment, day and month limits neither refuse nor count a fee. Without the role `force`, the job refuses to run if an
    account has such a limit.
    """
    if not (amount or per_payment):
        raise click.UsageError("The fee is missing: pass --amount, --per-payment, or both.")
    ledger_info = server.ledger(ledger)
    terms = FeeTerms(
        to,
        tuple(sorted(resolve_codes(server, *codes))),
        _parse_price(amount, "--amount", ledger_info),
        _parse_price(per_payment, "--per-payment", ledger_info),
    )
    charge_fees(server, ledger_info, month, terms, chosen.to_run_options(server), name=name, description=description)


def _parse_price(text: str | None, option: str, ledger: LedgerInfo) -> int:
    with reporting_bad_value(option):
        return 0 if text is None else parse_amount(text, ledger.scale)
