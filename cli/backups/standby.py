"""The `standby` and `promote` commands, which create a standby cluster from an archive and turn it into a primary."""

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Final

import click

from cli.security.certs import certify_new_groups, print_start_instructions
from engine.config import load_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.storage.archive.paths import ArchivePath, parse_archive_path
from operations.common.cluster_file import FILE_NAME, ClusterShape, load_folder_config
from operations.common.output import print_line
from operations.common.values import format_timestamp
from operations.local_cluster.kernels import compile_with_progress
from operations.local_cluster.up_state import LOGS_FOLDER, find_supervisor_pid, hold_supervisor_lock
from operations.options.common import (
    archive_argument,
    folder_option,
    new_folder_option,
    plain_option,
    port_option,
    replicas_option,
    routers_option,
)

STOP_SLACK_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.1


@click.command()
@archive_argument
@new_folder_option
@replicas_option
@routers_option
@port_option
@plain_option
def standby(archive: ArchivePath, folder: Path, replicas: int, routers: int, port: int | None, plain: bool) -> None:
    """Create a standby cluster that follows an archive.

    ARCHIVE is a folder or `s3://BUCKET/PREFIX` that `backup --follow` keeps up to date. Start the standby with
    `posting-engine up`. It serves stale reads (`--stale`) and refuses all other requests. If the primary cluster is
    lost, `posting-engine promote` turns the standby into an independent cluster.

    Run this command on an existing standby to add the groups that the primary has gained since.
    """
    archive, folder = archive.resolve(), folder.resolve()
    compile_with_progress()
    # Imported late so that `--help` does not load the compiled kernels.
    from operations.backups.new_cluster import add_standby_groups, create_standby

    path = folder / FILE_NAME
    if exists(path) and (config := load_config(path)).standby is not None:
        for group, until_ns in add_standby_groups(archive, folder, config, _print_progress):
            print_line(f"group {group} is in {path}, and has all up to {format_timestamp(until_ns)}")
        certify_new_groups(config, folder)
        print_line(f"now run `posting-engine up --reload --folder {folder}`, or start it")
        return
    result = create_standby(archive, folder, ClusterShape(0, replicas, routers, port), _print_progress, plain=plain)
    print_line(f"{folder} follows {archive}, and has all up to {format_timestamp(result.until_ns)}.")
    print_start_instructions(folder, secure=result.secure)


def _print_progress(line: str) -> None:
    click.echo(line, err=True)


@click.command()
@folder_option
@click.option(
    "--without-archive",
    "is_alone",
    is_flag=True,
    help="Do not apply the rest of the archive first. Writes that the standby has not applied are lost, so "
    "use it only if the archive is lost, damaged or older than the standby. Requires a cluster of one group.",
)
@click.option(
    "--yes",
    "is_sure",
    is_flag=True,
    help="Skip the check that the archive has stopped growing (with --without-archive: that it is absent). If the "
    "primary is alive, two clusters accept writes and the same money can be spent in both.",
)
@click.option(
    "--new-plan",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Promote only this machine's replicas, and write this file for the other machines' --plan.",
)
@click.option(
    "--plan",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Promote only this machine's replicas, as the file from --new-plan prescribes.",
)
@plain_option
def promote(folder: Path, is_alone: bool, is_sure: bool, new_plan: Path | None, plan: Path | None, plain: bool) -> None:
    """Promote a standby to an independent cluster.

    Use it only after the primary cluster is lost or stopped, because the two clusters keep separate books from then on.
    The command stops the standby in --folder if `up` runs it, and applies the rest of the archive. Like `restore`, it
    reports the records that it leaves out, and fails with CHECK_FAILED unless the books balance.

    If the standby runs on several machines, first stop it on all of them. Run this command with `--new-plan FILE` on
    one machine, and then with `--plan FILE` on each other machine that has a replica.

    Writes that the primary acknowledged after the printed time are missing. Callers must send them again with the same
    ids, but must omit each refused transfer that they replaced under a new id. Follow the steps at the end of
    docs/operating/recover.md.
    """
    if sum(map(bool, (is_alone, new_plan, plan))) > 1:
        raise click.UsageError("pass only one of --without-archive, --new-plan and --plan")
    if new_plan and exists(new_plan):
        raise click.UsageError(f"{new_plan} exists: continue that promotion with --plan, or name a new file")
    config, plan_path = load_folder_config(folder), new_plan or plan
    compile_with_progress()
    from operations.backups.planned_promotion import apply_plan, create_plan, read_plan
    from operations.backups.promotion import promote_from_archive, promote_without_archive

    # Run the checks before stopping the standby, so that it keeps serving reads if the promotion is refused.
    if plan:
        read_plan(plan, config)
    else:
        _check_new_promotion(folder, is_alone=is_alone, is_sure=is_sure, is_planned=bool(new_plan))
    if config.standby is not None:
        _stop_standby(folder / LOGS_FOLDER, config.limits.drain_ms_max / 1000 + STOP_SLACK_S)
    with hold_supervisor_lock(folder / LOGS_FOLDER, None):
        try:
            if new_plan:
                create_plan(new_plan, folder, config, plain=plain)
            if plan_path:
                result = apply_plan(plan_path, folder, _print_progress)
            else:
                promote_here = promote_without_archive if is_alone else promote_from_archive
                result = promote_here(folder, _print_progress, plain=plain)
        except KeyboardInterrupt:
            raise EngineStopped(ExitCode.INCOMPLETE, "the promotion was interrupted: run this again") from None
    print_line(f"{folder} is a cluster of its own, with all data up to {format_timestamp(result.until_ns)}.")
    for line in result.selection.describe(folder) if result.selection else ():
        print_line(line)
    if plan and result.selection and result.selection.omissions:
        print_line("Only the machine that made the plan has that list.")
    print_line("Later writes are missing, even if they were acknowledged: callers must resend them with the same ids.")
    print_line(
        "First read the last section of docs/operating/recover.md, because some refused transfers must not be resent."
    )
    if plan_path:
        print_line(f"Copy {plan_path} to each remaining machine, and run `posting-engine promote --plan FILE` there.")
        print_line(f"A machine without a replica needs only the new {folder / FILE_NAME}.")
    print_start_instructions(folder, secure=result.secure, promoted=True, is_spread=bool(plan_path))


def _check_new_promotion(folder: Path, *, is_alone: bool, is_sure: bool, is_planned: bool) -> None:
    """Run the checks that the command's flags select. Raises `EngineStopped`."""
    from operations.backups.primary_check import require_archive_absent, require_primary_lost
    from operations.backups.promotion import check_promotion, load_standby_config, require_folders_here

    config = load_standby_config(folder)
    check_promotion(folder, config, has_archive=not is_alone)
    if not is_planned and not is_alone:
        require_folders_here(config)
    if is_sure:
        return
    if is_alone:
        require_archive_absent(parse_archive_path(config.standby or ""))
    else:
        require_primary_lost(parse_archive_path(config.standby or ""), _print_progress)


def _stop_standby(logs: Path, timeout_s: float) -> None:
    """Stop the standby's supervisor if it runs on this machine, and wait for it to exit."""
    pid, deadline_s = find_supervisor_pid(logs), time.monotonic() + timeout_s
    if pid is not None:
        print_line("The standby is being stopped.")
        with contextlib.suppress(ProcessLookupError):  # The process has just exited.
            os.kill(pid, signal.SIGTERM)
    while find_supervisor_pid(logs) == pid is not None and time.monotonic() < deadline_s:
        time.sleep(POLL_INTERVAL_S)
