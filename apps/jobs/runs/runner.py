"""Posts a job's transfers at a limited rate, shows progress, and collects the refused payments."""

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, date, datetime
from typing import Final, NamedTuple

from apps.jobs.bulk_poster import JobPace, JobResults, JobRun, PaymentState, post_rows
from apps.jobs.input_fingerprint import compute_fingerprint, explain_unusual_day, has_started, is_only_run, record_input
from apps.jobs.run_marks import TextsByReference, format_run_mark
from apps.jobs.runs.client import with_client
from apps.jobs.transfers import IdArray, Job
from engine.core.formats.records import AMOUNT, CREDIT, ID, Words
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.conflicts import CONFLICT_NAME_PREFIX, format_conflict_warning
from operations.common.connection import Server
from operations.common.output import print_note, report_progress
from operations.common.values import format_amount, id_text
from postingengine import AsyncClient
from postingengine.v1.admin_service_pb2 import ReadDaysRequest

REPORTED_STATES: Final = (
    PaymentState.PAID,
    PaymentState.PAID_BEFORE,
    PaymentState.PAID_OTHERWISE,
    PaymentState.REVERSED,
    PaymentState.UNSERVED,
)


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


class RunReport(NamedTuple):
    """The results of one run of a job."""

    job: Job
    postings: JobPostings
    counts: Mapping[str, int]
    """The number of transfers in each of `REPORTED_STATES`, by the state's name in lower case."""
    credited: int
    """The total that this run credited to the customer accounts, in minor units."""
    debited: int
    unserved: list[dict[str, str]]
    """The account, amount, reference, description, transfer id and reason of each refused payment."""


class RunOptions(NamedTuple):
    """The speed of a run, and the receiver of its results."""

    transfers_per_s: float
    """The highest rate, or 0 for no limit."""
    on_report: Callable[[RunReport], None]
    """Called as soon as all transfers have an outcome, so that a later failure cannot hide the results."""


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
    print_note(f"{job.day} is in the past, but not closed: the payments will have that date")


def run_postings(
    server: Server, job: Job, postings: JobPostings, options: RunOptions, job_input: JobInput | None = None
) -> None:
    """Post a job's transfers and report the results. Raise `EngineStopped` if some were refused.

    `job_input` is None if the transfers are computed only from closed business days.
    """

    async def run(client: AsyncClient) -> JobResults:
        jobs = (job_input.jobs or (job,)) if job_input else ()
        are_first_starts = [
            await record_input(client, recorded_job, job_input.summary, compute_fingerprint(job_input.parts))
            for recorded_job in jobs
            if job_input
        ]
        job_run = JobRun(format_run_mark(job), bool(are_first_starts) and all(are_first_starts))
        pace = JobPace(transfers_per_s=options.transfers_per_s)
        with report_progress(job.kind, len(postings.rows)) as advance:
            results = await post_rows(client, postings.rows, pace, advance, postings.texts, job_run)
        is_sole_run = (
            job_run.is_first_start and results.count(PaymentState.PAID_BEFORE) and await is_only_run(client, jobs)
        )
        return results.as_sole_run() if is_sole_run else results

    results = with_client(server, run)
    scale = server.scale(job.ledger)
    unserved_payments = [
        _describe_unserved(postings, results, index, reason, scale) for index, reason in results.list_unserved()
    ]
    counts = {state.name.lower(): results.count(state) for state in REPORTED_STATES}
    options.on_report(RunReport(job, postings, counts, *_sum_posted(postings, results), unserved_payments))
    if unserved_payments:
        raise build_unserved_error(job.kind, unserved_payments, len(postings.rows))


def build_unserved_error(job_kind: str, unserved: list[dict[str, str]], payment_count: int) -> EngineStopped:
    """Build the error for a job that left payments unpaid.

    It includes a warning if a payment's transfer id was already used for a different transfer.
    """
    message = (
        f"{len(unserved)} of {payment_count} payments could not be posted: fix the reasons, and run the same command "
        "again to pay the rest"
    )
    if job_kind == "payroll":
        message += "; correct wrong lines in the file that --unserved writes"
    if conflicts := [payment["transfer"] for payment in unserved if payment["reason"].startswith(CONFLICT_NAME_PREFIX)]:
        message += f"; the id {conflicts[0]} was already used, and {format_conflict_warning(conflicts[0])}"
        if len(conflicts) > 1:
            message += f"; do the same for all {len(conflicts)} payments with an ID_REUSED reason"
    return EngineStopped(ExitCode.REFUSED, message)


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
