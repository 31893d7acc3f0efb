"""Defines `posting-engine import history`, which builds a new cluster from another system's exported books."""

import gc
import re
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from stat import S_ISREG
from typing import Any, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click
import msgspec
from click.core import ParameterSource

from engine.host.paths import is_dir
from operations.common.chart import assign_codes, read_chart_file
from operations.common.cluster_file import ClusterShape, parse_ledgers
from operations.common.output import json_option, print_json, print_line, print_note
from operations.files.amounts import DECIMAL_SEPARATORS
from operations.files.csv_tables import CsvDialect
from operations.files.dates import DATE_ORDERS, EPOCH
from operations.local_cluster.kernels import compile_with_progress
from operations.options.common import (
    groups_option,
    ledger_option,
    port_option,
    replicas_option,
    routers_option,
    unique_ids_option,
)
from operations.options.tables import null_option, quotes_option, sheet_option

COLLECTED_ALLOCATIONS: Final = 20_000
"""The garbage collector's threshold. It exceeds the objects of a chunk of rows, so that those are never scanned."""
_EXAMPLE_TIME: Final = datetime(2024, 11, 23, 15, 4, 5, tzinfo=UTC)


def _list_regular_files(_: click.Context, __: click.Parameter, paths: tuple[Path, ...]) -> tuple[Path, ...]:
    for folder in paths:
        if is_dir(folder) and not any(folder.rglob("*.parquet")):
            raise click.BadParameter(f"the folder {folder} has no Parquet files: name a file, or a table of the relay")
    paths = tuple(file for path in paths for file in (sorted(path.rglob("*.parquet")) if is_dir(path) else [path]))
    for path in paths:
        if not S_ISREG(path.stat().st_mode):
            raise click.BadParameter(f"{path} is not a regular file, and must be read twice: save it to a file first")
    return paths


def _files_option[Command: Callable[..., None]](name: str, contents: str) -> Callable[[Command], Command]:
    return click.option(
        name,
        type=click.Path(exists=True, path_type=Path),
        multiple=True,
        callback=_list_regular_files,
        help=f"File of {contents}. May be repeated.",
    )


def _parse_zone(_: click.Context, __: click.Parameter, name: str | None) -> ZoneInfo | None:
    try:
        return None if name is None else ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise click.BadParameter(f"{name!r} is not a time zone: pass a name such as Europe/Berlin") from error


def _check_dates(_: click.Context, __: click.Parameter, text: str | None) -> str | None:
    if text is None or text in (*DATE_ORDERS, EPOCH):
        return text
    try:
        parsed = datetime.strptime(_EXAMPLE_TIME.strftime(text), text)
    except ValueError, re.error:
        parsed = datetime.min
    has_wrong_hour = ("%p" in text and "%I" not in text) or ("%I" in text and "%p" not in text)
    if parsed.date() != _EXAMPLE_TIME.date() or has_wrong_hour:
        raise click.BadParameter(
            f"{text!r} is not a date format: pass dmy, mdy, ymd, epoch, or a pattern with a year, month and day "
            "such as %y%m%d. Hours are %H, or %I with %p"
        )
    return text


@click.command()
@click.option(
    "--to",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    required=True,
    help="Folder for the cluster. It must be new, or hold an import that was never started.",
)
@_files_option("--accounts", "accounts: id, and optionally ledger, name, opened_at, limit, overdraft and status")
@_files_option("--transfers", "transfers, oldest first: id, booked_at, debit, credit and amount")
@_files_option("--entries", "journal entries, one line per account: entry, booked_at, account, debit and credit")
@_files_option("--holds", "open reservations, with the columns of transfers and optionally expires_at")
@_files_option("--balances", "the old system's final balances, which must match: account and balance")
@click.option("--mapping", type=click.Path(dir_okay=False, path_type=Path), help="TOML file that maps other columns.")
@click.option(
    "--chart",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Chart of accounts for the new cluster, as for `chart set`. An account's code may then be its account number.",
)
@click.option(
    "--zone", callback=_parse_zone, help="Zone of times without an offset.  [default: as in the previous run, or UTC]"
)
@click.option(
    "--dates",
    callback=_check_dates,
    help="Format of ambiguous dates: dmy, mdy, ymd, epoch (since 1970), or a pattern such as %y%m%d.",
)
@click.option("--decimal", type=click.Choice(DECIMAL_SEPARATORS), help="Decimal separator, if a file is ambiguous.")
@click.option("--encoding", help="Encoding of CSV files that are not UTF-8, such as cp1252.")
@quotes_option
@null_option
@sheet_option
@click.option("--sort", is_flag=True, help="Sort the transfers by time. Rows with equal times keep their --order.")
@click.option(
    "--order",
    type=click.Choice(("oldest-first", "newest-first")),
    help="Direction of the files of transfers and entries.  [default: oldest-first]",
)
@click.option(
    "--mirrored",
    type=click.Choice(("merge", "keep")),
    help="Book a payment that is in both accounts' statements once (merge), or book both rows (keep).",
)
@click.option(
    "--allow-overdrafts",
    is_flag=True,
    help="Force the rows that exceed a balance limit. The limits then no longer reveal missing or misordered rows.",
)
@click.option("--dry-run", is_flag=True, help="Check the files, and import nothing.")
@unique_ids_option
@ledger_option
@groups_option
@replicas_option
@routers_option
@port_option
@json_option
def history(folder: Path, sort: bool, dry_run: bool, as_json: bool, **options: Any) -> None:
    """Build a new cluster from exported history.

    The files are CSV, .xlsx or Parquet, or the folders `accounts` and `transfers` of `relay parquet`. The cluster keeps
    their order, booking times and opening dates. A further run may book older accounts and holds at the end of the
    imported history. All files are checked first, and nothing is imported if a row is bad or a balance differs.
    After an interruption, run the same command again.

    The report accounts for every line. An ambiguous value stops the import, and the error names the deciding option.

    Further runs can add files until the cluster's first start. They skip the rows that are already imported, and apply
    changes to accounts. The manual's page "Import files" lists all columns.
    """
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from operations.history_import.importer import open_import
    from operations.history_import.mapping import FileKind, read_layouts
    from operations.history_import.problems import BadRows
    from operations.history_import.reading import ImportFiles
    from operations.history_import.tables import FileFormats

    click.get_current_context().call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(COLLECTED_ALLOCATIONS)
    gc.freeze()  # The collector then skips the imported modules.
    paths = {kind: options[kind] for kind in FileKind}
    folder = folder.resolve()
    ledgers = parse_ledgers(options["ledgers"])
    if not any(paths.values()):
        raise click.UsageError("there is nothing to import: pass --accounts FILE and --transfers FILE")
    options["dialect"] = CsvDialect(options["quotes"], options["nulls"], options["sheet"])
    formats = FileFormats._make(options[name] for name in FileFormats._fields)
    files = ImportFiles(
        paths,
        read_layouts(options["mapping"]),
        formats,
        sort,
        options["order"],
        options["mirrored"],
        options["allow_overdrafts"],
    )
    shape = ClusterShape(
        options["groups"], options["replicas"], options["routers"], options["port"], unique_ids=options["unique_ids"]
    )
    chart_lines = read_chart_file(options["chart"]) if options["chart"] else {}
    chart = assign_codes(chart_lines)
    with open_import(folder, ledgers, shape, print_note, chart) as importer:
        _require_same(
            "chart", "--chart", (chart.codes, chart.details) == (importer.chart.codes, importer.chart.details)
        )
        _require_same("ledgers", "--ledger", ledgers == importer.ledgers)
        _require_same("groups", "--groups", shape.groups == len(importer.layout))
        _require_same("replicas", "--replicas", shape.replicas == len(importer.layout[0]))
        _require_same("unique_ids", "--unique-ids", shape.unique_ids == importer.unique_ids)
        try:
            summary = importer.run(files, is_dry_run=dry_run)
        except BadRows as error:
            for line in "\n".join(error.problems).split("\n"):
                print_note(line)
            raise
    labels = {
        "accounts": "accounts",
        "transfers": "transfers",
        "holds": "holds",
        "changed_accounts": "changed accounts",
        "repeated_rows": "rows skipped as already imported",
        "mirrored_rows": "rows skipped as the other side of a payment",
        "forced_rows": "rows forced beyond a balance limit",
        "postponed_rows": "accounts and holds moved to the end of the earlier import",
        "compared_balances": "matching balances",
        "unchecked_accounts": "accounts whose balance was not checked",
    }
    counts = {name: getattr(summary, name) for name in labels}
    if as_json:
        print_json(counts | msgspec.to_builtins(importer.report))
        return
    for name in filter(counts.get, labels):
        print_line(f"{labels[name]}: {counts[name]}")
    for line in importer.report.format_lines():
        print_line(line)
    print_line(
        "The files are valid. Nothing was imported."
        if dry_run
        else f"Import further files, or start the cluster with `posting-engine up --folder {folder}`."
    )


def _require_same(parameter: str, flag: str, is_same: bool) -> None:
    if not is_same and click.get_current_context().get_parameter_source(parameter) is not ParameterSource.DEFAULT:
        raise click.UsageError(f"{flag} differs from the first import into this folder: omit it, or name a new folder")
