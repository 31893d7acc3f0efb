"""Code shared by all job commands: posts a list of transfers at a limited rate, shows progress, and reports refused
payments.
"""

import asyncio
import csv
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, date, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import click

from apps.common.account_names import UNKNOWN_ACCOUNT_PATTERN, build_rename_hint
from apps.common.conflicts import CONFLICT_NAME_PREFIX, format_conflict_warning
from apps.common.connection import Server
from apps.common.output import json_option, print_json, print_line, print_table, report_progress
from apps.common.values import format_amount, id_text
from apps.jobs.bulk_poster import JobPace, JobResults, PaymentState, TextsByReference, post_rows
from apps.jobs.input_fingerprint import compute_fingerprint, explain_unusual_day, has_started, is_only_run, record_input
from apps.jobs.transfers import IdArray, Job
from apps.matching.lines import MatchingError
from apps.statements.spreadsheet import escape_cell
from cli.options import Command
from engine.core.formats.records import AMOUNT, CREDIT, ID, Words
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import AsyncClient, Fault, InvalidRequest, NotAllowed
from postingengine.texts import fault_in
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

T = TypeVar("T")

UNSERVED_SHOWN_MAX: Final = 20
"""Maximum number of refused payments that are printed in a table."""
NAME_BYTES_MAX: Final = 64
REPORTED_STATES: Final = (
    PaymentState.PAID,
    PaymentState.PAID_BEFORE,
    PaymentState.PAID_OTHERWISE,
    PaymentState.UNSERVED,
)
UNSERVED_COLUMNS: Final = ("account", "amount", "reference", "description", "transfer", "reason")


class JobOptions(NamedTuple):
    """The command-line options that all posting jobs share. The field names are the click parameter names."""

    rate: float
    unserved: Path | None
    as_json: bool


class JobPostings(NamedTuple):
    """The transfers that a job posts, with the information needed to report on them."""

    rows: Words
    """The job's `n` transfers, each encoded as a row of sixteen 64-bit words by `build_transfer_rows`.

    Shape (n, 16).
    """
    accounts: IdArray
    """The id of the customer account that each transfer concerns."""
    describe_row: Callable[[int], Mapping[str, str]] = lambda _: {}
    """A function that takes a refused transfer's index and returns additional or replacement column values for the
    report of refused payments.
    """
    texts: TextsByReference | None = None
    format_amount: Callable[[str], str] = str
    """Formats an amount for the CSV file of refused payments that `--unserved` writes."""


class JobInput(NamedTuple):
    """A description of a batch job's input, which is stored when the job first starts.

    A rerun of the job with a different input is refused.
    """

    summary: str
    """A short description of the input, for the user."""
    parts: Sequence[bytes]
    """The job's input as byte strings.

    They are hashed into a fingerprint, so that a rerun can detect a changed input.
    """
    jobs: Sequence[Job] = ()
    """The jobs for which this input's fingerprint is stored. If empty, it is stored only for the job being run."""


def job_options(command: Command) -> Command:
    """Add the shared job options to a command, and pass them to it as the `chosen` argument."""

    @functools.wraps(command)
    def asked(*args: Any, **arguments: Any) -> Any:
        shared_options = JobOptions(*(arguments.pop(name) for name in JobOptions._fields))
        return command(*args, chosen=shared_options, **arguments)

    csv_path_type = click.Path(dir_okay=False, writable=True, path_type=Path)
    for option in (
        json_option,
        click.option("--unserved", type=csv_path_type, help="Write the refused payments to this CSV file."),
        click.option(
            "--rate", type=click.FloatRange(0), default=0.0, help="Most transfers per second.  [default: no limit]"
        ),
    ):
        asked = option(asked)
    return asked  # type: ignore[return-value]


def validate_job_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Validate that a --name value is short enough and can be stored as text."""
    if fault := fault_in(value, "it", NAME_BYTES_MAX):
        raise click.BadParameter(fault, ctx=ctx, param=param)
    return value


name_option = click.option(
    "--name", default="", callback=validate_job_name, help="Distinguishes this job from others of the same day."
)


class RunTotals(NamedTuple):
    """The totals that one run of a batch job posted, with amounts formatted as text such as "12.50 EUR"."""

    transfers: int
    credited: str
    """The total credited to the customer accounts, or empty if it is zero."""
    debited: str
    """The total debited from the customer accounts, or empty if it is zero."""
    paid_before: int
    """The number of transfers that were already posted before this run."""

    def __str__(self) -> str:
        """Format the totals as one line for the user."""
        return join_non_empty(
            f"{self.transfers} paid",
            self.credited and f"{self.credited} credited",
            self.debited and f"{self.debited} debited",
            self.paid_before and f"{self.paid_before} paid before",
        )


def join_non_empty(*parts: str | int) -> str:
    """Join the non-empty, non-zero parts with commas."""
    return ", ".join(str(part) for part in parts if part)


def explain_unusual_job_day(server: Server, job: Job) -> str:
    """Return why a job's date needs the user's confirmation, because it is closed or far from today.

    Returns an empty string for an ordinary date.
    """
    days = server.call(server.admin.ReadDays, ReadDaysRequest()).days
    last_closed_day = max((date.fromisoformat(closed_day.date) for closed_day in days.closed), default=date.min)
    return explain_unusual_day(job.day, last_closed_day, datetime.now(UTC).date())


def require_day(server: Server, job: Job) -> None:
    """Raise `EngineStopped` if a new job's day is closed or far from today. Warn if the day is past but still open.

    A job that was started before may always continue.
    """
    problem, today = explain_unusual_job_day(server, job), datetime.now(UTC).date()
    if (not problem and job.day >= today) or with_client(server, lambda client: has_started(client, job)):
        return
    if problem:
        message = f"{problem}, and nothing was posted: correct --day"
        raise EngineStopped(ExitCode.REFUSED, f"{message}, or add --late if the payments are to have that date")
    click.echo(f"{job.day} is past, and not closed: the payments will have that date", err=True)


def run_postings(
    server: Server,
    job: Job,
    postings: JobPostings,
    chosen: JobOptions,
    job_input: JobInput | None = None,
    summary: Callable[[RunTotals], str] = str,
) -> None:
    """Post a job's transfers and report the results. Raise `EngineStopped` if some were refused.

    `job_input` is None if the transfers are computed only from closed business days. `summary` formats the posted
    totals for the user.
    """

    async def run(client: AsyncClient) -> JobResults:
        jobs = (job_input.jobs or (job,)) if job_input else ()
        are_first_starts = [
            await record_input(client, recorded_job, job_input.summary, compute_fingerprint(job_input.parts))
            for recorded_job in jobs
            if job_input
        ]
        with report_progress(job.kind, len(postings.rows)) as advance:
            results = await post_rows(
                client, postings.rows, JobPace(transfers_per_s=chosen.rate), advance, postings.texts
            )
        is_sole_run = (
            are_first_starts
            and all(are_first_starts)
            and results.count(PaymentState.PAID_BEFORE)
            and await is_only_run(client, jobs)
        )
        return results.as_sole_run() if is_sole_run else results

    results = with_client(server, run)
    scale, currency = server.scale(job.ledger), server.code(job.ledger)
    unserved_payments = [
        _describe_unserved(postings, results, index, reason, scale) for index, reason in results.list_unserved()
    ]
    if chosen.unserved is not None:
        write_unserved(
            chosen.unserved,
            [payment | {"amount": postings.format_amount(payment["amount"])} for payment in unserved_payments],
        )
    counts = {state.name.lower(): results.count(state) for state in REPORTED_STATES}
    credit_total, debit_total = (format_amount(units, scale) for units in _sum_posted(postings, results))
    if chosen.as_json:
        header = {"job": job.kind, "day": str(job.day), "name": job.name, "ledger": currency}
        print_json(header | counts | {"credited": credit_total, "debited": debit_total, "items": unserved_payments})
    else:
        in_, out_text = (f"{amount} {currency}" if amount.strip("0.") else "" for amount in (credit_total, debit_total))
        totals = RunTotals(counts["paid"], in_, out_text, counts["paid_before"])
        for payment in unserved_payments[:UNSERVED_SHOWN_MAX]:
            payment["reason"] += (
                build_rename_hint(payment["account"], server.find_accounts_by_name)
                if UNKNOWN_ACCOUNT_PATTERN.search(payment["reason"])
                else ""
            )
        _print_results(job, summary(totals), counts, unserved_payments)
    if unserved_payments:
        raise build_unserved_error(job.kind, unserved_payments, len(postings.rows))


def build_unserved_error(job_kind: str, unserved: list[dict[str, str]], payment_count: int) -> EngineStopped:
    """Build the error for a job that left payments unpaid.

    It includes a warning if a payment's transfer id was already used for a different transfer.
    """
    message = (
        f"{len(unserved)} of {payment_count} could not be served: "
        "fix the reasons, and run the same command again to pay the rest"
    )
    if job_kind == "payroll":
        message += "; correct wrong lines in the file that --unserved writes"
    if conflicts := [payment["transfer"] for payment in unserved if payment["reason"].startswith(CONFLICT_NAME_PREFIX)]:
        message += f"; the id {conflicts[0]} was already used, and {format_conflict_warning(conflicts[0])}"
        if len(conflicts) > 1:
            message += f"; do the same for all {len(conflicts)} payments with an ID_REUSED reason"
    return EngineStopped(ExitCode.REFUSED, message)


_LOOP_META_KEY: Final = f"{__name__}.loop"


def with_client(
    server: Server, operation: "Callable[[AsyncClient], Any]", client_type: type[AsyncClient] = AsyncClient
) -> Any:
    """Run an async function with a client for the server's cluster, and return its result.

    Failures raise `EngineStopped`.
    """

    async def run() -> Any:
        async with client_type(server.address, credentials=server.identity, timeout_s=server.deadline_s) as client:
            return await operation(client)

    # Use one event loop per command, because gRPC prints a traceback if a new loop finds leftovers of an earlier one.
    context = click.get_current_context().find_root()
    if _LOOP_META_KEY not in context.meta:
        context.meta[_LOOP_META_KEY] = context.with_resource(asyncio.Runner())
    with translate_job_errors(server):
        return context.meta[_LOOP_META_KEY].run(run())


@contextmanager
def translate_job_errors(server: Server) -> Iterator[None]:
    """Convert job and client errors to `EngineStopped` with a one-sentence message."""
    try:
        yield
    except MatchingError as error:
        raise EngineStopped(ExitCode.REFUSED, str(error)) from error
    except (InvalidRequest, NotAllowed) as fault:
        raise EngineStopped(ExitCode.REFUSED, f"{server.address} refused: {fault}") from fault
    except Fault as fault:
        message = f"{server.address} did not answer all requests: {fault.told.message}"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{message}; run the same command again to continue") from fault


def write_unserved(path: Path, unserved: list[dict[str, str]]) -> None:
    """Write the refused payments as CSV. The file is written even if there are none, so that an older file is not
    mistaken for this run's.
    """
    try:
        with path.open("w", encoding="utf-8-sig", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(UNSERVED_COLUMNS)
            rows.writerows([escape_cell(payment[title]) for title in UNSERVED_COLUMNS] for payment in unserved)
    except OSError as error:
        raise EngineStopped(ExitCode.USAGE, f"{path} cannot be written: {error.strerror}") from error


def _describe_unserved(
    postings: JobPostings, results: JobResults, index: int, reason: str, scale: int
) -> dict[str, str]:
    low, high = results.rows[index, AMOUNT : AMOUNT + 2].tolist()
    return {
        "account": id_text(postings.accounts[index].tobytes()),
        "amount": format_amount(low | high << 64, scale),
        "reference": "",
        "description": "",
        **postings.describe_row(index),
        "transfer": id_text(results.rows[index, ID : ID + 2].tobytes()),
        "reason": reason,
    }


def _sum_posted(postings: JobPostings, results: JobResults) -> tuple[int, int]:
    """Return the totals that this run credited to and debited from the customer accounts, in minor units."""
    is_paid_now = results.states == PaymentState.PAID
    rows, accounts = results.rows[is_paid_now], postings.accounts[is_paid_now]
    is_credit = (rows[:, CREDIT : CREDIT + 2] == accounts).all(axis=1)
    credit_total, debit_total = (
        sum(low | high << 64 for low, high in rows[selection, AMOUNT : AMOUNT + 2].tolist())
        for selection in (is_credit, ~is_credit)
    )
    return credit_total, debit_total


def _print_results(job: Job, booked: str, counts: Mapping[str, int], unserved: list[dict[str, str]]) -> None:
    otherwise = counts["paid_otherwise"] and f"{counts['paid_otherwise']} paid otherwise"
    print_line(f"{job}: {join_non_empty(booked, otherwise, f'{len(unserved)} unserved' if unserved else '')}")
    if unserved:
        columns = ("account", "amount", "reason")
        print_table(
            columns,
            ([payment[name] for name in columns] for payment in unserved[:UNSERVED_SHOWN_MAX]),
            numbers=("amount",),
        )
    if len(unserved) > UNSERVED_SHOWN_MAX:
        print_line(f"and {len(unserved) - UNSERVED_SHOWN_MAX} more: --unserved FILE has all")
