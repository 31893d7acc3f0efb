"""Defines `posting-engine job run capitalise`, which credits each account with the interest that it has earned."""

from collections.abc import Mapping
from datetime import date
from typing import Final

import click

from apps.common.connection import Server
from apps.common.values import id_text
from apps.jobs.products import Begun, Done, Product
from apps.jobs.transfers import Ids, another_try, read_all
from apps.matching.lines import Refused
from cli.jobs.exemption import exempted
from cli.jobs.interest import CAPITALISE, accruals, accrued, closed_days, credits_of, job_of, noted, product_of
from cli.jobs.runner import Chosen, Fixed, one_sentence, paying, run_list, with_client
from cli.ledger.accounts import CODE_MAX
from cli.options import DateType, with_router
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AsyncClient
from postingengine.v1.outcomes import Outcome

CLOSED: Final = (Outcome.CREDIT_ACCOUNT_CLOSED, Outcome.DEBIT_ACCOUNT_CLOSED)


@click.command(name="capitalise")
@click.option(
    "--day", type=DateType(), required=True, help="The closed business day through which interest is credited."
)
@click.option("--ledger", required=True, help="The accounts' ledger, by code or number.")
@click.option("--code", type=click.IntRange(0, CODE_MAX), required=True, help="The accounts' code.")
@paying
@with_router
def command(server: Server, day: str, ledger: str, code: int, chosen: Chosen) -> None:
    """Credit accrued interest to each account.

    Credits all accounts of a --code with the interest earned through --day. Run `job run interest` first, which sets
    the terms and accrues the total.

    Each account gets the whole cents of everything it has ever earned, minus what it received before. Fractions carry
    over to the next run, so the interest that an overdrawn account owes is rounded up and corrected later. An account
    that was overdrawn, or that received too much because a payment was backdated, is debited even beyond its balance
    limit. The credit itself earns interest from the day after --day. Payment, day and month limits neither refuse nor
    count it.

    Accounts that could not be credited are listed, and get their interest in the next run. Interest due to a closed
    account stays in the accrued interest account, and is reported as a failure only the first time.
    """
    with one_sentence(server):
        until, number = date.fromisoformat(day), server.ledger(ledger).number
        days = closed_days(server, until)
        product = product_of(server, number, code)
        if not product.agreed:
            raise Refused("nothing was agreed about these accounts yet: `job run interest` comes first")
        if product.begun is not None and product.begun > until:
            raise Refused(f"interest was credited until {product.begun}, which already includes {until}")
        if product.begun != until and not product.is_done:
            message = f"crediting interest until {product.begun} was stopped half-way"
            raise Refused(f"{message}: run it to its end first, with --day {product.begun}")
        if len(
            accruals(
                server,
                product,
                [closed_day for closed_day in days if closed_day <= until],
                accrued(server, product, days),
            ).rows
        ):
            raise Refused(f"interest until {until} is not in the books yet: run `job run interest --day {until}` first")
        if product.begun != until:
            product = noted(server, product, Begun(until))
        _credit(server, product, until, chosen)


def _credit(server: Server, product: Product, until: date, chosen: Chosen) -> None:
    """Credit all accounts and record that the run finished.

    Refused accounts do not block this, because the next run credits them.
    """
    refused = list[int]()

    def told(place: int) -> Mapping[str, str]:
        refused.append(place)
        return {}

    postings = exempted(server, credits_of(server, product, until)._replace(told=told))
    try:
        run_list(server, job_of(product, CAPITALISE, until), postings, chosen, Fixed("what each account earned", ()))
    except EngineStopped as stopped:
        if not refused:  # Refusals are reported only after all rows were posted.
            raise
        _note_done(server, product, until)
        refused_accounts = postings.accounts[refused]
        if stopped.code != ExitCode.REFUSED or not with_client(
            server, lambda client: _were_closed(client, product, refused_accounts)
        ):
            raise
        accrued_id = id_text(product.accrued)
        click.echo(
            f"these were closed before: their interest stays in {accrued_id} until you post it elsewhere", err=True
        )
    else:
        _note_done(server, product, until)


async def _were_closed(client: AsyncClient, product: Product, accounts: Ids) -> bool:
    """Return whether an earlier run already found all of these accounts closed. Closing an account is permanent."""
    *earlier, current = (job_of(product, CAPITALISE, note.day) for note in product.notes if isinstance(note, Begun))
    attempt_ids = [[another_try(id.tobytes()) for id in current.ids(accounts)]]
    attempt_ids += ([id.tobytes() for id in job.ids(accounts)] for job in earlier[-1:])
    stored = [await read_all(client.transfers, ids) for ids in attempt_ids]
    return all(
        any(record and record.outcome in CLOSED for record in attempts) for attempts in zip(*stored, strict=True)
    )


def _note_done(server: Server, product: Product, until: date) -> None:
    if Done(until) not in product.notes:
        noted(server, product, Done(until))
