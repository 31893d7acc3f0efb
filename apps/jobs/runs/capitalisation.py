"""Credits each account with the interest that it has earned."""

from collections.abc import Mapping
from datetime import date
from typing import Final

from apps.jobs.products import CapitalisationFinished, CapitalisationStarted, InterestProduct
from apps.jobs.runs.client import with_client
from apps.jobs.runs.exemption import apply_limit_exemption
from apps.jobs.runs.interest import (
    CAPITALISE,
    append_note,
    build_accruals,
    build_interest_credits,
    build_product_job,
    load_accruals,
    load_closed_days,
    load_product,
)
from apps.jobs.runs.runner import JobInput, RunOptions, run_postings
from apps.jobs.runs.value_dates import move_to_open_period
from apps.jobs.transfers import IdArray, derive_retry_id, read_all
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.output import print_note
from operations.common.values import id_text
from operations.files.errors import MatchingError
from postingengine import AsyncClient
from postingengine.v1.outcomes import Outcome

ACCOUNT_CLOSED_OUTCOMES: Final = (Outcome.CREDIT_ACCOUNT_CLOSED, Outcome.DEBIT_ACCOUNT_CLOSED)


def capitalise(server: Server, ledger: int, code: int, last_day: date, options: RunOptions) -> None:
    """Credit the accounts of a code with their interest through `last_day`.

    Raises `MatchingError` if that interest is not accrued yet, or if another capitalisation is later or unfinished.
    """
    days = load_closed_days(server, last_day)
    product = load_product(server, ledger, code)
    if not product.terms_notes:
        raise MatchingError("these accounts have no interest terms yet: run `job run interest` first")
    if product.last_capitalisation_day is not None and product.last_capitalisation_day > last_day:
        raise MatchingError(
            f"interest was credited until {product.last_capitalisation_day}, which already includes {last_day}"
            ": choose a later day"
        )
    if product.last_capitalisation_day != last_day and not product.is_capitalisation_finished:
        message = f"crediting interest until {product.last_capitalisation_day} was interrupted"
        raise MatchingError(f"{message}: finish that run first, with --day {product.last_capitalisation_day}")
    accruals = load_accruals(server, product, days)
    if len(build_accruals(server, product, [day for day in days if day <= last_day], accruals).rows):
        raise MatchingError(
            f"interest until {last_day} has not been accrued yet: run `job run interest --day {last_day}` first"
        )
    if product.last_capitalisation_day != last_day:
        product = append_note(server, product, CapitalisationStarted(last_day))
    _credit_accounts(server, product, last_day, options)


def _credit_accounts(server: Server, product: InterestProduct, last_day: date, options: RunOptions) -> None:
    """Credit each account with its interest through `last_day`, and record that this capitalisation finished.

    It counts as finished even if some credits are refused, because the next run credits those accounts.
    """
    refused_indexes = list[int]()

    def record_refusal(index: int) -> Mapping[str, str]:
        refused_indexes.append(index)
        return {}

    interest_credits = build_interest_credits(server, product, last_day)._replace(describe_row=record_refusal)
    postings = apply_limit_exemption(server, move_to_open_period(server, interest_credits))
    job = build_product_job(product, CAPITALISE, last_day)
    try:
        run_postings(server, job, postings, options, JobInput("what each account earned", ()))
    except EngineStopped as error:
        if not refused_indexes:  # Refusals are reported only after all rows were posted.
            raise
        _mark_finished(server, product, last_day)
        refused_accounts = postings.accounts[refused_indexes]
        if error.code != ExitCode.REFUSED or not with_client(
            server, lambda client: _were_closed(client, product, refused_accounts)
        ):
            raise
        accrued_id = id_text(product.accrued)
        print_note(f"these accounts are closed: their interest stays in {accrued_id} until you post it elsewhere")
    else:
        _mark_finished(server, product, last_day)


async def _were_closed(client: AsyncClient, product: InterestProduct, accounts: IdArray) -> bool:
    """Return whether an earlier attempt to credit interest already found all of these accounts closed.

    Closing an account is permanent.
    """
    *earlier_jobs, current_job = (
        build_product_job(product, CAPITALISE, note.day)
        for note in product.notes
        if isinstance(note, CapitalisationStarted)
    )
    attempt_ids = [[derive_retry_id(id.tobytes()) for id in current_job.derive_transfer_ids(accounts)]]
    attempt_ids += ([id.tobytes() for id in job.derive_transfer_ids(accounts)] for job in earlier_jobs[-1:])
    stored_transfers = [await read_all(client.transfers, ids) for ids in attempt_ids]
    return all(
        any(record and record.outcome in ACCOUNT_CLOSED_OUTCOMES for record in attempts)
        for attempts in zip(*stored_transfers, strict=True)
    )


def _mark_finished(server: Server, product: InterestProduct, last_day: date) -> None:
    if CapitalisationFinished(last_day) not in product.notes:
        append_note(server, product, CapitalisationFinished(last_day))
