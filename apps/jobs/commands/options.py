"""The command-line options that the jobs share."""

import functools
from collections.abc import Callable
from datetime import date
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

from apps.jobs.commands.output import RunTotals, print_report, write_unserved
from apps.jobs.runs.runner import RunOptions, RunReport
from engine.settings.days import FIRST_DAY, LAST_DAY
from operations.common.connection import Server
from operations.common.output import json_option
from operations.options.common import ParsedParamType, parse_day
from postingengine.common.text_rules import fault_in

NAME_BYTES_MAX: Final = 64


class JobOptions(NamedTuple):
    """The command-line options that all posting jobs share. The field names are the click parameter names."""

    rate: float
    unserved: Path | None
    as_json: bool

    def to_run_options(self, server: Server, summary: Callable[[RunTotals], str] = str) -> RunOptions:
        """Return the options for a run that prints its report. `summary` formats the posted totals for the user."""

        def publish(report: RunReport) -> None:
            if self.unserved is not None:
                rows = [row | {"amount": report.postings.format_amount(row["amount"])} for row in report.unserved]
                write_unserved(self.unserved, rows)
            print_report(server, report, summary, as_json=self.as_json)

        return RunOptions(self.rate, publish)


def job_options[Command: Callable[..., Any]](command: Command) -> Command:
    """Add the shared job options to a command, and pass them to it as the `chosen` argument."""

    @functools.wraps(command)
    def with_options(*args: Any, **arguments: Any) -> Any:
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
        with_options = option(with_options)
    return with_options  # type: ignore[return-value]


def validate_job_name(ctx: click.Context, param: click.Parameter, value: str) -> str:
    """Validate that a --name value is short enough and can be stored as text."""
    if fault := fault_in(value, "it", NAME_BYTES_MAX):
        raise click.BadParameter(fault, ctx=ctx, param=param)
    return value


name_option = click.option(
    "--name", default="", callback=validate_job_name, help="Distinguishes this job from others of the same day."
)


def _parse_pay_day(text: str) -> date:
    day = parse_day(text)
    if not FIRST_DAY <= day.toordinal() <= LAST_DAY:
        raise ValueError(f"{day} is not between 1970 and 2262")
    return day


PAY_DAY: Final = ParsedParamType("date", _parse_pay_day)
"""Parameter type for a date within the range that transfers support."""
