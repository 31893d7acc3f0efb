"""Runs a payroll, after checking that no other payroll has paid its lines."""

import shlex
from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from apps.jobs.input_fingerprint import (
    INPUT_NOTE,
    REPLACED_NOTE,
    mark_ended,
    mark_list_replaced,
    require_refused_payments,
)
from apps.jobs.payroll import Payroll
from apps.jobs.runs.client import with_client
from apps.jobs.runs.dry_run import DryRunClient, Preview, preview_postings
from apps.jobs.runs.runner import JobInput, JobPostings, RunOptions, explain_unusual_job_day, require_day, run_postings
from apps.jobs.transfers import Job
from apps.jobs.unfinished_payrolls import (
    Payment,
    PayrollResults,
    abandon_replaced_payrolls,
    assign_corrected_ids,
    find_follow_up_payroll,
    find_same_day_payroll,
    find_unfinished_payrolls,
    format_input_summary,
    has_posted,
    load_payroll_results,
    parse_input_note,
)
from operations.common.connection import Server
from operations.common.output import print_note
from operations.common.values import format_amount, id_text
from operations.files.decoding import FileText, decode_file
from operations.files.errors import MatchingError
from operations.files.formats import explain_wrong_format
from operations.files.input_files import InputFileError, read_input_file, require_short_lines
from postingengine import AsyncClient


class PayrollRun(NamedTuple):
    """A list of payments to make from one account. Each flag skips a check, like the option of the same name."""

    job: Job
    payer: bytes
    code: int
    payroll: Payroll
    late: bool = False
    corrected: bool = False
    anyway: bool = False

    def list_payments(self) -> list[Payment]:
        """Return the account and amount of each line."""
        lines = zip(self.payroll.accounts, self.payroll.amounts, strict=True)
        return [(account.tobytes(), amount) for account, amount in lines]


def preview_payroll(server: Server, run: PayrollRun) -> Preview:
    """Make the checks of `pay_payroll` and predict its results, without writing anything."""
    return preview_postings(server, run.job, run.payer, *_prepare_postings(server, run, DryRunClient))


def pay_payroll(server: Server, run: PayrollRun, options: RunOptions) -> None:
    """Pay each unpaid line. Raise `EngineStopped` if a check fails or some payments were refused."""
    postings, job_input = _prepare_postings(server, run, AsyncClient)
    is_complete_list = run.payroll.refused_ids is None
    if run.corrected and is_complete_list:
        with_client(server, lambda client: mark_list_replaced(client, run.job))
    if run.anyway and job_input:
        with_client(server, lambda client: abandon_replaced_payrolls(client, run.job, run.payer, run.list_payments()))
    run_postings(server, run.job, postings, options, job_input)
    if is_complete_list:
        with_client(server, lambda client: mark_ended(client, run.job))


def _prepare_postings(
    server: Server, run: PayrollRun, client_type: type[AsyncClient]
) -> tuple[JobPostings, JobInput | None]:
    """Check that the run pays nobody twice, and return its transfers and the input to store, if any."""
    job, payer, code, payroll, late, corrected, anyway = run
    request, ledger = partial(with_client, server, client_type=client_type), job.ledger
    total = f"{format_amount(sum(payroll.amounts), server.scale(ledger))} {server.code(ledger)}"
    lines = run.list_payments()
    postings = JobPostings(
        payroll.build_rows(job, payer, code),
        payroll.accounts,
        payroll.describe_line,
        payroll.texts,
        payroll.format_amount,
    )
    job_input = None
    if (refused_ids := payroll.refused_ids) is not None:
        request(lambda client: require_refused_payments(client, job, refused_ids, payroll.accounts))
    elif corrected:
        record = request(lambda client: _load_replaced_results(client, job, payer, len(lines)))
        for id, (account, amount) in assign_corrected_ids(job, postings.rows, lines, record):
            paid_text = (
                f"{id_text(account)} was paid {format_amount(amount, server.scale(ledger))} {server.code(ledger)}"
            )
            advice = f"if that was wrong, reverse {id_text(id)} and run this again to pay the corrected amount"
            print_note(f"{paid_text}, which matches no line of the corrected list: {advice}")
    else:
        job_input = JobInput(format_input_summary(len(lines), total, payer), [postings.rows.tobytes(), *payroll.texts])
        ignore_earlier = late and not explain_unusual_job_day(server, job)
        request(lambda client: _require_same_payer(client, job, payer))
        if not anyway:
            request(lambda client: _require_unpaid(client, job, payer, lines, ignore_earlier=ignore_earlier))
    if not anyway:
        request(lambda client: _require_no_follow_up(client, job, payer, lines))
    if not late:
        require_day(server, job)
    return postings, job_input


async def _require_unpaid(
    client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment], *, ignore_earlier: bool
) -> None:
    """Raise `MatchingError` if a new payroll file could pay someone twice.

    That is the case if the file shares any payment with an unfinished payroll, or most of its payments with a payroll
    of the same day.

    `ignore_earlier` skips unfinished payrolls with the same name and an earlier day. It is set if the user passes
    --late for a day that does not require that option.
    """
    if await has_posted(client, job, lines):
        return
    async with aclosing(find_unfinished_payrolls(client, job, payer, lines)) as payrolls:
        async for payroll, record in payrolls:
            if ignore_earlier and payroll.job.name == job.name and payroll.job.day < job.day:
                continue
            end_text = f"had {len(record.refused)} payments refused" if record.refused else "was stopped"
            message = (
                f"the unfinished {payroll.job} shares lines with this list, and {end_text} after {len(record.paid)} "
                "were posted"
            )
            name_option_text = (
                f" --name {shlex.quote(payroll.job.name)}" if payroll.job.name else " without --name" * bool(job.name)
            )
            advice = (
                f"continue it with --day {payroll.job.day}{name_option_text} (and --corrected, if the file was changed)"
            )
            anyway_advice = (
                "if its remaining lines were paid another way, or these lines must be paid again, add --anyway"
            )
            raise MatchingError(f"{message}. In this run, nothing was posted: {advice}; {anyway_advice}")
    if overlap := await find_same_day_payroll(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of these {len(lines)} lines, and nothing was posted"
        name_option_text = f"--name {shlex.quote(overlap[0].name)}" if overlap[0].name else "no --name"
        advice = (
            f"run with {name_option_text} and --corrected to pay only the other lines, or with --anyway to pay all "
            "lines, including those already paid"
        )
        raise MatchingError(f"{message}: {advice}")


async def _require_same_payer(client: AsyncClient, job: Job, payer: bytes) -> None:
    """Raise `MatchingError` if the payroll with this day and name belongs to another payer, or if its payment list was
    replaced with --corrected.
    """
    note, replaced_note = await client.accounts([job.derive_note_id(INPUT_NOTE), job.derive_note_id(REPLACED_NOTE)])
    if (started_payroll := note and parse_input_note(job, note)) and not started_payroll.may_have_payer(payer):
        message = f"the {job} belongs to another payer, {started_payroll.payer}, and nothing was posted"
        raise MatchingError(f"{message}: give this payroll a --name of its own, or correct --from")
    if replaced_note:
        message = f"the list of payments of the {job} was replaced by a corrected list, and nothing was posted"
        raise MatchingError(f"{message}: run this again with the current list and --corrected")


async def _require_no_follow_up(client: AsyncClient, job: Job, payer: bytes, lines: Sequence[Payment]) -> None:
    """Raise `MatchingError` if another payroll has already made payments that this payroll still has outstanding."""
    if overlap := await find_follow_up_payroll(client, job, payer, lines):
        message = f"the {overlap[0]} has paid {overlap[1]} of this payroll's unpaid lines, and nothing was posted"
        raise MatchingError(
            f"{message}: remove those and pass --corrected, or add --anyway if they are to be paid once more"
        )


async def _load_replaced_results(client: AsyncClient, job: Job, payer: bytes, lines: int) -> PayrollResults:
    """Load the paid and refused payments of a payroll whose payment list is being replaced with --corrected.

    Raise `MatchingError` unless this payer started that payroll.
    """
    (note,) = await client.accounts([job.derive_note_id(INPUT_NOTE)])
    started_payroll = note and parse_input_note(job, note)
    if not started_payroll:
        raise MatchingError(
            f"the {job} was never started, so nothing was posted: pass the --day and --name of the payroll to correct"
        )
    record = await load_payroll_results(client, job, payer, started_payroll.payments + lines)
    if not (started_payroll.may_have_payer(payer) and (started_payroll.payer or record.paid or record.refused)):
        raise MatchingError(f"the {job} was not started from this account, and nothing was posted: correct --from")
    return record


def read_payroll_file(
    file: Path, encoding: str | None, read: Callable[[FileText], Payroll], sheet: str | None = None
) -> Payroll:
    """Decode a payroll file and parse it with `read`. Raise `MatchingError` if the file is unusable."""
    start = b""
    try:
        data = read_input_file(file)
        start = data.first_chunk
        require_short_lines(data, data.line_end)
        return read(decode_file(data, encoding, sheet))
    except (MatchingError, InputFileError) as error:
        reason = explain_wrong_format(start, "CSV with the columns account and amount", str(error)) or error
        raise MatchingError(f"{file}: {reason}; nothing was posted") from error
