"""`posting-engine job run capitalise`: credits each account with the interest that it earned."""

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
@click.option("--day", type=DateType(), required=True, help="The closed business day until whose end they earned.")
@click.option("--ledger", required=True, help="The accounts' ledger, by code or number.")
@click.option("--code", type=click.IntRange(0, CODE_MAX), required=True, help="The accounts' code.")
@paying
@with_router
def command(server: Server, day: str, ledger: str, code: int, chosen: Chosen) -> None:
    """Credit all accounts of a --code with the interest that they earned until the end of --day, as agreed by `job run
    interest`.

    Each gets the whole cents of all that it ever earned, less what it got before; fractions stay for the next time. So
    what an overdrawn account owes is rounded up to the cent, and what was too much counts the next time. Who got too
    much, as a payment was dated back, or was overdrawn, is debited, also beyond a limit. From the day after --day on,
    it earns interest itself. Payment, day and month limits neither refuse nor count it. `job run
    interest` comes first.

    Whom it could not serve is listed, and gets it the next time. What is due to a closed account stays in the account
    that owes it, and is no failure from the second time on.
    """
    with one_sentence(server):
        until, number = date.fromisoformat(day), server.ledger(ledger).number
        days = closed_days(server, until)
        product = product_of(server, number, code)
        if not product.agreed:
            raise Refused("nothing was agreed about these accounts yet: `job run interest` comes first")
        if product.begun is not None and product.begun > until:
            raise Refused(f"interest was credited until {product.begun}, which has all of {until}")
        if product.begun != until and not product.is_done:
            words = f"crediting interest until {product.begun} was stopped half-way"
            raise Refused(f"{words}: run it to its end first, with --day {product.begun}")
        if len(accruals(server, product, [one for one in days if one <= until], accrued(server, product, days)).rows):
            raise Refused(f"interest until {until} is not in the books yet: run `job run interest --day {until}` first")
        if product.begun != until:
            product = noted(server, product, Begun(until))
        _credit(server, product, until, chosen)


def _credit(server: Server, product: Product, until: date, chosen: Chosen) -> None:
    """Credit everybody, and note that all were asked, also those who were refused: they get it the next time."""
    refused = list[int]()

    def told(place: int) -> Mapping[str, str]:
        refused.append(place)
        return {}

    wanted = exempted(server, credits_of(server, product, until)._replace(told=told))
    try:
        run_list(server, job_of(product, CAPITALISE, until), wanted, chosen, Fixed("what each account earned", ()))
    except EngineStopped as stopped:
        if not refused:  # some are told of once all were asked
            raise
        _note_done(server, product, until)
        left = wanted.accounts[refused]
        if stopped.code != ExitCode.REFUSED or not with_client(server, lambda one: _were_closed(one, product, left)):
            raise
        owing = id_text(product.accrued)
        click.echo(f"these were closed before: their interest stays in {owing} until you post it elsewhere", err=True)
    else:
        _note_done(server, product, until)


async def _were_closed(client: AsyncClient, product: Product, accounts: Ids) -> bool:
    """Whether a run before this one found all of these accounts closed, which is for ever."""
    *earlier, now = (job_of(product, CAPITALISE, one.day) for one in product.notes if isinstance(one, Begun))
    tries = [[another_try(id.tobytes()) for id in now.ids(accounts)]]
    tries += ([id.tobytes() for id in job.ids(accounts)] for job in earlier[-1:])
    stored = [await read_all(client.transfers, ids) for ids in tries]
    return all(any(one and one.outcome in CLOSED for one in same) for same in zip(*stored, strict=True))


def _note_done(server: Server, product: Product, until: date) -> None:
    if Done(until) not in product.notes:
        noted(server, product, Done(until))
