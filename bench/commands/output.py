"""Prints a benchmark's report, and writes it to the files that the user named."""

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from bench.harness.report import Report, render_html
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.output import json_option, print_json, print_line, print_table


@dataclass(frozen=True)
class Outputs:
    """The output options of a command."""

    as_json: bool
    output: Path | None
    report: Path | None

    def __post_init__(self) -> None:
        """Raise a usage error if the page would overwrite the JSON file."""
        if self.output is not None and self.report is not None and self.output.resolve() == self.report.resolve():
            raise click.UsageError(f"--output and --report both name {self.output}: use two files")

    def emit(self, report: Report) -> None:
        """Write the files and print the report. Raises `EngineStopped` after printing if a file cannot be written."""
        failures = []
        for path, render in ((self.output, _render_json), (self.report, render_html)):
            try:
                if path is not None:
                    path.write_text(render(report), encoding="utf-8")
            except OSError as error:
                failures.append(
                    f"{path} could not be written: {error.strerror}; check the folder's permissions and free space"
                )
        if self.as_json:
            print_json(report.document)
        else:
            _print_text(report)
        if failures:
            raise EngineStopped(ExitCode.FAILED, "; ".join([*failures, report.check.message]))


def output_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options whose values make up `Outputs`."""
    file_type = click.Path(dir_okay=False, writable=True, path_type=Path)
    for name, help_text in (
        ("--report", "Write a self-contained HTML report with plots to this file."),
        ("--output", "Write the results as JSON to this file."),
    ):
        command = click.option(name, type=file_type, callback=_require_writable, help=help_text)(command)
    return json_option(command)


def _require_writable(_ctx: click.Context, _param: click.Parameter, path: Path | None) -> Path | None:
    """Reject a file that cannot be created, so that the results of a long run are not lost."""
    if path is not None and not path.exists() and not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
        raise click.BadParameter(
            f"the folder {path.parent} does not exist or is not writable: create it, or choose another path"
        )
    return path


def _render_json(report: Report) -> str:
    return json.dumps(report.document, indent=2) + "\n"


def _print_text(report: Report) -> None:
    for line in (report.title, *report.description):
        print_line(line)
    for table in report.tables:
        print_line("")
        print_line(f"{table.title}:")
        print_table(table.columns, table.rows, numbers=table.columns[1:])
    for line in ("", *report.notes, *(f"Warning: {warning}" for warning in report.warnings), report.check.message):
        print_line(line)
