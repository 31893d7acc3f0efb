"""The `reverse` command, which undoes a wrong batch."""

from collections.abc import Sequence
from datetime import date

import click

from apps.jobs.commands.output import join_non_empty
from apps.jobs.runs.client import with_client
from apps.jobs.runs.reversal import (
    FoundPayment,
    Reversal,
    ReversalTerms,
    find_payments,
    predict_reversals,
    reverse_payments,
)
from engine.core.bounds import CODE_MAX
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import LedgerInfo, Server
from operations.common.output import json_option, print_json, print_line, print_table, report_progress
from operations.common.references import Reference
from operations.common.report_calendar import CalendarName
from operations.common.values import format_amount, id_text, parse_amount
from operations.options.common import ID, reporting_bad_value, with_server
from operations.options.dates import PERIOD_BOUND, DateOptions, calendar_option
from operations.options.texts import build_metadata_option, description_option, search_reference_option
from postingengine import Flag
from postingengine.common.ids import NO_ID
from postingengine.finding import Search


@click.command()
@build_metadata_option("Reverse only payments with this pair in their metadata. If it is repeated, all must match.")
@search_reference_option("Reverse only payments with this reference")
@click.option("--account", type=ID, help="Reverse only payments from or to this account.")
@click.option(
    "--code",
    "codes",
    type=click.IntRange(0, CODE_MAX),
    multiple=True,
    help="Reverse only payments with this code. May be repeated.",
)
@click.option("--caller", help="Reverse only payments that this caller sent, such as client/shop.")
@click.option("--ledger", help="Reverse only payments in this ledger (code or number).")
@click.option(
    "--from", "start", type=PERIOD_BOUND, default=0, help="Earliest booking date, or time in UTC (inclusive)."
)
@click.option("--to", "end", type=PERIOD_BOUND, default=0, help="Latest booking date, or time in UTC (exclusive).")
@calendar_option
@click.option("--dry-run", is_flag=True, help="Post nothing. Show the count, the total and the expected refusals.")
@click.option("--id", "run_id", type=ID, help="Id of this correction. The reversals' ids derive from it.")
@click.option("--expect-count", type=click.IntRange(1), help="Number of payments that the search must find.")
@click.option("--expect-total", help="Sum of those payments, in major units, including what has been reversed.")
@click.option("--up-to", is_flag=True, help="Take back only what each payee has available, once per --id.")
@click.option("--force", is_flag=True, help="Pass blocks and balance limits. This can overdraw the payees' accounts.")
@description_option
@json_option
@with_server
def reverse(
    server: Server,
    metadata: dict[str, str],
    references: tuple[Reference, ...],
    account: bytes | None,
    codes: tuple[int, ...],
    caller: str | None,
    ledger: str | None,
    start: date | int,
    end: date | int,
    calendar: CalendarName | None,
    dry_run: bool,
    run_id: bytes | None,
    expect_count: int | None,
    expect_total: str | None,
    up_to: bool,
    force: bool,
    description: str,
    as_json: bool,
) -> None:
    """Reverse all payments that a search finds.

    Start with --dry-run, which prints the count and the total. The real run requires both, and posts nothing if either
    differs. It reverses what is left of each post and commit. The legs of a chain are reversed together or not at all.
    After an interruption or a refusal, run the same command again to continue.

    Jobs mark their transfers with the metadata run=KIND-DAY, or run=KIND-DAY-NAME if they have a name.

    Example: `posting-engine reverse --metadata run=payroll-2027-01-05 --dry-run`
    """
    if not (metadata or any(references[0]) or account or codes or caller):
        raise click.UsageError("a filter is required: pass --metadata, --reference, --account, --code or --caller")
    if not dry_run and None in (run_id, expect_count, expect_total):
        raise click.UsageError("--id, --expect-count and --expect-total are required: --dry-run prints the figures")
    dates = DateOptions.from_server(calendar, server)
    search = Search(
        metadata=metadata,
        codes=codes,
        ledger=server.ledger(ledger).number if ledger else 0,
        from_time=dates.resolve_bound(start),
        to_time=dates.resolve_bound(end),
    )
    if account is not None:
        search["account"] = account
    if caller is not None:
        search["caller"] = caller
    searches = [search | {"reference": form.reference_text or form.reference} for form in references if any(form)]
    payments: list[FoundPayment] = with_client(server, lambda client: find_payments(client, searches or [search]))
    ledger_info = _require_one_ledger(server, payments)
    _require_expected(payments, ledger_info, expect_count, expect_total)
    flags = Flag(Flag.FORCE * force | Flag.UP_TO_AVAILABLE * up_to)
    terms = ReversalTerms(run_id or NO_ID, flags, description)
    open_payments = [payment for payment in payments if payment.unreversed]
    if dry_run:
        reversals = with_client(server, lambda client: predict_reversals(client, open_payments, terms))
    else:
        with report_progress("reverse", len(open_payments)) as advance:
            reversals = with_client(server, lambda client: reverse_payments(client, open_payments, terms, advance))
    _print_results(payments, reversals, ledger_info, is_dry_run=dry_run, as_json=as_json)
    if refused_count := sum(bool(reversal.reason) for reversal in reversals):
        message = f"{refused_count} of {len(payments)} reversals {'would be' if dry_run else 'were'} refused"
        advice = "fix the reasons, or add --up-to or --force for missing funds, and run the command again"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: {advice}")


def _require_one_ledger(server: Server, payments: Sequence[FoundPayment]) -> LedgerInfo:
    ledgers = sorted({payment.ledger for payment in payments})
    if not ledgers:
        message = "the search found no payment, and nothing was posted: try the filter with `posting-engine transfers`"
        raise EngineStopped(ExitCode.REFUSED, message)
    if len(ledgers) > 1:
        message = f"the search found payments in {', '.join(map(server.code, ledgers))}, and nothing was posted"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: reverse each ledger separately, with --ledger")
    return server.ledgers[ledgers[0]]


def _require_expected(
    payments: Sequence[FoundPayment], ledger: LedgerInfo, expected_count: int | None, total_text: str | None
) -> None:
    with reporting_bad_value("--expect-total"):
        expected_total = None if total_text is None else parse_amount(total_text, ledger.scale)
    total = sum(payment.moved for payment in payments)
    if expected_count not in (None, len(payments)) or expected_total not in (None, total):
        found = f"the search found a count of {len(payments)} and a total of {format_amount(total, ledger.scale)}"
        message = f"{found} {ledger.code}, which is not what you expect, and nothing was posted"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: check the filter with `posting-engine transfers`")


def _print_results(
    payments: Sequence[FoundPayment],
    reversals: Sequence[Reversal],
    ledger: LedgerInfo,
    *,
    is_dry_run: bool,
    as_json: bool,
) -> None:
    total = format_amount(sum(payment.moved for payment in payments), ledger.scale)
    returned = format_amount(sum(reversal.moved for reversal in reversals), ledger.scale)
    unfinished = [
        {
            "transfer": id_text(payment.id),
            "payee": id_text(payment.credit),
            "left": format_amount(payment.unreversed - moved, ledger.scale),
            "reason": reason or "the payee has no more available",
        }
        for payment, moved, reason in reversals
        if moved < payment.unreversed
    ]
    reversed_count, reversed_before = len(reversals) - len(unfinished), len(payments) - len(reversals)
    if as_json:
        header = {"dry_run": is_dry_run, "ledger": ledger.code, "count": len(payments), "total": total}
        counts = {"reversed": reversed_count, "reversed_before": reversed_before}
        print_json({**header, **counts, "returned": returned, "items": unfinished})
        return
    results = join_non_empty(
        f"{reversed_count} reversed",
        reversed_before and f"{reversed_before} reversed before",
        len(unfinished) and f"{len(unfinished)} not reversed completely",
        f"{returned} {ledger.code} returned",
    )
    print_line(
        f"{len(payments)} found, {total} {ledger.code} in total{'; a real run would have' * is_dry_run}: {results}"
    )
    if unfinished:
        print_table(list(unfinished[0]), [list(line.values()) for line in unfinished], numbers=("left",))
    if is_dry_run:
        print_line(
            f"Nothing was posted. The real run needs --id, and --expect-count {len(payments)} --expect-total {total}"
        )
