"""The `verify` command, which checks a stopped replica's data folder or a backup archive offline."""

import gc
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from engine.config import load_config
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists
from engine.storage.archive.paths import ArchivePath
from operations.backups.read_only_folder import open_lockable_view
from operations.common.output import json_option, print_json, report_progress
from operations.local_cluster.kernels import compile_with_progress
from operations.options.paths import FolderOrBucket

if TYPE_CHECKING:
    from engine.replication.inspection import LogReport
    from engine.storage.verify.report import AuditedHead, VerificationReport


HASH_DIGITS: Final = 64
COLLECTED_ALLOCATIONS: Final = 100_000
"""Allocations between garbage collections. With Python's default, each record of the model is scanned repeatedly."""


@click.command()
@click.argument("folder", type=FolderOrBucket())
@click.option(
    "--head",
    metavar="LOG_INDEX:HASH",
    help="Check that the journal still contains this state hash, recorded earlier from `audit`.",
)
@click.option(
    "--outcomes/--no-outcomes",
    default=True,
    help="Recompute every outcome from the rules, which is much slower and writes temporary files in TMPDIR. With "
    "--no-outcomes, hashes and balances are still checked, but a wrong decision is not found.",
)
@click.option(
    "--config",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The cluster.yml that names the cold storage. Needed only if some of the replica's history is there.",
)
@json_option
def verify(folder: ArchivePath, head: str | None, outcomes: bool, config: Path | None, as_json: bool) -> None:
    """Check a data folder or an archive offline.

    Checks the hashes, outcomes, balances, indexes and log records without changing anything. FOLDER is a replica's data
    folder that no process has open, a copy of one (which may be read-only), or an archive that `backup` wrote to a
    folder or a bucket.

    Exits with DATA_DAMAGED if stored bytes are corrupt, and with CHECK_FAILED if any data does not follow from the
    journal.
    """
    expected_head = _parse_head(head) if head else None
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from engine.replication.inspection import inspect_log
    from engine.service.replica_identity import LOG_FOLDER
    from engine.storage.archive.manifest import (
        is_archive,
        newest_archive,
    )
    from engine.storage.cold.cold_storage import open_cold_storage
    from engine.storage.folder import STANDBY_FILE
    from engine.storage.verify.verify import verify as verify_folder

    click.get_current_context().call_on_close(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(COLLECTED_ALLOCATIONS)
    folder = newest_archive(folder)
    if not isinstance(folder, Path) or is_archive(folder):
        if expected_head is not None:
            message = "--head does not work on an archive: `restore` the archive, and verify the folder of one replica"
            raise click.BadParameter(message)
        _verify_archive(folder, outcomes, as_json)
        return
    cold_storage = None if config is None else open_cold_storage(load_config(config))
    with open_lockable_view(folder) as lockable_folder:
        try:
            report = verify_folder(
                lockable_folder,
                audited_head=expected_head,
                outcomes=outcomes,
                cold_storage=cold_storage,
                show_progress=report_progress,
            )
        except EngineStopped as error:
            if expected_head is None or error.code != ExitCode.DATA_DAMAGED:
                raise
            advice = "first check that --head has no typing error and was recorded for this replica's group"
            raise EngineStopped(error.code, f"{error}, but {advice}") from error
        has_log = not exists(lockable_folder / STANDBY_FILE)
        log = inspect_log(lockable_folder / LOG_FOLDER, report.own_log_index) if has_log else None
    if as_json:
        print_json(_report_to_json(report) | {"log": None if log is None else log._asdict()})
        return
    click.echo(report.format_summary())
    if expected_head is not None:
        click.echo(f"the state hash at log index {expected_head.log_index} matches {expected_head.hash.hex()}")
    click.echo(_format_log_summary(log))


def _format_log_summary(log: LogReport | None) -> str:
    if log is None:
        return "the folder belongs to a standby, which has no log"
    if log.last_index < log.first_index:
        return f"the log is empty, in term {log.term}"
    return f"log records {log.first_index} to {log.last_index} are intact, up to term {log.term}"


def _verify_archive(archive: ArchivePath, outcomes: bool, as_json: bool) -> None:
    from engine.storage.archive.verify import verify_archive

    reports = verify_archive(archive, outcomes=outcomes, show_progress=report_progress)
    require(
        bool(reports),
        ExitCode.DATA_MISSING,
        f"{archive} is empty, because its first backup did not finish: run `backup` again",
    )
    if as_json:
        print_json([report._asdict() for report in reports])
        return
    for report in reports:
        click.echo(report.format_summary())


def _parse_head(text: str) -> AuditedHead:
    from engine.storage.verify.report import AuditedHead

    index, _, digest = text.partition(":")
    try:
        value = bytes.fromhex(digest)
    except ValueError:
        value = b""
    if not index.isdecimal() or len(value) * 2 != HASH_DIGITS:
        raise click.BadParameter(f"{text!r} is not a log index, a colon and {HASH_DIGITS} hexadecimal digits")
    return AuditedHead(int(index), value)


def _report_to_json(report: VerificationReport) -> dict[str, object]:
    return {
        "log_index": report.head.log_index,
        "next_position": report.head.next_position,
        "hash": report.head.hash.hex(),
        "blocks": report.blocks,
        "accounts": report.accounts,
        "open_reservations": report.open_reservations,
        "outcomes_judged": report.outcomes_judged,
        "checkpoint_position": report.checkpoint_position,
        "id_runs_position": report.id_runs_position,
        "views_position": report.views_position,
        "elapsed_s": round(report.elapsed_s, 3),
        "ledgers": [ledger._asdict() for ledger in report.ledgers],
    }
