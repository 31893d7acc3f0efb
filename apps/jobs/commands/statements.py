"""Defines `posting-engine job run statements`, which writes each account's statement for a month."""

from datetime import date
from pathlib import Path

import click

from apps.jobs.commands.output import UNSERVED_SHOWN_MAX
from apps.jobs.runs.statements import EXTENSION_BY_FORMAT, AccountSelection, write_statements
from apps.jobs.statements.monthly_statement import month_option
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.values import format_timestamp
from operations.local_cluster.kernels import count_usable_cpus
from operations.options.codes import code_option, resolve_codes
from operations.options.common import ID, with_router


@click.command(name="statements")
@month_option
@click.option(
    "--to",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="The output folder. Each file is named after its month and account.",
)
@click.option(
    "--format",
    "form",
    type=click.Choice(list(EXTENSION_BY_FORMAT)),
    required=True,
    help="The file format of the statements.",
)
@click.option(
    "--ledger", help="Only accounts of this ledger, by code. By default, all except the statement ledgers of `match`."
)
@code_option("Only accounts of this code", multiple=True)
@click.option("--account", "accounts", type=ID, multiple=True, help="Only this account; repeat it for more.")
@click.option("--no-names", is_flag=True, help="Omit account names, which are always the current ones.")
@json_option
@with_router
def command(
    server: Server,
    month: date,
    to: Path,
    form: str,
    ledger: str | None,
    codes: tuple[str, ...],
    accounts: tuple[bytes, ...],
    no_names: bool,
    as_json: bool,
) -> None:
    """Write each account's statement for a month.

    A statement has the opening balance, the entries and the closing balance. The same command writes the same bytes
    until an account is renamed, and always does with --no-names. An account without a balance and without entries gets
    no statement, unless --account names it. If an account's reference is an IBAN, camt.053 identifies the account by
    it.
    """
    if accounts and (ledger or codes):
        raise click.UsageError("--account cannot be used with --ledger or --code: select the accounts in only one way")
    selection = AccountSelection(accounts, server.ledger(ledger).number if ledger else 0, resolve_codes(server, *codes))
    period, results = write_statements(
        server, month, selection, to, form, has_names=not no_names, pdf_processes=count_usable_cpus()
    )
    if as_json:
        start = format_timestamp(period.after_ns + 1) if period.after_ns else None
        cutoffs = {"calendar": "business", "from": start, "until": format_timestamp(period.until_ns + 1)}
        print_json({"month": f"{month:%Y-%m}", "folder": str(to), **results._asdict(), **cutoffs})
    else:
        empty_note = f"; {results.empty} accounts had nothing and moved nothing" if results.empty else ""
        print_line(f"{results.written} statements of {month:%Y-%m} are in {to}{empty_note}")
        print_line(f"they cover {period.describe_cutoffs()}")
        if results.failed:
            print_table(["account", "reason"], list(results.failed.items())[:UNSERVED_SHOWN_MAX])
    if results.failed:
        raise EngineStopped(
            ExitCode.REFUSED,
            f"the statements of {len(results.failed)} accounts could not be written: "
            "fix the reasons listed above, and run this again",
        )
