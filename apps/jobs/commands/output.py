"""Prints the results of a job, and writes its refused payments to a file."""

import csv
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from apps.jobs.runs.dry_run import Preview
from apps.jobs.runs.runner import RunReport
from apps.jobs.transfers import Job
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.account_names import UNKNOWN_ACCOUNT_PATTERN, build_rename_hint
from operations.common.connection import Server
from operations.common.output import print_json, print_line, print_table
from operations.common.values import format_amount
from operations.files.spreadsheet import escape_cell

UNSERVED_SHOWN_MAX: Final = 20
"""Maximum number of refused payments that are printed in a table."""
UNSERVED_COLUMNS: Final = ("account", "amount", "reference", "description", "transfer", "reason")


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
        raise EngineStopped(
            ExitCode.USAGE, f"{path} cannot be written: {error.strerror}; check the folder's permissions and free space"
        ) from error


def print_report(server: Server, report: RunReport, summary: Callable[[RunTotals], str], *, as_json: bool) -> None:
    """Print the totals of a run and its refused payments. `summary` formats the totals for the user."""
    job, counts, unserved = report.job, report.counts, report.unserved
    scale, currency = server.scale(job.ledger), server.code(job.ledger)
    credited, debited = format_amount(report.credited, scale), format_amount(report.debited, scale)
    if as_json:
        header = {"job": job.kind, "day": str(job.day), "name": job.name, "ledger": currency}
        print_json({**header, **counts, "credited": credited, "debited": debited, "items": unserved})
        return
    credited = f"{credited} {currency}" if report.credited else ""
    debited = f"{debited} {currency}" if report.debited else ""
    booked = summary(RunTotals(counts["paid"], credited, debited, counts["paid_before"]))
    otherwise = counts["paid_otherwise"] and f"{counts['paid_otherwise']} paid otherwise"
    reversed_text = _format_reversed(job, counts["reversed"])
    print_line(
        f"{job}: {join_non_empty(booked, otherwise, reversed_text, len(unserved) and f'{len(unserved)} unserved')}"
    )
    if unserved:
        rows = [(row["account"], row["amount"], _explain_refusal(server, row)) for row in unserved[:UNSERVED_SHOWN_MAX]]
        print_table(("account", "amount", "reason"), rows, numbers=("amount",))
    if len(unserved) > UNSERVED_SHOWN_MAX:
        print_line(f"and {len(unserved) - UNSERVED_SHOWN_MAX} more: --unserved FILE has all")


def _format_reversed(job: Job, count: int) -> str:
    advice = " (--corrected pays them again)" if job.kind == "payroll" else ""
    return f"{count} reversed{advice}" if count else ""


def _explain_refusal(server: Server, payment: Mapping[str, str]) -> str:
    if UNKNOWN_ACCOUNT_PATTERN.search(payment["reason"]):
        return payment["reason"] + build_rename_hint(payment["account"], server.find_accounts_by_name)
    return payment["reason"]


def print_preview(job: Job, currency: str, preview: Preview, *, as_json: bool) -> None:
    """Print the results of a dry run. Raise `EngineStopped` if some payments would be refused."""
    payable, total, paid_before, refused_payments, unchecked, reversed_count = preview
    if as_json:
        header = {"job": job.kind, "day": str(job.day), "name": job.name, "ledger": currency, "dry_run": True}
        counts = {
            "would_pay": payable,
            "paid_before": paid_before,
            "reversed": reversed_count,
            "unserved": len(refused_payments),
        }
        payees = {"unchecked": unchecked} if unchecked else {}
        print_json(header | counts | {"would_credit": total, "items": refused_payments} | payees)
    else:
        summary = join_non_empty(
            f"{payable} would be paid, {total} {currency} in total",
            paid_before and f"{paid_before} paid before",
            _format_reversed(job, reversed_count),
            len(refused_payments) and f"{len(refused_payments)} would be refused",
        )
        print_line(f"{job}, dry run: {summary}; nothing was posted")
        if refused_payments:
            rows = [list(payment.values()) for payment in refused_payments[:UNSERVED_SHOWN_MAX]]
            print_table(list(refused_payments[0]), rows, numbers=("amount",))
        if len(refused_payments) > UNSERVED_SHOWN_MAX:
            print_line(f"and {len(refused_payments) - UNSERVED_SHOWN_MAX} more: --json lists all of them")
        if unchecked:
            shown = ", ".join(unchecked[:UNSERVED_SHOWN_MAX]) + ", ..." * (len(unchecked) > UNSERVED_SHOWN_MAX)
            print_line(
                f"{len(unchecked)} of the payees could not be checked, because they are not your accounts. Each is "
                f"paid only if it exists and you may credit it: {shown}"
            )
    if refused_payments:
        count = payable + paid_before + reversed_count + len(refused_payments)
        message = f"{len(refused_payments)} of {count} payments would be refused: fix the reasons before the real run"
        raise EngineStopped(ExitCode.REFUSED, message)
